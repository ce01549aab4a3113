//! Stores in control groups whose memory is short.

use crate::cluster::{Cluster, TIME_BUDGET, until};
use crate::writers::Writers;
use std::io::Write;
use std::net::TcpStream;
use std::path::PathBuf;

/// Of each store, in MiB.
const LIMIT_MIB: usize = 300;
/// What clients write meanwhile, in MiB: more than the limit.
const WRITTEN_MIB: usize = 400;
const VALUE_BYTES: usize = 16 << 10;
const IN_A_PIPELINE: usize = 64;

/// A control group of version 1 with a limit of its memory.
struct Group(PathBuf);

impl Group {
    /// `None` if this machine has none, or the test may not make any.
    fn new(name: &str) -> Option<Group> {
        let name = format!("rangekv-test-{}-{name}", std::process::id());
        let group = Group(PathBuf::from("/sys/fs/cgroup/memory").join(name));
        std::fs::create_dir(&group.0).ok()?;
        let limit = (LIMIT_MIB << 20).to_string();
        std::fs::write(group.0.join("memory.limit_in_bytes"), limit).ok()?;
        Some(group)
    }

    /// How often the kernel has ended a process because of the limit.
    fn kills(&self) -> u64 {
        let told = std::fs::read_to_string(self.0.join("memory.oom_control")).unwrap();
        let kills = told.lines().find_map(|line| line.strip_prefix("oom_kill "));
        kills.expect("Linux 4.13 counts them").parse().unwrap()
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // It fails while a process is left in the group, and a group without processes costs nothing.
        let _ = std::fs::remove_dir(&self.0);
    }
}

/// Clients write more than the stores' memory holds. No store is ended by the kernel, and no write is lost.
#[test]
fn stores_stay_below_the_limit_of_their_control_group() {
    let groups: Option<Vec<Group>> = ["n1", "n2", "n3"].into_iter().map(Group::new).collect();
    let Some(groups) = groups else {
        rangekv_testing::skip!("needs root, and control groups of version 1");
    };
    let mut cluster = Cluster::new(3);
    for (node, group) in cluster.nodes.iter_mut().zip(&groups) {
        node.control_group = Some(group.0.clone());
    }
    cluster.start_all();
    cluster.wait_until_serving();
    let writers = Writers::start("memory", 4, &cluster.redis_addresses());
    let value = vec![b'x'; VALUE_BYTES];
    let mut client = ::redis::Client::open(format!("redis://{}", cluster.nodes[0].redis))
        .and_then(|client| client.get_connection())
        .expect("a store that serves");
    for pipeline in 0..(WRITTEN_MIB << 20) / VALUE_BYTES / IN_A_PIPELINE {
        let mut commands = ::redis::pipe();
        for n in 0..IN_A_PIPELINE {
            let key = format!("value-{}", pipeline * IN_A_PIPELINE + n);
            commands.set(key, &value).ignore();
        }
        let done: ::redis::RedisResult<()> = commands.query(&mut client);
        done.expect("the store takes all writes");
    }
    // Reads fill the caches.
    for pipeline in 0..(WRITTEN_MIB << 20) / VALUE_BYTES / IN_A_PIPELINE {
        let mut commands = ::redis::pipe();
        for n in 0..IN_A_PIPELINE {
            commands.get(format!("value-{}", pipeline * IN_A_PIPELINE + n));
        }
        let found: Vec<Vec<u8>> = commands.query(&mut client).expect("the store answers");
        assert!(found.iter().all(|one| *one == value));
    }
    writers.wait_for(200, TIME_BUDGET);
    writers.finish().verify(&cluster.redis_addresses());
    for group in &groups {
        assert_eq!(group.kills(), 0);
    }
    drop(cluster);
}

/// With them, the kernel makes memory resident again that the store has given back.
#[test]
fn a_store_takes_no_transparent_huge_pages() {
    let mut cluster = Cluster::serving(1);
    let pid = cluster.nodes[0].process().pid();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    assert!(status.contains("THP_enabled:\t0\n"), "{status}");
}

#[test]
#[ignore = "long tier"]
fn greedy_clients_of_any_frontend_do_not_end_a_store_of_a_cluster() {
    crate::interfaces::security::check("greedy.py");
}

/// Each of these loads needs more memory than the store has. The store refuses it, and serves again afterwards.
#[test]
fn greedy_clients_do_not_end_a_store() {
    let Some(group) = Group::new("greedy") else {
        rangekv_testing::skip!("needs root, and control groups of version 1");
    };
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].control_group = Some(group.0.clone());
    cluster.start_all();
    cluster.wait_until_serving();
    let address = cluster.nodes[0].redis;
    let ask = |command: &::redis::Cmd| {
        let client = ::redis::Client::open(format!("redis://{address}"))?;
        command.exec(&mut client.get_connection()?)
    };
    let value = "v".repeat(1_000_000);
    let mut set = ::redis::cmd("SET");
    set.arg("k").arg(&value);
    let serves = || until("the store serves", || ask(&set).map_err(|e| e.to_string()));
    serves();

    let refusal = ask(::redis::cmd("MGET").arg(vec!["k"; 190])).unwrap_err();
    assert!(refusal.to_string().contains("memory"), "{refusal}");
    let script = "local t = {} for i = 1, 240 do t[i] = string.rep('x', 1e6) .. i end";
    let refusal = ask(::redis::cmd("EVAL").arg(script).arg(0)).unwrap_err();
    assert!(refusal.to_string().contains("memory"), "{refusal}");

    let queued = [b"MULTI\r\n".to_vec(), set.get_packed_command().repeat(50)].concat();
    let unread = b"GET k\r\n".repeat(2_000);
    for sent in [queued, unread] {
        serves();
        let connect = |_| {
            let mut stream = TcpStream::connect(address).expect("the store lives");
            // The store may close the connection meanwhile.
            stream.write_all(&sent).ok();
            stream
        };
        let _open: Vec<TcpStream> = (0..12).map(connect).collect();
        serves();
    }
    assert_eq!(group.kills(), 0);
    drop(cluster);
}
