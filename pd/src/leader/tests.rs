//! Tests the leader's soft state over a sequence of heartbeats.

use super::*;
use crate::operator::{ManualConfChange, ManualOperator, OperatorState};
use crate::state::{encode, tests::Range1};
use rangekv_proto::internal::Pace;
use rangekv_proto::internal::placement_command::GrantStopLease;
use rangekv_proto::internal::placement_command::{Kind, ReadState};
use rangekv_proto::internal::{self as pb, StoreRecord};
use rangekv_proto::{Epoch, Replica, ReplicaRole};

/// Stores 1 to `n`, registered with incarnation 70 + id.
fn state(n: u64) -> PlacementState {
    let record = |store| StoreRecord {
        store,
        name: format!("n{store}"),
        incarnation: 70 + store,
        grpc_address: format!("10.0.0.{store}:50051"),
        ..Default::default()
    };
    PlacementState {
        catalog_version: 4,
        stores: (1..=n).map(record).collect(),
        ..Default::default()
    }
}

fn range(id: u64, version: u64) -> RangeDescriptor {
    let replica = |store| Replica {
        id: ReplicaId(id * 10 + store),
        store: StoreId(store),
        role: ReplicaRole::Voter,
    };
    RangeDescriptor {
        id: RangeId(id),
        start: id.to_be_bytes().to_vec().into(),
        end: (id + 1).to_be_bytes().to_vec().into(),
        epoch: Epoch {
            conf_version: 1,
            version,
        },
        replicas: (1..=3).map(replica).collect(),
    }
}

/// A full heartbeat of `store`, which leads `ranges` in `term`.
fn full(store: u64, term: u64, ranges: &[u64]) -> Heartbeat {
    let report = |id: &u64| RangeReport {
        range: Some((&range(*id, 1)).into()),
        leader_store: store,
        term,
        ..Default::default()
    };
    Heartbeat {
        store,
        incarnation: 70 + store,
        ranges: ranges.iter().map(report).collect(),
        full: true,
        supports: ClusterVersion::CURRENT.0,
        ..Default::default()
    }
}

fn transfers(reply: &HeartbeatReply) -> Vec<(u64, u64)> {
    let to = |o: &pb::Order| match o.step {
        Some(pb::order::Step::TransferLeader(to)) => (o.range, to),
        _ => panic!("another order: {o:?}"),
    };
    reply.orders.iter().map(to).collect()
}

#[test]
fn an_unknown_store_is_refused_and_changes_nothing() {
    let mut leader = DriverLeaderState::default();
    let mut state = state(3);
    state.stores[1].state = StoreState::Removed as u32;
    let mut refused = |heartbeat: Heartbeat| leader.heartbeat(0, 7, &heartbeat, &state).error;
    assert_eq!(
        refused(full(9, 6, &[2])),
        "store 9 is not registered; register it first"
    );
    assert!(refused(full(2, 6, &[2])).starts_with("store n2 (id 2) was removed from the cluster"));
    let wiped = Heartbeat {
        incarnation: 1,
        ..full(3, 6, &[2])
    };
    assert!(
        refused(wiped).starts_with("store n3 (id 3) is registered with another data directory")
    );
    assert!(leader.routes().iter().next().is_none() && leader.stores.is_empty());
}

#[test]
fn routes_since_what_was_seen() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    let first = leader.heartbeat(0, 7, &full(1, 6, &[2, 3]), &state);
    assert_eq!(
        (first.routes_term, first.routes.len(), first.stores.len()),
        (7, 2, 3)
    );
    assert_eq!(first.catalog_version, 4);
    let since = |leader: &mut DriverLeaderState, routes_term, routes_seen| {
        let heartbeat = Heartbeat {
            routes_term,
            routes_seen,
            ..full(2, 6, &[])
        };
        leader.heartbeat(10, 7, &heartbeat, &state).routes.len()
    };
    assert_eq!(since(&mut leader, 7, first.routes_seq), 0);
    assert_eq!(since(&mut leader, 7, first.routes_seq - 1), 1);
    assert_eq!(since(&mut leader, 6, first.routes_seq), 2);
    assert_eq!(since(&mut leader, 7, first.routes_seq + 99), 2);
}

#[test]
fn a_new_term_begins_with_nothing() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    leader.heartbeat(0, 7, &full(1, 6, &[2, 3]), &state);
    let reply = leader.heartbeat(10, 8, &full(2, 6, &[4]), &state);
    assert_eq!((reply.routes_term, reply.routes.len()), (8, 1));
    assert!(!leader.is_live(10, StoreId(1), &Config::default()));
    let late = leader.heartbeat(20, 7, &full(1, 6, &[2, 3]), &state);
    assert_eq!(late.error, "the placement driver's term is 8, not 7");
    assert_eq!(leader.routes().iter().count(), 1);
}

