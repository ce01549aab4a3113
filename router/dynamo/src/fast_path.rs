//! The fast path for [plain](rangekv_model_dynamo::fast_path) requests: `GetItem`, `PutItem`, `DeleteItem` and
//! `BatchWriteItem` without expressions. Their JSON is read by serde, and their items stay encoded.
//!
//! Invariants:
//! - A request gets the same answer on either path (plain-is-the-same).
//! - A request leaves the fast path only while nothing is written.

use super::CallerContext;
use super::backend::{Backend, RangeSelector, not_understood};
use super::capacity::{self, CapacityDetail, ConsumedUnits};
use super::error::Result;
use super::request::check_table_name;
use crate::api::item_parser::read;
use crate::api::items::{only, usable};
use crate::api::pages::damaged;
use crate::api::{batch, item_json};
use rangekv_model_dynamo::command::{DynamoReply, ItemAction};
use rangekv_model_dynamo::fast_path::{EncodedItem, FastPathResult};
use rangekv_model_dynamo::value::ITEM_BYTES_MAX;
use serde::Deserialize;
use serde::de::{Deserializer, Error};
use std::collections::BTreeMap;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct SingleItemBody<'a> {
    table_name: &'a str,
    item: Option<EncodedItemField>,
    key: Option<EncodedItemField>,
    #[serde(default)]
    consistent_read: bool,
    #[serde(default, deserialize_with = "wanted")]
    return_consumed_capacity: CapacityDetail,
}

#[derive(Deserialize)]
#[serde(transparent)]
struct EncodedItemField(#[serde(deserialize_with = "read")] EncodedItem);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct BatchWriteBody<'a> {
    #[serde(borrow)]
    request_items: BTreeMap<&'a str, Vec<BatchWriteEntry>>,
    #[serde(default, deserialize_with = "wanted")]
    return_consumed_capacity: CapacityDetail,
}

// These are enums, because serde reads a struct from an array as well.
#[derive(Deserialize)]
enum BatchWriteEntry {
    PutRequest(PutRequestBody),
    DeleteRequest(DeleteRequestBody),
}

#[derive(Deserialize)]
enum PutRequestBody {
    Item(EncodedItemField),
}

#[derive(Deserialize)]
enum DeleteRequestBody {
    Key(EncodedItemField),
}

fn wanted<'de, D: Deserializer<'de>>(input: D) -> Result<CapacityDetail, D::Error> {
    CapacityDetail::named(Deserialize::deserialize(input)?)
        .ok_or_else(|| Error::custom("no such choice"))
}

/// Answers a request if it is plain and valid. `None` = it must take the general path.
pub async fn answer<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    operation: &str,
    body: &[u8],
) -> Option<Result<String>> {
    let verb = match operation {
        "GetItem" => Some(ItemAction::Get),
        "PutItem" => Some(ItemAction::Put),
        "DeleteItem" => Some(ItemAction::Delete),
        "BatchWriteItem" => None,
        _ => return None,
    };
    // No item in such a body is too large.
    let body = Some(body).filter(|body| body.len() <= ITEM_BYTES_MAX)?;
    let text = std::str::from_utf8(body).ok()?;
    // Most requests that are not plain need not be read twice.
    if !text.starts_with('{') || text.contains("Expression\"") {
        return None;
    }
    let may_use = |table: &str| {
        let access = caller.access.as_ref();
        check_table_name(table).is_ok() && access.is_none_or(|it| it.allows(operation, table, None))
    };
    if let Some(verb) = verb {
        let request = serde_json::from_str::<SingleItemBody<'_>>(text).ok();
        let request = request.filter(|request| may_use(request.table_name))?;
        return single(backend, verb, &request).await.transpose();
    }
    let request: BatchWriteBody<'_> = serde_json::from_str(text).ok()?;
    let tables = request.request_items;
    if tables.is_empty() || !tables.keys().all(|table| may_use(table)) {
        return None;
    }
    let write = |write| match write {
        BatchWriteEntry::PutRequest(PutRequestBody::Item(item)) => (ItemAction::Put, item.0),
        BatchWriteEntry::DeleteRequest(DeleteRequestBody::Key(key)) => (ItemAction::Delete, key.0),
    };
    let of_table = |(name, all): (_, Vec<_>)| (name, all.into_iter().map(write).collect());
    let tables: Vec<(_, Vec<_>)> = tables.into_iter().map(of_table).collect();
    if tables.iter().any(|(_, writes)| writes.is_empty()) {
        return None;
    }
    let wanted = request.return_consumed_capacity;
    let answer = Box::pin(batch::write_all(backend, tables, wanted, false)).await;
    Some(answer.map(|json| json.to_string()))
}

