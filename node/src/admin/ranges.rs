//! Splits and merges of ranges, and transfers of their leadership, that people and programs order.
//!
//! The placement driver's leader takes each on as an operator, as it does with what its own schedulers want,
//! and the range's leader carries it out ([`crate::placement::orders`]). A call lasts until the range is
//! seen to be as ordered. So a split or a transfer that is done already is answered as done, and one that is
//! ordered again while it is under way is not begun twice.
//!
//! While the placement driver has no leader, merges and transfers are still carried out ([`super::direct_orders`]).

use super::failure::AdminError::{self, Invalid, NotFound, Refused, Unavailable, Unknown};
use super::forward::{NotPdLeader, inspect};
use super::overview::{range_info, route_of};
use super::raft_state::known_leader;
use super::stores::store_name;
use super::wire::{CtlCommand, LeaderTransferSummary, RangeInfo, SplitSummary};
use super::{CALL_TIME_MAX, ClusterAdmin, direct_orders};
use crate::Node;
use crate::client::RouteTarget;
use ManualOperator::{Merge, Split, TransferLeader};
use RangeOrderStatus::{Later, Met, Order};
use bytes::Bytes;
use rangekv_model_redis::layout::keys;
use rangekv_pd::leader::{DriverLeaderState, STOPPED_BY_HAND};
use rangekv_pd::operator::{
    ManualOperator, Operator, OperatorGoal, OperatorId, OperatorState, SchedulerKind,
};
use rangekv_proto::hex::hex;
use rangekv_proto::internal::PlacementState;
use rangekv_proto::{LeaderHint, PLACEMENT_RANGE, RangeDescriptor, RangeId, Route, StoreId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A merge may take a transfer first, and each step waits for a heartbeat.
const MERGE_TIME_MAX: Duration = Duration::from_secs(8);

/// Where a cut is made if it is asked for at `key`: the records of one user key stay together.
pub fn cut_at(key: &[u8]) -> Vec<u8> {
    keys::user_key_prefix(key).unwrap_or(key).to_vec()
}

impl ClusterAdmin<'_> {
    /// The key that `ctl` means, if the cluster has its database. The `ctl` of release 0.2.0 names databases 1 to 15 by interleaved keys.
    pub(super) fn in_layout(self, mut key: Bytes) -> Result<Bytes, AdminError> {
        if keys::is_interleaved(&key) {
            let header = keys::Database::new(key[3]).header(keys::slot_at(&key));
            key = [&header[..], &key[header.len()..]].concat().into();
        }
        let last = self.node.layout().last();
        match keys::slot_and_database(&key).filter(|_| !self.passed_on) {
            Some((_, db)) if db.number > last => Err(Invalid(format!(
                "there is no database {db}: expected 0 to {last}"
            ))),
            _ => Ok(key),
        }
    }

    /// Cuts the range that holds `key` in two before it; `range`, if given, must be that range.
    pub async fn split(
        self,
        range: Option<RangeId>,
        key: &[u8],
    ) -> Result<SplitSummary, AdminError> {
        let key = &Bytes::from(cut_at(key));
        let command = CtlCommand::RangeSplit {
            range: range.map(|range| range.0),
            key: hex(key),
        };
        let status =
            |leader: &DriverLeaderState, state: &PlacementState| split(leader, state, range, key);
        let here = || see_to(self.node, CALL_TIME_MAX, &status);
        let done: SplitSummary = self.of_leader(command, here).await?;
        self.learn([&done.left, &done.right]);
        Ok(done)
    }

    /// Merges a range with its right neighbour, which must lie on the same stores; the range as it is then.
    pub async fn merge(self, left: RangeId) -> Result<RangeInfo, AdminError> {
        let command = CtlCommand::RangeMerge { range: left.0 };
        // Which ranges are meant is decided once: after a merge, the range has another neighbour.
        let meant = direct_orders::neighbours(self.node, left);
        let merged = match self.of_leader(command, || merge(self.node, left)).await {
            Err(Unavailable(why)) if !self.passed_on => {
                tracing::info!(%left, why, "merging without the placement driver");
                let (left, right) = meant?;
                let merged = direct_orders::merge(self.node, &left, &right).await?;
                let leader = known_leader(self.node, left.id);
                range_info(&merged, leader, |_| false)
            }
            answer => answer?,
        };
        self.learn([&merged]);
        Ok(merged)
    }

    /// Makes `store` the leader of `range`.
    pub async fn transfer_leader(
        self,
        range: RangeId,
        store: StoreId,
    ) -> Result<LeaderTransferSummary, AdminError> {
        let command = CtlCommand::RangeTransferLeader {
            range: range.0,
            store: store_name(self.node, store),
        };
        let status = |leader: &DriverLeaderState, state: &PlacementState| {
            let name = store_name(self.node, store);
            transfer(leader, state, range, (store, &name[..]))
        };
        let here = || see_to(self.node, CALL_TIME_MAX, &status);
        let done = match self.of_leader(command, here).await {
            Err(Unavailable(why)) if !self.passed_on => {
                tracing::info!(%range, why, "transferring a leader without the placement driver");
                LeaderTransferSummary {
                    range: range.0,
                    leader: store.0,
                    term: direct_orders::transfer_leader(self.node, range, store).await?,
                }
            }
            answer => answer?,
        };
        // So that what comes here next goes to the new leader at once.
        if let Some(route) = self.node.client.route(RouteTarget::Range(range)) {
            let term = done.term;
            let leader = Some(LeaderHint { store, term });
            let range = route.range.clone();
            self.node.cache.apply_routes([Route { range, leader }]);
        }
        Ok(done)
    }

    /// Has this store's next requests go by the new bounds. The other stores hear of them with their next
    /// heartbeats.
    fn learn<const N: usize>(self, ranges: [&RangeInfo; N]) {
        let routes = ranges.into_iter().filter_map(route_of);
        self.node.cache.apply_routes(routes);
    }
}

