//! The shards of a store: one for each index, in each range of its database of which the store has a replica.
//!
//! Nothing here is durable or replicated. An index is known by its database and its definition, so a changed definition has new shards.

mod backlog;
pub(crate) mod bitset;
pub(crate) mod contents;
pub(crate) mod corpus;
mod graph;
pub(crate) mod segment;
mod shard;
mod storage;

use crate::args::Result;
use crate::document::Document;
use crate::guard;
use crate::schema::Schema;
use crate::source_document::DocumentReader;
use bytes::Bytes;
use contents::MergeKind;
use parking_lot::Mutex;
use rangekv_model::eval::Txn;
use rangekv_model::journal::{Bounds, JournalSource};
use rangekv_model_redis::documents::KeyPrefixes;
use rangekv_model_redis::layout::keys::{self, Database};
use shard::{IndexShard, ShardSnapshot, be_slow};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use storage::SegmentStorage;

pub use backlog::IndexBacklog;

/// So many builds go on at a time in the background. Each keeps listed keys in its journal, and journals that overflow are lost.
const BUILDS_MAX: usize = 32;

/// The arguments of `FT.CREATE` behind the index's name.
type Definition = Vec<Bytes>;

/// The search indexes of a store, with their shards. Its driver calls [`refresh`](Self::refresh), [`build`](Self::build),
/// [`merge`](Self::merge) and [`build_graphs`](Self::build_graphs) on a thread each, and the coordinator's `follow_catalogs` now and then. Answers are right
/// without these calls.
pub struct StoreIndexes {
    journals: Box<dyn JournalSource>,
    storage: Arc<SegmentStorage>,
    /// Each query takes this lock, so no shard is made, locked or freed under it.
    known: Mutex<BTreeMap<(Database, Definition), IndexShards>>,
    /// Catalogs that were read since the last round.
    catalogs: Mutex<BTreeMap<Database, BTreeSet<Definition>>>,
    /// Why a definition of a database's catalog could not be read.
    unreadable: Mutex<BTreeMap<Database, String>>,
    /// The store's ranges in the last round.
    replicas: Mutex<BTreeSet<Bounds>>,
}

struct IndexShards {
    index: Arc<IndexDefinition>,
    shards: BTreeMap<Bounds, Arc<IndexShard>>,
}

/// A definition in its database.
pub(crate) struct IndexDefinition {
    pub schema: Schema,
    db: Database,
    /// That of `db`.
    span: Range<Bytes>,
    prefixes: KeyPrefixes,
}

impl IndexDefinition {
    /// The key's metadata record, if `record` belongs to a key with one of the prefixes.
    pub fn lock_key<'k>(&self, record: &'k [u8]) -> Option<&'k [u8]> {
        let is_wanted = self.prefixes.has(record);
        is_wanted.then(|| keys::user_key_prefix(record))?
    }

    /// Calls `visit` with each key within `bounds` that has one of the prefixes, and its document, until that returns `None`.
    fn scan(
        &self,
        reader: DocumentReader<'_>,
        bounds: &Bounds,
        visit: &mut dyn FnMut(&Bytes, Option<Document>) -> Option<()>,
    ) -> Option<()> {
        let mut rest = self.clip(bounds);
        while rest.0 < rest.1 {
            let (keys, next) = self.prefixes.page(reader.view, &rest, &guard::spend);
            for key in keys {
                let source = reader.read(&key);
                visit(&key, source.and_then(|it| Document::new(&self.schema, &it)))?;
            }
            rest.0 = next;
        }
        Some(())
    }

    /// The part of a range that may have keys of its database. It may be empty.
    fn clip(&self, (start, end): &Bounds) -> Bounds {
        let (first, last) = (&self.span.start, &self.span.end);
        let end = if end.is_empty() { last } else { last.min(end) };
        (first.max(start).clone(), end.clone())
    }
}

impl StoreIndexes {
    /// Shards may take `memory_bytes` in all, and have their files in `directory`. Without one, they lie in memory only.
    pub fn new(
        journals: Box<dyn JournalSource>,
        directory: Option<PathBuf>,
        memory_bytes: usize,
    ) -> StoreIndexes {
        StoreIndexes {
            journals,
            storage: SegmentStorage::new(directory, memory_bytes),
            known: Mutex::default(),
            catalogs: Mutex::default(),
            unreadable: Mutex::default(),
            replicas: Mutex::default(),
        }
    }

    /// Whether the store knows of any index.
    pub fn is_used(&self) -> bool {
        !self.databases().is_empty()
    }

    /// About the memory of all shards.
    pub fn memory_bytes(&self) -> usize {
        self.storage.memory_bytes.load(Relaxed)
    }

    /// The size of their files.
    pub fn disk_bytes(&self) -> usize {
        self.storage.disk_bytes.load(Relaxed)
    }

