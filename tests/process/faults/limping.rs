//! One node is much slower than the others, because of its disk or for want of CPU. It leads no data until it is well.
//!
//! A store is slow only in comparison with the others, and a busy machine slows them all. So the handicaps here are far
//! above the thresholds. The simulation checks how soon leaders move (`tests/sim/src/measures/limp.rs`).

use crate::admin::ask;
use crate::cluster::{Cluster, TIME_BUDGET, until};
use crate::interfaces::status::metric;
use crate::process::send;
use crate::writers::Writers;
use serde_json::Value;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// What the cluster says of node `n`, once `is_so` holds for it and for who leads the placement driver.
fn wait_for(cluster: &Cluster, n: usize, what: &str, is_so: fn(&Value, bool) -> bool) {
    let started = Instant::now();
    until(what, || {
        let status = ask(cluster, &["status"])?;
        let stores = status["stores"].as_array().cloned().unwrap_or_default();
        let name = &cluster.nodes[n].name;
        let store = stores.iter().find(|s| s["name"] == name.as_str());
        let store = store.ok_or("the node is not listed")?;
        let places = status["placement_leader"] == store["id"];
        is_so(store, places)
            .then_some(())
            .ok_or_else(|| format!("{store}, leads range 1: {places}"))
    });
    println!("{what} after {:?}", started.elapsed());
}

fn is_slow(store: &Value) -> bool {
    let failed_checks = store["troubles"].as_array().into_iter().flatten();
    let mut failed_checks = failed_checks.filter_map(Value::as_str);
    failed_checks.any(|why| why.starts_with("it is slow, so it leads no data"))
}

/// Only one store counts as slow at a time. If a busy machine makes it a healthy one, that must not last.
fn forgive_soon(cluster: &Cluster) {
    until("a short proof", || {
        ask(cluster, &["config", "set", "slow-store-well-after", "1s"])
    });
}

#[test]
fn a_node_with_a_slow_disk_leads_no_data_until_it_is_well() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[0].sync_ms = Some(300);
    cluster.start_all();
    cluster.wait_until_serving();
    forgive_soon(&cluster);
    let writers = Writers::start("disk", 8, &cluster.redis_addresses());
    wait_for(&cluster, 0, "n1 leads no data", |store, places| {
        is_slow(store) && store["leaders"] == u64::from(places)
    });
    until("n1 knows", || {
        let slow = metric(cluster.nodes[0].http, "rangekv_store_slow", None);
        (slow == 1).then_some(()).ok_or(slow.to_string())
    });
    writers.wait_for(500, TIME_BUDGET);
    cluster.nodes[0].kill();
    cluster.nodes[0].sync_ms = None;
    cluster.nodes[0].start();
    wait_for(&cluster, 0, "n1 leads again", |store, _| {
        !is_slow(store) && store["leaders"].as_u64() > Some(0)
    });
    writers.finish().verify(&cluster.redis_addresses());
}

/// The node that leads the placement driver runs for a tenth of the time. It keeps the placement driver.
#[test]
fn a_node_without_cpu_leads_no_data() {
    let mut cluster = Cluster::serving(3);
    forgive_soon(&cluster);
    let writers = Writers::start("core", 8, &cluster.redis_addresses());
    let victim = until("a placement driver", || {
        let status = ask(&cluster, &["status"])?;
        let leader = status["placement_leader"].as_u64().ok_or("none")?;
        let stores = status["stores"].as_array().cloned().unwrap_or_default();
        let store = stores.iter().find(|s| s["id"] == leader);
        let name = store.and_then(|s| s["name"].as_str()).unwrap_or_default();
        let position = cluster.nodes.iter().position(|node| node.name == name);
        position.ok_or_else(|| format!("a node called {name:?}"))
    });
    let pid = cluster.nodes[victim].process().pid() as i32;
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                // Messages wait for about 200 ms, and no pause is as long as an election timeout.
                for (signal, ms) in [(libc::SIGSTOP, 360), (libc::SIGCONT, 40)] {
                    send(pid, signal).expect("the node runs");
                    std::thread::sleep(Duration::from_millis(ms));
                }
            }
        });
        // A failure in this thread is to end the other one as well.
        let waited = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            wait_for(&cluster, victim, "it leads no data", |store, places| {
                is_slow(store) && store["leaders"] == u64::from(places)
            });
        }));
        done.store(true, Ordering::Relaxed);
        waited.unwrap_or_else(|why| std::panic::resume_unwind(why));
    });
    writers.finish().verify(&cluster.redis_addresses());
}
