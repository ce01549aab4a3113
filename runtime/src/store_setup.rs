//! Builds a store that is a member of a cluster: opens its data, makes its worker ready to run, and starts its background
//! tasks.

use super::export_process::ExportRunner;
use super::memory::{MemoryBudgets, MemoryMonitor, warn_of_small_cache};
use super::options::NodeOptions;
use super::pubsub::InboundPubSub;
use super::rate_limiter::{RATE_MAX, RATE_MIN, RateLimiter};
use super::running_node::RunningNode;
use super::snapshots::SnapshotSender;
use super::snapshots::receive::SnapshotReceiver;
use super::store_sender::NodeStoreSender;
use super::transport::{FRONTENDS, MAIN, REPORTS, Transport};
use super::worker_threads::ballast::Ballast;
use super::worker_threads::catch_up::CatchUpThreads;
use super::worker_threads::disk_reads::PrefetchQueue;
use super::worker_threads::disk_space::{self, DiskSpaceMonitor};
use super::worker_threads::driver::{self, WorkerDriver};
use super::worker_threads::evaluation_pool::EvaluationPool;
use super::worker_threads::log_sync::LogSyncThreads;
use super::worker_threads::mailbox::{Mailbox, MailboxLimits, MailboxReceiver, mailbox};
use super::worker_threads::open_store::{self, OpenedStore};
use super::worker_threads::pool::WorkerPool;
use super::worker_threads::round::RoundContext;
use super::worker_threads::store_latency;
use super::worker_threads::watchdog::Watchdog;
use super::world::{RealMachine, RealWorld};
use super::{fair_share, notices};
use crate::clock;
use crate::trace::Tracer;
use anyhow::Context;
use crossbeam::channel::{Receiver, unbounded};
use rangekv_model_redis::script::busy;
use rangekv_net::poll::ports::{PollRegistrar, PolledSockets};
use rangekv_node::identity::membership::Membership;
use rangekv_node::identity::witness;
use rangekv_node::placement::PlacementServer;
use rangekv_node::sequencer::{SequencerDriver, SequencerMail, SequencerMailbox};
use rangekv_node::{Node, NodeParts, Task};
use rangekv_pd::state::StoreRole;
use rangekv_router_redis::pubsub::PubSubHub;
use rangekv_router_redis::server::ThreadResources;
use rangekv_router_redis::settings::{BUSY_AFTER, SettingValues, events};
use rangekv_store::metrics::Metrics;
use rangekv_store::reader::LocalReader;
use rangekv_store::worker::Worker;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::task::JoinSet;

/// A new store waits so long for the others before it campaigns for its first ranges.
const MEET_MAX: Duration = Duration::from_secs(1);

/// How often the thread that reads the answers to heartbeats looks at its links, whatever comes on them.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A store with everything but its worker's thread.
pub struct PreparedStore {
    /// What services and frontends share.
    pub running: Arc<RunningNode>,
    worker: Worker,
    inbox: MailboxReceiver,
    watchdog: Watchdog,
    /// The threads of the Redis frontend.
    frontends: Vec<Arc<PollRegistrar>>,
    workers: RangeInclusive<usize>,
    /// What each thread of the Redis frontend works with.
    pub places: Vec<ThreadResources>,
    rounds: RoundContext,
    /// It has made its first ranges just now.
    is_new: bool,
}

impl PreparedStore {
    /// Starts the worker, on a new store once there is somebody to hear its first words.
    pub async fn start_worker(self) -> anyhow::Result<JoinHandle<Worker>> {
        if self.is_new {
            // First elections that nobody hears of, or answers, would cost an election timeout.
            let met = self.running.stores.transport.meet_majority();
            self.running.world.timeout(MEET_MAX, met).await;
        }
        self.spawn_worker()
    }

    /// Not async, because an async function is compiled in the crate that awaits it, which may not be optimised.
    fn spawn_worker(self) -> anyhow::Result<JoinHandle<Worker>> {
        let (pulse, ports) = (self.watchdog.pulse.clone(), self.watchdog.ports.clone());
        self.watchdog
            .start(self.frontends, self.running.process.runtime.clone())
            .context("the watchdog's thread")?;
        let stores = self.running.stores.clone();
        let (mut worker, rounds) = (self.worker, Arc::new(self.rounds));
        let (workers, inbox) = (self.workers, self.inbox);
        let metrics = stores.shared.metrics.clone();
        let warming =
            PrefetchQueue::start(&stores.reader, &stores.disk_waits, &stores.mailbox, metrics);
        let warming = warming.context("the threads that read the disk")?;
        worker.measure_with(Box::new(clock::mono_ns));
        let run = move || {
            std::thread::scope(|scope| {
                let busy = stores.mailbox.busy_percent.clone();
                let pool = WorkerPool::start(scope, &mut worker, workers, &rounds, busy);
                let pool =
                    pool.unwrap_or_else(|e| rangekv_store::fatal("starting the workers", &e));
                let driver = WorkerDriver {
                    worker,
                    inbox,
                    warming,
                    rounds: rounds.clone(),
                    pool,
                    pulse,
                    state: Default::default(),
                };
                driver::run(driver, &ports)
            })
        };
        let thread = std::thread::Builder::new().name("worker".into()).spawn(run);
        thread.context("the worker's thread")
    }
}

