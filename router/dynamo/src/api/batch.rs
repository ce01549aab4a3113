//! BatchGetItem and BatchWriteItem: many independent operations, grouped by range.
//!
//! Operations that a range did not carry out in time are returned as unprocessed. If a range has
//! failed and no operation was carried out, the request fails.

use super::items::{about, check_size, key_of, usable};
use crate::backend::{Backend, RangeSelector, not_understood};
use crate::capacity::{self, CapacityDetail, ConsumedUnits};
use crate::error::{DynamoError, Exception, Result, invalid};
use crate::json::{self, item_json};
use crate::request::{RequestParams, check_table_name, empty, table_of_arn};
use crate::table::{NOT_THE_SCHEMA, check_key, plan};
use crate::{cross_range, indexes};
use bytes::Bytes;
use futures::future::join_all;
use rangekv_model_dynamo::command::{
    DynamoCommand, DynamoReply, ItemAction, ItemOperation, OperationOutput, OperationResult,
};
use rangekv_model_dynamo::fast_path::EncodedItem;
use rangekv_proto::internal::TableRecord;
use rangekv_router::client::ClusterClient;
use serde_json::{Map, Value as Json, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Most keys of a BatchGetItem.
const GETS_MAX: usize = 100;
/// Most requests of a BatchWriteItem.
const WRITES_MAX: usize = 25;
/// Most bytes of the items of a batch.
const BATCH_BYTES_MAX: usize = 16 << 20;
/// Most rounds of grouping. Operations are grouped again if a range has changed meanwhile.
const ROUNDS_MAX: usize = 8;

/// One operation.
struct BatchItem {
    /// The place of its table in the request.
    table: usize,
    key: Bytes,
    verb: ItemAction,
    encoded: Vec<u8>,
}

impl BatchItem {
    fn operation(&self) -> ItemOperation {
        ItemOperation::decode(&self.encoded).expect("it was encoded here")
    }
}

/// BatchGetItem.
pub async fn get<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<Json> {
    let wanted = CapacityDetail::of(&request)?;
    let tables = tables_of(&request)?;
    let kinds = [crate::ExpressionKind::Projection];
    let bodies = tables.values().map(RequestParams::of);
    let bodies = bodies.collect::<Result<Vec<_>>>()?;
    crate::expressions::check_dialect(|name| bodies.iter().any(|body| body.has(name)), &kinds)?;
    let mut drafts = Vec::new();
    for (name, body) in tables.keys().zip(bodies) {
        let parsed = crate::expressions::read(&body, &kinds)?;
        let keys = body.required_array("Keys")?;
        if keys.is_empty() {
            return Err(empty("[]", &format!("requestItems.{name}.member.keys")));
        }
        drafts.push((name, body.flag("ConsistentRead")?, parsed.expressions, keys));
    }
    let total: usize = drafts.iter().map(|(.., keys)| keys.len()).sum();
    if total > GETS_MAX {
        return invalid("Too many items requested for the BatchGetItem call");
    }
    let (mut parts, mut records) = (Vec::with_capacity(total), Vec::new());
    let mut seen = BTreeSet::new();
    for (at, (name, _, expressions, keys)) in drafts.iter().enumerate() {
        let (record, table) = usable(backend, table_of_arn(name)).await?;
        records.push(record);
        for key in *keys {
            let item = json::item(key)?;
            check_key(&table.schema, &item, true)?;
            let mut operation = about(ItemAction::Get, &table, &item);
            operation.expressions = expressions.clone();
            let key = key_of(&operation);
            seen.insert(key.clone()).ok_or_else(duplicates)?;
            parts.push(BatchItem {
                table: at,
                key,
                verb: ItemAction::Get,
                encoded: operation.encode(),
            });
        }
    }
    let (done, left) = run(backend, &parts, true).await?;
    let mut responses = Map::new();
    let mut units = vec![ConsumedUnits::default(); drafts.len()];
    let mut bytes = 0;
    let mut unprocessed = left;
    for (name, ..) in &drafts {
        responses.insert((*name).clone(), json!([]));
    }
    for (part, done) in done {
        let (name, consistent, ..) = &drafts[part.table];
        bytes += done.old_bytes as usize;
        if bytes > BATCH_BYTES_MAX {
            unprocessed.push(part);
            continue;
        }
        units[part.table].table += capacity::read(done.old_bytes.into(), *consistent);
        if let (Some(item), Some(list)) = (&done.old, responses[*name].as_array_mut()) {
            list.push(item_json(item));
        }
    }
    let mut again = Map::new();
    for part in unprocessed {
        let (name, _, _, _) = &drafts[part.table];
        // As in the request, with the keys that are left.
        let entry = again.entry((*name).clone()).or_insert_with(|| {
            let mut body = tables[name.as_str()].clone();
            body["Keys"] = json!([]);
            body
        });
        if let Some(keys) = entry["Keys"].as_array_mut() {
            keys.push(item_json(&part.operation().item));
        }
    }
    let mut response = json!({ "Responses": responses, "UnprocessedKeys": again });
    add_capacity(&mut response, wanted, &records, &units);
    Ok(response)
}

/// BatchWriteItem.
pub async fn write<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<Json> {
    let wanted = CapacityDetail::of(&request)?;
    let metrics = request.choice("ReturnItemCollectionMetrics", &["NONE", "SIZE"])? == "SIZE";
    let tables = tables_of(&request)?;
    let mut drafts = Vec::new();
    for (name, list) in tables {
        let mut writes = Vec::with_capacity(WRITES_MAX);
        for one in json::array(list)? {
            let one = RequestParams::of(one)?;
            let (verb, body, member) =
                match (one.nested("PutRequest")?, one.nested("DeleteRequest")?) {
                    (Some(body), None) => (ItemAction::Put, body, "Item"),
                    (None, Some(body)) => (ItemAction::Delete, body, "Key"),
                    (Some(_), Some(_)) => return invalid(json::SEVERAL_TYPES),
                    (None, None) => return invalid(json::NO_TYPE),
                };
            let item = json::item(body.required(member)?)?;
            check_size(verb, &item)?;
            writes.push((verb, EncodedItem::from(&item)));
        }
        if writes.is_empty() {
            return invalid("The batch write request list for a table cannot be null or empty");
        }
        drafts.push((name.as_str(), writes));
    }
    write_all(backend, drafts, wanted, metrics).await
}

/// Carries out the writes of a BatchWriteItem, given by the names of their tables. `metrics`: whether
/// `ItemCollectionMetrics` are wanted.
pub async fn write_all<B: Backend>(
    backend: &B,
    drafts: Vec<(&str, Vec<(ItemAction, EncodedItem)>)>,
    wanted: CapacityDetail,
    metrics: bool,
) -> Result<Json> {
    let total: usize = drafts.iter().map(|(_, writes)| writes.len()).sum();
    if total > WRITES_MAX {
        return invalid("Too many items requested for the BatchWriteItem call");
    }
    let (mut parts, mut records) = (Vec::with_capacity(total), Vec::new());
    let mut seen = BTreeSet::new();
    let mut names = Vec::new();
    for (at, (name, writes)) in drafts.into_iter().enumerate() {
        let (record, table) = usable(backend, table_of_arn(name)).await?;
        names.push(name);
        let indexes = plan(&record)?.indexes;
        records.push(record);
        for (verb, item) in writes {
            let key = item.key(verb, &table);
            if key.is_none() || verb == ItemAction::Put && !indexes.is_empty() {
                let item = item.decode().expect("it was encoded here");
                check_key(&table.schema, &item, verb != ItemAction::Put)?;
                // The leaders check this, too. But nothing of an invalid batch should be written.
                for index in &indexes {
                    index.check(&item)?;
                }
            }
            let key = key.ok_or_else(|| DynamoError::validation(NOT_THE_SCHEMA))?;
            seen.insert(key.clone()).ok_or_else(duplicates)?;
            parts.push(BatchItem {
                table: at,
                key,
                verb,
                encoded: item.operation(verb, &table),
            });
        }
    }
    let (done, left) = run(backend, &parts, false).await?;
    let mut units = vec![ConsumedUnits::default(); names.len()];
    let mut response = json!({});
    for (part, done) in done {
        units[part.table].add(ConsumedUnits::of_write(&done, 1.0));
        if metrics {
            let item = part.operation().item;
            indexes::add_collection(backend, &records[part.table], &item, &mut response);
        }
    }
    let mut again: Map<String, Json> = Map::new();
    for part in left {
        let entry = again.entry(names[part.table]).or_insert(json!([]));
        if let Some(list) = entry.as_array_mut() {
            let item = item_json(&part.operation().item);
            list.push(match part.verb {
                ItemAction::Put => json!({ "PutRequest": { "Item": item } }),
                _ => json!({ "DeleteRequest": { "Key": item } }),
            });
        }
    }
    response["UnprocessedItems"] = again.into();
    add_capacity(&mut response, wanted, &records, &units);
    Ok(response)
}

fn tables_of<'a>(request: &RequestParams<'a>) -> Result<&'a Map<String, Json>> {
    let tables = json::object(request.required("RequestItems")?)?;
    if tables.is_empty() {
        return Err(empty("{}", "RequestItems"));
    }
    for name in tables.keys() {
        check_table_name(table_of_arn(name))?;
    }
    Ok(tables)
}

