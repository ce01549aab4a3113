//! Commands whose keys lie in several ranges.

use super::common::{Faults, World};
use super::{APPEND, text};

#[test]
fn commands_over_ranges_that_have_merged_meanwhile_count_each_key_once() {
    let mut world = World::new(18, 3, Faults::default());
    for slot in [3000u16, 8000, 12000] {
        world
            .fake
            .split_at(&rangekv_model_redis::layout::keys::slot_start(slot));
    }
    for key in ["a", "b", "c", "d"] {
        assert_eq!(world.ask(&format!("SET {key} {key}")), "+OK\r\n");
    }
    let values = "*4\r\n$1\r\na\r\n$1\r\nb\r\n$1\r\nc\r\n$1\r\nd\r\n";
    for _ in 0..3 {
        // The connection still routes by the old ranges.
        world.fake.merge(0);
        assert_eq!(world.ask("MGET a b c d"), values);
        world.ask("GET d");
    }
    assert_eq!(world.fake.ranges(), 1);
    assert_eq!(world.ask("DBSIZE"), ":4\r\n");
    assert_eq!(world.ask("EXISTS a b c d a"), ":5\r\n");
    assert_eq!(world.ask("DEL a b c d"), ":4\r\n");
}

#[test]
fn a_script_keeps_its_place_in_a_pipeline_when_its_range_is_split() {
    for seed in 0..20 {
        let mut world = World::new(seed, 3, Faults::default());
        assert_eq!(world.ask("SET a 0"), "+OK\r\n");
        // The key goes to the right range. The script names no key, and goes to the left one.
        let cut = rangekv_model_redis::layout::keys::slot_start(3000);
        world.fake.split_at(&cut);
        world.send("APPEND a 1");
        world.send_args(&["EVAL", APPEND, "0", "a", "2"]);
        world.send("APPEND a 3");
        (0..seed).for_each(|_| world.step());
        if seed % 2 == 1 {
            world.fake.merge(0);
        }
        world.settle();
        assert_eq!(
            text(&world.replies().concat().into()),
            ":2\r\n:3\r\n:4\r\n",
            "seed {seed}"
        );
    }
}

#[test]
fn a_keyspace_scan_keeps_its_place_in_a_pipeline() {
    let script = |text| vec![vec!["EVAL", text, "0"]];
    let multi = |command| vec![vec!["MULTI"], vec![command], vec!["EXEC"]];
    let removals = [
        multi("FLUSHDB"),
        multi("FLUSHALL"),
        script("return redis.call('flushdb')"),
        script("return redis.call('f' .. 'lushdb')"),
        vec![
            vec!["MULTI"],
            vec!["EVAL", "redis.call(('bdhsulf'):reverse())", "0"],
            vec!["EXEC"],
        ],
        script("return redis.call('del', unpack(redis.call('KEYS', '*')))"),
    ];
    for (removal, cuts) in removals.iter().flat_map(|it| [(it, 0), (it, 3)]) {
        let mut world = World::new(7, 3, Faults::default());
        for slot in [3000u16, 8000, 12000].into_iter().take(cuts) {
            world
                .fake
                .split_at(&rangekv_model_redis::layout::keys::slot_start(slot));
        }
        assert_eq!(world.ask("MSET a 0 b 0 c 0 d 0"), "+OK\r\n");
        world.send("SET d earlier");
        removal.iter().for_each(|args| world.send_args(args));
        world.send("SET a later");
        world.settle();
        world.replies();
        let left = "*2\r\n$5\r\nlater\r\n$-1\r\n";
        assert_eq!(world.ask("MGET a d"), left, "{removal:?}, {cuts} cuts");
    }
}

