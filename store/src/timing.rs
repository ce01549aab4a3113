//! The election timeout, which is a setting of the cluster, and the times that follow from it.
//!
//! Invariant (leader-names-the-promise): a leader says in each message for how long its followers must not vote, and its lease is
//! shorter than that. No promise exceeds [`Config::election_ticks`](crate::config::Config::election_ticks), for which a restarted store
//! does not vote. So the safety of leases does not depend on the setting, nor on who has heard of it.
//!
//! Stores hear of a change at different times. So for a while each one waits by the longer timeout, and sends by the shorter one.

/// All stores have heard of a change after this time, ns.
const SPREAD_NS: u64 = 3_000_000_000;

/// The times of one store, in ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// A leader or a store that is silent for so long is taken for lost.
    pub timeout: usize,
    /// The timeout that others may have. Heartbeats, keepalives and promises go by it.
    pub shortest: usize,
}

impl RaftTiming {
    /// All stores have this timeout.
    pub fn steady(ticks: usize) -> RaftTiming {
        RaftTiming {
            timeout: ticks,
            shortest: ticks,
        }
    }
}

/// The setting, and its earlier values that others may still have.
#[derive(Debug, Default)]
pub(crate) struct ElectionTimeouts {
    /// The newest value, ticks; `None` = none was heard of.
    wanted: Option<usize>,
    changed_ns: u64,
}

impl ElectionTimeouts {
    /// The setting is `ticks` from now on.
    pub fn hear(&mut self, ticks: usize, now_ns: u64) {
        (self.wanted, self.changed_ns) = (Some(ticks), now_ns);
    }

    /// The timing that follows `present`.
    pub fn next(&self, present: RaftTiming, now_ns: u64) -> RaftTiming {
        match self.wanted {
            None => present,
            Some(ticks) if now_ns >= self.changed_ns + SPREAD_NS => RaftTiming::steady(ticks),
            Some(ticks) => RaftTiming {
                timeout: present.timeout.max(ticks),
                shortest: present.shortest.min(ticks),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_waits_long_and_sends_often_until_all_have_heard() {
        let (mut changes, mut timing) = (ElectionTimeouts::default(), RaftTiming::steady(20));
        for (now_ns, heard, timeout, shortest) in [
            (0, None, 20, 20),
            (1, Some(3), 20, 3),
            (2, Some(200), 200, 3),
            (SPREAD_NS + 1, None, 200, 3),
            (SPREAD_NS + 2, None, 200, 200),
        ] {
            heard
                .into_iter()
                .for_each(|ticks| changes.hear(ticks, now_ns));
            timing = changes.next(timing, now_ns);
            assert_eq!(timing, RaftTiming { timeout, shortest }, "at {now_ns}");
        }
    }
}
