//! How well a document matches one word of a query.

use crate::args::{Result, quoted, unsupported, upper};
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
}

/// The formula for one term.
#[derive(Clone, Copy)]
pub(super) enum TermScorer {
    Bm25 { factor: f64, per_length: f64 },
    TfIdf { rarity: f64 },
    Frequency,
}

impl TermScorer {
    pub fn new(scorer: Scorer, statistics: &Statistics, term: usize) -> TermScorer {
        // A document may be newer than the statistics.
        let with_term = statistics.with_term.get(term).map_or(1, |it| *it.max(&1)) as f64;
        let documents = (statistics.documents as f64).max(with_term);
        match scorer {
            Scorer::Bm25 => TermScorer::Bm25 {
                factor: (K1 + 1.0) * (1.0 + (documents - with_term + 0.5) / (with_term + 0.5)).ln(),
                per_length: K1 * B / (statistics.length / documents).max(1.0),
            },
            Scorer::TfIdf => TermScorer::TfIdf {
                rarity: (1.0 + documents / with_term).log2(),
            },
            Scorer::DisMax | Scorer::Document => TermScorer::Frequency,
        }
    }

    /// In both arguments, a word counts with the weight of its field.
    #[inline]
    pub fn score(self, frequency: f64, length: f64) -> f64 {
        let length = length.max(1.0);
        match self {
            TermScorer::Bm25 { factor, per_length } => {
                factor * frequency / (frequency + K1 * (1.0 - B) + per_length * length)
            }
            TermScorer::TfIdf { rarity } => frequency / length * rarity,
            TermScorer::Frequency => frequency,
        }
    }
}
