//! The options of a node. The command line (`cli/src/`) fills them in.

use super::memory::MemoryBudgets;
use crate::cors::AllowedOrigins;
use crate::secure::SecureOptions;
use crate::trace::TraceOptions;
use rangekv_net::listen::ListenAddress;
use rangekv_node::identity::{FirstStartMode, SeedAddresses};
use rangekv_pd::state::StoreRole;
use rangekv_router_redis::session::ClusterMode;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

/// Set by `rangekv demo` for its stores: they end when it does, however it ends.
pub const ENDS_WITH_PARENT: &str = "RANGEKV_ENDS_WITH_PARENT";

/// Beyond it, more threads of a kind are of no use.
const THREADS_MAX: usize = 16;
/// The first worker takes in all events. That is about a quarter of all work.
const WORKERS_USUAL_MAX: usize = 6;

/// Less would hold not even the indexes of the files in use.
pub const CACHE_BYTES_MIN: u64 = 32 << 20;

/// Everything that a node needs to know.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The administrator's name for this store, such as `n1`. `None` = keep the one in the data
    /// directory, or make one up.
    pub name: Option<String>,
    /// What this process is for. A placement node serves no clients: of the frontends it opens
    /// `grpc` and `http` alone.
    pub role: StoreRole,
    /// Its failure domain; empty = none.
    pub zone: String,
    /// TLS and roles; `None` = all ports are open.
    pub secure: Option<SecureOptions>,
    /// Where everything is kept.
    pub data_dir: PathBuf,
    /// The node keeps its data in memory, and never touches `data_dir`.
    pub is_throwaway: bool,
    /// What to do if the data directory is empty. Without effect otherwise.
    pub first_start: FirstStartMode,
    /// Where to look for the others when they can't be found where they were.
    pub contacts: SeedAddresses,
    /// The file of the audit log, or `-` for standard output; `None` = `audit.log` in the data directory.
    pub audit_log: Option<PathBuf>,
    /// Raft, admin services and forwarding.
    pub grpc: ListenAddress,
    /// Where Redis clients connect.
    pub redis: ListenAddress,
    /// A Unix socket at which they connect, too.
    pub redis_socket: Option<PathBuf>,
    /// The permission bits of that socket's file.
    pub redis_socket_mode: u32,
    /// The file with the password of Redis's user `default`; `None` = `RANGEKV_REQUIREPASS` has it, or there is none.
    pub requirepass_file: Option<PathBuf>,
    /// Status page, JSON API and metrics.
    pub http: ListenAddress,
    /// Somebody asked for that very address: without it the process can't start.
    pub http_asked_for: bool,
    /// Where DynamoDB clients connect.
    pub dynamo: ListenAddress,
    /// Somebody asked for that very address: without it the process can't start.
    pub dynamo_asked_for: bool,
    /// Which web pages may use the DynamoDB address.
    pub dynamo_pages: AllowedOrigins,
    /// Access keys that may do everything at the DynamoDB address.
    pub dynamo_credentials_file: Option<PathBuf>,
    /// Keys and values over HTTP.
    pub kv_http: ListenAddress,
    /// Somebody asked for that very address: without it the process can't start.
    pub kv_http_asked_for: bool,
    /// Data ranges that a bootstrap makes, or the first store of a cluster of placement nodes;
    /// `None` = one.
    pub data_ranges: Option<usize>,
    /// Threads for Redis connections; `None` = as many as there are cores.
    pub redis_threads: Option<NonZeroUsize>,
    /// Most threads that share the work on replicas; `None` = half the cores.
    pub workers_max: Option<usize>,
    /// So many of them get work whatever the load is; at least 1.
    pub workers_min: usize,
    /// What the Redis frontend shows of the cluster.
    pub redis_cluster_mode: ClusterMode,
    /// Pipelined Redis commands take effect in their order, whatever their ranges.
    pub redis_ordered_pipelines: bool,
    /// Memory of the whole process, bytes; `None` = all that the machine or its control group allows.
    pub memory_bytes: Option<u64>,
    /// Memory for what was read before, bytes; `None` = by how much there is.
    pub cache_bytes: Option<u64>,
    /// Log that is kept on disk for stores that were away, bytes.
    pub log_history_bytes: u64,
    /// Writes are refused while the disk has less free.
    pub disk_reserve_bytes: u64,
    /// Snapshots sent at the same time, and received at the same time. Small and large ones count separately.
    pub snapshots_max: usize,
    /// Bytes per second of snapshots, sent and received, while no client waits.
    pub snapshot_bytes_per_second: u64,
    /// Where traces go, and of how many requests; `None` = nothing is traced.
    pub trace: Option<TraceOptions>,
    /// The continuous backup; `None` = this node never runs it.
    pub backup: Option<BackupOptions>,
    /// The buckets for imports and exports of tables: their targets as they were typed, by name.
    pub buckets: BTreeMap<String, String>,
}

