//! A store's end of the heartbeat: what to report and when, and what the replies say.
//!
//! The owner calls [`due`](HeartbeatClient::due) as often as it likes, sends the heartbeat from
//! [`build`](HeartbeatClient::build) to the leader of range 1, and passes the outcome to
//! [`reply`](HeartbeatClient::reply) or [`failed`](HeartbeatClient::failed).
//!
//! - A range is reported if it has changed since the last report that was *answered*. So the next
//!   heartbeat makes up for a lost one.
//! - An unanswered heartbeat may have arrived, and may even be taken in after the next one. So its ranges are reported
//!   until two heartbeats in a row are answered.
//! - All ranges are reported to a new leader of the placement driver, which starts without any
//!   state. They are also reported when the store no longer leads a range, because only a full
//!   report shows that.
//! - Changes of leader or descriptor don't wait for the heartbeat interval: the owner calls
//!   [`changed`](HeartbeatClient::changed). Changes of load and size do wait.

use crate::config::Config;
use crate::operator::{OperatorId, StepCommand};
use rangekv_proto::internal::{
    Heartbeat, HeartbeatReply, OrderOutcome, RangeReport, ReplicaReport, Slowness, StoreRecord,
};
use rangekv_proto::{ClusterVersion, Route, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// Minimum time between two heartbeats, however much changes.
pub const GAP_MS: u64 = 50;
/// Time after a failed heartbeat until the next one.
pub const RETRY_MS: u64 = 200;
/// Time after which a heartbeat without a reply counts as lost.
pub const LOST_MS: u64 = 2_000;
/// Maximum time between full reports. They repair errors that the rules above don't cover.
pub const FULL_MS: u64 = 60_000;

/// The contents of a reply.
#[derive(Clone, Default, Debug, PartialEq, Eq)]
pub struct HeartbeatUpdate {
    /// Routes that may have changed, for the router's cache. They carry epochs and terms, so the cache can merge them
    /// whoever sent them.
    pub routes: Vec<Route>,
    /// Orders for this store to carry out. The outcome of each is passed to
    /// [`outcome`](HeartbeatClient::outcome).
    pub orders: Vec<StepCommand>,
    /// Replicas on this store that are no longer members of their range. They must be removed.
    pub gone: Vec<ReplicaReport>,
    /// The cluster's version, as far as the sender of the reply knows.
    pub cluster_version: ClusterVersion,
    /// The version for which the store should seal its data directory.
    pub seal: ClusterVersion,
    /// How many voters on this store lag behind their leaders.
    pub behind: LaggingVoters,
}

/// Voters on a store that lag behind their leaders.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub enum LaggingVoters {
    /// The placement driver has yet to hear of all ranges.
    #[default]
    Unknown,
    /// So many; 0 = the store has caught up.
    Voters(u64),
}

/// The state of one store's heartbeats.
#[derive(Debug, Default)]
pub struct HeartbeatClient {
    store: StoreId,
    incarnation: u64,
    /// By range: the last report that the placement driver's leader of `placement_term` has
    /// acknowledged.
    acknowledged: BTreeMap<u64, RangeReport>,
    /// The ranges of which it may have another report than that.
    unacknowledged: BTreeSet<u64>,
    placement_term: u64,
    routes_seen: u64,
    /// See [`want_routes`](Self::want_routes).
    routes_wanted: bool,
    /// All routes are not asked for again before this time.
    all_routes_at_ms: u64,
    sent: Option<PendingHeartbeat>,
    sent_ms: Option<u64>,
    full_ms: Option<u64>,
    urgent: bool,
    failed: bool,
    full_wanted: bool,
    ticket: u64,
    outcomes: Vec<OrderOutcome>,
    stores: Vec<StoreRecord>,
    catalog_version: u64,
    config: Config,
    slow: Option<Slowness>,
}

/// A heartbeat that waits for its reply.
#[derive(Debug)]
struct PendingHeartbeat {
    ticket: u64,
    at_ms: u64,
    full: bool,
    ranges: BTreeMap<u64, RangeReport>,
    /// The heartbeat before it was given up.
    follows_unanswered: bool,
    /// It said that the store counts as slow.
    slow: bool,
}

impl HeartbeatClient {
    /// Creates the state of a store that has not reported yet.
    pub fn new(store: StoreId, incarnation: u64) -> Self {
        HeartbeatClient {
            store,
            incarnation,
            full_wanted: true,
            ..HeartbeatClient::default()
        }
    }

