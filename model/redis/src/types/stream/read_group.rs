//! `XREADGROUP` and `XACK`.
//!
//! `>` delivers the entries after the group's last one, and notes them as pending. Any other id asks for the consumer's
//! own pending entries after it.

use super::group::{ConsumerGroup, PendingEntry, PendingOwner};
use super::read::{StreamReplyEntries, XreadArgs, reply_streams};
use super::{RedisStream, StreamId, nack};
use crate::call::{CommandCall, CommandResult};
use crate::error::{CommandError, printable};
use crate::events::EventClasses;
use crate::{continue_if, reply};
use bytes::Bytes;

/// That a consumer has asked, and got nothing, is written at most once in so many milliseconds.
const SEEN_AGAIN_MS: u64 = 1000;

/// The point from which a stream's entries are delivered.
#[derive(Clone, Copy)]
pub(super) enum XreadgroupStart {
    New,
    /// The consumer's pending entries after this one.
    Own(StreamId),
}

impl XreadgroupStart {
    pub fn parse(text: &[u8]) -> CommandResult<XreadgroupStart> {
        match text {
            b">" => Ok(XreadgroupStart::New),
            [sign @ (b'$' | b'+')] => Err(CommandError::Text(format!(
                "ERR The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer \
                 by specifying a proper ID, or use the > ID to get new messages. The {0} ID would just return an empty \
                 result set.",
                char::from(*sign)
            ))),
            text => StreamId::parse(text, 0).map(|id| match id {
                // Redis knows `>` by this id.
                StreamId::MAX => XreadgroupStart::New,
                id => XreadgroupStart::Own(id),
            }),
        }
    }
}

