//! Replacing and removing values of any type: `JSON.SET`, `MSET`, `MERGE`, `DEL`, `FORGET`, `CLEAR`.
//!
//! A key keeps its expiry time, even if its whole document is replaced. Of matches within each other, the outermost counts, since
//! the others vanish with it. A merge keeps inner values, so it patches all matches, the innermost first.

use super::edit_matches::JsonMatchAddresses;
use super::output::JsonWriter;
use super::parse_text::ParsedJson;
use super::precision::FloatPrecision;
use super::work_limit::JsonWorkBudget;
use super::{Json, JsonPath, NO_KEY, path_at};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::value::ValueRecord;
use crate::reply;
use crate::types::data_type::TypeResult;
use bytes::Bytes;
use serde_json::Map;
use std::collections::BTreeMap;

/// The mode in which a value is written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JsonSetMode {
    Always,
    IfAbsent,
    IfPresent,
    Merge,
}

/// `JSON.SET key path value [NX | XX] [FPHA type]`.
pub(crate) fn set(call: &mut CommandCall) -> CommandResult {
    let (mut mode, mut precision) = (JsonSetMode::Always, None);
    let mut options = call.args[4..].iter();
    while let Some(option) = options.next() {
        match &option.to_ascii_lowercase()[..] {
            b"nx" if mode == JsonSetMode::Always => mode = JsonSetMode::IfAbsent,
            b"xx" if mode == JsonSetMode::Always => mode = JsonSetMode::IfPresent,
            b"fpha" => {
                let name = options.next().ok_or(call.wrong_arity())?;
                precision = Some(FloatPrecision::parse(name)?);
            }
            b"format" => return Err(CommandError::UnsupportedOption("FORMAT".into())),
            _ => return Err(CommandError::Syntax),
        }
    }
    write_one(call, mode, precision)
}

/// `JSON.MERGE key path patch`.
pub(crate) fn merge(call: &mut CommandCall) -> CommandResult {
    if call.args.len() > 4 {
        return Err(CommandError::Syntax);
    }
    write_one(call, JsonSetMode::Merge, None)
}

/// `JSON.MSET (key path value) …`. Each triple sees those before it.
pub(crate) fn mset(call: &mut CommandCall) -> CommandResult {
    let args = call.args;
    if args.len() % 3 != 1 {
        return Err(call.wrong_arity());
    }
    let positions = (1..args.len()).step_by(3);
    let mut stored = BTreeMap::new();
    for at in positions.clone() {
        if !stored.contains_key(&args[at]) {
            stored.insert(&args[at], call.document(at)?);
        }
    }
    let work = JsonWorkBudget::of(call.txn);
    let (mut texts, mut changes) = (BTreeMap::<&Bytes, Vec<u8>>::new(), Vec::new());
    for at in positions {
        let (key, path) = (&args[at], JsonPath::read(&work, &args[at + 1])?);
        let value = ParsedJson::read(&work, &args[at + 2])?;
        let old = texts.get(key).map(Vec::as_slice);
        let old = old.or(stored[key].as_ref().map(ValueRecord::payload));
        if let Some(text) = written(&work, old, &path, value, JsonSetMode::Always)? {
            texts.insert(key, text);
            changes.push(at);
        }
    }
    for at in changes {
        if let Some(text) = texts.remove(&args[at]) {
            let expires_at_ms = stored[&args[at]].as_ref().and_then(|it| it.expires_at_ms);
            call.put_document(call.key(at), expires_at_ms, &text);
        }
        call.notify(EventClasses::MODULE, "json.mset", at);
    }
    Ok(reply::ok())
}

/// `JSON.DEL key [path]`, `JSON.FORGET key [path]`. As in Redis 8, a document that loses its last value is removed.
pub(crate) fn del(call: &mut CommandCall) -> CommandResult {
    call.at_most(3)?;
    let Some(stored) = call.document(1)? else {
        return Ok(reply::int(0));
    };
    let work = JsonWorkBudget::of(call.txn);
    let path = JsonPath::read(&work, path_at(call.args, 2))?;
    let (removed, rest) = if path.is_root() {
        (1, None)
    } else {
        let mut document = ParsedJson::read(&work, stored.payload())?.json;
        let targets = JsonMatchAddresses::new(&work, &path.select(&work, &document)?)?;
        if targets.len() == 0 {
            return Ok(reply::int(0));
        }
        let removed = targets.remove(&mut document);
        (removed, Some(JsonWriter::document(&work, &document)?))
    };
    match rest.filter(|text| text != b"{}" && text != b"[]") {
        Some(text) => call.put_document(call.key(1), stored.expires_at_ms, &text),
        None => call.delete(call.key(1)),
    }
    call.notify(EventClasses::MODULE, "json.del", 1);
    Ok(reply::int(removed as i64))
}

