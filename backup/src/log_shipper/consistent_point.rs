//! Takes a consistent point: the applied indexes that all ranges had at one instant.
//!
//! The stores are asked to hold their writes and to report their replicas. Nobody sees a write before its leader has applied it, and
//! no follower is ahead of its leader. So the leaders' indexes include all that was acknowledged, and all that a client could
//! have seen.
//!
//! One store need not hold, if it reports while all others do. So where one store leads all ranges of data, no client waits.
//!
//! Invariants:
//! - held-together: a report counts only if it arrived before the first release left, and was still true when the release
//!   came. So all counted reports are true of one instant. No clocks are compared.
//! - leader-proven: a range counts only if stores with a quorum of its voters know no later term than its leader, at that instant or later. This
//!   is the proof of Raft's ReadIndex (Ongaro's thesis, §6.4), and it wakes no range.
//! - ranges-tile: the counted ranges cover the keyspace exactly.

use crate::environment::{BackupEnvironment, SourceCluster};
use crate::pb::{Barrier, Held, Led, answer, question};
use bytes::Bytes;
use futures::future::{Either, join_all, select};
use futures::stream::{FuturesUnordered, StreamExt};
use rangekv_proto::{PLACEMENT_RANGE, RangeDescriptor, StoreId};
use rangekv_store::bugs::{self, Bug};
use rangekv_store::unsafe_recovery::has_quorum;
use std::collections::{BTreeMap, BTreeSet};

/// A barrier's limit is at least so long, µs.
const BARRIER_MIN_US: u64 = 40_000;

/// The longest barrier that a store grants, µs.
pub const BARRIER_MAX_US: u64 = 1_500_000;

/// A barrier may take so many times as long as the last one, or as the last report without one.
const LIMIT_FACTOR: u64 = 8;

/// The time for reports that hold nobody up, µs.
const REPORT_US: u64 = 3_000_000;

/// The pause between a report and a barrier, µs. Release 0.2.0 rests after a report, too.
const PAUSE_US: u64 = 10_000;

/// The least time from the start of a barrier to the next one, µs. Writes wait for a twentieth of the time, unless points would then be
/// more than about four seconds apart.
pub fn barrier_period_us(took_us: u64) -> u64 {
    took_us + (19 * took_us).min(4_000_000)
}

/// The applied indexes that all ranges had at one instant. The default has no range.
#[derive(Clone, Default)]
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
    /// Those of all reports, if each leader has sent some.
    pub records: Option<Bytes>,
}

/// The bounds and members of a range of a consistent point.
pub(crate) fn descriptor(led: &Led) -> RangeDescriptor {
    led.range.as_ref().map_or_default(Into::into)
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

/// Takes consistent points, and learns from each try how to take the next.
#[derive(Default)]
pub(crate) struct PointTaker {
    /// The stores that lead ranges of data, and the one that leads range 1. `None` = they must be found first.
    leaders: Option<(BTreeSet<StoreId>, StoreId)>,
    limit_us: u64,
    /// For how long the last try has held the writes of clients.
    pub held_us: u64,
}

/// The reports of one try.
struct Reports<'a> {
    source: &'a dyn SourceCluster,
    world: &'a dyn BackupEnvironment,
    all: BTreeMap<StoreId, Held>,
    /// Why the other stores that were asked have none.
    missing: BTreeMap<StoreId, String>,
}

impl PointTaker {
    /// Tries once. `wanted` says what the reports shall have. The error says why there is no consistent point.
    ///
    /// After a failure, it first asks for reports without a barrier. So a range without a leader holds up no client of another one.
    pub async fn take(
        &mut self,
        (source, world): (&dyn SourceCluster, &dyn BackupEnvironment),
        stores: &[StoreId],
        wanted: Barrier,
    ) -> Result<ConsistentPoint, String> {
        let new = || Reports {
            source,
            world,
            all: BTreeMap::new(),
            missing: BTreeMap::new(),
        };
        let (id, mut reports) = (world.random() as u64, new());
        self.held_us = 0;
        if self.leaders.is_none() {
            let (began_us, mut survey) = (world.now_us(), new());
            survey.ask(stores, Barrier::default(), true).await;
            self.learn(&survey.prove()?, world.now_us() - began_us);
            world.sleep(PAUSE_US).await;
        }
        let (of_data, of_placement) = self.leaders.take().expect("they were just found");
        let (began_us, limit_us) = (world.now_us(), self.limit_us);
        let (report, barrier) = (
            Barrier { id, ..wanted },
            Barrier {
                id,
                limit_us,
                ..wanted
            },
        );
        let free = of_data.first().copied().filter(|_| of_data.len() == 1);
        let held = Vec::from_iter(
            stores
                .iter()
                .copied()
                .filter(|it| free.is_none_or(|free| *it == of_placement && *it != free)),
        );
        reports.ask(&held, barrier, true).await;
        reports.ask(free.as_slice(), report, true).await;
        let took_us = world.now_us() - began_us;
        reports.release(&held, id).await;
        if free.is_none() {
            self.held_us = took_us;
        } else if reports.prove().is_err() {
            let others = stores.iter().copied();
            let others =
                Vec::from_iter(others.filter(|it| free != Some(*it) && !held.contains(it)));
            reports.ask(&others, Barrier::default(), false).await;
        }
        self.limit_us = BARRIER_MAX_US.min(2 * limit_us);
        let point = reports.prove()?;
        self.limit_us = limit_us - limit_us / 16;
        self.learn(&point, took_us);
        Ok(ConsistentPoint { id, ..point })
    }

