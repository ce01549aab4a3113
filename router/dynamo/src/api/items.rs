//! PutItem, GetItem, UpdateItem, DeleteItem.

use crate::backend::{Backend, RangeSelector, not_understood, try_in_range};
use crate::capacity::{self, CapacityDetail, ConsumedUnits};
use crate::error::{DynamoError, Exception, Result, invalid};
use crate::expressions::{self, ParsedExpressions, check_update_keys};
use crate::json::{self, ItemSerializer, body, item_json};
use crate::request::RequestParams;
use crate::table::{self, check_key};
use crate::{cross_range, indexes};
use rangekv_model_dynamo::command::{
    DynamoCommand, DynamoReply, ItemAction, ItemOperation, OperationOutput, OperationResult,
    TableInfo,
};
use rangekv_model_dynamo::expr::ExpressionKind;
use rangekv_model_dynamo::expr::path::{DocumentPath, project};
use rangekv_model_dynamo::value::{ITEM_BYTES_MAX, Item, item_size};
use rangekv_proto::internal::TableRecord;
use rangekv_router::client::ClusterClient;
use serde::Serialize;
use serde_json::{Value as Json, json};
use std::sync::Arc;

/// An operation on one item, read from a request and not yet checked against its table.
pub struct UncheckedItemRequest {
    /// The table's name.
    pub table: String,
    /// What to do.
    pub verb: ItemAction,
    /// The key; for a put, the whole item.
    pub item: Item,
    /// Its expressions.
    pub parsed: ParsedExpressions,
    /// Whether to answer the item if the condition fails.
    pub want_failed: bool,
}

/// The choices of `ReturnValues`. Each names the item before or after the write: all of it, or its updated attributes.
const RETURN_VALUES: [&str; 5] = ["NONE", "ALL_OLD", "UPDATED_OLD", "ALL_NEW", "UPDATED_NEW"];

impl UncheckedItemRequest {
    /// Reads an operation from `request`; `body` is the parameter that has the key or item.
    pub fn read(request: &RequestParams<'_>, verb: ItemAction) -> Result<UncheckedItemRequest> {
        let table = request.table_name()?.to_owned();
        let (body, kinds): (_, &[ExpressionKind]) = match verb {
            ItemAction::Get => ("Key", &[ExpressionKind::Projection]),
            ItemAction::Put => ("Item", &[ExpressionKind::Condition]),
            ItemAction::Update => ("Key", &[ExpressionKind::Update, ExpressionKind::Condition]),
            ItemAction::Delete | ItemAction::Check | ItemAction::Expire | ItemAction::Fill => {
                ("Key", &[ExpressionKind::Condition])
            }
        };
        let want_failed =
            request.choice("ReturnValuesOnConditionCheckFailure", &["NONE", "ALL_OLD"])?;
        let item = json::item(request.required(body)?)?;
        let parsed = expressions::read(request, kinds)?;
        check_size(verb, &item)?;
        Ok(UncheckedItemRequest {
            table,
            verb,
            item,
            parsed,
            want_failed: want_failed == "ALL_OLD",
        })
    }

    /// Checks the operation against its table. The draft is left without its item.
    pub fn take_operation(&mut self, table: &TableInfo) -> Result<ItemOperation> {
        let item = std::mem::take(&mut self.item);
        check_key(&table.schema, &item, self.verb != ItemAction::Put)?;
        if let Some(update) = &self.parsed.update {
            check_update_keys(update, &table.schema)?;
        }
        Ok(ItemOperation {
            expressions: self.parsed.expressions.clone(),
            want_failed: self.want_failed,
            ..ItemOperation::plain(self.verb, table.clone(), item)
        })
    }
}

/// Refuses to put an item that is too large.
pub fn check_size(verb: ItemAction, item: &Item) -> Result<()> {
    if verb == ItemAction::Put && item_size(item) > ITEM_BYTES_MAX {
        return invalid("Item size has exceeded the maximum allowed size");
    }
    Ok(())
}

/// The table called `name`. A table that is being created or deleted counts as missing.
pub async fn usable<B: Backend>(backend: &B, name: &str) -> Result<(Arc<TableRecord>, TableInfo)> {
    let record = backend.table(name).await?.ok_or_else(table::not_found)?;
    if record.creating || record.deleting {
        return Err(table::not_found());
    }
    let model = table::model(&record)?;
    Ok((record, model))
}

/// The key of an operation that was checked.
pub fn key_of(operation: &ItemOperation) -> bytes::Bytes {
    operation.key().expect("its key was checked")
}

/// GetItem.
pub async fn get<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<String> {
    let wanted = CapacityDetail::of(&request)?;
    let consistent = request.flag("ConsistentRead")?;
    let mut draft = UncheckedItemRequest::read(&request, ItemAction::Get)?;
    let (record, model) = usable(backend, &draft.table).await?;
    let done = one(backend, draft.take_operation(&model)?).await?;
    let units = capacity::read(done.old_bytes.into(), consistent);
    body(&GetItemAnswer {
        item: done.old.as_ref().map(ItemSerializer),
        consumed_capacity: wanted.json(&record, &ConsumedUnits::of(units)),
    })
}

/// The answer to a GetItem.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct GetItemAnswer<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    item: Option<ItemSerializer<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumed_capacity: Option<Json>,
}

