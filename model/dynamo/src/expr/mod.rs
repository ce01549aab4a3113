//! Expressions: condition, filter, key condition, projection and update.
//!
//! The grammar and the error texts are those of "Expressions in DynamoDB", Amazon DynamoDB
//! Developer Guide. Parsing resolves placeholders, and refuses every mistake that can be found
//! without an item. Errors of evaluation depend on the item alone.

pub mod ast;
pub mod condition;
mod lexer;
mod parser;
pub mod path;
mod reserved_words;
pub mod update;

use super::value::DynamoValue;
use ast::{Condition, ParsedUpdate};
use parser::Parser;
use path::DocumentPath;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// The longest expression that a client may write, in bytes.
pub const EXPRESSION_BYTES_MAX: usize = 4096;

/// The longest expression that stands for older parameters, in bytes. These may name thousands of attributes.
const BYTES_MAX: usize = 64 << 10;

/// The most operators and functions of an expression that a client may write. Brackets don't count.
pub const OPERATORS_MAX: usize = 300;

/// Refuses an expression that has more bytes or operators than a client may write.
pub fn check_size(kind: ExpressionKind, text: &str) -> Result<(), String> {
    if text.len() > EXPRESSION_BYTES_MAX {
        Err(parser::too_long(kind, text))
    } else if text.len() > OPERATORS_MAX && operators(kind, text) > OPERATORS_MAX {
        Err(format!("Invalid {}: {}", kind.name(), too_many_operators()))
    } else {
        Ok(())
    }
}

/// DynamoDB's message for more than [`OPERATORS_MAX`] operators. It stops counting there.
pub fn too_many_operators() -> String {
    let count = OPERATORS_MAX + 1;
    format!("The expression contains too many operators; operator count: {count}")
}

fn operators(kind: ExpressionKind, text: &str) -> usize {
    let is_operator = |pair: &&[lexer::Token]| match &*text[pair[0].at.clone()].to_ascii_uppercase()
    {
        "=" => kind != ExpressionKind::Update,
        "<>" | "<" | "<=" | ">" | ">=" | "+" | "-" | "AND" | "OR" | "NOT" | "IN" => true,
        // Its `AND` is counted.
        "BETWEEN" => false,
        _ => pair[0].kind == lexer::TokenKind::Word && &text[pair[1].at.clone()] == "(",
    };
    lexer::tokens(text).windows(2).filter(is_operator).count()
}

/// The parameter that holds an expression. Errors name it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "named as their parameters")]
pub enum ExpressionKind {
    Condition,
    Filter,
    KeyCondition,
    Projection,
    Update,
}

impl ExpressionKind {
    /// The parameter's name.
    pub fn name(self) -> &'static str {
        match self {
            ExpressionKind::Condition => "ConditionExpression",
            ExpressionKind::Filter => "FilterExpression",
            ExpressionKind::KeyCondition => "KeyConditionExpression",
            ExpressionKind::Projection => "ProjectionExpression",
            ExpressionKind::Update => "UpdateExpression",
        }
    }
}

/// `ExpressionAttributeNames` and `ExpressionAttributeValues`, and which of them were used.
#[derive(Clone, Debug, Default)]
pub struct Placeholders {
    /// By placeholder, `#` included.
    pub names: BTreeMap<String, String>,
    /// By placeholder, `:` included.
    pub values: BTreeMap<String, DynamoValue>,
    used: RefCell<BTreeSet<String>>,
}

impl Placeholders {
    /// Placeholders that were not used yet.
    pub fn new(names: BTreeMap<String, String>, values: BTreeMap<String, DynamoValue>) -> Self {
        Placeholders {
            names,
            values,
            used: RefCell::default(),
        }
    }

    fn name(&self, placeholder: &str) -> Option<&String> {
        let name = self.names.get(placeholder)?;
        self.used.borrow_mut().insert(placeholder.to_owned());
        Some(name)
    }

    fn value(&self, placeholder: &str) -> Option<&DynamoValue> {
        let value = self.values.get(placeholder)?;
        self.used.borrow_mut().insert(placeholder.to_owned());
        Some(value)
    }

    /// An error if a placeholder was not used by any of the expressions parsed with it.
    pub fn check_used(&self) -> Result<(), String> {
        let used = self.used.borrow();
        let check = |parameter: &str, given: &mut dyn Iterator<Item = &String>| {
            let unused = Vec::from_iter(given.filter(|it| !used.contains(*it)).map(String::as_str));
            if unused.is_empty() {
                return Ok(());
            }
            Err(format!(
                "Value provided in {parameter} unused in expressions: keys: {{{}}}",
                unused.join(", ")
            ))
        };
        check("ExpressionAttributeNames", &mut self.names.keys())?;
        check("ExpressionAttributeValues", &mut self.values.keys())
    }
}

/// A condition, filter or key condition. The error is DynamoDB's message.
pub fn parse_condition(
    kind: ExpressionKind,
    text: &str,
    placeholders: &Placeholders,
) -> Result<Condition, String> {
    parser::parse(kind, text, placeholders, Parser::condition)
}

/// Parses an `UpdateExpression`. The error is DynamoDB's message.
pub fn parse_update(text: &str, placeholders: &Placeholders) -> Result<ParsedUpdate, String> {
    parser::parse(ExpressionKind::Update, text, placeholders, Parser::update)
}

/// Parses a `ProjectionExpression`. The error is DynamoDB's message.
pub fn parse_projection(
    text: &str,
    placeholders: &Placeholders,
) -> Result<Vec<DocumentPath>, String> {
    let kind = ExpressionKind::Projection;
    parser::parse(kind, text, placeholders, Parser::projection)
}

#[cfg(test)]
mod tests;
