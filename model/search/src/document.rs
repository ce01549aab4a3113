//! A document: the indexed fields of one key, in the form that queries compare.

use crate::aggregate::expression::KEY;
use crate::args::{float, quoted, Result};
use crate::schema::{Field, FieldKind, Schema};
use crate::source::{Form, Source, SourceValue};
use crate::text::{self, Words, GAP};
use crate::value::{Row, Value};
use bytes::Bytes;
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::types::json::Json;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A value of up to so many bytes is kept for sorting and grouping, even if its field is not `SORTABLE`.
const KEPT_BYTES_MAX: usize = 128;

/// What the allocator adds to a block, on average.
const BLOCK_BYTES: usize = 16;

#[derive(Debug)]
pub(crate) struct Document {
    /// The record key.
    pub key: Bytes,
    /// `u64::MAX` = never.
    pub expires_at_ms: u64,
    /// From this time on it may lack fields, and must be read again. `u64::MAX` = never.
    pub next_expiry_ms: u64,
    /// The first generation of its shard without it; `u64::MAX` while it is current.
    replaced_in: AtomicU64,
    pub score: f32,
    /// The words of all texts, each with the weight of its field.
    pub length: f32,
    /// In the schema's order. The error says which value its field can't take. As in Redis, no query finds the key then.
    pub fields: Result<Box<[Values]>, Box<str>>,
}

/// The values of one field. A text or tag has its `first` value as it is stored, if that is kept.
#[derive(Debug)]
pub(crate) enum Values {
    Missing,
    Tags {
        tags: Words,
        first: Option<Box<[u8]>>,
    },
    Text(Box<Text>),
    /// Of a `GEO` field: longitudes, each followed by its latitude.
    Numbers(Box<[f64]>),
    Vectors(Box<[f32]>),
}

#[derive(Debug)]
pub(crate) struct Text {
    pub words: Words,
    /// One for each word, or none.
    pub stems: Words,
    pub first: Option<Box<[u8]>>,
}

pub(crate) fn user_key(record_key: &[u8]) -> Bytes {
    keys::decode(record_key).map_or(Bytes::new(), |(_, _, key)| key.into_owned().into())
}

impl Document {
    /// `None` if the index's `FILTER` does not take it.
    pub fn new(schema: &Schema, source: &Source<'_>) -> Option<Document> {
        if let Some((_, filter)) = &schema.filter {
            let value = |name: &Bytes| match &name[..] {
                KEY => Some(Value::Text(user_key(&source.key))),
                _ => source.value(&schema.locate(name).ok()?, Form::Typed),
            };
            let row = Row(filter
                .names()
                .into_iter()
                .filter_map(|name| Some((name.clone(), value(name)?)))
                .collect());
            filter.evaluate(&row).ok().filter(Value::is_true)?;
        }
        let values = |field: &Field| {
            Values::new(schema, field, source.find(&field.location))
                .map_err(|why| format!("field {}: {why}", quoted(&field.name)).into())
        };
        let fields: Result<Box<[Values]>, Box<str>> = schema.fields.iter().map(values).collect();
        let fields = source.check().map_err(Box::from).and(fields);
        let length = |(field, values): (&Field, &Values)| match (&field.kind, values) {
            (FieldKind::Text { weight }, Values::Text(text)) => {
                weight * text.words.iter().count() as f64
            }
            _ => 0.0,
        };
        let score = schema
            .score_field
            .as_ref()
            .and_then(|it| source.value(it, Form::Typed)?.number());
        Some(Document {
            key: Bytes::copy_from_slice(&source.key),
            expires_at_ms: source.expires_at_ms.unwrap_or(u64::MAX),
            next_expiry_ms: source.next_expiry_ms.unwrap_or(u64::MAX),
            replaced_in: AtomicU64::new(u64::MAX),
            score: score.unwrap_or(schema.score) as f32,
            length: fields.as_ref().map_or(0.0, |all| {
                schema.fields.iter().zip(all).map(length).sum::<f64>()
            }) as f32,
            fields,
        })
    }

