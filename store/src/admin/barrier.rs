//! Commands that prove leadership, or that everything before them is applied.

use crate::replica::{ReceivedRequest, Replica, ReplicaContext};
use prost::Message as _;
use rangekv_proto::internal::AdminReply;

impl Replica {
    /// Proposes an empty entry, answered when it is applied.
    pub(super) fn propose_barrier(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
    ) {
        match self.propose(ctx, |raw| raw.propose(Vec::new(), Vec::new())) {
            // If the entry is lost, the client can simply ask again.
            Some(index) => self.reply_at(ctx, index, waiter, self.admin_reply(index), false),
            None => waiter.complete(Err(self.no_leader())),
        }
    }

    /// Answers at once under a lease, else after a ReadIndex round.
    pub(super) fn verify_leader(
        &mut self,
        ctx: &ReplicaContext<'_>,
        waiter: ReceivedRequest,
        confirmed: bool,
    ) {
        if confirmed || self.lease_valid(ctx.now) {
            waiter.complete(Ok(self.admin_reply(self.applied.index)));
        } else {
            self.hold(waiter, None);
        }
    }

    pub(crate) fn admin_reply(&self, index: u64) -> bytes::Bytes {
        let term = self.raw.raft.term;
        AdminReply { index, term }.encode_to_vec().into()
    }
}
