//! Commands that are slow, or write more than fits into one log entry, beside others. One store, virtual time; each
//! test decides when rounds happen and when evaluations on other threads end.

use crate::alone;

use bytes::Bytes;
use prost::Message as _;
use rangekv_model::database::Database;
use rangekv_model::eval::Evaluator;
use rangekv_model::memory::MemoryCheck;
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::slot_start;
use rangekv_proto::internal::{AdminCommand, Attempt, ParticipantAddress, TxnRequest};
use rangekv_proto::internal::{admin_command as admin, txn_request as txn};
use rangekv_proto::*;
use rangekv_store::config::Config;
use rangekv_store::engine::mem::MemEngine;
use rangekv_store::event::{ClockReading, Event, OffloadedWork, Outbox};
use rangekv_store::metrics::Vote;
use rangekv_store::shared::StoreShared;
use rangekv_store::worker::{Evaluators, Worker};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

#[derive(Default)]
struct Replies(Mutex<BTreeMap<u64, Response>>);

impl ReplySink for Replies {
    fn complete(&self, token: u64, response: Response) {
        let before = self.0.lock().unwrap().insert(token, response);
        assert!(before.is_none(), "request {token} is answered twice");
    }

    fn at_work(&self, _: u64) {}
}

/// A store that leads all its ranges.
pub struct Store {
    worker: Worker,
    pub shared: Arc<StoreShared>,
    replies: Arc<Replies>,
    now: ClockReading,
    sent: u64,
    /// Of the next request.
    request_stream: RequestStreamTag,
    /// Evaluations that have not ended, oldest first.
    evaluations: VecDeque<OffloadedWork>,
}

impl Store {
    /// With one range over all keys.
    pub fn new(configure: impl Fn(&mut Config)) -> Store {
        let mut config = Config::new(StoreId(1), 1);
        configure(&mut config);
        let now = ClockReading {
            mono_ns: 1_000_000_000,
            wall_ms: 1_000_000,
        };
        let shared = Arc::new(StoreShared::default());
        shared.raise_cluster_version(ClusterVersion::CURRENT);
        let redis: Arc<dyn Evaluator> = Arc::new(RedisModel);
        let worker = alone::worker(
            config,
            Arc::new(MemEngine::new()),
            shared.clone(),
            Evaluators::new([(EvaluatorId::REDIS, redis)]),
            now,
        );
        let mut store = Store {
            worker,
            shared,
            replies: Arc::default(),
            now,
            sent: 0,
            request_stream: RequestStreamTag::NONE,
            evaluations: VecDeque::new(),
        };
        store.settle();
        store
    }

    fn handle(&mut self, event: Event) {
        self.worker.handle(self.now, event);
        self.worker.check_invariants();
    }

    /// One round, a millisecond after the last.
    fn round(&mut self) {
        self.now.mono_ns += 1_000_000;
        let mut outbox = Outbox::default();
        if self.worker.begin_round(self.now, &mut outbox) {
            self.worker.sync(self.now);
        }
        self.worker.finish_round(self.now, &mut outbox);
        self.worker.check_invariants();
        self.evaluations.extend(outbox.offloaded);
    }

    /// Lets so many milliseconds pass. No evaluation ends meanwhile.
    pub fn pass(&mut self, ms: u64) {
        (0..ms).for_each(|_| self.round());
    }

    /// Ends the oldest evaluation on another thread.
    fn end_evaluation(&mut self) {
        if let Some(evaluation) = self.evaluations.pop_front() {
            self.handle(evaluation.run());
        }
    }

    /// Ends everything that is under way.
    pub fn settle(&mut self) {
        for _ in 0..100 {
            self.round();
            self.end_evaluation();
        }
    }

    fn term(&self, range: RangeId) -> u64 {
        let route = self.shared.cell(range).and_then(|cell| cell.route());
        route.and_then(|route| route.leader).expect("it leads").term
    }

