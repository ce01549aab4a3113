//! This store's heartbeats to the placement driver.
//!
//! The `pd` crate decides when to report, and what ([`HeartbeatClient`]). This module gathers the metrics,
//! sends them, and passes the answers on: routes go to the router's cache, addresses to the book, and orders
//! to [`orders`](super::orders).

use crate::Node;
use crate::client::Client;
use crate::health::HealthFinding;
use crate::identity::address_book::{AddressBook, AddressBookEntry};
use crate::identity::atomic_file::DurableFileError;
use crate::identity::{DataDirVersions, Identity, witness};
use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use prost::Message;
use rangekv_model_dynamo::DynamoModel;
use rangekv_model_redis::RedisModel;
use rangekv_pd::heartbeat::{GAP_MS, HeartbeatClient, HeartbeatUpdate, LaggingVoters};
use rangekv_pd::operator::{PlannedStep, StepCommand};
use rangekv_pd::schedule::split_ranges::{BURDEN_QPS_MIN, is_burden};
use rangekv_pd::state::StoreState;
use rangekv_proto::internal::{
    Heartbeat, HeartbeatReply, Missed, RangeReport, ReplicaReport, StoreRecord,
};
use rangekv_proto::{
    Epoch, PeerCall, RangeDescriptor, RangeId, ReplicaId, Route, StoreId, TraceMark,
};
use rangekv_store::event::Event;
use rangekv_store::measure::meter::LoadMeter;
use rangekv_store::meta::spans;
use rangekv_store::wire::{self, EnvelopePayload, RaftEnvelope};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// Sizes are asked of the engine this often.
const SIZES_EVERY_MS: u64 = 10_000;
/// A stuck store waits so long for the sizes of its ranges, and then reports without them.
const MEASURE_MAX: Duration = Duration::from_secs(1);
/// The other stores are asked this often how long the way to them is.
const TRIPS_EVERY: Duration = Duration::from_millis(250);

/// The state of this store's heartbeats to the placement driver.
pub struct HeartbeatSender {
    /// How heartbeats go. Their answers are read while the worker is busy, for instance with a snapshot. Without
    /// answers this store would look for another placement driver, and the present one would not hear of it.
    pub reports: Client,
    /// The protocol's state.
    pub state: Mutex<HeartbeatClient>,
    /// What this store and the placement driver know of each other.
    pub membership_state: MembershipState,
    /// Why the placement driver has last rejected this store.
    rejected: watch::Sender<String>,
    pub trigger: Arc<HeartbeatTrigger>,
}

/// Wakes the task that sends heartbeats. It exists before the node, and never blocks.
#[derive(Default)]
pub struct HeartbeatTrigger {
    wake: Notify,
    has_missed_route: AtomicBool,
    /// It is taken before the store is measured, so a later change gets a heartbeat of its own.
    has_changed: AtomicBool,
    /// Of the store's routes, as the router's cache has last taken them.
    generation: AtomicU64,
}

impl HeartbeatTrigger {
    /// A request has found no route.
    pub fn miss_route(&self) {
        if !self.has_missed_route.swap(true, Relaxed) {
            self.wake.notify_one();
        }
    }

    /// Whether a request has missed a route since the last call.
    pub fn take_missed_route(&self) -> bool {
        self.has_missed_route.swap(false, Relaxed)
    }
}

