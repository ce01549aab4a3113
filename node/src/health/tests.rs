//! Tests of the judgements of the cluster and of one store.

use super::cluster::{ClusterHealthInput, RangeHealthInput, judge};
use super::monitor::{HealthMonitor, HealthSample, ProcessMetrics};
use super::*;
use crate::admin::wire::{BackupInfo, RestoreInfo, StoreInfo};
use crate::flow_control::kinds::{EXPIRY, RECOUNT};
use crate::flow_control::{Debt, DebtReading, Tenant};
use rangekv_proto::{RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, StoreId};

const GIB: u64 = 1 << 30;
const HOUR_MS: u64 = 3_600_000;

/// A healthy cluster with a backup, whose ranges 1 and 2 lie on all stores.
fn cluster(stores: u64) -> (ClusterStatus, ClusterHealthInput) {
    let store = |id| StoreInfo {
        id,
        name: format!("n{id}"),
        state: "up".into(),
        ..StoreInfo::default()
    };
    let status = ClusterStatus {
        placement_leader: Some(1),
        backup: Some(BackupInfo::default()),
        stores: (1..=stores).map(store).collect(),
        ..ClusterStatus::default()
    };
    let voter = |id| Replica {
        id: ReplicaId(id),
        store: StoreId(id),
        role: ReplicaRole::Voter,
    };
    let range = |id| RangeHealthInput {
        descriptor: RangeDescriptor {
            id: RangeId(id),
            start: Default::default(),
            end: Default::default(),
            epoch: Default::default(),
            replicas: (1..=stores).map(voter).collect(),
        },
        is_led: true,
        lagging: Default::default(),
        target: stores as usize,
    };
    let facts = ClusterHealthInput {
        up: (1..=stores).map(StoreId).collect(),
        ranges: vec![range(1), range(2)],
        ..ClusterHealthInput::default()
    };
    (status, facts)
}

/// The checks of a cluster of so many stores after `change`, as `NAME: FACTS`.
fn shown(
    stores: u64,
    change: impl FnOnce(&mut ClusterStatus, &mut ClusterHealthInput),
) -> Vec<String> {
    let (mut status, mut facts) = cluster(stores);
    change(&mut status, &mut facts);
    let findings = judge(&status, &facts);
    show(&mut status, findings);
    let line = |check: &FailingCheck| format!("{}: {}", check.name, check.facts);
    status.checks.iter().map(line).collect()
}

#[test]
fn the_margin_of_ranges() {
    for stores in [1, 3, 5] {
        assert_eq!(shown(stores, |_, _| {}), [""; 0]);
    }
    let at_risk = "one-failure-left: one more failure stops 2 of 2 ranges";
    let short = "under-replicated: 2 of 2 ranges run with too few healthy replicas";
    let lose_n3 =
        |_: &mut ClusterStatus, facts: &mut ClusterHealthInput| _ = facts.up.remove(&StoreId(3));
    assert_eq!(
        shown(3, lose_n3),
        ["store-down: n3 is down", at_risk, short]
    );
    assert_eq!(shown(5, lose_n3), ["store-down: n3 is down", short]);
    // The third store has been removed, and its ranges want no more than they have.
    assert_eq!(shown(2, |_, _| {}), [at_risk]);
    let lags = shown(3, |_, facts| {
        _ = facts.ranges[1].lagging.insert(ReplicaId(2))
    });
    assert_eq!(
        lags[0],
        "one-failure-left: one more failure stops 1 of 2 ranges"
    );
}

#[test]
fn a_node_that_is_alone_says_whose_view_it_shows() {
    let alone = shown(3, |status, facts| {
        status.placement_leader = None;
        (facts.viewer, facts.up) = (Some("n1".into()), [StoreId(1)].into());
    });
    let expected = [
        "no-majority: 2 of 2 ranges have no majority that n1 can reach: it does not hear n2, n3",
        "store-down: n2 is down, or n1 is cut off from it",
        "store-down: n3 is down, or n1 is cut off from it",
        "no-placement-driver: n1 gets no answer from the placement driver, and shows only what it knows itself",
    ];
    assert_eq!(alone, expected);
}

