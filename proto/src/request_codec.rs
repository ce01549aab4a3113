//! The encoding of requests and responses in a frame of a link between stores (`net/src/frame.rs`).
//!
//! ```text
//! request  = token | range | version | term | kind:u8 | (mark:u64) | (request_stream:u64) | (id) | length | bytes
//! response = token | kind:u8 | length | bytes
//! ```
//!
//! Integers are LEB128 varints. Kinds of requests: 0 command, 1 read-only command (both begin with the evaluator's
//! byte), 2 admin, 3 heartbeat, 4 Pub/Sub, 5 transaction, 6 named write (as a command), 7 question about a named write
//! (its term), 8 transaction for a sequencer, 9 reads of several ranges, 10 eviction report,
//! 11 question for read indexes. Kinds 6 and 7 have the write's id before the length. Kinds of responses: 0 reply, 1 `Error` in protobuf. A traced request has 64
//! added to its kind, followed by its mark, little-endian. Traced requests are sent only to stores that have said that
//! they understand them. A request in a request stream has 32 added, followed by its tag, little-endian.
//!
//! Most of the traffic between stores is requests and responses. In this encoding, writing one appends a few bytes, and
//! reading one takes a slice of the frame.

use crate::types::*;
use crate::write_outcome::WriteId;
use crate::{internal as pb, varint};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;

const COMMAND: u8 = 0;
const READ: u8 = 1;
const ADMIN: u8 = 2;
const HEARTBEAT: u8 = 3;
const PUBSUB: u8 = 4;
const TXN: u8 = 5;
const WRITE: u8 = 6;
const OUTCOME: u8 = 7;
const SEQUENCER: u8 = 8;
const READS: u8 = 9;
const EVICTION: u8 = 10;
const READ_INDEX: u8 = 11;
static NOTHING: Bytes = Bytes::new();
/// Added to the kind of a traced request.
const TRACED: u8 = 64;
/// Added to the kind of a request in a request stream.
const IN_REQUEST_STREAM: u8 = 32;
const REPLY: u8 = 0;
const ERROR: u8 = 1;

/// These calls share the kind [`PUBSUB`], because older versions expect that. Their payloads begin with these bytes.
const METADATA: u8 = 0xC0;
const QUARANTINE: u8 = 0xC7;
const WRITE_DELAYS: u8 = 0xC8;

