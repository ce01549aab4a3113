//! The placement driver in the simulation: the heartbeats of each store, the soft state of the leader of range 1, and
//! its orders. `src/node` connects the same pure parts in the same way.
//!
//! - The state of range 1 is evaluated and replicated by the same workers as everything else.
//! - A store registers, sends heartbeats over the streams between stores, and carries out the orders in the replies.
//!   It gets new ids from range 1.
//! - Two sources of changes run at once: the nemesis splits, moves and transfers ranges on its own too.
//!
//! Checked: a leader never replies to a heartbeat that arrived after another leader had succeeded it. Left out: how a
//! joining store gets its id, which tests with real processes cover. Here the id follows from the store's index.

use crate::bugs;
use crate::cluster::{trace, Caller, Cluster};
use crate::door::DoorCall;
use crate::faults::Class;
use crate::world::random::exponential;
use crate::world::schedule::{Time, MS, SEC};
use bytes::Bytes;
use prost::Message as _;
use rand::Rng;
use rangekv_model_dynamo::DynamoModel;
use rangekv_model_redis::RedisModel;
use rangekv_pd::client::{HeartbeatState, Vitals};
use rangekv_pd::leader::Leader;
use rangekv_pd::operator::{Order, Step};
use rangekv_pd::state::encode;
use rangekv_proto::internal::placement_command::{
    Kind, ReadState, RegisterStore, SetConfig, SetStoreState,
};
use rangekv_proto::internal::{
    Heartbeat, HeartbeatReply, Pace, PlacementReply, PlacementState, RangeReport, ReplicaReport,
    StoreRecord,
};
use rangekv_proto::{
    Body, Epoch, EvaluatorId, LaneTag, Mark, PeerCall, RangeId, ReplicaId, Request, RequestError,
    Response, Route, StoreId, PLACEMENT_RANGE,
};
use rangekv_router::cache::SentTo;
use rangekv_router::control::PLACEMENT_VERSION;
use rangekv_store::event::Event as StoreEvent;
use rangekv_store::measure::meter::Meter;
use rangekv_store::measure::size::split_key;
use rangekv_store::shared::StoreShared;
use rangekv_store::wire::{self, Envelope, Payload};
use std::collections::BTreeMap;

/// Time limit for a call, including retries.
const CALL_TIME_MAX: Time = 5 * SEC;
/// Stands in place of a connection's number for calls of the store itself.
pub(crate) const NO_CONNECTION: usize = usize::MAX;
/// The cluster's settings: nearly as quick as their bounds allow.
const SETTINGS: [(&str, &str); 8] = [
    ("heartbeat-interval", "300"),
    ("leader-transfer-cooldown", "1000"),
    ("max-store-down-time", "4000"),
    ("replication-factor", "3"),
    ("slow-store-well-after", "2000"),
    ("store-silent-after", "1500"),
    ("placement-replicas", "3"),
    ("range-merge-after", "1000"),
];

/// The purpose of a call.
#[derive(Clone, Debug)]
enum Purpose {
    Register,
    Heartbeat(u64),
    /// Ids for an order, and their number.
    Ids(Order, u64),
    /// A command of the administrator.
    Command,
}

#[derive(Clone, Debug)]
struct PlacementCall {
    purpose: Purpose,
    sent: PeerCall,
    asked: Option<SentTo>,
    tries: u32,
    until: Time,
    /// When the present attempt counts as lost, or the next one starts.
    at: Time,
}

/// A heartbeat that waits for a read of the replicated state.
struct Reading {
    answer_to: u64,
    term: u64,
    heartbeat: Heartbeat,
    since: Time,
}

/// A process's part of the placement driver.
pub struct Placement {
    heartbeats: HeartbeatState,
    /// The soft state, used while the store leads range 1.
    pub leader: Leader,
    registered: bool,
    registering: bool,
    calls: BTreeMap<u64, PlacementCall>,
    next_call: u64,
    readings: BTreeMap<u64, Reading>,
    orders: BTreeMap<u64, Order>,
    /// The rates of the ranges that the store leads.
    meters: BTreeMap<RangeId, Meter>,
    /// The last state that was read; only for a planted bug.
    last_state: Option<PlacementState>,
}

