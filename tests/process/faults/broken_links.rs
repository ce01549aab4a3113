//! The connections between stores break, and no process stops.

use crate::admin::{ask, leader_of, stop_balancing};
use crate::cluster::{Cluster, Node, until};
use crate::resp::Reply;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// Shuts down the connections that others have made to the node's port for stores. Returns how many there were.
pub(super) fn break_links(node: &mut Node) -> rustix::io::Result<usize> {
    let pid = node.process().pid();
    let process = pidfd_open(Pid::from_raw(pid as i32).unwrap(), PidfdFlags::empty())?;
    let mut broken = 0;
    for entry in std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap() {
        let number = entry
            .unwrap()
            .file_name()
            .to_str()
            .unwrap()
            .parse()
            .unwrap();
        let socket = match pidfd_getfd(&process, number, PidfdGetfdFlags::empty()) {
            Ok(descriptor) => TcpStream::from(descriptor),
            // The node has closed it meanwhile.
            Err(rustix::io::Errno::BADF) => continue,
            Err(error) => return Err(error),
        };
        if socket.local_addr().is_ok_and(|local| local == node.grpc) && socket.peer_addr().is_ok() {
            broken += usize::from(socket.shutdown(Shutdown::Both).is_ok());
        }
    }
    Ok(broken)
}

/// A reservation that nobody releases outlasts the deadline of a command that waits for its key.
#[test]
fn a_transaction_that_loses_its_link_does_not_block_its_keys() {
    let mut cluster = Cluster::serving(3);
    stop_balancing(&cluster);
    // The ranges of the two keys are not merged.
    until("the setting", || {
        ask(&cluster, &["config", "set", "range-gather", "off"])
    });
    let leader = leader_of(&cluster, "a");
    if let Err(error) = break_links(&mut cluster.nodes[leader]) {
        rangekv_testing::skip!("needs the right to trace a process: {error}");
    }
    let script = b"redis.call('DECR', KEYS[1]) return redis.call('INCR', KEYS[2])";
    let (is_over, transfers) = (AtomicBool::new(false), AtomicU64::new(0));
    let mut client = cluster.nodes[(leader + 1) % 3].client();
    let mut failures = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                // A transfer may fail. The sum shows whether it was whole.
                let reply = client.call(&[b"EVAL", script, b"2", b"a", b"b"]);
                transfers.fetch_add(matches!(reply, Ok(Reply::Integer(_))).into(), Relaxed);
            }
        });
        let rounds = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for _ in 0..15 {
                let before = transfers.load(Relaxed);
                until("more transfers", || {
                    (transfers.load(Relaxed) > before + 2)
                        .then_some(())
                        .ok_or_else(String::new)
                });
                // If the lead has moved, transfers go on before the links are back.
                until("a link to break", || {
                    let broken = break_links(&mut cluster.nodes[leader]).unwrap();
                    (broken > 0).then_some(()).ok_or_else(String::new)
                });
                let began = std::time::Instant::now();
                let reply = cluster.nodes[leader]
                    .client()
                    .call(&[b"INCRBY", b"a", b"0"]);
                println!("the key was free after {:?}", began.elapsed());
                failures.extend((!matches!(reply, Ok(Reply::Integer(_)))).then_some(reply));
            }
        }));
        is_over.store(true, Relaxed);
        rounds.unwrap();
    });
    assert!(failures.is_empty(), "{failures:?}");
    let sum = b"return redis.call('GET', KEYS[1]) + redis.call('GET', KEYS[2])";
    let sum = cluster.nodes[leader]
        .client()
        .call(&[b"EVAL", sum, b"2", b"a", b"b"]);
    assert_eq!(sum.unwrap(), Reply::Integer(0));
}

#[test]
fn a_snapshot_that_loses_its_connection_goes_on_where_it_was() {
    let mut cluster = Cluster::new(1);
    // The snapshot takes eight seconds. The debugger that breaks the links may take two to attach.
    let flags = ["--initial-ranges", "1", "--copy-rate", "1MiB"];
    cluster.nodes[0].flags.extend(flags.map(String::from));
    cluster.start_all();
    cluster.wait_until_serving();
    stop_balancing(&cluster);
    if let Err(error) = break_links(&mut cluster.nodes[0]) {
        rangekv_testing::skip!("needs the right to trace a process: {error}");
    }
    cluster.join();
    let records = || (0..128u8).map(|n| ([b'k', n], vec![n; 64 << 10]));
    let mut client = cluster.nodes[0].client();
    for (key, value) in records() {
        let reply = client.call(&[b"SET", &key, &value]);
        assert!(matches!(reply, Ok(Reply::Simple(_))), "{reply:?}");
    }
    cluster.wait_until_serving();
    until("the move begins", || {
        ask(&cluster, &["range", "move", "2", "n1", "n2", "--wait=0s"])
    });
    let staging = cluster.nodes[1].data_dir.join("state/staging");
    until("the first chunk is staged", || {
        let mut files = std::fs::read_dir(&staging).unwrap();
        files.next().map(drop).ok_or_else(String::new)
    });
    break_links(&mut cluster.nodes[1]).unwrap();
    let sender = until("n1 has given its replica up", || {
        let output = cluster.nodes[0].output();
        output
            .contains("replica removed")
            .then_some(output)
            .ok_or_else(String::new)
    });
    assert!(
        sender.contains("snapshot resumed") && !sender.contains("snapshot not sent"),
        "{sender}"
    );
    let mut client = cluster.nodes[1].client();
    for (key, value) in records() {
        let reply = client.call(&[b"GET", &key]).unwrap();
        assert!(reply == Reply::Bulk(Some(value)), "{key:?}");
    }
}
