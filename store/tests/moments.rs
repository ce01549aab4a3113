//! Readers on their own threads beside a worker that writes: each reply must show one moment (one-moment).
//!
//! A case is a cycle of writes, and some commands that read. The allowed replies are those that the commands give
//! between the writes, collected beforehand. Then readers ask all the time while the worker repeats the cycle. Any
//! other reply mixes two moments.
#![allow(clippy::disallowed_methods)] // Real threads and a real clock are the point.

use crate::alone;
use crate::driven;
use crate::halting;

use alone::RANGE;
use bytes::Bytes;
use driven::{Ask, Store, now, redis};
use halting::Halting;
use rangekv_model_dynamo::command::{
    DynamoCommand, ItemAction, ItemOperation, OperationExpressions, ScanPageRequest, TableInfo,
};
use rangekv_model_dynamo::keys;
use rangekv_model_dynamo::number::Number;
use rangekv_model_dynamo::schema::{KeyAttribute, KeySchema, KeyType};
use rangekv_model_dynamo::value::{DynamoValue, Item};
use rangekv_proto::*;
use rangekv_store::engine::mem::MemEngine;
use rangekv_store::engine::write_buffer::{BufferedEngine, MemtableLimits};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A case ends after this many replies,
const REPLIES: u64 = 1_000;
/// or after this time.
const LASTS_AT_MOST: Duration = Duration::from_secs(4);

fn halting_store() -> Store {
    let engine = Arc::new(Halting(MemEngine::new(), std::thread::yield_now));
    let engine = BufferedEngine::new(engine, MemtableLimits::default(), 7, || {});
    Store::over(
        Arc::new(Halting(engine, std::thread::yield_now)),
        ClusterVersion::CURRENT,
    )
}

/// Repeats `writes` while readers ask for `reads`. At least one reply must come without the worker.
fn check(name: &str, writes: &[Ask], reads: &[Ask]) {
    let mut store = halting_store();
    let mut right: Vec<BTreeSet<Bytes>> = vec![BTreeSet::new(); reads.len()];
    for write in writes.iter().chain(writes) {
        store.ask(write);
        for (read, right) in reads.iter().zip(&mut right) {
            right.insert(store.ask(read));
        }
    }
    let (over, answered, wrong) = (AtomicBool::new(false), AtomicU64::new(0), Mutex::new(None));
    let (reader, began) = (store.reader.clone(), store.began);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    for ((evaluator, command), right) in reads.iter().zip(&right) {
                        let read = reader.begin(RANGE, 1, *evaluator, command, now(began));
                        let Some(reply) = read.and_then(|read| read.validate(now(began))) else {
                            continue;
                        };
                        answered.fetch_add(1, Ordering::Relaxed);
                        if !right.contains(&reply) {
                            *wrong.lock().unwrap() = Some((command.clone(), reply));
                            over.store(true, Ordering::Relaxed);
                        }
                    }
                }
            });
        }
        let reading = Instant::now();
        let enough =
            || answered.load(Ordering::Relaxed) >= REPLIES || reading.elapsed() > LASTS_AT_MOST;
        while !enough() && !over.load(Ordering::Relaxed) {
            writes.iter().for_each(|write| drop(store.ask(write)));
        }
        over.store(true, Ordering::Relaxed);
    });
    if let Some((command, reply)) = wrong.into_inner().unwrap() {
        panic!("{name}: {command:?} was answered {reply:?}, which was never so");
    }
    let answered = answered.into_inner();
    assert!(
        answered > 0,
        "{name}: no read was answered without the worker"
    );
    assert_eq!(store.shared.local_reads(), answered);
}

/// Repeats the part of a line in brackets `count` times, with the number in the place of `#`.
fn each(line: &str, count: u32) -> String {
    let Some((before, rest)) = line.split_once('[') else {
        return line.to_owned();
    };
    let (repeated, after) = rest.split_once(']').unwrap();
    let all: Vec<String> = (0..count)
        .map(|n| repeated.replace('#', &n.to_string()))
        .collect();
    format!("{before}{}{after}", all.join(" "))
}

