//! The disk of a throwaway node. A log is read only after a restart, or for another store, and such a node has neither.

use super::{LogDisk, SegmentReader, SyncWork};
use std::io;

/// A disk that discards all writes, and fails all reads of segments.
pub struct NullDisk;

fn discarded(id: u64) -> io::Error {
    io::Error::other(format!(
        "segment {id} was discarded: a throwaway node keeps no log"
    ))
}

impl LogDisk for NullDisk {
    fn list(&self) -> io::Result<Vec<u64>> {
        Ok(Vec::new())
    }

    fn create(&mut self, _: u64, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn write_at(&mut self, _: u64, _: u64, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn sync(&mut self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn sync_work(&mut self, _: u64) -> io::Result<SyncWork> {
        Ok(Box::new(|| Ok(())))
    }

    fn read(&mut self, id: u64) -> io::Result<Vec<u8>> {
        Err(discarded(id))
    }

    fn erase_from(&mut self, _: u64, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn reader(&mut self, id: u64) -> io::Result<Box<dyn SegmentReader>> {
        Err(discarded(id))
    }

    fn retire(&mut self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn remove(&mut self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn write_mark(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn read_mark(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }
}
