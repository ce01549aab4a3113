//! PutItem, GetItem, UpdateItem, DeleteItem.

use crate::backend::{not_understood, try_in_range, Backend, Destination};
use crate::capacity::{self, Units, Wanted};
use crate::cross_range;
use crate::error::{DynamoError, Exception, Result};
use crate::expressions::{self, check_update_keys, Parsed};
use crate::indexes;
use crate::json::{body, item_json, ItemText};
use crate::request::{missing, Parameters};
use crate::table::{self, check_key};
use rangekv_model_dynamo::command::{Command, Done, Ended, Operation, Reply, Table, Verb};
use rangekv_model_dynamo::expr::path::{project, Path};
use rangekv_model_dynamo::expr::ExpressionKind;
use rangekv_model_dynamo::keys;
use rangekv_model_dynamo::value::{item_size, Item, ITEM_BYTES_MAX};
use rangekv_proto::internal::TableRecord;
use rangekv_router::client::ClusterClient;
use serde::Serialize;
use serde_json::{json, Value as Json};
use std::sync::Arc;

/// An operation on one item, read from a request and not yet checked against its table.
pub struct Draft {
    /// The table's name.
    pub table: String,
    /// What to do.
    pub verb: Verb,
    /// The key; for a put, the whole item.
    pub item: Item,
    /// Its expressions.
    pub parsed: Parsed,
    /// Whether to answer the item if the condition fails.
    pub want_failed: bool,
}

/// `ReturnValues`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Return {
    /// Nothing.
    None,
    /// The item as it was.
    AllOld,
    /// The updated attributes, as they were.
    UpdatedOld,
    /// The item as it is now.
    AllNew,
    /// The updated attributes, as they are now.
    UpdatedNew,
}

impl Return {
    fn of(request: &Parameters<'_>, verb: Verb) -> Result<Return> {
        let choice = request.choice(
            "ReturnValues",
            &["NONE", "ALL_OLD", "UPDATED_OLD", "ALL_NEW", "UPDATED_NEW"],
        )?;
        let wanted = match choice {
            "ALL_OLD" => Return::AllOld,
            "UPDATED_OLD" => Return::UpdatedOld,
            "ALL_NEW" => Return::AllNew,
            "UPDATED_NEW" => Return::UpdatedNew,
            _ => Return::None,
        };
        if verb != Verb::Update && !matches!(wanted, Return::None | Return::AllOld) {
            return Err(DynamoError::validation(
                "Return values set to invalid value",
            ));
        }
        Ok(wanted)
    }
}

impl Draft {
    /// Reads an operation from `request`; `body` is the parameter that has the key or item.
    pub fn read(request: &Parameters<'_>, verb: Verb) -> Result<Draft> {
        let table = request.table_name()?.to_owned();
        let (body, kinds): (_, &[ExpressionKind]) = match verb {
            Verb::Get => ("Key", &[ExpressionKind::Projection]),
            Verb::Put => ("Item", &[ExpressionKind::Condition]),
            Verb::Update => ("Key", &[ExpressionKind::Update, ExpressionKind::Condition]),
            Verb::Delete | Verb::Check | Verb::Expire | Verb::Fill => {
                ("Key", &[ExpressionKind::Condition])
            }
        };
        let want_failed =
            request.choice("ReturnValuesOnConditionCheckFailure", &["NONE", "ALL_OLD"])?;
        let item = request.item(body)?.ok_or_else(|| missing(body))?;
        let parsed = expressions::read(request, kinds)?;
        if verb == Verb::Put && item_size(&item) > ITEM_BYTES_MAX {
            let why = "Item size has exceeded the maximum allowed size";
            return Err(DynamoError::validation(why));
        }
        Ok(Draft {
            table,
            verb,
            item,
            parsed,
            want_failed: want_failed == "ALL_OLD",
        })
    }

    /// Checks the operation against its table.
    pub fn operation(&self, table: &Table) -> Result<Operation> {
        self.operation_on(self.item.clone(), table)
    }

    /// As [`operation`](Self::operation). The draft is left without its item.
    pub fn take_operation(&mut self, table: &Table) -> Result<Operation> {
        let item = std::mem::take(&mut self.item);
        self.operation_on(item, table)
    }

    fn operation_on(&self, item: Item, table: &Table) -> Result<Operation> {
        check_key(&table.schema, &item, self.verb != Verb::Put)?;
        if let Some(update) = &self.parsed.update {
            check_update_keys(update, &table.schema)?;
        }
        Ok(Operation {
            verb: self.verb,
            table: table.clone(),
            item,
            expressions: self.parsed.expressions.clone(),
            want_old: false,
            want_new: false,
            want_failed: self.want_failed,
        })
    }
}

/// The table called `name`. A table that is being created or deleted counts as missing.
pub async fn usable<B: Backend>(backend: &B, name: &str) -> Result<(Arc<TableRecord>, Table)> {
    let record = backend.table(name).await?.ok_or_else(table::not_found)?;
    if record.creating || record.deleting {
        return Err(table::not_found());
    }
    let model = table::model(&record)?;
    Ok((record, model))
}

