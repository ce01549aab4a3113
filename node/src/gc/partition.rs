//! Divides a store's keys into *partitions*, whose garbage is collected independently.
//!
//! A partition lies in one database, and in one range that the store leads, or between such ranges. It has at most an eighth of the
//! database's slots, so that even one range has several commands under way.

use crate::Node;
use bytes::Bytes;
use rangekv_model_redis::layout::keys::{self, ClosedDatabases, Database, DatabaseLayout, SLOTS};
use rangekv_proto::RangeDescriptor;

const PARTITION_SLOTS: u16 = SLOTS / 8;

/// The keys `[start, end)`.
pub(super) struct GcPartition {
    pub db: Database,
    pub start: Bytes,
    pub end: Bytes,
    /// Their range and its term. `None` = nothing may be removed, and only the store's indexes are tidied.
    pub led: Option<(RangeDescriptor, u64)>,
}

/// The records that garbage collection may remove at one moment.
pub(super) struct GcScope {
    /// The ranges that this store leads, in key order, with their terms.
    led: Vec<(RangeDescriptor, u64)>,
    /// The databases that are left out (closed-while-loading).
    closed: ClosedDatabases,
}

impl GcScope {
    pub fn of(node: &Node) -> GcScope {
        let closed = node.backups.closed.redis();
        let mut led = node.led_data();
        led.sort_unstable_by(|a, b| a.0.start.cmp(&b.0.start));
        GcScope { led, closed }
    }

    /// The parts of a database that this store leads.
    pub fn led_spans(&self, db: Database) -> impl Iterator<Item = (Bytes, Bytes)> {
        let own = db.span();
        let clipped = self.led.iter().map(move |(range, _)| {
            let (start, end) = rangekv_store::meta::spans(range).data;
            (start.max(own.start.clone()), end.min(own.end.clone()))
        });
        clipped.filter(|(start, end)| start < end)
    }

    /// The partitions with work. `first` finds the first key with work from a given one on.
    pub fn partitions(&self, first: impl Fn(&Bytes) -> Option<Bytes>) -> Vec<GcPartition> {
        let from = |start: &Bytes| self.partition_of(&first(start)?);
        std::iter::successors(from(&keys::all_databases().start), |it| from(&it.end)).collect()
    }

    /// Whether `partition` still has the same leader and term.
    pub fn has(&self, partition: &GcPartition) -> bool {
        self.partition_of(&partition.start)
            .is_some_and(|it| it.led == partition.led)
    }

    /// The partition of `key`; `None` behind all databases.
    fn partition_of(&self, key: &Bytes) -> Option<GcPartition> {
        let db = DatabaseLayout::WIDEST
            .databases()
            .find(|db| *key < db.span().end)?;
        let slot = db.slot_at(key) / PARTITION_SLOTS * PARTITION_SLOTS;
        let (mut start, mut end) = (
            db.slot_start(slot).min(key.clone()),
            db.slot_start(slot + PARTITION_SLOTS),
        );
        let next = self
            .led
            .partition_point(|(it, _)| !it.end.is_empty() && it.end <= key);
        let near = &self.led[next.saturating_sub(1)..self.led.len().min(next + 1)];
        for bound in near.iter().flat_map(|(it, _)| [&it.start, &it.end]) {
            if bound <= key {
                start = start.max(bound.clone());
            } else {
                end = end.min(bound.clone());
            }
        }
        let led = self
            .led
            .get(next)
            .filter(|it| it.0.start <= key && !self.closed.contains(db));
        Some(GcPartition {
            db,
            start,
            end,
            led: led.cloned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_whole_and_end_at_the_bounds_of_led_ranges() {
        let at = |slot| Database::ZERO.slot_start(slot);
        let range = |start, end| {
            (
                RangeDescriptor {
                    start,
                    end,
                    ..RangeDescriptor::default()
                },
                1,
            )
        };
        let scope = GcScope {
            led: vec![range(at(100), at(200)), range(at(3_000), Bytes::new())],
            closed: ClosedDatabases::default(),
        };
        let due = [50, 150, 160, 250, 2_500, 3_500, 5_000].map(at);
        let found = scope.partitions(|start| due.iter().find(|it| *it >= start).cloned());
        let expected = [
            (0, 100, false),
            (100, 200, true),
            (200, 2_048, false),
            (2_048, 3_000, false),
            (3_000, 4_096, true),
            (4_096, 6_144, true),
        ];
        assert_eq!(
            Vec::from_iter(
                found
                    .into_iter()
                    .map(|it| (it.start, it.end, it.led.is_some()))
            ),
            expected.map(|(start, end, is_led)| (at(start), at(end), is_led))
        );
    }
}
