//! Keeps the `RENAME` of a large value from counting twice for `maxmemory`.
//!
//! Such a rename copies the value's elements, and garbage collection removes the old ones later. Meanwhile the copy is not counted.
//!
//! Invariant: only the largest copy is exempt, and the count never falls below its value before the first of these renames. So renames don't make room in a full database.

use std::collections::BTreeMap;

/// Smaller values are not worth it.
const BYTES_MIN: u64 = 64 << 10;

/// A copy is exempt for at most this time, and one more millisecond for each so many bytes.
const TIME_MS: u64 = 5_000;
const BYTES_PER_MS: u64 = 4_000;

/// The old value is taken to be gone if the database has had no garbage for one part in so many of that time. One moment says too
/// little: a half-applied copy looks like garbage that comes and goes, and a range deletion is counted late.
const QUIET_DIVISOR: u64 = 4;

/// The renames in one range whose old values may still be there, by database.
#[derive(Default)]
pub(super) struct RecentRenames(BTreeMap<u8, DatabaseRenames>);

struct DatabaseRenames {
    /// Of the largest value.
    copied_bytes: u64,
    bytes_before: u64,
    began_ms: u64,
    /// When garbage was last seen, if it was since the last rename.
    garbage_seen_ms: Option<u64>,
}

impl RecentRenames {
    /// Notes that a rename is about to write `copied_bytes` in a database that has `bytes` in this range.
    pub fn note(&mut self, (db, bytes): (u8, u64), copied_bytes: u64, now_ms: u64) {
        if copied_bytes >= BYTES_MIN {
            let renames = self.0.entry(db).or_insert_with(|| DatabaseRenames {
                copied_bytes,
                bytes_before: bytes,
                began_ms: now_ms,
                garbage_seen_ms: None,
            });
            renames.garbage_seen_ms = None;
            renames.copied_bytes = renames.copied_bytes.max(copied_bytes);
        }
    }

    /// The part of a database's `bytes` that counts.
    pub fn without_copies(&self, db: u8, bytes: u64) -> u64 {
        let counted = |it: &DatabaseRenames| {
            let least = bytes.min(it.bytes_before);
            bytes.saturating_sub(it.copied_bytes).max(least)
        };
        self.0.get(&db).map_or(bytes, counted)
    }

    /// Forgets the renames of databases whose garbage has come and gone, or takes too long.
    pub fn expire(&mut self, now_ms: u64, has_garbage: impl Fn(u8) -> bool) {
        self.0.retain(|db, it| {
            if has_garbage(*db) {
                it.garbage_seen_ms = Some(now_ms);
            }
            let time_ms = TIME_MS + it.copied_bytes / BYTES_PER_MS;
            let is_recent = |seen_ms| now_ms < seen_ms + time_ms / QUIET_DIVISOR;
            it.garbage_seen_ms.is_none_or(is_recent) && now_ms < it.began_ms + time_ms
        });
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_copy_is_exempt_until_the_old_value_is_gone_and_makes_no_room() {
        let mut renames = RecentRenames::default();
        for _ in 0..2 {
            renames.note((1, 10 * MIB), 8 * MIB, 0);
        }
        let counted = [9, 10, 18, 20].map(|it| renames.without_copies(1, it * MIB) / MIB);
        assert_eq!(counted, [9, 10, 10, 12]);
        assert_eq!(renames.without_copies(2, 18 * MIB), 18 * MIB);
        // The first garbage is the half-applied copy.
        for (step, has_garbage) in (0..).zip([false, true, false, true, false, false]) {
            assert!(!renames.is_empty());
            renames.expire(step * 1_000, |_| has_garbage);
        }
        assert!(renames.is_empty());
        renames.note((1, 0), MIB, 0);
        renames.expire(60_000, |_| true);
        assert!(renames.is_empty(), "garbage that stays must count");
    }
}
