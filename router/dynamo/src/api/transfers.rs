//! Imports and exports of tables: ImportTable, ExportTableToPointInTime, and their Describe and List operations.
//!
//! The frontend only checks requests and writes records. Nodes find the records, and do the work (`node/src/jobs/`). They use their
//! own credentials for S3, so a request can name only a bucket that the administrator has listed.

use super::backups::{give_up, members, read_time, recoverable_time, usable};
use super::encryption;
use super::tables::{add_to_catalog, define_table};
use crate::CallerContext;
use crate::backend::Backend;
use crate::error::{DynamoError, Exception, Result, invalid, invalid_parameter};
use crate::request::{RequestParams, constraint, table_of_arn};
use crate::table::{arn_of_name, seconds};
use rangekv_model_dynamo::restore_record::awaiting_import;
use rangekv_proto::ClusterVersion;
use rangekv_proto::backup::TableTransfer;
use rangekv_proto::internal::TableRecord;
use serde_json::{Value as Json, json};

/// Most records of imports and exports. They are in range 1, and the oldest ended one of the table with the most makes room.
const TRANSFERS_MAX: usize = 500;

/// A client's token names its request for so long, ms.
const TOKEN_MS: u64 = 8 * 3_600_000;

/// The longest request that is kept. A table's definition is far shorter.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// SDKs refuse a shorter `NextToken` of ListImports.
const PAGE_TOKEN_BYTES: usize = 112;

/// The failure code of an import or export that an administrator has cancelled.
pub const CANCELLED: &str = "Cancelled";

/// The parameter of ImportTable that defines its table.
pub(crate) const CREATION: &str = "TableCreationParameters";

/// The names in which imports and exports differ.
pub(crate) struct ImportExportNames {
    is_export: bool,
    /// `Import` or `Export`, as the names of members begin.
    word: &'static str,
    /// The parameters of the request that its description repeats. Blanks separate names, here and below.
    repeated: &'static str,
    description: &'static str,
    /// Of the List operation: the parameter that limits it, its member, and the members of each entry.
    page_size: &'static str,
    list: &'static str,
    summary: &'static str,
    not_found: Exception,
    conflict: Exception,
}

pub(crate) const IMPORT: ImportExportNames = ImportExportNames {
    is_export: false,
    word: "Import",
    repeated: "ClientToken S3BucketSource InputFormat InputFormatOptions InputCompressionType TableCreationParameters",
    description: "ImportTableDescription",
    page_size: "PageSize",
    list: "ImportSummaryList",
    summary: "ImportArn ImportStatus TableArn S3BucketSource InputFormat StartTime EndTime",
    not_found: Exception::ImportNotFound,
    conflict: Exception::ImportConflict,
};

pub(crate) const EXPORT: ImportExportNames = ImportExportNames {
    is_export: true,
    word: "Export",
    repeated: "ClientToken TableArn ExportTime S3Bucket S3BucketOwner S3Prefix S3SseAlgorithm ExportFormat ExportType",
    description: "ExportDescription",
    page_size: "MaxResults",
    list: "ExportSummaries",
    summary: "ExportArn ExportStatus ExportType",
    not_found: Exception::ExportNotFound,
    conflict: Exception::ExportConflict,
};

/// The files that an import reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportInput {
    /// One that the administrator has listed.
    pub bucket: String,
    /// The beginning of their keys.
    pub prefix: String,
    /// Of all files.
    pub format: ImportFormat,
    /// Of all files.
    pub compression: Compression,
}

/// How a file holds items.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportFormat {
    /// A line `{"Item":…}` for each.
    Json,
    /// A row for each.
    Csv {
        /// Between two columns.
        delimiter: u8,
        /// The names of the columns; `None` = the first row of each file has them.
        header: Option<Vec<String>>,
    },
}

/// As `InputCompressionType` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Compression {
    None,
    Gzip,
    Zstd,
}

/// The destination of an export, and the facts for its manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportOutput {
    /// The name of the bucket, for the manifest.
    pub bucket: String,
    /// The beginning of all keys; may be empty.
    pub prefix: String,
    /// The end of the export's ARN.
    pub id: String,
    /// Of its ARNs.
    pub region: String,
    /// Ms since the Unix epoch.
    pub started_ms: u64,
}

/// The folder that has a folder for each export.
pub const EXPORTS_FOLDER: &str = "AWSDynamoDB";

/// The folder of an export's files.
pub fn manifest_folder(prefix: &str, id: &str) -> String {
    let prefix = prefix.trim_matches('/');
    let slash = if prefix.is_empty() { "" } else { "/" };
    format!("{prefix}{slash}{EXPORTS_FOLDER}/{id}")
}

