//! The send queue for one store: Raft envelopes and requests, coalesced into frames.
//!
//! Invariants:
//! - Bounded: envelopes over the bound are dropped, and Raft sends them again. Requests over the bound are
//!   answered `Busy`. Nobody ever waits for a slow store.
//! - Pub/Sub messages have a bound and frames of their own, which take turns with the other frames. So they
//!   hold up neither Raft nor requests.
//! - Each request is answered exactly once: by the store, or when the link ends.
//! - Envelopes of one sender leave in order, and so do requests. Everything that is queued when the link is
//!   ready leaves in one frame, up to [`FRAME_BYTES`].

use super::frame::{EncodedMessages, FRAME_BYTES, MESSAGE_BYTES_MAX, OutgoingFrame, call_bytes};
use super::in_flight::{ResponseWaiter, WaiterSlab};
use super::link_writer::{FrameSender, FrameSource};
use crate::OutgoingCall;
use bytes::Bytes;
use rangekv_proto::request_codec::{get_response, put_call};
use rangekv_proto::{
    PeerCall, RejectedStreams, ReplySink, RequestError, RequestStreamTag, Response,
};
use std::collections::VecDeque;
use std::sync::Arc;

/// Envelopes waiting for one store. Raft's own windows are below it unless the store is slow.
const RAFT_BYTES_MAX: usize = 32 << 20;
/// Requests in flight to one store, sent or not.
const REQUESTS_MAX: usize = 32_768;
/// Commands in request streams may fill only this much of that. They may wait for a lock, whose `Commit` must still get through.
const IN_STREAMS_MAX: usize = REQUESTS_MAX / 2;
/// Bytes of requests not yet sent.
const REQUEST_BYTES_MAX: usize = 64 << 20;
/// The same for commands in request streams. Here their deadlines run, and at their gateways they can wait.
const IN_STREAMS_BYTES_MAX: usize = FRAME_BYTES;
/// Pub/Sub messages in flight to one store, sent or not,
const PUBSUB_MESSAGES_MAX: usize = 65_536;
/// and their bytes.
const PUBSUB_BYTES_MAX: usize = 64 << 20;
/// A frame of them is closed once it holds this much: what comes after it waits no longer.
const PUBSUB_FRAME_BYTES: usize = 256 << 10;

/// The queue towards one store.
pub type SendQueue = FrameSender<SendQueueState>;

/// The envelopes and requests that wait to be sent.
#[derive(Default)]
pub struct SendQueueState {
    raft: VecDeque<Bytes>,
    raft_bytes: usize,
    requests: EncodedMessages,
    /// The tokens of `requests`, in order.
    unsent: VecDeque<u64>,
    pubsub: EncodedMessages<PUBSUB_FRAME_BYTES>,
    /// The tokens of `pubsub`, in order.
    pubsub_unsent: VecDeque<u64>,
    /// Pub/Sub messages without an answer.
    pubsub_count: usize,
    pubsub_bytes: usize,
    /// The next frame is one of Pub/Sub, if there is any.
    pubsub_turn: bool,
    tokens: WaiterSlab,
    rejected: RejectedStreams,
}

impl SendQueueState {
    /// Why a request of this size is not taken by an open queue.
    fn refusal(&self, bytes: usize, tag: RequestStreamTag) -> Option<RequestError> {
        if bytes > MESSAGE_BYTES_MAX {
            let why = format!("a request of {bytes} bytes is over {MESSAGE_BYTES_MAX}");
            return Some(RequestError::Invalid(why));
        }
        let (count_max, bytes_max) = match tag.connection() {
            Some(_) => (IN_STREAMS_MAX, IN_STREAMS_BYTES_MAX),
            None => (REQUESTS_MAX, REQUEST_BYTES_MAX),
        };
        let full = self.tokens.len() - self.pubsub_count >= count_max
            || (!self.requests.is_empty() && self.requests.bytes() + bytes > bytes_max);
        full.then(|| RequestError::backpressure("too many requests in flight to the store", 20))
    }