    pub fn request(&mut self, range: RangeId, body: RequestBody) -> u64 {
        self.sent += 1;
        let cell = self.shared.cell(range).expect("a range of the store");
        let is_participant = matches!(body, RequestBody::Txn(_));
        let request = Request {
            range,
            version: cell.version(),
            term: if is_participant { self.term(range) } else { 0 },
            mark: TraceMark::NONE,
            request_stream: std::mem::take(&mut self.request_stream),
            body,
        };
        self.handle(Event::Request {
            request,
            sink: self.replies.clone(),
            token: self.sent,
            arrived_ns: 0,
        });
        self.sent
    }

    /// Sends a Redis command. Returns its token.
    pub fn send(&mut self, range: RangeId, line: &str) -> u64 {
        let body = RequestBody::Command {
            evaluator: EvaluatorId::REDIS,
            read_only: ["\0COUNT", "MGET", "EVAL_RO"]
                .iter()
                .any(|name| line.starts_with(name)),
            command: command(line),
        };
        self.request(range, body)
    }

    /// Sends commands of one connection to range 2. Returns their tokens.
    pub fn pipeline(&mut self, lines: &[&str]) -> Vec<u64> {
        let send = |(n, line): (usize, &&str)| {
            self.request_stream = RequestStreamTag::new(std::num::NonZeroU64::MIN, n == 0);
            self.send(RangeId(2), line)
        };
        lines.iter().enumerate().map(send).collect()
    }

    /// The reply to a command of another connection, if it comes while no evaluation ends.
    pub fn peek(&mut self, line: &str) -> Option<Bytes> {
        let token = self.send(RangeId(2), line);
        (0..10).for_each(|_| self.round());
        self.take_reply(token).map(Result::unwrap)
    }

    /// Sets the clock forward or back, and waits until the store goes by it. No evaluation ends meanwhile.
    fn move_clock(&mut self, by_ms: i64) {
        self.now.wall_ms = self.now.wall_ms.saturating_add_signed(by_ms);
        (0..100).for_each(|_| self.round());
    }

    /// Sends a message of the only transaction. Returns its token.
    pub fn send_txn(&mut self, kind: txn::Kind) -> u64 {
        let request = TxnRequest {
            attempt: Some(Attempt {
                store: 9,
                boot: 1,
                number: 1,
            }),
            kind: Some(kind),
        };
        self.request(RangeId(2), RequestBody::Txn(request.encode_to_vec().into()))
    }

    /// Sends a message of the only transaction, and waits for the answer. No evaluation ends meanwhile.
    fn tell(&mut self, kind: txn::Kind) {
        let token = self.send_txn(kind);
        (0..10).for_each(|_| self.round());
        self.take_reply(token).expect("an answer").unwrap();
    }

    fn change(&mut self, range: RangeId, kind: admin::Kind) -> u64 {
        let command = AdminCommand { kind: Some(kind) };
        self.request(range, RequestBody::Admin(command.encode_to_vec().into()))
    }

    pub fn take_reply(&mut self, token: u64) -> Option<Response> {
        self.replies.0.lock().unwrap().remove(&token)
    }

    /// The reply to a command when everything has ended.
    pub fn ask(&mut self, line: &str) -> Response {
        let token = self.send(RangeId(2), line);
        self.settle();
        self.take_reply(token).expect("an answer")
    }
}

const COUNT: &str = "\0COUNT  1000";

pub fn command(line: &str) -> Bytes {
    let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
    encode_command(RespVersion::Resp2, Database::ZERO, &args)
}

/// The first step of a transaction.
pub fn step(line: &str) -> txn::Kind {
    txn::Kind::Step(txn::Step {
        commands: Some(txn::Commands {
            evaluator: EvaluatorId::REDIS.0.into(),
            commands: vec![command(line)],
        }),
        ..txn::Step::default()
    })
}

/// `MSET` of the keys with these numbers.
fn mset(numbers: std::ops::Range<u32>, value: &str) -> String {
    let pairs = numbers.map(|n| format!(" {{t}}{n} {value}"));
    format!("MSET{}", pairs.collect::<String>())
}

