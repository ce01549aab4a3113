//! PartiQL: ExecuteStatement, BatchExecuteStatement and ExecuteTransaction.
//!
//! A statement is translated into requests of the other operations, in the JSON that a client would send. Ranges never
//! see PartiQL, and whatever these operations do for indexes and streams, they do for statements.
//!
//! In reading order: `lexer` and `parser` make a `statement`. `writer` turns its parts into expressions. `single` makes
//! the request for one item. `spans` finds the keys that a `SELECT` must read, and `select` reads them. `multi_statement` runs
//! batches and transactions.
//!
//! Source: "PartiQL for DynamoDB", Amazon DynamoDB Developer Guide. Errors have DynamoDB's words where these are known.

mod lexer;
mod multi_statement;
mod parser;
mod select;
mod single_item;
mod spans;
mod statement;
mod to_expressions;

pub use multi_statement::{batch, transaction};

use super::backend::Backend;
use super::error::{DynamoError, Result, invalid};
use super::request::{self, RequestParams};
use super::{CallerContext, json};
use serde_json::{Value as Json, json};
use single_item::SingleItemRequest;
use statement::{Statement, StatementAction};

/// Most characters of a statement.
const STATEMENT_MAX: usize = 8192;

const EXISTS_ALONE: &str = "EXISTS can only be used in ExecuteTransaction write requests.";

/// ExecuteStatement.
pub async fn execute<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let limit = request.bounded("Limit", 1, i32::MAX.into())?;
    let statement = read(caller, &request)?;
    match statement.action {
        StatementAction::Select { .. } => {
            return select::page(backend, &statement, &request, limit).await;
        }
        StatementAction::Exists => return invalid(EXISTS_ALONE),
        _ if request.has("NextToken") => return invalid("NextToken does not match request"),
        _ => {}
    }
    let single = SingleItemRequest::of(backend, &statement, &request, "ExecuteStatement").await?;
    let (item, capacity) = single.run(backend, &request).await?;
    let mut response = json!({ "Items": item.as_slice() });
    add_capacity(&mut response, &capacity);
    Ok(response)
}

/// Parses `Statement` with its `Parameters`, and refuses it unless the caller may execute it.
fn read(caller: &CallerContext, request: &RequestParams<'_>) -> Result<Statement> {
    let text = request.required_text("Statement")?;
    check_length("Statement", text.chars().count(), STATEMENT_MAX)?;
    let parameters = request.array("Parameters")?;
    if let Some(parameters) = parameters {
        check_length("Parameters", parameters.len(), STATEMENT_MAX)?;
    }
    request.choice("ReturnValuesOnConditionCheckFailure", &["NONE", "ALL_OLD"])?;
    let parameters = parameters.into_iter().flatten().map(json::attribute);
    let statement = parser::parse(text, parameters.collect::<Result<_>>()?)?;
    if let Some(access) = &caller.access {
        let action = statement.action.permission();
        let index = statement.index.as_deref();
        access.check(&caller.region, action, &statement.table, index)?;
    }
    Ok(statement)
}

/// Refuses a text or list that is empty, or longer than `most`.
fn check_length(name: &str, length: usize, most: usize) -> Result<()> {
    let shown = match (length, name) {
        (0, "Statement") => "",
        (0, _) => "[]",
        _ => "…",
    };
    request::check_length(shown, name, length, most)
}

/// Copies the client's parameters of these names into a translated request.
fn pass_on(from: &RequestParams<'_>, names: &[&str], to: &mut Json) {
    for name in names {
        if let Some(value) = from.get(name) {
            to[*name] = value.clone();
        }
    }
}

/// Reads the response of an operation that writes its JSON as text.
fn response_of(body: &str) -> Result<Json> {
    let unreadable = |why| DynamoError::internal(format!("no JSON: {why}"));
    serde_json::from_str(body).map_err(unreadable)
}

/// Adds `capacity` to the `ConsumedCapacity` of `response`. It is null if the client has not asked for it.
fn add_capacity(response: &mut Json, capacity: &Json) {
    if !capacity.is_null() {
        add_units(&mut response["ConsumedCapacity"], capacity);
    }
}

/// Adds each number in `more` to the number at the same place in `sum`.
fn add_units(sum: &mut Json, more: &Json) {
    match (more.as_object(), more.as_f64()) {
        (Some(members), _) => members
            .iter()
            .for_each(|(name, more)| add_units(&mut sum[name], more)),
        (_, Some(units)) => *sum = (sum.as_f64().unwrap_or(0.0) + units).into(),
        _ => *sum = more.clone(),
    }
}
