//! Cuts [frames](crate::frame) out of the bytes that a link brings.
//!
//! The store that makes a reply does not know how much memory the asking store has. So a large reply travels in a frame
//! of its own, and the reader reserves memory for it first. Without memory it skips the reply, and the link goes on.

use super::checksum::{FrameChecksumMode, check_header, damaged};
use super::frame::{FRAME_BYTES, FRAME_BYTES_MAX, Frame};
use super::reply_queue::COPIED_BYTES_MAX;
use bytes::{Buf, Bytes, BytesMut};
use rangekv_proto::request_codec::{REPLY_HEAD_BYTES_MAX, get_reply_head};
use rangekv_proto::reservation::Reservation;
use std::io;

/// Frames are received into blocks of this size, one behind the other. A slice of a frame keeps its block alive.
const BLOCK_BYTES: usize = 64 << 10;
/// A block grows by at least this much for a frame that is larger.
const GROW_BYTES: usize = 1 << 20;

/// Reserves memory for a reply, given its token and its bytes; `None` = the process has too little memory.
pub type ReplyReserver = Box<dyn Fn(u64, usize) -> Option<Reservation> + Send>;

/// A decoder of the frames that arrive on a link. The default reader takes replies of any length.
#[derive(Default)]
pub struct FrameReader {
    buffer: BytesMut,
    reserve: Option<ReplyReserver>,
    /// For the large reply that is arriving.
    reservation: Option<Reservation>,
    skipped: Option<SkippedReply>,
    format: FrameChecksumMode,
    /// The number of the frame that is arriving.
    number: u32,
}

/// A reply whose bytes are checked and dropped as they arrive.
struct SkippedReply {
    token: u64,
    bytes: usize,
    /// Bytes that have yet to arrive.
    missing: usize,
    /// Of the frame's body so far.
    checksum: crc32fast::Hasher,
    expected: Option<u32>,
}

impl FrameReader {
    /// A reader that asks `reserve` before it takes a large reply.
    pub fn new(reserve: ReplyReserver) -> Self {
        FrameReader {
            reserve: Some(reserve),
            ..FrameReader::default()
        }
    }

    /// This reader, for a link whose ends have agreed on `format`.
    pub fn of_format(self, format: FrameChecksumMode) -> Self {
        FrameReader { format, ..self }
    }

    /// Adds what was received.
    pub fn push(&mut self, mut received: &[u8]) {
        if let Some(reply) = &mut self.skipped {
            let dropped;
            (dropped, received) = received.split_at(reply.missing.min(received.len()));
            reply.missing -= dropped.len();
            reply.checksum.update(dropped);
        }
        if self.buffer.capacity() - self.buffer.len() < received.len() {
            let more = match self.buffer.len() {
                0..BLOCK_BYTES => BLOCK_BYTES,
                _ => GROW_BYTES,
            };
            self.buffer.reserve(more.max(received.len()));
        }
        self.buffer.extend_from_slice(received);
    }

