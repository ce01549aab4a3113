//! Moves data in from Redis and DynamoDB, and out again. `docs/design/import.md` has the design and its invariants.
//!
//! An importer computes the records that the cluster is to have, and writes them as a restore does: blindly, into a closed scope, under
//! a fencing token. So it can repeat any write, whatever has failed.
//!
//! In reading order:
//! - [`imports`](rangekv_backup::restore::imports) closes the scope of an import, and opens it. [`destination`] is how the import's thread reaches it meanwhile.
//! - [`redis`] and [`dynamo`] read the sources. [`spool`] keeps their changes until they are applied, and [`compare`] finds what
//!   differs afterwards.
//! - [`cutover`] ends an import from another process.
//! - [`export`] writes RDB files and the files of tables.
//!
//! The functions here block. Unlike the crate around it, this one has threads, sockets and files.
#![allow(clippy::disallowed_methods)]

mod destination;

mod compare;
pub mod dynamo;
pub mod redis;
mod spool;

pub mod cutover;
pub mod export;

pub use compare::ComparisonResult;

use rangekv_backup::Error as BackupError;
use rangekv_backup::restore::RestoreTarget;
use rangekv_model_redis::rdb::file::RdbFileError;
use rangekv_store::engine::StateEngine;
use serde_json::Value as Json;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::runtime::Handle;

/// Why an import or export has failed. Each text names the thing at fault.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// What was asked can't be done.
    #[error("{0}")]
    Refused(String),
    /// The source or the cluster does not answer. Another try may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// Some changes of the source can't be had any more. The import can begin anew.
    #[error("{0}")]
    Gap(String),
}

/// The result of this crate's functions.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// The same kind of error with another text.
    pub(crate) fn reworded(self, text: impl FnOnce(String) -> String) -> Error {
        match self {
            Error::Refused(why) => Error::Refused(text(why)),
            Error::Unavailable(why) => Error::Unavailable(text(why)),
            Error::Gap(why) => Error::Gap(text(why)),
        }
    }
}

impl From<BackupError> for Error {
    fn from(error: BackupError) -> Error {
        if error.is_passing() {
            Error::Unavailable(error.to_string())
        } else {
            Error::Refused(error.to_string())
        }
    }
}

impl From<std::io::Error> for Error {
    /// Our own errors pass through `Read` like this.
    fn from(error: std::io::Error) -> Error {
        let refused = |other: std::io::Error| Error::Refused(other.to_string());
        error.downcast().unwrap_or_else(refused)
    }
}

impl From<RdbFileError> for Error {
    fn from(fault: RdbFileError) -> Error {
        match fault {
            RdbFileError::Io(error) => error.into(),
            RdbFileError::Data(why) => Error::Refused(why),
        }
    }
}

/// What progress is counted in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgressUnit {
    /// Bytes.
    Bytes,
    /// Keys or items.
    Keys,
}

/// A receiver of the progress and events of an import or export.
pub trait TransferObserver: Sync {
    /// So much of the step `doing` is done, of about `total`; 0 = the total is not known.
    fn progress(&self, doing: &'static str, unit: ProgressUnit, done: u64, total: u64);

    /// Something has happened: a sentence, and the same for programs.
    fn event(&self, text: &str, json: Json);

    /// Something is wrong, and the work goes on.
    fn warn(&self, warning: &str) {
        let json = serde_json::json!({ "warning": warning });
        self.event(&format!("warning: {warning}"), json);
    }
}

/// Tells threads to end. A [child](Self::child) is set with its parent, or by itself.
#[derive(Clone, Debug)]
pub struct StopFlag(Vec<Arc<AtomicBool>>);

impl Default for StopFlag {
    fn default() -> Self {
        StopFlag(vec![Arc::default()])
    }
}

impl StopFlag {
    /// Tells all who share it.
    pub fn set(&self) {
        self.0[0].store(true, Ordering::Relaxed);
    }

    /// Ends when it is set, with the error that says so.
    pub async fn wait(&self) -> Error {
        loop {
            match self.check() {
                Ok(()) => tokio::time::sleep(std::time::Duration::from_millis(100)).await,
                Err(error) => return error,
            }
        }
    }

    fn child(&self) -> StopFlag {
        StopFlag([Arc::default()].into_iter().chain(self.0.clone()).collect())
    }

    /// Fails if it is set.
    fn check(&self) -> Result<()> {
        if self.0.iter().any(|flag| flag.load(Ordering::Relaxed)) {
            return Err(Error::Refused("it was interrupted".into()));
        }
        Ok(())
    }
}

/// The context that all threads of an import or export share.
#[derive(Clone)]
pub struct TransferContext<'a> {
    /// Drives connections and timers, on threads of its own.
    pub runtime: Handle,
    /// Gets progress and warnings.
    pub observer: &'a dyn TransferObserver,
    /// Interrupts the work.
    pub stop: StopFlag,
}

impl TransferContext<'_> {
    /// The same process for a part of the work, which can be stopped alone.
    fn child(&self) -> Self {
        let stop = self.stop.child();
        Self {
            stop,
            ..self.clone()
        }
    }

    /// See [`TransferObserver::progress`].
    pub fn progress(&self, doing: &'static str, unit: ProgressUnit, done: u64, total: u64) {
        self.observer.progress(doing, unit, done, total);
    }

    fn warn(&self, warning: &str) {
        self.observer.warn(warning);
    }

    /// Waits for a call to the cluster or to an archive.
    fn wait<T>(&self, call: impl Future<Output = Result<T, BackupError>>) -> Result<T> {
        Ok(self.runtime.block_on(call)?)
    }
}

/// The cluster that is imported into.
#[derive(Clone, Copy)]
pub struct ImportCluster<'a> {
    /// Its stores.
    pub site: RestoreTarget<'a>,
    /// Who talks to them.
    pub process: &'a TransferContext<'a>,
}

impl ImportCluster<'_> {
    /// Waits for a call to the cluster.
    pub fn wait<T>(self, call: impl Future<Output = Result<T, BackupError>>) -> Result<T> {
        self.process.wait(call)
    }
}

/// Space on this machine's disk, which nobody needs after the work.
#[derive(Clone, Copy)]
pub struct ScratchSpace<'a> {
    /// For files without names.
    pub directory: &'a Path,
    /// It is empty at first.
    pub engine: &'a dyn StateEngine,
}

/// This machine's time, ms since the Unix epoch.
fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |time| time.as_millis() as u64)
}

/// Waits for a thread, and passes its panic on.
fn join<T>(thread: std::thread::ScopedJoinHandle<'_, T>) -> T {
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
