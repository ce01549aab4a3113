//! What a store's leaders have lately done, for the heat map and the lists of hot keys. The process takes it every second.
//!
//! Requests are those that are [sampled](crate::measure::load) for splits by load, so the others pay nothing more.

use crate::measure::load::SAMPLED;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::eval::{Evaluator, SEED_STEP};
use rangekv_proto::RangeId;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// So many notes wait at most. Later ones are dropped.
const NOTES_MAX: usize = 1 << 15;

/// Of a request with many accesses to keys, about so many are noted. Each stands for several then.
const ACCESSES_MAX: usize = 32;

/// Longer units are cut off after so many bytes.
const UNIT_BYTES_MAX: usize = 512;

/// What has happened to a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Its leader was lost, and this store has won.
    Election,
    /// This store was told to lead it.
    Transfer,
}

/// One thing that has happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    /// A sampled request has used a unit.
    Access {
        /// As [`Evaluator::unit`].
        unit: Bytes,
        /// The request has written.
        writes: bool,
        /// For how many accesses it stands.
        weight: u64,
        /// One access's part of the request and its reply.
        bytes: u64,
    },
    /// A request has waited for a unit, for so many ns.
    Wait(Bytes, u64),
    /// This store has become the leader.
    Led(RangeId, Change),
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Activity {
    notes: Mutex<Vec<Note>>,
    /// Accesses that samples have had so far.
    accesses: AtomicU64,
}

/// A copy, so that no request's buffer is kept.
fn copy_of(unit: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&unit[..unit.len().min(UNIT_BYTES_MAX)])
}

impl Activity {
    fn add(&self, note: Note) {
        let mut notes = self.notes.lock();
        if notes.len() < NOTES_MAX {
            notes.push(note);
        }
    }

    /// Notes a sampled command, whose reply has `reply_bytes`.
    #[cold]
    pub fn sample(&self, model: &dyn Evaluator, command: &Bytes, reply_bytes: usize, writes: bool) {
        let accesses = model.accesses(command, writes);
        let bytes = ((command.len() + reply_bytes) / accesses.len().max(1)) as u64;
        let every = accesses.len().div_ceil(ACCESSES_MAX) as u64;
        // Not at equal distances, nor at the same places each time: requests repeat patterns.
        let first = self.accesses.fetch_add(accesses.len() as u64, Relaxed);
        let is_noted = |at: u64| (at.wrapping_mul(SEED_STEP) >> 32) * every < 1 << 32;
        for (_, (unit, writes)) in (first..).zip(accesses).filter(|(at, _)| is_noted(*at)) {
            self.add(Note::Access {
                unit: copy_of(&unit),
                writes,
                weight: every * SAMPLED,
                bytes,
            });
        }
    }

    /// Notes that a request has waited for `unit`.
    pub fn waited(&self, unit: &[u8], ns: u64) {
        if ns > 0 {
            self.add(Note::Wait(copy_of(unit), ns));
        }
    }

    /// Notes that this store has become the leader of `range`.
    pub fn note(&self, range: RangeId, change: Change) {
        self.add(Note::Led(range, change));
    }

    /// The notes since the last call, oldest first.
    pub fn take(&self) -> Vec<Note> {
        std::mem::take(&mut self.notes.lock())
    }
}
