//! Work on tables that no client waits for: publishing plans, filling indexes, and removing what is deleted or expired.
//!
//! Each function may run twice, on several nodes at once, or with a record that is out of date, and may be cut off at
//! any point. So the node that does this work needs no handover.
//!
//! Invariants:
//! - published-before-filled: a backfill begins when all ranges have a plan with the index. From then on each write keeps
//!   its own entry.
//! - published-before-dropped: the entries of an index are removed when no range has a plan with the index.

use super::backend::{Backend, ask_next, next_page, not_understood};
use super::error::{DynamoError, Result};
use super::{streams, table};
use crate::api::{items, pages, tables};
use bytes::Bytes;
use rangekv_model_dynamo::command::{
    DynamoCommand, DynamoReply, ItemAction, ItemOperation, OperationExpressions, ScanPageRequest,
    TableInfo,
};
use rangekv_model_dynamo::number::Number;
use rangekv_model_dynamo::restore_record::is_loading;
use rangekv_model_dynamo::value::DynamoValue;
use rangekv_model_dynamo::{EXPIRY_AGE_MAX_SECONDS, keys};
use rangekv_proto::internal::TableRecord;
use rangekv_proto::internal::placement_command::{Kind, RemoveTable};
use rangekv_router::client::{RangeIterator, each_range};

/// Records that one command removes at most.
pub(super) const DROP_MAX: u32 = 1_000;
/// Bytes of the items that one step of a backfill or of expiry looks at.
const STEP_BYTES_MAX: u32 = 512 << 10;
/// Steps of a backfill between two notes of its progress in the catalog.
const FILL_STEPS: usize = 25;

/// The progress of a scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ItemCounts {
    /// The items that it has looked at.
    pub scanned: u64,
    /// Those of them that it has indexed or removed.
    pub done: u64,
}

/// Gives all ranges of a table the plan of `record`, unless they have it. Returns the record as it is then.
pub async fn publish<B: Backend>(backend: &B, record: &TableRecord) -> Result<TableRecord> {
    if table::is_published(record) {
        return Ok(record.clone());
    }
    let command = DynamoCommand::Publish(record.id, table::plan(record)?);
    // plan-never-goes-back: from left to right.
    let mut ranges = each_range(keys::table_span(record.id));
    while !ranges.is_done() {
        ask_next(backend, &mut ranges, false, |_| command.clone()).await?;
    }
    let closed = streams::close(backend, record).await?;
    amend(backend, record, |current| {
        current.published_version = current.published_version.max(record.plan_version);
        current.creating = false;
        let all = current.streams.iter_mut().flat_map(|s| &mut s.generations);
        for generation in all.filter(|g| g.closed_ms == 0 && closed.contains(&g.id)) {
            generation.closed_ms = backend.now_ms();
        }
    })
    .await
}

/// Fills the table's new index, if it has one, in steps of `step_items` items. Returns how many items it has looked at.
pub async fn fill<B: Backend>(backend: &B, record: &TableRecord, step_items: u32) -> Result<u64> {
    let (table, end) = (table::model(record)?, keys::table_end(record.id));
    let (mut record, mut filled) = (record.clone(), 0);
    loop {
        // published-before-filled
        record = publish(backend, &record).await?;
        if !table::is_published(&record) {
            continue;
        }
        let mut indexes = record.indexes.iter().filter(|_| !record.deleting);
        let Some((id, mut backfill)) = indexes.find_map(|i| Some((i.id, i.backfill.clone()?)))
        else {
            return Ok(filled);
        };
        let mut ranges = each_range(keys::table_start(table.id).max(backfill.next)..end.clone());
        let all = OperationExpressions::default();
        for _ in 0..FILL_STEPS {
            if ranges.is_done() {
                break;
            }
            let step = visit(
                backend,
                &table,
                &mut ranges,
                step_items,
                ItemAction::Fill,
                &all,
            );
            let count = step.await?.done;
            filled += count;
            backfill.items += count;
            backend.pause().await;
        }
        backfill.next = ranges.rest.start;
        record = amend(backend, &record, |current| {
            for index in current.indexes.iter_mut().filter(|index| index.id == id) {
                if matches!(&index.backfill, Some(known) if known.next < backfill.next) {
                    index.backfill = (backfill.next < end).then(|| backfill.clone());
                }
            }
        })
        .await?;
    }
}

/// Looks at the next `step_items` items of `ranges`, and removes those whose time to live is over.
pub async fn expire<B: Backend>(
    backend: &B,
    record: &TableRecord,
    ranges: &mut RangeIterator,
    step_items: u32,
) -> Result<ItemCounts> {
    let table = table::model(record)?;
    let now = (backend.now_ms() / 1000) as i64;
    let number = |n: i64| DynamoValue::N(Number::parse(&n.to_string()).expect("an integer"));
    let is_over = OperationExpressions {
        condition: Some("#at >= :oldest AND #at < :now".into()),
        names: [("#at".into(), record.ttl_attribute.clone())].into(),
        values: [
            (":oldest".into(), number(now - EXPIRY_AGE_MAX_SECONDS)),
            (":now".into(), number(now)),
        ]
        .into(),
        ..OperationExpressions::default()
    };
    visit(
        backend,
        &table,
        ranges,
        step_items,
        ItemAction::Expire,
        &is_over,
    )
    .await
}

