//! Remembers the loads for which ranges were split or spread. This memory brings the placement to rest, however wrong the
//! estimates of [`Load`] are.
//!
//! - Ranges that were spread for a load are not co-located while at least half of that load goes on.
//! - Less than half may remain because the split has slowed the clients down: they wait for their transactions. Then the
//!   ranges are co-located, and the load returns. After that has happened twice in a row, they stay together.

use super::load::Load;
use crate::view::{ClusterView, RangeView};
use rangekv_proto::RangeDescriptor;

/// An overload is forgotten when it has not been seen for so long. Changes within this time are in a row.
const KEPT_MS: u64 = 120_000;

/// Ranges stay together after they were spread, and co-located again, so often in a row.
const REVERSALS_MAX: u32 = 2;

/// See the module's documentation. The spans of its entries don't overlap.
#[derive(Debug, Default)]
pub struct Overloads(Vec<Overload>);

#[derive(Debug)]
struct Overload {
    /// Only the bounds count.
    span: RangeDescriptor,
    load: Load,
    /// When the ranges were last spread or co-located.
    changed_ms: u64,
    /// When the load was last seen.
    seen_ms: u64,
    is_colocated: bool,
    reversals: u32,
}

impl Overload {
    fn concerns(&self, range: &RangeView) -> bool {
        self.span.overlaps(&range.range)
    }

    /// Whether `load` is at least half of the one that was too much. Both metrics count: a thousand large values a
    /// second say nothing about a thousand small ones.
    fn is_like(&self, load: &Load) -> bool {
        2 * load.local_qps >= self.load.local_qps
            && 2 * load.single_key_busy_percent + 1 >= self.load.single_key_busy_percent
    }
}

impl Overloads {
    /// Keeps the overloads that go on, and forgets those that are over.
    pub fn observe(&mut self, now_ms: u64, view: &ClusterView) {
        for overload in &mut self.0 {
            let ranges: Vec<&RangeView> = view
                .ranges
                .iter()
                .filter(|r| overload.concerns(r))
                .collect();
            let may_last = !overload.is_colocated || overload.reversals >= REVERSALS_MAX;
            if may_last && overload.is_like(&Load::of(view, &ranges)) {
                overload.seen_ms = now_ms;
            }
        }
        self.0
            .retain(|overload| now_ms < overload.seen_ms + KEPT_MS);
    }

    /// `ranges`, in key order, were too much for one leader: one range is split, or the leaders of several may spread.
    pub fn spread(&mut self, now_ms: u64, view: &ClusterView, ranges: &[&RangeView]) {
        let (Some(first), Some(last)) = (ranges.first(), ranges.last()) else {
            return;
        };
        let mut new = Overload {
            span: RangeDescriptor {
                start: first.range.start.clone(),
                end: last.range.end.clone(),
                ..RangeDescriptor::default()
            },
            load: Load::of(view, ranges),
            changed_ms: now_ms,
            seen_ms: now_ms,
            is_colocated: false,
            reversals: 0,
        };
        let has_transactions = ranges.iter().any(|r| r.multi_key_qps() > 0);
        let span = new.span.clone();
        for old in self.0.extract_if(.., |old| old.span.overlaps(&span)) {
            // The halves of a split are split in their turn, for a part of the same load.
            if !old.is_colocated && old.load.local_qps > new.load.local_qps {
                new.load = old.load;
            }
            if has_transactions && now_ms < old.changed_ms + KEPT_MS {
                new.reversals = new.reversals.max(old.reversals);
            }
            new.span.start = new.span.start.min(old.span.start);
            if !new.span.end.is_empty() && (old.span.end.is_empty() || old.span.end > new.span.end)
            {
                new.span.end = old.span.end;
            }
        }
        self.0.push(new);
    }

    /// `ranges` are co-located now.
    pub fn colocated(&mut self, now_ms: u64, ranges: &[&RangeView]) {
        let is_undone = |o: &&mut Overload| !o.is_colocated && ranges.iter().any(|r| o.concerns(r));
        for overload in self.0.iter_mut().filter(is_undone) {
            let is_in_a_row = now_ms < overload.changed_ms + KEPT_MS;
            overload.reversals = if is_in_a_row {
                overload.reversals + 1
            } else {
                0
            };
            (overload.is_colocated, overload.changed_ms, overload.seen_ms) = (true, now_ms, now_ms);
        }
    }

    /// The requests per second for which `ranges` were spread, if their `load` is still like that.
    pub fn lasting(&self, ranges: &[&RangeView], load: &Load) -> Option<u64> {
        let lasts = |o: &&Overload| {
            !o.is_colocated && o.is_like(load) && ranges.iter().any(|r| o.concerns(r))
        };
        self.0
            .iter()
            .find(lasts)
            .map(|overload| overload.load.local_qps)
    }

    /// Whether `range` must be neither split by load nor spread, because that was undone too often.
    pub fn keeps_whole(&self, range: &RangeView) -> bool {
        let keeps =
            |o: &Overload| o.is_colocated && o.reversals >= REVERSALS_MAX && o.concerns(range);
        range.multi_key_qps() > 0 && self.0.iter().any(keeps)
    }
}
