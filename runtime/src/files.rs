//! The small files of the data directory, for a node that goes on while its disk hangs.
//!
//! The address book and the metadata are written by threads that clients need. A write fails if it takes too long, as it does on a full
//! disk, and its caller tries again later.
//!
//! Invariant: no write begins before the one before it has ended. So a write that was given up never replaces a later one.

use crossbeam::channel::{Receiver, RecvTimeoutError, bounded};
use parking_lot::Mutex;
use rangekv_node::world::DataDirFiles;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How often a caller that waits looks whether the worker is stuck, and how often at most.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLLS_MAX: usize = 50;

/// The data directory of a throwaway node. No file can be made below this path.
pub const NO_DIRECTORY: &str = "/dev/null";

/// The small files of a throwaway node, by name.
#[derive(Default)]
pub struct MemoryFiles(Mutex<BTreeMap<String, Vec<u8>>>);

impl DataDirFiles for MemoryFiles {
    fn path(&self) -> &Path {
        Path::new(NO_DIRECTORY)
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.lock().get(name).cloned())
    }

    fn write(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        self.0.lock().insert(name.into(), contents.into());
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().remove(name);
        Ok(())
    }
}

/// Whether the worker is stuck; `None` = the node is still starting, and waits for its disk.
type StuckProbe = Box<dyn Fn() -> Option<bool> + Send + Sync>;

/// The small files of the data directory, with writes that time out when the disk hangs.
pub struct FilesWithTimeout {
    files: Arc<dyn DataDirFiles>,
    is_stuck: StuckProbe,
    /// The result of the write that was given up last.
    abandoned: Mutex<Option<Receiver<io::Result<()>>>>,
}

impl FilesWithTimeout {
    /// Limits the time of writes to `files`.
    pub fn new(files: Arc<dyn DataDirFiles>, is_stuck: StuckProbe) -> Self {
        FilesWithTimeout {
            files,
            is_stuck,
            abandoned: Mutex::default(),
        }
    }
}

/// When the raft log or the state in `data_dir` was last written, in ms since the Unix epoch; `None` = they have no files.
pub fn last_write_ms(data_dir: &Path) -> Option<u64> {
    let folders = ["log", "state"].map(|it| std::fs::read_dir(data_dir.join(it)));
    let files = folders.into_iter().flatten().flatten().flatten();
    let latest = files
        .filter_map(|it| it.metadata().ok()?.modified().ok())
        .max()?;
    Some(
        latest
            .duration_since(std::time::UNIX_EPOCH)
            .ok()?
            .as_millis() as u64,
    )
}

impl DataDirFiles for FilesWithTimeout {
    fn path(&self) -> &Path {
        self.files.path()
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.files.read(name)
    }

    fn write(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        let hangs = || io::Error::new(io::ErrorKind::TimedOut, "the disk hangs");
        let mut abandoned = self.abandoned.lock();
        match (self.is_stuck)() {
            None => return self.files.write(name, contents),
            Some(false) if !abandoned.as_ref().is_some_and(Receiver::is_empty) => {}
            Some(_) => return Err(hangs()),
        }
        let (files, name, contents) = (self.files.clone(), name.to_owned(), contents.to_vec());
        let (done, result) = bounded(1);
        let write = move || drop(done.send(files.write(&name, &contents)));
        super::spawn_thread("file", write)?;
        for _ in 0..POLLS_MAX {
            match result.recv_timeout(POLL_INTERVAL) {
                Ok(written) => return written,
                Err(RecvTimeoutError::Timeout) if (self.is_stuck)() != Some(true) => {}
                Err(_) => break,
            }
        }
        *abandoned = Some(result);
        Err(hangs())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files.remove(name)
    }
}
