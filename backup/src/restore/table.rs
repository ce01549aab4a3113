//! Restores one table into a new one, beside the destination's clients. Also copies a table to an archive of its own.
//!
//! The new table is in the catalog from the start, as `creating`, so no client can use it. Its ids are new. An index gets its
//! entries from the archive if it was complete there, and by a backfill otherwise. Deleting the table aborts its restore.

use super::catalog::{self, command, ids, is_whole};
use super::loader::{BulkLoader, RestoreTarget, everything, silent_ms};
use super::{RestoreObserver, RestoreOutcome, find};
use crate::archive::points::RestorePoint;
use crate::archive::writer::ArchiveWriter;
use crate::archive::{Archive, ObjectSizes};
use crate::environment::BackupEnvironment;
use crate::pb::{Catalog, Restore};
use crate::replay::{ArchiveReplay, KeyMapping, table_span};
use crate::{Error, Result, time_text};
use rangekv_model_dynamo::restore_record::{copy_of, is_defined_as, is_loading};
use rangekv_proto::internal::placement_command::{CreateTable, Kind, UpdateTable};
use rangekv_proto::internal::{Backfill, IndexRecord, TableRecord};
use std::rc::Rc;

/// An object of a table's own archive ends with the changes that exceed so many bytes.
const OBJECT_BYTES: usize = 4 << 20;

/// A process that loads writes its record more often than this, ms.
const LEFT_OVER_MS: u64 = 120_000;

/// The table that `is_meant`, as it was at `point`. `name` is for the error.
pub fn source<'a>(
    point: &'a RestorePoint,
    name: &str,
    is_meant: impl Fn(&TableRecord) -> bool,
) -> Result<&'a TableRecord> {
    let meant = point.catalog.tables.iter().filter(|table| is_meant(table));
    let meant = KeyMapping::Tables(meant.map(|it| (it.id, it.id)).collect());
    catalog::check_whole(point, &meant.scope())?;
    let tables = || point.catalog.tables.iter().filter(|table| is_whole(table));
    tables().find(|table| is_meant(table)).ok_or_else(|| {
        let names: Vec<&str> = tables().take(20).map(|table| &table.name[..]).collect();
        let others = match &names[..] {
            [] => "It has no tables".to_owned(),
            names => format!("It has {}", names.join(", ")),
        };
        let time = time_text(point.time_ms);
        Error::Refused(format!(
            "the restore point of {time} has no table {name}. {others}"
        ))
    })
}

/// Restores the table `name` as the new table `new_name`, or takes up such a restore. `uuid` is for the new table.
pub async fn restore(
    site: RestoreTarget<'_>,
    archive: &Archive,
    (name, new_name, uuid): (&str, &str, String),
    at_ms: Option<u64>,
    observer: &dyn RestoreObserver,
) -> Result<RestoreOutcome> {
    let now_ms = site.describe().await?.time_ms;
    let mut tables = catalog::tables(site).await?.into_iter();
    let existing = tables.find(|table| table.name == new_name);
    let live = existing.as_ref().filter(|table| !table.deleting);
    let earlier = live.and_then(|table| table.restore.as_ref());
    let earlier = earlier.filter(|it| it.in_progress && !it.is_job && it.source_name == name);
    if existing.is_some() && earlier.is_none() {
        return Err(Error::Refused(format!(
            "the table {new_name} exists. Name a new one with --as"
        )));
    }
    let (point, listing) = find(site, archive, at_ms.or(earlier.map(|it| it.time_ms))).await?;
    if let Some(earlier) = earlier.filter(|it| it.time_ms != point.time_ms) {
        return Err(Error::Refused(format!(
            "the table {new_name} is being restored to {}. Go on without --at, or delete the table",
            time_text(earlier.time_ms)
        )));
    }
    let table = match existing {
        Some(table) => table,
        None => {
            let original = source(&point, name, |it| it.name == name)?;
            let mut table = copy_of(original, new_name, uuid, now_ms);
            if let Some(restore) = &mut table.restore {
                restore.time_ms = point.time_ms;
            }
            create(site, table).await?
        }
    };
    load(site, archive, (&point, &listing), &table, observer).await?;
    Ok(RestoreOutcome {
        time_ms: point.time_ms,
        tables: vec![table.name],
        keys: None,
    })
}

