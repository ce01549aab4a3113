//! Runs slow evaluations on other threads.
//!
//! A worker that computes is silent, and other stores would elect other leaders. So the worker gives an evaluation up
//! after [`evaluation_steps_max`](crate::config::Config::evaluation_steps_max) steps. That is possible at any time,
//! since an evaluation is a pure function. Another thread starts it again, over a snapshot of the engine and a copy of
//! the pending writes, and the worker takes in the result.
//!
//! The reply of a command that only reads shows the moment of the snapshot, and leaves when a ReadIndex round has shown
//! that this replica led then. It delays no other request, unless it has no [request stream](super::request_streams). A read that
//! finds expired records removes them, so its result is that of a command that writes.
//!
//! A read is cancelled when its gateway has given it up, which the next [first](RequestStreamTag::is_first) request of its request stream says.
//! Any evaluation is cancelled when the leadership is lost.
//!
//! Commands that write *hold* the lock keys that they name, from the moment at which the worker gives them up. Requests that
//! touch a held lock key wait in its queue ([`lock_table`](super::lock_table)).
//!
//! Invariants:
//! - The writes of a slow evaluation take effect only if no lock key that it touched, whether named or found on the way, was
//!   written since it began, or is held by others. Otherwise it waits for its turn, begins again, and holds that lock key as
//!   well. A write that travels in chunks counts twice: when it was evaluated, and when it is written.
//! - A slow command begins again if a lock key that it touched or scanned past was locked by a transaction when it began.
//! - A reply leaves with all the writes of its evaluation, or not at all. So a record that a read has found expired can't
//!   come back, whichever time later commands go by (expired-means-removed).
//! - The writes of a slow evaluation raise the range's clock to the time by which they were evaluated, even if the store's
//!   time has run back since (clock-covers-writes).
//! - A slow command may [clear](super::clear) spans, since a slow disk makes each check of them slow. The spans count only if
//!   nobody holds a lock key in them at the end. Otherwise the command begins again, and then only the worker may clear for it.
//! - Nothing is proposed before the evaluation has ended. If the leadership is lost before, nothing was written.
//! - Slow commands that write can't keep a range from changing for ever. A request to change its bounds waits for those
//!   that have begun, and no further one begins meanwhile (`Replica::yields`). A request to change its members or leader
//!   has its turn between two writes that travel in chunks.

use super::evaluate::EvaluatedCommand;
use super::large_write::{LargeWrite, WholeOrChunked};
use super::lock_table::{
    AccessSet, LockAccess, LockHolder, LockMode, LockRequester, NEW, UnblockedRequest,
};
use super::logical_clock::{LogicalClock, SEEDS};
use super::pending_chunks::UnwrittenChunks;
use super::read_write_set::{AccessTrackingView, name};
use super::txn::prepare::{ParticipantOutcome, ParticipantTask};
use super::{LeaderState, ReceivedRequest, Replica, ReplicaContext};
use crate::config::Config;
use crate::engine::Snapshot;
use crate::engine::unreadable::{self, UnreadableRecord};
use crate::event::{ClockReading, OffloadedWork, is_refusable};
use crate::measure::activity::ServedCommands;
use crate::meta::MergeRole;
use crate::metrics::{Metrics, Refusal};
use crate::notices::NOTES;
use crate::payload::WriteLimits;
use crate::pending_writes::PendingWrites;
use crate::txn_records::Attempt;
use crate::watch::{self, WatchTable};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, SEED_STEP, Txn};
use rangekv_model::footprint::KeyFootprint;
use rangekv_model::memory::{MemoryCheck, MemoryMeteredView, guarded, is_safe};
use rangekv_model::tenants::{TenantSet, tenant_of};
use rangekv_model::time_budget::now_ns;
use rangekv_proto::{
    ClusterVersion, RangeId, RequestBody, RequestError, RequestStreamTag, UserNameHash, WriteId,
};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

/// Ticks for which [`Replica::hold_back_slow_writes`] has an effect. Its callers repeat it every tick.
const HELD_BACK_TICKS: u64 = 3;

/// Slow commands don't yield to a change of the range that waits for an evaluation which has run for so long, ns. It may never end.
const YIELDS_NS_MAX: u64 = 5_000_000_000;

/// Requests that have their turn in one round, at most. The others follow in the next.
const TURNS_MAX: usize = 1_000;

/// A task that another thread evaluates.
pub(super) enum SlowTask {
    /// A command of this range alone.
    Command(Bytes),
    /// Commands of a transaction across ranges.
    Participant(Box<ParticipantTask>),
}

