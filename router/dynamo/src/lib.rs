//! DynamoDB's API, version 2012-08-10: requests in JSON to commands of ranges, and back.
//!
//! In reading order: [`backend`] is how the frontend reaches the cluster, [`json`] and [`request`] read
//! parameters, `expressions` and `legacy` turn both dialects into one, `items`, `pages`, `batch`,
//! `transact`, `tables`, `tags`, `backups` and [`transfers`] are the operations, and `partiql` translates statements into them. [`access`]
//! checks permissions, and `unsupported` names what is missing. The crate `frontend` handles HTTP and signatures.
//! `fast_path` serves the most common requests.
//! [`indexes`] has secondary indexes, [`streams`] DynamoDB Streams, and [`table_maintenance`] the work that no client waits for.
//!
//! Checks come in DynamoDB's order: the request can be read, the values are within bounds, the
//! parameters go together, the expressions are valid, the table exists, the key fits the table.
//!
//! Sources: Amazon DynamoDB API Reference and Developer Guide.

pub mod access;
pub mod api;
pub mod backend;
mod capacity;
mod cross_range;
pub mod error;
mod expressions;
mod fast_path;
pub mod indexes;
pub mod json;
mod key_condition;
mod legacy;
mod partiql;
pub mod request;
pub mod streams;
pub mod table;
pub mod table_maintenance;
mod unsupported;

use api::{backups, batch, items, pages, tables, tags, transact};
use backend::Backend;
use error::{DynamoError, Result};
use rangekv_model_dynamo::command::ItemAction;
pub(crate) use rangekv_model_dynamo::expr::ExpressionKind;
use request::RequestParams;
use serde_json::Value as Json;

pub use api::backups::needs as needs_backup;
pub use api::tables::define_table;
pub use api::transfers;
pub use cross_range::ItemTransaction;

/// Prefix of the `X-Amz-Target` header.
pub const TARGET: &str = "DynamoDB_20120810.";

/// Most bytes of a request.
pub const REQUEST_BYTES_MAX: usize = 16 << 20;

/// The origin of a request, as far as answers depend on it.
#[derive(Clone, Debug)]
pub struct CallerContext {
    /// Taken from the request's signature; shown in ARNs.
    pub region: String,
    /// `Host` header.
    pub host: String,
    /// What its access key allows; `None` = there are no access keys, and everything is allowed.
    pub access: Option<access::RequestPermissions>,
}

/// The operations, by name.
pub const OPERATIONS: [&str; 43] = [
    "BatchExecuteStatement",
    "BatchGetItem",
    "BatchWriteItem",
    "CreateBackup",
    "CreateTable",
    "DeleteBackup",
    "DeleteItem",
    "DeleteTable",
    "DescribeBackup",
    "DescribeContinuousBackups",
    "DescribeEndpoints",
    "DescribeExport",
    "DescribeImport",
    "DescribeLimits",
    "DescribeStream",
    "DescribeTable",
    "DescribeTimeToLive",
    "ExecuteStatement",
    "ExecuteTransaction",
    "ExportTableToPointInTime",
    "GetItem",
    "GetRecords",
    "GetShardIterator",
    "ImportTable",
    "ListBackups",
    "ListExports",
    "ListImports",
    "ListStreams",
    "ListTables",
    "ListTagsOfResource",
    "PutItem",
    "Query",
    "RestoreTableFromBackup",
    "RestoreTableToPointInTime",
    "Scan",
    "TagResource",
    "TransactGetItems",
    "TransactWriteItems",
    "UntagResource",
    "UpdateContinuousBackups",
    "UpdateItem",
    "UpdateTable",
    "UpdateTimeToLive",
];

/// What precedes an operation's name in the `X-Amz-Target` header. Streams are a service of their own.
pub fn target_of(operation: &str) -> &'static str {
    match operation {
        "DescribeStream" | "GetRecords" | "GetShardIterator" | "ListStreams" => {
            "DynamoDBStreams_20120810."
        }
        _ => TARGET,
    }
}

/// Answers one request: the body of the response.
pub async fn answer<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    target: &str,
    body: &[u8],
) -> Result<String> {
    let prefix = target_of(target.rsplit('.').next().unwrap_or_default());
    let operation = target.strip_prefix(prefix).unwrap_or_default();
    if !OPERATIONS.contains(&operation) {
        return Err(unsupported::operation(operation));
    }
    if let Some(answer) = fast_path::answer(backend, caller, operation, body).await {
        return answer;
    }
    // This future is copied several times, and is as large as the largest one within it.
    Box::pin(answer_generally(backend, caller, operation, body)).await
}

