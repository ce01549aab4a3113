//! Follows the names and indexes at the beginning of a path through a stored document's text, so that only that part must be parsed.

use super::JsonPath;
use crate::types::data_type::TypeResult;
use crate::types::json::work_limit::JsonWorkBudget;
use jsonpath_rust::parser::model::{Segment, Selector};

/// The work is charged for so many bytes at a time.
const CHARGED_BYTES: usize = 1 << 10;

/// One for each bit of a word.
const BLOCK_BYTES: usize = 64;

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
                    // Most other names differ there, at the name's last byte.
                    let tail = label.len() - 3;
                    let is_named =
                        |_, it: &[u8]| it.get(tail) == label.get(tail) && it.starts_with(&label);
                    let member = find_item(work, part, b'{', is_named)?;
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
    let (mut depth, mut position, mut start) = (0, 0, 1);
    let mut finder = PunctuationFinder::default();
    let blocks = text[1..].chunks(BLOCK_BYTES);
    for (first, block) in (1..).step_by(BLOCK_BYTES).zip(blocks) {
        if first % CHARGED_BYTES == 1 {
            work.charge_text(CHARGED_BYTES.min(text.len() - first))?;
        }
        let mut places = finder.next(block);
        while places != 0 {
            let at = first + places.trailing_zeros() as usize;
            places &= places - 1;
            match text[at] {
                b'[' | b'{' => depth += 1,
                _ if depth == 0 => {
                    if is_wanted(position, &text[start..at]) {
                        return Ok(Some(&text[start..at]));
                    }
                    (position, start) = (position + 1, at + 1);
                }
                b',' => {}
                _ => depth -= 1,
            }
        }
    }
    Ok(None)
}

/// Finds the commas and brackets outside strings, a block at a time, as in Langdale and Lemire, "Parsing Gigabytes of JSON per Second".
#[derive(Default)]
struct PunctuationFinder {
    /// All bits are set if the next block begins in a string.
    in_string: u64,
    /// 1 if the first byte of the next block is escaped.
    escaped: u64,
}

impl PunctuationFinder {
    /// A bit for each such byte of the next block.
    fn next(&mut self, bytes: &[u8]) -> u64 {
        let mut block = [0; BLOCK_BYTES];
        block[..bytes.len()].copy_from_slice(bytes);
        let mut escaped = std::mem::take(&mut self.escaped);
        let mut escapes = bits_of(&block, |it| it == b'\\') & !escaped;
        while escapes != 0 {
            let escape = 1 << escapes.trailing_zeros();
            (escaped, self.escaped) = (escaped | escape << 1, escape >> 63);
            escapes &= !(escape | escape << 1);
        }
        // Each quote inverts all bits from its own on.
        let quotes = bits_of(&block, |it| it == b'"') & !escaped;
        let strings = (0..6).fold(quotes, |it, step| it ^ it << (1 << step)) ^ self.in_string;
        self.in_string = (strings >> 63).wrapping_neg();
        // Square and curly brackets differ in one bit.
        bits_of(&block, |it| {
            (it == b',') | (it | 32 == b'{') | (it | 32 == b'}')
        }) & !strings
    }
}

/// A bit for each byte that `matches`. Compilers turn the comparisons into vector instructions.
#[inline]
fn bits_of(block: &[u8; BLOCK_BYTES], matches: impl Fn(u8) -> bool) -> u64 {
    let mut flags = [0; BLOCK_BYTES];
    std::iter::zip(&mut flags, block).for_each(|(flag, byte)| *flag = u8::from(matches(*byte)));
    // The product has the eight flags of a word in its highest byte.
    let packed =
        |word: &[u8; 8]| u64::from_le_bytes(*word).wrapping_mul(0x0102_0408_1020_4080) >> 56;
    let words = flags.as_chunks().0.iter().rev();
    words.fold(0, |bits, word| bits << 8 | packed(word))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn strings_and_escapes_may_end_anywhere_in_a_block(texts in prop::collection::vec(r#"[\\\\"a,\]{é]{0,70}"#, 1..8)) {
            let items = Vec::from_iter(texts.iter().map(|it| serde_json::json!({ it: [it, 1] })));
            let (text, work) = (serde_json::to_vec(&items).unwrap(), JsonWorkBudget::default());
            for index in 0..=items.len() {
                let found = find_item(&work, &text, b'[', |at, _| at == index as i64).unwrap();
                let expected = items.get(index).map(|it| serde_json::to_vec(it).unwrap());
                prop_assert_eq!(found, expected.as_deref());
            }
        }
    }
}