    fn learn(&mut self, point: &ConsistentPoint, took_us: u64) {
        let (mut of_data, mut of_placement) = (BTreeSet::new(), StoreId(0));
        for led in &point.ranges {
            if descriptor(led).id == PLACEMENT_RANGE {
                of_placement = StoreId(led.store);
            } else {
                of_data.insert(StoreId(led.store));
            }
        }
        self.leaders = Some((of_data, of_placement));
        let limit_us = self.limit_us.max(LIMIT_FACTOR * took_us);
        self.limit_us = limit_us.clamp(BARRIER_MIN_US, BARRIER_MAX_US);
    }
}

impl Reports<'_> {
    /// Asks stores for their reports, until these prove a point or the barrier's time is up. Unless `with_leaders`, only their terms count.
    async fn ask(&mut self, stores: &[StoreId], barrier: Barrier, with_leaders: bool) {
        let ask = |&store: &StoreId| {
            let asked = self.source.ask(store, question::Kind::Barrier(barrier));
            async move { (store, asked.await) }
        };
        let mut asked: FuturesUnordered<_> = stores.iter().map(ask).collect();
        if asked.is_empty() {
            return;
        }
        let wait_us = Some(barrier.limit_us)
            .filter(|it| *it > 0)
            .unwrap_or(REPORT_US);
        let no_answer = format!("no answer within {} ms", wait_us / 1_000);
        self.missing
            .extend(stores.iter().map(|it| (*it, no_answer.clone())));
        let mut time_is_up = self.world.sleep(wait_us);
        while let Either::Left((Some((store, answer)), _)) =
            select(asked.next(), &mut time_is_up).await
        {
            match answer {
                Ok(answer::Kind::Held(held)) => {
                    let terms = |replicas| Held {
                        replicas,
                        ..Held::default()
                    };
                    self.missing.remove(&store);
                    self.all.insert(
                        store,
                        if with_leaders {
                            held
                        } else {
                            terms(held.replicas)
                        },
                    );
                }
                other => drop(self.missing.insert(store, super::failure(other))),
            }
            if 2 * self.all.len() > stores.len() && prove(&self.all).is_ok() {
                break;
            }
        }
    }

    /// Ends the barriers, and drops the reports that are no longer true (held-together).
    async fn release(&mut self, stores: &[StoreId], id: u64) {
        let release =
            |store: &StoreId| (*store, self.source.ask(*store, question::Kind::Release(id)));
        let released = stores.iter().map(release).collect::<Vec<_>>().into_iter();
        let counted = released.filter(|(store, _)| self.all.contains_key(store));
        let counted = counted.map(|(store, released)| async move { (store, released.await) });
        for (store, released) in join_all(counted).await {
            if released != Ok(answer::Kind::Released(true))
                && !bugs::active(Bug::BarrierNotConfirmed)
            {
                self.all.remove(&store);
                self.missing
                    .insert(store, "it has changed before the release".into());
            }
        }
    }

    fn prove(&self) -> Result<ConsistentPoint, String> {
        prove(&self.all).map_err(|why| {
            let reason = |(store, why)| format!("; store {store}: {why}");
            let reasons = String::from_iter(self.missing.iter().map(reason));
            format!("no consistent point of the cluster: {why}{reasons}")
        })
    }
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
    let leaders = reports.values().filter(|held| !held.led.is_empty());
    let records: Option<Vec<&[u8]>> = leaders.map(|held| held.records.as_deref()).collect();
    // A deposed leader's records may be out of date.
    let are_all_proven = reports.values().map(|held| held.led.len()).sum::<usize>() == ranges.len();
    Ok(ConsistentPoint {
        id: 0,
        records: records
            .filter(|_| are_all_proven)
            .map(|it| it.concat().into()),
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
