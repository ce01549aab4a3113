//! Reads the files of a stopped store, and says whether it may start.
//!
//! Invariant start-destroys-nothing: opening RocksDB deletes the files that its MANIFEST does not name, and opening the log erases a
//! torn tail. So both are first read without any write, and opened only if they are whole.
#![cfg(feature = "rocks")]

use crate::engine::mem::MemEngine;
use crate::engine::rocks::{self, OpenError};
use crate::log::RecoveredLog;
use crate::log::disk::FileDisk;
use crate::log::segmented::{self, LogError};
use crate::worker::{StartError, check_start};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Why a store must not start over its files.
#[derive(Debug, thiserror::Error)]
pub enum InspectionError {
    /// RocksDB can't be read.
    #[error(transparent)]
    State(#[from] OpenError),
    /// The log in this directory can't be read.
    #[error("{0}: {1}")]
    Log(PathBuf, LogError),
    /// The state in the first directory does not fit the log in the second.
    #[error("{0} and {1}: {2}")]
    Mismatch(PathBuf, PathBuf, StartError),
}

impl InspectionError {
    /// Whether data is lost. Otherwise the fault may pass, like a wrong permission or a program that is too old.
    pub fn is_damage(&self) -> bool {
        match self {
            InspectionError::State(error) => matches!(error, OpenError::Damaged { .. }),
            InspectionError::Log(_, LogError::Io(error)) => {
                error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
            }
            InspectionError::Log(_, error) => !matches!(error, LogError::Format { .. }),
            InspectionError::Mismatch(..) => true,
        }
    }
}

/// Checks the state engine in the directory `state` and the raft log in `log`. Both may be new. Changes no file, and reads
/// all of the log. Of the state it reads only the store's local records, which it returns.
pub fn inspect(state: &Path, log: &Path) -> Result<MemEngine, InspectionError> {
    let records = rocks::read_local_records(state)?;
    let recovered = match FileDisk::open_read_only(log) {
        Ok(mut disk) => segmented::read(&mut disk),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(RecoveredLog::default()),
        Err(error) => Err(error.into()),
    };
    let recovered = recovered.map_err(|error| InspectionError::Log(log.into(), error))?;
    check_start(&records, &recovered)
        .map_err(|error| InspectionError::Mismatch(state.into(), log.into(), error))?;
    Ok(records)
}
