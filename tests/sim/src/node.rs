//! One machine: its clock, its disks, and its store while that runs.
//!
//! The store is the product's own [`Worker`] with the product's own log and the in-memory engine. This file replaces
//! the product's shell (mailbox, syncs, connections) and works in virtual time. While a sync is in progress, arriving
//! events wait.

use crate::backups::storage::BUCKET;
use crate::bugs::FaultyCollector;
use crate::checker::health::Replies;
use crate::effects::OpenCall;
use crate::frontend::Frontends;
use crate::startup::Program;
use crate::workloads::items::Items;
use crate::world::clock::Clock;
use crate::world::log::{DiskFailure, LogCopy, ObservedLog, SharedLogCopy};
use crate::world::machine::SimMachine;
use crate::world::random::{Fnv, stream_of};
use crate::world::runtime::{Effect, SimFiles};
use crate::world::schedule::Time;
use rand::RngExt;
use rand::rngs::SmallRng;
use rangekv_backup::closed_scopes::{ClosedScopes, ScopeGuardedRedis};
use rangekv_backup::load::BulkLoadModel;
use rangekv_model::eval::View;
use rangekv_model_redis::RedisModel;
use rangekv_model_search::{SearchModel, StoreIndexes};
use rangekv_node::eviction::EvictionState;
use rangekv_node::identity::{FirstStartMode, SeedAddresses};
use rangekv_node::placement::PlacementServer;
use rangekv_node::placement::notifying_model::NotifyingPlacementModel;
use rangekv_node::world::World;
use rangekv_node::{NodeParts, create_initial_ranges};
use rangekv_proto::{
    ClusterVersion, EvaluatorId, RangeId, ReplySink, RequestError, Response, StoreId,
};
use rangekv_router_redis::session::Config as FrontendConfig;
use rangekv_store::config::{Config, ElectionTimeoutSource};
use rangekv_store::engine::StateEngine;
use rangekv_store::engine::mem::MemEngine;
use rangekv_store::engine::record_cache::CachedEngine;
use rangekv_store::engine::statistics::{StatisticsEngine, SummaryCache};
use rangekv_store::engine::write_buffer::{BufferedEngine, MemtableLimits};
use rangekv_store::event::{ClockReading, Event, OffloadedWork, Outbox};
use rangekv_store::journal::StoreJournals;
use rangekv_store::log::disk::{PowerLossOutcome, SimDisk, TornWrite};
use rangekv_store::log::segmented::{LogConfig, SegmentedLog};
use rangekv_store::log::{RecoveredLog, SyncJob};
use rangekv_store::reader::{LocalReader, PendingRead};
use rangekv_store::shared::StoreShared;
use rangekv_store::worker::stall::{STUCK_NS, is_turned_away, turn_away};
use rangekv_store::worker::{Evaluators, ReplicaSummary, SecondaryWorker, Worker};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex};

/// Room for a few dozen records, so that records are evicted.
const CACHE_BYTES: u64 = 12 << 10;
/// Records in a memtable of the write buffer, by seed. With one, every batch goes to the engine at once.
const MEMTABLE_RECORDS: [usize; 3] = [1, 6, 40];

/// Sizes and times for the stores of one run. Ticks, promises and the election timeout are always the product's.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// Time without requests after which a group may quiesce, in ms.
    pub idle_ms: u64,
    /// The most requests that wait in a range.
    pub waiting_max: usize,
    /// Log kept per range, bytes.
    pub log_keep_bytes: u64,
    /// Log size per range, in bytes, above which a lagging replica gets a snapshot.
    pub log_max_bytes: u64,
    /// Size of a log segment, bytes.
    pub segment_bytes: u64,
    /// Log that is kept for stores that were away, bytes.
    pub truncated_bytes_max: u64,
    /// Share of the optional waits for a sync that rounds skip.
    pub syncs_later: f64,
    /// Maximum number of records that a command writes in one log entry.
    pub chunk_records_max: usize,
    /// Steps after which an evaluation continues outside the worker.
    pub evaluation_steps_max: u64,
    /// What a replica remembers of the outcomes of writes, bytes.
    pub outcome_bytes_max: usize,
    /// How long reservations last without a sign of their transaction, ms.
    pub reserved_ms: u64,
    /// Secondary workers to which each worker assigns replicas.
    pub secondaries: usize,
    /// The group commit wakes up to this much late for a member, so that others join it.
    pub group_delay_max: Time,
}

