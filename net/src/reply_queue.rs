//! Responses on their way back to the store that sent the requests.

use super::frame::{EncodedMessages, MESSAGE_BYTES_MAX, OutgoingFrame};
use super::link_writer::{FrameSender, FrameSource};
use bytes::Bytes;
use rangekv_proto::request_codec::put_response;
use rangekv_proto::{ReplySink, RequestError, Response};
use std::collections::VecDeque;

/// A longer reply is not copied. It gets a frame of its own.
pub(crate) const COPIED_BYTES_MAX: usize = 128 << 10;

/// Collects responses, and sends all that are there as one frame.
///
/// Bounded by the requests in flight, which the sender bounds.
pub type ResponseSender = FrameSender<ReplyQueue>;

/// The responses that wait to be sent.
#[derive(Default)]
pub struct ReplyQueue {
    /// Frames up to the last large reply.
    closed: VecDeque<OutgoingFrame>,
    /// The responses behind it.
    open: EncodedMessages,
}

impl ReplyQueue {
    fn push(&mut self, token: u64, response: Response) {
        match response {
            Ok(reply) if reply.len() > COPIED_BYTES_MAX => {
                while let Some(frame) = self.close_frame() {
                    self.closed.push_back(frame);
                }
                self.closed.push_back(OutgoingFrame::of_reply(token, reply));
            }
            _ => self.open.push(|out| put_response(out, token, &response)),
        }
    }

    fn close_frame(&mut self) -> Option<OutgoingFrame> {
        (!self.open.is_empty())
            .then(|| OutgoingFrame::new(Vec::new(), Bytes::new(), self.open.take().0))
    }
}

impl FrameSource for ReplyQueue {
    fn take(&mut self) -> Option<OutgoingFrame> {
        self.closed.pop_front().or_else(|| self.close_frame())
    }
}

impl ResponseSender {
    /// The connection has ended: drops what is there and what comes.
    pub fn close(&self) {
        let (_, mut queue) = self.end_session();
        **queue = ReplyQueue::default();
    }
}

impl ReplySink for ResponseSender {
    fn complete(&self, token: u64, response: Response) {
        self.deposit(token, response);
        self.nudge();
    }

    fn deposit(&self, token: u64, response: Response) {
        let response = match response {
            // The write, if it was one, is done: only its reply can't be carried.
            Ok(reply) if reply.len() > MESSAGE_BYTES_MAX => Err(RequestError::Invalid(format!(
                "the reply of {} bytes is over {MESSAGE_BYTES_MAX}; ask for less at once",
                reply.len()
            ))),
            response => response,
        };
        let mut queue = self.lock();
        if queue.is_open() {
            queue.push(token, response);
        }
    }

    fn at_work(&self, token: u64) {
        self.complete(token, Err(RequestError::AtWork));
    }

    fn nudge(&self) {
        self.send(self.lock());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::FRAME_BYTES;
    use crate::tests::{FarEnd, opened};
    use rangekv_proto::request_codec::get_response;
    use std::sync::Arc;

    fn open(replies: &Arc<ResponseSender>) -> FarEnd {
        opened(replies.clone(), |link, format| replies.open(link, format))
    }

    #[test]
    fn what_is_deposited_leaves_in_one_frame_when_nudged() {
        let replies = Arc::new(ResponseSender::default());
        let mut far = open(&replies);
        for token in 0..3 {
            replies.deposit(token, Ok(Bytes::from_static(b"r")));
        }
        replies.nudge();
        let mut responses = far.next_frame().unwrap().responses;
        for token in 0..3 {
            let reply = Ok(Bytes::from_static(b"r"));
            assert_eq!(get_response(&mut responses), Ok((token, reply)));
        }
        assert!(responses.is_empty());
        replies.close();
        replies.complete(4, Ok(Bytes::new()));
        assert!(replies.lock().take().is_none());
    }

    #[test]
    fn a_large_reply_has_a_frame_of_its_own_and_keeps_its_place() {
        let replies = Arc::new(ResponseSender::default());
        let mut far = open(&replies);
        let lengths = [1, COPIED_BYTES_MAX + 1, 2];
        for (token, length) in (0..).zip(lengths) {
            replies.deposit(token, Ok(Bytes::from(vec![0; length])));
        }
        replies.nudge();
        for (token, length) in (0..).zip(lengths) {
            let mut responses = far.next_frame().unwrap().responses;
            let (found, reply) = get_response(&mut responses).unwrap();
            assert_eq!((found, reply.unwrap().len()), (token, length));
            assert!(responses.is_empty());
        }
    }

    #[test]
    fn many_responses_are_spread_over_frames() {
        let replies = Arc::new(ResponseSender::default());
        let mut far = open(&replies);
        let in_a_frame = (FRAME_BYTES / COPIED_BYTES_MAX) as u64;
        for token in 0..2 * in_a_frame {
            replies.deposit(token, Ok(Bytes::from(vec![0; COPIED_BYTES_MAX])));
        }
        replies.nudge();
        for _ in 0..2 {
            let mut responses = far.next_frame().unwrap().responses;
            for _ in 0..in_a_frame {
                assert!(get_response(&mut responses).unwrap().1.is_ok());
            }
            assert!(responses.is_empty());
        }
    }
}
