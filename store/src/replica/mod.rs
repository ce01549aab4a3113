//! One replica of one range: a raft group member, and, while it leads, the evaluator's pending writes.
//!
//! The replica decides. The worker that owns it ([`crate::worker`]) moves its messages, log writes and state writes.
//! Files: [`evaluate`] (requests), [`slow_evaluation`] (slow requests), [`txn`] (transactions across ranges),
//! `lock_table` (who waits for whom), `outcomes` (what became of earlier writes), [`reads`] (ReadIndex and lease),
//! [`apply`] (committed entries), [`ready`] (raft's Ready, step by step), [`quiesce`] (groups without work), `election`
//! (which replica campaigns next), [`catch_up`] (what others missed), `check` (comparison with the other replicas).
//!
//! Invariants:
//! - applied ≤ committed ≤ last index; none of them goes back while the process lives;
//! - the pending writes and the pending replies are empty unless this replica leads;
//! - a pending reply's index lies in (applied, last index + 1].

pub mod apply;
mod blocked_requests;
pub mod catch_up;
mod clear;
mod consistency_check;
pub mod copy_mark;
mod election;
pub mod evaluate;
mod follower_reads;
mod heartbeat;
pub mod install;
mod large_write;
mod lease_promise;
mod lock_table;
mod logical_clock;
mod pending_chunks;
mod progress;
pub mod quiesce;
pub mod read_write_set;
pub mod reads;
pub mod ready;
mod request_streams;
pub mod slow_evaluation;
pub mod txn;
mod write_outcomes;

use crate::admin::merge::{MergeDriver, MergeState};
use crate::config::Config;
use crate::consistent_read::SeqlockTable;
use crate::engine::StateEngine;
use crate::event::{ClockReading, OffloadedWork};
use crate::meta::ApplyState;
use crate::metrics::{MessageDrop, Metrics, Refusal, Role};
use crate::notices::{WriteAuthors, WriteNotifier};
use crate::pending_writes::PendingWrites;
use crate::raft_storage::RaftStorage;
use crate::shared::SharedRangeState;
use crate::trace::RequestTraces;
use crate::watch::WatchTable;
use crate::worker::Evaluators;
use crate::write_observer::WriteObserverSlot;
use blocked_requests::BlockedRequests;
use bytes::Bytes;
use election::ElectionState;
use large_write::CommittedChunks;
use lease_promise::LeasePromises;
use lock_table::LockTable;
use logical_clock::LogicalClock;
use quiesce::QuiesceState;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{RawNode, StateRole};
use rangekv_proto::{
    ClusterVersion, Epoch, LeaderHint, RangeDescriptor, RangeId, RejectedStreams, ReplicaId,
    ReplySink, Request, RequestBody, RequestError, Response, StoreId, WriteId,
};
use ready::{ReadyInProgress, SyncWaiters};
use slow_evaluation::SlowWork;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use txn::LeaderTxnState;
use write_outcomes::{FencedWrites, WriteOutcomes};

pub(crate) use lock_table::NEW;

/// The context by which raft-rs marks a vote request that the leader asked for.
pub(crate) const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";

/// A request and the receiver of its response.
pub struct ReceivedRequest {
    /// What is asked, of which range, and at which epoch.
    pub request: Request,
    /// Receives the response.
    pub sink: Arc<dyn ReplySink>,
    /// Identifies the request to `sink`.
    pub token: u64,
    /// Its place among the requests that wait for lock keys of the range; [`u64::MAX`] = it has not waited yet.
    pub place: u64,
}

impl ReceivedRequest {
    /// Sends the response.
    pub fn complete(self, response: Response) {
        self.sink.complete(self.token, response);
    }

    /// The id of a named write.
    fn write_id(&self) -> Option<WriteId> {
        match self.request.body {
            RequestBody::Write { id, .. } => Some(id),
            _ => None,
        }
    }
}

