//! The home of a store's process; `src/node/home.rs` in the simulation.

use crate::cluster::{trace, Cluster};
use crate::door::DoorCall;
use crate::finisher::{answered, asked};
use crate::workloads::once::NO_SESSION;
use parking_lot::Mutex;
use rangekv_proto::{EvaluatorId, ReplySink, RequestError, Response};
use rangekv_router::txn::home::{Decoder, Home};
use rangekv_router::txn::run::Io;
use rangekv_router::txn::{is_finishers, Transactions};
use rangekv_router_dynamo::Items;
use rangekv_router_redis::cross_range::member;
use std::sync::Arc;

/// Stands for a connection in the requests that a home sends.
pub(crate) const HOME: usize = NO_SESSION - 1;

/// The responses of a home, with their tokens.
#[derive(Default)]
pub(crate) struct Answers(Mutex<Vec<(u64, Response)>>);

impl ReplySink for Answers {
    fn complete(&self, token: u64, response: Response) {
        self.0.lock().push((token, response));
    }

    fn at_work(&self, token: u64) {
        self.complete(token, Err(RequestError::AtWork));
    }
}

/// The home of a new process. Its receipts begin at number 0, as if its clock had been set back.
pub(crate) fn new(transactions: Arc<Transactions>) -> Home {
    let decoders: Vec<(EvaluatorId, Decoder)> = vec![
        (EvaluatorId::REDIS, member::decode),
        (EvaluatorId::DYNAMO, Items::decode),
    ];
    Home::new(transactions, decoders, Box::new(|| 0))
}

impl Cluster {
    /// Hands the transactions that have arrived to their homes.
    pub(crate) fn take_in_forwarded(&mut self) -> Result<(), String> {
        for (node, token, request) in std::mem::take(&mut self.forwarded_due) {
            let Some(process) = &self.nodes[node].process else {
                continue;
            };
            if process.paused_until > self.schedule.now() {
                self.forwarded_due.push((node, token, request));
                continue;
            }
            let sink = process.front.home_answers.clone();
            self.at_home(node, |home, io| {
                home.on_request(request, sink, token, io.now_ms)
            })?;
        }
        Ok(())
    }

    /// A home hears from a store.
    pub(crate) fn home_hears(&mut self, call: DoorCall, response: &Response) -> Result<(), String> {
        if self.running(call.node, call.generation).is_none() {
            return Ok(());
        }
        trace!(
            self,
            "the home of n{} hears ({}) {}",
            call.node,
            call.token,
            answered(response)
        );
        self.at_home(call.node, |home, io| {
            home.on_response(call.token, response, io)
        })
    }

    /// Passes an input to a home, and carries out the results.
    pub(crate) fn at_home(
        &mut self,
        node: usize,
        input: impl FnOnce(&mut Home, Io<'_>),
    ) -> Result<(), String> {
        let clock = self.nodes[node].now(self.schedule.now());
        let front = &mut self.nodes[node].process().front;
        let sent = front.at_home(clock, input);
        let answers = std::mem::take(&mut *front.home_answers.0.lock());
        for (store, request, token) in sent {
            if is_finishers(token) {
                self.send_for_finisher(node, store, request, token);
                continue;
            }
            trace!(
                self,
                "the home of n{node} asks s{store} ({token}) {}",
                asked(&request)
            );
            let call = DoorCall {
                node,
                connection: HOME,
                generation: self.nodes[node].incarnation,
                token,
                at: node,
                stream: 0,
            };
            self.send_from(call, store, request);
        }
        let mut answers = answers.into_iter();
        answers.try_for_each(|(token, response)| self.respond(node, token, response))
    }
}
