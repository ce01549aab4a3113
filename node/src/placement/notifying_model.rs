//! Range 1's data model, as a store evaluates it: each write wakes the owner of the [jobs](crate::jobs).

use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};
use rangekv_pd::state::PlacementEvaluator;
use std::sync::Arc;
use tokio::sync::Notify;

/// The [`PlacementEvaluator`], with the signal that it gives when it has evaluated a write. Only a leader evaluates, and the write is not
/// committed yet.
pub struct NotifyingPlacementModel(pub Arc<Notify>);

impl Evaluator for NotifyingPlacementModel {
    fn evaluate(&self, context: &EvalContext<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes {
        let reply = PlacementEvaluator.evaluate(context, command, txn);
        if !txn.is_read_only() {
            self.0.notify_one();
        }
        reply
    }

    fn split_key(&self, start: &[u8], end: &[u8], near: &[u8]) -> Option<Bytes> {
        PlacementEvaluator.split_key(start, end, near)
    }

    fn may_grow(&self, command: &Bytes) -> bool {
        PlacementEvaluator.may_grow(command)
    }
}
