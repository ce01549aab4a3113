//! Reads JSON text. serde_json parses it, and this file builds the tree.
//!
//! serde_json's own builder can't count values or announce their memory. It also takes a member named
//! `$serde_json::private::RawValue` for nested text, to which its limit of depth does not apply.

use super::precision::FloatPrecision;
use super::work_limit::JsonWorkBudget;
use super::{DOCUMENT_BYTES_MAX, Json, TOO_LARGE, VALUES_MAX};
use crate::error::{CommandError, printable};
use crate::types::data_type::TypeResult;
use rangekv_model::memory::make;
use serde::de::{DeserializeSeed, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Map;
use std::cell::Cell;

/// The memory of a value in a tree, with its share of the spare capacity of its array or object.
const VALUE_BYTES: usize = 200;
/// The [work](JsonWorkBudget) of building a value.
const VALUE_UNITS: usize = 4;

/// A value that was read.
pub(super) struct ParsedJson {
    pub json: Json,
    /// Of its text.
    bytes: usize,
    /// Itself, and all values within it.
    values: usize,
    copies: Cell<usize>,
}

impl ParsedJson {
    /// The error quotes the text.
    pub fn read(work: &JsonWorkBudget, text: &[u8]) -> TypeResult<ParsedJson> {
        ParsedJson::rounded(work, text, None)
    }

    /// As [`read`](Self::read). Arrays of numbers get the precision, if there is one.
    pub fn rounded(
        work: &JsonWorkBudget,
        text: &[u8],
        precision: Option<FloatPrecision>,
    ) -> TypeResult<ParsedJson> {
        work.charge_text(text.len())?;
        make(text.len());
        let values = Cell::new(0);
        let builder = JsonTreeBuilder {
            work,
            values: &values,
            precision,
        };
        let mut parser = serde_json::Deserializer::from_slice(text);
        let parsed = builder.deserialize(&mut parser);
        match parsed.and_then(|json| parser.end().map(|()| json)) {
            Ok(json) => Ok(ParsedJson {
                json,
                bytes: text.len(),
                values: values.get(),
                copies: Cell::new(0),
            }),
            Err(_) if values.get() > VALUES_MAX => Err(TOO_LARGE),
            Err(error) => work.charge(0).and(Err(CommandError::Text(format!(
                "ERR {error}, in '{}'",
                printable(text)
            )))),
        }
    }

    /// A copy for a document. Fails when the copies together can't fit into one.
    pub fn copy(&self, work: &JsonWorkBudget) -> TypeResult<Json> {
        let earlier = self.copies.replace(self.copies.get() + 1);
        if earlier * self.bytes > DOCUMENT_BYTES_MAX || earlier * self.values > VALUES_MAX {
            return Err(TOO_LARGE);
        }
        work.charge_text(self.bytes)?;
        work.charge(self.values * VALUE_UNITS)?;
        make(self.bytes + self.values * VALUE_BYTES);
        Ok(self.json.clone())
    }
}

#[derive(Clone, Copy)]
struct JsonTreeBuilder<'a> {
    work: &'a JsonWorkBudget<'a>,
    values: &'a Cell<usize>,
    precision: Option<FloatPrecision>,
}

impl<'de> DeserializeSeed<'de> for JsonTreeBuilder<'_> {
    type Value = Json;

    fn deserialize<D: serde::Deserializer<'de>>(self, parser: D) -> Result<Json, D::Error> {
        self.values.set(self.values.get() + 1);
        if self.values.get() > VALUES_MAX {
            return Err(Error::custom(TOO_LARGE));
        }
        self.work.charge(VALUE_UNITS).map_err(Error::custom)?;
        make(VALUE_BYTES);
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for JsonTreeBuilder<'_> {
    type Value = Json;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Json, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Json, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Json, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Json, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Json, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parser: A) -> Result<Json, A::Error> {
        let mut elements = Vec::new();
        while let Some(element) = parser.next_element_seed(self)? {
            elements.push(element);
        }
        if let Some(precision) = self.precision {
            let rounded = precision.round_all(self.work, &mut elements);
            rounded.map_err(Error::custom)?;
        }
        Ok(Json::Array(elements))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut parser: A) -> Result<Json, A::Error> {
        make(VALUE_BYTES);
        let mut members = Map::new();
        while let Some(name) = parser.next_key()? {
            members.insert(name, parser.next_value_seed(self)?);
        }
        Ok(Json::Object(members))
    }
}
