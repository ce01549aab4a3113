//! Tests of `record.rs`, and the examples that they share with other tests.

use super::*;

const DAY_MS: u64 = 86_400_000;
const LONG: Duration = Duration::from_secs(3_600);

fn range(start: &'static str, end: &'static str) -> RangeDescriptor {
    RangeDescriptor {
        start: start.into(),
        end: end.into(),
        ..RangeDescriptor::default()
    }
}

pub fn finding(kind: ReplicaFaultKind, store: u64, start: &str, end: &str) -> ReplicaFault {
    ReplicaFault {
        range: 2,
        store,
        kind,
        facts: String::new(),
        state: ReplicaFaultState::Open,
        waits_for: String::new(),
        found_ms: 0,
        closed_ms: None,
        start: start.into(),
        end: end.into(),
    }
}

#[test]
fn a_difference_outlasts_damage_a_full_list_and_the_check_of_half_its_range() {
    let mut record = ConsistencyRecord::default();
    let differs = finding(Differs, 1, "61", "");
    record.add(BACKGROUND, &differs);
    record.add(BACKGROUND, &finding(Damaged, 1, "61", ""));
    for (kind, expected) in [(DamagedStore, 2), (Damaged, FINDINGS_MAX)] {
        for n in 0..99 {
            record.add(BACKGROUND, &finding(kind, 2, &hex(&[n]), ""));
        }
        assert_eq!(
            (record.findings.len(), &record.findings[0]),
            (expected, &differs)
        );
    }
    assert_eq!(record.suspicions(&range("a", "m")).len(), 1);
    record.amend(&range("a", "m"), |it| it.close(ReplicaFaultState::Gone, 0));
    assert_eq!(record.suspicions(&range("a", "m")), []);
    assert_eq!(
        record.suspicions(&range("m", "")),
        [finding(Differs, 1, "6d", "")]
    );
}

#[test]
fn a_dropped_difference_is_a_suspicion_until_a_whole_check_has_dropped_none() {
    let (mut record, config) = (ConsistencyRecord::default(), Config::default());
    for n in 0..=FINDINGS_MAX as u8 {
        let differs = finding(Differs, 1, &hex(&[n]), &hex(&[n + 1]));
        record.add(BACKGROUND, &differs);
    }
    for (now_ms, suspicions) in [(DAY_MS, 1), (2 * DAY_MS, 0)] {
        let check = record.next(&config, now_ms, LONG).expect("it is due");
        assert_eq!(record.suspicions(&range("2", "3")).len(), suspicions);
        record.pass(&check, (&range("", ""), 1), "", now_ms);
    }
}

#[test]
fn the_background_check_runs_once_a_day_and_yields_to_one_that_is_waited_for() {
    let (mut record, config) = (ConsistencyRecord::default(), Config::default());
    assert_eq!(record.next(&config, DAY_MS, Duration::ZERO), None);
    let first = record.next(&config, DAY_MS, LONG).expect("it is due");
    for _ in 0..2 {
        record.pass(&first, (&range("", "m"), 1), "", DAY_MS);
    }
    assert!(record.ask(7, Ok(Default::default()), DAY_MS).is_ok());
    assert_eq!(record.next(&config, DAY_MS, LONG).map(|it| it.id), Some(7));
    let off = Config {
        replica_check_rate: 0,
        ..Config::default()
    };
    assert_eq!(record.next(&off, DAY_MS + ASKED_MS, LONG), None);
    let resumed = record
        .next(&config, DAY_MS + ASKED_MS, LONG)
        .expect("it goes on");
    assert_eq!(
        (resumed.id, &resumed.next[..], resumed.ranges),
        (BACKGROUND, "6d", 1)
    );
    record.pass(&resumed, (&range("m", ""), 1), "", DAY_MS);
    assert_eq!(record.next(&config, 2 * DAY_MS - 1, LONG), None);
    assert!(record.next(&config, 2 * DAY_MS, LONG).is_some());
}

#[test]
fn an_open_finding_is_checked_again_and_a_closed_one_is_forgotten() {
    let (mut record, config) = (ConsistencyRecord::default(), Config::default());
    let finding = finding(Differs, 1, "6d", "70");
    assert!(record.add(BACKGROUND, &finding) && !record.add(BACKGROUND, &finding));
    assert_eq!(record.next(&config, AGAIN_MS - 1, LONG), None);
    let again = record.next(&config, AGAIN_MS, LONG).expect("it is due");
    assert_eq!((&again.next[..], &again.end[..]), ("6d", "70"));
    for (end, is_open) in [("m", true), ("n", false)] {
        record.amend(&range("a", end), |it| it.close(ReplicaFaultState::Gone, 0));
        assert_eq!(record.findings[0].is_open(), is_open);
    }
    record.next(&config, KEPT_MS, LONG);
    assert_eq!(record.findings, []);
}
