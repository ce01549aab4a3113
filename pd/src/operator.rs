//! The changes that the placement driver makes: goals, the operators that pursue them, and their
//! steps.
//!
//! An operator is *declarative*: it says what a range should become, not how. Its next step is
//! computed from the present state of the range ([`plan`](crate::plan)). A step is valid for one
//! epoch, and carrying it out twice has no further effect. So the placement driver copes with lost
//! steps and replies, and with other changes of the range. A new leader of the placement driver
//! knows no operators: it finds what is unfinished, and orders it again.

#![allow(missing_docs, reason = "some fields' names say everything")]

use bytes::Bytes;
use rangekv_proto::hex::hex;
use rangekv_proto::{Epoch, RangeId, Replica, StoreId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

/// Identifies an operator. Unique across all terms of the placement driver.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Hash)]
pub struct OperatorId(pub u64);

/// The state that a range should reach.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OperatorGoal {
    /// This store leads the range.
    Lead(StoreId),
    /// These stores, and no others, hold the range.
    Place {
        /// Must not be empty.
        voters: BTreeSet<StoreId>,
        /// Must have no store in common with `voters`.
        learners: BTreeSet<StoreId>,
    },
    /// The range is split at this key; empty = at a key that divides the bytes in half.
    Split(Bytes),
    /// The range has absorbed its right neighbour. The neighbour had this epoch when that was
    /// decided.
    Merge(RangeId, Epoch),
}

impl OperatorGoal {
    /// These stores hold the range as voters, and the range has no learners.
    pub(crate) fn only_voters(voters: BTreeSet<StoreId>) -> OperatorGoal {
        let learners = BTreeSet::new();
        OperatorGoal::Place { voters, learners }
    }
}

/// One step towards a goal, carried out by the leader of the range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PlannedStep {
    /// Transfer leadership to this store.
    TransferLeader(StoreId),
    /// Change members. More than one promotion or demotion at once enters a joint configuration.
    Change(Vec<MemberChange>),
    /// Leave the joint configuration.
    LeaveJoint,
    /// Split the range at this key; empty = at a key that divides the bytes in half.
    Split(Bytes),
    /// Absorb the right neighbour, if it has this epoch.
    Merge(RangeId, Epoch),
}

/// The change of one member in a membership change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberChange {
    /// Add a learner on this store. The store that carries out the order gets a replica id for it.
    AddLearner(StoreId),
    /// Make a learner a voter.
    Promote(Replica),
    /// Make a voter a learner.
    Demote(Replica),
    /// Remove a learner.
    RemoveLearner(Replica),
}

/// A step on its way to the leader of a range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StepCommand {
    pub operator: OperatorId,
    /// The range whose leader carries out the step.
    pub range: RangeId,
    /// The epoch for which the step was planned.
    pub epoch: Epoch,
    pub step: PlannedStep,
    /// The operator's reason, for people.
    pub reason: String,
    /// Whether a person has requested the operator.
    pub is_manual: bool,
}

/// The source of an operator. The schedulers are in order of urgency.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub enum SchedulerKind {
    /// A person.
    Manual,
    /// Leaves joint configurations that nobody else leaves.
    FinishJoint,
    /// Moves leaders off stores that are short of disk space.
    RelieveFull,
    /// Replaces replicas on lost stores.
    ReplaceLost,
    /// Adds missing replicas.
    AddMissing,
    /// Removes voters beyond the target, and orphaned learners.
    RemoveExtra,
    /// Moves leaders off a store that is much slower than the others.
    RelieveSlow,
    /// Moves leaders off draining stores.
    EvictLeaders,
    /// Moves replicas off draining stores.
    DrainReplicas,
    /// See [`spread_zones`](crate::schedule::spread_zones).
    SpreadZones,
    /// See [`prefer_zone`](crate::schedule::prefer_zone).
    PreferZone,
    /// Splits ranges that are too large or too busy.
    SplitRanges,
    /// Merges neighbours that have no reason to be apart.
    MergeRanges,
    /// See [`colocate_ranges`](crate::schedule::colocate_ranges).
    ColocateRanges,
    /// Evens out the number of leaders per store.
    BalanceLeaders,
    /// Spreads the leaders of busy ranges.
    SpreadHotLeaders,
    /// Evens out the replicas on the stores.
    BalanceReplicas,
}

