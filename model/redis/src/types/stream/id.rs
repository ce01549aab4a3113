//! The ids of stream entries, as numbers, as text and as bytes.

use crate::error::CommandError;
use crate::reply::ReplyWriter;
use bytes::Bytes;
use std::fmt;
use std::ops::RangeInclusive;

/// The id of an entry. Ids order by time, then by sequence number.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct StreamId {
    /// Milliseconds since the Unix epoch, if the server chose it.
    pub ms: u64,
    /// Tells entries of the same millisecond apart.
    pub seq: u64,
}

/// Bytes of an encoded id.
pub(super) const ID_BYTES: usize = 16;

const INVALID: CommandError =
    CommandError::Of("ERR Invalid stream ID specified as stream command argument");

impl StreamId {
    /// Before the ids of all entries.
    pub const ZERO: StreamId = StreamId { ms: 0, seq: 0 };
    /// The last id that an entry can have.
    pub const MAX: StreamId = StreamId {
        ms: u64::MAX,
        seq: u64::MAX,
    };

    /// All ids.
    pub const ALL: RangeInclusive<StreamId> = StreamId::ZERO..=StreamId::MAX;

    /// The id after this one; `None` after the last.
    pub fn next(self) -> Option<StreamId> {
        self.to_number().checked_add(1).map(StreamId::of_number)
    }

    /// The id before this one; `None` before the first.
    pub fn previous(self) -> Option<StreamId> {
        self.to_number().checked_sub(1).map(StreamId::of_number)
    }

    fn to_number(self) -> u128 {
        (u128::from(self.ms) << 64) | u128::from(self.seq)
    }

    fn of_number(number: u128) -> StreamId {
        let (ms, seq) = ((number >> 64) as u64, number as u64);
        StreamId { ms, seq }
    }

    /// Bytes that sort as ids do.
    pub fn to_bytes(self) -> [u8; ID_BYTES] {
        self.to_number().to_be_bytes()
    }

    /// The id of these [bytes](Self::to_bytes).
    pub fn of_bytes(bytes: [u8; ID_BYTES]) -> StreamId {
        StreamId::of_number(u128::from_be_bytes(bytes))
    }

    /// The id at the end of a record's key; `None` if the key is shorter.
    pub fn at_end(key: &[u8]) -> Option<StreamId> {
        key.last_chunk().map(|bytes| StreamId::of_bytes(*bytes))
    }

    /// Reads `ms-seq`, or `ms` alone, which means the sequence number `missing`.
    pub fn parse(text: &[u8], missing: u64) -> Result<StreamId, CommandError> {
        parse_parts(text, missing).ok_or(INVALID)
    }

    /// Reads the ids that a command names one by one.
    pub fn parse_all(texts: &[Bytes]) -> Result<Vec<StreamId>, CommandError> {
        texts.iter().map(|text| StreamId::parse(text, 0)).collect()
    }

    /// As [`parse`](Self::parse), and `-` for the first id and `+` for the last one.
    pub fn parse_bound(text: &[u8], missing: u64) -> Result<StreamId, CommandError> {
        match text {
            b"-" => Ok(StreamId::ZERO),
            b"+" => Ok(StreamId::MAX),
            _ => StreamId::parse(text, missing),
        }
    }

    /// The first id of an interval. A `(` before the typed id excludes it.
    pub fn parse_start(text: &[u8]) -> Result<StreamId, CommandError> {
        match text.strip_prefix(b"(") {
            None => StreamId::parse_bound(text, 0),
            Some(text) => StreamId::parse(text, 0)?
                .next()
                .ok_or(CommandError::Of("ERR invalid start ID for the interval")),
        }
    }

