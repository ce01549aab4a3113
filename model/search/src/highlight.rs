//! `HIGHLIGHT` and `SUMMARIZE`: marks the words of a query in the returned texts, and cuts these to fragments around them.
//!
//! The coordinator does it, for the hits that it shows. It tokenizes their texts again, so an index needs no byte offsets.
//!
//! Invariant: a text is cut only beside ASCII separators, so valid UTF-8 stays valid.

use crate::args::{ArgParser, Result, unsupported};
use crate::guard::{allocate, look_up, read, spend};
use crate::plan::{QueryPlan, ResultColumn, not_loaded};
use crate::query::{Query, QueryNode, Term};
use crate::schema::{FieldKind, Schema};
use crate::source_document::JsonMatchFormat;
use crate::tokenizer::{Language, StopWords, is_in_word, normalized, word_bytes};
use crate::wire::Hit;
use bytes::Bytes;
use rangekv_model::memory::make;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Matches at most so many words apart share a fragment, as in Redis.
const DISTANCE_MAX: usize = 8;

/// `LEN` counts words of this length, as in Redis.
const WORD_BYTES: usize = 6;

const STEM_STEPS: u64 = 4;

/// The options by the name of their field. Those under `None` are for all other fields.
#[derive(Default)]
pub(crate) struct HighlightOptions {
    tags: BTreeMap<Option<Bytes>, [Bytes; 2]>,
    summaries: BTreeMap<Option<Bytes>, SummarizeOptions>,
}

pub(crate) struct Highlighter {
    /// By the name under which a text is returned.
    styles: BTreeMap<Bytes, HighlightStyle>,
    language: Language,
    stop_words: StopWords,
}

struct HighlightStyle {
    field: usize,
    is_stemmed: bool,
    tags: Option<[Bytes; 2]>,
    summary: Option<SummarizeOptions>,
}

#[derive(Clone)]
struct SummarizeOptions {
    fragments: usize,
    words: usize,
    separator: Bytes,
}

struct MatchedWord {
    bytes: Range<usize>,
    /// Among the words of the text, without stop words.
    position: usize,
    term: usize,
}

/// The term that a word of a field matches. It saves stemming a word twice.
type TermMatchCache = BTreeMap<(usize, Vec<u8>), Option<usize>>;

impl HighlightOptions {
    /// `HIGHLIGHT [FIELDS count field …] [TAGS open close]`.
    pub fn highlight(&mut self, args: &mut ArgParser<'_>) -> Result<()> {
        let names = field_names(args)?;
        let mut tags = ["<b>", "</b>"].map(Bytes::from);
        while args.take("TAGS") {
            tags = [args.value("TAGS")?.clone(), args.value("TAGS")?.clone()];
        }
        let named = names.into_iter().map(|name| (name, tags.clone()));
        self.tags.extend(named);
        Ok(())
    }

    /// `SUMMARIZE [FIELDS count field …] [FRAGS count] [LEN words] [SEPARATOR text]`.
    pub fn summarize(&mut self, args: &mut ArgParser<'_>) -> Result<()> {
        let names = field_names(args)?;
        let mut summary = SummarizeOptions {
            fragments: 3,
            words: 20,
            separator: "... ".into(),
        };
        loop {
            if args.take("FRAGS") {
                summary.fragments = args.number::<u32>("FRAGS")? as usize;
            } else if args.take("LEN") {
                summary.words = args.number::<u32>("LEN")? as usize;
            } else if args.take("SEPARATOR") {
                summary.separator = args.value("SEPARATOR")?.clone();
            } else {
                break;
            }
        }
        let named = names.into_iter().map(|name| (name, summary.clone()));
        self.summaries.extend(named);
        Ok(())
    }

