//! Slows a connection whose user is beyond its [limit](crate::users::RateLimit). The connection takes in no commands while it waits,
//! so TCP holds its client back. Commands that were taken in run at full speed, and hold no lock any longer than others do.

use super::Session;
use crate::users::limit::SharedLimiter;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// A connection whose client has closed it waits so long for a turn. Otherwise clients that time out and retry would use up `maxclients`.
const CLOSED_WAIT_MS: u64 = 1_000;

/// The state of a connection whose user has a limit.
pub(super) struct Throttle {
    limiter: SharedLimiter,
    client_id: u64,
    /// Commands that may still be taken in during this turn. No credit outlasts a turn, or many connections could save up for a burst.
    pub credit: u64,
    /// What the limiter has charged in advance for this credit.
    prepaid_ns: u64,
    /// Since when the connection is in the limiter's queue.
    queued_ms: Option<u64>,
    /// When it asks again, if it is the first there.
    pub due_ms: Option<u64>,
    /// See [`CLOSED_WAIT_MS`].
    ends_ms: Option<u64>,
    /// Bytes that were parsed since the last charge.
    pub parsed_bytes: usize,
    /// At the last charge: the length of the buffer of replies, the commands taken in, and the time.
    pub replies_bytes: usize,
    commands: u64,
    charged_ms: u64,
}

impl Drop for Throttle {
    fn drop(&mut self) {
        if self.queued_ms.is_some() {
            self.limiter.lock().leave(self.client_id);
        }
    }
}

impl Session {
    /// Whether the connection waits because of its user's limit. [`take_in`](Self::take_in) ends the wait.
    pub fn is_throttled(&self) -> bool {
        matches!(&self.throttle, Some(it) if it.queued_ms.is_some())
    }

    /// Takes the limiter of the present user. A client that must still log in has none.
    pub(super) fn follow_limit(&mut self) {
        let limiter = self.login.users.limiters.get(&self.login.user.name);
        let limiter = limiter.filter(|_| !self.is_unauthenticated()).cloned();
        if let Some(old) = &self.throttle {
            let is_same = matches!(&limiter, Some(it) if Arc::ptr_eq(it, &old.limiter));
            // The earlier user pays for the replies to its commands.
            if self.pipeline.first() < self.login.earlier_user_below || is_same {
                return;
            }
            let now_ms = old.charged_ms;
            self.charge_user(now_ms);
            self.client.gauges.is_throttled.store(false, Relaxed);
        }
        self.throttle = limiter.map(|limiter| Throttle {
            limiter,
            client_id: self.client.id,
            credit: 0,
            prepaid_ns: 0,
            queued_ms: None,
            due_ms: None,
            ends_ms: None,
            parsed_bytes: 0,
            replies_bytes: self.output.buffer.len(),
            commands: self.pipeline.next_number(),
            charged_ms: 0,
        });
    }

    /// Whether the limit lets a command in now. If not, the connection waits.
    pub(super) fn is_admitted(&mut self, now_ms: u64) -> bool {
        if self.throttle.as_ref().is_some_and(|it| it.credit == 0) {
            self.charge_user(now_ms);
        }
        let Some(it) = &mut self.throttle else {
            return true;
        };
        if it.credit == 0 {
            let (mut limiter, since_ms) = (it.limiter.lock(), it.queued_ms.take());
            limiter.waited_ms += now_ms.saturating_sub(since_ms.unwrap_or(now_ms));
            match limiter.admit(&self.client, since_ms.is_some(), now_ms) {
                Ok(granted) => {
                    (it.credit, it.prepaid_ns) = granted;
                    (it.due_ms, it.ends_ms) = (None, None);
                }
                Err(_) if it.ends_ms.is_some_and(|at_ms| at_ms <= now_ms) => {
                    limiter.leave(it.client_id);
                    (it.due_ms, self.ending.is_closing) = (None, true);
                    return false;
                }
                Err(due_ms) => {
                    let ends_ms = (!self.ending.may_wait()).then_some(now_ms + CLOSED_WAIT_MS);
                    it.ends_ms = it.ends_ms.or(ends_ms);
                    let due_ms = due_ms.into_iter().chain(it.ends_ms).min();
                    (it.queued_ms, it.due_ms) = (Some(now_ms), due_ms);
                    return false;
                }
            }
        }
        true
    }

    /// Charges what the connection has done since the last call. Its credit ends.
    pub(super) fn charge_user(&mut self, now_ms: u64) {
        let Some(it) = &mut self.throttle else {
            return;
        };
        let taken = std::mem::replace(&mut it.commands, self.pipeline.next_number());
        let bytes = std::mem::take(&mut it.parsed_bytes)
            + self.output.buffer.len().saturating_sub(it.replies_bytes);
        (it.credit, it.replies_bytes, it.charged_ms) = (0, self.output.buffer.len(), now_ms);
        let prepaid_ns = std::mem::take(&mut it.prepaid_ns);
        let mut limiter = it.limiter.lock();
        limiter.charge(it.commands - taken, bytes as u64, prepaid_ns, now_ms);
    }
}
