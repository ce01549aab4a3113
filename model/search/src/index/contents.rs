//! The documents of a shard at one moment: segments, and which of their documents are live. A change makes a new value that shares the rest.
//!
//! A key is live in at most one segment, and each segment has a live document.

use super::bitset::Bitset;
use super::graph::HnswGraph;
use super::segment::IndexSegment;
use super::storage::SegmentStorage;
use crate::args::Result;
use crate::document::Document;
use crate::guard;
use crate::schema::Schema;
use bytes::Bytes;
use rangekv_model::journal::Bounds;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The documents of one new segment should have at most so many [bytes](Document::bytes).
pub(crate) const BATCH_BYTES: usize = 4 << 20;

/// Merges make no larger segments. That bounds their memory, and the arrays of a query.
const DOCUMENTS_MAX: usize = 1 << 17;
const BYTES_MAX: usize = 32 << 20;

/// The same with graphs, since many small ones are searched slowly.
const GRAPH_BYTES_MAX: usize = 512 << 20;

/// So many documents without a graph get one. Fewer are searched faster without.
const GRAPH_DOCUMENTS_MIN: usize = 2_000;

/// An update merges so many segments of up to so many bytes by itself, so that many updates don't leave as many segments.
const TINY_SEGMENTS: usize = 8;
const TINY_BYTES_MAX: usize = 16 << 10;

/// A segment is merged with the smaller ones once it has at most so many times their size. Each segment costs each query its lookups.
const SIZE_RATIO: usize = 4;

#[derive(Clone, Default)]
pub(crate) struct ShardContents {
    pub(super) segments: Vec<LiveSegment>,
}

/// A segment without its deleted documents.
#[derive(Clone)]
pub(crate) struct LiveSegment {
    pub segment: Arc<IndexSegment>,
    /// Failed documents are live, too.
    pub live: Arc<Bitset>,
    /// The size of `live`, and the sum of its documents' lengths.
    pub count: usize,
    pub length: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MergeKind {
    /// Of segments without graphs.
    Postings,
    /// The result has graphs, which may take minutes.
    Graphs,
}

/// Segments that are due to become one.
pub(crate) struct SegmentMerge {
    sources: Arc<MergeSources>,
    kind: MergeKind,
}

pub(crate) struct MergedSegment {
    sources: Arc<MergeSources>,
    result: LiveSegment,
}

/// No other merge takes these until they are dropped.
struct MergeSources(Vec<LiveSegment>);

impl Drop for MergeSources {
    fn drop(&mut self) {
        for source in &self.0 {
            source.segment.is_merging.store(false, Relaxed);
        }
    }
}

impl LiveSegment {
    pub fn whole(segment: IndexSegment) -> LiveSegment {
        let live = Bitset::of_range(segment.count(), 0..segment.count());
        LiveSegment::new(Arc::new(segment), live)
    }

    fn new(segment: Arc<IndexSegment>, live: Bitset) -> LiveSegment {
        let (count, lengths) = (live.count(), segment.lengths());
        guard::spend(count as u64 / 256);
        let length = live.iter().map(|id| lengths.of(id)).sum();
        LiveSegment {
            segment,
            live: Arc::new(live),
            count,
            length,
        }
    }

    /// The documents that a query can find.
    pub fn searchable(&self) -> Bitset {
        self.segment.failed.clone().complement_in(&self.live)
    }

    /// Returns whether it was live.
    pub fn delete(&mut self, id: u32) -> bool {
        let was_live = self.live.contains(id);
        if was_live {
            Arc::make_mut(&mut self.live).remove(id);
            self.count -= 1;
            self.length -= self.segment.lengths().of(id);
        }
        was_live
    }

    pub fn delete_key(&mut self, key: &[u8]) {
        guard::spend(1);
        if let Some(id) = self.segment.find(key) {
            self.delete(id);
        }
    }

