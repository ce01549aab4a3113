//! Writes the parts of a statement as DynamoDB's expressions. The parser of expressions then checks and evaluates them.
//!
//! Invariant: names and values become placeholders, and functions come from a list. So no text of the client can change
//! the structure of an expression.

use super::statement::{PartiqlExpr, StatementAction, WhereClause};
use super::{Result, invalid};
use crate::error::DynamoError;
use crate::json::item_json;
use rangekv_model_dynamo::expr::path::{DocumentPath, PathStep};
use rangekv_model_dynamo::expr::{self, ExpressionKind, Placeholders};
use rangekv_model_dynamo::value::DynamoValue;
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;

/// The functions that PartiQL shares with expressions.
const FUNCTIONS: [&str; 8] = [
    "attribute_exists",
    "attribute_not_exists",
    "attribute_type",
    "begins_with",
    "contains",
    "if_not_exists",
    "list_append",
    "size",
];

/// Checks the term after `WHERE`, and cuts it at each outer `AND`.
pub fn clauses(filter: Option<PartiqlExpr>) -> Result<Vec<WhereClause>> {
    if let Some(filter) = &filter {
        let text = ExpressionWriter::default().condition(filter)?;
        expr::check_size(ExpressionKind::Condition, &text).map_err(of_statement)?;
    }
    let mut clauses = Vec::new();
    let mut todo = Vec::from_iter(filter);
    while let Some(term) = todo.pop() {
        if let PartiqlExpr::And(terms) = term {
            todo.extend(terms.into_iter().rev());
            continue;
        }
        let mut writer = ExpressionWriter::default();
        let text = writer.condition(&term)?;
        let condition = expr::parse_condition(ExpressionKind::Condition, &text, &writer.0)
            .map_err(of_statement)?;
        clauses.push(WhereClause { term, condition });
    }
    Ok(clauses)
}

/// Checks the columns of a `SELECT`, or the changes of an `UPDATE`.
pub fn check(action: &StatementAction) -> Result<()> {
    let mut writer = ExpressionWriter::default();
    let checked = match action {
        StatementAction::Update(changes) => {
            let text = writer.update(changes)?;
            expr::check_size(ExpressionKind::Update, &text).map_err(of_statement)?;
            expr::parse_update(&text, &writer.0).map(drop)
        }
        StatementAction::Select { columns, .. } if columns.paths().next().is_some() => {
            let paths: Vec<String> = columns.paths().map(|path| writer.path(path)).collect();
            expr::parse_projection(&paths.join(","), &writer.0).map(drop)
        }
        _ => Ok(()),
    };
    checked.map_err(of_statement)
}

/// Refuses an operator in a `Condition` or an `Update`.
pub fn unsupported<T>(place: &str, operator: &str) -> Result<T> {
    invalid(format!(
        "Unsupported operator in {place} Expression. Operator: {operator}"
    ))
}

/// The error of an expression, without the name of a parameter that the client has never sent.
fn of_statement(why: String) -> DynamoError {
    DynamoError::validation(why.split_once(": ").map_or(&*why, |(_, why)| why))
}

/// Collects the placeholders of the expressions of one request.
#[derive(Default)]
pub struct ExpressionWriter(Placeholders);

impl ExpressionWriter {
    /// Adds the placeholders to the request that has the expressions.
    pub fn finish(self, request: &mut Json) {
        if !self.0.names.is_empty() {
            request["ExpressionAttributeNames"] = json!(self.0.names);
        }
        if !self.0.values.is_empty() {
            request["ExpressionAttributeValues"] = item_json(&self.0.values);
        }
    }

    /// A new placeholder for an attribute's name.
    pub fn name(&mut self, name: &str) -> String {
        let placeholder = format!("#{:x}", self.0.names.len());
        self.0.names.insert(placeholder.clone(), name.to_owned());
        placeholder
    }

    /// A new placeholder for a value.
    pub fn value(&mut self, value: &DynamoValue) -> String {
        let placeholder = format!(":{:x}", self.0.values.len());
        self.0.values.insert(placeholder.clone(), value.clone());
        placeholder
    }

    /// The condition that all `clauses` hold. It binds as tightly as `AND`.
    pub fn all(&mut self, clauses: &[&WhereClause]) -> Result<String> {
        let terms = clauses.iter().map(|clause| &clause.term);
        self.join(terms, " AND ", Self::bracketed)
    }

    /// The update expression of an `UPDATE`.
    pub fn update(&mut self, changes: &[(DocumentPath, Option<PartiqlExpr>)]) -> Result<String> {
        let mut sections = BTreeMap::<&str, Vec<String>>::new();
        for (path, term) in changes {
            let target = self.path(path);
            let (section, text) = match term {
                None => ("REMOVE", target),
                Some(PartiqlExpr::Call(name, arguments))
                    if name == "set_add" || name == "set_delete" =>
                {
                    let section = if name == "set_add" { "ADD" } else { "DELETE" };
                    let set = self.value(elements(section, path, arguments)?);
                    (section, format!("{target} {set}"))
                }
                Some(term) => ("SET", format!("{target}={}", self.operand(term, "Update")?)),
            };
            sections.entry(section).or_default().push(text);
        }
        let sections = sections
            .iter()
            .map(|(name, texts)| format!("{name} {}", texts.join(",")));
        Ok(sections.collect::<Vec<_>>().join(" "))
    }