/// Opens the data and starts everything that a member store has, save its worker.
pub async fn prepare(
    membership: &Arc<Membership>,
    options: &NodeOptions,
    process: &Arc<RealWorld>,
    background: &mut JoinSet<anyhow::Result<()>>,
) -> anyhow::Result<PreparedStore> {
    let memory = options.memory();
    warn_of_small_cache(options.cache_bytes, memory.cache);
    rangekv_model::time_budget::set_clock(clock::mono_ns);
    rangekv_model_redis::script::limit_memory(usize::try_from(memory.script)?);
    let (member, reserve) = (membership.clone(), options.disk_reserve_bytes);
    let opened = if options.is_throwaway {
        open_store::open_in_memory(membership, memory)?
    } else {
        tokio::task::spawn_blocking(move || open(&member, memory, reserve)).await??
    };
    witness::confirm_start(&**process, membership, &options.contacts).await?;
    assemble((opened, memory), membership, options, process, background)
}

/// Not async, for the reason of [`PreparedStore::spawn_worker`].
fn assemble(
    (opened, memory): (OpenedStore, MemoryBudgets),
    membership: &Arc<Membership>,
    options: &NodeOptions,
    process: &Arc<RealWorld>,
    background: &mut JoinSet<anyhow::Result<()>>,
) -> anyhow::Result<PreparedStore> {
    let (ports, mailbox, inbox) = post_office(&memory, &opened.shared.metrics)?;
    let Transports {
        machine,
        stores,
        reports,
        places,
        sequencer_mail,
    } = transports(options, membership, process, &opened, (&ports, &mailbox))?;
    let node = Node::new(NodeParts {
        world: process.clone(),
        machine: machine.clone(),
        membership: membership.clone(),
        shared: opened.shared,
        engine: opened.engine,
        statistics: opened.statistics,
        stores: stores.clone(),
        heartbeat_stores: reports,
        heartbeat_trigger: stores.heartbeat_trigger.clone(),
        placement: stores.placement.clone(),
        closed: opened.closed,
        eviction: opened.eviction,
        placement_writes: opened.placement_writes,
        boot_id: opened.boot_id,
        buckets: options.buckets.clone(),
        has_own_keys: options.dynamo_credentials_file.is_some(),
    })?;
    start_sequencer(node.clone(), stores.clone(), sequencer_mail)
        .context("the thread of the sequencer")?;
    let syncers =
        LogSyncThreads::start(mailbox.clone()).context("the threads that sync the raft log")?;
    store_latency::start(mailbox.clone()).context("the thread that measures the worker's pace")?;
    let rate_limiter = |most| RateLimiter::new(RATE_MIN..=most, mailbox.clone());
    let compactions = rate_limiter(RATE_MAX);
    let snapshots = rate_limiter(options.snapshot_bytes_per_second);
    node.engine
        .throttle_compactions(Box::new(move |bytes, least| compactions.wait(bytes, least)));
    spawn_all(node.membership_tasks(options.contacts.clone()), background);
    spawn_all(vec![Box::pin(witness::keep(node.clone()))], background);
    background.spawn(forever(stores.memory.clone().run()));
    if options.is_throwaway {
        background.spawn(forever(machine.disk.clone().watch_memory(mailbox.clone())));
    } else {
        background.spawn(forever(machine.disk.clone().run(
            mailbox.clone(),
            node.engine.clone(),
            options.disk_reserve_bytes,
            options.log_history_bytes,
        )));
    }
    let (hub, pubsub) = publish(&stores, &node)?;
    let running = Arc::new(RunningNode {
        snapshots: SnapshotReceiver::new(options, &node, &machine, snapshots.clone()),
        process: process.clone(),
        disk: machine.disk.clone(),
        tracer: machine.tracer.clone(),
        exports: ExportRunner::new(options),
        has_backup_target: options.backup.is_some(),
        is_throwaway: options.is_throwaway,
        search: opened.search,
        metrics: Default::default(),
        worker: ports.entrance().clone(),
        node,
        hub,
        pubsub,
        mailbox,
        stores,
    });
    let rounds = RoundContext {
        syncers,
        node: running.clone(),
        snapshots: SnapshotSender::spawn(options.snapshots_max, snapshots, &running)
            .context("the snapshot threads")?,
        catch_up: CatchUpThreads::start(&running.mailbox, running.shared.metrics.clone())
            .context("the threads for replicas that lag")?,
    };
    Ok(PreparedStore {
        watchdog: Watchdog {
            pulse: Arc::default(),
            mailbox: running.mailbox.clone(),
            ports: Arc::new(ports.into()),
            data_dir: membership.path().into(),
        },
        frontends: places
            .iter()
            .map(|it| it.ports.entrance().clone())
            .collect(),
        rounds,
        running,
        worker: opened.worker,
        workers: options.workers(),
        is_new: opened.is_new,
        inbox,
        places,
    })
}

