//! A leader's record of writes, for optimistic locks (`WATCH`): which evaluation last wrote
//! each watched lock key.
//!
//! None of this is replicated. A [`WatchTable`] lives as long as its replica leads in one term. A stamp
//! names its range, bounds version and term, and all other stamps are refused. That is enough: a
//! term has one leader, which has evaluated all writes of the term, and each split or merge raises
//! the bounds version, so no lock key can have been written elsewhere meanwhile.
//!
//! Lock keys are remembered by a hash. Two lock keys of the same hash count as one, which can only cause false
//! conflicts. Forgetting a lock key has the same effect, since a lock key that is not found counts as written.

use crate::bugs::{self, Bug};
use bytes::Bytes;
use rangekv_model::eval::WatchTracker;
use rangekv_model::tenants::{Tenant, TenantSet, tenant_of};
use rangekv_proto::RangeId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most lock keys that are remembered, about 3 MiB. Beyond that, the tenant with the most loses the older half of its own.
const LOCK_KEYS: usize = 1 << 16;

/// A leader's record of the last write to each watched key.
#[derive(Clone, Debug, Default)]
pub struct WatchTable {
    /// Number of the current or last evaluation.
    evaluation: u64,
    /// A time in milliseconds, and the number of the first evaluation that had it.
    first_at: (u64, u64),
    /// By their hashes. Slow evaluations share them.
    watched: Arc<BTreeMap<u64, WatchedKey>>,
}

#[derive(Clone, Copy, Debug)]
struct WatchedKey {
    tenant: Tenant,
    /// The number of the evaluation that last wrote it, or began to watch it.
    written: u64,
    /// The number of the evaluation that last watched it.
    watched: u64,
}

impl WatchTable {
    /// An evaluation begins.
    pub fn begin(&mut self) {
        self.evaluation += 1;
    }

    /// How many evaluations before the current one had its time, in milliseconds.
    pub fn earlier_at(&mut self, time_ms: u64) -> u64 {
        if self.first_at.0 != time_ms {
            self.first_at = (time_ms, self.evaluation);
        }
        self.evaluation - self.first_at.1
    }

    /// A view of this memory for an evaluation, which makes and checks stamps.
    pub fn over(&self, range: RangeId, version: u64, term: u64) -> RangeWatches<'_> {
        RangeWatches {
            memory: self,
            of: (range, version, term),
        }
    }

    /// Whether no lock key is remembered. Then [`end`](Self::end) need not know the written lock keys.
    pub fn is_empty(&self) -> bool {
        self.watched.is_empty()
    }

    /// The evaluation may have written any lock key of these tenants: all of those count as written.
    pub fn forget(&mut self, tenants: &TenantSet) {
        Arc::make_mut(&mut self.watched).retain(|_, it| !tenants.contains(it.tenant));
    }

    /// Notes the hashes of the lock keys that the evaluation wrote, and the lock keys that it began to watch.
    pub fn end(&mut self, written: impl Iterator<Item = u64>, watched: Vec<Bytes>) {
        let now = self.evaluation;
        if !self.is_empty() {
            for lock_key in written {
                if self.watched.contains_key(&lock_key) {
                    let entry = Arc::make_mut(&mut self.watched).entry(lock_key);
                    entry.and_modify(|it| it.written = now);
                }
            }
        }
        for lock_key in watched {
            let (tenant, hash) = (tenant_of(&lock_key), hash(&lock_key));
            let known = self.watched.get(&hash).filter(|it| it.tenant == tenant);
            let entry = WatchedKey {
                tenant,
                written: known.map_or(now, |it| it.written),
                watched: now,
            };
            Arc::make_mut(&mut self.watched).insert(hash, entry);
            if self.watched.len() > LOCK_KEYS {
                self.shrink();
            }
        }
    }

    fn shrink(&mut self) {
        let mut by_tenant = BTreeMap::<Tenant, Vec<(u64, u64)>>::new();
        for (hash, it) in &*self.watched {
            let own = by_tenant.entry(it.tenant).or_default();
            own.push((it.watched, *hash));
        }
        let largest = by_tenant.into_values().max_by_key(Vec::len);
        let (mut largest, all) = (
            largest.unwrap_or_default(),
            Arc::make_mut(&mut self.watched),
        );
        let half = largest.len() / 2;
        let (older, ..) = largest.select_nth_unstable(half);
        older.iter().for_each(|(_, hash)| _ = all.remove(hash));
    }

    fn last(&self, lock_key: u64) -> Option<u64> {
        self.watched.get(&lock_key).map(|it| it.written)
    }
}

/// A memory, with its range, bounds version and term.
pub struct RangeWatches<'a> {
    memory: &'a WatchTable,
    of: (RangeId, u64, u64),
}

