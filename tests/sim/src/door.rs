//! A store's front door: the product's own sessions, and the path of their requests.
//!
//! A session is driven as in `router/redis/src/server.rs`: inputs, one pump, then its requests and replies are taken.
//! Requests to the local store go into its mailbox. Those to another store go onto the stream between the two
//! ([`crate::world::streams`]).

use crate::cluster::{trace, Caller, Cluster, Event};
use crate::finisher::{answered, asked};
use crate::placement::NO_CONNECTION;
use crate::requests::is_final;
use crate::workloads::once::{Doing, NO_SESSION};
use crate::world::home::{self, HOME};
use crate::world::schedule::{Time, MS};
use bytes::Bytes;
use parking_lot::Mutex;
use rand::Rng;
use rangekv_model_redis::codec::decode_command;
use rangekv_model_redis::internal::Internal;
use rangekv_proto::{
    ClusterVersion, EvaluatorId, PeerCall, RangeId, ReplySink, Request, Response, Route, StoreId,
};
use rangekv_router::cache::SharedCache;
use rangekv_router::doubt::WriteNames;
use rangekv_router::stores::Stores;
use rangekv_router::txn::finisher::Finisher;
use rangekv_router::txn::home::Home;
use rangekv_router::txn::run::Io;
use rangekv_router::txn::{is_finishers, Transactions};
use rangekv_router_redis::session::{Config, Door, HangUp, Node, Session};
use rangekv_store::event::Now;
use rangekv_store::reader::LocalReader;
use rangekv_store::shared::StoreShared;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::Arc;

/// How often a store checks for changed and missing routes.
const LOOK: Time = 50 * MS;

/// A session's request in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DoorCall {
    /// The store of the session.
    pub node: usize,
    /// The connection, and the number of its session.
    pub connection: usize,
    pub generation: u64,
    /// The session's token for the request.
    pub token: u64,
    /// The store that receives the request.
    pub at: usize,
    /// The stream that carries the request; 0 = none, as the request is local.
    pub stream: u64,
}

/// A call that a process makes: to which store, and under which token.
pub(crate) type Sent = (StoreId, PeerCall, u64);

/// Connects the sessions of a store with all stores.
pub struct Gateway {
    me: StoreId,
    reader: LocalReader,
    shared: Arc<StoreShared>,
    /// The clock, and what a session did, during one call.
    state: Mutex<GatewayState>,
}

#[derive(Default)]
struct GatewayState {
    now: Now,
    sent: Vec<Sent>,
    route_wanted: bool,
    local_reads: u64,
    uploaded_chunks: u64,
    downloads: u64,
}

impl Stores for Gateway {
    fn local(&self) -> StoreId {
        self.me
    }

    fn send(&self, store: StoreId, request: Request, _: &Arc<dyn ReplySink>, token: u64) {
        let mut state = self.state.lock();
        if let Some((_, _, command)) = request.body.command() {
            // A question about the leader of a range has no command.
            if let Ok(command) = decode_command(command) {
                state.uploaded_chunks += u64::from(command.args[0][..] == *Internal::Upload.name());
                state.downloads += u64::from(command.args[0][..] == *Internal::Seal.name());
            }
        }
        state.sent.push((store, request.into(), token));
    }

    fn call(&self, store: StoreId, call: PeerCall, sink: &Arc<dyn ReplySink>, token: u64) {
        match call {
            PeerCall::Range(request) => self.send(store, request, sink, token),
            call => self.state.lock().sent.push((store, call, token)),
        }
    }

    fn cluster_version(&self) -> ClusterVersion {
        self.shared.cluster_version()
    }

    fn read_local(
        &self,
        range: RangeId,
        version: u64,
        evaluator: EvaluatorId,
        command: &Bytes,
    ) -> Option<Bytes> {
        let now = self.state.lock().now;
        let read = self.reader.begin(range, version, evaluator, command, now)?;
        let reply = read.validate(now)?;
        self.state.lock().local_reads += 1;
        Some(reply)
    }

