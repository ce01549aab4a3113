//! What the frontend needs from its node: the client of the cluster, the catalog, and memory.

use super::error::{DynamoError, Result};
use bytes::Bytes;
use rangekv_model_dynamo::command::{DynamoCommand, DynamoReply, ScanPageRequest, ScanPageResult};
use rangekv_model_dynamo::keys;
use rangekv_proto::backup::{StoredPoints, TableBackup, TableTransfer};
use rangekv_proto::internal::TableRecord;
use rangekv_proto::internal::placement_command::Kind;
use rangekv_proto::{ClusterVersion, EvaluatorId};
use rangekv_router::client::{ClusterClient, RangeIterator};
use rangekv_router::dispatch::RangeCommand;
use rangekv_router::retry::RouterError;
use rangekv_router::txn::TxnFailure;
use rangekv_router::txn::expiring_set::ExpiringSet;
use rangekv_router::txn::work::TxnWork;
use std::ops::Range;
use std::sync::Arc;

pub use rangekv_router::dispatch::RangeSelector;

/// How often [`ask_next`] may reach a range that is not the expected one.
const ASTRAY_MAX: u32 = 16;

/// The items whose writes have turned out to have effects in other ranges, within the last second. Their next writes begin as
/// transactions. That saves a round, in which a hot item would wait for a lock only to be sent back.
pub struct CrossRangeHints(pub(crate) ExpiringSet);

impl Default for CrossRangeHints {
    fn default() -> Self {
        CrossRangeHints(ExpiringSet::new(1_000))
    }
}

/// The services that the DynamoDB frontend needs from its node: the cluster's client, the catalog, and memory.
pub trait Backend: Send + Sync + 'static {
    /// The way to the ranges.
    fn client(&self) -> &impl ClusterClient;

    /// Evaluates a command on the leader of a range, with the frontend's retry policy.
    fn command(
        &self,
        place: RangeSelector,
        read_only: bool,
        command: &DynamoCommand,
    ) -> impl Future<Output = Result<DynamoReply>> + Send {
        let command = command.encode();
        async move {
            let reply = self.encoded_command(place, read_only, command).await?;
            self.decode(&reply, read_only)
        }
    }

    /// As [`command`](Self::command), with the encodings of the command and the reply.
    fn encoded_command(
        &self,
        to: RangeSelector,
        read_only: bool,
        command: Bytes,
    ) -> impl Future<Output = Result<Bytes, RouterError>> + Send {
        let evaluator = EvaluatorId::DYNAMO;
        self.client().command(RangeCommand {
            to,
            evaluator,
            read_only,
            command,
        })
    }

    /// Decodes the reply to a command. Fails as well if there is too little memory for an answer with its items.
    fn decode(&self, reply: &[u8], _read_only: bool) -> Result<DynamoReply> {
        decode(reply)
    }

    /// Keeps so many bytes of memory for the answer to a read. Fails if there are too few.
    fn reserve(&self, _bytes: usize) -> Result<()> {
        Ok(())
    }

    /// Runs a transaction whose items lie in several ranges. Returns the reply that `work` makes.
    fn transact(
        &self,
        work: Box<dyn TxnWork>,
    ) -> impl Future<Output = Result<Bytes, TxnFailure>> + Send {
        self.client().transact(work)
    }

    /// What the frontend remembers of recent writes.
    fn cross_range_items(&self) -> &CrossRangeHints;

    /// The table of this name. Its record is at most a second old.
    fn table(&self, name: &str) -> impl Future<Output = Result<Option<Arc<TableRecord>>>> + Send;

    /// All tables, by name.
    fn tables(&self) -> impl Future<Output = Result<Vec<TableRecord>>> + Send;

    /// Changes the catalog. The outer error means that the catalog could not be reached, the inner
    /// one says why it refused the change.
    fn change(
        &self,
        kind: Kind,
    ) -> impl Future<Output = Result<Result<TableRecord, String>>> + Send;

    /// Items and bytes under `id`, as last counted. That is the id of `table`, or of one of its indexes.
    fn table_size(&self, table: &TableRecord, id: u32) -> (u64, u64);

    /// The restore points that the continuous backup has stored; `None` = the cluster has no such backup.
    fn stored_points(&self) -> impl Future<Output = Result<Option<StoredPoints>>> + Send {
        async { Ok(None) }
    }

    /// Has the continuous backup store a restore point with all writes so far. Returns its time, ms since the Unix epoch, or
    /// `None` as above.
    fn restore_point(&self) -> impl Future<Output = Result<Option<u64>>> + Send {
        async { Ok(None) }
    }

    /// The backups of all tables, by id.
    fn table_backups(&self) -> impl Future<Output = Result<Vec<TableBackup>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Writes the record of a table's backup, if it is still `old`. Returns whether it is `new` afterwards.
    fn replace_table_backup(
        &self,
        _old: Option<&TableBackup>,
        _new: &TableBackup,
    ) -> impl Future<Output = Result<bool>> + Send {
        async { Ok(false) }
    }

    /// The setting `encrypted-volumes`, as it is now.
    fn has_encrypted_volumes(&self) -> impl Future<Output = Result<bool>> + Send {
        async { Ok(false) }
    }

    /// Whether the administrator has listed this bucket for imports and exports.
    fn has_bucket(&self, _name: &str) -> bool {
        false
    }

    /// The imports and exports of all tables, by id.
    fn transfers(&self) -> impl Future<Output = Result<Vec<TableTransfer>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Writes the record of an import or export, if it is still `old`; `None` stands for no record. Returns whether it is `new`
    /// afterwards.
    fn replace_transfer(
        &self,
        _old: Option<&TableTransfer>,
        _new: Option<&TableTransfer>,
    ) -> impl Future<Output = Result<bool>> + Send {
        async { Ok(false) }
    }

    /// Waits between two steps of [table maintenance](super::table_maintenance), so that clients have their turn.
    fn pause(&self) -> impl Future<Output = ()> + Send;

    /// The version that all nodes understand, as far as this node knows.
    fn cluster_version(&self) -> ClusterVersion;

    /// Milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;

    /// A fresh random UUID.
    fn uuid(&self) -> String;
}

