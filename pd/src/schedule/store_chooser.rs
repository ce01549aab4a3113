//! Chooses the stores that should hold a range. Shared by the schedulers that change members.

use super::balance_replicas::weight;
use crate::leader::BALANCE_SPARE_BYTES;
use crate::view::{ClusterView, FreeSpaceLevel, RangeView, snapshot_disk_bytes};
use rangekv_proto::{ReplicaRole, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Why a store can't get a replica of a range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PlacementVeto {
    /// It has a replica already.
    Holds,
    /// Its role doesn't fit: a placement node for a data range, or a store for range 1 if there are
    /// placement nodes.
    Role,
    /// It has not sent a heartbeat for a while.
    Silent,
    /// It is being emptied.
    Draining,
    /// Its disk has no space for the range, beside those that it is receiving.
    Full,
    /// It is receiving its maximum number of replicas.
    Busy,
    /// It has been told that it may stop, by the replicas that it had then.
    Stopping,
}

impl fmt::Display for PlacementVeto {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Holds => "holding one already",
            Self::Role => "not for this range",
            Self::Silent => "silent",
            Self::Draining => "draining",
            Self::Full => "short of disk",
            Self::Stopping => "about to stop",
            Self::Busy => "receiving as many as it may",
        })
    }
}

/// Why each of some stores can't get a replica of a range.
pub type Refusals = BTreeMap<StoreId, PlacementVeto>;

/// Chooses stores for replicas. Counts the replicas that each store holds and receives.
#[derive(Debug)]
pub struct StoreChooser<'a> {
    view: &'a ClusterView,
    weights: BTreeMap<StoreId, u64>,
    arriving: BTreeMap<StoreId, u64>,
    arriving_bytes: BTreeMap<StoreId, u64>,
}

impl<'a> StoreChooser<'a> {
    /// Starts with the counts in `view`.
    pub fn new(view: &'a ClusterView) -> Self {
        let mut arriving_bytes = BTreeMap::new();
        let mut weights = BTreeMap::new();
        for range in &view.ranges {
            for store in range.expected_replicas() {
                *weights.entry(store).or_default() += weight(range.size_bytes);
            }
            for store in range.arriving() {
                *arriving_bytes.entry(store).or_default() += range.size_bytes;
            }
        }
        StoreChooser {
            view,
            arriving_bytes,
            weights,
            arriving: view.arriving(),
        }
    }

    /// Why `store` can't get a voter of `range` in addition to the stores in `taken`; `None` = it
    /// can. A learner on the store is no obstacle: it is promoted.
    pub fn refusal(
        &self,
        range: &RangeView,
        taken: &BTreeSet<StoreId>,
        store: StoreId,
    ) -> Option<PlacementVeto> {
        let s = self.view.store(store)?;
        let learner = has_learner(range, store);
        if taken.contains(&store) || (range.range.replica_on(store).is_some() && !learner) {
            return Some(PlacementVeto::Holds);
        }
        let arriving = self.arriving.get(&store).copied().unwrap_or(0);
        let arriving_bytes = self.arriving_bytes.get(&store).copied().unwrap_or(0);
        match s {
            _ if !self.view.belongs(range.range.id, store) => Some(PlacementVeto::Role),
            _ if !s.live => Some(PlacementVeto::Silent),
            _ if s.draining => Some(PlacementVeto::Draining),
            _ if s.has_stop_lease => Some(PlacementVeto::Stopping),
            _ if learner => None,
            _ if s.spare_bytes <= snapshot_disk_bytes(arriving_bytes + range.size_bytes) => {
                Some(PlacementVeto::Full)
            }
            _ if arriving >= self.view.config.store_snapshots_max => Some(PlacementVeto::Busy),
            _ => None,
        }
    }

    /// Whether `store` would still have enough disk space to lead with a replica of `range`.
    pub fn has_ample_space(&self, range: &RangeView, store: StoreId) -> bool {
        let arriving_bytes = self.arriving_bytes.get(&store).copied().unwrap_or(0);
        let needed_bytes =
            snapshot_disk_bytes(arriving_bytes + range.size_bytes) + BALANCE_SPARE_BYTES;
        let store = self.view.store(store);
        store.is_some_and(|s| s.disk == FreeSpaceLevel::Enough && s.spare_bytes > needed_bytes)
    }

