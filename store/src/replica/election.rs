//! Decides which replica campaigns when the leader is lost.
//!
//! raft-rs draws one timeout per process and group. Replicas whose clocks expire together would campaign together,
//! split the vote, and repeat that. So the survivors campaign in turn:
//!
//! - **A leader fell silent.** The other voters have ranks, which all of them know from the descriptor. Each waits two
//!   ticks longer than the one before, so that a winner is heard before the next one begins. The first one waits as
//!   well, until the others have noticed the silence too: before that they would not vote. Ranks differ from range to
//!   range, so that the ranges of a lost store go to all other stores.
//! - **An election failed, or no replica won in time** (the first in line is down as well, or lags). Each replica waits
//!   for a newly drawn time: a quarter to three quarters of the least election timeout, twice as long after each
//!   further failure, up to whole timeouts as in Raft §5.2. So replicas that are far apart, or on slow disks, also
//!   elect a leader.
//! - **A process has just started**, and knows no leader: it waits a whole drawn timeout, as the leader may be alive.
//!
//! This module does not decide how long the leader must be silent first. That is the least election timeout, by raft's
//! own clock or by the store's silence ([`super::quiesce`]). If the connection to the leader's store has ended, it is only the promise.

use super::Replica;
use crate::config::Config;
use crate::event::ClockReading;
use crate::measure::activity::LeaderChangeKind;
use raft::StateRole;
use rangekv_proto::{ReplicaId, ReplicaRole};

/// Ticks between the turns of two voters, and before the first turn: more than the difference
/// between their clocks.
const TURN_TICKS: usize = 2;

/// The countdown until this replica campaigns, which differs between replicas to avoid split votes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CampaignTimer {
    /// Ticks until this replica campaigns; `None` = not yet decided.
    pub in_ticks: Option<usize>,
    /// Elections that this replica has begun since it last heard a leader.
    failed: u32,
}

/// A replica's part in elections.
#[derive(Default)]
pub(super) struct ElectionState {
    /// When this replica campaigns next.
    pub turn: CampaignTimer,
    /// This replica was told to campaign, and has not tried again by itself.
    pub is_first: bool,
    /// When this replica first campaigned since it last followed a leader, monotonic ns; `None` =
    /// it has not.
    pub since_ns: Option<u64>,
    /// The term in which this replica voted for a candidate that the leader had asked to campaign,
    /// and that candidate: most likely the next leader.
    pub successor: Option<(u64, ReplicaId)>,
}

impl ElectionState {
    /// What it is that this replica has become the leader. In a transfer, and in a new range, it does not wait for its turn.
    pub(super) fn change(&self) -> LeaderChangeKind {
        if self.turn.failed > 0 {
            LeaderChangeKind::Election
        } else {
            LeaderChangeKind::Transfer
        }
    }

    /// That of a process that has just started, and campaigns after `ticks` without a leader.
    pub(super) fn after(ticks: usize) -> ElectionState {
        ElectionState {
            turn: CampaignTimer {
                in_ticks: Some(ticks),
                failed: 0,
            },
            ..ElectionState::default()
        }
    }
}

/// Ticks until the next attempt after `failed` attempts, for a least timeout of `least` ticks and a
/// drawn timeout of `drawn` in `[least, 2 × least)`. It grows to at least `longest`, so that replicas which are too far apart for
/// a short timeout still elect the leader that can change the setting.
fn retry_ticks(failed: u32, (least, longest): (usize, usize), drawn: usize) -> usize {
    let extra = drawn.saturating_sub(least);
    let ticks = (least / 4).max(1) + extra / 2;
    (ticks << failed.min(8)).min(drawn * longest / least)
}

impl Replica {
    /// Handles a tick of a replica that does not lead.
    pub(super) fn tick_follower(
        &mut self,
        now: ClockReading,
        config: &Config,
        timeout: usize,
        draw: &mut dyn FnMut() -> usize,
    ) {
        let raft = &self.raw.raft;
        if raft.state == StateRole::Follower
            && raft.leader_id != 0
            && raft.election_elapsed < timeout
        {
            self.campaign.turn = CampaignTimer::default();
            self.raw.tick();
        } else {
            self.wait_for_turn(now, config, draw);
        }
        // Now raft votes for others.
        let raft = &mut self.raw.raft;
        if raft.election_elapsed >= timeout {
            raft.election_elapsed = raft.election_timeout();
        }
    }

    /// Handles a tick without a leader: campaigns if it is this replica's turn.
    fn wait_for_turn(
        &mut self,
        now: ClockReading,
        config: &Config,
        draw: &mut dyn FnMut() -> usize,
    ) {
        let mut retry_ticks = |failed| {
            retry_ticks(
                failed,
                (config.timing.timeout, config.answer_ticks()),
                draw(),
            )
        };
        let left = match self.campaign.turn.in_ticks {
            // It may have been drawn under a longer election timeout.
            Some(ticks) => ticks.min(2 * config.answer_ticks()),
            None if self.raw.raft.leader_id != 0 => TURN_TICKS * (1 + self.rank()),
            None => retry_ticks(self.campaign.turn.failed),
        };
        self.campaign.turn.in_ticks = Some(left.saturating_sub(1));
        if left > 1 || self.has_promised(now) {
            return;
        }
        self.campaign.turn.in_ticks = Some(retry_ticks(self.campaign.turn.failed));
        self.campaign.turn.failed += 1;
        self.campaign.is_first = false;
        self.refuse_unelected();
        if self.passes_turn(self.campaign.turn.failed) {
            return;
        }
        let raft = &mut self.raw.raft;
        raft.election_elapsed = raft.randomized_election_timeout();
        self.raw.tick();
        let raft = &mut self.raw.raft;
        match raft.state {
            // The replica has no vote, or must apply a membership change first. It does not delay
            // other candidates.
            StateRole::Follower => raft.election_elapsed = raft.election_timeout(),
            _ => self.note_campaign(now),
        }
    }

    /// The number of voters whose turn comes before this replica's when the leader is lost.
    fn rank(&self) -> usize {
        let Some(d) = &self.descriptor else {
            return 0;
        };
        let leader = self.raw.raft.leader_id;
        let voters = d.replicas.iter().filter(|r| r.role != ReplicaRole::Learner);
        let mut others: Vec<u64> = voters.map(|r| r.id.0).filter(|id| *id != leader).collect();
        others.sort_unstable();
        let first = self.range.0 as usize % others.len().max(1);
        let own = others.iter().position(|id| *id == self.id.0);
        own.map_or(0, |own| (own + others.len() - first) % others.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_grows_from_failure_to_failure_up_to_whole_timeouts() {
        let between = |failed| {
            (
                retry_ticks(failed, (20, 20), 20),
                retry_ticks(failed, (20, 20), 39),
            )
        };
        assert_eq!(between(0), (5, 14));
        assert_eq!(between(1), (10, 28));
        assert_eq!(between(2), (20, 39));
        assert_eq!(between(u32::MAX), (20, 39));
        assert_eq!(retry_ticks(0, (1, 1), 1), 1);
        assert_eq!(retry_ticks(8, (3, 20), 3), 20);
    }
}