/// An evaluation for another thread.
pub struct SlowEvaluation {
    /// Whose share of the node it takes.
    pub user: UserNameHash,
    /// Alive until the evaluation is cancelled. From then on, [`run`](Self::run) evaluates nothing.
    pub wanted: Weak<()>,
    of: (RangeId, u64, u64),
    bounds_version: u64,
    model: Arc<dyn Evaluator>,
    work: SlowTask,
    now_ms: u64,
    uncertainty_ms: u64,
    latest_ms: u64,
    seed: u64,
    start: Bytes,
    end: Bytes,
    cluster: ClusterVersion,
    has_disk_space: bool,
    subscriptions: u32,
    state: Snapshot,
    unwritten: UnwrittenChunks,
    pending_writes: PendingWrites,
    memory: WatchTable,
    limits: WriteLimits,
    /// See [`Txn::clears_from`].
    clears_from: Option<usize>,
    /// As [`RunningEvaluation::locks`]. Spans end before them.
    locks: Arc<[(Bytes, u64)]>,
    metrics: Arc<Metrics>,
}

/// The result of a [`SlowEvaluation`].
pub struct SlowEvaluationResult {
    /// The range that was evaluated for.
    pub range: RangeId,
    term: u64,
    number: u64,
    result: SlowTaskOutput,
}

enum SlowTaskOutput {
    Command(Box<SlowCommandOutput>),
    Participant(Box<ParticipantTask>, Box<ParticipantOutcome>),
    /// The process has no memory for the result, or the evaluation was cancelled. A participant of a transaction names its attempt.
    NoMemory(Option<Attempt>),
    /// The evaluation has met a damaged file.
    Unreadable(Option<Attempt>),
}

struct SlowCommandOutput {
    evaluation: EvaluatedCommand,
    cleared: Vec<(Bytes, Bytes)>,
    footprint: KeyFootprint,
    steps: u64,
    touched: AccessSet,
    is_handed_back: bool,
}

impl SlowEvaluation {
    /// Runs the evaluation to its end, however long it takes, or until `guard` says no.
    pub fn run(self, guard: &MemoryCheck) -> SlowEvaluationResult {
        let (range, term, number) = self.of;
        let of = match &self.work {
            SlowTask::Participant(task) => Some(task.attempt),
            SlowTask::Command(_) => None,
        };
        let is_wanted = self.wanted.strong_count() > 0;
        let run = || is_wanted.then(|| guarded(guard, || self.evaluate()));
        let result = match unreadable::catch(run) {
            Ok(done) => done.flatten().unwrap_or(SlowTaskOutput::NoMemory(of)),
            Err(UnreadableRecord) => SlowTaskOutput::Unreadable(of),
        };
        SlowEvaluationResult {
            range,
            term,
            number,
            result,
        }
    }

    fn evaluate(self) -> SlowTaskOutput {
        let (range, term, _) = self.of;
        let context = EvalContext {
            now_ms: self.now_ms,
            uncertainty_ms: self.uncertainty_ms,
            latest_ms: self.latest_ms,
            seed: self.seed,
            start: crate::meta::user_start(&self.start),
            end: &self.end,
            cluster: self.cluster,
            cache: None,
        };
        let (model, limits) = (&*self.model, self.limits);
        let applied = self.unwritten.over(&*self.state);
        let view = self.pending_writes.over(&applied);
        let view = MemoryMeteredView(&view);
        let remembered = self.memory.over(range, self.bounds_version, term);
        let (activity, began_ns) = (&self.metrics.activity, now_ns());
        let took_ns = || now_ns().saturating_sub(began_ns);
        match self.work {
            SlowTask::Participant(task) => {
                let outcome = task.run(&context, &view, model, &remembered, u64::MAX, limits);
                activity.observe(model, self.seed, task.served(&outcome, took_ns()));
                SlowTaskOutput::Participant(task, Box::new(outcome))
            }
            SlowTask::Command(command) => {
                let touching = AccessTrackingView::over(&view, model);
                let held = |from: &[u8]| {
                    let behind = self.locks.partition_point(|(lock_key, _)| lock_key < from);
                    self.locks.get(behind).map(|(lock_key, _)| lock_key.clone())
                };
                let txn = Txn::new(&touching).with_watches(&remembered);
                let txn = txn.with_held_keys(&held).with_clearing(self.clears_from);
                let mut txn = txn
                    .with_disk_space(self.has_disk_space)
                    .with_subscriptions(self.subscriptions);
                let reply = model.evaluate(&context, &command, &mut txn);
                let (watched, lookups) = (txn.take_watched(), txn.lookups());
                let (notes, author) = (txn.take_notes(), txn.author());
                let (cleared, is_handed_back) = (txn.take_cleared(), txn.is_handed_back());
                let (footprint, steps) = (txn.footprint(), u64::MAX - txn.steps_left());
                let (has_hidden_elements, writes) = (txn.has_hidden_elements(), txn.into_writes());
                let has_written = !writes.is_empty() || !cleared.is_empty();
                let served = ServedCommands::one(&command, &reply, has_written, steps, took_ns());
                activity.observe(model, self.seed, served);
                let touched = touching.into_touched(&writes);
                let evaluation = EvaluatedCommand {
                    reply,
                    written: WholeOrChunked::new(writes, Some(model), limits),
                    watched,
                    has_hidden_elements,
                    latest_ms: self.latest_ms,
                    lookups,
                    notes,
                    author,
                };
                SlowTaskOutput::Command(Box::new(SlowCommandOutput {
                    evaluation,
                    cleared,
                    footprint,
                    steps,
                    touched,
                    is_handed_back,
                }))
            }
        }
    }
}

