//! `/cluster` and `/partitions`: the members of the cluster and the ranges that they hold. For
//! readers who call a range a partition and a store a node.
//!
//! `/cluster` contains nothing that changes all the time, such as ages or loads. Its ETag begins
//! with the placement revision, and changes when a node joins, leaves, fails or becomes the leader.

use super::answer::{HttpError, JsonResponse};
use super::query::Query;
use super::snapshot::{StatusSnapshot, hint, range};
use rangekv_model_redis::layout::keys;
use rangekv_node::admin::wire::{RangeInfo, ReplicaInfo, StoreInfo};
use rangekv_proto::PLACEMENT_RANGE;
use rangekv_proto::hex::{hex, unhex};
use serde_json::{Value, json};

/// All nodes of the cluster.
pub fn cluster(snapshot: &StatusSnapshot) -> JsonResponse {
    let status = &snapshot.overview.status;
    let nodes: Vec<Value> = snapshot.present().map(|s| node(snapshot, s)).collect();
    let active = snapshot.present().filter(|s| s.state == "up").count();
    let body = json!({
        "success": true,
        "cluster": {
            "id": status.cluster,
            "version": status.cluster_version,
            "version_held_back": status.version_held_back,
            "upgrade": status.upgrade,
            "revision": status.catalog_version,
            "leader": snapshot.leader(),
            "seen_by": snapshot.source()["seen_by"],
            "size": nodes.len(),
            "active": active,
            "partitions": status.ranges,
            "partitions_without_leader": status.ranges_without_leader,
            "partitions_under_replicated": status.ranges_under_replicated,
            "nodes": nodes,
        },
        "nodes": nodes,
    });
    JsonResponse::revised(status.catalog_version, &body)
}

fn node(snapshot: &StatusSnapshot, store: &StoreInfo) -> Value {
    let ranges = snapshot.overview.ranges.iter();
    let placement = ranges
        .filter(|r| r.id == PLACEMENT_RANGE.0)
        .flat_map(|r| &r.replicas)
        .any(|r| r.store == store.id);
    json!({
        "id": store.id,
        "name": store.name,
        "role": store.role,
        "status": activity(store),
        "address": store.grpc_address,
        "redis_address": store.redis_address,
        "http_address": store.http_address,
        "is_leader": snapshot.overview.status.placement_leader == Some(store.id),
        "is_placement_member": placement,
        "leaders": store.leaders,
        "replicas": store.replicas,
    })
}

/// `active`, `draining` or `down`.
fn activity(store: &StoreInfo) -> &str {
    match store.state.as_str() {
        "up" => "active",
        other => other,
    }
}

/// All ranges, in key order.
pub fn partitions(snapshot: &StatusSnapshot) -> JsonResponse {
    let all = snapshot.overview.ranges.iter();
    let partitions: Vec<Value> = all.map(|r| partition(snapshot, r)).collect();
    JsonResponse::json(&json!({
        "success": true,
        "source": snapshot.source(),
        "count": partitions.len(),
        "partitions": partitions,
    }))
}

fn partition(snapshot: &StatusSnapshot, info: &RangeInfo) -> Value {
    let replica = |replica: &ReplicaInfo| {
        let store = snapshot.store(replica.store);
        json!({
            "id": replica.id,
            "node": replica.store,
            "name": snapshot.name(replica.store),
            "role": replica.role,
            "status": store.map_or("unknown", activity),
            "lagging": replica.lagging,
        })
    };
    json!({
        "id": info.id,
        "start_key": info.start,
        "end_key": info.end,
        "slots": range(info)["slots"],
        "leader": info.leader.and_then(|id| snapshot.store(id)).map(hint),
        "term": info.term,
        "epoch": { "conf_version": info.conf_version, "version": info.version },
        "replicas": Value::from_iter(info.replicas.iter().map(replica)),
        "size_bytes": info.size_bytes,
        "reads_per_second": info.reads,
        "writes_per_second": info.writes,
    })
}

/// Totals per node, and the number of ranges with problems.
pub fn stats(snapshot: &StatusSnapshot) -> JsonResponse {
    let ranges = &snapshot.overview.ranges;
    let node = |store: &StoreInfo| {
        let led = || ranges.iter().filter(|r| r.leader == Some(store.id));
        let held = || {
            let holds = |r: &&RangeInfo| r.replicas.iter().any(|p| p.store == store.id);
            ranges.iter().filter(holds)
        };
        let sum = |metric: fn(&RangeInfo) -> u64| led().map(metric).sum::<u64>();
        json!({
            "id": store.id,
            "name": store.name,
            "status": activity(store),
            "partitions": held().count(),
            "leaders": led().count(),
            "size_bytes": held().map(|r| r.size_bytes).sum::<u64>(),
            "reads_per_second": sum(|r| r.reads),
            "writes_per_second": sum(|r| r.writes),
            "disk_used_bytes": store.disk_used_bytes,
            "disk_free_bytes": store.disk_free_bytes,
        })
    };
    let nodes = Value::from_iter(snapshot.present().map(node));
    let status = &snapshot.overview.status;
    let operators = snapshot.overview.operators.iter();
    let moves = snapshot
        .is_of_leader()
        .then(|| operators.filter(|o| o.state == "running").count());
    JsonResponse::json(&json!({
        "success": true,
        "source": snapshot.source(),
        "partitions": ranges.len(),
        "without_leader": status.ranges_without_leader,
        "under_replicated": status.ranges_under_replicated,
        "pending_moves": moves,
        "size_bytes": ranges.iter().map(|r| r.size_bytes).sum::<u64>(),
        "reads_per_second": ranges.iter().map(|r| r.reads).sum::<u64>(),
        "writes_per_second": ranges.iter().map(|r| r.writes).sum::<u64>(),
        "nodes": nodes,
    }))
}