    /// The last id of an interval. A `(` before the typed id excludes it.
    pub fn parse_end(text: &[u8]) -> Result<StreamId, CommandError> {
        match text.strip_prefix(b"(") {
            None => StreamId::parse_bound(text, u64::MAX),
            Some(text) => StreamId::parse(text, u64::MAX)?
                .previous()
                .ok_or(CommandError::Of("ERR invalid end ID for the interval")),
        }
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}

impl ReplyWriter {
    /// The id of an entry, as a bulk string.
    pub(super) fn id(&mut self, id: StreamId) -> &mut Self {
        self.bulk(id.to_string().as_bytes())
    }
}

/// The id that an `XADD` asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum XaddId {
    /// `*`: the server chooses.
    Any,
    /// `ms-*`: the server chooses the sequence number.
    At(u64),
    Exactly(StreamId),
}

impl XaddId {
    pub fn parse(text: &[u8]) -> Result<XaddId, CommandError> {
        if text == b"*" {
            return Ok(XaddId::Any);
        }
        if let Some(ms) = text.strip_suffix(b"-*") {
            return number(ms).map(XaddId::At).ok_or(INVALID);
        }
        StreamId::parse(text, 0).map(XaddId::Exactly)
    }
}

fn parse_parts(text: &[u8], missing: u64) -> Option<StreamId> {
    let Some(dash) = text.iter().position(|byte| *byte == b'-') else {
        let ms = number(text)?;
        return Some(StreamId { ms, seq: missing });
    };
    let (ms, seq) = (number(&text[..dash])?, number(&text[dash + 1..])?);
    Some(StreamId { ms, seq })
}

/// An unsigned number. As in Redis, a plus sign and zeros may precede it.
fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_read_as_redis_does() {
        let id = |ms, seq| Some(StreamId { ms, seq });
        for (text, expected) in [
            ("5", id(5, 9)),
            ("5-3", id(5, 3)),
            ("007-01", id(7, 1)),
            ("+7", id(7, 9)),
            (
                "18446744073709551615-18446744073709551615",
                Some(StreamId::MAX),
            ),
            ("18446744073709551616", None),
            ("5-", None),
            ("-5", None),
            ("5-3-1", None),
            ("5-*", None),
            ("-", None),
            ("+", None),
            ("", None),
            ("x", None),
        ] {
            assert_eq!(
                StreamId::parse(text.as_bytes(), 9).ok(),
                expected,
                "{text:?}"
            );
        }
        assert_eq!(XaddId::parse(b"5-*").ok(), Some(XaddId::At(5)));
        assert!(XaddId::parse(b"5-1-*").is_err() && XaddId::parse(b"*-5").is_err());
    }

    #[test]
    fn bounds_may_exclude_their_id() {
        let parse = |text: &[u8]| {
            (
                StreamId::parse_start(text).ok(),
                StreamId::parse_end(text).ok(),
            )
        };
        let id = |ms, seq| Some(StreamId { ms, seq });
        assert_eq!(parse(b"5"), (id(5, 0), id(5, u64::MAX)));
        assert_eq!(parse(b"(5-1"), (id(5, 2), id(5, 0)));
        assert_eq!(parse(b"(5-0"), (id(5, 1), id(4, u64::MAX)));
        assert_eq!(parse(b"(0-0"), (id(0, 1), None));
        assert_eq!(parse(b"(-"), (None, None));
        assert_eq!(
            StreamId::parse_start(b"(18446744073709551615-18446744073709551615").ok(),
            None
        );
    }

    #[test]
    fn bytes_sort_as_ids_do() {
        let ids = [
            (0, 0),
            (0, 1),
            (0, u64::MAX),
            (1, 0),
            (256, 3),
            (u64::MAX, 7),
        ];
        let ids = ids.map(|(ms, seq)| StreamId { ms, seq });
        for pair in ids.windows(2) {
            assert!(pair[0] < pair[1] && pair[0].to_bytes() < pair[1].to_bytes());
            assert_eq!(StreamId::of_bytes(pair[1].to_bytes()), pair[1]);
            assert_eq!(pair[0].next().unwrap().previous(), Some(pair[0]));
        }
    }
}
