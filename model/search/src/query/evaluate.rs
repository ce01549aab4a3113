//! Finds the documents of a segment that match a query, and their scores: term at a time, with a bitset for each node and an array of scores.
//!
//! The order in which a document's score is summed depends only on the query and on that document. So segments and splits don't change it.

use super::score::{Scorer, TermScorer};
use super::{Query, QueryNode, Term};
use crate::document::{metres, numbers};
use crate::guard;
use crate::index::bitset::Bitset;
use crate::index::contents::LiveSegment;
use crate::index::segment::IndexSegment;
use crate::index::segment::dictionary::has_stems;
use crate::index::segment::postings::{Posting, Postings};
use crate::schema::{FieldKind, Schema};
use crate::tokenizer::TermPattern;
use crate::wire::Statistics;
use rangekv_model::memory;
use rangekv_model_redis::layout::keys::score_bytes;
use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds};

/// A query, with all that is the same for each segment.
pub(crate) struct PreparedQuery<'a> {
    query: &'a Query,
    schema: &'a Schema,
    scorer: Scorer,
    ranks_tags: bool,
    /// By term: its scorer, and whether its stem finds its own word. It may not if the query has another language than the index.
    terms: Vec<(TermScorer, bool)>,
}

/// A query in one segment.
#[derive(Clone, Copy)]
pub(crate) struct SegmentEvaluator<'a> {
    prepared: &'a PreparedQuery<'a>,
    pub segment: &'a IndexSegment,
    /// `None` if no document is deleted.
    live: Option<&'a Bitset>,
}

struct ScoreAccumulator {
    /// By id.
    sums: Vec<f64>,
    /// By id, those of one term. All are 0 between terms.
    frequencies: Vec<f64>,
    /// The product of the weights above the current node.
    weight: f64,
    /// By term: its document frequency, once it is scored.
    with_term: Vec<Option<usize>>,
}

impl<'a> PreparedQuery<'a> {
    /// `statistics` are those of all ranges, so that scores of different ranges can be compared.
    pub fn new(
        query: &'a Query,
        schema: &'a Schema,
        scorer: Scorer,
        statistics: &Statistics,
    ) -> Self {
        let prepare = |(number, term): (usize, &Term)| {
            guard::spend(2);
            let is_in_stem = match (&term.pattern, &term.stem) {
                (TermPattern::Exact(word), Some(stem)) => {
                    schema.language.stem(word)[..] == stem[..]
                }
                _ => false,
            };
            (TermScorer::new(scorer, statistics, number), is_in_stem)
        };
        PreparedQuery {
            query,
            schema,
            scorer,
            ranks_tags: ranks_tags(&query.root, false),
            terms: query.terms.iter().enumerate().map(prepare).collect(),
        }
    }
}

/// Whether a tag is optional or has a weight. Otherwise tags only filter.
fn ranks_tags(node: &QueryNode, is_marked: bool) -> bool {
    match node {
        QueryNode::And(children) | QueryNode::Or(children) => {
            children.iter().any(|it| ranks_tags(it, is_marked))
        }
        QueryNode::Optional(child) | QueryNode::Weighted(_, child) => ranks_tags(child, true),
        QueryNode::Tags { .. } => is_marked,
        _ => false,
    }
}

/// An intersection begins with the nodes that gain least from having few candidates.
fn turn(node: &QueryNode) -> u8 {
    match node {
        QueryNode::Tags { .. } => 0,
        QueryNode::Term(_) => 1,
        QueryNode::And(_) | QueryNode::Or(_) | QueryNode::Weighted(..) => 2,
        QueryNode::Range { .. } | QueryNode::Missing(_) => 3,
        QueryNode::Not(_)
        | QueryNode::Near { .. }
        | QueryNode::Circle { .. }
        | QueryNode::Within { .. }
        | QueryNode::Optional(_) => 4,
    }
}

impl<'a> SegmentEvaluator<'a> {
    pub fn new(prepared: &'a PreparedQuery<'a>, documents: &'a LiveSegment) -> Self {
        let segment = &*documents.segment;
        let live = (documents.count < segment.count() as usize).then_some(&*documents.live);
        SegmentEvaluator {
            prepared,
            segment,
            live,
        }
    }

