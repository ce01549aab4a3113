//! `BLPOP` and its kin on a connection.
//!
//! A blocking command is sent like any other. If there is nothing, it waits until one of its keys has been written
//! ([`Wait`]), and is sent again. So an element is only taken for a client that can still get it, and whoever comes first
//! gets it. No other command of the connection starts meanwhile.
//!
//! As in Redis, a command that waits does not mind a key of another type. It gets `WRONGTYPE` only if there is something to
//! take as well, as when the destination of a `BLMOVE` is a string.

use super::follow;
use super::together::Together;
use crate::cross_range::Wait;
use crate::session::commands::clients::Interruption;
use crate::session::unanswered::Stage;
use crate::session::Session;
use bytes::Bytes;
use rangekv_model_redis::codec::Protocol;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::layout::value::Kind;
use rangekv_model_redis::table::spec::{self, Flags, Group, Spec};
use rangekv_model_redis::types::stream::follow::Follow;
use rangekv_model_redis::{blocking, reply};
use rangekv_router::stores::Stores;
use rangekv_router::txn::Run;
use std::sync::Arc;

/// A command without a timeout waits so long, in milliseconds.
const FOR_EVER_MS: u64 = u64::MAX / 4;

/// The error of `CLIENT UNBLOCK … ERROR`.
pub(crate) const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";

/// `WRONGTYPE` ends a wait if so many tries in a row have met it, although the leader had just seen something to take. One
/// is no proof, as the key may have changed in between.
const WRONG_TYPES_MAX: u8 = 3;

/// The command that waits.
pub(crate) struct Blocked {
    number: u64,
    since_ms: u64,
    until_ms: u64,
    /// The next try has begun.
    tries: bool,
    /// The tries in a row, a running one included, that [count](WRONG_TYPES_MAX) if they meet `WRONGTYPE`.
    wrong_types: u8,
    /// Counts the connection among those that are blocked.
    _is_blocked: Option<Arc<()>>,
}

impl Blocked {
    /// Whether this is the command with this number.
    pub(crate) fn is(&self, number: u64) -> bool {
        self.number == number
    }
}

/// Whether the command waits if there is nothing.
pub(crate) fn may_block(spec: &Spec, args: &[Bytes]) -> bool {
    // `WAIT` and `WAITAOF` wait for replicas, not for keys.
    let never_waits = spec.group == Group::Generic
        || spec.group == Group::Stream && Follow::parse(args).is_none();
    spec.flags.contains(Flags::BLOCKING) && !never_waits
}

fn is_nothing(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}

/// The record keys whose writes may give a blocking command something.
fn sources(spec: &Spec, db: u8, args: &[Bytes]) -> Vec<Bytes> {
    let moves = matches!(spec.name, "blmove" | "brpoplpush");
    let keys = spec::keys(spec, args).take(if moves { 1 } else { usize::MAX });
    keys.map(|index| keys::record_key(db, &args[index]))
        .collect()
}

impl Session {
    /// Whether a command has to wait that was answered so.
    pub(crate) fn is_to_wait(&mut self, spec: &Spec, args: &[Bytes], reply: &[u8]) -> bool {
        if !may_block(spec, args) || !self.may_wait() {
            return false;
        }
        match &mut self.blocked_on {
            Some(blocked) if CommandError::is_wrong_type(reply) => {
                blocked.wrong_types < WRONG_TYPES_MAX
            }
            Some(blocked) => {
                blocked.wrong_types = 0;
                is_nothing(reply)
            }
            None => is_nothing(reply),
        }
    }

    fn may_wait(&self) -> bool {
        !self.closing && self.waiter.is_some()
    }

    /// Takes in the reply to a command. Returns it, unless the command has to wait. [`block`](Self::block) then begins that.
    pub(crate) fn unless_blocked(
        &mut self,
        number: u64,
        spec: &'static Spec,
        args: &mut Vec<Bytes>,
        reply: Bytes,
    ) -> Option<Bytes> {
        if !self.is_to_wait(spec, args, &reply) {
            return Some(reply);
        }
        let index = (number - self.first) as usize;
        let args = std::mem::take(args);
        self.queue[index].stage = Stage::Waiting { spec, args };
        self.to_block = Some(number);
        None
    }

