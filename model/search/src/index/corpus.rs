//! The documents of one range, as one evaluation may see them.
//!
//! Most come from a version of the range's shard. Those that the version may be wrong about are read from the evaluation's own view, as any
//! command would read them: keys that the leader has written and not applied, and keys that are being written (search-sees-acknowledged).
//! They become segments that last for one visit, as do all documents of a range without a shard (one-evaluator).

use super::bitset::Bitset;
use super::contents::{BATCH_BYTES, LiveSegment};
use super::segment::IndexSegment;
use super::shard::{ShardSnapshot, be_slow};
use super::storage::SegmentStorage;
use super::{IndexDefinition, StoreIndexes};
use crate::args::Result;
use crate::document::Document;
use crate::expiry::ExpiredKeys;
use crate::guard;
use crate::query::Query;
use crate::schema::Schema;
use crate::source_document::{DocumentReader, SourceDocument};
use crate::wire::{RangeSpan, Statistics};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Txn, View};
use rangekv_model::journal::Bounds;
use rangekv_model_redis::layout::keys;
use rangekv_proto::RangeId;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A graph proposes at least so many neighbours. Redis's default of 10 misses many of the nearest.
const NEIGHBOURS_MIN: usize = 32;

/// A graph is used if a filter may take one document in so many. Otherwise the search would walk through most of it.
const FILTERED_SHARE_MIN: usize = 10;

/// About the steps for each neighbour that a graph proposes.
const NEIGHBOUR_STEPS: usize = 8;

/// Narrows some documents of a segment down to those that a query would find.
pub(crate) type Matcher<'m> = &'m dyn Fn(&LiveSegment, Bitset) -> Bitset;

pub(crate) struct RangeCorpus<'a> {
    index: Arc<IndexDefinition>,
    txn: &'a Txn<'a>,
    expired: &'a ExpiredKeys,
    /// The keys that are asked for.
    bounds: Bounds,
    /// They are all keys of the range.
    is_whole: bool,
    /// They include its first key.
    is_first: bool,
    /// `None` = the range is scanned.
    version: Option<Arc<ShardSnapshot>>,
    /// The keys that are read from the evaluation's view.
    ahead: BTreeSet<Bytes>,
}

impl<'a> RangeCorpus<'a> {
    /// The documents within `asked`.
    pub fn new(
        indexes: &StoreIndexes,
        index: Arc<IndexDefinition>,
        (context, txn): (&EvalContext<'_>, &'a Txn<'a>),
        asked: Bounds,
        expired: &'a ExpiredKeys,
    ) -> RangeCorpus<'a> {
        let (start, end) = (context.start, context.end);
        let range = (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        let (whole, mut ahead) = (index.clip(&range), BTreeSet::new());
        let bounds = (asked.0.max(whole.0.clone()), asked.1.min(whole.1.clone()));
        txn.bypass(&bounds.0, &bounds.1, &mut |record, _| {
            ahead.extend(index.lock_key(record).map(Bytes::copy_from_slice))
        });
        let version = indexes.version(&index, &range, txn);
        ahead.extend(version.iter().flat_map(|it| it.unsettled.iter().cloned()));
        RangeCorpus {
            index,
            txn,
            expired,
            is_whole: bounds == whole,
            is_first: bounds.0 == whole.0,
            bounds,
            version,
            ahead,
        }
    }

    /// The documents of another range of this store. `None` unless `span` is that whole range, and its shard is right about all keys:
    /// the evaluation's view shows only its own range.
    pub fn of_other(&self, indexes: &StoreIndexes, span: RangeSpan) -> Option<RangeCorpus<'a>> {
        let (range, bounds, mut version) = (RangeId(span.range), (span.start, span.end), None);
        let is_current = indexes.journals.read_under_lease(range, &mut |led| {
            if self.index.clip(led) == bounds {
                version = indexes.version(&self.index, led, self.txn);
            }
        });
        Some(RangeCorpus {
            version: Some(version.filter(|it| is_current && it.unsettled.is_empty())?),
            index: self.index.clone(),
            bounds,
            is_whole: true,
            is_first: true,
            ahead: BTreeSet::new(),
            ..*self
        })
    }

