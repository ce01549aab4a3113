//! The statistics of the terms that this node's clients have searched for. They spare a ranked search its first round trip.
//!
//! They are guesses, like [definitions](crate::definitions): the ranges count the terms again while they search, and their hits count only if
//! the guess [is close](is_close). So an outdated entry, or two terms with one hash, cost only time.

use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_search::plan::QueryPlan;
use rangekv_model_search::wire::Statistics;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// About 2 MiB. A full cache begins anew.
const ENTRIES_MAX: usize = 1 << 16;

/// A guess may be wrong by one document in so many. Otherwise each write would spoil it.
const TOLERANCE: u64 = 1_000;

/// The cache's keys for one query: of its index's documents, of their length, and of each term.
pub(crate) struct TermStatsKeys(Vec<u64>);

impl TermStatsKeys {
    pub fn new(db: u8, definition: &[Bytes], plan: &QueryPlan) -> TermStatsKeys {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let index = hasher.hash_one((db, definition));
        let terms = plan.terms().map(|term| hasher.hash_one((index, term)));
        TermStatsKeys([index, !index].into_iter().chain(terms).collect())
    }

    /// A query with more terms would hold the lock for long, and displace the others.
    fn are_few(&self) -> bool {
        self.0.len() <= ENTRIES_MAX / 256
    }
}

#[derive(Default)]
pub(crate) struct TermStatsCache(Mutex<BTreeMap<u64, f64>>);

impl TermStatsCache {
    /// `None` unless it has all terms.
    pub fn get(&self, keys: &TermStatsKeys) -> Option<Statistics> {
        let entries = keys.are_few().then(|| self.0.lock())?;
        let mut values = keys.0.iter().map(|key| entries.get(key).copied());
        let mut guess = Statistics::default();
        guess.documents = values.next()?? as u64;
        guess.length = values.next()??;
        guess.with_term = values.map(|it| Some(it? as u64)).collect::<Option<_>>()?;
        Some(guess)
    }

    pub fn set(&self, keys: &TermStatsKeys, counted: &Statistics) {
        let Some(mut entries) = keys.are_few().then(|| self.0.lock()) else {
            return;
        };
        if entries.len() >= ENTRIES_MAX {
            entries.clear();
        }
        let terms = counted.with_term.iter().map(|it| *it as f64);
        let values = [counted.documents as f64, counted.length]
            .into_iter()
            .chain(terms);
        entries.extend(keys.0.iter().copied().zip(values));
    }
}

/// Whether scores from `guess` may stand. Counts below [`TOLERANCE`] must be exact, and so must the length of fewer documents.
pub(crate) fn is_close(guess: &Statistics, counted: &Statistics) -> bool {
    let is_near = |(guess, count): (&u64, &u64)| guess.abs_diff(*count) <= count / TOLERANCE;
    // The order in which ranges answer changes the last digits of a sum.
    let share = (counted.documents / TOLERANCE) as f64 / counted.documents.max(1) as f64 + 1e-14;
    is_near((&guess.documents, &counted.documents))
        && guess.with_term.iter().zip(&counted.with_term).all(is_near)
        && (guess.length - counted.length).abs() <= share * counted.length
}
