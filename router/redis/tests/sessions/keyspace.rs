//! Commands over the whole keyspace, and scans.

use super::common::{Faults, World};
use super::{seeds, text, value_of};
use rangekv_model_redis::layout::keys::Database;

#[test]
fn keyspace_commands_are_complete_while_ranges_change() {
    let faults = Faults {
        transfer: 10,
        split: 40,
        merge: 40,
        moves: 10,
        no_leader: 100,
        busy: 3,
        ..Faults::default()
    };
    for seed in 0..seeds() / 2 {
        let mut world = World::new(seed, 5, faults);
        world.fake.split_at(&Database::new(3).slot_start(8_000));
        let keys: Vec<String> = (0..300).map(|n| format!("k:{n}")).collect();
        for key in &keys {
            let done = (0..20).any(|_| world.ask(&format!("SET {key} v")) == "+OK\r\n");
            assert!(done, "seed {seed}: SET {key} was refused 20 times");
        }
        world.ask("SELECT 3");
        assert_eq!(world.ask("HSETEX other EX 9000 FIELDS 1 f v"), ":1\r\n");
        world.ask("SELECT 0");
        assert_eq!(world.ask("DBSIZE"), ":300\r\n", "seed {seed}");
        let expires = |world: &mut World| world.ask("EXPIRE k:0 1000") == ":1\r\n";
        assert!((0..20).any(|_| expires(&mut world)), "seed {seed}");
        world.send("INFO keyspace");
        world.settle();
        let info = value_of(&world.replies()[0]).expect("a string");
        let lines: Vec<&str> = info.lines().collect();
        let first = "db0:keys=300,expires=1,avg_ttl=";
        assert!(lines[1].starts_with(first), "seed {seed}: {info}");
        assert_eq!(
            lines[2..],
            ["db3:keys=1,expires=0,avg_ttl=0,subexpiry=1"],
            "seed {seed}"
        );
        world.send("KEYS *");
        world.settle();
        let replies = world.replies();
        let mut found: Vec<String> = rangekv_router_redis::reply::array(&replies[0])
            .unwrap()
            .iter()
            .map(|k| value_of(k).unwrap())
            .collect();
        found.sort();
        let mut expected = keys.clone();
        expected.sort();
        assert_eq!(found, expected, "seed {seed}");
        assert_eq!(scan(&mut world, "COUNT 20", 0), expected, "seed {seed}");
        assert!(world.ask("RANDOMKEY").contains("k:"), "seed {seed}");
        // In a pipeline, FLUSHDB removes what was written before it, and nothing that is written
        // after it.
        for command in ["SET k:x 1", "FLUSHDB", "SET k:y 1", "DBSIZE", "PING"] {
            world.send(command);
        }
        world.settle();
        let replies: Vec<String> = world.replies().iter().map(text).collect();
        assert_eq!(
            replies[1..],
            ["+OK\r\n", "+OK\r\n", ":1\r\n", "+PONG\r\n"],
            "seed {seed}"
        );
        world.ask("SELECT 3");
        assert_eq!(world.ask("DBSIZE"), ":1\r\n", "seed {seed}");
        assert_eq!(world.ask("FLUSHALL"), "+OK\r\n");
        assert_eq!(world.ask("RANDOMKEY"), "$-1\r\n");
    }
}

#[test]
fn many_ranges_are_flushed_at_a_time_even_if_they_merge() {
    for (command, merges) in [("FLUSHALL", 0), ("FLUSHDB", 0), ("FLUSHDB", 40)] {
        let mut world = World::new(3, 3, Faults::default());
        for slot in (1..100).map(|n| n * 150) {
            let key = rangekv_model_redis::layout::keys::slot_start(slot);
            world.fake.split_at(&key);
        }
        (0..500).for_each(|n| _ = world.ask(&format!("SET k:{n} v")));
        assert_eq!(world.ask("DBSIZE"), ":500\r\n");
        world.send(command);
        world.session.pump(world.now, &*world.fake);
        assert_eq!(world.fake.under_way(), 64, "{command}");
        (0..merges).for_each(|n| world.fake.merge(n));
        world.settle();
        assert_eq!(world.replies(), ["+OK\r\n"], "{command}");
        assert_eq!(world.ask("DBSIZE"), ":0\r\n", "{command}");
    }
}

#[test]
fn an_empty_pattern_matches_only_the_empty_key() {
    let mut world = World::new(5, 3, Faults::default());
    for key in ["", "[", "a"] {
        assert_eq!(world.ask(&format!("SET {key} 1")), "+OK\r\n");
    }
    // The commands below end with an empty argument.
    assert_eq!(world.ask("KEYS "), "*1\r\n$0\r\n\r\n");
    assert_eq!(scan(&mut world, "COUNT 20 MATCH ", 0), [""]);
    assert_eq!(world.ask("KEYS ["), "*0\r\n");
    assert_eq!(scan(&mut world, "MATCH [", 0), [""; 0]);
    assert_eq!(scan(&mut world, "MATCH *", 0), ["", "[", "a"]);
}

