//! The `keyspace` section of `INFO`: how many keys each database holds.
//!
//! Each range answers from its store's statistics, as for `DBSIZE`, and scans the slots that these lack. Connecting
//! clients and dashboards request `INFO` often, so it visits a limited number of records. If these do not cover all
//! slots, a database's total is estimated from the slots that were counted: keys are ordered by slot, and hashing spreads them
//! evenly over the slots. The line `keyspace_sampled_slots` then has the least such number of slots. A slot with
//! very many keys, as under one `{tag}`, is not scanned: its range answers with the store's estimate.

use crate::session::commands::info;
use bytes::Bytes;
use rangekv_model_redis::acl::AllowedDatabases;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::layout::keys::{self, DatabaseLayout};
use std::collections::BTreeMap;

/// Records that are visited before estimates begin, which takes some tens of milliseconds.
const RECORDS_MAX: u64 = 100_000;
/// Pages that are requested before estimates begin. Each range takes at least one.
const PAGES_MAX: u32 = 1_000;
/// How long a range may take to answer, in milliseconds, before `INFO` leaves the metrics out.
const TIME_BUDGET_MS: u64 = 500;

/// The counts so far.
#[derive(Debug)]
pub(crate) struct KeyspaceCounts {
    /// The sections before this one, and its heading.
    before: String,
    /// The section was requested by name. Then the client waits for it, and gets an error if it
    /// fails.
    insists: bool,
    /// The databases that the reply shows.
    pub visible: AllowedDatabases,
    /// For each database: keys, keys with an expiry, the sum of their remaining times, and hashes with fields that
    /// expire.
    databases: BTreeMap<u8, [u64; 4]>,
    /// For each database that was counted in part: the number of its slots that were.
    sampled_slots: BTreeMap<u8, u16>,
    records: u64,
    pages: u32,
}

impl KeyspaceCounts {
    /// For an `INFO` whose other text is `before`. If it `insists`, it fails without these metrics.
    pub fn new(insists: bool, before: String) -> Self {
        KeyspaceCounts {
            before,
            insists,
            visible: AllowedDatabases::ALL,
            databases: BTreeMap::new(),
            sampled_slots: BTreeMap::new(),
            records: 0,
            pages: 0,
        }
    }

    /// How long a page may take, in milliseconds; `None` = as long as a command.
    pub fn time_budget_ms(&self) -> Option<u64> {
        (!self.insists).then_some(TIME_BUDGET_MS)
    }

    /// The reply if a range does not answer; `None` = an error.
    pub fn without(&self, protocol: RespVersion) -> Option<Bytes> {
        (!self.insists).then(|| info::reply(&self.before, protocol))
    }

    /// Takes in a page's numbers. Returns `None` if they do not have the requested shape.
    pub fn add(&mut self, numbers: &[i64]) -> Option<()> {
        let (visited, databases) = numbers.split_first()?;
        self.pages += 1;
        self.records += u64::try_from(*visited).ok()?;
        for of_one in databases.chunks(5) {
            let (db, counts) = of_one.get(..5)?.split_first()?;
            let sums = self.databases.entry(u8::try_from(*db).ok()?).or_default();
            for (sum, count) in sums.iter_mut().zip(counts) {
                *sum = sum.saturating_add(u64::try_from(*count).ok()?);
            }
        }
        Some(())
    }

    /// Whether enough was visited.
    pub fn is_enough(&self) -> bool {
        self.records >= RECORDS_MAX || self.pages >= PAGES_MAX
    }

    /// Where to go on after a page from `start` to `next`, once [enough](Self::is_enough) was visited. If the page lay within
    /// one database, the rest of that is left to an estimate. So each later database still gets a page.
    pub fn skip_rest(&mut self, layout: DatabaseLayout, start: &Bytes, next: Bytes) -> Bytes {
        let mut behind = None;
        for db in layout.databases() {
            let span = db.span();
            if span.contains(start) && span.contains(&next) {
                self.sampled_slots
                    .insert(db.number, db.slot_at(&next).max(1));
                behind = Some(span.end);
            }
        }
        behind.unwrap_or(next)
    }

