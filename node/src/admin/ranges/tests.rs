//! Tests of `ranges.rs`, and the examples that they share with other tests.

use super::*;
use rangekv_proto::internal::{Heartbeat, RangeReport, StoreRecord};
use rangekv_proto::{Epoch, Replica, ReplicaId, ReplicaRole};

/// Stores 1 to 4. Ranges 2 and 3 meet at `m`, and lie on the first three; store 1 leads them in term 6.
pub fn cluster() -> (DriverLeaderState, PlacementState) {
    heard_of(1..=4)
}

/// The same cluster, of which only these stores have reported.
pub fn heard_of(reporting: std::ops::RangeInclusive<u64>) -> (DriverLeaderState, PlacementState) {
    let stores = (1..=4).map(|store| StoreRecord {
        store,
        incarnation: store,
        ..StoreRecord::default()
    });
    let state = PlacementState {
        stores: stores.collect(),
        ..PlacementState::default()
    };
    let range = |id: u64, start: &str, end: &str| RangeDescriptor {
        id: RangeId(id),
        start: Bytes::copy_from_slice(start.as_bytes()),
        end: Bytes::copy_from_slice(end.as_bytes()),
        epoch: Epoch {
            conf_version: 1,
            version: 1,
        },
        replicas: (1..=3)
            .map(|store| Replica {
                id: ReplicaId(id * 10 + store),
                store: StoreId(store),
                role: ReplicaRole::Voter,
            })
            .collect(),
    };
    let report = |range: RangeDescriptor| RangeReport {
        range: Some((&range).into()),
        leader_store: 1,
        term: 6,
        ..RangeReport::default()
    };
    let mut leader = DriverLeaderState::default();
    for store in reporting {
        let led = [range(2, "", "m"), range(3, "m", "")].map(report);
        let heartbeat = Heartbeat {
            store,
            incarnation: store,
            full: true,
            ranges: if store == 1 { led.into() } else { Vec::new() },
            supports: rangekv_proto::ClusterVersion::CURRENT.0,
            ..Heartbeat::default()
        };
        leader.heartbeat(0, 7, &heartbeat, &state);
    }
    (leader, state)
}

#[test]
fn a_cut_is_ordered_once_and_then_found() {
    let (leader, state) = cluster();
    let cut = |range: Option<u64>, key: &'static str| {
        let key = Bytes::from_static(key.as_bytes());
        split(&leader, &state, range.map(RangeId), &key)
    };
    for range in [None, Some(3)] {
        let Ok(Order(wanted)) = cut(range, "q") else {
            panic!("not ordered: {range:?}");
        };
        let key = Bytes::from_static(b"q");
        let range = RangeId(3);
        assert_eq!(wanted, Split { range, key });
    }
    let Ok(Met(done)) = cut(Some(2), "m") else {
        panic!("not found");
    };
    assert_eq!((done.left.id, done.right.id), (2, 3));
    assert!(matches!(cut(Some(2), "q"), Err(Invalid(_))));
    let nothing = (DriverLeaderState::default(), &state);
    let early = split(&nothing.0, nothing.1, None, &Bytes::from_static(b"q"));
    assert!(matches!(early, Ok(Later(Unavailable(_)))));
}

#[test]
fn a_leader_is_moved_to_a_store_that_has_a_replica() {
    let (leader, state) = cluster();
    let to = |range, store| transfer(&leader, &state, RangeId(range), (StoreId(store), "n"));
    assert!(matches!(to(2, 1), Ok(Met(done)) if done.term == 6));
    assert!(matches!(to(2, 3), Ok(Order(_))));
    assert!(matches!(to(2, 4), Err(Refused(_))));
    assert!(matches!(to(9, 1), Err(NotFound(_))));
    // The ranges' leaders are asked themselves then.
    let early = transfer(
        &DriverLeaderState::default(),
        &state,
        RangeId(2),
        (StoreId(3), "n"),
    );
    assert!(matches!(early, Err(Unavailable(_))));
}

#[test]
fn a_range_whose_leader_has_yet_to_report_is_not_denied() {
    let (leader, state) = heard_of(2..=4);
    assert!(leader.is_ready(&state));
    let early = transfer(&leader, &state, RangeId(2), (StoreId(3), "n"));
    assert!(matches!(early, Err(Unavailable(_))));
    let (leader, _) = cluster();
    let range = |id| &reported(&leader, RangeId(id)).unwrap().range;
    let neighbour = |id| right_neighbour(range(id), None);
    assert!(matches!(neighbour(2), Err(Unavailable(_))));
    assert!(matches!(neighbour(3), Err(Invalid(_))));
}

#[test]
fn what_is_under_way_is_followed_and_not_begun_again() {
    let (mut leader, state) = cluster();
    let cut = |key: &'static str| Split {
        range: RangeId(3),
        key: Bytes::from_static(key.as_bytes()),
    };
    assert_eq!(under_way(&leader, &cut("q")), None);
    let id = leader.submit(0, &state, cut("q")).unwrap();
    assert_eq!(under_way(&leader, &cut("q")), Some(id));
    assert_eq!(under_way(&leader, &cut("r")), None);
    assert!(follow(&leader, id, &cut("q")).unwrap().is_some());
    leader.cancel(0, id).unwrap();
    let stopped = follow(&leader, id, &cut("q"));
    assert!(matches!(stopped, Err(Refused(why)) if why.contains(STOPPED_BY_HAND)));
}

#[test]
fn a_merge_goes_on_when_one_of_its_operators_has_failed() {
    let (mut leader, state) = cluster();
    let (left, right) = (RangeId(2), RangeId(3));
    let merge = Merge { left, right };
    let id = leader.submit(0, &state, merge.clone()).unwrap();
    assert_eq!(under_way(&leader, &merge), Some(id));
    let later = Heartbeat {
        store: 1,
        incarnation: 1,
        supports: rangekv_proto::ClusterVersion::CURRENT.0,
        ..Heartbeat::default()
    };
    leader.heartbeat(25_000, 7, &later, &state);
    assert_eq!(leader.operators().count(), 0);
    let waits_for = follow(&leader, id, &merge).unwrap().unwrap();
    assert!(waits_for.starts_with("it is tried again"), "{waits_for}");
}

#[test]
fn a_merge_that_a_person_stops_is_not_tried_again() {
    let (mut leader, state) = cluster();
    let (left, right) = (RangeId(2), RangeId(3));
    let merge = Merge { left, right };
    let id = leader.submit(0, &state, merge.clone()).unwrap();
    leader.cancel(0, id).unwrap();
    assert!(matches!(follow(&leader, id, &merge), Err(Refused(_))));
}
