//! The key layout of the Redis model, byte by byte.
//!
//! ```text
//! 20 | database and slot, 3 bytes | escaped user key | 00 01 | sub-key
//! ```
//!
//! - `20` sets Redis apart: keys below `10` belong to the placement driver, and keys behind
//!   [`all_databases`] to other models. [`rangekv_model::database`] describes the first four bytes.
//! - The slot is CRC16/XMODEM of the hash tag (or of the whole key) modulo 16384, as the Redis
//!   Cluster specification says. Keys of one `{tag}` are therefore neighbours.
//! - In the user key, `00` becomes `00 FF`, and `00 01` ends it. Since no escaped key contains
//!   `00 01`, no record key is a prefix of another key's record, and order is kept.
//! - A record key that ends with the terminator is the user key's metadata record: a string, a small
//!   collection with its elements ([`packed`](super::packed)), or the metadata of a larger value.
//!   The elements or chunks of a larger value follow under non-empty sub-keys. All records of one
//!   user key are therefore neighbours: they lie in `[prefix, after_user_key(prefix))`.
//!
//! Sub-keys of collections and large strings:
//!
//! ```text
//! version, 8 bytes big-endian | 10 | hash, 6 bytes | member or field
//!                             | 20 | position, 8 bytes | fraction
//!                             | 30 | score, 8 bytes | member
//!                             | 40 + level | nothing, or score, 8 bytes | member
//!                             | 4f | nothing
//!                             | 50 | number, 4 bytes
//!                             | 60 to 63 | …
//!                             | 70 | hash, 6 bytes | field
//!                             | 71 | time, 8 bytes | field
//!                             | 80 | text in lower case | ff | text
//! ```
//!
//! - The version is the one in the collection's metadata. Elements of any other version are garbage
//!   of a deleted or replaced collection, for [`gc`](crate::internal::gc) to collect.
//! - `10`: hash fields, set members, and members of sorted sets, ordered by [`member_hash`].
//!   `HSCAN`, `SSCAN` and `ZSCAN` use a place in this order as their cursor, because changes to
//!   other elements do not move it. To choose a random element, take one near a random place.
//! - `20`: list elements; see [`position`](super::position).
//! - `30`: members of sorted sets in their order: the score's bits, encoded to sort as numbers do
//!   ([`score_bytes`]), then the member.
//! - `41` and above: numbers of members from one place to another; see [`rank`](super::rank).
//! - `4f`: the mark of a value that is still arriving; see [`upload`](crate::internal::upload).
//! - `50`: chunks of a large string; see [`text`](super::strings).
//! - `60` to `63`: entries, groups and producers of streams; see [`stream`](crate::types::stream).
//! - `70`, `71`: when fields of hashes expire; see [`hash_expiry`](crate::types::hash::hash_expiry).
//! - `80`: entries of suggestion dictionaries.
//! - The order of sub-keys never changes, so a range could be split inside a collection if that
//!   ever became necessary.
//!
//! The libraries of functions belong to no slot, and stand behind all of them: [`FUNCTIONS`].
//!
//! Invariants: `decode(record_key(db, k)) == (slot(k), db, k)`; within a slot and database, record
//! keys sort as user keys do.

use bytes::Bytes;
use rangekv_model::database::HEADER_BYTES;
use std::borrow::Cow;

pub use rangekv_model::database::{
    ClosedDatabases, DATABASES_DEFAULT, Database, DatabaseLayout, DatabaseSet, all_databases,
    is_interleaved,
};
pub use rangekv_model::slots::{SLOTS, TAG, hash_tag, slot, slot_at, slot_start};

/// The key of the record with all libraries of [functions](crate::functions). No keyspace scan meets it.
pub const FUNCTIONS: &[u8] = b"\x20\xFFfunctions";

/// The key of the record with the definitions of a database's search indexes. It lies among the database's keys, so flushes, backups and
/// restores treat it as they treat them. It is no user key's record, so no keyspace scan shows it.
pub fn indexes(db: Database) -> Bytes {
    [&db.header(0)[..], b"\0\x02indexes"].concat().into()
}

const TERMINATOR: [u8; 2] = [0x00, 0x01];
/// Replaces the terminator's last byte in the first key after all records of a user key.
const AFTER_TERMINATOR: u8 = 0x02;

