//! A set of the documents of one segment.

use crate::guard;
use rangekv_model::memory;
use std::ops::Range;

#[derive(Clone)]
pub(crate) struct Bitset(Vec<u64>);

impl Bitset {
    /// An empty set for the ids below `count`. It spends the steps for a few passes over it.
    pub fn new(count: u32) -> Bitset {
        let words = count.div_ceil(64) as usize;
        guard::spend(1 + words as u64 / 256);
        memory::make(8 * words);
        Bitset(vec![0; words])
    }

    pub fn of_range(count: u32, ids: Range<u32>) -> Bitset {
        let mut set = Bitset::new(count);
        for (word, first) in set.0.iter_mut().zip((0u32..).step_by(64)) {
            let from = |id: u32| u64::MAX.checked_shl(id.saturating_sub(first)).unwrap_or(0);
            *word = from(ids.start) & !from(ids.end);
        }
        set
    }

    #[inline]
    pub fn contains(&self, id: u32) -> bool {
        self.0[id as usize / 64] & (1 << (id % 64)) != 0
    }

    #[inline]
    pub fn insert(&mut self, id: u32) {
        self.0[id as usize / 64] |= 1 << (id % 64);
    }

    pub fn remove(&mut self, id: u32) {
        self.0[id as usize / 64] &= !(1 << (id % 64));
    }

    pub fn count(&self) -> usize {
        self.0.iter().map(|it| it.count_ones() as usize).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|it| *it == 0)
    }

    pub fn and(self, other: &Bitset) -> Bitset {
        self.combine(other, |a, b| a & b)
    }

    pub fn or(self, other: &Bitset) -> Bitset {
        self.combine(other, |a, b| a | b)
    }

    /// The documents of `all` that this set lacks.
    pub fn complement_in(self, all: &Bitset) -> Bitset {
        self.combine(all, |a, b| !a & b)
    }

    fn combine(mut self, other: &Bitset, of: impl Fn(u64, u64) -> u64) -> Bitset {
        for (word, other) in self.0.iter_mut().zip(&other.0) {
            *word = of(*word, *other);
        }
        self
    }

    /// Ascending.
    pub fn iter(&self) -> impl Iterator<Item = u32> {
        let (mut words, mut at, mut bits) = (self.0.iter().copied().enumerate(), 0, 0u64);
        std::iter::from_fn(move || {
            while bits == 0 {
                (at, bits) = words.next()?;
            }
            let id = (64 * at) as u32 | bits.trailing_zeros();
            bits &= bits - 1;
            Some(id)
        })
    }
}
