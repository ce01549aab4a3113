//! A store that is a member of a cluster: the state that its tasks and frontends share.

use crate::activity::StoreActivity;
use crate::backups::continuous::{self, ContinuousBackupTask};
use crate::backups::storage::ExternalStorage;
use crate::backups::{self, BackupState};
use crate::client::{Client, REQUEST_TIME_MAX, request};
use crate::consistency::{self, ConsistencyChecker};
use crate::eviction::{self, EvictionState};
use crate::flow_control::{self, FlowControl};
use crate::gc::{self, GcTurns};
use crate::health::monitor::StoreHealthFindings;
use crate::identity::address_book::AddressBook;
use crate::identity::membership::Membership;
use crate::identity::{DataDirError, Identity, SeedAddresses, bootstrap, join, rejoin};
use crate::jobs::{self, JobRegistry};
use crate::metadata::MetadataCache;
use crate::placement::PlacementServer;
use crate::placement::heartbeat::{self, HeartbeatSender, HeartbeatTrigger};
use crate::secrets::LocalSecrets;
use crate::txn_recovery::{self, RecoveryQueue};
use crate::world::{LocalMachine, World};
use anyhow::Context;
use bytes::Bytes;
use futures::future::BoxFuture;
use rangekv_backup::closed_scopes::{self, ClosedScopes};
use rangekv_model::database::DatabaseLayout;
use rangekv_pd::bootstrap::preferred_leader;
use rangekv_proto::{
    EvaluatorId, PLACEMENT_RANGE, PeerCall, RangeDescriptor, RangeId, RequestBody, Route, StoreId,
};
use rangekv_router::cache::SharedRouteCache;
use rangekv_router::retry::RetryPolicy;
use rangekv_router::stores::StoreSender;
use rangekv_router::txn::SharedTxnState;
use rangekv_store::engine::StateEngine;
use rangekv_store::engine::statistics::StatisticsEngine;
use rangekv_store::event::{ClockReading, Event};
use rangekv_store::shared::StoreShared;
use rangekv_store::worker::Worker;
use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Background work that finds a range's queues full tries again after this time. Clients wait ten times as long, so the work goes first.
const BACKPRESSURE_PAUSE: Duration = Duration::from_millis(5);

/// Work that runs as long as the process. If it ends, the process must end with this error.
pub type Task = BoxFuture<'static, anyhow::Error>;

/// The parts that a [`Node`] is made of. Fields without a comment are as in that.
pub struct NodeParts {
    pub world: Arc<dyn World>,
    pub machine: Arc<dyn LocalMachine>,
    pub membership: Arc<Membership>,
    pub shared: Arc<StoreShared>,
    pub engine: Arc<dyn StateEngine>,
    pub statistics: Arc<StatisticsEngine>,
    pub stores: Arc<dyn StoreSender>,
    /// The same stores, over links whose replies are read while the worker is busy.
    pub heartbeat_stores: Arc<dyn StoreSender>,
    pub heartbeat_trigger: Arc<HeartbeatTrigger>,
    pub placement: Arc<PlacementServer>,
    /// What the store's data models heed of restores.
    pub closed: Arc<ClosedScopes>,
    pub eviction: Arc<EvictionState>,
    /// The signal of the store's [`NotifyingPlacementModel`](crate::placement::notifying_model::NotifyingPlacementModel).
    pub placement_writes: Arc<Notify>,
    /// Identifies this process to other stores.
    pub boot_id: u64,
    /// The targets of `--dynamo-bucket`, by name.
    pub buckets: BTreeMap<String, String>,
    pub has_own_keys: bool,
}