    /// The matches among `within`. If `is_scored`, the function has the score of each. It adds each term's document frequency to
    /// `with_term`, which may be empty.
    pub fn run(
        self,
        within: &Bitset,
        is_scored: bool,
        with_term: &mut [u64],
    ) -> (Bitset, impl Fn(u32) -> f64 + 'a) {
        let PreparedQuery { query, scorer, .. } = *self.prepared;
        let ranks_tags = self.prepared.ranks_tags;
        let has_sums =
            is_scored && scorer != Scorer::Document && (ranks_tags || !query.terms.is_empty());
        guard::allocate(query.terms.len() * size_of::<Option<usize>>());
        let mut scores = has_sums.then(|| ScoreAccumulator {
            sums: self.zeros(),
            frequencies: self.zeros(),
            weight: 1.0,
            with_term: vec![None; query.terms.len()],
        });
        let found = self.matches(&query.root, within, scores.as_mut());
        let own = self.segment.scores();
        for (term, sum) in with_term.iter_mut().enumerate() {
            let counted = scores.as_ref().and_then(|it| it.with_term[term]);
            *sum += counted.unwrap_or_else(|| self.document_frequency(term)) as u64;
        }
        let score = move |id: u32| match &scores {
            None => own.of(id),
            Some(scores) if scorer == Scorer::DisMax => scores.sums[id as usize],
            Some(scores) => scores.sums[id as usize] * own.of(id),
        };
        (found, score)
    }

    /// How many documents have a term. Without deletions, the dictionary has the answer for a single word.
    pub fn document_frequency(self, term: usize) -> usize {
        let lists = self.lists(term, &self.prepared.query.terms[term].fields);
        let union = || self.union(lists.iter().map(|it| it.1));
        match (&lists[..], self.live) {
            ([], _) => 0,
            ([(_, only)], None) => only.count,
            (_, None) => union().count(),
            (_, Some(live)) => union().and(live).count(),
        }
    }

    /// `None` if the document has no vector there.
    pub fn distance(self, probe: usize, id: u32) -> Option<f64> {
        let probe = &self.prepared.query.probes[probe];
        let vectors = self.segment.column(probe.field, id);
        guard::spend(1 + vectors.len() as u64 / 2_048);
        match &self.prepared.schema.fields[probe.field].kind {
            FieldKind::Vector(field) if !vectors.is_empty() => {
                Some(field.distance(&probe.vector, vectors.as_chunks().0))
            }
            _ => None,
        }
    }

    /// The matches among `within`. It adds to the scores of these documents, and of no others.
    fn matches(
        self,
        node: &QueryNode,
        within: &Bitset,
        mut scores: Option<&mut ScoreAccumulator>,
    ) -> Bitset {
        if within.is_empty() {
            return self.none();
        }
        match node {
            QueryNode::And(children) => self.all(children, within, scores),
            QueryNode::Or(children) => match scores {
                Some(scores) if self.prepared.scorer == Scorer::DisMax => {
                    self.best(children, within, scores)
                }
                _ => children.iter().fold(self.none(), |found, child| {
                    found.or(&self.matches(child, within, scores.as_deref_mut()))
                }),
            },
            QueryNode::Not(child) => self.matches(child, within, None).complement_in(within),
            QueryNode::Optional(child) if scores.is_some() => {
                self.matches(child, within, scores).or(within)
            }
            QueryNode::Optional(_) => self.none().or(within),
            QueryNode::Weighted(weight, child) => {
                let Some(scores) = scores else {
                    return self.matches(child, within, None);
                };
                let outer = scores.weight;
                scores.weight *= weight;
                let found = self.matches(child, within, Some(&mut *scores));
                scores.weight = outer;
                found
            }
            QueryNode::Term(term) => self.term(*term, within, scores),
            QueryNode::Near {
                children,
                slop,
                in_order,
            } => {
                let words = node.words().expect("its children are words");
                let fields = words[0]
                    .iter()
                    .flat_map(|it| &*self.prepared.query.terms[*it].fields);
                let found = BTreeSet::from_iter(fields)
                    .into_iter()
                    .fold(self.none(), |found, field| {
                        found.or(&self.near(*field, &words, (*slop, *in_order), within))
                    });
                let are_terms = children.iter().all(|it| matches!(it, QueryNode::Term(_)));
                let found = if are_terms {
                    found
                } else {
                    self.all(children, &found, None)
                };
                if let Some(scores) = scores {
                    for child in children {
                        self.matches(child, &found, Some(&mut *scores));
                    }
                }
                found
            }
            QueryNode::Tags {
                field,
                exact,
                patterns,
            } => {
                let (segment, mut found) = (self.segment, self.none());
                let mut add = |ordinal| {
                    let postings = segment.postings(*field, ordinal);
                    postings.visit(|id, _| found.insert(id));
                };
                let ordinals = exact.iter().filter_map(|it| segment.with_word(*field, it));
                ordinals.for_each(&mut add);
                for pattern in patterns {
                    segment.with_pattern(*field, pattern, &mut add);
                }
                let found = found.and(within);
                if let Some(scores) = scores.filter(|_| self.prepared.ranks_tags) {
                    found
                        .iter()
                        .for_each(|id| scores.sums[id as usize] += scores.weight);
                }
                found
            }
            QueryNode::Range { field, bounds } => self.range(*field, bounds, within),
            QueryNode::Circle {
                field,
                centre,
                metres: radius,
            } => self.filter(within, |id| {
                let column = self.segment.column(*field, id);
                guard::spend(u64::from(id & 3 == 0) + column.len() as u64 / 64);
                let mut places = column.as_chunks::<8>().0.as_chunks::<2>().0.iter();
                places.any(|place| metres(*centre, place.map(f64::from_le_bytes)) <= *radius)
            }),
            QueryNode::Missing(field) => {
                self.filter(within, |id| self.segment.column(*field, id).is_empty())
            }
            QueryNode::Within { probe, radius } => self.filter(within, |id| {
                self.distance(*probe, id).is_some_and(|it| it <= *radius)
            }),
        }
    }