/// The state of this process as a member of the cluster, shared with the placement driver. It is empty at the start.
#[derive(Default)]
pub struct MembershipState {
    /// Nothing is reported before this store is registered.
    pub registered: AtomicBool,
    /// When the placement driver last answered, in monotonic ms; 0 = it has not yet.
    answered_ms: AtomicU64,
    /// The process's uptime when it first answered.
    first_answer: OnceLock<Duration>,
    /// How far this store's replicas are, as the placement driver last said.
    pub behind: Mutex<LaggingVoters>,
    /// All replicas have caught up since the process started.
    pub caught_up: AtomicBool,
    /// The store builds search indexes.
    pub is_indexing: AtomicBool,
    served_reads: Mutex<ReadRate>,
    /// The process is about to stop.
    pub stopping: AtomicBool,
    /// The placement driver knows that it is about to stop.
    pub stop_is_known: AtomicBool,
    /// The stores to which sentinels send clients, as the placement driver last said; empty = it has not yet.
    pub sentinel_masters: Mutex<Vec<u64>>,
    /// Each master name, and the store that this node has last named for it.
    pub masters: Mutex<Vec<(String, StoreId)>>,
    /// This node has subscribers of `+switch-master`.
    pub has_subscribers: AtomicBool,
    /// A client has asked this node or another one as a sentinel.
    pub has_sentinel_clients: AtomicBool,
    /// The `election-timeout` that the worker has been told, ms; 0 = none.
    election_timeout_ms: AtomicU64,
}

type MetricsByRange = BTreeMap<RangeId, RangeMetrics>;

/// The reads a second that a store serves, over at least a second.
#[derive(Default)]
struct ReadRate {
    /// When the count was last taken, and that count.
    last: (Duration, u64),
    rate: u64,
}

impl ReadRate {
    fn update(&mut self, now: Duration, count: u64) -> u64 {
        let elapsed_ms = now.saturating_sub(self.last.0).as_millis() as u64;
        if elapsed_ms >= 1_000 {
            self.rate = count.saturating_sub(self.last.1) * 1_000 / elapsed_ms;
            self.last = (now, count);
        }
        self.rate
    }
}

/// Metrics of one led range, between heartbeats.
#[derive(Default)]
struct RangeMetrics {
    size_bytes: u64,
    keys: u64,
    /// Of the bounds that were measured.
    version: u64,
    sized_ms: u64,
    meter: LoadMeter,
}

impl HeartbeatSender {
    pub(crate) fn new(me: &Identity, reports: Client, trigger: Arc<HeartbeatTrigger>) -> Self {
        Self {
            trigger,
            reports,
            state: Mutex::new(HeartbeatClient::new(me.store_id(), me.incarnation)),
            membership_state: MembershipState::default(),
            rejected: watch::Sender::default(),
        }
    }

    /// For how long the placement driver has not answered.
    pub fn silence(&self) -> Duration {
        match self.membership_state.answered_ms.load(Relaxed) {
            0 => Duration::MAX,
            answered_ms => {
                Duration::from_millis(self.reports.world.now_ms().saturating_sub(answered_ms))
            }
        }
    }

    /// Tells the placement driver, with the next heartbeat, that this process is about to stop.
    pub fn announce_stop(&self) {
        self.membership_state.stopping.store(true, Relaxed);
        self.report_soon();
    }

    /// Something has changed that the placement driver should hear of, or that its answer will explain.
    pub fn report_soon(&self) {
        self.trigger.has_changed.store(true, Relaxed);
        self.trigger.wake.notify_one();
    }

    /// Whether the placement driver finds this store much slower than the others, so that it leads no data.
    pub fn is_slow(&self) -> bool {
        self.state.lock().slow().is_some()
    }

    /// Waits until the placement driver rejects a heartbeat, and returns its reason.
    pub(crate) async fn rejection(&self) -> String {
        let mut rejected = self.rejected.subscribe();
        rejected.changed().await.expect("the sender lives in self");
        self.rejected.borrow().clone()
    }
}