fn counted(reply: Response) -> u32 {
    let reply = String::from_utf8(reply.expect("a count").to_vec()).unwrap();
    let (_, count) = reply.trim_end().rsplit_once(':').expect("a number");
    count.parse().unwrap()
}

#[test]
fn a_long_pipeline_behind_a_slow_command_takes_several_rounds() {
    let mut store = Store::new(|config| config.evaluation_steps_max = 50);
    let (slow, quick) = (mset(0..200, "v"), mset(0..10, "w"));
    let lines = [&slow].into_iter().chain([&quick; 500]);
    let tokens = store.pipeline(&Vec::from_iter(lines.map(String::as_str)));
    store.round();
    assert_eq!(store.evaluations.len(), 1, "the case is too small");
    store.end_evaluation();
    store.pass(4);
    assert!(store.take_reply(tokens[1]).is_some() && store.take_reply(tokens[500]).is_none());
    store.settle();
    store.take_reply(tokens[500]).expect("an answer").unwrap();
}

#[test]
fn a_keyspace_scan_sees_all_of_a_large_write_or_nothing() {
    // On the worker, and on other threads.
    for steps in [4_000, 5] {
        let mut store = Store::new(|config| {
            config.chunk_records_max = 2;
            config.evaluation_steps_max = steps;
        });
        let write = store.send(RangeId(2), &mset(0..20, "v"));
        let mut counts = Vec::new();
        let mut is_written = false;
        for _ in 0..60 {
            store.end_evaluation();
            is_written |= store.take_reply(write).is_some();
            let count = store.send(RangeId(2), COUNT);
            let evaluations = store.evaluations.len();
            store.round();
            // The write's own evaluation goes on; that of the keyspace scan ends at once.
            while store.evaluations.len() > evaluations {
                store.end_evaluation();
            }
            store.round();
            let count = counted(
                store
                    .take_reply(count)
                    .expect("a keyspace scan does not wait"),
            );
            assert!(
                count == 20 || count == 0 && !is_written,
                "{count} of 20 keys"
            );
            counts.push(count);
        }
        assert!(is_written && counts[0] == 0, "{counts:?}");
        assert!(counts.is_sorted(), "{counts:?}");
    }
}

#[test]
fn a_command_that_finds_keys_on_its_way_waits_for_large_writes_to_them() {
    for delay in 0..12 {
        let mut store = Store::new(|config| {
            config.chunk_bytes_max = 1_000;
            config.evaluation_steps_max = 75;
        });
        store.ask(&mset(0..40, "old")).unwrap();
        let write = store.send(RangeId(2), &mset(0..60, &"v".repeat(100)));
        let flush = store.send(RangeId(2), "\0FLUSH  1000 ALL");
        let offload = store.shared.metrics.long_evaluations.get();
        assert_eq!(offload, 1, "only the second one takes long");
        (0..delay).for_each(|_| store.round());
        store.settle();
        for token in [write, flush] {
            let reply = store.take_reply(token).expect("an answer");
            reply.expect("it is carried out");
        }
        let left = counted(store.ask(COUNT));
        assert!(left == 0 || left == 60, "{left} of 60 keys are left");
    }
}

/// Prepares the only transaction. Returns the message that commits it.
fn prepared(store: &mut Store, line: &str) -> txn::Kind {
    prepared_after(store, 0, line)
}

/// The same after so many steps.
fn prepared_after(store: &mut Store, steps: u32, line: &str) -> txn::Kind {
    let set = command(line);
    let anchor = RedisModel.named(&set).remove(0);
    let address = ParticipantAddress {
        anchor: anchor.clone(),
        range: 2,
        version: store.shared.cell(RangeId(2)).unwrap().version(),
        term: store.term(RangeId(2)),
    };
    // Its client may be told OK as soon as all participants are prepared.
    store.tell(txn::Kind::Prepare(txn::Prepare {
        commands: Some(txn::Commands {
            evaluator: EvaluatorId::REDIS.0.into(),
            commands: vec![set],
        }),
        participants: vec![address.clone()],
        head: Some(address),
        steps,
        anchor: anchor.clone(),
        ..txn::Prepare::default()
    }));
    let lock_keys = Vec::new();
    txn::Kind::Commit(txn::Commit {
        anchor,
        lock_keys,
        ..Default::default()
    })
}

