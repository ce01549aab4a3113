//! Translates the parameters that expressions replaced (`Expected`, `AttributeUpdates`,
//! `KeyConditions`, `QueryFilter`, `ScanFilter`, `AttributesToGet`, `ConditionalOperator`) into
//! expressions with placeholders of our own, so that one evaluation serves both.
//!
//! ("Legacy conditional parameters", Amazon DynamoDB Developer Guide.)

use super::error::{Result, invalid_parameter};
use super::json;
use super::request::{RequestParams, empty};
use rangekv_model_dynamo::expr::{ExpressionKind, Placeholders};
use rangekv_model_dynamo::value::{DynamoValue, TYPE_NAMES};
use serde_json::{Map, Value as Json};
use std::collections::{BTreeMap, BTreeSet};

/// Most conditions of one parameter: as many as an expression may have operators ("Service,
/// account, and table quotas").
const CONDITIONS_MAX: usize = 300;

/// The older parameter that stands for an expression of this `kind`, in an operation that allows these `kinds`.
fn parameter(kind: ExpressionKind, kinds: &[ExpressionKind]) -> &'static str {
    match kind {
        ExpressionKind::Condition => "Expected",
        ExpressionKind::Filter if kinds.contains(&ExpressionKind::KeyCondition) => "QueryFilter",
        ExpressionKind::Filter => "ScanFilter",
        ExpressionKind::KeyCondition => "KeyConditions",
        ExpressionKind::Projection => "AttributesToGet",
        ExpressionKind::Update => "AttributeUpdates",
    }
}

/// Whether `ConditionalOperator` joins the conditions of this kind.
fn has_operator(kind: &ExpressionKind) -> bool {
    matches!(kind, ExpressionKind::Condition | ExpressionKind::Filter)
}

/// Names of the older parameters that stand for expressions of these kinds.
pub fn parameters(kinds: &[ExpressionKind]) -> Vec<&'static str> {
    let mut names = Vec::new();
    for kind in kinds {
        names.push(parameter(*kind, kinds));
        names.extend(has_operator(kind).then_some("ConditionalOperator"));
    }
    names
}

/// The expressions that stand for the older parameters of `request`, by [`ExpressionKind::name`], and their placeholders. The
/// client's own placeholders may have the same names, so the two sets must be kept apart.
pub fn translate(
    request: &RequestParams<'_>,
    kinds: &[ExpressionKind],
) -> Result<(BTreeMap<&'static str, String>, Placeholders)> {
    let (mut texts, mut writer) = (BTreeMap::new(), LegacyTranslator::default());
    let joined = request.choice("ConditionalOperator", &["AND", "OR"])?;
    let mut joins = None;
    for kind in kinds {
        let parameter = parameter(*kind, kinds);
        let text = match kind {
            ExpressionKind::Projection => match request.texts(parameter)? {
                None => continue,
                Some(names) if names.is_empty() => return Err(empty("[]", parameter)),
                Some(names) => {
                    names.iter().try_for_each(|name| json::check_name(name))?;
                    let mut seen = BTreeSet::new();
                    if let Some(twice) = names.iter().find(|name| !seen.insert(*name)) {
                        return invalid_parameter(format!(
                            "Duplicate value in attribute name: {twice}"
                        ));
                    }
                    let names: Vec<String> = names.into_iter().map(|n| writer.name(n)).collect();
                    names.join(", ")
                }
            },
            ExpressionKind::Update => match request.object(parameter)? {
                None => continue,
                Some(updates) if updates.is_empty() => continue,
                Some(updates) => writer.updates(updates)?,
            },
            ExpressionKind::Condition | ExpressionKind::Filter | ExpressionKind::KeyCondition => {
                let Some(conditions) = request.object(parameter)?.filter(|c| !c.is_empty()) else {
                    continue;
                };
                if conditions.len() > CONDITIONS_MAX {
                    return invalid_parameter(format!(
                        "{parameter} has {} conditions, more than {CONDITIONS_MAX}",
                        conditions.len()
                    ));
                }
                if has_operator(kind) {
                    joins = Some(conditions.len());
                }
                let mut parts = Vec::new();
                for (name, condition) in conditions {
                    // DynamoDB takes the empty name in a filter, and nowhere else.
                    if !(name.is_empty() && *kind == ExpressionKind::Filter) {
                        json::check_name(name)?;
                    }
                    let condition = RequestParams::of(condition)?;
                    parts.push(match kind {
                        ExpressionKind::Condition => writer.expected(name, condition)?,
                        _ => writer.comparison(name, condition)?,
                    });
                }
                let operator = if has_operator(kind) { joined } else { "AND" };
                parts.join(&format!(" {operator} "))
            }
        };
        texts.insert(kind.name(), text);
    }
    let is_given = kinds.iter().any(has_operator) && request.has("ConditionalOperator");
    let why = match joins {
        None if is_given => "cannot be used without Filter or Expected",
        Some(1) if is_given => "can only be used when Filter or Expected has two or more elements",
        _ => return Ok((texts, writer.placeholders)),
    };
    invalid_parameter(format!("ConditionalOperator {why}"))
}

