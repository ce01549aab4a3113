//! Reads on the caller's own thread, without the worker: read-then-validate.
//!
//! A reader notes the range's generation, then reads the state. If the generation is unchanged afterwards
//! and the lease has not run out, this store led the range when it read, and had applied every
//! acknowledged write: the result is linearizable. All records of a command belong to one moment, see
//! [`crate::consistent_read`]. A follower has its leader's [`ReadIndex`] in place of a lease. The two halves are two functions, so that a test can pause a thread between them.

use crate::bugs::{self, Bug};
use crate::consistent_read::ConsistentView;
use crate::engine::StateEngine;
use crate::engine::unreadable::briefly;
use crate::event::ClockReading;
use crate::measure::activity::ServedCommands;
use crate::measure::load::FirstKeyView;
use crate::shared::{SharedRangeState, StoreShared};
use crate::sync::AtomicU64;
use crate::worker::Evaluators;
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, KeyLookupCounts, Txn};
use rangekv_model::time_budget::used_ns;
use rangekv_proto::internal::{Reads, ReadsReply};
use rangekv_proto::read_index::ReadIndex;
use rangekv_proto::{EvaluatorId, RangeId};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Steps that an evaluation may take here, see [`Txn::with_steps`]. Other connections of the thread wait for it.
const STEPS: u64 = 10_000;

/// [Reads of several ranges](LocalReader::read_ranges) are given up beyond so many bytes of replies, or so many nanoseconds.
const READS_BYTES_MAX: usize = 1 << 20;
const READS_NS_MAX: u64 = 10_000_000;

/// Serves local reads of one store. Cheap to clone, usable from any thread.
#[derive(Clone)]
pub struct LocalReader {
    pub(crate) shared: Arc<StoreShared>,
    pub(crate) engine: Arc<dyn StateEngine>,
    pub(crate) evaluators: Evaluators,
    seed: Arc<AtomicU64>,
}

/// A result that is not yet validated.
pub struct PendingRead {
    cell: Arc<SharedRangeState>,
    generation: u64,
    needs_lease: bool,
    reply: Bytes,
    lookups: KeyLookupCounts,
    /// See [`ConsistentView::true_since`].
    true_since: u64,
}

impl LocalReader {
    /// Creates a reader of the store whose worker publishes to `shared`.
    pub fn new(
        shared: Arc<StoreShared>,
        engine: Arc<dyn StateEngine>,
        evaluators: Evaluators,
    ) -> Self {
        LocalReader {
            shared,
            engine,
            evaluators,
            seed: Arc::default(),
        }
    }

    /// Evaluates a read-only command. `None`: only the worker can answer, for one of these reasons: there is no lease,
    /// the bounds have changed, the command found an expired record, which the worker must remove, or has something to
    /// [note](Txn::note), the command is slow, or it reads a lock key of which only a part is written.
    pub fn begin(
        &self,
        range: RangeId,
        version: u64,
        evaluator: EvaluatorId,
        command: &Bytes,
        now: ClockReading,
    ) -> Option<PendingRead> {
        self.begin_with((range, version), None, evaluator, command, now)
    }

    /// As [`begin`](Self::begin). With an answer of the range's `leader`, it reads at a follower.
    #[inline]
    pub fn begin_with(
        &self,
        (range, version): (RangeId, u64),
        leader: Option<&ReadIndex>,
        evaluator: EvaluatorId,
        command: &Bytes,
        now: ClockReading,
    ) -> Option<PendingRead> {
        let (cell, generation, ((reply, read_only, lookups), true_since)) = self.at_a_moment(
            (range, version),
            leader,
            evaluator,
            now,
            |context, model, view, cell| {
                let done = evaluate(context, command, model, view, cell, &self.shared)?;
                Some((done, view.true_since()))
            },
        )?;
        if !read_only {
            return None;
        }
        // The few reads that fail their validation count again when they are repeated.
        self.shared.metrics.lookups.by_database.count(lookups);
        Some(PendingRead {
            cell,
            generation,
            needs_lease: leader.is_none(),
            reply,
            lookups,
            true_since,
        })
    }

    /// Evaluates read-only commands of several ranges, and says since when their replies have been true. `mono_ns` reads the clock.
    /// `None`: only the worker can answer one of them, as for [`begin`](Self::begin), or they take too much together.
    pub fn read_ranges(
        &self,
        reads: &Reads,
        now: ClockReading,
        mono_ns: impl Fn() -> u64,
    ) -> Option<ReadsReply> {
        let evaluator = EvaluatorId(u8::try_from(reads.evaluator).ok()?);
        let began = self.shared.marks.changes.load(Ordering::Acquire);
        let (mut replies, mut bytes, mut true_since) =
            (Vec::with_capacity(reads.reads.len()), 0, 0);
        for read in &reads.reads {
            let range = RangeId(read.range);
            let read = self.begin(range, read.version, evaluator, &read.command, now)?;
            let mono_ns = mono_ns();
            (bytes, true_since) = (bytes + read.reply.len(), read.true_since.max(true_since));
            if bytes > READS_BYTES_MAX || mono_ns > now.mono_ns + READS_NS_MAX {
                return None;
            }
            replies.push(read.validate(ClockReading { mono_ns, ..now })?);
        }
        let boot = self.shared.boot_id.load(Ordering::Acquire);
        Some(ReadsReply {
            replies,
            boot,
            began,
            true_since,
        })
    }

