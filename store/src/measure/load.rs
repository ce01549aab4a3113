//! Samples the keys that requests touch, and finds the key at which to split a range: both halves get their part of the
//! load, and as few requests as possible get keys on both sides. CockroachDB's splitter by load has the same two aims.
//!
//! One request in [`SAMPLED`] leaves its first key. Requests on several keys may be few and still take much of the
//! time, so they are sampled apart, with their lowest and highest key. A request that is not sampled only pays for one
//! load of a counter that it increments anyway.

use super::size::database_bounds;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::eval::{Evaluator, View, Visitor, WriteVisitor};
use rangekv_model::footprint::KeyFootprint;
use rangekv_model::statistics::StatisticsView;
use rangekv_proto::{PLACEMENT_RANGE, RangeDescriptor};
use std::cell::OnceCell;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// One request in this many is sampled.
pub const SAMPLED: u64 = 256;

/// The same until [`KEPT`] samples are there, so that the half of a split can soon be split again on a small machine.
const SAMPLED_AT_FIRST: u64 = 16;

/// Number of samples of each kind that are kept.
pub const KEPT: usize = 128;

/// Least number of samples that a decision needs.
const KEPT_MIN: usize = 32;

/// Each half must get at least one part in this many of the load.
const PART: usize = 4;

/// The same at a bound of a database. So a database is cut only if it has more than three quarters of the load.
const PART_AT_DATABASE: usize = 8;

/// The newest sampled requests of one range.
#[derive(Debug, Default)]
pub struct RequestSamples {
    first_keys: Mutex<VecDeque<Bytes>>,
    footprints: Mutex<VecDeque<KeyFootprint>>,
    /// `first_keys` has [`KEPT`] samples.
    is_full: AtomicBool,
}

/// A key at which to split a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadSplitKey {
    /// The first key of the right half.
    pub key: Bytes,
    /// How many of a hundred requests on several keys would have keys on both sides.
    pub divided_percent: u64,
    /// It is a bound of a Redis database, which pipelines hardly ever cross.
    pub is_database_bound: bool,
}

impl RequestSamples {
    /// Whether the request with this number is sampled. Its place in each run of [`SAMPLED`] moves on. Otherwise a client that takes turns
    /// with two keys would show only one.
    #[inline]
    pub fn wants(&self, number: u64) -> bool {
        let place = number ^ (number / SAMPLED);
        place.is_multiple_of(SAMPLED_AT_FIRST)
            && (place.is_multiple_of(SAMPLED) || !self.is_full.load(Relaxed))
    }

    /// Keeps the first key of a sampled request in place of the oldest.
    pub fn add(&self, key: Bytes) {
        let mut keys = self.first_keys.lock();
        keep(&mut keys, key);
        self.is_full.store(keys.len() == KEPT, Relaxed);
    }

    /// Keeps the footprint of a request on several keys in place of the oldest.
    pub fn add_footprint(&self, footprint: KeyFootprint) {
        keep(&mut self.footprints.lock(), footprint);
    }

    /// Drops all samples, because the range's bounds have changed.
    pub fn clear(&self) {
        self.first_keys.lock().clear();
        self.footprints.lock().clear();
        self.is_full.store(false, Relaxed);
    }

    /// A boundary of one of the `models` strictly inside `range`, with at least a quarter of the samples on either side.
    /// Of those that divide the fewest requests, it is the nearest to the middle. The bounds of databases come first, and need fewer
    /// samples. `None` if there is none.
    pub fn best_cut(
        &self,
        range: &RangeDescriptor,
        models: &[&dyn Evaluator],
    ) -> Option<LoadSplitKey> {
        let mut keys: Vec<Bytes> = self.first_keys.lock().iter().cloned().collect();
        keys.retain(|key| range.contains(key));
        if range.id == PLACEMENT_RANGE || keys.len() < KEPT_MIN {
            return None;
        }
        keys.sort_unstable();
        let footprints = self.footprints.lock().clone();
        let cuts = models.iter().flat_map(|model| {
            let cut = |near: &Bytes| model.split_key(&range.start, &range.end, near);
            keys.iter().filter_map(cut)
        });
        let judge = |cut: Bytes, part: usize| {
            let left = keys.partition_point(|key| *key < cut);
            let is_even = left.min(keys.len() - left) >= keys.len() / part;
            let divided = footprints.iter().filter(|f| f.is_divided_by(&cut)).count();
            is_even.then(|| (divided, left.abs_diff(keys.len() / 2), cut))
        };
        let bounds = keys.iter().filter_map(|key| database_bounds(key)).flatten();
        let bound = bounds.filter_map(|it| judge(it, PART_AT_DATABASE)).min();
        let is_database_bound = bound.is_some();
        let (divided, _, key) = bound.or_else(|| cuts.filter_map(|it| judge(it, PART)).min())?;
        Some(LoadSplitKey {
            key,
            is_database_bound,
            divided_percent: (divided * 100).div_ceil(footprints.len().max(1)) as u64,
        })
    }
}

fn keep<T>(samples: &mut VecDeque<T>, sample: T) {
    if samples.len() == KEPT {
        samples.pop_front();
    }
    samples.push_back(sample);
}

/// A view that remembers the first key that was read.
pub struct FirstKeyView<'a> {
    view: &'a dyn View,
    key: OnceCell<Bytes>,
}

impl<'a> FirstKeyView<'a> {
    /// Over `view`.
    pub fn of(view: &'a dyn View) -> Self {
        FirstKeyView {
            view,
            key: OnceCell::new(),
        }
    }

    /// The first key that was read, if any.
    pub fn into_key(self) -> Option<Bytes> {
        self.key.into_inner()
    }

