//! The raft log of a store: one sequence of records for all its groups, one sync per round.
//!
//! Invariants:
//! - What survives a crash is a prefix of the operations written. It contains everything written
//!   before the last successful [`RaftLog::sync`].
//! - Replay applies the operations of one group in the order in which they were staged. `append`
//!   truncates the entries that it overlaps; `reset` forgets all entries before it.
//! - Dropping old segments never changes the result of replay.
//! - A failed sync is final: the caller ends the process, and never syncs again
//!   (failed-sync-is-fatal). The kernel reports a sync error once, and has dropped the pages.

pub mod disk;
pub mod segmented;

use disk::SyncWork;
use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState};
use rangekv_proto::{RangeId, ReplicaId};
use std::collections::BTreeMap;
use std::io;

/// The log of one group, as replay found it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RecoveredGroupLog {
    /// Term, vote, commit. Default = never written.
    pub hard_state: HardState,
    /// Entries up to this index are compacted, or were replaced by a snapshot.
    pub truncated_index: u64,
    /// Term of `truncated_index`.
    pub truncated_term: u64,
    /// Entries from `truncated_index + 1` on, without gaps.
    pub entries: Vec<Entry>,
}

impl RecoveredGroupLog {
    /// The index of the last entry, or of the truncation if there is none.
    pub fn last_index(&self) -> u64 {
        self.truncated_index + self.entries.len() as u64
    }

    /// The term of the entry at `index`, if the log has it or was truncated there.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        match index.checked_sub(self.truncated_index)? {
            0 => Some(self.truncated_term),
            nth => self.entries.get(nth as usize - 1).map(|entry| entry.term),
        }
    }
}

/// The permanent record of a destroyed replica: it may not come back under the same id (ids-never-reused).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaTombstone {
    /// Messages to this replica of the range, or to an older one, are stale.
    pub replica: ReplicaId,
    /// The range's `conf_version` when the replica was destroyed.
    pub conf_version: u64,
}

/// Everything that replay found.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RecoveredLog {
    /// Live groups.
    pub groups: BTreeMap<RangeId, RecoveredGroupLog>,
    /// Destroyed replicas by range.
    pub tombstones: BTreeMap<RangeId, ReplicaTombstone>,
}

/// A sync that any thread may carry out.
pub struct SyncJob {
    /// Identifies the job. It makes everything durable that was written when it was created. Later
    /// jobs have higher sequences, and cover the earlier ones.
    pub sequence: u64,
    /// Blocks until the sync is done. As with [`RaftLog::sync`], an error is final.
    pub work: SyncWork,
}

/// Reads entries that are truncated, on any thread. See [`RaftLog::read_later`].
pub type ReadWork = Box<dyn FnOnce() -> io::Result<Vec<Entry>> + Send>;

/// A store's raft log. Operations are staged in memory. [`write`](Self::write) hands them to the
/// operating system as one record, and [`sync`](Self::sync) makes all written records durable.
pub trait RaftLog: Send {
    /// Appends entries (consecutive), truncating the group's log from the first one's index.
    fn append(&mut self, group: RangeId, entries: &[Entry]);
    /// Sets term, vote and commit.
    fn set_hard_state(&mut self, group: RangeId, hard_state: &HardState);
    /// Forgets entries up to `index`, which has `term`.
    fn compact(&mut self, group: RangeId, index: u64, term: u64);
    /// Replaces the group's log by an empty one that begins after (`index`, `term`), and sets its hard state.
    fn reset(&mut self, group: RangeId, index: u64, term: u64, hard_state: &HardState);
    /// Removes the group and leaves a tombstone.
    fn destroy(&mut self, group: RangeId, tombstone: ReplicaTombstone);
    /// Size of the staged operations, bytes.
    fn staged_bytes(&self) -> usize;
    /// Whether anything is staged.
    fn has_staged(&self) -> bool {
        self.staged_bytes() > 0
    }
    /// Writes the staged operations. An error is final, as for `sync`, except for `StorageFull`.
    fn write(&mut self) -> io::Result<()>;
    /// Makes all written records durable. An error is final.
    fn sync(&mut self) -> io::Result<()>;
    /// Like [`sync`](Self::sync), but returns a job for another thread, while more is staged and
    /// written. `None`: everything is durable. Jobs may run side by side.
    fn sync_job(&mut self) -> io::Result<Option<SyncJob>>;
    /// The job of this sequence has succeeded. Jobs may be reported in any order.
    fn synced(&mut self, sequence: u64) -> io::Result<()>;
    /// Groups that keep the oldest segments alive although the log exceeds its target size.
    /// [`rewrite`](Self::rewrite) each of them, or compact it further, to free the segments. Empty
    /// if the log is small enough, or if most of it is live: then only compaction helps.
    /// On a full disk, a few live entries keep no segment alive, however small the log is.
    fn pinning_groups(&self, is_disk_full: bool) -> Vec<RangeId>;
    /// Gives space back without waiting for writes; to a full disk, all that it can. Returns whether segments wait for their removal. The caller must then write and
    /// sync, even if it has nothing to log, and call this again later.
    fn free_space(&mut self, is_disk_full: bool) -> io::Result<bool>;
    /// Stages a copy of the group's whole live state at the tail.
    fn rewrite(&mut self, group: RangeId, state: &RecoveredGroupLog);
    /// Bytes of live entries of a group, approximately.
    fn group_bytes(&self, group: RangeId) -> u64;
    /// Bytes of truncated entries that are kept, for replicas that were away. The oldest go first. With 0, only live
    /// entries can be read. [Pinned](Self::trim_truncated) entries stay up to `pinned_bytes_max`, if that is more.
    fn keep_truncated(&mut self, bytes_max: u64, pinned_bytes_max: u64);
    /// Pins each group's entries from its index on, until the next call. Then removes a few of the oldest other truncated entries,
    /// while they are too many or exceed `useful_bytes`. To be called about once a second. An error is final.
    fn trim_truncated(&mut self, pins: &[(RangeId, u64)], useful_bytes: u64) -> io::Result<()>;
    /// Entries of the group after this index can be read, whether they are truncated or not.
    fn readable_after(&self, group: RangeId) -> u64;
    /// Bytes of the group's entries from `index` on, approximately.
    fn bytes_from(&self, group: RangeId, index: u64) -> u64;
    /// Returns work that reads the group's entries from `index` on: at least one, and further ones up to `bytes_max`
    /// bytes. An error means that they are gone.
    fn read_later(&mut self, group: RangeId, index: u64, bytes_max: u64) -> io::Result<ReadWork>;
    /// Bytes of all segments.
    fn total_bytes(&self) -> u64;
}

/// Approximate size of an entry in the log, bytes.
pub fn entry_bytes(entry: &Entry) -> u64 {
    u64::from(entry.compute_size()) + 16
}

/// The log of a store with several workers. Each holds the lock for one operation.
pub type SharedLog = parking_lot::Mutex<Box<dyn RaftLog>>;
