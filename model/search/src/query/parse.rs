//! Reads the text of a query.
//!
//! ```text
//! query        = union [ => [KNN …] [ => {attributes} ] ]
//! union        = intersection { | intersection }
//! intersection = unary { unary }
//! unary        = - unary | ~ unary | primary [ => {attributes} ]
//! primary      = ( union ) | * | @field : ( {tags} | [range] | unary ) | @field < number | ismissing(@field)
//!              | word | word* | *word | %word% | w'pattern' | "phrase" | $parameter
//! ```
//!
//! Other punctuation separates words. In dialect 1, a field or a minus reaches over all plain words behind it.

use super::{Node, Options, Query, Term};
use crate::args::{number, quoted, unsupported, Result};
use crate::schema::{FieldKind, Schema};
use crate::text::{self, lower, unescape, word_bytes, Pattern};
use bytes::Bytes;
use std::cell::Cell;
use std::sync::Arc;

const DEPTH_MAX: usize = 150;
const BYTES_MAX: usize = 4 << 20;
/// The values of parameters, each as often as it is used.
const PARAMETER_BYTES_MAX: usize = 16 << 20;
const FUZZY_BYTES_MAX: usize = 100;

/// `None` = only stop words.
type Parsed = Result<Option<Node>>;

pub(super) struct Parser<'a> {
    pub schema: &'a Schema,
    pub options: &'a Options<'a>,
    pub query: Query,
    whole: &'a [u8],
    pub rest: &'a [u8],
    /// The text fields that words are looked for in.
    fields: Arc<[usize]>,
    depth: usize,
    parameter_bytes: Cell<usize>,
}

pub(crate) fn parse(text: &[u8], schema: &Schema, options: &Options<'_>) -> Result<Query> {
    let is_searched = |number: &usize| {
        let field = &schema.fields[*number];
        matches!(field.kind, FieldKind::Text { .. })
            && !field.has("NOINDEX")
            && (options.fields.is_empty() || options.fields.contains(&field.name))
    };
    let query = Query {
        root: Node::NOTHING,
        terms: Vec::new(),
        probes: Vec::new(),
        nearest: None,
        size: 1,
    };
    let mut parser = Parser {
        schema,
        options,
        query,
        whole: text,
        rest: text,
        fields: (0..schema.fields.len()).filter(is_searched).collect(),
        depth: 0,
        parameter_bytes: Cell::new(0),
    };
    if text.len() > BYTES_MAX {
        return Err(parser.error("a query has at most 4 MiB"));
    }
    if parser.peek().is_some() {
        let root = parser.union()?;
        // Stop words alone find nothing, and filter no neighbours.
        let root = root.unwrap_or(if parser.peek() == Some(b'=') {
            Node::ALL
        } else {
            Node::NOTHING
        });
        parser.query.root = near(root, options.slop, options.in_order);
    }
    if parser.take("=>") {
        parser.nearest()?;
    }
    match parser.peek() {
        None => Ok(parser.query),
        Some(_) => Err(parser.error("the query should end here")),
    }
}

/// Makes the words of an intersection stand near each other.
fn near(node: Node, slop: Option<usize>, in_order: bool) -> Node {
    match node {
        Node::And(children) if slop.is_some() || in_order => {
            let (mut terms, mut others) = (Vec::new(), Vec::new());
            for child in children {
                match child {
                    Node::Term(term) => terms.push(term),
                    other => others.push(near(other, slop, in_order)),
                }
            }
            others.extend((!terms.is_empty()).then(|| Node::Near {
                terms,
                slop: slop.unwrap_or(usize::MAX),
                in_order,
            }));
            Node::And(others)
        }
        Node::Or(children) => Node::Or(
            children
                .into_iter()
                .map(|child| near(child, slop, in_order))
                .collect(),
        ),
        other => other,
    }
}

fn join(mut children: Vec<Node>, many: fn(Vec<Node>) -> Node) -> Option<Node> {
    if children.len() > 1 {
        Some(many(children))
    } else {
        children.pop()
    }
}

