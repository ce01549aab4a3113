//! Records of transactions across ranges (`docs/design/transactions.md`). They lie in a span of their own, in the order
//! of the lock keys that they lock, so each range has those of its own lock keys ([`crate::meta::spans`]).
//!
//! ```text
//! 00 FF | lock key | store, boot id, number | 0     a lock, with the lock key's new values, or a committed participant's mark
//! 00 FF | lock key | store, boot id, number | n     more new values of the lock key, n = 1, 2, …
//! ```
//!
//! A small participant has only the record at its anchor. The locks of its other lock keys are *packed* into that, until a split
//! [unpacks](unpack) them.
//!
//! The attempt's id has 3 × 8 bytes, the last number 4 bytes, all big-endian. Values are `LockRecord` in protobuf. New
//! values are encoded as in a log entry.
//!
//! A leader puts and deletes these records by ordinary log entries. A replica that applies them does not know what they
//! mean (nothing-decided-at-apply).

use crate::codec::CorruptBytes;
use crate::meta::LOCKS_START;
use crate::payload::{self, WriteLimits, Writes};
use bytes::{Buf, BufMut, Bytes};
use prost::Message as _;
use rangekv_model::eval::View;
use rangekv_proto::StoreId;
use rangekv_proto::internal::lock_record::Participant;
use rangekv_proto::internal::{Addresses, LockRecord, ParticipantAddress};
use std::collections::BTreeMap;

pub use rangekv_proto::TxnAttemptId as Attempt;

/// Bytes after the lock key in a record's key.
const SUFFIX: usize = 3 * 8 + 4;

/// The key of record `n` of an attempt at a lock key.
pub fn key(lock_key: &[u8], attempt: Attempt, n: u32) -> Bytes {
    let mut key = Vec::with_capacity(LOCKS_START.len() + lock_key.len() + SUFFIX);
    key.extend_from_slice(LOCKS_START);
    key.extend_from_slice(lock_key);
    key.put_u64(attempt.store.0);
    key.put_u64(attempt.boot);
    key.put_u64(attempt.number);
    key.put_u32(n);
    key.into()
}

/// The lock key, the attempt and the number in a record's key; `None` if it is none.
pub fn parse(key: &[u8]) -> Option<(&[u8], Attempt, u32)> {
    let key = key.strip_prefix(LOCKS_START)?;
    let (lock_key, mut suffix) = key.split_at_checked(key.len().checked_sub(SUFFIX)?)?;
    let attempt = Attempt {
        store: StoreId(suffix.get_u64()),
        boot: suffix.get_u64(),
        number: suffix.get_u64(),
    };
    Some((lock_key, attempt, suffix.get_u32()))
}

/// Decodes a record's value.
pub fn decode(value: impl Buf) -> Result<LockRecord, CorruptBytes> {
    LockRecord::decode(value).map_err(|_| CorruptBytes("record of a lock"))
}

/// Encodes a record's value.
pub fn encode(record: &LockRecord) -> Bytes {
    record.encode_to_vec().into()
}

/// The records of one lock, without the fields that only an anchor has. A lock without `writes` lets others read.
pub fn lock(
    lock_key: &Bytes,
    (attempt, needs): (Attempt, u64),
    writes: &[(&Bytes, &Option<Bytes>)],
    limits: WriteLimits,
) -> (LockRecord, Writes) {
    let mut chunks = payload::encode_chunks(writes, limits);
    let mut record = LockRecord {
        is_locked: true,
        is_written: !writes.is_empty(),
        needs,
        ..LockRecord::default()
    };
    if chunks.len() == 1 {
        record.writes = chunks.pop().expect("there is one").into();
        return (record, Writes::new());
    }
    record.more = chunks.len() as u32;
    let more = (1..).zip(chunks).map(|(n, writes)| {
        let record = LockRecord {
            writes: writes.into(),
            needs,
            ..LockRecord::default()
        };
        (key(lock_key, attempt, n), Some(encode(&record)))
    });
    (record, more.collect())
}

/// Takes the packed locks out of the record at `anchor`. Returns their lock keys, each with a record of its own.
pub fn unpack(anchor: &Bytes, record: &mut LockRecord) -> Vec<(Bytes, LockRecord)> {
    let mut unpacked = Vec::with_capacity(record.packed.len());
    for packed in record.packed.drain(..) {
        let participant = record.participant.get_or_insert_default();
        participant.lock_keys.push(packed.lock_key.clone());
        let lock = LockRecord {
            is_locked: true,
            is_written: !packed.writes.is_empty(),
            writes: packed.writes,
            anchor: anchor.clone(),
            needs: packed.needs,
            ..LockRecord::default()
        };
        unpacked.push((packed.lock_key, lock));
    }
    unpacked
}

