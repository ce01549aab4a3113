//! Writes the receipts of a `Prepare`: a compare-and-set of a number. `router/src/txn/receipts.rs` says what they are for.
//!
//! Invariant: the number under a key only grows (forwarded-once).

use crate::bugs::{self, Bug};
use bytes::Bytes;
use prost::Message;
use rangekv_model::eval::{Txn, View};
use rangekv_proto::internal::Receipt;

/// Writes a receipt, and answers nothing. If the stored one has the same number or a higher one, refuses the transaction and
/// answers that one.
pub(super) fn write(receipt: &Receipt, txn: &mut Txn<'_>) -> Bytes {
    let is_lower = |stored: &Bytes| {
        let stored = Receipt::decode(stored.clone());
        stored.is_ok_and(|stored| stored.number < receipt.number)
            || bugs::active(Bug::ReceiptNotCompared) && !receipt.is_fence
    };
    if let Some(stored) = txn.get(&receipt.key).filter(|stored| !is_lower(stored)) {
        txn.refuse();
        return stored;
    }
    let record = Receipt {
        key: Bytes::new(),
        ..receipt.clone()
    };
    txn.put(receipt.key.clone(), record.encode_to_vec());
    Bytes::new()
}
