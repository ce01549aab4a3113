//! A shard: one replica's part of one index.
//!
//! A write does nothing for it but to leave its key in the shard's journal. Whoever needs the shard next *refreshes* it: reads those keys
//! into a new segment, a batch at a time. A new shard is built the same way: it *lists* the range's keys into its journal.
//!
//! Invariants:
//! - A key that was listed, and that the journal does not name, is in the contents as it is in the engine (journal-complete).
//! - A [`ShardSnapshot`] has exactly the documents of its state, apart from the unsettled keys.
//! - The lock is held for one batch. Work that is given up loses only that batch.
//! - Nobody waits for a shard's lock while holding another's.

use super::backlog::{IndexBacklog, MeteredJournal};
use super::contents::{BATCH_BYTES, MergeKind, ShardContents};
use super::{IndexDefinition, StoreIndexes};
use crate::args::Result;
use crate::document::Document;
use crate::guard;
use crate::source_document::DocumentReader;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rangekv_model::eval::{Txn, View};
use rangekv_model::journal::{Bounds, JournalFilter, lock_key_bytes};
use rangekv_model::{memory, time_budget};
use rangekv_model_redis::documents::KeyPrefixes;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// A batch has at most so many keys.
const BATCH_KEYS: usize = 4_096;

/// A batch lists no more keys after this time, and reads no more after the same again. So a costly index leaves time for the others.
const BATCH_NS: u64 = 50_000_000;

/// Listing pauses at this backlog.
const LISTED_BYTES_MAX: usize = 256 << 10;

/// A shard takes keys from another's listing up to this backlog. With more keys, it is worth a pass of its own.
const SHARED_BYTES_MAX: usize = 32 << 10;

/// A build merges only when it has so many segments. No query reads them yet, and each merge writes their postings again.
const BUILD_SEGMENTS: usize = 16;

/// A query stops refreshing after so many batches that have not gained on the writes. It reads the rest from its own view.
const STALLS_MAX: usize = 20;

/// A refresh takes about a step for so many bytes of backlog.
const BACKLOG_BYTES_PER_STEP: usize = 4;

/// A wait for the lock checks its guards this often, and counts as so many steps.
const WAIT: (Duration, u64) = (Duration::from_millis(5), 10_000);

/// The pauses after a failure that has wasted little work, and much.
const SHORT_PAUSE_TICKS: u32 = 30;
const LONG_PAUSE_TICKS: u32 = 600;

pub(crate) struct IndexShard {
    pub(super) index: Arc<IndexDefinition>,
    /// Those of its range.
    pub(super) bounds: Bounds,
    /// Its index or its range is gone, so background work stops.
    pub(super) is_dropped: AtomicBool,
    /// It has caught up with its range since it was last built from nothing.
    pub(super) is_built: AtomicBool,
    state: Mutex<Option<ShardState>>,
    /// That of the state.
    journal: Mutex<Weak<MeteredJournal>>,
    /// Each stays until its job has succeeded.
    failures: Mutex<BTreeMap<ShardJob, ShardJobFailure>>,
}

struct ShardState {
    journal: Arc<MeteredJournal>,
    contents: ShardContents,
    /// The end of the range, whose keys are still to be listed. It is empty after a build.
    unlisted: Bounds,
    /// The result of the last refresh. It is right while the journal is empty. Each round drops it, to release its snapshot.
    latest: Option<Arc<ShardSnapshot>>,
}

/// A shard at one moment.
pub(crate) struct ShardSnapshot {
    pub contents: ShardContents,
    /// The records of that moment.
    pub state: Arc<dyn View + Send + Sync>,
    /// Keys that both may be wrong about.
    pub unsettled: Vec<Bytes>,
}

/// The status of a shard after a batch.
enum RefreshStatus {
    Current(Arc<ShardSnapshot>),
    Behind,
    /// There is no space for it, or its range has changed.
    Unavailable,
}

