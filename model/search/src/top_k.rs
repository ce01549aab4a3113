//! Keeps the first few of many items, in linear time.

use crate::plan::QueryPlan;
use crate::value::ResultValue::{self, Number};
use crate::wire::Hit;
use bytes::Bytes;
use prost::Message;
use std::cmp::Ordering;

/// Record keys begin with so many bytes that are not part of the name.
const KEY_HEADER_BYTES: usize = 4;

/// The order of results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SortDirection {
    /// By rank, then by name. So the order does not depend on the ranges.
    Ascending,
    Descending,
    /// As their records lie.
    Stored,
}

pub(crate) struct RankedItem<T> {
    pub rank: ResultValue,
    /// The record key.
    pub key: Bytes,
    pub item: T,
}

pub(crate) struct TopK<T> {
    count: usize,
    direction: SortDirection,
    items: Vec<RankedItem<T>>,
    /// The first `count` items were the best at some time, and the last of them was their worst.
    is_trimmed: bool,
}

impl SortDirection {
    pub fn by_rank(is_descending: bool) -> SortDirection {
        if is_descending {
            SortDirection::Descending
        } else {
            SortDirection::Ascending
        }
    }

    pub fn compare(
        self,
        (rank, key): (&ResultValue, &[u8]),
        (other_rank, other_key): (&ResultValue, &[u8]),
    ) -> Ordering {
        if self == SortDirection::Stored {
            return key.cmp(other_key);
        }
        let [name, other_name] = [key, other_key].map(|it| it.get(KEY_HEADER_BYTES..));
        let by_rank = rank.compare(other_rank, self == SortDirection::Descending);
        by_rank.then_with(|| name.cmp(&other_name))
    }
}

impl<T> TopK<T> {
    pub fn new(count: usize, direction: SortDirection) -> Self {
        TopK {
            count,
            direction,
            items: Vec::new(),
            is_trimmed: false,
        }
    }

    /// Whether an item may be among the first.
    pub fn admits(&self, rank: &ResultValue, key: &[u8]) -> bool {
        let is_before = |worst: &RankedItem<T>| {
            let worst = (&worst.rank, &worst.key[..]);
            self.direction.compare((rank, key), worst).is_le()
        };
        self.count > 0 && self.worst().is_none_or(is_before)
    }

    fn worst(&self) -> Option<&RankedItem<T>> {
        self.is_trimmed.then(|| &self.items[self.count - 1])
    }

    /// `item` is called only if it may be among the first.
    pub fn offer(&mut self, rank: ResultValue, key: &Bytes, item: impl FnOnce() -> T) {
        if !self.admits(&rank, key) {
            return;
        }
        self.items.push(RankedItem {
            rank,
            key: key.clone(),
            item: item(),
        });
        if self.items.len() / 2 >= self.count {
            let direction = self.direction;
            self.items.select_nth_unstable_by(self.count - 1, |a, b| {
                direction.compare((&a.rank, &a.key), (&b.rank, &b.key))
            });
            self.items.truncate(self.count);
            self.is_trimmed = true;
        }
    }

    /// It admits no rank below the first of these numbers, or above the second.
    pub fn numbers(&self) -> (f64, f64) {
        match (self.worst().map(|it| &it.rank), self.direction) {
            (Some(&Number(worst)), SortDirection::Ascending) => (f64::NEG_INFINITY, worst),
            (Some(&Number(worst)), SortDirection::Descending) => (worst, f64::INFINITY),
            _ => (f64::NEG_INFINITY, f64::INFINITY),
        }
    }

    pub fn into_sorted(mut self) -> Vec<RankedItem<T>> {
        self.items
            .sort_unstable_by(|a, b| self.direction.compare((&a.rank, &a.key), (&b.rank, &b.key)));
        self.items.truncate(self.count);
        self.items
    }
}

/// Selects the first hits of a plan from those that the ranges answer.
pub struct TopHitsMerger(TopK<Hit>);

impl TopHitsMerger {
    /// No hits yet.
    pub fn new(plan: &QueryPlan) -> TopHitsMerger {
        let (_, direction, count) = plan.selection();
        TopHitsMerger(TopK::new(count, direction))
    }

    /// How many hits the plan wants.
    pub fn wanted(&self) -> usize {
        self.0.count
    }

    /// Returns the bytes of all hits that it keeps, which are up to twice as many as are wanted.
    pub fn add(&mut self, hits: Vec<Hit>) -> usize {
        for hit in hits {
            self.0.offer(hit.rank.value(), &hit.key.clone(), || hit);
        }
        self.0.items.iter().map(|it| it.item.encoded_len()).sum()
    }

    /// The wanted hits, in the plan's order.
    pub fn into_sorted(self) -> Vec<Hit> {
        self.0.into_sorted().into_iter().map(|it| it.item).collect()
    }
}
