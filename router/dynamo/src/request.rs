//! Parameters of a request, by name and type.

use super::error::{DynamoError, Result, invalid};
use super::json;
use rangekv_model_dynamo::value::Item;
use serde_json::{Map, Value as Json};
use std::collections::BTreeMap;

/// The members of a JSON object. `null` counts as absent.
#[derive(Clone, Copy, Debug)]
pub struct RequestParams<'a>(&'a Map<String, Json>);

impl<'a> RequestParams<'a> {
    /// The parameters in `json`, which is an object.
    pub fn of(json: &'a Json) -> Result<Self> {
        Ok(RequestParams(json::object(json)?))
    }

    /// The value of `name`.
    pub fn get(&self, name: &str) -> Option<&'a Json> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    /// Whether `name` is there.
    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// The value of `name`, which must be there.
    pub fn required(&self, name: &str) -> Result<&'a Json> {
        self.get(name).ok_or_else(|| missing(name))
    }

    /// A string that must be there.
    pub fn required_text(&self, name: &str) -> Result<&'a str> {
        json::text(self.required(name)?)
    }

    /// An array that must be there.
    pub fn required_array(&self, name: &str) -> Result<&'a Vec<Json>> {
        json::array(self.required(name)?)
    }

    /// A parameter that must be a string; `None` if absent.
    pub fn text(&self, name: &str) -> Result<Option<&'a str>> {
        self.get(name).map(json::text).transpose()
    }

    /// A string as `parse` reads it; `None` if absent.
    pub fn parsed<T>(&self, name: &str, parse: fn(&'a str) -> Result<T>) -> Result<Option<T>> {
        self.text(name)?.map(parse).transpose()
    }

    /// A boolean; false if absent.
    pub fn flag(&self, name: &str) -> Result<bool> {
        self.get(name).map_or(Ok(false), json::boolean)
    }

    /// A parameter that must be an array; `None` if absent.
    pub fn array(&self, name: &str) -> Result<Option<&'a Vec<Json>>> {
        self.get(name).map(json::array).transpose()
    }

    /// A parameter that must be an object; `None` if absent.
    pub fn object(&self, name: &str) -> Result<Option<&'a Map<String, Json>>> {
        self.get(name).map(json::object).transpose()
    }

    /// The parameters within an object; `None` if absent.
    pub fn nested(&self, name: &str) -> Result<Option<RequestParams<'a>>> {
        Ok(self.object(name)?.map(RequestParams))
    }

    /// As [`nested`](Self::nested), for an object that must be there.
    pub fn required_nested(&self, name: &str) -> Result<RequestParams<'a>> {
        RequestParams::of(self.required(name)?)
    }

    /// A parameter that must be an item; `None` if absent.
    pub fn item(&self, name: &str) -> Result<Option<Item>> {
        self.get(name).map(json::item).transpose()
    }

    /// An array of strings.
    pub fn texts(&self, name: &str) -> Result<Option<Vec<String>>> {
        let Some(array) = self.array(name)? else {
            return Ok(None);
        };
        let texts = array.iter().map(|text| Ok(json::text(text)?.to_owned()));
        texts.collect::<Result<_>>().map(Some)
    }

    /// An object, each of whose values is read by `read`; `None` if absent.
    pub fn map<T>(
        &self,
        name: &str,
        read: impl Fn(&Json) -> Result<T>,
    ) -> Result<Option<BTreeMap<String, T>>> {
        let entry = |(key, value): (&String, &Json)| Ok((key.clone(), read(value)?));
        let object = self.object(name)?;
        object.map(|it| it.iter().map(entry).collect()).transpose()
    }

    /// One of `allowed`; absent = the first of them.
    pub fn choice(&self, name: &str, allowed: &[&'static str]) -> Result<&'static str> {
        Ok(self.optional_choice(name, allowed)?.unwrap_or(allowed[0]))
    }

    /// One of `allowed`; `None` if absent.
    pub fn optional_choice<'c>(&self, name: &str, allowed: &[&'c str]) -> Result<Option<&'c str>> {
        let Some(text) = self.text(name)? else {
            return Ok(None);
        };
        let found = allowed.iter().find(|choice| **choice == text);
        found.copied().map(Some).ok_or_else(|| {
            let allowed = allowed.join(", ");
            let rule = format!("Member must satisfy enum value set: [{allowed}]");
            constraint(text, name, &rule)
        })
    }

    /// An integer within bounds.
    pub fn bounded(&self, name: &str, least: i64, most: i64) -> Result<Option<i64>> {
        let Some(n) = self.get(name).map(json::integer).transpose()? else {
            return Ok(None);
        };
        if n < least {
            let rule = format!("Member must have value greater than or equal to {least}");
            return Err(constraint(&n.to_string(), name, &rule));
        }
        if n > most {
            let rule = format!("Member must have value less than or equal to {most}");
            return Err(constraint(&n.to_string(), name, &rule));
        }
        Ok(Some(n))
    }

    /// The name of a table, bare or as the end of an ARN.
    pub fn table_name(&self) -> Result<&'a str> {
        self.table_name_in("TableName")
    }

    /// As [`table_name_in`](Self::table_name_in); `None` if absent.
    pub fn optional_table_name(&self, name: &str) -> Result<Option<&'a str>> {
        self.parsed(name, |text| check_table_name(table_of_arn(text)))
    }

    /// As [`table_name`](Self::table_name), in the parameter `name`.
    pub fn table_name_in(&self, name: &str) -> Result<&'a str> {
        self.optional_table_name(name)?.ok_or_else(|| {
            DynamoError::validation(format!(
                "The parameter '{name}' is required but was not present in the request"
            ))
        })
    }
}

