//! The gRPC service between stores: the answering end of each call.
//!
//! The port is open before the store is a member. Until then, the service says who the store is, takes a membership
//! that is offered, and refuses everything else.
//!
//! With TLS, a store can speak only under the name in its certificate, and under the id that belongs to this name.

use super::Answer;
use super::guard::caller;
use crate::ctl;
use rangekv_net::OutgoingCall;
use rangekv_net::acceptor::PeerInfo;
use rangekv_net::dial::CONNECT_TIME_MAX;
use rangekv_net::frame::Frame;
use rangekv_net::greeting::StoreHandshake;
use rangekv_net::link::{self, ConnectionKind, OpenLink};
use rangekv_net::reader::FrameReader;
use rangekv_net::relay::probe;
use rangekv_net::reply_queue::ResponseSender;
use rangekv_net::stream::MaybeTlsStream;
use rangekv_net::tls::Role;
use rangekv_node::admin::commands;
use rangekv_node::admin::wire::LEADER_HINT;
use rangekv_node::client::RouteTarget;
use rangekv_node::identity::address_book::AddressBook;
use rangekv_node::identity::{join, rejoin, witness};
use rangekv_proto::internal::internal_server::Internal;
use rangekv_proto::internal::{
    CtlReply, CtlRequest, Identity, Initialise, InitialiseReply, JoinReply, JoinRequest,
    ProbeRequest, SnapshotAck, SnapshotChunk,
};
use rangekv_proto::request_codec::get_call;
use rangekv_proto::{PeerCall, ReplySink, StoreId};
use rangekv_runtime::pubsub::PubSubLink;
use rangekv_runtime::running_node::{LocalStoreHandle, RunningNode};
use rangekv_runtime::secure::access::Caller;
use rangekv_runtime::world::PASSED_ON;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

/// The gRPC service that answers the calls of other stores.
#[derive(Clone)]
pub struct InterStoreService {
    pub here: LocalStoreHandle,
}

impl InterStoreService {
    /// Somebody else may have the answer: the placement driver's leader, if it is known.
    fn unavailable(&self, why: String) -> Status {
        let mut status = Status::unavailable(why);
        let hint = self.here.running.get().and_then(|node| {
            let leader = node.client.route(RouteTarget::Placement)?.leader?.store;
            node.book.grpc(leader)
        });
        if let Some(address) = hint.and_then(|address| address.parse().ok()) {
            status.metadata_mut().insert(LEADER_HINT, address);
        }
        status
    }

    /// The caller, if it is of this cluster and means this store.
    fn greeted(&self, caller: &Caller, by: &StoreHandshake) -> Result<&Arc<RunningNode>, Status> {
        self.here.membership.was_called(by);
        let running = self.here.running()?;
        let version = running.shared.cluster_version();
        running.identity.check(by, version)?;
        check_id(caller, &running.book, by.from)?;
        running.membership.witness.check(by)?;
        Ok(running)
    }

    /// Serves a connection that began as a link until it ends.
    pub async fn link(self, mut stream: MaybeTlsStream, visitor: &Arc<PeerInfo>) {
        let greeting = tokio::time::timeout(CONNECT_TIME_MAX, link::read_greeting(&mut stream));
        let (greeting, purpose) = match greeting.await.unwrap_or_else(|late| Err(late.into())) {
            Ok(greeting) => greeting,
            Err(error) => return tracing::debug!(%error, "a link without a greeting"),
        };
        let caller = self.here.access.admit(visitor, None, "link", Role::Store);
        let caller = caller.map_err(Status::from);
        if purpose == ConnectionKind::Probe && caller.is_ok() {
            let ended = probe::echo(stream).await;
            return tracing::debug!(?ended, "a probe has ended");
        }
        let greeted = caller.and_then(|caller| self.greeted(&caller, &greeting));
        // A tunnel has a second connection.
        let descriptors = 1 + usize::from(purpose != ConnectionKind::Link);
        let permits = greeted.is_ok().then(|| visitor.admit_link(descriptors));
        let greeted = match &permits {
            Some(None) => Err(Status::resource_exhausted(
                "its limit of open files allows no more links",
            )),
            _ => greeted,
        };
        if let (Ok(running), ConnectionKind::Tunnel(target)) = (&greeted, purpose) {
            let relayed = running.stores.transport.relay(stream, target);
            let ended = tokio::select! {
                ended = relayed => format!("{ended:?}"),
                why = running.process.dialer.revoked(visitor.principal.clone()) => why,
            };
            return tracing::debug!(from = %greeting.from, %target, ended, "a tunnel has ended");
        }
        let refusal = greeted.as_ref().err().map(Status::message);
        if let Err(error) = link::answer(&mut stream, refusal).await {
            return tracing::debug!(from = %greeting.from, %error, "a link broke at once");
        }
        let Ok(running) = greeted else { return };
        running.stores.transport.called_by(greeting.from);
        if running.book.get(greeting.from).is_none() {
            // A new store. Until a heartbeat's answer has its address, it misses Pub/Sub messages and changes of users.
            running.heartbeats.report_soon();
        }
        let running = running.clone();
        let (format, transport) = (stream.format, running.stores.transport.clone());
        let stream = match stream.into_socket() {
            Ok(socket) => Arc::new(socket),
            Err(error) => return tracing::warn!(%error, "a link's socket"),
        };
        let replies = Arc::new(ResponseSender::default());
        let session = replies.open(stream.clone(), format);
        let reader = FrameReader::default().of_format(format);
        let link = OpenLink {
            stream,
            sending: replies.clone(),
            session,
        };
        let (worker, dialer) = (running.worker.clone(), running.process.dialer.clone());
        let mut receiver = LinkReceiver {
            from: greeting.from,
            running,
            messages: None,
            sink: replies.clone(),
        };
        let ended = tokio::select! {
            ended = link::run(link, &worker, reader, move |frame| receiver.take(frame), || false) => transport.link_ended(greeting.from, &ended),
            why = dialer.revoked(visitor.principal.clone()) => why,
            () = self.here.membership.witness.superseded(&greeting) => "another process speaks for its store".into(),
        };
        tracing::debug!(from = %greeting.from, %ended, "link from store ended");
        replies.close();
    }
}

