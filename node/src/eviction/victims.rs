//! Chooses the keys to evict.
//!
//! A *hand* goes round the Redis records that this store leads, as in the clock algorithm. Keys lie in hash order, so the next few hundred
//! are a random sample. The least worthy eighth of them may go.

use bytes::Bytes;
use rangekv_model::eval::View;
use rangekv_model_redis::cache::Policy;
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::layout::value::{Value, ValueKind};
use std::ops::ControlFlow;

/// One key in so many of a sample may go. Redis takes one in five.
const SAMPLE_FACTOR: u64 = 8;

/// A sample has at least so many keys, unless it reaches one of the bounds on what is read.
const KEYS_MIN: usize = 512;
const RECORDS_MAX: usize = 32_768;
const BYTES_MAX: u64 = 64 << 20;

/// Of one key, so many records and bytes are read at most.
const KEY_RECORDS_MAX: usize = 2_048;
const KEY_BYTES_MAX: u64 = 1 << 20;

/// A key to remove.
#[derive(Debug)]
pub struct Victim {
    worth: u64,
    /// Its record key.
    pub key: Bytes,
    /// Of its records, as far as they were read.
    pub bytes: u64,
    records: usize,
    /// It has not expired, and is no remainder of a deleted key.
    pub exists: bool,
}

impl Victim {
    /// Whether the sweep has something to remove when it is evicted.
    pub fn leaves_garbage(&self) -> bool {
        !self.exists || self.records > 1
    }

    /// Whether it is larger than [`bytes`](Self::bytes), by any amount.
    fn is_large(&self) -> bool {
        self.records >= KEY_RECORDS_MAX || self.records > 1 && self.bytes >= KEY_BYTES_MAX
    }
}

/// What is looked for.
pub struct Search {
    pub policy: Policy,
    /// So many bytes are to go.
    pub bytes: u64,
    /// The databases that a restore has closed, as bits.
    pub closed: u32,
    /// The time by which keys expire.
    pub now_ms: u64,
    /// Random bits.
    pub seed: u64,
}

/// See the module's documentation.
#[derive(Default)]
pub struct Hand {
    next: Bytes,
    /// How often it has passed the end since it last found a victim.
    barren_turns: u32,
}

#[derive(Default)]
struct Sample {
    candidates: Vec<Victim>,
    candidate_bytes: u64,
    records: usize,
    bytes: u64,
}

impl Sample {
    fn is_enough(&self, search: &Search) -> bool {
        let is_large = self.candidates.len() >= KEYS_MIN
            && self.candidate_bytes / SAMPLE_FACTOR >= search.bytes;
        is_large || self.records >= RECORDS_MAX || self.bytes >= BYTES_MAX
    }

    /// Takes in a record. Returns where to go on, if not with the next one.
    fn visit(&mut self, search: &Search, key: &[u8], record: &[u8]) -> Option<Bytes> {
        let prefix = keys::user_key_prefix(key)?;
        let bytes = (key.len() + record.len()) as u64;
        if let Some(victim) = self.candidates.last_mut().filter(|it| it.key == prefix) {
            (victim.bytes, victim.records) = (victim.bytes + bytes, victim.records + 1);
            self.records += 1;
            self.bytes += bytes;
            self.candidate_bytes += bytes;
            return victim.is_large().then(|| keys::after_user_key(prefix));
        }
        if self.is_enough(search) {
            return Some(Bytes::copy_from_slice(key));
        }
        (self.records, self.bytes) = (self.records + 1, self.bytes + bytes);
        let (slot, db) = keys::slot_and_database(key)?;
        if search.closed & 1 << db != 0 {
            return Some(keys::database_start(slot, db + 1));
        }
        let value = (prefix.len() == key.len()).then(|| Value::parse(record));
        let live = value.filter(|it| !it.is_expired(search.now_ms));
        let worth = match live {
            Some(value) => search
                .policy
                .worth(key, &value, search.seed)
                .filter(|_| value.kind != ValueKind::Unknown),
            // A value that is being uploaded has no own record yet, and stays.
            None => Some(0).filter(|_| !keys::is_upload(key)),
        };
        let Some(worth) = worth else {
            let is_one_record =
                value.is_some_and(|it| it.kind == ValueKind::String || it.is_packed());
            return (!is_one_record).then(|| keys::after_user_key(prefix));
        };
        self.candidate_bytes += bytes;
        self.candidates.push(Victim {
            worth,
            key: Bytes::copy_from_slice(prefix),
            bytes,
            records: 1,
            exists: live.is_some(),
        });
        None
    }

