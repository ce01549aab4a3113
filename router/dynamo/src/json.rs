//! Attribute values and items in JSON, and DynamoDB's errors for invalid ones.

use super::error::{DynamoError, INVALID, Result, invalid, invalid_parameter};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use rangekv_model_dynamo::number::Number;
use rangekv_model_dynamo::value::{DEPTH_MAX, DynamoValue, Item, NAME_BYTES_MAX, TYPE_NAMES};
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Map, Value as Json, json};
use std::collections::BTreeSet;

/// The errors for an object that must have exactly one of some members.
pub(crate) const NO_TYPE: &str =
    "Supplied AttributeValue is empty, must contain exactly one of the supported datatypes";
pub(crate) const SEVERAL_TYPES: &str = "Supplied AttributeValue has more than one datatypes set, must contain exactly one of the supported datatypes";

const UNEXPECTED_MAP: &str = "Start of structure or map found where not expected.";

/// An item of a request.
pub fn item(json: &Json) -> Result<Item> {
    let mut item = Item::new();
    for (name, value) in object(json)? {
        check_name(name)?;
        item.insert(name.clone(), attribute(value)?);
    }
    Ok(item)
}

/// An item of a response. Its names are not checked: an earlier release has stored any name.
pub fn stored_item(json: &Json) -> Result<Item> {
    members(json, 0)
}

/// An attribute value of a request: an object whose only key is the type.
pub fn attribute(json: &Json) -> Result<DynamoValue> {
    let parsed = value(json, 0)?;
    if parsed.deeper_than(DEPTH_MAX) {
        return Err(nested_too_deep());
    }
    check_names_in(&parsed)?;
    Ok(parsed)
}

/// Refuses the name of an attribute, or a key of a map, that is empty or has more than [`NAME_BYTES_MAX`] bytes.
pub fn check_name(name: &str) -> Result<()> {
    match name.len() {
        0 => invalid("Empty attribute name"),
        1..=NAME_BYTES_MAX => Ok(()),
        _ => invalid(format!(
            "Attribute name is too large, must be less than {} bytes",
            NAME_BYTES_MAX + 1
        )),
    }
}

fn check_names_in(value: &DynamoValue) -> Result<()> {
    match value {
        DynamoValue::L(list) => list.iter().try_for_each(check_names_in),
        DynamoValue::M(map) => map
            .iter()
            .try_for_each(|(name, inner)| check_name(name).and_then(|()| check_names_in(inner))),
        _ => Ok(()),
    }
}

fn nested_too_deep() -> DynamoError {
    DynamoError::validation(rangekv_model_dynamo::NESTED_TOO_DEEP)
}

fn value(json: &Json, depth: usize) -> Result<DynamoValue> {
    if depth > DEPTH_MAX + 1 {
        return Err(nested_too_deep());
    }
    let mut known = object(json)?
        .iter()
        .filter(|(name, value)| TYPE_NAMES.contains(&name.as_str()) && !value.is_null());
    let first = known.next();
    let Some((name, inner)) = first.filter(|_| known.next().is_none()) else {
        return invalid(first.map_or(NO_TYPE, |_| SEVERAL_TYPES));
    };
    Ok(match name.as_str() {
        "S" => DynamoValue::S(text(inner)?.to_owned()),
        "N" => DynamoValue::N(number(text(inner)?)?),
        "B" => DynamoValue::B(binary(inner)?.into()),
        "BOOL" => DynamoValue::Bool(boolean(inner)?),
        "NULL" if boolean(inner)? => DynamoValue::Null,
        "NULL" => {
            return invalid_parameter("Null attribute value types must have the value of true");
        }
        "L" => {
            let elements = array(inner)?.iter().map(|it| value(it, depth + 1));
            DynamoValue::L(elements.collect::<Result<_>>()?)
        }
        "M" => DynamoValue::M(members(inner, depth + 1)?),
        "SS" => DynamoValue::Ss(set(inner, "string", |e| Ok(text(e)?.to_owned()))?),
        "NS" => DynamoValue::Ns(set(inner, "number", |e| number(text(e)?))?),
        _ => DynamoValue::Bs(set(inner, "binary", |e| Ok(binary(e)?.into()))?),
    })
}

