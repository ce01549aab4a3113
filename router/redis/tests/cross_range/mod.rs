//! Commands whose keys lie in several ranges: they answer as if all keys lay in one, and take effect as a whole, whatever
//! happens to leaders, bounds and connections meanwhile.

use crate::common;
use crate::reference::compare;
use crate::reference::grammar;
use crate::reference::streams;

mod bank;
mod batches;
mod misses;
mod round_trips;
mod same;

use common::{Faults, World};
use rangekv_model_redis::layout::keys::{self, Database};

/// A world whose ranges hold a sixteenth of the slots each. `a`, `b`, `c` and `d` lie in different ones.
fn world(seed: u64, faults: Faults) -> World {
    let world = World::new(seed, 3, faults);
    for n in 1..12 {
        world.fake.split_at(&keys::slot_start(n * 1365));
    }
    world.fake.split_at(&Database::new(1).slot_start(0));
    world
}

/// Sends the commands in turn, and checks the replies. Line ends are written as spaces.
fn ask(world: &mut World, commands: &[(&str, &str)]) {
    for (command, expected) in commands {
        let reply = world.ask(command).replace("\r\n", " ");
        assert_eq!(reply.trim_end(), *expected, "{command}");
    }
    rest(world);
}

/// Runs until the lock resolver has nothing to do. Then nothing may be left of any transaction.
fn rest(world: &mut World) {
    let transactions = world.frontend.transactions.clone();
    for _ in 0..20_000 {
        if transactions.lock_resolver.is_empty() {
            return world.fake.assert_no_locks();
        }
        world.step();
    }
    panic!("transactions without an end");
}

#[test]
fn the_whole_keyspace_in_one_step() {
    for mut world in [
        World::new(5, 3, Faults::default()),
        world(5, Faults::default()),
    ] {
        let script = "local n = 0 for _, key in ipairs(redis.call('KEYS',ARGV[1])) do n = n + redis.call('DEL',key) end return n";
        world.send("SELECT 1");
        world.send("SET other 1");
        world.send("SELECT 0");
        world.settle();
        assert_eq!(world.replies().len(), 3);
        ask(
            &mut world,
            &[
                ("MSET a 1 b 2 c 3 d 4 x1 5 x2 6", "+OK"),
                ("MULTI", "+OK"),
                ("DBSIZE", "+QUEUED"),
                ("DEL a", "+QUEUED"),
                ("KEYS [ab]", "+QUEUED"),
                ("DBSIZE", "+QUEUED"),
                ("KEYS [", "+QUEUED"),
                ("EXEC", "*5 :6 :1 *1 $1 b :5 *0"),
            ],
        );
        world.send_args(&["EVAL", script, "0", "x*"]);
        world.settle();
        assert_eq!(world.replies()[0], ":2\r\n");
        ask(
            &mut world,
            &[
                ("MULTI", "+OK"),
                ("FLUSHDB", "+QUEUED"),
                ("SET b 7", "+QUEUED"),
                ("SCAN 0 COUNT 100", "+QUEUED"),
                ("RANDOMKEY", "+QUEUED"),
                ("FLUSHDB now", "+QUEUED"),
                ("EXEC", "*5 +OK +OK *2 $1 0 *1 $1 b $1 b -ERR syntax error"),
                ("KEYS *", "*1 $1 b"),
                ("SELECT 1", "+OK"),
                ("DBSIZE", ":1"),
                ("MULTI", "+OK"),
                ("FLUSHALL", "+QUEUED"),
                ("EXEC", "*1 +OK"),
                ("SELECT 0", "+OK"),
                ("DBSIZE", ":0"),
            ],
        );
    }
}

#[test]
fn several_keys_are_set_at_once() {
    let mut world = world(1, Faults::default());
    ask(
        &mut world,
        &[
            ("MSET a 1 b 2 c 3 a 4", "+OK"),
            ("MGET a b c d", "*4 $1 4 $1 2 $1 3 $-1"),
            ("MSETNX d 1 a 1", ":0"),
            ("MSETNX d 1 e 1", ":1"),
            ("EXISTS a b d d none", ":4"),
            (
                "MSET a 1 b",
                "-ERR wrong number of arguments for 'mset' command",
            ),
            ("DEL a b none", ":2"),
            ("MGET a b c", "*3 $-1 $-1 $1 3"),
        ],
    );
    let (committed, _) = world.fake.attempts();
    assert_eq!(committed, 3);
}