    /// An empty end is no bound.
    pub fn clipped(&self, (start, end): &Bounds) -> LiveSegment {
        let segment = &self.segment;
        let end = if end.is_empty() {
            segment.count()
        } else {
            segment.seek(end)
        };
        let within = Bitset::of_range(segment.count(), segment.seek(start)..end);
        LiveSegment::new(segment.clone(), within.and(&self.live))
    }

    /// About the bytes of its live documents.
    fn bytes(&self) -> usize {
        self.segment.bytes() * self.count / self.segment.count() as usize
    }

    fn is_wasteful(&self) -> bool {
        2 * self.count < self.segment.count() as usize
    }

    fn is_free(&self) -> bool {
        !self.segment.is_merging.load(Relaxed)
    }

    fn is_same(&self, other: &LiveSegment) -> bool {
        Arc::ptr_eq(&self.segment, &other.segment)
    }
}

impl ShardContents {
    fn of(mut segments: Vec<LiveSegment>) -> ShardContents {
        segments.retain(|it| it.count > 0);
        ShardContents { segments }
    }

    /// About its memory.
    pub fn bytes(&self) -> usize {
        let segments = self.segments.iter();
        segments.map(|it| it.segment.memory_bytes()).sum()
    }

    /// Without the `replaced` keys, and with `documents`, whose keys are new or replaced. Fails if there is no memory or disk.
    pub fn updated(
        &self,
        schema: &Schema,
        storage: &Arc<SegmentStorage>,
        replaced: &[Bytes],
        documents: Vec<Document>,
    ) -> Result<ShardContents> {
        let mut segments = self.segments.clone();
        for segment in &mut segments {
            replaced.iter().for_each(|key| segment.delete_key(key));
        }
        if !documents.is_empty() {
            let segment = IndexSegment::new(schema, storage, documents)?;
            segments.push(LiveSegment::whole(segment));
        }
        let (mut tiny, mut segments): (Vec<_>, Vec<_>) = segments
            .into_iter()
            .filter(|it| it.count > 0)
            .partition(|it| it.segment.bytes() <= TINY_BYTES_MAX && it.is_free());
        if tiny.len() >= TINY_SEGMENTS {
            let merged = IndexSegment::merge(schema, storage, &tiny, &|| Ok(()))?;
            tiny = vec![LiveSegment::whole(merged)];
        }
        segments.extend(tiny);
        Ok(ShardContents::of(segments))
    }

    /// Only the keys within `bounds`.
    pub fn clipped(&self, bounds: &Bounds) -> ShardContents {
        ShardContents::of(self.segments.iter().map(|it| it.clipped(bounds)).collect())
    }

    /// The documents of both, which have no key in common.
    pub fn joined(&self, other: &ShardContents) -> ShardContents {
        let mut segments = self.segments.clone();
        for more in &other.segments {
            match segments.iter_mut().find(|it| it.is_same(more)) {
                Some(same) => {
                    let live = Bitset::clone(&same.live).or(&more.live);
                    *same = LiveSegment::new(more.segment.clone(), live);
                }
                None => segments.push(more.clone()),
            }
        }
        ShardContents { segments }
    }

