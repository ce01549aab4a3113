//! Shows that the placement driver merges ranges under a steady load that needs only one, and then comes to rest.
//! Nothing fails meanwhile. There are five stores and three replicas of each range, so replicas must move too.
//!
//! Virtual time has no busy processors and no gigabytes. `pd/tests/steady.rs` has a model of both.

use super::reshape::Change;
use crate::cluster::Cluster;
use crate::faults::{Class, Faults};
use crate::workloads::workload::Workload;
use crate::world::schedule::{MS, SEC, Time};
use rangekv_model_redis::layout::keys::{Database, record_key};
use rangekv_pd::operator::SchedulerKind;
use rangekv_proto::internal::placement_command::{Kind, SetConfig};
use rangekv_proto::{PLACEMENT_RANGE, StoreId};
use std::collections::BTreeSet;

/// The placement is at rest after this time.
const SETTLED_MAX: Time = 60 * SEC;
/// It is at rest if it has begun no operator for so long.
const REST: Time = 20 * SEC;

/// A steady load, and what the placement driver may do about it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Steady {
    /// Scripts and other transactions on a few hot keys, as job queues have them, beside commands on single keys.
    Queues,
    /// The same, but `range-merge` is off.
    QueuesWithoutMerges,
    /// Only commands on single keys, which one store can serve.
    SingleKeys,
}

/// Runs `steady` on a keyspace that is split, until the placement is at rest. Returns when it began its last operator. An
/// error is a bug that was found.
pub fn settle(seed: u64, steady: Steady) -> Result<Time, String> {
    let mut faults = Faults::none();
    faults.classes.push(Class::Placement);
    (faults.stores, faults.sync_mean) = (5, MS / 2);
    (faults.duration, faults.idle) = (3_600 * SEC, 3_600 * SEC);
    // Well above the 10 transactions a second from which on splits are undone.
    let mut workload = Workload::even(60, 8, 30 * MS);
    if steady != Steady::SingleKeys {
        workload.cross_range = Workload::cross_range(seed).cross_range;
    }
    let mut cluster = Cluster::with_workload(seed, faults, workload, false)?;
    cluster.run_until(2 * SEC)?;
    // Random splits may leave all keys of the transactions in one range.
    let names = cluster
        .workload
        .cross_range
        .iter()
        .flat_map(|it| it.names())
        .filter(|name| !name.starts_with(b"wallet"));
    let hot = BTreeSet::from_iter(names.map(|name| record_key(Database::new(0), &name)));
    for cut in (1..5).filter_map(|n| hot.iter().nth(n * hot.len() / 5)) {
        let holder = cluster.led().into_iter().find(|it| it.0.contains(cut));
        if let Some((store, split)) = holder.and_then(|it| cluster.admin.split_at(&it, cut.clone()))
        {
            cluster.order(store, split)?;
        }
        cluster.run_until(cluster.schedule.now() + SEC / 2)?;
    }
    while cluster.data_leaders().len() < 5 {
        cluster.reshape(Change::Split)?;
        cluster.run_until(cluster.schedule.now() + SEC / 2)?;
    }
    if steady != Steady::QueuesWithoutMerges {
        let (name, value) = ("range-merge".into(), "on".into());
        cluster.administrate(Kind::SetConfig(SetConfig { name, value }));
    }
    cluster.keeps_pace = true;
    let (mut proposed, mut changed) = (0, cluster.schedule.now());
    while cluster.schedule.now() < changed + REST {
        cluster.run_until(cluster.schedule.now() + SEC)?;
        let all = cluster.proposed(|_| true);
        if std::mem::replace(&mut proposed, all) != all {
            changed = cluster.schedule.now();
        }
        if changed > SETTLED_MAX {
            return Err(format!("no rest{}", cluster.placement_history()));
        }
    }
    cluster.check_outcome(steady).map(|()| changed)
}

impl Cluster {
    fn check_outcome(&self, steady: Steady) -> Result<(), String> {
        let leaders = self.data_leaders();
        let is_right = match steady {
            Steady::Queues | Steady::SingleKeys => leaders.len() == 1,
            Steady::QueuesWithoutMerges => leaders.len() >= 5,
        };
        let why = || self.placement_history() + &self.placement_reasons();
        is_right
            .then_some(())
            .ok_or_else(|| format!("at rest with leaders on {leaders:?}{}", why()))
    }

    /// The leader of each data range.
    fn data_leaders(&self) -> Vec<StoreId> {
        let led = self.led().into_iter();
        let data = led.filter(|(range, _)| range.id != PLACEMENT_RANGE);
        data.map(|(_, leader)| leader.store).collect()
    }

    /// How many operators the `chosen` schedulers have proposed.
    pub(super) fn proposed(&self, chosen: impl Fn(SchedulerKind) -> bool) -> u64 {
        let leader = self.placement_leader();
        let all = leader
            .into_iter()
            .flat_map(|leader| leader.scheduler_status());
        all.filter(|status| chosen(status.scheduler))
            .map(|status| status.proposed_in_all)
            .sum()
    }
}
