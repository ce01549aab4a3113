//! Two caches of summaries, which spare a write the read of the record that it replaces.
//!
//! [`SummaryCache`] is in memory. The other one is on disk, and has the summaries of large records. These lie in blob files, which are far
//! larger than memory, while their summaries are not.
//!
//! ```text
//! 00 FB | key | 00    two varints, as in `PackedSummary`
//! ```
//!
//! Invariant summary-is-current: a stored summary is that of its key's present record, and its bucket is marked. A large record may lack one.

use crate::codec::{get_varint, put_varint};
use bytes::Bytes;
use rangekv_model::eval::View;
use rangekv_model::statistics::{ElementExtent, RecordCounts, RecordSummarizer, RecordSummary};
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// From this size on, a record's summary is stored, bytes.
pub(super) const LARGE_BYTES: i64 = 1 << 10;

/// The bytes, with a bit each for `keys` and `expiring`; the expiry. Of an element record it keeps only the counts.
type PackedSummary = [u64; 2];

/// With 64 bits of the key's hash. All zeros = unused.
type Entry = (u64, PackedSummary);

/// A key has so many places.
const WAYS: usize = 4;

/// A set-associative cache of the summaries that were written last. The default holds nothing.
#[derive(Default)]
pub struct SummaryCache {
    sets: Vec<[Entry; WAYS]>,
    seed: u64,
}

impl SummaryCache {
    /// Takes `bytes` of memory. `seed` should be secret.
    pub fn new(bytes: usize, seed: u64) -> SummaryCache {
        let sets = vec![[Entry::default(); WAYS]; bytes / size_of::<[Entry; WAYS]>()];
        SummaryCache { sets, seed }
    }

    pub(super) fn clear(&mut self) {
        self.seed = self.seed.wrapping_add(1);
    }

    /// Brings the sets of these keys into the processor's cache. One after the other, each [`replace`](Self::replace) would wait for memory.
    pub(super) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k Bytes>) {
        let at = |key: &Bytes| {
            (xxh3_128_with_seed(key, self.seed) as usize).checked_rem(self.sets.len())
        };
        let sets = Vec::from_iter(keys.filter_map(at))
            .into_iter()
            .map(|at| &self.sets[at]);
        std::hint::black_box(sets.fold(0, |all, it| all ^ it[0].0 ^ it[WAYS - 1].1[1]));
    }

    /// Notes a write, and returns the summary of the one before it, if that is known.
    pub(super) fn replace(&mut self, key: &[u8], new: &RecordSummary) -> Option<RecordSummary> {
        let hash = xxh3_128_with_seed(key, self.seed);
        let at = (hash as usize).checked_rem(self.sets.len())?;
        let (set, hash) = (&mut self.sets[at], (hash >> 64) as u64);
        let own = set.iter().position(|it| it.0 == hash);
        // Most deleted keys are never written again, so they are displaced first, and displace no other key.
        let free = || set.iter().position(|it| it.1 == PackedSummary::default());
        let any = (new.counts.records > 0).then_some(hash as usize % WAYS);
        let way = own.or_else(free).or(any)?;
        let entry = pack(new).map_or_default(|it| (hash, it));
        let old = std::mem::replace(&mut set[way], entry);
        own.map(|_| unpack(old.1))
    }
}

pub(super) fn stored_key(key: &[u8]) -> Bytes {
    [&[0, 0xfb], key, &[0]].concat().into()
}

/// `None` = such a summary is not stored.
pub(super) fn encode(summary: &RecordSummary) -> Option<Vec<u8>> {
    let packed = (summary.counts.bytes >= LARGE_BYTES).then(|| pack(summary))??;
    let mut value = Vec::new();
    packed.into_iter().for_each(|it| put_varint(&mut value, it));
    Some(value)
}

pub(super) fn decode(value: &[u8]) -> Option<RecordSummary> {
    let mut value = Bytes::copy_from_slice(value);
    Some(unpack([
        get_varint(&mut value).ok()?,
        get_varint(&mut value).ok()?,
    ]))
}

/// The summaries of `keys`, which are in order. It reads the records of all keys, or if `are_stored`, of those without a stored summary.
pub(super) fn read(
    model: &dyn RecordSummarizer,
    view: &dyn View,
    keys: &[Bytes],
    are_stored: bool,
) -> Result<Vec<RecordSummary>, String> {
    let mut found = vec![None; keys.len()];
    if are_stored {
        let stored = Vec::from_iter(keys.iter().map(|key| stored_key(key)));
        view.try_get_sorted(&stored, &mut |at, value| found[at] = value.and_then(decode))?;
    }
    let missing = found.iter_mut().zip(keys.iter().cloned());
    let (mut missing, keys): (Vec<_>, Vec<_>) = missing.filter(|it| it.0.is_none()).unzip();
    view.try_get_sorted(&keys, &mut |at, record| {
        *missing[at] = record.map(|it| model.summarize(&keys[at], it));
    })?;
    Ok(found.into_iter().map(Option::unwrap_or_default).collect())
}

/// `None` = it does not fit.
fn pack(summary: &RecordSummary) -> Option<PackedSummary> {
    let it = summary.counts;
    let packed = [it.bytes << 2 | it.keys << 1 | it.expiring, it.expiry_sum_ms].map(|it| it as u64);
    (it.keys == 0 || unpack(packed) == *summary).then_some(packed)
}

fn unpack([bits, expiry_ms]: PackedSummary) -> RecordSummary {
    let bits = bits as i64;
    RecordSummary {
        counts: RecordCounts {
            records: (bits != 0).into(),
            bytes: bits >> 2,
            keys: bits >> 1 & 1,
            expiring: bits & 1,
            expiry_sum_ms: expiry_ms as i64,
            with_expiring_fields: 0,
        },
        due_ms: (bits & 1 == 1).then_some(expiry_ms),
        extent: ElementExtent::Empty,
    }
}
