//! Measures what a command costs from its bytes to those of its reply, without sockets, threads, Raft and disk: parser,
//! session, dispatcher, and the Redis model over a map in memory.
//!
//! `session_cost COMMAND COUNT PIPELINE` runs a command `COUNT` times, in batches of `PIPELINE`. `COMMAND` is `get`,
//! `set`, `hget` or `ping`. To count instructions:
//!
//! ```text
//! valgrind --tool=callgrind --toggle-collect='*drive*' target/release/examples/session_cost get 20000 1
//! ```

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use rangekv_model::eval::{EvalContext, Evaluator, SEED_STEP, Txn};
use rangekv_model_redis::RedisModel;
use rangekv_proto::*;
use rangekv_router::cache::SharedRouteCache;
use rangekv_router::stores::StoreSender;
use rangekv_router::txn::SharedTxnState;
use rangekv_router_redis::resp::{Parser, RequestLimits};
use rangekv_router_redis::session::{
    Config, ConnectionControl, NodeServices, RedisFrontend, Session,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Number of keys, so few that each is used several times.
const KEYS: u64 = 100;

/// The only store of a cluster with one range. It has no log: a write takes effect when it is
/// evaluated.
struct Store {
    range: RangeDescriptor,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    records: BTreeMap<Bytes, Bytes>,
    evaluations: u64,
    responses: Vec<(u64, Response)>,
}

impl State {
    fn evaluate(&mut self, range: &RangeDescriptor, command: &Bytes) -> Bytes {
        self.evaluations += 1;
        let context = EvalContext {
            now_ms: 1_700_000_000_000,
            uncertainty_ms: 0,
            latest_ms: 1_700_000_000_000,
            seed: self.evaluations.wrapping_mul(SEED_STEP),
            start: &range.start,
            end: &range.end,
            cluster: rangekv_proto::ClusterVersion::CURRENT,
            cache: None,
        };
        let mut txn = Txn::new(&self.records);
        let reply = RedisModel.evaluate(&context, command, &mut txn);
        for (key, record) in txn.into_writes() {
            match record {
                Some(record) => self.records.insert(key, record),
                None => self.records.remove(&key),
            };
        }
        reply
    }
}

impl StoreSender for Store {
    fn local(&self) -> StoreId {
        StoreId(1)
    }

    fn send(&self, _: StoreId, request: Request, _: &Arc<dyn ReplySink>, token: u64) {
        let (RequestBody::Command { command, .. } | RequestBody::Write { command, .. }) =
            &request.body
        else {
            unreachable!("nothing but commands");
        };
        let mut state = self.state.lock();
        let reply = state.evaluate(&self.range, command);
        state.responses.push((token, Ok(reply)));
    }

    fn read_local(&self, _: RangeId, _: u64, _: EvaluatorId, command: &Bytes) -> Option<Bytes> {
        Some(self.state.lock().evaluate(&self.range, command))
    }

    fn local_routes(&self) -> Vec<Route> {
        Vec::new()
    }
}

struct NullSink;

impl ReplySink for NullSink {
    fn complete(&self, _: u64, _: Response) {}

    fn at_work(&self, _: u64) {}
}

impl ConnectionControl for NullSink {
    fn hang_up(&self) {}
    fn finish(&self) {}
    fn wake(&self) {}
}

impl NodeServices for NullSink {
    fn unix_micros(&self) -> u64 {
        1_700_000_000_000_000
    }
    fn info(&self, _: &str, _: &mut Vec<(String, String)>) {}
}

fn request(words: &[&str]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend(format!("${}\r\n{word}\r\n", word.len()).into_bytes());
    }
    bytes
}

/// The code that is measured.
#[inline(never)]
fn drive(session: &mut Session, store: &Store, batches: &[Vec<u8>]) -> usize {
    turns(session, store, batches)
}

/// Runs a connection's turns, with a batch of commands each.
#[inline(never)]
fn turns(session: &mut Session, store: &Store, batches: &[Vec<u8>]) -> usize {
    let mut parser = Parser::new(RequestLimits::default());
    let (mut buffer, mut args) = (BytesMut::new(), Vec::new());
    let mut replied = 0;
    for (batch, turn) in batches.iter().zip(1u64..) {
        session.begin_turn(turn * 1000);
        buffer.extend_from_slice(batch);
        session.take_in(&mut parser, &mut buffer, &mut args, turn, store);
        session.pump(turn, store);
        session.end_turn(|| turn * 1000 + 500);
        let responses = std::mem::take(&mut store.state.lock().responses);
        if !responses.is_empty() {
            session.begin_turn(turn * 1000 + 600);
            for (token, response) in responses {
                session.on_response(token, response, turn, store);
            }
            session.pump(turn, store);
            session.end_turn(|| turn * 1000 + 700);
        }
        let replies = session.replies();
        replied += replies.len();
        replies.advance(replies.len());
    }
    replied
}

fn main() {
    let args: Vec<String> = std::env::args().collect();
    let [_, command, count, pipeline] = &args[..] else {
        panic!("session_cost get|set|hget|ping COUNT PIPELINE");
    };
    let number = |text: &str| text.parse::<u64>().expect("a number");
    let (count, pipeline) = (number(count), number(pipeline).max(1));
    let range = RangeDescriptor {
        id: RangeId(2),
        start: Bytes::from_static(&[0x20]),
        end: Bytes::new(),
        epoch: Epoch {
            conf_version: 1,
            version: 1,
        },
        replicas: vec![Replica {
            id: ReplicaId(1),
            store: StoreId(1),
            role: ReplicaRole::Voter,
        }],
    };
    let cache = Arc::new(SharedRouteCache::new());
    let leader = LeaderHint {
        store: StoreId(1),
        term: 6,
    };
    cache.apply_routes([Route {
        range: range.clone(),
        leader: Some(leader),
    }]);
    let store = Store {
        range,
        state: Mutex::default(),
    };
    let (config, nobody) = (Config::default(), Arc::new(NullSink));
    let transactions =
        SharedTxnState::new(StoreId(1), 1, cache.clone(), config.policy, nobody.clone());
    let frontend = Arc::new(RedisFrontend::new(
        config,
        cache,
        Arc::new(transactions),
        nobody,
    ));
    let (from, to) = ("127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned());
    let client = frontend.clients.open(from, to, Arc::new(NullSink), 0, 100);
    let client = client.expect("room for one");
    let mut session = Session::new(frontend, client, Arc::new(NullSink), 1);

    let value = "x".repeat(128);
    let words = |n: u64| {
        let key = format!("key:{:012}", n % KEYS);
        match command.as_str() {
            "get" => request(&["GET", &key]),
            "set" => request(&["SET", &key, &value]),
            "hget" => request(&["HGET", "hash", &key]),
            "ping" => request(&["PING"]),
            other => panic!("{other:?} is no command to be measured"),
        }
    };
    let fill = |n: u64| {
        let key = format!("key:{n:012}");
        [
            request(&["SET", &key, &value]),
            request(&["HSET", "hash", &key, &value]),
        ]
        .concat()
    };
    let filling: Vec<Vec<u8>> = (0..KEYS).map(fill).collect();
    let batches: Vec<Vec<u8>> = (0..count / pipeline)
        .map(|batch| {
            (0..pipeline)
                .flat_map(|n| words(batch * pipeline + n))
                .collect()
        })
        .collect();
    turns(&mut session, &store, &filling);
    let replied = drive(&mut session, &store, &batches);
    println!("{replied} bytes of replies");
}
