//! The owner of a store's replicas: one loop, a closed list of events, no clock and no socket.
//!
//! A driver calls [`Worker::handle`] for each event that has arrived, then runs one round:
//! [`begin_round`](Worker::begin_round), [`sync`](Worker::sync) if `begin_round` asks for it, and
//! [`finish_round`](Worker::finish_round). All groups share the round's log write and sync. Events
//! that arrive meanwhile wait for the next round: this is the group commit.
//! [`sync_later`](Worker::sync_later) can replace the sync. Then other threads sync, and rounds go
//! on. [`crate::replica::ready`] lists the steps of a round.
//!
//! Files: `lifecycle` (messages, creation and destruction of replicas), `merge`, `start_check`, `recovery`,
//! `truncate` (log truncation), `measure`, `quiesce` (quiescence of groups, liveness of stores), `assignments` (secondary workers on
//! other threads), `backup` (what a backup asks), `barrier`.
//!
//! Invariants: a store has at most one replica per range id, ever (one-replica-per-range, I14).
//! Initialised ranges are disjoint (ranges-never-overlap, I2). A range runs only if its descriptor
//! is in the state engine (descriptor-before-start, I6).

mod assignments;
mod backup;
mod barrier;
pub mod inspection;
mod lifecycle;
mod log_truncation;
mod merge;
mod quiesce;
mod recovery;
mod round_metrics;
pub mod stall;
mod start_check;

pub use assignments::{AssignedRound, SecondaryWorker};
pub use start_check::{StartError, check_start};

use self::assignments::WorkerAssignments;
use self::quiesce::PeerStores;
use self::round_metrics::{lap, observe};
use crate::bugs::{self, Bug};
use crate::clocks::ClusterClock;
use crate::config::{Config, ElectionTimeoutSource};
use crate::engine::{StateEngine, WriteBatch};
use crate::event::{ClockReading, Event, OffloadedWork, Outbox};
use crate::log::{RecoveredGroupLog, ReplicaTombstone, SharedLog, SyncJob};
use crate::meta::{MergeRole, MergeTombstone};
use crate::metrics::{MessageDrop, Refusal, SnapshotEvent, Wake};
use crate::notices::{self, WrittenKeys};
use crate::replica::ready::RoundOutput;
use crate::replica::txn::OrphanedTxnAttempt;
use crate::replica::{Completions, NEW, ReceivedRequest, Replica, ReplicaContext};
use crate::shared::StoreShared;
use crate::timing;
use crate::trace::RequestTraces;
use crate::wire::RaftEnvelope;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::eval::Evaluator;
use rangekv_proto::{
    EvaluatorId, LeaderHint, RangeDescriptor, RangeId, ReplicaId, RequestError, StoreId,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The data models, by [`EvaluatorId`].
#[derive(Clone, Default)]
pub struct Evaluators(Arc<BTreeMap<u8, Arc<dyn Evaluator>>>);

impl Evaluators {
    /// Models and their ids.
    pub fn new(models: impl IntoIterator<Item = (EvaluatorId, Arc<dyn Evaluator>)>) -> Self {
        Evaluators(Arc::new(
            models.into_iter().map(|(id, e)| (id.0, e)).collect(),
        ))
    }

    /// The model with this id.
    pub fn get(&self, id: EvaluatorId) -> Option<&Arc<dyn Evaluator>> {
        self.0.get(&id.0)
    }

    /// All models.
    pub fn all(&self) -> impl Iterator<Item = &Arc<dyn Evaluator>> {
        self.0.values()
    }

    /// The lock key of a record of any model, see [`Evaluator::lock_key`]. Each model returns other models' records unchanged.
    pub fn lock_key<'k>(&self, record: &'k [u8]) -> &'k [u8] {
        let lock_keys = self.0.values().map(|model| model.lock_key(record));
        lock_keys
            .min_by_key(|lock_key| lock_key.len())
            .unwrap_or(record)
    }

    /// Whether a cleared span lies among the records of one lock key. It then held only garbage (`Txn::clear_span`).
    pub(crate) fn is_garbage(&self, (start, end): &(Bytes, Bytes)) -> bool {
        let lock_key = self.lock_key(start);
        lock_key.len() < start.len() && end.starts_with(lock_key)
    }
}