/// The status of an order, as the placement driver's leader sees it.
enum RangeOrderStatus<T> {
    /// The range is as ordered.
    Met(T),
    /// The placement driver is to do this.
    Order(ManualOperator),
    /// Something must pass first; the failure if it does not pass in time.
    Later(AdminError),
}

/// Has the placement driver, whose leader this store is, do what `status` says, and waits until that is met.
async fn see_to<T>(
    node: &Node,
    time_budget: Duration,
    status: impl Fn(&DriverLeaderState, &PlacementState) -> Result<RangeOrderStatus<T>, AdminError>,
) -> Result<T, NotPdLeader> {
    let until = node.world.uptime() + time_budget;
    let mut begun: Option<OperatorId> = None;
    loop {
        let changed = node.placement.changed(until);
        let seen = inspect(node, |leader, state| {
            let wanted = match status(leader, state)? {
                Order(wanted) => wanted,
                other => return Ok(other),
            };
            begun = begun.or_else(|| under_way(leader, &wanted));
            let later = match begun {
                Some(id) => match follow(leader, id, &wanted)? {
                    Some(what) => Unknown(what),
                    None => {
                        begun = None;
                        Refused("something more urgent comes first".into())
                    }
                },
                None => match in_the_way(leader, &wanted) {
                    Some(busy) => Refused(busy.under_way()),
                    None => {
                        let id = leader.submit(node.world.now_ms(), state, wanted);
                        begun = Some(id.map_err(Refused)?);
                        Unknown("it is ordered".into())
                    }
                },
            };
            Ok(Later(later))
        });
        match seen.await? {
            Met(done) => return Ok(done),
            Later(failure) if node.world.uptime() >= until => return Err(failure.into()),
            _ => _ = changed.await,
        }
    }
}

/// The operator that does what is `wanted` already, because somebody has ordered the same before.
fn under_way(leader: &DriverLeaderState, wanted: &ManualOperator) -> Option<OperatorId> {
    let mut operators = leader
        .operators()
        .filter(|o| o.scheduler == SchedulerKind::Manual);
    let same = operators.find(|o| match (wanted, &o.goal) {
        (Split { range, key }, OperatorGoal::Split(at)) => o.range == *range && at == key,
        (TransferLeader { range, to }, OperatorGoal::Lead(store)) => {
            o.range == *range && store == to
        }
        (Merge { left, right }, _) => {
            leader.merging() == Some((*left, *right)) && [left, right].contains(&&o.range)
        }
        _ => false,
    });
    same.map(|o| o.id)
}