async fn answer_generally<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    operation: &str,
    body: &[u8],
) -> Result<String> {
    let mut json: Json = serde_json::from_slice(body)
        .map_err(|e| DynamoError::serialization(format!("the body is not JSON: {e}")))?;
    // A request that is repeated with its members in another order must match its token.
    json.sort_all_objects();
    let request = RequestParams::of(&json)?;
    if let Some(access) = &caller.access {
        access.check_request(&caller.region, operation, &request)?;
    }
    let answer = match operation {
        // Items are written directly to the body, not converted to a JSON tree first.
        "GetItem" => return items::get(backend, request).await,
        "Query" => return Box::pin(pages::query(backend, request)).await,
        "Scan" => return Box::pin(pages::scan(backend, request)).await,
        "PutItem" => Box::pin(items::write(backend, request, ItemAction::Put)).await,
        "UpdateItem" => Box::pin(items::write(backend, request, ItemAction::Update)).await,
        "DeleteItem" => Box::pin(items::write(backend, request, ItemAction::Delete)).await,
        "BatchWriteItem" => Box::pin(batch::write(backend, request)).await,
        _ => Box::pin(answer_other(backend, caller, operation, request)).await,
    };
    answer.map(|json| match json {
        Json::Null => String::new(),
        json => json.to_string(),
    })
}

async fn answer_other<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    operation: &str,
    request: RequestParams<'_>,
) -> Result<Json> {
    match operation {
        "BatchGetItem" => batch::get(backend, request).await,
        "TransactGetItems" => transact::get(backend, request).await,
        "TransactWriteItems" => transact::write(backend, request).await,
        "ExecuteStatement" => partiql::execute(backend, caller, request).await,
        "BatchExecuteStatement" => partiql::batch(backend, caller, request).await,
        "ExecuteTransaction" => partiql::transaction(backend, caller, request).await,
        "CreateTable" => tables::create(backend, caller, request).await,
        "DeleteTable" => tables::delete(backend, caller, request).await,
        "DescribeTable" => tables::describe_table(backend, caller, request).await,
        "ListTables" => tables::list(backend, request).await,
        "UpdateTable" => tables::update_table(backend, caller, request).await,
        "TagResource" => tags::tag(backend, request).await,
        "UntagResource" => tags::untag(backend, request).await,
        "ListTagsOfResource" => tags::list(backend, request).await,
        "UpdateTimeToLive" => tables::update_ttl(backend, request).await,
        "DescribeTimeToLive" => tables::describe_ttl(backend, request).await,
        "CreateBackup" => backups::create(backend, caller, request).await,
        "DescribeBackup" => backups::describe_backup(backend, caller, request).await,
        "ListBackups" => backups::list(backend, caller, request).await,
        "DeleteBackup" => backups::delete(backend, caller, request).await,
        "RestoreTableFromBackup" => backups::restore_backup(backend, caller, request).await,
        "DescribeContinuousBackups" => backups::describe_recovery(backend, request).await,
        "UpdateContinuousBackups" => backups::update_recovery(backend, request).await,
        "RestoreTableToPointInTime" => backups::restore_time(backend, caller, request).await,
        "ExportTableToPointInTime" => transfers::export(backend, caller, request).await,
        "DescribeExport" => transfers::describe(backend, caller, &transfers::EXPORT, request).await,
        "ListExports" => transfers::list(backend, caller, &transfers::EXPORT, request).await,
        "ImportTable" => transfers::import(backend, caller, request).await,
        "DescribeImport" => transfers::describe(backend, caller, &transfers::IMPORT, request).await,
        "ListImports" => transfers::list(backend, caller, &transfers::IMPORT, request).await,
        "ListStreams" => streams::api::list(backend, caller, request).await,
        "DescribeStream" => streams::api::describe(backend, caller, request).await,
        "GetShardIterator" => streams::api::iterator(backend, request).await,
        "GetRecords" => streams::api::records(backend, caller, request).await,
        "DescribeLimits" => Ok(tables::limits()),
        "DescribeEndpoints" => Ok(tables::endpoints(caller)),
        _ => Err(unsupported::operation(operation)),
    }
}
