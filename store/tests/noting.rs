//! What a worker tells others of its writes: when they are visible, and only what is wanted.

use crate::alone;

use alone::RANGE;
use bytes::Bytes;
use prost::Message as _;
use rangekv_model::database::Database;
use rangekv_model::eval::{Evaluator, LOCK_KEYS};
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command, with_author};
use rangekv_model_redis::events::{self, EventClasses};
use rangekv_model_redis::layout::keys;
use rangekv_proto::internal::txn_request::{Commands, Commit, Kind, Prepare};
use rangekv_proto::internal::{ParticipantAddress, TxnRequest};
use rangekv_proto::*;
use rangekv_store::config::Config;
use rangekv_store::engine::StateEngine;
use rangekv_store::engine::mem::MemEngine;
use rangekv_store::event::{ClockReading, Event, Outbox};
use rangekv_store::notices::{self, WriteNotifier};
use rangekv_store::shared::StoreShared;
use rangekv_store::worker::{Evaluators, Worker};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

/// Notices with their tokens, and whether the records of the key `k` were there when they came.
#[derive(Default)]
struct Heard {
    all: Mutex<Vec<(u64, Bytes, bool)>>,
    engine: Mutex<Option<Arc<dyn StateEngine>>>,
}

impl ReplySink for Heard {
    fn complete(&self, token: u64, response: Response) {
        let engine = self.engine.lock().unwrap();
        let engine = engine.as_ref().expect("an engine");
        let is_there = engine
            .get(&keys::record_key(Database::new(0), b"k"))
            .is_some();
        let notice = response.expect("nothing is lost");
        self.all.lock().unwrap().push((token, notice, is_there));
    }

    fn at_work(&self, _: u64) {}
}

struct Nobody;

impl ReplySink for Nobody {
    fn complete(&self, _: u64, response: Response) {
        assert!(response.is_ok(), "{response:?}");
    }

    fn at_work(&self, _: u64) {}
}

struct Store {
    worker: Worker,
    shared: Arc<StoreShared>,
    heard: Arc<Heard>,
    subscriptions: Arc<AtomicU32>,
    now: ClockReading,
}

impl Store {
    fn new(subscriptions: u32) -> Store {
        let engine: Arc<dyn StateEngine> = Arc::new(MemEngine::new());
        let shared = Arc::new(StoreShared::default());
        let (heard, subscriptions) = (
            Arc::<Heard>::default(),
            Arc::new(AtomicU32::new(subscriptions)),
        );
        *heard.engine.lock().unwrap() = Some(engine.clone());
        let notices = WriteNotifier::new(subscriptions.clone(), heard.clone());
        assert!(shared.notices.set(notices).is_ok());
        let redis = Arc::new(RedisModel) as Arc<dyn Evaluator>;
        let evaluators = Evaluators::new([(EvaluatorId::REDIS, redis)]);
        let now = ClockReading {
            mono_ns: 1_000_000,
            wall_ms: 1_000,
        };
        shared.raise_cluster_version(ClusterVersion::CURRENT);
        let config = Config {
            clear_records_min: 2,
            ..Config::new(StoreId(1), 1)
        };
        let worker = alone::worker(config, engine, shared.clone(), evaluators, now);
        let mut store = Store {
            worker,
            shared,
            heard,
            subscriptions,
            now,
        };
        store.work();
        store
    }

    fn work(&mut self) {
        while self.worker.has_work() {
            let mut outbox = Outbox::default();
            if self.worker.begin_round(self.now, &mut outbox) {
                self.worker.sync(self.now);
            }
            self.worker.finish_round(self.now, &mut outbox);
            self.now.mono_ns += 1_000_000;
        }
    }

    fn ask(&mut self, term: u64, body: RequestBody) {
        let request = Request {
            range: RANGE,
            version: 1,
            term,
            mark: Default::default(),
            request_stream: RequestStreamTag::NONE,
            body,
        };
        let event = Event::Request {
            request,
            sink: Arc::new(Nobody),
            token: 0,
            arrived_ns: 0,
        };
        self.worker.handle(self.now, event);
    }

    /// Runs commands in one round. Returns the notices.
    fn run(&mut self, lines: &[&str]) -> Vec<(u64, Bytes, bool)> {
        for line in lines {
            let body = RequestBody::Command {
                evaluator: EvaluatorId::REDIS,
                read_only: line.starts_with("GET"),
                command: encode(line),
            };
            self.ask(0, body);
        }
        self.work();
        self.heard()
    }

    fn heard(&self) -> Vec<(u64, Bytes, bool)> {
        std::mem::take(&mut *self.heard.all.lock().unwrap())
    }

