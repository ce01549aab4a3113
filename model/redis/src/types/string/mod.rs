//! Whole strings: `GET`, `SET` and their kin, of one key or several.
//!
//! Invariant: `SET`, `SETEX`, `PSETEX` and `MSET` write short values without reading the old ones.

pub(crate) mod bitfield;
pub(crate) mod bitmap;
pub(crate) mod conditional;
pub(crate) mod counter;
pub(crate) mod increx;
pub mod lcs;
pub mod msetex;
pub(crate) mod set_options;
pub(crate) mod string_edit;
pub(super) mod string_type;

use super::generic::expire::{self, ExpiryOrigin, ExpiryUnit};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::strings::StoredString;
use crate::layout::value::ValueKind;
use crate::reply::{self, ReplyWriter};
use bytes::Bytes;
use set_options::{SetCommandKind, SetCondition, SetOptions};

/// The longest string, in bytes, as Redis's default for `proto-max-bulk-len`.
pub const STRING_BYTES_MAX: u64 = 512 * 1024 * 1024;

/// The most bytes of strings in one reply. It does not apply to `GET`, whose reply the router
/// [fetches](crate::internal::download) in chunks.
const ANSWERED_BYTES_MAX: u64 = crate::reply::BYTES_MAX as u64;

const ANSWER_TOO_LONG: CommandError = CommandError::Of(
    "ERR the reply would have more than 200 MiB, nothing was written: GET the string, or parts of it with GETRANGE",
);

/// Refuses a reply that is too long. This comes before any write, because a replaced value exists only in the reply.
pub(crate) fn check_answer(bytes: u64) -> CommandResult<()> {
    let fits = bytes <= ANSWERED_BYTES_MAX;
    fits.ok_or(ANSWER_TOO_LONG)
}

/// The part `[from, to)` of `length` bytes or bits that `start` and `end` name, both included; `None` if it is empty. Negative
/// numbers count from the end. As in Redis, an `end` before the beginning names the first one.
fn span_of(start: i64, end: i64, length: u64) -> Option<(u64, u64)> {
    let from_end = |index: i64| match index {
        ..0 => index.saturating_add(length as i64).max(0),
        _ => index,
    };
    let (start, end) = (from_end(start), from_end(end).min(length as i64 - 1));
    (start <= end).then(|| (start as u64, end as u64 + 1))
}

/// `GET key`.
pub(crate) fn get(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let Some(value) = call.read(&key) else {
        return Ok(reply::nil(call.protocol));
    };
    // Strings in one record are read most often, and take the fast path.
    if value.kind == ValueKind::String {
        return Ok(reply::bulk(value.payload()));
    }
    let text = StoredString::new(&key, value).ok_or(CommandError::WrongType)?;
    Ok(text.reply(call))
}

/// The reply of a write command that answers its key's string, and has found none.
fn missed(call: &mut CommandCall) -> Bytes {
    call.notify(EventClasses::MISS, "keymiss", 1);
    reply::nil(call.protocol)
}

/// The string at a key that is about to be replaced.
fn get_replaced(call: &mut CommandCall, key: &Bytes) -> CommandResult {
    let Some(text) = call.read_string(key)? else {
        return Ok(missed(call));
    };
    check_answer(text.len())?;
    Ok(text.reply(call))
}

/// `SET key value [NX | XX | IFEQ v | IFNE v | IFDEQ digest | IFDNE digest] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`.
pub(crate) fn set(call: &mut CommandCall) -> CommandResult {
    if call.args.len() == 3 {
        put_string(call, call.key(1), (1, 2), None)?;
        return Ok(reply::ok());
    }
    let options = set_options::parse(SetCommandKind::Set, &call.args[3..])?;
    let expires_at_ms = options.expiry.map(|it| expire::expiry_ms(call, &it));
    let expires_at_ms = expires_at_ms.transpose()?;
    let key = call.key(1);
    let mut answer = None;
    if options.get {
        answer = Some(get_replaced(call, &key)?);
    }
    let holds = match options.condition {
        None => true,
        Some(SetCondition::Absent) => call.read(&key).is_none(),
        Some(SetCondition::Present) => call.read(&key).is_some(),
        Some(SetCondition::Compared(comparison)) => {
            let text = call.read_string(&key)?;
            comparison.holds(call.txn, text.as_ref(), options.compared_with)?
        }
    };
    if !holds {
        return Ok(answer.unwrap_or_else(|| reply::nil(call.protocol)));
    }
    put_with_options(call, key, 1, &options, expires_at_ms)?;
    Ok(answer.unwrap_or_else(reply::ok))
}