fn duplicates() -> DynamoError {
    DynamoError::validation("Provided list of item keys contains duplicates")
}

/// Carries out the operations at these places of `parts`, which seem to lie in one range.
async fn send<B: Backend>(
    backend: &B,
    parts: &[BatchItem],
    group: &[usize],
    read_only: bool,
) -> Result<DynamoReply> {
    let place = RangeSelector::At(parts[group[0]].key.clone());
    let of_group = || group.iter().map(|at| &parts[*at]);
    let encoded: Vec<&[u8]> = of_group().map(|part| &part.encoded[..]).collect();
    let command = DynamoCommand::encode_each(&encoded);
    let reply = backend.encoded_command(place, read_only, command).await?;
    match backend.decode(&reply, read_only)? {
        DynamoReply::NeedsOtherRanges => {
            let operations = of_group().map(BatchItem::operation).collect();
            Box::pin(cross_range::each(backend, operations)).await
        }
        reply => Ok(reply),
    }
}

/// Carries out `parts`, in all their ranges at once. Returns the items that were carried out, with their
/// results, and those that are left. Deletions are sent separately from other writes, because a range whose
/// disk is full carries out nothing else.
async fn run<'p, B: Backend>(
    backend: &B,
    parts: &'p [BatchItem],
    read_only: bool,
) -> Result<(Vec<(&'p BatchItem, OperationOutput)>, Vec<&'p BatchItem>)> {
    let mut todo: Vec<usize> = (0..parts.len()).collect();
    let mut results: Vec<Option<OperationOutput>> = vec![None; parts.len()];
    let mut failure = None;
    for _ in 0..ROUNDS_MAX {
        let mut groups = BTreeMap::<_, Vec<usize>>::new();
        for at in std::mem::take(&mut todo) {
            let range = backend.client().range_of(&parts[at].key);
            let deletes = parts[at].verb == ItemAction::Delete;
            groups.entry((range, deletes)).or_default().push(at);
        }
        let sent = groups
            .values()
            .map(|group| send(backend, parts, group, read_only));
        let replies = join_all(sent).await;
        for (group, reply) in groups.into_values().zip(replies) {
            match reply {
                Ok(DynamoReply::Ended(ended)) if ended.len() == group.len() => {
                    for (at, ended) in group.into_iter().zip(ended) {
                        match ended {
                            OperationResult::Done(found) => results[at] = Some(found),
                            OperationResult::Invalid(why) => return Err(why.into()),
                            other => return Err(not_understood(&DynamoReply::Ended(vec![other]))),
                        }
                    }
                }
                Ok(DynamoReply::OutsideRange) => todo.extend(group),
                Ok(other) => return Err(not_understood(&other)),
                Err(error) if error.kind == Exception::Internal => return Err(error),
                Err(error) => failure = Some(error),
            }
        }
        if todo.is_empty() {
            break;
        }
    }
    let (mut done, mut left) = (Vec::with_capacity(parts.len()), Vec::new());
    for (part, result) in parts.iter().zip(results) {
        match result {
            Some(result) => done.push((part, result)),
            None => left.push(part),
        }
    }
    match failure {
        Some(error) if done.is_empty() => Err(error),
        _ => Ok((done, left)),
    }
}

fn add_capacity(
    response: &mut Json,
    wanted: CapacityDetail,
    records: &[Arc<TableRecord>],
    units: &[ConsumedUnits],
) {
    if wanted != CapacityDetail::None {
        let tables = records.iter().zip(units);
        let list = tables.filter_map(|(record, units)| wanted.json(record, units));
        response["ConsumedCapacity"] = list.collect();
    }
}
