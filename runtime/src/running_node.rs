//! A [`Node`] in a real process: the node, and the threads and links that services and frontends share.

use super::export_process::ExportRunner;
use super::pubsub::InboundPubSub;
use super::search::SearchService;
use super::snapshots::receive::SnapshotReceiver;
use super::store_sender::NodeStoreSender;
use super::worker_threads::disk_space::DiskSpaceMonitor;
use super::worker_threads::mailbox::Mailbox;
use super::world::RealWorld;
use crate::secure::access::AccessControl;
use crate::trace::Tracer;
use futures::future::BoxFuture;
use rangekv_net::poll::ports::PollRegistrar;
use rangekv_node::Node;
use rangekv_node::identity::membership::Membership;
use rangekv_router_redis::pubsub::PubSubHub;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use tonic::Status;

/// Gathers all metrics of the process, as text for Prometheus.
pub type MetricsRenderer = Box<dyn Fn() -> BoxFuture<'static, String> + Send + Sync>;

/// A [`Node`] in a real process, with the threads and links that its services share.
pub struct RunningNode {
    pub node: Arc<Node>,
    /// The node's world.
    pub process: Arc<RealWorld>,
    pub disk: Arc<DiskSpaceMonitor>,
    pub exports: ExportRunner,
    /// Whether the node was started with `--backup-to`.
    pub has_backup_target: bool,
    /// Whether it keeps its data in memory only.
    pub is_throwaway: bool,
    /// The worker's mailbox.
    pub mailbox: Arc<Mailbox>,
    /// Links that the worker reads.
    pub worker: Arc<PollRegistrar>,
    /// The way to all stores.
    pub stores: Arc<NodeStoreSender>,
    /// Snapshots from other stores.
    pub snapshots: Arc<SnapshotReceiver>,
    /// The subscriptions of this node's clients.
    pub hub: Arc<PubSubHub>,
    /// Pub/Sub messages of other nodes.
    pub pubsub: InboundPubSub,
    /// Its part in search.
    pub search: SearchService,
    /// Set when the frontends are open.
    pub metrics: OnceLock<MetricsRenderer>,
    /// Makes spans; `None` = nothing is traced.
    pub tracer: Option<Arc<Tracer>>,
}

/// This store, which may be waiting for its membership.
#[derive(Clone)]
pub struct LocalStoreHandle {
    /// What it has or will have.
    pub membership: Arc<Membership>,
    /// The permissions at the node's ports.
    pub access: Arc<AccessControl>,
    /// The world of the process.
    pub process: Arc<RealWorld>,
    /// Set once it runs.
    pub running: Arc<OnceLock<Arc<RunningNode>>>,
}

impl LocalStoreHandle {
    /// The running store, or the answer to whoever needs one.
    pub fn running(&self) -> Result<&Arc<RunningNode>, Status> {
        self.running.get().ok_or_else(|| {
            let notice = self.membership.notice().map(|n| format!(": {n}"));
            Status::unavailable(format!(
                "{} waits to be initialised{}",
                self.membership.name(),
                notice.unwrap_or_default()
            ))
        })
    }
}

impl Deref for RunningNode {
    type Target = Arc<Node>;

    fn deref(&self) -> &Arc<Node> {
        &self.node
    }
}

/// What clients are told while the store has no membership.
pub fn why_waiting(membership: &Membership) -> String {
    let (name, why) = (membership.name(), membership.notice());
    let why = why.unwrap_or_else(|| "no member of a cluster has given it a place yet".into());
    format!("{name} is waiting to be initialised: {why}")
}
