//! Starts a worker over the data that a crash, or a clean stop, has left.
//!
//! A log has a number, drawn when the store first starts, and the state engine remembers it. So a store
//! whose log was lost or exchanged refuses to start, whatever its ranges have applied: it may have
//! voted, and would not remember it (votes-never-forgotten, I7). The log keeps its number as the vote of
//! a group that does not exist, which older versions leave alone.
//!
//! The state engine says how far each range has applied. The log has its term, vote and entries.
//! There are five cases:
//! - The log has the applied entry: go on from there. Raft applies the committed entries after it again.
//! - The log ends below the applied entry: a snapshot was installed, and a crash came before the
//!   log was reset. The state is right, and the log begins anew.
//! - The log knows nothing of the range. This is fine at the initial index (a split-off range that
//!   never voted). Otherwise a part of the log is lost, and the store refuses to start.
//! - The log has a tombstone of this replica: its destruction is finished.
//! - The state says that the range was merged into another: its log gets its tombstone.

use super::{Assignments, Evaluators, EventCounts, RoundDurability, Worker};
use crate::clocks::ClusterClock;
use crate::config::{Config, ElectionTimeoutSource};
use crate::engine::{StateEngine, WriteBatch};
use crate::event::ClockReading;
use crate::log::{GroupLog, RaftLog, RecoveredLog, SharedLog};
use crate::meta::{self, ApplyState};
use crate::payload;
use crate::shared::StoreShared;
use crate::timing::{TimeoutChanges, Timing};
use crate::trace::Traces;
use bytes::Bytes;
use raft::eraftpb::HardState;
use rangekv_proto::{RangeDescriptor, RangeId, ReplicaId, INITIAL_INDEX, INITIAL_TERM};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The group in the log whose vote is the log's number.
const NUMBER: RangeId = RangeId(0);

/// Why a store can't start over its data.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store's local records in the state engine don't decode.
    #[error("the state engine is damaged: {0}; replace this store")]
    State(String),
    /// The log is not the one that this store has written.
    #[error(
        "the raft log does not belong to the state engine: the log directory was lost or replaced, and this \
         store could vote twice; replace this store"
    )]
    OtherLog,
    /// The log has lost the votes that this store may have given in a range.
    #[error(
        "the raft log has no term and vote for range {range}, whose state has applied entry {applied}: \
         a part of the log was lost, and this store could vote twice; replace this store"
    )]
    Amnesia {
        /// The range whose term and vote are missing.
        range: RangeId,
        /// Its applied index.
        applied: u64,
    },
}

impl Worker {
    /// A worker without replicas.
    pub(super) fn new(
        config: Config,
        draw: ElectionTimeoutSource,
        engine: Arc<dyn StateEngine>,
        log: Arc<SharedLog>,
        shared: Arc<StoreShared>,
        evaluators: Evaluators,
    ) -> Worker {
        Worker {
            config: Config {
                timing: Timing::steady(config.election_ticks),
                ..config
            },
            timeouts: TimeoutChanges::default(),
            draw,
            engine,
            log,
            applying: Arc::default(),
            assignments: Assignments::default(),
            latest: ClockReading::default(),
            is_secondary: false,
            shared,
            evaluators,
            replicas: BTreeMap::new(),
            tombstones: BTreeMap::new(),
            dormant: BTreeMap::new(),
            parked: BTreeMap::new(),
            dirty: BTreeSet::new(),
            awake: BTreeSet::new(),
            neighbours: BTreeMap::new(),
            clocks: ClusterClock::default(),
            candidates: BTreeSet::new(),
            outbox: Vec::new(),
            born: Vec::new(),
            noted: Vec::new(),
            attending: BTreeSet::new(),
            installing: BTreeSet::new(),
            poked: false,
            after_sync: Vec::new(),
            wants_sync: false,
            merged: BTreeMap::new(),
            unburied: BTreeSet::new(),
            in_round: false,
            durable: RoundDurability::Yes,
            unsynced: BTreeSet::new(),
            next_tick_ns: 0,
            ticks: 0,
            vote_ban_until_ns: 0,
            full_stores: BTreeSet::new(),
            offloaded: Vec::new(),
            orphans: Vec::new(),
            draining: false,
            durable_generation: None,
            data_bytes: 0,
            counter: 0,
            stopwatch: None,
            taken: EventCounts::default(),
            reckoned_ns: 0,
            staged_ns: None,
            staged_before: VecDeque::new(),
            answers: Vec::new(),
            traces: Traces::default(),
        }
    }

