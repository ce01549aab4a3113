//! The state engine: applied records of all ranges of a store, in one ordered map.
//!
//! Invariants:
//! - A write batch is atomic. What survives a crash is a *prefix* of the batches written: a
//!   consistent cut across all ranges (one-batch). There is no write-ahead log. The raft log
//!   replays what a crash loses, from the applied index found in the surviving cut.
//! - [`StateEngine::install`] is atomic, and durable when it returns.
//! - A thread that sees a write, by a record that is there or gone, also sees everything that the writer did before it.
//! - A scan shows one moment, unless it is [narrow](is_narrow) and reads the newest state.
//!
//! Reads and writes never return an error. A storage fault concerns this store alone, so it ends
//! the process with a message, and another replica takes over. Only opening returns errors, and [`View::try_scan`].
//! An evaluation that meets a damaged file is [given up](unreadable) instead.

pub mod mem;
pub mod record_cache;
#[cfg(feature = "rocks")]
pub mod rocks;
pub mod span_cache;
pub mod statistics;
pub mod tombstone_spans;
pub mod unreadable;
pub mod write_buffer;

use crate::bugs::{self, Bug};
use crate::meta::is_user_key;
use crate::metrics::MetricFamily;
use bytes::Bytes;
use rangekv_model::database::HEADER_BYTES;
use rangekv_model::eval::View;
use std::any::Any;
use std::sync::Arc;

/// Whether `[start, end)` is not empty, and lies among users' keys with the same first four bytes, as the elements of a collection do.
///
/// A narrow scan of the newest state is put together from caches and the engine. Records that another thread writes meanwhile may be
/// old or new, each by itself.
pub fn is_narrow((start, end): (&[u8], &[u8])) -> bool {
    let header = start.get(..HEADER_BYTES);
    header.is_some_and(|it| end.starts_with(it)) && start < end && is_user_key(start)
}

/// Writes applied together, in order.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    /// `None` deletes.
    pub puts: Vec<(Bytes, Option<Bytes>)>,
    /// Ranges `[start, end)` of records to delete, before `puts`; `end` is never empty.
    pub delete_ranges: Vec<(Bytes, Bytes)>,
}

impl WriteBatch {
    /// Sets `key`.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.puts.push((key.into(), Some(value.into())));
    }
    /// Removes `key`.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.puts.push((key.into(), None));
    }
    /// Removes all records of `[start, end)`, those that the batch has set so far included. `end` is never empty.
    pub fn clear(&mut self, start: Bytes, end: Bytes) {
        if !bugs::active(Bug::ClearedTooEarly) {
            self.puts.retain(|(key, _)| *key < start || *key >= end);
        }
        self.delete_ranges.push((start, end));
    }
    /// Bytes of the keys and values of `puts`.
    pub fn bytes(&self) -> usize {
        let of = |(key, value): &(Bytes, Option<Bytes>)| {
            key.len() + value.as_ref().map_or(0, Bytes::len)
        };
        self.puts.iter().map(of).sum()
    }
    /// Whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.puts.is_empty() && self.delete_ranges.is_empty()
    }
}

/// A consistent view at one moment, readable from any thread.
pub type Snapshot = Arc<dyn View + Send + Sync>;

/// Shows its argument all that a replica had applied at one instant.
pub type AppliedState = Arc<dyn Fn(&mut dyn FnMut(&dyn View)) + Send + Sync>;

/// Sleeps until so many bytes may pass. The second argument is the least rate, in bytes per second.
pub type Throttle = Box<dyn Fn(u64, u64) + Send + Sync>;

/// A received snapshot of one range, complete and verified, not yet visible. Dropping it discards its files.
pub trait StagedSnapshot: Any + Send {
    /// Number of records.
    fn records(&self) -> u64;
}

