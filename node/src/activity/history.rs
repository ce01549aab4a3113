//! The history of the cluster's load: a column for each ten seconds of the last hour, and for each five minutes of the last twelve.
//!
//! Each node makes columns of its own work, and adds those of all others to its history. So the history outlives any node.

use rangekv_model::database::Database;
use rangekv_model::hashed_spans::TABLE_TAG;
use rangekv_model::slots;
use rangekv_proto::backup::Deletion;
use rangekv_proto::hex::hex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::iter::zip;

/// The length of a new column, ms.
pub const COLUMN_MS: u64 = rangekv_router::last_minute::PERIOD_MS;

/// Columns that are older than an hour are joined to this length, and dropped after twelve hours.
const HOUR_MS: u64 = 3_600_000;
const COARSE_MS: u64 = 300_000;
pub(super) const KEPT_MS: u64 = 12 * HOUR_MS;

/// A column keeps so many of its busiest bands, and so many ranges for each kind of event. So a history fits into one message.
const BANDS_MAX: usize = 128;
const RANGES_MAX: usize = 32;

/// Reads, writes, bytes of requests and replies, and µs of waits for locks.
pub type LoadTotals = [u64; 4];

fn add_heat(sums: &mut LoadTotals, more: LoadTotals) {
    zip(sums, more).for_each(|(sum, more)| *sum += more);
}

/// The row of the heat map for a key, in hex: 256 slots of database 0, or a quarter of another database, a table or an index. Rows sort as their keys do.
pub fn band_of(key: &[u8]) -> Option<String> {
    match *key {
        [slots::TAG, high, ..] if u16::from(high) < slots::SLOTS >> 8 => Some(hex(&key[..2])),
        [slots::TAG, ..] => Database::of_key(key)
            .map(|(slot, db)| hex(&[slots::TAG, 0x40, db.number, (slot >> 6) as u8 & 0xC0])),
        [TABLE_TAG, a, b, c, d, hash, ..] => Some(hex(&[TABLE_TAG, a, b, c, d, hash & 0xC0])),
        _ => None,
    }
}

/// Counts and latencies of the answers to clients.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ResponseStats {
    pub requests: u64,
    pub errors: u64,
    /// The answers to commands that do not block, in each bucket of [`LATENCY_BOUNDS_US`](rangekv_router_redis::metrics::LATENCY_BOUNDS_US).
    pub latencies: Vec<u64>,
}

impl ResponseStats {
    pub fn add(&mut self, other: &ResponseStats) {
        self.requests += other.requests;
        self.errors += other.errors;
        self.latencies
            .resize(self.latencies.len().max(other.latencies.len()), 0);
        zip(&mut self.latencies, &other.latencies).for_each(|(sum, more)| *sum += more);
    }

    /// What was added since `earlier`.
    pub fn since(&self, earlier: &ResponseStats) -> ResponseStats {
        let before = earlier.latencies.iter().chain(std::iter::repeat(&0));
        let added = zip(&self.latencies, before).map(|(now, before)| now.saturating_sub(*before));
        ResponseStats {
            requests: self.requests - earlier.requests,
            errors: self.errors - earlier.errors,
            latencies: added.collect(),
        }
    }
}

/// What has happened to a range.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "kebab-case")]
pub enum RangeEvent {
    Election,
    /// Its leader has handed over.
    Transfer,
    Split,
    Merge,
    /// Its members have changed.
    Move,
    /// One of its replicas was found to differ, or to be damaged.
    Mismatch,
}

/// The sums of a period of time.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadInterval {
    /// Since the Unix epoch.
    pub start_ms: u64,
    pub length_ms: u64,
    pub answered: ResponseStats,
    /// By [`band_of`]. All but the waits follow from samples.
    pub heat: BTreeMap<String, LoadTotals>,
    /// The ids of ranges.
    pub events: BTreeMap<RangeEvent, BTreeSet<u64>>,
    /// On their way from a store into [`LoadHistory::deletions`].
    #[serde(default)]
    pub deletions: Vec<Deletion>,
}

