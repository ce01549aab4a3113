//! Which range holds a key and which store leads it, as far as this process knows.
//!
//! The cache is filled from the placement driver and the local store, and corrected by the errors
//! of stores. It may be stale at any time: every request carries the version and the term by which
//! it was routed, and a store refuses a request if they no longer hold.
//!
//! Invariants of a [`Routes`]:
//! - Routes are sorted by start key and do not overlap; there may be gaps.
//! - The epoch at a key never goes back: of two overlapping descriptors the one with the greater
//!   version stays, at equal versions the one with the greater `conf_version`.
//! - The term of a range's leader hint never goes back, but a hint that was disproved is forgotten. A hint of term 0 is a
//!   guess, which any real one replaces.

mod shared;

pub use shared::{RouteSnapshot, SharedRouteCache};

use crate::bugs::{self, Bug};
use crate::dispatch::PROBE_TERM;
use rangekv_proto::{
    LeaderHint, RangeDescriptor, RangeId, Request, RequestBody, RequestError, RequestStreamTag,
    Route, StoreId, TraceMark,
};
use std::sync::Arc;

/// A request that is unanswered for so long may be lost, in a store that is silent or [deposed](RequestTarget::is_deposed), ms.
pub(crate) const LOST_AFTER_MS: u64 = 1_000;
/// From then on its sender looks at this interval whether it is, ms.
pub(crate) const LOST_CHECK_MS: u64 = 250;

/// The range and store that a request was sent to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestTarget {
    /// The range that the request was for.
    pub range: RangeId,
    /// `epoch.version` that the request carried.
    pub version: u64,
    /// The store that was asked.
    pub store: StoreId,
    /// The term that the request carried; 0 = any.
    pub term: u64,
}

impl RequestTarget {
    /// The range of `route`, at this store and in this term.
    pub(crate) fn new(route: &Route, store: StoreId, term: u64) -> Self {
        RequestTarget {
            range: route.range.id,
            version: route.range.epoch.version,
            store,
            term,
        }
    }

    /// A request for this target, outside any request stream and trace.
    pub(crate) fn request(self, body: RequestBody) -> Request {
        Request {
            range: self.range,
            version: self.version,
            term: self.term,
            mark: TraceMark::NONE,
            request_stream: RequestStreamTag::NONE,
            body,
        }
    }

    /// Whether the range, which holds `key`, has a later leader. If the old one has hung, its response never comes, although its
    /// connection lasts. A node can't always see that it is [silent](crate::stores::StoreSender::is_silent): they may share no range.
    pub(crate) fn is_deposed(&self, routes: &Routes, key: &[u8]) -> bool {
        let route = routes.lookup(key).filter(|it| it.range.id == self.range);
        let leader = route.and_then(|route| route.leader);
        self.term > PROBE_TERM && leader.is_some_and(|it| it.term > self.term)
    }
}

/// The known routes, as an immutable value: each change makes a new one.
#[derive(Clone, Debug, Default)]
pub struct Routes {
    routes: Vec<Arc<Route>>,
}

impl Routes {
    /// The route of the range that holds `key`.
    pub fn lookup(&self, key: &[u8]) -> Option<&Arc<Route>> {
        let after = self.routes.partition_point(|r| r.range.start[..] <= *key);
        let route = &self.routes[after.checked_sub(1)?];
        route.range.contains(key).then_some(route)
    }

    /// The route of the range that holds the keys just before `key`.
    pub fn lookup_before(&self, key: &[u8]) -> Option<&Arc<Route>> {
        let after = self.routes.partition_point(|r| r.range.start[..] < *key);
        let route = &self.routes[after.checked_sub(1)?];
        (route.range.end.is_empty() || *key <= route.range.end[..]).then_some(route)
    }

    /// The route of the range with this id. Takes linear time.
    pub fn by_id(&self, range: RangeId) -> Option<&Arc<Route>> {
        Some(&self.routes[self.index_of(range)?])
    }

    /// The routes that overlap `[start, end)` (`end` empty = unbounded), in key order.
    pub fn span(&self, start: &[u8], end: &[u8]) -> &[Arc<Route>] {
        let from = self.count_before(start);
        let to = match end {
            [] => self.routes.len(),
            _ => self.routes.partition_point(|r| r.range.start[..] < *end),
        };
        &self.routes[from..to.max(from)]
    }

    /// All routes in key order.
    pub fn routes(&self) -> &[Arc<Route>] {
        &self.routes
    }

