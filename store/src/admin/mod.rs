//! Commands that change a range itself: split, merge, membership, leader transfer.

mod barrier;
pub(crate) mod conf_change;
pub(crate) mod merge;
mod split;
mod status;
mod transfer;

use crate::replica::{ReceivedRequest, Replica, ReplicaContext};
use bytes::Bytes;
use prost::Message as _;
use rangekv_proto::internal::{AdminCommand, admin_command::Kind};
use rangekv_proto::{RangeDescriptor, RequestError, internal as pb};

pub(crate) fn invalid(waiter: ReceivedRequest, why: impl Into<String>) {
    waiter.complete(Err(RequestError::Invalid(why.into())));
}

/// The reply to a split or a merge: the ranges that have resulted.
fn ranges_reply(ranges: &[&RangeDescriptor]) -> Bytes {
    let route = |range: &&RangeDescriptor| pb::Route {
        range: Some((*range).into()),
        leader: None,
    };
    let reply = pb::HeartbeatReply {
        routes: ranges.iter().map(route).collect(),
        ..Default::default()
    };
    reply.encode_to_vec().into()
}

impl Replica {
    /// Proposes an admin command at a leader that is ready and not blocked. `confirmed`: this
    /// replica is known to have led after the command arrived.
    pub(crate) fn propose_admin(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        command: &Bytes,
        confirmed: bool,
    ) {
        // Earlier evaluations keep their place in the log.
        self.propose_batch(ctx);
        match AdminCommand::decode(command.clone()).map(|c| c.kind) {
            Ok(Some(Kind::Split(split))) => self.propose_split(ctx, waiter, split),
            Ok(Some(Kind::ChangeReplicas(change))) => self.propose_conf_change(ctx, waiter, change),
            Ok(Some(Kind::TransferLeader(transfer))) => self.transfer_leader(ctx, waiter, transfer),
            // The worker has both ranges, and continues the merge.
            Ok(Some(Kind::Merge(merge))) => self.merges.asked.push((waiter, merge)),
            Ok(Some(Kind::Barrier(_))) => self.propose_barrier(ctx, waiter),
            Ok(Some(Kind::VerifyLeader(_))) => self.verify_leader(ctx, waiter, confirmed),
            Ok(Some(Kind::Checksum(wanted))) => self.propose_checksum(ctx, waiter, &wanted),
            // These are answered by any replica, and do not reach this point.
            Ok(Some(Kind::Status(_) | Kind::Compact(_) | Kind::Rebuild(_)))
            | Ok(Some(Kind::RemoveCopyMark(_)) | None) => {
                invalid(waiter, "admin command without a kind")
            }
            Err(e) => invalid(waiter, format!("admin command does not decode: {e}")),
        }
    }
}
