//! A disk in memory that treats unsynced writes as a power failure may.

use super::{LogDisk, SegmentReader, SyncWork};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::sync::Arc;

/// A simulated disk. Clones are handles to the same disk: the simulation keeps one across restarts
/// of the worker.
#[derive(Clone, Default)]
pub struct SimDisk {
    // The simulation has one thread. The mutex only makes this `Send`.
    state: Arc<Mutex<DiskContents>>,
}

/// The unsynced writes that survive a power failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PowerLossOutcome {
    /// Number of unsynced writes that survive, oldest first.
    pub keep: usize,
    /// Damage to the last surviving write.
    pub torn: Option<TornWrite>,
}

/// The shape of a torn write. Offsets count from its first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TornWrite {
    /// Bytes from this offset on were never written.
    Cut(usize),
    /// Bytes from this offset on are zeros: the length reached the disk, the data did not.
    Zero(usize),
}

#[derive(Default)]
struct DiskContents {
    files: BTreeMap<u64, Vec<u8>>,
    /// Segments that are no longer listed.
    retired: BTreeMap<u64, Vec<u8>>,
    /// Unsynced writes, oldest first.
    unsynced: Vec<UnsyncedWrite>,
    /// Contents of a removed segment, for the next one.
    spare: Option<Vec<u8>>,
    /// The sync mark, and the one before it, which a crash brings back unless it keeps a write.
    marks: [Vec<u8>; 2],
    lying: bool,
    failing: bool,
    bytes_max: Option<u64>,
    syncs: u64,
    /// Number of writes so far.
    writes: u64,
}

/// A write that can be undone.
struct UnsyncedWrite {
    /// Its number among all writes.
    number: u64,
    id: u64,
    offset: usize,
    new: Vec<u8>,
    /// The overwritten bytes.
    old: Vec<u8>,
    len_before: usize,
}

fn put(file: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if file.len() < end {
        file.resize(end, 0);
    }
    file[offset..end].copy_from_slice(bytes);
}

impl DiskContents {
    fn file(&mut self, id: u64) -> io::Result<&mut Vec<u8>> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("no segment {id}"));
        self.files.get_mut(&id).ok_or_else(missing)
    }

    fn check(&self) -> io::Result<()> {
        (!self.failing).ok_or_else(|| io::Error::other("simulated disk failure"))
    }

    fn used(&self) -> u64 {
        let files = self.files.values().chain(self.retired.values());
        files.map(|file| file.len() as u64).sum()
    }
}

impl SimDisk {
    /// An empty disk.
    pub fn new() -> Self {
        SimDisk::default()
    }

    /// Loses power. The worker that used the disk must be gone.
    pub fn crash(&self, crash: PowerLossOutcome) {
        let mut state = self.state.lock();
        if crash.keep == 0 {
            state.marks[0] = state.marks[1].clone();
        }
        let mut unsynced = std::mem::take(&mut state.unsynced);
        for write in unsynced.iter().rev() {
            let file = state.file(write.id).expect("a removal drops its writes");
            put(file, write.offset, &write.old);
            file.truncate(write.len_before);
        }
        unsynced.truncate(crash.keep);
        let last = unsynced.len().saturating_sub(1);
        for (i, write) in unsynced.iter_mut().enumerate() {
            match crash.torn {
                Some(TornWrite::Cut(at)) if i == last => write.new.truncate(at),
                Some(TornWrite::Zero(at)) if i == last => {
                    write.new.iter_mut().skip(at).for_each(|byte| *byte = 0);
                }
                _ => {}
            }
            let file = state.file(write.id).expect("a removal drops its writes");
            put(file, write.offset, &write.new);
        }
    }

    /// Creates another disk with the same content, all of it durable.
    pub fn fork(&self) -> SimDisk {
        let state = self.state.lock();
        SimDisk {
            state: Arc::new(Mutex::new(DiskContents {
                files: state.files.clone(),
                marks: [state.marks[0].clone(), state.marks[0].clone()],
                ..DiskContents::default()
            })),
        }
    }

    /// Number of writes that a crash can lose.
    pub fn unsynced_writes(&self) -> usize {
        self.state.lock().unsynced.len()
    }

    /// Length in bytes of the newest unsynced write, which a crash can tear.
    pub fn last_unsynced_bytes(&self) -> usize {
        let state = self.state.lock();
        state.unsynced.last().map_or(0, |write| write.new.len())
    }

