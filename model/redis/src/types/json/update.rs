//! What the commands have in common that change each match of one type, such as `JSON.ARRAPPEND`.
//!
//! JSONPath gives an array with an answer for each match, which is a null if the match has another type. A legacy path
//! changes all matches, too, and gives the answer for the last one.

use super::edit_matches::JsonMatchAddresses;
use super::output::JsonWriter;
use super::parse_text::ParsedJson;
use super::work_limit::JsonWorkBudget;
use super::{Json, JsonPath, NO_KEY};
use crate::call::{CommandCall, CommandResult};
use crate::command_codec::RespVersion;
use crate::reply::ReplyWriter;
use crate::types::data_type::TypeResult;
use rangekv_model::memory::make;

/// The result of [`update`].
pub(super) struct JsonUpdateResult<T> {
    pub path: JsonPath,
    /// For each match; `None` = it has another type.
    pub answers: Vec<Option<T>>,
}

/// As [`update_if`], with the path in the second argument, if each answer is a change.
pub(super) fn update<T>(
    call: &mut CommandCall,
    change: impl FnMut(&JsonWorkBudget, &mut Json) -> TypeResult<Option<T>>,
) -> TypeResult<JsonUpdateResult<T>> {
    update_if(call, super::path_at(call.args, 2), |_| true, change)
}

/// Applies `change` to each match in the document of the first key. Saves the document if one of the answers `is_change`.
pub(super) fn update_if<T>(
    call: &mut CommandCall,
    path: &[u8],
    is_change: fn(&T) -> bool,
    mut change: impl FnMut(&JsonWorkBudget, &mut Json) -> TypeResult<Option<T>>,
) -> TypeResult<JsonUpdateResult<T>> {
    let stored = call.document(1)?.ok_or(NO_KEY)?;
    let work = JsonWorkBudget::of(call.txn);
    let path = JsonPath::read(&work, path)?;
    let mut document = ParsedJson::read(&work, stored.payload())?.json;
    let targets = JsonMatchAddresses::new(&work, &path.select(&work, &document)?)?;
    make(targets.len() * size_of::<Option<T>>());
    let mut answers = Vec::from_iter((0..targets.len()).map(|_| None));
    targets.each(&mut document, &mut |position, value| {
        answers[position] = change(&work, value)?;
        Ok(())
    })?;
    if answers.iter().flatten().any(is_change) {
        let text = JsonWriter::document(&work, &document)?;
        call.save_document(stored.expires_at_ms, &text);
    }
    Ok(JsonUpdateResult { path, answers })
}

impl<T> JsonUpdateResult<T> {
    /// The answer for a legacy path. `or` ends the error if there is none.
    pub fn last(&self, or: &str) -> TypeResult<&T> {
        let last = self.answers.iter().flatten().next_back();
        last.ok_or_else(|| self.path.missing(or))
    }

    pub fn reply(
        &self,
        protocol: RespVersion,
        or: &str,
        write: impl for<'r> Fn(&'r mut ReplyWriter, &T) -> &'r mut ReplyWriter,
    ) -> CommandResult {
        let mut reply = ReplyWriter::new(protocol);
        if self.path.is_legacy() {
            write(&mut reply, self.last(or)?);
        } else {
            reply.array(self.answers.len());
            for answer in &self.answers {
                match answer {
                    Some(answer) => write(&mut reply, answer),
                    None => reply.nil(),
                };
            }
        }
        Ok(reply.finish())
    }
}