/// The key of a user key's metadata record, in one allocation of exactly its size. It is also the
/// prefix of the records of its elements.
pub fn record_key(db: Database, user_key: &[u8]) -> Bytes {
    let zeros = match memchr::memchr(0, user_key) {
        None => 0,
        Some(first) => user_key[first..].iter().filter(|&&b| b == 0).count(),
    };
    let mut key = Vec::with_capacity(HEADER_BYTES + user_key.len() + zeros + TERMINATOR.len());
    key.extend_from_slice(&db.header(slot(user_key)));
    if zeros == 0 {
        key.extend_from_slice(user_key);
    } else {
        for &byte in user_key {
            key.push(byte);
            if byte == 0 {
                key.push(0xFF);
            }
        }
    }
    key.extend_from_slice(&TERMINATOR);
    key.into()
}

/// Bytes that the record key of a user key without zero bytes has beyond that key.
pub(crate) const PLAIN_KEY_EXTRA_BYTES: usize = HEADER_BYTES + TERMINATOR.len();

/// As [`record_key`], written into `buffer`. `None` if it does not fit, or if the user key has a zero byte.
pub(crate) fn plain_record_key<'a>(
    db: Database,
    user_key: &[u8],
    buffer: &'a mut [u8],
) -> Option<&'a [u8]> {
    let key = buffer.get_mut(..user_key.len() + PLAIN_KEY_EXTRA_BYTES)?;
    if memchr::memchr(0, user_key).is_some() {
        return None;
    }
    let (header, rest) = key.split_at_mut(HEADER_BYTES);
    let (name, terminator) = rest.split_at_mut(user_key.len());
    header.copy_from_slice(&db.header(slot(user_key)));
    name.copy_from_slice(user_key);
    terminator.copy_from_slice(&TERMINATOR);
    Some(key)
}

/// The slot and database that a record key names, without looking at its user key. `None` if
/// it is not a Redis record or too short to say.
#[inline]
pub fn slot_and_database(key: &[u8]) -> Option<(u16, Database)> {
    Database::of_key(key)
}

/// The part of a record key that all records of its user key share: up to and including the
/// terminator. `None` if `key` is not a Redis record.
pub fn user_key_prefix(key: &[u8]) -> Option<&[u8]> {
    // The statistics must subtract an interleaved record as they have added it.
    if slot_and_database(key).is_none() && !is_interleaved(key) {
        return None;
    }
    let mut at = HEADER_BYTES;
    loop {
        at += key[at..].iter().position(|&b| b == 0)?;
        match key.get(at + 1)? {
            0xFF => at += 2,
            0x01 => return Some(&key[..at + 2]),
            _ => return None,
        }
    }
}

/// Whether `key` is a user key's metadata record, rather than an element's or no record at all.
pub fn is_metadata(key: &[u8]) -> bool {
    user_key_prefix(key).is_some_and(|prefix| prefix.len() == key.len())
}

/// Slot, database and user key of any record of a key. `None` if `key` is not a Redis record. The
/// user key is borrowed unless it contains zero bytes.
pub fn decode(key: &[u8]) -> Option<(u16, Database, Cow<'_, [u8]>)> {
    let (slot, db) = slot_and_database(key)?;
    let prefix = user_key_prefix(key)?;
    let escaped = &prefix[HEADER_BYTES..prefix.len() - TERMINATOR.len()];
    if !escaped.contains(&0) {
        return Some((slot, db, Cow::Borrowed(escaped)));
    }
    let mut user_key = Vec::with_capacity(escaped.len());
    let mut bytes = escaped.iter();
    while let Some(&byte) = bytes.next() {
        user_key.push(byte);
        if byte == 0 {
            bytes.next();
        }
    }
    Some((slot, db, Cow::Owned(user_key)))
}

/// The first possible key after all records of the user key with this [prefix](user_key_prefix). A
/// scan that skips the elements continues here.
pub fn after_user_key(prefix: &[u8]) -> Bytes {
    debug_assert!(prefix.ends_with(&TERMINATOR), "not a prefix: {prefix:02x?}");
    let mut key = prefix.to_vec();
    if let Some(last) = key.last_mut() {
        *last = AFTER_TERMINATOR;
    }
    key.into()
}

/// As [`after_user_key`], for any record of the user key. `None` if it is not a Redis record.
pub fn next_user_key_prefix(record: &[u8]) -> Option<Bytes> {
    user_key_prefix(record).map(after_user_key)
}

