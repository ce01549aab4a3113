//! A replica's state, for administrators and the placement driver, and other commands that any replica
//! answers, whether it leads or not.

use crate::replica::{Replica, ReplicaContext};
use bytes::Bytes;
use prost::Message as _;
use raft::ProgressState;
use rangekv_proto::internal::{self as pb, AdminCommand, admin_command::Kind};

impl Replica {
    /// The encoded reply, if `command` is one that any replica answers, not only the leader.
    pub(crate) fn own_reply(&mut self, ctx: &ReplicaContext<'_>, command: &Bytes) -> Option<Bytes> {
        match AdminCommand::decode(command.clone()).ok()?.kind? {
            Kind::Status(_) => {}
            Kind::Compact(_) => self.compact_wanted = true,
            Kind::RemoveCopyMark(seen) => self.remove_copy_mark(ctx, seen),
            Kind::Rebuild(order) => return Some(self.rebuild(ctx, order).encode_to_vec().into()),
            _ => return None,
        }
        Some(self.status(ctx).encode_to_vec().into())
    }

    /// This replica's status.
    pub fn status(&self, ctx: &ReplicaContext<'_>) -> pb::ReplicaStatus {
        let raft = &self.raw.raft;
        let lease = if self.lease_valid(ctx.now) {
            self.cell().lease_until_ns() - ctx.now.mono_ns
        } else {
            0
        };
        let contact_ns = if self.is_leader() {
            0
        } else {
            ctx.now.mono_ns.saturating_sub(self.last_contact_ns)
        };
        let (locked, oldest_ns) = self.locks(ctx.now);
        let (truncated, truncated_term) = self.raw.store().truncated();
        pb::ReplicaStatus {
            range: self.descriptor.as_ref().map(Into::into),
            replica: self.id.0,
            role: format!("{:?}", raft.state),
            term: raft.term,
            leader: self.leader_hint().map(Into::into),
            committed: raft.raft_log.committed,
            applied: self.applied.index,
            last_index: raft.raft_log.last_index(),
            last_log_term: raft.raft_log.last_term(),
            last_contact_ms: contact_ns / 1_000_000,
            durable_applied: self.durable_applied,
            log_bytes: self.raw.store().entries_bytes(),
            transferee: raft.lead_transferee.unwrap_or(0),
            peers: self.progress(ctx),
            truncated,
            truncated_term,
            pending_conf_change: raft.has_pending_conf(),
            lease_remaining_ms: lease / 1_000_000,
            size_bytes: self
                .descriptor
                .as_ref()
                .map(|d| crate::meta::spans(d).data)
                .map_or(0, |(start, end)| ctx.engine.approximate_size(&start, &end)),
            locked_keys: locked,
            oldest_lock_ms: oldest_ns / 1_000_000,
            merging: self.merging().map_or_default(|m| format!("{m:?}")),
        }
    }

    /// Progress of all members, in the order of the descriptor; empty unless this replica leads.
    fn progress(&self, ctx: &ReplicaContext<'_>) -> Vec<pb::PeerProgress> {
        let (Some(d), true) = (&self.descriptor, self.is_leader()) else {
            return Vec::new();
        };
        let progress = |member: &rangekv_proto::Replica| {
            let progress = self.raw.raft.prs().get(member.id.0)?;
            let own = member.id == self.id;
            Some(pb::PeerProgress {
                replica: member.id.0,
                store: member.store.0,
                matched: progress.matched,
                next: progress.next_idx,
                state: match progress.state {
                    _ if own => "leader",
                    ProgressState::Probe => "probe",
                    ProgressState::Replicate => "replicate",
                    ProgressState::Snapshot => "snapshot",
                }
                .into(),
                active: own || progress.recent_active,
                pending_snapshot: progress.pending_snapshot,
                caught_up: self.is_near(progress.matched, ctx.config),
            })
        };
        d.replicas.iter().filter_map(progress).collect()
    }
}
