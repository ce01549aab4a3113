//! Makes the survivor of a range that has lost its majority for good the range's only member.
//!
//! This is not part of Raft, since the consent of the majority is lost. An administrator gives it instead, for a store that
//! does not run. Nothing is rewritten. The survivor's log gets entries at its end, in a new term, by which the other
//! members leave, and the whole log counts as committed. The store then starts like any restarted store: it applies the
//! committed entries, and each membership change raises the range's epoch.
//!
//! Invariants:
//! - The log's uncommitted tail is kept. It includes every acknowledged write that reached this log. It may also
//!   include writes that were answered "outcome unknown", which take effect now.
//! - Of several survivors, the one with the most advanced log ([`LogEnd`]) holds every committed entry that any of
//!   them holds, by Raft's log matching and leader completeness.
//! - The other survivors' replicas get tombstones. If the lost stores came back, they and the other survivors would be
//!   a majority of the old members.
//!
//! A range that was being merged can't be recovered here: two logs decide its outcome.

use crate::admin::conf_change::{changed, raft_change};
use crate::log::{RaftLog, RecoveredGroupLog, ReplicaTombstone};
use crate::meta::ApplyState;
use crate::payload::{self, EntryPayload};
use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{Entry, EntryType};
use rangekv_proto::internal::admin_command::{Change, ChangeKind, ChangeReplicas};
use rangekv_proto::{INITIAL_INDEX, INITIAL_TERM};
use rangekv_proto::{RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, StoreId};
use std::collections::BTreeSet;

/// The end of a log, ordered as Raft compares logs: by the term of the last entry, then by its index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LogEnd {
    /// Term of the last entry.
    pub term: u64,
    /// Index of the last entry.
    pub index: u64,
}

/// A replica on the disk of a stopped store.
#[derive(Clone, Debug)]
pub struct SurvivingReplica {
    /// Its id, which no other replica of the range has.
    pub id: ReplicaId,
    /// The store that holds it.
    pub store: StoreId,
    /// The range's descriptor at the applied index.
    pub descriptor: RangeDescriptor,
    /// The applied state.
    pub applied: ApplyState,
    /// The replica was part of a merge when its store stopped.
    pub merging: bool,
    log: RecoveredGroupLog,
    /// The log ends before the applied index, as after a snapshot, so it begins anew.
    anew: bool,
}

/// Why a range can't be recovered from a survivor.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecoveryRefusal {
    /// The range was being merged.
    #[error("range {0} was being merged with a neighbour, which its log alone can't decide")]
    Merging(RangeId),
    /// The log is damaged.
    #[error("range {range}: entry {index} of the log makes no sense: {why}")]
    Damaged {
        /// The range whose log is damaged.
        range: RangeId,
        /// Index of the first entry that makes no sense.
        index: u64,
        /// What is wrong.
        why: String,
    },
}

impl SurvivingReplica {
    /// Creates a survivor from a replica's log and state.
    pub fn new(
        (id, store): (ReplicaId, StoreId),
        descriptor: RangeDescriptor,
        applied: ApplyState,
        merging: bool,
        log: Option<RecoveredGroupLog>,
    ) -> Self {
        let mut log = log.unwrap_or_default();
        // The worker does the same when it starts.
        let anew = log.term_at(applied.index) != Some(applied.term);
        if anew {
            log.entries.clear();
            log.truncated_index = applied.index.max(INITIAL_INDEX);
            log.truncated_term = applied.term.max(INITIAL_TERM);
            log.hard_state.term = log.hard_state.term.max(log.truncated_term);
        }
        log.hard_state.commit = log.hard_state.commit.max(applied.index);
        SurvivingReplica {
            id,
            store,
            descriptor,
            applied,
            merging,
            log,
            anew,
        }
    }

    /// The end of its log.
    pub fn position(&self) -> LogEnd {
        let last = self.log.entries.last();
        LogEnd {
            term: last.map_or(self.log.truncated_term, |e| e.term),
            index: self.log.last_index(),
        }
    }