    /// As [`refusal`](Self::refusal), for a Pub/Sub message.
    fn pubsub_refusal(&self, bytes: usize) -> Option<RequestError> {
        let full = self.pubsub_count >= PUBSUB_MESSAGES_MAX
            || (self.pubsub_count > 0 && self.pubsub_bytes + bytes > PUBSUB_BYTES_MAX);
        full.then(|| RequestError::busy("too many Pub/Sub messages in flight to the store", 20))
    }

    /// Forgets a call that has its response.
    fn remove(&mut self, token: u64) -> Option<ResponseWaiter> {
        let waiting = self.tokens.remove(token)?;
        if let Some(bytes) = waiting.pubsub {
            self.pubsub_count -= 1;
            self.pubsub_bytes -= bytes;
        }
        Some(waiting)
    }

    fn push(&mut self, (call, sink, token): OutgoingCall) {
        let pubsub = call.message().map(Bytes::len);
        let waiting = ResponseWaiter {
            sink,
            token,
            harmless: call.is_harmless(),
            sent: false,
            pubsub,
        };
        let token = self.tokens.insert(waiting);
        if let Some(bytes) = pubsub {
            self.pubsub_count += 1;
            self.pubsub_bytes += bytes;
            self.pubsub_unsent.push_back(token);
            self.pubsub.push(|buffer| put_call(buffer, token, &call));
            return;
        }
        self.unsent.push_back(token);
        self.requests.push(|buffer| put_call(buffer, token, &call));
    }
}

impl SendQueue {
    /// Queues envelopes (encoded); `false` = dropped.
    pub fn push_raft(&self, envelopes: Bytes) -> bool {
        let mut queue = self.lock();
        if !queue.is_open()
            || queue.raft_bytes + envelopes.len() > RAFT_BYTES_MAX.max(envelopes.len())
        {
            return false;
        }
        queue.raft_bytes += envelopes.len();
        queue.raft.push_back(envelopes);
        self.send(queue);
        true
    }

    /// Queues requests in order under one lock, and answers at once those that don't fit.
    pub fn push_calls(&self, calls: impl Iterator<Item = OutgoingCall>) {
        let mut refused: Vec<(Arc<dyn ReplySink>, u64, RequestError)> = Vec::new();
        // Others need not be refused for the sake of these.
        let mut unheard: Vec<(Arc<dyn ReplySink>, u64, RequestError)> = Vec::new();
        let mut queue = self.lock();
        for call in calls {
            if let Some(message) = call.0.message() {
                let error = if queue.is_open() {
                    queue.pubsub_refusal(message.len())
                } else {
                    let why = "no connection to the store".into();
                    Some(RequestError::Unavailable(why))
                };
                match error {
                    Some(error) => unheard.push((call.1, call.2, error)),
                    None => queue.push(call),
                }
                continue;
            }
            let tag = match &call.0 {
                PeerCall::Range(request) => request.request_stream,
                _ => RequestStreamTag::NONE,
            };
            if let Some(error) = queue.rejected.refusal(tag) {
                unheard.push((call.1, call.2, error));
                continue;
            }
            // Once one is refused, so are those behind it: their order survives a retry.
            let error = match refused.last() {
                Some((.., error)) => Some(error.clone()),
                None if !queue.is_open() => {
                    let why = "no connection to the store".into();
                    Some(RequestError::Unavailable(why))
                }
                None => queue.refusal(call_bytes(&call.0), tag),
            };
            match error {
                Some(error) if error.is_backpressure() && tag != RequestStreamTag::NONE => {
                    queue.rejected.reject(tag);
                    unheard.push((call.1, call.2, error));
                }
                Some(error) => refused.push((call.1, call.2, error)),
                None => queue.push(call),
            }
        }
        self.send(queue);
        let deposit = |(sink, token, error): (Arc<dyn ReplySink>, _, _)| {
            sink.deposit(token, Err(error));
            sink
        };
        let mut sinks = Vec::from_iter(refused.into_iter().chain(unheard).map(deposit));
        sinks.dedup_by(|a, b| Arc::ptr_eq(a, b));
        sinks.iter().for_each(|sink| sink.nudge());
    }

