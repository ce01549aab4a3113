//! Backups of tables, point-in-time recovery, and restores into new tables.
//!
//! The frontend only checks requests and writes records. The node that runs the cluster's continuous backup finds the records, and does
//! the work (`node/src/jobs/execute.rs`).

use super::tables::{self, latest, read_billing};
use super::{encryption, throughput, transfers};
use crate::backend::Backend;
use crate::error::{DynamoError, Exception, Result, invalid};
use crate::indexes::define;
use crate::request::{RequestParams, check_table_name, constraint};
use crate::table::{self, describe, seconds};
use crate::{CallerContext, table_maintenance, unsupported};
use Exception::ContinuousBackupsUnavailable;
use rangekv_model_dynamo::restore_record::{copy_of, is_loading};
use rangekv_proto::backup::TableBackup;
use rangekv_proto::backup::table_backup::State;
use rangekv_proto::internal::{TableRecord, TableRestore};
use serde_json::{Map, Value as Json, json};

/// Most backups of all tables. Their records are in range 1.
const BACKUPS_MAX: usize = 10_000;

/// The greatest `RecoveryPeriodInDays`, and its default.
const RECOVERY_DAYS_MAX: i64 = 35;

const DAY_MS: u64 = 86_400_000;

/// The parameters of restores that change the new table, and their names in CreateTable.
const OVERRIDES: [(&str, &str); 7] = [
    ("BillingModeOverride", "BillingMode"),
    ("GlobalSecondaryIndexOverride", "GlobalSecondaryIndexes"),
    ("LocalSecondaryIndexOverride", "LocalSecondaryIndexes"),
    ("OnDemandThroughputOverride", "OnDemandThroughput"),
    ("ProvisionedThroughputOverride", "ProvisionedThroughput"),
    ("SSESpecificationOverride", "SSESpecification"),
    ("VectorIndexOverride", "VectorIndexes"),
];

fn no_continuous_backup(kind: Exception) -> DynamoError {
    let why = "This cluster has no continuous backup: start its nodes with --backup-to";
    DynamoError::new(kind, why)
}

fn table_not_found(name: &str) -> DynamoError {
    DynamoError::new(Exception::TableNotFound, format!("Table not found: {name}"))
}

/// The table of this name, if clients can use it.
pub(super) async fn usable<B: Backend>(backend: &B, name: &str) -> Result<TableRecord> {
    let mut tables = backend.tables().await?.into_iter();
    let doing = match tables.find(|table| table.name == name) {
        None => return Err(table_not_found(name)),
        Some(TableRecord { deleting: true, .. }) => "deleted",
        Some(TableRecord { creating: true, .. }) => "created",
        Some(table) => return Ok(table),
    };
    let why = format!("Table is being {doing}: {name}");
    Err(DynamoError::new(Exception::TableInUse, why))
}

/// Waits for a restore point that has the table with all its writes so far. Returns the table, and the point's time.
async fn stored<B: Backend>(backend: &B, name: &str) -> Result<(TableRecord, u64)> {
    let before = usable(backend, name).await?;
    let point_ms = backend.restore_point().await?;
    let point_ms = point_ms.ok_or_else(|| no_continuous_backup(ContinuousBackupsUnavailable))?;
    let after = Some(usable(backend, name).await?).filter(|it| it.id == before.id);
    Ok((after.ok_or_else(|| table_not_found(name))?, point_ms))
}

/// A time, in milliseconds since the Unix epoch.
pub(super) fn read_time(request: &RequestParams<'_>, name: &str) -> Result<Option<u64>> {
    let ms = |time: &Json| match time.as_f64() {
        Some(seconds) => Ok((seconds * 1e3).round() as u64),
        None => Err(DynamoError::serialization(format!(
            "{name} is not a number of seconds: {time:.100}"
        ))),
    };
    request.get(name).map(ms).transpose()
}

// ---- Backups of tables

/// The table's name and the backup's id in the ARN of a backup.
pub fn parse_arn(arn: &str) -> Result<(&str, &str)> {
    let resource = arn.strip_prefix("arn:");
    let resource = resource.and_then(|arn| arn.split_once(":table/"));
    let parts = resource.and_then(|(_, resource)| resource.split_once("/backup/"));
    parts.ok_or_else(|| DynamoError::validation(format!("Invalid Backup ARN: {arn:.1024}")))
}

