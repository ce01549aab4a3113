//! A shard: one range's part of one index, in memory.
//!
//! A write does nothing for it but to leave its key in the range's journal. Whoever needs the shard next *refreshes* it: reads those keys
//! into a new segment, and marks their earlier documents as replaced. Each refresh begins a *generation*.
//!
//! Invariants:
//! - A [`Version`] has exactly the documents of its state, apart from the unsettled keys.
//! - An evaluation that is given up during a refresh leaves the shard and its journal as they were.

use super::graph::Graph;
use super::segment::Segment;
use super::{Index, Memory, Reservation};
use crate::document::Document;
use crate::source::Reader;
use bytes::Bytes;
use foldhash::fast::FixedState;
use parking_lot::Mutex;
use rangekv_model::eval::{Txn, View};
use rangekv_model::journal::{Bounds, Changes, Journal, Journals};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::Arc;

/// So many documents without a graph get one. Fewer are searched faster without.
const GRAPH_DOCUMENTS_MIN: usize = 2_000;

/// A refresh merges segments up to so many documents by itself, so that many refreshes don't leave as many segments.
const TINY_DOCUMENTS_MAX: usize = 32;

/// A shard for which there was no memory is built again after so many [ticks](Shard::tick).
const RETRY_TICKS: u32 = 600;

/// About what it takes to read a document.
const DOCUMENT_STEPS: usize = 20;

pub(crate) struct Shard {
    index: Arc<Index>,
    bounds: Bounds,
    memory: Arc<Memory>,
    built: Mutex<Option<State>>,
    /// While this is above 0, the range is scanned.
    retry_ticks: AtomicU32,
}

struct State {
    journal: Box<dyn Journal>,
    current: HashMap<Bytes, Arc<Document>, FixedState>,
    contents: Contents,
    reservation: Reservation,
    /// The result of the last refresh. It is right while the journal is empty. Each tick drops it, to release its snapshot.
    latest: Option<Arc<Version>>,
}

#[derive(Clone, Default)]
pub(crate) struct Contents {
    pub segments: Vec<Arc<Segment>>,
    pub generation: u64,
    /// The documents without a failure, and the sum of their lengths.
    pub totals: (i64, f64),
}

/// A shard at one moment.
pub(crate) struct Version {
    pub contents: Contents,
    /// The records of that moment.
    pub state: Arc<dyn View + Send + Sync>,
    /// Keys that both may be wrong about.
    pub unsettled: Vec<Bytes>,
}

/// Gives the evaluation up unless it has a thread of its own.
pub(crate) fn be_slow(txn: &Txn<'_>) {
    txn.foresee(u32::MAX as usize);
}

impl Shard {
    pub fn new(index: Arc<Index>, bounds: Bounds, memory: Arc<Memory>) -> Shard {
        Shard {
            index,
            bounds,
            memory,
            built: Mutex::default(),
            retry_ticks: AtomicU32::new(0),
        }
    }

    /// Builds or refreshes it. `txn` bounds the work. `None` = there is no memory for it, or the range has changed.
    pub fn version(&self, journals: &dyn Journals, txn: &Txn<'_>) -> Option<Arc<Version>> {
        let mut built = self.built.try_lock().unwrap_or_else(|| {
            be_slow(txn);
            self.built.lock()
        });
        if self.retry_ticks.load(Relaxed) > 0 {
            return None;
        }
        match built.as_ref().and_then(|it| it.journal.backlog()) {
            Some(0) if built.as_ref()?.latest.is_some() => return built.as_ref()?.latest.clone(),
            Some(backlog) => txn.foresee(backlog * DOCUMENT_STEPS),
            None => {
                be_slow(txn);
                // First, to have its memory.
                *built = None;
                *built = self.build(journals, txn);
            }
        }
        let version = self.refresh(built.as_mut()?, txn);
        if version.is_none() {
            be_slow(txn);
            *built = None;
        }
        version
    }

    /// `None` if there is no memory for so many bytes in all. The range is scanned for a while then.
    fn reserve(&self, built: &mut State, bytes: usize) -> Option<()> {
        if !built.reservation.set(bytes) {
            self.retry_ticks.store(RETRY_TICKS, Relaxed);
            return None;
        }
        Some(())
    }

