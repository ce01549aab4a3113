//! Whether an item fulfils a condition.
//!
//! A comparison with an attribute that does not exist is false, except `<>`, which is true.

use super::ast::{Comparator, Condition, Operand};
use crate::number::Number;
use crate::value::{DynamoValue, Item};
use rangekv_model::time_budget;
use std::borrow::Cow;
use std::cmp::Ordering;

/// What an operand counts as, whatever its size.
const OPERAND_BYTES: usize = 16 << 10;

/// Whether `item` (empty if there is none) fulfils `condition`.
pub fn holds(condition: &Condition, item: &Item) -> bool {
    // A value may have 400 KiB, and a condition hundreds of operands.
    time_budget::go_through(OPERAND_BYTES);
    match condition {
        Condition::Compare(comparator, a, b) => {
            compare(*comparator, operand(a, item), operand(b, item))
        }
        Condition::Between(a, low, high) => {
            let (a, low, high) = (operand(a, item), operand(low, item), operand(high, item));
            compare(Comparator::Ge, a.clone(), low) && compare(Comparator::Le, a, high)
        }
        Condition::In(a, list) => {
            let a = operand(a, item);
            a.is_some() && list.iter().any(|b| operand(b, item) == a)
        }
        Condition::Exists(path) => path.find(item).is_some(),
        Condition::NotExists(path) => path.find(item).is_none(),
        Condition::Type(a, name) => operand(a, item).is_some_and(|v| v.type_name() == name),
        Condition::BeginsWith(a, b) => {
            match (operand(a, item).as_deref(), operand(b, item).as_deref()) {
                (Some(DynamoValue::S(a)), Some(DynamoValue::S(b))) => a.starts_with(&**b),
                (Some(DynamoValue::B(a)), Some(DynamoValue::B(b))) => a.starts_with(b),
                _ => false,
            }
        }
        Condition::Contains(a, b) => match (operand(a, item), operand(b, item)) {
            (Some(a), Some(b)) => contains(&a, &b),
            _ => false,
        },
        Condition::And(a, b) => holds(a, item) && holds(b, item),
        Condition::Or(a, b) => holds(a, item) || holds(b, item),
        Condition::Not(a) => !holds(a, item),
    }
}

fn operand<'a>(operand: &'a Operand, item: &'a Item) -> Option<Cow<'a, DynamoValue>> {
    match operand {
        Operand::Path(path) => path.find(item).map(Cow::Borrowed),
        Operand::Value(value) => Some(Cow::Borrowed(value)),
        Operand::Size(path) => {
            let length = path.find(item)?.length()?;
            Some(Cow::Owned(DynamoValue::N(Number::from(length))))
        }
    }
}

fn compare(
    comparator: Comparator,
    a: Option<Cow<'_, DynamoValue>>,
    b: Option<Cow<'_, DynamoValue>>,
) -> bool {
    let (Some(a), Some(b)) = (a, b) else {
        return comparator == Comparator::Ne;
    };
    let ordered = |holds: fn(Ordering) -> bool| a.compare(&b).is_some_and(holds);
    match comparator {
        Comparator::Eq => a == b,
        Comparator::Ne => a != b,
        Comparator::Lt => ordered(Ordering::is_lt),
        Comparator::Le => ordered(Ordering::is_le),
        Comparator::Gt => ordered(Ordering::is_gt),
        Comparator::Ge => ordered(Ordering::is_ge),
    }
}

/// Whether a string or binary contains `b`, or a list or set has the element `b`.
fn contains(a: &DynamoValue, b: &DynamoValue) -> bool {
    match (a, b) {
        (DynamoValue::S(a), DynamoValue::S(b)) => a.contains(&**b),
        (DynamoValue::B(a), DynamoValue::B(b)) => memchr::memmem::find(a, b).is_some(),
        (DynamoValue::L(list), b) => list.contains(b),
        (DynamoValue::Ss(set), DynamoValue::S(b)) => set.contains(b),
        (DynamoValue::Ns(set), DynamoValue::N(b)) => set.contains(b),
        (DynamoValue::Bs(set), DynamoValue::B(b)) => set.contains(b),
        _ => false,
    }
}
