//! The copy mark says that a replica's records came from another replica, and that no comparison has found all replicas equal since.
//! Such a replica has the faults of its source, so it is no witness against a third one (`docs/design/consistency.md`).
//!
//! Invariant (**copies-are-no-witnesses**): the mark is written in one step with a snapshot's records, and follows these records
//! through splits and merges. Its value is a log index, so a comparison removes only the mark that it has seen.

use super::{Replica, ReplicaContext};
use crate::engine::WriteBatch;
use crate::meta;
use rangekv_model::eval::View;
use rangekv_proto::RangeId;

/// The mark of this store's replica of `range`.
pub(crate) fn get(state: &dyn View, range: RangeId) -> Option<u64> {
    let record = state.get(&meta::copy_mark_key(range));
    record.map(|it| meta::decode_number(Some(it)))
}

/// Marks `range`, which has got its records at the log's `index`.
pub(crate) fn put(batch: &mut WriteBatch, range: RangeId, index: u64) {
    batch.put(meta::copy_mark_key(range), index.to_be_bytes().to_vec());
}

/// Marks `to`, which takes over records of `from` at its `index`, if `from` has a mark in `state` or in `batch`.
pub(crate) fn inherit(
    state: &dyn View,
    batch: &mut WriteBatch,
    [from, to]: [RangeId; 2],
    index: u64,
) {
    let key = meta::copy_mark_key(from);
    let mut pending = batch.puts.iter();
    if get(state, from).is_some() || pending.any(|it| it.0 == key && it.1.is_some()) {
        put(batch, to, index);
    }
}

impl Replica {
    /// Removes the mark if it is still `seen`. If a crash brings it back, the next comparison removes it again.
    pub(crate) fn remove_copy_mark(&self, ctx: &ReplicaContext<'_>, seen: u64) {
        // Another thread may be installing a snapshot, with a new mark.
        if self.arrival.is_none() && get(&**ctx.engine, self.range) == Some(seen) {
            let mut batch = WriteBatch::default();
            batch.delete(meta::copy_mark_key(self.range));
            ctx.engine.write(&batch);
            ctx.engine.flush_in_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn a_mark_follows_the_records_also_within_one_batch() {
        let (mut state, mut batch) = (BTreeMap::new(), WriteBatch::default());
        state.insert(meta::copy_mark_key(RangeId(2)), vec![0; 8].into());
        for ranges in [[2, 3], [3, 4], [5, 6]] {
            inherit(&state, &mut batch, ranges.map(RangeId), 9);
        }
        state.extend(batch.puts.into_iter().map(|it| (it.0, it.1.unwrap())));
        let marks = [2, 3, 4, 5, 6].map(|it| get(&state, RangeId(it)));
        assert_eq!(marks, [Some(0), Some(9), Some(9), None, None]);
    }
}