    fn reader<'a>(&'a self, changes: &'a Changes, spend: &'a dyn Fn(u64)) -> Reader<'a> {
        // Each query decides by its own time what has expired.
        Reader {
            view: &*changes.state,
            schema: &self.index.schema,
            now_ms: 0,
            spend,
        }
    }

    fn build(&self, journals: &dyn Journals, txn: &Txn<'_>) -> Option<State> {
        let index = self.index.clone();
        let journal = journals.open(&self.bounds, Box::new(move |record| index.unit(record)))?;
        let (changes, spend) = (journal.changes()?, |steps| txn.spend(steps));
        let mut built = State {
            journal,
            current: HashMap::default(),
            contents: Contents::default(),
            reservation: Reservation::new(&self.memory),
            latest: None,
        };
        let (mut documents, mut bytes) = (Vec::new(), 0);
        self.index.scan(
            self.reader(&changes, &spend),
            &self.bounds,
            &mut |key, document| {
                built.journal.recheck(key);
                bytes += document.as_ref().map_or(0, Document::bytes);
                documents.extend(document);
                self.reserve(&mut built, bytes)
            },
        )?;
        built.add(&self.index, &[], documents);
        Some(built)
    }

    fn refresh(&self, built: &mut State, txn: &Txn<'_>) -> Option<Arc<Version>> {
        let (changes, spend) = (built.journal.changes()?, |steps| txn.spend(steps));
        if !changes.settled.is_empty() {
            let (reader, mut documents, mut bytes) = (
                self.reader(&changes, &spend),
                Vec::new(),
                built.contents.bytes(),
            );
            for document in changes
                .settled
                .iter()
                .filter_map(|key| Document::new(reader.schema, &reader.read(key)?))
            {
                bytes += document.bytes();
                self.reserve(built, bytes)?;
                documents.push(document);
            }
            built.add(&self.index, &changes.settled, documents);
            built.journal.forget(&changes);
        }
        self.reserve(built, built.contents.bytes())?;
        built.latest = Some(Arc::new(Version {
            contents: built.contents.clone(),
            state: changes.state,
            unsettled: changes.unsettled,
        }));
        built.latest.clone()
    }

    /// Brings it up to date, and merges small segments. Blocks.
    pub fn tick(&self, journals: &dyn Journals) {
        if self
            .retry_ticks
            .fetch_update(Relaxed, Relaxed, |ticks| ticks.checked_sub(1))
            .is_ok()
        {
            return;
        }
        let backlog = self.built.lock().as_mut().and_then(|built| {
            built.latest = None;
            built.journal.backlog()
        });
        if backlog != Some(0) {
            self.version(journals, &Txn::new(&std::collections::BTreeMap::new()));
        }
        self.merge(
            |free, is_wasteful| {
                choose(
                    free.into_iter().filter(|it| it.graphs.is_empty()).collect(),
                    is_wasteful,
                )
            },
            |_| Some(()),
        );
    }

    /// Gives graphs to the documents that have none, if they are enough. Blocks for as long as that takes and `goes_on` agrees.
    pub fn build_graphs(&self, goes_on: &dyn Fn() -> bool) {
        let schema = &self.index.schema;
        // The library keeps a copy of each vector.
        let bytes_each: usize = schema
            .graph_fields()
            .filter_map(|(_, field)| Some(4 * field.dimensions + 8 * field.hnsw?.m + 64))
            .sum();
        let mut reservation = Reservation::new(&self.memory);
        let choose = |free: Vec<Arc<Segment>>, is_wasteful: bool| {
            let (mut chosen, mut others): (Vec<_>, Vec<_>) =
                free.into_iter().partition(|it| it.graphs.is_empty());
            let mut count = documents_in(&chosen);
            if bytes_each == 0 || count < GRAPH_DOCUMENTS_MIN && (!is_wasteful || others.is_empty())
            {
                return Vec::new();
            }
            // A graph is built again only as part of one with three times its size.
            others.sort_by_key(|it| it.documents.len());
            let last = others.iter().enumerate().rposition(|(at, it)| {
                is_wasteful || 2 * it.documents.len() <= count + documents_in(&others[..at])
            });
            chosen.extend(others.drain(..last.map_or(0, |at| at + 1)));
            count = documents_in(&chosen);
            if reservation.set(count * bytes_each) {
                chosen
            } else {
                Vec::new()
            }
        };
        self.merge(choose, |merged| {
            let graphs = schema.graph_fields().map(|(number, field)| {
                Some((
                    number,
                    Graph::build(&merged.documents, number, field, goes_on)?,
                ))
            });
            merged.graphs = graphs.collect::<Option<_>>()?;
            Some(())
        });
    }

    /// Replaces some segments by one, without holding the lock meanwhile. `choose` gets those that no other merge reads, and whether most
    /// of the shard's documents are replaced ones.
    fn merge(
        &self,
        choose: impl FnOnce(Vec<Arc<Segment>>, bool) -> Vec<Arc<Segment>>,
        finish: impl FnOnce(&mut Segment) -> Option<()>,
    ) {
        let Some((parts, generation)) = self.built.lock().as_ref().map(|built| {
            let segments = &built.contents.segments;
            let parts = choose(
                segments
                    .iter()
                    .filter(|it| !it.is_merging.load(Relaxed))
                    .cloned()
                    .collect(),
                documents_in(segments) > 2 * built.current.len(),
            );
            parts
                .iter()
                .for_each(|it| it.is_merging.store(true, Relaxed));
            (parts, built.contents.generation)
        }) else {
            return;
        };
        if parts.is_empty() {
            return;
        }
        let mut merged = Segment::merge(&parts, generation);
        let (is_finished, mut built) = (finish(&mut merged).is_some(), self.built.lock());
        parts
            .iter()
            .for_each(|it| it.is_merging.store(false, Relaxed));
        let is_part = |segment: &Arc<Segment>| parts.iter().any(|part| Arc::ptr_eq(part, segment));
        // It may have been built anew meanwhile.
        if let Some(built) = built
            .as_mut()
            .filter(|it| is_finished && it.contents.segments.iter().any(is_part))
        {
            built.contents.segments.retain(|it| !is_part(it));
            built
                .contents
                .segments
                .extend((!merged.documents.is_empty()).then(|| Arc::new(merged)));
            built.latest = None;
            built.reservation.force(built.contents.bytes());
        }
    }
}

