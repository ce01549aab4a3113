//! The size, load and settings of each tenant: of Redis's databases and users, and of DynamoDB's tables.
//!
//! Each store tells the statistics of the ranges that it leads, and the counters of its frontends. No record is read.
//!
//! Invariant: a caller that may not read keys gets no name of a user.

use super::ClusterAdmin;
use super::failure::AdminError;
use super::history::percentile_us;
use super::key_names::{TableNameLookup, shown};
use super::wire::CtlCommand;
use crate::Node;
use crate::activity::history::ResponseStats;
use rangekv_model_dynamo::keys::table_of;
use rangekv_model_redis::layout::keys;
use rangekv_proto::database_settings::DatabaseSettings;
use rangekv_proto::settings::{POLICY, SettingValues};
use rangekv_router_redis::tenant_load::{TenantLoads, TenantRequestStats};
use rangekv_router_redis::users::RateLimit;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Weak;

/// The tenants of one node or of all.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct TenantReport {
    /// Those with data, requests or settings, by number.
    pub databases: BTreeMap<u32, TenantInfo>,
    /// By id.
    pub tables: BTreeMap<u32, TenantInfo>,
    /// Those with requests or a limit, by name. If the caller may not read keys, all are summed up under an empty name.
    pub users: BTreeMap<String, RedisUserStats>,
    /// The names of the stores that have not answered.
    pub missing: Vec<String>,
}

/// A database or a table.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct TenantInfo {
    /// Empty = none.
    pub name: String,
    /// An estimate of its keys or items.
    pub keys: u64,
    /// An estimate of one copy before compression, with a table's indexes.
    pub bytes: u64,
    /// Its own bound in bytes; 0 = no bound; `None` = it shares the cluster's, or is a table.
    pub maxmemory: Option<u64>,
    /// Of eviction; empty for a table.
    pub policy: String,
    /// Keys that the stores have evicted since they started.
    pub evictions: u64,
    /// Keys that reads of a database have found, as in `keyspace_hits`.
    #[serde(default)]
    pub hits: u64,
    /// Those that they have not found.
    #[serde(default)]
    pub misses: u64,
    /// Its requests.
    pub answered: ResponseStats,
    /// The sum of their latencies.
    pub time_us: u64,
    /// The upper bound of the median's bucket.
    pub p50_us: Option<u64>,
    /// The same for the 99th percentile.
    pub p99_us: Option<u64>,
}

/// A user of Redis.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct RedisUserStats {
    /// Answered commands.
    pub requests: u64,
    /// Received and sent.
    pub bytes: u64,
    /// The limit for a second on each node; 0 = none.
    pub requests_max: u64,
    /// Likewise.
    pub bytes_max: u64,
    /// The sum of its connections' waits since the limit was set.
    pub throttled_ms: u64,
}

impl TenantInfo {
    fn of((id, load): (u32, TenantRequestStats)) -> (u32, TenantInfo) {
        let answered = ResponseStats {
            requests: load.requests,
            errors: load.errors,
            latencies: load.latencies.to_vec(),
        };
        let info = TenantInfo {
            answered,
            time_us: load.time_us,
            ..TenantInfo::default()
        };
        (id, info)
    }

    fn add(&mut self, more: &TenantInfo) {
        self.keys += more.keys;
        self.bytes += more.bytes;
        self.evictions += more.evictions;
        self.hits += more.hits;
        self.misses += more.misses;
        self.time_us += more.time_us;
        self.answered.add(&more.answered);
    }
}

impl RedisUserStats {
    fn add(&mut self, more: &RedisUserStats) {
        self.requests += more.requests;
        self.bytes += more.bytes;
        self.throttled_ms += more.throttled_ms;
    }
}

impl TenantReport {
    /// This node's numbers, without names and settings. Requests are those of the last minute, or all `since_start`.
    pub async fn of_node(node: &Node, since_start: bool) -> TenantReport {
        let read = |it: &TenantLoads| {
            let loads = if since_start {
                it.totals()
            } else {
                it.last_minute()
            };
            BTreeMap::from_iter(loads.into_iter().map(TenantInfo::of))
        };
        let mut all = TenantReport {
            tables: read(&node.activity.tables),
            ..TenantReport::default()
        };
        if let Some(frontend) = node.activity.redis_frontend.get().and_then(Weak::upgrade) {
            all.databases = read(&frontend.databases);
            for (name, usage) in frontend.clients.usage_by_user(since_start) {
                let user = all.users.entry(shown(&name)).or_default();
                user.requests += usage.commands;
                user.bytes += usage.received_bytes + usage.sent_bytes;
            }
            for (name, limit, waited_ms) in frontend.users().limits() {
                let user = all.users.entry(shown(&name)).or_default();
                (user.requests_max, user.bytes_max) = (limit.requests, limit.bytes);
                user.throttled_ms = waited_ms;
            }
        }
        let layout = node.layout();
        for db in (0..=layout.last()).filter(|db| node.eviction.evicted_here(*db) > 0) {
            all.databases.entry(db.into()).or_default().evictions = node.eviction.evicted_here(db);
        }
        for (db, [hits, misses]) in node.activity.lookups(node, since_start) {
            let it = all.databases.entry(db.into()).or_default();
            (it.hits, it.misses) = (hits, misses);
        }
        let (statistics, led) = (node.statistics.clone(), node.led_data());
        let with_sizes = node.world.blocking(move || {
            for (range, _) in led {
                statistics.each_bucket(&range.start, &range.end, |prefix, counts| {
                    let (tenant, count) = match (keys::slot_and_database(prefix), table_of(prefix))
                    {
                        (Some((_, db)), _) => (all.databases.entry(db.number.into()), counts.keys),
                        (_, Some(id)) => (all.tables.entry(id), counts.records),
                        _ => return,
                    };
                    let tenant = tenant.or_default();
                    tenant.keys += count.max(0) as u64;
                    tenant.bytes += counts.bytes.max(0) as u64;
                });
            }
            all
        });
        with_sizes.await.unwrap_or_default()
    }

