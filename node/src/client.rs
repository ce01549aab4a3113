//! The node's [`ClusterClient`]. All code but the Redis frontend reaches ranges through it.
//!
//! This file only sends, waits and reads the clock. The router decides on retries: [`SingleCall`] for a client's command,
//! which takes effect at most once, and [`ControlPlaneCall`] for heartbeats, placement commands and admin commands.

use super::identity::address_book::AddressBook;
use crate::responses::{ResponseQueue, once};
use crate::trace::{self, CurrentTrace};
use crate::world::{LocalMachine, World};
use bytes::Bytes;
use prost::Message;
use rangekv_pd::state::encode;
use rangekv_proto::internal::placement_command::Kind;
use rangekv_proto::internal::{AdminCommand, PlacementReply, admin_command};
use rangekv_proto::{
    EvaluatorId, PLACEMENT_RANGE, PeerCall, RangeId, ReplySink, Request, RequestBody, RequestError,
    RequestStreamTag, Response, Route, StoreId, TraceMark, UserNameHash,
};
use rangekv_router::cache::{RequestTarget, SharedRouteCache};
use rangekv_router::client::ClusterClient;
use rangekv_router::control::ControlPlaneCall;
use rangekv_router::dispatch::{RangeCommand, SingleCall};
use rangekv_router::retry::RouterError;
use rangekv_router::stores::StoreSender;
use rangekv_router::txn::run::{TxnIo, TxnResult};
use rangekv_router::txn::work::TxnWork;
use rangekv_router::txn::{SharedTxnState, TxnCoordinator};
use std::sync::Arc;
use std::time::Duration;

/// A command or a transaction has its answer within this time.
pub const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);
/// One store has this long to answer one of the node's own calls.
const TRY_TIME_MAX: Duration = Duration::from_secs(2);

/// The node's [`ClusterClient`], which sends commands and transactions to ranges.
#[derive(Clone)]
pub struct Client {
    pub(crate) world: Arc<dyn World>,
    pub(crate) machine: Arc<dyn LocalMachine>,
    pub(crate) stores: Arc<dyn StoreSender>,
    pub(crate) cache: Arc<SharedRouteCache>,
    pub(crate) book: Arc<AddressBook>,
    pub(crate) transactions: Arc<SharedTxnState>,
    pub(crate) time_budget: Duration,
    pub(crate) user: Option<UserNameHash>,
}

/// Abandons a call if its future is dropped before its end.
struct AbandonOnDrop<'a>(&'a mut SingleCall, &'a dyn StoreSender);

impl Drop for AbandonOnDrop<'_> {
    fn drop(&mut self) {
        self.0.abandon(self.1);
    }
}

/// A range whose route is looked up.
#[derive(Clone, Copy, Debug)]
pub enum RouteTarget<'a> {
    /// Range 1.
    Placement,
    Range(RangeId),
    /// The range that holds a key.
    Key(&'a [u8]),
}

impl ClusterClient for Client {
    /// A read is answered here if this store leads the range under a lease.
    async fn command(&self, command: RangeCommand) -> Result<Bytes, RouterError> {
        let responses = Arc::new(ResponseQueue::default());
        let names = self.transactions.names.clone();
        let call = SingleCall::new(self.cache.clone(), names, responses.clone());
        // Callers copy this future several times, also for local reads. So its large parts are boxed.
        let mut call = Box::new(call);
        if let Some(user) = self.user {
            call.name(user.request_stream_name(self.transactions.next_id()));
        }
        let mark = trace::mark();
        if mark != TraceMark::NONE {
            call.trace(mark);
        }
        let began_ms = self.world.now_ms();
        let deadline_ms = began_ms + self.time_budget.as_millis() as u64;
        let ended = match call.begin(command, deadline_ms, began_ms, &*self.stores) {
            Some(ended) => ended,
            None => Box::pin(self.finish(&mut call, &responses)).await,
        };
        if let Some(asked) = call.end_trace() {
            trace::note_all(&asked);
        }
        ended
    }

