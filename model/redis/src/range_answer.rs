//! What a range answers to the router: a status beside the reply.
//!
//! | status | travels as |
//! |---|---|
//! | done | the reply itself, which the router forwards without a copy |
//! | done, with messages | `1`, the [messages], the reply |
//! | needs other ranges | one of two fixed errors |
//! | large string | `0`, see [`download`] |
//!
//! No RESP reply begins with the bytes 0 or 1. A script can return any error, so a reply that would be read as "needs other
//! ranges" travels with an empty list of messages. The bytes 2 and 3 begin the replies to garbage collection and to eviction, which never
//! reach a router.
//!
//! Invariant: no reply is ever decoded as another status. Only [`RangeAnswer::decode`] reads a status from bytes.
//!
//! The router also sends commands of its own choice, such as `TYPE` before an `LMOVE` across ranges, and tries blocking commands
//! again. [`ReplyCategory::of`] decodes the replies to those. No script and no user's value can shape them.

use crate::internal::download;
use crate::reply;
use crate::script::messages::{self, ScriptMessage};
use bytes::Bytes;

/// A range's answer to the router: a reply with its status.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RangeAnswer {
    /// The command was evaluated, and this is its reply.
    Done(Bytes),
    /// As `Done`. The router passes the messages on.
    WithMessages(Vec<ScriptMessage>, Bytes),
    /// The command uses a key outside the range, and has had no effect.
    NeedsOtherRanges,
    /// The string of a `GET` is fetched in chunks.
    Large(download::DownloadReply),
}

/// The reply of [`CommandError::OutsideRange`](crate::error::CommandError).
pub(crate) const NEEDS_OTHER_RANGES: &str =
    "-ERR a key of this command lies outside the range it was sent to\r\n";

/// The same for a `SORT`. Gateways of release 0.2 expect these bytes.
const SORT_NEEDS_OTHER_RANGES: &[u8] = b"-CROSSSLOT a pattern of SORT names keys in other ranges, which can't be stored, \
                                         nor be part of a transaction; use a {hash tag} in key and pattern\r\n";

impl RangeAnswer {
    /// Reads what a range has sent. Malformed bytes become an error reply.
    #[inline]
    pub fn decode(encoded: Bytes) -> RangeAnswer {
        match encoded.first() {
            Some(&download::TAG | &messages::TAG | b'-') => RangeAnswer::decode_rare(encoded),
            _ => RangeAnswer::Done(encoded),
        }
    }

    #[cold]
    fn decode_rare(encoded: Bytes) -> RangeAnswer {
        if reads_as_other_ranges(&encoded) {
            return RangeAnswer::NeedsOtherRanges;
        }
        if let Some(large) = download::parse(&encoded) {
            return RangeAnswer::Large(large);
        }
        match messages::unwrap(encoded) {
            Some((messages, reply)) if messages.is_empty() => RangeAnswer::Done(reply),
            Some((messages, reply)) => RangeAnswer::WithMessages(messages, reply),
            None => RangeAnswer::Done(unreadable()),
        }
    }

    /// The messages and the reply, for a caller that expects the command to be done. Another status becomes an error reply.
    pub fn into_reply(self) -> (Vec<ScriptMessage>, Bytes) {
        match self {
            RangeAnswer::Done(reply) => (Vec::new(), reply),
            RangeAnswer::WithMessages(messages, reply) => (messages, reply),
            RangeAnswer::NeedsOtherRanges => (Vec::new(), needs_other_ranges(false)),
            RangeAnswer::Large(_) => (Vec::new(), unreadable()),
        }
    }
}

/// The class of a command's reply, as far as the router acts on it. Not for the replies of scripts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplyCategory {
    /// A null of either protocol: there was nothing.
    Nothing,
    /// A key holds another type.
    WrongType,
    /// A stream or its consumer group does not exist.
    NoGroup,
    /// Any other error.
    Failed,
    /// Any other reply.
    Value,
}

impl ReplyCategory {
    /// Decodes a reply in RESP.
    pub fn of(reply: &[u8]) -> ReplyCategory {
        match reply {
            b"*-1\r\n" | b"$-1\r\n" | b"_\r\n" => ReplyCategory::Nothing,
            [b'-', error @ ..] => match error.split(|byte| *byte == b' ').next() {
                Some(b"WRONGTYPE") => ReplyCategory::WrongType,
                Some(b"NOGROUP") => ReplyCategory::NoGroup,
                _ => ReplyCategory::Failed,
            },
            _ => ReplyCategory::Value,
        }
    }
}

/// Encodes a reply with messages, each of which is [encoded](ScriptMessage::encode).
pub(crate) fn done(messages: &[Bytes], reply: Bytes) -> Bytes {
    if messages.is_empty() && !reads_as_other_ranges(&reply) {
        return reply;
    }
    messages::wrap_encoded(messages, &reply)
}

pub(crate) fn needs_other_ranges(is_sort: bool) -> Bytes {
    Bytes::from_static(if is_sort {
        SORT_NEEDS_OTHER_RANGES
    } else {
        NEEDS_OTHER_RANGES.as_bytes()
    })
}

fn reads_as_other_ranges(encoded: &[u8]) -> bool {
    encoded.first() == Some(&b'-')
        && (encoded == NEEDS_OTHER_RANGES.as_bytes() || encoded == SORT_NEEDS_OTHER_RANGES)
}

fn unreadable() -> Bytes {
    reply::error("ERR a range answered with a reply that can't be read")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::CommandError;

    #[test]
    fn no_reply_is_taken_for_a_status() {
        let outside = CommandError::OutsideRange.to_reply();
        assert_eq!(
            RangeAnswer::decode(outside.clone()),
            RangeAnswer::NeedsOtherRanges
        );
        for reply in [
            outside,
            SORT_NEEDS_OTHER_RANGES.into(),
            reply::ok(),
            reply::error("ERR x"),
        ] {
            assert_eq!(
                RangeAnswer::decode(done(&[], reply.clone())),
                RangeAnswer::Done(reply.clone())
            );
            let with = done(&[ScriptMessage::Turn.encode()], reply.clone());
            assert_eq!(
                RangeAnswer::decode(with),
                RangeAnswer::WithMessages(vec![ScriptMessage::Turn], reply)
            );
        }
    }
}