    /// Its current term.
    pub fn term(&self) -> u64 {
        self.log.hard_state.term
    }

    /// The commit index that it knows.
    pub fn commit(&self) -> u64 {
        self.log.hard_state.commit
    }

    /// Entries in its log that are not applied.
    pub fn tail(&self) -> impl Iterator<Item = &Entry> {
        let applied = self.applied.index;
        self.log.entries.iter().filter(move |e| e.index > applied)
    }

    /// Whether an unapplied entry splits the range.
    pub fn splits(&self) -> bool {
        let split = |e: &Entry| matches!(decode(e), Ok(Some(EntryPayload::Split(_))));
        self.tail().any(split)
    }

    /// Whether the replica is part of a merge, or becomes so by an unapplied entry.
    pub fn is_merging(&self) -> bool {
        let merges = |e: &Entry| {
            matches!(
                decode(e),
                Ok(Some(EntryPayload::Merge(_) | EntryPayload::MergeCommit(_)))
            )
        };
        self.merging || self.tail().any(merges)
    }

    /// The range's descriptor after the whole log is applied.
    pub fn members(&self) -> Result<RangeDescriptor, RecoveryRefusal> {
        self.members_at(u64::MAX)
    }

    /// The range's descriptor after the committed entries are applied. The replica votes by these members once it runs,
    /// since it applies committed entries at its start without asking other stores.
    pub fn committed_members(&self) -> Result<RangeDescriptor, RecoveryRefusal> {
        self.members_at(self.commit())
    }

    fn members_at(&self, index: u64) -> Result<RangeDescriptor, RecoveryRefusal> {
        let range = self.descriptor.id;
        let mut descriptor = self.descriptor.clone();
        for entry in self.tail().take_while(|e| e.index <= index) {
            let damaged = |why: String| RecoveryRefusal::Damaged {
                range,
                index: entry.index,
                why,
            };
            if entry.get_entry_type() == EntryType::EntryConfChangeV2 {
                let change = ChangeReplicas::decode(&entry.context[..]);
                let change = change.map_err(|e| damaged(e.to_string()))?;
                descriptor = changed(&descriptor, &change);
                continue;
            }
            decode(entry).map_err(damaged)?;
        }
        Ok(descriptor)
    }

    /// Stages the entries that make this replica the range's only member. `writes`, an encoded
    /// payload, becomes the last entry. Returns the descriptor that the range will then have.
    pub fn stand_alone(
        &self,
        log: &mut dyn RaftLog,
        writes: Option<Vec<u8>>,
    ) -> Result<RangeDescriptor, RecoveryRefusal> {
        if self.is_merging() {
            return Err(RecoveryRefusal::Merging(self.descriptor.id));
        }
        let (changes, alone) = departures(&self.members()?, self.id, self.store);
        let position = self.position();
        let term = self.term().max(position.term) + 1;
        let mut entries = Vec::new();
        let mut next = |kind, data: Vec<u8>, context: Vec<u8>| {
            let mut entry = Entry {
                term,
                index: position.index + 1 + entries.len() as u64,
                data: data.into(),
                context: context.into(),
                ..Entry::default()
            };
            entry.set_entry_type(kind);
            entries.push(entry);
        };
        for change in changes {
            let raft = raft_change(&change).write_to_bytes();
            let raft = raft.expect("a message in memory is encoded");
            next(EntryType::EntryConfChangeV2, raft, change.encode_to_vec());
        }
        if let Some(writes) = writes {
            next(EntryType::EntryNormal, writes, Vec::new());
        }
        let mut hard_state = self.log.hard_state.clone();
        hard_state.term = term;
        // The replica has voted for itself in this term, so no other replica can win it.
        hard_state.vote = self.id.0;
        hard_state.commit = position.index + entries.len() as u64;
        let range = self.descriptor.id;
        if self.anew {
            let (index, term) = (self.log.truncated_index, self.log.truncated_term);
            log.reset(range, index, term, &self.log.hard_state);
        }
        log.append(range, &entries);
        log.set_hard_state(range, &hard_state);
        Ok(alone)
    }