/// The key of an operation that was checked.
pub fn key_of(operation: &Operation) -> bytes::Bytes {
    let schema = &operation.table.schema;
    let sort = schema.sort.as_ref().map(|key| &operation.item[&key.name]);
    keys::item(
        operation.table.id,
        &operation.item[&schema.partition.name],
        sort,
    )
}

/// GetItem.
pub async fn get<B: Backend>(backend: &B, request: Parameters<'_>) -> Result<String> {
    let wanted = Wanted::of(&request)?;
    let consistent = request.flag("ConsistentRead")?;
    let mut draft = Draft::read(&request, Verb::Get)?;
    let (record, model) = usable(backend, &draft.table).await?;
    let done = one(backend, draft.take_operation(&model)?).await?;
    let units = capacity::read(done.old_bytes.into(), consistent);
    body(&Got {
        item: done.old.as_ref().map(ItemText),
        consumed_capacity: wanted.json(&record, &Units::of(units)),
    })
}

/// The answer to a GetItem.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Got<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    item: Option<ItemText<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumed_capacity: Option<Json>,
}

/// PutItem, UpdateItem, DeleteItem.
pub async fn write<B: Backend>(backend: &B, request: Parameters<'_>, verb: Verb) -> Result<Json> {
    let wanted = Wanted::of(&request)?;
    let metrics = request.choice("ReturnItemCollectionMetrics", &["NONE", "SIZE"])? == "SIZE";
    let returned = Return::of(&request, verb)?;
    let mut draft = Draft::read(&request, verb)?;
    let (record, model) = usable(backend, &draft.table).await?;
    let mut operation = draft.take_operation(&model)?;
    let key = metrics.then(|| model.schema.key_in(&operation.item));
    operation.want_old = matches!(returned, Return::AllOld | Return::UpdatedOld);
    operation.want_new = matches!(returned, Return::AllNew | Return::UpdatedNew);
    let done = if will_have_remote_effects(backend, &record, &operation)? {
        only(Box::pin(cross_range::each(backend, vec![operation])).await?)?
    } else {
        one(backend, operation).await?
    };
    let units = Units::of_write(&done, 1.0);
    let mut response = json!({});
    let targets: Vec<Path> = match &draft.parsed.update {
        Some(update) => update.targets().cloned().collect(),
        None => Vec::new(),
    };
    let attributes = match returned {
        Return::None => None,
        Return::AllOld => done.old,
        Return::AllNew => done.new,
        Return::UpdatedOld => done.old.map(|item| project(&item, &targets)),
        Return::UpdatedNew => done.new.map(|item| project(&item, &targets)),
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
    one: &Operation,
) -> Result<bool> {
    if record.plan_version == 0 || one.expressions.condition.is_some() {
        return Ok(false);
    }
    let (plan, key) = (table::plan(record)?, key_of(one));
    let whole = plan
        .indexes
        .iter()
        .filter(|index| index.included.is_none() && one.verb == Verb::Put);
    let entries = whole.filter_map(|index| index.key_of(&one.table.schema, &one.item));
    let mut places = entries.chain(plan.stream.map(|stream| stream.shard(&key).seal()));
    let range = backend.client().range_of(&key);
    Ok(places.any(|place| backend.client().range_of(&place) != range))
}

/// An operation without expressions on the item whose key attributes `item` has.
pub fn about(verb: Verb, table: &Table, item: &Item) -> Operation {
    Operation::plain(verb, table.clone(), table.schema.key_in(item))
}

/// Carries out one operation.
pub async fn one<B: Backend>(backend: &B, operation: Operation) -> Result<Done> {
    let (key, read_only) = (key_of(&operation), operation.verb == Verb::Get);
    let command = Command::One(operation);
    match (
        try_in_range(backend, key, read_only, &command).await?,
        command,
    ) {
        (Reply::NeedsOtherRanges, Command::One(one)) => {
            only(Box::pin(cross_range::each(backend, vec![one])).await?)
        }
        (reply, _) => only(reply),
    }
}

/// Carries out independent operations with one verb, whose items probably lie in one range.
pub async fn each<B: Backend>(backend: &B, operations: Vec<Operation>) -> Result<Vec<Ended>> {
    let Some(first) = operations.first() else {
        return Ok(Vec::new());
    };
    let (place, read_only) = (Destination::At(key_of(first)), first.verb == Verb::Get);
    let command = Command::Each(operations.clone());
    let reply = match backend.command(place, read_only, &command).await? {
        Reply::NeedsOtherRanges | Reply::OutsideRange => {
            cross_range::each(backend, operations).await?
        }
        reply => reply,
    };
    match reply {
        Reply::Ended(ended) => Ok(ended),
        other => Err(not_understood(&other)),
    }
}

/// The result in the reply to one operation.
pub(crate) fn only(reply: Reply) -> Result<Done> {
    match reply {
        Reply::Ended(mut ended) if ended.len() == 1 => match ended.remove(0) {
            Ended::Done(done) => Ok(done),
            Ended::ConditionFailed(item) => Err(condition_failed(item)),
            Ended::Invalid(why) => Err(why.into()),
        },
        other => Err(not_understood(&other)),
    }
}

fn condition_failed(item: Option<Item>) -> DynamoError {
    let mut error = DynamoError::new(
        Exception::ConditionalCheckFailed,
        "The conditional request failed",
    );
    error.detail = item.map(|item| ("Item", item_json(&item)));
    error
}
