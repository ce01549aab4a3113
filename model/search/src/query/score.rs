//! How well a document matches the words of a query. Tags, numbers and vectors add nothing.

use super::matching::Matcher;
use super::Node;
use crate::args::{quoted, unsupported, upper, Result};
use crate::document::Document;
use crate::schema::FieldKind;
use crate::wire::Statistics;

/// The constants of BM25 (Robertson and Zaragoza, 2009), as Redis has them.
const K1: f64 = 1.2;
const B: f64 = 0.75;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Scorer {
    #[default]
    Bm25,
    /// A word's share of the document, times the logarithm of its rarity.
    TfIdf,
    /// How often the words occur. Of a union, only the best part counts.
    DisMax,
    /// The document's own score.
    Document,
}

impl Scorer {
    pub fn parse(name: &[u8]) -> Result<Scorer> {
        match &upper(name)[..] {
            "BM25" | "BM25STD" => Ok(Scorer::Bm25),
            "TFIDF" | "TFIDF.DOCNORM" => Ok(Scorer::TfIdf),
            "DISMAX" => Ok(Scorer::DisMax),
            "DOCSCORE" => Ok(Scorer::Document),
            _ => Err(unsupported(&format!("SCORER {}", quoted(name)))),
        }
    }

    /// `statistics` are those of all ranges, so that scores of different ranges can be compared.
    pub fn score(self, matcher: Matcher<'_>, statistics: &Statistics, document: &Document) -> f64 {
        let words = || self.of_node(matcher, statistics, &matcher.query.root, document);
        match self {
            _ if matcher.query.terms.is_empty() => document.score.into(),
            Scorer::Document => document.score.into(),
            Scorer::DisMax => words(),
            Scorer::Bm25 | Scorer::TfIdf => words() * f64::from(document.score),
        }
    }

    /// Of a node that matches.
    fn of_node(
        self,
        matcher: Matcher<'_>,
        statistics: &Statistics,
        node: &Node,
        document: &Document,
    ) -> f64 {
        let of = |child: &Node| self.of_node(matcher, statistics, child, document);
        let if_matching = |child: &Node| {
            if matcher.matches(child, document) {
                of(child)
            } else {
                0.0
            }
        };
        let of_term = |term: &usize| self.of_term(matcher, statistics, *term, document);
        match node {
            Node::And(children) => children.iter().map(of).fold(0.0, |a, b| a + b),
            Node::Or(children) if self == Scorer::DisMax => {
                children.iter().map(if_matching).fold(0.0, f64::max)
            }
            Node::Or(children) => children.iter().map(if_matching).sum(),
            Node::Optional(child) => if_matching(child),
            Node::Weighted(weight, child) => weight * of(child),
            Node::Term(term) => of_term(term),
            Node::Near { terms, .. } => terms.iter().map(of_term).sum(),
            _ => 0.0,
        }
    }

    fn of_term(
        self,
        matcher: Matcher<'_>,
        statistics: &Statistics,
        number: usize,
        document: &Document,
    ) -> f64 {
        let term = &matcher.query.terms[number];
        let weighted = |(field, text): (usize, _)| match matcher.schema.fields[field].kind {
            FieldKind::Text { weight } => weight * term.positions(text).count() as f64,
            _ => 0.0,
        };
        let frequency: f64 = term.texts(document).map(weighted).sum();
        // The document may be newer than the statistics.
        let with_term = statistics
            .with_term
            .get(number)
            .map_or(1, |count| *count.max(&1)) as f64;
        let (documents, length) = (
            (statistics.documents as f64).max(with_term),
            f64::from(document.length).max(1.0),
        );
        match self {
            Scorer::Bm25 => {
                let rarity = (1.0 + (documents - with_term + 0.5) / (with_term + 0.5)).ln();
                let mean_length = (statistics.length / documents).max(1.0);
                rarity * frequency * (K1 + 1.0)
                    / (frequency + K1 * (1.0 - B + B * length / mean_length))
            }
            Scorer::TfIdf => frequency / length * (1.0 + documents / with_term).log2(),
            Scorer::DisMax | Scorer::Document => frequency,
        }
    }
}
