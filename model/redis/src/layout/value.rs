//! The format of a key's metadata record.
//!
//! ```text
//! type, 1 byte | flags, 1 byte | expiry, 8 bytes big-endian, if flagged | skip marks, if flagged | payload
//! ```
//!
//! - Type:
//!   - `01`: string; the payload is the string.
//!   - `21`: string in chunks, which are records of their own; see [`text`](super::strings).
//!   - `02` hash, `03` list, `04` set, `05` sorted set: the payload is in [`meta`](super::meta), and the
//!     elements are records of their own.
//!   - `06` stream: the payload is in [`stream`](crate::types::stream).
//!   - `07` JSON: the payload is the [document](crate::types::json) as compact text.
//!   - `08` suggestion dictionary: as `02`.
//!   - `12`, `14`, `15`: small hash, set or sorted set, whose payload includes the elements.
//! - Flags: bit 0, there is an expiry; bits 1 and 2, the answer of `OBJECT ENCODING` (for strings [`RAW`]
//!   and [`TEXT`], for collections see [`meta`](super::meta)); bits 3 to 5, see [`meta`](super::meta); bit 6,
//!   there are skip marks; bit 7 is 0.
//! - Skip marks: a count of 4 bytes, and so many numbers of 8, big-endian. Each stands for a search index with `SKIPINITIALSCAN`
//!   that is newer than the key's last write. Only [`ValueRecord::with_skip_marks`] encodes them, so every other write drops them.
//! - Expiry: milliseconds since the Unix epoch. From that moment on the key does not exist, whether or not
//!   its record has been removed yet.
//!
//! A record that does not parse counts as one of an unknown type, because a newer version of this program
//! may have written it. Commands answer `WRONGTYPE`.

use bytes::Bytes;

/// The type bytes.
const STRING: u8 = 0x01;
const LARGE_STRING: u8 = 0x21;
const HASH: u8 = 0x02;
const LIST: u8 = 0x03;
const SET: u8 = 0x04;
const SORTED_SET: u8 = 0x05;
const STREAM: u8 = 0x06;
const JSON: u8 = 0x07;
const SUGGESTIONS: u8 = 0x08;
/// Added to the type byte of a collection whose elements stand in this record.
const PACKED: u8 = 0x10;
const PACKED_HASH: u8 = PACKED | HASH;
const PACKED_SET: u8 = PACKED | SET;
const PACKED_SORTED_SET: u8 = PACKED | SORTED_SET;
/// Flag: an expiry follows.
const EXPIRES: u8 = 1;
/// Flag: skip marks follow.
const SKIPPED: u8 = 1 << 6;
/// Flag: the string was changed by `APPEND` or `SETRANGE`. Its only effect is that
/// `OBJECT ENCODING` answers `raw`, as Redis does.
pub const RAW: u8 = 1 << 1;
/// Flag: the string was written by `INCRBYFLOAT`. Its only effect is that `OBJECT ENCODING`
/// does not answer `int`, as Redis does not.
pub const TEXT: u8 = 1 << 2;

const HEADER: usize = 2;
const EXPIRY: usize = 8;
const MARK_COUNT: usize = 4;
const MARK: usize = 8;

/// The type of a value, numbered by its type byte.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum ValueKind {
    /// A byte string.
    String = STRING,
    /// A byte string in chunks.
    LargeString = LARGE_STRING,
    /// Fields with values.
    Hash = HASH,
    /// A sequence.
    List = LIST,
    /// Members without order.
    Set = SET,
    /// Members ordered by score.
    SortedSet = SORTED_SET,
    /// Entries ordered by id.
    Stream = STREAM,
    /// A JSON document.
    Json = JSON,
    /// A dictionary for auto-completion.
    Suggestions = SUGGESTIONS,
    /// A type byte which this version does not know.
    Unknown = 0,
}

impl ValueKind {
    /// The name that `TYPE` answers and `SCAN … TYPE` takes.
    pub fn name(self) -> &'static str {
        match self {
            ValueKind::String | ValueKind::LargeString => "string",
            ValueKind::Hash => "hash",
            ValueKind::List => "list",
            ValueKind::Set => "set",
            ValueKind::SortedSet => "zset",
            ValueKind::Stream => "stream",
            ValueKind::Json => "ReJSON-RL",
            ValueKind::Suggestions => "trietype0",
            ValueKind::Unknown => "unknown",
        }
    }

    /// Whether it has elements, as [`Collection`](super::collection) keeps them.
    pub fn is_collection(self) -> bool {
        self.may_be_packed() || matches!(self, ValueKind::List | ValueKind::Suggestions)
    }

    /// Whether a small collection of this kind has its elements in the key's metadata record.
    pub(crate) fn may_be_packed(self) -> bool {
        matches!(self, Self::Hash | Self::Set | Self::SortedSet)
    }

    fn byte(self) -> u8 {
        assert_ne!(self, Self::Unknown, "only known types are written");
        self as u8
    }
}

