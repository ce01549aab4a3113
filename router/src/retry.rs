//! Decides what an error from a store means for a request: when and where to retry it, or to give
//! up.
//!
//! An error that proves that nothing was proposed is retried until the deadline. An unknown outcome
//! is reported to the client at once, because sending a plain SET again may undo a later write. A
//! read-only request has no effect and may be retried after any error.
//!
//! Pure: time is an argument, in milliseconds of any monotonic clock.

use crate::cache::RequestTarget;
use rangekv_proto::{BusyReason, LeaderHint, RequestError};

/// Wait before the first retry, if no better store can be asked at once.
const BACKOFF_MIN_MS: u64 = 2;
/// The wait doubles up to this. Half of it adds to the time of a failover.
const BACKOFF_MAX_MS: u64 = 32;
/// Most retries in a row without a wait. Two stores that name each other as leader must not cause a busy loop.
pub(crate) const IMMEDIATE_MAX: u32 = 4;
/// The longest wait for which a busy range may ask. A range that asks for more, because its disk is full, will
/// hardly be ready in time. So the client gets the error at once, and later commands of its connection don't wait.
const BUSY_WAIT_MAX_MS: u64 = 500;

/// The wait after a number of tries. A request that found no route waits as if a store had refused it.
pub(crate) fn backoff_ms(tries: u32) -> u64 {
    let doublings = tries.saturating_sub(1).min(16);
    (BACKOFF_MIN_MS << doublings).min(BACKOFF_MAX_MS)
}

/// Wait times and bounds of retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryPolicy {
    /// A write is not sent again after a wait if less than this is left of its time. An answer that came too late would turn a certain
    /// refusal into an unknown outcome.
    pub last_try_ms: u64,
    /// Most sends of a request to a busy range before the client gets an error.
    pub busy_tries_max: u32,
    /// For so long a request may meet [`Backpressure`]; `None` = that counts like any other busy range.
    pub backpressure_ms: Option<u64>,
    /// Time after which an unanswered read-only request counts as lost.
    pub read_try_ms: u64,
    /// Time after which the outcome of an unanswered write counts as unknown; `None` = at its deadline.
    pub write_try_ms: Option<u64>,
    /// How long a call may take after its leader has last said that it is working on it, in
    /// milliseconds.
    pub at_work_ms: u64,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        RetryPolicy {
            last_try_ms: 200,
            busy_tries_max: 4,
            backpressure_ms: Some(300_000),
            read_try_ms: 2000,
            write_try_ms: None,
            at_work_ms: 5000,
        }
    }
}

/// How full queues have held a request back. That uses up neither its tries nor its time, so overload makes its client wait.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backpressure {
    since_ms: u64,
    refusals: u32,
}

impl Backpressure {
    /// The pause grows up to this multiple of what the store asks for, since each try costs the store something.
    const FACTOR_MAX: u32 = 4;

    /// The pause before the next try, or the client's error. `None` if [`RetryPolicy::next`] decides on this `error`.
    pub fn pause_ms(
        &mut self,
        policy: &RetryPolicy,
        error: &RequestError,
        now_ms: u64,
    ) -> Option<Result<u64, RouterError>> {
        let limit_ms = policy.backpressure_ms.filter(|_| error.is_backpressure())?;
        let RequestError::Busy {
            reason,
            retry_after_ms,
        } = error
        else {
            return None;
        };
        if self.refusals == 0 {
            self.since_ms = now_ms;
        } else if now_ms >= self.since_ms + limit_ms {
            return Some(Err(RouterError::Busy(reason.clone())));
        }
        self.refusals = Self::FACTOR_MAX.min(self.refusals + 1);
        let factor = u64::from(self.refusals);
        Some(Ok((u64::from(*retry_after_ms) * factor).max(factor - 1)))
    }
}

/// A request that came back with an error.
#[derive(Clone, Copy, Debug)]
pub struct FailedAttempt {
    /// The current time.
    pub now_ms: u64,
    /// The client must have an answer by this time.
    pub deadline_ms: u64,
    /// How often the request has been sent, this time included: at least 1.
    pub tries: u32,
    /// Whether the request has no effect.
    pub read_only: bool,
    /// Where the request was sent.
    pub asked: RequestTarget,
    /// Whether the route cache learned something from the error.
    pub routes_changed: bool,
}

/// The decision after a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetryAction {
    /// Send it again at `when_ms`.
    RetryAt {
        /// Earliest time of the retry.
        when_ms: u64,
        /// The store to ask.
        ask: RetryDestination,
    },
    /// Answer the client.
    GiveUp(RouterError),
}