impl SchedulerKind {
    /// Every scheduler, in order of urgency.
    pub const ALL: [SchedulerKind; 16] = [
        Self::FinishJoint,
        Self::RelieveFull,
        Self::ReplaceLost,
        Self::AddMissing,
        Self::RemoveExtra,
        Self::RelieveSlow,
        Self::EvictLeaders,
        Self::DrainReplicas,
        Self::SpreadZones,
        Self::PreferZone,
        Self::SplitRanges,
        Self::MergeRanges,
        Self::ColocateRanges,
        Self::BalanceLeaders,
        Self::SpreadHotLeaders,
        Self::BalanceReplicas,
    ];

    /// The name that is shown to people.
    pub fn name(self) -> &'static str {
        self.name_and_setting().0
    }

    /// The setting that switches the scheduler off; `None` = it can't be switched off.
    pub fn setting(self) -> Option<&'static str> {
        self.name_and_setting().1
    }

    fn name_and_setting(self) -> (&'static str, Option<&'static str>) {
        match self {
            Self::Manual => ("manual", None),
            Self::FinishJoint => ("finish-joint", Some("replica-repair")),
            Self::RelieveFull => ("relieve-full", None),
            Self::ReplaceLost => ("replace-lost", Some("replica-repair")),
            Self::AddMissing => ("add-missing", Some("replica-repair")),
            Self::RemoveExtra => ("remove-extra", Some("replica-repair")),
            Self::RelieveSlow => ("relieve-slow", Some("slow-store-relief")),
            Self::EvictLeaders => ("evict-leaders", Some("store-drain")),
            Self::DrainReplicas => ("drain-replicas", Some("store-drain")),
            Self::SpreadZones => ("spread-zones", Some("replica-repair")),
            Self::PreferZone => ("prefer-zone", Some("leader-balance")),
            Self::SplitRanges => ("split-ranges", Some("range-split")),
            Self::MergeRanges => ("merge-ranges", Some("range-merge")),
            Self::ColocateRanges => ("gather-ranges", Some("range-gather")),
            Self::BalanceLeaders => ("balance-leaders", Some("leader-balance")),
            Self::SpreadHotLeaders => ("spread-hot-leaders", Some("hot-leader-spread")),
            Self::BalanceReplicas => ("balance-replicas", Some("replica-balance")),
        }
    }

    /// Whether an operator of this source may be interrupted by one that repairs a range or empties
    /// a store.
    pub fn can_wait(self) -> bool {
        matches!(
            self,
            Self::Manual
                | Self::SpreadZones
                | Self::PreferZone
                | Self::BalanceLeaders
                | Self::BalanceReplicas
                | Self::SpreadHotLeaders
                | Self::MergeRanges
                | Self::ColocateRanges
        )
    }
}

/// A scheduler's request for an operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OperatorProposal {
    pub range: RangeId,
    pub goal: OperatorGoal,
    pub scheduler: SchedulerKind,
    /// Why, for people.
    pub reason: String,
}

/// An operator that a person requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ManualOperator {
    /// Changes the members.
    Members {
        range: RangeId,
        change: ManualConfChange,
    },
    /// Transfers leadership to another store.
    TransferLeader {
        range: RangeId,
        /// Must have a voter of the range.
        to: StoreId,
    },
    /// Splits a range.
    Split {
        range: RangeId,
        /// A key strictly inside the range; empty = one that divides the bytes in half.
        key: Bytes,
    },
    /// Merges a range with its right neighbour, which is first moved to the same stores.
    Merge {
        /// The range that absorbs the other and keeps its id.
        left: RangeId,
        /// The right neighbour: begins where `left` ends.
        right: RangeId,
    },
}

impl ManualOperator {
    /// The range to change. For a merge: the left one.
    pub fn range(&self) -> RangeId {
        match self {
            Self::Members { range, .. }
            | Self::TransferLeader { range, .. }
            | Self::Split { range, .. } => *range,
            Self::Merge { left, .. } => *left,
        }
    }
}

