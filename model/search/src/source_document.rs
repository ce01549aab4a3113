//! A key's value, as an index reads it and as a search returns it.

use crate::guard;
use crate::schema::{FieldLocation, Schema};
use crate::value::{ResultRow, ResultValue};
use bytes::Bytes;
use rangekv_model::eval::View;
use rangekv_model::{memory, meter};
use rangekv_model_redis::documents::{self, HashView};
use rangekv_model_redis::layout::value::{ValueKind, ValueRecord as Record};
use rangekv_model_redis::types::json::{self, Json};
use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

/// To parse so many bytes is one [step](rangekv_model::eval::Txn::spend).
pub(crate) const BYTES_PER_STEP: usize = 32;

/// A longer field of a hash is read only once. A schema or a query may name it any number of times.
const SHORT_BYTES: usize = 256;

/// The form in which the matches of a path become a value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum JsonMatchFormat {
    /// The first match. A number stays a number, for expressions and sorting.
    Typed,
    /// The first match. A number keeps its digits.
    Text,
    /// A JSON array of all matches, as in dialect 3.
    AllMatches,
}

/// Reads the documents of one index from one state.
#[derive(Clone, Copy)]
pub(crate) struct DocumentReader<'a> {
    pub view: &'a dyn View,
    pub schema: &'a Schema,
    /// What has expired at this time is left out, ms since the Unix epoch.
    pub now_ms: u64,
}

pub(crate) struct SourceDocument<'a> {
    pub key: Bytes,
    pub expires_at_ms: Option<u64>,
    /// No field expires before this time.
    pub next_expiry_ms: Option<u64>,
    body: DocumentBody<'a>,
}

// A source lives on the stack, for one document.
#[allow(clippy::large_enum_variant)]
enum DocumentBody<'a> {
    /// With the long fields that were read.
    Hash(HashView<'a>, RefCell<BTreeMap<Bytes, Bytes>>),
    /// The text is parsed only for a path.
    Json(Bytes, OnceCell<Json>),
}

/// The value at a location.
pub(crate) enum SourceValue<'a> {
    Field(Option<Bytes>),
    Matches(Vec<&'a Json>),
}

impl<'a> DocumentReader<'a> {
    /// The value at a record key; `None` unless it exists, has the index's type, and lacks its skip mark.
    pub fn read(&self, key: &Bytes) -> Option<SourceDocument<'a>> {
        let record = self.view.get(key)?;
        guard::spend(8);
        let record = Some(Record::parse(record)).filter(|it| !it.is_expired(self.now_ms))?;
        let own_mark = self.schema.skip_mark;
        if own_mark.is_some_and(|own| record.skip_marks().any(|it| it == own)) {
            return None;
        }
        let (expires_at_ms, next_expiry_ms) =
            (record.expires_at_ms, documents::next_expiry_ms(&record));
        let body = match record.kind {
            ValueKind::Json if self.schema.is_json => {
                DocumentBody::Json(record.into_payload(), OnceCell::new())
            }
            _ if self.schema.is_json => return None,
            _ => DocumentBody::Hash(
                HashView::new(self.view, key, &record, self.now_ms).filter(|it| !it.is_gone())?,
                RefCell::default(),
            ),
        };
        Some(SourceDocument {
            key: key.clone(),
            expires_at_ms,
            next_expiry_ms,
            body,
        })
    }
}

/// About the bytes of its text.
fn weigh(value: &Json) -> usize {
    let bytes = match value {
        Json::String(text) => text.len(),
        Json::Array(elements) => elements.iter().map(weigh).sum(),
        Json::Object(all) => all.iter().map(|(name, it)| name.len() + weigh(it)).sum(),
        _ => 0,
    };
    bytes + 2
}

/// Charges the use of a value, which the caller will copy or index.
fn charge(bytes: usize) {
    meter::lower_quota(bytes as u64);
    guard::read(bytes);
}

/// JSON text that draws its memory as it grows.
#[derive(Default)]
struct JsonText(String);

impl Write for JsonText {
    fn write_str(&mut self, more: &str) -> std::fmt::Result {
        if self.0.capacity() - self.0.len() < more.len() {
            memory::make(self.0.len() + more.len());
        }
        self.0.write_str(more)
    }
}

