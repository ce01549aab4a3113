//! DynamoDB requests that a client leaves to the door of any node: a command of one range, as `src/node/calls.rs` carries it
//! out, or a transaction across ranges, as `src/node/transactions.rs` does. If the client hears nothing, it may ask another
//! door, while the first one is still at work.

use crate::cluster::{trace, Caller, Cluster, Event};
use crate::door::DoorCall;
use crate::finisher::{answered, asked};
use crate::placement::NO_CONNECTION;
use crate::world::schedule::MS;
use bytes::Bytes;
use rand::seq::IndexedRandom;
use rand::Rng;
use rangekv_proto::{
    EvaluatorId, PeerCall, RangeId, ReplySink, Request, RequestError, Response, Route, StoreId,
};
use rangekv_router::dispatch::{RangeCommand, SingleCall};
use rangekv_router::retry::DoorError;
use rangekv_router::stores::Stores;
use rangekv_router::txn::is_finishers;
use rangekv_router::txn::run::{Ended, Io};
use rangekv_router::txn::work::Work;
use rangekv_router::txn::{Failure, Run};
use std::sync::Arc;

/// Stands for a connection in the requests that a door sends for them.
pub(crate) const NO_SESSION: usize = NO_CONNECTION - 1;

/// For so long a door tries, in milliseconds.
const TIME_BUDGET_MS: u64 = 2_500;

/// A call's own tokens have so many bits. The client's token stands above them.
const CALL_BITS: u32 = 24;

/// What a client asks of a door.
pub enum DoorRequest {
    /// A command of one range.
    Command(RangeCommand),
    /// A transaction across ranges.
    Transaction(Box<dyn Work>),
}

/// A request that a door carries out.
pub(crate) struct Doing {
    caller: Caller,
    /// The client's token for its attempt.
    token: u64,
    job: Job,
    ended: Option<Ended>,
}

enum Job {
    Command(Box<SingleCall>),
    Transaction(Box<Run>),
}

impl Doing {
    /// Passes on a response with its token, or with `None` the time.
    fn hear(&mut self, heard: Option<(u64, &Response)>, io: Io<'_>) {
        if self.ended.is_some() {
            return;
        }
        let stores = Tagged(io.stores, self.token);
        self.ended = match (&mut self.job, heard) {
            (Job::Transaction(run), None) => run.on_timer(io),
            // It ignores responses to others.
            (Job::Transaction(run), Some((token, response))) => {
                run.on_response(token, response.clone(), io)
            }
            (Job::Command(call), None) => ended(call.on_timer(io.now_ms, &stores)),
            (Job::Command(call), Some((token, response))) if token >> CALL_BITS == self.token => {
                let own = token % (1 << CALL_BITS);
                ended(call.on_response(own, response.clone(), io.now_ms, &stores))
            }
            (Job::Command(_), Some(_)) => None,
        };
    }
}

fn ended(result: Option<Result<Bytes, DoorError>>) -> Option<Ended> {
    Some(result?.map_err(Failure::Door))
}

/// Adds the client's token to the tokens of one call. In a real process each call has a sink of its own instead.
struct Tagged<'a>(&'a dyn Stores, u64);

impl Stores for Tagged<'_> {
    fn local(&self) -> StoreId {
        self.0.local()
    }

    fn send(&self, store: StoreId, request: Request, sink: &Arc<dyn ReplySink>, token: u64) {
        self.0
            .send(store, request, sink, (self.1 << CALL_BITS) | token);
    }

    fn read_local(
        &self,
        range: RangeId,
        version: u64,
        evaluator: EvaluatorId,
        command: &Bytes,
    ) -> Option<Bytes> {
        self.0.read_local(range, version, evaluator, command)
    }

    fn local_routes(&self) -> Vec<Route> {
        self.0.local_routes()
    }

    fn want_route(&self, key: &[u8]) {
        self.0.want_route(key);
    }
}

