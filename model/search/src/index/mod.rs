//! The shards that a store keeps in memory: one for each index that it has heard of, in each range of its database that it leads.
//!
//! Nothing here is durable or replicated. An index is known by its database and its definition, so a changed definition has new shards.

pub(crate) mod corpus;
mod graph;
mod segment;
mod shard;

use crate::args::Result;
use crate::document::Document;
use crate::schema::Schema;
use crate::source::Reader;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::eval::Txn;
use rangekv_model::journal::{Bounds, Journals};
use rangekv_model_redis::documents;
use rangekv_model_redis::layout::keys::{self, Database};
use shard::{Shard, Version};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::Arc;

/// An index's database and definition.
type Name = (Database, Vec<Bytes>);

/// See the module's documentation. Its driver calls [`tick`](Self::tick) and [`build_graphs`](Self::build_graphs) on two threads, and
/// [`forget_dropped`](crate::door::forget_dropped) now and then. Answers are right without these calls.
pub struct Indexes {
    journals: Box<dyn Journals>,
    memory: Arc<Memory>,
    on_use: Box<dyn Fn() + Send + Sync>,
    known: Mutex<BTreeMap<Name, Known>>,
}

struct Known {
    index: Arc<Index>,
    shards: BTreeMap<Bounds, Arc<Shard>>,
}

/// A definition in its database.
pub(crate) struct Index {
    pub schema: Schema,
    db: Database,
    /// That of `db`.
    span: Range<Bytes>,
    /// Its prefixes, as record keys have them behind their header.
    prefixes: Vec<Bytes>,
}

/// The bytes of a record key before the user key, and behind it.
const AROUND_KEY: (usize, usize) = (4, 2);