#[test]
fn replies_of_several_ranges_are_merged() {
    let mut world = World::new(9, 3, Faults::default());
    for slot in [3000u16, 8000, 12000] {
        world
            .fake
            .split_at(&rangekv_model_redis::layout::keys::slot_start(slot));
    }
    world.fake.transfer(1, 2);
    assert_eq!(world.fake.ranges(), 4);
    for key in ["a", "b", "c", "d"] {
        assert_eq!(world.ask(&format!("SET {key} {key}{key}")), "+OK\r\n");
    }
    let values = "*5\r\n$2\r\ncc\r\n$2\r\naa\r\n$-1\r\n$2\r\nbb\r\n$2\r\naa\r\n";
    assert_eq!(world.ask("MGET c a none b a"), values);
    assert_eq!(world.ask("EXISTS a b c d a none"), ":5\r\n");
    assert_eq!(world.ask("LCS a b"), "$0\r\n\r\n");
    assert_eq!(world.ask("LCS a c LEN"), ":0\r\n");
    assert_eq!(world.ask("DEL a b none"), ":2\r\n");
    assert_eq!(world.ask("DBSIZE"), ":2\r\n");
    assert_eq!(world.ask("MSET {x}a 1 {x}b 2"), "+OK\r\n");
    assert_eq!(world.ask("MGET {x}a {x}b"), "*2\r\n$1\r\n1\r\n$1\r\n2\r\n");
}

#[test]
fn keys_that_follow_their_number_route_a_command() {
    let mut world = World::new(11, 3, Faults::default());
    for slot in [3000u16, 8000, 12000] {
        world
            .fake
            .split_at(&rangekv_model_redis::layout::keys::slot_start(slot));
    }
    for key in ["a", "b", "c", "d"] {
        let stored = world.ask(&format!("ZADD {{{key}}}z 1 m"));
        assert_eq!(stored, ":1\r\n", "{key}");
        // A command with a single key works in any range.
        let union = world.ask(&format!("ZUNION 1 {{{key}}}z"));
        assert_eq!(union, "*1\r\n$1\r\nm\r\n", "{key}");
        let both = world.ask(&format!(
            "ZUNIONSTORE {{{key}}}u 2 {{{key}}}z {{{key}}}none"
        ));
        assert_eq!(both, ":1\r\n", "{key}");
    }
    assert_eq!(world.ask("ZUNIONSTORE {a}u 1 {b}z"), ":1\r\n");
    assert!(
        world
            .ask("ZUNION x {a}z")
            .starts_with("-ERR value is not an integer")
    );
    assert!(world.ask("LMPOP 0 {a}z LEFT").starts_with("-ERR numkeys"));
}

#[test]
fn sets_are_read_across_ranges() {
    let mut apart = World::new(12, 3, Faults::default());
    let mut together = World::new(12, 3, Faults::default());
    let all = [
        "SADD a 1 2 3",
        "SADD b 2 3 4",
        "SADD c 3",
        "ZADD d 1 2 2 3 3 5",
        "ZADD e 0.5 3 9 x",
        "PFADD f a b c",
        "PFADD g c d",
        "SET h x",
        "SINTER a b c",
        "SUNION c a none b",
        "SDIFF b c",
        "SINTERCARD 3 a b c LIMIT 5",
        "SINTER a h",
        "SUNION a d",
        "ZUNION 3 d e a WEIGHTS 1 2 3 WITHSCORES",
        "ZINTER 2 d e AGGREGATE MAX WITHSCORES",
        "ZDIFF 2 d e",
        "ZINTERCARD 2 d e",
        "ZUNION 2 d h",
        "ZUNION 2 d e FOO",
        "ZUNION x d e",
        "PFCOUNT f g none",
        "PFCOUNT f a",
        "GEOADD places 15 37 x 16 37.5 y 2 48 z",
        "GEOSEARCHSTORE near places FROMLONLAT 15 37 BYRADIUS 200 km",
        "GEORADIUS places 15 37 200 km STOREDIST far COUNT 1",
        "GEORADIUSBYMEMBER places x 1 km STORE one",
        "GEOSEARCHSTORE none places FROMMEMBER x BYRADIUS 1 foo",
        "ZUNION 3 near far one WITHSCORES",
        "HELLO 3",
        "SUNION a b",
        "ZUNION 2 d e WITHSCORES",
    ];
    for slot in (1000..16000).step_by(1500) {
        let cut = rangekv_model_redis::layout::keys::slot_start(slot);
        apart.fake.split_at(&cut);
    }
    apart.fake.transfer(3, 2);
    assert!(apart.fake.ranges() > 8);
    for command in all {
        assert_eq!(apart.ask(command), together.ask(command), "{command}");
    }
}

