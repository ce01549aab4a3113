//! Tests, and the examples that the tests of other modules share.

use super::*;
use rangekv_node::admin::wire::{ClusterStatus, ReplicaInfo};

/// Three stores, of which n3 is down and n2 leads the placement driver. Three ranges: the
/// placement driver's, and two that meet at slot 8192.
pub fn example() -> StatusSnapshot {
    let store = |id: u64, state: &str| StoreInfo {
        zone: String::new(),
        id,
        name: format!("n{id}"),
        state: state.into(),
        role: "store".into(),
        removed_ms_ago: None,
        grpc_address: format!("10.0.0.{id}:50051"),
        redis_address: format!("10.0.0.{id}:6379"),
        http_address: format!("10.0.0.{id}:8080"),
        leaders: 1,
        replicas: 3,
        disk_used_bytes: 1 << 20,
        disk_free_bytes: 1 << 30,
        uptime_ms: 60_000,
        reads: 0,
        clock_ahead_ms: 0,
        failed_checks: Vec::new(),
        replicas_behind: 0,
        catching_up: None,
        heartbeat_age_ms: Some(200),
        heard_for_ms: None,
        debts: Vec::new(),
        resources: None,
    };
    let range = |id: u64, start: &str, end: &str, leader: Option<u64>| RangeInfo {
        id,
        start: start.into(),
        end: end.into(),
        conf_version: 1,
        version: 2,
        leader,
        term: 7,
        replicas: (1..=3)
            .map(|store| ReplicaInfo {
                id: id * 10 + store,
                store,
                role: "voter".into(),
                lagging: store == 3,
            })
            .collect(),
        size_bytes: 4 << 20,
        keys: 1_000,
        reads: 20,
        writes: 10,
        multi_key: 0,
        cross_range: 0,
        not_split: None,
    };
    let overview = ClusterOverview {
        status: ClusterStatus {
            health: None,
            checks: Vec::new(),
            last_incident: None,
            zone_warnings: Vec::new(),
            cluster: "00000000000000ab".into(),
            cluster_version: 2,
            moves: None,
            backup: None,
            restores: Vec::new(),
            findings: Vec::new(),
            version_held_back: Vec::new(),
            sealed_version: None,
            upgrade: None,
            catalog_version: 12,
            placement_leader: Some(2),
            ranges: 3,
            ranges_without_leader: 1,
            ranges_under_replicated: 2,
            cross_range_per_10_000: 0,
            stores: vec![store(1, "up"), store(2, "up"), store(3, "down")],
        },
        ranges: vec![
            range(1, "", "10", Some(2)),
            range(2, "10", "202000", Some(1)),
            range(3, "202000", "", None),
        ],
        operators: Vec::new(),
        schedulers: Vec::new(),
        settings: Vec::new(),
    };
    let me = AnsweringStore {
        store: 1,
        name: "n1".into(),
        version: "0",
    };
    StatusSnapshot::new(me, 1_000, overview)
}

#[test]
fn ranges_cover_slots() {
    let snapshot = example();
    let at = |i: usize| slots(&snapshot.overview.ranges[i]);
    assert_eq!(at(0), Value::Null);
    assert_eq!(at(1), json!([0, 8191]));
    assert_eq!(at(2), json!([8192, 16383]));
    let mut inside = snapshot.overview.ranges[1].clone();
    inside.end = "20200005".into();
    assert_eq!(slots(&inside), json!([0, 8192]));
    inside.start = "2020000301".into();
    assert_eq!(slots(&inside), json!([8192, 8192]));
    inside.start = "204000".into();
    inside.end = String::new();
    assert_eq!(slots(&inside), Value::Null);
    assert_eq!(databases(&inside), Some([(1, 0), (255, 16383)]));
    (inside.start, inside.end) = ("20404005".into(), "2040c000".into());
    assert_eq!(databases(&inside), Some([(1, 5), (2, 16383)]));
    assert!(
        snapshot
            .overview
            .ranges
            .iter()
            .all(|it| databases(it).is_none())
    );
}

#[test]
fn the_range_of_a_key() {
    let snapshot = example();
    let id = |key: &[u8]| snapshot.range_of(key).map(|r| r.id);
    assert_eq!(id(b"\x01\x01"), Some(1));
    assert_eq!(id(&keys::record_key(Database::ZERO, b"foo")), Some(3));
    assert_eq!(id(&keys::record_key(Database::ZERO, b"123456789")), Some(3));
    assert_eq!(id(&keys::slot_start(8191)), Some(2));
}

#[test]
fn the_source_names_the_leader_or_its_absence() {
    let mut snapshot = example();
    assert_eq!(snapshot.source()["placement_leader"]["name"], "n2");
    assert_eq!(snapshot.source()["seen_by"], "placement-driver");
    snapshot.overview.status.placement_leader = None;
    assert_eq!(snapshot.source()["placement_leader"], Value::Null);
    assert_eq!(snapshot.source()["seen_by"], "this-store");
}