/// A reply that waits for an entry to be applied.
pub struct PendingReply {
    index: u64,
    /// Whether the entry carries writes of this request, so that losing it leaves the outcome unknown.
    writes: bool,
    /// The id under which the entry names these writes.
    write: Option<WriteId>,
    reply: Bytes,
    sink: Arc<dyn ReplySink>,
    token: u64,
}

/// Replies released by this round, to be sent once the state is written.
pub type Completions = Vec<(Arc<dyn ReplySink>, u64, Response)>;

/// A ReadIndex round that is under way, or confirmed and waiting for its index to be applied.
pub struct ReadIndexRound {
    context: Vec<u8>,
    sent_ns: u64,
    index: Option<u64>,
    /// No answer has come for long. The next round of the worker gives it up.
    late: bool,
    /// The newest entry that its answers saw. It must be applied first.
    seen: u64,
    reads: Vec<WaitingRead>,
}

/// A read that waits for a ReadIndex round.
pub(crate) struct WaitingRead {
    waiter: ReceivedRequest,
    /// The reply, evaluated on arrival, and the newest entry that it saw. `None`: the request is
    /// admitted again.
    answer: Option<(Bytes, u64)>,
}

/// A proposed entry that is not yet applied.
struct InflightProposal {
    index: u64,
    /// When its messages were created, monotonic ns.
    sent_ns: u64,
    /// When it was durable here, monotonic ns; `None` = not yet.
    durable_ns: Option<u64>,
}

/// State that only a leader has.
#[derive(Default)]
pub struct LeaderState {
    /// The term in which this replica leads.
    pub term: u64,
    /// An entry of this term is applied (own-entry-first, E1).
    pub(crate) has_own_entry: bool,
    /// The range's locks are known as well (table-equals-span): evaluation and leases may begin.
    pub ready: bool,
    logical_clock: LogicalClock,
    /// A lease that begins when the replica is ready counts from this time, monotonic ns; 0 = there is none.
    lease_from_ns: u64,
    /// A MsgTimeoutNow may be under way: this replica gets no more lease in this term.
    pub lease_forbidden: bool,
    /// The next leader, which takes over when all proposed entries are applied, and the time at
    /// which that is given up, monotonic ns.
    handover: Option<(ReplicaId, u64)>,
    /// Index of the newest entry proposed in this term; 0 = none.
    proposed: u64,
    /// Entries of this term that are not applied.
    sends: VecDeque<InflightProposal>,
    /// Reads that wait for the next ReadIndex round.
    reads: Vec<WaitingRead>,
    rounds: VecDeque<ReadIndexRound>,
    /// Time of the last request, monotonic ns. An idle leader does not renew its lease.
    active_ns: u64,
    /// Decides which ticks need heartbeats.
    beat: heartbeat::HeartbeatTimer,
    reads_seen: u64,
    follower_demand: follower_reads::FollowerDemand,
    /// The merge in which this range absorbs its neighbour.
    pub(crate) merge: Option<MergeDriver>,
    /// Remembers writes to watched keys.
    memory: WatchTable,
    /// Slow evaluations.
    slow: SlowWork,
    /// Which lock keys are held, and who waits for them.
    table: LockTable<ReceivedRequest>,
    /// Requests that wait for earlier ones of their connections.
    request_streams: request_streams::RequestStreams,
    /// Transactions that have a participant in this range.
    txns: LeaderTxnState,
    /// Requests that wait until a lock key is written.
    parked: BlockedRequests,
    /// Who has written what, while somebody wants to know of written lock keys.
    authors: WriteAuthors,
    /// Truncated entries that are being read for replicas that lag.
    backlog_reads: catch_up::CatchUpReads,
    /// Replicas that get a snapshot, or the entries behind one.
    log_pins: catch_up::LogPins,
    /// Writes that this leader has said to be absent.
    refused: FencedWrites,
}