/// Sets `key`, which the argument at `key_at` names, to the argument behind that one. The options' condition holds.
fn put_with_options(
    call: &mut CommandCall,
    key: Bytes,
    key_at: usize,
    options: &SetOptions<'_>,
    mut expires_at_ms: Option<u64>,
) -> CommandResult<()> {
    if options.keep_expiry {
        expires_at_ms = call.read(&key).and_then(|value| value.expires_at_ms);
    }
    put_string(call, key, (key_at, key_at + 1), expires_at_ms)?;
    if options.expiry.is_some() && expires_at_ms > Some(call.context.now_ms) {
        call.notify(EventClasses::GENERIC, "expire", key_at);
    }
    Ok(())
}

/// Sets `key`, which the argument at `key_at` names, to the argument at `index`. If the expiry has already passed, this deletes the key.
fn put_string(
    call: &mut CommandCall,
    key: Bytes,
    (key_at, index): (usize, usize),
    expires_at_ms: Option<u64>,
) -> CommandResult<()> {
    if expires_at_ms.is_some_and(|at| at <= call.expired_until_ms()) {
        call.delete_and_notify(key);
        return Ok(());
    }
    let before = call.kind_before_overwrite(&key);
    if call.uploaded.contains(&index) {
        call.adopt(key, expires_at_ms, &call.args[index])?;
    } else {
        call.put_string(key, expires_at_ms, &call.args[index])?;
    }
    if before.is_some() {
        call.notify_overwritten(&call.key(key_at), before);
    }
    call.notify(EventClasses::STRING, "set", key_at);
    Ok(())
}

/// `SETNX key value`.
pub(crate) fn setnx(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    if call.read(&key).is_some() {
        return Ok(reply::int(0));
    }
    put_string(call, key, (1, 2), None)?;
    Ok(reply::int(1))
}

/// `SETEX key seconds value`, `PSETEX key milliseconds value`.
pub(crate) fn setex(call: &mut CommandCall, unit: ExpiryUnit) -> CommandResult {
    let expiry = set_options::ExpiryOption {
        unit,
        origin: ExpiryOrigin::Now,
        number: &call.args[2],
    };
    let expires_at_ms = expire::expiry_ms(call, &expiry)?;
    put_string(call, call.key(1), (1, 3), Some(expires_at_ms))?;
    call.notify(EventClasses::GENERIC, "expire", 1);
    Ok(reply::ok())
}

/// `GETSET key value`.
pub(crate) fn getset(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let before = get_replaced(call, &key)?;
    put_string(call, key, (1, 2), None)?;
    Ok(before)
}

/// `GETDEL key`.
pub(crate) fn getdel(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let Some(text) = call.read_string(&key)? else {
        return Ok(missed(call));
    };
    check_answer(text.len())?;
    let answer = text.reply(call);
    call.delete_and_notify(key);
    Ok(answer)
}

/// `GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`. The options are checked before the key,
/// the number of an expiry after it.
pub(crate) fn getex(call: &mut CommandCall) -> CommandResult {
    let options = set_options::parse(SetCommandKind::GetEx, &call.args[2..])?;
    let key = call.key(1);
    let Some(text) = call.read_string(&key)? else {
        return Ok(missed(call));
    };
    check_answer(text.len())?;
    let answer = text.reply(call);
    let value = text.into_value();
    if let Some(expiry) = options.expiry {
        let at = expire::expiry_ms(call, &expiry)?;
        expire::set_expiry(call, key, &value, at);
    } else if options.persist && value.expires_at_ms.is_some() {
        call.put(key, value.with_expiry(None));
        call.notify(EventClasses::GENERIC, "persist", 1);
    }
    Ok(answer)
}

/// `MGET key …`: nil for a key that does not exist or holds something else.
pub(crate) fn mget(call: &mut CommandCall) -> CommandResult {
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(call.args.len() - 1);
    let mut bytes = 0;
    for index in 1..call.args.len() {
        let key = call.key(index);
        match call.read_string(&key) {
            Ok(Some(text)) => {
                bytes += text.len();
                check_answer(bytes)?;
                text.add_to(&mut reply, call)
            }
            _ => reply.nil(),
        };
    }
    Ok(reply.finish())
}

/// `MSET key value …`: a key that is named twice gets its last value.
pub(crate) fn mset(call: &mut CommandCall) -> CommandResult {
    check_pairs(call)?;
    for index in (1..call.args.len()).step_by(2) {
        put_string(call, call.key(index), (index, index + 1), None)?;
    }
    Ok(reply::ok())
}

/// `MSETNX key value …`: all or none.
pub(crate) fn msetnx(call: &mut CommandCall) -> CommandResult {
    check_pairs(call)?;
    for index in (1..call.args.len()).step_by(2) {
        let key = call.key(index);
        if call.read(&key).is_some() {
            return Ok(reply::int(0));
        }
    }
    mset(call)?;
    Ok(reply::int(1))
}

fn check_pairs(call: &CommandCall) -> CommandResult<()> {
    (call.args.len() % 2 == 1).ok_or_else(|| call.wrong_arity())
}
