//! The known routes: range descriptors and leaders, merged from reports of any origin.
//!
//! The placement driver's leader fills them from heartbeats, and tells the stores which have changed.
//! `docs/design/placement.md` says why the stores have another map, the router's `Routes`.
//!
//! Old and new reports may arrive in any order: once the latest report of every range has arrived,
//! exactly the latest routes are left.
//! - Of two descriptors of one range, the one with the greater epoch stays. Greater means that
//!   neither part is less. A split raises `version` while a membership change raises
//!   `conf_version`, and no real descriptor mixes an older value of one with a newer value of the
//!   other.
//! - Of two ranges that overlap, the one with the greater `version` stays, then the one with the
//!   greater `conf_version`. The result of a split or merge has a greater version than the ranges
//!   that it replaces, so this removes parents and merged neighbours.
//! - Of two leaders of one range, the one with the greater term stays, whatever the descriptors
//!   are. A new leader may not have applied yet what the old one reported.
//!
//! Invariants ([`ReportedRoutes::check_invariants`]): the ranges are disjoint. Each has its own sequence
//! number, at most [`ReportedRoutes::seq`], which grows with every change. There may be gaps between ranges
//! until their leaders have reported.

use bytes::Bytes;
use rangekv_proto::{LeaderHint, RangeDescriptor, RangeId, Route};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

/// Disjoint ranges, indexed by id, by start key and by order of change.
#[derive(Clone, Default, Debug)]
pub struct ReportedRoutes {
    ranges: BTreeMap<RangeId, (u64, Route)>,
    by_start: BTreeMap<Bytes, RangeId>,
    by_seq: BTreeMap<u64, RangeId>,
    seq: u64,
}

impl ReportedRoutes {
    /// Merges `range` and `leader` if they are newer than what is known. Returns the overlapping ranges that were removed.
    pub fn merge(&mut self, range: &RangeDescriptor, leader: Option<LeaderHint>) -> Vec<RangeId> {
        let known = self.ranges.get(&range.id).map(|(_, route)| route);
        let mut route = match (known, self.is_stale(range)) {
            (None, true) => return Vec::new(),
            // The leader may be new even if the descriptor is out of date.
            (Some(known), true) => known.clone(),
            // Equal epochs mean equal descriptors, so there is nothing to compare.
            (Some(known), false) if known.range.epoch == range.epoch => known.clone(),
            (_, false) => Route {
                range: range.clone(),
                leader: known.and_then(|it| it.leader),
            },
        };
        if leader.map_or(0, |l| l.term) > route.leader.map_or(0, |l| l.term) {
            route.leader = leader;
        }
        if known == Some(&route) {
            return Vec::new();
        }
        let mut superseded = self.overlapping(&route.range);
        superseded.retain(|id| *id != range.id);
        superseded.iter().for_each(|id| self.remove(*id));
        // Remove the old route too if its bounds don't overlap the new ones.
        self.remove(range.id);
        self.seq += 1;
        self.by_seq.insert(self.seq, range.id);
        self.by_start.insert(route.range.start.clone(), range.id);
        self.ranges.insert(range.id, (self.seq, route));
        if cfg!(debug_assertions) && self.ranges.len() < 64 {
            self.check_invariants();
        }
        superseded
    }

    /// The route of the range that holds `key`.
    pub fn lookup(&self, key: &[u8]) -> Option<&Route> {
        let up_to_key = (Unbounded, Included(key));
        let (_, id) = self.by_start.range::<[u8], _>(up_to_key).next_back()?;
        self.get(*id).filter(|route| route.range.contains(key))
    }

    /// The route of range `id`.
    pub fn get(&self, id: RangeId) -> Option<&Route> {
        self.ranges.get(&id).map(|(_, route)| route)
    }

    /// All routes, in key order.
    pub fn iter(&self) -> impl Iterator<Item = &Route> {
        self.by_start.values().map(|id| &self.ranges[id].1)
    }

    /// Routes that changed after `seq`, oldest change first; 0 = all routes.
    pub fn changed_since(&self, seq: u64) -> impl Iterator<Item = &Route> {
        self.by_seq
            .range((Excluded(seq), Unbounded))
            .map(|(_, id)| &self.ranges[id].1)
    }

    /// Number of changes so far.
    pub fn seq(&self) -> u64 {
        self.seq
    }

    /// Whether every key lies in a known range.
    pub fn cover_all_keys(&self) -> bool {
        let mut covered_to = Bytes::new();
        for route in self.iter() {
            if route.range.start != covered_to {
                return false;
            }
            if route.range.end.is_empty() {
                return true;
            }
            covered_to = route.range.end.clone();
        }
        false
    }

    /// Asserts that the ranges are disjoint, and that their indexes agree.
    pub fn check_invariants(&self) {
        assert_eq!(self.by_start.len(), self.ranges.len());
        assert_eq!(self.by_seq.len(), self.ranges.len());
        for (id, (seq, route)) in &self.ranges {
            assert_eq!(*id, route.range.id);
            assert_eq!(self.by_start.get(&route.range.start), Some(id));
            assert_eq!(self.by_seq.get(seq), Some(id));
            assert!(
                *seq <= self.seq,
                "route of range {id} has seq {seq} > {}",
                self.seq
            );
        }
        let routes: Vec<_> = self.iter().collect();
        for [left, right] in routes.array_windows() {
            let (left, right) = (&left.range, &right.range);
            assert!(!left.overlaps(right), "{left:?} overlaps {right:?}");
        }
    }

    /// Whether `range` has no key, or is older than a known descriptor of it or of a range that it overlaps.
    fn is_stale(&self, range: &RangeDescriptor) -> bool {
        if !range.end.is_empty() && range.start >= range.end {
            return true;
        }
        if let Some(known) = self.get(range.id) {
            let (known, new) = (known.range.epoch, range.epoch);
            if new.version < known.version || new.conf_version < known.conf_version {
                return true;
            }
            if new == known {
                return false;
            }
        }
        let rank = |d: &RangeDescriptor| (d.epoch.version, d.epoch.conf_version);
        let mut others = self.overlapping(range).into_iter();
        others.any(|id| id != range.id && rank(&self.ranges[&id].1.range) >= rank(range))
    }

    fn overlapping(&self, range: &RangeDescriptor) -> Vec<RangeId> {
        let start = &range.start[..];
        let mut before = self.by_start.range::<[u8], _>((Unbounded, Excluded(start)));
        let from = self.by_start.range::<[u8], _>((Included(start), Unbounded));
        before
            .next_back()
            .into_iter()
            .chain(from.take_while(|(start, _)| range.end.is_empty() || *start < &range.end))
            .map(|(_, id)| *id)
            .filter(|id| self.ranges[id].1.range.overlaps(range))
            .collect()
    }

    fn remove(&mut self, id: RangeId) {
        if let Some((seq, route)) = self.ranges.remove(&id) {
            self.by_seq.remove(&seq);
            self.by_start.remove(&route.range.start);
        }
    }
}

#[cfg(test)]
mod tests;