/// The target and the options of a continuous backup.
#[derive(Clone, Debug)]
pub struct BackupOptions {
    /// A directory, or `s3://bucket/prefix`.
    pub target: String,
    /// How far back restores must reach.
    pub keep: Duration,
    /// The file with the keys; `None` = the archive is not encrypted.
    pub key_file: Option<PathBuf>,
}

impl Default for NodeOptions {
    /// `rangekv start` without flags: a cluster of one in `./rangekv-data`.
    fn default() -> Self {
        let local = |port: u16| ListenAddress {
            bind: format!("127.0.0.1:{port}"),
            advertise: None,
        };
        NodeOptions {
            name: None,
            zone: String::new(),
            role: StoreRole::Store,
            secure: None,
            data_dir: "rangekv-data".into(),
            is_throwaway: false,
            first_start: FirstStartMode::Single,
            contacts: SeedAddresses::default(),
            audit_log: None,
            requirepass_file: None,
            grpc: local(50051),
            redis: local(6379),
            redis_socket: None,
            redis_socket_mode: 0o700,
            http: local(8080),
            http_asked_for: false,
            dynamo: local(8000),
            dynamo_asked_for: false,
            dynamo_pages: AllowedOrigins::default(),
            dynamo_credentials_file: None,
            kv_http: local(9080),
            kv_http_asked_for: false,
            data_ranges: None,
            redis_threads: None,
            workers_max: None,
            workers_min: 1,
            redis_cluster_mode: ClusterMode::default(),
            redis_ordered_pipelines: true,
            memory_bytes: None,
            cache_bytes: None,
            log_history_bytes: 4 << 30,
            disk_reserve_bytes: 256 << 20,
            snapshots_max: 2,
            snapshot_bytes_per_second: 256 << 20,
            trace: None,
            backup: None,
            buckets: BTreeMap::new(),
        }
    }
}

impl NodeOptions {
    /// A throwaway node. A test suite may run many of them, so each takes few threads and little memory for caches.
    pub fn throwaway() -> Self {
        NodeOptions {
            is_throwaway: true,
            data_dir: crate::files::NO_DIRECTORY.into(),
            redis_cluster_mode: ClusterMode::Refused,
            redis_threads: Some(NonZeroUsize::MIN),
            workers_max: Some(1),
            cache_bytes: Some(CACHE_BYTES_MIN),
            ..NodeOptions::default()
        }
    }

    /// Threads for Redis connections: one per core, for reads that no cache holds. A thread that finds
    /// much to do at once costs less than two that wake each other, so where stores share
    /// a machine each should have its share (docs/design/performance.md "What helped").
    pub fn redis_threads(&self) -> NonZeroUsize {
        self.redis_threads.unwrap_or_else(|| threads(1))
    }

    /// How many threads may share the work on replicas. The frontends and RocksDB need the other cores.
    pub fn workers(&self) -> RangeInclusive<usize> {
        let usual = threads(2).get().min(WORKERS_USUAL_MAX);
        self.workers_min..=self.workers_max.unwrap_or(usual).max(self.workers_min)
    }

    /// Makes `memory_bytes` the bound of this process. To be called before its memory is shared out.
    pub fn limit_memory(&self) {
        crate::procfs::limit_memory(self.memory_bytes.unwrap_or(u64::MAX));
    }

    /// How this process shares out its memory. A placement node reads next to nothing.
    pub fn memory(&self) -> MemoryBudgets {
        let cache_bytes = match self.role {
            StoreRole::Store => self.cache_bytes,
            StoreRole::Placement => Some(CACHE_BYTES_MIN),
        };
        MemoryBudgets::of_this_process(cache_bytes)
    }

    /// Threads of the runtime: gRPC, HTTP. Half the cores, for that reason.
    pub fn runtime_threads(&self) -> usize {
        if self.is_throwaway {
            return 1;
        }
        threads(2).get()
    }
}

/// Reads the permission bits of a Unix socket, in octal. The error quotes them.
pub fn socket_mode(typed: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(typed, 8).ok().filter(|it| *it <= 0o777);
    mode.ok_or_else(|| format!("'{typed}' are no permissions in octal, such as 770"))
}

/// One thread for so many cores.
fn threads(cores: usize) -> NonZeroUsize {
    let all = std::thread::available_parallelism().map_or(1, usize::from);
    NonZeroUsize::new(all.div_ceil(cores).min(THREADS_MAX)).expect("at least one")
}
