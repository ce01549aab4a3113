//! How `SCAN` encodes its position as a decimal number.
//!
//! ```text
//! 0, 11 bits │ slot, 14 bits │ hash, its highest 28 bits │ 10101010101
//! ```
//!
//! Some clients, such as those in JavaScript, read a cursor as a floating-point number and round it above 2^53. Their
//! scan then skips keys or never ends. So cursors are below 2^53.
//!
//! The last 11 bits are ignored here. They keep a cursor from being 0, which ends a scan.
//!
//! `HSCAN` and its relatives have cursors of 48 bits, which are never too long (`model/redis/src/types/generic/scan.rs`).

use rangekv_model_redis::layout::keys;

const HASH_BITS: u32 = 48;
/// The greatest hash of a key within its slot.
pub(crate) const HASH_MAX: u64 = (1 << HASH_BITS) - 1;
/// Bits of a hash that a cursor has.
const KEPT_BITS: u32 = 28;
const OMITTED_BITS: u32 = HASH_BITS - KEPT_BITS;
const MARK_BITS: u32 = 11;
const MARK: u64 = 0b101_0101_0101;

/// The position at which a scan goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ScanCursor {
    /// Below [`keys::SLOTS`].
    pub slot: u16,
    /// Within the slot; 0 = at its beginning.
    pub hash: u64,
}

/// The last hash at or before this one that a cursor can express.
pub(crate) fn at_or_before(hash: u64) -> u64 {
    hash >> OMITTED_BITS << OMITTED_BITS
}

/// The cursor of a place; never 0. A cursor must be able to express the place's hash.
pub(crate) fn write(place: ScanCursor) -> u64 {
    let ScanCursor { slot, hash } = place;
    debug_assert!(slot < keys::SLOTS, "slot {slot} of {}", keys::SLOTS);
    debug_assert_eq!(hash, at_or_before(hash), "a scan would go back");
    let place = u64::from(slot) << KEPT_BITS | hash >> OMITTED_BITS;
    place << MARK_BITS | MARK
}

/// The place that a cursor names; `None` if there is no such slot.
pub(crate) fn read(cursor: u64) -> Option<ScanCursor> {
    let place = cursor >> MARK_BITS;
    let slot = u16::try_from(place >> KEPT_BITS).ok();
    Some(ScanCursor {
        slot: slot.filter(|slot| *slot < keys::SLOTS)?,
        hash: (place << OMITTED_BITS) & HASH_MAX,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_format_is_as_documented() {
        let place = |slot, hash| ScanCursor { slot, hash };
        let last = place(16_383, 0xffff_fff0_0000);
        assert_eq!(write(last), (1 << 53) - 2048 + MARK);
        assert_eq!(write(place(1, 0)), 1 << 39 | MARK);
        assert_eq!(read(0), Some(place(0, 0)));
        // A slot too many, and a number that is no cursor at all.
        assert_eq!((read(1 << 53), read(u64::MAX)), (None, None));
    }

    proptest! {
        #[test]
        fn cursors_name_their_place_and_fit_floating_point_numbers(slot in 0..keys::SLOTS, hash in 0..=HASH_MAX) {
            let place = ScanCursor { slot, hash: at_or_before(hash) };
            let cursor = write(place);
            prop_assert!(cursor > 0 && cursor < 1 << 53);
            prop_assert_eq!(read(cursor), Some(place));
        }
    }
}
