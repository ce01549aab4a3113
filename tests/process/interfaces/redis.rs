//! Redis clients and tools against real clusters. The scripts are in tests/redis; they use
//! redis-py, which `./x setup` installs. To have a node killed or a range split, a script prints a
//! line that begins with `DO`, and waits for the answer.

use super::grpc::python;
use crate::admin::keep_leaders_through_stalls;
use crate::cluster::{Cluster, rangekv, until};
use crate::resp::Reply;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// The plain, asyncio and cluster clients of redis-py, the last one during a failover and splits;
/// redis-cli and redis-benchmark.
#[test]
fn redis_clients_and_tools() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[2].flags.push("--redis-cluster".into());
    cluster.start_all();
    cluster.wait_until_serving();
    let nodes: Vec<String> = cluster
        .redis_addresses()
        .iter()
        .map(ToString::to_string)
        .collect();
    run("client.py", &nodes, &mut cluster);
}

/// `CLUSTER MEET`, `FORGET`, `FAILOVER` and `METARAFT`.
#[test]
fn admins_steer_a_cluster_by_redis() {
    let mut cluster = Cluster::serving(3);
    // This node is not told which cluster to join.
    let waiting = cluster.add_joining();
    waiting.flags.clear();
    waiting.start();
    let mut arguments: Vec<String> = cluster
        .redis_addresses()
        .iter()
        .map(ToString::to_string)
        .collect();
    arguments.push(cluster.nodes[3].grpc.to_string());
    run("cluster_admin.py", &arguments, &mut cluster);
}

/// `MIGRATE`, `CLIENT PAUSE` and `SHUTDOWN`.
#[test]
fn keys_move_pauses_hold_and_nodes_end_by_redis() {
    let mut cluster = with_steady_leaders();
    let nodes: Vec<String> = cluster
        .redis_addresses()
        .iter()
        .map(ToString::to_string)
        .collect();
    run("server_commands.py", &nodes, &mut cluster);
}

#[test]
fn migrate_keeps_the_last_copy_of_a_value() {
    let mut cluster = with_steady_leaders();
    let nodes: Vec<String> = cluster
        .redis_addresses()
        .iter()
        .map(ToString::to_string)
        .collect();
    run("migrate.py", &nodes, &mut cluster);
}

#[test]
fn busy_reply_threshold_reaches_the_leader_and_info_names_the_other_nodes() {
    let cluster = with_steady_leaders();
    let ask = |node: usize, line: &str| {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        match cluster.nodes[node].client().call(&words) {
            Ok(Reply::Bulk(Some(text))) => String::from_utf8(text).expect("text"),
            other => format!("{other:?}"),
        }
    };
    let until_it_has = |node: usize, line: &str, part: &str| {
        until(line, || match ask(node, line) {
            reply if reply.contains(part) => Ok(()),
            reply => Err(reply),
        })
    };
    for other in &cluster.redis_addresses()[1..] {
        let line = format!(":ip={},port={},state=online,", other.ip(), other.port());
        until_it_has(0, "INFO replication", &line);
    }
    until_it_has(1, "CONFIG SET lua-time-limit 50", "OK");
    until_it_has(2, "CONFIG GET busy-reply-threshold", "\"50\"");
    let mut endless = cluster.nodes[0].client();
    endless
        .send(&[b"EVAL", b"while true do end", b"1", b"k"])
        .expect("sent");
    until_it_has(2, "INCR k", "BUSY ");
    until_it_has(2, "SCRIPT KILL", "OK");
}

/// A cluster whose leaders stay, even if a busy machine stalls a node. A new leader can't tell whether another `MIGRATE` has
/// moved a key, so the command then leaves a copy on both servers.
fn with_steady_leaders() -> Cluster {
    let cluster = Cluster::serving(3);
    keep_leaders_through_stalls(&cluster);
    cluster
}

fn of_many_ranges() -> Cluster {
    let mut cluster = Cluster::new(3);
    let ranges = ["--initial-ranges", "48"].map(String::from);
    cluster.nodes[0].flags.extend(ranges);
    cluster.start_all();
    cluster.wait_until_serving();
    cluster
}

#[test]
fn scripts_and_large_values_over_many_ranges() {
    let mut cluster = of_many_ranges();
    let nodes: Vec<String> = cluster
        .redis_addresses()
        .iter()
        .map(ToString::to_string)
        .collect();
    run("cross_range.py", &nodes, &mut cluster);
}

/// Celery, RQ, BullMQ and three kinds of locks.
#[test]
fn applications_run_unchanged() {
    run_applications(&["bullmq_queue", "celery_tasks", "locks", "rq_jobs"]);
}

#[test]
fn applications_run_as_the_confined_users_of_the_guide() {
    run_applications(&["confined_users"]);
}

fn run_applications(names: &[&str]) {
    let cluster = of_many_ranges();
    let python =
        PathBuf::from(env!("CARGO_BIN_EXE_rangekv")).with_file_name("../applications/bin/python3");
    let output = Command::new(python)
        .args([
            "-B",
            concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/tests/redis/applications/run.py"
            ),
        ])
        .args(cluster.redis_addresses().iter().map(ToString::to_string))
        .args(names)
        .output()
        .expect("the Python that `./x setup` installs");
    println!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Runs a script of tests/redis, and fails if its exit status is not 0.
fn run(script: &str, arguments: &[String], cluster: &mut Cluster) {
    let scripts = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/redis");
    let mut client = Command::new(python())
        .arg("-B")
        .arg(scripts.join(script))
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the Python that `./x setup` installs");
    let mut answers = client.stdin.take().expect("piped");
    let said = BufReader::new(client.stdout.take().expect("piped"));
    for line in said.lines() {
        let line = line.expect("text");
        println!("{line}");
        let words: Vec<&str> = line.split(' ').collect();
        let node = |n: &str| n.parse::<usize>().expect("the number of a node");
        match words[..] {
            ["DO", "KILL", n] => cluster.nodes[node(n)].kill(),
            ["DO", "ENDED", n] => cluster.nodes[node(n)].wait_for_exit(),
            ["DO", "START", n] => cluster.nodes[node(n)].start(),
            ["DO", "SPLIT", slot] => ctl(cluster, &["range", "split", "--slot", slot]),
            ["DO", "MANUAL"] => {
                ctl(cluster, &["config", "set", "placement-replicas", "manual"]);
            }
            _ => continue,
        }
        writeln!(answers, "done").expect("it waits for that");
    }
    let status = client.wait().expect("a child");
    assert!(status.success(), "{script}: {status}");
}

fn ctl(cluster: &Cluster, command: &[&str]) {
    let endpoints: Vec<String> = cluster.nodes.iter().map(|n| n.grpc.to_string()).collect();
    until(&command.join(" "), || {
        let output = rangekv()
            .args(["ctl", "--endpoints", &endpoints.join(",")])
            .args(command)
            .output()
            .expect("ctl");
        if output.status.success() {
            Ok(())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    });
}
