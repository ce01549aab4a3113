//! Ends the process if its data directory is deleted, moved, unmounted or replaced.
//!
//! Invariant files-stay-in-place: a store runs only while the paths that its next start would open lead to the files that it writes.
//!
//! A thread looks ten times a second, so a write pays nothing. What the store acknowledges until then is as safe as if its disk had
//! failed a moment later. The process ends without a flush, which could write into the directory that has taken the place of its own.
//!
//! Only a loss that two looks in a row have found counts, because the log and RocksDB remove their old files during a look.
//! RocksDB's tables may be thousands, so they are checked less often. Its blob files are not watched, and neither are files that a start can do without.

use rangekv_node::identity::membership::Membership;
use rangekv_store::engine::rocks::{OpenError, RocksEngine};
use rangekv_store::log::disk::{LostFile, PinnedFiles};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Weak;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The tables are checked once in so many looks.
const LOOKS_PER_TABLE_CHECK: u64 = 50;

struct DataDirWatcher {
    pins: PinnedFiles,
    /// RocksDB's directory.
    db: PathBuf,
    /// The manifest that is pinned. RocksDB begins a new one now and then.
    manifest: Option<PathBuf>,
    /// The finding of the last look.
    suspected: Option<LostFile>,
    engine: Weak<RocksEngine>,
    looks: u64,
}

/// Starts the thread, which runs until the process ends. The log and the state engine are open, and the log's segments are in `pins`.
pub fn start(
    pins: PinnedFiles,
    engine: Weak<RocksEngine>,
    membership: &Membership,
) -> io::Result<()> {
    let (log, state) = membership.with_data(|data| (data.log(), data.state()));
    let (root, db) = (membership.path(), state.join("db"));
    for directory in [root, &log, &state, &db] {
        pins.pin(directory.into(), File::open(directory)?.into())?;
    }
    pins.pin_name(root.join("IDENTITY"));
    pins.pin_name(db.join("CURRENT"));
    let mut watch = DataDirWatcher {
        pins,
        db,
        manifest: None,
        suspected: None,
        engine,
        looks: 0,
    };
    let mut has_failed = false;
    crate::spawn_thread("watchdog-files", move || {
        loop {
            match watch.look() {
                Ok(()) => has_failed = false,
                Err(_) if has_failed => {}
                Err(error) => {
                    has_failed = true;
                    tracing::warn!(%error, "can't check that the data directory is in its place");
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    })
}

impl DataDirWatcher {
    fn look(&mut self) -> io::Result<()> {
        let suspected = self.suspected.take();
        let followed = self.follow_manifest();
        self.suspected = self.pins.find_lost()?;
        match suspected {
            Some(lost) if self.suspected.as_ref() == Some(&lost) => {
                rangekv_store::fatal("checking the data directory", &lost)
            }
            // The loss of a directory explains that of its tables.
            _ if self.suspected.is_some() => followed,
            _ => followed.and(self.check_tables()),
        }
    }

    fn check_tables(&mut self) -> io::Result<()> {
        self.looks += 1;
        let is_due = self.looks.is_multiple_of(LOOKS_PER_TABLE_CHECK);
        let Some(engine) = is_due.then(|| self.engine.upgrade()).flatten() else {
            return Ok(());
        };
        let find_lost = || match engine.check_tables() {
            Err(OpenError::Damaged { message, .. }) => Ok(Some(message)),
            checked => checked.map(|()| None).map_err(io::Error::other),
        };
        match find_lost()? {
            Some(lost) if find_lost()?.as_ref() == Some(&lost) => {
                let why = format!(
                    "{lost}. That has happened while this store was running. Put the file back if you can, and start the store again. \
                     Without the file it has itself replaced, or says why not"
                );
                rangekv_store::fatal("checking the data directory", &why)
            }
            _ => Ok(()),
        }
    }

    /// Pins the manifest that the file `CURRENT` names. If that can't be read, none is pinned: the last one may be out of date.
    fn follow_manifest(&mut self) -> io::Result<()> {
        let named = fs::read_to_string(self.db.join("CURRENT"));
        let named = named.map(|name| self.db.join(name.trim_end()));
        if named.as_ref().ok() == self.manifest.as_ref() {
            return named.map(drop);
        }
        if let Some(old) = self.manifest.take() {
            self.pins.unpin(&old);
        }
        let manifest = named?;
        self.pins.pin_name(manifest.clone());
        let pinned = self.manifest.insert(manifest);
        self.pins.pin(pinned.clone(), File::open(pinned)?.into())
    }
}
