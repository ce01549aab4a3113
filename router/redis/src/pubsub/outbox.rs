//! Messages that wait for one connection. Any thread adds them, the connection's own thread takes
//! them.
//!
//! The bounds are those of Redis (`client-output-buffer-limit pubsub 32mb 8mb 60`). A client with
//! more undelivered messages than the hard limit is disconnected at once. A client that stays above
//! the soft limit for a minute is disconnected then. A subscriber that does not read costs others
//! only this memory, and a message is in memory once, however many subscribers wait for it.

use super::PubSubCounters;
use crate::session::ConnectionControl;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use rangekv_model_redis::command_codec::RespVersion;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The limits on the undelivered messages of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutboxLimit {
    /// Bytes beyond which the connection is closed.
    pub hard_bytes: usize,
    /// Bytes beyond which the connection is closed after `soft_ms`.
    pub soft_bytes: usize,
    /// How long a connection may stay above `soft_bytes`, in milliseconds.
    pub soft_ms: u64,
}

impl Default for OutboxLimit {
    fn default() -> Self {
        OutboxLimit {
            hard_bytes: 32 << 20,
            soft_bytes: 8 << 20,
            soft_ms: 60_000,
        }
    }
}

/// Bytes that a message counts besides its own.
const MESSAGE_WEIGHT: usize = 64;

/// A bounded queue of the Pub/Sub messages for one connection.
pub struct PubSubOutbox {
    thread: Arc<dyn ConnectionControl>,
    pub(crate) limit: OutboxLimit,
    counters: Arc<PubSubCounters>,
    /// The hub's count of seconds when this was made.
    since: u64,
    // Held for a push or for taking a few messages.
    waiting: Mutex<UndeliveredMessages>,
}

#[derive(Default)]
struct UndeliveredMessages {
    messages: VecDeque<Bytes>,
    bytes: usize,
    /// The connection's thread knows that messages wait, and will come back for them.
    told: bool,
    /// The connection ends: no more messages are taken in.
    closed: bool,
}

impl PubSubOutbox {
    pub(super) fn new(
        thread: Arc<dyn ConnectionControl>,
        limit: OutboxLimit,
        counters: Arc<PubSubCounters>,
    ) -> Self {
        PubSubOutbox {
            thread,
            limit,
            since: counters.seconds.load(Ordering::Relaxed),
            counters,
            waiting: Mutex::default(),
        }
    }

