//! `CLIENT`: what it shows of connections, and what it does to them.

use crate::common;

use bytes::Bytes;
use common::{Fake, Faults, World};
use parking_lot::Mutex;
use rangekv_proto::{ReplySink, StoreId};
use rangekv_router_redis::session::{Config, LocalNodeTask, NodeServices};
use std::sync::Arc;

fn text(reply: &Bytes) -> String {
    String::from_utf8_lossy(reply).into_owned()
}

#[test]
fn clients_are_described_and_chosen() {
    let mut world = World::new(21, 3, Faults::default());
    let mut other = common::session(&world.frontend, 2);
    std::mem::swap(&mut world.session, &mut other);
    for line in ["SUBSCRIBE a b", "PSUBSCRIBE x*", "SSUBSCRIBE s"] {
        world.send(line);
        world.settle();
    }
    std::mem::swap(&mut world.session, &mut other);
    let line = world.ask("CLIENT LIST TYPE pubsub");
    assert!(line.contains("id=2 ") && !line.contains("id=1 "), "{line}");
    assert!(
        line.contains(" flags=P db=0 sub=2 psub=1 ssub=1 multi=-1 watch=0 qbuf=0 qbuf-free=0 ")
            && line.contains(" cmd=ssubscribe user=default redir=-1 resp=2 "),
        "{line}"
    );
    let line = world.ask("CLIENT LIST TYPE normal");
    assert!(line.contains("id=1 ") && !line.contains("id=2 "), "{line}");
    assert!(
        line.contains(" flags=N ") && line.contains(" cmd=client|list "),
        "{line}"
    );
    assert_eq!(world.ask("CLIENT LIST TYPE replica"), "$0\r\n\r\n");
    // Messages that the subscriber does not take.
    world.ask("PUBLISH a hello");
    let line = world.ask("CLIENT LIST ID 2");
    assert!(line.contains(" oll=1 omem=99 "), "{line}");
    for line in ["WATCH k l", "MULTI", "SET k 1"] {
        world.ask(line);
    }
    let mine = world.frontend.clients.all()[0].clone();
    assert_eq!(mine.id, 1);
    let mut third = common::session(&world.frontend, 3);
    std::mem::swap(&mut world.session, &mut third);
    let line = world.ask("CLIENT LIST ID 1");
    assert!(
        line.contains(" flags=x ") && line.contains(" multi=1 watch=2 "),
        "{line}"
    );
    let info = world.ask("INFO clients");
    let watching = "\nwatching_clients:1\r\ntotal_watched_keys:2\r";
    assert!(info.contains(watching), "{info}");
    std::mem::swap(&mut world.session, &mut third);
    world.ask("DISCARD");
    for (command, expected) in [
        ("CLIENT KILL TYPE normal ID 1", ":0\r\n"),
        ("CLIENT KILL TYPE pubsub ID 1", ":0\r\n"),
        ("CLIENT KILL TYPE pubsub", ":1\r\n"),
        ("CLIENT KILL TYPE x", "-ERR Unknown client type 'x'\r\n"),
        (
            "CLIENT KILL ID 0",
            "-ERR client-id should be greater than 0\r\n",
        ),
        (
            "CLIENT KILL ID x",
            "-ERR client-id should be greater than 0\r\n",
        ),
        ("CLIENT KILL ID 1 SKIPME maybe", "-ERR syntax error\r\n"),
        ("CLIENT KILL USER nobody", "-ERR No such user 'nobody'\r\n"),
        ("CLIENT UNBLOCK 2", ":0\r\n"),
        (
            "CLIENT UNBLOCK x",
            "-ERR value is not an integer or out of range\r\n",
        ),
        (
            "CLIENT UNBLOCK 2 FOO",
            "-ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR\r\n",
        ),
        ("CLIENT TRACKING ON", "+OK\r\n"),
        ("CLIENT TRACKING OFF", "+OK\r\n"),
    ] {
        assert_eq!(world.ask(command), expected, "{command}");
    }
    let info = world.ask("INFO stats");
    for line in [
        "pubsub_channels:2",
        "pubsub_patterns:1",
        "pubsubshard_channels:1",
    ] {
        assert!(info.contains(&format!("\r\n{line}\r\n")), "{info}");
    }
}

