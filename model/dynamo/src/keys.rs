//! The layout of DynamoDB items in the keyspace, byte by byte.
//!
//! ```text
//! 0x40 | table id, 4 bytes | hash of the partition key, 2 bytes | partition key | sort key
//! ```
//!
//! All integers are big-endian. The hash spreads a table over its ranges. Items of one partition
//! lie together, in the order of their sort keys. The encoding of key attributes sorts in
//! DynamoDB's order, and no encoding is a prefix of another:
//! - Strings (UTF-8) and binaries: 0x00 is escaped as 00 FF, and 00 01 ends the value.
//! - Numbers: see [`Number::encode_ordered`](super::number::Number::encode_ordered).
//!
//! The type of a key attribute is not stored: the table's schema has it.
//!
//! The record of a transaction's token (`idempotency.rs`) lies where table 0 would lie. No table has this id:
//!
//! ```text
//! 0x40 | 0, 4 bytes | hash of the token, 2 bytes | digest of the token, 16 bytes
//! ```
//!
//! Secondary indexes have table ids of their own (`index.rs`). The record of a table's plan (`write_plan.rs`) lies at the
//! table's first key. In a range that begins inside the table, it lies at:
//!
//! ```text
//! first key of the range | 0x00 0x03
//! ```

use super::number::Number;
use super::schema::{KeyAttribute, KeyType};
use super::value::{DynamoValue, Item};
use bytes::Bytes;
use std::ops::Range;

/// First byte of every key of this model, except those of [streams](super::stream).
pub const TAG: u8 = rangekv_model::hashed_spans::TABLE_TAG;

/// Bytes before the partition key: tag, table, hash.
pub const PREFIX: usize = 7;

/// Stands for a table in the keys of tokens.
pub const TOKENS: u32 = 0;

/// First key after all tables.
pub const END: [u8; 1] = [TAG + 1];

/// Ends the key of a plan's record. No item's key ends like this.
const PLAN: [u8; 2] = [0x00, 0x03];

/// First key of a table.
pub fn table_start(table: u32) -> Bytes {
    [&[TAG][..], &table.to_be_bytes()].concat().into()
}

/// First key after a table.
pub fn table_end(table: u32) -> Bytes {
    match table.checked_add(1) {
        Some(next) => table_start(next),
        None => Bytes::from_static(&END),
    }
}

/// All keys of a table.
pub fn table_span(table: u32) -> Range<Bytes> {
    table_start(table)..table_end(table)
}

/// First key of a table whose hash is `hash` or more. For 0x1_0000, the first key after the table.
pub fn hash_start(table: u32, hash: u32) -> Bytes {
    match u16::try_from(hash) {
        Err(_) => table_end(table),
        Ok(hash) => {
            let mut key = table_start(table).to_vec();
            key.extend(hash.to_be_bytes());
            key.into()
        }
    }
}

/// The keys of segment `segment` of `total` of a table.
pub fn segment(table: u32, segment: u32, total: u32) -> Range<Bytes> {
    let cut = |n: u32| (u64::from(n) * 0x1_0000 / u64::from(total)) as u32;
    hash_start(table, cut(segment))..hash_start(table, cut(segment + 1))
}

/// The table of a key; `None` if it is no key of this model.
pub fn table_of(key: &[u8]) -> Option<u32> {
    let id = key.strip_prefix(&[TAG])?.get(..4)?;
    Some(u32::from_be_bytes(id.try_into().ok()?))
}

/// The hash in a key; `None` if the key is too short.
pub fn hash_of(key: &[u8]) -> Option<u16> {
    Some(u16::from_be_bytes(*key.get(..PREFIX)?.last_chunk()?))
}

/// The beginning of the keys of all items in a partition.
pub fn partition(table: u32, partition_key: &DynamoValue) -> Vec<u8> {
    partition_of(table, [partition_key])
}

/// As [`partition`], for a partition key of several attributes.
pub fn partition_of<'a>(table: u32, values: impl IntoIterator<Item = &'a DynamoValue>) -> Vec<u8> {
    partition_by(table, |key| values.into_iter().for_each(|v| encode(v, key)))
}

/// As [`partition`]. `encode` appends the partition key.
pub(super) fn partition_by(table: u32, encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut key = Vec::with_capacity(64);
    key.push(TAG);
    key.extend(table.to_be_bytes());
    key.resize(PREFIX, 0);
    encode(&mut key);
    let hash = hash(&key[PREFIX..]);
    key[PREFIX - 2..PREFIX].copy_from_slice(&hash.to_be_bytes());
    key
}

/// The key of an item.
pub fn item(table: u32, partition_key: &DynamoValue, sort_key: Option<&DynamoValue>) -> Bytes {
    let mut key = partition(table, partition_key);
    if let Some(sort_key) = sort_key {
        encode(sort_key, &mut key);
    }
    key.into()
}

