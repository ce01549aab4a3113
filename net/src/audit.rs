//! Entries of the audit log: who has changed the cluster or was refused, and from where.
//!
//! Any frontend [`record`]s entries, as it writes to the ordinary log. The process decides where they go ([`keep_with`]).

use std::sync::OnceLock;

/// One action or refusal. No field may hold a secret.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// Where the request came in, such as `redis` or `grpc`.
    pub frontend: &'a str,
    /// The user, key or certificate that the client has named; empty = none.
    pub who: &'a str,
    /// The client's address.
    pub from: &'a str,
    /// The command or method.
    pub action: &'a str,
    /// What the action is about; may be empty.
    pub object: &'a str,
    /// What became of the action.
    pub outcome: AuditOutcome<'a>,
}

/// The outcome of an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditOutcome<'a> {
    /// It was carried out.
    Done,
    /// It was allowed, and ended with this error.
    Failed(&'a str),
    /// It was not allowed, for this reason.
    Refused(&'a str),
}

type AuditSink = Box<dyn Fn(&Entry<'_>) + Send + Sync>;

static KEEPER: OnceLock<AuditSink> = OnceLock::new();

/// Gives all later entries of this process to `keeper`. Only the first call has an effect.
pub fn keep_with(keeper: impl Fn(&Entry<'_>) + Send + Sync + 'static) {
    KEEPER.get_or_init(|| Box::new(keeper));
}

/// Adds an entry to the audit log, if this process keeps one.
pub fn record(entry: &Entry<'_>) {
    if let Some(keeper) = KEEPER.get() {
        keeper(entry);
    }
}