#[test]
fn a_store_that_joins_late_in_a_term_is_silent_only_since_then() {
    let (mut leader, down_ms) = (
        DriverLeaderState::default(),
        Config::default().max_store_down_ms,
    );
    let lost = |leader: &DriverLeaderState, now_ms| {
        let stores = leader.view(now_ms, &state(4)).stores;
        Vec::from_iter(stores.iter().filter(|s| s.lost).map(|s| s.id.0))
    };
    let listen = |leader: &mut DriverLeaderState, from_ms: u64, stores| {
        for now_ms in (from_ms..=from_ms + down_ms).step_by(1_000) {
            leader.heartbeat(now_ms, 7, &full(1, 6, &[2]), &state(stores));
            leader.heartbeat(now_ms, 7, &full(2, 6, &[]), &state(stores));
        }
    };
    listen(&mut leader, 0, 3);
    assert_eq!(lost(&leader, down_ms + 1), [3]);
    leader.heartbeat(down_ms + 2, 7, &full(1, 6, &[2]), &state(4));
    assert_eq!(lost(&leader, down_ms + 3), [3]);
    listen(&mut leader, down_ms + 1_000, 4);
    assert_eq!(lost(&leader, 2 * down_ms + 1_000), [3, 4]);
}

#[test]
fn scheduling_waits_for_full_reports_of_a_quorum() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    let partial = Heartbeat {
        full: false,
        ..full(2, 6, &[])
    };
    leader.heartbeat(0, 7, &full(1, 6, &[2, 3, 4]), &state);
    leader.heartbeat(1_000, 7, &partial, &state);
    assert_eq!(
        leader.reasons()[0].text,
        "1 stores have reported in full since this leader took over; waiting for 2"
    );
    assert_eq!(leader.operators().count(), 0);
    leader.heartbeat(1_500, 7, &full(2, 6, &[]), &state);
    let reply = leader.heartbeat(2_000, 7, &full(1, 6, &[2, 3, 4]), &state);
    // Store 3 has not sent a heartbeat, so it gets no leaders.
    assert_eq!(transfers(&reply), [(2, 2)]);
    assert_eq!(reply.orders[0].reason, "n1 leads 3 ranges, n2 leads 0");
}

#[test]
fn an_order_is_given_again_until_it_is_given_up_and_then_not_for_a_while() {
    let (mut leader, mut state) = (DriverLeaderState::default(), state(2));
    let cooldown = ("leader-transfer-cooldown".into(), "10000".into());
    state.config.extend([cooldown]);
    leader.heartbeat(0, 7, &full(1, 6, &[2, 3]), &state);
    // The order is created in the round that store 2 triggers, and waits for store 1's heartbeat.
    let other = leader.heartbeat(1_000, 7, &full(2, 6, &[]), &state);
    assert_eq!(transfers(&other), []);
    let heartbeat = |leader: &mut DriverLeaderState, now_ms, outcomes: &[u64]| {
        leader.heartbeat(now_ms, 7, &full(2, 6, &[]), &state);
        let outcome = |operator: &u64| pb::OrderOutcome {
            operator: *operator,
            error: "no".into(),
        };
        let heartbeat = Heartbeat {
            outcomes: outcomes.iter().map(outcome).collect(),
            ..full(1, 6, &[2, 3])
        };
        transfers(&leader.heartbeat(now_ms, 7, &heartbeat, &state))
    };
    assert_eq!(heartbeat(&mut leader, 1_100, &[]), [(2, 2)]);
    let id = leader.operators().next().unwrap().id.0;
    assert_eq!(heartbeat(&mut leader, 2_100, &[]), []);
    assert_eq!(
        heartbeat(&mut leader, 6_200, &[]),
        [(2, 2)],
        "lost, it seems"
    );
    assert_eq!(heartbeat(&mut leader, 7_000, &[id]), []);
    assert_eq!(heartbeat(&mut leader, 7_600, &[]), [(2, 2)], "it failed");
    assert_eq!(heartbeat(&mut leader, 22_000, &[]), [], "given up");
    let ended = leader.history().next().unwrap();
    assert_eq!(
        ended.progress,
        OperatorState::TimedOut("transfer the leader to store 2: no".into())
    );
    assert_eq!(heartbeat(&mut leader, 31_000, &[]), []);
    assert_eq!(heartbeat(&mut leader, 33_000, &[]), [(2, 2)]);
}

#[test]
fn an_order_is_for_the_range_as_it_is_now() {
    let (mut leader, state) = (DriverLeaderState::default(), state(2));
    leader.heartbeat(0, 7, &full(1, 6, &[2, 3]), &state);
    leader.heartbeat(1_000, 7, &full(2, 6, &[]), &state);
    let mut heartbeat = full(1, 6, &[2, 3]);
    heartbeat.ranges[0].range = Some((&range(2, 2)).into());
    let reply = leader.heartbeat(1_100, 7, &heartbeat, &state);
    assert_eq!(
        (transfers(&reply), reply.orders[0].version),
        (vec![(2, 2)], 2)
    );
}

