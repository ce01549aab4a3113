//! Finds the store that is much slower than the others: its disk, its worker, or the way to it.
//!
//! Invariants:
//! - slow-is-relative: a store counts as slow only if it is several times slower than the median of the other stores,
//!   and slower than a floor. A disk that all stores share, a busy hour, or noise in an idle cluster make no store slow.
//! - one-slow-store: at most one store is slow at a time. Its leaders need the others.
//! - slow-for-a-while: a store becomes slow after [`SLOW_FOR_MS`], and stops being so when it has been well for
//!   `slow-store-well-after`. Well is less than half of what is slow. If it becomes slow again soon, it must be well for
//!   twice as long the next time: perhaps it is only well while it leads no data. Time in which a suspect is stuck or silent counts as slow.
//!
//! Stores measure themselves ([`store_latency`](crate::store_latency)), and that needs no leader of any range. So the leader of range 1
//! finds itself slow as it does others. Its successor learns from the store's next heartbeat what was found.

use crate::config::Config;
use crate::view::StoreView;
use rangekv_proto::StoreId;
use rangekv_proto::internal::{Pace, Slowness};
use std::collections::BTreeMap;

/// A store counts as slow when it has been slow for so long.
pub const SLOW_FOR_MS: u64 = 3_000;
/// Several times slower: so many times.
const TIMES: u64 = 4;
/// A store that becomes slow again within this time of leading again has had a relapse.
const RELAPSE_MS: u64 = 10 * 60_000;
/// The longest time for which a store must be well.
const WELL_MAX_MS: u64 = 60 * 60_000;

/// One way to be slow.
struct SlownessKind {
    metric: fn(&Pace) -> u64,
    /// Quicker is never slow, µs.
    floor_us: u64,
    what: &'static str,
}

const KINDS: [SlownessKind; 3] = [
    SlownessKind {
        metric: |pace| pace.sync_us,
        floor_us: 20_000,
        what: "syncs of its disk take",
    },
    SlownessKind {
        metric: |pace| pace.wait_us,
        floor_us: 30_000,
        what: "its worker keeps messages waiting for",
    },
    SlownessKind {
        metric: |pace| pace.trip_us,
        // A store on another continent is far, not slow.
        floor_us: 200_000,
        what: "messages to other stores and back take",
    },
];

/// A detector for a store that is much slower than the others.
#[derive(Debug, Default)]
pub struct SlowStoreDetector {
    /// Since when stores have been slow that don't count as slow yet.
    suspects: BTreeMap<StoreId, u64>,
    slow: Option<SlowStore>,
    /// For how long a store had to be well before it led again, and since when it does.
    back: BTreeMap<StoreId, (u64, u64)>,
}

#[derive(Debug)]
struct SlowStore {
    store: StoreId,
    said: Slowness,
    well_since_ms: Option<u64>,
}

/// The latencies that the live stores last reported.
type StoreLatencies<'a> = BTreeMap<StoreId, &'a Pace>;

/// In percent of what counts as slow: what does, and what is no longer well.
const SLOW: u64 = 100;
const WELL: u64 = 50;

/// The slowness of a store compared with the others.
struct SlownessFinding {
    /// Of what counts as slow.
    percent: u64,
    why: String,
}

impl SlowStoreDetector {
    /// What is to be said to `store`, if it is the slow one.
    pub fn of(&self, store: StoreId) -> Option<&Slowness> {
        let slow = self.slow.as_ref().filter(|s| s.store == store);
        slow.map(|s| &s.said)
    }

    /// Whether `store` has been slow for a while, but another store is slower. It keeps its leaders, and gets no more.
    pub fn is_next(&self, store: StoreId, now_ms: u64) -> bool {
        let since_ms = self.suspects.get(&store);
        self.slow.is_some() && since_ms.is_some_and(|ms| now_ms.saturating_sub(*ms) >= SLOW_FOR_MS)
    }

    /// `store` reports what an earlier leader of range 1 has said to it.
    pub fn adopt(&mut self, store: StoreId, said: &Slowness) {
        // What this leader has taken back is not true again because the store has not heard of it yet.
        if self.slow.is_none() && !self.back.contains_key(&store) {
            self.slow = Some(SlowStore {
                store,
                said: said.clone(),
                well_since_ms: None,
            });
        }
    }