/// The values with commas between them, within two brackets.
fn text_of(values: &[&Json], [open, close]: [&str; 2]) -> Bytes {
    let mut text = JsonText::default();
    for (at, value) in values.iter().enumerate() {
        let before = if at == 0 { open } else { "," };
        write!(text, "{before}{value}").expect("a string takes any text");
    }
    (text.0 + close).into()
}

impl SourceDocument<'_> {
    /// As far as they are known. A hash's other fields are [credited](guard::credit) when they are read.
    pub fn stored_bytes(&self) -> usize {
        let body_bytes = match &self.body {
            DocumentBody::Hash(_, long) => long.borrow().values().map(Bytes::len).sum(),
            DocumentBody::Json(text, _) => text.len(),
        };
        self.key.len() + body_bytes
    }

    /// A path that can't be evaluated [fails](meter::fail) the document or the query.
    pub fn find(&self, location: &FieldLocation) -> SourceValue<'_> {
        let name = &location.text;
        guard::read(name.len());
        match (&self.body, &location.path) {
            (DocumentBody::Hash(hash, long), _) => {
                let known = long.borrow().get(name).cloned();
                let value = known.or_else(|| {
                    let value = hash.field(name)?;
                    guard::credit(value.len());
                    if value.len() > SHORT_BYTES {
                        memory::make(value.len());
                        long.borrow_mut().insert(name.clone(), value.clone());
                    }
                    Some(value)
                });
                SourceValue::Field(value.inspect(|it| charge(it.len())))
            }
            (DocumentBody::Json(..), None) => SourceValue::Matches(Vec::new()),
            (DocumentBody::Json(text, parsed), Some(path)) => {
                let root = parsed.get_or_init(|| {
                    json::parse(text).unwrap_or_else(|| meter::fail("malformed JSON".into()))
                });
                let matches = path.find(root).unwrap_or_else(|why| meter::fail(why));
                matches.iter().for_each(|it| charge(weigh(it)));
                SourceValue::Matches(matches)
            }
        }
    }

    /// What a search returns for a location.
    pub fn value(&self, location: &FieldLocation, form: JsonMatchFormat) -> Option<ResultValue> {
        let all_matches = form == JsonMatchFormat::AllMatches;
        let text = match (&self.body, &location.text[..]) {
            (DocumentBody::Json(text, _), b"$") if all_matches => {
                guard::allocate(text.len());
                [b"[", &text[..], b"]"].concat().into()
            }
            (DocumentBody::Json(text, _), b"$") => text.clone(),
            _ => match self.find(location) {
                SourceValue::Field(value) => value?,
                SourceValue::Matches(all) => match *all.first()? {
                    _ if all_matches => text_of(&all, ["[", "]"]),
                    Json::Null => return Some(ResultValue::Null),
                    Json::Bool(is_true) => return Some(ResultValue::from(*is_true)),
                    Json::Number(number) if form == JsonMatchFormat::Typed => {
                        return number.as_f64().map(ResultValue::Number);
                    }
                    Json::String(text) => {
                        memory::make(text.len());
                        text.clone().into()
                    }
                    other => text_of(&[other], ["", ""]),
                },
            },
        };
        guard::read(text.len() / 64);
        Some(ResultValue::Text(text))
    }

    /// Adds all fields of a hash that the row lacks, or the whole document as `$`.
    pub fn add_all(&self, row: &mut ResultRow, form: JsonMatchFormat) {
        match &self.body {
            DocumentBody::Hash(hash, _) => {
                let mut fields = hash.fields();
                guard::spend((fields.len() + row.0.len()) as u64);
                let known = BTreeSet::from_iter(row.0.iter().map(|it| it.0.clone()));
                fields.retain(|(name, _)| !known.contains(name));
                let bytes = fields.iter().map(|(name, it)| name.len() + it.len());
                memory::make(bytes.sum::<usize>() + 2 * size_of_val(&fields[..]));
                let cell = |(name, value)| (name, ResultValue::Text(value));
                row.0.extend(fields.into_iter().map(cell));
            }
            DocumentBody::Json(..) => {
                let root = FieldLocation {
                    text: "$".into(),
                    path: None,
                };
                row.set(&root.text, self.value(&root, form).unwrap_or_default());
            }
        }
    }
}
