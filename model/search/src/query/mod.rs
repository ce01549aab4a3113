//! Queries: their tree, which `parse.rs` makes, `evaluate.rs` runs over a segment, and `score.rs` weighs.

mod brackets;
pub(crate) mod evaluate;
mod explain;
mod parse;
pub(crate) mod score;

use crate::tokenizer::{Language, TermPattern};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

pub(crate) use brackets::{circle, range};
pub(crate) use explain::explain;
pub(crate) use parse::parse;

/// The options of a command that change how its query is read.
#[derive(Default)]
pub(crate) struct QueryParseOptions<'a> {
    /// Names, each followed by its value.
    pub parameters: &'a [Bytes],
    /// 1 to 4.
    pub dialect: u8,
    /// Words are not stemmed.
    pub is_verbatim: bool,
    pub keeps_stop_words: bool,
    pub language: Option<Language>,
    /// `INFIELDS`: the fields of words without a field of their own; empty = all.
    pub fields: &'a [Bytes],
    pub slop: Option<usize>,
    pub in_order: bool,
}

#[derive(Debug)]
pub(crate) struct Query {
    pub root: QueryNode,
    /// The text fields that are searched. Terms without an `@field:` share this allocation.
    pub fields: Arc<[usize]>,
    pub terms: Vec<Term>,
    /// The vectors that documents are compared with.
    pub probes: Vec<QueryVector>,
    pub nearest: Option<KnnClause>,
}

/// Fields are named by their numbers in the schema, terms and probes by theirs in the [`Query`].
#[derive(Debug)]
pub(crate) enum QueryNode {
    /// Without children it matches everything.
    And(Vec<QueryNode>),
    /// Without children it matches nothing.
    Or(Vec<QueryNode>),
    Not(Box<QueryNode>),
    /// It matches everything, and adds to the score.
    Optional(Box<QueryNode>),
    Weighted(f64, Box<QueryNode>),
    Term(usize),
    /// All children match, and their [words](Self::words) are in one field, with at most `slop` other words between them.
    Near {
        children: Vec<QueryNode>,
        slop: usize,
        in_order: bool,
    },
    Tags {
        field: usize,
        exact: BTreeSet<Vec<u8>>,
        patterns: Vec<TermPattern>,
    },
    Range {
        field: usize,
        bounds: (Bound<f64>, Bound<f64>),
    },
    Circle {
        field: usize,
        centre: [f64; 2],
        metres: f64,
    },
    Missing(usize),
    Within {
        probe: usize,
        radius: f64,
    },
}

impl QueryNode {
    /// The words that stand for this node in a text, in their order, each as the terms of which one must be there. A union is one word.
    /// `None` if the node is not made of terms alone.
    pub fn words(&self) -> Option<Vec<Vec<usize>>> {
        crate::guard::spend(1);
        let of_all = |children: &[QueryNode]| {
            let each: Option<Vec<_>> = children.iter().map(QueryNode::words).collect();
            Some(each?.concat()).filter(|it| !it.is_empty())
        };
        match self {
            QueryNode::Term(term) => Some(vec![vec![*term]]),
            QueryNode::Weighted(_, child) => child.words(),
            QueryNode::And(children) | QueryNode::Near { children, .. } => of_all(children),
            QueryNode::Or(children) => Some(vec![of_all(children)?.concat()]),
            _ => None,
        }
    }
}

/// A word to look for in texts.
#[derive(Debug, Hash)]
pub(crate) struct Term {
    pub fields: Arc<[usize]>,
    pub pattern: TermPattern,
    /// Words with this stem match, too.
    pub stem: Option<Vec<u8>>,
}

#[derive(Debug)]
pub(crate) struct QueryVector {
    pub field: usize,
    pub vector: Vec<f32>,
    /// The `$name` of the vector.
    pub parameter: Bytes,
    /// Results show their distance under this name.
    pub name: Option<Bytes>,
}

/// `KNN`.
#[derive(Debug)]
pub(crate) struct KnnClause {
    pub probe: usize,
    pub count: usize,
    pub ef_runtime: Option<usize>,
}

impl QueryNode {
    pub const ALL: QueryNode = QueryNode::And(Vec::new());
    pub const NOTHING: QueryNode = QueryNode::Or(Vec::new());

    pub fn is_all(&self) -> bool {
        matches!(self, QueryNode::And(children) if children.is_empty())
    }
}
