//! This store's heartbeats to the placement driver.
//!
//! The `pd` crate decides when to report, and what ([`HeartbeatState`]). This module gathers the figures,
//! sends them, and passes the answers on: routes go to the router's cache, addresses to the book, and orders
//! to [`Hands`].

use super::orders::Hands;
use crate::client::Client;
use crate::eviction::{self, Eviction};
use crate::identity::book::{AddressBook, StoreEntry};
use crate::identity::membership::Membership;
use crate::identity::Versions;
use crate::stores::NodeStores;
use crate::worker::disk::DiskWatch;
use crate::worker::pace::try_disk;
use crate::trace::{Tracer, Work};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rangekv_model_dynamo::DynamoModel;
use rangekv_model_redis::RedisModel;
use rangekv_pd::client::{Behind, HeartbeatState, News, Vitals};
use rangekv_pd::operator::{Order, Step};
use rangekv_pd::schedule::split_ranges::is_burden;
use rangekv_pd::state::StoreState;
use rangekv_pd::version::StoreVersions;
use rangekv_proto::internal::{
    Heartbeat, HeartbeatReply, Missed, Pace, RangeReport, ReplicaReport, StoreRecord,
};
use rangekv_proto::{
    ClusterVersion, Epoch, Mark, PeerCall, RangeDescriptor, RangeId, ReplicaId, Route, StoreId,
};
use rangekv_router::cache::SharedCache;
use rangekv_router::stores::Stores;
use rangekv_store::engine::StateEngine;
use rangekv_store::event::Event;
use rangekv_store::measure::meter::Meter;
use rangekv_store::measure::size::approximate_keys;
use rangekv_store::meta::spans;
use rangekv_store::wire::{self, Envelope, Payload};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// How often changes are looked for; also the resolution of all intervals.
const LOOK: Duration = Duration::from_millis(50);
/// Sizes are asked of the engine this often.
const SIZES_EVERY_MS: u64 = 10_000;
/// The other stores are asked this often how long the way to them is.
const TRIPS_EVERY: Duration = Duration::from_millis(250);

/// See the module's documentation.
pub struct Heartbeats {
    /// Keeps what is heard of the cluster's version.
    pub membership: Arc<Membership>,
    /// Where requests go.
    pub stores: Arc<NodeStores>,
    /// How orders are carried out.
    pub calls: Client,
    /// How heartbeats go. Their answers are read while the worker is busy, for instance with a snapshot. Without
    /// answers this store would look for another placement driver, and the present one would not hear of it.
    pub reports: Client,
    /// Filled by the answers.
    pub cache: Arc<SharedCache>,
    /// Filled by the answers.
    pub book: Arc<AddressBook>,
    /// Asked for sizes.
    pub engine: Arc<dyn StateEngine>,
    /// Asked for free disk space.
    pub disk: Arc<DiskWatch>,
    /// Told of orders that are carried out.
    pub tracer: Option<Arc<Tracer>>,
    /// Told when the placement driver does not accept this store.
    pub rejected: mpsc::Sender<String>,
    /// The protocol's state.
    pub state: Arc<Mutex<HeartbeatState>>,
    /// When the process started.
    pub started: Instant,
    /// What this store and the placement driver know of each other.
    pub standing: Standing,
    /// Says how many bytes of Redis's data are here, and hears the sum.
    pub eviction: Arc<Eviction>,
}

/// How this process stands with the placement driver. It begins with nothing.
#[derive(Default)]
pub struct Standing {
    /// Nothing is reported before this store is registered.
    pub registered: AtomicBool,
    /// When the placement driver last answered, by [`now_ms`]; 0 = it has not yet.
    answered_ms: AtomicU64,
    /// How far this store's replicas are, as the placement driver last said.
    pub behind: Mutex<Behind>,
    /// All replicas have caught up since the process started.
    pub caught_up: AtomicBool,
    /// The process is about to stop.
    pub stopping: AtomicBool,
    /// The placement driver knows that it is about to stop.
    pub stop_is_known: AtomicBool,
    /// The store to which sentinels send clients, as the placement driver last said; 0 = it has not yet.
    pub gateway: AtomicU64,
    /// A client has asked this node or another one as a sentinel.
    pub has_sentinel_clients: AtomicBool,
    /// The `election-timeout` that the worker has been told, ms; 0 = none.
    election_timeout_ms: AtomicU64,
}