    /// Completes requests by the store's responses.
    pub fn complete(&self, mut responses: Bytes) {
        let mut ready: Vec<(ResponseWaiter, Response)> = Vec::new();
        let mut at_work = Vec::new();
        {
            let mut queue = self.lock();
            while !responses.is_empty() {
                match get_response(&mut responses) {
                    Ok((token, Err(RequestError::AtWork))) => {
                        let waiting = queue.tokens.get(token);
                        at_work.extend(waiting.map(|it| (it.sink.clone(), it.token)))
                    }
                    Ok((token, response)) => match queue.remove(token) {
                        Some(waiting) => ready.push((waiting, response)),
                        None => tracing::warn!(token, "a response to no request"),
                    },
                    Err(error) => {
                        // Whoever waits for the rest hears at its deadline.
                        tracing::error!(%error, "responses of another version");
                        break;
                    }
                }
            }
        }
        at_work
            .iter()
            .for_each(|(sink, token)| sink.at_work(*token));
        let mut sinks = Vec::with_capacity(ready.len());
        for (ResponseWaiter { sink, token, .. }, response) in ready {
            sink.deposit(token, response);
            sinks.push(sink);
        }
        sinks.iter().for_each(|sink| sink.nudge());
    }

    /// Whether `token` is that of an unanswered request that may have written.
    pub fn is_write(&self, token: u64) -> bool {
        let mut queue = self.lock();
        queue.tokens.get(token).is_some_and(|it| !it.harmless)
    }

    /// Completes a request whose reply of so many bytes was [skipped](crate::reader).
    pub fn complete_skipped(&self, token: u64, bytes: usize) {
        let Some(waiting) = self.lock().remove(token) else {
            return tracing::warn!(token, "a response to no request");
        };
        let why = format!("this node has too little memory for a reply of {bytes} bytes");
        let error = if waiting.harmless {
            RequestError::no_memory(why)
        } else {
            RequestError::OutcomeUnknown(why)
        };
        waiting.sink.complete(waiting.token, Err(error));
    }

    /// Whether the connection is up.
    pub fn is_open(&self) -> bool {
        self.lock().is_open()
    }

    /// The connection has ended: drops envelopes, answers all requests. Returns whether it was up.
    pub fn close(&self) -> bool {
        let (was_open, mut queue) = self.end_session();
        let tokens = std::mem::take(&mut queue.tokens);
        **queue = SendQueueState::default();
        // Its generations go on: an answer that comes late meets nobody else's request.
        queue.tokens = tokens;
        let waiting = queue.tokens.drain();
        drop(queue);
        for waiter in waiting {
            let why = "the connection to the store broke".to_string();
            let error = if waiter.sent && !waiter.harmless {
                RequestError::OutcomeUnknown(why)
            } else {
                RequestError::Unavailable(why)
            };
            waiter.sink.complete(waiter.token, Err(error));
        }
        was_open
    }
}