#[test]
fn a_joint_configuration_needs_both_majorities() {
    let joint = shown(4, |_, facts| {
        let replicas = &mut facts.ranges[1].descriptor.replicas;
        replicas[2].role = ReplicaRole::DemotingVoter;
        replicas[3].role = ReplicaRole::IncomingVoter;
        facts.up = [StoreId(1), StoreId(4)].into();
        facts.ranges.remove(0);
    });
    assert_eq!(
        joint[0],
        "no-majority: 1 of 1 ranges have no majority without n2, n3"
    );
}

#[test]
fn only_ranges_of_data_stop_clients() {
    assert_eq!(shown(3, |_, facts| facts.ranges[0].is_led = false), [""; 0]);
    let leaderless = shown(3, |_, facts| facts.ranges[1].is_led = false);
    assert_eq!(leaderless, ["no-leader: 1 of 2 ranges have no leader"]);
    let unknown = shown(3, |_, facts| facts.has_gap = true);
    assert_eq!(
        unknown,
        ["no-leader: no leader is known for some of the keys"]
    );
}

#[test]
fn reports_of_stores_become_checks() {
    let report = |status: &mut ClusterStatus| {
        status.stores[0].failed_checks = vec!["something new: it hums".into()];
        status.stores[1].failed_checks = vec![NO_LINK.of_store(2, "it does not hear n3").report()];
        status.stores[2].failed_checks = vec!["disk-full: its disk is almost full".into()];
        status.stores[2].clock_ahead_ms = -90_000;
    };
    let expected = [
        "disk-full: n3's disk is almost full",
        "no-link: n2 does not hear n3",
        "clock: n3's clock is 90.0 s behind",
        "store-trouble: n1: something new: it hums",
    ];
    assert_eq!(shown(5, |status, _| report(status)), expected);
    let down = shown(5, |status, facts| {
        report(status);
        status.stores[2].state = "down".into();
        facts.up.remove(&StoreId(3));
    });
    assert_eq!(
        down[0],
        "store-down: n3 is down (its last report: disk-full)"
    );
}

#[test]
fn a_store_that_is_down_explains_only_the_links_to_itself() {
    let shown = shown(5, |status, facts| {
        let reports = [
            "it does not hear n2",
            "it does not hear n4",
            "it does not hear n5",
        ];
        status.stores[3].heard_for_ms = Some(1_000);
        status.stores[0].failed_checks = reports.map(|it| NO_LINK.of_store(1, it).report()).into();
        status.stores[2].failed_checks = vec!["memory-short: 9 of 10 MiB are in use".into()];
        status.stores[4].state = "down".into();
        facts.up.remove(&StoreId(5));
    });
    assert!(shown[0].starts_with("memory-short: n3"), "{shown:?}");
    assert_eq!(
        shown[1..3],
        ["no-link: n1 does not hear n2", "store-down: n5 is down"]
    );
}

#[test]
fn a_closed_database_is_named_and_so_is_its_dead_restore() {
    let restore = RestoreInfo {
        into: "database 3".into(),
        heard_ms_ago: 120_000,
        ..RestoreInfo::default()
    };
    let expected = [
        "restore-abandoned: the process that loads database 3 was last heard 2 min ago",
        "closed: database 3 is closed to clients",
    ];
    assert_eq!(
        shown(3, |status, _| status.restores.push(restore)),
        expected
    );
}

#[test]
fn a_standby_that_lags_is_named() {
    let of = |lag_ms| {
        let standby = RestoreInfo {
            into: "cluster".into(),
            lag_ms: Some(lag_ms),
            ..RestoreInfo::default()
        };
        shown(3, |status, _| status.restores.push(standby))
    };
    assert_eq!(of(9_000), ["closed: cluster is closed to clients"]);
    assert_eq!(
        of(180_000)[0],
        "standby-behind: the standby is 3 min behind"
    );
}

#[test]
fn the_forecast_sees_a_nightly_job() {
    let hourly = monitored(4 * 24, HOUR_MS, |hour, sample| {
        sample.readings.disk_free_bytes = (60 - (hour + 5) / 24 * 5) * GIB;
    });
    assert!(hourly[95].contains("full in 7 days"), "{}", hourly[95]);
}