fn table_of(backup: &TableBackup) -> TableRecord {
    backup.table.clone().unwrap_or_default()
}

fn arn(table: &str, id: &str, region: &str) -> String {
    format!("{}/backup/{id}", table::arn_of_name(table, region))
}

/// The backup that the parameter `BackupArn` names.
async fn named<B: Backend>(backend: &B, request: &RequestParams<'_>) -> Result<TableBackup> {
    let arn = request.required_text("BackupArn")?;
    let (table, id) = parse_arn(arn)?;
    let mut all = backend.table_backups().await?.into_iter();
    // Access is granted by the table in the ARN.
    let found =
        all.find(|it| it.id == id && it.state() != State::Deleted && table_of(it).name == table);
    let why = || format!("Backup not found: {arn:.1024}");
    found.ok_or_else(|| DynamoError::new(Exception::BackupNotFound, why()))
}

/// `BackupDetails`.
fn details(backup: &TableBackup, region: &str) -> Json {
    json!({
        "BackupArn": arn(&table_of(backup).name, &backup.id, region),
        "BackupName": backup.name,
        "BackupSizeBytes": backup.size_bytes,
        "BackupStatus": backup.state().as_str_name(),
        "BackupType": "USER",
        "BackupCreationDateTime": seconds(backup.created_ms),
    })
}

/// The members of an object with these names, as far as it has them. Blanks separate the names.
pub(super) fn members(object: &Json, names: &str) -> Json {
    let member = |name: &str| Some((name.to_owned(), object.get(name)?.clone()));
    Json::Object(names.split(' ').filter_map(member).collect())
}

/// The answer with a `BackupDescription`.
fn description(backup: &TableBackup, region: &str) -> Json {
    let record = table_of(backup);
    let table = describe(&record, region, |_| (backup.items, backup.size_bytes));
    let names = "TableName TableId TableArn TableSizeBytes KeySchema ItemCount OnDemandThroughput";
    let mut source = members(&table, names);
    source["TableCreationDateTime"] = seconds(record.created_ms);
    let units = "ReadCapacityUnits WriteCapacityUnits";
    source["ProvisionedThroughput"] = members(&table["ProvisionedThroughput"], units);
    source["BillingMode"] = json!(if record.on_demand {
        "PAY_PER_REQUEST"
    } else {
        "PROVISIONED"
    });

    let mut features = members(&table, "SSEDescription");
    for kind in ["GlobalSecondaryIndexes", "LocalSecondaryIndexes"] {
        let names = "IndexName KeySchema Projection ProvisionedThroughput OnDemandThroughput";
        if let Some(indexes) = table[kind].as_array() {
            features[kind] = indexes.iter().map(|it| members(it, names)).collect();
        }
    }
    if let Some(stream) = table.get("StreamSpecification") {
        features["StreamDescription"] = stream.clone();
    }
    if !record.ttl_attribute.is_empty() {
        features["TimeToLiveDescription"] =
            json!({ "TimeToLiveStatus": "ENABLED", "AttributeName": record.ttl_attribute });
    }
    json!({ "BackupDescription": {
        "BackupDetails": details(backup, region),
        "SourceTableDetails": source,
        "SourceTableFeatureDetails": features,
    } })
}

/// CreateBackup. It answers when the table's state is in the archive, because callers begin their risky change right away.
pub async fn create<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let table = request.table_name()?;
    let name = request.required_text("BackupName")?;
    if check_table_name(name).is_err() {
        let rule = "Member must have 3 to 255 characters of [a-zA-Z0-9_.-]";
        return Err(constraint(name, "BackupName", rule));
    }
    if backend.table_backups().await?.len() >= BACKUPS_MAX {
        let why = format!(
            "Subscriber limit exceeded: there are {BACKUPS_MAX} backups of tables, the most there may be"
        );
        return Err(DynamoError::new(Exception::LimitExceeded, why));
    }
    let (table, created_ms) = stored(backend, table).await?;
    let (items, size_bytes) = backend.table_size(&table, table.id);
    let backup = TableBackup {
        id: transfers::new_id(created_ms, &backend.uuid()),
        name: name.to_owned(),
        table: Some(table),
        created_ms,
        items,
        size_bytes,
        state: State::Creating.into(),
    };
    if !backend.replace_table_backup(None, &backup).await? {
        let why = format!("Another backup has the id {}", backup.id);
        return Err(DynamoError::new(Exception::BackupInUse, why));
    }
    Ok(json!({ "BackupDetails": details(&backup, &caller.region) }))
}

