//! Scripts on predicted replies, and batches at a sequencer: how many round trips and log entries they take, and that members fail alone.

use super::common::{Fake, Faults, World};
use super::{ask, rest, world};
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::exec;
use rangekv_model_redis::layout::keys::{Database, record_key};
use rangekv_model_redis::table::spec;
use rangekv_proto::{EvaluatorId, PeerCall, RangeId, ReplySink, Request, Response, Route, StoreId};
use rangekv_router::stores::StoreSender;
use rangekv_router::txn::batch::TxnBatch;
use rangekv_router::txn::run::{TxnIo, TxnResult};
use rangekv_router::txn::sequencer::Sequencer;
use rangekv_router::txn::work::TxnWork;
use rangekv_router::txn::{TxnCoordinator, is_for_lock_resolver};
use rangekv_router_redis::cross_range::{CrossRangeCommands, TxnEvalInputs, member};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Adds a job as BullMQ does: a counter names its key.
const ADD: &str = "local id = redis.call('incr', KEYS[1]) redis.call('hset', 'job:' .. id, 'data', ARGV[1]) \
                   if redis.call('hexists', 'meta', 'paused') == 0 then redis.call('lpush', KEYS[2], id) end \
                   redis.call('xadd', 'events', '*', 'id', id) return id";

fn text(reply: &Bytes) -> String {
    String::from_utf8_lossy(reply)
        .replace("\r\n", " ")
        .trim_end()
        .to_owned()
}

/// The reply to a command, its round trips of transactions, and its log entries in each range.
fn cost(world: &mut World, args: &[&str]) -> (String, u64, usize) {
    let counts = |world: &World| {
        (
            world
                .frontend
                .transactions
                .metrics
                .speculative_runs
                .load(Relaxed),
            world.fake.prepared(),
        )
    };
    let (speculative_runs, entries) = counts(world);
    world.send_args(args);
    world.settle();
    rest(world);
    let after = counts(world);
    let entries = after.1 - entries;
    (
        text(&world.replies()[0]),
        after.0 - speculative_runs + entries as u64,
        entries,
    )
}

#[test]
fn a_script_takes_two_round_trips_from_its_second_run_on() {
    let script = "local sum = 0 for i = 1, ARGV[1] do sum = sum + redis.call('incr', 'n:' .. i) end return sum";
    for commands in [3, 100] {
        let mut world = world(1, Faults::default());
        let count = commands.to_string();
        let args = ["EVAL", script, "2", "a", "b", &count];
        cost(&mut world, &args);
        for run in 2..5 {
            assert_eq!(
                cost(&mut world, &args),
                (format!(":{}", run * commands), 2, 1)
            );
        }
    }
}

#[test]
fn a_wrong_prediction_costs_a_round_trip_and_leaves_nothing() {
    let mut world = world(2, Faults::default());
    let add = ["EVAL", ADD, "2", "a", "b", "x"];
    cost(&mut world, &add);
    // One value is no series yet.
    assert_eq!(cost(&mut world, &add), (":2".into(), 3, 1));
    assert_eq!(cost(&mut world, &add), (":3".into(), 2, 1));
    ask(
        &mut world,
        &[("SET a 10", "+OK"), ("HSET meta paused 1", ":1")],
    );
    assert_eq!(cost(&mut world, &add), (":11".into(), 3, 1));
    ask(
        &mut world,
        &[
            ("EXISTS job:4", ":0"),
            ("EXISTS job:11", ":1"),
            ("LLEN b", ":3"),
            ("XLEN events", ":4"),
        ],
    );
}

#[test]
fn what_a_script_does_on_wrong_predictions_has_no_effect() {
    for misdeed in [
        "while true do end",
        "error('predicted')",
        "redis.call('flushall')",
        "redis.call('publish', 'channel', 'predicted')",
        "while true do redis.call('incr', 'c') end",
        "redis.call('set', 'c', string.rep('x', 5000000))",
    ] {
        let mut world = world(3, Faults::default());
        let script = format!(
            "if redis.call('get', KEYS[1]) == ARGV[1] then {misdeed} end return redis.call('incr', KEYS[2])"
        );
        ask(&mut world, &[("SET a old", "+OK")]);
        cost(&mut world, &["EVAL", &script, "2", "a", "b", "never"]);
        ask(&mut world, &[("SET a new", "+OK")]);
        let (reply, _, entries) = cost(&mut world, &["EVAL", &script, "2", "a", "b", "old"]);
        assert_eq!((&*reply, entries), (":2", 1), "{misdeed}");
        ask(&mut world, &[("MGET a b c", "*3 $3 new $1 2 $-1")]);
    }
}