/// Sends heartbeats. Ends only if the store can't be measured.
pub(crate) async fn run(node: Arc<Node>) -> anyhow::Error {
    let (state, trigger) = (&node.heartbeats.state, &node.heartbeats.trigger);
    let registered = &node.heartbeats.membership_state.registered;
    let mut metrics = MetricsByRange::new();
    loop {
        node.learn_own_routes();
        if trigger.has_changed.swap(false, Relaxed) {
            state.lock().changed();
        }
        if trigger.take_missed_route() {
            state.lock().want_routes();
        }
        if registered.load(Relaxed) && state.lock().due(node.world.now_ms()) {
            // Sizes are found by reading: not on a thread that serves connections.
            let this = node.clone();
            let stuck = node.machine.is_stuck();
            let measure = move || (this.store_report(&mut metrics, stuck), metrics);
            let mut measuring = pin!(node.world.blocking(measure));
            let measured = loop {
                match node.world.timeout(MEASURE_MAX, measuring.as_mut()).await {
                    Some(measured) => break measured,
                    // The measuring hangs in the disk, too. The node still needs routes.
                    None if node.machine.is_stuck() => {
                        node.report(node.store_report(&mut MetricsByRange::new(), true))
                    }
                    None => {}
                }
            };
            let Ok((store_report, measured)) = measured else {
                return anyhow::anyhow!("the ranges can't be measured for a heartbeat");
            };
            metrics = measured;
            node.report(store_report);
        }
        // A storm of elections is taken in at this pace.
        node.world.sleep(Duration::from_millis(GAP_MS)).await;
        let wait = Duration::from_millis(state.lock().due_ms().saturating_sub(node.world.now_ms()));
        node.world.timeout(wait, trigger.wake.notified()).await;
    }
}

/// Pings all other stores until the process ends. Only answers count: a store that is down is not far.
pub(crate) async fn measure_round_trips(node: Arc<Node>) {
    loop {
        for store in node.stores.others() {
            let this = node.clone();
            node.world.spawn(async move {
                let (began, mark) = (this.world.uptime(), this.membership.witness.mark(store));
                let answer = this.heartbeats.reports.ask(store, PeerCall::Ping).await;
                if let Ok(answer) = answer {
                    this.machine.note_round_trip(store, this.world.since(began));
                    witness::note_ping(&this, store, mark, answer).await;
                }
            });
        }
        node.world.sleep(TRIPS_EVERY).await;
    }
}

impl Node {
    /// To be called after each round of a worker.
    pub fn after_round(&self) {
        let trigger = &self.heartbeats.trigger;
        if trigger.generation.load(Relaxed) != self.shared.routes_generation() {
            trigger.wake.notify_one();
        }
    }

    /// Gives the router the routes of this store's own replicas, if they have changed.
    pub fn learn_own_routes(&self) {
        let now = self.shared.routes_generation();
        if self.heartbeats.trigger.generation.swap(now, Relaxed) != now {
            self.cache.apply_routes(self.shared.routes());
            self.heartbeats.report_soon();
        }
    }

    /// Sends a heartbeat, and does not wait for the answer.
    fn report(self: &Arc<Self>, store_report: Heartbeat) {
        let (state, now_ms) = (&self.heartbeats.state, self.world.now_ms());
        let (ticket, heartbeat) = state.lock().build(now_ms, store_report);
        let sent = self.clone().send_heartbeat(ticket, heartbeat);
        let trigger = self.heartbeats.trigger.clone();
        self.world
            .spawn(sent.map(move |()| trigger.wake.notify_one()));
    }

    async fn send_heartbeat(self: Arc<Self>, ticket: u64, heartbeat: Heartbeat) {
        let (state, member) = (&self.heartbeats.state, &self.heartbeats.membership_state);
        let stopping = heartbeat.stopping && member.stopping.load(Relaxed);
        let heartbeat = heartbeat.encode_to_vec().into();
        let within = Duration::from_millis(rangekv_pd::heartbeat::LOST_MS);
        let reply = self.heartbeats.reports.heartbeat(heartbeat, within).await;
        let decode = |bytes| HeartbeatReply::decode(bytes).map_err(|e| e.to_string());
        let reply = match reply.map_err(|e| e.to_string()).and_then(decode) {
            Ok(reply) => reply,
            Err(error) => {
                tracing::debug!(error, "heartbeat failed");
                return state.lock().failed(ticket);
            }
        };
        let update = state.lock().reply(self.world.now_ms(), ticket, &reply);
        match update {
            Ok(update) => {
                member.answered_ms.store(self.world.now_ms(), Relaxed);
                member.stop_is_known.fetch_or(stopping, Relaxed);
                self.learn(update, &reply.stores);
                member
                    .has_sentinel_clients
                    .fetch_or(reply.has_sentinel_clients, Relaxed);
                if !reply.sentinel_masters.is_empty() {
                    *member.sentinel_masters.lock() = reply.sentinel_masters;
                }
            }
            // Registration finds out whether that is final; one attempt at a time is enough.
            Err(error) => drop(self.heartbeats.rejected.send_replace(error)),
        }
    }