impl Placement {
    /// Creates the state of a new process.
    pub fn new(store: StoreId) -> Placement {
        Placement {
            heartbeats: HeartbeatState::new(store, incarnation(store)),
            leader: Leader::default(),
            registered: false,
            registering: false,
            calls: BTreeMap::new(),
            next_call: 0,
            readings: BTreeMap::new(),
            orders: BTreeMap::new(),
            meters: BTreeMap::new(),
            last_state: None,
        }
    }

    /// Whether the store is registered in range 1.
    pub fn is_registered(&self) -> bool {
        self.registered
    }

    /// Whether the placement driver finds the store slow, as far as the store knows.
    pub fn is_slow(&self) -> bool {
        self.heartbeats.slow().is_some()
    }

    /// Call this when a route of the store has changed.
    pub fn changed(&mut self) {
        self.heartbeats.changed();
    }
}

/// The incarnation of a store's data directory. It never changes.
fn incarnation(store: StoreId) -> u64 {
    7_000 + store.0
}

impl Cluster {
    pub(crate) fn has_placement(&self) -> bool {
        self.has(Class::Placement)
    }

    /// Configures the cluster. In runs with merges the placement driver merges ranges too, but only until the faults
    /// end. Otherwise a series of merges would delay the cluster's recovery.
    pub(crate) fn begin_placement(&mut self) {
        let merges = if self.has(Class::Merge) && !self.healed {
            "on"
        } else {
            "off"
        };
        for (name, value) in SETTINGS.into_iter().chain([("range-merge", merges)]) {
            let (name, value) = (name.to_string(), value.to_string());
            self.administrate(Kind::SetConfig(SetConfig { name, value }));
        }
    }

    /// Repeats all settings and store states, because earlier commands may have been lost or may still arrive.
    pub(crate) fn set_all_again(&mut self) {
        if !self.has_placement() {
            return;
        }
        for node in self.nodes.iter_mut().filter_map(|n| n.process.as_mut()) {
            let calls = &mut node.placement.calls;
            calls.retain(|_, call| !matches!(call.purpose, Purpose::Command));
        }
        self.begin_placement();
        for store in self.lasting_stores() {
            self.set_store_state(store, u32::from(self.draining == Some(store)));
        }
    }

    /// Sets the state of a store, as an administrator does: 0 = up, 1 = draining.
    fn set_store_state(&mut self, store: StoreId, state: u32) {
        let store = store.0;
        self.administrate(Kind::SetStoreState(SetStoreState { store, state }));
    }

    /// Sends a command to range 1 from some running store. It may be lost.
    pub(crate) fn administrate(&mut self, kind: Kind) {
        let up = (0..self.nodes.len()).find(|n| self.nodes[*n].process.is_some());
        if let Some(node) = up {
            self.placement_call(node, Purpose::Command, placement_request(kind), 60 * SEC);
        }
    }

