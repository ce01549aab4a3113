//! Checks an archive without a cluster.
//!
//! [`verify`] reads every object that a restore point needs. [`verify_deep`] replays the newest point into a scratch engine, and
//! checks the records there, also by the cluster's [checksums]. If the archive has an earlier full backup, it replays the same point from there, too, without the pages of the
//! later full backup. Those were read from the cluster. So a difference shows that entries were lost.
//!
//! Invariant (retention-is-no-fault): a check that fails at an object which retention has given up meanwhile goes on with the points
//! that remain. Both begin with the oldest object, so what the check has read is gone, too.

use crate::archive::contents::{ArchiveContents, is_sound};
use crate::archive::{Archive, bytes_of};
use crate::environment::ProgressCallback;
use crate::pb::{ArchivePosition, Catalog, Checksums};
use crate::replay::{ArchiveReplay, KeyMapping, ReplayedChanges};
use crate::restore::{closed_databases, everything, is_whole};
use crate::{Error, Result, checksums, time_text};
use rangekv_model::eval::{View, continue_if};
use rangekv_model_dynamo::index::SecondaryIndex;
use rangekv_model_dynamo::item_codec::decode_item;
use rangekv_model_dynamo::keys::{self, table_end, table_start};
use rangekv_model_dynamo::schema::KeySchema;
use rangekv_model_redis::layout::check::check_all;
use rangekv_proto::internal::TableRecord;
use rangekv_store::engine::{StateEngine, WriteBatch};
use std::collections::BTreeMap;
use std::ops::{ControlFlow, RangeBounds};

/// The result of a deep check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeepVerifySummary {
    /// The time of the restore point, ms since the Unix epoch.
    pub time_ms: u64,
    /// Redis keys, expired ones included.
    pub keys: u64,
    /// Items of all tables.
    pub items: u64,
    /// Entries of all complete indexes.
    pub entries: u64,
    /// The databases and tables that were being loaded, and so are not checked.
    pub excluded: Option<String>,
    /// Whether a replay from an earlier full backup was compared.
    pub is_compared: bool,
    /// The time of the cluster's checksums that the replay has matched on its way; `None` = the archive has none.
    pub checksums_ms: Option<u64>,
}

/// The key schema of a table, and its complete indexes.
pub type TableSchemas = (KeySchema, Vec<SecondaryIndex>);

/// Reads a table's record. The error says what is wrong with it.
pub type SchemaParser<'a> = &'a dyn Fn(&TableRecord) -> Result<TableSchemas, String>;

/// Reads all objects that a listed point needs, and checks their checksums, their chain and their batches. Any fault is an error, unless
/// the cluster has noted it, and has made a new full backup since.
pub async fn verify(archive: &Archive, progress: ProgressCallback<'_>) -> Result<ArchiveContents> {
    beside_retention(archive, &archive.contents().await?, async |contents| {
        archive.point(&contents.listing, None).await?;
        // The checksums of a single backup lie behind its last point.
        let index = &contents.newest.object;
        for verification in &index.verifications {
            let mut windows = contents.windows.iter();
            let is_known = windows
                .any(|it| (it.full_backup..=it.last_object).contains(&verification.object))
                || contents.faults.contains_key(&verification.full_backup)
                || index.damaged.contains(&verification.object);
            if !is_known && contents.listing.contains_key(&verification.full_backup) {
                archive.read(verification.object).await?;
            }
        }
        read_through(archive, contents, .., progress).await?;
        Ok(contents.clone())
    })
    .await
}

/// As [`verify`], for the backup of a table. Returns `false` if it has no restore point, or is being deleted.
pub async fn verify_table(archive: &Archive, progress: ProgressCallback<'_>) -> Result<bool> {
    let Some((oldest, _)) = archive.list(0).await?.pop_first() else {
        return Ok(false);
    };
    let result = match archive.contents().await {
        Ok(it) if it.windows.is_empty() && it.faults.is_empty() => return Ok(false),
        Ok(_) => verify(archive, progress).await.map(|_| true),
        Err(error) => Err(error),
    };
    // A deletion begins with the oldest object.
    if result.is_err() && !archive.list(0).await?.contains_key(&oldest) {
        return Ok(false);
    }
    result
}

/// Runs `check` if `contents` has no new fault, and again on what remains whenever retention overtakes it (retention-is-no-fault).
async fn beside_retention<T>(
    archive: &Archive,
    contents: &ArchiveContents,
    check: impl AsyncFn(&ArchiveContents) -> Result<T>,
) -> Result<T> {
    let mut contents = contents.clone();
    loop {
        let result = match new_fault(&contents) {
            Some((number, fault)) => Err(archive.fault(*number, fault.clone()).await),
            None => check(&contents).await,
        };
        let Err(Error::Object { number, .. }) = &result else {
            return result;
        };
        let first_needed = contents.first_needed();
        // A removal that no object announces looks like damage, until it has reached the next full backup.
        loop {
            let earlier = std::mem::replace(&mut contents, archive.contents().await?);
            if (first_needed..contents.first_needed()).contains(number) {
                break;
            }
            if contents.listing.keys().next() <= earlier.listing.keys().next() {
                return result;
            }
        }
    }
}

