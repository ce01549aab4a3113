//! One connection to a cluster whose ranges split, merge, move and change leaders, and whose stores
//! are busy, lose answers or never give them.

mod batches;
mod blocking;
use crate::common;
mod databases;
mod keyspace;
mod pairs;
mod ranges;
mod rate_limits;
mod scripts;
mod server;
mod single;
mod streams;
mod typed;
mod users;
mod wait_queue;

use bytes::Bytes;
use common::{Faults, Rng, World};
use rangekv_router_redis::session::Config;
use std::collections::BTreeMap;

fn text(reply: &Bytes) -> String {
    String::from_utf8_lossy(reply).into_owned()
}

/// A script that does not name its key.
const APPEND: &str = "return redis.call('append', ARGV[1], ARGV[2])";

/// The outcome of an append to a key.
#[derive(Clone, Copy, PartialEq, Debug)]
enum CommandOutcome {
    Done,
    NotDone,
    Unknown,
}

/// Checks that `value` can result from appends with these outcomes, in their order.
fn check_value(seed: u64, key: &str, value: &str, history: &[(u64, CommandOutcome)]) {
    let mut seen = value
        .split_terminator(';')
        .map(|n| n.parse::<u64>().unwrap())
        .peekable();
    for (number, outcome) in history {
        let there = seen.next_if_eq(number).is_some();
        match outcome {
            CommandOutcome::Done => assert!(
                there,
                "seed {seed}: {key} lost {number}: {value} {history:?}"
            ),
            CommandOutcome::NotDone => {
                assert!(!there, "seed {seed}: {key} has {number}, which was refused")
            }
            CommandOutcome::Unknown => {}
        }
    }
    let rest: Vec<u64> = seen.collect();
    assert!(
        rest.is_empty(),
        "seed {seed}: {key} = {value}: {rest:?} out of order in {history:?}"
    );
}

fn outcome(reply: &str) -> CommandOutcome {
    match reply {
        r if r.starts_with(':') => CommandOutcome::Done,
        r if r.starts_with("-UNKNOWN ") => CommandOutcome::Unknown,
        r if r.starts_with("-CLUSTERDOWN ") || r.starts_with("-TRYAGAIN ") => {
            CommandOutcome::NotDone
        }
        other => panic!("{other}"),
    }
}

fn value_of(reply: &Bytes) -> Option<String> {
    let bulk = rangekv_router_redis::reply::bulk(reply)?;
    Some(bulk.map(|b| text(&b)).unwrap_or_default())
}

fn pipelines(seed: u64, faults: Faults) -> (u64, u64) {
    let mut rng = Rng::new(seed ^ 0xabcd);
    let mut world = World::new(seed, 5, faults);
    let keys: Vec<String> = (0..8).map(|n| format!("key{n}")).collect();
    let mut histories: BTreeMap<String, Vec<(u64, CommandOutcome)>> = BTreeMap::new();
    let mut number = 0;
    let (mut done, mut all) = (0, 0);
    for _ in 0..40 {
        let mut typed: Vec<(String, u64, Vec<String>)> = Vec::new();
        for _ in 0..rng.below(30) + 1 {
            let key = keys[rng.below(8) as usize].clone();
            match rng.below(10) {
                0..=4 => {
                    number += 1;
                    if rng.chance(200) {
                        world.send_args(&["EVAL", APPEND, "0", &key, &format!("{number};")]);
                    } else {
                        world.send(&format!("APPEND {key} {number};"));
                    }
                    typed.push(("append".into(), number, vec![key]));
                }
                5..=7 => {
                    world.send(&format!("GET {key}"));
                    typed.push(("get".into(), 0, vec![key]));
                }
                8 => {
                    let some: Vec<String> = keys[..rng.below(8) as usize + 1].to_vec();
                    world.send(&format!("MGET {}", some.join(" ")));
                    typed.push(("mget".into(), 0, some));
                }
                _ => {
                    world.send("PING");
                    typed.push(("ping".into(), 0, Vec::new()));
                }
            }
            if rng.chance(200) {
                world.step();
            }
        }
        let mut replies = world.replies();
        world.settle();
        replies.extend(world.replies());
        assert_eq!(
            replies.len(),
            typed.len(),
            "seed {seed}: one reply per command"
        );
        for ((command, number, keys), reply) in typed.iter().zip(&replies) {
            let line = text(reply);
            match command.as_str() {
                "ping" => assert_eq!(line, "+PONG\r\n", "seed {seed}"),
                "append" => {
                    if std::env::var("RANGEKV_ROUTER_TRACE").is_ok() && !line.starts_with(':') {
                        eprintln!("{line}");
                    }
                    let outcome = outcome(&line);
                    all += 1;
                    done += u64::from(outcome == CommandOutcome::Done);
                    histories
                        .entry(keys[0].clone())
                        .or_default()
                        .push((*number, outcome));
                }
                "get" => match value_of(reply) {
                    Some(value) => {
                        let history = histories.get(&keys[0]).map_or(&[][..], |h| &h[..]);
                        check_value(seed, &keys[0], &value, history);
                    }
                    None => assert_eq!(
                        outcome(&line),
                        CommandOutcome::NotDone,
                        "seed {seed}: {line}"
                    ),
                },
                _ => match rangekv_router_redis::reply::array(reply) {
                    Some(values) => {
                        for (key, value) in keys.iter().zip(values) {
                            let history = histories.get(key).map_or(&[][..], |h| &h[..]);
                            check_value(seed, key, &value_of(&value).unwrap(), history);
                        }
                    }
                    None => assert_eq!(
                        outcome(&line),
                        CommandOutcome::NotDone,
                        "seed {seed}: {line}"
                    ),
                },
            }
        }
    }
    (done, all)
}

