//! Idempotency records let a door find out what became of a transaction that it has forwarded to a [sequencer](super::sequencer).
//!
//! An idempotency record is an ordinary record. Each store has [`SLOTS`] keys for them, and a forwarded transaction has one key to itself, with a
//! number above all earlier ones. A leader writes an idempotency record only over a lower number. So the number is a fencing token, and two
//! writers compete for it:
//! - The sequencer writes it in the attempt that runs the transaction. The idempotency record has the client's reply if that is short.
//! - A door that has lost the sequencer writes a [`Fence`], in a transaction of its own.
//!
//! Whoever comes second is refused, and sees the other's idempotency record.
//!
//! Invariant (forwarded-once): a door runs a forwarded transaction itself only if the sequencer has returned it, or can no longer write its
//! idempotency record. Each is sent once.

use super::work::{Next, Vote, Work};
use super::Transactions;
use crate::cache::Routes;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rangekv_proto::internal::IdempotencyRecord;
use rangekv_proto::{EvaluatorId, IDEMPOTENCY_RECORDS};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::Arc;

/// The most transactions that a process has forwarded at a time. Further ones run at their doors.
pub const SLOTS: u16 = 1024;

/// An idempotency record holds a reply of up to so many bytes.
pub(super) const REPLY_BYTES_MAX: usize = 1 << 10;

/// The keys and numbers of a process's idempotency records.
pub struct IdempotencyRecords {
    /// The slot that was used last comes last. Its lock may still be there.
    free: Mutex<VecDeque<u16>>,
    last_number: AtomicU64,
}

impl Default for IdempotencyRecords {
    fn default() -> Self {
        IdempotencyRecords {
            free: Mutex::new((0..SLOTS).collect()),
            last_number: AtomicU64::new(0),
        }
    }
}

impl IdempotencyRecords {
    /// Later idempotency records get higher numbers than this one. A process begins with the microseconds since the Unix epoch, which are above
    /// the numbers of its store's earlier processes unless the clock was set back.
    pub fn skip(&self, number: u64) {
        self.last_number.fetch_max(number, Ordering::Relaxed);
    }

    /// Takes in that an earlier process has left an idempotency record with this number. Its other idempotency records may have somewhat higher ones.
    pub(super) fn met(&self, number: u64) {
        if number > self.last_number.load(Ordering::Relaxed) {
            self.skip(number.saturating_add(1 << 32));
        }
    }
}

/// A key for one idempotency record. It is free again when this is dropped.
pub(super) struct Slot {
    shared: Arc<Transactions>,
    index: u16,
    pub idempotency_record: IdempotencyRecord,
}

/// What the idempotency record under its key says about a forwarded transaction.
pub(super) enum ForwardedOutcome {
    /// It has taken effect, with this reply if that was short.
    Done(Option<Bytes>),
    /// It never takes effect at a sequencer.
    Absent,
    /// An earlier process of this store has written a higher number, perhaps over the transaction's idempotency record.
    Overwritten,
}

impl Slot {
    /// `None` if all are in use.
    pub fn take(shared: &Arc<Transactions>) -> Option<Slot> {
        let (idempotency_records, (store, boot)) = (&shared.idempotency_records, shared.process);
        let index = idempotency_records.free.lock().pop_front()?;
        let idempotency_record = IdempotencyRecord {
            key: [
                IDEMPOTENCY_RECORDS,
                format!("{}:{index}", store.0).as_bytes(),
            ]
            .concat()
            .into(),
            number: 1 + idempotency_records
                .last_number
                .fetch_add(1, Ordering::Relaxed),
            boot,
            ..IdempotencyRecord::default()
        };
        Some(Slot {
            shared: shared.clone(),
            index,
            idempotency_record,
        })
    }

    /// The work that keeps the transaction from taking effect at a sequencer, if it has not done so.
    pub fn fence(&self, evaluator: EvaluatorId) -> Fence {
        Fence {
            evaluator,
            idempotency_record: IdempotencyRecord {
                is_fence: true,
                ..self.idempotency_record.clone()
            },
            is_sent: false,
        }
    }

    /// Reads the reply to the [fence](Self::fence).
    pub fn found(&self, reply: Bytes) -> ForwardedOutcome {
        if reply.is_empty() {
            return ForwardedOutcome::Absent;
        }
        match IdempotencyRecord::decode(reply) {
            Ok(stored) if is_idempotency_record_of(&self.idempotency_record, &stored) => {
                ForwardedOutcome::Done(stored.reply)
            }
            Ok(stored) if stored.number == self.idempotency_record.number => {
                ForwardedOutcome::Absent
            }
            stored => {
                self.shared
                    .idempotency_records
                    .met(stored.map_or(0, |it| it.number));
                ForwardedOutcome::Overwritten
            }
        }
    }
}

/// Whether a sequencer has written `stored` for the transaction that was forwarded with `sent`.
pub(super) fn is_idempotency_record_of(
    sent: &IdempotencyRecord,
    stored: &IdempotencyRecord,
) -> bool {
    (stored.number, stored.boot) == (sent.number, sent.boot) && !stored.is_fence
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.shared
            .idempotency_records
            .free
            .lock()
            .push_back(self.index);
    }
}

/// Writes an idempotency record without a transaction. The reply is empty, or the stored idempotency record that has refused it.
pub(super) struct Fence {
    evaluator: EvaluatorId,
    idempotency_record: IdempotencyRecord,
    is_sent: bool,
}

impl Work for Fence {
    fn evaluator(&self) -> EvaluatorId {
        self.evaluator
    }

    fn begin(&mut self, _: u32) {
        self.is_sent = false;
    }

    fn next(&mut self, _: Vec<Bytes>, _: &Routes) -> Next {
        if std::mem::replace(&mut self.is_sent, true) {
            return Next::Reply(Bytes::new());
        }
        Next::CommitSpeculativeRun(vec![self.idempotency_record.clone()])
    }

    fn refused(&mut self, votes: Vec<Vote>) -> Next {
        match votes.into_iter().next() {
            Some(Vote::No(stored)) if !stored.is_empty() => Next::Reply(stored),
            _ => Next::Again,
        }
    }

    /// Like a read, it may be repeated: the second one finds the first.
    fn is_read_only(&self) -> bool {
        true
    }

    fn without_replies(&self) -> Option<Bytes> {
        Some(Bytes::new())
    }
}
