//! Reads and writes strings of Redis's database 0 in the ranges that hold them.

use crate::client::{REQUEST_TIME_MAX, RouteTarget};
use crate::{Node, request_memory as request};
use bytes::Bytes;
use rangekv_model::eviction::KeyAccessStatistics;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::internal::InternalCommand;
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_model_redis::range_answer::RangeAnswer;
use rangekv_proto::reservation::copies;
use rangekv_proto::{EvaluatorId, Route};
use rangekv_router::client::{ClusterClient, each_range};
use rangekv_router::dispatch::RangeCommand;
use rangekv_router::retry::RouterError;
use rangekv_router_redis::reply;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// Records that a page of a list visits at most: bounds how long a worker is kept.
const PAGE_RECORDS: usize = 2_000;

/// A page of the keys that this node's replicas hold.
pub struct LocalKeyPage {
    /// In the order of their slots.
    pub keys: Vec<Bytes>,
    /// Where the next page begins, if there is more.
    pub next: Option<Bytes>,
}

/// Why a request has failed.
pub enum KvRequestError {
    /// The request is at fault.
    Invalid(String),
    /// The cluster is at fault. `leader` has the name and the addresses of the range's leader, if that is known.
    Unavailable { why: String, leader: Option<Value> },
}

/// Sets a string, whatever was there; returns when it is on a majority's disks.
pub async fn set(node: &Node, key: &Bytes, value: &Bytes) -> Result<(), KvRequestError> {
    if node.eviction.full_databases().contains(0) {
        return Err(KvRequestError::Invalid(
            CommandError::MemoryExceeded.to_string(),
        ));
    }
    let words = [Bytes::from_static(b"SET"), key.clone(), value.clone()];
    checked(command(node, key, false, &words).await?).map(drop)
}

/// A string, as of now.
pub async fn get(node: &Node, key: &Bytes) -> Result<Option<Bytes>, KvRequestError> {
    let words = [Bytes::from_static(b"GET"), key.clone()];
    let found = checked(command(node, key, true, &words).await?)?;
    reply::bulk(&found).ok_or_else(strange)
}

/// Deletes a key, of whatever type; whether it was there.
pub async fn delete(node: &Node, key: &Bytes) -> Result<bool, KvRequestError> {
    let words = [Bytes::from_static(b"DEL"), key.clone()];
    let deleted = checked(command(node, key, false, &words).await?)?;
    Ok(reply::int(&deleted).ok_or_else(strange)? > 0)
}

/// Up to `limit` keys of the ranges that this node has a replica of, from `cursor` on. Their
/// leaders are asked, so that what was set before is listed. Ends early when it has taken long.
pub async fn list(
    node: &Node,
    cursor: Option<Bytes>,
    limit: usize,
) -> Result<LocalKeyPage, KvRequestError> {
    let me = node.identity.store_id();
    let end = keys::slot_start(keys::SLOTS);
    let began = node.world.uptime();
    let mut page = LocalKeyPage {
        keys: Vec::new(),
        next: None,
    };
    let mut ranges = each_range(cursor.unwrap_or_default().max(keys::slot_start(0))..end);
    while !ranges.is_done() {
        let at = ranges.rest.start.clone();
        let late = node.world.since(began) > REQUEST_TIME_MAX / 2 && !page.keys.is_empty();
        if page.keys.len() >= limit || late {
            page.next = Some(at);
            break;
        }
        if node.world.since(began) > REQUEST_TIME_MAX {
            let why = format!("nothing was found within {REQUEST_TIME_MAX:?}: try again");
            return Err(unavailable(why));
        }
        let Some(route) = node.client.route(RouteTarget::Key(&at)) else {
            return Err(unavailable(
                "this node does not know the cluster's ranges yet",
            ));
        };
        let range_end = route.range.end.clone();
        if route.range.replica_on(me).is_none() {
            ranges.advance(range_end).map_err(unavailable)?;
            continue;
        }
        // A page has no more keys than it visits records.
        let visited = PAGE_RECORDS.min(limit - page.keys.len());
        let words = [
            InternalCommand::Keys.arg(),
            at.clone(),
            visited.to_string().into(),
            Bytes::new(),
            Bytes::from_static(b"string"),
        ];
        let found = evaluate(node, &at, true, &words, began).await?;
        // If the range has become another one meanwhile, it is not known how far this reaches.
        if !is_same(&route, node.client.route(RouteTarget::Key(&at))) {
            continue;
        }
        let (next, keys) = parse(&checked(found)?).ok_or_else(strange)?;
        page.keys.extend(keys);
        let covered_to = if next.is_empty() { range_end } else { next };
        ranges.advance(covered_to).map_err(unavailable)?;
    }
    Ok(page)
}

