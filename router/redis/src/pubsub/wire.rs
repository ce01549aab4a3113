//! Requests between frontends about Pub/Sub and scripts, and the messages that subscribers get.
//!
//! ```text
//! ask    = kind:u8 | field*        answer = kind:u8 | field* or u64*
//! field  = length:u32 | bytes
//! ```
//! Integers are little-endian.

use super::events::ListenerAnnouncement;
use super::invalidation_queue::InvalidatedKeys;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::iter::once;

/// A question or a message from one node to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PubSubRequest {
    /// Leaves a message with the node's subscribers, and asks how many got it.
    Publish {
        /// Whether the channel is a shard channel (`SPUBLISH`).
        shard: bool,
        /// Name of the channel.
        channel: Bytes,
        /// Content of the message.
        payload: Bytes,
    },
    /// Asks how many subscribers would get a message.
    Receivers {
        /// Whether the channel is a shard channel.
        shard: bool,
        /// Name of the channel.
        channel: Bytes,
    },
    /// Asks which channels have subscribers.
    Channels {
        /// Whether to list shard channels.
        shard: bool,
        /// A glob pattern; `None` = all.
        pattern: Option<Bytes>,
    },
    /// Asks which patterns have subscribers.
    Patterns,
    /// Asks how many subscribers channels have.
    Subscribers {
        /// Whether they are shard channels.
        shard: bool,
        /// Names of the channels.
        channels: Vec<Bytes>,
    },
    /// Makes a script known. Answered with 1.
    LoadScript(Bytes),
    /// Makes the node forget all scripts. Answered with 1.
    FlushScripts,
    /// Ends the slow scripts, and asks how many there were.
    KillScripts,
    /// Makes the node read the functions again before it uses one. Answered with 1.
    ForgetFunctions,
    /// Asks for so many of the latest entries of `ACL LOG`. Release 0.2.0 refuses it, like the next one.
    AclLog(u64),
    /// Empties `ACL LOG`. Answered with 1.
    ResetAclLog,
    /// Lets clients' commands wait. Answered with 1, by nodes that know this question.
    Pause {
        /// When the pause began.
        now_unix_ms: u64,
        /// When it ends.
        until_unix_ms: u64,
        /// Whether reads wait as well as writes.
        all: bool,
    },
    /// Ends the pause. Answered with 1.
    Unpause,
    /// Says what the sender wants to hear. Answered with 1 if it has heard everything since it last did.
    Greet(ListenerAnnouncement),
    /// Events of keys, as evaluations [note](rangekv_model_redis::events) them. Answered with 1, like those below.
    Events(Bytes),
    /// Lock keys that were written.
    Written(Bytes),
    /// Bounds of a range in which anything may have been written.
    TakenOver(Bytes),
    /// All keys of this database are being removed; `None` = of all databases. Release 0.2.0 refuses a number, and its clients hear of each key.
    Flushed(Option<u8>),
    /// Messages of these channels have not arrived. Each has the seconds since its last lost message.
    Lost(Vec<(super::ChannelSelector, u64)>),
    /// A line for `MONITOR`.
    Command(Bytes),
    /// Closes connections, and asks how many.
    Kill {
        /// The id of the connection that asks. It is left open.
        asker: u64,
        /// The options of `CLIENT KILL`, each with its value.
        filter: Vec<Bytes>,
    },
    /// Ends a connection's blocking command. Answered with 1 if there was one.
    Unblock {
        /// The connection's id.
        client: u64,
        /// The command gets an error; otherwise it ends as if its time were over.
        with_error: bool,
    },
    /// Tells the target of `CLIENT TRACKING … REDIRECT` of changed keys. Answered with 1 if it exists.
    Redirect {
        /// The target's id.
        client: u64,
        /// In order; may be empty. Each is one field: a 0 for all keys, or a 1 and a field for each key.
        changes: Vec<InvalidatedKeys>,
    },
}

/// The answer to a [`PubSubRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PubSubResponse {
    /// Number of subscribers that got a message.
    Count(u64),
    /// Channels or patterns, in ascending order; or entries of `ACL LOG`.
    Names(Vec<Bytes>),
    /// Numbers of subscribers, in the order of the question.
    Counts(Vec<u64>),
}

