//! `Step` and `Prepare`: commands of a transaction for this range.
//!
//! A step reserves the lock keys that it touches, and keeps what it writes in the leader's memory. `Prepare` evaluates the
//! last commands, and logs a lock for each lock key that the attempt has touched, with its new values. Any answer but yes
//! ends the attempt here.
//!
//! Invariants:
//! - A participant is prepared by one entry, or one write in chunks, and says yes when that is applied in the same term
//!   (yes-when-applied).
//! - Only the first step of an attempt in this range may wait. Then the attempt holds nothing here. It may hold lock keys of
//!   ranges with lower keys, since gateways reserve range after range in key order. So no cycle can form
//!   (ordered-waiting).
//! - The `Prepare` of a [`group_prepare`] may wait for older groups.
//! - All others are refused at once if they touch a lock key that somebody holds or waits for.
//! - Time stands still for an attempt from its first command in this range. So no key expires between two commands.
//! - The worker never iterates over many writes of earlier steps. Another thread does.

use super::super::evaluate::context;
use super::super::large_write::{LargeWritePurpose, WholeOrChunked};
use super::super::lock_table::{AccessSet, LockAccess, LockHolder, LockMode, LockRequester};
use super::super::read_write_set::{self, AccessTrackingView};
use super::super::slow_evaluation::SlowTask;
use super::super::{LeaderState, ReceivedRequest, Replica, ReplicaContext};
use super::lock_records::ParticipantLocks;
use super::speculative_run::{CommandEffect, REPLIES_BYTES_MAX};
use super::{
    Answer, CommandNotes, Participant, ParticipantId, TxnAnchorState, done, encode, group_prepare,
    hold_readers, idempotency_records,
};
use crate::bugs::{self, Bug};
use crate::engine::unreadable::briefly;
use crate::measure::activity::ServedCommands;
use crate::meta::USER_END;
use crate::metrics::{Refusal, Vote};
use crate::payload::{self, WriteLimits, Writes};
use crate::pending_writes::LayeredView;
use crate::txn_records::Attempt;
use bytes::Bytes;
use rangekv_model::eval::{
    BYTES_PER_STEP, EvalContext, Evaluator, KeyLookupCounts, SEED_STEP, Txn, View, WatchTracker,
    give_up,
};
use rangekv_model::time_budget::used_ns;
use rangekv_proto::internal::SequencerHint;
use rangekv_proto::internal::txn_reply::{Replies, Sequenced, Tried};
use rangekv_proto::internal::txn_request::{Kind, Prepare, Reserve, SpeculativeRun, Step};
use rangekv_proto::{EvaluatorId, RequestError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering as AtomicOrdering;

/// New values of one transaction in one range, bytes of keys and values.
const WRITTEN_BYTES_MAX: usize = 256 << 20;

/// A step with more writes is evaluated on another thread, which also adds them to those of earlier steps.
const STEP_RECORDS_MAX: usize = 10_000;

/// The steps that an attempt has taken here before it is prepared.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct AttemptSteps {
    /// How many steps it has taken.
    count: u32,
    /// The lock keys that it has reserved.
    lock_keys: Arc<BTreeMap<Bytes, LockAccess>>,
    /// The spans that it has scanned.
    closed: Vec<(Bytes, Bytes)>,
    pub(super) writes: Arc<Writes>,
    /// The same writes by command, if its steps are speculative runs.
    pub(super) effects: Arc<[Arc<CommandEffect>]>,
    /// [`EvalContext::now_ms`] of its first command.
    pub(super) now_ms: Option<u64>,
}

impl AttemptSteps {
    /// Whether it takes more than so many [steps of an evaluation](Txn::with_steps) to lock all this.
    fn exceed(&self, steps_max: u64) -> bool {
        (self.writes.len() + self.lock_keys.len()) as u64 > steps_max
            || (payload::size(&*self.writes) / BYTES_PER_STEP) as u64 > steps_max
    }

    /// The writes so far, and `more` on top of them.
    fn writes_with(&self, mut more: Writes) -> Writes {
        let mut all = (*self.writes).clone();
        all.append(&mut more);
        all
    }
}

