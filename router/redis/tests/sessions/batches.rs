//! Pipelines keep their order, and what that costs in transactions.

use super::common::{Faults, World};
use super::text;
use rangekv_model_redis::layout::keys::slot_start;
use rangekv_proto::RequestError;
use rangekv_router::txn::run::TOKENS;
use std::sync::atomic::Ordering::Relaxed;

/// Increments its declared key.
const INCR: &str = "return redis.call('incr', KEYS[1])";

/// So many ranges, whose routes the frontend knows.
fn world(ranges: u16) -> World {
    let mut world = World::new(1, 3, Faults::default());
    (1..ranges).for_each(|n| world.fake.split_at(&slot_start(16_384 / ranges * n)));
    assert_eq!(world.ask("DBSIZE"), ":0\r\n");
    world
}

fn replies(world: &mut World) -> Vec<String> {
    world.settle();
    // The commits arrive.
    (0..50).for_each(|_| world.step());
    world.replies().iter().map(text).collect()
}

#[test]
fn a_pipeline_over_many_ranges_is_one_transaction_and_its_reads_are_none() {
    let mut world = world(16);
    (0..200).for_each(|n| world.send(&format!("INCRBY k{n} {n}")));
    let expected: Vec<String> = (0..200).map(|n| format!(":{n}\r\n")).collect();
    assert_eq!(replies(&mut world), expected);
    assert_eq!(world.fake.attempts(), (1, 0));
    (0..200).for_each(|n| world.send(&format!("EXISTS k{n}")));
    assert_eq!(replies(&mut world), [":1\r\n"; 200]);
    assert_eq!(world.fake.attempts(), (1, 0));
}

#[test]
fn scripts_do_not_hold_their_pipeline() {
    for (ranges, transactions) in [(1, 0), (16, 1)] {
        let mut world = world(ranges);
        (0..100).for_each(|n| world.send_args(&["EVAL", INCR, "1", &format!("k{n}")]));
        world.session.pump(world.now, &*world.fake);
        if ranges == 1 {
            assert_eq!(world.fake.under_way(), 100);
        }
        assert_eq!(replies(&mut world), [":1\r\n"; 100]);
        assert_eq!(world.fake.attempts(), (transactions, 0));
    }
}

#[test]
fn members_fail_alone() {
    let mut world = world(16);
    for line in [
        "SET a text",
        "INCR b",
        "INCR a",
        "LPUSH b x",
        "RENAME c d",
        "RENAME b d",
        "INCR d",
    ] {
        world.send(line);
    }
    let replies = replies(&mut world);
    let starts = [
        "+OK",
        ":1",
        "-ERR value is not",
        "-WRONGTYPE",
        "-ERR no such key",
        "+OK",
        ":2",
    ];
    assert_eq!(replies.len(), starts.len());
    assert!(
        replies
            .iter()
            .zip(starts)
            .all(|(reply, start)| reply.starts_with(start)),
        "{replies:?}"
    );
}

#[test]
fn a_script_that_reaches_into_another_range_keeps_its_place_and_runs_once() {
    let both = "redis.call('incr', KEYS[1]) return redis.call('incr', 'b')";
    // In one range with the commands behind it, and in a batch.
    for others in [["INCR {a}1", "INCR {a}2"], ["INCR c", "INCR d"]] {
        let mut world = world(16);
        for _ in 0..3 {
            world.send_args(&["EVAL", both, "1", "a"]);
            world.send("INCR a");
            others.iter().for_each(|line| world.send(line));
        }
        let expected = (1..=3)
            .flat_map(|n| [n, 2 * n, n, n])
            .map(|n| format!(":{n}\r\n"));
        assert_eq!(replies(&mut world), expected.collect::<Vec<_>>());
    }
}

#[test]
fn a_pipeline_fails_within_one_deadline_if_no_range_answers() {
    let mut world = world(16);
    world.fake.set_down(true);
    (0..500).for_each(|n| world.send(&format!("SET k{n} 1")));
    assert!(world.settle() < 2 * world.frontend.config.deadline_ms);
    let replies = replies(&mut world);
    assert!(replies.len() == 500 && replies.iter().all(|it| it.starts_with("-CLUSTERDOWN")));
}

#[test]
fn a_leader_that_is_at_work_does_not_extend_the_timeout_of_a_wait() {
    for command in ["BLPOP a 0.2", "XREAD BLOCK 200 STREAMS a 0-0"] {
        let mut world = world(1);
        world.send(command);
        let late_ms = world.now + 300;
        world.step();
        while !world.session.is_idle() {
            say_at_work(&mut world);
            world.step();
            assert!(world.now < late_ms, "{command} waits on");
        }
        assert_eq!(replies(&mut world), ["*-1\r\n"]);
    }
}

/// Each try takes longer than the deadline, and the first two find that a key has changed meanwhile.
#[test]
fn a_slow_read_of_keys_that_keep_changing_gets_as_far_as_locking_them() {
    let mut world = world(16);
    assert_eq!(world.ask("MSET a 1 b 2"), "+OK\r\n");
    (0..1_000).for_each(|_| world.step());
    let repeated = |world: &World| {
        world
            .frontend
            .transactions
            .metrics
            .reads_repeated
            .load(Relaxed)
    };
    world.send("MGET a b");
    world.session.pump(world.now, &*world.fake);
    for (spoiled, seconds) in [(0, 20), (1, 10)] {
        for _ in 0..seconds {
            world.now += 1_000;
            say_at_work(&mut world);
        }
        while repeated(&world) == spoiled {
            assert!(!world.session.is_idle(), "the write was not noticed");
            world.fake.write(&["SET", "a", "1"].map(Into::into));
            world.fake.write(&["SET", "b", "2"].map(Into::into));
            world.step();
        }
    }
    world.settle();
    assert_eq!(replies(&mut world), ["*2\r\n$1\r\n1\r\n$1\r\n2\r\n"]);
}

/// Tells the session that the leaders are at work on all requests of its transactions. They have some of these tokens.
fn say_at_work(world: &mut World) {
    for token in TOKENS..TOKENS + 300 {
        let at_work = Err(RequestError::AtWork);
        (world.session).on_response(token, at_work, world.now, &*world.fake);
    }
}

#[test]
fn a_pop_locks_nothing_to_find_its_keys_empty() {
    let mut world = world(16);
    assert_eq!(world.ask("BRPOP a b c d 0.05"), "*-1\r\n");
    assert_eq!(world.ask("LMPOP 3 a b c LEFT"), "*-1\r\n");
    assert_eq!(world.fake.attempts(), (0, 0));
    world.ask("RPUSH c job");
    assert_eq!(
        world.ask("BRPOP a b c d 0"),
        "*2\r\n$1\r\nc\r\n$3\r\njob\r\n"
    );
}

#[test]
fn a_pop_behind_a_push_to_its_key_is_no_member_of_a_batch() {
    // With the pop, the commands behind it go to a second batch.
    for (pop, transactions) in [("LPOP other", 1), ("LPOP q", 2), ("RPOPLPUSH q q", 2)] {
        let mut world = world(16);
        let sets = |world: &mut World| (0..9).for_each(|n| world.send(&format!("SET k{n} 1")));
        sets(&mut world);
        world.send("RPUSH q x");
        world.send(pop);
        sets(&mut world);
        assert_eq!(replies(&mut world).len(), 20);
        assert_eq!(world.fake.attempts(), (transactions, 0), "{pop}");
    }
}
