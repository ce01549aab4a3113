//! Translates a statement about one item into a request about that item.
//!
//! The equalities on the key become the `Key`. The rest of `WHERE` becomes a condition:
//!
//! | statement | request | condition |
//! |---|---|---|
//! | `INSERT` | put | the item is absent |
//! | `UPDATE`, `EXISTS` | update, check | the item exists, and the rest holds |
//! | `DELETE` | delete | the item is absent, or the rest holds |
//! | `SELECT` in a batch or transaction | get | there must be no rest |

use super::statement::{SelectList, Statement, StatementAction, WhereClause};
use super::to_expressions::ExpressionWriter;
use super::{Result, invalid, pass_on, response_of};
use crate::api::items;
use crate::backend::Backend;
use crate::error::{DynamoError, Exception};
use crate::json::item_json;
use crate::request::RequestParams;
use rangekv_model_dynamo::command::ItemAction;
use rangekv_model_dynamo::schema::{KeyAttribute, KeySchema};
use rangekv_model_dynamo::value::{DynamoValue, Item};
use serde_json::{Value as Json, json};

/// Why an `INSERT` has failed its condition.
pub const DUPLICATE: &str = "Duplicate primary key exists in table";

/// A request about one item.
pub struct SingleItemRequest {
    pub verb: ItemAction,
    pub table: String,
    pub key: Item,
    /// As GetItem, PutItem and so on take it, and as an operation of a transaction.
    pub request: Json,
    /// Which parts of the item are answered.
    pub columns: SelectList,
}

impl SingleItemRequest {
    /// Translates `statement`. `options` are the parameters that stand beside it in a request of `operation`.
    pub async fn of<B: Backend>(
        backend: &B,
        statement: &Statement,
        options: &RequestParams<'_>,
        operation: &str,
    ) -> Result<SingleItemRequest> {
        let (_, table) = items::usable(backend, &statement.table).await?;
        let (key, rest) = key_and_rest(statement, &table.schema, operation)?;
        let mut request = json!({ "TableName": statement.table, "Key": item_json(&key), "ReturnValues": statement.returning });
        let passed = ["ConsistentRead", "ReturnValuesOnConditionCheckFailure"];
        pass_on(options, &passed, &mut request);
        let mut writer = ExpressionWriter::default();
        let mut answered = SelectList::default();
        let verb = match &statement.action {
            StatementAction::Select { columns, .. } => {
                answered = columns.clone();
                ItemAction::Get
            }
            StatementAction::Insert(item) => {
                request["Item"] = item_json(item);
                ItemAction::Put
            }
            StatementAction::Update(changes) => {
                request["UpdateExpression"] = writer.update(changes)?.into();
                ItemAction::Update
            }
            StatementAction::Delete => ItemAction::Delete,
            StatementAction::Exists => ItemAction::Check,
        };
        if !rest.is_empty() || matches!(verb, ItemAction::Put | ItemAction::Update) {
            let (function, joint) = match verb {
                ItemAction::Put | ItemAction::Delete => ("attribute_not_exists", "OR"),
                _ => ("attribute_exists", "AND"),
            };
            let mut condition =
                format!("{function}({})", writer.name(&table.schema.partition.name));
            if !rest.is_empty() {
                condition = format!("{condition} {joint} {}", writer.all(&rest)?);
            }
            request["ConditionExpression"] = condition.into();
        }
        writer.finish(&mut request);
        Ok(SingleItemRequest {
            verb,
            table: statement.table.clone(),
            key,
            request,
            columns: answered,
        })
    }

    /// Carries the request out by itself. Returns the item to answer, and the capacity that `outer` has asked for.
    pub async fn run<B: Backend>(
        mut self,
        backend: &B,
        outer: &RequestParams<'_>,
    ) -> Result<(Option<Json>, Json)> {
        pass_on(outer, &["ReturnConsumedCapacity"], &mut self.request);
        let request = RequestParams::of(&self.request)?;
        let (mut response, member) = match self.verb {
            ItemAction::Get => (response_of(&items::get(backend, request).await?)?, "Item"),
            verb => match items::write(backend, request, verb).await {
                Err(error)
                    if verb == ItemAction::Put
                        && error.kind == Exception::ConditionalCheckFailed =>
                {
                    return Err(DynamoError::new(Exception::DuplicateItem, DUPLICATE));
                }
                written => (written?, "Attributes"),
            },
        };
        let item = response
            .get_mut(member)
            .map(|item| self.columns.row(item.take()));
        Ok((item.transpose()?, response["ConsumedCapacity"].take()))
    }
}

/// Refuses a value that `key` can't have.
pub fn check_type(key: &KeyAttribute, value: &DynamoValue) -> Result<()> {
    if key.kind.fits(value) {
        return Ok(());
    }
    invalid(format!(
        "Key attribute's data type should match its data type in table's schema: Key {}",
        key.name
    ))
}

/// The key of the statement's item, and the clauses that say more than the key.
fn key_and_rest<'a>(
    statement: &'a Statement,
    schema: &KeySchema,
    operation: &str,
) -> Result<(Item, Vec<&'a WhereClause>)> {
    let refusal = |attribute: &str| match statement.action {
        StatementAction::Select { .. } => invalid(format!(
            "Select statements within {operation} must specify the primary key in the where clause."
        )),
        StatementAction::Exists => {
            invalid("EXISTS() must contain a single item read with additional condition")
        }
        StatementAction::Insert(_) => invalid(format!(
            "Key attribute should be present in the item: Key {attribute}"
        )),
        _ => invalid("Where clause does not contain a mandatory equality on all key attributes"),
    };
    let mut rest: Vec<&WhereClause> = statement.clauses.iter().collect();
    let mut key = Item::new();
    for attribute in schema.attributes() {
        let name = &attribute.name;
        let value = match &statement.action {
            StatementAction::Insert(item) => item.get(name),
            _ => statement.clauses.iter().find_map(|it| it.equality(name)),
        };
        let Some(value) = value else {
            return refusal(name);
        };
        check_type(attribute, value)?;
        rest.retain(|clause| clause.equality(name) != Some(value));
        key.insert(name.clone(), value.clone());
    }
    match statement.action {
        StatementAction::Select { .. } if statement.index.is_some() || !rest.is_empty() => {
            refusal("")
        }
        StatementAction::Exists if rest.is_empty() => refusal(""),
        _ => match key
            .keys()
            .find(|name| rest.iter().any(|clause| clause.equality(name).is_some()))
        {
            Some(name) => invalid(format!(
                "Multiple conditions on same key {name}. Only single item Update/Insert/Delete are supported"
            )),
            None => Ok((key, rest)),
        },
    }
}
