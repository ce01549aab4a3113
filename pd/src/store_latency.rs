//! How quick a store is, by its own measurements.
//!
//! Three metrics go into each heartbeat:
//! - how long a sync of the raft log takes;
//! - how long the worker leaves a message waiting: long if the process gets too little CPU, or if rounds are slow;
//! - how long a message to another store takes, and its answer. The quicker half of the other stores decides. So the way
//!   to one slow store makes no other store slow.
//!
//! All are medians of the last samples, so a single bad moment shows in none. At most one sample is taken per [`STEP_US`], so
//! that a busy store judges by the last seconds, too, and not by its last few syncs.

use rangekv_proto::{StoreId, internal};
use std::collections::{BTreeMap, VecDeque};

/// How often the worker is called, and the shortest time between two samples.
pub const STEP_US: u64 = 100_000;
/// Samples that count.
const SAMPLES_MAX: usize = 9;
/// With fewer samples nothing is said.
const SAMPLES_MIN: usize = 5;
/// Older samples say nothing about the present.
const AGE_MAX_US: u64 = 10_000_000;

/// If messages usually wait longer for the worker, clients wait, too.
const WAIT_MAX_US: u64 = 5_000;
/// Clients notice a single wait of this length, and a sync that takes this much longer than the quickest ones.
pub const STALL_US: u64 = 10_000;

/// A store's measurements. Times are in µs of a monotonic clock.
#[derive(Clone, Debug, Default)]
pub struct LatencyMeter {
    syncs: LatencySamples,
    waits: LatencySamples,
    trips: BTreeMap<StoreId, LatencySamples>,
    /// When the last stall ended; 0 = there was none.
    stalled_us: u64,
}

#[derive(Clone, Debug, Default)]
struct LatencySamples(VecDeque<(u64, u64)>);

impl LatencyMeter {
    /// A sync of the log has ended at `now_us`, and took so long.
    pub fn synced(&mut self, now_us: u64, took_us: u64) {
        self.syncs.note(now_us, took_us);
        if self.syncs.0.iter().any(|(_, us)| took_us > us + STALL_US) {
            self.stalled_us = now_us;
        }
    }

    /// The worker has taken a message at `now_us` that was due at `due_us`. Those that would have followed it every
    /// [`STEP_US`] have waited as well.
    pub fn waited(&mut self, now_us: u64, due_us: u64) {
        if now_us > due_us + STALL_US {
            self.stalled_us = now_us;
        }
        let first = due_us.max(now_us.saturating_sub(STEP_US * SAMPLES_MAX as u64));
        for due_us in (first..=now_us).step_by(STEP_US as usize) {
            self.waits.note(due_us, now_us - due_us);
        }
    }

    /// Clients have waited longer than [`STALL_US`], until `now_us`.
    pub fn stalled(&mut self, now_us: u64) {
        self.stalled_us = now_us;
    }

    /// `store` has answered at `now_us`, after so long.
    pub fn answered(&mut self, now_us: u64, store: StoreId, took_us: u64) {
        self.trips.entry(store).or_default().note(now_us, took_us);
    }

    /// The metrics for the next heartbeat.
    pub fn pace(&self, now_us: u64) -> internal::Pace {
        let trips = self.trips.values().map(|trips| trips.median(now_us));
        let mut trips: Vec<u64> = trips.filter(|us| *us > 0).collect();
        trips.sort_unstable();
        let quicker_half = trips.get(trips.len().saturating_sub(1) / 2);
        internal::Pace {
            sync_us: self.syncs.median(now_us),
            wait_us: self.waits.median(now_us),
            trip_us: quicker_half.copied().unwrap_or(0),
        }
    }

    /// Whether clients have waited for the worker or the disk in the last `within_us`.
    pub fn is_strained(&self, now_us: u64, within_us: u64) -> bool {
        self.stalled_us > now_us.saturating_sub(within_us)
            || self.waits.median(now_us) > WAIT_MAX_US
    }

