//! How items are stored: one record per item, in our own compact encoding.
//!
//! A record is the format byte 0x01, then the item as a map. Lengths and counts are LEB128.
//! A value is a type byte (the codes below) and: S, B: length and bytes; N: sign and exponent as a
//! zigzag LEB128 of `exponent << 1 | negative`, the coefficient as LEB128; L: count and values;
//! M: count and (name length, name, value) in name order; sets: count and elements in order.
//! True, false and null are type bytes alone. Never change a code: old records are read for ever.

use super::number::Number;
use super::value::{DEPTH_MAX, DynamoValue, Item, item_size};
use bytes::Bytes;
use rangekv_model::memory::make;
use std::collections::{BTreeMap, BTreeSet};

const FORMAT: u8 = 1;
/// A node of a B-tree has room for so many elements.
const NODE_ELEMENTS: usize = 11;

mod code {
    pub const S: u8 = 1;
    pub const N: u8 = 2;
    pub const B: u8 = 3;
    pub const FALSE: u8 = 4;
    pub const TRUE: u8 = 5;
    pub const NULL: u8 = 6;
    pub const L: u8 = 7;
    pub const M: u8 = 8;
    pub const SS: u8 = 9;
    pub const NS: u8 = 10;
    pub const BS: u8 = 11;
}

/// The record of `item`.
pub fn encode_item(item: &Item) -> Vec<u8> {
    let mut out = Vec::with_capacity(32 + item_size(item));
    out.push(FORMAT);
    put_map(&mut out, item);
    out
}

/// The item of a record; `None` if it is damaged or of a later format.
pub fn decode_item(record: &[u8]) -> Option<Item> {
    let mut input = DecodeCursor(map_of(record)?);
    let item = input.map(0)?;
    input.0.is_empty().then_some(item)
}

/// The record of an encoded map.
pub(super) fn record_of(map: &[u8]) -> Vec<u8> {
    [&[FORMAT], map].concat()
}

/// The encoded map of a record; `None` if the record is of a later format.
pub(super) fn map_of(record: &[u8]) -> Option<&[u8]> {
    record.strip_prefix(&[FORMAT])
}

/// Appends `value`.
pub fn put_value(out: &mut Vec<u8>, value: &DynamoValue) {
    match value {
        DynamoValue::S(s) => put_string(out, s),
        DynamoValue::N(n) => {
            out.push(code::N);
            put_number(out, n);
        }
        DynamoValue::B(b) => {
            out.push(code::B);
            put_bytes(out, b);
        }
        DynamoValue::Bool(false) => out.push(code::FALSE),
        DynamoValue::Bool(true) => out.push(code::TRUE),
        DynamoValue::Null => out.push(code::NULL),
        DynamoValue::L(list) => {
            out.push(code::L);
            put_length(out, list.len() as u128);
            list.iter().for_each(|v| put_value(out, v));
        }
        DynamoValue::M(map) => {
            out.push(code::M);
            put_map(out, map);
        }
        DynamoValue::Ss(set) => {
            out.push(code::SS);
            put_length(out, set.len() as u128);
            set.iter().for_each(|s| put_bytes(out, s.as_bytes()));
        }
        DynamoValue::Ns(set) => {
            out.push(code::NS);
            put_length(out, set.len() as u128);
            set.iter().for_each(|n| put_number(out, n));
        }
        DynamoValue::Bs(set) => {
            out.push(code::BS);
            put_length(out, set.len() as u128);
            set.iter().for_each(|b| put_bytes(out, b));
        }
    }
}

/// Appends a [`DynamoValue::S`].
pub fn put_string(out: &mut Vec<u8>, text: &str) {
    out.push(code::S);
    put_bytes(out, text.as_bytes());
}

/// Appends a map as [`DecodeCursor::map`] reads it.
pub fn put_map(out: &mut Vec<u8>, map: &BTreeMap<String, DynamoValue>) {
    put_length(out, map.len() as u128);
    for (name, value) in map {
        put_bytes(out, name.as_bytes());
        put_value(out, value);
    }
}

