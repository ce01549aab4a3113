//! Tables: create, describe, list, update, delete, TTL, limits, endpoints.

use super::{encryption, tags, throughput};
use crate::backend::Backend;
use crate::error::{DynamoError, Exception, Result, invalid, invalid_parameter};
use crate::indexes::define;
use crate::request::{RequestParams, check_attribute_name, check_table_name, missing};
use crate::table::{describe, table_not_found};
use crate::{CallerContext, json, streams, table_maintenance};
use rangekv_model_dynamo::restore_record::is_loading;
use rangekv_proto::internal::TableRecord;
use rangekv_proto::internal::placement_command::{CreateTable, Kind, UpdateTable};
use serde_json::{Value as Json, json};
use std::sync::Arc;

const TABLE_CLASSES: [&str; 2] = ["STANDARD", "STANDARD_INFREQUENT_ACCESS"];
/// How often a change is tried while other requests change the table.
const ATTEMPTS_MAX: usize = 8;
/// The members of a description that the answer to DeleteTable lacks.
const NOT_AFTER_DELETION: [&str; 5] = [
    "AttributeDefinitions",
    "CreationDateTime",
    "GlobalSecondaryIndexes",
    "KeySchema",
    "LocalSecondaryIndexes",
];

/// The record of the table that a CreateTable asks for at the time `now`, ms since the Unix epoch. The catalog gives it ids.
pub fn define_table(request: &RequestParams<'_>, uuid: String, now: u64) -> Result<TableRecord> {
    let name = request.table_name()?;
    crate::unsupported::check_table(request)?;
    let mut record = TableRecord {
        name: name.to_owned(),
        created_ms: now,
        billing_changed_ms: now,
        uuid,
        deletion_protection: request.flag("DeletionProtectionEnabled")?,
        ..TableRecord::default()
    };
    define::create(request, &mut record)?;
    read_billing(request, &mut record, true)?;
    throughput::read(request, &mut record.throughput)?;
    define::check_throughput(&record, true)?;
    if let Some(class) = request.optional_choice("TableClass", &TABLE_CLASSES)? {
        record.table_class = class.to_owned();
    }
    record.tags = tags::read(request)?.into_iter().collect();
    record.plan_version = u32::from(!record.indexes.is_empty());
    streams::specify(request, &mut record, now, true)?;
    record.creating = record.plan_version > 0;
    Ok(record)
}

/// CreateTable.
pub async fn create<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let mut record = define_table(&request, backend.uuid(), backend.now_ms())?;
    record.sse_enabled = encryption::read(backend, &request).await? == Some(true);
    let record = add_to_catalog(backend, record, Exception::ResourceInUse).await?;
    let record = published(backend, record).await;
    Ok(json!({ "TableDescription": describe(&record, &caller.region, |_| (0, 0)) }))
}

/// Adds a new table to the catalog. Fails with `exists` if its name is taken, and with `LimitExceeded` if the catalog is full.
pub(crate) async fn add_to_catalog<B: Backend>(
    backend: &B,
    record: TableRecord,
    exists: Exception,
) -> Result<TableRecord> {
    let mut why = String::new();
    // The second attempt is for a table of this name that was removed just after the first refusal.
    for _ in 0..2 {
        let create = CreateTable {
            record: Some(record.clone()),
        };
        why = match backend.change(Kind::CreateTable(create)).await? {
            Ok(created) => return Ok(created),
            Err(why) => why,
        };
        let tables = backend.tables().await?;
        if tables.iter().any(|table| table.name == record.name) {
            let why = format!("Table already exists: {}", record.name);
            return Err(DynamoError::new(exists, why));
        }
    }
    let why = format!("Subscriber limit exceeded: {why}");
    Err(DynamoError::new(Exception::LimitExceeded, why))
}

/// The error for a change of the table or index `name`, which is in this `state`.
pub(crate) fn in_use(state: &str, name: &str) -> DynamoError {
    let why = format!("Attempt to change a resource which is still in use: {state}: {name}");
    DynamoError::new(Exception::ResourceInUse, why)
}

/// Publishes the plan of a record that was just changed. If that fails, the table stays `CREATING` or `UPDATING` until
/// a maintenance job has published it.
async fn published<B: Backend>(backend: &B, record: TableRecord) -> TableRecord {
    let published = table_maintenance::publish(backend, &record).await;
    published.unwrap_or_else(|error| {
        tracing::warn!(
            table = record.name,
            error = error.message,
            "its plan is published later"
        );
        record
    })
}

