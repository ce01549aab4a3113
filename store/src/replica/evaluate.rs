//! Requests at the leader: admission, evaluation against applied state and pending writes, proposal.
//!
//! Invariants kept here (see `docs/design/invariants.md`):
//! - own-entry-first (E1): the leader evaluates only after it has applied an entry of its term.
//! - nothing-behind-a-split (E3): nothing is refused at apply, so everything is checked here.
//! - failed-proposal-leaves-nothing (E4): a failed proposal leaves the pending writes untouched.
//! - reply-waits-for-what-it-saw (E6): a reply waits for the entries that its evaluation saw.
//! - pending-writes-bounded (E11): writes are refused before evaluation while the pending writes are too large.
//!
//! A reply without writes must also prove that this replica led *when it evaluated*. Waiting for an
//! entry proposed earlier does not prove that. That entry's acknowledgements may have been sent
//! before the evaluation, and another leader may have been elected in between. So such a reply
//! needs a lease at evaluation, an entry proposed after it (this round's batch), or a ReadIndex
//! round.

use super::blocked_requests::{PARKED_MAX, WaitDescription};
use super::large_write::WholeOrChunked;
use super::lock_table::{LockAccess, LockRequester, NEW};
use super::read_write_set::{self, AccessTrackingView};
use super::slow_evaluation::SlowTask;
use super::{
    Completions, InflightProposal, LeaderState, PendingReply, ReceivedRequest, Replica,
    ReplicaContext, WaitingRead, write_outcomes,
};
use crate::bugs::{self, Bug};
use crate::engine::StateEngine;
use crate::engine::unreadable::briefly;
use crate::measure::activity::ServedCommands;
use crate::measure::load::FirstKeyView;
use crate::metrics::{ReadPath, Refusal};
use crate::notices::NOTES;
use crate::payload::{self, WriteLimits};
use crate::watch;
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, KeyLookupCounts, SEED_STEP, Txn, View};
use rangekv_model::tenants::tenant_of;
use rangekv_model::time_budget::used_ns;
use rangekv_proto::{EvaluatorId, RangeDescriptor, ReplySink, RequestBody, RequestError, StoreId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Further writes wait at their gateways while a range has so many bytes to replicate. A link would drop much more, and a round that
/// logs it all might outlast the election timeout.
const BACKLOG_BYTES_MAX: usize = 16 << 20;

/// The result of an evaluation.
pub(super) struct EvaluatedCommand {
    pub reply: Bytes,
    pub written: WholeOrChunked,
    /// Lock keys whose later writes must be remembered, for `WATCH`.
    pub watched: Vec<Bytes>,
    /// See [`Txn::hide_elements`].
    pub has_hidden_elements: bool,
    /// The evaluation's [`EvalContext::latest_ms`]. Its writes raise the range's clock to that (clock-covers-writes).
    pub latest_ms: u64,
    pub lookups: KeyLookupCounts,
    /// For others, see [`crate::notices`].
    pub notes: Vec<u8>,
    /// Who must not hear of the written lock keys.
    pub author: u64,
}

impl ReplicaContext<'_> {
    /// See [`EvalContext::uncertainty_ms`].
    pub(super) fn uncertainty_ms(&self) -> u64 {
        crate::clocks::uncertainty_ms(self.time_ms, self.time_max_ms)
    }
}

/// What an evaluation at the leader may depend on besides the state.
pub(super) fn context<'a>(
    descriptor: &'a RangeDescriptor,
    ctx: &ReplicaContext<'_>,
    latest_ms: u64,
    seed: u64,
) -> EvalContext<'a> {
    EvalContext {
        now_ms: ctx.time_ms,
        uncertainty_ms: ctx.uncertainty_ms(),
        latest_ms,
        seed,
        start: crate::meta::user_start(&descriptor.start),
        end: if bugs::active(Bug::ScanNotClipped) {
            &[]
        } else {
            &descriptor.end
        },
        cluster: ctx.cluster,
        cache: None,
    }
}

pub(super) fn is_read_only(waiter: &ReceivedRequest) -> bool {
    matches!(waiter.request.body.command(), Some((_, true, _)))
}

