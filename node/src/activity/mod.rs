//! What this store has lately done: the [columns](history) of its load, and the keys that were used most in the last minute.
//!
//! It all comes from the [notes](rangekv_store::measure::activity) of the leaders, and lies in memory. [`largest_keys`] finds the largest keys.

pub mod deletions;
pub mod history;
pub mod key_load;
pub mod largest_keys;

use crate::Node;
use RangeEvent::{Election, Merge, Move, Split, Transfer};
use bytes::Bytes;
use history::{COLUMN_MS, LoadHistory, LoadInterval, RangeEvent, ResponseStats, band_of};
use key_load::KeyLoad;
use parking_lot::Mutex;
use rangekv_proto::{RangeDescriptor, RangeId, ReplicaRole};
use rangekv_router::last_minute::LastMinuteSums;
use rangekv_router_redis::session::RedisFrontend;
use rangekv_router_redis::tenant_load::TenantLoads;
use rangekv_store::measure::activity::{ActivityEvent, LeaderChangeKind};
use rangekv_store::metrics::Counter;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{OnceLock, Weak};

/// Other nodes can fetch so many of this store's columns.
const OWN_COLUMNS: usize = 60;

/// This store's recent load, and its most used and largest keys.
#[derive(Default)]
pub struct StoreActivity {
    recent: Mutex<ActivityWindow>,
    /// Of the whole cluster.
    pub history: Mutex<LoadHistory>,
    /// It knows its clients and their slow commands. Set when it opens; a placement node has none.
    pub redis_frontend: OnceLock<Weak<RedisFrontend>>,
    /// The requests of this node's DynamoDB frontend, by table.
    pub tables: TenantLoads,
    largest: largest_keys::LargestKeyScanner,
    deletions: Mutex<deletions::DeletionRecorder>,
    /// The elections that this store has won since its start. Transfers don't count.
    pub(crate) elections: Counter,
}

#[derive(Default)]
struct ActivityWindow {
    present: LoadInterval,
    /// The frontends' counters when it began.
    answered: ResponseStats,
    /// Oldest first.
    columns: VecDeque<LoadInterval>,
    /// By lock key. Its periods are the columns.
    keys: LastMinuteSums<Bytes, KeyLoad>,
    /// The hits and misses of each database since the start, at the ends of the last seven columns. The latest is first.
    lookups: VecDeque<BTreeMap<u8, [u64; 2]>>,
    /// This store's replicas at the last check.
    ranges: BTreeMap<RangeId, RangeDescriptor>,
}

impl ActivityWindow {
    fn add(&mut self, lock_key: Bytes, load: KeyLoad) {
        let Some(band) = band_of(&lock_key) else {
            return;
        };
        let heat = [load.reads, load.writes, load.bytes, load.waited_us];
        self.present.add_heat(band, heat);
        self.keys.add(lock_key, &load);
    }
}

/// What has happened to a range between two of its descriptors.
fn events_between(
    before: &RangeDescriptor,
    now: &RangeDescriptor,
) -> impl Iterator<Item = RangeEvent> {
    let has_shrunk = !now.end.is_empty() && (before.end.is_empty() || now.end < before.end);
    let reshaped = (now.end != before.end).then_some(if has_shrunk { Split } else { Merge });
    let voters = |it: &RangeDescriptor| {
        let all = it.replicas.iter();
        let voters = all.filter(|it| it.role != ReplicaRole::Learner);
        Vec::from_iter(voters.map(|it| it.id))
    };
    reshaped
        .into_iter()
        .chain((voters(before) != voters(now)).then_some(Move))
}

