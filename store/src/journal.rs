//! Keeps [journals](rangekv_model::journal) of the lock keys that this store writes. Without a journal, a batch costs one lock.
//!
//! A batch is noted and written under the same lock. So whoever takes that lock finds in the engine all that is noted, and the reverse.

use crate::engine::{StateEngine, WriteBatch};
use crate::meta;
use crate::shared::StoreShared;
use crate::worker::Evaluators;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::journal::{
    Bounds, JournalChanges, JournalFilter, JournalSource, WrittenKeysJournal, lock_key_bytes,
};
use rangekv_proto::{RangeDescriptor, RangeId};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

/// The memory of all journals of a store. Beyond it the largest is lost, and its range must be read again.
const BYTES_MAX: usize = 64 << 20;

/// The journals of a store.
#[derive(Default)]
pub struct KeyJournals(Mutex<JournalRegistry>);

#[derive(Default)]
struct JournalRegistry {
    /// By their numbers. After a split or a merge, their spans overlap.
    journals: BTreeMap<u64, OpenKeyJournal>,
    /// The last number that a batch or a journal has got.
    number: u64,
}

struct OpenKeyJournal {
    span: Bounds,
    filter: JournalFilter,
    /// Each with the number of its last batch.
    lock_keys: BTreeMap<Bytes, u64>,
    /// The sum of their [`lock_key_bytes`].
    bytes: usize,
}

fn overlap((start, end): &Bounds, (other_start, other_end): &Bounds) -> bool {
    start < other_end && other_start < end
}

impl KeyJournals {
    /// Calls `write`, which writes `batch` to the engine, and notes its lock keys.
    pub(crate) fn during(&self, batch: &WriteBatch, models: &Evaluators, write: impl FnOnce()) {
        let mut open = self.0.lock();
        if !open.journals.is_empty() {
            let cleared = batch
                .delete_ranges
                .iter()
                .filter(|it| !models.is_garbage(it));
            cleared.for_each(|span| open.lose(span));
            open.note(batch);
        }
        write();
    }

    /// The records of `span` were replaced by other means than a batch.
    pub(crate) fn lose(&self, span: &Bounds) {
        self.0.lock().lose(span);
    }
}

impl JournalRegistry {
    fn note(&mut self, batch: &WriteBatch) {
        self.number += 1;
        let mut keys = Vec::from_iter(batch.puts.iter().map(|(key, _)| key));
        keys.sort_unstable();
        let mut bytes = self.bytes();
        self.journals.retain(|_, journal| {
            let own = &keys[keys.partition_point(|key| **key < journal.span.0)..];
            let count = own.partition_point(|key| **key < journal.span.1);
            bytes -= journal.bytes;
            let mut last = None;
            for key in &own[..count] {
                if let Some(lock_key) = (journal.filter)(key).filter(|it| Some(*it) != last) {
                    last = Some(lock_key);
                    journal.note(lock_key, self.number);
                }
            }
            // Each of many journals may copy the batch's keys, so the bound can't wait for the last one.
            let stays = count == 0 || bytes + journal.bytes <= BYTES_MAX + BYTES_MAX / 4;
            bytes += if stays { journal.bytes } else { 0 };
            stays
        });
        self.shrink();
    }

    fn lose(&mut self, span: &Bounds) {
        self.journals.retain(|_, it| !overlap(&it.span, span));
    }

    fn bytes(&self) -> usize {
        self.journals.values().map(|it| it.bytes).sum()
    }

    /// Loses the largest journals until the rest fit.
    fn shrink(&mut self) {
        while self.bytes() > BYTES_MAX {
            let largest = self.journals.iter().map(|(id, it)| (it.bytes, *id)).max();
            let (_, id) = largest.expect("some journal has the bytes");
            self.journals.remove(&id);
        }
    }
}

impl OpenKeyJournal {
    fn note(&mut self, lock_key: &[u8], number: u64) {
        if let Some(last) = self.lock_keys.get_mut(lock_key) {
            *last = number;
        } else {
            self.lock_keys
                .insert(Bytes::copy_from_slice(lock_key), number);
            self.bytes += lock_key_bytes(lock_key);
        }
    }
}

/// The applied state of one store.
#[derive(Clone)]
pub struct StoreJournals {
    /// What its worker publishes.
    pub shared: Arc<StoreShared>,
    /// What its replicas have applied.
    pub engine: Arc<dyn StateEngine>,
    /// The monotonic clock of its leases, ns.
    pub clock: Arc<dyn Fn() -> u64 + Send + Sync>,
}

fn bounds_of(range: &RangeDescriptor) -> Bounds {
    let start = Bytes::copy_from_slice(meta::user_start(&range.start));
    (start, range.end.clone())
}

impl StoreJournals {
    fn range_with(&self, bounds: &Bounds) -> Option<RangeDescriptor> {
        let mut ranges = self.shared.routes().into_iter().map(|it| it.range);
        ranges.find(|range| bounds_of(range) == *bounds)
    }
}

impl JournalSource for StoreJournals {
    fn replicas(&self) -> Vec<Bounds> {
        let routes = self.shared.routes().into_iter();
        routes.map(|route| bounds_of(&route.range)).collect()
    }

    // read-then-validate, as in `crate::reader`.
    fn read_under_lease(&self, range: RangeId, read: &mut dyn FnMut(&Bounds)) -> bool {
        self.shared.cell(range).is_some_and(|cell| {
            let generation = cell.generation();
            let is_led = || (self.clock)() < cell.lease_until_ns();
            let is_readable = is_led() && !self.shared.marks.is_any_held();
            let Some(route) = cell.route().filter(|_| is_readable) else {
                return false;
            };
            read(&bounds_of(&route.range));
            cell.read_locally(Default::default());
            cell.generation() == generation && is_led()
        })
    }