impl Replica {
    /// Handles a request. Its response goes to the waiter's sink, now or later.
    pub fn request(&mut self, ctx: &mut ReplicaContext<'_>, waiter: ReceivedRequest) {
        if let RequestBody::Admin(command) = &waiter.request.body
            && let Some(reply) = self.own_reply(ctx, command)
        {
            return waiter.complete(Ok(reply));
        }
        if let RequestBody::Outcome { id, term } = waiter.request.body {
            return self.tell_outcome(ctx, waiter, id, term);
        }
        if let Some(lead) = &mut self.lead {
            lead.slow.cancel_before(waiter.request.request_stream);
        }
        match self.overflowed.refusal(waiter.request.request_stream) {
            Some(error) => self.refuse(waiter, Refusal::Blocked, error),
            None => self.take_up(ctx, waiter),
        }
    }

    /// Admits a request that has just arrived, or is [no longer blocked](Self::take_unblocked).
    pub fn take_up(&mut self, ctx: &mut ReplicaContext<'_>, waiter: ReceivedRequest) {
        // A batch's first step follows the `Commit` of the batch before it. Requests that have waited for that one go in between.
        if matches!(waiter.request.body, RequestBody::Txn(_)) && self.has_turns() {
            self.take_turns(ctx);
        }
        self.admit(ctx, waiter, false);
    }

    /// Checks leadership, term and epoch. Then evaluates or proposes the request, or lets it wait.
    /// `confirmed`: a ReadIndex round that began after the request arrived has shown that this
    /// replica leads.
    pub(super) fn admit(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        confirmed: bool,
    ) {
        let Some(descriptor) = &self.descriptor else {
            let error = RequestError::RangeNotFound {
                range: self.range,
                store: self.store,
            };
            return self.refuse(waiter, Refusal::RangeNotFound, error);
        };
        let Some(lead) = self.lead.as_mut() else {
            if self.campaigns() {
                return self.wait(ctx, waiter);
            }
            let error = self.not_leader();
            return self.refuse(waiter, Refusal::NotLeader, error);
        };
        lead.active_ns = ctx.now.mono_ns;
        if waiter.request.term != 0 && waiter.request.term != lead.term {
            let error = self.not_leader();
            return self.refuse(waiter, Refusal::NotLeader, error);
        }
        if waiter.request.version != descriptor.epoch.version && !bugs::active(Bug::StaleEpoch) {
            let error = self.epoch_error(descriptor);
            return self.refuse(waiter, Refusal::Epoch, error);
        }
        // A request with a place has come before those that wait here.
        let is_behind = !self.waiting.is_empty() && !confirmed && waiter.place == NEW;
        if self.blocked() || is_behind {
            if bugs::active(Bug::ReadBeforeFirstEntry)
                && is_read_only(&waiter)
                && self.barrier.is_none()
            {
                return self.dispatch(ctx, waiter, true);
            }
            return self.wait(ctx, waiter);
        }
        if confirmed || waiter.place != NEW {
            return self.dispatch(ctx, waiter, confirmed);
        }
        if let Some(waiter) = self.enter_request_stream(ctx, waiter) {
            self.dispatch(ctx, waiter, false);
        }
    }

    /// Keeps a request until it can be admitted again, or refused for good.
    pub(super) fn wait(&mut self, ctx: &ReplicaContext<'_>, waiter: ReceivedRequest) {
        if self.waiting.len() < ctx.config.waiting_max {
            self.waiting.push_back(waiter)
        } else {
            self.refuse_at_arrival(waiter, ctx.config.waiting_max)
        }
    }

    fn crowded(&self, waiting: usize) -> RequestError {
        RequestError::backpressure(
            format!("{waiting} requests wait in range {}", self.range),
            50,
        )
    }

    /// Refuses a request that has no room to wait for its turn, and those of its request stream that have yet to arrive.
    pub(super) fn refuse_at_arrival(&mut self, waiter: ReceivedRequest, waiting: usize) {
        self.overflowed.reject(waiter.request.request_stream);
        self.refuse(waiter, Refusal::Blocked, self.crowded(waiting));
    }

    /// Refuses a request that has its turn, and no room to wait for something else.
    pub(super) fn refuse_crowded(&mut self, waiter: ReceivedRequest, waiting: usize) {
        self.refuse_in_turn(waiter, Refusal::Blocked, self.crowded(waiting));
    }

