//! Slow commands delay no other client, and do not cost the leader its leadership.

use crate::cluster::{Cluster, TIME_BUDGET};
use crate::resp::{RedisClient, Reply};
use crate::writers::Writers;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const MEMBERS: usize = 200_000;
const COMMANDS: usize = 100_000;
/// Bytes of a value that clients write meanwhile.
const LONG_VALUE: usize = 1_000_000;

const READ_ZEROS: &str = "return #redis.call('getrange', KEYS[1], 0, 49999999)";

/// Few instructions, and seconds within a function of Lua's own.
const IN_LUA: &str = "local s = ('x'):rep(1e6) for i = 1, 4000 do s:upper() end return #s";

const SORTS: &str =
    "local t, s = {}, ('\\0'):rep(1e5) for i = 1, 200 do t[i] = s end table.sort(t) return #t";

fn ask(client: &mut RedisClient, words: &[&str]) -> Reply {
    let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    let reply = client.call(&words);
    reply.unwrap_or_else(|error| panic!("{:?}: {error:?}", &words[..2.min(words.len())]))
}

/// Writes values of [`LONG_VALUE`] bytes, five in a second, until `over`.
fn write_long_values(mut client: RedisClient, key: &str, over: &AtomicBool) {
    let value = vec![b'x'; LONG_VALUE];
    while !over.load(Ordering::Relaxed) {
        let reply = client.call(&[b"SET", key.as_bytes(), &value]).unwrap();
        assert_eq!(reply, Reply::Simple("OK".into()));
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Slow commands succeed as in Redis while others write, and no election begins because a leader is
/// busy.
#[test]
#[ignore = "long tier"]
fn slow_commands_succeed_and_leaders_stay() {
    let cluster = Cluster::serving(3);
    let elections = || -> usize {
        let begun =
            |node: &crate::cluster::Node| node.output().matches("starting election").count();
        cluster.nodes.iter().map(begun).sum()
    };
    let before = elections();
    let writers = Writers::start("beside", 2, &cluster.redis_addresses());
    writers.wait_for(100, TIME_BUDGET);
    let mut client = cluster.nodes[1].client();
    let members: Vec<String> = (0..MEMBERS).map(|n| n.to_string()).collect();
    let mut sadd = vec!["SADD", "{t}set"];
    sadd.extend(members.iter().map(String::as_str));
    let all = MEMBERS as i64;
    assert_eq!(ask(&mut client, &sadd), Reply::Integer(all));
    assert_eq!(ask(&mut client, &sadd), Reply::Integer(0));
    ask(&mut client, &["MULTI"]);
    for member in &members[..COMMANDS] {
        ask(&mut client, &["ZADD", "{t}sorted", member, member]);
    }
    let added = vec![Reply::Integer(1); COMMANDS];
    assert_eq!(ask(&mut client, &["EXEC"]), Reply::Array(Some(added)));
    for (words, expected) in [
        (&["SDIFFSTORE", "{t}copy", "{t}set", "{t}none"][..], all),
        (&["SINTERCARD", "2", "{t}set", "{t}copy"], all),
        (
            &["ZRANGESTORE", "{t}range", "{t}sorted", "0", "-1"],
            COMMANDS as i64,
        ),
        (&["SORT", "{t}set", "STORE", "{t}list"], all),
        (&["SETBIT", "{t}bits", "4294967295", "1"], 0),
        (&["SETRANGE", "{t}text", "100000000", "x"], 100_000_001),
        (&["EVAL", READ_ZEROS, "1", "{t}text"], 50_000_000),
        (&["EVAL", IN_LUA, "1", "{t}text"], 1_000_000),
        (&["EVAL", SORTS, "1", "{t}text"], 200),
        (&["DEL", "{t}set", "{t}copy", "{t}sorted", "{t}list"], 4),
    ] {
        assert_eq!(
            ask(&mut client, words),
            Reply::Integer(expected),
            "{words:?}"
        );
    }
    // Each member is looked for in a small set, which lies in one record.
    sadd[1] = "{t}small";
    assert_eq!(ask(&mut client, &sadd[..502]), Reply::Integer(500));
    let mut srem = vec!["SREM", "{t}small"];
    (0..4).for_each(|_| srem.extend(&sadd[502..]));
    assert_eq!(ask(&mut client, &srem), Reply::Integer(0));
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for n in 0..8 {
            let (client, over) = (cluster.nodes[n % 3].client(), &over);
            scope.spawn(move || write_long_values(client, &format!("{{t}}long{n}"), over));
        }
        writers.wait_for(1_000, TIME_BUDGET);
        over.store(true, Ordering::Relaxed);
    });
    assert_eq!(writers.failed(), 0, "writes of others");
    writers.finish();
    assert_eq!(elections(), before, "elections meanwhile");
}

/// Commands that a connection sends after a slow one see its effects, whichever keys they share
/// with it.
#[test]
fn commands_behind_a_slow_one_keep_their_order() {
    let cluster = Cluster::serving(3);
    let members: Vec<String> = (0..20_000).map(|n| n.to_string()).collect();
    let all = members.len() as i64;
    let mut sadd = vec!["SADD", "{o}a"];
    sadd.extend(members.iter().map(String::as_str));
    for node in &cluster.nodes {
        let mut client = node.client();
        for (behind, expected) in [
            (
                &["RENAME {o}a {o}b", "SADD {o}b new", "SCARD {o}b"][..],
                [None, Some(1), Some(all + 1)],
            ),
            (
                &["RENAME {o}a {o}b", "DEL {o}b", "EXISTS {o}b"],
                [None, Some(1), Some(0)],
            ),
            (
                &["COPY {o}a {o}b", "SCARD {o}b", "DEL {o}b"],
                [Some(1), Some(all), Some(1)],
            ),
            (
                &["SMOVE {o}a {o}b 0", "SCARD {o}b", "SCARD {o}a"],
                [Some(1), Some(1), Some(all - 1)],
            ),
        ] {
            ask(&mut client, &["DEL", "{o}a", "{o}b"]);
            let lines = behind
                .iter()
                .map(|line| line.split(' ').collect::<Vec<_>>());
            let commands: Vec<Vec<&str>> = std::iter::once(sadd.clone()).chain(lines).collect();
            for command in &commands {
                let words: Vec<&[u8]> = command.iter().map(|word| word.as_bytes()).collect();
                client.send(&words).unwrap();
            }
            assert_eq!(client.receive().unwrap(), Reply::Integer(all));
            for (line, expected) in behind.iter().zip(expected) {
                let reply = client.receive().unwrap();
                let expected = expected.map_or(Reply::Simple("OK".into()), Reply::Integer);
                assert_eq!(reply, expected, "{line} in {behind:?}");
            }
        }
    }
}