/// The id of a backup, import or export that begins at this time, in DynamoDB's format.
pub fn new_id(now_ms: u64, uuid: &str) -> String {
    format!("{now_ms:014}-{uuid:.8}")
}

fn unsupported<T>(what: &str) -> Result<T> {
    invalid_parameter(format!("RangeKV does not support {what}"))
}

/// A bucket's name, and the beginning of keys in the parameter `prefix`. That can't lead out of a directory.
fn place(request: &RequestParams<'_>, prefix: &str) -> Result<(String, String)> {
    let bucket = request.required_text("S3Bucket")?;
    let text = request.text(prefix)?.unwrap_or_default();
    let inner = text.strip_suffix('/').unwrap_or(text);
    let is_odd = |part: &str| matches!(part, "" | "." | "..") || part.contains(char::is_control);
    if text.len() > 1_024 || !inner.is_empty() && inner.split('/').any(is_odd) {
        let rule = "Member must have up to 1024 characters, and no part between slashes that is empty, '.' or '..'";
        return Err(constraint(&format!("{text:.100}"), prefix, rule));
    }
    Ok((bucket.to_owned(), text.to_owned()))
}

impl ImportInput {
    /// The files that the parameters of an ImportTable name.
    pub fn of(request: &RequestParams<'_>) -> Result<ImportInput> {
        let source = request.required_nested("S3BucketSource")?;
        let (bucket, prefix) = place(&source, "S3KeyPrefix")?;
        request.required("InputFormat")?;
        let options = request.nested("InputFormatOptions")?;
        let csv = options.map_or(Ok(None), |it| it.nested("Csv"))?;
        let delimiter =
            |it: RequestParams<'_>| it.choice("Delimiter", &[",", ";", ":", "|", "\t", " "]);
        let format = match request.choice("InputFormat", &["DYNAMODB_JSON", "ION", "CSV"])? {
            "ION" => return unsupported("the InputFormat ION"),
            "CSV" => ImportFormat::Csv {
                delimiter: csv.map_or(Ok(","), delimiter)?.as_bytes()[0],
                header: csv.map_or(Ok(None), |it| it.texts("HeaderList"))?,
            },
            _ if csv.is_some() => {
                return invalid("InputFormatOptions are only for the InputFormat CSV");
            }
            _ => ImportFormat::Json,
        };
        let compression = match request.choice("InputCompressionType", &["NONE", "GZIP", "ZSTD"])? {
            "GZIP" => Compression::Gzip,
            "ZSTD" => Compression::Zstd,
            _ => Compression::None,
        };
        Ok(ImportInput {
            bucket,
            prefix,
            format,
            compression,
        })
    }
}

/// The parameters that a transfer's record keeps.
pub fn request_of(transfer: &TableTransfer) -> Json {
    serde_json::from_str(&transfer.request).unwrap_or_else(|_| json!({}))
}

impl ExportOutput {
    /// Of an export's record.
    pub fn of(export: &TableTransfer) -> Result<ExportOutput> {
        let (bucket, prefix) = place(&RequestParams::of(&request_of(export))?, "S3Prefix")?;
        Ok(ExportOutput {
            bucket,
            prefix,
            id: export.id.clone(),
            region: export.region.clone(),
            started_ms: export.started_ms,
        })
    }
}

impl ImportExportNames {
    fn arn(&self, transfer: &TableTransfer, region: &str) -> String {
        let table = arn_of_name(&transfer.table_name, region);
        format!("{table}/{}/{}", self.word.to_lowercase(), transfer.id)
    }

