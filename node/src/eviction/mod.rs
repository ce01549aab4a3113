//! Keeps each Redis database within its `maxmemory`: docs/design/eviction.md.
//!
//! Each store [counts] the bytes of the ranges that it leads, and reports them to all others with a [histogram] of their ranks. So all know
//! the cluster's [usage], and arrive at the same cutoff. Each [evictor] removes its share of the [victims] up to that rank.
//!
//! Invariants:
//! - **evicted-by-own-policy**: a key is evicted only if its database's policy allows that, and its database's bound is exceeded.
//! - **refused-at-the-gateway**: no range answers `OOM`. So whether a command is refused does not depend on where its keys lie.

mod access_statistics;
mod counts;
mod evictor;
mod histogram;
mod renames;
mod usage;
mod victims;

use crate::Node;
use crate::flow_control::kinds::EVICTION;
use crate::flow_control::{DebtReading, Tenant};
use access_statistics::{AccessStatistics, behind, count_after};
use bytes::Bytes;
use counts::{RangeByteCount, RangeByteCounts};
use futures::future::{join, join_all, pending, select};
use parking_lot::Mutex;
use prost::Message;
use rangekv_model::eviction::KeyAccessStatistics;
use rangekv_model_redis::eviction::EvictionOrder;
pub use rangekv_model_redis::eviction::MemoryQuota;
use rangekv_model_redis::layout::keys::{self, DatabaseSet};
use rangekv_proto::internal::{Accesses, EvictionReport, RangeUsage};
use rangekv_proto::{PeerCall, RequestError, Response, StoreId};
use rangekv_store::engine::{StateEngine, WriteBatch};
use rangekv_store::write_observer::WriteObserver;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use usage::{EvictionLimits, MaxmemoryPool, UsageReports};

/// The time between two checks of the counts.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A store reports, and evicts, this often. It does so at once for one part in [`URGENT_DIVISOR`] of a bound.
const REPORT_EVERY_MS: u64 = 200;
const URGENT_DIVISOR: u64 = 100;

/// Writes are delayed while a pool exceeds its bound by more than one part in so many, and at least so many bytes.
const EXCESS_DIVISOR: u64 = 32;
const EXCESS_BYTES_MIN: u64 = 64 << 10;

/// Eviction is behind if a pool has been a fifth above its bound for so long.
const BEHIND_AFTER_MS: u64 = 300_000;

/// A new process evicts after this time, even without the access statistics of the others.
const COPY_TIME_MAX: Duration = Duration::from_secs(30);

/// What the store's workers, its frontends and [`run`] share.
#[derive(Default)]
pub struct EvictionState {
    statistics: AccessStatistics,
    counts: RangeByteCounts,
    /// The databases whose reads, and whose writes, count as accesses.
    tracked: [AtomicDatabaseSet; 2],
    /// See [`KeyAccessStatistics::full_databases`].
    full: AtomicDatabaseSet,
    state: Mutex<EvictionAccounting>,
    /// The limits have changed.
    changed: Notify,
    node: OnceLock<Weak<Node>>,
}

/// Times are those of the store's monotonic clock.
#[derive(Default)]
struct EvictionAccounting {
    limits: EvictionLimits,
    usage: UsageReports,
    /// The newest cluster metadata that another store has.
    revision: u64,
    /// The access statistics of the time before this process are here, or are not needed.
    has_statistics: bool,
    /// Of the last check.
    now_ms: u64,
    /// The time of the last report, and this store's bytes of each database then.
    reported: (u64, BTreeMap<u8, u64>),
    /// Since when each pool has been far above its bound, by its databases.
    behind_since_ms: BTreeMap<[u64; 4], u64>,
    /// Keys by database, and by store.
    evicted_here: BTreeMap<u8, u64>,
    evicted_elsewhere: BTreeMap<u64, u64>,
    /// Bytes by database: evicted by this store since its last report, and by all stores since the debts were last reported.
    unreported_bytes: BTreeMap<u32, u64>,
    evicted_bytes: BTreeMap<u32, u64>,
}

impl EvictionAccounting {
    fn add_evicted(&mut self, more: &BTreeMap<u32, u64>) {
        for (db, bytes) in more {
            *self.evicted_bytes.entry(*db).or_default() += bytes;
        }
    }
}

/// A set that is read without a lock. Each database's membership changes atomically.
#[derive(Default)]
struct AtomicDatabaseSet([AtomicU64; 4]);

impl AtomicDatabaseSet {
    fn load(&self) -> DatabaseSet {
        DatabaseSet(self.0.each_ref().map(|it| it.load(Relaxed)))
    }

