//! One call of a caller that has no pipeline, such as a request of DynamoDB or over HTTP.
//!
//! A [`Dispatcher`] of its own retries the call, as it does the commands of a Redis connection. So the dispatcher's
//! invariants hold: a write takes effect at most once, and the call ends at its deadline at the latest.

use super::{CallId, CallOutcome, Dispatcher, RangeCall};
use crate::ambiguous_result::WriteIdAllocator;
use crate::bugs::{self, Bug};
use crate::cache::SharedRouteCache;
use crate::retry::{RetryPolicy, RouterError};
use crate::stores::StoreSender;
use crate::trace::{PendingTrace, TracedCalls};
use bytes::Bytes;
use rangekv_proto::{EvaluatorId, ReplySink, RequestError, Response, TraceMark};
use std::num::NonZeroU64;
use std::sync::Arc;

const ID: CallId = CallId {
    command: 0,
    part: 0,
};

/// The range that a command goes to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RangeSelector {
    /// The range that holds this key.
    At(Bytes),
    /// The range that holds the keys just before this one.
    Before(Bytes),
}

/// A command for one range.
#[derive(Clone, Debug)]
pub struct RangeCommand {
    /// The range is looked up again for each retry.
    pub to: RangeSelector,
    /// The data model that evaluates the command.
    pub evaluator: EvaluatorId,
    /// Whether the command never writes.
    pub read_only: bool,
    /// The command in the model's encoding.
    pub command: Bytes,
}

impl RangeCommand {
    /// A command for the range that holds `key`.
    pub fn at(key: Bytes, evaluator: EvaluatorId, read_only: bool, command: Bytes) -> Self {
        let to = RangeSelector::At(key);
        RangeCommand {
            to,
            evaluator,
            read_only,
            command,
        }
    }
}

/// One call with its retries, for a caller that has no pipeline. The first input that returns a result is the last.
pub struct SingleCall {
    dispatcher: Dispatcher,
}

impl SingleCall {
    /// A call that has not begun. Its responses go to `sink`, which no other call may share.
    pub fn new(
        cache: Arc<SharedRouteCache>,
        names: Arc<WriteIdAllocator>,
        sink: Arc<dyn ReplySink>,
    ) -> Self {
        let mut dispatcher = Dispatcher::new(cache, sink, RetryPolicy::without_pipeline());
        dispatcher.name_writes(names);
        SingleCall { dispatcher }
    }

    /// Gives the call a [name](rangekv_proto::UserNameHash::request_stream_name) before it begins. Each try of a read then cancels the one before.
    pub fn name(&mut self, name: NonZeroU64) {
        self.dispatcher.keep_order(name);
    }

    /// Cancels the call at its leader, if it is a read with a name that is under way.
    pub fn abandon(&mut self, stores: &dyn StoreSender) {
        self.dispatcher.abandon_reads(stores);
    }

    /// The requests carry this mark from now on.
    pub fn trace(&mut self, mark: TraceMark) {
        self.dispatcher.trace(PendingTrace {
            command: ID.command,
            mark,
            name: "",
            began_ns: 0,
            asked: TracedCalls::default(),
        });
    }

    /// Ends the trace. Returns the ranges and stores that were asked, if the call was traced.
    pub fn end_trace(&mut self) -> Option<TracedCalls> {
        Some(self.dispatcher.end_trace(ID.command)?.asked)
    }