impl Index {
    /// The key's own record, if `record` belongs to a key with one of the prefixes.
    pub fn unit<'k>(&self, record: &'k [u8]) -> Option<&'k [u8]> {
        let (_, db) = keys::slot_and_database(record)?;
        let is_wanted = db == self.db
            && self
                .prefixes
                .iter()
                .any(|prefix| record[AROUND_KEY.0..].starts_with(prefix));
        is_wanted.then(|| keys::user_key_prefix(record))?
    }

    /// Calls `visit` with each key within `bounds` that has one of the prefixes, and its document, until that returns `None`.
    fn scan(
        &self,
        reader: Reader<'_>,
        bounds: &Bounds,
        visit: &mut dyn FnMut(&Bytes, Option<Document>) -> Option<()>,
    ) -> Option<()> {
        let (mut at, end) = self.clip(bounds);
        while at < end {
            let records;
            (records, at) = documents::page(reader.view, self.db, (&at, &end), &|key| {
                self.unit(key).is_some()
            });
            for (key, record) in records {
                visit(
                    &key,
                    reader
                        .parse(&key, record)
                        .and_then(|source| Document::new(&self.schema, &source)),
                )?;
            }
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

impl Indexes {
    /// Shards may take `memory_bytes` in all. `on_use` is called whenever the store hears of a further index.
    pub fn new(
        journals: Box<dyn Journals>,
        memory_bytes: usize,
        on_use: Box<dyn Fn() + Send + Sync>,
    ) -> Indexes {
        Indexes {
            journals,
            memory: Arc::new(Memory {
                used: AtomicUsize::new(0),
                most: memory_bytes,
            }),
            on_use,
            known: Mutex::default(),
        }
    }

    /// About the memory of all shards.
    pub fn memory_bytes(&self) -> usize {
        self.memory.used.load(Relaxed)
    }

    /// Builds the shards that are missing, drops those of ranges that others lead, and brings the rest up to date. To be called every
    /// 100 ms. Blocks, for seconds if it builds.
    pub fn tick(&self) {
        if self.known.lock().is_empty() {
            return;
        }
        let led = BTreeSet::from_iter(self.journals.led());
        // Shards are dropped outside of the lock.
        let earlier = self.shards();
        for known in self.known.lock().values_mut() {
            known.shards.retain(|bounds, _| led.contains(bounds));
            for bounds in &led {
                let (start, end) = known.index.clip(bounds);
                if start < end {
                    known.shard(bounds, &self.memory);
                }
            }
        }
        drop(earlier);
        self.shards()
            .into_iter()
            .for_each(|shard| shard.tick(&*self.journals));
    }

    /// Builds the HNSW graphs that are due. Blocks, for minutes if there are many new vectors.
    pub fn build_graphs(&self) {
        for shard in self.shards() {
            shard.build_graphs(&|| Arc::strong_count(&shard) > 1);
        }
    }

    fn shards(&self) -> Vec<Arc<Shard>> {
        self.known
            .lock()
            .values()
            .flat_map(|known| known.shards.values().cloned())
            .collect()
    }

    /// The databases of the known indexes.
    pub(crate) fn databases(&self) -> BTreeSet<Database> {
        self.known.lock().keys().map(|name| name.0).collect()
    }

    /// Drops the indexes of `db` whose definitions are not `kept`.
    pub(crate) fn retain(&self, db: Database, kept: &[Vec<Bytes>]) {
        let mut known = self.known.lock();
        let (stay, dropped) = std::mem::take(&mut *known)
            .into_iter()
            .partition::<BTreeMap<_, _>, _>(|(name, _)| name.0 != db || kept.contains(&name.1));
        *known = stay;
        drop(known);
        drop(dropped);
    }

    /// The index with this definition. It is known from now on.
    pub(crate) fn index(&self, db: Database, definition: &[Bytes]) -> Result<Arc<Index>> {
        if let Some(known) = self.known.lock().get(&(db, definition.to_vec())) {
            return Ok(known.index.clone());
        }
        // The arguments share the memory of their request.
        let definition = Vec::from_iter(definition.iter().map(|it| Bytes::copy_from_slice(it)));
        let schema = Schema::parse(&definition)?;
        let escaped = schema
            .prefixes
            .iter()
            .map(|prefix| keys::record_key(db, prefix));
        let prefixes = escaped
            .map(|key| key.slice(AROUND_KEY.0..key.len() - AROUND_KEY.1))
            .collect();
        let index = Arc::new(Index {
            schema,
            db,
            span: db.span(),
            prefixes,
        });
        let index = self
            .known
            .lock()
            .entry((db, definition))
            .or_insert(Known {
                index,
                shards: BTreeMap::new(),
            })
            .index
            .clone();
        (self.on_use)();
        Ok(index)
    }

    /// See [`Shard::version`].
    fn version(&self, index: &Arc<Index>, bounds: &Bounds, txn: &Txn<'_>) -> Option<Arc<Version>> {
        let shard = self
            .known
            .lock()
            .values_mut()
            .find(|known| Arc::ptr_eq(&known.index, index))?
            .shard(bounds, &self.memory);
        shard.version(&*self.journals, txn)
    }
}

impl Known {
    fn shard(&mut self, bounds: &Bounds, memory: &Arc<Memory>) -> Arc<Shard> {
        self.shards
            .entry(bounds.clone())
            .or_insert_with(|| {
                Arc::new(Shard::new(
                    self.index.clone(),
                    bounds.clone(),
                    memory.clone(),
                ))
            })
            .clone()
    }
}

/// The memory budget of a store's shards, bytes.
pub(crate) struct Memory {
    used: AtomicUsize,
    most: usize,
}

/// A part of the budget, until it is dropped.
struct Reservation {
    memory: Arc<Memory>,
    bytes: usize,
}

impl Reservation {
    fn new(memory: &Arc<Memory>) -> Reservation {
        Reservation {
            memory: memory.clone(),
            bytes: 0,
        }
    }

    /// Returns false, and changes nothing, if it would grow beyond the budget or beyond what the process has left.
    fn set(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes);
        let fits = more == 0
            || self.memory.used.load(Relaxed) + more <= self.memory.most
                && rangekv_model::memory::is_safe(more);
        if fits {
            self.force(bytes);
        }
        fits
    }

    fn force(&mut self, bytes: usize) {
        self.memory.used.fetch_add(
            bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes)),
            Relaxed,
        );
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.force(0);
    }
}