    /// The regular work of a store for the placement driver: calls, registration and heartbeats.
    pub(crate) fn look_at_placement(&mut self, node: usize) {
        let now = self.schedule.now();
        let now_ms = self.nodes[node].now(now).mono_ns / MS;
        let store = self.nodes[node].store;
        let versions = self.versions(node);
        let placement = &mut self.nodes[node].process().placement;
        let due: Vec<u64> = placement
            .calls
            .iter()
            .filter(|(_, call)| call.at <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in due {
            self.call_again(node, id);
        }
        let placement = &mut self.nodes[node].process().placement;
        if !placement.registered {
            if !std::mem::replace(&mut placement.registering, true) {
                let record = StoreRecord {
                    store: store.0,
                    name: format!("n{node}"),
                    incarnation: incarnation(store),
                    grpc_address: format!("n{node}:1"),
                    zone: self.zone_of(store).into(),
                    ..StoreRecord::default()
                };
                let register = RegisterStore {
                    record: Some(record),
                    cluster: 1,
                    supports: versions.supports.0,
                    cluster_version: self.nodes[node].cluster.0,
                    ..RegisterStore::default()
                };
                let call = placement_request(Kind::RegisterStore(register));
                self.placement_call(node, Purpose::Register, call, CALL_TIME_MAX);
            }
        } else if placement.heartbeats.due(now_ms) {
            let vitals = self.vitals(node);
            let placement = &mut self.nodes[node].process().placement;
            let (ticket, heartbeat) = placement.heartbeats.build(now_ms, vitals);
            let call = PeerCall::Heartbeat(heartbeat.encode_to_vec().into());
            self.placement_call(node, Purpose::Heartbeat(ticket), call, 2 * SEC);
        }
    }

    fn vitals(&mut self, node: usize) -> Vitals {
        let pace = self.pace(node);
        let me = self.nodes[node].store;
        let now_ms = self.nodes[node].now(self.schedule.now()).mono_ns / MS;
        let mut meters = std::mem::take(&mut self.nodes[node].process().placement.meters);
        let shared = self.nodes[node].process.as_ref().expect("it runs").shared();
        let (mut led, mut followed, mut measured) = (Vec::new(), Vec::new(), BTreeMap::new());
        for Route { range, leader } in shared.routes() {
            match (leader, range.replica_on(me)) {
                (Some(hint), _) if hint.store == me => {
                    let mut meter = meters.remove(&range.id).unwrap_or_default();
                    meter.read(now_ms, &shared.cell(range.id).expect("it has a route"));
                    led.push(RangeReport {
                        range: Some((&range).into()),
                        leader_store: me.0,
                        term: hint.term,
                        lagging: lagging(shared, &range, me),
                        reads: meter.reads,
                        writes: meter.writes,
                        transactions: meter.transactions.clone(),
                        ..RangeReport::default()
                    });
                    measured.insert(range.id, meter);
                }
                (_, Some(replica)) => followed.push(ReplicaReport {
                    range: range.id.0,
                    replica: replica.id.0,
                    conf_version: range.epoch.conf_version,
                }),
                _ => {}
            }
        }
        self.nodes[node].process().placement.meters = measured;
        Vitals {
            evicted_keys: 0,
            has_sentinel_clients: false,
            led,
            followed,
            disk_used_bytes: 1 << 30,
            disk_free_bytes: 1 << 40,
            uptime_ms: 1,
            clock_ahead_ms: 0,
            troubles: Vec::new(),
            versions: self.versions(node),
            stopping: false,
            pace,
            busy_percent: 0,
        }
    }

    /// How quick the store is. One that counts as slow tries its disk, if nothing else does.
    fn pace(&mut self, node: usize) -> Pace {
        let now_us = self.schedule.now() / 1_000;
        let mean = self.nodes[node].sync_mean;
        let others = (0..self.nodes.len()).filter(|n| *n != node);
        let trips: Vec<(StoreId, Time)> = others
            .filter_map(|n| Some((self.nodes[n].store, self.net.trip(node, n)?)))
            .collect();
        let process = self.nodes[node].process();
        let quiet = now_us >= process.pacer.last_sync_us() + SEC / 1_000;
        if quiet && process.placement.is_slow() {
            let took_us = exponential(&mut self.rng, mean) / 1_000;
            process.pacer.synced(now_us, took_us);
        }
        for (store, took) in trips {
            process.pacer.answered(now_us, store, took / 1_000);
        }
        process.pacer.pace(now_us)
    }

    // ---- calls -------------------------------------------------------------------------

    fn placement_call(&mut self, node: usize, purpose: Purpose, sent: PeerCall, within: Time) {
        let now = self.schedule.now();
        let placement = &mut self.nodes[node].process().placement;
        placement.next_call += 1;
        let id = placement.next_call;
        let call = PlacementCall {
            purpose,
            sent,
            asked: None,
            tries: 0,
            until: now + within,
            at: now,
        };
        placement.calls.insert(id, call);
        self.call_again(node, id);
    }

    /// Sends a call to the known leader, or else to each member or store in turn.
    fn call_again(&mut self, node: usize, id: u64) {
        let now = self.schedule.now();
        let stores = self.nodes.len() as u64;
        let generation = self.nodes[node].incarnation;
        let process = self.nodes[node].process();
        let routes = process.front.cache.snapshot().cache;
        let route = routes
            .routes()
            .iter()
            .find(|r| r.range.id == PLACEMENT_RANGE);
        let Some(call) = process.placement.calls.get_mut(&id) else {
            return;
        };
        if now >= call.until {
            return self.call_ended(node, id, Err("no answer in time".into()));
        }
        call.tries += 1;
        let leader = route.and_then(|r| r.leader);
        let (store, term) = match (leader, route) {
            (Some(hint), _) => (hint.store, hint.term),
            (None, Some(route)) => {
                let members = &route.range.replicas;
                (members[call.tries as usize % members.len()].store, 0)
            }
            (None, None) => (StoreId(u64::from(call.tries) % stores + 1), 0),
        };
        call.asked = Some(SentTo {
            range: PLACEMENT_RANGE,
            version: PLACEMENT_VERSION,
            store,
            term,
        });
        // If there is no reply until then, the call is sent again.
        call.at = now + 700 * MS;
        let sent = call.sent.clone();
        let call = DoorCall {
            node,
            connection: NO_CONNECTION,
            generation,
            token: id,
            at: node,
            stream: 0,
        };
        self.send_from(call, store, sent);
    }

    /// Processes the response to a call of the store itself.
    pub(crate) fn placement_hears(
        &mut self,
        call: DoorCall,
        response: Response,
    ) -> Result<(), String> {
        let now = self.schedule.now();
        let (node, id) = (call.node, call.token);
        let Some(process) = self.running(node, call.generation) else {
            return Ok(());
        };
        let Some(open) = process.placement.calls.get_mut(&id) else {
            return Ok(());
        };
        match response {
            Ok(reply) => self.call_ended(node, id, Ok(reply)),
            Err(RequestError::AtWork) => {}
            Err(error) => {
                let asked = open.asked.expect("it was sent");
                let named = matches!(
                    error,
                    RequestError::NotLeader {
                        leader: Some(_),
                        ..
                    }
                );
                // Wait after a few tries, in case two stores keep naming each other as leader.
                let wait = if named && open.tries < 4 {
                    MS
                } else {
                    100 * MS
                };
                open.at = now + wait;
                process.front.cache.on_error(&asked, &error);
                trace!(self, "n{node}: call {id} to range 1: {error}");
            }
        }
        Ok(())
    }

    fn call_ended(&mut self, node: usize, id: u64, outcome: Result<Bytes, String>) {
        let now = self.schedule.now();
        let now_ms = self.nodes[node].now(now).mono_ns / MS;
        let healed = self.healed;
        let placement = &mut self.nodes[node].process().placement;
        let Some(mut call) = placement.calls.remove(&id) else {
            return;
        };
        let refused = |reply: &Bytes| {
            PlacementReply::decode(reply.clone()).is_ok_and(|reply| !reply.error.is_empty())
        };
        let is_command = matches!(call.purpose, Purpose::Command);
        if healed && is_command && outcome.as_ref().is_ok_and(refused) {
            // The command was refused because the store is not registered yet: try again.
            call.at = now + SEC;
            placement.calls.insert(id, call);
            return;
        }
        match (call.purpose, outcome) {
            (Purpose::Command, _) => {}
            (Purpose::Register, Ok(reply)) => {
                let reply = PlacementReply::decode(reply).unwrap_or_default();
                placement.registering = false;
                let state = reply.state.filter(|_| reply.error.is_empty());
                placement.registered = state.is_some();
                if let Some(state) = state {
                    self.note_registration(node, rangekv_pd::version::of(&state));
                }
            }
            (Purpose::Register, Err(_)) => placement.registering = false,
            (Purpose::Heartbeat(ticket), Err(_)) => placement.heartbeats.failed(ticket),
            (Purpose::Heartbeat(ticket), Ok(reply)) => {
                let reply = HeartbeatReply::decode(reply).unwrap_or_default();
                match placement.heartbeats.reply(now_ms, ticket, &reply) {
                    Ok(news) => {
                        let cache = &self.nodes[node].process().front.cache;
                        cache.apply_routes(news.routes);
                        self.learn_version(node, news.cluster_version, news.seal);
                        for order in news.orders {
                            self.carry_out(node, order);
                        }
                        for gone in news.gone {
                            self.remove_replica(node, &gone);
                        }
                    }
                    Err(_) => placement.registered = false,
                }
            }
            (Purpose::Ids(order, count), Ok(reply)) => {
                let reply = PlacementReply::decode(reply).unwrap_or_default();
                if !reply.error.is_empty() {
                    return placement.heartbeats.outcome(order.operator, reply.error);
                }
                for id in reply.first_id..reply.first_id + count {
                    assert!(self.ids_given.insert(id), "range 1 gave out id {id} twice");
                }
                // A store mistakes a new replica for an old one if its id is lower than one that it had. So all ids
                // come from a single source, shared with the nemesis.
                let first_id = self.admin.allocate_many(count);
                self.give_order(node, order, first_id);
            }
            (Purpose::Ids(order, _), Err(why)) => {
                placement.heartbeats.outcome(order.operator, why);
            }
        }
    }

    // ---- orders ------------------------------------------------------------------------

    fn carry_out(&mut self, node: usize, mut order: Order) {
        trace!(self, "n{node} is ordered {order:?}");
        let engine = self.nodes[node].settled();
        let process = self.nodes[node].process();
        let route = process
            .shared()
            .cell(order.range)
            .and_then(|cell| cell.route());
        let refuse = |placement: &mut Placement, why: &str| {
            placement
                .heartbeats
                .outcome(order.operator, why.to_string());
        };
        let Some(route) = route else {
            return refuse(&mut process.placement, "no replica of the range");
        };
        if let Step::Split(key) = &mut order.step {
            if key.is_empty() {
                match split_key(&*engine, &route.range, &[&RedisModel, &DynamoModel], 0) {
                    Some(found) => *key = found,
                    None => return refuse(&mut process.placement, "no key divides the range"),
                }
            }
        }
        match order.ids_needed(route.range.replicas.len()) {
            None => self.give_order(node, order, 0),
            Some(ids) => {
                let (count, call) = (ids.count, placement_request(Kind::AllocateIds(ids)));
                self.placement_call(node, Purpose::Ids(order, count), call, CALL_TIME_MAX);
            }
        }
    }

    fn give_order(&mut self, node: usize, order: Order, first_id: u64) {
        let incarnation = self.nodes[node].incarnation;
        let token = self.token();
        let process = self.nodes[node].process();
        let cell = process.shared().cell(order.range);
        let Some(route) = cell.and_then(|cell| cell.route()) else {
            let why = "no replica of the range".to_string();
            return process.placement.heartbeats.outcome(order.operator, why);
        };
        let request = order.request(first_id, route.range.replicas.len());
        self.counts.orders += 1;
        process.placement.orders.insert(token, order);
        process.request(request, token);
        self.open_requests[node].insert(token, (Caller::Order(node, incarnation), false));
        self.arm(node);
    }

    /// Processes the worker's response to an order.
    pub(crate) fn order_answered(&mut self, node: usize, token: u64, response: Response) {
        let placement = &mut self.nodes[node].process().placement;
        if let Some(order) = placement.orders.remove(&token) {
            let error = response.err().map_or(String::new(), |e| e.to_string());
            trace!(self, "n{node}: {order:?}: {error}");
            let placement = &mut self.nodes[node].process().placement;
            placement.heartbeats.outcome(order.operator, error);
        }
    }

    fn remove_replica(&mut self, node: usize, gone: &ReplicaReport) {
        let envelope = Envelope {
            range: RangeId(gone.range),
            from: ReplicaId(0),
            to: ReplicaId(gone.replica),
            epoch: Epoch {
                conf_version: gone.conf_version,
                version: 0,
            },
            bounds: None,
            payload: Payload::Gone,
        };
        let from = self.nodes[node].store;
        let envelopes = wire::encode([&envelope]);
        self.deliver(node, StoreEvent::Raft { from, envelopes });
    }

    // ---- the other end -----------------------------------------------------------------

    /// A heartbeat arrives at a store. If the store believes that it leads range 1, it reads the replicated state in
    /// its term and then replies. Otherwise it names the leader.
    pub(crate) fn heartbeat(
        &mut self,
        node: usize,
        token: u64,
        heartbeat: Bytes,
    ) -> Result<(), String> {
        let (range, since) = (PLACEMENT_RANGE, self.schedule.now());
        let store = self.nodes[node].store;
        let incarnation = self.nodes[node].incarnation;
        let process = self.nodes[node].process();
        let cell = process.shared().cell(range);
        let term = match cell.and_then(|cell| cell.route()).map(|r| r.leader) {
            None => Err(RequestError::RangeNotFound { range, store }),
            Some(Some(hint)) if hint.store == store => Ok(hint.term),
            Some(leader) => Err(RequestError::NotLeader { range, leader }),
        };
        let (term, heartbeat) = match (term, Heartbeat::decode(heartbeat)) {
            (Ok(term), Ok(heartbeat)) => (term, heartbeat),
            (Err(error), _) => return self.respond(node, token, Err(error)),
            (_, Err(error)) => return Err(format!("a heartbeat that can't be read: {error}")),
        };
        let reading = Reading {
            answer_to: token,
            term,
            heartbeat,
            since,
        };
        if let (true, Some(state)) = (
            bugs::is_planted("deposed_placement_leader"),
            process.placement.last_state.clone(),
        ) {
            return self.answer_heartbeat(node, reading, &state);
        }
        let request = Request {
            range,
            version: PLACEMENT_VERSION,
            term,
            mark: Mark::NONE,
            lane: LaneTag::NONE,
            body: placement_body(Kind::ReadState(ReadState {})),
        };
        let read = self.token();
        let process = self.nodes[node].process();
        process.placement.readings.insert(read, reading);
        process.request(request, read);
        self.open_requests[node].insert(read, (Caller::Order(node, incarnation), true));
        self.arm(node);
        Ok(())
    }

    /// If `token` belongs to a read of the replicated state, replies to the heartbeat. Returns whether it does.
    pub(crate) fn state_read(
        &mut self,
        node: usize,
        token: u64,
        response: &Response,
    ) -> Result<bool, String> {
        let placement = &mut self.nodes[node].process().placement;
        let Some(reading) = placement.readings.remove(&token) else {
            return Ok(false);
        };
        let state = match response {
            Ok(reply) => PlacementReply::decode(reply.clone())
                .ok()
                .and_then(|r| r.state)
                .ok_or("the placement state can't be read")?,
            Err(error) => {
                self.respond(node, reading.answer_to, Err(error.clone()))?;
                return Ok(true);
            }
        };
        placement.last_state = Some(state.clone());
        self.answer_heartbeat(node, reading, &state)?;
        Ok(true)
    }

    fn answer_heartbeat(
        &mut self,
        node: usize,
        reading: Reading,
        state: &PlacementState,
    ) -> Result<(), String> {
        if let Some((term, at)) = self.checks.succeeded(PLACEMENT_RANGE, reading.term) {
            if at < reading.since {
                return Err(format!(
                    "n{node} answers a heartbeat of {:.6} s as the placement driver of term {}, \
                     though term {term} began at {:.6} s",
                    reading.since as f64 / 1e9,
                    reading.term,
                    at as f64 / 1e9
                ));
            }
        }
        self.counts.heartbeats += 1;
        let now_ms = self.nodes[node].now(self.schedule.now()).mono_ns / MS;
        let leader = &mut self.nodes[node].process().placement.leader;
        let reply = leader.heartbeat(now_ms, reading.term, &reading.heartbeat, state);
        let raise = leader.version_to_raise(state).map(Kind::RaiseVersion);
        let note = leader.transactions_to_note().map(Kind::NoteTransactions);
        for command in raise.into_iter().chain(note) {
            let call = placement_request(command);
            self.placement_call(node, Purpose::Command, call, CALL_TIME_MAX);
        }
        self.respond(node, reading.answer_to, Ok(reply.encode_to_vec().into()))
    }

    /// Why the placement driver has not finished; `None` = it has.
    pub(crate) fn placement_unrest(&self) -> Option<String> {
        if !self.has_placement() {
            return None;
        }
        let led = self.led();
        let leads = led.iter().find(|(d, _)| d.id == PLACEMENT_RANGE);
        let Some(node) = leads.and_then(|(_, hint)| self.node_of(hint.store)) else {
            return Some("nobody leads range 1".into());
        };
        for (n, node) in self.nodes.iter().enumerate() {
            let process = node.process.as_ref();
            if process.is_some_and(|p| !p.placement.registered) {
                return Some(format!("n{n} is not registered"));
            }
            // A lost store is never removed here, so it keeps the cluster's version from rising.
            let all_there = self.nodes.iter().all(|n| !n.wiped);
            if all_there && node.cluster != self.newest() {
                return Some(format!("n{n} knows cluster version {}", node.cluster));
            }
        }
        let process = self.nodes[node].process.as_ref()?;
        let leader = &process.placement.leader;
        let running = leader.operators().next();
        running.map(|operator| format!("{operator:?} is under way"))
    }

    /// The soft state of the newest term of range 1 among the running stores.
    pub(crate) fn placement_leader(&self) -> Option<&Leader> {
        let running = self.nodes.iter().filter_map(|n| n.process.as_ref());
        let leaders = running.map(|process| &process.placement.leader);
        leaders.max_by_key(|leader| leader.term())
    }

    /// The operators that ended in the present term of range 1, and those that run.
    pub(crate) fn placement_history(&self) -> String {
        let leader = self.placement_leader().into_iter();
        let all = leader.flat_map(|l| l.history().chain(l.operators()));
        all.map(|operator| format!("\n  {operator:?}")).collect()
    }

    /// The placement driver's reasons for doing nothing, and its operators.
    pub(crate) fn placement_reasons(&self) -> String {
        self.placement_leader().map_or(String::new(), |leader| {
            let (reasons, operators) = (leader.reasons(), leader.operators());
            let operators = operators.map(|o| format!("\n  under way: {o:?}"));
            let reasons = reasons.iter().map(|r| format!("\n  {r:?}"));
            operators.chain(reasons).collect()
        })
    }

    /// Starts to drain a store, or uses the draining one again.
    pub(crate) fn drain(&mut self) {
        let lasting = self.lasting_stores();
        if let Some(store) = self.draining.take() {
            self.set_store_state(store, 0);
        } else if lasting.len() > 3 {
            let store = lasting[self.rng.random_range(0..lasting.len())];
            self.draining = Some(store);
            self.set_store_state(store, 1);
        }
    }
}

fn placement_request(kind: Kind) -> PeerCall {
    PeerCall::Range(Request {
        range: PLACEMENT_RANGE,
        version: PLACEMENT_VERSION,
        term: 0,
        mark: Mark::NONE,
        lane: LaneTag::NONE,
        body: placement_body(kind),
    })
}

fn placement_body(kind: Kind) -> Body {
    Body::Command {
        evaluator: EvaluatorId::PLACEMENT,
        read_only: matches!(kind, Kind::ReadState(_)),
        command: encode(kind),
    }
}

/// Members that, as far as the leader knows, don't keep up.
fn lagging(shared: &StoreShared, d: &rangekv_proto::RangeDescriptor, me: StoreId) -> Vec<u64> {
    let cell = shared.cell(d.id);
    let current = cell.map_or(Vec::new(), |cell| cell.keeping_up());
    let others = d.replicas.iter().filter(|r| r.store != me);
    let lagging = others.filter(|r| !current.contains(&r.id));
    lagging.map(|r| r.id.0).collect()
}