/// Everything that a replica needs from its worker while it handles an event.
pub struct ReplicaContext<'a> {
    /// Current time.
    pub now: ClockReading,
    /// The time by a majority's clocks, ms since the Unix epoch.
    pub time_ms: u64,
    /// The latest time that may be true, in the same unit.
    pub time_max_ms: u64,
    /// Settings.
    pub config: &'a Config,
    /// What is applied.
    pub engine: &'a Arc<dyn StateEngine>,
    /// The data models.
    pub evaluators: &'a Evaluators,
    /// Counters.
    pub metrics: &'a Metrics,
    /// Stores whose disks are almost full.
    pub full_stores: &'a BTreeSet<StoreId>,
    /// The cluster's version: the formats that all nodes understand.
    pub cluster: ClusterVersion,
    /// Source of unique numbers: read contexts, seeds.
    pub counter: &'a mut u64,
    /// Replies that may leave at once.
    pub answers: &'a mut Completions,
    /// Marks of lock keys, for readers on other threads.
    pub marks: &'a Arc<SeqlockTable>,
    /// Sees the writes that replicas apply.
    pub observer: &'a WriteObserverSlot,
    /// Takes the states that are pinned for checksums.
    pub checksums: &'a crate::checksum::ChecksumSnapshots,
    /// The spans whose written lock keys somebody follows.
    pub journals: &'a crate::journal::KeyJournals,
    /// Work for other threads.
    pub offloaded: &'a mut Vec<OffloadedWork>,
    /// Traced requests.
    pub traces: &'a mut RequestTraces,
    /// Who wants to know of writes.
    pub notices: Option<&'a WriteNotifier>,
}

impl ReplicaContext<'_> {
    /// What evaluations have to note.
    fn subscriptions(&self) -> u32 {
        self.notices.map_or(0, WriteNotifier::subscriptions)
    }

    fn wants_lock_keys(&self) -> bool {
        self.notices.is_some_and(WriteNotifier::wants_lock_keys)
    }

    fn next(&mut self) -> u64 {
        *self.counter += 1;
        *self.counter
    }
}

/// One store's replica of a range: a member of its Raft group, which evaluates requests while it leads.
pub struct Replica {
    /// The range of which this is a copy.
    pub range: RangeId,
    /// The raft peer id.
    pub id: ReplicaId,
    store: StoreId,
    /// The raft state machine.
    pub raw: RawNode<RaftStorage>,
    /// `None` while uninitialised: created by a message, waiting for a snapshot or a split.
    pub descriptor: Option<RangeDescriptor>,
    /// Applied state, including entries whose batch this round has yet to write.
    pub applied: ApplyState,
    /// The applied index that would survive a crash, as last seen.
    pub durable_applied: u64,
    /// An administrator asked for the log to be truncated, however short it is.
    pub compact_wanted: bool,
    /// The latest time at which this range has written, ms since the Unix epoch. It numbers versions and the entries
    /// of streams (clock-covers-writes), and expires nothing (time-decided-once, E10).
    clock_ms: u64,
    in_ready: Option<ReadyInProgress>,
    cell: Arc<SharedRangeState>,
    metrics: Arc<Metrics>,
    pending_writes: PendingWrites,
    pending: VecDeque<PendingReply>,
    /// The applied index and the last one, when clients were last [told to wait](Self::tell_at_work).
    told_at: (u64, u64),
    waiting: VecDeque<ReceivedRequest>,
    /// Request streams of which a request has not fitted into a queue. Their earlier requests may still wait there.
    overflowed: RejectedStreams,
    /// Index of a proposed split or step of a merge. Nothing is proposed until it is applied
    /// (nothing-behind-a-split, E3).
    barrier: Option<u64>,
    lead: Option<LeaderState>,
    /// Stores of replicas, from the descriptor and from messages received.
    peers: BTreeMap<ReplicaId, StoreId>,
    /// What waits for syncs of the raft log.
    syncing: SyncWaiters,
    arrival: Option<install::InstallStage>,
    /// Ranges that were split off most recently, for clients that still route by the old bounds.
    split_off: VecDeque<RangeDescriptor>,
    /// Committed entries that wait, because the first of them is the commit of a merge whose other
    /// range must catch up, or because a large write is being written.
    unapplied: VecDeque<Entry>,
    /// Chunks of a large write.
    collected: CommittedChunks,
    /// This range's role in merges.
    pub(crate) merges: MergeState,
    outcomes: WriteOutcomes,
    /// Role, term and leader, as last seen by [`after_step`](Self::after_step).
    known: (StateRole, u64, u64),
    /// When a leader last sent a message, monotonic ns.
    pub(crate) last_contact_ns: u64,
    /// While uninitialised: the newest `conf_version` at which a member sent this replica a message.
    member_at: u64,
    promises: LeasePromises,
    campaign: ElectionState,
    sleep: QuiesceState,
    check: consistency_check::ConsistencyCheckState,
}

