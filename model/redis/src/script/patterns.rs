//! Counts the work of a search for a Lua pattern.
//!
//! The interpreter's functions for patterns are written in C. Nothing interrupts them, a search may take longer than
//! anybody can wait, and each part of a pattern may need a stack frame. So the same search is made here first. It counts
//! its steps, so that the script can be given up or killed, and refuses what needs too many frames.
//!
//! Wrong patterns cost nothing: the interpreter refuses them.

use super::allowlist::work_on;
use super::interpreter::{WORK_PER_STEP, work};
use super::metering::{CostCheckResult, LuaStack};
use std::cell::Cell;
use std::ffi::CStr;

/// Frames that a search may need, one for each repetition or capture that is being tried.
const DEPTH_MAX: usize = 1_000;
/// So many bytes of a set in brackets, or of a comparison, are one unit of work.
const SET_BYTES_PER_WORK: usize = 8;
/// The work of replacing one match, which may call a function.
const REPLACEMENT: u64 = 8;
/// `gsub` reads its replacement once for each match, and at most so many bytes in all. They may all stand for nothing.
const REPLACED_BYTES_MAX: usize = 1 << 30;

/// Why a search ends early.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LuaPatternError {
    /// It needs too many frames.
    TooComplex,
    /// The pattern is wrong.
    Wrong,
}

/// The matches that a function looks for.
#[derive(Clone, Copy)]
struct LuaMatchMode {
    /// The offset in the text at which the search begins.
    from: usize,
    matches: usize,
    /// Whether `^` is an anchor. To `gmatch` it is an ordinary character.
    may_anchor: bool,
}

/// The check of `string.find`.
pub fn find(stack: &LuaStack) -> CostCheckResult {
    let (Some(text), Some(pattern)) = (stack.text(1), stack.text(2)) else {
        return Ok(());
    };
    let is_special = |byte: &u8| b"^$*+?.([%-".contains(byte);
    if !stack.is_true(4) && until_zero(pattern).iter().any(is_special) {
        return first(stack);
    }
    let (text, Some(head)) = (&text[start(stack, text)..], pattern.first()) else {
        return Ok(());
    };
    // The interpreter compares at each place at which the first byte fits.
    let mut passed = 0;
    for at in memchr::memchr_iter(*head, text) {
        work(1 + ((at - passed + pattern.len()) / (SET_BYTES_PER_WORK * 16)) as u64);
        passed = at;
        if text[at..].starts_with(pattern) {
            return Ok(());
        }
    }
    work_on((text.len() - passed) / 16);
    Ok(())
}

/// The check of `string.match`.
pub fn first(stack: &LuaStack) -> CostCheckResult {
    let (Some(text), Some(pattern)) = (stack.text(1), stack.text(2)) else {
        return Ok(());
    };
    let wanted = LuaMatchMode {
        from: start(stack, text),
        matches: 1,
        may_anchor: true,
    };
    search(text, pattern, wanted).map(drop)
}

/// The check of the iterator of `string.gmatch`. Its upvalues are the text, the pattern and the offset.
pub fn next(stack: &LuaStack) -> CostCheckResult {
    let text = |number| stack.text(LuaStack::upvalue(number)).unwrap_or_default();
    let wanted = LuaMatchMode {
        from: stack.integer(LuaStack::upvalue(3)).unwrap_or(0) as usize,
        matches: 1,
        may_anchor: false,
    };
    search(text(1), text(2), wanted).map(drop)
}

/// The check of `string.gsub`.
pub fn gsub(stack: &LuaStack) -> CostCheckResult {
    let (Some(text), Some(pattern)) = (stack.text(1), stack.text(2)) else {
        return Ok(());
    };
    let wanted = LuaMatchMode {
        from: 0,
        matches: stack
            .int(4)
            .map_or(usize::MAX, |count| count.max(0) as usize),
        may_anchor: true,
    };
    let matches = search(text, pattern, wanted)?;
    let replaced = matches * stack.text(3).map_or(0, <[u8]>::len);
    work_on(text.len() + replaced);
    work(matches as u64 * REPLACEMENT);
    (replaced <= REPLACED_BYTES_MAX).ok_or(c"not enough memory")
}

