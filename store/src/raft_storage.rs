//! The storage that raft-rs reads for one group: its log, hard state, configuration.
//!
//! The whole live log of a group is held in memory. What is truncated can be read back for a while ([`crate::backlog`]). The [`RaftLog`](crate::log::RaftLog) makes it
//! durable, and returns it after a restart. Log truncation bounds both.
//!
//! Invariants: `entries` follow `truncated_index` without gaps; no entry above the applied index is
//! ever compacted (durable-before-truncated, I4).

use crate::backlog::RaftLogBacklog;
use crate::codec::{get_bytes, put_bytes};
use crate::engine::{Snapshot, StateEngine};
use crate::log::{RecoveredGroupLog, entry_bytes};
use crate::meta::{ApplyState, MergeRole};
use bytes::{Buf, BufMut, Bytes};
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot as RaftSnapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use rangekv_proto::{RangeDescriptor, ReplicaId, ReplicaRole};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

/// The raft configuration that corresponds to a descriptor.
pub fn conf_state(d: &RangeDescriptor) -> ConfState {
    let mut cs = ConfState::default();
    let joint = d.is_joint();
    for r in &d.replicas {
        let id = r.id.0;
        match r.role {
            ReplicaRole::Voter => {
                cs.voters.push(id);
                if joint {
                    cs.voters_outgoing.push(id);
                }
            }
            ReplicaRole::Learner => cs.learners.push(id),
            ReplicaRole::IncomingVoter => cs.voters.push(id),
            ReplicaRole::DemotingVoter => {
                cs.voters_outgoing.push(id);
                cs.learners_next.push(id);
            }
        }
    }
    cs
}

/// The data of a raft snapshot message, besides its index, term and configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotRangeInfo {
    /// The range's clock, see [`crate::meta::ApplyState`], ms.
    pub clock_ms: u64,
    /// Its timeline hash.
    pub timeline: u64,
    /// The range's role in a merge.
    pub merging: Option<MergeRole>,
    /// Bounds and members.
    pub descriptor: RangeDescriptor,
}

impl SnapshotRangeInfo {
    /// Clock (u64, big-endian), length and bytes of the merge record, descriptor (protobuf). A timeline hash comes before the descriptor,
    /// behind a byte 0, with which no protobuf begins.
    pub fn encode(&self) -> Bytes {
        let mut b = Vec::with_capacity(64);
        b.put_u64(self.clock_ms);
        let merging = self.merging.as_ref().map(MergeRole::encode);
        put_bytes(&mut b, &merging.unwrap_or_default());
        if self.timeline != 0 {
            b.put_u8(0);
            b.put_u64(self.timeline);
        }
        b.extend_from_slice(&self.descriptor.encode());
        b.into()
    }

    /// The reverse of [`encode`](Self::encode).
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let mut bytes = bytes.clone();
        let clock_ms = bytes.try_get_u64().ok()?;
        let merging = get_bytes(&mut bytes).ok()?;
        let has_timeline = bytes.len() > 8 && bytes[0] == 0;
        let timeline = has_timeline.then(|| bytes.split_to(9).slice(1..).get_u64());
        Some(SnapshotRangeInfo {
            clock_ms,
            timeline: timeline.unwrap_or(0),
            merging: if merging.is_empty() {
                None
            } else {
                Some(MergeRole::decode(merging).ok()?)
            },
            descriptor: RangeDescriptor::decode(&bytes).ok()?,
        })
    }
}

/// The log, hard state and configuration that raft-rs reads for one group.
pub struct RaftStorage {
    entries: VecDeque<Entry>,
    entries_bytes: u64,
    truncated_index: u64,
    truncated_term: u64,
    /// What is truncated, and can still be read.
    pub backlog: RaftLogBacklog,
    hard_state: HardState,
    /// The applied state that the state engine shows now, without the current round's batch.
    pub applied: ApplyState,
    /// `None` while uninitialised.
    descriptor: Option<RangeDescriptor>,
    /// The range's role in a merge.
    merging: Option<MergeRole>,
    engine: Arc<dyn StateEngine>,
    /// False while entries are being applied: the engine does not show `applied` then
    /// (snapshots-without-pending-writes, E12).
    pub snapshots_allowed: bool,
    /// The applied state before the first chunk of a large write, while the engine lacks chunks at or below `applied`. A
    /// snapshot then carries this index, as its receiver has to apply the chunks again.
    pub before_chunks: Option<ApplyState>,
    /// For each receiver, the index and the state of a snapshot that Raft has asked for and not yet sent.
    prepared: RefCell<BTreeMap<ReplicaId, (u64, Snapshot)>>,
    /// Receivers of snapshots that are under way. To drop a value cancels its snapshot.
    in_flight: RefCell<BTreeMap<ReplicaId, Arc<()>>>,
}