    fn all(
        self,
        children: &[QueryNode],
        within: &Bitset,
        mut scores: Option<&mut ScoreAccumulator>,
    ) -> Bitset {
        let (mut children, mut found) = (Vec::from_iter(children), self.none().or(within));
        children.sort_by_key(|it| turn(it));
        let Some(last) = children.pop() else {
            return found;
        };
        for child in &children {
            found = self.matches(child, &found, None);
        }
        // Only the last child knows which documents match them all.
        found = self.matches(last, &found, scores.as_deref_mut());
        if let Some(scores) = scores {
            children.retain(|it| self.prepared.ranks_tags || !matches!(it, QueryNode::Tags { .. }));
            for child in children {
                self.matches(child, &found, Some(&mut *scores));
            }
        }
        found
    }

    /// A union of which only the best child counts.
    fn best(
        self,
        children: &[QueryNode],
        within: &Bitset,
        scores: &mut ScoreAccumulator,
    ) -> Bitset {
        let outer = std::mem::replace(&mut scores.sums, self.zeros());
        let (mut best, mut found) = (self.zeros(), self.none());
        for child in children {
            let more = self.matches(child, within, Some(&mut *scores));
            guard::spend(more.count() as u64 / 128);
            for at in more.iter().map(|id| id as usize) {
                best[at] = best[at].max(std::mem::take(&mut scores.sums[at]));
            }
            found = found.or(&more);
        }
        scores.sums = outer;
        found
            .iter()
            .for_each(|id| scores.sums[id as usize] += best[id as usize]);
        found
    }