/// Responses of the store that the simulation has not taken yet.
#[derive(Default)]
struct Responses(Mutex<Vec<(u64, Response)>>);

impl ReplySink for Responses {
    fn complete(&self, token: u64, response: Response) {
        self.0.lock().expect("one thread").push((token, response));
    }

    fn at_work(&self, token: u64) {
        self.complete(token, Err(RequestError::AtWork));
    }
}

/// The process of a store.
pub struct Process {
    worker: Worker,
    secondaries: Vec<Arc<SecondaryWorker>>,
    /// The state engine with the writes that have not reached it yet.
    state: Arc<BufferedEngine<StatisticsEngine>>,
    /// The same, behind the record cache.
    cached: Arc<CachedEngine<BufferedEngine<StatisticsEngine>>>,
    /// Its shards of search indexes.
    pub indexes: Arc<StoreIndexes>,
    shared: Arc<StoreShared>,
    sink: Arc<Responses>,
    inbox: Vec<Event>,
    /// The first half of a round is done, but its sync is not.
    pub syncing: bool,
    syncs_later: f64,
    /// Syncs for which no round waits, by sequence, with their start time.
    jobs: BTreeMap<u64, (SyncJob, Time)>,
    /// The one of these for which the worker waits after all, and since when.
    pub overdue: Option<(u64, Time)>,
    /// The process is paused until this time.
    pub paused_until: Time,
    /// When its next round is due.
    pub round_at: Option<Time>,
    /// When that round would begin if there were a core at once.
    pub called_at: Time,
    /// When the last sync began for which a round waits.
    pub sync_began: Time,
    pub(crate) machine: Arc<SimMachine>,
    /// Local reads that wait for their validation.
    reads: BTreeMap<u64, PendingRead>,
    /// The frontend, where client connections end.
    pub frontends: Frontends,
    /// The product's node.
    pub node: Arc<rangekv_node::Node>,
    /// Its calls that have no response yet.
    pub(crate) calls: BTreeMap<u64, OpenCall>,
    /// When the heartbeats that it has not answered yet have arrived, by token.
    pub(crate) heartbeats: BTreeMap<u64, Time>,
    /// It may serve with no earlier change of the metadata.
    pub(crate) metadata_floor: u64,
    /// When a link to another store was last up.
    pub(crate) reached_others_at: Time,
    pub(crate) replies: Replies,
}

/// A simulated machine: its clock, its disks, and its store while that runs.
pub struct Node {
    /// Id of the store on this machine; 0 = it has not joined yet.
    pub store: StoreId,
    /// The machine's clock.
    pub clock: Clock,
    /// The state engine. It outlives the process.
    pub engine: Arc<MemEngine>,
    /// The disk of the log. It outlives the process.
    pub disk: SimDisk,
    /// A copy of the log's contents.
    pub log_copy: SharedLogCopy,
    pub(crate) files: Arc<SimFiles>,
    /// What its command line tells an empty store to do.
    pub first_start: FirstStartMode,
    /// The running process, if any.
    pub(crate) program: Option<Program>,
    /// The store in that process, once it is a member.
    pub process: Option<Process>,
    /// Number of processes started so far. Events for an earlier process are ignored.
    pub incarnation: u64,
    /// Mean duration of a sync.
    pub sync_mean: Time,
    /// No sync ends before this time.
    pub disk_hangs_until: Time,
    /// How long the worker waits for a core, on average.
    pub core_wait: Time,
    /// The machine is lost for good.
    pub wiped: bool,
    /// Its directory is an older copy of a store's, and must be shut out.
    pub is_copy: bool,
    /// A background flush is in progress.
    pub flushing: bool,
    /// The newest cluster version that the installed program supports.
    pub supports: ClusterVersion,
    /// The cluster's version, as the store has last used it.
    pub cluster: ClusterVersion,
    /// The store has heard, in this or an earlier process, that range 1 has registered it.
    pub has_registered: bool,
    seed: u64,
    tuning: Tuning,
    pub(crate) frontend_config: FrontendConfig,
}

