//! Facts about the node for its Redis frontend: its part of `INFO`, the time for `TIME`, and the stores for `CLUSTER`.

use crate::redis::node_requests::{self, ResponseGuard};
use bytes::Bytes;
use rand::RngExt;
use rangekv_model::database::DatabaseSet;
use rangekv_model::eviction::KeyAccessStatistics;
use rangekv_node::backups;
use rangekv_node::eviction::MemoryQuota;
use rangekv_node::sentinel::{self, cluster_view};
use rangekv_proto::backup::deletion::Kind;
use rangekv_proto::{ClusterVersion, ReplySink};
use rangekv_router_redis::session::{
    ClusterView, LocalNodeTask, LookupTotals, NodeServices, SentinelView, human_bytes,
};
use rangekv_runtime::procfs;
use rangekv_runtime::running_node::RunningNode;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

/// The node's answers to Redis commands such as `INFO`, `TIME` and `CLUSTER`.
pub struct RedisInfoProvider {
    node: Arc<RunningNode>,
    runtime: Handle,
    parameters: Vec<(&'static str, String)>,
}

impl RedisInfoProvider {
    /// Node requests run on this thread's runtime. `parameters` are those of [`NodeServices::parameters`].
    pub fn new(node: Arc<RunningNode>, parameters: Vec<(&'static str, String)>) -> Self {
        let runtime = Handle::current();
        RedisInfoProvider {
            node,
            runtime,
            parameters,
        }
    }
}

impl NodeServices for RedisInfoProvider {
    fn note_deletion(
        &self,
        (kind, db): (Kind, u8),
        user: &[u8],
        count: u64,
        began_us: u64,
        flush_point: u64,
    ) {
        let series = (kind, db.to_string(), String::from_utf8_lossy(user).into());
        self.node
            .note_deletion(series, count, Duration::from_micros(began_us), flush_point);
    }

    fn parameters(&self) -> Vec<(&'static str, String)> {
        self.parameters.clone()
    }

    fn cluster(&self) -> ClusterView {
        cluster_view(&self.node)
    }

    fn sentinel(&self, names: &[String]) -> SentinelView {
        sentinel::answer(&self.node, names)
    }

    fn masters(&self, names: &[String]) -> Vec<(String, rangekv_proto::StoreId)> {
        self.node.sentinel_masters(names)
    }

    fn zone(&self) -> &str {
        &self.node.membership.addresses.zone
    }

    fn cluster_version(&self) -> ClusterVersion {
        self.node.shared.cluster_version()
    }

    fn write_delay_ns(&self, db: u8) -> u64 {
        self.node.flow_control.database_delay_ns(db)
    }

    fn full_databases(&self) -> DatabaseSet {
        self.node.eviction.full_databases()
    }

    fn memory(&self, db: u8) -> Option<MemoryQuota> {
        Some(self.node.eviction.memory(db))
    }

    fn lookups(&self) -> Option<LookupTotals> {
        let [found, missed] = self.node.shared.found_and_missed();
        let counters = &self.node.shared.metrics.lookups;
        Some(LookupTotals {
            found,
            missed,
            expired: counters.expired.get(),
            expired_fields: counters.expired_fields.get(),
            evicted: self.node.eviction.evicted_keys(),
        })
    }

    fn restore_point_ms(&self) -> u64 {
        let status = self.node.backups.status();
        status.newest().map_or(0, |points| points.newest_ms)
    }

    fn ask_for_restore_point(&self) -> bool {
        let node = self.node.clone();
        let has_backup = self.node.backups.status().continuous.is_some();
        if has_backup {
            self.runtime.spawn(async move {
                if let Err(error) = backups::restore_point(&node).await {
                    tracing::warn!(%error, "BGSAVE has failed");
                }
            });
        }
        has_backup
    }

    fn is_loading(&self) -> bool {
        self.node.backups.closed.has_all_databases()
    }

    fn snapshot(&self, is_only_functions: bool) -> Option<std::sync::mpsc::Receiver<Bytes>> {
        Some(super::snapshot::begin(self.node.clone(), is_only_functions))
    }

    fn has_memory_for(&self, bytes: usize) -> bool {
        self.node.stores.memory.has_memory_for(bytes as u64)
    }

    fn secret(&self) -> Option<[u8; 512]> {
        let mut bytes = [0; 512];
        rand::rng().fill(&mut bytes[..]);
        Some(bytes)
    }

