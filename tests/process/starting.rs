//! Nodes start, wait for their cluster, stop, and restart.

use crate::admin::ask;
use crate::cluster::{Cluster, Node, TIME_BUDGET, rangekv, until};
use crate::interfaces::status::metric;
use crate::process::{Process, children};
use crate::resp::{RedisClient, Reply, describe};
use crate::writers::Writers;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// More than twice the longest election timeout.
const ALONE: Duration = Duration::from_secs(5);

/// The error message quotes the malformed value and says what is expected.
#[test]
fn malformed_flags_are_refused_and_quoted() {
    let root = tempfile::tempdir().unwrap();
    let base = "start --id n1 --address 127.0.0.1:1 --redis-address 127.0.0.1:2 --data-dir";
    for (flags, quoted, expected) in [
        (
            "--bootstrap --bootstrap-members n1=127.0.0.1:1,n2",
            "'n2'",
            "host:port",
        ),
        (
            "--bootstrap --bootstrap-members n1=127.0.0.1:1,n2=127.0.0.1:port",
            "'n2=127.0.0.1:port'",
            "host:port",
        ),
        (
            "--bootstrap --bootstrap-members n1=127.0.0.1:1,n1=127.0.0.1:3",
            "'n1=127.0.0.1:3'",
            "once",
        ),
        (
            "--bootstrap --bootstrap-members n2=127.0.0.1:3,n3=127.0.0.1:4",
            "'n2=127.0.0.1:3,n3=127.0.0.1:4'",
            "'n1=127.0.0.1:1'",
        ),
        (
            "--bootstrap --bootstrap-members n1=127.0.0.1:9,n2=127.0.0.1:3",
            "'n1=127.0.0.1:9'",
            "'n1=127.0.0.1:1'",
        ),
        (
            "--raftRedisMap 127.0.0.1:1=127.0.0.1:2,nonsense",
            "'nonsense'",
            "gRPC address=Redis address",
        ),
        ("--join nowhere", "'nowhere'", "host:port"),
        (
            "--otlp-endpoint collector:4317",
            "'collector:4317'",
            "http://host:port",
        ),
        (
            "--otlp-endpoint http://127.0.0.1:9 --trace-sample 2",
            "'2'",
            "from 0 to 1",
        ),
        ("--trace-sample 0.5", "'0.5'", "--otlp-endpoint"),
        (
            "--bootstrap --bootstrap-members n1=127.0.0.1:1,n2=10.0.0.12:50051",
            "'127.0.0.1:1'",
            "--advertise-address",
        ),
        ("--no-such-flag", "--no-such-flag", "unexpected"),
    ] {
        let data_dir = root.path().join("data");
        let log = root.path().join("log");
        let mut command = rangekv();
        command
            .args(base.split(' '))
            .arg(&data_dir)
            .args(flags.split(' '));
        let mut process = Process::spawn("rangekv", &mut command, &log);
        let status = process.wait(TIME_BUDGET);
        let output = process.output();
        let status = status.unwrap_or_else(|| panic!("{flags} is accepted: {output}"));
        assert!(!status.success(), "{flags}: {output}");
        assert!(output.contains(quoted), "{flags}: {output}");
        assert!(output.contains(expected), "{flags}: {output}");
        assert!(!data_dir.exists(), "{flags} made a data directory");
        std::fs::remove_file(log).unwrap();
    }
}