/// The offset that the third argument gives. It counts from 1, or from the end.
fn start(stack: &LuaStack, text: &[u8]) -> usize {
    let (from, length) = (stack.integer(3).unwrap_or(1), text.len() as i64);
    let from = if from < 0 { length + from } else { from - 1 };
    from.clamp(0, length) as usize
}

/// To the interpreter, a zero byte ends a pattern.
fn until_zero(pattern: &[u8]) -> &[u8] {
    work_on(pattern.len());
    &pattern[..memchr::memchr(0, pattern).unwrap_or(pattern.len())]
}

type MatchResult = Result<Option<usize>, LuaPatternError>;

#[derive(Clone, Copy)]
struct LuaCapture {
    start: usize,
    /// `None` while it is open.
    length: Option<usize>,
    /// It is `()`.
    is_position: bool,
}

struct LuaPatternMatcher<'a> {
    text: &'a [u8],
    pattern: &'a [u8],
    captures: Vec<LuaCapture>,
    /// Not yet [counted](work).
    comparisons: Cell<u64>,
    depth: usize,
}

/// Makes the search, and counts its work. Returns the number of matches.
fn search(text: &[u8], pattern: &[u8], wanted: LuaMatchMode) -> Result<usize, &'static CStr> {
    let pattern = until_zero(pattern);
    let is_anchored = wanted.may_anchor && pattern.first() == Some(&b'^');
    let mut search = LuaPatternMatcher {
        text,
        pattern,
        captures: Vec::new(),
        comparisons: Cell::new(0),
        depth: 0,
    };
    let (mut at, mut matches) = (wanted.from, 0);
    while at <= text.len() && matches < wanted.matches {
        search.captures.clear();
        let found = match search.matches(at, usize::from(is_anchored)) {
            Ok(found) => found,
            Err(LuaPatternError::TooComplex) => return Err(c"pattern too complex"),
            Err(LuaPatternError::Wrong) => break,
        };
        matches += usize::from(found.is_some());
        at = found.filter(|end| *end > at).unwrap_or(at + 1);
        if is_anchored {
            break;
        }
    }
    work(search.comparisons.get());
    Ok(matches)
}