/// The steps of an attempt that is not prepared.
#[derive(Debug, Default)]
pub(super) struct TxnWorkspace {
    steps: AttemptSteps,
    /// Bytes of its writes.
    pub bytes: usize,
    /// When it last asked for something, monotonic ns.
    pub active_ns: u64,
    /// When it began, or has last waited in another range, monotonic ns.
    pub since_ns: Option<u64>,
    /// Another thread evaluates its commands.
    pub is_evaluated: bool,
    /// What its commands have noted for others.
    notes: CommandNotes,
    /// Of a sequencer's batch.
    sequencer: Option<SequencerHint>,
    /// See [`Txn::author`]. A client that has one shares no attempt with others.
    author: u64,
}

/// Commands of a transaction, and all that their evaluation depends on besides the state.
#[derive(Clone, Debug)]
pub(in crate::replica) struct ParticipantTask {
    pub attempt: Attempt,
    pub evaluator: EvaluatorId,
    pub(super) commands: Vec<Bytes>,
    pub(super) before: AttemptSteps,
    /// `None`: a step.
    prepare: Option<Prepare>,
    /// Of a group: the participants that each named lock key needs.
    pub(super) needs: BTreeMap<Bytes, group_prepare::KeyDependencies>,
    /// The step is a speculative run.
    speculative_run: Option<SpeculativeRun>,
    /// Whether the disk has space, see [`Txn::with_disk_space`].
    pub(super) has_disk_space: bool,
    /// See [`Txn::with_subscriptions`].
    pub(super) subscriptions: u32,
    /// See [`Txn::with_micros`]. Each command counts as one more.
    pub(super) earlier: u64,
}

/// The result of a [`ParticipantTask`].
pub(in crate::replica) struct ParticipantOutcome {
    pub(super) replies: Vec<Bytes>,
    pub touched: AccessSet,
    pub watched: Vec<Bytes>,
    pub(super) lookups: KeyLookupCounts,
    /// The [steps](Txn::with_steps) that the evaluation took.
    pub(super) steps: u64,
    /// How many seeds were taken.
    pub seeds: u64,
    pub(super) notes: CommandNotes,
    pub(super) author: u64,
    pub(super) now_ms: u64,
    pub(super) change: TxnStepEffect,
}

pub(super) enum TxnStepEffect {
    /// The model refuses the transaction.
    Refused,
    /// The commands can't be part of a transaction, for this reason.
    Impossible(String),
    Step {
        writes: Writes,
        /// `writes` includes those of earlier steps.
        is_all: bool,
        /// Size of this step's own writes.
        bytes: usize,
    },
    SpeculativeRun {
        /// Of all commands that the attempt has here now.
        effects: Vec<Arc<CommandEffect>>,
        writes: Writes,
        /// Indexes of this speculative run's commands that the model has refused.
        refused: Vec<u32>,
    },
    Prepare(Box<ParticipantLocks>),
}

impl TxnStepEffect {
    /// The refusal of a transaction if one of these ascending lock keys lies outside the range. A range has no locks of other
    /// ranges' lock keys (locks-travel-with-data).
    pub(super) fn outside<'a>(
        mut lock_keys: impl DoubleEndedIterator<Item = &'a Bytes>,
        context: &EvalContext<'_>,
    ) -> Option<TxnStepEffect> {
        let is_outside = |lock_key: &&Bytes| {
            let is_below = context.end.is_empty() || &lock_key[..] < context.end;
            !is_below || &lock_key[..] < context.start || &lock_key[..] >= USER_END
        };
        let ends = [lock_keys.next(), lock_keys.next_back()];
        let lock_key = ends.into_iter().flatten().find(is_outside)?;
        let why = format!("the transaction uses {lock_key:?}, which lies outside its range");
        Some(TxnStepEffect::Impossible(why))
    }
}

