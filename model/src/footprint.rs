//! The lowest and the highest key that a command has used. They say whether a split would make the command a
//! transaction across ranges.
//!
//! Every command pays for this, so a key is kept as one number, made of its first and its last bytes. The first bytes
//! hold the Redis database and slot, or the table and the hash of the partition. Keys that differ only in their middle count as one.
//! Only the placement of ranges depends on a footprint.

/// Bytes that are kept of each end of a key.
const END_BYTES: usize = 8;

/// The lowest and the highest key that a command has used. The default has no key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyFootprint {
    lowest: u128,
    highest: u128,
}

impl Default for KeyFootprint {
    fn default() -> Self {
        KeyFootprint {
            lowest: u128::MAX,
            highest: 0,
        }
    }
}

impl KeyFootprint {
    /// Adds the key of a Redis key's metadata record, of an item, or of something that is written with an item.
    pub fn add(&mut self, key: &[u8]) {
        let last = key.last_chunk().map_or(0, |end| u64::from_be_bytes(*end));
        let number = u128::from(head(key)) << 64 | u128::from(last ^ key.len() as u64);
        self.join(KeyFootprint {
            lowest: number,
            highest: number,
        });
    }

    /// Adds the keys of `other`.
    pub fn join(&mut self, other: KeyFootprint) {
        self.lowest = self.lowest.min(other.lowest);
        self.highest = self.highest.max(other.highest);
    }

    /// Whether there are at least two different keys.
    pub fn has_several_keys(&self) -> bool {
        self.lowest < self.highest
    }

    /// Whether a split at `cut` may put the keys into two ranges. The answer is exact if `cut` is the start of a slot.
    pub fn is_divided_by(&self, cut: &[u8]) -> bool {
        let [lowest, highest] = self.heads();
        let is_above_lowest = lowest < head(cut) || lowest == head(cut) && cut.len() > END_BYTES;
        self.has_several_keys() && is_above_lowest && head(cut) <= highest
    }

    fn heads(&self) -> [u64; 2] {
        [self.lowest, self.highest].map(|number| (number >> 64) as u64)
    }
}

/// The first bytes of a key, as a number that sorts as they do.
fn head(key: &[u8]) -> u64 {
    let padded = || std::array::from_fn(|at| key.get(at).copied().unwrap_or(0));
    u64::from_be_bytes(key.first_chunk().copied().unwrap_or_else(padded))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slots::{SLOTS, slot, slot_start};
    use proptest::prelude::*;

    /// As the Redis model lays it out, for a user key without zero bytes.
    fn record_key(db: u8, user_key: &[u8]) -> Vec<u8> {
        [&slot_start(slot(user_key))[..], &[db], user_key, &[0, 1]].concat()
    }

    fn of(user_keys: &[&str]) -> KeyFootprint {
        let mut footprint = KeyFootprint::default();
        for key in user_keys {
            footprint.add(&record_key(0, key.as_bytes()));
        }
        footprint
    }

    #[test]
    fn one_key_is_not_several_however_often_it_is_used() {
        assert!(!of(&[]).has_several_keys() && !of(&["k", "k"]).has_several_keys());
        assert!(of(&["k", "l"]).has_several_keys());
        assert!(of(&["{bull:mail}:id", "{bull:mail}:wait"]).has_several_keys());
    }

    #[test]
    fn a_cut_inside_a_slot_may_divide_its_keys() {
        let tagged = of(&["{bull:mail}:id", "{bull:mail}:wait"]);
        assert!(tagged.is_divided_by(&record_key(0, b"{bull:mail}:meta")));
        assert!(!tagged.is_divided_by(&record_key(0, b"other")));
    }

    proptest! {
        #[test]
        fn the_start_of_a_slot_divides_keys_on_both_sides(
            keys in prop::collection::vec("(\\{t\\})?[a-z]{0,12}", 0..4),
            near in 0usize..4,
            offset in 0u16..3,
        ) {
            let slots: Vec<u16> = keys.iter().map(|key| slot(key.as_bytes())).collect();
            let cut = (slots.get(near).map_or(8_000, |slot| slot + offset)).min(SLOTS);
            let is_divided = slots.iter().any(|slot| *slot < cut) && slots.iter().any(|slot| *slot >= cut);
            let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
            prop_assert_eq!(of(&keys).is_divided_by(&slot_start(cut)), is_divided);
        }
    }
}
