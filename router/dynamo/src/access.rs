//! The permissions of an access key: actions on tables and indexes. Actions have the names that IAM gives them.
//!
//! Invariants:
//! - Whatever no grant allows is denied. A request whose table is unclear needs a grant for all tables.
//! - The check comes before the catalog is read. So a denial does not tell whether the table exists.
//! - A batch of items or a transaction is denied as a whole. Only the statements of a PartiQL batch are denied one by one.
//! - A restore needs its action on both tables: whoever may read the new one can read the old one. So does the import of an export, unless the
//!   key may scan the exported table.

use super::api::{backups, transfers};
use super::error::{DynamoError, Exception, Result};
use super::request::{RequestParams, table_of_arn};
use super::streams::api::{parse_arn, table_of_iterator};
use super::table::ACCOUNT;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

/// The groups of actions. Each has DescribeTable, because libraries call it before they use a table.
#[rustfmt::skip]
const GROUPS: [(&str, &str); 4] = [
    ("read", "BatchGetItem ConditionCheckItem DescribeBackup DescribeContinuousBackups DescribeExport DescribeImport DescribeStream \
         DescribeTable DescribeTimeToLive GetItem GetRecords GetShardIterator ListBackups ListExports ListImports ListStreams ListTables ListTagsOfResource PartiQLSelect Query Scan"),
    ("write", "BatchWriteItem ConditionCheckItem DeleteItem DescribeTable PartiQLDelete PartiQLInsert PartiQLUpdate \
         PutItem UpdateItem"),
    ("manage", "CreateTable DeleteTable DescribeContinuousBackups DescribeTable DescribeTimeToLive ListTables \
         ListTagsOfResource TagResource UntagResource UpdateContinuousBackups UpdateTable UpdateTimeToLive"),
    ("backup", "CreateBackup DeleteBackup DescribeBackup DescribeContinuousBackups DescribeExport DescribeImport DescribeTable \
         ExportTableToPointInTime ImportTable ListBackups ListExports ListImports RestoreTableFromBackup RestoreTableToPointInTime UpdateContinuousBackups"),
];

/// The members of an entry of `TransactItems`, and their actions.
const PARTS: [(&str, &str); 5] = [
    ("Get", "GetItem"),
    ("Put", "PutItem"),
    ("Update", "UpdateItem"),
    ("Delete", "DeleteItem"),
    ("ConditionCheck", "ConditionCheckItem"),
];

/// Stands for the table of a request that names none. Only the pattern `*` matches it.
const ALL_TABLES: &str = "*";

/// `ACTIONS:TABLE` or `ACTIONS:TABLE/index/INDEX`. A grant for a table covers its indexes and its stream.
#[derive(Clone, Debug)]
pub struct Grant {
    /// As it was written.
    text: String,
    actions: Vec<&'static str>,
    /// A name, or the beginning of names and a `*`.
    table: String,
    /// As `table`.
    index: Option<String>,
}

impl FromStr for Grant {
    type Err = String;

    fn from_str(text: &str) -> Result<Grant, String> {
        let Some((names, resource)) = text.split_once(':') else {
            return Err(format!(
                "{text:?} is not ACTIONS:TABLE, such as read,write:orders"
            ));
        };
        let known = GROUPS
            .iter()
            .flat_map(|(group, all)| all.split(' ').map(move |action| (*group, action)));
        let mut actions = Vec::new();
        for name in names.split(',') {
            let before = actions.len();
            let is = |one: &str| one.eq_ignore_ascii_case(name);
            let meant = known.clone().filter(|it| is("all") || is(it.0) || is(it.1));
            actions.extend(meant.map(|(_, action)| action));
            if actions.len() == before {
                let groups = GROUPS.map(|(group, all)| format!("{group} ({all})"));
                let groups = groups.join(", ");
                return Err(format!(
                    "{name:?} is no action. Expected all, or one of these groups or their actions: {groups}"
                ));
            }
        }
        let (table, index) = match resource.split_once("/index/") {
            Some((table, index)) => (table, Some(index)),
            None => (resource, None),
        };
        let mut patterns = [table].into_iter().chain(index);
        if let Some(wrong) = patterns.find(|pattern| !is_pattern(pattern)) {
            return Err(format!(
                "{wrong:?} is neither the name of a table or index, nor the beginning of one with a * at its end"
            ));
        }
        Ok(Grant {
            text: text.to_owned(),
            actions,
            table: table.to_owned(),
            index: index.map(str::to_owned),
        })
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Grant {
    fn allows(&self, action: &str, table: &str, index: Option<&str>) -> bool {
        let fits_index = |pattern: &str| index.is_some_and(|index| fits(pattern, index));
        self.actions.contains(&action)
            && fits(&self.table, table)
            && self.index.as_deref().is_none_or(fits_index)
    }
}

/// Whether the name of a table or an index matches a grant's pattern.
pub fn fits(pattern: &str, name: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    }
}

fn is_pattern(pattern: &str) -> bool {
    let example = pattern
        .strip_suffix('*')
        .map_or(pattern.to_owned(), |prefix| format!("{prefix:_<3}"));
    super::request::check_table_name(&example).is_ok()
}

/// The permissions of one request.
#[derive(Clone, Debug)]
pub struct RequestPermissions {
    name: Arc<str>,
    grants: Arc<[Grant]>,
    denied: OnceLock<String>,
}

impl RequestPermissions {
    /// For a request that was signed with the access key called `name`.
    pub fn new(name: Arc<str>, grants: Arc<[Grant]>) -> RequestPermissions {
        RequestPermissions {
            name,
            grants,
            denied: OnceLock::new(),
        }
    }

