//! Runs the tasks of each process, and carries their calls: those on streams between stores, and those to addresses.

use self::RpcRequest::{Order, Question, Store};
use crate::bugs::FaultyCollector;
use crate::cluster::{Caller, Cluster, Event, trace};
use crate::requests::is_final;
use crate::world::random::exponential;
use crate::world::runtime::{Effect, RpcSender, SimWorld};
use crate::world::schedule::{MS, Time};
use bytes::Bytes;
use prost::Message;
use rand::RngExt;
use rangekv_model_redis::command_codec::decode_command;
use rangekv_model_redis::internal::InternalCommand;
use rangekv_node::admin::{self, commands};
use rangekv_node::identity::{join, rejoin, witness};
use rangekv_node::rpc::Rpc;
use rangekv_node::world::World;
use rangekv_proto::backup::{Answer, order, question};
use rangekv_proto::internal::{SequencerRequest, TxnReply, TxnRequest, txn_request};
use rangekv_proto::{
    PeerCall, ReplySink, RequestBody, RequestError, Response, StoreId, TxnAttemptId,
};
use rangekv_router::txn::snapshot_read;
use rangekv_store::event::is_refusable;
use std::sync::Arc;
use tonic::Status;

/// A call from one process to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoreCall {
    /// The sender.
    pub node: usize,
    /// Its key among the sender's [`OpenCall`]s. No other call of the run has it.
    pub id: u64,
    /// The receiver.
    pub at: usize,
    /// The stream that carries the call; 0 = none, as it is local.
    pub stream: u64,
}

/// A call whose sender waits for the response.
pub(crate) struct OpenCall {
    sink: Arc<dyn ReplySink>,
    token: u64,
    /// How many ids it asks of range 1.
    ids: Option<u64>,
    /// When it was sent, if it is the `Prepare` of a group commit.
    group_sent_at: Option<Time>,
}

/// A request to a gRPC service.
#[derive(Debug)]
pub(crate) enum RpcRequest {
    Store(Rpc),
    Question(question::Kind),
    Order(Box<order::Kind>),
}

/// A message of a call to an address.
#[allow(clippy::large_enum_variant, reason = "such calls are rare")]
pub(crate) enum RpcMessage {
    Request(RpcRequest),
    Reply(Result<Bytes, Status>),
}

/// Takes the responses that a process gives outside its worker.
pub(crate) struct Responder(pub SimWorld);

impl ReplySink for Responder {
    fn complete(&self, token: u64, response: Response) {
        self.0.emit(Effect::Respond(token, response));
    }

    fn at_work(&self, token: u64) {
        self.complete(token, Err(RequestError::AtWork));
    }
}

impl Cluster {
    /// Runs the tasks that the last event has woken, in all processes that are not paused.
    pub(crate) fn run_woken(&mut self) -> Result<(), String> {
        let now = self.schedule.now();
        while let Some(node) = self.nodes.iter().position(|it| it.has_woken(now)) {
            self.run_program(node)?;
        }
        Ok(())
    }

    /// Runs the tasks of a process until they all wait.
    pub(crate) fn run_program(&mut self, node: usize) -> Result<(), String> {
        let (now, machine) = (self.schedule.now(), &mut self.nodes[node]);
        let Some(program) = &mut machine.program else {
            return Ok(());
        };
        let (effects, timer) = program
            .runtime
            .run(machine.clock.read(now), machine.sync_mean);
        program.alarms.retain(|at| *at > now);
        if let Some(at) = timer.map(|mono_ns| machine.clock.when(mono_ns))
            && program.alarms.iter().all(|set| at < *set)
        {
            program.alarms.push(at);
            self.schedule.at(at, Event::Alarm { node });
        }
        for effect in effects {
            if self.nodes[node].program.is_some() {
                self.carry_out(node, effect)?;
            }
        }
        // The group commit answers sessions from its task.
        if self.nodes[node].process.is_some() {
            self.answer_sessions(node)?;
        }
        Ok(())
    }