/// A store with 60 keys, in which the check of the first 20 is slow.
fn slow_to_clear() -> Store {
    let mut store = Store::new(|config| {
        config.evaluation_steps_max = 15;
        config.clear_records_min = 20;
    });
    store.ask(&mset(0..60, "old")).unwrap();
    store
}

#[test]
fn a_slow_flush_clears_spans_too() {
    let mut store = slow_to_clear();
    store.ask("\0FLUSH  5 ALL").unwrap();
    assert_eq!(counted(store.ask(COUNT)), 0, "it went key by key");
}

#[test]
fn a_slow_flush_clears_up_to_a_lock() {
    let mut store = slow_to_clear();
    let commit = prepared(&mut store, "APPEND {t}9 er");
    store.ask("\0FLUSH  5 ALL").unwrap();
    store.tell(commit);
    assert_eq!(counted(store.ask(COUNT)), 1);
}

#[test]
fn a_slow_flush_clears_nothing_that_was_locked_meanwhile() {
    let mut store = slow_to_clear();
    let flush = store.send(RangeId(2), "\0FLUSH  1000 ALL");
    // The last key, which the flush has not looked at.
    let commit = prepared(&mut store, "APPEND {t}9 er");
    store.settle();
    assert!(store.take_reply(flush).is_none(), "it has broken a lock");
    store.tell(commit);
    store.settle();
    store.take_reply(flush).expect("an answer").unwrap();
    assert_eq!(counted(store.ask(COUNT)), 0);
}

#[test]
fn a_slow_flush_removes_the_keys_of_a_transaction_that_came_before() {
    let mut store = Store::new(|config| config.evaluation_steps_max = 75);
    store.ask(&mset(0..60, "old")).unwrap();
    let commit = prepared(&mut store, "SET new v");
    let flush = store.send(RangeId(2), "\0FLUSH  1000 ALL");
    store.tell(commit);
    assert_eq!(store.evaluations.len(), 1, "the flush takes long");
    store.settle();
    store.take_reply(flush).expect("an answer").unwrap();
    assert_eq!(counted(store.ask(COUNT)), 0);
}

#[test]
fn large_writes_count_as_writes_in_flight() {
    let mut store = Store::new(|config| {
        config.chunk_records_max = 2;
        // Large writes count by an eighth.
        config.pending_writes_bytes_max = 200;
    });
    let large = store.send(RangeId(2), &mset(0..20, &"v".repeat(100)));
    let refused = store.send(RangeId(2), "SET other v");
    store.settle();
    assert!(store.take_reply(large).unwrap().is_ok());
    let refused = store.take_reply(refused).unwrap();
    assert!(
        matches!(refused, Err(RequestError::Busy { .. })),
        "{refused:?}"
    );
    assert!(store.ask("SET other v").is_ok());
}

#[test]
fn a_read_removes_only_keys_that_have_expired_and_not_returned() {
    // The removals fit into one entry, or don't.
    for records_max in [1_000, 2] {
        let mut store = Store::new(|config| {
            config.chunk_records_max = records_max;
            config.evaluation_steps_max = 5;
        });
        for n in 0..10 {
            store.ask(&format!("SET {{t}}{n} old PX 1000")).unwrap();
        }
        store.now.mono_ns += 2_000_000_000;
        store.now.wall_ms += 2_000;
        store.round();
        let names: Vec<String> = (0..10).map(|n| format!("{{t}}{n}")).collect();
        let read = store.pipeline(&[&format!("MGET {}", names.join(" "))])[0];
        store.round();
        assert_eq!(store.evaluations.len(), 1, "the case is too small");
        let write = store.send(RangeId(2), "SET {t}7 new");
        (0..5).for_each(|_| store.round());
        store
            .take_reply(write)
            .expect("no reader delays it")
            .unwrap();
        store.settle();
        store.take_reply(read).expect("an answer").unwrap();
        assert_eq!(counted(store.ask(COUNT)), 1, "the new value is lost");
    }
}