async fn single<B: Backend>(
    backend: &B,
    verb: ItemAction,
    request: &SingleItemBody<'_>,
) -> Result<Option<String>> {
    let read_only = verb == ItemAction::Get;
    let item = match (verb, &request.item, &request.key) {
        (ItemAction::Put, Some(item), None)
        | (ItemAction::Get | ItemAction::Delete, None, Some(item)) => &item.0,
        _ => return Ok(None),
    };
    let (record, table) = usable(backend, request.table_name).await?;
    // Writes to a table with indexes or a stream may have to begin as transactions.
    let key = item.key(verb, &table);
    let Some(key) = key.filter(|_| read_only || record.plan_version == 0) else {
        return Ok(None);
    };
    let (place, command) = (RangeSelector::At(key), item.command(verb, &table));
    let reply = backend.encoded_command(place, read_only, command).await?;
    let mut text = Vec::with_capacity(2 * reply.len());
    text.push(b'{');
    let units = if read_only {
        let Some(found) = FastPathResult::read(&reply) else {
            return Err(not_understood(&backend.decode(&reply, true)?));
        };
        if let Some(item) = found.item {
            text.extend_from_slice(br#""Item":"#);
            item_json::write_one(&mut text, item).ok_or_else(damaged)?;
            backend.reserve(text.capacity())?;
        }
        let bytes = found.old_bytes.into();
        ConsumedUnits::of(capacity::read(bytes, request.consistent_read))
    } else {
        match backend.decode(&reply, false)? {
            DynamoReply::NeedsOtherRanges => return Ok(None),
            reply => ConsumedUnits::of_write(&only(reply)?, 1.0),
        }
    };
    if let Some(capacity) = request.return_consumed_capacity.json(&record, &units) {
        let comma = if text.len() > 1 { "," } else { "" };
        text.extend_from_slice(format!(r#"{comma}"ConsumedCapacity":{capacity}"#).as_bytes());
    }
    text.push(b'}');
    String::from_utf8(text).map(Some).map_err(|_| damaged())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ITEM: &str = r#"{"s": {"S": "\u00e9\n"}, "n": {"N": "1"}, "m": {"M": {"x": {"NULL": true}}}, "b": {"BOOL": true}}"#;

    #[test]
    fn requests_as_sdks_write_them_are_plain() {
        let put =
            format!(r#"{{"TableName": "tab", "Item": {ITEM}, "ReturnConsumedCapacity": "TOTAL"}}"#);
        let put: SingleItemBody<'_> = serde_json::from_str(&put).unwrap();
        let item = super::super::json::item(&serde_json::from_str(ITEM).unwrap()).unwrap();
        assert_eq!(put.item.unwrap().0, EncodedItem::from(&item));
        let batch =
            format!(r#"{{"RequestItems": {{"tab": [{{"PutRequest": {{"Item": {ITEM}}}}}]}}}}"#);
        assert!(serde_json::from_str::<BatchWriteBody<'_>>(&batch).is_ok());
    }

    #[test]
    fn what_a_tree_of_json_would_read_otherwise_is_not_plain() {
        for item in [
            r#"{"a": {"S": "1"}, "a": {"S": "2"}}"#,
            r#"{"a": {"S": "1", "S": "2"}}"#,
            r#"{"a": "S"}"#,
            r#"[["a", {"S": "1"}]]"#,
        ] {
            assert!(
                serde_json::from_str::<EncodedItemField>(item).is_err(),
                "{item}"
            );
        }
    }
}