    /// While lying, a sync returns success and makes nothing durable.
    pub fn set_lying(&self, lying: bool) {
        self.state.lock().lying = lying;
    }

    /// While failing, writes and syncs return an error.
    pub fn set_failing(&self, failing: bool) {
        self.state.lock().failing = failing;
    }

    /// Bounds the bytes of all segments; `None` = no bound.
    pub fn set_bytes_max(&self, bytes_max: Option<u64>) {
        self.state.lock().bytes_max = bytes_max;
    }

    /// Number of requested syncs.
    pub fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }

    /// Flips the bits of `mask` in one byte, as bad hardware does. Returns whether the segment
    /// has that byte.
    pub fn flip(&self, id: u64, offset: u64, mask: u8) -> bool {
        let mut state = self.state.lock();
        let file = state.files.get_mut(&id);
        let byte = file.and_then(|file| file.get_mut(offset as usize));
        byte.map(|byte| *byte ^= mask).is_some()
    }
}

impl LogDisk for SimDisk {
    fn list(&self) -> io::Result<Vec<u64>> {
        let mut state = self.state.lock();
        // Only a log that is being opened asks.
        state.retired.clear();
        Ok(state.files.keys().copied().collect())
    }

    fn create(&mut self, id: u64, _capacity: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check()?;
        assert!(!state.files.contains_key(&id), "segment {id} exists");
        let content = state.spare.take().unwrap_or_default();
        state.files.insert(id, content);
        Ok(())
    }

    fn write_at(&mut self, id: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check()?;
        let offset = offset as usize;
        let len_before = state.file(id)?.len();
        let growth = (offset + bytes.len()).saturating_sub(len_before) as u64;
        if state
            .bytes_max
            .is_some_and(|max| state.used() + growth > max)
        {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "simulated disk is full",
            ));
        }
        let file = state.file(id)?;
        let old = file[offset.min(len_before)..(offset + bytes.len()).min(len_before)].to_vec();
        put(file, offset, bytes);
        state.writes += 1;
        let number = state.writes;
        state.unsynced.push(UnsyncedWrite {
            number,
            id,
            offset,
            new: bytes.to_vec(),
            old,
            len_before,
        });
        Ok(())
    }

    fn sync(&mut self, id: u64) -> io::Result<()> {
        self.sync_work(id)?()
    }

    fn sync_work(&mut self, id: u64) -> io::Result<SyncWork> {
        let (disk, last) = (self.clone(), self.state.lock().writes);
        Ok(Box::new(move || {
            let mut state = disk.state.lock();
            state.syncs += 1;
            state.check()?;
            if !state.lying {
                // Makes nothing durable beyond what the job covers.
                state
                    .unsynced
                    .retain(|write| write.id != id || write.number > last);
            }
            Ok(())
        }))
    }

    fn read(&mut self, id: u64) -> io::Result<Vec<u8>> {
        self.state.lock().file(id).cloned()
    }

    fn erase_from(&mut self, id: u64, offset: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check()?;
        state.unsynced.retain(|write| write.id != id);
        state.file(id)?.truncate(offset as usize);
        Ok(())
    }

    fn reader(&mut self, id: u64) -> io::Result<Box<dyn SegmentReader>> {
        let mut state = self.state.lock();
        let retired = state.retired.get(&id).cloned();
        let bytes = retired.map_or_else(|| state.file(id).cloned(), Ok)?;
        Ok(Box::new(Cursor::new(bytes)))
    }

    fn write_mark(&mut self, mark: &[u8]) -> io::Result<()> {
        let mut state = self.state.lock();
        if !state.lying {
            state.marks[1] = std::mem::replace(&mut state.marks[0], mark.to_vec());
        }
        Ok(())
    }

    fn read_mark(&mut self) -> io::Result<Vec<u8>> {
        Ok(self.state.lock().marks[0].clone())
    }

    fn retire(&mut self, id: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check()?;
        state.unsynced.retain(|write| write.id != id);
        let file = std::mem::take(state.file(id)?);
        state.files.remove(&id);
        state.retired.insert(id, file);
        Ok(())
    }

    fn remove(&mut self, id: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check()?;
        if let Some(retired) = state.retired.remove(&id) {
            state.spare = Some(retired);
            return Ok(());
        }
        state.file(id)?;
        state.unsynced.retain(|write| write.id != id);
        state.spare = state.files.remove(&id);
        Ok(())
    }
}
