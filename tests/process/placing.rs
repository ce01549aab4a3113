//! The placement driver at work: stores join, fail, are replaced and removed, and the number of
//! replicas changes, while writers see no errors.

use crate::admin::{ask, stop_balancing};
use crate::cluster::{Cluster, Node, TIME_BUDGET, until};
use crate::resp::{Reply, describe};
use crate::writers::Writers;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Number of writers. Each has one request in flight, so a killed node can fail this many requests.
const WRITERS: usize = 3;

/// A change of users needs both of two stores, so n1 must have learned the address of n2.
#[test]
fn a_new_store_is_known_before_the_next_regular_heartbeat() {
    let mut cluster = Cluster::serving(1);
    stop_balancing(&cluster);
    for (name, value) in [("store-silent-after", "5m"), ("heartbeat-interval", "60s")] {
        until(name, || ask(&cluster, &["config", "set", name, value]));
    }
    // n1 hears of the setting with its next heartbeat.
    std::thread::sleep(Duration::from_secs(2));
    cluster.join();
    cluster.wait_until_serving();
    let call = |node: usize, args: &[&[u8]]| match cluster.nodes[node].client().call(args) {
        Ok(Reply::Simple(_)) => Ok(()),
        other => Err(describe(&other)),
    };
    let set_user = || call(0, &[b"ACL", b"SETUSER", b"shop", b"on", b">secret"]);
    // A try ends after 5 s. So these outlast a stall of the machine, but not the interval.
    if (0..5).all(|_| set_user().is_err()) {
        set_user().unwrap();
    }
    call(1, &[b"AUTH", b"shop", b"secret"]).unwrap();
}

/// The cluster grows from 3 to 5 stores, has two of them replaced, and shrinks to 4.
#[test]
fn stores_join_are_lost_and_replaced_and_leave_under_load() {
    let mut cluster = Cluster::serving(3);
    let writers = Writers::start("placed", WRITERS, &cluster.redis_addresses());
    writers.wait_for(100, TIME_BUDGET);

    let started = Instant::now();
    cluster.join();
    cluster.join();
    all_ranges(&cluster, "five voters each", |voters| voters.len() == 5);
    println!("five stores hold all after {:?}", started.elapsed());
    writers.wait_for(100, TIME_BUDGET);
    assert_eq!(writers.failed(), 0, "growing is nobody's business");

    // A store fails and no other store can take its place: all replicas stay where they are.
    set(&cluster, "max-store-down-time", "1s");
    cluster.nodes[4].kill();
    until("n5 is seen to be down", || match state_of(&cluster, "n5") {
        Some(state) if state == "down" => Ok(()),
        other => Err(format!("{other:?}")),
    });
    writers.wait_for(300, TIME_BUDGET);
    let ranges = until("the members", || members(&cluster));
    assert!(
        ranges.values().all(|voters| voters.len() == 5),
        "{ranges:?}"
    );
    let lost = writers.failed();
    assert!(
        lost <= WRITERS as u64,
        "{lost} requests failed when one node was killed"
    );

    // A store joins that can replace the failed one.
    cluster.join();
    all_ranges(&cluster, "n6 for n5", |voters| {
        voters.len() == 5 && voters.contains(&"n6".into()) && !voters.contains(&"n5".into())
    });
    until("n5 is removed", || {
        ask(&cluster, &["store", "remove", "n5"])
    });
    writers.wait_for(100, TIME_BUDGET);
    assert_eq!(writers.failed(), lost, "replacing is nobody's business");

    // A live store is replaced. Each range is copied once, and no other store gives up a replica.
    let replicas = |cluster: &Cluster| {
        let ranges = until("the ranges", || ask(cluster, &["range", "list"]));
        let ranges = ranges.as_array().cloned().unwrap_or_default();
        let members = ranges
            .iter()
            .filter_map(|range| range["replicas"].as_array());
        let ids = members.flatten().map(|replica| replica["id"].as_u64());
        (ranges.len(), BTreeSet::from_iter(ids))
    };
    set(&cluster, "max-store-down-time", "default");
    let (ranges, before) = replicas(&cluster);
    let replace = ["store", "replace", "n6", "n7"];
    let said = until("n6 is to be replaced", || ask(&cluster, &replace));
    assert!(said.to_string().contains("wait for n7"), "{said}");
    cluster.join();
    all_ranges(&cluster, "n7 for n6", |voters| {
        *voters == ["n1", "n2", "n3", "n4", "n7"]
    });
    assert_eq!(replicas(&cluster).1.difference(&before).count(), ranges);
    assert_eq!(writers.failed(), lost, "replacing is nobody's business");
    cluster.nodes[5].stop();
    until("n6 is removed", || {
        ask(&cluster, &["store", "remove", "n6"])
    });

    // A store is stopped for good. The four copies stay until a person lowers the factor.
    cluster.nodes[6].stop();
    until("n7 is removed, and the remedy is named", || {
        let said = ask(&cluster, &["store", "remove", "n7"])?.to_string();
        let is_named = said.contains("`rangekv ctl config set replication-factor 3`");
        is_named.then_some(()).ok_or(said)
    });
    set(&cluster, "replication-factor", "3");
    all_ranges(&cluster, "three voters of n1 to n4", |voters| {
        voters.len() == 3 && voters.iter().all(|name| name.as_str() < "n5")
    });
    writers.wait_for(100, TIME_BUDGET);
    let left = writers.failed();
    assert!(
        left <= lost + WRITERS as u64,
        "{left} requests failed, {lost} of them with n5"
    );
    let ledger = writers.finish();
    ledger.verify(&cluster.redis_addresses()[..4]);
}