#[test]
fn sort_fetches_what_its_patterns_name_in_other_ranges() {
    let faults = Faults {
        busy: 10,
        transfer: 10,
        split: 20,
        merge: 10,
        ..Faults::default()
    };
    for (seed, faults) in [(31, Faults::default()), (32, faults)] {
        let mut world = World::new(seed, 3, faults);
        for slot in [4000u16, 8000, 12000] {
            world
                .fake
                .split_at(&rangekv_model_redis::layout::keys::slot_start(slot));
        }
        world.ask("RPUSH l 3 1 2 4");
        world.ask("SADD s 3 1 2 4");
        world.ask("ZADD z 9 3 8 1 7 2 6 4");
        for (key, weight) in [("w1", "30"), ("w2", "10"), ("w3", "20")] {
            world.ask(&format!("SET {key} {weight}"));
            world.ask(&format!("HSET h{key} f v{weight} g other"));
        }
        world.ask("SET hw4 no-hash");
        let bulks = |texts: &str| -> String {
            let texts: Vec<&str> = texts.split(' ').collect();
            let bulk = |text: &&str| match *text {
                "nil" => "$-1\r\n".to_owned(),
                text => format!("${}\r\n{text}\r\n", text.len()),
            };
            let all: String = texts.iter().map(bulk).collect();
            format!("*{}\r\n{all}", texts.len())
        };
        // Of several busy ranges one may refuse all tries. Then nothing was done.
        let with_retries = |world: &mut World, line: &str| loop {
            let reply = world.ask(line);
            if !reply.starts_with("-TRYAGAIN") {
                return reply;
            }
        };
        for _ in 0..20 {
            for (line, expected) in [
                ("SORT l BY w*", "4 2 3 1"),
                ("SORT_RO s BY w* DESC", "1 3 2 4"),
                ("SORT z BY w* LIMIT 1 2", "2 3"),
                ("SORT l BY w* GET # GET hw*->f", "4 nil 2 v10 3 v20 1 v30"),
                ("SORT z BY nosort GET w*", "nil 10 30 20"),
                (
                    "SORT_RO l BY hw*->f ALPHA DESC GET hw*->g",
                    "other other other nil",
                ),
                ("SORT l DESC GET none*", "nil nil nil nil"),
            ] {
                assert_eq!(with_retries(&mut world, line), bulks(expected), "{line}");
            }
            assert_eq!(with_retries(&mut world, "SORT l BY w* STORE l2"), ":4\r\n");
            assert_eq!(with_retries(&mut world, "LRANGE l2 0 -1"), bulks("4 2 3 1"));
            let failed = with_retries(&mut world, "SORT l BY hw*->f");
            assert_eq!(
                failed,
                "-ERR One or more scores can't be converted into double\r\n"
            );
        }
        assert_eq!(world.ask("SORT none BY w*"), "*0\r\n");
        // In a pipeline, SORT sees earlier writes, and replies come in order.
        world.ask("SET w4 5");
        for line in [
            "SET w4 25",
            "SORT l BY w*",
            "SET w4 15",
            "SORT l BY w*",
            "GET w4",
        ] {
            world.send(line);
        }
        world.settle();
        let replies: Vec<String> = world.replies().iter().map(text).collect();
        assert_eq!(
            replies[1..4],
            [bulks("2 3 4 1"), "+OK\r\n".into(), bulks("2 4 3 1")]
        );
    }
}