/// A store that is a member of a cluster: the state that its tasks and frontends share.
pub struct Node {
    pub world: Arc<dyn World>,
    pub machine: Arc<dyn LocalMachine>,
    /// The store's name and ids.
    pub identity: Identity,
    /// Its data directory and its addresses.
    pub membership: Arc<Membership>,
    /// Addresses of all stores.
    pub book: Arc<AddressBook>,
    /// What the worker publishes.
    pub shared: Arc<StoreShared>,
    /// What this store's replicas have applied.
    pub engine: Arc<dyn StateEngine>,
    /// The layer of `engine` that counts its records.
    pub statistics: Arc<StatisticsEngine>,
    /// Sends single requests to any store, without retries.
    pub stores: Arc<dyn StoreSender>,
    /// The router's routes.
    pub cache: Arc<SharedRouteCache>,
    /// Transactions across ranges. Their times are milliseconds of [`World::uptime`].
    pub transactions: Arc<SharedTxnState>,
    /// Takes in the transactions that their own gateways may never end.
    pub recovery: RecoveryQueue,
    /// Sends commands and transactions to ranges.
    pub client: Client,
    /// The placement driver, while this store leads range 1.
    pub placement: Arc<PlacementServer>,
    pub heartbeats: HeartbeatSender,
    pub metadata: Arc<MetadataCache>,
    pub backups: BackupState,
    pub jobs: JobRegistry,
    pub consistency: ConsistencyChecker,
    pub eviction: Arc<EvictionState>,
    /// Which keys are used, and the history of the cluster.
    pub activity: StoreActivity,
    /// The debts of background work, and the delays of writes that follow from them.
    pub flow_control: Arc<FlowControl>,
    pub(crate) gc_turns: GcTurns,
    /// What is wrong with this store.
    pub health: StoreHealthFindings,
    pub secrets: LocalSecrets,
    /// Whether this node has access keys of its own, from `--dynamo-credentials-file`.
    pub has_own_keys: bool,
}

impl Node {
    /// Reads the node's copy of the metadata. Nothing runs until the caller spawns the node's tasks.
    pub fn new(parts: NodeParts) -> anyhow::Result<Arc<Node>> {
        let (world, machine, membership) = (parts.world, parts.machine, parts.membership);
        let identity = membership
            .identity()
            .context("a store without a membership")?;
        let (cache, recovery) = (Arc::new(SharedRouteCache::new()), RecoveryQueue::default());
        let transactions = Arc::new(SharedTxnState::new(
            identity.store_id(),
            parts.boot_id,
            cache.clone(),
            RetryPolicy::default(),
            recovery.responses.clone(),
        ));
        let client = Client {
            world: world.clone(),
            machine: machine.clone(),
            stores: parts.stores.clone(),
            cache: cache.clone(),
            book: membership.book.clone(),
            transactions: transactions.clone(),
            time_budget: REQUEST_TIME_MAX,
            user: None,
        };
        let reports = Client {
            stores: parts.heartbeat_stores,
            ..client.clone()
        };
        let metadata = MetadataCache::open(membership.files.clone())?;
        let fenced = parts.shared.fenced.clone();
        if !crate::bugs::is_planted("fenced_store_gets_data") {
            metadata.watch(Box::new(move |set, _| {
                *fenced.write() = closed_scopes::fenced(&set.records)
            }));
        }
        let node = Arc::new(Node {
            heartbeats: HeartbeatSender::new(&identity, reports, parts.heartbeat_trigger),
            backups: BackupState::new(parts.buckets, parts.closed, &metadata),
            eviction: parts.eviction,
            jobs: JobRegistry::new(parts.placement_writes),
            consistency: ConsistencyChecker::default(),
            activity: StoreActivity::default(),
            flow_control: Arc::default(),
            gc_turns: GcTurns::default(),
            health: StoreHealthFindings::default(),
            secrets: LocalSecrets::default(),
            book: membership.book.clone(),
            shared: parts.shared,
            engine: parts.engine,
            statistics: parts.statistics,
            stores: parts.stores,
            placement: parts.placement,
            has_own_keys: parts.has_own_keys,
            world,
            machine,
            identity,
            membership,
            cache,
            transactions,
            recovery,
            client,
            metadata,
        });
        EvictionState::attach(&node);
        Ok(node)
    }

    /// The tasks by which the cluster learns of this store: its registration, its heartbeats, and the search for stores that have
    /// moved. A founder also offers the other members their memberships.
    pub fn membership_tasks(self: &Arc<Self>, contacts: SeedAddresses) -> Vec<Task> {
        vec![
            Box::pin(join::keep_registered(self.clone())),
            Box::pin(heartbeat::run(self.clone())),
            forever(heartbeat::measure_round_trips(self.clone())),
            forever(rejoin::run(self.clone(), contacts)),
            Box::pin(bootstrap::offer_memberships(self.clone())),
        ]
    }

    /// The tasks that look after the data.
    pub fn data_tasks(self: &Arc<Self>) -> Vec<Task> {
        vec![
            forever(txn_recovery::resolve(self.clone())),
            forever(MetadataCache::run(self.clone())),
            forever(flow_control::run(self.clone())),
            forever(gc::run(self.clone())),
            forever(eviction::run(self.clone())),
            forever(backups::run(self.clone())),
            forever(jobs::run(self.clone())),
            forever(consistency::run(self.clone())),
            forever(consistency::watch_engine(self.clone())),
        ]
    }