/// The errors are those of Valkey 9.1.
#[test]
fn clients_are_chosen_by_the_filters_of_valkey() {
    let mut world = World::new(21, 3, Faults::default());
    let mut other = common::session(&world.frontend, 2);
    std::mem::swap(&mut world.session, &mut other);
    for line in [
        "CLIENT SETNAME worker",
        "CLIENT SETINFO lib-name py",
        "CLIENT SETINFO lib-ver 5",
        "CLIENT CAPA new redirect",
        "SELECT 3",
        "CLIENT NO-EVICT on",
        "CLIENT NO-TOUCH on",
    ] {
        assert_eq!(world.ask(line), "+OK\r\n", "{line}");
    }
    let info = world.ask("CLIENT INFO");
    assert!(
        info.contains(" lib-ver=5 ") && info.contains(" capa=r\n"),
        "{info}"
    );
    std::mem::swap(&mut world.session, &mut other);
    let address = world.frontend.clients.all()[1].address.clone();
    let (ip, _) = address.rsplit_once(':').unwrap();
    for (options, expected) in [
        ("ID 1 2 9 NOT-ID 1", "2"),
        ("SKIPME yes", "2"),
        ("NAME worker", "2"),
        ("NOT-NAME worker", "1"),
        ("NAME worker DB 0", ""),
        ("NAME x NAME worker", "2"),
        ("LIB-NAME py LIB-VER 5", "2"),
        ("NOT-LIB-NAME py NOT-LIB-VER 5 NOT-DB 3", "1"),
        ("FLAGS Te", "2"),
        ("FLAGS N", "1"),
        ("NOT-FLAGS ex", "1 2"),
        ("CAPA r", "2"),
        ("NOT-CAPA r", "1"),
        ("USER default NOT-TYPE primary", "1 2"),
        ("NOT-USER default", ""),
        (&format!("ADDR {address} IP {ip} ID 2"), "2"),
        (&format!("NOT-IP {ip} ID 2"), ""),
        ("IDLE 1000", ""),
        ("MAXAGE 1000", ""),
    ] {
        let list = world.ask(&format!("CLIENT LIST {options}"));
        assert!(list.starts_with('$'), "{options}: {list}");
        let ids = list
            .split_whitespace()
            .filter_map(|word| word.strip_prefix("id="));
        assert_eq!(ids.collect::<Vec<_>>().join(" "), expected, "{options}");
    }
    for (options, error) in [
        ("CAPA x", "Unknown capa found in the provided filter: x"),
        ("FLAGS q", "Unknown flags found in the provided filter: q"),
        (
            "NOT-FLAGS q",
            "Unknown flags found in the NOT-FLAGS filter: q",
        ),
        ("NOT-TYPE foo", "Unknown client type 'foo'"),
        ("NOT-USER foo", "No such user 'foo'"),
        ("IDLE 0", "idle should be greater than 0"),
        ("IDLE x", "idle is not an integer or out of range"),
        ("DB 99", "DB number should be between 0 and 15"),
        ("NOT-DB x", "NOT-DB is not an integer or out of range"),
        ("NOT-IDLE 1", "syntax error"),
        ("NOT-ADDR x NOT-LADDR y foo bar", "syntax error"),
    ] {
        for command in ["LIST", "KILL"] {
            let reply = world.ask(&format!("CLIENT {command} {options}"));
            assert_eq!(reply, format!("-ERR {error}\r\n"), "{command} {options}");
        }
    }
    assert_eq!(world.ask("CLIENT KILL NOT-NAME worker"), ":0\r\n");
    assert_eq!(world.ask("CLIENT KILL ID 9 2 1 LIB-NAME py"), ":1\r\n");
}

