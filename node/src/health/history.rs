//! The history of health: when each check has failed, and when nodes were restarted. [`recorder`](super::recorder) keeps a copy on each node.
//!
//! It is a state-based CRDT, a union of intervals, because Raft takes no writes in the outages that matter most.
//!
//! Invariants:
//! - copies-converge: nodes that go on merging each other's events end with the same history. Merging an event again changes nothing.
//! - one-event-at-a-time: the events of one check, store and observer don't overlap, and only the last one may be ongoing. So two leaders that
//!   see one outage record one event.
//! - cut-off-is-no-outage: what a node has seen without a leader is not [shown](HealthHistory::shown) if a leader has seen that node down.
//! - history-is-bounded: there are at most [`EVENTS_MAX`] events, and [`SERIES_MAX`] of one check and store. A check that flaps has
//!   its events joined, and displaces no event of a check that has fewer.
//! - steady-means-unchanged: while the same checks fail, the [digest](HealthHistory::digest) stays the same, so nothing is written.

use super::{FailingCheck, Severity, checks};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;

/// See history-is-bounded.
const EVENTS_MAX: usize = 500;
const SERIES_MAX: usize = 16;
/// An event ends when its check has not been seen to fail for so long. A new leader needs most of this time to hear of everything.
pub(super) const PASSED_AFTER_MS: u64 = 6_000;
/// An incident is mentioned in the status for so long.
const RECENT_MS: u64 = 86_400_000;

/// A time in which a check has failed, or a node was stopped. Times are ms since the Unix epoch.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HealthEvent {
    /// The name of a check, or `node-restarted`, `node-crashed`, `node-paused` or `cluster-stopped`.
    pub check: String,
    /// The id of the store that it is about; `None` = it is about the cluster.
    pub store: Option<u64>,
    /// The id of the store that has seen it without a leader; `None` = it is not in doubt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observer: Option<u64>,
    pub began_ms: u64,
    /// When it was last seen.
    pub until_ms: u64,
    pub is_ongoing: bool,
    /// It may have begun later than `began_ms`: nobody was left to see it.
    pub is_upper_bound: bool,
    pub severity: Severity,
    /// More than 1 = so many events were joined, and the check has passed between them.
    pub times: u64,
    /// The name of its store, or those of the stores that were down or stopped.
    pub nodes: BTreeSet<String>,
    /// What was found at its beginning, as a sentence without a full stop.
    pub facts: String,
}

impl HealthEvent {
    /// An event of the whole cluster that has ended.
    pub(super) fn new(check: &str, severity: Severity, facts: &str, span_ms: (u64, u64)) -> Self {
        HealthEvent {
            check: check.into(),
            store: None,
            observer: None,
            began_ms: span_ms.0.min(span_ms.1),
            until_ms: span_ms.1,
            is_ongoing: false,
            is_upper_bound: false,
            severity,
            times: 1,
            nodes: BTreeSet::new(),
            facts: facts.chars().take(400).collect(),
        }
    }

    /// Whether both are about the same check and the same store, and have the same observer.
    pub(super) fn is_like(&self, other: &HealthEvent) -> bool {
        self.check == other.check && (self.store, self.observer) == (other.store, other.observer)
    }

    /// Whether `time_ms` lies in it, give or take the time that it takes to notice a change.
    fn includes(&self, time_ms: u64) -> bool {
        self.began_ms <= time_ms + PASSED_AFTER_MS && time_ms <= self.until_ms + PASSED_AFTER_MS
    }

    /// Grows to include `later`, which does not begin before it.
    fn absorb(&mut self, later: HealthEvent) {
        if later.began_ms == self.began_ms && later.facts < self.facts {
            self.facts = later.facts;
        }
        if (later.until_ms, !later.is_ongoing) > (self.until_ms, !self.is_ongoing) {
            (self.until_ms, self.is_ongoing) = (later.until_ms, later.is_ongoing);
        }
        self.is_upper_bound |= later.is_upper_bound;
        self.severity = self.severity.max(later.severity);
        self.times = self.times.max(later.times);
        self.nodes.extend(later.nodes);
    }
}

/// A node's copy of the history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HealthHistory {
    /// By check, store, observer and beginning.
    pub events: Vec<HealthEvent>,
}

impl HealthHistory {
    /// Takes in the events of another node, or new ones.
    pub fn merge(&mut self, more: impl IntoIterator<Item = HealthEvent>) {
        let mut all = std::mem::take(&mut self.events);
        all.extend(more);
        all.sort();
        for series in all.chunk_by(HealthEvent::is_like) {
            self.events.extend(thinned(united(series)));
        }
        while self.events.len() > EVENTS_MAX {
            let mut counts = BTreeMap::<&str, usize>::new();
            for event in &self.events {
                *counts.entry(&event.check).or_default() += 1;
            }
            let worth = |it: &HealthEvent| (!counts[&it.check[..]], it.is_ongoing, it.began_ms);
            let least = (0..self.events.len()).min_by_key(|at| worth(&self.events[*at]));
            self.events.remove(least.expect("there are events"));
        }
    }

