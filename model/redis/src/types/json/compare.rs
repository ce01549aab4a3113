//! Compares values, for filters and for `JSON.ARRINDEX`.

use super::Json;
use super::work_limit::JsonWorkBudget;
use crate::types::data_type::TypeResult;
use std::cmp::Ordering;

/// Whether 1 equals 1.0.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NumberEquality {
    ByValue,
    ByValueAndType,
}

/// Numbers and strings have an order. Other values are equal, or else the answer is `None`.
pub(super) fn order(
    work: &JsonWorkBudget,
    left: &Json,
    right: &Json,
    numbers: NumberEquality,
) -> TypeResult<Option<Ordering>> {
    work.charge(1)?;
    let differ =
        |left, right| order(work, left, right, numbers).map(|it| it != Some(Ordering::Equal));
    match (left, right) {
        (Json::Number(left), Json::Number(right)) => {
            return Ok(match (left.as_i128(), right.as_i128()) {
                (Some(left), Some(right)) => Some(left.cmp(&right)),
                (Some(_), None) | (None, Some(_)) if numbers == NumberEquality::ByValueAndType => {
                    None
                }
                _ => left.as_f64().partial_cmp(&right.as_f64()),
            });
        }
        (Json::String(left), Json::String(right)) => {
            work.charge_text(left.len().min(right.len()))?;
            return Ok(Some(left.cmp(right)));
        }
        (Json::Array(left), Json::Array(right)) if left.len() == right.len() => {
            for (left, right) in left.iter().zip(right) {
                if differ(left, right)? {
                    return Ok(None);
                }
            }
        }
        (Json::Object(left), Json::Object(right)) if left.len() == right.len() => {
            for (name, left) in left {
                work.charge_text(name.len())?;
                if right.get(name).map_or(Ok(true), |it| differ(left, it))? {
                    return Ok(None);
                }
            }
        }
        (Json::Bool(left), Json::Bool(right)) if left == right => {}
        (Json::Null, Json::Null) => {}
        _ => return Ok(None),
    }
    Ok(Some(Ordering::Equal))
}
