//! The state of the cluster at one moment, from which handlers and the status page take their data.
//!
//! A store asks the placement driver's leader, as `rangekv ctl` does, and keeps the answer for a
//! moment. All requests in that time share the answer, and only one question is sent at a time.
//! Without a leader the snapshot shows what this store itself knows, and says so.

use crate::http::answer::HttpError;
use rangekv_model_redis::layout::keys::{self, Database, DatabaseLayout};
use rangekv_node::admin::ClusterAdmin;
use rangekv_node::admin::wire::{ClusterOverview, RangeInfo, StoreInfo};
use rangekv_proto::PLACEMENT_RANGE;
use rangekv_proto::hex::{hex, unhex};
use rangekv_proto::internal::placement_command::{Kind, ReadTables};
use rangekv_router_dynamo::indexes;
use rangekv_runtime::running_node::RunningNode;
use serde::Serialize;
use serde_json::{Value, json};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// A snapshot is shared until it is this old.
const AGE_MAX: Duration = Duration::from_millis(500);

/// The store that answers a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AnsweringStore {
    /// Store id.
    pub store: u64,
    pub name: String,
    /// Version of the program.
    pub version: &'static str,
}

/// The state of the cluster at one moment.
#[derive(Debug)]
pub struct StatusSnapshot {
    /// The store that took the snapshot.
    pub me: AnsweringStore,
    /// Time of the snapshot, in milliseconds since the Unix epoch.
    pub taken_ms: u64,
    pub overview: ClusterOverview,
    /// Where the Redis databases lie.
    pub layout: DatabaseLayout,
    /// The indexes of DynamoDB tables that are being filled.
    backfills: Vec<Value>,
    /// The JSON that [`events`](super::events) sends, made when it is first needed.
    page: OnceLock<Arc<str>>,
}

/// Keeps the latest snapshot for a moment.
#[derive(Default)]
pub struct StatusCache {
    /// Locked while the leader is asked, so that other requests wait for the same answer.
    latest: Mutex<Option<(Instant, Arc<StatusSnapshot>)>>,
}

impl StatusCache {
    /// A snapshot that is at most [`AGE_MAX`] old.
    pub async fn get(&self, node: &RunningNode) -> Result<Arc<StatusSnapshot>, HttpError> {
        let mut latest = self.latest.lock().await;
        if let Some((_, snapshot)) = latest.as_ref().filter(|(at, _)| at.elapsed() <= AGE_MAX) {
            return Ok(snapshot.clone());
        }
        let snapshot = Arc::new(StatusSnapshot::take(node).await?);
        *latest = Some((Instant::now(), snapshot.clone()));
        Ok(snapshot)
    }
}

impl StatusSnapshot {
    /// Creates a snapshot of `overview`.
    pub fn new(me: AnsweringStore, taken_ms: u64, overview: ClusterOverview) -> Self {
        StatusSnapshot {
            me,
            taken_ms,
            overview,
            layout: DatabaseLayout::DEFAULT,
            backfills: Vec::new(),
            page: OnceLock::new(),
        }
    }

    async fn take(node: &RunningNode) -> Result<Self, HttpError> {
        let overview = ClusterAdmin::of(node).overview().await;
        let overview = overview.map_err(|failure| HttpError::unavailable(failure.to_string()))?;
        let me = AnsweringStore {
            store: node.identity.store,
            name: node.identity.name.clone(),
            version: env!("CARGO_PKG_VERSION"),
        };
        let mut snapshot = Self::new(me, rangekv_runtime::clock::wall_ms(), overview);
        snapshot.layout = node.layout();
        if snapshot.is_of_leader() {
            snapshot.backfills = backfills(node).await;
        }
        Ok(snapshot)
    }

    /// Whether the snapshot comes from the placement driver's leader. If not, loads and sizes are
    /// unknown.
    pub fn is_of_leader(&self) -> bool {
        self.overview.status.placement_leader.is_some()
    }

    /// Describes whose view the snapshot shows. Part of every answer made from it.
    pub fn source(&self) -> Value {
        let seen_by = if self.is_of_leader() {
            "placement-driver"
        } else {
            "this-store"
        };
        json!({
            "answered_by": self.me,
            "seen_by": seen_by,
            "taken_ms": self.taken_ms,
            "placement_leader": self.leader(),
        })
    }

    /// The placement driver's leader and its addresses; null = there is none.
    pub fn leader(&self) -> Value {
        let id = self.overview.status.placement_leader;
        let store = id.and_then(|id| self.store(id));
        store.map_or(Value::Null, hint)
    }

    pub fn store(&self, id: u64) -> Option<&StoreInfo> {
        self.overview.status.stores.iter().find(|s| s.id == id)
    }

    /// The name of a store, or `store ID` if the store is unknown.
    pub fn name(&self, id: u64) -> String {
        match self.store(id) {
            Some(store) => store.name.clone(),
            None => format!("store {id}"),
        }
    }

