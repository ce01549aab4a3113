//! Sums by key over the last minute, in bounded memory.
//!
//! Invariant: if there are too many keys, the lightest are forgotten. So a heavy key is found however many others came before it.

use std::borrow::Borrow;
use std::collections::{BTreeMap, VecDeque};

/// The owner [turns](LastMinuteSums::turn) to a new period after so many ms.
pub const PERIOD_MS: u64 = 10_000;

/// So many periods are kept, beside the present one.
const PERIODS: usize = 6;

/// So many keys are kept for each period.
const KEYS_MAX: usize = 4_096;

/// A value that can be summed.
pub trait Summable: Default {
    /// Adds `more` to this.
    fn add(&mut self, more: &Self);

    /// The greater it is, the longer the key is kept.
    fn weight(&self) -> u64;
}

/// Sums by key over the last minute, in bounded memory.
pub struct LastMinuteSums<K, V> {
    present: BTreeMap<K, V>,
    /// The latest first.
    ended: VecDeque<BTreeMap<K, V>>,
}

impl<K, V> Default for LastMinuteSums<K, V> {
    fn default() -> Self {
        LastMinuteSums {
            present: BTreeMap::new(),
            ended: VecDeque::new(),
        }
    }
}

impl<K: Ord + Clone, V: Summable> LastMinuteSums<K, V> {
    /// Adds to the sum of `key` in the present period.
    pub fn add(&mut self, key: K, more: &V) {
        if self.present.len() >= KEYS_MAX && !self.present.contains_key(&key) {
            let mut weights = Vec::from_iter(self.present.values().map(V::weight));
            let (_, &mut median, _) = weights.select_nth_unstable(KEYS_MAX / 2);
            // Of the keys at the median, half stay.
            let mut stays = false;
            self.present.retain(|_, sum| {
                stays ^= sum.weight() == median;
                sum.weight() > median || sum.weight() == median && stays
            });
        }
        self.present.entry(key).or_default().add(more);
    }

    /// Begins a new period, and forgets the oldest.
    pub fn turn(&mut self) {
        self.ended.push_front(std::mem::take(&mut self.present));
        self.ended.truncate(PERIODS);
    }

    fn periods(&self) -> impl Iterator<Item = &BTreeMap<K, V>> {
        self.ended.iter().chain([&self.present])
    }

    /// The sum of `key` over 60 to 70 seconds.
    pub fn sum<Q: Ord + ?Sized>(&self, key: &Q) -> V
    where
        K: Borrow<Q>,
    {
        let mut sum = V::default();
        let all = self.periods().filter_map(|period| period.get(key));
        all.for_each(|more| sum.add(more));
        sum
    }

    /// The same for all keys.
    pub fn sums(&self) -> BTreeMap<K, V> {
        let mut all = BTreeMap::<K, V>::new();
        for (key, more) in self.periods().flatten() {
            all.entry(key.clone()).or_default().add(more);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Summable for u64 {
        fn add(&mut self, more: &u64) {
            *self += more;
        }

        fn weight(&self) -> u64 {
            *self
        }
    }

    #[test]
    fn a_heavy_key_that_comes_late_is_kept_for_a_minute() {
        let mut minute = LastMinuteSums::<usize, u64>::default();
        for key in 1..10 * KEYS_MAX {
            minute.add(key, &1);
            if key % (3 * KEYS_MAX) == 0 {
                minute.add(0, &5);
            }
            assert!(minute.present.len() <= KEYS_MAX);
        }
        (0..PERIODS).for_each(|_| minute.turn());
        minute.add(0, &1);
        assert_eq!((minute.sum(&0), minute.sums()[&0]), (16, 16));
        minute.turn();
        assert_eq!(minute.sums(), [(0, 1)].into());
    }
}
