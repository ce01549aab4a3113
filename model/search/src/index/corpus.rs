//! The documents of one range, as one evaluation may see them.
//!
//! Most come from a version of the range's shard. Those that the version may be wrong about are read from the evaluation's own view, as any
//! command would read them: keys that the leader has written and not applied, and keys that are being written (search-sees-acknowledged).

use super::segment::Segment;
use super::shard::{be_slow, Version};
use super::{Index, Indexes};
use crate::args::Result;
use crate::document::{user_key, Document};
use crate::query::matching::Matcher;
use crate::query::{Nearest, Node};
use crate::source::Reader;
use crate::wire::{Span, Statistics};
use bytes::Bytes;
use rangekv_model::eval::{Context, Txn, View};
use rangekv_model::journal::Bounds;
use rangekv_model::time_budget;
use rangekv_model_redis::acl::Rights;
use rangekv_proto::RangeId;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A graph proposes at least so many neighbours. Redis's default of 10 misses many of the nearest.
const NEIGHBOURS_MIN: usize = 32;

/// A graph is used if a filter may take one document in so many. Otherwise the search would walk through most of it.
const FILTERED_SHARE_MIN: usize = 10;

/// About the steps for each neighbour that a graph proposes.
const NEIGHBOUR_STEPS: usize = 8;

/// About the bytes that a word takes in a document, with its stem.
const WORD_BYTES: f64 = 12.0;

/// Takes a document. An error ends the visit.
pub(crate) type Visit<'a> = &'a mut dyn FnMut(&Arc<Document>) -> Result<()>;

pub(crate) struct Corpus<'a> {
    index: Arc<Index>,
    txn: &'a Txn<'a>,
    spend: &'a dyn Fn(u64),
    now_ms: u64,
    /// The keys that are asked for.
    bounds: Bounds,
    /// They are all keys of the range.
    is_whole: bool,
    /// They include its first key.
    is_first: bool,
    rights: Option<&'a Rights>,
    /// `None` = the range is scanned.
    version: Option<Arc<Version>>,
    /// The keys that are read from the evaluation's view.
    ahead: BTreeSet<Bytes>,
}

