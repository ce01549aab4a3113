//! The question by which a follower gets leave to read, and the leader's answer (`docs/design/follower-reads.md`).
//!
//! ```text
//! question = (range | reads)…                              how many reads of each range wait for the answer
//! answer   = (version | term | index | time | held)…       one for each range of the question
//! ```
//!
//! All numbers have 8 bytes, little-endian.

use crate::RangeId;
use bytes::Bytes;

/// The state of a range at a moment when its leader had a lease. The default says that there was no lease, and lets nobody read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReadIndex {
    /// Of the range's bounds.
    pub version: u64,
    /// The leader's.
    pub term: u64,
    /// No client has seen a later entry.
    pub index: u64,
    /// The time by which keys expire, ms since the Unix epoch.
    pub time_ms: u64,
    /// The lock keys that only the leader may read: a bit for each 64th of their hashes.
    pub held: u64,
}

impl ReadIndex {
    /// The length of the encoding.
    pub const BYTES: usize = 40;

    /// Its part of an answer.
    pub fn encode(self) -> impl Iterator<Item = u8> {
        let numbers = [self.version, self.term, self.index, self.time_ms, self.held];
        numbers.into_iter().flat_map(u64::to_le_bytes)
    }

    /// Reads one range's part of an answer. Anything else gives the default.
    pub fn decode(bytes: &[u8]) -> ReadIndex {
        let (&[version, term, index, time_ms, held], []) = bytes.as_chunks() else {
            return ReadIndex::default();
        };
        ReadIndex {
            version: u64::from_le_bytes(version),
            term: u64::from_le_bytes(term),
            index: u64::from_le_bytes(index),
            time_ms: u64::from_le_bytes(time_ms),
            held: u64::from_le_bytes(held),
        }
    }
}

/// The question for these ranges, each with its number of reads.
pub fn encode_question(ranges: &[(RangeId, u64)]) -> Bytes {
    let numbers = ranges.iter().flat_map(|(range, reads)| [range.0, *reads]);
    numbers.flat_map(u64::to_le_bytes).collect()
}

/// The reverse of [`encode_question`].
pub fn decode_question(question: &[u8]) -> impl Iterator<Item = (RangeId, u64)> {
    let pairs = question.as_chunks().0.as_chunks().0.iter();
    pairs.map(|&[range, reads]| {
        (
            RangeId(u64::from_le_bytes(range)),
            u64::from_le_bytes(reads),
        )
    })
}
