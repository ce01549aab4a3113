//! Reads a secondary index for Query and Scan.
//!
//! A filter sees the projected attributes alone. If a request for a local index wants others as well, the gateway fetches
//! the items of the entries that pass.

use crate::api::items;
use crate::api::pages::{PAGE_BYTES_MAX, after, damaged, scan_ranges};
use crate::backend::{Backend, not_understood};
use crate::error::{DynamoError, Exception, Result, invalid, invalid_parameter};
use rangekv_model_dynamo::command::{
    DynamoReply, ItemAction, OperationResult, ScanPageRequest, ScanPageResult,
};
use rangekv_model_dynamo::expr::ast::Condition;
use rangekv_model_dynamo::expr::path::{DocumentPath, project};
use rangekv_model_dynamo::index::SecondaryIndex;
use rangekv_model_dynamo::schema::KeySchema;
use rangekv_model_dynamo::value::{Item, item_size};
use rangekv_proto::internal::{IndexRecord, TableRecord};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Items that are fetched at once. A page may be larger than its bound by so many.
const FETCHED_MAX: u32 = 25;
/// How often entries are read while their items change before they are fetched.
const FETCH_TRIES_MAX: u32 = 8;

/// The index of this name, if it can be read. If this gateway's `record` says no, it is replaced by the catalog's.
pub async fn find<B: Backend>(
    backend: &B,
    record: &mut Arc<TableRecord>,
    name: &str,
) -> Result<IndexRecord> {
    let find_index = |record: &TableRecord| {
        let mut kept = record.indexes.iter().filter(|it| !it.deleting);
        invalid(match kept.find(|it| it.name == name) {
            Some(index) if index.backfill.is_none() => return Ok(index.clone()),
            Some(_) => format!("Cannot read from backfilling global secondary index: {name}"),
            None => format!("The table does not have the specified index: {name}"),
        })
    };
    if let Ok(index) = find_index(record) {
        return Ok(index);
    }
    let mut tables = backend.tables().await?.into_iter();
    if let Some(current) = tables.find(|it| it.id == record.id) {
        *record = current.into();
    }
    find_index(record)
}

/// The attributes of `paths` that the index does not project, as a list; `None` if it projects all.
fn unprojected<'a>(
    index: &SecondaryIndex,
    schema: &KeySchema,
    paths: impl IntoIterator<Item = &'a DocumentPath>,
) -> Option<String> {
    let names = paths.into_iter().map(|path| path.attribute.as_str());
    let names: BTreeSet<&str> = names.filter(|name| !index.projects(schema, name)).collect();
    (!names.is_empty()).then(|| Vec::from_iter(names).join(", "))
}

/// Refuses the filter of a Query if the entries can't decide it.
pub fn check_filter(index: &SecondaryIndex, schema: &KeySchema, filter: &Condition) -> Result<()> {
    let mut paths = Vec::new();
    filter.paths(&mut |path| paths.push(path));
    match unprojected(index, schema, paths) {
        None => Ok(()),
        Some(names) => invalid_parameter(format!(
            "Secondary index {} does not project one or more filter attributes: [{names}]",
            index.name
        )),
    }
}

/// Refuses a request for attributes that the entries lack, as is right for a global index.
pub fn check_wanted(
    index: &SecondaryIndex,
    schema: &KeySchema,
    wants_all: bool,
    projection: Option<&[DocumentPath]>,
) -> Result<()> {
    let name = &index.name;
    let why = match unprojected(index, schema, projection.unwrap_or_default()) {
        Some(names) => format!("Global secondary index {name} does not project [{names}]"),
        None if wants_all && index.included.is_some() => format!(
            "Select type ALL_ATTRIBUTES is not supported for global secondary index {name} because its projection type is not ALL"
        ),
        None => return Ok(()),
    };
    invalid_parameter(why)
}

/// Reads a page of an index, with items in place of their entries. Also returns the bytes of each item.
pub async fn fetch<B: Backend>(
    backend: &B,
    index: &SecondaryIndex,
    mut left: ScanPageRequest,
    projection: Option<&[DocumentPath]>,
) -> Result<(ScanPageResult, Vec<u32>)> {
    left.expressions.projection = None;
    let limit = left.items_max;
    let (mut all, mut sizes, mut fetched) = (ScanPageResult::default(), Vec::new(), 0);
    loop {
        left.items_max = FETCHED_MAX.min(limit - all.scanned);
        let (found, items) = fetch_some(backend, index, &left).await?;
        all.scanned += found.scanned;
        all.bytes += found.bytes;
        for item in items {
            let bytes = item_size(&item) as u32;
            sizes.push(bytes);
            fetched += bytes;
            all.count += 1;
            let shown = projection.map(|paths| project(&item, paths));
            all.items.push(&shown.unwrap_or(item));
        }
        if found.stopped_at.is_none()
            || all.scanned == limit
            || all.bytes + fetched >= PAGE_BYTES_MAX
        {
            all.stopped_at = found.stopped_at;
            return Ok((all, sizes));
        }
        let rest = after(left.start..left.end, found.stopped_at, left.reverse);
        (left.start, left.end) = (rest.start, rest.end);
    }
}

/// Reads entries and then their items, until both agree. If an item changes every time, the request is throttled, and the
/// client tries again.
async fn fetch_some<B: Backend>(
    backend: &B,
    index: &SecondaryIndex,
    page: &ScanPageRequest,
) -> Result<(ScanPageResult, Vec<Item>)> {
    let (table, schema) = (&page.table, &page.table.schema);
    for _ in 0..FETCH_TRIES_MAX {
        let found = scan_ranges(backend, page.clone()).await?;
        let (entries, mut agreed) = (found.items.decode().ok_or_else(damaged)?, Vec::new());
        let gets = entries
            .iter()
            .map(|entry| items::about(ItemAction::Get, table, entry));
        let ended = items::each(backend, gets.collect()).await?;
        for (entry, ended) in entries.iter().zip(ended) {
            let OperationResult::Done(done) = ended else {
                return Err(not_understood(&DynamoReply::Ended(vec![ended])));
            };
            // Without a filter, only its place decides whether an item belongs on the page.
            agreed.extend(done.old.filter(|item| match page.expressions.condition {
                None => index.key_of(schema, item) == index.key_of(schema, entry),
                Some(_) => index.project(schema, item) == *entry,
            }));
        }
        if agreed.len() == entries.len() {
            return Ok((found, agreed));
        }
    }
    let name = &index.name;
    let why = format!("the entries of index {name} change faster than their items can be fetched");
    Err(DynamoError::new(Exception::Throttling, why))
}
