//! TransactWriteItems and TransactGetItems.
//!
//! Items of one range are one command and one Raft entry. Others are a transaction across ranges
//! ([`cross_range`]).
//!
//! A transaction with a token leaves a record at a place that follows from the token, so that a
//! repetition is recognized. The record is written with the items. If it belongs in another range than
//! these, that makes a transaction across ranges, too.

use super::items::{self, UncheckedItemRequest, key_of, usable};
use crate::backend::{Backend, not_understood, try_in_range};
use crate::capacity::{self, CapacityDetail, ConsumedUnits};
use crate::cross_range::{self, ItemTransaction};
use crate::error::{DynamoError, Exception, Result, invalid};
use crate::indexes;
use crate::json::item_json;
use crate::request::{RequestParams, check_length, missing};
use crate::table::check_key;
use rangekv_model_dynamo::command::{
    DynamoCommand, DynamoReply, ItemAction, ItemOperation, OperationOutput, OperationResult,
};
use rangekv_model_dynamo::idempotency::IdempotencyToken;
use rangekv_model_dynamo::keys;
use rangekv_model_dynamo::schema::InvalidOperation;
use rangekv_model_dynamo::value::{DynamoValue, item_size};
use rangekv_proto::internal::TableRecord;
use rangekv_router::client::ClusterClient;
use serde_json::{Value as Json, json};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Most items of a transaction.
const ITEMS_MAX: usize = 100;
/// Most bytes that a transaction brings, or answers.
const BYTES_MAX: usize = 4 << 20;
/// Most characters of a token.
const TOKEN_MAX: usize = 36;

/// TransactGetItems.
pub async fn get<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<Json> {
    let wanted = CapacityDetail::of(&request)?;
    let mut drafts = Vec::new();
    for entry in entries(&request)? {
        let body = RequestParams::of(entry)?.required_nested("Get")?;
        drafts.push(UncheckedItemRequest::read(&body, ItemAction::Get)?);
    }
    let (operations, records) = operations(backend, &mut drafts).await?;
    let done = run(backend, &operations, &records, None, true).await?;
    let done = done.ok_or_else(|| not_understood(&DynamoReply::Repeated))?;
    let items = done.iter().filter_map(|done| done.old.as_ref());
    if items.map(item_size).sum::<usize>() > BYTES_MAX {
        return invalid("Payload in response is too large.");
    }
    let responses = done.iter().map(|done| match &done.old {
        // Unlike GetItem, it leaves out an item of which the projection has found nothing.
        Some(item) if !item.is_empty() => json!({ "Item": item_json(item) }),
        _ => json!({}),
    });
    let mut response = json!({ "Responses": responses.collect::<Json>() });
    // A transaction costs twice as much.
    let units = done.iter().map(read_units);
    add_capacity(&mut response, wanted, &records, units, true);
    Ok(response)
}

fn read_units(done: &OperationOutput) -> ConsumedUnits {
    ConsumedUnits::of(2.0 * capacity::read(done.old_bytes.into(), true))
}

/// TransactWriteItems.
pub async fn write<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<Json> {
    let wanted = CapacityDetail::of(&request)?;
    let metrics = request.choice("ReturnItemCollectionMetrics", &["NONE", "SIZE"])? == "SIZE";
    let token = request.text("ClientRequestToken")?;
    if let Some(token) = token {
        let length = token.chars().count();
        check_length(token, "ClientRequestToken", length, TOKEN_MAX)?;
    }
    let mut drafts = Vec::new();
    for (number, entry) in (1..).zip(entries(&request)?) {
        drafts.push(read_write(&RequestParams::of(entry)?, number)?);
    }
    let bytes: usize = drafts.iter().map(payload_bytes).sum();
    if bytes > BYTES_MAX {
        return invalid(format!(
            "Transaction payload size cannot exceed 4MB. Payload Size: {bytes}"
        ));
    }
    let (operations, records) = operations(backend, &mut drafts).await?;
    let token = token.map(|token| IdempotencyToken::of(token, &operations));
    let mut response = json!({});
    match run(backend, &operations, &records, token, false).await? {
        Some(done) => {
            let units = done.iter().map(|done| ConsumedUnits::of_write(done, 2.0));
            add_capacity(&mut response, wanted, &records, units, false);
        }
        // The transaction was done before, so it costs as much as reading the items.
        None if wanted != CapacityDetail::None => {
            let mut units = Vec::new();
            for operation in &operations {
                let read = items::about(ItemAction::Get, &operation.table, &operation.item);
                units.push(read_units(&items::one(backend, read).await?));
            }
            add_capacity(&mut response, wanted, &records, units.into_iter(), true);
        }
        None => {}
    }
    for (record, one) in records.iter().zip(&operations) {
        if metrics && one.verb != ItemAction::Check {
            indexes::add_collection(backend, record, &one.item, &mut response);
        }
    }
    Ok(response)
}