#[test]
fn a_member_that_never_registers_is_given_up_in_time_where_another_can_take_its_place() {
    let round = |leader: &mut DriverLeaderState, now_ms, state: &PlacementState| {
        leader.heartbeat(now_ms, 7, &full(1, 6, &[2]), state);
        leader.heartbeat(now_ms, 7, &full(2, 6, &[]), state);
        for spare in state.stores.iter().filter(|s| s.store == 4) {
            leader.heartbeat(now_ms, 7, &full(spare.store, 6, &[]), state);
        }
    };
    // Members may take any time to register.
    let (mut leader, two) = (DriverLeaderState::default(), state(2));
    for now_ms in (0..600_000).step_by(1_000) {
        round(&mut leader, now_ms, &two);
        assert_eq!(leader.operators().count(), 0);
    }
    assert_eq!(leader.view(599_000, &two).under_replicated(), 1);
    let (mut leader, mut with_spare) = (DriverLeaderState::default(), state(4));
    with_spare.stores.retain(|s| s.store != 3);
    let down_max = Config::default().max_store_down_ms;
    for now_ms in (0..down_max).step_by(1_000) {
        round(&mut leader, now_ms, &with_spare);
        assert_eq!(leader.operators().count(), 0);
    }
    round(&mut leader, down_max, &with_spare);
    let reasons: Vec<_> = leader.operators().map(|o| o.reason.clone()).collect();
    assert_eq!(reasons, ["store 3 is gone"]);
}

#[test]
fn a_leader_that_stood_still_gives_nobody_up() {
    let (mut leader, mut state) = (DriverLeaderState::default(), state(4));
    state
        .config
        .extend([("max-store-down-time".into(), "10000".into())]);
    let round = |leader: &mut DriverLeaderState, now_ms, stores: std::ops::RangeInclusive<u64>| {
        for store in stores {
            let led: &[u64] = if store == 1 { &[2] } else { &[] };
            leader.heartbeat(now_ms, 7, &full(store, 6, led), &state);
        }
        leader
            .view(now_ms, &state)
            .stores
            .iter()
            .filter(|s| s.lost)
            .count()
    };
    assert_eq!(round(&mut leader, 0, 1..=4), 0);
    // The process was paused for a minute. The others may have sent heartbeats that it didn't
    // receive.
    assert_eq!(round(&mut leader, 60_000, 1..=1), 0);
    assert!(!leader.is_ready(&state));
    // A store that has reported in full need only be heard again: it assumes that its reports are
    // known.
    let heartbeat_of = |store| Heartbeat {
        full: false,
        ..full(store, 6, &[])
    };
    leader.heartbeat(60_100, 7, &heartbeat_of(2), &state);
    leader.heartbeat(60_200, 7, &heartbeat_of(4), &state);
    assert!(leader.is_ready(&state));
    // Store 3 really is silent.
    for now_ms in (61_000..69_000).step_by(1_000) {
        assert_eq!(round(&mut leader, now_ms, 1..=2), 0);
    }
    assert_eq!(round(&mut leader, 69_000, 4..=4), 0);
    assert_eq!(round(&mut leader, 71_000, 1..=2), 1);
}

#[test]
fn a_member_that_was_removed_is_told_so() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    let mut report = full(1, 6, &[2]);
    let mut range = range(2, 1);
    range.epoch.conf_version = 5;
    range.replicas.remove(2);
    report.ranges[0].range = Some((&range).into());
    leader.heartbeat(0, 7, &report, &state);
    let replica = |range, replica, conf_version| ReplicaReport {
        range,
        replica,
        conf_version,
    };
    let asks = Heartbeat {
        // A removed replica, a member, a replica newer than the known configuration, and one of an
        // unknown range.
        replicas: vec![
            replica(2, 23, 1),
            replica(2, 22, 1),
            replica(2, 29, 5),
            replica(9, 1, 1),
        ],
        ..full(3, 6, &[])
    };
    let reply = leader.heartbeat(10, 7, &asks, &state);
    assert_eq!(reply.gone, [replica(2, 23, 5)]);

    // The removed replica still takes itself for the leader.
    let mut leads = full(3, 5, &[2]);
    let reply = leader.heartbeat(20, 7, &leads, &state);
    assert_eq!(reply.gone, [replica(2, 23, 5)]);
    // After a recovery it is the only copy.
    leads.ranges[0].range.as_mut().unwrap().replicas.drain(..2);
    assert_eq!(leader.heartbeat(30, 7, &leads, &state).gone, []);
}