#[test]
fn a_pause_holds_commands_and_nothing_else() {
    let mut world = World::new(22, 3, Faults::default());
    world.ask("SET k 1");
    for (command, error) in [
        (
            "CLIENT PAUSE x",
            "-ERR timeout is not an integer or out of range\r\n",
        ),
        ("CLIENT PAUSE -1", "-ERR timeout is negative\r\n"),
        (
            "CLIENT PAUSE 1 FOO",
            "-ERR CLIENT PAUSE mode must be WRITE or ALL\r\n",
        ),
    ] {
        assert_eq!(world.ask(command), error);
    }
    // Longer than a command may take: its deadline starts anew when the pause is over.
    assert_eq!(world.ask("CLIENT PAUSE 20000 WRITE"), "+OK\r\n");
    let began = world.now;
    assert_eq!(world.ask("GET k"), "$1\r\n1\r\n");
    assert!(world.now < began + 100);
    world.send("SET k 2");
    world.send("GET k");
    world.send("PING");
    assert!(world.settle() >= 19_000, "the pause lasts");
    let replies: Vec<String> = world.replies().iter().map(text).collect();
    assert_eq!(replies, ["+OK\r\n", "$1\r\n2\r\n", "+PONG\r\n"]);
    // Another connection ends the pause early.
    assert_eq!(world.ask("CLIENT PAUSE 20000"), "+OK\r\n");
    world.send("GET k");
    for _ in 0..50 {
        world.step();
    }
    assert!(world.replies().is_empty());
    let mut other = common::session(&world.frontend, 2);
    std::mem::swap(&mut world.session, &mut other);
    assert_eq!(world.ask("PING"), "+PONG\r\n");
    assert_eq!(world.ask("CLIENT UNPAUSE"), "+OK\r\n");
    std::mem::swap(&mut world.session, &mut other);
    assert!(world.settle() < 100);
    assert_eq!(world.replies().len(), 1);
    // A transaction that only reads is not held by a pause of writes.
    for line in ["MULTI", "GET k", "CLIENT PAUSE 5000 WRITE"] {
        world.ask(line);
    }
    let began = world.now;
    assert!(world.ask("EXEC").starts_with("*2\r\n$1\r\n2"));
    assert!(world.now < began + 100);
    for line in ["MULTI", "INCR k"] {
        world.ask(line);
    }
    assert_eq!(world.ask("EXEC"), "*1\r\n:3\r\n");
    assert!(world.now >= began + 4_900);
}

#[test]
fn a_pause_of_writes_holds_all_that_may_write() {
    let library = "#!lua name=l\nredis.register_function('rw', function() return 1 end) \
                   redis.register_function{function_name='ro', callback=function() return 1 end, flags={'no-writes'}}";
    let commands: [(&[&[&str]], bool); 14] = [
        (
            &[&["EVAL", "#!lua flags='no-writes'\nreturn 1", "0"]],
            false,
        ),
        (
            &[
                &["MULTI"],
                &["EVAL", "#!lua flags=no-writes\nreturn 1", "0"],
                &["EXEC"],
            ],
            false,
        ),
        (
            &[&["MULTI"], &["FCALL", "ro", "0"], &["GET", "k"], &["EXEC"]],
            false,
        ),
        (
            &[&["MULTI"], &["FCALL", "ro", "0"], &["DEL", "k"], &["EXEC"]],
            true,
        ),
        (&[&["MULTI"], &["EVAL", "return 1", "0"], &["EXEC"]], true),
        (&[&["EVAL", "return 1", "0"]], true),
        (&[&["EVAL_RO", "return 1", "0"]], false),
        (&[&["EVAL", "#!lua flags=no-writes\nreturn 1", "0"]], false),
        (&[&["FCALL", "rw", "0"]], true),
        (&[&["FCALL", "RO", "0"]], false),
        (&[&["FUNCTION", "FLUSH"]], true),
        (&[&["FUNCTION", "LIST"]], false),
        (&[&["XGROUP", "DESTROY", "s", "g"]], true),
        (&[&["MULTI"], &["PUBLISH", "c", "m"], &["EXEC"]], true),
    ];
    for (lines, is_held) in commands {
        let mut world = World::new(23, 3, Faults::default());
        world.send_args(&["FUNCTION", "LOAD", "REPLACE", library]);
        world.settle();
        world.replies();
        world.ask("CLIENT PAUSE 500 WRITE");
        lines.iter().for_each(|line| world.send_args(line));
        assert_eq!(world.settle() > 400, is_held, "{lines:?}");
    }
}

