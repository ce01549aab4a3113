//! Lists: `LPUSH RPUSH LPUSHX RPUSHX LPOP RPOP LRANGE LINDEX LSET LINSERT LREM LTRIM LPOS LMOVE RPOPLPUSH LMPOP`.
//! [`position`] says where the elements are.
//! [`collection_type`](super::collection_type) has the commands that other collections share, such as `LLEN`.
//!
//! Access to both ends costs the same in a list of any length. So does access by index, as long as no element was
//! removed from or inserted into the middle.

use super::arguments::{bounded, keyword};
use super::zset::zset_pop::parse_mpop;
use crate::call::{CommandCall, CommandResult};
use crate::continue_if;
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::collection::Collection;
use crate::layout::position::{self, ListEnd, PositionedElement};
use crate::layout::value::ValueKind;
use crate::number::{integer, integer_within, positive, range_within};
use crate::rdb::{Listpack, RdbWriter, kind};
use crate::reply::{self, ReplyWriter};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::ops::ControlFlow;

/// The bytes of encoded elements that Redis keeps in one `listpack`, with its default `list-max-listpack-size`.
const LISTPACK_BYTES_MAX: usize = 8 << 10;

const ENDS: [(&str, ListEnd); 2] = [("left", ListEnd::Left), ("right", ListEnd::Right)];

fn open(call: &mut CommandCall) -> CommandResult<Option<Collection>> {
    call.open_at(1, ValueKind::List)
}

/// Adds an element to an end.
pub(crate) fn add(call: &mut CommandCall, list: &mut Collection, end: ListEnd, value: &[u8]) {
    position::push(call, list, end, Bytes::copy_from_slice(value));
}

/// Whether Redis would store these elements in one `listpack`. Stops reading at the first element that does not fit.
pub(super) fn fits_listpack(view: &dyn View, list: &Collection) -> bool {
    let mut listpack = Listpack::default();
    position::visit(list, view, false, &mut |_, element| {
        listpack.text(&element[..element.len().min(LISTPACK_BYTES_MAX)]);
        continue_if(listpack.element_bytes() <= LISTPACK_BYTES_MAX)
    });
    listpack.element_bytes() <= LISTPACK_BYTES_MAX
}

/// The event of a push to an end.
fn push_event(end: ListEnd) -> &'static str {
    match end {
        ListEnd::Left => "lpush",
        ListEnd::Right => "rpush",
    }
}

/// The event of a pop from an end.
pub(crate) fn pop_event(end: ListEnd) -> &'static str {
    match end {
        ListEnd::Left => "lpop",
        ListEnd::Right => "rpop",
    }
}

/// `LPUSH key element …`, `RPUSH key element …`: returns the new length.
pub(crate) fn push(call: &mut CommandCall, end: ListEnd) -> CommandResult {
    let key = call.key(1);
    let list = call.open_or_create(&key, ValueKind::List)?;
    push_all(call, list, end)
}

/// `LPUSHX key element …`, `RPUSHX key element …`: as [`push`], but only if the list exists.
pub(crate) fn pushx(call: &mut CommandCall, end: ListEnd) -> CommandResult {
    match open(call)? {
        Some(list) => push_all(call, list, end),
        None => Ok(reply::int(0)),
    }
}

fn push_all(call: &mut CommandCall, mut list: Collection, end: ListEnd) -> CommandResult {
    for value in &call.args[2..] {
        add(call, &mut list, end, value);
    }
    call.save_and_notify(&list, push_event(end));
    Ok(reply::int(list.len() as i64))
}

/// `LPOP key [count]`, `RPOP key [count]`.
pub(crate) fn pop(call: &mut CommandCall, end: ListEnd) -> CommandResult {
    let count = match &call.args[2..] {
        [] => None,
        [count] => Some(positive(count)?),
        _ => return Err(call.wrong_arity()),
    };
    let Some(mut list) = open(call)? else {
        return Ok(match count {
            Some(_) => reply::nil_array(call.protocol),
            None => reply::nil(call.protocol),
        });
    };
    let number = usize::try_from(count.unwrap_or(1)).unwrap_or(usize::MAX);
    let popped = position::pop(call, &mut list, end, number);
    if !popped.is_empty() {
        call.save_and_notify(&list, pop_event(end));
    }
    Ok(match count {
        Some(_) => reply::bulks(call.protocol, popped.iter()),
        None => reply::bulk(&popped[0]),
    })
}

