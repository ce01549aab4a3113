//! Reads many keys in key order, by a merge join where they lie close together.
//!
//! A lookup asks the filter of each file in level 0, which costs as much as a dozen steps of an iterator. But an iterator reads a block
//! of each such file to begin, and the blob of each record that it passes. So it gets a credit for each key, and lookups take over when that is spent.

use bytes::Bytes;
use rangekv_model::eval::KeyedVisitor;
use rocksdb::{DB, ReadOptions};

/// An iterator pays from so many keys on.
const MERGED_KEYS_MIN: usize = 16;
/// After an iterator that did not pay, so many keys are looked up.
const LOOKUPS: usize = 256;

/// The cost of a lookup, and of a step beside the bytes of its record, both in bytes.
const LOOKUP_COST: usize = 2_048;
const STEP_COST: usize = 128;
const CREDIT_MAX: usize = 8 * LOOKUP_COST;

/// An iterator stops at so many tombstones or old versions in a row.
const SKIPPED_MAX: u64 = 128;

/// As [`View::try_get_sorted`](rangekv_model::eval::View::try_get_sorted).
pub(super) fn read(
    db: &DB,
    options: impl Fn() -> ReadOptions,
    keys: &[Bytes],
    visit: KeyedVisitor<'_>,
) -> Result<(), rocksdb::Error> {
    let mut next = 0;
    while next < keys.len() {
        let first = next;
        if keys.len() - next >= 4 * MERGED_KEYS_MIN {
            next = merge(db, options(), keys, next, visit);
        }
        if next - first < MERGED_KEYS_MIN {
            for key in keys[next..].iter().take(LOOKUPS) {
                visit(next, db.get_pinned_opt(key, &options())?.as_deref());
                next += 1;
            }
        }
    }
    Ok(())
}

/// Visits some keys from position `next` on, and returns the position behind them. An error ends it: the lookups report one that
/// concerns a key.
fn merge(
    db: &DB,
    mut options: ReadOptions,
    keys: &[Bytes],
    mut next: usize,
    visit: KeyedVisitor<'_>,
) -> usize {
    options.set_max_skippable_internal_keys(SKIPPED_MAX);
    let end = [&keys[keys.len() - 1][..], &[0]].concat();
    let (mut iterator, mut credit) = (
        super::view::seek(db, options, (&keys[next], &end), false),
        CREDIT_MAX / 2,
    );
    while let Some((wanted, (key, record))) = keys.get(next).zip(iterator.item()) {
        if key >= wanted {
            visit(next, (key == wanted).then_some(record));
            next += 1;
            credit = CREDIT_MAX.min(credit + LOOKUP_COST);
        } else if let Some(left) = credit.checked_sub(STEP_COST + record.len()) {
            credit = left;
            iterator.next();
        } else {
            break;
        }
    }
    next
}

#[cfg(test)]
mod tests {
    use crate::engine::rocks::{RocksConfig, RocksEngine};
    use crate::engine::{StateEngine, WriteBatch};
    use bytes::Bytes;

    #[test]
    fn dense_sparse_and_repeated_keys_get_what_a_lookup_gets() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = RocksEngine::open(dir.path(), &RocksConfig::default()).expect("it opens");
        let key = |n: u16| Bytes::from(n.to_be_bytes().to_vec());
        let mut batch = WriteBatch::default();
        for n in (100..9_000).filter(|n| n % 5 > 0) {
            batch.put(key(n), key(n).repeat(if n % 701 == 0 { 20_000 } else { 4 }));
        }
        engine.write(&std::mem::take(&mut batch));
        engine.flush();
        (3_000..4_000).for_each(|n| batch.delete(key(n)));
        engine.write(&batch);
        let snapshot = engine.snapshot();
        batch.clear(key(0), key(10_000));
        engine.write(&batch);
        for step in [1, 2, 7, 30, 200, 5_000] {
            let keys = Vec::from_iter((0..20_000).step_by(step).map(|n| key(n / 2)));
            let mut found = Vec::new();
            snapshot
                .try_get_sorted(&keys, &mut |at, it| {
                    found.push((at, it.map(Bytes::copy_from_slice)))
                })
                .expect("no damage");
            assert!(
                keys.iter().map(|it| snapshot.get(it)).enumerate().eq(found),
                "step {step}"
            );
        }
    }
}