/// PutItem, UpdateItem, DeleteItem.
pub async fn write<B: Backend>(
    backend: &B,
    request: RequestParams<'_>,
    verb: ItemAction,
) -> Result<Json> {
    let wanted = CapacityDetail::of(&request)?;
    let metrics = request.choice("ReturnItemCollectionMetrics", &["NONE", "SIZE"])? == "SIZE";
    let returned = request.choice("ReturnValues", &RETURN_VALUES)?;
    if verb != ItemAction::Update && !matches!(returned, "NONE" | "ALL_OLD") {
        return invalid("Return values set to invalid value");
    }
    let mut draft = UncheckedItemRequest::read(&request, verb)?;
    let (record, model) = usable(backend, &draft.table).await?;
    let mut operation = draft.take_operation(&model)?;
    let key = metrics.then(|| model.schema.key_in(&operation.item));
    operation.want_old = returned.ends_with("_OLD");
    operation.want_new = returned.ends_with("_NEW");
    let done = if will_have_remote_effects(backend, &record, &operation)? {
        only(Box::pin(cross_range::each(backend, vec![operation])).await?)?
    } else {
        one(backend, operation).await?
    };
    let units = ConsumedUnits::of_write(&done, 1.0);
    let mut response = json!({});
    let updates = draft.parsed.update.iter();
    let targets: Vec<DocumentPath> = updates.flat_map(|it| it.targets().cloned()).collect();
    let attributes = match returned {
        "ALL_OLD" => done.old,
        "ALL_NEW" => done.new,
        "UPDATED_OLD" => done.old.map(|item| project(&item, &targets)),
        "UPDATED_NEW" => done.new.map(|item| project(&item, &targets)),
        _ => None,
    };
    if let Some(attributes) = attributes.filter(|a| !a.is_empty()) {
        response["Attributes"] = item_json(&attributes);
    }
    if let Some(collection) = key.and_then(|key| indexes::collection(backend, &record, &key)) {
        response["ItemCollectionMetrics"] = collection;
    }
    if let Some(capacity) = wanted.json(&record, &units) {
        response["ConsumedCapacity"] = capacity;
    }
    Ok(response)
}

/// Whether a write is all but certain to have effects in other ranges. Then it begins as a transaction, which saves a
/// round. A wrong guess costs time, and nothing else.
fn will_have_remote_effects<B: Backend>(
    backend: &B,
    record: &TableRecord,
    one: &ItemOperation,
) -> Result<bool> {
    if record.plan_version == 0 || one.expressions.condition.is_some() {
        return Ok(false);
    }
    let (plan, key) = (table::plan(record)?, key_of(one));
    let indexes = plan.indexes.iter().filter(|_| one.verb == ItemAction::Put);
    let whole = indexes.filter(|index| index.included.is_none());
    let entries = whole.filter_map(|index| index.key_of(&one.table.schema, &one.item));
    let mut places = entries.chain(plan.stream.map(|stream| stream.shard(&key).seal()));
    let range = backend.client().range_of(&key);
    Ok(places.any(|place| backend.client().range_of(&place) != range))
}

/// An operation without expressions on the item whose key attributes `item` has.
pub fn about(verb: ItemAction, table: &TableInfo, item: &Item) -> ItemOperation {
    ItemOperation::plain(verb, table.clone(), table.schema.key_in(item))
}

/// Carries out one operation.
pub async fn one<B: Backend>(backend: &B, operation: ItemOperation) -> Result<OperationOutput> {
    let (key, read_only) = (key_of(&operation), operation.verb == ItemAction::Get);
    let command = DynamoCommand::One(operation);
    let reply = try_in_range(backend, key, read_only, &command).await?;
    match (reply, command) {
        (DynamoReply::NeedsOtherRanges, DynamoCommand::One(one)) => {
            only(Box::pin(cross_range::each(backend, vec![one])).await?)
        }
        (reply, _) => only(reply),
    }
}

/// Carries out independent operations with one verb, whose items probably lie in one range.
pub async fn each<B: Backend>(
    backend: &B,
    operations: Vec<ItemOperation>,
) -> Result<Vec<OperationResult>> {
    let Some(first) = operations.first() else {
        return Ok(Vec::new());
    };
    let place = RangeSelector::At(key_of(first));
    let read_only = first.verb == ItemAction::Get;
    let command = DynamoCommand::Each(operations.clone());
    let reply = match backend.command(place, read_only, &command).await? {
        DynamoReply::NeedsOtherRanges | DynamoReply::OutsideRange => {
            cross_range::each(backend, operations).await?
        }
        reply => reply,
    };
    match reply {
        DynamoReply::Ended(ended) => Ok(ended),
        other => Err(not_understood(&other)),
    }
}

/// The result in the reply to one operation.
pub(crate) fn only(reply: DynamoReply) -> Result<OperationOutput> {
    match reply {
        DynamoReply::Ended(mut ended) if ended.len() == 1 => match ended.remove(0) {
            OperationResult::Done(done) => Ok(done),
            OperationResult::ConditionFailed(item) => Err(condition_failed(item)),
            OperationResult::Invalid(why) => Err(why.into()),
        },
        other => Err(not_understood(&other)),
    }
}

fn condition_failed(item: Option<Item>) -> DynamoError {
    let why = "The conditional request failed";
    let mut error = DynamoError::new(Exception::ConditionalCheckFailed, why);
    error.detail = item.map(|item| ("Item", item_json(&item)));
    error
}
