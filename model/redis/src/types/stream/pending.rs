//! `XPENDING XCLAIM XAUTOCLAIM`: entries that were delivered and not acknowledged.

use super::group::{ConsumerGroup, DELIVERIES_MAX, PendingEntry, PendingOwner, no_group};
use super::read::StreamReplyEntries;
use super::read_group::see;
use super::{RedisStream, StreamId};
use crate::call::{CommandCall, CommandResult};
use crate::continue_if;
use crate::error::{CommandError, printable};
use crate::number::{integer, parse_int};
use crate::reply::ReplyWriter;
use crate::types::arguments::bounded;
use bytes::Bytes;

/// Up to so many pending entries, the last one is found from the front. Behind it there may be many that are gone.
const FEW: u64 = 128;
/// `XAUTOCLAIM` looks at so many pending entries for each that it may claim.
const ATTEMPTS: u64 = 10;
const AUTOCLAIM_COUNT_DEFAULT: u64 = 100;
/// Pending entries that `XAUTOCLAIM` looks up at once.
const PAGE: u64 = 1000;
/// Redis refuses larger counts.
const AUTOCLAIM_COUNT_MAX: i64 = i64::MAX / 16;

/// The stream and the group that the first arguments name.
pub(super) fn open(call: &mut CommandCall) -> CommandResult<(RedisStream, ConsumerGroup)> {
    let stream = call.stream_at(1)?;
    let found = stream.and_then(|stream| {
        let group = stream.group(&*call.txn, &call.args[2])?;
        Some((stream, group))
    });
    found.ok_or_else(|| no_group(call))
}

/// `XPENDING key group [[IDLE min-idle] start end count [consumer]]`.
pub(crate) fn xpending(call: &mut CommandCall) -> CommandResult {
    let argc = call.args.len();
    if argc == 3 {
        return summary(call);
    }
    (6..=9).contains(&argc).ok_or(CommandError::Syntax)?;
    let (mut at, mut idle_ms) = (3, 0);
    if call.args[3].eq_ignore_ascii_case(b"idle") {
        idle_ms = integer(&call.args[4])?;
        if argc < 8 {
            return Err(CommandError::Syntax);
        }
        at = 5;
    }
    let limit = u64::try_from(integer(&call.args[at + 2])?).unwrap_or(0);
    let from = StreamId::parse_start(&call.args[at])?;
    let to = StreamId::parse_end(&call.args[at + 1])?;
    let (_, mut group) = open(call)?;
    let (view, now_ms) = (&*call.txn, call.context.now_ms);
    // A released entry has no idle time, and passes any `IDLE`.
    let idle_of = |pending: &PendingEntry| match pending.owner {
        PendingOwner::Consumer(_) => now_ms.saturating_sub(pending.delivered_ms) as i64,
        PendingOwner::Released { .. } => -1,
    };
    let mut found = Vec::new();
    match call.args.get(at + 3) {
        _ if limit == 0 => {}
        None => group.pending_from(view, from..=to, false, &mut |id, pending| {
            if pending.place().is_some() || idle_of(&pending) >= idle_ms {
                found.push((id, pending));
            }
            continue_if((found.len() as u64) < limit)
        }),
        Some(consumer) => {
            let most = if idle_ms > 0 { u64::MAX } else { limit };
            for id in group.owned_from(view, consumer, from..=to, most) {
                let pending = group.pending_at(view, id);
                let idle = pending.filter(|pending| idle_of(pending) >= idle_ms);
                found.extend(idle.map(|pending| (id, pending)));
                if found.len() as u64 == limit {
                    break;
                }
            }
        }
    }
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(found.len());
    for (id, pending) in &found {
        reply.array(4).id(*id).bulk(pending.consumer());
        reply.int(idle_of(pending)).int(pending.deliveries as i64);
    }
    Ok(reply.finish())
}

/// `XPENDING key group`: how many entries are pending, the first and last of them, and how many each consumer has.
fn summary(call: &mut CommandCall) -> CommandResult {
    let (_, group) = open(call)?;
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(4).int(group.pending as i64);
    if group.pending == 0 {
        reply.nil().nil().nil_array();
        return Ok(reply.finish());
    }
    let mut last = group.first;
    let from_end = group.pending > FEW;
    group.pending_from(&*call.txn, StreamId::ALL, from_end, &mut |id, _| {
        last = id;
        continue_if(!from_end)
    });
    reply.id(group.first).id(last);
    let mut owners = group.all_consumers(&*call.txn);
    owners.retain(|(_, consumer)| consumer.pending > 0);
    reply.array(owners.len());
    for (name, consumer) in owners {
        let count = consumer.pending.to_string();
        reply.array(2).bulk(&name).bulk(count.as_bytes());
    }
    Ok(reply.finish())
}

