//! Reads the arguments of a command from left to right.

use bytes::Bytes;
use std::str::FromStr;

/// The error is the text of an error reply, with its code.
pub type Result<T, E = String> = std::result::Result<T, E>;

/// A user's input as an error shows it.
pub fn quoted(typed: impl AsRef<[u8]>) -> String {
    const BYTES_MAX: usize = 200;
    let typed = typed.as_ref();
    let more = if typed.len() > BYTES_MAX { "…" } else { "" };
    let shown = String::from_utf8_lossy(&typed[..typed.len().min(BYTES_MAX)]);
    format!("'{shown}{more}'")
}

/// A number, also `inf` and `-inf`. NaN is none.
pub(crate) fn float(text: &[u8]) -> Option<f64> {
    let number: f64 = std::str::from_utf8(text).ok()?.trim().parse().ok()?;
    (!number.is_nan()).then_some(number)
}

/// The value of the option `of`, as a number.
pub(crate) fn number<T: FromStr>(text: &[u8], of: &str) -> Result<T> {
    let parsed = float(text).and_then(|_| std::str::from_utf8(text).ok()?.parse().ok());
    parsed.ok_or_else(|| bad(of, &format!("{} is no number that it takes", quoted(text))))
}

/// The weight of a field, or of a part of a query. It is bounded, so that scores stay numbers.
pub(crate) fn weight(text: &[u8], of: &str) -> Result<f64> {
    let weight = Some(number(text, of)?).filter(|it| (0.0..=1e9).contains(it));
    weight.ok_or_else(|| bad(of, &format!("{} is not from 0 to 1e9", quoted(text))))
}

/// The error for a wrong value of the option `of`.
pub(crate) fn bad(of: &str, why: &str) -> String {
    format!("ERR Bad arguments for {of}: {why}")
}

pub(crate) fn unsupported(what: &str) -> String {
    format!("ERR {what} is not supported")
}

pub(crate) fn unknown(argument: &[u8]) -> String {
    format!("ERR Unknown argument {}", quoted(argument))
}

/// For a comparison with keywords. It copies only the beginning, which is longer than any of them.
pub fn upper(word: &[u8]) -> String {
    String::from_utf8_lossy(&word[..word.len().min(256)]).to_ascii_uppercase()
}

/// The arguments that are left.
pub struct ArgParser<'a>(pub &'a [Bytes]);

impl<'a> ArgParser<'a> {
    pub(crate) fn next(&mut self) -> Option<&'a Bytes> {
        self.0.split_off_first()
    }

    /// Takes the next argument if it is `word`, in any case.
    pub fn take(&mut self, word: &str) -> bool {
        let is_word = |it: &Bytes| it.eq_ignore_ascii_case(word.as_bytes());
        self.0.first().is_some_and(is_word) && self.next().is_some()
    }

    /// The value of the option `of`.
    pub(crate) fn value(&mut self, of: &str) -> Result<&'a Bytes> {
        self.next().ok_or_else(|| bad(of, "a value is missing"))
    }

    /// The value of the option `of`, as a number.
    pub fn number<T: FromStr>(&mut self, of: &str) -> Result<T> {
        number(self.value(of)?, of)
    }

    /// The value of the option `of`, if that comes next.
    pub(crate) fn option(&mut self, of: &str) -> Result<Option<&'a Bytes>> {
        self.take(of).then(|| self.value(of)).transpose()
    }

    /// A count, and so many values.
    pub(crate) fn list(&mut self, of: &str) -> Result<&'a [Bytes]> {
        let (count, left) = (self.number::<usize>(of)?, self.0.len());
        let why = || format!("'{count}' values are announced, and {left} follow");
        self.0.split_off(..count).ok_or_else(|| bad(of, &why()))
    }

    /// Refuses further arguments.
    pub fn end(&self) -> Result<()> {
        self.0.first().map_or(Ok(()), |it| Err(unknown(it)))
    }
}