/// Appends a length, or any number, as LEB128. The digits of a DynamoDB number take up to 128 bits, more than
/// [`rangekv_proto::varint`] holds.
pub fn put_length(out: &mut Vec<u8>, mut n: u128) {
    while n >= 0x80 {
        out.push(n as u8 | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}

/// Appends bytes with their length.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_length(out, bytes.len() as u128);
    out.extend_from_slice(bytes);
}

fn put_number(out: &mut Vec<u8>, n: &Number) {
    let (negative, coefficient, exponent) = n.parts();
    let signed = i32::from(exponent) << 1 | i32::from(negative);
    put_length(out, ((signed << 1) ^ (signed >> 31)) as u32 as u128);
    put_length(out, coefficient);
}

/// The beginning of an encoded value. So many elements follow that of a list, a map or a set.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "named as the variants of `DynamoValue`")]
pub enum ValueHeader<'a> {
    /// Not checked for being UTF-8.
    S(&'a [u8]),
    N(Number),
    B(&'a [u8]),
    Bool(bool),
    Null,
    L(usize),
    M(usize),
    Ss(usize),
    Ns(usize),
    Bs(usize),
}

/// The bytes that are left to decode.
pub struct DecodeCursor<'a>(pub &'a [u8]);

impl<'a> DecodeCursor<'a> {
    /// One byte.
    #[inline]
    pub fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    /// A number in LEB128.
    #[inline]
    pub fn number(&mut self) -> Option<u128> {
        if self.0.first().is_some_and(|byte| *byte < 0x80) {
            return self.byte().map(u128::from);
        }
        let mut n = 0u128;
        for shift in (0..128).step_by(7) {
            let byte = self.byte()?;
            let part = u128::from(byte & 0x7f);
            if part.leading_zeros() < shift {
                return None;
            }
            n |= part << shift;
            if byte & 0x80 == 0 {
                return Some(n);
            }
        }
        None
    }

    /// A count of things that each take at least one byte.
    #[inline]
    pub fn count(&mut self) -> Option<usize> {
        let n = usize::try_from(self.number()?).ok()?;
        (n <= self.0.len()).then_some(n)
    }

    /// Bytes with their length.
    #[inline]
    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.count()?;
        let (bytes, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(bytes)
    }

    /// A text with its length.
    pub fn text(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?.to_vec()).ok()
    }

    /// A number as the value of an attribute, or as an element of a set.
    #[inline]
    pub fn decimal(&mut self) -> Option<Number> {
        let zigzag = u32::try_from(self.number()?).ok()?;
        let signed = (zigzag >> 1) as i32 ^ -((zigzag & 1) as i32);
        let coefficient = self.number()?;
        let exponent = i16::try_from(signed >> 1).ok()?;
        Number::from_parts(signed & 1 != 0, coefficient, exponent)
    }

    /// The beginning of a value that lies in `depth` lists and maps.
    #[inline(always)]
    pub fn head(&mut self, depth: usize) -> Option<ValueHeader<'a>> {
        if depth > DEPTH_MAX + 1 {
            return None;
        }
        Some(match self.byte()? {
            code::S => ValueHeader::S(self.bytes()?),
            code::N => ValueHeader::N(self.decimal()?),
            code::B => ValueHeader::B(self.bytes()?),
            code::FALSE => ValueHeader::Bool(false),
            code::TRUE => ValueHeader::Bool(true),
            code::NULL => ValueHeader::Null,
            code::L => ValueHeader::L(self.count()?),
            code::M => ValueHeader::M(self.count()?),
            code::SS => ValueHeader::Ss(self.count()?),
            code::NS => ValueHeader::Ns(self.count()?),
            code::BS => ValueHeader::Bs(self.count()?),
            _ => return None,
        })
    }

    /// A value that lies in `depth` lists and maps.
    pub fn value(&mut self, depth: usize) -> Option<DynamoValue> {
        Some(match self.head(depth)? {
            ValueHeader::S(text) => DynamoValue::S(String::from_utf8(text.to_vec()).ok()?),
            ValueHeader::N(number) => DynamoValue::N(number),
            ValueHeader::B(bytes) => DynamoValue::B(Bytes::copy_from_slice(bytes)),
            ValueHeader::Bool(truth) => DynamoValue::Bool(truth),
            ValueHeader::Null => DynamoValue::Null,
            ValueHeader::L(count) => {
                make(count * size_of::<DynamoValue>());
                let elements = (0..count).map(|_| self.value(depth + 1));
                DynamoValue::L(elements.collect::<Option<_>>()?)
            }
            ValueHeader::M(count) => DynamoValue::M(self.entries(count, depth + 1)?),
            ValueHeader::Ss(count) => DynamoValue::Ss(self.set(count, DecodeCursor::text)?),
            ValueHeader::Ns(count) => DynamoValue::Ns(self.set(count, DecodeCursor::decimal)?),
            ValueHeader::Bs(count) => {
                DynamoValue::Bs(self.set(count, |input| input.bytes().map(Bytes::copy_from_slice))?)
            }
        })
    }

    /// Reads a map whose values lie at this depth; `None` = the bytes are no map.
    pub fn map(&mut self, depth: usize) -> Option<BTreeMap<String, DynamoValue>> {
        let count = self.count()?;
        self.entries(count, depth)
    }

    fn entries(&mut self, count: usize, depth: usize) -> Option<BTreeMap<String, DynamoValue>> {
        make(tree_bytes::<(String, DynamoValue)>(count));
        let mut entry = || Some((self.text()?, self.value(depth)?));
        // `collect` fills the tree's nodes, but first copies everything into a vector.
        if count > NODE_ELEMENTS {
            return (0..count).map(|_| entry()).collect();
        }
        let mut map = BTreeMap::new();
        for _ in 0..count {
            let (name, value) = entry()?;
            map.insert(name, value);
        }
        Some(map)
    }

    fn set<T: Ord>(
        &mut self,
        count: usize,
        mut element: impl FnMut(&mut Self) -> Option<T>,
    ) -> Option<BTreeSet<T>> {
        make(tree_bytes::<T>(count));
        (0..count).map(|_| element(self)).collect()
    }
}

/// Memory of a B-tree of `count` elements. Each node has its full size, even if it holds one.
fn tree_bytes<T>(count: usize) -> usize {
    count.next_multiple_of(NODE_ELEMENTS) * size_of::<T>()
}

#[cfg(test)]
pub(crate) mod tests;
