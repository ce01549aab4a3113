//! Computes the first range descriptors of a new cluster from its list of members.
//!
//! Pure and deterministic: the same list always gives the same plan.
//!
//! Invariants, checked by the property tests below:
//! - The ranges tile the keyspace: the first starts at "", each starts where the previous one ends,
//!   and the last ends at "".
//! - Range 1 is `["", 0x10)`. It lies on the first members: an odd number of them, at most five,
//!   all voters.
//! - Data ranges are split at the start of Redis slots, as evenly as integers allow. Keys outside
//!   the slots belong to the first and the last data range.
//! - Replica ids are unique, and every id is below [`FIRST_ALLOCATED_ID`].
//! - The numbers of data replicas on any two stores differ by at most one. The numbers of ranges
//!   that two stores should lead differ by at most two, and by at most one in the default layout.
//! - The preferred leader of a range is its first replica. So a store that only receives
//!   descriptors knows it too.

use crate::config::ReplicationMode;
use crate::keys;
use bytes::Bytes;
use rangekv_model::slots;
use rangekv_proto::internal as pb;
use rangekv_proto::{
    ClusterVersion, Epoch, PLACEMENT_RANGE, RangeDescriptor, RangeId, Replica, ReplicaId,
    ReplicaRole, StoreId,
};
use std::collections::BTreeSet;

/// The first id that `AllocateIds` hands out. Lower ids are reserved for bootstrap.
pub const FIRST_ALLOCATED_ID: u64 = 100_000;

/// Maximum number of data ranges at bootstrap: one per Redis slot.
pub const DATA_RANGES_MAX: usize = slots::SLOTS as usize;

/// Maximum number of members at bootstrap. More stores can join later.
pub const MEMBERS_MAX: usize = 1_000;

/// Default number of data ranges at bootstrap. All writes then share their log entries and messages
/// (docs/design/performance.md). The range is split when it grows, or keeps its leader busy.
pub const DATA_RANGES_DEFAULT: usize = 1;

/// A member of a new cluster, written as `name=address`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InitialMember {
    /// Unique name, e.g. `n1`.
    pub name: String,
    /// gRPC address, `host:port`, at which other stores reach the member.
    pub address: String,
}

/// The initial layout of a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InitialLayout {
    /// Members in the given order. Their store ids are 1, 2, …
    pub stores: Vec<(StoreId, InitialMember)>,
    /// All ranges, in key order and in the order of their ids.
    pub ranges: Vec<RangeDescriptor>,
}

/// Why a list of members is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BootstrapError {
    /// No members, or more than [`MEMBERS_MAX`].
    #[error("{0} bootstrap members; expected 1 to {MEMBERS_MAX}")]
    MemberCount(usize),
    /// An empty name or address.
    #[error("bootstrap member \"{}={}\" lacks its name or its address; expected name=host:port", .0.name, .0.address)]
    EmptyMember(InitialMember),
    /// A name or address that occurs twice.
    #[error("\"{0}\" stands twice among the bootstrap members")]
    Duplicate(String),
    /// No data ranges, or more than [`DATA_RANGES_MAX`].
    #[error("{0} initial data ranges; expected 1 to {DATA_RANGES_MAX}")]
    RangeCount(usize),
}

impl InitialLayout {
    /// Distributes range 1 and `data_ranges` data ranges over `members`.
    pub fn plan(
        members: &[InitialMember],
        data_ranges: usize,
        factor: ReplicationMode,
    ) -> Result<InitialLayout, BootstrapError> {
        if !(1..=DATA_RANGES_MAX).contains(&data_ranges) {
            return Err(BootstrapError::RangeCount(data_ranges));
        }
        Self::lay_out(members, data_ranges, factor)
    }

    /// Distributes range 1 over placement nodes. The data ranges are created when the first store
    /// joins (data_bootstrap.rs).
    pub fn plan_placement(members: &[InitialMember]) -> Result<InitialLayout, BootstrapError> {
        Self::lay_out(members, 0, ReplicationMode::Auto)
    }