/// A node that is started alone neither leads nor serves.
#[test]
fn a_node_started_alone_waits_and_never_leads() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[1].start();
    cluster.nodes[1].wait_until_listening();
    let mut client = cluster.nodes[1].client();
    let (started, mut slowest) = (Instant::now(), Duration::ZERO);
    while started.elapsed() < ALONE {
        for command in [&[&b"SET"[..], b"k", b"v"][..], &[b"GET", b"k"]] {
            let asked = Instant::now();
            let reply = client.call(command);
            assert!(
                matches!(&reply, Ok(Reply::Error(e)) if e.starts_with("CLUSTERDOWN")),
                "{}",
                describe(&reply)
            );
            slowest = slowest.max(asked.elapsed());
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    println!("the slowest refusal took {slowest:?}");

    // The bootstrapping node, as one of three, is no quorum either.
    cluster.nodes[1].stop();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_until_listening();
    let mut client = cluster.nodes[0].client();
    let started = Instant::now();
    while started.elapsed() < ALONE {
        let reply = client.call(&[b"SET", b"k", b"v"]);
        let refused = match &reply {
            Ok(Reply::Error(e)) => e.starts_with("CLUSTERDOWN"),
            Err(_) => true, // The node closes its connections when it becomes a member.
            Ok(_) => false,
        };
        assert!(refused, "{}", describe(&reply));
    }

    cluster.start_all();
    cluster.wait_until_serving();
    let reply = cluster.nodes[1].client().call(&[b"GET", b"k"]);
    assert!(
        matches!(reply, Ok(Reply::Bulk(None))),
        "{}",
        describe(&reply)
    );
}

/// The founder loses its directory while the others are down. All nodes have one command line, as the pods of Kubernetes have.
#[test]
fn a_wiped_founder_makes_no_second_cluster() {
    let mut cluster = Cluster::new(3);
    let with_members = cluster.nodes[0].flags.clone();
    let all = Vec::from_iter(cluster.nodes.iter().map(|node| node.grpc.to_string()));
    let with_join = vec!["--bootstrap".into(), "--join".into(), all.join(",")];
    for node in &mut cluster.nodes {
        node.flags.clone_from(&with_join);
    }
    cluster.start_all();
    cluster.wait_until_serving();
    let writers = Writers::start("founder", 2, &cluster.redis_addresses());
    writers.wait_for(20, TIME_BUDGET);
    until("the others can do without the founder", || {
        ask(&cluster, &["store", "can-stop", "n1"])
    });
    let ledger = writers.finish();
    cluster.nodes.iter_mut().for_each(Node::kill);

    let founder = &mut cluster.nodes[0];
    std::fs::remove_dir_all(&founder.data_dir).unwrap();
    for (flags, waits) in [
        (with_members, "waiting for a majority"),
        (with_join, "waiting for the stores"),
    ] {
        let before = founder.output().len();
        founder.flags = flags;
        founder.start();
        until("the founder waits", || {
            let output = founder.output().split_off(before);
            output.contains(waits).then_some(()).ok_or(output)
        });
        let reply = founder.client().call(&[b"SET", b"lock", b"1", b"NX"]);
        let is_refused = matches!(&reply, Ok(Reply::Error(e)) if e.starts_with("CLUSTERDOWN"));
        assert!(is_refused, "{}", describe(&reply));
        founder.kill();
        assert!(!founder.data_dir.join("IDENTITY").exists());
    }

    cluster.start_all();
    let founder = &mut cluster.nodes[0];
    let status = founder.take_process().wait(TIME_BUDGET).expect("it ends");
    let output = founder.output();
    assert!(
        !status.success() && output.contains("store remove n1"),
        "{output}"
    );
    until("n1 is removed", || {
        ask(&cluster, &["store", "remove", "n1"])
    });
    cluster.start_all();
    cluster.wait_until_serving();
    ledger.verify(&cluster.redis_addresses());
}

/// Members are killed at random steps of the bootstrap.
#[test]
fn a_cluster_is_made_though_its_members_are_killed() {
    for seed in 0..3 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut cluster = Cluster::new(5);
        cluster.start_all();
        for _ in 0..25 {
            std::thread::sleep(Duration::from_millis(random.random_range(0..100)));
            let victim = &mut cluster.nodes[random.random_range(0..5)];
            victim.kill();
            victim.start();
        }
        cluster.wait_until_serving();
        let writers = Writers::start("made", 2, &cluster.redis_addresses());
        writers.wait_for(50, TIME_BUDGET);
        writers.finish().verify(&cluster.redis_addresses());
    }
}

/// A single node without an id is stopped, killed and restarted with the same command line.
#[test]
fn a_single_node_keeps_its_data() {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].flags.clear();
    cluster.nodes[0].single = true;
    cluster.start_all();
    cluster.wait_until_serving();
    let redis_addresses = cluster.redis_addresses();
    let mut ledger = crate::ledger::Ledger::default();
    for round in 0..4 {
        let writers = Writers::start(&format!("single{round}-"), 3, &redis_addresses);
        writers.wait_for(100, TIME_BUDGET);
        match round % 2 {
            0 => cluster.nodes[0].stop(),
            _ => cluster.nodes[0].kill(),
        }
        ledger.merge(writers.finish());
        cluster.start_all();
        cluster.wait_until_serving();
        ledger.verify(&redis_addresses);
    }
}

