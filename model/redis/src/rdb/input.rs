//! The bytes of a file that a [`Reader`](super::RdbReader) has yet to get, and the checksum of those that it has taken.

use super::checksum;
use bytes::Bytes;
use std::io::{self, Read};

/// So many bytes are read at once.
const CHUNK_BYTES: usize = 128 << 10;

/// The buffered input of an RDB file, with the checksum of the bytes consumed so far.
pub(super) struct RdbInput<'a> {
    source: &'a mut dyn Read,
    /// The last bytes that were read. The reader has a suffix of them left.
    buffer: Bytes,
    /// Of the bytes before the buffer: their checksum, and their number.
    checksum: u64,
    offset: u64,
    /// Why the source has given no more; `None` = it has just ended.
    pub error: Option<io::Error>,
}

impl<'a> RdbInput<'a> {
    pub fn new(source: &'a mut dyn Read) -> Self {
        RdbInput {
            source,
            buffer: Bytes::new(),
            checksum: 0,
            offset: 0,
            error: None,
        }
    }

    /// The checksum and the number of all bytes before `rest`.
    pub fn taken(&self, rest: &Bytes) -> (u64, u64) {
        let taken = &self.buffer[..self.buffer.len() - rest.len()];
        let offset = self.offset + taken.len() as u64;
        (checksum::extend(self.checksum, taken), offset)
    }

    /// Adds to `rest` until it has `count` bytes, or the source ends. A damaged length takes no more memory than the file has bytes.
    #[cold]
    pub fn refill(&mut self, rest: &mut Bytes, count: usize) {
        (self.checksum, self.offset) = self.taken(rest);
        let wanted = (count - rest.len()).max(CHUNK_BYTES);
        let mut bytes = rest.to_vec();
        let read = self.source.take(wanted as u64).read_to_end(&mut bytes);
        self.error = self.error.take().or(read.err());
        self.buffer = bytes.into();
        *rest = self.buffer.clone();
    }
}
