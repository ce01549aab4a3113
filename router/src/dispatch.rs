//! Sends calls to the leaders of their ranges, retries them where that is safe, and keeps the order
//! of one caller's calls. All frontends share it: a Redis connection has a [`Dispatcher`], and each request of
//! DynamoDB or over HTTP has one inside a [`SingleCall`].
//!
//! A *call* is one request to one range. Calls of one caller travel in *request streams*. A stream belongs to a
//! range while calls to it are unanswered, and fixes their route: version, store and term.
//!
//! Invariants:
//! - Two calls whose keys may coincide share a request stream, or the later one is not started
//!   ([`admits`](Dispatcher::admits)). The calls of a stream are sent in order, under one route.
//! - The keys of a call lie within the bounds of its request stream (streams-cover-their-keys).
//! - A store refuses every request of a term that is not its own. So if it refuses a call, it also
//!   refuses all calls that were sent behind it. A request stream with a refused call sends nothing more.
//!   When all its calls are answered, the refused ones start over, in order.
//! - If the caller has [a name](Dispatcher::keep_order), the leader lets no call of a request stream take effect before an earlier one.
//! - A call without a route holds up all others. It starts over when the request streams are empty.
//! - A call is not sent again if a later call of its request stream was accepted, as when the store was short of memory
//!   for the first call only. The caller gets an error instead. Backpressure [avoids that](rangekv_proto::RejectedStreams).
//! - A write is sent again only after an error that proves that nothing was proposed, or when the range's replicas have
//!   said that it is [absent](crate::ambiguous_result). Until then nothing is sent behind it.
//! - Each started call ends in exactly one [`CallOutcome`], at its deadline at the latest. [`Backpressure`] puts that off.
//!
//! Sans-IO: time is an argument in milliseconds, effects go through `&dyn StoreSender`.

mod abandon;
mod ambiguous_results;
mod call;
mod follower_reads;
mod request_stream;
mod single_call;

pub use call::{CallId, CallOutcome, RangeCall};
pub use request_stream::IdHasher;
pub(crate) use request_stream::PROBE_TERM;
pub use single_call::{RangeCommand, RangeSelector, SingleCall};

use crate::ambiguous_result::WriteIdBlock;
use crate::cache::{
    LOST_AFTER_MS, LOST_CHECK_MS, RequestTarget, RouteSnapshot, Routes, SharedRouteCache,
};
use crate::retry::{
    Backpressure, FailedAttempt, RetryAction, RetryDestination, RetryPolicy, RouterError,
    backoff_ms,
};
use crate::stores::StoreSender;
use crate::trace::{self, PendingTrace};
use bytes::Bytes;
use rangekv_proto::{
    RangeDescriptor, RangeId, ReplySink, Request, RequestBody, RequestError, RequestStreamTag,
    Response, Route, StoreId, TraceMark, UserNameHash,
};
use request_stream::{RequestStream, target};
use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasherDefault;
use std::num::NonZeroU64;
use std::sync::Arc;

/// A call is given up when so many stores were lost while they worked on it. It may be the cause, for example by the memory that it takes.
const LOSSES_MAX: u32 = 2;

/// Sends one caller's calls to the leaders of their ranges, retries them, and keeps their order. One per connection.
pub struct Dispatcher {
    shared: Arc<SharedRouteCache>,
    sink: Arc<dyn ReplySink>,
    policy: RetryPolicy,
    routes: RouteSnapshot,
    streams: HashMap<RangeId, RequestStream, BuildHasherDefault<IdHasher>>,
    /// Request streams with refused calls, or with writes whose outcome is being found out.
    recovering: usize,
    /// Generation of the routes under which all request streams were made, or with which they were found to
    /// agree.
    streams_generation: u64,
    /// Calls that found no route. They start over together when the first is due.
    unrouted: Vec<RangeCall>,
    unrouted_at_ms: u64,
    /// Calls in flight by token. The first has the token `first_token`.
    in_flight: VecDeque<Option<RangeCall>>,
    first_token: u64,
    /// No call in flight needs a check before this.
    expiry_ms: u64,
    /// Requests that [`flush`](Self::flush) sends, by store.
    outbox: Vec<(StoreId, Vec<(Request, u64)>)>,
    /// The tokens of the calls for which it asks.
    questions: Vec<u64>,
    /// Traced commands under way; most often none.
    traced: Vec<PendingTrace>,
    /// Names for writes; `None` = writes are sent without names.
    names: Option<WriteIdBlock>,
    /// The caller's name in its requests; `None` = leaders may let a call pass one that waits.
    connection: Option<NonZeroU64>,
}

