//! A segment: some documents of a shard, as bytes that never change, as in Lucene. So queries need no lock.
//!
//! A document's id is its position in the order of keys. Each field has a column of its values, and a [dictionary] of its words, tags or
//! numbers with their [postings]. Only the process that has written a segment reads it, so the format has no version.

pub(crate) mod dictionary;
pub(crate) mod postings;
mod write;

use super::bitset::Bitset;
use super::graph::HnswGraph;
use super::storage::StorageReservation;
use crate::document::DocumentHeader;
use bytes::Bytes;
use dictionary::TermDictionary;
use std::sync::atomic::AtomicBool;

pub(crate) struct IndexSegment {
    bytes: Bytes,
    keys: RowTable,
    /// Why each document has failed; empty if it has not.
    failures: RowTable,
    /// The rows [`LENGTHS`] to [`BY_EXPIRY`]. Each is an array.
    arrays: RowTable,
    /// By field: the column and the dictionary.
    fields: Vec<(RowTable, TermDictionary)>,
    pub failed: Bitset,
    /// With the numbers of their fields. Small segments have none.
    pub(super) graphs: Vec<(usize, HnswGraph)>,
    /// A merge is reading it.
    pub(super) is_merging: AtomicBool,
    reservation: StorageReservation,
}

/// The fields of [`DocumentHeader`], by id.
const LENGTHS: u32 = 0;
const SCORES: u32 = 1;
const EXPIRIES: u32 = 2;
const NEXT_EXPIRIES: u32 = 3;
/// The ids of the documents in which something expires, the earliest first.
const BY_EXPIRY: u32 = 4;

/// Rows of bytes. They are followed by the offset of each, and by that of their end.
#[derive(Clone, Copy)]
struct RowTable {
    offsets: u32,
    rows: u32,
}

/// A number for each document.
#[derive(Clone, Copy)]
pub(crate) struct FloatColumn<'a>(&'a [[u8; 4]]);

impl FloatColumn<'_> {
    #[inline]
    pub fn of(self, id: u32) -> f64 {
        f32::from_le_bytes(self.0[id as usize]).into()
    }
}

impl IndexSegment {
    /// Of documents, deleted ones included.
    pub fn count(&self) -> u32 {
        self.keys.rows
    }

    /// In memory or on disk, without graphs.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub fn memory_bytes(&self) -> usize {
        self.reservation.memory_bytes + self.graphs.iter().map(|it| it.1.bytes()).sum::<usize>()
    }

    /// The record key.
    pub fn key(&self, id: u32) -> &[u8] {
        self.row(self.keys, id)
    }

    /// How many keys lie before this one.
    pub fn seek(&self, key: &[u8]) -> u32 {
        self.partition_point(self.keys, |it| it < key)
    }

    pub fn find(&self, key: &[u8]) -> Option<u32> {
        Some(self.seek(key)).filter(|id| *id < self.count() && self.key(*id) == key)
    }

    pub fn failure(&self, id: u32) -> &[u8] {
        self.row(self.failures, id)
    }

    /// See [`FieldValues::column`](crate::document::FieldValues::column).
    pub fn column(&self, field: usize, id: u32) -> &[u8] {
        self.row(self.fields[field].0, id)
    }

    pub fn lengths(&self) -> FloatColumn<'_> {
        FloatColumn(self.array(LENGTHS))
    }

    pub fn scores(&self) -> FloatColumn<'_> {
        FloatColumn(self.array(SCORES))
    }

    pub fn header(&self, id: u32) -> DocumentHeader {
        let at = id as usize;
        DocumentHeader {
            length: f32::from_le_bytes(self.array(LENGTHS)[at]),
            score: f32::from_le_bytes(self.array(SCORES)[at]),
            expires_at_ms: u64::from_le_bytes(self.array(EXPIRIES)[at]),
            next_expiry_ms: u64::from_le_bytes(self.array(NEXT_EXPIRIES)[at]),
        }
    }

    /// The documents that have expired, or may have lost a field.
    pub fn outdated(&self, now_ms: u64) -> impl Iterator<Item = u32> {
        let ids = self.array::<4>(BY_EXPIRY).iter();
        let ids = ids.copied().map(u32::from_le_bytes);
        ids.take_while(move |id| self.header(*id).next_expiry_ms <= now_ms)
    }

    fn array<const N: usize>(&self, number: u32) -> &[[u8; N]] {
        self.row(self.arrays, number).as_chunks().0
    }

    #[inline]
    fn row(&self, table: RowTable, number: u32) -> &[u8] {
        let offsets = self.bytes[table.offsets as usize..].as_chunks::<4>().0;
        let offset = |at: usize| u32::from_le_bytes(offsets[at]) as usize;
        &self.bytes[offset(number as usize)..offset(number as usize + 1)]
    }

    fn partition_point(&self, table: RowTable, is_before: impl Fn(&[u8]) -> bool) -> u32 {
        let (mut low, mut high) = (0, table.rows);
        while low < high {
            let middle = low + (high - low) / 2;
            if is_before(self.row(table, middle)) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }
}
