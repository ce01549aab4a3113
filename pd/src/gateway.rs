//! Chooses the *gateway*: the store to which sentinels send clients. It leads the most requests, so these need no second hop.
//!
//! Some clients drop their connections when it changes. So it changes only for a clear and lasting gain, and not at all while a sentinel has
//! announced it to subscribers. These then hear of the same store at the next sentinel, if theirs stops.

use crate::view::ClusterView;
use rangekv_proto::{StoreId, PLACEMENT_RANGE};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Another store must lead half as many requests more for so long, ms.
const BETTER_FOR_MS: u64 = 10_000;

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Gateway {
    /// `None` = no store can lead.
    pub store: Option<StoreId>,
    /// Since when another store has been clearly better, monotonic ms.
    outdone_ms: Option<u64>,
    /// The stores that sentinels have announced, and when they last said so, monotonic ms.
    announced: BTreeMap<StoreId, u64>,
}

impl Gateway {
    /// Takes in the `announced_gateway` of a heartbeat.
    pub fn hear(&mut self, now_ms: u64, announced: u64) {
        if announced != 0 {
            self.announced.insert(StoreId(announced), now_ms);
        }
    }

    /// Chooses anew.
    pub fn judge(&mut self, now_ms: u64, view: &ClusterView) {
        let mut weights = BTreeMap::from_iter(view.can_lead_data().map(|store| (store, 0)));
        for range in view
            .ranges
            .iter()
            .filter(|it| it.range.id != PLACEMENT_RANGE)
        {
            if let Some(weight) = range.leader.and_then(|store| weights.get_mut(&store)) {
                *weight += 1 + range.qps();
            }
        }
        self.announced.retain(|_, ms| now_ms < *ms + BETTER_FOR_MS);
        let is_announced = |store: &StoreId| self.announced.contains_key(store);
        if weights.keys().any(is_announced) {
            weights.retain(|store, _| is_announced(store));
        }
        let best = weights
            .iter()
            .max_by_key(|(store, weight)| (**weight, Reverse(**store)));
        let (own, most) = (
            self.store.and_then(|store| weights.get(&store)),
            best.map_or(0, |it| *it.1),
        );
        let is_outdone = own.is_some_and(|own| 2 * most > 3 * own);
        self.outdone_ms = is_outdone.then(|| self.outdone_ms.unwrap_or(now_ms));
        if own.is_none()
            || own == Some(&0) && is_outdone
            || self
                .outdone_ms
                .is_some_and(|since| now_ms >= since + BETTER_FOR_MS)
        {
            (self.store, self.outdone_ms) = (best.map(|it| *it.0), None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::{RangeView, StoreView};

    #[test]
    fn it_changes_for_a_lasting_gain_without_subscribers_or_when_its_store_is_gone() {
        let mut gateway = Gateway::default();
        for (now_ms, reads, down, announced, expected) in [
            (0, [100, 200], 0, 0, 2),
            (1_000, [280, 200], 0, 0, 2),
            (20_000, [900, 200], 0, 0, 2),
            (25_000, [100, 200], 0, 0, 2),
            (30_000, [900, 200], 0, 0, 2),
            (40_000, [900, 200], 0, 0, 1),
            (41_000, [900, 200], 1, 0, 2),
            (42_000, [900, 200], 0, 2, 2),
            (60_000, [900, 200], 0, 2, 2),
            (61_000, [900, 200], 2, 2, 1),
            (62_000, [900, 200], 0, 2, 2),
            (75_000, [900, 200], 0, 0, 2),
            (85_000, [900, 200], 0, 0, 1),
        ] {
            let store = |id| StoreView {
                id: StoreId(id),
                live: id != down,
                ..StoreView::default()
            };
            let range = |(id, reads)| RangeView {
                leader: Some(StoreId(id)),
                reads,
                ..RangeView::default()
            };
            let view = ClusterView {
                stores: (1..=2).map(store).collect(),
                ranges: (1..).zip(reads).map(range).collect(),
                ..ClusterView::default()
            };
            gateway.hear(now_ms, announced);
            gateway.judge(now_ms, &view);
            assert_eq!(gateway.store, Some(StoreId(expected)), "at {now_ms}");
        }
    }
}
