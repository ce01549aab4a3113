//! Secondary indexes: which entry an item has in one.
//!
//! An index is laid out like a table, under an id of its own. Local and global indexes are stored alike:
//!
//! ```text
//! 0x40 | index id | hash of the partition attributes | partition attributes | sort attributes | the item's key attributes
//! ```
//!
//! The record of an entry is an item with the projected attributes. So a page reads an index as it reads a table.

use super::expr::ast::{ParsedUpdate, SetOperand};
use super::keys;
use super::schema::{EMPTY_KEY, InvalidOperation, KeyAttribute, KeySchema, check_key_sizes};
use super::schema::{PARTITION_KEY_BYTES_MAX, SORT_KEY_BYTES_MAX};
use super::value::{DynamoValue, Item};
use bytes::Bytes;

/// The definition of a secondary index, as evaluation needs it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SecondaryIndex {
    /// Stands for a table in the keys of its entries.
    pub id: u32,
    /// Errors name it.
    pub name: String,
    /// The attributes of its partition key, 1 to 4.
    pub partition: Vec<KeyAttribute>,
    /// The attributes of its sort key, 0 to 4.
    pub sort: Vec<KeyAttribute>,
    /// The attributes that entries have besides the keys of index and table; `None` = all.
    pub included: Option<Vec<String>>,
    /// Whether items that are older than the index may still lack their entries.
    pub is_filling: bool,
}

/// Why a value can't be a key of an index.
enum InvalidIndexKey {
    Type,
    /// `string` or `binary`.
    Empty(&'static str),
    /// The most bytes.
    Size(usize),
}

/// A key attribute, a value that does not fit it, and the reason.
type InvalidValue<'a> = (&'a KeyAttribute, &'a DynamoValue, InvalidIndexKey);

impl SecondaryIndex {
    /// The key attributes, those of the partition key first.
    pub fn attributes(&self) -> impl Iterator<Item = &KeyAttribute> {
        self.partition.iter().chain(&self.sort)
    }

    /// Whether entries have the attribute `name`, if their items have it.
    pub fn projects(&self, table: &KeySchema, name: &str) -> bool {
        let mut keys = self.attributes().chain(table.attributes());
        match &self.included {
            None => true,
            Some(included) => keys.any(|a| a.name == name) || included.iter().any(|a| a == name),
        }
    }

    /// The attributes of `item` that its entry has.
    pub fn project(&self, table: &KeySchema, item: &Item) -> Item {
        let kept = item.iter().filter(|(name, _)| self.projects(table, name));
        kept.map(|(name, v)| (name.clone(), v.clone())).collect()
    }

    /// The key of the entry of `item`. `None`: it has no entry, because a key attribute is absent or does not fit.
    pub fn key_of(&self, table: &KeySchema, item: &Item) -> Option<Bytes> {
        if self.invalid_keys(|name| item.get(name)).next().is_some() {
            return None;
        }
        let value = |a: &KeyAttribute| item.get(&a.name).filter(|value| a.kind.fits(value));
        let partition: Option<Vec<&DynamoValue>> = self.partition.iter().map(value).collect();
        let mut key = keys::partition_of(self.id, partition?);
        for attribute in self.sort.iter().chain(table.attributes()) {
            keys::encode(value(attribute)?, &mut key);
        }
        Some(key.into())
    }

    /// Refuses a whole item with a value that can't be a key of this index. Errors here and below are in DynamoDB's words.
    pub fn check(&self, item: &Item) -> Result<(), InvalidOperation> {
        match self.invalid_keys(|name| item.get(name)).next() {
            Some(found) => Err(self.refusal(found)),
            None => self.check_sums(item),
        }
    }

    /// Refuses an update that assigns a value of the wrong type or size to a key attribute. This needs no item.
    pub fn check_assignments(&self, update: &ParsedUpdate) -> Result<(), InvalidOperation> {
        let assigned = |name: &str| {
            update.set.iter().find_map(|(path, operand)| match operand {
                SetOperand::Value(value) if path.attribute == name && path.steps.is_empty() => {
                    Some(value)
                }
                _ => None,
            })
        };
        let mut invalid_keys = self.invalid_keys(assigned);
        match invalid_keys
            .find(|(.., invalid_key)| !matches!(invalid_key, InvalidIndexKey::Empty(_)))
        {
            Some(found) => Err(self.refusal(found)),
            None => Ok(()),
        }
    }

