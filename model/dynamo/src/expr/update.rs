//! Applies an update to an item.
//!
//! All right-hand sides see the item as it was. An update that can't be carried out changes nothing.

use super::ast::{ParsedUpdate, SetOperand};
use super::path::{DocumentPath, PathStep};
use crate::number::NumberError;
use crate::value::{DynamoValue, ITEM_BYTES_MAX, Item};
use std::collections::BTreeMap;

/// Why an update can't be carried out on an item. The words are DynamoDB's.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UpdateError {
    /// A right-hand side names an attribute that is not there.
    #[error("The provided expression refers to an attribute that does not exist in the item")]
    Missing,
    /// A map or list that a path goes through is not there.
    #[error("The document path provided in the update expression is invalid for update")]
    Path,
    /// A number is needed, or a list, or a set of the same type.
    #[error("An operand in the update expression has an incorrect data type")]
    Type,
    /// The item would have more than [`ITEM_BYTES_MAX`] bytes.
    #[error("Item size to update has exceeded the maximum allowed size")]
    TooLarge,
    /// A sum is out of bounds.
    #[error(transparent)]
    Number(#[from] NumberError),
}

type Result<T> = std::result::Result<T, UpdateError>;

/// The item that `update` makes of `item`.
pub fn apply(update: &ParsedUpdate, item: &Item) -> Result<Item> {
    let mut puts: Vec<(&DocumentPath, DynamoValue)> = Vec::new();
    let mut gone: Vec<&DocumentPath> = update.remove.iter().collect();
    let mut budget = UpdateCopyBudget(2 * ITEM_BYTES_MAX);
    for (path, value) in &update.set {
        puts.push((path, evaluate(value, item, &mut budget)?));
    }
    for (path, value) in &update.add {
        puts.push((path, add(path.find(item), &budget.copy(value)?)?));
    }
    for (path, value) in &update.delete {
        let Some(old) = path.find(item) else {
            check_parent(item, path)?;
            continue;
        };
        match subtract(old, value)? {
            Some(rest) => puts.push((path, rest)),
            None => gone.push(path),
        }
    }
    // Paths refer to the item as it was ("Using multiple update expressions", Amazon DynamoDB
    // Developer Guide). So lists first grow by the elements that are put behind their end, in the
    // order of the indexes. Then they lose elements, from the end.
    let mut new = item.clone();
    puts.sort_by_key(|(path, _)| *path);
    for (path, value) in puts {
        put(&mut new, path, value)?;
    }
    gone.sort();
    for path in gone.into_iter().rev() {
        remove(&mut new, path)?;
    }
    Ok(new)
}

/// Bytes that an update may still copy. Nearly all of them end in the new item, so an update that copies twice the most
/// of an item would be refused anyway. It must be refused before it has made the copies.
struct UpdateCopyBudget(usize);

impl UpdateCopyBudget {
    fn copy(&mut self, value: &DynamoValue) -> Result<DynamoValue> {
        let left = self.0.checked_sub(value.size());
        self.0 = left.ok_or(UpdateError::TooLarge)?;
        Ok(value.clone())
    }
}

fn evaluate(
    operand: &SetOperand,
    item: &Item,
    budget: &mut UpdateCopyBudget,
) -> Result<DynamoValue> {
    Ok(match operand {
        SetOperand::Value(value) => budget.copy(value)?,
        SetOperand::Path(path) => budget.copy(path.find(item).ok_or(UpdateError::Missing)?)?,
        SetOperand::IfNotExists(path, otherwise) => match path.find(item) {
            Some(value) => budget.copy(value)?,
            None => evaluate(otherwise, item, budget)?,
        },
        SetOperand::ListAppend(a, b) => {
            match (evaluate(a, item, budget)?, evaluate(b, item, budget)?) {
                (DynamoValue::L(mut a), DynamoValue::L(b)) => {
                    a.extend(b);
                    DynamoValue::L(a)
                }
                _ => return Err(UpdateError::Type),
            }
        }
        SetOperand::Plus(a, b) | SetOperand::Minus(a, b) => {
            let is_plus = matches!(operand, SetOperand::Plus(..));
            match (evaluate(a, item, budget)?, evaluate(b, item, budget)?) {
                (DynamoValue::N(a), DynamoValue::N(b)) if is_plus => DynamoValue::N(a.plus(b)?),
                (DynamoValue::N(a), DynamoValue::N(b)) => DynamoValue::N(a.plus(b.negate())?),
                _ => return Err(UpdateError::Type),
            }
        }
    })
}