/// Refuses a caller whose certificate is not that of `store`.
fn check_id(caller: &Caller, book: &AddressBook, store: StoreId) -> Result<(), Status> {
    match &caller.principal {
        Some(principal) if !book.may_be(store, &principal.name) => {
            let why = format!(
                "the caller speaks for store {store}, but its certificate is that of {principal}"
            );
            Err(caller.deny("greeting", why).into())
        }
        _ => Ok(()),
    }
}

/// Takes what comes on a link, on the worker's thread.
struct LinkReceiver {
    from: StoreId,
    running: Arc<RunningNode>,
    /// Begins with the first Pub/Sub message: they all come on one of a store's links.
    messages: Option<PubSubLink>,
    sink: Arc<dyn ReplySink>,
}

impl LinkReceiver {
    /// Hands a frame to the worker's mailbox and to Pub/Sub, in order.
    fn take(&mut self, frame: Frame) {
        let running = &self.running;
        if !frame.raft.is_empty() {
            running.mailbox.push_raft(self.from, frame.raft);
        }
        let (mut requests, mut calls): (_, Vec<OutgoingCall>) = (frame.requests, Vec::new());
        while !requests.is_empty() {
            match get_call(&mut requests) {
                // It comes on the heartbeats' link, which must not supersede the link of Pub/Sub.
                Ok((token, list @ PeerCall::Quarantine(_))) => {
                    let link = running.pubsub.unordered_link();
                    link.push(list, &self.sink, token);
                }
                Ok((token, message)) if message.message().is_some() => {
                    let link = || running.pubsub.link(self.from);
                    let messages = self.messages.get_or_insert_with(link);
                    messages.push(message, &self.sink, token);
                }
                Ok((token, call)) => calls.push((call, self.sink.clone(), token)),
                Err(error) => {
                    // Their senders hear at their deadlines.
                    tracing::error!(from = %self.from, %error, "requests of another version");
                    break;
                }
            }
        }
        if !calls.is_empty() {
            running.stores.deliver(calls.into_iter());
        }
    }
}

#[tonic::async_trait]
impl Internal for InterStoreService {
    async fn send_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Answer<SnapshotAck> {
        let caller = caller(&request)?;
        let running = self.greeted(&caller, &StoreHandshake::read(request.metadata())?)?;
        let ack = running.snapshots.receive(request.into_inner()).await?;
        Ok(Response::new(ack))
    }

    async fn identify(&self, request: Request<ProbeRequest>) -> Answer<Identity> {
        let (membership, caller) = (&self.here.membership, caller(&request)?);
        // A caller that describes itself changes its address in the book.
        let claimed = request.into_inner().caller;
        let mut refusal = None;
        if let Some(claimed) = &claimed {
            caller.require_store(&claimed.name, "Identify")?;
            check_id(&caller, &membership.book, StoreId(claimed.store))?;
            refusal = witness::judge(&*self.here.process, membership, claimed).await;
        }
        let mut identity = match self.here.running.get() {
            Some(_) => rejoin::answer(membership, claimed.as_ref()),
            None => membership.describe(),
        };
        identity.refusal = refusal.unwrap_or_default();
        identity.is_isolated = self.here.running.get().is_some_and(|it| it.is_isolated());
        Ok(Response::new(identity))
    }

    async fn initialise_store(&self, request: Request<Initialise>) -> Answer<InitialiseReply> {
        let (membership, offer) = (self.here.membership.clone(), request.into_inner());
        let reply = tokio::task::spawn_blocking(move || membership.answer(&offer)).await;
        let reply = reply.map_err(|e| Status::internal(e.to_string()))?;
        Ok(Response::new(reply))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Answer<JoinReply> {
        let running = self.here.running()?;
        let (caller, request) = (caller(&request)?, request.into_inner());
        let identity = request.identity.clone().unwrap_or_default();
        let (name, grpc_address) = (identity.name, identity.grpc_address);
        caller.require_store(&name, "Join")?;
        let change = caller.begin("Join", format!("{name} at {grpc_address}"));
        let reply = join::answer(&running.client, &running.book, request).await;
        let failure = reply.as_ref().map_or_else(Status::message, |it| &it.error);
        change.end(Some(failure).filter(|why| !why.is_empty()));
        reply.map(Response::new)
    }

    async fn ctl(&self, request: Request<CtlRequest>) -> Answer<CtlReply> {
        let passed_on = request.metadata().contains_key(PASSED_ON);
        let (node, caller) = (self.here.running()?, caller(&request)?);
        let answer = ctl::answer((node, passed_on), &caller, &request.get_ref().json).await?;
        let reply = commands::reply(answer).map_err(|why| self.unavailable(why))?;
        Ok(Response::new(reply))
    }
}
