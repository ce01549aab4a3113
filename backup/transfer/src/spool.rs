//! A queue of bytes on the disk, between a thread that receives them and one that applies them.
//!
//! Redis drops a replica that reads too slowly, and DynamoDB's streams forget. So changes are taken as fast as they come.
//!
//! The files have no names, and each is closed when it has been read. They hold *frames*: when it arrived, 8 bytes | length, 4 | bytes.

use crate::{Error, Result, StopFlag, wall_ms};
use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tempfile::tempfile_in;

/// A file ends with the frame that exceeds so many bytes.
const FILE_BYTES: u64 = 64 << 20;

const HEADER_BYTES: usize = 12;

/// A queue of bytes on the disk, between a thread that receives them and one that applies them. One thread writes.
pub struct Spool {
    directory: PathBuf,
    state: Mutex<SpoolState>,
    changed: Condvar,
}

#[derive(Default)]
struct SpoolState {
    /// With their lengths, oldest first.
    files: VecDeque<(Arc<File>, u64)>,
    /// Bytes so far that have arrived, and those whose effects are durable.
    received: u64,
    applied: u64,
    /// The bytes that are not applied have arrived since then, ms since the Unix epoch.
    since_ms: u64,
    failure: String,
    /// Nothing more comes.
    end: Option<Result<()>>,
}

/// The data that has arrived, and is not applied yet.
pub struct SpoolLag {
    pub bytes: u64,
    /// The age of the oldest byte.
    pub ms: u64,
    /// Why nothing arrives; empty = all is well.
    pub failure: String,
}

/// A place in a spool.
#[derive(Clone, Copy, Default)]
pub struct SpoolPosition {
    /// Bytes before it.
    pub bytes: u64,
    /// When the last of them arrived, ms since the Unix epoch.
    pub arrived_ms: u64,
}

impl Spool {
    /// Adds bytes.
    pub fn push(&self, bytes: &[u8]) -> Result<()> {
        let failed = |error: io::Error| {
            Error::Refused(format!(
                "can't keep the source's data in {}: {error}; see --scratch",
                self.directory.display()
            ))
        };
        let last = self.state.lock().files.back().cloned();
        let (file, at) = match last.filter(|(_, length)| *length < FILE_BYTES) {
            Some(last) => last,
            None => (Arc::new(tempfile_in(&self.directory).map_err(failed)?), 0),
        };
        let (now_ms, length) = (wall_ms(), bytes.len() as u32);
        let frame = [&now_ms.to_le_bytes()[..], &length.to_le_bytes(), bytes].concat();
        file.write_all_at(&frame, at).map_err(failed)?;
        let mut state = self.state.lock();
        if at > 0 {
            state.files.pop_back();
        }
        state.files.push_back((file, at + frame.len() as u64));
        if state.received == state.applied {
            state.since_ms = now_ms;
        }
        state.received += bytes.len() as u64;
        self.changed.notify_all();
        Ok(())
    }

    /// Says that nothing more comes. The reader gets an error when it has read all bytes.
    pub fn end(&self, end: Result<()>) {
        self.state.lock().end.get_or_insert(end);
        self.changed.notify_all();
    }

    /// Says why nothing arrives for now; empty = it does again.
    pub fn set_failure(&self, failure: String) {
        self.state.lock().failure = failure;
    }

    /// Says that the effects of all bytes before `mark` are durable.
    pub fn confirm(&self, mark: SpoolPosition) {
        let mut state = self.state.lock();
        (state.applied, state.since_ms) = (mark.bytes, state.since_ms.max(mark.arrived_ms));
    }

    /// Bytes so far that have arrived.
    pub fn received(&self) -> u64 {
        self.state.lock().received
    }

    /// Bytes so far that are confirmed.
    pub fn applied(&self) -> u64 {
        self.state.lock().applied
    }

    pub fn lag(&self) -> SpoolLag {
        let state = self.state.lock();
        let bytes = state.received - state.applied;
        let age_ms = || wall_ms().saturating_sub(state.since_ms);
        SpoolLag {
            bytes,
            ms: if bytes == 0 { 0 } else { age_ms() },
            failure: state.failure.clone(),
        }
    }
}

/// The reading end of a spool. A read waits for bytes.
pub struct SpoolReader {
    pub spool: Arc<Spool>,
    /// The file that a [peek](Self::peek) has reached. Other reads are in the oldest one.
    peeked: Option<usize>,
    /// The place of the next frame in its file.
    at: u64,
    frame: io::Cursor<Bytes>,
    mark: SpoolPosition,
    /// Is set when this is dropped.
    writer: StopFlag,
}

