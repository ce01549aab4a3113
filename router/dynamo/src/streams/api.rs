//! ListStreams, DescribeStream, GetShardIterator and GetRecords ("Amazon DynamoDB Streams", API Reference).
//!
//! A sequence number is the number of a generation, followed by a position in 34 digits. An iterator says all that
//! GetRecords needs, so any node can go on with it.

use super::{Result, arn, enabled, is_over, label, seal};
use crate::backend::{Backend, ask_next, not_understood};
use crate::error::{DynamoError, Exception, invalid};
use crate::json::item_json;
use crate::request::{RequestParams, check_table_name, constraint, missing, table_of_arn};
use crate::{CallerContext, table};
use bytes::Bytes;
use rangekv_model_dynamo::command::{DynamoCommand, DynamoReply};
use rangekv_model_dynamo::stream::{
    CLOSED_MS, ItemChangeRecord, ItemEventKind, StreamShard, position_at, position_of,
};
use rangekv_model_dynamo::value::item_size;
use rangekv_proto::internal::{Generation, StreamRecord, TableRecord};
use rangekv_router::client::each_range;
use serde_json::{Value as Json, json};
use std::ops::Range;
use std::sync::Arc;

/// Most streams or shards in an answer.
const LISTED_MAX: i64 = 100;
/// Most records in an answer.
const RECORDS_MAX: i64 = 1_000;
/// An answer ends with the record with which it has so many bytes.
const BYTES_MAX: usize = 1 << 20;
/// For so long an iterator is valid, in milliseconds.
const ITERATOR_MS: u64 = 15 * 60 * 1000;
/// Digits of the position in a sequence number.
const DIGITS: usize = 34;

/// The contents of a shard iterator.
struct ShardIteratorState<'a> {
    table: &'a str,
    shard: StreamShard,
    /// The first position that is not read yet.
    position: u128,
    issued_ms: u64,
}

impl ShardIteratorState<'_> {
    fn text(&self) -> String {
        let StreamShard { generation, number } = self.shard;
        format!(
            "{}/{generation}/{number}/{}/{}",
            self.table, self.position, self.issued_ms
        )
    }

    fn parse(text: &str) -> Option<ShardIteratorState<'_>> {
        let mut parts = text.splitn(5, '/');
        let is_position = |at: &u128| *at <= position_at(CLOSED_MS);
        Some(ShardIteratorState {
            table: check_table_name(parts.next()?).ok()?,
            shard: StreamShard {
                generation: parts.next()?.parse().ok()?,
                number: parts.next()?.parse().ok()?,
            },
            position: parts.next()?.parse().ok().filter(is_position)?,
            issued_ms: parts.next()?.parse().ok()?,
        })
    }
}

/// The name of the only table whose changes an iterator can read; `None` if the text is no iterator.
pub fn table_of_iterator(text: &str) -> Option<&str> {
    Some(ShardIteratorState::parse(text)?.table)
}

/// The name of the table in a stream's ARN, and the stream's label.
pub fn parse_arn(text: &str) -> Result<(&str, &str)> {
    let parts = table_of_arn(text).split_once("/stream/");
    let parts =
        parts.filter(|(name, _)| text.starts_with("arn:") && check_table_name(name).is_ok());
    parts.ok_or_else(|| DynamoError::validation(format!("Invalid StreamArn: {text}")))
}

/// ListStreams.
pub async fn list<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let limit = limit(&request)?;
    let only = request.optional_table_name("TableName")?;
    let after = request.parsed("ExclusiveStartStreamArn", parse_arn)?;
    let mut tables = backend.tables().await?;
    tables.retain(|record| only.is_none_or(|name| table::name(record) == name));
    if let (Some(name), true) = (only, tables.is_empty()) {
        return Err(table::table_not_found(name));
    }
    let mut all = Vec::new();
    for record in &tables {
        let name = table::name(record);
        let row = |stream| (name, label(stream), arn(record, stream, &caller.region));
        all.extend(record.streams.iter().map(row));
    }
    // The latest stream of a table comes first.
    all.sort_by(|a, b| (a.0, &b.1).cmp(&(b.0, &a.1)));
    all.retain(|(name, label, _)| {
        after.is_none_or(|after| (*name, after.1) > (after.0, label.as_str()))
    });
    let rows = all.iter().take(limit).map(
        |(name, label, arn)| json!({ "StreamArn": arn, "TableName": name, "StreamLabel": label }),
    );
    let mut response = json!({ "Streams": rows.collect::<Json>() });
    if all.len() > limit {
        response["LastEvaluatedStreamArn"] = json!(all[limit - 1].2);
    }
    Ok(response)
}

