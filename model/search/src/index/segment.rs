//! A segment: some documents of a shard, with what finds them quickly. It never changes, as in Lucene, so queries need no lock.
//!
//! All kinds of fields have the same *postings*: a sorted list of keys of 64 bits, each with a document.
//!
//! | value | key |
//! |---|---|
//! | a tag, word or stem | its first 4 bytes, then 32 bits of its hash. So a prefix is a range of keys |
//! | a number | its bits, in the order of numbers |
//!
//! Keys may collide. That costs time, and changes no result (postings-only-narrow).

use super::graph::Graph;
use crate::document::{Document, Values};
use crate::query::{Node, Query};
use crate::schema::{FieldKind, Schema};
use crate::text::Pattern;
use rangekv_model_redis::layout::keys::score_bytes;
use std::ops::Bound;
use std::sync::atomic::AtomicBool;
use std::sync::Arc;

/// The two halves of a key, and the place of a document in its segment.
type Posting = [u32; 3];

type Key = [u32; 2];

#[derive(Default)]
pub(crate) struct Segment {
    pub documents: Vec<Arc<Document>>,
    /// By field.
    postings: Vec<Vec<Posting>>,
    /// With the numbers of their fields. Small segments have none.
    pub graphs: Vec<(usize, Graph)>,
    /// Of its documents.
    document_bytes: usize,
    /// A merge is reading it. Changes under the shard's lock.
    pub is_merging: AtomicBool,
}

/// Lists of postings that together name all documents that can match.
pub(crate) struct Candidates<'a> {
    lists: Vec<&'a [Posting]>,
    /// The sum of their lengths.
    pub count: usize,
}

/// The first 4 bytes, filled up with `padding`.
fn head(word: &[u8], padding: u8) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|at| {
        word.get(at).copied().unwrap_or(padding)
    }))
}

fn word_key(word: &[u8]) -> Key {
    [head(word, 0), xxhash_rust::xxh3::xxh3_64(word) as u32]
}

fn number_key(number: f64) -> Key {
    let bits = u64::from_be_bytes(score_bytes(number));
    [(bits >> 32) as u32, bits as u32]
}

impl Segment {
    pub fn new(schema: &Schema, documents: Vec<Arc<Document>>) -> Segment {
        let of_field = |(number, field): (usize, &crate::schema::Field)| {
            let mut postings = Vec::new();
            for (place, document) in (0..).zip(&documents) {
                let add = |[high, low]: Key| [high, low, place];
                match (document.field(number), &field.kind) {
                    (Values::Tags { tags, .. }, _) => {
                        postings.extend(tags.iter().map(word_key).map(add))
                    }
                    (Values::Text(text), _) => postings.extend(
                        text.words
                            .iter()
                            .chain(text.stems.iter())
                            .map(word_key)
                            .map(add),
                    ),
                    (Values::Numbers(numbers), FieldKind::Numeric) => {
                        postings.extend(numbers.iter().copied().map(number_key).map(add))
                    }
                    _ => {}
                }
            }
            postings.sort_unstable();
            postings.dedup();
            postings.shrink_to_fit();
            postings
        };
        let postings = schema.fields.iter().enumerate().map(of_field).collect();
        Segment {
            postings,
            document_bytes: documents.iter().map(|it| it.bytes()).sum(),
            documents,
            ..Segment::default()
        }
    }

    /// One segment with the documents of `parts` that this generation has.
    pub fn merge(parts: &[Arc<Segment>], generation: u64) -> Segment {
        let mut merged = Segment {
            postings: vec![Vec::new(); parts[0].postings.len()],
            ..Segment::default()
        };
        for part in parts {
            let place = |document: &Arc<Document>| {
                document.is_in(generation).then(|| {
                    merged.document_bytes += document.bytes();
                    merged.documents.push(document.clone());
                    merged.documents.len() as u32 - 1
                })
            };
            let places = Vec::from_iter(part.documents.iter().map(place));
            for (all, more) in merged.postings.iter_mut().zip(&part.postings) {
                all.extend(
                    more.iter().filter_map(|&[high, low, place]| {
                        Some([high, low, places[place as usize]?])
                    }),
                );
            }
        }
        for postings in &mut merged.postings {
            // This sort finds the sorted runs, and merges them.
            postings.sort();
            postings.shrink_to_fit();
        }
        merged
    }

