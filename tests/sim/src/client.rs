//! A client that talks to stores directly, with one operation at a time. It sends an operation to the store
//! that it believes to be the leader, and retries only when that is safe. It uses the router's own route cache
//! and retry policy.
//!
//! If a write gets no reply, the client finds out what became of it, as gateways do. If it sent the write in no certain term, it
//! gives up, and the outcome is unknown. Reads are retried, and so are operations that take effect only once however often
//! they are sent. An operation counts as not executed only if every attempt was refused.
//!
//! Some clients leave their operations on items to a gateway instead ([`crate::frontend`]).

use crate::frontend::GatewayRequest;
use crate::history::{Op, OpId, Reply};
use crate::workloads::items::{ItemOp, Once};
use crate::world::schedule::{MS, Time};
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::Database;
use rangekv_proto::{
    EvaluatorId, INITIAL_TERM, Request, RequestBody, RequestError, RequestStreamTag, Response,
    Route, StoreId, TraceMark, WriteId,
};
use rangekv_router::ambiguous_result::{AmbiguousWrite, WriteIdAllocator, WriteResolution};
use rangekv_router::cache::{RequestTarget, Routes};
use rangekv_router::dispatch::{RangeCommand, RangeSelector};
use rangekv_router::retry::{
    FailedAttempt, RetryAction, RetryDestination, RetryPolicy, RouterError,
};
use std::sync::Arc;

/// An operation in progress.
#[derive(Debug)]
pub struct InFlight {
    /// The operation in the history.
    pub id: OpId,
    /// The record of its key, used for routing.
    pub record: Bytes,
    evaluator: EvaluatorId,
    command: Bytes,
    /// The operation on an item of a table, needed to decode the reply.
    item: Option<ItemOp>,
    /// The transaction of an operation with a token.
    once: Option<Once>,
    read_only: bool,
    /// The operation may be sent again when the outcome is unknown.
    repeatable: bool,
    deadline: Time,
    tries: u32,
    /// Number of consecutive retries without a wait.
    at_once: u32,
    /// The current attempt: its token, its destination, and when it counts as lost.
    attempt: Option<(u64, RequestTarget, Time)>,
    /// The store to which the previous attempt went.
    asked_before: Option<StoreId>,
    /// The outcome of a write attempt is unknown.
    open: bool,
    /// The outcome of an earlier attempt is unknown. No later refusal changes that.
    ambiguous: bool,
    another: bool,
    /// The name of the write in the current attempt, and when it was sent.
    named: Option<(WriteId, Time)>,
    /// Set while the client finds out what became of the write.
    ambiguous_result: Option<AmbiguousWrite>,
}

impl InFlight {
    /// Begins an attempt through a gateway. If the operation is repeatable, the attempt counts as lost at `try_until`.
    fn leave(
        &mut self,
        request: GatewayRequest,
        route: &Route,
        token: u64,
        try_until: Time,
    ) -> Step {
        self.tries += 1;
        self.open |= !self.read_only;
        let asked = RequestTarget {
            range: route.range.id,
            version: route.range.epoch.version,
            store: StoreId(0),
            term: 0,
        };
        let timer = if self.repeatable {
            self.deadline.min(try_until)
        } else {
            self.deadline
        };
        self.attempt = Some((token, asked, timer));
        Step::Leave {
            request,
            token,
            timer,
        }
    }
}

/// What the client wants the simulation to do.
pub enum Step {
    /// Send this request, and call the client again at `timer`.
    Send {
        /// Where to send the request.
        store: StoreId,
        /// The request to send.
        request: Request,
        /// Identifies the response.
        token: u64,
        /// When to call [`Client::on_timer`].
        timer: Time,
    },
    /// Leave the operation to any gateway, and call the client again at `timer`.
    Leave {
        /// What the gateway is to do.
        request: GatewayRequest,
        /// Identifies the response.
        token: u64,
        /// When to call [`Client::on_timer`].
        timer: Time,
    },
    /// Call the client again at this time, with new routes.
    Wait(Time),
    /// The operation ended.
    End(OpId, Ended),
}

/// How an operation ended.
#[derive(Debug)]
pub enum Ended {
    /// A reply arrived.
    Replied(Reply),
    /// The outcome is unknown.
    Unknown,
    /// All attempts were refused.
    NotExecuted,
    /// The store called the request invalid, or the reply can't be decoded. Both are bugs.
    Wrong(String),
}

/// A simulated client that sends one operation at a time directly to stores.
pub struct Client {
    /// The client's number in the history.
    pub number: u32,
    /// The routes that the client knows.
    pub routes: Routes,
    /// Number of the valid wake-up. Earlier ones are ignored.
    pub wake: u64,
    /// The operation in progress.
    pub busy: Option<InFlight>,
    policy: RetryPolicy,
    /// Share of reads sent to a random member, as by a client that doesn't know the new leader.
    astray: f64,
    /// Time limit of an operation.
    pub time_budget: Time,
    /// Names its writes, and counts what became of them.
    pub names: Arc<WriteIdAllocator>,
    rng: SmallRng,
}

