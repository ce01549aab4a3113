//! Follows the names and indexes at the beginning of a path through a stored document's text, so that only that part must be parsed.

use super::JsonPath;
use crate::types::data_type::TypeResult;
use crate::types::json::work_limit::JsonWorkBudget;
use jsonpath_rust::parser::model::{Segment, Selector};

/// The work is charged for so many bytes at a time.
const CHARGED_BYTES: usize = 1 << 10;

/// Each level may pass over the same text again.
const LEVELS_MAX: usize = 8;

impl JsonPath {
    /// The text of a part of a `stored` document, and the path that selects in it what this one selects in the whole.
    pub(in super::super) fn narrow<'s>(
        &self,
        work: &JsonWorkBudget,
        stored: &'s [u8],
    ) -> TypeResult<(&'s [u8], JsonPath)> {
        let (mut part, mut rest) = (stored, &self.segments[..]);
        // A filter may refer to the root.
        let may_skim = !self.text.contains('?');
        while let Some((Segment::Selector(selector), later)) = rest
            .split_first()
            .filter(|(_, later)| may_skim && self.segments.len() - later.len() <= LEVELS_MAX)
        {
            let child = match selector {
                Selector::Name(name) => {
                    let mut label = serde_json::to_vec(name).expect("a string has a text");
                    label.push(b':');
                    let member = find_item(work, part, b'{', |_, it| it.starts_with(&label))?;
                    member.map(|it| &it[label.len()..])
                }
                Selector::Index(index @ 0..) => find_item(work, part, b'[', |at, _| at == *index)?,
                _ => break,
            };
            let Some(child) = child else {
                // Nothing is found in a null, either.
                part = b"null";
                break;
            };
            (part, rest) = (child, later);
        }
        let segments = rest.into();
        Ok((
            part,
            JsonPath {
                segments,
                ..self.clone()
            },
        ))
    }
}

/// The first element or member that `is_wanted` by its position and its text, if the compact `text` begins with the bracket `open`.
fn find_item<'s>(
    work: &JsonWorkBudget,
    text: &'s [u8],
    open: u8,
    is_wanted: impl Fn(i64, &[u8]) -> bool,
) -> TypeResult<Option<&'s [u8]>> {
    if text.len() <= 2 || text[0] != open {
        return Ok(None);
    }
    let (mut depth, mut is_in_string, mut is_escaped) = (0, false, false);
    let (mut position, mut start) = (0, 1);
    for (first, bytes) in (1..)
        .step_by(CHARGED_BYTES)
        .zip(text[1..].chunks(CHARGED_BYTES))
    {
        work.charge_text(bytes.len())?;
        for (at, byte) in (first..).zip(bytes) {
            if is_in_string {
                is_in_string = is_escaped || *byte != b'"';
                is_escaped = !is_escaped && *byte == b'\\';
                continue;
            }
            match byte {
                b'"' => is_in_string = true,
                b'[' | b'{' => depth += 1,
                b',' | b']' | b'}' if depth == 0 => {
                    if is_wanted(position, &text[start..at]) {
                        return Ok(Some(&text[start..at]));
                    }
                    (position, start) = (position + 1, at + 1);
                }
                b']' | b'}' => depth -= 1,
                _ => {}
            }
        }
    }
    Ok(None)
}
