//! The time by the clocks of a majority of stores, not by this store's alone.
//!
//! If a leader went by a clock that is an hour fast, it would remove all records that expire within that hour. So
//! stores tell each other what their clocks show, with each keepalive ([`crate::wire::EnvelopePayload::Keepalive`]), and
//! evaluate by the median. A reading is kept as its distance to this process's monotonic clock, so a store that has
//! fallen silent still counts.
//!
//! Invariants:
//! - While a majority of the clocks is right, the time is right to within [`OFF_MS`] plus the delay of a message
//!   between stores. This holds whatever the other clocks show, including this store's.
//! - A leader has heard the clocks of the stores that elected it: they arrive with the votes.
//! - Only the time at the evaluation decides. A range replicates no time for later leaders;
//!   [`Context::latest_ms`](rangekv_model::eval::EvalContext::latest_ms) numbers versions.
//! - never-expires-early: while the wrong clocks are a minority, and a majority has been heard, the true time lies between
//!   [`ClusterClock::time`] and [`ClusterClock::time_max`]. Keys expire by the first, and a new TTL counts from the second.
//!
//! The two differ only if no majority agrees (two clocks differ, and the third is unheard). A process that has seen a majority agree
//! stays with the clock that has not jumped since. Any other process can't know which clock is right: a quick restart beside a fast clock
//! looks like a long outage beside a clock that stood still. So it keeps an interval, like Spanner's TrueTime. The interval ends at the latest
//! clock that may be the median. It begins at the one that is nearest to the latest write, which is never later than a right clock.
//! Keys may then live too long. A store without neighbours uses its own clock, but does not come to trust it: every store that joins a
//! cluster begins that way.

use crate::bugs::{self, Bug};
use crate::event::ClockReading;
use rangekv_proto::StoreId;
use std::collections::{BTreeMap, BTreeSet};

/// A clock that differs from the majority's by more than this is off, and its store ignores it, ms. Below that, every
/// store uses its own clock, so that message delays don't move the time.
pub const OFF_MS: u64 = 500;

/// Readings that are kept of each clock. The latest time counts, since messages arrive late, never early.
const READINGS: usize = 3;

/// Readings that differ by no more than this are equally late, ms. It is below the time between two keepalives.
const JITTER_MS: i64 = 20;

/// A clock that is further than this from the last known time has jumped, ms. It exceeds [`OFF_MS`], so that two clocks
/// can overrule one that has slowly dragged the time away from them.
const JUMP_MS: u64 = 2 * OFF_MS;

/// The last reading of another store's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PeerClock {
    /// The store has not told its clock yet.
    Nothing,
    /// The store's program is older, and does not tell its clock.
    NoClock,
    /// Its last readings, ms ahead of this process's monotonic clock.
    Clock([i64; READINGS]),
}

/// The clock readings of all stores, whose median is the time of evaluations.
#[derive(Debug, Default)]
pub struct ClusterClock {
    others: BTreeMap<StoreId, PeerClock>,
    /// The time when a majority last agreed, ms ahead of the monotonic clock. `None` until a majority has agreed.
    reckoned: Option<i64>,
    /// Until then: the latest time that a write of this store's ranges or a choice between clocks has shown, in the same unit.
    at_least: i64,
    /// The current time, ms ahead of the monotonic clock.
    time: i64,
    /// The latest time that may be true, in the same unit.
    time_max: i64,
    /// How far this store's clock is ahead of the majority's, ms.
    own_ahead: i64,
    /// This store's clock is off, and ignored.
    is_off: bool,
}

impl ClusterClock {
    /// The clocks of a process that starts. `latest_ms` is the time of its ranges' latest write; 0 = none.
    pub fn new(now: ClockReading, latest_ms: u64) -> Self {
        ClusterClock {
            at_least: ahead(now, latest_ms),
            ..ClusterClock::default()
        }
    }

    /// Notes the times of the latest writes of this store's ranges, ms since the Unix epoch. They are read only until a
    /// majority has agreed.
    pub fn note_writes(&mut self, now: ClockReading, times_ms: impl Iterator<Item = u64>) {
        if self.reckoned.is_none() {
            let times = times_ms.map(|ms| ahead(now, ms));
            self.at_least = times.fold(self.at_least, i64::max);
        }
    }