    fn store(&self, set: DatabaseSet) {
        std::iter::zip(&self.0, set.0).for_each(|(own, bits)| own.store(bits, Relaxed));
    }
}

impl EvictionState {
    /// The access statistics take up to `table_bytes`, once a policy needs them.
    pub fn new(table_bytes: u64) -> Arc<EvictionState> {
        Arc::new(EvictionState {
            statistics: AccessStatistics::new(table_bytes),
            ..EvictionState::default()
        })
    }

    /// Follows the node's settings, and the writes of its store.
    pub(crate) fn attach(node: &Arc<Node>) {
        let this = node.eviction.clone();
        this.node.get_or_init(|| Arc::downgrade(node));
        node.shared.observer.0.get_or_init(|| this.clone());
        node.metadata.watch(Box::new(move |set, _| {
            let (limits, mut state) = (EvictionLimits::new(&set.records), this.state.lock());
            if limits == state.limits {
                return;
            }
            let reads = limits.with_policy(|it| {
                matches!(
                    it.order,
                    EvictionOrder::LeastRecentlyUsed | EvictionOrder::LeastFrequentlyUsed
                )
            });
            let writes = reads
                .union(limits.with_policy(|it| it.order == EvictionOrder::LeastRecentlyModified));
            if !writes.is_empty() {
                // No worker has to wait for it then.
                this.statistics.table();
            }
            this.tracked[0].store(reads);
            this.tracked[1].store(writes);
            if state.limits.pools.is_empty() {
                state.usage = UsageReports::default();
            }
            state.limits = limits;
            state.behind_since_ms.clear();
            this.add_usage(&mut state, Vec::new());
            this.changed.notify_waiters();
        }));
    }

    /// The bound of a database, as `INFO` shows it.
    pub fn memory(&self, db: u8) -> MemoryQuota {
        let state = self.state.lock();
        let pool = state.limits.pools.iter().find(|it| it.has(db));
        MemoryQuota {
            limit_bytes: pool.map_or(0, |it| it.limit_bytes),
            used_bytes: pool.map(|it| state.usage.bytes(*it)),
            policy: state.limits.policies[usize::from(db)].clone(),
        }
    }

    /// The keys that the running processes of the cluster have evicted.
    pub fn evicted_keys(&self) -> u64 {
        let state = self.state.lock();
        let elsewhere = state.evicted_elsewhere.values();
        state.evicted_here.values().chain(elsewhere).sum()
    }

    /// The keys of a database that this process has evicted.
    pub fn evicted_here(&self, db: u8) -> u64 {
        *self.state.lock().evicted_here.get(&db).unwrap_or(&0)
    }

    /// A sentence about each bound that is not kept.
    pub(crate) fn problems(&self) -> Vec<String> {
        let state = self.state.lock();
        let problem = |pool: &MaxmemoryPool| {
            let what = match Vec::from_iter(pool.databases.iter())[..] {
                [db] => format!("database {db} takes more than its `maxmemory`"),
                _ => "Redis's keys take more than `maxmemory`".into(),
            };
            if self.is_full(*pool) {
                return Some(what);
            }
            let is_behind =
                state.now_ms > state.behind_since_ms.get(&pool.databases.0)? + BEHIND_AFTER_MS;
            is_behind.then(|| what + ", since eviction does not keep up")
        };
        state.limits.pools.iter().filter_map(problem).collect()
    }

    /// Answers a [`PeerCall::Eviction`].
    pub fn answer(&self, message: &Bytes) -> Response {
        // Slices would keep the whole message in memory.
        let report = EvictionReport::decode(&message[..])
            .map_err(|error| RequestError::Invalid(error.to_string()))?;
        if let Some(page) = report.wanted_page {
            let page = self.statistics.page(page);
            return Ok(page.map_or_default(|it| it.encode_to_vec().into()));
        }
        self.statistics.merge(&report.accesses.unwrap_or_default());
        let mut state = self.state.lock();
        state
            .evicted_elsewhere
            .insert(report.store, report.evicted_keys);
        state.revision = state.revision.max(report.revision);
        state.add_evicted(&report.evicted_bytes);
        self.add_usage(&mut state, report.ranges);
        Ok(Bytes::new())
    }

    /// Whether this store may evict. After a restart or a partition, it may have old limits or lack access statistics.
    fn is_up_to_date(&self, node: &Node) -> bool {
        let (metadata, state) = (node.metadata.current(), self.state.lock());
        metadata.is_some_and(|it| it.revision >= state.revision)
            && (state.has_statistics || node.world.uptime() > COPY_TIME_MAX)
    }