/// Work that can fail.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ShardJob {
    /// To find memory or disk for a new segment. After a failure queries scan the range.
    Store,
    /// After a failure the contents stay, and queries refresh them.
    Refresh,
    Merge,
    Graphs,
}

struct ShardJobFailure {
    why: String,
    /// The job pauses for so many more [ticks](IndexShard::tick).
    pause_ticks: u32,
}

/// Gives the evaluation up unless it has a thread of its own.
pub(crate) fn be_slow(txn: &Txn<'_>) {
    txn.foresee(u32::MAX as usize);
}

impl IndexShard {
    /// After a split or a merge, it takes over what the `earlier` shards of its index have of its keys. They are in key order.
    pub(super) fn new(
        indexes: &StoreIndexes,
        index: Arc<IndexDefinition>,
        bounds: Bounds,
        earlier: &[Arc<IndexShard>],
    ) -> IndexShard {
        let shard = IndexShard {
            index,
            bounds,
            is_dropped: AtomicBool::new(false),
            is_built: AtomicBool::new(false),
            state: Mutex::default(),
            journal: Mutex::default(),
            failures: Mutex::default(),
        };
        // The journal is opened first, so that each write is in an earlier journal or in this one.
        if let Some(mut state) = shard.open(indexes) {
            earlier.iter().for_each(|it| state.inherit(it));
            *shard.state.lock() = Some(state);
        }
        shard
    }

    /// Builds or refreshes it for a query. `None` = there is no space for it, the range has changed, or writes keep it from being built.
    pub(super) fn version(
        &self,
        indexes: &StoreIndexes,
        txn: &Txn<'_>,
    ) -> Option<Arc<ShardSnapshot>> {
        let (mut reached, mut stalls) = (None, 0);
        while !self.is_paused(ShardJob::Store) {
            let mut state = self.state.try_lock().unwrap_or_else(|| {
                be_slow(txn);
                self.wait()
            });
            match state.as_ref().map(|it| (it.backlog(), &it.latest)) {
                Some((Some(0), Some(latest))) => return Some(latest.clone()),
                Some((Some(bytes), _)) => txn.foresee(bytes / BACKLOG_BYTES_PER_STEP),
                _ => be_slow(txn),
            }
            match self.advance(indexes, &mut state) {
                RefreshStatus::Current(version) => return Some(version),
                RefreshStatus::Behind => be_slow(txn),
                RefreshStatus::Unavailable => break,
            }
            let shard = state.as_ref()?;
            let now = Some((shard.unlisted.0.clone(), Reverse(shard.journal.backlog())));
            stalls += usize::from(now <= reached);
            reached = now;
            if stalls == STALLS_MAX {
                return shard.unfinished_version().map(Arc::new);
            }
            // Or a merge would wait for the whole build.
            MutexGuard::unlock_fair(state);
        }
        None
    }

    /// Reads one batch in the background, unless a query is doing so. Returns whether there are more.
    pub(super) fn refresh(&self, indexes: &StoreIndexes) -> bool {
        let Some(mut state) = self.state.try_lock() else {
            return false;
        };
        let backlog = state.as_mut().and_then(|state| {
            state.latest = None;
            state.backlog()
        });
        let is_due = backlog != Some(0) || !self.is_built.load(Relaxed);
        let work =
            || Ok(is_due && matches!(self.advance(indexes, &mut state), RefreshStatus::Behind));
        self.run(ShardJob::Refresh, work)
    }

