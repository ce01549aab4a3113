//! Imports from Redis and Valkey: from an RDB file, or from running servers.
//!
//! [`import`] is the course of an import, and [`inspect`] that of `--check` and `--compare`. A [`source`] gives *entries*: a file and the [`link`] of a replica by the reader of snapshots, a server that refuses `PSYNC` by [`scan`].
//! [`copy`] decides what becomes of them, and the [`replica`] makes records. [`replication`] and [`rescan`] keep the copy up to date until the
//! cut-over, for which they [`pause`] the source. [`summaries`] and [`changed_keys`] serve the comparison. [`address`], [`tls`], [`resp`], [`connection`] and
//! [`topology`] reach the servers.

mod import;
mod inspect;

pub mod address;
mod connection;
mod resp;
mod tls;
mod topology;

mod link;
mod scan;
mod source;

mod changed_keys;
mod copy;
mod replica;
mod summaries;

mod pause;
mod replication;
mod rescan;

pub use connection::SourceServer;
pub use tls::TlsFiles;

use crate::{ComparisonResult, ScratchSpace};
use rangekv_backup::replay::KeyMapping;
use rangekv_model_redis::layout::keys::DatabaseLayout;
use std::path::PathBuf;
use std::time::Duration;

/// An RDB file or a running server to import from.
pub enum RedisSource {
    /// An RDB file.
    File(PathBuf),
    /// Running servers.
    Server(SourceServer),
}

impl std::fmt::Display for RedisSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            RedisSource::File(path) => path.display().fmt(f),
            RedisSource::Server(server) => server.address.fmt(f),
        }
    }
}

/// What is imported, and how.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Only one database: its numbers in the source and in the destination.
    pub database: Option<(u8, u8)>,
    /// Apply the source's changes until the cut-over.
    pub follows: bool,
    /// Use `SCAN` and `DUMP` even if `PSYNC` is served.
    pub scans: bool,
    /// Leave out what RangeKV can't hold.
    pub skips: bool,
    /// Compare the destination with the source before it opens.
    pub compares: bool,
}

impl Options {
    /// The databases of the source that have a place if those of the destination end with `last`. A single one may have any number.
    fn layout(&self, last: u8) -> DatabaseLayout {
        let last = self.database.map_or(last, |_| u8::MAX);
        DatabaseLayout::up_to(last)
    }

    fn mapping(&self) -> KeyMapping {
        match self.database {
            Some((from, to)) => KeyMapping::Database { from, to },
            None => KeyMapping::Redis,
        }
    }
}

/// Counts of the keys, libraries and commands read from a source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RedisImportCounts {
    /// Keys of its snapshot.
    pub keys: u64,
    /// Libraries of functions.
    pub libraries: u64,
    /// Commands of its stream that have changed data.
    pub commands: u64,
    /// Keys, libraries and commands that RangeKV can't hold or run.
    pub skipped: u64,
    /// Keys and libraries outside the one database that was wanted.
    pub excluded: u64,
}

/// The result of a finished import.
#[derive(Clone, Debug, Default)]
pub struct RedisImportSummary {
    /// What was copied.
    pub tally: RedisImportCounts,
    /// `None` = nothing was compared.
    pub compared: Option<ComparisonResult>,
    /// From the pause of the source until the destination was open; `None` = it was not paused.
    pub writes_stopped: Option<Duration>,
}

/// One run of a command.
pub struct RedisImporter<'a> {
    /// Where the data is.
    pub source: &'a RedisSource,
    /// What is wanted.
    pub options: &'a Options,
    /// An import that follows its source needs as much space there as the data takes.
    pub scratch: ScratchSpace<'a>,
}