/// A leader's slow evaluations and large writes.
#[derive(Default)]
pub(super) struct SlowWork {
    running: Vec<RunningEvaluation>,
    /// Results that arrived while nothing could be proposed.
    ended: Vec<SlowEvaluationResult>,
    /// Evaluated writes that travel in chunks, oldest first. Each holds its lock keys until it is written.
    pub large: VecDeque<LargeWrite>,
    /// While an evaluation runs: the number of the last write to each lock key, by its hash.
    written: BTreeMap<u64, u64>,
    writes: u64,
    began: u64,
    /// Requests to change the range that wait for slow commands.
    changes: Vec<DeferredAdminChange>,
    /// Until this time, monotonic ns, no further slow command begins to write.
    held_back_until_ns: u64,
}

/// See [`Replica::change_after_slow_writes`].
struct DeferredAdminChange {
    waiter: ReceivedRequest,
    bounds: bool,
}

struct RunningEvaluation {
    number: u64,
    waiter: ReceivedRequest,
    /// See [`SlowEvaluation::wanted`].
    wanted: Option<Arc<()>>,
    /// The command is expected to write nothing.
    reads: bool,
    /// The held lock keys, in order.
    lock_keys: Vec<Bytes>,
    /// The locks that transactions had when it began.
    locks: Arc<[(Bytes, u64)]>,
    /// [`SlowWork::writes`] when the evaluation began.
    since: u64,
    /// The tenants in which a span has been cleared since then.
    cleared: TenantSet,
    /// When it began, monotonic ns.
    began_ns: u64,
    /// The newest entry that the evaluation has seen.
    seen: u64,
    /// The evaluation's [`EvalContext::latest_ms`].
    latest_ms: u64,
}

impl SlowWork {
    /// Whether no evaluation runs, no request waits, and no write travels in chunks.
    pub fn is_idle(&self) -> bool {
        self.running.is_empty() && self.changes.is_empty() && self.large.is_empty()
    }

    /// Cancels the read of this request stream, if a request with this tag says that nobody waits for it.
    #[inline]
    pub fn cancel_before(&mut self, tag: RequestStreamTag) {
        if self.running.is_empty() || !tag.is_first() {
            return;
        }
        for running in &mut self.running {
            if running.reads
                && running.waiter.request.request_stream.connection() == tag.connection()
            {
                running.wanted = None;
            }
        }
    }

    /// Whether a request finds no room among `count_max` evaluations. Each user has room for one.
    fn is_full_for(&self, waiter: &ReceivedRequest, count_max: usize) -> bool {
        let is_own = |it: &RunningEvaluation| {
            it.waiter.request.request_stream.user() == waiter.request.request_stream.user()
        };
        self.running.len() >= count_max && self.running.iter().any(is_own)
    }

    /// Whether a command that writes is evaluated, or travels in chunks.
    fn has_writes(&self) -> bool {
        self.running.iter().any(|running| !running.reads) || !self.large.is_empty()
    }

    /// Whether requests to change the range wait.
    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Memory of the writes that travel in chunks, bytes, approximately.
    pub fn large_bytes(&self) -> usize {
        self.large.iter().map(LargeWrite::bytes).sum()
    }

    /// Notes writes to lock keys of these hashes.
    pub fn wrote(&mut self, lock_keys: impl Iterator<Item = u64>) {
        if !self.running.is_empty() {
            self.writes += 1;
            let now = self.writes;
            self.written
                .extend(lock_keys.map(|lock_key| (lock_key, now)));
        }
    }

    /// Notes that a span is cleared.
    pub fn cleared(&mut self, span: &(Bytes, Bytes)) {
        self.running
            .iter_mut()
            .for_each(|it| it.cleared.add_span(span));
    }

    /// The first of these lock keys that was written since an evaluation began.
    fn written_since<'u>(
        &self,
        lock_keys: impl IntoIterator<Item = &'u Bytes>,
        running: &RunningEvaluation,
    ) -> Option<&'u Bytes> {
        let written = |lock_key: &&Bytes| {
            self.written.get(&watch::hash(lock_key)) > Some(&running.since)
                || running.cleared.contains(tenant_of(lock_key))
        };
        lock_keys.into_iter().find(written)
    }

    /// The requests that are worked on.
    pub(super) fn at_work(&self) -> impl Iterator<Item = &ReceivedRequest> {
        let running = self.running.iter().map(|running| &running.waiter);
        running.chain(self.large.iter().map(|large| &large.waiter))
    }

    /// Whether a named write is evaluated, or travels in chunks.
    pub fn is_at_work_on(&self, id: WriteId) -> bool {
        self.at_work().any(|waiter| waiter.write_id() == Some(id))
    }

    /// Ends all evaluations. Returns their requests and those that wait for them.
    pub fn into_waiters(self) -> impl Iterator<Item = ReceivedRequest> {
        let running = self.running.into_iter().map(|running| running.waiter);
        let changes = self.changes.into_iter().map(|change| change.waiter);
        running.chain(changes)
    }
}

