//! A document: the indexed fields of one key, on their way into a segment.

use crate::aggregate::expression::KEY;
use crate::args::{Result, float, quoted};
use crate::guard;
use crate::schema::{FieldKind, Schema, SchemaField};
use crate::source_document::{JsonMatchFormat, SourceDocument, SourceValue};
use crate::tokenizer::{self, GAP, PackedWords};
use crate::value::{ResultRow, ResultValue};
use bytes::Bytes;
use rangekv_model::memory;
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::types::json::Json;
use std::borrow::Cow;
use std::collections::BTreeSet;

/// A value of up to so many bytes is kept for sorting and grouping, even if its field is not `SORTABLE`.
const KEPT_BYTES_MAX: usize = 128;

/// What the allocator adds to a block, on average.
const BLOCK_BYTES: usize = 16;

/// See [`FieldValues::column`].
const KEPT: u8 = 1;
const NOT_KEPT: u8 = 0;

#[derive(Debug)]
pub(crate) struct Document {
    /// The record key.
    pub key: Bytes,
    pub header: DocumentHeader,
    /// In the schema's order. The error, which is never empty, says why it can't be indexed. As in Redis, no query finds the key then.
    pub fields: Result<Vec<FieldValues>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct DocumentHeader {
    /// `u64::MAX` = never.
    pub expires_at_ms: u64,
    /// From this time on it may lack fields, or have expired. `u64::MAX` = never.
    pub next_expiry_ms: u64,
    pub score: f32,
    /// The words of all texts, each with the weight of its field.
    pub length: f32,
}

/// The values of one field. The default is a missing field.
#[derive(Debug, Default)]
pub(crate) struct FieldValues {
    /// For the dictionary: the words of a text in their order, tags, or numbers as bytes that sort like them.
    pub words: PackedWords,
    /// Empty only if the field is missing. Numbers are little-endian.
    ///
    /// - A text or tag: [`KEPT`] and its first value as it is stored, or [`NOT_KEPT`].
    /// - Numbers: each as an `f64`. A place has two, its longitude and its latitude.
    /// - Vectors: each element as an `f32`.
    pub column: Vec<u8>,
}

/// The name of the Redis key that a record belongs to.
pub fn user_key(record_key: &[u8]) -> Bytes {
    keys::decode(record_key).map_or_default(|(_, _, key)| key.into_owned().into())
}

impl Document {
    /// `None` if the index's `FILTER` does not take it.
    pub fn new(schema: &Schema, source: &SourceDocument<'_>) -> Option<Document> {
        let expires_at_ms = source.expires_at_ms.unwrap_or(u64::MAX);
        let mut header = DocumentHeader {
            expires_at_ms,
            next_expiry_ms: source.next_expiry_ms.unwrap_or(u64::MAX).min(expires_at_ms),
            score: schema.score as f32,
            length: 0.0,
        };
        let fields = guard::document(source, || Document::derive(schema, source, &mut header))
            .unwrap_or_else(|why| Some(Err(why)))?;
        Some(Document {
            key: Bytes::copy_from_slice(&source.key),
            header,
            fields,
        })
    }

    /// The fields. If they are valid, it sets the score and the length.
    fn derive(
        schema: &Schema,
        source: &SourceDocument<'_>,
        header: &mut DocumentHeader,
    ) -> Option<Result<Vec<FieldValues>>> {
        let fields_bytes = schema.fields.len() * size_of::<FieldValues>();
        guard::allocate(size_of::<Document>() + source.key.len() + fields_bytes);
        if let Some((_, filter)) = &schema.filter {
            let value = |name: &Bytes| match &name[..] {
                KEY => Some(ResultValue::Text(user_key(&source.key))),
                _ => source.value(&schema.locate(name).ok()?, JsonMatchFormat::Typed),
            };
            let names = BTreeSet::from_iter(filter.names()).into_iter();
            let cells = names.filter_map(|name| Some((name.clone(), value(name)?)));
            let row = ResultRow(cells.collect());
            filter.evaluate(&row).ok().filter(ResultValue::is_true)?;
        }
        let values = |field: &SchemaField| {
            FieldValues::new(schema, field, source.find(&field.location))
                .map_err(|why| format!("field {}: {why}", quoted(&field.name)))
        };
        let fields: Result<Vec<FieldValues>> = schema.fields.iter().map(values).collect();
        let length = |(field, values): (&SchemaField, &FieldValues)| match field.kind {
            FieldKind::Text { weight } => weight * values.words.iter().count() as f64,
            _ => 0.0,
        };
        if let Ok(all) = &fields {
            let location = schema.score_field.as_ref();
            let score = location.and_then(|it| source.value(it, JsonMatchFormat::Typed)?.number());
            header.score = score.unwrap_or(schema.score) as f32;
            header.length =
                f32::MAX.min(schema.fields.iter().zip(all).map(length).sum::<f64>() as f32);
        }
        Some(fields)
    }

