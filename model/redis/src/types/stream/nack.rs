//! `XNACK`, which takes pending entries from their consumers, and the option `CLAIM` of `XREADGROUP`, which delivers them again.
//!
//! A released entry stays pending, and has no consumer. `XCLAIM` and `XAUTOCLAIM` take it whatever idle time they ask for.
//!
//! `CLAIM` takes released entries in the order of their release, and then the others, the longest idle first. Pending entries
//! are not stored in that order, so it reads all of them.

use super::group::{ConsumerGroup, DELIVERIES_MAX, PendingEntry};
use super::pending::open;
use super::read::StreamReplyEntries;
use super::{RedisStream, StreamId};
use crate::call::{CommandCall, CommandResult};
use crate::error::{CommandError, printable};
use crate::reply;
use crate::types::arguments::{bounded, unsigned};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::ops::ControlFlow;

/// `XNACK key group SILENT | FAIL | FATAL IDS count id … [RETRYCOUNT count] [FORCE]`: how many entries were released.
///
/// `SILENT` takes back the last delivery, `FAIL` keeps the count of deliveries, and `FATAL` sets it to the greatest number.
pub(crate) fn xnack(call: &mut CommandCall) -> CommandResult {
    let (stream, mut group) = open(call)?;
    let counted: fn(u64) -> u64 = match &call.args[3].to_ascii_lowercase()[..] {
        b"silent" => |deliveries| deliveries.saturating_sub(1),
        b"fail" => |deliveries| deliveries,
        b"fatal" => |_| DELIVERIES_MAX,
        _ => return Err(CommandError::Of("ERR mode must be SILENT, FAIL, or FATAL")),
    };
    let options = XnackOptions::parse(&call.args[4..])?;
    let mut count = 0;
    let error = CommandError::Of("ERR syntax error, expected IDS keyword");
    for id in StreamId::parse_all(options.ids.ok_or(error)?)? {
        let before = group.pending_at(&*call.txn, id);
        if before.is_some() || options.force && stream.entry(&*call.txn, id).is_some() {
            let so_far = before.as_ref().map_or(0, |before| before.deliveries);
            let deliveries = options.deliveries.unwrap_or(counted(so_far));
            group.release(call, id, before.as_ref(), deliveries);
            count += 1;
        }
    }
    if count > 0 {
        group.save(call);
    }
    Ok(reply::int(count))
}

#[derive(Default)]
struct XnackOptions<'a> {
    ids: Option<&'a [Bytes]>,
    /// The number of deliveries from now on, if it was given.
    deliveries: Option<u64>,
    /// Also entries that are not pending.
    force: bool,
}

impl<'a> XnackOptions<'a> {
    fn parse(mut rest: &'a [Bytes]) -> CommandResult<Self> {
        let mut options = XnackOptions::default();
        while let Some(option) = rest.split_off_first() {
            match (&option.to_ascii_lowercase()[..], rest) {
                (b"ids", [count, after @ ..]) => {
                    let count = bounded(count, 1.., "ERR numids must be a positive integer")?;
                    let error = CommandError::Of("ERR number of IDs doesn't match numids");
                    let (ids, after) = after.split_at_checked(count as usize).ok_or(error)?;
                    (options.ids, rest) = (Some(ids), after);
                }
                (b"retrycount", [count, after @ ..]) => {
                    let count = unsigned(count, "ERR Invalid RETRYCOUNT value, must be >= 0")?;
                    (options.deliveries, rest) = (Some(count), after);
                }
                (b"force", _) => options.force = true,
                _ => return Err(CommandError::UnknownOption("XNACK", printable(option))),
            }
        }
        Ok(options)
    }
}

/// Delivers at most `limit` pending entries that have been idle for `idle_ms`, to the consumer `name`. Deleted entries stay as
/// they are. The caller saves the group.
pub(super) fn claim_idle(
    call: &mut CommandCall,
    stream: &RedisStream,
    group: &mut ConsumerGroup,
    name: &Bytes,
    (idle_ms, limit): (u64, u64),
    found: &mut StreamReplyEntries,
) {
    let now_ms = call.context.now_ms;
    let idle_of = |pending: &PendingEntry| now_ms.saturating_sub(pending.delivered_ms);
    let mut idle = Vec::new();
    group.pending_from(&*call.txn, StreamId::ALL, false, &mut |id, pending| {
        if idle_of(&pending) >= idle_ms {
            idle.push((id, pending));
        }
        ControlFlow::Continue(())
    });
    idle.sort_by_key(|(_, pending)| (pending.place().unwrap_or(u64::MAX), pending.delivered_ms));
    for (id, before) in idle {
        if found.count() as u64 == limit {
            break;
        }
        if let Some(record) = stream.entry(&*call.txn, id) {
            found.push_with_history(id, &record, idle_of(&before), before.deliveries);
            let now = before.delivered_again(name, now_ms);
            group.give(call, id, Some(&before), &now);
        }
    }
}

/// The ids of a group's released entries, in the order of their release.
pub(super) fn released(view: &dyn View, group: &ConsumerGroup) -> Vec<StreamId> {
    let mut all = Vec::new();
    if group.released > 0 {
        group.pending_from(view, StreamId::ALL, false, &mut |id, pending| {
            all.extend(pending.place().map(|place| (place, id)));
            ControlFlow::Continue(())
        });
    }
    all.sort_unstable();
    all.into_iter().map(|(_, id)| id).collect()
}

#[cfg(test)]
mod tests {
    use crate::harness::Keyspace;

    #[test]
    fn released_entries_are_claimed_first_and_then_the_longest_idle() {
        let mut keyspace = Keyspace::new();
        keyspace.run("XGROUP CREATE s g 0 MKSTREAM");
        for n in 1..=6 {
            keyspace.run(&format!("XADD s {n} f v"));
        }
        keyspace.run("XREADGROUP GROUP g c COUNT 5 STREAMS s >");
        keyspace.now_ms += 10;
        keyspace.run("XCLAIM s g c 0 1");
        keyspace.run("XNACK s g SILENT IDS 2 4 3");
        keyspace.now_ms += 10;
        keyspace.run("XCLAIM s g c 0 5");
        let entry = |(n, idle, count)| format!("*4 $3 {n}-0 *2 $1 f $1 v :{idle} :{count} ");
        let entries = [
            (4, 1_000_020, 0),
            (3, 1_000_020, 0),
            (2, 20, 1),
            (1, 10, 2),
            (6, 0, 0),
        ];
        assert_eq!(
            keyspace.run("XREADGROUP GROUP g d CLAIM 10 STREAMS s >"),
            format!("*1 *2 $1 s *5 {}", entries.map(entry).concat())
        );
        assert_eq!(
            keyspace.run("XREADGROUP GROUP g d CLAIM 10 STREAMS s >"),
            "*-1 "
        );
    }
}
