//! `--redis-cluster`, `--redis-standalone` and `--redis-unordered-pipelines`, of `start` and `demo`.

use clap::Args;
use rangekv_router_redis::session::ClusterMode;

/// How much a node behaves like a single Redis.
#[derive(Args, Debug, Clone, Copy, Default)]
pub struct RedisModeArgs {
    /// Say cluster_enabled:1 in INFO. For `redis-cli --cluster`, and the cluster client of redis-py before 5.0.8. Other
    /// cluster clients work without it.
    #[arg(long, conflicts_with = "redis_standalone")]
    pub redis_cluster: bool,

    /// Refuse CLUSTER, as a single Redis does. For clients that would otherwise take the node for part of a Redis
    /// Cluster, and refuse commands with keys of several slots.
    #[arg(long)]
    pub redis_standalone: bool,

    /// Let pipelined Redis commands on different keys take effect in any order. For loading in bulk: pipelines over
    /// several ranges get faster.
    #[arg(long)]
    pub redis_unordered_pipelines: bool,

    /// Release 0.1 needed this flag for what is now the default.
    #[arg(long, hide = true, conflicts_with = "redis_unordered_pipelines")]
    pub redis_ordered_pipelines: bool,
}

impl RedisModeArgs {
    /// What the Redis frontend shows of the cluster.
    pub fn cluster_mode(self) -> ClusterMode {
        match (self.redis_cluster, self.redis_standalone) {
            (true, _) => ClusterMode::Announced,
            (_, true) => ClusterMode::Refused,
            _ => ClusterMode::Answered,
        }
    }

    /// The flags that were given, for another process.
    pub fn flags(self) -> impl Iterator<Item = &'static str> {
        let cluster = self.redis_cluster.then_some("--redis-cluster");
        let standalone = self.redis_standalone.then_some("--redis-standalone");
        let unordered = self
            .redis_unordered_pipelines
            .then_some("--redis-unordered-pipelines");
        [cluster, standalone, unordered].into_iter().flatten()
    }
}
