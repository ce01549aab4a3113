//! The [`ExternalStorage`] of a real node: directories and S3, the threads of an import, and the process of an export.

use super::remote::RemoteCluster;
use super::target::{self, ArchiveLocation};
use crate::export_process;
use crate::options::BackupOptions;
use crate::running_node::RunningNode;
use crate::secure::login::ClientCredentials;
use base64::prelude::{BASE64_STANDARD, Engine};
use futures::future::LocalBoxFuture;
use prost::Message;
use rangekv_backup::archive::{Archive, EncryptionKeys};
use rangekv_backup::environment::DestinationCluster;
use rangekv_backup::log_shipper::Settings;
use rangekv_backup::restore::{BulkLoader, RestoreTarget};
use rangekv_backup::{Error, time_text};
use rangekv_node::Task;
use rangekv_node::backups::continuous::ContinuousBackupTask;
use rangekv_node::backups::storage::{ExternalStorage, TableTransferResult};
use rangekv_node::jobs::external::ProgressCell;
use rangekv_proto::backup::{Standby, TableTransfer};
use rangekv_proto::internal::TableRecord;
use rangekv_router_dynamo::transfers::ImportInput;
use rangekv_transfer::dynamo::files;
use rangekv_transfer::{ImportCluster, ProgressUnit, StopFlag, TransferContext, TransferObserver};
use serde_json::Value as Json;
use std::cell::OnceCell;
use std::path::Path;
use std::process::Command;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// A store that answers is looked for so long.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(1);

/// The archive that `--backup-to` names.
pub struct BackupTarget {
    location: ArchiveLocation,
    keys: EncryptionKeys,
    /// As they were typed.
    options: BackupOptions,
}

impl BackupTarget {
    /// Reads the keys. It does not touch the target: a node starts while that is down.
    pub fn new(options: &BackupOptions) -> anyhow::Result<BackupTarget> {
        Ok(BackupTarget {
            location: options.target.parse().map_err(anyhow::Error::msg)?,
            keys: target::keys(options.key_file.as_deref()).map_err(anyhow::Error::msg)?,
            options: options.clone(),
        })
    }
}

struct RealExternalStorage {
    node: Arc<RunningNode>,
    target: Option<BackupTarget>,
}

/// As [`Node::backup_task`](rangekv_node::Node::backup_task).
pub fn backup_task(node: Arc<RunningNode>, target: Option<BackupTarget>) -> Task {
    let name = format!("store {}", node.identity.name);
    let storage = Arc::new(RealExternalStorage { node, target });
    let backup = storage.target.as_ref().map(|it| {
        let keep_ms = u64::try_from(it.options.keep.as_millis()).unwrap_or(u64::MAX);
        ContinuousBackupTask {
            storage: storage.clone(),
            target: it.location.to_string(),
            settings: Settings::continuous(name, keep_ms),
        }
    });
    storage.node.backup_task(storage.clone(), backup)
}

const NO_TARGET: &str = "the node lacks --backup-to";

impl ExternalStorage for RealExternalStorage {
    fn connect(&self) -> Rc<dyn DestinationCluster> {
        let endpoints = vec![self.node.membership.addresses.grpc.clone()];
        let login = ClientCredentials {
            dialer: self.node.process.dialer.clone(),
            authorization: None,
        };
        Rc::new(RemoteCluster::new(login, endpoints, CONNECT_TIME_MAX))
    }

    fn archive(&self, id: &str) -> Result<Archive, Error> {
        let Some(BackupTarget { location, keys, .. }) = &self.target else {
            return Err(Error::Refused(NO_TARGET.into()));
        };
        let opened = match id {
            "" => location.open(),
            id => location.of_table_backup(id).open(),
        };
        let target = Rc::new(opened.map_err(Error::Target)?);
        Ok(Archive::new(target, keys.clone()))
    }

    fn followed(&self, standby: &Standby) -> Result<Archive, Error> {
        let file = (!standby.key_file.is_empty()).then(|| Path::new(&standby.key_file));
        let keys = target::keys(file).map_err(Error::Refused)?;
        let target = standby
            .target
            .parse()
            .and_then(|it: ArchiveLocation| it.open());
        Ok(Archive::new(Rc::new(target.map_err(Error::Target)?), keys))
    }

    fn remove_partial_objects(&self, id: &str) -> std::io::Result<()> {
        let target = self.target.as_ref();
        match target.map(|it| it.location.of_table_backup(id)) {
            Some(ArchiveLocation::Directory(path)) if path.try_exists()? => {
                std::fs::remove_dir_all(path)
            }
            _ => Ok(()),
        }
    }

    fn import<'a>(
        &'a self,
        site: RestoreTarget<'a>,
        into: (&'a TableRecord, &'a mut BulkLoader<'_>),
        input: &'a ImportInput,
        job: TableTransfer,
    ) -> LocalBoxFuture<'a, Result<TableTransferResult, Error>> {
        blocking(move || {
            let location = self.node.backups.buckets[&input.bucket].parse();
            let bucket = location.and_then(|it: ArchiveLocation| it.bucket(false));
            let bucket = bucket.map_err(Error::Target)?;
            let process = &TransferContext {
                runtime: tokio::runtime::Handle::current(),
                observer: &ImportLogger,
                stop: StopFlag::default(),
            };
            match files::load(ImportCluster { site, process }, into, (&bucket, input), job) {
                Ok(loaded) => Ok(loaded.map_err(|error| error.to_string())),
                Err(rangekv_transfer::Error::Refused(why)) => Err(Error::Refused(why)),
                Err(error) => Err(Error::Cluster(error.to_string())),
            }
        })
    }

    fn export<'a>(
        &'a self,
        mut job: TableTransfer,
        target: &'a str,
        progress: &'a ProgressCell,
        is_wanted: &'a dyn Fn() -> bool,
    ) -> LocalBoxFuture<'a, TableTransferResult> {
        blocking(move || {
            let backup = self.target.as_ref().ok_or(NO_TARGET)?;
            let scratch = OnceCell::new();
            let flags = |command: &mut Command, file: &Path| {
                scratch.get_or_init(|| file.to_owned());
                command.args([&format!("--table={}", job.table_name), "--to", target]);
                command.args(["--from", &backup.options.target]);
                command.args(["--at", &time_text(job.export_ms)]);
                command.args(["--job", &BASE64_STANDARD.encode(job.encode_to_vec())]);
                if let Some(file) = &backup.options.key_file {
                    command.arg("--backup-key").arg(file);
                }
            };
            let mut watch = || {
                let now = scratch
                    .get()
                    .and_then(|file| export_process::progress(file));
                *progress.lock() = now;
                is_wanted()
            };

            let (result, _) = self.node.exports.run(&self.node, flags, &mut watch)?;
            let number = |name: &str| result[name].as_u64().unwrap_or_default();
            (job.items, job.bytes) = (number("items"), number("bytes"));
            Ok(job)
        })
    }
}

/// Runs `work` on the job's own thread, where it may wait for futures.
fn blocking<'a, T>(work: impl FnOnce() -> T + 'a) -> LocalBoxFuture<'a, T> {
    Box::pin(async { tokio::task::block_in_place(work) })
}

/// An import notes its progress in the record that closes its table.
struct ImportLogger;

impl TransferObserver for ImportLogger {
    fn progress(&self, _: &'static str, _: ProgressUnit, _: u64, _: u64) {}

    fn event(&self, text: &str, _: Json) {
        tracing::warn!("{}", text.trim_start_matches("warning: "));
    }
}