    /// The table's name and the id in the ARN that a Describe operation is given.
    pub fn named<'a>(&self, request: &RequestParams<'a>) -> Result<(&'a str, &'a str)> {
        let (word, parameter) = (self.word, format!("{}Arn", self.word));
        let arn = request.required_text(&parameter)?;
        let parts = table_of_arn(arn).split_once(&format!("/{}/", word.to_lowercase()));
        parts.ok_or_else(|| DynamoError::validation(format!("Invalid {word} ARN: {arn:.1024}")))
    }

    fn describe(&self, transfer: &TableTransfer, region: &str) -> Json {
        let (mut json, has_ended) = (request_of(transfer), transfer.ended_ms != 0);
        let has_failed = has_ended && !transfer.failure_code.is_empty();
        // DynamoDB has no such status for exports.
        let is_cancelled = !self.is_export && transfer.failure_code == CANCELLED;
        json[format!("{}Arn", self.word)] = self.arn(transfer, region).into();
        json[format!("{}Status", self.word)] = match (has_ended, has_failed) {
            (false, _) if is_cancelled => "CANCELLING",
            (true, _) if is_cancelled => "CANCELLED",
            (false, _) => "IN_PROGRESS",
            (true, false) => "COMPLETED",
            (true, true) => "FAILED",
        }
        .into();
        json["TableArn"] = arn_of_name(&transfer.table_name, region).into();
        json["TableId"] = transfer.table_uuid.clone().into();
        json["StartTime"] = seconds(transfer.started_ms);
        if has_ended {
            json["EndTime"] = seconds(transfer.ended_ms);
        }
        if has_failed {
            json["FailureCode"] = transfer.failure_code.clone().into();
            json["FailureMessage"] = transfer.failure.clone().into();
        }
        if !self.is_export {
            json["ImportedItemCount"] = transfer.items.into();
            json["ErrorCount"] = transfer.bad_items.into();
            json["ProcessedItemCount"] = (transfer.items + transfer.bad_items).into();
            json["ProcessedSizeBytes"] = transfer.bytes.into();
            return json;
        }
        json["ExportTime"] = seconds(transfer.export_ms);
        json["ExportFormat"] = "DYNAMODB_JSON".into();
        json["ExportType"] = "FULL_EXPORT".into();
        json["S3SseAlgorithm"] = "AES256".into();
        if has_ended && !has_failed {
            let folder =
                manifest_folder(json["S3Prefix"].as_str().unwrap_or_default(), &transfer.id);
            json["ExportManifest"] = format!("{folder}/manifest-summary.json").into();
            (json["ItemCount"], json["BilledSizeBytes"]) =
                (transfer.items.into(), transfer.bytes.into());
        }
        json
    }

    fn answer(&self, transfer: &TableTransfer, caller: &CallerContext) -> Json {
        json!({ self.description: self.describe(transfer, &caller.region) })
    }

    /// Checks that a transfer to or from `bucket` can begin. Returns its record without its table, or that of the same request before.
    async fn prepare<B: Backend>(
        &self,
        backend: &B,
        caller: &CallerContext,
        request: &RequestParams<'_>,
        bucket: &str,
    ) -> Result<TableTransfer> {
        if !backend.has_bucket(bucket) {
            let why = format!(
                "The bucket {bucket:.255} is not open to imports and exports: start the nodes with --dynamo-bucket {bucket:.255}"
            );
            return invalid(why);
        }
        let names = self.repeated.split(' ');
        let given = names.filter_map(|name| Some((name, request.get(name)?.clone())));
        let mut given = Json::from_iter(given);
        given.sort_all_objects();
        let token = request.text("ClientToken")?;
        let (text, now_ms) = (given.to_string(), backend.now_ms());
        if text.len() > REQUEST_BYTES_MAX {
            return invalid(format!(
                "The request has more than {REQUEST_BYTES_MAX} bytes"
            ));
        }
        let all = backend.transfers().await?;
        let is_repeated = |it: &&TableTransfer| {
            let is_recent = it.is_export == self.is_export
                && (it.ended_ms == 0 || now_ms < it.ended_ms + TOKEN_MS);
            is_recent && token.is_some() && request_of(it)["ClientToken"].as_str() == token
        };
        if let Some(earlier) = all.iter().find(is_repeated) {
            let why = "A request with this ClientToken had other parameters";
            let same = (earlier.request == text).then(|| earlier.clone());
            return same.ok_or_else(|| DynamoError::new(self.conflict, why));
        }
        if all.len() >= TRANSFERS_MAX {
            let why = format!(
                "Subscriber limit exceeded: {TRANSFERS_MAX} imports and exports are in progress"
            );
            // One busy table must not push out the records of the others.
            let count = |it: &&TableTransfer| {
                let of_table = all.iter().filter(|other| other.table_name == it.table_name);
                of_table.count()
            };
            let oldest = all
                .iter()
                .rev()
                .filter(|it| it.ended_ms != 0)
                .max_by_key(count);
            let oldest = oldest.ok_or(DynamoError::new(Exception::LimitExceeded, why))?;
            backend.replace_transfer(Some(oldest), None).await?;
        }
        Ok(TableTransfer {
            id: new_id(now_ms, &backend.uuid()),
            is_export: self.is_export,
            request: text,
            region: caller.region.clone(),
            started_ms: now_ms,
            ..TableTransfer::default()
        })
    }
}

/// Writes the record of a new transfer of `table`.
async fn begin<B: Backend>(
    backend: &B,
    transfer: &mut TableTransfer,
    table: &TableRecord,
) -> Result<()> {
    (transfer.table_name, transfer.table_id, transfer.table_uuid) =
        (table.name.clone(), table.id, table.uuid.clone());
    if !backend.replace_transfer(None, Some(transfer)).await? {
        let why = format!("Another import or export has the id {}", transfer.id);
        return Err(DynamoError::internal(why));
    }
    Ok(())
}

