//! A directory of segment files, written in place.
//!
//! Files are filled with zeros and synced before their first use, and recycled after their last. So
//! a sync of an overwrite has no metadata to journal. Measured with 4 KiB records, each synced,
//! 2,000 of each kind interleaved, on ext4: append 41 µs, `fallocate` 40 µs, overwrite of zeros 29
//! µs, overwrite of recycled data 29 µs (medians).
//!
//! The sync mark lies beside the directory, as `log.synced` for `log/`. So it also shows if all of the directory is set back.
//!
//! The directory is not locked. The state engine of the same store locks its own directory, and is
//! opened first.

#![allow(
    clippy::disallowed_methods,
    reason = "the shell: owns files and a thread that prepares them"
)]

use super::segment_cleaner::{FileJob, FileJobThread};
use super::{LogDisk, PinnedFiles, SegmentReader, SyncWork};
use std::collections::{HashMap, HashSet};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

/// Spare files that are kept for recycling.
const SPARES_MAX: usize = 2;

/// The unit in which the kernel caches files.
const PAGE_BYTES: usize = 4096;

/// How the names of retired segments end.
const RETIRED: &str = ".old";

/// Segments as files of one directory.
pub struct FileDisk {
    dir: PathBuf,
    /// Files in use, opened.
    open: HashMap<u64, Arc<File>>,
    /// Has the open segments that are listed.
    pins: PinnedFiles,
    /// Segments that are no longer listed, but can be read.
    retired: HashSet<u64>,
    /// Files that can become segments, filled and synced, each with the number of the background job that gives it its name.
    spares: Vec<(u64, PathBuf)>,
    file_jobs: FileJobThread,
    /// Segments up to this one are retired or removed, though the cleaner may not have come to their files yet.
    unlisted_through: u64,
    /// Prepares one spare file, so that a new segment need not wait for it.
    filling: Option<JoinHandle<io::Result<PathBuf>>>,
    next_spare: u64,
    /// The file of the sync mark, once it has been written.
    mark: Option<File>,
}

impl FileDisk {
    /// Opens the directory, and removes the files that no start needs. Creates it if there is none.
    pub fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir).map_err(failed("cannot make", dir))?;
        let mut disk = FileDisk::open_read_only(dir)?;
        for item in fs::read_dir(dir).map_err(failed("cannot read", dir))? {
            let path = item?.path();
            let name = path.file_name().and_then(|name| name.to_str());
            let name = name.unwrap_or_default();
            if name.ends_with(RETIRED) {
                // There may be gigabytes of them.
                disk.file_jobs.give(FileJob::Remove(path))?;
            } else if name.ends_with(".tmp") {
                fs::remove_file(&path).map_err(failed("cannot write in", dir))?;
            } else if let Some(Ok(n)) = name.strip_prefix("spare-").map(str::parse::<u64>) {
                disk.next_spare = disk.next_spare.max(n + 1);
                disk.spares.push((0, path));
            }
        }
        disk.spares.sort();
        Ok(disk)
    }

    /// Opens the directory only to read its segments and its mark.
    pub(crate) fn open_read_only(dir: &Path) -> io::Result<Self> {
        Ok(FileDisk {
            dir: dir.to_owned(),
            open: HashMap::new(),
            pins: PinnedFiles::default(),
            retired: HashSet::new(),
            spares: Vec::new(),
            file_jobs: FileJobThread::start(dir).map_err(failed("cannot read", dir))?,
            unlisted_through: 0,
            filling: None,
            next_spare: 0,
            mark: None,
        })
    }

    /// Keeps all listed segments in `pins` from now on. To be called before the first write.
    pub fn pin_segments(&mut self, pins: PinnedFiles) -> io::Result<()> {
        self.pins = pins;
        self.list()?
            .into_iter()
            .try_for_each(|id| self.file(id).map(drop))
    }

    fn mark_path(&self) -> PathBuf {
        self.dir.with_extension("synced")
    }

    fn path(&self, id: u64) -> PathBuf {
        let end = if self.retired.contains(&id) {
            RETIRED
        } else {
            ".log"
        };
        self.dir.join(format!("{id:016x}{end}"))
    }

    fn file(&mut self, id: u64) -> io::Result<&File> {
        if !self.open.contains_key(&id) {
            let file = OpenOptions::new()
                .read(true)
                .write(true)
                .open(self.path(id))?;
            let file = Arc::new(file);
            if !self.retired.contains(&id) {
                self.pins.pin(self.path(id), file.clone())?;
            }
            self.open.insert(id, file);
        }
        Ok(&self.open[&id])
    }

    fn spare_path(&mut self) -> PathBuf {
        self.next_spare += 1;
        self.dir.join(format!("spare-{:08}", self.next_spare - 1))
    }

    /// Waits for the file that is being filled, and makes it the next spare.
    fn finish_filling(&mut self) {
        if let Some(filling) = self.filling.take() {
            match filling.join().expect("filling a file does not panic") {
                Ok(path) => self.spares.insert(0, (0, path)),
                // Filling a file in the foreground meets the same error again, and reports it.
                Err(error) => tracing::warn!(%error, "no spare log segment could be prepared"),
            }
        }
    }

    /// A file of at least `capacity` bytes.
    fn take_spare(&mut self, capacity: u64) -> io::Result<PathBuf> {
        self.finish_filling();
        while !self.spares.is_empty() {
            let (job, path) = self.spares.remove(0);
            self.file_jobs.wait_for(job)?;
            if fs::metadata(&path)?.len() >= capacity {
                return Ok(path);
            }
            fs::remove_file(&path)?;
        }
        // A full disk may need the space of what is being removed.
        self.file_jobs.wait()?;
        let path = self.spare_path();
        fill(path, capacity, PreallocationMode::Foreground)
    }
}

