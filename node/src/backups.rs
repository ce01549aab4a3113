//! What every node does for backups: it heeds what restores have closed, and knows the newest restore
//! point. It answers the [`requests`] of backups, and holds its writes at their [`barriers`]. One node writes the [`continuous`] backup to
//! its [`storage`].
//!
//! Range 1 keeps these records (`pd/src/state/backups.rs`):
//!
//! ```text
//! status/continuous   ContinuousBackup: who runs the continuous backup, and how far it is
//! status/single       StoredPoints: the last `rangekv backup create`
//! status/requested    UInt64Value: counts the requests for a restore point
//! flush-points        FlushPoints: see `flush_points.rs`
//! table/ID            TableBackup: a backup of one table
//! transfer/ID         TableTransfer: an import or export of a table
//! consistency         no part of backups: see `consistency/record.rs`
//! ```

pub mod barriers;
pub mod continuous;
pub mod flush_points;
mod lag;
pub mod requests;
pub mod storage;

use super::client::Client;
use super::metadata::MetadataCache;
use crate::Node;
use crate::bugs::is_planted;
use bytes::Bytes;
use prost::Message;
use rangekv_backup::closed_scopes::ClosedScopes;
use rangekv_proto::backup::{ContinuousBackup, StoredPoints, TableBackup, TableTransfer};
use rangekv_proto::internal::PlacementReply;
use rangekv_proto::internal::placement_command::{Kind, ReadBackupRecords, WriteBackupRecord};
use rangekv_router::retry::RouterError;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::watch;

const STATUS: &str = "status/";
/// The names of the records in range 1.
const CONTINUOUS: &str = "status/continuous";
const SINGLE: &str = "status/single";
const REQUESTED: &str = "status/requested";
const TABLES: &str = "table/";
const TRANSFERS: &str = "transfer/";

/// A restore point is at most so far ahead of this node's time, ms.
const AHEAD_MAX_MS: u64 = 60_000;

/// The longest name of a target.
const TARGET_BYTES_MAX: usize = 4_096;

/// Every node reads the status this often.
const READ_EVERY: Duration = Duration::from_secs(1);

/// Range 1 has this long to answer.
const CALL_TIME_MAX: Duration = Duration::from_secs(3);

/// A requested restore point is waited for so long, and looked for this often.
const POINT_TIME_MAX: Duration = Duration::from_secs(20);
const POINT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A node's state for backups: the scopes that restores have closed, the backups' status, and the barriers.
pub struct BackupState {
    pub closed: Arc<ClosedScopes>,
    /// The targets of `--dynamo-bucket`, by name.
    pub buckets: BTreeMap<String, String>,
    /// As last read.
    status: watch::Sender<BackupStatus>,
    pub barriers: barriers::BackupBarriers,
    /// This node has the lease of the continuous backup.
    pub(crate) has_lease: AtomicBool,
    flush_rates: flush_points::FlushRates,
}

/// The records `status/…`.
#[derive(Clone, Debug, Default)]
pub struct BackupStatus {
    /// `None` = no node has had `--backup-to` since the last `rangekv backup reset`.
    pub continuous: Option<ContinuousBackup>,
    pub single: Option<StoredPoints>,
    pub requested: u64,
}

impl BackupStatus {
    /// The archive of the continuous backup, or else that of the last single one; `None` = it has no point yet. So single backups
    /// don't hide a continuous one that has failed.
    pub fn newest(&self) -> Option<&StoredPoints> {
        let continuous = self.continuous.as_ref();
        let points = continuous.map_or(&self.single, |it| &it.points);
        points.as_ref().filter(|it| it.newest_ms != 0)
    }

    /// The time since the newest stored point, or else since continuous backups began; `None` = there are no backups.
    pub fn age_ms(&self, now_ms: u64) -> Option<u64> {
        let newest_ms = self.newest().map(|it| it.newest_ms);
        let since_ms = newest_ms.or(self.continuous.as_ref().map(|it| it.since_ms))?;
        // A point from wrong clocks must not pass for a new one.
        Some(now_ms.abs_diff(since_ms))
    }
}

impl BackupState {
    /// Has `closed` follow the metadata.
    pub fn new(
        buckets: BTreeMap<String, String>,
        closed: Arc<ClosedScopes>,
        metadata: &MetadataCache,
    ) -> BackupState {
        let follower = closed.clone();
        metadata.watch(Box::new(move |set, is_confirmed| {
            if is_confirmed || !is_planted("restore_opens_early") {
                follower.follow(&set.records);
            }
        }));
        BackupState {
            closed,
            buckets,
            status: Default::default(),
            barriers: Default::default(),
            has_lease: Default::default(),
            flush_rates: Default::default(),
        }
    }

    /// The status, as it was a second ago at most while range 1 has a leader.
    pub fn status(&self) -> BackupStatus {
        self.status.borrow().clone()
    }
}

/// Keeps the node's status up to date until the process ends.
pub async fn run(node: Arc<Node>) {
    loop {
        if let Err(error) = read_status(&node).await {
            tracing::debug!(%error, "range 1 does not tell the status of backups");
        }
        barriers::expire_pins(&node);
        node.world.sleep(READ_EVERY).await;
    }
}

fn decode<M: Message + Default>(record: Bytes) -> Result<M, RouterError> {
    M::decode(record)
        .map_err(|error| RouterError::Invalid(format!("a record about backups: {error}")))
}

fn records(reply: PlacementReply) -> Result<BTreeMap<String, Bytes>, RouterError> {
    if !reply.error.is_empty() {
        return Err(RouterError::Invalid(reply.error));
    }
    Ok(reply.backup_records)
}

