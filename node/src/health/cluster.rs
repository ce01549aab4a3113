//! Judges the cluster as a whole: a pure function from [`ClusterHealthInput`] to findings.

use super::HealthFinding;
use super::checks::*;
use crate::admin::wire::{ClusterStatus, StoreInfo};
use crate::consistency::record::ReplicaFaultState;
use crate::units::duration;
use rangekv_proto::{PLACEMENT_RANGE, RangeDescriptor, Replica, ReplicaId, ReplicaRole, StoreId};
use rangekv_store::clocks::OFF_MS;
use std::collections::BTreeSet;

/// The greatest age of the newest restore point of a continuous backup,
const CONTINUOUS_AGE_MAX_MS: u64 = 120_000;
/// and of single backups, which are taken to be daily.
const SINGLE_AGE_MAX_MS: u64 = 26 * 3_600_000;
/// Verifications are a day apart at most, and may take hours.
const VERIFICATION_AGE_MAX_MS: u64 = 72 * 3_600_000;

/// The process of a restore notes its progress far more often.
const ABANDONED_AFTER_MS: u64 = 60_000;
/// A replaced replica is shown for so long.
const REPLACED_SHOWN_MS: u64 = 86_400_000;

/// The facts by which a store judges the cluster, beside the [`ClusterStatus`].
#[derive(Debug, Default)]
pub(super) struct ClusterHealthInput {
    /// The name of the store whose own view this is; `None` = it is the placement driver's.
    pub viewer: Option<String>,
    /// The stores that are up, or that the viewer reaches.
    pub up: BTreeSet<StoreId>,
    /// In key order.
    pub ranges: Vec<RangeHealthInput>,
    /// Some keys lie in none of these ranges.
    pub has_gap: bool,
    /// The cluster's time, ms since the Unix epoch.
    pub time_ms: u64,
}

/// The facts by which a store judges one range.
#[derive(Debug)]
pub(super) struct RangeHealthInput {
    pub descriptor: RangeDescriptor,
    /// It has a leader on a store that is up, or is just changing leaders.
    pub is_led: bool,
    pub lagging: BTreeSet<ReplicaId>,
    /// The number of voters that it should have; 0 = not known.
    pub target: usize,
}

impl RangeHealthInput {
    /// The voters of a configuration: the ordinary ones, and those with the role `joint`.
    fn voters(&self, joint: ReplicaRole) -> impl Iterator<Item = &Replica> {
        let replicas = self.descriptor.replicas.iter();
        replicas.filter(move |it| it.role == ReplicaRole::Voter || it.role == joint)
    }

    /// How many of the voters that count must fail to stop the range; 0 = it has no majority.
    fn failures_to_stop(&self, counts: impl Fn(&Replica) -> bool) -> usize {
        let of = |joint| {
            let counted = self.voters(joint).filter(|it| counts(it)).count();
            counted.saturating_sub(self.voters(joint).count() / 2)
        };
        of(ReplicaRole::IncomingVoter).min(of(ReplicaRole::DemotingVoter))
    }
}

/// All that is wrong. The `failed_checks` of the stores are what they have reported.
pub(super) fn judge(status: &ClusterStatus, facts: &ClusterHealthInput) -> Vec<HealthFinding> {
    let mut found = of_ranges(status, facts);
    for store in status.present_stores() {
        found.extend(of_store(store, facts));
    }
    if let (Some(viewer), None) = (&facts.viewer, status.placement_leader) {
        found.push(NO_PLACEMENT_DRIVER.of_cluster(format!(
            "{viewer} gets no answer from the placement driver, and shows only what it knows itself"
        )));
    }
    let zones = status.zone_warnings.iter();
    found.extend(zones.map(|warning| ZONE_AT_RISK.of_cluster(warning)));
    found.extend(of_replicas(status, facts));
    found.extend(of_backups(status));
    found
}