    fn lay_out(
        members: &[InitialMember],
        data_ranges: usize,
        factor: ReplicationMode,
    ) -> Result<InitialLayout, BootstrapError> {
        check_members(members)?;
        let stores: Vec<StoreId> = (1..=members.len() as u64).map(StoreId).collect();
        let factor = factor.replicas(stores.len());
        let mut next_replica = 1;
        let mut describe = |id: RangeId, start: Bytes, end: Bytes, on: &[StoreId]| {
            let first_replica = next_replica;
            next_replica += on.len() as u64;
            new_range(id, (start, end), on, first_replica)
        };

        let placement = &stores[..ReplicationMode::Auto.replicas(stores.len())];
        let data_start = Bytes::from_static(keys::PLACEMENT_END);
        let first = describe(PLACEMENT_RANGE, Bytes::new(), data_start.clone(), placement);
        let mut ranges = vec![first];

        // The number of ranges that each store should lead. The first store leads range 1.
        let mut leads = vec![0usize; stores.len()];
        leads[0] = 1;
        let mut start = data_start;
        for i in 0..data_ranges {
            let end = data_end(i, data_ranges);
            // Take the next `factor` stores in turn: their replica counts then differ by at most
            // one.
            let mut on: Vec<usize> = (0..factor)
                .map(|j| (i * factor + j) % stores.len())
                .collect();
            let leader = (0..factor)
                .min_by_key(|&j| leads[on[j]])
                .expect("factor is at least 1");
            on.rotate_left(leader);
            leads[on[0]] += 1;
            let on: Vec<StoreId> = on.into_iter().map(|s| stores[s]).collect();
            ranges.push(describe(RangeId(2 + i as u64), start, end.clone(), &on));
            start = end;
        }
        assert!(
            next_replica <= FIRST_ALLOCATED_ID,
            "replica ids up to {next_replica}"
        );
        Ok(InitialLayout {
            stores: stores.into_iter().zip(members.iter().cloned()).collect(),
            ranges,
        })
    }

    /// The message that gives `store` its place in the cluster. `version` is the cluster's version,
    /// and `incarnation` that of the store's data directory.
    pub fn initialise(
        &self,
        cluster: u64,
        version: ClusterVersion,
        store: StoreId,
        incarnation: u64,
    ) -> Option<pb::Initialise> {
        let (_, member) = self.stores.iter().find(|(id, _)| *id == store)?;
        let own = self.ranges.iter().filter(|r| r.replica_on(store).is_some());
        let address = |(id, m): &(StoreId, InitialMember)| pb::StoreAddress {
            store: id.0,
            name: m.name.clone(),
            grpc_address: m.address.clone(),
        };
        Some(pb::Initialise {
            cluster,
            store: store.0,
            name: member.name.clone(),
            incarnation,
            ranges: own.map(Into::into).collect(),
            stores: self.stores.iter().map(address).collect(),
            cluster_version: version.0,
        })
    }
}

/// End key of data range `i` of `data_ranges`: the start of a slot. The last range has no end.
fn data_end(i: usize, data_ranges: usize) -> Bytes {
    match i + 1 {
        last if last == data_ranges => Bytes::new(),
        cut => slots::slot_start((cut * DATA_RANGES_MAX / data_ranges) as u16),
    }
}

/// A range in its first epoch, with voters `on` these stores. Their ids begin at `first_replica`.
fn new_range(
    id: RangeId,
    (start, end): (Bytes, Bytes),
    on: &[StoreId],
    first_replica: u64,
) -> RangeDescriptor {
    let voter = |(&store, id)| Replica {
        id: ReplicaId(id),
        store,
        role: ReplicaRole::Voter,
    };
    RangeDescriptor {
        id,
        start,
        end,
        epoch: Epoch {
            conf_version: 1,
            version: 1,
        },
        replicas: on.iter().zip(first_replica..).map(voter).collect(),
    }
}

