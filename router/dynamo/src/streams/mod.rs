//! DynamoDB Streams. `docs/design/streams.md` says how changes are kept.
//!
//! This file has the life of a stream in the catalog, and [`api`] the operations that read one.
//!
//! A stream is a row of *generations*, each with some shards. The table's plan names the last one. A generation is
//! closed when a plan without it is published. In the same change of the catalog its successor becomes visible. So no
//! consumer sees a child beside an open parent.

pub mod api;

use super::backend::{Backend, RangeSelector, not_understood};
use super::error::{Result, invalid, invalid_parameter};
use super::request::RequestParams;
use super::{table, table_maintenance};
use rangekv_model_dynamo::command::{DynamoCommand, DynamoReply};
use rangekv_model_dynamo::keys;
use rangekv_model_dynamo::stream::{self, StreamSettings, StreamShard};
use rangekv_proto::internal::{Generation, StreamRecord, TableRecord};
use rangekv_router::client::ClusterClient;
use serde_json::{Value as Json, json};
use std::collections::BTreeSet;

const HOUR_MS: u64 = 3_600_000;
/// A generation is open for so long at most.
const OPEN_MS: u64 = 4 * HOUR_MS;
/// A generation can be read for so long after it was closed.
const KEPT_MS: u64 = 24 * HOUR_MS;
/// Its records stay for so much longer, for requests under way and clocks that differ.
const GRACE_MS: u64 = HOUR_MS / 4;
/// Most shards of a generation.
const SHARDS_MAX: u32 = 16;

/// Makes the change that `StreamSpecification` asks for. `is_new`: the table is being created.
pub(super) fn specify(
    request: &RequestParams<'_>,
    record: &mut TableRecord,
    now_ms: u64,
    is_new: bool,
) -> Result<()> {
    let Some(wanted) = request.nested("StreamSpecification")? else {
        return Ok(());
    };
    wanted.required("StreamEnabled")?;
    let views = ["OLD_IMAGE", "KEYS_ONLY", "NEW_AND_OLD_IMAGES", "NEW_IMAGE"];
    let view = wanted.choice("StreamViewType", &views)?.to_owned();
    let refuse = |why: &str| invalid(format!("{why}: TableName: {}", record.name));
    let is_wanted = wanted.flag("StreamEnabled")?;
    if is_wanted != wanted.has("StreamViewType") {
        let why = match (is_new, is_wanted) {
            (true, true) => {
                "Table is being created with a stream enabled, UpdateViewType is required"
            }
            (true, false) => {
                "Table is being created with a stream disabled, UpdateViewType should not be specified"
            }
            (false, true) => "If stream is being enabled then UpdateViewType is required",
            (false, false) => {
                "If stream is being disabled, then UpdateViewType must not be specified"
            }
        };
        return invalid_parameter(why);
    }
    match (is_wanted, enabled(record).is_some()) {
        (true, true) => return refuse("Table already has an enabled stream"),
        (false, false) if is_new => {}
        (false, false) => return refuse("Table has no stream to disable"),
        (false, true) => {
            record.streams.iter_mut().for_each(|it| it.disabled = true);
            record.plan_version += 1;
        }
        (true, false) => {
            // The time is the stream's label, so it must differ from the last one.
            let least_ms = record.streams.last().map_or(0, |it| it.created_ms + 1);
            record.streams.push(StreamRecord {
                created_ms: least_ms.max(now_ms),
                view,
                ..StreamRecord::default()
            });
            open(record, 1, now_ms);
        }
    }
    Ok(())
}

/// Gives the table's last stream another generation.
fn open(record: &mut TableRecord, shards: u32, now_ms: u64) {
    let Some(stream) = record.streams.last_mut() else {
        return;
    };
    record.plan_version += 1;
    let last = stream.generations.last().copied().unwrap_or_default();
    stream.generations.push(Generation {
        number: last.number + 1,
        shards,
        plan_version: record.plan_version,
        opened_ms: now_ms.max(last.opened_ms + 1),
        ..Generation::default()
    });
}

/// The stream that gets the table's changes, and its last generation.
fn enabled(record: &TableRecord) -> Option<(&StreamRecord, &Generation)> {
    let last = record.streams.last();
    let stream = last.filter(|stream| !stream.disabled && !record.deleting)?;
    Some((stream, stream.generations.last()?))
}

fn generations(record: &TableRecord) -> impl Iterator<Item = &Generation> {
    record.streams.iter().flat_map(|stream| &stream.generations)
}

/// The stream in the table's plan.
pub(super) fn model(record: &TableRecord) -> Option<StreamSettings> {
    enabled(record).map(|(stream, generation)| StreamSettings {
        generation: generation.id,
        shards: generation.shards as u8,
        has_old: stream.view.contains("OLD"),
        has_new: stream.view.contains("NEW"),
    })
}

