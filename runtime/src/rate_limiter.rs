//! How many bytes per second background work may take. A store has one rate limiter for its snapshots, sent and received
//! ones together, one for its compactions, and one for the entries that it reads for replicas that lag.
//!
//! The rate follows the clients. While they wait for the worker or the disk, it falls by a third five times a second.
//! Otherwise it rises by a twentieth. So a quiet store moves its data quickly, and a busy one slowly. After a pause it
//! starts low again. Urgent work names a rate that it keeps.

use crate::clock;
use crate::worker_threads::mailbox::Mailbox;
use parking_lot::Mutex;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The least rate of snapshots and compactions, bytes per second.
pub const RATE_MIN: u64 = 4 << 20;
/// The least rate for ranges that one more loss could take the majority from, bytes per second.
pub const RATE_AT_RISK: u64 = 32 << 20;
/// The greatest rate of reads from the log, and of compactions that are in time, bytes per second.
pub const RATE_MAX: u64 = 256 << 20;
/// After a pause of this length the rate is [`RATE_AT_RISK`] at most: the clients may have changed.
const PAUSE: Duration = Duration::from_secs(2);
/// Urgent work delays each piece of other work by about so much at most, even if it lasts for hours.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// The time between two changes of the rate.
const STEP: Duration = Duration::from_millis(200);
/// The growth of the log is measured over this time, or more, ns.
const MEASURE_NS: u64 = 1_000_000_000;

/// The least rate of a snapshot, bytes per second. It may wait unless its range is at risk.
pub fn least_rate(may_wait: bool) -> u64 {
    if may_wait { RATE_MIN } else { RATE_AT_RISK }
}

/// Limits the bytes per second of background work, at a rate that follows the clients' load.
pub struct RateLimiter {
    pace: Mutex<RateLimiterState>,
    mailbox: Arc<Mailbox>,
}

struct RateLimiterState {
    rate_min: u64,
    rate_max: u64,
    rate: u64,
    changed: Instant,
    /// When all that was let through has passed.
    free_at: Instant,
    /// As `free_at`, for work that keeps [`RATE_AT_RISK`] or more. That waits for no other work.
    urgent_free_at: Instant,
}

impl RateLimiter {
    /// A rate limiter within `rates`, bytes per second. It starts with a quarter of the greatest.
    pub fn new(rates: RangeInclusive<u64>, mailbox: Arc<Mailbox>) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(RateLimiter {
            pace: Mutex::new(RateLimiterState::new(rates, now)),
            mailbox,
        })
    }

    /// Sleeps until `bytes` may pass, at `rate_min` bytes per second or more.
    pub fn wait(&self, bytes: u64, rate_min: u64) {
        let (now_us, step_us) = (clock::mono_ns() / 1_000, STEP.as_micros() as u64);
        let is_strained = self.mailbox.pacer.lock().is_strained(now_us, step_us);
        let now = Instant::now();
        let mut pace = self.pace.lock();
        pace.follow(is_strained, now);
        let pause = pace.reserve(bytes, rate_min, now);
        drop(pace);
        std::thread::sleep(pause);
    }
}

impl RateLimiterState {
    fn new(rates: RangeInclusive<u64>, now: Instant) -> Self {
        let (rate_min, rate_max) = rates.into_inner();
        RateLimiterState {
            rate_min,
            rate_max,
            rate: (rate_max / 4).max(rate_min),
            changed: now,
            free_at: now,
            urgent_free_at: now,
        }
    }

    /// Changes the rate, once in a [`STEP`].
    fn follow(&mut self, is_strained: bool, now: Instant) {
        if now < self.changed + STEP {
            return;
        }
        if now > self.changed + PAUSE {
            self.rate = self.rate.min(RATE_AT_RISK);
        }
        self.changed = now;
        self.rate = if is_strained {
            self.rate / 3 * 2
        } else {
            self.rate / 20 * 21
        };
        self.rate = self.rate.min(self.rate_max).max(self.rate_min);
    }