    /// The name of the access key.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The first action and resource that were denied, for the audit log. A PartiQL batch succeeds in spite of it.
    pub fn denied(&self) -> Option<&str> {
        self.denied.get().map(String::as_str)
    }

    /// Refuses a request unless everything that it asks for is allowed.
    pub(super) fn check_request(
        &self,
        region: &str,
        operation: &str,
        request: &RequestParams<'_>,
    ) -> Result<()> {
        let check = |action, table: Option<&str>, index| {
            let table = table.map_or(ALL_TABLES, table_of_arn);
            self.check(region, action, table, index)
        };
        match operation {
            "DescribeEndpoints" | "DescribeLimits" => Ok(()),
            // Each statement is checked when it has been parsed.
            "ExecuteStatement" | "BatchExecuteStatement" | "ExecuteTransaction" => Ok(()),
            "Query" | "Scan" => {
                let table = request.text("TableName")?;
                check(operation, table, request.text("IndexName")?)
            }
            "BatchGetItem" | "BatchWriteItem" => {
                let mut tables = request.object("RequestItems")?.into_iter().flatten();
                tables.try_for_each(|(table, _)| check(operation, Some(table), None))
            }
            "TransactGetItems" | "TransactWriteItems" => {
                for entry in request.array("TransactItems")?.into_iter().flatten() {
                    for (member, action) in PARTS {
                        if let Some(part) = RequestParams::of(entry)?.nested(member)? {
                            check(action, part.text("TableName")?, None)?;
                        }
                    }
                }
                Ok(())
            }
            "RestoreTableFromBackup" => {
                check(operation, table_of_backup(request)?, None)?;
                check(operation, request.text("TargetTableName")?, None)
            }
            "RestoreTableToPointInTime" => {
                let source = request.text(backups::source_parameter(request))?;
                check(operation, source, None)?;
                check(operation, request.text("TargetTableName")?, None)
            }
            _ => check(operation, table_of(operation, request)?.as_deref(), None),
        }
    }

    /// The patterns of the tables whose exports the key may import.
    pub(super) fn importable_tables(&self) -> Vec<String> {
        let may_read = |it: &&Grant| {
            let allows = |action| it.allows(action, it.table.trim_end_matches('*'), None);
            allows("ImportTable") || allows("Scan")
        };
        let grants = self.grants.iter().filter(may_read);
        grants.map(|it| it.table.clone()).collect()
    }

    /// Whether a grant allows `action` on a table, or on one of its indexes.
    pub fn allows(&self, action: &str, table: &str, index: Option<&str>) -> bool {
        let mut grants = self.grants.iter();
        grants.any(|grant| grant.allows(action, table, index))
    }

    /// Refuses `action` on a table, or on one of its indexes, unless a grant allows it.
    pub(super) fn check(
        &self,
        region: &str,
        action: &str,
        table: &str,
        index: Option<&str>,
    ) -> Result<()> {
        if self.allows(action, table, index) {
            return Ok(());
        }
        let index = index.map_or_default(|index| format!("/index/{index:.255}"));
        let resource = format!("{table:.255}{index}");
        self.denied.get_or_init(|| format!("{action}:{resource}"));
        let why = format!(
            "User: arn:aws:iam::{ACCOUNT}:user/{} is not authorized to perform: dynamodb:{action} on resource: arn:aws:dynamodb:{region}:{ACCOUNT}:table/{resource} because no identity-based policy allows the dynamodb:{action} action",
            self.name
        );
        Err(DynamoError::new(Exception::AccessDenied, why))
    }
}

/// The table of an operation that concerns one. Only the parameter that the operation itself reads may count.
pub fn table_of(operation: &str, request: &RequestParams<'_>) -> Result<Option<String>> {
    let parameter = match operation {
        "GetItem"
        | "PutItem"
        | "UpdateItem"
        | "DeleteItem"
        | "CreateTable"
        | "DeleteTable"
        | "DescribeTable"
        | "UpdateTable"
        | "DescribeTimeToLive"
        | "UpdateTimeToLive"
        | "DescribeContinuousBackups"
        | "UpdateContinuousBackups"
        | "CreateBackup"
        | "ListBackups"
        | "ListStreams" => "TableName",
        "RestoreTableFromBackup" | "RestoreTableToPointInTime" => "TargetTableName",
        "DescribeBackup" | "DeleteBackup" => {
            return Ok(table_of_backup(request)?.map(str::to_owned));
        }
        "TagResource" | "UntagResource" | "ListTagsOfResource" => "ResourceArn",
        "ExportTableToPointInTime" | "ListExports" | "ListImports" => "TableArn",
        "DescribeExport" => return Ok(Some(transfers::EXPORT.named(request)?.0.to_owned())),
        "DescribeImport" => return Ok(Some(transfers::IMPORT.named(request)?.0.to_owned())),
        "ImportTable" => {
            let table = request.nested(transfers::CREATION)?;
            return table.map_or(Ok(None), |table| table_of("CreateTable", &table));
        }
        "DescribeStream" | "GetShardIterator" => {
            let arn = request.parsed("StreamArn", parse_arn)?;
            return Ok(arn.map(|(table, _)| table.to_owned()));
        }
        "GetRecords" => {
            let table = request.text("ShardIterator")?.and_then(table_of_iterator);
            return Ok(table.map(str::to_owned));
        }
        _ => return Ok(None),
    };
    let table = request.text(parameter)?.map(table_of_arn);
    Ok(table.map(str::to_owned))
}

fn table_of_backup<'a>(request: &RequestParams<'a>) -> Result<Option<&'a str>> {
    let arn = request.parsed("BackupArn", backups::parse_arn)?;
    Ok(arn.map(|(table, _)| table))
}