impl Client {
    /// Creates a client that knows no routes.
    pub fn new(number: u32, mut rng: SmallRng) -> Client {
        // The longer a client waits, the older the leader that may still reply.
        let read_try_ms = rng.random_range(150..2_500);
        let astray = rng.random_range(0.0..0.3);
        let policy = RetryPolicy {
            read_try_ms,
            ..RetryPolicy::default()
        };
        Client {
            number,
            routes: Routes::default(),
            wake: 0,
            busy: None,
            policy,
            astray,
            time_budget: 2_500 * MS,
            names: Arc::new(WriteIdAllocator::new(number.into())),
            rng,
        }
    }

    /// The random stream for choosing operations.
    pub fn rng(&mut self) -> &mut SmallRng {
        &mut self.rng
    }

    /// Starts an operation.
    pub fn start(&mut self, now: Time, id: OpId, name: &Bytes, record: Bytes, op: &Op) {
        assert!(self.busy.is_none(), "client {} is busy", self.number);
        let (evaluator, command, item) = match op {
            Op::Item(op) => (EvaluatorId::DYNAMO, op.command(name), Some(op.clone())),
            op => {
                let command =
                    encode_command(RespVersion::Resp2, Database::new(0), &op.arguments(name));
                (EvaluatorId::REDIS, command, None)
            }
        };
        let once = item.as_ref().and_then(|op| op.once(name));
        self.busy = Some(InFlight {
            id,
            record,
            evaluator,
            command,
            item,
            once,
            read_only: op.is_read_only(),
            repeatable: op.is_repeatable(),
            deadline: now + self.time_budget,
            tries: 0,
            at_once: 0,
            attempt: None,
            asked_before: None,
            open: false,
            ambiguous: false,
            another: false,
            named: None,
            ambiguous_result: None,
        });
    }

    /// Sends the operation to the leader, if it is known.
    pub fn send(&mut self, now: Time, token: u64) -> Step {
        let op = self.busy.as_mut().expect("an operation to send");
        if now >= op.deadline {
            return self.give_up();
        }
        if let Some(ambiguous_result) = &mut op.ambiguous_result {
            let (store, request, until_ms) = ambiguous_result.ask(&self.routes, now / MS);
            let timer = op.deadline.min(until_ms * MS);
            let asked = ambiguous_result.asked.expect("it has just asked");
            op.attempt = Some((token, asked, timer));
            return Step::Send {
                store,
                request,
                token,
                timer,
            };
        }
        let Some(route) = self.routes.lookup(&op.record).cloned() else {
            return Step::Wait(now + 50 * MS);
        };
        let members = &route.range.replicas;
        assert!(op.attempt.is_none(), "client {} sends twice", self.number);
        let command = op.command.clone();
        let for_gateway = match &op.once {
            Some(once) if !route.range.contains(&once.claimed()) => {
                Some(GatewayRequest::Transaction(once.work()))
            }
            // A command with a token stays with the client, which must see a split between its item and its token.
            None if op.item.is_some() && !self.number.is_multiple_of(3) => {
                Some(GatewayRequest::Command(RangeCommand {
                    to: RangeSelector::At(op.record.clone()),
                    evaluator: op.evaluator,
                    read_only: op.read_only,
                    command: command.clone(),
                }))
            }
            _ => None,
        };
        if let Some(request) = for_gateway {
            return op.leave(request, &route, token, now + self.policy.read_try_ms * MS);
        }
        let (store, term) = match route.leader {
            _ if op.read_only && self.rng.random_bool(self.astray) => {
                let member = members.choose(&mut self.rng).expect("a range has members");
                (member.store, 0)
            }
            Some(hint) if !op.another || Some(hint.store) != op.asked_before => {
                (hint.store, hint.term)
            }
            _ => match members.choose(&mut self.rng) {
                Some(member) => (member.store, 0),
                None => return Step::Wait(now + 50 * MS),
            },
        };
        // Half of the clients send the term of the route, as the router does.
        let term = term * u64::from(self.number.is_multiple_of(2));
        op.tries += 1;
        op.another = false;
        let asked = RequestTarget {
            range: route.range.id,
            version: route.range.epoch.version,
            store,
            term,
        };
        let is_named = !op.read_only && !op.repeatable && term > INITIAL_TERM;
        op.named = is_named.then(|| (self.names.next(), now));
        let timer = if op.repeatable || is_named {
            op.deadline.min(now + self.policy.read_try_ms * MS)
        } else {
            op.deadline
        };
        op.attempt = Some((token, asked, timer));
        op.open |= !op.read_only;
        let body = match op.named {
            Some((id, _)) => RequestBody::Write {
                id,
                evaluator: op.evaluator,
                command,
            },
            None => RequestBody::Command {
                evaluator: op.evaluator,
                read_only: op.read_only,
                command,
            },
        };
        let request = Request {
            range: asked.range,
            version: asked.version,
            term,
            mark: TraceMark::NONE,
            request_stream: RequestStreamTag::NONE,
            body,
        };
        Step::Send {
            store,
            request,
            token,
            timer,
        }
    }