impl<'a> Parser<'a> {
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
        loop {
            match self.rest {
                [b'=', b'>', ..] => return Some(b'='),
                [b'$', name @ ..] if word_bytes(name) > 0 => return Some(b'$'),
                [b'\'', rest @ ..] if self.may_quote() && rest.contains(&b'\'') => {
                    return Some(b'\'')
                }
                [byte, ..] if word_bytes(self.rest) > 0 || b"()[]{}|@*%\"~-:".contains(byte) => {
                    return Some(*byte)
                }
                [_, rest @ ..] => self.rest = rest,
                [] => return None,
            }
        }
    }

    /// Whether an apostrophe here may begin a phrase. Otherwise it is punctuation, as in `what's`.
    fn may_quote(&self) -> bool {
        let before = self.whole[..self.whole.len() - self.rest.len()].last();
        self.options.dialect > 1 && !before.is_some_and(|byte| text::is_in_word(*byte))
    }

    /// Takes `token` if it comes next, behind blanks.
    pub fn take(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.take_adjacent(token)
    }

    pub fn take_adjacent(&mut self, token: &str) -> bool {
        self.rest
            .strip_prefix(token.as_bytes())
            .map(|rest| self.rest = rest)
            .is_some()
    }

    pub fn expect(&mut self, token: &str) -> Result<()> {
        if self.take(token) {
            Ok(())
        } else {
            Err(self.error(&format!("{token} is missing")))
        }
    }

    /// The next word, without its backslashes.
    pub fn word(&mut self) -> Result<Vec<u8>> {
        match word_bytes(self.rest) {
            0 => Err(self.error("a word is missing")),
            bytes => Ok(unescape(
                self.rest.split_off(..bytes).expect("it was just measured"),
            )),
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
        let pair = self
            .options
            .parameters
            .chunks_exact(2)
            .find(|pair| pair[0] == name);
        let value = &pair.ok_or_else(|| format!("No such parameter {}", quoted(name)))?[1];
        self.parameter_bytes
            .set(self.parameter_bytes.get() + value.len());
        if self.parameter_bytes.get() > PARAMETER_BYTES_MAX {
            return Err(self.error("all uses of parameters have at most 16 MiB"));
        }
        Ok(value)
    }

    fn union(&mut self) -> Parsed {
        let mut children = Vec::from_iter(self.intersection()?);
        while self.take("|") {
            children.extend(self.intersection()?);
        }
        Ok(join(children, Node::Or))
    }

    fn intersection(&mut self) -> Parsed {
        let mut children = Vec::from_iter(self.unary()?);
        while self.peek().is_some_and(|byte| !b")|=".contains(&byte)) {
            children.extend(self.unary()?);
        }
        Ok(join(children, Node::And))
    }

    fn unary(&mut self) -> Parsed {
        (self.depth, self.query.size) = (self.depth + 1, self.query.size + 1);
        if self.depth > DEPTH_MAX {
            return Err(self.error("it is nested too deeply"));
        }
        self.peek();
        let mut node = if self.take("-") {
            self.operand(false)?.map(|it| Node::Not(it.into()))
        } else if self.take("~") {
            self.unary()?.map(|it| Node::Optional(it.into()))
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

    /// What a field or a minus applies to.
    fn operand(&mut self, takes_unions: bool) -> Parsed {
        let is_word = |parser: &mut Self| {
            parser.options.dialect == 1 && parser.peek().is_some() && word_bytes(parser.rest) > 0
        };
        if !is_word(self) {
            return self.unary();
        }
        let (mut words, mut unions) = (Vec::from_iter(self.unary()?), Vec::new());
        loop {
            let before = self.rest;
            let is_union = takes_unions && self.take("|");
            if !is_word(self) {
                self.rest = before;
                break;
            }
            if is_union {
                unions.extend(join(std::mem::take(&mut words), Node::And));
            }
            words.extend(self.unary()?);
        }
        unions.extend(join(words, Node::And));
        Ok(join(unions, Node::Or))
    }

    fn with_attributes(&mut self, node: Node, attributes: &[(String, Bytes)]) -> Result<Node> {
        let (mut weight, mut slop, mut in_order) = (None, None, false);
        for (name, value) in attributes {
            match (&name[..], &node) {
                ("WEIGHT", _) => weight = Some(crate::args::weight(value, "$weight")?),
                ("SLOP", _) => slop = usize::try_from(number::<i64>(value, "$slop")?).ok(),
                ("INORDER", _) if value.eq_ignore_ascii_case(b"true") => in_order = true,
                ("INORDER" | "PHONETIC", _) if value.eq_ignore_ascii_case(b"false") => {}
                ("PHONETIC", _) => return Err(unsupported("$phonetic")),
                ("YIELD_DISTANCE_AS", Node::Within { probe, .. }) => {
                    self.query.probes[*probe].name = Some(value.clone())
                }
                // A range is exact.
                ("EPSILON", Node::Within { .. }) => _ = number::<f64>(value, "$epsilon")?,
                _ => {
                    return Err(self.error(&format!(
                        "Invalid attribute {} with the value {}",
                        quoted(name),
                        quoted(value)
                    )))
                }
            }
        }
        let node = near(node, slop, in_order);
        Ok(match weight {
            Some(weight) => Node::Weighted(weight, node.into()),
            None => node,
        })
    }

    fn primary(&mut self) -> Parsed {
        if self.take("(") {
            let node = self.union()?;
            return self.expect(")").map(|()| node);
        }
        if self.take("@") {
            return self.in_fields();
        }
        if self.take("ismissing(") {
            self.expect("@")?;
            let name = self.word()?;
            let field = self
                .field(&name, &[])?
                .filter(|it| self.schema.fields[*it].has("INDEXMISSING"));
            let field = field.ok_or_else(|| {
                format!(
                    "ERR 'ismissing' requires field {} to be defined with 'INDEXMISSING'",
                    quoted(&name)
                )
            })?;
            return self.expect(")").map(|()| Some(Node::Missing(field)));
        }
        if let Some(pattern) = self.wildcard()? {
            return Ok(Some(Node::Term(
                self.term(Pattern::wildcard(&lower(pattern)), false),
            )));
        }
        if let Some(phrase) = self.in_quotes()? {
            return self.phrase(phrase);
        }
        let distance = (0..3).take_while(|_| self.take_adjacent("%")).count();
        let has_star_before = self.take_adjacent("*");
        if has_star_before
            && distance == 0
            && word_bytes(self.rest) == 0
            && !self.rest.starts_with(b"$")
        {
            return Ok(Some(Node::ALL));
        }
        let word = if self.take_adjacent("$") {
            self.word()
                .and_then(|name| Ok(lower(self.parameter(&name)?)))?
        } else {
            lower(&self.word()?)
        };
        if distance > 0 {
            if has_star_before
                || word.len() > FUZZY_BYTES_MAX
                || !self.take_adjacent(&"%".repeat(distance))
            {
                return Err(self.error("% encloses one short word"));
            }
            return Ok(Some(Node::Term(self.term(
                Pattern::Fuzzy(String::from_utf8_lossy(&word).into(), distance),
                false,
            ))));
        }
        Ok(
            match Pattern::with_stars(word, (has_star_before, self.take_adjacent("*"))) {
                Pattern::Exact(word) if self.is_stop_word(&word) => None,
                pattern => Some(Node::Term(self.term(pattern, !self.options.is_verbatim))),
            },
        )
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

    fn phrase(&mut self, phrase: &[u8]) -> Parsed {
        if phrase.is_empty() {
            if !self
                .fields
                .iter()
                .any(|it| self.schema.fields[*it].has("INDEXEMPTY"))
            {
                return Err(self.error("Use `INDEXEMPTY` in field creation in order to index and query for empty strings"));
            }
            return Ok(Some(Node::Term(
                self.term(Pattern::Exact(Vec::new()), false),
            )));
        }
        let words = Vec::from_iter(
            text::words(phrase).filter(|word| !self.schema.stop_words.contains(word)),
        );
        let terms = Vec::from_iter(
            words
                .into_iter()
                .map(|word| self.term(Pattern::Exact(word), false)),
        );
        Ok((!terms.is_empty()).then_some(Node::Near {
            terms,
            slop: 0,
            in_order: true,
        }))
    }

    fn term(&mut self, pattern: Pattern, is_stemmed: bool) -> usize {
        let stem = match &pattern {
            Pattern::Exact(word) if is_stemmed => Some(
                self.options
                    .language
                    .unwrap_or(self.schema.language)
                    .stem(word)
                    .into_owned(),
            ),
            _ => None,
        };
        self.query.size += self.fields.len() as u64;
        self.query.terms.push(Term {
            fields: self.fields.clone(),
            pattern,
            stem,
        });
        self.query.terms.len() - 1
    }

    /// The number of a field that must have one of the `kinds`, if any are given. `None` if it matches nothing.
    pub fn field(&self, name: &[u8], kinds: &[&str]) -> Result<Option<usize>> {
        let Some(number) = self.schema.find(name) else {
            let error = || {
                format!(
                    "Unknown field {} in the query {}",
                    quoted(name),
                    quoted(self.whole)
                )
            };
            return if self.options.dialect == 1 {
                Ok(None)
            } else {
                Err(error())
            };
        };
        let field = &self.schema.fields[number];
        if !kinds.is_empty() && !kinds.contains(&field.kind.name()) {
            return Err(self.error(&format!(
                "Expected a {} field, and {} is a {} field",
                kinds.join(" or "),
                quoted(name),
                field.kind.name()
            )));
        }
        Ok(Some(number).filter(|_| !field.has("NOINDEX")))
    }

    /// What follows an `@`.
    fn in_fields(&mut self) -> Parsed {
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
        let named = names
            .iter()
            .map(|name| self.field(name, &["TEXT"]))
            .collect::<Result<Vec<_>>>()?;
        let fields = self
            .fields
            .iter()
            .copied()
            .filter(|it| named.contains(&Some(*it)))
            .collect();
        let outer = std::mem::replace(&mut self.fields, fields);
        let node = self.operand(true);
        self.fields = outer;
        node
    }
}
