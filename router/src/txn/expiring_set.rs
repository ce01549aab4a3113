//! A set of names that are forgotten after a while, such as the lock keys that have just refused a transaction.
//!
//! It is a hash table without probing, so a name may push out an older one. Its answers are hints: they decide only how fast a
//! transaction is.

use std::sync::atomic::{AtomicU64, Ordering};

/// Number of slots, a power of two.
const SLOTS: usize = 1 << 12;

/// The low bits of a slot say until when it counts, in milliseconds. The others are those of its name's hash.
const TIME: u64 = (1 << 40) - 1;

/// A lossy set of names, each of which is forgotten after a while.
#[derive(Debug)]
pub struct ExpiringSet {
    keep_ms: u64,
    slots: Box<[AtomicU64]>,
}

impl ExpiringSet {
    /// An empty set that keeps names for so many milliseconds.
    pub fn new(keep_ms: u64) -> Self {
        ExpiringSet {
            keep_ms,
            slots: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Adds a name, or renews it.
    pub fn note(&self, name: &[u8], now_ms: u64) {
        let hash = hash(0, name);
        let entry = hash & !TIME | (now_ms + self.keep_ms) & TIME;
        self.slots[hash as usize % SLOTS].store(entry, Ordering::Relaxed);
    }

    /// Whether a name was added lately.
    pub fn has(&self, name: &[u8], now_ms: u64) -> bool {
        let hash = hash(0, name);
        let entry = self.slots[hash as usize % SLOTS].load(Ordering::Relaxed);
        (entry ^ hash) & !TIME == 0 && now_ms & TIME < entry & TIME
    }
}

/// A hash of `bytes` that goes on from an earlier one, or from 0. It is the same in all processes, and only good for hints.
pub fn hash(earlier: u64, bytes: &[u8]) -> u64 {
    let mix = |hash: u64, word: &[u8]| {
        let mut whole = [0; 8];
        whole[..word.len()].copy_from_slice(word);
        let product = u128::from(hash ^ u64::from_le_bytes(whole)) * 0x9e37_79b9_7f4a_7c15;
        product as u64 ^ (product >> 64) as u64
    };
    let length = (bytes.len() as u64).to_le_bytes();
    let start = mix(earlier ^ 0x243f_6a88_85a3_08d3, &length);
    mix(bytes.chunks(8).fold(start, mix), &[])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_forgotten_after_its_time() {
        let set = ExpiringSet::new(1_000);
        assert!(!set.has(b"a", 5));
        set.note(b"a", 5);
        assert!(set.has(b"a", 1_004));
        assert!(!set.has(b"a", 1_005));
    }

    #[test]
    fn a_full_table_has_no_other_names() {
        let set = ExpiringSet::new(1_000);
        (0..100_000).for_each(|n| set.note(format!("job:{n}").as_bytes(), 0));
        assert!((0..10_000).all(|n| !set.has(format!("other:{n}").as_bytes(), 1)));
    }
}
