//! Reads the expressions of a request. The older parameters are translated into expressions first.

use super::error::{DynamoError, Result, invalid, invalid_parameter};
use super::request::RequestParams;
use super::{json, legacy};
use rangekv_model_dynamo::command::OperationExpressions;
use rangekv_model_dynamo::expr::ast::{Condition, ParsedUpdate};
use rangekv_model_dynamo::expr::path::DocumentPath;
use rangekv_model_dynamo::expr::{
    ExpressionKind, Placeholders, check_size, parse_condition, parse_projection, parse_update,
};
use rangekv_model_dynamo::schema::KeySchema;
use std::collections::BTreeMap;

/// Most bytes of a placeholder, with its `#` or `:`.
const PLACEHOLDER_BYTES_MAX: usize = 255;

/// The expressions of a request: as they are sent to a range, and parsed.
#[derive(Default)]
pub struct ParsedExpressions {
    /// As they are sent. A filter is sent as the condition; a key condition is not sent.
    pub expressions: OperationExpressions,
    /// Condition or filter.
    pub condition: Option<Condition>,
    /// Which keys a `Query` visits.
    pub key_condition: Option<Condition>,
    /// What an `UpdateItem` changes.
    pub update: Option<ParsedUpdate>,
    /// The attributes that are answered; `None` = all.
    pub projection: Option<Vec<DocumentPath>>,
}

/// Reads the expressions of the kinds that an operation allows.
pub fn read(request: &RequestParams<'_>, kinds: &[ExpressionKind]) -> Result<ParsedExpressions> {
    check_dialect(|name| request.has(name), kinds)?;
    let texts: Vec<(ExpressionKind, Option<&str>)> = kinds
        .iter()
        .map(|kind| Ok((*kind, request.text(kind.name())?)))
        .collect::<Result<_>>()?;
    for (kind, text) in &texts {
        let checked = text.map_or(Ok(()), |text| check_size(*kind, text));
        checked.map_err(DynamoError::validation)?;
    }
    let names = request.map("ExpressionAttributeNames", |it| {
        Ok(json::text(it)?.to_owned())
    })?;
    let values = request.map("ExpressionAttributeValues", json::attribute)?;
    check_placeholders(&texts, names.as_ref(), values.as_ref())?;
    let given = Placeholders::new(names.unwrap_or_default(), values.unwrap_or_default());
    let (translated, made) = legacy::translate(request, kinds)?;
    let find = |kind: ExpressionKind| match texts.iter().find(|(other, _)| *other == kind)? {
        (_, Some(text)) => Some((*text, &given)),
        (_, None) => Some((translated.get(kind.name())?.as_str(), &made)),
    };
    let mut parsed = ParsedExpressions::default();
    let wrong = DynamoError::validation;
    if let Some((text, placeholders)) = find(ExpressionKind::KeyCondition) {
        let condition =
            parse_condition(ExpressionKind::KeyCondition, text, placeholders).map_err(wrong)?;
        parsed.key_condition = Some(condition);
    }
    for kind in [ExpressionKind::Condition, ExpressionKind::Filter] {
        if let Some((text, placeholders)) = find(kind) {
            parsed.condition = Some(parse_condition(kind, text, placeholders).map_err(wrong)?);
            parsed.expressions.condition = Some(text.to_owned());
        }
    }
    if let Some((text, placeholders)) = find(ExpressionKind::Update) {
        parsed.update = Some(parse_update(text, placeholders).map_err(wrong)?);
        parsed.expressions.update = Some(text.to_owned());
    }
    if let Some((text, placeholders)) = find(ExpressionKind::Projection) {
        parsed.projection = Some(parse_projection(text, placeholders).map_err(wrong)?);
        parsed.expressions.projection = Some(text.to_owned());
    }
    given.check_used().map_err(wrong)?;
    // Only the key condition may be in the other dialect, and it is not sent.
    let has_expressions = texts.iter().any(|(_, text)| text.is_some());
    let sent = if has_expressions { given } else { made };
    parsed.expressions.names = sent.names;
    parsed.expressions.values = sent.values;
    Ok(parsed)
}