#[test]
fn by_hand() {
    use ManualOperator::{Members, TransferLeader};
    let (mut leader, state) = (DriverLeaderState::default(), state(4));
    let id = RangeId(2);
    let to = |store| TransferLeader {
        range: id,
        to: StoreId(store),
    };
    let too_early = leader.submit(0, &state, to(2)).unwrap_err();
    assert!(too_early.contains("waiting for 3"), "{too_early}");
    leader.heartbeat(0, 7, &full(1, 6, &[2, 3]), &state);
    for store in 2..=4 {
        leader.heartbeat(0, 7, &full(store, 6, &[]), &state);
    }
    let move_to = |from, to| Members {
        range: id,
        change: ManualConfChange::Move { from, to },
    };
    let store = 4;
    for (wanted, why) in [
        (to(9), "there is no store 9"),
        (to(4), "n4 has no replica of it"),
        (to(1), "range 2 is so already: leader to store 1"),
        (move_to(4, 3), "n4 has no replica of range 2"),
        (move_to(2, 3), "n3 has a replica of range 2 already"),
        (
            TransferLeader {
                range: RangeId(7),
                to: StoreId(1),
            },
            "there is no range 7",
        ),
        (
            Members {
                range: id,
                change: ManualConfChange::Remove { store },
            },
            "n4 has no replica of range 2",
        ),
    ] {
        assert_eq!(leader.submit(10, &state, wanted), Err(why.into()));
    }
    let first = leader.submit(10, &state, move_to(3, 4)).unwrap();
    let add = Members {
        range: RangeId(3),
        change: ManualConfChange::Add {
            store,
            voter: false,
        },
    };
    let second = leader.submit(10, &state, add).unwrap();
    assert!(second > first);
    let busy = leader.submit(20, &state, to(2)).unwrap_err();
    assert!(busy.contains("is under way for range 2"), "{busy}");
    let reply = leader.heartbeat(20, 7, &full(1, 6, &[2, 3]), &state);
    let steps: Vec<String> = reply
        .orders
        .iter()
        .map(|o| {
            crate::operator::StepCommand::try_from(o)
                .unwrap()
                .step
                .to_string()
        })
        .collect();
    assert_eq!(steps, ["add a learner on store 4"; 2]);
    let why = leader.why(30, &state, id);
    assert!(
        why[0]
            .text
            .contains("is under way: voters on 1 2 4; add a learner"),
        "{why:?}"
    );
    leader.cancel(40, first).unwrap();
    assert!(
        leader
            .cancel(40, first)
            .unwrap_err()
            .contains("is not under way")
    );
    assert_eq!(
        leader.history().last().unwrap().progress,
        OperatorState::StoppedByHand
    );
}

#[test]
fn a_range_that_its_leader_no_longer_reports_is_left_alone() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    leader.heartbeat(0, 7, &full(1, 6, &[2, 3]), &state);
    let led = |leader: &DriverLeaderState| {
        let view = leader.view(0, &state);
        view.ranges
            .iter()
            .map(|r| r.leader.map(|s| s.0))
            .collect::<Vec<_>>()
    };
    assert_eq!(led(&leader), [Some(1), Some(1)]);
    leader.heartbeat(1, 7, &full(1, 6, &[3]), &state);
    assert_eq!(led(&leader), [None, Some(1)]);
    // A report from a leader of a lower term is ignored, one from a leader of a higher term is
    // accepted.
    leader.heartbeat(2, 7, &full(3, 5, &[2, 3]), &state);
    assert_eq!(led(&leader), [None, Some(1)]);
    leader.heartbeat(3, 7, &full(3, 7, &[2]), &state);
    assert_eq!(led(&leader), [Some(3), Some(1)]);
}

/// `heartbeat`, of a process that has run for `uptime_ms` and has heard from the placement driver's leader of term 7.
fn sent_at(uptime_ms: u64, heartbeat: Heartbeat) -> Heartbeat {
    Heartbeat {
        uptime_ms,
        routes_term: 7,
        ..heartbeat
    }
}

#[test]
fn a_heartbeat_that_was_overtaken_changes_no_range() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    let mut hear = |uptime_ms, heartbeat| {
        leader.heartbeat(0, 7, &sent_at(uptime_ms, heartbeat), &state);
        let status = leader.range(RangeId(2)).unwrap();
        (status.led, status.lagging.len())
    };
    assert_eq!(hear(500, with_laggards(&[])), (true, 0));
    assert_eq!(hear(300, with_laggards(&[2])), (true, 0));
    assert_eq!(hear(400, full(1, 6, &[])), (true, 0));
    assert_eq!(hear(700, with_laggards(&[2])), (true, 1));
    assert_eq!(hear(600, with_laggards(&[])), (true, 1));
    assert_eq!(hear(900, full(1, 6, &[])), (false, 1));
    assert_eq!(hear(800, with_laggards(&[])), (false, 1));
}

#[test]
fn the_low_uptime_of_a_restarted_or_another_store_is_not_taken_for_a_late_heartbeat() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    let mut is_led_after = |heartbeat| {
        leader.heartbeat(0, 7, &heartbeat, &state);
        leader.range(RangeId(2)).unwrap().led
    };
    assert!(is_led_after(sent_at(9_000, full(1, 6, &[2]))));
    assert!(!is_led_after(full(1, 6, &[])));
    assert!(is_led_after(sent_at(500, full(1, 7, &[2]))));
    assert!(!is_led_after(sent_at(600, full(1, 7, &[]))));
    assert!(is_led_after(sent_at(100, full(2, 8, &[2]))));
    // The last heartbeats of a process that ran for a day arrive after those of its successor.
    assert!(!is_led_after(sent_at(86_400_000, full(2, 8, &[]))));
    assert!(is_led_after(sent_at(200, full(2, 8, &[2]))));
    assert!(is_led_after(sent_at(86_400_001, full(2, 8, &[2]))));
    assert!(!is_led_after(sent_at(300, full(2, 8, &[]))));
}