/// ExportTableToPointInTime.
pub(crate) async fn export<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let name = request.table_name_in("TableArn")?;
    let (bucket, _) = place(&request, "S3Prefix")?;
    if request.choice("ExportFormat", &["DYNAMODB_JSON", "ION"])? == "ION" {
        return unsupported("the ExportFormat ION");
    }
    if request.choice("ExportType", &["FULL_EXPORT", "INCREMENTAL_EXPORT"])? != "FULL_EXPORT"
        || request.has("IncrementalExportSpecification")
    {
        return unsupported("the ExportType INCREMENTAL_EXPORT");
    }
    if request.has("FilterSpecification") {
        return unsupported("a FilterSpecification");
    }
    if request.choice("S3SseAlgorithm", &["AES256", "KMS"])? == "KMS"
        || request.has("S3SseKmsKeyId")
    {
        return unsupported("the S3SseAlgorithm KMS; the bucket's own encryption applies");
    }
    let wanted_ms = read_time(&request, "ExportTime")?;
    let wanted = ("ExportTime", wanted_ms, Exception::InvalidExportTime);
    let mut export = EXPORT.prepare(backend, caller, &request, &bucket).await?;
    if export.table_id == 0 {
        let table = usable(backend, name).await?;
        let export_ms = recoverable_time(backend, &table, wanted).await?;
        // The client may have repeated its request during that wait.
        export = EXPORT.prepare(backend, caller, &request, &bucket).await?;
        if export.table_id == 0 {
            export.export_ms = export_ms;
            begin(backend, &mut export, &table).await?;
        }
    }
    Ok(EXPORT.answer(&export, caller))
}

/// ImportTable.
pub(crate) async fn import<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let bucket = ImportInput::of(&request)?.bucket;
    let creation = request.required_nested(CREATION)?;
    let refused = "LocalSecondaryIndexes StreamSpecification DeletionProtectionEnabled";
    if let Some(name) = refused.split(' ').find(|it| creation.has(it)) {
        return invalid(format!("{CREATION} has no member {name}"));
    }
    let mut wanted = define_table(&creation, backend.uuid(), backend.now_ms())?;
    wanted.sse_enabled = encryption::read(backend, &creation).await? == Some(true);
    let mut import = IMPORT.prepare(backend, caller, &request, &bucket).await?;
    if import.table_id == 0 {
        if backend.cluster_version() >= ClusterVersion::IMPORT_RIGHTS {
            let access = caller.access.iter();
            import.readable_tables = access.flat_map(|it| it.importable_tables()).collect();
        }
        let mut record = awaiting_import(&wanted, &import.id);
        record.restore.iter_mut().for_each(|it| it.is_job = true);
        let table = add_to_catalog(backend, record, Exception::ResourceInUse).await?;
        if let Err(error) = begin(backend, &mut import, &table).await {
            give_up(backend, &table, error).await?;
        }
    }
    Ok(IMPORT.answer(&import, caller))
}

/// DescribeExport and DescribeImport.
pub(crate) async fn describe<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    direction: &ImportExportNames,
    request: RequestParams<'_>,
) -> Result<Json> {
    let (table, id) = direction.named(&request)?;
    let mut all = backend.transfers().await?.into_iter();
    // Access is granted by the table in the ARN.
    let found =
        all.find(|it| it.is_export == direction.is_export && it.id == id && it.table_name == table);
    let why = || format!("{} not found: {id:.255}", direction.word);
    let not_found = || DynamoError::new(direction.not_found, why());
    Ok(direction.answer(&found.ok_or_else(not_found)?, caller))
}

/// ListExports and ListImports, newest first.
pub(crate) async fn list<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    direction: &ImportExportNames,
    request: RequestParams<'_>,
) -> Result<Json> {
    let table = request.optional_table_name("TableArn")?;
    let limit = request.bounded(direction.page_size, 1, 25)?.unwrap_or(25) as usize;
    let before = request.parsed("NextToken", |it| Ok(it.trim_end_matches('=')))?;
    let mut all = backend.transfers().await?;
    all.retain(|it| {
        it.is_export == direction.is_export
            && table.is_none_or(|name| it.table_name == name)
            && before.is_none_or(|id| &it.id[..] < id)
    });
    all.reverse();
    let summary = |it| members(&direction.describe(it, &caller.region), direction.summary);
    let mut answer =
        json!({ direction.list: all.iter().take(limit).map(summary).collect::<Json>() });
    if all.len() > limit {
        answer["NextToken"] = format!("{:=<PAGE_TOKEN_BYTES$}", all[limit - 1].id).into();
    }
    Ok(answer)
}
