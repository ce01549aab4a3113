//! What the continuous backup and the external jobs get from their process. `runtime/src/backup_io/storage.rs` has the real one.

use crate::jobs::external::ProgressCell;
use crate::world::World;
use futures::future::LocalBoxFuture;
use rangekv_backup::Error;
use rangekv_backup::archive::Archive;
use rangekv_backup::environment::{self, DestinationCluster};
use rangekv_backup::restore::{BulkLoader, RestoreTarget};
use rangekv_proto::backup::{Standby, TableTransfer};
use rangekv_proto::internal::TableRecord;
use rangekv_router_dynamo::transfers::ImportInput;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The record of an import or export with its counts, or what is wrong with its files.
pub type TableTransferResult = Result<TableTransfer, String>;

/// Archives, buckets and their file formats. Callers have a [thread of their own](World::spawn_thread).
pub trait ExternalStorage: Send + Sync {
    /// New connections to all stores, apart from those that serve clients.
    fn connect(&self) -> Rc<dyn DestinationCluster>;

    /// The archive of the table's backup with this id; empty = that of the cluster. Fails without `--backup-to`.
    fn archive(&self, id: &str) -> Result<Archive, Error>;

    /// The archive that a standby follows, with this node's own credentials.
    fn followed(&self, standby: &Standby) -> Result<Archive, Error>;

    /// Removes what a crash has left of half-written objects of a table's backup. Its archive does not list them.
    fn remove_partial_objects(&self, id: &str) -> std::io::Result<()>;

    /// Replaces the records of a table by the items of `input`, and adds their counts to `job`. It writes the loader's record every
    /// second. It is [refused](Error::Refused) when the table is deleted, or another process has taken over.
    fn import<'a>(
        &'a self,
        site: RestoreTarget<'a>,
        into: (&'a TableRecord, &'a mut BulkLoader<'_>),
        input: &'a ImportInput,
        job: TableTransfer,
    ) -> LocalBoxFuture<'a, Result<TableTransferResult, Error>>;

    /// Writes the files of an export from the archive to `target`, until that is done or no longer wanted.
    fn export<'a>(
        &'a self,
        job: TableTransfer,
        target: &'a str,
        progress: &'a ProgressCell,
        is_wanted: &'a dyn Fn() -> bool,
    ) -> LocalBoxFuture<'a, TableTransferResult>;
}

/// A node's world, as the crate `backup` takes it.
pub(crate) struct BackupEnvAdapter(pub Arc<dyn World>);

impl environment::BackupEnvironment for BackupEnvAdapter {
    fn now_us(&self) -> u64 {
        self.0.now().mono_ns / 1_000
    }

    fn sleep(&self, us: u64) -> LocalBoxFuture<'static, ()> {
        self.0.sleep(Duration::from_micros(us))
    }

    fn random(&self) -> u128 {
        u128::from(self.0.random()) << 64 | u128::from(self.0.random())
    }
}