/// The sequencer has a thread of its own, because batches run scripts.
fn start_sequencer(
    node: Arc<Node>,
    stores: Arc<NodeStoreSender>,
    mail: Receiver<SequencerMail>,
) -> std::io::Result<()> {
    let (mailbox, mut first) = (stores.sequencer.clone(), None);
    let mut driver = SequencerDriver::new(node, mailbox, move || stores.unix_micros());
    super::spawn_thread("sequencer", move || {
        loop {
            let wait = driver.turn(first.into_iter().chain(mail.try_iter()));
            first = mail.recv_timeout(wait).ok();
        }
    })
}

/// Runs tasks of the node. The process ends with the first of them.
pub fn spawn_all(tasks: Vec<Task>, background: &mut JoinSet<anyhow::Result<()>>) {
    for task in tasks {
        background.spawn(async { Err(task.await) });
    }
}

/// Opens the data. A store that has stopped for lack of disk space is to start, so that it can be emptied: its ballast
/// yields.
fn open(
    membership: &Membership,
    memory: MemoryBudgets,
    reserve: u64,
) -> anyhow::Result<OpenedStore> {
    let ballast = Ballast::of(membership.path(), reserve);
    let balanced =
        disk_space::free_bytes(membership.path()).and_then(|f| ballast.balance(f, reserve));
    if let Err(error) = balanced {
        tracing::warn!(%error, "no room can be kept for deletions");
    }
    let opened = open_store::open(membership, memory)?;
    let path = membership.path().to_path_buf();
    // Indexes stop growing well before the disk counts as full.
    opened.search.indexes.limit_disk(move |bytes| {
        disk_space::free_bytes(&path).is_ok_and(|free| free.saturating_sub(bytes) / 2 >= reserve)
    });
    Ok(opened)
}

/// The worker's epoll, and both ends of its mailbox.
fn post_office(
    memory: &MemoryBudgets,
    metrics: &Arc<Metrics>,
) -> anyhow::Result<(PolledSockets, Arc<Mailbox>, MailboxReceiver)> {
    let ports = PolledSockets::new().context("the worker's epoll")?;
    let limits = MailboxLimits {
        request_bytes_max: usize::try_from(memory.requests)?,
        ..MailboxLimits::default()
    };
    let (mailbox, inbox) = mailbox(limits, metrics.clone(), ports.waker().clone());
    Ok((ports, mailbox, inbox))
}

/// Starts what tells this node's clients of messages, and of written keys.
fn publish(
    stores: &Arc<NodeStoreSender>,
    node: &Node,
) -> anyhow::Result<(Arc<PubSubHub>, InboundPubSub)> {
    let hub = Arc::<PubSubHub>::default();
    let follower = hub.clone();
    node.metadata.watch(Box::new(move |set, _| {
        let values = SettingValues::new(&set.records);
        follower.peer_subscriptions.set_classes(events(&values));
        busy::set_threshold(values.number(&BUSY_AFTER) as u64);
    }));
    let pubsub = InboundPubSub::start(
        hub.clone(),
        node.metadata.clone(),
        node.eviction.clone(),
        node.flow_control.clone(),
    )
    .context("the Pub/Sub thread")?;
    // The clock may have gone back since the last start. Then others take this process for another one a little later.
    hub.peer_subscriptions
        .introduce(stores.me, clock::wall_ms());
    notices::start(&hub, stores.clone(), &stores.shared).context("the thread for notices")?;
    Ok((hub, pubsub))
}