impl ParticipantTask {
    /// Evaluates the commands, each on top of the writes of those before it. Gives up after `steps_max`
    /// [steps](Txn::with_steps).
    pub fn run(
        &self,
        context: &EvalContext<'_>,
        view: &dyn View,
        model: &dyn Evaluator,
        watches: &dyn WatchTracker,
        steps_max: u64,
        limits: WriteLimits,
    ) -> ParticipantOutcome {
        if (self.prepare.is_some() || self.speculative_run.is_some())
            && self.before.exceed(steps_max)
        {
            give_up();
        }
        if let Some(run) = &self.speculative_run {
            return self.run_speculatively(run, context, (view, watches), model, steps_max);
        }
        let now_ms = self.before.now_ms.unwrap_or(context.now_ms);
        let touching = AccessTrackingView::over(view, model);
        let own = LayeredView::new(&self.before.writes, &touching);
        let mut all = Txn::new(&own)
            .with_steps(steps_max)
            .with_disk_space(self.has_disk_space)
            .with_subscriptions(self.subscriptions);
        let mut outcome = ParticipantOutcome::of(TxnStepEffect::Refused, now_ms);
        outcome.replies.reserve_exact(self.commands.len());
        let mut reply_bytes = 0;
        let mut needs = self.prepare.iter().flat_map(|it| &it.needs).copied();
        for (earlier, command) in (self.earlier..).zip(&self.commands) {
            let context = outcome.next_context(context);
            let mut txn = all.nested().with_watches(watches).with_micros(earlier);
            let reply = model.evaluate(&context, command, &mut txn);
            reply_bytes += reply.len();
            if reply_bytes > REPLIES_BYTES_MAX && self.attempt.is_group() {
                let why = format!("the replies to a group exceed {REPLIES_BYTES_MAX} bytes");
                return ParticipantOutcome::of(TxnStepEffect::Impossible(why), now_ms);
            }
            outcome.add(reply, &txn);
            let noted = (needs.next().unwrap_or(0), txn.take_notes());
            if !noted.1.is_empty() {
                outcome.notes.push(noted);
            }
            outcome.watched.append(&mut txn.take_watched());
            let done = txn.into_done();
            all.take_over(done);
            if all.is_refused() {
                break;
            }
        }
        let is_refused = all.is_refused();
        (outcome.lookups, outcome.steps) = (all.lookups(), steps_max - all.steps_left());
        let writes = all.into_writes();
        outcome.touched = touching.into_touched(&writes);
        let prepare = self.prepare.as_ref();
        if let Some(batch) = prepare.filter(|it| !it.idempotency_records.is_empty()) {
            // It is locked, although no member may have used it.
            outcome.touched.add(batch.anchor.clone(), LockAccess::Read);
        }
        if !is_refused {
            outcome.change = self.change(context, writes, &outcome, model, limits);
        }
        outcome
    }

    /// What a [`run`](Self::run) has done, for the lists of hot keys.
    pub fn served<'a>(
        &'a self,
        outcome: &'a ParticipantOutcome,
        measured_ns: u64,
    ) -> ServedCommands<'a> {
        let mut accesses = outcome.touched.lock_keys.values();
        ServedCommands {
            commands: &self.commands,
            replies: &outcome.replies,
            writes: accesses.any(|access| *access == LockAccess::Write),
            steps: outcome.steps,
            measured_ns,
        }
    }

    fn change(
        &self,
        context: &EvalContext<'_>,
        writes: Writes,
        outcome: &ParticipantOutcome,
        model: &dyn Evaluator,
        limits: WriteLimits,
    ) -> TxnStepEffect {
        let (touched, replies) = (&outcome.touched, &outcome.replies[..]);
        let mut lock_keys = touched.lock_keys.clone();
        for (lock_key, access) in self.prepare.iter().flat_map(|_| &*self.before.lock_keys) {
            let known = lock_keys.entry(lock_key.clone()).or_insert(*access);
            *known = (*known).max(*access);
        }
        if let Some(prepare) = &self.prepare {
            let anchor = prepare.anchor.clone();
            lock_keys.entry(anchor).or_insert(LockAccess::Read);
        }
        if let Some(impossible) = TxnStepEffect::outside(lock_keys.keys(), context) {
            return impossible;
        }
        let is_named = |(lock_key, access): (&Bytes, &LockAccess)| {
            self.needs
                .get(lock_key)
                .is_some_and(|it| it.may_write || *access == LockAccess::Read)
        };
        if self.attempt.is_group() && !(touched.spans.is_empty() && lock_keys.iter().all(is_named))
        {
            return TxnStepEffect::Impossible(
                "a command of a group uses a key in a way that it has not named".into(),
            );
        }
        let Some(prepare) = &self.prepare else {
            let (is_all, bytes) = (writes.len() > STEP_RECORDS_MAX, payload::size(&writes));
            let writes = if is_all {
                self.before.writes_with(writes)
            } else {
                writes
            };
            return TxnStepEffect::Step {
                writes,
                is_all,
                bytes,
            };
        };
        let all = self.before.writes_with(writes);
        let written = payload::size(&all);
        if written > WRITTEN_BYTES_MAX {
            let mib = WRITTEN_BYTES_MAX >> 20;
            let why = format!(
                "a transaction may write {mib} MiB in one range, this one wants to write {written} bytes"
            );
            return TxnStepEffect::Impossible(why);
        }
        let closed = [&self.before.closed[..], &touched.spans].concat();
        let locks = self.lock((prepare, replies), &lock_keys, closed, &all, model, limits);
        TxnStepEffect::Prepare(Box::new(locks))
    }
}

