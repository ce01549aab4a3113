//! The frontends of a process: the product's own Redis sessions, and the requests that clients leave to its node.
//!
//! A session is driven as in `router/redis/src/server/`: inputs, one pump, then its replies are taken.

use crate::cluster::{Caller, Cluster, Event, trace};
use crate::node::Tuning;
use crate::requests::is_final;
use crate::world::runtime::{Effect, SimWorld};
use crate::world::schedule::{MS, Time};
use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::IteratorRandom;
use rangekv_model::database::DatabaseSet;
use rangekv_node::sentinel;
use rangekv_node::sequencer::{SequencerDriver, SequencerMail, SequencerMailbox};
use rangekv_node::tables::DynamoBackend;
use rangekv_proto::backup::deletion::Kind;
use rangekv_proto::{ClusterVersion, ReplySink, RequestError, Response, StoreId};
use rangekv_router::ambiguous_result::WriteIdAllocator;
use rangekv_router::client::ClusterClient;
use rangekv_router::dispatch::RangeCommand;
use rangekv_router::retry::RouterError;
use rangekv_router::stores::StoreSender;
use rangekv_router::txn::TxnFailure;
use rangekv_router::txn::run::TxnResult;
use rangekv_router::txn::work::TxnWork;
use rangekv_router_redis::session::{
    Config, ConnectionControl, NodeServices, RedisFrontend, Session,
};
use rangekv_store::event::ClockReading;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How often a process learns which links are up, and wakes its sessions.
const POLL_INTERVAL: Time = 50 * MS;

/// A session with a due timer has a turn every 10 µs. One that has done so many in a row is spinning.
const BUSY_TURNS_MAX: u32 = 2_000;

/// A gateway tries a client's command or transaction for so long.
pub(crate) const TIME_BUDGET: Duration = Duration::from_millis(2_500);

/// Async work for a node, which it reaches through its backend for DynamoDB.
pub type NodeWork = Box<dyn FnOnce(DynamoBackend) -> BoxFuture<'static, Response> + Send>;

/// What a client asks of a gateway. If it hears nothing, it may ask another gateway while the first one is still at work.
pub enum GatewayRequest {
    /// A command of one range.
    Command(RangeCommand),
    /// A transaction across ranges.
    Transaction(Box<dyn TxnWork>),
    /// Anything else, for this store or for any.
    Work(Option<StoreId>, NodeWork),
}

/// What the frontend knows of its process. The rest is left out, as no checked reply depends on it.
struct Process(Arc<rangekv_node::Node>);

impl NodeServices for Process {
    fn note_deletion(
        &self,
        (kind, db): (Kind, u8),
        user: &[u8],
        count: u64,
        began_us: u64,
        flush_point: u64,
    ) {
        let series = (kind, db.to_string(), String::from_utf8_lossy(user).into());
        self.0
            .note_deletion(series, count, Duration::from_micros(began_us), flush_point);
    }

    fn unix_micros(&self) -> u64 {
        0
    }
    fn write_delay_ns(&self, db: u8) -> u64 {
        self.0.flow_control.database_delay_ns(db)
    }

    fn full_databases(&self) -> DatabaseSet {
        rangekv_model::eviction::KeyAccessStatistics::full_databases(&*self.0.eviction)
    }
    fn info(&self, _: &str, _: &mut Vec<(String, String)>) {}
    fn cluster_version(&self) -> ClusterVersion {
        self.0.shared.cluster_version()
    }
}

/// Whether a session has asked for another one's turn.
#[derive(Default)]
struct Bell(AtomicBool);