    /// Chooses a store for another voter of `range`, in addition to the stores in `taken`. The zones
    /// come first, then a store with a learner, then one with enough disk space, then the store that holds least. The error gives the
    /// reason for each store.
    pub fn choose(
        &self,
        range: &RangeView,
        taken: &BTreeSet<StoreId>,
    ) -> Result<StoreId, Refusals> {
        let mut refusals = BTreeMap::new();
        let free = self.view.stores.iter().map(|s| s.id).filter(|s| {
            let refusal = self.refusal(range, taken, *s);
            if let Some(refusal) = refusal {
                refusals.insert(*s, refusal);
            }
            refusal.is_none()
        });
        let view = self.view;
        let stays = |s: &&StoreId| {
            !view.is_lost(**s) && !view.is_draining(**s) && view.belongs(range.range.id, **s)
        };
        let violations = |s: &StoreId| {
            let voters = taken.iter().filter(stays).chain([s]).copied().collect();
            view.zone_violations(range, &voters)
        };
        let is_low = |s: &StoreId| view.disk(*s) != FreeSpaceLevel::Enough;
        let needs_copy = |s: &StoreId| !has_learner(range, *s);
        let rank = |s: &StoreId| (violations(s), needs_copy(s), is_low(s), self.weight(*s), *s);
        free.min_by_key(rank).ok_or(refusals)
    }

    /// The weight of the replicas that `store` has, or is about to.
    pub fn weight(&self, store: StoreId) -> u64 {
        self.weights.get(&store).copied().unwrap_or(0)
    }

    /// Whether a replica is on its way to `store`.
    pub fn is_receiving(&self, store: StoreId) -> bool {
        self.arriving_bytes.contains_key(&store)
    }

    /// Counts a replica of `range` that will be created on `store`.
    pub fn take(&mut self, range: &RangeView, store: StoreId) {
        *self.weights.entry(store).or_default() += weight(range.size_bytes);
        if !has_learner(range, store) {
            *self.arriving.entry(store).or_default() += 1;
            *self.arriving_bytes.entry(store).or_default() += range.size_bytes;
        }
    }

    /// Formats refusals, for example "n1 and n2 holding one already, n4 silent". There are none if a voter waits for a
    /// store that does not exist yet.
    pub fn explain(&self, refusals: &Refusals) -> String {
        if refusals.is_empty() {
            return "its successor has not joined yet".into();
        }
        let mut by_kind: BTreeMap<PlacementVeto, Vec<String>> = BTreeMap::new();
        for (store, refusal) in refusals {
            let name = self.view.name(*store);
            by_kind.entry(*refusal).or_default().push(name);
        }
        let part = |(why, names): (_, Vec<String>)| format!("{} {why}", names.join(" and "));
        Vec::from_iter(by_kind.into_iter().map(part)).join(", ")
    }

    /// Sort key for removing voters of `range`: the store with the greatest key goes first.
    fn dispensable(
        &self,
        range: &RangeView,
        voters: &BTreeSet<StoreId>,
        store: StoreId,
    ) -> impl Ord {
        let lost = self.view.is_lost(store);
        let draining = self.view.is_draining(store);
        let known = self.view.store(store);
        let silent = known.is_none_or(|s| !s.live || s.has_stop_lease);
        let lagging = !range.is_healthy(&self.view.stores, store);
        let leads = range.expected_leader() == Some(store);
        let left = self
            .view
            .zone_violations(range, &(voters - &BTreeSet::from([store])));
        (
            lost,
            silent,
            draining,
            lagging,
            std::cmp::Reverse(left),
            self.view.disk(store),
            !leads,
            self.weight(store),
            store,
        )
    }

    /// Removes voters until at most `most` are left.
    pub fn trim(
        &self,
        range: &RangeView,
        mut voters: BTreeSet<StoreId>,
        most: usize,
    ) -> BTreeSet<StoreId> {
        while voters.len() > most.max(1) {
            let rank = |s: &&StoreId| self.dispensable(range, &voters, **s);
            let worst = *voters.iter().max_by_key(rank).expect("more than one");
            voters.remove(&worst);
        }
        voters
    }