    fn carry_out(&mut self, node: usize, effect: Effect) -> Result<(), String> {
        match effect {
            Effect::Call(store, call, sink, token) => self.call(node, store, call, sink, token),
            Effect::Respond(token, response) => {
                self.check_heartbeat(node, token, &response)?;
                self.respond(node, token, response)?;
            }
            Effect::Push(event) => self.deliver(node, event),
            Effect::Answer(token, answer) => self.answer_backup(token, answer),
            Effect::Rpc(address, rpc, sender) => {
                let to = self.node_at(&address);
                self.send_rpc(node, to, RpcMessage::Request(rpc), sender);
            }
            Effect::RpcReply(to, sender, reply) => {
                self.send_rpc(node, to, RpcMessage::Reply(reply), sender)
            }
            Effect::Reply(caller, token, response) => {
                if !self.rng.random_bool(self.client_loss()) {
                    let delay = self.rng.random_range(20_000..MS);
                    self.schedule.after(
                        delay,
                        Event::Response {
                            caller,
                            token,
                            response,
                        },
                    );
                }
            }
            Effect::Member => self.open_store(node)?,
            Effect::Exit(why) => self.exited(node, &why)?,
        }
        Ok(())
    }

    /// Sends a call of a process: to its own store, or onto a stream.
    fn call(
        &mut self,
        node: usize,
        store: StoreId,
        mut sent: PeerCall,
        sink: Arc<dyn ReplySink>,
        token: u64,
    ) {
        let id = self.token();
        trace!(self, "n{node} asks s{store} ({id}) {}", asked(&sent));
        if let Some(stale) = self.planted_placement_reply(node, &sent) {
            return sink.complete(token, Ok(stale));
        }
        self.count_call(&sent);
        FaultyCollector::divert(&mut sent);
        let open = OpenCall {
            sink,
            token,
            ids: crate::placement::ids_asked(&sent),
            group_sent_at: prepares_group(&sent).then(|| self.schedule.now()),
        };
        let process = self.nodes[node].process();
        process.calls.insert(id, open);
        let call = StoreCall {
            node,
            id,
            at: node,
            stream: 0,
        };
        let is_known = process.node.book.grpc(store).is_some();
        match self.destination(node, store) {
            Some(at) if at == node => self.arrive(node, Caller::Store(call), id, sent),
            Some(at) if is_known && !self.withholds_metadata([node, at], &sent) => {
                self.send_on_stream(StoreCall { at, ..call }, sent)
            }
            _ => {
                let why = format!("store {store} is not reached");
                let (caller, response) = (Caller::Store(call), Err(RequestError::Unavailable(why)));
                let delay = self.rng.random_range(1_000..MS);
                self.schedule.after(
                    delay,
                    Event::Response {
                        caller,
                        token: 0,
                        response,
                    },
                );
            }
        }
    }

    fn count_call(&mut self, call: &PeerCall) {
        self.counts.calls += u64::from(matches!(
            call,
            PeerCall::Range(_)
                | PeerCall::Reads(_)
                | PeerCall::ReadIndex(_)
                | PeerCall::Sequencer(_)
        ));
        let PeerCall::Range(request) = call else {
            return;
        };
        self.counts.orders += u64::from(matches!(request.body, RequestBody::Admin(_)));
        let command = request
            .body
            .command()
            .and_then(|it| decode_command(it.2).ok());
        match command.and_then(|it| InternalCommand::parse(it.args.first()?)) {
            Some(InternalCommand::Upload) => self.counts.uploaded_chunks += 1,
            Some(InternalCommand::Seal) => self.counts.downloads += 1,
            Some(InternalCommand::Gc) => self.counts.gc_pages += 1,
            _ => {}
        }
    }

