//! Finds the keys to evict.
//!
//! A *hand* goes round one database's records in one range, as in the clock algorithm. It takes keys up to the cluster's cutoff, and remembers
//! the ranks of the others for one *lap*. A sample of neighbours would not do: keys with one hash tag lie in the order of their names, which is
//! often that of their ages.

use super::access_statistics::AccessStatistics;
use super::histogram::{RankHistogram, share};
use bytes::Bytes;
use rangekv_model::eval::{View, continue_if};
use rangekv_model_redis::eviction::EvictionPolicy;
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::layout::value::{ValueKind, ValueRecord};
use rangekv_proto::internal::DatabaseUsage;
use std::collections::VecDeque;
use std::sync::Arc;

/// A page ends after so many candidates, records or bytes.
const KEYS_MAX: usize = 512;
const RECORDS_MAX: usize = 8_192;
const BYTES_MAX: u64 = 8 << 20;

/// A hand reads at most so many pages before the stores compare their ranks again.
const PAGES_MAX: usize = 128;

/// A hand keeps at most so many ranks before it joins neighbours.
const RANKS_MAX: usize = 1_024;

/// Of one key, so many records and bytes are read at most.
const KEY_RECORDS_MAX: usize = 2_048;
const KEY_BYTES_MAX: u64 = 1 << 20;

/// A lap is remembered in about so many segments.
const SEGMENTS: u64 = 32;

/// A key that may be removed.
#[derive(Debug)]
pub(super) struct Victim {
    rank: u64,
    /// Its record key.
    pub key: Bytes,
    /// Of its records, as far as they were read.
    pub bytes: u64,
    records: usize,
    /// It has not expired, and is no remainder of a deleted key.
    pub exists: bool,
}

impl Victim {
    /// Whether garbage collection has something to remove when it is evicted.
    pub fn leaves_garbage(&self) -> bool {
        !self.exists || self.records > 1
    }

    /// Whether it is larger than [`bytes`](Self::bytes), by any amount.
    fn is_large(&self) -> bool {
        self.records >= KEY_RECORDS_MAX || self.records > 1 && self.bytes >= KEY_BYTES_MAX
    }
}

/// The parameters of a search for keys to evict.
pub(super) struct VictimCriteria<'a> {
    pub view: &'a dyn View,
    pub statistics: &'a AccessStatistics,
    /// The range's part of the database's span.
    pub span: &'a (Bytes, Bytes),
    /// The database's bytes in the span.
    pub bytes: u64,
    pub policy: EvictionPolicy,
    /// The highest rank of a victim.
    pub cutoff: u64,
    /// The time by which keys expire.
    pub now_ms: u64,
    /// Random bits.
    pub seed: u64,
}

#[derive(Default)]
struct EvictionCandidates {
    candidates: Vec<Victim>,
    /// What was read.
    records: usize,
    bytes: u64,
    /// What was read of the database's keys that must stay, and whether elements of these were skipped.
    kept_bytes: u64,
    has_skipped: bool,
}

impl EvictionCandidates {
    fn is_full(&self) -> bool {
        self.candidates.len() >= KEYS_MAX || self.records >= RECORDS_MAX || self.bytes >= BYTES_MAX
    }

