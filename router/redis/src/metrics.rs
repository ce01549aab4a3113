//! Counters of a frontend: requests by name, errors by kind, latencies of answers, bytes.
//!
//! All counters only grow. They are read while they grow, so two of them may differ by the latest
//! requests. The number of counters is bounded: names and kinds come from tables, and anything else
//! is counted as [`OTHER`].
//!
//! A connection counts into a [`CounterStripe`], chosen by its number, so that threads seldom write to the
//! same cache line. A reader adds up all stripes.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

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
#[derive(Default)]
#[repr(align(128))]
pub struct CounterStripe {
    /// By the index of the requests' name; the last one is [`OTHER`].
    by_name: Box<[RequestCounters]>,
    /// Errors by index of their kind; the last one is [`OTHER`].
    errors: Box<[AtomicU64]>,
    latency_sum_us: AtomicU64,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
}

/// Counters for the requests of one name. See [`CommandStats`].
#[derive(Default)]
struct RequestCounters {
    requests: AtomicU64,
    time_us: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
    /// Answers in each bucket of [`LATENCY_BOUNDS_US`].
    latencies: [AtomicU64; BUCKETS],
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
        let stripe = || CounterStripe {
            by_name: (0..=names.len()).map(|_| Default::default()).collect(),
            errors: (0..=kinds.len()).map(|_| Default::default()).collect(),
            ..CounterStripe::default()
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
        let requests = (0..=self.names.len()).map(|i| self.sum(|s| &s.by_name[i].requests));
        let (bytes_in, bytes_out) = (self.sum(|s| &s.bytes_in), self.sum(|s| &s.bytes_out));
        [requests.sum(), bytes_in, bytes_out]
    }

    /// The sum of one counter over all stripes.
    fn sum(&self, counter: impl Fn(&CounterStripe) -> &AtomicU64) -> u64 {
        let counters = self.stripes.iter().map(counter);
        counters.map(|it| it.load(Relaxed)).sum()
    }

    /// Number of answers to requests of the name with this index, in each bucket of [`LATENCY_BOUNDS_US`]; not cumulative.
    pub fn latencies(&self, index: usize) -> [u64; BUCKETS] {
        std::array::from_fn(|bucket| self.sum(|s| &s.by_name[index].latencies[bucket]))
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
        let count = |i: usize| self.sum(|s| &s.errors[i]);
        kinds.map(|(i, kind)| (kind, count(i))).collect()
    }

    /// The sums over all stripes.
    pub fn snapshot(&self) -> FrontendMetricsSnapshot {
        let names = self.names.iter().copied().chain([OTHER]).enumerate();
        let outcomes = |i: usize| CommandStats {
            time_us: self.sum(|s| &s.by_name[i].time_us),
            rejected: self.sum(|s| &s.by_name[i].rejected),
            failed: self.sum(|s| &s.by_name[i].failed),
        };
        let (requests, outcomes) = names
            .map(|(i, name)| (i, (name, self.sum(|s| &s.by_name[i].requests))))
            .filter(|(_, (name, count))| *count > 0 || *name == OTHER)
            .map(|(i, request)| (request, outcomes(i)))
            .unzip();
        FrontendMetricsSnapshot {
            requests,
            outcomes,
            errors: self.errors(),
            latency_buckets: self.latencies_where(|_| true),
            latency_sum_us: self.sum(|s| &s.latency_sum_us),
            bytes_in: self.sum(|s| &s.bytes_in),
            bytes_out: self.sum(|s| &s.bytes_out),
        }
    }
}

impl CounterStripe {
    /// An index beyond the names counts as [`OTHER`].
    fn named(&self, index: usize) -> &RequestCounters {
        &self.by_name[index.min(self.by_name.len() - 1)]
    }

    /// Counts requests of the name with this index.
    pub fn requests(&self, index: usize, count: u64) {
        self.named(index).requests.fetch_add(count, Relaxed);
    }

    /// Adds the microseconds that requests of the name with this index took.
    pub fn took(&self, index: usize, micros: u64) {
        self.named(index).time_us.fetch_add(micros, Relaxed);
    }

    /// Counts a request of the name with this index that was refused before it began.
    pub fn rejected(&self, index: usize) {
        self.named(index).rejected.fetch_add(1, Relaxed);
    }

    /// Counts a request of the name with this index that was answered with an error.
    pub fn failed(&self, index: usize) {
        self.named(index).failed.fetch_add(1, Relaxed);
    }

    /// Counts an error of the kind with this index.
    pub fn error(&self, index: usize) {
        self.errors[index].fetch_add(1, Relaxed);
    }

    /// Counts `count` answers to requests of the name with this index, which took `micros` each.
    pub fn answered(&self, index: usize, micros: u64, count: u64) {
        let bucket = LATENCY_BOUNDS_US.partition_point(|bound| *bound < micros);
        self.named(index).latencies[bucket].fetch_add(count, Relaxed);
        let sum = micros.saturating_mul(count);
        self.latency_sum_us.fetch_add(sum, Relaxed);
    }

    /// Counts bytes received.
    pub fn received(&self, bytes: usize) {
        self.bytes_in.fetch_add(bytes as u64, Relaxed);
    }

    /// Counts bytes sent.
    pub fn sent(&self, bytes: usize) {
        self.bytes_out.fetch_add(bytes as u64, Relaxed);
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