/// A `Prepare` is a last step, and more.
fn as_step(kind: Kind) -> (Step, Option<Prepare>) {
    match kind {
        Kind::Step(step) => (step, None),
        Kind::Prepare(mut prepare) => {
            let step = Step {
                commands: prepare.commands.take(),
                number: prepare.steps,
                ..Step::default()
            };
            (step, Some(prepare))
        }
        _ => unreachable!("nothing else is voted on"),
    }
}

impl Replica {
    /// Handles a `Step` or `Prepare`.
    pub(super) fn vote(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        attempt: Attempt,
        kind: Kind,
    ) {
        let (mut step, prepare) = as_step(kind);
        let number = step.number;
        // Without a term, several leaders could accept it.
        if waiter.request.term == 0 {
            return self.refuse_malformed(waiter);
        }
        let lead = self.lead.as_mut().expect("only a leader votes");
        let txns = &lead.txns;
        let workspace = txns.workspaces.get(&attempt);
        let count = workspace.map_or(0, |workspace| workspace.steps.count);
        if txns.fences.has(attempt) {
            return self.gone(ctx, waiter, attempt, "it was refused before".into());
        }
        if count != number && !bugs::active(Bug::StepsNotCounted) {
            let why = format!("this leader knows {count} of its steps, not {number}");
            return self.gone(ctx, waiter, attempt, why);
        }
        let is_prepared = |prepare: &Prepare| {
            let id: ParticipantId = (attempt, prepare.anchor.clone());
            txns.participants.contains_key(&id)
        };
        if workspace.is_some_and(|w| w.is_evaluated) || prepare.as_ref().is_some_and(is_prepared) {
            // address-fixed-first: each request is sent once. The outcome is that of the first one.
            tracing::error!(range = self.range.0, ?attempt, "a transaction asks twice");
            let why = "the transaction has asked for this before";
            let error = RequestError::OutcomeUnknown(why.into());
            return self.refuse(waiter, Refusal::Invalid, error);
        }
        let Some(waiter) = self.reserve_for_step(ctx, waiter, attempt, &mut step) else {
            return;
        };
        let lead = self.lead.as_mut().expect("only a leader votes");
        let commands = step.commands.unwrap_or_default();
        let evaluator = EvaluatorId(commands.evaluator as u8);
        if prepare.is_none() && step.speculative_run.is_none() && commands.commands.is_empty() {
            let workspace = lead.txns.workspace(attempt, ctx.now.mono_ns);
            workspace.steps.count += 1;
            return self.answer_now(ctx, waiter, Answer::Yes(Replies::default()));
        }
        let Some(model) = ctx.evaluators.get(evaluator).cloned() else {
            self.drop_steps(attempt);
            let why = format!("no evaluator {} in this version", evaluator.0);
            return self.refuse(waiter, Refusal::Invalid, RequestError::Invalid(why));
        };
        let may_grow = || commands.commands.iter().any(|it| model.may_grow(it));
        if let Some((reason, error)) = self.overload(ctx, may_grow) {
            self.drop_steps(attempt);
            return self.refuse(waiter, reason, error);
        }
        let needs = prepare.as_ref().map_or(&[][..], |it| &it.needs);
        let needs = group_prepare::needs_by_lock_key(&*model, &commands.commands, needs);
        let Some(waiter) = self.admit_group(ctx, waiter, attempt, needs.keys()) else {
            return;
        };
        let lead = self.lead.as_ref().expect("only a leader votes");
        let workspace = lead.txns.workspaces.get(&attempt);
        let task = ParticipantTask {
            needs,
            attempt,
            evaluator,
            commands: commands.commands,
            before: workspace.map_or_default(|workspace| workspace.steps.clone()),
            prepare,
            speculative_run: step.speculative_run,
            has_disk_space: !self.is_short_of_disk_space(ctx.full_stores),
            subscriptions: ctx.subscriptions(),
            earlier: 0,
        };
        self.evaluate_participant(ctx, waiter, &*model, task);
    }

