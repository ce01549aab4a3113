//! The payload of a collection's metadata record.
//!
//! ```text
//! version, 8 bytes | size, 8 bytes                            hash, set
//!                                  | expiry time, 8           hash with fields that expire: see hash_expiry.rs
//!                                  | first, 8 | last, 8       list: positions of its ends
//!                                  | salt, 8 | height, 1      sorted set: see rank.rs; the height's first bit is set
//! ```
//!
//! A small hash, set or sorted set has its elements in the same record. Its type byte says so, and its payload is:
//!
//! ```text
//! size, 2 bytes | elements, see packed.rs
//! ```
//!
//! Numbers are big-endian. The flags of the record say more about the collection:
//! - Bits 1 and 2: how Redis would have stored it. This depends on what the collection once held, not
//!   on what it holds now.
//! - Bit 3: a list may have elements at fractional positions.
//! - Bit 4: a hash, set or sorted set has few elements, but they are too long for one record.
//! - Bit 5: fields of a hash expire.
//!
//! Invariant: a collection that exists has at least one element.

use super::packed::PackedElements;
use super::value::{self, ValueKind, ValueRecord};
use bytes::Bytes;

/// How Redis would have stored the collection: what `OBJECT ENCODING` answers. Lists ignore it, since their size decides.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ObjectEncoding {
    /// `listpack`.
    Small = 0,
    /// `hashtable` or `skiplist`.
    Large = 1,
    /// `intset`.
    Integers = 2,
}

const PACKED_SIZE_BYTES: usize = 2;
const ENCODING_SHIFT: u8 = 1;
const FRACTIONAL: u8 = 1 << 3;
const LONG: u8 = 1 << 4;
const EXPIRIES: u8 = 1 << 5;
/// Set in the byte of the height. Development builds left it out for another layout of counts, which is not read.
const HEIGHT_MARK: u8 = 1 << 7;

/// The version of a collection without other records. No clock gives this number.
pub(crate) const NO_VERSION: u64 = 0;

/// The metadata of a collection, such as its type, version and size.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CollectionMeta {
    pub kind: ValueKind,
    pub encoding: ObjectEncoding,
    pub expires_at_ms: Option<u64>,
    /// The version in the sub-keys of its elements. It was never used before under the same user
    /// key. [`NO_VERSION`] if the elements are in the key's metadata record.
    pub version: u64,
    /// Number of elements.
    pub size: u64,
    /// Lists: the whole parts of the positions of the first and last element.
    pub first: i64,
    pub last: i64,
    /// Lists: there may be elements whose positions are not whole.
    pub fractional: bool,
    /// The elements are few, but did not fit into the key's metadata record.
    pub long: bool,
    /// Hashes: no field expires before this time, in milliseconds since the Unix epoch. `None` if no field expires.
    pub next_expiry_ms: Option<u64>,
    /// Sorted sets: makes the levels of members unpredictable. A copy keeps it.
    pub salt: u64,
    /// Sorted sets: levels of counts in use, at most [`LEVELS`](super::keys::LEVELS).
    pub height: u8,
}

impl CollectionMeta {
    /// Metadata of an empty collection, which must not be written.
    pub fn new(kind: ValueKind, version: u64) -> Self {
        CollectionMeta {
            kind,
            encoding: match kind {
                ValueKind::Set => ObjectEncoding::Integers,
                _ => ObjectEncoding::Small,
            },
            expires_at_ms: None,
            version,
            size: 0,
            first: 0,
            last: -1,
            fractional: false,
            long: false,
            next_expiry_ms: None,
            salt: version,
            height: 0,
        }
    }

    /// `None` if the value is not a collection, or not one that this version can read.
    pub fn parse<B: AsRef<[u8]>>(value: &ValueRecord<B>) -> Option<Self> {
        if !value.kind.is_collection() {
            return None;
        }
        let mut rest = value.payload();
        let mut number = || {
            let (first, after) = rest.split_first_chunk::<8>()?;
            rest = after;
            Some(u64::from_be_bytes(*first))
        };
        let mut meta = CollectionMeta::new(value.kind, NO_VERSION);
        if value.is_packed() {
            meta.size = u16::from_be_bytes(*value.payload().first_chunk()?).into();
        } else {
            meta = CollectionMeta::new(value.kind, number()?);
            meta.size = number()?;
        }
        match value.kind {
            _ if value.is_packed() => rest = &[],
            ValueKind::Hash if value.flags & EXPIRIES != 0 => {
                meta.next_expiry_ms = Some(number()?);
            }
            ValueKind::List => {
                meta.first = number()? as i64;
                meta.last = number()? as i64;
            }
            ValueKind::SortedSet => {
                meta.salt = number()?;
                let (height, after) = rest.split_first()?;
                meta.height = height.checked_sub(HEIGHT_MARK)?;
                rest = after;
            }
            _ => {}
        }
        meta.encoding = match value.flags >> ENCODING_SHIFT & 3 {
            0 => ObjectEncoding::Small,
            1 => ObjectEncoding::Large,
            2 => ObjectEncoding::Integers,
            _ => return None,
        };
        meta.fractional = value.flags & FRACTIONAL != 0;
        meta.long = value.flags & LONG != 0;
        meta.expires_at_ms = value.expires_at_ms;
        rest.is_empty().then_some(meta)
    }