    /// The voters of `range` after each learner has replaced one of them; `None` = the learners are not fit for that.
    pub fn finish_move(&mut self, range: &RangeView) -> Option<BTreeSet<StoreId>> {
        let (old, mut voters) = (range.expected_voters(), range.expected_replicas());
        for learner in range.learners() {
            if self.refusal(range, &old, learner.store).is_some() {
                return None;
            }
            let from = *old
                .intersection(&voters)
                .max_by_key(|s| self.dispensable(range, &voters, **s))?;
            voters.remove(&from);
        }
        self.view.fits_as_well(range, &voters).then_some(())?;
        for from in old.difference(&voters) {
            *self.weights.get_mut(from)? -= weight(range.size_bytes);
        }
        Some(voters)
    }

    /// The store that a person has named for the voter of `range` on `store`. An error: the voter waits for that store, so
    /// that it is copied once. `None`: any store will do. The repair of a lost store waits only for its turn.
    fn successor(
        &self,
        range: &RangeView,
        taken: &BTreeSet<StoreId>,
        store: StoreId,
    ) -> Option<Result<StoreId, Refusals>> {
        let old = self.view.store(store).filter(|s| !s.successor.is_empty())?;
        let Some(new) = self.view.store_named(&old.successor) else {
            return (!old.lost).then(|| Err(BTreeMap::new()));
        };
        let wait = |why| Some(Err(BTreeMap::from([(new.id, why)])));
        match self.refusal(range, taken, new.id) {
            None => Some(Ok(new.id)),
            Some(why @ (PlacementVeto::Busy | PlacementVeto::Stopping)) => wait(why),
            Some(PlacementVeto::Silent) if !old.lost && !new.lost => wait(PlacementVeto::Silent),
            Some(_) => None,
        }
    }

    /// The voters of `range` after those on `leaving` are replaced, as far as other stores can take
    /// them, and extra voters are removed. The error says why no voter can be replaced.
    pub fn replace(
        &mut self,
        range: &RangeView,
        leaving: &BTreeSet<StoreId>,
    ) -> Result<BTreeSet<StoreId>, Refusals> {
        let now = range.voter_stores();
        let staying: BTreeSet<StoreId> = now.difference(leaving).copied().collect();
        let target = self.view.target(range);
        let mut voters = staying.clone();
        let mut refusals = None;
        for store in leaving.intersection(&now) {
            if voters.len() >= target {
                break;
            }
            match self.successor(range, &(&voters | leaving), *store) {
                Some(Ok(successor)) => {
                    self.take(range, successor);
                    voters.insert(successor);
                }
                Some(Err(why)) => {
                    voters.insert(*store);
                    refusals = Some(why);
                }
                None => {}
            }
        }
        while voters.len() < target {
            let taken = &voters | leaving;
            match self.choose(range, &taken) {
                Ok(store) => {
                    self.take(range, store);
                    voters.insert(store);
                }
                Err(why) => {
                    refusals = Some(why);
                    break;
                }
            }
        }
        // Keep voters that can't be replaced: a store that is down may come back.
        for store in leaving.intersection(&now) {
            if voters.len() < target {
                voters.insert(*store);
            }
        }
        if self.view.may_shrink_to(range, target) {
            voters = self.trim(range, voters, target);
        }
        match refusals {
            Some(why) if voters == now => Err(why),
            _ => Ok(voters),
        }
    }
}

/// Whether there is a learner of `range` on `store`.
pub fn has_learner(range: &RangeView, store: StoreId) -> bool {
    let replica = range.range.replica_on(store);
    replica.is_some_and(|r| r.role == ReplicaRole::Learner)
}

/// Whether a repair may start: the range has a leader, no operator that must not be interrupted,
/// and no recent failure.
pub fn is_free(range: &RangeView) -> bool {
    range.leader.is_some() && !range.backing_off && (range.goal.is_none() || range.goal_can_wait())
}
