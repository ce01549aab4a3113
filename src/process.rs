//! One node from its start to its end.
//!
//! 1. Lock the data directory and open the ports, so that other stores can ask who this store is.
//! 2. If the store has no membership, get one or wait for one. Redis clients are told to come again.
//! 3. Open the data, start the worker, register, and report. Data that is damaged or set back leads to a [`replacement`] instead.
//! 4. When asked to stop: answer what clients have sent, hand leaderships over, flush, and exit. This takes
//!    at most 8 s.

use super::frontends::Frontends;
use super::ports::{OpenPorts, PortQuotas};
use super::replacement::{self, open_data_dir};
use super::{lone_founder, security};
use anyhow::Context;
use rangekv_cli::terminal::output;
use rangekv_frontend::grpc::port;
use rangekv_frontend::http::routes::StatusServerState;
use rangekv_frontend::redis::joining_port;
use rangekv_frontend::{dynamo, http};
use rangekv_net::acceptor::Acceptor;
use rangekv_net::dial::Dialer;
use rangekv_node::admin::history;
use rangekv_node::health::{monitor, recorder};
use rangekv_node::identity::address_book::AddressBook;
use rangekv_node::identity::membership::Membership;
use rangekv_node::identity::witness::ShutOutError;
use rangekv_node::identity::{DataDir, FirstStartMode, Identity, is_loopback};
use rangekv_node::secrets;
use rangekv_node::world::World;
use rangekv_proto::StoreId;
use rangekv_runtime::backup_io::storage::{BackupTarget, backup_task};
use rangekv_runtime::files::FilesWithTimeout;
use rangekv_runtime::options::NodeOptions;
use rangekv_runtime::running_node::{LocalStoreHandle, RunningNode};
use rangekv_runtime::secure::access::AccessControl;
use rangekv_runtime::service_manager::{notify_ready, notify_stopping};
use rangekv_runtime::store_setup::{forever, prepare, spawn_all};
use rangekv_runtime::worker_threads::damaged_files::delete_when_repaired;
use rangekv_runtime::world::RealWorld;
use rangekv_store::event::Event;
use rangekv_store::worker::Worker;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// The name of a store that is a cluster of one, unless it is given another.
pub(super) const SINGLE_NAME: &str = "n1";

/// Testcontainers and other tools wait for this line of Redis's log. The kind of socket follows.
pub(super) const READY_LINE: &str = "* Ready to accept connections";

/// Leaders have this long to move away before the process stops.
const DRAIN_MAX: Duration = Duration::from_secs(4);

/// The placement driver has this long to hear that the process stops.
const STOP_NOTICE_MAX: Duration = Duration::from_millis(500);

/// A stuck worker has this long to go on before the process stops without it.
const STUCK_END_MAX: Duration = Duration::from_secs(10);

/// The last spans have this long to reach their collector.
const SPANS_MAX: Duration = Duration::from_secs(1);

/// The requested way to stop, if any.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShutdownMode {
    /// Run.
    No,
    /// Leaders move away first.
    Gracefully,
    /// What is acknowledged is durable anyway.
    AtOnce,
}

