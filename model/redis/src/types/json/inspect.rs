//! Facts about values: `JSON.TYPE`, `STRLEN`, `ARRLEN`, `ARRINDEX`, `OBJLEN`, `OBJKEYS`, `RESP`, `DEBUG`.
//!
//! JSONPath gives an array with an answer for each match, which is a null if the match has another type. A legacy path gives
//! the answer for its first match. What is missing gives a null in some commands and an error in others, as in Redis.

use super::compare::{self, NumberEquality};
use super::output::{JsonWriter, REPLY_TOO_LARGE};
use super::parse_text::ParsedJson;
use super::work_limit::JsonWorkBudget;
use super::{Json, JsonPath, NO_KEY, path_at, type_name, wrong_type};
use crate::call::{CommandCall, CommandResult};
use crate::command_codec::RespVersion;
use crate::number::integer;
use crate::reply::{self, ReplyWriter};
use crate::types::data_type::TypeResult;
use bytes::Bytes;
use std::cmp::Ordering;

/// Why a command has no answer. All but the first arise only with a legacy path.
enum JsonInspectError<'a> {
    Key,
    Match,
    /// The first match has another type.
    Type(&'a Json),
}

/// Answers for the key at `key_at`, and the path behind it. `answer` returns whether the match has the right type, and only then
/// writes. `instead` gives the reply if there is no answer; `None` is a null.
fn inspect(
    call: &mut CommandCall,
    key_at: usize,
    mut answer: impl FnMut(&JsonWorkBudget, &Json, &mut ReplyWriter) -> TypeResult<bool>,
    instead: impl FnOnce(JsonInspectError<'_>, &JsonPath) -> TypeResult<Option<Bytes>>,
) -> CommandResult {
    let stored = call.document(key_at)?;
    let work = JsonWorkBudget::of(call.txn);
    let mut reply = ReplyWriter::new(call.protocol);
    let path = JsonPath::read(&work, path_at(call.args, key_at + 1))?;
    let instead = |lack: JsonInspectError<'_>| -> CommandResult {
        Ok(instead(lack, &path)?.unwrap_or_else(|| reply::nil(call.protocol)))
    };
    let Some(stored) = stored else {
        return instead(JsonInspectError::Key);
    };
    let (part, rest) = path.narrow(&work, stored.payload())?;
    let document = ParsedJson::read(&work, part)?.json;
    let matches = rest.select(&work, &document)?;
    if !path.is_legacy() {
        reply.array(matches.len());
        for value in matches {
            if !answer(&work, value, &mut reply)? {
                reply.nil();
            }
            if reply.written() > reply::BYTES_MAX {
                return Err(REPLY_TOO_LARGE);
            }
        }
    } else if let Some(first) = matches.first() {
        if !answer(&work, first, &mut reply)? {
            return instead(JsonInspectError::Type(first));
        }
    } else {
        return instead(JsonInspectError::Match);
    }
    Ok(reply.finish())
}

/// An `answer` for [`inspect`]: the length of a match, if it has the right type.
fn length(
    of: fn(&Json) -> Option<usize>,
) -> impl Fn(&JsonWorkBudget, &Json, &mut ReplyWriter) -> TypeResult<bool> {
    move |_, value, reply| Ok(of(value).map(|it| reply.int(it as i64)).is_some())
}

/// `JSON.TYPE key [path]`. In RESP3, an array of one element encloses the reply.
pub(crate) fn type_of(call: &mut CommandCall) -> CommandResult {
    let answer = |_: &JsonWorkBudget, value: &Json, reply: &mut ReplyWriter| {
        reply.bulk(type_name(value).as_bytes());
        Ok(true)
    };
    let types = inspect(call, 1, answer, |_, _| Ok(None))?;
    Ok(match call.protocol {
        RespVersion::Resp2 => types,
        RespVersion::Resp3 => [b"*1\r\n", &types[..]].concat().into(),
    })
}

/// `JSON.STRLEN key [path]`, in bytes.
pub(crate) fn strlen(call: &mut CommandCall) -> CommandResult {
    let length = length(|value| value.as_str().map(str::len));
    inspect(call, 1, length, |lack, path| match lack {
        JsonInspectError::Key if path.is_legacy() => Ok(None),
        JsonInspectError::Key => Err(NO_KEY),
        JsonInspectError::Match => Err(path.missing("")),
        JsonInspectError::Type(found) => Err(wrong_type("string", found)),
    })
}

/// `JSON.ARRLEN key [path]`.
pub(crate) fn arrlen(call: &mut CommandCall) -> CommandResult {
    let length = length(|value| value.as_array().map(Vec::len));
    inspect(call, 1, length, |lack, path| match lack {
        JsonInspectError::Key if path.is_legacy() => Ok(None),
        JsonInspectError::Key => Err(NO_KEY),
        JsonInspectError::Match => Err(path.missing("")),
        JsonInspectError::Type(_) => Err(path.missing(" or not an array")),
    })
}

