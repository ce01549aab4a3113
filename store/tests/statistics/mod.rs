//! The statistics under random commands, clears, snapshots and crashes, with their background work at any point in between.

mod oracle;

use crate::storage_support::{Rng, named, seeds};
use bytes::Bytes;
use rangekv_model::database::Database;
use rangekv_model::eval::{EvalContext, Evaluator, Txn, View, continue_if};
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::internal::gc;
use rangekv_model_redis::layout::{keys, value};
use rangekv_proto::ClusterVersion;
use rangekv_store::engine::mem::MemEngine;
use rangekv_store::engine::statistics::{StatisticsEngine, SummaryCache};
use rangekv_store::engine::{StateEngine, WriteBatch};
use rangekv_store::meta;
use std::sync::Arc;

/// `K` is a key, `N` a small number, `MANY` are 150 pairs, `BLOB` is about 1 KiB, and `LONG` is a string in chunks.
const COMMANDS: [&str; 22] = [
    "SET K N",
    "SET K v PX N",
    "SET K LONG",
    "SET K BLOB",
    "SET K BLOB PX N",
    "SET K v KEEPTTL",
    "DEL K",
    "PEXPIRE K N",
    "PERSIST K",
    "RENAME K K",
    "RPUSH K MANY",
    "LPOP K N",
    "LTRIM K N N",
    "SADD K MANY",
    "ZADD K MANY",
    "ZREMRANGEBYRANK K N -1",
    "HSET K MANY",
    "HPEXPIRE K N FIELDS 1 N",
    "XADD K * f v",
    "XGROUP CREATE K g 0",
    "XREADGROUP GROUP g c STREAMS K >",
    "XGROUP DESTROY K g",
];

type Span = (Bytes, Bytes);

fn everything() -> Span {
    (keys::all_databases().start, keys::all_databases().end)
}

fn evaluate(txn: &mut Txn<'_>, (start, end): &Span, now_ms: u64, command: &Bytes) -> Bytes {
    let cluster = ClusterVersion::CURRENT;
    RedisModel.evaluate(
        &EvalContext {
            now_ms,
            uncertainty_ms: 0,
            latest_ms: now_ms,
            seed: now_ms,
            start,
            end,
            cluster,
            cache: None,
        },
        command,
        txn,
    )
}

/// `DBSIZE` of a range, and its number of pages.
fn count(view: &dyn View, range: &Span, now_ms: u64, limit: u64) -> (u64, u64) {
    let (mut next, mut keys, mut pages) = (Bytes::new(), 0, 0);
    while pages == 0 || !next.is_empty() {
        let command = encode_command(
            RespVersion::Resp2,
            Database::new(0),
            &["\0COUNT".into(), next, limit.to_string().into()],
        );
        let page = evaluate(&mut Txn::new(view), range, now_ms, &command);
        let start = 5 + page[4..].iter().position(|it| *it == b'\n').unwrap();
        let colon = page.iter().rposition(|it| *it == b':').unwrap();
        keys += String::from_utf8_lossy(&page[colon + 1..])
            .trim()
            .parse::<u64>()
            .unwrap();
        (next, pages) = (page.slice(start..colon - 2), pages + 1);
    }
    (keys, pages)
}

fn write(engine: &dyn StateEngine, txn: Txn<'_>) {
    engine.write(&WriteBatch {
        puts: txn.into_writes().into_iter().collect(),
        ..WriteBatch::default()
    });
}

fn draw_key(rng: &mut Rng) -> String {
    format!("{{{}}}{}", rng.below(3), rng.below(3))
}

fn draw_span(rng: &mut Rng) -> Span {
    let mut bounds = [everything().0, everything().1].map(|end| {
        let key = keys::record_key(Database::new(0), draw_key(rng).as_bytes());
        [end, key.slice(..3), key.slice(..4), key][rng.below(4) as usize].clone()
    });
    bounds.sort();
    bounds.into()
}

fn draw_command(rng: &mut Rng) -> Bytes {
    let words = COMMANDS[rng.below(COMMANDS.len() as u64) as usize]
        .split(' ')
        .flat_map(|word| match word {
            "K" => vec![draw_key(rng)],
            "N" => vec![(1 + rng.below(60)).to_string()],
            "MANY" => (0..300).map(|n| n.to_string()).collect(),
            "BLOB" => vec!["x".repeat(990 + rng.below(200) as usize)],
            "LONG" => vec!["x".repeat(300_000)],
            _ => vec![word.into()],
        });
    let args = Vec::from_iter(words.map(Bytes::from));
    encode_command(
        RespVersion::Resp2,
        Database::new(u8::from(rng.below(8) == 0)),
        &args,
    )
}