type AllFigures = BTreeMap<RangeId, RangeFigures>;

/// Figures of one led range, between heartbeats.
#[derive(Default)]
struct RangeFigures {
    size_bytes: u64,
    keys: u64,
    /// Of the bounds that were measured.
    version: u64,
    sized_ms: u64,
    meter: Meter,
}

impl Heartbeats {
    /// Runs until the process ends.
    pub async fn run(self: Arc<Self>) -> anyhow::Result<()> {
        let mut figures = AllFigures::new();
        let mut generation = None;
        loop {
            let now = self.stores.shared.routes_generation();
            if generation != Some(now) {
                generation = Some(now);
                self.cache.apply_routes(self.stores.shared.routes());
                self.state.lock().changed();
            }
            let registered = self.standing.registered.load(Ordering::Relaxed);
            if registered && self.state.lock().due(now_ms()) {
                let mut vitals;
                (vitals, figures) = self.clone().gather(figures).await?;
                let counted = self.add_counts(&mut vitals);
                let (ticket, heartbeat) = self.state.lock().build(now_ms(), vitals);
                let this = self.clone();
                tokio::spawn(async move { this.send(ticket, heartbeat, counted).await });
            }
            tokio::select! {
                () = tokio::time::sleep(LOOK) => {}
                () = self.stores.routes_wanted.notified() => {
                    self.state.lock().want_routes();
                    tokio::time::sleep(LOOK).await;
                }
            }
        }
    }

    /// Measures the way to all other stores until the process ends. Only answers count: a store that is down is not far.
    pub async fn measure_trips(self: Arc<Self>) {
        loop {
            for store in self.stores.others() {
                let this = self.clone();
                tokio::spawn(async move { this.measure_trip(store).await });
            }
            tokio::time::sleep(TRIPS_EVERY).await;
        }
    }

    async fn measure_trip(&self, store: StoreId) {
        let began_ns = mono_ns();
        // An error comes from this end of a broken link.
        let answer = self.reports.ask(store, PeerCall::Ping);
        if answer.await.is_ok() {
            let now_ns = mono_ns();
            let took_us = (now_ns - began_ns) / 1_000;
            let mut pacer = self.stores.mailbox.pacer.lock();
            pacer.answered(now_ns / 1_000, store, took_us);
        }
    }

    /// Adds the bytes of Redis's records, and the evicted keys.
    fn add_counts(&self, vitals: &mut Vitals) -> eviction::Report {
        let counted = self.eviction.report();
        for report in &mut vitals.led {
            report.redis_bytes = report
                .range
                .as_ref()
                .and_then(|range| counted.bytes(&range.into()));
        }
        vitals.evicted_keys = counted.evicted_keys;
        counted
    }

    async fn send(&self, ticket: u64, heartbeat: Heartbeat, counted: eviction::Report) {
        let stopping = heartbeat.stopping;
        let heartbeat = heartbeat.encode_to_vec().into();
        let within = Duration::from_millis(rangekv_pd::client::LOST_MS);
        let reply = match self.reports.heartbeat(heartbeat, within).await {
            Ok(bytes) => HeartbeatReply::decode(bytes).map_err(|e| e.to_string()),
            Err(e) => Err(e.to_string()),
        };
        let reply = match reply {
            Ok(reply) => reply,
            Err(error) => {
                tracing::debug!(error, "heartbeat failed");
                return self.state.lock().failed(ticket);
            }
        };
        let news = self.state.lock().reply(now_ms(), ticket, &reply);
        match news {
            Ok(news) => {
                self.standing.answered_ms.store(now_ms(), Ordering::Relaxed);
                self.standing
                    .stop_is_known
                    .fetch_or(stopping, Ordering::Relaxed);
                self.learn(news, &reply.stores);
                self.eviction.hear(counted, &reply);
                self.standing
                    .has_sentinel_clients
                    .fetch_or(reply.has_sentinel_clients, Ordering::Relaxed);
                if reply.gateway != 0 {
                    self.standing
                        .gateway
                        .store(reply.gateway, Ordering::Relaxed);
                }
            }
            // Registration finds out whether that is final; one attempt at a time is enough.
            Err(error) => drop(self.rejected.try_send(error)),
        }
    }