/// A parsed record. It shares the memory of the bytes it was parsed from if these are `Bytes`, and
/// borrows them if they are a slice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueRecord<B> {
    /// Type of the value.
    pub kind: ValueKind,
    /// [`RAW`], [`TEXT`], the flags of a collection, or 0.
    pub flags: u8,
    /// Milliseconds since the Unix epoch at which the key ceases to exist.
    pub expires_at_ms: Option<u64>,
    payload_at: usize,
    bytes: B,
}

impl<B: AsRef<[u8]>> ValueRecord<B> {
    /// Parses a record.
    pub fn parse(bytes: B) -> Self {
        let (kind, flags, expires_at_ms, payload_at) = parse_header(bytes.as_ref());
        ValueRecord {
            kind,
            flags,
            expires_at_ms,
            payload_at,
            bytes,
        }
    }

    /// What follows the header; for a string, the string.
    pub fn payload(&self) -> &[u8] {
        &self.bytes.as_ref()[self.payload_at..]
    }

    /// Whether it is a collection whose elements stand in this record.
    pub fn is_packed(&self) -> bool {
        self.kind.is_collection() && self.bytes.as_ref()[0] & PACKED != 0
    }

    /// Bytes of the record.
    pub fn record_len(&self) -> usize {
        self.bytes.as_ref().len()
    }

    /// Whether the key has ceased to exist at `now_ms`.
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|at| at <= now_ms)
    }

    /// The marks of the search indexes that leave this key out.
    pub fn skip_marks(&self) -> impl Iterator<Item = u64> {
        let start = HEADER + self.expires_at_ms.map_or(0, |_| EXPIRY) + MARK_COUNT;
        let marks = self.bytes.as_ref().get(start..self.payload_at);
        let (marks, _) = marks.unwrap_or_default().as_chunks::<MARK>();
        marks.iter().copied().map(u64::from_be_bytes)
    }

    /// The same record with other skip marks. Its type must be known.
    pub fn with_skip_marks(&self, marks: &[u64]) -> Bytes {
        let mut list = (marks.len() as u32).to_be_bytes().to_vec();
        list.extend(marks.iter().flat_map(|it| it.to_be_bytes()));
        let (kind, parts) = (self.bytes.as_ref()[0], [&list[..], self.payload()]);
        encode(kind, self.flags | SKIPPED, self.expires_at_ms, &parts)
    }

    /// The same record with another expiry, and without skip marks.
    pub fn with_expiry(&self, expires_at_ms: Option<u64>) -> Bytes {
        let kind = self.bytes.as_ref().first().copied().unwrap_or(STRING);
        encode(kind, self.flags, expires_at_ms, &[self.payload()])
    }
}

impl ValueRecord<Bytes> {
    /// The record as a write of the same value would leave it.
    pub fn without_skip_marks(self) -> Bytes {
        if self.skip_marks().next().is_some() {
            return self.with_expiry(self.expires_at_ms);
        }
        self.bytes
    }

    /// As [`payload`](Self::payload), in the same memory.
    pub fn into_payload(self) -> Bytes {
        self.bytes.slice(self.payload_at..)
    }
}

fn parse_header(bytes: &[u8]) -> (ValueKind, u8, Option<u64>, usize) {
    let unknown = (ValueKind::Unknown, 0, None, bytes.len());
    let [kind, flags, rest @ ..] = bytes else {
        return unknown;
    };
    let (expiry, mut payload_at) = if flags & EXPIRES == 0 {
        (None, HEADER)
    } else {
        match rest.first_chunk::<EXPIRY>() {
            Some(at) => (Some(u64::from_be_bytes(*at)), HEADER + EXPIRY),
            None => return unknown,
        }
    };
    if flags & SKIPPED != 0 {
        let Some(count) = bytes[payload_at..].first_chunk::<MARK_COUNT>() else {
            return unknown;
        };
        payload_at += MARK_COUNT + MARK * u32::from_be_bytes(*count) as usize;
        if payload_at > bytes.len() {
            return unknown;
        }
    }
    let kind = match *kind {
        STRING => ValueKind::String,
        LARGE_STRING => ValueKind::LargeString,
        HASH | PACKED_HASH => ValueKind::Hash,
        LIST => ValueKind::List,
        SET | PACKED_SET => ValueKind::Set,
        SORTED_SET | PACKED_SORTED_SET => ValueKind::SortedSet,
        STREAM => ValueKind::Stream,
        JSON => ValueKind::Json,
        SUGGESTIONS => ValueKind::Suggestions,
        _ => ValueKind::Unknown,
    };
    (kind, flags & !(EXPIRES | SKIPPED), expiry, payload_at)
}