#[test]
fn a_key_that_a_slow_read_found_expired_is_not_kept_by_an_older_transaction() {
    let others = (0..200).map(|n| format!(" {{t}}{n}")).collect::<String>();
    let script = "for\ti=1,1e5\tdo\tend\treturn\tredis.call('mget','k')";
    for read in [format!("MGET k{others}"), format!("EVAL_RO {script} 0")] {
        let mut store = Store::new(|config| config.evaluation_steps_max = 50);
        store.ask("SET k old PX 1000").unwrap();
        // The transaction's time stands still from here on.
        store.tell(step("GET other"));
        store.now.mono_ns += 2_000_000_000;
        store.now.wall_ms += 2_000;
        let token = store.pipeline(&[&read])[0];
        store.round();
        assert_eq!(store.evaluations.len(), 1, "the case is too small");
        // The range may refuse it. Then there is nothing to commit.
        let commit = prepared_after(&mut store, 1, "PERSIST k");
        if store.shared.metrics.votes.of(Vote::Yes).get() == 1 {
            store.tell(commit);
        }
        store.settle();
        let found = has_old(store.take_reply(token).expect("an answer"));
        assert_eq!(found, has_old(store.ask("MGET k")), "{read:.8}");
    }
}

fn has_old(reply: Response) -> bool {
    reply.unwrap().windows(3).any(|part| part == b"old")
}

/// A store whose key `k` has expired, and a read of `k` that is slow there.
fn with_expired_key() -> (Store, String) {
    let mut store = Store::new(|config| config.evaluation_steps_max = 50);
    store.ask("SET k old PX 1000").unwrap();
    store.move_clock(2_000);
    let others = (0..200).map(|n| format!(" {{t}}{n}")).collect::<String>();
    (store, format!("MGET k{others}"))
}

#[test]
fn a_slow_read_waits_until_it_can_remove_an_expired_key() {
    let (mut store, read) = with_expired_key();
    // Nobody else may write where a transaction has scanned.
    store.tell(step(COUNT));
    let read = store.pipeline(&[&read])[0];
    store.settle();
    assert!(store.take_reply(read).is_none(), "the key is still there");
    store.tell(txn::Kind::Release(txn::Release {}));
    store.settle();
    assert!(!has_old(store.take_reply(read).expect("an answer")));
    store.move_clock(-2_000);
    assert!(!has_old(store.ask("MGET k")), "the key is back");
}

#[test]
fn a_slow_read_finds_a_key_that_was_kept_while_time_ran_back() {
    let (mut store, read) = with_expired_key();
    let read = store.pipeline(&[&read])[0];
    store.move_clock(-2_000);
    assert_eq!(store.peek("PERSIST k").unwrap(), ":1\r\n");
    store.settle();
    assert!(has_old(store.take_reply(read).expect("an answer")));
}

#[test]
fn a_slow_read_is_refused_if_its_expired_key_has_gone_to_another_range() {
    let (mut store, read) = with_expired_key();
    let read = store.pipeline(&[&read])[0];
    // "k" lies in slot 7629.
    let split = admin::Split {
        key: slot_start(7_000),
        new_range: 3,
        new_replicas: vec![31],
    };
    store.change(RangeId(2), admin::Kind::Split(split));
    (0..10).for_each(|_| store.round());
    store.settle();
    let reply = store.take_reply(read).expect("an answer");
    let is_refused = matches!(reply, Err(RequestError::EpochNotMatch { .. }));
    assert!(is_refused, "{reply:?}");
}