/// Adds the directory to an error.
fn failed<'a>(what: &'a str, dir: &'a Path) -> impl Fn(io::Error) -> io::Error + 'a {
    move |error| {
        let message = format!("{what} log directory {}: {error}", dir.display());
        io::Error::new(error.kind(), message)
    }
}

/// Whether the log waits while a file is filled.
#[derive(Clone, Copy, PartialEq)]
enum PreallocationMode {
    /// The log waits.
    Foreground,
    /// The log goes on. Its own syncs should not wait behind many zeros, so the file is synced
    /// chunk by chunk. Measured: the 99.9th percentile of syncs while a new segment begins falls
    /// from 5–17 ms to 3–11 ms.
    Background,
}

/// Writes a file of zeros, durably except for its name.
fn fill(path: PathBuf, capacity: u64, mode: PreallocationMode) -> io::Result<PathBuf> {
    let temporary = path.with_extension("tmp");
    let written = (|| {
        let file = File::create(&temporary)?;
        let zeros = vec![0; 1 << 20];
        let mut offset = 0;
        while offset < capacity {
            let n = zeros.len().min((capacity - offset) as usize);
            file.write_all_at(&zeros[..n], offset)?;
            offset += n as u64;
            if mode == PreallocationMode::Background {
                file.sync_data()?;
            }
        }
        file.sync_all()?;
        fs::rename(&temporary, &path)
    })();
    match written {
        Ok(()) => Ok(path),
        Err(error) => {
            // A full disk gets its space back. If the removal fails, the next opening removes the file.
            if let Err(error) = fs::remove_file(&temporary) {
                tracing::warn!(%error, path = %temporary.display(), "cannot remove");
            }
            Err(error)
        }
    }
}

impl Drop for FileDisk {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.filling.take().and_then(|filling| filling.join().ok()) {
            tracing::warn!(%error, "no spare log segment could be prepared");
        }
    }
}

impl LogDisk for FileDisk {
    fn list(&self) -> io::Result<Vec<u64>> {
        let mut ids = Vec::new();
        for item in fs::read_dir(&self.dir)? {
            let name = item?.file_name();
            let id = name.to_str().and_then(|name| name.strip_suffix(".log"));
            if let Some(id) = id.and_then(|id| u64::from_str_radix(id, 16).ok()) {
                ids.push(id);
            }
        }
        ids.retain(|id| *id > self.unlisted_through);
        ids.sort_unstable();
        Ok(ids)
    }