/// Returns how many keys had garbage, and how many were deferred.
fn run(rng: &mut Rng) -> (usize, usize) {
    let (disk, all) = (Arc::new(MemEngine::new()), everything());
    let [cache_bytes, index_bytes] = [16, 12].map(|bits| 1 << rng.below(bits));
    let open = || {
        StatisticsEngine::open(disk.clone(), &RedisModel)
            .with_cache(SummaryCache::new(cache_bytes, 1))
            .with_memory_index(index_bytes)
    };
    let mut engine = open();
    let (mut earlier, mut garbage, mut deferred) = ((engine.snapshot(), disk.snapshot()), 0, 0);
    for now_ms in (1_000..2_000).step_by(4) {
        let (span, limit) = (draw_span(rng), 1 + rng.below(5));
        let mut txns = [Txn::new(&engine), Txn::new(&*disk)];
        for n in 0..rng.below(4) {
            let command = draw_command(rng);
            txns.iter_mut()
                .for_each(|txn| drop(evaluate(txn, &all, now_ms + n, &command)));
        }
        // Without statistics it would remove more of the expired keys, so here none has expired.
        let count = |view: &dyn View| count(view, &span, 0, limit).0;
        assert_eq!(
            [count(&txns[0]), count(&*earlier.0)],
            [count(&txns[1]), count(&*earlier.1)]
        );
        let [txn, _] = txns;
        write(&engine, txn);
        match rng.below(40) {
            0..8 => disk.flush(),
            8..12 => deferred += engine.read_deferred(1 + rng.below(200) as usize),
            12..20 => drop(engine.recount(1 + rng.below(100_000) as usize).unwrap()),
            20..24 => {
                for found in [
                    engine
                        .due(&engine, (&all.0, &all.1), now_ms, limit as usize)
                        .unwrap(),
                    engine.garbage((&span.0, &all.1), 3),
                ] {
                    let mut txn = Txn::new(&engine);
                    evaluate(
                        &mut txn,
                        &all,
                        now_ms + 3,
                        &gc::command_for(
                            keys::DatabaseLayout::DEFAULT,
                            &found.keys,
                            &Bytes::new(),
                            200,
                        ),
                    );
                    write(&engine, txn);
                }
            }
            24 => engine.write(&WriteBatch {
                delete_ranges: vec![span],
                ..WriteBatch::default()
            }),
            25 => {
                let mut stager = engine.stage().unwrap();
                earlier.0.scan(&span.0, &span.1, &mut |key, value| {
                    continue_if(stager.add(key, value).is_ok())
                });
                engine.install(&[span], stager.finish().unwrap(), &WriteBatch::default());
            }
            26 | 27 => {
                disk.crash(rng.below(4) as usize);
                if rng.below(4) == 0 {
                    // The journal is damaged, so everything is counted anew.
                    let mut batch = WriteBatch {
                        delete_ranges: vec![span],
                        ..WriteBatch::default()
                    };
                    batch.put(
                        rangekv_store::engine::statistics::journal_key(0),
                        vec![0x80_u8],
                    );
                    disk.write(&batch);
                }
                engine = open();
            }
            28 | 29 => earlier = (engine.snapshot(), disk.snapshot()),
            30 | 31 => garbage += oracle::check(&engine).len(),
            _ => {}
        }
    }
    (garbage, deferred)
}

#[test]
fn statistics_agree_with_a_scan() {
    let seen = Vec::from_iter(seeds(40).map(|seed| named(seed, || run(&mut Rng::new(seed)))));
    assert!(
        seen.iter()
            .any(|(garbage, deferred)| *garbage > 0 && *deferred > 0)
    );
}

#[test]
fn a_stored_summary_spares_the_read_of_a_large_record() {
    let (disk, key) = (
        Arc::new(MemEngine::new()),
        keys::record_key(Database::new(0), b"k"),
    );
    let set = |engine: &dyn StateEngine, bytes| {
        let mut batch = WriteBatch::default();
        batch.put(key.clone(), value::string(0, None, &[&vec![0; bytes]]));
        engine.write(&batch);
        engine.flush();
    };
    let open = || StatisticsEngine::open(disk.clone(), &RedisModel);
    set(&open(), 2_000);
    // Whoever reads this record counts wrongly.
    set(&*disk, 9_000);
    let engine = open();
    set(&engine, 10);
    oracle::check(&engine);
}

#[test]
fn many_keys_are_counted_in_one_page_and_leave_no_entries() {
    const KEYS: u64 = 60_000;
    let disk = Arc::new(MemEngine::new());
    let open = || StatisticsEngine::open(disk.clone(), &RedisModel);
    let set = |engine: &StatisticsEngine, expiry_ms| {
        let mut batch = WriteBatch::default();
        (0..KEYS).for_each(|n| {
            batch.put(
                keys::record_key(Database::new(0), n.to_string().as_bytes()),
                value::string(0, expiry_ms, &[b"v"]),
            )
        });
        engine.write(&batch);
        engine.flush();
    };
    set(&open(), Some(5_000));
    let engine = open();
    assert_eq!(count(&engine, &everything(), 1_000, 1), (KEYS, 1));
    assert_eq!(
        count(&engine, &everything(), 5_000, 1),
        (KEYS, 1),
        "as in Redis, so many expired keys count"
    );

    // Not all of these can be deferred.
    set(&engine, None);
    assert!(engine.estimated_buckets() > 0);
    assert_eq!(count(&engine, &everything(), 5_000, 2_000).0, KEYS);
    oracle::check(&engine);
    assert_eq!(engine.first_key(&[0, 0xfd], meta::DERIVED.1), None);
    assert_eq!(engine.estimate(&everything().0, &everything().1).0, KEYS);
}