#[test]
fn a_slow_read_that_begins_again_sees_no_later_write_of_its_connection() {
    for has_request_stream in [true, false] {
        let (mut store, read) = with_expired_key();
        let lines = [&read[..], "SET k old"];
        let tokens = if has_request_stream {
            store.pipeline(&lines)
        } else {
            lines.map(|line| store.send(RangeId(2), line)).to_vec()
        };
        store.settle();
        assert!(!has_old(store.take_reply(tokens[0]).expect("an answer")));
        assert!(has_old(store.ask("MGET k")));
    }
}

/// The milliseconds of a stream's first id.
fn time_of(reply: Response) -> u64 {
    let reply = String::from_utf8_lossy(&reply.unwrap()).into_owned();
    let (before, _) = reply.rsplit_once("-0\r\n").expect("an id");
    before.rsplit('\n').next().unwrap().parse().unwrap()
}

#[test]
fn a_clock_that_stands_still_advances_before_versions_repeat() {
    let mut store = Store::new(|config| config.evaluation_steps_max = 50);
    store.move_clock(60_000);
    let first = time_of(store.ask("XADD a * f v"));
    store.move_clock(-30_000);
    assert_eq!(time_of(store.ask("XADD b * f v")), first);
    // Each takes an eighth of the seeds.
    for _ in 0..8 {
        store.ask("EVAL for\ti=1,1e5\tdo\tend 1 a").unwrap();
    }
    assert_eq!(time_of(store.ask("XADD c * f v")), first + 1);
}

/// The ids of `XADD` show the range's clock. It also gives the changes of a DynamoDB item their order in a stream.
#[test]
fn the_clock_of_a_range_covers_a_slow_write_during_which_time_ran_back() {
    let slow = "EVAL for\ti=1,1e5\tdo\tend\treturn\tredis.call('xadd',KEYS[1],'*','f','v') 1 a";
    for is_participant in [false, true] {
        let mut store = Store::new(|config| config.evaluation_steps_max = 50);
        store.move_clock(60_000);
        let token = if is_participant {
            store.send_txn(step(slow))
        } else {
            store.send(RangeId(2), slow)
        };
        store.move_clock(-30_000);
        assert_eq!(store.evaluations.len(), 1, "the case is too small");
        store.settle();
        let first = time_of(store.take_reply(token).expect("an answer"));
        let second = time_of(store.ask("XADD b * f v"));
        assert!(first <= second, "{first}, then {second}");
    }
}

/// Keeps several slow commands under way until `token` is answered.
fn reply_among_slow_writes(store: &mut Store, ranges: &[(RangeId, &str)], token: u64) -> Response {
    let mut open: Vec<u64> = Vec::new();
    for n in 0..400 {
        open.retain(|token| store.take_reply(*token).is_none());
        for (range, tag) in ranges {
            if open.len() < 3 * ranges.len() && store.shared.cell(*range).is_some() {
                let keys = ["x", "y", "z"].map(|key| format!(" {{{tag}}}{key}{n} v"));
                open.push(store.send(*range, &format!("MSET{}", keys.concat())));
            }
        }
        store.round();
        // The others go on.
        if store.evaluations.len() > 1 || n % 5 == 0 {
            store.end_evaluation();
        }
        if let Some(reply) = store.take_reply(token) {
            return reply;
        }
    }
    panic!("no answer while commands that take long write");
}