/// Runs a node until `stop` says so or something fails for good.
pub async fn run(
    mut options: NodeOptions,
    mut stop: watch::Receiver<ShutdownMode>,
) -> anyhow::Result<()> {
    let (mut hurry, started) = (stop.clone(), Instant::now());
    let shutdown = asked(&mut stop, |stop| stop != ShutdownMode::No);
    tokio::pin!(shutdown);
    security::use_secrets(&mut options);
    let running = Arc::default();
    let last_write_ms = rangekv_runtime::files::last_write_ms(&options.data_dir);
    let (data, book) = open_directory(&mut options, &running)?;
    let mut background: JoinSet<anyhow::Result<()>> = JoinSet::new();
    let mut access = Arc::<AccessControl>::default();
    if let Some(watch) = security::open(&options, &data, &book)? {
        access = watch.access.clone();
        background.spawn(watch.run());
    }
    let process = world(started, Dialer::new(access.tls.clone()));
    super::audit::keep(&options)?;
    let password = super::password::required(&options)?;
    let backup = options.backup.as_ref().map(BackupTarget::new).transpose()?;
    let remote = has_remote_members(&options, &data, &book);
    let mut ports = OpenPorts::open(&options, access.tls.clone(), remote).await?;
    security::warn_if_open(&options, &ports)?;
    rangekv_runtime::secure::marker::record(&options, &*data.files);
    let default_name = default_name(&options, &ports);
    let (name, addresses) = (options.name.clone(), ports.addresses.clone());
    let here = LocalStoreHandle {
        membership: Membership::new(data, name, default_name, options.role, addresses, book),
        process: process.clone(),
        access,
        running,
    };
    let membership = &here.membership;
    background.spawn(lone_founder::watch(membership)?);
    let refusal = membership.witness.open(membership, process.random()).err();
    let shut_out: Option<ShutOutError> = refusal.map(|it| it.downcast()).transpose()?;
    let (health, serving) =
        port::serve(ports.grpc, here.clone(), &membership.addresses.http).await?;
    background.spawn(serving);
    let site = StatusServerState::new(&here, started);
    if let Some(listener) = ports.http.take() {
        background.spawn(http::server::serve(listener, site.clone()));
    }
    let verifier = dynamo::SignatureVerifier::new(options.dynamo_credentials_file.as_deref())?;
    let keys = ports.dynamo.as_ref().map(|_| &verifier);
    let (hashes, reader) = super::password::secrets(&options, password.clone(), keys);
    let pages = options.dynamo_pages.clone();
    let dynamo = ports.dynamo.take().map(|port| (port, pages, verifier));
    let kv = ports.kv.take().map(|port| (port, password.is_some()));
    let mut frontends = Frontends::over_http(dynamo, kv, &here, &site);

    if membership.identity().is_none() {
        tokio::select! {
            () = &mut shutdown => return Ok(()),
            obtained = lone_founder::obtain(&process, membership, &options) => obtained?,
            // Returns when the membership is taken.
            () = wait(ports.redis.as_mut(), membership, &options) => {}
            ended = background.join_next() => return Err(failed(ended)),
        }
    }

    let (store, redis) = ((&*process, membership, &options), ports.redis.as_mut());
    let prepared = match shut_out {
        Some(error) => Err(error.into()),
        None => prepare(membership, &options, &process, &mut background).await,
    };
    let mut prepared = match prepared {
        Ok(prepared) => prepared,
        Err(error) => return replacement::handle(error, store, redis, shutdown).await,
    };
    let node = here.running.get_or_init(|| prepared.running.clone());
    node.stores.transport.connect_all();
    let places = std::mem::take(&mut prepared.places);
    rangekv_runtime::quarantine::start(node).context("the thread for crashes")?;
    let worker = prepared.start_worker().await?;
    let health_reports = background.spawn(report_health(health.clone(), node.clone()));
    secrets::offer_password(&node.node, &hashes).await;
    if let Some(listener) = ports.redis.take() {
        let parameters = super::ports::redis_parameters(&options, listener.local_addr()?.port());
        let served = (node, &*site);
        frontends.open_redis(listener, served, places, &options, parameters, password)?;
    }
    background.spawn(forever(secrets::run(node.node.clone(), hashes, reader)));
    background.spawn(forever(recorder::run(node.node.clone(), last_write_ms)));
    start_background_work((node, &site), backup, ports.quotas, &mut background);
    announce(node, &here.access, ports.kv_address.as_deref());

    let outcome = tokio::select! {
        () = &mut shutdown => Ok(()),
        ended = background.join_next() => Err(failed(ended)),
        broken = frontends.broken() => Err(broken),
    };
    if outcome.is_ok() {
        notify_stopping();
        site.stop();
        health_reports.abort();
        port::report(&health, ServingStatus::NotServing).await;
        tokio::select! {
            closed = frontends.close(drain(node)) => closed?,
            () = asked(&mut hurry, |stop| stop == ShutdownMode::AtOnce) => {}
        }
        recorder::note_stop(&node.node).await;
    }
    end(node, worker).await?;
    outcome
}