    fn is_full(&self, pool: MaxmemoryPool) -> bool {
        self.full_databases().overlaps(pool.databases)
    }

    fn is_tracked(&self, key: &[u8], writes: bool) -> bool {
        let databases = self.tracked[usize::from(writes)].load();
        !databases.is_empty()
            && keys::slot_and_database(key).is_some_and(|(_, db)| databases.contains(db.number))
    }

    fn add_usage(&self, state: &mut EvictionAccounting, ranges: Vec<RangeUsage>) {
        ranges
            .into_iter()
            .for_each(|it| state.usage.add(it, state.now_ms));
        let mut full = DatabaseSet::NONE;
        for pool in &state.limits.pools {
            if state.usage.is_full(*pool, &state.limits) {
                full = full.union(pool.databases);
            }
            if state.usage.bytes(*pool) > pool.limit_bytes + pool.limit_bytes / 5 {
                let since_ms = state.behind_since_ms.entry(pool.databases.0);
                since_ms.or_insert(state.now_ms);
            } else {
                state.behind_since_ms.remove(&pool.databases.0);
            }
        }
        self.full.store(full);
    }

    /// Brings the usage of these ranges of this store up to date, and returns it.
    fn own_usage(&self, counts: &[Arc<RangeByteCount>]) -> Vec<RangeUsage> {
        let ranges = Vec::from_iter(counts.iter().map(|it| it.usage()));
        self.add_usage(&mut self.state.lock(), ranges.clone());
        ranges
    }

    fn own_bytes(&self) -> BTreeMap<u8, u64> {
        let mut sums = BTreeMap::new();
        for (db, bytes) in self.counts.measured().iter().flat_map(|it| it.used()) {
            *sums.entry(db).or_default() += bytes;
        }
        sums
    }

    fn forget_hands(&self, of: impl Fn(u8) -> bool) {
        for count in self.counts.measured() {
            count.hands.lock().retain(|db, _| !of(*db));
        }
    }

    /// Sends a report to all stores, and waits for none. The next one makes up for a lost one, except for its accesses.
    fn report(&self, node: &Node) {
        let bytes = self.own_bytes();
        self.state.lock().reported = (node.world.now_ms(), bytes);
        let evicted_bytes = std::mem::take(&mut self.state.lock().unreported_bytes);
        self.state.lock().add_evicted(&evicted_bytes);
        let report = EvictionReport {
            store: node.identity.store,
            ranges: self.own_usage(&self.counts.measured()),
            accesses: Some(self.statistics.take_unreported()),
            wanted_page: None,
            revision: node.metadata.latest().revision,
            evicted_keys: self.state.lock().evicted_here.values().sum(),
            evicted_bytes,
        };
        node.broadcast(&PeerCall::Eviction(report.encode_to_vec().into()));
    }

    /// Each store reports the excess of the whole cluster. A full pool has no debt, because its writes are refused.
    fn report_debts(&self, node: &Node) {
        let mut state = self.state.lock();
        let evicted = std::mem::take(&mut state.evicted_bytes);
        for pool in state.limits.pools.iter().filter(|it| !self.is_full(**it)) {
            let reading = DebtReading {
                size: state.usage.excess(*pool),
                bound: (pool.limit_bytes / EXCESS_DIVISOR).max(EXCESS_BYTES_MIN),
                balance: state.usage.bytes(*pool),
                paid: Some(
                    evicted
                        .iter()
                        .filter(|it| pool.has(*it.0))
                        .map(|it| it.1)
                        .sum(),
                ),
            };
            for db in state.usage.databases(*pool) {
                node.report_debt(&EVICTION, Tenant::Database(db), reading);
            }
        }
    }

    fn is_report_due(&self, now_ms: u64) -> bool {
        let (bytes, mut state) = (self.own_bytes(), self.state.lock());
        state.now_ms = now_ms;
        state.usage.forget_lost(now_ms);
        let (then_ms, mut changes) = state.reported.clone();
        for (db, now) in bytes {
            let then = changes.entry(db).or_default();
            *then = now.abs_diff(*then);
        }
        let has_urgent_change = |pool: &MaxmemoryPool| {
            let changes = changes.iter().filter(|it| pool.has(*it.0)).map(|it| it.1);
            changes.sum::<u64>() > pool.limit_bytes / URGENT_DIVISOR
        };
        now_ms >= then_ms + REPORT_EVERY_MS
            || state.limits.pools.iter().any(has_urgent_change)
            || self.statistics.has_many_unreported()
    }
}