    fn learn_progress(&self, behind: LaggingVoters) {
        let member = &self.heartbeats.membership_state;
        *member.behind.lock() = behind;
        if behind == LaggingVoters::Voters(0) && !member.caught_up.swap(true, Relaxed) {
            tracing::info!(elapsed = ?self.world.uptime(), "all replicas of this store have caught up");
        }
    }

    fn learn(self: &Arc<Self>, update: HeartbeatUpdate, stores: &[StoreRecord]) {
        self.learn_progress(update.behind);
        if !update.routes.is_empty() {
            self.cache.apply_routes(update.routes);
        }
        let learned = learn_stores(&self.book, stores);
        if let Err(e) = learned.and_then(|_| self.give_up_absent_founders(stores)) {
            tracing::error!(error = %e, "the addresses of the stores can't be kept");
        }
        self.machine.connect_all();
        self.learn_versions(DataDirVersions {
            cluster: update.cluster_version,
            sealed: update.seal,
        });
        self.follow_election_timeout();
        self.check_zone(stores);
        for order in update.orders {
            self.begin_order(order);
        }
        for gone in &update.gone {
            self.remove_replica(gone);
        }
    }

    /// A founder that never registers has no record that could mark it as removed, so majorities of stores would count it for ever.
    /// It is given up when the registry has lacked it for as long as a store may be silent.
    fn give_up_absent_founders(&self, registered: &[StoreRecord]) -> Result<(), DurableFileError> {
        let down_max_ms = self.heartbeats.state.lock().config().max_store_down_ms;
        let first_answer = &self.heartbeats.membership_state.first_answer;
        let waited = self
            .world
            .since(*first_answer.get_or_init(|| self.world.uptime()));
        if waited < Duration::from_millis(down_max_ms) {
            return Ok(());
        }
        self.book
            .give_up(|id| registered.iter().all(|it| it.store != id.0))
    }

    fn follow_election_timeout(&self) {
        let ms = self.heartbeats.state.lock().config().election_timeout_ms;
        let member = &self.heartbeats.membership_state;
        if member.election_timeout_ms.swap(ms, Relaxed) != ms {
            self.machine.push(Event::ElectionTimeout(ms));
        }
    }

    /// Registers again if the registry has another zone. A founder or an older placement driver has then written the record.
    fn check_zone(&self, stores: &[StoreRecord]) {
        let own = self.membership.record(self.identity.store_id().0);
        let differs = |it: &&StoreRecord| it.store == own.store && it.zone != own.zone;
        if let Some(known) = stores.iter().find(differs) {
            let why = format!("it has the zone {:?} for this store", known.zone);
            self.heartbeats.rejected.send_replace(why);
        }
    }

    /// New formats are used when the data directory says so, never before.
    pub fn learn_versions(&self, heard: DataDirVersions) {
        match self.membership.learn_versions(heard) {
            Ok(false) => {}
            Ok(true) => {
                let DataDirVersions { cluster, sealed } = self.membership.versions();
                tracing::info!(%cluster, %sealed, "what all nodes of the cluster support");
                self.shared.raise_cluster_version(cluster);
                // Others may wait for this one's seal.
                self.heartbeats.report_soon();
            }
            // The next answer brings it again.
            Err(error) => tracing::error!(%error, "the cluster's version can't be kept"),
        }
    }

