//! Writes whose outcome is unknown: asks the range's replicas, and ends the call or lets it start over.
//!
//! Meanwhile the call keeps its place in the request stream, and nothing is sent behind it. Its entry among the calls in flight stands
//! for the question, or for the wait before the next one.

use super::Dispatcher;
use super::call::{CallOutcome, RangeCall};
use super::request_stream::PROBE_TERM;
use crate::ambiguous_result::{AmbiguousWrite, WriteIdAllocator, WriteIdBlock, WriteResolution};
use crate::bugs::{self, Bug};
use crate::retry::RouterError;
use rangekv_proto::{RequestError, Response};
use std::sync::Arc;

impl Dispatcher {
    /// Names all writes from now on.
    pub fn name_writes(&mut self, names: Arc<WriteIdAllocator>) {
        self.names = Some(WriteIdBlock::of(names));
    }

    /// If `error` leaves the outcome of a write open, begins to ask for it. Otherwise returns the call and what is known.
    pub(super) fn begin_ambiguous_result(
        &mut self,
        mut call: RangeCall,
        error: RequestError,
        now_ms: u64,
    ) -> Option<(RangeCall, RequestError)> {
        let sent_write = call.attempts.last.filter(|_| !call.read_only);
        let (RequestError::OutcomeUnknown(why), Some(sent)) = (&error, sent_write) else {
            return Some((call, error));
        };
        // No store ever leads in that term, so nothing was proposed.
        if sent.term == PROBE_TERM || bugs::active(Bug::WritesRepeated) {
            let refused = RequestError::Unavailable(why.clone());
            return Some((call, refused));
        }
        let (Some(names), Some((id, sent_ms))) = (&self.names, call.attempts.named) else {
            return Some((call, error));
        };
        if now_ms >= call.deadline_ms {
            names.all().note_unknown();
            return Some((call, error));
        }
        let Some(stream) = self.streams.get_mut(&sent.range) else {
            return Some((call, error));
        };
        let ambiguous_result =
            AmbiguousWrite::new(names.all(), id, sent, sent_ms, &stream.route, why);
        call.attempts.ambiguous_result = Some(Box::new(ambiguous_result));
        if !stream.is_recovering() {
            self.recovering += 1;
        }
        stream.ambiguous_results += 1;
        self.ask(call, now_ms);
        None
    }

    /// Asks the next replica.
    fn ask(&mut self, mut call: RangeCall, now_ms: u64) {
        let (store, request, until_ms) = call.ambiguous().ask(&self.routes.cache, now_ms);
        let token = self.keep(call, until_ms);
        self.push(store, request, token);
    }

    /// Keeps the call among those in flight, until [`on_timer`](Self::on_timer) asks again. Returns its token.
    fn keep(&mut self, mut call: RangeCall, until_ms: u64) -> u64 {
        let until_ms = until_ms.min(call.deadline_ms);
        call.attempts.try_until_ms = until_ms;
        self.expiry_ms = self.expiry_ms.min(until_ms);
        self.in_flight.push_back(Some(call));
        self.first_token + self.in_flight.len() as u64 - 1
    }

    /// A question was not answered, or the next one is due.
    pub(super) fn ask_again(&mut self, mut call: RangeCall, now_ms: u64) -> Option<CallOutcome> {
        if now_ms < call.deadline_ms {
            self.ask(call, now_ms);
            return None;
        }
        let why = call.ambiguous().end();
        self.end_ambiguous_result(call, Err(RouterError::OutcomeUnknown(why)))
    }

    /// Takes in the answer of a replica.
    pub(super) fn on_answer(
        &mut self,
        mut call: RangeCall,
        answer: &Response,
        now_ms: u64,
    ) -> Option<CallOutcome> {
        let ambiguous_result = call.ambiguous();
        let routes_changed = match (answer, ambiguous_result.asked) {
            (Err(error), Some(asked)) => self.shared.on_error(&asked, error),
            _ => false,
        };
        self.shared.refresh(&mut self.routes);
        match ambiguous_result.hear(answer, routes_changed, now_ms) {
            WriteResolution::Ended(result) => self.end_ambiguous_result(call, result),
            WriteResolution::AskAt(at_ms) if at_ms <= now_ms => {
                self.ask(call, now_ms);
                None
            }
            WriteResolution::AskAt(at_ms) => {
                self.keep(call, at_ms);
                None
            }
            WriteResolution::Absent => {
                self.forget_ambiguous_result(&mut call);
                // The replicas have just been asked, so what is known of the leader is good.
                call.attempts.another = false;
                // It begins anew. After many tries it would be sent in any term, and so without a name.
                call.attempts.tries = 0;
                let lost = RequestError::Unavailable("the write was lost".into());
                self.start_over(call, lost, now_ms)
            }
        }
    }

    /// The reply to a try that was given up ends the questions about it. Replicas remember only short replies.
    pub(super) fn on_late_reply(&mut self, token: u64, reply: bytes::Bytes) -> Option<CallOutcome> {
        let is_meant = |call: &mut RangeCall| {
            call.attempts.token == token && call.attempts.ambiguous_result.is_some()
        };
        let mut calls = self.in_flight.iter_mut();
        let call = calls.find_map(|call| call.take_if(is_meant))?;
        self.trim();
        self.end_ambiguous_result(call, Ok(reply))
    }

    fn end_ambiguous_result(
        &mut self,
        mut call: RangeCall,
        result: Result<bytes::Bytes, RouterError>,
    ) -> Option<CallOutcome> {
        self.forget_ambiguous_result(&mut call);
        Some(self.end(call, result))
    }

    fn forget_ambiguous_result(&mut self, call: &mut RangeCall) {
        call.attempts.ambiguous_result = None;
        let range = call.attempts.last.map(|sent| sent.range);
        if let Some(stream) = range.and_then(|range| self.streams.get_mut(&range)) {
            stream.ambiguous_results -= 1;
            if !stream.is_recovering() {
                self.recovering -= 1;
            }
        }
    }
}