/// Gives the engine that has staged a snapshot its own type back.
fn downcast_staged<T: StagedSnapshot>(staged: Box<dyn StagedSnapshot>) -> T {
    let staged: Box<dyn Any> = staged;
    *staged.downcast().expect("staged by another engine")
}

/// Collects a snapshot's records, in key order, for [`StateEngine::install`].
pub trait SnapshotStager: Send {
    /// Adds one record. Keys ascend strictly. An error (full disk) discards the snapshot.
    fn add(&mut self, key: &[u8], value: &[u8]) -> std::io::Result<()>;
    /// Completes the snapshot.
    fn finish(self: Box<Self>) -> std::io::Result<Box<dyn StagedSnapshot>>;
}

/// A file of the engine can't be read. The engine removes it when the replicas that need it are replaced.
#[derive(Clone, Debug, Default)]
pub struct FileDamage {
    /// It names the file.
    pub error: String,
    /// The keys `[start, end)` whose replicas must be replaced. Empty while the engine looks for them, removes the file, or can't.
    pub spans: Vec<(Bytes, Bytes)>,
    /// The file can't be removed, so the whole store must be replaced.
    pub is_permanent: bool,
}

impl FileDamage {
    /// Whether one of `spans` must be replaced.
    pub fn overlaps(&self, spans: &[(Bytes, Bytes)]) -> bool {
        let is_hit =
            |(start, end): &(Bytes, Bytes)| spans.iter().any(|it| it.0 < *end && *start < it.1);
        self.spans.iter().any(is_hit)
    }

    /// Whether a read of `spans` may meet a bad block. Any read may while the keys of these blocks are not known.
    pub fn may_hit(&self, spans: &[(Bytes, Bytes)]) -> bool {
        self.spans.is_empty() || self.overlaps(spans)
    }
}

/// One store's state engine. As a `View` it reads the newest state.
pub trait StateEngine: View + Send + Sync {
    /// For a layer over another engine: that engine. The methods with a default pass their calls on to it.
    fn below(&self) -> Option<&dyn StateEngine> {
        None
    }

    /// Applies a batch atomically. It is not durable until the next flush.
    fn write(&self, batch: &WriteBatch);

    /// Whether `key` can be read now without reading a file.
    fn is_in_memory(&self, key: &[u8]) -> bool {
        self.below().is_none_or(|it| it.is_in_memory(key))
    }

    /// As [`View::peek`], unless that would read a file. Returns false then.
    fn peek_in_memory(&self, key: &[u8], visit: &mut dyn FnMut(&[u8])) -> bool {
        self.is_in_memory(key)
            .then(|| self.peek(key, visit))
            .is_some()
    }

    /// Whether a scan of `[start, end)` finds its first record now without reading a file.
    fn begins_in_memory(&self, bounds: (&[u8], &[u8]), reverse: bool) -> bool {
        self.below()
            .is_none_or(|it| it.begins_in_memory(bounds, reverse))
    }

    /// The value of `key` that would survive a crash now.
    fn get_durable(&self, key: &[u8]) -> Option<Bytes>;

    /// A number that changes whenever more has become durable. It tells callers when to ask
    /// [`get_durable`](Self::get_durable) again.
    fn durable_generation(&self) -> u64;

    /// Makes everything written so far durable, and waits for it.
    fn flush(&self);

    /// Starts a flush without waiting for it.
    fn flush_in_background(&self);

    /// Whether scans have stepped over so many old versions of records that a flush, which drops them, costs less
    /// than to go on without one.
    fn is_flush_due(&self) -> bool {
        self.below().is_some_and(|it| it.is_flush_due())
    }

    /// A view of the current state.
    fn snapshot(&self) -> Snapshot;

    /// Starts collecting a received snapshot.
    fn stage(&self) -> std::io::Result<Box<dyn SnapshotStager>>;

