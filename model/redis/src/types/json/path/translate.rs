//! Turns the paths that Redis accepts into those of RFC 9535.
//!
//! | Redis | RFC 9535 |
//! |---|---|
//! | `$.a-b`, `$.1` | `$["a-b"]`, `$["1"]` |
//! | `$.a.[0]` | `$["a"][0]` |
//! | `@.a =~ "x"` | `search(@["a"],"x")` |
//! | `"\d"`, and control characters in a string | `"\\d"`, and escapes |
//!
//! It also bounds the nesting. The parser is recursive, and it tries the arguments of a function several times.

use std::iter::Peekable;
use std::str::Chars;

/// Brackets and parentheses within each other.
const NESTING_MAX: usize = 16;
/// Functions within each other.
pub(super) const CALLS_MAX: usize = 3;
const FUNCTIONS: [&str; 5] = ["count", "length", "match", "search", "value"];

type TranslateResult<T> = Result<T, &'static str>;

/// The state of the translation within one pair of brackets or parentheses.
#[derive(Default)]
struct PathNestingLevel {
    /// Where the current comparison begins in the output.
    comparison_at: usize,
    /// The current comparison has `=~`.
    is_searching: bool,
    /// One of its comparisons has `=~`.
    has_searched: bool,
    /// It holds the arguments of a function.
    is_call: bool,
    /// How deeply functions are nested in its inner levels.
    calls: usize,
}

struct JsonPathTranslator<'a> {
    rest: Peekable<Chars<'a>>,
    out: String,
    /// The levels around `level`.
    outer: Vec<PathNestingLevel>,
    level: PathNestingLevel,
}

/// `path` begins with `$`. The error says what is wrong.
pub(super) fn to_standard(path: &str) -> TranslateResult<String> {
    let mut translator = JsonPathTranslator {
        rest: path.chars().peekable(),
        out: String::new(),
        outer: Vec::new(),
        level: PathNestingLevel::default(),
    };
    while let Some(next) = translator.rest.next() {
        translator.take(next)?;
    }
    if !translator.outer.is_empty() {
        return Err("a bracket is not closed");
    }
    Ok(translator.out)
}

fn is_of_name(letter: &char) -> bool {
    letter.is_ascii_alphanumeric() || !letter.is_ascii() || "-_`~+#%$^/:".contains(*letter)
}

impl JsonPathTranslator<'_> {
    fn take(&mut self, next: char) -> TranslateResult<()> {
        match next {
            '.' => self.dot(),
            '"' | '\'' => return self.string(next),
            '[' | '(' => return self.open(next),
            ']' | ')' => return self.close(next),
            '=' if !self.outer.is_empty() && self.rest.next_if_eq(&'~').is_some() => {
                if std::mem::replace(&mut self.level.is_searching, true) {
                    return Err("a comparison has =~ twice");
                }
                self.level.has_searched = true;
                self.out.insert_str(self.level.comparison_at, "search(");
                self.out.push(',');
            }
            '!' if self.rest.peek() == Some(&'=') => self.out.push(next),
            '?' | '!' | '&' | '|' | ',' => {
                self.end_comparison();
                self.out.push(next);
                self.level.comparison_at = self.out.len();
            }
            ' ' | '\t' | '\r' | '\n' => {
                let is_word = |it: char| it.is_ascii_alphanumeric();
                if self.out.ends_with(is_word) && self.rest.peek().is_some_and(|it| is_word(*it)) {
                    self.out.push(' ');
                }
            }
            _ => self.out.push(next),
        }
        Ok(())
    }

    fn dot(&mut self) {
        // Names are in brackets by now, so this is a number.
        if self.out.ends_with(|it: char| it.is_ascii_digit()) {
            return self.out.push('.');
        }
        let descends = self.rest.next_if_eq(&'.').is_some();
        if descends {
            self.out.push_str("..");
        }
        let name: String = std::iter::from_fn(|| self.rest.next_if(is_of_name)).collect();
        if !name.is_empty() {
            self.out.extend(["[\"", &name, "\"]"]);
        } else if !descends && self.rest.peek() != Some(&'[') {
            self.out.push('.');
        }
    }

    fn string(&mut self, quote: char) -> TranslateResult<()> {
        self.out.push('"');
        loop {
            match self.rest.next().ok_or("a string is not closed")? {
                end if end == quote => break,
                '\\' => match self.rest.next_if(|it| "'\"\\/bfnrtu".contains(*it)) {
                    Some('\'') => self.out.push('\''),
                    known => self.out.extend(['\\', known.unwrap_or('\\')]),
                },
                '"' => self.out.push_str("\\\""),
                control @ ..' ' => self.out += &format!("\\u{:04X}", u32::from(control)),
                letter => self.out.push(letter),
            }
        }
        self.out.push('"');
        Ok(())
    }

    fn open(&mut self, bracket: char) -> TranslateResult<()> {
        if self.outer.len() == NESTING_MAX {
            return Err("it has more than 16 brackets within each other");
        }
        let before = (self.out).trim_end_matches(|it: char| it.is_ascii_alphabetic() || it == '_');
        let word = &self.out[before.len()..];
        let is_call = bracket == '(' && !word.is_empty();
        if is_call && !FUNCTIONS.contains(&word) {
            return Err("the functions are count, length, match, search and value");
        }
        self.out.push(bracket);
        let inner = PathNestingLevel {
            comparison_at: self.out.len(),
            is_call,
            ..PathNestingLevel::default()
        };
        self.outer.push(std::mem::replace(&mut self.level, inner));
        Ok(())
    }

    fn close(&mut self, bracket: char) -> TranslateResult<()> {
        self.end_comparison();
        self.out.push(bracket);
        let outer = self.outer.pop().ok_or("a bracket is not opened")?;
        let inner = std::mem::replace(&mut self.level, outer);
        let calls = inner.calls + usize::from(inner.is_call) + usize::from(inner.has_searched);
        if calls > CALLS_MAX {
            return Err("it has more than 3 functions within each other");
        }
        self.level.calls = self.level.calls.max(calls);
        Ok(())
    }

    fn end_comparison(&mut self) {
        if std::mem::take(&mut self.level.is_searching) {
            self.out.push(')');
        }
    }
}