fn of_ranges(status: &ClusterStatus, facts: &ClusterHealthInput) -> Vec<HealthFinding> {
    let is_up = |replica: &Replica| facts.up.contains(&replica.store);
    let is_single = status.present_stores().count() == 1;
    let [mut lost, mut leaderless, mut at_risk, mut short] = [const { Vec::new() }; 4];
    let mut missed = BTreeSet::new();
    for range in &facts.ranges {
        let id = range.descriptor.id.0;
        let is_healthy = |it: &Replica| is_up(it) && !range.lagging.contains(&it.id);
        if range.failures_to_stop(is_up) == 0 {
            lost.push(id);
            let away = range.descriptor.replicas.iter().filter(|it| !is_up(it));
            missed.extend(away.map(|it| it.store));
            continue;
        }
        if !range.is_led {
            leaderless.push(id);
        }
        if range.failures_to_stop(is_healthy) <= 1 && !is_single {
            at_risk.push(id);
        }
        let voters = || range.voters(ReplicaRole::IncomingVoter);
        let target = match range.target {
            0 => voters().count(),
            target => target,
        };
        if voters().filter(|it| is_healthy(it)).count() < target {
            short.push(id);
        }
    }
    let all = facts.ranges.len();
    let some = |ids: &[u64]| format!("{} of {all} ranges", ids.len());
    // Clients' keys don't need range 1.
    let has_data = |ids: &[u64]| ids.iter().any(|id| *id != PLACEMENT_RANGE.0);
    let mut found = Vec::new();
    if has_data(&lost) {
        let missed = Vec::from_iter(missed.iter().map(|it| status.store_name(it.0)));
        let (some, missed) = (some(&lost), missed.join(", "));
        let text = match &facts.viewer {
            None => format!("{some} have no majority without {missed}"),
            Some(viewer) => format!(
                "{some} have no majority that {viewer} can reach: it does not hear {missed}"
            ),
        };
        found.push(NO_MAJORITY.of_ranges(lost, text));
    }
    if has_data(&leaderless) {
        let text = format!("{} have no leader", some(&leaderless));
        found.push(NO_LEADER.of_ranges(leaderless, text));
    } else if facts.has_gap {
        found.push(NO_LEADER.of_cluster("no leader is known for some of the keys"));
    }
    if !at_risk.is_empty() {
        let text = format!("one more failure stops {}", some(&at_risk));
        found.push(ONE_FAILURE_LEFT.of_ranges(at_risk, text));
    }
    if !short.is_empty() {
        let text = format!("{} run with too few healthy replicas", some(&short));
        found.push(UNDER_REPLICATED.of_ranges(short, text));
    }
    found
}

fn of_store(store: &StoreInfo, facts: &ClusterHealthInput) -> Vec<HealthFinding> {
    let reports = store.failed_checks.iter();
    let mut found = Vec::from_iter(reports.map(|it| HealthFinding::reported(store.id, it)));
    if !facts.up.contains(&StoreId(store.id)) {
        let mut text = match (&facts.viewer, store.heartbeat_age_ms) {
            (Some(viewer), _) => format!("it is down, or {viewer} is cut off from it"),
            (None, Some(ms)) => format!("it is down{}", last_heard(ms)),
            (None, None) => "it is down".into(),
        };
        // Its findings are out of date, but may say why.
        if !found.is_empty() {
            let last = Vec::from_iter(found.iter().map(|it| it.kind.name));
            text += &format!(" (its last report: {})", last.join(", "));
        }
        // A stuck store counts as down, although it reports.
        found.retain(|it| *it.kind == WORKER_STUCK);
        found.push(STORE_DOWN.of_store(store.id, text));
        return found;
    }
    let ahead_ms = store.clock_ahead_ms;
    if ahead_ms.unsigned_abs() > OFF_MS {
        let way = if ahead_ms > 0 { "ahead" } else { "behind" };
        let text = format!("its clock is {} {way}", duration(ahead_ms.unsigned_abs()));
        found.push(CLOCK.of_store(store.id, text));
    }
    found
}