impl LuaPatternMatcher<'_> {
    /// Counts one comparison with so many bytes of the pattern or of a capture.
    fn count(&self, bytes: usize) {
        let comparisons = self.comparisons.get() + 1 + (bytes / SET_BYTES_PER_WORK) as u64;
        self.comparisons.set(comparisons);
        if comparisons >= WORK_PER_STEP {
            work(self.comparisons.take());
        }
    }

    /// Where the rest of the pattern, from `p` on, stops to match the text from `at` on.
    fn matches(&mut self, at: usize, p: usize) -> MatchResult {
        if self.depth == DEPTH_MAX {
            return Err(LuaPatternError::TooComplex);
        }
        self.count(0);
        self.depth += 1;
        let found = self.matches_here(at, p);
        self.depth -= 1;
        found
    }

    fn matches_here(&mut self, mut at: usize, mut p: usize) -> MatchResult {
        loop {
            let next = self.pattern.get(p + 1);
            match self.pattern.get(p) {
                None => return Ok(Some(at)),
                Some(b'$') if next.is_none() => {
                    return Ok((at == self.text.len()).then_some(at));
                }
                Some(b'(') => return self.open(at, p, next == Some(&b')')),
                Some(b')') => return self.close(at, p + 1),
                Some(b'%') if next == Some(&b'b') => {
                    let Some(end) = self.balance(at, p + 2)? else {
                        return Ok(None);
                    };
                    (at, p) = (end, p + 4);
                    continue;
                }
                Some(b'%') if next == Some(&b'f') => {
                    let set = p + 2;
                    if self.pattern.get(set) != Some(&b'[') {
                        return Err(LuaPatternError::Wrong);
                    }
                    let end = self.end_of_item(set)?;
                    self.count(end - set);
                    let before = at.checked_sub(1).map_or(0, |before| self.text[before]);
                    let here = self.text.get(at).copied().unwrap_or(0);
                    if self.fits(before, set, end) || !self.fits(here, set, end) {
                        return Ok(None);
                    }
                    p = end;
                    continue;
                }
                Some(b'%') if next.is_some_and(u8::is_ascii_digit) => {
                    let Some(end) = self.again(at, self.pattern[p + 1])? else {
                        return Ok(None);
                    };
                    (at, p) = (end, p + 2);
                    continue;
                }
                _ => {}
            }
            let end = self.end_of_item(p)?;
            let is_match = self.fits_at(at, p, end);
            match self.pattern.get(end) {
                Some(b'?') => {
                    if is_match && let Some(found) = self.matches(at + 1, end + 1)? {
                        return Ok(Some(found));
                    }
                    p = end + 1;
                }
                Some(b'*') => return self.most(at, p, end),
                Some(b'+') if is_match => return self.most(at + 1, p, end),
                Some(b'-') => return self.least(at, p, end),
                Some(b'+') => return Ok(None),
                _ if !is_match => return Ok(None),
                _ => (at, p) = (at + 1, end),
            }
        }
    }

    /// As many repetitions as possible, then fewer.
    fn most(&mut self, at: usize, p: usize, end: usize) -> MatchResult {
        let mut count = 0;
        while self.fits_at(at + count, p, end) {
            count += 1;
        }
        for count in (0..=count).rev() {
            if let Some(found) = self.matches(at + count, end + 1)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// As few repetitions as possible, then more.
    fn least(&mut self, mut at: usize, p: usize, end: usize) -> MatchResult {
        loop {
            if let Some(found) = self.matches(at, end + 1)? {
                return Ok(Some(found));
            }
            if !self.fits_at(at, p, end) {
                return Ok(None);
            }
            at += 1;
        }
    }

    fn open(&mut self, at: usize, p: usize, is_position: bool) -> MatchResult {
        self.captures.push(LuaCapture {
            start: at,
            length: is_position.then_some(0),
            is_position,
        });
        let found = self.matches(at, p + 1 + usize::from(is_position))?;
        if found.is_none() {
            self.captures.pop();
        }
        Ok(found)
    }

    fn close(&mut self, at: usize, p: usize) -> MatchResult {
        let open = self.captures.iter().rposition(|c| c.length.is_none());
        let open = open.ok_or(LuaPatternError::Wrong)?;
        self.captures[open].length = Some(at - self.captures[open].start);
        let found = self.matches(at, p)?;
        if found.is_none() {
            self.captures[open].length = None;
        }
        Ok(found)
    }

    /// `%b`: from an opening character to the one that closes it.
    fn balance(&mut self, at: usize, p: usize) -> MatchResult {
        let [open, close, ..] = self.pattern[p..] else {
            return Err(LuaPatternError::Wrong);
        };
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1;
        for end in at + 1..self.text.len() {
            self.count(0);
            let byte = self.text[end];
            if byte == close {
                depth -= 1;
                if depth == 0 {
                    return Ok(Some(end + 1));
                }
            } else if byte == open {
                depth += 1;
            }
        }
        Ok(None)
    }

    /// `%1` to `%9`: what a capture has matched.
    fn again(&mut self, at: usize, digit: u8) -> MatchResult {
        let capture = usize::from(digit - b'0').checked_sub(1);
        let capture = capture.and_then(|index| self.captures.get(index));
        let capture = capture.ok_or(LuaPatternError::Wrong)?;
        let length = capture.length.ok_or(LuaPatternError::Wrong)?;
        if capture.is_position {
            return Ok(None);
        }
        self.count(length / 16);
        let same = &self.text[capture.start..capture.start + length];
        Ok(self.text[at..].starts_with(same).then_some(at + length))
    }

    /// The end of the single character, class or set at `p`.
    fn end_of_item(&self, p: usize) -> Result<usize, LuaPatternError> {
        let byte = |at: usize| self.pattern.get(at).copied().ok_or(LuaPatternError::Wrong);
        match byte(p)? {
            b'%' => byte(p + 1).map(|_| p + 2),
            b'[' => {
                let mut at = p + 1 + usize::from(byte(p + 1)? == b'^');
                loop {
                    at += if byte(at)? == b'%' { 2 } else { 1 };
                    if byte(at)? == b']' {
                        return Ok(at + 1);
                    }
                }
            }
            _ => Ok(p + 1),
        }
    }

    fn fits_at(&self, at: usize, p: usize, end: usize) -> bool {
        self.count(end - p);
        matches!(self.text.get(at), Some(byte) if self.fits(*byte, p, end))
    }

    /// Whether the item `[p, end)` of the pattern matches `byte`.
    fn fits(&self, byte: u8, p: usize, end: usize) -> bool {
        match self.pattern[p] {
            b'.' => true,
            b'%' => is_of(byte, self.pattern[p + 1]),
            b'[' => is_in(byte, &self.pattern[p + 1..end - 1]),
            same => same == byte,
        }
    }
}

/// Whether a set between brackets has `byte`.
fn is_in(byte: u8, set: &[u8]) -> bool {
    let (is_negated, mut rest) = match set {
        [b'^', rest @ ..] => (true, rest),
        _ => (false, set),
    };
    while !rest.is_empty() {
        let (found, taken) = match rest {
            [b'%', class, ..] => (is_of(byte, *class), 2),
            [low, b'-', high, ..] => ((*low..=*high).contains(&byte), 3),
            [same, ..] => (*same == byte, 1),
            [] => break,
        };
        if found {
            return !is_negated;
        }
        rest = &rest[taken..];
    }
    is_negated
}

/// Whether `%` with `class` matches `byte`.
fn is_of(byte: u8, class: u8) -> bool {
    let found = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    found != class.is_ascii_uppercase()
}

#[cfg(test)]
mod tests {
    use super::*;
    use mlua::{Lua, LuaOptions, StdLib};
    use proptest::prelude::*;

    const ITEMS: [&str; 20] = [
        "a", "b", ".", "%a", "%A", "[ab]", "[^a]", "[a-c]", "%b()", "%f[b]", "%1", "*", "+", "-",
        "?", "(", ")", "()", "^", "$",
    ];

    proptest! {
        /// Where the interpreter finds a match, so does this search.
        #[test]
        fn finds_what_the_interpreter_finds(
            text in "[ab()]{0,8}",
            items in prop::collection::vec(prop::sample::select(&ITEMS[..]), 0..7),
        ) {
            thread_local!(static LUA: Lua = Lua::new_with(StdLib::STRING, LuaOptions::new()).unwrap());
            super::super::interpreter::allow(u64::MAX);
            let pattern = items.concat();
            // Only anchored searches say where they begin.
            let pattern = pattern.trim_start_matches('^');
            let expected: mlua::Result<Option<usize>> = LUA.with(|lua| {
                let find = lua.load("local _, last = string.find(...) return last");
                find.call((text.as_str(), format!("^{pattern}")))
            });
            let mut search = LuaPatternMatcher {
                text: text.as_bytes(),
                pattern: pattern.as_bytes(),
                captures: Vec::new(),
                comparisons: Cell::new(0),
                depth: 0,
            };
            if let (Ok(expected), found) = (expected, search.matches(0, 0)) {
                prop_assert_eq!(found, Ok(expected), "{} in {}", pattern, text);
            }
        }
    }
}
