//! Reads the text of a query.
//!
//! ```text
//! query      = expression [ => [KNN …] [ => {attributes} ] ]
//! expression = unary { [ "|" ] unary }
//! unary      = - unary | ~ unary | primary [ => {attributes} ]
//! primary    = ( expression ) | * | @field : ( {tags} | [range] | unary ) | @field < number | ismissing(@field)
//!            | word | word* | *word | %word% | w'pattern' | "phrase" | $parameter
//! ```
//!
//! Other punctuation separates words. From dialect 2 on, a blank binds more tightly than `|`.
//!
//! Dialect 1 has the precedences of Redis's first grammar. From the tightest to the loosest:
//!
//! 1. Plain words in a row are one primary.
//! 2. `|`.
//! 3. `@field:`, which therefore reaches over a union.
//! 4. A blank.
//! 5. `-`, which reaches up to the next `-`, `~` or phrase behind a blank.
//! 6. `~`, which reaches up to the next `~` behind a blank.

use super::{Query, QueryNode, QueryParseOptions, Term};
use crate::args::{Result, number, quoted, unsupported};
use crate::guard::{self, look_up, spend};
use crate::schema::{FieldKind, Schema};
use crate::tokenizer::{self, TermPattern, lower, unescape, word_bytes};
use bytes::Bytes;
use rangekv_model::memory::make;
use std::sync::Arc;

/// Bounds the stack, which no budget counts.
const DEPTH_MAX: usize = 150;

/// `None` = only stop words.
type QueryParseResult = Result<Option<QueryNode>>;

pub(super) struct QueryParser<'a> {
    pub schema: &'a Schema,
    pub options: &'a QueryParseOptions<'a>,
    pub query: Query,
    whole: &'a [u8],
    pub rest: &'a [u8],
    /// The text fields that words are looked for in.
    fields: Arc<[usize]>,
    depth: usize,
}

pub(crate) fn parse(
    text: &[u8],
    schema: &Schema,
    options: &QueryParseOptions<'_>,
) -> Result<Query> {
    charge(text.len());
    let is_searched = |number: &usize| {
        let field = &schema.fields[*number];
        look_up(&field.name, options.fields.len());
        matches!(field.kind, FieldKind::Text { .. })
            && !field.has("NOINDEX")
            && (options.fields.is_empty() || options.fields.contains(&field.name))
    };
    let query = Query {
        root: QueryNode::NOTHING,
        fields: (0..schema.fields.len()).filter(is_searched).collect(),
        terms: Vec::new(),
        probes: Vec::new(),
        nearest: None,
    };
    let mut parser = QueryParser {
        schema,
        options,
        fields: query.fields.clone(),
        query,
        whole: text,
        rest: text,
        depth: 0,
    };
    if parser.peek().is_some() {
        let root = parser.expression()?;
        // Stop words alone find nothing, and filter no neighbours.
        let root = root.unwrap_or(if parser.peek() == Some(b'=') {
            QueryNode::ALL
        } else {
            QueryNode::NOTHING
        });
        parser.query.root = near(root, options.slop, options.in_order, true);
    }
    if parser.take("=>") {
        parser.nearest()?;
    }
    match parser.peek() {
        None => Ok(parser.query),
        Some(_) => Err(parser.error("the query should end here")),
    }
}

/// Counts the steps and the memory of one part of a query that has so many bytes of text.
pub(super) fn charge(text_bytes: usize) {
    guard::read(text_bytes);
    // Vectors grow by doubling. A text is copied to unescape, fold and stem it.
    make(2 * size_of::<QueryNode>() + 4 * text_bytes);
}

/// Whether a `$slop` or `$inorder` has made it more than a phrase.
fn has_distance(node: &QueryNode) -> bool {
    spend(1);
    match node {
        QueryNode::Near { slop, in_order, .. } => (*slop, *in_order) != (0, true),
        QueryNode::And(children) | QueryNode::Or(children) => children.iter().any(has_distance),
        QueryNode::Weighted(_, child) => has_distance(child),
        _ => false,
    }
}