impl RangeWatches<'_> {
    fn stamp_of(&self, evaluation: u64) -> [u8; 32] {
        let (range, version, term) = self.of;
        let mut stamp = [0; 32];
        let numbers = [range.0, version, term, evaluation];
        for (part, number) in stamp.as_chunks_mut().0.iter_mut().zip(numbers) {
            *part = number.to_be_bytes();
        }
        stamp
    }
}

impl WatchTracker for RangeWatches<'_> {
    fn stamp(&self) -> Bytes {
        Bytes::copy_from_slice(&self.stamp_of(self.memory.evaluation))
    }

    fn unchanged(&self, lock_key: &[u8], stamp: &[u8]) -> bool {
        if bugs::active(Bug::WatchNotCompared) {
            return true;
        }
        let Some((of, number)) = stamp.split_last_chunk::<8>() else {
            return false;
        };
        let same = of == &self.stamp_of(0)[..24];
        let last = self.memory.last(hash(lock_key));
        same && last.is_some_and(|last| last <= u64::from_be_bytes(*number))
    }
}

/// The hash of a lock key: FNV-1a (Fowler, Noll, Vo).
pub(crate) fn hash(lock_key: &[u8]) -> u64 {
    lock_key.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_model::database::Database;

    struct Leader {
        memory: WatchTable,
        version: u64,
        term: u64,
    }

    impl Leader {
        fn evaluate(&mut self, written: &[&str], watched: &[&str]) -> Bytes {
            self.memory.begin();
            let stamp = self.remembered().stamp();
            let bytes = |text: &&str| Bytes::copy_from_slice(text.as_bytes());
            // The lock key of a key is its first byte.
            let lock_keys = written.iter().map(|key| hash(&key.as_bytes()[..1]));
            self.memory
                .end(lock_keys, watched.iter().map(bytes).collect());
            stamp
        }

        fn remembered(&self) -> RangeWatches<'_> {
            self.memory.over(RangeId(7), self.version, self.term)
        }

        fn unchanged(&self, lock_key: &str, stamp: &[u8]) -> bool {
            self.remembered().unchanged(lock_key.as_bytes(), stamp)
        }
    }

    fn leader() -> Leader {
        Leader {
            memory: WatchTable::default(),
            version: 3,
            term: 6,
        }
    }

    #[test]
    fn a_lock_key_is_unchanged_until_something_of_it_is_written() {
        let mut leader = leader();
        leader.evaluate(&["a", "b"], &[]);
        // A write of the watching evaluation itself comes before the stamp.
        let first = leader.evaluate(&["a"], &["a", "b"]);
        leader.evaluate(&["c", "b/element"], &[]);
        assert!(leader.unchanged("a", &first) && !leader.unchanged("b", &first));
        assert!(!leader.unchanged("c", &first), "not watched");
        let second = leader.evaluate(&[], &["b"]);
        assert!(leader.unchanged("b", &second) && !leader.unchanged("b", &first));
        assert!(leader.unchanged("a", &second));
    }

    #[test]
    fn stamps_of_other_terms_and_bounds_are_refused() {
        let mut leader = leader();
        let stamp = leader.evaluate(&[], &["a"]);
        assert!(leader.unchanged("a", &stamp));
        assert!(!leader.unchanged("a", &stamp[1..]) && !leader.unchanged("a", b""));
        leader.version += 1;
        assert!(!leader.unchanged("a", &stamp));
        leader.version -= 1;
        leader.term += 1;
        assert!(!leader.unchanged("a", &stamp));
    }

    #[test]
    fn a_tenant_makes_the_leader_forget_only_its_own_keys() {
        let key = |db, name: usize| format!("{}{name}", ["a", " A\0\0"][db]);
        let (mut leader, other) = (leader(), key(0, 0));
        assert_eq!(tenant_of(key(1, 0).as_bytes()), Some(4));
        let first = leader.evaluate(&[], &[&other, &key(1, 0), &key(1, 1)]);
        for name in 2..LOCK_KEYS {
            leader.evaluate(&[], &[&key(1, name), &key(1, 1)]);
        }
        assert!(leader.memory.watched.len() < LOCK_KEYS);
        assert!(!leader.unchanged(&key(1, 0), &first), "the oldest one");
        assert!(leader.unchanged(&key(1, 1), &first), "watched again");
        leader.evaluate(&[], &[&key(1, 0)]);
        assert!(!leader.unchanged(&key(1, 0), &first), "watched anew");

        let (mut flushed, span) = (TenantSet::default(), Database::new(4).span());
        flushed.add_span(&(span.start, span.end));
        leader.memory.forget(&flushed);
        assert!(!leader.unchanged(&key(1, 1), &first) && leader.unchanged(&other, &first));
    }
}
