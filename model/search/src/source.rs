//! A key's value, as an index reads it and as a search returns it.

use crate::args::Result;
use crate::schema::{Location, Schema};
use crate::value::{Row, Value};
use bytes::Bytes;
use rangekv_model::eval::View;
use rangekv_model_redis::documents::{self, Hash};
use rangekv_model_redis::layout::value::{Value as Record, ValueKind};
use rangekv_model_redis::types::json::{self, Json};
use std::cell::{Cell, OnceCell};

/// To parse so many bytes is one [step](rangekv_model::eval::Txn::spend).
pub(crate) const BYTES_PER_STEP: usize = 32;

/// All that is found in one key may have so many bytes. A schema or a query may name a value any number of times.
const FOUND_BYTES_MAX: usize = 128 << 20;

/// What each JSON value counts beside its text.
const VALUE_BYTES: usize = 16;

/// How the matches of a path become a value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// The first match. A number stays a number, for expressions and sorting.
    Typed,
    /// The first match. A number keeps its digits.
    Text,
    /// A JSON array of all matches, as in dialect 3.
    AllMatches,
}

/// Reads the documents of one index from one state.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a> {
    pub view: &'a dyn View,
    pub schema: &'a Schema,
    /// What has expired at this time is left out, ms since the Unix epoch.
    pub now_ms: u64,
    /// Counts steps, and may give the evaluation up.
    pub spend: &'a dyn Fn(u64),
}

pub(crate) struct Source<'a> {
    pub key: Bytes,
    pub expires_at_ms: Option<u64>,
    /// No field expires before this time.
    pub next_expiry_ms: Option<u64>,
    body: Body<'a>,
    /// See [`FOUND_BYTES_MAX`]. Beyond it, nothing more is found.
    found_bytes: Cell<usize>,
    spend: &'a dyn Fn(u64),
}

enum Body<'a> {
    Hash(Hash<'a>),
    /// The text is parsed only for a path.
    Json(Bytes, OnceCell<Json>),
}

/// What lies at a location.
pub(crate) enum SourceValue<'a> {
    Field(Option<Bytes>),
    Matches(Vec<&'a Json>),
}

impl<'a> Reader<'a> {
    /// The value at a record key; `None` unless it exists and has the index's type.
    pub fn read(&self, key: &Bytes) -> Option<Source<'a>> {
        self.parse(key, self.view.get(key)?)
    }

    /// As [`read`](Self::read), given the key's own record.
    pub fn parse(&self, key: &Bytes, record: Bytes) -> Option<Source<'a>> {
        (self.spend)(8);
        let record = Some(Record::parse(record)).filter(|it| !it.is_expired(self.now_ms))?;
        let (expires_at_ms, next_expiry_ms) =
            (record.expires_at_ms, documents::next_expiry_ms(&record));
        let body = match record.kind {
            ValueKind::Json if self.schema.is_json => {
                Body::Json(record.into_payload(), OnceCell::new())
            }
            _ if self.schema.is_json => return None,
            _ => Body::Hash(
                Hash::new(self.view, key, &record, self.now_ms).filter(|it| !it.is_gone())?,
            ),
        };
        Some(Source {
            key: key.clone(),
            expires_at_ms,
            next_expiry_ms,
            body,
            found_bytes: Cell::new(0),
            spend: self.spend,
        })
    }
}

impl Source<'_> {
    fn count(&self, bytes: usize) {
        (self.spend)(1 + (bytes / BYTES_PER_STEP) as u64);
    }

    /// Fails if something was not found because too much had been.
    pub fn check(&self) -> Result<()> {
        let why = "the fields that are read from one key have more than 128 MiB";
        self.admits(0).then_some(()).ok_or_else(|| why.into())
    }

    fn admits(&self, bytes: usize) -> bool {
        self.found_bytes.set(self.found_bytes.get() + bytes);
        self.found_bytes.get() <= FOUND_BYTES_MAX
    }

    fn admits_json(&self, value: &Json) -> bool {
        self.admits(VALUE_BYTES + value.as_str().map_or(0, str::len))
            && match value {
                Json::Array(elements) => elements.iter().all(|it| self.admits_json(it)),
                Json::Object(members) => members
                    .iter()
                    .all(|(name, it)| self.admits(name.len()) && self.admits_json(it)),
                _ => true,
            }
    }

    /// See [`check`](Self::check).
    pub fn find(&self, location: &Location) -> SourceValue<'_> {
        let found = self.admits(0).then(|| self.look_up(location));
        let is_admitted = |found: &SourceValue<'_>| match found {
            SourceValue::Field(value) => self.admits(value.as_ref().map_or(0, Bytes::len)),
            SourceValue::Matches(all) => all.iter().all(|it| self.admits_json(it)),
        };
        found
            .filter(is_admitted)
            .unwrap_or(SourceValue::Field(None))
    }

    fn look_up(&self, location: &Location) -> SourceValue<'_> {
        match &self.body {
            Body::Hash(hash) => SourceValue::Field(
                hash.field(&location.text)
                    .inspect(|it| self.count(it.len())),
            ),
            Body::Json(text, parsed) => {
                SourceValue::Matches(location.path.as_ref().map_or(Vec::new(), |path| {
                    path.find(parsed.get_or_init(|| {
                        self.count(text.len());
                        json::parse(text).unwrap_or_default()
                    }))
                }))
            }
        }
    }

    /// What a search returns for a location.
    pub fn value(&self, location: &Location, form: Form) -> Option<Value> {
        let all_matches = form == Form::AllMatches;
        let text = match (&self.body, &location.text[..]) {
            (Body::Json(text, _), b"$") if !self.admits(text.len()) => return None,
            (Body::Json(text, _), b"$") if all_matches => [b"[", &text[..], b"]"].concat().into(),
            (Body::Json(text, _), b"$") => text.clone(),
            _ => match self.find(location) {
                SourceValue::Field(value) => value?,
                SourceValue::Matches(all) => match *all.first()? {
                    _ if all_matches => format!(
                        "[{}]",
                        Vec::from_iter(all.iter().map(|it| it.to_string())).join(",")
                    )
                    .into(),
                    Json::Null => return Some(Value::Null),
                    Json::Bool(is_true) => return Some(Value::from(*is_true)),
                    Json::Number(number) if form == Form::Typed => {
                        return number.as_f64().map(Value::Number)
                    }
                    Json::String(text) => text.clone().into(),
                    other => other.to_string().into(),
                },
            },
        };
        self.count(text.len() / 64);
        Some(Value::Text(text))
    }

    /// Adds all fields of a hash that the row lacks, or the whole document as `$`.
    pub fn add_all(&self, row: &mut Row, form: Form) {
        match &self.body {
            Body::Hash(hash) => {
                let fields = Vec::from_iter(
                    hash.fields()
                        .into_iter()
                        .filter(|(name, _)| row.get(name).is_none()),
                );
                self.count(fields.len() * BYTES_PER_STEP);
                row.0.extend(
                    fields
                        .into_iter()
                        .map(|(name, value)| (name, Value::Text(value))),
                );
            }
            Body::Json(..) => {
                let root = Location {
                    text: "$".into(),
                    path: None,
                };
                row.set(&root.text, self.value(&root, form).unwrap_or_default());
            }
        }
    }
}
