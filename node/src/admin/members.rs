//! Changes the members of a range. The placement driver carries a change out step by step.
//!
//! An operator is lost when the placement driver's leader moves, and removing a member of the driver's own
//! group may move it. So the membership change is what lasts: it is ordered again until the range's leader says that the
//! range has the wanted members.

use super::failure::AdminError;
use super::overview::range_info;
use super::raft_state::{known_leader, leader_status};
use super::wire::{ManualConfChange, MemberChangeReply, OperatorInfo};
use super::{CALL_TIME_MAX, ClusterAdmin, POLL_INTERVAL};
use rangekv_proto::{RangeDescriptor, RangeId, ReplicaRole, StoreId};
use std::time::Duration;

/// One call follows a change for so long; then it goes on by itself.
const CHANGE_TIME_BUDGET: Duration = Duration::from_secs(2);
/// An operator that failed may have been given up for a reason that is past, but not often.
const TRIES_MAX: u32 = 3;

/// How a membership change stands.
#[derive(Clone, PartialEq, Eq, Debug)]
enum MemberChangeStatus {
    /// The range is so.
    Met,
    /// It is neither so nor not: a membership change is half done.
    Between,
    /// The placement driver must be given this.
    Order(ManualConfChange),
    /// It can't be; why.
    Vain(String),
}

/// How `change` stands with `range` as it is. A replica that is to be added may be there already, and need a promotion.
fn change_status(change: ManualConfChange, range: &RangeDescriptor) -> MemberChangeStatus {
    use MemberChangeStatus::{Between, Met, Order, Vain};
    let id = range.id;
    let votes = |store| Some(range.replica_on(StoreId(store))?.role != ReplicaRole::Learner);
    let vain = |store, what: String| Vain(format!("store {} has {what}", StoreId(store)));
    let nothing = |store| vain(store, format!("no replica of range {id}"));
    match change {
        _ if range.is_joint() => Between,
        ManualConfChange::Add { store, voter } => match (votes(store), voter) {
            (None, _) => Order(change),
            (Some(false), true) => Order(ManualConfChange::Promote { store }),
            (Some(true), false) => {
                let what = format!("a voter of range {id}; demote it to make it a learner");
                vain(store, what)
            }
            _ => Met,
        },
        ManualConfChange::Promote { store } | ManualConfChange::Demote { store } => {
            match votes(store) {
                None => nothing(store),
                Some(votes) if votes == matches!(change, ManualConfChange::Promote { .. }) => Met,
                Some(_) => Order(change),
            }
        }
        ManualConfChange::Remove { store } => votes(store).map_or(Met, |_| Order(change)),
        ManualConfChange::Move { from, to } => match (votes(from), votes(to)) {
            (None, Some(_)) => Met,
            (None, None) => nothing(from),
            (Some(_), _) => Order(change),
        },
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
pub enum MemberChangePhase {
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
        wanted: ManualConfChange,
    ) -> Result<MemberChangeReply, AdminError> {
        let progress = self.pursue(range, wanted, CHANGE_TIME_BUDGET);
        let (range, waits_for) = match progress.await? {
            MemberChangePhase::Met(range) => (range, String::new()),
            MemberChangePhase::UnderWay(what) => {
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

    /// Sees to it that `wanted` is met, for as long as `time_budget` lasts. May be called again.
    pub async fn pursue(
        self,
        range: RangeId,
        wanted: ManualConfChange,
        time_budget: Duration,
    ) -> Result<MemberChangePhase, AdminError> {
        let until = self.node.world.uptime() + time_budget;
        let mut following: Option<OperatorInfo> = None;
        let mut given = 0;
        loop {
            let status = leader_status(self.node, range, CALL_TIME_MAX.min(time_budget)).await;
            let problem = match status {
                Ok((_, descriptor)) => match (change_status(wanted, &descriptor), &following) {
                    (MemberChangeStatus::Met, _) => return Ok(MemberChangePhase::Met(descriptor)),
                    (MemberChangeStatus::Vain(why), _) => return Err(AdminError::Refused(why)),
                    (MemberChangeStatus::Between, _) => "a membership change is half done".into(),
                    (MemberChangeStatus::Order(_), None) if given == TRIES_MAX => {
                        let why =
                            format!("range {range} is not as requested after {given} operators");
                        return Err(AdminError::Refused(why));
                    }
                    (MemberChangeStatus::Order(change), None) => {
                        match self.order(range, change).await {
                            Ok(operator) => {
                                given += 1;
                                following = Some(operator);
                                String::new()
                            }
                            Err(AdminError::Unavailable(why) | AdminError::Unknown(why)) => why,
                            Err(refused) => return Err(refused),
                        }
                    }
                    (MemberChangeStatus::Order(_), Some(operator)) => {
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
                return Ok(MemberChangePhase::UnderWay(problem));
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
        let order = MemberChangeStatus::Order;
        let add = |store, voter| ManualConfChange::Add { store, voter };
        for (range, wanted, expected) in [
            (&two, add(1, true), MemberChangeStatus::Met),
            (
                &two,
                add(2, true),
                order(ManualConfChange::Promote { store: 2 }),
            ),
            (&two, add(3, true), order(add(3, true))),
            (&two, add(2, false), MemberChangeStatus::Met),
            (&two, add(3, false), order(add(3, false))),
            (
                &two,
                ManualConfChange::Promote { store: 1 },
                MemberChangeStatus::Met,
            ),
            (
                &two,
                ManualConfChange::Demote { store: 1 },
                order(ManualConfChange::Demote { store: 1 }),
            ),
            (
                &two,
                ManualConfChange::Demote { store: 2 },
                MemberChangeStatus::Met,
            ),
            (
                &two,
                ManualConfChange::Remove { store: 1 },
                order(ManualConfChange::Remove { store: 1 }),
            ),
            (
                &two,
                ManualConfChange::Remove { store: 3 },
                MemberChangeStatus::Met,
            ),
            (
                &two,
                ManualConfChange::Move { from: 1, to: 3 },
                order(ManualConfChange::Move { from: 1, to: 3 }),
            ),
            (
                &two,
                ManualConfChange::Move { from: 3, to: 1 },
                MemberChangeStatus::Met,
            ),
            (
                &joint,
                ManualConfChange::Remove { store: 3 },
                MemberChangeStatus::Between,
            ),
        ] {
            assert_eq!(change_status(wanted, range), expected, "{wanted:?}");
        }
        for wanted in [
            add(1, false),
            ManualConfChange::Promote { store: 3 },
            ManualConfChange::Demote { store: 3 },
            ManualConfChange::Move { from: 3, to: 4 },
        ] {
            assert!(
                matches!(change_status(wanted, &two), MemberChangeStatus::Vain(_)),
                "{wanted:?}"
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
