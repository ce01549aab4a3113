//! Changes the members of a range. The placement driver carries a change out step by step.
//!
//! An operator is lost when the placement driver's leader moves, and removing a member of the driver's own
//! group may move it. So the membership change is what lasts: it is ordered again until the range's leader says that the
//! range has the wanted members.

use super::failure::AdminError;
use super::groups::{known_leader, leader_status};
use super::overview::range_info;
use super::wire::{ManualChange, MemberChangeReply, OperatorInfo};
use super::{ClusterAdmin, CALL_TIME_MAX, POLL_INTERVAL};
use rangekv_proto::{RangeDescriptor, RangeId, ReplicaRole, StoreId};
use std::time::Duration;

/// One call follows a change for so long; then it goes on by itself.
const CHANGE_TIME_BUDGET: Duration = Duration::from_secs(2);
/// An operator that failed may have been given up for a reason that is past, but not often.
const TRIES_MAX: u32 = 3;

/// A requested change of a range's members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MembershipChange {
    /// A voter there, which is a learner until it has caught up.
    Voter(StoreId),
    /// A learner there, where there is nothing yet.
    Learner(StoreId),
    /// The learner there becomes a voter.
    Promoted(StoreId),
    /// The voter there becomes a learner.
    Demoted(StoreId),
    /// Nothing there.
    Gone(StoreId),
    /// The replica on the first store is replaced by one on the second.
    Moved(StoreId, StoreId),
}

/// How a membership change stands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChangeStatus {
    /// The range is so.
    Met,
    /// It is neither so nor not: a membership change is half done.
    Between,
    /// The placement driver must be given this.
    Order(ManualChange),
    /// It can't be; why.
    Vain(String),
}

impl MembershipChange {
    /// How it stands with `range` as it is.
    pub fn change_status(self, range: &RangeDescriptor) -> ChangeStatus {
        use ChangeStatus::{Between, Met, Order, Vain};
        let id = range.id;
        let role = |store| range.replica_on(store).map(|r| r.role);
        let is_learner = |role: ReplicaRole| role == ReplicaRole::Learner;
        let nothing = |store: StoreId| Vain(format!("store {store} has no replica of range {id}"));
        let voter_there = |store: StoreId| {
            Vain(format!(
                "store {store} has a voter of range {id}; demote it to make it a learner"
            ))
        };
        let add = |store: StoreId, voter| {
            let store = store.0;
            Order(ManualChange::Add { store, voter })
        };
        match self {
            _ if range.is_joint() => Between,
            Self::Voter(store) => match role(store).map(is_learner) {
                None => add(store, true),
                Some(true) => Order(ManualChange::Promote { store: store.0 }),
                Some(false) => Met,
            },
            Self::Learner(store) => match role(store).map(is_learner) {
                None => add(store, false),
                Some(true) => Met,
                Some(false) => voter_there(store),
            },
            Self::Promoted(store) => match role(store).map(is_learner) {
                None => nothing(store),
                Some(true) => Order(ManualChange::Promote { store: store.0 }),
                Some(false) => Met,
            },
            Self::Demoted(store) => match role(store).map(is_learner) {
                None => nothing(store),
                Some(true) => Met,
                Some(false) => Order(ManualChange::Demote { store: store.0 }),
            },
            Self::Gone(store) => match role(store) {
                None => Met,
                Some(_) => Order(ManualChange::Remove { store: store.0 }),
            },
            Self::Moved(from, to) => match (role(from), role(to)) {
                (None, Some(_)) => Met,
                (None, None) => nothing(from),
                (Some(_), _) => {
                    let (from, to) = (from.0, to.0);
                    Order(ManualChange::Move { from, to })
                }
            },
        }
    }
}

/// `previous` is the version by which a change was decided; 0 = it does not matter.
pub fn check_version(range: &RangeDescriptor, previous: u64) -> Result<(), AdminError> {
    let now = range.epoch.conf_version;
    if previous != 0 && previous != now {
        return Err(AdminError::Stale(format!(
            "the configuration of group {} is at index {now}, not at {previous}",
            range.id
        )));
    }
    Ok(())
}

/// The progress of a membership change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChangeProgress {
    /// The range is so.
    Met(RangeDescriptor),
    /// It goes on; what it waits for.
    UnderWay(String),
}