    fn condition(&mut self, term: &PartiqlExpr) -> Result<String> {
        let operand = |writer: &mut Self, term: &PartiqlExpr| writer.operand(term, "Condition");
        match term {
            PartiqlExpr::And(terms) => self.join(terms, " AND ", Self::bracketed),
            PartiqlExpr::Or(terms) => self.join(terms, " OR ", Self::bracketed),
            PartiqlExpr::Not(inner) => Ok(format!("NOT {}", self.bracketed(inner)?)),
            PartiqlExpr::Compare(symbol, both) => self.join(&both[..], symbol, operand),
            PartiqlExpr::Between(all) => {
                let bounds = self.join(&all[1..], " AND ", operand)?;
                Ok(format!("{} BETWEEN {bounds}", operand(self, &all[0])?))
            }
            PartiqlExpr::In(left, list) => {
                let list = self.join(list, ",", operand)?;
                Ok(format!("{} IN ({list})", operand(self, left)?))
            }
            PartiqlExpr::Call(..) | PartiqlExpr::Arithmetic(..) => operand(self, term),
            PartiqlExpr::Path(_) | PartiqlExpr::Value(_) => {
                invalid("A condition in the WHERE clause must be a comparison or a function")
            }
        }
    }

    fn bracketed(&mut self, term: &PartiqlExpr) -> Result<String> {
        let text = self.condition(term)?;
        Ok(match term {
            PartiqlExpr::And(_) | PartiqlExpr::Or(_) => format!("({text})"),
            _ => text,
        })
    }

    /// `place` is `Condition` or `Update`.
    fn operand(&mut self, term: &PartiqlExpr, place: &str) -> Result<String> {
        let inner = |writer: &mut Self, term: &PartiqlExpr| writer.operand(term, place);
        match term {
            PartiqlExpr::Path(path) => Ok(self.path(path)),
            PartiqlExpr::Value(value) => Ok(self.value(value)),
            PartiqlExpr::Call(name, _) if !FUNCTIONS.contains(&name.as_str()) => {
                invalid(format!("Unrecognized function: {name}"))
            }
            PartiqlExpr::Call(name, arguments) if arguments.is_empty() => invalid(format!(
                "Incorrect number of operands for operator or function; operator or function: {name}, number of operands: 0"
            )),
            PartiqlExpr::Call(name, arguments) => {
                Ok(format!("{name}({})", self.join(arguments, ",", inner)?))
            }
            PartiqlExpr::Arithmetic(symbol @ ("+" | "-"), both) if place == "Update" => {
                Ok(format!("({})", self.join(&both[..], symbol, inner)?))
            }
            PartiqlExpr::Arithmetic(symbol, _) | PartiqlExpr::Compare(symbol, _) => {
                unsupported(place, symbol)
            }
            PartiqlExpr::Between(_) => unsupported(place, "BETWEEN"),
            PartiqlExpr::In(..) => unsupported(place, "IN"),
            PartiqlExpr::Not(_) => unsupported(place, "NOT"),
            PartiqlExpr::And(_) => unsupported(place, "AND"),
            PartiqlExpr::Or(_) => unsupported(place, "OR"),
        }
    }

    fn path(&mut self, path: &DocumentPath) -> String {
        let mut text = self.name(&path.attribute);
        for step in &path.steps {
            text += &match step {
                PathStep::Name(name) => format!(".{}", self.name(name)),
                PathStep::Index(index) => format!("[{index}]"),
            };
        }
        text
    }

    fn join<'a>(
        &mut self,
        terms: impl IntoIterator<Item = &'a PartiqlExpr>,
        separator: &str,
        write: impl Fn(&mut Self, &PartiqlExpr) -> Result<String>,
    ) -> Result<String> {
        let mut texts = Vec::new();
        for term in terms {
            texts.push(write(self, term)?);
        }
        Ok(texts.join(separator))
    }
}

/// The set in `SET target = set_add(target, set)`, or in `set_delete`.
fn elements<'a>(
    section: &str,
    target: &DocumentPath,
    arguments: &'a [PartiqlExpr],
) -> Result<&'a DynamoValue> {
    match arguments {
        [PartiqlExpr::Path(path), second] if path == target => match second {
            PartiqlExpr::Value(set) if set.is_set() => Ok(set),
            _ => invalid(format!(
                "The second argument to SET_{section} must be a value with type SET"
            )),
        },
        [_, _] => invalid(format!(
            "The first argument to SET_{section} must equal the assignment value"
        )),
        _ => invalid(format!("SET_{section} must have exactly two arguments")),
    }
}