/// DescribeBackup.
pub async fn describe_backup<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let backup = named(backend, &request).await?;
    Ok(description(&backup, &caller.region))
}

/// ListBackups, oldest first.
pub async fn list<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let table = request.optional_table_name("TableName")?;
    let limit = request.bounded("Limit", 1, 100)?.unwrap_or(100) as usize;
    let from_ms = read_time(&request, "TimeRangeLowerBound")?.unwrap_or(0);
    let to_ms = read_time(&request, "TimeRangeUpperBound")?.unwrap_or(u64::MAX);
    let after = request.parsed("ExclusiveStartBackupArn", parse_arn)?;
    let kind = request.choice("BackupType", &["USER", "SYSTEM", "AWS_BACKUP", "ALL"])?;

    let mut all = backend.table_backups().await?;
    all.retain(|backup| {
        matches!(kind, "USER" | "ALL")
            && backup.state() != State::Deleted
            && table.is_none_or(|name| table_of(backup).name == name)
            && (from_ms..to_ms).contains(&backup.created_ms)
            && after.is_none_or(|(_, id)| &backup.id[..] > id)
    });
    let summary = |backup: &TableBackup| {
        let (table, mut summary) = (table_of(backup), details(backup, &caller.region));
        summary["TableArn"] = table::arn(&table, &caller.region).into();
        (summary["TableName"], summary["TableId"]) = (table.name.into(), table.uuid.into());
        summary
    };
    let mut answer =
        json!({ "BackupSummaries": all.iter().take(limit).map(summary).collect::<Json>() });
    if all.len() > limit {
        answer["LastEvaluatedBackupArn"] =
            answer["BackupSummaries"][limit - 1]["BackupArn"].clone();
    }
    Ok(answer)
}

/// Whether `table` is being restored from `backup`.
pub fn needs(table: &TableRecord, backup: &TableBackup) -> bool {
    let is_its_source = matches!(&table.restore, Some(it) if it.backup == backup.id);
    is_its_source && is_loading(table) && !table.deleting
}

/// DeleteBackup.
pub async fn delete<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    // A record changes at most twice before it is deleted.
    loop {
        let backup = named(backend, &request).await?;
        if let Some(table) = backend.tables().await?.iter().find(|it| needs(it, &backup)) {
            let why = format!("Backup is being used to restore the table {}", table.name);
            return Err(DynamoError::new(Exception::BackupInUse, why));
        }
        let mut deleted = backup.clone();
        deleted.set_state(State::Deleted);
        let replaced = backend.replace_table_backup(Some(&backup), &deleted);
        if replaced.await? {
            return Ok(description(&deleted, &caller.region));
        }
    }
}

// ---- Point-in-time recovery

/// The first time to which a table with point-in-time recovery can be restored, ms since the Unix epoch.
fn earliest_ms(record: &TableRecord, oldest_ms: u64, now_ms: u64) -> u64 {
    let promised_ms = now_ms.saturating_sub(u64::from(record.recovery_days) * DAY_MS);
    record.recovery_since_ms.max(oldest_ms).max(promised_ms)
}

/// The answer with a `ContinuousBackupsDescription`.
async fn recovery<B: Backend>(backend: &B, record: &TableRecord) -> Result<Json> {
    let stored = backend.stored_points().await?;
    let mut recovery = json!({ "PointInTimeRecoveryStatus": "DISABLED" });
    if let Some(stored) = stored.as_ref().filter(|_| record.recovery_since_ms != 0) {
        // SDKs send whole seconds back.
        let earliest_ms =
            earliest_ms(record, stored.oldest_ms, backend.now_ms()).next_multiple_of(1_000);
        recovery = json!({
            "PointInTimeRecoveryStatus": "ENABLED",
            "RecoveryPeriodInDays": record.recovery_days,
            "EarliestRestorableDateTime": seconds(earliest_ms),
            "LatestRestorableDateTime": seconds(stored.newest_ms.max(earliest_ms)),
        });
    }
    Ok(json!({ "ContinuousBackupsDescription": {
        "ContinuousBackupsStatus": if stored.is_some() { "ENABLED" } else { "DISABLED" },
        "PointInTimeRecoveryDescription": recovery,
    } }))
}