/// The result of running a part of the store.
pub enum Ran<T> {
    /// It completed.
    Done(T),
    /// The disk failed, and the process ended.
    Died(String),
}

pub(crate) fn guarded<T>(f: impl FnOnce() -> T) -> Ran<T> {
    match catch_unwind(AssertUnwindSafe(f)) {
        Ok(value) => Ran::Done(value),
        Err(cause) => match cause.downcast::<DiskFailure>() {
            Ok(failure) => Ran::Died(failure.0),
            Err(cause) => resume_unwind(cause),
        },
    }
}

impl Node {
    /// Creates an empty machine without a running process.
    pub fn new(
        seed: u64,
        clock: Clock,
        sync_mean: Time,
        tuning: Tuning,
        frontend_config: FrontendConfig,
    ) -> Node {
        Node {
            store: StoreId(0),
            clock,
            engine: Arc::new(MemEngine::new()),
            disk: SimDisk::new(),
            log_copy: SharedLogCopy::default(),
            process: None,
            incarnation: 0,
            sync_mean,
            disk_hangs_until: 0,
            core_wait: 0,
            wiped: false,
            is_copy: false,
            flushing: false,
            supports: ClusterVersion::CURRENT,
            files: Arc::default(),
            first_start: FirstStartMode::Wait,
            program: None,
            cluster: ClusterVersion::CURRENT,

            has_registered: false,
            seed,
            tuning,
            frontend_config,
        }
    }

    fn config(&self) -> Config {
        let mut boot = Fnv::default();
        boot.number(self.store.0);
        boot.number(self.incarnation);
        Config {
            idle_ms: self.tuning.idle_ms,
            pending_writes_bytes_max: 64 << 10,
            waiting_max: self.tuning.waiting_max,
            reserved_ms: self.tuning.reserved_ms,
            chunk_records_max: self.tuning.chunk_records_max,
            evaluation_steps_max: self.tuning.evaluation_steps_max,
            clear_records_min: (self.seed % 3).max(1) as usize,
            entry_bytes_max: 4 << 10,
            outcome_bytes_max: self.tuning.outcome_bytes_max,
            log_keep_bytes: self.tuning.log_keep_bytes,
            log_max_bytes: self.tuning.log_max_bytes,
            log_total_bytes_max: self.tuning.log_max_bytes * 64,
            catch_up_entries_max: 100,
            ..Config::new(self.store, boot.value())
        }
    }

    fn log_config(&self) -> LogConfig {
        LogConfig {
            segment_bytes: self.tuning.segment_bytes,
            target_bytes: self.tuning.segment_bytes * 4,
            truncated_bytes_max: self.tuning.truncated_bytes_max,
        }
    }

    pub(crate) fn open_log(&self) -> Result<(SegmentedLog<SimDisk>, RecoveredLog), String> {
        SegmentedLog::open(self.disk.clone(), self.log_config())
            .map_err(|e| format!("store {} can't open its log: {e}", self.store))
    }