    /// Adds an encoded push message. Returns whether it was taken.
    pub fn push(&self, message: &Bytes) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.closed {
            return false;
        }
        let before = waiting.bytes;
        let bytes = before + message.len() + MESSAGE_WEIGHT;
        if bytes > self.limit.hard_bytes {
            self.close_locked(&mut waiting);
            drop(waiting);
            self.counters.cut_off.fetch_add(1, Ordering::Relaxed);
            self.thread.hang_up();
            return false;
        }
        waiting.messages.push_back(message.clone());
        waiting.bytes = bytes;
        let soft = before <= self.limit.soft_bytes && bytes > self.limit.soft_bytes;
        let tell = soft || !waiting.told;
        waiting.told = true;
        drop(waiting);
        if tell {
            self.thread.wake();
        }
        true
    }

    /// Moves messages to `out` until it holds `until` bytes. Returns the bytes of the messages that
    /// still wait. The caller comes back for them without being woken.
    pub fn take(&self, out: &mut BytesMut, until: usize, protocol: RespVersion) -> usize {
        let mut waiting = self.waiting.lock();
        while out.len() < until {
            let Some(message) = waiting.messages.pop_front() else {
                break;
            };
            waiting.bytes -= message.len() + MESSAGE_WEIGHT;
            let at = out.len();
            out.extend_from_slice(&message);
            // The protocols differ only in this byte. Lines for MONITOR are the same in both.
            if protocol == RespVersion::Resp2 && out[at] == b'>' {
                out[at] = b'*';
            }
        }
        waiting.told = waiting.bytes > 0;
        waiting.bytes
    }

    /// Number of waiting messages, and their weight in bytes.
    pub fn waiting(&self) -> (usize, usize) {
        let waiting = self.waiting.lock();
        (waiting.messages.len(), waiting.bytes)
    }

    pub(super) fn age_seconds(&self) -> u64 {
        self.counters.seconds.load(Ordering::Relaxed) - self.since
    }

    /// Closes a connection that was above the soft limit for too long, or that can't get one of its messages.
    pub fn cut_off(&self) {
        let mut waiting = self.waiting.lock();
        if !waiting.closed {
            self.close_locked(&mut waiting);
            drop(waiting);
            self.counters.cut_off.fetch_add(1, Ordering::Relaxed);
            self.thread.hang_up();
        }
    }

    /// Takes in that the connection has ended.
    pub fn close(&self) {
        self.close_locked(&mut self.waiting.lock());
    }

    fn close_locked(&self, waiting: &mut UndeliveredMessages) {
        waiting.closed = true;
        waiting.bytes = 0;
        let dropped = std::mem::take(&mut waiting.messages).len();
        let counter = &self.counters.dropped;
        counter.fetch_add(dropped as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicU64;

    #[derive(Default)]
    struct Calls {
        wakes: AtomicU64,
        hang_ups: AtomicU64,
    }
    impl ConnectionControl for Calls {
        fn finish(&self) {}
        fn wake(&self) {
            self.wakes.fetch_add(1, Ordering::Relaxed);
        }
        fn hang_up(&self) {
            self.hang_ups.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn outbox(hard: usize, soft: usize) -> (PubSubOutbox, Arc<Calls>, Arc<PubSubCounters>) {
        let (calls, counters) = (
            Arc::new(Calls::default()),
            Arc::new(PubSubCounters::default()),
        );
        let limit = OutboxLimit {
            hard_bytes: hard,
            soft_bytes: soft,
            soft_ms: 9,
        };
        let outbox = PubSubOutbox::new(calls.clone(), limit, counters.clone());
        (outbox, calls, counters)
    }

    #[test]
    fn wakes_once_per_batch_and_writes_either_protocol_in_order() {
        let (outbox, calls, _) = outbox(1 << 20, 1 << 20);
        let message = |n: u8| Bytes::from(vec![b'>', n]);
        for n in 0..5 {
            assert!(outbox.push(&message(n)));
        }
        assert_eq!(calls.wakes.load(Ordering::Relaxed), 1);
        let mut out = BytesMut::new();
        assert_eq!(outbox.take(&mut out, 3, RespVersion::Resp3), 3 * 66);
        assert_eq!(&out[..], b">\x00>\x01");
        assert!(outbox.push(&message(5)));
        assert_eq!(
            calls.wakes.load(Ordering::Relaxed),
            1,
            "it comes back anyway"
        );
        assert_eq!(outbox.take(&mut out, usize::MAX, RespVersion::Resp2), 0);
        assert_eq!(&out[4..], b"*\x02*\x03*\x04*\x05");
        assert!(outbox.push(&message(6)));
        assert_eq!(calls.wakes.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn who_exceeds_the_hard_limit_is_hung_up_on_once_and_gets_nothing_more() {
        let (outbox, calls, counters) = outbox(3 * 65, 65);
        let message = Bytes::from_static(b">");
        let taken = (0..6).filter(|_| outbox.push(&message)).count();
        assert_eq!(taken, 3);
        let now = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        assert_eq!(now(&calls.hang_ups), 1);
        assert_eq!(now(&calls.wakes), 2, "the first, and the soft limit");
        assert_eq!((now(&counters.cut_off), now(&counters.dropped)), (1, 3));
        outbox.cut_off();
        outbox.close();
        assert_eq!((now(&counters.cut_off), now(&counters.dropped)), (1, 3));
    }
}