    /// Reserves the lock keys that a step names, and returns its request. Otherwise that waits, or is refused.
    fn reserve_for_step(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        attempt: Attempt,
        step: &mut Step,
    ) -> Option<ReceivedRequest> {
        let lead = self.lead.as_mut().expect("only a leader votes");
        let (who, place) = (LockRequester::Attempt(attempt), waiter.place);
        let now_ns = ctx.now.mono_ns;
        if step.reserve.is_empty() {
            if step.wait {
                lead.table.note_progress(attempt, now_ns);
                lead.txns.workspace(attempt, now_ns).since_ns = Some(now_ns);
            }
            return Some(waiter);
        }
        let wanted = wanted(std::mem::take(&mut step.reserve));
        let Some(lock_key) = lead.table.obstacle(who, &wanted, place).cloned() else {
            lead.reserve(attempt, &wanted, now_ns);
            lead.txns.workspace(attempt, now_ns).sequencer = step.sequencer.take();
            return Some(waiter);
        };
        // The attempt would keep its other lock keys while it waits, and so spread the outage of one range to others.
        let is_stuck = lead
            .table
            .attempts_at(&lock_key)
            .any(|it| lead.txns.is_stuck(it, now_ns));
        // ordered-waiting
        if !step.wait || step.number > 0 || is_stuck {
            self.locked(ctx, waiter, attempt, lock_key);
        } else if lead.table.waiting() >= ctx.config.waiting_max {
            self.refuse_crowded(waiter, ctx.config.waiting_max);
        } else {
            ctx.metrics.lock_waits.increment();
            lead.table.wait(waiter, who, place, wanted, false, now_ns);
        }
        None
    }

    fn evaluate_participant(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        model: &dyn Evaluator,
        mut task: ParticipantTask,
    ) {
        let latest_ms = self.next_latest_ms(ctx);
        let seed = ctx.next().wrapping_mul(SEED_STEP);
        let lead = self.lead.as_mut().expect("only a leader votes");
        lead.memory.begin();
        task.earlier = lead.memory.earlier_at(ctx.time_ms);
        (1..task.commands.len()).for_each(|_| lead.memory.begin());
        let lead = self.lead.as_ref().expect("just seen");
        let descriptor = self.descriptor.as_ref().expect("a leader is initialised");
        let context = context(descriptor, ctx, latest_ms, seed);
        let version = descriptor.epoch.version;
        let remembered = lead.memory.over(self.range, version, lead.term);
        let limits = WriteLimits::of(ctx.config);
        let steps_max = ctx.config.evaluation_steps_max;
        let outcome = self.with_state(&**ctx.engine, |view| {
            let run = || task.run(&context, view, model, &remembered, steps_max, limits);
            briefly(|| (run(), used_ns()))
        });
        match outcome {
            Some((outcome, measured_ns)) => {
                let served = task.served(&outcome, measured_ns);
                ctx.metrics.activity.observe(model, seed, served);
                *ctx.counter += outcome.seeds.saturating_sub(1);
                self.take_outcome(ctx, waiter, task, outcome, latest_ms);
            }
            None => self.offload_evaluation(ctx, waiter, SlowTask::Participant(Box::new(task))),
        }
    }