/// Scans to the end. Returns the keys found, sorted. Adds and deletes `churn` other keys after each
/// call.
fn scan(world: &mut World, options: &str, churn: u64) -> Vec<String> {
    let mut cursor = "0".to_owned();
    let mut found = Vec::new();
    for call in 0.. {
        assert!(call < 100_000, "the scan does not end");
        world.send(&format!("SCAN {cursor} {options}"));
        world.settle();
        let replies = world.replies();
        let parts = rangekv_router_redis::reply::array(&replies[0]).unwrap_or_else(|| {
            panic!("{}", text(&replies[0]));
        });
        cursor = value_of(&parts[0]).unwrap();
        for key in rangekv_router_redis::reply::array(&parts[1]).unwrap() {
            found.push(value_of(&key).unwrap());
        }
        for n in 0..churn {
            world.ask(&format!("SET churn{n}:{call} 1"));
            world.ask(&format!("DEL churn{n}:{}", call - 1));
        }
        if cursor == "0" {
            break;
        }
        // Clients in JavaScript read a cursor as a floating-point number.
        assert!(
            (1..1 << 53).contains(&cursor.parse::<u64>().unwrap()),
            "{cursor}"
        );
    }
    found.retain(|key| !key.starts_with("churn"));
    found.sort();
    found
}

#[test]
fn a_scan_returns_what_stays_while_other_keys_come_and_go() {
    let mut world = World::new(7, 3, Faults::default());
    let mut expected: Vec<String> = (0..500).map(|n| format!("k:{n}")).collect();
    expected.sort();
    for key in &expected {
        world.ask(&format!("SET {key} v"));
    }
    assert_eq!(scan(&mut world, "COUNT 7", 2), expected);
    assert_eq!(scan(&mut world, "MATCH k:1?", 0).len(), 10);
    assert_eq!(scan(&mut world, "TYPE hash", 0).len(), 0);
    assert_eq!(scan(&mut world, "COUNT 100000 TYPE string", 0), expected);
}

#[test]
fn random_keys_differ_under_one_tag_and_are_found_among_expired_ones() {
    let mut world = World::new(8, 3, Faults::default());
    for n in 0..500 {
        world.ask(&format!("MSET {{app}}:job:{n} v {{app}}:user:{n} v"));
    }
    // Only a write changes the seed of these ranges.
    let mut draw = |_| ["SET {app}:job:0 v", "RANDOMKEY"].map(|it| world.ask(it));
    let found = std::collections::BTreeSet::from_iter((0..1_000).map(&mut draw));
    assert!(found.len() > 500, "{}", found.len());
    world.ask("FLUSHALL");
    for n in 0..10_000 {
        world.ask(&format!("SET brief{n} v PX 100000000"));
    }
    world.ask("SET living v");
    world.fake.set_clock(|_| 1 << 50);
    assert_eq!(world.ask("RANDOMKEY"), "$6\r\nliving\r\n");
}

#[test]
fn a_scan_goes_through_a_slot_of_many_keys() {
    let mut world = World::new(8, 3, Faults::default());
    let mut expected: Vec<String> = (0..9_000).map(|n| format!("{{t}}{n}")).collect();
    expected.push("another".into());
    expected.sort();
    for keys in expected.chunks(100) {
        keys.iter()
            .for_each(|key| world.send(&format!("SET {key} v")));
        world.settle();
        assert_eq!(world.replies().len(), keys.len());
    }
    assert_eq!(scan(&mut world, "COUNT 10", 2), expected);
    // The cursor of the beginning of the slot of `{t}`.
    let slot = rangekv_model_redis::layout::keys::slot(b"{t}");
    world.send(&format!("SCAN {} COUNT 100000", u64::from(slot) << 39));
    world.settle();
    let parts = rangekv_router_redis::reply::array(&world.replies()[0]).unwrap();
    let found = rangekv_router_redis::reply::array(&parts[1]).unwrap();
    assert!(found.len() >= 9_000, "{} of 9000 keys", found.len());
}

#[test]
fn ranges_that_merge_between_two_pages_hide_no_key_and_repeat_none() {
    let mut world = World::new(17, 3, Faults::default());
    let slots = [2000u16, 5000, 8000, 11000, 14000];
    for slot in slots {
        world
            .fake
            .split_at(&rangekv_model_redis::layout::keys::slot_start(slot));
    }
    let mut expected: Vec<String> = (0..300).map(|n| format!("k:{n}")).collect();
    expected.sort();
    for key in &expected {
        assert_eq!(world.ask(&format!("SET {key} v")), "+OK\r\n");
    }
    let (mut cursor, mut found) = (String::from("0"), Vec::new());
    for call in 0.. {
        world.send(&format!("SCAN {cursor} COUNT 5"));
        // In the middle of a page, and then between two pages.
        if call % 3 == 0 && world.fake.ranges() > 1 {
            world.fake.merge(call / 3 % (world.fake.ranges() - 1));
        }
        world.settle();
        let replies = world.replies();
        let parts = rangekv_router_redis::reply::array(&replies[0])
            .unwrap_or_else(|| panic!("{}", text(&replies[0])));
        cursor = value_of(&parts[0]).unwrap();
        for key in rangekv_router_redis::reply::array(&parts[1]).unwrap() {
            found.push(value_of(&key).unwrap());
        }
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(world.fake.ranges(), 1);
    found.sort();
    assert_eq!(found, expected);
}

#[test]
fn a_scan_pages_through_a_huge_slot_by_hash() {
    let mut world = World::new(8, 3, Faults::default());
    let mut expected: Vec<String> = (0..10_000).map(|n| format!("{{t}}:{n}")).collect();
    expected.extend(["a".to_owned(), "b".to_owned()]);
    expected.sort();
    for chunk in expected.chunks(500) {
        for key in chunk {
            world.send(&format!("SET {key} v"));
        }
        world.settle();
    }
    world.replies();
    // A split inside the slot, so that a page of the slot comes from two ranges.
    world
        .fake
        .split_at(&rangekv_model_redis::layout::keys::record_key(
            Database::new(0),
            b"{t}:5",
        ));
    assert_eq!(scan(&mut world, "COUNT 10", 1), expected);
}
