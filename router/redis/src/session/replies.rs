//! Moves replies into the connection's buffer, in the order of their commands.

use super::unanswered::{Context, Did, Stage, Unanswered};
use super::Session;
use bytes::Bytes;
use rangekv_router::stores::Stores;

/// The buffer of replies grows to so many bytes without a look at the memory.
const SMALL_BUFFER_BYTES: usize = 1 << 20;
/// A connection keeps so many spare vectors, with room for so many arguments, at most.
const SPARES_MAX: usize = 16;
const SPARE_ARGS_MAX: usize = 8;

impl Session {
    /// Moves replies from the front of the queue to the buffer.
    pub(super) fn drain(&mut self, now_ms: u64, stores: &dyn Stores) {
        self.end_download(now_ms);
        loop {
            self.finish_front(now_ms, stores);
            self.end_walk(now_ms);
            let long =
                |entry: &Unanswered| matches!(entry.stage, Stage::Download(_) | Stage::Stream(_));
            if self.queue.front().is_some_and(long) && !self.download_front(now_ms, stores) {
                return;
            }
            let done = |entry: &Unanswered| matches!(entry.stage, Stage::Done(_));
            if !self.queue.front().is_some_and(done) {
                return;
            }
            let Some(entry) = self.queue.pop_front() else {
                return;
            };
            if let Stage::Done(reply) = entry.stage {
                self.send_reply(entry.context, entry.began_us, reply);
            }
            if let Some(messages) = self.pubsub.behind_reply.take() {
                self.out.extend_from_slice(&messages);
            }
            self.keep_args(entry.was);
            self.held_bytes -= entry.bytes;
            self.awaited_bytes -= entry.awaited_bytes;
            self.transaction.answered(self.first);
            self.first += 1;
            while self
                .waiting
                .front()
                .is_some_and(|number| *number < self.first)
            {
                self.waiting.pop_front();
            }
        }
    }

    /// Keeps the vector of an answered command for the arguments of a later one.
    fn keep_args(&mut self, was: Option<Stage>) {
        if let Some(Stage::Single { mut args, .. }) = was {
            if args.capacity() <= SPARE_ARGS_MAX && self.spare_args.len() < SPARES_MAX {
                args.clear();
                self.spare_args.push(args);
            }
        }
    }

    /// Adds a reply for which the buffer is too small. Cuts the connection if there is no memory for a copy of both.
    #[cold]
    fn grow_buffer(&mut self, reply: Bytes) {
        let bytes = self.out.len() + reply.len();
        if self.out.is_empty() {
            // Nothing is copied if the reply is the only user of its memory.
            self.out = reply.into();
        } else if self.door.node.has_memory_for(bytes) {
            self.out.extend_from_slice(&reply);
        } else if !std::mem::replace(&mut self.is_cut, true) {
            self.door.clients.count_short_of_memory(&self.client, bytes);
        }
    }

    /// Counts the reply to the first unanswered command, and adds it to the buffer.
    fn send_reply(&mut self, context: Context, began_us: u64, reply: Bytes) {
        self.tally
            .replied(context.command, began_us, &reply, &self.door.metrics);
        if self.calls.is_tracing() {
            self.end_trace(&reply);
        }
        if !self.audited.is_empty() {
            self.audit_reply(&reply);
        }
        if context.muted {
            return;
        }
        if self.out.len() + reply.len() > self.out.capacity().max(SMALL_BUFFER_BYTES) {
            return self.grow_buffer(reply);
        }
        self.out.extend_from_slice(&reply);
    }

    /// Answers the command that is being taken in.
    pub(super) fn push_reply(&mut self, context: Context, reply: Bytes) {
        let began_us = self.tally.turn_us();
        if self.queue.is_empty() {
            self.send_reply(context, began_us, reply);
            self.first += 1;
            return;
        }
        let bytes = 64 + reply.len();
        self.held_bytes += bytes;
        self.queue.push_back(Unanswered {
            context,
            began_us,
            deadline_ms: u64::MAX,
            bytes,
            awaited_bytes: 0,
            did: Did::Nothing,
            was: None,
            stage: Stage::Done(reply),
        });
    }
}