fn seeds() -> u64 {
    std::env::var("RANGEKV_ROUTER_SEEDS")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(60)
}

#[test]
fn without_faults_everything_is_done() {
    let (done, all) = pipelines(1, Faults::default());
    assert_eq!(done, all);
}

#[test]
fn leaders_and_bounds_that_change_lose_nothing() {
    let faults = Faults {
        transfer: 10,
        split: 20,
        merge: 15,
        moves: 10,
        no_leader: 100,
        ..Faults::default()
    };
    for seed in 0..seeds() {
        let (done, all) = pipelines(seed, faults);
        // A leader that is not ready for the first of two requests may be ready for the second.
        assert!(
            done + all / 20 >= all,
            "seed {seed}: {done} of {all}; only delays were injected"
        );
    }
}

#[test]
fn under_all_faults_order_and_outcomes_hold() {
    let faults = Faults {
        busy: 20,
        lost: 10,
        hang: 2,
        transfer: 10,
        split: 20,
        merge: 15,
        moves: 10,
        no_leader: 100,
        ..Faults::default()
    };
    let (mut done, mut all) = (0, 0);
    for seed in 0..seeds() {
        let (d, a) = pipelines(seed, faults);
        done += d;
        all += a;
    }
    assert!(done * 10 > all * 6, "{done} of {all} appends done");
}

#[test]
fn without_a_leader_commands_fail_in_time_and_work_again_after() {
    let mut world = World::new(10, 3, Faults::default());
    assert_eq!(world.ask("SET k v"), "+OK\r\n");
    world.fake.set_down(true);
    let failing = [
        "SET k w",
        "GET k",
        "MGET k j",
        "DBSIZE",
        "FLUSHALL",
        "INFO keyspace",
    ];
    for command in failing.into_iter().chain(["INFO", "PING"]) {
        world.send(command);
    }
    let took = world.settle();
    let replies: Vec<String> = world.replies().iter().map(text).collect();
    for reply in &replies[..6] {
        assert!(reply.starts_with("-CLUSTERDOWN "), "{reply}");
    }
    // Clients request INFO when they connect. So it answers soon, with the sections that it has.
    assert!(replies[6].ends_with("# Keyspace\r\n\r\n"), "{}", replies[6]);
    assert_eq!(replies[7], "+PONG\r\n");
    assert!((4_000..=20_700).contains(&took), "{took} ms");
    world.send("SET k w");
    assert!(world.settle() <= 5_000);
    world.replies();
    world.send("SET k x");
    for _ in 0..1_000 {
        world.step();
    }
    world.fake.set_down(false);
    assert!(world.settle() <= 300);
    assert_eq!(text(&world.replies()[0]), "+OK\r\n");
    assert_eq!(world.ask("GET k"), "$1\r\nx\r\n");
}

#[test]
fn reads_are_local_unless_something_is_under_way() {
    let mut world = World::new(11, 3, Faults::default());
    world.ask("SET k v");
    for _ in 0..10 {
        assert_eq!(world.ask("GET k"), "$1\r\nv\r\n");
    }
    assert_eq!(world.fake.local_reads(), 10);
    world.send("SET k w");
    world.send("GET k");
    world.settle();
    assert_eq!(text(&world.replies()[1]), "$1\r\nw\r\n");
    assert_eq!(world.fake.local_reads(), 10);
}

/// Takes in as many of this command as the session accepts, and has all answered.
fn fill_window(world: &mut World, command: &str) -> usize {
    let mut asked = 0;
    while world.session.accepts_more() {
        world.send(command);
        asked += 1;
    }
    world.settle();
    assert_eq!(world.replies().len(), asked);
    asked
}

#[test]
fn replies_that_are_on_their_way_are_bounded_in_bytes() {
    const BYTES: usize = 60_000;
    let mut world = World::new(1, 3, Faults::default());
    world.ask(&format!("SET long {}", "x".repeat(BYTES)));
    let window = Config::default();
    for _ in 0..3 {
        // GETEX may write, so the leader's worker answers it.
        let asked = fill_window(&mut world, "GETEX long");
        let bytes = asked * BYTES;
        assert!(
            asked > 10 && bytes <= window.window_bytes + BYTES,
            "{asked}"
        );
    }
    world.ask("SET short x");
    for _ in 0..3 {
        world.ask("STRLEN short");
        world.ask("APPEND short x");
    }
    assert_eq!(
        fill_window(&mut world, "APPEND short x"),
        window.window_commands
    );
}
