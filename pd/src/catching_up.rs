//! How much of the logs a store that lags still misses, and how long it will take to get that.
//!
//! The pace is that at which the missed entries have become fewer since there were most. So it allows for the writes that
//! come meanwhile. A store that gains no ground has no estimate.

use rangekv_proto::StoreId;
use std::collections::BTreeMap;

/// A pace is known after so long, ms. The leaders' reports come at different times.
const PACE_MIN_MS: u64 = 3_000;

/// What a store still misses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CatchUpProgress {
    /// Log entries, of all its voters.
    pub left_entries: u64,
    /// The time that they take at the pace so far; `None` until they have become fewer.
    pub left_ms: Option<u64>,
}

/// Follows the stores that lag from one round of the schedulers to the next.
#[derive(Debug, Default)]
pub struct CatchingUp(BTreeMap<StoreId, Lag>);

#[derive(Debug)]
struct Lag {
    /// The most entries that it has missed, and when it last did.
    most: (u64, u64),
    progress: CatchUpProgress,
}

impl CatchingUp {
    /// `None` if `store` misses nothing.
    pub fn progress(&self, store: StoreId) -> Option<CatchUpProgress> {
        self.0.get(&store).map(|lag| lag.progress)
    }

    /// Takes in how many entries the live stores miss now.
    pub fn observe(&mut self, now_ms: u64, missed: BTreeMap<StoreId, u64>) {
        let before = std::mem::take(&mut self.0);
        for (store, left_entries) in missed.into_iter().filter(|(_, left)| *left > 0) {
            let most = before.get(&store).map(|lag| lag.most);
            let most = most.unwrap_or_default().max((left_entries, now_ms));
            let (gained, took_ms) = (most.0 - left_entries, now_ms.saturating_sub(most.1));
            let left_ms = took_ms.saturating_mul(left_entries).checked_div(gained);
            let progress = CatchUpProgress {
                left_entries,
                left_ms: left_ms.filter(|_| took_ms >= PACE_MIN_MS),
            };
            self.0.insert(store, Lag { most, progress });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_follows_from_the_ground_that_was_gained() {
        let mut lags = CatchingUp::default();
        let mut seen = |now_s: u64, missed| {
            lags.observe(now_s * 1_000, [(StoreId(3), missed)].into());
            let progress = lags.progress(StoreId(3));
            progress.map(|progress| progress.left_ms.map(|ms| ms / 1_000))
        };
        assert_eq!(seen(0, 500), Some(None));
        assert_eq!(seen(10, 1_000), Some(None), "it falls further behind");
        assert_eq!(seen(11, 900), Some(None), "too early to say");
        assert_eq!(seen(20, 800), Some(Some(40)));
        assert_eq!(seen(30, 800), Some(Some(80)), "it has stood still");
        assert_eq!(seen(40, 0), None);
        assert_eq!(seen(50, 100), Some(None), "another time");
    }
}
