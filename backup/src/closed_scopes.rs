//! The parts of the keyspace that restores and imports have closed to clients.
//!
//! Each restore has a record among the cluster metadata, of which every node keeps a copy on its disk. A store's leaders
//! heed that copy: they refuse clients' commands inside a closed scope (closed-while-loading), and loads outside it
//! (load-stays-inside). So a gateway that has not heard of a restore does no harm.
//!
//! Invariant (fenced-gets-no-data): before the first load, each store has the closing on its disk, or all other stores know it as
//! *fenced*. Ranges of data send no Raft message to a fenced store, so it can neither hold loaded records nor lead. It ends its own
//! fence when it has the closing on its disk.

use crate::pb::{Cutover, Restore, Scope, SetRestore};
use bytes::Bytes;
use parking_lot::RwLock;
use prost::Message;
use rangekv_model::database::{ClosedDatabases, Database, DatabaseLayout, DatabaseSet};
use rangekv_model::eval::{EvalContext, Evaluator, LockKeyChange, Txn};
use rangekv_model::eviction::KeyAccessStatistics;
use rangekv_model::hashed_spans::TABLE_TAG;
use rangekv_model_dynamo::keys as items;
use rangekv_model_redis::layout::keys::{self, FUNCTIONS};
use rangekv_model_redis::{RedisModel, closed_databases as redis};
use rangekv_proto::StoreId;
use rangekv_proto::settings::last_database;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

/// The records of the metadata, by name.
pub type MetadataEntries = BTreeMap<String, Bytes>;

/// The names of the records of restores begin with this.
const PREFIX: &str = "restore/";

/// The name of the record that counts the restores and imports which have ended.
const ENDED: &str = "restores-ended";

/// The name of the record that keeps the last state of a standby which was promoted during a failure.
const PROMOTED: &str = "restores-promoted";

/// The name of the record that fences a store begins with this.
const FENCED: &str = "restores-fenced/";

/// The restore of a cluster keeps its catalog and its staged changes under this id, which no table reaches.
pub(crate) const STAGING_TABLE: u32 = u32::MAX;

/// The names of the records of Redis's users and of access keys begin with these.
const USER_PREFIXES: [&str; 2] = ["redis/", "dynamo/"];

/// The name of the restore of a whole cluster.
pub const CLUSTER: &str = "cluster";

