//! Checks an archive without a cluster.
//!
//! [`verify`] reads every object that a restore point needs. [`verify_deep`] replays the newest point into a scratch engine, and
//! checks the records there. If the archive has an earlier full backup, it replays the same point from there, too, without the pages of the
//! later full backup. Those were read from the cluster. So a difference shows that entries were lost.

use crate::archive::points::Contents;
use crate::archive::{bytes_of, Archive};
use crate::outside::Progress;
use crate::pb::{ArchivePosition, Catalog};
use crate::replay::{Changes, Mapping, Replay};
use crate::restore::is_whole;
use crate::{time_text, Error};
use rangekv_model::eval::View;
use rangekv_model_dynamo::codec::decode_item;
use rangekv_model_dynamo::index::Index;
use rangekv_model_dynamo::keys::{self, table_end, table_start};
use rangekv_model_dynamo::schema::KeySchema;
use rangekv_model_redis::layout::check::check_all;
use rangekv_proto::internal::TableRecord;
use rangekv_store::engine::{StateEngine, WriteBatch};
use ring::digest::{Context, SHA256};
use std::ops::ControlFlow;

/// What a deep check has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checked {
    /// The time of the restore point, ms since the Unix epoch.
    pub time_ms: u64,
    /// Redis keys, expired ones included.
    pub keys: u64,
    /// Items of all tables.
    pub items: u64,
    /// Entries of all complete indexes.
    pub entries: u64,
    /// Whether a replay from an earlier full backup was compared.
    pub is_compared: bool,
}

/// How a table and its complete indexes are laid out.
pub type Layout = (KeySchema, Vec<Index>);

/// Reads a table's record. The error says what is wrong with it.
pub type LayoutOf<'a> = &'a dyn Fn(&TableRecord) -> Result<Layout, String>;

/// Reads all objects from the oldest full backup on, and checks their checksums, their chain and their batches.
pub async fn verify(archive: &Archive, progress: Progress<'_>) -> Result<Contents, Error> {
    let contents = archive.contents().await?;
    let point = archive.point(&contents.listing, None).await?;
    let first = contents
        .windows
        .first()
        .map_or(point.start.object, |window| window.full_backup);
    let newest = *contents.listing.keys().next_back().expect("it has a point");
    archive
        .check_listed(&contents.listing, first, newest)
        .await?;
    let end = ArchivePosition {
        object: newest,
        batches: archive.read(newest).await?.object.batches.len() as u32,
    };
    let nothing = Mapping::Tables(Vec::new());
    let mut replay = Replay::new(archive, point.archive, &nothing, start_of(first), end);
    let (mut done, total) = (0, bytes_of(&contents.listing, first..));
    while let Some(changes) = replay.next().await? {
        done += changes.stored_bytes;
        progress(done, total);
    }
    Ok(contents)
}

fn start_of(object: u64) -> ArchivePosition {
    ArchivePosition { object, batches: 0 }
}

/// Writes the changes of [`Mapping::Cluster`] to an engine.
pub fn apply(changes: Changes, engine: &dyn StateEngine) {
    let mut batch = WriteBatch {
        puts: changes.writes,
        delete_ranges: Vec::new(),
    };
    for span in changes.cleared.iter() {
        // Most spans are those of pages, and empty. A range tombstone for each would slow all reads down.
        engine.scan(&span.start, &span.end, &mut |_, _| {
            batch
                .delete_ranges
                .push((span.start.clone(), span.end.clone()));
            ControlFlow::Break(())
        });
    }
    engine.write(&batch);
}

/// See the module's documentation. `scratch` is overwritten.
pub async fn verify_deep(
    archive: &Archive,
    contents: &Contents,
    (scratch, layout_of): (&dyn StateEngine, LayoutOf<'_>),
    progress: Progress<'_>,
) -> Result<Checked, Error> {
    let point = archive.point(&contents.listing, None).await?;
    let mut full_backups = contents.windows.iter().rev().map(|it| it.full_backup);
    let earlier = full_backups.find(|full_backup| *full_backup < point.start.object);
    let bytes = |first: u64| bytes_of(&contents.listing, first..=point.end.object);
    let (mut done, total) = (0, bytes(point.start.object) + earlier.map_or(0, bytes));
    let wrong = |why: String| {
        Error::Refused(format!(
            "the restore point of {} is wrong: {why}",
            time_text(point.time_ms)
        ))
    };

    let mut digests = Vec::new();
    for full_backup in earlier.into_iter().chain([point.start.object]) {
        let replay = Replay::new(
            archive,
            point.archive,
            &Mapping::Cluster,
            start_of(full_backup),
            point.end,
        );
        let mut replay = replay.of_one_full_backup();
        while let Some(changes) = replay.next().await? {
            done += changes.stored_bytes;
            apply(changes, scratch);
            progress(done, total);
        }
        digests.extend(earlier.map(|_| digest(scratch)));
    }
    if digests.first() != digests.last() {
        return Err(wrong(
            "it has other records than a replay from the previous full backup".into(),
        ));
    }
    Ok(Checked {
        time_ms: point.time_ms,
        is_compared: earlier.is_some(),
        ..check(scratch, &point.catalog, layout_of).map_err(wrong)?
    })
}

/// The SHA-256 of all records.
fn digest(view: &dyn View) -> Vec<u8> {
    let mut hash = Context::new(&SHA256);
    view.scan(&[], &[], &mut |key, value| {
        for part in [key, value] {
            hash.update(&(part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        ControlFlow::Continue(())
    });
    hash.finish().as_ref().to_vec()
}

/// Checks the records of a restore point. The error names the first that is wrong.
pub fn check(
    view: &dyn View,
    catalog: &Catalog,
    layout_of: LayoutOf<'_>,
) -> Result<Checked, String> {
    let mut checked = Checked::default();
    // Half a restore has half collections.
    if catalog.closed_databases == 0 {
        checked.keys = check_all(view)?;
    }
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
        match result {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    });
    result.map(|()| count)
}

/// Returns the numbers of items, and of entries in indexes.
fn check_table(view: &dyn View, id: u32, (schema, indexes): &Layout) -> Result<(u64, u64), String> {
    let mut expected = vec![0; indexes.len()];
    let items = each_item(view, id, |key, record| {
        let item = decode_item(record)
            .ok_or_else(|| format!("the item at {} does not decode", key.escape_ascii()))?;
        for (index, expected) in indexes.iter().zip(&mut expected) {
            let Some(at) = index.key_of(schema, &item) else {
                continue;
            };
            *expected += 1;
            if view.get(&at).and_then(|entry| decode_item(&entry))
                != Some(index.project(schema, &item))
            {
                return Err(format!(
                    "index {} lacks the item {:?}",
                    index.name,
                    schema.key_in(&item)
                ));
            }
        }
        Ok(())
    })?;
    for (index, expected) in indexes.iter().zip(&expected) {
        let found = each_item(view, index.id, |_, _| Ok(()))?;
        if found != *expected {
            return Err(format!(
                "index {} has {found} entries for {expected} items",
                index.name
            ));
        }
    }
    Ok((items, expected.iter().sum()))
}