    /// Refuses the result of an update. Values that the item had `before` are not checked: they may be older than the index.
    pub fn check_updated(
        &self,
        item: &Item,
        before: Option<&Item>,
    ) -> Result<(), InvalidOperation> {
        const ATTEMPTED: &str = "The update expression attempted to update";
        let changed = |name: &str| {
            let old = before.and_then(|old| old.get(name));
            item.get(name).filter(|value| old != Some(*value))
        };
        let too_large = || {
            InvalidOperation::Other(format!(
                "{ATTEMPTED} the secondary index key beyond allowed size limits"
            ))
        };
        match self
            .invalid_keys(changed)
            .next()
            .map(|(.., invalid_key)| invalid_key)
        {
            Some(InvalidIndexKey::Type) => {
                Err(format!("{ATTEMPTED} the secondary index key to unsupported type").into())
            }
            Some(InvalidIndexKey::Empty(what)) => Err(InvalidOperation::EmptyKey(format!(
                "One or more parameter values are not valid. {ATTEMPTED} a secondary index key to a value that is not supported. {EMPTY_KEY} {what} value."
            ))),
            Some(InvalidIndexKey::Size(_)) => Err(too_large()),
            None if self.attributes().all(|key| changed(&key.name).is_none()) => Ok(()),
            // An item with an older value that does not fit gets no entry.
            None if self.invalid_keys(|name| item.get(name)).next().is_some() => Ok(()),
            None => self.check_sums(item).map_err(|_| too_large()),
        }
    }

    /// Refuses an item whose key attributes are too large together. An older such item has an entry all the same.
    fn check_sums(&self, item: &Item) -> Result<(), InvalidOperation> {
        if self.partition.len() == 1 && self.sort.len() <= 1 {
            return Ok(());
        }
        let sizes = |keys: &[KeyAttribute]| -> Option<Vec<usize>> {
            let size = |key: &KeyAttribute| item.get(&key.name).map(DynamoValue::size);
            keys.iter().map(size).collect()
        };
        let both = sizes(&self.partition).zip(sizes(&self.sort));
        both.map_or(Ok(()), |(partition, sort)| {
            check_key_sizes(&partition, &sort).map_err(InvalidOperation::Other)
        })
    }

    /// The key attributes for which `value_of` has a value that does not fit.
    fn invalid_keys<'a>(
        &'a self,
        value_of: impl Fn(&str) -> Option<&'a DynamoValue> + 'a,
    ) -> impl Iterator<Item = InvalidValue<'a>> {
        let partition = self.partition.iter().map(|a| (a, PARTITION_KEY_BYTES_MAX));
        let sort = self.sort.iter().map(|a| (a, SORT_KEY_BYTES_MAX));
        partition.chain(sort).filter_map(move |(key, bytes_max)| {
            let value = value_of(&key.name)?;
            let invalid_key = match value.empty_kind() {
                _ if !key.kind.fits(value) => InvalidIndexKey::Type,
                Some(kind) => InvalidIndexKey::Empty(kind),
                None if value.size() > bytes_max => InvalidIndexKey::Size(bytes_max),
                None => return None,
            };
            Some((key, value, invalid_key))
        })
    }

    fn refusal(&self, (key, value, invalid_key): InvalidValue<'_>) -> InvalidOperation {
        let (index, name) = (&self.name, &key.name);
        match invalid_key {
            InvalidIndexKey::Type => InvalidOperation::Other(format!(
                "One or more parameter values were invalid: Type mismatch for Index Key {name} Expected: {} Actual: {} IndexName: {index}",
                key.kind.name(),
                value.type_name()
            )),
            InvalidIndexKey::Empty(what) => InvalidOperation::EmptyKey(format!(
                "One or more parameter values are not valid. A value specified for a secondary index key is not supported. {EMPTY_KEY} {what} value. IndexName: {index}, IndexKey: {name}"
            )),
            InvalidIndexKey::Size(bytes_max) => InvalidOperation::Other(format!(
                "One or more parameter values were invalid: Size limit exceeded for Index Key {name} Actual Size: {} bytes Max Size: {bytes_max} bytes IndexName: {index}",
                value.size()
            )),
        }
    }
}