/// Reads `BillingMode` and `ProvisionedThroughput`. `create`: the table has neither yet.
pub(crate) fn read_billing(
    request: &RequestParams<'_>,
    record: &mut TableRecord,
    create: bool,
) -> Result<()> {
    let throughput = request.nested("ProvisionedThroughput")?;
    let mode = request.optional_choice("BillingMode", &["PROVISIONED", "PAY_PER_REQUEST"])?;
    let on_demand = mode.map_or(!create && record.on_demand, |it| it == "PAY_PER_REQUEST");
    let Some(throughput) = throughput else {
        if !on_demand && (create || record.on_demand) {
            let what = if create {
                "ReadCapacityUnits and WriteCapacityUnits must both"
            } else {
                "ProvisionedThroughput must"
            };
            return invalid_parameter(format!(
                "{what} be specified when BillingMode is PROVISIONED"
            ));
        }
        if on_demand {
            (record.read_units, record.write_units) = (0, 0);
            for index in record.indexes.iter_mut().filter(|_| !create) {
                (index.read_units, index.write_units) = (0, 0);
            }
        }
        record.on_demand = on_demand;
        return Ok(());
    };
    if on_demand {
        return invalid_parameter(
            "Neither ReadCapacityUnits nor WriteCapacityUnits can be specified when BillingMode is PAY_PER_REQUEST",
        );
    }
    (record.read_units, record.write_units) = read_units(&throughput)?;
    record.on_demand = false;
    Ok(())
}

/// The units for reading and writing in a `ProvisionedThroughput`.
pub(crate) fn read_units(throughput: &RequestParams<'_>) -> Result<(u64, u64)> {
    let units = |name: &str| {
        let units = throughput.bounded(name, 1, 1_000_000_000_000)?;
        units.map(|it| it as u64).ok_or_else(|| missing(name))
    };
    Ok((units("ReadCapacityUnits")?, units("WriteCapacityUnits")?))
}

/// DescribeTable.
pub async fn describe_table<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let record = existing(backend, request.table_name()?).await?;
    let size = |id| backend.table_size(&record, id);
    Ok(json!({ "Table": describe(&record, &caller.region, size) }))
}

async fn existing<B: Backend>(backend: &B, name: &str) -> Result<TableRecord> {
    let record = latest(backend, name).await?;
    record.ok_or_else(|| table_not_found(name))
}

/// The record of a table for a description. Clients change a table through one node and wait for the change through
/// another, so this node's copy serves only if the catalog can't be reached.
pub(crate) async fn latest<B: Backend>(backend: &B, name: &str) -> Result<Option<TableRecord>> {
    match backend.tables().await {
        Ok(tables) => Ok(tables.into_iter().find(|table| table.name == name)),
        Err(_) => Ok(backend.table(name).await?.map(Arc::unwrap_or_clone)),
    }
}

/// ListTables.
pub async fn list<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<Json> {
    let limit = request.bounded("Limit", 1, 100)?.unwrap_or(100) as usize;
    let after = request.parsed("ExclusiveStartTableName", check_table_name)?;
    let tables = backend.tables().await?;
    let names = tables.iter().filter(|t| !t.gone).map(|t| t.name.as_str());
    let mut names: Vec<&str> = names.filter(|name| Some(*name) > after).collect();
    names.sort_unstable();
    let more = names.len() > limit;
    names.truncate(limit);
    let mut response = json!({ "TableNames": names });
    if let (true, Some(last)) = (more, names.last()) {
        response["LastEvaluatedTableName"] = json!(last);
    }
    Ok(response)
}

/// DeleteTable.
pub async fn delete<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let name = request.table_name()?;
    let record = change(backend, name, || table_not_found(name), |record| {
        check_not_deleting(record)?;
        if record.deletion_protection {
            return invalid(format!(
                "Resource cannot be deleted as it is currently protected against deletion. Disable deletion protection first. Table: {name}"
            ));
        }
        record.deleting = true;
        // If the table has a plan, an empty one takes its place.
        record.plan_version += u32::from(record.plan_version > 0);
        Ok(())
    })
    .await?;
    let size = |id| backend.table_size(&record, id);
    let mut description = describe(&record, &caller.region, size);
    if let Some(members) = description.as_object_mut() {
        members.retain(|name, _| !NOT_AFTER_DELETION.contains(&name.as_str()));
    }
    Ok(json!({ "TableDescription": description }))
}

