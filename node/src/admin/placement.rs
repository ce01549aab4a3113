//! Shows what the placement driver does to ranges, and why it does no more. Orders changes of a range's members.

use super::ClusterAdmin;
use super::failure::AdminError;
use super::ranges::reported;
use super::wire::{
    CtlCommand, ManualConfChange, OperatorInfo, OperatorStep, PlacementReason, SchedulerInfo,
};
use rangekv_pd::leader::{DriverLeaderState, SchedulerStatus};
use rangekv_pd::operator::{ManualOperator, Operator, OperatorGoal, OperatorId, OperatorState};
use rangekv_pd::schedule::SkipReason;
use rangekv_proto::RangeId;
use rangekv_proto::internal::PlacementState;

impl ClusterAdmin<'_> {
    /// Has the placement driver change the members of a range. If a person has ordered a change of the
    /// range already, and it is under way, the answer is that one.
    pub async fn order(
        self,
        range: RangeId,
        change: ManualConfChange,
    ) -> Result<OperatorInfo, AdminError> {
        let command = CtlCommand::RangeChange {
            range: range.0,
            change,
        };
        let wanted = || ManualOperator::Members { range, change };
        self.inspect(command, |leader, state| {
            begin(leader, state, self.node.world.now_ms(), wanted())
        })
        .await
    }

    /// An operator of the leader's present term, under way or ended.
    pub async fn operator(self, id: u64) -> Result<Option<OperatorInfo>, AdminError> {
        self.inspect(CtlCommand::OperatorShow { id }, |leader, _| {
            Ok(found(leader, OperatorId(id), self.node.world.now_ms()))
        })
        .await
    }

    /// Operators that are under way.
    pub async fn operators(self) -> Result<Vec<OperatorInfo>, AdminError> {
        self.inspect(CtlCommand::OperatorList, |leader, _| {
            let info = |it| info(it, self.node.world.now_ms());
            Ok(leader.operators().map(info).collect())
        })
        .await
    }

    /// Operators that have ended in the leader's present term, the newest last.
    pub async fn history(self) -> Result<Vec<OperatorInfo>, AdminError> {
        self.inspect(CtlCommand::OperatorHistory, |leader, _| {
            let info = |it| info(it, self.node.world.now_ms());
            Ok(leader.history().map(info).collect())
        })
        .await
    }

    /// Stops an operator.
    pub async fn cancel(self, id: u64) -> Result<Option<OperatorInfo>, AdminError> {
        self.inspect(CtlCommand::OperatorCancel { id }, |leader, _| {
            cancel(leader, OperatorId(id), self.node.world.now_ms())
        })
        .await
    }

    /// What the schedulers said in their last round, in order of urgency.
    pub async fn schedulers(self) -> Result<Vec<SchedulerInfo>, AdminError> {
        self.inspect(CtlCommand::SchedulerList, |leader, _| {
            Ok(schedulers(leader))
        })
        .await
    }

    /// What keeps a range where it is.
    pub async fn why(self, range: RangeId) -> Result<Vec<PlacementReason>, AdminError> {
        self.inspect(CtlCommand::RangeWhy { range: range.0 }, |leader, state| {
            reported(leader, range)?;
            let reason = |reason: SkipReason| PlacementReason {
                scheduler: reason.scheduler.name().into(),
                about_range: reason.range == Some(range),
                text: reason.text,
            };
            let reasons = leader.why(self.node.world.now_ms(), state, range);
            Ok(reasons.into_iter().map(reason).collect())
        })
        .await
    }
}

/// Begins a change of members, or finds the one that is under way.
fn begin(
    leader: &mut DriverLeaderState,
    state: &PlacementState,
    now_ms: u64,
    wanted: ManualOperator,
) -> Result<OperatorInfo, AdminError> {
    if let Some(busy) = leader.manual_operator(wanted.range()) {
        // A split or a transfer says nothing of this change, and is soon over.
        return match busy.goal {
            OperatorGoal::Place { .. } => Ok(info(busy, now_ms)),
            _ => Err(AdminError::Unavailable(busy.under_way())),
        };
    }
    reported(leader, wanted.range())?;
    // A leader that has just taken over will know more soon.
    let failure = if leader.is_ready(state) {
        AdminError::Refused
    } else {
        AdminError::Unavailable
    };
    let id = leader.submit(now_ms, state, wanted).map_err(failure)?;
    let begun = found(leader, id, now_ms);
    begun.ok_or_else(|| AdminError::Unknown(format!("operator {id} is not known")))
}