/// Makes the words of an intersection stand near each other. A command's option `is_global`, and an attribute is not.
fn near(node: QueryNode, slop: Option<usize>, in_order: bool, is_global: bool) -> QueryNode {
    if slop.is_none() && !in_order {
        return node;
    }
    spend(1);
    let inner = |child| near(child, slop, in_order, is_global);
    match node {
        QueryNode::And(children) => {
            // A nested intersection has its own words, and an attribute's distance counts for more than the query's.
            let is_word = |it: &QueryNode| {
                !matches!(it, QueryNode::And(_)) && !has_distance(it) && it.words().is_some()
            };
            let (words, others): (Vec<_>, Vec<_>) = children.into_iter().partition(is_word);
            let mut others = Vec::from_iter(others.into_iter().map(inner));
            others.extend((!words.is_empty()).then(|| QueryNode::Near {
                children: words.into_iter().map(inner).collect(),
                slop: slop.unwrap_or(usize::MAX),
                in_order,
            }));
            QueryNode::And(others)
        }
        QueryNode::Or(children) => QueryNode::Or(children.into_iter().map(inner).collect()),
        QueryNode::Weighted(weight, child) => QueryNode::Weighted(weight, inner(*child).into()),
        QueryNode::Not(child) if is_global => QueryNode::Not(inner(*child).into()),
        QueryNode::Optional(child) if is_global => QueryNode::Optional(inner(*child).into()),
        other => other,
    }
}

fn join(mut children: Vec<QueryNode>, many: fn(Vec<QueryNode>) -> QueryNode) -> Option<QueryNode> {
    if children.len() > 1 {
        Some(many(children))
    } else {
        children.pop()
    }
}

impl<'a> QueryParser<'a> {
    pub fn error(&self, why: &str) -> String {
        let offset = self.whole.len() - self.rest.len();
        format!(
            "Syntax error at offset {offset} near {}: {why}, in the query {}",
            quoted(&self.rest[..self.rest.len().min(20)]),
            quoted(self.whole)
        )
    }

    /// The next byte that means something.
    pub fn peek(&mut self) -> Option<u8> {
        // Each level of nesting looks at the same word, which may be long.
        let is_word = |text: &[u8]| word_bytes(&text[..text.len().min(2)]) > 0;
        loop {
            match self.rest {
                [b'=', b'>', ..] => return Some(b'='),
                [b'$', name @ ..] if is_word(name) => return Some(b'$'),
                [b'\'', rest @ ..] if self.may_quote() && rest.contains(&b'\'') => {
                    return Some(b'\'');
                }
                [byte, ..] if is_word(self.rest) || b"()[]{}|@*%\"~-:".contains(byte) => {
                    return Some(*byte);
                }
                [_, rest @ ..] => self.rest = rest,
                [] => return None,
            }
        }
    }

    /// Whether an apostrophe here may begin a phrase. Otherwise it is punctuation, as in `what's`.
    fn may_quote(&self) -> bool {
        let before = self.whole[..self.whole.len() - self.rest.len()].last();
        self.options.dialect > 1 && !before.is_some_and(|byte| tokenizer::is_in_word(*byte))
    }

    /// Takes `token` if it comes next, behind blanks.
    pub fn take(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.take_adjacent(token)
    }

    pub fn take_adjacent(&mut self, token: &str) -> bool {
        let rest = self.rest.strip_prefix(token.as_bytes());
        rest.map(|rest| self.rest = rest).is_some()
    }

    pub fn expect(&mut self, token: &str) -> Result<()> {
        let found = self.take(token).then_some(());
        found.ok_or_else(|| self.error(&format!("{token} is missing")))
    }

    /// The next word, without its backslashes.
    pub fn word(&mut self) -> Result<Vec<u8>> {
        charge(0);
        let bytes = word_bytes(self.rest);
        match self.rest.split_off(..bytes) {
            None | Some([]) => Err(self.error("a word is missing")),
            Some(word) => Ok(unescape(word)),
        }
    }

