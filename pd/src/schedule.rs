//! The schedulers decide where leaders and replicas should be. They are pure functions from a view
//! of the cluster to proposals.
//!
//! There is one file per scheduler. Each returns proposals, and reasons why it proposed no more.
//! They run in order of urgency, and each treats the proposals of earlier ones as done. Rules for
//! all of them:
//! - A range has at most one operator. A repair replaces an operator that only evens out.
//! - A leader moves only to a voter that doesn't lag, on a live store that is not draining, slow or short of disk space.
//!   A leader on a full disk takes any store with more space.
//! - A replica moves only to a store that is live, isn't draining, has disk space, and isn't receiving
//!   its maximum number of replicas already.
//! - While a range needs repair, nothing is moved to even out.
//! - The neighbours of a range that moves for a merge stay where they are, or the two would chase each other.
//! - A large range whose replica catches up is not split, and keeps its leader unless a move is urgent. Either would restart a snapshot.
//! - Only a repair or a drain makes a range lie worse in the [zones](crate::zones).
//! - The same view always gives the same result. Ties go to the lower id.

pub mod drain_status;
pub mod fair_share;
pub mod store_chooser;

pub mod add_missing;
pub mod finish_joint;
pub mod remove_extra;
pub mod replace_lost;

pub mod drain_replicas;
pub mod evict_leaders;
pub mod relieve_full;
pub mod relieve_slow;

pub mod prefer_zone;
pub mod spread_zones;

pub mod colocate_ranges;
pub mod merge_ranges;
pub mod split_ranges;

pub mod balance_leaders;
pub mod balance_replicas;
pub mod spread_hot_leaders;

use crate::operator::{OperatorGoal, OperatorProposal, SchedulerKind};
use crate::view::{ClusterView, RangeView};
use rangekv_proto::{RangeId, ReplicaRole, StoreId};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

/// Maximum number of reasons about single ranges, per scheduler and round.
pub const RANGE_REASONS_MAX: usize = 64;

/// Why a scheduler made no proposal, or no more.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SkipReason {
    /// The scheduler that gives the reason.
    pub scheduler: SchedulerKind,
    /// The range that the reason is about; `None` = the whole cluster.
    pub range: Option<RangeId>,
    /// The reason, as text for people.
    pub text: String,
}

/// The result of one scheduler's round.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SchedulerOutput {
    /// The source of the proposals and reasons.
    pub scheduler: SchedulerKind,
    /// The operators that the scheduler wants.
    pub proposals: Vec<OperatorProposal>,
    /// Why it wants no more.
    pub reasons: Vec<SkipReason>,
}

/// Runs all schedulers once, in order of urgency.
pub fn schedule(view: &ClusterView) -> Vec<SchedulerOutput> {
    let mut view = view.clone();
    for range in &mut view.ranges {
        range.is_copying = range.may_send_large_snapshot(&view.stores);
    }
    let mut round = Vec::new();
    for scheduler in SchedulerKind::ALL {
        let mut output = SchedulerOutput {
            scheduler,
            proposals: Vec::new(),
            reasons: Vec::new(),
        };
        match scheduler.setting().filter(|it| !view.config.is_on(it)) {
            Some(setting) => output.because(format!("switched off by {setting}")),
            None => run(&view, &mut output),
        }
        view.assume(&output.proposals);
        if scheduler == SchedulerKind::MergeRanges {
            merge_ranges::hold_neighbours(&mut view);
        }
        round.push(output);
    }
    round
}

fn run(view: &ClusterView, output: &mut SchedulerOutput) {
    match output.scheduler {
        // Requests from people are handled outside of rounds.
        SchedulerKind::Manual => {}
        SchedulerKind::FinishJoint => finish_joint::schedule(view, output),
        SchedulerKind::RelieveFull => relieve_full::schedule(view, output),
        SchedulerKind::ReplaceLost => replace_lost::schedule(view, output),
        SchedulerKind::AddMissing => add_missing::schedule(view, output),
        SchedulerKind::RemoveExtra => remove_extra::schedule(view, output),
        SchedulerKind::RelieveSlow => relieve_slow::schedule(view, output),
        SchedulerKind::EvictLeaders => evict_leaders::schedule(view, output),
        SchedulerKind::DrainReplicas => drain_replicas::schedule(view, output),
        SchedulerKind::SpreadZones => spread_zones::schedule(view, output),
        SchedulerKind::PreferZone => prefer_zone::schedule(view, output),
        SchedulerKind::SplitRanges => split_ranges::schedule(view, output),
        SchedulerKind::MergeRanges => merge_ranges::schedule(view, output),
        SchedulerKind::ColocateRanges => colocate_ranges::schedule(view, output),
        SchedulerKind::BalanceLeaders => balance_leaders::schedule(view, output),
        SchedulerKind::BalanceReplicas => balance_replicas::schedule(view, output),
        SchedulerKind::SpreadHotLeaders => spread_hot_leaders::schedule(view, output),
    }
}