/// `JSON.ARRINDEX key path value [start [stop]]`. The stop is excluded, and 0 is the end.
pub(crate) fn arrindex(call: &mut CommandCall) -> CommandResult {
    call.at_most(6)?;
    let [start, stop] = [4, 5].map(|at| call.args.get(at).map_or(Ok(0), |it| integer(it)));
    let (start, stop) = (start?, stop?);
    let wanted = ParsedJson::read(&JsonWorkBudget::of(call.txn), &call.args[3])?.json;
    let answer = |work: &JsonWorkBudget, value: &Json, reply: &mut ReplyWriter| {
        let Some(elements) = value.as_array() else {
            return Ok(false);
        };
        let length = elements.len() as i64;
        let stop = if stop <= 0 { length + stop } else { stop };
        let mut found = -1;
        for at in super::arrays::nearest(start, elements.len()) as i64..stop.min(length) {
            let element = &elements[at as usize];
            let order = compare::order(work, element, &wanted, NumberEquality::ByValueAndType)?;
            if order == Some(Ordering::Equal) {
                found = at;
                break;
            }
        }
        reply.int(found);
        Ok(true)
    };
    inspect(call, 1, answer, |lack, path| match lack {
        JsonInspectError::Key | JsonInspectError::Match => Err(path.missing("")),
        JsonInspectError::Type(found) => Err(wrong_type("array", found)),
    })
}

/// `JSON.OBJLEN key [path]`.
pub(crate) fn objlen(call: &mut CommandCall) -> CommandResult {
    let length = length(|value| value.as_object().map(|it| it.len()));
    inspect(call, 1, length, |lack, path| match lack {
        JsonInspectError::Key if !path.is_legacy() => Err(path.missing(" or not an object")),
        JsonInspectError::Key | JsonInspectError::Match => Ok(None),
        JsonInspectError::Type(found) => Err(wrong_type("object", found)),
    })
}

/// `JSON.OBJKEYS key [path]`.
pub(crate) fn objkeys(call: &mut CommandCall) -> CommandResult {
    let answer = |work: &JsonWorkBudget, value: &Json, reply: &mut ReplyWriter| {
        let Some(members) = value.as_object() else {
            return Ok(false);
        };
        reply.array(members.len());
        for name in members.keys() {
            work.charge_text(name.len())?;
            reply.bulk(name.as_bytes());
        }
        Ok(true)
    };
    inspect(call, 1, answer, |lack, path| match lack {
        JsonInspectError::Key if !path.is_legacy() => Err(NO_KEY),
        JsonInspectError::Key | JsonInspectError::Match => Ok(None),
        JsonInspectError::Type(_) => Err(path.missing(" or not an object")),
    })
}

/// `JSON.RESP key [path]`. An array begins with `[`, and an object with `{`.
pub(crate) fn resp(call: &mut CommandCall) -> CommandResult {
    let answer = |work: &JsonWorkBudget, value: &Json, reply: &mut ReplyWriter| {
        write_resp(work, value, reply).map(|()| true)
    };
    inspect(call, 1, answer, |lack, path| match lack {
        JsonInspectError::Key => Ok(None),
        JsonInspectError::Match | JsonInspectError::Type(_) => Err(path.missing("")),
    })
}

/// Writes a value in the types of RESP.
pub(super) fn write_resp(
    work: &JsonWorkBudget,
    value: &Json,
    reply: &mut ReplyWriter,
) -> TypeResult {
    work.charge(4)?;
    work.charge_text(value.as_str().map_or(0, str::len))?;
    match value {
        Json::Null => reply.nil(),
        Json::Bool(flag) => reply.simple(if *flag { "true" } else { "false" }),
        Json::Number(number) => match number.as_i64() {
            Some(integer) => reply.int(integer),
            None => reply.double(number.as_f64().unwrap_or_default()),
        },
        Json::String(text) => reply.bulk(text.as_bytes()),
        Json::Array(elements) => {
            reply.array(1 + elements.len()).simple("[");
            let write = |element| write_resp(work, element, reply);
            return elements.iter().try_for_each(write);
        }
        Json::Object(members) => {
            reply.array(1 + 2 * members.len()).simple("{");
            return members.iter().try_for_each(|(name, value)| {
                work.charge_text(name.len())?;
                write_resp(work, value, reply.bulk(name.as_bytes()))
            });
        }
    };
    Ok(())
}

/// `JSON.DEBUG MEMORY key [path]`, which answers the bytes of compact text, and `JSON.DEBUG HELP`.
pub(crate) fn debug(call: &mut CommandCall) -> CommandResult {
    if call.args[1].eq_ignore_ascii_case(b"help") {
        let lines = [
            "MEMORY <key> [path] - answers the bytes of a value",
            "HELP                - answers this text",
        ];
        return Ok(reply::lines(call.protocol, &lines));
    }
    let bytes = |work: &JsonWorkBudget, value: &Json, reply: &mut ReplyWriter| {
        reply.int(JsonWriter::compact(work, value)?.len() as i64);
        Ok(true)
    };
    inspect(call, 2, bytes, |lack, path| match lack {
        JsonInspectError::Key if path.is_legacy() => Ok(Some(reply::int(0))),
        JsonInspectError::Key => Ok(Some(reply::empty_array())),
        JsonInspectError::Match | JsonInspectError::Type(_) => Err(path.missing("")),
    })
}
