//! What others hear of a script: the messages that it publishes, and for `MONITOR` the commands that it calls. All this
//! travels with the reply to the router, which passes it on.
//!
//! ```text
//! 1 | number of messages | message × number | reply
//! 0 | length | channel | length | payload        a message of PUBLISH; 1 in the place of 0: of SPUBLISH
//! 2 | length | command                           a called command, in the encoding of `codec`
//! 2 | 11 | 0 | kind | database | count, 8 bytes  a deletion
//! 3 | lack | length | name                       a command, key or channel that the script's user may not use
//! 4                                              a turn of the session
//! 5 | number + 1 | (length | key) × number       the keys that the script has read; 5 | 0: too many to name
//! ```
//!
//! Numbers are varints. No other reply begins with the byte 1. A reply without messages is sent as it is. Commands are
//! only sent to those who [subscribe](crate::events::CALLS) to it, and keys to those who
//! [track](crate::acl::script_rights::ScriptCaller::is_tracking) them. Turns never leave the router.

use crate::acl::{MissingRight, PermissionDenial};
use bytes::{Buf, Bytes};
use rangekv_proto::backup::deletion::Kind;
use rangekv_proto::varint;

/// First byte of a reply with messages.
pub(crate) const TAG: u8 = 1;

/// Kind of a called command.
const CALLED: u8 = 2;
/// Kind of a denial. Only scripts that carry rights have any.
const DENIED: u8 = 3;
/// Kind of a turn.
const TURN: u8 = 4;
/// Kind of the keys that were read.
const READ: u8 = 5;

/// A message from a script to the rest of the system.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScriptMessage {
    /// A message to a channel.
    Published {
        /// `SPUBLISH`.
        is_shard: bool,
        /// Where it is published.
        channel: Bytes,
        /// What its subscribers get.
        payload: Bytes,
    },
    /// The script has called this command.
    Called(Bytes),
    /// The script has flushed this database, or has named so many of its keys for deletion.
    Deleted(Kind, u8, u64),
    /// The script has called a command that its user may not run.
    Denied(PermissionDenial),
    /// Here a transaction has a command that the session answers. The messages behind it wait for that command.
    Turn,
    /// The script has read these keys; `None` = too many to name.
    Read(Option<Vec<Bytes>>),
}

impl ScriptMessage {
    /// The message as it stands before a reply.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        match self {
            ScriptMessage::Published {
                is_shard,
                channel,
                payload,
            } => {
                out.push((*is_shard).into());
                put_text(&mut out, channel);
                put_text(&mut out, payload);
            }
            ScriptMessage::Denied(denial) => {
                out.extend([DENIED, denial.lack as u8]);
                put_text(&mut out, &denial.object);
            }
            ScriptMessage::Called(command) => {
                out.push(CALLED);
                put_text(&mut out, command);
            }
            ScriptMessage::Deleted(kind, db, count) => {
                out.extend([CALLED, 11, 0, *kind as u8, *db]);
                out.extend(count.to_be_bytes());
            }
            ScriptMessage::Turn => out.push(TURN),
            ScriptMessage::Read(keys) => {
                out.push(READ);
                let count = keys.as_ref().map_or(0, |keys| keys.len() + 1);
                varint::put(&mut out, count as u64);
                keys.iter()
                    .flatten()
                    .for_each(|key| put_text(&mut out, key));
            }
        }
        out.into()
    }
}

/// Encodes a reply and its messages as a [`RangeAnswer`](crate::range_answer::RangeAnswer).
pub fn wrap(messages: &[ScriptMessage], reply: Bytes) -> Bytes {
    let encoded: Vec<Bytes> = messages.iter().map(ScriptMessage::encode).collect();
    crate::range_answer::done(&encoded, reply)
}

/// Puts [encoded](ScriptMessage::encode) messages before a reply, even if there are none.
pub(crate) fn wrap_encoded(messages: &[Bytes], reply: &Bytes) -> Bytes {
    let mut out = vec![TAG];
    varint::put(&mut out, messages.len() as u64);
    for part in messages.iter().chain([reply]) {
        out.extend_from_slice(part);
    }
    out.into()
}

/// Takes the messages off a reply. `None` if it is malformed.
pub(crate) fn unwrap(mut reply: Bytes) -> Option<(Vec<ScriptMessage>, Bytes)> {
    if reply.first() != Some(&TAG) {
        return Some((Vec::new(), reply));
    }
    reply.advance(1);
    let mut messages = Vec::new();
    for _ in 0..take_number(&mut reply)? {
        messages.push(match reply.try_get_u8().ok()? {
            kind @ (0 | 1) => ScriptMessage::Published {
                is_shard: kind == 1,
                channel: take_text(&mut reply)?,
                payload: take_text(&mut reply)?,
            },
            CALLED => {
                let command = take_text(&mut reply)?;
                match command[..] {
                    [0, kind, db, ref count @ ..] => {
                        let count = u64::from_be_bytes(count.try_into().ok()?);
                        ScriptMessage::Deleted(i32::from(kind).try_into().ok()?, db, count)
                    }
                    _ => ScriptMessage::Called(command),
                }
            }
            DENIED => ScriptMessage::Denied(PermissionDenial {
                lack: *MissingRight::ALL.get(take_number(&mut reply)? as usize)?,
                object: take_text(&mut reply)?,
            }),
            TURN => ScriptMessage::Turn,
            READ => ScriptMessage::Read(match take_number(&mut reply)? {
                0 => None,
                end => {
                    let keys = (1..end).map(|_| take_text(&mut reply));
                    Some(keys.collect::<Option<_>>()?)
                }
            }),
            _ => return None,
        });
    }
    Some((messages, reply))
}

fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    varint::put(out, text.len() as u64);
    out.extend_from_slice(text);
}

fn take_number(reply: &mut Bytes) -> Option<u64> {
    varint::take(reply).ok()
}

fn take_text(reply: &mut Bytes) -> Option<Bytes> {
    let length = usize::try_from(take_number(reply)?).ok()?;
    (length <= reply.len()).then(|| reply.split_to(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_come_back() {
        let message = |is_shard, channel: &'static str| ScriptMessage::Published {
            is_shard,
            channel: channel.into(),
            payload: Bytes::from(vec![7; 300]),
        };
        let called = ScriptMessage::Called("GET".into());
        let all = vec![
            message(false, "a"),
            called,
            ScriptMessage::Deleted(Kind::Keys, 3, 500),
            ScriptMessage::Turn,
            ScriptMessage::Read(None),
            ScriptMessage::Read(Some(vec!["a".into(), "".into()])),
            message(true, ""),
        ];
        let reply = Bytes::from("+OK\r\n");
        let wrapped = wrap(&all, reply.clone());
        assert_eq!(unwrap(wrapped.clone()), Some((all, reply.clone())));
        for end in 1..wrapped.len() - reply.len() {
            assert_eq!(unwrap(wrapped.slice(..end)), None, "{end}");
        }
        assert_eq!(wrap(&[], reply.clone()), reply);
        assert_eq!(unwrap(reply.clone()), Some((Vec::new(), reply)));
    }
}