/// The operator because of which the placement driver can't take on `wanted` now: another one of a person, or,
/// for a merge, any of the two ranges.
fn in_the_way<'a>(leader: &'a DriverLeaderState, wanted: &ManualOperator) -> Option<&'a Operator> {
    match wanted {
        Merge { left, right } => {
            let mut operators = leader.operators();
            operators.find(|o| o.range == *left || o.range == *right)
        }
        _ => leader.manual_operator(wanted.range()),
    }
}

/// What an operator waits for; `None` if it yielded to another one, and is to be ordered again. An error if
/// it failed, or a person stopped it.
///
/// A merge takes several operators. The placement driver begins the next one by itself, also if one has failed.
fn follow(
    leader: &DriverLeaderState,
    id: OperatorId,
    wanted: &ManualOperator,
) -> Result<Option<String>, AdminError> {
    let mut all = leader.operators().chain(leader.history());
    let Some(operator) = all.find(|o| o.id == id) else {
        return Ok(None);
    };
    let continues = match wanted {
        Merge { left, right } => leader.merging() == Some((*left, *right)),
        _ => false,
    };
    let ended = |why: &str| format!("operator {id} ({}) ended: {why}", operator.goal);
    match &operator.progress {
        OperatorState::Running(_) => Ok(Some(format!("it goes on: {}", operator.waits_for()))),
        OperatorState::Done if continues => {
            Ok(Some("it goes on: its next step has not begun".into()))
        }
        OperatorState::Done => Ok(Some("it is done, but not reported yet".into())),
        OperatorState::Failed(why)
        | OperatorState::TimedOut(why)
        | OperatorState::Cancelled(why)
            if continues =>
        {
            Ok(Some(format!("it is tried again: {why}")))
        }
        OperatorState::Cancelled(_) => Ok(None),
        OperatorState::StoppedByHand => Err(Refused(ended(STOPPED_BY_HAND))),
        OperatorState::Failed(why) | OperatorState::TimedOut(why) => Err(Refused(ended(why))),
    }
}

/// The two ranges that meet at `key`, or what makes them.
fn split(
    leader: &DriverLeaderState,
    state: &PlacementState,
    range: Option<RangeId>,
    key: &Bytes,
) -> Result<RangeOrderStatus<SplitSummary>, AdminError> {
    let unknown = || Unavailable("the range that holds the key is not known".into());
    let routes: Vec<&Route> = leader.routes().iter().collect();
    let Some(at) = routes.iter().position(|r| r.range.contains(key)) else {
        return Ok(Later(unknown()));
    };
    let holder = &routes[at].range;
    if holder.start == *key && at > 0 {
        let left = routes[at - 1];
        if left.range.end == *key && range.is_none_or(|asked| asked == left.range.id) {
            return Ok(Met(SplitSummary {
                left: info(left),
                right: info(routes[at]),
            }));
        }
    }
    if !leader.is_ready(state) {
        return Ok(Later(unknown()));
    }
    if let Some(asked) = range.filter(|asked| *asked != holder.id) {
        return Err(Invalid(format!(
            "the key lies in range {}, not in range {asked}",
            holder.id
        )));
    }
    let (range, key) = (holder.id, key.clone());
    Ok(unless_joint(holder, Split { range, key }))
}

/// `store` as the leader of `range`, or what makes it so.
fn transfer(
    leader: &DriverLeaderState,
    state: &PlacementState,
    range: RangeId,
    (store, name): (StoreId, &str),
) -> Result<RangeOrderStatus<LeaderTransferSummary>, AdminError> {
    check_ready(leader, state)?;
    let route = reported(leader, range)?;
    if route.range.replica_on(store).is_none() {
        return Err(Refused(format!(
            "store {name} has no replica of range {range}"
        )));
    }
    let is_led = leader.range(range).is_some_and(|status| status.led);
    match route.leader {
        Some(hint) if is_led && hint.store == store => Ok(Met(LeaderTransferSummary {
            range: range.0,
            leader: store.0,
            term: hint.term,
        })),
        _ => Ok(unless_joint(
            &route.range,
            TransferLeader { range, to: store },
        )),
    }
}

