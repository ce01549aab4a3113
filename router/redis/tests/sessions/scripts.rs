//! Scripts, in one range and over several.

use super::common::{Faults, World, session};
use super::text;
use bytes::Bytes;
use rangekv_model_redis::layout::keys::slot_start;
use rangekv_router_redis::session::{Config, RedisFrontend, Session};
use std::sync::Arc;

fn ask(world: &mut World, args: &[&str]) -> String {
    world.send_args(args);
    world.settle();
    let replies = world.replies();
    assert_eq!(replies.len(), 1, "{args:?}: {replies:?}");
    text(&replies[0])
}

/// Increments each key, and answers all sums.
const RAISE: &str = "local sums = {} for i, key in ipairs(KEYS) do sums[i] = redis.call('incrby', key, ARGV[1]) end \
                     return sums";

#[test]
fn scripts_are_atomic_wherever_their_keys_lie() {
    let mut world = World::new(31, 3, Faults::default());
    for round in 0..4i64 {
        let raised = ask(&mut world, &["EVAL", RAISE, "3", "a", "b", "c", "2"]);
        let sum = 2 * (round + 1);
        assert_eq!(raised, format!("*3\r\n:{sum}\r\n:{sum}\r\n:{sum}\r\n"));
        world.fake.split_at(&slot_start(4_000 * (round as u16 + 1)));
    }
    assert!(world.fake.ranges() > 3);
    // Names that the script makes itself, and an error that does not undo what was written.
    let script =
        "redis.call('set', 'x' .. ARGV[1], 1) redis.call('set', 'y' .. ARGV[1], 2) error('late')";
    let reply = ask(&mut world, &["EVAL", script, "1", "a", "7"]);
    assert!(
        reply.starts_with("-ERR user_script:1: late script: "),
        "{reply}"
    );
    assert_eq!(world.ask("MGET x7 y7"), "*2\r\n$1\r\n1\r\n$1\r\n2\r\n");
    let reads = "return redis.call('mget', 'x7', 'y7', 'a')";
    let both = "*3\r\n$1\r\n1\r\n$1\r\n2\r\n$1\r\n8\r\n";
    assert_eq!(ask(&mut world, &["EVAL", reads, "0"]), both);
    assert_eq!(ask(&mut world, &["EVAL_RO", reads, "0"]), both);
    (0..1_000).for_each(|_| world.step());
    world.fake.assert_no_locks();
}

#[test]
fn a_script_runs_once_whatever_error_it_returns() {
    let mut world = World::new(31, 3, Faults::default());
    world.fake.split_at(&slot_start(8_192));
    let script = "for _, key in ipairs(KEYS) do redis.call('incr', key) end return redis.error_reply(ARGV[1])";
    let error = "ERR a key of this command lies outside the range it was sent to";
    let reply = format!("-{error}\r\n");
    assert_eq!(ask(&mut world, &["EVAL", script, "1", "a", error]), reply);
    assert_eq!(
        ask(&mut world, &["EVAL", script, "2", "a", "b", error]),
        reply
    );
    assert_eq!(world.ask("MGET a b"), "*2\r\n$1\r\n2\r\n$1\r\n1\r\n");
}

/// Each command needs the reply to the one before it, so no prediction helps.
const STEP_BY_STEP: &str = "local n = 1 for i = 1, 400 do n = redis.call('incrby', 'k' .. i, n * 3 % 401) end return n + 1";

/// The deadline is for ranges that don't answer. A script whose commands are answered may take longer.
#[test]
fn a_script_of_many_commands_outlasts_the_deadline() {
    let config = Config {
        deadline_ms: 100,
        ..Config::default()
    };
    let mut world = World::with_config(35, 3, Faults::default(), config);
    (1..8).for_each(|n| world.fake.split_at(&slot_start(2_000 * n)));
    let began_ms = world.now;
    assert_eq!(ask(&mut world, &["EVAL", STEP_BY_STEP, "0"]), ":2\r\n");
    assert!(world.now > began_ms + 400);
    (0..1_000).for_each(|_| world.step());
    world.fake.assert_no_locks();
}

#[test]
fn a_script_whose_steps_are_lost_again_and_again_gets_an_error() {
    let mut world = World::new(36, 3, Faults::default());
    (1..8).for_each(|n| world.fake.split_at(&slot_start(2_000 * n)));
    world.send_args(&["EVAL", STEP_BY_STEP, "0"]);
    let began_ms = world.now;
    world.step();
    while !world.session.is_idle() {
        (0..100).for_each(|_| world.step());
        world.fake.lose_steps();
        assert!(world.now < began_ms + 60_000, "unanswered after a minute");
    }
    let reply = text(&world.replies()[0]);
    assert!(reply.starts_with("-CLUSTERDOWN "), "{reply}");
    assert!(!world.fake.has_key("k1"));
}

