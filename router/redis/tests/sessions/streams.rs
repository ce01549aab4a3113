//! Streams: commands that wait for entries, and streams in several ranges.

use super::common::{Faults, World};
use super::text;
use bytes::Bytes;
use rangekv_model_redis::layout::keys::slot_start;

fn write(world: &mut World, line: &str) {
    let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
    world.fake.write(&args);
}

/// `a`, `b` and `c` lie in different ranges.
fn split(world: &World) {
    for slot in (1_000..16_000).step_by(1_000) {
        world.fake.split_at(&slot_start(slot));
    }
}

#[test]
fn readers_wait_for_what_comes_after_their_command() {
    for apart in [false, true] {
        let mut world = World::new(51, 3, Faults::default());
        if apart {
            split(&world);
        }
        write(&mut world, "XADD a 1 f old");
        assert_eq!(world.ask("XGROUP CREATE b g $ MKSTREAM"), "+OK\r\n");
        for (asks, gives, expected) in [
            (
                "XREAD BLOCK 0 STREAMS a c $ $",
                &["XADD c 1 f v"][..],
                "*1 *2 $1 c *1 *2 $3 1-0 *2 $1 f $1 v ",
            ),
            (
                "XREAD COUNT 1 BLOCK 5000 STREAMS b a $ $",
                &["XADD a 2 f v", "XADD a 3 f v"],
                "*1 *2 $1 a *1 *2 $3 2-0 *2 $1 f $1 v ",
            ),
            (
                "XREAD BLOCK 0 STREAMS a d $ +",
                &["XADD d 1 f v", "XADD d 2 f v"],
                "*1 *2 $1 d *1 *2 $3 2-0 *2 $1 f $1 v ",
            ),
            (
                "XREADGROUP GROUP g me BLOCK 0 STREAMS b >",
                &["XADD b 1 f v"],
                "*1 *2 $1 b *1 *2 $3 1-0 *2 $1 f $1 v ",
            ),
            (
                "XREADGROUP GROUP g me BLOCK 0 STREAMS b >",
                &["DEL b"],
                "-NOGROUP No such key 'b' or consumer group 'g' in XREADGROUP with GROUP option ",
            ),
        ] {
            world.send(asks);
            world.send("PING");
            (0..50).for_each(|_| world.step());
            assert_eq!(world.replies(), Vec::<Bytes>::new(), "{asks}");
            gives.iter().for_each(|line| write(&mut world, line));
            world.settle();
            let replies: Vec<String> = world.replies().iter().map(text).collect();
            let replies: Vec<String> = replies.iter().map(|r| r.replace("\r\n", " ")).collect();
            assert_eq!(replies, [expected, "+PONG "], "{asks}, apart: {apart}");
        }
        for asks in [
            "XREAD BLOCK 50 STREAMS a b $ $",
            "XREAD BLOCK 50 STREAMS a 3",
        ] {
            world.send(asks);
            let took_ms = world.settle();
            assert_eq!(text(&world.replies()[0]), "*-1\r\n", "{asks}");
            assert!((50..200).contains(&took_ms), "{asks}: {took_ms} ms");
        }
        world.send("XREAD STREAMS a 3");
        assert!(world.settle() < 50, "it does not wait without BLOCK");
    }
}

#[test]
fn streams_are_read_across_ranges() {
    let mut world = World::new(52, 3, Faults::default());
    split(&world);
    let found = "*2 *2 $1 a *1 *2 $3 1-0 *2 $1 f $1 v *2 $1 c *1 *2 $3 2-0 *2 $1 f $1 w ";
    for (command, expected) in [
        ("XADD a 1 f v", "$3 1-0 "),
        ("XADD c 2 f w", "$3 2-0 "),
        ("XREAD STREAMS a b c 0 0 1", found),
        ("XREAD STREAMS a b c 1 0 2", "*-1 "),
        ("XREAD BLOCK 0 STREAMS a b c + + +", found),
        // A script does not wait.
        (
            "EVAL return(redis.call('xread','block',0,'streams','a','c',0,0)) 0",
            found,
        ),
        (
            "EVAL return(redis.call('xread','block',0,'streams','a','c','$','$')) 0",
            "$-1 ",
        ),
        (
            "EVAL return(redis.call('xread','block',0,'streams',KEYS[1],'$')) 1 a",
            "$-1 ",
        ),
        ("XGROUP CREATE a g 0", "+OK "),
        (
            "XREADGROUP GROUP g me STREAMS a c > >",
            "-NOGROUP No such key 'c' or consumer group 'g' in XREADGROUP with GROUP option ",
        ),
        // Nothing was delivered.
        ("XPENDING a g", "*4 :0 $-1 $-1 *-1 "),
        ("XGROUP CREATE c g 0", "+OK "),
        (
            "XREADGROUP GROUP g me STREAMS a c > x",
            "-ERR Invalid stream ID specified as stream command argument ",
        ),
        ("XREADGROUP GROUP g me STREAMS a c > >", found),
        ("XREADGROUP GROUP g me STREAMS a c > >", "*-1 "),
        ("XACK c g 2", ":1 "),
        ("RENAME a d", "+OK "),
        ("XPENDING d g", "*4 :1 $3 1-0 $3 1-0 *1 *2 $2 me $1 1 "),
    ] {
        let reply = world.ask(command).replace("\r\n", " ");
        assert_eq!(reply, expected, "{command}");
    }
}

#[test]
fn a_consumer_that_waits_claims_entries_without_a_new_one() {
    let mut world = World::new(53, 3, Faults::default());
    write(&mut world, "XADD a 1 f v");
    write(&mut world, "XGROUP CREATE a g 0");
    write(&mut world, "XREADGROUP GROUP g other STREAMS a >");
    world.send("XREADGROUP GROUP g me BLOCK 0 CLAIM 10000000 STREAMS a >");
    (0..50).for_each(|_| world.step());
    assert_eq!(world.replies(), Vec::<Bytes>::new());
    write(&mut world, "XNACK a g FAIL IDS 1 1");
    world.settle();
    let reply = text(&world.replies()[0]).replace("\r\n", " ");
    assert!(reply.starts_with("*1 *2 $1 a *1 *4 $3 1-0 "), "{reply}");
}
