//! The two indexes by which a store finds its garbage without a scan.
//!
//! ```text
//! 00 FD | key of a metadata record | 00                          it may have dead element records; the value differs at each write
//! 00 FE | bucket, 8 bytes | time, 8 bytes | key | 00         it may be due at that time
//! ```
//!
//! Some entries of the expiry index lie [in memory](super::memory_index) instead.
//!
//! An entry may be stale. So whoever finds one looks at the records, and removes it if it is.

use super::memory_index::ExpiryEntry;
use super::prefix_stats::{self, PrefixStats};
use super::{StatisticsEngine, summaries, summary_at};
use crate::meta;
use bytes::Bytes;
use rangekv_model::eval::{View, continue_if};
use rangekv_model::statistics::{ElementExtent, RecordSummarizer};
use std::collections::BTreeMap;

const GARBAGE: [u8; 2] = [0, 0xfd];
const EXPIRIES: [u8; 2] = [0, 0xfe];

pub(super) fn garbage_key(owner: &[u8]) -> Bytes {
    [&GARBAGE, owner, &[0]].concat().into()
}

pub(super) fn expiry_key(id: u64, due_ms: u64, key: &[u8]) -> Bytes {
    let (id, due_ms) = (id.to_be_bytes(), due_ms.to_be_bytes());
    [&EXPIRIES[..], &id, &due_ms, key, &[0]].concat().into()
}

/// Visits the times and keys of a bucket's entries, the earliest first, while `visit` says yes.
pub(super) fn scan_expiries(
    view: &dyn View,
    (id, bucket): (u64, &PrefixStats),
    mut visit: impl FnMut(u64, &[u8]) -> bool,
) {
    let start = expiry_key(id, bucket.due_ms, b"");
    let end = expiry_key(id + 1, 0, b"");
    view.scan(&start, &end, &mut |entry, _| {
        let parts = entry[EXPIRIES.len() + 8..entry.len() - 1].split_first_chunk();
        let (due_ms, key) = parts.expect("an entry has a time");
        continue_if(visit(u64::from_be_bytes(*due_ms), key))
    });
}

/// Finds dead element records among records that come in key order.
#[derive(Default)]
pub(super) struct DeadElementFinder {
    /// The last metadata record that has element records.
    key: Vec<u8>,
    /// `None` = it is reported already.
    extent: Option<ElementExtent>,
}

impl DeadElementFinder {
    /// Takes in a record. Returns its owner, once, if no metadata record before it keeps it alive.
    pub fn suspect<'k>(
        &mut self,
        model: &dyn RecordSummarizer,
        key: &'k [u8],
        extent: ElementExtent,
    ) -> Option<&'k [u8]> {
        let Some(owner) = model.owner(key) else {
            if extent != ElementExtent::Empty {
                key.clone_into(&mut self.key);
                self.extent = Some(extent);
            }
            return None;
        };
        if self.key == owner && self.extent.is_none_or(|it| it.covers(extent)) {
            return None;
        }
        owner.clone_into(&mut self.key);
        self.extent = None;
        Some(owner)
    }
}

/// A page of an index.
pub struct GcIndexPage {
    /// The keys of metadata records, in order.
    pub keys: Vec<Bytes>,
    /// Where the next page begins; `None` = this is the last one.
    pub next: Option<Bytes>,
    /// The median of the times at which `keys` were due, ms since the Unix epoch; `None` in the garbage index.
    pub median_due_ms: Option<u64>,
}

impl StatisticsEngine {
    /// A key from `start` on, before which no key is due at `now_ms`; `None` = none is due. It reads no record.
    pub fn first_due(&self, start: &Bytes, now_ms: u64) -> Option<Bytes> {
        let (state, ids) = (
            self.state.lock(),
            prefix_stats::touched(start, meta::USER_END),
        );
        let (table, due_soon) = (state.table.clone(), state.due_soon.clone());
        drop(state);
        let mut due_soon = due_soon.lock();
        due_soon.now_ms = now_ms;
        let in_memory = due_soon.due(ids.clone(), now_ms).next().map(|it| it.0);
        drop(due_soon);
        let mut earlier = table.range(ids.start..in_memory.unwrap_or(ids.end));
        let id = earlier
            .find(|it| it.1.due_ms <= now_ms)
            .map(|it| it.0)
            .or(in_memory)?;
        Some(prefix_stats::prefix(id).max(start.clone()))
    }

    /// The first metadata record from `start` on that may have dead element records. Blocks.
    pub fn first_garbage(&self, start: &[u8]) -> Option<Bytes> {
        let entry = self.engine.first_key(&garbage_key(start), &EXPIRIES)?;
        Some(entry.slice(GARBAGE.len()..entry.len() - 1))
    }