impl ClusterAdmin<'_> {
    /// Begins a change of a range's members, or looks how far it is; to be called again until it is done.
    pub async fn change(
        self,
        range: RangeId,
        wanted_change: MembershipChange,
    ) -> Result<MemberChangeReply, AdminError> {
        let progress = self.pursue(range, wanted_change, CHANGE_TIME_BUDGET);
        let (range, waits_for) = match progress.await? {
            ChangeProgress::Met(range) => (range, String::new()),
            ChangeProgress::UnderWay(what) => {
                let (_, now) = leader_status(self.node, range, CALL_TIME_MAX).await?;
                (now, what)
            }
        };
        let leader = known_leader(self.node, range.id);
        Ok(MemberChangeReply {
            range: range_info(&range, leader, |_| false),
            done: waits_for.is_empty(),
            waits_for,
        })
    }

    /// Sees to it that `wanted_change` is met, for as long as `time_budget` lasts. May be called again.
    pub async fn pursue(
        self,
        range: RangeId,
        wanted_change: MembershipChange,
        time_budget: Duration,
    ) -> Result<ChangeProgress, AdminError> {
        let until = self.node.world.uptime() + time_budget;
        let mut following: Option<OperatorInfo> = None;
        let mut given = 0;
        loop {
            let status = leader_status(self.node, range, CALL_TIME_MAX.min(time_budget)).await;
            let problem = match status {
                Ok((_, descriptor)) => match (wanted_change.change_status(&descriptor), &following)
                {
                    (ChangeStatus::Met, _) => return Ok(ChangeProgress::Met(descriptor)),
                    (ChangeStatus::Vain(why), _) => return Err(AdminError::Refused(why)),
                    (ChangeStatus::Between, _) => "a membership change is half done".into(),
                    (ChangeStatus::Order(_), None) if given == TRIES_MAX => {
                        let why =
                            format!("range {range} is not as requested after {given} operators");
                        return Err(AdminError::Refused(why));
                    }
                    (ChangeStatus::Order(change), None) => match self.order(range, change).await {
                        Ok(operator) => {
                            given += 1;
                            following = Some(operator);
                            String::new()
                        }
                        Err(AdminError::Unavailable(why) | AdminError::Unknown(why)) => why,
                        Err(refused) => return Err(refused),
                    },
                    (ChangeStatus::Order(_), Some(operator)) => {
                        match self.operator(operator.id).await {
                            Ok(Some(now)) if now.state == "running" => now.detail,
                            Ok(Some(now)) if now.state == "failed" => {
                                return Err(AdminError::Refused(format!(
                                    "operator {} ({}) failed: {}",
                                    now.id, now.goal, now.detail
                                )));
                            }
                            // It has ended, or its leader has: look at the range once more.
                            Ok(_) => {
                                following = None;
                                "its operator has ended".into()
                            }
                            Err(failure) => failure.to_string(),
                        }
                    }
                },
                Err(AdminError::Unavailable(why)) => why,
                Err(failure) => return Err(failure),
            };
            if self.node.world.uptime() >= until {
                return Ok(ChangeProgress::UnderWay(problem));
            }
            self.node.world.sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_proto::{Epoch, Replica, ReplicaId};

    #[test]
    fn change_statuses() {
        use ReplicaRole::{DemotingVoter, Learner, Voter};
        let range = |roles: &[ReplicaRole]| RangeDescriptor {
            id: RangeId(7),
            start: bytes::Bytes::new(),
            end: bytes::Bytes::new(),
            epoch: Epoch::default(),
            replicas: (1..)
                .zip(roles)
                .map(|(n, role)| Replica {
                    id: ReplicaId(10 + n),
                    store: StoreId(n),
                    role: *role,
                })
                .collect(),
        };
        let two = range(&[Voter, Learner]);
        let joint = range(&[Voter, DemotingVoter]);
        let s = StoreId;
        let order = ChangeStatus::Order;
        for (range, wanted_change, change_status) in [
            (&two, MembershipChange::Voter(s(1)), ChangeStatus::Met),
            (
                &two,
                MembershipChange::Voter(s(2)),
                order(ManualChange::Promote { store: 2 }),
            ),
            (
                &two,
                MembershipChange::Voter(s(3)),
                order(ManualChange::Add {
                    store: 3,
                    voter: true,
                }),
            ),
            (&two, MembershipChange::Learner(s(2)), ChangeStatus::Met),
            (
                &two,
                MembershipChange::Learner(s(3)),
                order(ManualChange::Add {
                    store: 3,
                    voter: false,
                }),
            ),
            (&two, MembershipChange::Promoted(s(1)), ChangeStatus::Met),
            (
                &two,
                MembershipChange::Demoted(s(1)),
                order(ManualChange::Demote { store: 1 }),
            ),
            (&two, MembershipChange::Demoted(s(2)), ChangeStatus::Met),
            (
                &two,
                MembershipChange::Gone(s(1)),
                order(ManualChange::Remove { store: 1 }),
            ),
            (&two, MembershipChange::Gone(s(3)), ChangeStatus::Met),
            (
                &two,
                MembershipChange::Moved(s(1), s(3)),
                order(ManualChange::Move { from: 1, to: 3 }),
            ),
            (&two, MembershipChange::Moved(s(3), s(1)), ChangeStatus::Met),
            (&joint, MembershipChange::Gone(s(3)), ChangeStatus::Between),
        ] {
            assert_eq!(
                wanted_change.change_status(range),
                change_status,
                "{wanted_change:?}"
            );
        }
        for wanted_change in [
            MembershipChange::Learner(s(1)),
            MembershipChange::Promoted(s(3)),
            MembershipChange::Demoted(s(3)),
            MembershipChange::Moved(s(3), s(4)),
        ] {
            assert!(
                matches!(wanted_change.change_status(&two), ChangeStatus::Vain(_)),
                "{wanted_change:?}"
            );
        }
    }

    #[test]
    fn a_change_that_was_decided_by_another_configuration_is_refused() {
        let range = RangeDescriptor {
            id: RangeId(7),
            start: bytes::Bytes::new(),
            end: bytes::Bytes::new(),
            epoch: Epoch {
                conf_version: 3,
                version: 1,
            },
            replicas: Vec::new(),
        };
        assert_eq!(check_version(&range, 0), Ok(()));
        assert_eq!(check_version(&range, 3), Ok(()));
        let stale = check_version(&range, 2);
        assert!(matches!(stale, Err(AdminError::Stale(why)) if why.contains("at index 3")));
    }
}
