//! Gathers the facts about ranges and stores, at the placement driver's leader or at any other node, and has them judged.

use super::checks::{DRAIN_STUCK, OVER_MAXMEMORY, SLOW_STORE};
use super::cluster::{ClusterHealthInput, RangeHealthInput, judge};
use super::{HealthFinding, show};
use crate::Node;
use crate::admin::raft_state::known_leader;
use crate::admin::wire::ClusterStatus;
use rangekv_pd::leader::DriverLeaderState;
use rangekv_pd::schedule::drain_status;
use rangekv_pd::state::{StoreRole, StoreState};
use rangekv_pd::view::{ClusterView, RangeView};
use rangekv_proto::internal::PlacementState;
use rangekv_proto::{RangeDescriptor, Route, StoreId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// After a transfer or a split, a range may seem to lack its leader or its followers for so long.
const SETTLED_AFTER_MS: u64 = 3_000;

/// Gives `status` its checks, as the placement driver's leader sees them.
pub(crate) fn judge_as_leader(
    node: &Node,
    (leader, state): (&DriverLeaderState, &PlacementState),
    view: &ClusterView,
    status: &mut ClusterStatus,
) {
    let now_ms = node.world.now_ms();
    let is_recent = |ms: u64| now_ms < ms + SETTLED_AFTER_MS;
    // A new leader has yet to hear of everything.
    let is_new = now_ms < leader.began_ms() + view.config.store_silent_after_ms;
    let is_up = |store: &StoreId| {
        leader.is_live(now_ms, *store, &view.config) || is_new && node.reaches(*store)
    };
    let up = BTreeSet::from_iter(view.stores.iter().map(|it| it.id).filter(is_up));
    let of_range = |range: &RangeView| {
        let reported = leader.range(range.range.id);
        let is_changing = reported.is_some_and(|it| is_recent(it.unled_ms));
        let lag_began_ms = reported.and_then(|it| it.lagging_since_ms);
        let lags = lag_began_ms.is_some_and(|ms| !is_recent(ms));
        RangeHealthInput {
            descriptor: range.range.clone(),
            is_led: range.leader.is_some_and(|it| up.contains(&it)) || is_changing || is_new,
            lagging: range.lagging.iter().copied().filter(|_| lags).collect(),
            target: view.target(range),
        }
    };
    let mut ranges = Vec::from_iter(view.ranges.iter().map(of_range));
    // No store reports a range without a leader, so a later term has a gap in its place. The router may remember the range.
    let is_splitting = |left: &RangeDescriptor| {
        let reported = leader.range(left.id);
        reported.is_some_and(|it| is_recent(it.reshaped_ms))
    };
    let mut gaps = gaps(&ranges, status);
    gaps.retain(|gap| !is_new && !gap.left.is_some_and(is_splitting));
    let is_missing = |it: &Arc<Route>| gaps.iter().any(|gap| gap.holds(&it.range.start));
    let missing = Vec::from_iter(node.client.routes().into_iter().filter(is_missing));
    let has_gap = !gaps.is_empty() && missing.is_empty();
    ranges.extend(missing.iter().map(|route| unreported(route, false)));
    ranges.sort_by(|a, b| a.descriptor.start.cmp(&b.descriptor.start));
    let facts = ClusterHealthInput {
        viewer: None,
        up,
        ranges,
        has_gap,
        time_ms: node.time_ms(),
    };
    let mut found = judge(status, &facts);
    for (record, info) in state.stores.iter().zip(&status.stores) {
        let store = StoreId(info.id);
        if let Some(slow) = leader.slowness(store).filter(|_| facts.up.contains(&store)) {
            let text = format!("it is slow, so it leads no data: {}", slow.why);
            found.push(SLOW_STORE.of_store(info.id, text));
        }
        if StoreState::of(record) != StoreState::Up && info.replicas > 0 {
            let obstacle = drain_status::obstacle(view, store);
            found.extend(obstacle.map(|text| DRAIN_STUCK.of_store(info.id, text)));
        }
    }
    replace_reports(status, found);
    add_last_incident(node, status);
}

fn add_last_incident(node: &Node, status: &mut ClusterStatus) {
    let history = node.health.recorder.history.lock();
    let own = || history.last_incident(node.time_ms(), &status.checks);
    status.last_incident = status.last_incident.take().or_else(own);
}

/// Adds the findings of the node that is asked. If no leader has judged `status`, the
/// node does so by its own links and replicas.
pub(crate) fn complete(node: &Node, status: &mut ClusterStatus) {
    if status.health.is_none() {
        let found = judge(status, &own_view(node, status));
        replace_reports(status, found);
    }
    let mut found = node.health.findings();
    let problems = node.eviction.problems().into_iter();
    found.extend(problems.map(|it| OVER_MAXMEMORY.of_cluster(it)));
    show(status, found);
    add_last_incident(node, status);
    if let Some(own) = status
        .stores
        .iter_mut()
        .find(|it| it.id == node.identity.store)
    {
        own.resources = own.resources.take().or_else(|| node.health.resources());
    }
}

fn own_view(node: &Node, status: &ClusterStatus) -> ClusterHealthInput {
    let stores = status.present_stores().map(|it| StoreId(it.id));
    let up = BTreeSet::from_iter(stores.filter(|it| node.reaches(*it)));
    let of_route = |cached: Arc<Route>| {
        // A replica knows that it has lost its leader. The router only learns that by a request.
        let leader = known_leader(node, cached.range.id);
        unreported(&cached, leader.is_some_and(|it| up.contains(&it.store)))
    };
    let ranges = Vec::from_iter(node.client.routes().into_iter().map(of_route));
    ClusterHealthInput {
        viewer: Some(node.identity.name.clone()),
        has_gap: !gaps(&ranges, status).is_empty(),
        up,
        ranges,
        time_ms: node.time_ms(),
    }
}

fn unreported(route: &Route, is_led: bool) -> RangeHealthInput {
    RangeHealthInput {
        descriptor: route.range.clone(),
        is_led,
        lagging: BTreeSet::new(),
        target: 0,
    }
}

/// The stores' reports are among the `findings`.
fn replace_reports(status: &mut ClusterStatus, findings: Vec<HealthFinding>) {
    for store in &mut status.stores {
        store.failed_checks.clear();
    }
    show(status, findings);
}

/// Keys that lie in no known range, between two ranges. `None` = the keyspace begins or ends there.
struct KeyspaceGap<'a> {
    left: Option<&'a RangeDescriptor>,
    right: Option<&'a RangeDescriptor>,
}

impl KeyspaceGap<'_> {
    fn holds(&self, key: &[u8]) -> bool {
        self.left.is_none_or(|it| it.end[..] <= *key)
            && self.right.is_none_or(|it| *key < it.start[..])
    }
}

/// The gaps between `ranges`, which are in key order. Placement nodes have no data ranges until the first store joins.
fn gaps<'a>(ranges: &'a [RangeHealthInput], status: &ClusterStatus) -> Vec<KeyspaceGap<'a>> {
    let mut roles = status.stores.iter().map(|it| &it.role);
    if roles.all(|role| role == StoreRole::Placement.name()) {
        return Vec::new();
    }
    let all = || ranges.iter().map(|it| Some(&it.descriptor));
    let pairs = [None].into_iter().chain(all()).zip(all().chain([None]));
    let is_open = |gap: &KeyspaceGap<'_>| match (gap.left, gap.right) {
        (Some(left), Some(right)) => !left.end.is_empty() && left.end < right.start,
        (Some(last), None) => !last.end.is_empty(),
        (None, Some(first)) => !first.start.is_empty(),
        (None, None) => true,
    };
    let all = pairs.map(|(left, right)| KeyspaceGap { left, right });
    all.filter(is_open).collect()
}
