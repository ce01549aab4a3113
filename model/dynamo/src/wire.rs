//! The encoding of fields in commands, replies, plans and changes.
//!
//! A struct is its fields in order. An enum is the code of its variant, then the variant's fields.

use super::item_codec::{DecodeCursor, put_bytes, put_length, put_map};
use super::value::Item;
use bytes::Bytes;

/// A type with an encoding.
pub(super) trait Wire {
    /// Appends the encoding.
    fn put(&self, out: &mut Vec<u8>);

    /// Reads what [`put`](Self::put) wrote; `None` if the bytes are something else.
    fn get(input: &mut DecodeCursor<'_>) -> Option<Self>
    where
        Self: Sized;
}

impl DecodeCursor<'_> {
    pub(super) fn field<T: Wire>(&mut self) -> Option<T> {
        T::get(self)
    }
}

pub(super) fn put_fields(out: &mut Vec<u8>, fields: &[&dyn Wire]) {
    fields.iter().for_each(|field| field.put(out));
}

pub(super) fn put_variant(out: &mut Vec<u8>, code: u8, fields: &[&dyn Wire]) {
    out.push(code);
    put_fields(out, fields);
}

pub(super) fn put_list(out: &mut Vec<u8>, all: &[impl Wire]) {
    put_length(out, all.len() as u128);
    all.iter().for_each(|one| one.put(out));
}

impl Wire for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        input.byte().filter(|it| *it <= 1).map(|it| it == 1)
    }
}

impl Wire for u32 {
    fn put(&self, out: &mut Vec<u8>) {
        put_length(out, (*self).into());
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        input.number()?.try_into().ok()
    }
}

impl Wire for u64 {
    fn put(&self, out: &mut Vec<u8>) {
        put_length(out, (*self).into());
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        input.number()?.try_into().ok()
    }
}

impl Wire for String {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.as_bytes());
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        input.text()
    }
}

impl Wire for Bytes {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        input.bytes().map(Bytes::copy_from_slice)
    }
}

impl Wire for Item {
    fn put(&self, out: &mut Vec<u8>) {
        put_map(out, self);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        input.map(0)
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        if bool::get(input)? {
            T::get(input).map(Some)
        } else {
            Some(None)
        }
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_list(out, self);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        let count = input.count()?;
        // The count is the sender's word.
        let mut all = Vec::with_capacity(count.min(128));
        for _ in 0..count {
            all.push(input.field()?);
        }
        Some(all)
    }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        put_fields(out, &[&self.0, &self.1]);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        Some((input.field()?, input.field()?))
    }
}
