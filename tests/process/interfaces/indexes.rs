//! DynamoDB's secondary indexes and streams through Python's libraries, while ranges split and nodes are killed.

use super::grpc::python;
use crate::cluster::{Cluster, rangekv, until};
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

#[test]
fn applications_with_indexes() {
    run("indexes.py");
}

#[test]
fn random_requests_beside_moto() {
    run("beside_moto.py");
}

#[test]
fn a_consumer_follows_a_stream() {
    run("streams.py");
}

/// Runs a script of `tests/dynamo/` on a new cluster, and carries out its orders (`stage.py`). The script
/// does not get the endpoint of the node that it may have killed.
fn run(script: &str) {
    let mut cluster = Cluster::serving(3);
    let mut client = Command::new(python())
        .arg("-B")
        .arg(format!(
            "{}/tests/dynamo/{script}",
            env!("CARGO_MANIFEST_DIR")
        ))
        .args(
            cluster.nodes[1..]
                .iter()
                .map(|node| format!("http://{}", node.dynamo)),
        )
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the Python that `./x setup` installs");
    let mut done = client.stdin.take().expect("a pipe");
    for line in BufReader::new(client.stdout.take().expect("a pipe")).lines() {
        let line = line.expect("text");
        println!("{line}");
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["!", "split", key] => until("a split", || split(&cluster, key)),
            ["!", "kill"] => cluster.nodes[0].kill(),
            _ => continue,
        }
        writeln!(done).expect("the script waits");
    }
    assert!(
        client.wait().expect("a child").success(),
        "{script} has failed"
    );
}

fn split(cluster: &Cluster, key: &str) -> Result<(), String> {
    let address = cluster.nodes[0].grpc.to_string();
    let order = [
        "ctl",
        "--endpoints",
        &address,
        "range",
        "split",
        "--raw-key",
        key,
    ];
    let output = rangekv().args(order).output().expect("ctl");
    let why = String::from_utf8_lossy(&output.stderr).into_owned();
    output.status.success().then_some(()).ok_or(why)
}