#[derive(Default)]
struct LegacyTranslator {
    placeholders: Placeholders,
    next: usize,
}

impl LegacyTranslator {
    fn name(&mut self, name: String) -> String {
        self.next += 1;
        let placeholder = format!("#__{}", self.next);
        self.placeholders.names.insert(placeholder.clone(), name);
        placeholder
    }

    fn value(&mut self, value: DynamoValue) -> String {
        self.next += 1;
        let placeholder = format!(":__{}", self.next);
        self.placeholders.values.insert(placeholder.clone(), value);
        placeholder
    }

    /// The update expression for `AttributeUpdates`.
    fn updates(&mut self, updates: &Map<String, Json>) -> Result<String> {
        let mut clauses = Vec::new();
        for (name, update) in updates {
            json::check_name(name)?;
            clauses.push(self.update(name, RequestParams::of(update)?)?);
        }
        let section = |name: &&str| {
            let own = Vec::from_iter(clauses.iter().filter(|it| it.0 == *name).map(|it| &*it.1));
            (!own.is_empty()).then(|| format!("{name} {}", own.join(", ")))
        };
        let sections = ["SET", "REMOVE", "ADD", "DELETE"].iter();
        Ok(Vec::from_iter(sections.filter_map(section)).join(" "))
    }

    /// The section and the clause for one member of `AttributeUpdates`.
    fn update(&mut self, name: &str, update: RequestParams<'_>) -> Result<(&'static str, String)> {
        let action = update.choice("Action", &["PUT", "ADD", "DELETE"])?;
        let value = update.get("Value").map(json::attribute).transpose()?;
        let attribute = self.name(name.to_owned());
        let is_addend = |it: &DynamoValue| action == "ADD" && matches!(it, DynamoValue::N(_));
        match (action, value) {
            ("DELETE", None) => Ok(("REMOVE", attribute)),
            (_, None) => invalid_parameter(
                "Only DELETE action is allowed when no attribute value is specified",
            ),
            ("PUT", Some(value)) => Ok(("SET", format!("{attribute} = {}", self.value(value)))),
            ("ADD", Some(DynamoValue::L(list))) => {
                let list = self.value(DynamoValue::L(list));
                let empty = self.value(DynamoValue::L(Vec::new()));
                let new = format!("list_append(if_not_exists({attribute}, {empty}), {list})");
                Ok(("SET", format!("{attribute} = {new}")))
            }
            (_, Some(value)) if value.is_set() || is_addend(&value) => {
                Ok((action, format!("{attribute} {}", self.value(value))))
            }
            (_, Some(value)) => invalid_parameter(format!(
                "{action} action is not supported for the type {}",
                value.type_name()
            )),
        }
    }