fn members(json: &Json, depth: usize) -> Result<Item> {
    let members = object(json)?.iter();
    members
        .map(|(name, inner)| Ok((name.clone(), value(inner, depth)?)))
        .collect()
}

fn number(text: &str) -> Result<Number> {
    Number::parse(text).map_err(|e| DynamoError::validation(e.to_string()))
}

fn set<T: Ord>(
    json: &Json,
    kind: &str,
    element: impl Fn(&Json) -> Result<T>,
) -> Result<BTreeSet<T>> {
    let elements = array(json)?;
    if elements.is_empty() {
        // Two blanks in the number set's message, as DynamoDB has them.
        let blank = if kind == "number" { " " } else { "" };
        return invalid_parameter(format!("An {kind} set{blank} may not be empty"));
    }
    let mut set = BTreeSet::new();
    for json in elements {
        if !set.insert(element(json)?) {
            let shown: Vec<&str> = elements.iter().filter_map(Json::as_str).collect();
            let shown = shown.join(", ");
            return invalid(match kind {
                "number" => "Input collection contains duplicates".to_string(),
                "string" => format!("{INVALID}Input collection [{shown}] contains duplicates."),
                _ => format!("{INVALID}Input collection [{shown}]of type BS contains duplicates."),
            });
        }
    }
    Ok(set)
}

/// An item in a response.
pub fn item_json(item: &Item) -> Json {
    json!(ItemSerializer(item))
}

/// An attribute value in a response.
pub fn value_json(value: &DynamoValue) -> Json {
    json!(ValueSerializer(value))
}

/// Serializes an item to JSON without building a tree of it.
pub struct ItemSerializer<'a>(pub &'a Item);

impl Serialize for ItemSerializer<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_map(
            self.0
                .iter()
                .map(|(name, value)| (name, ValueSerializer(value))),
        )
    }
}

/// Serializes a value, as [`ItemSerializer`].
struct ValueSerializer<'a>(&'a DynamoValue);

impl Serialize for ValueSerializer<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let mut map = out.serialize_map(Some(1))?;
        map.serialize_key(self.0.type_name())?;
        match self.0 {
            DynamoValue::S(s) => map.serialize_value(s)?,
            DynamoValue::N(n) => map.serialize_value(&n.to_string())?,
            DynamoValue::B(b) => map.serialize_value(&BASE64.encode(b))?,
            DynamoValue::Bool(b) => map.serialize_value(b)?,
            DynamoValue::Null => map.serialize_value(&true)?,
            DynamoValue::L(list) => {
                let list: Vec<_> = list.iter().map(ValueSerializer).collect();
                map.serialize_value(&list)?;
            }
            DynamoValue::M(item) => map.serialize_value(&ItemSerializer(item))?,
            DynamoValue::Ss(set) => map.serialize_value(set)?,
            DynamoValue::Ns(set) => {
                let set: Vec<_> = set.iter().map(Number::to_string).collect();
                map.serialize_value(&set)?;
            }
            DynamoValue::Bs(set) => {
                let set: Vec<_> = set.iter().map(|b| BASE64.encode(b)).collect();
                map.serialize_value(&set)?;
            }
        }
        map.end()
    }
}

/// The body of a response with these members.
pub fn body(members: &impl Serialize) -> Result<String> {
    // This does not happen: all keys of the maps here are strings.
    let wrong = |why| DynamoError::internal(format!("no JSON: {why}"));
    serde_json::to_string(members).map_err(wrong)
}

/// The error for a value that is not of the `wanted` scalar type.
fn mismatch(json: &Json, wanted: &str) -> DynamoError {
    let token = match json {
        Json::Null => "NULL_VALUE",
        Json::Bool(true) => "TRUE_VALUE",
        Json::Bool(false) => "FALSE_VALUE",
        Json::Number(n) if n.is_f64() => "DECIMAL_VALUE",
        Json::Number(_) => "NUMBER_VALUE",
        Json::String(_) => "STRING_VALUE",
        Json::Array(_) | Json::Object(_) => return DynamoError::serialization(UNEXPECTED_MAP),
    };
    DynamoError::serialization(format!("{token} cannot be converted to {wanted}"))
}

/// The string, or DynamoDB's error for a value of another type.
pub fn text(json: &Json) -> Result<&str> {
    json.as_str().ok_or_else(|| mismatch(json, "String"))
}

