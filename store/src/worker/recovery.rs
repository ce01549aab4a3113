//! Starts a worker over the data that a crash, or a clean stop, has left. [`check_start`] has ruled out that any of it is lost.
//!
//! The state engine says how far each range has applied. The log has its term, vote and entries.
//! There are five cases:
//! - The log has the applied entry: go on from there. Raft applies the committed entries after it again.
//! - The log ends below the applied entry: a snapshot was installed, and a crash came before the
//!   log was reset. The state is right, and the log begins anew.
//! - The log knows nothing of the range: it was split off, and has never voted.
//! - The log has a tombstone of this replica: its destruction is finished.
//! - The state says that the range was merged into another: its log gets its tombstone.

use super::start_check::{STORE_GROUP, StartError, check_start};
use super::{Evaluators, EventCounts, RoundDurability, Worker, WorkerAssignments};
use crate::clocks::ClusterClock;
use crate::config::{Config, ElectionTimeoutSource};
use crate::engine::{StateEngine, WriteBatch};
use crate::event::ClockReading;
use crate::log::{RaftLog, RecoveredGroupLog, RecoveredLog, SharedLog};
use crate::meta::{self, ApplyState};
use crate::payload;
use crate::shared::StoreShared;
use crate::timing::{ElectionTimeouts, RaftTiming};
use crate::trace::RequestTraces;
use bytes::Bytes;
use raft::eraftpb::HardState;
use rangekv_proto::{INITIAL_INDEX, INITIAL_TERM, RangeDescriptor, RangeId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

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
                timing: RaftTiming::steady(config.election_ticks),
                ..config
            },
            timeouts: ElectionTimeouts::default(),
            draw,
            engine,
            log,
            applying: Arc::default(),
            assignments: WorkerAssignments::default(),
            barrier: None,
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
            traces: RequestTraces::default(),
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
        check_start(&*engine, &recovered)?;
        let number = recovered.groups.remove(&STORE_GROUP);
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
        if worker.engine.get(&meta::log_key()).is_none() {
            worker.number_log(number);
        }
        let merged = meta::all_merged(&*worker.engine).map_err(StartError::State)?;
        worker.recover_merged(merged);
        let latest_ms = worker.start_ranges(now, ranges);
        worker.ban_votes(now);
        worker.clocks = ClusterClock::new(now, latest_ms);
        let boot_id = worker.config.boot_id;
        worker.shared.boot_id.store(boot_id, Ordering::Release);
        worker.clocks.ask(&worker.sharing());
        worker.reckon_time(now);
        Ok(worker)
    }

    /// Starts the replicas of `ranges`. Returns the latest time at which one of them has written, ms since the Unix epoch.
    fn start_ranges(
        &mut self,
        now: ClockReading,
        ranges: Vec<(ReplicaId, RangeDescriptor, ApplyState)>,
    ) -> u64 {
        let mut latest_ms = 0;
        // Only ranges with a descriptor start; other logs stay dormant (descriptor-before-start, I6).
        for (id, descriptor, applied) in ranges {
            let range = descriptor.id;
            if self.tombstones.get(&range).is_some_and(|t| t.replica >= id) {
                self.delete_state(&descriptor);
                continue;
            }
            let log = self.dormant.get(&range);
            if applied.index == INITIAL_INDEX && log.is_none_or(|it| it.truncated_index == 0) {
                self.start_at_initial(now, id, descriptor, applied);
                continue;
            }
            let log = self.dormant.remove(&range).unwrap_or_default();
            let truncated = (log.truncated_index, log.truncated_term);
            let log = self.repair(range, log, applied);
            let is_anew = truncated != (log.truncated_index, log.truncated_term);
            let logged_ms = log.entries.iter().rev().find_map(payload::clock_ms);
            latest_ms = latest_ms.max(applied.clock_ms).max(logged_ms.unwrap_or(0));
            self.insert(now, range, id, log, applied, Some(descriptor));
            if is_anew {
                // It may acknowledge the applied index without any further write.
                let replica = self.replicas.get_mut(&range).expect("just inserted");
                replica.sync_before_speaking();
            }
        }
        latest_ms
    }

    /// Gives the log a number, if it has none, and has the state engine remember it. The state engine
    /// never names a number that the log may lose.
    fn number_log(&mut self, number: Option<u64>) {
        let number = number.unwrap_or_else(|| {
            self.log_store_group(self.config.boot_id, 0);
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

    fn log_store_group(&self, number: u64, bounds_changes: u64) {
        let hard_state = HardState {
            term: INITIAL_TERM,
            vote: number,
            commit: bounds_changes,
            ..HardState::default()
        };
        self.log.lock().set_hard_state(STORE_GROUP, &hard_state);
    }

    /// Stages in the log how many splits and merges are durable. The log of a replica is about to go, which could have repeated them.
    pub(super) fn log_durable_bounds_changes(&self) {
        let durable = |key: Bytes| meta::decode_number(self.engine.get_durable(&key));
        let unflushed = self
            .unburied
            .iter()
            .filter(|it| !self.is_merge_durable(**it));
        let merges = self.merged.len() - unflushed.count();
        let count = durable(meta::splits_key()) + merges as u64;
        if let (number @ 1.., 1..) = (durable(meta::log_key()), count) {
            self.log_store_group(number, count);
        }
    }

    fn repair(
        &mut self,
        range: RangeId,
        mut log: RecoveredGroupLog,
        applied: ApplyState,
    ) -> RecoveredGroupLog {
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
        log.hard_state.commit = log.hard_state.commit.max(applied.index);
        log
    }
}