#[test]
fn a_script_whose_every_command_needs_the_last_reply_goes_step_by_step() {
    let mut world = world(4, Faults::default());
    let script = "local n = 1 for i = 1, 50 do n = redis.call('incrby', KEYS[1 + i % 2], n % 7 + 1) end return n";
    let mut whole = World::new(4, 3, Faults::default());
    for _ in 0..3 {
        let args = ["EVAL", script, "2", "a", "b"];
        let (reply, _, entries) = cost(&mut world, &args);
        assert_eq!((reply, entries), (cost(&mut whole, &args).0, 1));
    }
}

#[test]
fn pipelined_scripts_share_their_round_trips() {
    let mut world = world(5, Faults::default());
    let add = ["EVAL", ADD, "2", "a", "b", "x"];
    (0..2).for_each(|_| drop(cost(&mut world, &add)));
    let entries = world.fake.prepared();
    (0..129).for_each(|_| world.send_args(&add));
    world.settle();
    let replies: Vec<String> = world.replies().iter().map(text).collect();
    assert_eq!(
        replies,
        (3..132).map(|id| format!(":{id}")).collect::<Vec<_>>()
    );
    // The first starts before the others have arrived.
    assert_eq!(world.fake.prepared() - entries, 3);
}

/// The fake cluster, with a sequencer.
struct WithSequencer(Arc<Fake>, Mutex<Vec<(Bytes, u64)>>);

impl StoreSender for WithSequencer {
    fn local(&self) -> StoreId {
        self.0.local()
    }
    fn send(&self, store: StoreId, request: Request, sink: &Arc<dyn ReplySink>, token: u64) {
        self.0.send(store, request, sink, token);
    }
    fn call(&self, _: StoreId, call: PeerCall, _: &Arc<dyn ReplySink>, token: u64) {
        let PeerCall::Sequencer(request) = call else {
            panic!("{call:?}");
        };
        self.1.lock().push((request, token));
    }
    fn read_local(&self, _: RangeId, _: u64, _: EvaluatorId, _: &Bytes) -> Option<Bytes> {
        None
    }
    fn local_routes(&self) -> Vec<Route> {
        self.0.local_routes()
    }
    fn want_route(&self, key: &[u8]) {
        self.0.want_route(key);
    }
}

#[derive(Default)]
struct Responses(Mutex<Vec<(u64, Response)>>);

impl ReplySink for Responses {
    fn complete(&self, token: u64, response: Response) {
        self.0.lock().push((token, response));
    }

    fn at_work(&self, _: u64) {}
}

const ORIGIN: TxnEvalInputs = TxnEvalInputs {
    unix_us: 0,
    seed: 0,
    author: 0,
    is_monitored: false,
    reports_misses: false,
};

fn arguments(args: &[&str]) -> Vec<Bytes> {
    args.iter()
        .map(|arg| Bytes::copy_from_slice(arg.as_bytes()))
        .collect()
}

fn script(world: &World, args: &[&str]) -> Box<dyn TxnWork> {
    let (frontend, spec) = (world.frontend.clone(), spec::lookup(b"eval").unwrap());
    let commands = CrossRangeCommands::one(
        frontend,
        RespVersion::Resp2,
        Database::new(0),
        spec,
        arguments(args),
        ORIGIN,
    );
    Box::new(TxnBatch::of_one(
        world.frontend.transactions.clone(),
        Box::new(commands),
    ))
}

/// The replies of [`end_at_sequencer`].
fn run_at_sequencer(world: &mut World, works: Vec<Box<dyn TxnWork>>) -> Vec<String> {
    // The frontend learns all leaders.
    world.ask("DBSIZE");
    let ended = end_at_sequencer(world, works).into_iter();
    let replies = ended.map(|(_, ended)| text(&ended.unwrap())).collect();
    rest(world);
    replies
}