    /// Sets the stores that share a range with this one. Only their clocks count.
    pub fn ask(&mut self, stores: &BTreeSet<StoreId>) {
        self.others.retain(|store, _| stores.contains(store));
        for store in stores {
            self.others.entry(*store).or_insert(PeerClock::Nothing);
        }
    }

    /// Notes that the clock of `store` showed `clock_ms` when it sent a message that has just arrived; 0 = the store
    /// did not tell. `restarted`: the store runs in a new process.
    pub fn hear(&mut self, now: ClockReading, store: StoreId, clock_ms: u64, restarted: bool) {
        let reading = ahead(now, clock_ms);
        let heard = match self.others.get(&store) {
            _ if clock_ms == 0 => PeerClock::NoClock,
            Some(&PeerClock::Clock(mut readings)) if !restarted => {
                // Messages that have piled up, as during a pause of this process, are each less late than the one before.
                // They share one place, so that they don't displace the punctual readings.
                if reading.saturating_sub(JITTER_MS) <= readings[READINGS - 1] {
                    readings.rotate_left(1);
                }
                readings[READINGS - 1] = reading;
                PeerClock::Clock(readings)
            }
            _ => PeerClock::Clock([reading; READINGS]),
        };
        self.others.insert(store, heard);
    }

    /// Computes the time again. Returns whether this store's clock has just become off, or right again.
    pub fn reckon(&mut self, now: ClockReading) -> bool {
        let own = ahead(now, now.wall_ms);
        let mut clocks = vec![own];
        let mut stores = 1;
        for heard in self.others.values() {
            stores += usize::from(*heard != PeerClock::NoClock);
            if let PeerClock::Clock(readings) = heard {
                clocks.extend(readings.iter().max());
            }
        }
        clocks.sort_unstable();
        let (majority, known) = (stores / 2 + 1, clocks.len());
        // A minority may be wrong, all too late or all too early. So the true time is one of these clocks, or lies between them.
        let minority = stores - majority;
        let (low, high) = (known.saturating_sub(minority + 1), minority.min(known - 1));
        let median = &clocks[low.min(high)..=low.max(high)];
        let agreeing = |with: i64| clocks.iter().filter(|c| c.abs_diff(with) <= OFF_MS).count();
        let reckoned = self.reckoned;
        let is_steady = |clock: i64| reckoned.is_some_and(|it| it.abs_diff(clock) <= JUMP_MS);
        let best = median.iter().min_by_key(|&&clock| {
            // Two clocks may be wrong together, so their agreement counts only near a known time.
            let is_supported = is_steady(clock) && agreeing(clock) > 1;
            let distance = clock.abs_diff(reckoned.unwrap_or(self.at_least));
            (!is_supported, distance)
        });
        let agreed = *best.expect("a majority is more than half");
        self.own_ahead = own - agreed;
        // To be believed again, the clock must be twice as near: this avoids switching back and forth.
        let bound = if self.is_off { OFF_MS / 2 } else { OFF_MS };
        let was_off = std::mem::replace(&mut self.is_off, own.abs_diff(agreed) > bound);
        let moved = agreed.abs_diff(self.time) > OFF_MS / 4;
        if !self.is_off || bugs::active(Bug::OwnClock) {
            self.time = own;
        } else if moved {
            // Otherwise the time is kept steady, since message delays vary.
            self.time = agreed;
        }
        self.time_max = match median.last() {
            Some(&latest) if !is_steady(agreed) && latest > agreed => latest.max(self.time),
            _ => self.time,
        };
        // One clock alone confirms nothing.
        let enough = majority.max(2);
        if agreeing(agreed) >= enough {
            self.reckoned = Some(self.time);
        } else if known >= enough {
            self.at_least = self.at_least.max(self.time);
        }
        self.is_off != was_off
    }

    /// The time, ms ahead of the monotonic clock.
    pub fn time(&self) -> i64 {
        self.time
    }

    /// The latest time that may be true, ms ahead of the monotonic clock.
    pub fn time_max(&self) -> i64 {
        self.time_max
    }