/// A driver's view of one replica. `D` is its descriptor, or a reference to it.
#[derive(Clone, Debug)]
pub struct ReplicaSummary<D = RangeDescriptor> {
    /// The range that the replica belongs to.
    pub range: RangeId,
    /// This store's replica.
    pub replica: ReplicaId,
    /// `None` while uninitialised.
    pub descriptor: Option<D>,
    /// Whether this replica leads.
    pub is_leader: bool,
    /// Raft term.
    pub term: u64,
    /// Raft commit index.
    pub committed: u64,
    /// Applied index, and the term of its entry.
    pub applied: (u64, u64),
    /// Last log index.
    pub last_index: u64,
    /// Index up to which the log is compacted.
    pub truncated: u64,
    /// The leader, as far as this replica knows.
    pub leader: Option<LeaderHint>,
    /// Whether this replica has a valid lease now.
    pub leased: bool,
    /// The end of the lease as other threads see it, on the monotonic clock; 0 = none.
    pub lease_until_ns: u64,
    /// The range's role in a merge, if it has one.
    pub merging: Option<MergeRole>,
    /// Whether bounds and members must stay as they are, for a merge or a large write.
    pub pinned: bool,
    /// Whether it sends no heartbeats and counts no ticks, since there is nothing to do.
    pub quiesced: bool,
    /// Leader only: participants of transactions across ranges, reservations, and requests that wait for lock keys.
    pub transactions: usize,
}

impl<D> ReplicaSummary<D> {
    #[inline]
    fn new(r: &Replica, descriptor: Option<D>, now: ClockReading) -> Self {
        ReplicaSummary {
            range: r.range,
            replica: r.id,
            descriptor,
            is_leader: r.is_leader(),
            term: r.raw.raft.term,
            committed: r.raw.raft.raft_log.committed,
            applied: (r.applied.index, r.applied.term),
            last_index: r.raw.raft.raft_log.last_index(),
            truncated: r.raw.store().truncated().0,
            leader: r.leader_hint(),
            leased: r.lease_valid(now),
            lease_until_ns: r.cell().lease_until_ns(),
            merging: r.merging().cloned(),
            pinned: r.is_pinned(),
            quiesced: r.is_quiesced(),
            transactions: r.transactions(),
        }
    }
}

/// Ticks between two publications of how far the replicas of leaders are.
const PROGRESS_TICKS: u64 = 5;

/// Nanoseconds between two signs to clients whose requests are slow. It counts no ticks, which are rare under overload. Several fit into the time after which a router gives a
/// request up.
const AT_WORK_NS: u64 = 500_000_000;

/// The owner of a store's replicas, which handles their events and runs their rounds.
pub struct Worker {
    config: Config,
    timeouts: timing::ElectionTimeouts,
    draw: ElectionTimeoutSource,
    engine: Arc<dyn StateEngine>,
    log: Arc<SharedLog>,
    /// Held while a round's batch is written: marks and the write buffer have one writer at a time.
    applying: Arc<Mutex<()>>,
    assignments: WorkerAssignments,
    barrier: Option<barrier::WorkerBarrier>,
    /// When the last round ended, or that of a worker from which replicas have come.
    latest: ClockReading,
    /// It has only borrowed its replicas.
    is_secondary: bool,
    shared: Arc<StoreShared>,
    evaluators: Evaluators,
    replicas: BTreeMap<RangeId, Replica>,
    tombstones: BTreeMap<RangeId, ReplicaTombstone>,
    /// Groups found in the log whose range has no descriptor yet (descriptor-before-start, I6).
    dormant: BTreeMap<RangeId, RecoveredGroupLog>,
    /// First vote requests for ranges that a split is about to create here, by range.
    parked: BTreeMap<RangeId, (StoreId, RaftEnvelope)>,
    dirty: BTreeSet<RangeId>,
    /// Replicas that are not quiesced, and so are ticked.
    awake: BTreeSet<RangeId>,
    neighbours: PeerStores,
    clocks: ClusterClock,
    /// Stores that have asked for votes since the last round.
    candidates: BTreeSet<StoreId>,
    outbox: Vec<(StoreId, RaftEnvelope)>,
    /// Ranges born in this round.
    born: Vec<RangeDescriptor>,
    /// Ranges whose role in a merge has changed in this round.
    noted: Vec<RangeId>,
    /// Ranges that take part in a merge, or may soon. Each round checks them.
    attending: BTreeSet<RangeId>,
    /// Ranges whose snapshot is accepted, and yet to be installed.
    installing: BTreeSet<RangeId>,
    /// A merge can go on.
    poked: bool,
    /// Messages that wait for the next sync.
    after_sync: Vec<(StoreId, RaftEnvelope)>,
    /// The log needs a sync in this round to remove segments.
    wants_sync: bool,
    /// Ranges that were merged into others on this store.
    merged: BTreeMap<RangeId, MergeTombstone>,
    /// Merged ranges whose log is kept, since a crash may bring them back.
    unburied: BTreeSet<RangeId>,
    in_round: bool,
    /// How far this round's log is durable.
    durable: RoundDurability,
    /// Ranges with Readys that wait for a sync on another thread.
    unsynced: BTreeSet<RangeId>,
    next_tick_ns: u64,
    ticks: u64,
    vote_ban_until_ns: u64,
    /// Stores whose disks are almost full, perhaps including this one.
    full_stores: BTreeSet<StoreId>,
    /// Work for other threads. It leaves with the next outbox.
    offloaded: Vec<OffloadedWork>,
    /// Transactions that somebody should end.
    orphans: Vec<OrphanedTxnAttempt>,
    draining: bool,
    durable_generation: Option<u64>,
    /// The size of the store's data, as last measured.
    data_bytes: u64,
    counter: u64,
    /// Replies that wait for no entry. They leave together, at the next half of a round.
    answers: Completions,
    /// Measures durations. They decide nothing.
    stopwatch: Option<Stopwatch>,
    /// Events handled since the last round began.
    taken: EventCounts,
    /// When the time was last computed by a majority's clocks, monotonic ns.
    reckoned_ns: u64,
    /// When this round's entries were staged, monotonic ns.
    staged_ns: Option<u64>,
    /// The same for entries that another thread syncs, by the sequence of the sync job.
    staged_before: VecDeque<(u64, Option<u64>)>,
    /// Traced requests under way.
    traces: RequestTraces,
}