    /// The next frame, if it is whole or skipped. An error: bytes are damaged, or this is no link of ours.
    pub fn next_frame(&mut self) -> io::Result<Option<Frame>> {
        if let Some(reply) = self.skipped.take_if(|reply| reply.missing == 0) {
            self.finish_frame(reply.expected, || reply.checksum.finalize())?;
            return Ok(Some(Frame {
                skipped: Some((reply.token, reply.bytes)),
                ..Frame::default()
            }));
        }
        let header_bytes = self.format.header_bytes();
        let Some(header) = self.buffer.get(..header_bytes) else {
            return Ok(None);
        };
        let expected = match self.format {
            FrameChecksumMode::Plain => None,
            FrameChecksumMode::Checked => Some(check_header(header, self.number)?),
        };
        let length = |at: usize| {
            let bytes = header[at..at + 4].try_into().expect("four bytes");
            u32::from_le_bytes(bytes) as usize
        };
        let (raft, requests, responses) = (length(0), length(4), length(8));
        let all = header_bytes + raft + requests + responses;
        if all > header_bytes + FRAME_BYTES_MAX {
            let why = format!("a frame of {all} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        if self.buffer.len() < all {
            if raft + requests == 0 && responses > COPIED_BYTES_MAX {
                self.skipped = self.reserve_or_skip(all, expected);
            }
            return Ok(None);
        }
        let mut bytes = self.buffer.split_to(all).freeze();
        self.reservation = None;
        if all > GROW_BYTES {
            // Later frames must not keep the large block alive.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        bytes.advance(header_bytes);
        self.finish_frame(expected, || crc32fast::hash(&bytes))?;
        Ok(Some(Frame {
            raft: bytes.split_to(raft),
            requests: bytes.split_to(requests),
            responses: bytes,
            skipped: None,
        }))
    }

    /// Whether part of a frame is there.
    pub fn is_cut_short(&self) -> bool {
        !self.buffer.is_empty() || self.skipped.is_some()
    }

    /// Compares the checksum of a frame's body with the `expected` one, if the frame has one.
    fn finish_frame(
        &mut self,
        expected: Option<u32>,
        found: impl FnOnce() -> u32,
    ) -> io::Result<()> {
        if expected.is_some_and(|expected| expected != found()) {
            return Err(damaged("a frame"));
        }
        self.number = self.number.wrapping_add(1);
        Ok(())
    }

    /// Reserves memory for the frame of `all` bytes that has begun, if it is one reply. Returns the reply if it is skipped.
    #[cold]
    fn reserve_or_skip(&mut self, all: usize, expected: Option<u32>) -> Option<SkippedReply> {
        let reserve = self
            .reserve
            .as_ref()
            .filter(|_| self.reservation.is_none())?;
        let header_bytes = self.format.header_bytes();
        let head_end = header_bytes + REPLY_HEAD_BYTES_MAX;
        let mut head = Bytes::copy_from_slice(self.buffer.get(header_bytes..head_end)?);
        let (token, length) = get_reply_head(&mut head)?;
        let reply_bytes = all - (head_end - head.len());
        if length != reply_bytes as u64 {
            return None;
        }
        let missing = all - self.buffer.len();
        self.reservation = reserve(token, reply_bytes);
        if self.reservation.is_some() {
            if all > FRAME_BYTES {
                // The last read may bring the next frames, too.
                self.buffer.reserve(missing + GROW_BYTES);
            }
            return None;
        }
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(&self.buffer[header_bytes..]);
        self.buffer.clear();
        Some(SkippedReply {
            token,
            bytes: reply_bytes,
            missing,
            checksum,
            expected,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{HEADER_BYTES, OutgoingFrame};
    use rangekv_proto::request_codec::{get_response, put_response};
    use rangekv_proto::reservation::FixedMemoryPool;

    #[test]
    fn what_is_no_frame_is_refused_and_what_is_cut_short_waits() {
        let mut reader = FrameReader::default();
        reader.push(&[0xff; HEADER_BYTES]);
        assert!(reader.next_frame().is_err());
        let mut reader = FrameReader::default();
        reader.push(&[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert!(reader.next_frame().unwrap().is_none());
        reader.push(b"r");
        assert_eq!(&reader.next_frame().unwrap().unwrap().raft[..], b"r");
    }

    #[test]
    fn a_reply_without_memory_is_skipped_and_its_neighbours_arrive() {
        check_skipping(COPIED_BYTES_MAX + 1, 2 * COPIED_BYTES_MAX);
        check_skipping(FRAME_BYTES + 1, 2 * FRAME_BYTES);
    }

    fn check_skipping(fits: usize, too_long: usize) {
        let reply = |bytes| Bytes::from(vec![7; bytes]);
        // A frame may hold other responses beside a large one.
        let mut two = BytesMut::new();
        put_response(&mut two, 4, &Ok(reply(1)));
        put_response(&mut two, 5, &Ok(reply(too_long)));
        let mut sent = Vec::new();
        for mut parts in [
            OutgoingFrame::of_reply(1, reply(fits)),
            OutgoingFrame::of_reply(u64::MAX, reply(too_long)),
            OutgoingFrame::of_reply(3, reply(2)),
            OutgoingFrame::new(Vec::new(), Bytes::new(), two.freeze()),
        ] {
            assert!(parts.write(&mut sent).unwrap());
        }
        for chunk_bytes in [13, 65_536, 100_003] {
            let pool = FixedMemoryPool::new(usize::MAX);
            let of = pool.clone();
            let reserve = move |token, bytes| {
                Reservation::of(of.clone(), bytes).filter(|_| (token, bytes) == (1, fits))
            };
            let (mut reader, mut heard) = (FrameReader::new(Box::new(reserve)), Vec::new());
            for chunk in sent.chunks(chunk_bytes) {
                reader.push(chunk);
                while let Some(mut frame) = reader.next_frame().unwrap() {
                    heard.extend(frame.skipped.map(|(token, bytes)| (token, Err(bytes))));
                    while let Ok((token, response)) = get_response(&mut frame.responses) {
                        heard.push((token, Ok(response.unwrap().len())));
                    }
                }
            }
            let skipped = (u64::MAX, Err(too_long));
            let last = (5, Ok(too_long));
            assert_eq!(
                heard,
                [(1, Ok(fits)), skipped, (3, Ok(2)), (4, Ok(1)), last]
            );
            assert!(!reader.is_cut_short());
            assert_eq!(pool.granted_bytes(), 0, "no reservation is left");
        }
    }
}