/// The first fault that the cluster has not both noted and overcome by a new full backup.
fn new_fault(contents: &ArchiveContents) -> Option<&(u64, String)> {
    let index = &contents.newest.object;
    let newest = contents.newest_full_backup();
    let mut faults = contents.faults.iter();
    let new =
        faults.find(|(first, (number, _))| **first == newest || !index.damaged.contains(number));
    new.map(|(_, fault)| fault)
}

/// Reads the objects that the listed points of these full backups need.
async fn read_through(
    archive: &Archive,
    contents: &ArchiveContents,
    full_backups: impl RangeBounds<u64>,
    progress: ProgressCallback<'_>,
) -> Result<()> {
    let (windows, mut runs) = (contents.windows.iter(), BTreeMap::new());
    for window in windows.filter(|it| full_backups.contains(&it.full_backup)) {
        let first = match runs.last_key_value() {
            Some((first, last)) if window.full_backup <= *last => *first,
            _ => window.full_backup,
        };
        runs.insert(first, window.last_object);
    }
    let bytes =
        |(&first, &last): (&u64, &u64)| bytes_of(&contents.listing, first..=last.max(first));
    let total = runs.iter().map(bytes).sum();
    let (mut done, nothing) = (0, KeyMapping::Tables(Vec::new()));
    for (first, object) in runs {
        let batches = archive.read(object).await?.object.batches.len() as u32;
        let id = contents.newest.object.archive;
        let end = ArchivePosition { object, batches };
        let mut replay = ArchiveReplay::raw(archive, id, &nothing, start_of(first), end);
        while let Some(changes) = replay.next().await? {
            done += changes.stored_bytes;
            progress(done, total);
        }
    }
    Ok(())
}

/// Removes the objects that no restore to a time from `from_ms` on needs, and returns their number and their bytes. It first reads the
/// oldest full backup that stays (sound-full-backup-stays). Points after `now_ms` are from wrong clocks, and don't count.
pub async fn prune(
    archive: &Archive,
    (from_ms, now_ms): (u64, u64),
    progress: ProgressCallback<'_>,
) -> Result<(usize, u64)> {
    let contents = archive.contents().await?;
    let (index, listing) = (&contents.newest.object, &contents.listing);
    let dated = contents.windows.iter().filter(|it| it.first_ms <= now_ms);
    let (mut kept, mut is_needed) = (0, false);
    for window in dated {
        is_needed |= window.first_ms > from_ms;
        if !is_needed && is_sound(index, &contents.faults, window.full_backup) {
            kept = window.full_backup;
        }
        is_needed |= window.last_ms > from_ms;
    }
    let objects = listing.range(..kept).count();
    if objects > 0 {
        read_through(archive, &contents, kept..=kept, progress).await?;
        archive.remove_before(listing, kept).await?;
    }
    Ok((objects, bytes_of(listing, ..kept)))
}

fn start_of(object: u64) -> ArchivePosition {
    ArchivePosition { object, batches: 0 }
}

/// Writes the changes of [`KeyMapping::Cluster`] to an engine.
pub fn apply(changes: ReplayedChanges, engine: &dyn StateEngine) {
    let mut batch = WriteBatch {
        puts: changes.writes,
        delete_ranges: Vec::new(),
    };
    for span in changes.cleared.iter() {
        // Most spans are those of pages, and empty. A range tombstone for each would slow all reads down.
        engine.scan(&span.start, &span.end, &mut |_, _| {
            let bounds = (span.start.clone(), span.end.clone());
            batch.delete_ranges.push(bounds);
            ControlFlow::Break(())
        });
    }
    engine.write(&batch);
}

