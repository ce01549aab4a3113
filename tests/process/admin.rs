//! Runs `rangekv ctl --json` against a cluster.

use crate::cluster::{Cluster, rangekv, until};
use rangekv_model_redis::layout::keys::{self, Database};
use serde_json::Value;
use std::process::Command;

/// Index of the node whose store leads the range of the Redis key `key`. Waits until there is a
/// leader.
pub fn leader_of(cluster: &Cluster, key: &str) -> usize {
    let record: String = keys::record_key(Database::new(0), key.as_bytes())
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    until(&format!("a leader for {key}"), || {
        let ranges = ask(cluster, &["range", "list"])?;
        let stores = ask(cluster, &["store", "list"])?;
        let text = |value: &Value, field: &str| value[field].as_str().unwrap_or("").to_string();
        let holds = |range: &&Value| {
            let (start, end) = (text(range, "start"), text(range, "end"));
            start <= record && (end.is_empty() || record < end)
        };
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let ranges = list(&ranges);
        let range = ranges.iter().find(holds).ok_or("no range holds it")?;
        let leader = range["leader"].as_u64().ok_or("its range has no leader")?;
        let stores = list(&stores);
        let store = stores.iter().find(|store| store["id"] == leader);
        let name = text(store.ok_or("its leader is not listed")?, "name");
        let position = cluster.nodes.iter().position(|node| node.name == name);
        position.ok_or_else(|| format!("a node called {name:?}"))
    })
}

/// The answer of any node to `rangekv ctl --json …`.
pub fn ask(cluster: &Cluster, words: &[&str]) -> Result<Value, String> {
    let output = command(cluster, words)
        .output()
        .map_err(|e| e.to_string())?;
    if output.status.success() {
        serde_json::from_slice(&output.stdout).map_err(|e| e.to_string())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

/// Turns balancing off: replicas and leaders then stay where they are unless the test moves them.
pub fn stop_balancing(cluster: &Cluster) {
    for switch in ["replica-balance", "leader-balance"] {
        until(switch, || ask(cluster, &["config", "set", switch, "off"]));
    }
}

/// Keeps the placement driver from moving leaders, and waits for the moves that it has begun. A new leader fails each `WATCH`.
pub fn keep_leaders(cluster: &Cluster) {
    stop_balancing(cluster);
    for switch in ["hot-leader-spread", "slow-store-relief"] {
        until(switch, || ask(cluster, &["config", "set", switch, "off"]));
    }
    until("no operator runs", || {
        let running = ask(cluster, &["operators", "list"])?;
        let is_quiet = running.as_array().is_some_and(Vec::is_empty);
        is_quiet.then_some(()).ok_or_else(|| running.to_string())
    });
}

/// Like [`keep_leaders`], and no leader is replaced because a busy machine stalls its node.
pub fn keep_leaders_through_stalls(cluster: &Cluster) {
    until("a long election timeout", || {
        ask(cluster, &["config", "set", "election-timeout", "10s"])
    });
    keep_leaders(cluster);
}

/// The command `rangekv ctl --json …`, not yet started.
pub fn command(cluster: &Cluster, words: &[&str]) -> Command {
    let endpoints: Vec<String> = cluster.nodes.iter().map(|n| n.grpc.to_string()).collect();
    let mut command = rangekv();
    command
        .args(["ctl", "--json", "--timeout", "3s"])
        .args(["--endpoints", &endpoints.join(",")])
        .args(words);
    command
}
