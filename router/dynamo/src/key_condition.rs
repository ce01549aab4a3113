//! Translates a key condition into bounds of the keys that match it.

use super::error::{DynamoError, Result, invalid, invalid_parameter};
use bytes::Bytes;
use rangekv_model_dynamo::expr::ast::{Comparator, Condition, Operand};
use rangekv_model_dynamo::keys;
use rangekv_model_dynamo::schema::{KeyAttribute, check_key_sizes};
use rangekv_model_dynamo::value::DynamoValue;
use std::collections::BTreeMap;
use std::ops::Range;

const INVALID: &str = "Invalid KeyConditionExpression: ";

/// The keys that fulfil a key condition.
pub struct KeyBounds {
    /// The prefix of all keys of their partition.
    pub partition: Bytes,
    /// They lie side by side.
    pub keys: Range<Bytes>,
}

/// The clauses of a key condition, by their attributes. Each has its attribute on the left.
type Clauses<'a> = BTreeMap<&'a str, Condition>;

/// The keys under the id `table` that fulfil `condition`. `partition` and `sort` are the attributes of these keys.
///
/// The condition gives a value to each attribute of the partition key. It may go on with those of the sort key, from
/// the first one on and without a gap. Only the last of these may be compared otherwise than by `=`.
pub fn bounds(
    table: u32,
    partition: &[KeyAttribute],
    sort: &[KeyAttribute],
    condition: &Condition,
) -> Result<KeyBounds> {
    let mut parts = Vec::new();
    flatten(condition, &mut parts)?;
    let is_multi_attribute = partition.len() > 1 || sort.len() > 1;
    if parts.len() > 2 && !is_multi_attribute {
        return Err(unsupported());
    }
    let mut left = Clauses::new();
    for part in parts {
        if left.insert(attribute_of(part)?, oriented(part)).is_some() {
            return invalid(format!(
                "{INVALID}KeyConditionExpressions must only contain one condition per key"
            ));
        }
    }
    if is_multi_attribute {
        check_equalities(partition, sort, &left)?;
    }
    let sorted = left.len().saturating_sub(partition.len());
    let mut named = Vec::new();
    for key in partition.iter().chain(sort.iter().take(sorted)) {
        let part = left.remove(key.name.as_str());
        named.push((key, part.ok_or_else(|| missed(&key.name))?));
    }
    left.is_empty().ok_or_else(unsupported)?;
    let sizes: Vec<usize> = named.iter().map(|(_, part)| value_bytes(part)).collect();
    let (partition_sizes, sort_sizes) = sizes.split_at(partition.len());
    check_key_sizes(partition_sizes, sort_sizes).map_err(DynamoError::validation)?;
    let last = if sorted > 0 { named.pop() } else { None };
    let mut values = Vec::new();
    for (key, part) in named {
        let Condition::Compare(Comparator::Eq, _, value) = part else {
            return Err(unsupported());
        };
        values.push(literal(key, &value)?.clone());
    }
    let (of_partition, of_sort) = values.split_at(partition.len());
    let mut prefix = keys::partition_of(table, of_partition);
    let partition = Bytes::copy_from_slice(&prefix);
    of_sort
        .iter()
        .for_each(|value| keys::encode(value, &mut prefix));
    let keys = match last {
        Some((key, part)) => sort_bounds(&prefix, key, &part)?,
        None => partition.clone()..keys::after_prefix(&partition),
    };
    Ok(KeyBounds { partition, keys })
}

/// Refuses a condition on a multi-attribute key that lacks a `=`. DynamoDB has other words for such keys.
fn check_equalities(
    partition: &[KeyAttribute],
    sort: &[KeyAttribute],
    parts: &Clauses<'_>,
) -> Result<()> {
    let unequal = |keys: &[KeyAttribute]| {
        use Condition::Compare;
        let is_equal = |name: &str| matches!(parts.get(name), Some(Compare(Comparator::Eq, ..)));
        let names = keys.iter().map(|key| key.name.as_str());
        let names: Vec<&str> = names.filter(|name| !is_equal(name)).collect();
        (!names.is_empty()).then(|| names.join(", "))
    };
    let (count, most) = (parts.len(), partition.len() + sort.len());
    let last = sort.iter().rposition(|key| parts.contains_key(&*key.name));
    let why = if count > most {
        format!(
            "The number of query conditions ({count}) exceeds the number of key attributes defined in the schema ({most})"
        )
    } else if let Some(names) = unequal(partition) {
        format!("HASH key attributes {names} must have equality conditions specified in the query")
    } else if let Some((last, names)) =
        last.and_then(|at| Some((&sort[at].name, unequal(&sort[..at])?)))
    {
        format!(
            "RANGE key attributes {names} must have equality conditions specified in the query because a condition is present on key attribute {last}"
        )
    } else {
        return Ok(());
    };
    invalid(why)
}

