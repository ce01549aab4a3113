//! What this store has lately done: the [columns](history) of its load, and the keys that were used most in the last minute.
//!
//! It all comes from the [notes](rangekv_store::measure::activity) of the leaders, and lies in memory. [`largest`] finds the largest keys.

pub mod history;
pub mod largest;

use crate::Node;
use bytes::Bytes;
use history::{add_heat, band_of, Answered, Column, Heat, History, RangeEvent, COLUMN_MS};
use parking_lot::Mutex;
use rangekv_proto::{RangeDescriptor, RangeId, ReplicaRole};
use rangekv_store::measure::activity::{Change, Note};
use rangekv_store::measure::load::SAMPLED;
use std::collections::{BTreeMap, VecDeque};

/// Keys are remembered for so many columns, beside the present one.
const KEY_COLUMNS: usize = 6;

/// So many keys are remembered for each column. A hot key is among the first to be sampled.
const KEYS_MAX: usize = 4_096;

/// Other nodes can fetch so many of this store's columns.
const OWN_COLUMNS: usize = 60;

/// See the module's documentation.
#[derive(Default)]
pub struct Activity {
    recent: Mutex<Recent>,
    /// Of the whole cluster.
    pub history: Mutex<History>,
    largest: largest::Largest,
}

#[derive(Default)]
struct Recent {
    present: Column,
    /// The doors' counters when it began.
    answered: Answered,
    /// Oldest first.
    columns: VecDeque<Column>,
    /// By unit, for each column; the present one first.
    keys: VecDeque<BTreeMap<Bytes, Heat>>,
    /// This store's replicas at the last look.
    ranges: BTreeMap<RangeId, RangeDescriptor>,
}

impl Recent {
    fn add(&mut self, unit: Bytes, heat: Heat) {
        let Some(band) = band_of(&unit) else { return };
        self.present.add_heat(band, heat);
        let present = self.keys.front_mut();
        if let Some(keys) = present.filter(|it| it.len() < KEYS_MAX || it.contains_key(&unit)) {
            // One of many keys in a request stands for its neighbours, too. Only a second sample shows that it is used so often itself.
            let neighbours = if keys.contains_key(&unit) {
                1
            } else {
                ((heat[0] + heat[1]) / SAMPLED).max(1)
            };
            let own = heat.map(|it| it / neighbours);
            add_heat(keys.entry(unit).or_default(), own);
        }
    }
}

/// What has happened to a range between two of its descriptors.
fn events_between(
    before: &RangeDescriptor,
    now: &RangeDescriptor,
) -> impl Iterator<Item = RangeEvent> {
    let has_shrunk = !now.end.is_empty() && (before.end.is_empty() || now.end < before.end);
    let reshaped = (now.end != before.end).then_some(if has_shrunk {
        RangeEvent::Split
    } else {
        RangeEvent::Merge
    });
    let voters = |it: &RangeDescriptor| {
        let all = it.replicas.iter();
        let voters = all.filter(|it| it.role != ReplicaRole::Learner);
        Vec::from_iter(voters.map(|it| it.id))
    };
    reshaped
        .into_iter()
        .chain((voters(before) != voters(now)).then_some(RangeEvent::Move))
}

impl Activity {
    /// Takes in what has happened since the last call, which should be a second ago. `now_ms` is the cluster's time. Returns whether a
    /// column has ended.
    pub fn record(&self, node: &Node, now_ms: u64, answered: impl FnOnce() -> Answered) -> bool {
        let (notes, routes) = (node.shared.metrics.activity.take(), node.shared.routes());
        let mut recent = self.recent.lock();
        let start_ms = now_ms / COLUMN_MS * COLUMN_MS;
        if recent.keys.is_empty() {
            recent.present.start_ms = start_ms;
            recent.keys.push_front(BTreeMap::new());
        }
        let ranges = routes.into_iter().map(|it| (it.range.id, it.range));
        let before = std::mem::replace(&mut recent.ranges, ranges.collect());
        for note in notes {
            match note {
                Note::Access {
                    unit,
                    writes,
                    weight,
                    bytes,
                } => recent.add(
                    unit,
                    [!writes as u64, writes as u64, bytes, 0].map(|it| it * weight),
                ),
                Note::Wait(unit, ns) => recent.add(unit, [0, 0, 0, ns / 1_000]),
                Note::Led(range, Change::Election) => {
                    recent.present.add_event(RangeEvent::Election, range.0)
                }
                // A new range gets its first leader in the same way.
                Note::Led(range, Change::Transfer) if before.contains_key(&range) => {
                    recent.present.add_event(RangeEvent::Transfer, range.0)
                }
                Note::Led(..) => {}
            }
        }
        for (range, _) in node.led_data() {
            let all = before
                .get(&range.id)
                .zip(recent.ranges.get(&range.id))
                .map(|(before, now)| Vec::from_iter(events_between(before, now)));
            all.into_iter()
                .flatten()
                .for_each(|what| recent.present.add_event(what, range.id.0));
        }
        if start_ms <= recent.present.start_ms {
            return false;
        }
        let mut ended = std::mem::take(&mut recent.present);
        recent.present.start_ms = start_ms;
        let answered = answered();
        ended.length_ms = COLUMN_MS;
        ended.answered = answered.since(&recent.answered);
        recent.answered = answered;
        recent.columns.push_back(ended);
        if recent.columns.len() > OWN_COLUMNS {
            recent.columns.pop_front();
        }
        recent.keys.push_front(BTreeMap::new());
        recent.keys.truncate(KEY_COLUMNS + 1);
        true
    }

    /// This store's columns that began after `after_ms`, oldest first.
    pub fn columns(&self, after_ms: u64) -> Vec<Column> {
        let recent = self.recent.lock();
        let later = recent.columns.iter().filter(|it| it.start_ms > after_ms);
        later.cloned().collect()
    }

    /// The units that were sampled or waited for in the last minute.
    pub fn keys(&self) -> BTreeMap<Bytes, Heat> {
        let mut all = BTreeMap::<_, Heat>::new();
        for (unit, heat) in self.recent.lock().keys.iter().flatten() {
            add_heat(all.entry(unit.clone()).or_default(), *heat);
        }
        all
    }

    /// About how many requests have used `unit` in the last minute. One sample alone says nothing.
    pub fn accesses(&self, unit: &[u8]) -> u64 {
        let recent = self.recent.lock();
        let samples = recent.keys.iter().filter_map(|it| it.get(unit));
        let accesses = samples.map(|[reads, writes, ..]| reads + writes).sum();
        Some(accesses).filter(|it| *it > SAMPLED).unwrap_or(0)
    }
}
