//! A raft log that records what was written and what is durable.
//!
//! [`ObservedLog`] passes all calls on to the store's own log, and keeps a simpler copy, the [`LogCopy`].
//! [`crate::checks`] compares the messages of a store with it. A disk failure ends the process: the log panics with
//! [`DiskFailure`], and the node treats that as a crash.

use super::random::Fnv;
use raft::eraftpb::{Entry, HardState};
use rangekv_proto::RangeId;
use rangekv_store::log::{
    RaftLog, ReadWork, RecoveredGroupLog, RecoveredLog, ReplicaTombstone, SyncJob,
};
use rangekv_store::payload::{self, EntryPayload};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

/// The disk has failed, and the process must end.
pub struct DiskFailure(pub String);

/// An entry's term, and a hash of its content.
pub type EntryHash = (u64, u64);

/// The log of one group.
#[derive(Clone, Debug, Default)]
pub struct GroupLogCopy {
    /// Term of the hard state.
    pub term: u64,
    /// Vote of the hard state; 0 = none.
    pub vote: u64,
    /// Commit index of the hard state.
    pub commit: u64,
    /// Index of the last compacted entry.
    pub truncated: u64,
    entries: VecDeque<EntryHash>,
}

impl GroupLogCopy {
    /// Index of the last entry.
    pub fn last(&self) -> u64 {
        self.truncated + self.entries.len() as u64
    }

    /// The entry at `index`; `None` if it is compacted or doesn't exist.
    pub fn entry(&self, index: u64) -> Option<EntryHash> {
        let i = index.checked_sub(self.truncated + 1)?;
        self.entries.get(i as usize).copied()
    }

    fn of(log: &RecoveredGroupLog) -> GroupLogCopy {
        GroupLogCopy {
            term: log.hard_state.term,
            vote: log.hard_state.vote,
            commit: log.hard_state.commit,
            truncated: log.truncated_index,
            entries: log.entries.iter().map(hash_entry).collect(),
        }
    }
}

fn count_records(entry: &Entry) -> usize {
    match payload::decode(entry.data.to_vec().into()) {
        Ok(EntryPayload::Data { writes, .. }) => writes.len(),
        Ok(EntryPayload::Chunk(chunk)) => chunk.writes.len(),
        _ => 0,
    }
}

fn hash_entry(entry: &Entry) -> EntryHash {
    let mut hash = Fnv::default();
    hash.number(entry.get_entry_type() as u64);
    hash.write(&entry.data);
    hash.write(&entry.context);
    (entry.term, hash.value())
}

#[derive(Clone, Debug)]
enum LogOp {
    Append(RangeId, u64, Vec<EntryHash>),
    HardState(RangeId, u64, u64, u64),
    Compact(RangeId, u64),
    Reset(RangeId, u64, u64, u64, u64),
    Destroy(RangeId),
}

type Groups = BTreeMap<RangeId, GroupLogCopy>;

fn replay(groups: &mut Groups, op: &LogOp) {
    match op {
        LogOp::Append(range, first, entries) => {
            let group = groups.entry(*range).or_default();
            let keep = first
                .checked_sub(group.truncated + 1)
                .expect("an append above what is compacted");
            assert!(
                keep <= group.entries.len() as u64,
                "range {range}: gap before appended entry {first}"
            );
            group.entries.truncate(keep as usize);
            group.entries.extend(entries);
        }
        LogOp::HardState(range, term, vote, commit) => {
            let group = groups.entry(*range).or_default();
            (group.term, group.vote, group.commit) = (*term, *vote, *commit);
        }
        LogOp::Compact(range, index) => {
            let group = groups.entry(*range).or_default();
            let gone = index
                .saturating_sub(group.truncated)
                .min(group.entries.len() as u64);
            group.entries.drain(..gone as usize);
            group.truncated = group.truncated.max(*index);
        }
        LogOp::Reset(range, index, term, vote, commit) => {
            let fresh = GroupLogCopy {
                term: *term,
                vote: *vote,
                commit: *commit,
                truncated: *index,
                entries: VecDeque::new(),
            };
            groups.insert(*range, fresh);
        }
        LogOp::Destroy(range) => {
            groups.remove(range);
        }
    }
}

/// The contents of a store's log.
#[derive(Debug, Default)]
pub struct LogCopy {
    /// Everything written, durable or not.
    pub written: Groups,
    /// The least that a power cut would leave.
    pub durable: Groups,
    /// If they are counted: the number of records that each appended entry writes.
    pub records: Option<Vec<usize>>,
    staged: Vec<LogOp>,
    unsynced: VecDeque<LogOp>,
    /// Number of operations written so far.
    writes: u64,
    /// By sequence of a sync job: the number of operations written when it was created.
    jobs: BTreeMap<u64, u64>,
}

impl LogCopy {
    /// The copy of a log that was just opened. Opening a log makes it durable.
    pub fn recovered(found: &RecoveredLog) -> LogCopy {
        let groups: Groups = found
            .groups
            .iter()
            .map(|(range, log)| (*range, GroupLogCopy::of(log)))
            .collect();
        LogCopy {
            written: groups.clone(),
            durable: groups,
            ..LogCopy::default()
        }
    }

    fn write(&mut self) {
        for op in self.staged.drain(..) {
            replay(&mut self.written, &op);
            self.unsynced.push_back(op);
            self.writes += 1;
        }
    }

