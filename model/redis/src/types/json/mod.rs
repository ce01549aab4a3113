//! JSON documents, as in Redis 8.
//!
//! A document is one record, whose payload is compact text. A command parses it, selects values by a [`JsonPath`], and writes the
//! whole text again if it has changed something. A read parses only the part to which the names and indexes at the
//! beginning of its path lead.
//!
//! Invariants:
//! - A stored document is within [`DOCUMENT_BYTES_MAX`], [`VALUES_MAX`] and [`DEPTH_MAX`]. So it can be parsed, and recursion
//!   over it is shallow.
//! - Members keep the order in which they were added, and numbers read back as they were stored.
//! - A command that fails at one match changes none.

pub(crate) mod arrays;
mod compare;
mod edit_matches;
pub(crate) mod get;
pub(crate) mod inspect;
mod output;
mod parse_text;
mod path;
mod precision;
pub(crate) mod scalars;
pub(crate) mod set;
#[cfg(test)]
mod tests;
mod update;
mod work_limit;

pub use path::JsonPath;
pub use serde_json::Value as Json;

use crate::call::CommandCall;
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::value::{self, ValueKind, ValueRecord};
use crate::types::data_type::TypeResult;
use bytes::Bytes;
use parse_text::ParsedJson;
use work_limit::JsonWorkBudget;

/// The most bytes of a document's compact text.
pub const DOCUMENT_BYTES_MAX: usize = 32 << 20;
/// The most values in a document, and the most matches of a path. A parsed value takes about 100 bytes.
pub const VALUES_MAX: usize = 1 << 21;
/// The most arrays and objects within each other. serde_json parses no more.
pub const DEPTH_MAX: usize = 127;

const TOO_LARGE: CommandError =
    CommandError::Of("ERR a JSON document can't have more than 32 MiB or 2097152 values");
const TOO_DEEP: CommandError = CommandError::Of(
    "ERR recursion limit exceeded: a JSON document can't have more than 127 levels",
);
const NO_KEY: CommandError =
    CommandError::Of("ERR could not perform this operation on a key that doesn't exist");

/// Parses a document, and [announces](rangekv_model::memory::make) its memory. `None` if it is malformed or beyond the limits.
pub fn parse(text: &[u8]) -> Option<Json> {
    let parsed = ParsedJson::read(&JsonWorkBudget::default(), text);
    Some(parsed.ok()?.json)
}

/// Sets `key` to the document of a `RESTORE`.
pub(super) fn restore(
    call: &mut CommandCall,
    key: &Bytes,
    expires_at_ms: Option<u64>,
    text: &[u8],
) -> TypeResult {
    let work = JsonWorkBudget::of(call.txn);
    let text = output::JsonWriter::document(&work, &ParsedJson::read(&work, text)?.json)?;
    call.put_document(key.clone(), expires_at_ms, &text);
    Ok(())
}

impl CommandCall<'_, '_> {
    /// The record of the document whose key is at `index` of the arguments.
    fn document(&mut self, index: usize) -> TypeResult<Option<ValueRecord<Bytes>>> {
        let key = self.key(index);
        match self.read(&key) {
            Some(value) if value.kind != ValueKind::Json => {
                Err(CommandError::Of("ERR Existing key has wrong Redis type"))
            }
            value => Ok(value),
        }
    }

    /// Writes a text of [`JsonWriter::document`](output::JsonWriter::document).
    fn put_document(&mut self, key: Bytes, expires_at_ms: Option<u64>, text: &[u8]) {
        let record = value::record(ValueKind::Json, 0, expires_at_ms, &[text]);
        self.put(key, record);
    }

    /// Writes the document of the first key, and emits the event that is named after the command.
    fn save_document(&mut self, expires_at_ms: Option<u64>, text: &[u8]) {
        self.put_document(self.key(1), expires_at_ms, text);
        self.notify(EventClasses::MODULE, self.name, 1);
    }

    /// Refuses more than so many arguments, including the name.
    fn at_most(&self, count: usize) -> TypeResult {
        (self.args.len() <= count).ok_or_else(|| self.wrong_arity())
    }
}

/// The path at `index`. Without one, it is the legacy path of the root.
fn path_at(args: &[Bytes], index: usize) -> &[u8] {
    args.get(index).map_or(b".", |path| path)
}

/// What `JSON.TYPE` answers.
fn type_name(value: &Json) -> &'static str {
    match value {
        Json::Null => "null",
        Json::Bool(_) => "boolean",
        Json::Number(number) if number.is_f64() => "number",
        Json::Number(_) => "integer",
        Json::String(_) => "string",
        Json::Array(_) => "array",
        Json::Object(_) => "object",
    }
}

fn wrong_type(expected: &str, found: &Json) -> CommandError {
    CommandError::Text(format!(
        "WRONGTYPE wrong type of path value - expected {expected} but found {}",
        type_name(found)
    ))
}
