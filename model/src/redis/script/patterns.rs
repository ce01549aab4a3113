//! Counts the work of a search for a Lua pattern.
//!
//! The interpreter's functions for patterns are written in C. Nothing interrupts them, a search may take longer than
//! anybody can wait, and each part of a pattern may need a stack frame. So the same search is made here first. It counts
//! its steps, so that the script can be given up or killed, and refuses what needs too many frames.
//!
//! Wrong patterns cost nothing: the interpreter refuses them.

use super::fault::measured;
use super::interpreter::spend;
use crate::eval::BYTES_PER_STEP;
use mlua::{Lua, LuaString, MultiValue, Table, Value};

/// Frames that a search may need, one for each repetition or capture that is being tried.
const DEPTH_MAX: usize = 1_000;
/// So many comparisons count as one [step](crate::eval::Txn::with_steps).
const COMPARISONS_PER_STEP: u32 = 100;

/// Why a search ends early.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stop {
    /// It needs too many frames.
    TooComplex,
    /// The pattern is wrong.
    Wrong,
}

/// Which matches a function looks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wanted {
    /// `find` and `match`: the first one from an offset on.
    First(usize),
    /// `gsub`: so many.
    Many(usize),
    /// `gmatch`: all. `^` is an ordinary character.
    Each,
}

/// Makes `table.sort`, and the functions of the library `string` that may take long, count their work first.
pub fn meter(lua: &Lua) -> mlua::Result<()> {
    let library: Table = lua.globals().raw_get("string")?;
    for name in ["find", "match", "gmatch", "gsub", "rep"] {
        let measure = lua.create_function(move |lua, args: MultiValue| {
            let too_complex = measure(name, &Read::of(lua, &args)?) == Err(Stop::TooComplex);
            Ok(too_complex.then_some("pattern too complex"))
        })?;
        let function: mlua::Function = library.raw_get(name)?;
        library.raw_set(name, measured(lua, measure, function)?)?;
    }
    let library: Table = lua.globals().raw_get("table")?;
    let measure =
        lua.create_function(|_, table: Value| table.as_table().map_or(Ok(()), measure_sort))?;
    library.raw_set("sort", measured(lua, measure, library.raw_get("sort")?)?)
}

/// Each element takes part in about log n comparisons, and a comparison may go through a whole string.
fn measure_sort(table: &Table) -> mlua::Result<()> {
    const BYTES_PER_COMPARISON: usize = 32;
    const COMPARISONS: usize = 4;
    let count = table.raw_len();
    let steps =
        |comparisons: usize| (comparisons * count.max(1).ilog2() as usize / COMPARISONS) as u64;
    spend(steps(count));
    let mut bytes = 0;
    for element in table.sequence_values::<Value>() {
        bytes += element?.as_string().map_or(0, |text| text.as_bytes().len());
    }
    spend(steps(bytes / BYTES_PER_COMPARISON));
    Ok(())
}

/// The arguments of a function. They must be converted as the interpreter converts them: a number may stand for a string,
/// and a string for a number. Otherwise another search is measured than the one that is made.
struct Read {
    texts: [Option<LuaString>; 2],
    /// By the index of the argument.
    numbers: [Option<f64>; 4],
    is_plain: bool,
}

impl Read {
    fn of(lua: &Lua, args: &MultiValue) -> mlua::Result<Read> {
        let value = |index: usize| args.get(index).cloned().unwrap_or(Value::Nil);
        let text = |index| lua.coerce_string(value(index));
        let number = |index| lua.coerce_number(value(index));
        Ok(Read {
            texts: [text(0)?, text(1)?],
            numbers: [None, number(1)?, number(2)?, number(3)?],
            is_plain: !matches!(value(3), Value::Nil | Value::Boolean(false)),
        })
    }

    /// A count. The interpreter keeps its lowest 32 bits.
    fn count(&self, index: usize) -> Option<usize> {
        self.numbers[index].map(|count| (count as i64 as i32).max(0) as usize)
    }
}

/// Arguments of the wrong type cost nothing.
fn measure(name: &str, args: &Read) -> Result<(), Stop> {
    let [Some(first), Some(pattern)] = &args.texts else {
        return Ok(());
    };
    let (first, pattern) = (first.as_bytes(), pattern.as_bytes());
    match name {
        "rep" => {
            let bytes = args.count(1).unwrap_or(0) * first.len().max(1);
            spend((bytes / BYTES_PER_STEP) as u64);
            Ok(())
        }
        "find" if args.is_plain => {
            spend((first.len() * pattern.len() / BYTES_PER_STEP) as u64);
            Ok(())
        }
        "gsub" => {
            let count = args.count(3).unwrap_or(usize::MAX);
            search(&first, &pattern, Wanted::Many(count))
        }
        "gmatch" => search(&first, &pattern, Wanted::Each),
        _ => {
            let from = args.numbers[2].unwrap_or(1.0) as i64;
            // Some processors turn a number that is too large into the least integer.
            if from == i64::MAX {
                search(&first, &pattern, Wanted::First(0))?;
            }
            // Offsets count from 1, or from the end.
            let length = first.len() as i64;
            let from = if from < 0 { length + from } else { from - 1 };
            let from = from.clamp(0, length) as usize;
            search(&first, &pattern, Wanted::First(from))
        }
    }
}