/// As [`text`], for a boolean.
pub fn boolean(json: &Json) -> Result<bool> {
    json.as_bool().ok_or_else(|| mismatch(json, "Boolean"))
}

/// As [`text`], for an integer. A fraction is cut off.
pub fn integer(json: &Json) -> Result<i64> {
    let integer = json.as_i64().or(json.as_f64().map(|it| it as i64));
    integer.ok_or_else(|| mismatch(json, "Integer"))
}

/// As [`text`], for an array.
pub fn array(json: &Json) -> Result<&Vec<Json>> {
    json.as_array().ok_or_else(|| match json {
        Json::Object(_) => DynamoError::serialization(UNEXPECTED_MAP),
        _ => DynamoError::serialization("Unexpected field type"),
    })
}

/// As [`text`], for an object.
pub fn object(json: &Json) -> Result<&Map<String, Json>> {
    json.as_object().ok_or_else(|| match json {
        Json::Array(_) => {
            DynamoError::serialization("Unrecognized collection type class java.util.ArrayList")
        }
        _ => DynamoError::serialization("Unexpected value type in payload"),
    })
}

fn binary(json: &Json) -> Result<Vec<u8>> {
    let text = text(json)?;
    BASE64.decode(text).map_err(|_| {
        DynamoError::serialization(match text.len() % 4 {
            0 => "Invalid Base64 character found in the input".to_string(),
            _ => format!(
                "Base64 encoded length is expected a multiple of 4 bytes but found: {}",
                text.len()
            ),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_back() {
        for text in [
            r#"{"S":"é"}"#,
            r#"{"N":"-12.5"}"#,
            r#"{"B":"AP8="}"#,
            r#"{"BOOL":false}"#,
            r#"{"NULL":true}"#,
            r#"{"L":[{"S":""},{"M":{"a":{"L":[]}}}]}"#,
            r#"{"SS":["a","b"]}"#,
            r#"{"NS":["1","20"]}"#,
            r#"{"BS":["","AA=="]}"#,
        ] {
            let json: Json = serde_json::from_str(text).unwrap();
            let value = attribute(&json).unwrap();
            assert_eq!(value_json(&value), json, "{text}");
            assert_eq!(
                serde_json::to_string(&ValueSerializer(&value)).unwrap(),
                text
            );
        }
    }

    #[test]
    fn wrong_values() {
        for (text, why) in [
            (
                r#"{}"#,
                "Supplied AttributeValue is empty, must contain exactly one of the supported datatypes",
            ),
            (
                r#"{"X":"a"}"#,
                "Supplied AttributeValue is empty, must contain exactly one of the supported datatypes",
            ),
            (
                r#"{"S":"a","N":"1"}"#,
                "Supplied AttributeValue has more than one datatypes set, must contain exactly one of the supported datatypes",
            ),
            (r#"{"S":1}"#, "NUMBER_VALUE cannot be converted to String"),
            (
                r#"{"N":"x"}"#,
                "The parameter cannot be converted to a numeric value: x",
            ),
            (
                r#"{"NULL":false}"#,
                "One or more parameter values were invalid: Null attribute value types must have the value of true",
            ),
            (
                r#"{"SS":[]}"#,
                "One or more parameter values were invalid: An string set may not be empty",
            ),
            (
                r#"{"NS":[]}"#,
                "One or more parameter values were invalid: An number set  may not be empty",
            ),
            (
                r#"{"SS":["a","a"]}"#,
                "One or more parameter values were invalid: Input collection [a, a] contains duplicates.",
            ),
            (
                r#"{"B":"a"}"#,
                "Base64 encoded length is expected a multiple of 4 bytes but found: 1",
            ),
            (
                r#"{"B":"a?=="}"#,
                "Invalid Base64 character found in the input",
            ),
            (r#""a""#, "Unexpected value type in payload"),
        ] {
            let json: Json = serde_json::from_str(text).unwrap();
            assert_eq!(attribute(&json).unwrap_err().message, why, "{text}");
        }
        let deep = format!(
            "{}{{\"S\":\"a\"}}{}",
            r#"{"L":["#.repeat(33),
            "]}".repeat(33)
        );
        let json: Json = serde_json::from_str(&deep).unwrap();
        assert!(
            attribute(&json)
                .unwrap_err()
                .message
                .starts_with("Nesting Levels")
        );
    }
}