    fn begin_order(self: &Arc<Self>, order: StepCommand) {
        let (operator, group) = (order.operator, order.range.0);
        let (step, reason) = (order.step.to_string(), order.reason.clone());
        let attributes = [
            ("rangekv.operator", operator.to_string()),
            ("rangekv.step", step.clone()),
            ("rangekv.reason", reason.clone()),
        ];
        let span = self
            .machine
            .begin_span(name(&order.step), order.range, &attributes);
        let node = self.clone();
        self.world.spawn(async move {
            let mark = span.as_ref().map_or(TraceMark::NONE, |span| span.mark);
            let done = node.carry_out(order, mark).await;
            if let Some(span) = span {
                (span.end)(done.clone().err());
            }
            match &done {
                Ok(()) => tracing::info!(group, %operator, step, reason, "order carried out"),
                // The placement driver decides anew by what it is told.
                Err(error) => {
                    tracing::info!(group, %operator, step, error, "order not carried out")
                }
            }
            let error = done.err().unwrap_or_default();
            node.heartbeats.state.lock().outcome(operator, error);
            node.heartbeats.trigger.wake.notify_one();
        });
    }

    /// A newer configuration of the range doesn't have this store's replica.
    fn remove_replica(&self, gone: &ReplicaReport) {
        let envelope = RaftEnvelope {
            range: RangeId(gone.range),
            from: ReplicaId(0),
            to: ReplicaId(gone.replica),
            epoch: Epoch {
                conf_version: gone.conf_version,
                version: 0,
            },
            bounds: None,
            payload: EnvelopePayload::Gone,
        };
        let envelopes = wire::encode([&envelope]);
        let from = self.identity.store_id();
        self.machine.push(Event::Raft { from, envelopes });
    }

    /// A store that is `stuck` leads nothing, and does not touch its disk.
    fn store_report(&self, metrics: &mut MetricsByRange, stuck: bool) -> Heartbeat {
        let me = self.identity.store_id();
        let (mut led, mut followed) = (Vec::new(), Vec::new());
        for Route { range, leader } in self.shared.routes() {
            match (leader.filter(|_| !stuck), range.replica_on(me)) {
                (Some(hint), _) if hint.store == me => led.push((range, hint.term)),
                (_, Some(replica)) => followed.push(ReplicaReport {
                    range: range.id.0,
                    replica: replica.id.0,
                    conf_version: range.epoch.conf_version,
                }),
                // It has applied its own removal, and members answer for that.
                _ => {}
            }
        }
        led.sort_unstable_by_key(|(d, _)| d.id);
        metrics.retain(|id, _| led.binary_search_by_key(id, |(d, _)| d.id).is_ok());
        for (d, _) in &led {
            self.measure(d, metrics.entry(d.id).or_default());
        }
        let led_qps = metrics.values().map(|f| f.meter.qps()).sum();
        let of_machine = self
            .machine
            .store_report(self.heartbeats.is_slow() && !stuck);
        let busy_percent = of_machine.busy_percent;
        let config = self.heartbeats.state.lock().config().clone();
        let report = |(d, term): (RangeDescriptor, u64)| {
            let metrics = &metrics[&d.id];
            let meter = &metrics.meter;
            let is_burden = is_burden(meter.qps(), led_qps, busy_percent);
            let is_hot = is_burden || meter.qps() >= config.range_split_qps;
            // A split for size must know what it would divide, too.
            let is_large = metrics.size_bytes >= config.range_spread_bytes / 4
                && meter.qps() >= BURDEN_QPS_MIN;
            let cut = (is_hot || is_large)
                .then(|| self.load_key(&d, meter))
                .flatten();
            let (load_key, divided_percent) = cut.unwrap_or_default();
            RangeReport {
                range: Some((&d).into()),
                leader_store: me.0,
                term,
                size_bytes: metrics.size_bytes,
                keys: metrics.keys,
                reads: meter.reads,
                writes: meter.writes,
                transactions: meter.transactions,
                lagging: self.lagging(&d),
                missed: self.missed(&d),
                load_key,
                divided_percent,
                is_burden,
            }
        };
        let member = &self.heartbeats.membership_state;
        let findings = self.health.findings();
        Heartbeat {
            ranges: led.into_iter().map(report).collect(),
            replicas: followed,
            failed_checks: findings.iter().map(HealthFinding::report).collect(),
            debts: self.debt_reports(),
            resources: self.health.resources(),
            uptime_ms: self.world.uptime().as_millis() as u64,
            clock_ahead_ms: self.shared.own_clock_ahead_ms(),
            supports: self.membership.supports.0,
            sealed: self.membership.versions().sealed.0,
            // A store with such damage refuses leaderships, and each transfer to it would stall a range.
            stopping: member.stopping.load(Relaxed)
                || self.engine.damage().is_some_and(|it| it.is_permanent),
            stuck,
            is_indexing: member.is_indexing.load(Relaxed),
            has_sentinel_clients: member.has_sentinel_clients.load(Relaxed),
            announced_masters: self.announced_masters(),
            reads: member
                .served_reads
                .lock()
                .update(self.world.uptime(), self.shared.served_reads()),
            ..of_machine
        }
    }