    /// `None` if no merge of this kind is due.
    pub fn next_merge(&self, schema: &Schema, kind: MergeKind) -> Option<SegmentMerge> {
        let mut free = Vec::from_iter(self.segments.iter().filter(|it| it.is_free()));
        free.sort_by_key(|it| it.bytes());
        let (plain, with_graphs): (Vec<&LiveSegment>, Vec<_>) = free
            .into_iter()
            .partition(|it| it.segment.graphs.is_empty());
        let (mut chosen, candidates) = match kind {
            MergeKind::Postings => {
                let is_due = |it: &LiveSegment, smaller: usize| {
                    smaller > 0 && it.bytes() <= TINY_BYTES_MAX.max(SIZE_RATIO * smaller)
                };
                (choose(&plain, BYTES_MAX, is_due), plain)
            }
            MergeKind::Graphs => {
                schema.graph_fields().next()?;
                let is_due = plain.iter().map(|it| it.count).sum::<usize>() >= GRAPH_DOCUMENTS_MIN;
                // A graph is built again only as part of one with three times its size.
                let all = [&plain[..], &with_graphs[..]].concat();
                let chosen = choose(&all, GRAPH_BYTES_MAX, |it, before| {
                    is_due && (it.segment.graphs.is_empty() || 2 * it.bytes() <= before)
                });
                (chosen, with_graphs)
            }
        };
        if chosen.is_empty() {
            chosen.push(candidates.into_iter().find(|it| it.is_wasteful())?);
        }
        let mut sources = MergeSources(Vec::new());
        for source in chosen {
            // After a split, another shard has the same segment.
            if source.segment.is_merging.swap(true, Relaxed) {
                return None;
            }
            sources.0.push(source.clone());
        }
        let sources = Arc::new(sources);
        Some(SegmentMerge { sources, kind })
    }

    /// With the result of a merge in the place of its sources. `None` if they are all gone, or one has gained documents by a join.
    pub fn with_merged(&self, merged: MergedSegment) -> Option<ShardContents> {
        let (mut segments, mut result) = (self.segments.clone(), merged.result);
        for source in &merged.sources.0 {
            let live = match segments.iter().position(|it| it.is_same(source)) {
                Some(at) => Arc::unwrap_or_clone(segments.remove(at).live),
                None => Bitset::new(source.segment.count()),
            };
            if !Bitset::clone(&source.live).complement_in(&live).is_empty() {
                return None;
            }
            for id in live.complement_in(&source.live).iter() {
                result.delete_key(source.segment.key(id));
            }
        }
        (result.count > 0).then(|| {
            segments.push(result);
            ShardContents { segments }
        })
    }
}

/// The most of the first `segments` that fit into one, and whose last `is_due`, given the bytes of those before it.
fn choose<'a>(
    segments: &[&'a LiveSegment],
    bytes_max: usize,
    is_due: impl Fn(&LiveSegment, usize) -> bool,
) -> Vec<&'a LiveSegment> {
    let (mut bytes, mut documents, mut count) = (0, 0, 0);
    for (at, segment) in segments.iter().enumerate() {
        documents += segment.count;
        if at > 0 && (bytes + segment.bytes() > bytes_max || documents > DOCUMENTS_MAX) {
            break;
        }
        if is_due(segment, bytes) {
            count = at + 1;
        }
        bytes += segment.bytes();
    }
    segments[..count].to_vec()
}

impl SegmentMerge {
    /// Blocks. Fails if there is no memory or disk, or once `goes_on` says no.
    pub fn run(
        &self,
        schema: &Schema,
        storage: &Arc<SegmentStorage>,
        goes_on: &dyn Fn() -> bool,
    ) -> Result<MergedSegment> {
        let not_needed = || String::from("ERR the merge is no longer needed");
        let goes_on = || goes_on().ok_or_else(not_needed);
        let (sources, mut graphs) = (&self.sources.0, Vec::new());
        // First, so that nothing is written in vain if they don't fit.
        let has_graphs = self.kind == MergeKind::Graphs;
        for (number, field) in schema.graph_fields().filter(|_| has_graphs) {
            let bytes = |it: &LiveSegment| -> usize {
                let columns = it.live.iter().map(|id| it.segment.column(number, id));
                columns.map(<[u8]>::len).sum()
            };
            let graph = HnswGraph::new(field, sources.iter().map(bytes).sum(), storage)?;
            graphs.push((number, graph));
        }
        let mut segment = IndexSegment::merge(schema, storage, sources, &goes_on)?;
        for (number, graph) in &graphs {
            for id in 0..segment.count() {
                goes_on()?;
                graph.add(id, segment.column(*number, id))?;
            }
        }
        segment.graphs = graphs;
        Ok(MergedSegment {
            sources: self.sources.clone(),
            result: LiveSegment::whole(segment),
        })
    }
}