    /// In one atomic, durable step: removes each `[start, end)` of `clear` (`end` never empty),
    /// adds the staged records, then `puts`. The keys of `puts` lie outside the staged keys' range.
    /// All earlier writes are durable as well when it returns. Another thread may write other keys meanwhile.
    fn install(&self, clear: &[(Bytes, Bytes)], staged: Box<dyn StagedSnapshot>, puts: &WriteBatch);

    /// The engine's own metrics; empty if it has none. Cheap enough for a call every
    /// few seconds.
    fn families(&self) -> Vec<MetricFamily> {
        self.below().map_or_default(|it| it.families())
    }

    /// The hits and the misses of the record cache since the start. It never blocks.
    fn cache_lookups(&self) -> [u64; 2] {
        self.below().map_or([0, 0], |it| it.cache_lookups())
    }

    /// Approximate bytes of user data in `[start, end)`.
    fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64;

    /// Gives compactions more of the processors while they are behind, and has them collect garbage. To be called about once a
    /// second, on a thread of normal priority.
    fn keep_pace(&self) {
        if let Some(below) = self.below() {
            below.keep_pace();
        }
    }

    /// Whether compactions have a backlog, to which an [installation](Self::install) would add.
    fn has_backlog(&self) -> bool {
        self.below().is_some_and(|it| it.has_backlog())
    }

    /// The files in level 0 that wait for a compaction, without those of installed snapshots. Writes stall at 32.
    fn uncompacted_files(&self) -> u64 {
        self.below().map_or(0, |it| it.uncompacted_files())
    }

    /// Why the engine takes no writes, as a sentence about the store; `None` = it takes them.
    fn write_stop(&self) -> Option<&'static str> {
        self.below().and_then(|it| it.write_stop())
    }

    /// Has compactions wait for `throttle` while they are in time. To be called once.
    fn throttle_compactions(&self, throttle: Throttle) {
        if let Some(below) = self.below() {
            below.throttle_compactions(throttle);
        }
    }

    /// Empties the cache of blocks, so that the next reads notice a damaged file.
    fn forget_blocks(&self) {
        if let Some(below) = self.below() {
            below.forget_blocks();
        }
    }

    /// `None` = no file is known to be damaged.
    fn damage(&self) -> Option<FileDamage> {
        self.below().and_then(|it| it.damage())
    }

    /// Returns the space of a cleared span to the disk, if there is one, or goes on to remove a damaged file. To be called about once a
    /// second. May take long: not for a worker's thread.
    fn compact_cleared(&self) {
        if let Some(below) = self.below() {
            below.compact_cleared();
        }
    }

    /// Returns the space of deleted and overwritten records to the disk, until `enough` bytes are free. Needs some of the
    /// free space. May take long: not for a worker's thread.
    fn reclaim(&self, free_bytes: &dyn Fn() -> u64, enough: u64) {
        if let Some(below) = self.below() {
            below.reclaim(free_bytes, enough);
        }
    }
}

/// Asserts the conditions of [`StateEngine::install`]. `staged` is the first and the last staged key.
fn assert_installable(clear: &[(Bytes, Bytes)], staged: Option<(&[u8], &[u8])>, puts: &WriteBatch) {
    for (start, end) in clear {
        assert!(
            !end.is_empty(),
            "a range to clear needs an end (start {start:?})"
        );
    }
    assert!(
        puts.delete_ranges.is_empty(),
        "an installation clears by `clear`"
    );
    if let Some((first, last)) = staged {
        for (key, _) in &puts.puts {
            let key = key.as_ref();
            assert!(
                key < first || key > last,
                "put {key:?} among the staged {first:?}..={last:?}"
            );
        }
    }
}

/// Refuses a snapshot whose keys do not ascend. The sender is at fault, not this store, so it is no
/// fatal error.
fn check_ascending(last: &[u8], key: &[u8]) -> std::io::Result<()> {
    if key > last {
        return Ok(());
    }
    Err(std::io::Error::new(
        std::io::ErrorKind::InvalidData,
        format!("snapshot records out of order: {key:?} after {last:?}"),
    ))
}
