//! Computes the next step from a range's present state to its goal.
//!
//! For a placement the steps are, in this order, whatever the present state is:
//! 1. Leave a joint configuration. Until then the members can't be changed otherwise.
//! 2. Add learners where replicas are missing, one at a time.
//! 3. When all future voters have caught up, change the voters: all promotions and demotions in one
//!    joint configuration. So the range never has an even number of voters in between, and keeps
//!    every replica that it had.
//! 4. Never demote the leader. It first transfers leadership to a voter that stays.
//! 5. Remove the demoted replicas, which are now learners. A voter is never removed directly.
//!
//! Step 3 is safe: afterwards there are at least as many healthy voters as before, or all voters
//! are healthy. In any case a majority of them is, and has no stop lease.

use crate::operator::{MemberChange, OperatorGoal, PlannedStep};
use crate::view::{RangeView, StoreView, find, name};
use rangekv_proto::{Replica, ReplicaRole, StoreId};
use std::collections::BTreeSet;

/// The next step towards a goal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NextStep {
    /// The range is what it should be.
    Done,
    /// Carry out this step.
    Step(PlannedStep),
    /// Do nothing until this has changed.
    Wait(String),
    /// The goal can't be reached, for this reason.
    Fail(String),
}

/// Computes the next step of `range` towards `goal`.
pub fn next(goal: &OperatorGoal, range: &RangeView, stores: &[StoreView]) -> NextStep {
    if range.leader.is_none() {
        return NextStep::Wait("nobody leads the range".into());
    }
    match goal {
        OperatorGoal::Lead(to) => lead(*to, range, stores),
        OperatorGoal::Place { voters, learners } => place(voters, learners, range, stores),
        OperatorGoal::Split(_) | OperatorGoal::Merge(..) if range.range.is_joint() => {
            NextStep::Wait("a membership change is half done".into())
        }
        OperatorGoal::Split(key) => NextStep::Step(PlannedStep::Split(key.clone())),
        OperatorGoal::Merge(right, epoch) => NextStep::Step(PlannedStep::Merge(*right, *epoch)),
    }
}

fn lead(to: StoreId, range: &RangeView, stores: &[StoreView]) -> NextStep {
    if range.leader == Some(to) {
        return NextStep::Done;
    }
    match range.range.replica_on(to) {
        _ if !find(stores, to).is_some_and(|s| s.live) => {
            NextStep::Fail(format!("{} is silent", name(stores, to)))
        }
        Some(r) if r.role != ReplicaRole::Voter => {
            NextStep::Fail(format!("the replica on {} has no vote", name(stores, to)))
        }
        Some(r) if range.lagging.contains(&r.id) => {
            NextStep::Wait(format!("the replica on {} lags", name(stores, to)))
        }
        Some(_) => NextStep::Step(PlannedStep::TransferLeader(to)),
        None => NextStep::Fail(format!("{} has no replica of it", name(stores, to))),
    }
}

fn place(
    voters: &BTreeSet<StoreId>,
    learners: &BTreeSet<StoreId>,
    range: &RangeView,
    stores: &[StoreView],
) -> NextStep {
    let replicas = &range.range.replicas;
    let leader = range.leader.expect("checked by next");
    if range.range.is_joint() {
        let demoted = replicas
            .iter()
            .any(|r| r.store == leader && r.role == ReplicaRole::DemotingVoter);
        return if demoted {
            NextStep::Wait("the leader, which is being demoted, hands over".into())
        } else {
            NextStep::Step(PlannedStep::LeaveJoint)
        };
    }
    let is_missing = |s: &&StoreId| range.range.replica_on(**s).is_none();
    if let Some(&missing) = voters.union(learners).find(is_missing) {
        if !find(stores, missing).is_some_and(|store| store.live) {
            return NextStep::Fail(format!("{} is silent", name(stores, missing)));
        }
        return NextStep::Step(PlannedStep::Change(vec![MemberChange::AddLearner(missing)]));
    }
    let is_promoted = |r: &&Replica| r.role == ReplicaRole::Learner && voters.contains(&r.store);
    let promoted = Vec::from_iter(replicas.iter().filter(is_promoted));
    for learner in &promoted {
        let there = name(stores, learner.store);
        match find(stores, learner.store) {
            Some(store) if store.live => {}
            // Its snapshot resumes when it is back.
            Some(store) if !store.lost && range.is_large() => {
                return NextStep::Wait(format!("{there} is silent"));
            }
            _ => return NextStep::Fail(format!("{there} fell silent before it had caught up")),
        }
        if range.lagging.contains(&learner.id) {
            return NextStep::Wait(format!("the replica on {there} catches up"));
        }
    }
    let is_demoted = |r: &&Replica| r.role == ReplicaRole::Voter && !voters.contains(&r.store);
    let demoted = Vec::from_iter(replicas.iter().filter(is_demoted));
    if !promoted.is_empty() || !demoted.is_empty() {
        return exchange(voters, promoted, demoted, range, stores);
    }
    let extra = replicas
        .iter()
        .find(|r| !voters.contains(&r.store) && !learners.contains(&r.store));
    match extra {
        // The replica was demoted while it was being elected. The store ensures that it transfers
        // its leadership.
        Some(r) if r.store == leader => NextStep::Wait("the leader, a learner, hands over".into()),
        Some(r) => NextStep::Step(PlannedStep::Change(vec![MemberChange::RemoveLearner(*r)])),
        None => NextStep::Done,
    }
}

/// Steps 3 and 4 of a placement.
fn exchange(
    voters: &BTreeSet<StoreId>,
    promoted: Vec<&Replica>,
    demoted: Vec<&Replica>,
    range: &RangeView,
    stores: &[StoreView],
) -> NextStep {
    let healthy = |s: &StoreId| range.is_healthy(stores, *s);
    let promote = || promoted.iter().map(|r| MemberChange::Promote(**r));
    // A chosen store that was lost meanwhile will not return: the goal fails, and others are
    // chosen.
    let gone = voters
        .iter()
        .find(|s| find(stores, **s).is_none_or(|s| s.lost));
    let wait = |what: String| match gone {
        Some(store) => NextStep::Fail(format!("{} is gone", name(stores, *store))),
        None => NextStep::Wait(what),
    };
    if demoted.iter().any(|r| Some(r.store) == range.leader) {
        let stay = range.voters().map(|r| r.store);
        let stays = stay
            .filter(|s| voters.contains(s) && healthy(s))
            .min_by_key(|s| find(stores, *s).map(|s| (s.disk, s.slow.is_some())));
        return match stays {
            Some(to) => NextStep::Step(PlannedStep::TransferLeader(to)),
            // No voter stays when a single one is replaced. So for a moment there are two or more.
            None if !promoted.is_empty() => {
                NextStep::Step(PlannedStep::Change(promote().collect()))
            }
            None => wait("none of those that stay is fit to lead".into()),
        };
    }
    let after = voters.iter().filter(|s| healthy(s)).count();
    let now = range.voters().filter(|r| healthy(&r.store)).count();
    if after < now.min(voters.len()) || after * 2 <= voters.len() {
        return wait(format!(
            "only {after} of the {} that are to vote are healthy",
            voters.len()
        ));
    }
    let stays = |s: &&StoreId| healthy(s) && find(stores, **s).is_some_and(|s| !s.has_stop_lease);
    if voters.iter().filter(stays).count() * 2 <= voters.len() {
        return wait("the majority would need a store that has been allowed to stop".into());
    }
    let demote = demoted.into_iter().map(|r| MemberChange::Demote(*r));
    NextStep::Step(PlannedStep::Change(promote().chain(demote).collect()))
}