pub(crate) async fn read(
    node: &Node,
    prefix: &str,
) -> Result<BTreeMap<String, Bytes>, RouterError> {
    let prefix = prefix.to_owned();
    let read = Kind::ReadBackupRecords(ReadBackupRecords { prefix });
    records(node.client.read_placement(read, CALL_TIME_MAX).await?)
}

/// Replaces the record `old` by `new`; `None` stands for no record. Returns whether the record is `new` afterwards.
pub(crate) async fn replace<M: Message>(
    client: &Client,
    name: &str,
    old: Option<&M>,
    new: Option<&M>,
) -> Result<bool, RouterError> {
    let encode = |record: Option<&M>| Bytes::from(record.map_or_default(M::encode_to_vec));
    let (expected, value) = (encode(old), encode(new));
    let write = Kind::WriteBackupRecord(WriteBackupRecord {
        name: name.to_owned(),
        expected,
        value: value.clone(),
    });
    let mut stored = records(client.placement(write, CALL_TIME_MAX).await?)?;
    Ok(stored.remove(name).unwrap_or_default() == value)
}

/// The status as it is now.
pub async fn read_status(node: &Node) -> Result<BackupStatus, RouterError> {
    let mut records = read(node, STATUS).await?;
    let status = BackupStatus {
        continuous: records.remove(CONTINUOUS).map(decode).transpose()?,
        single: records.remove(SINGLE).map(decode).transpose()?,
        requested: records.remove(REQUESTED).map_or(Ok(0), decode)?,
    };
    node.backups.status.send_replace(status.clone());
    Ok(status)
}

/// Changes or removes the record of the continuous backup, if there is one. Returns it as it is afterwards.
pub(crate) async fn change_continuous(
    node: &Node,
    change: impl Fn(ContinuousBackup) -> Option<ContinuousBackup>,
) -> Result<Option<ContinuousBackup>, RouterError> {
    loop {
        let old = read_status(node).await?.continuous;
        let new = old.clone().and_then(&change);
        if new == old || replace(&node.client, CONTINUOUS, old.as_ref(), new.as_ref()).await? {
            return Ok(new);
        }
    }
}

/// Notes the restore point of a single backup, unless a later one is noted.
async fn note_single(node: &Node, points: &StoredPoints) -> Result<(), RouterError> {
    if points.newest_ms > node.time_ms() + AHEAD_MAX_MS || points.target.len() > TARGET_BYTES_MAX {
        let why = format!(
            "a backup at {} ms to {:.100} is not possible",
            points.newest_ms, points.target
        );
        return Err(RouterError::Invalid(why));
    }
    loop {
        let old = read_status(node).await?.single;
        let later = points.newest_ms..=points.newest_ms.max(node.time_ms() + AHEAD_MAX_MS);
        if old.iter().any(|old| later.contains(&old.newest_ms)) {
            return Ok(());
        }
        replace(&node.client, SINGLE, old.as_ref(), Some(points)).await?;
    }
}

/// Has the continuous backup store a restore point that is taken after this call began. Returns its time, ms since the Unix
/// epoch, once it is stored. `None` = no node has `--backup-to`.
pub async fn restore_point(node: &Node) -> Result<Option<u64>, RouterError> {
    let (began, before) = (node.world.uptime(), read_status(node).await?);
    if before.continuous.is_none() {
        return Ok(None);
    }
    // If somebody else raises the number first, that was after this call began, too.
    let old = Some(&before.requested).filter(|it| **it != 0);
    let number = before.requested + 1;
    replace(&node.client, REQUESTED, old, Some(&number)).await?;
    loop {
        node.world.sleep(POINT_POLL_INTERVAL).await;
        match read_status(node).await?.continuous {
            None => return Ok(None),
            Some(it) if it.served >= number => return Ok(it.points.map(|points| points.newest_ms)),
            Some(it) if node.world.since(began) > POINT_TIME_MAX => {
                let why = Some(it.failure).filter(|why| !why.is_empty());
                let why = why.unwrap_or_else(|| "the backup is still reading the cluster".into());
                return Err(RouterError::Unavailable(format!(
                    "no restore point within {POINT_TIME_MAX:?}: {why}"
                )));
            }
            Some(_) => {}
        }
    }
}

/// The backups of all tables, oldest first.
pub async fn table_backups(node: &Node) -> Result<Vec<TableBackup>, RouterError> {
    let records = read(node, TABLES).await?;
    records.into_values().map(decode).collect()
}

/// As [`replace`], for the backup of a table.
pub async fn replace_table_backup(
    client: &Client,
    old: Option<&TableBackup>,
    new: Option<&TableBackup>,
) -> Result<bool, RouterError> {
    let id = old.or(new).map_or("", |backup| &backup.id);
    replace(client, &format!("{TABLES}{id}"), old, new).await
}

/// The imports and exports of all tables, oldest first.
pub async fn transfers(node: &Node) -> Result<Vec<TableTransfer>, RouterError> {
    let records = read(node, TRANSFERS).await?;
    records.into_values().map(decode).collect()
}

/// As [`replace`], for an import or export.
pub async fn replace_transfer(
    client: &Client,
    old: Option<&TableTransfer>,
    new: Option<&TableTransfer>,
) -> Result<bool, RouterError> {
    let id = old.or(new).map_or("", |transfer| &transfer.id);
    replace(client, &format!("{TRANSFERS}{id}"), old, new).await
}
