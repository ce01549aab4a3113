//! The contract between a data model and the statistics that a store keeps of its records (`docs/design/statistics.md`).

use crate::eval::View;
use bytes::Bytes;
use std::ops::{AddAssign, SubAssign};

/// Sums over some records. The arithmetic wraps around, so they can be added and removed in any order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordCounts {
    /// All records, garbage included.
    pub records: i64,
    /// Of their keys and values.
    pub bytes: i64,
    /// The keys that clients see.
    pub keys: i64,
    /// Those that have an expiry.
    pub expiring: i64,
    /// The sum of these expiries, ms since the Unix epoch.
    pub expiry_sum_ms: i64,
    /// The keys with fields that expire.
    pub with_expiring_fields: i64,
}

impl RecordCounts {
    /// All fields, in the order in which they are stored.
    pub fn fields(&mut self) -> [&mut i64; 6] {
        [
            &mut self.records,
            &mut self.bytes,
            &mut self.keys,
            &mut self.expiring,
            &mut self.expiry_sum_ms,
            &mut self.with_expiring_fields,
        ]
    }
}

impl AddAssign for RecordCounts {
    #[inline]
    fn add_assign(&mut self, mut other: RecordCounts) {
        for (own, other) in self.fields().into_iter().zip(other.fields()) {
            *own = own.wrapping_add(*other);
        }
    }
}

impl SubAssign for RecordCounts {
    #[inline]
    fn sub_assign(&mut self, mut other: RecordCounts) {
        for (own, other) in self.fields().into_iter().zip(other.fields()) {
            *own = own.wrapping_sub(*other);
        }
    }
}

/// The element records that a metadata record keeps alive, or the place of one element record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ElementExtent {
    /// No element records.
    #[default]
    Empty,
    /// A version, with the first and the last position in it.
    Positions(u64, u64, u64),
    /// Only a check of the element records tells which are live.
    Unknown,
}

impl ElementExtent {
    /// Whether all of `other` certainly lies within this one.
    pub fn covers(self, other: ElementExtent) -> bool {
        match (self, other) {
            (
                ElementExtent::Positions(version, first, last),
                ElementExtent::Positions(of, from, to),
            ) => version == of && first <= from && to <= last,
            _ => other == ElementExtent::Empty,
        }
    }
}

/// The properties of one record that the statistics need. The default stands for no record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordSummary {
    /// Its part in the sums.
    pub counts: RecordCounts,
    /// When it expires, or a part of its value does, ms since the Unix epoch.
    pub due_ms: Option<u64>,
    /// See there.
    pub extent: ElementExtent,
}

/// Interprets records. Stores keep the results on disk, so a change of them is a change of format.
pub trait RecordSummarizer: Send + Sync {
    /// Any bytes are valid.
    fn summarize(&self, key: &[u8], record: &[u8]) -> RecordSummary;

    /// The key of the metadata record, if `key` is that of an element record.
    fn owner<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]>;

    /// Whether there is an element record of `owner` that its metadata record does not keep alive.
    fn has_garbage(&self, view: &dyn View, owner: &[u8]) -> bool;
}

/// A question to [`StatisticsView::sum`]. A *bucket* has all records with one prefix: a database's part of a slot, or a 256th of a table.
pub struct RecordCountsQuery<'a> {
    /// Selects buckets by their prefix.
    pub wants: &'a dyn Fn(&[u8]) -> bool,
    /// Called before each read. Once it says no, the sum ends with the present bucket.
    pub may_read: &'a mut dyn FnMut() -> bool,
    /// Gets the prefix and the exact counts of each bucket.
    pub add: &'a mut dyn FnMut(&[u8], RecordCounts),
}

/// A store's applied state at one moment, with its statistics.
pub trait StatisticsView: View {
    /// Sums up a first part of `[start, end)`. Returns the span behind that part which only a scan can count. It may be empty, and the
    /// next sum begins at its end.
    fn sum(&self, start: &Bytes, end: &Bytes, sum: RecordCountsQuery<'_>) -> (Bytes, Bytes);

    /// Visits each bucket that `[start, end)` touches, with its prefix and its counts. These may be estimates. It reads no record.
    fn estimates(&self, start: &Bytes, end: &Bytes, visit: &mut dyn FnMut(&[u8], RecordCounts));

    /// The keys of `[start, end)` that may be [due](RecordSummary::due_ms) at `now_ms`; `None` = there are more than `keys_max`. Keys in
    /// a bucket that only a scan can count may be missing.
    fn due_keys(
        &self,
        start: &Bytes,
        end: &Bytes,
        now_ms: u64,
        keys_max: usize,
    ) -> Option<Vec<Bytes>>;
}
