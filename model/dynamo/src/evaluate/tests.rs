use super::*;
use crate::command::OperationExpressions;
use crate::command::TableInfo;
use crate::number::Number;
use crate::schema::{KeyAttribute, KeySchema, KeyType};
use crate::value::DynamoValue;
use std::collections::BTreeMap;

type Records = BTreeMap<Bytes, Bytes>;

fn table() -> TableInfo {
    let attribute = |name: &str, kind| KeyAttribute {
        name: name.into(),
        kind,
    };
    TableInfo {
        id: 9,
        schema: KeySchema {
            partition: attribute("pk", KeyType::S),
            sort: Some(attribute("sk", KeyType::N)),
        },
    }
}

fn n(n: i64) -> DynamoValue {
    DynamoValue::N(Number::parse(&n.to_string()).unwrap())
}

fn item(pk: &str, sk: i64, more: &[(&str, DynamoValue)]) -> Item {
    let mut item = Item::from([
        ("pk".into(), DynamoValue::S(pk.into())),
        ("sk".into(), n(sk)),
    ]);
    item.extend(more.iter().map(|(k, v)| (k.to_string(), v.clone())));
    item
}

fn operation(verb: ItemAction, item: Item) -> ItemOperation {
    ItemOperation::plain(verb, table(), item)
}

const NOW_MS: u64 = 1_700_000_000_000;

fn within(records: &mut Records, command: &DynamoCommand, start: &[u8], end: &[u8]) -> DynamoReply {
    within_at(records, command, start, end, NOW_MS)
}