    /// A call arrives at a store.
    pub(crate) fn arrive(&mut self, node: usize, caller: Caller, token: u64, call: PeerCall) {
        self.open_requests[node].insert(token, (caller, call.is_harmless()));
        let clock = self.nodes[node].now(self.schedule.now());
        let process = self.nodes[node].process();
        process.machine.world.set_clock(clock);
        let sink = Responder(process.machine.world.clone());
        match call {
            PeerCall::Range(request)
                if process.machine.gauges.lock().is_memory_short && is_refusable(&request) =>
            {
                let (reason, retry_after_ms) = ("memory is short".into(), 100);
                sink.complete(
                    token,
                    Err(RequestError::Busy {
                        reason,
                        retry_after_ms,
                    }),
                );
            }
            PeerCall::Range(request) => {
                self.refusals.asked(node, token, &request);
                process.request(request, token);
                self.arm(node);
            }
            PeerCall::Heartbeat(heartbeat) => {
                process.heartbeats.insert(token, self.schedule.now());
                process
                    .node
                    .placement
                    .answer(heartbeat, Arc::new(sink), token);
            }
            PeerCall::Metadata(copy) => {
                let metadata = process.node.metadata.clone();
                let answer = move || sink.complete(token, metadata.answer(&copy));
                process.machine.world.spawn_blocking(Box::new(answer));
            }
            PeerCall::Eviction(report) => {
                sink.complete(token, process.node.eviction.answer(&report))
            }
            PeerCall::WriteDelays(delays) => {
                sink.complete(token, process.node.flow_control.answer(&delays))
            }
            PeerCall::Ping => sink.complete(token, Ok(process.node.membership.witness.progress())),
            PeerCall::Reads(request) => {
                sink.complete(token, snapshot_read::answer(&request, &*process.machine))
            }
            PeerCall::ReadIndex(question) => {
                let answer = process.machine.reader.read_indexes(&question, || clock);
                sink.complete(token, Ok(answer))
            }
            PeerCall::Sequencer(request) => {
                process
                    .frontends
                    .sequencer
                    .request(request, Arc::new(sink), token)
            }
            PeerCall::PubSub(message) => sink.complete(
                token,
                process.frontends.redis.pubsub.answer_encoded(&message),
            ),
            PeerCall::Quarantine(_) => unreachable!("only the binary handles signals"),
        }
    }

    /// A response arrives at the process that has made the call, unless that has ended.
    pub(crate) fn answered(
        &mut self,
        call: StoreCall,
        mut response: Response,
    ) -> Result<(), String> {
        let Some(process) = &mut self.nodes[call.node].process else {
            return Ok(());
        };
        let Some(open) = process.calls.remove(&call.id) else {
            return Ok(());
        };
        if is_final(&response) {
            trace!(
                self,
                "n{} hears ({}) {}",
                call.node,
                call.id,
                answered(&response)
            );
            if let (Some(count), Ok(reply)) = (open.ids, &mut response) {
                self.replace_ids(count, reply);
            }
            open.sink.complete(open.token, response);
        } else {
            self.counts.at_work += 1;
            open.sink.at_work(open.token);
            let group_sent_at = open.group_sent_at;
            process.calls.insert(call.id, open);
            // The members of a group get more time, and their sessions don't hear of it.
            for c in 0..self.connections.len() {
                let connection = &self.connections[c];
                let may_be_member = |sent_at| connection.is_waiting_since(sent_at + 1);
                if connection.node == call.node && group_sent_at.is_some_and(may_be_member) {
                    self.give_more_time(c);
                }
            }
        }
        self.answer_sessions(call.node)
    }

    fn send_rpc(&mut self, from: usize, to: usize, message: RpcMessage, sender: RpcSender) {
        let mean_max = if self.healed { MS } else { u64::MAX };
        let delay = 20_000 + exponential(&mut self.rng, self.faults.delay_mean.min(mean_max));
        self.schedule.after(
            delay,
            Event::Rpc {
                from,
                to,
                message: Box::new(message),
                sender,
            },
        );
    }

    /// A message of a call to an address arrives, waits for its link, or is lost with its connection.
    pub(crate) fn rpc(
        &mut self,
        from: usize,
        to: usize,
        message: Box<RpcMessage>,
        sender: RpcSender,
    ) {
        if self.net.trip(from, to).is_none() {
            if self.rng.random_bool(0.8) {
                let again = self.rng.random_range(10 * MS..800 * MS);
                self.schedule.after(
                    again,
                    Event::Rpc {
                        from,
                        to,
                        message,
                        sender,
                    },
                );
            }
            return;
        }
        if self.rng.random_bool(self.client_loss()) {
            return;
        }
        match *message {
            RpcMessage::Request(rpc) => self.serve_rpc(from, to, rpc, sender),
            // The caller may have stopped waiting.
            RpcMessage::Reply(reply) => drop(sender.send(reply)),
        }
    }