/// Begins all transactions at once, while `a` is contended. Returns when and how each has ended.
fn end_at_sequencer(world: &mut World, works: Vec<Box<dyn TxnWork>>) -> Vec<(u64, TxnResult)> {
    world.ask(
        "MSET a0 0 b0 0 c0 0 d0 0 e0 0 f0 0 g0 0 h0 0 i0 0 j0 0 k0 0 l0 0 m0 0 n0 0 o0 0 p0 0",
    );
    let shared = world.frontend.transactions.clone();
    shared
        .conflicts
        .note(&record_key(Database::new(0), b"a"), world.now);
    let mut sequencer = Sequencer::new(
        shared.clone(),
        vec![(EvaluatorId::REDIS, member::decode)],
        Box::new(|| 0),
    );
    let (stores, responses) = (
        WithSequencer(world.fake.clone(), Mutex::default()),
        Arc::new(Responses::default()),
    );
    let sink: Arc<dyn ReplySink> = responses.clone();
    let run = |work| {
        (
            TxnCoordinator::new(shared.clone(), work, world.now + 5_000),
            None,
        )
    };
    let mut runs: Vec<_> = works.into_iter().map(run).collect();
    while runs.iter().any(|(_, ended)| ended.is_none()) {
        world.now += 1;
        let io = TxnIo {
            now_ms: world.now,
            stores: &stores,
            sink: &sink,
        };
        let mut heard = std::mem::take(&mut *responses.0.lock());
        heard.extend(world.fake.step());
        for (token, response) in &heard {
            if is_for_lock_resolver(*token) {
                shared
                    .lock_resolver
                    .on_response(*token, response.clone(), io.now_ms, &stores);
            }
            sequencer.on_response(*token, response, io);
        }
        for (run, ended) in runs.iter_mut().filter(|(_, ended)| ended.is_none()) {
            let mut heard = heard.iter().cloned();
            *ended = heard
                .find_map(|(token, it)| run.on_response(token, it, io))
                .or_else(|| run.on_timer(io))
                .map(|ended| (io.now_ms, ended));
        }
        for (request, token) in std::mem::take(&mut *stores.1.lock()) {
            sequencer.on_request(request, sink.clone(), token, io.now_ms);
        }
        sequencer.on_timer(io);
        shared.lock_resolver.on_timer(io.now_ms, &stores);
    }
    runs.into_iter().filter_map(|(_, ended)| ended).collect()
}

#[test]
fn scripts_that_conflict_take_one_log_entry_together() {
    let mut world = world(6, Faults::default());
    let add = ["EVAL", ADD, "2", "a", "b", "x"];
    (0..2).for_each(|_| drop(cost(&mut world, &add)));
    let speculative_runs = world
        .frontend
        .transactions
        .metrics
        .speculative_runs
        .load(Relaxed);
    let works = (0..100).map(|_| script(&world, &add)).collect();
    let replies = run_at_sequencer(&mut world, works);
    assert_eq!(
        replies,
        (3..103).map(|id| format!(":{id}")).collect::<Vec<_>>()
    );
    let metrics = &world.frontend.transactions.metrics;
    let counts = [
        &metrics.batches,
        &metrics.members,
        &metrics.speculative_runs,
    ]
    .map(|it| it.load(Relaxed));
    assert_eq!(counts, [1, 100, speculative_runs + 1]);
    ask(&mut world, &[("LLEN b", ":102"), ("XLEN events", ":102")]);
}

#[test]
fn a_poisonous_member_changes_no_other_reply() {
    let count = "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])";
    for (poison, expected) in [
        (
            "redis.call('incr', KEYS[1]) error({err = 'BAD luck'})",
            "-BAD luck",
        ),
        (
            "redis.call('incr', KEYS[1]) return redis.call('dbsize') > 0",
            ":1",
        ),
        (
            "redis.call('incr', KEYS[1]) for i = 1, 5000 do redis.call('get', 'c') end return 1",
            ":1",
        ),
        (
            "redis.call('incr', KEYS[1]) local n = 1 for i = 1, 99 do n = redis.call('incrby', 'c', n % 7 + 1) end return 1",
            ":1",
        ),
    ] {
        let mut world = world(7, Faults::default());
        let works =
            [count, poison, count].map(|text| script(&world, &["EVAL", text, "2", "a", "b"]));
        let replies = run_at_sequencer(&mut world, works.into());
        assert!(replies[1].starts_with(expected), "{poison}: {replies:?}");
        assert_eq!([&replies[0], &replies[2]], [":1", ":2"], "{poison}");
        ask(&mut world, &[("MGET a b", "*2 $1 3 $1 2")]);
    }
}

