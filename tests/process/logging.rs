//! SIGHUP, and a log that can't be written.

use crate::cluster::{Cluster, Node, TIME_BUDGET, rangekv, until};
use crate::process::Process;
use std::path::Path;

fn wait_for_line(node: &Node, text: &str) {
    until(text, || match node.output() {
        output if output.contains(text) => Ok(()),
        output => Err(output),
    });
}

#[test]
fn sighup_reopens_the_log_and_reads_the_certificates() {
    for is_secure in [false, true] {
        let mut cluster = Cluster::new(1);
        let root = cluster.root().to_owned();
        let node = &mut cluster.nodes[0];
        node.single = true;
        node.flags.clear();
        if is_secure {
            let certs = root.join("certs").display().to_string();
            node.flags = vec!["--secure".into(), certs];
        }
        node.start();
        wait_for_line(node, "is up");
        std::fs::rename(root.join("n1.log"), root.join("n1.log.1")).unwrap();
        node.process().signal(libc::SIGHUP);
        wait_for_line(node, "the log goes on here");
        if is_secure {
            std::fs::write(root.join("certs/revoked"), "nonsense").unwrap();
            node.process().signal(libc::SIGHUP);
            wait_for_line(node, "was read again faults=1");
        }
        node.stop();
        wait_for_line(node, "stopped");
    }
}

#[test]
fn a_node_serves_although_its_log_takes_nothing() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let mut command = rangekv();
    command.args(node.arguments());
    let mut process = Process::spawn("n1", &mut command, Path::new("/dev/full"));
    node.wait_until_serving();
    process.signal(libc::SIGTERM);
    assert!(process.wait(TIME_BUDGET).expect("it ends").success());
}