fn check_not_deleting(record: &TableRecord) -> Result<()> {
    if !record.deleting {
        return Ok(());
    }
    Err(in_use("Table is being deleted", &record.name))
}

fn check_not_loading(record: &TableRecord) -> Result<()> {
    if !is_loading(record) {
        return Ok(());
    }
    Err(in_use("Table is being restored or imported", &record.name))
}

/// UpdateTable.
pub async fn update_table<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let name = request.table_name()?;
    crate::unsupported::check_table(&request)?;
    check_combination(&request)?;
    let sse_enabled = encryption::read(backend, &request).await?;
    let now_ms = backend.now_ms();
    let update = |record: &mut TableRecord| {
        check_not_deleting(record)?;
        check_not_loading(record)?;
        record.sse_enabled = sse_enabled.unwrap_or(record.sse_enabled);
        edit(&request, record, now_ms)
    };
    let record = change(backend, name, || table_not_found(name), update).await?;
    let record = published(backend, record).await;
    let size = |id| backend.table_size(&record, id);
    Ok(json!({ "TableDescription": describe(&record, &caller.region, size) }))
}

/// Refuses an UpdateTable that changes nothing, or things that DynamoDB does not change in one request.
fn check_combination(request: &RequestParams<'_>) -> Result<()> {
    const INDEXES: &str = "GlobalSecondaryIndexUpdates";
    let parameters = [
        "BillingMode",
        "DeletionProtectionEnabled",
        INDEXES,
        "OnDemandThroughput",
        "ProvisionedThroughput",
        "SSESpecification",
        "StreamSpecification",
        "TableClass",
        "WarmThroughput",
    ];
    let is_given = |name: &&str| match request.get(name) {
        Some(Json::Array(list)) => !list.is_empty(),
        Some(Json::Object(members)) if matches!(*name, "OnDemandThroughput" | "WarmThroughput") => {
            !members.is_empty()
        }
        other => other.is_some(),
    };
    let given: Vec<&str> = parameters.into_iter().filter(is_given).collect();
    if given.is_empty() {
        return invalid(
            "At least one of ProvisionedThroughput, BillingMode, UpdateStreamEnabled, GlobalSecondaryIndexUpdates, SSESpecification, ReplicaUpdates, MultiAccountReplicaReady, ReplicaTransitRoleArn, MultiRegionConsistency, DeletionProtectionEnabled, OnDemandThroughput, WarmThroughput or TableClass is required",
        );
    }
    let has_more_than = |name: &str, allowed: &[&str]| {
        let is_other = |one: &&str| *one != name && !allowed.contains(one);
        given.contains(&name) && given.iter().any(is_other)
    };
    let why = if has_more_than("TableClass", &[]) {
        "TableClass modification must be the only operation in the request"
    } else if has_more_than("DeletionProtectionEnabled", &[]) {
        "DeletionProtection modification must be the only operation in the request"
    } else if has_more_than("WarmThroughput", &[INDEXES]) {
        "WarmThroughput must be the only operation in the request"
    } else if has_more_than("OnDemandThroughput", &["BillingMode", INDEXES]) {
        "OnDemandThroughput can only be combined with BillingMode in an UpdateTable request"
    } else if request.has("StreamSpecification") && define::adds_or_removes(request)? {
        "You cannot create or delete index while changing stream status"
    } else {
        return Ok(());
    };
    invalid_parameter(why)
}

/// Refuses the changes that can't go with a change of the table's `ProvisionedThroughput`.
fn check_beside_throughput(request: &RequestParams<'_>) -> Result<()> {
    let what = if request.has("StreamSpecification") {
        "modify stream status"
    } else if define::adds_or_removes(request)? {
        "create or delete index"
    } else {
        return Ok(());
    };
    invalid_parameter(format!("You cannot {what} while updating table IOPS"))
}

/// The error for a `ProvisionedThroughput` that is the current one. `of` is `table`, or `index` and its name.
pub(crate) fn unchanged(of: &str, reads: u64, writes: u64) -> DynamoError {
    DynamoError::validation(format!(
        "The provisioned throughput for the {of} will not change. The requested value equals the current value. Current ReadCapacityUnits provisioned for the {of}: {reads}. Requested ReadCapacityUnits: {reads}. Current WriteCapacityUnits provisioned for the {of}: {writes}. Requested WriteCapacityUnits: {writes}. Refer to the Amazon DynamoDB Developer Guide for current limits and how to request higher limits."
    ))
}

