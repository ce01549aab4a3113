//! Request streams: the calls to one range, which go to one store in one term.

use super::call::RangeCall;
use rangekv_proto::{INITIAL_TERM, RequestError, Route, StoreId};
use std::collections::VecDeque;
use std::hash::Hasher;
use std::sync::Arc;

/// A term in which no store ever leads. A request that carries it is refused with the name and term
/// of the leader. So the term is learned, at the price of one round trip, before anything is sent
/// under it.
pub(crate) const PROBE_TERM: u64 = INITIAL_TERM - 1;

/// A range with unanswered calls.
#[derive(Debug)]
pub(super) struct RequestStream {
    pub route: Arc<Route>,
    pub store: StoreId,
    pub term: u64,
    pub in_flight: usize,
    /// How many of them are writes whose outcome is being found out.
    pub ambiguous_results: usize,
    /// The tokens of those that wait for a read index, in order. Some may have ended meanwhile.
    pub asking: VecDeque<u64>,
    /// The greatest token of a call that the store accepted or may have accepted.
    pub accepted: u64,
    pub refused: Vec<RangeCall>,
    pub retry_at_ms: u64,
}

/// Hashes a range id by one multiplication.
#[derive(Default)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }
    fn write_u64(&mut self, id: u64) {
        self.0 = (self.0 ^ id).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }
}

impl RequestStream {
    /// Whether some of its calls wait to start over.
    pub fn has_refused(&self) -> bool {
        !self.refused.is_empty()
    }

    /// Whether nothing may be sent, because calls that were sent before may have to start over.
    pub fn is_recovering(&self) -> bool {
        self.ambiguous_results > 0 || self.has_refused()
    }

    /// What a request stream that a full queue has refused adds to its pause, in milliseconds. Otherwise long pipelines would keep the store busy
    /// with refusing them.
    pub fn extra_pause_ms(&self) -> u64 {
        match self.refused.first().and_then(|it| it.attempts.why.as_ref()) {
            Some(RequestError::Busy {
                retry_after_ms: 1..,
                ..
            }) => self.refused.len() as u64 / 2,
            _ => 0,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.in_flight == 0 && self.refused.is_empty()
    }

    pub fn same_bounds(&self, route: &Route) -> bool {
        let (mine, other) = (&self.route.range, &route.range);
        mine.id == other.id && mine.epoch.version == other.epoch.version
    }
}

/// The store to ask, and the term of the request. This is the known leader, unless it has just
/// denied that it leads. Otherwise it is one of the replicas in turn, beginning with this process's
/// own store.
pub(super) fn target(route: &Route, call: &RangeCall, local: StoreId) -> (StoreId, u64) {
    let attempts = &call.attempts;
    let last = attempts.last.filter(|last| last.range == route.range.id);
    if let Some(hint) = route.leader {
        let denied = attempts.another
            && last.is_some_and(|last| last.store == hint.store && last.term == hint.term);
        if !denied {
            let is_guess = hint.term == 0;
            return (hint.store, if is_guess { PROBE_TERM } else { hint.term });
        }
    }
    let replicas = &route.range.replicas;
    let position = |store| replicas.iter().position(|r| r.store == store);
    let next = match last.and_then(|last| position(last.store)) {
        Some(asked) => (asked + 1) % replicas.len(),
        None => position(local).unwrap_or(0),
    };
    // If no replica can name the leader's term, a leader may accept the call in any term.
    let may_probe = attempts.tries as usize <= 2 * replicas.len();
    let term = if may_probe { PROBE_TERM } else { 0 };
    (replicas.get(next).map_or(local, |r| r.store), term)
}