    /// Whether the clocks disagree, and nothing decides between them.
    pub fn is_uncertain(&self) -> bool {
        self.time_max.abs_diff(self.time) > JUMP_MS
    }

    /// How far this store's clock is ahead of the majority's, ms.
    pub fn own_ahead_ms(&self) -> i64 {
        self.own_ahead
    }

    /// Whether this store's clock is off, so that the store ignores it.
    pub fn is_off(&self) -> bool {
        self.is_off
    }
}

/// The time, ms since the Unix epoch, for a distance of `ahead` ms to the monotonic clock.
pub fn time_ms(now: ClockReading, ahead: i64) -> u64 {
    let time = (now.mono_ms() + ahead).max(0) as u64;
    // If this store's clock counts, return exactly what it shows, not a rounded sum. Otherwise a record with 100 ms to
    // live could show 101 ms.
    if now.wall_ms.abs_diff(time) <= 1 {
        now.wall_ms
    } else {
        time
    }
}

/// How much later than `time_ms` the true time may be, if it is at most `time_max_ms`. A second or less counts as nothing, so that
/// message delays lengthen no TTL.
pub fn uncertainty_ms(time_ms: u64, time_max_ms: u64) -> u64 {
    match time_max_ms.saturating_sub(time_ms) {
        0..=JUMP_MS => 0,
        more => more,
    }
}