/// Whether the record `name` is that of a Redis user or of an access key.
pub fn is_user(name: &str) -> bool {
    USER_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// The restores among `records`, by name.
pub fn restores(records: &MetadataEntries) -> BTreeMap<String, Restore> {
    let restore = |(name, record): (&String, &Bytes)| {
        let name = name.strip_prefix(PREFIX)?.to_owned();
        Some((name, Restore::decode(record.clone()).ok()?))
    };
    records.iter().filter_map(restore).collect()
}

/// How many restores and imports have ended.
pub fn ended(records: &MetadataEntries) -> u64 {
    let count = |record: &Bytes| u64::decode(record.clone()).ok();
    records.get(ENDED).and_then(count).unwrap_or(0)
}

/// The stores that are fenced.
pub fn fenced(records: &MetadataEntries) -> Vec<StoreId> {
    let store = |name: &String| name.strip_prefix(FENCED)?.parse().ok().map(StoreId);
    records.keys().filter_map(store).collect()
}

/// Fences a store while there is a restore, or ends its fence.
pub fn set_fenced(records: &mut MetadataEntries, store: StoreId, is_fenced: bool) {
    let name = format!("{FENCED}{}", store.0);
    if is_fenced && !restores(records).is_empty() {
        records.insert(name, Bytes::new());
    } else {
        records.remove(&name);
    }
}

/// Begins, changes or ends a restore. The error says why not, and nothing is changed then. It begins none if the sender's count of
/// [`ended`] ones is out of date.
pub fn set_restore(records: &mut MetadataEntries, set: &SetRestore) -> Result<(), String> {
    let mut all = restores(records);
    let (present, name) = (all.remove(&set.name), format!("{PREFIX}{}", set.name));
    let owner = |restore: &Option<Restore>| restore.as_ref().map_or(0, |it| it.owner);
    // The second one is a repetition.
    if ![set.expected, owner(&set.restore)].contains(&owner(&present)) {
        return Err(format!(
            "another process has taken over the loading of the {}",
            set.name
        ));
    }
    let Some(mut restore) = set.restore.clone() else {
        if let Some(record) = records.remove(&name) {
            records.remove(PROMOTED);
            let standby = present.filter(|it| it.is_loaded).and_then(|it| it.standby);
            if standby.is_some_and(|it| !it.failure.is_empty()) {
                records.insert(PROMOTED.into(), record);
            }
            records.insert(ENDED.into(), (ended(records) + 1).encode_to_vec().into());
        }
        records.retain(|name, _| !(all.is_empty() && name.starts_with(FENCED)));
        return Ok(());
    };
    // ended-stays-ended: this may be a late copy of the write that has begun a restore.
    if present.is_none() && set.ended != ended(records) {
        return Ok(());
    }
    let databases = |it: &Restore| it.scope.as_ref().map_or(DatabaseSet::NONE, databases);
    let overlaps = |(name, other): &(&String, &Restore)| {
        [*name, &set.name].iter().any(|it| *it == CLUSTER)
            || databases(other).overlaps(databases(&restore))
    };
    match all.iter().find(overlaps) {
        Some((_, other)) if other.import.is_some() => {
            return Err(format!("an import from {} is under way", other.what));
        }
        Some((name, _)) => return Err(format!("a restore of the {name} is under way")),
        None => {}
    }
    // record-never-goes-back: a late copy of a write, or a new owner that has read an earlier record, changes only the owner.
    let is_newer = |it: &Restore| (1..=it.revision).contains(&restore.revision);
    if let Some(newer) = present.clone().filter(is_newer) {
        let owner = restore.owner;
        restore = Restore { owner, ..newer };
    }
    restore.cutover = present.as_ref().and_then(|it| it.cutover.clone());
    // These are never taken back, not even by a process that has read the record before they were set.
    restore.is_promoted |= present.as_ref().is_some_and(|it| it.is_promoted);
    restore.is_loaded |= present.is_some_and(|it| it.is_loaded);
    records.insert(name, restore.encode_to_vec().into());
    Ok(())
}

/// Tells the job that loads a standby to finish. Returns false if the cluster is no standby.
pub fn promote(records: &mut MetadataEntries) -> bool {
    let standby = restores(records).remove(CLUSTER);
    let standby = standby.filter(|it| it.standby.is_some() && it.is_checked);
    standby.is_some_and(|mut standby| {
        standby.is_promoted = true;
        records.insert(format!("{PREFIX}{CLUSTER}"), standby.encode_to_vec().into());
        true
    })
}

/// If the last restore was a standby that has opened during a failure: its point and its loss, for people.
pub fn promotion_loss(records: &MetadataEntries) -> Option<String> {
    let last = Restore::decode(records.get(PROMOTED)?.clone()).ok()?;
    let (time, failure) = (crate::time_text(last.point_ms), last.standby?.failure);
    Some(format!(
        "it has the point of {time}, and all later writes of its source are lost: {failure}"
    ))
}

/// Asks an import to cut over. Nothing happens if it has ended.
pub fn cut_over(records: &mut MetadataEntries, cutover: &Cutover) {
    let record = restores(records).remove(&cutover.name);
    if let Some(mut record) = record.filter(|it| it.import.is_some()) {
        record.cutover = Some(cutover.clone());
        let name = format!("{PREFIX}{}", cutover.name);
        records.insert(name, record.encode_to_vec().into());
    }
}

/// The scope of all data of clients: Redis's keys and functions, DynamoDB's items, indexes and tokens.
pub fn whole_cluster() -> Scope {
    Scope {
        is_cluster: true,
        ..scope_of_databases(DatabaseSet::ALL)
    }
}

/// The scope of some Redis databases.
pub fn scope_of_databases(set: DatabaseSet) -> Scope {
    let mut scope = Scope {
        databases: (set.0[0] as u16).into(),
        ..Scope::default()
    };
    if databases(&scope) != set {
        scope.listed_databases.extend(set.iter().map(u32::from));
    }
    scope
}

/// The Redis databases of `scope`.
pub fn databases(scope: &Scope) -> DatabaseSet {
    if scope.databases == u32::from(u16::MAX) && scope.listed_databases.is_empty() {
        return DatabaseSet::ALL;
    }
    let listed = scope.listed_databases.iter();
    let listed = listed.filter_map(|it| u8::try_from(*it).ok());
    DatabaseSet([scope.databases.into(), 0, 0, 0]).union(listed.collect())
}

fn has_functions(scope: &Scope) -> bool {
    scope.is_cluster || scope.functions
}

/// Whether `scope` has the record at `key`.
pub fn contains(scope: &Scope, key: &[u8]) -> bool {
    match (keys::slot_and_database(key), items::table_of(key)) {
        (Some((_, db)), _) => databases(scope).contains(db.number),
        (_, Some(table)) => scope.is_cluster || scope.tables.contains(&table),
        _ => has_functions(scope) && key == FUNCTIONS,
    }
}

/// The first key behind `key` at which a part of `scope` begins.
pub fn next_part(scope: &Scope, key: &[u8]) -> Option<Bytes> {
    let set = databases(scope);
    let databases = set.iter().map(|db| Database::new(db).span().start);
    let functions = has_functions(scope).then_some(FUNCTIONS);
    let all_tables = scope.is_cluster.then_some(&[TABLE_TAG][..]);
    let rest = functions.into_iter().chain(all_tables);
    let tables = scope.tables.iter().map(|id| items::table_start(*id));
    let mut starts = databases.chain(rest.map(Bytes::from_static)).chain(tables);
    starts.find(|start| &start[..] > key)
}

/// The scopes that restores and imports have closed, as one store knows them. The default has nothing closed.
#[derive(Default)]
pub struct ClosedScopes {
    /// Whether `loading` has anything. Commands take no lock otherwise.
    is_loading: AtomicBool,
    loading: RwLock<ClosedDatabases>,
    /// How many databases there are beyond the default.
    more_databases: AtomicU8,
    cluster: AtomicBool,
    /// By name. Written a few times a minute during a restore, and read by loads.
    restores: RwLock<BTreeMap<String, Restore>>,
}

impl ClosedScopes {
    /// Heeds a new copy of the metadata.
    pub fn follow(&self, records: &MetadataEntries) {
        let mut known = self.restores.write();
        *known = restores(records);
        let mut loading = ClosedDatabases::default();
        let scopes = known.values().filter_map(|restore| restore.scope.as_ref());
        for scope in scopes {
            loading.loading = loading.loading.union(databases(scope));
            loading.functions |= has_functions(scope);
        }
        *self.loading.write() = loading;
        self.is_loading
            .store(loading != ClosedDatabases::default(), Ordering::SeqCst);
        let more = last_database(records).saturating_sub(DatabaseLayout::DEFAULT.last());
        self.more_databases.store(more, Ordering::SeqCst);
        self.cluster
            .store(known.contains_key(CLUSTER), Ordering::SeqCst);
    }

    /// The restores that are heeded, by name.
    pub fn restores(&self) -> BTreeMap<String, Restore> {
        self.restores.read().clone()
    }

    /// The Redis databases that the cluster has.
    pub fn layout(&self) -> DatabaseLayout {
        let more = self.more_databases.load(Ordering::Relaxed);
        DatabaseLayout::up_to(DatabaseLayout::DEFAULT.last() + more)
    }

    /// What is closed of Redis's data.
    #[inline]
    pub fn redis(&self) -> ClosedDatabases {
        if self.is_loading.load(Ordering::SeqCst) {
            return *self.loading.read();
        }
        ClosedDatabases::default()
    }

    /// Whether the whole cluster is closed.
    pub fn has_cluster(&self) -> bool {
        self.cluster.load(Ordering::Relaxed)
    }

    /// Whether all Redis databases are closed.
    pub fn has_all_databases(&self) -> bool {
        self.redis().loading == DatabaseSet::ALL
    }

    /// What this owner may load.
    pub(crate) fn scope_of(&self, owner: u64) -> Option<Scope> {
        let restores = self.restores.read();
        let restore = restores.values().find(|it| it.owner == owner)?;
        match restore.scope.clone()? {
            scope if !restore.is_loaded => Some(scope),
            scope => scope.is_cluster.then(|| Scope {
                tables: vec![STAGING_TABLE],
                ..Scope::default()
            }),
        }
    }
}

/// The Redis model of a store, behind its [`ClosedScopes`], and with its node's access statistics.
pub struct ScopeGuardedRedis(
    pub Arc<ClosedScopes>,
    pub Option<Arc<dyn KeyAccessStatistics>>,
);

impl Evaluator for ScopeGuardedRedis {
    fn evaluate(&self, context: &EvalContext<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes {
        let context = &EvalContext {
            cache: self.1.as_deref(),
            ..*context
        };
        redis::evaluate(self.0.redis(), context, command, txn)
    }

    fn split_key(&self, start: &[u8], end: &[u8], near: &[u8]) -> Option<Bytes> {
        RedisModel.split_key(start, end, near)
    }

    fn lock_key<'k>(&self, record: &'k [u8]) -> &'k [u8] {
        RedisModel.lock_key(record)
    }

    fn named(&self, command: &Bytes) -> Vec<Bytes> {
        RedisModel.named(command)
    }

    fn change(
        &self,
        command: &Bytes,
        lock_key: &Bytes,
        records: [Option<Bytes>; 2],
    ) -> LockKeyChange {
        RedisModel.change(command, lock_key, records)
    }

    fn refusal_behind(&self, slow: &Bytes, running_ms: u64, waiting: &Bytes) -> Option<Bytes> {
        RedisModel.refusal_behind(slow, running_ms, waiting)
    }

    fn parts(&self, command: &Bytes, reply: &Bytes) -> Vec<(Bytes, Bytes)> {
        RedisModel.parts(command, reply)
    }

    fn accesses(&self, command: &Bytes, writes: bool) -> Vec<(Bytes, bool)> {
        RedisModel.accesses(command, writes)
    }

    fn scans_keyspace(&self, command: &Bytes) -> bool {
        RedisModel.scans_keyspace(command)
    }

    /// The leader may have heard of an opening first.
    fn is_for_followers(&self, command: &Bytes) -> bool {
        self.0.redis() == ClosedDatabases::default() && RedisModel.is_for_followers(command)
    }

    fn may_grow(&self, command: &Bytes) -> bool {
        RedisModel.may_grow(command)
    }
}