/// DescribeStream.
pub async fn describe<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let limit = limit(&request)?;
    let after = request.text("ExclusiveStartShardId")?;
    let mut parent = None;
    if let Some(filter) = request.nested("ShardFilter")? {
        if !filter.has("Type") {
            return Err(missing("ShardFilter.type"));
        }
        filter.choice("Type", &["CHILD_SHARDS"])?;
        parent = Some(filter.required_text("ShardId")?);
    }
    let (record, stream) = find(backend, &request).await?;
    let mut shards = shards(&record, &stream, backend.now_ms());
    let status = match enabled(&record) {
        Some((open, _)) if *open == stream && shards.is_empty() => "ENABLING",
        Some((open, _)) if *open == stream => "ENABLED",
        _ if stream.generations.iter().any(|g| g.closed_ms == 0) => "DISABLING",
        _ => "DISABLED",
    };
    shards.retain(|shard| {
        shard["ShardId"].as_str() > after && parent.is_none_or(|id| shard["ParentShardId"] == id)
    });
    let mut description = json!({
        "StreamArn": arn(&record, &stream, &caller.region),
        "StreamLabel": label(&stream),
        "StreamStatus": status,
        "StreamViewType": stream.view,
        "CreationRequestDateTime": table::seconds(stream.created_ms),
        "TableName": table::name(&record),
        "KeySchema": table::describe(&record, &caller.region, |_| (0, 0))["KeySchema"],
        "Shards": shards[..limit.min(shards.len())],
    });
    if shards.len() > limit {
        description["LastEvaluatedShardId"] = shards[limit - 1]["ShardId"].take();
    }
    Ok(json!({ "StreamDescription": description }))
}

/// The shards that consumers see, in the order of their ids.
fn shards(record: &TableRecord, stream: &StreamRecord, now_ms: u64) -> Vec<Json> {
    let is_visible =
        |g: &&Generation| g.plan_version <= record.published_version && !is_over(g, now_ms);
    let (mut all, mut before) = (Vec::new(), None::<&Generation>);
    for generation in stream.generations.iter().filter(is_visible) {
        for number in 0..generation.shards {
            let mut range = json!({ "StartingSequenceNumber": sequence(generation, 0) });
            if generation.closed_ms != 0 {
                range["EndingSequenceNumber"] =
                    sequence(generation, position_at(CLOSED_MS) - 1).into();
            }
            let mut shard =
                json!({ "ShardId": shard_id(generation, number), "SequenceNumberRange": range });
            if let Some(before) = before {
                shard["ParentShardId"] =
                    shard_id(before, number * before.shards / generation.shards).into();
            }
            all.push(shard);
        }
        before = Some(generation);
    }
    all
}

/// GetShardIterator.
pub async fn iterator<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<Json> {
    let id = request.required_text("ShardId")?;
    request.required("ShardIteratorType")?;
    let kinds = [
        "TRIM_HORIZON",
        "LATEST",
        "AT_SEQUENCE_NUMBER",
        "AFTER_SEQUENCE_NUMBER",
        "AT_TIMESTAMP",
    ];
    let kind = request.choice("ShardIteratorType", &kinds)?;
    for (parameter, of) in [("SequenceNumber", "NUMBER"), ("Timestamp", "TIMESTAMP")] {
        let is_needed = kind.ends_with(of);
        if request.has(parameter) != is_needed {
            let needs = if is_needed { "needs a" } else { "takes no" };
            return invalid(format!("ShardIteratorType {kind} {needs} {parameter}"));
        }
    }
    let (record, stream) = find(backend, &request).await?;
    let mut generations = stream.generations.iter();
    let found = generations.find_map(|g| Some((g, (0..g.shards).find(|n| shard_id(g, *n) == id)?)));
    let (generation, number) = found.ok_or_else(|| not_found("Shard", id))?;
    let issued_ms = backend.now_ms();
    if is_over(generation, issued_ms) {
        return Err(trimmed());
    }
    let shard = StreamShard {
        generation: generation.id,
        number: number as u8,
    };
    let position = match (request.text("SequenceNumber")?, request.get("Timestamp")) {
        (Some(text), _) => {
            position_in(generation, text)? + u128::from(kind == "AFTER_SEQUENCE_NUMBER")
        }
        (_, Some(time)) => {
            let seconds = time.as_f64().ok_or_else(|| {
                DynamoError::serialization(format!("the Timestamp {time} is no number"))
            })?;
            position_at(CLOSED_MS.min((seconds * 1000.0) as u64))
        }
        _ if kind == "LATEST" => position_at(seal(backend, shard, false).await?),
        _ => 0,
    };
    let cursor = ShardIteratorState {
        table: table::name(&record),
        shard,
        position,
        issued_ms,
    };
    Ok(json!({ "ShardIterator": cursor.text() }))
}

