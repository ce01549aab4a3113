//! The shared state of a Redis frontend: its limits, its counters, and the process that it belongs to.

use super::commands::clients::ClientRegistry;
use super::commands::cluster::LocalNodeTask;
use super::commands::config::Settings;
use super::commands::info::{LookupTotals, StatsBaseline};
use super::commands::latency::LatencyMonitor;
use super::commands::sentinel::SentinelView;
use super::commands::slots::ClusterView;
use super::commands::slowlog::SlowLog;
use super::database_count::MaxDatabaseIndex;
use super::jobs::download::DownloadBudget;
use super::jobs::wait_queue::WaitQueues;
use super::rates::ThroughputRates;
use super::{counters, cross_protocol};
use crate::metrics::FrontendMetrics;
use crate::pubsub::{OutboxLimit, PubSubHub};
use crate::resp::RequestLimits;
use crate::tenant_load::TenantLoads;
use crate::users::Users;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::eviction::MemoryQuota;
use rangekv_model_redis::layout::keys::DatabaseSet;
use rangekv_model_redis::reply;
use rangekv_proto::backup::deletion::Kind;
use rangekv_proto::{ClusterVersion, ReplySink, StoreId};
use rangekv_router::cache::SharedRouteCache;
use rangekv_router::retry::RetryPolicy;
use rangekv_router::trace::Tracer;
use rangekv_router::txn::SharedTxnState;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::mpsc::Receiver;

/// Limits and timeouts of a Redis frontend.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// How long a command may go without an answer, in milliseconds. A keyspace scan has this time for each
    /// page.
    pub deadline_ms: u64,
    /// Most unanswered commands of one connection. With so many, the frontend reads no more from it.
    pub window_commands: usize,
    /// Most bytes of arguments and replies, also of expected ones, in the unanswered commands of one connection. They
    /// may exceed it by what the last command takes.
    pub window_bytes: usize,
    /// Bytes of waiting replies above which the frontend reads nothing more from a client.
    /// [All clients together](Self::clients_bytes_max) may hold twice as much.
    pub replies_bytes: usize,
    /// Most bytes of one reply of `KEYS`.
    pub keys_reply_bytes_max: usize,
    /// Bytes of a large value in one request to its range: a few [chunks](rangekv_model_redis::layout::strings::CHUNK_BYTES),
    /// which fit into one entry of the log.
    pub upload_chunk_bytes: usize,
    /// The longest string that is fetched in one answer if commands follow its `GET`, in bytes. If none follow, the
    /// bound is [`RequestLimits::large_bytes_min`].
    pub whole_reply_bytes_max: usize,
    /// Most bytes of all strings that are fetched in chunks or wait for slow clients. A single string may be longer.
    pub downloads_bytes_max: usize,
    /// Most connections at a time.
    pub clients_max: usize,
    /// The highest `CONFIG SET maxclients`: the operating system allows the process no more
    /// connections.
    pub clients_possible: usize,
    /// How much may wait for one subscriber.
    pub messages_limit: OutboxLimit,
    /// How long a `PUBLISH` waits for the answers of other nodes, in milliseconds.
    pub others_ms: u64,
    /// How long a client from which the frontend reads nothing more may take no replies before it is disconnected, in
    /// milliseconds.
    pub replies_ms: u64,
    /// How long a client that needs a password has to log in, in milliseconds.
    pub login_ms: u64,
    /// Bounds of a client's requests.
    pub limits: RequestLimits,
    /// How requests are retried after an error.
    pub policy: RetryPolicy,
    /// What the frontend shows of the cluster.
    pub cluster_mode: ClusterMode,
    /// The commands of a connection take effect in their order. Otherwise only those on the same key do.
    pub orders_pipelines: bool,
    /// The node keeps nothing on disk, and has no cluster. So it refuses to save, and is no sentinel.
    pub is_throwaway: bool,
}

/// How far a frontend looks like a node of a Redis Cluster. No mode serves all clients: see docs/reference/redis-cluster.md.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClusterMode {
    /// `CLUSTER` is refused, as by a single Redis.
    Refused,
    /// `CLUSTER` is answered, but `INFO` says `cluster_enabled:0`. So libraries that choose by it keep their plain client.
    #[default]
    Answered,
    /// `CLUSTER` is answered, and `INFO` says `cluster_enabled:1`.
    Announced,
}

