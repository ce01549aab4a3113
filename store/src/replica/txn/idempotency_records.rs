//! Writes the idempotency records of a `Prepare`: a compare-and-set of a number. `router/src/txn/idempotency_records.rs` says what they are for.
//!
//! Invariant: the number under a key only grows (forwarded-once).

use crate::bugs::{self, Bug};
use bytes::Bytes;
use prost::Message;
use rangekv_model::eval::{Txn, View};
use rangekv_proto::internal::IdempotencyRecord;

/// Writes an idempotency record, and answers nothing. If the stored one has the same number or a higher one, refuses the transaction and
/// answers that one.
pub(super) fn write(idempotency_record: &IdempotencyRecord, txn: &mut Txn<'_>) -> Bytes {
    let is_lower = |stored: &Bytes| {
        let stored = IdempotencyRecord::decode(stored.clone());
        stored.is_ok_and(|stored| stored.number < idempotency_record.number)
            || bugs::active(Bug::ReceiptNotCompared) && !idempotency_record.is_fence
    };
    if let Some(stored) = txn
        .get(&idempotency_record.key)
        .filter(|stored| !is_lower(stored))
    {
        txn.refuse();
        return stored;
    }
    let record = IdempotencyRecord {
        key: Bytes::new(),
        ..idempotency_record.clone()
    };
    txn.put(idempotency_record.key.clone(), record.encode_to_vec());
    Bytes::new()
}