/// The store that a retry goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryDestination {
    /// The store that the repaired cache names.
    Route,
    /// The leader if the cache has learned one by then, else the next replica in turn.
    Another,
}

/// Why a client gets no result. Each frontend has its own error texts for these.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RouterError {
    /// Nothing was proposed, and no leader could be reached in time.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The write may or may not take effect, even later.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(String),
    /// The write has taken effect, but its reply can't be had.
    #[error("the write has taken effect, but its reply is lost: {0}")]
    ReplyLost(String),
    /// Nothing was proposed: the range is busy.
    #[error("busy: {0}")]
    Busy(BusyReason),
    /// The request is wrong.
    #[error("invalid: {0}")]
    Invalid(String),
}

impl RouterError {
    /// Whether the request may have taken effect, or may still do so.
    pub fn may_have_effect(&self) -> bool {
        matches!(self, Self::OutcomeUnknown(_) | Self::ReplyLost(_))
    }
}

impl RetryPolicy {
    /// For a call that holds up no other calls. It waits for a busy range until its deadline. It stops waiting for a silent
    /// leader early enough to find out what became of a write.
    pub fn without_pipeline() -> Self {
        let usual = RetryPolicy::default();
        RetryPolicy {
            busy_tries_max: u32::MAX,
            backpressure_ms: None,
            write_try_ms: Some(usual.read_try_ms),
            ..usual
        }
    }

    /// Decides what to do with a request that came back with `error`. `at_once` counts the request's retries without a wait
    /// since its last wait. It starts at 0, and this function keeps it up to date.
    pub fn next(
        &self,
        error: &RequestError,
        attempt: &FailedAttempt,
        at_once: &mut u32,
    ) -> RetryAction {
        let action = self.decide(error, attempt, *at_once < IMMEDIATE_MAX);
        let is_immediate =
            matches!(action, RetryAction::RetryAt { when_ms, .. } if when_ms <= attempt.now_ms);
        *at_once = if is_immediate { *at_once + 1 } else { 0 };
        action
    }

    fn decide(
        &self,
        error: &RequestError,
        attempt: &FailedAttempt,
        may_skip_wait: bool,
    ) -> RetryAction {
        let (now, asked) = (attempt.now_ms, attempt.asked);
        let is_elsewhere = |hint: &LeaderHint| hint.store != asked.store || hint.term > asked.term;
        let after = |wait_ms| self.at(now + wait_ms, RetryDestination::Route, error, attempt);
        let back_off = || {
            let when_ms = now + backoff_ms(attempt.tries);
            self.at(when_ms, RetryDestination::Another, error, attempt)
        };
        match error {
            RequestError::NotLeader {
                leader: Some(hint), ..
            } if may_skip_wait && is_elsewhere(hint) => after(0),
            RequestError::EpochNotMatch { .. } if may_skip_wait && attempt.routes_changed => {
                after(0)
            }
            RequestError::NotLeader { .. }
            | RequestError::EpochNotMatch { .. }
            | RequestError::RangeNotFound { .. }
            | RequestError::Unavailable(_) => back_off(),
            RequestError::OutcomeUnknown(_) if attempt.read_only => back_off(),
            RequestError::OutcomeUnknown(why) => {
                RetryAction::GiveUp(RouterError::OutcomeUnknown(why.clone()))
            }
            // The range is not overloaded. An earlier request of the connection has to go first.
            RequestError::Busy {
                retry_after_ms: 0, ..
            } => after(if may_skip_wait { 0 } else { BACKOFF_MIN_MS }),
            RequestError::Busy {
                reason,
                retry_after_ms,
            } => {
                let wait = u64::from(*retry_after_ms);
                let may_wait = attempt.tries < self.busy_tries_max && wait <= BUSY_WAIT_MAX_MS;
                match after(wait) {
                    retry @ RetryAction::RetryAt { .. } if may_wait => retry,
                    _ => RetryAction::GiveUp(RouterError::Busy(reason.clone())),
                }
            }
            RequestError::Invalid(why) => RetryAction::GiveUp(RouterError::Invalid(why.clone())),
            RequestError::AtWork => unreachable!("it ends no try"),
        }
    }

    fn at(
        &self,
        when_ms: u64,
        ask: RetryDestination,
        error: &RequestError,
        attempt: &FailedAttempt,
    ) -> RetryAction {
        let is_risky = !attempt.read_only && when_ms > attempt.now_ms;
        if when_ms + if is_risky { self.last_try_ms } else { 0 } >= attempt.deadline_ms {
            return RetryAction::GiveUp(RouterError::Unavailable(error.to_string()));
        }
        RetryAction::RetryAt { when_ms, ask }
    }
}

#[cfg(test)]
mod tests;
