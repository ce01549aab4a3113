//! Transactions over several ranges.
//!
//! One that writes is a `DynamoCommand::All` in each range. If it has a token, there is a `DynamoCommand::Claim` in the range where
//! the token's record belongs. If an operation fails in one of them, or if the token was claimed before, the transaction
//! is [refused](Txn::refuse) everywhere.
//!
//! One that only reads asks each range for its items and a stamp (`DynamoCommand::OptimisticRead`), then whether the items are unchanged
//! since (`DynamoCommand::AreUnchanged`).

use super::command::{DynamoReply, ItemOperation};
use super::derived_writes::DerivedWrites;
use super::evaluate::{CommandAbort, Result, all_or_none, check_inside, invalid_key};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Txn, View};

/// Reads items, and watches them from now on.
pub(super) fn optimistic_read(
    context: &EvalContext<'_>,
    operations: &[ItemOperation],
    txn: &mut Txn<'_>,
) -> Result<DynamoReply> {
    let mut stamp = None;
    for one in operations {
        stamp = txn.watch(one.key().ok_or_else(invalid_key)?);
    }
    let Some(stamp) = stamp else {
        return Err(CommandAbort::Failed("only a leader can watch items".into()));
    };
    match all_or_none(context, operations, &mut DerivedWrites::default(), txn)? {
        DynamoReply::Ended(ended) => Ok(DynamoReply::Stamped(stamp, ended)),
        other => Ok(other),
    }
}

/// Whether items are unchanged since their stamps.
pub(super) fn are_unchanged(
    context: &EvalContext<'_>,
    items: &[(Bytes, Bytes)],
    txn: &mut Txn<'_>,
) -> Result<DynamoReply> {
    let mut all = true;
    for (key, stamp) in items {
        check_inside(context, key)?;
        // A leader lets nobody read what a transaction has locked.
        txn.get(key);
        all &= txn.is_unchanged(key, stamp);
    }
    Ok(DynamoReply::Unchanged(all))
}
