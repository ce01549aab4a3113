//! Range 1's data model, as a store evaluates it: each write wakes the owner of the [jobs](crate::jobs).

use bytes::Bytes;
use rangekv_model::eval::{Context, Evaluator, Txn};
use rangekv_pd::state::PlacementModel;
use std::sync::Arc;
use tokio::sync::Notify;

/// The [`PlacementModel`], with the signal that it gives when it has evaluated a write. Only a leader evaluates, and the write is not
/// committed yet.
pub struct NotifyingPlacementModel(pub Arc<Notify>);

impl Evaluator for NotifyingPlacementModel {
    fn evaluate(&self, context: &Context<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes {
        let reply = PlacementModel.evaluate(context, command, txn);
        if !txn.is_read_only() {
            self.0.notify_one();
        }
        reply
    }

    fn split_key(&self, start: &[u8], end: &[u8], near: &[u8]) -> Option<Bytes> {
        PlacementModel.split_key(start, end, near)
    }

    fn may_grow(&self, command: &Bytes) -> bool {
        PlacementModel.may_grow(command)
    }
}