#[test]
fn backups_that_are_missing_old_or_failing() {
    assert_eq!(
        shown(3, |status, _| status.backup = None),
        ["no-backup: the cluster has no backup"]
    );
    let aged = |store, age_ms, failure: Option<&str>| {
        let backup = BackupInfo {
            store,
            age_ms,
            failure: failure.map(String::from),
            ..BackupInfo::default()
        };
        shown(3, |status, _| status.backup = Some(backup))
    };
    assert_eq!(aged(None, 25 * HOUR_MS, None), [""; 0]);
    assert_eq!(aged(None, 27 * HOUR_MS, None).len(), 1);
    let expected = [
        "backup-old: the backup has stored no restore point for 3 min",
        "backup-failing: the backup fails: access denied",
    ];
    assert_eq!(aged(Some(1), 180_000, Some("access denied")), expected);
    let unverified = BackupInfo {
        store: Some(1),
        verification_age_ms: 73 * HOUR_MS,
        ..BackupInfo::default()
    };
    assert!(
        shown(3, |status, _| status.backup = Some(unverified))[0].starts_with("backup-unproven")
    );
}

/// The findings after each of `count` samples, as `NAME: TEXT; …`. `change` makes a sample from its number and the one before.
fn monitored(count: u64, step_ms: u64, change: impl Fn(u64, &mut HealthSample)) -> Vec<String> {
    let (mut monitor, mut sample) = (HealthMonitor::default(), HealthSample::default());
    sample.readings.disk_free_bytes = 100 * GIB;
    let judge = |number| {
        (sample.now_ms, sample.wall_ms) = (number * step_ms, number * step_ms);
        change(number, &mut sample);
        let findings = monitor.judge(1, sample.clone());
        Vec::from_iter(findings.iter().map(HealthFinding::report)).join("; ")
    };
    (0..count).map(judge).collect()
}

/// The seconds of a minute in which a check fails, if clients get an error in those that `fails` accepts.
fn seconds_with_errors(kind: &'static str, requests: u64, fails: fn(u64) -> bool) -> Vec<usize> {
    let all = monitored(60, 1_000, |second, sample| {
        sample.readings.requests += requests;
        *sample.readings.errors.entry(kind).or_default() += u64::from(fails(second));
    });
    (0..all.len()).filter(|at| !all[*at].is_empty()).collect()
}

#[test]
fn errors_count_if_they_last_and_are_the_fault_of_the_cluster() {
    let each_deadline = |second| [10, 15, 20].contains(&second);
    let failing = seconds_with_errors("CLUSTERDOWN", 100_000, each_deadline);
    assert_eq!(failing, Vec::from_iter(15..28));
    assert_eq!(seconds_with_errors("UNKNOWN", 1, |it| it % 20 < 2), [0; 0]);
    assert_eq!(seconds_with_errors("WRONGTYPE", 1, |_| true), [0; 0]);
    assert_eq!(seconds_with_errors("TRYAGAIN", 1_000, |_| true), [0; 0]);
    assert_eq!(
        seconds_with_errors("ThrottlingException", 50, |_| true).len(),
        57
    );
}