#[test]
fn a_client_that_a_pause_holds_is_blocked() {
    let mut world = World::new(24, 3, Faults::default());
    let mut other = World::new(25, 3, Faults::default());
    other.session = common::session(&world.frontend, 2);
    world.ask("CLIENT PAUSE 500 WRITE");
    world.send("SET k 1");
    world.step();
    assert!(other.ask("INFO clients").contains("blocked_clients:1\r"));
    assert!(other.ask("CLIENT LIST ID 1").contains(" flags=b "));
    assert_eq!(other.ask("CLIENT UNBLOCK 1"), ":0\r\n");
    world.settle();
    assert!(other.ask("INFO clients").contains("blocked_clients:0\r"));
    assert!(other.ask("CLIENT LIST ID 1").contains(" flags=N "));
}

#[test]
fn ids_name_their_store_fit_into_53_bits_and_do_not_repeat_after_a_restart() {
    let ids = |store: u64, unix_us: u64| {
        let frontend = crate::common::frontend(
            Config::default(),
            Arc::default(),
            Arc::new(common::TestNode),
        );
        frontend.clients.begin_ids(StoreId(store), unix_us);
        let open = |_| common::Closed::default().open(&frontend, 0).id;
        let ids: Vec<u64> = (0..100).map(open).collect();
        assert!(ids.is_sorted() && frontend.clients.counts().accepted == 100);
        ids
    };
    let mut all = std::collections::BTreeSet::new();
    // Stores that join have ids from 100,000 on.
    for store in [1, 2, 100_000, 108_192, (1 << 20) - 1, (1 << 40) + 7] {
        for started_us in [1_800_000_000_000_000, 1_800_000_000_020_000, u64::MAX] {
            for id in ids(store, started_us) {
                assert!(
                    id < 1 << 53 && all.insert(id),
                    "{store}, {started_us}: {id}"
                );
            }
        }
    }
}

#[test]
fn replies_are_omitted_when_the_client_says_so() {
    let mut world = World::new(13, 3, Faults::default());
    for command in [
        "CLIENT REPLY OFF",
        "SET k v",
        "PING",
        "CLIENT REPLY ON",
        "CLIENT REPLY SKIP",
        "SET k w",
        "CLIENT REPLY SKIP",
        "RESET",
        "GET k",
        "QUIT",
        "PING",
    ] {
        world.send(command);
    }
    world.settle();
    let replies: Vec<String> = world.replies().iter().map(text).collect();
    assert_eq!(replies, ["+OK\r\n", "$1\r\nw\r\n", "+OK\r\n"]);
    assert!(world.session.is_finished());
}

#[test]
fn clients_are_killed_by_their_age() {
    let mut world = World::new(14, 3, Faults::default());
    let _other = common::session(&world.frontend, 2);
    let age_s = world.now / 1000 + 10;
    let kill = format!("CLIENT KILL MAXAGE {age_s}");
    assert_eq!(world.ask(&kill), ":0\r\n");
    world.now += 11_000;
    assert_eq!(world.ask(&kill), ":1\r\n");
}

