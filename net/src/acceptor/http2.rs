//! Counts the requests that a connection opens with HTTP/2, before the server sees them (RFC 9113, sections 3.4 and 4.1).
//!
//! The pre-authentication limit of bytes does not bound a connection's memory there. Headers are compressed, so 30 KiB
//! can open hundreds of requests that hold megabytes. The server's own limit of requests can't be raised once the client
//! is trusted.

/// Bytes before the payload of a frame.
const HEAD_BYTES: usize = 9;
/// A client of HTTP/2 begins with this.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The type of the frame that opens a request.
const HEADERS: u8 = 1;

/// Follows the frames of one connection.
#[derive(Default)]
pub(crate) struct Http2FrameTracker {
    /// What has come of the next frame's head.
    head: Vec<u8>,
    /// Bytes before the next head.
    skip: usize,
    has_begun: bool,
}

impl Http2FrameTracker {
    /// Takes in the next bytes of the connection. Returns how many requests they open; none in other protocols.
    pub fn requests_in(&mut self, mut bytes: &[u8]) -> usize {
        let mut requests = 0;
        loop {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            let Some((byte, rest)) = bytes[skipped..].split_first() else {
                return requests;
            };
            bytes = rest;
            self.head.push(*byte);
            let [high, middle, low, kind, _, _, _, _, _] = self.head[..] else {
                continue;
            };
            self.skip = if self.has_begun {
                requests += usize::from(kind == HEADERS);
                u32::from_be_bytes([0, high, middle, low]) as usize
            } else if PREFACE.starts_with(&self.head) {
                PREFACE.len() - HEAD_BYTES
            } else {
                usize::MAX
            };
            self.has_begun = true;
            self.head.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_however_the_bytes_are_cut() {
        let headers = b"\0\0\x01\x01\x04\0\0\0\x01\x82";
        let data_that_looks_like_headers = [b"\0\0\x0a\0\0\0\0\0\x01", &headers[..]].concat();
        let frames = [&headers[..], &data_that_looks_like_headers, headers].concat();
        for (start, expected) in [(PREFACE, 2), (b"POST / HTTP/1.1\r\n\r\n", 0)] {
            let all = [start, &frames].concat();
            for size in 1..=all.len() {
                let mut frames = Http2FrameTracker::default();
                let counts = all.chunks(size).map(|part| frames.requests_in(part));
                assert_eq!(counts.sum::<usize>(), expected, "parts of {size}");
            }
        }
    }
}
