//! The operators of one term: the running ones, at most one per range, and the last ones that
//! ended.
//!
//! [`advance`](OperatorTable::advance) looks at a range as it was just reported, and returns the order
//! to send to its leader now. A step is sent again if its store has reported a failure, or if
//! nothing has been heard of it for a while.

use crate::operator::{
    IssuedStep, Operator, OperatorGoal, OperatorId, OperatorProposal, OperatorState, PlannedStep,
    STEPS_KEPT_MAX, SchedulerKind, StepCommand,
};
use crate::plan::{NextStep, next};
use crate::view::{RangeView, StoreView};
use rangekv_proto::{Epoch, RangeId};
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of ended operators that are kept for display.
pub const HISTORY_MAX: usize = 256;
/// Time after which a step without an outcome is sent again.
pub const AGAIN_MS: u64 = 5_000;
/// Time after which a failed step is sent again.
pub const RETRY_MS: u64 = 500;
/// A leader transfer, split or merge is given up after this long without progress.
pub const BRIEF_MS: u64 = 20_000;
/// A placement is given up after this long without progress. It is long because a snapshot may take
/// a while.
pub const LONG_MS: u64 = 15 * 60_000;
/// A placement also gets the time to copy its range at this rate, the least that a store can be set to. Otherwise the move
/// of a large range could be given up and begun again for ever.
const COPIED_BYTES_PER_MS: u64 = (1 << 20) / 1_000;
/// After a failure a range is left alone for this long. The time doubles with each further failure.
pub const BACKOFF_MS: u64 = 5_000;
/// Maximum time for which a range is left alone.
pub const BACKOFF_MAX_MS: u64 = 5 * 60_000;

/// The running and the recently ended operators of one term.
#[derive(Debug, Default)]
pub struct OperatorTable {
    running: BTreeMap<RangeId, Operator>,
    history: VecDeque<Operator>,
    failures: BTreeMap<RangeId, OperatorFailures>,
    /// When the last leader transfer of a range ended, and who had wanted it.
    leader_moved: BTreeMap<RangeId, (u64, SchedulerKind)>,
    last_id: u64,
}

/// Failures on one range since an operator last succeeded on it.
#[derive(Clone, Copy, Debug)]
struct OperatorFailures {
    count: u32,
    until_ms: u64,
    back_off: BackoffScope,
}

/// The operators that are not tried on a range for a while after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackoffScope {
    /// Any operator.
    All,
    /// A split for size has failed. It always will if the range is one large key, and that must not hold up repairs.
    Splits,
}

impl OperatorTable {
    /// Creates an empty set. Ids are handed out above `last_id`.
    pub fn above(last_id: u64) -> Self {
        OperatorTable {
            last_id,
            ..OperatorTable::default()
        }
    }

    /// Those that have not ended, at most one for each range.
    pub fn running(&self) -> impl Iterator<Item = &Operator> {
        self.running.values()
    }

    /// The ended operators, newest last.
    pub fn history(&self) -> impl Iterator<Item = &Operator> {
        self.history.iter()
    }

    /// The running operator of `range`.
    pub fn of(&self, range: RangeId) -> Option<&Operator> {
        self.running.get(&range)
    }

    /// Whether `range` is left alone because an operator on it failed.
    pub fn back_off(&self, now_ms: u64, range: RangeId) -> Option<BackoffScope> {
        let failures = self.failures.get(&range)?;
        (now_ms < failures.until_ms).then_some(failures.back_off)
    }

    /// When the last leader transfer of `range` ended, successfully or not, and who had wanted it.
    pub fn leader_moved(&self, range: RangeId) -> Option<(u64, SchedulerKind)> {
        self.leader_moved.get(&range).copied()
    }

    /// Starts an operator for `proposal`. It replaces the range's running operator.
    pub fn begin(&mut self, now_ms: u64, proposal: OperatorProposal, epoch: Epoch) -> OperatorId {
        let by = proposal.scheduler.name();
        let replaced = OperatorState::Cancelled(format!("{by} came first"));
        self.end(now_ms, proposal.range, replaced);
        self.last_id += 1;
        let id = OperatorId(self.last_id);
        let operator = Operator {
            id,
            range: proposal.range,
            goal: proposal.goal,
            scheduler: proposal.scheduler,
            reason: proposal.reason,
            version: epoch.version,
            progress: OperatorState::Running(String::new()),
            steps: Vec::new(),
            created_ms: now_ms,
            moved_ms: now_ms,
            finished_ms: None,
        };
        self.running.insert(operator.range, operator);
        id
    }

    /// Stops the operator of a range that no longer exists, and forgets the range's failures.
    pub fn range_gone(&mut self, now_ms: u64, range: RangeId) {
        let gone = OperatorState::Cancelled("the range is gone".into());
        self.end(now_ms, range, gone);
        self.failures.remove(&range);
        self.leader_moved.remove(&range);
    }

    /// Records the outcome that a store reported for an order.
    pub fn outcome(&mut self, now_ms: u64, id: OperatorId, error: &str) {
        let operator = self.running.values_mut().find(|o| o.id == id);
        if let Some(step) = operator.and_then(|o| o.steps.last_mut()) {
            step.error = error.to_owned();
            step.sent_ms = now_ms;
        }
    }