impl RaftStorage {
    /// Creates the storage of a group from its log and state.
    pub fn new(
        log: RecoveredGroupLog,
        applied: ApplyState,
        descriptor: Option<RangeDescriptor>,
        engine: Arc<dyn StateEngine>,
    ) -> Self {
        let entries_bytes = log.entries.iter().map(entry_bytes).sum();
        RaftStorage {
            entries: log.entries.into(),
            entries_bytes,
            truncated_index: log.truncated_index,
            truncated_term: log.truncated_term,
            backlog: RaftLogBacklog::new(log.truncated_index, log.truncated_term),
            hard_state: log.hard_state,
            applied,
            descriptor,
            merging: None,
            engine,
            snapshots_allowed: true,
            before_chunks: None,
            prepared: RefCell::default(),
            in_flight: RefCell::default(),
        }
    }

    /// Term, vote and commit as last handed to the log.
    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Stores the hard state that was handed to the log. The term never goes back
    /// (votes-never-forgotten, I7).
    pub fn set_hard_state(&mut self, hs: HardState) {
        let (from, to) = (self.hard_state.term, hs.term);
        assert!(to >= from, "term regression {from} → {to}");
        self.hard_state = hs;
    }

    /// Raises the commit index of the hard state.
    pub fn set_commit(&mut self, commit: u64) {
        assert!(
            commit >= self.hard_state.commit,
            "commit regression {} → {commit}",
            self.hard_state.commit
        );
        self.hard_state.commit = commit;
    }

    /// Sets the descriptor that raft's configuration is derived from.
    pub fn set_descriptor(&mut self, d: RangeDescriptor) {
        self.descriptor = Some(d);
    }

    /// Sets the range's role in a merge, which its snapshots include.
    pub fn set_merging(&mut self, merging: Option<MergeRole>) {
        self.merging = merging;
    }

    /// Appends entries. Truncates the log from the first one's index.
    pub fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let (at, last) = (first.index, self.last());
        let (truncated, applied) = (self.truncated_index, self.applied.index);
        assert!(at > truncated, "append at {at} below {truncated}");
        assert!(at <= last + 1, "gap: append at {at} after {last}");
        assert!(
            at > applied,
            "append at {at} would replace applied entry {applied}"
        );
        let keep = (first.index - self.truncated_index - 1) as usize;
        for dropped in self.entries.drain(keep..) {
            self.entries_bytes -= entry_bytes(&dropped);
        }
        for entry in entries {
            self.entries_bytes += entry_bytes(entry);
            self.entries.push_back(entry.clone());
        }
    }

    /// Forgets entries up to `index`.
    pub fn compact(&mut self, index: u64) {
        assert!(
            index <= self.applied.index,
            "compact {index} beyond applied {}",
            self.applied.index
        );
        if index <= self.truncated_index {
            return;
        }
        self.truncated_term = self.term_at(index).expect("index lies in the log");
        for _ in self.truncated_index..index {
            if let Some(e) = self.entries.pop_front() {
                self.backlog.add(&e);
                self.entries_bytes -= entry_bytes(&e);
            }
        }
        self.truncated_index = index;
    }

    /// Truncated entries up to `index` can no longer be read.
    pub fn forget_truncated(&mut self, index: u64) {
        self.backlog.forget(index.min(self.truncated_index));
    }

    /// Empties the log, which then begins after (`index`, `term`), as after a snapshot.
    pub fn reset(&mut self, index: u64, term: u64) {
        self.entries.clear();
        self.entries_bytes = 0;
        self.truncated_index = index;
        self.truncated_term = term;
        self.backlog = RaftLogBacklog::new(index, term);
    }

    /// Index of the last entry.
    pub fn last(&self) -> u64 {
        self.truncated_index + self.entries.len() as u64
    }

    /// Index up to which the log is compacted, and its term.
    pub fn truncated(&self) -> (u64, u64) {
        (self.truncated_index, self.truncated_term)
    }

    /// Bytes of entries held.
    pub fn entries_bytes(&self) -> u64 {
        self.entries_bytes
    }

    /// The entries in memory that follow `index`, the last one first.
    pub fn entries_after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        let all = self.entries.iter().rev();
        all.take_while(move |entry| entry.index > index)
    }

    /// The entries in memory from `index` on.
    pub fn entries_from(&self, index: u64) -> impl Iterator<Item = &Entry> {
        let before = index.saturating_sub(self.truncated_index + 1);
        self.entries.iter().skip(before as usize)
    }

    /// Bytes of the entries in memory that follow `index`.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.entries_after(index).map(entry_bytes).sum()
    }

    /// The group's whole live state, for rewriting it at the log's tail.
    pub fn to_group_log(&self) -> RecoveredGroupLog {
        RecoveredGroupLog {
            hard_state: self.hard_state.clone(),
            truncated_index: self.truncated_index,
            truncated_term: self.truncated_term,
            entries: self.entries.iter().cloned().collect(),
        }
    }

    /// The term at `index`, if it is known.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.truncated_index {
            return Some(self.truncated_term);
        }
        match index.checked_sub(self.truncated_index + 1) {
            Some(i) => self.entries.get(i as usize).map(|e| e.term),
            None => self.backlog.term_at(index),
        }
    }

    /// Takes the state prepared for a MsgSnapshot, and a token that lives while the snapshot is wanted.
    pub fn take_prepared(&self, to: ReplicaId, index: u64) -> Option<(Snapshot, Weak<()>)> {
        let mut prepared = self.prepared.borrow_mut();
        prepared.get(&to).filter(|(at, _)| *at == index)?;
        let (_, state) = prepared.remove(&to)?;
        let wanted = Arc::downgrade(self.in_flight.borrow_mut().entry(to).or_default());
        Some((state, wanted))
    }

    /// Cancels the snapshots under way, except those whose receiver `waits`.
    pub fn retain_snapshots(&self, waits: impl Fn(ReplicaId) -> bool) {
        self.in_flight.borrow_mut().retain(|to, _| waits(*to));
    }

    /// The leadership is lost: the next leader sends its own snapshots.
    pub fn forget_snapshots(&self) {
        self.prepared.borrow_mut().clear();
        self.in_flight.borrow_mut().clear();
    }

    /// A snapshot was delivered or lost.
    pub fn snapshot_done(&self, to: ReplicaId) {
        self.in_flight.borrow_mut().remove(&to);
        self.prepared.borrow_mut().remove(&to);
    }
}

