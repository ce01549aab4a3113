//! A parsed statement. Its parameters have taken the places of the question marks.

use super::{Result, invalid};
use crate::json::{self, value_json};
use rangekv_model_dynamo::expr::ast::{Comparator, Condition, Operand};
use rangekv_model_dynamo::expr::path::{DocumentPath, PathStep};
use rangekv_model_dynamo::value::{DynamoValue, Item};
use serde_json::Value as Json;

/// A parsed PartiQL statement, with its parameters filled in.
pub struct Statement {
    pub action: StatementAction,
    /// A valid name. The table may not exist.
    pub table: String,
    /// Only `SELECT` and `EXISTS` have one.
    pub index: Option<String>,
    /// The parts of `WHERE`. All of them must hold.
    pub clauses: Vec<WhereClause>,
    /// `RETURNING`, as a value of the parameter `ReturnValues`.
    pub returning: Option<&'static str>,
}

/// The kind of a statement.
pub enum StatementAction {
    /// `order` has the attributes of `ORDER BY`, and whether each is descending.
    Select {
        columns: SelectList,
        order: Vec<(String, bool)>,
    },
    /// `EXISTS(SELECT …)`, the condition check of a transaction.
    Exists,
    Insert(Item),
    /// Paths and what they are set to; `None` = `REMOVE`.
    Update(Vec<(DocumentPath, Option<PartiqlExpr>)>),
    Delete,
}

impl StatementAction {
    /// The action that an access key must allow.
    pub fn permission(&self) -> &'static str {
        match self {
            StatementAction::Select { .. } => "PartiQLSelect",
            StatementAction::Exists => "ConditionCheckItem",
            StatementAction::Insert(_) => "PartiQLInsert",
            StatementAction::Update(_) => "PartiQLUpdate",
            StatementAction::Delete => "PartiQLDelete",
        }
    }
}

/// An expression of PartiQL, whether or not DynamoDB allows it in its place.
pub enum PartiqlExpr {
    Path(DocumentPath),
    Value(DynamoValue),
    /// A function, named in lower case. `IS` becomes one, too.
    Call(String, Vec<PartiqlExpr>),
    /// `+`, `-`, or an operator of this kind that DynamoDB refuses.
    Arithmetic(&'static str, Box<[PartiqlExpr; 2]>),
    Compare(&'static str, Box<[PartiqlExpr; 2]>),
    Between(Box<[PartiqlExpr; 3]>),
    In(Box<PartiqlExpr>, Vec<PartiqlExpr>),
    Not(Box<PartiqlExpr>),
    And(Vec<PartiqlExpr>),
    Or(Vec<PartiqlExpr>),
}

/// A part of `WHERE`: as it was written, and as it is evaluated.
pub struct WhereClause {
    pub term: PartiqlExpr,
    pub condition: Condition,
}

impl WhereClause {
    /// The value, if the clause says that `attribute` equals it.
    pub fn equality(&self, attribute: &str) -> Option<&DynamoValue> {
        match &self.condition {
            Condition::Compare(Comparator::Eq, a, Operand::Value(value))
            | Condition::Compare(Comparator::Eq, Operand::Value(value), a) => {
                is_attribute(a, attribute).then_some(value)
            }
            Condition::In(a, list) => match &list[..] {
                [Operand::Value(value)] if is_attribute(a, attribute) => Some(value),
                _ => None,
            },
            _ => None,
        }
    }

    /// The top-level attributes that the clause looks at.
    pub fn attributes(&self) -> Vec<&str> {
        let mut names = Vec::new();
        self.condition
            .paths(&mut |path| names.push(path.attribute.as_str()));
        names
    }
}

/// Whether `operand` is the whole attribute `name`.
pub fn is_attribute(operand: &Operand, name: &str) -> bool {
    matches!(operand, Operand::Path(path) if path.attribute == name && path.steps.is_empty())
}

/// The paths after `SELECT`, with the names under which they are answered. Empty for `*`.
#[derive(Clone, Default)]
pub struct SelectList(Vec<(String, DocumentPath)>);

impl SelectList {
    /// Adds a column. Its name is the end of the path: `c` for `a.b.c`, and `b[1]` for `a.b[1]`.
    pub fn push(&mut self, path: DocumentPath) -> Result<()> {
        let steps = path.steps.iter();
        let name = steps.fold(path.attribute.clone(), |name, step| match step {
            PathStep::Name(inner) => inner.clone(),
            PathStep::Index(index) => format!("{name}[{index}]"),
        });
        if self.0.iter().any(|(other, _)| *other == name) {
            return invalid(format!("Duplicate identifiers in select clause: {name}"));
        }
        self.0.push((name, path));
        Ok(())
    }

    /// The paths, in the order of the statement.
    pub fn paths(&self) -> impl Iterator<Item = &DocumentPath> {
        self.0.iter().map(|(_, path)| path)
    }

    /// The columns of `item`. Those that it lacks are left out.
    pub fn row(&self, item: Json) -> Result<Json> {
        if self.0.is_empty() {
            return Ok(item);
        }
        let item = json::stored_item(&item)?;
        let cell = |(name, path): &(String, DocumentPath)| {
            Some((name.clone(), value_json(path.find(&item)?)))
        };
        Ok(Json::Object(self.0.iter().filter_map(cell).collect()))
    }
}