    /// The order to send to the leader of `range` now. If the operator is finished, it ends here.
    pub fn advance(
        &mut self,
        now_ms: u64,
        range: &RangeView,
        stores: &[StoreView],
    ) -> Option<StepCommand> {
        let id = range.range.id;
        let operator = self.running.get_mut(&id)?;
        operator.see(now_ms, range.range.epoch);
        let reshapes = matches!(
            operator.goal,
            OperatorGoal::Split(_) | OperatorGoal::Merge(..)
        );
        let next = if reshapes && range.range.epoch.version != operator.version {
            NextStep::Done
        } else {
            next(&operator.goal, range, stores)
        };
        match next {
            NextStep::Done => self.end(now_ms, id, OperatorState::Done),
            NextStep::Fail(why) => self.end(now_ms, id, OperatorState::Failed(why)),
            NextStep::Wait(what) => operator.progress = OperatorState::Running(what),
            NextStep::Step(step) => {
                let is_due = operator.order(now_ms, step, range.range.epoch);
                return is_due.then(|| operator.last_order(range.range.epoch));
            }
        }
        None
    }

    /// Ends operators that have made no progress for too long. `size_bytes` gives the size of a range.
    pub fn time_out(&mut self, now_ms: u64, size_bytes: impl Fn(RangeId) -> u64) {
        let late = |o: &&Operator| {
            let time_budget = match o.goal {
                OperatorGoal::Place { .. } => LONG_MS + size_bytes(o.range) / COPIED_BYTES_PER_MS,
                _ => BRIEF_MS,
            };
            now_ms.saturating_sub(o.moved_ms) >= time_budget
        };
        let late = self.running().filter(late);
        for (range, what) in Vec::from_iter(late.map(|o| (o.range, o.waits_for()))) {
            self.end(now_ms, range, OperatorState::TimedOut(what));
        }
    }

    /// Ends the running operator of `range`, if it has one, in the state `progress`.
    pub fn end(&mut self, now_ms: u64, range: RangeId, progress: OperatorState) {
        let Some(mut operator) = self.running.remove(&range) else {
            return;
        };
        match &progress {
            OperatorState::Done => {
                self.failures.remove(&range);
                if let Some(last) = operator.steps.last_mut() {
                    last.done_ms.get_or_insert(now_ms);
                }
            }
            OperatorState::Failed(_) | OperatorState::TimedOut(_) => {
                let back_off = match &operator.goal {
                    OperatorGoal::Split(key) if key.is_empty() => BackoffScope::Splits,
                    _ => BackoffScope::All,
                };
                let alike = self.failures.get(&range).filter(|f| f.back_off == back_off);
                let count = alike.map_or(0, |f| f.count);
                let wait_ms = (BACKOFF_MS << count.min(16)).min(BACKOFF_MAX_MS);
                let failures = OperatorFailures {
                    count: count + 1,
                    until_ms: now_ms.saturating_add(wait_ms),
                    back_off,
                };
                self.failures.insert(range, failures);
            }
            OperatorState::Cancelled(_)
            | OperatorState::StoppedByHand
            | OperatorState::Running(_) => {}
        }
        if matches!(operator.goal, OperatorGoal::Lead(_)) {
            self.leader_moved
                .insert(range, (now_ms, operator.scheduler));
        }
        operator.progress = progress;
        operator.finished_ms = Some(now_ms);
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(operator);
    }
}

impl Operator {
    /// What the operator waits for, as text for people.
    pub fn waits_for(&self) -> String {
        match (&self.progress, self.steps.last()) {
            (OperatorState::Running(what), _) if !what.is_empty() => what.clone(),
            (_, Some(step)) if !step.error.is_empty() => format!("{}: {}", step.step, step.error),
            (_, Some(step)) => step.step.to_string(),
            (_, None) => "the leader of the range has not asked for it yet".into(),
        }
    }

    /// Why another operator can't begin while this one runs, as text for people.
    pub fn under_way(&self) -> String {
        let (id, goal, range, waits_for) = (self.id, &self.goal, self.range, self.waits_for());
        format!("operator {id} ({goal}) is under way for range {range}: {waits_for}")
    }

    /// Records that the range is now at `epoch`. A step that was ordered at another epoch counts as
    /// done, whoever made the change.
    fn see(&mut self, now_ms: u64, epoch: Epoch) {
        if let Some(last) = self.steps.last_mut()
            && last.epoch != epoch
            && last.done_ms.is_none()
        {
            last.done_ms = Some(now_ms);
            self.moved_ms = now_ms;
        }
    }

    /// Whether `step` should be sent now. If so, it is recorded as sent.
    fn order(&mut self, now_ms: u64, step: PlannedStep, epoch: Epoch) -> bool {
        self.progress = OperatorState::Running(String::new());
        if let Some(last) = self.steps.last_mut() {
            if last.step == step && last.epoch == epoch {
                let wait = if last.error.is_empty() {
                    AGAIN_MS
                } else {
                    RETRY_MS
                };
                let due = now_ms.saturating_sub(last.sent_ms) >= wait;
                if due {
                    last.sent_ms = now_ms;
                    last.sent += 1;
                }
                return due;
            }
            last.done_ms.get_or_insert(now_ms);
        }
        if self.steps.len() == STEPS_KEPT_MAX {
            self.steps.remove(0);
        }
        self.moved_ms = now_ms;
        self.steps.push(IssuedStep {
            step,
            epoch,
            ordered_ms: now_ms,
            sent_ms: now_ms,
            sent: 1,
            done_ms: None,
            error: String::new(),
        });
        true
    }

    fn last_order(&self, epoch: Epoch) -> StepCommand {
        StepCommand {
            operator: self.id,
            range: self.range,
            epoch,
            step: self.steps.last().expect("just ordered").step.clone(),
            reason: self.reason.clone(),
            is_manual: self.scheduler == SchedulerKind::Manual,
        }
    }
}