    pub fn field(&self, number: usize) -> &Values {
        self.fields
            .as_ref()
            .map_or(&Values::Missing, |all| &all[number])
    }

    /// Whether this generation of its shard has it, given that it is in one of that generation's segments.
    pub fn is_in(&self, generation: u64) -> bool {
        // The shard's lock orders a replacement before all readers of its generation.
        self.replaced_in.load(Relaxed) > generation
    }

    pub fn replace_in(&self, generation: u64) {
        self.replaced_in.store(generation, Relaxed);
    }

    /// About its memory.
    pub fn bytes(&self) -> usize {
        let fields = self
            .fields
            .as_ref()
            .map_or_else(|why| why.len(), |all| all.iter().map(Values::bytes).sum());
        size_of::<Document>() + self.key.len() + 6 * BLOCK_BYTES + fields
    }
}

/// The values that a path has found: the elements of arrays, and no nulls.
fn flatten<'a>(matches: &[&'a Json]) -> Vec<&'a Json> {
    let elements = |value: &&'a Json| {
        value
            .as_array()
            .map_or(std::slice::from_ref(*value), Vec::as_slice)
    };
    matches
        .iter()
        .flat_map(elements)
        .filter(|it| !it.is_null())
        .collect()
}

fn wrong_type(value: &Json) -> String {
    format!("it can't take {}", quoted(value.to_string()))
}

impl Values {
    fn new(schema: &Schema, field: &Field, found: SourceValue<'_>) -> Result<Values> {
        let matches = match (found, &field.kind) {
            (SourceValue::Field(None), _) => return Ok(Values::Missing),
            (SourceValue::Field(Some(blob)), FieldKind::Vector(vector)) => {
                return Ok(Values::Vectors(vector.read(&blob)?.into()))
            }
            (SourceValue::Field(Some(text)), _) => {
                return Values::of_texts(schema, field, &[&text])
            }
            (SourceValue::Matches(matches), _) => matches,
        };
        let values = flatten(&matches);
        let number = |value: &Json| value.as_f64().ok_or_else(|| wrong_type(value));
        match &field.kind {
            _ if values.is_empty() => Ok(Values::Missing),
            FieldKind::Numeric => values
                .into_iter()
                .map(number)
                .collect::<Result<_>>()
                .map(Values::Numbers),
            FieldKind::Vector(vector) => {
                let one = |value: &&Json| {
                    let elements = value.as_array().ok_or_else(|| wrong_type(value))?;
                    vector.prepare(
                        elements
                            .iter()
                            .map(|it| Ok(number(it)? as f32))
                            .collect::<Result<_>>()?,
                    )
                };
                let vectors = matches.iter().filter(|it| !it.is_null()).map(one);
                Ok(Values::Vectors(
                    vectors.collect::<Result<Vec<_>>>()?.concat().into(),
                ))
            }
            kind => {
                let texts = values.into_iter().map(|value| match (value, kind) {
                    (Json::String(text), _) => Ok(text.as_bytes()),
                    (Json::Bool(true), FieldKind::Tag { .. }) => Ok(&b"true"[..]),
                    (Json::Bool(false), FieldKind::Tag { .. }) => Ok(&b"false"[..]),
                    _ => Err(wrong_type(value)),
                });
                Values::of_texts(schema, field, &texts.collect::<Result<Vec<_>>>()?)
            }
        }
    }