impl Replica {
    /// Creates a replica over the log and state that recovery, a message, or initialisation found.
    #[allow(clippy::too_many_arguments)]
    pub fn new(
        range: RangeId,
        id: ReplicaId,
        storage: RaftStorage,
        descriptor: Option<RangeDescriptor>,
        cell: Arc<SharedRangeState>,
        metrics: Arc<Metrics>,
        config: &Config,
        election_ticks: usize,
        now: ClockReading,
    ) -> Self {
        let applied = storage.applied;
        let raft_config = config.raft(id, applied.index);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw =
            RawNode::new(&raft_config, storage, &logger).expect("the raft configuration is valid");
        let known = (raw.raft.state, raw.raft.term, raw.raft.leader_id);
        let mut replica = Replica {
            range,
            id,
            store: config.store,
            raw,
            descriptor: None,
            applied,
            durable_applied: 0,
            compact_wanted: false,
            clock_ms: applied.clock_ms,
            in_ready: None,
            cell,
            metrics,
            pending_writes: PendingWrites::default(),
            pending: VecDeque::new(),
            told_at: (0, 0),
            waiting: VecDeque::new(),
            overflowed: RejectedStreams::default(),
            barrier: None,
            lead: None,
            peers: BTreeMap::new(),
            syncing: SyncWaiters::default(),
            arrival: None,
            split_off: VecDeque::new(),
            unapplied: VecDeque::new(),
            collected: CommittedChunks::default(),
            merges: MergeState::default(),
            outcomes: WriteOutcomes::after(applied.term, now.mono_ns),
            known,
            last_contact_ns: now.mono_ns,
            member_at: 0,
            promises: LeasePromises::new(config),
            campaign: ElectionState::after(election_ticks),
            sleep: QuiesceState::default(),
            check: consistency_check::ConsistencyCheckState::default(),
        };
        if let Some(d) = descriptor {
            replica.set_descriptor(d);
        }
        replica
    }

    /// Adopts a descriptor: in memory, in raft's storage, and for local readers.
    pub fn set_descriptor(&mut self, d: RangeDescriptor) {
        if let Some(old) = &self.descriptor {
            assert!(
                d.epoch.conf_version >= old.epoch.conf_version
                    && d.epoch.version >= old.epoch.version,
                "epoch regression {:?} → {:?}",
                old.epoch,
                d.epoch
            );
        }
        for r in &d.replicas {
            self.peers.insert(r.id, r.store);
        }
        self.raw.mut_store().set_descriptor(d.clone());
        self.descriptor = Some(d);
        self.publish_route();
    }

    /// The descriptor of a replica that leads or applies entries. Only an initialised one does either.
    pub(crate) fn expect_descriptor(&self) -> &RangeDescriptor {
        self.descriptor.as_ref().expect("it is initialised")
    }

    /// The published cell.
    pub fn cell(&self) -> &Arc<SharedRangeState> {
        &self.cell
    }

    /// Whether this replica leads.
    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// The leader's state; `None` unless this replica leads.
    pub fn lead(&self) -> Option<&LeaderState> {
        self.lead.as_ref()
    }

    /// Like [`lead`](Self::lead), mutable.
    pub(crate) fn lead_mut(&mut self) -> Option<&mut LeaderState> {
        self.lead.as_mut()
    }

    /// The store that this replica lives on.
    pub fn store(&self) -> StoreId {
        self.store
    }

