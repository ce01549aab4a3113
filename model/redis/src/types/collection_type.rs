//! The commands that the types of [`Collection`] share, and their parts of [`data_type`](super::data_type). These types are hashes,
//! lists, sets, sorted sets and suggestions.

use super::data_type::{BAD_CONTENT, ElementOwnership, GarbageVerdict, TypeResult};
use super::{hash, list, set, suggestions, zset};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::layout::collection::Collection;
use crate::layout::keys;
use crate::layout::meta::{CollectionMeta, ObjectEncoding};
use crate::layout::position::ListEnd;
use crate::layout::value::{ValueKind, ValueRecord};
use crate::number::integer_within;
use crate::random::{self, Random};
use crate::rdb::{RdbValue, RdbWriter};
use crate::reply::{self, ReplyWriter};
use bytes::Bytes;
use rangekv_model::eval::View;

/// What `OBJECT ENCODING` answers.
pub(super) fn encoding(view: &dyn View, collection: &Collection) -> &'static str {
    let meta = &collection.meta;
    match (meta.kind, meta.encoding) {
        (ValueKind::Suggestions, _) => "raw",
        (ValueKind::List, _) if list::fits_listpack(view, collection) => "listpack",
        (ValueKind::List, _) => "quicklist",
        (ValueKind::Hash, ObjectEncoding::Small) if meta.next_expiry_ms.is_some() => "listpackex",
        (_, ObjectEncoding::Small) => "listpack",
        (ValueKind::Set, ObjectEncoding::Integers) => "intset",
        (ValueKind::SortedSet, _) => "skiplist",
        _ => "hashtable",
    }
}

/// The number of element records. A member of a sorted set has a record by name and one by score.
pub(super) fn count_records(meta: &CollectionMeta) -> u64 {
    let each = 1 + u64::from(meta.kind == ValueKind::SortedSet);
    meta.size.saturating_mul(each)
}

pub(super) fn dump(view: &dyn View, from: &Collection, out: &mut RdbWriter) {
    match from.meta.kind {
        ValueKind::Hash => hash::dump(view, from, out),
        ValueKind::List => list::dump(view, from, out),
        ValueKind::Set => set::dump(view, from, out),
        ValueKind::SortedSet => zset::dump(view, from, out),
        ValueKind::Suggestions => suggestions::dump(view, from, out),
        other => unreachable!("{other:?} is no collection"),
    }
}

/// Adds the content of a `RESTORE` to a collection that has none of its elements, and saves it.
pub(super) fn fill(call: &mut CommandCall, mut to: Collection, content: RdbValue) -> TypeResult {
    match content {
        RdbValue::Hash(fields) => hash::fill(call, &mut to, &fields)?,
        RdbValue::List(elements) => {
            for element in &elements {
                list::add(call, &mut to, ListEnd::Right, element);
            }
        }
        RdbValue::Set(members) => {
            if !members.iter().all(|member| set::add(call, &mut to, member)) {
                return Err(BAD_CONTENT);
            }
        }
        RdbValue::SortedSet(members) => zset::fill(call, &mut to, &members)?,
        RdbValue::Suggestions(all) => suggestions::fill(call, &mut to, &all)?,
        RdbValue::String(_) | RdbValue::Stream(_) | RdbValue::Json(_) => return Err(BAD_CONTENT),
    }
    call.save(&to);
    Ok(())
}

/// `None` if the metadata can't be read.
pub(super) fn live_records(key: &[u8], value: &ValueRecord<&[u8]>) -> Option<ElementOwnership> {
    let meta = CollectionMeta::parse(value)?;
    if value.is_packed() {
        return Some(ElementOwnership::None);
    }
    let prefix = keys::version_prefix(key, meta.version);
    let collection = Collection::new(Bytes::copy_from_slice(key), meta);
    let end = collection.live_end();
    let judge = Box::new(move |element: &[u8]| {
        if collection.is_live(element) {
            GarbageVerdict::FewLiveUntil(end.clone())
        } else {
            GarbageVerdict::Garbage
        }
    });
    Some(ElementOwnership::ElementRecords { prefix, judge })
}

/// `HLEN`, `LLEN`, `SCARD`, `ZCARD`, `FT.SUGLEN`: the number of elements.
pub(crate) fn len(call: &mut CommandCall, kind: ValueKind) -> CommandResult {
    let collection = call.open_at(1, kind)?;
    Ok(reply::int(collection.map_or(0, |it| it.len() as i64)))
}

/// `HDEL key field …`, `SREM key member …`: returns how many existed. The event has the name of the command.
pub(crate) fn remove(call: &mut CommandCall, kind: ValueKind) -> CommandResult {
    let Some(mut collection) = call.open_at(1, kind)? else {
        return Ok(reply::int(0));
    };
    let mut removed = 0;
    for member in &call.args[2..] {
        removed += i64::from(collection.remove_member(call, member));
    }
    if removed > 0 {
        call.save_and_notify(&collection, call.name);
    }
    Ok(reply::int(removed))
}

/// `HRANDFIELD key [count [WITHVALUES]]`, `ZRANDMEMBER key [count [WITHSCORES]]`: a negative count may answer an element repeatedly.
pub(crate) fn random_members(call: &mut CommandCall, kind: ValueKind) -> CommandResult {
    let mut random = Random::new(call.context.seed);
    let Some(count) = call.args.get(2) else {
        let Some(from) = call.open_at(1, kind)? else {
            return Ok(reply::nil(call.protocol));
        };
        return Ok(reply::bulk(&random::one(call, &from, &mut random).0));
    };
    let count = integer_within(count, -i64::MAX, i64::MAX)?;
    let with_values = match (&call.args[3..], kind) {
        ([], _) => false,
        ([option], ValueKind::Hash) if option.eq_ignore_ascii_case(b"withvalues") => true,
        ([option], ValueKind::SortedSet) if option.eq_ignore_ascii_case(b"withscores") => true,
        _ => return Err(CommandError::Syntax),
    };
    if with_values && count.unsigned_abs() > i64::MAX as u64 / 2 {
        return Err(CommandError::Of("ERR value is out of range"));
    }
    let Some(from) = call.open_at(1, kind)? else {
        return Ok(reply::empty_array());
    };
    let chosen = random::choose(call, &from, count, &mut random)?;
    let mut reply = ReplyWriter::new(call.protocol);
    reply.pairs(chosen.len(), with_values);
    for (member, value) in &chosen {
        reply.pair(with_values).bulk(member);
        if with_values && kind == ValueKind::Hash {
            reply.bulk(value);
        } else if with_values {
            reply.double(zset::score_from(value));
        }
    }
    Ok(reply.finish())
}
