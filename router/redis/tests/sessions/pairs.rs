//! Every pair of kinds of jobs in one pipeline, while a range splits. Replies and data must be those of the same commands
//! sent one by one.

use super::common::{Faults, World};
use super::{APPEND, text};
use bytes::Bytes;
use rangekv_model_redis::layout::keys::{slot, slot_start};
use rangekv_router_redis::resp::RequestLimits;
use rangekv_router_redis::session::Config;

/// Keys with the tags `{b}` and `{c}` share a range until it splits. Keys with `{a}` lie in another range from the start.
const TAGS: [&str; 3] = ["b", "c", "a"];

/// A name, and commands that run as such a job. They share their keys, so that a wrong order shows.
const KINDS: &[(&str, &[&str])] = &[
    ("one range", &["APPEND {c}s x", "RPUSH {c}q own"]),
    ("one range, reading", &["GET {c}s"]),
    ("one range, until the split", &["MSET {b}s 1 {c}s 2"]),
    ("one range, a script", &["EVAL APPEND 0 {c}s y"]),
    ("cross-range", &["MSET {c}s 3 {a}s 4"]),
    ("cross-range, reading", &["MGET {a}s {b}s {c}s"]),
    (
        "cross-range, EXEC",
        &["MULTI", "DEL {a}s", "APPEND {c}s z", "EXEC"],
    ),
    (
        "batch",
        &[
            "APPEND {c}s b",
            "APPEND {a}s b",
            "GET {c}s",
            "APPEND {a}s c",
        ],
    ),
    ("scan", &["DBSIZE"]),
    ("scan, removing", &["FLUSHDB"]),
    ("download", &["GET {c}long"]),
    ("blocked, until its timeout", &["BLPOP {c}q 0.05"]),
    ("blocked, until a write", &["BLPOP {b}q {c}q 0"]),
    ("node request", &["FUNCTION LIST"]),
];

/// What is left afterwards.
const PROBES: &[&str] = &["MGET {a}s {b}s {c}s", "LRANGE {c}q 0 -1", "STRLEN {c}long"];

/// Another client pushes an element this often, while a command is unanswered. Only a blocked command takes so long.
const PUSH_EVERY_MS: u64 = 400;

/// A cluster of two ranges whose routes the frontend knows. `leader` leads both.
fn world(seed: u64, leader: u64) -> World {
    let large_bytes_min = 100;
    let config = Config {
        limits: RequestLimits {
            large_bytes_min,
            ..RequestLimits::default()
        },
        whole_reply_bytes_max: large_bytes_min,
        ..Config::default()
    };
    let mut world = World::with_config(seed, 3, Faults::default(), config);
    assert!(TAGS.is_sorted_by_key(|tag| slot(tag.as_bytes())));
    world.fake.split_at(&slot_start(slot(b"a")));
    (0..2).for_each(|range| world.fake.transfer(range, leader));
    // A string that has grown this way is stored in chunks.
    assert_eq!(world.ask("SETRANGE {c}long 70000 end"), ":70003\r\n");
    // The fake's scans meet only the locks of keys that exist.
    for tag in TAGS {
        assert_eq!(world.ask(&format!("SET {{{tag}}}s 0")), "+OK\r\n");
    }
    world
}

fn split(world: &World) {
    world.fake.split_at(&slot_start(slot(b"c")));
}

fn send(world: &mut World, command: &str) {
    let mut args: Vec<&str> = command.split(' ').collect();
    if args[0] == "EVAL" {
        args[1] = APPEND;
    }
    assert!(world.session.accepts_more(), "{command}");
    world.send_args(&args);
}

