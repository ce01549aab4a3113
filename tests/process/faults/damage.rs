//! Bytes change on a store's disk. Its replica is reported and replaced, and no client sees them.

use crate::admin::{ask, command, keep_leaders, leader_of};
use crate::cluster::{Cluster, Node, until};
use crate::resp::{Reply, describe};
use rangekv_model::eval::View;
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_store::engine::rocks::{RocksConfig, RocksEngine};
use rangekv_store::engine::{StateEngine, WriteBatch};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

type Written = BTreeMap<String, Vec<u8>>;

/// Three stores, all of which have the keys in a table file. Values of 1 KiB or more lie in a blob file.
fn filled(value_bytes: usize) -> (Cluster, Written) {
    let mut cluster = Cluster::serving(3);
    keep_leaders(&cluster);
    let noise = || Vec::from_iter(std::iter::repeat_with(rand::random::<u8>).take(value_bytes));
    let written = Written::from_iter((0..100).map(|n| (format!("k{n}"), noise())));
    let mut client = cluster.nodes[0].client();
    for (key, value) in &written {
        until("SET", || {
            match client.call(&[b"SET", key.as_bytes(), value]) {
                Ok(Reply::Simple(_)) => Ok(()),
                other => Err(describe(&other)),
            }
        });
    }
    // So each replica has applied all.
    until("the replicas are equal", || {
        ask(&cluster, &["range", "check"])
    });
    cluster.nodes.iter_mut().for_each(Node::stop);
    (cluster, written)
}

/// Inverts some blocks in the middle of the node's largest file with this extension.
fn damage(node: &Node, extension: &str) -> PathBuf {
    let paths = std::fs::read_dir(node.data_dir.join("state/db"))
        .unwrap()
        .map(|it| it.unwrap().path());
    let files = paths.filter(|path| path.extension().is_some_and(|it| it == extension));
    let (length, path) = files
        .map(|path| (path.metadata().unwrap().len(), path))
        .max()
        .unwrap();
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(&path)
        .unwrap();
    let mut bytes = vec![0; 20_000];
    file.read_exact_at(&mut bytes, length / 2).unwrap();
    bytes.iter_mut().for_each(|byte| *byte = !*byte);
    file.write_all_at(&bytes, length / 2).unwrap();
    path
}

/// Makes the node the leader of all ranges.
fn try_to_lead_all(cluster: &Cluster, node: usize) -> Result<(), String> {
    for range in ask(cluster, &["range", "list"])?.as_array().unwrap() {
        let (id, name) = (range["id"].to_string(), &cluster.nodes[node].name);
        ask(cluster, &["range", "transfer-leader", &id, name])?;
    }
    Ok(())
}

fn lead_all(cluster: &Cluster, node: usize) {
    until("the transfers", || try_to_lead_all(cluster, node));
}

/// Reads all keys from the node's own replicas.
fn assert_has_all(cluster: &Cluster, node: usize, written: &Written) {
    until("a check that finds nothing", || {
        ask(cluster, &["range", "check"])
    });
    lead_all(cluster, node);
    let mut client = cluster.nodes[node].client();
    for (key, value) in written {
        let found = until("GET", || match client.call(&[b"GET", key.as_bytes()]) {
            Ok(Reply::Bulk(found)) => Ok(found),
            other => Err(describe(&other)),
        });
        assert!(found.is_some_and(|it| it[..] == value[..]), "{key}");
    }
}

/// The store, the kind and the state of each finding; each of them once.
fn findings(answer: &Value) -> Vec<Value> {
    let all = answer["findings"].as_array().unwrap().iter();
    let mut all = Vec::from_iter(all.map(|it| json!([it["store"], it["kind"], it["state"]])));
    all.dedup();
    all
}

/// The findings of `range check`, which must say that it has some.
fn check(cluster: &Cluster) -> Vec<Value> {
    let output = command(cluster, &["range", "check"]).output().unwrap();
    assert_eq!(output.status.code(), Some(6), "{output:?}");
    findings(&serde_json::from_slice(&output.stdout).unwrap())
}

#[test]
fn a_leader_that_differs_and_a_damaged_file_are_replaced_from_the_majority() {
    let (mut cluster, written) = filled(900);
    // The file's own checksums are right.
    let engine = RocksEngine::open(
        &cluster.nodes[1].data_dir.join("state"),
        &RocksConfig::default(),
    )
    .unwrap();
    let (record, mut batch) = (
        keys::record_key(Database::new(0), b"k7"),
        WriteBatch::default(),
    );
    let mut value = engine.get(&record).unwrap().to_vec();
    *value.last_mut().unwrap() ^= 1;
    batch.put(record, value);
    engine.write(&batch);
    drop(engine);
    cluster.start_all();
    lead_all(&cluster, 1);
    assert_eq!(check(&cluster), [json!([2, "differs", "replaced"])]);
    assert_ne!(leader_of(&cluster, "k7"), 1);
    assert_has_all(&cluster, 1, &written);

    // After a restart it has no block in its cache, and leads nothing. Its process must go on.
    cluster.nodes[2].stop();
    let file = damage(&cluster.nodes[2], "sst");
    cluster.nodes[2].start();
    cluster.wait_until_serving();
    // The probes have overwritten keys, so the statistics may have met the damage before this check.
    let checked = command(&cluster, &["range", "check"]).output().unwrap();
    assert!(matches!(checked.status.code(), Some(0 | 6)), "{checked:?}");
    let is_gone = || (!file.exists()).then_some(()).ok_or_else(String::new);
    until("the file is gone", is_gone);
    assert_has_all(&cluster, 2, &written);
    let status = until("the status", || ask(&cluster, &["status"]));
    let found = findings(&status);
    assert!(
        found.len() == 2 && found.contains(&json!([3, "damaged", "replaced"])),
        "{status}"
    );
}

#[test]
fn a_store_whose_read_meets_a_damaged_file_mends_itself() {
    let (mut cluster, written) = filled(5_000);
    let note = damage(&cluster.nodes[2], "blob").with_file_name("DAMAGED");
    cluster.start_all();
    until("a read meets the damage", || {
        let led = try_to_lead_all(&cluster, 2);
        let mut client = cluster.nodes[2].client();
        let is_read = written
            .keys()
            .all(|key| client.call(&[b"GET", key.as_bytes()]).is_ok());
        let is_met = cluster.nodes[2].output().contains("reads of it fail");
        is_met
            .then_some(())
            .ok_or(format!("{led:?}; all keys were read: {is_read}"))
    });
    until("the damage is gone, and the status says why", || {
        let found = findings(&ask(&cluster, &["status"])?);
        let is_mended = !note.exists() && found == [json!([3, "damaged", "replaced"])];
        is_mended.then_some(()).ok_or(format!("{found:?}"))
    });
    assert_has_all(&cluster, 2, &written);
}
