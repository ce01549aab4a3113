//! Takes a consistent point: the applied indexes that all ranges had at one instant.
//!
//! All stores are asked to stand still and to report their replicas. Nobody sees a write before its leader has applied it, and
//! no follower is ahead of its leader. So the leaders' indexes include all that was acknowledged, and all that a client could
//! have seen.
//!
//! Invariants:
//! - held-together: a report counts only if it arrived before the first release left, and its store held until the release
//!   came. So one instant lies inside all counted barriers. No clocks are compared.
//! - leader-proven: a range counts only if counted stores with a quorum of its voters know no later term than its leader. This
//!   is the proof of Raft's ReadIndex (Ongaro's thesis, §6.4), and it wakes no range.
//! - ranges-tile: the counted ranges cover the keyspace exactly.

use crate::environment::{BackupEnvironment, SourceCluster};
use crate::pb::{answer, question, Barrier, Held, Led};
use futures::future::{join_all, select, Either};
use futures::stream::{FuturesUnordered, StreamExt};
use rangekv_proto::{RangeDescriptor, StoreId};
use rangekv_store::bugs::{self, Bug};
use rangekv_store::unsafe_recovery::has_quorum;
use std::collections::{BTreeMap, BTreeSet};

/// The applied indexes that all ranges had at one instant. The default has no range.
#[derive(Default)]
pub(crate) struct ConsistentPoint {
    /// The id of its barriers.
    pub id: u64,
    /// In key order.
    pub ranges: Vec<Led>,
    /// The stores whose reports count.
    pub stores: BTreeSet<StoreId>,
    /// By the cluster's clocks, ms since the Unix epoch.
    pub time_ms: u64,
    pub cluster_version: u32,
}

/// The bounds and members of a range of a consistent point.
pub(crate) fn descriptor(led: &Led) -> RangeDescriptor {
    led.range.as_ref().map(Into::into).unwrap_or_default()
}

impl ConsistentPoint {
    /// The stores with a replica of a range, in the order in which to ask them. Those that have not answered come last.
    pub fn holders(&self, led: &Led, leader_first: bool) -> Vec<StoreId> {
        let replicas = descriptor(led).replicas;
        let mut stores: Vec<StoreId> = replicas.iter().map(|r| r.store).collect();
        stores.sort_by_key(|s| (!self.stores.contains(s), (s.0 == led.store) != leader_first));
        stores
    }
}

/// Tries once. Stores stand still for `limit_us` at most, and have half of that time to report. The error says why there is no consistent point.
pub(crate) async fn take(
    source: &dyn SourceCluster,
    world: &dyn BackupEnvironment,
    stores: &[StoreId],
    limit_us: u64,
    pins: bool,
) -> Result<ConsistentPoint, String> {
    let id = world.random() as u64;
    let barrier = question::Kind::Barrier(Barrier { id, limit_us, pins });
    let barrier = |&store: &StoreId| {
        let asked = source.ask(store, barrier.clone());
        async move { (store, asked.await) }
    };
    let mut asked: FuturesUnordered<_> = stores.iter().map(barrier).collect();
    let mut time_is_up = world.sleep(limit_us / 2);
    let mut reports = BTreeMap::new();
    let no_answer = format!("no answer within {} ms", limit_us / 2_000);
    let mut silent = BTreeMap::from_iter(stores.iter().map(|it| (*it, no_answer.clone())));
    while let Either::Left((Some((store, answer)), _)) = select(asked.next(), &mut time_is_up).await
    {
        match answer {
            Ok(answer::Kind::Held(held)) => {
                silent.remove(&store);
                reports.insert(store, held);
            }
            other => drop(silent.insert(store, super::failure(other))),
        }
        if 2 * reports.len() > stores.len() && prove(&reports).is_ok() {
            break;
        }
    }

    // held-together
    let release = |store: &StoreId| (*store, source.ask(*store, question::Kind::Release(id)));
    let released = stores.iter().map(release).collect::<Vec<_>>().into_iter();
    let counted = released.filter(|(store, _)| reports.contains_key(store));
    let counted = counted.map(|(store, released)| async move { (store, released.await) });
    for (store, released) in join_all(counted).await {
        if released != Ok(answer::Kind::Released(true)) && !bugs::active(Bug::BarrierNotConfirmed) {
            reports.remove(&store);
            silent.insert(store, "its barrier ended too early".into());
        }
    }
    let point = prove(&reports).map_err(|why| {
        let reason = |(store, why)| format!("; store {store}: {why}");
        let reasons = String::from_iter(silent.iter().map(reason));
        format!("no consistent point of the cluster: {why}{reasons}")
    })?;
    Ok(ConsistentPoint { id, ..point })
}

