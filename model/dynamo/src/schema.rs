//! The key schema of a table.

use super::value::{DynamoValue, Item};

/// Most bytes of a partition key.
pub const PARTITION_KEY_BYTES_MAX: usize = 2048;
/// Most bytes of a sort key.
pub const SORT_KEY_BYTES_MAX: usize = 1024;

/// A part of every error about an empty key, of a table or of an index. The value's type follows.
pub const EMPTY_KEY: &str = "The AttributeValue for a key attribute cannot contain an empty";

/// Why an operation can't be carried out on an item, in DynamoDB's words.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidOperation {
    /// A key of a table or of an index is empty. That makes a whole transaction invalid.
    #[error("{0}")]
    EmptyKey(String),
    /// Any other reason. It cancels a transaction.
    #[error("{0}")]
    Other(String),
}

impl From<String> for InvalidOperation {
    fn from(why: String) -> Self {
        InvalidOperation::Other(why)
    }
}

/// The type of a key attribute.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "named as the variants of `DynamoValue`")]
pub enum KeyType {
    S,
    N,
    B,
}

impl KeyType {
    /// Its name in requests.
    pub fn name(self) -> &'static str {
        match self {
            KeyType::S => "S",
            KeyType::N => "N",
            KeyType::B => "B",
        }
    }

    /// The type called `name`.
    pub fn named(name: &str) -> Option<KeyType> {
        let mut all = [KeyType::S, KeyType::N, KeyType::B].into_iter();
        all.find(|kind| kind.name() == name)
    }

    /// Whether `value` is of this type.
    pub fn fits(self, value: &DynamoValue) -> bool {
        value.type_name() == self.name()
    }
}

/// An attribute that every item must have, since it is a part of the item's key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyAttribute {
    /// The attribute's name in items.
    pub name: String,
    /// The only type that its values may have.
    pub kind: KeyType,
}

impl KeyAttribute {
    /// Refuses an empty string or binary as its value.
    pub fn check_not_empty(&self, value: &DynamoValue) -> Result<(), InvalidOperation> {
        value.empty_kind().map_or(Ok(()), |kind| {
            Err(InvalidOperation::EmptyKey(format!(
                "One or more parameter values are not valid. {EMPTY_KEY} {kind} value. Key: {}",
                self.name
            )))
        })
    }
}

/// The attributes that identify an item.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeySchema {
    /// Decides the partition of an item (HASH).
    pub partition: KeyAttribute,
    /// Orders the items of a partition (RANGE), if partitions have more than one item.
    pub sort: Option<KeyAttribute>,
}

impl KeySchema {
    /// The attributes, partition key first.
    pub fn attributes(&self) -> impl Iterator<Item = &KeyAttribute> {
        std::iter::once(&self.partition).chain(&self.sort)
    }

    /// The key attributes of `item`.
    pub fn key_in(&self, item: &Item) -> Item {
        let key = item.iter().filter(|(name, _)| self.find(name).is_some());
        key.map(|(name, v)| (name.clone(), v.clone())).collect()
    }

    /// The attribute called `name`.
    pub fn find(&self, name: &str) -> Option<&KeyAttribute> {
        self.attributes().find(|a| a.name == name)
    }
}

/// Refuses a key that is too large, in DynamoDB's words. The arguments have the bytes of each attribute of the partition
/// key, and of the sort key. The bounds hold for their sums.
pub fn check_key_sizes(partition: &[usize], sort: &[usize]) -> Result<(), String> {
    let why = if partition.iter().any(|one| *one > PARTITION_KEY_BYTES_MAX) {
        // DynamoDB has no blank before the number.
        format!(
            "Size of hashkey has exceeded the maximum size limit of{PARTITION_KEY_BYTES_MAX} bytes"
        )
    } else if partition.iter().sum::<usize>() > PARTITION_KEY_BYTES_MAX {
        format!(
            "Aggregated size of all hash keys has exceeded the size limit of {PARTITION_KEY_BYTES_MAX} bytes"
        )
    } else if sort.iter().sum::<usize>() > SORT_KEY_BYTES_MAX {
        format!(
            "Aggregated size of all range keys has exceeded the size limit of {SORT_KEY_BYTES_MAX} bytes"
        )
    } else {
        return Ok(());
    };
    Err(format!("One or more parameter values were invalid: {why}"))
}