    /// As `frontend/src/grpc/`.
    fn serve_rpc(&mut self, from: usize, to: usize, rpc: RpcRequest, sender: RpcSender) {
        trace!(self, "n{from} calls n{to}: {rpc:?}");
        let Some(program) = &self.nodes[to].program else {
            return;
        };
        let (membership, world) = program.handles();
        let passed_on = matches!(rpc, Store(Rpc::Ctl(_)));
        let node = self.nodes[to].process.as_ref().map(|it| it.node.clone());
        program.runtime.world.spawn(async move {
            let reply = match (rpc, node) {
                (Store(Rpc::Identify(caller)), node) => {
                    let mut refusal = None;
                    if let Some(caller) = &caller {
                        refusal = witness::judge(&world, &membership, caller).await;
                    }
                    let mut identity = match node {
                        Some(_) => rejoin::answer(&membership, caller.as_ref()),
                        None => membership.describe(),
                    };
                    identity.refusal = refusal.unwrap_or_default();
                    Ok(identity.encode_to_vec())
                }
                (Store(Rpc::Initialise(offer)), _) => Ok(membership.answer(&offer).encode_to_vec()),
                (Store(Rpc::Join(request)), Some(node)) => {
                    join::answer(&node.client, &node.book, request)
                        .await
                        .map(|it| it.encode_to_vec())
                }
                (Store(Rpc::Ctl(json) | Rpc::AskCluster(json)), Some(node)) => {
                    let command = serde_json::from_str(&json).expect("a command");
                    let reply = commands::reply(crate::ctl::answer(node, passed_on, command).await);
                    reply
                        .map(|it| it.encode_to_vec())
                        .map_err(Status::unavailable)
                }
                (Question(question), Some(node)) => crate::backups::answer(node, question)
                    .await
                    .map(|it| Answer { kind: Some(it) }.encode_to_vec())
                    .map_err(Status::unavailable),
                (Order(order), Some(node)) => admin::ClusterAdmin::of(&node)
                    .answer_restore(*order)
                    .await
                    .map(|it| it.encode_to_vec())
                    .map_err(|it| Status::unavailable(it.to_string())),
                (_, None) => Err(Status::unavailable("it waits to be initialised")),
                (Store(Rpc::Introduce), _) => unreachable!("no run has placement nodes"),
            };
            world.emit(Effect::RpcReply(from, sender, reply.map(Bytes::from)));
        });
    }
}

/// A call, for a trace.
fn asked(call: &PeerCall) -> String {
    match call {
        PeerCall::Range(request) => {
            let (range, version, term) = (request.range, request.version, request.term);
            let about = match crate::placement::command_of(call) {
                Some(command) => format!("{command:?}"),
                None => about(&request.body),
            };
            format!("range {range} version {version} term {term} {about}")
        }
        PeerCall::Sequencer(request) => format!("{:?}", SequencerRequest::decode(request.clone())),
        other => format!("{other:?}"),
    }
}

fn prepares_group(call: &PeerCall) -> bool {
    let PeerCall::Range(request) = call else {
        return false;
    };
    let RequestBody::Txn(message) = &request.body else {
        return false;
    };
    TxnRequest::decode(message.clone()).is_ok_and(|it| {
        matches!(it.kind, Some(txn_request::Kind::Prepare(_)))
            && it
                .attempt
                .is_some_and(|id| TxnAttemptId::from(&id).is_group())
    })
}

/// A message about a transaction or a named write; empty for other requests.
fn about(body: &RequestBody) -> String {
    match body {
        RequestBody::Txn(message) => TxnRequest::decode(message.clone())
            .map(|request| format!("{:?} {:?}", request.attempt, request.kind))
            .unwrap_or_default(),
        RequestBody::Write { id, .. } => format!("write {id:?}"),
        RequestBody::Outcome { id, term } => format!("what became of {id:?} of term {term}"),
        _ => String::new(),
    }
}

/// The answer to a message about a transaction, for a trace.
fn answered(response: &Response) -> String {
    let reply = response
        .as_ref()
        .map(|reply| TxnReply::decode(reply.clone()));
    match reply {
        Ok(Ok(reply)) => format!("{:?}", reply.kind),
        _ => format!("{response:?}"),
    }
}