/// How far a clock that shows `clock_ms` is ahead of the monotonic one, ms.
fn ahead(now: ClockReading, clock_ms: u64) -> i64 {
    clock_ms as i64 - now.mono_ms()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;
    /// The time at which the tests begin, ms since the Unix epoch.
    const RIGHT: i64 = 1_700_000_000_000;

    /// One store. Its own clock and its neighbours' are wrong by given amounts, ms.
    struct Store {
        clocks: ClusterClock,
        mono_ms: i64,
        own: i64,
    }

    impl Store {
        fn new(own: i64, latest: i64) -> Store {
            let mut store = Store {
                clocks: ClusterClock::default(),
                mono_ms: 5_000,
                own,
            };
            let latest_ms = if latest == 0 { 0 } else { RIGHT + latest };
            store.clocks = ClusterClock::new(store.now(), latest_ms as u64);
            store
        }

        fn now(&self) -> ClockReading {
            ClockReading {
                mono_ns: self.mono_ms as u64 * 1_000_000,
                wall_ms: (RIGHT + self.mono_ms - 5_000 + self.own) as u64,
            }
        }

        fn shares_with(mut self, others: impl IntoIterator<Item = u64>) -> Store {
            self.clocks.ask(&others.into_iter().map(StoreId).collect());
            self
        }

        /// The clock of `store`, wrong by `wrong` ms, is heard `late` ms after it was read.
        fn hears(&mut self, store: u64, wrong: i64, late: i64) {
            let clock_ms = RIGHT + self.mono_ms - 5_000 + wrong - late;
            let now = self.now();
            self.clocks
                .hear(now, StoreId(store), clock_ms as u64, false);
        }

        /// How wrong the time is `ms` later, ms.
        fn wrong_after(&mut self, ms: i64) -> i64 {
            self.mono_ms += ms;
            self.clocks.reckon(self.now());
            let time = self.now().mono_ms() + self.clocks.time();
            time - (RIGHT + self.mono_ms - 5_000)
        }
    }

    #[test]
    fn a_majority_decides_whatever_the_others_show() {
        // Error of this store's clock, errors of two others, error of the time; ms.
        for (own, others, wrong) in [
            (0, [0, 0], 0),
            (HOUR, [0, 0], 0),
            (-HOUR, [0, 0], 0),
            (0, [HOUR, 0], 0),
            (0, [-HOUR, 0], 0),
            (0, [HOUR, -HOUR], 0),
            // No two clocks agree: the middle one counts.
            (HOUR, [0, -HOUR], 0),
            // A clock that is not far off is believed.
            (400, [0, 0], 400),
            (600, [0, 0], 0),
        ] {
            let mut store = Store::new(own, 0).shares_with([2, 3]);
            store.hears(2, others[0], 0);
            store.hears(3, others[1], 0);
            assert_eq!(store.wrong_after(10), wrong, "{own}, {others:?}");
            assert_eq!(store.clocks.is_off(), own != wrong, "{own}, {others:?}");
            assert_eq!(
                store.clocks.own_ahead_ms(),
                own - if own == wrong { 0 } else { wrong }
            );
        }
    }

    #[test]
    fn the_true_time_lies_in_the_interval_in_any_order_of_starts() {
        const ERRORS: [i64; 5] = [0, -HOUR, HOUR, -3 * HOUR, HOUR / 2];
        for (stores, age) in [(3, 10), (3, HOUR), (4, HOUR), (5, 10), (5, HOUR)] {
            for number in 0..ERRORS.len().pow(stores) {
                let digit = |n| ERRORS[number / ERRORS.len().pow(n) % ERRORS.len()];
                let errors = Vec::from_iter((0..stores).map(digit));
                if errors.iter().filter(|it| **it != 0).count() * 2 >= errors.len() {
                    continue;
                }
                let mut store = Store::new(errors[0], -age).shares_with(2..=stores.into());
                for (heard, error) in (2..).zip(&errors[1..]) {
                    store.wrong_after(10);
                    store.hears(heard, *error, 0);
                    let early = store.wrong_after(10);
                    let late = early + store.clocks.time_max() - store.clocks.time();
                    let what = format!("{errors:?}, {heard} heard, age {age}: {early}..{late}");
                    if heard * 2 > stores.into() {
                        assert!(early <= 0 && 0 <= late, "{what}");
                    }
                    if heard == u64::from(stores) {
                        assert_eq!((early, late), (0, 0), "{what}");
                    }
                }
            }
        }
    }

    #[test]
    fn one_of_two_clocks_that_creeps_does_not_drag_the_time_along() {
        for step in [100, -100] {
            let mut store = Store::new(0, 0).shares_with([2, 3]);
            store.hears(2, 0, 0);
            for _ in 0..100 {
                assert!(store.wrong_after(10).unsigned_abs() <= JUMP_MS, "{step}");
                assert!(!store.clocks.is_uncertain(), "{step}");
                store.own += step;
            }
        }
    }

    #[test]
    fn alone_it_has_its_own_clock() {
        let mut store = Store::new(HOUR, -HOUR);
        assert_eq!(store.wrong_after(10), HOUR);
        store.own = -HOUR;
        assert_eq!(store.wrong_after(10), -HOUR);
        // Stores that don't tell their clocks are no help.
        store = store.shares_with([2, 3]);
        let now = store.now();
        store.clocks.hear(now, StoreId(2), 0, true);
        store.clocks.hear(now, StoreId(3), 0, true);
        assert_eq!(store.wrong_after(10), -HOUR);
    }

    #[test]
    fn of_two_the_clock_counts_that_has_not_jumped() {
        for jump in [HOUR, -HOUR] {
            let mut store = Store::new(0, 0).shares_with([2]);
            store.hears(2, 0, 0);
            assert_eq!(store.wrong_after(10), 0);
            store.own = jump;
            assert_eq!(store.wrong_after(10), 0, "its own jumped");
            store.own = 0;
            for _ in 0..READINGS {
                store.hears(2, jump, 0);
            }
            assert_eq!(store.wrong_after(10), 0, "the other one jumped");
        }
    }

    #[test]
    fn who_starts_beside_one_other_takes_the_clock_nearest_to_the_latest_write() {
        let minute = 60_000;
        for (own, other, latest, wrong) in [
            (HOUR, 0, -minute, 0),
            (0, HOUR, -minute, 0),
            (-HOUR, 0, -minute, 0),
            (0, -HOUR, -minute, 0),
            // Nothing was ever written: the earlier clock counts.
            (HOUR, 0, 0, 0),
            (0, HOUR, 0, 0),
        ] {
            let mut store = Store::new(own, latest).shares_with([2, 3]);
            store.hears(2, other, 0);
            assert_eq!(store.wrong_after(10), wrong, "{own} {other} {latest}");
        }
    }

    #[test]
    fn a_store_that_joins_does_not_trust_the_clock_that_it_had_alone() {
        const DAY: i64 = 24 * HOUR;
        // Error of this store's clock, errors of the clocks that it hears, age of the latest write; ms. One store is dead.
        for (own, others, age) in [
            (HOUR, &[0][..], 0),
            (-HOUR, &[0], 0),
            (0, &[-HOUR], 0),
            (HOUR, &[0], DAY),
            // Two clocks count for more than a write.
            (-HOUR, &[0, 0], DAY),
            (0, &[0, -HOUR], DAY),
            (0, &[-HOUR, 0], HOUR),
            (0, &[HOUR, 0], -HOUR),
        ] {
            let mut store = Store::new(own, 0);
            assert_eq!(store.wrong_after(10), own);
            store = store.shares_with(2..3 + others.len() as u64);
            for (id, wrong) in (2..).zip(others) {
                store.hears(id, *wrong, 0);
            }
            // Clocks arrive before the first snapshot.
            store.wrong_after(10);
            let writes = [0, (RIGHT - age) as u64];
            store.clocks.note_writes(store.now(), writes.into_iter());
            assert_eq!(store.wrong_after(10), 0, "{own} {others:?} {age}");
        }
    }

    #[test]
    fn a_store_without_ranges_remembers_the_time_of_the_majority() {
        let mut store = Store::new(0, 0).shares_with([2, 3]);
        store.hears(2, 0, 0);
        assert_eq!(store.wrong_after(10), 0);
        store = store.shares_with([]);
        store.own = HOUR;
        assert_eq!(store.wrong_after(10), HOUR);
        store = store.shares_with([2, 3]);
        store.hears(2, 0, 0);
        assert_eq!(store.wrong_after(10), 0);
    }

    #[test]
    fn a_clock_that_was_overruled_does_not_win_by_a_jump_towards_an_old_write() {
        let mut store = Store::new(0, -2 * HOUR).shares_with([2, 3]);
        store.hears(2, HOUR, 0);
        assert_eq!(store.wrong_after(10), 0);
        (0..READINGS).for_each(|_| store.hears(2, -HOUR, 0));
        assert_eq!(store.wrong_after(10), 0);
    }

    #[test]
    fn two_clocks_overrule_one_that_creeps_unless_they_have_jumped() {
        let mut store = Store::new(0, 0).shares_with([2, 3, 4, 5]);
        store.hears(2, 0, 0);
        store.hears(3, 0, 0);
        for _ in 0..100 {
            assert!(store.wrong_after(10) <= OFF_MS as i64);
            store.own += 100;
        }
        store.own = 0;
        store.hears(2, HOUR, 0);
        store.hears(3, HOUR, 0);
        assert_eq!(store.wrong_after(10), 0);
    }

    #[test]
    fn the_silent_still_count() {
        let mut store = Store::new(0, 0).shares_with([2, 3]);
        store.hears(2, 0, 0);
        store.hears(3, HOUR, 0);
        assert_eq!(store.wrong_after(10), 0);
        // Store 2 is gone. This store's clock is set wrong, and right again.
        store.own = -HOUR;
        assert_eq!(store.wrong_after(10_000_000), 0);
        store.own = 0;
        assert_eq!(store.wrong_after(10), 0);
    }

    #[test]
    fn messages_that_piled_up_during_a_pause_do_not_set_the_clock_back() {
        let mut store = Store::new(0, 0).shares_with([2, 3]);
        for store_id in [2, 3] {
            for late in [0, 7_000, 6_750, 6_500, 6_250, 6_000] {
                store.hears(store_id, 0, late);
            }
        }
        assert_eq!(store.wrong_after(10), 0);
        assert!(!store.clocks.is_off());
    }

    #[test]
    fn late_messages_do_not_set_the_clock_back() {
        let mut store = Store::new(HOUR, 0).shares_with([2, 3]);
        for store_id in [2, 3] {
            store.hears(store_id, 0, 3);
            store.hears(store_id, 0, 5_000);
            store.hears(store_id, 0, 4_000);
        }
        assert_eq!(store.wrong_after(10), -3);
        // A clock that was set back is believed after some readings.
        for store_id in [2, 3] {
            (0..READINGS).for_each(|_| store.hears(store_id, -10_000, 0));
        }
        assert_eq!(store.wrong_after(10), -10_000);
    }
}