#[test]
fn one_node_becomes_three_and_the_first_is_lost() {
    let mut cluster = Cluster::serving(1);
    let writers = Writers::start("one", WRITERS, &cluster.redis_addresses());
    writers.wait_for(100, TIME_BUDGET);
    cluster.join();
    cluster.join();
    all_ranges(&cluster, "three voters each", |voters| voters.len() == 3);
    assert_eq!(writers.failed(), 0);
    let ledger = writers.finish();
    cluster.nodes[0].kill();
    cluster.wait_until_serving();
    ledger.verify(&cluster.redis_addresses()[1..]);
}

/// The size of the placement driver's group and the replication factor change while writers run.
#[test]
fn the_number_of_replicas_changes_while_all_runs() {
    let mut cluster = Cluster::serving(5);
    let writers = Writers::start("factor", WRITERS, &cluster.redis_addresses());
    let placement = |cluster: &Cluster, wanted: usize| {
        let what = format!("{wanted} members of the placement driver's group");
        until(&what, || {
            let voters = members(cluster)?.remove(&1).unwrap_or_default();
            if voters.len() == wanted {
                Ok(voters)
            } else {
                Err(format!("{voters:?}"))
            }
        })
    };
    let data = |cluster: &Cluster, wanted: usize| {
        until(&format!("{wanted} voters"), || {
            let mut ranges = members(cluster)?;
            ranges.remove(&1);
            if ranges.values().all(|voters| voters.len() == wanted) {
                Ok(())
            } else {
                Err(format!("{ranges:?}"))
            }
        });
    };
    data(&cluster, 5);
    set(&cluster, "replication-factor", "3");
    data(&cluster, 3);
    set(&cluster, "placement-replicas", "3");
    let three = placement(&cluster, 3);
    set(&cluster, "replication-factor", "auto");
    data(&cluster, 5);

    // A member of the group fails. One of the two stores outside the group replaces it.
    set(&cluster, "max-store-down-time", "1s");
    writers.wait_for(100, TIME_BUDGET);
    assert_eq!(writers.failed(), 0);
    let ledger = writers.finish();
    let victim = cluster
        .nodes
        .iter()
        .position(|n| n.name == three[0])
        .unwrap();
    cluster.nodes[victim].kill();
    until("another member for the lost one", || {
        let voters = members(&cluster)?.remove(&1).unwrap_or_default();
        if voters.len() == 3 && !voters.contains(&three[0]) {
            Ok(())
        } else {
            Err(format!("{voters:?}"))
        }
    });
    cluster.nodes[victim].start();
    set(&cluster, "placement-replicas", "auto");
    placement(&cluster, 5);
    cluster.wait_until_serving();
    ledger.verify(&cluster.redis_addresses());
}