    /// The reply. It is exact for the databases of which nothing was [skipped](Self::skip_rest).
    pub fn reply(&self, protocol: RespVersion) -> Bytes {
        let mut lines = self.before.clone();
        for (db, [keys, expiring, left_ms, hashes]) in &self.databases {
            if !self.visible.contains(*db) {
                continue;
            }
            let slots = self.sampled_slots.get(db).copied().unwrap_or(keys::SLOTS);
            let scaled = |count: u64| {
                let all = u128::from(count) * u128::from(keys::SLOTS) / u128::from(slots);
                u64::try_from(all).unwrap_or(u64::MAX)
            };
            lines.push_str(&format!(
                "db{db}:keys={},expires={},avg_ttl={},subexpiry={}\r\n",
                scaled(*keys),
                scaled(*expiring),
                left_ms.checked_div(*expiring).unwrap_or(0),
                scaled(*hashes),
            ));
        }
        if let Some(slots) = self.sampled_slots.values().min() {
            lines.push_str(&format!("keyspace_sampled_slots:{slots}\r\n"));
        }
        info::reply(&lines, protocol)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(line: &str) -> Vec<Bytes> {
        let words = line.split(' ');
        words
            .map(|w| Bytes::copy_from_slice(w.as_bytes()))
            .collect()
    }

    fn shown(reply: &Bytes) -> String {
        let text = String::from_utf8_lossy(reply).into_owned();
        text.split_once("\r\n").expect("a length").1.to_owned()
    }

    #[test]
    fn the_section_is_the_last_of_the_usual_ones() {
        for line in [
            "INFO",
            "info DEFAULT",
            "INFO server Keyspace",
            "INFO all",
            "INFO everything",
        ] {
            assert!(info::shows(&args(line), info::KEYSPACE), "{line}");
        }
        for line in ["INFO server", "INFO keyspac", "INFO stats commandstats"] {
            assert!(!info::shows(&args(line), info::KEYSPACE), "{line}");
        }
    }

    #[test]
    fn databases_are_summed_and_shown() {
        let mut metrics = KeyspaceCounts::new(false, "# Keyspace\r\n".into());
        assert_eq!(
            metrics.add(&[5, 0, 3, 1, 1_000, 1, 7, 2, 0, 0, 0]),
            Some(())
        );
        assert_eq!(metrics.add(&[1, 0, 1, 1, 3_001, 1]), Some(()));
        assert!(!metrics.is_enough());
        let expected = "# Keyspace\r\ndb0:keys=4,expires=2,avg_ttl=2000,subexpiry=2\r\n\
                        db7:keys=2,expires=0,avg_ttl=0,subexpiry=0\r\n\r\n";
        assert_eq!(shown(&metrics.reply(RespVersion::Resp2)), expected);
    }

    #[test]
    fn what_was_not_counted_is_estimated_and_said_to_be() {
        let mut metrics = KeyspaceCounts::new(false, String::new());
        metrics
            .add(&[RECORDS_MAX as i64, 0, 90_000, 10_000, 1_000_000, 5])
            .expect("numbers");
        assert!(metrics.is_enough());
        let (layout, start) = (DatabaseLayout::DEFAULT, keys::slot_start(0));
        let next = metrics.skip_rest(layout, &start, keys::slot_start(keys::SLOTS / 4));
        assert_eq!(next, layout.first().span().end);
        assert_eq!(
            shown(&metrics.reply(RespVersion::Resp2)),
            "db0:keys=360000,expires=40000,avg_ttl=100,subexpiry=20\r\nkeyspace_sampled_slots:4096\r\n\r\n"
        );
        // All of it in the first slot.
        metrics.skip_rest(layout, &start, start.clone());
        let all = shown(&metrics.reply(RespVersion::Resp2));
        assert!(all.ends_with("keyspace_sampled_slots:1\r\n\r\n"), "{all}");
    }

    #[test]
    fn each_database_has_its_own_estimate() {
        let (one, two) = (keys::Database::new(1), keys::Database::new(2));
        let mut metrics = KeyspaceCounts::new(false, String::new());
        metrics
            .add(&[8, 1, 3, 0, 0, 0, 2, 5, 0, 0, 0])
            .expect("numbers");
        let next = metrics.skip_rest(one.layout, &one.slot_start(0), two.slot_start(1));
        assert_eq!(next, two.slot_start(1));
        let next = metrics.skip_rest(one.layout, &next, two.slot_start(8192));
        assert_eq!(next, two.span().end);
        let expected = "db1:keys=3,expires=0,avg_ttl=0,subexpiry=0\r\ndb2:keys=10,expires=0,avg_ttl=0,subexpiry=0\r\n\
                        keyspace_sampled_slots:8192\r\n\r\n";
        assert_eq!(shown(&metrics.reply(RespVersion::Resp2)), expected);
    }

    #[test]
    fn pages_of_another_shape_are_refused() {
        for numbers in [
            &[][..],
            &[-1],
            &[1, 0, 2, 3, 4],
            &[1, 300, 1, 1, 1, 1],
            &[1, 0, -1, 0, 0, 0],
        ] {
            let mut metrics = KeyspaceCounts::new(false, String::new());
            assert_eq!(metrics.add(numbers), None, "{numbers:?}");
        }
    }

    #[test]
    fn only_an_info_that_insists_is_told_an_error() {
        let insists = KeyspaceCounts::new(true, "x".into());
        assert_eq!(
            (
                insists.time_budget_ms(),
                insists.without(RespVersion::Resp2)
            ),
            (None, None)
        );
        let usual = KeyspaceCounts::new(false, "x".into());
        assert_eq!(usual.time_budget_ms(), Some(TIME_BUDGET_MS));
        let without = usual.without(RespVersion::Resp2).expect("the rest");
        assert_eq!(&without[..], b"$1\r\nx\r\n");
    }
}