impl Replica {
    /// Starts an evaluation on another thread, because it has taken too long here.
    pub(super) fn offload_evaluation(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        work: SlowTask,
    ) {
        let lead = self.lead.as_mut().expect("only a leader evaluates");
        let steps = &mut lead.request_streams.steps;
        *steps = steps.saturating_add(ctx.config.evaluation_steps_max);
        // A read that could not remove what had expired begins again as a write.
        let has_written = lead.table.is_slow(waiter.place);
        let (evaluator, reads) = match (&work, waiter.request.body.command()) {
            (SlowTask::Participant(task), _) => (task.evaluator, false),
            (_, Some((evaluator, read_only, _))) => (evaluator, read_only && !has_written),
            _ => unreachable!("only commands are evaluated"),
        };
        let model = ctx.evaluators.get(evaluator);
        let model = model.expect("it was found before").clone();
        if self.pending_writes.has_batch() {
            if self.in_ready.is_some() {
                // Raft accepts no proposal now, and a batch that is not proposed may still be dropped.
                return self.wait(ctx, waiter);
            }
            self.propose_batch(ctx);
        }
        let to_hold = match &work {
            SlowTask::Participant(task) => self.hold_for_participant(ctx, waiter, &*model, task),
            SlowTask::Command(command) => self.hold_named(ctx, waiter, &*model, command, reads),
        };
        if let Some((waiter, lock_keys)) = to_hold {
            self.start_offloaded(ctx, waiter, work, model, reads, lock_keys);
        }
    }

    /// Reserves the lock keys that a participant of a transaction names. Returns its request if the evaluation may start, and no
    /// lock keys: the transaction holds them, not the evaluation.
    fn hold_for_participant(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        model: &dyn Evaluator,
        task: &ParticipantTask,
    ) -> Option<(ReceivedRequest, Vec<Bytes>)> {
        let yields = self.yields(ctx.now);
        let lead = self.lead.as_mut().expect("only a leader evaluates");
        if yields || lead.slow.is_full_for(&waiter, ctx.config.waiting_max) {
            self.turn_away(waiter, task.attempt);
            return None;
        }
        let descriptor = self.descriptor.as_ref();
        let bounds = crate::meta::spans(descriptor.expect("it has evaluated")).data;
        if let Some(lock_key) =
            lead.reserve_named(ctx.now.mono_ns, model, task, bounds, waiter.place)
        {
            self.locked(ctx, waiter, task.attempt, lock_key);
            return None;
        }
        Some((waiter, Vec::new()))
    }

    /// Looks whether a command can have the lock keys that it names. Returns its request if the evaluation may start, and
    /// the lock keys that it must hold meanwhile.
    fn hold_named(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        model: &dyn Evaluator,
        command: &Bytes,
        reads: bool,
    ) -> Option<(ReceivedRequest, Vec<Bytes>)> {
        let yields = !reads && self.yields(ctx.now);
        let lead = self.lead.as_mut().expect("only a leader evaluates");
        // The lock keys that an earlier evaluation has found count as well.
        let known = lead.table.touched(waiter.place).cloned();
        let mut wanted = known.unwrap_or_default();
        let access = if reads {
            LockAccess::Read
        } else {
            LockAccess::Write
        };
        name(model, command, access, &mut wanted);
        // A read may have to begin again, and must not see later writes of its connection then. Its request stream keeps those back.
        // Without a request stream it holds the lock keys that it names.
        let holds = !reads || waiter.request.request_stream.connection().is_none();
        if holds {
            // The hold would be in the way of a transaction that has reserved the lock key, at each of its tries.
            let reserved = wanted
                .lock_keys
                .keys()
                .filter(|u| lead.table.is_reserved(u));
            for lock_key in reserved.cloned().collect::<Vec<_>>() {
                wanted.add(lock_key, LockAccess::Write);
            }
        }
        let obstacle = lead
            .table
            .obstacle(LockRequester::Command, &wanted, waiter.place);
        if yields || obstacle.is_some() {
            self.wait_behind(ctx, waiter, wanted, !reads);
            return None;
        }
        if lead.slow.is_full_for(&waiter, ctx.config.waiting_max) {
            self.refuse_crowded(waiter, ctx.config.waiting_max);
            return None;
        }
        let held = if holds {
            wanted.lock_keys.into_keys().collect()
        } else {
            Vec::new()
        };
        Some((waiter, held))
    }

