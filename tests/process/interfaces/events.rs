//! Keyspace notifications and client-side caches in a cluster whose leaders fail.

use crate::admin::{ask, keep_leaders_through_stalls};
use crate::cluster::{Cluster, Node, until};
use crate::resp::{RedisClient, Reply};
use std::collections::BTreeSet;

const KEYS: usize = 60;

fn call(client: &mut RedisClient, line: &str) -> Reply {
    let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let reply = client.call(&words);
    reply.unwrap_or_else(|error| panic!("{line}: {error}"))
}

fn id_of(client: &mut RedisClient) -> i64 {
    match call(client, "CLIENT ID") {
        Reply::Integer(id @ 1..0x20_0000_0000_0000) => id,
        other => panic!("{other:?} is no id below 2^53"),
    }
}

/// Calls until the range has a leader.
fn set(node: &Node, key: &str, value: usize) {
    let line = format!("SET {key} {value}");
    until(&line, || match call(&mut node.client(), &line) {
        Reply::Simple(_) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// The last part of the next message.
fn next(client: &mut RedisClient) -> Reply {
    match client.receive() {
        Ok(Reply::Array(Some(mut parts))) => parts.pop().expect("a message has parts"),
        other => panic!("{}", crate::resp::describe(&other)),
    }
}

#[test]
fn every_node_hears_of_changes_through_all_nodes() {
    let cluster = Cluster::serving(3);
    keep_leaders_through_stalls(&cluster);
    let mut subscribers: Vec<RedisClient> = cluster.nodes.iter().map(Node::client).collect();
    for client in &mut subscribers {
        call(client, "SUBSCRIBE __keyevent@0__:set");
    }
    let setting = "CONFIG SET notify-keyspace-events E$";
    let set_it = call(&mut cluster.nodes[1].client(), setting);
    assert_eq!(set_it, Reply::Simple("OK".into()));
    let keys: BTreeSet<String> = (0..KEYS).map(|n| format!("k{n}")).collect();
    for (n, key) in keys.iter().enumerate() {
        let reply = call(&mut cluster.nodes[n % 3].client(), &format!("SET {key} 1"));
        assert_eq!(reply, Reply::Simple("OK".into()));
    }
    for client in &mut subscribers {
        let heard = (0..KEYS).map(|_| match next(client) {
            Reply::Bulk(Some(key)) => String::from_utf8(key).expect("a key"),
            other => panic!("{other:?}"),
        });
        assert_eq!(heard.collect::<BTreeSet<_>>(), keys);
    }
    // A client is reached through any node.
    let (mut admin, mut far) = (cluster.nodes[0].client(), cluster.nodes[2].client());
    let id = id_of(&mut far);
    far.send(&[b"WAIT", b"9", b"0"])
        .expect("an open connection");
    let unblock = format!("CLIENT UNBLOCK {id}");
    until(&unblock, || match call(&mut admin, &unblock) {
        Reply::Integer(1) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert!(matches!(far.receive(), Ok(Reply::Integer(_))));
    let killed = call(&mut admin, &format!("CLIENT KILL ID {id}"));
    assert_eq!(killed, Reply::Integer(1));
    assert!(far.receive().is_err());
}

#[test]
fn settings_hold_on_all_nodes_and_outlast_them() {
    let mut cluster = Cluster::serving(3);
    cluster.nodes[2].kill();
    let line = "CONFIG SET notify-keyspace-events E$ slowlog-max-len 7 maxclients 99";
    until(line, || match call(&mut cluster.nodes[0].client(), line) {
        Reply::Simple(_) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let has = |node: &Node, name: &str, value: &str| {
        let bulk = |text: &str| Reply::Bulk(Some(text.into()));
        let expected = Reply::Array(Some(vec![bulk(name), bulk(value)]));
        call(&mut node.client(), &format!("CONFIG GET {name}")) == expected
    };
    assert!(has(&cluster.nodes[1], "slowlog-max-len", "7"));
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    cluster.start_all();
    cluster.wait_until_serving();

    let ctl = |words: &[&str]| until("ctl", || ask(&cluster, words));
    let all = ctl(&["config", "list"]);
    let mut all = all.as_array().expect("a list").iter();
    assert!(all.any(|s| s["name"] == "notify-keyspace-events" && s["value"] == "E$"));
    ctl(&["config", "set", "timeout", "600"]);
    ctl(&["config", "set", "maxclients", "default"]);
    assert!(ask(&cluster, &["config", "set", "timeout", "soon"]).is_err());
    for node in &cluster.nodes {
        assert!(has(node, "slowlog-max-len", "7") && has(node, "timeout", "600"));
        assert!(!has(node, "maxclients", "99"));
    }
    let mut subscriber = cluster.nodes[2].client();
    call(&mut subscriber, "SUBSCRIBE __keyevent@0__:set");
    set(&cluster.nodes[0], "k", 1);
    assert_eq!(next(&mut subscriber), Reply::Bulk(Some("k".into())));
}

#[test]
fn no_cache_keeps_an_old_value_when_a_leader_dies() {
    let mut cluster = Cluster::serving(3);
    // On another node than the reader.
    let mut hears = cluster.nodes[1].client();
    let id = id_of(&mut hears);
    call(&mut hears, "SUBSCRIBE __redis__:invalidate");
    let mut reader = cluster.nodes[0].client();
    let on = call(&mut reader, &format!("CLIENT TRACKING ON REDIRECT {id}"));
    assert_eq!(on, Reply::Simple("OK".into()));
    for n in 0..KEYS {
        call(&mut reader, &format!("GET k{n}"));
    }
    // The last writes of this node as a leader may be told by nobody.
    let victim = &cluster.nodes[2];
    for n in 0..KEYS / 2 {
        set(victim, &format!("k{n}"), 1);
    }
    cluster.nodes[2].kill();
    for n in KEYS / 2..KEYS {
        set(&cluster.nodes[1], &format!("k{n}"), 2);
    }
    let mut cached: BTreeSet<String> = (0..KEYS).map(|n| format!("k{n}")).collect();
    while !cached.is_empty() {
        match next(&mut hears) {
            Reply::Array(Some(keys)) => {
                for key in keys {
                    let Reply::Bulk(Some(key)) = key else {
                        panic!("{key:?}");
                    };
                    cached.remove(&String::from_utf8(key).expect("a key"));
                }
            }
            // Everything may have changed.
            _ => cached.clear(),
        }
    }
}

#[test]
fn keys_expire_after_their_range_is_merged_into_an_idle_one() {
    let cluster = Cluster::serving(1);
    let (mut client, mut subscriber) = (cluster.nodes[0].client(), cluster.nodes[0].client());
    until("a split", || {
        ask(&cluster, &["range", "split", "--slot", "1"])
    });
    call(&mut client, "CONFIG SET notify-keyspace-events Ex");
    call(&mut subscriber, "SUBSCRIBE __keyevent@0__:expired");
    // After two events, range 2 has had a pass. The key lies in its right neighbour.
    let first = [0, 1].map(|_| {
        call(&mut client, "SET k78 1 PX 1");
        next(&mut subscriber)
    });
    call(&mut client, "SET k78 1 PX 2000");
    until("a merge", || ask(&cluster, &["range", "merge", "2"]));
    assert_eq!(next(&mut subscriber), first[0]);
}
