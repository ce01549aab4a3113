//! Reads the parts of a query in braces and brackets: tags, ranges, circles, vectors and attributes.

use super::parse::{QueryParser, charge};
use super::{KnnClause, QueryNode, QueryVector};
use crate::args::{Result, float, number, quoted, upper};
use crate::document::is_place;
use crate::schema::FieldKind;
use crate::tokenizer::{TermPattern, lower, unescape, word_bytes};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Bound::{self, Excluded, Included, Unbounded};

const NEAREST_MAX: usize = 1_000_000;

/// A range of numbers. A `(` before a bound excludes it.
pub(crate) fn range(field: usize, [least, most]: [&[u8]; 2]) -> Result<QueryNode> {
    let bound = |text: &[u8]| {
        let bound = match text {
            [b'(', number @ ..] => float(number).map(Excluded),
            number => float(number).map(Included),
        };
        bound.ok_or_else(|| format!("Syntax error: the bound {} is not a number", quoted(text)))
    };
    let bounds = (bound(least)?, bound(most)?);
    Ok(QueryNode::Range { field, bounds })
}

/// `words` are a longitude, a latitude, a radius and its unit.
pub(crate) fn circle(field: usize, words: [&[u8]; 4]) -> Result<QueryNode> {
    let parsed = || {
        let unit = match &upper(words[3])[..] {
            "M" => 1.0,
            "KM" => 1_000.0,
            "MI" => 1_609.34,
            "FT" => 0.3048,
            _ => return None,
        };
        let centre = Some([float(words[0])?, float(words[1])?]).filter(|it| is_place(*it))?;
        Some(QueryNode::Circle {
            field,
            centre,
            metres: float(words[2]).filter(|it| *it > 0.0)? * unit,
        })
    };
    parsed().ok_or_else(|| {
        format!(
            "Syntax error: {} is not a longitude, a latitude, a radius and m, km, mi or ft",
            quoted(words.join(&b' '))
        )
    })
}

impl<'a> QueryParser<'a> {
    /// What follows `@name`, unless that is a text. Then it has taken only the colon.
    pub fn condition(&mut self, name: &[u8]) -> Result<Option<QueryNode>> {
        let mut operators = ["==", "!=", "<=", ">=", "<", ">"].into_iter();
        if let Some(operator) = operators.find(|it| self.take(it)) {
            return self.comparison(name, operator).map(Some);
        }
        self.expect(":")?;
        if self.take("{") {
            return self.tags(name).map(Some);
        }
        if !self.take("[") {
            return Ok(None);
        }
        let words = self.words_in_brackets()?;
        if let [keyword, radius, vector] = words[..]
            && keyword.eq_ignore_ascii_case(b"vector_range")
        {
            let radius = float(&self.resolved(radius)?)
                .filter(|it| *it >= 0.0)
                .ok_or_else(|| self.error("the radius is no number from 0 on"))?;
            let probe = self.probe(name, vector)?;
            return Ok(Some(QueryNode::Within { probe, radius }));
        }
        let bounds = words.chunk_by(|word, _| *word == b"(");
        let values = bounds
            .map(|parts| self.resolved(&parts.concat()))
            .collect::<Result<Vec<_>>>()?;
        let kind = if values.len() == 4 { "GEO" } else { "NUMERIC" };
        let Some(field) = self.field(name, Some(kind))? else {
            return Ok(Some(QueryNode::NOTHING));
        };
        match &values[..] {
            [only] => range(field, [only, only]),
            [least, most] => range(field, [least, most]),
            [a, b, c, d] => circle(field, [a, b, c, d]),
            _ => Err(self.error("a range has two bounds")),
        }
        .map(Some)
    }