/// The key of the record of a table's plan, in the range that begins at `start`.
pub fn plan(table: u32, start: &[u8]) -> Bytes {
    let first = table_start(table);
    if start <= &first[..] {
        first
    } else {
        [start, &PLAN].concat().into()
    }
}

/// Whether `key` is that of a plan's record.
pub fn is_plan(key: &[u8]) -> bool {
    let table = table_of(key).filter(|table| *table != TOKENS);
    table.is_some_and(|table| key.ends_with(&PLAN) || table_start(table) == key)
}

/// The nearest key at or before `key` where a range may begin. No range begins with another range's plan.
pub(super) fn cut_at(key: &[u8]) -> &[u8] {
    let start = key
        .strip_suffix(&PLAN)
        .filter(|start| table_of(start).is_some());
    start.unwrap_or(key)
}

/// The key of the record of a transaction's token.
pub fn token(token: &str) -> Bytes {
    let mut key = table_start(TOKENS).to_vec();
    key.extend(hash(token.as_bytes()).to_be_bytes());
    key.extend(digest(token.as_bytes()).to_be_bytes());
    key.into()
}

/// The attributes that a stored key consists of, given in their order there.
pub fn decode<'a>(attributes: impl Iterator<Item = &'a KeyAttribute>, key: &[u8]) -> Option<Item> {
    let mut rest = key.get(PREFIX..)?;
    let value = |a: &KeyAttribute| Some((a.name.clone(), decode_value(a.kind, &mut rest)?));
    let item = attributes.map(value).collect::<Option<Item>>()?;
    rest.is_empty().then_some(item)
}

/// Stands for a page from `start` to `end` in statistics. For a query it is the [`partition`], whose key is of this `kind`. For a scan
/// it is the first key of the quarter of the table in which the page begins, one byte shorter than [`PREFIX`].
pub(super) fn paged(table: u32, kind: KeyType, start: &Bytes, end: &[u8]) -> Bytes {
    let hash = hash_of(start);
    if hash.is_some() && hash == hash_of(end) && table_of(end) == Some(table) {
        let mut rest = &start[PREFIX..];
        let behind = decode_value(kind, &mut rest).map_or(0, |_| rest.len());
        return start.slice(..start.len() - behind);
    }
    hash_start(table, u32::from(hash.unwrap_or(0) & 0xC000)).slice(..PREFIX - 1)
}

/// The first key after all keys that begin with `prefix`.
pub fn after_prefix(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.last_mut() {
        if *last < 0xff {
            *last += 1;
            break;
        }
        end.pop();
    }
    end.into()
}

/// Appends a key attribute, which must be a string, a number or a binary.
pub fn encode(value: &DynamoValue, out: &mut Vec<u8>) {
    match value {
        DynamoValue::S(s) => escape(s.as_bytes(), out),
        DynamoValue::B(b) => escape(b, out),
        DynamoValue::N(n) => n.encode_ordered(out),
        other => panic!("a key attribute of type {}", other.type_name()),
    }
}

pub(super) fn escape(bytes: &[u8], out: &mut Vec<u8>) {
    escape_open(bytes, out);
    out.extend([0x00, 0x01]);
}

/// Escapes the beginning of a string or binary. The encodings of all values that begin with `bytes`
/// begin with the result.
pub fn escape_open(bytes: &[u8], out: &mut Vec<u8>) {
    for byte in bytes {
        out.push(*byte);
        if *byte == 0 {
            out.push(0xff);
        }
    }
}

fn decode_value(kind: KeyType, rest: &mut &[u8]) -> Option<DynamoValue> {
    if kind == KeyType::N {
        let (number, length) = Number::decode_ordered(rest)?;
        *rest = &rest[length..];
        return Some(DynamoValue::N(number));
    }
    let mut bytes = Vec::new();
    let mut at = 0;
    loop {
        match (rest.get(at)?, rest.get(at + 1)) {
            (0, Some(0x01)) => break,
            (0, Some(0xff)) => {
                bytes.push(0);
                at += 2;
            }
            (0, _) => return None,
            (byte, _) => {
                bytes.push(*byte);
                at += 1;
            }
        }
    }
    *rest = &rest[at + 2..];
    Some(match kind {
        KeyType::S => DynamoValue::S(String::from_utf8(bytes).ok()?),
        _ => DynamoValue::B(bytes.into()),
    })
}

/// FNV-1a, 64 bits, folded. Fixed for ever: stored keys contain it.
fn hash(bytes: &[u8]) -> u16 {
    let hash = bytes.iter().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    let mixed = (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> 48) as u16
}

