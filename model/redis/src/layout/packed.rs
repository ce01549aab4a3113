//! The elements of a small collection, one after another in its key's metadata record.
//!
//! ```text
//! hash        (length | field | length | value) × size       in the order in which fields came
//! set         (length | member) × size                       likewise; integers alone: ascending
//! sorted set  (length | member | score, 8 bytes) × size      by score, then by member
//! length      1 byte below 80, else 2 bytes big-endian with the highest bit set
//! ```
//!
//! The order is that of Redis's `listpack` and `intset`: a new element goes to the end, and an
//! element that gets another value keeps its place. Finding an element means reading all before it,
//! which is faster than an index for so few. A change copies the others.
//!
//! Invariant: at most [`ENTRIES_MAX`] elements in at most [`BYTES_MAX`] bytes, or as many bytes as Redis
//! keeps in order. A collection that outgrows these bounds gets a [record per element](super::collection).

use super::keys;
use super::value::ValueKind;
use crate::number::parse_int;
use crate::types::{hash, set, zset};
use bytes::Bytes;
use std::ops::Range;

/// Elements of a packed collection.
pub const ENTRIES_MAX: usize = 512;
/// Bytes of all elements with their lengths. Each change writes them all. This is below 2^15, the
/// limit of the encoded length.
pub const BYTES_MAX: usize = 4096;

/// The order of elements, which decides where a new one goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ElementOrder {
    /// To the end.
    Arrival,
    /// Among members that are all integers: before the first greater one.
    Integers,
    /// Before the first of a greater score, or of the same score and a greater member.
    Scores,
}

/// The elements of a small collection, encoded one after another in a single record. Shares the memory of the record it was read from.
#[derive(Clone, Debug)]
pub(crate) struct PackedElements {
    kind: ValueKind,
    bytes: Bytes,
}

/// A member or field with its value, and its place in the record.
pub(crate) struct PackedElement<'p> {
    pub member: &'p [u8],
    /// The field's value in a hash, the score's bits in a sorted set, empty in a set.
    pub value: &'p [u8],
    at: Range<usize>,
}

impl PackedElements {
    /// The elements that a record of `kind` holds.
    pub fn new(kind: ValueKind, bytes: Bytes) -> Self {
        PackedElements { kind, bytes }
    }

    /// The elements as the record holds them.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// All elements in their order.
    pub fn elements(&self) -> PackedIter<'_> {
        rangekv_model::time_budget::go_through(self.bytes.len());
        PackedIter {
            kind: self.kind,
            rest: &self.bytes,
            end: self.bytes.len(),
        }
    }

    fn find(&self, member: &[u8]) -> Option<PackedElement<'_>> {
        // Names often differ only in their last byte, and calling a comparison takes longer than looking at it.
        let is_it = |it: &[u8]| it.last() == member.last() && it == member;
        self.elements().find(|element| is_it(element.member))
    }

    /// The value of a member or field.
    pub fn value(&self, member: &[u8]) -> Option<Bytes> {
        let element = self.find(member)?;
        Some(self.bytes.slice_ref(element.value))
    }

    /// Sets a member or field; returns whether it is new. `None` if there is no room for it.
    pub fn put(&mut self, order: ElementOrder, member: &[u8], value: &[u8]) -> Option<bool> {
        let old = self.find(member).map(|element| element.at);
        let new = old.is_none();
        if !new && self.kind == ValueKind::Set {
            return Some(false);
        }
        if member.len() + value.len() > BYTES_MAX {
            return None;
        }
        let mut element = Vec::with_capacity(member.len() + value.len() + 4);
        push_text(&mut element, member);
        match self.kind {
            ValueKind::Hash => push_text(&mut element, value),
            _ => element.extend_from_slice(value),
        }
        let freed = old.as_ref().map_or(0, Range::len);
        if self.bytes.len() - freed + element.len() > BYTES_MAX
            && !self.keeps_order(member, value, new)
        {
            return None;
        }
        match (old, order) {
            (Some(at), ElementOrder::Scores) => {
                self.replace(at, &[]);
                let place = self.place(order, member, value);
                self.replace(place..place, &element);
            }
            (Some(at), _) => self.replace(at, &element),
            (None, _) => {
                let place = self.place(order, member, value);
                self.replace(place..place, &element);
            }
        }
        Some(new)
    }

    /// Whether Redis would still keep the elements in their order, with this one among them. Applications rely on that,
    /// so such a collection stays packed although each change writes up to 65 KiB.
    fn keeps_order(&self, member: &[u8], value: &[u8], is_new: bool) -> bool {
        let are_integers = || {
            parse_int(member).is_some() && self.elements().all(|e| parse_int(e.member).is_some())
        };
        let (entries_max, bytes_max) = match self.kind {
            ValueKind::Hash => (hash::SMALL_ENTRIES_MAX, hash::SMALL_BYTES_MAX),
            ValueKind::Set if are_integers() => return true,
            ValueKind::Set => (set::SMALL_ENTRIES_MAX, set::SMALL_BYTES_MAX),
            _ => (zset::SMALL_ENTRIES_MAX, zset::SMALL_BYTES_MAX),
        };
        let is_short = |member: &[u8], value: &[u8]| member.len().max(value.len()) <= bytes_max;
        let mut counted = (1 + usize::from(is_new)..).zip(self.elements());
        is_short(member, value)
            && counted.all(|(count, e)| count <= entries_max && is_short(e.member, e.value))
    }

    /// Removes a member or field; returns whether it existed.
    pub fn remove(&mut self, member: &[u8]) -> bool {
        let found = self.find(member).map(|element| element.at);
        if let Some(at) = found.clone() {
            self.replace(at, &[]);
        }
        found.is_some()
    }

    /// Where a new element begins.
    fn place(&self, order: ElementOrder, member: &[u8], value: &[u8]) -> usize {
        let after = match order {
            ElementOrder::Arrival => None,
            ElementOrder::Integers => {
                let number = parse_int(member);
                self.elements()
                    .find(|other| number.is_some() && parse_int(other.member) > number)
            }
            ElementOrder::Scores => {
                let place = (score_bytes(value), member);
                self.elements()
                    .find(|other| (score_bytes(other.value), other.member) > place)
            }
        };
        after.map_or(self.bytes.len(), |element| element.at.start)
    }

    fn replace(&mut self, at: Range<usize>, by: &[u8]) {
        let (before, after) = (&self.bytes[..at.start], &self.bytes[at.end..]);
        self.bytes = [before, by, after].concat().into();
    }
}

