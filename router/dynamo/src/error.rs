//! Errors in DynamoDB's dialect.

use rangekv_model_dynamo::schema::InvalidOperation;
use rangekv_proto::BusyReason;
use rangekv_router::retry::RouterError;
use serde_json::{Value as Json, json};

pub(crate) type Result<T, E = DynamoError> = std::result::Result<T, E>;

/// The beginning of many of DynamoDB's messages.
pub(crate) const INVALID: &str = "One or more parameter values were invalid: ";

/// Refuses a request that contradicts the rules.
pub(crate) fn invalid<T>(why: impl Into<String>) -> Result<T> {
    Err(DynamoError::validation(why))
}

/// As [`invalid`], with [`INVALID`] before the reason.
pub(crate) fn invalid_parameter<T>(why: impl std::fmt::Display) -> Result<T> {
    invalid(format!("{INVALID}{why}"))
}

/// The error of a request, and the HTTP status that goes with it.
#[derive(Clone, PartialEq, Debug)]
pub struct DynamoError {
    /// AWS's name for the error.
    pub kind: Exception,
    /// For people, and for tests of client libraries.
    pub message: String,
    /// The item that failed a condition, or the reasons of a cancellation.
    pub detail: Option<(&'static str, Json)>,
}

/// The exceptions that we answer with ("Error handling", Amazon DynamoDB API Reference).
///
/// Each has its name at the same position of [`SHORT_NAMES`](Self::SHORT_NAMES).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exception {
    /// The request can't be read.
    Serialization,
    /// No such operation.
    UnknownOperation,
    /// The request contradicts the rules.
    Validation,
    /// No such table.
    ResourceNotFound,
    /// The same, for an operation about backups.
    TableNotFound,
    /// The table into which a restore is to go exists.
    TableAlreadyExists,
    /// The table of a backup is being made or deleted.
    TableInUse,
    /// No such backup.
    BackupNotFound,
    /// A restore needs the backup.
    BackupInUse,
    /// The cluster has no continuous backup.
    ContinuousBackupsUnavailable,
    /// The table has no point-in-time recovery.
    PointInTimeRecoveryUnavailable,
    /// The table can't be restored to that time.
    InvalidRestoreTime,
    /// The time of an export is outside those that can be recovered.
    InvalidExportTime,
    /// No such export.
    ExportNotFound,
    /// Another export has the client's token.
    ExportConflict,
    /// No such import.
    ImportNotFound,
    /// Another import has the client's token.
    ImportConflict,
    /// The table exists, or is being made or deleted.
    ResourceInUse,
    /// The table has too many indexes, or too many that change.
    LimitExceeded,
    /// A shard's iterator is too old.
    ExpiredIterator,
    /// A shard's records are no longer kept.
    TrimmedDataAccess,
    /// The item does not fulfil the condition.
    ConditionalCheckFailed,
    /// An operation of a transaction failed.
    TransactionCanceled,
    /// A transaction holds the item; nothing was done.
    TransactionConflict,
    /// The token was used for a transaction with other content.
    IdempotentParameterMismatch,
    /// The transaction with the same token goes on.
    TransactionInProgress,
    /// The range is busy; nothing was done.
    Throttling,
    /// No leader could be reached; nothing was done.
    Unavailable,
    /// The outcome is unknown, or this is our fault.
    Internal,
    /// An `INSERT` has found an item with its key.
    DuplicateItem,
    /// The request is not signed.
    MissingAuthenticationToken,
    /// The signature can't be read, or covers too little.
    IncompleteSignature,
    /// The signature is wrong, or its time is.
    InvalidSignature,
    /// No such access key.
    UnrecognizedClient,
    /// The access key does not allow the request.
    AccessDenied,
    /// The request has more than [`REQUEST_BYTES_MAX`](super::REQUEST_BYTES_MAX) bytes.
    RequestTooLarge,
}

impl Exception {
    /// The part of `__type` before the name.
    fn namespace(self) -> &'static str {
        match self {
            Exception::Validation => "com.amazon.coral.validate",
            Exception::Throttling | Exception::Unavailable => "com.amazon.coral.availability",
            Exception::Serialization
            | Exception::UnknownOperation
            | Exception::MissingAuthenticationToken
            | Exception::IncompleteSignature
            | Exception::InvalidSignature
            | Exception::UnrecognizedClient
            | Exception::AccessDenied
            | Exception::RequestTooLarge => "com.amazon.coral.service",
            _ => "com.amazonaws.dynamodb.v20120810",
        }
    }

    /// The name of each variant, in their order.
    pub const SHORT_NAMES: &[&str] = &[
        "SerializationException",
        "UnknownOperationException",
        "ValidationException",
        "ResourceNotFoundException",
        "TableNotFoundException",
        "TableAlreadyExistsException",
        "TableInUseException",
        "BackupNotFoundException",
        "BackupInUseException",
        "ContinuousBackupsUnavailableException",
        "PointInTimeRecoveryUnavailableException",
        "InvalidRestoreTimeException",
        "InvalidExportTimeException",
        "ExportNotFoundException",
        "ExportConflictException",
        "ImportNotFoundException",
        "ImportConflictException",
        "ResourceInUseException",
        "LimitExceededException",
        "ExpiredIteratorException",
        "TrimmedDataAccessException",
        "ConditionalCheckFailedException",
        "TransactionCanceledException",
        "TransactionConflictException",
        "IdempotentParameterMismatchException",
        "TransactionInProgressException",
        "ThrottlingException",
        "ServiceUnavailableException",
        "InternalServerError",
        "DuplicateItemException",
        "MissingAuthenticationTokenException",
        "IncompleteSignatureException",
        "InvalidSignatureException",
        "UnrecognizedClientException",
        "AccessDeniedException",
        "RequestEntityTooLargeException",
    ];

    /// The name without its name space.
    pub fn short_name(self) -> &'static str {
        Exception::SHORT_NAMES[self as usize]
    }

    /// The HTTP status.
    pub fn status(self) -> u16 {
        match self {
            Exception::RequestTooLarge => 413,
            Exception::Internal => 500,
            Exception::Unavailable => 503,
            _ => 400,
        }
    }
}