impl StoreActivity {
    /// Takes in what has happened since the last call, which should be a second ago. `now_ms` is the cluster's time. Returns whether a
    /// column has ended.
    pub fn record(
        &self,
        node: &Node,
        now_ms: u64,
        answered: impl FnOnce() -> ResponseStats,
    ) -> bool {
        let (notes, routes) = (node.shared.metrics.activity.take(), node.shared.routes());
        let mut recent = self.recent.lock();
        let start_ms = now_ms / COLUMN_MS * COLUMN_MS;
        if recent.present.start_ms == 0 {
            recent.present.start_ms = start_ms;
        }
        let ranges = routes.into_iter().map(|it| (it.range.id, it.range));
        let before = std::mem::replace(&mut recent.ranges, ranges.collect());
        for note in notes {
            match note {
                ActivityEvent::Access {
                    lock_key,
                    writes,
                    weight,
                    cost,
                } => recent.add(lock_key, KeyLoad::of_sample(writes, weight, cost)),
                ActivityEvent::Wait(lock_key, ns) => recent.add(lock_key, KeyLoad::of_wait(ns)),
                ActivityEvent::Led(range, LeaderChangeKind::Election) => {
                    self.elections.increment();
                    recent.present.add_event(Election, range.0)
                }
                // A new range gets its first leader in the same way.
                ActivityEvent::Led(range, LeaderChangeKind::Transfer)
                    if before.contains_key(&range) =>
                {
                    recent.present.add_event(Transfer, range.0)
                }
                ActivityEvent::Led(..) => {}
            }
        }
        for (range, _) in node.led_data() {
            let both = before.get(&range.id).zip(recent.ranges.get(&range.id));
            for what in Vec::from_iter(both.into_iter().flat_map(|(a, b)| events_between(a, b))) {
                recent.present.add_event(what, range.id.0);
            }
        }
        if start_ms <= recent.present.start_ms {
            return false;
        }
        let mut ended = std::mem::take(&mut recent.present);
        recent.present.start_ms = start_ms;
        let answered = answered();
        ended.length_ms = COLUMN_MS;
        ended.deletions = node.deletions(None);
        ended
            .deletions
            .retain(|it| it.ended_ms + COLUMN_MS >= ended.start_ms);
        ended.answered = answered.since(&recent.answered);
        recent.answered = answered;
        recent.columns.push_back(ended);
        if recent.columns.len() > OWN_COLUMNS {
            recent.columns.pop_front();
        }
        recent.keys.turn();
        recent.lookups.push_front(self.lookups(node, true));
        recent.lookups.truncate(7);
        self.tables.turn();
        if let Some(frontend) = self.redis_frontend.get().and_then(Weak::upgrade) {
            frontend.databases.turn();
        }
        true
    }

    /// The keys that this store's reads have found and missed in each database: in the last 60 to 70 seconds, or `since_start`.
    pub fn lookups(&self, node: &Node, since_start: bool) -> BTreeMap<u8, [u64; 2]> {
        let before = (!since_start).then(|| self.recent.lock().lookups.get(6).cloned());
        let before = before.flatten().unwrap_or_default();
        let of = |db| {
            let (now, before) = (
                node.shared.metrics.lookups.by_database.of(db),
                before.get(&db),
            );
            (db, [0, 1].map(|i| now[i] - before.map_or(0, |it| it[i])))
        };
        (0..=node.layout().last())
            .map(of)
            .filter(|it| it.1 != [0, 0])
            .collect()
    }

    /// Adds an event that no leader's notes tell of.
    pub fn note(&self, what: RangeEvent, range: RangeId) {
        self.recent.lock().present.add_event(what, range.0);
    }

    /// This store's columns that began after `after_ms`, oldest first.
    pub fn columns(&self, after_ms: u64) -> Vec<LoadInterval> {
        let recent = self.recent.lock();
        let later = recent.columns.iter().filter(|it| it.start_ms > after_ms);
        later.cloned().collect()
    }

    /// The lock keys that were sampled or waited for in the last minute.
    pub fn keys(&self) -> BTreeMap<Bytes, KeyLoad> {
        self.recent.lock().keys.sums()
    }

    /// About how many requests have used `lock_key` in the last minute. One sample alone says nothing.
    pub fn accesses(&self, lock_key: &[u8]) -> u64 {
        let load = self.recent.lock().keys.sum(lock_key);
        u64::from(load.samples > 1) * (load.reads + load.writes)
    }
}