impl Cluster {
    /// A client asks the door of a node that runs, as through a load balancer.
    pub(crate) fn ask_door(&mut self, caller: Caller, token: u64, request: DoorRequest) {
        let now = self.schedule.now();
        let runs = |node: &usize| {
            let process = self.nodes[*node].process.as_ref();
            process.is_some_and(|process| process.paused_until <= now)
        };
        let running: Vec<usize> = (0..self.nodes.len()).filter(runs).collect();
        let Some(&node) = running.choose(&mut self.rng) else {
            return;
        };
        if self.rng.random_bool(self.client_loss()) {
            return;
        }
        trace!(self, "{caller:?} asks the door of n{node} ({token})");
        match request {
            DoorRequest::Command(_) => self.counts.single_calls += 1,
            DoorRequest::Transaction(_) => self.counts.cross_range += 1,
        }
        let front = &self.nodes[node].process().front;
        let (shared, cache) = (front.transactions.clone(), front.cache.clone());
        self.at_door(node, |all, io| {
            let deadline_ms = io.now_ms + TIME_BUDGET_MS;
            let (ended, job) = match request {
                DoorRequest::Command(command) => {
                    let mut call = SingleCall::new(cache, shared.names.clone(), io.sink.clone());
                    let stores = Tagged(io.stores, token);
                    let result = call.begin(command, deadline_ms, io.now_ms, &stores);
                    (ended(result), Job::Command(Box::new(call)))
                }
                DoorRequest::Transaction(work) => {
                    let mut run = Run::new(shared, work, deadline_ms);
                    (run.begin(io), Job::Transaction(Box::new(run)))
                }
            };
            all.push(Doing {
                caller,
                token,
                job,
                ended,
            });
        });
    }

    /// A door hears from a store.
    pub(crate) fn door_hears(&mut self, call: DoorCall, response: Response) {
        if self.running(call.node, call.generation).is_none() {
            return;
        }
        trace!(
            self,
            "the door of n{} hears ({}) {}",
            call.node,
            call.token,
            answered(&response)
        );
        self.at_door(call.node, |all, io| {
            for doing in all {
                doing.hear(Some((call.token, &response)), io);
            }
        });
    }

    /// A door does what is due.
    pub(crate) fn look_at_transactions(&mut self, node: usize) {
        self.at_door(node, |all, io| {
            for doing in all {
                doing.hear(None, io);
            }
        });
    }

    fn at_door(&mut self, node: usize, input: impl FnOnce(&mut Vec<Doing>, Io<'_>)) {
        let clock = self.nodes[node].now(self.schedule.now());
        let front = &mut self.nodes[node].process().front;
        let sent = front.transact(clock, input);
        let (over, open): (Vec<_>, Vec<_>) = std::mem::take(&mut front.doing)
            .into_iter()
            .partition(|doing| doing.ended.is_some());
        front.doing = open;
        for (store, request, token) in sent {
            self.send_for_door(node, store, request, token);
        }
        for doing in over {
            let response = response(doing.ended.expect("just seen"));
            if self.rng.random_bool(self.client_loss()) {
                continue;
            }
            let delay = self.rng.random_range(20_000..MS);
            self.schedule.after(
                delay,
                Event::Response {
                    caller: doing.caller,
                    token: doing.token,
                    response,
                },
            );
        }
    }

    fn send_for_door(&mut self, node: usize, store: StoreId, request: PeerCall, token: u64) {
        if is_finishers(token) {
            return self.send_for_finisher(node, store, request, token);
        }
        trace!(
            self,
            "the door of n{node} asks s{store} ({token}) {}",
            asked(&request)
        );
        let call = DoorCall {
            node,
            connection: NO_SESSION,
            generation: self.nodes[node].incarnation,
            token,
            at: node,
            stream: 0,
        };
        self.send_from(call, store, request);
    }
}

/// What the client hears.
fn response(ended: Ended) -> Response {
    let why = match ended {
        Ok(reply) => return Ok(reply),
        Err(Failure::Conflict(unit)) => format!("{unit:?} was held"),
        Err(Failure::Door(DoorError::OutcomeUnknown(why) | DoorError::ReplyLost(why))) => {
            return Err(RequestError::OutcomeUnknown(why));
        }
        Err(Failure::Door(DoorError::Invalid(why))) => return Err(RequestError::Invalid(why)),
        Err(Failure::Door(error)) => error.to_string(),
    };
    Err(RequestError::Unavailable(why))
}
