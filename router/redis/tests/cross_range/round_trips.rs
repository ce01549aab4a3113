//! How many round trips long transactions and read-only scripts take.

use super::common::apply;
use super::{Faults, World, rest, world};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn, WatchTracker};
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::table::spec;
use rangekv_model_redis::{RedisModel, exec};
use rangekv_router::txn::batch::TxnBatch;
use rangekv_router::txn::work::{SubRequest, TxnNextStep, TxnWork};
use rangekv_router_redis::cross_range::{CrossRangeCommands, TxnEvalInputs};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

const ORIGIN: TxnEvalInputs = TxnEvalInputs {
    unix_us: 0,
    seed: 0,
    author: 0,
    is_monitored: false,
    reports_misses: false,
};

/// Reads 100 keys that it has not declared.
const SUM: &str = "local n = 0 for i = 0, 99 do n = n + #redis.call('get', 'k:' .. i) end return n";

struct Undisturbed;

impl WatchTracker for Undisturbed {
    fn stamp(&self) -> Bytes {
        "stamp".into()
    }

    fn unchanged(&self, _: &[u8], _: &[u8]) -> bool {
        true
    }
}

/// The records of all ranges.
#[derive(Clone, Default)]
struct Keyspace(BTreeMap<Bytes, Bytes>);

impl Keyspace {
    fn evaluate(&mut self, command: &Bytes) -> Bytes {
        let context = EvalContext {
            now_ms: 1,
            uncertainty_ms: 0,
            latest_ms: 1,
            seed: self.0.len() as u64,
            start: b"",
            end: b"",
            cluster: rangekv_proto::ClusterVersion::CURRENT,
            cache: None,
        };
        let mut txn = Txn::new(&self.0).with_watches(&Undisturbed);
        let reply = RedisModel.evaluate(&context, command, &mut txn);
        let writes = txn.into_writes();
        apply(&mut self.0, writes);
        reply
    }

    fn exec(&mut self, args: &[Bytes]) -> Bytes {
        self.evaluate(&encode_command(RespVersion::Resp2, Database::new(0), args))
    }

    /// The reply of a transaction, and its round trips. One that only reads must hold nothing.
    fn run(&mut self, world: &World, work: &mut dyn TxnWork) -> (Bytes, u32) {
        let routes = world.frontend.cache.snapshot().cache;
        let (mut replies, mut round_trips) = (Vec::new(), 0);
        work.begin(0);
        loop {
            let sub_requests: Vec<SubRequest> = match work.next(replies, &routes) {
                TxnNextStep::OptimisticRead(sub_requests) => sub_requests,
                TxnNextStep::Step(sub_requests) | TxnNextStep::Commit(sub_requests)
                    if !work.profile().is_read_only =>
                {
                    sub_requests
                }
                TxnNextStep::Reply(reply) => return (reply, round_trips),
                next => panic!("{next:?}"),
            };
            replies = sub_requests
                .iter()
                .map(|it| self.evaluate(&it.command))
                .collect();
            round_trips += 1;
        }
    }
}

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| word.to_owned().into()).collect()
}

/// A transaction that has these commands `count` times, with a counter in the place of `#`.
fn repeated(lines: &str, count: u32) -> Vec<Bytes> {
    let mut commands = Vec::new();
    for n in 0..count {
        for line in lines.replace('#', &n.to_string()).split("; ") {
            commands.push(encode_command(
                RespVersion::Resp2,
                Database::new(0),
                &words(line),
            ));
        }
    }
    exec::arguments(&[], commands)
}

#[test]
fn a_thousand_commands_between_ranges_share_their_round_trips() {
    let mut world = world(1, Faults::default());
    world.ask("DBSIZE");
    for (fill, lines, check, round_trips) in [
        ("SET a# #", "COPY a# b#", "GET b#", 2),
        ("SET a #", "COPY a b#", "GET b#", 2),
        ("SET a# #", "INCR a#; RENAME a# b#; INCR b#", "GET a#", 2),
        ("SET a# #", "RENAME a# b#; RENAME b# c#", "GET c#", 3),
        ("RPUSH a# #", "LMOVE a# b# LEFT LEFT", "LPOP b#", 2),
        ("RPUSH a #", "LMOVE a b LEFT RIGHT", "LPOP b", 2),
        ("RPUSH a #", "RPOPLPUSH a b#", "LPOP b#", 2),
        ("SADD a #", "SMOVE a b #", "SREM b #", 2),
        ("SADD a m", "SUNIONSTORE b# a c", "SCARD b#", 2),
    ] {
        let mut many = Keyspace::default();
        many.exec(&repeated(fill, 900));
        let mut one = many.clone();
        let (args, check) = (repeated(lines, 1_000), repeated(check, 1_000));
        let mut work =
            CrossRangeCommands::exec(world.frontend.clone(), RespVersion::Resp2, &args, ORIGIN)
                .unwrap();
        let expected = (one.exec(&args), round_trips);
        assert_eq!(many.run(&world, &mut work), expected, "{lines}");
        assert_eq!(many.exec(&check), one.exec(&check), "{lines}");
    }
}

#[test]
fn a_script_reads_a_hundred_keys_in_two_or_three_round_trips() {
    // A process does not remember large replies.
    for (bytes, runs) in [(1, [3, 2]), (5_000, [3, 3])] {
        let mut world = world(2, Faults::default());
        world.ask("DBSIZE");
        let mut keyspace = Keyspace::default();
        keyspace.exec(&repeated(&format!("SET k:# {}", "x".repeat(bytes)), 100));
        for round_trips in runs {
            let (frontend, spec) = (world.frontend.clone(), spec::lookup(b"eval_ro").unwrap());
            let args = ["EVAL_RO", SUM, "0"].map(Bytes::from).to_vec();
            let script = CrossRangeCommands::one(
                frontend,
                RespVersion::Resp2,
                Database::new(0),
                spec,
                args,
                ORIGIN,
            );
            let mut work = TxnBatch::of_one(world.frontend.transactions.clone(), Box::new(script));
            let sum = Bytes::from(format!(":{}\r\n", 100 * bytes));
            assert_eq!(keyspace.run(&world, &mut work), (sum, round_trips));
        }
    }
}

#[test]
fn a_script_whose_keys_keep_changing_locks_them_in_its_third_try() {
    let mut world = world(3, Faults::default());
    world.ask("DBSIZE");
    let fake = world.fake.clone();
    let write = || (0..100).for_each(|n| fake.write(&words(&format!("SET k:{n} x"))));
    write();
    world.send_args(&["EVAL_RO", SUM, "0"]);
    while !world.session.is_idle() {
        world.step();
        write();
    }
    assert_eq!(world.replies(), [":100\r\n"]);
    let metrics = &world.frontend.transactions.metrics;
    let counts = [&metrics.reads_repeated, &metrics.speculative_runs];
    assert_eq!(counts.map(|it| it.load(Relaxed)), [2, 1]);
    rest(&mut world);
}
