//! Hashes: `HSET HSETNX HMSET HGET HMGET HGETALL HKEYS HVALS HEXISTS HSTRLEN HINCRBY HINCRBYFLOAT`.
//! `HLEN`, `HDEL` and `HRANDFIELD` are in [`collection_type`](super::collection_type). `HSCAN` is in [`scan`](super::generic::scan).
//!
//! How fields are stored and ordered is in [`collection`](crate::layout::collection).

pub(crate) mod hash_expiry;

use super::data_type::{BAD_CONTENT, TypeResult};
use crate::call::{CommandCall, CommandResult};
use crate::continue_if;
use crate::error::CommandError;
use crate::layout::collection::Collection;
use crate::layout::value::ValueKind;
use crate::long_double::LongDouble;
use crate::number::{integer, parse_int};
use crate::rdb::{HashField, RdbWriter, field_ttls, kind};
use crate::reply::{self, ReplyWriter, push_int};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::ops::ControlFlow;

/// Redis's `hash-max-listpack-entries` and `hash-max-listpack-value`.
pub(crate) const SMALL_ENTRIES_MAX: usize = 512;
pub(crate) const SMALL_BYTES_MAX: usize = 64;

fn open(call: &mut CommandCall) -> CommandResult<Option<Collection>> {
    call.open_at(1, ValueKind::Hash)
}

fn open_or_create(call: &mut CommandCall) -> CommandResult<Collection> {
    let key = call.key(1);
    call.open_or_create(&key, ValueKind::Hash)
}

/// The value of the field that the second argument names.
fn field(call: &mut CommandCall) -> CommandResult<Option<Bytes>> {
    let hash = open(call)?;
    Ok(hash.and_then(|hash| hash.member(&*call.txn, &call.args[2])))
}

/// Sets one field; returns whether it is new.
pub(crate) fn put(
    call: &mut CommandCall,
    hash: &mut Collection,
    field: &[u8],
    value: &[u8],
) -> bool {
    let long = field.len().max(value.len()) > SMALL_BYTES_MAX;
    let new = hash.put_member(call, field, value);
    hash.grow_if(long || hash.len() > SMALL_ENTRIES_MAX);
    new
}

/// `HSET key field value …`: returns how many fields are new.
pub(crate) fn hset(call: &mut CommandCall) -> CommandResult {
    set_fields(call).map(reply::int)
}

/// `HMSET key field value …`.
pub(crate) fn hmset(call: &mut CommandCall) -> CommandResult {
    set_fields(call).map(|_| reply::ok())
}

fn set_fields(call: &mut CommandCall) -> CommandResult<i64> {
    if !call.args.len().is_multiple_of(2) {
        return Err(call.wrong_arity());
    }
    let mut hash = open_or_create(call)?;
    // Redis goes by the number of pairs, even if fields repeat.
    hash.grow_if(call.args.len() / 2 - 1 > SMALL_ENTRIES_MAX);
    let mut new = 0;
    for [field, value] in call.args[2..].as_chunks().0 {
        new += i64::from(put(call, &mut hash, field, value));
        hash_expiry::forget(call, &mut hash, field);
    }
    call.save_and_notify(&hash, "hset");
    Ok(new)
}

/// `HSETNX key field value`: 1 if it was set.
pub(crate) fn hsetnx(call: &mut CommandCall) -> CommandResult {
    let mut hash = open_or_create(call)?;
    if hash.member(&*call.txn, &call.args[2]).is_some() {
        return Ok(reply::int(0));
    }
    put(call, &mut hash, &call.args[2], &call.args[3]);
    call.save_and_notify(&hash, "hset");
    Ok(reply::int(1))
}

/// `HGET key field`.
pub(crate) fn hget(call: &mut CommandCall) -> CommandResult {
    Ok(match field(call)? {
        Some(value) => reply::bulk(&value),
        None => reply::nil(call.protocol),
    })
}

/// `HMGET key field …`.
pub(crate) fn hmget(call: &mut CommandCall) -> CommandResult {
    let hash = open(call)?;
    let value = |field: &Bytes| hash.as_ref()?.member(&*call.txn, field);
    let values = call.args[2..].iter().map(value);
    Ok(reply::bulks_or_nils(call.protocol, values))
}

/// `HGETALL key`, `HKEYS key`, `HVALS key`.
pub(crate) fn all(call: &mut CommandCall, fields: bool, values: bool) -> CommandResult {
    let hash = open(call)?;
    let size = hash.as_ref().map_or(0, Collection::len);
    let mut reply = ReplyWriter::new(call.protocol);
    if fields && values {
        reply.map(size)
    } else {
        reply.array(size)
    };
    let mut visited = 0;
    if let Some(hash) = hash {
        hash.foresee(call, size);
        hash.members(&*call.txn, 0, &mut |_, field, value| {
            visited += 1;
            if fields {
                reply.bulk(field);
            }
            if values {
                reply.bulk(value);
            }
            ControlFlow::Continue(())
        });
    }
    assert_eq!(visited, size, "fields of a hash, and its size");
    Ok(reply.finish())
}

