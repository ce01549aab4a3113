//! plain-is-the-same

use super::*;
use crate::command::{DynamoCommand, DynamoReply, ItemOperation as General, OperationResult};
use crate::evaluate::evaluate_generally;
use crate::item_codec::tests::{items, values};
use crate::schema::KeySchema;
use crate::value::DynamoValue;
use proptest::prelude::*;
use rangekv_proto::ClusterVersion;
use std::collections::BTreeMap;

const CONTEXT: EvalContext<'static> = EvalContext {
    now_ms: 1,
    uncertainty_ms: 0,
    latest_ms: 1,
    seed: 1,
    start: &[],
    end: &[],
    cluster: ClusterVersion::CURRENT,
    cache: None,
};

fn table() -> TableInfo {
    let attribute = |name: &str, kind| KeyAttribute {
        name: name.into(),
        kind,
    };
    let schema = KeySchema {
        partition: attribute("bp", KeyType::S),
        sort: Some(attribute("as", KeyType::N)),
    };
    TableInfo { id: 7, schema }
}

/// Plain operations on a few keys.
fn plain() -> impl Strategy<Value = General> {
    let verbs = prop::sample::select(&[ItemAction::Get, ItemAction::Put, ItemAction::Delete][..]);
    (verbs, "[a\\x00]", 0..2usize, items()).prop_map(|(verb, partition, sort, mut item)| {
        item.retain(|_, _| verb == ItemAction::Put);
        item.insert("bp".into(), DynamoValue::S(partition));
        item.insert("as".into(), DynamoValue::N(sort.into()));
        General::plain(verb, table(), item)
    })
}

/// Evaluates a command in both ways, and applies it. Returns the reply if the command is plain.
fn both_ways(records: &mut BTreeMap<Bytes, Bytes>, command: &Bytes) -> Option<Bytes> {
    let before = records.clone();
    let (mut short, mut general) = (Txn::new(&before), Txn::new(&before));
    let reply = evaluate(&CONTEXT, command, &mut short)?.ok();
    assert_eq!(
        reply,
        evaluate_generally(&CONTEXT, command, &mut general).ok()
    );
    let writes = short.into_writes();
    assert_eq!(writes, general.into_writes());
    for (key, value) in writes {
        match value {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
    }
    Some(reply.expect("no record is damaged"))
}

proptest! {
    #[test]
    fn single_operations_are_the_same_in_both_ways(all in prop::collection::vec(plain(), 1..12)) {
        let mut records = BTreeMap::new();
        for one in all {
            let item = EncodedItem::from(&one.item);
            prop_assert_eq!(item.key(one.verb, &one.table), one.key());
            let command = item.command(one.verb, &one.table);
            prop_assert_eq!(&command, &DynamoCommand::One(one).encode());
            let reply = both_ways(&mut records, &command).unwrap();
            let Some(DynamoReply::Ended(ended)) = DynamoReply::decode(&reply) else { panic!() };
            let [OperationResult::Done(done)] = &ended[..] else { panic!() };
            let old = done.old.as_ref().map(EncodedItem::from);
            let found = FastPathResult::read(&reply).unwrap();
            prop_assert_eq!(found.item, old.as_ref().map(|old| &old.0[..]));
            prop_assert_eq!((found.old_bytes, found.new_bytes), (done.old_bytes, done.new_bytes));
        }
    }

    #[test]
    fn batches_are_the_same_in_both_ways(all in prop::collection::vec(plain(), 1..12)) {
        let encode = |one: &General| EncodedItem::from(&one.item).operation(one.verb, &one.table);
        let encoded: Vec<_> = all.iter().map(encode).collect();
        let command = DynamoCommand::encode_each(&encoded.iter().map(Vec::as_slice).collect::<Vec<_>>());
        prop_assert_eq!(&command, &DynamoCommand::Each(all).encode());
        prop_assert!(both_ways(&mut BTreeMap::new(), &command).is_some());
    }

    #[test]
    fn what_is_unusual_is_left_to_the_general_way(mut one in plain(), value in values(), how in 0..7) {
        let mut others = Vec::new();
        match how {
            0 => one.want_old = true,
            1 => one.expressions.condition = Some("attribute_exists(a)".into()),
            2 => one.verb = ItemAction::Check,
            3 => drop(one.item.remove("as")),
            4 => drop(one.item.insert("bp".into(), DynamoValue::L(vec![value]))),
            5 => drop(one.item.insert("big".into(), DynamoValue::S("x".repeat(ITEM_BYTES_MAX)))),
            _ => others.push(General { table: TableInfo { id: 8, ..table() }, ..one.clone() }),
        }
        others.push(one);
        prop_assert_eq!(both_ways(&mut BTreeMap::new(), &DynamoCommand::Each(others).encode()), None);
    }
}