#[test]
fn reports_of_others_and_without_a_range_are_ignored() {
    let (mut leader, state) = (DriverLeaderState::default(), state(5));
    let mut heartbeat = full(1, 6, &[2, 3]);
    heartbeat.ranges[0].range = None;
    heartbeat.ranges[1].leader_store = 2;
    leader.heartbeat(0, 7, &heartbeat, &state);
    // Store 5 holds no replica of range 4.
    leader.heartbeat(0, 7, &full(5, 6, &[4]), &state);
    assert!(leader.routes().iter().next().is_none());
}

#[test]
fn a_store_that_serves_is_not_removed() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    leader.heartbeat(0, 7, &full(1, 6, &[2, 3]), &state);
    let check = |leader: &DriverLeaderState, now_ms, store| {
        leader.check_removal(now_ms, StoreId(store), &state)
    };
    assert!(check(&leader, 0, 3).unwrap_err().contains("waiting for 2"));
    leader.heartbeat(0, 7, &full(2, 6, &[]), &state);
    assert_eq!(
        check(&leader, 100, 2).unwrap_err(),
        "store 2 is up and holds 2 replicas; drain it first, or stop it when `rangekv ctl store can-stop` allows that. \
         Note that no store can take 2 of its replicas. \
         Add a store with `rangekv start --join`, or keep a single copy, which survives no failure: \
         `rangekv ctl config set replication-factor 1`"
    );
    assert!(check(&leader, 100, 3).unwrap_err().contains("may be up"));
    assert_eq!(check(&leader, 60_000, 3), Ok(()));
    assert_eq!(check(&leader, 60_000, 2), Ok(()));
}

#[test]
fn a_live_store_is_not_removed_before_all_ranges_are_reported() {
    let (mut leader, state) = (DriverLeaderState::default(), state(4));
    for now_ms in [0, 60_000] {
        for store in 1..=4 {
            leader.heartbeat(now_ms, 7, &full(store, 6, &[]), &state);
        }
    }
    let check = |leader: &DriverLeaderState| leader.check_removal(60_000, StoreId(4), &state);
    assert!(check(&leader).unwrap_err().contains("try again"));
    let mut whole = full(1, 6, &[2]);
    let range = whole.ranges[0].range.as_mut().unwrap();
    (range.start, range.end) = Default::default();
    leader.heartbeat(60_000, 7, &whole, &state);
    assert_eq!(check(&leader), Ok(()));
}

#[test]
fn the_schedulers_leave_a_range_where_a_person_put_it_and_not_one_that_was_cut() {
    let (mut leader, state) = (DriverLeaderState::default(), state(4));
    leader.heartbeat(0, 7, &full(1, 6, &[2, 3]), &state);
    for store in 2..=4 {
        leader.heartbeat(0, 7, &full(store, 6, &[]), &state);
    }
    for wanted in [
        ManualOperator::Split {
            range: RangeId(2),
            key: Default::default(),
        },
        ManualOperator::Members {
            range: RangeId(3),
            change: ManualConfChange::Move { from: 3, to: 4 },
        },
    ] {
        leader.submit(10, &state, wanted).unwrap();
    }
    let view = leader.view(20, &state);
    let held: Vec<bool> = view.ranges.iter().map(|range| range.held).collect();
    assert_eq!(held, [false, true]);
}

/// A full heartbeat of store 1, which leads range 2 with all keys. The replicas on `lagging` lag.
fn with_laggards(lagging: &[u64]) -> Heartbeat {
    let mut heartbeat = full(1, 6, &[2]);
    let range = heartbeat.ranges[0].range.as_mut().unwrap();
    (range.start, range.end) = Default::default();
    heartbeat.ranges[0].lagging = lagging.iter().map(|store| 20 + store).collect();
    heartbeat
}

#[test]
fn a_store_catches_up_until_the_leaders_say_that_it_has() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    let progress = |reply: HeartbeatReply| (reply.catching_up, reply.voters_behind);
    let first = leader.heartbeat(0, 7, &full(3, 6, &[]), &state);
    assert_eq!(progress(first), (true, 0), "most ranges are unknown");
    leader.heartbeat(10, 7, &with_laggards(&[3]), &state);
    assert_eq!(leader.view(10, &state).under_replicated(), 1);
    let behind = leader.heartbeat(20, 7, &full(3, 6, &[]), &state);
    assert_eq!(progress(behind), (true, 1));
    leader.heartbeat(30, 7, &with_laggards(&[]), &state);
    let caught_up = leader.heartbeat(40, 7, &full(3, 6, &[]), &state);
    assert_eq!(progress(caught_up), (false, 0));
}