    /// As [`LoadMeter::load_key`].
    fn load_key(&self, d: &RangeDescriptor, meter: &LoadMeter) -> Option<(Bytes, u64)> {
        let cell = self.shared.cell(d.id)?;
        meter.load_key(&cell, d, &[&RedisModel, &DynamoModel])
    }

    /// Members of which the leader, which is here, doesn't know that they keep up.
    fn lagging(&self, d: &RangeDescriptor) -> Vec<u64> {
        let cell = self.shared.cell(d.id);
        let current = cell.map_or_default(|cell| cell.keeping_up());
        let me = self.identity.store_id();
        let others = d.replicas.iter().filter(|r| r.store != me);
        let lagging = others.filter(|r| !current.contains(&r.id));
        lagging.map(|r| r.id.0).collect()
    }

    fn missed(&self, d: &RangeDescriptor) -> Vec<Missed> {
        let cell = self.shared.cell(d.id);
        let missed = cell.map_or_default(|cell| cell.missed()).into_iter();
        let report = |(ReplicaId(replica), entries)| Missed { replica, entries };
        missed.map(report).collect()
    }

    fn measure(&self, d: &RangeDescriptor, metrics: &mut RangeMetrics) {
        let now = self.world.now_ms();
        let reshaped = metrics.version != d.epoch.version;
        if reshaped || now >= metrics.sized_ms + SIZES_EVERY_MS {
            let (start, end) = spans(d).data;
            (metrics.keys, metrics.size_bytes) = self.statistics.estimate(&start, &end);
            (metrics.version, metrics.sized_ms) = (d.epoch.version, now);
        }
        if let Some(cell) = self.shared.cell(d.id) {
            metrics.meter.read(now, &cell);
        }
    }
}

/// Of the span of an order.
fn name(step: &PlannedStep) -> &'static str {
    match step {
        PlannedStep::TransferLeader(_) => "transfer leader",
        PlannedStep::Change(_) => "change members",
        PlannedStep::LeaveJoint => "leave joint configuration",
        PlannedStep::Split(_) => "split",
        PlannedStep::Merge(..) => "merge",
    }
}

/// Takes over the registry's addresses, and forgets stores that were removed.
pub fn learn_stores(book: &AddressBook, stores: &[StoreRecord]) -> Result<bool, DurableFileError> {
    let (removed, present): (Vec<_>, Vec<_>) = stores
        .iter()
        .partition(|s| StoreState::of(s) == StoreState::Removed);
    for store in removed {
        book.remove(StoreId(store.store))?;
    }
    let entry = |s: &StoreRecord| (StoreId(s.store), AddressBookEntry::from(s));
    book.update(present.into_iter().map(entry))
}