/// Creates all data ranges, `data_ranges` of them, with a single replica each, on `store`. Uses
/// twice as many ids, beginning with `first_id`.
pub fn data_ranges_on(store: StoreId, data_ranges: usize, first_id: u64) -> Vec<RangeDescriptor> {
    assert!((1..=DATA_RANGES_MAX).contains(&data_ranges));
    let mut start = Bytes::from_static(keys::PLACEMENT_END);
    let describe = |i| {
        let end = data_end(i, data_ranges);
        let (id, replica) = (first_id + i as u64, first_id + (data_ranges + i) as u64);
        let start = std::mem::replace(&mut start, end.clone());
        new_range(RangeId(id), (start, end), &[store], replica)
    };
    (0..data_ranges).map(describe).collect()
}

/// The store that campaigns first for a newly bootstrapped range. The other members wait for their
/// election timeout, so leaders are spread over the stores from the start.
pub fn preferred_leader(range: &RangeDescriptor) -> Option<StoreId> {
    range.replicas.first().map(|r| r.store)
}

fn check_members(members: &[InitialMember]) -> Result<(), BootstrapError> {
    if !(1..=MEMBERS_MAX).contains(&members.len()) {
        return Err(BootstrapError::MemberCount(members.len()));
    }
    let mut names = BTreeSet::new();
    let mut addresses = BTreeSet::new();
    for m in members {
        if m.name.is_empty() || m.address.is_empty() {
            return Err(BootstrapError::EmptyMember(m.clone()));
        }
        if !names.insert(&m.name) {
            return Err(BootstrapError::Duplicate(m.name.clone()));
        }
        if !addresses.insert(&m.address) {
            return Err(BootstrapError::Duplicate(m.address.clone()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn members(n: usize) -> Vec<InitialMember> {
        let member = |i| InitialMember {
            name: format!("n{i}"),
            address: format!("10.0.0.{i}:50051"),
        };
        (1..=n).map(member).collect()
    }

    fn plan(n: usize, ranges: usize) -> InitialLayout {
        InitialLayout::plan(&members(n), ranges, ReplicationMode::Auto).unwrap()
    }

    /// Difference between the largest and the smallest number of times that a store is named.
    fn spread(n: usize, named: impl Iterator<Item = StoreId>) -> usize {
        let mut counts: BTreeMap<StoreId, usize> =
            (1..=n as u64).map(|s| (StoreId(s), 0)).collect();
        named.for_each(|s| *counts.get_mut(&s).unwrap() += 1);
        counts.values().max().unwrap() - counts.values().min().unwrap()
    }

    fn check(n: usize, data_ranges: usize) {
        let plan = plan(n, data_ranges);
        assert_eq!(plan.ranges.len(), data_ranges + 1);
        assert_eq!(plan.ranges[0].start, "");
        assert_eq!(plan.ranges[0].end, keys::PLACEMENT_END);
        let placement = ReplicationMode::Auto.replicas(n);
        assert_eq!(plan.ranges[0].replicas.len(), placement);
        assert_eq!(plan.ranges.last().unwrap().end, "");
        let factor = [1, 1, 3, 3, 5].get(n - 1).copied().unwrap_or(5);
        for (i, pair) in plan.ranges.windows(2).enumerate() {
            assert_eq!(pair[0].end, pair[1].start);
            assert!(pair[0].start < pair[0].end, "range {} is empty", pair[0].id);
            assert_eq!(pair[1].id, RangeId(i as u64 + 2));
            assert_eq!(pair[1].replicas.len(), factor);
        }
        let mut ids = BTreeSet::new();
        for range in &plan.ranges {
            assert_eq!(
                range.epoch,
                Epoch {
                    conf_version: 1,
                    version: 1
                }
            );
            let on: BTreeSet<StoreId> = range.replicas.iter().map(|r| r.store).collect();
            assert_eq!(
                on.len(),
                range.replicas.len(),
                "two replicas on a store: {range:?}"
            );
            for r in &range.replicas {
                assert!(ids.insert(r.id), "replica {} twice", r.id);
                assert!(r.id.0 < FIRST_ALLOCATED_ID && r.role == ReplicaRole::Voter);
            }
        }
        let held = plan.ranges[1..]
            .iter()
            .flat_map(|r| r.replicas.iter().map(|r| r.store));
        assert!(
            spread(n, held) <= 1,
            "replicas of {n} stores, {data_ranges} ranges"
        );
        let led = plan.ranges.iter().map(|r| preferred_leader(r).unwrap());
        let most = if data_ranges == n && (3..=5).contains(&n) {
            1
        } else {
            2
        };
        assert!(
            spread(n, led) <= most,
            "leaders of {n} stores, {data_ranges} ranges"
        );
    }

    #[test]
    fn every_small_cluster() {
        for n in 1..=12 {
            for data_ranges in 1..=50 {
                check(n, data_ranges);
            }
        }
    }

    #[test]
    fn every_slot_a_range() {
        check(5, DATA_RANGES_MAX);
        check(7, DATA_RANGES_MAX);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn random_clusters(n in 1usize..40, data_ranges in 1usize..2000) {
            check(n, data_ranges);
        }
    }

    #[test]
    fn placement_nodes_hold_range_1_alone() {
        for n in 1..=7 {
            let plan = InitialLayout::plan_placement(&members(n)).unwrap();
            assert_eq!(plan.ranges.len(), 1);
            assert_eq!(plan.ranges[0].id, PLACEMENT_RANGE);
            assert_eq!(plan.ranges[0].end, keys::PLACEMENT_END);
            let voters = ReplicationMode::Auto.replicas(n);
            assert_eq!(plan.ranges[0].replicas.len(), voters);
        }
    }

    #[test]
    fn the_first_store_holds_all_data() {
        for count in [1, 2, 3, 5, 1000, DATA_RANGES_MAX] {
            let ranges = data_ranges_on(StoreId(9), count, 500);
            assert_eq!(ranges.len(), count);
            assert_eq!(ranges[0].start, keys::PLACEMENT_END);
            assert_eq!(ranges[count - 1].end, "");
            assert!(ranges.windows(2).all(|w| w[0].end == w[1].start));
            assert!(ranges.iter().all(|r| r.end.is_empty() || r.start < r.end));
            let ids: BTreeSet<u64> = ranges.iter().map(|r| r.id.0).collect();
            let replicas: BTreeSet<u64> = ranges.iter().map(|r| r.replicas[0].id.0).collect();
            let all: BTreeSet<u64> = ids.union(&replicas).copied().collect();
            assert_eq!(all, (500..500 + 2 * count as u64).collect());
            assert!(ranges.iter().all(|r| r.replicas[0].store == StoreId(9)));
        }
    }

    #[test]
    fn five_stores() {
        let plan = plan(5, 5);
        assert_eq!(plan.ranges.len(), 6);
        assert_eq!(plan.ranges[1].start, &[0x10][..]);
        assert_eq!(plan.ranges[1].end, &[0x20, 0x0c, 0xcc][..]);
        assert_eq!(plan.ranges[5].start, &[0x20, 0x33, 0x33][..]);
        let init = plan
            .initialise(77, ClusterVersion::CURRENT, StoreId(2), 9)
            .unwrap();
        assert_eq!(
            (init.cluster, init.store, init.name.as_str()),
            (77, 2, "n2")
        );
        assert_eq!((init.ranges.len(), init.stores.len()), (6, 5));
        assert_eq!(
            plan.initialise(77, ClusterVersion::CURRENT, StoreId(6), 9),
            None
        );
    }

    #[test]
    fn refusals_quote_the_entry() {
        let refused = |m: &[InitialMember], ranges| {
            InitialLayout::plan(m, ranges, ReplicationMode::Auto)
                .unwrap_err()
                .to_string()
        };
        assert_eq!(refused(&[], 1), "0 bootstrap members; expected 1 to 1000");
        assert_eq!(
            refused(&members(3), 0),
            "0 initial data ranges; expected 1 to 16384"
        );
        let mut twice = members(2);
        twice[1].name = "n1".into();
        assert_eq!(
            refused(&twice, 1),
            "\"n1\" stands twice among the bootstrap members"
        );
        twice[1].name = String::new();
        assert!(refused(&twice, 1).starts_with("bootstrap member \"=10.0.0.2:50051\" lacks"));
    }
}