    /// The postings of a term's words with the weights of their fields, in the order of fields and words.
    fn lists(self, number: usize, fields: &[usize]) -> Vec<(f64, Postings<'a>)> {
        let (term, mut lists) = (&self.prepared.query.terms[number], Vec::new());
        for &at in fields {
            guard::spend(1);
            let field = &self.prepared.schema.fields[at];
            let FieldKind::Text { weight } = field.kind else {
                continue;
            };
            let mut ordinals = Vec::new();
            let mut add = |ordinal: u32| {
                memory::make(2 * size_of::<(f64, Postings<'_>)>());
                ordinals.push(ordinal);
            };
            if let Some(stem) = &term.stem {
                self.segment.with_stem(at, stem, &mut add);
            }
            if !(self.prepared.terms[number].1 && has_stems(field)) {
                self.segment.with_pattern(at, &term.pattern, &mut add);
            }
            guard::spend(ordinals.len() as u64 / 4);
            ordinals.sort_unstable();
            ordinals.dedup();
            let postings = |it: u32| (weight, self.segment.postings(at, it));
            lists.extend(ordinals.into_iter().map(postings));
        }
        lists
    }

    fn term(self, number: usize, within: &Bitset, scores: Option<&mut ScoreAccumulator>) -> Bitset {
        let lists = self.lists(number, &self.prepared.query.terms[number].fields);
        let Some(scores) = scores else {
            return self.union(lists.iter().map(|it| it.1)).and(within);
        };
        let (sums, frequencies) = (&mut scores.sums[..], &mut scores.frequencies[..]);
        let mut found = self.none();
        for (weight, list) in lists {
            list.visit(|id, frequency| {
                found.insert(id);
                if within.contains(id) {
                    frequencies[id as usize] += weight * f64::from(frequency);
                }
            });
        }
        let found = self.live.into_iter().fold(found, Bitset::and);
        scores.with_term[number] = Some(found.count());
        let found = found.and(within);
        let (scorer, lengths) = (self.prepared.terms[number].0, self.segment.lengths());
        let weight = scores.weight;
        for id in found.iter() {
            let frequency = std::mem::take(&mut frequencies[id as usize]);
            sums[id as usize] += weight * scorer.score(frequency, lengths.of(id));
        }
        found
    }

    fn near(
        self,
        field: usize,
        words: &[Vec<usize>],
        (slop, in_order): (usize, bool),
        within: &Bitset,
    ) -> Bitset {
        let (mut candidates, mut lists) = (self.none().or(within), Vec::new());
        let is_in_field = |term: &&usize| self.prepared.query.terms[**term].fields.contains(&field);
        for terms in words {
            if candidates.is_empty() {
                return candidates;
            }
            let terms = terms.iter().filter(is_in_field);
            let of_term = Vec::from_iter(terms.flat_map(|term| self.lists(*term, &[field])));
            candidates = candidates.and(&self.union(of_term.iter().map(|it| it.1)));
            lists.push(of_term);
        }
        let postings = Vec::from_iter(lists.into_iter().map(|of_term| {
            let mut postings = Vec::new();
            for (_, list) in of_term {
                list.append_to(&mut postings, |id| candidates.contains(id).then_some(id));
            }
            postings.sort_by_key(|it| it.id);
            postings
        }));
        // Each term has postings for each candidate, and for no other document.
        let mut by_document =
            Vec::from_iter(postings.iter().map(|it| it.chunk_by(|a, b| a.id == b.id)));
        self.filter(&candidates, |_| {
            let words = by_document.iter_mut().filter_map(Iterator::next);
            find_near(&mut Vec::from_iter(words.map(cursor)), slop, in_order).is_some()
        })
    }

    fn range(self, field: usize, bounds: &(Bound<f64>, Bound<f64>), within: &Bitset) -> Bitset {
        let segment = self.segment;
        let before = |number: f64| segment.seek_word(field, |it| it < &score_bytes(number)[..]);
        let behind = |number: f64| segment.seek_word(field, |it| it <= &score_bytes(number)[..]);
        let start = match bounds.0 {
            Bound::Included(number) => before(number),
            Bound::Excluded(number) => behind(number),
            Bound::Unbounded => 0,
        };
        let end = match bounds.1 {
            Bound::Included(number) => behind(number),
            Bound::Excluded(number) => before(number),
            Bound::Unbounded => segment.ordinals(field).end,
        };
        let ordinals = start..end;
        if within.count() < 2 * ordinals.len() {
            return self.filter(within, |id| {
                let column = segment.column(field, id);
                guard::spend(column.len() as u64 / 1_024);
                numbers(column).any(|it| bounds.contains(&it))
            });
        }
        guard::spend(ordinals.len() as u64 / 8);
        self.union(ordinals.map(|it| segment.postings(field, it)))
            .and(within)
    }

    fn union(self, lists: impl Iterator<Item = Postings<'a>>) -> Bitset {
        let mut found = self.none();
        for list in lists {
            list.visit(|id, _| found.insert(id));
        }
        found
    }

    fn filter(self, within: &Bitset, mut accepts: impl FnMut(u32) -> bool) -> Bitset {
        guard::spend(within.count() as u64 / 32);
        let mut found = self.none();
        let accepted = within.iter().filter(|id| accepts(*id));
        accepted.for_each(|id| found.insert(id));
        found
    }

    fn none(self) -> Bitset {
        Bitset::new(self.segment.count())
    }

    fn zeros(self) -> Vec<f64> {
        let count = self.segment.count() as usize;
        guard::spend(count as u64 / 1_024);
        memory::make(8 * count);
        vec![0.0; count]
    }
}

/// Goes through the positions of a term's words in one document. It takes a position that never decreases, and returns the first from there.
///
/// The positions are read once and never held, since a phrase may repeat a word that fills the text.
fn cursor<'a>(words: &'a [Posting<'a>]) -> impl FnMut(usize) -> Option<usize> + 'a {
    guard::spend(words.iter().map(|it| u64::from(it.frequency)).sum::<u64>() / 128);
    let mut lists = Vec::from_iter(words.iter().map(|it| it.positions().peekable()));
    move |from| {
        guard::spend(lists.len() as u64 / 32);
        let firsts = lists.iter_mut().filter_map(|list| {
            while list.next_if(|it| *it < from).is_some() {}
            list.peek().copied()
        });
        firsts.min()
    }
}

/// Takes one position from each [`cursor`], with at most `slop` other words between the first and the last. Returns the last.
fn find_near(
    cursors: &mut [impl FnMut(usize) -> Option<usize>],
    slop: usize,
    in_order: bool,
) -> Option<usize> {
    let width = slop.saturating_add(cursors.len() - 1);
    // No match begins before this position.
    let mut least = 0;
    loop {
        guard::spend(1 + cursors.len() as u64 / 32);
        let (mut first, mut last, mut from) = (usize::MAX, 0, least);
        for cursor in &mut *cursors {
            let at = cursor(from)?;
            (first, last) = (first.min(at), last.max(at));
            from = if in_order { at + 1 } else { least };
        }
        if last - first <= width {
            return Some(last);
        }
        least = last - width;
    }
}