async fn merge(node: &Node, left: RangeId) -> Result<RangeInfo, NotPdLeader> {
    let find = |leader: &mut DriverLeaderState, state: &PlacementState| {
        check_ready(leader, state)?;
        let left = &reported(leader, left)?.range;
        let right = leader.routes().lookup(&left.end);
        let right = right_neighbour(left, right.map(|route| &route.range))?;
        if left.id == PLACEMENT_RANGE {
            return Err(Refused("range 1 is never merged".into()));
        }
        check_same_stores(left, right)?;
        Ok(right.clone())
    };
    let right = inspect(node, find).await?;
    let status = |leader: &DriverLeaderState, _: &PlacementState| {
        let route = reported(leader, left)?;
        let absorbed = leader.routes().get(right.id).is_none();
        if absorbed && route.range.end == right.end {
            return Ok(Met(info(route)));
        }
        let right = right.id;
        let wanted = Merge { left, right };
        Ok(unless_joint(&route.range, wanted))
    };
    match see_to(node, MERGE_TIME_MAX, status).await {
        // Ordered once more, it would merge the range with its next neighbour.
        Err(NotPdLeader::Leads(why)) => Err(Unknown(format!(
            "the placement driver's leader has moved, and the ranges may have been merged: {why}"
        ))
        .into()),
        seen => seen,
    }
}

/// The route of `range`. A leader is ready when a majority of the stores has reported, and another store may lead the
/// range. So there is no such range only if the known ones leave no gap.
pub(super) fn reported(leader: &DriverLeaderState, range: RangeId) -> Result<&Route, AdminError> {
    let routes = leader.routes();
    routes.get(range).ok_or_else(|| {
        if routes.cover_all_keys() {
            return no_range(range);
        }
        Unavailable(format!(
            "the placement driver's leader has not heard of range {range} yet"
        ))
    })
}

/// `next`, if it begins where `left` ends.
pub(super) fn right_neighbour<'a>(
    left: &RangeDescriptor,
    next: Option<&'a RangeDescriptor>,
) -> Result<&'a RangeDescriptor, AdminError> {
    let id = left.id;
    if left.end.is_empty() {
        let why = format!("range {id} ends where the keyspace ends");
        return Err(Invalid(why));
    }
    let unknown = || format!("the right neighbour of range {id} is not known yet");
    next.filter(|next| next.start == left.end)
        .ok_or_else(|| Unavailable(unknown()))
}

/// A leader that has just taken over does not know all ranges yet.
fn check_ready(leader: &DriverLeaderState, state: &PlacementState) -> Result<(), AdminError> {
    if leader.is_ready(state) {
        return Ok(());
    }
    Err(Unavailable(
        "the placement driver's leader has not heard of all ranges yet".into(),
    ))
}

fn unless_joint<T>(range: &RangeDescriptor, wanted: ManualOperator) -> RangeOrderStatus<T> {
    if range.is_joint() {
        let why = format!("a membership change of range {} is half done", range.id);
        return Later(Refused(why));
    }
    Order(wanted)
}

/// Ranges merge where they are.
pub(super) fn check_same_stores(
    left: &RangeDescriptor,
    right: &RangeDescriptor,
) -> Result<(), AdminError> {
    let stores = |range: &RangeDescriptor| -> BTreeSet<StoreId> {
        range.replicas.iter().map(|replica| replica.store).collect()
    };
    if stores(left) == stores(right) {
        return Ok(());
    }
    Err(Refused(format!(
        "ranges {} and {} lie on different stores; move replicas until they lie on the same",
        left.id, right.id
    )))
}

fn info(route: &Route) -> RangeInfo {
    range_info(&route.range, route.leader, |_| false)
}

/// The route of `range`, as this store has last heard of it.
pub fn known_route(node: &Node, range: RangeId) -> Result<Arc<Route>, AdminError> {
    let route = node.client.route(RouteTarget::Range(range));
    route.ok_or_else(|| no_range(range))
}

/// A range that this store has not heard of may be one that was split off a moment ago.
pub fn no_range(range: RangeId) -> AdminError {
    NotFound(format!(
        "there is no range {range}; `rangekv ctl range list` lists them"
    ))
}

#[cfg(test)]
pub(super) mod tests;