/// Replays the newest restore point into a scratch engine, and checks its records there. `scratch` is overwritten.
pub async fn verify_deep(
    archive: &Archive,
    contents: &ArchiveContents,
    (scratch, layout_of): (&dyn StateEngine, SchemaParser<'_>),
    progress: ProgressCallback<'_>,
) -> Result<DeepVerifySummary> {
    beside_retention(archive, contents, async |contents| {
        replay_newest(archive, contents, (scratch, layout_of), progress).await
    })
    .await
}

async fn replay_newest(
    archive: &Archive,
    contents: &ArchiveContents,
    (scratch, layout_of): (&dyn StateEngine, SchemaParser<'_>),
    progress: ProgressCallback<'_>,
) -> Result<DeepVerifySummary> {
    let point = archive.point(&contents.listing, None).await?;
    point.check_age()?;
    let verified = archive.checksums(&contents.newest.object, &point).await?;
    let mut windows = contents.windows.iter();
    let earlier = windows.rfind(|it| it.full_backup < point.start.object);
    // Otherwise nothing says that the objects between the two are sound.
    let earlier = earlier.filter(|it| {
        it.last_object + 1 >= point.start.object && !contents.faults.contains_key(&it.full_backup)
    });
    let earlier = earlier.map(|it| it.full_backup);
    let bytes = |first: u64| bytes_of(&contents.listing, first..=point.end.object);
    let (mut done, total) = (0, bytes(point.start.object) + earlier.map_or(0, bytes));
    let time = time_text(point.time_ms);
    let wrong =
        |why: String| Error::Refused(format!("the restore point of {time} is wrong: {why}"));

    let mut digests = Vec::new();
    for full_backup in earlier.into_iter().chain([point.start.object]) {
        let stop = verified.as_ref();
        let stop = stop.map(|(it, sums)| (it.end.unwrap_or_default(), Some(sums)));
        let mut from = start_of(full_backup);
        for (to, expected) in stop.into_iter().chain([(point.end, None)]) {
            let mut replay =
                ArchiveReplay::raw(archive, point.archive, &KeyMapping::Cluster, from, to);
            replay.full_backup_max = full_backup;
            while let Some(changes) = replay.next().await? {
                done += changes.stored_bytes;
                apply(changes, scratch);
                progress(done, total);
            }
            if let Some(expected) = expected.filter(|_| full_backup == point.start.object)
                && digest(scratch, &expected.excluded)? != *expected
            {
                return Err(wrong("it differs from the cluster's checksums".into()));
            }
            from = to;
        }
        digests.extend(earlier.map(|_| digest(scratch, &[])).transpose()?);
    }
    if digests.first() != digests.last() {
        return Err(wrong(
            "it has other records than a replay from the previous full backup".into(),
        ));
    }
    Ok(DeepVerifySummary {
        time_ms: point.time_ms,
        is_compared: earlier.is_some(),
        checksums_ms: verified.map(|(verification, _)| verification.time_ms),
        ..check(scratch, &point.catalog, layout_of).map_err(wrong)?
    })
}

fn digest(view: &dyn View, excluded: &[u64]) -> Result<Checksums> {
    let mut sums = checksums::empty(excluded.to_vec());
    checksums::add_span(&mut sums, view, &everything(), u64::MAX).map_err(Error::Refused)?;
    Ok(sums)
}

/// Checks the records of a restore point. The error names the first that is wrong.
pub fn check(
    view: &dyn View,
    catalog: &Catalog,
    layout_of: SchemaParser<'_>,
) -> Result<DeepVerifySummary, String> {
    let mut checked = DeepVerifySummary {
        // Half a restore has half collections.
        keys: check_all(view, closed_databases(catalog))?,
        excluded: crate::restore::excluded(catalog, &KeyMapping::Cluster.scope()),
        ..DeepVerifySummary::default()
    };
    for table in catalog.tables.iter().filter(|table| is_whole(table)) {
        let counts = layout_of(table).and_then(|layout| check_table(view, table.id, &layout));
        let (items, entries) = counts.map_err(|why| format!("table {}: {why}", table.name))?;
        (checked.items, checked.entries) = (checked.items + items, checked.entries + entries);
    }
    Ok(checked)
}

/// Passes each item or entry under `id` to `visit`, and counts them.
fn each_item(
    view: &dyn View,
    id: u32,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), String>,
) -> Result<u64, String> {
    let (mut count, mut result) = (0, Ok(()));
    view.scan(&table_start(id), &table_end(id), &mut |key, record| {
        if !keys::is_plan(key) {
            count += 1;
            result = visit(key, record);
        }
        continue_if(result.is_ok())
    });
    result.map(|()| count)
}

/// Returns the numbers of items, and of entries in indexes.
fn check_table(
    view: &dyn View,
    id: u32,
    (schema, indexes): &TableSchemas,
) -> Result<(u64, u64), String> {
    let mut expected = vec![0; indexes.len()];
    let items = each_item(view, id, |key, record| {
        let item = decode_item(record)
            .ok_or_else(|| format!("the item at {} does not decode", key.escape_ascii()))?;
        for (index, expected) in indexes.iter().zip(&mut expected) {
            let Some(at) = index.key_of(schema, &item) else {
                continue;
            };
            *expected += 1;
            let entry = view.get(&at).and_then(|entry| decode_item(&entry));
            if entry != Some(index.project(schema, &item)) {
                let key = schema.key_in(&item);
                return Err(format!("index {} lacks the item {key:?}", index.name));
            }
        }
        Ok(())
    })?;
    for (index, expected) in indexes.iter().zip(&expected) {
        let found = each_item(view, index.id, |_, _| Ok(()))?;
        if found != *expected {
            let name = &index.name;
            return Err(format!(
                "index {name} has {found} entries for {expected} items"
            ));
        }
    }
    Ok((items, expected.iter().sum()))
}