#[test]
fn each_lasting_sign_fails_its_check() {
    type Sign = fn(&mut HealthSample);
    let signs: [(&str, Sign); 19] = [
        ("search-degraded", |it| {
            it.readings.search_failures = vec!["why".into()]
        }),
        ("clients-wait", |it| it.counters.held_up += 1),
        ("clients-wait", |it| it.readings.pauses_clients = true),
        ("worker-stuck", |it| it.is_stuck = true),
        ("too-many-clients", |it| {
            it.readings.refused_connections += 1
        }),
        ("too-many-clients", |it| {
            it.readings.exhausted_quotas = vec!["why".into()]
        }),
        ("disk-full", |it| it.readings.is_disk_full = true),
        ("disk-filling", |it| it.readings.disk_used_percent = 93),
        ("disk-filling", |it| it.readings.disk_free_bytes = GIB / 3),
        ("memory-short", |it| it.counters.refused_for_memory += 1),
        ("writes-stopped", |it| it.readings.write_stop = Some("why")),
        ("dead-link", |it| {
            it.readings.dead_links = vec!["why".into()]
        }),
        ("store-shut-out", |it| {
            it.readings.shut_out = vec!["why".into()]
        }),
        ("no-link", |it| it.unheard = vec!["n2".into()]),
        ("old-locks", |it| it.counters.old_locks = 1),
        ("elections", |it| it.counters.elections += 1),
        ("slow-disk", |it| it.counters.syncs.slow += 1),
        ("hot-keys", |it| {
            it.counters.lock_waits.slow += 50;
            it.counters.lock_waits.sum_ms += 2_000;
        }),
        ("client-latency", |it| {
            it.readings.latencies.resize(20, 0);
            it.readings.latencies[15] += 1;
        }),
    ];
    for (name, sign) in signs {
        let all = monitored(20, 1_000, |second, sample| {
            if second >= 5 {
                sign(sample);
            }
        });
        assert_eq!(all[4], "", "{name}");
        assert!(
            all[19].starts_with(name) && !all[19].contains(';'),
            "{name}: {}",
            all[19]
        );
    }
}

#[test]
fn a_debt_may_be_far_beyond_its_bound_for_ten_minutes_and_a_recount_for_an_hour() {
    let debt = |kind, size| Debt {
        kind,
        tenant: Tenant::Database(3),
        reading: DebtReading::of_size(size, 100),
        delay_ns: 0,
    };
    let first_failure = |debts: &[(u64, Debt)]| {
        let minutes = monitored(70, 60_000, |minute, sample| {
            let begun = debts.iter().filter(|(from, _)| minute >= *from);
            sample.counters.debts = begun.map(|(_, it)| it.clone()).collect();
        });
        minutes.iter().position(|it| it.contains("sweep-behind"))
    };
    assert_eq!(first_failure(&[(0, debt(&EXPIRY, 399))]), None);
    assert_eq!(first_failure(&[(0, debt(&EXPIRY, 400))]), Some(10));
    assert_eq!(first_failure(&[(0, debt(&RECOUNT, 400))]), Some(60));
    let both = [(0, debt(&RECOUNT, 400)), (20, debt(&EXPIRY, 400))];
    assert_eq!(first_failure(&both), Some(30));
}

#[test]
fn a_certificate_is_announced_for_thirty_days() {
    let daily = monitored(41, 24 * HOUR_MS, |_, sample| {
        sample.readings.certificate_ends_ms = Some(40 * 24 * HOUR_MS);
    });
    assert_eq!(daily[10], "");
    assert_eq!(
        daily[11],
        "certificate-ending: its certificate ends in 29 days"
    );
    assert_eq!(daily[40], "certificate-ended: its certificate has ended");
}

/// The findings at each ten minutes of three days. A compaction takes up to 30 GiB of the free space, and gives them back every 50 minutes.
fn with_compactions(free_bytes: impl Fn(u64) -> u64) -> Vec<String> {
    monitored(3 * 144, HOUR_MS / 6, |number, sample| {
        let readings: &mut ProcessMetrics = &mut sample.readings;
        readings.disk_free_bytes = free_bytes(number) - number % 5 * 30 * GIB / 4;
    })
}

#[test]
fn the_forecast_sees_growth_and_neither_compactions_nor_an_import() {
    let growing = with_compactions(|number| 131 * GIB - number * 10 * GIB / 144);
    assert_eq!(growing[35], "");
    // 70 GiB are left at the low points after three days.
    let last = growing.last().unwrap();
    assert!(
        last.starts_with("disk-full-soon: its disk is full in 7 days"),
        "{last}"
    );
    let slowly = with_compactions(|number| 131 * GIB - number * GIB / 144);
    assert_eq!(slowly.concat(), "");
    for import_at in [7, 20, 200] {
        let stepped = with_compactions(|number| {
            if number < import_at {
                200 * GIB
            } else {
                40 * GIB
            }
        });
        assert_eq!(stepped.concat(), "", "{import_at}");
    }
}