impl Dispatcher {
    /// A dispatcher with nothing in flight, whose responses go to `sink`.
    pub fn new(
        shared: Arc<SharedRouteCache>,
        sink: Arc<dyn ReplySink>,
        policy: RetryPolicy,
    ) -> Self {
        let routes = shared.snapshot();
        Dispatcher {
            shared,
            sink,
            policy,
            streams_generation: routes.generation,
            routes,
            streams: HashMap::default(),
            recovering: 0,
            unrouted: Vec::new(),
            unrouted_at_ms: 0,
            in_flight: VecDeque::new(),
            first_token: 1,
            expiry_ms: u64::MAX,
            outbox: Vec::new(),
            questions: Vec::new(),
            traced: Vec::new(),
            names: None,
            connection: None,
        }
    }

    /// From now on, leaders keep the order of the calls in each request stream. No other caller may have this name, which is below 2⁶³. No
    /// call may be unanswered.
    pub fn keep_order(&mut self, connection: NonZeroU64) {
        debug_assert!(self.is_idle(), "a call without a tag could be overtaken");
        self.connection = Some(connection);
    }

    /// Whether leaders [keep the order](Self::keep_order) of the calls.
    pub fn keeps_order(&self) -> bool {
        self.connection.is_some()
    }

    /// The user in the caller's [name](Self::keep_order), if it has one.
    #[inline]
    pub fn user(&self) -> Option<UserNameHash> {
        self.connection
            .map(|name| RequestStreamTag::new(name, false).user())
    }

    /// Traces the calls of this command until [`end_trace`](Self::end_trace).
    pub fn trace(&mut self, command: PendingTrace) {
        self.traced.push(command);
    }

    /// Whether any command is traced.
    pub fn is_tracing(&self) -> bool {
        !self.traced.is_empty()
    }

    /// Ends the trace of a command, and returns what was noted if it was traced.
    pub fn end_trace(&mut self, command: u64) -> Option<PendingTrace> {
        let at = self.traced.iter().position(|it| it.command == command)?;
        Some(self.traced.swap_remove(at))
    }

    /// Switches to the current routes. Must not be called between the sub-commands of a command, nor
    /// between calls that start over together: keys that lie in one range under the old routes may
    /// lie in several under the new ones.
    pub fn refresh(&mut self) {
        self.shared.refresh(&mut self.routes);
    }

    /// The route to the range that holds `key`, as of the last [`refresh`](Self::refresh) or
    /// [`take_due`](Self::take_due).
    pub fn lookup(&self, key: &[u8]) -> Option<Arc<Route>> {
        self.routes.cache.lookup(key).cloned()
    }

    /// All routes, as of the same moment.
    pub fn routes(&self) -> &Routes {
        &self.routes.cache
    }

    /// Whether all calls are answered.
    pub fn is_idle(&self) -> bool {
        self.streams.is_empty() && self.unrouted.is_empty()
    }

    /// Whether a new call over `route` may start now without overtaking an earlier one. `None`
    /// stands for a key without a route.
    pub fn admits(&mut self, route: Option<&Route>) -> bool {
        if !self.unrouted.is_empty() {
            return false;
        }
        if self.streams.is_empty() {
            self.streams_generation = self.routes.generation;
            return true;
        }
        let Some(route) = route else { return false };
        if self.recovering == 0 {
            if self.streams_generation == self.routes.generation {
                return true;
            }
            // The routes have changed. Most often only a leader is new, and all bounds still hold.
            let cache = &self.routes.cache;
            let is_current = |stream: &RequestStream| {
                let route = cache.lookup(&stream.route.range.start);
                route.is_some_and(|route| stream.same_bounds(route))
            };
            if self.streams.values().all(is_current) {
                self.streams_generation = self.routes.generation;
                return true;
            }
        }
        let descriptor = &route.range;
        self.streams.values().all(|stream| {
            !stream.route.range.overlaps(descriptor)
                || (!stream.is_recovering() && stream.same_bounds(route))
        })
    }

