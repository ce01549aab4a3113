//! Commands and bytes per second of a frontend, for `INFO`.
//!
//! The rates need no counters of their own: the frontend's driver samples the frontend's counters
//! [twice a second](SAMPLE_EVERY_MS), and a rate is their growth over the last two seconds.

use parking_lot::Mutex;
use std::collections::VecDeque;

/// Time between two samples of the counters, in milliseconds.
pub const SAMPLE_EVERY_MS: u64 = 500;
const SAMPLES: usize = 5;

/// Commands, bytes received and bytes sent: in total, or per second.
pub(super) type TrafficTotals = [u64; 3];

/// Commands and bytes per second, for `INFO`.
#[derive(Default)]
pub(super) struct ThroughputRates {
    // Held for a few instructions, twice a second and by INFO.
    samples: Mutex<VecDeque<(u64, TrafficTotals)>>,
}

impl ThroughputRates {
    /// Takes in the counters as they are at `now_ms`.
    pub fn sample(&self, now_ms: u64, totals: TrafficTotals) {
        let mut samples = self.samples.lock();
        if samples.len() == SAMPLES {
            samples.pop_front();
        }
        samples.push_back((now_ms, totals));
    }

    /// Rates over the last samples; 0 until there are two.
    pub fn per_second(&self) -> TrafficTotals {
        let samples = self.samples.lock();
        let (Some((from_ms, before)), Some((to_ms, now))) = (samples.front(), samples.back())
        else {
            return TrafficTotals::default();
        };
        let elapsed_ms = to_ms.saturating_sub(*from_ms);
        let rate = |i: usize| {
            let more = now[i].saturating_sub(before[i]);
            let rate = more.saturating_mul(1000).checked_div(elapsed_ms);
            rate.unwrap_or(0)
        };
        std::array::from_fn(rate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_those_of_the_last_samples() {
        let rates = ThroughputRates::default();
        assert_eq!(rates.per_second(), [0, 0, 0]);
        rates.sample(1_000, [1_000_000, 7, 7]);
        assert_eq!(rates.per_second(), [0, 0, 0]);
        for n in 1..=5 {
            rates.sample(1_000 + n * 500, [1_000_000 + n * 50, 7 + n, 7]);
        }
        assert_eq!(rates.per_second(), [100, 2, 0]);
    }
}
