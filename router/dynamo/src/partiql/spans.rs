//! Finds the spans of partitions that a `SELECT` must read.
//!
//! Invariants: every item that fulfils the `WHERE` lies in a span, and no item lies in two. A span may hold other items
//! as well, so the `WHERE` is still evaluated for each.

use super::single_item::check_type;
use super::statement::{WhereClause, is_attribute};
use super::to_expressions::ExpressionWriter;
use super::{Result, invalid};
use crate::error::invalid_parameter;
use BeforeOrAfter::{After, Before};
use SortKeyBound::{At, First, Last};
use rangekv_model_dynamo::expr::ast::{Comparator, Condition, Operand};
use rangekv_model_dynamo::schema::KeySchema;
use rangekv_model_dynamo::value::{DynamoValue, Item};
use std::cmp::Ordering;

/// Most spans of a statement, as in DynamoDB.
const SPANS_MAX: usize = 50;
/// Most spans of a part of a statement. This bounds the work for a product of lists.
const PART_SPANS_MAX: usize = 200;
/// Most bytes of a value that is copied into spans. No key is longer.
const VALUE_BYTES_MAX: usize = rangekv_model_dynamo::schema::PARTITION_KEY_BYTES_MAX;

const TOO_MANY: &str = "Too many decomposed read operations for a given query.";

/// The items of a partition whose sort keys lie between two cuts. It is never empty.
#[derive(Clone)]
pub struct SortKeySpan {
    /// `None` = every partition. [`of`] returns no such span.
    pub partition: Option<KeyAttributeValue>,
    low: SortKeyBound,
    high: SortKeyBound,
}

/// The value of a key attribute. Only values of the same type are ever compared.
#[derive(Clone, PartialEq, Eq)]
pub struct KeyAttributeValue(DynamoValue);

impl Ord for KeyAttributeValue {
    fn cmp(&self, other: &KeyAttributeValue) -> Ordering {
        self.0.compare(&other.0).unwrap_or(Ordering::Equal)
    }
}

