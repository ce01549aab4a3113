//! A [lone store](super::alone) whose worker the test drives, and its reader.
#![allow(clippy::disallowed_methods)] // Readers on other threads need a real clock.
#![allow(dead_code, reason = "each test uses a part")]

use super::alone::{self, RANGE};
use bytes::Bytes;
use rangekv_model::database::Database;
use rangekv_model::eval::Evaluator;
use rangekv_model_dynamo::DynamoModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::{RedisModel, exec};
use rangekv_proto::*;
use rangekv_store::config::Config;
use rangekv_store::engine::StateEngine;
use rangekv_store::event::{ClockReading, Event, Outbox};
use rangekv_store::reader::LocalReader;
use rangekv_store::shared::StoreShared;
use rangekv_store::worker::{Evaluators, Worker};
use std::sync::{Arc, Mutex};
use std::time::Instant;

#[derive(Default)]
struct Replies(Mutex<Vec<Response>>);

impl ReplySink for Replies {
    fn complete(&self, _: u64, response: Response) {
        self.0.lock().unwrap().push(response);
    }

    fn at_work(&self, _: u64) {}
}

/// A store with one range, which has no other replica.
pub struct Store {
    pub worker: Worker,
    pub reader: LocalReader,
    pub shared: Arc<StoreShared>,
    pub began: Instant,
    replies: Arc<Replies>,
}

pub type Ask = (EvaluatorId, Bytes);

impl Store {
    pub fn over(engine: Arc<dyn StateEngine>, cluster: ClusterVersion) -> Self {
        let shared = Arc::new(StoreShared::default());
        shared.raise_cluster_version(cluster);
        let evaluators = Evaluators::new([
            (
                EvaluatorId::REDIS,
                Arc::new(RedisModel) as Arc<dyn Evaluator>,
            ),
            (
                EvaluatorId::DYNAMO,
                Arc::new(DynamoModel) as Arc<dyn Evaluator>,
            ),
        ]);
        let began = Instant::now();
        let worker = alone::worker(
            Config::new(StoreId(1), 1),
            engine.clone(),
            shared.clone(),
            evaluators.clone(),
            now(began),
        );
        let mut store = Store {
            worker,
            reader: LocalReader::new(shared.clone(), engine, evaluators),
            shared,
            began,
            replies: Arc::default(),
        };
        while store.worker.has_work() {
            store.round();
        }
        store
    }

    pub fn handle(&mut self, event: Event) {
        self.worker.handle(now(self.began), event);
    }

    pub fn round(&mut self) {
        let mut outbox = Outbox::default();
        if self.worker.begin_round(now(self.began), &mut outbox) {
            self.worker.sync(now(self.began));
        }
        self.worker.finish_round(now(self.began), &mut outbox);
        for work in outbox.offloaded {
            self.handle(work.run());
        }
    }

    /// The worker's reply.
    pub fn ask(&mut self, (evaluator, command): &Ask) -> Bytes {
        let request = Request {
            range: RANGE,
            version: 1,
            term: 0,
            mark: Default::default(),
            request_stream: RequestStreamTag::NONE,
            body: RequestBody::Command {
                evaluator: *evaluator,
                read_only: false,
                command: command.clone(),
            },
        };
        self.handle(Event::Request {
            request,
            sink: self.replies.clone(),
            token: 0,
            arrived_ns: 0,
        });
        loop {
            self.round();
            if let Some(response) = self.replies.0.lock().unwrap().pop() {
                return response.expect("a reply");
            }
        }
    }
}

pub fn now(began: Instant) -> ClockReading {
    ClockReading {
        mono_ns: 1_000_000_000 + began.elapsed().as_nanos() as u64,
        wall_ms: 1_000_000,
    }
}

pub fn redis(line: &str) -> Ask {
    let encode = |line: &str| {
        let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
        encode_command(RespVersion::Resp2, Database::new(0), &args)
    };
    let commands: Vec<&str> = line.split(" ; ").collect();
    let command = match &commands[..] {
        [one] => encode(one),
        all => {
            let all = all.iter().map(|line| encode(line)).collect();
            encode_command(
                RespVersion::Resp2,
                Database::new(0),
                &exec::arguments(&[], all),
            )
        }
    };
    (EvaluatorId::REDIS, command)
}