    /// Creates a worker over recovered state. Starts no round.
    #[allow(clippy::too_many_arguments)]
    pub fn recover(
        config: Config,
        draw: ElectionTimeoutSource,
        engine: Arc<dyn StateEngine>,
        log: Box<dyn RaftLog>,
        mut recovered: RecoveredLog,
        shared: Arc<StoreShared>,
        evaluators: Evaluators,
        now: ClockReading,
    ) -> Result<Worker, StartError> {
        let next_tick_ns = now.mono_ns + config.tick_ms * 1_000_000;
        let is_empty = recovered.groups.is_empty() && recovered.tombstones.is_empty();
        let number = recovered.groups.remove(&NUMBER);
        let number = number.map(|group| group.hard_state.vote);
        let log = Arc::new(SharedLog::new(log));
        let mut worker = Worker {
            tombstones: recovered.tombstones,
            dormant: recovered.groups,
            next_tick_ns,
            ..Worker::new(config, draw, engine, log, shared, evaluators)
        };
        worker.use_secondary_workers(0);
        let ranges = meta::all_ranges(&*worker.engine).map_err(StartError::State)?;
        match worker.engine.get(&meta::log_key()) {
            Some(expected) if number.is_none_or(|n| n.to_be_bytes() != expected[..]) => {
                return Err(StartError::OtherLog);
            }
            Some(_) => {}
            // Written by a version that gave logs no number.
            None if is_empty && !ranges.is_empty() => return Err(StartError::OtherLog),
            None => worker.number_log(number),
        }
        let merged = meta::all_merged(&*worker.engine).map_err(StartError::State)?;
        worker.recover_merged(merged);
        let latest_ms = worker.start_ranges(now, ranges)?;
        worker.ban_votes(now);
        worker.clocks = ClusterClock::new(now, latest_ms);
        worker
            .shared
            .boot_id
            .store(worker.config.boot_id, std::sync::atomic::Ordering::Release);
        worker.clocks.ask(&worker.sharing());
        worker.reckon_time(now);
        Ok(worker)
    }

    /// Starts the replicas of `ranges`. Returns the latest time at which one of them has written, ms since the Unix epoch.
    fn start_ranges(
        &mut self,
        now: ClockReading,
        ranges: Vec<(ReplicaId, RangeDescriptor, ApplyState)>,
    ) -> Result<u64, StartError> {
        let mut latest_ms = 0;
        // Only ranges with a descriptor start; other logs stay dormant (descriptor-before-start, I6).
        for (id, descriptor, applied) in ranges {
            let range = descriptor.id;
            if self.tombstones.get(&range).is_some_and(|t| t.replica >= id) {
                self.delete_state(&descriptor);
                continue;
            }
            if applied.index == INITIAL_INDEX
                && self
                    .dormant
                    .get(&range)
                    .is_none_or(|l| l.truncated_index == 0)
            {
                self.start_at_initial(now, id, descriptor, applied);
                continue;
            }
            let log = self.dormant.remove(&range).unwrap_or_default();
            if log.hard_state.term == 0 {
                return Err(StartError::Amnesia {
                    range,
                    applied: applied.index,
                });
            }
            let truncated = (log.truncated_index, log.truncated_term);
            let log = self.repair(range, log, applied);
            let is_anew = truncated != (log.truncated_index, log.truncated_term);
            let logged_ms = log.entries.iter().rev().find_map(payload::clock_ms);
            latest_ms = latest_ms.max(applied.clock_ms).max(logged_ms.unwrap_or(0));
            self.insert(now, range, id, log, applied, Some(descriptor));
            if is_anew {
                // It may acknowledge the applied index without any further write.
                self.replicas
                    .get_mut(&range)
                    .expect("just inserted")
                    .sync_before_speaking();
            }
        }
        Ok(latest_ms)
    }

    /// Gives the log a number, if it has none, and has the state engine remember it. The state engine
    /// never names a number that the log may lose.
    fn number_log(&mut self, number: Option<u64>) {
        let number = number.unwrap_or_else(|| {
            let hard_state = HardState {
                term: INITIAL_TERM,
                vote: self.config.boot_id,
                ..HardState::default()
            };
            self.log.lock().set_hard_state(NUMBER, &hard_state);
            self.write_and_sync();
            self.config.boot_id
        });
        let mut batch = WriteBatch::default();
        batch.put(
            meta::log_key(),
            Bytes::copy_from_slice(&number.to_be_bytes()),
        );
        self.engine.write(&batch);
        self.engine.flush();
    }

    fn repair(&mut self, range: RangeId, mut log: GroupLog, applied: ApplyState) -> GroupLog {
        let last = log.last_index();
        if log.term_at(applied.index) != Some(applied.term) {
            tracing::warn!(
                group = range.0,
                applied = applied.index,
                last,
                "the log begins anew at the applied index"
            );
            log.entries.clear();
            log.truncated_index = applied.index;
            log.truncated_term = applied.term;
            log.hard_state.term = log.hard_state.term.max(applied.term).max(INITIAL_TERM);
            log.hard_state.commit = applied.index;
            self.log
                .lock()
                .reset(range, applied.index, applied.term, &log.hard_state);
        }
        let last = log.last_index();
        log.hard_state.commit = log.hard_state.commit.max(applied.index);
        assert!(
            log.hard_state.commit <= last,
            "range {range}: commit {} beyond the log's end {last}",
            log.hard_state.commit
        );
        log
    }
}
