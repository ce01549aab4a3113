//! A store that is a member of a cluster: the parts that services and doors share.

use rangekv_node::activity::Activity;
use rangekv_node::backups::Backups;
use rangekv_node::client::Client;
use rangekv_node::identity::book::AddressBook;
use rangekv_node::identity::membership::Membership;
use rangekv_node::metadata::Metadata;
use rangekv_node::once::once;
use rangekv_node::placement::heartbeat::Heartbeats;
use rangekv_node::placement::Placement;
use super::pubsub::Inbound;
use super::search::Search;
use super::snapshots::receive::SnapshotReceiver;
use super::stores::NodeStores;
use super::worker::mailbox::Mailbox;
use super::worker::watchdog::Pulse;
use rangekv_node::identity::Identity;
use crate::secure::access::Access;
use crate::trace::Tracer;
use bytes::Bytes;
use futures::future::BoxFuture;
use rangekv_net::poll::ports::Entrance;
use rangekv_proto::{
    Body, EvaluatorId, LaneTag, Mark, RangeDescriptor, Request, Route, PLACEMENT_RANGE,
};
use rangekv_router::cache::SharedCache;
use rangekv_router::txn::Transactions;
use rangekv_router_redis::pubsub::Hub;
use rangekv_store::engine::StateEngine;
use rangekv_store::shared::StoreShared;
use std::sync::{Arc, OnceLock};
use std::time::Instant;
use tonic::Status;

/// Gathers all metrics of the process, as text for Prometheus.
pub type Metrics = Box<dyn Fn() -> BoxFuture<'static, String> + Send + Sync>;

/// See the module's documentation.
pub struct Running {
    /// The store's name and ids.
    pub identity: Identity,
    /// How it got its membership.
    pub membership: Arc<Membership>,
    /// The worker's mailbox.
    pub mailbox: Arc<Mailbox>,
    /// Links that the worker reads.
    pub worker: Arc<Entrance>,
    /// What the worker publishes.
    pub shared: Arc<StoreShared>,
    /// What this store's replicas have applied.
    pub engine: Arc<dyn StateEngine>,
    /// The way to all stores.
    pub stores: Arc<NodeStores>,
    /// The router's routes.
    pub cache: Arc<SharedCache>,
    /// Addresses of all stores.
    pub book: Arc<AddressBook>,
    /// Transactions across ranges. Their times count from [`started`](Self::started).
    pub transactions: Arc<Transactions>,
    /// The process's own calls.
    pub calls: Client,
    /// The placement driver, while this store leads range 1.
    pub placement: Arc<Placement>,
    /// This store's heartbeats.
    pub heartbeats: Arc<Heartbeats>,
    /// Snapshots from other stores.
    pub snapshots: SnapshotReceiver,
    /// The subscriptions of this node's clients.
    pub hub: Arc<Hub>,
    /// Users and keys.
    pub metadata: Arc<Metadata>,
    /// Its part in backups and restores.
    pub backups: Backups,
    /// Whether this node has access keys of its own, from `--dynamo-credentials-file`.
    pub has_own_keys: bool,
    /// Pub/Sub messages of other nodes.
    pub pubsub: Inbound,
    /// Which keys are used, and the history of the cluster.
    pub activity: Activity,
    /// Its part in search.
    pub search: Search,
    /// Set when the doors are open.
    pub metrics: OnceLock<Metrics>,
    /// Whether the worker moves.
    pub pulse: Arc<Pulse>,
    /// Makes spans; `None` = nothing is traced.
    pub tracer: Option<Arc<Tracer>>,
    /// When the process started.
    pub started: Instant,
}

/// This store, which may be waiting for its membership.
#[derive(Clone)]
pub struct Here {
    /// What it has or will have.
    pub membership: Arc<Membership>,
    /// The permissions at the node's ports.
    pub access: Arc<Access>,
    /// Set once it runs.
    pub running: Arc<OnceLock<Arc<Running>>>,
}

impl Here {
    /// The running store, or the answer to whoever needs one.
    pub fn running(&self) -> Result<&Arc<Running>, Status> {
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

impl Running {
    /// The ranges of data that this store leads, with its terms.
    pub fn led_data(&self) -> Vec<(RangeDescriptor, u64)> {
        let led = |Route { range, leader }| {
            let hint = leader.filter(|hint| hint.store == self.identity.store_id())?;
            (range.id != PLACEMENT_RANGE).then_some((range, hint.term))
        };
        self.shared.routes().into_iter().filter_map(led).collect()
    }

    /// The reply to a Redis command that may write. `None` unless this store still leads `range` within these bounds, in `term`.
    pub async fn write_redis(
        &self,
        range: &RangeDescriptor,
        term: u64,
        command: Bytes,
    ) -> Option<Bytes> {
        let body = Body::Command {
            evaluator: EvaluatorId::REDIS,
            read_only: false,
            command,
        };
        let request = Request {
            range: range.id,
            version: range.epoch.version,
            term,
            mark: Mark::NONE,
            lane: LaneTag::NONE,
            body,
        };
        let (sink, response) = once();
        self.mailbox.request(request, sink, 0);
        response.await.ok()
    }

    /// Ranges that this store leads, and how many of them another store could be handed.
    pub fn led(&self) -> (usize, usize) {
        let me = self.identity.store_id();
        let routes = self.shared.routes().into_iter();
        let led = routes.filter(|route| route.leader.is_some_and(|hint| hint.store == me));
        let (mut all, mut movable) = (0, 0);
        for route in led {
            all += 1;
            let takes = |store| store != me && self.shared.is_taker(store);
            movable += usize::from(route.range.replicas.iter().any(|r| takes(r.store)));
        }
        (all, movable)
    }
}