    /// What stands before the first of `ends` without a backslash.
    pub fn until(&mut self, ends: &[u8]) -> Result<&'a [u8]> {
        let mut at = 0;
        while let Some(byte) = self.rest.get(at) {
            if ends.contains(byte) {
                return Ok(self.rest.split_off(..at).expect("it was just seen"));
            }
            at += 1 + usize::from(*byte == b'\\');
        }
        Err(self.error(&format!("{} is missing", char::from(ends[0]))))
    }

    /// A text in quotes, if one comes next.
    pub fn in_quotes(&mut self) -> Result<Option<&'a [u8]>> {
        let [quote @ (b'"' | b'\''), rest @ ..] = self.rest else {
            return Ok(None);
        };
        self.rest = rest;
        let text = self.until(&[*quote])?;
        self.rest = &self.rest[1..];
        Ok(Some(text))
    }

    pub fn parameter(&self, name: &[u8]) -> Result<&'a Bytes> {
        look_up(name, self.options.parameters.len() / 2);
        let mut pairs = self.options.parameters.as_chunks::<2>().0.iter();
        let pair = pairs.find(|pair| pair[0] == name);
        let value = &pair.ok_or_else(|| format!("No such parameter {}", quoted(name)))?[1];
        charge(value.len());
        Ok(value)
    }

    fn expression(&mut self) -> QueryParseResult {
        match self.options.dialect {
            1 => self.operand(b""),
            _ => self.union(|it| it.intersection(b"", Self::unary)),
        }
    }

    fn union(&mut self, part: fn(&mut Self) -> QueryParseResult) -> QueryParseResult {
        let mut children = Vec::from_iter(part(self)?);
        while self.peek().is_some() && self.take("|") {
            children.extend(part(self)?);
        }
        Ok(join(children, QueryNode::Or))
    }

    /// It ends before a further part that begins with one of `ends`.
    fn intersection(
        &mut self,
        ends: &[u8],
        part: fn(&mut Self) -> QueryParseResult,
    ) -> QueryParseResult {
        let mut children = Vec::new();
        loop {
            match part(self)? {
                // `SLOP` applies to the words of one intersection.
                Some(QueryNode::And(words)) if self.are_words(&words) => children.extend(words),
                child => children.extend(child),
            }
            let is_end = |byte: u8| b")|=".contains(&byte) || ends.contains(&byte);
            if self.peek().is_none_or(is_end) {
                return Ok(join(children, QueryNode::And));
            }
        }
    }

    /// Whether the nodes are one or more terms without fields of their own.
    fn are_words(&self, nodes: &[QueryNode]) -> bool {
        spend(nodes.len() as u64 / 16);
        let is_word = |node: &QueryNode| match node {
            QueryNode::Term(term) => Arc::ptr_eq(&self.query.terms[*term].fields, &self.fields),
            _ => false,
        };
        !nodes.is_empty() && nodes.iter().all(is_word)
    }

    fn unary(&mut self) -> QueryParseResult {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(self.error("it is nested too deeply"));
        }
        charge(0);
        self.peek();
        let mut node = if self.take("-") {
            self.operand(b"-~\"")?.map(|it| QueryNode::Not(it.into()))
        } else if self.take("~") {
            self.operand(b"~")?.map(|it| QueryNode::Optional(it.into()))
        } else if self.options.dialect == 1 && self.is_at_plain_word(true) {
            self.plain_words()?
        } else {
            self.primary()?
        };
        if let Some(attributes) = self.attributes()? {
            node = node
                .map(|node| self.with_attributes(node, &attributes))
                .transpose()?;
        }
        self.depth -= 1;
        Ok(node)
    }

    /// What `-` or `~` applies to. In dialect 1 it reaches up to one of `ends`.
    fn operand(&mut self, ends: &[u8]) -> QueryParseResult {
        match self.options.dialect {
            1 => self.intersection(ends, |it| it.union(Self::unary)),
            _ => self.unary(),
        }
    }

    /// A row of words in dialect 1. As in Redis, it ends at a stop word, and at a number behind its second word.
    fn plain_words(&mut self) -> QueryParseResult {
        let mut words = Vec::from_iter(self.primary()?);
        while self.is_at_plain_word(words.len() < 2) {
            words.extend(self.primary()?);
        }
        Ok(join(words, QueryNode::And))
    }

    fn is_at_plain_word(&mut self, may_be_number: bool) -> bool {
        self.peek();
        match self.rest.split_at(word_bytes(self.rest)) {
            ([], _) | (_, [b'*', ..]) | (b"w", [b'\'', ..]) | (b"ismissing", [b'(', ..]) => false,
            (word, _) if word.iter().all(u8::is_ascii_digit) => may_be_number,
            (word, _) => !self.is_stop_word(&lower(word)),
        }
    }

    fn with_attributes(
        &mut self,
        node: QueryNode,
        attributes: &[(String, Bytes)],
    ) -> Result<QueryNode> {
        let (mut weight, mut slop, mut in_order) = (None, None, false);
        for (name, value) in attributes {
            match (&name[..], &node) {
                ("WEIGHT", _) => weight = Some(crate::args::weight(value, "$weight")?),
                ("SLOP", _) => slop = usize::try_from(number::<i64>(value, "$slop")?).ok(),
                ("INORDER", _) if value.eq_ignore_ascii_case(b"true") => in_order = true,
                ("INORDER" | "PHONETIC", _) if value.eq_ignore_ascii_case(b"false") => {}
                ("PHONETIC", _) => return Err(unsupported("$phonetic")),
                ("YIELD_DISTANCE_AS", QueryNode::Within { probe, .. }) => {
                    self.query.probes[*probe].name = Some(value.clone())
                }
                // A range is exact.
                ("EPSILON", QueryNode::Within { .. }) => _ = number::<f64>(value, "$epsilon")?,
                _ => {
                    let (name, value) = (quoted(name), quoted(value));
                    let why = format!("Invalid attribute {name} with the value {value}");
                    return Err(self.error(&why));
                }
            }
        }
        let node = near(node, slop, in_order, false);
        Ok(match weight {
            Some(weight) => QueryNode::Weighted(weight, node.into()),
            None => node,
        })
    }

    fn primary(&mut self) -> QueryParseResult {
        if self.take("(") {
            let node = self.expression()?;
            return self.expect(")").map(|()| node);
        }
        if self.take("@") {
            return self.in_fields();
        }
        if self.take("ismissing(") {
            self.expect("@")?;
            let name = self.word()?;
            let field = self
                .field(&name, None)?
                .filter(|it| self.schema.fields[*it].has("INDEXMISSING"));
            let field = field.ok_or_else(|| {
                format!(
                    "ERR 'ismissing' requires field {} to be defined with 'INDEXMISSING'",
                    quoted(&name)
                )
            })?;
            return self.expect(")").map(|()| Some(QueryNode::Missing(field)));
        }
        if let Some(pattern) = self.wildcard()? {
            return Ok(self.term_node(TermPattern::Glob(lower(pattern)), false));
        }
        if let Some(phrase) = self.in_quotes()? {
            return self.phrase(phrase);
        }
        let distance = (0..3).take_while(|_| self.take_adjacent("%")).count();
        let has_star_before = self.take_adjacent("*");
        let is_at_word = || word_bytes(self.rest) > 0 || self.rest.starts_with(b"$");
        if has_star_before && distance == 0 && !is_at_word() {
            return Ok(Some(QueryNode::ALL));
        }
        let is_parameter = self.take_adjacent("$");
        let word = lower(&match self.word()? {
            name if is_parameter => unescape(self.parameter(&name)?),
            word => word,
        });
        if distance > 0 {
            if has_star_before || !self.take_adjacent(&"%".repeat(distance)) {
                return Err(self.error("% encloses one word"));
            }
            let pattern = TermPattern::Fuzzy(String::from_utf8_lossy(&word).into(), distance);
            return Ok(self.term_node(pattern, false));
        }
        let stars = (has_star_before, self.take_adjacent("*"));
        Ok(match TermPattern::with_stars(word, stars) {
            // As in Redis, no value of a parameter removes its condition from the query.
            TermPattern::Exact(word) if !is_parameter && self.is_stop_word(&word) => None,
            pattern => self.term_node(pattern, !self.options.is_verbatim),
        })
    }

    /// The pattern of a `w'…'`, if one comes next.
    pub fn wildcard(&mut self) -> Result<Option<&'a [u8]>> {
        if !self.rest.starts_with(b"w'") {
            return Ok(None);
        }
        self.rest = &self.rest[1..];
        match self.in_quotes()? {
            Some([b'$', name @ ..]) => Ok(Some(self.parameter(name)?)),
            pattern => Ok(pattern),
        }
    }

    fn is_stop_word(&self, word: &[u8]) -> bool {
        !self.options.keeps_stop_words && self.schema.stop_words.contains(word)
    }

    fn phrase(&mut self, phrase: &[u8]) -> QueryParseResult {
        if phrase.is_empty() {
            let takes_empty = |it: &usize| self.schema.fields[*it].has("INDEXEMPTY");
            if !self.fields.iter().any(takes_empty) {
                return Err(self.error("Use `INDEXEMPTY` in field creation in order to index and query for empty strings"));
            }
            return Ok(self.term_node(TermPattern::Exact(Vec::new()), false));
        }
        let schema = self.schema;
        let terms = Vec::from_iter(
            tokenizer::words(phrase)
                .inspect(|_| spend(1))
                .filter(|word| !schema.stop_words.contains(&word[..]))
                .filter_map(|word| self.term_node(TermPattern::Exact(word.into_owned()), false)),
        );
        Ok((!terms.is_empty()).then_some(QueryNode::Near {
            children: terms,
            slop: 0,
            in_order: true,
        }))
    }

    /// A term as a node of its own.
    fn term_node(&mut self, pattern: TermPattern, is_stemmed: bool) -> Option<QueryNode> {
        Some(QueryNode::Term(self.term(pattern, is_stemmed)))
    }

    fn term(&mut self, pattern: TermPattern, is_stemmed: bool) -> usize {
        make(2 * size_of::<Term>());
        let language = self.options.language.unwrap_or(self.schema.language);
        let stem = match &pattern {
            TermPattern::Exact(word) if is_stemmed => Some(language.stem(word).into_owned()),
            _ => None,
        };
        self.query.terms.push(Term {
            fields: self.fields.clone(),
            pattern,
            stem,
        });
        self.query.terms.len() - 1
    }

    /// The number of a field that must be of this `kind`, if one is given. `None` if it matches nothing.
    pub fn field(&self, name: &[u8], kind: Option<&str>) -> Result<Option<usize>> {
        let Some(number) = self.schema.find(name) else {
            if self.options.dialect == 1 {
                return Ok(None);
            }
            let (name, query) = (quoted(name), quoted(self.whole));
            return Err(format!("Unknown field {name} in the query {query}"));
        };
        let field = &self.schema.fields[number];
        if let Some(kind) = kind.filter(|it| *it != field.kind.name()) {
            let (name, actual) = (quoted(name), field.kind.name());
            let why = format!("Expected a {kind} field, and {name} is a {actual} field");
            return Err(self.error(&why));
        }
        Ok((!field.has("NOINDEX")).then_some(number))
    }

    /// What follows an `@`.
    fn in_fields(&mut self) -> QueryParseResult {
        let mut names = vec![self.word()?];
        while self.take_adjacent("|") {
            self.take_adjacent("@");
            names.push(self.word()?);
        }
        if let [name] = &names[..] {
            if let Some(node) = self.condition(name)? {
                return Ok(Some(node));
            }
        } else {
            self.expect(":")?;
        }
        let named = names.iter().map(|name| self.field(name, Some("TEXT")));
        let named = named.collect::<Result<Vec<_>>>()?;
        make(size_of_val(&*self.fields));
        let is_named = |it: &usize| {
            spend(named.len() as u64 / 256);
            named.contains(&Some(*it))
        };
        let fields = self.fields.iter().copied().filter(is_named).collect();
        let outer = std::mem::replace(&mut self.fields, fields);
        let node = match self.options.dialect {
            1 => self.union(Self::unary),
            _ => self.unary(),
        };
        self.fields = outer;
        node
    }
}
