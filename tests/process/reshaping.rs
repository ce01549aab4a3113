//! Ranges split, leaderships move and Raft logs are truncated while nodes are killed.

use crate::admin::{ask, command};
use crate::cluster::{Cluster, TIME_BUDGET, until};
use crate::process::Process;
use crate::resp::{Reply, describe};
use crate::stale::Probe;
use crate::writers::Writers;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use std::time::Duration;

/// Number of hash slots in Redis Cluster.
const SLOTS: u32 = 16_384;

/// Value size in bytes, large enough to fill a range's log quickly.
const LARGE: usize = 64 << 10;

/// Number of large values: together twice the 32 MiB of log that are kept for an absent
/// replica.
const LARGE_KEYS: usize = 1100;

/// The only data range of a cluster that begins with one. Range 1 is the placement driver's.
const DATA_RANGE: &str = "2";

#[test]
#[ignore = "long tier"]
fn ranges_are_split_and_led_by_others_while_nodes_are_killed() {
    let mut cluster = Cluster::serving(5);
    let mut random = SmallRng::seed_from_u64(1);
    let writers = Writers::start("split", 3, &cluster.redis_addresses());
    let probe = Probe::start("probe", 4, 1, &cluster.redis_addresses());
    let before = ranges(&cluster).len();
    for round in 0..8 {
        for _ in 0..3 {
            let slot = random.random_range(1..SLOTS).to_string();
            let split = ask(&cluster, &["range", "split", "--slot", &slot]);
            println!("split at {slot}: {:?}", split.err());
        }
        let range = random.random_range(1..=before).to_string();
        let store = random.random_range(1..=5).to_string();
        let transfer = ask(&cluster, &["range", "transfer-leader", &range, &store]);
        println!("{range} to {store}: {:?}", transfer.err());

        // Kill a node at a random point of a split.
        let slot = random.random_range(1..SLOTS).to_string();
        let mut split = command(&cluster, &["range", "split", "--slot", &slot]);
        let log = cluster.root().join("split.log");
        let mut split = Process::spawn("split", &mut split, &log);
        std::thread::sleep(Duration::from_millis(random.random_range(0..40)));
        let victim = random.random_range(0..5);
        cluster.nodes[victim].kill();
        println!("round {round}: n{} is killed", victim + 1);
        let ended = split.wait(TIME_BUDGET);
        assert!(ended.is_some(), "rangekv ctl waits for ever");
        writers.wait_for(100, TIME_BUDGET);
        probe.wait_for_writes(TIME_BUDGET);
        cluster.start_all();
    }
    let ledger = writers.finish();
    cluster.wait_until_serving();
    ledger.verify(&cluster.redis_addresses());
    probe.finish();

    let ranges = ranges(&cluster);
    println!("{before} ranges became {}", ranges.len());
    assert!(ranges.len() > before + 8, "{} ranges", ranges.len());
    let bound = |range: &Value, field: &str| range[field].as_str().unwrap_or("?").to_string();
    let data: Vec<&Value> = ranges.iter().filter(|range| range["id"] != 1).collect();
    for pair in data.windows(2) {
        assert_eq!(bound(pair[0], "end"), bound(pair[1], "start"), "{pair:?}");
    }
    assert_eq!(bound(data[data.len() - 1], "end"), "");
}

/// A node is away until its leader's log no longer reaches back to it, and then needs a snapshot.
/// It is killed while the snapshot arrives, and in the end serves all data by itself.
#[test]
fn a_node_that_was_away_for_long_gets_a_snapshot() {
    let mut cluster = Cluster::new(3);
    let one_range = ["--initial-ranges".to_string(), "1".to_string()];
    cluster.nodes[0].flags.extend(one_range);
    cluster.start_all();
    cluster.wait_until_serving();
    cluster.nodes[2].kill();

    let key = |n: usize| format!("large-{n}");
    let value = |n: usize| format!("{n:08}").repeat(LARGE / 8);
    let mut client = cluster.nodes[0].client();
    for n in 0..LARGE_KEYS {
        until("a large value is written", || {
            match client.call(&[b"SET", key(n).as_bytes(), value(n).as_bytes()]) {
                Ok(Reply::Simple(_)) => Ok(()),
                other => Err(describe(&other)),
            }
        });
    }
    until("the logs in memory have forgotten what n3 lacks", || {
        let shown = ask(&cluster, &["range", "show", DATA_RANGE])?;
        let replicas = shown["replicas"].as_array().into_iter().flatten();
        let is_short =
            |replica: &&Value| replica["raft"]["truncated"].as_u64() > Some(LARGE_KEYS as u64 / 2);
        (replicas.filter(is_short).count() == 2)
            .then_some(())
            .ok_or(shown.to_string())
    });
    let written = cluster.nodes[2].output().len();
    let received = |cluster: &Cluster| {
        let output = cluster.nodes[2].output();
        output[written..].contains("snapshot received")
    };
    // Writes continue, so that the snapshot must fit the log entries that follow it.
    let writers = Writers::start("meanwhile", 3, &cluster.redis_addresses()[..2]);
    for pause in [100, 300, 500] {
        cluster.nodes[2].start();
        std::thread::sleep(Duration::from_millis(pause));
        cluster.nodes[2].kill();
    }
    cluster.nodes[2].start();
    until("n3 gets a snapshot", || {
        if received(&cluster) {
            Ok(())
        } else {
            Err("not yet".into())
        }
    });
    writers.wait_for(100, TIME_BUDGET);
    let ledger = writers.finish();

    // n3 leads, so reads are answered from its own data.
    until("n3 leads", || {
        ask(&cluster, &["range", "transfer-leader", DATA_RANGE, "3"])
    });
    cluster.nodes[1].kill();
    ledger.verify(&cluster.redis_addresses()[2..]);
    let mut client = cluster.nodes[2].client();
    for n in (0..LARGE_KEYS).step_by(7) {
        let got = until("a large value is read", || {
            match client.call(&[b"GET", key(n).as_bytes()]) {
                Ok(Reply::Bulk(value)) => Ok(value),
                other => Err(describe(&other)),
            }
        });
        let got = got.map(|bytes| String::from_utf8(bytes).unwrap());
        assert!(got == Some(value(n)), "{} holds {:.40?}", key(n), got);
    }
    cluster.start_all();
    cluster.wait_until_serving();
    ledger.verify(&cluster.redis_addresses());
}

fn ranges(cluster: &Cluster) -> Vec<Value> {
    until("all ranges have leaders", || {
        let ranges = ask(cluster, &["range", "list"])?;
        let ranges = ranges.as_array().cloned().unwrap_or_default();
        match ranges.iter().find(|range| range["leader"].is_null()) {
            None if !ranges.is_empty() => Ok(ranges),
            without => Err(format!("{without:?} has none")),
        }
    })
}