    /// Before bytes are written to a file, `has_space` is asked with their number. Only the first call counts.
    pub fn limit_disk(&self, has_space: impl Fn(u64) -> bool + Send + Sync + 'static) {
        self.storage.has_space.get_or_init(|| Box::new(has_space));
    }

    /// How many shards are being built. A query would wait for them.
    pub fn building(&self) -> usize {
        let is_building =
            |it: &&Arc<IndexShard>| !it.is_built.load(Relaxed) && it.failure().is_none();
        self.shards().iter().filter(is_building).count()
    }

    /// The reason for each shard that can't be kept, and for definitions that can't be read. It does not block.
    pub fn failures(&self) -> Vec<String> {
        let mut all = Vec::from_iter(self.unreadable.lock().clone());
        let failure = |it: &Arc<IndexShard>| Some((it.index.db, it.failure()?));
        all.extend(self.shards().iter().filter_map(failure));
        let show = |(db, why): (Database, String)| format!("database {}: {why}", db.number);
        all.into_iter().map(show).collect()
    }

    /// One round: follows the changes of indexes and ranges, and gives each built shard one batch. Returns whether a shard is still behind.
    /// Otherwise the next round is due in 100 ms.
    pub fn refresh(&self) -> bool {
        self.adopt_catalogs();
        if !self.is_used() {
            return false;
        }
        let replicas = BTreeSet::from_iter(self.journals.replicas());
        let indexes = Vec::from_iter(self.known.lock().values().map(|it| it.index.clone()));
        let mut shards = Vec::new();
        for bounds in &replicas {
            for index in &indexes {
                let (start, end) = index.clip(bounds);
                if start < end {
                    // If the earlier shards can't be taken over, the range is read again.
                    let shard = guard::background(|| self.shard(index, bounds, &|| ()));
                    shards.extend(shard.unwrap_or_else(|_| self.add_shard(index, bounds, &[])));
                }
            }
        }
        // A shard outlives its range by a round, since the two halves of a split don't appear at the same moment.
        let earlier = std::mem::replace(&mut *self.replicas.lock(), replicas.clone());
        self.drop_shards(|it| !replicas.contains(&it.bounds) && !earlier.contains(&it.bounds));
        let built = shards.iter().filter(|it| it.is_built.load(Relaxed));
        let behind = built.filter(|it| it.refresh(self)).count();
        shards.iter().for_each(|it| it.tick());
        behind > 0
    }

    /// Gives one batch to each of the first shards that are not built. Returns whether one of them needs more.
    pub fn build(&self) -> bool {
        let new = self
            .shards()
            .into_iter()
            .filter(|it| !it.is_built.load(Relaxed));
        new.filter(|it| it.refresh(self)).take(BUILDS_MAX).count() > 0
    }

    /// The backlog of each database's shards. It waits for no shard, but for the store's current write.
    pub fn measure(&self) -> BTreeMap<Database, IndexBacklog> {
        let mut all = BTreeMap::<Database, IndexBacklog>::new();
        for shard in self.shards() {
            *all.entry(shard.index.db).or_default() += shard.measure().unwrap_or_default();
        }
        all
    }

    /// Carries out the merges of segments that are due. Blocks, for seconds if they are large.
    pub fn merge(&self) {
        self.in_turns(|shard| shard.merge(self, MergeKind::Postings));
    }

    /// Builds the HNSW graphs that are due. Blocks, for minutes if there are many new vectors.
    pub fn build_graphs(&self) {
        self.in_turns(|shard| shard.merge(self, MergeKind::Graphs));
    }

    /// For a driver with one thread: brings all shards up to date, and merges their segments.
    pub fn tick(&self) {
        while self.refresh() | self.build() {}
        self.merge();
    }

    /// Calls `work` with one shard after the other, until it returns false for all.
    fn in_turns(&self, work: impl Fn(&IndexShard) -> bool) {
        loop {
            // A shard that is dropped meanwhile is freed at once.
            let shards = Vec::from_iter(self.shards().iter().map(Arc::downgrade));
            let kept = shards.iter().filter_map(std::sync::Weak::upgrade);
            if kept.filter(|it| work(it)).count() == 0 {
                return;
            }
        }
    }

    fn shards(&self) -> Vec<Arc<IndexShard>> {
        let known = self.known.lock();
        let shards = known.values().flat_map(|it| it.shards.values());
        shards.cloned().collect()
    }

    /// The shards of a database in one range.
    fn of_range(&self, db: Database, bounds: &Bounds) -> Vec<Arc<IndexShard>> {
        let known = self.known.lock();
        let shards = known.values().filter_map(|it| it.shards.get(bounds));
        shards.filter(|it| it.index.db == db).cloned().collect()
    }

    /// Stops their background work, and frees them outside of the lock.
    fn drop_shards(&self, is_gone: impl Fn(&IndexShard) -> bool) {
        for shard in self.shards().into_iter().filter(|it| is_gone(it)) {
            shard.is_dropped.store(true, Relaxed);
            self.with(&shard.index, |known| known.shards.remove(&shard.bounds));
        }
    }