    /// Whether no call is unanswered that may have a key in this range. `None` stands for a range that is not known.
    pub fn is_clear(&self, range: Option<&RangeDescriptor>) -> bool {
        let overlaps =
            |stream: &RequestStream| range.is_none_or(|range| stream.route.range.overlaps(range));
        self.unrouted.is_empty() && !self.streams.values().any(overlaps)
    }

    /// Whether all unanswered calls went over this route.
    pub fn are_all_over(&self, route: Option<&Route>) -> bool {
        let is_over = |stream: &RequestStream| {
            route.is_some_and(|route| stream.route.range.id == route.range.id)
        };
        self.unrouted.is_empty() && self.streams.values().all(is_over)
    }

    /// Adds the calls that a traced command has made past the dispatcher.
    pub fn note_asked(&mut self, command: u64, asked: &trace::TracedCalls) {
        if let Some(open) = self.traced.iter_mut().find(|open| open.command == command) {
            open.asked.add(asked);
        }
    }

    /// The mark of a traced command.
    pub fn mark(&self, command: u64) -> TraceMark {
        let open = self.traced.iter().find(|open| open.command == command);
        open.map_or(TraceMark::NONE, |open| open.mark)
    }

    /// Starts a call that [`admits`](Self::admits) has allowed, or starts a call over that
    /// [`take_due`](Self::take_due) has returned. Returns the reply if it could be evaluated on
    /// this thread.
    pub fn start(
        &mut self,
        call: RangeCall,
        route: Option<Arc<Route>>,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> Option<Bytes> {
        // No call may overtake a call without a route, whose key may lie in any range.
        let Some(route) = route.filter(|_| self.unrouted.is_empty()) else {
            self.hold_unrouted(call, now_ms, stores);
            return None;
        };
        let range = route.range.id;
        let version = route.range.epoch.version;
        let stream = match self.streams.get_mut(&range) {
            // Only a call that starts over meets such request streams. Its keys may lie outside this one's bounds, where later calls
            // would not see it (streams-cover-their-keys).
            Some(stream) if !stream.same_bounds(&route) => {
                self.hold_unrouted(call, now_ms, stores);
                return None;
            }
            Some(stream) => stream,
            None => {
                let (store, term) = target(&route, &call, stores.local());
                if call.read_only && store == stores.local() {
                    let reply = stores.read_local(range, version, call.evaluator, &call.command);
                    if reply.is_some() {
                        note(&mut self.traced, call.id.command, range, store);
                        return reply;
                    }
                }
                self.streams.entry(range).or_insert(RequestStream {
                    route,
                    store,
                    term,
                    in_flight: 0,
                    ambiguous_results: 0,
                    asking: VecDeque::new(),
                    accepted: 0,
                    refused: Vec::new(),
                    retry_at_ms: now_ms,
                })
            }
        };
        // follower-keeps-order
        let is_asking = !stream.asking.is_empty();
        let asks = call.read_only
            && call.attempts.tries == 0
            && (is_asking || stream.is_empty())
            && stream.store != stores.local()
            && stream.term > PROBE_TERM
            && stores.may_read_as_follower(range, call.evaluator, &call.command);
        if is_asking && !asks {
            self.forward(range, None, now_ms);
        }
        self.send(call, range, asks, now_ms);
        None
    }

    /// Adds a call to the request stream of `range`. The next flush sends it, or if it `asks`, its question.
    fn send(&mut self, mut call: RangeCall, range: RangeId, asks: bool, now_ms: u64) {
        let stream = self
            .streams
            .get_mut(&range)
            .expect("the caller has made it");
        if stream.is_recovering() {
            call.attempts.token = self.first_token + self.in_flight.len() as u64;
            self.in_flight.push_back(None);
            return stream.refused.push(call);
        }
        let (store, term) = (stream.store, stream.term);
        let is_first = stream.in_flight == 0;
        let tag = |name| RequestStreamTag::new(name, is_first);
        stream.in_flight += 1;
        let mark = note(&mut self.traced, call.id.command, range, store);
        let token = self.first_token + self.in_flight.len() as u64;
        let attempts = &mut call.attempts;
        attempts.tries += 1;
        let sent = RequestTarget::new(&stream.route, store, term);
        attempts.last = Some(sent);
        attempts.token = token;
        attempts.try_until_ms = match self.policy.write_try_ms {
            _ if call.read_only => call.deadline_ms.min(now_ms + self.policy.read_try_ms),
            Some(try_ms) => call.deadline_ms.min(now_ms + try_ms),
            None => call.deadline_ms,
        };
        let check_ms = attempts.try_until_ms.min(now_ms + LOST_AFTER_MS);
        self.expiry_ms = self.expiry_ms.min(check_ms);
        (attempts.named, attempts.is_extended, attempts.is_asking) = (None, false, asks);
        if asks {
            stream.asking.push_back(token);
            self.questions.push(token);
            return self.in_flight.push_back(Some(call));
        }
        let body = match &mut self.names {
            // Somebody must lead in this term.
            Some(names) if !call.read_only && term > PROBE_TERM => {
                let id = names.next();
                attempts.named = Some((id, now_ms));
                RequestBody::Write {
                    id,
                    evaluator: call.evaluator,
                    command: call.command.clone(),
                }
            }
            _ => RequestBody::Command {
                evaluator: call.evaluator,
                read_only: call.read_only,
                command: call.command.clone(),
            },
        };
        self.in_flight.push_back(Some(call));
        let mut request = sent.request(body);
        request.mark = mark;
        request.request_stream = self.connection.map_or(RequestStreamTag::NONE, tag);
        self.push(store, request, token);
    }

    /// Lets the next flush send a request.
    fn push(&mut self, store: StoreId, request: Request, token: u64) {
        match self.outbox.iter_mut().find(|(to, _)| *to == store) {
            Some((_, batch)) => batch.push((request, token)),
            None => self.outbox.push((store, vec![(request, token)])),
        }
    }

    /// As [`start`](Self::start), but a reply at once becomes an outcome.
    pub fn start_for_outcome(
        &mut self,
        call: RangeCall,
        route: Option<Arc<Route>>,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> Option<CallOutcome> {
        let (id, routed) = (call.id, route.clone());
        let reply = self.start(call, route, now_ms, stores)?;
        Some(CallOutcome {
            id,
            result: Ok(reply),
            range_end: routed.map_or_default(|route| route.range.end.clone()),
        })
    }

    /// Sends what was started since the last flush.
    pub fn flush(&mut self, stores: &dyn StoreSender) {
        for token in self.questions.drain(..) {
            // It is gone if it has been forwarded since.
            let call = self
                .in_flight
                .get(token.wrapping_sub(self.first_token) as usize);
            if let Some(to) = call.and_then(|it| it.as_ref()?.attempts.last) {
                stores.ask_read_index(to.store, to.range, &self.sink, token);
            }
        }
        for (store, batch) in &mut self.outbox {
            if !batch.is_empty() {
                stores.send_batch(*store, batch, &self.sink);
                batch.clear();
            }
        }
    }

    /// Takes in the response to `token`. Returns an outcome if it ends the call.
    pub fn on_response(
        &mut self,
        token: u64,
        response: Response,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> Option<CallOutcome> {
        if response == Err(RequestError::AtWork) {
            self.extend(token, now_ms);
            return None;
        }
        let Some(call) = self.take(token) else {
            return self.on_late_reply(token, response.ok()?);
        };
        if call.attempts.ambiguous_result.is_some() {
            return self.on_answer(call, &response, now_ms);
        }
        if call.attempts.is_asking {
            return self.on_read_index(call, response, now_ms, stores);
        }
        match response {
            Ok(reply) => Some(self.end(call, Ok(reply))),
            Err(error) => self.on_error(call, error, now_ms, stores),
        }
    }

    /// Extends the deadline of a call on which its leader is working, and of those that wait behind it in an ordered request stream.
    fn extend(&mut self, token: u64, now_ms: u64) {
        let at = token.wrapping_sub(self.first_token) as usize;
        let Some(Some(call)) = self.in_flight.get_mut(at) else {
            return;
        };
        (call.attempts.is_at_work, call.attempts.is_extended) = (true, true);
        call.attempts.times_at_work = call.attempts.times_at_work.saturating_add(1);
        let (asked, until_ms) = (call.attempts.last, now_ms + self.policy.at_work_ms);
        let count = self.connection.map_or(1, |_| usize::MAX);
        let calls = self.in_flight.range_mut(at..).take(count).flatten();
        let calls =
            calls.filter(|it| it.attempts.last == asked && it.attempts.ambiguous_result.is_none());
        for call in calls.take_while(|it| it.attempts.try_until_ms < until_ms) {
            call.deadline_ms = call.deadline_ms.max(until_ms);
            (call.attempts.try_until_ms, call.attempts.is_extended) = (until_ms, true);
        }
    }

    /// Ends the calls whose deadline has passed, and gives up waiting for tries that are unanswered
    /// for too long, or whose store is silent or [deposed](RequestTarget::is_deposed).
    pub fn on_timer(
        &mut self,
        now_ms: u64,
        stores: &dyn StoreSender,
        outcomes: &mut Vec<CallOutcome>,
    ) {
        if self.expiry_ms <= now_ms {
            self.expiry_ms = u64::MAX;
            self.shared.refresh(&mut self.routes);
            let mut deposed = Vec::new();
            for i in 0..self.in_flight.len() {
                let Some(call) = &self.in_flight[i] else {
                    continue;
                };
                let attempts = &call.attempts;
                // Only a write with a name can be asked for. A read is sent again soon enough, unless it was given more time.
                let can_end = attempts.named.is_some() || call.read_only && attempts.is_extended;
                let is_open = can_end && attempts.ambiguous_result.is_none();
                let asked = attempts.last.filter(|_| is_open);
                // A deposed leader that works answers soon. If it has failed one call, it fails those behind it.
                let is_old = attempts
                    .named
                    .is_none_or(|(_, sent_ms)| now_ms >= sent_ms + LOST_AFTER_MS);
                let judged = asked.filter(|it| is_old && !deposed.contains(it));
                deposed.extend(judged.filter(|it| it.is_deposed(&self.routes.cache, &call.key)));
                let is_lost =
                    asked.is_some_and(|it| deposed.contains(&it) || stores.is_silent(it.store));
                if attempts.try_until_ms > now_ms && !is_lost {
                    let check_ms = attempts.try_until_ms.min(now_ms + LOST_CHECK_MS);
                    self.expiry_ms = self.expiry_ms.min(check_ms);
                    continue;
                }
                if let Some(call) = self.in_flight[i].take() {
                    if call.attempts.ambiguous_result.is_some() {
                        outcomes.extend(self.ask_again(call, now_ms));
                        continue;
                    }
                    let error = if call.read_only {
                        RequestError::Unavailable("no answer in time".into())
                    } else {
                        RequestError::OutcomeUnknown("no answer in time".into())
                    };
                    outcomes.extend(self.on_error(call, error, now_ms, stores));
                }
            }
            self.trim();
        }
        self.give_up_expired(now_ms, outcomes);
    }

    /// Ends the calls that wait for another try, and whose deadline has passed.
    fn give_up_expired(&mut self, now_ms: u64, outcomes: &mut Vec<CallOutcome>) {
        let mut expired = Vec::new();
        let is_due = |call: &mut RangeCall| call.expiry_ms() <= now_ms;
        for stream in self.streams.values_mut().filter(|it| it.has_refused()) {
            expired.extend(stream.refused.extract_if(.., is_due));
            if !stream.is_recovering() {
                self.recovering -= 1;
            }
        }
        if !expired.is_empty() {
            self.streams.retain(|_, stream| !stream.is_empty());
        }
        expired.extend(self.unrouted.extract_if(.., is_due));
        // Request streams are in a hash table; the order of the outcomes must not depend on it.
        expired.sort_by_key(|call| call.id);
        let failed = |call: RangeCall| CallOutcome::failed(call.id, call.gave_up());
        outcomes.extend(expired.into_iter().map(failed));
    }

    /// Returns the refused calls of one request stream that are to start over now, in order. Call it until it
    /// returns `None`, and start each call before the next call of this function.
    pub fn take_due(
        &mut self,
        now_ms: u64,
        outcomes: &mut Vec<CallOutcome>,
    ) -> Option<Vec<RangeCall>> {
        if !self.unrouted.is_empty() && self.streams.is_empty() && self.unrouted_at_ms <= now_ms {
            // A process that has stood still hears responses before its timers. What has expired would be due for ever.
            self.give_up_expired(now_ms, outcomes);
            self.shared.refresh(&mut self.routes);
            self.unrouted.sort_by_key(|call| call.id);
            return Some(std::mem::take(&mut self.unrouted));
        }
        if self.recovering == 0 {
            return None;
        }
        let due = |stream: &RequestStream| {
            stream.in_flight == 0 && stream.has_refused() && stream.retry_at_ms <= now_ms
        };
        let due_streams = self.streams.iter().filter(|(_, stream)| due(stream));
        let range = due_streams.map(|(id, _)| *id).min()?;
        let mut stream = self.streams.remove(&range)?;
        self.recovering -= 1;
        self.shared.refresh(&mut self.routes);
        stream.refused.sort_by_key(|call| call.id);
        let is_overtaken = |call: &mut RangeCall| call.attempts.token < stream.accepted;
        for call in stream.refused.extract_if(.., is_overtaken) {
            let error = match &call.attempts.why {
                Some(RequestError::Busy { reason, .. }) => RouterError::Busy(reason.clone()),
                why => RouterError::Unavailable(format!(
                    "{}; a later request of this connection went through",
                    why.as_ref().map_or_default(|why| why.to_string())
                )),
            };
            outcomes.push(CallOutcome::failed(call.id, error));
        }
        for call in &mut stream.refused {
            if std::mem::take(&mut call.attempts.is_held_back) {
                call.deadline_ms = call.deadline_ms.max(now_ms + self.policy.at_work_ms);
            }
            if stream.accepted > 0 {
                call.attempts.backpressure = Backpressure::default();
            }
        }
        Some(stream.refused)
    }

    /// When [`on_timer`](Self::on_timer) or [`take_due`](Self::take_due) has something to do.
    pub fn next_timer(&self) -> Option<u64> {
        let mut next = self.expiry_ms;
        if self.recovering > 0 {
            for stream in self.streams.values().filter(|it| it.has_refused()) {
                if stream.in_flight == 0 {
                    next = next.min(stream.retry_at_ms);
                }
                let expiries = stream.refused.iter().map(RangeCall::expiry_ms);
                next = expiries.fold(next, u64::min);
            }
        }
        if !self.unrouted.is_empty() {
            if self.streams.is_empty() {
                next = next.min(self.unrouted_at_ms);
            }
            let deadlines = self.unrouted.iter().map(|call| call.deadline_ms);
            next = deadlines.fold(next, u64::min);
        }
        (next != u64::MAX).then_some(next)
    }

    fn on_error(
        &mut self,
        mut call: RangeCall,
        error: RequestError,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> Option<CallOutcome> {
        let Some(asked) = call.attempts.last else {
            let error = RouterError::Invalid("answered before it was sent".into());
            return Some(CallOutcome::failed(call.id, error));
        };
        let is_lost = matches!(
            error,
            RequestError::Unavailable(_) | RequestError::OutcomeUnknown(_)
        );
        call.attempts.losses += u32::from(std::mem::take(&mut call.attempts.is_at_work) && is_lost);
        if call.attempts.losses >= LOSSES_MAX {
            call.deadline_ms = now_ms;
        }
        let routes_changed = self.shared.on_error(&asked, &error);
        self.shared.refresh(&mut self.routes);
        let (mut call, error) = self.begin_ambiguous_result(call, error, now_ms)?;
        // Another connection may have learned the new bounds first.
        let moved_on = match (&error, call.route(&self.routes.cache)) {
            (RequestError::EpochNotMatch { .. }, Some(route)) => {
                let descriptor = &route.range;
                descriptor.id != asked.range || descriptor.epoch.version != asked.version
            }
            _ => false,
        };
        if matches!(error, RequestError::RangeNotFound { .. })
            || (matches!(error, RequestError::EpochNotMatch { .. }) && !moved_on)
        {
            stores.want_route(&call.key);
        }
        let attempts = &mut call.attempts;
        match attempts.backpressure.pause_ms(&self.policy, &error, now_ms) {
            Some(Ok(pause_ms)) => {
                (attempts.tries, attempts.another, attempts.is_held_back) =
                    (attempts.tries - 1, false, true);
                let stream = self.streams.get(&asked.range);
                let extra_ms = stream.map_or(0, RequestStream::extra_pause_ms);
                return self.start_over(call, error, now_ms + pause_ms + extra_ms);
            }
            Some(Err(error)) => return Some(self.end(call, Err(error))),
            None => {}
        }
        let waits = call.waits_if_busy && matches!(error, RequestError::Busy { .. });
        let attempt = FailedAttempt {
            now_ms,
            deadline_ms: call.deadline_ms,
            tries: if waits { 1 } else { call.attempts.tries },
            read_only: call.read_only,
            asked,
            routes_changed: routes_changed || moved_on,
        };
        let at_once = &mut call.attempts.at_once;
        match self.policy.next(&error, &attempt, at_once) {
            RetryAction::GiveUp(error) => Some(self.end(call, Err(error))),
            RetryAction::RetryAt { when_ms, ask } => {
                call.attempts.another = ask == RetryDestination::Another;
                self.start_over(call, error, when_ms)
            }
        }
    }

    /// Lets a call that was in flight wait for its next try, not before `when_ms`.
    fn start_over(
        &mut self,
        mut call: RangeCall,
        why: RequestError,
        when_ms: u64,
    ) -> Option<CallOutcome> {
        call.attempts.why = Some(why);
        let range = call.attempts.last.map(|asked| asked.range);
        let Some(stream) = range.and_then(|range| self.streams.get_mut(&range)) else {
            return Some(CallOutcome::failed(call.id, call.gave_up()));
        };
        stream.in_flight -= 1;
        stream.retry_at_ms = if stream.refused.is_empty() {
            when_ms
        } else {
            stream.retry_at_ms.max(when_ms)
        };
        if !stream.is_recovering() {
            self.recovering += 1;
        }
        stream.refused.push(call);
        None
    }

    /// Ends a call that was in flight.
    fn end(&mut self, call: RangeCall, result: Result<Bytes, RouterError>) -> CallOutcome {
        let mut range_end = Bytes::new();
        if let Some(asked) = call.attempts.last
            && let Some(stream) = self.streams.get_mut(&asked.range)
        {
            range_end = stream.route.range.end.clone();
            stream.in_flight -= 1;
            let error = result.as_ref().err();
            if error.is_none_or(RouterError::may_have_effect) {
                stream.accepted = stream.accepted.max(call.attempts.token);
            }
            if stream.is_empty() {
                self.streams.remove(&asked.range);
            }
        }
        CallOutcome {
            id: call.id,
            result,
            range_end,
        }
    }

    fn hold_unrouted(&mut self, mut call: RangeCall, now_ms: u64, stores: &dyn StoreSender) {
        stores.want_route(&call.key);
        call.attempts.tries += 1;
        if self.unrouted.is_empty() {
            self.shared.apply_routes(stores.local_routes());
            let known = call.route(&self.shared.snapshot().cache).is_some();
            let tries = call.attempts.tries;
            let wait = if known { 0 } else { backoff_ms(tries) };
            self.unrouted_at_ms = (now_ms + wait).min(call.deadline_ms);
        }
        self.unrouted.push(call);
    }

    /// The call in flight with `token`; `None` if it has already ended.
    fn take(&mut self, token: u64) -> Option<RangeCall> {
        let index = usize::try_from(token.checked_sub(self.first_token)?).ok()?;
        let call = self.in_flight.get_mut(index)?.take();
        self.trim();
        call
    }

    fn trim(&mut self) {
        while let Some(None) = self.in_flight.front() {
            self.in_flight.pop_front();
            self.first_token += 1;
        }
        if self.in_flight.is_empty() {
            self.expiry_ms = u64::MAX;
        }
    }

    /// Panics unless request streams, calls and counts agree.
    pub fn check_invariants(&self) {
        let in_flight = self.in_flight.iter().flatten().count();
        let streams = || self.streams.values();
        let by_stream: usize = streams().map(|stream| stream.in_flight).sum();
        assert_eq!(in_flight, by_stream, "calls, and calls in request streams");
        let recovering = streams().filter(|stream| stream.is_recovering()).count();
        assert_eq!(recovering, self.recovering, "recovering request streams");
        let has_empty = streams().any(RequestStream::is_empty);
        assert!(!has_empty, "an empty request stream is left");
    }
}

/// Notes that a call of `command` goes to `store`. Returns the mark that its request carries.
fn note(traced: &mut [PendingTrace], command: u64, range: RangeId, store: StoreId) -> TraceMark {
    let Some(open) = traced.iter_mut().find(|open| open.command == command) else {
        return TraceMark::NONE;
    };
    open.asked.note(range, store);
    open.mark
}

#[cfg(test)]
mod tests;