    /// A member of `Expected`: with `Value` and `Exists`, or a comparison.
    fn expected(&mut self, name: &str, condition: RequestParams<'_>) -> Result<String> {
        if condition.has("ComparisonOperator") {
            if condition.has("Value") && condition.has("AttributeValueList") {
                return invalid_parameter(format!(
                    "Value and AttributeValueList cannot be used together for Attribute: {name}"
                ));
            }
            if condition.has("Exists") {
                return invalid_parameter(format!(
                    "Exists and ComparisonOperator cannot be used together for Attribute: {name}"
                ));
            }
            return self.comparison(name, condition);
        }
        let exists = condition.get("Exists").map(json::boolean).transpose()?;
        let value = condition.get("Value").map(json::attribute).transpose()?;
        match (exists.unwrap_or(true), value) {
            (true, Some(value)) => {
                let (attribute, value) = (self.name(name.to_owned()), self.value(value));
                Ok(format!("{attribute} = {value}"))
            }
            (false, None) => {
                let attribute = self.name(name.to_owned());
                Ok(format!("attribute_not_exists({attribute})"))
            }
            (true, None) => invalid_parameter(format!(
                "Value must be provided when Exists is {} for Attribute: {name}",
                if exists.is_some() { "true" } else { "null" }
            )),
            (false, Some(_)) => invalid_parameter(format!(
                "Value cannot be used when Exists is false for Attribute: {name}"
            )),
        }
    }

    fn comparison(&mut self, name: &str, condition: RequestParams<'_>) -> Result<String> {
        const OPERATORS: [&str; 13] = [
            "EQ",
            "NE",
            "IN",
            "LE",
            "LT",
            "GE",
            "GT",
            "BETWEEN",
            "NOT_NULL",
            "NULL",
            "CONTAINS",
            "NOT_CONTAINS",
            "BEGINS_WITH",
        ];
        condition.required("ComparisonOperator")?;
        let operator = condition.choice("ComparisonOperator", &OPERATORS)?;
        let values = match condition.array("AttributeValueList")? {
            Some(list) => &list[..],
            None => condition.get("Value").map_or(&[][..], std::slice::from_ref),
        };
        let values: Vec<DynamoValue> = values.iter().map(json::attribute).collect::<Result<_>>()?;
        let count_fits = match operator {
            "NULL" | "NOT_NULL" => values.is_empty(),
            "BETWEEN" => values.len() == 2,
            "IN" => !values.is_empty(),
            _ => values.len() == 1,
        };
        if !count_fits {
            return invalid_parameter(format!(
                "Invalid number of argument(s) for the {operator} ComparisonOperator"
            ));
        }
        let types: &[&str] = match operator {
            "LE" | "LT" | "GE" | "GT" | "BETWEEN" | "IN" => &["S", "N", "B"],
            "BEGINS_WITH" => &["S", "B"],
            "CONTAINS" | "NOT_CONTAINS" => &["S", "N", "B", "BOOL", "NULL"],
            _ => &TYPE_NAMES,
        };
        if let Some(other) = values.iter().find(|v| !types.contains(&v.type_name())) {
            return invalid_parameter(format!(
                "ComparisonOperator {operator} is not valid for {} AttributeValue type",
                other.type_name()
            ));
        }
        let differs = |it: &DynamoValue| it.type_name() != values[0].type_name();
        if values.iter().any(differs) {
            return invalid_parameter(
                "AttributeValues inside AttributeValueList must be of same type",
            );
        }
        let a = self.name(name.to_owned());
        let values: Vec<String> = values.into_iter().map(|v| self.value(v)).collect();
        let symbol = match operator {
            "EQ" => "=",
            "NE" => "<>",
            "LE" => "<=",
            "LT" => "<",
            "GE" => ">=",
            "GT" => ">",
            "IN" => return Ok(format!("{a} IN ({})", values.join(", "))),
            "BETWEEN" => return Ok(format!("{a} BETWEEN {} AND {}", values[0], values[1])),
            "NOT_NULL" => return Ok(format!("attribute_exists({a})")),
            "NULL" => return Ok(format!("attribute_not_exists({a})")),
            "CONTAINS" => return Ok(format!("contains({a}, {})", values[0])),
            "NOT_CONTAINS" => {
                // A missing attribute contains nothing, but it must not match.
                let contains = format!("contains({a}, {})", values[0]);
                return Ok(format!("(attribute_exists({a}) AND NOT {contains})"));
            }
            _ => return Ok(format!("begins_with({a}, {})", values[0])),
        };
        Ok(format!("{a} {symbol} {}", values[0]))
    }
}
