//! Closes the Redis databases or the table of an import, and gives an import up.
//!
//! An import has the same record in the destination as a restore, and its process writes that record every second. If the process has
//! ended, the same command takes the record over, and begins anew. But it never replaces a copy that could be opened.

use super::loader::PAUSE_US;
use crate::closed_scopes::databases;
use crate::replay::KeyMapping;
use crate::restore::{self, BulkLoader, RestoreTarget, everything, table};
use crate::{Error, Result};
use rangekv_model_dynamo::restore_record::is_loading;
use rangekv_proto::backup::import::Phase;
use rangekv_proto::backup::{Import, Restore, Scope};
use rangekv_proto::internal::TableRecord;
use std::collections::BTreeMap;

/// A process that has not written its record for so long has ended, ms.
pub const SILENT_MS: u64 = 5_000;

/// A request holds for so long, ms, and is renewed this often.
pub const HOLDS_MS: u64 = 3_000;

/// What people can do with a copy that [may open alone](may_open_alone).
pub const MAY_OPEN: &str = "The destination stays closed. If the source is lost, `rangekv import cutover --source-lost` opens the copy. \
                                   Otherwise `rangekv import abort` removes it, and an import can begin anew";

/// Some imports of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportSelection {
    /// All of them.
    All,
    /// That which loads this Redis database.
    Database(u8),
    /// That which loads the table of this name.
    Table(String),
}

/// The time of the cluster, ms since the Unix epoch.
pub async fn time_ms(site: RestoreTarget<'_>) -> Result<u64> {
    Ok(site.describe().await?.time_ms)
}

/// The records of the chosen imports, by name. Fails if there is none.
pub async fn find(
    site: RestoreTarget<'_>,
    chosen: &ImportSelection,
) -> Result<BTreeMap<String, Restore>> {
    let mut all = site.records().await?;
    let tables = restore::tables(site).await?;
    all.retain(|_, record| {
        let scope = record.scope.clone().unwrap_or_default();
        let own_tables = || tables.iter().filter(|it| scope.tables.contains(&it.id));
        let is_chosen = match chosen {
            ImportSelection::All => true,
            ImportSelection::Database(db) => databases(&scope).contains(*db),
            ImportSelection::Table(name) => own_tables().any(|it| it.name == *name),
        };
        // `ImportTable` ends by itself, or when its table is deleted.
        is_chosen && record.import.is_some() && !own_tables().any(is_job)
    });
    if all.is_empty() {
        let which = match chosen {
            ImportSelection::All => String::new(),
            ImportSelection::Database(db) => format!(" into database {db}"),
            ImportSelection::Table(name) => format!(" into the table {name}"),
        };
        return Err(Error::Refused(format!("no import{which} is under way")));
    }
    Ok(all)
}

/// Whether the record closes Redis databases, and no table.
pub fn is_redis(record: &Restore) -> bool {
    record.scope.as_ref().is_some_and(|it| it.tables.is_empty())
}

/// Whether this is a complete copy of a Redis, whose process has ended between two batches.
pub fn may_open_alone(record: &Restore) -> bool {
    let is_complete = record.import.as_ref().map(Import::phase) == Some(Phase::Following);
    is_redis(record) && is_complete && record.point_ms > 0
}

fn is_job(table: &TableRecord) -> bool {
    table.restore.as_ref().is_some_and(|it| it.is_job)
}

/// Fails if the process of the record `name` still writes it. That takes some seconds to find out.
async fn check_ended(site: RestoreTarget<'_>, name: &str, record: &Restore) -> Result<()> {
    // A record from the future says nothing of its age, so it is watched for the whole time.
    let age_ms = time_ms(site).await?.saturating_sub(record.noted_ms);
    let until_us = site.world.now_us() + SILENT_MS.saturating_sub(age_ms) * 1_000;
    while site.world.now_us() < until_us {
        site.world.sleep(PAUSE_US).await;
        let now = site.record(name).await?;
        if now.is_none_or(|now| now.noted_ms != record.noted_ms) {
            let why = format!("another process is importing from {}", record.what);
            return Err(Error::Refused(why));
        }
    }
    Ok(())
}

/// Writes the record `name` of an import from `source`, or takes the record over from an earlier process.
async fn take_over<'a>(
    site: RestoreTarget<'a>,
    name: &str,
    scope: Scope,
    source: &str,
) -> Result<BulkLoader<'a>> {
    let earlier = site.record(name).await?;
    if let Some(earlier) = &earlier {
        if earlier.what != source {
            return Err(Error::Refused(format!(
                "the destination is closed for an import from {}. Give that up with `rangekv import abort`",
                earlier.what
            )));
        }
        // A service manager starts the same command again, also when the source has come back empty.
        if may_open_alone(earlier) {
            return Err(Error::Refused(format!(
                "an earlier import has left a complete copy of {source}. {MAY_OPEN}"
            )));
        }
        check_ended(site, name, earlier).await?;
    }
    let record = Restore {
        scope: Some(scope),
        what: source.to_owned(),
        import: Some(Import::default()),
        point_ms: 0,
        ..earlier.unwrap_or_default()
    };
    BulkLoader::take_over(site, name, record).await
}

/// Fails if the Redis databases of `scope` have data.
pub async fn check_empty(site: RestoreTarget<'_>, scope: &Scope) -> Result<()> {
    match site.some_data(scope).await? {
        None => Ok(()),
        Some(found) => Err(Error::Refused(format!(
            "the destination is not empty: it has {found}. Empty it, or import one database into an empty one, with --database N --as M"
        ))),
    }
}