/// Each try gets answers from the healthy range, and each time a follower names the dead leader anew.
#[test]
fn a_range_without_a_leader_ends_a_transaction_although_the_other_answers() {
    let move_element = ["LMOVE", "b", "a", "LEFT", "RIGHT"];
    let script = "return redis.call('incrby', 'a', redis.call('llen', 'b'))";
    for command in [&move_element[..], &["EVAL", script, "2", "b", "a"]] {
        let mut world = World::new(37, 3, Faults::default());
        world.fake.split_at(&slot_start(8_000));
        world.fake.transfer(1, 2);
        assert_eq!(world.ask("RPUSH b 1"), ":1\r\n");
        assert_eq!(world.ask("EXISTS a"), ":0\r\n");
        world.fake.kill_leader(1);
        world.send_args(command);
        let config = world.frontend.config;
        let late_ms = world.now + config.deadline_ms + config.policy.at_work_ms;
        world.step();
        while !world.session.is_idle() {
            world.step();
            assert!(world.now < late_ms, "{command:?} is unanswered");
        }
        let reply = text(&world.replies()[0]);
        assert!(reply.starts_with("-CLUSTERDOWN "), "{reply}");
        assert_eq!(world.ask("LLEN b"), ":1\r\n");
    }
}

#[test]
fn a_script_is_known_by_its_hash_once_it_was_sent() {
    let mut world = World::new(32, 3, Faults::default());
    let hash = "4e6d8fc8bb01276962cce5371fa795a7763657ae";
    let unknown = "-NOSCRIPT No matching script. Please use EVAL.\r\n";
    assert_eq!(ask(&mut world, &["EVALSHA", hash, "0"]), unknown);
    let loaded = ask(&mut world, &["SCRIPT", "LOAD", "return {KEYS[1], ARGV[1]}"]);
    let name = loaded.lines().nth(1).unwrap().to_owned();
    let pair = "*2\r\n$1\r\nk\r\n$1\r\nv\r\n";
    assert_eq!(ask(&mut world, &["EVALSHA", &name, "1", "k", "v"]), pair);
    let exists = ask(&mut world, &["SCRIPT", "EXISTS", &name, hash]);
    assert_eq!(exists, "*2\r\n:1\r\n:0\r\n");
    world.send("MULTI");
    world.send_args(&["EVALSHA", &name, "1", "k", "v"]);
    world.send("EXEC");
    world.settle();
    let replies = world.replies();
    assert_eq!(text(&replies[2]), format!("*1\r\n{pair}"));
    assert_eq!(ask(&mut world, &["SCRIPT", "FLUSH"]), "+OK\r\n");
    assert_eq!(ask(&mut world, &["EVALSHA", &name, "0"]), unknown);
    let wrong = ask(&mut world, &["SCRIPT", "LOAD", "return 1 +"]);
    assert!(wrong.starts_with("-ERR Error compiling script"), "{wrong}");
}

#[test]
fn messages_of_a_script_follow_its_effects() {
    let mut world = World::new(33, 3, Faults::default());
    let script = "redis.call('publish', 'c', 'hi') return redis.call('incr', KEYS[1])";
    for cuts in 0..2 {
        let reply = ask(&mut world, &["EVAL", script, "1", "k"]);
        assert_eq!(reply, format!(":{}\r\n", cuts * 2 + 1));
        world.send("MULTI");
        world.send_args(&["EVAL", script, "1", "k"]);
        world.send("SET other 1");
        world.send("EXEC");
        world.settle();
        let reply = world.replies().pop().unwrap();
        assert_eq!(text(&reply), format!("*2\r\n:{}\r\n+OK\r\n", cuts * 2 + 2));
        assert_eq!(world.frontend.pubsub.metrics().published, 2 * (cuts + 1));
        for slot in (1_000..16_000).step_by(1_000) {
            world.fake.split_at(&slot_start(slot));
        }
    }
}

#[test]
fn pipelined_commands_see_what_a_script_has_written() {
    let mut world = World::new(34, 3, Faults::default());
    for slot in (1_000..16_000).step_by(1_000) {
        world.fake.split_at(&slot_start(slot));
    }
    let script = "redis.call('set', 'z', ARGV[1]) return redis.call('get', 'k')";
    for n in 0..20 {
        world.send(&format!("SET k {n}"));
        world.send_args(&["EVAL", script, "1", "a", &n.to_string()]);
        world.send("GET z");
    }
    world.settle();
    let replies: Vec<Bytes> = world.replies();
    for (n, three) in replies.as_chunks::<3>().0.iter().enumerate() {
        let value = format!("${}\r\n{n}\r\n", n.to_string().len());
        assert_eq!([text(&three[1]), text(&three[2])], [value.clone(), value]);
    }
    assert_eq!(replies.len(), 60);
}