#[test]
fn replies_to_redis_commands_show_one_moment() {
    for (name, writes, reads) in [
        (
            "strings",
            vec!["MSET [{t}# a]", "MSET [{t}# b]"],
            vec!["MGET [{t}#]"],
        ),
        (
            "fields",
            vec!["HSET h [f# a]", "HSET h [f# b]"],
            vec!["HMGET h [f#]", "HVALS h"],
        ),
        (
            "hash",
            vec!["HSET g [f# v]", "HDEL g [f#]", "HSET g x y"],
            vec![
                "HGETALL g",
                "HLEN g ; HKEYS g ; HLEN g",
                "HSCAN g 0 COUNT 100",
            ],
        ),
        (
            "lists",
            vec!["RPUSH {t}a [v#] ; DEL {t}b", "RPUSH {t}b [w#] ; DEL {t}a"],
            vec![
                "LRANGE {t}a 0 -1 ; LRANGE {t}b 0 -1 ; LRANGE {t}a 0 -1",
                "LLEN {t}a ; LINDEX {t}a -1 ; LPOS {t}a v3",
            ],
        ),
        (
            "set",
            vec!["SADD s [m#]", "SREM s [m#]", "SADD s x"],
            vec![
                "SMEMBERS s",
                "SCARD s ; SMEMBERS s",
                "SMISMEMBER s [m#]",
                "SSCAN s 0 COUNT 100",
            ],
        ),
        (
            "sets",
            vec!["SADD {t}a [m#] ; DEL {t}b", "SADD {t}b [m#] ; DEL {t}a"],
            vec![
                "SUNION {t}a {t}b",
                "SINTER {t}a {t}b",
                "EXISTS {t}a {t}b",
                "SORT {t}a ALPHA",
            ],
        ),
        (
            "sorted set",
            vec!["ZADD z [# m#]", "ZADD z [-# m#] 7 x", "ZREM z [m#]"],
            vec![
                "ZRANGE z 0 -1 WITHSCORES",
                "ZRANK z m3 ; ZREVRANK z m3",
                "ZMSCORE z [m#]",
                "ZRANGE z 5 5 WITHSCORES ; ZCARD z",
                "ZCOUNT z -3 3",
            ],
        ),
        (
            "stream",
            vec![
                "DEL x ; XADD x 1-1 f a ; XADD x 1-2 f b ; XADD x 1-3 f c",
                "XTRIM x MAXLEN 1 ; XADD x 2-1 f d",
                "XADD x 3-1 f e ; XDEL x 1-3 2-1",
            ],
            vec![
                "XRANGE x - +",
                "XLEN x ; XREVRANGE x + - ; XLEN x",
                "XREAD STREAMS x 0",
            ],
        ),
        (
            "long string, kept in chunks",
            vec![
                "SETRANGE l 0 a ; SETRANGE l 100000 a ; SETRANGE l 200000 a",
                "SETRANGE l 0 b ; SETRANGE l 100000 b ; SETRANGE l 200000 b",
                "DEL l",
            ],
            vec![
                "GETRANGE l 0 0 ; GETRANGE l 100000 100000 ; GETRANGE l 200000 200000",
                "BITCOUNT l ; STRLEN l",
            ],
        ),
        (
            "keys",
            vec!["MSET [{t}# a]", "DEL [{t}#]"],
            vec!["EXISTS [{t}#]", "\0COUNT  100"],
        ),
    ] {
        // A collection of 16 members is one record. One of 600 has a record for each.
        for members in [16, 600] {
            let asked = |lines: &[&str]| -> Vec<Ask> {
                let line = |line: &&str| redis(&each(line, members));
                lines.iter().map(line).collect()
            };
            check(name, &asked(&writes), &asked(&reads));
        }
    }
}

fn operation(verb: ItemAction, key: i64, value: Option<i64>) -> ItemOperation {
    let number = |n: i64| DynamoValue::N(Number::parse(&n.to_string()).unwrap());
    let mut item = Item::from([("k".into(), number(key))]);
    item.extend(value.map(|value| ("v".into(), number(value))));
    ItemOperation {
        verb,
        table: table(),
        item,
        expressions: OperationExpressions::default(),
        want_old: false,
        want_new: false,
        want_failed: false,
    }
}

fn table() -> TableInfo {
    let partition = KeyAttribute {
        name: "k".into(),
        kind: KeyType::N,
    };
    TableInfo {
        id: 7,
        schema: KeySchema {
            partition,
            sort: None,
        },
    }
}

#[test]
fn replies_to_dynamodb_operations_show_one_moment() {
    let dynamo = |command: DynamoCommand| (EvaluatorId::DYNAMO, command.encode());
    let put = |value| {
        let all = (0..16).map(|key| operation(ItemAction::Put, key, Some(value)));
        dynamo(DynamoCommand::All(all.collect()))
    };
    let get = (0..16)
        .map(|key| operation(ItemAction::Get, key, None))
        .collect();
    let page = ScanPageRequest {
        table: table(),
        start: keys::table_start(7),
        end: keys::table_end(7),
        reverse: false,
        items_max: 100,
        bytes_max: 1 << 20,
        expressions: OperationExpressions::default(),
        count_only: false,
    };
    let reads = [
        dynamo(DynamoCommand::All(get)),
        dynamo(DynamoCommand::Page(page)),
    ];
    check("items", &[put(1), put(2)], &reads);
}