impl SchedulerOutput {
    fn propose(&mut self, range: RangeId, goal: OperatorGoal, reason: String) {
        self.proposals.push(OperatorProposal {
            range,
            goal,
            scheduler: self.scheduler,
            reason,
        });
    }

    fn because(&mut self, text: impl Into<String>) {
        self.reasons.push(SkipReason {
            scheduler: self.scheduler,
            range: None,
            text: text.into(),
        });
    }

    fn because_of(&mut self, range: RangeId, text: impl Into<String>) {
        if self.reasons.len() < RANGE_REASONS_MAX {
            self.reasons.push(SkipReason {
                scheduler: self.scheduler,
                range: Some(range),
                text: text.into(),
            });
        }
    }
}

/// Why the leader of a range can't move to a store. If there are several reasons, the first in this
/// order is given.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TransferObstacle {
    /// The range is in a joint configuration.
    Joint,
    /// The range has a running operator.
    UnderWay,
    /// The range was moved, or an operator on it failed, not long ago.
    Cooling,
    /// The store has no voter of the range.
    NoVoter,
    /// The voter on the store lags or is down.
    Lagging,
    /// Searches would wait for the indexes that the store builds.
    Indexing,
    /// A new leader would restart a large snapshot.
    Copying,
    /// The leader stays with those of the other ranges that its transactions use.
    Colocated,
    /// The store would lead too many requests.
    Load,
    /// Range 1 isn't moved for balance, because its new leader would start without any soft state.
    Placement,
}

impl fmt::Display for TransferObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Joint => "in a membership change",
            Self::UnderWay => "under way",
            Self::Cooling => "cooling down",
            Self::NoVoter => "without a voter there",
            Self::Lagging => "lagging there",
            Self::Indexing => "being indexed there",
            Self::Copying => "with a replica that catches up",
            Self::Colocated => "co-located for transactions",
            Self::Load => "with too much load",
            Self::Placement => "the placement driver's own",
        })
    }
}

impl RangeView {
    /// What prevents the leader from moving to `store` to even out the cluster. Such a move also
    /// waits while the range is as a person arranged it, and after an earlier move of the leader.
    /// The store must be one that can lead.
    pub fn balance_obstacle(&self, store: StoreId) -> Option<TransferObstacle> {
        let cooling = (self.cooling || self.held).then_some(TransferObstacle::Cooling);
        let copying = self.is_copying.then_some(TransferObstacle::Copying);
        let colocated = self.is_colocated.then_some(TransferObstacle::Colocated);
        let all = [self.planned_obstacle(store), cooling, copying, colocated];
        all.into_iter().flatten().min()
    }

    /// What prevents a move to `store` that can wait.
    pub fn planned_obstacle(&self, store: StoreId) -> Option<TransferObstacle> {
        let is_indexing = self.indexing.contains(&store);
        self.obstacle(store)
            .or(is_indexing.then_some(TransferObstacle::Indexing))
    }

    /// What prevents the leader from moving to `store`, however urgent the move is. The store must
    /// be one that can lead.
    pub fn obstacle(&self, store: StoreId) -> Option<TransferObstacle> {
        if self.range.is_joint() {
            return Some(TransferObstacle::Joint);
        }
        if self.goal.is_some() {
            return Some(TransferObstacle::UnderWay);
        }
        if self.backing_off {
            return Some(TransferObstacle::Cooling);
        }
        match self.range.replica_on(store) {
            Some(r) if r.role != ReplicaRole::Voter => Some(TransferObstacle::NoVoter),
            Some(r) if self.lagging.contains(&r.id) => Some(TransferObstacle::Lagging),
            Some(_) => None,
            None => Some(TransferObstacle::NoVoter),
        }
    }
}

/// Counts equal items, for example "3 cooling down, 1 lagging there".
fn tally<T: Ord + fmt::Display>(obstacles: impl Iterator<Item = T>) -> String {
    let mut counts: BTreeMap<T, usize> = BTreeMap::new();
    obstacles.for_each(|o| *counts.entry(o).or_default() += 1);
    let parts: Vec<String> = counts.iter().map(|(o, n)| format!("{n} {o}")).collect();
    parts.join(", ")
}

/// The stores by their `amounts`, the greatest first, and the same with the least first. Ties go to the lower id.
fn ranked(amounts: &BTreeMap<StoreId, u64>) -> (Vec<StoreId>, Vec<StoreId>) {
    let mut sources = Vec::from_iter(amounts.keys().copied());
    let mut targets = sources.clone();
    sources.sort_by_key(|store| Reverse(amounts[store]));
    targets.sort_by_key(|store| amounts[store]);
    (sources, targets)
}
