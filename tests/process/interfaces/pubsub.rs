//! Pub/Sub with subscribers and publishers on all nodes, a subscriber that does not read, and a
//! node that is killed.

use crate::cluster::{Cluster, Node, until};
use crate::resp::{RedisClient, Reply};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

const PUBLISHERS: usize = 3;
const MESSAGES: usize = 600;
const PIPELINE: usize = 50;
/// Number of messages in a flood: twice the bytes that may wait for a subscriber, and more than the
/// kernel's buffers hold.
const FLOOD: usize = 1_200;
const FLOOD_BYTES: usize = 60_000;
/// A reply that has come sooner than this has not given up on a running node. A frontend waits a second for the answers of
/// other nodes, and a link ends after 750 ms of silence at the earliest.
const GIVING_UP_MIN: Duration = Duration::from_millis(500);

/// A connection in subscriber mode.
fn subscribed(node: &Node, command: &str, name: &str) -> RedisClient {
    let mut client = node.client();
    let confirmed = client.call(&[command.as_bytes(), name.as_bytes()]).unwrap();
    assert!(matches!(confirmed, Reply::Array(Some(_))), "{confirmed:?}");
    client
}

/// The payload of the next message.
fn next(client: &mut RedisClient) -> Vec<u8> {
    match client.receive() {
        Ok(Reply::Array(Some(mut parts))) => match parts.pop() {
            Some(Reply::Bulk(Some(payload))) => payload,
            other => panic!("{other:?}"),
        },
        other => panic!("{}", crate::resp::describe(&other)),
    }
}

fn publish(client: &mut RedisClient, channel: &str, payload: &str) -> i64 {
    match client.call(&[b"PUBLISH", channel.as_bytes(), payload.as_bytes()]) {
        Ok(Reply::Integer(receivers)) => receivers,
        other => panic!("{}", crate::resp::describe(&other)),
    }
}

/// Checks the count in the reply to a command that was `sent` at that time. A busy machine may delay another node until
/// the frontend gives up on it. Only such a late reply may count too few, and it still counts the frontend's `own` subscribers.
#[track_caller]
fn assert_counted(count: i64, expected: RangeInclusive<i64>, own: i64, sent: Instant) {
    let waited = sent.elapsed();
    let is_late = waited >= GIVING_UP_MIN && (own..*expected.start()).contains(&count);
    assert!(
        expected.contains(&count) || is_late,
        "{count} subscribers after {waited:?}, expected {expected:?}"
    );
}

/// Publishes until `receivers` subscribers get the message. [`in_order`] skips its payload.
fn until_heard_by(node: &Node, receivers: i64) {
    let mut client = node.client();
    until(
        &format!("{} reaches all subscribers", node.name),
        || match publish(&mut client, "news", "probe") {
            got if got == receivers => Ok(()),
            got => Err(format!("{got} of {receivers}")),
        },
    );
}

/// Reads until all messages of all publishers have arrived. Fails unless each publisher's are in
/// order.
fn in_order(client: &mut RedisClient, publishers: usize, messages: usize) {
    let mut expected = vec![0; publishers];
    while expected.iter().any(|next| *next < messages) {
        let payload = String::from_utf8(next(client)).unwrap();
        let Some((publisher, number)) = payload.split_once(':') else {
            assert_eq!(payload, "probe");
            continue;
        };
        let (publisher, number): (usize, usize) =
            (publisher.parse().unwrap(), number.parse().unwrap());
        assert_eq!(number, expected[publisher], "of publisher {publisher}");
        expected[publisher] += 1;
    }
}

