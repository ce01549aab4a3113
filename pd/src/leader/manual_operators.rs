//! Operators that people request. They take the same path as those of the schedulers.

use super::{DriverLeaderState, HELD_MS};
use crate::config::Config;
use crate::operator::{
    ManualConfChange, ManualOperator, Operator, OperatorGoal, OperatorId, OperatorProposal,
    OperatorState, SchedulerKind,
};
use crate::plan::{NextStep, next};
use crate::schedule::merge_ranges;
use crate::view::{ClusterView, RangeView};
use rangekv_proto::internal::PlacementState;
use rangekv_proto::{PLACEMENT_RANGE, RangeId, ReplicaRole, StoreId};
use std::collections::BTreeSet;

/// How [`StoppedByHand`](crate::operator::OperatorState::StoppedByHand) is shown to people.
pub const STOPPED_BY_HAND: &str = "stopped by hand";

impl DriverLeaderState {
    /// Starts an operator that a person requests. It replaces a scheduler's operator on the same
    /// range. A request that is known to be impossible is refused with the reason. For [`HELD_MS`]
    /// the schedulers then only repair the range; after that they restore its number of voters.
    pub fn submit(
        &mut self,
        now_ms: u64,
        state: &PlacementState,
        wanted: ManualOperator,
    ) -> Result<OperatorId, String> {
        self.is_ready(state).ok_or_else(|| self.not_ready(state))?;
        if let ManualOperator::Merge { left, right } = wanted {
            return self.submit_merge(now_ms, state, left, right);
        }
        let config = Config::of(state);
        let id = wanted.range();
        let route = self.routes.get(id);
        let route = route.ok_or_else(|| format!("there is no range {id}"))?;
        let range = self.range_view(now_ms, route, &config);
        let view = ClusterView {
            stores: self.store_views(now_ms, state, &config),
            config,
            ..ClusterView::default()
        };
        if let Some(busy) = self.manual_operator(id) {
            return Err(busy.under_way());
        }
        let goal = goal(&wanted, &range, &view)?;
        match next(&goal, &range, &view.stores) {
            NextStep::Fail(why) => return Err(why),
            NextStep::Done => return Err(format!("range {id} is so already: {goal}")),
            NextStep::Step(_) | NextStep::Wait(_) => {}
        }
        if matches!(goal, OperatorGoal::Place { .. }) {
            self.held.insert(id, now_ms.saturating_add(HELD_MS));
        }
        let proposal = OperatorProposal {
            range: id,
            goal,
            scheduler: SchedulerKind::Manual,
            reason: "ordered by hand".into(),
        };
        Ok(self.begin(now_ms, proposal))
    }

    /// Starts to merge two ranges. If they don't lie on the same stores or have different leaders,
    /// the first operators change that. Returns the id of the first operator.
    fn submit_merge(
        &mut self,
        now_ms: u64,
        state: &PlacementState,
        left: RangeId,
        right: RangeId,
    ) -> Result<OperatorId, String> {
        let view = self.view(now_ms, state);
        let known = |id: RangeId| {
            view.range(id)
                .ok_or_else(|| format!("there is no range {id}"))
        };
        let (l, r) = (known(left)?, known(right)?);
        if left == PLACEMENT_RANGE || right == PLACEMENT_RANGE {
            return Err("range 1 is never merged".into());
        }
        if l.range.end != r.range.start || l.range.end.is_empty() {
            return Err(format!(
                "range {right} doesn't begin where range {left} ends"
            ));
        }
        if l.range.is_joint() || r.range.is_joint() || l.learners().next().is_some() {
            return Err("a membership change is half done; try again in a moment".into());
        }
        if let Some(busy) = [l, r].iter().find(|range| range.goal.is_some()) {
            let id = busy.range.id;
            return Err(format!(
                "an operator is under way for range {id}; try again later"
            ));
        }
        let reason = format!("ranges {left} and {right} are to become one: ordered by hand");
        let proposal = merge_ranges::step(l, r, SchedulerKind::Manual, reason);
        let proposal = proposal.ok_or("nobody leads the ranges")?;
        self.merge_wanted = Some((left, right, now_ms.saturating_add(HELD_MS)));
        Ok(self.begin(now_ms, proposal))
    }

    /// The two ranges that a person wants to merge, left one first, until that is done or given up.
    pub fn merging(&self) -> Option<(RangeId, RangeId)> {
        self.merge_wanted.map(|(left, right, _)| (left, right))
    }

    /// The running operator of `range`, if a person has requested it.
    pub fn manual_operator(&self, range: RangeId) -> Option<&Operator> {
        let running = self.operators.of(range);
        running.filter(|it| it.scheduler == SchedulerKind::Manual)
    }

    /// Whether the right neighbour of `range` is being moved to its stores, for a requested merge. The balancer must not move `range` away
    /// meanwhile, or the two chase each other.
    pub(super) fn awaits_neighbour(&self, range: RangeId) -> bool {
        self.merging().is_some_and(|(left, right)| {
            left == range && self.operators.running().any(|it| it.range == right)
        })
    }