/// The table's name in an ARN. Any other text is taken as the name.
pub fn table_of_arn(text: &str) -> &str {
    match text.strip_prefix("arn:") {
        Some(arn) => arn.split_once(":table/").map_or(text, |(_, name)| name),
        None => text,
    }
}

/// Refuses an invalid table name.
pub fn check_table_name(name: &str) -> Result<&str> {
    let legal = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.');
    if (3..=255).contains(&name.len()) && name.bytes().all(legal) {
        return Ok(name);
    }
    invalid(
        "Invalid table/index name.  Table/index names must be between 3 and 255 characters long, and may contain only the characters a-z, A-Z, 0-9, '_', '-', and '.'",
    )
}

/// Refuses a text or a list that is empty, or longer than `most`. The error has `shown` as its value.
pub fn check_length(shown: &str, name: &str, length: usize, most: usize) -> Result<()> {
    if length == 0 {
        return Err(empty(shown, name));
    }
    if length > most {
        let rule = format!("Member must have length less than or equal to {most}");
        return Err(constraint(shown, name, &rule));
    }
    Ok(())
}

/// The error for a member that must not be empty.
pub fn empty(shown: &str, name: &str) -> DynamoError {
    let rule = "Member must have length greater than or equal to 1";
    constraint(shown, name, rule)
}

/// Refuses the `AttributeName` of a key or of a time to live.
pub fn check_attribute_name(name: &str) -> Result<()> {
    if (1..=255).contains(&name.len()) {
        return Ok(());
    }
    let rule = "Member must have length between 1 and 255";
    Err(constraint(name, "AttributeName", rule))
}

/// The error for a member outside its bounds. `name` is as in the request.
pub fn constraint(value: &str, name: &str, rule: &str) -> DynamoError {
    violation(&format!("'{value}'"), name, rule)
}

/// The error for a missing member.
pub fn missing(name: &str) -> DynamoError {
    violation("null", name, "Member must not be null")
}

fn violation(value: &str, name: &str, rule: &str) -> DynamoError {
    let mut letters = name.chars();
    let first = letters.next().map(|c| c.to_ascii_lowercase());
    let member: String = first.into_iter().chain(letters).collect();
    DynamoError::validation(format!(
        "1 validation error detected: Value {value} at '{member}' failed to satisfy constraint: {rule}"
    ))
}
