//! Moves a range's leadership to a voter on another store.
//!
//! All proposed entries are applied first, while requests wait. The lease ends for the whole term before anything is
//! sent (lease-ends-first, I8): a delayed MsgTimeoutNow lets its receiver campaign at any later time, despite the other
//! replicas' promises.

use super::invalid;
use crate::event::ClockReading;
use crate::replica::{ReceivedRequest, Replica, ReplicaContext};
use bytes::Bytes;
use rangekv_proto::internal::admin_command::TransferLeader;
use rangekv_proto::{RangeDescriptor, ReplicaId, ReplicaRole, RequestError, StoreId};

impl Replica {
    pub(super) fn transfer_leader(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        transfer: TransferLeader,
    ) {
        let store = StoreId(transfer.store);
        let d = self.expect_descriptor();
        let Some(&rangekv_proto::Replica { id, role, .. }) = d.replica_on(store) else {
            let why = format!("store {store} has no replica of range {}", d.id);
            return invalid(waiter, why);
        };
        if id == self.id {
            return waiter.complete(Ok(Bytes::new()));
        }
        if role != ReplicaRole::Voter {
            let why = format!("replica {id} on store {store} is a {role:?}");
            return invalid(waiter, why);
        }
        if self.is_writing_chunks() {
            return self.change_after_slow_writes(ctx, waiter, false);
        }
        if self.transfer_to(ctx, id) {
            waiter.complete(Ok(Bytes::new()));
        } else {
            let range = self.range;
            let why = format!("replica {id} on store {store} lags, or range {range} is changing");
            waiter.complete(Err(RequestError::busy(why, 100)));
        }
    }

    /// Starts a transfer if the target is near the end of the log, and need not apply a pending
    /// change first (tikv#17363).
    pub(crate) fn transfer_to(&mut self, ctx: &mut ReplicaContext<'_>, target: ReplicaId) -> bool {
        if self.is_writing_chunks() {
            // A store that is about to stop tries again every tick.
            self.hold_back_slow_writes(ctx.now, ctx.config);
            return false;
        }
        let raft = &self.raw.raft;
        // raft forgets once per election timeout who has answered, and a worker with a slow disk hears the next answers
        // only after its sync.
        let answers = |recent: bool| recent || self.cell().keeping_up().contains(&target);
        let near = self
            .progress_of(target.0)
            .is_some_and(|p| answers(p.recent_active) && self.is_near(p.matched, ctx.config));
        if !near
            || raft.has_pending_conf()
            || raft.lead_transferee.is_some()
            || self.handover().is_some()
            || self.has_barrier()
            || self.is_pinned()
        {
            return false;
        }
        self.propose_batch(ctx);
        if !self.is_leader() {
            return false;
        }
        self.hand_over_to(target, ctx.now.mono_ns + ctx.config.election_ns());
        self.continue_handover(ctx.now);
        true
    }

    /// Hands over when all proposed entries are applied, or gives up when the time is over.
    /// Requests wait meanwhile. Otherwise the successor could be elected before this replica learns
    /// that their entries are committed, and their outcome would be unknown. Reads that are evaluated are answered first,
    /// too: their gateways could not repeat them, if later commands of their connections have taken effect.
    pub(crate) fn continue_handover(&mut self, now: ClockReading) {
        let Some((target, until_ns)) = self.handover() else {
            return;
        };
        if self.applied.index < self.raw.raft.raft_log.last_index() || self.holds_reads() {
            if now.mono_ns >= until_ns {
                self.end_handover();
            }
            return;
        }
        self.end_handover();
        self.forbid_lease();
        self.raw.transfer_leader(target.0);
        self.after_step(now);
    }

    /// Whether this replica leads although its configuration gives it no vote, or soon none.
    pub fn must_hand_over(&self) -> bool {
        let role =
            |d: &RangeDescriptor| d.replicas.iter().find(|r| r.id == self.id).map(|r| r.role);
        self.is_leader()
            && !matches!(
                self.descriptor.as_ref().and_then(role),
                Some(ReplicaRole::Voter | ReplicaRole::IncomingVoter)
            )
    }

    /// The best voter to take over: the one with the longest log, on a store that is not about to
    /// stop itself.
    pub fn best_successor(&self, leaving: &dyn Fn(StoreId) -> bool) -> Option<ReplicaId> {
        let d = self.descriptor.as_ref()?;
        d.replicas
            .iter()
            .filter(|r| matches!(r.role, ReplicaRole::Voter | ReplicaRole::IncomingVoter))
            .filter(|r| r.id != self.id && !leaving(r.store))
            .filter_map(|r| Some((r.id, self.progress_of(r.id.0)?)))
            .filter(|(_, p)| p.recent_active)
            .max_by_key(|(id, p)| (p.matched, std::cmp::Reverse(*id)))
            .map(|(id, _)| id)
    }
}