    /// For how long the placement driver has not answered.
    pub fn silence(&self) -> Duration {
        match self.standing.answered_ms.load(Ordering::Relaxed) {
            0 => Duration::MAX,
            answered_ms => Duration::from_millis(now_ms().saturating_sub(answered_ms)),
        }
    }

    /// Tells the placement driver, with the next heartbeat, that this process is about to stop.
    pub fn announce_stop(&self) {
        self.standing.stopping.store(true, Ordering::Relaxed);
        self.state.lock().changed();
    }

    fn learn_progress(&self, behind: Behind) {
        *self.standing.behind.lock() = behind;
        if behind == Behind::Voters(0) && !self.standing.caught_up.swap(true, Ordering::Relaxed) {
            tracing::info!(elapsed = ?self.started.elapsed(), "all replicas of this store have caught up");
        }
    }

    fn learn(&self, news: News, stores: &[StoreRecord]) {
        self.learn_progress(news.behind);
        if !news.routes.is_empty() {
            self.cache.apply_routes(news.routes);
        }
        if let Err(e) = learn_stores(&self.book, stores) {
            tracing::error!(error = %e, "the addresses of the stores can't be kept");
        }
        self.stores.transport.connect_all();
        self.learn_versions(Versions {
            cluster: news.cluster_version,
            sealed: news.seal,
        });
        if self.stores.shared.cluster_version() >= ClusterVersion::ZONES {
            self.follow_election_timeout();
            self.check_zone(stores);
        }
        news.orders
            .into_iter()
            .for_each(|order| self.carry_out(order));
        news.gone.iter().for_each(|gone| self.remove_replica(gone));
    }

    fn follow_election_timeout(&self) {
        let ms = self.state.lock().config().election_timeout_ms;
        if self
            .standing
            .election_timeout_ms
            .swap(ms, Ordering::Relaxed)
            != ms
        {
            self.stores.mailbox.push(Event::ElectionTimeout(ms));
        }
    }

    /// Registers again if the registry has another zone. A founder or an older placement driver has then written the record.
    fn check_zone(&self, stores: &[StoreRecord]) {
        let own = self.membership.record(self.stores.me.0);
        if let Some(known) = stores
            .iter()
            .find(|it| it.store == own.store && it.zone != own.zone)
        {
            drop(
                self.rejected
                    .try_send(format!("it has the zone {:?} for this store", known.zone)),
            );
        }
    }

    /// New formats are used when the data directory says so, never before.
    pub fn learn_versions(&self, heard: Versions) {
        match self.membership.learn_versions(heard) {
            Ok(false) => {}
            Ok(true) => {
                let Versions { cluster, sealed } = self.membership.versions();
                tracing::info!(%cluster, %sealed, "what all nodes of the cluster support");
                self.stores.shared.raise_cluster_version(cluster);
                // Others may wait for this one's seal.
                self.state.lock().changed();
            }
            // The next answer brings it again.
            Err(error) => tracing::error!(%error, "the cluster's version can't be kept"),
        }
    }

