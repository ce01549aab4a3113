//! Writes that a leader has evaluated and not yet applied, in front of the applied state.
//!
//! There are two layers. The *batch* holds the writes of this round, which become one entry. The
//! *pending writes* are those of log entries that are not applied (pending-writes-complete). A proposal
//! that fails drops the batch and leaves the pending writes untouched (failed-proposal-leaves-nothing,
//! E4).
//!
//! Invariants:
//! - The index of every pending write lies in (applied, last index].
//! - A record stops being pending when the entry that wrote it *last* is applied, or when the
//!   leadership is lost, and never otherwise (pending-until-applied, E5).

use crate::payload::Writes;
use bytes::Bytes;
use rangekv_model::eval::{View, Visitor, WriteVisitor, entries_within, merge_scan};
use rangekv_model::statistics::StatisticsView;
use std::borrow::Borrow;
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
struct UnappliedWrite {
    index: u64,
    value: Option<Bytes>,
}

impl Borrow<Option<Bytes>> for UnappliedWrite {
    fn borrow(&self) -> &Option<Bytes> {
        &self.value
    }
}

/// The writes that a leader has evaluated and not yet applied.
#[derive(Clone, Debug, Default)]
pub struct PendingWrites {
    proposed: BTreeMap<Bytes, UnappliedWrite>,
    proposed_bytes: usize,
    batch: Writes,
    batch_bytes: usize,
}

fn record_bytes(key: &Bytes, value: &Option<Bytes>) -> usize {
    key.len() + value.as_ref().map_or(0, |v| v.len()) + 64
}

impl PendingWrites {
    /// Whether both layers are empty.
    pub fn is_empty(&self) -> bool {
        self.proposed.is_empty() && self.batch.is_empty()
    }

    /// Whether this round has evaluated a write.
    pub fn has_batch(&self) -> bool {
        !self.batch.is_empty()
    }

    /// Memory of both layers, bytes, approximately.
    pub fn bytes(&self) -> usize {
        self.proposed_bytes + self.batch_bytes
    }

    /// Memory of this round's batch, bytes, approximately.
    pub fn batch_bytes(&self) -> usize {
        self.batch_bytes
    }

    /// Adds the writes of one command to this round's batch.
    pub fn add(&mut self, writes: Writes) {
        for (key, value) in writes {
            self.batch_bytes += record_bytes(&key, &value);
            self.batch.insert(key, value);
        }
    }

    /// The entry of this round's batch will have `bytes` more, beside the writes.
    pub fn expect_more(&mut self, bytes: usize) {
        self.batch_bytes += bytes;
    }

    /// This round's writes, to be encoded as an entry.
    pub fn batch(&self) -> &Writes {
        &self.batch
    }

    /// The batch was proposed as the entry at `index`: its writes become pending writes.
    pub fn proposed(&mut self, index: u64) {
        for (key, value) in std::mem::take(&mut self.batch) {
            self.proposed_bytes += record_bytes(&key, &value);
            if let Some(old) = self
                .proposed
                .insert(key.clone(), UnappliedWrite { index, value })
            {
                assert!(
                    old.index < index,
                    "index regression of pending writes {} → {index}",
                    old.index
                );
                self.proposed_bytes -= record_bytes(&key, &old.value);
            }
        }
        self.batch_bytes = 0;
    }

    /// The batch could not be proposed.
    pub fn drop_batch(&mut self) {
        self.batch.clear();
        self.batch_bytes = 0;
    }

    /// The entry at `index`, which wrote `key`, is applied.
    pub fn applied(&mut self, key: &[u8], index: u64) {
        if self.proposed.get(key).is_some_and(|w| w.index <= index)
            && let Some((key, old)) = self.proposed.remove_entry(key)
        {
            self.proposed_bytes -= record_bytes(&key, &old.value);
        }
    }

    /// The leadership is lost: drops both layers.
    pub fn clear(&mut self) {
        *self = PendingWrites::default();
    }

    /// The least index of an entry whose writes are pending.
    pub fn min_index(&self) -> Option<u64> {
        self.proposed.values().map(|w| w.index).min()
    }

    /// A view that reads through both layers, then `below` (scans-see-pending-writes, E9).
    pub fn over<'a>(&'a self, below: &'a dyn View) -> PendingWritesView<'a> {
        PendingWritesView {
            batch: &self.batch,
            proposed: LayeredView::new(&self.proposed, below),
        }
    }
}

/// Writes over another view.
pub struct LayeredView<'a, W = Option<Bytes>> {
    writes: &'a BTreeMap<Bytes, W>,
    below: &'a dyn View,
}

impl<'a, W: Borrow<Option<Bytes>>> LayeredView<'a, W> {
    /// A view that reads through `writes`, then `below`.
    pub fn new(writes: &'a BTreeMap<Bytes, W>, below: &'a dyn View) -> Self {
        LayeredView { writes, below }
    }

    fn merge(&self, start: &[u8], end: &[u8], reverse: bool, visit: Visitor<'_>) {
        let (writes, below) = (self.writes, self.below);
        let value: fn(&W) -> Option<&Bytes> = |write| write.borrow().as_ref();
        merge_scan(writes, value, below, start, end, reverse, visit);
    }
}

impl<W: Borrow<Option<Bytes>>> View for LayeredView<'_, W> {
    fn statistics(&self) -> Option<Box<dyn StatisticsView>> {
        self.below.statistics()
    }

    fn bypass(&self, start: &[u8], end: &[u8], ahead: WriteVisitor<'_>) {
        entries_within(self.writes, start, end).for_each(|(key, it)| ahead(key, it.borrow()));
        self.below.bypass(start, end, ahead);
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        match self.writes.get(key) {
            Some(write) => write.borrow().clone(),
            None => self.below.get(key),
        }
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.merge(start, end, false, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.merge(start, end, true, visit);
    }
}

/// The batch over the pending writes over the applied state.
pub struct PendingWritesView<'a> {
    batch: &'a Writes,
    proposed: LayeredView<'a, UnappliedWrite>,
}

impl View for PendingWritesView<'_> {
    fn statistics(&self) -> Option<Box<dyn StatisticsView>> {
        self.proposed.statistics()
    }

    fn bypass(&self, start: &[u8], end: &[u8], ahead: WriteVisitor<'_>) {
        LayeredView::new(self.batch, &self.proposed).bypass(start, end, ahead);
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        match self.batch.get(key) {
            Some(value) => value.clone(),
            None => self.proposed.get(key),
        }
    }

    fn peek(&self, key: &[u8], visit: &mut dyn FnMut(&[u8])) {
        if self.batch.contains_key(key) || self.proposed.writes.contains_key(key) {
            return self.get(key).iter().for_each(|value| visit(value));
        }
        self.proposed.below.peek(key, visit);
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        LayeredView::new(self.batch, &self.proposed).scan(start, end, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        LayeredView::new(self.batch, &self.proposed).scan_reverse(start, end, visit);
    }
}
