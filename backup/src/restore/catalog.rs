//! Adds the tables of a restore point to the catalog of a cluster whose records are loaded.
//!
//! Invariant (plans-are-made-anew): plans lie where ranges begin, so none is loaded. A table is `creating` until its plan is
//! published. An index that was being filled begins again, and a stream begins anew under a new ARN.

use super::loader::{BulkLoader, RestoreTarget};
use crate::archive::points::RestorePoint;
use crate::closed_scopes::{STAGING_TABLE, databases, scope_of_databases, whole_cluster};
use crate::pb::{Catalog, Scope, order};
use crate::replay::table_span;
use crate::spans::{DisjointSpans, span};
use crate::{Error, Result, time_text};
use rangekv_model_dynamo::keys::{self, table_end};
use rangekv_model_dynamo::restore_record::is_loading;
use rangekv_model_redis::layout::keys::DatabaseSet;
use rangekv_proto::internal::placement_command::{Kind, ReadTables, RestoreTable};
use rangekv_proto::internal::{Backfill, Generation, PlacementCommand, StreamRecord, TableRecord};

/// The order for a command about tables.
pub(super) fn command(kind: Kind) -> order::Kind {
    order::Kind::Catalog(PlacementCommand { kind: Some(kind) })
}

/// All records in the destination's catalog.
pub async fn tables(site: RestoreTarget<'_>) -> Result<Vec<TableRecord>> {
    let read = command(Kind::ReadTables(ReadTables {}));
    Ok(site.order(read).await?.tables)
}

/// Whether clients had the table with all its items.
pub(crate) fn is_whole(table: &TableRecord) -> bool {
    !table.deleting && !is_loading(table)
}

/// The databases that an import or a restore was loading at the point of `catalog`.
pub(crate) fn closed_databases(catalog: &Catalog) -> DatabaseSet {
    databases(&Scope {
        databases: catalog.closed_databases,
        listed_databases: catalog.closed_listed_databases.clone(),
        ..Scope::default()
    })
}

/// Names the databases and tables of `scope` that an import or a restore was loading at the point of `catalog`; `None` = there are none.
pub fn excluded(catalog: &Catalog, scope: &Scope) -> Option<String> {
    let (closed, meant) = (closed_databases(catalog), databases(scope));
    let closed = DatabaseSet::from_iter(closed.iter().filter(|db| meant.contains(*db)));
    let mut names: Vec<_> = closed.iter().map(|db| format!("database {db}")).collect();
    if closed == DatabaseSet::ALL {
        names = vec!["all Redis databases".into()];
    }
    let is_meant = |it: &&TableRecord| scope.is_cluster || scope.tables.contains(&it.id);
    let tables = catalog.tables.iter().filter(is_meant);
    let tables = tables.filter(|it| is_loading(it) && !it.deleting);
    names.extend(tables.map(|it| format!("the table {}", it.name)));
    (!names.is_empty()).then(|| names.join(", "))
}

/// Refuses a point that has only a part of the data of `scope`.
pub fn check_whole(point: &RestorePoint, scope: &Scope) -> Result<()> {
    excluded(&point.catalog, scope).map_or(Ok(()), |names| {
        let time = time_text(point.time_ms);
        Err(Error::Refused(format!(
            "at {time}, an import or a restore was still loading {names}: choose another time"
        )))
    })
}

/// The ids of a table and of its indexes.
pub(super) fn ids(table: &TableRecord) -> impl Iterator<Item = u32> {
    let indexes = table.indexes.iter().map(|index| index.id);
    std::iter::once(table.id).chain(indexes)
}

/// Has the plan of a loaded table published.
pub(super) fn make_plan(table: &mut TableRecord) {
    table.creating = !table.indexes.is_empty() || !table.streams.is_empty();
    (table.plan_version, table.published_version) = (table.creating.into(), 0);
}

/// Waits until clients can use these tables. The leader of range 1 publishes their plans.
pub(super) async fn published(site: RestoreTarget<'_>, ids: &[u32]) -> Result<()> {
    let read_catalog = || async {
        let mut tables = tables(site).await?.into_iter();
        let creating = tables.find(|it| it.creating && !it.deleting && ids.contains(&it.id));
        let why = creating.map(|it| format!("the table {} is still being created", it.name));
        why.map(Error::Cluster).map_or(Ok(()), Err)
    };
    site.persist(read_catalog).await
}

/// A stream with the settings of `stream` that begins with the first plan of a loaded table.
pub fn new_stream(stream: StreamRecord, now_ms: u64) -> StreamRecord {
    StreamRecord {
        created_ms: now_ms,
        generations: vec![Generation {
            number: 1,
            shards: 1,
            plan_version: 1,
            opened_ms: now_ms,
            ..Generation::default()
        }],
        ..stream
    }
}

/// The record that a table has in the restored cluster.
fn revived(table: &TableRecord, now_ms: u64) -> TableRecord {
    let mut table = table.clone();
    table.indexes.retain(|index| !index.deleting);
    for index in table.indexes.iter_mut().filter(|it| it.backfill.is_some()) {
        index.backfill = Some(Backfill::default());
    }
    let enabled = table.streams.pop().filter(|stream| !stream.disabled);
    table.streams = Vec::from_iter(enabled.map(|it| new_stream(it, now_ms)));
    table.recovery_since_ms = 0;
    make_plan(&mut table);
    table
}

/// Removes the records that clients could not see, and adds the tables. Returns their names. It may be repeated.
pub(super) async fn restore(
    site: RestoreTarget<'_>,
    loader: &mut BulkLoader<'_>,
    catalog: &Catalog,
) -> Result<Vec<String>> {
    let tables = catalog.tables.iter().filter(|table| is_whole(table));
    let tables = Vec::from_iter(tables.map(|table| revived(table, loader.time_ms())));
    let kept: Vec<u32> = tables.iter().flat_map(ids).collect();
    if !loader.record.is_loaded {
        // A later point may need what goes now. So whoever takes the restore up from here must load it all again.
        loader.record.loaded = None;
        loader.note().await?;
        let all = span(table_end(keys::TOKENS), keys::table_start(STAGING_TABLE));
        let mut unused = DisjointSpans::from_iter([all]);
        kept.iter().for_each(|id| unused.remove(&table_span(*id)));
        loader.clear(&whole_cluster(), unused.iter()).await?;
        let closed = closed_databases(catalog);
        if !closed.is_empty() {
            let half_restored = scope_of_databases(closed);
            loader.clear(&half_restored, [super::everything()]).await?;
        }
        loader.record.is_loaded = true;
        loader.note().await?;
    }
    let next_id = kept.iter().max().map_or(0, |id| u64::from(*id) + 1);
    for table in &tables {
        let record = Some(table.clone());
        let restore = Kind::RestoreTable(RestoreTable { record, next_id });
        site.order(command(restore)).await?;
    }
    published(site, &kept).await?;
    Ok(tables.into_iter().map(|table| table.name).collect())
}
