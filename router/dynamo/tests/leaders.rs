//! The leaders' part in transactions across ranges, for one transaction at a time: nothing is ever locked.

use super::cluster::{Cluster, apply, context};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rangekv_model::eval::{Evaluator, Txn, WatchTracker};
use rangekv_model_dynamo::DynamoModel;
use rangekv_proto::internal::txn_reply::{Kind as Answer, LockKeys, Replies};
use rangekv_proto::internal::txn_request::{Commands, Kind};
use rangekv_proto::internal::{Attempt, TxnReply, TxnRequest};
use rangekv_proto::*;
use rangekv_router::cache::SharedRouteCache;
use rangekv_router::retry::RetryPolicy;
use rangekv_router::stores::StoreSender;
use rangekv_router::txn::run::{TxnIo, TxnResult};
use rangekv_router::txn::work::TxnWork;
use rangekv_router::txn::{SharedTxnState, TxnCoordinator, is_for_lock_resolver};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

type Writes = BTreeMap<Bytes, Option<Bytes>>;

/// A lock key is unchanged, as long as the test does not say otherwise.
struct Remembered(bool);

impl WatchTracker for Remembered {
    fn stamp(&self) -> Bytes {
        Bytes::from_static(b"now")
    }
    fn unchanged(&self, _: &[u8], stamp: &[u8]) -> bool {
        assert_eq!(stamp, b"now");
        !self.0
    }
}

struct Leaders<'a> {
    cluster: &'a Cluster,
    responses: Mutex<VecDeque<(u64, Response)>>,
    staged: Mutex<BTreeMap<(u64, Bytes), Writes>>,
    /// What the steps of an attempt have written in a range.
    stepped: Mutex<BTreeMap<(u64, RangeId), Writes>>,
}

struct Nowhere;

impl ReplySink for Nowhere {
    fn complete(&self, _: u64, _: Response) {}

    fn at_work(&self, _: u64) {}
}

/// Runs a transaction until it is over everywhere.
pub fn transact(cluster: &Cluster, work: Box<dyn TxnWork>) -> TxnResult {
    let sink: Arc<dyn ReplySink> = Arc::new(Nowhere);
    let cache = Arc::new(SharedRouteCache::new());
    cache.apply_routes(cluster.routes());
    let transactions =
        SharedTxnState::new(StoreId(1), 1, cache, RetryPolicy::default(), sink.clone());
    let shared = Arc::new(transactions);
    let leaders = Leaders {
        cluster,
        responses: Mutex::default(),
        staged: Mutex::default(),
        stepped: Mutex::default(),
    };
    let mut now_ms = 0;
    let mut run = TxnCoordinator::new(shared.clone(), work, 5_000);
    let io = |now_ms| TxnIo {
        now_ms,
        stores: &leaders,
        sink: &sink,
    };
    let mut ended = run.begin(io(now_ms));
    while ended.is_none() || !shared.lock_resolver.is_empty() {
        let next = leaders.responses.lock().pop_front();
        match next {
            Some((token, response)) if is_for_lock_resolver(token) => {
                shared
                    .lock_resolver
                    .on_response(token, response, now_ms, &leaders);
            }
            Some((token, response)) => {
                ended = run.on_response(token, response, io(now_ms)).or(ended);
            }
            None => {
                now_ms += 1;
                if ended.is_none() {
                    ended = run.on_timer(io(now_ms));
                }
                shared.lock_resolver.on_timer(now_ms, &leaders);
            }
        }
    }
    assert!(leaders.staged.lock().is_empty(), "locks are left");
    ended.expect("just seen")
}

impl Leaders<'_> {
    fn answer(&self, request: &Request) -> Response {
        let at = |start: &Bytes| self.cluster.range_at(start);
        let cuts = self.cluster.cuts.lock().clone();
        let start = match request.range.0 {
            0 => Bytes::new(),
            n => cuts[n as usize - 1].clone(),
        };
        let (range, start, end) = at(&start);
        assert_eq!(range, request.range);
        if *self.cluster.away.lock() == Some(range) {
            return Err(RequestError::Unavailable("away".into()));
        }
        let now_ms = rangekv_router_dynamo::backend::Backend::now_ms(self.cluster);
        let context = context(&start, &end, now_ms);
        let changed = std::mem::take(&mut *self.cluster.changed.lock());
        let remembered = Remembered(changed);
        let records = self.cluster.records.lock().clone();
        let message = match &request.body {
            RequestBody::Txn(message) => message.clone(),
            RequestBody::Command { command, .. } => {
                let mut txn = Txn::new(&records).with_watches(&remembered);
                return Ok(DynamoModel.evaluate(&context, command, &mut txn));
            }
            _ => panic!("{request:?}"),
        };
        let TxnRequest { attempt, kind } = TxnRequest::decode(message).unwrap();
        let Attempt { number, .. } = attempt.unwrap();
        // A step has no anchor.
        let vote = |commands: Option<Commands>, anchor: Option<Bytes>| {
            let commands = commands.unwrap().commands;
            let mut all = Txn::new(&records);
            all.extend(
                self.stepped
                    .lock()
                    .remove(&(number, range))
                    .unwrap_or_default(),
            );
            let mut replies = Vec::new();
            for command in commands {
                let mut txn = Txn::new(&all);
                replies.push(DynamoModel.evaluate(&context, &command, &mut txn));
                let done = txn.into_done();
                all.take_over(done);
                if all.is_refused() {
                    break;
                }
            }
            if all.is_refused() {
                Answer::No(Replies {
                    replies,
                    ..Replies::default()
                })
            } else {
                match anchor {
                    Some(anchor) => self
                        .staged
                        .lock()
                        .insert((number, anchor), all.into_writes()),
                    None => self
                        .stepped
                        .lock()
                        .insert((number, range), all.into_writes()),
                };
                Answer::Yes(Replies {
                    replies,
                    ..Replies::default()
                })
            }
        };
        let kind = match kind.unwrap() {
            Kind::Step(step) => vote(step.commands, None),
            Kind::Prepare(prepare) => vote(prepare.commands, Some(prepare.anchor)),
            Kind::Commit(commit) => {
                let writes = self.staged.lock().remove(&(number, commit.anchor));
                let records = &mut *self.cluster.records.lock();
                apply(records, writes.expect("prepared"));
                Answer::Done(LockKeys::default())
            }
            Kind::Abort(abort) => {
                let anchor = abort.address.unwrap().anchor;
                self.staged.lock().remove(&(number, anchor));
                Answer::Done(LockKeys::default())
            }
            Kind::Forget(_) | Kind::Release(_) => Answer::Done(LockKeys::default()),
            other => panic!("{other:?}"),
        };
        Ok(TxnReply { kind: Some(kind) }.encode_to_vec().into())
    }
}

impl StoreSender for Leaders<'_> {
    fn local(&self) -> StoreId {
        StoreId(1)
    }

    fn send(&self, _: StoreId, request: Request, _: &Arc<dyn ReplySink>, token: u64) {
        let response = self.answer(&request);
        self.responses.lock().push_back((token, response));
    }

    fn read_local(&self, _: RangeId, _: u64, _: EvaluatorId, _: &Bytes) -> Option<Bytes> {
        None
    }

    fn local_routes(&self) -> Vec<Route> {
        Vec::new()
    }
}