/// The error for a key that does not exist, or has no such group.
pub(super) fn no_group_to_read(key: &[u8], group: &[u8]) -> CommandError {
    let (key, group) = (printable(key), printable(group));
    CommandError::Text(format!(
        "NOGROUP No such key '{key}' or consumer group '{group}' in XREADGROUP with GROUP option"
    ))
}

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK ms] [CLAIM min-idle] [NOACK] STREAMS key … id …`.
pub(crate) fn xreadgroup(call: &mut CommandCall) -> CommandResult {
    let reading = XreadArgs::parse(call.args)?;
    let (name, consumer) = reading.group.ok_or(CommandError::Syntax)?;
    let count = reading.keys.len();
    let mut asked = Vec::with_capacity(count);
    for index in reading.keys.clone() {
        let stream = call.stream_at(index)?;
        let group = stream.and_then(|stream| stream.group(&*call.txn, name));
        group.ok_or_else(|| no_group_to_read(&call.args[index], name))?;
        asked.push((index, XreadgroupStart::parse(&call.args[index + count])?));
    }
    let mut replies = Vec::new();
    for (index, from) in asked {
        // Opened again, since a stream may be named twice.
        let Some(stream) = call.stream_at(index)? else {
            continue;
        };
        let Some(mut group) = stream.group(&*call.txn, name) else {
            continue;
        };
        let found = match from {
            XreadgroupStart::New => deliver(call, &stream, &mut group, consumer, &reading),
            XreadgroupStart::Own(after) => {
                repeat(call, &stream, &mut group, consumer, after, reading.limit)
            }
        };
        if found.count() > 0 || matches!(from, XreadgroupStart::Own(_)) {
            replies.push((call.args[index].clone(), found.finish()));
        }
    }
    Ok(reply_streams(call.protocol, &replies))
}

/// Notes that a consumer has asked; returns whether that has to be written.
pub(super) fn see(call: &mut CommandCall, group: &mut ConsumerGroup, name: &Bytes) -> bool {
    let now_ms = call.context.now_ms;
    if group.add_consumer(&*call.txn, name, now_ms) {
        let event = "xgroup-createconsumer";
        call.notify_key(EventClasses::STREAM, event, &group.stream_key);
        return true;
    }
    let Some(consumer) = group.consumer(&*call.txn, name) else {
        return false;
    };
    let is_old = now_ms.abs_diff(consumer.seen_ms) >= SEEN_AGAIN_MS;
    consumer.seen_ms = now_ms;
    is_old
}

/// Delivers new entries, and before them those that `CLAIM` asks for.
fn deliver(
    call: &mut CommandCall,
    stream: &RedisStream,
    group: &mut ConsumerGroup,
    name: &Bytes,
    reading: &XreadArgs<'_>,
) -> StreamReplyEntries {
    let mut found = StreamReplyEntries::new(call);
    let is_old = see(call, group, name);
    if let Some(idle_ms) = reading.claim_idle_ms {
        let bounds = (idle_ms, reading.limit);
        nack::claim_idle(call, stream, group, name, bounds, &mut found);
    }
    let claimed = found.count() as u64;
    let mut ids = Vec::new();
    if let Some(from) = group.last.next().filter(|_| claimed < reading.limit) {
        let new = from..=StreamId::MAX;
        stream.entries(&*call.txn, new, false, &mut |id, record| {
            match reading.claim_idle_ms {
                Some(_) => found.push_with_history(id, record, 0, 0),
                None => found.push(id, record),
            }
            ids.push(id);
            continue_if((found.count() as u64) < reading.limit)
        });
    }
    if found.count() == 0 {
        if is_old {
            group.save(call);
        }
        return found;
    }
    for id in ids {
        group.read = stream.read_after(group, id);
        group.last = id;
        if !reading.without_ack {
            let before = group.pending_at(&*call.txn, id);
            let now = PendingEntry {
                delivered_ms: call.context.now_ms,
                deliveries: 1,
                owner: PendingOwner::Consumer(name.clone()),
            };
            group.give(call, id, before.as_ref(), &now);
        }
    }
    if !reading.without_ack || claimed > 0 {
        let now_ms = call.context.now_ms;
        if let Some(consumer) = group.consumer(&*call.txn, name) {
            consumer.active_ms = Some(now_ms);
        }
    }
    group.save(call);
    if group.last < stream.last {
        // Entries are left: this write wakes the next consumer that waits.
        call.save_stream(stream);
    }
    found
}

/// Delivers the consumer's pending entries once more.
fn repeat(
    call: &mut CommandCall,
    stream: &RedisStream,
    group: &mut ConsumerGroup,
    name: &Bytes,
    after: StreamId,
    limit: u64,
) -> StreamReplyEntries {
    let mut found = StreamReplyEntries::new(call);
    let is_old = see(call, group, name);
    let ids = match after.next() {
        Some(from) => group.owned_from(&*call.txn, name, from..=StreamId::MAX, limit),
        None => Vec::new(),
    };
    for id in &ids {
        let Some(record) = stream.entry(&*call.txn, *id) else {
            found.push_deleted(*id);
            continue;
        };
        found.push(*id, &record);
        if let Some(before) = group.pending_at(&*call.txn, *id) {
            let now = before.delivered_again(name, call.context.now_ms);
            group.give(call, *id, Some(&before), &now);
        }
    }
    if is_old || !ids.is_empty() {
        group.save(call);
    }
    found
}

impl RedisStream {
    /// Whether an entry from `from` on may have been deleted by `XDEL`.
    fn has_gaps(&self, from: StreamId) -> bool {
        self.length > 0 && self.max_deleted >= self.first && self.max_deleted >= from
    }

    /// How many entries the stream has had up to `id`, if that can be said. It can't if some were deleted between others.
    pub(super) fn count_up_to(&self, id: StreamId) -> Option<u64> {
        if self.added == 0 {
            return Some(0);
        }
        if self.length == 0 && id <= self.last || id == self.last {
            return Some(self.added);
        }
        if id > self.last || self.has_gaps(StreamId::ZERO) || id > self.first {
            return None;
        }
        let before_first = self.added.saturating_sub(self.length);
        Some(before_first + u64::from(id == self.first))
    }

    /// How many entries a group has read when it is given the one at `id`, which follows its last one.
    fn read_after(&self, group: &ConsumerGroup, id: StreamId) -> Option<u64> {
        match group.read {
            Some(read) if group.last >= self.first && !self.has_gaps(group.last) => {
                Some(read.saturating_add(1))
            }
            _ => self.count_up_to(id),
        }
    }

    /// How many entries a group has still to read, if that can be said.
    pub(super) fn lag(&self, group: &ConsumerGroup) -> Option<i64> {
        if self.length == 0 {
            return Some(0);
        }
        let read = match group.read {
            _ if self.has_gaps(group.last) => self.count_up_to(group.last)?,
            _ if group.last < self.first => return Some(self.length as i64),
            Some(read) => read,
            None => self.count_up_to(group.last)?,
        };
        Some((self.added as i64).wrapping_sub(read as i64))
    }
}

/// `XACK key group id …`: how many of the entries were pending.
pub(crate) fn xack(call: &mut CommandCall) -> CommandResult {
    let Some(stream) = call.stream_at(1)? else {
        return Ok(reply::int(0));
    };
    let Some(mut group) = stream.group(&*call.txn, &call.args[2]) else {
        return Ok(reply::int(0));
    };
    let mut count = 0;
    for id in StreamId::parse_all(&call.args[3..])? {
        if let Some(pending) = group.pending_at(&*call.txn, id) {
            group.take(call, id, &pending);
            count += 1;
        }
    }
    if count > 0 {
        group.save(call);
    }
    Ok(reply::int(count))
}
