//! Backups of a running cluster, and restores to any second. `docs/design/backup.md` has the design and its invariants.
//!
//! As in FoundationDB's backup, pages of the keyspace are read at no particular moment, and log entries are replayed over
//! them. The difference: there are no versions. The moment is a *consistent point*, for which the stores hold their writes for a round trip.
//!
//! In reading order:
//! - [`environment`] has the traits through which this crate reaches clocks, stores and objects. It has no I/O of its own.
//! - [`log_shipper`] reads a cluster into an [`archive`]. [`page`] is a store's part in that. [`deletions`] lists flushes and the like.
//! - [`checksums`] compares an archive with the cluster.
//! - [`replay`] reads an archive back. [`restore`] loads that into a cluster, and [`verify`] checks it.
//! - [`closed_scopes`] and [`load`] are a store's part in a restore.
//! - [`spans`], [`writes`] and [`error`] serve all of them.

pub mod environment;

pub mod archive;
pub mod checksums;
pub mod deletions;
pub mod log_shipper;
pub mod page;

pub mod replay;
pub mod restore;
pub mod verify;

pub mod closed_scopes;
pub mod load;

pub mod error;
pub mod spans;
pub mod writes;

pub use error::{Error, Result, time_text};
use rangekv_proto::backup as pb;