#[test]
fn a_member_whose_watched_key_has_changed_fails_alone() {
    let mut world = world(8, Faults::default());
    let incr = |key| {
        encode_command(
            RespVersion::Resp2,
            Database::new(0),
            &arguments(&["INCR", key]),
        )
    };
    let transaction = |watched: &[(Bytes, Bytes)]| -> Box<dyn TxnWork> {
        let args = exec::arguments(watched, vec![incr("a"), incr("b")]);
        Box::new(
            CrossRangeCommands::exec(world.frontend.clone(), RespVersion::Resp2, &args, ORIGIN)
                .unwrap(),
        )
    };
    let stale = [(
        record_key(Database::new(0), b"c"),
        Bytes::from("another leader's stamp"),
    )];
    let works = vec![transaction(&[]), transaction(&stale), transaction(&[])];
    assert_eq!(
        run_at_sequencer(&mut world, works),
        ["*2 :1 :1", "*-1", "*2 :2 :2"]
    );
    assert_eq!(world.frontend.transactions.metrics.batches.load(Relaxed), 1);
}

#[test]
fn a_script_that_only_reads_logs_nothing() {
    let mut world = world(9, Faults::default());
    let script = "return {redis.call('exists', KEYS[1]), redis.call('exists', KEYS[2])}";
    for _ in 0..2 {
        assert_eq!(cost(&mut world, &["EVAL_RO", script, "2", "a", "b"]).2, 0);
    }
}

/// Lets a transaction reserve a key. It says no more, so the key is held for six seconds.
fn hold(world: &mut World, key: &str) -> TxnCoordinator {
    let frontend = world.frontend.clone();
    let (args, spec) = (
        arguments(&["EVAL", "redis.call('incr', KEYS[1])", "1", key]),
        spec::lookup(b"eval").unwrap(),
    );
    let work = CrossRangeCommands::one(
        frontend,
        RespVersion::Resp2,
        Database::new(0),
        spec,
        args,
        ORIGIN,
    );
    let mut run = TxnCoordinator::new(
        world.frontend.transactions.clone(),
        Box::new(work),
        world.now + 5_000,
    );
    let sink: Arc<dyn ReplySink> = Arc::new(Responses::default());
    run.begin(TxnIo {
        now_ms: world.now,
        stores: &*world.fake,
        sink: &sink,
    });
    (0..20).for_each(|_| world.step());
    run
}

#[test]
fn a_script_does_not_wait_for_a_key_that_it_has_only_predicted() {
    let mut world = world(10, Faults::default());
    let script = "redis.call('incr', KEYS[2]) return redis.call('incr', 'job:' .. redis.call('get', KEYS[1]))";
    let args = ["EVAL", script, "2", "a", "b"];
    ask(&mut world, &[("SET a 1", "+OK")]);
    cost(&mut world, &args);
    ask(&mut world, &[("SET a 2", "+OK")]);
    let _held = hold(&mut world, "job:1");
    world.send_args(&args);
    assert!(world.settle() < 1_000);
    assert_eq!(text(&world.replies()[0]), ":1");
    assert_eq!(
        world.frontend.transactions.metrics.conflicts.load(Relaxed),
        1
    );
}

#[test]
fn a_member_that_waits_for_a_held_key_does_not_hold_up_the_others() {
    let mut world = world(11, Faults::default());
    world.ask("DBSIZE");
    let _held = hold(&mut world, "held");
    let count = "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])";
    let works = ["b", "held", "b"].map(|key| script(&world, &["EVAL", count, "2", "a", key]));
    let began = world.now;
    let ended = end_at_sequencer(&mut world, works.into());
    for (at, reply) in [(0, ":1"), (2, ":2")] {
        let (ended_ms, ended) = &ended[at];
        assert_eq!(text(ended.as_ref().unwrap()), reply);
        assert!(ended_ms - began < 1_000, "after {} ms", ended_ms - began);
    }
    assert!(ended[1].0 - began > 4_000, "the key was not held");
}