/// Closes the Redis databases of `mapping`, which must be empty.
pub async fn close_databases<'a>(
    site: RestoreTarget<'a>,
    mapping: &KeyMapping,
    source: &str,
) -> Result<BulkLoader<'a>> {
    let scope = mapping.scope();
    let name = match mapping {
        KeyMapping::Database { to, .. } => format!("Redis database {to}"),
        _ => "Redis keyspace".to_owned(),
    };
    restore::check_layout(&site.describe().await?, mapping)?;
    let all = site.records().await?;
    let mut closed = all.values().filter_map(|it| it.scope.as_ref());
    if !closed.any(|it| databases(it).overlaps(databases(&scope))) {
        // First, so that a mistake does not close what clients use.
        check_empty(site, &scope).await?;
    }
    let mut loader = take_over(site, &name, scope.clone(), source).await?;
    if !loader.record.is_checked {
        loader = loader.confirm_empty(check_empty(site, &scope)).await?;
        loader.note().await?;
    }
    Ok(loader)
}

/// Fails if a table of this name exists, unless it waits for an import from `source`. Returns that table.
pub async fn check_free(
    site: RestoreTarget<'_>,
    name: &str,
    source: &str,
) -> Result<Option<TableRecord>> {
    let mut tables = restore::tables(site).await?.into_iter();
    let waits = |it: &TableRecord| {
        !it.deleting && it.restore.as_ref().is_some_and(|it| it.import == source)
    };
    match tables.find(|it| it.name == name) {
        Some(table) if !waits(&table) => Err(Error::Refused(format!(
            "the table {name} exists. Name a new one with --as"
        ))),
        found => Ok(found),
    }
}

/// Becomes the one who loads a table that waits for its items.
pub async fn close_table<'a>(
    site: RestoreTarget<'a>,
    table: &TableRecord,
    source: &str,
) -> Result<BulkLoader<'a>> {
    let ids = table.indexes.iter().map(|index| index.id).chain([table.id]);
    let scope = KeyMapping::Tables(ids.map(|id| (id, id)).collect()).scope();
    let mut loader = take_over(site, &table::record_name(table.id), scope, source).await?;
    // Another process may have finished it since `table` was read.
    let current = table::current(site, table.id).await?;
    loader.record.is_loaded |= current.is_some_and(|it| !is_loading(&it));
    loader.record.is_checked = true;
    Ok(loader)
}

/// Removes what an import has loaded, and its table. Then opens the destination.
pub async fn discard(site: RestoreTarget<'_>, mut loader: BulkLoader<'_>) -> Result<()> {
    let scope = loader.record.scope.clone().unwrap_or_default();
    // A cut-over takes the end of a record for its success. So it must see first that this import can't be opened.
    let import = loader.record.import.get_or_insert_default();
    import.set_phase(Phase::Copying);
    // It fails if another process has taken over.
    loader.note().await?;
    while is_asked(&loader.record, loader.time_ms()) {
        site.world.sleep(PAUSE_US).await;
        loader.note().await?;
    }
    for id in &scope.tables {
        table::amend(site, *id, |table| table.deleting = true).await?;
    }
    // Otherwise what is there belongs to clients.
    if loader.record.is_checked && !loader.record.is_loaded {
        loader.clear(&scope, [everything()]).await?;
    }
    loader.open().await
}

/// Gives up the chosen imports, whether their processes run or not. Returns their sources.
pub async fn abort(site: RestoreTarget<'_>, chosen: &ImportSelection) -> Result<Vec<String>> {
    let (now_ms, found) = (time_ms(site).await?, find(site, chosen).await?);
    if found.values().any(|record| is_asked(record, now_ms)) {
        // The request of a cut-over that has ended lapses.
        site.world.sleep(HOLDS_MS * 1_000).await;
    }
    let now_ms = time_ms(site).await?;
    let mut sources = Vec::new();
    for (name, found) in find(site, chosen).await? {
        let (source, refused) = (found.what, Error::Refused);
        let take_over = || async {
            let record = site.record(&name).await?.filter(|it| it.what == source);
            let mut record =
                record.ok_or_else(|| refused(format!("the import from {source} has ended")))?;
            if is_asked(&record, now_ms) {
                return Err(refused(format!("the cut-over from {source} is under way")));
            }
            let import = record.import.get_or_insert_default();
            import.set_phase(Phase::Copying);
            BulkLoader::take_over(site, &name, record).await
        };
        // The first try may only stop an import that runs (record-never-goes-back).
        let loader = site.persist(take_over).await?;
        discard(site, loader).await?;
        sources.push(source);
    }
    Ok(sources)
}

/// Waits until all frontends serve the scope of the record `name`, which another process has ended.
pub async fn wait_until_served(
    site: RestoreTarget<'_>,
    name: &str,
    record: &Restore,
) -> Result<()> {
    site.wait_for_stores(name).await?;
    super::catalog::published(site, &record.scope.clone().unwrap_or_default().tables).await
}

/// Whether a request to cut over holds at this time.
fn is_asked(record: &Restore, now_ms: u64) -> bool {
    let request = record.cutover.as_ref();
    request.is_some_and(|it| it.until_ms > now_ms)
}

/// Gives a table that has all its items the other settings of `wanted`, and opens it.
pub async fn open_table(
    site: RestoreTarget<'_>,
    loader: BulkLoader<'_>,
    table: &TableRecord,
    wanted: &TableRecord,
) -> Result<()> {
    let now_ms = loader.time_ms();
    let complete = |record: &mut TableRecord| {
        record.restore = None;
        record.ttl_attribute.clone_from(&wanted.ttl_attribute);
        record.deletion_protection = wanted.deletion_protection;
        let streams = wanted.streams.iter().cloned();
        record.streams = streams.map(|it| restore::new_stream(it, now_ms)).collect();
    };
    table::open(site, loader, table, complete).await
}