    /// Hands an evaluation to another thread. Until it ends, others may not write `lock_keys`, nor read them if it writes.
    fn start_offloaded(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        mut waiter: ReceivedRequest,
        work: SlowTask,
        model: Arc<dyn Evaluator>,
        reads: bool,
        lock_keys: Vec<Bytes>,
    ) {
        let has_disk_space = !self.is_short_of_disk_space(ctx.full_stores);
        let may_clear = !reads && waiter.place == NEW && self.may_clear();
        let latest_ms = self.next_latest_ms(ctx);
        if !reads {
            // The millisecond is in use from now on, though the writes come later.
            self.clock_ms = latest_ms;
        }
        let descriptor = self.descriptor.as_ref().expect("a leader is initialised");
        let lead = self.lead.as_mut().expect("only a leader evaluates");
        if waiter.place == NEW {
            // If it begins again, it goes before those that have come meanwhile.
            waiter.place = lead.table.next_place();
        }
        lead.request_streams
            .stall(waiter.request.request_stream, waiter.place);
        lead.slow.began += 1;
        let number = lead.slow.began;
        let how = if reads {
            LockMode::Shared
        } else {
            LockMode::Exclusive
        };
        for lock_key in &lock_keys {
            lead.table
                .hold(lock_key.clone(), LockHolder::Evaluation(number), how);
        }
        *ctx.counter += SEEDS;
        let locks: Arc<[_]> = lead.table.locks().into();
        let request_stream = waiter.request.request_stream;
        let is_given_up = reads && lead.request_streams.is_given_up(request_stream);
        let wanted = (!is_given_up).then(Arc::<()>::default);
        ctx.offloaded
            .push(OffloadedWork::Evaluate(Box::new(SlowEvaluation {
                user: waiter.request.request_stream.user(),
                wanted: wanted.as_ref().map_or_default(Arc::downgrade),
                of: (self.range, lead.term, number),
                bounds_version: descriptor.epoch.version,
                model,
                work,
                now_ms: ctx.time_ms,
                uncertainty_ms: ctx.uncertainty_ms(),
                latest_ms,
                seed: (*ctx.counter - SEEDS + 1).wrapping_mul(SEED_STEP),
                start: descriptor.start.clone(),
                end: descriptor.end.clone(),
                cluster: ctx.cluster,
                has_disk_space,
                subscriptions: ctx.subscriptions(),
                state: ctx.engine.snapshot(),
                unwritten: self.collected.unwritten().cloned().unwrap_or_default(),
                pending_writes: self.pending_writes.clone(),
                memory: lead.memory.clone(),
                limits: WriteLimits::of(ctx.config),
                clears_from: may_clear.then_some(ctx.config.clear_records_min),
                locks: locks.clone(),
                metrics: self.metrics.clone(),
            })));
        ctx.metrics.long_evaluations.increment();
        lead.slow.running.push(RunningEvaluation {
            number,
            reads,
            wanted,
            lock_keys,
            locks,
            waiter,
            since: lead.slow.writes,
            cleared: TenantSet::default(),
            began_ns: ctx.now.mono_ns,
            seen: self.raw.raft.raft_log.last_index(),
            latest_ms,
        });
    }

    /// Lets a command wait until it has what it touches to itself, and it is its turn. `is_slow`: it will be slow, and
    /// write.
    pub(super) fn wait_behind(
        &mut self,
        ctx: &ReplicaContext<'_>,
        waiter: ReceivedRequest,
        touched: AccessSet,
        is_slow: bool,
    ) {
        let lead = self.lead.as_mut().expect("only a leader evaluates");
        if waiter.place == NEW {
            if lead.table.waiting() >= ctx.config.waiting_max {
                return self.refuse_crowded(waiter, ctx.config.waiting_max);
            }
            ctx.metrics.lock_waits.increment();
        }
        let (table, now_ns) = (&mut lead.table, ctx.now.mono_ns);
        let (who, place) = (LockRequester::Command, table.place_for(waiter.place));
        lead.request_streams
            .stall(waiter.request.request_stream, place);
        table.wait(waiter, who, place, touched, is_slow, now_ns);
    }

