//! Keeps the first few of many items, in linear time.

use crate::value::Value;
use bytes::Bytes;
use std::cmp::Ordering;

/// Record keys begin with so many bytes that are not part of the name.
const KEY_HEADER_BYTES: usize = 4;

/// The order of results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    /// By rank, then by name. So the order does not depend on the ranges.
    Ascending,
    Descending,
    /// As their records lie.
    Stored,
}

pub(crate) struct Ranked<T> {
    pub rank: Value,
    /// The record key.
    pub key: Bytes,
    pub item: T,
}

pub(crate) struct Top<T> {
    count: usize,
    direction: Direction,
    items: Vec<Ranked<T>>,
    /// The first `count` items were the best at some time, and the last of them was their worst.
    is_trimmed: bool,
}

impl Direction {
    pub fn compare(
        self,
        (rank, key): (&Value, &[u8]),
        (other_rank, other_key): (&Value, &[u8]),
    ) -> Ordering {
        if self == Direction::Stored {
            return key.cmp(other_key);
        }
        rank.compare(other_rank, self == Direction::Descending)
            .then_with(|| {
                key.get(KEY_HEADER_BYTES..)
                    .cmp(&other_key.get(KEY_HEADER_BYTES..))
            })
    }
}

impl<T> Top<T> {
    pub fn new(count: usize, direction: Direction) -> Self {
        Top {
            count,
            direction,
            items: Vec::new(),
            is_trimmed: false,
        }
    }

    /// Whether an item may be among the first.
    pub fn admits(&self, rank: &Value, key: &[u8]) -> bool {
        let is_before = |worst: &Ranked<T>| {
            self.direction
                .compare((rank, key), (&worst.rank, &worst.key))
                .is_le()
        };
        self.count > 0 && self.worst().is_none_or(is_before)
    }

    fn worst(&self) -> Option<&Ranked<T>> {
        self.is_trimmed.then(|| &self.items[self.count - 1])
    }

    /// `item` is called only if it may be among the first.
    pub fn offer(&mut self, rank: Value, key: &Bytes, item: impl FnOnce() -> T) {
        if !self.admits(&rank, key) {
            return;
        }
        self.items.push(Ranked {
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
            (Some(Value::Number(worst)), Direction::Ascending) => (f64::NEG_INFINITY, *worst),
            (Some(Value::Number(worst)), Direction::Descending) => (*worst, f64::INFINITY),
            _ => (f64::NEG_INFINITY, f64::INFINITY),
        }
    }

    /// All that it keeps, which is up to twice its count.
    pub fn kept(&self) -> impl Iterator<Item = &T> {
        self.items.iter().map(|it| &it.item)
    }

    pub fn into_sorted(mut self) -> Vec<Ranked<T>> {
        self.items
            .sort_unstable_by(|a, b| self.direction.compare((&a.rank, &a.key), (&b.rank, &b.key)));
        self.items.truncate(self.count);
        self.items
    }
}