/// Its vote could elect a leader that lacks acknowledged writes.
#[test]
fn a_store_that_has_kept_only_its_identity_is_refused() {
    let mut cluster = Cluster::serving(1);
    let node = &mut cluster.nodes[0];
    node.kill();
    for (earlier, lost) in ["state", "log"].into_iter().enumerate() {
        std::fs::remove_dir_all(node.data_dir.join(lost)).unwrap();
        node.start();
        let status = node.take_process().wait(TIME_BUDGET).expect("it ends");
        let refusals = node.output().matches("its files are damaged").count();
        assert!(!status.success() && refusals > earlier, "{}", node.output());
    }
}

/// As after a restart of cloud machines. No majority remains at the old addresses, so the nodes
/// can't learn the new ones through the cluster.
#[test]
fn stores_rejoin_when_all_addresses_change() {
    let mut cluster = Cluster::serving(3);
    let mut ledger = crate::ledger::Ledger::default();
    let mut write = |cluster: &Cluster, what: &str| {
        let writers = Writers::start(what, 3, &cluster.redis_addresses());
        writers.wait_for(100, TIME_BUDGET);
        ledger.merge(writers.finish());
        ledger.verify(&cluster.redis_addresses());
    };
    write(&cluster, "before");
    let kill_all = |cluster: &mut Cluster| cluster.nodes.iter_mut().for_each(|n| n.kill());

    // All nodes move, and know one new address.
    kill_all(&mut cluster);
    cluster.nodes.iter_mut().for_each(|n| n.move_away());
    let first = cluster.nodes[0].grpc.to_string();
    cluster.nodes[0].flags.clear();
    for node in &mut cluster.nodes[1..] {
        node.flags = vec!["--join".into(), first.clone()];
    }
    cluster.start_all();
    cluster.wait_until_serving();
    write(&cluster, "all");

    // Two of three nodes move. They know where the third one is.
    kill_all(&mut cluster);
    cluster.nodes.iter_mut().for_each(|n| n.flags.clear());
    cluster.nodes[..2].iter_mut().for_each(|n| n.move_away());
    cluster.start_all();
    cluster.wait_until_serving();
    write(&cluster, "two");

    // The nodes swap addresses: each known address answers, but belongs to another store.
    kill_all(&mut cluster);
    let addresses = |node: &Node| [node.grpc, node.redis, node.dynamo, node.http];
    let [one, two, three] = [0, 1, 2].map(|n| addresses(&cluster.nodes[n]));
    for (node, place) in cluster.nodes.iter_mut().zip([two, three, one]) {
        [node.grpc, node.redis, node.dynamo, node.http] = place;
    }
    cluster.start_all();
    cluster.wait_until_serving();
    write(&cluster, "places");
}

/// As above, with placement nodes: the stores hold no replica of range 1, in which all addresses are.
#[test]
fn placement_nodes_and_stores_rejoin_when_their_addresses_change() {
    let mut cluster = Cluster::new(5);
    let point = |cluster: &mut Cluster| {
        let (placement, stores) = cluster.nodes.split_at_mut(3);
        let http: Vec<String> = placement.iter().map(|node| node.http.to_string()).collect();
        let grpc: Vec<String> = placement.iter().map(|node| node.grpc.to_string()).collect();
        for (n, node) in placement.iter_mut().enumerate() {
            node.placement = true;
            let mut peers = http.clone();
            peers.remove(n);
            node.flags = vec!["--peers".into(), peers.join(",")];
        }
        for node in stores {
            node.flags = vec!["--pd".into(), grpc.join(",")];
        }
    };
    let write = |cluster: &Cluster, what: &str| {
        let stores = &cluster.nodes[3..];
        stores.iter().for_each(Node::wait_until_serving);
        let redis_addresses = &cluster.redis_addresses()[3..];
        let writers = Writers::start(what, 3, redis_addresses);
        writers.wait_for(100, TIME_BUDGET);
        writers.finish().verify(redis_addresses);
    };
    point(&mut cluster);
    cluster.start_all();
    write(&cluster, "before");
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::move_away);
    point(&mut cluster);
    cluster.start_all();
    write(&cluster, "after");
}