#[test]
fn info_has_what_monitoring_tools_read() {
    let mut world = World::new(13, 3, Faults::default());
    world.frontend.sample(1_000);
    world.session.begin_turn(5_000);
    for command in ["SET k v", "GET k", "GET k", "GET", "LPUSH k v"] {
        world.ask(command);
    }
    world.session.end_turn(|| 5_900);
    world.frontend.sample(3_000);
    let info = world.ask("INFO everything");
    for line in [
        "blocked_clients:0",
        "instantaneous_ops_per_sec:2",
        "evicted_keys:0",
        "keyspace_hits:7",
        "keyspace_misses:2",
        "expired_keys:1",
        "expired_subkeys:3",
        "evicted_scripts:0",
        "watching_clients:0",
        "cmdstat_get:calls=2,usec=360,usec_per_call=180.00,rejected_calls=1,failed_calls=0",
        "cmdstat_lpush:calls=1,usec=180,usec_per_call=180.00,rejected_calls=0,failed_calls=1",
    ] {
        assert!(info.contains(&format!("\r\n{line}\r\n")), "{line}: {info}");
    }
    assert_eq!(world.ask("CONFIG RESETSTAT"), "+OK\r\n");
    let info = world.ask("INFO everything");
    for line in ["keyspace_hits:0", "keyspace_misses:0", "expired_keys:0"] {
        assert!(info.contains(&format!("\r\n{line}\r\n")), "{line}: {info}");
    }
    assert!(!info.contains("cmdstat_get:"), "{info}");
    // A table in docs/reference/info.md names each field, or a part of it before `…`.
    let page = include_str!("../../../docs/reference/info.md");
    let names = info.lines().filter_map(|line| line.split_once(':'));
    for (name, _) in names.filter(|(name, _)| !name.starts_with("rangekv_")) {
        let mut groups = ["cmdstat_", "errorstat_", "db"].into_iter();
        let known = groups.find(|group| name.starts_with(group));
        let written = known.map_or(format!("`{name}`"), |group| format!("`{group}…`"));
        assert!(page.contains(&written), "{name}");
    }
}

/// A node that never finishes a node request.
#[derive(Default)]
struct WaitingNode(Mutex<Option<u64>>, Mutex<std::sync::Weak<()>>);

impl NodeServices for WaitingNode {
    fn unix_micros(&self) -> u64 {
        0
    }
    fn info(&self, _: &str, _: &mut Vec<(String, String)>) {}
    fn run(&self, node_request: LocalNodeTask, _: Arc<dyn ReplySink>, token: u64) -> Option<Bytes> {
        if let LocalNodeTask::Wait { waiter, .. } = node_request {
            *self.1.lock() = waiter;
        }
        *self.0.lock() = Some(token);
        None
    }
}

#[test]
fn a_client_in_a_wait_is_blocked() {
    let world = World::new(14, 3, Faults::default());
    let node = Arc::new(WaitingNode::default());
    let frontend = crate::common::frontend(Config::default(), Default::default(), node.clone());
    let frontend = Arc::new(frontend);
    let (mut waiting, mut other) = (common::session(&frontend, 1), common::session(&frontend, 2));
    let words = |line: &str| line.split(' ').map(|w| Bytes::from(w.to_owned())).collect();
    let mut blocked = || {
        other.execute(&mut words("INFO clients"), 0, &*world.fake);
        let info = text(&other.replies().split().freeze());
        let found = info
            .lines()
            .find(|line| line.starts_with("blocked_clients:"));
        found.expect("the field").to_owned()
    };
    assert_eq!(blocked(), "blocked_clients:0");
    waiting.execute(&mut words("WAIT 9 0"), 0, &*world.fake);
    waiting.pump(0, &*world.fake);
    assert_eq!(blocked(), "blocked_clients:1");
    let token = node.0.lock().expect("the node was asked");
    waiting.on_response(token, Ok(Bytes::from(":0\r\n")), 1, &*world.fake);
    waiting.pump(1, &*world.fake);
    assert_eq!(text(&waiting.replies().split().freeze()), ":0\r\n");
    assert_eq!(blocked(), "blocked_clients:0");
}