    /// `None` if there is no clause. `plan` has its columns already.
    pub fn into_highlighter(
        self,
        plan: &QueryPlan,
        schema: &Schema,
    ) -> Result<Option<Highlighter>> {
        if self.tags.is_empty() && self.summaries.is_empty() {
            return Ok(None);
        }
        if schema.is_json && (plan.loads_all || matches!(plan.form, JsonMatchFormat::AllMatches)) {
            return Err(unsupported(
                "HIGHLIGHT or SUMMARIZE of JSON without RETURN, or in dialects 3 and 4,",
            ));
        }
        // The location behind each name that a hit may have.
        let stored = schema.fields.iter().map(|it| &it.location.text);
        let mut returned = BTreeMap::from_iter(stored.map(|it| (it, it)));
        for (name, column) in &plan.columns {
            match column {
                ResultColumn::Stored(location) => returned.insert(name, &location.text),
                _ => returned.remove(name),
            };
        }
        make(2 * returned.len() * size_of::<(Bytes, HighlightStyle)>());
        for name in self.tags.keys().chain(self.summaries.keys()).flatten() {
            if !returned.contains_key(name) && schema.find(name).is_none() {
                return Err(not_loaded(name));
            }
        }
        let styles = returned.into_iter().filter_map(|(shown, location)| {
            read(location.len());
            look_up(location, schema.fields.len());
            let (number, field) = schema.fields.iter().enumerate().find(|(_, it)| {
                matches!(it.kind, FieldKind::Text { .. }) && it.location.text == *location
            })?;
            let names = [Some(shown), Some(&field.name), Some(location), None];
            let names = names.map(|it| it.cloned());
            let style = HighlightStyle {
                field: number,
                is_stemmed: !field.has("NOSTEM"),
                tags: names.iter().find_map(|it| self.tags.get(it)).cloned(),
                summary: names.iter().find_map(|it| self.summaries.get(it)).cloned(),
            };
            (style.tags.is_some() || style.summary.is_some()).then(|| (shown.clone(), style))
        });
        Ok(Some(Highlighter {
            styles: styles.collect(),
            language: schema.language,
            stop_words: schema.stop_words.clone(),
        }))
    }
}

fn field_names(args: &mut ArgParser<'_>) -> Result<Vec<Option<Bytes>>> {
    let names = args.take("FIELDS").then(|| args.list("FIELDS"));
    Ok(match names.transpose()? {
        None | Some([]) => vec![None],
        Some(names) => {
            make(2 * names.len() * size_of::<(Bytes, HighlightStyle)>());
            names.iter().cloned().map(Some).collect()
        }
    })
}

impl QueryPlan {
    /// Rewrites the texts of `hits` as `HIGHLIGHT` and `SUMMARIZE` say.
    pub(crate) fn highlight(&self, hits: &mut [Hit]) {
        let Some(highlighter) = &self.highlighter else {
            return;
        };
        let (terms, mut cache) = (positive_terms(&self.query), TermMatchCache::new());
        for cell in hits.iter_mut().flat_map(|hit| &mut hit.cells) {
            if let Some((style, text)) = highlighter.styles.get(&cell.name).zip(cell.text.as_mut())
            {
                let matches = highlighter.matches(text, style, &terms, &mut cache);
                *text = style.render(text, &matches).into();
            }
        }
    }
}

/// The terms that are not below a negation.
fn positive_terms(query: &Query) -> Vec<&Term> {
    let (mut left, mut found) = (vec![&query.root], Vec::new());
    while let Some(node) = left.pop() {
        match node {
            QueryNode::And(children)
            | QueryNode::Or(children)
            | QueryNode::Near { children, .. } => left.extend(children),
            QueryNode::Optional(child) | QueryNode::Weighted(_, child) => left.push(child.as_ref()),
            QueryNode::Term(term) => found.push(&query.terms[*term]),
            _ => {}
        }
    }
    found
}

impl Highlighter {
    fn matches(
        &self,
        text: &[u8],
        style: &HighlightStyle,
        terms: &[&Term],
        cache: &mut TermMatchCache,
    ) -> Vec<MatchedWord> {
        read(text.len());
        // For the copies of its words.
        make(2 * text.len());
        let (mut found, mut at, mut position) = (Vec::new(), 0, 0);
        while at < text.len() {
            let bytes = at..at + word_bytes(&text[at..]);
            at = bytes.end + 1;
            spend(1);
            let word = normalized(&text[bytes.clone()]);
            if word.is_empty() || self.stop_words.contains(&word[..]) {
                continue;
            }
            position += 1;
            let known = cache.entry((style.field, word.into_owned()));
            let term = known.or_insert_with_key(|(field, word)| {
                spend(STEM_STEPS);
                make(4 * size_of::<(usize, Vec<u8>)>());
                let stem = style.is_stemmed.then(|| self.language.stem(word));
                terms.iter().position(|term| {
                    spend(1);
                    let has_stem = stem.is_some() && stem.as_deref() == term.stem.as_deref();
                    (has_stem || term.pattern.matches(word)) && term.fields.contains(field)
                })
            });
            if let Some(term) = *term {
                // Also for its fragment.
                make(3 * size_of::<MatchedWord>());
                found.push(MatchedWord {
                    bytes,
                    position,
                    term,
                });
            }
        }
        found
    }
}

