//! `SCRIPT KILL` reaches all scripts of its process. So each of these tests has a process of its own.

#![allow(
    clippy::disallowed_methods,
    reason = "a long script runs on a real thread"
)]

use crate::common;

use bytes::Bytes;
use common::{Faults, World};
use rangekv_model::eval::{EvalContext, Evaluator, Txn, View, Visitor};
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::{Database, slot_start};
use rangekv_proto::ClusterVersion;
use rangekv_testing::in_own_process;
use std::sync::mpsc;

/// No records. Each look at one calls the function.
struct Calls<F>(F);

impl<F: Fn()> View for Calls<F> {
    fn get(&self, _: &[u8]) -> Option<Bytes> {
        (self.0)();
        None
    }
    fn scan(&self, _: &[u8], _: &[u8], _: Visitor<'_>) {}
    fn scan_reverse(&self, _: &[u8], _: &[u8], _: Visitor<'_>) {}
}

/// The reply of a script that may take so many steps. `on_read` is called when it reads.
fn eval(script: &'static str, steps: u64, on_read: impl Fn()) -> String {
    let context = EvalContext {
        now_ms: 1,
        uncertainty_ms: 0,
        latest_ms: 1,
        seed: 1,
        start: b"",
        end: b"",
        cluster: ClusterVersion::CURRENT,
        cache: None,
    };
    let command = encode_command(
        RespVersion::Resp2,
        Database::new(0),
        &["EVAL", script, "0"].map(Bytes::from),
    );
    let view = Calls(on_read);
    let reply = RedisModel.evaluate(&context, &command, &mut Txn::new(&view).with_steps(steps));
    String::from_utf8_lossy(&reply).into_owned()
}

fn ask(line: &str) -> Bytes {
    let mut world = World::new(1, 3, Faults::default());
    world.send(line);
    world.settle();
    world.replies().remove(0)
}

#[test]
fn slow_scripts_are_killed_and_fast_ones_beside_them_are_not() {
    in_own_process(|| {
        let idle = "-NOTBUSY No scripts in execution right now.\r\n";
        for kill in ["SCRIPT KILL", "FUNCTION KILL"] {
            assert_eq!(ask(kill), idle);
            let (runs, has_begun) = mpsc::sync_channel(1);
            let endless = "redis.call('get', 'k') while true do end";
            let long =
                std::thread::spawn(move || eval(endless, u64::MAX, || _ = runs.try_send(())));
            has_begun.recv().unwrap();
            let short = "redis.call('get', 'k') for i = 1, 1000 do end return 7";
            let killed = std::cell::OnceCell::new();
            let reply = eval(short, 4_000, || _ = killed.get_or_init(|| ask(kill)));
            assert_eq!(killed.get().unwrap(), "+OK\r\n");
            assert_eq!(reply, ":7\r\n");
            let reply = long.join().unwrap();
            assert!(reply.starts_with("-ERR Script killed"), "{reply}");
        }
    });
}

#[test]
fn a_script_that_is_killed_in_a_transaction_over_several_ranges_fails_alone() {
    in_own_process(|| {
        let mut world = World::new(2, 3, Faults::default());
        (1..8).for_each(|n| world.fake.split_at(&slot_start(2_000 * n)));
        let endless = "while true do redis.call('incr', 'a') redis.call('incr', 'c') end";
        world.send("MULTI");
        world.send("INCR a");
        world.send_args(&["EVAL", endless, "0"]);
        world.send("INCR b");
        world.send("EXEC");
        while ask("SCRIPT KILL") != "+OK\r\n" {
            (0..500).for_each(|_| world.step());
            assert!(!world.session.is_idle(), "{:?}", world.replies());
        }
        world.settle();
        let killed = "*3\r\n:1\r\n-ERR Script killed by user with SCRIPT KILL...\r\n:1\r\n";
        assert_eq!(world.replies().pop().unwrap(), killed);
        let left = "*3\r\n$1\r\n1\r\n$1\r\n1\r\n$-1\r\n";
        assert_eq!(world.ask("MGET a b c"), left);
        (0..1_000).for_each(|_| world.step());
        world.fake.assert_no_locks();
    });
}