    async fn transact(&self, work: Box<dyn TxnWork>) -> TxnResult {
        let responses = Arc::new(ResponseQueue::default());
        let sink: Arc<dyn ReplySink> = responses.clone();
        let io = || TxnIo {
            now_ms: self.world.uptime().as_millis() as u64,
            stores: &*self.stores,
            sink: &sink,
        };
        let deadline_ms = io().now_ms + self.time_budget.as_millis() as u64;
        let mut run = TxnCoordinator::new(self.transactions.clone(), work, deadline_ms);
        run.trace(trace::mark());
        let mut ended = run.begin(io());
        loop {
            if let Some(ended) = ended {
                trace::note_all(run.asked());
                return ended;
            }
            let wait = self.world.until(Some(run.next_timer()));
            ended = match responses.next(&*self.world, wait).await {
                Some((token, response)) => run.on_response(token, response, io()),
                None => run.on_timer(io()),
            };
        }
    }

    fn range_of(&self, key: &[u8]) -> Option<RangeId> {
        Some(self.route(RouteTarget::Key(key))?.range.id)
    }

    fn range_starts(&self) -> Vec<Bytes> {
        Vec::from_iter(self.routes().iter().map(|it| it.range.start.clone()))
    }
}

impl Client {
    /// The same client, whose commands and transactions are tried for this time instead of [`REQUEST_TIME_MAX`].
    pub fn within(&self, time_budget: Duration) -> Client {
        Client {
            time_budget,
            ..self.clone()
        }
    }

    /// The same client, whose slow commands count towards the share of `user`. Dropping a read cancels it at its leader.
    pub fn for_user(&self, user: UserNameHash) -> Client {
        Client {
            user: Some(user),
            ..self.clone()
        }
    }

    /// A placement command, which may be carried out twice. A refusal is in the reply's `error`.
    pub async fn placement(
        &self,
        kind: Kind,
        within: Duration,
    ) -> Result<PlacementReply, RouterError> {
        let body = placement_body(matches!(kind, Kind::ReadState(_)), encode(kind));
        placement_reply(self.call(PLACEMENT_RANGE, body, true, within).await?)
    }

    /// A placement command that must not be carried out twice: after an unknown outcome it is
    /// not sent again.
    pub async fn placement_once(
        &self,
        kind: Kind,
        within: Duration,
    ) -> Result<PlacementReply, RouterError> {
        let body = placement_body(false, encode(kind));
        placement_reply(self.call(PLACEMENT_RANGE, body, false, within).await?)
    }

    /// A placement command that only reads. It is answered here if this store leads range 1 under a lease.
    pub async fn read_placement(
        &self,
        kind: Kind,
        within: Duration,
    ) -> Result<PlacementReply, RouterError> {
        let command = encode(kind);
        let (range, evaluator) = (PLACEMENT_RANGE, EvaluatorId::PLACEMENT);
        let local = self.route(RouteTarget::Placement).and_then(|route| {
            let version = route.range.epoch.version;
            self.stores.read_local(range, version, evaluator, &command)
        });
        if let Some(reply) = local {
            trace::note(range, self.stores.local());
            return placement_reply(reply);
        }
        let body = placement_body(true, command);
        placement_reply(self.call(range, body, true, within).await?)
    }

    /// Passes responses and timers to a call until it ends.
    async fn finish(
        &self,
        call: &mut SingleCall,
        responses: &ResponseQueue,
    ) -> Result<Bytes, RouterError> {
        let under_way = AbandonOnDrop(call, &*self.stores);
        let call = &mut *under_way.0;
        loop {
            let wait = Duration::from_millis(call.next_timer().saturating_sub(self.world.now_ms()));
            let arrived = responses.next(&*self.world, wait).await;
            let now_ms = self.world.now_ms();
            let ended = match arrived {
                Some((token, response)) => call.on_response(token, response, now_ms, &*self.stores),
                None => call.on_timer(now_ms, &*self.stores),
            };
            if let Some(ended) = ended {
                return ended;
            }
        }
    }

    /// A heartbeat to the placement driver's leader.
    pub async fn heartbeat(
        &self,
        heartbeat: Bytes,
        within: Duration,
    ) -> Result<Bytes, RouterError> {
        let call = |_, _| PeerCall::Heartbeat(heartbeat.clone());
        self.repeat(PLACEMENT_RANGE, call, true, within).await
    }

