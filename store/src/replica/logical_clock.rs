//! A leader's logical clock: the millisecond by which it numbers the versions of collections.
//!
//! A version is [`Context::latest_ms`] and the lowest 20 bits of [`Context::seed`]. If one repeats, a new collection has the elements
//! of a deleted one. Seeds come from a worker's counter, so they repeat after a restart, on another store, and when those bits wrap.
//! The range's clock may stand still for all that time: after the time was set back, it waits for the time to catch up.
//!
//! Invariant, versions-never-repeat: a leader numbers only with a millisecond that it has begun itself, for the range's present bounds,
//! and only until its seeds would wrap. Otherwise it first advances the range's clock by one.
//!
//! [`Context::latest_ms`]: rangekv_model::eval::EvalContext::latest_ms
//! [`Context::seed`]: rangekv_model::eval::EvalContext::seed

use super::{Replica, ReplicaContext};
use rangekv_model::eval::DISTINCT_SEED_BITS;

/// Seeds that are reserved for an evaluation. A script takes one for itself, and one for each of at most 2^17 calls.
pub(super) const SEEDS: u64 = (1 << 17) + 1;
/// So many consecutive seeds differ in the bits that versions use.
const DISTINCT_SEEDS: u64 = 1 << DISTINCT_SEED_BITS;

/// The millisecond that a leader has begun last. Each term starts without one.
#[derive(Default)]
pub(super) struct LogicalClock {
    ms: u64,
    /// The version of the range's epoch. A merge brings keys that another leader has numbered.
    epoch_version: u64,
    /// The worker's counter when the millisecond began.
    began_at: u64,
}

impl LogicalClock {
    /// The millisecond for an evaluation that takes the seeds after `counter`. It may raise `clock_ms`.
    fn next(&mut self, clock_ms: &mut u64, time_ms: u64, epoch_version: u64, counter: u64) -> u64 {
        let latest_ms = time_ms.max(*clock_ms);
        let is_own = (self.ms, self.epoch_version) == (latest_ms, epoch_version);
        if !is_own || counter + SEEDS > self.began_at + DISTINCT_SEEDS {
            *clock_ms += u64::from(latest_ms == *clock_ms);
            *self = LogicalClock {
                ms: time_ms.max(*clock_ms),
                epoch_version,
                began_at: counter,
            };
        }
        self.ms
    }
}

impl Replica {
    /// `Context::latest_ms` for the evaluation that takes the next seeds. Only for a leader.
    pub(super) fn next_latest_ms(&mut self, ctx: &ReplicaContext<'_>) -> u64 {
        let version = self.epoch().version;
        let lead = self.lead.as_mut().expect("only a leader evaluates");
        lead.logical_clock
            .next(&mut self.clock_ms, ctx.time_ms, version, *ctx.counter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_clock_follows_the_time_while_that_advances() {
        let (mut logical, mut clock_ms) = (LogicalClock::default(), 4);
        for (counter, time_ms) in (0..).zip([5, 5, 5, 6, 9, 9]) {
            clock_ms = logical.next(&mut clock_ms, time_ms, 1, counter);
            assert_eq!(clock_ms, time_ms);
        }
    }

    proptest! {
        #[test]
        fn no_version_repeats(steps in prop::collection::vec((0..24u8, 0..4u64), 1..200)) {
            let (mut logical, mut clock_ms) = (LogicalClock::default(), 0);
            let (mut counter, mut used) = (0, BTreeSet::new());
            for (step, time_ms) in steps {
                if step == 0 {
                    (logical, counter) = (LogicalClock::default(), 0);
                }
                let ms = logical.next(&mut clock_ms, time_ms, 1, counter);
                // Odd steps only read.
                if step % 2 == 0 {
                    prop_assert!(ms >= clock_ms && used.insert((ms, counter % DISTINCT_SEEDS)));
                    clock_ms = ms;
                }
                counter += SEEDS;
            }
        }
    }

    #[test]
    fn a_merge_ends_the_millisecond() {
        let (mut logical, mut clock_ms) = (LogicalClock::default(), 7);
        assert_eq!(logical.next(&mut clock_ms, 1, 1, 0), 8);
        assert_eq!(logical.next(&mut clock_ms, 1, 1, 1), 8);
        assert_eq!(logical.next(&mut clock_ms, 1, 2, 2), 9);
    }
}
