//! Storage for the log's segments: numbered files that are written at an offset and synced.
//!
//! [`FileDisk`] is a directory. [`SimDisk`] is memory that can lose unsynced writes and tear the
//! last one, for the simulation. Both recycle files. A new segment may contain the bytes of an old
//! one at first, so a reader must be able to tell them apart. [`NullDisk`] keeps nothing.

mod file;
mod null;
mod pinned;
mod segment_cleaner;
mod sim;

pub use file::FileDisk;
pub use null::NullDisk;
pub use pinned::{LostFile, PinnedFiles};
pub use sim::{PowerLossOutcome, SimDisk, TornWrite};

use std::io::{self, Read, Seek};

/// A sync that is carried out once.
pub type SyncWork = Box<dyn FnOnce() -> io::Result<()> + Send>;

/// A segment that another thread reads. A segment that is removed meanwhile may turn into another one under its hands.
pub trait SegmentReader: Read + Seek + Send {}
impl<T: Read + Seek + Send> SegmentReader for T {}

/// Numbered segments. The log chooses the ids, in ascending order.
///
/// A disk that is out of space answers [`io::ErrorKind::StorageFull`].
pub trait LogDisk: Send {
    /// Ids of the existing segments, ascending. Called once, when a log is opened.
    fn list(&self) -> io::Result<Vec<u64>>;

    /// Creates a segment, durably. It contains zeros or the bytes of a removed segment. `capacity`
    /// is the size that it will reach, which a disk may reserve.
    fn create(&mut self, id: u64, capacity: u64) -> io::Result<()>;

    /// Writes `bytes` at `offset`, without a gap after earlier writes. Not durable until
    /// [`sync`](Self::sync). After an error any part may be written. What lies behind `bytes` may become zeros.
    fn write_at(&mut self, id: u64, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes all writes to a segment durable.
    fn sync(&mut self, id: u64) -> io::Result<()>;

    /// Returns work that makes all writes to a segment so far durable, on any thread. If the device
    /// fails a write, every job that covers this write returns an error.
    fn sync_work(&mut self, id: u64) -> io::Result<SyncWork>;

    /// Reads the whole segment, including old bytes after the last write.
    fn read(&mut self, id: u64) -> io::Result<Vec<u8>>;

    /// Durably erases everything from `offset` on: it then reads as zeros, or not at all.
    /// Everything before it is durable too.
    fn erase_from(&mut self, id: u64, offset: u64) -> io::Result<()>;

    /// Opens a segment, also a retired one, for another thread.
    fn reader(&mut self, id: u64) -> io::Result<Box<dyn SegmentReader>>;

    /// Takes a segment out of the list. It can still be read until it is removed, or the disk is opened again.
    fn retire(&mut self, id: u64) -> io::Result<()>;

    /// Removes a segment, whether it was retired or not. Removals and retirements become durable in their order, but
    /// perhaps later.
    fn remove(&mut self, id: u64) -> io::Result<()>;

    /// Replaces the sync mark, a few bytes that lie apart from the segments. A power cut may bring an earlier one back.
    fn write_mark(&mut self, mark: &[u8]) -> io::Result<()>;

    /// Reads the sync mark. It is empty if there is none.
    fn read_mark(&mut self) -> io::Result<Vec<u8>>;

    /// Frees the space that is kept for further segments, except that of the next one.
    fn trim_spares(&mut self) -> io::Result<()> {
        Ok(())
    }
}