    /// Starts the store in the running program, with the contents of the disks. An error is a bug that was found.
    pub fn start(&mut self, now: Time, sends_heartbeats: bool) -> Result<(), String> {
        let (membership, world) = self.program().handles();
        membership
            .with_data(|data| data.check_state(&*self.engine))
            .map_err(|e| e.to_string())?;
        let opened = self.program().log.take();
        let (log, recovered) = opened.map_or_else(|| self.open_log(), Ok)?;
        self.check_recovered(&recovered)?;
        self.log_copy = Arc::new(Mutex::new(LogCopy::recovered(&recovered)));
        let log = Box::new(ObservedLog::new(log, self.log_copy.clone()));
        let shared = Arc::new(StoreShared::default());
        shared.raise_cluster_version(membership.versions().cluster);
        let (closed, eviction) = (Arc::<ClosedScopes>::default(), EvictionState::new(0));
        let seed = self.seed ^ self.incarnation;
        let (statistics, state) = self.open_engine(seed);
        let engine = Arc::new(CachedEngine::new(
            state.clone(),
            (CACHE_BYTES, 48 << 10),
            seed,
        ));
        let indexes = self.indexes(shared.clone(), engine.clone());
        let closed_to_search = closed.clone();
        let search = SearchModel {
            indexes: indexes.clone(),
            closed: Box::new(move || closed_to_search.redis()),
        };
        let placement = Arc::new(NotifyingPlacementModel(Arc::default()));
        let redis = ScopeGuardedRedis(closed.clone(), Some(eviction.clone()));
        let load = BulkLoadModel(closed.clone());
        let evaluators = Evaluators::new([
            (EvaluatorId::PLACEMENT, placement.clone() as _),
            (EvaluatorId::REDIS, Arc::new(redis) as _),
            (EvaluatorId::LOAD, Arc::new(load) as _),
            (EvaluatorId::DYNAMO, Arc::new(Items(state.clone())) as _),
            (EvaluatorId::SEARCH, Arc::new(search) as _),
            (FaultyCollector::ID, Arc::new(FaultyCollector) as _),
        ]);
        let mut worker = Worker::recover(
            self.config(),
            self.draw_election_ticks(),
            engine.clone(),
            log,
            recovered,
            shared.clone(),
            evaluators.clone(),
            self.clock.read(now),
        )
        .map_err(|e| format!("store {} can't start: {e}", self.store))?;
        create_initial_ranges(&mut worker, &membership, &shared, || self.clock.read(now))
            .map_err(|e| e.to_string())?;
        let secondaries = (0..self.tuning.secondaries).map(|_| worker.add_secondary_worker(|_| {}));
        let secondaries = secondaries.collect();
        worker.use_secondary_workers(self.tuning.secondaries);
        let machine = Arc::new(SimMachine {
            me: self.store,
            world,
            reader: LocalReader::new(shared.clone(), engine.clone(), evaluators),
            shared: shared.clone(),
            book: membership.book.clone(),
            heartbeat_trigger: Arc::default(),
            gauges: Default::default(),
        });
        let models = (closed, eviction, &*placement);
        let node = self.start_node(
            &machine,
            (engine.clone(), statistics),
            models,
            sends_heartbeats,
        )?;
        let frontends = Frontends::new(&node, &machine.world, self.frontend_config, self.tuning);
        self.process = Some(Process {
            worker,
            secondaries,
            state,
            cached: engine,
            indexes,
            shared,
            sink: Arc::default(),
            inbox: Vec::new(),
            syncing: false,
            syncs_later: self.tuning.syncs_later,
            jobs: BTreeMap::new(),
            overdue: None,
            paused_until: 0,
            round_at: None,
            called_at: 0,
            sync_began: 0,
            machine,
            reads: BTreeMap::new(),
            frontends,
            node,
            calls: BTreeMap::new(),
            heartbeats: BTreeMap::new(),

            metadata_floor: 0,
            reached_others_at: now,
            replies: Replies::default(),
        });
        if sends_heartbeats {
            self.process().start_monitor();
        }
        Ok(())
    }

