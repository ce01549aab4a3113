//! Commands that remove members from the ends of sorted sets: `ZPOPMIN ZPOPMAX ZMPOP`.

use super::zset_range::reply_members;
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::layout::collection::Collection;
use crate::layout::value::ValueKind;
use crate::number::positive;
use crate::reply::{self, ReplyWriter};
use crate::types::arguments::{bounded, keyword};
use crate::types::zset;
use bytes::Bytes;

/// Removes up to `count` members from one end.
pub(crate) fn pop(
    call: &mut CommandCall,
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
pub(crate) fn zpop(call: &mut CommandCall, highest: bool) -> CommandResult {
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

/// Parses the arguments of `ZMPOP` and `LMPOP`, with so many arguments `before` these: the indexes of the keys, the end, and the count.
pub(crate) fn parse_mpop<End>(
    args: &[Bytes],
    before: usize,
    ends: [(&str, End); 2],
) -> CommandResult<(std::ops::Range<usize>, End, usize)> {
    let first = before + 2;
    let error = "ERR numkeys should be greater than 0";
    let keys = bounded(&args[first - 1], 1.., error)? as usize;
    let Some([end, options @ ..]) = args.get(first + keys..) else {
        return Err(CommandError::Syntax);
    };
    let end = keyword(end, ends)?;
    let count = match options {
        [] => 1,
        [name, count, ..] if name.eq_ignore_ascii_case(b"count") => {
            bounded(count, 1.., "ERR count should be greater than 0")?
        }
        _ => return Err(CommandError::Syntax),
    };
    if options.len() > 2 {
        return Err(CommandError::Syntax);
    }
    Ok((first..first + keys, end, count as usize))
}

/// `ZMPOP numkeys key … MIN | MAX [COUNT count]`, with so many arguments `before` these: from the first sorted set that exists.
pub(crate) fn pop_first(call: &mut CommandCall, before: usize) -> CommandResult {
    let (keys, highest, count) = parse_mpop(call.args, before, [("min", false), ("max", true)])?;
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