/// GetRecords.
pub async fn records<B: Backend>(
    backend: &B,
    caller: &CallerContext,
    request: RequestParams<'_>,
) -> Result<Json> {
    let limit = request.bounded("Limit", 1, RECORDS_MAX)?;
    let limit = limit.unwrap_or(RECORDS_MAX) as usize;
    let text = request.required_text("ShardIterator")?;
    let mut cursor = ShardIteratorState::parse(text)
        .ok_or_else(|| DynamoError::validation(format!("Invalid ShardIterator: {text}")))?;
    if backend.now_ms() > cursor.issued_ms.saturating_add(ITERATOR_MS) {
        let why = "Iterator expired: an iterator is valid for 15 minutes";
        return Err(DynamoError::new(Exception::ExpiredIterator, why));
    }
    let (view, generation) = generation_of(backend, &cursor).await?;
    let (shard, is_closed) = (cursor.shard, generation.closed_ms != 0);
    let end = position_at(if is_closed {
        CLOSED_MS
    } else {
        seal(backend, shard, false).await?
    });
    let (found, is_all) = read(backend, shard.key(cursor.position)..shard.key(end), limit).await?;
    // Afterwards, since the records may have gone while this node stood still.
    cursor.issued_ms = backend.now_ms();
    if is_over(&generation, cursor.issued_ms) {
        return Err(trimmed());
    }
    let mut records = Vec::with_capacity(found.len());
    for (key, record) in found {
        let unreadable =
            || DynamoError::internal(format!("the change at {key:02x?} is unreadable"));
        let change = ItemChangeRecord::decode(&record).ok_or_else(unreadable)?;
        let position = position_of(&key);
        let json = record_json(&change, &generation, position, &view, &caller.region);
        records.push(json);
        cursor.position = position + 1;
    }
    let mut response = json!({});
    response["Records"] = records.into();
    if !(is_closed && is_all) {
        response["NextShardIterator"] = cursor.text().into();
    }
    Ok(response)
}

/// The keys and records of the first changes in `span`, and whether these are certainly all.
async fn read<B: Backend>(
    backend: &B,
    span: Range<Bytes>,
    limit: usize,
) -> Result<(Vec<(Bytes, Bytes)>, bool)> {
    let (mut all, mut bytes) = (Vec::new(), 0);
    let mut ranges = each_range(span);
    while all.len() < limit && bytes < BYTES_MAX {
        let command = |span| DynamoCommand::Changes {
            span,
            max: (limit - all.len()) as u32,
            bytes_max: (BYTES_MAX - bytes) as u32,
        };
        let found = match ask_next(backend, &mut ranges, true, command).await? {
            Some(DynamoReply::Changes(found, _)) => found,
            Some(other) => return Err(not_understood(&other)),
            None => return Ok((all, true)),
        };
        bytes += found.iter().map(|(_, record)| record.len()).sum::<usize>();
        all.extend(found);
    }
    Ok((all, false))
}