    fn carry_out(&self, order: Order) {
        let hands = Hands {
            stores: self.stores.clone(),
            calls: self.client.clone(),
            cache: self.cache.clone(),
            engine: self.engine.clone(),
        };
        let work = self.tracer.as_ref().map(|tracer| {
            let work = tracer.begin(name(&order.step));
            work.with("rangekv.range", order.range.0 as i64)
                .with("rangekv.operator", order.operator.to_string())
                .with("rangekv.step", order.step.to_string())
                .with("rangekv.reason", order.reason.clone())
        });
        let state = self.state.clone();
        tokio::spawn(async move {
            let (operator, group) = (order.operator, order.range.0);
            let (step, reason) = (order.step.to_string(), order.reason.clone());
            let mark = work.as_ref().map_or(Mark::NONE, Work::mark);
            let done = hands.carry_out(order, mark).await;
            if let Some(work) = work {
                work.end(done.clone().err());
            }
            match &done {
                Ok(()) => tracing::info!(group, %operator, step, reason, "order carried out"),
                // The placement driver decides anew by what it is told.
                Err(error) => {
                    tracing::info!(group, %operator, step, error, "order not carried out")
                }
            }
            state
                .lock()
                .outcome(operator, done.err().unwrap_or_default());
        });
    }

    /// A newer configuration of the range doesn't have this store's replica.
    fn remove_replica(&self, gone: &ReplicaReport) {
        let envelope = Envelope {
            range: RangeId(gone.range),
            from: ReplicaId(0),
            to: ReplicaId(gone.replica),
            epoch: Epoch {
                conf_version: gone.conf_version,
                version: 0,
            },
            bounds: None,
            payload: Payload::Gone,
        };
        let envelopes = wire::encode([&envelope]);
        self.stores.mailbox.push_raft(self.stores.me, envelopes);
    }

    /// Sizes are found by reading: not on a thread that serves connections.
    async fn gather(
        self: Arc<Self>,
        mut figures: AllFigures,
    ) -> anyhow::Result<(Vitals, AllFigures)> {
        let gather = move || (self.vitals(&mut figures), figures);
        Ok(tokio::task::spawn_blocking(gather).await?)
    }

