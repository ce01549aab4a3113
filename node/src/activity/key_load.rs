//! What a key has cost its leaders, as estimated from [samples](rangekv_store::measure::activity), and when that estimate means something.

use rangekv_router::last_minute::Summable;
use rangekv_store::measure::activity::RequestCost;
use serde::{Deserialize, Serialize};

/// With fewer samples, a key may have had only these requests, and not the hundreds for which each stands.
const SAMPLES_MIN: u64 = 4;

/// Sums over some time.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyLoad {
    /// Commands that have read the key. Each chunk of a large string counts.
    pub reads: u64,
    /// The same for writes.
    pub writes: u64,
    /// Of those commands and their replies.
    pub bytes: u64,
    /// The time that leaders have spent on evaluating them.
    pub time_us: u64,
    /// The sum of the waits for the key's lock. It is exact.
    pub waited_us: u64,
    /// The number of samples behind the estimates.
    pub samples: u64,
    /// Those of them that stand only for themselves, because so costly a command is always sampled.
    pub exact_samples: u64,
}

impl KeyLoad {
    pub(super) fn of_sample(writes: bool, weight: u64, cost: RequestCost) -> KeyLoad {
        KeyLoad {
            reads: u64::from(!writes) * weight,
            writes: u64::from(writes) * weight,
            bytes: cost.bytes * weight,
            time_us: cost.ns * weight / 1_000,
            waited_us: 0,
            samples: 1,
            exact_samples: u64::from(weight == 1),
        }
    }

    pub(super) fn of_wait(ns: u64) -> KeyLoad {
        KeyLoad {
            waited_us: ns / 1_000,
            ..KeyLoad::default()
        }
    }

    /// Whether chance can't explain the counts of requests.
    pub fn is_frequent(&self) -> bool {
        self.samples >= SAMPLES_MIN
    }

    /// Whether chance can't explain the bytes and the time.
    pub fn is_costly(&self) -> bool {
        self.is_frequent() || self.exact_samples > 0
    }
}

impl Summable for KeyLoad {
    fn add(&mut self, more: &KeyLoad) {
        self.reads += more.reads;
        self.writes += more.writes;
        self.bytes += more.bytes;
        self.time_us += more.time_us;
        self.waited_us += more.waited_us;
        self.samples += more.samples;
        self.exact_samples += more.exact_samples;
    }

    fn weight(&self) -> u64 {
        let (bytes, ns) = (self.bytes, (self.time_us + self.waited_us) * 1_000);
        self.reads + self.writes + RequestCost { bytes, ns }.chances()
    }
}