/// `LMPOP numkeys key … LEFT | RIGHT [COUNT count]`, with so many arguments `before` these: from the first list that exists.
pub(crate) fn pop_first(call: &mut CommandCall, before: usize) -> CommandResult {
    let (keys, end, count) = parse_mpop(call.args, before, ENDS)?;
    let Some((index, mut list)) = call.open_first(keys, ValueKind::List)? else {
        return Ok(reply::nil_array(call.protocol));
    };
    let popped = position::pop(call, &mut list, end, count);
    call.save_and_notify(&list, pop_event(end));
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(2).bulk(&call.args[index]).bulks(&popped);
    Ok(reply.finish())
}

/// `LRANGE key start stop`.
pub(crate) fn lrange(call: &mut CommandCall) -> CommandResult {
    let (start, stop) = (integer(&call.args[2])?, integer(&call.args[3])?);
    let list = open(call)?;
    let found = list.and_then(|list| {
        let (start, stop) = range_within(start, stop, list.meta.size)?;
        list.foresee(call, (stop - start) as usize);
        Some(position::range(&list, &*call.txn, start, stop))
    });
    let values = found.unwrap_or_default().into_iter().map(|it| it.1);
    Ok(reply::bulks(call.protocol, values))
}

/// The element at an index as typed. Negative indexes count from the end.
fn at_index(call: &CommandCall, list: &Collection, index: i64) -> Option<PositionedElement> {
    let (index, _) = range_within(index, index, list.meta.size)?;
    position::range(list, &*call.txn, index, index).pop()
}

/// `LINDEX key index`.
pub(crate) fn lindex(call: &mut CommandCall) -> CommandResult {
    let Some(list) = open(call)? else {
        return Ok(reply::nil(call.protocol));
    };
    let index = integer(&call.args[2])?;
    Ok(match at_index(call, &list, index) {
        Some((_, value)) => reply::bulk(&value),
        None => reply::nil(call.protocol),
    })
}

/// `LSET key index element`.
pub(crate) fn lset(call: &mut CommandCall) -> CommandResult {
    let list = open(call)?.ok_or(CommandError::NoSuchKey)?;
    let index = integer(&call.args[2])?;
    let (position, _) =
        at_index(call, &list, index).ok_or(CommandError::Of("ERR index out of range"))?;
    let value = Bytes::copy_from_slice(&call.args[3]);
    position::set(call, &list, &position, value);
    call.notify(EventClasses::LIST, "lset", 1);
    Ok(reply::ok())
}

/// `LINSERT key BEFORE | AFTER pivot element`: the new length, or -1 if there is no such pivot.
pub(crate) fn linsert(call: &mut CommandCall) -> CommandResult {
    let after = keyword(&call.args[2], [("before", false), ("after", true)])?;
    let Some(mut list) = open(call)? else {
        return Ok(reply::int(0));
    };
    // The positions of the element before the pivot, of the pivot, and of the element after it.
    let (mut before, mut pivot, mut next) = (None, None, None);
    position::visit(&list, &*call.txn, false, &mut |position, value| {
        if pivot.is_some() {
            next = Some(position.to_vec());
            return ControlFlow::Break(());
        }
        if value == &call.args[3][..] {
            pivot = Some(position.to_vec())
        } else {
            before = Some(position.to_vec())
        }
        ControlFlow::Continue(())
    });
    let Some(pivot) = pivot else {
        return Ok(reply::int(-1));
    };
    let value = &call.args[4];
    let (left, right, pivot_side, end) = if after {
        (Some(pivot), next, ListEnd::Left, ListEnd::Right)
    } else {
        (before, Some(pivot), ListEnd::Right, ListEnd::Left)
    };
    let copy = Bytes::copy_from_slice(value);
    match left.as_deref().zip(right.as_deref()) {
        Some(neighbours) => position::insert(call, &mut list, neighbours, pivot_side, copy),
        None => position::push(call, &mut list, end, copy),
    }
    call.save_and_notify(&list, "linsert");
    Ok(reply::int(list.len() as i64))
}

/// `LREM key count element`: removes so many equal elements from the beginning, or from the end if
/// `count` is negative. It removes all if `count` is 0.
pub(crate) fn lrem(call: &mut CommandCall) -> CommandResult {
    let count = integer_within(&call.args[2], -i64::MAX, i64::MAX)?;
    let Some(mut list) = open(call)? else {
        return Ok(reply::int(0));
    };
    let limit = match usize::try_from(count.unsigned_abs()) {
        Ok(0) | Err(_) => usize::MAX,
        Ok(limit) => limit,
    };
    let mut doomed = Vec::new();
    position::visit(&list, &*call.txn, count < 0, &mut |position, value| {
        if value == &call.args[3][..] {
            doomed.push(position.to_vec());
        }
        continue_if(doomed.len() < limit)
    });
    if !doomed.is_empty() {
        position::remove(call, &mut list, doomed.iter().map(|position| &position[..]));
        call.save_and_notify(&list, "lrem");
    }
    Ok(reply::int(doomed.len() as i64))
}

