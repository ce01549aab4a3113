//! Commands and replies are read back from their encodings.

use super::*;
use crate::item_codec::tests::items;
use proptest::prelude::*;

fn tables() -> impl Strategy<Value = TableInfo> {
    let kinds = || prop_oneof![Just(KeyType::S), Just(KeyType::N), Just(KeyType::B)];
    let attribute =
        move || ("[a-z]{1,3}", kinds()).prop_map(|(name, kind)| KeyAttribute { name, kind });
    (any::<u32>(), attribute(), prop::option::of(attribute())).prop_map(|(id, partition, sort)| {
        TableInfo {
            id,
            schema: KeySchema { partition, sort },
        }
    })
}

fn operations() -> impl Strategy<Value = ItemOperation> {
    let expression = || prop::option::of("[a-z =]{1,6}");
    let names = prop::collection::btree_map("#[a-z]", "[a-z]", 0..3);
    (
        tables(),
        items(),
        0..VERBS.len(),
        expression(),
        expression(),
        names,
        items(),
        any::<[bool; 3]>(),
    )
        .prop_map(
            |(table, item, verb, condition, update, names, values, want)| ItemOperation {
                verb: VERBS[verb],
                table,
                item,
                expressions: OperationExpressions {
                    condition,
                    update,
                    projection: None,
                    names,
                    values,
                },
                want_old: want[0],
                want_new: want[1],
                want_failed: want[2],
            },
        )
}

proptest! {
    #[test]
    fn commands_are_read_back(one in operations(), more in prop::collection::vec(operations(), 0..3), page in any::<(bool, u32, u32, bool)>()) {
        let commands = [
            DynamoCommand::Page(ScanPageRequest {
                table: one.table.clone(),
                start: Bytes::from_static(b"a"),
                end: Bytes::from_static(b"\xff"),
                reverse: page.0,
                items_max: page.1,
                bytes_max: page.2,
                expressions: one.expressions.clone(),
                count_only: page.3,
            }),
            DynamoCommand::Drop { table: page.1, max: page.2 },
            DynamoCommand::Gc { start: Bytes::from_static(b"s"), max: page.2 },
            DynamoCommand::Claim(more.clone(), IdempotencyToken::of("token", &more)),
            DynamoCommand::OptimisticRead(more.clone()),
            DynamoCommand::AreUnchanged(vec![(Bytes::from_static(b"k"), Bytes::new())]),
            DynamoCommand::WithEffects(Box::new(DynamoCommand::Each(more.clone()))),
            DynamoCommand::One(one),
            DynamoCommand::Each(more.clone()),
            DynamoCommand::All(more),
        ];
        for command in commands {
            prop_assert_eq!(DynamoCommand::decode(&command.encode()), Some(command));
        }
    }

    #[test]
    fn replies_are_read_back(old in prop::option::of(items()), found in prop::collection::vec(items(), 0..4), n in any::<u32>()) {
        let done = OperationOutput { old: old.clone(), new: None, old_bytes: n, new_bytes: 0, entries: vec![(n, 7); found.len()] };
        let ended = vec![OperationResult::Done(done), OperationResult::ConditionFailed(old), OperationResult::Invalid(InvalidOperation::Other("why".into())), OperationResult::Invalid(InvalidOperation::EmptyKey("why".into()))];
        let page = ScanPageResult { items: found.iter().collect(), count: n, scanned: n, bytes: n, stopped_at: Some(Bytes::from_static(b"k")), covered_to: Bytes::new() };
        let replies = [
            DynamoReply::Ended(ended.clone()),
            DynamoReply::Cancelled(ended),
            DynamoReply::Page(page),
            DynamoReply::Removed(n, Bytes::from_static(b"next")),
            DynamoReply::OutsideRange,
            DynamoReply::Repeated,
            DynamoReply::OtherContent,
            DynamoReply::Stamped(Bytes::from_static(b"now"), Vec::new()),
            DynamoReply::Unchanged(true),
            DynamoReply::Failed("x".into()),
        ];
        for reply in replies {
            prop_assert_eq!(DynamoReply::decode(&reply.encode()), Some(reply));
        }
    }

    #[test]
    fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
        let _ = DynamoCommand::decode(&bytes);
        let _ = DynamoReply::decode(&bytes);
    }
}