/// A change of a range's members that a person orders. Stores are named by their ids. It travels as JSON in `rangekv ctl`'s commands.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum ManualConfChange {
    /// A replica where there is none.
    Add {
        store: u64,
        /// It is promoted as soon as it has caught up.
        voter: bool,
    },
    /// A learner becomes a voter.
    Promote { store: u64 },
    /// A voter becomes a learner.
    Demote { store: u64 },
    /// A replica goes. A voter is demoted first.
    Remove { store: u64 },
    /// The replica on `from` is replaced by one on `to`, which has none.
    Move { from: u64, to: u64 },
}

/// The state of an operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OperatorState {
    /// Running. The text says what it waits for; empty = the outcome of its last step.
    Running(String),
    /// The range has reached the goal.
    Done,
    /// The goal can't be reached, for this reason.
    Failed(String),
    /// There was no progress for too long. The text says what the operator waited for.
    TimedOut(String),
    /// The placement driver has stopped the operator, for this reason.
    Cancelled(String),
    /// A person has stopped the operator.
    StoppedByHand,
}

/// A step that has been ordered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IssuedStep {
    /// What the range's leader was told to do.
    pub step: PlannedStep,
    /// The range's epoch when the step was ordered.
    pub epoch: Epoch,
    /// When the step was first ordered, in ms of the leader's monotonic clock.
    pub ordered_ms: u64,
    /// When the step was last sent, or its outcome arrived.
    pub sent_ms: u64,
    /// How often the step was sent.
    pub sent: u32,
    /// When the range was first seen to have changed; `None` = not yet.
    pub done_ms: Option<u64>,
    /// The last error from the store that tried the step; empty = none.
    pub error: String,
}

/// An operator, running or ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operator {
    pub id: OperatorId,
    pub range: RangeId,
    pub goal: OperatorGoal,
    pub scheduler: SchedulerKind,
    /// The reason, for people.
    pub reason: String,
    /// The range's version when the operator began. A split or merge is done when the version has
    /// changed.
    pub version: u64,
    pub progress: OperatorState,
    /// Steps ordered so far, newest last. At most [`STEPS_KEPT_MAX`] are kept.
    pub steps: Vec<IssuedStep>,
    /// When it began, ms of the leader's monotonic clock.
    pub created_ms: u64,
    /// When the operator last made progress.
    pub moved_ms: u64,
    /// When the operator ended; `None` = it is running.
    pub finished_ms: Option<u64>,
}

/// Maximum number of steps kept per operator, for display.
pub const STEPS_KEPT_MAX: usize = 32;

impl fmt::Display for OperatorId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for OperatorGoal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lead(to) => write!(f, "leader to store {to}"),
            Self::Place { voters, learners } if learners.is_empty() => {
                write!(f, "voters on {}", list(voters))
            }
            Self::Place { voters, learners } => write!(
                f,
                "voters on {}, learners on {}",
                list(voters),
                list(learners)
            ),
            Self::Split(key) if key.is_empty() => f.write_str("split in halves"),
            Self::Split(key) => write!(f, "split at {}", hex(key)),
            Self::Merge(right, _) => write!(f, "absorb range {right}"),
        }
    }
}

impl fmt::Display for PlannedStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TransferLeader(to) => write!(f, "transfer the leader to store {to}"),
            Self::Change(changes) => {
                let parts: Vec<String> = changes.iter().map(MemberChange::to_string).collect();
                f.write_str(&parts.join(", "))
            }
            Self::LeaveJoint => f.write_str("leave the joint configuration"),
            Self::Split(key) if key.is_empty() => f.write_str("split in halves"),
            Self::Split(key) => write!(f, "split at {}", hex(key)),
            Self::Merge(right, _) => write!(f, "absorb range {right}"),
        }
    }
}

impl fmt::Display for MemberChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddLearner(store) => write!(f, "add a learner on store {store}"),
            Self::Promote(r) => write!(f, "promote {} on store {}", r.id, r.store),
            Self::Demote(r) => write!(f, "demote {} on store {}", r.id, r.store),
            Self::RemoveLearner(r) => write!(f, "remove {} from store {}", r.id, r.store),
        }
    }
}

fn list(stores: &BTreeSet<StoreId>) -> String {
    let ids: Vec<String> = stores.iter().map(StoreId::to_string).collect();
    ids.join(" ")
}
