//! The records that the importer keeps locally. Chunks and commands are evaluated over them, and the writes go to the destination in batches.
//!
//! An import that follows its source keeps all records in the scratch engine. Otherwise it keeps only those of the value that is being
//! loaded in chunks.

use crate::Result;
use crate::destination::{BATCH_BYTES, ImportDestination, RECORD_BYTES};
use bytes::Bytes;
use rangekv_backup::replay::KeyMapping;
use rangekv_backup::restore::everything;
use rangekv_backup::spans::successor;
use rangekv_model::eval::{EvalContext, SEED_STEP, Txn, View, Visitor, merge_scan};
use rangekv_model_redis::import;
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_model_redis::rdb::file::RdbValueChunk;
use rangekv_proto::ClusterVersion;
use rangekv_store::engine::{StateEngine, WriteBatch};
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

/// A step of a flush of databases looks at so many records, and a step of garbage collection at no fewer.
const STEP_RECORDS: usize = 1_000;

/// The outcome of an evaluation. The error is the text of its reply, and nothing was written then.
pub type EvaluationResult = Result<(), String>;

/// The scratch engine with the writes that it has yet to get.
struct ScratchRecords<'a> {
    engine: &'a dyn StateEngine,
    pending: BTreeMap<Bytes, Option<Bytes>>,
}

impl View for ScratchRecords<'_> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        let pending = self.pending.get(key).cloned();
        pending.unwrap_or_else(|| self.engine.get(key))
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        let ScratchRecords { engine, pending } = self;
        merge_scan(pending, Option::as_ref, *engine, start, end, false, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        let ScratchRecords { engine, pending } = self;
        merge_scan(pending, Option::as_ref, *engine, start, end, true, visit);
    }
}

/// The importer's local copy of the records, over which it evaluates the source's data and commands.
pub struct ScratchReplica<'a> {
    /// `None` = the writes go nowhere.
    destination: Option<&'a ImportDestination<'a>>,
    mapping: KeyMapping,
    records: ScratchRecords<'a>,
    pending_bytes: usize,
    keeps_all: bool,
    /// Unless it keeps all: the record key of the value that lacks chunks, and of those that the engine still has.
    unfinished: Option<Bytes>,
    finished: Vec<Bytes>,
    seed: u64,
    /// Where garbage collection goes on.
    gc_cursor: Bytes,
    /// Records that were written since its last step. Any of them may become garbage.
    records_since_gc: usize,
}

impl<'a> ScratchReplica<'a> {
    /// Removes the records that `engine` has from an earlier try.
    pub fn new(
        destination: Option<&'a ImportDestination<'a>>,
        mapping: KeyMapping,
        engine: &'a dyn StateEngine,
        keeps_all: bool,
    ) -> Self {
        let (mut batch, end) = (WriteBatch::default(), successor(keys::FUNCTIONS));
        engine.scan(&everything().start, &end, &mut |first, _| {
            batch.clear(Bytes::copy_from_slice(first), end.clone());
            ControlFlow::Break(())
        });
        engine.write(&batch);
        ScratchReplica {
            destination,
            mapping,
            records: ScratchRecords {
                engine,
                pending: BTreeMap::new(),
            },
            pending_bytes: 0,
            keeps_all,
            unfinished: None,
            finished: Vec::new(),
            seed: 0,
            gc_cursor: Bytes::new(),
            records_since_gc: 0,
        }
    }

    /// Runs an evaluation for which it is `now_ms`.
    pub fn evaluate(
        &mut self,
        now_ms: u64,
        evaluation: impl FnOnce(&EvalContext<'_>, &mut Txn<'_>) -> EvaluationResult,
    ) -> EvaluationResult {
        let cluster_ms = self.destination.map(ImportDestination::time_ms);
        let context = EvalContext {
            now_ms,
            // The versions of collections come from it. Those that the cluster makes later are greater.
            uncertainty_ms: 0,
            latest_ms: cluster_ms.unwrap_or_else(crate::wall_ms),
            seed: self.seed,
            start: &[keys::TAG],
            end: &[keys::TAG + 1],
            cluster: ClusterVersion::OLDEST,
            cache: None,
        };
        let mut txn = Txn::new(&self.records);
        evaluation(&context, &mut txn)?;
        let used = SEED_STEP.wrapping_mul(txn.seeds().into());
        self.seed = self.seed.wrapping_add(used);
        let (records, bytes) = txn.size();
        self.records_since_gc += records;
        self.pending_bytes += bytes + records * RECORD_BYTES;
        let writes = txn.into_writes();
        self.records.pending.extend(writes);
        Ok(())
    }

