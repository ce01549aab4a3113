//! Calls to ranges for async code: the commands of DynamoDB and of the HTTP doors, and the node's own calls.
//!
//! This file only sends, waits and reads the clock. The router decides on retries: [`SingleCall`] for a client's command,
//! which takes effect at most once, and [`ControlCall`] for heartbeats, placement commands and admin commands.

use super::identity::book::AddressBook;
use super::once::once;
use crate::trace::current::{self, Current};
use crate::trace::Tracer;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rangekv_net::dial::Dialer;
use rangekv_pd::state::encode;
use rangekv_proto::internal as pb;
use rangekv_proto::internal::{admin_command, placement_command, AdminCommand, PlacementReply};
use rangekv_proto::{
    Body, EvaluatorId, LaneTag, Mark, PeerCall, RangeId, ReplySink, Request, RequestError,
    Response, Route, StoreId, PLACEMENT_RANGE,
};
use rangekv_router::cache::{SentTo, SharedCache};
use rangekv_router::control::ControlCall;
use rangekv_router::dispatch::{Destination, RangeCommand, SingleCall};
use rangekv_router::doubt::WriteNames;
use rangekv_router::retry::DoorError;
use rangekv_router::stores::Stores;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// One store has this long to answer one of the node's own calls.
const TRY_TIME_MAX: Duration = Duration::from_secs(2);

/// See the module's documentation.
#[derive(Clone)]
pub struct Client {
    stores: Arc<dyn Stores>,
    cache: Arc<SharedCache>,
    book: Arc<AddressBook>,
    tracer: Option<Arc<Tracer>>,
    names: Arc<WriteNames>,
}

/// A range whose route is looked up.
#[derive(Clone, Copy, Debug)]
pub enum Target<'a> {
    /// Range 1.
    Placement,
    Range(RangeId),
    /// The range that holds a key.
    Key(&'a [u8]),
}

/// The responses to the requests of one [`SingleCall`], by token. A channel would allocate several times for each call.
#[derive(Default)]
struct Responses {
    arrived: Mutex<VecDeque<(u64, Response)>>,
    wake: Notify,
}

impl ReplySink for Responses {
    fn complete(&self, token: u64, response: Response) {
        self.arrived.lock().push_back((token, response));
        self.wake.notify_one();
    }

    fn at_work(&self, token: u64) {
        self.complete(token, Err(RequestError::AtWork));
    }
}

impl Client {
    /// Calls over `stores`, routed by `cache`.
    pub fn new(
        stores: Arc<dyn Stores>,
        cache: Arc<SharedCache>,
        book: Arc<AddressBook>,
        tracer: Option<Arc<Tracer>>,
        names: Arc<WriteNames>,
    ) -> Self {
        Client {
            stores,
            cache,
            book,
            tracer,
            names,
        }
    }

    /// A placement command, which may be carried out twice. A refusal is in the reply's `error`.
    pub async fn placement(
        &self,
        kind: placement_command::Kind,
        within: Duration,
    ) -> Result<PlacementReply, DoorError> {
        let body = Body::Command {
            evaluator: EvaluatorId::PLACEMENT,
            read_only: matches!(kind, placement_command::Kind::ReadState(_)),
            command: encode(kind),
        };
        let reply = self.call(PLACEMENT_RANGE, body, true, within).await?;
        PlacementReply::decode(reply)
            .map_err(|e| DoorError::Invalid(format!("not a placement reply: {e}")))
    }

    /// A placement command that must not be carried out twice: after an unknown outcome it is
    /// not sent again.
    pub async fn placement_once(
        &self,
        kind: placement_command::Kind,
        within: Duration,
    ) -> Result<PlacementReply, DoorError> {
        let body = Body::Command {
            evaluator: EvaluatorId::PLACEMENT,
            read_only: false,
            command: encode(kind),
        };
        let reply = self.call(PLACEMENT_RANGE, body, false, within).await?;
        PlacementReply::decode(reply)
            .map_err(|e| DoorError::Invalid(format!("not a placement reply: {e}")))
    }

    /// A placement command that only reads. It is answered here if this store leads range 1 under a lease.
    pub async fn read_placement(
        &self,
        command: Bytes,
        within: Duration,
    ) -> Result<Bytes, DoorError> {
        let (range, evaluator) = (PLACEMENT_RANGE, EvaluatorId::PLACEMENT);
        let local = self.route(Target::Placement).and_then(|route| {
            let version = route.range.epoch.version;
            self.stores.read_local(range, version, evaluator, &command)
        });
        if let Some(reply) = local {
            current::note(range, self.stores.local());
            return Ok(reply);
        }
        let body = Body::Command {
            evaluator,
            read_only: true,
            command,
        };
        self.call(range, body, true, within).await
    }

