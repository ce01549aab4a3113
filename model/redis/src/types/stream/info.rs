//! `XINFO`: what is known about a stream, its groups and their consumers.
//!
//! The numbers of keys and nodes of a radix tree are those that Redis would have for small entries.

use super::group::{Consumer, ConsumerGroup, no_such_group};
use super::read::StreamReplyEntries;
use super::write::NODE_ENTRIES;
use super::{RedisStream, StreamId, limit_of, reply_entry};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::number::integer;
use crate::reply::{self, ReplyWriter};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::ops::ControlFlow;

const HELP: &[&str] = &[
    "XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CONSUMERS <key> <group>",
    "    Lists the consumers of a group.",
    "GROUPS <key>",
    "    Lists the groups of a stream.",
    "STREAM <key> [FULL [COUNT <count>]]",
    "    Describes a stream; FULL includes entries, groups and consumers.",
    "HELP",
    "    Prints this help.",
];

/// Entries and pending entries that `FULL` lists if no `COUNT` is given.
const COUNT_DEFAULT: u64 = 10;

/// `XINFO STREAM key [FULL [COUNT count]]`, `XINFO GROUPS key`, `XINFO CONSUMERS key group`, `XINFO HELP`.
pub(crate) fn xinfo(call: &mut CommandCall) -> CommandResult {
    let name = call.args[1].to_ascii_lowercase();
    if name == b"help" {
        return Ok(reply::lines(call.protocol, HELP));
    }
    let full = match &name[..] {
        b"stream" => full(call)?,
        _ => None,
    };
    let stream = call.stream_at(2)?.ok_or(CommandError::NoSuchKey)?;
    match (&name[..], full) {
        (b"groups", _) => groups(call, &stream),
        (b"consumers", _) => consumers(call, &stream),
        (_, None) => summary(call, &stream),
        (_, Some(limit)) => everything(call, &stream, limit),
    }
}

/// How many entries `FULL` lists; `None` if it is not given.
fn full(call: &CommandCall) -> CommandResult<Option<u64>> {
    let is = |at: usize, name: &[u8]| call.args[at].eq_ignore_ascii_case(name);
    match call.args.len() {
        3 => Ok(None),
        4 if is(3, b"full") => Ok(Some(COUNT_DEFAULT)),
        6 if is(3, b"full") && is(4, b"count") => Ok(Some(limit_of(integer(&call.args[5])?))),
        _ => Err(CommandError::subcommand_syntax("XINFO", &call.args[1])),
    }
}

/// The fields that both forms of `XINFO STREAM` begin with.
fn begin(reply: &mut ReplyWriter, call: &CommandCall, stream: &RedisStream, fields: usize) {
    // Clients that were written for Redis 7 may refuse a field that they don't know.
    let has_producers = stream.idempotence.is_used();
    reply.map(fields + 6 * usize::from(has_producers));
    let nodes = stream.length.div_ceil(NODE_ENTRIES) as i64;
    reply.bulk(b"length").int(stream.length as i64);
    reply.bulk(b"radix-tree-keys").int(nodes);
    reply.bulk(b"radix-tree-nodes").int(nodes + 1);
    reply.bulk(b"last-generated-id").id(stream.last);
    reply.bulk(b"max-deleted-entry-id").id(stream.max_deleted);
    reply.bulk(b"entries-added").int(stream.added as i64);
    reply.bulk(b"recorded-first-entry-id").id(stream.first);
    if has_producers {
        stream.describe_producers(reply, &*call.txn, call.context.now_ms);
    }
}

fn push_known(reply: &mut ReplyWriter, name: &[u8], number: Option<i64>) {
    reply.bulk(name);
    match number {
        Some(number) => reply.int(number),
        None => reply.nil(),
    };
}

fn summary(call: &CommandCall, stream: &RedisStream) -> CommandResult {
    let mut reply = ReplyWriter::new(call.protocol);
    begin(&mut reply, call, stream, 10);
    reply.bulk(b"groups").int(stream.groups as i64);
    for (name, reverse) in [(&b"first-entry"[..], false), (b"last-entry", true)] {
        reply.bulk(name);
        if stream.length == 0 {
            reply.nil();
        }
        stream.entries(&*call.txn, StreamId::ALL, reverse, &mut |id, record| {
            reply_entry(&mut reply, id, record);
            ControlFlow::Break(())
        });
    }
    Ok(reply.finish())
}