#[test]
fn client_unblock_ends_a_wait() {
    let node = Arc::new(WaitingNode::default());
    let frontend = Arc::new(crate::common::frontend(
        Config::default(),
        Arc::default(),
        node.clone(),
    ));
    let [mut waiting, mut other] = [1, 2].map(|seed| World {
        session: common::session(&frontend, seed),
        ..World::new(seed, 3, Faults::default())
    });
    for (how, expected) in [("ERROR", "-UNBLOCKED "), ("TIMEOUT", ":2")] {
        waiting.send("WAIT 9 0");
        waiting.step();
        assert_eq!(node.1.lock().strong_count(), 1, "the node request goes on");
        assert_eq!(other.ask(&format!("CLIENT UNBLOCK 1 {how}")), ":1\r\n");
        waiting.step();
        assert_eq!(node.1.lock().strong_count(), 0, "the node request ends");
        let token = node.0.lock().expect("the node was asked");
        let World { session, fake, .. } = &mut waiting;
        session.on_response(token, Ok(":2\r\n".into()), 1, &**fake);
        waiting.settle();
        assert!(text(&waiting.replies()[0]).starts_with(expected), "{how}");
        assert_eq!(other.ask("CLIENT UNBLOCK 1"), ":0\r\n");
    }
}

#[test]
fn a_wait_is_slow_neither_for_its_command_nor_for_those_behind_it() {
    for waits in [
        "BLPOP q 0.05",
        "XREAD BLOCK 50 STREAMS s 0",
        "WAIT 9 0",
        "WAITAOF 1 9 0",
    ] {
        for (set_us, entries) in [(1_000, ":0\r\n"), (20_000, ":1\r\n")] {
            let node = Arc::new(WaitingNode::default());
            let cache = Arc::default();
            let fake = Fake::new(15, 3, Faults::default(), Arc::clone(&cache));
            let frontend = Arc::new(common::frontend(Config::default(), cache, node.clone()));
            let mut world = World {
                session: common::session(&frontend, 1),
                fake,
                frontend,
                now: 0,
            };
            world.send(waits);
            world.send("SET k v");
            world.step();
            world.session.begin_turn(30_000_000);
            if let Some(token) = node.0.lock().take() {
                let World { session, fake, .. } = &mut world;
                session.on_response(token, Ok(":0\r\n".into()), 1, &**fake);
                session.pump(1, &**fake);
            }
            while world.replies().is_empty() {
                assert!(world.now < 1_000, "{waits} has no reply");
                world.step();
                world.session.pump(world.now, &*world.fake);
            }
            world.session.begin_turn(30_000_000 + set_us);
            world.settle();
            assert_eq!(world.replies(), ["+OK\r\n"], "{waits}");
            assert_eq!(world.ask("SLOWLOG LEN"), entries, "{waits}");
        }
    }
}

#[test]
fn usage_is_that_of_the_last_minute_also_of_closed_connections() {
    let mut world = World::new(13, 3, Faults::default());
    let commands = |world: &World| {
        let all = world.frontend.clients.usage().into_iter();
        Vec::from_iter(all.map(|(origin, usage)| (origin.name, usage.commands)))
    };
    for command in ["CLIENT SETNAME shop", "SET k v", "GET k"] {
        world.ask(command);
    }
    world.frontend.sample(10_000);
    assert_eq!(commands(&world), [("shop".into(), 3)]);
    world.ask("GET k");
    world.frontend.clients.close(1);
    (2..=6).for_each(|period| world.frontend.sample(period * 10_000));
    assert_eq!(commands(&world), [("shop".into(), 4)]);
    world.frontend.sample(70_000);
    assert_eq!(commands(&world), [("shop".into(), 1)]);
    world.frontend.sample(80_000);
    assert_eq!(commands(&world), []);
}