    /// All stores that have not been removed from the cluster.
    pub fn present(&self) -> impl Iterator<Item = &StoreInfo> {
        let stores = self.overview.status.stores.iter();
        stores.filter(|store| store.state != "removed")
    }

    /// The range that holds `key`.
    pub fn range_of(&self, key: &[u8]) -> Option<&RangeInfo> {
        let key = hex(key);
        let holds = |r: &&RangeInfo| r.start <= key && (r.end.is_empty() || key < r.end);
        self.overview.ranges.iter().find(holds)
    }

    /// The JSON for the status page.
    pub fn page(&self) -> Arc<str> {
        let draw = || {
            let ranges = self.overview.ranges.iter().map(range).collect::<Vec<_>>();
            let status = &self.overview.status;
            let page = json!({
                "source": self.source(),
                "health": status.health,
                "checks": status.checks,
                "last_incident": status.last_incident,
                "cluster": status.cluster,
                "cluster_version": status.cluster_version,
                "version_held_back": status.version_held_back,
                "upgrade": status.upgrade,
                "moves": status.moves,
                "backup": status.backup,
                "restores": status.restores,
                "zone_warnings": status.zone_warnings,
                "catalog_version": status.catalog_version,
                "ranges_without_leader": status.ranges_without_leader,
                "ranges_under_replicated": status.ranges_under_replicated,
                "cross_range_per_10_000": status.cross_range_per_10_000,
                "stores": status.stores,
                "ranges": ranges,
                "operators": self.overview.operators,
                "backfills": self.backfills,
                "schedulers": self.overview.schedulers,
                "settings": self.overview.settings,
            });
            page.to_string().into()
        };
        self.page.get_or_init(draw).clone()
    }
}

/// The indexes that are being filled. The page does without them if the catalog does not answer at once.
async fn backfills(node: &RunningNode) -> Vec<Value> {
    let question = Kind::ReadTables(ReadTables {});
    let read = node.client.placement(question, AGE_MAX);
    let tables = read.await.map_or_default(|reply| reply.tables);
    let mut all = Vec::new();
    for table in tables.iter().filter(|table| !table.deleting) {
        for index in &table.indexes {
            all.extend(index.backfill.iter().map(|backfill| {
                json!({
                    "table": table.name,
                    "index": index.name,
                    "items": backfill.items,
                    "percent": indexes::percent(backfill),
                })
            }));
        }
    }
    all
}

/// A range in JSON, as `rangekv ctl` prints it, with the hash slots that it covers.
pub fn range(range: &RangeInfo) -> Value {
    let mut value = serde_json::to_value(range).expect("plain data");
    value["slots"] = slots(range);
    if let Some(bounds) = databases(range) {
        value["databases"] = json!(bounds);
    }
    value
}

/// The first and the last database from 1 on of which the range holds keys, each with a slot. `None` if it holds none of them, or all
/// of them together with slots of database 0.
fn databases(range: &RangeInfo) -> Option<[(u8, u16); 2]> {
    let (start, end) = (unhex(&range.start)?, unhex(&range.end)?);
    let is_before_end = |key: &[u8]| end.is_empty() || *key < end[..];
    if keys::slot_at(&start) < keys::SLOTS && is_before_end(&keys::all_databases().end) {
        return None;
    }
    let mut held = (1..=u8::MAX)
        .map(Database::new)
        .filter(|db| db.slot_at(&start) < keys::SLOTS && is_before_end(&db.header(0)));
    let first = held.next()?;
    let last = held.next_back().unwrap_or(first);
    let after = match &end[..] {
        [] => keys::SLOTS,
        end => last.slot_at(end),
    };
    let is_shared = after < keys::SLOTS && is_before_end(&last.header(after));
    let (from, to) = (first.slot_at(&start), after - u16::from(!is_shared));
    Some([(first.number, from), (last.number, to)])
}

/// The first and last hash slot of database 0 of which the range holds keys; null = none. If a slot is split, two
/// ranges share it.
fn slots(range: &RangeInfo) -> Value {
    if range.id == PLACEMENT_RANGE.0 {
        return Value::Null;
    }
    let bytes = |key: &str| unhex(key).unwrap_or_default();
    let (start, end) = (bytes(&range.start), bytes(&range.end));
    let first = keys::slot_at(&start);
    let last = if end.is_empty() {
        keys::SLOTS - 1
    } else {
        let after = keys::slot_at(&end);
        if after < keys::SLOTS && end[..] > keys::slot_start(after)[..] {
            after
        } else {
            after.saturating_sub(1)
        }
    };
    json!((first <= last && first < keys::SLOTS).then_some([first, last]))
}

/// The name and addresses of a store. Part of errors that another store may be able to avoid.
pub fn hint(store: &StoreInfo) -> Value {
    json!({
        "store": store.id,
        "name": store.name,
        "grpc_address": store.grpc_address,
        "http_address": store.http_address,
    })
}

#[cfg(test)]
pub mod tests;
