//! Decides how long a transaction may take, and when it is tried again.
//!
//! Invariant: progress gives a try more time. A try that fails passes this time on only if it got further than all tries before it, or if
//! it is among the first to end in a conflict. So a range without a leader ends the run at its deadline, however often the others answer.

use super::{TxnControlFlow, TxnFailure};
use crate::cache::RequestTarget;
use crate::retry::{
    Backpressure, FailedAttempt, IMMEDIATE_MAX, RetryAction, RetryPolicy, RouterError, backoff_ms,
};
use bytes::Bytes;
use rangekv_proto::RequestError;

/// So many tries that end in a conflict pass their time on to the next one.
const CONFLICTS_WITH_TIME_MAX: u32 = 10;

/// The pause before asking again for a lock key whose holder is stuck, in milliseconds.
const STUCK_PAUSE_MS: u64 = 250;

/// The deadline of a transaction, and the state that decides when it is tried again.
pub(super) struct RetryBudget {
    policy: RetryPolicy,
    /// The deadline of the current try.
    pub deadline_ms: u64,
    /// The deadline with which each try begins. None begins after it.
    tries_until_ms: u64,
    /// The deadline before anything has put it off.
    pub first_deadline_ms: u64,
    /// How often the current try has [made progress](Self::note_progress), and the most of any earlier try.
    progress: u32,
    progress_max: u32,
    /// Tries that ended with an error, in all and since the last pause.
    pub disturbed: u32,
    at_once: u32,
    /// Tries that ended because a range was busy.
    busy: u32,
    backpressure: Backpressure,
    /// Tries that ended at a held lock key.
    pub conflicts: u32,
    /// Tries that the work wanted to be repeated.
    pub repeats: u32,
    /// Its next try may go to a sequencer.
    pub may_forward: bool,
    /// How often it was allowed to go to a sequencer once more.
    pub forwards: u32,
    /// What the client hears if there is no time for another try.
    pub why: TxnFailure,
}

impl RetryBudget {
    pub fn new(policy: RetryPolicy, deadline_ms: u64) -> Self {
        let why = "the ranges that hold the keys are not known";
        RetryBudget {
            policy,
            deadline_ms,
            tries_until_ms: deadline_ms,
            first_deadline_ms: deadline_ms,
            progress: 0,
            progress_max: 0,
            disturbed: 0,
            at_once: 0,
            busy: 0,
            backpressure: Backpressure::default(),
            conflicts: 0,
            repeats: 0,
            may_forward: true,
            forwards: 0,
            why: TxnFailure::Router(RouterError::Unavailable(why.into())),
        }
    }

    /// Ends the current try. Returns whether the next one may begin at this time.
    pub fn may_begin(&mut self, at_ms: u64) -> bool {
        if self.progress > self.progress_max {
            (self.progress_max, self.tries_until_ms) = (self.progress, self.deadline_ms);
        }
        (self.progress, self.deadline_ms) = (0, self.tries_until_ms);
        at_ms < self.tries_until_ms
    }

    /// Puts the try's deadline off, because all ranges have answered a step, or because one is at work. Returns the least new deadline.
    ///
    /// A script may need thousands of steps. The deadline is for ranges that don't answer, and for lock keys that others hold.
    pub fn note_progress(&mut self, now_ms: u64) -> u64 {
        let until_ms = now_ms + self.policy.at_work_ms;
        self.deadline_ms = self.deadline_ms.max(until_ms);
        self.progress += 1;
        until_ms
    }

    /// Lets this try and later ones go on until this time at least.
    pub fn extend(&mut self, until_ms: u64) {
        self.deadline_ms = self.deadline_ms.max(until_ms);
        self.tries_until_ms = self.tries_until_ms.max(until_ms);
    }

    /// The pause before a try after an error. There is none if something new was learned, but not again and again.
    pub fn pause(&mut self, routes_changed: bool) -> u64 {
        if routes_changed && self.at_once < IMMEDIATE_MAX {
            self.at_once += 1;
            return 0;
        }
        self.at_once = 0;
        backoff_ms(self.disturbed)
    }

    /// Tries again after a leader or a sequencer was lost.
    pub fn after_loss(&mut self, why: &str) -> TxnControlFlow {
        self.why = TxnFailure::Router(RouterError::Unavailable(why.into()));
        self.disturbed += 1;
        TxnControlFlow::Again(self.pause(true))
    }

    /// Tries again after another client has held this lock key, or else has written what was read; without a pause the first two times. The
    /// ranges have answered, so the time that the try has earned is passed on: a slow read must reach the try in which it locks its keys.
    pub fn after_conflict(&mut self, lock_key: Option<Bytes>) -> TxnControlFlow {
        let failed = match lock_key {
            Some(_) => &mut self.conflicts,
            None => &mut self.repeats,
        };
        *failed += 1;
        let pause_ms = match *failed {
            0..=2 => 0,
            more => backoff_ms(more - 2),
        };
        self.why = TxnFailure::Conflict(lock_key.unwrap_or_default());
        if self.conflicts + self.repeats <= CONFLICTS_WITH_TIME_MAX {
            self.tries_until_ms = self.deadline_ms;
        }
        TxnControlFlow::Again(pause_ms)
    }

    /// A leader has refused to let the transaction wait for this lock key any longer, because its holder is stuck.
    pub fn after_stuck_holder(&mut self, lock_key: Bytes, now_ms: u64) -> TxnControlFlow {
        (self.why, self.conflicts) = (TxnFailure::Conflict(lock_key), self.conflicts + 1);
        if now_ms + STUCK_PAUSE_MS >= self.first_deadline_ms {
            return TxnControlFlow::End(Err(self.why.clone()));
        }
        TxnControlFlow::Again(STUCK_PAUSE_MS)
    }

    /// What follows a request that came back with an error. `routes_changed`: the routes have changed.
    pub fn after_error(
        &mut self,
        asked: RequestTarget,
        error: &RequestError,
        routes_changed: bool,
        now_ms: u64,
    ) -> TxnControlFlow {
        match self.backpressure.pause_ms(&self.policy, error, now_ms) {
            Some(Ok(pause_ms)) => {
                self.extend(now_ms + self.policy.at_work_ms);
                return TxnControlFlow::Again(pause_ms);
            }
            Some(Err(error)) => return TxnControlFlow::fail(error),
            None => {}
        }
        let is_busy = matches!(error, RequestError::Busy { .. });
        self.disturbed += 1;
        self.busy += u32::from(is_busy);
        let tries = if is_busy { self.busy } else { self.disturbed };
        let attempt = FailedAttempt {
            now_ms,
            deadline_ms: self.deadline_ms,
            tries,
            read_only: true,
            asked,
            routes_changed,
        };
        match self.policy.next(error, &attempt, &mut self.at_once) {
            RetryAction::GiveUp(error) => TxnControlFlow::fail(error),
            RetryAction::RetryAt { when_ms, .. } => {
                self.why = TxnFailure::Router(RouterError::Unavailable(error.to_string()));
                TxnControlFlow::Again(when_ms.saturating_sub(now_ms))
            }
        }
    }
}
