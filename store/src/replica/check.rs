//! A replica's part in the comparison of replicas (`docs/design/consistency.md`): checksum entries, and the replacement of its state.
//!
//! Invariants:
//! - same-entry-same-state: a replica applies nothing behind a checksum entry until the round's batch is written, and its state is pinned.
//!   No such entry lies among the chunks of a large write, where replicas may differ.
//! - replaced-in-place: a replica asks its leader for a snapshot, by raft's own means. It stays a voter, and keeps its term and its vote.
//!   It keeps its log and its records, too, until the snapshot has arrived whole. That snapshot covers all that it has acknowledged.
//! - request-is-a-lease: the replica takes no entries while it asks. So it stops asking when its leader changes, or the order is not repeated.

use super::{Ctx, Replica, Waiter};
use crate::admin::invalid;
use crate::event::Now;
use crate::payload;
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use raft::INVALID_INDEX;
use rangekv_proto::internal::admin_command::{Checksum, Rebuild};
use rangekv_proto::internal::AdminReply;
use rangekv_proto::ClusterVersion;

/// A replica asks for a snapshot for so long after the last order, ns.
const ORDER_NS: u64 = 3_000_000_000;

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Check {
    /// The last applied entry, if the state after it has yet to be pinned.
    pub due: Option<Checksum>,
    /// The id of the order for which a snapshot is asked, and when that order ends, monotonic ns.
    order: Option<(u64, u64)>,
    /// The id of the last order that was carried out.
    rebuilt: Option<u64>,
}

impl Check {
    /// A snapshot was installed.
    pub fn installed(&mut self) {
        self.rebuilt = self.order.take().map(|(id, _)| id).or(self.rebuilt);
    }
}

impl Replica {
    /// Proposes a checksum entry. The reply names its index.
    pub(crate) fn propose_checksum(
        &mut self,
        ctx: &mut Ctx<'_>,
        waiter: Waiter,
        wanted: &Checksum,
    ) {
        if ctx.cluster < ClusterVersion::CHECKSUMS {
            return invalid(waiter, "not all stores know checksums yet");
        }
        // same-entry-same-state
        if self.is_writing_chunks() {
            return self.change_after_slow_writes(ctx, waiter, false);
        }
        let data = payload::encode_checksum(wanted);
        let Some(index) = self.propose(ctx, |raw| raw.propose(Vec::new(), data)) else {
            return waiter.complete(Err(self.not_leader()));
        };
        let term = self.raw.raft.term;
        let reply = AdminReply { index, term }.encode_to_vec().into();
        self.reply_at(ctx, index, waiter, reply, false);
    }

    /// Pins the state if the last applied entry asks for that. The round's batch must be written.
    pub(super) fn pin_state(&mut self, ctx: &Ctx<'_>) {
        if let Some(wanted) = self.check.due.take() {
            let range = self.descriptor.clone().expect("it has applied an entry");
            let (at, state) = ((range, self.applied.index), ctx.engine.snapshot());
            ctx.checksums.pin(at, wanted, state, ctx.now.mono_ns);
        }
    }

    /// Takes an order to replace this replica's records, or its repetition. Returns whether the order is carried out.
    pub(crate) fn rebuild(&mut self, ctx: &Ctx<'_>, order: Rebuild) -> bool {
        if self.check.rebuilt == Some(order.id) {
            // The caller also waits while a damaged file is removed.
            let damage = ctx.engine.damage();
            return damage.is_none_or(|it| it.is_permanent || !it.spans.is_empty());
        }
        let (raft, log) = (&self.raw.raft, &self.raw.raft.raft_log);
        let stored = self.raw.store().entries_after(self.applied.index);
        // A merge counts on a replica that has acknowledged one of its steps, and can't wait for an installation.
        let is_plain = stored.chain(log.unstable_entries()).all(payload::is_plain);
        let is_free = self.descriptor.is_some() && !self.is_pinned() && self.raw.snap().is_none();
        if raft.term == order.term && is_plain && is_free {
            // The request is sent again, since a quiesced leader would not notice its loss.
            self.raw.raft.pending_request_snapshot = INVALID_INDEX;
            let is_asked = self.raw.request_snapshot().is_ok();
            self.check.order = is_asked.then_some((order.id, ctx.now.mono_ns + ORDER_NS));
        }
        false
    }

    /// Ends requests for snapshots that `message` shows to be out of date, before raft sees it.
    pub(super) fn heed_rebuilds(&mut self, now: Now, message: &Message) {
        let kind = message.get_msg_type();
        let raft = &mut self.raw.raft;
        if let Some((_, until_ns)) = self.check.order {
            // replaced-in-place: while it asks, raft would let any snapshot cut its log.
            let is_other = kind == MessageType::MsgSnapshot
                && (message.term != raft.term
                    || message.get_snapshot().get_metadata().index < raft.pending_request_snapshot);
            if is_other || now.mono_ns >= until_ns {
                self.stop_rebuild();
            }
        } else if kind == MessageType::MsgHeartbeatResponse
            || kind == MessageType::MsgAppendResponse && !message.reject
        {
            // A replica that still asks sends neither. Raft would withhold entries from it until a snapshot is sent.
            if let Some(progress) = raft.mut_prs().get_mut(message.from) {
                progress.pending_request_snapshot = INVALID_INDEX;
            }
        }
    }

    /// Takes entries again (request-is-a-lease). A snapshot that raft has accepted is still installed.
    pub(super) fn stop_rebuild(&mut self) {
        if self.raw.snap().is_none() {
            self.raw.raft.pending_request_snapshot = INVALID_INDEX;
            self.check.order = None;
        }
    }
}
