//! The first worker and a secondary worker, step by step. One store, virtual time.

use crate::alone;

use bytes::Bytes;
use rangekv_model::database::Database;
use rangekv_model::eval::Evaluator;
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_proto::*;
use rangekv_store::config::Config;
use rangekv_store::engine::mem::MemEngine;
use rangekv_store::event::{ClockReading, Event, Outbox};
use rangekv_store::shared::StoreShared;
use rangekv_store::worker::{Evaluators, Worker};
use std::sync::{Arc, Mutex};

const RANGE: RangeId = RangeId(2);

#[derive(Default)]
struct Replies(Mutex<Vec<(u64, Response)>>);

impl ReplySink for Replies {
    fn complete(&self, token: u64, response: Response) {
        self.0.lock().unwrap().push((token, response));
    }

    fn at_work(&self, _: u64) {}
}

fn round(worker: &mut Worker, now: ClockReading, events: Vec<Event>) {
    for event in events {
        worker.handle(now, event);
    }
    let mut outbox = Outbox::default();
    if worker.begin_round(now, &mut outbox) {
        worker.sync(now);
    }
    worker.finish_round(now, &mut outbox);
    worker.check_invariants();
}

/// assignments-keep-order. The secondary worker gets a core so seldom that ticks take requests back from it.
#[test]
fn requests_keep_their_order_whoever_handles_them() {
    const REQUESTS: u64 = 2_000;
    let mut now = ClockReading {
        mono_ns: 1_000_000_000,
        wall_ms: 1_000_000,
    };
    let shared = Arc::new(StoreShared::default());
    let redis: Arc<dyn Evaluator> = Arc::new(RedisModel);
    let mut worker = alone::worker(
        Config::new(StoreId(1), 1),
        Arc::new(MemEngine::new()),
        shared.clone(),
        Evaluators::new([(EvaluatorId::REDIS, redis)]),
        now,
    );
    (0..10).for_each(|_| round(&mut worker, now, Vec::new()));
    let secondary = worker.add_secondary_worker(|_| {});
    worker.use_secondary_workers(1);
    let replies = Arc::new(Replies::default());
    let increment = |token| Event::Request {
        request: Request {
            range: RANGE,
            version: shared.cell(RANGE).expect("its range").version(),
            term: 0,
            mark: TraceMark::NONE,
            request_stream: RequestStreamTag::NONE,
            body: RequestBody::Command {
                evaluator: EvaluatorId::REDIS,
                read_only: false,
                command: encode_command(
                    RespVersion::Resp2,
                    Database::new(0),
                    &["INCR", "n"].map(Bytes::from),
                ),
            },
        },
        sink: replies.clone(),
        token,
        arrived_ns: 0,
    };
    let (mut helped, mut taken_back) = (0, 0);
    for step in 1..=REQUESTS + 100 {
        now.mono_ns += 1_000_000;
        let mut events = Vec::from_iter((step <= REQUESTS).then(|| increment(step)));
        now = worker.sort(now, &mut events);
        taken_back += events.len().saturating_sub(1);
        round(&mut worker, now, events);
        worker.assign();
        if let Some(mut turn) = (step % 7 == 0).then(|| secondary.turn(|| now)).flatten() {
            helped += turn.events.len();
            round(&mut turn.worker, now, std::mem::take(&mut turn.events));
        }
    }
    assert!(helped > 500 && taken_back > 10, "{helped}, {taken_back}");
    let replies = replies.0.lock().unwrap();
    assert_eq!(replies.len() as u64, REQUESTS);
    for (token, reply) in replies.iter() {
        assert_eq!(reply, &Ok(format!(":{token}\r\n").into()));
    }
}