/// The options with which entries are claimed. The consumer is the third argument.
#[derive(Default)]
struct ClaimOptions {
    idle_ms: u64,
    /// The time of the delivery; `None` = now.
    delivered_ms: Option<u64>,
    /// The number of deliveries from now on, if it was given.
    deliveries: Option<u64>,
    just_ids: bool,
    /// Also entries that are not pending.
    force: bool,
    /// Also pending entries that were deleted from the stream, as in Redis 6.2.
    keeps_deleted: bool,
}

/// An option of `XCLAIM` that only an import may give.
pub(super) const KEEP_DELETED: &[u8] = b"keepdeleted";

/// The outcome of claiming one entry.
enum ClaimOutcome {
    Yes,
    /// It is not pending, or was delivered too recently.
    No,
    /// It was pending, and has been deleted from the stream: nobody can get it any more.
    Deleted,
}

impl ClaimOptions {
    /// Reads the time after which an entry may be claimed.
    fn new(min_idle: &[u8], error: &'static str) -> CommandResult<Self> {
        let typed = parse_int(min_idle).ok_or(CommandError::Of(error))?;
        Ok(ClaimOptions {
            idle_ms: u64::try_from(typed).unwrap_or(0),
            ..ClaimOptions::default()
        })
    }

    /// Claims one entry and adds it to the reply.
    fn take(
        &self,
        call: &mut CommandCall,
        stream: &RedisStream,
        group: &mut ConsumerGroup,
        id: StreamId,
        found: &mut StreamReplyEntries,
    ) -> ClaimOutcome {
        let before = group.pending_at(&*call.txn, id);
        if before.is_none() && !self.force {
            return ClaimOutcome::No;
        }
        let kept = || (self.keeps_deleted && self.just_ids && before.is_some()).then(Bytes::new);
        let Some(record) = stream.entry(&*call.txn, id).or_else(kept) else {
            let Some(before) = before else {
                return ClaimOutcome::No;
            };
            group.take(call, id, &before);
            return ClaimOutcome::Deleted;
        };
        let now_ms = call.context.now_ms;
        let is_recent = |b: &PendingEntry| {
            b.place().is_none() && now_ms.saturating_sub(b.delivered_ms) < self.idle_ms
        };
        if before.as_ref().is_some_and(is_recent) {
            return ClaimOutcome::No;
        }
        let so_far = before.as_ref().map_or(1, |before| before.deliveries);
        let counted = so_far.saturating_add(u64::from(!self.just_ids));
        let now = PendingEntry {
            // A time in the future means now.
            delivered_ms: self.delivered_ms.map_or(now_ms, |ms| ms.min(now_ms)),
            deliveries: self.deliveries.unwrap_or(counted.min(DELIVERIES_MAX)),
            owner: PendingOwner::Consumer(call.args[3].clone()),
        };
        group.give(call, id, before.as_ref(), &now);
        if let Some(consumer) = group.consumer(&*call.txn, &call.args[3]) {
            consumer.active_ms = Some(now_ms);
        }
        if self.just_ids {
            found.push_id(id);
        } else {
            found.push(id, &record);
        }
        ClaimOutcome::Yes
    }
}