    /// Takes in the result of a slow evaluation.
    pub fn evaluated(&mut self, ctx: &mut ReplicaContext<'_>, evaluated: SlowEvaluationResult) {
        let blocked = self.blocked();
        let is_current = |lead: &&mut LeaderState| lead.term == evaluated.term;
        let Some(lead) = self.lead.as_mut().filter(is_current) else {
            return;
        };
        lead.active_ns = ctx.now.mono_ns;
        if blocked {
            return lead.slow.ended.push(evaluated);
        }
        let number = evaluated.number;
        let running = &mut lead.slow.running;
        let at = running.iter().position(|r| r.number == number);
        let running = running.remove(at.expect("it runs until its end is taken in"));
        lead.table
            .release(LockHolder::Evaluation(number), &running.lock_keys);
        let mut reads = running.reads;
        if let SlowTaskOutput::Command(done) = &evaluated.result {
            if done.is_handed_back {
                lead.request_streams
                    .reject(running.waiter.request.request_stream);
            }
            let writes = !done.evaluation.written.is_empty();
            self.cell.count_keys(done.footprint, done.steps, writes);
            // expired-means-removed
            reads &= !writes;
        }
        let version = self.epoch().version;
        match evaluated.result {
            _ if !reads && version != running.waiter.request.version => {
                // Admitted again, and refused like a new request.
                self.admit(ctx, running.waiter, false);
            }
            SlowTaskOutput::NoMemory(_) if running.wanted.is_none() => {
                // This also refuses what was sent behind it. A gateway that does wait sends it all again.
                let error = RequestError::backpressure("the read was cancelled", 0);
                self.refuse_in_turn(running.waiter, Refusal::Blocked, error);
            }
            SlowTaskOutput::NoMemory(of) => self.refuse_for_memory(running.waiter, of),
            SlowTaskOutput::Unreadable(of) => self.refuse_for_damage(running.waiter, of),
            SlowTaskOutput::Participant(task, outcome) => {
                self.take_participant(ctx, running, *task, *outcome)
            }
            SlowTaskOutput::Command(done) if reads => self.take_read(ctx, running, *done),
            SlowTaskOutput::Command(done) => self.take_write(ctx, running, *done),
        }
        if let Some(lead) = self.lead.as_mut().filter(|it| it.slow.running.is_empty()) {
            lead.slow.written.clear();
        }
    }

    /// Refuses a client's request that has waited, if the process is near its limit of memory by now. Otherwise returns it.
    ///
    /// Each queue of a replica must ask here. Admission control has seen its requests only when they came, and thousands of them
    /// may each get a copy of a large value in one round.
    pub(crate) fn unless_out_of_memory(
        &mut self,
        waiter: ReceivedRequest,
    ) -> Option<ReceivedRequest> {
        if is_safe(0) || !is_refusable(&waiter.request) {
            return Some(waiter);
        }
        self.refuse_for_memory(waiter, None);
        None
    }

    fn refuse_for_memory(&mut self, waiter: ReceivedRequest, of: Option<Attempt>) {
        if let Some(of) = of {
            self.drop_steps(of);
        }
        let (store, range) = (self.store, self.range);
        let error = RequestError::no_memory(format!(
            "store {store} has too little memory for this command in range {range}"
        ));
        self.refuse(waiter, Refusal::Memory, error);
    }

    fn refuse_for_damage(&mut self, waiter: ReceivedRequest, of: Option<Attempt>) {
        if let Some(of) = of {
            self.drop_steps(of);
        }
        let (store, range) = (self.store, self.range);
        let why = format!("store {store} can't read range {range}: {UnreadableRecord}");
        // Gateways don't wait so long. A repetition would come after later commands of its connection.
        self.refuse(waiter, Refusal::Blocked, RequestError::busy(why, 1000));
    }

    fn take_participant(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        running: RunningEvaluation,
        task: ParticipantTask,
        outcome: ParticipantOutcome,
    ) {
        let lead = self.lead.as_mut().expect("the caller has seen it");
        let lock_keys = outcome.touched.lock_keys.keys();
        if let Some(lock_key) = lead.slow.written_since(lock_keys, &running).cloned() {
            return self.locked(ctx, running.waiter, task.attempt, lock_key);
        }
        lead.memory.begin();
        if outcome.seeds > SEEDS {
            // Several long scripts have taken the seeds of later evaluations.
            lead.logical_clock = LogicalClock::default();
        }
        self.take_outcome(ctx, running.waiter, task, outcome, running.latest_ms);
    }

    /// Takes in the result of a read that has written nothing.
    fn take_read(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        running: RunningEvaluation,
        done: SlowCommandOutput,
    ) {
        if done.touched.meets(&running.locks, running.waiter.place) {
            // Their transactions may have been committed before this command came.
            return self.wait_behind(ctx, running.waiter, done.touched, false);
        }
        if done.evaluation.watched.is_empty() {
            ctx.metrics.lookups.count(done.evaluation.lookups);
            self.tell(ctx, done.evaluation.notes);
            return self.hold(running.waiter, Some((done.evaluation.reply, running.seen)));
        }
        self.conclude_slow(ctx, running, done);
    }

    fn take_write(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        running: RunningEvaluation,
        done: SlowCommandOutput,
    ) {
        let may_take = done.cleared.is_empty() || self.may_clear_all(&done.cleared);
        let lead = self.lead.as_mut().expect("the caller has seen it");
        let (place, touched) = (running.waiter.place, &done.touched);
        let obstacle = lead.table.obstacle(LockRequester::Command, touched, place);
        let lock_keys = touched.lock_keys.keys();
        // A keyspace scan does not see the keys that a transaction is about to create, and that may have been committed before.
        let has_missed = touched.meets(&running.locks, place);
        let is_stale = has_missed || lead.slow.written_since(lock_keys, &running).is_some();
        if obstacle.is_some() || is_stale || !may_take {
            return self.wait_behind(ctx, running.waiter, done.touched, true);
        }
        self.conclude_slow(ctx, running, done);
    }