    /// The key's metadata record if the elements are spread.
    pub fn record(&self) -> Bytes {
        debug_assert!(self.size > 0, "an empty collection does not exist");
        let mut payload = Vec::with_capacity(33);
        payload.extend_from_slice(&self.version.to_be_bytes());
        payload.extend_from_slice(&self.size.to_be_bytes());
        if let Some(expiry) = self.next_expiry_ms {
            payload.extend_from_slice(&expiry.to_be_bytes());
        }
        match self.kind {
            ValueKind::List => {
                payload.extend_from_slice(&self.first.to_be_bytes());
                payload.extend_from_slice(&self.last.to_be_bytes());
            }
            ValueKind::SortedSet => {
                payload.extend_from_slice(&self.salt.to_be_bytes());
                payload.push(self.height | HEIGHT_MARK);
            }
            _ => {}
        }
        debug_assert!(self.kind.is_collection(), "{:?}", self.kind);
        value::record(self.kind, self.flags(), self.expires_at_ms, &[&payload])
    }

    /// The elements in a record that holds them after the metadata.
    pub fn elements(value: &ValueRecord<Bytes>) -> Bytes {
        value.clone().into_payload().slice(PACKED_SIZE_BYTES..)
    }

    /// The key's metadata record if it holds the elements as well.
    pub fn packed_record(&self, elements: &PackedElements) -> Bytes {
        let size = (self.size as u16).to_be_bytes();
        let payload = [&size, elements.bytes()];
        value::packed(self.kind, self.flags(), self.expires_at_ms, &payload)
    }

    /// [`next_expiry_ms`](Self::next_expiry_ms) of the value, which may be of any type.
    pub fn next_expiry_of<B: AsRef<[u8]>>(value: &ValueRecord<B>) -> Option<u64> {
        if value.kind != ValueKind::Hash || value.flags & EXPIRIES == 0 {
            return None;
        }
        CollectionMeta::parse(value)?.next_expiry_ms
    }

    fn flags(&self) -> u8 {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        (self.encoding as u8) << ENCODING_SHIFT
            | flag(self.fractional, FRACTIONAL)
            | flag(self.long, LONG)
            | flag(self.next_expiry_ms.is_some(), EXPIRIES)
    }
}

#[cfg(test)]
mod tests {
    use super::super::keys::LEVELS;
    use super::*;
    use proptest::prelude::*;

    fn meta() -> impl Strategy<Value = CollectionMeta> {
        let kind = prop_oneof![
            Just(ValueKind::Hash),
            Just(ValueKind::List),
            Just(ValueKind::Set),
            Just(ValueKind::SortedSet)
        ];
        let encoding = prop_oneof![
            Just(ObjectEncoding::Small),
            Just(ObjectEncoding::Large),
            Just(ObjectEncoding::Integers)
        ];
        let numbers = (
            any::<u64>(),
            1..u64::MAX,
            any::<i64>(),
            any::<i64>(),
            any::<u64>(),
        );
        (
            kind,
            encoding,
            any::<Option<u64>>(),
            numbers,
            (any::<bool>(), 0..=LEVELS),
        )
            .prop_map(
                |(kind, encoding, expires_at_ms, numbers, (fractional, height))| {
                    let mut meta = CollectionMeta::new(kind, numbers.0);
                    (meta.encoding, meta.expires_at_ms) = (encoding, expires_at_ms);
                    meta.size = numbers.1;
                    match kind {
                        ValueKind::Hash => meta.next_expiry_ms = (numbers.2 > 0).then_some(7),
                        ValueKind::List => (meta.first, meta.last) = (numbers.2, numbers.3),
                        ValueKind::SortedSet => (meta.salt, meta.height) = (numbers.4, height),
                        _ => {}
                    }
                    (meta.fractional, meta.long) = (fractional, !fractional);
                    meta
                },
            )
    }

    #[test]
    fn layout_is_as_documented() {
        let mut meta = CollectionMeta::new(ValueKind::SortedSet, 0x0102);
        (meta.encoding, meta.size, meta.salt, meta.height) = (ObjectEncoding::Large, 3, 4, 2);
        let number = |last: [u8; 2]| [[0; 6].as_slice(), &last].concat();
        let numbers = [number([1, 2]), number([0, 3]), number([0, 4])].concat();
        let record = |height: u8| [&[0x05, 0x02][..], &numbers, &[height]].concat();
        assert_eq!(meta.record(), record(0x82));
        assert_eq!(
            CollectionMeta::parse(&ValueRecord::parse(record(0x82))),
            Some(meta)
        );
        assert_eq!(
            CollectionMeta::parse(&ValueRecord::parse(record(0x02))),
            None
        );
    }

    proptest! {
        #[test]
        fn metadata_round_trips(meta in meta()) {
            let record = meta.record();
            let value = ValueRecord::parse(record.clone());
            prop_assert_eq!(value.kind, meta.kind);
            prop_assert_eq!(CollectionMeta::parse(&value), Some(meta));
            let short = ValueRecord::parse(record.slice(..record.len() - 1));
            prop_assert_eq!(CollectionMeta::parse(&short), None);
        }
    }
}
