//! A direct-mapped cache of the summaries that were written last. It spares the next write of such a key a lookup in the engine.
//!
//! A key is known by its place and by 64 more bits of a hash with a secret seed.

use rangekv_model::statistics::{Counts, Extent, Summary};
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// The hash; the bytes, with a bit each for `keys` and `expiring`; the expiry. All zeros = unused.
type Entry = [u64; 3];

/// See the module's documentation. The default holds nothing.
#[derive(Default)]
pub struct RecentWrites {
    entries: Vec<Entry>,
    seed: u64,
}

impl RecentWrites {
    /// Takes `bytes` of memory. `seed` should be secret.
    pub fn new(bytes: usize, seed: u64) -> RecentWrites {
        let entries = vec![Entry::default(); bytes / size_of::<Entry>()];
        RecentWrites { entries, seed }
    }

    pub(super) fn clear(&mut self) {
        self.seed = self.seed.wrapping_add(1);
    }

    /// Notes a write, and returns the summary of the one before it, if that is known. Of a sub-record it has only the counts.
    pub(super) fn replace(&mut self, key: &[u8], new: &Summary) -> Option<Summary> {
        let hash = xxh3_128_with_seed(key, self.seed);
        let (at, hash) = (
            (hash as usize).checked_rem(self.entries.len())?,
            (hash >> 64) as u64,
        );
        let Counts {
            bytes,
            keys,
            expiring,
            expiry_sum_ms,
            ..
        } = new.counts;
        let entry = [
            hash,
            (bytes << 2 | keys << 1 | expiring) as u64,
            expiry_sum_ms as u64,
        ];
        let fits = keys == 0 || summary(entry) == *new;
        let old = std::mem::replace(
            &mut self.entries[at],
            if fits { entry } else { Entry::default() },
        );
        (old[0] == hash).then(|| summary(old))
    }
}

fn summary([_, bits, expiry_ms]: Entry) -> Summary {
    let bits = bits as i64;
    Summary {
        counts: Counts {
            records: (bits != 0).into(),
            bytes: bits >> 2,
            keys: bits >> 1 & 1,
            expiring: bits & 1,
            expiry_sum_ms: expiry_ms as i64,
            with_expiring_fields: 0,
        },
        due_ms: (bits & 1 == 1).then_some(expiry_ms),
        extent: Extent::Empty,
    }
}
