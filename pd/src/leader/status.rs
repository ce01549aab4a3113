//! Reports on the placement driver and the cluster, for people.

use super::{present, DriverLeaderState};
use crate::operator::{OperatorState, Scheduler};
use crate::schedule::{SchedulerOutput, SkipReason};
use crate::state::StoreState;
use crate::view::RangeView;
use rangekv_proto::internal::PlacementState;
use rangekv_proto::{RangeId, ReplicaRole, StoreId};
use std::collections::BTreeMap;

/// A scheduler's state after its last round.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SchedulerStatus {
    /// Which scheduler this is about.
    pub scheduler: Scheduler,
    /// Whether the scheduler's setting is on.
    pub enabled: bool,
    /// When it last ran, in ms of the leader's monotonic clock; `None` = not in this term.
    pub ran_ms: Option<u64>,
    /// Number of proposals in its last round.
    pub proposed: u64,
    /// Number of proposals in this term.
    pub proposed_in_all: u64,
    /// Why it made no more proposals.
    pub reasons: Vec<SkipReason>,
}

/// The rounds of one scheduler in this term.
#[derive(Debug, Default)]
pub(super) struct SchedulerRounds {
    enabled: bool,
    ran_ms: u64,
    proposed: u64,
    proposed_in_all: u64,
}

impl SchedulerRounds {
    pub(super) fn note(&mut self, now_ms: u64, enabled: bool, verdict: &SchedulerOutput) {
        let proposed = verdict.proposals.len() as u64;
        *self = SchedulerRounds {
            enabled,
            ran_ms: now_ms,
            proposed,
            proposed_in_all: self.proposed_in_all + proposed,
        };
    }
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

/// A range that has fewer healthy voters than its target.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnderReplicatedRange {
    /// Id of the range.
    pub range: RangeId,
    /// Number of voters that keep up and are on live stores.
    pub healthy: u64,
    /// Number of voters that the range should have.
    pub target: u64,
}

impl DriverLeaderState {
    /// Every scheduler, in order of urgency.
    pub fn scheduler_status(&self) -> Vec<SchedulerStatus> {
        let status = |scheduler: Scheduler| {
            let round = self.rounds.get(&scheduler);
            let reasons = self.reasons.iter().filter(|r| r.scheduler == scheduler);
            SchedulerStatus {
                scheduler,
                enabled: round.is_none_or(|r| r.enabled),
                ran_ms: round.map(|r| r.ran_ms),
                proposed: round.map_or(0, |r| r.proposed),
                proposed_in_all: round.map_or(0, |r| r.proposed_in_all),
                reasons: reasons.cloned().collect(),
            }
        };
        Scheduler::ALL.map(status).into()
    }

    /// The progress of every draining store.
    pub fn drain_progress(&self, state: &PlacementState) -> Vec<DrainProgress> {
        let (leaders, replicas) = self.held_by_stores();
        let ready = self.is_ready(state) && self.knows_all_ranges(state);
        let draining = present(state).filter(|s| StoreState::of(s) == StoreState::Draining);
        let progress = |store: StoreId| {
            let replicas = replicas.get(&store).copied().unwrap_or(0);
            let at_first = self.drains.get(&store).copied().unwrap_or(0);
            DrainProgress {
                store,
                leaders: leaders.get(&store).copied().unwrap_or(0),
                replicas,
                replicas_at_first: at_first.max(replicas),
                done: ready && replicas == 0,
            }
        };
        draining.map(|s| progress(StoreId(s.store))).collect()
    }

    /// Ranges with fewer healthy voters than their target, in key order.
    pub fn under_replicated(
        &self,
        now_ms: u64,
        state: &PlacementState,
    ) -> Vec<UnderReplicatedRange> {
        let view = self.view(now_ms, state);
        let status = |range: &RangeView| {
            let voters = range.range.replicas.iter();
            let voters = voters.filter(|r| r.role == ReplicaRole::Voter);
            let healthy = voters.filter(|r| range.is_healthy(&view.stores, r.store));
            let (healthy, target) = (healthy.count(), view.target(range));
            (healthy < target).then_some(UnderReplicatedRange {
                range: range.range.id,
                healthy: healthy as u64,
                target: target as u64,
            })
        };
        view.ranges.iter().filter_map(status).collect()
    }