fn add(old: Option<&DynamoValue>, value: &DynamoValue) -> Result<DynamoValue> {
    Ok(match (old, value) {
        (None, value) => value.clone(),
        (Some(DynamoValue::N(a)), DynamoValue::N(b)) => DynamoValue::N(a.plus(*b)?),
        (Some(DynamoValue::Ss(a)), DynamoValue::Ss(b)) => DynamoValue::Ss(a | b),
        (Some(DynamoValue::Ns(a)), DynamoValue::Ns(b)) => DynamoValue::Ns(a | b),
        (Some(DynamoValue::Bs(a)), DynamoValue::Bs(b)) => DynamoValue::Bs(a | b),
        _ => return Err(UpdateError::Type),
    })
}

/// `None` if no element is left, because there are no empty sets.
fn subtract(old: &DynamoValue, value: &DynamoValue) -> Result<Option<DynamoValue>> {
    let rest = match (old, value) {
        (DynamoValue::Ss(a), DynamoValue::Ss(b)) => DynamoValue::Ss(a - b),
        (DynamoValue::Ns(a), DynamoValue::Ns(b)) => DynamoValue::Ns(a - b),
        (DynamoValue::Bs(a), DynamoValue::Bs(b)) => DynamoValue::Bs(a - b),
        _ => return Err(UpdateError::Type),
    };
    Ok((rest.length() != Some(0)).then_some(rest))
}

/// The map or list that the last step of a path leads into.
enum ParentContainer<'a> {
    Map(&'a mut BTreeMap<String, DynamoValue>, &'a str),
    List(&'a mut Vec<DynamoValue>, usize),
}

fn parent<'a>(item: &'a mut Item, path: &'a DocumentPath) -> Result<ParentContainer<'a>> {
    let Some((last, through)) = path.steps.split_last() else {
        return Ok(ParentContainer::Map(item, &path.attribute));
    };
    let mut value = item.get_mut(&path.attribute).ok_or(UpdateError::Path)?;
    for step in through {
        value = match (step, value) {
            (PathStep::Name(name), DynamoValue::M(map)) => map.get_mut(name),
            (PathStep::Index(index), DynamoValue::L(list)) => list.get_mut(*index),
            _ => None,
        }
        .ok_or(UpdateError::Path)?;
    }
    match (last, value) {
        (PathStep::Name(name), DynamoValue::M(map)) => Ok(ParentContainer::Map(map, name)),
        (PathStep::Index(index), DynamoValue::L(list)) => Ok(ParentContainer::List(list, *index)),
        _ => Err(UpdateError::Path),
    }
}

fn check_parent(item: &Item, path: &DocumentPath) -> Result<()> {
    let Some((last, through)) = path.steps.split_last() else {
        return Ok(());
    };
    let parent = DocumentPath {
        attribute: path.attribute.clone(),
        steps: through.to_vec(),
    };
    match (last, parent.find(item)) {
        (PathStep::Name(_), Some(DynamoValue::M(_)))
        | (PathStep::Index(_), Some(DynamoValue::L(_))) => Ok(()),
        _ => Err(UpdateError::Path),
    }
}

fn put(item: &mut Item, path: &DocumentPath, value: DynamoValue) -> Result<()> {
    match parent(item, path)? {
        ParentContainer::Map(map, name) => {
            map.insert(name.to_owned(), value);
        }
        ParentContainer::List(list, index) if index < list.len() => list[index] = value,
        ParentContainer::List(list, _) => list.push(value),
    }
    Ok(())
}

/// An attribute that does not exist can be removed, but its parent must exist.
fn remove(item: &mut Item, path: &DocumentPath) -> Result<()> {
    match parent(item, path)? {
        ParentContainer::Map(map, name) => {
            map.remove(name);
        }
        ParentContainer::List(list, index) if index < list.len() => {
            list.remove(index);
        }
        ParentContainer::List(..) => {}
    }
    Ok(())
}
