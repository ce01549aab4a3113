//! Varints and length-prefixed bytes, for the hand codecs of this crate.

use bytes::Bytes;
use rangekv_proto::varint;

pub use varint::put as put_varint;

/// Bytes that the codec can't have written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed {0}")]
pub struct CorruptBytes(pub &'static str);

/// Appends a length and the bytes.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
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