impl LoadInterval {
    pub fn add_heat(&mut self, band: String, heat: LoadTotals) {
        add_heat(self.heat.entry(band).or_default(), heat);
    }

    pub fn add_event(&mut self, what: RangeEvent, range: u64) {
        let ranges = self.events.entry(what).or_default();
        if ranges.len() < RANGES_MAX {
            ranges.insert(range);
        }
    }

    fn add(&mut self, other: LoadInterval) {
        self.answered.add(&other.answered);
        for (band, heat) in other.heat {
            self.add_heat(band, heat);
        }
        for (what, ranges) in other.events {
            ranges
                .into_iter()
                .for_each(|range| self.add_event(what, range));
        }
        if self.heat.len() > BANDS_MAX {
            let mut bands = Vec::from_iter(std::mem::take(&mut self.heat));
            bands.sort_by_key(|(_, [reads, writes, ..])| std::cmp::Reverse(reads + writes));
            self.heat.extend(bands.into_iter().take(BANDS_MAX));
        }
    }
}

/// The cluster's load over the last twelve hours, as one column for each interval.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadHistory {
    /// By their starts.
    pub columns: BTreeMap<u64, LoadInterval>,
    /// The start of each store's last column that was added.
    pub added_ms: BTreeMap<u64, u64>,
    /// Of all stores, oldest first.
    #[serde(default)]
    pub deletions: Vec<Deletion>,
}

impl LoadHistory {
    /// Adds a column that `store` has made, unless it has that already.
    pub fn add(&mut self, store: u64, column: LoadInterval) {
        let (added_ms, now_ms) = (self.added_ms.entry(store).or_default(), column.start_ms);
        if now_ms <= *added_ms {
            return;
        }
        *added_ms = now_ms;
        self.deletions.retain(|it| it.ended_ms + KEPT_MS > now_ms);
        for deletion in &column.deletions {
            rangekv_backup::deletions::add(&mut self.deletions, deletion.clone());
        }
        self.join(column, COLUMN_MS);
        let recent = self
            .columns
            .split_off(&(now_ms.saturating_sub(HOUR_MS) / COARSE_MS * COARSE_MS));
        let old = std::mem::replace(&mut self.columns, recent).into_values();
        old.filter(|it| it.start_ms + KEPT_MS > now_ms)
            .for_each(|it| self.join(it, COARSE_MS));
    }

    fn join(&mut self, column: LoadInterval, length_ms: u64) {
        let start_ms = column.start_ms / length_ms * length_ms;
        let empty = || LoadInterval {
            start_ms,
            length_ms,
            ..LoadInterval::default()
        };
        let sum = self.columns.entry(start_ms).or_insert_with(empty);
        sum.add(column);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_column_counts_once_and_old_ones_are_joined_and_dropped() {
        let mut history = LoadHistory::default();
        for start_ms in (1..=13 * HOUR_MS / COLUMN_MS).map(|n| n * COLUMN_MS) {
            for store in [1, 2, 2] {
                let heat = [("2000".into(), [1, 0, 0, 0])].into();
                history.add(
                    store,
                    LoadInterval {
                        start_ms,
                        length_ms: COLUMN_MS,
                        heat,
                        ..LoadInterval::default()
                    },
                );
            }
        }
        let columns = Vec::from_iter(history.columns.values());
        assert!(
            columns
                .windows(2)
                .all(|two| two[0].start_ms + two[0].length_ms == two[1].start_ms)
        );
        assert!(
            columns
                .iter()
                .all(|it| it.heat["2000"][0] == 2 * it.length_ms / COLUMN_MS)
        );
        assert_eq!(
            (columns[0].start_ms, columns.len()),
            (HOUR_MS + COARSE_MS, 131 + 361)
        );
    }
}
