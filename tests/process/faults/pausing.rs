//! A node is paused while it serves requests, and resumes without knowing that it was paused.

use crate::cluster::{Cluster, TIME_BUDGET};
use crate::resp::{RedisClient, describe};
use crate::stale::Probe;
use std::time::Duration;

/// Reads that wait in the sockets of a paused node.
const WAITING_READS: usize = 48;

/// Each node in turn is paused, mostly for longer than any lease, while other nodes take over its
/// leaderships and accept writes. Reads that reached the node meanwhile are answered when it
/// resumes. They would return old values if the node trusted its expired lease.
#[test]
fn a_leader_paused_during_reads_answers_nothing_old() {
    let mut cluster = Cluster::serving(5);
    let probe = Probe::start("paused", 10, 2, &cluster.redis_addresses());
    let mut answered = 0;
    for round in 0..7 {
        probe.wait_for_writes(TIME_BUDGET);
        let victim = round % 5;
        let mut clients: Vec<RedisClient> = (0..WAITING_READS)
            .map(|_| cluster.nodes[victim].client())
            .collect();
        for client in &mut clients {
            let pong = client.call(&[b"PING"]);
            assert!(pong.is_ok(), "{}", describe(&pong));
        }
        println!("n{} pauses", victim + 1);
        cluster.nodes[victim].pause();
        // Some pauses are too short for another node to take over, and end within a lease.
        if round % 3 == 2 {
            std::thread::sleep(Duration::from_millis(700));
        } else {
            probe.wait_for_writes(TIME_BUDGET);
        }
        let registers = probe.registers();
        let mut reads = Vec::new();
        for (n, client) in clients.iter_mut().enumerate() {
            let register = &registers[n % registers.len()];
            reads.push(register.begin_read());
            client.send(&[b"GET", register.key().as_bytes()]).unwrap();
        }
        // The other nodes hold values that were acknowledged before these reads were sent.
        println!("n{} goes on", victim + 1);
        cluster.nodes[victim].resume();
        for (client, read) in clients.iter_mut().zip(reads) {
            if let Some(verdict) = read.end(&client.receive()) {
                verdict.unwrap_or_else(|stale| panic!("n{} after its pause: {stale}", victim + 1));
                answered += 1;
            }
        }
    }
    println!("{answered} of the waiting reads were answered");
    assert!(answered > WAITING_READS, "too few to mean anything");
    probe.finish();
}