    fn run(&self, request: LocalNodeTask, sink: Arc<dyn ReplySink>, token: u64) -> Option<Bytes> {
        let (node, mut responder) = (self.node.clone(), ResponseGuard(Some((sink, token))));
        let work = async move { responder.complete(node_requests::run(node, request).await) };
        self.runtime.spawn(work);
        None
    }

    fn unix_micros(&self) -> u64 {
        self.node.stores.unix_micros()
    }

    fn info(&self, section: &str, lines: &mut Vec<(String, String)>) {
        let node = &self.node;
        let mut line = |name: &str, value: String| lines.push((name.to_owned(), value));
        match section {
            "server" => {
                if let Some(system) = procfs::system() {
                    line("os", format!("{system} {}", std::env::consts::ARCH));
                }
                if let Ok(program) = std::env::current_exe() {
                    line("executable", program.display().to_string());
                }
                let uptime = node.process.started.elapsed().as_secs();
                let address = node.membership.addresses.redis.rsplit_once(':');
                line("tcp_port", address.map_or("0", |it| it.1).to_owned());
                line("uptime_in_seconds", uptime.to_string());
                line("uptime_in_days", (uptime / 86_400).to_string());
                if !self.zone().is_empty() {
                    line("availability_zone", self.zone().into());
                }
                line("rangekv_cluster", format!("{:016x}", node.identity.cluster));
                line("rangekv_store", node.identity.store.to_string());
                line("rangekv_node", node.identity.name.clone());
                line("rangekv_throwaway", u8::from(node.is_throwaway).to_string());
                if !node.is_throwaway {
                    line("rangekv_grpc", node.membership.addresses.grpc.clone());
                }
            }
            "memory" => memory(lines),
            "cpu" => {
                if let Some(stat) = procfs::stat() {
                    line("used_cpu_sys", format!("{:.6}", stat.system_seconds));
                    line("used_cpu_user", format!("{:.6}", stat.user_seconds));
                }
            }
            "stats" => {
                let metrics = &node.shared.metrics;
                for (name, count) in [
                    ("rangekv_rounds", metrics.rounds.groups.read().count),
                    ("rangekv_log_syncs", metrics.syncs.get()),
                    ("rangekv_proposals", metrics.proposals.get()),
                    ("rangekv_commands_evaluated", metrics.commands.get()),
                    ("rangekv_entries_applied", metrics.entries_applied.get()),
                    ("rangekv_local_reads", node.shared.local_reads()),
                ] {
                    line(name, count.to_string());
                }
            }
            "cluster" => {
                let version = node.shared.cluster_version();
                let ranges = node.cache.snapshot().cache.routes().len();
                let replicas = node.shared.routes().len();
                line("rangekv_cluster_version", version.to_string());
                line("rangekv_ranges", ranges.to_string());
                line("rangekv_replicas_here", replicas.to_string());
                line("rangekv_leaders_here", node.led().0.to_string());
            }
            _ => {}
        }
    }
}

/// There is no allocator's count: what the system has given is what is used. Tools compare `used_memory` with `maxmemory`, though. So
/// for a database with that bound, the frontend has given the size of the data instead.
fn memory(lines: &mut Vec<(String, String)>) {
    let is_bounded = lines.iter().any(|(name, _)| name == "used_memory");
    let mut size = |name: &str, bytes: u64| {
        lines.push((name.to_owned(), bytes.to_string()));
        lines.push((format!("{name}_human"), human_bytes(bytes)));
    };
    if let Some(bytes) = procfs::machine_memory() {
        size("total_system_memory", bytes);
    }
    let Some(used) = procfs::memory().map(|memory| memory.resident_bytes) else {
        return;
    };
    // The system notes a peak a little later than it comes.
    let peak = procfs::peak_memory().unwrap_or(used).max(used);
    if !is_bounded {
        size("used_memory", used);
    }
    size("used_memory_rss", used);
    size("used_memory_peak", peak);
    let share = 100.0 * used as f64 / peak as f64;
    lines.push(("used_memory_peak_perc".into(), format!("{share:.2}%")));
    // Of resident to used memory.
    lines.push(("mem_fragmentation_ratio".into(), "1.00".into()));
    lines.push(("mem_allocator".into(), "mimalloc".into()));
}