/// `HEXISTS key field`.
pub(crate) fn hexists(call: &mut CommandCall) -> CommandResult {
    Ok(reply::int(i64::from(field(call)?.is_some())))
}

/// `HSTRLEN key field`: 0 if there is no such field.
pub(crate) fn hstrlen(call: &mut CommandCall) -> CommandResult {
    Ok(reply::int(
        field(call)?.map_or(0, |value| value.len() as i64),
    ))
}

/// `HINCRBY key field increment`: a missing field counts as 0.
pub(crate) fn hincrby(call: &mut CommandCall) -> CommandResult {
    let by = integer(&call.args[3])?;
    let mut hash = open_or_create(call)?;
    let before = match hash.member(&*call.txn, &call.args[2]) {
        Some(value) => {
            parse_int(&value).ok_or(CommandError::Of("ERR hash value is not an integer"))?
        }
        None => 0,
    };
    let after = before.checked_add(by).ok_or(CommandError::Overflow)?;
    let mut digits = Vec::with_capacity(20);
    push_int(&mut digits, after);
    put(call, &mut hash, &call.args[2], &digits);
    call.save_and_notify(&hash, "hincrby");
    Ok(reply::int(after))
}

/// `HINCRBYFLOAT key field increment`.
pub(crate) fn hincrbyfloat(call: &mut CommandCall) -> CommandResult {
    let by = LongDouble::parse(&call.args[3]).ok_or(CommandError::NotFloat)?;
    if by.is_infinite() {
        return Err(CommandError::Of("ERR value is NaN or Infinity"));
    }
    let mut hash = open_or_create(call)?;
    let before = match hash.member(&*call.txn, &call.args[2]) {
        Some(value) => {
            LongDouble::parse(&value).ok_or(CommandError::Of("ERR hash value is not a float"))?
        }
        None => LongDouble::ZERO,
    };
    let after = before.add(by).to_decimal().ok_or(CommandError::NotFinite)?;
    put(call, &mut hash, &call.args[2], after.as_bytes());
    call.save_and_notify(&hash, "hincrbyfloat");
    Ok(reply::bulk(after.as_bytes()))
}

/// Writes the value as `DUMP` has it.
pub(super) fn dump(view: &dyn View, from: &Collection, out: &mut RdbWriter) {
    // The metadata may name a time even if no expiry time is left.
    let has_expiries = from.meta.next_expiry_ms;
    if let Some(earliest_ms) = has_expiries.and_then(|_| hash_expiry::next_expiry(from, view)) {
        return dump_with_expiries(view, from, earliest_ms, out);
    }
    out.begin(kind::HASH).length(from.len());
    from.members(view, 0, &mut |_, field, value| {
        out.text(field).text(value);
        continue_if(out.goes_on())
    });
}

/// Adds the content of a `RESTORE`.
pub(super) fn fill(
    call: &mut CommandCall,
    to: &mut Collection,
    fields: &[HashField],
) -> TypeResult {
    for field in fields {
        put(call, to, &field.name, &field.value).ok_or(BAD_CONTENT)?;
        if field.expiry_ms.is_some() {
            hash_expiry::set_expiry(call, to, &field.name, field.expiry_ms);
        }
    }
    Ok(())
}

/// Writes a hash that has a record per field. It reads the expiry times between two scans: an engine may hold a lock during a scan.
fn dump_with_expiries(view: &dyn View, hash: &Collection, earliest_ms: u64, out: &mut RdbWriter) {
    const PAGE_BYTES: usize = 64 << 10;
    field_ttls::begin(out, hash.len(), earliest_ms);
    let mut next = Some(0);
    while let Some(from) = next.take().filter(|_| out.goes_on()) {
        let (mut fields, mut bytes, mut last) = (Vec::new(), 0, from);
        hash.members(view, from, &mut |place, name, value| {
            next = Some(place).filter(|place| bytes >= PAGE_BYTES && *place != last);
            if next.is_none() {
                (bytes, last) = (bytes + name.len() + value.len() + 32, place);
                fields.push((Bytes::copy_from_slice(name), Bytes::copy_from_slice(value)));
            }
            continue_if(next.is_none())
        });
        for (name, value) in fields {
            let expiry_ms = hash_expiry::expiry_of(hash, view, &name);
            let field = HashField {
                name,
                value,
                expiry_ms,
            };
            field_ttls::write(out, &field, earliest_ms);
        }
    }
}