/// FNV-1a, 128 bits. Fixed for ever: stored keys contain it.
pub fn digest(bytes: &[u8]) -> u128 {
    let offset = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d_u128;
    bytes.iter().fold(offset, |digest, byte| {
        (digest ^ u128::from(*byte)).wrapping_mul(0x0100_0000_0000_0000_0000_013b)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item_codec::tests::decimals;
    use crate::schema::KeySchema;
    use proptest::prelude::*;

    fn keys_of(kind: KeyType) -> BoxedStrategy<DynamoValue> {
        match kind {
            KeyType::S => "[\\x00\\x01a-b\u{ff}]{0,5}"
                .prop_map(DynamoValue::S)
                .boxed(),
            KeyType::N => decimals().prop_map(DynamoValue::N).boxed(),
            KeyType::B => prop::collection::vec(
                prop_oneof![Just(0u8), Just(1), Just(255), any::<u8>()],
                0..5,
            )
            .prop_map(|b| DynamoValue::B(b.into()))
            .boxed(),
        }
    }

    fn pairs() -> impl Strategy<Value = (KeyType, DynamoValue, DynamoValue)> {
        prop_oneof![Just(KeyType::S), Just(KeyType::N), Just(KeyType::B)]
            .prop_flat_map(|kind| (Just(kind), keys_of(kind), keys_of(kind)))
    }

    #[test]
    fn hashes_are_what_they_were() {
        assert_eq!(hash(b""), hash(&[]));
        let key = item(
            7,
            &DynamoValue::S("a\0b".into()),
            Some(&DynamoValue::N(Number::parse("-1").unwrap())),
        );
        let body = &key[PREFIX..];
        assert_eq!(&key[..5], [0x40, 0, 0, 0, 7]);
        assert_eq!(body, [b'a', 0, 0xff, b'b', 0, 1, 0, 0xbf, 0xff, 0xf4, 0xff]);
    }

    #[test]
    fn hashes_spread() {
        let mut buckets = [0; 16];
        for i in 0..16_000 {
            let key = partition(1, &DynamoValue::S(format!("user-{i}")));
            buckets[usize::from(key[5] >> 4)] += 1;
        }
        assert!(
            buckets.iter().all(|n| (850..1150).contains(n)),
            "{buckets:?}"
        );
    }

    /// Tokens that a client counts up must not gather in one range.
    #[test]
    fn tokens_spread() {
        let mut buckets = [0; 16];
        for i in 0..16_000 {
            buckets[usize::from(token(&format!("order-{i}"))[5] >> 4)] += 1;
        }
        assert!(
            buckets.iter().all(|n| (850..1150).contains(n)),
            "{buckets:?}"
        );
    }

    #[test]
    fn segments_cover_a_table() {
        for total in [1, 2, 3, 7, 1000] {
            let mut end = hash_start(5, 0);
            for i in 0..total {
                let segment = segment(5, i, total);
                assert_eq!(segment.start, end);
                end = segment.end;
            }
            assert_eq!(end, table_end(5));
        }
    }

    #[test]
    fn digests_are_what_they_were() {
        // The test vectors of FNV's authors.
        assert_eq!(digest(b""), 0x6c62272e07bb014262b821756295c58d);
        assert_eq!(digest(b"a"), 0xd228cb696f1a8caf78912b704e4a8964);
        assert_eq!(digest(b"foobar"), 0x343e1662793c64bf6f0d3597ba446f18);
    }

    proptest! {
        #[test]
        fn tokens_have_places_of_their_own(text in "\\PC{1,36}", other in "\\PC{1,36}") {
            let key = token(&text);
            prop_assert!(key >= table_start(TOKENS) && key < table_start(1));
            prop_assert_eq!(key == token(&other), text == other);
        }

        #[test]
        fn keys_have_the_order_of_values((kind, a, b) in pairs(), (sort_kind, c, d) in pairs()) {
            let attribute = |name: &str, kind| KeyAttribute { name: name.into(), kind };
            let schema = KeySchema { partition: attribute("p", kind), sort: Some(attribute("s", sort_kind)) };
            let (x, y) = (item(1, &a, Some(&c)), item(1, &a, Some(&d)));
            prop_assert_eq!(Some(x.cmp(&y)), c.compare(&d));
            prop_assert!(x.starts_with(&partition(1, &a)));
            prop_assert_eq!(item(1, &b, Some(&c)).starts_with(&partition(1, &a)), a == b);
            prop_assert_eq!(decode(schema.attributes(), &x), Some(Item::from([("p".into(), a), ("s".into(), c)])));
            prop_assert!(!is_plan(&x) && is_plan(&plan(1, &x)));
        }

        #[test]
        fn no_key_panics(key in prop::collection::vec(any::<u8>(), 0..24), (kind, _, _) in pairs()) {
            let schema = KeySchema { partition: KeyAttribute { name: "k".into(), kind }, sort: None };
            let _ = decode(schema.attributes(), &key);
        }
    }
}
