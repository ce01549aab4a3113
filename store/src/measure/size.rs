//! Finds the key at which to split a range that has grown too large: near the middle of its bytes.
//!
//! It bisects the keyspace by the engine's size estimates, without reading the data. Then it moves
//! the key to a boundary that the data model allows. Any thread may call this.

use crate::engine::StateEngine;
use crate::meta;
use bytes::Bytes;
use rangekv_model::database::Database;
use rangekv_model::eval::Evaluator;
use rangekv_proto::{PLACEMENT_RANGE, RangeDescriptor};

/// Bytes of a key that the bisection uses, after the common prefix of the bounds.
const LOOKED_AT: usize = 16;

/// A database's bound takes the place of the middle if one part in this many of the bytes lies beyond it.
const PART: u64 = 4;

/// A key that cuts `range` into halves, if the range holds more than about `bytes_max` and one of the `models`
/// has a boundary strictly inside it. The first such model decides. `None` for the placement driver's range.
pub fn split_key(
    engine: &dyn StateEngine,
    range: &RangeDescriptor,
    models: &[&dyn Evaluator],
    bytes_max: u64,
) -> Option<Bytes> {
    let (start, end) = meta::spans(range).data;
    if range.id == PLACEMENT_RANGE || engine.approximate_size(&start, &end) <= bytes_max {
        return None;
    }
    let first = engine.first_key(&start, &end)?;
    let last = engine.last_key(&start, &end)?;
    let near = engine.first_key(&middle(engine, &first, &last), &end)?;
    let cut = |model: &&dyn Evaluator| model.split_key(&range.start, &range.end, &near);
    let key =
        database_bound(engine, [&first, &near, &last]).or_else(|| models.iter().find_map(cut))?;
    (range.contains(&key) && key != range.start).then_some(key)
}

/// The start and the end of the Redis database of `key`, unless that is database 0.
pub(super) fn database_bounds(key: &[u8]) -> Option<[Bytes; 2]> {
    let (_, db) = Database::of_key(key).filter(|(_, db)| db.number > 0)?;
    let span = db.span();
    Some([span.start, span.end])
}

/// The bound of the database of `near` that divides the records from `first` to `last` best. `None` if the database has so many of them,
/// more than half, that it must be cut itself.
fn database_bound(engine: &dyn StateEngine, [first, near, last]: [&[u8]; 3]) -> Option<Bytes> {
    let ([start, end], behind) = (database_bounds(near)?, [last, &[0]].concat());
    let size = |from: &[u8], to: &[u8]| {
        if from < to {
            engine.approximate_size(from, to)
        } else {
            0
        }
    };
    let own = size(first.max(&start[..]), behind.as_slice().min(&end[..]));
    let (before, after) = (size(first, &start), size(&end, &behind));
    let (beyond, bound) = (before, start).max((after, end));
    (beyond > (before + own + after) / PART).then_some(bound)
}

/// The least key in `[first, last]` with half of the bytes below it, as far as the estimates tell.
fn middle(engine: &dyn StateEngine, first: &[u8], last: &[u8]) -> Bytes {
    let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let number = |key: &[u8]| {
        let mut digits = [0; LOOKED_AT];
        let tail = &key[common..];
        let n = tail.len().min(LOOKED_AT);
        digits[..n].copy_from_slice(&tail[..n]);
        u128::from_be_bytes(digits)
    };
    let key = |n: u128| [&first[..common], &n.to_be_bytes()].concat();
    let half = engine.approximate_size(first, &[last, &[0]].concat()) / 2;
    let (mut low, mut high) = (number(first), number(last));
    while high - low > 1 {
        let mid = low + (high - low) / 2;
        if engine.approximate_size(first, &key(mid)) < half {
            low = mid;
        } else {
            high = mid;
        }
    }
    key(high).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::WriteBatch;
    use crate::engine::mem::MemEngine;
    use rangekv_model::eval::{EvalContext, Txn};
    use rangekv_proto::{Epoch, RangeId};

    /// Has a boundary at every key that the range contains.
    struct Anywhere;
    impl Evaluator for Anywhere {
        fn evaluate(&self, _: &EvalContext<'_>, _: &Bytes, _: &mut Txn<'_>) -> Bytes {
            Bytes::new()
        }
        fn split_key(&self, start: &[u8], _: &[u8], near: &[u8]) -> Option<Bytes> {
            (near > start).then(|| Bytes::copy_from_slice(near))
        }
    }

    fn range(start: &'static [u8], end: &'static [u8]) -> RangeDescriptor {
        RangeDescriptor {
            id: RangeId(7),
            start: Bytes::from_static(start),
            end: Bytes::from_static(end),
            epoch: Epoch::default(),
            replicas: vec![],
        }
    }

    fn engine(keys: impl Iterator<Item = (String, usize)>) -> MemEngine {
        let engine = MemEngine::new();
        let mut batch = WriteBatch::default();
        for (key, len) in keys {
            batch.put(key, vec![b'v'; len]);
        }
        engine.write(&batch);
        engine
    }

    #[test]
    fn cuts_in_the_middle_of_the_bytes() {
        let even = engine((0..1000).map(|i| (format!("key:{i:04}"), 100)));
        let key = split_key(&even, &range(b"", b""), &[&Anywhere], 1000).expect("too large");
        assert!(
            (b"key:0490".as_slice()..b"key:0510").contains(&&key[..]),
            "{key:?}"
        );
        // Nine tenths of the bytes lie in the last tenth of the keys.
        let skewed =
            engine((0..1000).map(|i| (format!("key:{i:04}"), if i < 900 { 1 } else { 1000 })));
        let key = split_key(&skewed, &range(b"", b""), &[&Anywhere], 1000).expect("too large");
        assert!(&key[..] > b"key:0900".as_slice(), "{key:?}");
    }

    #[test]
    fn cuts_a_database_only_if_it_has_most_of_the_bytes() {
        // The slots with a record in databases 0 to 2, and the database and the slots of the cut.
        for (sizes, number, slots) in [
            ([500, 40, 490], 1, 0..1),
            ([490, 40, 500], 2, 0..1),
            ([0, 600, 400], 2, 0..1),
            ([10, 1000, 10], 1, 490..510),
            ([0, 1000, 0], 1, 490..510),
            ([0, 10, 1000], 2, 485..505),
        ] {
            let (engine, mut batch) = (MemEngine::new(), WriteBatch::default());
            for (db, size) in (0..3).map(Database::new).zip(sizes) {
                for slot in 0..size {
                    batch.put([&db.header(slot)[..], b"k"].concat(), vec![0u8; 100]);
                }
            }
            engine.write(&batch);
            let key = split_key(&engine, &range(b"", b""), &[&Anywhere], 0).unwrap();
            let (slot, db) = Database::of_key(&key).unwrap();
            assert!(
                db.number == number && slots.contains(&slot),
                "{sizes:?}: {key:?}"
            );
        }
    }

    #[test]
    fn leaves_alone_what_is_small_or_has_one_key() {
        let small = engine((0..10).map(|i| (format!("key:{i}"), 10)));
        assert_eq!(
            split_key(&small, &range(b"", b""), &[&Anywhere], 1 << 20),
            None
        );
        let single = engine(std::iter::once(("key".to_string(), 10_000)));
        assert_eq!(
            split_key(&single, &range(b"key", b""), &[&Anywhere], 100),
            None
        );
        let empty = engine(std::iter::empty());
        assert_eq!(split_key(&empty, &range(b"", b""), &[&Anywhere], 0), None);
    }
}