impl PartialOrd for KeyAttributeValue {
    fn partial_cmp(&self, other: &KeyAttributeValue) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A place between two sort keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum SortKeyBound {
    First,
    At(KeyAttributeValue, BeforeOrAfter),
    Last,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum BeforeOrAfter {
    Before,
    After,
}

const EVERYTHING: SortKeySpan = SortKeySpan {
    partition: None,
    low: First,
    high: Last,
};

/// Whether a `WHERE` lists the values that the partition key, called `name`, may have.
pub fn is_keyed(clauses: &[WhereClause], name: &str) -> bool {
    let mut conditions = clauses.iter().map(|clause| &clause.condition);
    conditions.any(|condition| names_partitions(condition, name))
}

/// The spans of a `WHERE`; `None` if it does not name the partitions. Partitions come in the order of the statement,
/// and the spans of one partition in ascending order.
pub fn of(clauses: &[WhereClause], schema: &KeySchema) -> Result<Option<Vec<SortKeySpan>>> {
    if !is_keyed(clauses, &schema.partition.name) {
        return Ok(None);
    }
    let mut all = vec![EVERYTHING];
    for clause in clauses {
        all = intersection(&all, &spans(&clause.condition, schema)?)?;
    }
    if all.len() > SPANS_MAX {
        return invalid(TOO_MANY);
    }
    Ok(Some(all))
}

impl SortKeySpan {
    /// The key condition of a `Query` that reads the span. With two bounds it reads both, even if they lie outside.
    pub fn key_condition(&self, schema: &KeySchema, writer: &mut ExpressionWriter) -> String {
        let mut parts = Vec::new();
        if let Some(KeyAttributeValue(value)) = &self.partition {
            let name = writer.name(&schema.partition.name);
            parts.push(format!("{name} = {}", writer.value(value)));
        }
        let mut value = |key: &KeyAttributeValue| writer.value(&key.0);
        let bounds = match (&self.low, &self.high) {
            (At(low, _), At(high, _)) => {
                Some(format!("BETWEEN {} AND {}", value(low), value(high)))
            }
            (At(low, Before), _) => Some(format!(">= {}", value(low))),
            (At(low, After), _) => Some(format!("> {}", value(low))),
            (_, At(high, Before)) => Some(format!("< {}", value(high))),
            (_, At(high, After)) => Some(format!("<= {}", value(high))),
            _ => None,
        };
        if let (Some(sort), Some(bounds)) = (&schema.sort, bounds) {
            parts.push(format!("{} {bounds}", writer.name(&sort.name)));
        }
        parts.join(" AND ")
    }

    /// Whether an item of the span's partition lies in the span.
    pub fn contains(&self, schema: &KeySchema, item: &Item) -> bool {
        let sort = schema.sort.as_ref().and_then(|sort| item.get(&sort.name));
        sort.is_none_or(|value| (&self.low..&self.high).contains(&&cut(value, Before)))
    }

    /// Whether all items of the span have the same key.
    pub fn is_point(&self, schema: &KeySchema) -> bool {
        schema.sort.is_none()
            || matches!((&self.low, &self.high), (At(low, _), At(high, _)) if low == high)
    }
}

fn names_partitions(condition: &Condition, name: &str) -> bool {
    let is_value = |operand: &Operand| matches!(operand, Operand::Value(_));
    match condition {
        Condition::And(a, b) => names_partitions(a, name) || names_partitions(b, name),
        Condition::Or(a, b) => names_partitions(a, name) && names_partitions(b, name),
        Condition::Compare(Comparator::Eq, a, Operand::Value(_))
        | Condition::Compare(Comparator::Eq, Operand::Value(_), a) => is_attribute(a, name),
        Condition::In(a, list) => is_attribute(a, name) && list.iter().all(is_value),
        _ => false,
    }
}

fn spans(condition: &Condition, schema: &KeySchema) -> Result<Vec<SortKeySpan>> {
    let compared = |comparator, a, b: &Operand| comparison(schema, comparator, a, b);
    match condition {
        Condition::And(a, b) => intersection(&spans(a, schema)?, &spans(b, schema)?),
        Condition::Or(a, b) => union(spans(a, schema)?.into_iter().chain(spans(b, schema)?)),
        Condition::Compare(comparator, a @ Operand::Value(_), b) => {
            Ok(vec![compared(comparator.turned(), b, a)?])
        }
        Condition::Compare(comparator, a, b) => Ok(vec![compared(*comparator, a, b)?]),
        Condition::In(a, list) => {
            let equal = list.iter().map(|b| compared(Comparator::Eq, a, b));
            union(equal.collect::<Result<Vec<_>>>()?)
        }
        Condition::Between(a, low, high) => intersection(
            &[compared(Comparator::Ge, a, low)?],
            &[compared(Comparator::Le, a, high)?],
        ),
        Condition::BeginsWith(a, low @ Operand::Value(prefix)) => {
            let high = match after_prefix(prefix) {
                Some(end) => compared(Comparator::Lt, a, &Operand::Value(end))?,
                None => EVERYTHING,
            };
            intersection(&[compared(Comparator::Ge, a, low)?], &[high])
        }
        _ => Ok(vec![EVERYTHING]),
    }
}

fn comparison(
    schema: &KeySchema,
    comparator: Comparator,
    a: &Operand,
    b: &Operand,
) -> Result<SortKeySpan> {
    let key = schema.attributes().find(|key| is_attribute(a, &key.name));
    let (Some(key), Operand::Value(value), false) = (key, b, comparator == Comparator::Ne) else {
        return Ok(EVERYTHING);
    };
    check_type(key, value)?;
    if value.size() > VALUE_BYTES_MAX {
        return invalid_parameter(format!(
            "Size of key {} has exceeded the maximum size limit",
            key.name
        ));
    }
    if *key == schema.partition {
        let partition = (comparator == Comparator::Eq).then(|| KeyAttributeValue(value.clone()));
        return Ok(SortKeySpan {
            partition,
            ..EVERYTHING
        });
    }
    let (low, high) = match comparator {
        Comparator::Eq => (cut(value, Before), cut(value, After)),
        // A key condition takes no empty value.
        _ if value.length() == Some(0) => return Ok(EVERYTHING),
        Comparator::Lt => (First, cut(value, Before)),
        Comparator::Le => (First, cut(value, After)),
        Comparator::Gt => (cut(value, After), Last),
        Comparator::Ge => (cut(value, Before), Last),
        Comparator::Ne => return Ok(EVERYTHING),
    };
    Ok(SortKeySpan {
        partition: None,
        low,
        high,
    })
}

fn cut(value: &DynamoValue, side: BeforeOrAfter) -> SortKeyBound {
    At(KeyAttributeValue(value.clone()), side)
}

/// The least value that is greater than all values with this prefix, if there is one.
fn after_prefix(prefix: &DynamoValue) -> Option<DynamoValue> {
    match prefix {
        DynamoValue::S(text) => {
            let mut text = text.trim_end_matches(char::MAX).to_owned();
            let next = (text.pop()?..=char::MAX).nth(1)?;
            text.push(next);
            Some(DynamoValue::S(text))
        }
        DynamoValue::B(bytes) => {
            let end = rangekv_model_dynamo::keys::after_prefix(bytes);
            (!end.is_empty()).then_some(DynamoValue::B(end))
        }
        _ => None,
    }
}

fn intersection(left: &[SortKeySpan], right: &[SortKeySpan]) -> Result<Vec<SortKeySpan>> {
    let pairs = left.iter().flat_map(|a| right.iter().map(move |b| (a, b)));
    union(pairs.filter_map(|(a, b)| {
        let (low, high) = ((&a.low).max(&b.low), (&a.high).min(&b.high));
        let partition = match (&a.partition, &b.partition) {
            (Some(a), Some(b)) if a != b => return None,
            (a, b) => a.as_ref().or(b.as_ref()),
        };
        (low < high).then(|| SortKeySpan {
            partition: partition.cloned(),
            low: low.clone(),
            high: high.clone(),
        })
    }))
}

/// Sorts the spans, and joins those that overlap.
fn union(spans: impl IntoIterator<Item = SortKeySpan>) -> Result<Vec<SortKeySpan>> {
    let spans: Vec<SortKeySpan> = spans.into_iter().take(PART_SPANS_MAX + 1).collect();
    if spans.len() > PART_SPANS_MAX {
        return invalid(TOO_MANY);
    }
    let mut sorted: Vec<&SortKeySpan> = spans.iter().collect();
    let first = |of: &SortKeySpan| spans.iter().position(|it| it.partition == of.partition);
    sorted.sort_by_cached_key(|span| (first(span), &span.low));
    let mut joined: Vec<SortKeySpan> = Vec::new();
    for span in sorted {
        match joined.last_mut() {
            Some(last) if last.partition == span.partition && span.low <= last.high => {
                last.high = (&last.high).max(&span.high).clone();
            }
            _ => joined.push(span.clone()),
        }
    }
    Ok(joined)
}
