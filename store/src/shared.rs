//! State that a worker publishes to threads that read without asking it.
//!
//! There is one [`SharedRangeState`] per range: a generation, a lease, the epoch version. A reader reads
//! the state between two checks of the cell (read-then-validate, see [`crate::reader`]).
//!
//! Invariant lease-ends-first (I8): the worker clears a lease *before* any message leaves that may end it.

use crate::clocks;
use crate::consistent_read::SeqlockTable;
use crate::event::ClockReading;
use crate::journal::KeyJournals;
use crate::measure::load::RequestSamples;
use crate::measure::meter::MultiKeyCounters;
use crate::metrics::Metrics;
use crate::notices::WriteNotifier;
use crate::sync::{AtomicI64, AtomicU32, AtomicU64, RwLock};
use crate::write_observer::WriteObserverSlot;
use rangekv_model::eval::KeyLookupCounts;
use rangekv_model::footprint::KeyFootprint;
use rangekv_proto::{
    ClusterVersion, LeaderHint, RangeDescriptor, RangeId, ReplicaId, Route, StoreId,
};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

/// One range's published state.
#[derive(Debug, Default)]
pub struct SharedRangeState {
    /// Changes whenever an earlier read may no longer be valid.
    generation: AtomicU64,
    /// Monotonic ns until which local reads are linearizable; 0 = no lease.
    lease_until_ns: AtomicU64,
    /// A stamp of [`SeqlockTable::changes`] since which this store has led the range without a break, within the same bounds.
    leased_since: AtomicU64,
    /// The last entry that a reader may have seen.
    applied: AtomicU64,
    /// What readers may use while this store follows.
    pub window: FollowerWindow,
    /// Reads for which followers have asked this leader, since the start.
    pub granted_reads: AtomicU64,
    /// `epoch.version`.
    version: AtomicU64,
    route: RwLock<Option<Arc<Route>>>,
    routes_generation: Arc<AtomicU64>,
    /// As [`SeqlockTable::changes`].
    changes: Arc<AtomicU64>,
    /// As [`StoreShared::fenced`].
    pub fenced: Arc<RwLock<Vec<StoreId>>>,
    /// Other replicas that keep up, as the leader last saw. Valid only while this store leads.
    keeping_up: RwLock<Vec<ReplicaId>>,
    /// The entries that the other replicas miss, if that is known. Valid only while this store leads.
    missed: RwLock<Vec<(ReplicaId, u64)>>,
    /// Keys of sampled requests.
    pub samples: RequestSamples,
    /// Counts the requests on several keys.
    pub transactions: MultiKeyCounters,
    /// Reads served on the callers' own threads since the start.
    pub local_reads: AtomicU64,
    /// Lookups of these local reads.
    /// Keys that local reads looked for, minus one per read. Most reads look for one key and find it, which changes neither
    /// this counter nor the next. So threads that read the same range write to one counter, not to three.
    keys_beyond_one: AtomicI64,
    keys_missed: AtomicU64,
    /// Requests that the worker has evaluated without a write, since the start.
    pub worker_reads: AtomicU64,
    /// Writes evaluated since the start.
    pub writes: AtomicU64,
}

/// After a question in vain, so many more reads go straight to the leader than after the last one, up to a limit. Each served read takes one off.
const SKIPPED_READS: (u64, u64) = (32, 512);

/// The read indexes for which a follower's state can be read (window-is-whole), and whether asking for one has been worth it.
#[derive(Debug, Default)]
pub struct FollowerWindow {
    first: AtomicU64,
    /// 0 = the window is closed.
    last: AtomicU64,
    /// The reads that will not ask, and how many of them the last failure has caused. Threads may overwrite each other's counts.
    skipped: AtomicU64,
    penalty: AtomicU64,
    /// The leader's time in the answer that has last failed.
    failed_ms: AtomicU64,
}

impl FollowerWindow {
    /// Extends the window to an entry that is visible, or opens it there.
    pub fn open(&self, index: u64) {
        if self.last.load(Ordering::Relaxed) == 0 {
            self.first.store(index, Ordering::Relaxed);
        }
        self.last.store(index, Ordering::Release);
    }

    /// The first and the last index. A reader asks for the generation first.
    pub fn indexes(&self) -> Option<(u64, u64)> {
        let last = self.last.load(Ordering::Acquire);
        (last > 0).then(|| (self.first.load(Ordering::Relaxed), last))
    }

    /// Whether the next read should ask the leader.
    pub fn is_worth_asking(&self) -> bool {
        let skipped = self.skipped.load(Ordering::Relaxed);
        if skipped > 0 {
            self.skipped.store(skipped - 1, Ordering::Relaxed);
        }
        skipped == 0 && self.indexes().is_some()
    }