/// Adds the last stream of a table to its `TableDescription`.
pub(super) fn describe(record: &TableRecord, region: &str, description: &mut Json) {
    let Some(stream) = record.streams.last() else {
        return;
    };
    description["LatestStreamLabel"] = label(stream).into();
    description["LatestStreamArn"] = arn(record, stream, region).into();
    if !stream.disabled {
        description["StreamSpecification"] =
            json!({ "StreamEnabled": true, "StreamViewType": stream.view });
    }
}

fn label(stream: &StreamRecord) -> String {
    let since = time::Duration::milliseconds(stream.created_ms as i64);
    let at = time::OffsetDateTime::UNIX_EPOCH.saturating_add(since);
    let (hour, minute, second, milli) = at.to_hms_milli();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{milli:03}", at.date())
}

fn arn(record: &TableRecord, stream: &StreamRecord, region: &str) -> String {
    format!("{}/stream/{}", table::arn(record, region), label(stream))
}

/// Whether a generation was closed more than a day before `now_ms`.
fn is_over(generation: &Generation, now_ms: u64) -> bool {
    generation.closed_ms != 0 && now_ms >= generation.closed_ms + KEPT_MS
}

/// Raises the seal of a shard, or `closes` it. Returns the time below which the shard is final.
async fn seal<B: Backend>(backend: &B, shard: StreamShard, closes: bool) -> Result<u64> {
    let command = DynamoCommand::Seal { shard, closes };
    let place = RangeSelector::At(shard.seal());
    match backend.command(place, false, &command).await? {
        DynamoReply::Sealed(time_ms) => Ok(time_ms),
        other => Err(not_understood(&other)),
    }
}

/// Closes the shards that the plan of `record` no longer names, when all ranges have it. Returns the ids of their
/// generations.
pub(super) async fn close<B: Backend>(backend: &B, record: &TableRecord) -> Result<Vec<u32>> {
    let open = enabled(record).map(|(_, generation)| generation.id);
    let mut closed = Vec::new();
    for left in generations(record).filter(|g| g.closed_ms == 0 && Some(g.id) != open) {
        let generation = left.id;
        for number in 0..left.shards as u8 {
            seal(backend, StreamShard { generation, number }, true).await?;
        }
        closed.push(generation);
    }
    Ok(closed)
}

/// How many shards the next generation has, if one is due: the open one is old, or the table has twice as many ranges.
fn next_shards<B: Backend>(backend: &B, record: &TableRecord) -> Option<u32> {
    let (_, open) = enabled(record).filter(|_| table::is_published(record))?;
    let samples = (0..4 * SHARDS_MAX).map(|n| keys::segment(record.id, n, 4 * SHARDS_MAX).start);
    let ranges: BTreeSet<_> = samples
        .filter_map(|key| backend.client().range_of(&key))
        .collect();
    if 2 * open.shards <= SHARDS_MAX.min(ranges.len() as u32) {
        return Some(2 * open.shards);
    }
    (backend.now_ms() >= open.opened_ms + OPEN_MS).then_some(open.shards)
}

/// The ids of the generations whose records may go.
fn doomed<B: Backend>(backend: &B, record: &TableRecord) -> Vec<u32> {
    let then_ms = backend.now_ms().saturating_sub(GRACE_MS);
    let over = generations(record).filter(|g| is_over(g, then_ms));
    over.map(|g| g.id).collect()
}

/// Whether [`tend`] has something to do.
pub fn is_due<B: Backend>(backend: &B, record: &TableRecord) -> bool {
    let is_empty = record.gone && record.streams.is_empty();
    is_empty || next_shards(backend, record).is_some() || !doomed(backend, record).is_empty()
}

/// The [maintenance](table_maintenance) of a table's streams: opens the next generation, and removes old ones. Returns how many records it has
/// seen go.
pub async fn tend<B: Backend>(backend: &B, record: &TableRecord) -> Result<u64> {
    let (doomed, mut removed) = (doomed(backend, record), 0);
    for &generation in &doomed {
        let trim = |_| DynamoCommand::Trim {
            generation,
            max: table_maintenance::DROP_MAX,
        };
        removed +=
            table_maintenance::remove(backend, stream::span(generation), false, trim).await?;
    }
    let record = table_maintenance::amend(backend, record, |current| {
        current.streams.retain_mut(|stream| {
            stream.generations.retain(|g| !doomed.contains(&g.id));
            !stream.generations.is_empty()
        });
        if let Some(shards) = next_shards(backend, current) {
            open(current, shards, backend.now_ms());
        }
    })
    .await?;
    table_maintenance::publish(backend, &record).await?;
    if record.gone && record.streams.is_empty() {
        table_maintenance::forget(backend, &record).await?;
    }
    Ok(removed)
}