    /// Takes in a record. Returns where to go on, if not with the next one.
    fn visit(&mut self, search: &VictimCriteria<'_>, key: &[u8], record: &[u8]) -> Option<Bytes> {
        let prefix = keys::user_key_prefix(key)?;
        let (was_full, bytes) = (self.is_full(), (key.len() + record.len()) as u64);
        (self.records, self.bytes) = (self.records + 1, self.bytes + bytes);
        if let Some(victim) = self.candidates.last_mut().filter(|it| it.key == prefix) {
            (victim.bytes, victim.records) = (victim.bytes + bytes, victim.records + 1);
            return victim.is_large().then(|| keys::after_user_key(prefix));
        }
        if was_full {
            return Some(Bytes::copy_from_slice(prefix));
        }
        let value = (prefix.len() == key.len()).then(|| ValueRecord::parse(record));
        let live = value.filter(|it| !it.is_expired(search.now_ms));
        let EvictionPolicy { is_volatile, order } = search.policy;
        let (statistics, seed) = (search.statistics, search.seed);
        let rank = match live {
            Some(it) if it.kind == ValueKind::Unknown => None,
            Some(it) if is_volatile && it.expires_at_ms.is_none() => None,
            Some(it) => Some(statistics.rank(order, key, it.expires_at_ms, seed)),
            // A value that is being uploaded has no metadata record yet, and stays.
            None => (!keys::is_upload(key)).then_some(0),
        };
        let Some(rank) = rank else {
            self.kept_bytes += bytes;
            let is_one_record =
                value.is_some_and(|it| it.kind == ValueKind::String || it.is_packed());
            self.has_skipped |= !is_one_record;
            return (!is_one_record).then(|| keys::after_user_key(prefix));
        };
        let (key, exists) = (Bytes::copy_from_slice(prefix), live.is_some());
        self.candidates.push(Victim {
            rank,
            key,
            bytes,
            records: 1,
            exists,
        });
        None
    }

    /// Reads from `next` on, and moves `next` behind the page.
    fn read(search: &VictimCriteria<'_>, next: &mut Bytes) -> EvictionCandidates {
        let (mut page, end) = (EvictionCandidates::default(), &search.span.1);
        while *next < end && !page.is_full() {
            let mut resume = None;
            search.view.scan(next, end, &mut |key, record| {
                resume = page.visit(search, key, record);
                continue_if(resume.is_none())
            });
            *next = resume.filter(|it| it < end).unwrap_or_else(|| end.clone());
        }
        page
    }
}

/// The hand of the clock algorithm, which goes round one database's keys in one range and picks those to evict.
#[derive(Clone, Default)]
pub(super) struct ClockHand {
    lap: ClockLap,
    /// The segments of the last lap that lie ahead.
    ahead: VecDeque<RankSegment>,
    /// The sum of all segments.
    ranks: RankHistogram,
    /// At least so many bytes can't be evicted; `None` until a lap has ended.
    kept_bytes: Option<u64>,
}

/// The keys that a hand has passed since it was at the start of its range.
#[derive(Clone, Default)]
struct ClockLap {
    /// Empty at the start.
    next: Bytes,
    segments: VecDeque<RankSegment>,
    /// The ranks behind the last segment.
    rest: RankHistogram,
    /// The database's bytes in the range when the lap began.
    bytes: u64,
    candidate_bytes: u64,
    kept_bytes: u64,
    has_skipped: bool,
    has_large_candidate: bool,
}

/// The end of some neighbouring keys, and their ranks.
type RankSegment = (Bytes, Arc<RankHistogram>);

impl ClockHand {
    /// What the other stores are told, if the database has so many `bytes` in the range now.
    pub fn usage(&mut self, db: u8, bytes: u64) -> DatabaseUsage {
        self.kept_bytes = self.kept_bytes.min(Some(bytes));
        let lap = &self.lap;
        let estimate = share(bytes, lap.kept_bytes, lap.kept_bytes + lap.candidate_bytes);
        let evictable_bytes = bytes - self.kept_bytes.unwrap_or(estimate);
        DatabaseUsage {
            db: db.into(),
            bytes,
            kept_bytes: self.kept_bytes.unwrap_or(0),
            evictable: self.ranks.scaled(evictable_bytes).0,
        }
    }

