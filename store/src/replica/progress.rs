//! How far a leader's replicas are, as the leader knows.

use super::Replica;
use crate::config::Config;
use raft::{Progress, ProgressState};
use rangekv_proto::{ReplicaId, ReplicaRole, StoreId};

/// A replica that misses more bytes of entries is not near, however few they are.
const NEAR_BYTES_MAX: u64 = 4 << 20;

impl Replica {
    /// What Raft knows of the log of a replica of this range.
    pub(crate) fn progress_of(&self, replica: u64) -> Option<&Progress> {
        self.raw.raft.prs().get(replica)
    }

    /// The same of all replicas but this one.
    pub(crate) fn followers(&self) -> impl Iterator<Item = &Progress> {
        let all = self.raw.raft.prs().iter();
        all.filter(|(id, _)| **id != self.id.0).map(|(_, it)| it)
    }

    /// Whether a replica that has the log up to `matched` could soon take the next entry: it has answered, misses few
    /// entries and bytes, and they are still in memory (healthy-means-caught-up).
    pub(crate) fn is_near(&self, matched: u64, config: &Config) -> bool {
        let log = &self.raw.raft.raft_log;
        matched > 0
            && matched >= self.raw.store().truncated().0
            && matched + config.catch_up_entries_max >= log.last_index()
            && self.raw.store().bytes_after(matched) <= NEAR_BYTES_MAX
    }

    /// Other replicas that could take a vote, the leadership, or the next commit now: their stores are heard, they
    /// answer, and they are not far behind. Empty unless this replica leads.
    pub fn keeping_up(&self, config: &Config, is_live: &dyn Fn(StoreId) -> bool) -> Vec<ReplicaId> {
        if !self.is_leader() {
            return Vec::new();
        }
        let last = self.raw.raft.raft_log.last_index();
        let all = self.raw.raft.prs().iter();
        let current = all.filter(|(_, p)| match p.state {
            ProgressState::Replicate => self.is_near(p.matched, config),
            // After a lost message raft probes with the next entry. An idle range has none. In a
            // quiesced range no replica answers, so only its store shows that it lives.
            ProgressState::Probe => p.matched == last && (p.recent_active || self.sleep.quiesced),
            ProgressState::Snapshot => false,
        });
        let others = current
            .map(|(id, _)| ReplicaId(*id))
            .filter(|id| *id != self.id && self.peers.get(id).is_some_and(|s| is_live(*s)));
        let mut others: Vec<ReplicaId> = others.collect();
        others.sort_unstable();
        others
    }

    /// Whether the range, which this replica leads, would lose its majority with one more replica.
    pub(super) fn is_at_risk(&self) -> bool {
        let Some(descriptor) = &self.descriptor else {
            return false;
        };
        let well = self.cell().keeping_up();
        let votes = |r: &&rangekv_proto::Replica| {
            matches!(r.role, ReplicaRole::Voter | ReplicaRole::IncomingVoter)
        };
        let voters: Vec<_> = descriptor.replicas.iter().filter(votes).collect();
        let well = voters
            .iter()
            .filter(|r| r.id == self.id || well.contains(&r.id));
        well.count() <= voters.len() / 2 + 1
    }

    /// Whether the range, which this replica leads, commits nothing until a replica has caught up.
    pub(super) fn lacks_majority(&self) -> bool {
        let well = self.cell().keeping_up();
        let well = well.iter().chain([&self.id]).map(|id| id.0);
        !self.is_quorum(&well.collect::<Vec<_>>())
    }

    /// Publishes [`keeping_up`](Self::keeping_up), and how many entries the others miss.
    pub fn publish_progress(&self, config: &Config, is_live: &dyn Fn(StoreId) -> bool) {
        let keeping_up = self.keeping_up(config, is_live);
        let last = self.raw.raft.raft_log.last_index();
        // A leader knows nothing of a replica that has not answered it yet.
        let all = self.raw.raft.prs().iter();
        let behind = all.filter(|(_, p)| (1..last).contains(&p.matched));
        let missed = behind.map(|(id, p)| (ReplicaId(*id), last - p.matched));
        let missed = missed.filter(|(id, _)| *id != self.id && !keeping_up.contains(id));
        let mut missed: Vec<_> = missed.collect();
        missed.sort_unstable();
        self.cell().set_missed(missed);
        self.cell().set_keeping_up(keeping_up);
    }
}
