//! Opens a store's data: the state engine, the raft log, and the worker over both.

use super::directory_watch;
use crate::clock;
use crate::memory::MemoryBudgets;
use crate::search::SearchService;
use anyhow::Context;
use rangekv_backup::closed_scopes::{ClosedScopes, ScopeGuardedRedis};
use rangekv_backup::load::BulkLoadModel;
use rangekv_model::eval::Evaluator;
use rangekv_model_dynamo::DynamoModel;
use rangekv_model_redis::RedisModel;
use rangekv_node::create_initial_ranges;
use rangekv_node::eviction::EvictionState;
use rangekv_node::identity::membership::Membership;
use rangekv_node::identity::replacement::ReplacementRecord;
use rangekv_node::placement::notifying_model::NotifyingPlacementModel;
use rangekv_proto::{EvaluatorId, StoreId};
use rangekv_store::config::{Config, ElectionTimeoutSource};
use rangekv_store::engine::StateEngine;
use rangekv_store::engine::mem::VolatileEngine;
use rangekv_store::engine::record_cache::CachedEngine;
use rangekv_store::engine::rocks::{RocksConfig, RocksEngine};
use rangekv_store::engine::statistics::{StatisticsEngine, SummaryCache};
use rangekv_store::engine::write_buffer::{BufferedEngine, MemtableLimits};
use rangekv_store::journal::StoreJournals;
use rangekv_store::log::disk::{FileDisk, LogDisk, NullDisk, PinnedFiles};
use rangekv_store::log::segmented::{LogConfig, SegmentedLog};
use rangekv_store::shared::StoreShared;
use rangekv_store::worker::inspection::inspect;
use rangekv_store::worker::{Evaluators, Worker};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use tokio::sync::Notify;

/// A thread scans all cached records after a replica has gone or got a snapshot: some tens of milliseconds.
const RECORDS_BYTES_MAX: usize = 128 << 20;

/// A store over its data, not yet running.
pub struct OpenedStore {
    /// Owns the replicas.
    pub worker: Worker,
    /// Holds the applied state.
    pub engine: Arc<dyn StateEngine>,
    /// The layer of `engine` that counts its records.
    pub statistics: Arc<StatisticsEngine>,
    /// What the worker publishes.
    pub shared: Arc<StoreShared>,
    /// The data models.
    pub evaluators: Evaluators,
    /// What they heed of restores. Nothing is closed yet.
    pub closed: Arc<ClosedScopes>,
    /// They tell it which keys are used.
    pub eviction: Arc<EvictionState>,
    /// They signal each write to range 1.
    pub placement_writes: Arc<Notify>,
    /// The indexes over what it has applied.
    pub search: SearchService,
    /// Identifies this process to other stores.
    pub boot_id: u64,
    /// It has made its first ranges just now.
    pub is_new: bool,
}

/// The shares of the caches, bytes. A quarter, up to [`RECORDS_BYTES_MAX`], is for single records that are read again and again,
/// an eighth for scans, and the rest for blocks of files, with their indexes and filters.
struct CacheShares {
    records: usize,
    spans: usize,
    summaries: usize,
    expiries: usize,
    blocks: usize,
}

impl CacheShares {
    fn of(memory: &MemoryBudgets) -> anyhow::Result<Self> {
        let all = usize::try_from(memory.cache)?;
        let records = (all / 4).min(RECORDS_BYTES_MAX);
        let (spans, summaries, expiries) = (all / 8, records / 4, all / 10);
        Ok(CacheShares {
            records,
            spans,
            summaries,
            expiries,
            blocks: all - records - spans - summaries - expiries,
        })
    }
}

/// Opens the data of a store that is a member of a cluster, and creates its initial ranges if that was
/// not done yet. Blocks on the disk.
pub fn open(membership: &Membership, memory: MemoryBudgets) -> anyhow::Result<OpenedStore> {
    let (state, log) = membership.with_data(|data| (data.state(), data.log()));
    let records = inspect(&state, &log)?;
    membership.with_data(|data| data.check_state(&records))?;
    let shares = CacheShares::of(&memory)?;
    let config = RocksConfig {
        block_cache_bytes: shares.blocks,
        memtable_bytes: usize::try_from(memory.memtable)?,
        ..RocksConfig::default()
    };
    let rocks = Arc::new(RocksEngine::open(&state, &config)?);
    let watched = Arc::downgrade(&rocks);
    let recent = SummaryCache::new(shares.summaries, rand::random());
    let statistics = StatisticsEngine::open(rocks, &RedisModel).with_cache(recent);
    let statistics = Arc::new(statistics.with_memory_index(shares.expiries));
    let engine = with_write_buffer(statistics.clone())?;
    let cached_bytes = (shares.records as u64, shares.spans);
    let engine = Arc::new(CachedEngine::new(engine, cached_bytes, rand::random()));
    let (mut disk, pins) = (FileDisk::open(&log)?, PinnedFiles::default());
    disk.pin_segments(pins.clone())
        .context("opening the log's segments")?;
    let search = membership.with_data(|data| data.search());
    let opened = recover(membership, memory, (engine, statistics), disk, Some(search))?;
    // Last, because a start that finds damage may set the files aside (files-stay-in-place).
    directory_watch::start(pins, watched, membership).context("watching the data directory")?;
    Ok(opened)
}

