//! Parts of strings: `APPEND`, `STRLEN`, `GETRANGE`, `SUBSTR`, `SETRANGE`.
//!
//! Edits keep the key's expiry.

use super::{STRING_BYTES_MAX, check_answer};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::strings::{StoredString, StringEdit};
use crate::number::integer;
use crate::reply;
use crate::types::arguments::unsigned;
use bytes::Bytes;

/// `APPEND key value`: the new length.
pub(crate) fn append(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let addition = &call.args[2];
    let Some(text) = call.read_string(&key)? else {
        call.put_string(key, None, addition)?;
        call.notify(EventClasses::STRING, "append", 1);
        return Ok(reply::int(addition.len() as i64));
    };
    let length = add(call, &key, text, addition)?;
    call.notify(EventClasses::STRING, "append", 1);
    Ok(reply::int(length as i64))
}

/// Adds to the end of the string `text` at `key`. Returns the new length.
pub(crate) fn add(
    call: &mut CommandCall,
    key: &Bytes,
    text: StoredString<'_>,
    addition: &[u8],
) -> CommandResult<u64> {
    let before = text.len();
    let length = checked_length(before, addition.len() as u64)?;
    let mut edit = StringEdit::new(key, Some(text), length);
    edit.write(&*call.txn, before, addition);
    edit.save(call).map(|()| length)
}

/// `STRLEN key`: 0 if there is no such key.
pub(crate) fn strlen(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let text = call.read_string(&key)?;
    Ok(reply::int(text.map_or(0, |text| text.len() as i64)))
}

/// `GETRANGE key start end`, `SUBSTR key start end`: both ends inclusive, negative ones
/// counted from the end of the string.
pub(crate) fn getrange(call: &mut CommandCall) -> CommandResult {
    let start = integer(&call.args[2])?;
    let end = integer(&call.args[3])?;
    let key = call.key(1);
    let Some(text) = call.read_string(&key)? else {
        return Ok(reply::bulk(b""));
    };
    let (from, to) = part(text.len(), start, end);
    check_answer(to - from)?;
    Ok(text.reply_part(call, from, to))
}

/// The offsets `[from, to)` of a part of a string of `length` bytes.
fn part(length: u64, start: i64, end: i64) -> (u64, u64) {
    if start < 0 && end < 0 && start > end {
        return (0, 0);
    }
    super::span_of(start, end, length).unwrap_or((0, 0))
}

/// `SETRANGE key offset value`: the new length. Bytes between the old end and the offset become
/// zeros; an empty value changes nothing.
pub(crate) fn setrange(call: &mut CommandCall) -> CommandResult {
    let offset = unsigned(&call.args[2], "ERR offset is out of range")?;
    let patch = &call.args[3];
    let key = call.key(1);
    let text = call.read_string(&key)?;
    if patch.is_empty() {
        return Ok(reply::int(text.map_or(0, |text| text.len() as i64)));
    }
    let end = checked_length(offset, patch.len() as u64)?;
    let mut edit = StringEdit::new(&key, text, end);
    let length = edit.len();
    edit.write(&*call.txn, offset, patch);
    edit.save(call)?;
    call.notify(EventClasses::STRING, "setrange", 1);
    Ok(reply::int(length as i64))
}

/// The sum of two lengths, or an error if no string may be so long.
fn checked_length(before: u64, addition: u64) -> CommandResult<u64> {
    match before.checked_add(addition) {
        Some(length) if length <= STRING_BYTES_MAX => Ok(length),
        _ => Err(CommandError::StringTooLong),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_are_inclusive_and_count_from_both_ends() {
        let text = b"This is a string";
        for (start, end, expected) in [
            (0, 3, "This"),
            (-3, -1, "ing"),
            (0, -1, "This is a string"),
            (10, 100, "string"),
            (5, 4, ""),
            (-1, -5, ""),
            (100, 200, ""),
            (-100, 0, "T"),
            (-100, -100, "T"),
            (-100, -99, "T"),
            (i64::MIN, i64::MAX, "This is a string"),
            (i64::MAX, i64::MIN, ""),
        ] {
            let (from, to) = part(text.len() as u64, start, end);
            let part = &text[from as usize..to as usize];
            assert_eq!(part, expected.as_bytes(), "{start} {end}");
        }
        assert_eq!(part(0, 0, -1), (0, 0));
    }

    #[test]
    fn lengths_are_bounded() {
        assert!(checked_length(STRING_BYTES_MAX - 1, 1).is_ok());
        assert!(checked_length(STRING_BYTES_MAX, 1).is_err());
        assert!(checked_length(u64::MAX, 1).is_err());
    }
}
