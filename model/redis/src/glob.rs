//! Matching of glob-style patterns, as the documentation of `KEYS` describes them.
//!
//! `*` is any run of bytes, `?` any one byte, `[abc]`, `[a-c]` and `[^a]` a class, `\` takes
//! the next byte literally. As in Redis a class that is never closed ends with the pattern,
//! and the bounds of a span may stand in either order.

use memchr::memmem;
use std::borrow::Cow;

/// Whether the whole of `text` matches `pattern`.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    GlobPattern::new(pattern).matches(text, &|_| {})
}

/// Whether `pattern` matches every text that begins with `prefix`: it matches the prefix, and ends with a star.
/// Only `*` covers the empty prefix. Some other patterns that would do, such as `*?`, are not recognized.
pub fn covers(pattern: &[u8], prefix: &[u8]) -> bool {
    let read = GlobPattern::new(pattern);
    let (mut rest, mut ends_with_star) = (&read.0[..], false);
    while let Some(first) = rest.first() {
        ends_with_star = *first == b'*';
        rest = &rest[match_one(rest, 0).0..];
    }
    pattern == b"*" || (ends_with_star && read.matches(prefix, &|_| {}))
}

/// A pattern that can be compared with many texts. Each comparison takes time for the text, however long the pattern's
/// classes and runs of stars are.
///
/// No star follows another one. A class is written as `[`, the number of its spans, and these spans: two bytes each,
/// ascending, with a gap between any two.
pub struct GlobPattern<'p>(Cow<'p, [u8]>);

impl<'p> GlobPattern<'p> {
    /// Reads a pattern as clients write it.
    pub fn new(typed: &'p [u8]) -> Self {
        if !typed.contains(&b'[') && memmem::find(typed, b"**").is_none() {
            return GlobPattern(Cow::Borrowed(typed));
        }
        let (mut rest, mut pattern) = (typed, Vec::with_capacity(typed.len()));
        let mut after_star = false;
        while let Some(first) = rest.first() {
            let length = match rest {
                [b'[', ..] => {
                    let (length, class) = read_class(rest);
                    write_class(&class, &mut pattern);
                    length
                }
                [b'\\', _, ..] => {
                    pattern.extend_from_slice(&rest[..2]);
                    2
                }
                [b'*', ..] if after_star => 1,
                _ => {
                    pattern.push(*first);
                    1
                }
            };
            after_star = *first == b'*';
            rest = &rest[length..];
        }
        GlobPattern(Cow::Owned(pattern))
    }

    /// Whether the whole of `text` matches. A slow search reports its [steps](rangekv_model::eval::Txn::spend) to `spend`.
    pub fn matches(&self, text: &[u8], spend: &dyn Fn(u64)) -> bool {
        is_match(&self.0, text, spend)
    }
}

/// Everything except `*` stands for one byte. So each part between two stars can take the first place where it fits,
/// and the last part can only be at the end. Parts without classes and `?` are found in linear time. Any other part of
/// n elements takes n × `text.len()` comparisons, 64 at a time.
fn is_match(mut pattern: &[u8], mut text: &[u8], spend: &dyn Fn(u64)) -> bool {
    // In Redis the empty text does not even match a star.
    if text.is_empty() {
        return pattern.is_empty();
    }
    let mut after_star = false;
    loop {
        let Some(part) = GlobSegment::first(pattern, text.len()) else {
            return false;
        };
        pattern = &pattern[part.pattern.len()..];
        let at = match (after_star, pattern.is_empty()) {
            (false, false) => part.fits(text).then_some(0),
            (false, true) => return part.length == text.len() && part.fits(text),
            (true, false) => part.find(text, spend),
            (true, true) => return part.fits(&text[text.len() - part.length..]),
        };
        let Some(at) = at else {
            return false;
        };
        text = &text[at + part.length..];
        pattern = &pattern[1..];
        if pattern.is_empty() {
            return true;
        }
        after_star = true;
    }
}

/// The part of a pattern before its first star.
struct GlobSegment<'a> {
    pattern: &'a [u8],
    /// Number of bytes that it matches.
    length: usize,
    /// It has no class and no `?`.
    is_literal: bool,
}