fn documents_in(segments: &[Arc<Segment>]) -> usize {
    segments.iter().map(|it| it.documents.len()).sum()
}

/// The smallest segments, as far as the largest of them has no more documents than the others together. So a document is merged a
/// logarithmic number of times.
fn choose(mut segments: Vec<Arc<Segment>>, is_wasteful: bool) -> Vec<Arc<Segment>> {
    segments.sort_by_key(|it| it.documents.len());
    let mut smaller = documents_in(&segments);
    while let Some(largest) = segments.last().filter(|_| !is_wasteful) {
        smaller -= largest.documents.len();
        if largest.documents.len() <= smaller {
            break;
        }
        segments.pop();
    }
    segments
}

impl Contents {
    pub fn bytes(&self) -> usize {
        self.segments.iter().map(|it| it.bytes()).sum()
    }

    fn count(&mut self, document: &Document, sign: i64) {
        if document.fields.is_ok() {
            self.totals = (
                self.totals.0 + sign,
                self.totals.1 + sign as f64 * f64::from(document.length),
            );
        }
    }
}

impl State {
    /// Begins a generation in which `documents` take the place of those with the `replaced` keys.
    fn add(&mut self, index: &Index, replaced: &[Bytes], documents: Vec<Document>) {
        let contents = &mut self.contents;
        contents.generation += 1;
        for earlier in replaced.iter().filter_map(|key| self.current.remove(key)) {
            earlier.replace_in(contents.generation);
            contents.count(&earlier, -1);
        }
        let documents = Vec::from_iter(documents.into_iter().map(Arc::new));
        for document in &documents {
            contents.count(document, 1);
            self.current.insert(document.key.clone(), document.clone());
        }
        if documents.is_empty() {
            return;
        }
        let mut segment = Segment::new(&index.schema, documents);
        let is_tiny = |last: &mut Arc<Segment>| {
            last.documents.len() + segment.documents.len() <= TINY_DOCUMENTS_MAX
                && !last.is_merging.load(Relaxed)
        };
        if let Some(last) = contents.segments.pop_if(is_tiny) {
            segment = Segment::merge(&[last, Arc::new(segment)], contents.generation);
        }
        contents.segments.push(Arc::new(segment));
    }
}
