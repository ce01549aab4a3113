//! Commands that wait for elements.

use super::common::{Faults, World, session};
use super::text;
use bytes::Bytes;
use rangekv_model_redis::layout::keys::slot_start;

#[test]
fn they_wait_until_there_is_something_or_the_time_is_over() {
    let mut world = World::new(41, 3, Faults::default());
    for _ in 0..2 {
        for (asks, gives, expected) in [
            ("BLPOP q 0", "RPUSH q a", "*2\r\n$1\r\nq\r\n$1\r\na\r\n"),
            ("BRPOP x y q 0", "RPUSH y b", "*2\r\n$1\r\ny\r\n$1\r\nb\r\n"),
            ("BLMOVE e f LEFT LEFT 5", "RPUSH e m", "$1\r\nm\r\n"),
            ("BRPOPLPUSH f e 5", "", "$1\r\nm\r\n"),
            ("BLPOP e 5", "", "*2\r\n$1\r\ne\r\n$1\r\nm\r\n"),
            (
                "BLMPOP 5 2 u v LEFT",
                "RPUSH v w",
                "*2\r\n$1\r\nv\r\n*1\r\n$1\r\nw\r\n",
            ),
            (
                "BZPOPMIN s t 5",
                "ZADD t 1 m",
                "*3\r\n$1\r\nt\r\n$1\r\nm\r\n$1\r\n1\r\n",
            ),
        ] {
            world.send(asks);
            world.send("PING");
            if !gives.is_empty() {
                (0..50).for_each(|_| world.step());
                assert_eq!(world.replies(), Vec::<Bytes>::new(), "{asks}");
                let args: Vec<Bytes> = gives.split(' ').map(Bytes::from).collect();
                world.fake.write(&args);
            }
            world.settle();
            let replies: Vec<String> = world.replies().iter().map(text).collect();
            assert_eq!(replies, [expected, "+PONG\r\n"], "{asks}");
        }
        for asks in [
            "BLPOP q r 0.05",
            "BLMOVE q r LEFT LEFT 0.05",
            "BZMPOP 0.05 2 y z MIN",
        ] {
            world.send(asks);
            let took_ms = world.settle();
            assert_eq!(text(&world.replies()[0]), "*-1\r\n", "{asks}");
            assert!((50..200).contains(&took_ms), "{asks}: {took_ms} ms");
        }
        let started = world.now;
        world.send("BLPOP q 0");
        (0..20).for_each(|_| world.step());
        world.session.close(None);
        world.settle();
        assert!(world.now - started < 100, "it waits for nobody");
        world = World::new(42, 3, Faults::default());
        for slot in (1_000..16_000).step_by(1_000) {
            world.fake.split_at(&slot_start(slot));
        }
    }
}

/// As in Redis 8.8.
#[test]
fn a_key_of_another_type_ends_a_wait_only_if_there_is_something_to_take() {
    let wrong = "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n";
    let popped = "*2\r\n$1\r\nq\r\n$1\r\na\r\n";
    let highest = "*3\r\n$1\r\nq\r\n$1\r\na\r\n$1\r\n1\r\n";
    let entry = "*1\r\n*2\r\n$1\r\nq\r\n*1\r\n*2\r\n$3\r\n1-1\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n";
    for (asks, writes, expected) in [
        ("BLPOP q 0", "SET q x,DEL q,RPUSH q a", popped),
        ("BRPOP r q 0", "ZADD q 1 a,DEL q,RPUSH q a", popped),
        ("BLPOP q r 0", "SET r x,RPUSH q a", popped),
        ("BLPOP q r 0", "SET q x,RPUSH r a", wrong),
        (
            "BLMOVE q r LEFT LEFT 0",
            "SET q x,DEL q,RPUSH q a",
            "$1\r\na\r\n",
        ),
        ("BLMOVE q r LEFT LEFT 0", "SET r x,RPUSH q a", wrong),
        ("BZPOPMAX q 0", "RPUSH q a,DEL q,ZADD q 1 a", highest),
        (
            "XREAD BLOCK 0 STREAMS q $",
            "SET q x,DEL q,XADD q 1-1 f v",
            entry,
        ),
        (
            "XREAD BLOCK 0 STREAMS r q 0 0",
            "SET r x,DEL r,XADD q 1-1 f v",
            entry,
        ),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS s >", "SET s x", wrong),
        ("BLPOP q 1", "SET q x", "*-1\r\n"),
    ] {
        for splits in [0, 15] {
            let mut world = World::new(45, 3, Faults::default());
            world.send("XGROUP CREATE s g $ MKSTREAM");
            world.settle();
            assert_eq!(world.replies(), ["+OK\r\n"]);
            for n in 1..=splits {
                world.fake.split_at(&slot_start(1_000 * n));
            }
            let write = |world: &World, line: &str| {
                let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
                world.fake.write(&args);
            };
            world.send(asks);
            for line in writes.split(',') {
                (0..50).for_each(|_| world.step());
                assert_eq!(
                    world.replies(),
                    Vec::<Bytes>::new(),
                    "{asks}: before {line}"
                );
                write(&world, line);
            }
            world.settle();
            assert_eq!(text(&world.replies()[0]), expected, "{asks}: {writes}");
        }
    }
}