/// Up to so many comparisons, making them one by one is the fastest way.
const SIMPLE_MAX: usize = 4096;
/// Words of 64 comparisons each that take as long as one step.
const WORDS_PER_STEP: usize = 256;

impl<'a> GlobSegment<'a> {
    /// `None` if it matches more than `length_max` bytes.
    fn first(pattern: &'a [u8], length_max: usize) -> Option<Self> {
        let (mut at, mut length, mut is_literal) = (0, 0, true);
        while at < pattern.len() && pattern[at] != b'*' {
            if length == length_max {
                return None;
            }
            is_literal &= !matches!(pattern[at], b'?' | b'[');
            at += match_one(&pattern[at..], 0).0;
            length += 1;
        }
        Some(GlobSegment {
            pattern: &pattern[..at],
            length,
            is_literal,
        })
    }

    /// Whether `text` begins with this part. `text` must not be shorter.
    fn fits(&self, text: &[u8]) -> bool {
        let mut rest = self.pattern;
        text[..self.length].iter().all(|byte| {
            let (length, is_match) = match_one(rest, *byte);
            rest = &rest[length..];
            is_match
        })
    }

    /// The first place in `text` where it fits.
    fn find(&self, text: &[u8], spend: &dyn Fn(u64)) -> Option<usize> {
        if self.is_literal {
            return memmem::find(text, &self.literal());
        }
        match self.length.saturating_mul(text.len()) {
            0..=SIMPLE_MAX => {
                (0..=text.len().checked_sub(self.length)?).find(|at| self.fits(&text[*at..]))
            }
            _ => self.find_all_at_once(text, spend),
        }
    }

    /// As [`find`](Self::find), by the Shift-And algorithm (Baeza-Yates and Gonnet, 1992). A bit for each element says
    /// whether the elements up to this one match the end of the text read so far. So one step compares 64 places.
    fn find_all_at_once(&self, text: &[u8], spend: &dyn Fn(u64)) -> Option<usize> {
        let words = self.length.div_ceil(64);
        let last = 1 << ((self.length.checked_sub(1)?) % 64);
        // The elements that match a byte, computed when the byte first occurs.
        let mut matching: [Option<Vec<u64>>; 256] = [const { None }; 256];
        let mut state = vec![0_u64; words];
        let mut done = 0;
        for (at, byte) in text.iter().enumerate() {
            let mask = matching[usize::from(*byte)].get_or_insert_with(|| {
                done += self.length;
                self.matching(*byte)
            });
            let mut carry = 1;
            for (word, mask) in state.iter_mut().zip(mask) {
                let next = *word >> 63;
                *word = (*word << 1 | carry) & *mask;
                carry = next;
            }
            if state[words - 1] & last != 0 {
                return Some(at + 1 - self.length);
            }
            done += words;
            if done >= WORDS_PER_STEP {
                spend((done / WORDS_PER_STEP) as u64);
                done %= WORDS_PER_STEP;
            }
        }
        None
    }

    /// A bit for each element: whether it matches `byte`.
    fn matching(&self, byte: u8) -> Vec<u64> {
        let mut bits = vec![0; self.length.div_ceil(64)];
        let mut rest = self.pattern;
        for element in 0..self.length {
            let (length, is_match) = match_one(rest, byte);
            bits[element / 64] |= u64::from(is_match) << (element % 64);
            rest = &rest[length..];
        }
        bits
    }

    /// The text that a literal part matches.
    fn literal(&self) -> Cow<'a, [u8]> {
        if !self.pattern.contains(&b'\\') {
            return Cow::Borrowed(self.pattern);
        }
        let (mut rest, mut literal) = (self.pattern, Vec::with_capacity(self.length));
        while !rest.is_empty() {
            let (length, _) = match_one(rest, 0);
            literal.push(rest[length - 1]);
            rest = &rest[length..];
        }
        Cow::Owned(literal)
    }
}

/// The length of the element at the start of `pattern`, which is not empty, and whether the element matches `byte`.
fn match_one(pattern: &[u8], byte: u8) -> (usize, bool) {
    match pattern {
        [b'?', ..] => (1, true),
        [b'[', count, spans @ ..] => {
            let (spans, _) = spans[..2 * usize::from(*count)].as_chunks::<2>();
            let at = spans.partition_point(|[_, last]| *last < byte);
            let is_match = spans.get(at).is_some_and(|[first, _]| *first <= byte);
            (2 + 2 * spans.len(), is_match)
        }
        [b'\\', literal, ..] => (2, *literal == byte),
        [literal, ..] => (1, *literal == byte),
        [] => (0, false),
    }
}

