//! Tests both ends of the heartbeat together, with and without losses.

use super::*;
use crate::bootstrap::{InitialLayout, InitialMember};
use crate::config::ReplicationMode;
use crate::leader::DriverLeaderState;
use crate::operator::PlannedStep;
use crate::routes::ReportedRoutes;
use proptest::prelude::*;
use rangekv_proto::internal::PlacementState;
use rangekv_proto::{LeaderHint, RangeDescriptor, RangeId};

/// Three stores and a placement driver. The test decides who wins elections.
struct Cluster {
    ranges: BTreeMap<RangeId, (RangeDescriptor, LeaderHint)>,
    stores: Vec<HeartbeatClient>,
    /// What each store has learned from the replies, in the order of `stores`.
    learned: Vec<ReportedRoutes>,
    leader: DriverLeaderState,
    term: u64,
    state: PlacementState,
    now_ms: u64,
}

impl Cluster {
    fn new() -> Cluster {
        let name = |i| InitialMember {
            name: format!("n{i}"),
            address: format!("h{i}:1"),
        };
        let members: Vec<InitialMember> = (1..=3).map(name).collect();
        let plan = InitialLayout::plan(&members, 8, ReplicationMode::Auto).unwrap();
        let record = |(id, m): &(StoreId, InitialMember)| StoreRecord {
            store: id.0,
            name: m.name.clone(),
            incarnation: 70,
            grpc_address: m.address.clone(),
            ..Default::default()
        };
        // Store 1 started first and leads all ranges.
        let led = |r: &RangeDescriptor| {
            (
                r.id,
                (
                    r.clone(),
                    LeaderHint {
                        store: StoreId(1),
                        term: 6,
                    },
                ),
            )
        };
        Cluster {
            ranges: plan.ranges.iter().map(led).collect(),
            stores: (1..=3)
                .map(|id| HeartbeatClient::new(StoreId(id), 70))
                .collect(),
            learned: vec![ReportedRoutes::default(); 3],
            leader: DriverLeaderState::default(),
            term: 7,
            state: PlacementState {
                stores: plan.stores.iter().map(record).collect(),
                ..Default::default()
            },
            now_ms: 0,
        }
    }

    fn store_report(&self, store: StoreId) -> Heartbeat {
        let led = self
            .ranges
            .values()
            .filter(|(_, leader)| leader.store == store);
        let report = |(range, leader): &(RangeDescriptor, LeaderHint)| RangeReport {
            range: Some(range.into()),
            leader_store: leader.store.0,
            term: leader.term,
            ..Default::default()
        };
        Heartbeat {
            ranges: led.map(report).collect(),
            supports: ClusterVersion::CURRENT.0,
            ..Heartbeat::default()
        }
    }

    /// Advances the time by 50 ms. Each store whose heartbeat is due sends it. `lost` decides
    /// whether the heartbeat is lost, and then whether the reply is. Returns the number of ranges
    /// reported.
    fn step(&mut self, mut lost: impl FnMut() -> bool) -> usize {
        self.now_ms += 50;
        let mut reports = 0;
        for i in 0..self.stores.len() {
            let store = StoreId(i as u64 + 1);
            if !self.stores[i].due(self.now_ms) {
                continue;
            }
            let store_report = self.store_report(store);
            let (ticket, heartbeat) = self.stores[i].build(self.now_ms, store_report);
            reports += heartbeat.ranges.len();
            if lost() {
                self.stores[i].failed(ticket);
                continue;
            }
            let reply = self
                .leader
                .heartbeat(self.now_ms, self.term, &heartbeat, &self.state);
            if lost() {
                continue;
            }
            let update = self.stores[i].reply(self.now_ms, ticket, &reply).unwrap();
            for route in update.routes {
                self.learned[i].merge(&route.range, route.leader);
            }
            for order in update.orders {
                let PlannedStep::TransferLeader(to) = order.step else {
                    panic!("nothing else is to be done: {order:?}");
                };
                let (range, leader) = self.ranges.get_mut(&order.range).unwrap();
                assert_eq!((range.epoch, leader.store), (order.epoch, store));
                *leader = LeaderHint {
                    store: to,
                    term: leader.term + 1,
                };
                self.stores[i].changed();
                self.stores[to.0 as usize - 1].changed();
            }
        }
        reports
    }

