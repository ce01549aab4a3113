//! Tests of the encoding, and the random items that other tests use too.

use super::*;
use proptest::prelude::*;

pub(crate) fn decimals() -> impl Strategy<Value = Number> {
    (any::<i64>(), -20i32..20)
        .prop_map(|(n, e)| Number::parse(&format!("{n}e{e}")).expect("within bounds"))
}

/// Values of all types, a few levels deep.
pub(crate) fn values() -> impl Strategy<Value = DynamoValue> {
    let bytes = || prop::collection::vec(any::<u8>(), 0..8).prop_map(Bytes::from);
    let leaf = prop_oneof![
        "[a-c]{0,4}".prop_map(DynamoValue::S),
        decimals().prop_map(DynamoValue::N),
        bytes().prop_map(DynamoValue::B),
        any::<bool>().prop_map(DynamoValue::Bool),
        Just(DynamoValue::Null),
        prop::collection::btree_set("[a-d]{1,3}", 1..4).prop_map(DynamoValue::Ss),
        prop::collection::btree_set(decimals(), 1..4).prop_map(DynamoValue::Ns),
        prop::collection::btree_set(bytes(), 1..4).prop_map(DynamoValue::Bs),
    ];
    leaf.prop_recursive(4, 24, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(DynamoValue::L),
            prop::collection::btree_map("[a-c]{1,2}", inner, 0..4).prop_map(DynamoValue::M),
        ]
    })
}

pub(crate) fn items() -> impl Strategy<Value = Item> {
    prop::collection::btree_map("[a-e]{1,2}", values(), 0..6)
}

proptest! {
    #[test]
    fn items_are_read_back(item in items()) {
        prop_assert_eq!(decode_item(&encode_item(&item)), Some(item));
    }

    #[test]
    fn no_record_panics(record in prop::collection::vec(any::<u8>(), 0..64), item in items(), at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let _ = decode_item(&record);
        let mut damaged = encode_item(&item);
        let at = at.index(damaged.len());
        damaged[at] = byte;
        let _ = decode_item(&damaged);
    }
}