#[test]
fn a_range_changes_although_there_is_always_a_slow_command() {
    for (steps, records_max) in [(1, 1_000), (1, 1), (4_000, 1)] {
        let mut store = Store::new(|config| {
            config.evaluation_steps_max = steps;
            config.chunk_records_max = records_max;
        });
        // "foo" lies in slot 12182, "bar" in slot 5061.
        let (left, right) = ((RangeId(2), "bar"), (RangeId(3), "foo"));
        let all = [left, (RangeId(2), "foo")];
        let begin = store.send(RangeId(2), "SET {bar} v");
        reply_among_slow_writes(&mut store, &all, begin).unwrap();

        let learner = admin::ChangeReplicas {
            conf_version: 1,
            changes: vec![admin::Change {
                kind: admin::ChangeKind::AddLearner as i32,
                replica: 9,
                store: 2,
            }],
            leave_joint: false,
        };
        let change = store.change(RangeId(2), admin::Kind::ChangeReplicas(learner));
        reply_among_slow_writes(&mut store, &all, change).expect("a learner more");
        let no_learner = admin::ChangeReplicas {
            conf_version: 2,
            changes: vec![admin::Change {
                kind: admin::ChangeKind::RemoveLearner as i32,
                replica: 9,
                store: 2,
            }],
            leave_joint: false,
        };
        let change = store.change(RangeId(2), admin::Kind::ChangeReplicas(no_learner));
        reply_among_slow_writes(&mut store, &all, change).expect("a learner less");

        let split = admin::Split {
            key: slot_start(8_000),
            new_range: 3,
            new_replicas: vec![31],
        };
        let split = store.change(RangeId(2), admin::Kind::Split(split));
        reply_among_slow_writes(&mut store, &all, split).expect("a split");
        let both = [left, right];
        let begin = store.send(RangeId(3), "SET {foo} v");
        reply_among_slow_writes(&mut store, &both, begin).unwrap();

        let merge = admin::Merge {
            source: 3,
            source_conf_version: 3,
            source_version: 2,
        };
        let merge = store.change(RangeId(2), admin::Kind::Merge(merge));
        reply_among_slow_writes(&mut store, &both, merge).expect("a merge");
        store.settle();
        assert!(store.ask("SET {foo} v").is_ok());
    }
}

#[test]
fn a_command_without_memory_for_its_result_is_refused_and_changes_nothing() {
    let mut store = Store::new(|config| config.evaluation_steps_max = 5);
    let value = "v".repeat(100_000);
    for field in 0..30 {
        store.ask(&format!("HSET {{t}}h {field} {value}")).unwrap();
    }
    store.ask(&format!("SET {{t}}s {value}")).unwrap();
    let mget = format!("MGET{}", " {t}s".repeat(30));
    for line in ["HGETALL {t}h", "COPY {t}h {t}copy", &mget] {
        let token = store.send(RangeId(2), line);
        store.round();
        let evaluation = store.evaluations.pop_front().expect("it takes long");
        let guard: MemoryCheck = Arc::new(|read| read.scanned_bytes + read.fetched_bytes < 2 << 20);
        store.handle(evaluation.run_while(&guard));
        store.settle();
        match store.take_reply(token) {
            Some(Err(RequestError::Busy { reason, .. })) => {
                assert!(reason.to_string().contains("memory"))
            }
            other => panic!("{line}: {:?}", other.map(|reply| reply.map(|r| r.len()))),
        }
    }
    // The refused commands hold no keys.
    assert_eq!(store.ask("EXISTS {t}copy").unwrap(), ":0\r\n");
    assert_eq!(store.ask("COPY {t}h {t}copy").unwrap(), ":1\r\n");
}

#[test]
fn no_command_passes_an_earlier_one_of_its_connection() {
    // The first command waits for a lock, or is evaluated on another thread.
    for is_locked in [true, false] {
        let mut store = Store::new(|config| config.evaluation_steps_max = 15);
        let commit = is_locked.then(|| prepared(&mut store, "SET {t}0 old"));
        let job = mset(0..if is_locked { 1 } else { 60 }, "new");
        let tokens = store.pipeline(&[&job, "SET flag new", "GET {t}0"]);
        assert_eq!(store.peek("GET flag").unwrap(), "$-1\r\n");
        commit.into_iter().for_each(|commit| store.tell(commit));
        store.settle();
        let replies = tokens
            .into_iter()
            .map(|token| store.take_reply(token).unwrap().unwrap());
        assert_eq!(
            replies.collect::<Vec<_>>(),
            ["+OK\r\n", "+OK\r\n", "$3\r\nnew\r\n"]
        );
    }
}

