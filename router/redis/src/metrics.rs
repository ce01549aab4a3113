//! Counters of a frontend: requests by name, errors by kind, latencies of answers, bytes.
//!
//! All counters only grow. They are read while they grow, so two of them may differ by the latest
//! requests. The number of counters is bounded: names and kinds come from tables, and anything else
//! is counted as [`OTHER`].
//!
//! A connection counts into a [`CounterStripe`], chosen by its number, so that threads seldom write to the
//! same cache line. A reader adds up all stripes.

use std::sync::atomic::{AtomicU64, Ordering};

/// Stands for names and kinds that are in no table.
pub const OTHER: &str = "other";

/// Upper bounds of the buckets of latencies, in microseconds. The last bucket has no bound.
pub const LATENCY_BOUNDS_US: [u64; 19] = [
    10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000,
    500_000, 1_000_000, 2_000_000, 5_000_000, 10_000_000,
];

/// First words of RESP errors that are counted separately.
pub const RESP_ERRORS: &[&str] = &[
    "ERR",
    "WRONGTYPE",
    "CLUSTERDOWN",
    "UNKNOWN",
    "TRYAGAIN",
    "EXECABORT",
    "CROSSSLOT",
    "MOVED",
    "NOSCRIPT",
    "NOPROTO",
    "OOM",
    "WRONGPASS",
    "NOAUTH",
    "NOPERM",
    "LOADING",
    "BUSY",
];

/// About as many as the threads that serve connections at the same time.
pub(crate) const STRIPES: usize = 16;

/// The counters of one frontend.
pub struct FrontendMetrics {
    names: Vec<&'static str>,
    kinds: &'static [&'static str],
    stripes: Vec<CounterStripe>,
}

/// Counters that some of a frontend's connections share. Aligned, so that two stripes never share a
/// cache line.
#[repr(align(128))]
pub struct CounterStripe {
    /// Requests by index of their name; the last one is [`OTHER`].
    requests: Box<[AtomicU64]>,
    /// For the requests of each name: microseconds until they were answered, how many were refused before they began,
    /// how many were answered with an error.
    times_us: Box<[AtomicU64]>,
    rejected: Box<[AtomicU64]>,
    failed: Box<[AtomicU64]>,
    /// Errors by index of their kind; the last one is [`OTHER`].
    errors: Box<[AtomicU64]>,
    /// Answers by name and bucket of [`LATENCY_BOUNDS_US`]: all buckets of a name, then those of the next.
    latencies: Box<[AtomicU64]>,
    latency_sum_us: AtomicU64,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
}

/// Buckets of a histogram of latencies.
pub const BUCKETS: usize = LATENCY_BOUNDS_US.len() + 1;

/// Outcomes of the requests of one name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommandStats {
    /// Total time until they were answered, in microseconds.
    pub time_us: u64,
    /// Number of requests that were refused before they began.
    pub rejected: u64,
    /// Number of requests that were answered with an error after they began.
    pub failed: u64,
}

