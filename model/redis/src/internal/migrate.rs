//! Lets a `MIGRATE` find out whether another one has moved the same key meanwhile.
//!
//! The value can't tell: the key may have been made again. So each key has a second [lock key](rangekv_model::eval::Evaluator::lock_key),
//! its [`mark`]. A `MIGRATE` watches the mark when it reads the key, and writes it with `\0MIGRATED key` when it removes the
//! key. The mark is written by deleting it, so it is never stored.

use crate::call::{CommandCall, CommandResult};
use crate::reply;
use bytes::Bytes;

/// The sub-key of a mark. All other sub-keys are longer.
pub(crate) const SUB_KEY: [u8; 1] = [0];

/// The key of the mark that belongs to a record key. No split separates the two.
pub fn mark(record_key: &[u8]) -> Bytes {
    [record_key, &SUB_KEY].concat().into()
}

/// `\0MIGRATED key`.
pub(crate) fn evaluate(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    if call.contains(&key) {
        call.txn.delete(mark(&key));
    }
    Ok(reply::ok())
}