    /// Lets the command wait that has found nothing.
    pub(crate) fn block(&mut self, now_ms: u64, stores: &dyn Stores) {
        let Some(number) = self.to_block.take() else {
            return;
        };
        let index = number.checked_sub(self.first);
        let Some(entry) = index.and_then(|index| self.queue.get_mut(index as usize)) else {
            return;
        };
        let Stage::Waiting { spec, args } = &mut entry.stage else {
            return;
        };
        let (spec, args, context) = (*spec, std::mem::take(args), entry.context);
        let nothing = reply::nil_array(context.protocol);
        if self.blocked_on.as_ref().is_none_or(|b| b.number != number) {
            let timeout_ms = match blocking::timeout_ms(&args) {
                Ok(0) | Err(_) => FOR_EVER_MS,
                Ok(timeout_ms) => timeout_ms.min(FOR_EVER_MS),
            };
            self.blocked_on = Some(Blocked {
                number,
                since_ms: now_ms,
                until_ms: now_ms.saturating_add(timeout_ms),
                tries: false,
                wrong_types: 0,
                _is_blocked: self.door.blocked.clone().into(),
            });
            self.client.waits(true);
        }
        let blocked = self.blocked_on.as_mut().expect("just set");
        blocked.tries = false;
        let (since_ms, until_ms) = (blocked.since_ms, blocked.until_ms);
        if let Some(reply) = self.interruption(context.protocol) {
            return self.end_block(number, reply);
        }
        let transactions = self.transactions().cloned();
        let Some(transactions) = transactions.filter(|_| now_ms < until_ms) else {
            return self.end_block(number, nothing);
        };
        let keys = sources(spec, context.db, &args);
        let kind = match spec.group {
            Group::List => Kind::List,
            Group::SortedSet => Kind::SortedSet,
            _ => Kind::Stream,
        };
        let wait = Wait::new(keys, kind, transactions.next_id(), now_ms - since_ms);
        let wait = follow::for_entries(wait, spec, &args);
        let run = Run::new(transactions, Box::new(wait), until_ms);
        self.walking = Some(number);
        let index = (number - self.first) as usize;
        self.queue[index].stage = Stage::Together(Box::new(Together::waiting(run, spec, args)));
        self.begin_wait(now_ms, stores);
    }

    /// A blocking command has waited: it is sent again, or has waited for long enough. `has_seen` says whether a leader has
    /// seen something to take.
    pub(crate) fn waited(
        &mut self,
        number: u64,
        spec: &'static Spec,
        args: Vec<Bytes>,
        has_seen: bool,
        now_ms: u64,
    ) {
        self.walking = None;
        let index = (number - self.first) as usize;
        let protocol = self.queue[index].context.protocol;
        let blocked = self.blocked_on.as_mut().filter(|b| b.number == number);
        match blocked.filter(|blocked| now_ms < blocked.until_ms) {
            None => self.end_block(number, reply::nil_array(protocol)),
            Some(blocked) => {
                blocked.tries = true;
                blocked.wrong_types = if has_seen { blocked.wrong_types + 1 } else { 0 };
                let entry = &mut self.queue[index];
                entry.stage = Stage::Waiting { spec, args };
                entry.deadline_ms = now_ms + self.door.config.deadline_ms;
                self.waiting.push_front(number);
            }
        }
    }

    fn end_block(&mut self, number: u64, reply: Bytes) {
        self.take_reply(number, reply);
    }

    /// The blocking command has its reply.
    pub(crate) fn stop_block(&mut self) {
        self.blocked_on = None;
        self.client.waits(false);
    }

    /// The reply to a command that shall not wait any longer, because its client has gone, or `CLIENT UNBLOCK` says so.
    fn interruption(&self, protocol: Protocol) -> Option<Bytes> {
        match self.client.interruption() {
            Some(Interruption::Error) => Some(reply::error(UNBLOCKED)),
            how => (how.is_some() || !self.may_wait()).then(|| reply::nil_array(protocol)),
        }
    }

    /// Ends the wait of a blocking command if it is interrupted.
    pub(crate) fn interrupt(&mut self, now_ms: u64, stores: &dyn Stores) {
        let Some(blocked) = &self.blocked_on else {
            return;
        };
        let number = blocked.number;
        if blocked.tries || self.walking != Some(number) {
            return;
        }
        let index = (number - self.first) as usize;
        let Some(reply) = self.interruption(self.queue[index].context.protocol) else {
            return;
        };
        self.abandon_together(now_ms, stores);
        self.walking = None;
        self.end_block(number, reply);
    }
}