    /// Starts the next operator of a requested merge.
    pub(super) fn continue_merge(&mut self, now_ms: u64, state: &PlacementState) {
        let Some((left, right, until_ms)) = self.merge_wanted else {
            return;
        };
        let view = self.view(now_ms, state);
        let (l, r) = match (view.range(left), view.range(right)) {
            (Some(l), Some(r)) if now_ms < until_ms && l.range.end == r.range.start => (l, r),
            _ => return self.merge_wanted = None,
        };
        if l.goal.is_some() || r.goal.is_some() || l.backing_off || r.backing_off {
            return;
        }
        let reason = format!("ranges {left} and {right} are to become one: ordered by hand");
        if let Some(proposal) = merge_ranges::step(l, r, SchedulerKind::Manual, reason) {
            self.begin(now_ms, proposal);
        }
    }

    /// Stops an operator. If it has entered a joint configuration, the range still leaves it.
    pub fn cancel(&mut self, now_ms: u64, operator: OperatorId) -> Result<(), String> {
        let found = self.operators.running().find(|o| o.id == operator);
        let range = found.map(|o| o.range);
        let range = range.ok_or_else(|| format!("operator {operator} is not under way"))?;
        self.merge_wanted = None;
        self.operators
            .end(now_ms, range, OperatorState::StoppedByHand);
        Ok(())
    }
}

fn goal(
    wanted: &ManualOperator,
    range: &RangeView,
    view: &ClusterView,
) -> Result<OperatorGoal, String> {
    let mut voters = range.voter_stores();
    let mut learners: BTreeSet<StoreId> = range.learners().map(|r| r.store).collect();
    let id = range.range.id;
    if range.range.is_joint() {
        return Err(format!(
            "range {id} is in a membership change; try again in a moment"
        ));
    }
    let change = match wanted {
        ManualOperator::TransferLeader { to, .. } => {
            known(view, *to)?;
            return Ok(OperatorGoal::Lead(*to));
        }
        ManualOperator::Split { key, .. } => {
            let inside = key.is_empty() || (range.range.contains(key) && *key != range.range.start);
            return match (inside, id == PLACEMENT_RANGE) {
                (_, true) => Err("range 1 is never split".into()),
                (false, _) => Err(format!("the key doesn't lie strictly inside range {id}")),
                (true, false) => Ok(OperatorGoal::Split(key.clone())),
            };
        }
        ManualOperator::Merge { .. } => return Err("a merge is of two ranges".into()),
        ManualOperator::Members { change, .. } => *change,
    };
    let role = |store| holds(range, view, StoreId(store));
    // The store that loses its replica or its role, and the store that gets one, with whether that votes.
    let (from, to) = match change {
        ManualConfChange::Move { from, to } => {
            let votes = role(from)? != ReplicaRole::Learner;
            vacant(range, view, StoreId(to))?;
            (Some(from), Some((to, votes)))
        }
        ManualConfChange::Add { store, voter } => {
            vacant(range, view, StoreId(store))?;
            (None, Some((store, voter)))
        }
        ManualConfChange::Remove { store } => {
            role(store)?;
            (Some(store), None)
        }
        ManualConfChange::Promote { store } | ManualConfChange::Demote { store } => {
            let name = view.name(StoreId(store));
            let votes = matches!(change, ManualConfChange::Promote { .. });
            match (role(store)? != ReplicaRole::Learner, votes) {
                (true, true) => return Err(format!("the replica on {name} votes already")),
                (false, false) => return Err(format!("the replica on {name} has no vote")),
                _ => (Some(store), Some((store, votes))),
            }
        }
    };
    if let Some(from) = from.map(StoreId) {
        voters.remove(&from);
        learners.remove(&from);
    }
    if let Some((to, votes)) = to {
        let set = if votes { &mut voters } else { &mut learners };
        set.insert(StoreId(to));
    }
    if voters.is_empty() {
        Err(format!("range {id} would be left without a voter"))
    } else {
        Ok(OperatorGoal::Place { voters, learners })
    }
}

fn known(view: &ClusterView, store: StoreId) -> Result<(), String> {
    let known = view.store(store).map(drop);
    known.ok_or_else(|| format!("there is no store {store}"))
}

fn holds(range: &RangeView, view: &ClusterView, store: StoreId) -> Result<ReplicaRole, String> {
    let replica = range.range.replica_on(store).map(|r| r.role);
    replica.ok_or_else(|| {
        let name = view.name(store);
        format!("{name} has no replica of range {}", range.range.id)
    })
}

fn vacant(range: &RangeView, view: &ClusterView, store: StoreId) -> Result<(), String> {
    known(view, store)?;
    let (id, name) = (range.range.id, view.name(store));
    let to = view.store(store).expect("just known");
    if range.range.replica_on(store).is_some() {
        return Err(format!("{name} has a replica of range {id} already"));
    }
    match () {
        () if !view.belongs(id, store) && to.placement => {
            Err(format!("{name} is a placement node, which holds no data"))
        }
        () if !view.belongs(id, store) => Err(format!(
            "{name} is a store, and range {id} lies on placement nodes"
        )),
        () if !to.live => Err(format!("{name} is silent")),
        () if to.draining => Err(format!("{name} is draining")),
        () if to.has_stop_lease => Err(format!("{name} has been allowed to stop")),
        () if to.spare_bytes <= crate::view::snapshot_disk_bytes(range.size_bytes) => {
            Err(format!("{name} is short of disk"))
        }
        () => Ok(()),
    }
}