    /// Keys of `[start, end)` that are due at `now_ms`. It reads up to four times `reads_max` entries, and leaves the rest of a
    /// bucket with more to the next pass. Blocks, and fails at a damaged file.
    ///
    /// It reads their records through `top`, the uppermost layer of the engine, in whose cache the worker then finds them.
    pub fn due(
        &self,
        top: &dyn View,
        (start, end): (&[u8], &[u8]),
        now_ms: u64,
        reads_max: usize,
    ) -> Result<GcIndexPage, String> {
        let _alone = self.reading_expiries.lock();
        self.state.lock().indexed = Some(BTreeMap::new());
        let snapshot = self.counted_snapshot();
        let (mut ids, mut in_memory, mut next) = (
            prefix_stats::touched(start, end),
            Vec::<ExpiryEntry>::new(),
            None,
        );
        for (id, due_ms, key) in snapshot.due_soon.lock().due(ids.clone(), now_ms) {
            if in_memory.len() >= reads_max && in_memory.last().is_some_and(|it| it.1 != id) {
                (next, ids.end) = (Some(prefix_stats::prefix(id)), id);
                break;
            }
            if start <= key && key < end {
                in_memory.push((Bytes::copy_from_slice(key), id, due_ms));
            }
        }
        let (mut entries, mut earliest) = (Vec::new(), Vec::new());
        for (id, bucket) in snapshot.table.range(ids) {
            if bucket.due_ms > now_ms {
                continue;
            }
            if entries.len().max(earliest.len()) >= reads_max {
                next = Some(prefix_stats::prefix(id));
                break;
            }
            let (mut first_ms, before) = (u64::MAX, entries.len());
            scan_expiries(&snapshot, (id, bucket), |due_ms, key| {
                first_ms = first_ms.min(due_ms);
                // The entry of a deferred key goes when its old record is read.
                let is_replaced = || {
                    bucket
                        .deferred
                        .get(key)
                        .is_some_and(|it| it.latest.due_ms != Some(due_ms))
                };
                if due_ms <= now_ms && start <= key && key < end && !is_replaced() {
                    entries.push((Bytes::copy_from_slice(key), id, due_ms));
                }
                due_ms <= now_ms && entries.len() - before < reads_max
            });
            earliest.push((id, first_ms));
        }
        drop(snapshot);
        let is_full = entries.len() >= reads_max;
        entries.append(&mut in_memory);
        entries.sort_unstable();
        let is_stale = |(key, _, due_ms): &ExpiryEntry| {
            summary_at(self.model, self, key).due_ms != Some(*due_ms)
        };
        let keys = Vec::from_iter(entries.iter().map(|it| it.0.clone()));
        let mut records = summaries::read(self.model, top, &keys, false)?.into_iter();
        let (current, mut stale): (Vec<_>, Vec<_>) = entries
            .into_iter()
            .partition(|it| records.next().and_then(|it| it.due_ms) == Some(it.2));
        // So nothing is read from disk under the lock.
        stale.retain(is_stale);
        // Stale entries must not use up a bucket's turn.
        if let Some((_, id, _)) = stale.last().filter(|_| is_full) {
            let again = prefix_stats::prefix(*id).max(Bytes::copy_from_slice(start));
            next = next.into_iter().chain([again]).min();
        }
        self.change(|change| {
            for (key, id, due_ms) in stale.into_iter().filter(is_stale) {
                change.unindex_expiry(id, &key, due_ms);
            }
            let since = change.state.indexed.take().unwrap_or_default();
            for (id, first_ms) in earliest {
                change.bucket(id).due_ms = since.get(&id).map_or(first_ms, |ms| first_ms.min(*ms));
            }
        });
        let mut times = Vec::from_iter(current.iter().map(|it| it.2));
        times.sort_unstable();
        let mut keys = Vec::from_iter(current.into_iter().map(|it| it.0));
        keys.dedup();
        Ok(GcIndexPage {
            keys,
            next,
            median_due_ms: times.get(times.len() / 2).copied(),
        })
    }

    /// Metadata records of `[start, end)` with dead element records, among the next `reads_max` that may have some. Blocks.
    pub fn garbage(&self, (start, end): (&[u8], &[u8]), reads_max: usize) -> GcIndexPage {
        let (view, mut entries) = (self.engine.snapshot(), Vec::new());
        view.scan(
            &garbage_key(start),
            &garbage_key(end),
            &mut |entry, stamp| {
                entries.push(
                    [&entry[GARBAGE.len()..entry.len() - 1], stamp].map(Bytes::copy_from_slice),
                );
                continue_if(entries.len() <= reads_max)
            },
        );
        let next = entries.get(reads_max).map(|[owner, _]| owner.clone());
        let (found, mut stale): (Vec<_>, Vec<_>) = entries
            .into_iter()
            .take(reads_max)
            .partition(|[owner, _]| self.model.has_garbage(&*view, owner));
        let is_unchanged = |[owner, stamp]: &[Bytes; 2]| {
            self.engine.get(&garbage_key(owner)).as_ref() == Some(stamp)
        };
        // So nothing is read from disk under the lock.
        stale.retain(is_unchanged);
        self.change(|change| {
            for [owner, _] in stale.into_iter().filter(is_unchanged) {
                change.batch.delete(garbage_key(&owner));
            }
        });
        let keys = found.into_iter().map(|[owner, _]| owner).collect();
        GcIndexPage {
            keys,
            next,
            median_due_ms: None,
        }
    }
}