impl DynamoError {
    /// An error without further detail.
    pub fn new(kind: Exception, message: impl Into<String>) -> Self {
        DynamoError {
            kind,
            message: message.into(),
            detail: None,
        }
    }

    /// The request contradicts the rules.
    pub fn validation(message: impl Into<String>) -> Self {
        Self::new(Exception::Validation, message)
    }

    /// The request can't be read.
    pub fn serialization(message: impl Into<String>) -> Self {
        Self::new(Exception::Serialization, message)
    }

    /// The outcome is unknown, or this is our fault.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(Exception::Internal, message)
    }

    /// A transaction had no effect. `reasons` has a `Code` for each of its operations.
    pub fn cancelled(reasons: Vec<Json>) -> Self {
        let codes = reasons.iter().filter_map(|reason| reason["Code"].as_str());
        let codes = codes.collect::<Vec<_>>().join(", ");
        let why = format!(
            "Transaction cancelled, please refer cancellation reasons for specific reasons [{codes}]"
        );
        let mut error = DynamoError::new(Exception::TransactionCanceled, why);
        error.detail = Some(("CancellationReasons", reasons.into()));
        error
    }

    /// The body of the response.
    pub fn to_json(&self) -> Json {
        let name = format!("{}#{}", self.kind.namespace(), self.kind.short_name());
        let mut body = json!({ "__type": name });
        // The older services of AWS write it with a capital, and so do transactions.
        let key = match self.kind {
            Exception::Serialization
            | Exception::AccessDenied
            | Exception::TransactionCanceled
            | Exception::TransactionInProgress
            | Exception::IdempotentParameterMismatch => "Message",
            _ => "message",
        };
        if !self.message.is_empty() {
            body[key] = self.message.clone().into();
        }
        if let Some((name, detail)) = &self.detail {
            body[*name] = detail.clone();
        }
        body
    }
}

impl From<InvalidOperation> for DynamoError {
    fn from(why: InvalidOperation) -> Self {
        DynamoError::validation(why.to_string())
    }
}

impl From<RouterError> for DynamoError {
    fn from(error: RouterError) -> Self {
        let kind = match &error {
            RouterError::Unavailable(_) => Exception::Unavailable,
            RouterError::Busy(BusyReason::KeyLocked) => {
                let why = "Transaction is ongoing for the item";
                return DynamoError::new(Exception::TransactionConflict, why);
            }
            RouterError::Busy(_) => Exception::Throttling,
            RouterError::OutcomeUnknown(_)
            | RouterError::ReplyLost(_)
            | RouterError::Invalid(_) => Exception::Internal,
        };
        DynamoError::new(kind, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::Exception;

    #[test]
    fn each_exception_is_counted_by_its_name() {
        let all = [
            Exception::Serialization,
            Exception::UnknownOperation,
            Exception::Validation,
            Exception::ResourceNotFound,
            Exception::TableNotFound,
            Exception::TableAlreadyExists,
            Exception::TableInUse,
            Exception::BackupNotFound,
            Exception::BackupInUse,
            Exception::ContinuousBackupsUnavailable,
            Exception::PointInTimeRecoveryUnavailable,
            Exception::InvalidRestoreTime,
            Exception::InvalidExportTime,
            Exception::ExportNotFound,
            Exception::ExportConflict,
            Exception::ImportNotFound,
            Exception::ImportConflict,
            Exception::ResourceInUse,
            Exception::LimitExceeded,
            Exception::ExpiredIterator,
            Exception::TrimmedDataAccess,
            Exception::ConditionalCheckFailed,
            Exception::TransactionCanceled,
            Exception::TransactionConflict,
            Exception::IdempotentParameterMismatch,
            Exception::TransactionInProgress,
            Exception::Throttling,
            Exception::Unavailable,
            Exception::Internal,
            Exception::DuplicateItem,
            Exception::MissingAuthenticationToken,
            Exception::IncompleteSignature,
            Exception::InvalidSignature,
            Exception::UnrecognizedClient,
            Exception::AccessDenied,
            Exception::RequestTooLarge,
        ];
        let expected = |kind| match kind {
            Exception::Unavailable => "ServiceUnavailableException".to_owned(),
            Exception::Internal => "InternalServerError".to_owned(),
            Exception::RequestTooLarge => "RequestEntityTooLargeException".to_owned(),
            kind => format!("{kind:?}Exception"),
        };
        assert_eq!(all.map(Exception::short_name), all.map(expected));
        assert_eq!(all.map(Exception::short_name), Exception::SHORT_NAMES);
    }
}