    /// Stores a chunk of a value of the database `db`.
    pub fn put(&mut self, db: Database, chunk: RdbValueChunk) -> EvaluationResult {
        if !self.keeps_all && chunk.is_first != chunk.is_last {
            let key = || keys::record_key(db, &chunk.name.key);
            let ended = std::mem::replace(&mut self.unfinished, chunk.is_first.then(key));
            self.finished.extend(ended);
        }
        self.evaluate(0, |context, txn| import::put(context, db, chunk, txn))
    }

    /// Removes the record with this key, whether it is kept here or not.
    pub fn remove(&mut self, key: Bytes) {
        self.pending_bytes += key.len() + RECORD_BYTES;
        self.records.pending.insert(key, None);
    }

    /// Removes all keys of a database in some slots.
    pub fn flush_slots(&mut self, slots: &Range<u16>, db: Database) -> Result<()> {
        let mut next = Some(db.slot_start(slots.start));
        let end = db.slot_start(slots.end);
        while let Some(start) = next.take().filter(|start| *start < end) {
            let mut found = Vec::new();
            self.records.scan(&start, &end, &mut |key, _| {
                if found.len() == STEP_RECORDS {
                    next = Some(Bytes::copy_from_slice(key));
                    return ControlFlow::Break(());
                }
                found.push(Bytes::copy_from_slice(key));
                ControlFlow::Continue(())
            });
            found.into_iter().for_each(|key| self.remove(key));
            self.send_if_full()?;
        }
        Ok(())
    }

    /// Collects some garbage. The cluster does not while the destination is closed, which may be for weeks.
    pub fn collect_garbage(&mut self) {
        let mut next = std::mem::take(&mut self.gc_cursor);
        let records = self.records_since_gc.clamp(STEP_RECORDS, 32 * STEP_RECORDS);
        let step = |context: &EvalContext<'_>, txn: &mut Txn<'_>| {
            next = import::collect_garbage(context, &next, records as u32, txn);
            Ok(())
        };
        self.evaluate(0, step).expect("it has no errors");
        (self.gc_cursor, self.records_since_gc) = (next, 0);
    }

    pub fn is_full(&self) -> bool {
        self.pending_bytes >= BATCH_BYTES
    }

    pub fn send_if_full(&mut self) -> Result<()> {
        if self.is_full() {
            self.send()?;
        }
        Ok(())
    }

    /// Begins to write the batch. When it returns, all earlier batches are durable.
    pub fn send(&mut self) -> Result<()> {
        let pending = std::mem::take(&mut self.records.pending);
        let mut batch = WriteBatch::default();
        self.pending_bytes = 0;
        let unfinished = self.unfinished.as_ref();
        for (key, value) in &pending {
            let is_unfinished = unfinished.is_some_and(|it| key.starts_with(it));
            if self.keeps_all || key == keys::FUNCTIONS || is_unfinished {
                batch.puts.push((key.clone(), value.clone()));
            }
        }
        for key in self.finished.drain(..) {
            if unfinished != Some(&key) && self.records.engine.get(&key).is_some() {
                let end = keys::after_user_key(&key);
                batch.delete_ranges.push((key, end));
            }
        }
        self.records.engine.write(&batch);
        let map = |(key, value)| Some((self.mapping.key(key)?, value));
        let mapped = pending.into_iter().filter_map(map);
        self.destination
            .map_or(Ok(()), |it| it.write(mapped.collect()))
    }

    /// Makes all writes durable.
    pub fn flush(&mut self) -> Result<()> {
        self.send()?;
        self.destination.map_or(Ok(()), ImportDestination::flush)
    }
}
