//! Sets: `SADD SISMEMBER SMISMEMBER SMEMBERS SMOVE SPOP SRANDMEMBER`. `SINTER` and its
//! kin are in [`set_algebra`], `SSCAN` is in [`scan`](super::generic::scan).
//! [`collection_type`](super::collection_type) has the commands that other collections share, such as `SCARD`.
//!
//! How members are stored and ordered is in [`collection`](crate::layout::collection).

pub(crate) mod set_algebra;

use crate::call::{CommandCall, CommandResult};
use crate::continue_if;
use crate::error::CommandError;
use crate::layout::collection::Collection;
use crate::layout::meta::ObjectEncoding;
use crate::layout::value::ValueKind;
use crate::number::{integer_within, parse_int, positive};
use crate::random::{self, Random};
use crate::rdb::{RdbWriter, kind};
use crate::reply::{self, ReplyWriter};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::ops::ControlFlow;

/// Redis's `set-max-intset-entries`, `set-max-listpack-entries`, `set-max-listpack-value`.
pub(crate) const INTEGERS_MAX: usize = 512;
pub(crate) const SMALL_ENTRIES_MAX: usize = 128;
pub(crate) const SMALL_BYTES_MAX: usize = 64;

fn open(call: &mut CommandCall) -> CommandResult<Option<Collection>> {
    call.open_at(1, ValueKind::Set)
}

/// Adds a member; returns whether it is new.
pub(crate) fn add(call: &mut CommandCall, set: &mut Collection, member: &[u8]) -> bool {
    let new = set.put_member(call, member, &[]);
    if new {
        let size = set.len();
        set.meta.encoding = match set.meta.encoding {
            ObjectEncoding::Integers if parse_int(member).is_some() && size <= INTEGERS_MAX => {
                ObjectEncoding::Integers
            }
            ObjectEncoding::Integers | ObjectEncoding::Small
                if size <= SMALL_ENTRIES_MAX && member.len() <= SMALL_BYTES_MAX =>
            {
                ObjectEncoding::Small
            }
            _ => ObjectEncoding::Large,
        };
    }
    new
}

/// `SADD key member …`: returns how many members are new.
pub(crate) fn sadd(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let mut set = call.open_or_create(&key, ValueKind::Set)?;
    let mut new = 0;
    for member in &call.args[2..] {
        new += i64::from(add(call, &mut set, member));
    }
    if new > 0 {
        call.save_and_notify(&set, "sadd");
    }
    Ok(reply::int(new))
}

/// `SISMEMBER key member`.
pub(crate) fn sismember(call: &mut CommandCall) -> CommandResult {
    let set = open(call)?;
    let found = set.is_some_and(|set| set.member(&*call.txn, &call.args[2]).is_some());
    Ok(reply::int(i64::from(found)))
}

/// `SMISMEMBER key member …`.
pub(crate) fn smismember(call: &mut CommandCall) -> CommandResult {
    let set = open(call)?;
    let value = |member: &Bytes| set.as_ref()?.member(&*call.txn, member);
    let found = call.args[2..]
        .iter()
        .map(|it| i64::from(value(it).is_some()));
    Ok(reply::array_of(call.protocol, found, ReplyWriter::int))
}

/// `SMEMBERS key`.
pub(crate) fn smembers(call: &mut CommandCall) -> CommandResult {
    let set = open(call)?;
    let mut reply = ReplyWriter::new(call.protocol);
    reply.set(set.as_ref().map_or(0, Collection::len));
    if let Some(set) = set {
        let mut visited = 0;
        set.foresee(call, set.len());
        set.members(&*call.txn, 0, &mut |_, member, _| {
            reply.bulk(member);
            visited += 1;
            ControlFlow::Continue(())
        });
        assert_eq!(visited, set.len(), "members of a set, and its size");
    }
    Ok(reply.finish())
}

/// `SMOVE source destination member`: 1 if it was in the source.
pub(crate) fn smove(call: &mut CommandCall) -> CommandResult {
    let (from, to) = (call.key(1), call.key(2));
    let member = &call.args[3];
    // If the source does not exist, the command does not look at the destination.
    if call.read(&from).is_none() {
        return Ok(reply::int(0));
    }
    let source = call.open(&from, ValueKind::Set)?;
    let mut destination = call.open_or_create(&to, ValueKind::Set)?;
    let Some(mut source) = source else {
        return Ok(reply::int(0));
    };
    if from == to {
        let found = source.member(&*call.txn, member).is_some();
        return Ok(reply::int(i64::from(found)));
    }
    if !source.remove_member(call, member) {
        return Ok(reply::int(0));
    }
    call.save_and_notify(&source, "srem");
    if add(call, &mut destination, member) {
        call.save_and_notify(&destination, "sadd");
    }
    Ok(reply::int(1))
}

/// `SPOP key [count]`: removes and answers random members.
pub(crate) fn spop(call: &mut CommandCall) -> CommandResult {
    let mut random = Random::new(call.context.seed);
    let count = match &call.args[2..] {
        [] => None,
        [count] => Some(positive(count)?),
        _ => return Err(CommandError::Syntax),
    };
    let set = open(call)?;
    let Some(count) = count else {
        let Some(mut set) = set else {
            return Ok(reply::nil(call.protocol));
        };
        let (member, _) = random::one(call, &set, &mut random);
        set.remove_member(call, &member);
        call.save_and_notify(&set, "spop");
        return Ok(reply::bulk(&member));
    };
    let mut reply = ReplyWriter::new(call.protocol);
    let Some(mut set) = set.filter(|_| count > 0) else {
        reply.set(0);
        return Ok(reply.finish());
    };
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let chosen = random::distinct(call, &set, count, &mut random);
    reply.set(chosen.len());
    let all = chosen.len() == set.len();
    for (member, _) in &chosen {
        reply.bulk(member);
        if !all {
            set.remove_member(call, member);
        }
    }
    if all {
        call.clear_and_notify(set, "spop")
    } else {
        call.save_and_notify(&set, "spop")
    }
    Ok(reply.finish())
}

/// `SRANDMEMBER key [count]`: a negative count may answer a member repeatedly.
pub(crate) fn srandmember(call: &mut CommandCall) -> CommandResult {
    let mut random = Random::new(call.context.seed);
    let count = match &call.args[2..] {
        [] => None,
        [count] => Some(integer_within(count, -i64::MAX, i64::MAX)?),
        _ => return Err(CommandError::Syntax),
    };
    let set = open(call)?;
    match (set, count) {
        (None, None) => Ok(reply::nil(call.protocol)),
        (None, Some(_)) => Ok(reply::empty_array()),
        (Some(set), None) => Ok(reply::bulk(&random::one(call, &set, &mut random).0)),
        (Some(set), Some(count)) => {
            let chosen = random::choose(call, &set, count, &mut random)?;
            Ok(reply::bulks(call.protocol, chosen.iter().map(|it| &it.0)))
        }
    }
}

/// Writes the value as `DUMP` has it.
pub(super) fn dump(view: &dyn View, from: &Collection, out: &mut RdbWriter) {
    out.begin(kind::SET).length(from.len());
    from.members(view, 0, &mut |_, member, _| {
        out.text(member);
        continue_if(out.goes_on())
    });
}