    /// Notes whether a read was served with the answer of this time. All reads that fail with one answer count once.
    pub fn note(&self, is_served: bool, answered_ms: u64) {
        let (penalty, (step, most)) = (self.penalty.load(Ordering::Relaxed), SKIPPED_READS);
        if is_served {
            self.penalty
                .store(penalty.saturating_sub(1), Ordering::Relaxed);
        } else if self.failed_ms.swap(answered_ms, Ordering::Relaxed) != answered_ms
            || answered_ms == 0
        {
            let penalty = most.min(penalty + step);
            self.penalty.store(penalty, Ordering::Relaxed);
            self.skipped.store(penalty, Ordering::Relaxed);
        }
    }
}

impl SharedRangeState {
    /// A read was served on its caller's own thread.
    pub fn read_locally(&self, lookups: KeyLookupCounts) {
        self.local_reads.fetch_add(1, Ordering::Relaxed);
        if lookups.all != 1 {
            let beyond_one = i64::from(lookups.all) - 1;
            self.keys_beyond_one
                .fetch_add(beyond_one, Ordering::Relaxed);
        }
        if lookups.missed > 0 {
            let missed = u64::from(lookups.missed);
            self.keys_missed.fetch_add(missed, Ordering::Relaxed);
        }
    }

    /// A command has used the keys of `footprint` in so many steps. Nothing is counted for a single key.
    #[inline]
    pub fn count_keys(&self, footprint: KeyFootprint, steps: u64, writes: bool) {
        let counters = &self.transactions;
        counters.command(footprint, steps, writes, &self.samples);
    }

    fn found_and_missed(&self) -> [u64; 2] {
        let reads = self.local_reads.load(Ordering::Relaxed);
        let missed = self.keys_missed.load(Ordering::Relaxed);
        let all = reads.saturating_add_signed(self.keys_beyond_one.load(Ordering::Relaxed));
        [all.saturating_sub(missed), missed]
    }

    /// The generation. A reader compares it before and after reading.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// The `version` of the range's current epoch. A reader asks for the generation first.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Relaxed)
    }

    /// End of the lease, monotonic ns; 0 = none. A reader that sees a lease also sees the state that it was given for.
    pub fn lease_until_ns(&self) -> u64 {
        self.lease_until_ns.load(Ordering::Acquire)
    }

    /// The stamp at which the lease began. Earlier writes may have changed no marks. A reader asks for the lease first.
    pub fn leased_since(&self) -> u64 {
        self.leased_since.load(Ordering::Relaxed)
    }

    /// Extends the lease; never shortens it.
    pub fn extend_lease(&self, until_ns: u64) {
        let before_ns = self.lease_until_ns.load(Ordering::Relaxed);
        if before_ns == 0 {
            self.stamp_lease();
        }
        if until_ns > before_ns {
            self.lease_until_ns.store(until_ns, Ordering::Release);
        }
    }

    /// See [`set_applied`](Self::set_applied).
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Publishes the index of an entry before its writes are visible (index-covers-all-seen).
    pub fn set_applied(&self, index: u64) {
        self.applied.store(index, Ordering::Release);
    }

    /// Closes a follower's window: its reads that are not yet validated fail. It does nothing to a leader.
    pub fn close_window(&self) {
        if self.window.indexes().is_some() {
            self.clear_lease();
        }
    }

    /// Ends the lease, and closes the window: reads that are not yet validated fail.
    pub fn clear_lease(&self) {
        // First, so that no reader sees the new generation with the old lease.
        self.lease_until_ns.store(0, Ordering::Relaxed);
        self.window.last.store(0, Ordering::Relaxed);
        self.invalidate();
    }

    fn stamp_lease(&self) {
        let stamp = 1 + self.changes.fetch_add(1, Ordering::AcqRel);
        self.leased_since.store(stamp, Ordering::Relaxed);
    }

    fn invalidate(&self) {
        self.generation.fetch_add(1, Ordering::Release);
        self.changes.fetch_add(1, Ordering::Release);
    }

    /// Publishes bounds, members and leader.
    pub fn set_route(&self, descriptor: &RangeDescriptor, leader: Option<LeaderHint>) {
        let mut route = self.route.write();
        let version = descriptor.epoch.version;
        if self.version.swap(version, Ordering::Relaxed) != version {
            self.stamp_lease();
            self.invalidate();
            self.samples.clear();
        }
        let range = descriptor.clone();
        *route = Some(Arc::new(Route { range, leader }));
        self.routes_generation.fetch_add(1, Ordering::AcqRel);
    }

    /// Whether the key of the next request is to be sampled.
    pub fn is_sampled(&self) -> bool {
        let number = self.reads() + self.writes.load(Ordering::Relaxed);
        self.samples.wants(number)
    }

    /// All reads since the start, by the worker, on other threads and at followers.
    pub fn reads(&self) -> u64 {
        let served = |count: &AtomicU64| count.load(Ordering::Relaxed);
        served(&self.local_reads) + served(&self.worker_reads) + served(&self.granted_reads)
    }

    /// Publishes the other replicas that keep up. That one has caught up counts as a change of the route: somebody may
    /// wait for it.
    pub fn set_keeping_up(&self, replicas: Vec<ReplicaId>) {
        let mut known = self.keeping_up.write();
        if replicas.iter().any(|replica| !known.contains(replica)) {
            self.routes_generation.fetch_add(1, Ordering::AcqRel);
        }
        *known = replicas;
    }

    /// Other replicas that keep up, as the leader last saw.
    pub fn keeping_up(&self) -> Vec<ReplicaId> {
        self.keeping_up.read().clone()
    }

    /// Publishes how many entries the replicas miss that don't keep up.
    pub fn set_missed(&self, missed: Vec<(ReplicaId, u64)>) {
        *self.missed.write() = missed;
    }

    /// How many entries the replicas miss that don't keep up, as the leader last saw.
    pub fn missed(&self) -> Vec<(ReplicaId, u64)> {
        self.missed.read().clone()
    }

    /// Bounds and leader, as this store knows them; `None` while uninitialised.
    pub fn route(&self) -> Option<Arc<Route>> {
        self.route.read().clone()
    }
}

