//! How much of the logs a store that lags still misses, and how long it will take to get that.
//!
//! The pace is that at which the missed entries have become fewer since there were most. So it allows for the writes that
//! come meanwhile. A store has no estimate if it has stopped gaining ground, or while a leader does not know what its voter
//! misses. That is so after an election, until the voter has taken an entry or a snapshot.

use rangekv_proto::StoreId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A pace is known after so long, ms. The leaders' reports come at different times.
const PACE_MIN_MS: u64 = 3_000;
/// A store that has gained no ground for so long has no estimate, ms.
const STANDSTILL_MAX_MS: u64 = 30_000;

/// The entries that a store still lacks, and the time that it needs for them. The fields are part of `ctl --json`.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct CatchUpProgress {
    /// Log entries, of all its voters whose leaders know.
    pub left_entries: u64,
    /// The time that they take at the pace so far; `None` = there is no estimate.
    pub left_ms: Option<u64>,
}

/// Follows the stores that lag from one round of the schedulers to the next.
#[derive(Debug, Default)]
pub struct CatchUpTracker(BTreeMap<StoreId, StoreLag>);

#[derive(Debug)]
struct StoreLag {
    /// The most entries that it has missed, and when it last did.
    most: (u64, u64),
    /// The fewest since then, and when it first did.
    fewest: (u64, u64),
    progress: CatchUpProgress,
}

impl CatchUpTracker {
    /// `None` if `store` misses nothing that is known.
    pub fn progress(&self, store: StoreId) -> Option<CatchUpProgress> {
        self.0.get(&store).map(|lag| lag.progress)
    }

    /// Takes in how many entries each lagging voter of the live stores misses now.
    pub fn observe(&mut self, now_ms: u64, missed: BTreeMap<StoreId, Vec<Option<u64>>>) {
        let before = std::mem::take(&mut self.0);
        for (store, voters) in missed {
            let left_entries: u64 = voters.iter().flatten().sum();
            let now = (left_entries, now_ms);
            let goes_on = |lag: &&StoreLag| left_entries < lag.most.0 && !voters.contains(&None);
            let lag = before.get(&store).filter(goes_on);
            let (most, fewest) = lag.map_or((now, now), |lag| (lag.most, lag.fewest.min(now)));
            let (gained, took_ms) = (most.0 - left_entries, now_ms.saturating_sub(most.1));
            let has_pace = took_ms >= PACE_MIN_MS && now_ms < fewest.1 + STANDSTILL_MAX_MS;
            let left_ms = took_ms.saturating_mul(left_entries).checked_div(gained);
            let progress = CatchUpProgress {
                left_entries,
                left_ms: left_ms.filter(|_| has_pace),
            };
            let lag = StoreLag {
                most,
                fewest,
                progress,
            };
            self.0.extend((left_entries > 0).then_some((store, lag)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_follows_from_the_ground_that_was_gained() {
        let mut lags = CatchUpTracker::default();
        let mut seen = |now_s: u64, missed, other| {
            lags.observe(
                now_s * 1_000,
                [(StoreId(3), vec![Some(missed), other])].into(),
            );
            let progress = lags.progress(StoreId(3));
            progress.map(|progress| progress.left_ms.map(|ms| ms / 1_000))
        };
        let none = Some(0);
        assert_eq!(seen(0, 500, none), Some(None));
        assert_eq!(
            seen(10, 600, Some(400)),
            Some(None),
            "it falls further behind"
        );
        assert_eq!(seen(11, 900, none), Some(None), "too early to say");
        assert_eq!(seen(20, 800, none), Some(Some(40)));
        assert_eq!(seen(30, 800, none), Some(Some(80)), "it has stood still");
        assert_eq!(seen(50, 850, none), Some(None), "it loses ground");
        assert_eq!(seen(60, 500, none), Some(Some(50)));
        assert_eq!(seen(70, 100, None), Some(None), "a leader does not know");
        assert_eq!(seen(80, 0, none), None);
    }
}