    /// Carries out one merge, without holding the lock meanwhile. Returns whether one was due.
    pub(super) fn merge(&self, indexes: &StoreIndexes, kind: MergeKind) -> bool {
        let job = match kind {
            MergeKind::Postings => ShardJob::Merge,
            MergeKind::Graphs => ShardJob::Graphs,
        };
        let schema = &self.index.schema;
        self.run(job, || {
            let next = |state: &ShardState| state.contents.next_merge(schema, kind);
            let is_due = |state: &&ShardState| {
                self.is_built.load(Relaxed) || state.contents.segments.len() >= BUILD_SEGMENTS
            };
            let Some(merge) = self.wait().as_ref().filter(is_due).and_then(next) else {
                return Ok(false);
            };
            let goes_on = || !self.is_dropped.load(Relaxed);
            let merged = merge.run(schema, &indexes.storage, &goes_on)?;
            if let Some(state) = self.wait().as_mut()
                && let Some(contents) = state.contents.with_merged(merged)
            {
                (state.contents, state.latest) = (contents, None);
            }
            Ok(true)
        })
    }

    /// `None` if it has no journal, or its refresh pauses after a failure. A delay of writes would not help then.
    pub(super) fn measure(&self) -> Option<IndexBacklog> {
        let journal = self.journal.lock().upgrade()?;
        let is_built = self.is_built.load(Relaxed);
        let backlog = journal.measure(if is_built {
            usize::MAX
        } else {
            LISTED_BYTES_MAX
        });
        backlog.filter(|_| !self.is_paused(ShardJob::Store) && !self.is_paused(ShardJob::Refresh))
    }

    /// A round has ended. Rounds take about 100 ms.
    pub(super) fn tick(&self) {
        for failure in self.failures.lock().values_mut() {
            failure.pause_ticks = failure.pause_ticks.saturating_sub(1);
        }
    }

    /// Why it is not kept as it should be.
    pub(super) fn failure(&self) -> Option<String> {
        let failures = self.failures.lock();
        failures.values().next().map(|it| it.why.clone())
    }

    /// Runs background work under the guards. False if it pauses or fails.
    fn run(&self, job: ShardJob, work: impl FnOnce() -> Result<bool>) -> bool {
        if self.is_dropped.load(Relaxed) || self.is_paused(job) {
            return false;
        }
        match guard::background(work) {
            Ok(Ok(has_more)) => {
                self.failures.lock().remove(&job);
                has_more
            }
            Ok(Err(why)) | Err(why) => {
                // A document that is too large for this store would take all free memory at each try.
                let is_first = !self.failures.lock().contains_key(&job);
                let pause_ticks = match job {
                    ShardJob::Refresh | ShardJob::Merge if is_first => SHORT_PAUSE_TICKS,
                    _ => LONG_PAUSE_TICKS,
                };
                self.fail(job, why, pause_ticks);
                false
            }
        }
    }

    fn fail(&self, job: ShardJob, why: String, pause_ticks: u32) {
        let failure = ShardJobFailure { why, pause_ticks };
        self.failures.lock().insert(job, failure);
    }

    fn is_paused(&self, job: ShardJob) -> bool {
        let failures = self.failures.lock();
        failures.get(&job).is_some_and(|it| it.pause_ticks > 0)
    }