fn cancel(
    leader: &mut DriverLeaderState,
    id: OperatorId,
    now_ms: u64,
) -> Result<Option<OperatorInfo>, AdminError> {
    match leader.cancel(now_ms, id) {
        Ok(()) => Ok(found(leader, id, now_ms)),
        Err(why) => match found(leader, id, now_ms) {
            // It is as if it had been stopped.
            Some(ended) if ended.state == "cancelled" => Ok(Some(ended)),
            _ => Err(AdminError::Refused(why)),
        },
    }
}

/// What the schedulers said in their last round, in order of urgency.
pub(super) fn schedulers(leader: &DriverLeaderState) -> Vec<SchedulerInfo> {
    let info = |status: SchedulerStatus| {
        let all = leader.reasons().iter();
        let own = all.filter(|it| it.scheduler == status.scheduler);
        SchedulerInfo {
            name: status.scheduler.name().into(),
            enabled: status.enabled,
            reasons: own.map(|it| it.text.clone()).collect(),
        }
    };
    leader.scheduler_status().into_iter().map(info).collect()
}

fn found(leader: &DriverLeaderState, id: OperatorId, now_ms: u64) -> Option<OperatorInfo> {
    let mut all = leader.operators().chain(leader.history());
    all.find(|o| o.id == id).map(|it| info(it, now_ms))
}

/// An operator, for people.
pub fn info(operator: &Operator, now_ms: u64) -> OperatorInfo {
    let since = |ms: u64| now_ms.saturating_sub(ms);
    let (state, detail) = match &operator.progress {
        OperatorState::Running(_) => ("running", operator.waits_for()),
        OperatorState::Done => ("done", String::new()),
        OperatorState::Failed(why) => ("failed", why.clone()),
        OperatorState::TimedOut(what) => ("timed-out", what.clone()),
        OperatorState::Cancelled(why) => ("cancelled", why.clone()),
        OperatorState::StoppedByHand => ("cancelled", rangekv_pd::leader::STOPPED_BY_HAND.into()),
    };
    let step = |step: &rangekv_pd::operator::IssuedStep| OperatorStep {
        step: step.step.to_string(),
        sent: step.sent,
        age_ms: since(step.ordered_ms),
        done: step.done_ms.is_some(),
        error: step.error.clone(),
    };
    OperatorInfo {
        id: operator.id.0,
        range: operator.range.0,
        goal: operator.goal.to_string(),
        scheduler: operator.scheduler.name().into(),
        reason: operator.reason.clone(),
        state: state.into(),
        detail,
        steps: operator.steps.iter().map(step).collect(),
        age_ms: since(operator.created_ms),
        ended_ms_ago: operator.finished_ms.map(since),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::ranges::tests::{cluster, heard_of};

    #[test]
    fn a_change_of_members_is_begun_once_and_after_a_split() {
        let (mut leader, state) = cluster();
        let range = RangeId(2);
        let key = bytes::Bytes::from_static(b"g");
        let split = ManualOperator::Split { range, key };
        let split = leader.submit(0, &state, split).unwrap();
        let change = ManualConfChange::Demote { store: 3 };
        let early = begin(
            &mut leader,
            &state,
            0,
            ManualOperator::Members { range, change },
        );
        assert!(matches!(early, Err(AdminError::Unavailable(_))));
        leader.cancel(0, split).unwrap();
        let begun = begin(
            &mut leader,
            &state,
            0,
            ManualOperator::Members { range, change },
        )
        .unwrap();
        let again = begin(
            &mut leader,
            &state,
            0,
            ManualOperator::Members { range, change },
        )
        .unwrap();
        assert_eq!(again.id, begun.id);
        let (mut leader, state) = heard_of(2..=4);
        let early = begin(
            &mut leader,
            &state,
            0,
            ManualOperator::Members { range, change },
        );
        assert!(matches!(early, Err(AdminError::Unavailable(_))));
    }
}