    /// How long these bytes have to wait.
    fn reserve(&mut self, bytes: u64, rate_min: u64, now: Instant) -> Duration {
        let rate = self.rate.max(rate_min).min(self.rate_max);
        let time = Duration::from_secs_f64(bytes as f64 / rate as f64);
        let book = |free_at: &mut Instant| {
            let begin = now.max(*free_at);
            *free_at = begin + time;
            begin - now
        };
        if rate_min < RATE_AT_RISK {
            return book(&mut self.free_at);
        }
        if self.free_at < now + DELAY_MAX {
            book(&mut self.free_at);
        }
        book(&mut self.urgent_free_at)
    }
}

/// How quickly the log grows.
#[derive(Default)]
pub struct RaftLogGrowth {
    /// When it was last measured, monotonic ns, and the bytes written until then.
    measured: (u64, u64),
    rate: u64,
}

impl RaftLogGrowth {
    /// Bytes per second, if `bytes` have been written until `now_ns`.
    pub fn rate(&mut self, now_ns: u64, bytes: u64) -> u64 {
        let (then_ns, before) = self.measured;
        if now_ns >= then_ns + MEASURE_NS {
            self.rate = (bytes - before) * 1_000 / ((now_ns - then_ns) / 1_000_000);
            self.measured = (now_ns, bytes);
        }
        self.rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    #[test]
    fn what_passes_is_spaced_out_and_idle_time_is_no_credit() {
        let now = Instant::now();
        let mut pace = RateLimiterState::new(RATE_MIN..=40 * MB, now);
        let mut wait_ms = |bytes, rate_min, at| pace.reserve(bytes, rate_min, at).as_millis();
        assert_eq!(wait_ms(5 * MB, RATE_MIN, now), 0);
        assert_eq!(wait_ms(32 * MB, RATE_AT_RISK, now), 0);
        assert_eq!(wait_ms(MB, RATE_MIN, now), 1_500);
        assert_eq!(
            wait_ms(MB, RATE_AT_RISK, now),
            1_000,
            "behind urgent work alone"
        );
        let later = now + Duration::from_secs(100);
        assert_eq!(wait_ms(10 * MB, RATE_MIN, later), 0);
        assert_eq!(wait_ms(1, RATE_MIN, later), 1_000);
    }

    #[test]
    fn long_urgent_work_does_not_starve_other_work() {
        let mut now = Instant::now();
        let mut pace = RateLimiterState::new(RATE_MIN..=RATE_AT_RISK, now);
        for _ in 0..100 {
            for _ in 0..32 {
                now += pace.reserve(MB, RATE_AT_RISK, now);
            }
            assert!(pace.reserve(MB, RATE_MIN, now) < 2 * DELAY_MAX);
        }
    }

    #[test]
    fn not_even_a_range_at_risk_takes_more_than_the_setting() {
        let now = Instant::now();
        // It lies below the least rate.
        let setting = 2 * MB;
        let mut pace = RateLimiterState::new(RATE_MIN..=setting, now);
        pace.reserve(4 * MB, RATE_AT_RISK, now);
        assert_eq!(pace.reserve(1, RATE_MIN, now).as_secs(), 2);
    }

    #[test]
    fn the_rate_follows_the_clients() {
        let mut now = Instant::now();
        let mut pace = RateLimiterState::new(RATE_MIN..=256 * MB, now);
        let mut after = |steps: u32, is_strained| {
            for _ in 0..steps {
                now += STEP;
                pace.follow(is_strained, now);
            }
            pace.rate / MB
        };
        assert!(after(5, true) < 10, "clients wait");
        assert_eq!(after(50, true), 4);
        assert!(after(10, false) > 5);
        assert_eq!(after(100, false), 256);
        pace.follow(false, now + 2 * PAUSE);
        assert!(pace.rate < 40 * MB, "after a pause");
    }

    #[test]
    fn the_rate_is_that_of_the_last_whole_measurement() {
        let mut growth = RaftLogGrowth::default();
        assert_eq!(growth.rate(100 * MEASURE_NS, 5_000), 50);
        assert_eq!(growth.rate(100 * MEASURE_NS + 1, 6_000), 50);
        assert_eq!(growth.rate(102 * MEASURE_NS, 9_000), 2_000);
    }
}
