//! Transactions with a client token whose items and token lie in several ranges. A client leaves them to the door of any
//! node, as `src/node/transactions.rs` carries them out. If it hears nothing, it asks another door, while the first one
//! may still be at work.

use crate::cluster::{trace, Caller, Cluster, Event};
use crate::door::DoorCall;
use crate::finisher::{answered, asked};
use crate::placement::NO_CONNECTION;
use crate::world::schedule::MS;
use rand::Rng;
use rangekv_proto::{Request, RequestError, Response, StoreId};
use rangekv_router::retry::DoorError;
use rangekv_router::txn::is_finishers;
use rangekv_router::txn::run::{Ended, Io};
use rangekv_router::txn::work::Work;
use rangekv_router::txn::{Failure, Run};

/// Stands for a connection in the requests of these transactions.
pub(crate) const NO_SESSION: usize = NO_CONNECTION - 1;

/// For so long a door tries, in milliseconds.
const PATIENCE_MS: u64 = 2_500;

/// A transaction that a door carries out.
pub(crate) struct Doing {
    caller: Caller,
    /// The client's token for its attempt.
    token: u64,
    run: Run,
    ended: Option<Ended>,
}

impl Doing {
    fn hear(&mut self, input: impl FnOnce(&mut Run) -> Option<Ended>) {
        if self.ended.is_none() {
            self.ended = input(&mut self.run);
        }
    }
}

impl Cluster {
    /// A client asks a door.
    pub(crate) fn ask_door(&mut self, caller: Caller, token: u64, work: Box<dyn Work>) {
        let node = self.rng.random_range(0..self.nodes.len());
        let now = self.schedule.now();
        let is_heard = self.nodes[node]
            .process
            .as_ref()
            .is_some_and(|process| process.paused_until <= now);
        if !is_heard || self.rng.random_bool(self.client_loss()) {
            return;
        }
        trace!(self, "{caller:?} asks the door of n{node} ({token})");
        self.counts.apart += 1;
        let shared = self.nodes[node].process().front.transactions.clone();
        self.at_door(node, |all, io| {
            let mut run = Run::new(shared, work, io.now_ms + PATIENCE_MS);
            let ended = run.begin(io);
            all.push(Doing {
                caller,
                token,
                run,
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
                // It ignores responses to others.
                doing.hear(|run| run.on_response(call.token, response.clone(), io));
            }
        });
    }

    /// A door does what is due.
    pub(crate) fn look_at_transactions(&mut self, node: usize) {
        self.at_door(node, |all, io| {
            for doing in all {
                doing.hear(|run| run.on_timer(io));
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

    fn send_for_door(&mut self, node: usize, store: StoreId, request: Request, token: u64) {
        if is_finishers(token) {
            return self.send_for_finisher(node, store, request, token);
        }
        trace!(
            self,
            "the door of n{node} asks s{store} ({token}) range {} version {}: {}",
            request.range,
            request.version,
            asked(&request.body)
        );
        let call = DoorCall {
            node,
            connection: NO_SESSION,
            generation: self.nodes[node].incarnation,
            token,
            at: node,
            stream: 0,
        };
        self.send_from(call, store, request.into());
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