/// The frame's bytes were not written by [`put_call`] or [`put_response`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed frame: {0}")]
pub struct MalformedMessage(pub &'static str);

/// Appends a call. Its response will carry the same `token`.
pub fn put_call(out: &mut BytesMut, token: u64, call: &PeerCall) {
    varint::put(out, token);
    let tagged = |tag: u8, bytes: &[u8]| [&[tag], bytes].concat();
    match call {
        PeerCall::Range(request) => put_request(out, request),
        PeerCall::Heartbeat(bytes) => put_message(out, PLACEMENT_RANGE, HEARTBEAT, bytes),
        PeerCall::PubSub(bytes) => put_message(out, RangeId(0), PUBSUB, bytes),
        PeerCall::Metadata(bytes) => put_message(out, RangeId(0), PUBSUB, &tagged(METADATA, bytes)),
        PeerCall::Quarantine(bytes) => {
            put_message(out, RangeId(0), PUBSUB, &tagged(QUARANTINE, bytes))
        }
        PeerCall::WriteDelays(bytes) => {
            put_message(out, RangeId(0), PUBSUB, &tagged(WRITE_DELAYS, bytes))
        }
        PeerCall::Ping => put_message(out, PLACEMENT_RANGE, HEARTBEAT, &[]),
        PeerCall::Sequencer(bytes) => put_message(out, RangeId(0), SEQUENCER, bytes),
        PeerCall::Eviction(bytes) => put_message(out, RangeId(0), EVICTION, bytes),
        PeerCall::Reads(bytes) => put_message(out, RangeId(0), READS, bytes),
        PeerCall::ReadIndex(bytes) => put_message(out, RangeId(0), READ_INDEX, bytes),
    }
}

/// Appends a call that is not for a range. Its bytes begin as those of a request, which older versions expect.
fn put_message(out: &mut BytesMut, range: RangeId, kind: u8, bytes: &[u8]) {
    varint::put(out, range.0);
    out.extend_from_slice(&[0, 0, kind]);
    varint::put(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn put_request(out: &mut BytesMut, request: &Request) {
    varint::put(out, request.range.0);
    varint::put(out, request.version);
    varint::put(out, request.term);
    let (kind, evaluator, body) = match &request.body {
        RequestBody::Write {
            evaluator, command, ..
        } => (WRITE, Some(evaluator.0), command),
        RequestBody::Outcome { .. } => (OUTCOME, None, &NOTHING),
        RequestBody::Command {
            evaluator,
            read_only,
            command,
        } => (
            if *read_only { READ } else { COMMAND },
            Some(evaluator.0),
            command,
        ),
        RequestBody::Admin(bytes) => (ADMIN, None, bytes),
        RequestBody::Txn(bytes) => (TXN, None, bytes),
    };
    let is_traced = request.mark.is_some();
    let is_in_stream = request.request_stream != RequestStreamTag::NONE;
    out.put_u8(kind + TRACED * u8::from(is_traced) + IN_REQUEST_STREAM * u8::from(is_in_stream));
    if is_traced {
        out.put_u64_le(request.mark.0);
    }
    if is_in_stream {
        out.put_u64_le(request.request_stream.0);
    }
    match &request.body {
        RequestBody::Write { id, .. } => id.put(out),
        RequestBody::Outcome { id, term } => {
            id.put(out);
            varint::put(out, varint::size(*term) as u64);
            return varint::put(out, *term);
        }
        RequestBody::Command { .. } | RequestBody::Admin(_) | RequestBody::Txn(_) => {}
    }
    varint::put(out, (body.len() + usize::from(evaluator.is_some())) as u64);
    if let Some(evaluator) = evaluator {
        out.put_u8(evaluator);
    }
    out.extend_from_slice(body);
}

/// Removes the next call and its token from the front of `from`. The call shares the memory of `from`.
pub fn get_call(from: &mut Bytes) -> Result<(u64, PeerCall), MalformedMessage> {
    let token = get_varint(from)?;
    let range = RangeId(get_varint(from)?);
    let version = get_varint(from)?;
    let term = get_varint(from)?;
    let kind = get_byte(from)?;
    let mut number_if = |flag: u8| match kind & flag {
        0 => Ok(0),
        _ => from
            .try_get_u64_le()
            .map_err(|_| MalformedMessage("ends early")),
    };
    let mark = TraceMark(number_if(TRACED)?);
    let request_stream = RequestStreamTag(number_if(IN_REQUEST_STREAM)?);
    let kind = kind & !(TRACED | IN_REQUEST_STREAM);
    let id = match kind {
        WRITE | OUTCOME => WriteId::take(from).ok_or(MalformedMessage("id of a write"))?,
        _ => WriteId { boot: 0, number: 0 },
    };
    let mut bytes = get_bytes(from)?;
    let body = match kind {
        COMMAND | READ => RequestBody::Command {
            evaluator: EvaluatorId(get_byte(&mut bytes)?),
            read_only: kind == READ,
            command: bytes,
        },
        ADMIN => RequestBody::Admin(bytes),
        HEARTBEAT if bytes.is_empty() => return Ok((token, PeerCall::Ping)),
        HEARTBEAT => return Ok((token, PeerCall::Heartbeat(bytes))),
        PUBSUB => {
            let call = match bytes.first() {
                Some(&METADATA) => PeerCall::Metadata(bytes.slice(1..)),
                Some(&QUARANTINE) => PeerCall::Quarantine(bytes.slice(1..)),
                Some(&WRITE_DELAYS) => PeerCall::WriteDelays(bytes.slice(1..)),
                _ => PeerCall::PubSub(bytes),
            };
            return Ok((token, call));
        }
        SEQUENCER => return Ok((token, PeerCall::Sequencer(bytes))),
        EVICTION => return Ok((token, PeerCall::Eviction(bytes))),
        READS => return Ok((token, PeerCall::Reads(bytes))),
        READ_INDEX => return Ok((token, PeerCall::ReadIndex(bytes))),
        TXN => RequestBody::Txn(bytes),
        WRITE => RequestBody::Write {
            id,
            evaluator: EvaluatorId(get_byte(&mut bytes)?),
            command: bytes,
        },
        OUTCOME => RequestBody::Outcome {
            id,
            term: get_varint(&mut bytes)?,
        },
        _ => return Err(MalformedMessage("unknown kind of request")),
    };
    let request = Request {
        range,
        version,
        term,
        mark,
        request_stream,
        body,
    };
    Ok((token, PeerCall::Range(request)))
}

/// Appends a response.
pub fn put_response(out: &mut BytesMut, token: u64, response: &Response) {
    match response {
        Ok(reply) => {
            put_reply_head(out, token, reply.len());
            out.extend_from_slice(reply);
        }
        Err(error) => {
            let error = pb::Error::from(error);
            varint::put(out, token);
            out.put_u8(ERROR);
            varint::put(out, error.encoded_len() as u64);
            error.encode(out).expect("a buffer grows");
        }
    }
}

/// The most bytes that [`put_reply_head`] appends.
pub const REPLY_HEAD_BYTES_MAX: usize = 21;

/// Appends the part of a response that precedes a reply of `length` bytes.
pub fn put_reply_head(out: &mut BytesMut, token: u64, length: usize) {
    varint::put(out, token);
    out.put_u8(REPLY);
    varint::put(out, length as u64);
}

/// Removes what [`put_reply_head`] has appended, and returns the token and the length. `None` if `from` begins with
/// anything else.
pub fn get_reply_head(from: &mut Bytes) -> Option<(u64, u64)> {
    let token = get_varint(from).ok()?;
    get_byte(from).ok().filter(|kind| *kind == REPLY)?;
    Some((token, get_varint(from).ok()?))
}

/// Removes the next response and its token from the front of `from`. An unknown kind of error becomes `OutcomeUnknown`.
pub fn get_response(from: &mut Bytes) -> Result<(u64, Response), MalformedMessage> {
    let token = get_varint(from)?;
    let kind = get_byte(from)?;
    let bytes = get_bytes(from)?;
    let response = match kind {
        REPLY => Ok(bytes),
        ERROR => Err(pb::Error::decode(bytes)
            .map_err(|_| MalformedMessage("error"))?
            .into()),
        _ => return Err(MalformedMessage("unknown kind of response")),
    };
    Ok((token, response))
}

fn get_varint(from: &mut Bytes) -> Result<u64, MalformedMessage> {
    varint::take(from).map_err(|error| MalformedMessage(error.text()))
}

fn get_byte(from: &mut Bytes) -> Result<u8, MalformedMessage> {
    from.try_get_u8()
        .map_err(|_| MalformedMessage("ends early"))
}

fn get_bytes(from: &mut Bytes) -> Result<Bytes, MalformedMessage> {
    let length = get_varint(from)?;
    if length > from.len() as u64 {
        return Err(MalformedMessage("longer than what is left"));
    }
    Ok(from.split_to(length as usize))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls() -> Vec<PeerCall> {
        let bodies = [
            RequestBody::Command {
                evaluator: EvaluatorId(200),
                read_only: false,
                command: Bytes::from(vec![b'c'; 300]),
            },
            RequestBody::Command {
                evaluator: EvaluatorId::PLACEMENT,
                read_only: true,
                command: Bytes::new(),
            },
            RequestBody::Admin(Bytes::from_static(b"a")),
            RequestBody::Txn(Bytes::from_static(b"t")),
            RequestBody::Write {
                id: WriteId {
                    boot: u64::MAX,
                    number: 300,
                },
                evaluator: EvaluatorId::REDIS,
                command: Bytes::from_static(b"w"),
            },
            RequestBody::Outcome {
                id: WriteId { boot: 7, number: 0 },
                term: 300,
            },
        ];
        let messages = [
            PeerCall::Heartbeat(Bytes::from_static(b"h")),
            PeerCall::Sequencer(Bytes::from_static(b"t")),
            PeerCall::Reads(Bytes::from_static(b"r")),
            PeerCall::ReadIndex(Bytes::from_static(b"i")),
            PeerCall::PubSub(Bytes::from_static(b"p")),
            PeerCall::Metadata(Bytes::from_static(b"m")),
            PeerCall::Quarantine(Bytes::new()),
            PeerCall::Eviction(Bytes::from_static(b"e")),
            PeerCall::WriteDelays(Bytes::from_static(b"w")),
            PeerCall::Ping,
        ];
        let request = |(n, body)| Request {
            range: RangeId(u64::MAX - n as u64),
            version: 127 + n as u64,
            term: n as u64,
            mark: TraceMark(n as u64 % 2 * u64::MAX),
            request_stream: RequestStreamTag::NONE,
            body,
        };
        let requests = bodies.into_iter().enumerate().map(request);
        requests.map(PeerCall::Range).chain(messages).collect()
    }

    #[test]
    fn calls_round_trip() {
        let mut out = BytesMut::new();
        for (token, call) in calls().iter().enumerate() {
            put_call(&mut out, token as u64 * 1_000_000, call);
        }
        let mut bytes = out.freeze();
        for (token, call) in calls().iter().enumerate() {
            let (found_token, found) = get_call(&mut bytes).unwrap();
            assert_eq!(found_token, token as u64 * 1_000_000);
            assert_eq!(format!("{found:?}"), format!("{call:?}"));
        }
        assert!(bytes.is_empty());
    }

    /// Older versions read a range, a version and a term first, whatever the kind.
    #[test]
    fn messages_begin_as_requests_do() {
        for (call, expected) in [
            (
                PeerCall::Heartbeat(Bytes::from_static(b"h")),
                b"\x07\x01\0\0\x03\x01h",
            ),
            (
                PeerCall::PubSub(Bytes::from_static(b"p")),
                b"\x07\0\0\0\x04\x01p",
            ),
        ] {
            let mut out = BytesMut::new();
            put_call(&mut out, 7, &call);
            assert_eq!(&out[..], expected, "{call:?}");
        }
    }

    #[test]
    fn responses_round_trip() {
        let responses = [
            Ok(Bytes::from_static(b"+OK\r\n")),
            Ok(Bytes::new()),
            Err(RequestError::NotLeader {
                range: RangeId(7),
                leader: Some(LeaderHint {
                    store: StoreId(2),
                    term: 9,
                }),
            }),
            Err(RequestError::EpochNotMatch {
                current: Vec::new(),
            }),
            Err(RequestError::OutcomeUnknown("who knows".into())),
        ];
        let mut out = BytesMut::new();
        for response in &responses {
            put_response(&mut out, u64::MAX, response);
        }
        let mut bytes = out.freeze();
        for response in responses {
            assert_eq!(get_response(&mut bytes), Ok((u64::MAX, response)));
        }
        assert!(bytes.is_empty());
    }

    #[test]
    fn what_is_cut_short_or_senseless_is_refused() {
        for call in calls() {
            let mut out = BytesMut::new();
            put_call(&mut out, 300, &call);
            let whole = out.freeze();
            for length in 0..whole.len() {
                assert!(get_call(&mut whole.slice(..length)).is_err(), "{length}");
            }
        }
        let mut unknown = Bytes::from_static(&[1, 1, 1, 1, 19, 0]);
        assert_eq!(
            get_call(&mut unknown).unwrap_err(),
            MalformedMessage("unknown kind of request")
        );
        let mut large = Bytes::from_static(&[0xff; 11]);
        assert!(get_response(&mut large).is_err());
        let mut large =
            Bytes::from_static(&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2]);
        assert_eq!(
            get_response(&mut large),
            Err(MalformedMessage("number too large"))
        );
    }
}