/// `[next, [key, …]]`.
fn parse(found: &Bytes) -> Option<(Bytes, Vec<Bytes>)> {
    let parts = reply::array(found)?;
    let [next, keys] = &parts[..] else {
        return None;
    };
    let keys = reply::array(keys)?;
    let keys: Option<Vec<Bytes>> = keys.iter().map(|key| reply::bulk(key)?).collect();
    Some((reply::bulk(next)??, keys?))
}

fn is_same(route: &Route, now: Option<Arc<Route>>) -> bool {
    let identity = |route: &Route| (route.range.id, route.range.epoch.version);
    now.is_some_and(|now| identity(&now) == identity(route))
}

async fn command(
    node: &Node,
    key: &Bytes,
    read_only: bool,
    words: &[Bytes],
) -> Result<Bytes, KvRequestError> {
    let key = keys::record_key(Database::ZERO, key);
    evaluate(node, &key, read_only, words, node.world.uptime()).await
}

/// Asks the leader of the range that holds a record.
async fn evaluate(
    node: &Node,
    record: &Bytes,
    read_only: bool,
    words: &[Bytes],
    began: Duration,
) -> Result<Bytes, KvRequestError> {
    // Who does not answer is forgotten as leader; whom it was asked of is worth telling.
    let leader = leader(node, RouteTarget::Key(record));
    let command = encode_command(RespVersion::Resp2, node.layout().first(), words);
    let within = REQUEST_TIME_MAX.saturating_sub(node.world.since(began));
    let command = RangeCommand::at(record.clone(), EvaluatorId::REDIS, read_only, command);
    let asked = node.client.within(within).command(command).await;
    let reply = asked.map_err(|error| {
        let why = match error {
            RouterError::Invalid(why) => return KvRequestError::Invalid(why),
            RouterError::OutcomeUnknown(why) => {
                format!("outcome unknown: {why}; the write may or may not take effect")
            }
            RouterError::ReplyLost(_) => error.to_string(),
            RouterError::Unavailable(why) => why,
            RouterError::Busy(why) => why.to_string(),
        };
        KvRequestError::Unavailable { why, leader }
    })?;
    // Only reads have large replies.
    if reply.len() >= request::FREE_BYTES && !request::reserve(copies::VALUE_AS_JSON * reply.len())
    {
        return Err(unavailable(request::NO_MEMORY));
    }
    Ok(RangeAnswer::decode(reply).into_reply().1)
}

/// The leader of the range, as far as it is known.
fn leader(node: &Node, target: RouteTarget<'_>) -> Option<Value> {
    let store = node.client.route(target)?.leader?.store;
    let entry = node.book.get(store)?;
    Some(json!({
        "store": store.0,
        "name": entry.name,
        "grpc_address": entry.grpc,
        "http_address": entry.http,
    }))
}

/// A reply that is no error of Redis's.
fn checked(reply: Bytes) -> Result<Bytes, KvRequestError> {
    if reply::is_error(&reply) {
        let text = String::from_utf8_lossy(&reply[1..]);
        Err(KvRequestError::Invalid(text.trim_end().to_owned()))
    } else {
        Ok(reply)
    }
}

fn strange() -> KvRequestError {
    unavailable("the range's leader is of another version: its answer is not understood")
}

fn unavailable(why: impl Into<String>) -> KvRequestError {
    let why = why.into();
    KvRequestError::Unavailable { why, leader: None }
}