impl<'a> Corpus<'a> {
    /// The documents within `asked` that `rights` may read.
    pub fn new(
        indexes: &Indexes,
        index: Arc<Index>,
        (context, txn, spend): (&Context<'_>, &'a Txn<'a>, &'a dyn Fn(u64)),
        asked: Bounds,
        rights: Option<&'a Rights>,
    ) -> Corpus<'a> {
        let range = (
            Bytes::copy_from_slice(context.start),
            Bytes::copy_from_slice(context.end),
        );
        let (whole, mut ahead) = (index.clip(&range), BTreeSet::new());
        let bounds = (asked.0.max(whole.0.clone()), asked.1.min(whole.1.clone()));
        txn.bypass(&bounds.0, &bounds.1, &mut |record, _| {
            ahead.extend(index.unit(record).map(Bytes::copy_from_slice))
        });
        let version = indexes.version(&index, &range, txn);
        ahead.extend(version.iter().flat_map(|it| it.unsettled.iter().cloned()));
        Corpus {
            index,
            txn,
            spend,
            now_ms: context.now_ms,
            is_whole: bounds == whole,
            is_first: bounds.0 == whole.0,
            bounds,
            rights,
            version,
            ahead,
        }
    }

    /// The documents of another range of this store. `None` unless `span` is that whole range, and its shard is right about all keys:
    /// the evaluation's view shows only its own range.
    pub fn of_other(&self, indexes: &Indexes, span: Span) -> Option<Corpus<'a>> {
        let (range, bounds, mut version) = (RangeId(span.range), (span.start, span.end), None);
        let is_current = indexes.journals.read_under_lease(range, &mut |led| {
            if self.index.clip(led) == bounds {
                version = indexes.version(&self.index, led, self.txn);
            }
        });
        Some(Corpus {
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
    pub fn reader(&self, key: &[u8]) -> Reader<'_> {
        let view: &dyn View = match &self.version {
            Some(version) if !self.ahead.contains(key) => &*version.state,
            _ => self.txn,
        };
        Reader {
            view,
            schema: &self.index.schema,
            now_ms: self.now_ms,
            spend: self.spend,
        }
    }

    fn read(&self, key: &Bytes) -> Option<Arc<Document>> {
        Document::new(&self.index.schema, &self.reader(key).read(key)?).map(Arc::new)
    }

    fn is_asked(&self, key: &Bytes) -> bool {
        (self.is_whole || (&self.bounds.0..&self.bounds.1).contains(&key))
            && self.rights.is_none_or(|it| it.may_read(&user_key(key)))
    }

    /// Whether a document of a segment counts.
    fn has(&self, version: &Version, document: &Document) -> bool {
        document.is_in(version.contents.generation)
            && document.expires_at_ms > self.now_ms
            && !self.ahead.contains(&document.key)
            && self.is_asked(&document.key)
    }

    /// The number of documents and the sum of their lengths, if that is known without a visit. They may lack the latest changes.
    pub fn totals(&self) -> Option<(u64, f64)> {
        let version = self
            .version
            .as_ref()
            .filter(|_| self.is_whole && self.rights.is_none())?;
        Some((version.contents.totals.0 as u64, version.contents.totals.1))
    }

    /// The range's metrics about memory. A door with old routes asks a range several times, and gets them once.
    pub fn usage(&self) -> Statistics {
        if !self.is_first {
            return Statistics::default();
        }
        let Some(Version { contents, .. }) = self.version.as_deref() else {
            return Statistics {
                scanned_ranges: 1,
                ..Statistics::default()
            };
        };
        let with_graphs = contents.segments.iter().filter(|it| !it.graphs.is_empty());
        Statistics {
            memory_bytes: contents.bytes() as u64,
            documents_in_graphs: with_graphs.map(|it| it.documents.len() as u64).sum(),
            ..Statistics::default()
        }
    }

    /// Visits at least the documents that match `node`, and those with failures if that matches all. With `nearest`, it may leave out those
    /// that seem far away. Fails after `time_max_ms`.
    pub fn visit(
        &self,
        (matcher, node): (Matcher<'_>, &Node),
        nearest: Option<&Nearest>,
        time_max_ms: u64,
        visit: Visit<'_>,
    ) -> Result<()> {
        let mean_words = self.version.as_ref().map_or(0.0, |it| {
            it.contents.totals.1 / it.contents.totals.0.max(1) as f64
        });
        let (steps, began_ns, mut unseen_steps) = (
            matcher.steps((mean_words * WORD_BYTES) as u64),
            time_budget::now_ns(),
            0,
        );
        let mut visit = |document: &Arc<Document>| {
            unseen_steps += steps;
            if unseen_steps >= 256 {
                self.txn.spend(std::mem::take(&mut unseen_steps));
                if time_budget::now_ns().saturating_sub(began_ns) / 1_000_000 >= time_max_ms {
                    return Err(format!(
                        "Timeout limit was reached: a range has searched for {time_max_ms} ms"
                    ));
                }
            }
            visit(document)
        };
        let Some(version) = self.version.as_deref() else {
            let mut result = Ok(());
            self.index
                .scan(self.reader(&[]), &self.bounds, &mut |key, document| {
                    result = document
                        .filter(|_| self.is_asked(key))
                        .map_or(Ok(()), |it| visit(&Arc::new(it)));
                    result.is_ok().then_some(())
                });
            return result;
        };
        self.ahead
            .iter()
            .filter(|key| self.is_asked(key))
            .filter_map(|key| self.read(key))
            .try_for_each(|it| visit(&it))?;
        for segment in &version.contents.segments {
            self.txn.spend(matcher.query.size);
            let candidates = segment.candidates(matcher.query, node);
            let count = candidates
                .as_ref()
                .map_or(segment.documents.len(), |it| it.count);
            let nearest = nearest.filter(|_| count * FILTERED_SHARE_MIN >= segment.documents.len());
            let places = nearest
                .and_then(|nearest| self.neighbours((version, segment), (matcher, node), nearest))
                .or_else(|| {
                    self.txn.foresee(count * steps as usize);
                    candidates.map(|it| it.places())
                });
            let mut take = |document: &Arc<Document>| match self.has(version, document) {
                true if document.next_expiry_ms <= self.now_ms => {
                    self.read(&document.key).map_or(Ok(()), |it| visit(&it))
                }
                true => visit(document),
                false => Ok(()),
            };
            match places {
                Some(places) => places
                    .into_iter()
                    .try_for_each(|place| take(&segment.documents[place as usize]))?,
                None => segment.documents.iter().try_for_each(take)?,
            }
        }
        Ok(())
    }

    /// The places that the segment's graph proposes. `None` if it has no graph, or that has found too few.
    fn neighbours(
        &self,
        (version, segment): (&Version, &Segment),
        (matcher, node): (Matcher<'_>, &Node),
        nearest: &Nearest,
    ) -> Option<Vec<u32>> {
        let probe = &matcher.query.probes[nearest.probe];
        let (_, graph) = segment
            .graphs
            .iter()
            .find(|(field, _)| *field == probe.field)?;
        let (_, field) = matcher
            .schema
            .graph_fields()
            .find(|(field, _)| *field == probe.field)?;
        let count = nearest
            .ef_runtime
            .unwrap_or(field.hnsw?.ef_runtime)
            .max(nearest.count)
            .max(NEIGHBOURS_MIN);
        if count * NEIGHBOUR_STEPS >= segment.documents.len() {
            return None;
        }
        // The library can't be interrupted, and a filter may lead it through the whole graph.
        if !node.is_all() || !self.is_whole || self.rights.is_some() {
            be_slow(self.txn);
        }
        self.txn.spend((count * NEIGHBOUR_STEPS) as u64);
        let accepts = |place: usize| {
            self.has(version, &segment.documents[place])
                && matcher.matches(node, &segment.documents[place])
        };
        graph
            .search(&probe.vector, count, accepts)
            .filter(|places| places.len() >= nearest.count)
    }
}