#[test]
fn transactions_have_commands_in_several_ranges() {
    let mut world = world(2, Faults::default());
    ask(
        &mut world,
        &[
            ("MULTI", "+OK"),
            ("SET a 1", "+QUEUED"),
            ("LPUSH b x", "+QUEUED"),
            ("INCR a", "+QUEUED"),
            ("PING", "+QUEUED"),
            ("INCR b", "+QUEUED"),
            ("MGET a c", "+QUEUED"),
            (
                "EXEC",
                "*6 +OK :1 :2 +PONG -WRONGTYPE Operation against a key holding the wrong kind of value \
                 *2 $1 2 $-1",
            ),
            ("WATCH a b", "+OK"),
            ("SET b 1", "+OK"),
            ("MULTI", "+OK"),
            ("SET c 1", "+QUEUED"),
            ("EXEC", "*-1"),
            ("GET c", "$-1"),
            ("WATCH a b", "+OK"),
            ("MULTI", "+OK"),
            ("SET c 1", "+QUEUED"),
            ("MSETNX c 1 d 1", "+QUEUED"),
            ("RENAME a d", "+QUEUED"),
            ("GET d", "+QUEUED"),
            ("EXISTS a b c d", "+QUEUED"),
            ("EXEC", "*5 +OK :0 +OK $1 2 :3"),
            ("MULTI", "+OK"),
            ("GET b", "+QUEUED"),
            ("GET c", "+QUEUED"),
            ("EXEC", "*2 $1 1 $1 1"),
        ],
    );
}

#[test]
fn a_pipeline_stays_in_order() {
    let mut world = world(3, Faults::default());
    for line in [
        "SET a 0",
        "MSET a 1 b 1",
        "INCR a",
        "GET b",
        "MGET a b",
        "RENAME a c",
        "GET a",
        "GET c",
        "DEL b c",
        "MGET a b c",
    ] {
        world.send(line);
    }
    world.settle();
    let replies = world.replies().concat();
    let expected = "+OK +OK :2 $1 1 *2 $1 2 $1 1 +OK $-1 $1 2 :2 *3 $-1 $-1 $-1 ";
    assert_eq!(
        String::from_utf8_lossy(&replies).replace("\r\n", " "),
        expected
    );
    rest(&mut world);
}

#[test]
fn nothing_overtakes_a_transaction_that_sorts_by_keys_of_other_ranges() {
    let mut world = world(5, Faults::default());
    let made = [("RPUSH l 1 2 3", ":3"), ("MSET w1 3 w2 2 w3 1", "+OK")];
    ask(&mut world, &made);
    for line in ["MULTI", "SORT l BY w*", "SET {l}x 1", "EXEC", "SET {l}x 2"] {
        world.send(line);
    }
    world.settle();
    let replies = world.replies().concat();
    assert_eq!(
        String::from_utf8_lossy(&replies).replace("\r\n", " "),
        "+OK +QUEUED +QUEUED *2 *3 $1 3 $1 2 $1 1 +OK +OK "
    );
    ask(&mut world, &[("GET {l}x", "$1 2")]);
}

#[test]
fn a_command_whose_range_is_split_waits_for_none_behind_it() {
    for (behind, reply) in [("MSET a 1 b 1", "+OK\r\n"), ("SORT l BY {l}w*", "*0\r\n")] {
        let mut world = world(4, Faults::default());
        let slot = |name: &String| keys::slot(name.as_bytes());
        let mut names: Vec<String> = (0..100).map(|n| format!("k{n}")).collect();
        names.retain(|name| slot(name) < 1365);
        names.sort_by_key(slot);
        let (first, last) = (&names[0], &names[names.len() - 1]);
        // Another store leads their range, so that a command travels.
        world.fake.transfer(0, 2);
        ask(&mut world, &[(&format!("MSET {first} 1 {last} 2"), "+OK")]);
        world.send(&format!("MGET {first} {last}"));
        world.send(behind);
        world.fake.split_at(&keys::slot_start(slot(last)));
        world.settle();
        let replies = world.replies().concat();
        let expected = format!("*2\r\n$1\r\n1\r\n$1\r\n2\r\n{reply}");
        assert_eq!(replies, expected.as_bytes());
        rest(&mut world);
    }
}