fn score_bytes(value: &[u8]) -> [u8; 8] {
    keys::score_bytes(crate::types::zset::score_from(value))
}

/// Visits elements.
pub(crate) struct PackedIter<'p> {
    kind: ValueKind,
    rest: &'p [u8],
    end: usize,
}

impl<'p> Iterator for PackedIter<'p> {
    type Item = PackedElement<'p>;

    fn next(&mut self) -> Option<PackedElement<'p>> {
        if self.rest.is_empty() {
            return None;
        }
        let start = self.end - self.rest.len();
        let member = take_text(&mut self.rest);
        let value = match self.kind {
            ValueKind::Hash => take_text(&mut self.rest),
            ValueKind::SortedSet => take(&mut self.rest, 8),
            _ => &[],
        };
        let at = start..self.end - self.rest.len();
        Some(PackedElement { member, value, at })
    }
}

fn take<'p>(rest: &mut &'p [u8], length: usize) -> &'p [u8] {
    let (taken, after) = rest.split_at(length);
    *rest = after;
    taken
}

fn take_text<'p>(rest: &mut &'p [u8]) -> &'p [u8] {
    let mut length = usize::from(take(rest, 1)[0]);
    if length >= 0x80 {
        length = (length & 0x7F) << 8 | usize::from(take(rest, 1)[0]);
    }
    take(rest, length)
}

fn push_text(to: &mut Vec<u8>, text: &[u8]) {
    let length = text.len() as u16;
    if length >= 0x80 {
        to.extend_from_slice(&(length | 0x8000).to_be_bytes());
    } else {
        to.push(length as u8);
    }
    to.extend_from_slice(text);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn layout_is_as_documented() {
        let mut hash = PackedElements::new(ValueKind::Hash, Bytes::new());
        hash.put(ElementOrder::Arrival, b"f", b"value");
        assert_eq!(hash.bytes(), b"\x01f\x05value");
        let long = [b'x'; 0x123];
        hash.put(ElementOrder::Arrival, b"", &long);
        assert_eq!(&hash.bytes()[8..], [&b"\0\x81\x23"[..], &long].concat());
        let mut set = PackedElements::new(ValueKind::SortedSet, Bytes::new());
        set.put(ElementOrder::Scores, b"m", &1.5f64.to_bits().to_be_bytes());
        assert_eq!(set.bytes(), b"\x01m\x3f\xf8\0\0\0\0\0\0");
    }

    #[test]
    fn what_does_not_fit_changes_nothing() {
        let mut hash = PackedElements::new(ValueKind::Hash, Bytes::new());
        let half = [b'x'; BYTES_MAX / 2];
        assert_eq!(hash.put(ElementOrder::Arrival, b"a", &half), Some(true));
        assert_eq!(hash.put(ElementOrder::Arrival, b"b", &half), None);
        assert_eq!(hash.put(ElementOrder::Arrival, b"a", &[0; 1 << 20]), None);
        assert_eq!(hash.put(ElementOrder::Arrival, b"a", &half), Some(false));
        assert_eq!(hash.elements().count(), 1);
        assert_eq!(hash.put(ElementOrder::Arrival, b"a", b""), Some(false));
        assert_eq!(hash.put(ElementOrder::Arrival, b"b", &half), Some(true));
    }

    proptest! {
        #[test]
        fn elements_are_those_of_a_list(
            changes in proptest::collection::vec(("[a-d]{0,2}", "[a-z]{0,200}", 0..3u8), 0..40),
        ) {
            let mut hash = PackedElements::new(ValueKind::Hash, Bytes::new());
            let mut model: Vec<(String, String)> = Vec::new();
            for (field, value, action) in changes {
                let at = model.iter().position(|(other, _)| *other == field);
                if action == 0 {
                    prop_assert_eq!(hash.remove(field.as_bytes()), at.is_some());
                    at.map(|at| model.remove(at));
                    continue;
                }
                let put = hash.put(ElementOrder::Arrival, field.as_bytes(), value.as_bytes());
                match (put, at) {
                    (None, _) => continue,
                    (Some(new), Some(at)) => {
                        prop_assert!(!new);
                        model[at].1 = value;
                    }
                    (Some(_), None) => model.push((field, value)),
                }
            }
            let elements = hash.elements().map(|e| (e.member.to_vec(), e.value.to_vec()));
            let model = model.into_iter().map(|(f, v)| (f.into_bytes(), v.into_bytes()));
            prop_assert!(elements.eq(model));
        }
    }
}
