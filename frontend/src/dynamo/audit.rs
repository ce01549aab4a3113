//! The DynamoDB frontend's entries in the audit log: refusals, and changes of tables. Reads and writes of items are left out.

use rangekv_net::audit::{self, AuditOutcome, Entry};
use rangekv_router_dynamo::access::{RequestPermissions, table_of};
use rangekv_router_dynamo::error::{DynamoError, Exception};
use rangekv_router_dynamo::request::RequestParams;
use std::net::SocketAddr;

const CHANGES: [&str; 13] = [
    "CreateBackup",
    "CreateTable",
    "DeleteBackup",
    "DeleteTable",
    "ExportTableToPointInTime",
    "ImportTable",
    "RestoreTableFromBackup",
    "RestoreTableToPointInTime",
    "TagResource",
    "UntagResource",
    "UpdateContinuousBackups",
    "UpdateTable",
    "UpdateTimeToLive",
];
/// The parameters that say where a table's items come from or go to, as JSON pointers.
const PLACES: [&str; 8] = [
    "/BackupArn",
    "/BackupName",
    "/S3Bucket",
    "/S3Prefix",
    "/S3BucketSource/S3Bucket",
    "/S3BucketSource/S3KeyPrefix",
    "/SourceTableArn",
    "/SourceTableName",
];
const REFUSALS: [Exception; 4] = [
    Exception::MissingAuthenticationToken,
    Exception::IncompleteSignature,
    Exception::InvalidSignature,
    Exception::UnrecognizedClient,
];

/// Whether the header `X-Amz-Target` names a change of a table.
pub fn is_change(target: &[u8]) -> bool {
    CHANGES.iter().any(|name| target.ends_with(name.as_bytes()))
}

/// Records an answered request, if it is of interest. `json` is empty if the request was not admitted.
pub fn record(
    from: SocketAddr,
    operation: &str,
    json: &[u8],
    access: Option<&RequestPermissions>,
    error: Option<&DynamoError>,
) {
    let table = || {
        let json = serde_json::from_slice(json).ok()?;
        let mut object = table_of(operation, &RequestParams::of(&json).ok()?).ok()??;
        for pointer in PLACES {
            if let Some(place) = json.pointer(pointer).and_then(|it| it.as_str()) {
                // Cut, so that a long parameter can't push another one out of the line.
                object += &format!(" {}={place:.400}", &pointer[1..]);
            }
        }
        Some(object)
    };
    let (object, outcome) = match (access.and_then(RequestPermissions::denied), error) {
        (Some(denied), _) => (
            Some(denied.to_owned()),
            AuditOutcome::Refused(Exception::AccessDenied.short_name()),
        ),
        (_, Some(error)) if REFUSALS.contains(&error.kind) => {
            (None, AuditOutcome::Refused(error.kind.short_name()))
        }
        _ if json.is_empty() || !CHANGES.contains(&operation) => return,
        (_, Some(error)) => (table(), AuditOutcome::Failed(&error.message)),
        (_, None) => (table(), AuditOutcome::Done),
    };
    audit::record(&Entry {
        frontend: "dynamodb",
        who: access.map_or("", RequestPermissions::name),
        from: &from.to_string(),
        action: operation,
        object: &object.unwrap_or_default(),
        outcome,
    });
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_operation_is_audited_unless_it_only_reads_or_is_about_items() {
        let exempt = [
            "Describe", "List", "Get", "Query", "Scan", "Item", "Execute",
        ];
        for name in rangekv_router_dynamo::OPERATIONS {
            let is_exempt = exempt.iter().any(|word| name.contains(word));
            assert_eq!(super::is_change(name.as_bytes()), !is_exempt, "{name}");
        }
    }
}
