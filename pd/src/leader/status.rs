//! Reports on the placement driver and the cluster, for people.

use super::{DriverLeaderState, present};
use crate::operator::{OperatorState, SchedulerKind};
use crate::schedule::SkipReason;
use crate::state::StoreState;
use crate::view::RangeView;
use rangekv_proto::internal::PlacementState;
use rangekv_proto::{RangeId, Route, StoreId};

/// A scheduler's state after its last round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SchedulerStatus {
    /// Which scheduler this is about.
    pub scheduler: SchedulerKind,
    /// Whether the scheduler's setting is on.
    pub enabled: bool,
    /// When it last ran, in ms of the leader's monotonic clock; `None` = not in this term.
    pub ran_ms: Option<u64>,
    /// Number of proposals in this term.
    pub proposed_in_all: u64,
}

/// Progress of emptying a draining store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DrainProgress {
    /// The draining store.
    pub store: StoreId,
    /// Number of ranges that the store still leads.
    pub leaders: u64,
    /// Number of replicas that the store still holds.
    pub replicas: u64,
    /// The largest number of replicas since this leader saw the store drain.
    pub replicas_at_first: u64,
    /// The store is empty and can be removed.
    pub done: bool,
}

impl DriverLeaderState {
    /// Every scheduler, in order of urgency.
    pub fn scheduler_status(&self) -> Vec<SchedulerStatus> {
        SchedulerKind::ALL.map(|it| self.status_of(it)).into()
    }

    pub(super) fn status_of(&self, scheduler: SchedulerKind) -> SchedulerStatus {
        let known = self.rounds.get(&scheduler).copied();
        known.unwrap_or(SchedulerStatus {
            scheduler,
            enabled: true,
            ran_ms: None,
            proposed_in_all: 0,
        })
    }

    /// The progress of every draining store.
    pub fn drain_progress(&self, state: &PlacementState) -> Vec<DrainProgress> {
        let ready = self.is_ready(state) && self.knows_all_ranges(state);
        let draining = present(state).filter(|s| StoreState::of(s) == StoreState::Draining);
        let progress = |store: StoreId| {
            let leads = |route: &&Route| self.leader_of(route).is_some_and(|it| it.store == store);
            let replicas = self.replicas_on(store);
            let at_first = self.drains.get(&store).copied().unwrap_or(0);
            DrainProgress {
                store,
                leaders: self.routes.iter().filter(leads).count() as u64,
                replicas,
                replicas_at_first: at_first.max(replicas),
                done: ready && replicas == 0,
            }
        };
        draining.map(|s| progress(StoreId(s.store))).collect()
    }

    /// Explains the placement of `range`: the running operator, what prevents changes, and the
    /// schedulers' reasons in their last round. Empty if there is no such range.
    pub fn why(&self, now_ms: u64, state: &PlacementState, range: RangeId) -> Vec<SkipReason> {
        let cluster = self.view(now_ms, state);
        let Some(view) = cluster.range(range) else {
            return Vec::new();
        };
        let mut reasons = Vec::new();
        let reason = |scheduler, text| SkipReason {
            scheduler,
            range: Some(range),
            text,
        };
        let mut say = |scheduler, text| reasons.push(reason(scheduler, text));
        if !self.is_ready(state) {
            say(SchedulerKind::Manual, self.not_ready(state));
        }
        if view.leader.is_none() {
            let text = "no store says that it leads the range";
            say(SchedulerKind::Manual, text.into());
        }
        if let Some(o) = self.operators.of(range) {
            let (id, goal, waits_for) = (o.id, &o.goal, o.waits_for());
            let text = format!("operator {id} is under way: {goal}; {waits_for}");
            say(o.scheduler, text);
        }
        if view.backing_off {
            let history = self.operators.history().filter(|o| o.range == range);
            let failures = history.filter_map(|o| match &o.progress {
                OperatorState::Failed(why) => Some((o, format!("failed: {why}"))),
                OperatorState::TimedOut(_) => Some((o, format!("timed out: {}", o.waits_for()))),
                _ => None,
            });
            if let Some((o, what)) = failures.last() {
                let text = format!("left alone for a while, since {} {what}", o.goal);
                say(o.scheduler, text);
            }
        }
        if view.held {
            let text = "a person changed it not long ago: it is only repaired";
            say(SchedulerKind::Manual, text.into());
        }
        if view.cooling {
            let text = "its leader was moved not long ago";
            say(SchedulerKind::BalanceLeaders, text.into());
        }
        let about = |r: &&SkipReason| r.range == Some(range);
        reasons.extend(self.reasons.iter().filter(about).cloned());
        let has_own = !reasons.is_empty();
        reasons.extend(transactions(view).map(|text| reason(SchedulerKind::SplitRanges, text)));
        let zones = cluster.explain_zones(view).into_iter();
        reasons.extend(zones.map(|text| reason(SchedulerKind::SpreadZones, text)));
        if !has_own {
            reasons.extend(self.reasons.iter().filter(|r| r.range.is_none()).cloned());
        }
        reasons
    }

    /// Records the largest number of replicas on each draining store.
    pub(super) fn note_drains(&mut self, state: &PlacementState) {
        let progress = self.drain_progress(state).into_iter();
        self.drains = progress.map(|p| (p.store, p.replicas_at_first)).collect();
    }
}

/// What the requests on several keys are to `range`.
fn transactions(range: &RangeView) -> Option<String> {
    let percent = |qps: u64| 100.0 * qps as f64 / range.qps().max(qps).max(1) as f64;
    (range.multi_key_qps() > 0).then(|| {
        format!(
            "of its {} requests/s, {:.1} % use several keys, and {:.1} % write across ranges",
            range.qps(),
            percent(range.multi_key_qps()),
            percent(range.transactions.parts)
        )
    })
}
