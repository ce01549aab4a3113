//! `FT.EXPLAIN`: shows the tree of a query in Redis's format, with one node on each line.

use super::parse::charge;
use super::{Query, QueryNode, Term};
use crate::schema::Schema;
use crate::tokenizer::TermPattern;
use std::borrow::Cow;
use std::ops::Bound;
use std::sync::Arc;

pub(crate) fn explain(query: &Query, schema: &Schema) -> String {
    let mut printer = ExplainPrinter {
        query,
        schema,
        text: String::new(),
        depth: 0,
    };
    let Some(nearest) = &query.nearest else {
        printer.node(&query.root);
        return printer.text;
    };
    let probe = printer.probe(nearest.probe, nearest.ef_runtime);
    let search = format!("K={} nearest vectors to {probe}", nearest.count);
    if query.root.is_all() {
        printer.line(&format!("VECTOR {{{search}}}"));
    } else {
        printer.block("VECTOR ", |it| it.node(&query.root));
        printer.attach(&search);
    }
    printer.text
}

struct ExplainPrinter<'a> {
    query: &'a Query,
    schema: &'a Schema,
    text: String,
    depth: usize,
}

fn shown(word: &[u8]) -> Cow<'_, str> {
    match word {
        [] => "\"\"".into(),
        _ => String::from_utf8_lossy(word),
    }
}

fn shown_pattern(pattern: &TermPattern) -> String {
    match pattern {
        TermPattern::Exact(word) => shown(word).into(),
        TermPattern::Prefix(word) => format!("PREFIX{{{}*}}", shown(word)),
        TermPattern::Suffix(word) => format!("SUFFIX{{*{}}}", shown(word)),
        TermPattern::Infix(word) => format!("INFIX{{*{}*}}", shown(word)),
        TermPattern::Glob(word) => format!("WILDCARD{{{}}}", shown(word)),
        TermPattern::Fuzzy(word, _) => format!("FUZZY{{{word}}}"),
    }
}

fn comparison(bound: Bound<f64>, infinity: f64) -> (f64, &'static str) {
    match bound {
        Bound::Included(number) => (number, "<="),
        Bound::Excluded(number) => (number, "<"),
        Bound::Unbounded => (infinity, "<="),
    }
}

impl<'a> ExplainPrinter<'a> {
    fn node(&mut self, node: &QueryNode) {
        let (query, scope) = (self.query, self.scope(node));
        match node {
            QueryNode::And(all) if all.is_empty() => self.line("<WILDCARD>"),
            QueryNode::Or(all) if all.is_empty() => self.line("<empty>"),
            QueryNode::And(all) if all.len() == 1 => self.node(&all[0]),
            QueryNode::And(all) => self.nodes(&format!("{scope}INTERSECT "), all),
            QueryNode::Or(all) => self.nodes(&format!("{scope}UNION "), all),
            QueryNode::Not(child) => self.block("NOT", |it| it.node(child)),
            QueryNode::Optional(child) => self.block("OPTIONAL", |it| it.node(child)),
            QueryNode::Weighted(weight, child) => {
                self.node(child);
                let blank = if self.text.ends_with("}\n") { " " } else { "" };
                self.attach(&format!("{blank}$weight: {weight};{blank}"));
            }
            QueryNode::Term(term) => self.term(&scope, &query.terms[*term]),
            QueryNode::Near {
                children: words,
                slop,
                in_order,
            } => {
                if *slop == 0 && *in_order {
                    return self.nodes(&format!("{scope}EXACT "), words);
                }
                self.nodes(&format!("{scope}INTERSECT "), words);
                self.attach(&match *slop {
                    usize::MAX => format!(" $inorder: {in_order}; "),
                    _ => format!(" $slop: {slop}; $inorder: {in_order}; "),
                });
            }
            QueryNode::Tags {
                field,
                exact,
                patterns,
            } => self.block(&format!("TAG:@{} ", self.name(*field)), |it| {
                exact.iter().for_each(|tag| it.line(&shown(tag)));
                patterns.iter().for_each(|tag| it.line(&shown_pattern(tag)));
            }),
            QueryNode::Range { field, bounds } => {
                let (least, from) = comparison(bounds.0, f64::NEG_INFINITY);
                let ((most, to), name) = (comparison(bounds.1, f64::INFINITY), self.name(*field));
                self.line(&format!(
                    "NUMERIC {{{least:.6} {from} @{name} {to} {most:.6}}}"
                ));
            }
            QueryNode::Circle {
                field,
                centre: [x, y],
                metres,
            } => {
                let name = self.name(*field);
                self.line(&format!("GEO {name}:{{{x:.6},{y:.6} --> {metres:.6} m}}"));
            }
            QueryNode::Missing(field) => self.line(&format!("ISMISSING{{{}}}", self.name(*field))),
            QueryNode::Within { probe, radius } => self.line(&format!(
                "VECTOR {{Vectors that are within {radius} distance radius from {}}}",
                self.probe(*probe, None)
            )),
        }
    }