/// `JSON.CLEAR key [path]`: empties arrays and objects, and sets numbers to 0. Answers how many have changed.
pub(crate) fn clear(call: &mut CommandCall) -> CommandResult {
    let stored = call.document(1)?.ok_or(NO_KEY)?;
    let work = JsonWorkBudget::of(call.txn);
    let path = JsonPath::read(&work, path_at(call.args, 2))?;
    let mut document = ParsedJson::read(&work, stored.payload())?.json;
    let targets = JsonMatchAddresses::new(&work, &path.select(&work, &document)?)?;
    let mut cleared = 0;
    targets.outermost(&mut document, &mut |value| {
        match value {
            Json::Array(elements) if !elements.is_empty() => elements.clear(),
            Json::Object(members) if !members.is_empty() => members.clear(),
            Json::Number(number) if number.as_f64() != Some(0.0) => *number = 0.into(),
            _ => return Ok(()),
        }
        cleared += 1;
        Ok(())
    })?;
    if cleared > 0 {
        let text = JsonWriter::document(&work, &document)?;
        call.save_document(stored.expires_at_ms, &text);
    }
    Ok(reply::int(cleared))
}

fn write_one(
    call: &mut CommandCall,
    mode: JsonSetMode,
    precision: Option<FloatPrecision>,
) -> CommandResult {
    let stored = call.document(1)?;
    let work = JsonWorkBudget::of(call.txn);
    let path = JsonPath::read(&work, &call.args[2])?;
    let value = ParsedJson::rounded(&work, &call.args[3], precision)?;
    let old = stored.as_ref().map(ValueRecord::payload);
    let Some(text) = written(&work, old, &path, value, mode)? else {
        return Ok(reply::nil(call.protocol));
    };
    call.save_document(stored.and_then(|it| it.expires_at_ms), &text);
    Ok(reply::ok())
}

/// The text of the document `old` with a value written at a path; `None` if nothing is written.
fn written(
    work: &JsonWorkBudget,
    old: Option<&[u8]>,
    path: &JsonPath,
    value: ParsedJson,
    mode: JsonSetMode,
) -> TypeResult<Option<Vec<u8>>> {
    let mut document = match (old, path.is_root(), mode) {
        (None, _, JsonSetMode::IfPresent) | (Some(_), true, JsonSetMode::IfAbsent) => {
            return Ok(None);
        }
        (None, false, _) => {
            return Err(CommandError::Of(
                "ERR new objects must be created at the root",
            ));
        }
        (None, true, _) | (Some(_), true, JsonSetMode::Always | JsonSetMode::IfPresent) => {
            return JsonWriter::document(work, &value.json).map(Some);
        }
        (Some(old), ..) => ParsedJson::read(work, old)?.json,
    };
    let targets = JsonMatchAddresses::new(work, &path.select(work, &document)?)?;
    match (targets.len(), mode) {
        (0, JsonSetMode::IfPresent) | (1.., JsonSetMode::IfAbsent) => return Ok(None),
        (0, _) => {
            let (Some(parent), name) = path.vacancy(work, &document)? else {
                return Ok(None);
            };
            JsonMatchAddresses::new(work, &[parent])?.outermost(&mut document, &mut |parent| {
                parent[name] = value.copy(work)?;
                Ok(())
            })?;
        }
        (_, JsonSetMode::Merge) => targets.each(&mut document, &mut |_, target| {
            apply_patch(work, target, value.copy(work)?)
        })?,
        _ => targets.outermost(&mut document, &mut |target| {
            *target = value.copy(work)?;
            Ok(())
        })?,
    }
    JsonWriter::document(work, &document).map(Some)
}

/// JSON Merge Patch (RFC 7396): a member of the patch that is null removes the target's member.
fn apply_patch(work: &JsonWorkBudget, target: &mut Json, patch: Json) -> TypeResult {
    let Json::Object(patch) = patch else {
        *target = patch;
        return Ok(());
    };
    let mut members = match target.take() {
        Json::Object(members) => members,
        _ => Map::new(),
    };
    work.charge(members.keys().map(|name| 1 + name.len() / 64).sum())?;
    members.retain(|name, _| !patch.get(name).is_some_and(Json::is_null));
    for (name, inner) in patch.into_iter().filter(|(_, it)| !it.is_null()) {
        apply_patch(work, members.entry(name).or_insert(Json::Null), inner)?;
    }
    *target = Json::Object(members);
    Ok(())
}
