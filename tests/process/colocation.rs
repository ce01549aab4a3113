//! Ranges and transactions: plain SETs split a keyspace, a queue gets it merged again, and then keeps it whole.

use crate::admin::ask;
use crate::cluster::{Cluster, TIME_BUDGET, until};
use crate::interfaces::status::{gauge, metric};
use crate::resp::{RedisClient, Reply};
use serde_json::Value;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Adds a job as BullMQ does: a counter names its key.
const ADD: &[u8] = b"local id = redis.call('INCR', KEYS[1]) \
    redis.call('SET', 'job:' .. id, ARGV[1]) return redis.call('RPUSH', KEYS[2], id)";

#[test]
fn what_sets_have_split_is_merged_for_a_queue() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[0]
        .flags
        .extend(["--initial-ranges".into(), "1".into()]);
    cluster.start_all();
    cluster.wait_until_serving();
    let set = |value| {
        until("a setting", || {
            ask(&cluster, &["config", "set", "range-split-qps", value])
        })
    };

    set("20");
    let sets = |client: &mut RedisClient, round: u64| {
        // A pipeline would keep its range whole.
        let key = format!("key:{}", round % 5_000);
        client.call(&[b"SET", key.as_bytes(), b"v"]).unwrap();
    };
    under_load(&cluster, sets, || {
        wait_for_ranges(&cluster, "a split", |count| count > 1)
    });
    set("default");

    let jobs = AtomicU64::new(0);
    let add = |client: &mut RedisClient, _| match client
        .call(&[b"EVAL", ADD, b"2", b"a", b"b", b"data"])
        .unwrap()
    {
        Reply::Integer(_) => drop(jobs.fetch_add(1, Ordering::Relaxed)),
        other => panic!("a job is answered {other:?}"),
    };
    under_load(&cluster, add, || {
        until("transactions across ranges in the status", || {
            let status = ask(&cluster, &["status"])?;
            let share = status["cross_range_per_10_000"].as_u64();
            (share > Some(0)).then_some(()).ok_or(status.to_string())
        });
        wait_for_ranges(&cluster, "one range", |count| count == 1);
    });
    let length = cluster.nodes[0].client().call(&[b"LLEN", b"b"]).unwrap();
    assert_eq!(length, Reply::Integer(jobs.into_inner() as i64));

    // A job that meets a lock waits for it, or begins again.
    let meetings = cluster.nodes.iter().map(|node| {
        let repeats = "rangekv_gateway_transaction_repeats_total";
        let conflicts = metric(node.http, repeats, Some(("reason", "conflict")));
        gauge(node.http, "rangekv_lock_waits_total") + conflicts as f64
    });
    assert!(meetings.sum::<f64>() > 0.0, "the jobs never met");
}

/// Runs `work` again and again through each node, with the number of its round, until `watch` returns.
fn under_load<T>(
    cluster: &Cluster,
    work: impl Fn(&mut RedisClient, u64) + Sync,
    watch: impl FnOnce() -> T,
) {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (is_over, work) = (&AtomicBool::new(false), &work);
    std::thread::scope(|scope| {
        let _stop = Stop(is_over);
        for address in cluster.redis_addresses() {
            scope.spawn(move || {
                let mut client = RedisClient::new(address, TIME_BUDGET);
                let rounds = (0..).take_while(|_| !is_over.load(Ordering::Relaxed));
                rounds.for_each(|round| work(&mut client, round));
            });
        }
        watch();
    });
}

/// Waits until the number of data ranges is right.
fn wait_for_ranges(cluster: &Cluster, what: &str, is_right: fn(usize) -> bool) {
    until(what, || {
        let mut ranges: Vec<Value> =
            serde_json::from_value(ask(cluster, &["range", "list"])?).unwrap();
        ranges.retain(|range| range["id"] != 1);
        let why = || ask(cluster, &["schedulers"]).map_or_else(|e| e, |all| all.to_string());
        is_right(ranges.len()).then_some(()).ok_or_else(why)
    })
}
