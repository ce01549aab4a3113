//! A running mean that threads share.

use std::sync::atomic::{AtomicU64, Ordering};

/// The mean of about the last `OF` values. It begins at 0.
#[derive(Default)]
pub struct MovingAverage<const OF: u64>(AtomicU64);

impl<const OF: u64> MovingAverage<OF> {
    /// The mean so far.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts a value. Of two threads that do so at once, one may lose its value.
    pub fn add(&self, value: u64) {
        let mean = self.get();
        self.0
            .store(mean - mean / OF + value / OF, Ordering::Relaxed);
    }
}
