//! A table's catalog record, as evaluation sees it and as clients see it.

use super::error::{DynamoError, Exception, INVALID, Result};
use super::{indexes, streams};
use crate::api::{backups, throughput};
use rangekv_model_dynamo::command::TableInfo;
use rangekv_model_dynamo::index::SecondaryIndex;
use rangekv_model_dynamo::schema::{
    InvalidOperation, KeyAttribute, KeySchema, KeyType, check_key_sizes,
};
use rangekv_model_dynamo::value::Item;
use rangekv_model_dynamo::write_plan::TableWritePlan;
use rangekv_proto::internal::TableRecord;
use serde_json::{Value as Json, json};

/// There are no accounts. ARNs name this one.
pub const ACCOUNT: &str = "000000000000";

/// The table, as evaluation sees it.
pub fn model(record: &TableRecord) -> Result<TableInfo> {
    let sort = if record.sort_name.is_empty() {
        None
    } else {
        Some(attribute(&record.sort_name, &record.sort_type)?)
    };
    let partition = attribute(&record.partition_name, &record.partition_type)?;
    Ok(TableInfo {
        id: record.id,
        schema: KeySchema { partition, sort },
    })
}

/// A key attribute of a record, as evaluation sees it.
pub(super) fn attribute(name: &str, kind: &str) -> Result<KeyAttribute> {
    let kind = KeyType::named(kind).ok_or_else(|| {
        let why = format!("the key {name} is of the unknown type {kind:?}");
        DynamoError::internal(why)
    })?;
    let name = name.to_owned();
    Ok(KeyAttribute { name, kind })
}

/// The plan that follows from a record. That of a deleted table is empty.
pub fn plan(record: &TableRecord) -> Result<TableWritePlan> {
    let all = record.indexes.iter();
    let kept = all.filter(|index| !index.deleting && !record.deleting);
    Ok(TableWritePlan {
        version: record.plan_version,
        stream: streams::model(record),
        indexes: kept.map(indexes::model).collect::<Result<_>>()?,
    })
}

/// The table's key, and its complete indexes. The error says what is wrong with the record.
pub fn layout(record: &TableRecord) -> Result<(KeySchema, Vec<SecondaryIndex>), String> {
    let table = model(record).map_err(|error| error.message)?;
    let mut indexes = plan(record).map_err(|error| error.message)?.indexes;
    indexes.retain(|index| !index.is_filling);
    Ok((table.schema, indexes))
}

/// Whether all ranges of the table have the [`plan`] of this record.
pub fn is_published(record: &TableRecord) -> bool {
    record.published_version == record.plan_version
}

fn status(record: &TableRecord) -> &'static str {
    match record {
        TableRecord { deleting: true, .. } => "DELETING",
        TableRecord { creating: true, .. } => "CREATING",
        _ if is_published(record) => "ACTIVE",
        _ => "UPDATING",
    }
}

/// The name that clients know, also of a table that is gone.
pub(super) fn name(record: &TableRecord) -> &str {
    record.name.split('#').next().unwrap_or_default()
}

/// The table's ARN.
pub fn arn(record: &TableRecord, region: &str) -> String {
    arn_of_name(name(record), region)
}

/// The ARN of the table with this name.
pub(super) fn arn_of_name(name: &str, region: &str) -> String {
    format!("arn:aws:dynamodb:{region}:{ACCOUNT}:table/{name}")
}

/// `TableDescription`. `size` gives the items and bytes under the id of the table or of an index.
pub fn describe(record: &TableRecord, region: &str, size: impl Fn(u32) -> (u64, u64)) -> Json {
    let (items, bytes) = size(record.id);
    let mut attributes = vec![json!({
        "AttributeName": record.partition_name, "AttributeType": record.partition_type,
    })];
    let mut keys = vec![json!({ "AttributeName": record.partition_name, "KeyType": "HASH" })];
    if !record.sort_name.is_empty() {
        attributes.push(json!({
            "AttributeName": record.sort_name, "AttributeType": record.sort_type,
        }));
        keys.push(json!({ "AttributeName": record.sort_name, "KeyType": "RANGE" }));
    }
    let mut description = json!({
        "AttributeDefinitions": attributes,
        "TableName": record.name,
        "KeySchema": keys,
        "TableStatus": status(record),
        "CreationDateTime": seconds(record.created_ms),
        "ProvisionedThroughput": {
            "NumberOfDecreasesToday": 0,
            "ReadCapacityUnits": record.read_units,
            "WriteCapacityUnits": record.write_units,
        },
        "TableSizeBytes": bytes,
        "ItemCount": items,
        "TableArn": arn(record, region),
        "TableId": record.uuid,
        "DeletionProtectionEnabled": record.deletion_protection,
    });
    if record.on_demand {
        description["BillingModeSummary"] = json!({
            "BillingMode": "PAY_PER_REQUEST",
            "LastUpdateToPayPerRequestDateTime": seconds(record.billing_changed_ms),
        });
    }
    if record.sse_enabled {
        description["SSEDescription"] = json!({ "Status": "ENABLED" });
    }
    if !record.table_class.is_empty() {
        description["TableClassSummary"] = json!({ "TableClass": record.table_class });
    }
    if let Some(restore) = record.restore.as_ref().filter(|it| it.import.is_empty()) {
        description["RestoreSummary"] = backups::summary(restore, region);
    }
    let provisioned = (!record.on_demand).then_some((record.read_units, record.write_units));
    let status = status(record);
    throughput::describe(record.throughput, provisioned, status, &mut description);
    indexes::describe(record, region, &size, &mut description);
    streams::describe(record, region, &mut description);
    description
}

/// A time as DynamoDB writes it: seconds with three decimals.
pub fn seconds(ms: u64) -> Json {
    json!(ms as f64 / 1000.0)
}

/// `Requested resource not found`, for operations on items.
pub fn not_found() -> DynamoError {
    DynamoError::new(Exception::ResourceNotFound, "Requested resource not found")
}

/// The same, for operations on tables.
pub fn table_not_found(name: &str) -> DynamoError {
    let why = format!("Requested resource not found: Table: {name} not found");
    DynamoError::new(Exception::ResourceNotFound, why)
}

/// The error for a key with other attributes or types than its table has.
pub const NOT_THE_SCHEMA: &str = "The provided key element does not match the schema";

/// Refuses an item (or a key, if `exact`) that does not fit the schema.
pub fn check_key(schema: &KeySchema, item: &Item, exact: bool) -> Result<(), InvalidOperation> {
    if exact && item.len() != schema.attributes().count() {
        return Err(InvalidOperation::Other(NOT_THE_SCHEMA.into()));
    }
    for key in schema.attributes() {
        let (name, expected) = (&key.name, key.kind.name());
        let why = match item.get(name) {
            Some(value) if key.kind.fits(value) => {
                key.check_not_empty(value)?;
                continue;
            }
            _ if exact => NOT_THE_SCHEMA.to_owned(),
            None => format!("{INVALID}Missing the key {name} in the item"),
            Some(value) => format!(
                "{INVALID}Type mismatch for key {name} expected: {expected} actual: {}",
                value.type_name()
            ),
        };
        return Err(InvalidOperation::Other(why));
    }
    let bytes = |key: &KeyAttribute| item[&key.name].size();
    let sort = schema.sort.as_ref().map(bytes);
    check_key_sizes(&[bytes(&schema.partition)], sort.as_slice()).map_err(InvalidOperation::Other)
}
