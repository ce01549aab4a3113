//! Query and Scan: both read the ranges of a table or an index, in pages.

use super::item_json;
use super::items::usable;
use crate::backend::{Backend, next_page};
use crate::capacity::{self, CapacityDetail, ConsumedUnits};
use crate::error::{DynamoError, Result, invalid, invalid_parameter};
use crate::expressions::{self, ParsedExpressions};
use crate::indexes;
use crate::json::{ItemSerializer, body};
use crate::key_condition::{self, KeyBounds};
use crate::request::{RequestParams, check_table_name};
use crate::table::{NOT_THE_SCHEMA, check_key};
use bytes::Bytes;
use rangekv_model_dynamo::command::{ScanPageRequest, ScanPageResult, TableInfo};
use rangekv_model_dynamo::expr::ExpressionKind;
use rangekv_model_dynamo::expr::ast::Condition;
use rangekv_model_dynamo::index::SecondaryIndex;
use rangekv_model_dynamo::keys;
use rangekv_model_dynamo::schema::KeyAttribute;
use rangekv_model_dynamo::value::Item;
use rangekv_proto::internal::TableRecord;
use rangekv_router::client::each_range;
use serde::Serialize;
use serde_json::Value as Json;
use std::ops::Range;
use std::slice;
use std::sync::Arc;

/// Most bytes that one page reads ("Paginating table query results", Developer Guide).
pub const PAGE_BYTES_MAX: u32 = 1 << 20;
/// Most segments of a parallel scan.
const SEGMENTS_MAX: i64 = 1_000_000;

const SELECT_CHOICES: [&str; 4] = [
    "ALL_ATTRIBUTES",
    "ALL_PROJECTED_ATTRIBUTES",
    "SPECIFIC_ATTRIBUTES",
    "COUNT",
];

const INVALID_START: &str = "The provided starting key is invalid";

/// `Query`: a page of the items with one partition key.
pub async fn query<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<String> {
    use ExpressionKind::{Filter, KeyCondition, Projection};
    let options = PageOptions::read(&request)?;
    let kinds = [KeyCondition, Filter, Projection];
    let mut parsed = expressions::read(&request, &kinds)?;
    options.check_projection(parsed.projection.is_some())?;
    let Some(condition) = &parsed.key_condition else {
        return invalid(
            "Either the KeyConditions or KeyConditionExpression parameter must be specified in the request.",
        );
    };
    let source = options.source(backend, &parsed).await?;
    let (partition, sort) = source.keys();
    let bounds = key_condition::bounds(source.id(), partition, sort, condition)?;
    if let Some(filter) = &parsed.condition {
        source.check_filter(filter)?;
    }
    let reverse = request.has("ScanIndexForward") && !request.flag("ScanIndexForward")?;
    let start = options.start_key(&source, INVALID_START)?;
    if let Some(start) = &start {
        source.check_start(start, &bounds, reverse)?;
    }
    // The key condition is not sent, so its placeholders are not sent either.
    let sent = &mut parsed.expressions;
    let (filter, projection) = (&sent.condition, &sent.projection);
    sent.names
        .retain(|name, _| uses(filter, name) || uses(projection, name));
    sent.values.retain(|name, _| uses(filter, name));
    let bounds = after(bounds.keys, start, reverse);
    let page = options.answer(backend, &source, bounds, reverse, parsed);
    page.await
}