/// All participants of an attempt, if this one knows them: it is the head, or belongs to a group.
pub fn participants(of: &Participant) -> Result<Vec<ParticipantAddress>, CorruptBytes> {
    if of.group.is_empty() {
        return Ok(of.participants.clone());
    }
    let group =
        Addresses::decode(of.group.clone()).map_err(|_| CorruptBytes("participants of a group"))?;
    Ok(group.all)
}

/// The record at `key`, which must exist. Panics if the state engine is damaged.
pub fn read(view: &dyn View, key: &[u8]) -> LockRecord {
    let record = view.get(key).and_then(|value| decode(value).ok());
    record.unwrap_or_else(|| panic!("the lock record {key:02x?} is missing or damaged"))
}

/// The new values in a record. Panics if they are damaged.
pub fn writes(encoded: &Bytes) -> Vec<(Bytes, Option<Bytes>)> {
    if encoded.is_empty() {
        return Vec::new();
    }
    let writes = payload::decode_writes(encoded.clone());
    writes.unwrap_or_else(|e| panic!("new values in a lock: {e}: the state engine is damaged"))
}

/// Groups writes by the lock key that they belong to.
pub fn by_lock_key(
    writes: &Writes,
    lock_key: impl Fn(&[u8]) -> usize,
) -> BTreeMap<Bytes, Vec<(&Bytes, &Option<Bytes>)>> {
    let mut lock_keys: BTreeMap<Bytes, Vec<_>> = BTreeMap::new();
    for (key, value) in writes {
        let of = key.slice(..lock_key(key));
        lock_keys.entry(of).or_default().push((key, value));
    }
    lock_keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn attempt() -> impl Strategy<Value = Attempt> {
        (any::<u32>(), any::<u64>(), any::<u64>()).prop_map(|(store, boot, number)| Attempt {
            store: StoreId(store.into()),
            boot,
            number,
        })
    }

    fn bytes(max: usize) -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(any::<u8>(), 0..max).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn keys_come_back(lock_key in bytes(40), attempt in attempt(), n: u32) {
            let key = key(&lock_key, attempt, n);
            prop_assert_eq!(parse(&key), Some((&lock_key[..], attempt, n)));
            prop_assert!(LOCKS_START < &key[..] && &key[..] < crate::meta::USER_START);
        }

        #[test]
        fn any_key_is_parsed_or_refused(key in bytes(60)) {
            let key = [LOCKS_START, &key].concat();
            let parsed = parse(&key).map(|(lock_key, attempt, n)| super::key(lock_key, attempt, n));
            prop_assert!(parsed.is_none_or(|again| again == key));
            prop_assert_eq!(parse(&key[1..]), None);
        }

        #[test]
        fn new_values_come_back_in_bounded_chunks(
            values in proptest::collection::btree_map(
                bytes(8), proptest::option::of(bytes(30)), 0..20
            ),
            attempt in attempt(),
            records_max in 1usize..6,
            bytes_max in 1usize..80,
        ) {
            let lock_key = Bytes::from_static(b"lock");
            let all: Vec<_> = values.iter().collect();
            let limits = WriteLimits { records_max, bytes_max };
            let (record, more) = lock(&lock_key, (attempt, 0), &all, limits);
            let record = decode(encode(&record)).unwrap();
            prop_assert_eq!(more.len(), record.more as usize);
            prop_assert_eq!(record.is_written, !values.is_empty());
            let mut found = writes(&record.writes);
            for n in 1..=record.more {
                let chunk = more[&key(&lock_key, attempt, n)].clone().unwrap();
                let chunk = writes(&decode(chunk).unwrap().writes);
                prop_assert!(!chunk.is_empty() && chunk.len() <= records_max);
                found.extend(chunk);
            }
            prop_assert_eq!(found, values.into_iter().collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_lock_key_has_its_records() {
        let writes: Writes = ["a/1", "a/2", "b", "c/1"]
            .into_iter()
            .map(|key| (Bytes::from(key), None))
            .collect();
        let lock_key = |key: &[u8]| {
            key.iter()
                .position(|byte| *byte == b'/')
                .unwrap_or(key.len())
        };
        let lock_keys = by_lock_key(&writes, lock_key);
        let sizes: Vec<_> = lock_keys
            .iter()
            .map(|(lock_key, all)| (&lock_key[..], all.len()))
            .collect();
        assert_eq!(sizes, [(&b"a"[..], 2), (b"b", 1), (b"c", 1)]);
    }
}