/// The liveness of another store, judged by its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerLiveness {
    /// It was heard within an election timeout.
    Heard,
    /// It is heard, and about to stop.
    Leaving,
    /// It shares a range with this store, and has fallen silent.
    Silent,
}

/// State that all threads of a store share with its worker.
#[derive(Default)]
pub struct StoreShared {
    /// [`Config::boot_id`](crate::config::Config::boot_id), before any range has a lease.
    pub boot_id: AtomicU64,
    cells: RwLock<BTreeMap<RangeId, Arc<SharedRangeState>>>,
    /// Changes with every change of a route.
    routes_generation: Arc<AtomicU64>,
    /// Local reads of replicas that are gone.
    past_reads: AtomicU64,
    /// The cluster's version, as far as this store knows; 0 = not set, which only tests leave so.
    cluster_version: AtomicU32,
    /// The time by a majority's clocks, ms ahead of the monotonic clock.
    time: AtomicI64,
    /// The latest time that may be true, in the same unit. It is no distance to `time`, so the two need not change together.
    time_max: AtomicI64,
    /// How far this store's clock is ahead of the majority's, ms.
    own_clock_ahead: AtomicI64,
    presence: RwLock<BTreeMap<StoreId, PeerLiveness>>,
    /// Stores to which no range but range 1 sends Raft messages. So they get neither data nor votes.
    pub fenced: Arc<RwLock<Vec<StoreId>>>,
    /// Sees the writes that replicas apply.
    pub observer: WriteObserverSlot,
    /// The states of replicas that are being compared.
    pub checksums: crate::checksum::ChecksumSnapshots,
    /// The spans whose written lock keys somebody follows.
    pub journals: KeyJournals,
    /// Show readers that the worker has written in between.
    pub marks: Arc<SeqlockTable>,
    /// Counters and measurements of the store.
    pub metrics: Arc<Metrics>,
    /// Who wants to know of writes. Set at the start, if at all.
    pub notices: OnceLock<WriteNotifier>,
    /// Says which leader has found that the log lacks acknowledged entries. The store then takes no more messages, and its process must end.
    pub lost_entries: OnceLock<String>,
}

impl StoreShared {
    /// What evaluations have to note, see [`crate::notices`].
    pub fn subscriptions(&self) -> u32 {
        self.notices.get().map_or(0, WriteNotifier::subscriptions)
    }

    /// The cell of `range`, if this store has a replica of it.
    pub fn cell(&self, range: RangeId) -> Option<Arc<SharedRangeState>> {
        self.cells.read().get(&range).cloned()
    }

    /// The cell of `range`. Creates it if there is none.
    pub fn cell_or_insert(&self, range: RangeId) -> Arc<SharedRangeState> {
        let fresh = || {
            Arc::new(SharedRangeState {
                routes_generation: self.routes_generation.clone(),
                changes: self.marks.changes.clone(),
                fenced: self.fenced.clone(),
                ..Default::default()
            })
        };
        let mut cells = self.cells.write();
        cells.entry(range).or_insert_with(fresh).clone()
    }