/// Scan, or one segment of it.
pub async fn scan<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<String> {
    let options = PageOptions::read(&request)?;
    let segment = segment(&request)?;
    let kinds = [ExpressionKind::Filter, ExpressionKind::Projection];
    let parsed = expressions::read(&request, &kinds)?;
    options.check_projection(parsed.projection.is_some())?;
    let source = options.source(backend, &parsed).await?;
    let bounds = match segment {
        None => keys::table_span(source.id()),
        Some((segment, total)) => keys::segment(source.id(), segment, total),
    };
    let invalid_key = match source.index {
        Some(_) => INVALID_START.to_owned(),
        None => format!("{INVALID_START}: {NOT_THE_SCHEMA}"),
    };
    let start = options.start_key(&source, &invalid_key)?;
    if start.as_ref().is_some_and(|key| !bounds.contains(key)) {
        return invalid(format!(
            "{INVALID_START}: Invalid ExclusiveStartKey. Please use ExclusiveStartKey with correct Segment. TotalSegments and Segment do not match the key"
        ));
    }
    let bounds = after(bounds, start, false);
    let page = options.answer(backend, &source, bounds, false, parsed);
    page.await
}

/// Whether the expression has the placeholder.
fn uses(expression: &Option<String>, placeholder: &str) -> bool {
    let text = expression.as_deref().unwrap_or_default();
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.match_indices(placeholder)
        .any(|(at, _)| !text[at + placeholder.len()..].starts_with(is_word))
}

/// The table or index that a page is read from.
struct PageSource {
    record: Arc<TableRecord>,
    table: TableInfo,
    index: Option<SecondaryIndex>,
    /// Whether the request wants attributes that the index lacks.
    fetches: bool,
}

impl PageSource {
    fn id(&self) -> u32 {
        self.index.as_ref().map_or(self.table.id, |index| index.id)
    }

    /// The attributes of the partition key and of the sort key.
    fn keys(&self) -> (&[KeyAttribute], &[KeyAttribute]) {
        let schema = &self.table.schema;
        match &self.index {
            Some(index) => (&index.partition, &index.sort),
            None => (slice::from_ref(&schema.partition), schema.sort.as_slice()),
        }
    }

    /// The attributes of a stored key, in their order there. `LastEvaluatedKey` has these.
    fn stored(&self) -> impl Iterator<Item = &KeyAttribute> {
        let own = self.index.iter().flat_map(SecondaryIndex::attributes);
        own.chain(self.table.schema.attributes())
    }

    /// The stored key of a `LastEvaluatedKey`; `None` if it has other attributes.
    fn key_of(&self, last: &Item) -> Option<Bytes> {
        let schema = &self.table.schema;
        check_key(schema, last, false).ok()?;
        let is_stored = |name: &String| self.stored().any(|a| a.name == *name);
        if !last.keys().all(is_stored) {
            return None;
        }
        match &self.index {
            Some(index) => index.key_of(schema, last),
            None => self.table.key_of(last),
        }
    }

    /// Refuses the start key of a Query unless it lies within the bounds, and another key can follow it there.
    fn check_start(&self, start: &Bytes, bounds: &KeyBounds, reverse: bool) -> Result<()> {
        if bounds.keys.contains(start) && !is_last(&bounds.keys, start, reverse) {
            return Ok(());
        }
        let is_only = bounds.keys == (start.clone()..keys::after_prefix(start));
        let has_one_item = self.index.is_none() && self.table.schema.sort.is_none();
        invalid(if is_only || has_one_item {
            "The provided exclusive start key is invalid"
        } else if start.starts_with(&bounds.partition) {
            "The provided starting key does not match the range key predicate"
        } else {
            "The provided starting key is outside query boundaries based on provided conditions"
        })
    }

    /// Refuses the filter of a Query if it names key attributes. They belong in the key condition.
    fn check_filter(&self, filter: &Condition) -> Result<()> {
        let (partition, sort) = self.keys();
        let mut wrong = None;
        filter.paths(&mut |path| {
            let mut keys = partition.iter().chain(sort);
            wrong = wrong.or(keys.find(|key| key.name == path.attribute));
        });
        match (wrong, &self.index) {
            (Some(KeyAttribute { name, .. }), _) => invalid(format!(
                "Filter Expression can only contain non-primary key attributes: Primary key attribute: {name}"
            )),
            (None, Some(index)) => indexes::read::check_filter(index, &self.table.schema, filter),
            (None, None) => Ok(()),
        }
    }
}