    /// Decides on the result of a `Step` or `Prepare`.
    pub(in crate::replica) fn take_outcome(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        task: ParticipantTask,
        mut outcome: ParticipantOutcome,
        latest_ms: u64,
    ) {
        ctx.metrics.commands.add(task.commands.len() as u64);
        ctx.metrics.lookups.count(outcome.lookups);
        self.cell.transactions.message(outcome.steps);
        let (attempt, prepare, count) = (task.attempt, task.prepare, task.before.count);
        // The workspace has the same writes, and may have to change them.
        drop(task.before);
        let lead = self.lead.as_mut().expect("only a leader votes");
        if lead.txns.fences.has(attempt) {
            return self.gone(ctx, waiter, attempt, "it was refused meanwhile".into());
        }
        let workspace = lead.txns.workspaces.get(&attempt);
        if workspace.map_or(0, |workspace| workspace.steps.count) != count {
            let why = "this leader has lost its earlier steps";
            return self.gone(ctx, waiter, attempt, why.into());
        }
        let who = LockRequester::Attempt(attempt);
        let obstacle = lead.table.obstacle(who, &outcome.touched, waiter.place);
        if let Some(lock_key) = obstacle.cloned() {
            return self.locked(ctx, waiter, attempt, lock_key);
        }
        if !outcome.touched.spans.is_empty() && self.yields(ctx.now) {
            // Bounds do not change while something is closed.
            return self.turn_away(waiter, attempt);
        }
        for vote in prepare.iter().flat_map(|it| self.vote_on_records(it)) {
            if !vote.is_empty() {
                outcome.change = TxnStepEffect::Refused;
            }
            outcome.replies.push(vote);
        }
        self.take_change(ctx, waiter, (attempt, prepare), outcome, latest_ms);
    }

    /// Carries out what a `Step` or `Prepare` has found. All its lock keys are free.
    fn take_change(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        (attempt, prepare): (Attempt, Option<Prepare>),
        outcome: ParticipantOutcome,
        latest_ms: u64,
    ) {
        let lead = self.lead.as_mut().expect("only a leader votes");
        lead.memory.end(std::iter::empty(), outcome.watched);
        let replies = Replies {
            replies: outcome.replies,
            waited_for: lead.table.waited_for(waiter.place),
        };
        match outcome.change {
            TxnStepEffect::Refused => {
                self.drop_steps(attempt);
                ctx.metrics.votes.of(Vote::No).increment();
                // The client is told, so it must be true.
                self.answer(ctx, waiter, Answer::No(replies));
            }
            TxnStepEffect::Impossible(why) => {
                self.drop_steps(attempt);
                self.refuse(waiter, Refusal::Invalid, RequestError::Invalid(why));
            }
            TxnStepEffect::Step {
                writes,
                is_all,
                bytes,
            } => {
                lead.txns.step_bytes += bytes;
                let workspace = lead.count_step(attempt, &outcome.touched, outcome.now_ms, ctx);
                workspace.bytes += bytes;
                workspace.notes.extend(outcome.notes);
                workspace.author = workspace.author.max(outcome.author);
                if !writes.is_empty() {
                    self.clock_ms = self.clock_ms.max(latest_ms);
                }
                if is_all {
                    workspace.steps.writes = Arc::new(writes);
                } else {
                    Arc::make_mut(&mut workspace.steps.writes).extend(writes);
                }
                // It may have seen writes that are not applied. `Prepare` comes later in the same log, so if that
                // stands, they do.
                self.answer_now(ctx, waiter, Answer::Yes(replies));
            }
            TxnStepEffect::SpeculativeRun {
                effects,
                writes,
                refused,
            } => {
                self.clock_ms = self.clock_ms.max(latest_ms);
                let bytes = payload::size(&writes);
                let workspace = lead.count_step(attempt, &outcome.touched, outcome.now_ms, ctx);
                let bytes_before = std::mem::replace(&mut workspace.bytes, bytes);
                workspace.notes = vec![(
                    0,
                    effects.iter().flat_map(|it| &it.notes).copied().collect(),
                )];
                workspace.author = workspace.author.max(outcome.author);
                (workspace.steps.effects, workspace.steps.writes) = (effects.into(), writes.into());
                lead.txns.step_bytes = lead.txns.step_bytes - bytes_before + bytes;
                let replies = replies.replies;
                self.answer_now(ctx, waiter, Answer::Tried(Tried { replies, refused }));
            }
            TxnStepEffect::Prepare(locks) => {
                self.clock_ms = self.clock_ms.max(latest_ms);
                let prepare = prepare.expect("it was asked for");
                let anchor = prepare.anchor;
                self.cell.transactions.prepared(prepare.participants.len());
                let queued_ns = prepare.queued_ms.saturating_mul(1_000_000);
                self.cell.transactions.waited(queued_ns);
                ctx.metrics.activity.waited(&anchor, queued_ns);
                if !outcome.notes.is_empty() || outcome.author != 0 {
                    let workspace = lead.txns.workspace(attempt, ctx.now.mono_ns);
                    workspace.notes.extend(outcome.notes);
                    workspace.author = workspace.author.max(outcome.author);
                }
                let members = idempotency_records::members(&prepare.idempotency_records);
                self.prepare(ctx, waiter, (attempt, anchor), replies, *locks, members);
            }
        }
    }