impl Config {
    /// Most bytes in the buffers of all clients together. Above that, the connections with the largest buffers are
    /// closed. Strings that are fetched in chunks don't count: see [`downloads_bytes_max`](Self::downloads_bytes_max).
    pub fn clients_bytes_max(&self) -> usize {
        self.replies_bytes.saturating_mul(2)
    }
}

impl Default for Config {
    fn default() -> Self {
        Config {
            deadline_ms: 5_000,
            window_commands: 1024,
            window_bytes: 16 << 20,
            replies_bytes: 512 << 20,
            keys_reply_bytes_max: 256 << 20,
            upload_chunk_bytes: 192 << 10,
            whole_reply_bytes_max: 64 << 20,
            downloads_bytes_max: 1 << 30,
            clients_max: 10_000,
            clients_possible: usize::MAX,
            messages_limit: OutboxLimit::default(),
            others_ms: 1_000,
            replies_ms: 10_000,
            login_ms: 10_000,
            limits: RequestLimits::default(),
            policy: RetryPolicy::default(),
            cluster_mode: ClusterMode::default(),
            orders_pipelines: true,
            is_throwaway: false,
        }
    }
}

/// What the frontend needs from its process.
pub trait NodeServices: Send + Sync {
    /// Microseconds since the Unix epoch, for `TIME`.
    fn unix_micros(&self) -> u64;

    /// Appends the node's lines of a section of `INFO`: `server`, `memory`, `stats`, `replication`,
    /// `cluster`, `keyspace` or one of its own. Every line must be true.
    fn info(&self, section: &str, lines: &mut Vec<(String, String)>);

    /// The parameters of `CONFIG GET` that the process was started with, such as `port` and `unixsocket`. They replace the
    /// frontend's own of the same name.
    fn parameters(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }

    /// Key lookups by the commands of all connections on this node; `None` if they are not counted.
    fn lookups(&self) -> Option<LookupTotals> {
        None
    }

    /// The cluster's stores, as `CLUSTER` shows them. Never blocks.
    fn cluster(&self) -> ClusterView {
        ClusterView::default()
    }

    /// What to tell a client that asks this node as a sentinel. Never blocks.
    fn sentinel(&self, names: &[String]) -> SentinelView {
        let cluster = self.cluster();
        let masters = names.iter().map(|it| (it.clone(), cluster.me)).collect();
        SentinelView { cluster, masters }
    }

    /// The masters of [`sentinel`](Self::sentinel), for a client that does not use this node as one.
    fn masters(&self, names: &[String]) -> Vec<(String, StoreId)> {
        self.sentinel(names).masters
    }

    /// The zone of this node; empty = it has none.
    fn zone(&self) -> &str {
        ""
    }

    /// The version that all nodes understand, as far as this node knows.
    fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion::CURRENT
    }

    /// The time of the newest restore point that is stored, ms since the Unix epoch; 0 = there is none.
    fn restore_point_ms(&self) -> u64 {
        0
    }

    /// Has the continuous backup store a restore point soon. Returns false if the cluster has no such backup. Never blocks.
    fn ask_for_restore_point(&self) -> bool {
        false
    }

    /// Begins to make an RDB file of this moment. The receiver gets the bytes of the reply to a `SYNC`, and dropping it ends the work.
    /// `None` = this process can't.
    fn snapshot(&self, _is_only_functions: bool) -> Option<Receiver<Bytes>> {
        None
    }

    /// Hears that a user has flushed a database, or deleted so many of its keys. The command was read at `began_us`, by the clock of
    /// [`begin_turn`](super::Session::begin_turn). `flush_point` is the answer to its [`LocalNodeTask::FlushPoint`], or 0.
    fn note_deletion(
        &self,
        _what: (Kind, u8),
        _user: &[u8],
        _count: u64,
        _began_us: u64,
        _flush_point: u64,
    ) {
    }

    /// The databases whose writes are refused for `maxmemory`.
    fn full_databases(&self) -> DatabaseSet {
        DatabaseSet::NONE
    }

    /// The time that each unit of a write's cost must take in this database, because background work is behind; 0 = none.
    fn write_delay_ns(&self, _db: u8) -> u64 {
        0
    }

    /// The bound of a database; `None` = the process keeps none.
    fn memory(&self, _db: u8) -> Option<MemoryQuota> {
        None
    }

    /// Whether a restore or an import has closed all databases.
    fn is_loading(&self) -> bool {
        false
    }

    /// Whether the process can take so many more bytes without running short of memory. May ask the system.
    fn has_memory_for(&self, _bytes: usize) -> bool {
        true
    }

    /// Random bytes that nobody can guess, for passwords; `None` if the process has no source of them.
    fn secret(&self) -> Option<[u8; 512]> {
        None
    }

    /// Runs a command that needs more than this frontend. Returns the reply, or `None`; then the reply
    /// goes to `sink` later, once, as the response to `token`.
    fn run(&self, _: LocalNodeTask, _sink: Arc<dyn ReplySink>, _token: u64) -> Option<Bytes> {
        Some(reply::error("ERR this process is no part of a cluster"))
    }
}