    fn open_engine(
        &self,
        seed: u64,
    ) -> (Arc<StatisticsEngine>, Arc<BufferedEngine<StatisticsEngine>>) {
        let bounds = MemtableLimits {
            records: MEMTABLE_RECORDS[(self.seed / 3 % 3) as usize],
            bytes: 8 << 10,
        };
        // Some starts find the journal damaged, and count everything anew.
        if seed.is_multiple_of(5) {
            let mut batch = rangekv_store::engine::WriteBatch::default();
            batch.put(
                rangekv_store::engine::statistics::journal_key(0),
                vec![0x80_u8],
            );
            self.engine.write(&batch);
        }
        let statistics =
            StatisticsEngine::open(self.engine.clone(), &RedisModel).with_memory_index(500);
        let statistics = Arc::new(statistics.with_cache(SummaryCache::new(400, seed)));
        // The nemesis stands for the thread that moves the write buffer's records to the engine.
        let state = Arc::new(BufferedEngine::new(statistics.clone(), bounds, seed, || {}));
        (statistics, state)
    }

    fn draw_election_ticks(&self) -> ElectionTimeoutSource {
        let mut draws = stream_of(self.seed, "election", self.store.0 << 32 | self.incarnation);
        let least = self.config().election_ticks;
        Box::new(move |_: RangeId| draws.random_range(least..2 * least))
    }

    /// Makes the product's node, and spawns its tasks.
    fn start_node(
        &self,
        machine: &Arc<SimMachine>,
        (engine, statistics): (Arc<dyn StateEngine>, Arc<StatisticsEngine>),
        (closed, eviction, placement): (
            Arc<ClosedScopes>,
            Arc<EvictionState>,
            &NotifyingPlacementModel,
        ),
        sends_heartbeats: bool,
    ) -> Result<Arc<rangekv_node::Node>, String> {
        let (world, shared) = (Arc::new(machine.world.clone()), machine.shared.clone());
        let parts = NodeParts {
            placement: PlacementServer::new(
                self.store,
                shared.clone(),
                machine.clone(),
                world.clone(),
            ),
            machine: machine.clone(),
            membership: self.program.as_ref().expect("it runs").membership.clone(),
            stores: machine.clone(),
            heartbeat_stores: machine.clone(),
            heartbeat_trigger: machine.heartbeat_trigger.clone(),
            boot_id: self.config().boot_id,
            buckets: [(BUCKET.into(), BUCKET.into())].into(),
            has_own_keys: false,
            placement_writes: placement.0.clone(),
            world,
            shared,
            engine,
            statistics,
            closed,
            eviction,
        };
        let node = rangekv_node::Node::new(parts).map_err(|e| e.to_string())?;
        let mut tasks = node.data_tasks();
        if sends_heartbeats {
            tasks.extend(node.membership_tasks(SeedAddresses::default()));
        }
        for task in tasks {
            let world = machine.world.clone();
            machine
                .world
                .spawn(async move { world.emit(Effect::Exit(task.await.to_string())) });
        }
        Ok(node)
    }

    /// Whether a task of its process can run now.
    pub(crate) fn has_woken(&self, now: Time) -> bool {
        self.program
            .as_ref()
            .is_some_and(|it| it.runtime.has_work())
            && self
                .process
                .as_ref()
                .is_none_or(|it| it.paused_until <= now)
    }

    /// In some seeds, shards soon run out of memory.
    fn indexes(&self, shared: Arc<StoreShared>, engine: Arc<dyn StateEngine>) -> Arc<StoreIndexes> {
        let program = self.program.as_ref().expect("it runs");
        let world = program.runtime.world.clone();
        let journals = StoreJournals {
            clock: Arc::new(move || world.now().mono_ns),
            shared,
            engine,
        };
        let memory_bytes = if self.seed.is_multiple_of(7) {
            4 << 10
        } else {
            1 << 30
        };
        Arc::new(StoreIndexes::new(Box::new(journals), None, memory_bytes))
    }

