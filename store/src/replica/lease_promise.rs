//! A follower's promise to vote for no other leader, on which the leader's lease rests (leader-names-the-promise, [`crate::timing`]).
//!
//! The length travels in the `priority` of appends and heartbeats, in ms. raft-rs reads that field only in requests for votes. 0 stands
//! for the longest promise, which versions without the setting always give and expect.

use super::Replica;
use crate::bugs::{self, Bug};
use crate::config::Config;
use crate::event::ClockReading;
use raft::eraftpb::{Message, MessageType};

/// The promises that a replica has given, and those that it asks for when it leads. All times are ns, and points are monotonic.
pub(super) struct LeasePromises {
    given_until_ns: u64,
    longest_ns: u64,
    asked_ns: u64,
    /// Earlier messages may have asked for less.
    asked_since_ns: u64,
}

impl LeasePromises {
    pub fn new(config: &Config) -> LeasePromises {
        LeasePromises {
            given_until_ns: 0,
            longest_ns: config.longest_promise_ns(),
            asked_ns: config.promise_ns(),
            asked_since_ns: 0,
        }
    }

    /// Names the promise in a message that leaves.
    pub fn ask_in(&self, message: &mut Message) {
        let renews = matches!(
            message.get_msg_type(),
            MessageType::MsgAppend | MessageType::MsgHeartbeat
        );
        if renews && self.asked_ns < self.longest_ns {
            message.priority = (self.asked_ns / 1_000_000) as i64;
        }
    }

    /// Gives the promise that a leader has named in the `priority` of its message.
    pub fn give(&mut self, now: ClockReading, priority: i64) {
        let asked_ms = u64::try_from(priority).ok().filter(|ms| *ms > 0);
        let asked_ns = asked_ms.map_or(u64::MAX, |ms| ms.saturating_mul(1_000_000));
        self.given_until_ns = self
            .given_until_ns
            .max(now.mono_ns + asked_ns.min(self.longest_ns));
    }

    /// The length of a lease that begins at `sent_ns`: 0.8 × the promise, for clocks whose rates differ by up to 25 %.
    pub fn lease_ns(&self, sent_ns: u64) -> u64 {
        if bugs::active(Bug::LeaseTooLong) {
            return (self.longest_ns + self.longest_ns / 9) * 4;
        }
        if sent_ns < self.asked_since_ns {
            return 0;
        }
        self.asked_ns * 8 / 10
    }
}

impl Replica {
    /// Whether this replica has promised a leader not to vote for another one yet. It promises that by acknowledging a message that may
    /// renew the leader's lease. raft keeps the promise only while it remembers the leader, and forgets it at any message with a higher
    /// term, even a late refusal of a pre-vote.
    pub fn has_promised(&self, now: ClockReading) -> bool {
        now.mono_ns < self.promises.given_until_ns
    }

    /// The process has restarted, and may have given the longest promise before. So it does not campaign for that long.
    pub(crate) fn assume_promise(&mut self, now: ClockReading) {
        if !self.others().is_empty() {
            self.promises.give(now, 0);
        }
    }

    /// Asks for the promise of `config` from now on.
    pub(crate) fn ask_for_promise(&mut self, now: ClockReading, config: &Config) {
        if self.promises.asked_ns != config.promise_ns() {
            (self.promises.asked_ns, self.promises.asked_since_ns) =
                (config.promise_ns(), now.mono_ns + 1);
        }
    }
}