    /// Calls `read` with a view of one moment, and again with a snapshot if it was given up for lack of one. Also returns the
    /// range's cell and generation. `None` if `read` has no result, the bounds are not of `version`, or neither a lease nor the
    /// `leader` allows the read.
    #[inline]
    pub(crate) fn at_a_moment<T>(
        &self,
        (range, version): (RangeId, u64),
        leader: Option<&ReadIndex>,
        evaluator: EvaluatorId,
        now: ClockReading,
        read: impl Fn(
            &EvalContext<'_>,
            &dyn Evaluator,
            &ConsistentView<'_>,
            &SharedRangeState,
        ) -> Option<T>,
    ) -> Option<(Arc<SharedRangeState>, u64, T)> {
        let cell = self.shared.cell(range)?;
        let generation = cell.generation();
        let may_read = match leader {
            None => now.mono_ns < cell.lease_until_ns(),
            Some(leader) => cell.window.indexes().is_some_and(|(first, last)| {
                let is_applied = leader.index <= last || bugs::active(Bug::ReadBeforeApply);
                leader.version == version && first <= leader.index && is_applied
            }),
        };
        if cell.version() != version || !may_read {
            return None;
        }
        let model = &**self.evaluators.get(evaluator)?;
        let route = cell.route()?;
        // After `ctl recover`, a replica of another term may have other entries with the same indexes.
        if leader.is_some_and(|it| route.leader.is_none_or(|own| own.term != it.term)) {
            return None;
        }
        // A later time is safe, since only the leader answers for an expired key.
        let now_ms = self
            .shared
            .time_ms(now)
            .max(leader.map_or(0, |it| it.time_ms));
        let context = EvalContext {
            now_ms,
            // A read creates no versions. Commands that write go to the worker.
            uncertainty_ms: 0,
            latest_ms: now_ms,
            seed: self
                .seed
                .fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed),
            start: crate::meta::user_start(&route.range.start),
            end: if bugs::active(Bug::ScanNotClipped) {
                &[]
            } else {
                &route.range.end
            },
            cluster: self.shared.cluster_version(),
            cache: None,
        };
        let led = (&*cell, generation);
        let moment = ConsistentView::new(&*self.engine, &self.shared.marks, model, led);
        let moment = moment.without(leader.map_or(0, |it| it.held));
        let mut result = read(&context, model, &moment, &cell);
        if result.is_none() && moment.needs_snapshot() {
            result = read(&context, model, &moment.of_snapshot()?, &cell);
        }
        Some((cell, generation, result?))
    }
}

/// Returns the reply, whether the command has only read, and its lookups; `None` if the evaluation was given up.
fn evaluate(
    context: &EvalContext<'_>,
    command: &Bytes,
    model: &dyn Evaluator,
    view: &ConsistentView<'_>,
    cell: &SharedRangeState,
    shared: &StoreShared,
) -> Option<(Bytes, bool, KeyLookupCounts)> {
    let (first, subscriptions) = (FirstKeyView::of(view), shared.subscriptions());
    let txn = if cell.is_sampled() {
        Txn::new(&first)
    } else {
        Txn::new(view)
    };
    let mut txn = txn.with_steps(STEPS).with_subscriptions(subscriptions);
    let (reply, measured_ns) = briefly(|| (model.evaluate(context, command, &mut txn), used_ns()))?;
    let (read_only, lookups) = (txn.is_read_only(), txn.lookups());
    if read_only {
        let steps = STEPS - txn.steps_left();
        cell.count_keys(txn.footprint(), steps, false);
        let served = ServedCommands::one(command, &reply, false, steps, measured_ns);
        shared.metrics.activity.observe(model, context.seed, served);
    }
    drop(txn);
    if let Some(key) = first.into_key() {
        cell.samples.add(key);
    }
    Some((reply, read_only, lookups))
}

impl PendingRead {
    /// The reply, if the lease, or the follower's window, covered the whole read.
    pub fn validate(self, now: ClockReading) -> Option<Bytes> {
        let valid = self.cell.generation() == self.generation
            && (!self.needs_lease || now.mono_ns < self.cell.lease_until_ns());
        valid.then(|| {
            self.cell.read_locally(self.lookups);
            self.reply
        })
    }
}
