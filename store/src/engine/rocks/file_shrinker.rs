//! Gives the space of removed table and blob files back in small steps.
//!
//! A file system that is mounted with `discard` tells the device of all blocks that it frees. Meanwhile the syncs of the
//! raft log wait: 30 to 130 ms for a file of 64 MiB, measured on ext4. So a thread keeps the files open, and
//! RocksDB's removal frees nothing. The thread then cuts such a file down, a few MiB at a time. If the process ends, the
//! kernel frees the rest.
//!
//! Invariant: a file is cut only when it has no name left. RocksDB removes no file that it still reads.

#![allow(
    clippy::disallowed_methods,
    reason = "the shell: owns files and a thread"
)]

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// Bytes of one step. Smaller files are left to RocksDB.
const STEP_BYTES: u64 = 4 << 20;
/// The pause after a step, unless more than [`BACKLOG_BYTES`] wait.
const PAUSE: Duration = Duration::from_millis(20);
const BACKLOG_BYTES: u64 = 1 << 30;
/// How often the directory is read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Files that are kept open: the newest ones, which compactions remove soonest, and the oldest, which garbage collection does.
const FILES_MAX: usize = 256;
/// With less free space, files are freed at once.
const FREE_BYTES_MIN: u64 = 8 << 30;

/// The thread ends when this is dropped.
pub(super) struct FileShrinker {
    _alive: Sender<()>,
}

impl FileShrinker {
    /// Looks after the files in `dir`.
    pub fn start(dir: PathBuf) -> io::Result<Self> {
        let (alive, end) = channel();
        let thread = std::thread::Builder::new().name("shrink".into());
        thread.spawn(move || run(&dir, &end))?;
        Ok(FileShrinker { _alive: alive })
    }
}

/// The files in `dir` with one of these extensions, the oldest first.
pub(super) fn files_by_age(dir: &Path, extensions: &[&str]) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir)?.map(|item| Ok(item?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|it| {
        extensions
            .iter()
            .any(|end| it.extension() == Some(end.as_ref()))
    });
    paths.sort_by_cached_key(|it| it.file_stem()?.to_str()?.parse::<u64>().ok());
    Ok(paths)
}

fn run(dir: &Path, end: &Receiver<()>) {
    let (mut held, mut pause) = (FileShrinkerState::default(), POLL_INTERVAL);
    while end.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        pause = held.go_on(dir).unwrap_or_else(|error| {
            tracing::debug!(%error, "removed files are freed at once");
            held = FileShrinkerState::default();
            POLL_INTERVAL
        });
    }
}

#[derive(Default)]
struct FileShrinkerState {
    named: BTreeMap<PathBuf, File>,
    /// With their lengths.
    removed: Vec<(File, u64)>,
    steps: u32,
}

impl FileShrinkerState {
    /// Takes one step, or looks for work. Returns the pause before the next call.
    fn go_on(&mut self, dir: &Path) -> io::Result<Duration> {
        let space = rustix::fs::statvfs(dir)?;
        if space.f_bavail * space.f_frsize < FREE_BYTES_MIN {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.steps += 1;
        if self.removed.is_empty() || self.steps * PAUSE >= POLL_INTERVAL {
            self.steps = 0;
            self.poll(dir)?;
        }
        self.step()
    }

    fn poll(&mut self, dir: &Path) -> io::Result<()> {
        for (path, file) in std::mem::take(&mut self.named) {
            let found = file.metadata()?;
            if found.nlink() > 0 {
                self.named.insert(path, file);
            } else {
                self.removed.push((file, found.len()));
            }
        }
        let mut paths = files_by_age(dir, &["sst", "blob"])?;
        let half = FILES_MAX.saturating_sub(self.removed.len()) / 2;
        if paths.len() > 2 * half {
            for path in paths.drain(half..paths.len() - half) {
                self.named.remove(&path);
            }
        }
        for path in paths {
            let is_large = || fs::metadata(&path).is_ok_and(|found| found.len() > STEP_BYTES);
            if !self.named.contains_key(&path) && is_large() {
                // RocksDB may just have removed it.
                let file = OpenOptions::new().write(true).open(&path);
                self.named.extend(file.map(|file| (path, file)));
            }
        }
        Ok(())
    }

    fn step(&mut self) -> io::Result<Duration> {
        let Some((file, length)) = self.removed.last_mut() else {
            return Ok(POLL_INTERVAL);
        };
        *length = length.saturating_sub(STEP_BYTES);
        file.set_len(*length)?;
        // Blocks are discarded when the journal is committed. Otherwise many steps would be one.
        file.sync_all()?;
        self.removed.retain(|(_, length)| *length > 0);
        let backlog: u64 = self.removed.iter().map(|(_, length)| length).sum();
        Ok(if backlog > BACKLOG_BYTES {
            PAUSE / 10
        } else {
            PAUSE
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_without_any_name_is_cut() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        let files = ["1.sst", "2.sst", "3.blob"].map(|name| File::create(path(name)).unwrap());
        files
            .iter()
            .for_each(|file| file.set_len(3 * STEP_BYTES).unwrap());
        let mut held = FileShrinkerState::default();
        held.poll(dir.path()).unwrap();
        fs::hard_link(path("2.sst"), path("backup")).unwrap();
        fs::remove_file(path("2.sst")).unwrap();
        fs::remove_file(path("3.blob")).unwrap();
        held.poll(dir.path()).unwrap();
        for left in [2, 1, 0, 0] {
            held.step().unwrap();
            let steps = files
                .each_ref()
                .map(|file| file.metadata().unwrap().len() / STEP_BYTES);
            assert_eq!(steps, [3, 3, left]);
        }
    }
}
