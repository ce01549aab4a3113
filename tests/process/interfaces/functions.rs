//! Functions are known on every node when the client hears so, and after a restart of all nodes.

use crate::cluster::{Cluster, Node, until};
use crate::resp::Reply;
use std::time::{Duration, Instant};

fn ask(node: &Node, words: &[&str]) -> Reply {
    let bytes: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    let reply = node.client().call(&bytes);
    reply.unwrap_or_else(|error| panic!("{words:?}: {error:?}"))
}

fn library(number: usize) -> String {
    format!("#!lua name=numbers\nredis.register_function('number', function() return {number} end)")
}

#[test]
fn every_node_knows_a_function_at_once_and_after_a_restart() {
    let mut cluster = Cluster::serving(3);
    let call = |node: &Node| ask(node, &["FCALL", "number", "0"]);
    let missing = Reply::Error("ERR Function not found".into());
    for node in &cluster.nodes {
        assert_eq!(call(node), missing);
    }
    let load = |node: &Node, number| ask(node, &["FUNCTION", "LOAD", "REPLACE", &library(number)]);
    let loaded = Reply::Bulk(Some(b"numbers".to_vec()));
    for round in 0..30 {
        assert_eq!(load(&cluster.nodes[round % 3], round), loaded);
        for node in &cluster.nodes {
            assert_eq!(call(node), Reply::Integer(round as i64));
        }
    }
    // A node that does not answer uses its copy no longer than a second.
    cluster.nodes[2].pause();
    let began = Instant::now();
    until("the libraries have a leader", || {
        match load(&cluster.nodes[0], 100) {
            reply if reply == loaded => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(began.elapsed() >= Duration::from_millis(900));
    cluster.nodes[2].resume();
    assert_eq!(call(&cluster.nodes[2]), Reply::Integer(100));
    for node in &mut cluster.nodes {
        node.kill();
    }
    cluster.start_all();
    cluster.wait_until_serving();
    for node in &cluster.nodes {
        assert_eq!(call(node), Reply::Integer(100));
    }
    assert_eq!(
        ask(&cluster.nodes[1], &["FUNCTION", "FLUSH"]),
        Reply::Simple("OK".into())
    );
    for node in &cluster.nodes {
        assert_eq!(call(node), missing);
    }
}
