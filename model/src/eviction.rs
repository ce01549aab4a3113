//! The contract between a data model and its node's eviction (`docs/design/eviction.md`).

use crate::database::DatabaseSet;

/// A node's access statistics of keys. None of it is in the Raft log, so a read stays a read. Each `key` is a record key.
pub trait KeyAccessStatistics: Send + Sync {
    /// Notes an access. `seed` has random bits.
    fn touch(&self, key: &[u8], writes: bool, seed: u64);

    /// The time since the last access; 0 if that is not known.
    fn idle_ms(&self, key: &[u8]) -> u64;

    /// A logarithmic count of the accesses, from 0 to 255, as in Redis.
    fn frequency(&self, key: &[u8]) -> u64;

    /// The databases whose writes are refused for `maxmemory`.
    fn full_databases(&self) -> DatabaseSet;

    /// Notes that a rename is about to write so many bytes at this record key. As many will become garbage.
    fn note_rename(&self, key: &[u8], copied_bytes: u64);
}

impl std::fmt::Debug for dyn KeyAccessStatistics + '_ {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyAccessStatistics")
    }
}