/// The world of a process that has `started` then. Must be called on the runtime.
pub(super) fn world(started: Instant, dialer: Dialer) -> Arc<RealWorld> {
    Arc::new(RealWorld {
        started,
        runtime: tokio::runtime::Handle::current(),
        dialer,
    })
}

/// The name of a new store without `--name`.
fn default_name(options: &NodeOptions, ports: &OpenPorts) -> String {
    match options.first_start {
        FirstStartMode::Single => SINGLE_NAME.to_string(),
        _ => ports.addresses.grpc.clone(),
    }
}

/// Starts what a member does besides serving.
pub(super) fn start_background_work(
    (node, site): (&Arc<RunningNode>, &Arc<StatusServerState>),
    backup: Option<BackupTarget>,
    quotas: PortQuotas,
    background: &mut JoinSet<anyhow::Result<()>>,
) {
    rangekv_runtime::log::follow_level(&node.metadata);
    spawn_all(vec![backup_task(node.clone(), backup)], background);
    spawn_all(node.data_tasks(), background);
    if !node.is_throwaway {
        background.spawn(forever(delete_when_repaired(node.clone())));
    }
    background.spawn(rangekv_runtime::search::run(node.clone()));
    let counters = site.clone();
    background.spawn(forever(history::keep(node.node.clone(), move || {
        counters.answered()
    })));
    let (running, counters) = (node.clone(), site.clone());
    let read = move || http::readings::of(&running, &counters, quotas.exhausted());
    background.spawn(forever(monitor::watch(node.node.clone(), read)));
    node.metrics.get_or_init(|| site.gatherer());
}

/// Locks the data directory, if it belongs to the node that `options` describe, and reads the address book.
fn open_directory(
    options: &mut NodeOptions,
    running: &Arc<OnceLock<Arc<RunningNode>>>,
) -> anyhow::Result<(DataDir, Arc<AddressBook>)> {
    let (mut data, running) = (open_data_dir(options)?, Arc::downgrade(running));
    let is_stuck = move || Some(running.upgrade()?.get()?.machine.is_stuck());
    data.files = Arc::new(FilesWithTimeout::new(data.files, Box::new(is_stuck)));
    if let Some(name) = &options.name {
        data.check_name(name)?;
    }
    data.check_role(options.role)?;
    let me = data.identity().map(|identity| StoreId(identity.store));
    let book = AddressBook::open(data.files.clone())?.count_start(me)?;
    Ok((data, Arc::new(book.name_ids())))
}

/// Waits for a matching request to stop. A process that nobody can ask to stop runs for ever.
pub(super) async fn asked(
    stop: &mut watch::Receiver<ShutdownMode>,
    is_wanted: impl Fn(ShutdownMode) -> bool,
) {
    if stop.wait_for(|stop| is_wanted(*stop)).await.is_err() {
        std::future::pending().await
    }
}

/// Waits until the store is a member, with answers for those who come too early.
async fn wait(redis: Option<&mut Acceptor>, membership: &Arc<Membership>, options: &NodeOptions) {
    // A cluster of one is there in a moment. Its first client waits for that, since it might not retry an error.
    match redis.filter(|_| options.first_start != FirstStartMode::Single) {
        Some(listener) => joining_port::serve(listener, membership).await,
        None => drop(membership.taken().await),
    }
}

