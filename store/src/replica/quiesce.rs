//! Quiescence: a group without work costs nothing. Its leader sends no heartbeats, its followers'
//! election clocks stand still, and no replica is ticked.
//!
//! A leader quiesces its group when it has had no request for a while, all of its log is applied,
//! and all replicas on live stores have the whole log, a quorum among them. It tells each of them
//! once ("quiesce at this term and index") and waits for no answer. A follower that misses the
//! message, or has another log, goes on ticking, campaigns, and by that wakes the others.
//!
//! In place of a quiesced follower's election clock, [`crate::worker`] counts in ticks how long the
//! leader's *store* has been silent. When that store is silent for an election timeout, all followers
//! of its leaders wake with expired clocks, and campaign in turn (`election`). A replica that was
//! down keeps no group awake. When its store is heard again, the leaders of its groups wake.
//!
//! Everything else that concerns the group wakes a replica: messages, requests, membership changes.
//! Acknowledgements that change nothing do not, or the answers to the last heartbeats would wake the leader.
//!
//! Invariants:
//! - a quiesced leader has nothing in flight, and all of its log is applied;
//! - a quiesced follower knows a leader, and all of its log is committed;
//! - no lease is renewed while quiesced: the first read after an idle time takes a ReadIndex round;
//! - no replica campaigns during its promise to a leader, however its clock was set.

use super::{LeaderState, Replica};
use crate::bugs::{self, Bug};
use crate::config::Config;
use crate::event::ClockReading;
use crate::wire::{EnvelopePayload, RaftEnvelope};
use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, StateRole};
use rangekv_proto::{ReplicaId, StoreId};

/// The point at which a leader quiesces its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuiescePoint {
    /// The leader's term.
    pub term: u64,
    /// Last index of the log, committed and applied by the leader.
    pub index: u64,
    /// Term of that entry.
    pub log_term: u64,
}

/// Whether a replica is quiesced.
#[derive(Default)]
pub(super) struct QuiesceState {
    /// The replica is not ticked.
    pub quiesced: bool,
    /// Ticks since this replica was last quiesced, or created.
    pub awake_ticks: usize,
}

impl Replica {
    /// Whether this replica is quiesced.
    pub fn is_quiesced(&self) -> bool {
        self.sleep.quiesced
    }

    /// The leader's store, if known; `None` if this replica leads.
    pub fn leader_store(&self) -> Option<StoreId> {
        let leader = ReplicaId(self.raw.raft.leader_id);
        (leader != self.id)
            .then(|| self.peers.get(&leader).copied())
            .flatten()
    }

    /// Whether this leader may quiesce its group. `is_live`: whether a store is heard.
    pub fn may_quiesce(
        &self,
        now: ClockReading,
        config: &Config,
        is_live: &dyn Fn(StoreId) -> bool,
    ) -> bool {
        let Some(lead) = &self.lead else {
            return false;
        };
        // Before the group quiesces again, at least one heartbeat must go out and be answered.
        let idle = now.mono_ns >= lead.active_ns + config.idle_ns()
            && self.sleep.awake_ticks > 2 * config.heartbeat_ticks;
        if self.sleep.quiesced || !idle || !lead.ready || !self.has_nothing_in_flight() {
            return false;
        }
        let Some(d) = &self.descriptor else {
            return false;
        };
        let last = self.raw.raft.raft_log.last_index();
        let mut live: Vec<u64> = vec![self.id.0];
        for (id, progress) in self.raw.raft.prs().iter() {
            let store = self.peers.get(&ReplicaId(*id)).copied();
            if *id == self.id.0 || !store.is_some_and(is_live) {
                continue;
            }
            if progress.matched != last || progress.state == ProgressState::Snapshot {
                return false;
            }
            live.push(*id);
        }
        !d.is_joint() && !self.must_hand_over() && !self.is_pinned() && self.is_quorum(&live)
    }

    /// Whether a quorum of this group's voters is on live stores.
    pub fn has_live_quorum(&self, is_live: &dyn Fn(StoreId) -> bool) -> bool {
        let is_live = |id: &ReplicaId| {
            *id == self.id || self.peers.get(id).is_some_and(|store| is_live(*store))
        };
        let ids = self.peers.keys().filter(|id| is_live(id));
        self.is_quorum(&ids.map(|id| id.0).collect::<Vec<_>>())
    }

    pub(super) fn is_quorum(&self, ids: &[u64]) -> bool {
        let ids = ids.iter().copied().collect();
        self.raw.raft.prs().has_quorum(&ids)
    }

    /// Whether every request is answered, and all of the log is applied.
    fn has_nothing_in_flight(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let last = log.last_index();
        let lead_is_idle = self.lead.as_ref().is_some_and(|l| {
            let silent = l.sends.is_empty() && l.reads.is_empty() && l.rounds.is_empty();
            // awake-while-locked
            silent
                && l.slow.is_idle()
                && l.table.is_empty()
                && l.request_streams.is_idle()
                && l.txns.is_empty()
                && l.parked.is_empty()
        });
        lead_is_idle
            && (self.applied.index, log.committed) == (last, last)
            && self.pending_writes.is_empty()
            && self.pending.is_empty()
            && self.waiting.is_empty()
            && self.merges.asked.is_empty()
            && self.syncing.held.is_empty()
            && self.syncing.unsynced.is_empty()
            && self.syncing.released.is_empty()
            && self.barrier.is_none()
            && self.raw.raft.lead_transferee.is_none()
            && !self.raw.raft.has_pending_conf()
            && !self.raw.has_ready()
    }