impl KeyAccessStatistics for EvictionState {
    fn touch(&self, key: &[u8], writes: bool, seed: u64) {
        if self.is_tracked(key, writes) {
            self.statistics.note(key, seed);
        }
    }

    fn idle_ms(&self, key: &[u8]) -> u64 {
        if self.is_tracked(key, true) {
            self.statistics.idle_ms(key)
        } else {
            0
        }
    }

    /// Unless the policy notes reads, it follows from the samples for hot keys.
    fn frequency(&self, key: &[u8]) -> u64 {
        if self.is_tracked(key, false) {
            return self.statistics.of(key).map_or(0, |it| it.count.into());
        }
        let node = self.node.get().and_then(Weak::upgrade);
        node.map_or(0, |node| count_after(node.activity.accesses(key)))
    }

    fn full_databases(&self) -> DatabaseSet {
        self.full.load()
    }

    fn note_rename(&self, key: &[u8], copied_bytes: u64) {
        let node = self.node.get().and_then(Weak::upgrade);
        if let Some((node, (_, db))) = node.zip(keys::slot_and_database(key)) {
            self.counts
                .note_rename(db.number, key, copied_bytes, node.world.now_ms());
        }
    }
}

impl WriteObserver for EvictionState {
    fn write(&self, engine: &dyn StateEngine, batch: &WriteBatch) {
        for (key, value) in &batch.puts {
            if self.is_tracked(key, true) && value.is_some() && keys::is_metadata(key) {
                self.statistics.note_applied(key);
            }
        }
        self.counts.write(engine, batch);
    }
}

/// Counts, reports and evicts for as long as the process lives.
pub(crate) async fn run(node: Arc<Node>) {
    let eviction = &node.eviction;
    node.world.spawn(copy_statistics(node.clone()));
    node.world.spawn(keep_reporting(node.clone()));
    let mut earlier = EvictionLimits::default();
    loop {
        let changed = pin!(eviction.changed.notified());
        let limits = eviction.state.lock().limits.clone();
        eviction.forget_hands(|db| limits.policy(db) != earlier.policy(db));
        let evictors = join_all(limits.pools.iter().map(|pool| evictor::run(&node, *pool)));
        // A change drops the victims that were chosen by the old limits.
        select(changed, pin!(join(evictors, pending::<()>()))).await;
        earlier = limits;
    }
}

/// It sleeps while no database has a bound, or a policy that needs access statistics.
async fn keep_reporting(node: Arc<Node>) {
    let (eviction, world) = (&node.eviction, &node.world);
    loop {
        let changed = eviction.changed.notified();
        eviction
            .statistics
            .set_time(world.uptime().as_millis() as u64);
        let bounded = eviction.state.lock().limits.bounded();
        let has_followed = eviction.counts.follow(&node, bounded).await;
        if has_followed && bounded.union(eviction.tracked[1].load()).is_empty() {
            changed.await;
            continue;
        }
        eviction.counts.expire_renames(&node).await;
        if eviction.is_report_due(world.now_ms()) {
            eviction.report(&node);
        }
        eviction.report_debts(&node);
        world.sleep(POLL_INTERVAL).await;
    }
}

/// Gives a new process the access statistics of the other stores.
async fn copy_statistics(node: Arc<Node>) {
    let (metadata, world, minute) = (&node.metadata, &*node.world, Duration::from_secs(60));
    while metadata.confirmed(world, minute).await.is_none() {}
    let has_statistics = || node.eviction.state.lock().has_statistics;
    while !node.eviction.tracked[1].load().is_empty()
        && !node.stores.others().is_empty()
        && !has_statistics()
    {
        // Any one of them may be new, too.
        for store in Vec::from_iter(node.live_peers()) {
            let is_copied = copy_from(&node, store).await.is_some();
            node.eviction.state.lock().has_statistics |= is_copied;
        }
        node.world.sleep(Duration::from_secs(1)).await;
    }
    node.eviction.state.lock().has_statistics = true;
}

/// `None` if the store stops answering.
async fn copy_from(node: &Node, store: StoreId) -> Option<()> {
    let mut asked = EvictionReport {
        wanted_page: Some(0),
        ..Default::default()
    };
    while asked.wanted_page.is_some() {
        let call = PeerCall::Eviction(asked.encode_to_vec().into());
        let page = Accesses::decode(node.client.ask(store, call).await.ok()?).ok()?;
        node.eviction.statistics.merge(&page);
        asked.wanted_page = behind(&page);
        node.world.sleep(POLL_INTERVAL).await;
    }
    Some(())
}