/// The bytes of the largest value in a clause.
fn value_bytes(part: &Condition) -> usize {
    let bytes = |operand: &Operand| match operand {
        Operand::Value(value) => value.size(),
        _ => 0,
    };
    match part {
        Condition::Compare(_, _, value) | Condition::BeginsWith(_, value) => bytes(value),
        Condition::Between(_, low, high) => bytes(low).max(bytes(high)),
        _ => 0,
    }
}

fn missed(name: &str) -> DynamoError {
    DynamoError::validation(format!("Query condition missed key schema element: {name}"))
}

fn unsupported() -> DynamoError {
    DynamoError::validation("Query key condition not supported")
}

fn flatten<'a>(condition: &'a Condition, parts: &mut Vec<&'a Condition>) -> Result<()> {
    Err(operator(match condition {
        Condition::And(a, b) => return flatten(a, parts).and_then(|()| flatten(b, parts)),
        Condition::Or(..) => "OR",
        Condition::Not(..) => "NOT",
        Condition::In(..) => "IN",
        Condition::Compare(Comparator::Ne, ..) => "<>",
        Condition::Contains(..) => "contains",
        Condition::Exists(..) => "attribute_exists",
        Condition::NotExists(..) => "attribute_not_exists",
        Condition::Type(..) => "attribute_type",
        part => {
            parts.push(part);
            return Ok(());
        }
    }))
}

fn operator(name: &str) -> DynamoError {
    DynamoError::validation(format!(
        "{INVALID}Invalid operator used in KeyConditionExpression: {name}"
    ))
}

/// The attribute that a clause is about.
fn attribute_of(part: &Condition) -> Result<&str> {
    let (first, second) = match part {
        Condition::Compare(_, a, b) | Condition::BeginsWith(a, b) => (a, Some(b)),
        Condition::Between(a, ..) => (a, None),
        _ => return Err(unsupported()),
    };
    let path = match (first, second) {
        (Operand::Path(path), _) | (Operand::Value(_), Some(Operand::Path(path))) => path,
        (Operand::Size(_), _) | (_, Some(Operand::Size(_))) => return Err(operator("size")),
        _ => {
            return invalid(format!(
                "{INVALID}Invalid condition in KeyConditionExpression: a key attribute is required"
            ));
        }
    };
    if !path.steps.is_empty() {
        return invalid(format!(
            "{INVALID}KeyConditionExpressions cannot have conditions on nested attributes"
        ));
    }
    Ok(&path.attribute)
}

/// The condition with the attribute on the left.
fn oriented(part: &Condition) -> Condition {
    let Condition::Compare(comparator, a @ Operand::Value(_), b) = part else {
        return part.clone();
    };
    Condition::Compare(comparator.turned(), b.clone(), a.clone())
}

/// The value that `key` is compared with.
fn literal<'a>(key: &KeyAttribute, operand: &'a Operand) -> Result<&'a DynamoValue> {
    let Operand::Value(value) = operand else {
        return invalid(format!(
            "{INVALID}Invalid condition in KeyConditionExpression: Multiple attribute names used in one condition"
        ));
    };
    if !key.kind.fits(value) {
        return invalid_parameter("Condition parameter type does not match schema type");
    }
    key.check_not_empty(value)?;
    Ok(value)
}

fn sort_bounds(prefix: &[u8], key: &KeyAttribute, part: &Condition) -> Result<Range<Bytes>> {
    let at = |value: &Operand| -> Result<Vec<u8>> {
        let mut out = prefix.to_vec();
        keys::encode(literal(key, value)?, &mut out);
        Ok(out)
    };
    let first = || Bytes::copy_from_slice(prefix);
    let last = || keys::after_prefix(prefix);
    Ok(match part {
        Condition::Compare(comparator, _, value) => {
            let at = at(value)?;
            let behind = keys::after_prefix(&at);
            match comparator {
                Comparator::Eq => at.into()..behind,
                Comparator::Lt => first()..at.into(),
                Comparator::Le => first()..behind,
                Comparator::Gt => behind..last(),
                Comparator::Ge => at.into()..last(),
                Comparator::Ne => return Err(operator("<>")),
            }
        }
        Condition::Between(_, low, high) => at(low)?.into()..keys::after_prefix(&at(high)?),
        Condition::BeginsWith(_, value) => {
            let mut out = prefix.to_vec();
            match literal(key, value)? {
                DynamoValue::S(s) => keys::escape_open(s.as_bytes(), &mut out),
                DynamoValue::B(b) => keys::escape_open(b, &mut out),
                _ => return Err(unsupported()),
            }
            let behind = keys::after_prefix(&out);
            out.into()..behind
        }
        _ => return Err(unsupported()),
    })
}
