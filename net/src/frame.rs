//! The format of links between stores.
//!
//! ```text
//! link     = MAGIC | greeting | frame*                      (from the store that opens it)
//! answer   = refused:u8 | length:u32 | text | frame*        (from the other)
//! frame    = raft:u32 | requests:u32 | responses:u32 | checksums | bytes of each
//! checksums = of_body:u32 | of_header:u32                   (none on a link with release 0.2.0)
//! ```
//! The other integers are lengths, and all are little-endian. [`crate::checksum`] says how the ends agree on checksums.
//! The text of a refusal is its reason. Any other answer's text
//! lists, between commas, the optional features that the store has. `store/src/wire/mod.rs` encodes Raft envelopes, and
//! `proto/src/request_codec.rs` requests and responses. An empty frame is a heartbeat.
//!
//! Links share the port with gRPC. Without TLS, `MAGIC` tells them apart: a gRPC connection begins with the `P` of
//! HTTP/2's preface. With TLS, the handshake names the protocol.

use super::checksum::seal_header;
use bytes::{Buf, Bytes, BytesMut};
use rangekv_proto::request_codec::put_reply_head;
use rangekv_proto::{PeerCall, Request, RequestBody};
use std::collections::VecDeque;
use std::io::{self, IoSlice, Write};

/// The first bytes of a link. The last one is the version of all of this.
pub const MAGIC: &[u8; 8] = b"\xa7RKVLNK\x02";
/// The first bytes of a request to a [relay](crate::relay).
pub const MAGIC_RELAY: &[u8; 8] = b"\xa7RKVRLY\x01";
/// The first bytes of a [probe](crate::relay::probe).
pub const MAGIC_PROBE: &[u8; 8] = b"\xa7RKVPRB\x01";
/// A frame is closed once it holds this much. One message more may exceed it.
pub const FRAME_BYTES: usize = 4 << 20;
/// No single message is larger: both ends accept frames of [`FRAME_BYTES`] plus one of these.
pub const MESSAGE_BYTES_MAX: usize = 240 << 20;
/// A frame that claims more is not ours.
pub(crate) const FRAME_BYTES_MAX: usize = FRAME_BYTES + MESSAGE_BYTES_MAX + (8 << 20);
pub(crate) const HEADER_BYTES: usize = 12;

/// What everything but its body takes of a call, bytes, approximately.
const CALL_OVERHEAD_BYTES: usize = 64;

/// The bytes that a request counts for in the limits of queues.
pub fn request_bytes(request: &Request) -> usize {
    let body = match &request.body {
        RequestBody::Command { command, .. } | RequestBody::Write { command, .. } => command.len(),
        RequestBody::Outcome { .. } => 0,
        RequestBody::Admin(bytes) | RequestBody::Txn(bytes) => bytes.len(),
    };
    body + CALL_OVERHEAD_BYTES
}

/// As [`request_bytes`], for any call.
pub fn call_bytes(call: &PeerCall) -> usize {
    match call {
        PeerCall::Range(request) => request_bytes(request),
        PeerCall::Ping => CALL_OVERHEAD_BYTES,
        PeerCall::Heartbeat(bytes)
        | PeerCall::PubSub(bytes)
        | PeerCall::Metadata(bytes)
        | PeerCall::Quarantine(bytes)
        | PeerCall::Eviction(bytes)
        | PeerCall::WriteDelays(bytes)
        | PeerCall::Reads(bytes)
        | PeerCall::ReadIndex(bytes)
        | PeerCall::Sequencer(bytes) => bytes.len() + CALL_OVERHEAD_BYTES,
    }
}

/// Encoded messages that wait to be sent, in buffers of a frame's size and what exceeds it.
/// A buffer is full once it holds `FULL_BYTES`.
#[derive(Default)]
pub struct EncodedMessages<const FULL_BYTES: usize = FRAME_BYTES> {
    /// Full buffers, and how many messages are in each.
    full: VecDeque<(BytesMut, usize)>,
    last: BytesMut,
    count: usize,
    /// Of all that wait.
    bytes: usize,
}

impl<const FULL_BYTES: usize> EncodedMessages<FULL_BYTES> {
    /// Adds a message, which `encode` appends to a buffer.
    pub fn push(&mut self, encode: impl FnOnce(&mut BytesMut)) {
        if self.last.len() >= FULL_BYTES {
            let count = std::mem::take(&mut self.count);
            self.full.push_back((std::mem::take(&mut self.last), count));
        }
        let before = self.last.len();
        encode(&mut self.last);
        self.bytes += self.last.len() - before;
        self.count += 1;
    }

    /// Bytes of all messages.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// The first buffer, and how many messages are in it.
    pub fn take(&mut self) -> (Bytes, usize) {
        let (first, count) = match self.full.pop_front() {
            Some(full) => full,
            None => (self.last.split(), std::mem::take(&mut self.count)),
        };
        self.bytes -= first.len();
        (first.freeze(), count)
    }
}

/// A frame on its way into the socket.
pub struct OutgoingFrame {
    /// The header, and then the body.
    parts: VecDeque<Bytes>,
    /// Its number on its link, if it has yet to get checksums. The first write computes them, outside of all locks.
    pub(crate) number: Option<u32>,
}