/// The consistent point that these reports of one instant prove.
fn prove(reports: &BTreeMap<StoreId, Held>) -> Result<ConsistentPoint, String> {
    let replicas = reports.values().flat_map(|held| &held.replicas);
    let terms: BTreeMap<u64, u64> = replicas.map(|r| (r.replica, r.term)).collect();
    // leader-proven
    let is_proven = |(led, range): &(&Led, RangeDescriptor)| {
        let mut term = led.applied.unwrap_or_default().term;
        if bugs::active(Bug::PointBeforeFirstEntry) {
            let leader = range.replica_on(StoreId(led.store));
            term = leader.map_or(term, |leader| terms[&leader.id.0]);
        }
        let agrees = |r: &&rangekv_proto::Replica| terms.get(&r.id.0).is_some_and(|it| *it <= term);
        let agreeing = range.replicas.iter().filter(agrees).map(|r| r.store);
        has_quorum(range, &agreeing.collect()) || bugs::active(Bug::PointWithoutQuorum)
    };
    let led = reports.values().flat_map(|held| &held.led);
    let mut ranges = Vec::from_iter(led.map(|led| (led, descriptor(led))).filter(is_proven));
    ranges.sort_by(|(_, a), (_, b)| a.start.cmp(&b.start));

    // ranges-tile
    let mut next: Option<&[u8]> = Some(b"");
    for (_, range) in &ranges {
        match next {
            Some(key) if key == range.start => {}
            Some(key) if key < &range.start[..] && bugs::active(Bug::PointWithMissingRange) => {}
            Some(key) if key < &range.start[..] => break,
            _ => return Err(format!("range {} is being merged", range.id)),
        }
        next = Some(&range.end[..]).filter(|end| !end.is_empty());
    }
    if let Some(key) = next {
        let hex = rangekv_proto::hex::hex(&key[..key.len().min(16)]);
        return Err(format!(
            "no leader with a majority has answered for the range from 0x{hex} on"
        ));
    }
    let latest = |of: fn(&Held) -> u64| reports.values().map(of).max().unwrap_or(0);
    Ok(ConsistentPoint {
        id: 0,
        ranges: ranges.into_iter().map(|(led, _)| led.clone()).collect(),
        stores: reports.keys().copied().collect(),
        time_ms: latest(|held| held.time_ms),
        cluster_version: latest(|held| held.cluster_version.into()) as u32,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::{LogPosition, ReplicaTerm};
    use rangekv_proto::{Replica, ReplicaId, ReplicaRole};

    /// The stores report these terms of one range with three voters. Store 1 believes to lead it in term 6.
    fn is_consistent_point(terms: &[u64]) -> bool {
        let voter = |n| Replica {
            id: ReplicaId(n),
            store: StoreId(n),
            role: ReplicaRole::Voter,
        };
        let range = RangeDescriptor {
            replicas: [1, 2, 3].map(voter).into(),
            ..RangeDescriptor::default()
        };
        let led = Led {
            range: Some((&range).into()),
            applied: Some(LogPosition {
                index: 9,
                term: 6,
                timeline: 1,
            }),
            ..Led::default()
        };
        let report = |(replica, term): (u64, &u64)| {
            let replicas = vec![ReplicaTerm {
                replica,
                term: *term,
            }];
            let led = Vec::from_iter((replica == 1).then(|| led.clone()));
            (
                StoreId(replica),
                Held {
                    replicas,
                    led,
                    ..Held::default()
                },
            )
        };
        prove(&(1..).zip(terms).map(report).collect()).is_ok()
    }

    #[test]
    fn a_leader_counts_only_with_a_majority_that_knows_no_later_term() {
        assert!(
            is_consistent_point(&[6, 6])
                && is_consistent_point(&[6, 5])
                && is_consistent_point(&[6, 7, 6])
        );
        assert!(
            !is_consistent_point(&[6])
                && !is_consistent_point(&[6, 7])
                && !is_consistent_point(&[6, 7, 7])
        );
    }
}
