//! BullMQ and Celery on five stores with 16 ranges. Stores are killed and paused, the sequencer of conflicting transactions
//! among them. Links break, and ranges are split and merged. No job is lost or done twice.
//!
//! `tests/redis/applications/under_faults.py` runs the libraries and chooses the faults. To have one made, it prints a
//! line that begins with `DO`, and waits for the answer.

use super::broken_links::break_links;
use crate::cluster::Cluster;
use crate::interfaces::status::gauge;
use rangekv_testing::record_skip;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

#[test]
#[ignore = "long tier"]
fn bullmq_and_celery_keep_their_jobs() {
    run(1);
}

#[test]
#[ignore = "long tier"]
fn bullmq_and_celery_keep_their_jobs_through_many_faults() {
    run(15);
}

/// Each round has every kind of fault.
fn run(rounds: u32) {
    let mut cluster = Cluster::new(5);
    let ranges = ["--initial-ranges", "16"].map(String::from);
    cluster.nodes[0].flags.extend(ranges);
    cluster.start_all();
    cluster.wait_until_serving();

    let endpoints: Vec<String> = cluster.nodes.iter().map(|n| n.grpc.to_string()).collect();
    let addresses: Vec<String> = cluster
        .redis_addresses()
        .iter()
        .map(ToString::to_string)
        .collect();
    let python =
        PathBuf::from(env!("CARGO_BIN_EXE_rangekv")).with_file_name("../applications/bin/python3");
    let scripts = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/redis/applications");
    let mut client = Command::new(python)
        .arg("-B")
        .arg(scripts.join("under_faults.py"))
        .arg(env!("CARGO_BIN_EXE_rangekv"))
        .args([rounds.to_string(), endpoints.join(","), addresses.join(",")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the Python that `./x setup` installs");
    let mut answers = client.stdin.take().expect("piped");
    let said = BufReader::new(client.stdout.take().expect("piped"));
    let mut not_cut = None;
    for line in said.lines() {
        let line = line.expect("text");
        println!("{line}");
        let words: Vec<&str> = line.split(' ').collect();
        let node = |n: &str| n.parse::<usize>().expect("the number of a node");
        match words[..] {
            ["DO", "KILL", n] => cluster.nodes[node(n)].kill(),
            ["DO", "START", n] => cluster.nodes[node(n)].start(),
            ["DO", "PAUSE", n] => cluster.nodes[node(n)].pause(),
            ["DO", "RESUME", n] => cluster.nodes[node(n)].resume(),
            ["DO", "CUT", n] => not_cut = break_links(&mut cluster.nodes[node(n)]).err(),
            _ => continue,
        }
        writeln!(answers, "done").expect("it waits for that");
    }
    let status = client.wait().expect("a child");
    assert!(status.success(), "under_faults.py: {status}");
    if let Some(error) = not_cut {
        record_skip(format!(
            "broken links need the right to trace a process: {error}"
        ));
    }

    // Only the first two stores have clients. They have not restarted, so their counters are complete.
    let forwarded = cluster.nodes[..2]
        .iter()
        .map(|node| gauge(node.http, "rangekv_gateway_transactions_forwarded_total"));
    assert!(
        forwarded.sum::<f64>() > 0.0,
        "no transaction went to the sequencer"
    );
}