    /// Lets a result that is still valid take effect.
    fn conclude_slow(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        running: RunningEvaluation,
        done: SlowCommandOutput,
    ) {
        let lead = self.lead.as_mut().expect("the caller has seen it");
        lead.memory.begin();
        let (waiter, evaluation) = (running.waiter, done.evaluation);
        if !done.cleared.is_empty() {
            let (reply, latest_ms) = (evaluation.reply, evaluation.latest_ms);
            return self.propose_clear(ctx, waiter, reply, &done.cleared, latest_ms);
        }
        let model = model_of(ctx, &waiter);
        self.conclude(ctx, waiter, &*model, evaluation, false);
    }

    /// Refuses a participant of a transaction that would be slow while the range is about to change. Its gateway tries again.
    pub(super) fn turn_away(&mut self, waiter: ReceivedRequest, attempt: Attempt) {
        self.drop_steps(attempt);
        let why = format!("range {} is about to change", self.range);
        let error = RequestError::backpressure(why, 50);
        self.refuse(waiter, Refusal::Blocked, error);
    }

    /// Whether slow commands will write here, or a transaction has scanned the range. The bounds then stay as
    /// they are. If such a command were
    /// refused at its end because the bounds had changed, later requests of its connection, sent to the new bounds,
    /// would overtake it. A frozen range continues when its merge is over.
    pub(crate) fn has_slow_writes(&self) -> bool {
        let writes = |lead: &LeaderState| lead.slow.has_writes() || lead.table.has_closed();
        self.lead.as_ref().is_some_and(writes) && !self.is_frozen()
    }

    /// Whether no further slow command may begin to write here: a request to change the bounds waits for its turn, or
    /// the range is to absorb its neighbour, which serves nothing meanwhile (changes-have-their-turn).
    pub(super) fn yields(&self, now: ClockReading) -> bool {
        let Some(LeaderState { slow, .. }) = &self.lead else {
            return false;
        };
        let absorbs = matches!(
            self.merges.current,
            Some(MergeRole::Absorbing { aborted: false, .. })
        );
        let is_asked = slow.changes.iter().any(|c| c.bounds) || !self.merges.asked.is_empty();
        let is_endless =
            |it: &RunningEvaluation| !it.reads && now.mono_ns > it.began_ns + YIELDS_NS_MAX;
        absorbs
            || (is_asked || now.mono_ns < slow.held_back_until_ns)
                && !slow.running.iter().any(is_endless)
    }

    /// Lets no further slow command begin to write for a few ticks, because something other than a request to this
    /// range waits for those that have begun.
    pub(crate) fn hold_back_slow_writes(&mut self, now: ClockReading, config: &Config) {
        if let Some(lead) = &mut self.lead {
            let ticks_ns = HELD_BACK_TICKS * config.tick_ms * 1_000_000;
            lead.slow.held_back_until_ns = now.mono_ns + ticks_ns;
        }
    }

    /// Lets a request to change the range wait for slow commands that write here. `bounds`: it waits for all of them, as
    /// bounds can't change before. Otherwise it waits only for the chunks that are under way.
    pub(crate) fn change_after_slow_writes(
        &mut self,
        ctx: &ReplicaContext<'_>,
        waiter: ReceivedRequest,
        bounds: bool,
    ) {
        let lead = self.lead.as_mut().expect("only a leader changes its range");
        if lead.slow.changes.len() >= ctx.config.waiting_max {
            return self.refuse_crowded(waiter, ctx.config.waiting_max);
        }
        lead.slow
            .changes
            .push(DeferredAdminChange { waiter, bounds });
    }

    fn is_due(&self, change: &DeferredAdminChange) -> bool {
        if change.bounds {
            !self.has_slow_writes()
        } else {
            !self.is_writing_chunks()
        }
    }

    /// Whether a request to change the range has waited long enough.
    pub(super) fn may_change(&self) -> bool {
        let due = |lead: &LeaderState| lead.slow.changes.iter().any(|c| self.is_due(c));
        self.lead.as_ref().is_some_and(due) && !self.blocked()
    }

    /// Whether requests that have waited for others may go on now. Those that will be slow are looked at again at
    /// each tick.
    pub(super) fn has_turns(&self) -> bool {
        let ready = |lead: &LeaderState| {
            lead.table.has_turns(false) || lead.resumable_request_streams().next().is_some()
        };
        self.lead.as_ref().is_some_and(ready) && !self.blocked()
    }