const PUBLISH: u8 = 0;
const CHANNELS: u8 = 2;
const SUBSCRIBERS: u8 = 4;
const PATTERNS: u8 = 6;
const LOAD_SCRIPT: u8 = 8;
const FLUSH_SCRIPTS: u8 = 10;
const KILL_SCRIPTS: u8 = 12;
const FORGET_FUNCTIONS: u8 = 14;
const PAUSE: u8 = 32;
const UNPAUSE: u8 = 34;
const GREET: u8 = 16;
const EVENTS: u8 = 18;
const WRITTEN: u8 = 20;
const TAKEN_OVER: u8 = 22;
const FLUSHED: u8 = 24;
const COMMAND: u8 = 26;
const RECEIVERS: u8 = 28;
const KILL: u8 = 48;
const UNBLOCK: u8 = 50;
const REDIRECT: u8 = 52;
const LOST: u8 = 54;
const ACL_LOG: u8 = 56;
const RESET_ACL_LOG: u8 = 58;
const COUNT: u8 = 0;
const NAMES: u8 = 1;
const COUNTS: u8 = 2;

impl PubSubRequest {
    /// Encodes the question for another node.
    pub fn encode(&self) -> Bytes {
        // The lowest bit of the kind is a flag.
        let with = |kind: u8, flag: &bool| kind + u8::from(*flag);
        let number = |number: &u64| Bytes::copy_from_slice(&number.to_le_bytes());
        match self {
            Self::Publish {
                shard,
                channel,
                payload,
            } => message(with(PUBLISH, shard), [channel, payload]),
            Self::Receivers { shard, channel } => message(with(RECEIVERS, shard), [channel]),
            Self::Channels { shard, pattern } => message(with(CHANNELS, shard), pattern.iter()),
            Self::Subscribers { shard, channels } => message(with(SUBSCRIBERS, shard), channels),
            Self::Patterns => message(PATTERNS, []),
            Self::LoadScript(text) => message(LOAD_SCRIPT, [text]),
            Self::FlushScripts => message(FLUSH_SCRIPTS, []),
            Self::KillScripts => message(KILL_SCRIPTS, []),
            Self::ForgetFunctions => message(FORGET_FUNCTIONS, []),
            Self::Pause {
                now_unix_ms,
                until_unix_ms,
                all,
            } => message(with(PAUSE, all), &[now_unix_ms, until_unix_ms].map(number)),
            Self::AclLog(count) => message(ACL_LOG, [&number(count)]),
            Self::ResetAclLog => message(RESET_ACL_LOG, []),
            Self::Unpause => message(UNPAUSE, []),
            Self::Greet(greeting) => message(GREET, [&greeting.encode()]),
            Self::Events(notes) => message(EVENTS, [notes]),
            Self::Written(lock_keys) => message(WRITTEN, [lock_keys]),
            Self::TakenOver(bounds) => message(TAKEN_OVER, [bounds]),
            Self::Flushed(db) => message(FLUSHED, &db.map(|it| number(&it.into()))),
            Self::Lost(channels) => {
                let fields = channels.iter().flat_map(|it| {
                    [
                        it.0.name.clone(),
                        number(&it.0.is_prefix.into()),
                        number(&it.1),
                    ]
                });
                message(LOST, &Vec::from_iter(fields))
            }
            Self::Command(line) => message(COMMAND, [line]),
            Self::Kill { asker, filter } => message(KILL, once(&number(asker)).chain(filter)),
            Self::Unblock { client, with_error } => {
                message(with(UNBLOCK, with_error), [&number(client)])
            }
            Self::Redirect { client, changes } => {
                let field = |change: &InvalidatedKeys| {
                    message(change.is_some().into(), change.iter().flatten())
                };
                let fields = once(number(client)).chain(changes.iter().map(field));
                message(REDIRECT, &Vec::from_iter(fields))
            }
        }
    }

