//! BatchExecuteStatement and ExecuteTransaction. Each statement concerns one item. Either all read, or none does.

use super::single_item::{DUPLICATE, SingleItemRequest};
use super::statement::StatementAction;
use super::{EXISTS_ALONE, Result, add_units, check_length, invalid, pass_on, read};
use crate::CallerContext;
use crate::api::transact;
use crate::backend::Backend;
use crate::capacity::CapacityDetail;
use crate::error::{DynamoError, Exception};
use crate::request::RequestParams;
use futures::future::join_all;
use rangekv_model_dynamo::command::ItemAction;
use serde_json::{Value as Json, json};

/// Most statements of a batch.
const BATCH_MAX: usize = 25;
/// Most statements of a transaction.
const TRANSACTION_MAX: usize = 100;

/// BatchExecuteStatement. The statements run at the same time, and each has its own outcome.
pub async fn batch<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let wanted = CapacityDetail::of(&request)?;
    let mut singles = Vec::new();
    for entry in entries(&request, "Statements", BATCH_MAX)? {
        let single = match read(caller, &entry) {
            Ok(statement) if matches!(statement.action, StatementAction::Exists) => {
                invalid(EXISTS_ALONE)
            }
            Ok(statement) => {
                SingleItemRequest::of(backend, &statement, &entry, "BatchExecuteStatement").await
            }
            Err(error) => Err(error),
        };
        match single {
            // Nothing was done yet, so the client may send the whole batch again.
            Err(error) if error.kind == Exception::Unavailable => return Err(error),
            single => singles.push(single),
        }
    }
    let valid: Vec<&SingleItemRequest> = singles.iter().flatten().collect();
    for (at, single) in valid.iter().enumerate() {
        if reads(single) != reads(valid[0]) {
            return invalid("Read and write requests together in the same batch is not supported.");
        }
        let is_same = |it: &&SingleItemRequest| it.table == single.table && it.key == single.key;
        if valid[..at].iter().any(is_same) {
            return invalid("Provided list of item keys contains duplicates");
        }
    }
    let outcomes = singles.into_iter().map(|it| outcome(backend, it, request));
    let outcomes = join_all(outcomes).await;
    let (responses, capacities): (Vec<Json>, Vec<Json>) = outcomes.into_iter().unzip();
    let mut response = json!({ "Responses": responses });
    if wanted != CapacityDetail::None {
        let mut tables: Vec<Json> = Vec::new();
        for capacity in capacities.into_iter().filter(Json::is_object) {
            let name = &capacity["TableName"];
            match tables.iter_mut().find(|sum| sum["TableName"] == *name) {
                Some(sum) => add_units(sum, &capacity),
                None => tables.push(capacity),
            }
        }
        response["ConsumedCapacity"] = tables.into();
    }
    Ok(response)
}

/// Runs one statement of a batch. Returns its entry in `Responses`, and its capacity.
async fn outcome<B: Backend>(
    backend: &B,
    single: Result<SingleItemRequest>,
    request: RequestParams<'_>,
) -> (Json, Json) {
    let (mut entry, ran) = match single {
        Ok(single) => (
            json!({ "TableName": single.table }),
            single.run(backend, &request).await,
        ),
        Err(error) => (json!({}), Err(error)),
    };
    let (item, capacity) = ran.unwrap_or_else(|error| {
        entry["Error"] = reason(error);
        (None, Json::Null)
    });
    if let Some(item) = item {
        entry["Item"] = item;
    }
    (entry, capacity)
}

