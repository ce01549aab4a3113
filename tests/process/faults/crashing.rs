//! Some or all nodes are killed with SIGKILL, and restart.

use crate::admin::{ask, leader_of};
use crate::cluster::{Cluster, TIME_BUDGET, until};
use crate::interfaces::status::metric;
use crate::resp::{Reply, describe};
use crate::writers::Writers;
use std::time::{Duration, Instant};

/// Writes continue while each node in turn is killed. A write that the leader acknowledged just
/// before it was killed is not lost.
#[test]
fn the_leader_is_killed_right_after_its_acknowledgement() {
    let mut cluster = Cluster::serving(5);
    let writers = Writers::start("killed", 4, &cluster.redis_addresses());
    for round in 0..6 {
        writers.wait_for(50, TIME_BUDGET);
        let key = format!("just-acknowledged-{round}");
        let leader = leader_of(&cluster, &key);
        let mut client = cluster.nodes[leader].client();
        until("the leader takes a write", || {
            match client.call(&[b"SET", key.as_bytes(), b"ok"]) {
                Ok(Reply::Simple(_)) => Ok(()),
                other => Err(describe(&other)),
            }
        });
        cluster.nodes[leader].kill();
        let killed = Instant::now();
        let mut another = cluster.nodes[(leader + 1 + round % 4) % 5].client();
        let value = until("another node reads it", || {
            match another.call(&[b"GET", key.as_bytes()]) {
                Ok(Reply::Bulk(value)) => Ok(value),
                other => Err(describe(&other)),
            }
        });
        println!("{key}: read {:?} after n{}", killed.elapsed(), leader + 1);
        assert_eq!(value.as_deref(), Some(&b"ok"[..]), "{key}");
        writers.wait_for(50, TIME_BUDGET);
        cluster.start_all();
        cluster.wait_until_serving();
    }
    let ledger = writers.finish();
    ledger.verify(&cluster.redis_addresses());
}

/// Any three of five nodes are a quorum.
#[test]
fn two_of_five_are_killed_and_come_back() {
    let mut cluster = Cluster::serving(5);
    let writers = Writers::start("two", 4, &cluster.redis_addresses());
    for victims in [[0, 1], [2, 3], [4, 0], [1, 2]] {
        writers.wait_for(50, TIME_BUDGET);
        for victim in victims {
            cluster.nodes[victim].kill();
        }
        writers.wait_for(100, TIME_BUDGET);
        cluster.start_all();
        cluster.wait_until_serving();
    }
    let ledger = writers.finish();
    ledger.verify(&cluster.redis_addresses());
}

/// With slow disks, other threads do the syncs while the store's rounds continue. Acknowledged
/// writes must survive all the same.
#[test]
fn nodes_with_slow_disks_are_killed_and_come_back() {
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        node.sync_ms = Some(8);
    }
    cluster.start_all();
    cluster.wait_until_serving();
    let writers = Writers::start("slow", 8, &cluster.redis_addresses());
    for victims in [&[0][..], &[1], &[2], &[0, 1, 2]] {
        writers.wait_for(200, TIME_BUDGET);
        let beside = metric(
            cluster.nodes[victims[0]].http,
            "rangekv_log_syncs_beside_total",
            None,
        );
        assert!(beside > 0, "n{} has waited for each sync", victims[0] + 1);
        for victim in victims {
            cluster.nodes[*victim].kill();
        }
        cluster.start_all();
        cluster.wait_until_serving();
    }
    let ledger = writers.finish();
    ledger.verify(&cluster.redis_addresses());
}

/// All acknowledged writes are there from the first answer after the restart.
#[test]
fn all_are_killed_and_come_back() {
    let mut cluster = Cluster::serving(5);
    let addresses = cluster.redis_addresses();
    let mut ledger = crate::ledger::Ledger::default();
    for round in 0..3 {
        let writers = Writers::start(&format!("all{round}-"), 4, &addresses);
        writers.wait_for(100, TIME_BUDGET);
        for node in &mut cluster.nodes {
            node.pause();
        }
        for node in &mut cluster.nodes {
            node.kill();
        }
        let stopped = std::thread::spawn(|| writers.finish());
        cluster.start_all();
        ledger.merge(stopped.join().expect("a writer failed"));
        ledger.verify(&addresses);
    }
    cluster.wait_until_serving();
}