    /// Explains the placement of `range`: the running operator, what prevents changes, and the
    /// schedulers' reasons in their last round. Empty if there is no such range.
    pub fn why(&self, now_ms: u64, state: &PlacementState, range: RangeId) -> Vec<SkipReason> {
        let cluster = self.view(now_ms, state);
        let Some(view) = cluster.range(range) else {
            return Vec::new();
        };
        let mut reasons = Vec::new();
        let mut say = |scheduler, text: String| {
            reasons.push(SkipReason {
                scheduler,
                range: Some(range),
                text,
            });
        };
        if !self.is_ready(state) {
            say(Scheduler::Manual, self.not_ready(state));
        }
        if view.leader.is_none() {
            say(
                Scheduler::Manual,
                "no store says that it leads the range".into(),
            );
        }
        if let Some(o) = self.operators.of(range) {
            let text = format!(
                "operator {} is under way: {}; {}",
                o.id,
                o.goal,
                o.waits_for()
            );
            say(o.scheduler, text);
        }
        if view.backing_off {
            let history = self.operators.history().filter(|o| o.range == range);
            let failed = |o: &&crate::operator::Operator| {
                matches!(
                    o.progress,
                    OperatorState::Failed(_) | OperatorState::TimedOut(_)
                )
            };
            if let Some(o) = history.filter(failed).last() {
                let what = match &o.progress {
                    OperatorState::Failed(why) => format!("failed: {why}"),
                    _ => format!("timed out: {}", o.waits_for()),
                };
                say(
                    o.scheduler,
                    format!("left alone for a while, since {} {what}", o.goal),
                );
            }
        }
        if view.held {
            let text = "a person changed it not long ago: it is only repaired";
            say(Scheduler::Manual, text.into());
        }
        if view.cooling {
            let text = "its leader was moved not long ago";
            say(Scheduler::BalanceLeaders, text.into());
        }
        let about = |r: &&SkipReason| r.range == Some(range);
        reasons.extend(self.reasons.iter().filter(about).cloned());
        let has_own = !reasons.is_empty();
        reasons.extend(transactions(view).map(|text| SkipReason {
            scheduler: Scheduler::SplitRanges,
            range: Some(range),
            text,
        }));
        reasons.extend(
            cluster
                .explain_zones(view)
                .into_iter()
                .map(|text| SkipReason {
                    scheduler: Scheduler::SpreadZones,
                    range: Some(range),
                    text,
                }),
        );
        if !has_own {
            reasons.extend(self.reasons.iter().filter(|r| r.range.is_none()).cloned());
        }
        reasons
    }

    /// Numbers of leaders and replicas by store.
    fn held_by_stores(&self) -> (BTreeMap<StoreId, u64>, BTreeMap<StoreId, u64>) {
        let (mut leaders, mut replicas) = (BTreeMap::new(), BTreeMap::new());
        for route in self.routes.iter() {
            let led = self.ranges.get(&route.range.id).is_some_and(|s| s.led);
            if let Some(leader) = route.leader.filter(|_| led) {
                *leaders.entry(leader.store).or_default() += 1;
            }
            for replica in &route.range.replicas {
                *replicas.entry(replica.store).or_default() += 1;
            }
        }
        (leaders, replicas)
    }

    /// Records the largest number of replicas on each draining store.
    pub(super) fn note_drains(&mut self, state: &PlacementState) {
        let progress = self.drain_progress(state);
        self.drains = progress
            .into_iter()
            .map(|p| (p.store, p.replicas_at_first))
            .collect();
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