    fn note(&self, key: &[u8]) {
        self.key.get_or_init(|| Bytes::copy_from_slice(key));
    }

    /// Shows the records of a scan to `visit`, and notes the first key.
    fn noting(&self, visit: Visitor<'_>) -> impl FnMut(&[u8], &[u8]) -> ControlFlow<()> {
        move |key, value| {
            self.note(key);
            visit(key, value)
        }
    }
}

impl View for FirstKeyView<'_> {
    fn statistics(&self) -> Option<Box<dyn StatisticsView>> {
        self.view.statistics()
    }

    fn bypass(&self, start: &[u8], end: &[u8], ahead: WriteVisitor<'_>) {
        self.view.bypass(start, end, ahead);
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.note(key);
        self.view.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.view.scan(start, end, &mut self.noting(visit));
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.view.scan_reverse(start, end, &mut self.noting(visit));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_model::eval::{EvalContext, Txn};
    use rangekv_proto::{Epoch, RangeId};

    /// Splits only at keys of two letters, so that keys with the same two letters stay together.
    struct Pairs;
    impl Evaluator for Pairs {
        fn evaluate(&self, _: &EvalContext<'_>, _: &Bytes, _: &mut Txn<'_>) -> Bytes {
            Bytes::new()
        }
        fn split_key(&self, start: &[u8], _: &[u8], near: &[u8]) -> Option<Bytes> {
            let cut = &near[..near.len().min(2)];
            (cut > start).then(|| Bytes::copy_from_slice(cut))
        }
    }

    fn cut(keys: &[(&'static str, usize)]) -> Option<String> {
        cut_beside(keys, &[]).map(|(key, _)| key)
    }

    /// The cut, and the percent of the `pairs` of keys that it divides.
    fn cut_beside(keys: &[(&'static str, usize)], pairs: &[[&str; 2]]) -> Option<(String, u64)> {
        let samples = RequestSamples::default();
        for pair in pairs {
            let mut footprint = KeyFootprint::default();
            pair.iter().for_each(|key| footprint.add(key.as_bytes()));
            samples.add_footprint(footprint);
        }
        for (key, times) in keys {
            (0..*times).for_each(|_| samples.add(Bytes::from_static(key.as_bytes())));
        }
        let range = RangeDescriptor {
            id: RangeId(7),
            start: Bytes::from_static(b"aa"),
            end: Bytes::from_static(b"mm"),
            epoch: Epoch::default(),
            replicas: vec![],
        };
        let cut = samples.best_cut(&range, &[&Pairs])?;
        let key = String::from_utf8(cut.key.to_vec()).unwrap();
        Some((key, cut.divided_percent))
    }

    #[test]
    fn cuts_where_both_halves_get_their_part() {
        assert_eq!(
            cut(&[("aax", 20), ("bbx", 20), ("ccx", 20), ("ddx", 20)]),
            Some("cc".into())
        );
        assert_eq!(
            cut(&[("abx", 30), ("ccx", 15), ("ddx", 55)]),
            Some("dd".into())
        );
        // One hot key, and one at the range's start: no split helps.
        assert_eq!(cut(&[("bbx", 90), ("ccx", 10)]), None);
        assert_eq!(cut(&[("aax", 100)]), None);
        // Different keys that must stay together.
        assert_eq!(cut(&[("ccx", 50), ("ccy", 50)]), None);
        assert_eq!(cut(&[("bbx", 10), ("ccx", 10)]), None, "too few");
        // Keys of another range, sampled before it was split off.
        assert_eq!(cut(&[("bbx", 40), ("zzx", 60)]), None);
    }

    #[test]
    fn cuts_where_the_fewest_requests_are_divided() {
        let even = [("aax", 20), ("bbx", 20), ("ccx", 20), ("ddx", 20)];
        let cut = |pairs: &[[&str; 2]]| cut_beside(&even, pairs).unwrap();
        assert_eq!(cut(&[["aax", "ccx"]]), ("dd".into(), 0));
        assert_eq!(cut(&[["bbx", "ddx"]]), ("bb".into(), 0));
        assert_eq!(cut(&[["ccx", "ccy"]]), ("cc".into(), 0));
        assert_eq!(cut(&[["aax", "ddx"]]), ("cc".into(), 100));
        assert_eq!(cut(&[["aax", "ddx"], ["aax", "aay"]]), ("cc".into(), 50));
    }

    #[test]
    fn busy_databases_are_separated_before_one_is_cut() {
        use rangekv_model::database::Database;
        let range = RangeDescriptor {
            id: RangeId(7),
            start: Bytes::new(),
            end: Bytes::new(),
            epoch: Epoch::default(),
            replicas: vec![],
        };
        for (loads, number, slot) in [
            ([0, 80, 20], 2, 0),
            ([48, 10, 42], 1, 0),
            ([5, 90, 5], 1, 45),
        ] {
            let samples = RequestSamples::default();
            for (db, load) in (0..3).map(Database::new).zip(loads) {
                (0..load).for_each(|slot| {
                    samples.add([&db.header(slot)[..], b"k\0\x01"].concat().into())
                });
            }
            let cut = samples
                .best_cut(&range, &[&rangekv_model_redis::RedisModel])
                .unwrap();
            assert_eq!(
                (cut.key, cut.is_database_bound),
                (Database::new(number).slot_start(slot), slot == 0)
            );
        }
    }

    #[test]
    fn only_the_newest_count() {
        let samples = RequestSamples::default();
        (0..1_000).for_each(|i: usize| samples.add(i.to_be_bytes().to_vec().into()));
        assert_eq!(samples.first_keys.lock().len(), KEPT);
        samples.clear();
        assert!(samples.first_keys.lock().is_empty());
    }
}