    fn comparison(&mut self, name: &[u8], operator: &str) -> Result<QueryNode> {
        self.rest = self.rest.trim_ascii_start();
        let is_part = |it: &&u8| it.is_ascii_alphanumeric() || b"+-.$_".contains(it);
        let bytes = self.rest.iter().take_while(is_part).count();
        let word = self.rest.split_off(..bytes).expect("it was just measured");
        let value = float(&self.resolved(word)?)
            .ok_or_else(|| self.error(&format!("{} is not a number", quoted(word))))?;
        let Some(field) = self.field(name, Some("NUMERIC"))? else {
            return Ok(QueryNode::NOTHING);
        };
        let between = |least: Bound<f64>, most| QueryNode::Range {
            field,
            bounds: (least, most),
        };
        Ok(match operator {
            "==" => between(Included(value), Included(value)),
            "!=" => QueryNode::Not(between(Included(value), Included(value)).into()),
            "<=" => between(Unbounded, Included(value)),
            ">=" => between(Included(value), Unbounded),
            "<" => between(Unbounded, Excluded(value)),
            _ => between(Excluded(value), Unbounded),
        })
    }

    /// The words up to the next `]`.
    fn words_in_brackets(&mut self) -> Result<Vec<&'a [u8]>> {
        let inside = self.until(b"]")?;
        self.expect("]")?;
        let words = inside.split(|byte| byte.is_ascii_whitespace() || *byte == b',');
        let words = words.filter(|it| !it.is_empty());
        Ok(words.inspect(|_| charge(0)).collect())
    }

    /// A word in which a parameter is replaced by its value. `(` and a sign may stand before it.
    fn resolved(&self, word: &[u8]) -> Result<Bytes> {
        let signs = word.iter().take_while(|it| b"(+-".contains(it)).count();
        let (before, [b'$', name @ ..]) = word.split_at(signs) else {
            return Ok(Bytes::copy_from_slice(word));
        };
        let (([before @ .., b'-'], [b'-', value @ ..])
        | ([before @ .., b'+'], value)
        | (before, value)) = (before, &self.parameter(name)?[..]);
        Ok([before, value].concat().into())
    }

    fn tags(&mut self, name: &[u8]) -> Result<QueryNode> {
        let number = self.field(name, Some("TAG"))?;
        let has = |flag| number.is_some_and(|it| self.schema.fields[it].has(flag));
        let (is_case_sensitive, takes_empty) = (has("CASESENSITIVE"), has("INDEXEMPTY"));
        let fold = |tag: &[u8]| {
            if is_case_sensitive {
                tag.to_vec()
            } else {
                lower(tag)
            }
        };
        let (mut exact, mut patterns) = (BTreeSet::new(), Vec::new());
        loop {
            charge(0);
            self.rest = self.rest.trim_ascii_start();
            if let Some(pattern) = self.wildcard()? {
                patterns.push(TermPattern::Glob(fold(pattern)));
            } else {
                match self.tag().map(|(tag, stars)| TermPattern::with_stars(fold(tag.trim_ascii()), stars))? {
                    TermPattern::Exact(tag) if tag.is_empty() && !takes_empty => {
                        return Err(self.error("Use `INDEXEMPTY` in field creation in order to index and query for empty strings"))
                    }
                    TermPattern::Exact(tag) => _ = exact.insert(tag),
                    pattern => patterns.push(pattern),
                }
            }
            if !self.take("|") {
                self.expect("}")?;
                return Ok(number.map_or(QueryNode::NOTHING, |field| QueryNode::Tags {
                    field,
                    exact,
                    patterns,
                }));
            }
        }
    }

    /// One tag without its backslashes, and whether stars stand before and behind it. Its words and parameters are joined by one blank.
    fn tag(&mut self) -> Result<(Vec<u8>, (bool, bool))> {
        let before = self.take_adjacent("*");
        if let Some(tag) = self.in_quotes()? {
            return Ok((unescape(tag), (before, self.take_adjacent("*"))));
        }
        let typed = self.until(b"}|")?;
        let is_escaped =
            |text: &[u8]| text.iter().rev().take_while(|byte| **byte == b'\\').count() % 2 == 1;
        let trimmed = Some(typed.trim_ascii_end())
            .filter(|it| !is_escaped(it))
            .unwrap_or(typed);
        let starless = trimmed.strip_suffix(b"*").filter(|it| !is_escaped(it));
        let (mut words, mut follows_backslash) = (Vec::new(), false);
        let separates = |byte: &u8| {
            let is_blank = byte.is_ascii_whitespace() && !follows_backslash;
            follows_backslash = *byte == b'\\' && !follows_backslash;
            is_blank
        };
        for word in starless.unwrap_or(trimmed).split(separates) {
            charge(0);
            match word {
                [] => {}
                [b'$', name @ ..] if !name.is_empty() && word_bytes(name) == name.len() => {
                    words.push(unescape(self.parameter(name)?))
                }
                _ => words.push(unescape(word)),
            }
        }
        if words.is_empty() {
            return Err(self.error("a tag is missing"));
        }
        Ok((words.join(&b' '), (before, starless.is_some())))
    }

    /// Adds the vector in the parameter `$vector`.
    fn probe(&mut self, name: &[u8], vector: &[u8]) -> Result<usize> {
        let found = self.schema.find(name);
        let found = found.map(|number| (number, &self.schema.fields[number].kind));
        let Some((field, FieldKind::Vector(kind))) = found else {
            let why = format!("Expected a VECTOR field, and {} is none", quoted(name));
            return Err(self.error(&why));
        };
        let [b'$', name @ ..] = vector else {
            return Err(self.error("the vector must be a parameter"));
        };
        let blob = self.parameter(name)?;
        let parameter = Bytes::copy_from_slice(vector);
        let vector = kind.read(blob).map_err(|why| {
            let name = quoted(vector);
            format!("Error parsing vector similarity query: query {why}, in {name}")
        })?;
        self.query.probes.push(QueryVector {
            field,
            vector,
            parameter,
            name: None,
        });
        Ok(self.query.probes.len() - 1)
    }

    /// `=> { $name: value; … }`, if that comes next. Names are in upper case.
    pub fn attributes(&mut self) -> Result<Option<Vec<(String, Bytes)>>> {
        let before = self.rest;
        if !(self.take("=>") && self.take("{")) {
            self.rest = before;
            return Ok(None);
        }
        let mut all = Vec::new();
        while !self.take("}") {
            self.expect("$")?;
            let name = upper(&self.word()?);
            self.expect(":")?;
            let value = self.until(b"};")?;
            all.push((name, self.resolved(value.trim_ascii())?));
            self.take(";");
        }
        Ok(Some(all))
    }

    /// `[KNN count @field $vector …]`.
    pub fn nearest(&mut self) -> Result<()> {
        self.expect("[")?;
        let words = self.words_in_brackets()?;
        let (count, field, vector, options) = match &words[..] {
            [knn, count, [b'@', field @ ..], vector, options @ ..]
                if knn.eq_ignore_ascii_case(b"knn") && options.len() % 2 == 0 =>
            {
                (*count, unescape(field), *vector, options)
            }
            _ => {
                return Err(
                    self.error("it should be [KNN count @field $vector] with pairs of options")
                );
            }
        };
        let count = number(&self.resolved(count)?, "KNN")?;
        if count > NEAREST_MAX {
            return Err(self.error(&format!("KNN finds at most {NEAREST_MAX} documents")));
        }
        let mut nearest = KnnClause {
            probe: self.probe(&field, vector)?,
            count,
            ef_runtime: None,
        };
        let mut name = Bytes::from([b"__", &field[..], b"_score"].concat());
        let mut options = options
            .chunks(2)
            .map(|pair| Ok((upper(pair[0]), self.resolved(pair[1])?)))
            .collect::<Result<Vec<_>>>()?;
        options.extend(self.attributes()?.unwrap_or_default());
        for (option, value) in options {
            match &option[..] {
                "AS" | "YIELD_DISTANCE_AS" => name = value,
                "EF_RUNTIME" => {
                    nearest.ef_runtime = Some(number::<usize>(&value, &option)?.min(NEAREST_MAX))
                }
                // They tune how Redis searches.
                "BATCH_SIZE" | "EPSILON" | "SHARD_K_RATIO" => _ = number::<f64>(&value, &option)?,
                "HYBRID_POLICY" if ["BATCHES", "ADHOC_BF"].contains(&&upper(&value)[..]) => {}
                _ => {
                    let (option, value) = (quoted(option), quoted(value));
                    let why = format!("KNN has no option {option} with the value {value}");
                    return Err(self.error(&why));
                }
            }
        }
        self.query.probes[nearest.probe].name = Some(name);
        self.query.nearest = Some(nearest);
        Ok(())
    }
}