    /// Logs the locks of a participant.
    fn prepare(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        id: ParticipantId,
        replies: Replies,
        locks: ParticipantLocks,
        members: Vec<Attempt>,
    ) {
        ctx.metrics.votes.of(Vote::Yes).increment();
        self.cell.writes.fetch_add(1, AtomicOrdering::Relaxed);
        let holder = LockHolder::Attempt(id.0);
        let lead = self.lead.as_mut().expect("only a leader votes");
        let (mut notes, mut author, mut sequencer) = (Vec::new(), 0, None);
        if let Some(workspace) = lead.txns.take_workspace(id.0) {
            (notes, author, sequencer) = (workspace.notes, workspace.author, workspace.sequencer);
            let lock_keys = workspace.steps.lock_keys.keys();
            lead.table.release(
                holder,
                lock_keys.filter(|u| !locks.lock_keys.contains_key(*u)),
            );
        }
        for (lock_key, locked) in &locks.lock_keys {
            lead.table.hold(lock_key.clone(), holder, locked.how());
        }
        lead.close(id.0, &locks.closed);
        let mut participant = Participant {
            anchor: Some(TxnAnchorState {
                is_committed: false,
                remote_lock_keys: Vec::new(),
            }),
            replies: Some(replies.replies.clone()),
            bytes: locks.bytes,
            hold: hold_readers(ctx, &locks.lock_keys),
            locked: locks.lock_keys,
            closed: locks.closed,
            notes,
            author,
            members,
            sequencer,
            ..Participant::new(ctx.now.mono_ns)
        };
        let reply = encode(Answer::Yes(replies));
        match locks.records {
            WholeOrChunked::Whole(records) => {
                lead.txns.participants.insert(id, participant);
                self.pending_writes.add(records);
                if bugs::active(Bug::YesBeforeApplied) {
                    return waiter.complete(Ok(reply));
                }
                self.reply_with_batch(ctx, waiter, reply, true);
            }
            WholeOrChunked::InChunks(records) => {
                participant.is_busy = true;
                lead.txns.participants.insert(id.clone(), participant);
                self.write_in_chunks(waiter, reply, records, LargeWritePurpose::Prepare(id));
            }
        }
    }

    fn gone(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        attempt: Attempt,
        why: String,
    ) {
        self.drop_steps(attempt);
        ctx.metrics.votes.of(Vote::Gone).increment();
        self.answer_now(ctx, waiter, Answer::Gone(why));
    }

    /// A lock key is not free: the attempt ends here.
    pub(in crate::replica) fn locked(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        attempt: Attempt,
        lock_key: Bytes,
    ) {
        self.drop_steps(attempt);
        ctx.metrics.votes.of(Vote::Locked).increment();
        let LeaderState { table, txns, .. } = self.lead.as_ref().expect("only a leader votes");
        let sequencer =
            table
                .attempts_at(&lock_key)
                .find_map(|holder| match txns.workspaces.get(&holder) {
                    Some(workspace) => workspace.sequencer.clone(),
                    None => txns.participant_of(holder)?.sequencer.clone(),
                });
        let answer = match sequencer {
            Some(_) => Answer::Sequenced(Sequenced {
                lock_key,
                sequencer,
            }),
            None => Answer::Locked(lock_key),
        };
        self.answer_now(ctx, waiter, answer);
    }

    /// Gives up what an attempt has reserved and written in this leader's memory.
    pub(in crate::replica) fn drop_steps(&mut self, attempt: Attempt) {
        let lead = self.lead.as_mut().expect("only a leader has steps");
        if let Some(workspace) = lead.txns.take_workspace(attempt) {
            let lock_keys = workspace.steps.lock_keys.keys();
            lead.table.release(LockHolder::Attempt(attempt), lock_keys);
            lead.table.open(attempt);
        }
    }

