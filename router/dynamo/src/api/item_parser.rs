//! Reads an item from JSON directly into its encoding, without a tree of JSON and without an [`Item`].
//!
//! It accepts only what [`json::item`] accepts, and gives the same item. But it refuses more, such as names with escapes,
//! and its errors are not for clients.
//!
//! [`Item`]: rangekv_model_dynamo::value::Item

use crate::json;
use rangekv_model_dynamo::fast_path::EncodedItem;
use rangekv_model_dynamo::item_codec::{put_bytes, put_length, put_string, put_value};
use rangekv_model_dynamo::number::Number;
use rangekv_model_dynamo::value::DynamoValue;
use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde_json::Value as Json;
use std::borrow::Cow;
use std::fmt;

/// An object whose only key is the type.
#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum JsonAttributeValue<'a> {
    S(#[serde(borrow)] Cow<'a, str>),
    N(&'a str),
    Bool(bool),
    B(Json),
    Null(Json),
    L(Json),
    M(Json),
    Ss(Json),
    Ns(Json),
    Bs(Json),
}

impl JsonAttributeValue<'_> {
    fn put(self, out: &mut Vec<u8>) -> Option<()> {
        let general = |kind: &str, inner| json::attribute(&Json::from_iter([(kind, inner)])).ok();
        let value = match self {
            JsonAttributeValue::S(text) => {
                put_string(out, &text);
                return Some(());
            }
            JsonAttributeValue::N(text) => DynamoValue::N(Number::parse(text).ok()?),
            JsonAttributeValue::Bool(truth) => DynamoValue::Bool(truth),
            JsonAttributeValue::B(inner) => general("B", inner)?,
            JsonAttributeValue::Null(inner) => general("NULL", inner)?,
            JsonAttributeValue::L(inner) => general("L", inner)?,
            JsonAttributeValue::M(inner) => general("M", inner)?,
            JsonAttributeValue::Ss(inner) => general("SS", inner)?,
            JsonAttributeValue::Ns(inner) => general("NS", inner)?,
            JsonAttributeValue::Bs(inner) => general("BS", inner)?,
        };
        put_value(out, &value);
        Some(())
    }
}

/// For `#[serde(deserialize_with)]`.
pub fn read<'de, D: Deserializer<'de>>(input: D) -> Result<EncodedItem, D::Error> {
    input.deserialize_map(ItemVisitor)
}

struct ItemVisitor;

impl<'de> Visitor<'de> for ItemVisitor {
    type Value = EncodedItem;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an item")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<EncodedItem, M::Error> {
        let mut all: Vec<(&str, JsonAttributeValue<'_>)> = Vec::with_capacity(8);
        while let Some(entry) = map.next_entry()? {
            all.push(entry);
        }
        all.sort_unstable_by_key(|(name, _)| *name);
        if all.windows(2).any(|two| two[0].0 == two[1].0) {
            return Err(Error::custom("a name appears twice"));
        }
        let mut out = Vec::with_capacity(512);
        put_length(&mut out, all.len() as u128);
        for (name, attribute) in all {
            json::check_name(name).map_err(|_| Error::custom("an invalid name"))?;
            put_bytes(&mut out, name.as_bytes());
            let put = attribute.put(&mut out);
            put.ok_or_else(|| Error::custom("an invalid value"))?;
        }
        Ok(EncodedItem(out))
    }
}