/// The options that Query and Scan have in common.
struct PageOptions {
    table: String,
    index: Option<String>,
    limit: Option<u32>,
    consistent: bool,
    select: Option<&'static str>,
    start: Option<Item>,
    wanted: CapacityDetail,
}

impl PageOptions {
    fn read(request: &RequestParams<'_>) -> Result<PageOptions> {
        let table = request.table_name()?.to_owned();
        let index = request.parsed("IndexName", check_table_name)?;
        let limit = request.bounded("Limit", 1, i32::MAX.into())?;
        let select = request.optional_choice("Select", &SELECT_CHOICES)?;
        if select == Some("ALL_PROJECTED_ATTRIBUTES") && index.is_none() {
            return invalid_parameter(
                "ALL_PROJECTED_ATTRIBUTES can be used only when Querying using an IndexName",
            );
        }
        Ok(PageOptions {
            table,
            index: index.map(str::to_owned),
            limit: limit.map(|n| n as u32),
            consistent: request.flag("ConsistentRead")?,
            select,
            start: request.item("ExclusiveStartKey")?,
            wanted: CapacityDetail::of(request)?,
        })
    }

    fn check_projection(&self, projects: bool) -> Result<()> {
        let why = match self.select {
            Some(select @ ("ALL_ATTRIBUTES" | "ALL_PROJECTED_ATTRIBUTES" | "COUNT")) if projects => {
                let what = if select == "COUNT" { "only the Count" } else { select };
                format!("Cannot specify the AttributesToGet when choosing to get {what}")
            }
            Some("SPECIFIC_ATTRIBUTES") if !projects => {
                "Must specify the AttributesToGet or ProjectionExpression when choosing to get SPECIFIC_ATTRIBUTES".into()
            }
            _ => return Ok(()),
        };
        invalid(why)
    }

    async fn source<B: Backend>(
        &self,
        backend: &B,
        parsed: &ParsedExpressions,
    ) -> Result<PageSource> {
        let (record, table) = usable(backend, &self.table).await?;
        let mut source = PageSource {
            record,
            table,
            index: None,
            fetches: false,
        };
        let Some(name) = &self.index else {
            return Ok(source);
        };
        let found = indexes::read::find(backend, &mut source.record, name).await?;
        if self.consistent && !found.local {
            return invalid("Consistent reads are not supported on global secondary indexes");
        }
        let index = source.index.insert(indexes::model(&found)?);
        let all = self.select == Some("ALL_ATTRIBUTES");
        let paths = parsed.projection.as_deref();
        match indexes::read::check_wanted(index, &source.table.schema, all, paths) {
            Err(_) if found.local => source.fetches = true,
            checked => checked?,
        }
        Ok(source)
    }

    /// The key of `ExclusiveStartKey`. `invalid_key` is the error for one with other attributes or types than `source` has.
    fn start_key(&self, source: &PageSource, invalid_key: &str) -> Result<Option<Bytes>> {
        let key = |item| {
            let key = source.key_of(item);
            key.ok_or_else(|| DynamoError::validation(invalid_key))
        };
        self.start.as_ref().map(key).transpose()
    }

