//! The samples of a leader add up to what each key has cost, however its commands have come.

use crate::slow_writes::{Store, command, step};
use bytes::Bytes;
use rangekv_model::database::Database;
use rangekv_model::eval::SEED_STEP;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::decode;
use rangekv_model_redis::{RedisModel, exec, reply};
use rangekv_store::measure::activity::{ActivityEvent, ActivityLog, ServedCommands};
use std::collections::BTreeMap;

/// Adds the estimated uses, bytes and ns of each key.
fn add_up(activity: &ActivityLog, sums: &mut BTreeMap<String, [u64; 3]>) {
    for note in activity.take() {
        if let ActivityEvent::Access {
            lock_key,
            weight,
            cost,
            ..
        } = note
        {
            let key = String::from_utf8(decode(&lock_key).unwrap().2.to_vec()).unwrap();
            let sums = sums.entry(key).or_default().iter_mut();
            sums.zip([1, cost.bytes, cost.ns])
                .for_each(|(sum, more)| *sum += more * weight);
        }
    }
}

#[test]
fn each_costly_command_is_counted_on_the_worker_on_other_threads_and_in_transactions() {
    for steps_max in [100, 10_000] {
        let mut store = Store::new(|config| config.evaluation_steps_max = steps_max);
        let fields = (0..300).map(|n| format!(" f{n} {}", "x".repeat(1_000)));
        store
            .ask(&format!("HSET large{}", String::from_iter(fields)))
            .unwrap();
        store.shared.metrics.activity.take();
        let reply_bytes = store.ask("HGETALL large").unwrap().len();
        store.send_txn(step("HGETALL large"));
        store.settle();
        let mut sums = BTreeMap::new();
        add_up(&store.shared.metrics.activity, &mut sums);
        let [uses, bytes, ns] = sums["large"];
        let each = command("HGETALL large").len() + reply_bytes;
        assert_eq!((uses, bytes), (2, 2 * each as u64), "{steps_max}");
        assert!(ns > 0);
    }
}

#[test]
fn a_value_of_mset_counts_for_its_own_key() {
    let mut store = Store::new(|_| {});
    let value = "x".repeat(300_000);
    store.ask(&format!("MSET a 1 large {value} b 2")).unwrap();
    let mut sums = BTreeMap::new();
    add_up(&store.shared.metrics.activity, &mut sums);
    let [uses, bytes, _] = sums["large"];
    assert_eq!((uses, bytes / 100), (1, 3_000), "{sums:?}");
}

#[test]
fn estimates_are_right_for_keys_that_share_a_request_with_a_large_one() {
    let array = |all: &[Bytes]| {
        Bytes::from([format!("*{}\r\n", all.len()).as_bytes(), &all.concat()].concat())
    };
    let (small, medium) = (reply::bulk(b"v"), reply::bulk(&[b'v'; 20_000]));
    let commands = [
        "GET a",
        "GET medium",
        "GET a",
        "MGET b medium",
        "EXISTS b c",
    ]
    .map(command);
    let both = array(&[small.clone(), medium.clone()]);
    let replies = [small.clone(), medium, small, both, reply::int(2)];
    let carried = |args: Vec<Bytes>| [encode_command(RespVersion::Resp2, Database::new(0), &args)];
    let multi = carried(exec::arguments(&[], commands.to_vec()));
    let optimistic_read = carried(exec::optimistic_read_arguments(&[], commands.to_vec()));
    let (of_multi, of_read) = (
        [array(&replies)],
        [array(&[reply::bulk(b"stamp"), array(&replies)])],
    );
    // Alone, as a step of a transaction, and carried by one command.
    let alone = Vec::from_iter(commands.chunks(1).zip(replies.chunks(1)));
    for requests in [
        alone,
        vec![(&commands[..], &replies[..])],
        vec![(&multi[..], &of_multi[..])],
        vec![(&optimistic_read[..], &of_read[..])],
    ] {
        const ROUNDS: u64 = 40_000;
        let (activity, mut sums, mut seed) = (ActivityLog::default(), BTreeMap::new(), 0u64);
        for _ in 0..ROUNDS {
            for &(commands, replies) in &requests {
                seed = seed.wrapping_add(SEED_STEP);
                let served = ServedCommands {
                    commands,
                    replies,
                    writes: false,
                    steps: 1,
                    measured_ns: 0,
                };
                activity.observe(&RedisModel, seed, served);
            }
            add_up(&activity, &mut sums);
        }
        let is_near = |found: u64, each: u64| found.abs_diff(each * ROUNDS) < each * ROUNDS / 10;
        for (key, uses) in [("a", 2), ("b", 2), ("c", 1), ("medium", 2)] {
            assert!(is_near(sums[key][0], uses), "{key}: {sums:?}");
            assert!(
                key == "medium" || sums[key][1] < 100 * ROUNDS,
                "{key}: {sums:?}"
            );
        }
        assert!(is_near(sums["medium"][1], 40_000), "{sums:?}");
    }
}