    /// The reverse of [`encode`](Self::encode); `None` if the bytes are no question.
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let mut rest = bytes.clone();
        let kind = rest.try_get_u8().ok()?;
        let mut fields = fields(rest)?;
        let shard = kind % 2 == 1;
        let kind = kind - u8::from(shard);
        Some(match (kind, fields.len()) {
            (PUBLISH, 2) => Self::Publish {
                shard,
                payload: fields.pop()?,
                channel: fields.pop()?,
            },
            (RECEIVERS, 1) => Self::Receivers {
                shard,
                channel: fields.pop()?,
            },
            (CHANNELS, 0 | 1) => Self::Channels {
                shard,
                pattern: fields.pop(),
            },
            (SUBSCRIBERS, _) => Self::Subscribers {
                shard,
                channels: fields,
            },
            (PATTERNS, 0) if !shard => Self::Patterns,
            (LOAD_SCRIPT, 1) if !shard => Self::LoadScript(fields.pop()?),
            (FLUSH_SCRIPTS, 0) if !shard => Self::FlushScripts,
            (KILL_SCRIPTS, 0) if !shard => Self::KillScripts,
            (FORGET_FUNCTIONS, 0) if !shard => Self::ForgetFunctions,
            (PAUSE, 2) => Self::Pause {
                until_unix_ms: number(fields.pop()?)?,
                now_unix_ms: number(fields.pop()?)?,
                all: shard,
            },
            (ACL_LOG, 1) if !shard => Self::AclLog(number(fields.pop()?)?),
            (RESET_ACL_LOG, 0) if !shard => Self::ResetAclLog,
            (UNPAUSE, 0) if !shard => Self::Unpause,
            (GREET, 1) if !shard => Self::Greet(ListenerAnnouncement::decode(fields.pop()?)?),
            (EVENTS, 1) if !shard => Self::Events(fields.pop()?),
            (WRITTEN, 1) if !shard => Self::Written(fields.pop()?),
            (TAKEN_OVER, 1) if !shard => Self::TakenOver(fields.pop()?),
            (COMMAND, 1) if !shard => Self::Command(fields.pop()?),
            (FLUSHED, 0) if !shard => Self::Flushed(None),
            (FLUSHED, 1) if !shard => Self::Flushed(Some(number(fields.pop()?)?.try_into().ok()?)),
            (LOST, _) if !shard => {
                let channel = |it: &[Bytes]| {
                    let [name, is_prefix, age] = <[Bytes; 3]>::try_from(it.to_vec()).ok()?;
                    let is_prefix = number(is_prefix)? != 0;
                    Some((super::ChannelSelector { name, is_prefix }, number(age)?))
                };
                Self::Lost(fields.chunks(3).map(channel).collect::<Option<_>>()?)
            }
            (KILL, 3..) if !shard => Self::Kill {
                asker: number(fields.remove(0))?,
                filter: fields,
            },
            (UNBLOCK, 1) => Self::Unblock {
                client: number(fields.pop()?)?,
                with_error: shard,
            },
            (REDIRECT, 1..) if !shard => Self::Redirect {
                client: number(fields.remove(0))?,
                changes: fields.into_iter().map(change).collect::<Option<_>>()?,
            },
            _ => return None,
        })
    }
}

impl PubSubResponse {
    /// Encodes the answer for another node.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            PubSubResponse::Count(count) => {
                out.put_u8(COUNT);
                out.put_u64_le(*count);
            }
            PubSubResponse::Names(names) => return message(NAMES, names),
            PubSubResponse::Counts(counts) => {
                out.put_u8(COUNTS);
                counts.iter().for_each(|count| out.put_u64_le(*count));
            }
        }
        out.freeze()
    }

    /// The reverse of [`encode`](Self::encode); `None` if the bytes are no answer.
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let mut rest = bytes.clone();
        match rest.try_get_u8().ok()? {
            COUNT if rest.len() == 8 => Some(PubSubResponse::Count(rest.get_u64_le())),
            NAMES => Some(PubSubResponse::Names(fields(rest)?)),
            COUNTS if rest.len().is_multiple_of(8) => {
                let counts = (0..rest.len() / 8).map(|_| rest.get_u64_le());
                Some(PubSubResponse::Counts(counts.collect()))
            }
            _ => None,
        }
    }

    /// Adds another node's answer to the same question. Returns false if it does not fit the
    /// question.
    pub fn add(&mut self, other: PubSubResponse) -> bool {
        match (self, other) {
            (PubSubResponse::Count(mine), PubSubResponse::Count(other)) => *mine += other,
            (PubSubResponse::Names(mine), PubSubResponse::Names(other)) => {
                mine.extend(other);
                mine.sort_unstable();
                mine.dedup();
            }
            (PubSubResponse::Counts(mine), PubSubResponse::Counts(other))
                if mine.len() == other.len() =>
            {
                mine.iter_mut().zip(other).for_each(|(mine, n)| *mine += n);
            }
            _ => return false,
        }
        true
    }
}

/// A RESP3 push of bulk strings. In RESP2 its first byte is `*`.
pub fn push(elements: &[&[u8]]) -> Bytes {
    let bytes: usize = elements.iter().map(|e| e.len() + 16).sum();
    let mut out = BytesMut::with_capacity(16 + bytes);
    header(&mut out, b'>', elements.len());
    for element in elements {
        bulk(&mut out, element);
    }
    out.freeze()
}

