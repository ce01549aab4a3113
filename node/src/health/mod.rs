//! The one model of health: a list of named checks, like Ceph's. `rangekv ctl status`, the status page, `/health/detailed`,
//! the metrics and the alerts show this list, and judge nothing themselves.
//!
//! - [`checks`] is the table: each check's name, severity, what clients feel, and what mends it.
//! - [`monitor`] judges one store, once a second. Its findings travel in heartbeats. `forecast` says when its disk is full.
//! - `cluster` judges stores, ranges and backups together. It is a pure function of the facts that `facts` gathers.
//! - [`history`] says which checks have failed when, and [`recorder`] keeps it on every node.
//!
//! The placement driver's leader judges. The node that is asked adds its own findings, since its heartbeats may not arrive. If the
//! leader does not answer, that node judges by its own links and replicas, and says so.
//!
//! To add a check, give it a row in [`checks`], and make its [`HealthFinding`] in [`monitor`] or in `cluster`.

pub mod checks;
mod cluster;
pub(crate) mod facts;
mod forecast;
pub mod history;
pub mod monitor;
pub mod recorder;

#[cfg(test)]
mod tests;

use crate::admin::wire::{ClusterStatus, StoreInfo};
use checks::{HealthCheckSpec, NO_LINK, STORE_TROUBLE};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;

/// For so long after the return of a store, others may not have reported yet that they reach it again.
const RECONNECTED_WITHIN_MS: u64 = 8_000;

/// A store whose last heartbeat is older may be down already.
const HEARD_WITHIN_MS: u64 = 3_000;

/// The text of a finding of `no-link`, without the other store's name.
const UNHEARD: &str = "it does not hear ";

/// The urgency of a failing check.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// No check fails.
    Ok,
    /// Within days.
    Warning,
    /// Today: clients are served, but the next fault would stop them or lose data.
    Urgent,
    /// Now: requests of clients fail, or are about to.
    Critical,
}

impl Severity {
    /// As in JSON and in the labels of metrics.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Ok => "ok",
            Severity::Warning => "warning",
            Severity::Urgent => "urgent",
            Severity::Critical => "critical",
        }
    }
}

/// A check that fails, as people and scripts are shown it.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct FailingCheck {
    /// From the table of [`checks`]. A newer release may have others.
    pub name: String,
    pub severity: Severity,
    /// The id of the store that it is about; `None` = it is about the cluster.
    pub store: Option<u64>,
    /// The ids of the ranges that it is about, in key order.
    pub ranges: Vec<u64>,
    /// What was found, as a sentence without a full stop.
    pub facts: String,
    /// What clients feel.
    pub clients: String,
    /// What mends it.
    pub remedy: String,
}

/// A reason for a check to fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthFinding {
    pub kind: &'static HealthCheckSpec,
    /// As in [`FailingCheck`].
    pub store: Option<u64>,
    /// As in [`FailingCheck`].
    pub ranges: Vec<u64>,
    /// A sentence without a full stop. It calls its store "it".
    pub text: String,
}

impl HealthFinding {
    /// How a heartbeat carries it: `NAME: TEXT`.
    pub(crate) fn report(&self) -> String {
        format!("{}: {}", self.kind.name, self.text)
    }

    /// The reverse of [`report`](Self::report). A store of another release may report something else.
    fn reported(store: u64, report: &str) -> HealthFinding {
        let known = report.split_once(": ").and_then(|(name, text)| {
            let kind = checks::ALL.iter().find(|kind| kind.name == name)?;
            Some(kind.of_store(store, text))
        });
        known.unwrap_or_else(|| STORE_TROUBLE.of_store(store, report))
    }

    /// Whether this is a missing link to a store that is down, or has just come back. All stores miss such links.
    fn is_explained(&self, status: &ClusterStatus) -> bool {
        let is_up = |store: &&StoreInfo| {
            !matches!(&store.state[..], "down" | "removed")
                && store
                    .heard_for_ms
                    .is_none_or(|ms| ms >= RECONNECTED_WITHIN_MS)
                && store.heartbeat_age_ms < Some(HEARD_WITHIN_MS)
        };
        let name = self.text.strip_prefix(UNHEARD);
        let mut up = status.stores.iter().filter(is_up);
        *self.kind == NO_LINK && !up.any(|store| Some(&store.name[..]) == name)
    }
}

/// Adds `findings` to the checks of `status`, the worst first, and to the failed checks of their stores. Sets its health.
pub(crate) fn show(status: &mut ClusterStatus, findings: Vec<HealthFinding>) {
    let shown_before = status.checks.len();
    for finding in findings {
        let kind = finding.kind;
        let is_same =
            |check: &FailingCheck| check.name == kind.name && check.store == finding.store;
        let is_shown = status.checks[..shown_before].iter().any(is_same);
        if is_shown || finding.is_explained(status) {
            continue;
        }
        let mut stores = status.stores.iter_mut();
        let (facts, remedy) = match stores.find(|store| Some(store.id) == finding.store) {
            Some(store) => {
                store.failed_checks.push(finding.text.clone());
                let remedy = kind.remedy.replace("STORE", &store.name);
                (with_subject(&store.name, &finding.text), remedy)
            }
            None => (finding.text, kind.remedy.into()),
        };
        status.checks.push(FailingCheck {
            name: kind.name.into(),
            severity: kind.severity,
            store: finding.store,
            ranges: finding.ranges,
            facts,
            clients: kind.clients.into(),
            remedy,
        });
    }
    let row = |check: &FailingCheck| checks::ALL.iter().position(|kind| kind.name == check.name);
    let order = |check: &FailingCheck| (Reverse(check.severity), row(check), check.store);
    status.checks.sort_by_key(order);
    status.health = Some(status.checks.first().map_or(Severity::Ok, |it| it.severity));
}

/// `text`, with the name of its store for "it".
fn with_subject(name: &str, text: &str) -> String {
    match text.split_once(' ') {
        Some(("it", rest)) => format!("{name} {rest}"),
        Some(("its", rest)) => format!("{name}'s {rest}"),
        _ => format!("{name}: {text}"),
    }
}