#[test]
fn a_store_may_be_stopped_while_the_others_have_healthy_majorities() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    let may_stop = |leader: &DriverLeaderState, now_ms| {
        [1, 2, 3].map(|store| {
            let obstacles = leader.obstacles_to_stop(now_ms, StoreId(store), &state);
            obstacles.is_empty()
        })
    };
    leader.heartbeat(0, 7, &with_laggards(&[]), &state);
    assert_eq!(may_stop(&leader, 0), [false; 3], "most ranges are unknown");
    leader.heartbeat(0, 7, &full(2, 6, &[]), &state);
    leader.heartbeat(0, 7, &full(3, 6, &[]), &state);
    assert_eq!(may_stop(&leader, 0), [true; 3]);

    leader.heartbeat(10, 7, &with_laggards(&[3]), &state);
    assert_eq!(may_stop(&leader, 10), [false, false, true]);
    assert_eq!(
        leader.obstacles_to_stop(10, StoreId(2), &state),
        [
            "it has a replica of range 2 without a majority of healthy replicas elsewhere",
            "n3 is catching up: a replica lags",
        ]
    );

    let relayed = Heartbeat {
        relays: vec!["n3".into()],
        ..with_laggards(&[])
    };
    leader.heartbeat(15, 7, &relayed, &state);
    assert_eq!(may_stop(&leader, 15), [true, true, false]);

    // A store that stops is gone at once, though it was heard a moment ago.
    leader.heartbeat(20, 7, &with_laggards(&[]), &state);
    let stopping = Heartbeat {
        stopping: true,
        ..full(2, 6, &[])
    };
    leader.heartbeat(20, 7, &stopping, &state);
    assert_eq!(may_stop(&leader, 20), [false, true, false]);
    leader.heartbeat(30, 7, &full(2, 6, &[]), &state);
    assert_eq!(may_stop(&leader, 30), [true; 3]);

    // The leader's store is silent: nobody serves the range.
    let silent_ms = 30 + Config::default().store_silent_after_ms;
    leader.heartbeat(silent_ms - 1, 7, &full(2, 6, &[]), &state);
    leader.heartbeat(silent_ms, 7, &full(3, 6, &[]), &state);
    assert_eq!(
        leader.obstacles_to_stop(silent_ms, StoreId(2), &state),
        ["it has a replica of range 2 without a leader", "n1 is down"]
    );
}

#[test]
fn a_slow_leader_of_the_placement_driver_gives_up_all_data_and_its_successor_knows_why() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    let beat = |store, ranges: &[u64], slow: Option<Slowness>| Heartbeat {
        pace: Some(Pace {
            sync_us: if store == 1 { 300_000 } else { 2_000 },
            wait_us: 100,
            trip_us: 500,
        }),
        slow,
        ..full(store, 6, ranges)
    };
    // Store 1 leads range 1, and so hears itself and the others. Leaders are balanced.
    let mut seconds = 0;
    let said = loop {
        let now_ms = seconds * 1_000;
        leader.heartbeat(now_ms, 7, &beat(2, &[3, 4], None), &state);
        leader.heartbeat(now_ms, 7, &beat(3, &[5, 6], None), &state);
        let reply = leader.heartbeat(now_ms + 500, 7, &beat(1, &[1, 2], None), &state);
        if let Some(said) = reply.slow.clone() {
            let moved: Vec<u64> = transfers(&reply).iter().map(|(range, _)| *range).collect();
            assert_eq!(moved, [2]);
            break said;
        }
        assert_eq!(transfers(&reply), []);
        seconds += 1;
        assert!(seconds < 6, "nobody notices");
    };
    // Store 2 takes over range 1, and starts with nothing.
    let mut next = DriverLeaderState::default();
    next.heartbeat(0, 8, &beat(2, &[1, 3, 4], None), &state);
    next.heartbeat(10, 8, &beat(1, &[], Some(said.clone())), &state);
    next.heartbeat(20, 8, &beat(3, &[2, 5, 6], None), &state);
    for seconds in 1..60 {
        for store in [2, 3] {
            let led: &[u64] = if store == 2 { &[1, 3, 4] } else { &[2, 5, 6] };
            let reply = next.heartbeat(seconds * 1_000, 8, &beat(store, led, None), &state);
            assert_eq!(transfers(&reply), [], "nothing goes back");
        }
        let reply = next.heartbeat(
            seconds * 1_000,
            8,
            &beat(1, &[], Some(said.clone())),
            &state,
        );
        assert_eq!(reply.slow.as_ref(), Some(&said));
    }
}

#[test]
fn a_range_that_is_a_burden_for_a_while_is_split() {
    for is_burden in [false, true] {
        let (mut leader, state) = (DriverLeaderState::default(), state(3));
        let mut heartbeat = with_laggards(&[]);
        heartbeat.ranges[0] = RangeReport {
            writes: 20_000,
            load_key: [&2u64.to_be_bytes()[..], b"half"].concat().into(),
            is_burden,
            ..heartbeat.ranges[0].clone()
        };
        let is_split = |second: &u64| {
            for store in [2, 3] {
                leader.heartbeat(second * 1_000, 7, &full(store, 6, &[]), &state);
            }
            let orders = leader
                .heartbeat(second * 1_000, 7, &heartbeat, &state)
                .orders;
            orders
                .iter()
                .any(|o| matches!(o.step, Some(pb::order::Step::Split(_))))
        };
        assert_eq!((0..30).find(is_split), is_burden.then_some(HOT_MS / 1_000));
    }
}