    /// The databases of which the store has heard of an index.
    pub fn databases(&self) -> BTreeSet<Database> {
        let mut all = BTreeSet::from_iter(self.known.lock().keys().map(|name| name.0));
        all.extend(self.catalogs.lock().keys());
        all.extend(self.unreadable.lock().keys());
        all
    }

    /// From the next round on, the store keeps exactly these indexes of `db`.
    pub fn define(&self, db: Database, definitions: BTreeSet<Definition>) {
        self.catalogs.lock().insert(db, definitions);
    }

    fn adopt_catalogs(&self) {
        let catalogs = std::mem::take(&mut *self.catalogs.lock());
        for (db, definitions) in catalogs {
            let mut dropped = Vec::new();
            self.known.lock().retain(|name, known| {
                let stays = name.0 != db || definitions.contains(&name.1);
                if !stays {
                    dropped.extend(std::mem::take(&mut known.shards).into_values());
                }
                stays
            });
            for shard in dropped {
                shard.is_dropped.store(true, Relaxed);
            }
            self.unreadable.lock().remove(&db);
            for definition in definitions {
                if let Ok(Err(why)) | Err(why) = guard::background(|| self.index(db, &definition)) {
                    self.unreadable.lock().insert(db, why);
                }
            }
        }
    }

    /// The index with this definition. It is known from now on.
    pub(crate) fn index(&self, db: Database, definition: &[Bytes]) -> Result<Arc<IndexDefinition>> {
        if let Some(known) = self.known.lock().get(&(db, definition.to_vec())) {
            return Ok(known.index.clone());
        }
        // The arguments share the memory of their request.
        let definition = Vec::from_iter(definition.iter().map(|it| Bytes::copy_from_slice(it)));
        let schema = Schema::parse(&definition)?;
        let index = Arc::new(IndexDefinition {
            prefixes: KeyPrefixes::new(db, &schema.prefixes),
            schema,
            db,
            span: db.span(),
        });
        // A catalog that was read before the index was created must not drop it.
        if let Some(catalog) = self.catalogs.lock().get_mut(&db) {
            catalog.insert(definition.clone());
        }
        let (mut known, shards) = (self.known.lock(), BTreeMap::new());
        let entry = known.entry((db, definition));
        Ok(entry.or_insert(IndexShards { index, shards }).index.clone())
    }

    /// See [`IndexShard::version`].
    fn version(
        &self,
        index: &Arc<IndexDefinition>,
        bounds: &Bounds,
        txn: &Txn<'_>,
    ) -> Option<Arc<ShardSnapshot>> {
        let shard = self.shard(index, bounds, &|| {
            be_slow(txn);
            for other in self.new_beside(index, bounds) {
                self.add_shard(&other, bounds, &[]);
            }
        })?;
        shard.version(self, txn)
    }

    /// The database's other indexes that have no shard with keys of this range. They can share the pass that lists them.
    fn new_beside(
        &self,
        index: &Arc<IndexDefinition>,
        bounds: &Bounds,
    ) -> Vec<Arc<IndexDefinition>> {
        let (start, end) = index.clip(bounds);
        let overlaps = |it: &Bounds| it.0 < end && (it.1.is_empty() || start < it.1);
        let known = self.known.lock();
        let new = known.values().filter(|it| !it.shards.keys().any(overlaps));
        new.map(|it| it.index.clone())
            .filter(|it| it.db == index.db && !Arc::ptr_eq(it, index))
            .collect()
    }

    /// `None` if the index was dropped. If the shard is missing, it calls `before_new` and makes it.
    fn shard(
        &self,
        index: &Arc<IndexDefinition>,
        bounds: &Bounds,
        before_new: &dyn Fn(),
    ) -> Option<Arc<IndexShard>> {
        let found = self.with(index, |known| known.shards.get(bounds).cloned())?;
        found.or_else(|| {
            before_new();
            let earlier = self.with(index, |it| Vec::from_iter(it.shards.values().cloned()))?;
            self.add_shard(index, bounds, &earlier)
        })
    }

    fn add_shard(
        &self,
        index: &Arc<IndexDefinition>,
        bounds: &Bounds,
        earlier: &[Arc<IndexShard>],
    ) -> Option<Arc<IndexShard>> {
        let new = IndexShard::new(self, index.clone(), bounds.clone(), earlier);
        let new = Arc::new(new);
        self.with(index, |known| {
            let entry = known.shards.entry(bounds.clone());
            entry.or_insert_with(|| new.clone()).clone()
        })
    }

    /// `None` if the index was dropped.
    fn with<T>(
        &self,
        index: &Arc<IndexDefinition>,
        work: impl FnOnce(&mut IndexShards) -> T,
    ) -> Option<T> {
        let mut known = self.known.lock();
        let found = known.values_mut().find(|it| Arc::ptr_eq(&it.index, index));
        found.map(work)
    }
}