/// `XCLAIM key group consumer min-idle id … [IDLE ms] [TIME ms] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID id]`.
pub(crate) fn xclaim(call: &mut CommandCall) -> CommandResult {
    let (stream, mut group) = open(call)?;
    let now_ms = call.context.now_ms;
    let error = "ERR Invalid min-idle-time argument for XCLAIM";
    let mut claim = ClaimOptions::new(&call.args[4], error)?;
    let id_of = |text: &Bytes| StreamId::parse(text, 0).ok();
    let ids = Vec::from_iter(call.args[5..].iter().map_while(id_of));
    let mut last = StreamId::ZERO;
    let mut options = call.args[5 + ids.len()..].iter();
    while let Some(option) = options.next() {
        let name = option.to_ascii_lowercase();
        let is_last = options.len() == 0;
        let mut value = || options.next().expect("it is not the last argument");
        let mut number = |wrong| parse_int(value()).ok_or(CommandError::Of(wrong));
        match &name[..] {
            b"force" => claim.force = true,
            b"justid" => claim.just_ids = true,
            KEEP_DELETED if call.is_imported() => claim.keeps_deleted = true,
            b"idle" if !is_last => {
                let idle = number("ERR Invalid IDLE option argument for XCLAIM")?;
                claim.delivered_ms = (now_ms as i64).saturating_sub(idle).try_into().ok();
            }
            b"time" if !is_last => {
                let time = number("ERR Invalid TIME option argument for XCLAIM")?;
                claim.delivered_ms = time.try_into().ok();
            }
            b"retrycount" if !is_last => {
                let count = number("ERR Invalid RETRYCOUNT option argument for XCLAIM")?;
                claim.deliveries = u64::try_from(count).ok();
            }
            b"lastid" if !is_last => last = StreamId::parse(value(), 0)?,
            _ => return Err(CommandError::UnknownOption("XCLAIM", printable(option))),
        }
    }
    let mut is_changed = last > group.last;
    group.last = group.last.max(last);
    is_changed |= see(call, &mut group, &call.args[3]);
    let mut found = StreamReplyEntries::new(call);
    for id in ids {
        let claimed = claim.take(call, &stream, &mut group, id, &mut found);
        is_changed |= !matches!(claimed, ClaimOutcome::No);
    }
    if is_changed {
        group.save(call);
    }
    Ok(found.finish())
}

/// `XAUTOCLAIM key group consumer min-idle start [COUNT count] [JUSTID]`: where to continue, what was claimed, and the ids
/// of pending entries that were deleted.
pub(crate) fn xautoclaim(call: &mut CommandCall) -> CommandResult {
    let error = "ERR Invalid min-idle-time argument for XAUTOCLAIM";
    let mut claim = ClaimOptions::new(&call.args[4], error)?;
    let from = StreamId::parse_start(&call.args[5])?;
    let mut count = AUTOCLAIM_COUNT_DEFAULT;
    let mut options = call.args[6..].iter();
    while let Some(option) = options.next() {
        if option.eq_ignore_ascii_case(b"justid") {
            claim.just_ids = true;
            continue;
        }
        let is_count = option.eq_ignore_ascii_case(b"count");
        let value = options.next().filter(|_| is_count);
        let value = value.ok_or(CommandError::Syntax)?;
        count = bounded(value, 1..=AUTOCLAIM_COUNT_MAX, "ERR COUNT must be > 0")?;
    }
    let (stream, mut group) = open(call)?;
    let mut is_changed = see(call, &mut group, &call.args[3]);
    let (mut found, mut deleted) = (StreamReplyEntries::new(call), Vec::new());
    let mut attempts = count.saturating_mul(ATTEMPTS);
    let mut next = Some(from);
    while let Some(from) = next.take_if(|_| count > 0 && attempts > 0) {
        let page = first_pending(call, &group, from, count.min(attempts).min(PAGE));
        attempts -= page.len() as u64;
        next = page.last().and_then(|last| last.next());
        for id in page {
            match claim.take(call, &stream, &mut group, id, &mut found) {
                ClaimOutcome::No => continue,
                ClaimOutcome::Yes => {}
                ClaimOutcome::Deleted => deleted.push(id),
            }
            count -= 1;
            is_changed = true;
        }
    }
    let next = next.and_then(|from| first_pending(call, &group, from, 1).pop());
    if is_changed {
        group.save(call);
    }
    let mut reply = ReplyWriter::new(call.protocol);
    let next = next.unwrap_or(StreamId::ZERO);
    reply.array(3).id(next);
    reply.raw(&found.finish()).array(deleted.len());
    for id in deleted {
        reply.id(id);
    }
    Ok(reply.finish())
}

fn first_pending(
    call: &CommandCall,
    group: &ConsumerGroup,
    from: StreamId,
    most: u64,
) -> Vec<StreamId> {
    let mut ids = Vec::new();
    group.pending_from(&*call.txn, from..=StreamId::MAX, false, &mut |id, _| {
        ids.push(id);
        continue_if((ids.len() as u64) < most)
    });
    ids
}