    /// When the last sync ended that was noted; 0 = none was.
    pub fn last_sync_us(&self) -> u64 {
        self.syncs.0.back().map_or(0, |(at, _)| *at)
    }
}

impl LatencySamples {
    fn note(&mut self, at_us: u64, us: u64) {
        if self.0.back().is_some_and(|(at, _)| at_us < at + STEP_US) {
            return;
        }
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        // 0 stands for "unknown".
        self.0.push_back((at_us, us.max(1)));
    }

    fn median(&self, now_us: u64) -> u64 {
        let fresh = self.0.iter().filter(|(at, _)| at + AGE_MAX_US > now_us);
        let mut fresh: Vec<u64> = fresh.map(|(_, us)| *us).collect();
        fresh.sort_unstable();
        if fresh.len() < SAMPLES_MIN {
            return 0;
        }
        fresh[fresh.len() / 2]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000;

    #[test]
    fn a_stall_is_a_strain_and_a_disk_that_is_always_slow_is_none() {
        let mut pacer = LatencyMeter::default();
        for now in 1..20 {
            pacer.synced(now * 100 * MS, 30 * MS);
        }
        assert!(!pacer.is_strained(2_000 * MS, 200 * MS));
        pacer.synced(2_000 * MS, 60 * MS);
        assert!(pacer.is_strained(2_100 * MS, 200 * MS));
        assert!(!pacer.is_strained(2_300 * MS, 200 * MS));
        pacer.waited(2_400 * MS, 2_350 * MS);
        assert!(pacer.is_strained(2_400 * MS, 200 * MS));
    }

    #[test]
    fn a_slow_disk_shows_within_two_seconds_and_one_slow_sync_never() {
        let mut pacer = LatencyMeter::default();
        let pace = |pacer: &LatencyMeter, now_ms: u64| pacer.pace(now_ms * MS).sync_us;
        for now in 0..4_000 {
            pacer.synced(now * MS, 200);
        }
        assert_eq!(pace(&pacer, 4_000), 200);
        pacer.synced(4_100 * MS, 900 * MS);
        assert_eq!(pace(&pacer, 4_100), 200);
        for now in 42..58 {
            pacer.synced(now * 100 * MS, 300 * MS);
        }
        assert_eq!(pace(&pacer, 5_800), 300 * MS);
        assert_eq!(pace(&pacer, 16_000), 0, "an idle store has nothing to say");
    }

    #[test]
    fn the_way_to_one_slow_store_makes_no_other_store_slow() {
        let trip = |others: &[u64]| {
            let mut pacer = LatencyMeter::default();
            for step in 0..20 {
                for (ms, store) in others.iter().zip(1..) {
                    pacer.answered(step * STEP_US, StoreId(store), ms * MS);
                }
            }
            pacer.pace(20 * STEP_US).trip_us / MS
        };
        assert_eq!([trip(&[]), trip(&[3]), trip(&[300])], [0, 3, 300]);
        assert_eq!([trip(&[1, 300]), trip(&[300, 301])], [1, 300]);
        assert_eq!(
            [trip(&[2, 1, 3, 300]), trip(&[302, 301, 300, 303])],
            [2, 301]
        );
    }

    #[test]
    fn a_worker_that_stood_still_is_slow_for_as_long_as_it_stood_and_soon_well() {
        let mut pacer = LatencyMeter::default();
        for step in 0..20 {
            pacer.waited(step * STEP_US + 80, step * STEP_US);
        }
        let wait = |pacer: &LatencyMeter| pacer.pace(20 * STEP_US).wait_us;
        assert_eq!(wait(&pacer), 80);
        // Due at 2.0 s, taken at 2.9 s: ten messages have waited 900 to 0 ms, and the last nine count.
        pacer.waited(29 * STEP_US, 20 * STEP_US);
        assert_eq!(wait(&pacer), 400 * MS);
        for step in 30..40 {
            pacer.waited(step * STEP_US + 80, step * STEP_US);
        }
        assert_eq!(wait(&pacer), 80);
    }
}