/// The durability of a round's log writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RoundDurability {
    /// Everything that must be durable is.
    Yes,
    /// A sync is needed: [`Worker::sync`] or [`Worker::sync_later`] comes next.
    Wanted,
    /// Another worker's sync has made it durable, and [`Worker::sync`] has yet to say so.
    Already,
    /// Durable when the job of this sequence has succeeded.
    Later(u64),
}

/// Gives monotonic nanoseconds.
pub type Stopwatch = Box<dyn FnMut() -> u64 + Send>;

/// A worker that has had no round for so long has stood still, ns. Otherwise it has several a second.
const STALL_NS: u64 = 200_000_000;

/// Events since the last round.
#[derive(Default)]
struct EventCounts {
    events: u64,
    requests: u64,
    began_ns: u64,
}

macro_rules! ctx {
    ($self:ident, $now:expr) => {
        ReplicaContext {
            now: $now,
            time_ms: $self.shared.time_ms($now),
            time_max_ms: $self.shared.time_max_ms($now),
            config: &$self.config,
            engine: &$self.engine,
            evaluators: &$self.evaluators,
            metrics: &$self.shared.metrics,
            full_stores: &$self.full_stores,
            cluster: $self.shared.cluster_version(),
            counter: &mut $self.counter,
            answers: &mut $self.answers,
            marks: &$self.shared.marks,
            observer: &$self.shared.observer,
            checksums: &$self.shared.checksums,
            journals: &$self.shared.journals,
            offloaded: &mut $self.offloaded,
            traces: &mut $self.traces,
            notices: $self.shared.notices.get(),
        }
    };
}
use ctx;