/// `LTRIM key start stop`.
pub(crate) fn ltrim(call: &mut CommandCall) -> CommandResult {
    let (start, stop) = (integer(&call.args[2])?, integer(&call.args[3])?);
    let Some(mut list) = open(call)? else {
        return Ok(reply::ok());
    };
    match range_within(start, stop, list.meta.size) {
        Some((start, stop)) if stop - start + 1 == list.meta.size => {
            call.notify(EventClasses::LIST, "ltrim", 1)
        }
        Some((start, stop)) => {
            position::trim(call, &mut list, start, stop);
            call.save_and_notify(&list, "ltrim");
        }
        None => call.clear_and_notify(list, "ltrim"),
    }
    Ok(reply::ok())
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN length]`.
pub(crate) fn lpos(call: &mut CommandCall) -> CommandResult {
    let (mut rank, mut count, mut length_max) = (1, None, 0);
    for option in call.args[3..].chunks(2) {
        let [name, value] = option else {
            return Err(CommandError::Syntax);
        };
        match &name.to_ascii_lowercase()[..] {
            b"rank" => {
                rank = integer_within(value, -i64::MAX, i64::MAX)?;
                if rank == 0 {
                    return Err(CommandError::Of(
                        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the \
                         second ... or use negative to start from the end of the list",
                    ));
                }
            }
            b"count" => count = Some(bounded(value, 0.., "ERR COUNT can't be negative")?),
            b"maxlen" => length_max = bounded(value, 0.., "ERR MAXLEN can't be negative")?,
            _ => return Err(CommandError::Syntax),
        }
    }
    let list = open(call)?;
    let mut found = Vec::new();
    if let Some(list) = list {
        let limit = match count.unwrap_or(1) {
            0 => usize::MAX,
            count => count as usize,
        };
        let (mut skip, mut visited) = (rank.unsigned_abs() - 1, 0);
        position::visit(&list, &*call.txn, rank < 0, &mut |_, value| {
            visited += 1;
            if value == &call.args[2][..] {
                let index = if rank < 0 {
                    list.meta.size as i64 - visited
                } else {
                    visited - 1
                };
                found.extend((skip == 0).then_some(index));
                skip = skip.saturating_sub(1);
            }
            continue_if(found.len() < limit && visited as u64 != length_max)
        });
    }
    if count.is_none() {
        return Ok(match found.first() {
            Some(index) => reply::int(*index),
            None => reply::nil(call.protocol),
        });
    }
    Ok(reply::array_of(call.protocol, found, ReplyWriter::int))
}

/// `LMOVE source destination LEFT | RIGHT LEFT | RIGHT`.
pub(crate) fn lmove(call: &mut CommandCall) -> CommandResult {
    let ends = ends(call.args)?;
    move_element(call, ends)
}

/// The ends of the source and the destination among the arguments of `LMOVE`.
pub(crate) fn ends(args: &[Bytes]) -> CommandResult<(ListEnd, ListEnd)> {
    Ok((keyword(&args[3], ENDS)?, keyword(&args[4], ENDS)?))
}

/// `RPOPLPUSH source destination`.
pub(crate) fn rpoplpush(call: &mut CommandCall) -> CommandResult {
    move_element(call, (ListEnd::Right, ListEnd::Left))
}

pub(crate) fn move_element(
    call: &mut CommandCall,
    (from_end, to_end): (ListEnd, ListEnd),
) -> CommandResult {
    let (from, to) = (call.key(1), call.key(2));
    let Some(mut source) = call.open(&from, ValueKind::List)? else {
        return Ok(reply::nil(call.protocol));
    };
    if from == to {
        let popped = position::pop(call, &mut source, from_end, 1);
        add(call, &mut source, to_end, &popped[0]);
        call.save_and_notify(&source, push_event(to_end));
        call.notify_changed(&source, pop_event(from_end));
        return Ok(reply::bulk(&popped[0]));
    }
    let mut destination = call.open_or_create(&to, ValueKind::List)?;
    let popped = position::pop(call, &mut source, from_end, 1);
    add(call, &mut destination, to_end, &popped[0]);
    // As in Redis, the element arrives before it leaves.
    call.save_and_notify(&destination, push_event(to_end));
    call.save_and_notify(&source, pop_event(from_end));
    Ok(reply::bulk(&popped[0]))
}

/// Writes the value as `DUMP` has it.
pub(super) fn dump(view: &dyn View, from: &Collection, out: &mut RdbWriter) {
    out.begin(kind::LIST).length(from.len());
    position::visit(from, view, false, &mut |_, element| {
        out.text(element);
        continue_if(out.goes_on())
    });
}