/// Length of the version that every sub-key begins with.
pub const VERSION_BYTES: usize = 8;
/// Sub-keys of members and fields.
pub const MEMBERS: u8 = 0x10;
/// Sub-keys of suggestions.
pub const SUGGESTIONS: u8 = 0x80;
/// Sub-keys of list elements.
pub const POSITIONS: u8 = 0x20;
/// Sub-keys of members in the order of their scores.
pub const SCORES: u8 = 0x30;
/// Sub-keys of counts. The level, 1 to [`LEVELS`], is added.
pub const COUNTS: u8 = 0x40;
/// The most levels of counts that a sorted set has.
pub const LEVELS: u8 = 10;
/// Sub-key of the mark of an upload, before those of its chunks.
pub const UPLOADS: u8 = 0x4F;
/// Sub-keys of the chunks of a string.
pub const CHUNKS: u8 = 0x50;
/// Sub-keys of a stream's entries.
pub const ENTRIES: u8 = 0x60;
/// Sub-keys of a stream's consumer groups, by name.
pub const GROUPS: u8 = 0x61;
/// Sub-keys of what belongs to a consumer group.
pub const GROUP: u8 = 0x62;
/// Sub-keys of a stream's producers, and their idempotent ids.
pub const PRODUCERS: u8 = 0x63;
/// Sub-keys of the times at which fields of a hash expire.
pub const EXPIRIES: u8 = 0x70;
/// Sub-keys of fields in the order of these times.
pub const DUE: u8 = 0x71;
/// Bits of [`member_hash`].
pub const HASH_BITS: u32 = 48;