    /// Refuses a request that has its turn. After backpressure it is sent again, so later ones of its request stream must not pass it.
    pub(super) fn refuse_in_turn(
        &mut self,
        waiter: ReceivedRequest,
        reason: Refusal,
        error: RequestError,
    ) {
        if let Some(lead) = self.lead.as_mut().filter(|_| error.is_backpressure()) {
            lead.request_streams.reject(waiter.request.request_stream);
        }
        self.refuse(waiter, reason, error);
    }

    /// Whether requests must wait: this leader has yet to apply an entry of its term (own-entry-first, E1), a split or
    /// a step of a merge is not yet applied (nothing-behind-a-split, E3), the range is frozen for a merge, or the
    /// leadership is being transferred.
    pub(super) fn blocked(&self) -> bool {
        let ready = self.lead.as_ref().is_some_and(|l| l.ready);
        !ready
            || self.barrier.is_some()
            || self.is_frozen()
            || self.handover().is_some()
            || self.raw.raft.lead_transferee.is_some()
    }

    /// Whether requests are waiting and nothing blocks them any more.
    pub fn has_unblocked(&self) -> bool {
        self.lead.is_some() && !self.waiting.is_empty() && !self.blocked()
    }

    /// Takes the waiting requests once nothing blocks them. The epoch may have changed meanwhile,
    /// so each must be admitted again.
    pub fn take_unblocked(&mut self) -> Vec<ReceivedRequest> {
        if self.has_unblocked() {
            self.waiting.drain(..).collect()
        } else {
            Vec::new()
        }
    }

    pub(super) fn dispatch(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        confirmed: bool,
    ) {
        if let Some((evaluator, read_only, command)) = waiter.request.body.command() {
            let command = command.clone();
            return self.evaluate(ctx, waiter, evaluator, read_only, command, confirmed);
        }
        match &waiter.request.body {
            RequestBody::Admin(command) => {
                let command = command.clone();
                self.propose_admin(ctx, waiter, &command, confirmed);
            }
            RequestBody::Txn(message) => {
                let message = message.clone();
                self.transact(ctx, waiter, &message);
            }
            _ => unreachable!("a question for an outcome is answered before it is admitted"),
        }
    }

    /// Whether the disk of this store is almost full, or the stores with disk space are no quorum of the range. A leader with
    /// disk space would otherwise make the followers write until they stop, and the range would stop with them.
    pub(super) fn is_short_of_disk_space(&self, full_stores: &BTreeSet<StoreId>) -> bool {
        let has_disk_space = |store| !full_stores.contains(&store);
        if full_stores.is_empty() {
            return false;
        }
        !has_disk_space(self.store) || !self.has_live_quorum(&has_disk_space)
    }

    /// Memory of evaluated writes that are not applied, or not written yet, bytes, approximately. Those that travel in
    /// chunks, or wait for the rest of their transaction, count by an eighth: one of them must not keep others waiting.
    fn bytes_in_flight(&self) -> usize {
        let large = |lead: &LeaderState| (lead.slow.large_bytes() + lead.txns.step_bytes()) / 8;
        self.pending_writes.bytes() + self.lead.as_ref().map_or(0, large)
    }

    /// Calls `f` with the state that evaluations see: the pending writes over all that has taken effect.
    pub(super) fn with_state<T>(
        &self,
        engine: &dyn StateEngine,
        f: impl FnOnce(&dyn View) -> T,
    ) -> T {
        let through_chunks = self.collected.unwritten().map(|u| u.over(engine));
        let applied: &dyn View = match &through_chunks {
            Some(view) => view,
            None => engine,
        };
        f(&self.pending_writes.over(applied))
    }

    /// Why no further writes are accepted now, if so. `may_grow`: whether they may make the data larger.
    pub(super) fn overload(
        &self,
        ctx: &ReplicaContext<'_>,
        may_grow: impl FnOnce() -> bool,
    ) -> Option<(Refusal, RequestError)> {
        if self.is_short_of_disk_space(ctx.full_stores) && may_grow() {
            let what = ["the disk", "memory"][usize::from(ctx.config.is_in_memory)];
            let why = format!("{what} is almost full: only reads and deletions are accepted");
            let error = RequestError::busy(why, 1000);
            return Some((Refusal::DiskFull, error));
        }
        let in_flight = self.bytes_in_flight();
        let range = self.range;
        let is_behind = self.pending_writes.bytes() > BACKLOG_BYTES_MAX;
        (in_flight > ctx.config.pending_writes_bytes_max || is_behind).then(|| {
            let why = format!("{in_flight} bytes of writes in flight in range {range}");
            let error = RequestError::backpressure(why, 50);
            (Refusal::PendingWrites, error)
        })
    }

