//! Checks that a store's state and log fit each other, before a start changes either of them.
//!
//! Each is the witness of the other. The state names its log, and the log shows what the state once had durably: it forgets entries
//! and replicas only after that (durable-before-truncated, destroyed-in-order). The log keeps what it knows of the state as the hard state of
//! a range that does not exist, [`STORE_GROUP`].
//!
//! Invariant forgetful-never-starts: a store that is known to have lost something durable does not start, so it never votes.

use crate::bugs::{self, Bug};
use crate::log::{RecoveredGroupLog, RecoveredLog};
use crate::meta::{self, ApplyState};
use crate::payload::{self, EntryPayload};
use rangekv_model::eval::View;
use rangekv_proto::{INITIAL_INDEX, RangeId};
use std::collections::BTreeSet;

/// Its vote is the log's number, drawn at the store's first start. Its commit index is the least [`meta::bounds_changes`] of the state.
pub(super) const STORE_GROUP: RangeId = RangeId(0);

/// Why a store can't start over its data.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store's local records in the state engine don't decode.
    #[error("the state engine is damaged: {0}")]
    State(String),
    /// The log is not the one that this store has written.
    #[error(
        "the raft log does not belong to the state engine: the log directory was lost or replaced, and this \
         store could vote twice"
    )]
    OtherLog,
    /// The log has lost the votes that this store may have given in a range.
    #[error(
        "the raft log has no term and vote for range {range}, whose state has applied entry {applied}: \
         a part of the log was lost, and this store could vote twice"
    )]
    Amnesia {
        /// The range whose term and vote are missing.
        range: RangeId,
        /// Its applied index.
        applied: u64,
    },
    /// The log has lost entries that it knows to be committed.
    #[error(
        "the raft log of range {range} ends at entry {last}, but entry {commit} is committed: a part of the log was lost"
    )]
    LostEntries {
        /// The range whose entries are missing.
        range: RangeId,
        /// The index of its last entry.
        last: u64,
        /// Its commit index.
        commit: u64,
    },
    /// The state has no range, but the log has their entries.
    #[error(
        "the store has lost its state/, or the beginning of it: its disk is not mounted, or its MANIFEST was cut short"
    )]
    NoState,
    /// The state has lost writes that the log no longer has. The text says which.
    #[error(
        "the state engine is older than the raft log, and has lost {0}: its MANIFEST was cut short, or older files were put back"
    )]
    OldState(String),
}

/// Fails if `state` or `log` has lost something that was durable. Reads only the store's local records.
pub fn check_start(state: &dyn View, log: &RecoveredLog) -> Result<(), StartError> {
    let ranges = meta::all_ranges(state).map_err(StartError::State)?;
    let merged = meta::all_merged(state).map_err(StartError::State)?;
    let promised = log.groups.get(&STORE_GROUP).map(|group| &group.hard_state);
    let is_own_log = match state.get(&meta::log_key()) {
        Some(number) => promised.is_some_and(|it| it.vote.to_be_bytes() == number[..]),
        None => ranges.is_empty(),
    };
    is_own_log.ok_or(StartError::OtherLog)?;
    // Only a replica with a descriptor gets entries. That descriptor is durable, or follows from a durable one by splits.
    let was_merged = |range: &RangeId| merged.iter().any(|it| it.source.id == *range);
    let has_entries = |(range, log): (_, &RecoveredGroupLog)| {
        log.last_index() > INITIAL_INDEX && !was_merged(range)
    };
    if ranges.is_empty() && log.groups.iter().any(has_entries) {
        return Err(StartError::NoState);
    }
    if promised.is_some_and(|it| it.commit > meta::bounds_changes(state)) {
        return Err(StartError::OldState("a split or a merge".into()));
    }
    let mut known = BTreeSet::from_iter(merged.iter().map(|it| it.source.id));
    for (replica, descriptor, applied) in ranges {
        let range = descriptor.id;
        let tombstone = log.tombstones.get(&range);
        if tombstone.is_none_or(|it| it.replica < replica) {
            known.insert(range);
            check_replica(range, applied, log.groups.get(&range))?;
        }
    }
    // Without a descriptor, a range is uninitialised, or waits for its split to be applied again.
    for (range, own) in log.groups.iter().filter(|(id, _)| !known.contains(id)) {
        let start = own.truncated_index;
        if start > INITIAL_INDEX || start == INITIAL_INDEX && !has_split(log, *range) {
            return Err(StartError::OldState(format!("all of range {range}")));
        }
    }
    Ok(())
}

/// Whether the log has the split that makes `range`. A replica that began with a snapshot has none, even at the initial index.
fn has_split(log: &RecoveredLog, range: RangeId) -> bool {
    let entries = log.groups.values().flat_map(|it| &it.entries);
    let mut payloads = entries.filter_map(|it| payload::decode(it.data.to_vec().into()).ok());
    payloads.any(|it| matches!(it, EntryPayload::Split(split) if split.new_range == range.0))
}

fn check_replica(
    range: RangeId,
    ApplyState { index: applied, .. }: ApplyState,
    log: Option<&RecoveredGroupLog>,
) -> Result<(), StartError> {
    // A range that was split off has no log until its first round is synced.
    if applied == INITIAL_INDEX && log.is_none_or(|log| log.truncated_index == 0) {
        return Ok(());
    }
    let log = log.filter(|log| log.hard_state.term > 0);
    let log = log.ok_or(StartError::Amnesia { range, applied })?;
    let (truncated, last, commit) = (log.truncated_index, log.last_index(), log.hard_state.commit);
    if applied < truncated && !bugs::active(Bug::OldStateTakenForSnapshot) {
        let lost = format!("entries {} to {truncated} of range {range}", applied + 1);
        return Err(StartError::OldState(lost));
    }
    // The log of a replica may end before a snapshot that it has installed.
    if commit > last.max(applied) {
        return Err(StartError::LostEntries {
            range,
            last,
            commit,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{StateEngine, WriteBatch, mem::MemEngine};
    use raft::eraftpb::Entry;
    use rangekv_proto::internal::admin_command::Split;
    use rangekv_proto::{RangeDescriptor, ReplicaId};

    #[test]
    fn a_replica_without_state_needs_its_split() {
        let (state, mut batch) = (MemEngine::new(), WriteBatch::default());
        let parent = RangeDescriptor {
            id: RangeId(2),
            start: Default::default(),
            end: Default::default(),
            epoch: Default::default(),
            replicas: Vec::new(),
        };
        let applied = ApplyState {
            index: INITIAL_INDEX,
            ..ApplyState::default()
        };
        meta::put_descriptor(&mut batch, ReplicaId(1), &parent);
        batch.put(meta::applied_key(parent.id), applied.encode());
        batch.put(meta::log_key(), vec![0u8; 8]);
        state.write(&batch);

        let (mut log, mut initial) = (RecoveredLog::default(), RecoveredGroupLog::default());
        log.groups.insert(STORE_GROUP, initial.clone());
        (initial.truncated_index, initial.hard_state.term) = (INITIAL_INDEX, 5);
        log.groups.insert(RangeId(3), initial.clone());
        let refusal = check_start(&state, &log).unwrap_err().to_string();
        assert!(refusal.contains("all of range 3"), "{refusal}");

        let split = Split {
            new_range: 3,
            ..Split::default()
        };
        initial.entries.push(Entry {
            index: INITIAL_INDEX + 1,
            data: payload::encode_split(&split).into(),
            ..Entry::default()
        });
        log.groups.insert(parent.id, initial);
        check_start(&state, &log).unwrap();
    }
}