    /// Whether the placement driver and all stores know all routes.
    fn agreed(&self) -> bool {
        let truth: Vec<Route> = self
            .ranges
            .values()
            .map(|(range, leader)| Route {
                range: range.clone(),
                leader: Some(*leader),
            })
            .collect();
        let knows = |routes: &ReportedRoutes| routes.iter().cloned().collect::<Vec<_>>() == truth;
        knows(self.leader.routes()) && self.learned.iter().all(knows)
    }
}

#[test]
fn leaders_spread_and_then_all_is_quiet() {
    let mut cluster = Cluster::new();
    for _ in 0..200 {
        cluster.step(|| false);
    }
    assert!(cluster.agreed());
    let mut led = BTreeMap::new();
    cluster
        .ranges
        .values()
        .for_each(|(_, l)| *led.entry(l.store.0).or_insert(0) += 1);
    assert_eq!(led, BTreeMap::from([(1, 3), (2, 3), (3, 3)]));
    // Nothing changes for ten seconds: heartbeats are sent, but report no ranges.
    let reports: usize = (0..200).map(|_| cluster.step(|| false)).sum();
    assert_eq!(reports, 0);
    assert_eq!(cluster.stores[2].stores().len(), 3);
}

#[test]
fn a_store_that_has_forgotten_leaders_is_told_again_if_it_asks() {
    let mut cluster = Cluster::new();
    let run = |cluster: &mut Cluster, steps| {
        for _ in 0..steps {
            cluster.step(|| false);
        }
        cluster.agreed()
    };
    assert!(run(&mut cluster, 200));
    cluster.learned[1] = ReportedRoutes::default();
    assert!(!run(&mut cluster, 100), "nothing has changed");
    cluster.stores[1].want_routes();
    assert!(run(&mut cluster, 5));
    // Not again at once.
    cluster.learned[1] = ReportedRoutes::default();
    cluster.stores[1].want_routes();
    assert!(!run(&mut cluster, 5));
    assert!(run(&mut cluster, 40));
}

#[test]
fn a_new_placement_leader_is_told_everything_at_once() {
    let mut cluster = Cluster::new();
    for _ in 0..200 {
        cluster.step(|| false);
    }
    cluster.term += 1;
    // One interval to notice the new leader, one gap to report in full, and one interval to learn
    // the other stores' ranges.
    for _ in 0..45 {
        cluster.step(|| false);
    }
    assert!(cluster.agreed());
    assert!(cluster.leader.is_ready(&cluster.state));
    assert_eq!(cluster.leader.term(), 8);
}

#[test]
fn a_change_is_reported_at_once_and_a_small_one_not_at_all() {
    let mut state = HeartbeatClient::new(StoreId(1), 70);
    let acknowledge = |state: &mut HeartbeatClient, now_ms, store_report| {
        let (ticket, heartbeat) = state.build(now_ms, store_report);
        let reply = HeartbeatReply {
            routes_term: 7,
            ..Default::default()
        };
        state.reply(now_ms, ticket, &reply).unwrap();
        (heartbeat.full, heartbeat.ranges.len())
    };
    let store_report = |size_bytes, term| Heartbeat {
        ranges: vec![RangeReport {
            range: Some(rangekv_proto::internal::RangeDescriptor {
                id: 2,
                ..Default::default()
            }),
            leader_store: 1,
            term,
            size_bytes,
            ..Default::default()
        }],
        ..Default::default()
    };
    assert!(state.due(0));
    assert_eq!(acknowledge(&mut state, 0, store_report(0, 6)), (true, 1));
    assert!(!state.due(999) && state.due(1_000));
    assert_eq!(
        acknowledge(&mut state, 1_000, store_report(1 << 20, 6)),
        (false, 0)
    );
    assert_eq!(
        acknowledge(&mut state, 2_000, store_report(3 << 20, 6)),
        (false, 1)
    );
    state.changed();
    assert!(!state.due(2_049) && state.due(2_050));
    assert_eq!(
        acknowledge(&mut state, 2_050, store_report(3 << 20, 7)),
        (false, 1)
    );
    assert!(!state.due(2_100));
    // The store no longer leads the range. Only a full report can show that.
    assert_eq!(
        acknowledge(&mut state, 3_100, Heartbeat::default()),
        (true, 0)
    );
    assert_eq!(
        acknowledge(&mut state, 4_100, Heartbeat::default()),
        (false, 0)
    );
}

