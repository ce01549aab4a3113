//! Keeps some disk space back, so that data can be deleted when the disk is full.
//!
//! The file `BALLAST` in the data directory only takes up space. It is removed when the disk is full, whoever
//! filled it. Then the raft log and the state engine have space to carry out deletions, and a store that
//! stopped for lack of space can start. When there is space again, the file is made anew.

use rangekv_store::unless_absent;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// A file that reserves disk space, and is removed when the disk is full.
pub struct Ballast {
    path: PathBuf,
    bytes: u64,
}

impl Ballast {
    /// Of a data directory on whose disk `reserve` bytes are kept free: a quarter of them.
    pub fn of(data_dir: &Path, reserve: u64) -> Ballast {
        Ballast {
            path: data_dir.join("BALLAST"),
            bytes: reserve / 4,
        }
    }

    /// Gives its space away, or takes it, by how much is free besides. Returns whether it gave it away now.
    pub fn balance(&self, free: u64, reserve: u64) -> io::Result<bool> {
        let held =
            unless_absent(fs::metadata(&self.path))?.is_some_and(|it| it.len() == self.bytes);
        if held && free < self.bytes {
            fs::remove_file(&self.path)?;
            return Ok(true);
        }
        // Twice the reserve: what it takes shall not make the disk count as full.
        if !held && free >= 2 * reserve {
            self.take()?;
        }
        Ok(false)
    }

    fn take(&self) -> io::Result<()> {
        let file = File::create(&self.path)?;
        match fallocate(&file, FallocateFlags::empty(), 0, self.bytes) {
            Ok(()) => Ok(()),
            // A file system that can't promise space has none to give away.
            Err(rustix::io::Errno::OPNOTSUPP) => Ok(file.set_len(self.bytes)?),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_goes_when_the_disk_is_full_and_comes_back_when_there_is_space() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = 4 << 20;
        let ballast = Ballast::of(dir.path(), reserve);
        let held = || fs::metadata(dir.path().join("BALLAST")).map(|found| found.len());
        for (free, gave, is_held) in [
            (reserve, false, false),
            (2 * reserve, false, true),
            (reserve, false, true),
            (reserve / 4, false, true),
            (reserve / 4 - 1, true, false),
            (0, false, false),
            (reserve, false, false),
            (2 * reserve, false, true),
        ] {
            assert_eq!(ballast.balance(free, reserve).unwrap(), gave, "{free}");
            assert_eq!(held().ok(), is_held.then_some(reserve / 4), "{free}");
        }
    }
}