/// Makes the changes that UpdateTable asks for.
fn edit(request: &RequestParams<'_>, record: &mut TableRecord, now_ms: u64) -> Result<()> {
    let before = (record.on_demand, record.read_units, record.write_units);
    if request.has("BillingMode") || request.has("ProvisionedThroughput") {
        read_billing(request, record, false)?;
        let after = (record.on_demand, record.read_units, record.write_units);
        let is_alone = !request.has("GlobalSecondaryIndexUpdates");
        if before == after && request.has("ProvisionedThroughput") && is_alone {
            return Err(unchanged("table", record.read_units, record.write_units));
        }
        if before != after && !record.on_demand {
            check_beside_throughput(request)?;
        }
        if before.0 != record.on_demand {
            record.billing_changed_ms = now_ms;
        }
    }
    if request.has("DeletionProtectionEnabled") {
        record.deletion_protection = request.flag("DeletionProtectionEnabled")?;
    }
    if let Some(class) = request.optional_choice("TableClass", &TABLE_CLASSES)? {
        record.table_class = class.to_owned();
    }
    throughput::read(request, &mut record.throughput)?;
    streams::specify(request, record, now_ms, false)?;
    define::update(request, record)?;
    define::check_throughput(record, false)
}

/// Changes the current record of a table with `edit`. If another request has changed the record
/// meanwhile, `edit` is applied to the new one. The record is read from the catalog, because a
/// cached one may be out of date.
pub(crate) async fn change<B: Backend>(
    backend: &B,
    name: &str,
    absent: impl Fn() -> DynamoError,
    edit: impl Fn(&mut TableRecord) -> Result<()>,
) -> Result<TableRecord> {
    for _ in 0..ATTEMPTS_MAX {
        let tables = backend.tables().await?;
        let found = tables.into_iter().find(|table| table.name == name);
        let mut record = found.ok_or_else(&absent)?;
        edit(&mut record)?;
        let change = UpdateTable {
            record: Some(record),
        };
        if let Ok(record) = backend.change(Kind::UpdateTable(change)).await? {
            return Ok(record);
        }
    }
    Err(in_use("Table is being updated", name))
}

// ---- Time to live

/// UpdateTimeToLive.
pub async fn update_ttl<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<Json> {
    let name = request.table_name()?;
    let specification = request.required_nested("TimeToLiveSpecification")?;
    let attribute = specification.required_text("AttributeName")?;
    check_attribute_name(attribute)?;
    let enabled = json::boolean(specification.required("Enabled")?)?;
    change(backend, name, || table_not_found(name), |record| {
        check_not_loading(record)?;
        let was = !record.ttl_attribute.is_empty();
        if was == enabled {
            let state = if enabled { "enabled" } else { "disabled" };
            return invalid(format!("TimeToLive is already {state}"));
        }
        if was && record.ttl_attribute != attribute {
            return invalid("TimeToLive is active on a different AttributeName: current AttributeName is not the one given");
        }
        record.ttl_attribute = if enabled { attribute.to_owned() } else { String::new() };
        Ok(())
    })
    .await?;
    Ok(json!({
        "TimeToLiveSpecification": { "Enabled": enabled, "AttributeName": attribute },
    }))
}

/// DescribeTimeToLive.
pub async fn describe_ttl<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<Json> {
    let record = existing(backend, request.table_name()?).await?;
    let description = if record.ttl_attribute.is_empty() {
        json!({ "TimeToLiveStatus": "DISABLED" })
    } else {
        json!({ "TimeToLiveStatus": "ENABLED", "AttributeName": record.ttl_attribute })
    };
    Ok(json!({ "TimeToLiveDescription": description }))
}

// ---- What clients ask of the service

/// DescribeLimits. These numbers limit nothing: a table may use what the cluster can do.
pub fn limits() -> Json {
    json!({
        "AccountMaxReadCapacityUnits": 80_000,
        "AccountMaxWriteCapacityUnits": 80_000,
        "TableMaxReadCapacityUnits": 40_000,
        "TableMaxWriteCapacityUnits": 40_000,
    })
}

/// DescribeEndpoints: the host to which the request was sent.
pub fn endpoints(caller: &CallerContext) -> Json {
    json!({ "Endpoints": [{ "Address": caller.host, "CachePeriodInMinutes": 1440 }] })
}
