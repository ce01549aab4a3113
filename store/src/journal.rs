//! Keeps [journals](rangekv_model::journal) of the units that this store writes. Without a journal, a batch costs one lock.
//!
//! A batch is noted and written under the same lock. So whoever takes that lock finds in the engine all that is noted, and the reverse.

use crate::engine::{StateEngine, WriteBatch};
use crate::meta;
use crate::shared::StoreShared;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::journal::{Bounds, Changes, Filter, Journal, Journals};
use rangekv_proto::{RangeDescriptor, RangeId, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A journal with more units is lost. To read the whole range then costs little more than to catch up.
const UNITS_MAX: usize = 500_000;

/// The journals of a store.
#[derive(Default)]
pub struct OpenJournals(Mutex<Open>);

#[derive(Default)]
struct Open {
    /// In key order. Any two have the same span, or no key in common.
    journals: Vec<Entry>,
    /// The last number that a batch or a journal has got.
    number: u64,
}

struct Entry {
    id: u64,
    span: Bounds,
    filter: Filter,
    /// Each with the number of its last batch.
    units: BTreeMap<Bytes, u64>,
}

fn overlap((start, end): &Bounds, (other_start, other_end): &Bounds) -> bool {
    start < other_end && other_start < end
}

impl std::fmt::Debug for OpenJournals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OpenJournals")
    }
}

impl OpenJournals {
    /// Calls `write`, which writes `batch` to the engine, and notes its units.
    pub(crate) fn during(&self, batch: &WriteBatch, write: impl FnOnce()) {
        let mut open = self.0.lock();
        if !open.journals.is_empty() {
            open.note(batch);
        }
        write();
    }

    /// The records of `span` were replaced by other means than a batch.
    pub(crate) fn lose(&self, span: &Bounds) {
        self.0.lock().journals.retain(|it| !overlap(&it.span, span));
    }
}

impl Open {
    fn note(&mut self, batch: &WriteBatch) {
        self.number += 1;
        for (key, _) in &batch.puts {
            let first = self.journals.partition_point(|it| it.span.1 <= *key);
            for journal in self.journals[first..]
                .iter_mut()
                .take_while(|it| it.span.0 <= *key)
            {
                if let Some(unit) = (journal.filter)(key) {
                    journal.note(unit, self.number);
                }
            }
        }
        self.journals.retain(|it| {
            it.units.len() <= UNITS_MAX
                && !batch
                    .delete_ranges
                    .iter()
                    .any(|span| overlap(&it.span, span))
        });
    }
}

impl Entry {
    fn note(&mut self, unit: &[u8], number: u64) {
        match self.units.get_mut(unit) {
            Some(last) => *last = number,
            None => drop(self.units.insert(Bytes::copy_from_slice(unit), number)),
        }
    }
}

/// The applied state of one store.
#[derive(Clone)]
pub struct StoreJournals {
    /// The store itself.
    pub store: StoreId,
    /// What its worker publishes.
    pub shared: Arc<StoreShared>,
    /// What its replicas have applied.
    pub engine: Arc<dyn StateEngine>,
    /// The monotonic clock of its leases, ns.
    pub clock: Arc<dyn Fn() -> u64 + Send + Sync>,
}

fn bounds_of(range: &RangeDescriptor) -> Bounds {
    (
        Bytes::copy_from_slice(meta::user_start(&range.start)),
        range.end.clone(),
    )
}

impl Journals for StoreJournals {
    fn led(&self) -> Vec<Bounds> {
        let routes = self.shared.routes().into_iter();
        let led = routes.filter(|route| route.leader.is_some_and(|hint| hint.store == self.store));
        led.map(|route| bounds_of(&route.range)).collect()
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

    fn open(&self, bounds: &Bounds, filter: Filter) -> Option<Box<dyn Journal>> {
        let range = self
            .shared
            .routes()
            .into_iter()
            .find(|route| bounds_of(&route.range) == *bounds)?
            .range;
        let (span, mut open) = (meta::spans(&range).data, self.shared.journals.0.lock());
        open.number += 1;
        open.journals
            .retain(|it| it.span == span || !overlap(&it.span, &span));
        let (id, at) = (
            open.number,
            open.journals.partition_point(|it| it.span < span),
        );
        open.journals.insert(
            at,
            Entry {
                id,
                span,
                filter,
                units: BTreeMap::new(),
            },
        );
        Some(Box::new(Handle {
            store: self.clone(),
            id,
            range: range.id,
            bounds: bounds.clone(),
        }))
    }
}

struct Handle {
    store: StoreJournals,
    id: u64,
    range: RangeId,
    bounds: Bounds,
}

impl Handle {
    /// Calls `work` with the journal and the last number; `None` = the journal is lost.
    fn with<T>(&self, work: impl FnOnce(&mut Entry, &mut u64) -> T) -> Option<T> {
        let Open { journals, number } = &mut *self.store.shared.journals.0.lock();
        journals
            .iter_mut()
            .find(|it| it.id == self.id)
            .map(|journal| work(journal, number))
    }
}

impl Journal for Handle {
    fn backlog(&self) -> Option<usize> {
        self.with(|journal, _| journal.units.len())
    }

    fn changes(&self) -> Option<Changes> {
        let (earlier, number) =
            self.with(|journal, number| (Vec::from_iter(journal.units.keys().cloned()), *number))?;
        let state = self.store.engine.snapshot();
        // A write in chunks holds its units until its last chunk is written. If that was after the snapshot, it has a later number.
        let (mut unsettled, mut settled): (Vec<_>, Vec<_>) = earlier
            .into_iter()
            .partition(|unit| self.store.shared.marks.is_held(unit));
        self.with(|journal, _| {
            unsettled.extend(
                journal
                    .units
                    .iter()
                    .filter(|(_, last)| **last > number)
                    .map(|(unit, _)| unit.clone()),
            )
        })?;
        unsettled.sort_unstable();
        settled.retain(|unit| unsettled.binary_search(unit).is_err());
        // After a split, a part of the records may have left this store.
        let (_, range) = meta::decode_descriptor(&state.get(&meta::descriptor_key(self.range))?)?;
        (bounds_of(&range) == self.bounds).then_some(Changes {
            state,
            settled,
            unsettled,
            number,
        })
    }

    fn forget(&self, changes: &Changes) {
        self.with(|journal, _| {
            journal.units.retain(|unit, last| {
                *last > changes.number || changes.settled.binary_search(unit).is_err()
            })
        });
    }

    fn recheck(&self, unit: &[u8]) {
        if self.store.shared.marks.is_held(unit) {
            self.with(|journal, number| {
                *number += 1;
                journal.note(unit, *number);
            });
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.store
            .shared
            .journals
            .0
            .lock()
            .journals
            .retain(|it| it.id != self.id);
    }
}