    /// Committed entries that wait to be applied.
    pub(crate) fn unapplied(&self) -> &VecDeque<Entry> {
        &self.unapplied
    }

    /// Whether committed entries are not applied. A crash may have undone part of what this replica had applied. It must
    /// replay those splits and merges before its state is replaced or deleted, or the ranges that they created here
    /// would be lost (replayed-before-destroyed).
    pub(crate) fn has_to_replay(&self) -> bool {
        self.applied.index < self.raw.raft.raft_log.committed
    }

    /// Whether a secondary worker can do all that this replica has yet to do (assignments-are-plain).
    pub(crate) fn may_be_assigned(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let stored = self.raw.store().entries_after(self.applied.index);
        let leads_plainly = |lead: &LeaderState| {
            let mut held = lead.rounds.iter().flat_map(|r| &r.reads).chain(&lead.reads);
            !self.blocked() && !lead.slow.has_changes() && held.all(|held| held.answer.is_some())
        };
        self.descriptor.is_some()
            && self.raw.raft.leader_id != raft::INVALID_ID
            && self.lead.as_ref().is_none_or(leads_plainly)
            && self.waiting.is_empty()
            && self.syncing.held.is_empty()
            && !(self.syncing.first || self.is_quiesced() || self.is_pinned())
            && stored
                .chain(log.unstable_entries())
                .all(crate::payload::is_plain)
    }

    /// Raises the range's clock to at least `clock_ms`.
    pub(crate) fn raise_clock(&mut self, clock_ms: u64) {
        self.applied.clock_ms = self.applied.clock_ms.max(clock_ms);
        self.clock_ms = self.clock_ms.max(clock_ms);
    }

    /// Refuses all waiting requests with `error`, because the range is gone.
    pub(crate) fn refuse_waiting(&mut self, error: &RequestError) {
        for w in self.waiting.drain(..) {
            w.complete(Err(error.clone()));
        }
    }

    /// The leader, as far as this replica knows.
    pub fn leader_hint(&self) -> Option<LeaderHint> {
        let id = ReplicaId(self.raw.raft.leader_id);
        let store = if id == self.id {
            self.store
        } else {
            *self.peers.get(&id)?
        };
        Some(LeaderHint {
            store,
            term: self.raw.raft.term,
        })
    }

    /// The store of a replica, if known.
    pub fn store_of(&self, replica: ReplicaId) -> Option<StoreId> {
        self.peers.get(&replica).copied()
    }

    /// The epoch of the descriptor. Without a descriptor: the newest `conf_version` at which this
    /// replica is known to have been a member, so that a member can tell it when it no longer is one.
    pub fn epoch(&self) -> Epoch {
        match &self.descriptor {
            Some(d) => d.epoch,
            None => Epoch {
                conf_version: self.member_at,
                version: 0,
            },
        }
    }

    /// Notes a message from a member at `conf_version`.
    pub fn seen_as_member(&mut self, conf_version: u64) {
        self.member_at = self.member_at.max(conf_version);
    }

    /// A transfer of the leadership that waits for proposed entries; see
    /// [`continue_handover`](Self::continue_handover).
    pub(crate) fn handover(&self) -> Option<(ReplicaId, u64)> {
        self.lead.as_ref()?.handover
    }

    pub(crate) fn hand_over_to(&mut self, target: ReplicaId, until_ns: u64) {
        if let Some(lead) = self.lead.as_mut() {
            lead.handover = Some((target, until_ns));
        }
    }

    pub(crate) fn end_handover(&mut self) {
        if let Some(lead) = self.lead.as_mut() {
            lead.handover = None;
        }
    }

    /// The other members. While uninitialised: all replicas that have sent messages.
    pub fn others(&self) -> Vec<(ReplicaId, StoreId)> {
        let all: Vec<(ReplicaId, StoreId)> = match &self.descriptor {
            Some(d) => d.replicas.iter().map(|r| (r.id, r.store)).collect(),
            None => self.peers.iter().map(|(id, store)| (*id, *store)).collect(),
        };
        all.into_iter().filter(|(id, _)| *id != self.id).collect()
    }