/// DescribeContinuousBackups.
pub async fn describe_recovery<B: Backend>(
    backend: &B,
    request: RequestParams<'_>,
) -> Result<Json> {
    let name = request.table_name()?;
    let record = latest(backend, name).await?;
    recovery(backend, &record.ok_or_else(|| table_not_found(name))?).await
}

/// UpdateContinuousBackups.
pub async fn update_recovery<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<Json> {
    const SPECIFICATION: &str = "PointInTimeRecoverySpecification";
    const ENABLED: &str = "PointInTimeRecoveryEnabled";
    let name = request.table_name()?;
    let wanted = request.required_nested(SPECIFICATION)?;
    wanted.required(ENABLED)?;
    let days = wanted.bounded("RecoveryPeriodInDays", 1, RECOVERY_DAYS_MAX)?;
    let (record, since_ms) = if wanted.flag(ENABLED)? {
        stored(backend, name).await?
    } else {
        (usable(backend, name).await?, 0)
    };
    let record = table_maintenance::amend(backend, &record, |record| {
        if record.recovery_since_ms == 0 || since_ms == 0 {
            (record.recovery_since_ms, record.recovery_days) = (since_ms, RECOVERY_DAYS_MAX as u32);
        }
        record.recovery_days = days.map_or(record.recovery_days, |days| days as u32);
    });
    recovery(backend, &record.await?).await
}

// ---- Restores

/// The record of the table that a restore of `source` asks for.
async fn target<B: Backend>(
    backend: &B,
    request: &RequestParams<'_>,
    source: &TableRecord,
) -> Result<TableRecord> {
    let given = OVERRIDES
        .iter()
        .filter_map(|(name, usual)| Some(((*usual).to_owned(), request.get(name)?.clone())));
    let overrides = Json::Object(given.collect::<Map<_, _>>());
    let overrides = RequestParams::of(&overrides)?;
    unsupported::check_table(&overrides)?;
    let name = request.table_name_in("TargetTableName")?;
    let mut record = copy_of(source, name, backend.uuid(), backend.now_ms());
    let sse_enabled = encryption::read(backend, &overrides).await?;
    record.sse_enabled = sse_enabled.unwrap_or(record.sse_enabled);
    define::choose(&overrides, &mut record)?;
    read_billing(&overrides, &mut record, false)?;
    throughput::read(&overrides, &mut record.throughput)?;
    define::check_throughput(&record, true)?;
    Ok(record)
}

/// Adds the table to the catalog, as a job. `backup` is the id of its source; empty = the archive of the cluster.
async fn begin<B: Backend>(
    backend: &B,
    mut record: TableRecord,
    backup: &str,
    time_ms: u64,
) -> Result<TableRecord> {
    let restore = record.restore.get_or_insert_default();
    (restore.is_job, restore.backup, restore.time_ms) = (true, backup.to_owned(), time_ms);
    tables::add_to_catalog(backend, record, Exception::TableAlreadyExists).await
}

/// Deletes a new table that can't be loaded, and fails with `error`. Does neither if the table is loaded by now.
pub(super) async fn give_up<B: Backend>(
    backend: &B,
    new: &TableRecord,
    error: DynamoError,
) -> Result<()> {
    let table = table_maintenance::delete_if_loading(backend, new).await?;
    (!table.deleting).ok_or(error)
}

fn restoring(record: &TableRecord, caller: &CallerContext) -> Json {
    json!({ "TableDescription": describe(record, &caller.region, |_| (0, 0)) })
}

/// RestoreTableFromBackup.
pub async fn restore_backup<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    request.table_name_in("TargetTableName")?;
    let backup = named(backend, &request).await?;
    let record = target(backend, &request, &table_of(&backup)).await?;
    if backend.stored_points().await?.is_none() {
        return Err(no_continuous_backup(ContinuousBackupsUnavailable));
    }
    let record = begin(backend, record, &backup.id, backup.created_ms).await?;
    // A backup that is deleted from now on stays until this table is loaded.
    let failed = named(backend, &request).await.err();
    if let Some(error) = failed.filter(|it| it.kind == Exception::BackupNotFound) {
        give_up(backend, &record, error).await?;
    }
    Ok(restoring(&record, caller))
}

