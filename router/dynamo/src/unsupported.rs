//! The parts of DynamoDB's API that RangeKV does not have. Each is refused with an error that names it.

use super::error::{DynamoError, Exception, Result, invalid_parameter};
use super::request::RequestParams;

/// Features, and their operations.
#[rustfmt::skip]
const OPERATIONS: [(&str, &str); 6] = [
    ("resource policies; `rangekv ctl key` gives permissions to access keys", "DeleteResourcePolicy GetResourcePolicy PutResourcePolicy"),
    ("Contributor Insights", "DescribeContributorInsights ListContributorInsights UpdateContributorInsights"),
    ("global tables", "CreateGlobalTable DescribeGlobalTable DescribeGlobalTableSettings DescribeTableReplicaAutoScaling \
         ListGlobalTables UpdateGlobalTable UpdateGlobalTableSettings UpdateTableReplicaAutoScaling"),
    ("bulk operations", "CancelBulkOperation DescribeBulkOperation ListBulkOperations StartBulkPutItems"),
    ("connection to Kinesis", "DescribeKinesisStreamingDestination DisableKinesisStreamingDestination \
         EnableKinesisStreamingDestination UpdateKinesisStreamingDestination"),
    ("vector indexes", "SearchVectors"),
];

/// Features, and their parameters of CreateTable and UpdateTable.
const TABLE_PARAMETERS: [(&str, &str); 3] = [
    ("resource policies", "ResourcePolicy"),
    ("vector indexes", "VectorIndexes VectorIndexUpdates"),
    (
        "global tables",
        "DisassociationProtectionEnabled GlobalTableSettingsReplicationMode GlobalTableSourceArn \
         GlobalTableWitnessUpdates MultiRegionConsistency ReplicaUpdates",
    ),
];

/// The error for an operation that is not served. DynamoDB Local answers with the same exception for what it lacks, so
/// tools know it, and SDKs don't retry it.
pub fn operation(name: &str) -> DynamoError {
    let mut features = OPERATIONS.iter();
    let feature = features.find(|(_, names)| names.split(' ').any(|one| one == name));
    // DynamoDB has no message for a name that it does not know.
    let why =
        feature.map(|(feature, _)| format!("{name} is not supported: RangeKV has no {feature}"));
    DynamoError::new(Exception::UnknownOperation, why.unwrap_or_default())
}

/// Refuses a CreateTable or UpdateTable that asks for a missing feature.
pub fn check_table(request: &RequestParams<'_>) -> Result<()> {
    for (feature, names) in TABLE_PARAMETERS {
        if let Some(name) = names.split(' ').find(|name| request.has(name)) {
            return invalid_parameter(format!("{name} is not supported: RangeKV has no {feature}"));
        }
    }
    Ok(())
}