impl ConnectionControl for Bell {
    fn hang_up(&self) {}
    fn finish(&self) {}
    fn wake(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A connection, and the number of its session.
type SessionId = (usize, u64);

/// Responses that their sessions have not seen yet, with their tokens.
type SessionMail = Arc<Mutex<Vec<(SessionId, u64, Response)>>>;

struct SessionSink(SessionId, SessionMail);

impl ReplySink for SessionSink {
    fn complete(&self, token: u64, response: Response) {
        self.1.lock().push((self.0, token, response));
    }

    fn at_work(&self, token: u64) {
        self.complete(token, Err(RequestError::AtWork));
    }
}

/// The frontends of one process.
pub struct Frontends {
    pub(crate) redis: Arc<RedisFrontend>,
    ranges: DynamoBackend,
    bell: Arc<Bell>,
    sessions: SessionMail,
    pub(crate) sequencer: SequencerMailbox,
    /// Each request that a client has left to the node holds a clone.
    pub(crate) busy: Arc<()>,
}

impl Frontends {
    pub(crate) fn new(
        node: &Arc<rangekv_node::Node>,
        world: &SimWorld,
        config: Config,
        tuning: Tuning,
    ) -> Self {
        let process = Arc::new(Process(node.clone()));
        let redis = Arc::new(RedisFrontend::new(
            config,
            node.cache.clone(),
            node.transactions.clone(),
            process,
        ));
        // The frontend holds the node, which must be freed when its process ends.
        let follower = Arc::downgrade(&redis);
        node.metadata.watch(Box::new(move |set, _| {
            if let Some(redis) = follower.upgrade() {
                redis.follow_databases(&set.records);
            }
        }));
        world.spawn(sentinel::watch(node.clone(), redis.clone()));
        Frontends {
            redis,
            ranges: DynamoBackend::new(node.clone()),
            bell: Arc::default(),
            sessions: Arc::default(),
            sequencer: start_sequencer(node.clone(), tuning.group_delay_max),
            busy: Arc::default(),
        }
    }

    /// Opens a session for a new connection.
    pub fn open(&self, now: ClockReading, id: SessionId, seed: u64) -> Session {
        let clients = &self.redis.clients;
        let client = clients
            .open(
                "client".into(),
                "frontend".into(),
                self.bell.clone(),
                now.mono_ns / MS,
                usize::MAX,
            )
            .expect("without a limit");
        Session::new(
            self.redis.clone(),
            client,
            Arc::new(SessionSink(id, self.sessions.clone())),
            seed,
        )
    }

    /// The number of [`GatewayRequest`]s that have not ended.
    pub(crate) fn open_requests(&self) -> usize {
        Arc::strong_count(&self.busy) - 1
    }
}

fn start_sequencer(node: Arc<rangekv_node::Node>, group_delay_max: Time) -> SequencerMailbox {
    let (world, (sender, mut mail)) = (node.world.clone(), mpsc::unbounded());
    let mailbox = SequencerMailbox::new(move |it| sender.unbounded_send(it).is_ok());
    let clock = world.clone();
    let unix_micros = move || clock.now().wall_ms * 1_000;
    let (mut driver, mut first) = (
        SequencerDriver::new(node, mailbox.clone(), unix_micros),
        None,
    );
    world.clone().spawn(async move {
        loop {
            let rest = std::iter::from_fn(|| mail.next().now_or_never()?);
            let wait = driver.turn(first.into_iter().chain(rest));
            first = world.timeout(wait, mail.next()).await.flatten();
            if group_delay_max > 0 && matches!(first, Some(SequencerMail::Member(_))) {
                world
                    .sleep(Duration::from_nanos(world.random() % group_delay_max))
                    .await;
            }
        }
    });
    mailbox
}

impl Cluster {
    /// Passes an input to a session, and takes its replies.
    pub(crate) fn drive(
        &mut self,
        connection: usize,
        input: impl FnOnce(&mut Session, u64, &dyn StoreSender),
    ) -> Result<(), String> {
        let now = self.schedule.now();
        let c = &mut self.connections[connection];
        let (node, generation) = (c.node, c.generation);
        let Some(session) = c.session.as_mut() else {
            return Ok(());
        };
        let clock = self.nodes[node].now(now);
        let (machine, now_ms) = (&*self.nodes[node].process().machine, clock.mono_ns / MS);
        machine.world.set_clock(clock);
        session.begin_turn(clock.mono_ns / 1_000);
        input(session, now_ms, machine);
        session.pump(now_ms, machine);
        let replies = session.replies().split().freeze();
        let timer = session.next_timer();
        let c = &mut self.connections[connection];
        let is_due = timer.is_some_and(|at_ms| at_ms <= now_ms);
        c.busy_turns = if is_due { c.busy_turns + 1 } else { 0 };
        if c.busy_turns > BUSY_TURNS_MAX {
            return Err(format!(
                "a session spins at {now_ms} ms, with its timer at {timer:?}: {}",
                c.show()
            ));
        }
        if let Some(at_ms) = timer {
            // The timer may fire early, but never late. If it is due already, it fires soon.
            let due = self.nodes[node].clock.when(at_ms * MS);
            let at = due.max(now + self.rng.random_range(1_000..20_000));
            let c = &mut self.connections[connection];
            if c.timer_at.is_none_or(|armed| at < armed) {
                c.timer_at = Some(at);
                self.schedule.at(
                    at,
                    Event::SessionTimer {
                        node,
                        connection,
                        generation,
                    },
                );
            }
        }
        self.hear(connection, &replies)
    }

    /// Adds up what the frontends of a process have found out about writes. Called once, at its end.
    pub(crate) fn count_outcomes(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else {
            return;
        };
        let names = process.node.transactions.names.clone();
        let metrics = &process.node.transactions.metrics;
        let counts = &mut self.counts;
        counts.forwarded += metrics.forwarded.load(Ordering::Relaxed);
        counts.follower_reads += process.machine.shared.metrics.follower_reads.get();
        counts.local_reads += process.machine.gauges.lock().local_reads;
        counts.evicted += process.node.eviction.evicted_here(0);
        counts.fenced += metrics.fenced.load(Ordering::Relaxed);
        counts.batches += metrics.batches.load(Ordering::Relaxed);
        counts.members += metrics.members.load(Ordering::Relaxed);
        counts.groups += metrics.groups.load(Ordering::Relaxed);
        counts.group_members += metrics.group_members.load(Ordering::Relaxed);
        counts.snapshot_reads += metrics.snapshot_reads.load(Ordering::Relaxed);
        counts.reads_repeated += metrics.reads_repeated.load(Ordering::Relaxed);
        self.count_found(&names);
    }

    /// Adds up what became of writes with ambiguous results.
    pub(crate) fn count_found(&mut self, names: &WriteIdAllocator) {
        let (found, counts) = (&names.metrics, &mut self.counts);
        counts.found_done += found.done.load(Ordering::Relaxed);
        counts.found_absent += found.absent.load(Ordering::Relaxed);
        counts.not_found += found.unknown.load(Ordering::Relaxed);
    }

    /// Handles a session's timer.
    pub(crate) fn on_session_timer(
        &mut self,
        connection: usize,
        generation: u64,
    ) -> Result<(), String> {
        let now = self.schedule.now();
        let c = &mut self.connections[connection];
        if c.generation != generation || c.timer_at.is_none_or(|at| at > now) {
            return Ok(());
        }
        c.timer_at = None;
        self.drive(connection, |session, now_ms, stores| {
            session.on_timer(now_ms, stores);
        })
    }

    /// Delivers the responses that have arrived for the sessions of a process.
    pub(crate) fn answer_sessions(&mut self, node: usize) -> Result<(), String> {
        let mail = std::mem::take(&mut *self.nodes[node].process().frontends.sessions.lock());
        for ((connection, generation), token, response) in mail {
            if self.connections[connection].generation != generation {
                continue;
            }
            if !is_final(&response) || response.as_ref().is_err_and(RequestError::is_backpressure) {
                self.give_more_time(connection);
            }
            self.drive(connection, |session, now_ms, stores| {
                session.on_response(token, response, now_ms, stores);
            })?;
        }
        Ok(())
    }

    /// A client asks a node that runs to be its gateway, as through a load balancer.
    pub(crate) fn ask_gateway(&mut self, caller: Caller, token: u64, request: GatewayRequest) {
        let (now, starved) = (self.schedule.now(), self.starved_node());
        let is_asked = |node: &usize| {
            let machine = &self.nodes[*node];
            machine
                .process
                .as_ref()
                .is_some_and(|process| match request {
                    GatewayRequest::Work(Some(store), _) => machine.store == store,
                    GatewayRequest::Work(None, _) if starved == Some(*node) => false,
                    _ => process.paused_until <= now,
                })
        };
        let Some(node) = (0..self.nodes.len()).filter(is_asked).choose(&mut self.rng) else {
            return;
        };
        if self.rng.random_bool(self.client_loss()) {
            return;
        }
        trace!(self, "{caller:?} asks the gateway n{node} ({token})");
        self.counts.single_calls += u64::from(matches!(request, GatewayRequest::Command(_)));
        self.counts.cross_range += u64::from(matches!(request, GatewayRequest::Transaction(_)));
        let process = self.nodes[node].process();
        let (ranges, busy, world) = (
            process.frontends.ranges.clone(),
            process.frontends.busy.clone(),
            process.machine.world.clone(),
        );
        process.machine.world.spawn(async move {
            let client = ranges.node.client.within(TIME_BUDGET);
            let response = match request {
                GatewayRequest::Command(it) => {
                    response(client.command(it).await.map_err(TxnFailure::Router))
                }
                GatewayRequest::Transaction(work) => response(client.transact(work).await),
                GatewayRequest::Work(_, work) => work(ranges).await,
            };
            world.emit(Effect::Reply(caller, token, response));
            drop(busy);
        });
    }

    /// A process learns which of its links are up, and wakes the sessions that others have asked for.
    pub(crate) fn poll_process(&mut self, node: usize, incarnation: u64) -> Result<(), String> {
        if self.running(node, incarnation).is_none() {
            return Ok(());
        }
        self.schedule
            .after(POLL_INTERVAL, Event::Poll { node, incarnation });
        self.watch_worker(node)?;
        self.check_version(node)?;
        self.check_metadata(node)?;
        self.check_sentinel_master(node)?;
        self.check_health(node)?;
        if !self.has_placement() {
            self.tell_routes(node);
        }
        let connected = self.reached_from(node).map(|it| it.machine.me).collect();
        let process = self.nodes[node].process();
        process.machine.gauges.lock().connected = connected;
        if process.frontends.bell.0.swap(false, Ordering::Relaxed) {
            for connection in 0..self.connections.len() {
                if self.connections[connection].node == node {
                    self.drive(connection, |_, _, _| {})?;
                }
            }
        }
        Ok(())
    }

    /// The processes that run, and whose links with `node` are not cut.
    pub(crate) fn reached_from(&self, node: usize) -> impl Iterator<Item = &crate::node::Process> {
        let is_linked =
            move |other: &usize| self.net.is_open(node, *other) && self.net.is_open(*other, node);
        let processes = (0..self.nodes.len())
            .filter(is_linked)
            .filter_map(|other| self.nodes[other].process.as_ref());
        processes.filter(|process| process.paused_until <= self.schedule.now())
    }
}

/// What the client hears.
pub(crate) fn response(ended: TxnResult) -> Response {
    let why = match ended {
        Ok(reply) => return Ok(reply),
        Err(TxnFailure::Conflict(lock_key)) => format!("{lock_key:?} was held"),
        Err(TxnFailure::Router(RouterError::OutcomeUnknown(why) | RouterError::ReplyLost(why))) => {
            return Err(RequestError::OutcomeUnknown(why));
        }
        Err(TxnFailure::Router(RouterError::Invalid(why))) => {
            return Err(RequestError::Invalid(why));
        }
        Err(TxnFailure::Router(error)) => error.to_string(),
    };
    Err(RequestError::Unavailable(why))
}