impl Worker {
    /// Handles one event. May evaluate, step raft and queue messages. Nothing leaves before the
    /// next round, except responses that need no round.
    pub fn handle(&mut self, now: ClockReading, event: Event) {
        assert!(!self.in_round, "no event between the halves of a round");
        if self.taken.events == 0 {
            self.taken.began_ns = now.mono_ns;
            // After a stall, the monotonic clock may have drifted from the majority's.
            if now.mono_ns >= self.reckoned_ns + STALL_NS {
                self.reckon_time(now);
            }
        }
        self.taken.events += 1;
        let Some(event) = self.unless_held(event) else {
            return;
        };
        match event {
            Event::Request {
                request,
                sink,
                token,
                arrived_ns,
            } => {
                if request.mark.is_some() {
                    let taken_ns = self.taken.began_ns;
                    self.traces
                        .begin(request.mark, request.range, arrived_ns, taken_ns);
                }
                self.request(
                    now,
                    ReceivedRequest {
                        request,
                        sink,
                        token,
                        place: NEW,
                    },
                );
            }
            Event::Raft { from, envelopes } => {
                self.heard(now, from);
                match crate::wire::decode(envelopes) {
                    Ok(envelopes) => {
                        for e in envelopes {
                            self.envelope(now, from, e, None);
                        }
                    }
                    Err(e) => {
                        self.drop_message(MessageDrop::Malformed);
                        tracing::error!(%from, %e, "dropped a frame");
                    }
                }
            }
            Event::Message { from, envelope } => self.envelope(now, from, envelope, None),
            Event::SnapshotReceived { envelope, staged } => {
                self.count_snapshot(SnapshotEvent::Received);
                let from = StoreId(0);
                self.envelope(now, from, envelope, Some(staged));
            }
            Event::SnapshotSent { range, to, ok } => self.snapshot_sent(now, range, to, ok),
            Event::Unreachable(store) => self.unreachable(store),
            Event::Disconnected(store) => self.suspect(now, store),
            Event::ElectionTimeout(ms) => self.timeouts.hear(
                ms.div_ceil(self.config.tick_ms).max(3) as usize,
                now.mono_ns,
            ),
            Event::Initialise(descriptors) => self.initialise(now, descriptors),
            Event::DiskFull(true) => drop(self.full_stores.insert(self.config.store)),
            Event::DiskFull(false) => drop(self.full_stores.remove(&self.config.store)),
            Event::Synced { sequence, took_ns } => self.synced(now, sequence, took_ns),
            Event::Durable(sequence) => self.is_durable(now, sequence),
            Event::Evaluated(evaluated) => {
                let range = evaluated.range;
                let mut ctx = ctx!(self, now);
                if let Some(replica) = self.replicas.get_mut(&range) {
                    replica.evaluated(&mut ctx, evaluated);
                    self.after_event(now, range, Wake::Request);
                }
            }
            Event::EntriesRead(read) => {
                let range = read.range;
                if let Some(replica) = self.replicas.get_mut(&range) {
                    replica.backlog_read(now, read);
                    self.after_event(now, range, Wake::Message);
                }
            }
            Event::Installed(installed) => {
                let replica = self.replicas.get_mut(&installed.range);
                self.dirty.insert(installed.range);
                replica
                    .expect("it stays while it is installed")
                    .installed(installed);
            }
            Event::KeepLog {
                history_bytes,
                pinned_bytes,
            } => self.log.lock().keep_truncated(history_bytes, pinned_bytes),
            Event::Drain => self.leave(now),
            Event::Inspect(inspector) => inspector(self),
            Event::Hold(limit_ns, report) => self.hold(now, limit_ns, report),
            Event::Release(inspector) => {
                inspector(self);
                self.release(now);
            }
        }
    }

    fn snapshot_sent(&mut self, now: ClockReading, range: RangeId, to: ReplicaId, ok: bool) {
        let (event, status) = if ok {
            (SnapshotEvent::Sent, raft::SnapshotStatus::Finish)
        } else {
            (SnapshotEvent::SendFailed, raft::SnapshotStatus::Failure)
        };
        self.count_snapshot(event);
        if let Some(r) = self.replicas.get_mut(&range) {
            r.raw.store().snapshot_done(to);
            r.raw.report_snapshot(to.0, status);
            r.after_step(now);
            self.after_event(now, range, Wake::Message);
        }
    }

    /// Tells the leaders that their messages to `store` get lost.
    fn unreachable(&mut self, store: StoreId) {
        for (range, r) in &mut self.replicas {
            let peer = r.descriptor.as_ref().and_then(|d| d.replica_on(store));
            let peer = peer.map(|p| p.id);
            // A quiesced leader notices when it wakes.
            let leads = r.is_leader() && !r.is_quiesced();
            if let (true, Some(peer)) = (leads, peer) {
                r.raw.report_unreachable(peer.0);
                self.dirty.insert(*range);
            }
        }
    }

    fn request(&mut self, now: ClockReading, waiter: ReceivedRequest) {
        let range = waiter.request.range;
        self.taken.requests += 1;
        self.note_contact(range);
        let Some(replica) = self.replicas.get_mut(&range) else {
            let error = self.not_here(range);
            let reason = match &error {
                RequestError::EpochNotMatch { .. } => Refusal::Epoch,
                _ => Refusal::RangeNotFound,
            };
            self.shared.metrics.refused.of(reason).increment();
            return waiter.complete(Err(error));
        };
        replica.request(&mut ctx!(self, now), waiter);
        if !replica.merges.asked.is_empty() {
            self.attending.insert(range);
        }
        self.after_event(now, range, Wake::Request);
    }