/// Sends `command` to the next of `ranges`, and moves them on by the reply. `None` = nothing is left. After [`DynamoReply::Changes`] the rest
/// begins at the next range, so a caller that has reached its limit must stop.
pub async fn ask_next<B: Backend>(
    backend: &B,
    ranges: &mut RangeIterator,
    read_only: bool,
    command: impl FnOnce(Range<Bytes>) -> DynamoCommand,
) -> Result<Option<DynamoReply>> {
    if ranges.is_done() {
        return Ok(None);
    }
    let (command, mut astray) = (command(ranges.rest.clone()), 0);
    let reply = loop {
        let reply = backend.command(ranges.destination(), read_only, &command);
        match reply.await? {
            DynamoReply::OutsideRange if astray < ASTRAY_MAX => astray += 1,
            reply => break reply,
        }
    };
    let to = match &reply {
        DynamoReply::Page(found) => match &found.stopped_at {
            Some(last) if ranges.is_reverse => last.clone(),
            Some(last) => keys::after_prefix(last),
            None => found.covered_to.clone(),
        },
        // A removal begins at the start of its range, where it may find late writes.
        DynamoReply::Removed(1.., to) => {
            ranges.rest.start = to.clone();
            return Ok(Some(reply));
        }
        DynamoReply::Published(to) | DynamoReply::Removed(_, to) | DynamoReply::Changes(_, to) => {
            to.clone()
        }
        other => return Err(not_understood(other)),
    };
    ranges.advance(to).map_err(DynamoError::internal)?;
    Ok(Some(reply))
}

/// As [`ask_next`], for a scan in the direction of `page`. The rest of `ranges` takes the place of its bounds.
pub async fn next_page<B: Backend>(
    backend: &B,
    ranges: &mut RangeIterator,
    page: &ScanPageRequest,
) -> Result<Option<ScanPageResult>> {
    let within = |start, end, page| DynamoCommand::Page(ScanPageRequest { start, end, ..page });
    let command = |Range { start, end }| within(start, end, page.clone());
    ranges.is_reverse = page.reverse;
    match ask_next(backend, ranges, true, command).await? {
        Some(DynamoReply::Page(found)) => Ok(Some(found)),
        Some(other) => Err(not_understood(&other)),
        None => Ok(None),
    }
}

/// Evaluates a command on the items of one range, of which the first has this key. It may answer [`DynamoReply::NeedsOtherRanges`] from
/// [memory](CrossRangeHints), without asking.
pub(crate) async fn try_in_range<B: Backend>(
    backend: &B,
    key: Bytes,
    read_only: bool,
    command: &DynamoCommand,
) -> Result<DynamoReply> {
    let CrossRangeHints(remote) = backend.cross_range_items();
    if !read_only && remote.has(&key, backend.now_ms()) {
        return Ok(DynamoReply::NeedsOtherRanges);
    }
    let place = RangeSelector::At(key.clone());
    let reply = backend.command(place, read_only, command).await?;
    if matches!(reply, DynamoReply::NeedsOtherRanges) {
        remote.note(&key, backend.now_ms());
    }
    Ok(reply)
}

/// Decodes the reply of a range.
pub fn decode(reply: &[u8]) -> Result<DynamoReply> {
    DynamoReply::decode(reply).ok_or_else(|| {
        let why = "the range's leader is of another version: its answer is not understood";
        DynamoError::internal(why)
    })
}

/// The error for an answer that only another version of this program gives.
pub fn not_understood(reply: &DynamoReply) -> DynamoError {
    let why = match reply {
        DynamoReply::Failed(why) => why.clone(),
        other => format!("an unexpected answer from a range: {other:?}"),
    };
    DynamoError::internal(why)
}