fn record_json(
    change: &ItemChangeRecord,
    generation: &Generation,
    position: u128,
    view: &str,
    region: &str,
) -> Json {
    let name = match change.event {
        ItemEventKind::Insert => "INSERT",
        ItemEventKind::Modify => "MODIFY",
        ItemEventKind::Remove | ItemEventKind::Expire => "REMOVE",
    };
    let mut record = json!({
        "eventID": format!("{:04x}{position:028x}", generation.id as u16),
        "eventName": name,
        "eventVersion": "1.1",
        "eventSource": "aws:dynamodb",
        "awsRegion": region,
        "dynamodb": {
            "ApproximateCreationDateTime": change.at_ms / 1000,
            "SequenceNumber": sequence(generation, position),
            "StreamViewType": view,
        },
    });
    let mut bytes = 0;
    for (member, item) in [
        ("Keys", Some(&change.key)),
        ("OldImage", change.old.as_ref()),
        ("NewImage", change.new.as_ref()),
    ] {
        if let Some(item) = item {
            record["dynamodb"][member] = item_json(item);
            bytes += item_size(item);
        }
    }
    record["dynamodb"]["SizeBytes"] = bytes.into();
    if change.event == ItemEventKind::Expire {
        record["userIdentity"] =
            json!({ "Type": "Service", "PrincipalId": "dynamodb.amazonaws.com" });
    }
    record
}

/// The stream that `StreamArn` names, and its table, as the catalog has them now.
async fn find<B: Backend>(
    backend: &B,
    request: &RequestParams<'_>,
) -> Result<(TableRecord, StreamRecord)> {
    let text = request.required_text("StreamArn")?;
    let (name, wanted) = parse_arn(text)?;
    let tables = backend.tables().await?.into_iter();
    let mut tables = tables.filter(|record| table::name(record) == name);
    let found = tables.find_map(|record| {
        let stream = record.streams.iter().find(|s| label(s) == wanted)?.clone();
        Some((record, stream))
    });
    found.ok_or_else(|| not_found("Stream", text))
}

/// The view type and the generation of an iterator's shard, which must belong to a table of the iterator's name.
async fn generation_of<B: Backend>(
    backend: &B,
    cursor: &ShardIteratorState<'_>,
) -> Result<(String, Generation)> {
    let is_it = |g: &&Generation| {
        g.id == cursor.shard.generation && u32::from(cursor.shard.number) < g.shards
    };
    let find_stream = |record: TableRecord| {
        let is_named = table::name(&record) == cursor.table;
        let mut streams = record.streams.iter().filter(|_| is_named);
        let found = streams.find_map(|s| Some((s, s.generations.iter().find(is_it)?)));
        found.map(|(stream, generation)| (stream.view.clone(), *generation))
    };
    let known = backend.table(cursor.table).await?;
    if let Some(found) = known.map(Arc::unwrap_or_clone).and_then(find_stream) {
        return Ok(found);
    }
    let found = backend.tables().await?.into_iter().find_map(find_stream);
    found.ok_or_else(|| not_found("Shard", &cursor.text()))
}

fn limit(request: &RequestParams<'_>) -> Result<usize> {
    let limit = request.bounded("Limit", 1, i32::MAX.into())?;
    Ok(limit.unwrap_or(LISTED_MAX).min(LISTED_MAX) as usize)
}

/// The Kinesis adapter reads the time of a shard's creation from its id.
fn shard_id(generation: &Generation, number: u32) -> String {
    let id = generation.id << 8 | number;
    format!("shardId-{:020}-{id:08x}", generation.opened_ms)
}

fn sequence(generation: &Generation, position: u128) -> String {
    format!("{}{position:0DIGITS$}", generation.number)
}

/// The position of a sequence number, which must be one of this generation.
fn position_in(generation: &Generation, text: &str) -> Result<u128> {
    if !(21..=40).contains(&text.len()) {
        let rule = "Member must have length between 21 and 40";
        return Err(constraint(text, "SequenceNumber", rule));
    }
    let number = generation.number.to_string();
    let digits = text.trim_start_matches('0').strip_prefix(&number);
    let digits = digits.filter(|digits| digits.len() == DIGITS);
    let position = digits.and_then(|digits| digits.parse().ok());
    let position = position.filter(|at| *at < position_at(CLOSED_MS));
    position.ok_or_else(|| {
        DynamoError::validation(format!("Invalid SequenceNumber for the shard: {text}"))
    })
}

fn not_found(what: &str, name: &str) -> DynamoError {
    let why = format!("Requested resource not found: {what}: {name} not found");
    DynamoError::new(Exception::ResourceNotFound, why)
}

fn trimmed() -> DynamoError {
    let why = "The shard was closed more than 24 hours ago, and its records are trimmed";
    DynamoError::new(Exception::TrimmedDataAccess, why)
}