    /// The first half of a round, up to the log write. Messages in `out` may leave at once. Returns
    /// whether [`sync`](Self::sync) must come before [`finish_round`](Self::finish_round).
    pub fn begin_round(&mut self, now: ClockReading, out: &mut Outbox) -> bool {
        assert!(!self.in_round, "a round within a round");
        self.tend_barrier(now);
        self.in_round = true;
        complete(&mut self.answers, out);
        let ticked = self.tick(now);
        // Once per round, not per clock reading: messages that waited in the mailbox carry old readings, except the
        // last.
        self.reckon_time(now);
        let began_ns = self.begin_measuring();
        self.drive_merges(now, ticked);
        self.make_way();
        self.wake_all_disturbed(now);
        out.envelopes.append(&mut self.outbox);
        out.offloaded.append(&mut self.offloaded);
        out.orphans.append(&mut self.orphans);

        let dirty: Vec<RangeId> = std::mem::take(&mut self.dirty).into_iter().collect();
        let mut ctx = ctx!(self, now);
        let mut round = RoundOutput {
            batch: WriteBatch::default(),
            marks: Vec::new(),
            written: WrittenKeys::default(),
            completions: Vec::new(),
            log: &self.log,
            out,
            must_sync: !self.after_sync.is_empty(),
            born: Vec::new(),
            noted: Vec::new(),
            tombstones: &self.tombstones,
            merged: &self.merged,
        };
        let mut taking_part = Vec::with_capacity(dirty.len());
        for range in dirty {
            let Some(r) = self.replicas.get_mut(&range) else {
                continue;
            };
            r.send_unheld(round.out);
            r.begin_to_serve(&ctx);
            r.take_in_ended(&mut ctx);
            r.take_turns(&mut ctx);
            for waiter in r.take_unblocked() {
                if let Some(waiter) = r.unless_out_of_memory(waiter) {
                    r.take_up(&mut ctx, waiter);
                }
            }
            if !r.merges.asked.is_empty() {
                round.noted.push(range);
            }
            if r.is_leader() {
                r.propose_due(&mut ctx, self.barrier.is_some());
                r.start_read_round(&mut ctx);
            }
            if r.begin_ready(&mut ctx, &mut round) {
                taking_part.push(range);
            } else {
                // A lagging replica's acknowledgement makes no Ready. Its next entries must not wait for a heartbeat.
                r.read_backlog(&mut ctx, round.log);
            }
        }
        let wrote = write_batch(&mut ctx, &mut round, &self.applying);
        self.staged_ns = lap(&mut self.stopwatch);
        ctx.traces.visible(began_ns, self.staged_ns);
        ctx.traces.staged(self.staged_ns);
        if wrote {
            observe(&ctx.metrics.write.apply, began_ns, self.staged_ns);
        }
        for range in &taking_part {
            let r = self
                .replicas
                .get_mut(range)
                .expect("no replica goes within a round");
            r.send_and_log(&mut ctx, &mut round);
        }
        let mut must_sync = std::mem::take(&mut self.wants_sync) || round.must_sync;
        self.born = round.born;
        self.noted = round.noted;
        if !self.unsynced.is_empty() && !self.is_plain(&taking_part) {
            // The syncs under way must finish first.
            must_sync = true;
        }
        self.durable = if must_sync {
            RoundDurability::Wanted
        } else {
            RoundDurability::Yes
        };
        if !taking_part.is_empty() {
            let groups = taking_part.len() as u64;
            self.shared.metrics.rounds.groups.observe(groups);
        }
        // The second half looks at these ranges again: it is cheap, and finds work that is left over.
        self.dirty.extend(taking_part);
        if self.log.lock().has_staged() {
            self.write_log();
        }
        must_sync
    }

    /// Makes the round's log write durable, and everything that other threads have not synced yet.
    /// Blocks. A failure ends the process: the kernel has dropped the pages, and a second sync
    /// would report success (failed-sync-is-fatal).
    pub fn sync(&mut self, now: ClockReading) {
        assert!(self.in_round, "sync outside a round");
        if self.durable != RoundDurability::Already && !bugs::active(Bug::ReplyBeforeSync) {
            self.sync_log();
        }
        self.durable = RoundDurability::Yes;
        for range in std::mem::take(&mut self.unsynced) {
            if let Some(r) = self.replicas.get_mut(&range) {
                r.persisted_in_round(now);
                self.dirty.insert(range);
            }
        }
    }

    /// Replaces [`sync`](Self::sync): returns a job for another thread. When it has succeeded,
    /// [`Event::Synced`] must follow; when it has failed, the process must end. `None` if this
    /// round must wait for the disk.
    pub fn sync_later(&mut self) -> Option<SyncJob> {
        assert_eq!(
            self.durable,
            RoundDurability::Wanted,
            "a sync that nobody waits for"
        );
        if !self.after_sync.is_empty() || !self.is_plain(&self.dirty) {
            return None;
        }
        let job = self.log.lock().sync_job();
        let Some(job) = job.unwrap_or_else(|e| crate::fatal("syncing the raft log", &e)) else {
            self.durable = RoundDurability::Already;
            return None;
        };
        self.durable = RoundDurability::Later(job.sequence);
        let staged_ns = self.staged_ns.take();
        self.staged_before.push_back((job.sequence, staged_ns));
        self.traces.syncs(job.sequence);
        Some(job)
    }