    /// Admits the requests that have waited for slow commands, and then those that have waited for lock keys.
    pub(crate) fn take_turns(&mut self, ctx: &mut ReplicaContext<'_>) {
        if self.may_change() {
            let lead = self.lead.as_mut().expect("it has requests to change it");
            let all = std::mem::take(&mut lead.slow.changes);
            let is_due = |change: &DeferredAdminChange| self.is_due(change);
            let (due, others): (Vec<_>, Vec<_>) = all.into_iter().partition(is_due);
            self.lead.as_mut().expect("just seen").slow.changes = others;
            for change in due {
                self.admit(ctx, change.waiter, false);
            }
        }
        let until = self
            .steps_so_far()
            .saturating_add(ctx.config.turn_steps_max());
        for _ in 0..TURNS_MAX {
            let may_be_slow = !self.yields(ctx.now);
            if self.blocked() || self.steps_so_far() > until {
                break;
            }
            let lead = self.lead.as_mut().expect("others are blocked");
            let Some(UnblockedRequest { request, place }) = lead.table.next_turn(may_be_slow)
            else {
                break;
            };
            let is_participant = matches!(request.request.body, RequestBody::Txn(_));
            if let Some(request) = self.unless_out_of_memory(request) {
                self.admit(ctx, ReceivedRequest { place, ..request }, false);
            }
            if let Some((since_ns, lock_key)) =
                self.lead.as_mut().and_then(|l| l.table.end_turn(place))
            {
                let waited_ns = ctx.now.mono_ns.saturating_sub(since_ns);
                ctx.metrics.activity.waited(&lock_key, waited_ns);
                if is_participant {
                    self.count_wait(ctx, waited_ns);
                }
            }
        }
        self.resume_request_streams(ctx);
    }

    /// A transaction across ranges has waited so long for lock keys.
    pub(super) fn count_wait(&self, ctx: &ReplicaContext<'_>, waited_ns: u64) {
        ctx.metrics.transaction_waits.observe(waited_ns);
        self.cell.transactions.waited(waited_ns);
    }

    /// Answers the commands that the model [lets wait no longer](Evaluator::refusal_behind) for a slow command.
    pub(super) fn refuse_behind_slow(&mut self, ctx: &mut ReplicaContext<'_>) {
        let lead = self.lead.as_mut().expect("only a leader evaluates");
        for running in &lead.slow.running {
            let Some((evaluator, _, slow)) = running.waiter.request.body.command() else {
                continue;
            };
            let running_ms = ctx.now.mono_ns.saturating_sub(running.began_ns) / 1_000_000;
            let refusal = |waiter: &ReceivedRequest| {
                ctx.metrics.held_up.add(u64::from(running_ms >= 5_000));
                let command = waiter.request.body.command();
                let (.., waiting) = command.filter(|(of, ..)| *of == evaluator)?;
                ctx.evaluators
                    .get(evaluator)?
                    .refusal_behind(slow, running_ms, waiting)
            };
            for (waiter, reply) in lead
                .table
                .take_behind(LockHolder::Evaluation(running.number), refusal)
            {
                ctx.answers.push((waiter.sink, waiter.token, Ok(reply)));
            }
        }
    }

    /// Tells the clients of slow requests, and of those that wait for lock keys, that their requests are being worked on.
    /// So are writes in a backlog that shrinks.
    pub fn tell_at_work(&mut self) {
        if let Some(lead) = &self.lead {
            let (applied, last) =
                std::mem::replace(&mut self.told_at, (self.applied.index, lead.proposed));
            let backlog = self
                .pending
                .iter()
                .take_while(|it| self.applied.index > applied && it.index <= last);
            backlog
                .filter(|it| it.token != NOTES)
                .for_each(|it| it.sink.at_work(it.token));
            let behind = lead.table.requests().chain(lead.request_streams.waiters());
            for waiter in lead.slow.at_work().chain(behind) {
                waiter.sink.at_work(waiter.token);
            }
        }
    }

    /// Whether results wait that can be taken in now.
    pub(super) fn has_ended(&self) -> bool {
        let ended = |lead: &LeaderState| !lead.slow.ended.is_empty();
        self.lead.as_ref().is_some_and(ended) && !self.blocked()
    }

    /// Takes in the results that arrived while nothing could be proposed.
    pub(crate) fn take_in_ended(&mut self, ctx: &mut ReplicaContext<'_>) {
        while self.has_ended() {
            let lead = self.lead.as_mut().expect("it has some that ended");
            let evaluated = lead.slow.ended.remove(0);
            self.evaluated(ctx, evaluated);
        }
    }
}

fn model_of(ctx: &ReplicaContext<'_>, waiter: &ReceivedRequest) -> Arc<dyn Evaluator> {
    let Some((evaluator, ..)) = waiter.request.body.command() else {
        unreachable!("only commands are evaluated");
    };
    let model = ctx.evaluators.get(evaluator);
    model.expect("it has evaluated").clone()
}