/// Loads a table that DynamoDB's frontend has made for a restore.
pub async fn restore_job(
    site: RestoreTarget<'_>,
    archive: &Archive,
    table: &TableRecord,
    observer: &dyn RestoreObserver,
) -> Result<()> {
    let at_ms = table.restore.as_ref().map(|it| it.time_ms);
    let (point, listing) = find(site, archive, at_ms).await?;
    load(site, archive, (&point, &listing), table, observer).await
}

/// Whether an index of a restored table has the same entries as `old`.
fn has_entries_of(index: &IndexRecord, old: &IndexRecord) -> bool {
    old.backfill.is_none() && !old.deleting && is_defined_as(index, old)
}

/// The name of the record of a table's restore.
pub fn record_name(table: u32) -> String {
    format!("table {table}")
}

/// Whether the record of a restore is left over: its process has ended long ago, and its table is complete or deleted.
pub fn is_left_over(restore: &Restore, tables: &[TableRecord], now_ms: u64) -> bool {
    let ids = restore.scope.as_ref().map_or(&[][..], |it| &it.tables);
    let waits =
        |table: &TableRecord| ids.contains(&table.id) && is_loading(table) && !table.deleting;
    !ids.is_empty() && !tables.iter().any(waits) && silent_ms(restore, now_ms) > LEFT_OVER_MS
}

async fn load(
    site: RestoreTarget<'_>,
    archive: &Archive,
    (point, listing): (&RestorePoint, &ObjectSizes),
    table: &TableRecord,
    observer: &dyn RestoreObserver,
) -> Result<()> {
    let wanted = table.restore.clone().unwrap_or_default();
    let source = source(point, &wanted.source_name, |it| it.id == wanted.source_id)?;
    let pair = |index: &IndexRecord| {
        let old = source.indexes.iter().find(|it| has_entries_of(index, it))?;
        Some((old.id, index.id))
    };
    let pairs = table.indexes.iter().filter_map(pair);
    let mapping = KeyMapping::Tables(pairs.chain([(source.id, table.id)]).collect());
    let (name, scope) = (record_name(table.id), mapping.scope());

    let earlier = site.record(&name).await?.unwrap_or_default();
    let record = Restore {
        scope: Some(scope.clone()),
        is_checked: true,
        archive: point.archive,
        what: format!("table {} as {}", source.name, table.name),
        loaded: earlier.loaded.filter(|_| earlier.archive == point.archive),
        ..earlier
    };
    observer.chosen(point.time_ms, record.loaded.is_some());
    let mut loader = BulkLoader::take_over(site, &name, record).await?;
    // Another process may have finished the restore since `table` was read.
    let waits = |it: TableRecord| is_loading(&it);
    if !loader.record.is_loaded && current(site, table.id).await?.is_some_and(waits) {
        let progress = |done, all| observer.progress(done, all);
        let found = (point, listing);
        loader.load(archive, found, &mapping, &progress).await?;
    }
    let complete = |record: &mut TableRecord| {
        for index in &mut record.indexes {
            if !scope.tables.contains(&index.id) {
                index.backfill = Some(Backfill::default());
            }
        }
        if let Some(restore) = &mut record.restore {
            (restore.in_progress, restore.time_ms) = (false, point.time_ms);
        }
    };
    open(site, loader, table, complete).await
}

/// Adds a table to the catalog. Returns its record, with its ids.
pub async fn create(site: RestoreTarget<'_>, table: TableRecord) -> Result<TableRecord> {
    let record = Some(table);
    let create = command(Kind::CreateTable(CreateTable { record }));
    let mut created = site.order_once(create).await?.tables;
    Ok(created.pop().unwrap_or_default())
}

/// The record of the table with this id; `None` if it was deleted.
pub async fn current(site: RestoreTarget<'_>, id: u32) -> Result<Option<TableRecord>> {
    let mut tables = catalog::tables(site).await?.into_iter();
    Ok(tables.find(|it| it.id == id && !it.deleting))
}