    /// Takes the lock. A query still ends at its `TIMEOUT`, or when it is cancelled.
    fn wait(&self) -> MutexGuard<'_, Option<ShardState>> {
        loop {
            match self.state.try_lock_for(WAIT.0) {
                Some(state) => return state,
                None => guard::spend(WAIT.1),
            }
        }
    }

    /// A state without documents. `None` if the range has changed.
    fn open(&self, indexes: &StoreIndexes) -> Option<ShardState> {
        let index = self.index.clone();
        let filter: JournalFilter = Box::new(move |record| index.lock_key(record));
        let journal = Arc::new(MeteredJournal::new(indexes.journals.open(
            &self.bounds,
            self.index.clip(&self.bounds),
            filter,
        )?));
        *self.journal.lock() = Arc::downgrade(&journal);
        Some(ShardState {
            journal,
            contents: ShardContents::default(),
            unlisted: self.index.clip(&self.bounds),
            latest: None,
        })
    }

    /// The state, which begins anew if its journal is lost.
    fn usable<'s>(
        &self,
        indexes: &StoreIndexes,
        state: &'s mut Option<ShardState>,
    ) -> Option<&'s mut ShardState> {
        if self.is_paused(ShardJob::Store) {
            return None;
        }
        if state.as_ref().and_then(|it| it.journal.backlog()).is_none() {
            self.is_built.store(false, Relaxed);
            *state = self.open(indexes);
        }
        state.as_mut()
    }

    /// Lists and reads one batch.
    fn advance(&self, indexes: &StoreIndexes, locked: &mut Option<ShardState>) -> RefreshStatus {
        let Some(state) = self.usable(indexes, locked) else {
            return RefreshStatus::Unavailable;
        };
        state.latest = None;
        if !state.is_listed() {
            self.list(indexes, state);
        }
        self.read(indexes, state).unwrap_or_else(|why| {
            if memory::is_safe(BATCH_BYTES) {
                *locked = None;
                self.fail(ShardJob::Store, why, LONG_PAUSE_TICKS);
            } else {
                // The whole process is short of memory. That passes sooner than a shard is built.
                self.fail(ShardJob::Store, why, SHORT_PAUSE_TICKS);
            }
            RefreshStatus::Unavailable
        })
    }

    /// Adds the next keys of the range to the journal. Other shards of the range that have come equally far share the pass.
    /// It stops where the next shard ahead stands, so that they go on together.
    fn list(&self, indexes: &StoreIndexes, state: &mut ShardState) {
        let (others, mut sharing) = (indexes.of_range(self.index.db, &self.bounds), Vec::new());
        let mut end = state.unlisted.1.clone();
        for shard in &others {
            // This leaves out the shard itself, since it is locked.
            let Some(locked) = shard.state.try_lock() else {
                continue;
            };
            let other = MutexGuard::try_map(locked, |it| shard.usable(indexes, it)).ok();
            if let Some(ahead) = other.as_ref().filter(|it| it.unlisted.0 > state.unlisted.0) {
                end = end.min(ahead.unlisted.0.clone());
            }
            let other = other.filter(|it| it.unlisted == state.unlisted);
            sharing.extend(other.map(|it| (&*shard.index, it)));
        }
        // The snapshot is later than all these journals.
        let Some(changes) = state.journal.changes(0) else {
            return;
        };
        // A journal that is full of held keys gets a page all the same, since no batch would make space in it.
        let (snapshot, mut is_idle) = (changes.state, changes.is_all);
        let until_ns = time_budget::now_ns() + BATCH_NS;
        let mut shared_prefixes = None;
        while state.unlisted.0 < end
            && (std::mem::take(&mut is_idle) || state.has_space(&[], LISTED_BYTES_MAX))
            && time_budget::now_ns() < until_ns
        {
            let all = sharing.iter().map(|it| it.0).chain([&*self.index]);
            let prefixes = shared_prefixes.get_or_insert_with(|| {
                KeyPrefixes::union(self.index.db, all.map(|it| &it.prefixes))
            });
            let span = (state.unlisted.0.clone(), end.clone());
            let (keys, next) = prefixes.page(&*snapshot, &span, &guard::spend);
            guard::spend((keys.len() * sharing.len() / 16) as u64);
            let keys_of = |index: &IndexDefinition| {
                Vec::from_iter(keys.iter().filter(|it| index.prefixes.has(it)).cloned())
            };
            state.add(keys_of(&self.index), &next);
            sharing.retain_mut(|(index, other)| {
                let keys = keys_of(index);
                let fits = other.has_space(&keys, SHARED_BYTES_MAX);
                if fits {
                    other.add(keys, &next);
                } else {
                    shared_prefixes = None;
                }
                fits
            });
        }
    }

    /// Moves a batch of keys from the journal to the contents. An error means that there is no space for them.
    fn read(&self, indexes: &StoreIndexes, state: &mut ShardState) -> Result<RefreshStatus> {
        let Some(mut changes) = state.journal.changes(BATCH_KEYS) else {
            return Ok(RefreshStatus::Unavailable);
        };
        if !self.is_built.load(Relaxed) {
            changes.state.stop_caching();
        }
        let schema = &self.index.schema;
        // Each query decides by its own time what has expired.
        let reader = DocumentReader {
            view: &*changes.state,
            schema,
            now_ms: 0,
        };
        // The time of the snapshot does not count, since it does not grow with the backlog.
        let began_ns = time_budget::now_ns();
        let until_ns = began_ns + BATCH_NS;
        let (mut documents, mut bytes, mut count) = (Vec::new(), 0, 0);
        for key in &changes.settled {
            guard::spend(1);
            let document = reader.read(key).and_then(|it| Document::new(schema, &it));
            bytes += document.as_ref().map_or(0, Document::bytes);
            documents.extend(document);
            count += 1;
            if bytes >= BATCH_BYTES || time_budget::now_ns() >= until_ns {
                break;
            }
        }
        let is_last = changes.is_all && count == changes.settled.len() && state.is_listed();
        changes.settled.truncate(count);
        if count > 0 {
            let (storage, keys) = (&indexes.storage, &changes.settled);
            state.contents = state.contents.updated(schema, storage, keys, documents)?;
        }
        let took_ns = time_budget::now_ns().saturating_sub(began_ns);
        state.journal.end_batch(&changes, took_ns);
        if !is_last {
            return Ok(RefreshStatus::Behind);
        }
        self.is_built.store(true, Relaxed);
        self.failures.lock().remove(&ShardJob::Store);
        let version = Arc::new(ShardSnapshot {
            contents: state.contents.clone(),
            state: changes.state,
            unsettled: changes.unsettled,
        });
        state.latest = Some(version.clone());
        Ok(RefreshStatus::Current(version))
    }
}