impl OutgoingFrame {
    /// A frame of these messages; the buffers of each kind follow one another.
    pub fn new(raft: Vec<Bytes>, requests: Bytes, responses: Bytes) -> Self {
        let raft_bytes = raft.iter().map(Bytes::len).sum();
        let lengths = [raft_bytes, requests.len(), responses.len()];
        OutgoingFrame::of(lengths, raft.into_iter().chain([requests, responses]))
    }

    /// A frame of one response. It shares the memory of `reply`, and the receiver may [skip](crate::reader) it.
    pub fn of_reply(token: u64, reply: Bytes) -> Self {
        let mut head = BytesMut::new();
        put_reply_head(&mut head, token, reply.len());
        let lengths = [0, 0, head.len() + reply.len()];
        OutgoingFrame::of(lengths, [head.freeze(), reply].into_iter())
    }

    fn of(lengths: [usize; 3], buffers: impl Iterator<Item = Bytes>) -> Self {
        debug_assert!(lengths.iter().sum::<usize>() <= FRAME_BYTES_MAX);
        let header = lengths.map(|bytes| (bytes as u32).to_le_bytes());
        let header = Bytes::copy_from_slice(header.as_flattened());
        let parts = std::iter::once(header).chain(buffers);
        OutgoingFrame {
            parts: parts.filter(|part| !part.is_empty()).collect(),
            number: None,
        }
    }

    /// A frame of nothing.
    pub fn heartbeat() -> Self {
        OutgoingFrame::new(Vec::new(), Bytes::new(), Bytes::new())
    }

    /// Writes what the socket takes; whether that was all.
    pub fn write(&mut self, mut link: impl Write) -> io::Result<bool> {
        if let Some(number) = self.number.take() {
            let mut body = crc32fast::Hasher::new();
            self.parts.range(1..).for_each(|part| body.update(part));
            let header = seal_header(&self.parts[0], body.finalize(), number);
            self.parts[0] = Bytes::copy_from_slice(&header);
        }
        while !self.parts.is_empty() {
            // More buffers than one call takes are rare.
            let mut slices = [IoSlice::new(&[]); 16];
            for (slice, part) in slices.iter_mut().zip(&self.parts) {
                *slice = IoSlice::new(part);
            }
            let count = self.parts.len().min(slices.len());
            match link.write_vectored(&slices[..count]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => self.advance(written),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    fn advance(&mut self, mut written: usize) {
        while let Some(first) = self.parts.front_mut() {
            if written < first.len() {
                return first.advance(written);
            }
            written -= first.len();
            self.parts.pop_front();
        }
    }
}

/// A received frame.
#[derive(Debug, Default)]
pub struct Frame {
    /// Encoded envelopes of raft messages.
    pub raft: Bytes,
    /// Encoded requests of the other side.
    pub requests: Bytes,
    /// Encoded responses to requests of this side.
    pub responses: Bytes,
    /// The token and the length of a reply that was skipped, since the process had no memory for it.
    pub skipped: Option<(u64, usize)>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reader::FrameReader;
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};

    impl OutgoingFrame {
        /// Bytes not yet written.
        pub fn bytes(&self) -> usize {
            self.parts.iter().map(Bytes::len).sum()
        }
    }

    #[test]
    fn messages_are_cut_into_buffers() {
        let mut messages: EncodedMessages = EncodedMessages::default();
        assert!(messages.is_empty());
        for byte in 0..3 {
            let message = vec![byte; FRAME_BYTES / 2 + 1];
            messages.push(|buffer| buffer.extend_from_slice(&message));
        }
        let (first, count) = messages.take();
        assert_eq!((first.len(), count), (FRAME_BYTES + 2, 2));
        assert_eq!(messages.bytes(), FRAME_BYTES / 2 + 1);
        let (second, count) = messages.take();
        assert_eq!((&second[..], count), (&vec![2; FRAME_BYTES / 2 + 1][..], 1));
        assert!(messages.is_empty() && messages.take().0.is_empty());
    }

    #[test]
    fn frames_cross_a_link_in_any_chunks() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut receiver = listener.accept().unwrap().0;
        let raft: Vec<Bytes> = (0..40).map(|n| Bytes::from(vec![n; 7])).collect();
        let large = Bytes::from(vec![7; 9 << 20]);
        let (sent, sent_large) = (raft.clone(), large.clone());
        let writing = std::thread::spawn(move || {
            let requests = Bytes::from_static(b"rq");
            let mut parts = OutgoingFrame::new(sent, requests, sent_large);
            assert!(parts.write(&sender).unwrap());
            assert!(OutgoingFrame::heartbeat().write(&sender).unwrap());
        });
        let (mut reader, mut frames) = (FrameReader::default(), Vec::new());
        let mut chunk = vec![0; 100_003];
        loop {
            match receiver.read(&mut chunk).unwrap() {
                0 => break,
                count => reader.push(&chunk[..count]),
            }
            while let Some(frame) = reader.next_frame().unwrap() {
                frames.push(frame);
            }
        }
        writing.join().unwrap();
        assert!(!reader.is_cut_short());
        assert_eq!(frames.len(), 2);
        assert_eq!(frames[0].raft[..], raft.concat());
        assert_eq!(&frames[0].requests[..], b"rq");
        assert_eq!(frames[0].responses, large);
        assert!(frames[1].raft.is_empty() && frames[1].requests.is_empty());
    }
}