    /// Removes the cell of a replica that is gone, and ends its lease (lease-ends-first, I8).
    pub fn remove(&self, range: RangeId) {
        if let Some(cell) = self.cells.write().remove(&range) {
            cell.clear_lease();
            let reads = cell.local_reads.load(Ordering::Relaxed);
            self.past_reads.fetch_add(reads, Ordering::Relaxed);
            let [found, missed] = cell.found_and_missed();
            self.metrics.lookups.found.add(found);
            self.metrics.lookups.missed.add(missed);
        }
        self.routes_generation.fetch_add(1, Ordering::AcqRel);
    }

    /// Descriptors and leaders of all initialised replicas, by range id.
    pub fn routes(&self) -> Vec<Route> {
        let cells = self.cells.read();
        let routes = cells.values().filter_map(|c| c.route());
        routes.map(|r| (*r).clone()).collect()
    }

    /// Reads answered on the callers' own threads since the start.
    pub fn local_reads(&self) -> u64 {
        let cells = self.cells.read();
        let present = cells
            .values()
            .map(|c| c.local_reads.load(Ordering::Relaxed));
        self.past_reads.load(Ordering::Relaxed) + present.sum::<u64>()
    }

    /// Reads that the present replicas have served, as leaders or followers.
    pub fn served_reads(&self) -> u64 {
        let served = |it: &Arc<SharedRangeState>| {
            it.local_reads.load(Ordering::Relaxed) + it.worker_reads.load(Ordering::Relaxed)
        };
        self.cells.read().values().map(served).sum()
    }

    /// Keys that reads of this store have found and missed since the start.
    pub fn found_and_missed(&self) -> [u64; 2] {
        let cells = self.cells.read();
        let local = cells.values().map(|cell| cell.found_and_missed());
        let others = &self.metrics.lookups;
        let others = [others.found.get(), others.missed.get()];
        local.fold(others, |sum, of_one| {
            [sum[0] + of_one[0], sum[1] + of_one[1]]
        })
    }

    /// Publishes how the other stores are.
    pub fn set_presence(&self, presence: BTreeMap<StoreId, PeerLiveness>) {
        *self.presence.write() = presence;
    }

    /// How `store` is; `None` = it has not spoken, and need not.
    pub fn presence(&self, store: StoreId) -> Option<PeerLiveness> {
        self.presence.read().get(&store).copied()
    }

    /// Whether `store` may be handed a leadership: it was heard within an election timeout, and has
    /// not announced that it is about to stop.
    pub fn may_take_leadership(&self, store: StoreId) -> bool {
        self.presence(store) == Some(PeerLiveness::Heard)
    }

    /// Publishes the time by a majority's clocks, and how far this store's clock is ahead of it.
    pub fn set_time(&self, clocks: &clocks::ClusterClock) {
        self.time_max.store(clocks.time_max(), Ordering::Relaxed);
        self.time.store(clocks.time(), Ordering::Relaxed);
        self.own_clock_ahead
            .store(clocks.own_ahead_ms(), Ordering::Relaxed);
    }

    /// The time by the clocks of a majority of stores, ms since the Unix epoch; see [`crate::clocks`].
    pub fn time_ms(&self, now: ClockReading) -> u64 {
        clocks::time_ms(now, self.time.load(Ordering::Relaxed))
    }

    /// The latest time that may be true, ms since the Unix epoch. It is [`time_ms`](Self::time_ms) once a majority has decided.
    pub fn time_max_ms(&self, now: ClockReading) -> u64 {
        clocks::time_ms(now, self.time_max.load(Ordering::Relaxed))
    }

    /// How far this store's clock is ahead of the majority's, ms.
    pub fn own_clock_ahead_ms(&self) -> i64 {
        self.own_clock_ahead.load(Ordering::Relaxed)
    }

    /// The cluster's version: the formats that all nodes understand, as far as this store knows.
    pub fn cluster_version(&self) -> ClusterVersion {
        let known = ClusterVersion(self.cluster_version.load(Ordering::Relaxed));
        known.max(ClusterVersion::OLDEST)
    }

    /// The cluster's version is known to be at least `version`; it never goes back.
    pub fn raise_cluster_version(&self, version: ClusterVersion) {
        self.cluster_version.fetch_max(version.0, Ordering::Relaxed);
    }

    /// A number that changes with every change of [`routes`](Self::routes).
    pub fn routes_generation(&self) -> u64 {
        self.routes_generation.load(Ordering::Acquire)
    }
}