fn within_at(
    records: &mut Records,
    command: &DynamoCommand,
    start: &[u8],
    end: &[u8],
    now_ms: u64,
) -> DynamoReply {
    let context = EvalContext {
        now_ms,
        uncertainty_ms: 0,
        latest_ms: now_ms,
        seed: 0,
        start,
        end,
        cluster: rangekv_proto::ClusterVersion::CURRENT,
        cache: None,
    };
    let view: &dyn View = &records.clone();
    let mut txn = Txn::new(view);
    let reply = DynamoModel.evaluate(&context, &command.encode(), &mut txn);
    for (key, value) in txn.into_writes() {
        match value {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
    }
    DynamoReply::decode(&reply).expect("a reply")
}

fn run(records: &mut Records, command: &DynamoCommand) -> DynamoReply {
    within(records, command, b"", b"")
}

fn page(start: Bytes, end: Bytes) -> ScanPageRequest {
    ScanPageRequest {
        table: table(),
        start,
        end,
        reverse: false,
        items_max: 100,
        bytes_max: 1 << 20,
        expressions: OperationExpressions::default(),
        count_only: false,
    }
}

#[test]
fn a_put_is_read_back_and_a_condition_that_fails_writes_nothing() {
    let mut records = Records::new();
    let put = DynamoCommand::One(operation(ItemAction::Put, item("a", 1, &[("x", n(1))])));
    let done = |old: u32, new: u32| {
        DynamoReply::Ended(vec![OperationResult::Done(OperationOutput {
            old_bytes: old,
            new_bytes: new,
            ..OperationOutput::default()
        })])
    };
    assert_eq!(run(&mut records, &put), done(0, 10));
    let before = records.clone();
    let mut again = operation(ItemAction::Put, item("a", 1, &[]));
    again.expressions.condition = Some("attribute_not_exists(pk)".into());
    again.want_failed = true;
    let failed = OperationResult::ConditionFailed(Some(item("a", 1, &[("x", n(1))])));
    assert_eq!(
        run(&mut records, &DynamoCommand::One(again)),
        DynamoReply::Ended(vec![failed])
    );
    assert_eq!(records, before);
    let mut get = operation(ItemAction::Get, item("a", 1, &[]));
    get.expressions.projection = Some("x".into());
    let found = OperationOutput {
        old: Some(Item::from([("x".into(), n(1))])),
        old_bytes: 10,
        ..OperationOutput::default()
    };
    assert_eq!(
        run(&mut records, &DynamoCommand::One(get)),
        DynamoReply::Ended(vec![OperationResult::Done(found)])
    );
    let delete = DynamoCommand::One(operation(ItemAction::Delete, item("a", 1, &[])));
    assert_eq!(run(&mut records, &delete), done(10, 0));
    assert!(records.is_empty());
}

#[test]
fn a_transaction_is_all_or_nothing() {
    let mut records = Records::new();
    let put = operation(ItemAction::Put, item("a", 1, &[]));
    let mut check = operation(ItemAction::Check, item("b", 1, &[]));
    check.expressions.condition = Some("attribute_exists(pk)".into());
    let both = DynamoCommand::All(vec![put, check]);
    assert!(
        matches!(run(&mut records, &both), DynamoReply::Cancelled(ended)
        if matches!(ended[..], [OperationResult::Done(_), OperationResult::ConditionFailed(None)]))
    );
    assert!(records.is_empty());
    run(
        &mut records,
        &DynamoCommand::One(operation(ItemAction::Put, item("b", 1, &[]))),
    );
    assert!(matches!(run(&mut records, &both), DynamoReply::Ended(_)));
    assert_eq!(records.len(), 2);
}

#[test]
fn an_update_creates_counts_and_keeps_to_the_size_limit() {
    let mut records = Records::new();
    let mut add = operation(ItemAction::Update, item("a", 1, &[]));
    add.expressions.update = Some("ADD c :one".into());
    add.expressions.values = Item::from([(":one".into(), n(1))]);
    add.want_new = true;
    for count in 1..4 {
        let reply = run(&mut records, &DynamoCommand::One(add.clone()));
        let DynamoReply::Ended(ended) = reply else {
            panic!("{reply:?}")
        };
        let OperationResult::Done(done) = &ended[0] else {
            panic!("{ended:?}")
        };
        assert_eq!(done.new, Some(item("a", 1, &[("c", n(count))])));
    }
    add.expressions.update = Some("SET c = :one".into());
    add.expressions.values =
        Item::from([(":one".into(), DynamoValue::S("x".repeat(ITEM_BYTES_MAX)))]);
    let why = "Item size to update has exceeded the maximum allowed size".to_string();
    assert_eq!(
        run(&mut records, &DynamoCommand::One(add)),
        DynamoReply::Ended(vec![OperationResult::Invalid(why.into())])
    );
}

#[test]
fn an_update_that_only_takes_away_creates_nothing() {
    let mut records = Records::new();
    let mut update = operation(ItemAction::Update, item("a", 1, &[]));
    (update.want_old, update.want_new) = (true, true);
    let names = DynamoValue::Ss(["x".to_string()].into());
    let cases = [
        ("REMOVE b", false),
        ("DELETE b :names", false),
        ("REMOVE b DELETE c :names", false),
        ("REMOVE b ADD c :names", true),
        ("SET b = if_not_exists(c, :names) REMOVE c", true),
    ];
    for (text, creates) in cases {
        update.expressions.update = Some(text.into());
        update.expressions.values = Item::from([(":names".into(), names.clone())]);
        for command in [
            DynamoCommand::One(update.clone()),
            DynamoCommand::All(vec![update.clone()]),
        ] {
            let reply = run(&mut records, &command);
            let DynamoReply::Ended(ended) = &reply else {
                panic!("{text}: {reply:?}")
            };
            let [OperationResult::Done(done)] = &ended[..] else {
                panic!("{text}: {ended:?}")
            };
            assert_eq!(done.old, None, "{text}");
            assert_eq!(done.new.is_some(), creates, "{text}");
            assert_eq!(done.new_bytes > 0, creates, "{text}");
            assert_eq!(records.len(), usize::from(creates), "{text}");
            records.clear();
        }
    }
    // An item does not disappear with its last attribute.
    run(
        &mut records,
        &DynamoCommand::One(operation(ItemAction::Put, item("a", 1, &[("b", n(1))]))),
    );
    update.expressions.update = Some("REMOVE b".into());
    update.expressions.values.clear();
    run(&mut records, &DynamoCommand::One(update.clone()));
    assert_eq!(records.len(), 1);
    // An update without changes creates the item.
    records.clear();
    update.expressions.update = None;
    run(&mut records, &DynamoCommand::One(update));
    assert_eq!(records.len(), 1);
}

#[test]
fn pages_keep_order_limits_and_their_range() {
    let mut records = Records::new();
    for sk in [5, -3, 40, 0, 7] {
        run(
            &mut records,
            &DynamoCommand::One(operation(ItemAction::Put, item("a", sk, &[]))),
        );
    }
    run(
        &mut records,
        &DynamoCommand::One(operation(ItemAction::Put, item("b", 1, &[]))),
    );
    let prefix = keys::partition(9, &DynamoValue::S("a".into()));
    let all = page(prefix.clone().into(), keys::after_prefix(&prefix));
    let sorts = |reply: &DynamoReply| match reply {
        DynamoReply::Page(found) => found
            .items
            .decode()
            .unwrap()
            .iter()
            .map(|i| i["sk"].clone())
            .collect::<Vec<_>>(),
        other => panic!("{other:?}"),
    };
    let reply = run(&mut records, &DynamoCommand::Page(all.clone()));
    assert_eq!(sorts(&reply), [-3, 0, 5, 7, 40].map(n));
    let backwards = ScanPageRequest {
        reverse: true,
        items_max: 2,
        ..all.clone()
    };
    let reply = run(&mut records, &DynamoCommand::Page(backwards));
    assert_eq!(sorts(&reply), [40, 7].map(n));
    let key = |sk| keys::item(9, &DynamoValue::S("a".into()), Some(&n(sk)));
    let DynamoReply::Page(found) = &reply else {
        unreachable!()
    };
    assert_eq!(found.stopped_at, Some(key(7)));
    // A range that ends within the partition.
    let reply = within(
        &mut records,
        &DynamoCommand::Page(all.clone()),
        b"",
        &key(5),
    );
    assert_eq!(sorts(&reply), [-3, 0].map(n));
    let DynamoReply::Page(found) = &reply else {
        unreachable!()
    };
    assert_eq!(
        (found.covered_to.clone(), found.stopped_at.clone()),
        (key(5), None)
    );
    let mut filtered = ScanPageRequest {
        count_only: true,
        ..all
    };
    filtered.expressions.condition = Some("sk > :five".into());
    filtered.expressions.values = Item::from([(":five".into(), n(5))]);
    let reply = run(&mut records, &DynamoCommand::Page(filtered));
    let DynamoReply::Page(found) = &reply else {
        unreachable!()
    };
    assert_eq!((found.count, found.scanned, found.items.len()), (2, 5, 0));
}

#[test]
fn a_dropped_table_goes_with_all_its_items() {
    let mut records = Records::new();
    for sk in 1..=3 {
        run(
            &mut records,
            &DynamoCommand::One(operation(ItemAction::Put, item("a", sk, &[]))),
        );
    }
    assert_eq!(records.len(), 3);
    let DynamoReply::Removed(2, next) =
        run(&mut records, &DynamoCommand::Drop { table: 9, max: 2 })
    else {
        panic!()
    };
    assert!(next < keys::table_end(9));
    assert_eq!(
        run(&mut records, &DynamoCommand::Drop { table: 9, max: 2 }),
        DynamoReply::Removed(1, keys::table_end(9))
    );
    assert!(records.is_empty());
}

#[test]
fn keys_of_other_ranges_and_versions_are_refused() {
    let mut records = Records::new();
    let put = DynamoCommand::One(operation(ItemAction::Put, item("a", 1, &[])));
    assert_eq!(
        within(&mut records, &put, b"", &[keys::TAG]),
        DynamoReply::OutsideRange
    );
    let wrong = DynamoCommand::One(operation(ItemAction::Put, Item::new()));
    assert!(matches!(run(&mut records, &wrong), DynamoReply::Failed(_)));
    assert!(records.is_empty());
}

/// Adds one to the counters of these items, once per token.
fn count_once(sorts: &[i64], text: &str) -> DynamoCommand {
    let add = |sk: &i64| {
        let mut add = operation(ItemAction::Update, item("a", *sk, &[]));
        add.expressions.update = Some("ADD c :one".into());
        add.expressions.values = Item::from([(":one".into(), n(1))]);
        add
    };
    let all: Vec<ItemOperation> = sorts.iter().map(add).collect();
    let token = IdempotencyToken::of(text, &all);
    DynamoCommand::Claim(all, token)
}

fn counters(records: &mut Records) -> Vec<(DynamoValue, DynamoValue)> {
    let all = page(keys::table_start(9), keys::table_end(9));
    let DynamoReply::Page(found) = run(records, &DynamoCommand::Page(all)) else {
        panic!("no page")
    };
    let counted = |item: &Item| (item["sk"].clone(), item["c"].clone());
    found.items.decode().unwrap().iter().map(counted).collect()
}

#[test]
fn a_transaction_with_a_token_is_done_once_for_ten_minutes() {
    let mut records = Records::new();
    let transaction = count_once(&[1, 2], "t");
    assert!(
        matches!(run(&mut records, &transaction), DynamoReply::Ended(ended) if ended.len() == 2)
    );
    assert_eq!(records.len(), 3);
    let after = records.clone();
    let later = |records: &mut Records, command: &DynamoCommand, ms: u64| {
        within_at(records, command, b"", b"", NOW_MS + ms)
    };
    for ms in [0, 1, idempotency::WINDOW_MS - 1] {
        assert_eq!(later(&mut records, &transaction, ms), DynamoReply::Repeated);
    }
    let other = count_once(&[1, 3], "t");
    assert_eq!(later(&mut records, &other, 5), DynamoReply::OtherContent);
    assert_eq!(records, after);
    // Another token, or the same one later, stands for another transaction.
    let another = count_once(&[1, 2], "u");
    assert!(matches!(
        later(&mut records, &another, 5),
        DynamoReply::Ended(_)
    ));
    let over = later(&mut records, &transaction, idempotency::WINDOW_MS);
    assert!(matches!(over, DynamoReply::Ended(_)));
    assert_eq!(counters(&mut records), [1, 2].map(|sk| (n(sk), n(3))));
    // The token counts from its last execution on.
    let again = later(&mut records, &transaction, 2 * idempotency::WINDOW_MS - 1);
    assert_eq!(again, DynamoReply::Repeated);
}

#[test]
fn a_claimed_token_is_known_whatever_the_items_are() {
    let mut records = Records::new();
    let transaction = count_once(&[1, 2], "t");
    assert!(
        matches!(run(&mut records, &transaction), DynamoReply::Ended(ended) if ended.len() == 2)
    );
    assert!(records.contains_key(&keys::token("t")));
    let after = records.clone();
    let later = |records: &mut Records, command: &DynamoCommand, ms: u64| {
        within_at(records, command, b"", b"", NOW_MS + ms)
    };
    for ms in [0, idempotency::WINDOW_MS - 1] {
        assert_eq!(later(&mut records, &transaction, ms), DynamoReply::Repeated);
        for other in [&[3][..], &[2, 1], &[1], &[1, 2, 3]] {
            let other = count_once(other, "t");
            assert_eq!(later(&mut records, &other, ms), DynamoReply::OtherContent);
        }
    }
    assert_eq!(records, after);
    let other = count_once(&[3], "t");
    let over = later(&mut records, &other, idempotency::WINDOW_MS);
    assert!(matches!(over, DynamoReply::Ended(_)));
    let counted = [(n(1), n(1)), (n(2), n(1)), (n(3), n(1))];
    assert_eq!(counters(&mut records), counted);
}

/// In a transaction across ranges, the range of the token's record is this participant.
#[test]
fn a_token_is_claimed_without_items() {
    let mut records = Records::new();
    let DynamoCommand::Claim(_, token) = count_once(&[1], "t") else {
        unreachable!()
    };
    let claim = DynamoCommand::Claim(Vec::new(), token);
    let (start, end) = (keys::table_start(keys::TOKENS), keys::table_start(1));
    let outside = within(&mut records, &claim, &end, b"");
    assert_eq!(outside, DynamoReply::OutsideRange);
    let claimed = within(&mut records, &claim, &start, &end);
    assert_eq!(claimed, DynamoReply::Ended(Vec::new()));
    assert_eq!(
        within(&mut records, &claim, &start, &end),
        DynamoReply::Repeated
    );
    // It is the transaction of the whole command as well.
    let transaction = count_once(&[1], "t");
    assert_eq!(run(&mut records, &transaction), DynamoReply::Repeated);
    assert_eq!(DynamoModel.named(&claim.encode()), [keys::token("t")]);
    assert!(!DynamoModel.may_grow(&claim.encode()));
}

#[test]
fn a_transaction_that_fails_is_not_remembered() {
    let mut records = Records::new();
    let DynamoCommand::Claim(mut all, _) = count_once(&[1, 2], "t") else {
        unreachable!()
    };
    all[1].expressions.condition = Some("attribute_exists(c)".into());
    let token = IdempotencyToken::of("t", &all);
    let transaction = DynamoCommand::Claim(all, token);
    for _ in 0..2 {
        assert!(matches!(
            run(&mut records, &transaction),
            DynamoReply::Cancelled(_)
        ));
        assert!(records.is_empty());
    }
    let put = operation(ItemAction::Put, item("a", 2, &[("c", n(5))]));
    run(&mut records, &DynamoCommand::One(put));
    assert!(matches!(
        run(&mut records, &transaction),
        DynamoReply::Ended(_)
    ));
    assert_eq!(run(&mut records, &transaction), DynamoReply::Repeated);
}

#[test]
fn what_is_remembered_is_collected_when_it_is_over() {
    let mut records = Records::new();
    run(&mut records, &count_once(&[1, 2], "old"));
    let half = NOW_MS + idempotency::WINDOW_MS / 2;
    within_at(&mut records, &count_once(&[2], "new"), b"", b"", half);
    let collect_garbage = |records: &mut Records, now_ms: u64, max: u32| {
        let (mut start, mut collected) = (Bytes::new(), 0);
        while start < keys::table_end(keys::TOKENS) {
            let reply = within_at(records, &DynamoCommand::Gc { start, max }, b"", b"", now_ms);
            let DynamoReply::Removed(removed, next) = reply else {
                panic!("{reply:?}")
            };
            (start, collected) = (next, collected + removed);
        }
        collected
    };
    let over = NOW_MS + idempotency::WINDOW_MS;
    assert_eq!(collect_garbage(&mut records, over - 1, 100), 0);
    assert_eq!(collect_garbage(&mut records, over, 1), 1);
    assert_eq!(collect_garbage(&mut records, over, 2), 0);
    let later = over + idempotency::WINDOW_MS / 2;
    assert_eq!(collect_garbage(&mut records, later, 100), 1);
    assert_eq!(records.len(), 2);
    assert_eq!(counters(&mut records), [(n(1), n(1)), (n(2), n(2))]);
}

#[test]
fn an_update_can_not_nest_deeper_than_a_put() {
    let mut records = Records::new();
    let mut deep = n(1);
    for _ in 0..20 {
        deep = DynamoValue::L(vec![deep]);
    }
    let mut update = operation(ItemAction::Update, item("a", 1, &[]));
    update.expressions.update = Some("SET d = list_append(if_not_exists(d, :none), :deep)".into());
    let none = DynamoValue::L(Vec::new());
    update.expressions.values =
        Item::from([(":deep".into(), deep.clone()), (":none".into(), none)]);
    let reply = run(&mut records, &DynamoCommand::One(update.clone()));
    assert!(
        matches!(reply, DynamoReply::Ended(ended) if matches!(ended[..], [OperationResult::Done(_)]))
    );
    let path = format!("d{}", "[0]".repeat(18));
    update.expressions.update = Some(format!("SET {path} = :deep"));
    update.expressions.values = Item::from([(":deep".into(), deep)]);
    let before = records.clone();
    let reply = run(&mut records, &DynamoCommand::One(update));
    let refused = DynamoReply::Ended(vec![OperationResult::Invalid(
        NESTED_TOO_DEEP.to_owned().into(),
    )]);
    assert_eq!((reply, &records), (refused, &before));
}

/// On a full disk, only commands that make room are carried out.
#[test]
fn commands_that_free_disk_space_are_told_from_those_that_may_grow() {
    let one = |verb| operation(verb, item("a", 1, &[]));
    let update = |text: &str| {
        let mut update = one(ItemAction::Update);
        update.expressions.update = Some(text.into());
        update.expressions.values = Item::from([(":v".into(), n(1))]);
        update
    };
    for (command, expected) in [
        (DynamoCommand::One(one(ItemAction::Put)), true),
        (DynamoCommand::One(one(ItemAction::Delete)), false),
        (DynamoCommand::One(update("REMOVE x, y")), false),
        (DynamoCommand::One(update("REMOVE x SET y = :v")), true),
        (DynamoCommand::One(update("ADD y :v")), true),
        (DynamoCommand::One(one(ItemAction::Update)), true),
        (
            DynamoCommand::Each(vec![one(ItemAction::Delete), one(ItemAction::Delete)]),
            false,
        ),
        (
            DynamoCommand::All(vec![one(ItemAction::Delete), one(ItemAction::Put)]),
            true,
        ),
        (
            DynamoCommand::All(vec![one(ItemAction::Delete), one(ItemAction::Check)]),
            false,
        ),
        (DynamoCommand::Drop { table: 1, max: 10 }, false),
    ] {
        assert_eq!(
            DynamoModel.may_grow(&command.encode()),
            expected,
            "{command:?}"
        );
    }
}

#[test]
fn transactions_and_effects_use_several_keys_and_batches_do_not() {
    let uses_several = |records: &Records, command: &DynamoCommand| {
        let context = EvalContext {
            now_ms: NOW_MS,
            uncertainty_ms: 0,
            latest_ms: NOW_MS,
            seed: 0,
            start: b"",
            end: b"",
            cluster: rangekv_proto::ClusterVersion::CURRENT,
            cache: None,
        };
        let mut txn = Txn::new(records);
        DynamoModel.evaluate(&context, &command.encode(), &mut txn);
        txn.footprint().has_several_keys()
    };
    let put = |pk| operation(ItemAction::Put, item(pk, 1, &[]));
    let mut records = Records::new();
    assert!(!uses_several(&records, &DynamoCommand::One(put("a"))));
    assert!(!uses_several(
        &records,
        &DynamoCommand::Each(vec![put("a"), put("b")])
    ));
    assert!(uses_several(
        &records,
        &DynamoCommand::All(vec![put("a"), put("b")])
    ));
    let stream = stream::StreamSettings {
        generation: 10,
        shards: 1,
        has_old: false,
        has_new: false,
    };
    let plan = write_plan::TableWritePlan {
        version: 1,
        indexes: Vec::new(),
        stream: Some(stream),
    };
    run(&mut records, &DynamoCommand::Publish(table().id, plan));
    assert!(uses_several(&records, &DynamoCommand::One(put("a"))));
    assert!(!uses_several(
        &records,
        &DynamoCommand::One(operation(ItemAction::Get, item("a", 1, &[])))
    ));
}