    /// Remembers the store of a replica that has sent a message.
    pub fn learn_peer(&mut self, replica: ReplicaId, store: StoreId) {
        self.peers.entry(replica).or_insert(store);
    }

    fn publish_route(&self) {
        if let Some(d) = &self.descriptor {
            self.cell.set_route(d, self.leader_hint());
        }
    }

    /// Remembers a range that was split off.
    pub(crate) fn remember_split(&mut self, right: RangeDescriptor) {
        const REMEMBERED: usize = 4;
        self.split_off.push_front(right);
        self.split_off.truncate(REMEMBERED);
    }

    fn epoch_error(&self, descriptor: &RangeDescriptor) -> RequestError {
        let current = std::iter::once(descriptor)
            .chain(&self.split_off)
            .cloned()
            .collect();
        RequestError::EpochNotMatch { current }
    }

    /// Refuses a request, and counts the reason.
    fn refuse(&self, waiter: ReceivedRequest, reason: Refusal, error: RequestError) {
        self.metrics.refused.of(reason).increment();
        waiter.complete(Err(error));
    }

    /// The error for a request that Raft has not taken, without a hint to a leader.
    pub(crate) fn no_leader(&self) -> RequestError {
        RequestError::NotLeader {
            range: self.range,
            leader: None,
        }
    }

    fn not_leader(&self) -> RequestError {
        let leader = self
            .leader_hint()
            .filter(|h| h.store != self.store || self.is_leader())
            .or_else(|| self.successor_hint());
        RequestError::NotLeader {
            range: self.range,
            leader,
        }
    }

    /// The next leader after a transfer, while no replica leads yet. Requests may go there at once,
    /// in its term. It lets them wait until its election is decided ([`campaigns`](Self::campaigns)).
    fn successor_hint(&self) -> Option<LeaderHint> {
        let raft = &self.raw.raft;
        let (term, id) = self.campaign.successor?;
        let current = (raft.term, raft.vote, raft.leader_id) == (term, id.0, raft::INVALID_ID);
        let store = self.store_of(id).filter(|_| current)?;
        Some(LeaderHint { store, term })
    }

    /// Whether this replica is a candidate in its own term, or was told to campaign first, as after
    /// a split. Requests then wait for the outcome. A replica that names this one as the next
    /// leader has voted for it in that term. So no request arrives before this replica is a
    /// candidate, and none is refused that a later request of its connection could overtake.
    fn campaigns(&self) -> bool {
        match self.raw.raft.state {
            StateRole::Candidate => true,
            StateRole::PreCandidate => self.campaign.is_first,
            _ => false,
        }
    }

    /// Refuses the waiting requests if the election that they waited for is lost, or must be repeated.
    fn refuse_unelected(&mut self) {
        if self.lead.is_none() && !self.campaigns() && !self.waiting.is_empty() {
            let error = self.not_leader();
            let refused = self.metrics.refused.of(Refusal::NotLeader);
            refused.add(self.waiting.len() as u64);
            self.refuse_waiting(&error);
        }
    }

    /// Hands a message to raft. Messages that raft refuses (a response from an unknown peer) are dropped.
    pub fn step(&mut self, now: ClockReading, message: Message) {
        let (kind, from, term) = (message.get_msg_type(), message.from, message.term);
        let promise = message.priority;
        if kind == MessageType::MsgRequestVote && message.context[..] == *CAMPAIGN_TRANSFER {
            self.campaign.successor = Some((term, ReplicaId(from)));
        }
        self.heed_rebuilds(now, &message);
        if let Err(e) = self.raw.step(message) {
            let drops = &self.metrics.messages_dropped;
            drops.of(MessageDrop::Raft).increment();
            tracing::debug!(range = self.range.0, ?kind, %e, "raft dropped a message");
        }
        let campaigns = matches!(
            self.raw.raft.state,
            StateRole::Candidate | StateRole::Leader
        );
        if kind == MessageType::MsgTimeoutNow && campaigns {
            self.note_campaign(now);
        }
        if matches!(
            kind,
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        ) {
            self.last_contact_ns = now.mono_ns;
            if (self.raw.raft.term, self.raw.raft.leader_id) == (term, from) {
                self.promises.give(now, promise);
            }
        }
        self.after_step(now);
    }