impl Storage for RaftStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState {
            hard_state: self.hard_state.clone(),
            conf_state: self.descriptor.as_ref().map_or_default(conf_state),
        })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.backlog.after() || low <= self.truncated_index && !context.can_async() {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        assert!(
            high <= self.last() + 1,
            "entries up to {high} asked, log ends at {}",
            self.last()
        );
        let max = max_size.into().unwrap_or(u64::MAX);
        if low <= self.truncated_index {
            let end = high.min(self.truncated_index + 1);
            let provided = self.backlog.request((low, end), max, context);
            return provided.ok_or(raft::Error::Store(StorageError::LogTemporarilyUnavailable));
        }
        let offset = self.truncated_index + 1;
        let mut size = 0u64;
        let mut out = Vec::with_capacity((high - low) as usize);
        for e in self
            .entries
            .range((low - offset) as usize..(high - offset) as usize)
        {
            size = size.saturating_add(entry_bytes(e));
            if size > max && !out.is_empty() {
                break;
            }
            out.push(e.clone());
        }
        Ok(out)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.term_at(index)
            .ok_or(raft::Error::Store(if index < self.backlog.after() {
                StorageError::Compacted
            } else {
                StorageError::Unavailable
            }))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.backlog.after() + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<RaftSnapshot> {
        let to = ReplicaId(to);
        let unavailable = raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable);
        let Some(descriptor) = &self.descriptor else {
            return Err(unavailable);
        };
        let shown = self.before_chunks.unwrap_or(self.applied);
        if !self.snapshots_allowed
            || self.in_flight.borrow().contains_key(&to)
            || shown.index < request_index
        {
            return Err(unavailable);
        }
        let data = SnapshotRangeInfo {
            clock_ms: shown.clock_ms,
            timeline: shown.timeline,
            merging: self.merging.clone(),
            descriptor: descriptor.clone(),
        };
        let mut snapshot = RaftSnapshot {
            data: data.encode(),
            ..Default::default()
        };
        let index = if crate::bugs::active(crate::bugs::Bug::SnapshotMislabelled) {
            (shown.index + 1).min(self.last())
        } else {
            shown.index
        };
        let term = self.term_at(index).unwrap_or(shown.term);
        let meta = snapshot.mut_metadata();
        meta.index = index;
        meta.term = term;
        *meta.mut_conf_state() = conf_state(descriptor);
        let state = self.engine.snapshot();
        self.prepared.borrow_mut().insert(to, (index, state));
        Ok(snapshot)
    }
}