    async fn answer<B: Backend>(
        &self,
        backend: &B,
        source: &PageSource,
        bounds: Range<Bytes>,
        reverse: bool,
        parsed: ParsedExpressions,
    ) -> Result<String> {
        let count_only = self.select == Some("COUNT");
        let page = ScanPageRequest {
            table: source.table.clone(),
            start: bounds.start.clone(),
            end: bounds.end.clone(),
            reverse,
            items_max: self.limit.unwrap_or(u32::MAX),
            bytes_max: PAGE_BYTES_MAX,
            expressions: parsed.expressions,
            count_only,
        };
        let (found, fetched) = match source.index.as_ref().filter(|_| source.fetches) {
            Some(index) => {
                indexes::read::fetch(backend, index, page, parsed.projection.as_deref()).await?
            }
            None => (scan_ranges(backend, page).await?, Vec::new()),
        };
        let read = |bytes: u32| capacity::read(bytes.into(), self.consistent);
        let units = match &source.index {
            None => ConsumedUnits::of(read(found.bytes)),
            Some(index) => ConsumedUnits {
                table: fetched.iter().fold(0.0, |sum, bytes| sum + read(*bytes)),
                indexes: [(index.id, read(found.bytes))].into(),
            },
        };
        let unreadable = || DynamoError::internal("an unreadable key");
        let decode = |key: &Bytes| keys::decode(source.stored(), key).ok_or_else(unreadable);
        // A key that nothing can follow would be refused as a start key.
        let last = found.stopped_at.as_ref();
        let last = last.filter(|key| !is_last(&bounds, key, reverse));
        let last = last.map(decode).transpose()?;
        let summary = body(&PageMetadata {
            count: found.count,
            scanned_count: found.scanned,
            last_evaluated_key: last.as_ref().map(ItemSerializer),
            consumed_capacity: self.wanted.json(&source.record, &units),
        })?;
        if count_only {
            return Ok(summary);
        }
        let mut text = br#"{"Items":"#.to_vec();
        item_json::write(&mut text, &found.items).ok_or_else(damaged)?;
        text.push(b',');
        text.extend_from_slice(&summary.as_bytes()[1..]);
        String::from_utf8(text).map_err(|_| damaged())
    }
}

/// The error for a page with an item that can't be read.
pub fn damaged() -> DynamoError {
    DynamoError::internal("an unreadable item")
}

/// The answer to a Query or Scan, except for its items.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct PageMetadata<'a> {
    count: u32,
    scanned_count: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_evaluated_key: Option<ItemSerializer<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumed_capacity: Option<Json>,
}

fn segment(request: &RequestParams<'_>) -> Result<Option<(u32, u32)>> {
    let segment = request.bounded("Segment", 0, SEGMENTS_MAX - 1)?;
    let total = request.bounded("TotalSegments", 1, SEGMENTS_MAX)?;
    let why = match (segment, total) {
        (None, None) => return Ok(None),
        (Some(segment), Some(total)) if segment < total => {
            return Ok(Some((segment as u32, total as u32)))
        }
        (Some(segment), Some(total)) => format!(
            "The Segment parameter is zero-based and must be less than parameter TotalSegments: Segment: {segment} is not less than TotalSegments: {total}"
        ),
        (None, _) => "The Segment parameter is required but was not present in the request when parameter TotalSegments is present".into(),
        (_, None) => "The TotalSegments parameter is required but was not present in the request when Segment parameter is present".into(),
    };
    invalid(why)
}

/// The rest of `bounds` behind the last item of the previous page.
pub fn after(bounds: Range<Bytes>, last: Option<Bytes>, reverse: bool) -> Range<Bytes> {
    match last {
        None => bounds,
        Some(last) if reverse => bounds.start..last,
        Some(last) => keys::after_prefix(&last)..bounds.end,
    }
}

/// Whether no key can follow `key` within `bounds`.
fn is_last(bounds: &Range<Bytes>, key: &Bytes, reverse: bool) -> bool {
    after(bounds.clone(), Some(key.clone()), reverse).is_empty()
}

/// Scans as many ranges as one page takes.
pub async fn scan_ranges<B: Backend>(
    backend: &B,
    mut left: ScanPageRequest,
) -> Result<ScanPageResult> {
    let mut all = ScanPageResult::default();
    let mut ranges = each_range(left.start.clone()..left.end.clone());
    while let Some(found) = next_page(backend, &mut ranges, &left).await? {
        all.count += found.count;
        all.scanned += found.scanned;
        all.bytes += found.bytes;
        all.items.append(found.items);
        if found.stopped_at.is_some() {
            all.stopped_at = found.stopped_at;
            break;
        }
        left.items_max -= found.scanned;
        left.bytes_max -= found.bytes.min(left.bytes_max - 1);
    }
    Ok(all)
}