/// Behind a `WATCH` nothing is read, not even the end of the stream.
#[test]
fn nothing_waits_for_a_client_that_has_gone() {
    let mut world = World::new(44, 3, Faults::default());
    for command in ["BLPOP q 0", "BLPOP q 0", "WATCH k"] {
        world.send(command);
    }
    (0..50).for_each(|_| world.step());
    assert!(!world.session.accepts_more());
    world.session.end_waits();
    world.settle();
    assert_eq!(world.replies(), ["*-1\r\n", "*-1\r\n", "+OK\r\n"]);
}

/// The reply to a command about clients, on a connection of its own.
fn ask_another(world: &World, command: &str) -> String {
    let mut session = session(&world.frontend, 1);
    let mut args = command
        .split(' ')
        .map(|arg| arg.to_owned().into())
        .collect();
    session.execute(&mut args, world.now, &*world.fake);
    session.pump(world.now, &*world.fake);
    String::from_utf8_lossy(session.replies()).into_owned()
}

#[test]
fn another_client_can_end_the_wait() {
    let mut world = World::new(43, 3, Faults::default());
    for slot in [4_000, 8_000, 12_000] {
        world.fake.split_at(&slot_start(slot));
    }
    for (how, expected) in [
        ("", "*-1\r\n"),
        (" TIMEOUT", "*-1\r\n"),
        (
            " ERROR",
            "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n",
        ),
    ] {
        let unblock = format!("CLIENT UNBLOCK 1{how}");
        assert_eq!(ask_another(&world, &unblock), ":0\r\n", "nobody waits");
        world.send("BLPOP a b c d 0");
        (0..50).for_each(|_| world.step());
        assert!(ask_another(&world, "CLIENT LIST").contains(" flags=b "));
        assert_eq!(ask_another(&world, &unblock), ":1\r\n");
        let took_ms = world.settle();
        assert!(took_ms < 100, "{took_ms} ms");
        assert_eq!(text(&world.replies()[0]), expected);
        assert!(!ask_another(&world, "CLIENT LIST").contains(" flags=b "));
    }
}

#[test]
fn a_pop_behind_its_own_write_answers_as_any_other() {
    let wrong = "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n";
    for (writes, asks, expected) in [
        ("RPUSH q a", "BLPOP q 0", "*2\r\n$1\r\nq\r\n$1\r\na\r\n"),
        ("RPUSH q a", "BLPOP q 0.001", "*2\r\n$1\r\nq\r\n$1\r\na\r\n"),
        ("RPUSH q a", "BLPOP q -1", "-ERR timeout is negative\r\n"),
        ("RPUSH q a", "BZPOPMIN q 0", wrong),
        ("SET q a", "BLPOP r q 0", wrong),
        ("DEL q", "BLPOP q 0.05", "*-1\r\n"),
    ] {
        let mut world = World::new(43, 3, Faults::default());
        world.send(writes);
        world.send(asks);
        world.settle();
        assert_eq!(text(&world.replies()[1]), expected, "{writes}, {asks}");
    }
}
