//! Varints and length-prefixed bytes, for the hand codecs of this crate.

use bytes::{Buf, Bytes};
use rangekv_proto::varint;

pub use varint::put as put_varint;

/// Bytes that the codec can't have written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed {0}")]
pub struct CorruptBytes(pub &'static str);

/// Appends each number as a varint.
pub fn put_varints(out: &mut Vec<u8>, numbers: &[u64]) {
    numbers.iter().for_each(|number| put_varint(out, *number));
}

/// Appends a length and the bytes.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Takes one byte. `what` is the error if there is none.
pub fn get_byte(from: &mut Bytes, what: &'static str) -> Result<u8, CorruptBytes> {
    from.try_get_u8().map_err(|_| CorruptBytes(what))
}

/// Takes the number at the front of `from`.
pub fn get_varint(from: &mut Bytes) -> Result<u64, CorruptBytes> {
    varint::take(from).map_err(|error| CorruptBytes(error.text()))
}

/// Reads bytes that [`put_bytes`] wrote. The result shares the buffer.
pub fn get_bytes(from: &mut Bytes) -> Result<Bytes, CorruptBytes> {
    let len = get_varint(from)?;
    if len > from.len() as u64 {
        return Err(CorruptBytes("bytes: longer than what is left"));
    }
    Ok(from.split_to(len as usize))
}