/// Reads an entry of a TransactWriteItems. `number` counts from 1.
fn read_write(entry: &RequestParams<'_>, number: usize) -> Result<UncheckedItemRequest> {
    let verbs = [
        ("ConditionCheck", ItemAction::Check),
        ("Put", ItemAction::Put),
        ("Delete", ItemAction::Delete),
        ("Update", ItemAction::Update),
    ];
    let verbs = verbs.into_iter();
    let mut found = verbs.filter_map(|(name, verb)| Some((entry.get(name)?, verb)));
    let Some((body, verb)) = found.next() else {
        return invalid(
            "Invalid Request: TransactWriteRequest should contain Delete or Put or Update request",
        );
    };
    if found.next().is_some() {
        return invalid("TransactItems can only contain one of Check, Put, Update or Delete");
    }
    let body = RequestParams::of(body)?;
    let absent = match verb {
        ItemAction::Check if !body.has("ConditionExpression") => {
            "conditionCheck.conditionExpression"
        }
        ItemAction::Update if !body.has("UpdateExpression") => "update.updateExpression",
        _ => return UncheckedItemRequest::read(&body, verb),
    };
    Err(missing(&format!("transactItems.{number}.member.{absent}")))
}

/// What an operation counts against [`BYTES_MAX`]: its item or key, and the values of its expressions.
fn payload_bytes(draft: &UncheckedItemRequest) -> usize {
    let values = draft.parsed.expressions.values.values();
    item_size(&draft.item) + values.map(DynamoValue::size).sum::<usize>()
}

fn entries<'a>(request: &RequestParams<'a>) -> Result<&'a Vec<Json>> {
    let entries = request.required_array("TransactItems")?;
    let shown = if entries.is_empty() { "[]" } else { "[…]" };
    check_length(shown, "TransactItems", entries.len(), ITEMS_MAX)?;
    Ok(entries)
}

/// The operations and the records of their tables, in the request's order.
async fn operations<B: Backend>(
    backend: &B,
    drafts: &mut [UncheckedItemRequest],
) -> Result<(Vec<ItemOperation>, Vec<Arc<TableRecord>>)> {
    let mut operations = Vec::new();
    let mut records = Vec::new();
    let mut seen = BTreeSet::new();
    let mut invalid_key = None;
    for (at, draft) in drafts.iter_mut().enumerate() {
        let (record, table) = usable(backend, &draft.table).await?;
        // A key that does not fit is the fault of its operation. DynamoDB reports only the first.
        if let Err(why) = check_key(&table.schema, &draft.item, draft.verb != ItemAction::Put) {
            invalid_key = invalid_key.or(Some((at, why)));
            continue;
        }
        let operation = draft.take_operation(&table)?;
        if !seen.insert(key_of(&operation)) {
            return invalid("Transaction request cannot include multiple operations on one item");
        }
        records.push(record);
        operations.push(operation);
    }
    if let Some((at, why)) = invalid_key {
        let mut reasons = vec![OperationResult::Done(OperationOutput::default()); drafts.len()];
        reasons[at] = OperationResult::Invalid(why);
        return Err(refusal(&reasons));
    }
    Ok((operations, records))
}

