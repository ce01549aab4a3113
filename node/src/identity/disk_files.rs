//! A data directory on a real disk. No other file of this crate touches the file system.

use super::atomic_file::{DurableFileError, copy_name};
use super::data_dir::{LOG, STATE, STORE_FILES, read_owner};
use super::{DataDir, DataDirError};
use crate::world::DataDirFiles;
use rangekv_proto::ClusterVersion;
use rangekv_store::unless_absent;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The file that is kept twice. A store can't learn the address book again, because it trusts only the stores in it. An empty
/// book would also make it a majority by itself.
const KEPT_TWICE: &str = "STORES";

struct DiskDataDirFiles {
    path: PathBuf,
    /// Released by the system when the process ends, however it ends. `None` = the directory is only read.
    _lock: Option<File>,
}

impl DataDir {
    /// Fails if this program can't read the IDENTITY of `path`, or does not support its cluster version. Writes nothing.
    pub fn check_version(path: &Path) -> Result<(), DataDirError> {
        Self::open_read_only(path).map(drop)
    }

    /// Reads the directory at `path` without its lock; `None` = it belongs to nobody yet. The caller must write nothing.
    pub fn open_read_only(path: &Path) -> Result<Option<Self>, DataDirError> {
        let directory = DiskDataDirFiles {
            path: path.to_path_buf(),
            _lock: None,
        };
        let owner = read_owner(&directory, ClusterVersion::CURRENT)?;
        let read = |_| DataDir::read(Arc::new(directory), ClusterVersion::CURRENT, 0);
        owner.map(read).transpose()
    }

    /// Opens `path`, creating it if need be, and locks it.
    #[allow(clippy::disallowed_methods, reason = "the simulation has other files")]
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        let io_error = |e| DurableFileError::from_io(path, e);
        fs::create_dir_all(path).map_err(io_error)?;
        Self::check_version(path)?;
        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path.join("LOCK"))
            .map_err(io_error)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => DataDirError::InUse(path.to_path_buf()),
            TryLockError::Error(error) => io_error(error).into(),
        })?;

        if !path.join("IDENTITY").try_exists().map_err(io_error)? {
            for sub in [LOG, STATE] {
                let entries = unless_absent(fs::read_dir(path.join(sub))).map_err(io_error)?;
                if entries.is_some_and(|mut it| it.next().is_some()) {
                    return Err(DataDirError::NoIdentity(path.to_path_buf()));
                }
            }
        }
        let directory = DiskDataDirFiles {
            path: path.to_path_buf(),
            _lock: Some(lock),
        };
        DataDir::read(Arc::new(directory), ClusterVersion::CURRENT, rand::random())
    }

    /// Moves the files of its store into `folder`, durably. IDENTITY goes last, so the next start can finish an interrupted move.
    pub fn move_store_files(self, folder: &Path) -> io::Result<()> {
        fs::create_dir_all(folder)?;
        for names in [STORE_FILES, &["IDENTITY"]] {
            for name in names {
                unless_absent(fs::rename(self.path().join(name), folder.join(name)))?;
            }
            File::open(folder)?.sync_all()?;
            File::open(self.path())?.sync_all()?;
        }
        Ok(())
    }
}

impl DataDirFiles for DiskDataDirFiles {
    fn path(&self) -> &Path {
        &self.path
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        unless_absent(fs::read(self.path.join(name)))
    }

    fn write(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        let path = self.path.join(name);
        let temporary = path.with_extension("tmp");
        // Some of these files hold secrets.
        let mut options = File::options();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(&temporary)?;
        file.write_all(contents)?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        if name == KEPT_TWICE {
            return self.write(&copy_name(name), contents);
        }
        File::open(&self.path)?.sync_all()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let removed = unless_absent(fs::remove_file(self.path.join(name)))?;
        removed.map_or(Ok(()), |()| File::open(&self.path)?.sync_all())
    }
}