/// A node stopped with SIGTERM hands over its leaderships and exits, while the others serve.
#[test]
fn a_terminated_node_hands_over_and_exits() {
    let mut cluster = Cluster::serving(5);
    let writers = Writers::start("terminated", 4, &cluster.redis_addresses());
    let mut handed_over = 0;
    for victims in [[3, 4], [0, 1]] {
        writers.wait_for(50, TIME_BUDGET);
        for victim in victims {
            let node = &mut cluster.nodes[victim];
            let led = metric(node.http, "rangekv_leaders", None);
            node.stop();
            let output = node.output();
            let mut lines = output.lines();
            let line = lines.rfind(|line| line.contains("handover of leaders"));
            let line = line.expect("the node has tried to hand over");
            println!("{} led {led} ranges: {line}", node.name);
            handed_over += usize::from(led > 0 && line.contains(" led=0 "));
            writers.wait_for(50, TIME_BUDGET);
        }
        cluster.start_all();
        cluster.wait_until_serving();
    }
    // A node gives up after some seconds, so on a busy machine not every node hands over.
    assert!(handed_over > 0, "each node that led has exited as a leader");
    let ledger = writers.finish();
    ledger.verify(&cluster.redis_addresses());
}

/// `rangekv demo` serves through each of its stores, and leaves no process behind.
#[test]
fn a_demo_serves_until_interrupted() {
    let scratch = Cluster::new(0);
    let log = scratch.root().join("demo.log");
    let mut command = rangekv();
    command
        .args([
            "demo",
            "--nodes",
            "3",
            "--redis-port",
            "0",
            "--grpc-port",
            "0",
            "--http-port",
            "0",
            "--dynamo-port",
            "0",
            "--kv-http-port",
            "0",
        ])
        .arg("--data-dir")
        .arg(scratch.root().join("demo"));
    let mut demo = Process::spawn("demo", &mut command, &log);
    let redis_addresses = until("the demo prints three Redis ports", || {
        let output = demo.output();
        let redis_addresses = redis_ports(&output);
        match redis_addresses.len() {
            3 => Ok(redis_addresses),
            _ => Err(output),
        }
    });
    for (n, address) in redis_addresses.iter().enumerate() {
        let mut client = RedisClient::new(*address, TIME_BUDGET);
        let key = format!("demo-{n}");
        until("the demo serves", || {
            match client.call(&[b"SET", key.as_bytes(), b"x"]) {
                Ok(Reply::Simple(_)) => Ok(()),
                other => Err(describe(&other)),
            }
        });
        for other in &redis_addresses {
            let reply = RedisClient::new(*other, TIME_BUDGET).call(&[b"GET", key.as_bytes()]);
            assert!(
                matches!(&reply, Ok(Reply::Bulk(Some(value))) if value == b"x"),
                "{}",
                describe(&reply)
            );
        }
    }
    let stores = children(demo.pid());
    let started = Instant::now();
    demo.signal(libc::SIGINT);
    let status = demo.wait(TIME_BUDGET);
    let status = status.unwrap_or_else(|| panic!("the demo goes on: {}", demo.output()));
    println!("the demo ended after {:?}: {status}", started.elapsed());
    let output = demo.output();
    assert!(status.success(), "{status}: {output}");
    assert!(!output.contains("does not stop"), "{output}");
    for pid in stores {
        let alive = std::path::Path::new(&format!("/proc/{pid}")).exists();
        assert!(!alive, "process {pid} of the demo goes on");
    }
    for address in redis_addresses {
        let reply = RedisClient::new(address, TIME_BUDGET).call(&[b"PING"]);
        assert!(reply.is_err(), "{address} answers {}", describe(&reply));
    }
}

/// The Redis addresses from the lines "n1 redis grpc pid" that a demo prints.
fn redis_ports(output: &str) -> Vec<SocketAddr> {
    let lines = output.lines().map(|line| line.split_whitespace());
    let redis = |mut words: std::str::SplitWhitespace| {
        words.next()?.strip_prefix('n')?.parse::<u16>().ok()?;
        words.next()?.parse().ok()
    };
    lines.filter_map(redis).collect()
}
