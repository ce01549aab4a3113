//! The codec of the gRPC services between stores, and of backups: protobuf with a checksum in front.
//!
//! ```text
//! message = MARKER | crc32:u32 | protobuf
//! ```
//! Marker and checksum together are one protobuf field with a number that no message uses. So release 0.2.0 skips them.
//! A message without them is from such a release, or from another program, and is taken as it is.
//!
//! Invariant (**checked-before-used**): a message that was sent with a checksum is decoded only if that matches. A damaged
//! marker does not pass for a missing one.

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The key of a `fixed64` field with the highest number, and the first half of its value.
const MARKER: &[u8; 9] = b"\xf9\xff\xff\xff\x0f\xa7CRC";
const PREFIX_BYTES: usize = MARKER.len() + 4;
/// A beginning that differs from the marker in at most so many bits is a damaged marker.
const MARKER_FLIPS_MAX: u32 = 8;

static DAMAGED: AtomicU64 = AtomicU64::new(0);

/// Counts the messages that this process has refused because of their checksums.
pub fn damaged_messages() -> u64 {
    DAMAGED.load(Ordering::Relaxed)
}

/// Sends messages of the type `T`, and receives those of the type `U`.
pub struct CheckedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for CheckedCodec<T, U> {
    fn default() -> Self {
        CheckedCodec(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for CheckedCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<T: Message, U> Encoder for CheckedCodec<T, U> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        put_checked(out, message);
        Ok(())
    }
}

impl<T, U: Message + Default> Decoder for CheckedCodec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, received: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        get_checked(received.copy_to_bytes(received.remaining())).map(Some)
    }
}

fn put_checked(out: &mut impl BufMut, message: impl Message) {
    let encoded = message.encode_to_vec();
    drop(message);
    out.put_slice(MARKER);
    out.put_u32_le(crc32fast::hash(&encoded));
    out.put_slice(&encoded);
}

fn get_checked<U: Message + Default>(mut bytes: Bytes) -> Result<U, Status> {
    let flips = bytes.iter().zip(MARKER).map(|(a, b)| (a ^ b).count_ones());
    if bytes.len() >= PREFIX_BYTES && flips.sum::<u32>() <= MARKER_FLIPS_MAX {
        let (marker, checksum) = (bytes.split_to(MARKER.len()), bytes.get_u32_le());
        if marker != MARKER[..] || checksum != crc32fast::hash(&bytes) {
            DAMAGED.fetch_add(1, Ordering::Relaxed);
            // The code of a connection that broke: the call may have had its effect.
            return Err(Status::unknown("the network has damaged a message"));
        }
    }
    U::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::SnapshotChunk;

    #[test]
    fn older_releases_are_understood_and_no_flipped_bit_is() {
        let chunk = SnapshotChunk {
            envelope: Bytes::from_static(b"the term and the index"),
            number: 7,
            ..SnapshotChunk::default()
        };
        let get = |bytes: &[u8]| get_checked::<SnapshotChunk>(bytes.to_vec().into()).ok();
        let mut sent = Vec::new();
        put_checked(&mut sent, chunk.clone());
        assert_eq!(SnapshotChunk::decode(&sent[..]).unwrap(), chunk);
        assert_eq!(get(&chunk.encode_to_vec()).unwrap(), chunk);
        assert_eq!(get(&sent).unwrap(), chunk);
        for bit in 0..sent.len() * 8 {
            let mut damaged = sent.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(get(&damaged), None, "bit {bit}");
        }
        for length in 1..sent.len() {
            assert_eq!(get(&sent[..length]), None, "cut to {length} bytes");
        }
    }
}