impl SpoolReader {
    /// An empty spool with its files in `directory`. Its writer heeds `writer`.
    pub fn new(directory: &Path, writer: StopFlag) -> SpoolReader {
        let spool = Spool {
            directory: directory.to_owned(),
            state: Mutex::default(),
            changed: Condvar::new(),
        };
        SpoolReader {
            spool: Arc::new(spool),
            peeked: None,
            at: 0,
            frame: io::Cursor::default(),
            mark: SpoolPosition::default(),
            writer,
        }
    }

    /// The place behind all bytes that were read.
    pub fn mark(&self) -> SpoolPosition {
        self.mark
    }

    /// Whether a read would return at once. If not, it waits up to `time_max` for that.
    pub fn is_ready(&self, time_max: Duration) -> bool {
        let is_empty =
            |state: &mut SpoolState| state.received == self.mark.bytes && state.end.is_none();
        let mut state = self.spool.state.lock();
        if is_empty(&mut state) && !time_max.is_zero() {
            let changed = &self.spool.changed;
            changed.wait_while_for(&mut state, is_empty, time_max);
        }
        !is_empty(&mut state)
    }

    /// Lets `read` look ahead, however far. The same bytes come again afterwards.
    pub fn peek<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        let before = (self.peeked, self.at, self.frame.clone(), self.mark);
        self.peeked = Some(0);
        let found = read(self);
        (self.peeked, self.at, self.frame, self.mark) = before;
        found
    }

    /// Returns false at the end.
    fn next_frame(&mut self) -> io::Result<bool> {
        let mut state = self.spool.state.lock();
        while state.received == self.mark.bytes {
            match &state.end {
                Some(end) => return end.clone().map(|()| false).map_err(io::Error::other),
                None => self.spool.changed.wait(&mut state),
            }
        }
        if state.files[self.peeked.unwrap_or(0)].1 == self.at {
            match &mut self.peeked {
                Some(file) => *file += 1,
                None => drop(state.files.pop_front()),
            }
            self.at = 0;
        }
        let file = state.files[self.peeked.unwrap_or(0)].0.clone();
        drop(state);
        let mut header = [0; HEADER_BYTES];
        file.read_exact_at(&mut header, self.at)?;
        let [time @ .., a, b, c, d] = header;
        let mut frame = vec![0; u32::from_le_bytes([a, b, c, d]) as usize];
        file.read_exact_at(&mut frame, self.at + HEADER_BYTES as u64)?;
        self.at += (HEADER_BYTES + frame.len()) as u64;
        self.frame = io::Cursor::new(frame.into());
        self.mark.arrived_ms = u64::from_le_bytes(time);
        Ok(true)
    }
}

impl Drop for SpoolReader {
    fn drop(&mut self) {
        self.writer.set();
    }
}

impl BufRead for SpoolReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.frame.fill_buf()?.is_empty() && self.next_frame()? {}
        self.frame.fill_buf()
    }

    fn consume(&mut self, bytes: usize) {
        self.frame.consume(bytes);
        self.mark.bytes += bytes as u64;
    }
}

impl Read for SpoolReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(out)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_keep_their_order_over_several_files_and_the_error_comes_last() {
        let mut reader = SpoolReader::new(&std::env::temp_dir(), StopFlag::default());
        let (spool, byte) = (reader.spool.clone(), |at: u64| (at % 251) as u8);
        let frames = (0..480).map(|n: u64| n * n * 7 % 800_000);
        let total: u64 = frames.clone().sum();
        assert!(total > 2 * FILE_BYTES);
        let writer = std::thread::spawn(move || {
            for length in frames {
                let from = spool.received();
                spool
                    .push(&Vec::from_iter((from..from + length).map(byte)))
                    .unwrap();
            }
            spool.end(Err(Error::Gap("no more".into())));
        });
        let mut all = vec![0; 3];
        reader.read_exact(&mut all).unwrap();
        let ahead = reader.peek(|it| io::copy(&mut it.take(total - 3), &mut io::sink()));
        assert_eq!(ahead.unwrap(), total - 3);
        let error = reader.read_to_end(&mut all).unwrap_err();
        writer.join().unwrap();
        assert_eq!(Error::from(error), Error::Gap("no more".into()));
        assert!(all.into_iter().eq((0..total).map(byte)));
        assert_eq!(reader.spool.state.lock().files.len(), 1);

        assert_eq!(reader.spool.lag().bytes, total);
        reader.spool.confirm(reader.mark());
        assert_eq!((reader.spool.lag().bytes, reader.spool.lag().ms), (0, 0));
    }
}