type Found = Result<Option<usize>, Stop>;

#[derive(Clone, Copy)]
struct Capture {
    start: usize,
    /// `None` while it is open.
    length: Option<usize>,
    /// It is `()`.
    is_position: bool,
}

struct Search<'a> {
    text: &'a [u8],
    pattern: &'a [u8],
    captures: Vec<Capture>,
    comparisons: u32,
    depth: usize,
}

/// Makes the search, and [spends](spend) the steps that it takes.
pub fn search(text: &[u8], pattern: &[u8], wanted: Wanted) -> Result<(), Stop> {
    // To the interpreter, a zero byte ends the pattern.
    let pattern = pattern.split(|byte| *byte == 0).next().unwrap_or_default();
    let is_anchored = wanted != Wanted::Each && pattern.first() == Some(&b'^');
    let mut search = Search {
        text,
        pattern,
        captures: Vec::new(),
        comparisons: 0,
        depth: 0,
    };
    let (mut at, mut left) = match wanted {
        Wanted::First(from) => (from, 1),
        Wanted::Many(count) => (0, count),
        Wanted::Each => (0, usize::MAX),
    };
    while at <= text.len() && left > 0 {
        search.captures.clear();
        let found = search.matches(at, usize::from(is_anchored))?;
        left -= usize::from(found.is_some());
        at = found.filter(|end| *end > at).unwrap_or(at + 1);
        if is_anchored {
            break;
        }
    }
    Ok(())
}

impl Search<'_> {
    fn count(&mut self) {
        self.comparisons += 1;
        if self.comparisons == COMPARISONS_PER_STEP {
            self.comparisons = 0;
            spend(1);
        }
    }

    /// Where the rest of the pattern, from `p` on, stops to match the text from `at` on.
    fn matches(&mut self, at: usize, p: usize) -> Found {
        if self.depth == DEPTH_MAX {
            return Err(Stop::TooComplex);
        }
        self.depth += 1;
        let found = self.matches_here(at, p);
        self.depth -= 1;
        found
    }

    fn matches_here(&mut self, mut at: usize, mut p: usize) -> Found {
        loop {
            self.count();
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
                        return Err(Stop::Wrong);
                    }
                    let end = self.end_of_item(set)?;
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
                    if is_match {
                        if let Some(found) = self.matches(at + 1, end + 1)? {
                            return Ok(Some(found));
                        }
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
    fn most(&mut self, at: usize, p: usize, end: usize) -> Found {
        let mut count = 0;
        while self.fits_at(at + count, p, end) {
            self.count();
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
    fn least(&mut self, mut at: usize, p: usize, end: usize) -> Found {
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

    fn open(&mut self, at: usize, p: usize, is_position: bool) -> Found {
        self.captures.push(Capture {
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

    fn close(&mut self, at: usize, p: usize) -> Found {
        let open = self.captures.iter().rposition(|c| c.length.is_none());
        let open = open.ok_or(Stop::Wrong)?;
        self.captures[open].length = Some(at - self.captures[open].start);
        let found = self.matches(at, p)?;
        if found.is_none() {
            self.captures[open].length = None;
        }
        Ok(found)
    }

    /// `%b`: from an opening character to the one that closes it.
    fn balance(&mut self, at: usize, p: usize) -> Found {
        let [open, close, ..] = self.pattern[p..] else {
            return Err(Stop::Wrong);
        };
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1;
        for end in at + 1..self.text.len() {
            self.count();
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
    fn again(&mut self, at: usize, digit: u8) -> Found {
        let capture = usize::from(digit - b'0').checked_sub(1);
        let capture = capture.and_then(|index| self.captures.get(index));
        let capture = capture.ok_or(Stop::Wrong)?;
        let length = capture.length.ok_or(Stop::Wrong)?;
        if capture.is_position {
            return Ok(None);
        }
        spend((length / BYTES_PER_STEP) as u64);
        let same = &self.text[capture.start..capture.start + length];
        Ok(self.text[at..].starts_with(same).then_some(at + length))
    }

    /// The end of the single character, class or set at `p`.
    fn end_of_item(&self, p: usize) -> Result<usize, Stop> {
        let byte = |at: usize| self.pattern.get(at).copied().ok_or(Stop::Wrong);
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
        self.text
            .get(at)
            .is_some_and(|byte| self.fits(*byte, p, end))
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
    use mlua::{LuaOptions, StdLib};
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
            let pattern = items.concat();
            // Only anchored searches say where they begin.
            let pattern = pattern.trim_start_matches('^');
            let expected: mlua::Result<Option<usize>> = LUA.with(|lua| {
                let find = lua.load("local _, last = string.find(...) return last");
                find.call((text.as_str(), format!("^{pattern}")))
            });
            let mut search = Search {
                text: text.as_bytes(),
                pattern: pattern.as_bytes(),
                captures: Vec::new(),
                comparisons: 0,
                depth: 0,
            };
            if let (Ok(expected), found) = (expected, search.matches(0, 0)) {
                prop_assert_eq!(found, Ok(expected), "{} in {}", pattern, text);
            }
        }
    }
}