    /// Checks that the log still has everything that was durable.
    fn check_recovered(&self, found: &RecoveredLog) -> Result<(), String> {
        let log_copy = self.log_copy.lock().expect("one thread");
        for (range, durable) in &log_copy.durable {
            let Some(group) = found.groups.get(range) else {
                let buried = found.tombstones.contains_key(range);
                if durable.term > 0 && !buried {
                    return Err(format!("store {}: the log lost range {range}", self.store));
                }
                continue;
            };
            let hs = &group.hard_state;
            let forgotten = durable.vote != 0 && hs.vote != durable.vote;
            if hs.term < durable.term || hs.term == durable.term && forgotten {
                return Err(format!(
                    "store {}: range {range} had term {} and vote {} on disk, now {} and {}",
                    self.store, durable.term, durable.vote, hs.term, hs.vote
                ));
            }
        }
        Ok(())
    }

    /// Ends the process. `rng` and the kind of crash decide which unsynced data survives. Returns the numbers of lost
    /// state batches and lost log writes.
    pub fn crash(&mut self, now: Time, rng: &mut SmallRng, power_cut: bool) -> (usize, usize) {
        let Some(mut process) = self.process.take() else {
            return (0, 0);
        };
        if process.syncing && rng.random_bool(0.5) {
            // The sync was complete, but its result was not processed.
            let clock = self.clock.read(now);
            let _ = guarded(|| process.worker.sync(clock));
        }
        for (_, (job, _)) in std::mem::take(&mut process.jobs) {
            if rng.random_bool(0.3) {
                let _ = (job.work)();
            }
        }
        drop(process);
        let unflushed = self.engine.unflushed_batches();
        let keep = if rng.random_bool(0.5) {
            0
        } else {
            rng.random_range(0..=unflushed)
        };
        let batches = self.engine.crash(keep);
        if !power_cut {
            return (batches, 0);
        }
        let unsynced = self.disk.unsynced_writes();
        let keep = rng.random_range(0..=unsynced);
        let bytes = self.disk.last_unsynced_bytes();
        let torn = (keep == unsynced && bytes > 0 && rng.random_bool(0.8)).then(|| {
            let at = rng.random_range(0..bytes);
            if rng.random_bool(0.5) {
                TornWrite::Cut(at)
            } else {
                TornWrite::Zero(at)
            }
        });
        self.disk.crash(PowerLossOutcome { keep, torn });
        self.clock.reboot(now, rng.random_range(0..10_000_000_000));
        (batches, unsynced - keep)
    }

    /// The state engine, with all that the process has applied.
    pub fn settled(&self) -> Arc<MemEngine> {
        if let Some(process) = &self.process {
            process.state.settle();
        }
        self.engine.clone()
    }

    /// The time on this machine.
    pub fn now(&self, now: Time) -> ClockReading {
        self.clock.read(now)
    }

    /// The running program. Panics if there is none.
    pub(crate) fn program(&mut self) -> &mut Program {
        self.program.as_mut().expect("the program runs")
    }

    /// The running process. Panics if there is none.
    pub fn process(&mut self) -> &mut Process {
        self.process.as_mut().expect("the process runs")
    }

    /// When the worker's next tick is due.
    pub fn next_tick(&self) -> Time {
        let process = self.process.as_ref().expect("the process runs");
        self.clock.when(process.worker.next_tick())
    }
}

impl Process {
    /// Pauses the process from `now` on, for at least `time`.
    pub(crate) fn pause(&mut self, now: Time, time: Time) {
        let from = self.paused_until.max(now);
        self.paused_until = from.max(now + time);
        self.replies.leave_out(self.paused_until - from);
    }