fn metric(node: &Node, name: &str) -> u64 {
    let mut stream = TcpStream::connect(node.http).unwrap();
    let request = format!(
        "GET /metrics?format=prometheus HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n",
        node.http
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let line = text
        .lines()
        .find(|line| line.split([' ', '{']).next() == Some(name));
    let value = line.and_then(|line| line.rsplit(' ').next());
    value
        .unwrap_or_else(|| panic!("no {name} in {text}"))
        .parse()
        .unwrap()
}

/// Shard channels have a name space of their own, and also work across nodes. The channel `news` has three subscribers.
fn shard_channels_are_apart(cluster: &Cluster) {
    let mut shard = subscribed(&cluster.nodes[2], "SSUBSCRIBE", "news");
    let mut client = cluster.nodes[0].client();
    let sent = Instant::now();
    match client.call(&[b"SPUBLISH", b"news", b"s"]).unwrap() {
        Reply::Integer(heard) => assert_counted(heard, 1..=1, 0, sent),
        other => panic!("{other:?}"),
    }
    assert_eq!(next(&mut shard), b"s");
    let counted = until("all nodes answer in time", || {
        let sent = Instant::now();
        let counted = client.call(&[b"PUBSUB", b"NUMSUB", b"news"]).unwrap();
        let counted = format!("{counted:?}");
        if sent.elapsed() < GIVING_UP_MIN {
            Ok(counted)
        } else {
            Err(counted)
        }
    });
    assert_eq!(counted, r#"["news", :3]"#);
}

#[test]
fn messages_reach_all_nodes_in_order_past_slow_readers_and_dead_nodes() {
    let mut cluster = Cluster::serving(PUBLISHERS);
    let mut subscribers: Vec<RedisClient> = Vec::new();
    for node in &cluster.nodes {
        subscribers.push(subscribed(node, "SUBSCRIBE", "news"));
        subscribers.push(subscribed(node, "PSUBSCRIBE", "n?w*"));
    }
    for node in &cluster.nodes {
        until_heard_by(node, 6);
    }

    std::thread::scope(|scope| {
        for (publisher, node) in cluster.nodes.iter().enumerate() {
            scope.spawn(move || {
                let mut client = node.client();
                for first in (0..MESSAGES).step_by(PIPELINE) {
                    let sent = Instant::now();
                    for number in first..first + PIPELINE {
                        let payload = format!("{publisher}:{number}");
                        client
                            .send(&[b"PUBLISH", b"news", payload.as_bytes()])
                            .unwrap();
                        client.send(&[b"SET", b"k", payload.as_bytes()]).unwrap();
                    }
                    for _ in 0..PIPELINE {
                        match client.receive().unwrap() {
                            Reply::Integer(heard) => assert_counted(heard, 6..=6, 2, sent),
                            other => panic!("{other:?}"),
                        }
                        assert_eq!(client.receive().unwrap(), Reply::Simple("OK".into()));
                    }
                }
            });
        }
        for subscriber in &mut subscribers {
            scope.spawn(|| in_order(subscriber, PUBLISHERS, MESSAGES));
        }
    });

    shard_channels_are_apart(&cluster);

    let _slow = subscribed(&cluster.nodes[1], "SUBSCRIBE", "flood");
    let mut good = subscribed(&cluster.nodes[2], "SUBSCRIBE", "flood");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut client = cluster.nodes[0].client();
            for number in 0..FLOOD {
                let payload = format!("{number:0>FLOOD_BYTES$}");
                // The slow subscriber counts until it is cut off.
                let sent = Instant::now();
                assert_counted(publish(&mut client, "flood", &payload), 1..=2, 0, sent);
            }
        });
        for number in 0..FLOOD {
            let payload = String::from_utf8(next(&mut good)).unwrap();
            assert_eq!(payload, format!("{number:0>FLOOD_BYTES$}"));
        }
    });
    let cut_off = "rangekv_pubsub_connections_cut_off_total";
    until("the slow one is cut off", || {
        match metric(&cluster.nodes[1], cut_off) {
            1 => Ok(()),
            other => Err(other.to_string()),
        }
    });
    assert_eq!(metric(&cluster.nodes[2], cut_off), 0);

    cluster.nodes[2].kill();
    subscribers.truncate(4);
    for node in &cluster.nodes[..2] {
        until_heard_by(node, 4);
    }
    for (publisher, node) in cluster.nodes[..2].iter().enumerate() {
        let mut client = node.client();
        for number in 0..PIPELINE {
            let sent = Instant::now();
            let heard = publish(&mut client, "news", &format!("{publisher}:{number}"));
            assert_counted(heard, 4..=4, 2, sent);
        }
    }
    for subscriber in &mut subscribers {
        in_order(subscriber, 2, PIPELINE);
    }

    cluster.nodes[2].start();
    let back = &cluster.nodes[2];
    back.wait_until_serving();
    subscribers.push(subscribed(back, "SUBSCRIBE", "news"));
    for node in &cluster.nodes {
        until_heard_by(node, 5);
    }
    publish(&mut back.client(), "news", "0:0");
    for subscriber in &mut subscribers {
        in_order(subscriber, 1, 1);
    }
}