    /// One raft tick. The leader is taken for lost after `timeout` ticks. `draw` gives a random election timeout for a replica that has lost its leader
    /// (see `election`). A replica does not campaign during its promise to a leader.
    pub fn tick(
        &mut self,
        now: ClockReading,
        config: &Config,
        timeout: usize,
        draw: &mut dyn FnMut() -> usize,
    ) {
        assert!(
            !self.sleep.quiesced,
            "range {}: quiesced, and ticked",
            self.range
        );
        self.sleep.awake_ticks += 1;
        self.continue_handover(now);
        if self.is_leader() {
            self.tick_leader(config);
        } else {
            self.tick_follower(now, config, timeout, draw);
        }
        self.after_step(now);
    }

    /// Begins an election at once. It should succeed, so requests wait for its outcome.
    pub fn campaign(&mut self, now: ClockReading) {
        self.campaign.is_first = true;
        if self.raw.campaign().is_ok() {
            self.note_campaign(now);
            self.after_step(now);
        }
    }

    /// Counts an election that this replica has begun.
    pub fn note_campaign(&mut self, now: ClockReading) {
        self.metrics.elections_started.increment();
        self.campaign.since_ns.get_or_insert(now.mono_ns);
    }

    /// Handles a change of role, term or leader. Called after everything that may cause one, before
    /// anything else is evaluated or sent.
    pub fn after_step(&mut self, now: ClockReading) {
        let raft = &self.raw.raft;
        let is = (raft.state, raft.term, raft.leader_id);
        if is == self.known {
            return;
        }
        let was = std::mem::replace(&mut self.known, is);
        self.stop_rebuild();
        if is.0 != was.0 {
            let role = match is.0 {
                StateRole::Follower => Role::Follower,
                StateRole::PreCandidate => Role::PreCandidate,
                StateRole::Candidate => Role::Candidate,
                StateRole::Leader => Role::Leader,
            };
            self.metrics.roles.of(role).increment();
        }
        if is.1 != was.1 && is.0 == StateRole::Follower {
            self.campaign.turn.in_ticks = None;
        }
        if matches!(is.0, StateRole::Follower | StateRole::Leader) {
            self.campaign.is_first = false;
        }
        if is.0 == StateRole::Follower && is.2 != raft::INVALID_ID {
            self.campaign.since_ns = None;
        }
        let lost = was.0 == StateRole::Leader && (is.0 != StateRole::Leader || is.1 != was.1);
        if lost {
            self.step_down();
        } else if is.0 != StateRole::Leader {
            self.refuse_unelected();
        }
        match is.0 {
            StateRole::Leader if was.0 != StateRole::Leader || lost => {
                let (group, node) = (self.range.0, self.store);
                tracing::info!(group, term = is.1, %node, "becoming leader");
                self.metrics
                    .activity
                    .note(self.range, self.campaign.change());
                assert!(
                    // pending-writes-complete (E2)
                    self.pending_writes.is_empty() && self.pending.is_empty(),
                    "a new leader starts from nothing"
                );
                self.cell.close_window();
                self.lead = Some(LeaderState {
                    term: is.1,
                    active_ns: now.mono_ns,
                    ..LeaderState::default()
                });
            }
            StateRole::PreCandidate if was.0 != StateRole::PreCandidate => {
                let (group, node) = (self.range.0, self.store);
                tracing::info!(group, term = is.1, %node, "starting election");
            }
            _ => {}
        }
        self.publish_route();
    }