    /// The key behind the last one that it covers.
    pub fn end(&self) -> &Bytes {
        &self.bounds.1
    }

    /// Reads the state from which a key's document comes.
    fn reader(&self, key: &[u8]) -> DocumentReader<'_> {
        let view: &dyn View = match &self.version {
            Some(version) if !self.ahead.contains(key) => &*version.state,
            _ => self.txn,
        };
        DocumentReader {
            view,
            schema: &self.index.schema,
            now_ms: self.expired.until_ms,
        }
    }

    /// The value at a record key.
    pub fn source(&self, key: &Bytes) -> Option<SourceDocument<'_>> {
        self.reader(key).read(key)
    }

    pub fn record_key(&self, name: &[u8]) -> Bytes {
        keys::record_key(self.index.db, name)
    }

    /// The range's metrics about memory. A coordinator with old routes asks a range several times, and gets them once.
    pub fn usage(&self) -> Statistics {
        if !self.is_first {
            return Statistics::default();
        }
        let Some(ShardSnapshot { contents, .. }) = self.version.as_deref() else {
            return Statistics {
                scanned_ranges: 1,
                ..Statistics::default()
            };
        };
        let segments = contents.segments.iter();
        let with_graphs = segments.filter(|it| !it.segment.graphs.is_empty());
        Statistics {
            memory_bytes: contents.bytes() as u64,
            documents_in_graphs: with_graphs.map(|it| it.count as u64).sum(),
            ..Statistics::default()
        }
    }

    /// Visits segments in which each unexpired document is live once. It notes the [expired](crate::expiry) documents that are among the
    /// `matches`, and all that have lost a field.
    pub fn visit(&self, matches: Matcher<'_>, visit: &mut dyn FnMut(&LiveSegment)) -> Result<()> {
        let (schema, now_ms) = (&self.index.schema, self.expired.until_ms);
        let mut shortened = DocumentBatch::new(schema);
        self.visit_stored(&mut |mut current| {
            let (segment, mut expired) = (current.segment.clone(), None);
            for id in segment.outdated(now_ms) {
                guard::spend(u64::from(id & 7 == 0));
                if !current.live.contains(id) {
                    continue;
                }
                if segment.header(id).expires_at_ms <= now_ms {
                    let none = || Bitset::new(segment.count());
                    expired.get_or_insert_with(none).insert(id);
                    continue;
                }
                current.delete(id);
                let key = Bytes::copy_from_slice(segment.key(id));
                self.expired.add(&key);
                let document = self.source(&key).and_then(|it| Document::new(schema, &it));
                if let Some(full) = shortened.add(document)? {
                    visit(&full);
                }
            }
            if let Some(expired) = expired {
                if self.expired.is_collecting() {
                    let found = matches(&current, expired.clone());
                    found
                        .iter()
                        .for_each(|id| self.expired.add(segment.key(id)));
                }
                expired.iter().for_each(|id| _ = current.delete(id));
            }
            visit(&current);
            Ok(())
        })?;
        if let Some(rest) = shortened.finish()? {
            visit(&rest);
        }
        Ok(())
    }

    /// Visits segments in which each document is live once, as if nothing had expired.
    fn visit_stored(&self, visit: &mut dyn FnMut(LiveSegment) -> Result<()>) -> Result<()> {
        let schema = &self.index.schema;
        let mut batch = DocumentBatch::new(schema);
        let reader = DocumentReader {
            view: self.txn,
            schema,
            now_ms: 0,
        };
        let Some(version) = self.version.as_deref() else {
            let mut result = Ok(());
            self.index.scan(reader, &self.bounds, &mut |_, document| {
                let full = batch.add(document);
                result = full.and_then(|it| it.map_or(Ok(()), &mut *visit));
                result.is_ok().then_some(())
            });
            result?;
            return batch.finish()?.map_or(Ok(()), visit);
        };
        for stored in &version.contents.segments {
            guard::spend(1);
            let mut current = if self.is_whole {
                stored.clone()
            } else {
                stored.clipped(&self.bounds)
            };
            self.ahead.iter().for_each(|key| current.delete_key(key));
            visit(current)?;
        }
        let bounds = &self.bounds.0..&self.bounds.1;
        for key in self.ahead.iter().filter(|key| bounds.contains(key)) {
            let document = reader.read(key).and_then(|it| Document::new(schema, &it));
            batch.add(document)?.map_or(Ok(()), &mut *visit)?;
        }
        batch.finish()?.map_or(Ok(()), visit)
    }

    /// Visits the tags of its documents. They may repeat.
    pub fn tag_values(&self, field: usize, visit: &mut dyn FnMut(&[u8])) -> Result<()> {
        self.visit(
            &|_, all| all,
            &mut |LiveSegment { segment, live, .. }| {
                for ordinal in segment.ordinals(field) {
                    guard::spend(1);
                    let (postings, mut is_live) = (segment.postings(field, ordinal), false);
                    postings.visit(|id, _| is_live |= live.contains(id));
                    if is_live {
                        visit(postings.word);
                    }
                }
            },
        )
    }

    /// The documents among `matches` that the segment's graph proposes for `KNN`. `None` if all must be compared.
    pub fn neighbours(
        &self,
        segment: &IndexSegment,
        query: &Query,
        matches: &Bitset,
    ) -> Option<Bitset> {
        let nearest = query.nearest.as_ref()?;
        let probe = &query.probes[nearest.probe];
        let (_, graph) = segment.graphs.iter().find(|it| it.0 == probe.field)?;
        let mut fields = self.index.schema.graph_fields();
        let (_, field) = fields.find(|it| it.0 == probe.field)?;
        let ef_runtime = nearest.ef_runtime.unwrap_or(field.hnsw?.ef_runtime);
        let count = ef_runtime.max(nearest.count).max(NEIGHBOURS_MIN);
        let steps = count.saturating_mul(NEIGHBOUR_STEPS);
        let (matching, all) = (matches.count(), segment.count() as usize);
        if steps >= matching || matching * FILTERED_SHARE_MIN < all {
            return None;
        }
        // The library can't be interrupted, and a filter may lead it through all that it hides.
        if !query.root.is_all() || 2 * matching < all {
            be_slow(self.txn);
        }
        guard::spend(steps as u64);
        let mut proposed = Bitset::new(segment.count());
        for id in graph.search(&probe.vector, count, matches)? {
            proposed.insert(id as u32);
        }
        (proposed.count() >= nearest.count).then_some(proposed)
    }
}

/// Documents that were read for one visit.
struct DocumentBatch<'a> {
    schema: &'a Schema,
    documents: Vec<Document>,
    bytes: usize,
}

impl<'a> DocumentBatch<'a> {
    fn new(schema: &'a Schema) -> Self {
        DocumentBatch {
            schema,
            documents: Vec::new(),
            bytes: 0,
        }
    }

    /// Returns the documents so far once there are enough for a segment.
    fn add(&mut self, document: Option<Document>) -> Result<Option<LiveSegment>> {
        self.bytes += document.as_ref().map_or(0, Document::bytes);
        self.documents.extend(document);
        if self.bytes < BATCH_BYTES {
            return Ok(None);
        }
        self.finish()
    }

    /// Returns the remaining documents, if there are any.
    fn finish(&mut self) -> Result<Option<LiveSegment>> {
        if std::mem::take(&mut self.bytes) == 0 {
            return Ok(None);
        }
        // The memory counts as the evaluation's own.
        let storage = SegmentStorage::new(None, usize::MAX);
        let documents = std::mem::take(&mut self.documents);
        let segment = IndexSegment::new(self.schema, &storage, documents)?;
        Ok(Some(LiveSegment::whole(segment)))
    }
}