/// Appends `$length` and a bulk string.
pub(crate) fn bulk(out: &mut BytesMut, bytes: &[u8]) {
    header(out, b'$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Appends a type byte and a number.
pub(crate) fn header(out: &mut BytesMut, kind: u8, number: usize) {
    out.put_u8(kind);
    out.extend_from_slice(number.to_string().as_bytes());
    out.extend_from_slice(b"\r\n");
}

/// Encodes a kind and its fields, in one allocation.
fn message<'a>(kind: u8, fields: impl IntoIterator<Item = &'a Bytes, IntoIter: Clone>) -> Bytes {
    let fields = fields.into_iter();
    let bytes: usize = fields.clone().map(|field| 4 + field.len()).sum();
    let mut out = BytesMut::with_capacity(1 + bytes);
    out.put_u8(kind);
    for field in fields {
        out.put_u32_le(field.len() as u32);
        out.extend_from_slice(field);
    }
    out.freeze()
}

fn number(field: Bytes) -> Option<u64> {
    Some(u64::from_le_bytes(*field.first_chunk::<8>()?))
}

fn change(mut field: Bytes) -> Option<InvalidatedKeys> {
    match field.try_get_u8().ok()? {
        0 => Some(None),
        _ => fields(field).map(Some),
    }
}

fn fields(mut rest: Bytes) -> Option<Vec<Bytes>> {
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let length = rest.try_get_u32_le().ok()? as usize;
        if length > rest.len() {
            return None;
        }
        fields.push(rest.split_to(length));
    }
    Some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn b(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    #[test]
    fn asks_and_answers_round_trip_and_nothing_cut_short_is_one_of_more_fields() {
        let mut asks = vec![
            PubSubRequest::Patterns,
            PubSubRequest::LoadScript(b("return 1")),
            PubSubRequest::FlushScripts,
            PubSubRequest::KillScripts,
            PubSubRequest::Pause {
                now_unix_ms: 1,
                until_unix_ms: 1 << 40,
                all: true,
            },
            PubSubRequest::Unpause,
            PubSubRequest::AclLog(10),
            PubSubRequest::ResetAclLog,
            PubSubRequest::Greet(ListenerAnnouncement {
                from: rangekv_proto::StoreId(3),
                boot: 1 << 40,
                listens: 3,
            }),
            PubSubRequest::Events(b("x")),
            PubSubRequest::Written(b("")),
            PubSubRequest::TakenOver(b("y")),
            PubSubRequest::Command(b("+")),
            PubSubRequest::Flushed(None),
            PubSubRequest::Flushed(Some(3)),
            PubSubRequest::Lost(vec![(
                crate::pubsub::ChannelSelector {
                    name: b("news"),
                    is_prefix: true,
                },
                2,
            )]),
            PubSubRequest::Kill {
                asker: 1 << 52,
                filter: vec![b("id"), b("7")],
            },
            PubSubRequest::Unblock {
                client: 7,
                with_error: true,
            },
            PubSubRequest::Redirect {
                client: 7,
                changes: vec![Some(vec![b("a"), b("")]), None],
            },
        ];
        for shard in [false, true] {
            asks.extend([
                PubSubRequest::Publish {
                    shard,
                    channel: b(""),
                    payload: b("\r\n\0x"),
                },
                PubSubRequest::Channels {
                    shard,
                    pattern: None,
                },
                PubSubRequest::Channels {
                    shard,
                    pattern: Some(b("a*")),
                },
                PubSubRequest::Receivers {
                    shard,
                    channel: b("a"),
                },
                PubSubRequest::Subscribers {
                    shard,
                    channels: vec![b("a"), b(""), b("a")],
                },
            ]);
        }
        for ask in asks {
            let bytes = ask.encode();
            assert_eq!(PubSubRequest::decode(&bytes), Some(ask.clone()));
            for end in 0..bytes.len() {
                assert_ne!(
                    PubSubRequest::decode(&bytes.slice(..end)),
                    Some(ask.clone())
                );
            }
        }
        for answer in [
            PubSubResponse::Count(u64::MAX),
            PubSubResponse::Names(vec![b("a"), b("")]),
            PubSubResponse::Counts(vec![0, 7]),
        ] {
            let bytes = answer.encode();
            assert_eq!(PubSubResponse::decode(&bytes), Some(answer));
        }
        assert_eq!(PubSubRequest::decode(&b("\u{9}")), None);
        assert_eq!(PubSubResponse::decode(&b("\0\0")), None);
    }

    #[test]
    fn answers_of_several_nodes_add_up() {
        let mut names = PubSubResponse::Names(vec![b("a"), b("c")]);
        assert!(names.add(PubSubResponse::Names(vec![b("b"), b("c")])));
        assert_eq!(names, PubSubResponse::Names(vec![b("a"), b("b"), b("c")]));
        let mut counts = PubSubResponse::Counts(vec![1, 2]);
        assert!(counts.add(PubSubResponse::Counts(vec![3, 4])));
        assert_eq!(counts, PubSubResponse::Counts(vec![4, 6]));
        assert!(!counts.add(PubSubResponse::Counts(vec![1])));
        assert!(!counts.add(PubSubResponse::Count(1)));
    }

    #[test]
    fn a_push_is_resp() {
        assert_eq!(
            &push(&[b"message", b"", b"x"])[..],
            b">3\r\n$7\r\nmessage\r\n$0\r\n\r\n$1\r\nx\r\n"
        );
    }
}