    /// About its memory.
    pub fn bytes(&self) -> usize {
        self.document_bytes
            + self
                .postings
                .iter()
                .map(|it| size_of_val(&it[..]))
                .sum::<usize>()
            + self.graphs.iter().map(|it| it.1.bytes).sum::<usize>()
    }

    fn between(&self, field: usize, first: Key, last: Key) -> Candidates<'_> {
        let postings = &self.postings[field];
        let from = &postings[postings.partition_point(|it| it[..2] < first[..])..];
        let list = &from[..from.partition_point(|it| it[..2] <= last[..])];
        Candidates {
            lists: vec![list],
            count: list.len(),
        }
    }

    fn with_word(&self, field: usize, word: &[u8]) -> Option<Candidates<'_>> {
        Some(self.between(field, word_key(word), word_key(word)))
    }

    fn with_pattern(&self, field: usize, pattern: &Pattern) -> Option<Candidates<'_>> {
        match pattern {
            Pattern::Exact(word) => self.with_word(field, word),
            Pattern::Prefix(prefix) => {
                Some(self.between(field, [head(prefix, 0), 0], [head(prefix, 0xFF), u32::MAX]))
            }
            Pattern::Suffix(_) | Pattern::Infix(_) | Pattern::Glob(_) | Pattern::Fuzzy(..) => None,
        }
    }

    /// `None` = any document can match.
    pub fn candidates(&self, query: &Query, node: &Node) -> Option<Candidates<'_>> {
        let of_term = |term: &usize| {
            let term = &query.terms[*term];
            union(term.fields.iter().flat_map(|field| {
                std::iter::once(self.with_pattern(*field, &term.pattern))
                    .chain(term.stem.as_ref().map(|stem| self.with_word(*field, stem)))
            }))
        };
        match node {
            Node::And(children) => children
                .iter()
                .filter_map(|child| self.candidates(query, child))
                .min_by_key(|it| it.count),
            Node::Or(children) => union(children.iter().map(|child| self.candidates(query, child))),
            Node::Weighted(_, child) => self.candidates(query, child),
            Node::Term(term) => of_term(term),
            Node::Near { terms, .. } => terms.iter().filter_map(of_term).min_by_key(|it| it.count),
            Node::Tags {
                field,
                exact,
                patterns,
            } => union(
                exact
                    .iter()
                    .map(|tag| self.with_word(*field, tag))
                    .chain(patterns.iter().map(|it| self.with_pattern(*field, it))),
            ),
            Node::Range {
                field,
                bounds: (least, most),
            } => {
                let key = |bound: &Bound<f64>, unbounded| match bound {
                    Bound::Included(number) | Bound::Excluded(number) => number_key(*number),
                    Bound::Unbounded => unbounded,
                };
                Some(self.between(*field, key(least, [0; 2]), key(most, [u32::MAX; 2])))
            }
            Node::Not(_)
            | Node::Optional(_)
            | Node::Circle { .. }
            | Node::Missing(_)
            | Node::Within { .. } => None,
        }
        .filter(|it| it.count < 2 * self.documents.len())
    }
}

fn union<'a>(mut parts: impl Iterator<Item = Option<Candidates<'a>>>) -> Option<Candidates<'a>> {
    parts.try_fold(
        Candidates {
            lists: Vec::new(),
            count: 0,
        },
        |mut all, part| {
            let part = part?;
            all.lists.extend(part.lists);
            all.count += part.count;
            Some(all)
        },
    )
}

impl Candidates<'_> {
    /// Their places in the segment, each once.
    pub fn places(&self) -> Vec<u32> {
        let mut places = Vec::from_iter(
            self.lists
                .iter()
                .flat_map(|list| list.iter().map(|posting| posting[2])),
        );
        places.sort_unstable();
        places.dedup();
        places
    }
}