/// The place of a member among the elements of its collection: 0 to 2^48 - 1. FNV-1a, then
/// MurmurHash3's finalizer; part of the format.
pub fn member_hash(member: &[u8]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in member {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    mix(hash) >> (64 - HASH_BITS)
}

/// MurmurHash3's finalizer: every bit of the result depends on every bit of `hash`.
pub fn mix(mut hash: u64) -> u64 {
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ (hash >> 33)
}

/// Eight bytes that sort as scores do. Both zeros have the same bytes.
pub fn score_bytes(score: f64) -> [u8; 8] {
    debug_assert!(!score.is_nan(), "NaN has no place among scores");
    let bits = (score + 0.0).to_bits();
    let sign = 1 << 63;
    let ordered = if bits & sign == 0 { bits | sign } else { !bits };
    ordered.to_be_bytes()
}

/// The score of these [`score_bytes`].
pub fn score_of(bytes: [u8; 8]) -> f64 {
    let ordered = u64::from_be_bytes(bytes);
    let sign = 1 << 63;
    f64::from_bits(if ordered & sign == 0 {
        !ordered
    } else {
        ordered & !sign
    })
}

/// The start of the sub-keys of one version: the record key, and the version.
pub fn version_prefix(record: &[u8], version: u64) -> Vec<u8> {
    [record, &version.to_be_bytes()].concat()
}

/// The version in the key of an element's record; `None` for other keys.
pub fn element_version(key: &[u8]) -> Option<u64> {
    let prefix = user_key_prefix(key)?;
    let version = key[prefix.len()..].first_chunk::<VERSION_BYTES>()?;
    Some(u64::from_be_bytes(*version))
}

/// The first possible key after all elements that have the same version as `key`.
pub fn after_version(key: &[u8]) -> Option<Bytes> {
    let prefix = user_key_prefix(key)?;
    let version = element_version(key)?;
    Some(version_prefix(prefix, version.checked_add(1)?).into())
}

/// Whether the key is that of an upload's mark.
pub fn is_upload(key: &[u8]) -> bool {
    let sub_key = user_key_prefix(key).map(|prefix| &key[prefix.len()..]);
    sub_key.is_some_and(|sub_key| {
        sub_key.len() == VERSION_BYTES + 1 && sub_key[VERSION_BYTES] == UPLOADS
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn slots_are_those_of_redis_cluster() {
        for (key, expected) in [
            ("mykey", 14687),
            ("foo", 12182),
            ("{user:1000}:name", 1649),
            ("123456789", 12739),
            ("", 0),
            ("the quick brown fox jumps over the lazy dog", 12325),
        ] {
            assert_eq!(slot(key.as_bytes()), expected, "{key:?}");
        }
    }

    #[test]
    fn hash_tags_are_the_first_pair_of_braces() {
        for (key, expected) in [
            ("{a}b", "a"),
            ("x{a}{b}", "a"),
            ("foo{}{bar}", "foo{}{bar}"),
            ("foo{{bar}}zap", "{bar"),
            ("foo{bar", "foo{bar"),
            ("}{a}", "a"),
            ("", ""),
        ] {
            assert_eq!(hash_tag(key.as_bytes()), expected.as_bytes(), "{key:?}");
        }
    }

    #[test]
    fn layout_is_as_documented() {
        assert_eq!(
            &record_key(Database::ZERO, b"f\0o")[..],
            [
                &[TAG][..],
                &slot(b"f\0o").to_be_bytes(),
                &[0, b'f', 0, 0xFF, b'o', 0, 1]
            ]
            .concat()
        );
        assert_eq!(&slot_start(SLOTS)[..], [0x20, 0x40, 0x00]);
    }

    #[test]
    fn what_is_no_record_is_refused() {
        for key in [
            &b""[..],
            b"\x20",
            b"\x20\0\0\0",
            b"\x20\0\0\0abc",
            b"\x20\0\0\0abc\0",
            b"\x20\0\0\0abc\0\x02",
            b"\x20\0\0\x10abc\0\x01",
            b"\x20\x40\0\0abc\0\x01",
            b"\x21\0\0\0abc\0\x01",
        ] {
            assert_eq!(decode(key), None, "{key:02x?}");
        }
    }

    #[test]
    fn bounds_have_a_slot_too() {
        for (key, expected) in [
            (&b""[..], 0),
            (b"\x10", 0),
            (b"\x20", 0),
            (b"\x20\x01", 256),
            (b"\x20\x00\x07", 7),
            (b"\x20\x40\x00", SLOTS),
            (b"\x30", SLOTS),
        ] {
            assert_eq!(slot_at(key), expected, "{key:02x?}");
        }
    }

    fn database() -> impl Strategy<Value = Database> {
        prop_oneof![0..2u8, any::<u8>()].prop_map(Database::new)
    }

    fn user_key() -> impl Strategy<Value = Vec<u8>> {
        let byte = prop_oneof![
            Just(0u8),
            Just(1),
            Just(2),
            Just(0xFF),
            Just(b'a'),
            any::<u8>()
        ];
        proptest::collection::vec(byte, 0..12)
    }

    proptest! {
        #[test]
        fn keys_round_trip(db in database(), key in user_key(), sub in user_key()) {
            let record = record_key(db, &key);
            let (found_slot, found_db, found) = decode(&record).unwrap();
            prop_assert_eq!((found_slot, found_db, &found[..]), (slot(&key), db, &key[..]));
            prop_assert!(is_metadata(&record));
            let element = [&record[..], &sub].concat();
            prop_assert_eq!(user_key_prefix(&element), Some(&record[..]));
            prop_assert_eq!(is_metadata(&element), sub.is_empty());
            prop_assert!(element[..] < after_user_key(&record)[..]);
            prop_assert_eq!(next_user_key_prefix(&element), Some(after_user_key(&record)));
            prop_assert!(db.slot_span(found_slot).contains(&record));
        }

        #[test]
        fn records_order_as_database_slot_and_user_key(
            a in (database(), user_key()), b in (database(), user_key()), sub in user_key()
        ) {
            let order = (a.0, slot(&a.1), &a.1).cmp(&(b.0, slot(&b.1), &b.1));
            prop_assert_eq!(record_key(a.0, &a.1).cmp(&record_key(b.0, &b.1)), order);
            if order.is_lt() {
                let element = [&record_key(a.0, &a.1)[..], &sub].concat();
                prop_assert!(element[..] < record_key(b.0, &b.1)[..]);
                prop_assert!(after_user_key(&record_key(a.0, &a.1)) <= record_key(b.0, &b.1));
            }
        }

        #[test]
        fn any_bytes_decode_or_are_refused(bytes in proptest::collection::vec(any::<u8>(), 0..24)) {
            if let Some((_, db, key)) = decode(&[&[TAG, 0, 1, 2][..], &bytes].concat()) {
                prop_assert_eq!(db.number, 2);
                prop_assert!(key.len() <= bytes.len());
            }
        }

        #[test]
        fn scores_order_as_numbers_and_round_trip(a: f64, b: f64) {
            prop_assume!(!a.is_nan() && !b.is_nan());
            prop_assert_eq!(score_bytes(a).partial_cmp(&score_bytes(b)), a.partial_cmp(&b));
            prop_assert_eq!(score_of(score_bytes(a)), a);
            prop_assert_eq!(score_bytes(-0.0), score_bytes(0.0));
        }

        #[test]
        fn elements_of_a_version_are_neighbours(key in user_key(), a: u64, b: u64, sub in user_key()) {
            let record = record_key(Database::new(0), &key);
            let element = [&version_prefix(&record, a)[..], &sub].concat();
            prop_assert_eq!(element_version(&element), Some(a));
            prop_assert_eq!(element_version(&record), None);
            if a < b {
                prop_assert!(element < version_prefix(&record, b));
            }
        }
    }
}
