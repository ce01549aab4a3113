//! Commands and replies are read back from their encodings.

use super::*;
use crate::codec::tests::items;
use proptest::prelude::*;

fn tables() -> impl Strategy<Value = Table> {
    let kinds = || prop_oneof![Just(KeyType::S), Just(KeyType::N), Just(KeyType::B)];
    let attribute =
        move || ("[a-z]{1,3}", kinds()).prop_map(|(name, kind)| KeyAttribute { name, kind });
    (any::<u32>(), attribute(), prop::option::of(attribute())).prop_map(|(id, partition, sort)| {
        Table {
            id,
            schema: KeySchema { partition, sort },
        }
    })
}

fn operations() -> impl Strategy<Value = Operation> {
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
            |(table, item, verb, condition, update, names, values, want)| Operation {
                verb: VERBS[verb],
                table,
                item,
                expressions: Expressions {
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
            Command::Page(Page {
                table: one.table.clone(),
                start: Bytes::from_static(b"a"),
                end: Bytes::from_static(b"\xff"),
                reverse: page.0,
                items_max: page.1,
                bytes_max: page.2,
                expressions: one.expressions.clone(),
                count_only: page.3,
            }),
            Command::Drop { table: page.1, max: page.2 },
            Command::Gc { start: Bytes::from_static(b"s"), max: page.2 },
            Command::Claim(more.clone(), Token::of("token", &more)),
            Command::OptimisticRead(more.clone()),
            Command::AreUnchanged(vec![(Bytes::from_static(b"k"), Bytes::new())]),
            Command::WithEffects(Box::new(Command::Each(more.clone()))),
            Command::One(one),
            Command::Each(more.clone()),
            Command::All(more),
        ];
        for command in commands {
            prop_assert_eq!(Command::decode(&command.encode()), Some(command));
        }
    }

    #[test]
    fn replies_are_read_back(old in prop::option::of(items()), found in prop::collection::vec(items(), 0..4), n in any::<u32>()) {
        let done = Done { old: old.clone(), new: None, old_bytes: n, new_bytes: 0, entries: vec![(n, 7); found.len()] };
        let ended = vec![Ended::Done(done), Ended::ConditionFailed(old), Ended::Invalid(Invalid::Other("why".into())), Ended::Invalid(Invalid::EmptyKey("why".into()))];
        let page = PageFound { items: found.iter().collect(), count: n, scanned: n, bytes: n, stopped_at: Some(Bytes::from_static(b"k")), covered_to: Bytes::new() };
        let replies = [
            Reply::Ended(ended.clone()),
            Reply::Cancelled(ended),
            Reply::Page(page),
            Reply::Removed(n, Bytes::from_static(b"next")),
            Reply::OutsideRange,
            Reply::Repeated,
            Reply::OtherContent,
            Reply::Stamped(Bytes::from_static(b"now"), Vec::new()),
            Reply::Unchanged(true),
            Reply::Failed("x".into()),
        ];
        for reply in replies {
            prop_assert_eq!(Reply::decode(&reply.encode()), Some(reply));
        }
    }

    #[test]
    fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
        let _ = Command::decode(&bytes);
        let _ = Reply::decode(&bytes);
    }
}