    fn local_routes(&self) -> Vec<Route> {
        self.shared.routes()
    }

    fn want_route(&self, _key: &[u8]) {
        self.state.lock().route_wanted = true;
    }
}

impl Gateway {
    /// Whether somebody has missed a route since the last call.
    fn takes_subscriptions(&self) -> bool {
        std::mem::take(&mut self.state.lock().route_wanted)
    }
}

/// What the front door knows of its process. The rest is left out, as no checked reply depends on it.
struct Process(Arc<StoreShared>);

impl Node for Process {
    fn unix_micros(&self) -> u64 {
        0
    }
    fn info(&self, _: &str, _: &mut Vec<(String, String)>) {}
    fn cluster_version(&self) -> ClusterVersion {
        self.0.cluster_version()
    }
}

struct Nobody;

impl ReplySink for Nobody {
    fn complete(&self, _: u64, _: Response) {
        unreachable!("responses are handed over by the simulation");
    }

    fn at_work(&self, _: u64) {
        unreachable!("responses are handed over by the simulation");
    }
}

/// Whether a session has asked for another one's turn.
#[derive(Default)]
struct Bell(AtomicBool);

impl HangUp for Bell {
    fn hang_up(&self) {}
    fn finish(&self) {}
    fn wake(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The front door of one process.
pub struct Front {
    door: Arc<Door>,
    /// The process's transactions across ranges.
    pub transactions: Arc<Transactions>,
    /// The routes that this process knows.
    pub cache: Arc<SharedCache>,
    /// Requests that clients have left to this process.
    pub(crate) doing: Vec<Doing>,
    bell: Arc<Bell>,
    home: Home,
    /// What the home has answered.
    pub(crate) home_answers: Arc<home::Answers>,
    gateway: Arc<Gateway>,
    routes_generation: Option<u64>,
}

impl Front {
    /// Creates the front door of a new process, which `boot` identifies.
    pub fn new(
        me: StoreId,
        boot: u64,
        reader: LocalReader,
        shared: Arc<StoreShared>,
        config: Config,
    ) -> Self {
        let cache = Arc::new(SharedCache::new());
        let process = Arc::new(Process(shared.clone()));
        let sink = Arc::new(Nobody);
        let transactions = Transactions::new(me, boot, cache.clone(), config.policy, sink);
        let transactions = Arc::new(transactions);
        let door = Door::new(config, cache.clone(), transactions.clone(), process);
        Front {
            door: Arc::new(door),
            home: home::new(transactions.clone()),
            home_answers: Arc::default(),
            bell: Arc::default(),
            transactions,
            cache,
            doing: Vec::new(),
            gateway: Arc::new(Gateway {
                me,
                reader,
                shared,
                state: Mutex::default(),
            }),
            routes_generation: None,
        }
    }

    /// Opens a session for a new connection.
    pub fn open(&self, now: Now, seed: u64) -> Session {
        let now_ms = now.mono_ns / MS;
        let clients = &self.door.clients;
        let client = clients
            .open(
                "client".into(),
                "door".into(),
                self.bell.clone(),
                now_ms,
                usize::MAX,
            )
            .expect("without a limit");
        Session::new(self.door.clone(), client, Arc::new(Nobody), seed)
    }
}

impl Front {
    /// Passes an input to the requests that clients have left to this process. Returns the requests that they send.
    pub(crate) fn transact(
        &mut self,
        now: Now,
        input: impl FnOnce(&mut Vec<Doing>, Io<'_>),
    ) -> Vec<Sent> {
        let sink: Arc<dyn ReplySink> = Arc::new(Nobody);
        self.gateway.state.lock().now = now;
        let io = Io {
            now_ms: now.mono_ns / MS,
            stores: &*self.gateway,
            sink: &sink,
        };
        input(&mut self.doing, io);
        std::mem::take(&mut self.gateway.state.lock().sent)
    }

    /// Passes an input to the home, and lets it do what is due. Returns the requests that it sends.
    pub(crate) fn at_home(&mut self, now: Now, input: impl FnOnce(&mut Home, Io<'_>)) -> Vec<Sent> {
        let sink: Arc<dyn ReplySink> = Arc::new(Nobody);
        self.gateway.state.lock().now = now;
        let io = Io {
            now_ms: now.mono_ns / MS,
            stores: &*self.gateway,
            sink: &sink,
        };
        input(&mut self.home, io);
        self.home.on_timer(io);
        std::mem::take(&mut self.gateway.state.lock().sent)
    }

    /// Passes an input to the part of transactions that belongs to no session. Returns the requests that it sends.
    pub(crate) fn finish(
        &self,
        now: Now,
        input: impl FnOnce(&Finisher, u64, &dyn Stores),
    ) -> Vec<Sent> {
        let gateway = &*self.gateway;
        gateway.state.lock().now = now;
        input(&self.transactions.finisher, now.mono_ns / MS, gateway);
        std::mem::take(&mut gateway.state.lock().sent)
    }
}

impl Cluster {
    /// Passes an input to a session, and carries out the results.
    pub(crate) fn drive(
        &mut self,
        connection: usize,
        input: impl FnOnce(&mut Session, u64, &dyn Stores),
    ) -> Result<(), String> {
        let now = self.schedule.now();
        let c = &mut self.connections[connection];
        let (node, generation) = (c.node, c.generation);
        let Some(session) = c.session.as_mut() else {
            return Ok(());
        };
        let clock = self.nodes[node].now(now);
        let gateway = self.nodes[node].process().front.gateway.clone();
        let now_ms = clock.mono_ns / MS;
        gateway.state.lock().now = clock;
        input(session, now_ms, &*gateway);
        session.pump(now_ms, &*gateway);
        let replies = session.replies().split().freeze();
        let timer = session.next_timer();
        let state = std::mem::take(&mut *gateway.state.lock());
        self.counts.local_reads += state.local_reads;
        self.counts.uploaded_chunks += state.uploaded_chunks;
        self.counts.downloads += state.downloads;
        if state.route_wanted {
            gateway.state.lock().route_wanted = true;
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
                    Event::Doorbell {
                        node,
                        connection,
                        generation,
                    },
                );
            }
        }
        for (store, request, token) in state.sent {
            self.send_for_session(connection, store, request, token);
        }
        self.hear(connection, &replies)
    }

    /// Adds up what the doors of a process have found out about writes. Called once, at its end.
    pub(crate) fn count_outcomes(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else {
            return;
        };
        let names = process.front.transactions.names.clone();
        let metrics = &process.front.transactions.metrics;
        let counts = &mut self.counts;
        counts.forwarded += metrics.forwarded.load(Ordering::Relaxed);
        counts.fenced += metrics.fenced.load(Ordering::Relaxed);
        counts.batches += metrics.batches.load(Ordering::Relaxed);
        counts.members += metrics.members.load(Ordering::Relaxed);
        self.count_found(&names);
    }

    /// Adds up what became of writes in doubt.
    pub(crate) fn count_found(&mut self, names: &WriteNames) {
        let (found, counts) = (&names.metrics, &mut self.counts);
        counts.found_done += found.done.load(Ordering::Relaxed);
        counts.found_absent += found.absent.load(Ordering::Relaxed);
        counts.not_found += found.unknown.load(Ordering::Relaxed);
    }

    /// Handles a session's timer.
    pub(crate) fn doorbell(&mut self, connection: usize, generation: u64) -> Result<(), String> {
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

    fn send_for_session(&mut self, connection: usize, store: StoreId, request: PeerCall, own: u64) {
        let c = &self.connections[connection];
        if is_finishers(own) {
            return self.send_for_finisher(c.node, store, request, own);
        }
        let call = DoorCall {
            node: c.node,
            connection,
            generation: c.generation,
            token: own,
            at: c.node,
            stream: 0,
        };
        trace!(
            self,
            "connection {connection} at n{} asks s{store} ({own}) {}",
            call.node,
            asked(&request)
        );
        self.send_from(call, store, request);
    }

    /// Sends what a store asks: to itself, or onto a stream.
    pub(crate) fn send_from(&mut self, mut call: DoorCall, store: StoreId, sent: PeerCall) {
        if store == self.nodes[call.node].store {
            let token = self.token();
            return self.arrive(call.node, Caller::Door(call), token, sent);
        }
        match self.node_of(store) {
            Some(at) => {
                call.at = at;
                self.send_on_stream(call, sent);
            }
            None => self.answer_soon(
                call,
                Err(rangekv_proto::RequestError::Unavailable(format!(
                    "the address of store {store} is unknown"
                ))),
            ),
        }
    }

    /// Delivers a response that comes from no store.
    pub(crate) fn answer_soon(&mut self, mut call: DoorCall, response: Response) {
        call.stream = 0;
        let delay = self.rng.random_range(1_000..MS);
        self.schedule.after(
            delay,
            Event::Response {
                caller: Caller::Door(call),
                token: 0,
                response,
            },
        );
    }

    /// Delivers a response to a session.
    pub(crate) fn answered(&mut self, call: DoorCall, response: Response) -> Result<(), String> {
        self.counts.at_work += u64::from(!is_final(&response));
        if is_finishers(call.token) {
            self.finisher_hears(call, response);
            return Ok(());
        }
        if call.connection == NO_CONNECTION {
            return self.placement_hears(call, response);
        }
        if call.connection == HOME {
            return self.home_hears(call, &response);
        }
        if call.connection == NO_SESSION {
            self.door_hears(call, response);
            return Ok(());
        }
        let c = &self.connections[call.connection];
        if c.generation != call.generation {
            return Ok(());
        }
        trace!(
            self,
            "connection {} hears ({}) {}",
            call.connection,
            call.token,
            answered(&response)
        );
        if !is_final(&response) {
            self.give_more_time(call.connection);
        }
        self.drive(call.connection, |session, now_ms, stores| {
            session.on_response(call.token, response, now_ms, stores);
        })
    }

    /// A store checks for changes of its own routes, and for routes that a session needs.
    pub(crate) fn look(&mut self, node: usize, incarnation: u64) -> Result<(), String> {
        let Some(process) = self.running(node, incarnation) else {
            return Ok(());
        };
        let front = &mut process.front;
        let generation = front.gateway.shared.routes_generation();
        let changed = front.routes_generation != Some(generation);
        if changed {
            front.routes_generation = Some(generation);
            front.cache.apply_routes(front.gateway.shared.routes());
        }
        let wanted = front.gateway.takes_subscriptions();
        if self.has_placement() {
            if wanted || changed {
                self.nodes[node].process().placement.changed();
            }
            self.look_at_placement(node);
        } else {
            if wanted {
                self.fetch_routes(node);
            }
            self.hear_version(node);
        }
        self.finish_transactions(node);
        self.look_at_transactions(node);
        self.schedule.after(LOOK, Event::Look { node, incarnation });
        if self.nodes[node]
            .process()
            .front
            .bell
            .0
            .swap(false, Ordering::Relaxed)
        {
            for connection in 0..self.connections.len() {
                if self.connections[connection].node == node {
                    self.drive(connection, |_, _, _| {})?;
                }
            }
        }
        self.at_home(node, |_, _| {})
    }

    /// Takes over the routes of all stores that can be reached.
    fn fetch_routes(&mut self, node: usize) {
        let now = self.schedule.now();
        for other in 0..self.nodes.len() {
            let reached = self.net.is_open(node, other) && self.net.is_open(other, node);
            let routes = match &self.nodes[other].process {
                Some(process) if reached && process.paused_until <= now => {
                    process.shared().routes()
                }
                _ => continue,
            };
            self.nodes[node].process().front.cache.apply_routes(routes);
        }
    }
}
