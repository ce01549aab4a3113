//! Speculative runs: steps whose commands a later step may replace. A batch sends them, because its commands follow from predicted replies.
//!
//! The leader keeps the effects of each command apart. So it can drop the last ones, like a rollback to a savepoint.
//!
//! Invariants:
//! - After a speculative run, the attempt has written what its commands write if they are evaluated once, in their order
//!   (prepare-what-was-run).
//! - A command that the model refuses writes nothing, and changes no other reply (members-fail-alone).
//! - A lock key that the attempt has written counts as changed for the `WATCH` of a later command.

use super::super::lock_table::AccessSet;
use super::super::read_write_set::AccessTrackingView;
use super::prepare::{ParticipantOutcome, ParticipantTask, TxnStepEffect};
use crate::bugs::{self, Bug};
use crate::payload::Writes;
use crate::pending_writes::LayeredView;
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, SEED_STEP, Txn, View, WatchTracker};
use rangekv_proto::internal::txn_request::SpeculativeRun;
use std::ops::Bound;
use std::sync::Arc;

/// The most bytes of the replies to one speculative run or group. Its coordinator goes on in smaller steps after that error.
pub(super) const REPLIES_BYTES_MAX: usize = 16 << 20;

/// The writes and notes of one command.
#[derive(Debug, Default)]
pub(super) struct CommandEffect {
    writes: Writes,
    pub notes: Vec<u8>,
}

/// The leader's memory of writes, and the attempt's own writes.
struct AttemptWatches<'a>(&'a dyn WatchTracker, &'a Writes);

impl WatchTracker for AttemptWatches<'_> {
    fn stamp(&self) -> Bytes {
        self.0.stamp()
    }

    fn unchanged(&self, lock_key: &[u8], stamp: &[u8]) -> bool {
        let from = (Bound::Included(lock_key), Bound::Unbounded);
        let next = self.1.range::<[u8], _>(from).next();
        let is_written = next.is_some_and(|(key, _)| key.starts_with(lock_key));
        (!is_written || bugs::active(Bug::WatchMissesMembers)) && self.0.unchanged(lock_key, stamp)
    }
}

impl ParticipantTask {
    /// As [`run`](Self::run), for a speculative run.
    pub(super) fn run_speculatively(
        &self,
        speculative_run: &SpeculativeRun,
        context: &EvalContext<'_>,
        (view, watches): (&dyn View, &dyn WatchTracker),
        model: &dyn Evaluator,
        steps_max: u64,
    ) -> ParticipantOutcome {
        let now_ms = self.before.now_ms.unwrap_or(context.now_ms);
        let Some(kept) = self.before.effects.get(..speculative_run.keep as usize) else {
            let why = "a speculative run keeps commands that were never sent";
            return ParticipantOutcome::of(TxnStepEffect::Impossible(why.into()), now_ms);
        };
        let mut effects = kept.to_vec();
        let mut all = if kept.len() == self.before.effects.len()
            || bugs::active(Bug::SpeculativeRunKeepsWrites)
        {
            (*self.before.writes).clone()
        } else {
            kept.iter().flat_map(|it| it.writes.clone()).collect()
        };
        let touching = AccessTrackingView::over(view, model);
        let mut outcome = ParticipantOutcome::of(TxnStepEffect::Refused, now_ms);
        let (mut refused, mut written, mut reply_bytes) = (Vec::new(), Writes::new(), 0);
        let counted = Txn::new(view);
        for (index, command) in (0..).zip(&self.commands) {
            let context = outcome.next_context(context);
            let own = LayeredView::new(&all, &touching);
            let watches = AttemptWatches(watches, &all);
            let mut txn = Txn::new(&own)
                .with_steps(steps_max - outcome.steps)
                .with_disk_space(self.has_disk_space)
                .with_subscriptions(self.subscriptions)
                .with_watches(&watches)
                .with_micros(self.earlier + u64::from(index));
            let reply = model.evaluate(&context, command, &mut txn);
            reply_bytes += reply.len();
            if reply_bytes > REPLIES_BYTES_MAX {
                let why =
                    format!("the replies to a speculative run exceed {REPLIES_BYTES_MAX} bytes");
                return ParticipantOutcome::of(TxnStepEffect::Impossible(why), now_ms);
            }
            outcome.add(reply, &txn);
            outcome.steps = steps_max - txn.steps_left();
            counted.count(txn.lookups());
            refused.extend(txn.is_refused().then_some(index));
            let effect = if txn.is_refused() || speculative_run.dry.binary_search(&index).is_ok() {
                CommandEffect::default()
            } else {
                let notes = txn.take_notes();
                let writes = txn.into_writes();
                CommandEffect { writes, notes }
            };
            all.extend(effect.writes.clone());
            written.extend(effect.writes.keys().map(|key| (key.clone(), None)));
            effects.push(Arc::new(effect));
        }
        outcome.lookups = counted.lookups();
        outcome.touched = touching.into_touched(&written);
        outcome.change = match TxnStepEffect::outside(outcome.touched.lock_keys.keys(), context) {
            Some(impossible) => impossible,
            None => TxnStepEffect::SpeculativeRun {
                effects,
                writes: all,
                refused,
            },
        };
        outcome
    }
}

impl ParticipantOutcome {
    /// The context of the next command: the attempt's time, and a seed that no earlier command has taken.
    pub(super) fn next_context<'a>(&self, first: &EvalContext<'a>) -> EvalContext<'a> {
        EvalContext {
            now_ms: self.now_ms,
            // The time may have jumped since the attempt began.
            uncertainty_ms: crate::clocks::uncertainty_ms(self.now_ms, first.ttl_start_ms()),
            seed: first.seed.wrapping_add(SEED_STEP.wrapping_mul(self.seeds)),
            ..*first
        }
    }

    /// Takes in a command that `txn` has evaluated.
    pub(super) fn add(&mut self, reply: Bytes, txn: &Txn<'_>) {
        self.replies.push(reply);
        self.seeds += u64::from(txn.seeds());
        self.author = self.author.max(txn.author());
    }

    /// Of no commands.
    pub(super) fn of(change: TxnStepEffect, now_ms: u64) -> ParticipantOutcome {
        ParticipantOutcome {
            replies: Vec::new(),
            touched: AccessSet::default(),
            watched: Vec::new(),
            lookups: Default::default(),
            steps: 0,
            seeds: 0,
            notes: Vec::new(),
            author: 0,
            now_ms,
            change,
        }
    }
}