/// State that all connections of a Redis frontend share.
pub struct RedisFrontend {
    /// Limits and timeouts.
    pub config: Config,
    /// The known ranges and their leaders.
    pub cache: Arc<SharedRouteCache>,
    /// The process that the frontend belongs to.
    pub node: Arc<dyn NodeServices>,
    /// The open connections.
    pub clients: Arc<ClientRegistry>,
    /// The frontend's counters.
    pub metrics: FrontendMetrics,
    /// The requests of each database.
    pub databases: TenantLoads,
    /// The subscriptions. A process has one hub, even if it has several frontends.
    pub pubsub: Arc<PubSubHub>,
    /// Parameters that `CONFIG SET` changes.
    pub settings: Settings,
    /// Receives the traced requests; `None` = no request is traced.
    pub tracer: Option<Arc<dyn Tracer>>,
    /// The process's transactions across ranges.
    pub transactions: Arc<SharedTxnState>,
    pub(super) users: Mutex<Arc<Users>>,
    /// Grows after each change of `users`.
    pub(super) users_generation: AtomicU64,
    pub(super) known_layout: MaxDatabaseIndex,
    /// Bytes that clients who must log in have used beyond their own.
    pub(crate) unauthenticated_bytes: AtomicUsize,
    pub(super) slow: SlowLog,
    pub(super) latency: LatencyMonitor,
    pub(super) since: Mutex<StatsBaseline>,
    pub(super) http_logged: cross_protocol::LastWarningTime,
    pub(super) rates: ThroughputRates,
    pub(super) downloading: DownloadBudget,
    pub(super) wait_queues: WaitQueues,
}

impl RedisFrontend {
    /// Gives a new frontend the hub of its process, through which other nodes reach its connections.
    pub fn set_hub(&mut self, hub: Arc<PubSubHub>) {
        self.clients = hub.clients.clone();
        self.pubsub = hub;
    }

    /// A frontend without connections.
    pub fn new(
        config: Config,
        cache: Arc<SharedRouteCache>,
        transactions: Arc<SharedTxnState>,
        node: Arc<dyn NodeServices>,
    ) -> Self {
        let pubsub = Arc::<PubSubHub>::default();
        RedisFrontend {
            config,
            cache,
            node,
            clients: pubsub.clients.clone(),
            metrics: counters::metrics(),
            databases: TenantLoads::default(),
            pubsub,
            settings: Settings::new(&config),
            tracer: None,
            transactions,
            users: Mutex::default(),
            users_generation: AtomicU64::new(0),
            known_layout: MaxDatabaseIndex::default(),
            unauthenticated_bytes: AtomicUsize::new(0),
            slow: SlowLog::default(),
            latency: LatencyMonitor::default(),
            since: Mutex::default(),
            http_logged: cross_protocol::LastWarningTime::default(),
            rates: ThroughputRates::default(),
            downloading: DownloadBudget::new(&config),
            wait_queues: WaitQueues::default(),
        }
    }
}
