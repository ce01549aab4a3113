//! Predicts whether the survivors of a range would elect a leader that can commit.
//!
//! Each survivor has its own descriptor, and one that was away has a stale one. So no descriptor is believed by itself.
//!
//! Invariant survivors-must-elect: a range is left alone only if some survivor can win an election, and every survivor that
//! can win still has a majority after applying its whole log. A member counts only if its store holds that very replica, and
//! it votes only for a log that is as advanced as its own. In doubt the range is recovered, which is safe: the most advanced
//! log has every committed entry that any survivor has.

use super::survey::{StoreSurvey, SurveyedReplica};
use rangekv_proto::{RangeDescriptor, RangeId, ReplicaId, ReplicaRole, StoreId};
use rangekv_store::unsafe_recovery::{LogEnd, has_quorum};
use std::collections::BTreeSet;

/// One surviving replica of a range.
pub(super) struct RecoveryCandidate<'a> {
    pub store: &'a StoreSurvey,
    pub replica: &'a SurveyedReplica,
    /// The members by which it votes.
    pub committed: RangeDescriptor,
    /// The members after its whole log is applied.
    pub last: RangeDescriptor,
}

impl RecoveryCandidate<'_> {
    pub fn log_end(&self) -> LogEnd {
        LogEnd {
            term: self.replica.last_term,
            index: self.replica.last,
        }
    }

    /// The role of this very replica in `range`; `None` = it is no member, although its store may have a later one.
    pub fn role_in(&self, range: &RangeDescriptor) -> Option<ReplicaRole> {
        let member = range.replica_on(self.store.store_id())?;
        (member.id == ReplicaId(self.replica.replica)).then_some(member.role)
    }
}

/// The stores that have missed the split which made `range`, and will get their replica of it. That takes a parent which is
/// `served`: otherwise the parent's stale replica stays, and blocks the keys on its store.
pub(super) fn awaiting_split<'a>(
    range: &RangeDescriptor,
    all: impl Iterator<Item = &'a RecoveryCandidate<'a>>,
    served: &BTreeSet<RangeId>,
) -> BTreeSet<StoreId> {
    let is_parent = |it: &&RecoveryCandidate<'_>| {
        is_superseded_by(&it.last, range) && served.contains(&it.last.id)
    };
    all.filter(is_parent)
        .map(|it| it.store.store_id())
        .collect()
}

/// Whether `newer` has got some keys of `range`, by a split or a merge.
pub(super) fn is_superseded_by(range: &RangeDescriptor, newer: &RangeDescriptor) -> bool {
    newer.id != range.id && newer.overlaps(range) && newer.epoch.version > range.epoch.version
}

/// Whether a range goes on by itself (survivors-must-elect). `found` are its survivors, and `awaited` is from [`awaiting_split`].
pub(super) fn goes_on(found: &[RecoveryCandidate<'_>], awaited: &BTreeSet<StoreId>) -> bool {
    // Only replicas whose logs end at `log_end_max` or before count; `None` = all do.
    let has_majority = |range: &RangeDescriptor, log_end_max: Option<LogEnd>| {
        let mut stores = awaited.clone();
        for other in found {
            let agrees = log_end_max.is_none_or(|max| other.log_end() <= max);
            if agrees && other.role_in(range).is_some() {
                stores.insert(other.store.store_id());
            } else {
                stores.remove(&other.store.store_id());
            }
        }
        has_quorum(range, &stores)
    };
    let can_win = |it: &&RecoveryCandidate<'_>| {
        let role = it.role_in(&it.committed);
        role.is_some_and(|role| role != ReplicaRole::Learner)
            && has_majority(&it.committed, Some(it.log_end()))
    };
    let winners = Vec::from_iter(found.iter().filter(can_win));
    !winners.is_empty() && winners.iter().all(|it| has_majority(&it.last, None))
}
