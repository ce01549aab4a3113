//! Changing arrays: `JSON.ARRAPPEND`, `ARRINSERT`, `ARRPOP`, `ARRTRIM`. Negative indexes count from the end.

use super::output::JsonWriter;
use super::parse_text::ParsedJson;
use super::update::{update, update_if};
use super::work_limit::JsonWorkBudget;
use super::{Json, path_at};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::number::integer;
use crate::types::data_type::TypeResult;

const NO_ARRAY: &str = " or not an array";

/// `JSON.ARRAPPEND key path value …`.
pub(crate) fn append(call: &mut CommandCall) -> CommandResult {
    add(call, 3, None)
}

/// `JSON.ARRINSERT key path index value …`.
pub(crate) fn insert(call: &mut CommandCall) -> CommandResult {
    let index = integer(&call.args[3])?;
    add(call, 4, Some(index))
}

/// `JSON.ARRPOP key [path [index]]`.
pub(crate) fn pop(call: &mut CommandCall) -> CommandResult {
    let args = call.args;
    if args.len() > 3 && args[2].eq_ignore_ascii_case(b"format") {
        return Err(CommandError::UnsupportedOption("FORMAT".into()));
    }
    call.at_most(4)?;
    let index = args.get(3).map_or(Ok(-1), |it| integer(it))?;
    let updated = update_if(call, path_at(args, 2), Option::is_some, |work, value| {
        Ok(match value.as_array_mut() {
            None => None,
            Some(elements) if elements.is_empty() => Some(None),
            Some(elements) => {
                work.charge(elements.len())?;
                let popped = elements.remove(nearest(index, elements.len()));
                Some(Some(JsonWriter::compact(work, &popped)?))
            }
        })
    })?;
    updated.reply(call.protocol, NO_ARRAY, |reply, popped| {
        reply.bulk_or_nil(popped.as_ref())
    })
}

/// `JSON.ARRTRIM key path start stop`. Both are included.
pub(crate) fn trim(call: &mut CommandCall) -> CommandResult {
    let (start, stop) = (integer(&call.args[3])?, integer(&call.args[4])?);
    resize(call, |_, elements| {
        let length = elements.len();
        elements.truncate(nearest(stop, length) + 1);
        let start = usize::try_from(start).unwrap_or_else(|_| nearest(start, length));
        elements.drain(..start.min(elements.len()));
        Ok(())
    })
}

/// The position of the element that is nearest to an index; 0 if there are none.
pub(super) fn nearest(index: i64, length: usize) -> usize {
    let from = if index < 0 { length as i64 } else { 0 };
    (from + index).clamp(0, length.saturating_sub(1) as i64) as usize
}

/// Adds the arguments from `values_at` on, before `index` or else at the end.
fn add(call: &mut CommandCall, values_at: usize, index: Option<i64>) -> CommandResult {
    // As one array, the values count together towards the limits.
    let work = JsonWorkBudget::of(call.txn);
    for typed in &call.args[values_at..] {
        ParsedJson::read(&work, typed)?;
    }
    let joined = [b"[", &call.args[values_at..].join(&b',')[..], b"]"].concat();
    let values = ParsedJson::read(&work, &joined)?;
    resize(call, |work, elements| {
        let length = elements.len() as i64;
        let at = index.map_or(length, |it| if it < 0 { length + it } else { it });
        if !(0..=length).contains(&at) {
            return Err(CommandError::Of("ERR index out of bounds"));
        }
        if let Json::Array(added) = values.copy(work)? {
            elements.splice(at as usize..at as usize, added);
        }
        Ok(())
    })
}

/// Changes each array at the path, and answers the new lengths.
fn resize(
    call: &mut CommandCall,
    change: impl Fn(&JsonWorkBudget, &mut Vec<Json>) -> TypeResult,
) -> CommandResult {
    let updated = update(call, |work, value| {
        let Some(elements) = value.as_array_mut() else {
            return Ok(None);
        };
        work.charge(elements.len())?;
        change(work, elements)?;
        Ok(Some(elements.len() as i64))
    })?;
    updated.reply(call.protocol, NO_ARRAY, |reply, length| reply.int(*length))
}
