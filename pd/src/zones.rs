//! Zones: the failure domains of stores, such as racks or data centres.
//!
//! A range survives the loss of a zone if less than half of its voters lie there. A store without a zone counts as a zone of its own. So a
//! cluster without zones is never [crowded](ZoneViolations::crowded).

use crate::view::{ClusterView, RangeView, StoreView};
use rangekv_proto::{PLACEMENT_RANGE, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// A measure of how far a set of voters violates the rules for zones. Less is better, and the default is as good as can be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ZoneViolations {
    /// Voters that would have to leave their zones, so that the range survives the loss of any zone.
    pub crowded: usize,
    /// None of them lies in `leader-zone`.
    pub lacks_leader_zone: bool,
}

/// The most voters, of so many, that one zone should have.
fn share_max(voters: usize) -> usize {
    (voters.saturating_sub(1) / 2).max(1)
}

impl ClusterView {
    /// Whether any store has a zone.
    pub fn has_zones(&self) -> bool {
        self.stores.iter().any(|store| !store.zone.is_empty())
    }

    /// Whether `store` lies in `leader-zone`. False if that is not set.
    pub fn is_in_leader_zone(&self, store: &StoreView) -> bool {
        !store.zone.is_empty() && store.zone == self.config.leader_zone
    }

    /// The stores of `leader-zone` to which leaders of data may move.
    pub fn can_lead_in_zone(&self) -> impl Iterator<Item = StoreId> {
        let able = self
            .data_stores()
            .filter(|it| it.can_lead() && self.is_in_leader_zone(it));
        able.map(|it| it.id)
    }

    /// How many of `stores` each zone has.
    fn by_zone(&self, stores: &BTreeSet<StoreId>) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        let known = stores.iter().filter_map(|it| self.store(*it));
        for store in known.filter(|it| !it.zone.is_empty()) {
            *counts.entry(&store.zone[..]).or_default() += 1;
        }
        counts
    }

    /// How badly `range` would lie on `voters`, which may be fewer or more than it is to have.
    pub fn zone_violations(&self, range: &RangeView, voters: &BTreeSet<StoreId>) -> ZoneViolations {
        let (counts, zone) = (self.by_zone(voters), &self.config.leader_zone[..]);
        if counts.is_empty() && zone.is_empty() {
            return ZoneViolations::default();
        }
        let most = share_max(self.target(range));
        let excess = counts.values().map(|count| count.saturating_sub(most));
        ZoneViolations {
            crowded: excess.sum(),
            lacks_leader_zone: range.range.id != PLACEMENT_RANGE
                && !zone.is_empty()
                && !counts.contains_key(zone),
        }
    }

    /// Whether `range` would lie at least as well on `voters` as it does.
    pub fn fits_as_well(&self, range: &RangeView, voters: &BTreeSet<StoreId>) -> bool {
        self.zone_violations(range, voters) <= self.zone_violations(range, &range.expected_voters())
    }

    /// The zones whose loss would take the majority of `range`.
    fn vital_zones(&self, range: &RangeView) -> impl Iterator<Item = &str> {
        let voters = range.voter_stores();
        let counts = self.by_zone(&voters).into_iter();
        counts
            .filter(move |(_, count)| 2 * count >= voters.len())
            .map(|(zone, _)| zone)
    }

    /// A sentence for each way in which the ranges don't lie as the zones demand.
    pub fn zone_warnings(&self) -> Vec<String> {
        let mut at_risk = BTreeMap::<_, usize>::new();
        for zone in self.ranges.iter().flat_map(|range| self.vital_zones(range)) {
            *at_risk.entry(zone).or_default() += 1;
        }
        let all = self.ranges.len();
        let risk = |(zone, count)| {
            let remedy = self.remedy();
            format!("the loss of zone {zone} would stop {count} of {all} ranges{remedy}")
        };
        let mut warnings = Vec::from_iter(at_risk.into_iter().map(risk));
        let unzoned = self.stores.iter().filter(|it| it.zone.is_empty());
        let unzoned = Vec::from_iter(unzoned.map(|it| &it.name[..]));
        if self.has_zones() && !unzoned.is_empty() {
            warnings.push(format!(
                "without --zone, and taken for zones of their own: {}",
                unzoned.join(", ")
            ));
        }
        let zone = &self.config.leader_zone;
        if !zone.is_empty() && self.can_lead_in_zone().next().is_none() {
            warnings.push(format!("no store of the leader-zone {zone} can lead now"));
        }
        warnings
    }

    /// What would let the data survive the loss of any zone, as the end of a sentence.
    fn remedy(&self) -> &'static str {
        let stores =
            BTreeSet::from_iter(self.data_stores().filter(|it| !it.draining).map(|it| it.id));
        let counts = self.by_zone(&stores);
        let unzoned = stores.len() - counts.values().sum::<usize>();
        let has_places = |voters| {
            let places = counts.values().map(|it| share_max(voters).min(*it));
            unzoned + places.sum::<usize>() >= voters
        };
        match self.config.replication_factor.replicas(stores.len()) {
            _ if !has_places(3) => ": it takes three zones to survive the loss of one",
            1 => ": replication-factor 3 would survive it",
            voters if !has_places(voters) => {
                ": replication-factor and placement-replicas 3 would survive it, or more stores in the other zones"
            }
            _ => "; `rangekv ctl why` says what a range waits for",
        }
    }

    /// Sentences about the zones of the voters and the leader of `range`. None if there are no zones.
    pub fn explain_zones(&self, range: &RangeView) -> Vec<String> {
        if !self.has_zones() {
            return Vec::new();
        }
        let place = |store: StoreId| match self.store(store).map_or("", |it| &it.zone) {
            "" => format!("{} in no zone", self.name(store)),
            zone => format!("{} in {zone}", self.name(store)),
        };
        let voters = Vec::from_iter(range.voters().map(|it| place(it.store))).join(", ");
        let vital = Vec::from_iter(self.vital_zones(range)).join(" or ");
        let mut all = vec![match (&vital[..], range.voters().count()) {
            ("", ..3) => format!("its voters are {voters}. The loss of any of them would stop it"),
            ("", _) => format!("its voters are {voters}. It survives the loss of any one zone"),
            _ => format!(
                "its voters are {voters}. The loss of zone {vital} would stop it{}",
                self.remedy()
            ),
        }];
        let zone = &self.config.leader_zone;
        let is_bound = !zone.is_empty() && range.range.id != PLACEMENT_RANGE;
        if let Some(leader) = range.leader.filter(|_| is_bound).map(place) {
            all.push(format!("its leader is {leader}, and leader-zone is {zone}"));
        }
        all
    }
}