/// A script may wait, or begin again. Its range does not know yet which of the commands behind it must wait as well.
#[test]
fn a_script_holds_an_unordered_pipeline_even_if_there_is_one_range() {
    let config = rangekv_router_redis::session::Config {
        orders_pipelines: false,
        ..Default::default()
    };
    let mut world = World::with_config(39, 3, Faults::default(), config);
    world.fake.transfer(0, 2);
    for name in ["EVAL", "EVAL_RO"] {
        world.ask("SET k before");
        world.send_args(&[name, "return redis.call('get', 'k')", "0"]);
        world.send("SET k after");
        world.session.pump(world.now, &*world.fake);
        assert_eq!(world.fake.under_way(), 1, "{name}");
        world.settle();
        assert_eq!(world.replies(), ["$6\r\nbefore\r\n", "+OK\r\n"]);
    }
}

/// A script names its keys late. By then its range may have absorbed the one that has yet to carry out an earlier command.
#[test]
fn a_script_does_not_overtake_a_command_when_ranges_are_merged() {
    let refuses = Faults {
        busy: 200,
        ..Faults::default()
    };
    let mut compared = 0;
    for seed in 0..300 {
        let mut world = World::new(seed, 3, refuses);
        world.fake.split_at(&slot_start(4_000));
        world.ask("SET k old");
        assert_eq!(world.ask("GET foo"), "$-1\r\n");
        world.send("SET k new");
        world.send_args(&["EVAL", "return redis.call('get', 'k')", "0"]);
        (0..seed % 10).for_each(|_| world.step());
        world.fake.merge(0);
        world.settle();
        let replies = world.replies();
        let [written, read] = [text(&replies[0]), text(&replies[1])];
        if [&written, &read].iter().any(|r| r.starts_with("-TRYAGAIN")) {
            continue;
        }
        assert_eq!(read, "$3\r\nnew\r\n", "seed {seed}");
        compared += 1;
    }
    assert!(compared > 200, "{compared}");
}

#[test]
fn each_pipelined_transaction_finds_its_functions() {
    let mut world = World::new(37, 3, Faults::default());
    let library = "#!lua name=m\nredis.register_function('up', function(keys) return redis.call('incr', keys[1]) end)";
    ask(&mut world, &["FUNCTION", "LOAD", library]);
    world.send("DBSIZE");
    let lines = ["MULTI", "FCALL up 1 x", "EXEC"].repeat(3);
    lines.iter().for_each(|line| world.send(line));
    world.settle();
    let replies = world.replies();
    let sums = [3, 6, 9].map(|at| text(&replies[at]));
    assert_eq!(sums, ["*1\r\n:1\r\n", "*1\r\n:2\r\n", "*1\r\n:3\r\n"]);
}

/// A function is found wherever its command runs: in one range, in several, and in a transaction.
#[test]
fn functions_are_read_before_they_are_called() {
    let mut world = World::new(35, 3, Faults::default());
    let library = "#!lua name=sums\nredis.register_function('raise', function(keys, args) local sums = {} for i, key in \
                   ipairs(keys) do sums[i] = redis.call('incrby', key, args[1]) end return sums end)";
    let missing = "-ERR Function not found\r\n";
    assert_eq!(ask(&mut world, &["FCALL", "raise", "1", "a", "2"]), missing);
    assert_eq!(
        ask(&mut world, &["FUNCTION", "LOAD", library]),
        "$4\r\nsums\r\n"
    );
    let forged = format!("raise\0{library}");
    assert_eq!(ask(&mut world, &["FCALL", &forged, "1", "a", "2"]), missing);
    for round in 1..4u16 {
        let raised = ask(&mut world, &["FCALL", "Raise", "2", "a", "b", "2"]);
        let sum = round * 4 - 2;
        assert_eq!(raised, format!("*2\r\n:{sum}\r\n:{sum}\r\n"));
        world.frontend.pubsub.functions.forget();
        world.send("MULTI");
        world.send_args(&["FCALL", "raise", "2", "a", "b", "2"]);
        world.send_args(&["FCALL", "none", "0"]);
        world.send("EXEC");
        world.send("GET a");
        world.settle();
        let replies = world.replies();
        let sum = sum + 2;
        let done = format!("*2\r\n*2\r\n:{sum}\r\n:{sum}\r\n{missing}");
        assert_eq!(text(&replies[3]), done);
        assert!(text(&replies[4]).ends_with(&format!("\r\n{sum}\r\n")));
        world.fake.split_at(&slot_start(4_000 * round));
    }
    let unknown = "-ERR unknown subcommand 'foo'. Try FUNCTION HELP.\r\n";
    assert_eq!(ask(&mut world, &["FUNCTION", "foo"]), unknown);
}