impl HighlightStyle {
    fn render(&self, text: &[u8], matches: &[MatchedWord]) -> Vec<u8> {
        match &self.summary {
            Some(summary) if !matches.is_empty() => self.summarized(summary, text, matches),
            // Without a match Redis answers the beginning, or with `HIGHLIGHT` the whole text.
            Some(summary) if self.tags.is_none() => {
                let bytes = (summary.words * summary.fragments + 1).saturating_mul(WORD_BYTES);
                let end = text.get(..bytes).map_or(text.len(), |head| {
                    head.len() - edge_bytes(head.iter().rev())
                });
                with_single_blanks(self.marked(text, 0..end, &[]))
            }
            _ => self.marked(text, 0..text.len(), matches),
        }
    }

    /// The fragments with the most distinct terms, in the order of the text.
    fn summarized(
        &self,
        summary: &SummarizeOptions,
        text: &[u8],
        matches: &[MatchedWord],
    ) -> Vec<u8> {
        let fragments = matches.chunk_by(|a, b| b.position - a.position <= DISTANCE_MAX);
        let mut fragments = Vec::from_iter(fragments);
        fragments.sort_by_cached_key(|fragment| {
            Reverse(BTreeSet::from_iter(fragment.iter().map(|it| it.term)).len())
        });
        fragments.truncate(summary.fragments);
        fragments.sort_by_key(|it| it[0].position);
        let (mut out, mut floor) = (Vec::new(), 0);
        for (number, fragment) in fragments.iter().enumerate() {
            let (first, last) = (&fragment[0], &fragment[fragment.len() - 1]);
            let (mut start, mut end) = (first.bytes.start, last.bytes.end);
            let words_between = last.position - first.position + 1 - fragment.len();
            if summary.words > words_between {
                let context = (summary.words - words_between) / 2 * WORD_BYTES;
                let next = fragments.get(number + 1);
                let ceiling = next.map_or(text.len(), |it| it[0].bytes.start + 1);
                let before = &text[start.saturating_sub(context).max(floor)..start];
                let behind = &text[end..ceiling.min(end + context + 1)];
                start -= before.len() - edge_bytes(before.iter());
                // As in Redis, the separator behind the last match stays.
                end += behind.len() - edge_bytes(behind.iter().skip(1).rev());
            }
            floor = last.bytes.end;
            let marked = self.marked(text, start..end, fragment);
            append(&mut out, &with_single_blanks(marked));
            append(&mut out, &summary.separator);
        }
        out
    }

    /// A span of the text, with tags around the matches, which all lie in it.
    fn marked(&self, text: &[u8], span: Range<usize>, matches: &[MatchedWord]) -> Vec<u8> {
        let (mut out, mut at) = (Vec::new(), span.start);
        if let Some([open, close]) = &self.tags {
            for MatchedWord { bytes, .. } in matches {
                append(&mut out, &text[at..bytes.start]);
                append(&mut out, open);
                append(&mut out, &text[bytes.clone()]);
                append(&mut out, close);
                at = bytes.end;
            }
        }
        append(&mut out, &text[at..span.end]);
        out
    }
}

/// The bytes of the word at the edge of a context, which may be incomplete, and of the separators next to it.
fn edge_bytes<'a>(inwards: impl Iterator<Item = &'a u8> + Clone) -> usize {
    let word = inwards.clone().take_while(|it| is_in_word(**it)).count();
    let separators = inwards.skip(word).take_while(|it| !is_in_word(**it));
    word + separators.count()
}

fn with_single_blanks(mut text: Vec<u8>) -> Vec<u8> {
    for byte in text.iter_mut().filter(|it| it.is_ascii_whitespace()) {
        *byte = b' ';
    }
    text.dedup_by(|a, b| *a == b' ' && *b == b' ');
    text
}

/// Tags and separators are repeated for each match, so the result may be far larger than the text.
fn append(out: &mut Vec<u8>, bytes: &[u8]) {
    // A vector doubles, and the reply is another copy.
    allocate(3 * bytes.len());
    out.extend_from_slice(bytes);
}
