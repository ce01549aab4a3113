//! Chooses the requests of a frontend that are traced, and collects metrics about them for the
//! process's [`Tracer`].
//!
//! A request that is not traced costs its frontend one subtraction. The metrics of a traced request are
//! noted while it runs, by the [`Dispatcher`](crate::dispatch::Dispatcher) that sends its calls.

use rangekv_proto::{RangeId, StoreId, TraceMark};

/// Receives the traced requests of a process.
pub trait Tracer: Send + Sync {
    /// The share of requests to be traced, 0 to 1.
    fn share(&self) -> f64;

    /// A random seed for one connection of a frontend.
    fn seed(&self) -> u64;

    /// Nanoseconds since the Unix epoch.
    fn unix_ns(&self) -> u64;

    /// Takes in a traced request that was answered. Never blocks.
    fn answered(&self, request: AnsweredTrace);
}

/// A traced request that was answered.
#[derive(Clone, Debug, PartialEq)]
pub struct AnsweredTrace {
    /// The mark of its calls.
    pub mark: TraceMark,
    /// Name of the command.
    pub name: &'static str,
    /// When it was read, Unix ns.
    pub began_ns: u64,
    /// When its reply stood in the connection's buffer, Unix ns.
    pub ended_ns: u64,
    /// The calls that it made.
    pub asked: TracedCalls,
    /// The first word of an error reply.
    pub error: Option<String>,
}

/// The calls of a request to ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TracedCalls {
    /// The ranges, each once; at most the first 16.
    pub ranges: Vec<RangeId>,
    /// The store that was asked last.
    pub store: Option<StoreId>,
    /// Number of calls, retries included.
    pub questions: u64,
}

/// Most ranges that are listed for one request.
const RANGES_MAX: usize = 16;

impl TracedCalls {
    /// Notes a call for `range` to `store`.
    pub fn note(&mut self, range: RangeId, store: StoreId) {
        self.questions += 1;
        self.store = Some(store);
        self.list(range);
    }

    /// Adds the calls that were noted elsewhere.
    pub fn add(&mut self, other: &TracedCalls) {
        self.questions += other.questions;
        self.store = other.store.or(self.store);
        other.ranges.iter().for_each(|range| self.list(*range));
    }

    fn list(&mut self, range: RangeId) {
        if self.ranges.len() < RANGES_MAX && !self.ranges.contains(&range) {
            self.ranges.push(range);
        }
    }
}

/// A traced command that is not answered yet.
#[derive(Debug)]
pub struct PendingTrace {
    /// The command's number on its connection.
    pub command: u64,
    /// The mark of its calls.
    pub mark: TraceMark,
    /// Name of the command.
    pub name: &'static str,
    /// When it was read, Unix ns.
    pub began_ns: u64,
    /// The calls so far.
    pub asked: TracedCalls,
}

/// Selects requests, each with the same probability and independently of the others.
#[derive(Debug)]
pub struct TraceSampler {
    share: f64,
    state: u64,
    /// Requests up to the next one that is selected, that one included.
    left: u64,
}

impl TraceSampler {
    /// Selects a `share` of all requests, by the random `seed`.
    pub fn new(share: f64, seed: u64) -> Self {
        let mut sampler = TraceSampler {
            share,
            state: seed,
            left: u64::MAX,
        };
        sampler.draw();
        sampler
    }

    /// Takes in a request. Returns its mark, or [`TraceMark::NONE`] if it is not traced.
    #[inline]
    pub fn mark(&mut self) -> TraceMark {
        self.left -= 1;
        match self.left {
            0 => {
                self.draw();
                TraceMark(self.random().max(1))
            }
            _ => TraceMark::NONE,
        }
    }

    /// Draws the distance to the next selected request, which is geometrically distributed.
    fn draw(&mut self) {
        // In (0, 1], because 0 has no logarithm.
        let unit = ((self.random() >> 11) + 1) as f64 / (1u64 << 53) as f64;
        self.left = match self.share {
            share if share >= 1.0 => 1,
            share if share > 0.0 => {
                let gap = unit.ln() / (-share).ln_1p();
                1 + gap.min(1e18) as u64
            }
            _ => u64::MAX,
        };
    }

    /// SplitMix64.
    fn random(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.state)
    }
}

/// The finalizer of SplitMix64: different numbers give different results, and only 0 gives 0.
pub fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn draws_the_share_that_it_is_told() {
        for (share, least, most) in [
            (1.0, 100_000, 100_000),
            (0.0, 0, 0),
            (0.1, 9_000, 11_000),
            (0.001, 50, 150),
        ] {
            let mut sampler = TraceSampler::new(share, 42);
            let drawn = (0..100_000).filter(|_| sampler.mark().is_some()).count();
            assert!((least..=most).contains(&drawn), "{share}: {drawn}");
        }
        let mut off = TraceSampler::new(0.0, 0);
        assert!((0..1000).all(|_| !off.mark().is_some()));
    }

    #[test]
    fn first_requests_are_drawn_as_often_as_others() {
        let first =
            (0..10_000u64).filter(|seed| TraceSampler::new(0.1, mix(*seed + 1)).mark().is_some());
        assert!((800..1200).contains(&first.count()));
    }

    #[test]
    fn what_was_asked_is_bounded() {
        let mut asked = TracedCalls::default();
        for n in 0..100 {
            asked.note(RangeId(n / 2), StoreId(n));
        }
        assert_eq!((asked.ranges.len(), asked.questions), (RANGES_MAX, 100));
        assert_eq!(asked.store, Some(StoreId(99)));
    }
}
