//! The leader lease, and ReadIndex for when there is none.
//!
//! A lease starts at the moment *before* messages were handed out that a quorum has since
//! acknowledged: an entry that committed, or the heartbeats of a ReadIndex round. Each follower in
//! that quorum votes for nobody else for the time that it has [promised](super::lease_promise).
//!
//! A read without a lease is evaluated when it arrives, and answered when a round shows that this replica
//! led then. If it were evaluated later, it would see writes that its own connection sent after it.
//!
//! A ReadIndex round begins only after the requests that it serves have arrived. Its context is
//! never used again, in any process (read-context-used-once, I13; etcd#20418).

use super::{ReadIndexRound, Replica, ReplicaContext, WaitingRead};
use raft::ReadState;
use std::sync::atomic::Ordering::Relaxed;

impl Replica {
    /// Starts a ReadIndex round if reads wait for one, or if the lease needs renewal.
    pub fn start_read_round(&mut self, ctx: &mut ReplicaContext<'_>) {
        let now = ctx.now.mono_ns;
        let lease_ns = self.promises.lease_ns(now);
        let frozen = self.is_frozen();
        let Some(lead) = self.lead.as_mut().filter(|lead| lead.ready) else {
            return;
        };
        // The heartbeats of these rounds were lost. Their reads join a new round, with a new context.
        while let Some(round) = lead.rounds.pop_front_if(|r| r.late) {
            lead.reads.extend(round.reads);
        }
        // Answers that came while the worker waited for its disk are only taken in after this. With a slow disk no
        // round would ever be confirmed if it were given up at once.
        // Nor would any be over a slow network. Raft's heartbeats repeat the question, so it may wait for long.
        for round in &mut lead.rounds {
            round.late = round.index.is_none() && now > round.sent_ns + ctx.config.election_ns();
        }
        let served = self.cell.local_reads.load(Relaxed) + self.cell.granted_reads.load(Relaxed);
        if served != lead.reads_seen {
            lead.reads_seen = served;
            lead.active_ns = now;
        }
        let until = self.cell.lease_until_ns();
        let renew = !self.sleep.quiesced
            && !lead.lease_forbidden
            && !frozen
            && lead.rounds.is_empty()
            && lead.sends.is_empty()
            && now < lead.active_ns + ctx.config.idle_ns()
            && until < now + lease_ns / 2;
        if lead.reads.is_empty() && !renew {
            return;
        }
        let mut context = Vec::with_capacity(24);
        context.extend_from_slice(&ctx.config.boot_id.to_be_bytes());
        context.extend_from_slice(&self.range.0.to_be_bytes());
        *ctx.counter += 1;
        context.extend_from_slice(&ctx.counter.to_be_bytes());
        let reads = std::mem::take(&mut lead.reads);
        let seen = reads.iter().filter_map(|held| held.answer.as_ref());
        lead.rounds.push_back(ReadIndexRound {
            context: context.clone(),
            sent_ns: now,
            index: None,
            late: false,
            seen: seen.map(|(_, index)| *index).max().unwrap_or(0),
            reads,
        });
        self.raw.read_index(context);
        self.after_step(ctx.now);
    }

    /// Notes the rounds that a quorum has confirmed.
    pub(super) fn confirm_rounds(&mut self, states: Vec<ReadState>) {
        let Some(lead) = self.lead.as_mut() else {
            return;
        };
        let mut renewed = None;
        for state in states {
            if let Some(round) = lead
                .rounds
                .iter_mut()
                .find(|r| r.context == state.request_ctx)
            {
                round.index = Some(state.index);
                round.late = false;
                renewed = Some(round.sent_ns);
            }
        }
        if let Some(sent_ns) = renewed {
            self.renew_lease(sent_ns);
        }
    }

    /// Answers the reads of confirmed rounds, once the round's index and the entries that the
    /// answers saw are applied.
    pub(super) fn serve_rounds(&mut self, ctx: &mut ReplicaContext<'_>) {
        loop {
            let applied = self.applied.index;
            let Some(lead) = self.lead.as_mut() else {
                return;
            };
            let Some(i) = lead
                .rounds
                .iter()
                .position(|r| r.index.is_some_and(|i| i.max(r.seen) <= applied))
            else {
                return;
            };
            let round = lead.rounds.remove(i).expect("position is in bounds");
            for WaitingRead { waiter, answer } in round.reads {
                match answer {
                    Some((reply, _)) => waiter.complete(Ok(reply)),
                    None => self.admit(ctx, waiter, true),
                }
            }
        }
    }

    /// Renews the lease, counted from `sent_ns`.
    pub(super) fn renew_lease(&mut self, sent_ns: u64) {
        let Some(lead) = self.lead.as_mut() else {
            return;
        };
        assert!(
            !self.sleep.quiesced,
            "range {}: quiesced, its lease renewed",
            self.range
        );
        if !lead.ready {
            lead.lease_from_ns = lead.lease_from_ns.max(sent_ns);
        } else if !lead.lease_forbidden && !self.is_frozen() {
            self.cell
                .extend_lease(sent_ns + self.promises.lease_ns(sent_ns));
        }
    }

    /// Ends the lease for the rest of the term, because a MsgTimeoutNow is about to be sent
    /// (lease-ends-first, I8).
    pub(crate) fn forbid_lease(&mut self) {
        if crate::bugs::active(crate::bugs::Bug::LeaseKeptAfterTransfer) {
            return;
        }
        if let Some(lead) = self.lead.as_mut() {
            lead.lease_forbidden = true;
        }
        self.cell.clear_lease();
    }

    /// Whether any read waits for a ReadIndex round.
    pub(crate) fn holds_reads(&self) -> bool {
        let in_rounds =
            |lead: &super::LeaderState| lead.rounds.iter().any(|it| !it.reads.is_empty());
        self.has_reads() || self.lead.as_ref().is_some_and(in_rounds)
    }

    /// Whether reads wait for the next round.
    pub fn has_reads(&self) -> bool {
        self.lead.as_ref().is_some_and(|l| !l.reads.is_empty())
    }
}