    /// Does work that the worker has handed over. After an installation, checks that the record cache shows what has
    /// changed (cache-never-older, I15). Clients would seldom notice: the cache is small, and the replica does not lead.
    pub fn run_offloaded(&self, work: OffloadedWork) -> Result<Event, String> {
        if !matches!(work, OffloadedWork::Install(_)) {
            return Ok(work.run());
        }
        let records = || {
            let mut all = BTreeSet::new();
            self.state.scan(&[], &[], &mut |key, value| {
                all.insert((key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            });
            all
        };
        let (before, done, after) = (records(), work.run(), records());
        let mut changed = before.symmetric_difference(&after);
        match changed.find(|(key, _)| self.cached.get(key) != self.state.get(key)) {
            Some((key, _)) => Err(format!(
                "the cache has {} from before a snapshot",
                key.escape_ascii()
            )),
            None => Ok(done),
        }
    }

    /// Whether range 1 has registered this process.
    pub fn is_registered(&self) -> bool {
        self.node
            .heartbeats
            .membership_state
            .registered
            .load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Number of ranges absorbed since the process started.
    pub fn absorbed(&self) -> u64 {
        self.shared.metrics.merges.get()
    }

    /// Puts an event into the mailbox.
    pub fn deliver(&mut self, event: Event) {
        self.inbox.push(event);
    }

    /// Adds a client's request to the mailbox. The response will carry `token`.
    pub fn request(&mut self, request: rangekv_proto::Request, token: u64) {
        let sink: Arc<dyn ReplySink> = self.sink.clone();
        self.inbox.push(Event::Request {
            request,
            sink,
            token,
            arrived_ns: 0,
        });
    }

    /// Does what the product's watchdog and mailbox do for a stuck worker. Returns whether it is stuck.
    pub fn watch_worker(&mut self, now: Time) -> bool {
        let own = self.syncing.then_some(self.sync_began);
        let since = own.or(self.overdue.map(|(_, since)| since));
        let is_stuck = since.is_some_and(|since| now >= since + STUCK_NS);
        self.machine.gauges.lock().is_stuck = is_stuck;
        if is_stuck {
            self.inbox
                .extract_if(.., |it| is_turned_away(it))
                .for_each(turn_away);
        }
        is_stuck
    }

    /// Whether a round would have work now.
    pub fn has_work(&self) -> bool {
        !self.inbox.is_empty() || self.worker.has_work()
    }

    /// Processes the mailbox, and runs the first half of a round.
    pub fn begin(&mut self, now: ClockReading, out: &mut Outbox) -> Ran<bool> {
        let mut inbox = std::mem::take(&mut self.inbox);
        guarded(|| {
            let now = self.worker.sort(now, &mut inbox);
            for event in inbox {
                self.worker.handle(now, event);
                self.worker.check_replicas();
            }
            let must_sync = self.worker.begin_round(now, out);
            self.syncing = true;
            must_sync
        })
    }

    /// The worker.
    pub fn worker(&self) -> &Worker {
        &self.worker
    }

    /// The records, with all that the process has applied.
    pub fn state(&self) -> &dyn View {
        &*self.state
    }

    /// The secondary workers that have got work since the last call.
    pub fn take_called(&mut self) -> BTreeSet<usize> {
        self.worker.take_called()
    }

    /// Runs a whole round of a secondary worker with at most `events_max` events. Returns `None` if it had nothing to do, and
    /// otherwise the sequence of the sync that it has started, if any.
    pub fn run_secondary(
        &mut self,
        secondary: usize,
        (now, time): (ClockReading, Time),
        events_max: usize,
        out: &mut Outbox,
    ) -> Ran<Option<Option<u64>>> {
        guarded(|| {
            let secondary = &self.secondaries[secondary];
            let mut turn = secondary.turn(|| now)?;
            let late = turn.events.split_off(events_max.min(turn.events.len()));
            secondary.put_back(&turn, late);
            let worker = &mut *turn.worker;
            for event in turn.events.drain(..) {
                worker.handle(now, event);
            }
            let mut job = None;
            if worker.begin_round(now, out) {
                job = worker.sync_later();
                if job.is_none() {
                    worker.sync(now);
                }
            }
            worker.finish_round(now, out);
            worker.check_replicas();
            let sequence = job.as_ref().map(|job| job.sequence);
            self.jobs.extend(job.map(|job| (job.sequence, (job, time))));
            Some(sequence)
        })
    }

    /// Completes the sync of a round.
    pub fn sync(&mut self, now: ClockReading) -> Ran<()> {
        guarded(|| self.worker.sync(now))
    }

    /// Starts the sync of a round without waiting for it, if that is allowed. Returns its sequence.
    pub fn sync_later(&mut self, now: Time) -> Ran<Option<u64>> {
        guarded(|| {
            let job = self.worker.sync_later()?;
            let sequence = job.sequence;
            self.jobs.insert(sequence, (job, now));
            Some(sequence)
        })
    }

    /// Completes a sync for which no round waited.
    pub fn end_job(&mut self, (clock, now): (ClockReading, Time), sequence: u64) -> Ran<()> {
        let Some((job, began)) = self.jobs.remove(&sequence) else {
            return Ran::Done(());
        };
        if let Err(error) = (job.work)() {
            return Ran::Died(error.to_string());
        }
        self.overdue.take_if(|(awaited, _)| *awaited == sequence);
        let took_ns = now - began;
        self.machine
            .gauges
            .lock()
            .pacer
            .synced(clock.mono_ns / 1_000, took_ns / 1_000);
        self.inbox.push(Event::Synced { sequence, took_ns });
        Ran::Done(())
    }

    /// Share of the optional waits for a sync that rounds skip.
    pub fn syncs_later(&self) -> f64 {
        self.syncs_later
    }

    /// Runs the second half of a round.
    pub fn finish(&mut self, (now, time): (ClockReading, Time), out: &mut Outbox) -> Ran<()> {
        self.syncing = false;
        guarded(|| {
            self.worker.finish_round(now, out);
            let mut jobs = self.jobs.iter();
            let overdue = jobs.find(|(_, (_, began))| self.worker.is_sync_overdue(time - began));
            self.overdue = overdue.map(|(sequence, _)| (*sequence, time));
            self.worker.assign();
            self.worker.check_replicas();
        })
    }

    /// Takes the responses since the last call.
    pub fn take_responses(&mut self) -> Vec<(u64, Response)> {
        std::mem::take(&mut *self.sink.0.lock().expect("one thread"))
    }

    /// The first step of a local read. Returns whether there is a second step.
    pub fn begin_read(
        &mut self,
        now: ClockReading,
        token: u64,
        request: &rangekv_proto::Request,
    ) -> bool {
        let rangekv_proto::RequestBody::Command {
            evaluator,
            read_only: true,
            command,
        } = &request.body
        else {
            return false;
        };
        self.machine.world.set_clock(now);
        let pending =
            self.machine
                .reader
                .begin(request.range, request.version, *evaluator, command, now);
        let begun = pending.is_some();
        self.reads.extend(pending.map(|read| (token, read)));
        begun
    }

    /// The second step of a local read. Returns the reply if the read was linearizable.
    pub fn validate_read(&mut self, now: ClockReading, token: u64) -> Option<bytes::Bytes> {
        self.reads
            .remove(&token)
            .and_then(|read| read.validate(now))
    }

    /// The state of the worker's replicas.
    pub fn groups(&self, now: ClockReading) -> Vec<ReplicaSummary> {
        self.worker.groups(now)
    }

    /// The state that the worker shares with other threads.
    pub fn shared(&self) -> &StoreShared {
        &self.shared
    }

    /// Hash of a range's applied state.
    pub fn state_hash(&self, range: RangeId) -> Option<u64> {
        self.worker.state_hash(range)
    }
}
