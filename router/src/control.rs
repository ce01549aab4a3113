//! Retries the calls that a node makes for the cluster itself: heartbeats, commands of the placement driver, splits and merges.
//!
//! The same [`RetryPolicy`] decides as for clients' commands. But these calls don't go through a
//! [`Dispatcher`](crate::dispatch::Dispatcher): they name a range instead of a key, are valid in any term, and must reach
//! range 1 before any route is known.
//!
//! Invariant: a call that is not repeatable is sent again only after an error that proves that nothing was proposed.

use crate::cache::{RequestTarget, Routes, SharedRouteCache};
use crate::retry::{FailedAttempt, RetryAction, RetryPolicy, RouterError};
use rangekv_proto::{LeaderHint, PLACEMENT_RANGE, RangeId, RequestError, StoreId};

/// The version of range 1, whose bounds never change.
pub const PLACEMENT_VERSION: u64 = 1;

/// One call to the leader of a range. Its caller alternates between [`choose`](Self::choose) and
/// [`on_error`](Self::on_error).
#[derive(Debug)]
pub struct ControlPlaneCall {
    range: RangeId,
    is_repeatable: bool,
    deadline_ms: u64,
    tries: u32,
    at_once: u32,
    asked: Option<RequestTarget>,
    /// The leader that the last error has named. The cache can't keep it while it has no route.
    told: Option<LeaderHint>,
}

impl ControlPlaneCall {
    /// A call that has not been sent. A repeatable one may be carried out twice.
    pub fn new(range: RangeId, is_repeatable: bool, deadline_ms: u64) -> Self {
        ControlPlaneCall {
            range,
            is_repeatable,
            deadline_ms,
            tries: 0,
            at_once: 0,
            asked: None,
            told: None,
        }
    }

    /// Begins a try. Returns the store to ask: the known leader, or else the members in turn. `known` lists all stores
    /// whose addresses the node knows. The error counts as the try's response.
    pub fn choose(
        &mut self,
        routes: &Routes,
        known: impl FnOnce() -> Vec<StoreId>,
    ) -> Result<RequestTarget, RequestError> {
        self.tries += 1;
        self.asked = self.locate(routes, known);
        let unknown = || format!("no route to range {} is known", self.range);
        self.asked
            .ok_or_else(|| RequestError::Unavailable(unknown()))
    }

    /// Takes in the error of a try. Returns the time of the next try, or the error that ends the call.
    pub fn on_error(
        &mut self,
        error: &RequestError,
        cache: &SharedRouteCache,
        now_ms: u64,
    ) -> Result<u64, RouterError> {
        self.told = match error {
            RequestError::NotLeader { leader, .. } => *leader,
            _ => None,
        };
        let learns = |asked| cache.on_error(&asked, error);
        let attempt = FailedAttempt {
            now_ms,
            deadline_ms: self.deadline_ms,
            tries: self.tries,
            read_only: self.is_repeatable,
            asked: self.asked.unwrap_or_default(),
            routes_changed: self.asked.is_some_and(learns),
        };
        match RetryPolicy::without_pipeline().next(error, &attempt, &mut self.at_once) {
            RetryAction::GiveUp(error) => Err(error),
            RetryAction::RetryAt { when_ms, .. } => Ok(when_ms),
        }
    }

    fn locate(
        &self,
        routes: &Routes,
        known: impl FnOnce() -> Vec<StoreId>,
    ) -> Option<RequestTarget> {
        let (route, is_placement) = (routes.by_id(self.range), self.range == PLACEMENT_RANGE);
        let version = route.map(|route| route.range.epoch.version);
        let version = version.or(is_placement.then_some(PLACEMENT_VERSION))?;
        let (store, term) = match (route.and_then(|route| route.leader).or(self.told), route) {
            (Some(hint), _) => (hint.store, hint.term),
            // A store that has just joined knows some stores, but no ranges.
            (None, None) => (turn(&known(), &[], self.tries)?, 0),
            (None, Some(route)) => {
                let members: Vec<StoreId> = route.range.replicas.iter().map(|r| r.store).collect();
                // The known members of range 1 may all have been replaced, and no other range would tell.
                let mut others = if is_placement { known() } else { Vec::new() };
                others.retain(|store| !members.contains(store));
                (turn(&members, &others, self.tries)?, 0)
            }
        };
        Some(RequestTarget {
            range: self.range,
            version,
            store,
            term,
        })
    }
}

/// The store to ask at a try: the members in turn, and every fourth time one of the others, if there are any.
fn turn(members: &[StoreId], others: &[StoreId], tries: u32) -> Option<StoreId> {
    let tries = tries as usize;
    if tries % 4 == 3 && !others.is_empty() {
        return Some(others[tries / 4 % others.len()]);
    }
    members.get(tries % members.len().max(1)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stores(ids: &[u64]) -> Vec<StoreId> {
        ids.iter().map(|id| StoreId(*id)).collect()
    }

    #[test]
    fn members_are_asked_in_turn_and_other_stores_now_and_then() {
        let asked = |members: &[u64], others: &[u64]| -> Vec<u64> {
            (1..=12)
                .filter_map(|tries| Some(turn(&stores(members), &stores(others), tries)?.0))
                .collect()
        };
        assert_eq!(
            asked(&[1, 2, 3], &[8, 9]),
            [2, 3, 8, 2, 3, 1, 9, 3, 1, 2, 8, 1]
        );
        assert_eq!(asked(&[1, 2, 3], &[]), [2, 3, 1, 2, 3, 1, 2, 3, 1, 2, 3, 1]);
        assert!(asked(&[], &[]).is_empty());
    }

    #[test]
    fn range_1_is_found_without_a_route_and_only_a_repeatable_call_is_sent_twice() {
        for is_repeatable in [true, false] {
            let (cache, routes) = (SharedRouteCache::new(), Routes::default());
            let mut call = ControlPlaneCall::new(PLACEMENT_RANGE, is_repeatable, 1_000);
            let asked =
                |call: &mut ControlPlaneCall| call.choose(&routes, || stores(&[4])).unwrap().store;
            assert_eq!(asked(&mut call), StoreId(4));
            let (range, store) = (PLACEMENT_RANGE, StoreId(5));
            let leader = Some(LeaderHint { store, term: 7 });
            let moved = RequestError::NotLeader { range, leader };
            assert_eq!(call.on_error(&moved, &cache, 1), Ok(1));
            assert_eq!(asked(&mut call), store);
            let lost = RequestError::OutcomeUnknown("no answer".into());
            assert_eq!(call.on_error(&lost, &cache, 2).is_ok(), is_repeatable);
        }
    }
}
