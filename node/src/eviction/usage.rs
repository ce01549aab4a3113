//! The bounds of the databases, and what all leaders have reported of them.

use super::histogram::RankHistogram;
use bytes::Bytes;
use rangekv_model_redis::eviction::EvictionPolicy;
use rangekv_model_redis::layout::keys::DatabaseSet;
use rangekv_proto::database_settings::DatabaseSettings;
use rangekv_proto::internal::{DatabaseUsage, RangeUsage};
use rangekv_proto::settings::{MEMORY_MAX, SettingValues};
use std::collections::{BTreeMap, BTreeSet};

/// After this time a report yields to any other, since `ctl recover` may have taken its range back.
const STALE_AFTER_MS: u64 = 3_000;

/// A range counts for so long without a report. The bounds then hold for the other ranges alone, which can't evict in its place.
const LOST_AFTER_MS: u64 = 15_000;

/// The settings that eviction heeds.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct EvictionLimits {
    /// No database is in two of them.
    pub pools: Vec<MaxmemoryPool>,
    /// The name of each database's policy.
    pub policies: Vec<String>,
}

/// Databases with a common bound: one with its own `maxmemory`, or all that share the cluster's.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct MaxmemoryPool {
    pub databases: DatabaseSet,
    /// Above 0.
    pub limit_bytes: u64,
}

impl MaxmemoryPool {
    pub fn has(self, db: impl Into<u32>) -> bool {
        u8::try_from(db.into()).is_ok_and(|db| self.databases.contains(db))
    }
}

impl EvictionLimits {
    pub fn new(records: &BTreeMap<String, Bytes>) -> EvictionLimits {
        let limit_bytes = SettingValues::new(records).number(&MEMORY_MAX) as u64;
        let pool = |databases, limit_bytes| MaxmemoryPool {
            databases,
            limit_bytes,
        };
        let (mut pools, mut policies) = (vec![pool(DatabaseSet::NONE, limit_bytes)], Vec::new());
        for db in 0..=u8::MAX {
            let settings = DatabaseSettings::read(records, db);
            match settings.memory_max {
                Some(own_bytes) => pools.push(pool(DatabaseSet::from_iter([db]), own_bytes)),
                None => pools[0].databases.insert(db),
            }
            policies.push(settings.policy);
        }
        pools.retain(|it| it.limit_bytes > 0);
        EvictionLimits { pools, policies }
    }

    /// `None` = `noeviction`.
    pub fn policy(&self, db: u8) -> Option<EvictionPolicy> {
        EvictionPolicy::named(self.policies.get(usize::from(db))?)
    }

    /// The databases whose policy is of a kind.
    pub fn with_policy(&self, kind: impl Fn(EvictionPolicy) -> bool) -> DatabaseSet {
        (0..=u8::MAX)
            .filter(|db| self.policy(*db).is_some_and(&kind))
            .collect()
    }

    /// The databases of all pools.
    pub fn bounded(&self) -> DatabaseSet {
        self.pools
            .iter()
            .fold(DatabaseSet::NONE, |all, it| all.union(it.databases))
    }
}

/// The newest report of each range, with the time when it came, by the range's start. No two overlap.
#[derive(Default)]
pub(super) struct UsageReports(BTreeMap<Bytes, (RangeUsage, u64)>);

impl UsageReports {
    /// Takes in a report, unless it is from an earlier leader, or about earlier bounds.
    pub fn add(&mut self, new: RangeUsage, now_ms: u64) {
        if !new.has_separate_databases {
            return;
        }
        let before_end = self.0.range(..new.end.clone()).rev().map(|it| it.1);
        let overlapping = Vec::from_iter(before_end.take_while(|(old, _)| old.end > new.start));
        let is_newer = |(old, at_ms): &&(RangeUsage, u64)| {
            (old.version, old.term) > (new.version, new.term) && now_ms < at_ms + STALE_AFTER_MS
        };
        if !overlapping.iter().any(is_newer) {
            for start in Vec::from_iter(overlapping.iter().map(|it| it.0.start.clone())) {
                self.0.remove(&start);
            }
            self.0.insert(new.start.clone(), (new, now_ms));
        }
    }

    pub fn forget_lost(&mut self, now_ms: u64) {
        self.0
            .retain(|_, (_, at_ms)| now_ms < *at_ms + LOST_AFTER_MS);
    }

    fn of(&self, pool: MaxmemoryPool) -> impl Iterator<Item = &DatabaseUsage> {
        let all = self.0.values().flat_map(|it| &it.0.databases);
        all.filter(move |it| pool.has(it.db))
    }

    pub fn bytes(&self, pool: MaxmemoryPool) -> u64 {
        self.of(pool).map(|it| it.bytes).sum()
    }

    /// The databases of the pool that have records.
    pub fn databases(&self, pool: MaxmemoryPool) -> BTreeSet<u8> {
        self.of(pool).map(|it| it.db as u8).collect()
    }

    pub fn excess(&self, pool: MaxmemoryPool) -> u64 {
        self.bytes(pool).saturating_sub(pool.limit_bytes)
    }

    /// Whether the pool would exceed its bound even without all keys that may be evicted.
    pub fn is_full(&self, pool: MaxmemoryPool, limits: &EvictionLimits) -> bool {
        let kept = |it: &DatabaseUsage| match limits.policy(it.db as u8) {
            None => it.bytes,
            Some(policy) if policy.is_volatile => it.kept_bytes,
            Some(_) => 0,
        };
        self.of(pool).map(kept).sum::<u64>() > pool.limit_bytes
    }

    pub fn evictable(&self, pool: MaxmemoryPool, limits: &EvictionLimits) -> RankHistogram {
        let evicting = self
            .of(pool)
            .filter(|it| limits.policy(it.db as u8).is_some());
        RankHistogram::sum(evicting.map(|it| &it.evictable))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_counts_twice_through_elections_splits_and_merges() {
        let mut usage = UsageReports::default();
        for (start, end, version, term, bytes, now_ms, expected) in [
            ("a", "z", 1, 5, 100, 0, 100),
            ("a", "z", 1, 4, 900, 0, 100),
            ("m", "z", 2, 1, 60, 0, 60),
            ("a", "z", 1, 5, 100, 0, 60),
            ("a", "m", 2, 5, 40, 0, 100),
            ("a", "z", 3, 5, 110, 0, 110),
            ("a", "z", 1, 1, 7, STALE_AFTER_MS, 7),
        ] {
            let databases = Vec::from_iter((0..2).map(|db| DatabaseUsage {
                db,
                bytes,
                ..Default::default()
            }));
            usage.add(
                RangeUsage {
                    start: start.into(),
                    end: end.into(),
                    version,
                    term,
                    databases,
                    has_separate_databases: true,
                },
                now_ms,
            );
            assert_eq!(
                usage.bytes(MaxmemoryPool {
                    databases: DatabaseSet::from_iter([1]),
                    limit_bytes: 1
                }),
                expected
            );
        }
    }
}