/// Tells the health service whether the worker moves.
async fn report_health(health: HealthReporter, node: Arc<RunningNode>) -> anyhow::Result<()> {
    loop {
        let status = if node.machine.is_stuck() {
            ServingStatus::NotServing
        } else {
            ServingStatus::Serving
        };
        port::report(&health, status).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

pub(super) fn failed(ended: Option<Result<anyhow::Result<()>, JoinError>>) -> anyhow::Error {
    match ended {
        Some(Ok(Err(error))) => error,
        Some(Err(panicked)) => panicked.into(),
        Some(Ok(Ok(()))) | None => anyhow::anyhow!("a part of the process ended"),
    }
}

/// Moves leaders away, as far as there is somebody to take them.
async fn drain(node: &RunningNode) {
    let began = Instant::now();
    node.mailbox.push(Event::Drain);
    node.heartbeats.announce_stop();
    let membership_state = &node.heartbeats.membership_state;
    let is_known = || membership_state.stop_is_known.load(Ordering::Relaxed);
    while node.led().1 > 0 && began.elapsed() < DRAIN_MAX
        || !is_known() && began.elapsed() < STOP_NOTICE_MAX
    {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let (led, movable) = node.led();
    let elapsed = began.elapsed();
    match movable {
        0 => tracing::info!(led, ?elapsed, "handover of leaders is complete"),
        _ => tracing::warn!(led, movable, ?elapsed, "handover of leaders is given up"),
    }
}

/// Ends the worker and makes everything durable.
pub(super) async fn end(node: &Arc<RunningNode>, worker: JoinHandle<Worker>) -> anyhow::Result<()> {
    node.mailbox.close();
    let mut joining = tokio::task::spawn_blocking(move || worker.join().is_ok());
    let ended = loop {
        match tokio::time::timeout(STUCK_END_MAX, &mut joining).await {
            Ok(ended) => break ended?,
            // What is acknowledged is durable.
            Err(_) if node.machine.is_stuck() => {
                rangekv_store::fatal("stopping", &"the worker is stuck")
            }
            Err(_) => {}
        }
    };
    let (engine, tracer) = (node.engine.clone(), node.tracer.clone());
    let flush = tokio::task::spawn_blocking(move || engine.flush());
    let close = tokio::task::spawn_blocking(move || {
        if let Some(tracer) = tracer {
            tracer.close(SPANS_MAX);
        }
    });
    flush.await?;
    close.await?;
    anyhow::ensure!(ended, "the worker's thread panicked");
    tracing::info!(node = node.identity.name, "stopped");
    Ok(())
}

fn announce(node: &RunningNode, access: &AccessControl, kv: Option<&str>) {
    let scheme = access.scheme();
    let tls = access.tls.as_ref().map_or("", |_| " (TLS)");
    let addresses = &node.membership.addresses;
    let (grpc, redis) = (&addresses.grpc, &addresses.redis);
    let (dynamo, http) = (&addresses.dynamo, &addresses.http);
    tracing::info!(
        node = node.identity.name,
        store = node.identity.store,
        cluster = format!("{:016x}", node.identity.cluster),
        elapsed = ?node.process.started.elapsed(),
        "started"
    );
    let me = &node.identity;
    let role = me.role().name();
    let mut lines = vec![format!("{} ({role} {}) is up", me.name, me.store)];
    if !redis.is_empty() {
        lines.push(format!("  redis  {redis}{tls}"));
    }
    lines.push(format!("  grpc   {grpc}{tls}"));
    if !http.is_empty() {
        lines.push(format!("  status {scheme}://{http}/"));
    }
    if !dynamo.is_empty() {
        let open = if node.has_own_keys {
            ""
        } else {
            " (signatures are not verified unless there are access keys)"
        };
        lines.push(format!("  dynamo {scheme}://{dynamo}{open}"));
    }
    if let Some(kv) = kv {
        lines.push(format!("  kv     {scheme}://{kv}/kv/"));
    }
    rangekv_runtime::log::flush();
    lines.extend((!redis.is_empty()).then(|| format!("{READY_LINE} tcp")));
    notify_ready("serving");
    // The output may lie on a full disk, which the node must start to empty.
    if let Err(error) = output::print(lines.join("\n")) {
        tracing::warn!(error, "the addresses can't be printed");
    }
}

/// Whether there are members on other machines, to whom this one's loopback means nothing.
pub fn has_remote_members(options: &NodeOptions, data: &DataDir, book: &AddressBook) -> bool {
    let me = data.identity().map(Identity::store_id);
    let known = book.all();
    let others = known.iter().filter(|(store, _)| Some(**store) != me);
    let contacts = options.contacts.grpc.iter().chain(&options.contacts.http);
    let mut addresses = others.map(|(_, e)| &e.grpc).chain(contacts);
    addresses.any(|a| !is_loopback(a))
}
