//! `XLEN XRANGE XREVRANGE XREAD`, and the arguments that `XREAD` and `XREADGROUP` share.

use super::{RedisStream, StreamId, fields, limit_of, reply_entry};
use crate::call::{CommandCall, CommandResult};
use crate::command_codec::RespVersion;
use crate::continue_if;
use crate::error::CommandError;
use crate::number::{integer, parse_int};
use crate::reply::{self, ReplyWriter};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::ops::{Range, RangeInclusive};

/// `XLEN key`.
pub(crate) fn xlen(call: &mut CommandCall) -> CommandResult {
    let length = call.stream_at(1)?.map_or(0, |stream| stream.length);
    Ok(reply::int(length as i64))
}

/// `XRANGE key start end [COUNT count]`, and `XREVRANGE key end start [COUNT count]`.
pub(crate) fn xrange(call: &mut CommandCall, reverse: bool) -> CommandResult {
    let (from, to) = if reverse { (3, 2) } else { (2, 3) };
    let from = StreamId::parse_start(&call.args[from])?;
    let to = StreamId::parse_end(&call.args[to])?;
    let mut limit = u64::MAX;
    for option in call.args[4..].chunks(2) {
        match option {
            [name, count] if name.eq_ignore_ascii_case(b"count") => {
                limit = u64::try_from(integer(count)?).unwrap_or(0);
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    let Some(stream) = call.stream_at(1)? else {
        return Ok(reply::empty_array());
    };
    if limit == 0 {
        return Ok(reply::nil_array(call.protocol));
    }
    let mut found = StreamReplyEntries::new(call);
    found.take(&stream, &*call.txn, from..=to, reverse, limit);
    Ok(found.finish())
}

/// Entries for a reply.
pub(super) struct StreamReplyEntries {
    entries: ReplyWriter,
    count: usize,
    whole: ReplyWriter,
}

impl StreamReplyEntries {
    pub fn new(call: &CommandCall) -> StreamReplyEntries {
        StreamReplyEntries {
            entries: ReplyWriter::new(call.protocol),
            count: 0,
            whole: ReplyWriter::new(call.protocol),
        }
    }

    /// Adds an entry.
    pub fn push(&mut self, id: StreamId, record: &[u8]) {
        reply_entry(&mut self.entries, id, record);
        self.count += 1;
    }

    /// Adds an entry with its idle time and its number of earlier deliveries, as `CLAIM` answers it.
    pub fn push_with_history(
        &mut self,
        id: StreamId,
        record: &[u8],
        idle_ms: u64,
        deliveries: u64,
    ) {
        self.entries.array(4).id(id).bulks(fields(record));
        self.entries.int(idle_ms as i64).int(deliveries as i64);
        self.count += 1;
    }

    /// Adds nothing but the id of an entry.
    pub fn push_id(&mut self, id: StreamId) {
        self.entries.id(id);
        self.count += 1;
    }

    /// Adds the id of an entry that was deleted.
    pub fn push_deleted(&mut self, id: StreamId) {
        self.entries.array(2).id(id).nil_array();
        self.count += 1;
    }

    /// Adds the entries from one id to another, at most `limit`, which is not 0.
    pub fn take(
        &mut self,
        stream: &RedisStream,
        view: &dyn View,
        ids: RangeInclusive<StreamId>,
        reverse: bool,
        limit: u64,
    ) {
        let mut left = limit;
        stream.entries(view, ids, reverse, &mut |id, record| {
            self.push(id, record);
            left -= 1;
            continue_if(left > 0)
        });
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// The array of all entries.
    pub fn finish(mut self) -> Bytes {
        let entries = self.entries.finish();
        self.whole.array(self.count).raw(&entries);
        self.whole.finish()
    }
}

/// The arguments of `XREAD` and `XREADGROUP`.
#[derive(Debug, Default)]
pub(super) struct XreadArgs<'a> {
    /// The most entries of each stream.
    pub limit: u64,
    /// Index of the first key. As many ids follow the keys.
    pub keys: Range<usize>,
    /// The group and the consumer.
    pub group: Option<(&'a Bytes, &'a Bytes)>,
    /// Delivered entries need no `XACK`.
    pub without_ack: bool,
    /// How long to wait for entries; 0 = for ever.
    pub block_ms: Option<u64>,
    /// Index of the option `BLOCK`, if there is one.
    pub block_at: usize,
    /// `CLAIM`: pending entries that have been idle for so long come before new ones.
    pub claim_idle_ms: Option<u64>,
}

impl<'a> XreadArgs<'a> {
    /// `args` begins with the name of one of the two commands.
    pub fn parse(args: &'a [Bytes]) -> CommandResult<XreadArgs<'a>> {
        let in_group = args[0].eq_ignore_ascii_case(b"xreadgroup");
        let mut parsed = XreadArgs {
            limit: u64::MAX,
            ..XreadArgs::default()
        };
        let mut at = 1;
        while let Some(option) = args.get(at) {
            let more = args.len() - at - 1;
            match &option.to_ascii_lowercase()[..] {
                b"block" if more > 0 => {
                    parsed.block_at = at;
                    parsed.block_ms = Some(block_ms(&args[at + 1])?);
                    at += 1;
                }
                b"count" if more > 0 => {
                    parsed.limit = limit_of(integer(&args[at + 1])?);
                    at += 1;
                }
                b"streams" if more > 0 => {
                    if !more.is_multiple_of(2) {
                        return Err(CommandError::Of(if in_group {
                            "ERR Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' must be specified."
                        } else {
                            "ERR Unbalanced 'xread' list of streams: for each stream key an ID, '+', or '$' must be specified."
                        }));
                    }
                    if in_group && parsed.group.is_none() {
                        let error = "ERR Missing GROUP option for XREADGROUP";
                        return Err(CommandError::Of(error));
                    }
                    parsed.keys = at + 1..at + 1 + more / 2;
                    return Ok(parsed);
                }
                b"group" if more > 1 && in_group => {
                    parsed.group = Some((&args[at + 1], &args[at + 2]));
                    at += 2;
                }
                b"group" if more > 1 => return Err(only_in_group("GROUP")),
                b"claim" if more > 0 && in_group => {
                    parsed.claim_idle_ms = Some(min_idle_ms(&args[at + 1])?);
                    at += 1;
                }
                b"claim" if more > 0 => return Err(only_in_group("CLAIM")),
                b"noack" if in_group => parsed.without_ack = true,
                b"noack" => return Err(only_in_group("NOACK")),
                _ => return Err(CommandError::Syntax),
            }
            at += 1;
        }
        Err(CommandError::Syntax)
    }
}

fn only_in_group(option: &str) -> CommandError {
    let reason = "is only supported by XREADGROUP. You called XREAD instead.";
    CommandError::Text(format!("ERR The {option} option {reason}"))
}

/// The milliseconds after `BLOCK`; 0 = for ever.
fn block_ms(typed: &[u8]) -> CommandResult<u64> {
    let wrong = CommandError::Of("ERR timeout is not an integer or out of range");
    let ms = parse_int(typed).ok_or(wrong)?;
    u64::try_from(ms).map_err(|_| CommandError::Of("ERR timeout is negative"))
}

/// The milliseconds after `CLAIM`.
fn min_idle_ms(typed: &[u8]) -> CommandResult<u64> {
    let wrong = CommandError::Of("ERR min-idle-time is not an integer or out of range");
    let ms = parse_int(typed).ok_or(wrong)?;
    u64::try_from(ms).map_err(|_| CommandError::Of("ERR min-idle-time must be a positive integer"))
}

/// Where the keys begin among the arguments of an `XREAD` or `XREADGROUP`, which need not be right.
pub(super) fn keys_at(args: &[Bytes]) -> Option<usize> {
    let mut at = 1;
    loop {
        at += match &args.get(at)?.to_ascii_lowercase()[..] {
            b"streams" => return Some(at + 1),
            b"block" | b"count" | b"claim" => 2,
            b"group" => 3,
            b"noack" => 1,
            _ => return None,
        };
    }
}

/// `XREAD [COUNT count] [BLOCK ms] STREAMS key … id …`: the entries after each id; a null if there are none.
/// The id `+` asks for the last entry.
pub(crate) fn xread(call: &mut CommandCall) -> CommandResult {
    let reading = XreadArgs::parse(call.args)?;
    let count = reading.keys.len();
    let mut streams = Vec::with_capacity(count);
    for index in reading.keys {
        let stream = call.stream_at(index)?;
        let after = match &call.args[index + count][..] {
            b"$" => stream.as_ref().map_or(StreamId::ZERO, |stream| stream.last),
            b"+" => {
                let last = stream
                    .as_ref()
                    .and_then(|s| s.nearest(&*call.txn, StreamId::MAX, true));
                last.and_then(StreamId::previous).unwrap_or(StreamId::ZERO)
            }
            b">" => {
                return Err(CommandError::Of(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
                ));
            }
            text => StreamId::parse(text, 0)?,
        };
        streams.extend(stream.map(|stream| (index, stream, after)));
    }
    let mut replies = Vec::new();
    for (index, stream, after) in streams {
        let mut found = StreamReplyEntries::new(call);
        if let Some(from) = after.next() {
            let ids = from..=StreamId::MAX;
            found.take(&stream, &*call.txn, ids, false, reading.limit);
        }
        if found.count() > 0 {
            replies.push((call.args[index].clone(), found.finish()));
        }
    }
    Ok(reply_streams(call.protocol, &replies))
}

/// Streams with their entries, which are replies already. In RESP3 a map; a null if there are no streams.
pub fn reply_streams(protocol: RespVersion, streams: &[(Bytes, Bytes)]) -> Bytes {
    if streams.is_empty() {
        return reply::nil_array(protocol);
    }
    let bytes = streams
        .iter()
        .map(|(key, entries)| key.len() + entries.len() + 32);
    let mut reply = ReplyWriter::with_capacity(protocol, bytes.sum());
    let is_map = protocol == RespVersion::Resp3;
    if is_map {
        reply.map(streams.len());
    } else {
        reply.array(streams.len());
    }
    for (key, entries) in streams {
        if !is_map {
            reply.array(2);
        }
        reply.bulk(key).raw(entries);
    }
    reply.finish()
}
