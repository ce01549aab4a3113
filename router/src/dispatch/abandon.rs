//! Gives reads up, so that their leaders stop working on them.
//!
//! The [first](RequestStreamTag::is_first) request of a stream says that nobody waits for earlier ones, and the leader cancels their slow reads.
//! So a retry replaces the try before it, and an empty first request cancels it. Writes are never given up.

use super::{CallOutcome, Dispatcher, RangeCall};
use crate::cache::RequestTarget;
use crate::retry::RouterError;
use crate::stores::StoreSender;
use bytes::Bytes;
use rangekv_proto::{EvaluatorId, RequestBody, RequestStreamTag};
use std::collections::BTreeSet;

/// No call has this token, so its response is dropped.
const NO_TOKEN: u64 = 0;
/// Twice a second, a leader tells all requests that wait, however briefly. One that was told so often has taken a second.
const SLOW_TIMES: u8 = 3;

impl Dispatcher {
    /// Ends the calls of all request streams that have nothing but reads.
    pub fn abandon_reads(&mut self, stores: &dyn StoreSender) -> Vec<CallOutcome> {
        self.abandon(|_| true, stores)
    }

    /// As [`abandon_reads`](Self::abandon_reads), for request streams whose leader has said several times that it is still at work.
    pub fn abandon_slow_reads(&mut self, stores: &dyn StoreSender) -> Vec<CallOutcome> {
        self.abandon(|call| call.attempts.times_at_work >= SLOW_TIMES, stores)
    }

    fn abandon(
        &mut self,
        is_meant: fn(&RangeCall) -> bool,
        stores: &dyn StoreSender,
    ) -> Vec<CallOutcome> {
        let Some(name) = self.connection.filter(|_| !self.in_flight.is_empty()) else {
            return Vec::new();
        };
        let range_of = |call: &RangeCall| call.attempts.last.map(|asked| asked.range);
        let ranges_with = |has: fn(&RangeCall) -> bool| {
            let calls = self.in_flight.iter().flatten();
            BTreeSet::from_iter(calls.filter(|call| has(call)).filter_map(range_of))
        };
        let ranges = &ranges_with(is_meant) - &ranges_with(|call| !call.read_only);
        for stream in ranges.iter().filter_map(|range| self.streams.get(range)) {
            let target = RequestTarget::new(&stream.route, stream.store, stream.term);
            let mut request = target.request(RequestBody::Command {
                evaluator: EvaluatorId::NONE,
                read_only: true,
                command: Bytes::new(),
            });
            request.request_stream = RequestStreamTag::new(name, true);
            stores.send(stream.store, request, &self.sink, NO_TOKEN);
        }
        let ends = |call: &mut RangeCall| range_of(call).is_some_and(|it| ranges.contains(&it));
        let calls = Vec::from_iter(self.in_flight.iter_mut().filter_map(|it| it.take_if(ends)));
        self.trim();
        let error = RouterError::Invalid("the client has closed its connection".into());
        let end = |call| self.end(call, Err(error.clone()));
        calls.into_iter().map(end).collect()
    }
}