/// The range of a key. The query names a Redis key by `key` and its database by `db`, or a key of
/// the keyspace in hex by `raw_key`.
pub fn of_key(snapshot: &StatusSnapshot, query: &Query) -> Result<JsonResponse, HttpError> {
    let bad = |why: &str| Err(HttpError::BadRequest(why.into()));
    let (record, slot) = match (query.bytes("key"), query.text("raw_key")) {
        (Some(key), None) => {
            let layout = snapshot.layout;
            let number = query.number("db", layout.last().into())?.unwrap_or(0) as u8;
            let record = keys::record_key(keys::Database { number, layout }, key).to_vec();
            (record, Some(keys::slot(key)))
        }
        (None, Some(raw)) => {
            let why = || format!("raw_key={raw:?}: expected hex digits, two per byte");
            let record = unhex(&raw).ok_or_else(|| HttpError::BadRequest(why()))?;
            let slot = keys::slot_and_database(&record).map(|(slot, _)| slot);
            (record, slot)
        }
        (Some(_), Some(_)) => return bad("key and raw_key: expected one of them"),
        (None, None) => {
            return bad(
                "no key: expected ?key=… (a Redis key, with &db= if it is not in database 0) \
                 or ?raw_key=… (hex)",
            );
        }
    };
    let unknown = || format!("the range that holds {} is not known yet", hex(&record));
    let found = snapshot.range_of(&record);
    let found = found.ok_or_else(|| HttpError::unavailable(unknown()))?;
    let replicas = found.replicas.iter();
    let nodes = replicas.filter_map(|r| snapshot.store(r.store)).map(hint);
    Ok(JsonResponse::json(&json!({
        "success": true,
        "source": snapshot.source(),
        "key": query.text("key"),
        "raw_key": hex(&record),
        "slot": slot,
        "partition": partition(snapshot, found),
        "nodes": nodes.collect::<Vec<_>>(),
    })))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::snapshot::tests::example;
    use axum::http::{HeaderMap, Method};

    fn json_of(answer: JsonResponse) -> Value {
        let body = answer.response(&Method::GET, &HeaderMap::new()).into_body();
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let bytes = axum::body::to_bytes(body, usize::MAX);
        let bytes = runtime.unwrap().block_on(bytes).unwrap();
        serde_json::from_slice(&bytes).unwrap()
    }

    #[test]
    fn a_dead_node_stays_listed_and_a_removed_one_does_not() {
        let mut snapshot = example();
        let cluster = |snapshot: &StatusSnapshot| json_of(super::cluster(snapshot));
        let body = cluster(&snapshot);
        assert_eq!(body["nodes"], body["cluster"]["nodes"]);
        let states: Vec<&str> = body["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|n| n["status"].as_str())
            .collect();
        assert_eq!(states, ["active", "active", "down"]);
        assert_eq!(body["nodes"][1]["is_leader"], true);
        assert_eq!(body["cluster"]["active"], 2);
        snapshot.overview.status.stores[2].state = "removed".into();
        assert_eq!(cluster(&snapshot)["nodes"].as_array().unwrap().len(), 2);
    }

    #[test]
    fn the_etag_of_the_cluster_ignores_what_moves_by_itself() {
        let etag = |snapshot: &StatusSnapshot| {
            let response = cluster(snapshot).response(&Method::GET, &HeaderMap::new());
            response.headers()["etag"].to_str().unwrap().to_owned()
        };
        let mut snapshot = example();
        let before = etag(&snapshot);
        assert!(before.starts_with("W/\"12-"), "{before}");
        snapshot.overview.status.stores[0].uptime_ms += 1_000;
        snapshot.overview.status.stores[0].heartbeat_age_ms = Some(900);
        snapshot.overview.ranges[1].reads += 5;
        assert_eq!(etag(&snapshot), before);
        snapshot.overview.status.stores[0].state = "down".into();
        assert_ne!(etag(&snapshot), before);
    }

    #[test]
    fn partitions_of_keys() {
        let snapshot = example();
        let ask = |text: &str| of_key(&snapshot, &Query::parse(Some(text)));
        let found = json_of(ask("key=foo").unwrap());
        assert_eq!(found["slot"], 12182);
        assert_eq!(found["partition"]["id"], 3);
        assert_eq!(found["partition"]["leader"], Value::Null);
        assert_eq!(found["nodes"][0]["http_address"], "10.0.0.1:8080");
        let raw = json_of(ask("raw_key=0101").unwrap());
        assert_eq!(raw["partition"]["leader"]["name"], "n2");
        assert!(ask("key=%ff%00").is_ok());
        for (text, said) in [
            ("", "no key"),
            ("raw_key=xyz", "\"xyz\""),
            ("key=a&db=16", "db=\"16\""),
            ("key=a&raw_key=20", "one of them"),
        ] {
            let refused = ask(text);
            assert!(
                matches!(&refused, Err(HttpError::BadRequest(why)) if why.contains(said)),
                "{text}: {refused:?}"
            );
        }
    }

    #[test]
    fn stats_add_up() {
        let body = json_of(stats(&example()));
        assert_eq!(body["pending_moves"], 0);
        assert_eq!(body["reads_per_second"], 60);
        assert_eq!(body["nodes"][0]["leaders"], 1);
        assert_eq!(body["nodes"][2]["leaders"], 0);
        assert_eq!(body["nodes"][2]["partitions"], 3);
        assert_eq!(body["nodes"][0]["size_bytes"], 12 << 20);
    }
}