    /// Takes in the checks that fail now, as ongoing events. Ends those that have not been seen for a while, if the caller `judges` them.
    pub fn observe(
        &mut self,
        now_ms: u64,
        failing: Vec<HealthEvent>,
        judges: impl Fn(&HealthEvent) -> bool,
    ) {
        for event in self.events.iter_mut().filter(|it| it.is_ongoing) {
            if failing.iter().any(|it| it.is_like(event)) {
                event.until_ms = event.until_ms.max(now_ms);
            } else if now_ms.abs_diff(event.until_ms) >= PASSED_AFTER_MS && judges(event) {
                event.is_ongoing = false;
            }
        }
        self.merge(failing);
    }

    /// A checksum of all but the ends of ongoing events.
    pub fn digest(&self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        for it in &self.events {
            let end = (!it.is_ongoing).then_some(it.until_ms);
            (
                &it.check,
                (it.store, it.observer),
                it.began_ms,
                end,
                it.times,
                &it.nodes,
                &it.facts,
            )
                .hash(&mut hasher);
        }
        hasher.finalize()
    }

    /// The events for people: those of all observers are joined, except those of nodes that were cut off (cut-off-is-no-outage).
    pub fn shown(&self) -> Vec<HealthEvent> {
        let was_cut_off = |it: &HealthEvent| {
            let mut downs = self.of(checks::STORE_DOWN.name, it.observer);
            downs.any(|down| down.includes(it.began_ms))
        };
        let events = self.events.iter().filter(|it| !was_cut_off(it)).cloned();
        let mut shown = HealthHistory::default();
        shown.merge(events.map(|it| HealthEvent {
            observer: None,
            ..it
        }));
        shown.events
    }

    /// The events of a check and a store that are not in doubt; none without a store.
    fn of<'a>(
        &'a self,
        check: &'a str,
        store: Option<u64>,
    ) -> impl Iterator<Item = &'a HealthEvent> {
        let events = self
            .events
            .iter()
            .filter(move |it| store.is_some() && it.store == store);
        events.filter(move |it| it.check == check && it.observer.is_none())
    }

    /// The worst urgent or critical event of the last day that is not `failing` any more. Of equal ones it is the longest, or else its cause.
    /// That a store was down for an orderly restart is no incident.
    pub fn last_incident(&self, now_ms: u64, failing: &[FailingCheck]) -> Option<HealthEvent> {
        let fails = |it: &HealthEvent| {
            it.is_ongoing
                && failing
                    .iter()
                    .any(|check| check.name == it.check && check.store == it.store)
        };
        let is_planned = |it: &HealthEvent| {
            let mut restarts = self.of("node-restarted", it.store);
            it.check == checks::STORE_DOWN.name && restarts.any(|stop| stop.includes(it.began_ms))
        };
        let mut incidents = self.shown();
        incidents.retain(|it| it.severity >= Severity::Urgent && now_ms < it.until_ms + RECENT_MS);
        incidents.retain(|it| !fails(it) && !is_planned(it));
        let worst = (incidents.iter()).max_by_key(|it| (it.severity, it.until_ms - it.began_ms))?;
        let is_related = |it: &&HealthEvent| {
            let overlaps = it.includes(worst.began_ms) || worst.includes(it.began_ms);
            it.severity == worst.severity && overlaps
        };
        // The table has causes before effects. Stops and crashes are not in it, and come first.
        let row = |it: &&HealthEvent| {
            (
                checks::ALL.iter().position(|kind| kind.name == it.check),
                !it.until_ms,
            )
        };
        incidents.iter().filter(is_related).min_by_key(row).cloned()
    }
}

/// The sorted events of one check and store, without overlaps (one-event-at-a-time).
fn united(series: &[HealthEvent]) -> Vec<HealthEvent> {
    let mut events = Vec::<HealthEvent>::new();
    for event in series.iter().cloned() {
        if let Some(last) = events.last_mut() {
            let slack_ms = if last.is_ongoing { PASSED_AFTER_MS } else { 0 };
            if event.began_ms <= last.until_ms + slack_ms {
                last.absorb(event);
                continue;
            }
            // Its observer has gone without ending it.
            last.is_ongoing = false;
        }
        events.push(event);
    }
    events
}

/// Joins the neighbours whose gap is the smallest for its age, until few enough are left. So recent and isolated events stay as they are.
fn thinned(mut events: Vec<HealthEvent>) -> Vec<HealthEvent> {
    while events.len() > SERIES_MAX {
        let newest_ms = events[events.len() - 1].began_ms;
        let gap = |at: &usize| {
            let (before_ms, after_ms) = (events[at - 1].until_ms, events[*at].began_ms);
            (u128::from(after_ms - before_ms) << 32) / u128::from(newest_ms - after_ms + 60_000)
        };
        let at = (1..events.len()).min_by_key(gap).expect("there are events");
        let mut later = events.remove(at);
        later.times += events[at - 1].times;
        events[at - 1].absorb(later);
    }
    events
}

#[cfg(test)]
mod tests;
