//! Files and directories that must stay at their paths while they are in use.
//!
//! Writes and syncs of an open file succeed even if the file was deleted, but the next start finds nothing. So the owner of a file
//! pins it, and another thread compares the open file with the one at its path, as SQLite does for its databases.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A set of pinned files. Clones share it. Its lock is never held during a call to the disk.
#[derive(Clone, Default)]
pub struct PinnedFiles(Arc<Mutex<BTreeMap<PathBuf, Option<PinnedFile>>>>);

/// Because the file is open, no other file can get its inode number.
#[derive(Clone)]
struct PinnedFile {
    file: Arc<File>,
    bytes_min: u64,
}

/// A pinned file that the next start would not find.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{path} {how} while this store was running, so a restart would not find what it acknowledges. If the files were moved or \
     unmounted, bring them back and start again. Otherwise replace this store, or restore a backup if it was the only one"
)]
pub struct LostFile {
    /// The outermost of the paths that are lost.
    pub path: PathBuf,
    how: &'static str,
}

impl PinnedFiles {
    /// `path` must lead to `file` from now on. Unless that is a directory, it must not shrink.
    pub fn pin(&self, path: PathBuf, file: Arc<File>) -> io::Result<()> {
        let found = file.metadata()?;
        let bytes_min = if found.is_dir() { 0 } else { found.len() };
        let pinned = Some(PinnedFile { file, bytes_min });
        self.0.lock().insert(path, pinned);
        Ok(())
    }

    /// There must be some file at `path` from now on. This is for a file that its owner replaces by renaming another.
    pub fn pin_name(&self, path: PathBuf) {
        self.0.lock().insert(path, None);
    }

    /// To be called before the owner renames or removes the file.
    pub fn unpin(&self, path: &Path) {
        let unpinned = self.0.lock().remove(path);
        // Closing a file may wait for the disk.
        drop(unpinned);
    }

    /// Looks for a file that is lost. It may name one that was unpinned during the call. An error proves no loss.
    pub fn find_lost(&self) -> io::Result<Option<LostFile>> {
        let (all, mut outcome) = (self.0.lock().clone(), Ok(None));
        for (path, pinned) in all {
            match how_lost(&path, pinned.as_ref()) {
                Ok(Some(how)) => return Ok(Some(LostFile { path, how })),
                Ok(None) => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Replaces "no such file" by the loss that has caused it, if there is one.
    pub(super) fn explain(&self, error: io::Error) -> io::Error {
        match (error.kind() == ErrorKind::NotFound).then(|| self.find_lost()) {
            Some(Ok(Some(lost))) => io::Error::new(ErrorKind::NotFound, lost),
            _ => error,
        }
    }
}

fn how_lost(path: &Path, pinned: Option<&PinnedFile>) -> io::Result<Option<&'static str>> {
    use ErrorKind::{NotADirectory, NotFound, StaleNetworkFileHandle};
    let compare = || -> io::Result<_> {
        let found = fs::metadata(path)?;
        let Some(pinned) = pinned else {
            return Ok(None);
        };
        // Asked anew each time, because an overlay file system may renumber a file.
        let open = pinned.file.metadata()?;
        Ok(if (found.dev(), found.ino()) != (open.dev(), open.ino()) {
            Some("was replaced or unmounted")
        } else {
            (found.len() < pinned.bytes_min).then_some("was cut short")
        })
    };
    compare().or_else(|error| match error.kind() {
        NotFound | NotADirectory | StaleNetworkFileHandle => {
            Ok(Some("was deleted, moved or unmounted"))
        }
        _ => Err(error),
    })
}

#[cfg(test)]
mod tests {
    use super::super::{FileDisk, LogDisk};
    use super::*;

    #[test]
    fn a_segment_is_lost_unless_the_log_has_given_it_up() {
        let (dir, pins) = (tempfile::tempdir().unwrap(), PinnedFiles::default());
        let path = |id: u64| dir.path().join(format!("{id:016x}.log"));
        let lost = || pins.find_lost().unwrap().map(|it| (it.path, it.how));
        FileDisk::open(dir.path()).unwrap().create(1, 4096).unwrap();
        let mut disk = FileDisk::open(dir.path()).unwrap();
        disk.pin_segments(pins.clone()).unwrap();
        (2..=3).for_each(|id| disk.create(id, 4096).unwrap());
        assert_eq!(lost(), None);

        File::create(path(3)).unwrap();
        assert_eq!(lost(), Some((path(3), "was cut short")));
        fs::remove_file(path(2)).unwrap();
        assert_eq!(lost(), Some((path(2), "was deleted, moved or unmounted")));
        let error = disk.sync_work(2).err().unwrap().to_string();
        assert!(error.contains("while this store was running"), "{error}");
        fs::rename(path(1), path(2)).unwrap();
        assert_eq!(lost().unwrap().0, path(1));
        fs::copy(path(2), path(1)).unwrap();
        assert_eq!(lost(), Some((path(1), "was replaced or unmounted")));

        disk.retire(1).unwrap();
        (2..=3).for_each(|id| disk.remove(id).unwrap());
        assert_eq!(lost(), None);
    }
}