#[test]
fn the_schedulers_of_an_idle_cluster_rest_until_something_changes() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    leader.heartbeat(0, 7, &with_laggards(&[]), &state);
    let mut runs = |second: u64, stopping| {
        for store in [3, 2, 1] {
            let heartbeat = Heartbeat {
                full: second == 0 && store > 1,
                stopping,
                ..full(store, 6, &[])
            };
            leader.heartbeat(second * 1_000, 7, &heartbeat, &state);
        }
        leader.scheduler_status()[0].ran_ms == Some(second * 1_000)
    };
    let rounds = Vec::from_iter((0..30).filter(|second| runs(*second, false)));
    assert_eq!(rounds, [1, 2, 3, 4, 14, 24]);
    assert!(runs(30, true));
}

#[test]
fn what_a_store_misses_is_known_until_it_has_caught_up() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    let mut after = |second: u64, lagging: &[u64], entries| {
        let mut heartbeat = with_laggards(lagging);
        let replica = 23;
        heartbeat.ranges[0].missed = vec![rangekv_proto::internal::Missed { replica, entries }];
        for heartbeat in [full(2, 6, &[]), full(3, 6, &[]), heartbeat] {
            leader.heartbeat(second * 1_000, 7, &heartbeat, &state);
        }
        assert_eq!(leader.catching_up(StoreId(2)), None);
        let progress = leader.catching_up(StoreId(3));
        progress.map(|progress| (progress.left_entries, progress.left_ms.is_some()))
    };
    let seen = (0..8).map(|second| after(second, &[3], 1_000 - 100 * second));
    let seen: Vec<_> = seen.flatten().collect();
    assert!(
        matches!(seen[..], [(_, false), .., (..=400, true)]),
        "{seen:?}"
    );
    after(8, &[], 0);
    assert_eq!(after(9, &[], 0), None);
}

/// A full heartbeat of `store`, whose disk has so many MiB free.
fn with_free_mib(store: u64, ranges: &[u64], mib: u64) -> Heartbeat {
    Heartbeat {
        disk_used_bytes: 1 << 20,
        disk_free_bytes: mib << 20,
        ..full(store, 6, ranges)
    }
}

#[test]
fn a_disk_is_low_before_it_is_full_and_until_it_has_clearly_more_space() {
    use FreeSpaceLevel::{Enough, Full, Low};
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    for (term, own_mib, others_mib, expected) in [
        (7, 9_000, 9_000, Enough),
        (7, 512, 9_000, Enough),
        (7, 511, 9_000, Low),
        (7, 200, 9_000, Full),
        (7, 767, 9_000, Low),
        // The next leader of range 1 gives nothing back either.
        (8, 767, 9_000, Low),
        (8, 768, 9_000, Enough),
        // Among small disks only a full one stands out.
        (8, 300, 400, Enough),
        (8, 255, 400, Full),
    ] {
        for (store, mib) in [(1, own_mib), (2, others_mib), (3, others_mib)] {
            leader.heartbeat(0, term, &with_free_mib(store, &[], mib), &state);
        }
        let disk = leader.view(0, &state).disk(StoreId(1));
        assert_eq!(disk, expected, "{own_mib} MiB beside {others_mib}");
    }
}

#[test]
fn a_store_that_is_low_on_disk_space_loses_its_leader_and_is_no_sentinel_master() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    let mut second = |second: u64, mib| {
        for store in [2, 3] {
            let heartbeat = with_free_mib(store, &[], 9_000);
            leader.heartbeat(second * 1_000, 7, &heartbeat, &state);
        }
        let heartbeat = with_free_mib(1, &[2], mib);
        let reply = leader.heartbeat(second * 1_000, 7, &heartbeat, &state);
        (transfers(&reply), reply.sentinel_masters.first().copied())
    };
    second(0, 9_000);
    assert_eq!(second(1, 400), (vec![], Some(1)), "the round came first");
    assert_eq!(second(2, 400), (vec![(2, 2)], Some(2)));
}

/// Range 1 with `n` stores, and a leader of `term` that has heard them all. Each has a voter of the only range.
fn all_heard(n: u64, term: u64, lagging: &[u64]) -> (Range1, DriverLeaderState) {
    let (mut range_1, mut leader, state) =
        (Range1::default(), DriverLeaderState::default(), state(n));
    let mut first = with_laggards(lagging);
    let replicas = &mut first.ranges[0].range.as_mut().unwrap().replicas;
    replicas.extend((4..=n).map(|store| pb::Replica {
        id: 20 + store,
        store,
        ..Default::default()
    }));
    leader.heartbeat(0, term, &first, &state);
    for store in 2..=n {
        leader.heartbeat(0, term, &full(store, 6, &[]), &state);
    }
    for record in state.stores {
        assert_eq!(range_1.register(record).error, "");
    }
    (range_1, leader)
}

fn state_at(range_1: &mut Range1, now_ms: u64) -> PlacementState {
    let reply = range_1.run_at(now_ms, encode(Kind::ReadState(ReadState {})));
    reply.state.unwrap()
}

