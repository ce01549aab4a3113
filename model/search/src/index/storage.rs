//! Where segments lie: small ones in memory, the others in mapped files, whose pages the kernel takes back when memory is short.
//!
//! The files have no names, so they go with their segments or with the process. They are filled with `write`, never through the mapping,
//! so a full disk is an error and not a signal.

use crate::args::Result;
use crate::guard;
use bytes::Bytes;
use rangekv_model::memory;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

/// A larger segment goes to a file, in chunks of about this size.
const BUFFER_BYTES: usize = 128 << 10;

/// More steps than a thread that others wait for allows. So no such thread writes a file.
const FILE_STEPS: u64 = 20_000;

/// Linux allows a process 65,530 mappings by default. Beyond that, threads and allocations would fail.
const FILES_MAX: usize = 30_000;

/// Says whether the disk can take so many more bytes and keep its reserve.
pub(crate) type DiskSpaceCheck = Box<dyn Fn(u64) -> bool + Send + Sync>;

/// The memory and the disk of a store's segments.
#[derive(Default)]
pub(crate) struct SegmentStorage {
    directory: Option<PathBuf>,
    pub(super) has_space: OnceLock<DiskSpaceCheck>,
    memory_bytes_max: usize,
    pub(super) memory_bytes: AtomicUsize,
    pub(super) disk_bytes: AtomicUsize,
    files: AtomicUsize,
}

/// A part of the storage, until it is dropped.
pub(super) struct StorageReservation {
    storage: Arc<SegmentStorage>,
    pub memory_bytes: usize,
    disk_bytes: usize,
}

/// The bytes of a segment that is being written.
pub(super) struct SegmentOutput {
    buffer: Vec<u8>,
    file: Option<File>,
    reservation: StorageReservation,
}

impl SegmentStorage {
    /// Without a `directory`, all segments lie in memory.
    pub fn new(directory: Option<PathBuf>, memory_bytes: usize) -> Arc<SegmentStorage> {
        Arc::new(SegmentStorage {
            directory,
            memory_bytes_max: memory_bytes,
            ..SegmentStorage::default()
        })
    }
}

impl StorageReservation {
    pub fn new(storage: &Arc<SegmentStorage>) -> StorageReservation {
        StorageReservation {
            storage: storage.clone(),
            memory_bytes: 0,
            disk_bytes: 0,
        }
    }

    pub fn add_memory(&mut self, bytes: usize) -> Result<()> {
        let (used, max) = (&self.storage.memory_bytes, self.storage.memory_bytes_max);
        let add = |used: usize| used.checked_add(bytes).filter(|it| *it <= max);
        if !memory::is_safe(bytes) || used.try_update(Relaxed, Relaxed, add).is_err() {
            return Err("OOM this node has too little memory for the index".into());
        }
        self.memory_bytes += bytes;
        Ok(())
    }
}

impl Drop for StorageReservation {
    fn drop(&mut self) {
        let (storage, files) = (&self.storage, usize::from(self.disk_bytes > 0));
        storage.memory_bytes.fetch_sub(self.memory_bytes, Relaxed);
        storage.disk_bytes.fetch_sub(self.disk_bytes, Relaxed);
        storage.files.fetch_sub(files, Relaxed);
    }
}

fn failure(why: impl std::fmt::Display) -> String {
    format!("ERR a segment of the index can't be written: {why}")
}

impl SegmentOutput {
    pub fn new(storage: &Arc<SegmentStorage>) -> SegmentOutput {
        SegmentOutput {
            buffer: Vec::new(),
            file: None,
            reservation: StorageReservation::new(storage),
        }
    }

    /// The bytes so far.
    pub fn position(&self) -> Result<u32> {
        u32::try_from(self.reservation.disk_bytes + self.buffer.len())
            .map_err(|_| failure("it has more than 4 GiB"))
    }

    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        for chunk in bytes.chunks(BUFFER_BYTES) {
            if self.file.is_none() {
                memory::make(2 * chunk.len());
            }
            self.buffer.extend_from_slice(chunk);
            if self.buffer.len() > BUFFER_BYTES {
                self.flush()?;
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        let (storage, bytes) = (&self.reservation.storage, self.buffer.len());
        let Some(directory) = &storage.directory else {
            return Ok(());
        };
        guard::spend(if self.file.is_none() {
            FILE_STEPS
        } else {
            bytes as u64 / 512
        });
        if storage.has_space.get().is_some_and(|it| !it(bytes as u64)) {
            return Err(failure("the disk is nearly full"));
        }
        if self.file.is_none() && storage.files.load(Relaxed) >= FILES_MAX {
            return Err(failure(format!("the store has {FILES_MAX} segment files")));
        }
        let create =
            || std::fs::create_dir_all(directory).and_then(|()| tempfile::tempfile_in(directory));
        let file = self.file.take().map_or_else(create, Ok);
        let file = self.file.insert(file.map_err(failure)?);
        file.write_all(&self.buffer).map_err(failure)?;
        let is_first = self.reservation.disk_bytes == 0 && bytes > 0;
        storage.files.fetch_add(is_first.into(), Relaxed);
        storage.disk_bytes.fetch_add(bytes, Relaxed);
        self.reservation.disk_bytes += bytes;
        self.buffer.clear();
        Ok(())
    }

    #[allow(unsafe_code)]
    pub fn finish(mut self) -> Result<(Bytes, StorageReservation)> {
        // Half of the memory is left to what can't lie in a file.
        let storage = &self.reservation.storage;
        if self.file.is_some()
            || storage.memory_bytes.load(Relaxed) + self.buffer.len() > storage.memory_bytes_max / 2
        {
            self.flush()?;
        }
        let Some(file) = &self.file else {
            self.reservation.add_memory(self.buffer.len())?;
            return Ok((self.buffer.into_boxed_slice().into(), self.reservation));
        };
        // SAFETY: the file has no name, and its only descriptor is closed on return. So nobody changes it.
        let mapped = unsafe { memmap2::Mmap::map(file) }.map_err(failure)?;
        Ok((Bytes::from_owner(mapped), self.reservation))
    }
}
