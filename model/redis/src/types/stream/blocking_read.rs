//! How the router waits for new entries, when an `XREAD` or `XREADGROUP` with `BLOCK` has found none.
//!
//! ```text
//! \0ENDS | record key × any number                  the last id of each stream, 0-0 if there is none
//! \0FOLLOW | name | waited ms | group | (record key | id) × number
//!                                                   1 if the command might get something else than a null now
//! ```
//!
//! `\0ENDS` says what `$` means, before the command is sent for the first time. All tries then ask for what comes after
//! that, so they miss nothing that is written in between.
//!
//! `\0FOLLOW` answers later if there is nothing, as `\0AWAIT` does for lists: see [`KeyWaitRequest`](rangekv_model::eval::KeyWaitRequest).
//! The group is empty for an `XREAD`, else it is `+` and the name, and the ids don't matter. Of the consumers that wait in
//! one group, each write wakes one. Readers without a group are all woken.

use super::read::XreadArgs;
use super::read_group::{XreadgroupStart, no_group_to_read};
use super::{RedisStream, StreamId};
use crate::blocking;
use crate::call::{CommandCall, CommandResult};
use crate::internal::InternalCommand;
use crate::layout::keys::{self, Database};
use crate::range_answer::ReplyCategory;
use crate::reply::{self, ReplyWriter};
use bytes::Bytes;
use rangekv_model::eval::WaitersToWake;

/// The command that waits for entries of streams: their record keys, and the ids after which entries are wanted. `name`
/// and `waited_ms` are those of a [wait](rangekv_model::eval::KeyWaitRequest::Wait).
pub fn follow_command(
    name: &Bytes,
    waited_ms: u64,
    group: &Bytes,
    streams: impl Iterator<Item = (Bytes, Bytes)>,
) -> Bytes {
    let head = [name.clone(), waited_ms.to_string().into(), group.clone()];
    let streams = streams.flat_map(|(key, id)| [key, id]);
    InternalCommand::Follow.encode(Database::ZERO, head.into_iter().chain(streams))
}

/// The arguments of an `XREAD` or `XREADGROUP` with `BLOCK`, as far as waiting needs them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BlockingReadArgs {
    /// What [`InternalCommand::Follow`] gets as its group.
    pub group: Bytes,
    /// Indexes of the keys among the arguments.
    pub keys: std::ops::Range<usize>,
    /// It has `CLAIM`, so it may get entries without any write.
    pub claims: bool,
}

impl BlockingReadArgs {
    /// `None` if the command does not wait, or is wrong.
    pub fn parse(args: &[Bytes]) -> Option<BlockingReadArgs> {
        let reading = blocking_args(args)?;
        let group = reading.group.map(|(group, _)| [b"+", &group[..]].concat());
        Some(BlockingReadArgs {
            group: group.unwrap_or_default().into(),
            keys: reading.keys,
            claims: reading.claim_idle_ms.is_some(),
        })
    }

    /// Index of the id that belongs to the key at this index.
    pub fn id_of(&self, key: usize) -> usize {
        key + self.keys.len()
    }

    /// The id after which an entry ends the wait for the key at this index. `+` waits for any entry.
    pub fn after(&self, args: &[Bytes], key: usize) -> Bytes {
        match &args[self.id_of(key)] {
            id if id == "+" => Bytes::from_static(b"0"),
            id => id.clone(),
        }
    }

    /// Whether an id is still `$`.
    pub fn has_open_end(&self, args: &[Bytes]) -> bool {
        self.group.is_empty() && self.keys.clone().any(|key| args[self.id_of(key)] == "$")
    }
}

/// `None` for a command that is no `XREAD` or `XREADGROUP` with `BLOCK`.
fn blocking_args(args: &[Bytes]) -> Option<XreadArgs<'_>> {
    let name = args.first()?.to_ascii_lowercase();
    let reads = name == b"xread" || name == b"xreadgroup";
    let reading = reads.then(|| XreadArgs::parse(args))?.ok()?;
    reading.block_ms.and(Some(reading))
}

/// An `XREADGROUP` with `BLOCK`, without that option. A range answers both alike. `None` for any other command.
pub fn without_block(args: &[Bytes]) -> Option<Vec<Bytes>> {
    let parsed = blocking_args(args).filter(|it| it.group.is_some())?;
    let at = parsed.block_at;
    Some([&args[..at], &args[at + 2..]].concat())
}

// ---- `XREADGROUP` over several ranges

/// The group of an `XREADGROUP` whose arguments are right.
pub fn group_of(args: &[Bytes]) -> Bytes {
    let group = XreadArgs::parse(args).ok().and_then(|r| r.group);
    group.map_or_default(|(group, _)| group.clone())
}

/// The arguments with which `XPENDING` answers an empty array, or what is wrong with a key or its group.
pub fn nothing_of(group: &Bytes) -> [Bytes; 4] {
    let [from, to, count] = ["-", "+", "0"].map(Bytes::from);
    [group.clone(), from, to, count]
}

/// The error of an `XREADGROUP` about the key at one of its arguments, of `count` keys. `found` is what `XPENDING` has
/// answered.
pub fn delivery_error(args: &[Bytes], key: usize, count: usize, found: &[u8]) -> Option<Bytes> {
    let error = match ReplyCategory::of(found) {
        ReplyCategory::NoGroup => no_group_to_read(&args[key], &group_of(args)),
        ReplyCategory::WrongType | ReplyCategory::Failed => {
            return Some(Bytes::copy_from_slice(found));
        }
        ReplyCategory::Nothing | ReplyCategory::Value => {
            XreadgroupStart::parse(&args[key + count]).err()?
        }
    };
    Some(error.to_reply())
}

/// `\0ENDS record-key …`.
pub(crate) fn ends(call: &mut CommandCall) -> CommandResult {
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(call.args.len() - 1);
    for key in &call.args[1..] {
        let value = call.read(key);
        let stream = value.and_then(|value| RedisStream::parse(key, &value));
        let last = stream.map_or(StreamId::ZERO, |stream| stream.last);
        reply.id(last);
    }
    Ok(reply.finish())
}

/// `\0FOLLOW group (record-key id) …`.
pub(crate) fn follow(call: &mut CommandCall) -> CommandResult {
    let [_, _, _, group, streams @ ..] = call.args else {
        return Ok(reply::int(1));
    };
    let name = group.strip_prefix(b"+").map(|name| group.slice_ref(name));
    for pair in streams.as_chunks::<2>().0 {
        let value = call.read(&pair[0]);
        let stream = value.and_then(|value| RedisStream::parse(&pair[0], &value));
        let after = match (stream, &name) {
            (None, None) => continue,
            (Some(stream), None) => Some(stream).zip(StreamId::parse(&pair[1], 0).ok()),
            (Some(stream), Some(name)) => {
                let group = stream.group(&*call.txn, name);
                group.map(|group| (stream, group.last))
            }
            // The command will answer an error.
            _ => None,
        };
        let Some((stream, after)) = after else {
            return Ok(reply::int(1));
        };
        let next = after.next();
        if next.is_some_and(|next| stream.nearest(&*call.txn, next, false).is_some()) {
            return Ok(reply::int(1));
        }
    }
    let line = name.map_or(WaitersToWake::All, |name| {
        WaitersToWake::One(keys::member_hash(&name))
    });
    blocking::park(call, line, Vec::new())
}