impl FrameSource for SendQueueState {
    fn take(&mut self) -> Option<OutgoingFrame> {
        let nothing_else = self.raft.is_empty() && self.requests.is_empty();
        if (nothing_else || self.pubsub_turn) && !self.pubsub.is_empty() {
            self.pubsub_turn = false;
            let (messages, count) = self.pubsub.take();
            for token in self.pubsub_unsent.drain(..count) {
                self.tokens.mark_sent(token);
            }
            return Some(OutgoingFrame::new(Vec::new(), messages, Bytes::new()));
        }
        if nothing_else {
            return None;
        }
        self.pubsub_turn = true;
        let mut bytes = 0;
        let mut raft: Vec<Bytes> = Vec::with_capacity(self.raft.len());
        while bytes < FRAME_BYTES {
            let Some(envelopes) = self.raft.pop_front() else {
                break;
            };
            bytes += envelopes.len();
            raft.push(envelopes);
        }
        self.raft_bytes -= bytes;
        let mut requests = Bytes::new();
        if bytes < FRAME_BYTES {
            let (taken, count) = self.requests.take();
            for token in self.unsent.drain(..count) {
                self.tokens.mark_sent(token);
            }
            requests = taken;
        }
        Some(OutgoingFrame::new(raft, requests, Bytes::new()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::Frame;
    use crate::tests::{FarEnd, opened};
    use bytes::BytesMut;
    use parking_lot::Mutex;
    use rangekv_proto::TraceMark;
    use rangekv_proto::request_codec::{get_call, put_response};
    use rangekv_proto::{EvaluatorId, RangeId, Request, RequestBody};

    #[derive(Default)]
    struct Answers(Mutex<Vec<(u64, Response)>>);
    impl ReplySink for Answers {
        fn complete(&self, token: u64, response: Response) {
            self.0.lock().push((token, response));
        }

        fn at_work(&self, _: u64) {}
    }

    fn request(read_only: bool) -> Request {
        let command = Bytes::from_static(b"x");
        let body = RequestBody::Command {
            evaluator: EvaluatorId::REDIS,
            read_only,
            command,
        };
        Request {
            range: RangeId(2),
            version: 1,
            term: 0,
            mark: TraceMark::NONE,
            request_stream: rangekv_proto::RequestStreamTag::NONE,
            body,
        }
    }

    fn push(
        send_queue: &SendQueue,
        call: impl Into<PeerCall>,
        sink: &Arc<dyn ReplySink>,
        token: u64,
    ) {
        send_queue.push_calls(std::iter::once((call.into(), sink.clone(), token)));
    }

    fn open(send_queue: &Arc<SendQueue>) -> FarEnd {
        opened(send_queue.clone(), |link, format| {
            send_queue.open(link, format)
        })
    }

    #[test]
    fn a_traced_request_keeps_its_mark() {
        let (send_queue, _, sink) = send_queue();
        let mut far = open(&send_queue);
        let traced = Request {
            mark: TraceMark(9),
            ..request(false)
        };
        push(&send_queue, traced, &sink, 1);
        let mut requests = far.next_frame().unwrap().requests;
        let Ok((_, PeerCall::Range(request))) = get_call(&mut requests) else {
            panic!("no request");
        };
        assert_eq!(request.mark, TraceMark(9));
    }

    fn tokens(frame: &Frame) -> Vec<u64> {
        let (mut requests, mut tokens) = (frame.requests.clone(), Vec::new());
        while !requests.is_empty() {
            tokens.push(get_call(&mut requests).unwrap().0);
        }
        tokens
    }

    fn send_queue() -> (Arc<SendQueue>, Arc<Answers>, Arc<dyn ReplySink>) {
        let answers = Arc::new(Answers::default());
        (Arc::default(), answers.clone(), answers)
    }

    #[test]
    fn what_is_queued_together_leaves_in_one_frame_in_order() {
        let (send_queue, answers, sink) = send_queue();
        let mut far = open(&send_queue);
        {
            let mut queue = send_queue.lock();
            queue
                .raft
                .extend([&b"ab"[..], b"c"].map(Bytes::from_static));
            queue.raft_bytes = 3;
        }
        let calls = [70, 71].map(|token| (request(false).into(), sink.clone(), token));
        send_queue.push_calls(calls.into_iter());
        let frame = far.next_frame().unwrap();
        assert_eq!(&frame.raft[..], b"abc");
        let mut responses = BytesMut::new();
        for token in tokens(&frame).into_iter().rev() {
            put_response(&mut responses, token, &Ok(Bytes::new()));
        }
        send_queue.complete(responses.freeze());
        let answers: Vec<u64> = answers.0.lock().iter().map(|a| a.0).collect();
        assert_eq!(answers, [71, 70]);
        assert!(send_queue.lock().take().is_none(), "nothing is left");
    }

    #[test]
    fn a_token_says_whether_its_request_may_have_written() {
        let (send_queue, _, sink) = send_queue();
        let mut far = open(&send_queue);
        for read_only in [false, true] {
            push(&send_queue, request(read_only), &sink, 1);
            let token = tokens(&far.next_frame().unwrap())[0];
            assert_eq!(send_queue.is_write(token), !read_only);
        }
    }

    #[test]
    fn when_the_link_breaks_only_sent_writes_are_unknown() {
        let (send_queue, answers, sink) = send_queue();
        let _far = open(&send_queue);
        push(&send_queue, request(false), &sink, 1);
        push(&send_queue, request(true), &sink, 2);
        {
            // As if the socket were full.
            let mut queue = send_queue.lock();
            queue.push((request(false).into(), sink.clone(), 3));
        }
        assert!(send_queue.close());
        assert!(!send_queue.close());
        push(&send_queue, request(false), &sink, 4);
        let answers = answers.0.lock();
        assert!(
            matches!(
                &answers[..],
                [
                    (1, Err(RequestError::OutcomeUnknown(_))),
                    (2, Err(RequestError::Unavailable(_))),
                    (3, Err(RequestError::Unavailable(_))),
                    (4, Err(RequestError::Unavailable(_))),
                ]
            ),
            "{answers:?}"
        );
        assert!(!send_queue.push_raft(Bytes::from_static(b"x")));
    }

    #[test]
    fn a_new_connection_gets_nothing_of_the_old_one() {
        let (send_queue, answers, sink) = send_queue();
        let mut old = open(&send_queue);
        send_queue.lock().raft.push_back(Bytes::from_static(b"o"));
        send_queue.lock().raft_bytes = 1;
        send_queue.close();
        old.hang_up();
        let mut new = open(&send_queue);
        send_queue.push_raft(Bytes::from_static(b"x"));
        push(&send_queue, request(false), &sink, 9);
        assert_eq!(&new.next_frame().unwrap().raft[..], b"x");
        assert!(old.next_frame().is_none());
        assert!(answers.0.lock().is_empty());
    }

    #[test]
    fn drops_envelopes_over_the_bound_and_writes_the_rest_when_there_is_room() {
        let (send_queue, _, _) = send_queue();
        let mut far = open(&send_queue);
        let part = Bytes::from(vec![1; FRAME_BYTES / 2]);
        let mut taken = 0;
        while send_queue.push_raft(part.clone()) {
            taken += 1;
        }
        assert!(taken >= RAFT_BYTES_MAX / part.len(), "{taken} parts");
        let mut received = 0;
        while received < taken * part.len() {
            let frame = far.next_frame().unwrap();
            assert!(frame.raft.len() <= FRAME_BYTES, "{}", frame.raft.len());
            received += frame.raft.len();
        }
        assert!(
            send_queue.push_raft(Bytes::from(vec![1; RAFT_BYTES_MAX + 1])),
            "alone it fits, whatever its size"
        );
    }

    #[test]
    fn messages_take_turns_with_the_rest_and_have_a_bound_of_their_own() {
        let (send_queue, answers, sink) = send_queue();
        let message = |bytes: usize| PeerCall::PubSub(Bytes::from(vec![7; bytes]));
        let frames: Vec<(usize, usize)> = {
            let _far = open(&send_queue);
            let mut queue = send_queue.lock();
            for token in 0..3 {
                queue.push((message(PUBSUB_FRAME_BYTES), sink.clone(), token));
            }
            queue.push((request(false).into(), sink.clone(), 3));
            queue.raft.push_back(Bytes::from_static(b"r"));
            queue.raft_bytes = 1;
            let mut frames = Vec::new();
            while let Some(parts) = queue.take() {
                // As if Raft always had something to say.
                if frames.len() < 4 {
                    queue.raft.push_back(Bytes::from_static(b"r"));
                    queue.raft_bytes += 1;
                }
                frames.push((parts.bytes(), queue.pubsub_unsent.len()));
            }
            frames
        };
        let unsent: Vec<usize> = frames.iter().map(|frame| frame.1).collect();
        assert_eq!(unsent, [3, 2, 2, 1, 1, 0], "{frames:?}");
        send_queue.close();
        answers.0.lock().clear();
        let _far = open(&send_queue);
        let half = PUBSUB_BYTES_MAX / 2 + 1;
        for token in 0..2 {
            push(&send_queue, message(half), &sink, token);
        }
        push(&send_queue, request(false), &sink, 2);
        let answers = answers.0.lock();
        assert!(
            matches!(answers[..], [(1, Err(RequestError::Busy { .. }))]),
            "{answers:?}"
        );
    }

    #[test]
    fn answers_busy_when_too_much_is_in_flight() {
        let (send_queue, answers, sink) = send_queue();
        let _far = open(&send_queue);
        for token in 0..=REQUESTS_MAX as u64 {
            push(&send_queue, request(false), &sink, token);
        }
        let answers = answers.0.lock();
        assert!(
            matches!(answers[..], [(t, Err(RequestError::Busy { .. }))] if t == REQUESTS_MAX as u64)
        );
    }
}