    fn is_plain<'a>(&self, taking_part: impl IntoIterator<Item = &'a RangeId>) -> bool {
        let mut replicas = taking_part
            .into_iter()
            .filter_map(|range| self.replicas.get(range));
        replicas.all(Replica::is_plain)
    }

    /// A job of [`sync_later`](Self::sync_later) has succeeded.
    fn synced(&mut self, now: ClockReading, sequence: u64, took_ns: u64) {
        let recorded = self.log.lock().synced(sequence);
        recorded.unwrap_or_else(|e| crate::fatal("truncating the raft log", &e));
        let metrics = &self.shared.metrics;
        metrics.syncs.increment();
        metrics.syncs_beside.increment();
        metrics.fsync.observe(took_ns);
        self.is_durable(now, sequence);
    }

    /// The log is durable up to `sequence`.
    fn is_durable(&mut self, now: ClockReading, sequence: u64) {
        self.measure_durable(now, sequence);
        let replicas = &mut self.replicas;
        let dirty = &mut self.dirty;
        self.unsynced.retain(|range| {
            let Some(r) = replicas.get_mut(range) else {
                return false;
            };
            r.persisted(now, sequence);
            dirty.insert(*range);
            r.has_unsynced()
        });
    }

    /// The second half: acknowledges durable entries, and applies what is committed by that.
    pub fn finish_round(&mut self, now: ClockReading, out: &mut Outbox) {
        assert!(self.in_round, "finish_round without begin_round");
        let durable = std::mem::replace(&mut self.durable, RoundDurability::Yes);
        assert!(
            !matches!(durable, RoundDurability::Wanted | RoundDurability::Already),
            "finish_round without sync"
        );
        let later = match durable {
            RoundDurability::Later(sequence) => Some(sequence),
            _ => None,
        };
        let mut ctx = ctx!(self, now);
        let mut round = RoundOutput {
            batch: WriteBatch::default(),
            marks: Vec::new(),
            written: WrittenKeys::default(),
            completions: Vec::new(),
            log: &self.log,
            out,
            must_sync: false,
            born: std::mem::take(&mut self.born),
            noted: std::mem::take(&mut self.noted),
            tombstones: &self.tombstones,
            merged: &self.merged,
        };
        let taking_part: Vec<RangeId> = self.dirty.iter().copied().collect();
        let began_ns = lap(&mut self.stopwatch);
        for range in &taking_part {
            if let Some(r) = self.replicas.get_mut(range) {
                if r.defer(&mut ctx, &mut round, later) {
                    self.unsynced.insert(*range);
                } else {
                    r.advance(&mut ctx, &mut round);
                }
            }
        }
        if write_batch(&mut ctx, &mut round, &self.applying) {
            let now_ns = lap(&mut self.stopwatch);
            observe(&ctx.metrics.write.apply, began_ns, now_ns);
            ctx.traces.visible(began_ns, now_ns);
        }
        for range in &taking_part {
            if let Some(r) = self.replicas.get_mut(range) {
                r.finish_ready(&mut ctx, &mut round);
                r.after_step(now);
                r.continue_handover(now);
                r.read_backlog(&mut ctx, round.log);
            }
        }
        let (born, noted) = (round.born, round.noted);
        complete(&mut self.answers, out);
        self.in_round = false;
        for descriptor in born {
            self.start_split_off(now, descriptor);
        }
        self.send_synced(now, out);
        self.tell_candidates(now, out);
        out.offloaded.append(&mut self.offloaded);
        self.traces.take_done(out);
        self.attend(noted);
        self.absorb_waiting(now);
        self.tend_barrier(now);
        let replicas = &self.replicas;
        self.dirty
            .retain(|r| replicas.get(r).is_some_and(|r| r.has_work()));
        self.latest = now;
    }

    /// Whether a round has work now, besides ticking.
    pub fn has_work(&self) -> bool {
        !self.dirty.is_empty()
            || !self.outbox.is_empty()
            || !self.after_sync.is_empty()
            || !self.offloaded.is_empty()
            || self.poked
    }

    /// Sends the messages that waited for this round's sync.
    fn send_synced(&mut self, now: ClockReading, out: &mut Outbox) {
        for (to, envelope) in std::mem::take(&mut self.after_sync) {
            if to == self.config.store {
                self.envelope(now, to, envelope, None);
            } else {
                out.envelopes.push((to, envelope));
            }
        }
    }

    /// Monotonic ns at which the next round is due, even if no event arrives.
    pub fn next_tick(&self) -> u64 {
        let barrier = self.barrier.as_ref().map(|it| it.due_ns());
        barrier.unwrap_or(u64::MAX).min(self.next_tick_ns)
    }

    /// Ticks never come in bursts: after a stall the next tick is a whole interval away.
    fn tick(&mut self, now: ClockReading) -> bool {
        if now.mono_ns < self.next_tick_ns {
            return false;
        }
        assert!(self.assignments.is_empty(), "a tick without all replicas");
        let next_tick_ns = now.mono_ns + self.config.tick_ms * 1_000_000;
        let tells = std::mem::replace(&mut self.next_tick_ns, next_tick_ns) / AT_WORK_NS
            < next_tick_ns / AT_WORK_NS;
        self.ticks += 1;
        self.traces.tick(now.mono_ns);
        self.follow_setting(now);
        self.tick_neighbours(now);
        self.quiesce_idle(now);
        let damage = self.engine.damage();
        let mut ctx = ctx!(self, now);
        for range in &self.awake {
            let Some(r) = self.replicas.get_mut(range).filter(|r| !r.is_installing()) else {
                continue;
            };
            let is_damaged = r.heed_damage(damage.as_ref());
            let config = &self.config;
            let timeout = quiesce::timeout(&self.neighbours, config, r.leader_store());
            r.tick(now, config, timeout, &mut || {
                config.scaled((self.draw)(*range))
            });
            if r.has_transactions() {
                let gateway = |attempt, since_ns| {
                    quiesce::gateway(&self.neighbours, &self.config, attempt, since_ns)
                };
                self.orphans
                    .extend(r.look_after_transactions(&mut ctx, &gateway));
            }
            let leaving = |store| quiesce::is_leaving(&self.neighbours, store);
            if r.is_leader() && (self.draining || r.must_hand_over()) {
                let is_unfit = |store| leaving(store) || self.full_stores.contains(&store);
                let successor = r.best_successor(&is_unfit);
                if let Some(to) = successor.or_else(|| r.best_successor(&leaving)) {
                    r.transfer_to(&mut ctx, to);
                }
            } else if r.is_leader() && is_damaged {
                r.offer_leadership(&mut ctx, &leaving);
            }
            // A leader with requests must renew its lease in time.
            if r.is_leader() || r.has_work() {
                self.dirty.insert(*range);
            }
        }
        if tells {
            self.replicas.values_mut().for_each(Replica::tell_at_work);
        }
        if self.ticks.is_multiple_of(PROGRESS_TICKS) {
            self.publish_progress();
        }
        if self.ticks.is_multiple_of(20) || self.config.is_in_memory {
            self.truncate_log(now);
        }
        if self.ticks.is_multiple_of(20) {
            self.ask_whether_members(now);
        }
        true
    }

    /// Takes the next step towards the cluster's election timeout.
    fn follow_setting(&mut self, now: ClockReading) {
        let timing = self.timeouts.next(self.config.timing, now.mono_ns);
        if std::mem::replace(&mut self.config.timing, timing) != timing {
            self.replicas
                .values_mut()
                .for_each(|it| it.ask_for_promise(now, &self.config));
        }
    }

    /// The store whose replicas the worker owns.
    pub fn store(&self) -> StoreId {
        self.config.store
    }

    /// State that other threads read.
    pub fn shared(&self) -> &Arc<StoreShared> {
        &self.shared
    }

    /// All replicas, those assigned to secondary workers included, by range id.
    pub fn groups(&self, now: ClockReading) -> Vec<ReplicaSummary> {
        let mut all = Vec::new();
        self.each_replica(|r| all.push(ReplicaSummary::new(r, r.descriptor.clone(), now)));
        all.sort_by_key(|group| group.range);
        all
    }

    /// Visits the same as [`groups`](Self::groups), but unsorted and without copies of the descriptors.
    pub fn each_group(
        &self,
        now: ClockReading,
        mut visit: impl FnMut(&ReplicaSummary<&RangeDescriptor>),
    ) {
        self.each_replica(|r| visit(&ReplicaSummary::new(r, r.descriptor.as_ref(), now)));
    }

    fn each_replica(&self, mut visit: impl FnMut(&Replica)) {
        self.replicas.values().for_each(&mut visit);
        for secondary in self.assignments.workers() {
            secondary.replicas.values().for_each(&mut visit);
        }
    }

    /// Whether this worker has a replica of `range` that meets the condition.
    fn is_replica(&self, range: RangeId, condition: impl FnOnce(&Replica) -> bool) -> bool {
        self.replicas.get(&range).is_some_and(condition)
    }

    /// Number of ranges led.
    pub fn leader_count(&self) -> usize {
        self.replicas.values().filter(|r| r.is_leader()).count()
    }

    /// A hash over a range's bounds, applied index and records. Replicas that have applied the same
    /// entries have the same hash. `None` if this store has no initialised replica.
    pub fn state_hash(&self, range: RangeId) -> Option<u64> {
        let Some(r) = self.replicas.get(&range) else {
            return self.assignments.workers().find_map(|w| w.state_hash(range));
        };
        let d = r.descriptor.as_ref()?;
        let mut hash = crc32fast::Hasher::new();
        hash.update(&d.encode());
        hash.update(&r.merging().map_or_default(MergeRole::encode));
        let mut low = 0xcbf2_9ce4_8422_2325u64 ^ r.applied.index;
        for (start, end) in crate::meta::spans(d).all() {
            self.engine.scan(&start, &end, &mut |k, v| {
                for part in [k, v] {
                    hash.update(&(part.len() as u64).to_be_bytes());
                    hash.update(part);
                    low = (low ^ part.len() as u64).wrapping_mul(0x100_0000_01b3);
                }
                std::ops::ControlFlow::Continue(())
            });
        }
        Some(u64::from(hash.finalize()) << 32 | low & 0xffff_ffff)
    }

    /// Asserts the invariants of the worker and of each replica.
    pub fn check_invariants(&self) {
        self.check_replicas();
        self.check_bounds();
    }

    /// Asserts the invariants that any event could break.
    pub fn check_replicas(&self) {
        for (range, r) in &self.replicas {
            assert!(
                !r.has_unsynced() || self.unsynced.contains(range),
                "range {range}: nobody tells it of its syncs"
            );
            assert_eq!(*range, r.range);
            r.check_invariants();
            // ids-never-reused
            if let Some(t) = self.tombstones.get(range) {
                let planted = bugs::active(Bug::RemovedReplicaVotes);
                assert!(
                    planted || t.replica < r.id,
                    "range {range}: replica {} lives below its tombstone {}",
                    r.id,
                    t.replica
                );
            }
        }
        self.check_quiescence();
    }

    /// Asserts the invariants of the ranges' bounds, those of the secondary workers' replicas included.
    pub fn check_bounds(&self) {
        let mut bounds: Vec<RangeDescriptor> = Vec::new();
        self.each_replica(|r| bounds.extend(r.descriptor.clone()));
        for RangeDescriptor { id, start, .. } in &bounds {
            assert_eq!(
                self.evaluators.lock_key(start),
                &start[..],
                "range {id} begins among records that belong together"
            );
        }
        // ranges-never-overlap (I2)
        bounds.sort_by(|a, b| a.start.cmp(&b.start));
        for [a, b] in bounds.array_windows() {
            assert!(!a.overlaps(b), "ranges overlap on a store: {a:?} and {b:?}");
        }
    }
}