    fn vitals(&self, figures: &mut AllFigures) -> Vitals {
        let me = self.stores.me;
        let (mut led, mut followed) = (Vec::new(), Vec::new());
        for Route { range, leader } in self.stores.shared.routes() {
            match (leader, range.replica_on(me)) {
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
        figures.retain(|id, _| led.iter().any(|(d, _)| d.id == *id));
        for (d, _) in &led {
            self.measure(d, figures.entry(d.id).or_default());
        }
        let led_qps = figures.values().map(|f| f.meter.qps()).sum();
        let busy_percent = self.stores.mailbox.busy_percent.load(Ordering::Relaxed);
        let split_qps = self.state.lock().config().range_split_qps;
        let report = |(d, term): (RangeDescriptor, u64)| {
            let figures = &figures[&d.id];
            let meter = &figures.meter;
            let is_burden = is_burden(meter.qps(), led_qps, busy_percent);
            let is_hot = is_burden || meter.qps() >= split_qps;
            let cut = is_hot.then(|| self.load_key(&d, meter)).flatten();
            let (load_key, divided_percent) = cut.unwrap_or_default();
            RangeReport {
                range: Some((&d).into()),
                leader_store: me.0,
                term,
                size_bytes: figures.size_bytes,
                keys: figures.keys,
                reads: meter.reads,
                writes: meter.writes,
                transactions: meter.transactions.clone(),
                lagging: self.lagging(&d),
                missed: self.missed(&d),
                load_key,
                divided_percent,
                redis_bytes: None,
                is_burden,
            }
        };
        Vitals {
            led: led.into_iter().map(report).collect(),
            followed,
            disk_used_bytes: self.disk.used_bytes(),
            disk_free_bytes: self.disk.free_bytes(),
            uptime_ms: self.started.elapsed().as_millis() as u64,
            clock_ahead_ms: self.stores.shared.own_clock_ahead_ms(),
            troubles: self.troubles(),
            versions: StoreVersions {
                supports: ClusterVersion::CURRENT,
                sealed: self.membership.versions().sealed,
            },
            stopping: self.standing.stopping.load(Ordering::Relaxed),
            pace: self.pace(),
            busy_percent,
            evicted_keys: 0,
            has_sentinel_clients: self.standing.has_sentinel_clients.load(Ordering::Relaxed),
        }
    }

    /// How quick this store is. One that counts as slow tries its disk, if nothing else does.
    fn pace(&self) -> Pace {
        let mailbox = &self.stores.mailbox;
        if self.is_slow() {
            if let Err(error) = try_disk(mailbox, self.membership.path()) {
                tracing::warn!(%error, "the disk can't be tried");
            }
        }
        let now_us = mono_ns() / 1_000;
        mailbox.pacer.lock().pace(now_us)
    }

    /// Whether the placement driver finds this store much slower than the others, so that it leads no data.
    pub fn is_slow(&self) -> bool {
        self.state.lock().slow().is_some()
    }

    /// Why this store does not do all of its work; empty = it does.
    pub fn troubles(&self) -> Vec<String> {
        let troubles = [self.disk.trouble(), self.stores.memory.trouble()];
        troubles.into_iter().flatten().collect()
    }

    /// As [`Meter::load_key`].
    fn load_key(&self, d: &RangeDescriptor, meter: &Meter) -> Option<(Bytes, u64)> {
        let cell = self.stores.shared.cell(d.id)?;
        meter.load_key(&cell, d, &[&RedisModel, &DynamoModel])
    }

    /// Members of which the leader, which is here, doesn't know that they keep up.
    fn lagging(&self, d: &RangeDescriptor) -> Vec<u64> {
        let cell = self.stores.shared.cell(d.id);
        let current = cell.map_or(Vec::new(), |cell| cell.keeping_up());
        let others = d.replicas.iter().filter(|r| r.store != self.stores.me);
        let lagging = others.filter(|r| !current.contains(&r.id));
        lagging.map(|r| r.id.0).collect()
    }

    fn missed(&self, d: &RangeDescriptor) -> Vec<Missed> {
        let cell = self.stores.shared.cell(d.id);
        let missed = cell.map_or(Vec::new(), |cell| cell.missed()).into_iter();
        let report = |(ReplicaId(replica), entries)| Missed { replica, entries };
        missed.map(report).collect()
    }

    fn measure(&self, d: &RangeDescriptor, figures: &mut RangeFigures) {
        let now = now_ms();
        let reshaped = figures.version != d.epoch.version;
        if reshaped || now >= figures.sized_ms + SIZES_EVERY_MS {
            let (start, end) = spans(d).data;
            figures.size_bytes = self.engine.approximate_size(&start, &end);
            figures.keys = approximate_keys(&*self.engine, d);
            (figures.version, figures.sized_ms) = (d.epoch.version, now);
        }
        if let Some(cell) = self.stores.shared.cell(d.id) {
            figures.meter.read(now, &cell);
        }
    }
}

/// Of the span of an order.
fn name(step: &Step) -> &'static str {
    match step {
        Step::TransferLeader(_) => "transfer leader",
        Step::Change(_) => "change members",
        Step::LeaveJoint => "leave joint configuration",
        Step::Split(_) => "split",
        Step::Merge(..) => "merge",
    }
}

/// Takes over the registry's addresses, and forgets stores that were removed.
pub fn learn_stores(
    book: &AddressBook,
    stores: &[StoreRecord],
) -> Result<bool, crate::identity::durable::DurableError> {
    let (removed, present): (Vec<_>, Vec<_>) = stores
        .iter()
        .partition(|s| StoreState::of(s) == StoreState::Removed);
    for store in removed {
        book.remove(StoreId(store.store))?;
    }
    book.update(
        present
            .into_iter()
            .map(|s| (StoreId(s.store), StoreEntry::from(s))),
    )
}