    fn sync(&mut self) {
        self.sync_to(self.writes);
    }

    /// Marks the first `count` operations as durable.
    fn sync_to(&mut self, count: u64) {
        while self.writes - (self.unsynced.len() as u64) < count {
            let op = self.unsynced.pop_front().expect("written before");
            replay(&mut self.durable, &op);
        }
    }
}

/// The log copy, shared by the simulation and the log.
pub type SharedLogCopy = Arc<Mutex<LogCopy>>;

/// A Raft log that records which of its writes are durable.
pub struct ObservedLog<L> {
    log: L,
    log_copy: SharedLogCopy,
}

impl<L: RaftLog> ObservedLog<L> {
    /// Observes `log`. `log_copy` must already show its contents.
    pub fn new(log: L, log_copy: SharedLogCopy) -> Self {
        ObservedLog { log, log_copy }
    }

    fn log_copy(&self) -> MutexGuard<'_, LogCopy> {
        self.log_copy.lock().expect("one thread")
    }

    fn stage(&self, op: LogOp) {
        self.log_copy().staged.push(op);
    }
}

impl<L: RaftLog> RaftLog for ObservedLog<L> {
    fn append(&mut self, group: RangeId, entries: &[Entry]) {
        if let Some(records) = &mut self.log_copy().records {
            records.extend(entries.iter().map(count_records));
        }
        if let Some(first) = entries.first() {
            self.stage(LogOp::Append(
                group,
                first.index,
                entries.iter().map(hash_entry).collect(),
            ));
        }
        self.log.append(group, entries);
    }

    fn set_hard_state(&mut self, group: RangeId, hs: &HardState) {
        self.stage(LogOp::HardState(group, hs.term, hs.vote, hs.commit));
        self.log.set_hard_state(group, hs);
    }

    fn compact(&mut self, group: RangeId, index: u64, term: u64) {
        self.stage(LogOp::Compact(group, index));
        self.log.compact(group, index, term);
    }

    fn reset(&mut self, group: RangeId, index: u64, term: u64, hs: &HardState) {
        self.stage(LogOp::Reset(group, index, hs.term, hs.vote, hs.commit));
        self.log.reset(group, index, term, hs);
    }

    fn destroy(&mut self, group: RangeId, tombstone: ReplicaTombstone) {
        self.stage(LogOp::Destroy(group));
        self.log.destroy(group, tombstone);
    }

    fn staged_bytes(&self) -> usize {
        self.log.staged_bytes()
    }

    fn write(&mut self) -> io::Result<()> {
        if let Err(error) = self.log.write() {
            std::panic::panic_any(DiskFailure(error.to_string()));
        }
        self.log_copy().write();
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        if let Err(error) = self.log.sync() {
            std::panic::panic_any(DiskFailure(error.to_string()));
        }
        self.log_copy().sync();
        Ok(())
    }

    fn sync_job(&mut self) -> io::Result<Option<SyncJob>> {
        let job = match self.log.sync_job() {
            Ok(job) => job,
            Err(error) => std::panic::panic_any(DiskFailure(error.to_string())),
        };
        if let Some(job) = &job {
            let mut log_copy = self.log_copy();
            let writes = log_copy.writes;
            log_copy.jobs.insert(job.sequence, writes);
        }
        Ok(job)
    }

    fn synced(&mut self, sequence: u64) -> io::Result<()> {
        if let Err(error) = self.log.synced(sequence) {
            std::panic::panic_any(DiskFailure(error.to_string()));
        }
        let mut log_copy = self.log_copy();
        let later = log_copy.jobs.split_off(&(sequence + 1));
        if let Some((_, count)) = std::mem::replace(&mut log_copy.jobs, later).pop_last() {
            log_copy.sync_to(count);
        }
        Ok(())
    }

    fn pinning_groups(&self, is_disk_full: bool) -> Vec<RangeId> {
        self.log.pinning_groups(is_disk_full)
    }

    fn free_space(&mut self, is_disk_full: bool) -> io::Result<bool> {
        let freed = self.log.free_space(is_disk_full);
        Ok(freed.unwrap_or_else(|error| std::panic::panic_any(DiskFailure(error.to_string()))))
    }

    fn rewrite(&mut self, group: RangeId, state: &RecoveredGroupLog) {
        self.log.rewrite(group, state);
    }

    fn group_bytes(&self, group: RangeId) -> u64 {
        self.log.group_bytes(group)
    }

    fn keep_truncated(&mut self, bytes_max: u64, pinned_bytes_max: u64) {
        self.log.keep_truncated(bytes_max, pinned_bytes_max);
    }

    fn trim_truncated(&mut self, pins: &[(RangeId, u64)], useful_bytes: u64) -> io::Result<()> {
        if let Err(error) = self.log.trim_truncated(pins, useful_bytes) {
            std::panic::panic_any(DiskFailure(error.to_string()));
        }
        Ok(())
    }

    fn readable_after(&self, group: RangeId) -> u64 {
        self.log.readable_after(group)
    }

    fn bytes_from(&self, group: RangeId, index: u64) -> u64 {
        self.log.bytes_from(group, index)
    }

    fn read_later(&mut self, group: RangeId, index: u64, bytes_max: u64) -> io::Result<ReadWork> {
        self.log.read_later(group, index, bytes_max)
    }

    fn total_bytes(&self) -> u64 {
        self.log.total_bytes()
    }
}