    /// Takes in a descriptor and a leader hint. Returns whether anything was new.
    pub fn apply(&mut self, descriptor: RangeDescriptor, leader: Option<LeaderHint>) -> bool {
        // A descriptor of an empty or inverted span would break the order of the routes.
        if !descriptor.end.is_empty() && descriptor.end <= descriptor.start {
            return false;
        }
        let age = |d: &RangeDescriptor| (d.epoch.version, d.epoch.conf_version);
        let from = self.count_before(&descriptor.start);
        let count = self.span(&descriptor.start, &descriptor.end).len();
        let overlapped = &self.routes[from..from + count];
        if !overlapped.is_empty() && bugs::active(Bug::RangeCacheNeverInvalidated) {
            return false;
        }
        if let [known] = overlapped
            && known.range == descriptor
        {
            return leader.is_some_and(|hint| self.set_leader(from, hint));
        }
        let is_as_new = |known: &Arc<Route>| age(&known.range) >= age(&descriptor);
        if overlapped.iter().any(is_as_new) {
            return false;
        }
        // A leader hint stays valid when the bounds change, as long as the leader is still a
        // member.
        let is_member = |hint: &LeaderHint| descriptor.replica_on(hint.store).is_some();
        let mut same = overlapped.iter().filter(|r| r.range.id == descriptor.id);
        let known = same.find_map(|r| r.leader).filter(is_member);
        // After a split, the right range is most likely first led by the left range's leader.
        let left = overlapped.iter().find_map(|r| r.leader).filter(is_member);
        let guess = left.map(|hint| LeaderHint { term: 0, ..hint });
        let leader = match (leader, known) {
            (Some(new), Some(old)) if old.term > new.term => Some(old),
            (Some(new), _) => Some(new),
            (None, known) => known.or(guess),
        };
        let route = Arc::new(Route {
            range: descriptor,
            leader,
        });
        self.routes.splice(from..from + count, [route]);
        true
    }

    /// Takes in `error`, the answer to a request that was sent as `asked`. Returns whether anything
    /// was new.
    pub fn on_error(&mut self, asked: &RequestTarget, error: &RequestError) -> bool {
        match error {
            RequestError::NotLeader {
                range,
                leader: Some(hint),
            } => {
                let Some(i) = self.index_of(*range) else {
                    return false;
                };
                let asked_the_hint = hint.store == asked.store && hint.term <= asked.term;
                if asked_the_hint {
                    return self.suspect(asked);
                }
                match self.routes[i].leader {
                    // The store that our hint names has just denied that it leads.
                    Some(known)
                        if known.store == asked.store
                            && known.term <= asked.term.max(hint.term) =>
                    {
                        self.replace_leader(i, Some(*hint))
                    }
                    _ => self.set_leader(i, *hint),
                }
            }
            RequestError::NotLeader { leader: None, .. }
            | RequestError::RangeNotFound { .. }
            | RequestError::Unavailable(_)
            | RequestError::OutcomeUnknown(_) => self.suspect(asked),
            RequestError::EpochNotMatch { current } => {
                let mut routes_changed = false;
                for descriptor in current {
                    routes_changed |= self.apply(descriptor.clone(), None);
                }
                routes_changed
            }
            RequestError::Busy { .. } | RequestError::Invalid(_) | RequestError::AtWork => false,
        }
    }

    /// Forgets the leader hint under which a request was sent, if the store did not answer like a
    /// leader.
    pub fn suspect(&mut self, asked: &RequestTarget) -> bool {
        let is_asked = |hint: LeaderHint| hint.store == asked.store && hint.term <= asked.term;
        let at = self.index_of(asked.range);
        at.is_some_and(|i| {
            self.routes[i].leader.is_some_and(is_asked) && self.replace_leader(i, None)
        })
    }

    /// Panics unless the routes are in order and disjoint.
    pub fn check_invariants(&self) {
        for [left, right] in self.routes.array_windows() {
            let (left, right) = (&left.range, &right.range);
            let is_before = !left.end.is_empty() && left.end <= right.start;
            assert!(is_before, "routes overlap: {left:?} and {right:?}");
        }
    }

    /// How many routes end at or before `key`.
    fn count_before(&self, key: &[u8]) -> usize {
        self.routes
            .partition_point(|r| !r.range.end.is_empty() && r.range.end[..] <= *key)
    }

    // Errors are rare and there are thousands of ranges at most, so there is no second index by id.
    fn index_of(&self, range: RangeId) -> Option<usize> {
        self.routes.iter().position(|r| r.range.id == range)
    }

    fn set_leader(&mut self, i: usize, hint: LeaderHint) -> bool {
        match self.routes[i].leader {
            Some(known) if known.term >= hint.term => false,
            _ => self.replace_leader(i, Some(hint)),
        }
    }

    fn replace_leader(&mut self, i: usize, leader: Option<LeaderHint>) -> bool {
        let kept = bugs::active(Bug::RangeCacheNeverInvalidated) && self.routes[i].leader.is_some();
        if self.routes[i].leader == leader || kept {
            return false;
        }
        let range = self.routes[i].range.clone();
        self.routes[i] = Arc::new(Route { range, leader });
        true
    }
}

#[cfg(test)]
mod tests;