    /// Compares the stores. `pace` has what a store last reported. Call this once per round.
    pub fn judge<'a>(
        &mut self,
        now_ms: u64,
        stores: &[StoreView],
        config: &Config,
        pace: impl Fn(StoreId) -> Option<&'a Pace>,
    ) {
        if !config.is_on("slow-store-relief") {
            return *self = SlowStoreDetector::default();
        }
        let live = stores.iter().filter(|s| s.live);
        let paces: StoreLatencies<'a> = live.filter_map(|s| Some((s.id, pace(s.id)?))).collect();
        // A lost store leads nothing, and another one may need help.
        let lost = |store| stores.iter().all(|s| s.id != store || s.lost);
        self.slow = self.slow.take().filter(|slow| !lost(slow.store));
        self.look_again(now_ms, &paces);
        let findings = BTreeMap::from_iter(paces.keys().map(|s| (*s, compare(*s, &paces, 1))));
        // A very slow disk makes its store stuck or silent now and then, which is no sign of being well.
        let is_away = |id| stores.iter().any(|s| s.id == id && !s.live && !s.lost);
        let is_unwell = |id| findings.get(&id).is_some_and(|f| f.percent >= WELL);
        self.suspects.retain(|id, _| is_away(*id) || is_unwell(*id));
        for (store, _) in findings.iter().filter(|(_, f)| f.percent >= SLOW) {
            self.suspects.entry(*store).or_insert(now_ms);
        }
        // A silent store leads nothing either. It is judged anew when it is back.
        let is_silent = |slow: &SlowStore| !paces.contains_key(&slow.store);
        if self.slow.as_ref().is_none_or(is_silent) {
            self.find(now_ms, findings, config.slow_store_well_after_ms);
        }
    }

    /// Lets the slow store lead again if it has been well for long enough.
    fn look_again(&mut self, now_ms: u64, paces: &StoreLatencies<'_>) {
        let Some(slow) = &mut self.slow else { return };
        if !paces.contains_key(&slow.store) {
            return slow.well_since_ms = None;
        }
        // It tries its disk when nothing is written, and the others don't.
        let finding = compare(slow.store, paces, 0);
        if finding.percent >= WELL {
            slow.well_since_ms = None;
            if finding.percent >= SLOW {
                slow.said.why = finding.why;
            }
            return;
        }
        let since_ms = *slow.well_since_ms.get_or_insert(now_ms);
        if now_ms - since_ms >= slow.said.well_for_ms {
            self.back
                .insert(slow.store, (slow.said.well_for_ms, now_ms));
            self.slow = None;
        }
    }

    /// Takes the slowest of the stores that have been slow for a while.
    fn find(
        &mut self,
        now_ms: u64,
        findings: BTreeMap<StoreId, SlownessFinding>,
        well_after_ms: u64,
    ) {
        let long = |store: &StoreId| {
            let since_ms = self.suspects.get(store);
            since_ms.is_some_and(|since_ms| now_ms - since_ms >= SLOW_FOR_MS)
        };
        let slow = findings.into_iter().filter(|(_, f)| f.percent >= SLOW);
        let slowest = slow.filter(|(s, _)| long(s)).max_by_key(|(_, f)| f.percent);
        let Some((store, SlownessFinding { why, .. })) = slowest else {
            return;
        };
        let before = self.back.remove(&store);
        let relapse = before.filter(|(_, since_ms)| now_ms - since_ms < RELAPSE_MS);
        let twice_ms = relapse.map_or(0, |(well_for_ms, _)| (2 * well_for_ms).min(WELL_MAX_MS));
        self.slow = Some(SlowStore {
            store,
            said: Slowness {
                why,
                well_for_ms: twice_ms.max(well_after_ms),
            },
            well_since_ms: None,
        });
    }
}

/// How slow `store` is, by the metric that is worst (slow-is-relative). A metric that fewer than `others_min` other
/// stores have is left out.
fn compare(store: StoreId, paces: &StoreLatencies<'_>, others_min: usize) -> SlownessFinding {
    let by_kind = KINDS.iter().map(|kind| {
        let own = (kind.metric)(paces[&store]);
        let others = paces.iter().filter(|(s, _)| **s != store);
        let mut others: Vec<u64> = others.map(|(_, pace)| (kind.metric)(pace)).collect();
        others.retain(|us| *us > 0);
        others.sort_unstable();
        if others.len() < others_min {
            return (0, String::new());
        }
        // Of two, the slower one: two slow stores of three are no exception.
        let typical = others.get(others.len() / 2).copied().unwrap_or(0);
        let why = format!("{} {}, elsewhere {}", kind.what, ms(own), ms(typical));
        (own * 100 / kind.floor_us.max(TIMES * typical), why)
    });
    let (percent, why) = by_kind.max_by_key(|it| it.0).expect("several kinds");
    SlownessFinding { percent, why }
}

fn ms(us: u64) -> String {
    match us {
        0..1_000 => "less than 1 ms".into(),
        _ => format!("{} ms", us / 1_000),
    }
}

#[cfg(test)]
mod tests;