/// Ranges that were split merge again when they are small and unused, until one is left.
#[test]
fn small_cold_ranges_merge() {
    let cluster = Cluster::serving(3);
    let writers = Writers::start("cold", WRITERS, &cluster.redis_addresses());
    writers.wait_for(200, TIME_BUDGET);
    for slot in ["1000", "2000", "9000", "12000"] {
        until("a split", || {
            ask(&cluster, &["range", "split", "--slot", slot])
        });
    }
    writers.wait_for(100, TIME_BUDGET);
    let ledger = writers.finish();
    set(&cluster, "range-merge-after", "1s");
    set(&cluster, "range-merge", "on");
    until("range 1 and one more", || match members(&cluster)?.len() {
        2 => Ok(()),
        n => Err(format!("{n} ranges")),
    });
    all_ranges(&cluster, "three voters each", |voters| voters.len() == 3);
    cluster.wait_until_serving();
    ledger.verify(&cluster.redis_addresses());
}

/// Two of the three stores that exist are a majority, so they can confirm a change of users.
#[test]
fn a_founder_that_never_came_is_given_up_and_may_still_come() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    cluster.join();
    set(&cluster, "max-store-down-time", "1s");
    all_ranges(&cluster, "n4 for n3", |it| *it == ["n1", "n2", "n4"]);
    stop_balancing(&cluster);
    // The founder that comes late must find a leader of which its offer says nothing.
    until("n4 leads the placement driver", || {
        ask(&cluster, &["range", "transfer-leader", "1", "n4"])
    });
    cluster.nodes[1].kill();
    let add_user = |node: &Node| {
        let words = [b"ACL", &b"SETUSER"[..], node.name.as_bytes()];
        until("a user is added", || match node.client().call(&words) {
            Ok(Reply::Simple(_)) => Ok(()),
            other => Err(describe(&other)),
        })
    };
    add_user(&cluster.nodes[0]);

    cluster.start_all();
    cluster.wait_until_serving();
    until("n3 has registered", || match state_of(&cluster, "n3") {
        Some(state) if state == "up" => Ok(()),
        other => Err(format!("{other:?}")),
    });
    add_user(&cluster.nodes[2]);
}

/// The names of the stores that hold each range's voters, by range. An error if a change is half
/// done.
fn members(cluster: &Cluster) -> Result<BTreeMap<u64, Vec<String>>, String> {
    let stores = ask(cluster, &["store", "list"])?;
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let names: BTreeMap<u64, String> = list(&stores)
        .iter()
        .map(|s| {
            (
                s["id"].as_u64().unwrap(),
                s["name"].as_str().unwrap().into(),
            )
        })
        .collect();
    let mut ranges = BTreeMap::new();
    for range in list(&ask(cluster, &["range", "list"])?) {
        let replicas = list(&range["replicas"]);
        if replicas.iter().any(|r| r["role"] != "voter") {
            return Err(format!("{replicas:?}"));
        }
        let name = |r: &Value| names.get(&r["store"].as_u64()?).cloned();
        let mut voters: Vec<String> = replicas.iter().filter_map(name).collect();
        voters.sort();
        ranges.insert(range["id"].as_u64().unwrap(), voters);
    }
    Ok(ranges)
}

fn all_ranges(cluster: &Cluster, what: &str, is_so: impl Fn(&Vec<String>) -> bool) {
    until(what, || {
        let ranges = members(cluster)?;
        if !ranges.is_empty() && ranges.values().all(&is_so) {
            Ok(())
        } else {
            Err(format!("{ranges:?}"))
        }
    });
}

fn state_of(cluster: &Cluster, name: &str) -> Option<String> {
    let stores = ask(cluster, &["store", "list"]).ok()?;
    let stores = stores.as_array()?.clone();
    let store = stores.iter().find(|s| s["name"] == name)?;
    Some(store["state"].as_str()?.into())
}

fn set(cluster: &Cluster, name: &str, value: &str) {
    until(name, || ask(cluster, &["config", "set", name, value]));
}