    /// A command of a data model to a range's leader; a read is answered here if this store
    /// leads the range under a lease.
    pub async fn evaluate(
        &self,
        to: Destination,
        evaluator: EvaluatorId,
        read_only: bool,
        command: Bytes,
        within: Duration,
    ) -> Result<Bytes, DoorError> {
        let command = RangeCommand {
            to,
            evaluator,
            read_only,
            command,
        };
        let responses = Arc::new(Responses::default());
        let call = SingleCall::new(self.cache.clone(), self.names.clone(), responses.clone());
        // Callers copy this future several times, also for local reads. So its large parts are boxed.
        let mut call = Box::new(call);
        let mark = current::mark();
        if mark != Mark::NONE {
            call.trace(mark);
        }
        let began_ms = now_ms();
        let deadline_ms = began_ms + within.as_millis() as u64;
        let ended = match call.begin(command, deadline_ms, began_ms, &*self.stores) {
            Some(ended) => ended,
            None => Box::pin(self.finish(&mut call, &responses)).await,
        };
        if let Some(asked) = call.end_trace() {
            current::note_all(&asked);
        }
        ended
    }

    /// Passes responses and timers to a call until it ends.
    async fn finish(
        &self,
        call: &mut SingleCall,
        responses: &Responses,
    ) -> Result<Bytes, DoorError> {
        loop {
            let arrived = responses.arrived.lock().pop_front();
            let (now_ms, due_ms) = (now_ms(), call.next_timer());
            let ended = match arrived {
                Some((token, response)) => call.on_response(token, response, now_ms, &*self.stores),
                None if due_ms <= now_ms => call.on_timer(now_ms, &*self.stores),
                None => {
                    let wait = Duration::from_millis(due_ms - now_ms);
                    // The next turn sees whether a response or the timer has ended the wait.
                    let _ = tokio::time::timeout(wait, responses.wake.notified()).await;
                    None
                }
            };
            if let Some(ended) = ended {
                return ended;
            }
        }
    }

    /// A heartbeat to the placement driver's leader.
    pub async fn heartbeat(&self, heartbeat: Bytes, within: Duration) -> Result<Bytes, DoorError> {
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
    ) -> Result<Bytes, DoorError> {
        let name = match &kind {
            admin_command::Kind::Split(_) => "split",
            admin_command::Kind::Merge(_) => "merge",
            admin_command::Kind::TransferLeader(_) => "transfer leader",
            admin_command::Kind::ChangeReplicas(_) => "change members",
            _ => "admin command",
        };
        let command = AdminCommand { kind: Some(kind) };
        let body = Body::Admin(command.encode_to_vec().into());
        let Some(work) = self.tracer.as_ref().map(|tracer| tracer.begin(name)) else {
            return self.call(range, body, false, within).await;
        };
        let current = Current::new(work.mark());
        let done = current.run(self.call(range, body, false, within)).await;
        let error = done.as_ref().err().map(DoorError::to_string);
        work.with("rangekv.range", range.0 as i64).end(error);
        done
    }

    /// The route to `target`, if it is known.
    pub fn route(&self, target: Target<'_>) -> Option<Arc<Route>> {
        let cache = self.cache.snapshot().cache;
        let route = match target {
            Target::Placement => cache.by_id(PLACEMENT_RANGE),
            Target::Range(range) => cache.by_id(range),
            Target::Key(key) => cache.lookup(key),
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
        tokio::time::timeout(TRY_TIME_MAX, response)
            .await
            .unwrap_or_else(|_| {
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
        body: Body,
        repeatable: bool,
        within: Duration,
    ) -> Result<Bytes, DoorError> {
        let call = |asked, mark| request(asked, &body, mark).into();
        self.repeat(range, call, repeatable, within).await
    }

    /// Sends a call for each try of a [`ControlCall`], until one is answered or the time is up.
    async fn repeat(
        &self,
        range: RangeId,
        call: impl Fn(SentTo, Mark) -> PeerCall,
        repeatable: bool,
        within: Duration,
    ) -> Result<Bytes, DoorError> {
        let mut tries = ControlCall::new(range, repeatable, now_ms() + within.as_millis() as u64);
        loop {
            let known = || self.book.all().into_keys().collect();
            let chosen = tries.choose(&self.cache.snapshot().cache, known);
            let response = match chosen {
                Ok(asked) => {
                    let mark = current::note(asked.range, asked.store);
                    self.ask(asked.store, call(asked, mark)).await
                }
                Err(error) => Err(error),
            };
            let when_ms = match response {
                Ok(reply) => return Ok(reply),
                Err(error) => tries.on_error(&error, &self.cache, now_ms())?,
            };
            tokio::time::sleep(Duration::from_millis(when_ms.saturating_sub(now_ms()))).await;
        }
    }
}

/// In any term: nothing here depends on the order of calls.
fn request(asked: SentTo, body: &Body, mark: Mark) -> Request {
    Request {
        range: asked.range,
        version: asked.version,
        term: 0,
        mark,
        lane: LaneTag::NONE,
        body: body.clone(),
    }
}

/// Asks the store at `address` for its identity. `caller` tells it the identity of this store.
pub async fn identify(
    dialer: &Dialer,
    address: &str,
    caller: Option<pb::Identity>,
) -> Result<pb::Identity, tonic::Status> {
    let mut request = tonic::Request::new(pb::ProbeRequest { caller });
    request.set_timeout(TRY_TIME_MAX);
    let mut client = dialer.dial(address).await?;
    Ok(client.identify(request).await?.into_inner())
}