    /// Stages this replica's tombstone, because another survivor was chosen.
    pub fn stand_down(&self, log: &mut dyn RaftLog) {
        let tombstone = ReplicaTombstone {
            replica: self.id,
            conf_version: self.descriptor.epoch.conf_version,
        };
        log.destroy(self.descriptor.id, tombstone);
    }
}

/// Whether replicas on `stores` alone can elect a leader of the range, and commit entries.
pub fn has_quorum(range: &RangeDescriptor, stores: &BTreeSet<StoreId>) -> bool {
    let joint = range.is_joint();
    let incoming = |r: &&Replica| matches!(r.role, ReplicaRole::Voter | ReplicaRole::IncomingVoter);
    let outgoing = |r: &&Replica| matches!(r.role, ReplicaRole::Voter | ReplicaRole::DemotingVoter);
    let majority = |voters: Vec<&Replica>| {
        let alive = voters.iter().filter(|r| stores.contains(&r.store));
        2 * alive.count() > voters.len()
    };
    majority(range.replicas.iter().filter(incoming).collect())
        && (!joint || majority(range.replicas.iter().filter(outgoing).collect()))
}

/// The membership changes after which `me` is the only member, and the resulting descriptor.
fn departures(
    range: &RangeDescriptor,
    me: ReplicaId,
    store: StoreId,
) -> (Vec<ChangeReplicas>, RangeDescriptor) {
    let (mut range, mut all) = (range.clone(), Vec::new());
    let mut step = |range: &mut RangeDescriptor, changes: Vec<Change>| {
        let change = ChangeReplicas {
            conf_version: range.epoch.conf_version,
            leave_joint: changes.is_empty(),
            changes,
        };
        *range = changed(range, &change);
        all.push(change);
    };
    let change = |kind: ChangeKind, replica: &Replica| Change {
        kind: kind as i32,
        replica: replica.id.0,
        store: replica.store.0,
    };
    if range.is_joint() {
        step(&mut range, Vec::new());
    }
    // A replica that was removed a moment ago may have the most advanced log. It becomes a member again.
    let mine = range.replicas.iter().find(|r| r.id == me).copied();
    let mine = mine.unwrap_or_else(|| {
        let role = ReplicaRole::Learner;
        let mine = Replica {
            id: me,
            store,
            role,
        };
        step(&mut range, vec![change(ChangeKind::AddLearner, &mine)]);
        mine
    });
    let mut voters = Vec::new();
    if mine.role == ReplicaRole::Learner {
        voters.push(change(ChangeKind::Promote, &mine));
    }
    let others = range.replicas.iter().filter(|r| r.id != me);
    let others = others.filter(|r| r.role == ReplicaRole::Voter);
    voters.extend(others.map(|r| change(ChangeKind::Demote, r)));
    if !voters.is_empty() {
        step(&mut range, voters);
    }
    if range.is_joint() {
        step(&mut range, Vec::new());
    }
    for learner in range.replicas.clone().iter().filter(|r| r.id != me) {
        step(&mut range, vec![change(ChangeKind::RemoveLearner, learner)]);
    }
    assert!(
        range.replicas.len() == 1 && range.replicas[0].role == ReplicaRole::Voter,
        "{range:?} of replica {me} alone"
    );
    (all, range)
}

/// Decodes an entry; `None` if it is empty or changes members.
fn decode(entry: &Entry) -> Result<Option<EntryPayload>, String> {
    if entry.data.is_empty() || entry.get_entry_type() != EntryType::EntryNormal {
        return Ok(None);
    }
    let decoded = payload::decode(entry.data.clone());
    decoded.map(Some).map_err(|e| e.to_string())
}
