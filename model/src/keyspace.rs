//! The spans whose keys lie in hash order: all Redis keys, one table, one index, or one generation of a stream's shards.
//!
//! A transaction that has used some keys of such a span may use any other key of it next. So the placement driver keeps
//! whole keyspaces together, not the ranges that transactions have used so far.

use crate::slots;
use rangekv_proto::RangeDescriptor;

/// First byte of the keys of all DynamoDB tables and indexes.
pub const TABLE_TAG: u8 = 0x40;
/// First byte of the keys of all shards of DynamoDB streams.
pub const STREAM_TAG: u8 = 0x41;

/// Bytes of a key that name its keyspace: the tag of the model, and an id.
const NAME_BYTES: usize = 5;

/// See the module's documentation. The number is the tag and the id, big-endian, and is stored in this form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Keyspace(pub u64);

impl Keyspace {
    /// All Redis keys, in all databases.
    pub const REDIS: Keyspace = Keyspace((slots::TAG as u64) << 32);

    /// The keyspace of a record; `None` if it belongs to none of the clients' data.
    pub fn of(key: &[u8]) -> Option<Keyspace> {
        match *key {
            [slots::TAG, ..] => Some(Keyspace::REDIS),
            [tag @ (TABLE_TAG | STREAM_TAG), a, b, c, d, ..] => {
                Some(Keyspace(u64::from_be_bytes([0, 0, 0, tag, a, b, c, d])))
            }
            _ => None,
        }
    }

    /// Whether `range` may hold keys of this keyspace.
    pub fn overlaps(self, range: &RangeDescriptor) -> bool {
        let name = |number: u64| number.to_be_bytes()[8 - NAME_BYTES..].to_vec();
        let (start, end) = if self == Keyspace::REDIS {
            let slot = |slot| slots::slot_start(slot).to_vec();
            (slot(0), slot(slots::SLOTS))
        } else {
            (name(self.0), name(self.0.saturating_add(1)))
        };
        range.start < end && (range.end.is_empty() || range.end > start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn in_table(id: u8, rest: &[u8]) -> Bytes {
        [&[TABLE_TAG, 0, 0, 0, id], rest].concat().into()
    }

    #[test]
    fn a_keyspace_overlaps_the_ranges_that_may_hold_its_keys() {
        let table = Keyspace::of(&in_table(7, &[0, 99])).unwrap();
        let overlapped = |start: Bytes, end: Bytes| {
            let range = RangeDescriptor {
                start,
                end,
                ..RangeDescriptor::default()
            };
            [Keyspace::REDIS, table].map(|keyspace| keyspace.overlaps(&range))
        };
        let (slot, after_slots) = (slots::slot_start, slots::slot_start(slots::SLOTS));
        assert_eq!(overlapped(Bytes::new(), [0x10][..].into()), [false, false]);
        assert_eq!(overlapped([0x10][..].into(), slot(1)), [true, false]);
        assert_eq!(overlapped(slot(16_383), Bytes::new()), [true, true]);
        assert_eq!(overlapped(after_slots, in_table(7, &[])), [false, false]);
        let middle = in_table(7, &[0x80, 0]);
        assert_eq!(overlapped(middle, Bytes::new()), [false, true]);
        assert_eq!(overlapped(in_table(8, &[]), Bytes::new()), [false, false]);
        assert_eq!(Keyspace::of(&slot(3)), Some(Keyspace::REDIS));
        assert_eq!(Keyspace::of(b"\x01\x10store"), None);
    }
}
