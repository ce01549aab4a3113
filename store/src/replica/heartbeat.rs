//! Decides when a leader sends heartbeats: only to followers that get nothing else from it.
//!
//! An entry does everything for a follower that a heartbeat does. It restarts the election clock, carries a commit
//! index, and its acknowledgement counts for check-quorum. With a thousand busy groups, heartbeats and their answers
//! would be half of all messages. So a leader sends none at a tick if entries were proposed since the previous tick,
//! and every follower has acknowledged the log up to the previous tick. Then every follower was sent something since,
//! and messages to it arrive. A follower that lags, is probed, receives a snapshot, or misses one acknowledgement gets
//! the heartbeats of Raft §5.2 again.
//!
//! raft's own clock goes on: check-quorum and the end of a transfer happen on its ticks.

use super::Replica;
use crate::config::Config;
use raft::ProgressState;

/// The time since a leader's followers last heard from it, and the index that they heard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HeartbeatTimer {
    /// Ticks since all followers were last reached.
    silent_ticks: usize,
    /// Last log index at the previous tick.
    last_index: u64,
}

impl Replica {
    /// Handles one tick of a leader.
    pub(super) fn tick_leader(&mut self, config: &Config) {
        let raft = &self.raw.raft;
        let (last, heartbeat_ticks) = (raft.raft_log.last_index(), config.heartbeat_every());
        let before = self.lead.as_ref().map_or(0, |lead| lead.beat.last_index);
        let reached = last > before && before > 0 && self.all_have(before);
        if let Some(lead) = self.lead.as_mut() {
            lead.beat.last_index = last;
            lead.beat.silent_ticks = if reached {
                0
            } else {
                lead.beat.silent_ticks + 1
            };
            if lead.beat.silent_ticks >= heartbeat_ticks {
                self.heartbeat();
            }
        }
        let raft = &mut self.raw.raft;
        if raft.election_elapsed + 1 < config.answer_ticks() {
            raft.election_elapsed += 1;
        } else {
            raft.election_elapsed = raft.election_timeout();
            self.raw.tick();
        }
    }

    /// Whether all followers are in replication and have acknowledged `index`.
    fn all_have(&self, index: u64) -> bool {
        self.followers()
            .all(|p| p.state == ProgressState::Replicate && p.matched >= index)
    }

    /// Sends a heartbeat to all followers now.
    pub(super) fn heartbeat(&mut self) {
        if let Some(lead) = self.lead.as_mut() {
            lead.beat.silent_ticks = 0;
        }
        self.raw.ping();
    }
}