    /// Reads `[start, end)` until the sample is large enough. Returns where it has stopped, if before the end.
    fn read(
        &mut self,
        view: &dyn View,
        search: &Search,
        mut start: Bytes,
        end: &Bytes,
    ) -> Option<Bytes> {
        while start < end {
            if self.is_enough(search) {
                return Some(start);
            }
            let mut next = None;
            view.scan(&start, end, &mut |key, record| {
                next = self.visit(search, key, record);
                next.as_ref()
                    .map_or(ControlFlow::Continue(()), |_| ControlFlow::Break(()))
            });
            start = next?;
        }
        None
    }
}

impl Hand {
    /// Whether it has gone all the way round without finding a key that may be evicted.
    pub fn is_stuck(&self) -> bool {
        self.barren_turns >= 2
    }

    /// Reads the next sample of `spans`, which are in order. Returns its victims in key order.
    pub fn choose(
        &mut self,
        view: &dyn View,
        spans: &[(Bytes, Bytes)],
        search: &Search,
    ) -> Vec<Victim> {
        let (mut sample, began) = (Sample::default(), std::mem::take(&mut self.next));
        let mut stopped = spans
            .iter()
            .find_map(|(start, end)| sample.read(view, search, start.max(&began).clone(), end));
        if stopped.is_none() {
            self.barren_turns += 1;
            stopped = spans
                .iter()
                .find_map(|(start, end)| sample.read(view, search, start.clone(), end.min(&began)));
        }
        self.next = stopped.unwrap_or_default();
        let mut victims = sample.candidates;
        victims.sort_unstable_by_key(|it| it.worth);
        victims.truncate(victims.len().div_ceil(SAMPLE_FACTOR as usize));
        let mut left = search.bytes;
        victims.retain(|victim| {
            let taken = if victim.is_large() {
                left
            } else {
                victim.bytes
            };
            let after = left.saturating_sub(taken);
            std::mem::replace(&mut left, after) > 0
        });
        if !victims.is_empty() {
            self.barren_turns = 0;
        }
        victims.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        victims
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_model_redis::layout::value::string;
    use std::collections::BTreeMap;

    #[test]
    fn garbage_goes_first_and_keys_without_expiries_never() {
        let key = |n: u64| keys::record_key((n % 2) as u8, n.to_string().as_bytes());
        let mut records = BTreeMap::from_iter((0..200).map(|n| {
            (
                key(n),
                string(0, (n < 100).then_some(1_000 + n), &[b"value"]),
            )
        }));
        let (spans, mut hand) = (
            [(keys::slot_start(0), keys::slot_start(keys::SLOTS))],
            Hand::default(),
        );
        let policy = Policy::named("volatile-ttl").unwrap();
        let search = Search {
            policy,
            bytes: u64::MAX,
            closed: 0b10,
            now_ms: 1_002,
            seed: 0,
        };
        let mut chosen = Vec::from_iter(
            hand.choose(&records, &spans, &search)
                .into_iter()
                .map(|it| (it.key, it.exists)),
        );
        let mut expected = [0, 2, 4, 6, 8, 10, 12].map(|n| (key(n), n > 2));
        chosen.sort();
        expected.sort();
        assert_eq!(chosen, expected);
        assert_eq!(
            hand.choose(&records, &spans, &Search { bytes: 1, ..search })
                .len(),
            1
        );

        (0..100).for_each(|n| drop(records.remove(&key(n))));
        for is_stuck in [false, true] {
            assert!(hand.choose(&records, &spans, &search).is_empty());
            assert_eq!(hand.is_stuck(), is_stuck);
        }
    }
}