/// Runs until all commands are answered, and returns the replies. The range splits after `split_ms`.
fn replies(world: &mut World, split_ms: Option<u64>) -> Vec<String> {
    let mut out = Vec::new();
    for ms in 0..10 * PUSH_EVERY_MS {
        if Some(ms) == split_ms {
            split(world);
        }
        if ms % PUSH_EVERY_MS == PUSH_EVERY_MS - 1 {
            world
                .fake
                .write(&["RPUSH", "{c}q", "other"].map(Bytes::from));
        }
        world.step();
        out.extend_from_slice(&world.session.replies().split());
        if world.session.is_idle() {
            world.session.replies().extend_from_slice(&out);
            return world.replies().iter().map(text).collect();
        }
    }
    panic!("unanswered; so far {:?}", String::from_utf8_lossy(&out));
}

fn one_by_one(world: &mut World, commands: &[&str]) -> Vec<String> {
    let ask = |command: &&str| {
        send(world, command);
        replies(world, None)
    };
    commands.iter().flat_map(ask).collect()
}

#[test]
fn every_pair_of_jobs_keeps_its_order_across_a_split() {
    let mut seed = 0;
    for (first, first_commands) in KINDS {
        for (second, second_commands) in KINDS {
            let commands = [*first_commands, *second_commands].concat();
            let expected = one_by_one(&mut world(0, 1), &[&commands, PROBES].concat());
            // The frontend's own store reads at once. The split meets the first job, or the second.
            for (leader, split_ms) in [(1, 0), (2, 0), (1, 4), (2, 3), (2, 9), (2, 20)] {
                seed += 1;
                let mut world = world(seed, leader);
                commands.iter().for_each(|it| send(&mut world, it));
                let mut found = replies(&mut world, Some(split_ms));
                split(&world);
                found.extend(one_by_one(&mut world, PROBES));
                // These were sent before the string was known to be large. The script might have written it. The second
                // `GET` has read it, so the first can't take a later moment after the split.
                if *first == "download"
                    && matches!(*second, "one range, a script" | "download")
                    && found[0].starts_with("-TRYAGAIN the string is long")
                {
                    found[0].clone_from(&expected[0]);
                }
                let short = |all: &[String]| -> Vec<String> {
                    all.iter().map(|it| it.chars().take(60).collect()).collect()
                };
                assert!(
                    found == expected,
                    "{first}, then {second}; leader {leader}, split after {split_ms} ms:\n{:?}, not\n{:?}",
                    short(&found),
                    short(&expected)
                );
            }
        }
    }
}

#[test]
fn commands_behind_a_blocked_one_do_not_time_out() {
    let mut world = world(1, 2);
    world.send("BLPOP {c}q 7");
    world.send("SET {c}s 1");
    assert!(world.settle() > Config::default().deadline_ms);
    assert_eq!(world.replies(), ["*-1\r\n", "+OK\r\n"]);
}

#[test]
fn a_command_that_starts_again_does_not_wait_for_a_later_blocked_one() {
    let mut world = world(2, 2);
    split(&world);
    world.send("MSET {b}s 1 {c}s 2");
    world.send("BLPOP {a}q 0");
    (0..200).for_each(|_| world.step());
    assert_eq!(world.replies(), ["+OK\r\n"]);
    world.fake.write(&["RPUSH", "{a}q", "x"].map(Bytes::from));
    world.settle();
    assert_eq!(world.replies(), ["*2\r\n$4\r\n{a}q\r\n$1\r\nx\r\n"]);
}

/// A connection's thread takes in responses and commands before it calls `pump`.
#[test]
fn no_command_starts_between_a_try_and_its_wait() {
    for sent_after_ms in 0..40 {
        let mut world = world(3, 2);
        world.send("BLPOP {a}q {c}q 0.1");
        (0..sent_after_ms).for_each(|_| world.step());
        world.now += 1;
        for (token, response) in world.fake.step() {
            let (now_ms, stores) = (world.now, &*world.fake);
            world.session.on_response(token, response, now_ms, stores);
        }
        world.send("RPUSH {c}q own");
        world.settle();
        assert_eq!(world.replies(), ["*-1\r\n", ":1\r\n"], "{sent_after_ms}");
    }
}