/// A string record: the concatenation of `parts`, in one allocation of exactly its size.
/// `flags` is [`RAW`], [`TEXT`] or 0.
pub fn string(flags: u8, expires_at_ms: Option<u64>, parts: &[&[u8]]) -> Bytes {
    encode(STRING, flags, expires_at_ms, parts)
}

/// The metadata record of any type, whose payload is the concatenation of `parts`.
pub(crate) fn record(
    kind: ValueKind,
    flags: u8,
    expires_at_ms: Option<u64>,
    parts: &[&[u8]],
) -> Bytes {
    encode(kind.byte(), flags, expires_at_ms, parts)
}

/// The record of a hash, set or sorted set that holds its elements.
pub(crate) fn packed(
    kind: ValueKind,
    flags: u8,
    expires_at_ms: Option<u64>,
    payload: &[&[u8]],
) -> Bytes {
    debug_assert!(kind.may_be_packed(), "{kind:?}");
    encode(kind.byte() | PACKED, flags, expires_at_ms, payload)
}

fn encode(kind: u8, flags: u8, expires_at_ms: Option<u64>, parts: &[&[u8]]) -> Bytes {
    let payload: usize = parts.iter().map(|part| part.len()).sum();
    let expiry = if expires_at_ms.is_some() { EXPIRY } else { 0 };
    let mut out = Vec::with_capacity(HEADER + expiry + payload);
    out.push(kind);
    match expires_at_ms {
        Some(at) => {
            out.push(flags | EXPIRES);
            out.extend_from_slice(&at.to_be_bytes());
        }
        None => out.push(flags & !EXPIRES),
    }
    for part in parts {
        out.extend_from_slice(part);
    }
    out.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn layout_is_as_documented() {
        assert_eq!(&string(0, None, &[b"a", b"b"])[..], b"\x01\0ab");
        assert_eq!(
            &string(RAW, Some(258), &[b"x"])[..],
            b"\x01\x03\0\0\0\0\0\0\x01\x02x"
        );
        let set = packed(ValueKind::Set, 0, None, &[b"\0\x01", b"\x01a"]);
        assert_eq!(&set[..], b"\x14\0\0\x01\x01a");
        assert!(ValueRecord::parse(set).is_packed());
    }

    #[test]
    fn unknown_types_and_damaged_records_have_no_payload_to_misread() {
        for bytes in [&b""[..], b"\x01", b"\x01\x01\0\0", b"\x09\0abc"] {
            assert_eq!(
                ValueRecord::parse(bytes).kind,
                ValueKind::Unknown,
                "{bytes:02x?}"
            );
        }
    }

    #[test]
    fn expiry_is_the_first_moment_of_absence() {
        let record = string(0, Some(100), &[]);
        let value = ValueRecord::parse(&record);
        assert_eq!(
            [99, 100, 101].map(|now| value.is_expired(now)),
            [false, true, true]
        );
        assert!(!ValueRecord::parse(&value.with_expiry(None)).is_expired(u64::MAX));
    }

    proptest! {
        #[test]
        fn skip_marks_round_trip(expiry: Option<u64>, marks: Vec<u64>, payload: Vec<u8>) {
            let plain = record(ValueKind::Json, 0, expiry, &[&payload]);
            prop_assert_eq!(ValueRecord::parse(&plain).skip_marks().count(), 0);
            let record = ValueRecord::parse(&plain).with_skip_marks(&marks);
            let value = ValueRecord::parse(&record);
            prop_assert_eq!(Vec::from_iter(value.skip_marks()), marks);
            prop_assert_eq!(value.with_expiry(value.expires_at_ms), plain);
            let cut = &record[..record.len() - payload.len() - 1];
            prop_assert_eq!(ValueRecord::parse(cut).kind, ValueKind::Unknown);
        }

        #[test]
        fn records_round_trip(raw: bool, expiry: Option<u64>, other: Option<u64>, payload: Vec<u8>) {
            let flags = if raw { RAW } else { 0 };
            let record = string(flags, expiry, &[&payload]);
            let value = ValueRecord::parse(&record);
            prop_assert_eq!(value.kind, ValueKind::String);
            prop_assert_eq!(value.flags, flags);
            prop_assert_eq!(value.expires_at_ms, expiry);
            prop_assert_eq!(value.payload(), &payload[..]);
            prop_assert_eq!(value.with_expiry(other), string(flags, other, &[&payload]));
        }
    }
}