    /// `None` if the document has failed.
    pub fn field(&self, number: usize) -> Option<&FieldValues> {
        self.fields.as_ref().ok()?.get(number)
    }

    /// About its memory.
    pub fn bytes(&self) -> usize {
        let of = |it: &FieldValues| {
            size_of::<FieldValues>() + 2 * BLOCK_BYTES + it.words.bytes() + it.column.len()
        };
        let fields = self.fields.as_ref();
        let fields = fields.map_or_else(String::len, |all| all.iter().map(of).sum());
        size_of::<Document>() + self.key.len() + 2 * BLOCK_BYTES + fields
    }
}

/// The values that a path has found: the elements of arrays, and no nulls.
fn flatten<'a>(matches: &[&'a Json]) -> Vec<&'a Json> {
    let elements = |value: &&'a Json| match *value {
        Json::Array(elements) => &elements[..],
        one => std::slice::from_ref(one),
    };
    // This list, and the texts or numbers that are taken from it. Both grow by doubling.
    let count: usize = matches.iter().map(|it| elements(it).len()).sum();
    guard::allocate(2 * count * size_of::<(&Json, &[u8])>());
    let values = matches.iter().flat_map(elements);
    values.filter(|it| !it.is_null()).collect()
}

fn wrong_type(value: &Json) -> String {
    format!("it can't take {}", quoted(value.to_string()))
}

impl FieldValues {
    fn new(schema: &Schema, field: &SchemaField, found: SourceValue<'_>) -> Result<FieldValues> {
        let matches = match (found, &field.kind) {
            (SourceValue::Field(None), _) => return Ok(FieldValues::default()),
            (SourceValue::Field(Some(blob)), FieldKind::Vector(vector)) => {
                return Ok(FieldValues::of_vectors(&vector.read(&blob)?));
            }
            (SourceValue::Field(Some(text)), _) => return Self::of_texts(schema, field, &[&text]),
            (SourceValue::Matches(matches), _) => matches,
        };
        let values = flatten(&matches);
        let number = |value: &Json| value.as_f64().ok_or_else(|| wrong_type(value));
        match &field.kind {
            _ if values.is_empty() => Ok(FieldValues::default()),
            FieldKind::Numeric => {
                let numbers: Result<Vec<_>> = values.into_iter().map(number).collect();
                Ok(FieldValues::of_numbers(field, &numbers?))
            }
            FieldKind::Vector(vector) => {
                let one = |value: &&Json| {
                    let elements = value.as_array().ok_or_else(|| wrong_type(value))?;
                    let elements = elements.iter().map(|it| Ok(number(it)? as f32));
                    vector.prepare(elements.collect::<Result<_>>()?)
                };
                let vectors = matches.iter().filter(|it| !it.is_null()).map(one);
                let vectors: Vec<_> = vectors.collect::<Result<_>>()?;
                Ok(FieldValues::of_vectors(&vectors.concat()))
            }
            kind => {
                let texts = values.into_iter().map(|value| match (value, kind) {
                    (Json::String(text), _) => Ok(text.as_bytes()),
                    (Json::Bool(true), FieldKind::Tag { .. }) => Ok(&b"true"[..]),
                    (Json::Bool(false), FieldKind::Tag { .. }) => Ok(&b"false"[..]),
                    _ => Err(wrong_type(value)),
                });
                FieldValues::of_texts(schema, field, &texts.collect::<Result<Vec<_>>>()?)
            }
        }
    }

