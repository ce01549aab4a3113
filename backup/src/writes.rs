//! The encoding of writes in pages, archives and loads. Two encodings can be joined.
//!
//! ```text
//! write = length of the key | key | 0                                 removes the record
//!       | length of the key | key | 1 + length of the value | value   sets it
//! ```
//!
//! Lengths are LEB128 varints.

use bytes::Bytes;
use rangekv_proto::varint;

/// A key and its new value; `None` removes the record.
pub type Write = (Bytes, Option<Bytes>);

/// Appends a write.
pub fn put(out: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) {
    varint::put(out, key.len() as u64);
    out.extend_from_slice(key);
    varint::put(out, value.map_or(0, |value| 1 + value.len() as u64));
    out.extend_from_slice(value.unwrap_or_default());
}

/// Passes each write to `take`, in order. Keys and values share `bytes`. Returns `None` if the bytes end within a write.
#[must_use]
pub fn decode(mut bytes: Bytes, mut take: impl FnMut(Write)) -> Option<()> {
    let cut = |bytes: &mut Bytes, length: u64| {
        (length <= bytes.len() as u64).then(|| bytes.split_to(length as usize))
    };
    while !bytes.is_empty() {
        let length = varint::take(&mut bytes).ok()?;
        let key = cut(&mut bytes, length)?;
        let value = match varint::take(&mut bytes).ok()? {
            0 => None,
            length => Some(cut(&mut bytes, length - 1)?),
        };
        take((key, value));
    }
    Some(())
}
