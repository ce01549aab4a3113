//! Bounds the nesting of Raft's messages before the `protobuf` crate parses them (RUSTSEC-2024-0437, docs/reference/advisories.md).
//!
//! Raft's messages are not recursive, so only groups could nest without a bound. No store writes a group: a message that
//! has one is refused. So is a length that points behind the end of its message.

use crate::codec::CorruptBytes;
use raft::eraftpb::{Entry, EntryType};
use rangekv_proto::varint;

/// The fields of a message that are messages themselves, by number. See `eraftpb.proto`.
struct ProtobufSchema(&'static [(u64, ProtobufSchema)]);

const FLAT: ProtobufSchema = ProtobufSchema(&[]);
/// A snapshot has metadata, which have a configuration.
const SNAPSHOT: ProtobufSchema = ProtobufSchema(&[(2, ProtobufSchema(&[(1, FLAT)]))]);
const MESSAGE: ProtobufSchema = ProtobufSchema(&[(7, FLAT), (9, SNAPSHOT)]);
const CONF_CHANGE_V2: ProtobufSchema = ProtobufSchema(&[(2, FLAT)]);

/// Checks an encoded `Message`. The time does not depend on the size of its entries.
pub fn check_message(bytes: &[u8]) -> Result<(), CorruptBytes> {
    check(bytes, &MESSAGE).ok_or(CorruptBytes("raft message: a group, or a wrong length"))
}

/// Checks the data of an entry if they are parsed later, by raft or when the entry is applied.
pub fn check_entry(entry: &Entry) -> Result<(), CorruptBytes> {
    let shape = match entry.entry_type {
        EntryType::EntryNormal => return Ok(()),
        EntryType::EntryConfChange => &FLAT,
        EntryType::EntryConfChangeV2 => &CONF_CHANGE_V2,
    };
    check(&entry.data, shape).ok_or(CorruptBytes(
        "configuration change: a group, or a wrong length",
    ))
}

fn check(mut bytes: &[u8], shape: &ProtobufSchema) -> Option<()> {
    while !bytes.is_empty() {
        // The parser would drop the upper bits of a tag, and so see another field.
        let tag = number(&mut bytes).filter(|tag| *tag <= u32::MAX.into())?;
        let length = match tag & 7 {
            0 => number(&mut bytes).map(|_| 0)?,
            1 => 8,
            2 => usize::try_from(number(&mut bytes)?).ok()?,
            5 => 4,
            _ => return None,
        };
        let value = bytes.split_off(..length)?;
        if let Some((_, inner)) = shape.0.iter().find(|(field, _)| *field == tag >> 3) {
            check(value, inner)?;
        }
    }
    Some(())
}

fn number(bytes: &mut &[u8]) -> Option<u64> {
    let (number, size) = varint::get(bytes).ok()?;
    *bytes = &bytes[size..];
    Some(number)
}

#[cfg(test)]
mod tests {
    use crate::codec::{put_bytes, put_varint};
    use crate::wire;

    /// `inner` within fields of these numbers, the outermost first.
    fn within(fields: &[u64], inner: &[u8]) -> Vec<u8> {
        fields.iter().rfold(inner.to_vec(), |inner, field| {
            let mut outer = Vec::new();
            put_varint(&mut outer, field << 3 | 2);
            put_bytes(&mut outer, &inner);
            outer
        })
    }

    fn is_accepted(message: &[u8]) -> bool {
        let mut envelope = vec![0; 6];
        put_bytes(&mut envelope, message);
        wire::decode(envelope.into()).is_ok()
    }

    #[test]
    fn no_group_reaches_the_parser() {
        // Field 20 is unknown in all messages.
        let (number, start, end) = ([0xa0, 1, 0], [0xa3, 1], [0xa4, 1]);
        for depth in [1, 100_000] {
            let groups = [start.repeat(depth), end.repeat(depth)].concat();
            for path in [&[][..], &[7], &[9], &[9, 2], &[9, 2, 1]] {
                assert!(is_accepted(&within(path, &number)), "{path:?}");
                assert!(!is_accepted(&within(path, &groups)), "{path:?}");
            }
            assert!(!is_accepted(&within(&[1 << 29 | 7], &groups)));
            for (kind, path) in [(0, &[4][..]), (1, &[4]), (2, &[4]), (2, &[4, 2])] {
                let entry = [vec![8, kind], within(path, &groups)].concat();
                assert_eq!(
                    is_accepted(&within(&[7], &entry)),
                    kind == 0,
                    "{kind} {path:?}"
                );
            }
        }
    }
}