    /// Refuses the requests of an attempt that wait for lock keys.
    pub(super) fn end_waits(&mut self, ctx: &mut ReplicaContext<'_>, attempt: Attempt) {
        let lead = self.lead.as_mut().expect("only a leader has locks");
        for waiting in lead.table.take_requests_of(attempt) {
            self.answer_now(ctx, waiting, Answer::Gone("it was released".into()));
        }
    }

    /// Handles a `Release`.
    pub(super) fn release_steps(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        attempt: Attempt,
    ) {
        let lead = self.lead.as_mut().expect("only a leader has steps");
        let workspaces = &lead.txns.workspaces;
        if workspaces.get(&attempt).is_some_and(|w| w.is_evaluated) {
            // The result is dropped.
            lead.txns.fences.add(attempt);
        }
        self.end_waits(ctx, attempt);
        self.drop_steps(attempt);
        self.answer_now(ctx, waiter, done(Vec::new()));
    }
}

impl LeaderState {
    /// A participant will not be logged.
    pub(in crate::replica) fn drop_participant(&mut self, id: &ParticipantId) {
        if let Some(participant) = self.txns.participants.remove(id) {
            let holder = LockHolder::Attempt(id.0);
            self.table.release(holder, participant.locked.keys());
            self.table.open(id.0);
        }
    }

    /// Nobody else writes where an attempt has scanned, before it is over (gaps-held).
    pub(super) fn close(&mut self, attempt: Attempt, spans: &[(Bytes, Bytes)]) {
        if !bugs::active(Bug::GapsOpen) {
            for span in spans {
                self.table.close(span.clone(), attempt);
            }
        }
    }

    /// Keeps the lock keys that the commands of `task` name for its attempt, while another thread evaluates them. If they
    /// scan the keyspace, the whole range is closed, whose `bounds` these are. Returns a lock key that is not free, if there
    /// is one.
    pub(in crate::replica) fn reserve_named(
        &mut self,
        now_ns: u64,
        model: &dyn Evaluator,
        task: &ParticipantTask,
        bounds: (Bytes, Bytes),
        place: u64,
    ) -> Option<Bytes> {
        let mut named = AccessSet::default();
        for command in &task.commands {
            read_write_set::name(model, command, LockAccess::Write, &mut named);
            if model.scans_keyspace(command) {
                named.spans = vec![bounds.clone()];
            }
        }
        let who = LockRequester::Attempt(task.attempt);
        if let Some(lock_key) = self.table.obstacle(who, &named, place) {
            return Some(lock_key.clone());
        }
        self.reserve(task.attempt, &named, now_ns);
        self.txns.workspace(task.attempt, now_ns).is_evaluated = true;
        None
    }

    /// Takes in that a step was evaluated at `now_ms`, and has touched this.
    fn count_step(
        &mut self,
        attempt: Attempt,
        touched: &AccessSet,
        now_ms: u64,
        ctx: &ReplicaContext<'_>,
    ) -> &mut TxnWorkspace {
        self.reserve(attempt, touched, ctx.now.mono_ns);
        let workspace = self.txns.workspace(attempt, ctx.now.mono_ns);
        workspace.is_evaluated = false;
        workspace.steps.count += 1;
        workspace.steps.now_ms = Some(now_ms);
        workspace
    }

    /// Keeps lock keys for an attempt. They are free for it.
    fn reserve(&mut self, attempt: Attempt, wanted: &AccessSet, now_ns: u64) {
        self.close(attempt, &wanted.spans);
        let steps = &mut self.txns.workspace(attempt, now_ns).steps;
        steps.closed.extend_from_slice(&wanted.spans);
        let lock_keys = Arc::make_mut(&mut steps.lock_keys);
        for (lock_key, access) in &wanted.lock_keys {
            let known = lock_keys.entry(lock_key.clone()).or_insert(*access);
            *known = (*known).max(*access);
            let how = match known {
                LockAccess::Read => LockMode::Shared,
                LockAccess::Write => LockMode::Reserved,
            };
            self.table
                .hold(lock_key.clone(), LockHolder::Attempt(attempt), how);
        }
    }
}

fn wanted(reserve: Vec<Reserve>) -> AccessSet {
    let mut wanted = AccessSet::default();
    for Reserve { lock_key, write } in reserve {
        let access = if write {
            LockAccess::Write
        } else {
            LockAccess::Read
        };
        wanted.add(lock_key, access);
    }
    wanted
}