/// The counters of a frontend at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FrontendMetricsSnapshot {
    /// Requests by name: the names that were requested, and [`OTHER`].
    pub requests: Vec<(&'static str, u64)>,
    /// Outcomes of these requests, in the same order.
    pub outcomes: Vec<CommandStats>,
    /// Error replies by kind: all kinds, and [`OTHER`].
    pub errors: Vec<(&'static str, u64)>,
    /// Number of answers in each bucket of [`LATENCY_BOUNDS_US`]; not cumulative.
    pub latency_buckets: Vec<u64>,
    /// Total time of all answers, in microseconds.
    pub latency_sum_us: u64,
    /// Bytes received.
    pub bytes_in: u64,
    /// Bytes sent.
    pub bytes_out: u64,
}

impl FrontendMetrics {
    /// All counters are 0. `names` and `kinds` are the requests and errors that are counted
    /// separately.
    pub fn new(names: Vec<&'static str>, kinds: &'static [&'static str]) -> Self {
        let counters = |count: usize| (0..=count).map(|_| AtomicU64::new(0)).collect();
        let stripe = || CounterStripe {
            requests: counters(names.len()),
            times_us: counters(names.len()),
            rejected: counters(names.len()),
            failed: counters(names.len()),
            errors: counters(kinds.len()),
            latencies: (0..(names.len() + 1) * BUCKETS)
                .map(|_| AtomicU64::new(0))
                .collect(),
            latency_sum_us: AtomicU64::new(0),
            bytes_in: AtomicU64::new(0),
            bytes_out: AtomicU64::new(0),
        };
        FrontendMetrics {
            stripes: (0..STRIPES).map(|_| stripe()).collect(),
            names,
            kinds,
        }
    }

    /// The counters that connection `number` adds to.
    pub fn stripe(&self, number: u64) -> &CounterStripe {
        &self.stripes[number as usize % STRIPES]
    }

    /// The index of `kind` for [`CounterStripe::error`].
    pub fn kind(&self, kind: &[u8]) -> usize {
        let found = self.kinds.iter().position(|k| k.as_bytes() == kind);
        found.unwrap_or(self.kinds.len())
    }

    /// Requests, bytes received and bytes sent.
    pub fn totals(&self) -> [u64; 3] {
        let now = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        self.stripes
            .iter()
            .fold([0; 3], |[requests, bytes_in, bytes_out], s| {
                [
                    requests + s.requests.iter().map(now).sum::<u64>(),
                    bytes_in + now(&s.bytes_in),
                    bytes_out + now(&s.bytes_out),
                ]
            })
    }

    /// Number of answers to requests of the name with this index, in each bucket of [`LATENCY_BOUNDS_US`]; not cumulative.
    pub fn latencies(&self, index: usize) -> [u64; LATENCY_BOUNDS_US.len() + 1] {
        let mut counts = [0; BUCKETS];
        for stripe in &self.stripes {
            let buckets = &stripe.latencies[index * BUCKETS..][..BUCKETS];
            for (count, bucket) in counts.iter_mut().zip(buckets) {
                *count += bucket.load(Ordering::Relaxed);
            }
        }
        counts
    }

    /// The sums of the [`latencies`](Self::latencies) of all names that `counts` accepts.
    pub fn latencies_where(&self, counts: impl Fn(&str) -> bool) -> Vec<u64> {
        let names = self.names.iter().copied().chain([OTHER]).enumerate();
        let mut sums = vec![0; BUCKETS];
        for (index, _) in names.filter(|(_, name)| counts(name)) {
            for (sum, count) in sums.iter_mut().zip(self.latencies(index)) {
                *sum += count;
            }
        }
        sums
    }

    /// Error replies by kind: all kinds, and [`OTHER`].
    pub fn errors(&self) -> Vec<(&'static str, u64)> {
        let kinds = self.kinds.iter().copied().chain([OTHER]).enumerate();
        let count = |i: usize| {
            self.stripes
                .iter()
                .map(move |s| s.errors[i].load(Ordering::Relaxed))
        };
        kinds.map(|(i, kind)| (kind, count(i).sum())).collect()
    }

    /// The sums over all stripes.
    pub fn snapshot(&self) -> FrontendMetricsSnapshot {
        let sum = |counter: &dyn Fn(&CounterStripe) -> &AtomicU64| -> u64 {
            self.stripes
                .iter()
                .map(|stripe| counter(stripe).load(Ordering::Relaxed))
                .sum()
        };
        let names = self.names.iter().copied().chain([OTHER]).enumerate();
        let latency_buckets = self.latencies_where(|_| true);
        let outcomes = |i: usize| CommandStats {
            time_us: sum(&|s| &s.times_us[i]),
            rejected: sum(&|s| &s.rejected[i]),
            failed: sum(&|s| &s.failed[i]),
        };
        let (requests, outcomes) = names
            .map(|(i, name)| (i, (name, sum(&|s| &s.requests[i]))))
            .filter(|(_, (name, count))| *count > 0 || *name == OTHER)
            .map(|(i, request)| (request, outcomes(i)))
            .unzip();
        FrontendMetricsSnapshot {
            requests,
            outcomes,
            errors: self.errors(),
            latency_buckets,
            latency_sum_us: sum(&|s| &s.latency_sum_us),
            bytes_in: sum(&|s| &s.bytes_in),
            bytes_out: sum(&|s| &s.bytes_out),
        }
    }
}

impl CounterStripe {
    /// Counts requests of the name with this index. An index beyond the names counts as [`OTHER`].
    pub fn requests(&self, index: usize, count: u64) {
        let index = index.min(self.requests.len() - 1);
        self.requests[index].fetch_add(count, Ordering::Relaxed);
    }

    /// Adds the microseconds that requests of the name with this index took.
    pub fn took(&self, index: usize, micros: u64) {
        let index = index.min(self.times_us.len() - 1);
        self.times_us[index].fetch_add(micros, Ordering::Relaxed);
    }

    /// Counts a request of the name with this index that was refused before it began.
    pub fn rejected(&self, index: usize) {
        let index = index.min(self.rejected.len() - 1);
        self.rejected[index].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a request of the name with this index that was answered with an error.
    pub fn failed(&self, index: usize) {
        let index = index.min(self.failed.len() - 1);
        self.failed[index].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts an error of the kind with this index.
    pub fn error(&self, index: usize) {
        self.errors[index].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts `count` answers to requests of the name with this index, which took `micros` each.
    pub fn answered(&self, index: usize, micros: u64, count: u64) {
        let index = index.min(self.requests.len() - 1);
        let bucket = LATENCY_BOUNDS_US.partition_point(|bound| *bound < micros);
        self.latencies[index * BUCKETS + bucket].fetch_add(count, Ordering::Relaxed);
        let sum = micros.saturating_mul(count);
        self.latency_sum_us.fetch_add(sum, Ordering::Relaxed);
    }

    /// Counts bytes received.
    pub fn received(&self, bytes: usize) {
        self.bytes_in.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts bytes sent.
    pub fn sent(&self, bytes: usize) {
        self.bytes_out.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stripes_add_up_and_unknown_names_are_other() {
        let metrics = FrontendMetrics::new(vec!["get", "set"], RESP_ERRORS);
        metrics.stripe(1).requests(0, 3);
        metrics.stripe(2).requests(0, 1);
        metrics.stripe(2).requests(usize::MAX, 1);
        metrics.stripe(3).error(metrics.kind(b"WRONGTYPE"));
        metrics.stripe(3).error(metrics.kind(b"SURPRISE"));
        metrics.stripe(1).received(10);
        metrics.stripe(17).received(5);
        metrics.stripe(4).sent(7);
        let snapshot = metrics.snapshot();
        assert_eq!(snapshot.requests, [("get", 4), (OTHER, 1)]);
        let errors: Vec<_> = snapshot.errors.iter().filter(|(_, n)| *n > 0).collect();
        assert_eq!(errors, [&("WRONGTYPE", 1), &(OTHER, 1)]);
        assert_eq!((snapshot.bytes_in, snapshot.bytes_out), (15, 7));
    }

    #[test]
    fn a_bound_belongs_to_its_bucket() {
        let metrics = FrontendMetrics::new(vec!["get"], &[]);
        for micros in [0, 10, 11, 20, 10_000_000, 10_000_001] {
            metrics.stripe(0).answered(0, micros, 1);
            metrics.stripe(1).answered(usize::MAX, micros, 1);
        }
        assert_eq!(metrics.latencies(0)[..2], [2, 2]);
        let snapshot = metrics.snapshot();
        let filled: Vec<(usize, u64)> = snapshot
            .latency_buckets
            .iter()
            .copied()
            .enumerate()
            .filter(|(_, count)| *count > 0)
            .collect();
        assert_eq!(filled, [(0, 4), (1, 4), (18, 2), (19, 2)]);
        assert_eq!(snapshot.latency_sum_us, 2 * (10 + 11 + 20 + 20_000_001));
    }
}
