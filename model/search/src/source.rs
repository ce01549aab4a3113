//! A key's value, as an index reads it and as a search returns it.

use crate::schema::{Location, Schema};
use crate::value::{Row, Value};
use bytes::Bytes;
use rangekv_model::eval::View;
use rangekv_model_redis::documents::{self, Hash};
use rangekv_model_redis::layout::value::{Kind, Value as Record};
use rangekv_model_redis::types::json::{self, Json};
use std::cell::OnceCell;

/// To parse so many bytes is one [step](rangekv_model::eval::Txn::spend).
pub(crate) const BYTES_PER_STEP: usize = 32;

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
    pub next_deadline_ms: Option<u64>,
    body: Body<'a>,
    spend: &'a dyn Fn(u64),
}

enum Body<'a> {
    Hash(Hash<'a>),
    /// The text is parsed only for a path.
    Json(Bytes, OnceCell<Json>),
}

/// What lies at a location.
pub(crate) enum Found<'a> {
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
        let (expires_at_ms, next_deadline_ms) =
            (record.expires_at_ms, documents::next_deadline_ms(&record));
        let body = match record.kind {
            Kind::Json if self.schema.is_json => Body::Json(record.into_payload(), OnceCell::new()),
            _ if self.schema.is_json => return None,
            _ => Body::Hash(
                Hash::new(self.view, key, &record, self.now_ms).filter(|it| !it.is_gone())?,
            ),
        };
        Some(Source {
            key: key.clone(),
            expires_at_ms,
            next_deadline_ms,
            body,
            spend: self.spend,
        })
    }
}

impl Source<'_> {
    fn count(&self, bytes: usize) {
        (self.spend)(1 + (bytes / BYTES_PER_STEP) as u64);
    }

    pub fn find(&self, location: &Location) -> Found<'_> {
        match &self.body {
            Body::Hash(hash) => Found::Field(
                hash.field(&location.text)
                    .inspect(|it| self.count(it.len())),
            ),
            Body::Json(text, parsed) => {
                Found::Matches(location.path.as_ref().map_or(Vec::new(), |path| {
                    path.find(parsed.get_or_init(|| {
                        self.count(text.len());
                        json::parse(text).unwrap_or_default()
                    }))
                }))
            }
        }
    }

    /// What a search returns for a location. With `all_matches`, a path gives a JSON array, as in dialect 3.
    pub fn value(&self, location: &Location, all_matches: bool) -> Option<Value> {
        let text = match (&self.body, &location.text[..]) {
            (Body::Json(text, _), b"$") if all_matches => [b"[", &text[..], b"]"].concat().into(),
            (Body::Json(text, _), b"$") => text.clone(),
            _ => match self.find(location) {
                Found::Field(value) => value?,
                Found::Matches(all) => match *all.first()? {
                    _ if all_matches => format!(
                        "[{}]",
                        Vec::from_iter(all.iter().map(|it| it.to_string())).join(",")
                    )
                    .into(),
                    Json::Null => return Some(Value::Null),
                    Json::Bool(is_true) => return Some(Value::from(*is_true)),
                    Json::String(text) => text.clone().into(),
                    other => other.to_string().into(),
                },
            },
        };
        self.count(text.len() / 64);
        Some(Value::Text(text))
    }

    /// Adds all fields of a hash that the row lacks, or the whole document as `$`.
    pub fn add_all(&self, row: &mut Row, all_matches: bool) {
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
                row.set(
                    &root.text,
                    self.value(&root, all_matches).unwrap_or_default(),
                );
            }
        }
    }
}