/// The part of `store-down` that is true only for a moment.
pub(super) fn last_heard(age_ms: u64) -> String {
    format!(", and was last heard {} ago", duration(age_ms))
}

/// What the comparison of replicas has found.
fn of_replicas(
    status: &ClusterStatus,
    facts: &ClusterHealthInput,
) -> impl Iterator<Item = HealthFinding> {
    status.findings.iter().filter_map(|it| {
        let (replica, kind) = (format!("its replica of range {}", it.range), it.kind);
        let is_recent = it
            .closed_ms
            .is_some_and(|ms| facts.time_ms < ms + REPLACED_SHOWN_MS);
        let (check, text) = match it.state {
            ReplicaFaultState::Open => (
                &REPLICA_WRONG,
                format!("{kind}, and waits for {}", it.waits_for),
            ),
            ReplicaFaultState::Replaced if is_recent => (
                &REPLICA_REPLACED,
                format!("was replaced, for the reason that it {kind}"),
            ),
            ReplicaFaultState::Replaced | ReplicaFaultState::Gone => return None,
        };
        let mut finding = check.of_store(it.store, format!("{replica} {text}"));
        finding.ranges.push(it.range);
        Some(finding)
    })
}

fn of_backups(status: &ClusterStatus) -> Vec<HealthFinding> {
    let mut found = Vec::new();
    if let Some(backup) = &status.backup {
        let age_max_ms = match backup.store {
            Some(_) => CONTINUOUS_AGE_MAX_MS,
            None => SINGLE_AGE_MAX_MS,
        };
        if backup.age_ms > age_max_ms {
            let age = duration(backup.age_ms);
            let text = format!("the backup has stored no restore point for {age}");
            found.push(BACKUP_OLD.of_cluster(text));
        }
        let failing = |why| BACKUP_FAILING.of_cluster(format!("the backup fails: {why}"));
        found.extend(backup.failure.as_ref().map(failing));
        found.extend(
            backup
                .incident
                .iter()
                .map(|it| BACKUP_INCIDENT.of_cluster(it)),
        );
        if backup.store.is_some() && backup.verification_age_ms > VERIFICATION_AGE_MAX_MS {
            let age = duration(backup.verification_age_ms);
            let text = format!("no restore point was verified for {age}");
            found.push(BACKUP_UNVERIFIED.of_cluster(text));
        }
    } else if status.placement_leader.is_some() {
        // Only range 1 knows for sure.
        found.push(NO_BACKUP.of_cluster("the cluster has no backup"));
    }
    for restore in &status.restores {
        let (into, silent_ms) = (&restore.into, restore.heard_ms_ago);
        // A table is still `CREATING`, and the cluster looks after its job.
        let is_missed = !into.starts_with("table");
        found.extend(is_missed.then(|| CLOSED.of_cluster(format!("{into} is closed to clients"))));
        if let Some(lag_ms) = restore.lag_ms {
            let why = String::from_iter(restore.failure.iter().map(|why| format!(": {why}")));
            let text = format!("the standby is {} behind{why}", duration(lag_ms));
            let fails = lag_ms > CONTINUOUS_AGE_MAX_MS || !why.is_empty();
            found.extend(fails.then(|| STANDBY_BEHIND.of_cluster(text)));
        } else if is_missed && silent_ms > ABANDONED_AFTER_MS {
            let age = duration(silent_ms);
            let text = format!("the process that loads {into} was last heard {age} ago");
            found.push(RESTORE_ABANDONED.of_cluster(text));
        }
        let Some(import) = &restore.import else {
            continue;
        };
        let count = import.differences;
        let differ = (count > 0).then(|| format!("{count} keys or items differ"));
        for why in differ.iter().chain(&import.failure) {
            let text = format!("the import from {} fails: {why}", restore.what);
            found.push(IMPORT_FAILING.of_cluster(text));
        }
    }
    found
}