    /// The model that evaluates a command, unless the command is refused before that.
    fn model<'a>(
        &self,
        ctx: &ReplicaContext<'a>,
        evaluator: EvaluatorId,
        read_only: bool,
        command: &Bytes,
    ) -> Result<&'a Arc<dyn Evaluator>, (Refusal, RequestError)> {
        let Some(model) = ctx.evaluators.get(evaluator) else {
            let why = format!("no evaluator {} in this version", evaluator.0);
            return Err((Refusal::Invalid, RequestError::Invalid(why)));
        };
        let overload = if read_only {
            None
        } else {
            self.overload(ctx, || model.may_grow(command))
        };
        overload.map_or(Ok(model), Err)
    }

    /// Evaluates a command. See [`admit`](Self::admit) for `confirmed`.
    fn evaluate(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        evaluator: EvaluatorId,
        read_only: bool,
        command: Bytes,
        confirmed: bool,
    ) {
        let model = match self.model(ctx, evaluator, read_only, &command) {
            Ok(model) => model,
            Err((reason, error)) => return self.refuse_in_turn(waiter, reason, error),
        };
        let latest_ms = self.next_latest_ms(ctx);
        let descriptor = self.descriptor.as_ref().expect("a leader is initialised");
        let has_disk_space = !self.is_short_of_disk_space(ctx.full_stores);
        let (subscriptions, steps_max) = (ctx.subscriptions(), ctx.config.evaluation_steps_max);
        let may_clear = !read_only && self.may_clear();
        let lead = self.lead.as_mut().expect("only a leader evaluates");
        lead.memory.begin();
        let earlier = lead.memory.earlier_at(ctx.time_ms);
        let seed = ctx.next().wrapping_mul(SEED_STEP);
        let context = context(descriptor, ctx, latest_ms, seed);
        // Only this thread applies entries, and their batch is written by now: the engine shows
        // exactly the applied state (evaluated-on-applied-state, E8), except for chunks of a large write.
        let through_chunks = self.collected.unwritten().map(|u| u.over(&**ctx.engine));
        let applied: &dyn View = match &through_chunks {
            Some(view) => view,
            None => &**ctx.engine,
        };
        let view = self.pending_writes.over(applied);
        // free-without-locks
        let heeds = !lead.table.is_empty();
        let touching = AccessTrackingView::over(&view, &**model);
        let below: &dyn View = if heeds { &touching } else { &view };
        let (first, is_sampled) = (FirstKeyView::of(below), self.cell.is_sampled());
        let txn = Txn::new(if is_sampled { &first } else { below });
        let remembered = (lead.memory).over(self.range, descriptor.epoch.version, lead.term);
        let sees_locks = !(read_only && bugs::active(Bug::ExpiryOverLocks));
        let held = |from: &[u8]| sees_locks.then(|| lead.table.first_from(from).cloned())?;
        let mut txn = txn
            .with_watches(&remembered)
            .with_held_keys(&held)
            .with_clearing(may_clear.then_some(ctx.config.clear_records_min))
            .with_steps(steps_max)
            .with_disk_space(has_disk_space)
            .with_micros(earlier)
            .with_subscriptions(subscriptions);
        let run = || (model.evaluate(&context, &command, &mut txn), used_ns());
        let Some((reply, measured_ns)) = briefly(run) else {
            return self.offload_evaluation(ctx, waiter, SlowTask::Command(command));
        };
        *ctx.counter += u64::from(txn.seeds() - 1);
        let (watched, lookups) = (txn.take_watched(), txn.lookups());
        let (parking, notes) = (txn.take_parking(), txn.take_notes());
        let (author, cleared) = (txn.author(), txn.take_cleared());
        let (footprint, steps) = (txn.footprint(), steps_max - txn.steps_left());
        lead.request_streams.steps += steps;
        let has_hidden_elements = txn.has_hidden_elements();
        let (is_handed_back, writes) = (txn.is_handed_back(), txn.into_writes());
        if is_sampled {
            // A plain SET reads nothing.
            let key = first.into_key().or_else(|| writes.keys().next().cloned());
            key.into_iter().for_each(|key| self.cell.samples.add(key));
        }
        let (stream, place) = (waiter.request.request_stream, waiter.place);
        // The removal of an expired record is a write like all others (only-the-holder-writes).
        let removes_only = read_only && !writes.is_empty();
        if heeds && !(removes_only && bugs::active(Bug::ExpiryOverLocks)) {
            let mut touched = touching.into_touched(&writes);
            read_write_set::name(&**model, &command, LockAccess::Read, &mut touched);
            let obstacle = lead.table.obstacle(LockRequester::Command, &touched, place);
            if obstacle.is_some() {
                return self.wait_behind(ctx, waiter, touched, false);
            }
        }
        if is_handed_back {
            lead.request_streams.reject(stream);
        }
        let served = |writes| ServedCommands::one(&command, &reply, writes, steps, measured_ns);
        if !cleared.is_empty() {
            ctx.metrics.activity.observe(&**model, seed, served(true));
            return self.propose_clear(ctx, waiter, reply, &cleared, latest_ms);
        }
        let parking = parking.filter(|_| writes.is_empty());
        if let Some(wait) = parking.and_then(|it| lead.decide_wait(it, &model.named(&command))) {
            return self.park(ctx, waiter, wait, &model.named(&command));
        }
        let Some(waiter) = lead.heed_promises(waiter, (&**model, &command), &view, &writes) else {
            return;
        };
        let written = WholeOrChunked::new(writes, Some(&**model), WriteLimits::of(ctx.config));
        if let (WholeOrChunked::InChunks(chunks), false) = (&written, read_only)
            && self.yields(ctx.now)
        {
            let mut touched = chunks.touched();
            read_write_set::name(&**model, &command, LockAccess::Read, &mut touched);
            return self.wait_behind(ctx, waiter, touched, true);
        }
        let writes = !written.is_empty();
        ctx.metrics.activity.observe(&**model, seed, served(writes));
        self.cell.count_keys(footprint, steps, writes);
        self.cell.transactions.in_request_stream(stream, writes);
        let evaluation = EvaluatedCommand {
            reply,
            written,
            watched,
            has_hidden_elements,
            latest_ms,
            lookups,
            notes,
            author,
        };
        self.conclude(ctx, waiter, &**model, evaluation, confirmed);
    }

    /// Lets a request that has found nothing wait for a write to one of `lock_keys`.
    fn park(
        &mut self,
        ctx: &ReplicaContext<'_>,
        waiter: ReceivedRequest,
        wait: WaitDescription,
        lock_keys: &[Bytes],
    ) {
        let lead = self.lead.as_mut().expect("only a leader evaluates");
        if lead.parked.len() >= PARKED_MAX {
            let why = format!("{PARKED_MAX} clients are blocked in range {}", self.range);
            return self.refuse(waiter, Refusal::Blocked, RequestError::busy(why, 50));
        }
        let tenant = lock_keys.first().and_then(|it| tenant_of(it));
        let hashes = lock_keys.iter().map(|it| watch::hash(it)).collect();
        lead.parked
            .wait(waiter, wait, (tenant, hashes), ctx.now.mono_ns);
    }

    /// Refuses a request whose evaluation `does` something to `what`, outside this range. Nothing of it takes effect.
    pub(super) fn refuse_outside(
        &self,
        waiter: ReceivedRequest,
        does: &str,
        what: &dyn std::fmt::Debug,
    ) {
        let range = self.range;
        tracing::error!(range = range.0, does, ?what, "an evaluation left its range");
        let error = format!("the command {does} {what:?}, outside range {range}");
        self.refuse(waiter, Refusal::Invalid, RequestError::Invalid(error));
    }

    /// Hands on the writes of an evaluation, and releases its reply when that is safe (reply-waits-for-what-it-saw,
    /// E6).
    pub(super) fn conclude(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        model: &dyn Evaluator,
        evaluation: EvaluatedCommand,
        confirmed: bool,
    ) {
        let (reply, written, notes) = (evaluation.reply, evaluation.written, evaluation.notes);
        let latest_ms = evaluation.latest_ms;
        let lead = self.lead.as_ref().expect("only a leader evaluates");
        if lead.refused.has(&waiter) {
            return self.refuse_absent(waiter);
        }
        ctx.metrics.commands.increment();
        ctx.metrics.lookups.count(evaluation.lookups);
        let descriptor = self.descriptor.as_ref().expect("a leader is initialised");
        let outside = |key: &&Bytes| !descriptor.contains(key) || !(1..0xff).contains(&key[0]);
        let span = written.span();
        if let Some(key) = span.and_then(|(first, last)| [first, last].into_iter().find(outside)) {
            return self.refuse_outside(waiter, "writes", &key);
        }
        let lead = self.lead.as_mut().expect("only a leader evaluates");
        let changed = if evaluation.has_hidden_elements {
            written.metadata_records(model)
        } else {
            written.lock_keys(model)
        };
        lead.memory.end(changed, evaluation.watched);
        if !written.is_empty() {
            lead.wake(written.metadata_records(model));
            lead.slow.wrote(written.lock_keys(model));
        }
        let writes = match written {
            WholeOrChunked::Whole(writes) => writes,
            WholeOrChunked::InChunks(mut chunks) => {
                self.cell.writes.fetch_add(1, Ordering::Relaxed);
                self.clock_ms = self.clock_ms.max(latest_ms);
                chunks.notes = notes;
                chunks.guard(model, &descriptor.start);
                return self.write_command_in_chunks(waiter, reply, chunks);
            }
        };

        let leased = confirmed || self.lease_valid(ctx.now);
        if writes.is_empty() {
            self.cell.worker_reads.fetch_add(1, Ordering::Relaxed);
            self.tell(ctx, notes);
            return self.reply_without_writes(ctx, waiter, reply, leased);
        }
        self.cell.writes.fetch_add(1, Ordering::Relaxed);
        // The clock never runs back, so no version number is used twice (versions-never-repeat).
        self.clock_ms = self.clock_ms.max(latest_ms);
        if ctx.wants_lock_keys() {
            let lock_keys = writes
                .keys()
                .map(|key| key.slice(..model.lock_key(key).len()));
            self.note_author(lock_keys, evaluation.author);
        }
        self.pending_writes.add(writes);
        self.tell(ctx, notes);
        if bugs::active(Bug::ReplyBeforeCommit) {
            return waiter.complete(Ok(reply));
        }
        self.reply_with_batch(ctx, waiter, reply, true);
    }

    /// This round's batch has writes of `author` to these lock keys.
    pub(super) fn note_author(&mut self, lock_keys: impl Iterator<Item = Bytes>, author: u64) {
        let index = self.raw.raft.raft_log.last_index() + 1;
        let lead = self.lead.as_mut().expect("only a leader writes");
        lock_keys.for_each(|lock_key| lead.authors.note(index, lock_key, author));
    }

    /// Lets others know what an evaluation has noted, when all that it has seen and written is applied.
    pub(super) fn tell(&mut self, ctx: &mut ReplicaContext<'_>, notes: Vec<u8>) {
        let Some(notices) = ctx.notices.filter(|_| !notes.is_empty()) else {
            return;
        };
        let (sink, notes) = (notices.sink(), Bytes::from(notes));
        if self.pending_writes.is_empty() {
            return ctx.answers.push((sink, NOTES, Ok(notes)));
        }
        let index =
            self.raw.raft.raft_log.last_index() + u64::from(self.pending_writes.has_batch());
        self.tell_at(index, sink, NOTES, notes);
    }

    /// Sends a reply, or notes, when the entry at `index` is applied.
    pub(super) fn tell_at(
        &mut self,
        index: u64,
        sink: Arc<dyn ReplySink>,
        token: u64,
        reply: Bytes,
    ) {
        self.pending.push_back(PendingReply {
            index,
            writes: false,
            write: None,
            reply,
            sink,
            token,
        });
    }

    /// Releases the reply to an evaluation that has written nothing, when all that it saw is applied, and this replica
    /// has proved that it led. `leased`: it need not.
    pub(super) fn reply_without_writes(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        reply: Bytes,
        leased: bool,
    ) {
        if (leased && self.pending_writes.is_empty())
            || bugs::active(Bug::DirtyRefusal) && !is_read_only(&waiter)
        {
            ctx.metrics.reads.of(ReadPath::Worker).increment();
            ctx.answers.push((waiter.sink, waiter.token, Ok(reply)));
        } else if self.pending_writes.has_batch() {
            self.reply_with_batch(ctx, waiter, reply, false);
        } else if (leased || bugs::active(Bug::ReadBehindOldEntry))
            && !self.pending_writes.is_empty()
        {
            let index = self.raw.raft.raft_log.last_index();
            self.tell_at(index, waiter.sink, waiter.token, reply);
        } else {
            ctx.metrics.reads.of(ReadPath::ReadIndex).increment();
            let seen = if self.pending_writes.is_empty() {
                0
            } else {
                self.raw.raft.raft_log.last_index()
            };
            let answer = (!bugs::active(Bug::ReadOvertaken)).then_some((reply, seen));
            self.hold(waiter, answer);
        }
    }

    /// Keeps a read until a ReadIndex round has shown that this replica leads. Without an answer it is then admitted again.
    pub(crate) fn hold(&mut self, waiter: ReceivedRequest, answer: Option<(Bytes, u64)>) {
        let lead = self.lead.as_mut().expect("only a leader evaluates");
        lead.reads.push(WaitingRead { waiter, answer });
    }

    /// Queues a reply until this round's batch is applied. `writes`: the batch has writes of the request.
    pub(super) fn reply_with_batch(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        reply: Bytes,
        writes: bool,
    ) {
        let index = self.raw.raft.raft_log.last_index() + 1;
        if writes && waiter.write_id().is_some() {
            self.pending_writes
                .expect_more(write_outcomes::size_max(&reply));
        }
        self.reply_at(ctx, index, waiter, reply, writes);
        // Raft accepts no proposal while its Ready is being handled.
        let is_full = self.pending_writes.batch_bytes() > ctx.config.entry_bytes_max;
        if writes && is_full && self.in_ready.is_none() {
            self.propose_batch(ctx);
        }
    }

    /// Whether a local read at `now` is linearizable.
    pub fn lease_valid(&self, now: crate::event::ClockReading) -> bool {
        self.lead
            .as_ref()
            .is_some_and(|l| l.ready && !l.lease_forbidden)
            && !self.is_frozen()
            && now.mono_ns < self.cell.lease_until_ns()
    }

    /// Proposes what a leader has to write in this round. While it `is_held` at a backup's barrier, chunks and the removal of marks wait.
    pub(crate) fn propose_due(&mut self, ctx: &mut ReplicaContext<'_>, is_held: bool) {
        if !is_held || self.pending_writes.has_batch() {
            self.propose_batch(ctx);
        }
        if !is_held {
            self.propose_chunks(ctx);
        }
    }

    /// Whether this replica does not lead, or has applied all its writes.
    pub(crate) fn is_settled(&self) -> bool {
        let is_applied = self.applied.index == self.raw.raft.raft_log.last_index();
        self.lead.is_none() || is_applied && !self.pending_writes.has_batch() && !self.has_turns()
    }

    /// Proposes this round's writes as one entry. If raft drops it, the pending writes stay as they were,
    /// and the waiting clients get an error (failed-proposal-leaves-nothing, E4).
    pub fn propose_batch(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.remove_marks(ctx.now.mono_ns);
        if !self.pending_writes.has_batch() {
            return;
        }
        // outcome-in-entry
        let next = self.raw.raft.raft_log.last_index() + 1;
        let with_batch = self.pending.iter().rev().take_while(|p| p.index == next);
        let named = with_batch.filter_map(|p| Some((p.write?, &p.reply)));
        let more = named
            .clone()
            .map(|(_, reply)| write_outcomes::size_max(reply));
        let mut data = payload::encode_data(self.clock_ms, self.pending_writes.batch(), more.sum());
        named.for_each(|(id, reply)| write_outcomes::put(&mut data, id, reply));
        let demand = self.lead.as_mut().map(|it| &mut it.follower_demand);
        let is_wanted = demand.is_some_and(|it| it.wants_commit(&self.cell, ctx.now.mono_ns));
        let propose = |raw: &mut raft::RawNode<_>| {
            // Followers usually learn of the commit with the next entry or heartbeat. Telling them at once
            // doubles the messages of a group with few writes.
            raw.skip_bcast_commit(!is_wanted);
            raw.propose(Vec::new(), data)
        };
        match self.propose(ctx, propose) {
            Some(index) => self.pending_writes.proposed(index),
            None => {
                self.pending_writes.drop_batch();
                // Locks that were added or removed in this batch are not.
                self.read_locks_again();
                let next = self.raw.raft.raft_log.last_index() + 1;
                let error = self.not_leader();
                while let Some(p) = self.pending.pop_back_if(|p| p.index == next) {
                    ctx.metrics.refused.of(Refusal::Raft).increment();
                    p.sink.complete(p.token, Err(error.clone()));
                }
            }
        }
    }

    /// Proposes what the models write before the range is split at `cut`, see [`Evaluator::before_split`]. After an
    /// error the split must not be proposed.
    pub(crate) fn prepare_split(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        cut: &Bytes,
    ) -> Result<(), RequestError> {
        self.unpack_locks(ctx)?;
        let descriptor = self.descriptor.as_ref().expect("it leads");
        let latest_ms = ctx.time_ms.max(self.clock_ms);
        let context = context(descriptor, ctx, latest_ms, 0);
        let writes = self.with_state(&**ctx.engine, |view| {
            let mut txn = Txn::new(view);
            let mut models = ctx.evaluators.all();
            let written = models.try_for_each(|model| model.before_split(&context, cut, &mut txn));
            written.map(|()| txn.into_writes())
        });
        let writes =
            writes.map_err(|why| RequestError::Invalid(format!("no split at {cut:?}: {why}")))?;
        if writes.is_empty() {
            return Ok(());
        }
        let before = self.raw.raft.raft_log.last_index();
        self.clock_ms = self.clock_ms.max(latest_ms);
        self.pending_writes.add(writes);
        self.propose_batch(ctx);
        (self.raw.raft.raft_log.last_index() != before).ok_or_else(|| self.not_leader())
    }

    /// Appends one entry through `raft`. Returns `None` if raft dropped it; then nothing has
    /// changed.
    pub(crate) fn propose(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        raft: impl FnOnce(&mut raft::RawNode<crate::raft_storage::RaftStorage>) -> raft::Result<()>,
    ) -> Option<u64> {
        assert!(
            self.is_leader() && self.lead.is_some(),
            "only a leader proposes"
        );
        let before = self.raw.raft.raft_log.last_index();
        // Followers hear at once that a split, a merge or a membership change is committed: others
        // than the leader wait for it.
        self.raw.skip_bcast_commit(false);
        if let Err(e) = raft(&mut self.raw) {
            tracing::debug!(range = self.range.0, %e, "proposal dropped");
            return None;
        }
        let index = self.raw.raft.raft_log.last_index();
        assert_eq!(index, before + 1, "a proposal appends exactly one entry");
        let lead = self.lead.as_mut().expect("asserted above");
        lead.sends.push_back(InflightProposal {
            index,
            sent_ns: ctx.now.mono_ns,
            durable_ns: None,
        });
        lead.proposed = index;
        ctx.metrics.proposals.increment();
        Some(index)
    }

    /// Queues a reply until the entry at `index` is applied. `writes`: if the entry is lost, the
    /// outcome is unknown.
    pub(crate) fn reply_at(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        index: u64,
        waiter: ReceivedRequest,
        reply: Bytes,
        writes: bool,
    ) {
        let write = waiter.write_id().filter(|_| writes);
        ctx.traces
            .waits_for(waiter.request.mark, self.range, index, ctx.now.mono_ns);
        self.pending.push_back(PendingReply {
            index,
            writes,
            write,
            reply,
            sink: waiter.sink,
            token: waiter.token,
        });
    }

    /// Blocks requests until the entry at `index` is applied (nothing-behind-a-split, E3).
    pub(crate) fn raise_barrier(&mut self, index: u64) {
        assert!(self.barrier.is_none(), "two barriers at once");
        self.barrier = Some(index);
    }

    /// The split or the step of a merge is applied.
    pub(crate) fn lower_barrier(&mut self) {
        self.barrier = None;
    }

    /// Whether a split or a step of a merge is proposed and not yet applied.
    pub(crate) fn has_barrier(&self) -> bool {
        self.barrier.is_some()
    }

    /// Releases the replies that waited for entries up to `index`.
    pub(super) fn release(&mut self, index: u64, out: &mut Completions) {
        while let Some(p) = self.pending.pop_front_if(|p| p.index <= index) {
            out.push((p.sink, p.token, Ok(p.reply)));
        }
    }
}