#[test]
fn commands_behind_a_script_that_needs_other_ranges_are_refused_until_the_request_stream_begins_anew()
 {
    let mut store = Store::new(|_| {});
    let tokens = store.pipeline(&["EVAL return(redis.call('dbsize')) 0", "SET flag new"]);
    store.settle();
    let refusal = store.take_reply(tokens[1]).unwrap();
    assert!(
        matches!(
            refusal,
            Err(RequestError::Busy {
                retry_after_ms: 0,
                ..
            })
        ),
        "{refusal:?}"
    );
    assert_eq!(store.peek("GET flag").unwrap(), "$-1\r\n");
    store.pipeline(&["GET flag", "SET flag new"]);
    assert_eq!(store.peek("GET flag").unwrap(), "$3\r\nnew\r\n");
}

#[test]
fn a_command_that_has_waited_is_refused_if_memory_has_run_out_meanwhile() {
    rangekv_testing::in_own_process(|| {
        rangekv_model::memory::set_safety(|_| false);
        let assert_refused = |store: &mut Store, token, behind| {
            store.settle();
            let reply = store.take_reply(token).expect("an answer");
            let error = reply.expect_err(behind).to_string();
            assert!(error.contains("too little memory"), "{behind}: {error}");
        };
        for line in ["MGET k", "GETSET k new"] {
            let mut store = Store::new(|config| config.evaluation_steps_max = 15);
            let commit = prepared(&mut store, "SET k old");
            let token = store.send(RangeId(2), line);
            store.tell(commit);
            assert_refused(&mut store, token, "behind a lock");

            let tokens = store.pipeline(&[&mset(0..60, "v"), line]);
            assert_refused(&mut store, tokens[1], "behind a slow command");

            let split = admin::Split {
                key: slot_start(16_000),
                new_range: 3,
                new_replicas: vec![30],
            };
            store.change(RangeId(2), admin::Kind::Split(split));
            let token = store.send(RangeId(2), line);
            let step = store.send_txn(step(line));
            assert_refused(&mut store, token, "behind a split");
            assert_refused(&mut store, step, "a step behind a split");
            assert_eq!(store.ask("GET k").unwrap(), "$3\r\nold\r\n");
        }
    });
}

#[test]
fn commands_that_wait_for_a_script_get_busy_after_the_threshold() {
    rangekv_testing::in_own_process(|| {
        let mut store = Store::new(|_| {});
        store.send(
            RangeId(2),
            "EVAL for\ti=1,1e6\tdo\tend\treturn(redis.call('incr',KEYS[1])) 1 k",
        );
        let tokens = store.pipeline(&["INCR k", "INCR other"]);
        store.pass(200);
        rangekv_model_redis::script::busy::set_threshold(400);
        store.pass(100);
        assert_eq!(store.take_reply(tokens[0]), None);
        store.pass(200);
        let [refused, behind] = [0, 1].map(|n| store.take_reply(tokens[n]).unwrap().unwrap());
        assert!(refused.starts_with(b"-BUSY "), "{refused:?}");
        assert_eq!(behind, ":1\r\n");
        store.settle();
        assert_eq!(store.ask("INCR k").unwrap(), ":2\r\n");
    });
}

#[test]
fn the_first_request_of_a_request_stream_cancels_its_slow_read_but_no_write() {
    let mut store = Store::new(|config| config.evaluation_steps_max = 5);
    let keys = String::from_iter((0..40).map(|n| format!(" {{t}}{n}")));
    for (name, is_cancelled) in [("MSET", false), ("MGET", true)] {
        let line = format!("{name}{keys}");
        let earlier = store.pipeline(&[&line, &line]);
        store.pass(10);
        assert_eq!(store.evaluations.len(), 1);
        let retry = store.pipeline(&[&line])[0];
        store.settle();
        for token in earlier {
            assert_eq!(store.take_reply(token).unwrap().is_err(), is_cancelled);
        }
        assert!(store.take_reply(retry).unwrap().is_ok());
    }
}