/// The parameter of RestoreTableToPointInTime that names its source.
pub fn source_parameter(request: &RequestParams<'_>) -> &'static str {
    if request.has("SourceTableArn") {
        "SourceTableArn"
    } else {
        "SourceTableName"
    }
}

/// RestoreTableToPointInTime. As in DynamoDB, the new table has the present settings of its source.
pub async fn restore_time<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    request.table_name_in("TargetTableName")?;
    let name = request.table_name_in(source_parameter(&request))?;
    let wanted_ms = read_time(&request, "RestoreDateTime")?;
    if request.has("SourceTableArn") && request.has("SourceTableName") {
        return invalid("Only one of SourceTableArn and SourceTableName may be given");
    }
    if wanted_ms.is_some() == request.flag("UseLatestRestorableTime")? {
        return invalid("Exactly one of RestoreDateTime and UseLatestRestorableTime must be given");
    }
    let source = usable(backend, name).await?;
    let record = target(backend, &request, &source).await?;
    let wanted = ("RestoreDateTime", wanted_ms, Exception::InvalidRestoreTime);
    let time_ms = recoverable_time(backend, &source, wanted).await?;
    let record = begin(backend, record, "", time_ms).await?;
    Ok(restoring(&record, caller))
}

/// Waits until the archive has `source` as it was at the time in `parameter`, or else as it is now. Returns that time, ms since the Unix
/// epoch. A time that can't be recovered gets the exception `invalid`.
pub(super) async fn recoverable_time<B: Backend>(
    backend: &B,
    source: &TableRecord,
    (parameter, wanted_ms, invalid): (&str, Option<u64>, Exception),
) -> Result<u64> {
    let kind = Exception::PointInTimeRecoveryUnavailable;
    let unavailable = || no_continuous_backup(kind);
    let stored = backend.stored_points().await?.ok_or_else(unavailable)?;
    if source.recovery_since_ms == 0 {
        let name = &source.name;
        let why = format!("Point in time recovery is not enabled for table '{name}'");
        return Err(DynamoError::new(kind, why));
    }
    if stored.newest_ms == 0 {
        let why = "The cluster's continuous backup has no restore point yet";
        return Err(DynamoError::new(kind, why));
    }
    let now_ms = backend.now_ms();
    let allowed = earliest_ms(source, stored.oldest_ms, now_ms)..=now_ms + 1_000;
    if let Some(ms) = wanted_ms.filter(|ms| !allowed.contains(ms)) {
        let [wanted, earliest, now] = [ms, *allowed.start(), now_ms].map(seconds);
        let why = format!("{parameter} {wanted} is not between {earliest} and now, {now}");
        return Err(DynamoError::new(invalid, why));
    }
    let gap = wanted_ms.and_then(|ms| stored.gaps.range(..ms).next_back());
    if let Some((before, after)) = gap.filter(|(_, end)| wanted_ms < Some(**end)) {
        let [before, after] = [*before, *after].map(seconds);
        let why = format!(
            "{parameter} lies in a gap of the backup: it has no point between {before} and {after}"
        );
        return Err(DynamoError::new(invalid, why));
    }
    // Once a later point is stored, the last one up to that time is known.
    let mut newest_ms = wanted_ms.map(|_| stored.newest_ms);
    while newest_ms.is_none() || newest_ms < wanted_ms {
        newest_ms = Some(backend.restore_point().await?.ok_or_else(unavailable)?);
    }
    Ok(wanted_ms.or(newest_ms).unwrap_or_default())
}

/// `RestoreSummary`.
pub fn summary(restore: &TableRestore, region: &str) -> Json {
    let mut summary = json!({
        "SourceTableArn": table::arn_of_name(&restore.source_name, region),
        "RestoreDateTime": seconds(restore.time_ms),
        "RestoreInProgress": restore.in_progress,
    });
    if !restore.backup.is_empty() {
        summary["SourceBackupArn"] = arn(&restore.source_name, &restore.backup, region).into();
    }
    summary
}