impl ShardState {
    fn is_listed(&self) -> bool {
        self.unlisted.0 >= self.unlisted.1
    }

    /// That of the journal, if the journal names all that the contents lack.
    fn backlog(&self) -> Option<usize> {
        self.journal.backlog().filter(|_| self.is_listed())
    }

    /// The contents as they are, with all keys of the journal as unsettled. `None` during a build.
    fn unfinished_version(&self) -> Option<ShardSnapshot> {
        memory::make(2 * self.backlog()?);
        let state = self.journal.changes(0)?.state;
        Some(ShardSnapshot {
            contents: self.contents.clone(),
            state,
            // After the snapshot, so that they cover each write in it.
            unsettled: self.journal.lock_keys()?,
        })
    }

    /// Whether the journal would stay below `bytes_max` with these keys.
    fn has_space(&self, keys: &[Bytes], bytes_max: usize) -> bool {
        let more: usize = keys.iter().map(|it| lock_key_bytes(it)).sum();
        let backlog = self.journal.backlog();
        backlog.is_some_and(|bytes| bytes + more < bytes_max)
    }

    /// `keys` are all unlisted keys before `next` that the contents may be wrong about.
    fn add(&mut self, keys: Vec<Bytes>, next: &Bytes) {
        self.journal.add_listed(keys);
        self.unlisted.0 = next.clone();
    }

    /// Takes over the first unlisted keys, as far as `earlier` has listed them.
    fn inherit(&mut self, earlier: &IndexShard) {
        let (start, end) = earlier.index.clip(&earlier.bounds);
        if self.is_listed() || !(start..end).contains(&self.unlisted.0) {
            return;
        }
        let locked = earlier.wait();
        let Some(other) = locked.as_ref() else {
            return;
        };
        let end = std::cmp::min(&other.unlisted.0, &self.unlisted.1);
        let span = (self.unlisted.0.clone(), end.clone());
        if let Some(mut keys) = other.journal.lock_keys().filter(|_| span.0 < span.1) {
            keys.retain(|key| (&span.0..&span.1).contains(&key));
            self.contents = self.contents.joined(&other.contents.clipped(&span));
            self.add(keys, &span.1);
        }
    }
}