    /// The leadership is lost. The lease ends first (lease-ends-first, I8). Then every request gets
    /// an answer. Proposed entries may still commit, so their outcome is unknown, and they are not
    /// proposed again (pending-until-applied, E5).
    fn step_down(&mut self) {
        self.cell.clear_lease();
        self.pending_writes.clear();
        self.barrier = None;
        self.raw.store().forget_snapshots();
        let (term, proposed) = self.lead.as_ref().map_or((0, 0), |l| (l.term, l.proposed));
        let (group, node) = (self.range.0, self.store);
        tracing::info!(group, term, %node, "no longer leader");
        let error = self.not_leader();
        let refused = &self.metrics.refused;
        let unknown = RequestError::OutcomeUnknown(format!(
            "range {} lost its leader while the write was being replicated",
            self.range
        ));
        for p in self.pending.drain(..) {
            let response = if p.writes && p.index <= proposed {
                refused.of(Refusal::OutcomeUnknown).increment();
                Err(unknown.clone())
            } else {
                refused.of(Refusal::LeadershipLost).increment();
                Err(error.clone())
            };
            p.sink.complete(p.token, response);
        }
        let mut waiters: Vec<ReceivedRequest> = self.waiting.drain(..).collect();
        waiters.extend(self.merges.asked.drain(..).map(|(waiter, _)| waiter));
        if let Some(mut lead) = self.lead.take() {
            if let Some(drive) = lead.merge.take() {
                drive.abandon(self.range);
            }
            for large in lead.slow.large.drain(..) {
                if large.is_proposed() {
                    refused.of(Refusal::OutcomeUnknown).increment();
                    large.waiter.complete(Err(unknown.clone()));
                } else {
                    waiters.push(large.waiter);
                }
            }
            waiters.extend(lead.slow.into_waiters());
            waiters.extend(lead.table.into_requests());
            waiters.extend(lead.request_streams.into_waiters());
            waiters.extend(lead.parked.into_waiters());
            let rounds = lead.rounds.into_iter().flat_map(|r| r.reads);
            waiters.extend(rounds.chain(lead.reads).map(|held| held.waiter));
        }
        let lost = refused.of(Refusal::LeadershipLost);
        lost.add(waiters.len() as u64);
        for w in waiters {
            w.complete(Err(error.clone()));
        }
    }

    /// The replica is being destroyed: refuses all requests that still wait.
    pub fn abandon(&mut self) {
        if self.lead.is_some() {
            self.step_down();
        }
        self.refuse_waiting(&self.no_leader());
    }

    /// Asserts the invariants that hold between rounds. Cheap enough for every event of a simulation.
    pub fn check_invariants(&self) {
        let (range, log) = (self.range, &self.raw.raft.raft_log);
        let (applied, committed, last) = (self.applied.index, log.committed, log.last_index());
        assert!(
            applied <= committed,
            "range {range}: applied {applied} > committed {committed}"
        );
        assert!(
            committed <= last,
            "range {range}: committed {committed} > last {last}"
        );
        // durable-before-truncated (I4)
        assert!(
            self.raw.store().truncated().0 <= applied,
            "range {range}: log compacted to {} beyond applied {applied}",
            self.raw.store().truncated().0
        );
        // pending-until-applied (E5)
        if self.lead.is_none() {
            assert!(
                self.pending_writes.is_empty(),
                "range {range}: pending writes without leadership"
            );
            assert!(
                self.pending.is_empty(),
                "range {range}: pending replies without leadership"
            );
            assert!(
                self.waiting.is_empty() || self.campaigns(),
                "range {range}: requests wait for nothing"
            );
        }
        if let Some(p) = self.pending.front() {
            assert!(
                p.index > applied,
                "range {range}: reply for applied entry {} kept",
                p.index
            );
        }
        if let Some(p) = self.pending.back() {
            assert!(
                p.index <= last + 1,
                "range {range}: reply waits for entry {} beyond {last}",
                p.index
            );
        }
        // pending-until-applied (E5)
        if let Some(min) = self.pending_writes.min_index() {
            assert!(
                min > applied,
                "range {range}: pending write of applied entry {min}"
            );
        }
        self.check_quiesced();
        if let Some(d) = &self.descriptor {
            assert!(
                self.cell.version() == d.epoch.version,
                "range {range}: published version differs"
            );
        }
    }
}