    /// Call this when the store becomes leader of a range, stops being leader, or applies a change
    /// of a descriptor.
    pub fn changed(&mut self) {
        self.urgent = true;
    }

    /// Call this when a gateway misses a route or a leader. Gateways forget a leader that does not answer, and the placement
    /// driver tells only of changes. So a heartbeat asks for all routes again, at most once in each interval.
    pub fn want_routes(&mut self) {
        self.urgent = true;
        self.routes_wanted = true;
    }

    /// Reports the outcome of an order. An empty `error` means that it was carried out.
    pub fn outcome(&mut self, operator: OperatorId, error: String) {
        self.urgent = true;
        self.outcomes.push(OrderOutcome {
            operator: operator.0,
            error,
        });
    }

    /// Whether a heartbeat should be sent now.
    pub fn due(&self, now_ms: u64) -> bool {
        now_ms >= self.due_ms()
    }

    /// When the next heartbeat is due, unless something changes.
    pub fn due_ms(&self) -> u64 {
        let lost_ms = self.sent.as_ref().map_or(0, |it| it.at_ms + LOST_MS);
        let wait = match (self.failed, self.urgent || self.full_wanted) {
            (true, _) => RETRY_MS,
            (false, true) => GAP_MS,
            (false, false) => self.config.heartbeat_interval_ms,
        };
        let wait = wait.min(self.config.heartbeat_interval_ms);
        lost_ms.max(self.sent_ms.map_or(0, |sent_ms| sent_ms + wait))
    }

    /// Builds the next heartbeat of the store's `report` about itself. In that, `ranges` has every range that the store leads, and
    /// `replicas` all its other replicas. The ticket identifies the heartbeat when the outcome is reported.
    pub fn build(&mut self, now_ms: u64, report: Heartbeat) -> (u64, Heartbeat) {
        let with_id = |r: RangeReport| Some((r.range.as_ref()?.id, r));
        let led = BTreeMap::from_iter(report.ranges.into_iter().filter_map(with_id));
        let mut reported = self.acknowledged.keys().chain(&self.unacknowledged);
        let is_old = |last_ms| now_ms.saturating_sub(last_ms) >= FULL_MS;
        let full = self.full_wanted
            || self.full_ms.is_none_or(is_old)
            || reported.any(|id| !led.contains_key(id));
        let has_changed = |id: &u64, report: &RangeReport| {
            let known = self.acknowledged.get(id);
            self.unacknowledged.contains(id) || known.is_none_or(|known| differs(known, report))
        };
        let ranges: BTreeMap<u64, RangeReport> = led
            .into_iter()
            .filter(|(id, report)| full || has_changed(id, report))
            .collect();
        self.unacknowledged.extend(ranges.keys());
        let wants_all = self.routes_wanted && now_ms >= self.all_routes_at_ms;
        if wants_all {
            self.routes_wanted = false;
            self.all_routes_at_ms = now_ms + self.config.heartbeat_interval_ms;
        }
        let heartbeat = Heartbeat {
            store: self.store.0,
            incarnation: self.incarnation,
            ranges: ranges.values().cloned().collect(),
            routes_term: self.placement_term,
            routes_seen: if wants_all { 0 } else { self.routes_seen },
            full,
            replicas: if full { report.replicas } else { Vec::new() },
            // If these outcomes are lost, the placement driver repeats its orders after a while.
            outcomes: std::mem::take(&mut self.outcomes),
            slow: self.slow.clone(),
            ..report
        };
        let follows_unanswered = self.failed || self.sent.is_some();
        self.ticket += 1;
        self.urgent = false;
        self.failed = false;
        self.sent_ms = Some(now_ms);
        self.sent = Some(PendingHeartbeat {
            ticket: self.ticket,
            at_ms: now_ms,
            full,
            ranges,
            follows_unanswered,
            slow: self.slow.is_some(),
        });
        (self.ticket, heartbeat)
    }