    /// Lets the node execute external jobs. Returns its part in the continuous backup; `None` = it lacks `--backup-to`.
    pub fn backup_task(
        self: &Arc<Self>,
        storage: Arc<dyn ExternalStorage>,
        backup: Option<ContinuousBackupTask>,
    ) -> Task {
        self.jobs.executions.storage.get_or_init(|| storage);
        match backup {
            Some(backup) => Box::pin(backup.run_on_thread(self.clone())),
            None => forever(continuous::resign(self.clone())),
        }
    }

    /// The cluster's time, by which keys expire: ms since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.shared.time_ms(self.world.now())
    }

    /// Which Redis databases the cluster has, and where they lie.
    pub fn layout(&self) -> DatabaseLayout {
        self.backups.closed.layout()
    }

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
        let body = RequestBody::Command {
            evaluator: EvaluatorId::REDIS,
            read_only: false,
            command,
        };
        let request = request(range.id, range.epoch.version, term, body);
        loop {
            match self.machine.ask(request.clone()).await {
                Err(error) if error.is_backpressure() => self.world.sleep(BACKPRESSURE_PAUSE).await,
                response => return response.ok(),
            }
        }
    }

    /// The other stores that have not fallen silent.
    pub(crate) fn live_peers(&self) -> impl Iterator<Item = StoreId> {
        let others = self.stores.others().into_iter();
        others.filter(|it| !self.stores.is_silent(*it))
    }

    /// Sends a message to all [live peers](Self::live_peers), and waits for none.
    pub(crate) fn broadcast(&self, call: &PeerCall) {
        for store in self.live_peers() {
            let (sink, _) = crate::responses::once();
            self.stores.call(store, call.clone(), &sink, 0);
        }
    }

    /// Ranges that this store leads, and how many of them another store could be handed.
    pub fn led(&self) -> (usize, usize) {
        let me = self.identity.store_id();
        let routes = self.shared.routes().into_iter();
        let led = routes.filter(|route| route.leader.is_some_and(|hint| hint.store == me));
        let (mut all, mut movable) = (0, 0);
        for route in led {
            all += 1;
            let takes = |store| store != me && self.shared.may_take_leadership(store);
            movable += usize::from(route.range.replicas.iter().any(|r| takes(r.store)));
        }
        (all, movable)
    }
}

fn forever(task: impl Future<Output = ()> + Send + 'static) -> Task {
    Box::pin(async {
        task.await;
        pending().await
    })
}

/// Creates the ranges that came with the store's membership, unless an earlier start has. Returns whether there were any.
/// Each start calls it before the worker's first round. Blocks on the disk.
pub fn create_initial_ranges(
    worker: &mut Worker,
    membership: &Membership,
    shared: &StoreShared,
    now: impl Fn() -> ClockReading,
) -> Result<bool, DataDirError> {
    let me = membership.identity().map(|it| it.store_id());
    membership.with_data(|data| data.note_opened())?;
    let initial = membership.with_data(|data| data.initial_ranges())?;
    if !initial.is_empty() {
        // Durable when it returns; skips what an interrupted start has made already.
        worker.handle(now(), Event::Initialise(initial.clone()));
        membership.with_data(|data| data.forget_initial_ranges())?;
    }
    // Nobody waits for an election timeout where it is known who shall lead: in new ranges the
    // first replica, so that leaders are spread, and in ranges of one replica that one.
    let preferred = initial.iter().filter(|d| preferred_leader(d) == me);
    let mut campaigns: Vec<RangeId> = preferred.map(|d| d.id).collect();
    let all = shared.routes().into_iter().map(|route| route.range);
    campaigns.extend(all.filter(|d| d.replicas.len() == 1).map(|d| d.id));
    for range in campaigns {
        campaign(worker, range, now());
    }
    Ok(!initial.is_empty())
}

fn campaign(worker: &mut Worker, range: RangeId, now: ClockReading) {
    worker.with_replica(now, range, |replica, _| match replica.raw.campaign() {
        Ok(()) => {
            replica.note_campaign(now);
            replica.after_step(now);
        }
        Err(error) => tracing::warn!(group = range.0, %error, "no campaign"),
    });
}