    /// An admin command to a range's leader. Sent again only if nothing can have been proposed:
    /// after an unknown outcome the caller looks at what the range has become.
    pub async fn admin(
        &self,
        range: RangeId,
        kind: admin_command::Kind,
        within: Duration,
    ) -> Result<Bytes, RouterError> {
        let name = match &kind {
            admin_command::Kind::Split(_) => "split",
            admin_command::Kind::Merge(_) => "merge",
            admin_command::Kind::TransferLeader(_) => "transfer leader",
            admin_command::Kind::ChangeReplicas(_) => "change members",
            _ => "admin command",
        };
        let command = AdminCommand { kind: Some(kind) };
        let body = RequestBody::Admin(command.encode_to_vec().into());
        let Some(work) = self.machine.begin_span(name, range, &[]) else {
            return self.call(range, body, false, within).await;
        };
        let current = CurrentTrace::new(work.mark);
        let done = current.run(self.call(range, body, false, within)).await;
        let error = done.as_ref().err().map(RouterError::to_string);
        (work.end)(error);
        done
    }

    /// The route to `target`, if it is known.
    pub fn route(&self, target: RouteTarget<'_>) -> Option<Arc<Route>> {
        let cache = self.cache.snapshot().cache;
        let route = match target {
            RouteTarget::Placement => cache.by_id(PLACEMENT_RANGE),
            RouteTarget::Range(range) => cache.by_id(range),
            RouteTarget::Key(key) => cache.lookup(key),
        };
        route.cloned()
    }

    /// All known routes, in key order.
    pub fn routes(&self) -> Vec<Arc<Route>> {
        self.cache.snapshot().cache.routes().to_vec()
    }

    /// One call to one store, without retries.
    pub async fn ask(&self, store: StoreId, call: PeerCall) -> Response {
        let harmless = call.is_harmless();
        let (sink, response) = once();
        self.stores.call(store, call, &sink, 0);
        let response = self.world.timeout(TRY_TIME_MAX, response).await;
        response.unwrap_or_else(|| {
            let why = format!("no answer from store {store} within {TRY_TIME_MAX:?}");
            Err(if harmless {
                RequestError::Unavailable(why)
            } else {
                RequestError::OutcomeUnknown(why)
            })
        })
    }

    async fn call(
        &self,
        range: RangeId,
        body: RequestBody,
        repeatable: bool,
        within: Duration,
    ) -> Result<Bytes, RouterError> {
        let call = |asked: RequestTarget, mark| {
            // In any term: nothing here depends on the order of calls.
            let request = request(asked.range, asked.version, 0, body.clone());
            Request { mark, ..request }.into()
        };
        self.repeat(range, call, repeatable, within).await
    }

    /// Sends a call for each try of a [`ControlPlaneCall`], until one is answered or the time is up.
    async fn repeat(
        &self,
        range: RangeId,
        call: impl Fn(RequestTarget, TraceMark) -> PeerCall,
        repeatable: bool,
        within: Duration,
    ) -> Result<Bytes, RouterError> {
        let deadline_ms = self.world.now_ms() + within.as_millis() as u64;
        let mut tries = ControlPlaneCall::new(range, repeatable, deadline_ms);
        loop {
            let known = || self.book.all().into_keys().collect();
            let chosen = tries.choose(&self.cache.snapshot().cache, known);
            let response = match chosen {
                Ok(asked) => {
                    let mark = trace::note(asked.range, asked.store);
                    self.ask(asked.store, call(asked, mark)).await
                }
                Err(error) => Err(error),
            };
            let when_ms = match response {
                Ok(reply) => return Ok(reply),
                Err(error) => tries.on_error(&error, &self.cache, self.world.now_ms())?,
            };
            let wait_ms = when_ms.saturating_sub(self.world.now_ms());
            self.world.sleep(Duration::from_millis(wait_ms)).await;
        }
    }
}

/// A request that is not traced, and follows no other. A `term` of 0 means any.
pub(crate) fn request(range: RangeId, version: u64, term: u64, body: RequestBody) -> Request {
    Request {
        range,
        version,
        term,
        mark: TraceMark::NONE,
        request_stream: RequestStreamTag::NONE,
        body,
    }
}

/// The body of a request to range 1.
pub(crate) fn placement_body(read_only: bool, command: Bytes) -> RequestBody {
    RequestBody::Command {
        evaluator: EvaluatorId::PLACEMENT,
        read_only,
        command,
    }
}

fn placement_reply(reply: Bytes) -> Result<PlacementReply, RouterError> {
    PlacementReply::decode(reply)
        .map_err(|e| RouterError::Invalid(format!("not a placement reply: {e}")))
}