    /// Sends a message about a transaction across ranges.
    fn tell(&mut self, term: u64, kind: Kind) {
        let attempt = TxnAttemptId {
            store: StoreId(9),
            boot: 1,
            number: 1,
        };
        let request = TxnRequest {
            attempt: Some(attempt.into()),
            kind: Some(kind),
        };
        self.ask(term, RequestBody::Txn(request.encode_to_vec().into()));
        self.work();
    }
}

fn encode(line: &str) -> Bytes {
    let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
    encode_command(RespVersion::Resp2, Database::new(0), &args)
}

fn names(notes: &Bytes) -> Vec<Bytes> {
    let mut notes = notes.clone();
    let all = std::iter::from_fn(|| events::take(&mut notes));
    all.map(|event| event.name).collect()
}

#[test]
fn written_keys_and_events_are_told_when_they_can_be_read() {
    let classes = EventClasses::parse(b"KAm")
        .expect("classes")
        .subscriptions();
    let mut store = Store::new(classes | LOCK_KEYS);
    let first = std::mem::take(&mut *store.heard.all.lock().unwrap());
    // A leader does not know what the one before it has told.
    let bounds = first.iter().map(|(token, ..)| *token);
    assert!(bounds.eq([notices::TAKEN_OVER]), "{first:?}");

    let heard = store.run(&["SET k 1", "SET l 2", "GET none"]);
    assert!(heard.iter().all(|(.., is_there)| *is_there), "{heard:?}");
    let notes = heard.iter().filter(|(token, ..)| *token == notices::NOTES);
    let notes: Vec<Bytes> = notes.flat_map(|(_, notes, _)| names(notes)).collect();
    assert_eq!(notes, ["set", "set", "keymiss"]);
    let written = heard.iter().filter(|(t, ..)| *t == notices::WRITTEN);
    let written: Vec<&Bytes> = written.map(|(_, lock_keys, _)| lock_keys).collect();
    let mut named = notices::WrittenKeys::default();
    let mut lock_keys = [b"k", b"l"].map(|key| keys::record_key(Database::new(0), key));
    lock_keys.sort();
    lock_keys.iter().for_each(|lock_key| named.add(lock_key, 0));
    assert_eq!(written, [&named.finish()]);

    store.subscriptions.store(0, Ordering::Relaxed);
    assert_eq!(store.run(&["SET k 1", "DEL k", "GET k"]), []);
}

/// So a client that does not want to hear of its own writes hears of none, whatever ranges they lie in.
#[test]
fn writes_of_a_transaction_have_their_author() {
    let mut store = Store::new(LOCK_KEYS);
    let leader = store.shared.routes().pop().and_then(|route| route.leader);
    let term = leader.expect("a leader").term;
    let anchor = keys::record_key(Database::new(0), b"k");
    let address = ParticipantAddress {
        anchor: anchor.clone(),
        range: RANGE.0,
        version: 1,
        term,
    };
    let commands = Commands {
        evaluator: EvaluatorId::REDIS.0.into(),
        commands: vec![with_author(7, &encode("SET k 1"))],
    };
    let prepare = Prepare {
        commands: Some(commands),
        anchor: anchor.clone(),
        head: Some(address.clone()),
        participants: vec![address],
        ..Prepare::default()
    };
    store.tell(term, Kind::Prepare(prepare));
    let mut named = notices::WrittenKeys::default();
    named.add(&anchor, 7);
    let named = named.finish();
    let names = |heard: Vec<(u64, Bytes, bool)>| {
        let mut written = heard.into_iter().filter(|(t, ..)| *t == notices::WRITTEN);
        written.any(|(_, lock_keys, _)| {
            lock_keys
                .windows(named.len())
                .any(|part| part == &named[..])
        })
    };
    assert!(!names(store.heard()), "nothing is committed yet");
    let lock_keys = Vec::new();
    store.tell(
        term,
        Kind::Commit(Commit {
            anchor,
            lock_keys,
            ..Default::default()
        }),
    );
    assert!(names(store.heard()));
}

/// Nobody knows which keys were there.
#[test]
fn after_a_clear_anything_may_have_been_written() {
    let mut store = Store::new(LOCK_KEYS);
    store.run(&["SET k 1", "SET l 2", "SET m 3"]);
    let heard = store.run(&["\0FLUSH  100 ALL"]);
    let first = [b"k", b"l", b"m"].map(|key| keys::record_key(Database::new(0), key));
    let first = first.iter().min().expect("three keys");
    let span = notices::bounds(first, &keys::all_databases().end);
    assert_eq!(heard, [(notices::TAKEN_OVER, span, false)]);
}
