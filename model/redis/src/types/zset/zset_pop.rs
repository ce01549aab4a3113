//! Commands that remove members from the ends of sorted sets, or choose random ones:
//! `ZPOPMIN ZPOPMAX ZMPOP ZRANDMEMBER`.

use super::zset_range::reply_members;
use super::EVERYTHING;
use crate::call::{CommandCall, CommandResult};
use crate::continue_if;
use crate::error::CommandError;
use crate::layout::collection::Collection;
use crate::layout::value::ValueKind;
use crate::number::{integer_within, parse_int, positive};
use crate::random::{self, Random};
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
    let mut popped = Vec::new();
    let everything: (&[u8], &[u8]) = (&[], EVERYTHING);
    zset::visit(
        &set,
        &*call.txn,
        everything,
        highest,
        &mut |member, score| {
            popped.push((Bytes::copy_from_slice(member), score));
            continue_if(popped.len() < count)
        },
    );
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

/// `ZPOPMIN key [count]`.
pub(crate) fn zpopmin(call: &mut CommandCall<'_, '_>) -> CommandResult {
    pop_from(call, false)
}

/// `ZPOPMAX key [count]`.
pub(crate) fn zpopmax(call: &mut CommandCall<'_, '_>) -> CommandResult {
    pop_from(call, true)
}

fn pop_from(call: &mut CommandCall<'_, '_>, highest: bool) -> CommandResult {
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

/// `ZMPOP numkeys key … MIN | MAX [COUNT count]`: from the first sorted set that exists.
pub(crate) fn zmpop(call: &mut CommandCall<'_, '_>) -> CommandResult {
    pop_first(call, 0)
}

/// `ZMPOP` with so many arguments before its own.
pub(crate) fn pop_first(call: &mut CommandCall<'_, '_>, before: usize) -> CommandResult {
    let (keys, highest, count) = parse_mpop(&call.args[before..], [b"min", b"max"])?;
    for index in keys.start + before..keys.end + before {
        let key = call.key(index);
        let Some(set) = call.open(&key, ValueKind::SortedSet)? else {
            continue;
        };
        let popped = pop(call, set, highest, count);
        let mut reply = ReplyWriter::new(call.protocol);
        reply.array(2).bulk(&call.args[index]).array(popped.len());
        for (member, score) in &popped {
            reply.array(2).bulk(member).double(*score);
        }
        return Ok(reply.finish());
    }
    Ok(reply::nil_array(call.protocol))
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`: a negative count may answer a member repeatedly.
pub(crate) fn zrandmember(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let mut random = Random::new(call.context.seed);
    let Some(count) = call.args.get(2) else {
        let Some(set) = zset::open(call)? else {
            return Ok(reply::nil(call.protocol));
        };
        return Ok(reply::bulk(&random::one(call, &set, &mut random).0));
    };
    let count = integer_within(count, -i64::MAX, i64::MAX)?;
    let with_scores = match &call.args[3..] {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"withscores") => true,
        _ => return Err(CommandError::Syntax),
    };
    if with_scores && count.unsigned_abs() > i64::MAX as u64 / 2 {
        return Err(CommandError::Of("ERR value is out of range"));
    }
    let Some(set) = zset::open(call)? else {
        return Ok(reply::empty_array());
    };
    let chosen: Vec<(Bytes, f64)> = random::choose(call, &set, count, &mut random)?
        .into_iter()
        .map(|(member, record)| (member, zset::score_from(&record)))
        .collect();
    Ok(reply_members(call, &chosen, with_scores))
}