    fn open(
        &self,
        bounds: &Bounds,
        span: Bounds,
        filter: JournalFilter,
    ) -> Option<Box<dyn WrittenKeysJournal>> {
        let range = self.range_with(bounds)?;
        let entry = OpenKeyJournal {
            span,
            filter,
            lock_keys: BTreeMap::new(),
            bytes: 0,
        };
        let mut open = self.shared.journals.0.lock();
        open.number += 1;
        let id = open.number;
        open.journals.insert(id, entry);
        Some(Box::new(JournalHandle {
            store: self.clone(),
            id,
            range: range.id,
            bounds: bounds.clone(),
        }))
    }
}

struct JournalHandle {
    store: StoreJournals,
    id: u64,
    range: RangeId,
    bounds: Bounds,
}

impl JournalHandle {
    /// Calls `work` with the journal and the last number; `None` = the journal is lost.
    fn with<T>(&self, work: impl FnOnce(&mut OpenKeyJournal, &mut u64) -> T) -> Option<T> {
        let JournalRegistry { journals, number } = &mut *self.store.shared.journals.0.lock();
        journals.get_mut(&self.id).map(|it| work(it, number))
    }
}

impl WrittenKeysJournal for JournalHandle {
    fn backlog(&self) -> Option<usize> {
        self.with(|journal, _| journal.bytes)
    }

    fn lock_keys(&self) -> Option<Vec<Bytes>> {
        self.with(|journal, _| journal.lock_keys.keys().cloned().collect())
    }

    fn changes(&self, settled_max: usize) -> Option<JournalChanges> {
        let is_held = |lock_key: &Bytes| self.store.shared.marks.is_held(lock_key);
        let (earlier, end, number) = self.with(|journal, number| {
            // Held lock keys don't count, or they could keep all others waiting.
            let mut free = journal.lock_keys.keys().filter(|it| !is_held(it));
            let end = free.nth(settled_max).cloned();
            let end = end.map_or(Unbounded, Excluded);
            let first = journal
                .lock_keys
                .range::<Bytes, _>((Unbounded, end.as_ref()));
            (Vec::from_iter(first.map(|it| it.0.clone())), end, *number)
        })?;
        let state = self.store.engine.snapshot();
        // A write in chunks holds its lock keys until its last chunk is written. If that was after the snapshot, it has a later number.
        let (mut unsettled, mut settled): (Vec<_>, Vec<_>) = earlier.into_iter().partition(is_held);
        self.with(|journal, _| {
            let first = journal
                .lock_keys
                .range::<Bytes, _>((Unbounded, end.as_ref()));
            unsettled.extend(first.filter(|it| *it.1 > number).map(|it| it.0.clone()));
        })?;
        unsettled.sort_unstable();
        settled.retain(|lock_key| unsettled.binary_search(lock_key).is_err());
        // After a split, a part of the records may have left this store.
        let has_bounds = |range: RangeId| {
            let record = state.get(&meta::descriptor_key(range));
            let stored = record.and_then(|it| meta::decode_descriptor(&it));
            stored.is_some_and(|(_, range)| bounds_of(&range) == self.bounds)
        };
        // After a merge and a split, another range may have the same bounds.
        let is_whole =
            has_bounds(self.range) || has_bounds(self.store.range_with(&self.bounds)?.id);
        is_whole.then_some(JournalChanges {
            state,
            settled,
            unsettled,
            is_all: end == Unbounded,
            number,
        })
    }

    fn forget(&self, changes: &JournalChanges) {
        self.with(|journal, _| {
            for lock_key in &changes.settled {
                let last = journal.lock_keys.get(lock_key);
                if last.is_some_and(|last| *last <= changes.number) {
                    journal.lock_keys.remove(lock_key);
                    journal.bytes -= lock_key_bytes(lock_key);
                }
            }
        });
    }

    fn add(&self, lock_keys: Vec<Bytes>) {
        // The worker waits for the lock, so it is released in between.
        for some in lock_keys.chunks(1_000) {
            self.with(|journal, number| {
                *number += 1;
                some.iter()
                    .for_each(|lock_key| journal.note(lock_key, *number));
            });
            self.store.shared.journals.0.lock().shrink();
        }
    }
}

impl Drop for JournalHandle {
    fn drop(&mut self) {
        // Its lock keys are freed outside of the lock.
        let open = &self.store.shared.journals.0;
        let entry = open.lock().journals.remove(&self.id);
        drop(entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn journals_may_overlap_and_the_largest_yields() {
        let mut open = JournalRegistry::default();
        for (id, start, end) in [(1, "a", "z"), (2, "a", "m"), (3, "b", "c")] {
            let entry = OpenKeyJournal {
                span: (start.into(), end.into()),
                filter: Box::new(|record| Some(record)),
                lock_keys: BTreeMap::new(),
                bytes: 0,
            };
            open.journals.insert(id, entry);
        }
        let mut write = |key: Vec<u8>| {
            let mut batch = WriteBatch::default();
            batch.puts.push((key.into(), None));
            open.note(&batch);
            Vec::from_iter(
                open.journals
                    .iter()
                    .map(|(id, it)| (*id, it.lock_keys.len())),
            )
        };
        assert_eq!(write(vec![b'c']), [(1, 1), (2, 1), (3, 0)]);
        assert_eq!(write(vec![b'm'; BYTES_MAX]), [(2, 1), (3, 0)]);
    }
}