/// Makes the store of a throwaway node. Its records lie in memory, so it needs no caches.
pub fn open_in_memory(
    membership: &Membership,
    memory: MemoryBudgets,
) -> anyhow::Result<OpenedStore> {
    let statistics = StatisticsEngine::open(Arc::new(VolatileEngine::default()), &RedisModel);
    let statistics = Arc::new(statistics.with_memory_index(CacheShares::of(&memory)?.expiries));
    let engine = with_write_buffer(statistics.clone())?;
    recover(membership, memory, (engine, statistics), NullDisk, None)
}

/// Makes the worker over `engine` and the log on `disk`. Without a directory for search, indexes lie in memory.
fn recover(
    membership: &Membership,
    memory: MemoryBudgets,
    (engine, statistics): (Arc<dyn StateEngine>, Arc<StatisticsEngine>),
    disk: impl LogDisk + 'static,
    search_directory: Option<PathBuf>,
) -> anyhow::Result<OpenedStore> {
    let me = membership
        .identity()
        .context("a store that is no member holds no data")?;
    let shared = Arc::new(StoreShared::default());
    let (log, recovered) = SegmentedLog::open(disk, LogConfig::default())?;
    let witness = &membership.witness;
    witness.begin(membership, log.durable_sequence())?;
    let (closed, placement_writes) = (Arc::<ClosedScopes>::default(), Arc::<Notify>::default());
    let journals = StoreJournals {
        shared: shared.clone(),
        engine: engine.clone(),
        clock: Arc::new(clock::mono_ns),
    };
    let config = Config {
        log_total_bytes_max: memory.log,
        flush_ticks: 100,
        is_in_memory: search_directory.is_none(),
        pending_writes_bytes_max: usize::try_from(memory.pending_writes)?,
        ..Config::new(StoreId(me.store), rand::random())
    };
    let search = SearchService::new(journals, search_directory, usize::try_from(memory.search)?);
    let eviction = EvictionState::new(memory.cache / 6);
    let placement = Arc::new(NotifyingPlacementModel(placement_writes.clone()));
    let redis = Arc::new(ScopeGuardedRedis(closed.clone(), Some(eviction.clone())));
    let evaluators = Evaluators::new([
        (EvaluatorId::PLACEMENT, placement as Arc<dyn Evaluator>),
        (EvaluatorId::REDIS, redis),
        (EvaluatorId::DYNAMO, Arc::new(DynamoModel)),
        (EvaluatorId::LOAD, Arc::new(BulkLoadModel(closed.clone()))),
        (EvaluatorId::SEARCH, Arc::new(search.model(closed.clone()))),
    ]);
    shared.raise_cluster_version(membership.versions().cluster);
    let boot_id = config.boot_id;
    let least = config.election_ticks;
    let draw: ElectionTimeoutSource = Box::new(move |_| rand::random_range(least..2 * least));
    let mut worker = Worker::recover(
        config,
        draw,
        engine.clone(),
        Box::new(log),
        recovered,
        shared.clone(),
        evaluators.clone(),
        clock::now(),
    )?;
    membership.with_data(|data| ReplacementRecord::forget(&*data.files))?;
    let is_new = create_initial_ranges(&mut worker, membership, &shared, clock::now)?;
    Ok(OpenedStore {
        worker,
        engine,
        statistics,
        shared,
        evaluators,
        closed,
        eviction,
        placement_writes,
        search,
        boot_id,
        is_new,
    })
}

/// Puts a write buffer before `engine`, and starts the thread that moves its full memtables. The thread ends with the buffer.
fn with_write_buffer(
    engine: Arc<StatisticsEngine>,
) -> std::io::Result<Arc<BufferedEngine<StatisticsEngine>>> {
    let (full, memtables) = mpsc::sync_channel(1);
    // If the channel is full, the thread has been called already.
    let on_full = move || _ = full.try_send(());
    let (bounds, seed) = (MemtableLimits::default(), rand::random());
    let buffer = Arc::new(BufferedEngine::new(engine, bounds, seed, on_full));
    let moved = Arc::downgrade(&buffer);
    let run = move || loop {
        let called = memtables.recv_timeout(std::time::Duration::from_secs(1));
        match (called, moved.upgrade()) {
            (Ok(()), Some(buffer)) => _ = buffer.settle(),
            // What this thread has put into an engine in memory, others may have deleted.
            (Err(mpsc::RecvTimeoutError::Timeout), _) => crate::memory::give_back(),
            _ => return,
        }
    };
    crate::spawn_thread("mover", run)?;
    Ok(buffer)
}