/// ExecuteTransaction.
pub async fn transaction<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let entries = entries(&request, "TransactStatements", TRANSACTION_MAX)?;
    let mut singles = Vec::new();
    for (at, entry) in entries.iter().enumerate() {
        let single = part(backend, caller, entry).await;
        singles.push(single.map_err(|error| at_statement(error, at, entries.len()))?);
        if reads(&singles[at]) != reads(&singles[0]) {
            return invalid(
                "ExecuteTransaction API does not support both read and write operations in the same request.",
            );
        }
    }
    let parts = singles.iter_mut().map(|single| {
        let member = match single.verb {
            ItemAction::Get => "Get",
            ItemAction::Put => "Put",
            ItemAction::Update => "Update",
            ItemAction::Delete | ItemAction::Expire => "Delete",
            ItemAction::Check | ItemAction::Fill => "ConditionCheck",
        };
        Json::from_iter([(member, single.request.take())])
    });
    let mut translated = Json::from_iter([("TransactItems", Json::from_iter(parts))]);
    let passed = ["ClientRequestToken", "ReturnConsumedCapacity"];
    pass_on(&request, &passed, &mut translated);
    let translated = RequestParams::of(&translated)?;
    if !reads(&singles[0]) {
        let written = transact::write(backend, translated).await;
        let mut response = written.map_err(|error| with_duplicates(error, &singles))?;
        response["Responses"] = json!([]);
        return Ok(response);
    }
    let mut response = transact::get(backend, translated).await?;
    let responses = response["Responses"].as_array_mut().into_iter().flatten();
    for (single, entry) in singles.iter().zip(responses) {
        if let Some(item) = entry.get_mut("Item") {
            *item = single.columns.row(item.take())?;
        }
    }
    Ok(response)
}

async fn part<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    entry: &RequestParams<'_>,
) -> Result<SingleItemRequest> {
    let statement = read(caller, entry)?;
    if statement.returning.is_some() {
        return invalid("RETURNING clause is not supported in ExecuteTransaction.");
    }
    if statement.index.is_some() {
        return invalid("Reads on indices are not supported within transactions.");
    }
    SingleItemRequest::of(backend, &statement, entry, "ExecuteTransaction").await
}

/// The error of a transaction with `count` statements, of which the one at index `at` can't be translated.
fn at_statement(error: DynamoError, at: usize, count: usize) -> DynamoError {
    match error.kind {
        Exception::Validation => DynamoError::validation(format!(
            "Validation failed in TransactStatements[{at}]: {}",
            error.message
        )),
        Exception::ResourceNotFound => {
            let mut reasons = vec![json!({ "Code": "None" }); count];
            reasons[at] = reason(error);
            DynamoError::cancelled(reasons)
        }
        _ => error,
    }
}

/// Reports the failed condition of each `INSERT` of a cancelled transaction as a duplicate.
fn with_duplicates(mut error: DynamoError, singles: &[SingleItemRequest]) -> DynamoError {
    let Some(("CancellationReasons", Json::Array(reasons))) = &mut error.detail else {
        return error;
    };
    for (single, one) in singles.iter().zip(reasons.iter_mut()) {
        if single.verb == ItemAction::Put && one["Code"] == "ConditionalCheckFailed" {
            *one = reason(DynamoError::new(Exception::DuplicateItem, DUPLICATE));
        }
    }
    DynamoError::cancelled(std::mem::take(reasons))
}

/// The error of one statement among several.
fn reason(error: DynamoError) -> Json {
    let code = match error.kind {
        Exception::Validation | Exception::Serialization => "ValidationError",
        Exception::ConditionalCheckFailed => "ConditionalCheckFailed",
        Exception::DuplicateItem => "DuplicateItem",
        Exception::ResourceNotFound => "ResourceNotFound",
        Exception::TransactionConflict => "TransactionConflict",
        Exception::AccessDenied => "AccessDenied",
        // Of the codes that a batch has, this one says that nothing was done, and that trying again helps.
        Exception::Throttling | Exception::Unavailable => "ThrottlingError",
        _ => "InternalServerError",
    };
    let mut reason = json!({ "Code": code, "Message": error.message });
    if let Some((name, detail)) = error.detail {
        reason[name] = detail;
    }
    reason
}

fn entries<'a>(
    request: &RequestParams<'a>,
    name: &str,
    most: usize,
) -> Result<Vec<RequestParams<'a>>> {
    let entries = request.required_array(name)?;
    check_length(name, entries.len(), most)?;
    entries.iter().map(RequestParams::of).collect()
}

fn reads(single: &SingleItemRequest) -> bool {
    single.verb == ItemAction::Get
}