    /// `texts` is not empty.
    fn of_texts(schema: &Schema, field: &SchemaField, texts: &[&[u8]]) -> Result<FieldValues> {
        let bytes: usize = texts.iter().map(|it| 2 + it.len()).sum();
        guard::read(bytes);
        // The words in a buffer that doubles, and the first value.
        memory::make(3 * bytes);
        let with_column = |words| {
            let column = if texts[0].len() <= KEPT_BYTES_MAX || field.has("SORTABLE") {
                [&[KEPT][..], texts[0]].concat()
            } else {
                vec![NOT_KEPT]
            };
            FieldValues { words, column }
        };
        let invalid = |text: &[u8]| format!("it can't take {}", quoted(text));
        let takes_empty = field.has("INDEXEMPTY");
        Ok(match &field.kind {
            FieldKind::Tag { separator } => {
                let separates = |byte: &u8| Some(*byte) == *separator;
                let parts = texts.iter().flat_map(|text| text.split(separates));
                let tags = parts.map(<[u8]>::trim_ascii);
                let tags = tags.filter(|tag| takes_empty || !tag.is_empty());
                with_column(if field.has("CASESENSITIVE") {
                    tags.collect()
                } else {
                    tags.map(tokenizer::lower).collect()
                })
            }
            FieldKind::Text { .. } => {
                let words = texts.iter().flat_map(|text| {
                    let empty = (takes_empty && text.is_empty()).then(Cow::default);
                    let words = tokenizer::words(text)
                        .filter(|word| !schema.stop_words.contains(&word[..]));
                    let gap = std::iter::once(Cow::Borrowed(GAP));
                    gap.chain(empty).chain(words)
                });
                with_column(words.skip_while(|word| &word[..] == GAP).collect())
            }
            FieldKind::Geo => {
                let places = texts.iter().map(|it| place(it).ok_or_else(|| invalid(it)));
                FieldValues::of_numbers(field, places.collect::<Result<Vec<_>>>()?.as_flattened())
            }
            FieldKind::Numeric | FieldKind::Vector(_) => {
                FieldValues::of_numbers(field, &[float(texts[0]).ok_or_else(|| invalid(texts[0]))?])
            }
        })
    }

    fn of_numbers(field: &SchemaField, numbers: &[f64]) -> FieldValues {
        guard::allocate(3 * size_of_val(numbers));
        let is_sorted = matches!(field.kind, FieldKind::Numeric);
        let sorted = numbers.iter().filter(|_| is_sorted);
        FieldValues {
            words: sorted.copied().map(keys::score_bytes).collect(),
            column: numbers.iter().flat_map(|it| it.to_le_bytes()).collect(),
        }
    }

    fn of_vectors(elements: &[f32]) -> FieldValues {
        guard::allocate(size_of_val(elements));
        FieldValues {
            words: PackedWords::default(),
            column: elements.iter().flat_map(|it| it.to_le_bytes()).collect(),
        }
    }
}

/// The numbers of a [column](FieldValues::column).
pub(crate) fn numbers(column: &[u8]) -> impl Iterator<Item = f64> {
    let (numbers, _) = column.as_chunks::<8>();
    numbers.iter().copied().map(f64::from_le_bytes)
}

/// The first value of a [column](FieldValues::column); `None` if only the record has it.
pub(crate) fn first_value(field: &SchemaField, column: &[u8]) -> Option<ResultValue> {
    match (column, &field.kind) {
        ([], _) => Some(ResultValue::Null),
        (_, FieldKind::Numeric) => numbers(column).next().map(ResultValue::Number),
        ([KEPT, text @ ..], FieldKind::Tag { .. } | FieldKind::Text { .. }) => {
            guard::allocate(text.len());
            Some(ResultValue::Text(Bytes::copy_from_slice(text)))
        }
        _ => None,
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
