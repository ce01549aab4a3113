//! Counts the keys that reads find and miss, by Redis database.
//!
//! Every GET counts here, so each thread has its own counters, or shares them with few others.

use super::Counter;
use rangekv_model::eval::KeyLookupCounts;
use std::sync::atomic::{AtomicUsize, Ordering};

const STRIPES: usize = 16;
const DATABASES: usize = 256;

/// Hits and misses since the start, for each stripe and each database.
#[derive(Debug)]
pub struct DatabaseLookups(Box<[[Counter; 2]]>);

impl Default for DatabaseLookups {
    fn default() -> Self {
        Self(Box::from_iter(
            (0..STRIPES * DATABASES).map(|_| Default::default()),
        ))
    }
}

impl DatabaseLookups {
    /// Adds the lookups of one evaluation.
    #[inline]
    pub fn count(&self, lookups: KeyLookupCounts) {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % STRIPES);
        let counts = [lookups.all.saturating_sub(lookups.missed), lookups.missed];
        let counters = &self.0[STRIPE.with(|it| it * DATABASES) + usize::from(lookups.database)];
        for (counter, more) in counters.iter().zip(counts).filter(|(_, more)| *more > 0) {
            counter.add(more.into());
        }
    }

    /// The hits and the misses of `database`.
    pub fn of(&self, database: u8) -> [u64; 2] {
        let stripes = self.0.iter().skip(database.into()).step_by(DATABASES);
        stripes.fold([0, 0], |sum, it| {
            [sum[0] + it[0].get(), sum[1] + it[1].get()]
        })
    }
}
