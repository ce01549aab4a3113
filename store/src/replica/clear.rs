//! Clears spans: one log entry removes all records of a span, whatever lies there.
//!
//! Evaluate: the model names the spans instead of writes ([`Txn::clear_span`]). No lock key in them is held, nobody waits for
//!   one, and no transaction has scanned there. So only-the-holder-writes and no-overtaking hold without a check of
//!   what the spans contain.
//! Propose: after this round's batch. Nothing else is proposed or evaluated until the entry is applied
//!   (nothing-behind-a-split), because the pending writes can't show that records of the state engine are gone. Clears and chunks
//!   of large writes exclude each other, as admin entries and chunks do.
//! Apply: the spans become range deletions in the round's batch, together with the applied index (one-batch). They
//!   are blind writes and may be replayed.
//!
//! Invariant cleared-for-all: nobody knows which lock keys were removed, so all lock keys of the spans' [tenants](rangekv_model::tenants) count as written:
//! for `WATCH`, slow evaluations, blocked commands, readers on other threads, and those who keep copies. A span among the records of one
//! lock key holds only garbage, so nobody hears of it.
//!
//! [`Txn::clear_span`]: rangekv_model::eval::Txn::clear_span

use super::ready::RoundOutput;
use super::{ReceivedRequest, Replica, ReplicaContext, write_outcomes};
use crate::bugs::{self, Bug};
use crate::consistent_read::SeqlockTable;
use crate::metrics::Refusal;
use crate::{notices, payload};
use bytes::Bytes;
use rangekv_model::tenants::TenantSet;
use std::sync::atomic::Ordering;

/// `[start, end)`; `end` is never empty.
type SpanToClear = (Bytes, Bytes);

impl Replica {
    /// Whether spans can be cleared now. Commands remove records one by one otherwise.
    pub(super) fn may_clear(&self) -> bool {
        // Raft accepts no proposal while its Ready is being handled.
        self.in_ready.is_none()
            && !self.is_writing_chunks()
            && self.before_chunks().is_none()
            && self
                .lead
                .as_ref()
                .is_some_and(|lead| !lead.table.has_closed())
    }

    /// Whether spans that were chosen earlier can be cleared now.
    pub(super) fn may_clear_all(&self, spans: &[SpanToClear]) -> bool {
        let held = |start| self.lead.as_ref()?.table.first_from(start);
        let mut spans = spans.iter();
        self.may_clear() && spans.all(|(start, end)| held(start).is_none_or(|held| held >= end))
    }

    /// Proposes to clear `spans`. The reply leaves when they are cleared.
    pub(super) fn propose_clear(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        reply: Bytes,
        spans: &[SpanToClear],
        latest_ms: u64,
    ) {
        let descriptor = self.expect_descriptor();
        let is_inside = |(start, end): &SpanToClear| {
            let ends_inside = descriptor.end.is_empty() || *end <= descriptor.end;
            start < end
                && descriptor.contains(start)
                && ends_inside
                && crate::meta::is_user_key(start)
        };
        if let Some(outside) = spans.iter().find(|span| !is_inside(span)) {
            return self.refuse_outside(waiter, "clears", outside);
        }
        let lead = self.lead.as_ref().expect("only a leader evaluates");
        if lead.refused.has(&waiter) {
            return self.refuse_absent(waiter);
        }
        ctx.metrics.commands.increment();
        self.propose_batch(ctx);
        self.clock_ms = self.clock_ms.max(latest_ms);
        let mut data = payload::encode_clear(self.clock_ms, spans);
        if let Some(id) = waiter.write_id() {
            write_outcomes::put(&mut data, id, &reply);
        }
        let Some(index) = self.propose(ctx, |raw| raw.propose(Vec::new(), data)) else {
            let error = self.not_leader();
            return self.refuse(waiter, Refusal::Raft, error);
        };
        self.raise_barrier(index);
        self.cell.writes.fetch_add(1, Ordering::Relaxed);
        let lead = self.lead.as_mut().expect("it has just proposed");
        for span in spans.iter().filter(|it| !ctx.evaluators.is_garbage(it)) {
            let mut tenants = TenantSet::default();
            tenants.add_span(span);
            if !bugs::active(Bug::ClearUnnoticed) {
                lead.memory.forget(&tenants);
            }
            lead.slow.cleared(span);
            lead.wake_all(&tenants);
        }
        self.reply_at(ctx, index, waiter, reply, true);
    }

    /// Applies an entry that clears spans.
    pub(super) fn apply_clear(
        &mut self,
        ctx: &ReplicaContext<'_>,
        spans: Vec<SpanToClear>,
        round: &mut RoundOutput<'_>,
    ) {
        self.lower_barrier();
        self.cell.close_window();
        if self.lead.is_some() && !spans.iter().all(|it| ctx.evaluators.is_garbage(it)) {
            round.marks.extend(SeqlockTable::all());
            // invalidated-or-taken-over
            let wanted = ctx.notices.filter(|wanted| wanted.wants_lock_keys());
            if let Some((wanted, (start, _))) = wanted.zip(spans.first()) {
                let (_, end) = spans.last().expect("there is a first one");
                let told = Ok(notices::bounds(start, end));
                let told = (wanted.sink(), notices::TAKEN_OVER, told);
                round.completions.push(told);
            }
        }
        for (start, end) in spans {
            round.batch.clear(start, end);
        }
    }
}
