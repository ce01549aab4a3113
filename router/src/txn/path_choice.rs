//! Chooses the way that a request across ranges takes. This is the table in `docs/design/transactions.md`.
//!
//! A frontend asks when a command starts, and again when it starts over after a failure without effect. If the answer is no snapshot read and no
//! group commit, the command gets a [run](super::run). That asks before each try, since the try before may have found a key to be contended.
//!
//! A way may still decline, for example because a leader is not known. Then the request takes the next one that fits.

/// The facts about a request that decide its way.
#[derive(Clone, Copy, Debug, Default)]
pub struct TxnPathInputs {
    /// It writes nothing.
    pub is_read_only: bool,
    /// Its commands name all their keys, and need no replies of each other.
    pub is_independent: bool,
    /// It has been tried before, without effect.
    pub has_failed: bool,
    /// Other transactions have lately held one of its keys.
    pub is_contended: bool,
    /// A sequencer can run it before its deadline, and has not given it back.
    pub may_be_forwarded: bool,
    /// It has a script that fits into a batch, and that has not lately failed on predicted replies.
    pub is_predictable: bool,
}

/// The ways of a request across ranges, from the cheapest to the most general.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnPath {
    /// A [snapshot read](super::snapshot_read): one message for each store.
    SnapshotRead,
    /// A share of the attempt of a [group](super::group_commit).
    GroupCommit,
    /// A share of the attempt of a batch at a [sequencer](super::sequencer).
    Sequencer,
    /// An attempt of its own.
    OwnAttempt(AttemptStrategy),
}

/// The cases of [`TxnPath::OwnAttempt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptStrategy {
    /// Its scripts run on predicted replies, as a [batch](super::batch) of one member.
    Speculative,
    /// It waits for its lock keys in key order, before it sends a command.
    ReserveFirst,
    /// It sends its commands at once, and waits for no lock key.
    Direct,
}

impl TxnPathInputs {
    /// The first way that fits.
    pub fn way(self) -> TxnPath {
        let is_independent = self.is_independent && !self.has_failed;
        if is_independent && self.is_read_only {
            TxnPath::SnapshotRead
        } else if is_independent && !self.is_contended {
            TxnPath::GroupCommit
        } else if self.is_contended && self.may_be_forwarded {
            TxnPath::Sequencer
        } else if self.is_predictable {
            TxnPath::OwnAttempt(AttemptStrategy::Speculative)
        } else if self.is_contended {
            TxnPath::OwnAttempt(AttemptStrategy::ReserveFirst)
        } else {
            TxnPath::OwnAttempt(AttemptStrategy::Direct)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{AttemptStrategy::*, TxnPath::*, TxnPathInputs};

    #[test]
    fn a_request_takes_the_first_way_that_fits() {
        for (facts, way) in [
            ("independent read-only", SnapshotRead),
            ("independent read-only contended", SnapshotRead),
            ("independent", GroupCommit),
            ("independent forwardable", GroupCommit),
            ("independent contended forwardable", Sequencer),
            ("independent failed contended forwardable", Sequencer),
            ("predictable contended forwardable", Sequencer),
            ("predictable forwardable", OwnAttempt(Speculative)),
            ("predictable contended", OwnAttempt(Speculative)),
            ("independent contended", OwnAttempt(ReserveFirst)),
            ("independent failed", OwnAttempt(Direct)),
            ("independent read-only failed", OwnAttempt(Direct)),
            ("read-only", OwnAttempt(Direct)),
            ("forwardable", OwnAttempt(Direct)),
        ] {
            let request = TxnPathInputs {
                is_read_only: facts.contains("read-only"),
                is_independent: facts.contains("independent"),
                has_failed: facts.contains("failed"),
                is_contended: facts.contains("contended"),
                may_be_forwarded: facts.contains("forwardable"),
                is_predictable: facts.contains("predictable"),
            };
            assert_eq!(request.way(), way, "{facts}");
        }
    }
}
