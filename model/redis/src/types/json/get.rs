//! Reading values as text: `JSON.GET`, `JSON.MGET`.

use super::output::{JsonWhitespace, JsonWriter, REPLY_TOO_LARGE};
use super::parse_text::ParsedJson;
use super::work_limit::JsonWorkBudget;
use super::{Json, JsonPath};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::reply::{self, ReplyWriter};
use crate::types::data_type::TypeResult;
use rangekv_model::memory::make;
use std::borrow::Cow;
use std::collections::BTreeSet;

/// `JSON.GET key [INDENT text] [NEWLINE text] [SPACE text] [path …]`. Several paths give an object with a member for each.
pub(crate) fn get(call: &mut CommandCall) -> CommandResult {
    let (format, typed) = options(call.args)?;
    let Some(stored) = call.document(1)? else {
        return Ok(reply::nil(call.protocol));
    };
    let work = JsonWorkBudget::of(call.txn);
    let paths = typed.iter().map(|it| JsonPath::read(&work, it));
    let paths = paths.collect::<TypeResult<Vec<_>>>()?;
    if let [path] = &paths[..] {
        let text = text_at(&work, stored.payload(), path, format)?;
        return Ok(reply::bulk(&text.ok_or_else(|| path.missing(""))?));
    }
    let document = ParsedJson::read(&work, stored.payload())?.json;
    let is_legacy = paths.iter().all(JsonPath::is_legacy);
    let mut seen = BTreeSet::new();
    let distinct = paths.iter().filter(|path| seen.insert(path.text()));
    let mut output = JsonWriter::reply(&work, format);
    output.object(distinct.map(|it| (it.text(), it)), |output, path| {
        let is_found = write(output, &path.select(&work, &document)?, is_legacy)?;
        is_found.ok_or_else(|| path.missing(""))
    })?;
    Ok(reply::bulk(&output.finish()))
}

/// `JSON.MGET key … path`. A key of another type counts as missing.
pub(crate) fn mget(call: &mut CommandCall) -> CommandResult {
    let path_at = call.args.len() - 1;
    let all = Vec::from_iter((1..path_at).map(|at| call.document(at).ok().flatten()));
    let work = JsonWorkBudget::of(call.txn);
    let path = JsonPath::read(&work, &call.args[path_at])?;
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(all.len());
    for stored in &all {
        let text = match stored {
            Some(stored) => text_at(&work, stored.payload(), &path, JsonWhitespace::default())?,
            None => None,
        };
        match text {
            Some(text) if reply.written() + text.len() > reply::BYTES_MAX => {
                return Err(REPLY_TOO_LARGE);
            }
            Some(text) => reply.bulk(&text),
            None => reply.nil(),
        };
    }
    Ok(reply.finish())
}

/// The format, and at least one path.
fn options(args: &[bytes::Bytes]) -> TypeResult<(JsonWhitespace<'_>, Vec<&[u8]>)> {
    let (mut format, mut paths) = (JsonWhitespace::default(), Vec::new());
    let mut rest = args[2..].iter();
    while let Some(arg) = rest.next() {
        let is = |word: &str| arg.eq_ignore_ascii_case(word.as_bytes());
        let option = match () {
            () if is("indent") => &mut format.indent,
            () if is("newline") => &mut format.newline,
            () if is("space") => &mut format.space,
            // An option of RedisJSON 1. Nothing is escaped that need not be.
            () if is("noescape") => continue,
            () if is("format") => return Err(CommandError::UnsupportedOption("FORMAT".into())),
            () => {
                paths.push(&arg[..]);
                continue;
            }
        };
        let text = rest.next();
        *option = text.ok_or_else(|| CommandError::Arity("json.get".into()))?;
    }
    if paths.is_empty() {
        paths.push(b".");
    }
    Ok((format, paths))
}

/// The text of a path's matches in a stored document; `None` if a legacy path has none.
fn text_at<'s>(
    work: &JsonWorkBudget,
    stored: &'s [u8],
    path: &JsonPath,
    format: JsonWhitespace<'_>,
) -> TypeResult<Option<Cow<'s, [u8]>>> {
    let (stored, path) = path.narrow(work, stored)?;
    if path.is_root() && format == JsonWhitespace::default() {
        make(stored.len());
        return Ok(Some(if path.is_legacy() {
            stored.into()
        } else {
            [b"[", stored, b"]"].concat().into()
        }));
    }
    let document = ParsedJson::read(work, stored)?.json;
    let mut output = JsonWriter::reply(work, format);
    let matches = path.select(work, &document)?;
    let is_found = write(&mut output, &matches, path.is_legacy())?;
    Ok(is_found.then(|| output.finish().into()))
}

/// Writes the first match for a legacy path, and else an array of all. Returns whether it has written.
fn write(output: &mut JsonWriter<'_>, matches: &[&Json], is_legacy: bool) -> TypeResult<bool> {
    match matches.first() {
        None if is_legacy => return Ok(false),
        Some(first) if is_legacy => output.value(first)?,
        _ => output.array(matches.iter().copied())?,
    }
    Ok(true)
}