/// Returns the result of each operation, or `None` if the transaction was carried out before.
async fn run<B: Backend>(
    backend: &B,
    operations: &[ItemOperation],
    records: &[Arc<TableRecord>],
    token: Option<IdempotencyToken>,
    read_only: bool,
) -> Result<Option<Vec<OperationOutput>>> {
    let reply = match in_one_range(backend, operations, token.as_ref()) {
        Some(command) => try_in_range(backend, key_of(&operations[0]), read_only, &command).await?,
        None => DynamoReply::OutsideRange,
    };
    let reply = match reply {
        DynamoReply::OutsideRange | DynamoReply::NeedsOtherRanges => {
            let has_remote_effects =
                !read_only && records.iter().any(|record| record.plan_version > 0);
            let items = ItemTransaction::new(operations.to_vec(), token, read_only);
            cross_range::run(backend, items.with_remote_effects(has_remote_effects)).await?
        }
        reply => reply,
    };
    match reply {
        DynamoReply::Ended(ended) if ended.len() == operations.len() => {
            let done = ended.into_iter().map(|one| match one {
                OperationResult::Done(done) => Ok(done),
                other => Err(not_understood(&DynamoReply::Ended(vec![other]))),
            });
            Ok(Some(done.collect::<Result<_>>()?))
        }
        DynamoReply::Repeated => Ok(None),
        DynamoReply::OtherContent => Err(DynamoError::new(
            Exception::IdempotentParameterMismatch,
            "The request uses the same client token as a previous request, but is not identical to it: its ClientRequestToken was used with other parameters within the last 10 minutes",
        )),
        DynamoReply::Cancelled(ended) => Err(refusal(&ended)),
        other => Err(not_understood(&other)),
    }
}

/// The whole transaction as one command, if one range seems to hold everything that it touches.
fn in_one_range<B: Backend>(
    backend: &B,
    operations: &[ItemOperation],
    token: Option<&IdempotencyToken>,
) -> Option<DynamoCommand> {
    let range = backend.client().range_of(&key_of(&operations[0]));
    let claimed = token.map(|token| keys::token(&token.text));
    let mut others = operations[1..].iter().map(key_of).chain(claimed);
    let is_in_one_range = others.all(|key| backend.client().range_of(&key) == range);
    is_in_one_range.then(|| match token {
        Some(token) => DynamoCommand::Claim(operations.to_vec(), token.clone()),
        None => DynamoCommand::All(operations.to_vec()),
    })
}

/// The error of a transaction of which an operation has failed. An empty key, of a table or of an index, makes the
/// request invalid. Every other failure cancels the transaction.
fn refusal(ended: &[OperationResult]) -> DynamoError {
    let empty_key = ended.iter().find_map(|one| match one {
        OperationResult::Invalid(InvalidOperation::EmptyKey(why)) => Some(why),
        _ => None,
    });
    empty_key.map_or_else(|| cancelled(ended, None), DynamoError::validation)
}

/// The error of a transaction that had no effect. `held` is the index of an item that another transaction holds.
pub(crate) fn cancelled(ended: &[OperationResult], held: Option<usize>) -> DynamoError {
    let reason = |(index, one): (usize, &OperationResult)| match one {
        _ if Some(index) == held => {
            let why = "Transaction is ongoing for the item";
            json!({ "Code": "TransactionConflict", "Message": why })
        }
        OperationResult::Done(_) => json!({ "Code": "None" }),
        OperationResult::ConditionFailed(item) => {
            let why = "The conditional request failed";
            let mut reason = json!({ "Code": "ConditionalCheckFailed", "Message": why });
            if let Some(item) = item {
                reason["Item"] = item_json(item);
            }
            reason
        }
        OperationResult::Invalid(why) => {
            json!({ "Code": "ValidationError", "Message": why.to_string() })
        }
    };
    DynamoError::cancelled(ended.iter().enumerate().map(reason).collect())
}

fn add_capacity(
    response: &mut Json,
    wanted: CapacityDetail,
    records: &[Arc<TableRecord>],
    units: impl Iterator<Item = ConsumedUnits>,
    reads: bool,
) {
    if wanted == CapacityDetail::None {
        return;
    }
    // One entry per table.
    let mut tables: Vec<(&TableRecord, ConsumedUnits)> = Vec::new();
    for (record, units) in records.iter().zip(units) {
        match tables.iter_mut().find(|(table, _)| table.id == record.id) {
            Some((_, sum)) => sum.add(units),
            None => tables.push((record, units)),
        }
    }
    let list = tables
        .into_iter()
        .filter_map(|(table, units)| wanted.transaction_json(table, &units, reads));
    response["ConsumedCapacity"] = list.collect::<Vec<_>>().into();
}