    /// `texts` is not empty.
    fn of_texts(schema: &Schema, field: &Field, texts: &[&[u8]]) -> Result<Values> {
        let first =
            || (texts[0].len() <= KEPT_BYTES_MAX || field.has("SORTABLE")).then(|| texts[0].into());
        let invalid = |text: &[u8]| format!("it can't take {}", quoted(text));
        let takes_empty = field.has("INDEXEMPTY");
        Ok(match &field.kind {
            FieldKind::Tag { separator } => {
                let parts = texts
                    .iter()
                    .flat_map(|text| text.split(|byte| Some(*byte) == *separator));
                let tags = parts
                    .map(<[u8]>::trim_ascii)
                    .filter(|tag| takes_empty || !tag.is_empty());
                let tags = if field.has("CASESENSITIVE") {
                    tags.collect()
                } else {
                    tags.map(text::lower).collect()
                };
                Values::Tags {
                    tags,
                    first: first(),
                }
            }
            FieldKind::Text { .. } => {
                let mut words = Vec::new();
                for text in texts {
                    words.extend((!words.is_empty()).then(|| GAP.to_vec()));
                    words.extend((takes_empty && text.is_empty()).then(Vec::new));
                    words
                        .extend(text::words(text).filter(|word| !schema.stop_words.contains(word)));
                }
                let stemmed = if field.has("NOSTEM") { &[] } else { &words[..] };
                let stems = stemmed
                    .iter()
                    .map(|word| schema.language.stem(word))
                    .collect();
                Values::Text(Box::new(Text {
                    words: words.iter().collect(),
                    stems,
                    first: first(),
                }))
            }
            FieldKind::Geo => {
                let places = texts
                    .iter()
                    .map(|text| place(text).ok_or_else(|| invalid(text)));
                Values::Numbers(places.collect::<Result<Vec<_>>>()?.concat().into())
            }
            FieldKind::Numeric | FieldKind::Vector(_) => {
                Values::Numbers([float(texts[0]).ok_or_else(|| invalid(texts[0]))?].into())
            }
        })
    }

    /// Its first value; `None` if only the record has it.
    pub fn first(&self, field: &Field) -> Option<Value> {
        let text = |first: &Option<Box<[u8]>>| {
            first
                .as_deref()
                .map(|it| Value::Text(Bytes::copy_from_slice(it)))
        };
        match (self, &field.kind) {
            (Values::Missing, _) => Some(Value::Null),
            (Values::Numbers(numbers), FieldKind::Numeric) => Some(Value::Number(numbers[0])),
            (Values::Tags { first, .. }, _) => text(first),
            (Values::Text(it), _) => text(&it.first),
            (Values::Numbers(_) | Values::Vectors(_), _) => None,
        }
    }

    /// About its memory.
    pub fn bytes(&self) -> usize {
        let kept =
            |first: &Option<Box<[u8]>>| first.as_ref().map_or(0, |it| it.len() + BLOCK_BYTES);
        size_of::<Values>()
            + BLOCK_BYTES
            + match self {
                Values::Missing => 0,
                Values::Tags { tags, first } => tags.bytes() + kept(first),
                Values::Text(text) => {
                    size_of::<Text>()
                        + 2 * BLOCK_BYTES
                        + text.words.bytes()
                        + text.stems.bytes()
                        + kept(&text.first)
                }
                Values::Numbers(numbers) => size_of_val(&**numbers),
                Values::Vectors(vectors) => size_of_val(&**vectors),
            }
    }
}

/// `longitude,latitude`, in degrees.
pub(crate) fn place(text: &[u8]) -> Option<[f64; 2]> {
    let at = text.iter().position(|byte| b", ".contains(byte))?;
    Some([float(&text[..at])?, float(&text[at + 1..])?]).filter(|it| is_place(*it))
}

pub(crate) fn is_place([longitude, latitude]: [f64; 2]) -> bool {
    longitude.abs() <= 180.0 && latitude.abs() <= 90.0
}

/// The distance between two places on Redis's sphere, by the haversine formula.
pub(crate) fn metres(from: [f64; 2], to: [f64; 2]) -> f64 {
    const RADIUS_METRES: f64 = 6_372_797.560_856;
    let ([from_longitude, from_latitude], [longitude, latitude]) =
        (from.map(f64::to_radians), to.map(f64::to_radians));
    let haversine = |angle: f64| (angle / 2.0).sin().powi(2);
    let sum = haversine(latitude - from_latitude)
        + from_latitude.cos() * latitude.cos() * haversine(longitude - from_longitude);
    2.0 * RADIUS_METRES * sum.sqrt().min(1.0).asin()
}
