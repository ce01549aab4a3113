//! Chooses a *Sentinel master* for each master name: the store to which sentinels send its clients.
//!
//! Stores get names in proportion to the requests that they lead (the Sainte-Laguë method). So a store that leads nearly all requests gets
//! all names, which saves the second hop. A name is known by its position in `sentinel-master-name`. Unused positions get Sentinel masters too, so
//! that a new name has one at once.
//!
//! Some clients drop their connections when a Sentinel master changes. So it changes only for a clear and lasting gain, and not at all while a sentinel
//! has announced it to subscribers. These then hear of the same store at the next sentinel, if theirs stops.

use crate::view::ClusterView;
use rangekv_proto::StoreId;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Further names share the Sentinel masters of the first ones.
const POSITIONS: usize = 64;

/// Another store must have a 50 % higher score for so long, ms.
const BETTER_FOR_MS: u64 = 10_000;

/// The store that sentinels announce for each master name.
#[derive(Debug, Default)]
pub struct SentinelMasters(Vec<SentinelMaster>);

#[derive(Debug, Default)]
struct SentinelMaster {
    /// `None` = no store can lead.
    store: Option<StoreId>,
    /// Since when another store has been clearly better, monotonic ms.
    outdone_ms: Option<u64>,
    /// The stores that sentinels have announced (0 = none), and when they last said so, monotonic ms. Empty = the position is unused.
    announced: BTreeMap<StoreId, u64>,
}

impl SentinelMasters {
    /// The ids of the Sentinel masters, by position; empty = no store can lead.
    pub fn stores(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map_while(|it| Some(it.store?.0))
    }

    /// Takes in the announced Sentinel masters of a heartbeat.
    pub fn hear(&mut self, now_ms: u64, announced: &[u64]) {
        self.0.resize_with(POSITIONS, SentinelMaster::default);
        for (master, store) in self.0.iter_mut().zip(announced) {
            master.announced.insert(StoreId(*store), now_ms);
        }
    }

    /// Chooses anew.
    pub fn judge(&mut self, now_ms: u64, view: &ClusterView) {
        let mut weights = BTreeMap::from_iter(view.can_lead_data().map(|store| (store, 0_u64)));
        for range in view.data_ranges() {
            if let Some(weight) = range.leader.and_then(|store| weights.get_mut(&store)) {
                *weight += 1 + range.qps();
            }
        }
        let mut names = BTreeMap::<Option<StoreId>, u64>::new();
        for master in &mut self.0 {
            master.store.take_if(|_| master.announced.is_empty());
            *names.entry(master.store).or_default() += 1;
        }
        for master in &mut self.0 {
            *names.entry(master.store).or_default() -= 1;
            let divisor = |store| 2 * names.get(&Some(store)).unwrap_or(&0) + 1;
            let scores = weights.iter().map(|(s, w)| (*s, 1_000 * *w / divisor(*s)));
            master.judge(now_ms, scores.collect());
            *names.entry(master.store).or_default() += 1;
        }
    }
}

impl SentinelMaster {
    fn judge(&mut self, now_ms: u64, mut scores: BTreeMap<StoreId, u64>) {
        self.announced.retain(|_, ms| now_ms < *ms + BETTER_FOR_MS);
        let is_announced = |store: &StoreId| self.announced.contains_key(store);
        if scores.keys().any(is_announced) {
            scores.retain(|store, _| is_announced(store));
        }
        let best = scores
            .iter()
            .max_by_key(|(store, score)| (**score, Reverse(**store)));
        let own = self.store.and_then(|store| scores.get(&store));
        let most = best.map_or(0, |it| *it.1);
        let is_outdone = own.is_some_and(|own| 2 * most > 3 * own);
        self.outdone_ms = is_outdone.then(|| self.outdone_ms.unwrap_or(now_ms));
        let has_lasted = self
            .outdone_ms
            .is_some_and(|ms| now_ms >= ms + BETTER_FOR_MS);
        if own.is_none() || own == Some(&0) && is_outdone || has_lasted {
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
        let mut masters = SentinelMasters::default();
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
            let chosen = round(&mut masters, now_ms, &reads, down, &[announced]);
            assert_eq!(chosen, [expected], "at {now_ms}");
        }
    }

    #[test]
    fn names_that_nobody_has_reported_yet_are_spread_as_the_requests_are() {
        let chosen = |reads: &[u64]| {
            let mut masters = SentinelMasters::default();
            round(&mut masters, 0, reads, 0, &[0]);
            Vec::from_iter(masters.stores().take(12))
        };
        let uneven = Vec::from_iter((0..12).map(|it| 2_000 - 100 * it));
        assert_eq!(chosen(&uneven), Vec::from_iter(1..=12_u64));
        assert_eq!(chosen(&[0; 12]), Vec::from_iter(1..=12_u64));
        assert_eq!(chosen(&[5, 9_000, 5]), [2; 12]);
    }

    #[test]
    fn a_name_moves_alone_and_not_while_it_is_announced() {
        let mut masters = SentinelMasters::default();
        for (now_ms, down, announced, expected) in [
            (0, 0, [0; 4], [1, 2, 3, 4]),
            (1_000, 1, [0; 4], [2, 2, 3, 4]),
            (20_000, 1, [0; 4], [2, 2, 3, 4]),
            (21_000, 0, [3, 2, 3, 4], [3, 2, 3, 4]),
            (40_000, 0, [3, 2, 3, 4], [3, 2, 3, 4]),
            (50_000, 0, [0; 4], [3, 2, 3, 4]),
            (60_000, 0, [0; 4], [1, 2, 3, 4]),
        ] {
            let chosen = round(&mut masters, now_ms, &[100; 4], down, &announced);
            assert_eq!(chosen, expected, "at {now_ms}");
        }
    }

    /// Each store leads one range with its `reads`. Returns the Sentinel masters of the positions in `announced`.
    fn round(
        masters: &mut SentinelMasters,
        now_ms: u64,
        reads: &[u64],
        down: u64,
        announced: &[u64],
    ) -> Vec<u64> {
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
            stores: (1..=reads.len() as u64).map(store).collect(),
            ranges: (1..).zip(reads.iter().copied()).map(range).collect(),
            ..ClusterView::default()
        };
        masters.hear(now_ms, announced);
        masters.judge(now_ms, &view);
        masters.stores().take(announced.len()).collect()
    }
}