fn groups(call: &CommandCall, stream: &RedisStream) -> CommandResult {
    let groups = stream.all_groups(&*call.txn);
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(groups.len());
    for group in groups {
        reply.map(6).bulk(b"name").bulk(&group.name);
        reply.bulk(b"consumers").int(group.consumers as i64);
        reply.bulk(b"pending").int(group.pending as i64);
        push_progress(&mut reply, stream, &group);
    }
    Ok(reply.finish())
}

fn consumers(call: &CommandCall, stream: &RedisStream) -> CommandResult {
    let group = stream.group(&*call.txn, &call.args[3]);
    let group = group.ok_or_else(|| no_such_group(call))?;
    let consumers = group.all_consumers(&*call.txn);
    let now_ms = call.context.now_ms;
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(consumers.len());
    for (name, consumer) in consumers {
        let since = |ms: u64| now_ms.saturating_sub(ms) as i64;
        reply.map(4).bulk(b"name").bulk(&name);
        reply.bulk(b"pending").int(consumer.pending as i64);
        reply.bulk(b"idle").int(since(consumer.seen_ms));
        let inactive = consumer.active_ms.map_or(-1, since);
        reply.bulk(b"inactive").int(inactive);
    }
    Ok(reply.finish())
}

fn everything(call: &CommandCall, stream: &RedisStream, limit: u64) -> CommandResult {
    let view = &*call.txn;
    let mut reply = ReplyWriter::new(call.protocol);
    begin(&mut reply, call, stream, 9);
    let mut entries = StreamReplyEntries::new(call);
    entries.take(stream, view, StreamId::ALL, false, limit);
    reply.bulk(b"entries").raw(&entries.finish());
    let groups = stream.all_groups(view);
    reply.bulk(b"groups").array(groups.len());
    for mut group in groups {
        reply.map(7 + usize::from(group.released > 0));
        reply.bulk(b"name").bulk(&group.name);
        push_progress(&mut reply, stream, &group);
        reply.bulk(b"pel-count").int(group.pending as i64);
        if group.released > 0 {
            reply.bulk(b"nacked-count").int(group.released as i64);
        }
        let mut pending = Vec::new();
        group.pending_from(view, StreamId::ALL, false, &mut |id, entry| {
            pending.push((id, entry));
            super::continue_if((pending.len() as u64) < limit)
        });
        reply.bulk(b"pending").array(pending.len());
        for (id, entry) in pending {
            reply.array(4).id(id).bulk(entry.consumer());
            reply.int(entry.delivered_ms as i64);
            reply.int(entry.deliveries as i64);
        }
        let consumers = group.all_consumers(view);
        reply.bulk(b"consumers").array(consumers.len());
        for (name, consumer) in consumers {
            push_consumer(&mut reply, view, &mut group, (&name, &consumer), limit);
        }
    }
    Ok(reply.finish())
}

/// How far `group` has read.
fn push_progress(reply: &mut ReplyWriter, stream: &RedisStream, group: &ConsumerGroup) {
    reply.bulk(b"last-delivered-id").id(group.last);
    push_known(reply, b"entries-read", group.read.map(|read| read as i64));
    push_known(reply, b"lag", stream.lag(group));
}

fn push_consumer(
    reply: &mut ReplyWriter,
    view: &dyn View,
    group: &mut ConsumerGroup,
    (name, consumer): (&Bytes, &Consumer),
    limit: u64,
) {
    reply.map(5).bulk(b"name").bulk(name);
    reply.bulk(b"seen-time").int(consumer.seen_ms as i64);
    let active = consumer.active_ms.map_or(-1, |ms| ms as i64);
    reply.bulk(b"active-time").int(active);
    reply.bulk(b"pel-count").int(consumer.pending as i64);
    let ids = group.owned_from(view, name, StreamId::ALL, limit);
    reply.bulk(b"pending").array(ids.len());
    for id in ids {
        let pending = group.pending_at(view, id);
        let (delivered_ms, deliveries) = pending.map_or((0, 0), |p| (p.delivered_ms, p.deliveries));
        reply.array(3).id(id);
        reply.int(delivered_ms as i64).int(deliveries as i64);
    }
}
