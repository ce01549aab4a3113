//! What the schedulers must know about the bounds of ranges beyond one term, and so is kept in range 1.
//!
//! These are the manual boundaries, like the sticky bit of CockroachDB. A range keeps its first key for life: a split gives the
//! new id to the right half, and a merge keeps the id of the left one. So a boundary is named by the id of the range
//! that begins there. The command that hands out the ids for a manual split notes them, so no crash comes in between.
//! The ranges that exist at the first registration count as manual too. They are those of `--initial-ranges`, or of a
//! version that kept no hints.
//!
//! A manual boundary stays for `range-merge-after`. After that it stays while a range beside it is loaded or both are large, unless it
//! slows the load down. That does not hold for the boundaries of a version without hints, whose entry begins at id 0.
//!
//! Times are milliseconds since the Unix epoch, by the clock of range 1.

use crate::config::Config;
use crate::keys;
use crate::view::ClusterView;
use prost::Message;
use rangekv_model::eval::{Txn, View};
use rangekv_proto::RangeId;
use rangekv_proto::internal::LayoutHints;
use rangekv_proto::internal::layout_hints::ManualRanges;
use std::ops::Range;

/// Every heartbeat reads the hints. Beyond so many manual splits, the oldest ones share an entry.
const MANUAL_MAX: usize = 256;

/// Marks the manual boundaries in `view` that stay.
pub fn inform(hints: Option<&LayoutHints>, view: &mut ClusterView) {
    for at in 1..view.ranges.len() {
        let (left, right) = (&view.ranges[at - 1], &view.ranges[at]);
        let is_used = left.was_needed || right.was_needed || left.is_large() && right.is_large();
        let (id, is_useful) = (right.range.id, is_used && !right.is_split_harmful);
        let has = |it: &ManualRanges| it.first_id > 0 && (it.first_id..it.end_id).contains(&id.0);
        view.ranges[at].split_by_hand = hints.is_none_or(|it| {
            is_manual(it, id, &view.config) || is_useful && it.manual.iter().any(has)
        });
    }
}

/// Whether a person has wanted `range` to begin where it does, less than `range-merge-after` ago.
fn is_manual(hints: &LayoutHints, range: RangeId, config: &Config) -> bool {
    let has = |made: &ManualRanges| (made.first_id..made.end_id).contains(&range.0);
    let age_ms = |made: &ManualRanges| hints.now_ms.saturating_sub(made.made_ms);
    let is_recent = |made: &ManualRanges| age_ms(made) < config.range_merge_after_ms;
    hints.manual.iter().any(|made| has(made) && is_recent(made))
}

/// The hints as they are stored, to be read or changed at one time.
pub(crate) struct BoundaryHints {
    hints: LayoutHints,
    exists: bool,
}

impl BoundaryHints {
    /// The error says that the record is unreadable.
    pub fn read(view: &dyn View, now_ms: u64) -> Result<BoundaryHints, String> {
        let record = view.get(keys::LAYOUT_HINTS);
        let exists = record.is_some();
        let hints = LayoutHints::decode(record.unwrap_or_default());
        let hints = hints.map_err(|e| format!("the record of layout hints is unreadable: {e}"))?;
        Ok(BoundaryHints {
            hints: LayoutHints { now_ms, ..hints },
            exists,
        })
    }

    /// `None` = no store has registered with this version yet, so all boundaries count as manual.
    pub fn into_hints(self) -> Option<LayoutHints> {
        self.exists.then_some(self.hints)
    }

    /// A store has registered. Before that, `next_id` was the next free id. `given` are the ids of the data ranges with
    /// which the store begins. `is_first`: the registry was empty, so the cluster is new.
    pub fn registered(
        self,
        next_id: u64,
        given: impl Iterator<Item = u64>,
        is_first: bool,
        txn: &mut Txn<'_>,
    ) {
        let end_id = given.max().map_or(0, |last| last + 1).max(next_id);
        let first_id = if self.exists {
            next_id
        } else {
            u64::from(is_first)
        };
        if first_id < end_id {
            self.note_manual(first_id..end_id, txn);
        }
    }

    /// Notes that the ranges with these ids begin where a person wants it.
    pub fn note_manual(mut self, ids: Range<u64>, txn: &mut Txn<'_>) {
        let (now_ms, manual) = (self.hints.now_ms, &mut self.hints.manual);
        manual.push(ManualRanges {
            first_id: ids.start,
            end_id: ids.end,
            made_ms: now_ms,
        });
        if manual.len() > MANUAL_MAX {
            let oldest = manual.remove(0);
            manual[0].first_id = oldest.first_id;
        }
        self.hints.now_ms = 0;
        txn.put(keys::LAYOUT_HINTS, self.hints.encode_to_vec());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use std::collections::BTreeMap;

    const HOUR: u64 = 3_600_000;

    #[derive(Default)]
    struct Range1(BTreeMap<Bytes, Bytes>);

    impl Range1 {
        fn change(&mut self, now_ms: u64, change: impl FnOnce(BoundaryHints, &mut Txn<'_>)) {
            let mut txn = Txn::new(&self.0);
            change(BoundaryHints::read(&self.0, now_ms).unwrap(), &mut txn);
            let writes = txn.into_writes().into_iter();
            self.0
                .extend(writes.map(|(key, value)| (key, value.unwrap())));
        }

        fn at(&self, now_ms: u64) -> LayoutHints {
            BoundaryHints::read(&self.0, now_ms)
                .unwrap()
                .into_hints()
                .unwrap()
        }

        fn manual(&self, now_ms: u64, ids: impl IntoIterator<Item = u64>) -> Vec<u64> {
            let (hints, config) = (self.at(now_ms), Config::default());
            let is_manual = |id: &u64| is_manual(&hints, RangeId(*id), &config);
            ids.into_iter().filter(is_manual).collect()
        }
    }

    #[test]
    fn first_ranges_and_manual_splits_stay_for_an_hour_each() {
        let mut range = Range1::default();
        range.change(0, |hints, txn| {
            hints.registered(100, [].into_iter(), true, txn)
        });
        range.change(5, |hints, txn| {
            hints.registered(110, [].into_iter(), true, txn)
        });
        range.change(6, |hints, txn| hints.registered(110, 111..113, true, txn));
        range.change(7, |hints, txn| hints.registered(120, 111..113, true, txn));
        range.change(HOUR / 2, |hints, txn| hints.note_manual(130..136, txn));
        let ids = [2, 100, 112, 119, 130, 136];
        assert_eq!(range.manual(HOUR - 1, ids), [2, 112, 130]);
        assert_eq!(range.manual(HOUR + 6, ids), [130]);
        assert!(range.manual(2 * HOUR, ids).is_empty());
    }

    #[test]
    fn many_manual_splits_take_bounded_space_and_none_is_lost() {
        let mut range = Range1::default();
        let ids = || (0..1_000).map(|n| n * 10);
        for id in ids() {
            range.change(id, |hints, txn| hints.note_manual(id..id + 6, txn));
        }
        assert_eq!(range.at(0).manual.len(), MANUAL_MAX);
        assert_eq!(range.manual(HOUR - 1, ids()).len(), 1_000);
    }
}