/// A connection that subscribes, on the node of this frontend.
fn subscriber(frontend: &Arc<RedisFrontend>, line: &'static str, world: &World) -> Session {
    let mut session = session(frontend, 1);
    let mut args = line.split(' ').map(Bytes::from).collect();
    session.execute(&mut args, world.now, &*world.fake);
    session.pump(world.now, &*world.fake);
    session
}

#[test]
fn messages_of_scripts_and_of_commands_keep_their_order() {
    let mut world = World::new(38, 3, Faults::default());
    let mut listener = subscriber(&world.frontend.clone(), "SUBSCRIBE c", &world);
    let script = "redis.call('incr', KEYS[1]) redis.call('publish', 'c', ARGV[1])";
    for _ in 0..2 {
        // All sequences of four: a script, a `PUBLISH`, or another command that the session answers.
        for (choice, is_multi) in (0..81).flat_map(|choice| [(choice, false), (choice, true)]) {
            let mut wanted = Vec::new();
            if is_multi {
                world.send("MULTI");
            }
            for place in 0..4 {
                let (kind, message) = (choice / 3u32.pow(place) % 3, format!("m{place}"));
                match kind {
                    0 => world.send_args(&["EVAL", script, "1", &message, &message]),
                    1 => world.send_args(&["PUBLISH", "c", &message]),
                    _ => world.send("PING"),
                }
                wanted.extend((kind < 2).then_some(message));
            }
            if is_multi {
                world.send("EXEC");
            }
            world.settle();
            world.replies();
            listener.pump(world.now, &*world.fake);
            let heard = text(&listener.replies().split().freeze());
            let is_payload = |line: &&str| line.len() == 2 && line.starts_with('m');
            let heard: Vec<&str> = heard.lines().filter(is_payload).collect();
            assert_eq!(heard, wanted, "{choice}, {is_multi}");
        }
        (1..8).for_each(|n| world.fake.split_at(&slot_start(2_000 * n)));
    }
}

#[test]
fn a_script_counts_subscribers_and_reads_info() {
    let mut world = World::new(36, 3, Faults::default());
    let frontend = world.frontend.clone();
    let mut listeners = ["SUBSCRIBE c", "PSUBSCRIBE c*", "PSUBSCRIBE d*"]
        .map(|line| subscriber(&frontend, line, &world));
    let script = "redis.call('incr', 'a') local n = redis.call('publish', 'c', 'hi') redis.call('incrby', 'b', n) \
                  return {n, redis.call('spublish', 'c', 1), redis.call('pubsub', 'numsub', 'c')[2], \
                  string.match(redis.call('info', 'replication'), 'role:(%a+)')}";
    let counted = "*4\r\n:2\r\n:0\r\n:1\r\n$6\r\nmaster\r\n";
    for round in [0, 1] {
        // Nothing overtakes the script when it begins again.
        world.send_args(&["EVAL", script, "0"]);
        world.send("GET b");
        world.send("MULTI");
        world.send("INCR b");
        world.send_args(&["EVAL", script, "0"]);
        world.send("GET b");
        world.send("EXEC");
        world.settle();
        let replies: Vec<String> = world.replies().iter().map(text).collect();
        assert_eq!(
            replies[..2],
            [counted.to_owned(), format!("$1\r\n{}\r\n", round * 5 + 2)]
        );
        let (raised, sum) = (round * 5 + 3, ["$1\r\n5\r\n", "$2\r\n10\r\n"][round]);
        assert_eq!(replies[6], format!("*3\r\n:{raised}\r\n{counted}{sum}"));
        (1..8).for_each(|n| world.fake.split_at(&slot_start(2_000 * n + round as u16)));
    }
    listeners[0].pump(world.now, &*world.fake);
    let heard = text(&listeners[0].replies().split().freeze());
    assert_eq!(heard.matches("\r\nhi\r\n").count(), 4, "{heard}");
    let unknown = ask(
        &mut world,
        &["EVAL", "return redis.call('pubsub', 'foo')", "0"],
    );
    assert!(
        unknown.starts_with("-ERR Unknown Redis command"),
        "{unknown}"
    );
    (0..1_000).for_each(|_| world.step());
    world.fake.assert_no_locks();
}

/// Limits of rates use the time as the name of a request.
#[test]
fn a_script_over_several_ranges_sees_microseconds() {
    let mut world = World::new(37, 3, Faults::default());
    (1..8).for_each(|n| world.fake.split_at(&slot_start(2_000 * n)));
    let script = "redis.call('mset', 'a', 1, 'b', 1) return redis.call('time')[2]";
    assert_eq!(ask(&mut world, &["EVAL", script, "0"]), "$6\r\n123456\r\n");
}
