//! The regular expressions of a path: `=~`, `search` and `match`.
//!
//! Matching takes at most the length of the text times the size of the compiled pattern. That product is charged.

use crate::error::{CommandError, printable};
use crate::types::data_type::TypeResult;
use crate::types::json::work_limit::JsonWorkBudget;
use rangekv_model::memory::make;
use regex::{Regex, RegexBuilder};

const PATTERN_BYTES_MAX: usize = 1 << 10;
/// The classes of compiled sizes, in bytes. A pattern gets the first one that it fits into.
const SIZES: [usize; 3] = [4 << 10, 64 << 10, 1 << 20];
/// The [work](JsonWorkBudget) of parsing one byte of a pattern. A class of Unicode letters makes that slow.
const PARSE_UNITS: usize = 1 << 10;
const KEPT_MAX: usize = 16;

/// The patterns that one evaluation of a path has compiled.
#[derive(Default)]
pub(super) struct RegexCache(Vec<CompiledRegex>);

struct CompiledRegex {
    pattern: String,
    is_whole: bool,
    /// With its class of size; `None` = the pattern is malformed.
    regex: Option<(Regex, usize)>,
}

impl RegexCache {
    /// Whether the pattern matches a part of the text, or the whole. As in Redis, a malformed one matches nothing.
    pub fn is_match(
        &mut self,
        work: &JsonWorkBudget,
        (pattern, is_whole): (&str, bool),
        text: &str,
    ) -> TypeResult<bool> {
        work.charge_text(pattern.len())?;
        let is_it = |it: &CompiledRegex| it.pattern == pattern && it.is_whole == is_whole;
        let at = match self.0.iter().position(is_it) {
            Some(at) => at,
            None => {
                self.0.truncate(KEPT_MAX - 1);
                self.0.push(CompiledRegex {
                    regex: compile(work, pattern, is_whole)?,
                    pattern: pattern.to_owned(),
                    is_whole,
                });
                self.0.len() - 1
            }
        };
        let Some((regex, size)) = &self.0[at].regex else {
            return Ok(false);
        };
        work.charge(text.len() * (size >> 10))?;
        Ok(regex.is_match(text))
    }
}

fn compile(
    work: &JsonWorkBudget,
    pattern: &str,
    is_whole: bool,
) -> TypeResult<Option<(Regex, usize)>> {
    if pattern.len() <= PATTERN_BYTES_MAX {
        let (before, behind) = if is_whole { ("^(?:", ")$") } else { ("", "") };
        let mut builder = RegexBuilder::new(&[before, pattern, behind].concat());
        for size in SIZES {
            work.charge(size / 4 + pattern.len() * PARSE_UNITS)?;
            make(4 * size);
            builder.size_limit(size).dfa_size_limit(size).nest_limit(32);
            match builder.build() {
                Err(regex::Error::CompiledTooBig(_)) => {}
                built => return Ok(built.ok().map(|regex| (regex, size))),
            }
        }
    }
    let shown = printable(pattern.as_bytes());
    let text = format!("ERR the regular expression '{shown}' is too large");
    Err(CommandError::Text(text))
}
