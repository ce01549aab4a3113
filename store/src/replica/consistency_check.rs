//! A replica's part in the comparison of replicas (`docs/design/consistency.md`): checksum entries, and the replacement of its state.
//!
//! Invariants:
//! - same-entry-same-state: a replica applies nothing behind a checksum entry until the round's batch is written, and its state is pinned.
//!   No such entry lies among the chunks of a large write, where replicas may differ.
//! - replaced-in-place: a replica asks its leader for a snapshot, by raft's own means. It stays a voter, and keeps its term and its vote.
//!   It keeps its log and its records, too, until the snapshot has arrived whole. That snapshot covers all that it has acknowledged.
//! - request-is-a-lease: the replica takes no entries while it asks. So it stops asking when its leader changes, or the order is not repeated.
//!   Its leader then sends it entries again, although a snapshot may be under way.
//! - damaged-leads-last: a replica that may have keys in a damaged file leads only if no other voter does, because a leader reads its records.

use super::{ReceivedRequest, Replica, ReplicaContext};
use crate::engine::FileDamage;
use crate::event::ClockReading;
use crate::{meta, payload};
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_INDEX, ProgressState};
use rangekv_proto::StoreId;
use rangekv_proto::internal::admin_command::{Checksum, Rebuild};

/// A replica asks for a snapshot for so long after the last order, ns.
const ORDER_NS: u64 = 3_000_000_000;
/// A damaged replica lets so many of its turns to campaign pass: some seconds. Then it may be the only one whose log can win.
const TURNS_PASSED: u32 = 4;
/// A damaged leader offers its leadership to each voter once in this time, ns. Writes wait while a damaged one ignores the offer.
const OFFER_AGAIN_NS: u64 = 60_000_000_000;

/// A replica's state in consistency checks: the checksum that is due, and any request to replace its data.
#[derive(Default)]
pub(super) struct ConsistencyCheckState {
    /// The last applied entry, if the state after it has yet to be pinned.
    pub due: Option<Checksum>,
    /// The id of the order for which a snapshot is asked, and when that order ends, monotonic ns.
    order: Option<(u64, u64)>,
    /// The id of the last order that was carried out.
    rebuilt: Option<u64>,
    /// An order has come, and no snapshot since.
    is_wrong: bool,
    /// The replica may have keys in a damaged file.
    is_damaged: bool,
    /// The stores to which it has offered its leadership for that reason, and when it forgets them, monotonic ns.
    offered: (Vec<StoreId>, u64),
}

impl ConsistencyCheckState {
    /// Whether the replica's records may be wrong.
    pub fn is_suspect(&self) -> bool {
        self.is_damaged || self.is_wrong
    }

    /// A snapshot was installed.
    pub fn installed(&mut self) {
        self.is_wrong = false;
        self.rebuilt = self.order.take().map(|(id, _)| id).or(self.rebuilt);
    }
}

impl Replica {
    /// Proposes a checksum entry. The reply names its index.
    pub(crate) fn propose_checksum(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        wanted: &Checksum,
    ) {
        // same-entry-same-state
        if self.is_writing_chunks() {
            return self.change_after_slow_writes(ctx, waiter, false);
        }
        let data = payload::encode_checksum(wanted);
        let Some(index) = self.propose(ctx, |raw| raw.propose(Vec::new(), data)) else {
            return waiter.complete(Err(self.not_leader()));
        };
        self.reply_at(ctx, index, waiter, self.admin_reply(index), false);
    }

    /// Pins the state if the last applied entry asks for that. The round's batch must be written.
    pub(super) fn pin_state(&mut self, ctx: &ReplicaContext<'_>) {
        if let Some(wanted) = self.check.due.take() {
            let range = self.descriptor.clone().expect("it has applied an entry");
            let (at, state) = ((range, self.applied), ctx.engine.snapshot());
            ctx.checksums.pin(at, wanted, state, ctx.now.mono_ns);
        }
    }

    /// Takes an order to replace this replica's records, or its repetition. Returns whether the order is carried out.
    pub(crate) fn rebuild(&mut self, ctx: &ReplicaContext<'_>, order: Rebuild) -> bool {
        if self.check.rebuilt == Some(order.id) {
            // The caller also waits while a damaged file is removed.
            let damage = ctx.engine.damage();
            return damage.is_none_or(|it| it.is_permanent || !it.spans.is_empty());
        }
        self.check.is_wrong = true;
        self.cell.close_window();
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
    pub(super) fn heed_rebuilds(&mut self, now: ClockReading, message: &Message) {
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
            // A replica that still asks sends neither. Raft would withhold entries from it until a snapshot has arrived.
            let (truncated, _) = raft.store().truncated();
            if let Some(progress) = raft.mut_prs().get_mut(message.from) {
                let asked =
                    std::mem::replace(&mut progress.pending_request_snapshot, INVALID_INDEX);
                let needs_none = asked != INVALID_INDEX && progress.matched >= truncated;
                if needs_none && progress.state == ProgressState::Snapshot {
                    // The late snapshot cuts no log: raft ignores one that a replica has not asked for, and whose entry it has.
                    progress.snapshot_failure();
                    progress.become_probe();
                }
            }
        }
    }

    /// Notes whether this replica may have keys in the engine's damaged file, and returns that (damaged-leads-last).
    pub(crate) fn heed_damage(&mut self, damage: Option<&FileDamage>) -> bool {
        let both = damage.zip(self.descriptor.as_ref());
        self.check.is_damaged = both.is_some_and(|(it, d)| it.may_hit(&meta::spans(d).all()));
        if self.check.is_damaged {
            self.cell.close_window();
        }
        if !self.is_leader() {
            self.check.offered.0.clear();
        }
        self.check.is_damaged
    }

    /// Whether this replica leaves its `nth` turn to campaign, counted from 1, to the others.
    pub(super) fn passes_turn(&self, nth: u32) -> bool {
        self.check.is_damaged && nth <= TURNS_PASSED && !self.is_quorum(&[self.id.0])
    }

    /// Offers the leadership of a damaged replica to the next voter, unless a transfer is under way.
    pub(crate) fn offer_leadership(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        leaving: &dyn Fn(StoreId) -> bool,
    ) {
        if ctx.now.mono_ns >= self.check.offered.1 {
            self.check.offered = (Vec::new(), ctx.now.mono_ns + OFFER_AGAIN_NS);
        }
        let next = self.best_successor(&|it| leaving(it) || self.check.offered.0.contains(&it));
        if let Some(to) = next.filter(|to| self.transfer_to(ctx, *to)) {
            let store = self.store_of(to);
            self.check.offered.0.extend(store);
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
