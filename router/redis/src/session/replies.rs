//! Moves replies into the connection's buffer, in the order of their commands.

use super::Session;
use super::pipeline::{CommandContext, CommandStage};
use bytes::{Bytes, BytesMut};
use rangekv_model_redis::reply;
use rangekv_router::retry::RouterError;
use rangekv_router::stores::StoreSender;

/// The buffer of replies grows to so many bytes without a check of the memory.
const SMALL_BUFFER_BYTES: usize = 1 << 20;
/// Bytes of replies that a connection makes in one turn.
const TURN_BYTES: usize = 16 << 20;

/// The replies that are ready for the socket.
pub(crate) struct ReplyBuffer {
    pub buffer: BytesMut,
    /// Length of the buffer at which other connections get a turn.
    pub turn_bytes_max: usize,
}

impl ReplyBuffer {
    pub fn new() -> Self {
        ReplyBuffer {
            buffer: BytesMut::new(),
            turn_bytes_max: TURN_BYTES,
        }
    }
}

impl Session {
    /// Replies that are ready. The driver removes from the front what it has written.
    pub fn replies(&mut self) -> &mut BytesMut {
        &mut self.output.buffer
    }

    /// Allows the next turn to make replies. Called after each turn.
    pub fn renew_turn_budget(&mut self) {
        self.output.turn_bytes_max = self.output.buffer.len() + TURN_BYTES;
        if let Some(throttle) = &mut self.throttle {
            throttle.replies_bytes = self.output.buffer.len();
        }
    }

    /// Moves replies from the front of the pipeline to the buffer.
    pub(super) fn drain(&mut self, now_ms: u64, stores: &dyn StoreSender) {
        if self.pacing.holds_replies {
            return;
        }
        let mut has_moved = false;
        loop {
            while let Some((number, context, began_us, reply)) = self.pipeline.pop_done() {
                self.send_reply(number, context, began_us, reply);
                if let Some(messages) = self.pubsub.behind_reply.take() {
                    self.output.buffer.extend_from_slice(&messages);
                }
                self.transaction.answered(number);
                has_moved = true;
            }
            match self.pipeline.first_stage() {
                Some(CommandStage::Answered(_)) => self.finish_first(now_ms, stores),
                Some(CommandStage::Streaming(_)) => {
                    if !self.stream_first(now_ms) {
                        return;
                    }
                }
                // The job may have waited to be the first.
                Some(CommandStage::Running(_)) if has_moved => {
                    has_moved = false;
                    self.poll(self.pipeline.first(), now_ms, stores);
                }
                _ => return,
            }
        }
    }

    /// Adds a reply for which the buffer is too small. Cuts the connection if there is no memory for a copy of both.
    #[cold]
    fn grow_buffer(&mut self, reply: Bytes) {
        let bytes = self.output.buffer.len() + reply.len();
        if self.output.buffer.is_empty() {
            // Nothing is copied if the reply is the only user of its memory.
            self.output.buffer = reply.into();
        } else if self.frontend.node.has_memory_for(bytes) {
            self.output.buffer.extend_from_slice(&reply);
        } else if !std::mem::replace(&mut self.ending.is_cut, true) {
            let clients = &self.frontend.clients;
            clients.count_short_of_memory(&self.client, bytes);
        }
    }

    /// Counts the reply to a command, and adds it to the buffer.
    fn send_reply(&mut self, number: u64, context: CommandContext, began_us: u64, reply: Bytes) {
        let tally = &mut self.telemetry.tally;
        tally.replied(context, began_us, &reply, &self.frontend.metrics);
        if self.calls.is_tracing() {
            self.end_trace(number, &reply);
        }
        if !self.telemetry.audited.is_empty() {
            self.audit_reply(number, &reply);
        }
        if !self.telemetry.deleting.is_empty() {
            self.report_deletions(number, &reply);
        }
        if context.muted {
            return;
        }
        let buffer = &self.output.buffer;
        if buffer.len() + reply.len() > buffer.capacity().max(SMALL_BUFFER_BYTES) {
            return self.grow_buffer(reply);
        }
        self.output.buffer.extend_from_slice(&reply);
    }

    /// Answers the command that is being taken in.
    pub(super) fn push_reply(&mut self, context: CommandContext, reply: Bytes) {
        let began_us = self.telemetry.tally.turn_us;
        if self.pipeline.is_empty() {
            let number = self.pipeline.pass();
            self.send_reply(number, context, began_us, reply);
        } else {
            self.pipeline.push_done(context, reply, began_us);
        }
    }
}

/// The error that a Redis client gets when there is no result.
///
/// - `CLUSTERDOWN …`: nothing was written; no leader could be reached in time.
/// - `UNKNOWN …`: the write may or may not take effect, even later. Redis has no such error; its
///   clients must conclude the same from a broken connection. If only the reply is unknown, the text says so.
/// - `TRYAGAIN …`: nothing was written; the range is busy.
pub fn router_error(error: &RouterError) -> Bytes {
    reply::error(&match error {
        RouterError::Unavailable(why) => format!("CLUSTERDOWN The cluster is down: {why}"),
        RouterError::OutcomeUnknown(why) => {
            format!("UNKNOWN outcome unknown: {why}; the write may or may not take effect")
        }
        RouterError::ReplyLost(_) => format!("UNKNOWN {error}; do not repeat it"),
        RouterError::Busy(why) => format!("TRYAGAIN The range is busy, nothing was written: {why}"),
        RouterError::Invalid(why) => format!("ERR {why}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_says_one_thing_about_the_effect() {
        let text = |error| String::from_utf8(router_error(&error).to_vec()).unwrap();
        let lost = text(RouterError::ReplyLost("a leader was lost".into()));
        assert!(
            lost.contains("has taken effect") && !lost.contains("may not"),
            "{lost}"
        );
        let unknown = text(RouterError::OutcomeUnknown("a leader was lost".into()));
        assert!(
            unknown.contains("may not") && !unknown.contains("has taken"),
            "{unknown}"
        );
    }
}