/// Changes the record of a table that is being loaded. Returns false if the table was deleted.
pub async fn amend(
    site: RestoreTarget<'_>,
    id: u32,
    edit: impl Fn(&mut TableRecord),
) -> Result<bool> {
    let attempt = || async {
        let Some(mut record) = current(site, id).await? else {
            return Ok(false);
        };
        if is_loading(&record) {
            edit(&mut record);
            let record = Some(record);
            let update = command(Kind::UpdateTable(UpdateTable { record }));
            // Somebody else has changed the record meanwhile.
            let updated = site.order_once(update).await;
            updated.map_err(|error| Error::Cluster(error.to_string()))?;
        }
        Ok(true)
    };
    site.persist(attempt).await
}

/// Gives a loaded table to its clients. `complete` makes its record one of a table that is not loading.
pub async fn open(
    site: RestoreTarget<'_>,
    mut loader: BulkLoader<'_>,
    table: &TableRecord,
    complete: impl Fn(&mut TableRecord),
) -> Result<()> {
    if current(site, table.id).await?.is_none() && !loader.record.is_loaded {
        // Loads may have come after the table's records were removed.
        let scope = loader.record.scope.clone().unwrap_or_default();
        loader.clear(&scope, [everything()]).await?;
    }
    // First, so that no load follows a client's write.
    loader.record.is_loaded = true;
    loader.note().await?;
    let finish = |record: &mut TableRecord| {
        complete(record);
        catalog::make_plan(record);
    };
    let exists = amend(site, table.id, finish).await?;
    loader.open().await?;
    if !exists {
        let why = format!("the table {} was deleted while it was loaded", table.name);
        return Err(Error::Refused(why));
    }
    catalog::published(site, &[table.id]).await
}

/// Copies a table, as it was at the last point not after `at_ms`, to the archive `to`. It may be repeated.
pub async fn copy(
    from: &Archive,
    (table, at_ms): (&TableRecord, u64),
    to: Rc<Archive>,
    world: Rc<dyn BackupEnvironment>,
) -> Result<()> {
    let (point, _) = from.checked_point(Some(at_ms)).await?;
    let table = source(&point, &table.name, |it| it.id == table.id)?;
    let (mut writer, _) =
        ArchiveWriter::open(to, world, point.cluster, "a table's backup".into()).await?;
    if !writer.stored().is_empty() {
        return Ok(());
    }
    let full_backup = writer.number();
    let mapping = KeyMapping::Tables(ids(table).map(|id| (id, id)).collect());
    ids(table).for_each(|id| writer.clear(table_span(id)));
    let mut replay = ArchiveReplay::of_point(from, &point, &mapping, point.start)?;
    while let Some(changes) = replay.next().await? {
        changes.cleared.iter().for_each(|span| writer.clear(span));
        for (key, value) in &changes.writes {
            writer.write(key, value.as_deref());
        }
        if writer.bytes() >= OBJECT_BYTES {
            writer.store(None).await?;
        }
    }
    let catalog = Catalog {
        tables: vec![table.clone()],
        ..Catalog::default()
    };
    writer.point(point.time_ms, full_backup, point.cluster_version, catalog);
    writer.store(None).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::Scope;

    #[test]
    fn a_record_that_a_fast_clock_has_dated_is_left_over_like_an_old_one() {
        const NOW_MS: u64 = 1_700_000_000_000;
        let is_left_over = |noted_ms| {
            let scope = Scope {
                tables: vec![7],
                ..Scope::default()
            };
            let record = Restore {
                scope: Some(scope),
                noted_ms,
                ..Restore::default()
            };
            is_left_over(&record, &[], NOW_MS)
        };
        let noted = [
            NOW_MS - 3_600_000,
            NOW_MS - 500,
            NOW_MS + 500,
            NOW_MS + 3_600_000,
        ];
        assert_eq!(noted.map(is_left_over), [true, false, false, true]);
    }
}
