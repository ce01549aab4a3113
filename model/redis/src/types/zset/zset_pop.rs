//! Commands that remove members from the ends of sorted sets: `ZPOPMIN ZPOPMAX ZMPOP`.

use super::zset_range::reply_members;
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::layout::collection::Collection;
use crate::layout::value::ValueKind;
use crate::number::{parse_int, positive};
use crate::reply::{self, ReplyWriter};
use crate::types::zset;
use bytes::Bytes;

/// Removes up to `count` members from one end.
pub(crate) fn pop(
    call: &mut CommandCall<'_, '_>,
    mut set: Collection,
    highest: bool,
    count: usize,
) -> Vec<(Bytes, f64)> {
    let event = if highest { "zpopmax" } else { "zpopmin" };
    let popped = zset::members_within(&set, &*call.txn, zset::ALL_PLACES, highest, count);
    if popped.len() == set.len() {
        call.clear_and_notify(set, event);
        return popped;
    }
    for (member, score) in &popped {
        zset::remove(call, &mut set, member, *score);
    }
    call.save_and_notify(&set, event);
    popped
}

/// `ZPOPMIN key [count]`, `ZPOPMAX key [count]`.
pub(crate) fn zpop(call: &mut CommandCall<'_, '_>, highest: bool) -> CommandResult {
    let count = match &call.args[2..] {
        [] => None,
        [count] => Some(positive(count)?),
        _ => return Err(CommandError::Syntax),
    };
    let Some(set) = zset::open(call)?.filter(|_| count != Some(0)) else {
        return Ok(reply::empty_array());
    };
    let number = usize::try_from(count.unwrap_or(1)).unwrap_or(usize::MAX);
    let popped = pop(call, set, highest, number);
    if count.is_some() {
        return Ok(reply_members(call, &popped, true));
    }
    // A single member is not a pair of its own in any protocol version.
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(2);
    for (member, score) in &popped {
        reply.bulk(member).double(*score);
    }
    Ok(reply.finish())
}

/// Parses the arguments of `ZMPOP` and `LMPOP`: the indexes of the keys, whether the second of the
/// two ends is meant, and the count.
pub(crate) fn parse_mpop(
    args: &[Bytes],
    ends: [&[u8]; 2],
) -> Result<(std::ops::Range<usize>, bool, usize), CommandError> {
    let at_least_one = |text: &[u8], error| {
        parse_int(text)
            .filter(|number| *number > 0)
            .ok_or(CommandError::Of(error))
    };
    let keys = at_least_one(&args[1], "ERR numkeys should be greater than 0")?;
    if keys > args.len() as i64 - 3 {
        return Err(CommandError::Syntax);
    }
    let at = 2 + keys as usize;
    let second = match &args[at] {
        end if end.eq_ignore_ascii_case(ends[0]) => false,
        end if end.eq_ignore_ascii_case(ends[1]) => true,
        _ => return Err(CommandError::Syntax),
    };
    let mut count = None;
    let mut rest = args[at + 1..].iter();
    while let Some(option) = rest.next() {
        if count.is_some() || !option.eq_ignore_ascii_case(b"count") {
            return Err(CommandError::Syntax);
        }
        let number = rest.next().ok_or(CommandError::Syntax)?;
        count = Some(at_least_one(number, "ERR count should be greater than 0")?);
    }
    let count = usize::try_from(count.unwrap_or(1)).unwrap_or(usize::MAX);
    Ok((2..at, second, count))
}

/// `ZMPOP numkeys key … MIN | MAX [COUNT count]`, with so many arguments `before` these: from the first sorted set that exists.
pub(crate) fn pop_first(call: &mut CommandCall<'_, '_>, before: usize) -> CommandResult {
    let (keys, highest, count) = parse_mpop(&call.args[before..], [b"min", b"max"])?;
    let keys = keys.start + before..keys.end + before;
    let Some((index, set)) = call.open_first(keys, ValueKind::SortedSet)? else {
        return Ok(reply::nil_array(call.protocol));
    };
    let popped = pop(call, set, highest, count);
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(2).bulk(&call.args[index]).array(popped.len());
    for (member, score) in &popped {
        reply.array(2).bulk(member).double(*score);
    }
    Ok(reply.finish())
}
