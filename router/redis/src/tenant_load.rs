//! Requests, errors and latencies by tenant: by the number of a Redis database, or by the id of a DynamoDB table.

use crate::metrics::{BUCKETS, LATENCY_BOUNDS_US, STRIPES};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};

/// Beyond so many tenants the counters begin again, so that those of deleted tables go away.
const TENANTS_MAX: usize = 4_096;
/// The oldest of so many snapshots is 60 to 70 seconds old.
const SNAPSHOTS: usize = 7;

/// Answered requests of one tenant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TenantRequestStats {
    /// All of them.
    pub requests: u64,
    /// Those that were answered with an error.
    pub errors: u64,
    /// Those that do not block, in each bucket of [`LATENCY_BOUNDS_US`].
    pub latencies: [u64; BUCKETS],
    /// The sum of these latencies.
    pub time_us: u64,
}

impl TenantRequestStats {
    fn combine(&mut self, other: &TenantRequestStats, by: fn(u64, u64) -> u64) {
        self.requests = by(self.requests, other.requests);
        self.errors = by(self.errors, other.errors);
        self.time_us = by(self.time_us, other.time_us);
        self.latencies = std::array::from_fn(|i| by(self.latencies[i], other.latencies[i]));
    }
}

/// The loads of all tenants of one frontend.
#[derive(Default)]
pub struct TenantLoads {
    stripes: [TenantStripe; STRIPES],
    /// The totals at the ends of the last periods, the latest first.
    snapshots: Mutex<VecDeque<BTreeMap<u32, TenantRequestStats>>>,
}

/// One lock costs less than an atomic addition for each counter. Few connections share it.
#[derive(Default)]
#[repr(align(128))]
struct TenantStripe(Mutex<BTreeMap<u32, TenantRequestStats>>);

impl TenantLoads {
    /// Counts requests of one connection, which took `took_us` each; `None` = they may have blocked.
    pub fn count(
        &self,
        connection: u64,
        tenant: u32,
        requests: u64,
        errors: u64,
        took_us: Option<u64>,
    ) {
        let mut stripe = self.stripes[connection as usize % STRIPES].0.lock();
        if stripe.len() > TENANTS_MAX {
            stripe.clear();
        }
        let load = stripe.entry(tenant).or_default();
        load.requests += requests;
        load.errors += errors;
        if let Some(took_us) = took_us {
            load.latencies[LATENCY_BOUNDS_US.partition_point(|it| *it < took_us)] += requests;
            load.time_us += took_us * requests;
        }
    }

    /// Since the start of the process.
    pub fn totals(&self) -> BTreeMap<u32, TenantRequestStats> {
        let mut all = BTreeMap::<u32, TenantRequestStats>::new();
        for stripe in &self.stripes {
            for (tenant, load) in stripe.0.lock().iter() {
                let sum = all.entry(*tenant).or_default();
                sum.combine(load, u64::saturating_add);
            }
        }
        all
    }

    /// Ends a [period](rangekv_router::last_minute::PERIOD_MS).
    pub fn turn(&self) {
        let (totals, mut snapshots) = (self.totals(), self.snapshots.lock());
        snapshots.push_front(totals);
        snapshots.truncate(SNAPSHOTS);
    }

    /// Of the tenants that had requests in the last 60 to 70 seconds.
    pub fn last_minute(&self) -> BTreeMap<u32, TenantRequestStats> {
        let (mut all, snapshots) = (self.totals(), self.snapshots.lock());
        for (tenant, load) in snapshots.get(SNAPSHOTS - 1).into_iter().flatten() {
            let sum = all.entry(*tenant).or_default();
            sum.combine(load, u64::saturating_sub);
        }
        all.retain(|_, it| it.requests > 0);
        all
    }
}