    /// Reads at least one page, and goes on until it has victims of `wanted` bytes or the lap ends. Returns them in key order.
    pub fn choose(&mut self, search: &VictimCriteria<'_>, mut wanted: u64) -> Vec<Victim> {
        let mut victims = Vec::new();
        for _ in 0..PAGES_MAX {
            let lap = &mut self.lap;
            if lap.next.is_empty() {
                (lap.next, lap.bytes) = (search.span.0.clone(), search.bytes);
            }
            let mut page = EvictionCandidates::read(search, &mut lap.next);
            page.candidates.sort_unstable_by_key(|it| it.rank);
            lap.kept_bytes += page.kept_bytes;
            lap.has_skipped |= page.has_skipped;
            let mut survivors = Vec::new();
            for it in page.candidates {
                lap.candidate_bytes += it.bytes;
                lap.has_large_candidate |= it.is_large();
                if wanted > 0 && it.rank <= search.cutoff {
                    wanted = if it.is_large() {
                        0
                    } else {
                        wanted.saturating_sub(it.bytes)
                    };
                    victims.push(it);
                } else {
                    survivors.push((it.rank, it.bytes));
                }
            }
            self.remember(search, survivors.into_iter().collect());
            if wanted == 0 || self.lap.next.is_empty() {
                break;
            }
        }
        let segments = self.ahead.iter().chain(&self.lap.segments);
        let segments = segments.map(|(_, ranks)| &ranks.0);
        self.ranks = RankHistogram::sum(segments.chain([&self.lap.rest.0])).quantiles();
        victims.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        victims
    }

    /// Takes in the ranks of the page that was just read, in the place of those of the last lap.
    fn remember(&mut self, search: &VictimCriteria<'_>, page: RankHistogram) {
        let lap = &mut self.lap;
        lap.rest = RankHistogram::sum([&lap.rest.0, &page.quantiles().0].into_iter());
        if lap.rest.0.len() > RANKS_MAX {
            lap.rest = std::mem::take(&mut lap.rest).quantiles();
        }
        self.ahead.retain(|(end, _)| *end > lap.next);
        let has_ended = lap.next == search.span.1;
        if has_ended || lap.rest.bytes() > search.bytes / SEGMENTS {
            let ranks = std::mem::take(&mut lap.rest).quantiles();
            lap.segments.push_back((lap.next.clone(), Arc::new(ranks)));
        }
        if has_ended {
            let lap = std::mem::take(lap);
            // The hand skips the elements of a large collection, so it knows their size only if all such collections stay.
            let unread = lap.bytes.saturating_sub(lap.candidate_bytes);
            self.kept_bytes = Some(if lap.has_large_candidate || !lap.has_skipped {
                lap.kept_bytes
            } else {
                unread
            });
            self.ahead = lap.segments;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_model_redis::layout::value::string;
    use std::collections::BTreeMap;

    #[test]
    fn garbage_goes_first_and_keys_without_expiries_or_of_other_databases_never() {
        let db = |n: u64| keys::Database::new((n % 3) as u8);
        let key = |n: u64| keys::record_key(db(n), n.to_string().as_bytes());
        let record = |n: u64| string(0, (n < 100).then_some(1_000 + n), &[b"value"]);
        let size = |from: u64| {
            (from..200)
                .step_by(3)
                .map(|n| (key(n).len() + record(n).len()) as u64)
                .sum()
        };
        let search = VictimCriteria {
            view: &BTreeMap::from_iter((0..200).map(|n| (key(n), record(n)))),
            statistics: &AccessStatistics::new(0),
            span: &(db(1).span().start, db(1).span().end),
            bytes: size(1),
            policy: EvictionPolicy::named("volatile-ttl").unwrap(),
            cutoff: 1_010,
            now_ms: 1_002,
            seed: 0,
        };
        let mut hand = ClockHand::default();
        assert_eq!(hand.usage(1, 9).evictable, [(0, 9)].into());
        for (wanted, expected) in [(1, &[1][..]), (u64::MAX, &[1, 4, 7, 10])] {
            let chosen = hand
                .choose(&search, wanted)
                .into_iter()
                .map(|it| (it.key, it.exists));
            assert_eq!(
                BTreeMap::from_iter(chosen),
                expected.iter().map(|n| (key(*n), *n > 1)).collect()
            );
        }
        let usage = hand.usage(1, size(13));
        assert_eq!(
            (usage.kept_bytes, usage.evictable.keys().next()),
            (size(100), Some(&1_013))
        );
    }
}
