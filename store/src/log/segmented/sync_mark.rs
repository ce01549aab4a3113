//! The sync mark: says how much of the log is durable, and lies outside of it.
//!
//! A damaged last record looks like a torn write, and a log without its newest segment like a shorter log. The mark tells them
//! apart, like the persist records of Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018).
//!
//! Invariant synced-is-marked: the mark is written after a sync, and before anybody hears of that sync. The mark itself is not synced. So it
//! may be too old, or unreadable, but it never claims more than the log has had. A power cut is therefore never taken for damage.
//!
//! ```text
//! mark = sequence:u64 | oldest segment:u64 | crc32:u32      (little-endian)
//! ```

/// The size of an encoded mark, bytes.
const BYTES: usize = 20;

/// What the log has promised.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DurableLogMark {
    /// All records up to this sequence are durable.
    pub(super) sequence: u64,
    /// No segment from this one on is removed until a durable record vouches for more than `sequence`.
    pub(super) oldest_segment: u64,
}

impl DurableLogMark {
    pub(super) fn encode(self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        bytes[..8].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.oldest_segment.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..16]);
        bytes[16..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// `None` if the bytes are no intact mark.
    pub(super) fn decode(bytes: &[u8]) -> Option<DurableLogMark> {
        let bytes = bytes.get(..BYTES)?;
        let mark = DurableLogMark {
            sequence: u64::from_le_bytes(*bytes.first_chunk()?),
            oldest_segment: u64::from_le_bytes(*bytes[8..].first_chunk()?),
        };
        (mark.encode() == bytes).then_some(mark)
    }
}