/// The ways to all stores.
struct Transports {
    machine: Arc<RealMachine>,
    /// What arrives for the sequencer.
    sequencer_mail: Receiver<SequencerMail>,
    /// Of the worker and the process's own calls.
    stores: Arc<NodeStoreSender>,
    /// Of heartbeats.
    reports: Arc<NodeStoreSender>,
    /// One for each thread of the Redis frontend, which reads its answers itself.
    places: Vec<ThreadResources>,
}

/// Makes the transports, and starts the thread that reads the answers to heartbeats.
fn transports(
    options: &NodeOptions,
    membership: &Arc<Membership>,
    process: &Arc<RealWorld>,
    opened: &OpenedStore,
    (worker, mailbox): (&PolledSockets, &Arc<Mailbox>),
) -> anyhow::Result<Transports> {
    let identity = membership
        .identity()
        .context("a store without a membership")?;
    let (me, shared) = (identity.store_id(), &opened.shared);
    let trace = options.trace.as_ref();
    let tracer = trace.map(|it| Tracer::start(it, &identity));
    let frontends = match options.role {
        StoreRole::Store => options.redis_threads().get(),
        StoreRole::Placement => 0,
    };
    let ports: Result<Vec<_>, _> = (0..frontends).map(|_| PolledSockets::new()).collect();
    let ports = ports.context("the Redis frontend's epolls")?;
    let reports = PolledSockets::new().context("the heartbeats' epoll")?;
    let readers = [worker, &reports].into_iter().chain(&ports);
    let readers = readers.map(|ports| ports.entrance().clone()).collect();
    let memory = MemoryMonitor::new();
    let safety = memory.clone();
    rangekv_model::memory::set_safety(move |bytes| safety.is_safe(bytes as u64));
    let budget = memory.clone();
    rangekv_model::memory::set_guards(move || budget.guard());
    rangekv_model::memory::set_scheduler(fair_share::checkpoint);
    // A script holds its variables, and as much again in what it builds.
    let job_bytes = 2 * options.memory().script;
    let evaluations = EvaluationPool::start(memory.clone(), job_bytes);
    let transport = Transport::new(
        identity,
        membership.clone(),
        (mailbox.clone(), shared.clone()),
        process.clone(),
        readers,
        memory.clone(),
    );
    let machine = Arc::new(RealMachine {
        mailbox: mailbox.clone(),
        transport: transport.clone(),
        disk: if options.is_throwaway {
            DiskSpaceMonitor::without_disk()
        } else {
            DiskSpaceMonitor::new(membership.path()).context("the free space of the disk")?
        },
        cpu: Default::default(),
        backup_pages: RateLimiter::new(RATE_MIN..=RATE_MAX, mailbox.clone()),
        data_dir: membership.path().into(),
        tracer: tracer.transpose()?,
    });
    let (sequencer, sequencer_mail) = unbounded();
    let stores = NodeStoreSender {
        me,
        sequencer: SequencerMailbox::new(move |mail| sequencer.send(mail).is_ok()),
        memory,
        disk_waits: Arc::default(),
        way: MAIN,
        mailbox: mailbox.clone(),
        transport,
        reader: LocalReader::new(
            shared.clone(),
            opened.engine.clone(),
            opened.evaluators.clone(),
        ),
        shared: shared.clone(),
        placement: PlacementServer::new(me, shared.clone(), machine.clone(), process.clone()),
        heartbeat_trigger: Arc::default(),
        evaluations: evaluations.context("the threads for long evaluations")?,
    };
    read_reports(reports).context("the thread that reads the answers to heartbeats")?;
    let by = |way| {
        let stores = stores.clone();
        Arc::new(NodeStoreSender { way, ..stores })
    };
    let place = |(number, ports)| ThreadResources {
        stores: by(FRONTENDS + number),
        ports,
    };
    Ok(Transports {
        machine,
        reports: by(REPORTS),
        places: ports.into_iter().enumerate().map(place).collect(),
        stores: Arc::new(stores),
        sequencer_mail,
    })
}

/// Reads the answers to heartbeats until the process ends.
fn read_reports(mut ports: PolledSockets) -> std::io::Result<()> {
    let read = move || loop {
        let waited = ports.wait(Some(POLL_INTERVAL));
        waited.expect("waiting on an epoll of our own");
        ports.turns(|_, _| {});
    };
    super::spawn_thread("heartbeats", read)
}

/// A task that ends when the process does.
pub async fn forever(task: impl Future<Output = ()>) -> anyhow::Result<()> {
    task.await;
    std::future::pending().await
}