    /// Quiesces the group. Returns the messages for the replicas on live stores.
    pub fn quiesce(&mut self, is_live: &dyn Fn(StoreId) -> bool) -> Vec<(StoreId, RaftEnvelope)> {
        let log = &self.raw.raft.raft_log;
        let at = QuiescePoint {
            term: self.raw.raft.term,
            index: log.last_index(),
            log_term: log.last_term(),
        };
        self.outcomes.rest();
        self.sleep.quiesced = true;
        let others = self.others().into_iter();
        others
            .filter(|(_, store)| is_live(*store))
            .map(|(to, store)| (store, self.say(to, EnvelopePayload::Quiesce(at))))
            .collect()
    }

    /// The leader `from` has quiesced the group. Returns whether this replica follows.
    pub fn quiesce_as_told(
        &mut self,
        now: ClockReading,
        from: ReplicaId,
        at: QuiescePoint,
    ) -> bool {
        let raft = &mut self.raw.raft;
        let log = &raft.raft_log;
        let follows = raft.state == StateRole::Follower
            && (raft.term, raft.leader_id) == (at.term, from.0)
            && self.descriptor.is_some();
        // With the same last entry, the whole log equals the leader's (Raft §5.3).
        if !follows || (log.last_index(), log.last_term()) != (at.index, at.log_term) {
            return false;
        }
        raft.raft_log.commit_to(at.index);
        raft.election_elapsed = 0;
        self.campaign.turn = Default::default();
        self.last_contact_ns = now.mono_ns;
        self.outcomes.rest();
        self.sleep.quiesced = true;
        self.cell.close_window();
        true
    }

    /// Whether a message wakes this quiesced replica before it is stepped. Acknowledgements don't
    /// wake a leader. If they give it work, it wakes afterwards.
    pub fn is_woken_by(&self, message: &Message) -> bool {
        let acknowledges = matches!(
            message.get_msg_type(),
            MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse
        );
        !(self.is_leader() && acknowledges)
    }

    /// Whether this quiesced replica must wake: as a leader it has just had a request or has work,
    /// or it knows no leader any more.
    pub fn is_disturbed(&self, now: ClockReading) -> bool {
        let asked = |l: &LeaderState| l.active_ns == now.mono_ns;
        let busy = self.lead.as_ref().is_some_and(asked) || self.has_work();
        self.sleep.quiesced && (self.raw.raft.leader_id == 0 || self.is_leader() && busy)
    }

    /// Wakes the replica. A follower's election clock then shows `elapsed_ticks`. A leader sends
    /// heartbeats, and has a whole election timeout to hear a quorum.
    pub fn wake(&mut self, now: ClockReading, elapsed_ticks: usize) {
        self.sleep.quiesced = false;
        self.sleep.awake_ticks = 0;
        if self.is_leader() {
            self.raw.raft.election_elapsed = 0;
            self.heartbeat();
        } else {
            let expired = self.raw.raft.election_timeout();
            self.raw.raft.election_elapsed = elapsed_ticks.min(expired);
            self.last_contact_ns = now.mono_ns;
        }
    }

    /// Notes when the leader's store was last heard, which counts as hearing the leader.
    pub fn heard_leader(&mut self, heard_ns: u64) {
        if self.sleep.quiesced && !self.is_leader() {
            self.last_contact_ns = self.last_contact_ns.max(heard_ns);
        }
    }

    /// Builds an envelope for another replica of the group.
    pub(crate) fn say(&self, to: ReplicaId, payload: EnvelopePayload) -> RaftEnvelope {
        RaftEnvelope {
            range: self.range,
            from: self.id,
            to,
            epoch: self.epoch(),
            bounds: None,
            payload,
        }
    }

    /// A planted bug: acknowledgements between stores, which a leader does not see, count as
    /// promises of its group's replicas.
    pub fn pretend_lease(&mut self, now: ClockReading) {
        let ready = self
            .lead
            .as_ref()
            .is_some_and(|l| l.ready && !l.lease_forbidden);
        if bugs::active(Bug::LeaseWhileQuiesced) && self.sleep.quiesced && ready {
            self.cell
                .extend_lease(now.mono_ns + self.promises.lease_ns(now.mono_ns));
        }
    }

    /// Asserts the invariants above.
    pub(super) fn check_quiesced(&self) {
        if !self.sleep.quiesced {
            return;
        }
        let (range, log) = (self.range, &self.raw.raft.raft_log);
        if self.is_leader() {
            assert!(
                self.has_nothing_in_flight(),
                "range {range}: a quiesced leader with work: applied {}, committed {}, last {}, \
                 lead {:?}, pending_writes {}, pending {}, waiting {}, held {}, ready {}",
                self.applied.index,
                log.committed,
                log.last_index(),
                self.lead
                    .as_ref()
                    .map(|l| (l.sends.len(), l.reads.len(), l.rounds.len())),
                self.pending_writes.is_empty(),
                self.pending.len(),
                self.waiting.len(),
                self.syncing.held.len(),
                self.raw.has_ready()
            );
        } else {
            assert!(
                self.raw.raft.state == StateRole::Follower && self.raw.raft.leader_id != 0,
                "range {range}: quiesced as {:?} of leader {}",
                self.raw.raft.state,
                self.raw.raft.leader_id
            );
            assert_eq!(
                log.committed,
                log.last_index(),
                "range {range}: quiesced below the end of the log"
            );
        }
    }
}