    /// Processes a response; `None` if the attempt was given up.
    pub fn on_response(&mut self, now: Time, token: u64, response: Response) -> Option<Step> {
        let op = self.busy.as_mut()?;
        let (awaited, asked, _) = op.attempt?;
        if awaited != token {
            return None;
        }
        if op.ambiguous_result.is_some() {
            return Some(self.on_answer(now, asked, &response));
        }
        let error = match response {
            Ok(reply) => {
                return Some(self.on_reply(&reply));
            }
            Err(error) => error,
        };
        if !matches!(error, RequestError::OutcomeUnknown(_)) {
            op.open = op.ambiguous;
        }
        Some(self.retry(now, asked, &error))
    }

    fn on_reply(&mut self, reply: &Bytes) -> Step {
        let op = self.busy.as_ref().expect("an operation has a reply");
        let parsed = match &op.item {
            Some(item) => item.reply(reply),
            None => Reply::parse(reply),
        };
        self.end(match parsed {
            Some(reply) => Ended::Replied(reply),
            None => Ended::Wrong(format!(
                "not a reply: {:?}",
                reply.escape_ascii().to_string()
            )),
        })
    }

    /// Processes an answer about a write.
    fn on_answer(&mut self, now: Time, asked: RequestTarget, answer: &Response) -> Step {
        let routes_changed = answer
            .as_ref()
            .is_err_and(|error| self.routes.on_error(&asked, error));
        let op = self
            .busy
            .as_mut()
            .expect("an operation has an ambiguous result");
        let ambiguous_result = op.ambiguous_result.as_mut().expect("the client has asked");
        match ambiguous_result.hear(answer, routes_changed, now / MS) {
            WriteResolution::Ended(Ok(reply)) => {
                op.ambiguous_result = None;
                self.on_reply(&reply)
            }
            WriteResolution::Absent => {
                op.ambiguous_result = None;
                op.open = op.ambiguous;
                let lost = RequestError::Unavailable("the write was lost".into());
                self.retry(now, asked, &lost)
            }
            WriteResolution::Ended(Err(_)) => self.give_up(),
            WriteResolution::AskAt(when_ms) => {
                op.attempt = None;
                Step::Wait(now.max(when_ms * MS))
            }
        }
    }

    fn retry(&mut self, now: Time, asked: RequestTarget, error: &RequestError) -> Step {
        let routes_changed = self.routes.on_error(&asked, error);
        let op = self.busy.as_mut().expect("an operation was refused");
        op.attempt = None;
        if let (RequestError::OutcomeUnknown(why), Some((id, sent_at))) = (error, op.named)
            && let Some(route) = self.routes.lookup(&op.record)
        {
            let sent_ms = sent_at / MS;
            op.ambiguous_result = Some(AmbiguousWrite::new(
                &self.names,
                id,
                asked,
                sent_ms,
                route,
                why,
            ));
            return Step::Wait(now);
        }
        op.asked_before = Some(asked.store);
        // Treat an unknown outcome as a refusal if the operation may be sent again.
        let unavailable = RequestError::Unavailable("nobody knows; asked again".into());
        let error = match error {
            RequestError::OutcomeUnknown(_) if op.repeatable => {
                op.ambiguous = !op.read_only;
                &unavailable
            }
            error => error,
        };
        let attempt = FailedAttempt {
            now_ms: now / MS,
            deadline_ms: op.deadline / MS,
            tries: op.tries,
            read_only: op.read_only,
            asked,
            routes_changed,
        };
        match self.policy.next(error, &attempt, &mut op.at_once) {
            RetryAction::RetryAt { when_ms, ask } => {
                op.another = ask == RetryDestination::Another;
                Step::Wait(now.max(when_ms * MS))
            }
            RetryAction::GiveUp(RouterError::Invalid(why)) => self.end(Ended::Wrong(why)),
            RetryAction::GiveUp(_) => self.give_up(),
        }
    }

    /// Checks whether the current attempt counts as lost.
    pub fn on_timer(&mut self, now: Time) -> Option<Step> {
        let op = self.busy.as_mut()?;
        let (_, asked, until) = op.attempt?;
        if now < until {
            return None;
        }
        if op.ambiguous_result.is_some() {
            op.attempt = None;
            return Some(Step::Wait(now));
        }
        let lost = if op.read_only {
            RequestError::Unavailable("no answer in time".into())
        } else {
            RequestError::OutcomeUnknown("no answer in time".into())
        };
        Some(self.retry(now, asked, &lost))
    }

    fn give_up(&mut self) -> Step {
        let open = self.busy.as_ref().is_some_and(|op| op.open);
        self.end(if open {
            Ended::Unknown
        } else {
            Ended::NotExecuted
        })
    }

    fn end(&mut self, ended: Ended) -> Step {
        let op = self.busy.take().expect("an operation to end");
        Step::End(op.id, ended)
    }
}
