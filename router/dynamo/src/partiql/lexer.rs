//! Cuts a statement into tokens. Blanks and comments are dropped.

use super::Result;
use crate::error::DynamoError;
use std::ops::Range;

/// A symbol stands before the shorter ones that it begins with.
const SYMBOLS: [&str; 26] = [
    "<<", ">>", "<=", ">=", "<>", "!=", "||", "<", ">", "=", "(", ")", "[", "]", "{", "}", ",",
    ".", ":", ";", "?", "*", "+", "-", "/", "%",
];

/// A part of a statement.
#[derive(Clone, PartialEq, Debug)]
pub enum Token<'a> {
    /// A keyword, or a name without quotes.
    Word(&'a str),
    /// A name in double quotes, without them.
    Quoted(String),
    /// A string in single quotes, without them.
    Text(String),
    /// A number without its sign.
    Number(&'a str),
    /// One of [`SYMBOLS`].
    Symbol(&'static str),
    /// The end of the statement.
    End,
}

/// The tokens of `text` and their bytes in it. The last token is [`Token::End`].
pub fn tokens(text: &str) -> Result<Vec<(Token<'_>, Range<usize>)>> {
    let mut tokens = Vec::new();
    let mut rest = text;
    loop {
        rest = rest.trim_start();
        if rest.starts_with("--") {
            rest = rest.trim_start_matches(|c| c != '\n');
        } else if let Some(comment) = rest.strip_prefix("/*") {
            let end = comment.split_once("*/");
            rest = end.ok_or_else(|| malformed("A comment is not closed"))?.1;
        } else {
            let (token, length) = token(rest)?;
            let start = text.len() - rest.len();
            tokens.push((token, start..start + length));
            if rest.is_empty() {
                return Ok(tokens);
            }
            rest = &rest[length..];
        }
    }
}

/// A syntax error.
pub fn malformed(why: &str) -> DynamoError {
    DynamoError::validation(format!(
        "Statement wasn't well formed, can't be processed: {why}"
    ))
}

/// The first token of `text`, and its length in bytes.
fn token(text: &str) -> Result<(Token<'_>, usize)> {
    let in_word = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '$';
    match text.as_bytes() {
        [] => Ok((Token::End, 0)),
        [b'\'', ..] => quoted(text, '\'').map(|(inner, length)| (Token::Text(inner), length)),
        [b'"', ..] => quoted(text, '"').map(|(inner, length)| (Token::Quoted(inner), length)),
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => {
            let length = text.len() - after_number(text).len();
            Ok((Token::Number(&text[..length]), length))
        }
        _ if text.starts_with(in_word) => {
            let length = text.len() - text.trim_start_matches(in_word).len();
            Ok((Token::Word(&text[..length]), length))
        }
        _ => match SYMBOLS.iter().find(|symbol| text.starts_with(**symbol)) {
            Some(symbol) => Ok((Token::Symbol(symbol), symbol.len())),
            None => Err(malformed(&format!("Unexpected character at: {text:.20}"))),
        },
    }
}

/// The text between two quotes, and its length with them. A doubled quote stands for one.
fn quoted(text: &str, quote: char) -> Result<(String, usize)> {
    let mut inner = String::new();
    let mut rest = &text[1..];
    while let Some((part, after)) = rest.split_once(quote) {
        inner.push_str(part);
        match after.strip_prefix(quote) {
            Some(after) => rest = after,
            None => return Ok((inner, text.len() - after.len())),
        }
        inner.push(quote);
    }
    Err(malformed(&format!("A quote is not closed: {text:.20}")))
}

fn after_number(text: &str) -> &str {
    let digit = |c: char| c.is_ascii_digit();
    let rest = text.trim_start_matches(digit);
    let fraction = rest.strip_prefix('.').unwrap_or(rest);
    let rest = fraction.trim_start_matches(digit);
    let signed = rest.strip_prefix(['e', 'E']);
    let exponent = signed.map(|e| e.strip_prefix(['+', '-']).unwrap_or(e));
    match exponent {
        Some(exponent) if exponent.starts_with(digit) => exponent.trim_start_matches(digit),
        _ => rest,
    }
}