/// Refuses a request that has both expressions and older parameters. But `KeyConditions` goes with every expression
/// except the one that has replaced it. `has` says whether the request has a parameter.
pub fn check_dialect(has: impl Fn(&str) -> bool, kinds: &[ExpressionKind]) -> Result<()> {
    let mut older = legacy::parameters(kinds);
    let has_key_expression = has(ExpressionKind::KeyCondition.name());
    older.retain(|name| has(name) && (*name != "KeyConditions" || has_key_expression));
    let newer = kinds.iter().map(|kind| kind.name());
    let newer: Vec<&str> = newer.filter(|name| has(name)).collect();
    if older.is_empty() || newer.is_empty() {
        return Ok(());
    }
    invalid(format!(
        "Can not use both expression and non-expression parameters in the same request: Non-expression parameters: {{{}}} Expression parameters: {{{}}}",
        older.join(", "),
        newer.join(", ")
    ))
}

fn check_placeholders(
    texts: &[(ExpressionKind, Option<&str>)],
    names: Option<&BTreeMap<String, String>>,
    values: Option<&rangekv_model_dynamo::value::Item>,
) -> Result<()> {
    let any = texts.iter().any(|(_, text)| text.is_some());
    if let Some(names) = names {
        if !any {
            return invalid(
                "ExpressionAttributeNames can only be specified when using expressions",
            );
        }
        if names.is_empty() {
            return invalid("ExpressionAttributeNames must not be empty");
        }
        for (placeholder, name) in names {
            check_placeholder("ExpressionAttributeNames", '#', placeholder)?;
            json::check_name(name).map_err(|error| {
                DynamoError::validation(format!(
                    "ExpressionAttributeNames contains invalid value: {} for key {placeholder}",
                    error.message
                ))
            })?;
        }
    }
    let Some(values) = values else {
        return Ok(());
    };
    let with_values = || texts.iter().filter(|it| it.0 != ExpressionKind::Projection);
    if with_values().all(|(_, text)| text.is_none()) {
        let why = match &Vec::from_iter(with_values().map(|(kind, _)| kind.name()))[..] {
            [] => String::new(),
            [one] => format!(": {one} is null"),
            absent => format!(": {} are null", absent.join(" and ")),
        };
        return invalid(format!(
            "ExpressionAttributeValues can only be specified when using expressions{why}"
        ));
    }
    if values.is_empty() {
        return invalid("ExpressionAttributeValues must not be empty");
    }
    let mut placeholders = values.keys();
    placeholders.try_for_each(|one| check_placeholder("ExpressionAttributeValues", ':', one))
}

/// Refuses a key of `parameter` unless it is `mark` and a word.
fn check_placeholder(parameter: &str, mark: char, placeholder: &str) -> Result<()> {
    let is_word = |rest: &str| {
        !rest.is_empty() && rest.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
    };
    let why = if placeholder.len() > PLACEHOLDER_BYTES_MAX {
        format!(
            "The expression attribute map contains a key that is too long; size of key: {}",
            placeholder.len()
        )
    } else if placeholder.strip_prefix(mark).is_some_and(is_word) {
        return Ok(());
    } else {
        format!("Syntax error; key: \"{placeholder}\"")
    };
    invalid(format!("{parameter} contains invalid key: {why}"))
}

/// Refuses an update that changes the key.
pub fn check_update_keys(update: &ParsedUpdate, schema: &KeySchema) -> Result<()> {
    for path in update.targets() {
        if let Some(key) = schema.find(&path.attribute) {
            return invalid_parameter(format!(
                "Cannot update attribute {}. This attribute is part of the key",
                key.name
            ));
        }
    }
    Ok(())
}
