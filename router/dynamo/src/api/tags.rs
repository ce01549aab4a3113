//! Tags of tables: TagResource, UntagResource, ListTagsOfResource.
//!
//! The rules are those of "Tagging restrictions in DynamoDB", Amazon DynamoDB Developer Guide.

use super::tables::{change, latest};
use crate::backend::Backend;
use crate::error::{DynamoError, Exception, Result, invalid};
use crate::request::{RequestParams, check_table_name, missing, table_of_arn};
use rangekv_proto::internal::TableRecord;
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;

/// Most tags of a table.
const TAGS_MAX: usize = 50;
/// Most UTF-16 units of a key.
const KEY_MAX: usize = 128;
/// Most UTF-16 units of a value.
const VALUE_MAX: usize = 256;

/// The `Tags` of a request: values by key.
pub fn read(request: &RequestParams<'_>) -> Result<BTreeMap<String, String>> {
    let mut tags = BTreeMap::new();
    for tag in request.array("Tags")?.into_iter().flatten() {
        let tag = RequestParams::of(tag)?;
        let member = |name| tag.text(name)?.ok_or_else(|| invalid_tag(name, "null"));
        let (key, value) = (member("Key")?, member("Value")?);
        check_key(key)?;
        if !is_allowed(value, VALUE_MAX) {
            return Err(invalid_tag("Value", value));
        }
        if tags.insert(key.to_owned(), value.to_owned()).is_some() {
            return invalid(format!(
                "Duplicate Tag Keys provided as input: Duplicate Tag Key found {key}"
            ));
        }
    }
    check_count(tags.len())?;
    Ok(tags)
}

fn check_key(key: &str) -> Result<()> {
    if key.is_empty() || !is_allowed(key, KEY_MAX) {
        return Err(invalid_tag("Key", key));
    }
    if key.to_ascii_lowercase().starts_with("aws:") {
        let why = format!("Tag Key cannot be prefixed with aws:, Key: {key}");
        return invalid(why);
    }
    Ok(())
}

/// Whether `text` has at most `max` UTF-16 units, and only letters, digits and spaces of any script, and `+-=._:/@`.
fn is_allowed(text: &str, max: usize) -> bool {
    let allowed = |c: char| {
        c.is_alphanumeric() || (c.is_whitespace() && !c.is_control()) || "+-=._:/@".contains(c)
    };
    text.encode_utf16().count() <= max && text.chars().all(allowed)
}

/// `member` is `Key` or `Value`.
fn invalid_tag(member: &str, text: &str) -> DynamoError {
    DynamoError::validation(format!(
        "The Tag {member} provided is invalid, {member}: {text}"
    ))
}

fn check_count(tags: usize) -> Result<()> {
    if tags > TAGS_MAX {
        return invalid("Number of Tags exceed the current limit for the provided ResourceArn");
    }
    Ok(())
}

/// The ARN of a request about tags, and the name of its table.
fn tagged<'a>(request: &RequestParams<'a>) -> Result<(&'a str, &'a str)> {
    let text = request.required_text("ResourceArn")?;
    let name = table_of_arn(text);
    if !text.starts_with("arn:") || check_table_name(name).is_err() {
        return invalid(format!("Invalid TableArn: {text}"));
    }
    Ok((text, name))
}

fn arn_not_found(arn: &str) -> DynamoError {
    let why = format!("Requested resource not found: ResourcArn: {arn} not found");
    DynamoError::new(Exception::ResourceNotFound, why)
}

async fn change_tags<B: Backend>(
    backend: &B,
    request: &RequestParams<'_>,
    edit: impl Fn(&mut TableRecord) -> Result<()>,
) -> Result<Json> {
    let (arn, name) = tagged(request)?;
    change(backend, name, || arn_not_found(arn), edit).await?;
    Ok(Json::Null)
}

/// TagResource.
pub async fn tag<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<Json> {
    let added = read(&request)?;
    if added.is_empty() {
        return invalid("Atleast one Tag needs to be provided as Input.");
    }
    change_tags(backend, &request, |record| {
        record.tags.extend(added.clone());
        check_count(record.tags.len())
    })
    .await
}

/// UntagResource.
pub async fn untag<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<Json> {
    let keys = request.texts("TagKeys")?;
    let keys = keys.ok_or_else(|| missing("TagKeys"))?;
    if keys.is_empty() {
        return invalid("Atleast one Tag Key needs to be provided as Input.");
    }
    change_tags(backend, &request, |record| {
        // A key that an earlier release has stored can be removed, even if it is invalid.
        let mut absent = keys.iter().filter(|key| !record.tags.contains_key(*key));
        absent.try_for_each(|key| check_key(key))?;
        record.tags.retain(|key, _| !keys.contains(key));
        Ok(())
    })
    .await
}

/// ListTagsOfResource.
pub async fn list<B: Backend>(backend: &B, request: RequestParams<'_>) -> Result<Json> {
    let (arn, name) = tagged(&request)?;
    let record = latest(backend, name).await?;
    let record = record.ok_or_else(|| arn_not_found(arn))?;
    let tag = |(key, value)| json!({ "Key": key, "Value": value });
    Ok(json!({ "Tags": record.tags.iter().map(tag).collect::<Json>() }))
}