/// The length of the class at the start of `typed`, and the bytes that it matches.
fn read_class(typed: &[u8]) -> (usize, [bool; 256]) {
    let is_negated = typed.get(1) == Some(&b'^');
    let mut at = if is_negated { 2 } else { 1 };
    let mut class = [is_negated; 256];
    let mut add = |from: u8, to: u8| class[from.into()..=to.into()].fill(!is_negated);
    loop {
        match typed[at.min(typed.len())..] {
            [] => break,
            [b']', ..] => {
                at += 1;
                break;
            }
            [b'\\', literal, ..] => {
                add(literal, literal);
                at += 2;
            }
            [from, b'-', to, ..] => {
                add(from.min(to), from.max(to));
                at += 3;
            }
            [literal, ..] => {
                add(literal, literal);
                at += 1;
            }
        }
    }
    (at, class)
}

/// Appends a class as [`GlobPattern`] has it.
fn write_class(class: &[bool; 256], pattern: &mut Vec<u8>) {
    let count_at = pattern.len() + 1;
    pattern.extend([b'[', 0]);
    let mut before = false;
    for (byte, is_in) in (0..=u8::MAX).zip(class) {
        match (before, is_in) {
            (false, true) => {
                pattern.extend([byte, byte]);
                // At most every other byte begins a span.
                pattern[count_at] += 1;
            }
            (true, true) => *pattern.last_mut().expect("a span has begun") = byte,
            _ => {}
        }
        before = *is_in;
    }
}

#[cfg(test)]
mod tests {
    use super::{GlobPattern, GlobSegment, covers, matches};
    use proptest::prelude::*;
    use std::cell::Cell;

