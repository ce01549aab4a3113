//! Keeps the `RENAME` of a large value from counting twice for `maxmemory`.
//!
//! Such a rename copies the value's elements, and garbage collection removes the old ones later. Meanwhile the copy is left out of the count.
//!
//! Invariant: the count never falls below its value before the first of these renames. So renames don't make room in a full database.

use bytes::Bytes;
use std::collections::BTreeMap;

/// Smaller values are not worth it.
const BYTES_MIN: u64 = 64 << 10;

/// A copy is left out for at most this time, and one more millisecond for each so many bytes.
const TIME_MS: u64 = 5_000;
const BYTES_PER_MS: u64 = 4_000;

/// The renames in one range whose old values may still be there, by database.
#[derive(Default)]
pub(super) struct RecentRenames(BTreeMap<u8, DatabaseRenames>);

struct DatabaseRenames {
    /// By the new record key. A command may be evaluated several times.
    copied_bytes: BTreeMap<Bytes, u64>,
    bytes_before: u64,
    began_ms: u64,
    /// Garbage has been seen since the last rename.
    has_had_garbage: bool,
}

impl DatabaseRenames {
    fn bytes(&self) -> u64 {
        self.copied_bytes.values().sum()
    }
}

impl RecentRenames {
    /// Notes that a rename is about to write `copied_bytes` at `key`, in a database that has `bytes` in this range.
    pub fn note(&mut self, (db, bytes): (u8, u64), key: &[u8], copied_bytes: u64, now_ms: u64) {
        if copied_bytes >= BYTES_MIN {
            let renames = self.0.entry(db).or_insert_with(|| DatabaseRenames {
                copied_bytes: BTreeMap::new(),
                bytes_before: bytes,
                began_ms: now_ms,
                has_had_garbage: false,
            });
            renames.has_had_garbage = false;
            let key = Bytes::copy_from_slice(key);
            renames.copied_bytes.insert(key, copied_bytes);
        }
    }

    /// The part of a database's `bytes` that counts.
    pub fn without_copies(&self, db: u8, bytes: u64) -> u64 {
        let counted = |it: &DatabaseRenames| {
            let least = bytes.min(it.bytes_before);
            bytes.saturating_sub(it.bytes()).max(least)
        };
        self.0.get(&db).map_or(bytes, counted)
    }

    /// Forgets the renames of databases whose garbage has come and gone, or takes too long.
    pub fn expire(&mut self, now_ms: u64, has_garbage: impl Fn(u8) -> bool) {
        self.0.retain(|db, it| {
            let largest = it.copied_bytes.values().max().unwrap_or(&0);
            let has_garbage = has_garbage(*db);
            it.has_had_garbage |= has_garbage;
            (has_garbage || !it.has_had_garbage)
                && now_ms < it.began_ms + TIME_MS + largest / BYTES_PER_MS
        });
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