    /// Asks all stores for their last minute. Users are told apart only `with_names`.
    pub async fn of_cluster(node: &Node, with_names: bool) -> TenantReport {
        let others = ClusterAdmin::of(node).ask_others::<TenantReport>(CtlCommand::NodeTenants);
        let (answers, missing) = others.await;
        let mut all = TenantReport::of_node(node, false).await;
        all.missing = missing;
        for more in answers {
            for (db, it) in more.databases {
                all.databases.entry(db).or_default().add(&it);
            }
            for (id, it) in more.tables {
                all.tables.entry(id).or_default().add(&it);
            }
            for (name, it) in more.users {
                let user = all.users.entry(name);
                user.and_modify(|sum| sum.add(&it)).or_insert(it);
            }
        }
        all.name_tables(node).await;
        all.described(node, with_names)
    }

    /// This node's numbers since its start, for its metrics.
    pub async fn totals(node: &Node, with_names: bool) -> TenantReport {
        let mut all = TenantReport::of_node(node, true).await;
        if !all.tables.is_empty() {
            all.name_tables(node).await;
        }
        all.described(node, with_names)
    }

    /// Keeps the tables of the catalog, and adds their indexes to them.
    async fn name_tables(&mut self, node: &Node) {
        let mut by_id = std::mem::take(&mut self.tables);
        for table in TableNameLookup::read(node).await.0 {
            let mut info = by_id.remove(&table.id).unwrap_or_default();
            let indexes = table.indexes.iter().filter_map(|it| by_id.get(&it.id));
            info.bytes += indexes.map(|it| it.bytes).sum::<u64>();
            info.name = table.name;
            self.tables.insert(table.id, info);
        }
    }

    /// Adds settings and percentiles.
    fn described(mut self, node: &Node, with_names: bool) -> TenantReport {
        let metadata = node.metadata.latest();
        let shared = SettingValues::new(&metadata.records);
        for db in 0..=node.layout().last() {
            let own = DatabaseSettings::read(&metadata.records, db);
            let is_set = !own.name.is_empty()
                || own.memory_max.is_some()
                || own.policy != shared.text(&POLICY);
            if is_set || self.databases.contains_key(&u32::from(db)) {
                let it = self.databases.entry(db.into()).or_default();
                (it.name, it.maxmemory, it.policy) = (own.name, own.memory_max, own.policy);
            }
        }
        for it in self.databases.values_mut().chain(self.tables.values_mut()) {
            it.p50_us = percentile_us(&it.answered.latencies, 50);
            it.p99_us = percentile_us(&it.answered.latencies, 99);
        }
        if !with_names {
            for user in std::mem::take(&mut self.users).into_values() {
                self.users.entry(String::new()).or_default().add(&user);
            }
        }
        self
    }
}

impl ClusterAdmin<'_> {
    /// Changes all of these settings, or none. `database` is a number or a name.
    pub async fn set_database(
        self,
        database: &str,
        settings: &[(String, String)],
    ) -> Result<(), AdminError> {
        let last = self.node.layout().last();
        self.change_metadata(|records| {
            let is_meant = |db: &u8| {
                database.parse::<u8>() == Ok(*db)
                    || !database.is_empty() && DatabaseSettings::read(records, *db).name == database
            };
            let Some(db) = (0..=last).find(is_meant) else {
                let why =
                    format!("there is no database {database:?}: expected a name, or 0 to {last}");
                return Err(AdminError::NotFound(why));
            };
            for (setting, typed) in settings {
                DatabaseSettings::set(records, db, setting, typed).map_err(AdminError::Invalid)?;
            }
            Ok(())
        })
        .await
    }

    /// Changes all of these limits of a Redis user, or none.
    pub async fn set_user(
        self,
        user: &str,
        settings: &[(String, String)],
    ) -> Result<(), AdminError> {
        self.change_metadata(|records| {
            for (setting, typed) in settings {
                RateLimit::set(records, user, setting, typed).map_err(AdminError::Invalid)?;
            }
            Ok(())
        })
        .await
    }
}