#[test]
fn a_slow_store_is_well_only_when_a_reply_to_what_it_said_tells_so() {
    let store_report = || Cluster::new().store_report(StoreId(1));
    let mut store = HeartbeatClient::new(StoreId(1), 70);
    let reply = |slow: Option<Slowness>| HeartbeatReply {
        slow,
        ..HeartbeatReply::default()
    };
    let (first, _) = store.build(0, store_report());
    let (second, heartbeat) = store.build(10, store_report());
    assert_eq!(heartbeat.slow, None);
    let said = Slowness {
        why: "its disk".into(),
        well_for_ms: 1_000,
    };
    store.reply(20, first, &reply(Some(said.clone()))).unwrap();
    // A new placement driver has got the second heartbeat, and knows nothing yet.
    store.reply(30, second, &reply(None)).unwrap();
    assert_eq!(store.slow(), Some(&said));
    let (third, heartbeat) = store.build(40, store_report());
    assert_eq!(heartbeat.slow, Some(said));
    store.reply(50, third, &reply(None)).unwrap();
    assert_eq!(store.slow(), None);
}

#[test]
fn what_was_not_answered_is_reported_again() {
    let mut state = HeartbeatClient::new(StoreId(1), 70);
    let (lost, _) = state.build(0, Heartbeat::default());
    assert!(!state.due(1_999) && state.due(2_000));
    let (ticket, again) = state.build(2_000, Heartbeat::default());
    assert!(again.full);
    state.failed(lost);
    assert!(!state.due(2_500), "the second one is still under way");
    state.failed(ticket);
    assert!(!state.due(2_199) && state.due(2_200));
    let (ticket, _) = state.build(2_200, Heartbeat::default());
    let refusal = HeartbeatReply {
        error: "no".into(),
        routes_term: 9,
        ..Default::default()
    };
    assert_eq!(state.reply(2_200, ticket, &refusal), Err("no".into()));
    assert!(state.build(3_200, Heartbeat::default()).1.full);
}

proptest! {
    #[test]
    fn everyone_agrees_once_the_losses_end(
        losses in prop::collection::vec(any::<bool>(), 0..400),
        elections in prop::collection::vec((0usize..300, 1u64..4, 1u64..10), 0..20),
        takeovers in prop::collection::vec(0usize..300, 0..4),
    ) {
        let mut cluster = Cluster::new();
        let mut losses = losses.into_iter();
        for step in 0..300 {
            for (_, store, range) in elections.iter().filter(|(at, ..)| *at == step) {
                let (_, leader) = cluster.ranges.get_mut(&RangeId(*range)).unwrap();
                *leader = LeaderHint { store: StoreId(*store), term: leader.term + 1 };
            }
            cluster.term += takeovers.iter().filter(|at| **at == step).count() as u64;
            cluster.step(|| losses.next().unwrap_or(false));
        }
        // Enough steps for transfers to be ordered, carried out and reported.
        for _ in 0..2_000 {
            cluster.step(|| false);
        }
        prop_assert!(cluster.agreed());
    }
}

#[test]
fn a_heartbeat_that_was_given_up_leaves_no_stale_report_behind() {
    let (cluster, store) = (Cluster::new(), StoreId(1));
    let mut state = HeartbeatClient::new(store, 70);
    // Returns the ticket, and the number of reported ranges.
    let build = |state: &mut HeartbeatClient, lagging: &[u64]| {
        let mut store_report = cluster.store_report(store);
        store_report.ranges[0].lagging = lagging.to_vec();
        let (ticket, heartbeat) = state.build(0, store_report);
        (ticket, heartbeat.ranges.len())
    };
    let answer = |state: &mut HeartbeatClient, ticket| {
        state.reply(0, ticket, &HeartbeatReply::default()).unwrap();
    };
    let (first, _) = build(&mut state, &[]);
    answer(&mut state, first);

    let (given_up, _) = build(&mut state, &[9]);
    state.failed(given_up);
    for expected in [1, 1, 0] {
        let (ticket, count) = build(&mut state, &[]);
        assert_eq!(count, expected);
        answer(&mut state, ticket);
    }
}