/// Looks at the next items of `ranges`, up to `items_max` of one range, and does `verb` to those that fulfil `condition`.
async fn visit<B: Backend>(
    backend: &B,
    table: &TableInfo,
    ranges: &mut RangeIterator,
    items_max: u32,
    verb: ItemAction,
    condition: &OperationExpressions,
) -> Result<ItemCounts> {
    let mut expressions = condition.clone();
    let mut projection = Vec::new();
    for (name, key) in ["#p", "#s"].into_iter().zip(table.schema.attributes()) {
        expressions.names.insert(name.to_owned(), key.name.clone());
        projection.push(name);
    }
    expressions.projection = Some(projection.join(","));
    let page = ScanPageRequest {
        table: table.clone(),
        start: ranges.rest.start.clone(),
        end: ranges.rest.end.clone(),
        reverse: false,
        items_max,
        bytes_max: STEP_BYTES_MAX,
        expressions,
        count_only: false,
    };
    let Some(found) = next_page(backend, ranges, &page).await? else {
        return Ok(ItemCounts::default());
    };
    // An item may change meanwhile. So its leader reads it again, and checks the condition again.
    let operation = |key| ItemOperation {
        expressions: condition.clone(),
        ..items::about(verb, table, key)
    };
    let keys = found.items.decode().ok_or_else(pages::damaged)?;
    let ended = items::each(backend, keys.iter().map(operation).collect()).await?;
    Ok(ItemCounts {
        scanned: found.scanned.into(),
        done: ended.iter().filter(|one| one.is_done()).count() as u64,
    })
}

/// Removes the entries of the deleted index `id`, and then its name. Returns how many records it has seen go.
pub async fn drop_index<B: Backend>(backend: &B, record: &TableRecord, id: u32) -> Result<u64> {
    // published-before-dropped
    publish(backend, record).await?;
    let removed = drop_records(backend, id).await?;
    amend(backend, record, |current| {
        current.indexes.retain(|index| index.id != id)
    })
    .await?;
    Ok(removed)
}

/// Removes the items and indexes of a deleted table, and then its name. Returns how many records it has seen go.
pub async fn drop_table<B: Backend>(backend: &B, record: &TableRecord) -> Result<u64> {
    // published-before-dropped
    publish(backend, record).await?;
    let mut removed = drop_records(backend, record.id).await?;
    for index in &record.indexes {
        removed += drop_records(backend, index.id).await?;
    }
    forget(backend, record).await?;
    Ok(removed)
}

/// Frees the name of a deleted table. Its record goes too, unless it has streams.
pub(super) async fn forget<B: Backend>(backend: &B, record: &TableRecord) -> Result<()> {
    let remove = Kind::RemoveTable(RemoveTable { id: record.id });
    let removed = backend.change(remove).await?;
    removed.map(drop).map_err(DynamoError::internal)
}

/// Removes all records under the id of a table or an index. Returns how many it has seen go.
pub async fn drop_records<B: Backend>(backend: &B, table: u32) -> Result<u64> {
    let (span, max) = (keys::table_span(table), DROP_MAX);
    remove(backend, span, false, |_| DynamoCommand::Drop { table, max }).await
}

/// Sends commands that remove records to all of `span`, each from where the last one ended. Returns how many went.
pub async fn remove<B: Backend>(
    backend: &B,
    span: std::ops::Range<Bytes>,
    read_only: bool,
    command: impl Fn(Bytes) -> DynamoCommand,
) -> Result<u64> {
    let (mut ranges, mut removed) = (each_range(span), 0);
    while let Some(reply) =
        ask_next(backend, &mut ranges, read_only, |rest| command(rest.start)).await?
    {
        match reply {
            DynamoReply::Removed(count, _) => removed += u64::from(count),
            other => return Err(not_understood(&other)),
        }
        backend.pause().await;
    }
    Ok(removed)
}

/// Gives up the restore or import of a table, unless it has ended: clients may then have written to the table.
pub async fn delete_if_loading<B: Backend>(backend: &B, of: &TableRecord) -> Result<TableRecord> {
    amend(backend, of, |it| it.deleting |= is_loading(it)).await
}

/// Changes the current record of the table of `record`, but not that of a later table with the same name.
pub async fn amend<B: Backend>(
    backend: &B,
    record: &TableRecord,
    edit: impl Fn(&mut TableRecord),
) -> Result<TableRecord> {
    let absent = || table::table_not_found(&record.name);
    tables::change(backend, &record.name, absent, |current| {
        if current.id != record.id {
            return Err(absent());
        }
        edit(current);
        Ok(())
    })
    .await
}