    /// Sends the command. Returns the reply at once if this store can read under its lease.
    pub fn begin(
        &mut self,
        command: RangeCommand,
        deadline_ms: u64,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> Option<Result<Bytes, RouterError>> {
        let (evaluator, read_only) = (command.evaluator, command.read_only);
        let is_before_key = matches!(command.to, RangeSelector::Before(_));
        let (RangeSelector::At(key) | RangeSelector::Before(key)) = command.to;
        let mut call = RangeCall::new(ID, key, evaluator, read_only, command.command, deadline_ms);
        call.is_before_key = is_before_key;
        self.start(call, now_ms, stores).map(Ok)
    }

    /// Takes in the response to a request.
    pub fn on_response(
        &mut self,
        token: u64,
        mut response: Response,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> Option<Result<Bytes, RouterError>> {
        if bugs::active(Bug::SingleWriteRepeated)
            && let Err(RequestError::OutcomeUnknown(why)) = response
        {
            response = Err(RequestError::Unavailable(why));
        }
        match self.dispatcher.on_response(token, response, now_ms, stores) {
            Some(outcome) => Some(outcome.result),
            None => self.on_timer(now_ms, stores),
        }
    }

    /// When [`on_timer`](Self::on_timer) has something to do. Panics unless the call is under way.
    pub fn next_timer(&self) -> u64 {
        let next = self.dispatcher.next_timer();
        next.expect("a call under way has a deadline")
    }

    /// Ends the call at its deadline, or sends the retry that is due.
    pub fn on_timer(
        &mut self,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> Option<Result<Bytes, RouterError>> {
        let mut outcomes: Vec<CallOutcome> = Vec::new();
        self.dispatcher.on_timer(now_ms, stores, &mut outcomes);
        while let Some(due) = self.dispatcher.take_due(now_ms, &mut outcomes) {
            for call in due {
                if let Some(reply) = self.start(call, now_ms, stores) {
                    return Some(Ok(reply));
                }
            }
        }
        self.dispatcher.flush(stores);
        outcomes.pop().map(|outcome| outcome.result)
    }

    fn start(&mut self, call: RangeCall, now_ms: u64, stores: &dyn StoreSender) -> Option<Bytes> {
        let route = call.route(self.dispatcher.routes()).cloned();
        let reply = self.dispatcher.start(call, route, now_ms, stores);
        self.dispatcher.flush(stores);
        reply
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatch::tests::route;
    use parking_lot::Mutex;
    use rangekv_proto::{LeaderHint, RangeId, Request, RequestBody, Route, StoreId};

    /// Keeps all requests. The test gives the responses.
    #[derive(Default)]
    struct Sent(Mutex<Vec<(StoreId, Request, u64)>>);

    impl Sent {
        fn only(&self) -> (StoreId, Request, u64) {
            let mut all = self.0.lock();
            assert_eq!(all.len(), 1, "{all:?}");
            all.remove(0)
        }
    }

    impl ReplySink for Sent {
        fn complete(&self, _: u64, _: Response) {}

        fn at_work(&self, _: u64) {}
    }

    impl StoreSender for Sent {
        fn local(&self) -> StoreId {
            StoreId(9)
        }
        fn send(&self, store: StoreId, request: Request, _: &Arc<dyn ReplySink>, token: u64) {
            self.0.lock().push((store, request, token));
        }
        fn read_local(&self, _: RangeId, _: u64, _: EvaluatorId, _: &Bytes) -> Option<Bytes> {
            None
        }
        fn local_routes(&self) -> Vec<Route> {
            Vec::new()
        }
    }

    /// A write that begins at time 0, when only the range from m to z and those in `more` are known.
    fn write(
        to: RangeSelector,
        more: Option<Route>,
    ) -> (SingleCall, Arc<SharedRouteCache>, Arc<Sent>) {
        let (cache, sent) = (Arc::new(SharedRouteCache::new()), Arc::new(Sent::default()));
        cache.apply_routes(more.into_iter().chain([route(3, "m", "z", 1)]));
        let mut call = SingleCall::new(
            cache.clone(),
            Arc::new(WriteIdAllocator::new(1)),
            sent.clone(),
        );
        let command = RangeCommand {
            to,
            evaluator: EvaluatorId::DYNAMO,
            read_only: false,
            command: "put".into(),
        };
        assert_eq!(call.begin(command, 5_000, 0, &*sent), None);
        (call, cache, sent)
    }

    #[test]
    fn a_call_names_its_user_and_only_a_read_is_cancelled() {
        let (user, store) = (rangekv_proto::UserNameHash::of(b"ann"), StoreId(1));
        let (boot, number) = (u64::MAX, 7);
        for read_only in [true, false] {
            let (cache, sent) = (Arc::new(SharedRouteCache::new()), Arc::new(Sent::default()));
            cache.apply_routes([route(3, "m", "z", 1)]);
            let mut call = SingleCall::new(cache, Arc::new(WriteIdAllocator::new(1)), sent.clone());
            call.name(user.request_stream_name(rangekv_proto::TxnAttemptId {
                store,
                boot,
                number,
            }));
            let key = Bytes::from("m");
            let command = RangeCommand::at(key, EvaluatorId::SEARCH, read_only, Bytes::new());
            assert_eq!(call.begin(command, 5_000, 0, &*sent), None);
            let request_stream = sent.only().1.request_stream;
            assert_eq!(
                (request_stream.user(), request_stream.is_first()),
                (user, true)
            );
            call.abandon(&*sent);
            call.dispatcher.check_invariants();
            let cancelled = sent.0.lock().pop().map(|it| it.1.request_stream);
            assert_eq!(cancelled, read_only.then_some(request_stream));
        }
    }

    #[test]
    fn a_write_follows_the_leader_at_once() {
        let (mut call, _, sent) = write(RangeSelector::At("m".into()), None);
        let (store, term) = (StoreId(2), 7);
        let moved = RequestError::NotLeader {
            range: RangeId(3),
            leader: Some(LeaderHint { store, term }),
        };
        assert_eq!(call.on_response(sent.only().2, Err(moved), 1, &*sent), None);
        let (asked, request, token) = sent.only();
        assert_eq!((asked, request.term), (store, term));
        let ended = call.on_response(token, Ok("done".into()), 2, &*sent);
        assert_eq!(ended, Some(Ok("done".into())));
    }

    #[test]
    fn a_write_without_an_answer_is_asked_for_and_never_sent_again() {
        let (mut call, _, sent) = write(RangeSelector::At("m".into()), None);
        assert!(matches!(sent.only().1.body, RequestBody::Write { .. }));
        assert_eq!(call.on_timer(1_999, &*sent), None);
        assert_eq!(call.next_timer(), 2_000);
        let ended = loop {
            match call.on_timer(call.next_timer(), &*sent) {
                Some(ended) => break ended,
                None => assert!(matches!(sent.only().1.body, RequestBody::Outcome { .. })),
            }
        };
        assert!(matches!(ended, Err(RouterError::OutcomeUnknown(_))));
    }

    #[test]
    fn a_call_before_a_key_goes_to_the_range_that_ends_there() {
        let (before, left) = (RangeSelector::Before("m".into()), route(2, "a", "m", 1));
        let (_, _, sent) = write(before.clone(), Some(left.clone()));
        assert_eq!(sent.only().1.range, RangeId(2));

        let (mut call, cache, sent) = write(before, None);
        assert!(call.next_timer() > 0, "it waits for the route");
        cache.apply_routes([left]);
        assert_eq!(call.on_timer(call.next_timer(), &*sent), None);
        assert_eq!(sent.only().1.range, RangeId(2));
    }
}
