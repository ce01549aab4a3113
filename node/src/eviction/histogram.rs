//! How many bytes there are of each rank.

use std::collections::BTreeMap;

/// The number of quantiles that stand for a larger histogram.
const QUANTILES: u64 = 64;

/// Keys are evicted from the lowest part in so many of all evictable bytes. A hand then reads about half as many keys for each victim.
const WINDOW_DIVISOR: u64 = 16;

/// Bytes by their highest rank.
#[derive(Clone, Debug, Default)]
pub(super) struct RankHistogram(pub BTreeMap<u64, u64>);

impl FromIterator<(u64, u64)> for RankHistogram {
    fn from_iter<T: IntoIterator<Item = (u64, u64)>>(pairs: T) -> Self {
        let mut all = BTreeMap::new();
        pairs
            .into_iter()
            .for_each(|(rank, bytes)| *all.entry(rank).or_default() += bytes);
        RankHistogram(all)
    }
}

/// `bytes × part ÷ whole`, rounded up.
pub(super) fn share(bytes: u64, part: u64, whole: u64) -> u64 {
    (u128::from(bytes) * u128::from(part)).div_ceil(whole.max(1).into()) as u64
}

impl RankHistogram {
    pub fn sum<'a>(all: impl Iterator<Item = &'a BTreeMap<u64, u64>>) -> Self {
        all.flatten().map(|(rank, bytes)| (*rank, *bytes)).collect()
    }

    pub fn bytes(&self) -> u64 {
        self.0.values().sum()
    }

    pub fn bytes_up_to(&self, rank: u64) -> u64 {
        self.0.range(..=rank).map(|it| it.1).sum()
    }

    /// Joins neighbours, so that at most twice [`QUANTILES`] ranks are left. A large key stays alone.
    pub fn quantiles(self) -> Self {
        let (most, mut all) = (self.bytes() / QUANTILES, Vec::<(u64, u64)>::new());
        for (rank, bytes) in self.0 {
            match all.last_mut() {
                Some(last) if last.1 + bytes <= most => *last = (rank, last.1 + bytes),
                _ => all.push((rank, bytes)),
            }
        }
        all.into_iter().collect()
    }

    /// The same shape, with `bytes` in all. Bytes of which nothing is known may be the oldest, and get rank 0.
    pub fn scaled(&self, bytes: u64) -> Self {
        match (bytes, self.bytes()) {
            (0, _) => RankHistogram::default(),
            (_, 0) => RankHistogram([(0, bytes)].into()),
            (_, whole) => self
                .0
                .iter()
                .map(|(rank, part)| (*rank, share(bytes, *part, whole)))
                .collect(),
        }
    }

    /// The highest rank that may be evicted, if `excess` bytes have to go.
    pub fn cutoff(&self, excess: u64) -> u64 {
        let (window, mut below) = (self.bytes() / WINDOW_DIVISOR, 0);
        let lowest = self.0.iter().take_while(|(_, bytes)| {
            below += **bytes;
            below - **bytes < excess || below <= window
        });
        lowest.last().map_or(0, |it| *it.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cutoff_spares_a_large_new_key_until_it_is_needed() {
        let even = RankHistogram::from_iter((1..=6_400).map(|rank| (rank, 10))).quantiles();
        assert_eq!((even.0.len(), even.bytes()), (64, 64_000));
        assert_eq!(
            [1, 32_000, u64::MAX].map(|it| even.cutoff(it)),
            [400, 3_200, 6_400]
        );
        let uneven = RankHistogram::from_iter([(1, 10), (2, 10), (3, 1 << 20)]).quantiles();
        assert_eq!([1, 20, 21].map(|it| uneven.cutoff(it)), [2, 2, 3]);
    }
}
