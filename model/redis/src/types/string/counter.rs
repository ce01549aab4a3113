//! Strings as numbers: `INCR`, `DECR`, `INCRBY`, `DECRBY`, `INCRBYFLOAT`.
//!
//! A missing key counts as 0, and the key's expiry is kept.

use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::value::{self, TEXT};
use crate::long_double::LongDouble;
use crate::number::{integer, parse_int};
use crate::reply::{self, push_int};

/// `INCR key` (`by` = 1), `DECR key` (`by` = -1).
pub(crate) fn incr(call: &mut CommandCall, by: i64) -> CommandResult {
    let key = call.key(1);
    let text = call.read_string(&key)?;
    let (before, expires_at_ms) = match &text {
        Some(text) => (text.whole().and_then(parse_int), text.expires_at_ms()),
        None => (Some(0), None),
    };
    let before = before.ok_or(CommandError::NotInteger)?;
    let after = before.checked_add(by).ok_or(CommandError::Overflow)?;
    let mut digits = Vec::with_capacity(20);
    push_int(&mut digits, after);
    call.put(key, value::string(0, expires_at_ms, &[&digits]));
    call.notify(EventClasses::STRING, "incrby", 1);
    Ok(reply::int(after))
}

/// `INCRBY key increment`.
pub(crate) fn incrby(call: &mut CommandCall) -> CommandResult {
    let by = integer(&call.args[2])?;
    incr(call, by)
}

/// `DECRBY key decrement`.
pub(crate) fn decrby(call: &mut CommandCall) -> CommandResult {
    let by = integer(&call.args[2])?;
    let overflow = CommandError::Of("ERR decrement would overflow");
    let by = by.checked_neg().ok_or(overflow)?;
    incr(call, by)
}

/// `INCRBYFLOAT key increment`: the sum in plain decimal notation, at most 17 digits after
/// the point.
pub(crate) fn incrbyfloat(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let text = call.read_string(&key)?;
    let (before, expires_at_ms) = match &text {
        Some(text) => (text.float(call.txn), text.expires_at_ms()),
        None => (Some(LongDouble::ZERO), None),
    };
    let before = before.ok_or(CommandError::NotFloat)?;
    let by = LongDouble::parse(&call.args[2]).ok_or(CommandError::NotFloat)?;
    let after = before.add(by).to_decimal().ok_or(CommandError::NotFinite)?;
    let after = after.as_bytes();
    call.put(key, value::string(TEXT, expires_at_ms, &[after]));
    call.notify(EventClasses::STRING, "incrbyfloat", 1);
    Ok(reply::bulk(after))
}