/// Whether `store` gets a lease at this time of range 1.
fn ask_to_stop(range_1: &mut Range1, leader: &DriverLeaderState, now_ms: u64, store: u64) -> bool {
    let grant = leader.stop_lease(0, StoreId(store), &state_at(range_1, now_ms));
    grant.is_ok_and(|grant| {
        let reply = range_1.run_at(now_ms, encode(Kind::GrantStopLease(grant)));
        reply.error.is_empty()
    })
}

#[test]
fn of_two_grants_that_were_decided_at_once_one_is_refused() {
    let (mut range_1, leader) = all_heard(3, 7, &[]);
    let state = state_at(&mut range_1, 0);
    let grants = [2, 3].map(|store| leader.stop_lease(0, StoreId(store), &state).unwrap());
    let accepted = grants.map(|it| range_1.run(Kind::GrantStopLease(it)).error.is_empty());
    assert_eq!(accepted, [true, false]);
    assert_eq!(
        leader.obstacles_to_stop(0, StoreId(3), &state_at(&mut range_1, 0)),
        [
            "it has a replica of range 2 without a majority of healthy replicas elsewhere",
            "n2 has been allowed to stop",
        ]
    );
}

#[test]
fn as_many_get_a_lease_as_can_stop_together_also_under_the_next_leader() {
    for (stores, expected) in [
        (3, &[true, false, false][..]),
        (5, &[true, true, false, false, false]),
    ] {
        let (mut range_1, _) = all_heard(stores, 7, &[]);
        // Asking again changes nothing.
        for term in [7, 7, 8] {
            let (_, leader) = all_heard(stores, term, &[]);
            let answers = (1..=stores).map(|store| ask_to_stop(&mut range_1, &leader, 0, store));
            assert_eq!(Vec::from_iter(answers), expected);
        }
    }
}

#[test]
fn a_lease_ends_in_time_or_when_its_store_has_restarted_and_caught_up() {
    let (mut range_1, leader) = all_heard(3, 7, &[]);
    let lease_ms = Config::default().stop_lease_ms;
    assert!(ask_to_stop(&mut range_1, &leader, 0, 2));
    assert!(!ask_to_stop(&mut range_1, &leader, lease_ms - 1, 3));
    assert!(ask_to_stop(&mut range_1, &leader, lease_ms, 3));

    let holds = |range_1: &mut Range1, leader: &DriverLeaderState| {
        leader.view(0, &state_at(range_1, lease_ms)).stores[2].has_stop_lease
    };
    assert!(holds(&mut range_1, &leader));
    let record = state(3).stores.remove(2);
    range_1.register(StoreRecord {
        starts: 1,
        ..record
    });
    assert!(holds(&mut range_1, &all_heard(3, 7, &[3]).1), "it lags");
    assert!(holds(&mut range_1, &with_n3_indexing()), "it is indexing");
    assert!(ask_to_stop(&mut range_1, &leader, lease_ms, 1));
}

#[test]
fn a_store_that_builds_search_indexes_holds_the_others_back_without_a_lease() {
    let obstacles = |store| with_n3_indexing().obstacles_to_stop(0, StoreId(store), &state(3));
    assert!(obstacles(1).contains(&"n3 builds search indexes".to_owned()));
    assert!(obstacles(3).is_empty());
}

fn with_n3_indexing() -> DriverLeaderState {
    let (mut leader, mut heartbeat) = (all_heard(3, 7, &[]).1, full(3, 6, &[]));
    heartbeat.is_indexing = true;
    leader.heartbeat(0, 7, &heartbeat, &state(3));
    leader
}

#[test]
fn a_store_that_builds_search_indexes_gets_only_leaders_that_must_move() {
    let view = with_n3_indexing().view(0, &state(3));
    let range = view.range(RangeId(2)).unwrap();
    let waits = [2, 3].map(|store| range.balance_obstacle(StoreId(store)).is_some());
    assert_eq!((waits, range.obstacle(StoreId(3))), ([false, true], None));
}

#[test]
fn the_start_of_a_store_that_was_down_does_not_end_its_lease() {
    let (mut range_1, leader) = all_heard(3, 7, &[]);
    let grant = GrantStopLease {
        is_down: true,
        ..leader
            .stop_lease(0, StoreId(3), &state_at(&mut range_1, 0))
            .unwrap()
    };
    assert_eq!(
        range_1.run_at(0, encode(Kind::GrantStopLease(grant))).error,
        ""
    );
    for (starts, may_stop) in [(1, false), (2, true)] {
        let record = state(3).stores.remove(2);
        range_1.register(StoreRecord { starts, ..record });
        assert_eq!(ask_to_stop(&mut range_1, &leader, 0, 1), may_stop);
    }
}

#[test]
fn no_store_may_stop_while_a_range_is_unknown() {
    let (mut leader, state) = (DriverLeaderState::default(), state(3));
    leader.heartbeat(0, 7, &full(1, 6, &[2]), &state);
    leader.heartbeat(0, 7, &full(2, 6, &[]), &state);
    leader.heartbeat(0, 7, &full(3, 6, &[]), &state);
    let obstacles = leader.stop_lease(0, StoreId(2), &state).unwrap_err();
    assert!(obstacles[0].starts_with("some ranges have not been reported"));
}