    /// Processes the reply to heartbeat `ticket`, even if it comes late. An error comes from the
    /// placement driver: the registry doesn't, or no longer, accept this store under its id.
    pub fn reply(
        &mut self,
        now_ms: u64,
        ticket: u64,
        reply: &HeartbeatReply,
    ) -> Result<HeartbeatUpdate, String> {
        let sent = self.sent.take_if(|sent| sent.ticket == ticket);
        if !reply.error.is_empty() {
            return Err(reply.error.clone());
        }
        if reply.routes_term >= self.placement_term {
            // A new placement driver doesn't know the finding until a heartbeat has brought it.
            if reply.slow.is_some() || sent.as_ref().is_some_and(|sent| sent.slow) {
                self.slow = reply.slow.clone();
            }
            self.acknowledge(now_ms, sent, reply);
            self.stores = reply.stores.clone();
            self.catalog_version = self.catalog_version.max(reply.catalog_version);
            self.config = Config::from_pairs(&reply.config);
        }
        // Skip orders that this version doesn't know. The placement driver sends them again.
        let orders = reply.orders.iter().flat_map(StepCommand::try_from);
        Ok(HeartbeatUpdate {
            routes: reply.routes.iter().flat_map(Route::try_from).collect(),
            orders: orders.filter(|o| self.is_current(o)).collect(),
            gone: reply.gone.clone(),
            cluster_version: ClusterVersion(reply.cluster_version),
            seal: ClusterVersion(reply.seal),
            behind: match (reply.catching_up, reply.voters_behind) {
                (true, 0) => LaggingVoters::Unknown,
                (_, count) => LaggingVoters::Voters(count),
            },
        })
    }

    /// Heartbeat `ticket` was not delivered, or reached a store that doesn't lead range 1.
    pub fn failed(&mut self, ticket: u64) {
        if self.sent.take_if(|sent| sent.ticket == ticket).is_some() {
            self.failed = true;
        }
    }

    /// All registered stores with their addresses; empty before the first reply.
    pub fn stores(&self) -> &[StoreRecord] {
        &self.stores
    }

    /// The newest known catalog version.
    pub fn catalog_version(&self) -> u64 {
        self.catalog_version
    }

    /// Why this store leads no data, if the placement driver finds it much slower than the others.
    pub fn slow(&self) -> Option<&Slowness> {
        self.slow.as_ref()
    }

    /// The current configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    fn acknowledge(&mut self, now_ms: u64, sent: Option<PendingHeartbeat>, reply: &HeartbeatReply) {
        if reply.routes_term > self.placement_term {
            self.placement_term = reply.routes_term;
            self.routes_seen = 0;
            self.acknowledged.clear();
            self.full_wanted = true;
        }
        // A late reply holds all changes after the `routes_seen` of its heartbeat, and that was no
        // higher than it is now. So no change is skipped.
        self.routes_seen = self.routes_seen.max(reply.routes_seq);
        let Some(sent) = sent else {
            return;
        };
        if !sent.follows_unanswered {
            self.unacknowledged.clear();
        }
        if sent.full {
            self.full_wanted = false;
            self.full_ms = Some(now_ms);
            self.acknowledged = sent.ranges;
        } else if !self.full_wanted {
            self.acknowledged.extend(sent.ranges);
        }
    }

    /// Whether `order` is based on what this store last reported.
    fn is_current(&self, order: &StepCommand) -> bool {
        let report = self.acknowledged.get(&order.range.0);
        report.and_then(|r| r.range.as_ref()).is_some_and(|range| {
            (range.conf_version, range.version) == (order.epoch.conf_version, order.epoch.version)
        })
    }
}

/// Whether a range should be reported: after any change, except small changes of size, load or
/// number of keys.
fn differs(known: &RangeReport, now: &RangeReport) -> bool {
    let moved = |a: u64, b: u64, least: u64| a.abs_diff(b) > least.max(a / 8);
    let missed = |report: &RangeReport| report.missed.iter().map(|missed| missed.entries).sum();
    known.range != now.range
        || known.leader_store != now.leader_store
        || known.term != now.term
        || known.lagging != now.lagging
        || known.is_burden != now.is_burden
        // Any key that divides the load will do. A different one need not be reported.
        || known.load_key.is_empty() != now.load_key.is_empty()
        || known.size_bytes.abs_diff(now.size_bytes) > (known.size_bytes / 8).clamp(1 << 20, 64 << 20)
        || moved(missed(known), missed(now), 16)
        || moved(known.keys, now.keys, 1_000)
        || moved(known.reads, now.reads, 10)
        || moved(known.writes, now.writes, 10)
        || moved(known.divided_percent, now.divided_percent, 0)
        // Few ranges have such requests, and the rates that matter are low.
        || known.transactions != now.transactions
}

#[cfg(test)]
mod tests;