    fn term(&mut self, scope: &str, term: &Term) {
        let word = shown_pattern(&term.pattern);
        let has_stems = |it: &usize| !self.schema.fields[*it].has("NOSTEM");
        let is_stemmed = term.fields.iter().any(has_stems);
        let Some(stem) = term.stem.as_deref().filter(|_| is_stemmed).map(shown) else {
            return self.line(&format!("{scope}{word}"));
        };
        self.block(&format!("{scope}UNION "), |it| {
            it.line(&format!("{scope}{word}"));
            it.line(&format!("{scope}+{stem}(expanded)"));
            if stem != word {
                it.line(&format!("{scope}{stem}(expanded)"));
            }
        });
    }

    fn probe(&self, number: usize, ef_runtime: Option<usize>) -> String {
        let probe = &self.query.probes[number];
        let (vector, field) = (shown(&probe.parameter), self.name(probe.field));
        let mut text = format!("`{vector}` in vector index associated with field @{field}");
        text.extend(ef_runtime.map(|it| format!(", EF_RUNTIME = {it}")));
        let name = probe.name.as_deref().map(shown);
        text.extend(name.map(|it| format!(", yields distance as `{it}`")));
        text
    }

    /// The `@field:` that applies to all of a node, or an empty string.
    fn scope(&self, node: &QueryNode) -> String {
        let fields = self.fields(node);
        match fields.filter(|it| !Arc::ptr_eq(it, &self.query.fields)) {
            None => String::new(),
            Some(fields) if fields.is_empty() => "@NULL:".into(),
            Some(fields) => {
                let names = Vec::from_iter(fields.iter().map(|it| self.name(*it)));
                format!("@{}:", names.join("|"))
            }
        }
    }

    /// The fields of a node whose first and last terms stand behind the same `@field:`.
    fn fields(&self, node: &QueryNode) -> Option<&'a Arc<[usize]>> {
        let query = self.query;
        let of = |term: &usize| &query.terms[*term].fields;
        let (first, last) = match node {
            QueryNode::Term(term) => return Some(of(term)),
            QueryNode::Not(it) | QueryNode::Optional(it) | QueryNode::Weighted(_, it) => {
                return self.fields(it);
            }
            QueryNode::And(all) | QueryNode::Or(all) | QueryNode::Near { children: all, .. } => {
                match &all[..] {
                    [first, .., last] => (self.fields(first)?, self.fields(last)?),
                    _ => return self.fields(all.first()?),
                }
            }
            _ => return None,
        };
        Arc::ptr_eq(first, last).then_some(first)
    }

    fn name(&self, field: usize) -> Cow<'a, str> {
        shown(&self.schema.fields[field].name)
    }

    fn nodes(&mut self, title: &str, nodes: &[QueryNode]) {
        self.block(title, |it| nodes.iter().for_each(|node| it.node(node)));
    }

    fn block(&mut self, title: &str, inside: impl FnOnce(&mut Self)) {
        self.line(&format!("{title}{{"));
        self.depth += 1;
        inside(self);
        self.depth -= 1;
        self.line("}");
    }

    fn line(&mut self, line: &str) {
        charge(2 * self.depth + line.len());
        self.text
            .extend(std::iter::repeat_n("  ", self.depth).chain([line, "\n"]));
    }

    /// Adds attributes to the last line.
    fn attach(&mut self, attributes: &str) {
        self.text.pop();
        self.text.extend([" => {", attributes, "}\n"]);
    }
}
