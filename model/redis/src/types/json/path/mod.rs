//! Paths: JSONPath, which begins with `$`, and the dotted *legacy* paths of RedisJSON 1.
//!
//! jsonpath-rust parses a path, after [`translate`] has given it the standard form. [`select`] and [`filter`] evaluate the
//! syntax tree, because the crate's own evaluation can't be bounded or interrupted.

mod filter;
mod patterns;
mod select;
mod skim;
mod translate;

use super::Json;
use super::work_limit::{JsonWorkBudget, TOO_MUCH};
use crate::error::{CommandError, printable};
use crate::types::data_type::TypeResult;
use jsonpath_rust::parser::model::{Segment, Selector};
use jsonpath_rust::parser::parse_json_path;
use rangekv_model::memory::make;
use select::PathEvaluation;
use std::sync::Arc;

const BYTES_MAX: usize = 16 << 10;
/// The [work](JsonWorkBudget) and the memory of parsing one byte.
const PARSE_UNITS: usize = 64;
const PARSE_BYTES: usize = 512;
/// The parser backtracks, so each level of functions is charged so many times the work.
const CALL_FACTOR: usize = 4;

/// A parsed path. Its clones share their memory.
#[derive(Clone, Debug)]
pub struct JsonPath {
    text: Arc<str>,
    is_legacy: bool,
    segments: Arc<[Segment]>,
}

impl JsonPath {
    /// Parses JSONPath or a legacy path. The error quotes it. The thread's [meter](rangekv_model::meter) is charged first.
    pub fn parse(text: &str) -> Result<JsonPath, String> {
        JsonPath::read(&JsonWorkBudget::default(), text.as_bytes()).map_err(reason)
    }

    fn of(text: &str) -> Result<JsonPath, String> {
        let is_legacy = !matches!(text.as_bytes(), [b'$'] | [b'$', b'.' | b'[', ..]);
        let parsed = match text {
            "$" | "." => Ok(Vec::new()),
            _ if text.len() > BYTES_MAX => Err("it has more than 16 KiB"),
            _ if !is_legacy => segments(text),
            _ if text.starts_with('.') => segments(&format!("${text}")),
            _ => segments(&format!("$.{text}")),
        };
        let quoted = |why| format!("invalid JSON path '{}': {why}", printable(text.as_bytes()));
        Ok(JsonPath {
            segments: parsed.map_err(quoted)?.into(),
            text: text.into(),
            is_legacy,
        })
    }

    /// The values that it selects, in the order of RFC 9535. Fails if that is too much work.
    pub fn find<'a>(&self, document: &'a Json) -> Result<Vec<&'a Json>, String> {
        self.select(&JsonWorkBudget::default(), document)
            .map_err(reason)
    }

    /// Parses an argument of a command.
    pub(super) fn read(work: &JsonWorkBudget, typed: &[u8]) -> TypeResult<JsonPath> {
        let bytes = typed.len().min(BYTES_MAX);
        let pairs = typed[..bytes].windows(2);
        let calls = pairs.filter(|it| matches!(it, [b'a'..=b'z' | 0..=b' ', b'('] | [b'=', b'~']));
        let levels = calls.take(translate::CALLS_MAX).count();
        work.charge(bytes * PARSE_UNITS * CALL_FACTOR.pow(levels as u32))?;
        make(bytes * PARSE_BYTES);
        let parsed = match std::str::from_utf8(typed) {
            Ok(text) => JsonPath::of(text),
            Err(_) => Err(format!(
                "invalid JSON path '{}': it is not UTF-8",
                printable(typed)
            )),
        };
        parsed.map_err(|why| CommandError::Text(format!("ERR {why}")))
    }

    /// As the client has typed it.
    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// With a legacy path, a command answers for one match. With JSONPath it answers an array.
    pub(super) fn is_legacy(&self) -> bool {
        self.is_legacy
    }

    pub(super) fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    /// As [`find`](Self::find), as a part of a command.
    pub(super) fn select<'a>(
        &self,
        work: &JsonWorkBudget,
        root: &'a Json,
    ) -> TypeResult<Vec<&'a Json>> {
        self.select_by(&self.segments, work, root)
    }

    /// For a path that selects nothing: the object that would hold it, if there is one, and the name of the member.
    pub(super) fn vacancy<'a>(
        &self,
        work: &JsonWorkBudget,
        root: &'a Json,
    ) -> TypeResult<(Option<&'a Json>, &str)> {
        let names_one = |it: &Segment| {
            matches!(
                it,
                Segment::Selector(Selector::Name(_) | Selector::Index(_))
            )
        };
        if !self.segments.iter().all(names_one) {
            return Err(CommandError::Of("ERR wrong static path"));
        }
        let Some((Segment::Selector(Selector::Name(name)), before)) = self.segments.split_last()
        else {
            return Err(CommandError::Of("ERR array index out of range"));
        };
        let parent = self.select_by(before, work, root)?.pop();
        Ok((parent.filter(|it| it.is_object()), name))
    }

    /// The error of a legacy path without a fitting match. `or` continues its sentence.
    pub(super) fn missing(&self, or: &str) -> CommandError {
        let shown = printable(self.text.as_bytes());
        CommandError::Text(format!("ERR Path '{shown}' does not exist{or}"))
    }

    fn select_by<'a>(
        &self,
        segments: &[Segment],
        work: &JsonWorkBudget,
        root: &'a Json,
    ) -> TypeResult<Vec<&'a Json>> {
        let mut selection = PathEvaluation {
            work,
            root,
            patterns: Default::default(),
        };
        selection.find(root, segments).map_err(|error| {
            if error != TOO_MUCH {
                return error;
            }
            let shown = printable(self.text.as_bytes());
            CommandError::Text(format!("{error}, by the path '{shown}'"))
        })
    }
}

/// The text of an error, without its code.
fn reason(error: CommandError) -> String {
    error.to_string().trim_start_matches("ERR ").to_owned()
}

fn segments(path: &str) -> Result<Vec<Segment>, &'static str> {
    let parsed = parse_json_path(&translate::to_standard(path)?);
    Ok(parsed.map_err(|_| "syntax error")?.segments)
}