    fn create(&mut self, id: u64, capacity: u64) -> io::Result<()> {
        let path = self.path(id);
        assert!(!path.exists(), "segment {id} exists");
        let spare = self
            .take_spare(capacity)
            .map_err(|error| self.pins.explain(error))?;
        fs::rename(spare, path)?;
        File::open(&self.dir)?.sync_all()?;
        self.file(id)?;
        if self.spares.is_empty() {
            let spare = self.spare_path();
            let thread = std::thread::Builder::new().name("log-spare".into());
            match thread.spawn(move || fill(spare, capacity, PreallocationMode::Background)) {
                Ok(filling) => self.filling = Some(filling),
                Err(error) => tracing::warn!(%error, "no thread to prepare a log segment"),
            }
        }
        Ok(())
    }

    fn write_at(&mut self, id: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file = self.file(id)?;
        let end = offset + bytes.len() as u64;
        let last_page = end - end % PAGE_BYTES as u64;
        // The kernel reads a page from disk before it changes a part of it, and a recycled segment is rarely in memory.
        // So the first write to a page covers all of it.
        if (offset..end).contains(&last_page) {
            file.write_all_at(&[0; PAGE_BYTES], last_page)?;
        }
        file.write_all_at(bytes, offset)
    }

    fn sync(&mut self, id: u64) -> io::Result<()> {
        self.file(id)?.sync_data()
    }

    fn sync_work(&mut self, id: u64) -> io::Result<SyncWork> {
        // Each job opens the file itself. The kernel reports a failed write once per open file
        // description, so two concurrent syncs both see the error.
        let file = File::open(self.path(id)).map_err(|error| self.pins.explain(error))?;
        Ok(Box::new(move || file.sync_data()))
    }

    fn read(&mut self, id: u64) -> io::Result<Vec<u8>> {
        fs::read(self.path(id))
    }

    fn erase_from(&mut self, id: u64, offset: u64) -> io::Result<()> {
        let file = self.file(id)?;
        let len = file.metadata()?.len();
        // Writing zeros keeps the space reserved. Truncating the file would free it.
        let zeros = vec![0; len.saturating_sub(offset) as usize];
        file.write_all_at(&zeros, offset)?;
        file.sync_all()
    }

    fn reader(&mut self, id: u64) -> io::Result<Box<dyn SegmentReader>> {
        // The cleaner may rename it at any time.
        let file = File::open(self.dir.join(format!("{id:016x}.log")));
        Ok(Box::new(file.or_else(|_| File::open(self.path(id)))?))
    }

    fn retire(&mut self, id: u64) -> io::Result<()> {
        self.open.remove(&id);
        self.pins.unpin(&self.path(id));
        self.unlisted_through = self.unlisted_through.max(id);
        let path = self.path(id);
        self.retired.insert(id);
        self.file_jobs
            .give(FileJob::Rename(path, self.path(id)))
            .map(drop)
    }

    fn remove(&mut self, id: u64) -> io::Result<()> {
        self.open.remove(&id);
        self.pins.unpin(&self.path(id));
        self.unlisted_through = self.unlisted_through.max(id);
        let path = self.path(id);
        self.retired.remove(&id);
        if self.spares.len() < SPARES_MAX {
            let spare = self.spare_path();
            let job = self.file_jobs.give(FileJob::Rename(path, spare.clone()))?;
            self.spares.push((job, spare));
        } else {
            self.file_jobs.give(FileJob::Remove(path))?;
        }
        Ok(())
    }

    fn write_mark(&mut self, mark: &[u8]) -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false);
        let file = match self.mark.take() {
            Some(file) => file,
            None => options.open(self.mark_path())?,
        };
        self.mark.insert(file).write_all_at(mark, 0)
    }

    fn read_mark(&mut self) -> io::Result<Vec<u8>> {
        Ok(crate::unless_absent(fs::read(self.mark_path()))?.unwrap_or_default())
    }

    fn trim_spares(&mut self) -> io::Result<()> {
        if self.filling.as_ref().is_some_and(JoinHandle::is_finished) {
            self.finish_filling();
        }
        for (_, path) in self.spares.split_off(self.spares.len().min(1)) {
            self.file_jobs.give(FileJob::Remove(path))?;
        }
        Ok(())
    }
}
