//! Decides whether a document matches a query.

use super::{Node, Query, Term};
use crate::document::{metres, Document, Text, Values};
use crate::schema::{FieldKind, Schema};
use crate::text::GAP;
use std::iter::Peekable;
use std::ops::RangeBounds;

/// A [gap](GAP) counts as so many words, as in Redis.
const GAP_WORDS: usize = 100;

/// A query, and the schema that it was read for.
#[derive(Clone, Copy)]
pub(crate) struct Matcher<'a> {
    pub query: &'a Query,
    pub schema: &'a Schema,
}

impl Term {
    /// Where it stands in a text, in words, ascending.
    pub fn positions<'a>(&'a self, text: &'a Text) -> impl Iterator<Item = usize> + 'a {
        let (mut stems, mut position) = (text.stems.iter(), 0);
        text.words.iter().filter_map(move |word| {
            position += if word == GAP { GAP_WORDS } else { 1 };
            let has_stem = self
                .stem
                .as_deref()
                .is_some_and(|stem| stems.next() == Some(stem));
            (has_stem || self.pattern.matches(word)).then_some(position)
        })
    }

    /// The texts of a document in which it is looked for, with their fields.
    pub fn texts<'a>(&'a self, document: &'a Document) -> impl Iterator<Item = (usize, &'a Text)> {
        self.fields
            .iter()
            .filter_map(|field| match document.field(*field) {
                Values::Text(text) => Some((*field, &**text)),
                _ => None,
            })
    }

    pub fn is_in(&self, document: &Document) -> bool {
        self.texts(document)
            .any(|(_, text)| self.positions(text).next().is_some())
    }
}

impl Matcher<'_> {
    pub fn matches(self, node: &Node, document: &Document) -> bool {
        let numbers = |field: &usize| match document.field(*field) {
            Values::Numbers(numbers) => &numbers[..],
            _ => &[],
        };
        match node {
            Node::And(children) => children.iter().all(|child| self.matches(child, document)),
            Node::Or(children) => children.iter().any(|child| self.matches(child, document)),
            Node::Not(child) => !self.matches(child, document),
            Node::Optional(_) => true,
            Node::Weighted(_, child) => self.matches(child, document),
            Node::Term(term) => self.query.terms[*term].is_in(document),
            Node::Near {
                terms,
                slop,
                in_order,
            } => self.query.terms[terms[0]]
                .texts(document)
                .any(|(field, text)| {
                    let terms = terms.iter().map(|term| &self.query.terms[*term]);
                    let positions = terms.map(|term| {
                        let mut positions = term.positions(text).peekable();
                        (term.fields.contains(&field) && positions.peek().is_some())
                            .then_some(positions)
                    });
                    positions
                        .collect::<Option<Vec<_>>>()
                        .and_then(|mut positions| find_near(&mut positions, *slop, *in_order))
                        .is_some()
                }),
            Node::Tags {
                field,
                exact,
                patterns,
            } => match document.field(*field) {
                Values::Tags { tags, .. } => tags
                    .iter()
                    .any(|tag| exact.contains(tag) || patterns.iter().any(|it| it.matches(tag))),
                _ => false,
            },
            Node::Range { field, bounds } => {
                numbers(field).iter().any(|number| bounds.contains(number))
            }
            Node::Circle {
                field,
                centre,
                metres: radius,
            } => numbers(field)
                .as_chunks()
                .0
                .iter()
                .any(|place| metres(*centre, *place) <= *radius),
            Node::Missing(field) => matches!(document.field(*field), Values::Missing),
            Node::Within { probe, radius } => self
                .distance(*probe, document)
                .is_some_and(|it| it <= *radius),
        }
    }

    /// `None` if the document has no vector there.
    pub fn distance(self, probe: usize, document: &Document) -> Option<f64> {
        let probe = &self.query.probes[probe];
        match (
            &self.schema.fields[probe.field].kind,
            document.field(probe.field),
        ) {
            (FieldKind::Vector(field), Values::Vectors(vectors)) => {
                Some(field.distance(&probe.vector, vectors))
            }
            _ => None,
        }
    }

    /// The [steps](rangekv_model::eval::Txn::spend) of one document, if they have so many bytes of text on average.
    pub fn steps(self, text_bytes: u64) -> u64 {
        let vector_bytes: usize = self
            .query
            .probes
            .iter()
            .map(|it| size_of_val(&it.vector[..]))
            .sum();
        1 + self.query.size / 16
            + self.query.terms.len() as u64 * text_bytes / 512
            + vector_bytes as u64 / 2_048
    }
}

/// Takes one position from each ascending list, with at most `slop` other words between the first and the last. Returns the last.
///
/// The lists are read once and never held, since a phrase may repeat a word that fills the text.
fn find_near(
    lists: &mut [Peekable<impl Iterator<Item = usize>>],
    slop: usize,
    in_order: bool,
) -> Option<usize> {
    let width = slop.saturating_add(lists.len() - 1);
    // No match begins before this position.
    let mut least = 0;
    loop {
        let (mut first, mut last, mut from) = (usize::MAX, 0, least);
        for list in &mut *lists {
            while list.next_if(|it| *it < from).is_some() {}
            let at = *list.peek()?;
            (first, last) = (first.min(at), last.max(at));
            from = if in_order { at + 1 } else { least };
        }
        if last - first <= width {
            return Some(last);
        }
        least = last - width;
    }
}
