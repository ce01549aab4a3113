//! A model of a range that carries out orders as the engine would, to test the orders.

use rangekv_pd::operator::{MemberChange, OperatorGoal, PlannedStep};
use rangekv_pd::plan::{NextStep, next};
use rangekv_pd::view::{RangeView, StoreView};
use rangekv_proto::{Replica, ReplicaId, ReplicaRole, StoreId};
use std::collections::BTreeSet;

/// Carries out `step`, after the checks that the engine would make. A new replica gets `id`, and
/// lags until [`catch_up`] is called.
pub fn apply(range: &mut RangeView, step: &PlannedStep, id: u64) {
    let leader = range.leader.expect("orders go to a leader");
    let roles = |range: &RangeView, voting: fn(ReplicaRole) -> bool| {
        let voting = range.range.replicas.iter().filter(|r| voting(r.role));
        voting.count()
    };
    match step {
        PlannedStep::TransferLeader(to) => {
            let replica = range.range.replica_on(*to).expect("a replica there");
            assert_eq!(replica.role, ReplicaRole::Voter, "{range:?}");
            assert!(!range.range.is_joint());
            range.leader = Some(*to);
        }
        PlannedStep::Change(changes) => {
            assert!(!range.range.is_joint(), "{range:?}");
            range.range.epoch.conf_version += changes.len() as u64;
            let votes =
                |c: &&MemberChange| matches!(c, MemberChange::Promote(_) | MemberChange::Demote(_));
            let joint = changes.iter().filter(votes).count() > 1;
            assert!(joint || changes.len() == 1, "raft would make it joint");
            for change in changes {
                match change {
                    MemberChange::AddLearner(store) => {
                        assert!(range.range.replica_on(*store).is_none());
                        let id = ReplicaId(id);
                        range.range.replicas.push(Replica {
                            id,
                            store: *store,
                            role: ReplicaRole::Learner,
                        });
                        range.lagging.insert(id);
                    }
                    MemberChange::RemoveLearner(r) => {
                        assert_eq!(role(range, r.id), ReplicaRole::Learner);
                        assert_ne!(r.store, leader, "the leader is not removed");
                        range.range.replicas.retain(|m| m.id != r.id);
                        range.lagging.remove(&r.id);
                    }
                    MemberChange::Promote(r) => {
                        assert_eq!(role(range, r.id), ReplicaRole::Learner);
                        assert!(!range.lagging.contains(&r.id), "caught up first");
                        let to =
                            [ReplicaRole::Voter, ReplicaRole::IncomingVoter][usize::from(joint)];
                        set_role(range, r.id, to);
                    }
                    MemberChange::Demote(r) => {
                        assert_eq!(role(range, r.id), ReplicaRole::Voter);
                        assert_ne!(r.store, leader, "the leader is not demoted");
                        let to =
                            [ReplicaRole::Learner, ReplicaRole::DemotingVoter][usize::from(joint)];
                        set_role(range, r.id, to);
                    }
                }
            }
            assert!(
                roles(range, |r| r == ReplicaRole::Voter
                    || r == ReplicaRole::IncomingVoter)
                    > 0
            );
        }
        PlannedStep::LeaveJoint => {
            assert!(range.range.is_joint());
            range.range.epoch.conf_version += 1;
            for r in &mut range.range.replicas {
                r.role = match r.role {
                    ReplicaRole::IncomingVoter => ReplicaRole::Voter,
                    ReplicaRole::DemotingVoter => ReplicaRole::Learner,
                    role => role,
                };
            }
        }
        PlannedStep::Split(_) | PlannedStep::Merge(..) => range.range.epoch.version += 1,
    }
}

/// Makes every learner catch up.
pub fn catch_up(range: &mut RangeView, stores: &[StoreView]) {
    let live: BTreeSet<StoreId> = stores.iter().filter(|s| s.live).map(|s| s.id).collect();
    let learners = range.range.replicas.iter();
    let learners = learners.filter(|r| r.role == ReplicaRole::Learner && live.contains(&r.store));
    for id in learners.map(|r| r.id).collect::<Vec<_>>() {
        range.lagging.remove(&id);
    }
}

/// Carries out steps until `goal` is reached, or no further step is possible. Returns the steps,
/// and why it stopped early.
#[allow(dead_code)]
pub fn pursue(
    range: &mut RangeView,
    goal: &OperatorGoal,
    stores: &[StoreView],
) -> (Vec<PlannedStep>, Option<String>) {
    let mut steps = Vec::new();
    for _ in 0..50 {
        match next(goal, range, stores) {
            NextStep::Done => return (steps, None),
            NextStep::Fail(why) => return (steps, Some(format!("failed: {why}"))),
            NextStep::Wait(what) => {
                let before = range.clone();
                catch_up(range, stores);
                if *range == before {
                    return (steps, Some(format!("waits: {what}")));
                }
            }
            NextStep::Step(step) => {
                let newest = range
                    .range
                    .replicas
                    .iter()
                    .map(|r| r.id.0)
                    .max()
                    .unwrap_or(0);
                apply(range, &step, newest + 1);
                steps.push(step);
                if matches!(goal, OperatorGoal::Split(_) | OperatorGoal::Merge(..)) {
                    return (steps, None);
                }
            }
        }
    }
    panic!("{goal} is never reached: {steps:?}");
}

fn role(range: &RangeView, id: ReplicaId) -> ReplicaRole {
    let member = range.range.replicas.iter().find(|r| r.id == id);
    member
        .unwrap_or_else(|| panic!("{id} is no member of {range:?}"))
        .role
}

fn set_role(range: &mut RangeView, id: ReplicaId, role: ReplicaRole) {
    let mut members = range.range.replicas.iter_mut();
    members.find(|r| r.id == id).expect("a member").role = role;
}