/// Step 5: makes applied state visible, then releases the replies that waited for it
/// (applied-before-acknowledged, E7). Returns whether there was anything to write.
fn write_batch(
    ctx: &mut ReplicaContext<'_>,
    round: &mut RoundOutput<'_>,
    applying: &Mutex<()>,
) -> bool {
    let wrote = !round.batch.is_empty();
    if wrote {
        let alone = applying.lock();
        let write = || {
            ctx.journals.during(&round.batch, ctx.evaluators, || {
                ctx.observer.write(&**ctx.engine, &round.batch)
            })
        };
        ctx.marks.during(&mut round.marks, write);
        drop(alone);
        round.batch = WriteBatch::default();
    }
    if let Some(notices) = ctx.notices.filter(|_| !round.written.is_empty()) {
        let written = std::mem::take(&mut round.written).finish();
        round
            .completions
            .push((notices.sink(), notices::WRITTEN, Ok(written)));
    }
    complete(&mut round.completions, round.out);
    wrote
}

/// Deposits all replies, then wakes the receivers: each once, not for every reply.
fn complete(completions: &mut Completions, out: &mut Outbox) {
    let mut sinks = Vec::with_capacity(completions.len());
    for (sink, token, response) in completions.drain(..) {
        sink.deposit(token, response);
        sinks.push(sink);
    }
    match &mut out.to_nudge {
        Some(later) => later.append(&mut sinks),
        None => sinks.iter().for_each(|sink| sink.nudge()),
    }
}