/// Without a quorum, commands get an error; the simulation checks that it comes in time. The cluster
/// serves again when a third node starts.
#[test]
#[ignore = "long tier"]
fn without_a_quorum_commands_fail_and_a_third_node_brings_it_back() {
    let mut cluster = Cluster::serving(5);
    let mut client = cluster.nodes[0].client();
    let set = client.call(&[b"SET", b"kept", b"yes"]);
    assert!(matches!(set, Ok(Reply::Simple(_))), "{}", describe(&set));
    for victim in &mut cluster.nodes[1..5] {
        victim.kill();
    }
    // For a moment the leader still trusts its lease. A write that it accepts before it steps down
    // has an unknown outcome.
    for command in [&[&b"SET"[..], b"lost", b"x"][..], &[b"GET", b"kept"]] {
        until("the command is refused", || {
            let asked = Instant::now();
            let reply = client.call(command);
            println!("{:?}: {}", asked.elapsed(), describe(&reply));
            match &reply {
                Ok(Reply::Error(e)) if e.starts_with("CLUSTERDOWN") => Ok(()),
                Ok(Reply::Error(e)) if e.starts_with("UNKNOWN") => Err(e.clone()),
                Ok(Reply::Bulk(Some(_))) => Err(describe(&reply)),
                _ => panic!("{} without a quorum", describe(&reply)),
            }
        });
    }
    let get = client.call(&[b"GET", b"kept"]);
    assert!(
        matches!(&get, Ok(Reply::Error(e)) if e.starts_with("CLUSTERDOWN")),
        "{} after the lease has ended",
        describe(&get)
    );

    cluster.nodes[1].start();
    cluster.nodes[1].wait_until_listening();
    let set = client.call(&[b"SET", b"two", b"x"]);
    assert!(
        matches!(&set, Ok(Reply::Error(_))),
        "{} by two of five",
        describe(&set)
    );

    cluster.nodes[2].start();
    let third = Instant::now();
    cluster.wait_until_serving();
    println!(
        "serving {:?} after the third node was started",
        third.elapsed()
    );
    let get = cluster.nodes[2].client().call(&[b"GET", b"kept"]);
    assert!(
        matches!(&get, Ok(Reply::Bulk(Some(value))) if value == b"yes"),
        "{}",
        describe(&get)
    );
}

/// A node that has lost its directory has forgotten its votes, so it refuses to vote and says why.
/// After it was removed it can join again.
#[test]
fn a_wiped_node_is_refused_until_it_is_replaced() {
    let mut cluster = Cluster::serving(5);
    let writers = Writers::start("wiped", 3, &cluster.redis_addresses());
    writers.wait_for(50, TIME_BUDGET);
    cluster.nodes[4].stop();
    std::fs::remove_dir_all(&cluster.nodes[4].data_dir).unwrap();
    let before = cluster.nodes[4].output().len();
    cluster.nodes[4].start();
    let mut process = cluster.nodes[4].take_process();
    let mut client = cluster.nodes[4].client();
    let why = until("n5 says why it is refused", || {
        let output = cluster.nodes[4].output().split_off(before);
        if output.contains("wiped") && process.wait(Duration::ZERO).is_some() {
            return Ok(output);
        }
        match client.call(&[b"GET", b"k"]) {
            Ok(Reply::Error(e)) if e.contains("wiped") => Ok(e),
            other => Err(describe(&other)),
        }
    });
    println!("{why}");
    for remedy in ["remove", "--join"] {
        assert!(why.contains(remedy), "{remedy} is not in {why:?}");
    }

    // Two more nodes are down: only with the wiped node's vote would there be a quorum.
    writers.wait_for(50, TIME_BUDGET);
    let ledger = writers.finish();
    cluster.nodes[2].kill();
    cluster.nodes[3].kill();
    let mut client = cluster.nodes[0].client();
    let lonely = Instant::now();
    while lonely.elapsed() < Duration::from_secs(6) {
        let set = client.call(&[b"SET", b"two-and-a-wiped-one", b"x"]);
        assert!(
            matches!(&set, Ok(Reply::Error(_))),
            "{} by two of five and a wiped one",
            describe(&set)
        );
    }
    for node in [2, 3] {
        cluster.nodes[node].start();
    }
    for node in &mut cluster.nodes[..4] {
        node.wait_until_serving();
    }
    ledger.verify(&cluster.redis_addresses()[..4]);

    // Do what the message says.
    drop(process);
    until("n5 is removed", || {
        ask(&cluster, &["store", "remove", "n5"])
    });
    let others: Vec<String> = cluster.nodes[..4]
        .iter()
        .map(|node| node.grpc.to_string())
        .collect();
    cluster.nodes[4].flags = vec!["--join".into(), others.join(",")];
    cluster.nodes[4].start();
    cluster.wait_until_serving();
    ledger.verify(&cluster.redis_addresses());
}