    #[test]
    fn patterns() {
        for (pattern, text, expected) in [
            ("", "", true),
            ("", "a", false),
            // As in Redis, except where Redis answers `*` alone without looking at keys.
            ("*", "", false),
            ("**", "", false),
            ("*", "abc", true),
            ("a*c", "abbc", true),
            ("a*c", "abbd", false),
            ("a*b*c", "axbxbxc", true),
            ("**a", "a", true),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("?", "", false),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-c]llo", "hbllo", true),
            ("h[c-a]llo", "hbllo", true),
            ("[a-", "-", true),
            ("[abc", "c", true),
            ("[abc", "d", false),
            ("[]", "]", false),
            ("[^]", "x", true),
            ("[\\]]", "]", true),
            ("\\*", "*", true),
            ("\\*", "a", false),
            ("a\\", "a\\", true),
            ("a", "ab", false),
            ("ab", "a", false),
        ] {
            assert_eq!(
                matches(pattern.as_bytes(), text.as_bytes()),
                expected,
                "{pattern} {text}"
            );
        }
    }

    #[test]
    fn a_pattern_matches_all_texts_with_a_prefix_that_it_covers() {
        let byte = |number: usize, at: usize| br"ab*?\[]^"[(number >> (3 * at)) & 7];
        for pattern in (0..1 << 12).map(|it| [0, 1, 2, 3].map(|at| byte(it, at))) {
            let prefixes = ["", "a", "ab", "a*", "ab*", "a\\"].into_iter();
            for prefix in prefixes.filter(|it| covers(&pattern, it.as_bytes())) {
                for text in ["", "a", "*", "xyz"].map(|rest| format!("{prefix}{rest}")) {
                    assert!(matches(&pattern, text.as_bytes()), "{pattern:?} {text}");
                }
            }
        }
    }

    #[test]
    fn stars_and_long_texts_take_linear_time() {
        // Quadratic time would mean 10^12 comparisons and more.
        let text = "a".repeat(1 << 20);
        let half = "a".repeat(1 << 19);
        for (pattern, expected) in [
            ("a*".repeat(1 << 19) + "b", false),
            ("a*".repeat(1 << 19) + "a", true),
            (format!("*{half}b*"), false),
            (format!("*{half}\\a*{half}"), false),
            (format!("*b{half}"), false),
            ("?".repeat(1 << 20) + "*", true),
            ("*".repeat(1 << 20), true),
            (format!("*[{}]*", "b".repeat(1 << 20)), false),
            (format!("[{}]", "a-c".repeat(1 << 18)).repeat(2) + "*", true),
        ] {
            let found = matches(pattern.as_bytes(), text.as_bytes());
            assert_eq!(found, expected, "{}…", &pattern[..10]);
        }
    }

    /// A page of `KEYS` compares thousands of keys with one pattern.
    #[test]
    fn long_classes_and_runs_of_stars_are_read_once() {
        let class = format!("*[{}]b", "a-c".repeat(1 << 18));
        let stars = "*".repeat(1 << 20) + "b" + &"*".repeat(1 << 20) + "b";
        for typed in [class, stars] {
            let pattern = GlobPattern::new(typed.as_bytes());
            assert!(pattern.0.len() <= 8, "{:?}", pattern.0);
            assert!(pattern.matches(b"xab", &|_| {}) == typed.contains('['));
            assert!(pattern.matches(b"xbb", &|_| {}));
        }
    }

    #[test]
    fn squares_are_counted() {
        let (pattern, text) = (format!("*?{}b*", "a".repeat(1000)), "a".repeat(10_000));
        let steps = Cell::new(0);
        let spend = |more| steps.set(steps.get() + more);
        assert!(!GlobPattern::new(pattern.as_bytes()).matches(text.as_bytes(), &spend));
        // 1002 elements are 16 words.
        let least = 10_000 * 16 / 256;
        assert!((least..least + 10).contains(&steps.get()), "{steps:?}");
    }

    /// Whether the element at the start of a typed pattern matches `byte`, and how long it is.
    fn match_one(pattern: &[u8], byte: u8) -> (usize, bool) {
        match pattern {
            [b'?', ..] => (1, true),
            [b'[', b'^', ..] => match_class(pattern, 2, byte, true),
            [b'[', ..] => match_class(pattern, 1, byte, false),
            [b'\\', literal, ..] => (2, *literal == byte),
            _ => (1, pattern[0] == byte),
        }
    }

    fn match_class(pattern: &[u8], mut at: usize, byte: u8, is_negated: bool) -> (usize, bool) {
        let mut found = false;
        while at < pattern.len() {
            let (length, is_match) = match pattern[at..] {
                [b']', ..] => return (at + 1, found != is_negated),
                [b'\\', literal, ..] => (2, literal == byte),
                [from, b'-', to, ..] => (3, (from.min(to)..=from.max(to)).contains(&byte)),
                _ => (1, pattern[at] == byte),
            };
            found |= is_match;
            at += length;
        }
        (pattern.len(), found != is_negated)
    }

    /// The definition. It takes exponential time.
    fn defined(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern, text) {
            ([], text) => text.is_empty(),
            ([b'*', rest @ ..], text) => (0..=text.len()).any(|at| defined(rest, &text[at..])),
            (_, []) => false,
            (pattern, [byte, after @ ..]) => {
                let (length, is_match) = match_one(pattern, *byte);
                is_match && defined(&pattern[length..], after)
            }
        }
    }

    fn bytes(of: &'static [u8], most: usize) -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(proptest::sample::select(of), 1..most)
    }

    proptest! {
        #[test]
        fn patterns_match_as_defined(
            pattern in bytes(b"aaabbb**?[]^-\\", 10),
            text in bytes(b"aaaabbbb]-\\", 10),
        ) {
            prop_assert_eq!(matches(&pattern, &text), defined(&pattern, &text));
        }

        #[test]
        fn long_parts_are_found_where_they_fit(
            pattern in bytes(b"aaaaaaaaaaaa?[]", 200),
            text in bytes(b"aaaaaaaaaaaaaaaaaaaaaaaab]", 400),
        ) {
            let pattern = GlobPattern::new(&pattern);
            if let Some(part) = GlobSegment::first(&pattern.0, text.len()) {
                let mut places = 0..=text.len() - part.length;
                let expected = places.find(|at| part.fits(&text[*at..]));
                prop_assert_eq!(part.find_all_at_once(&text, &|_| {}), expected);
            }
        }
    }
}
