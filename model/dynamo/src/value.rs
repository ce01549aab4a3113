//! Attribute values and items, and their sizes as DynamoDB counts them.

use super::number::Number;
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

/// An item: attribute values by name.
pub type Item = BTreeMap<String, DynamoValue>;

/// The most bytes of an item ("Item size", Amazon DynamoDB Developer Guide).
pub const ITEM_BYTES_MAX: usize = 400 * 1024;

/// The most bytes of the name of an attribute, or of a key in a map. The least is 1.
pub const NAME_BYTES_MAX: usize = 65_535;

/// How deep lists and maps may be nested.
pub const DEPTH_MAX: usize = 32;

/// The names of all types, in the order in which DynamoDB's errors list them.
pub const TYPE_NAMES: [&str; 10] = ["S", "SS", "N", "NS", "B", "BS", "BOOL", "NULL", "L", "M"];

/// One attribute's value. Sets are never empty.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "named as DynamoDB names its types")]
pub enum DynamoValue {
    S(String),
    N(Number),
    B(Bytes),
    Bool(bool),
    Null,
    L(Vec<DynamoValue>),
    M(BTreeMap<String, DynamoValue>),
    Ss(BTreeSet<String>),
    Ns(BTreeSet<Number>),
    Bs(BTreeSet<Bytes>),
}

impl DynamoValue {
    /// The type's name in requests.
    pub fn type_name(&self) -> &'static str {
        match self {
            DynamoValue::S(_) => "S",
            DynamoValue::N(_) => "N",
            DynamoValue::B(_) => "B",
            DynamoValue::Bool(_) => "BOOL",
            DynamoValue::Null => "NULL",
            DynamoValue::L(_) => "L",
            DynamoValue::M(_) => "M",
            DynamoValue::Ss(_) => "SS",
            DynamoValue::Ns(_) => "NS",
            DynamoValue::Bs(_) => "BS",
        }
    }

    /// Whether it is a set of any type.
    pub fn is_set(&self) -> bool {
        matches!(self, Self::Ss(_) | Self::Ns(_) | Self::Bs(_))
    }

    /// `string` or `binary`, if it is an empty one. Such a value can't be a key.
    pub fn empty_kind(&self) -> Option<&'static str> {
        match self {
            DynamoValue::S(text) if text.is_empty() => Some("string"),
            DynamoValue::B(bytes) if bytes.is_empty() => Some("binary"),
            _ => None,
        }
    }

    /// The order of two strings, two numbers or two binaries; no others have one.
    pub fn compare(&self, other: &DynamoValue) -> Option<Ordering> {
        match (self, other) {
            (DynamoValue::S(a), DynamoValue::S(b)) => Some(a.as_bytes().cmp(b.as_bytes())),
            (DynamoValue::N(a), DynamoValue::N(b)) => Some(a.cmp(b)),
            (DynamoValue::B(a), DynamoValue::B(b)) => Some(a.cmp(b)),
            _ => None,
        }
    }

    /// The value's size in bytes, as DynamoDB counts it.
    pub fn size(&self) -> usize {
        match self {
            DynamoValue::S(s) => s.len(),
            DynamoValue::N(n) => n.size(),
            DynamoValue::B(b) => b.len(),
            DynamoValue::Bool(_) | DynamoValue::Null => 1,
            DynamoValue::L(list) => 3 + list.iter().map(|v| v.size() + 1).sum::<usize>(),
            DynamoValue::M(map) => {
                let entry = |(k, v): (&String, &DynamoValue)| k.len() + v.size() + 1;
                3 + map.iter().map(entry).sum::<usize>()
            }
            DynamoValue::Ss(set) => set.iter().map(String::len).sum(),
            DynamoValue::Ns(set) => set.iter().map(Number::size).sum(),
            DynamoValue::Bs(set) => set.iter().map(Bytes::len).sum(),
        }
    }

    /// The result of the `size` function of expressions; `None` for types that have none. For a string
    /// it is the number of UTF-16 units, while sizes and limits of keys and items count UTF-8 bytes.
    pub fn length(&self) -> Option<usize> {
        match self {
            DynamoValue::S(s) => Some(s.encode_utf16().count()),
            DynamoValue::B(b) => Some(b.len()),
            DynamoValue::L(list) => Some(list.len()),
            DynamoValue::M(map) => Some(map.len()),
            DynamoValue::Ss(set) => Some(set.len()),
            DynamoValue::Ns(set) => Some(set.len()),
            DynamoValue::Bs(set) => Some(set.len()),
            DynamoValue::N(_) | DynamoValue::Bool(_) | DynamoValue::Null => None,
        }
    }

    /// Whether lists and maps are nested deeper than `levels`.
    pub fn deeper_than(&self, levels: usize) -> bool {
        match self {
            DynamoValue::L(list) => levels == 0 || list.iter().any(|v| v.deeper_than(levels - 1)),
            DynamoValue::M(map) => levels == 0 || map.values().any(|v| v.deeper_than(levels - 1)),
            _ => false,
        }
    }
}

/// The number of values in an item, those inside lists, maps and sets included.
pub fn item_values(item: &Item) -> usize {
    fn count(value: &DynamoValue) -> usize {
        1 + match value {
            DynamoValue::L(list) => list.iter().map(count).sum(),
            DynamoValue::M(map) => item_values(map),
            set if set.is_set() => set.length().unwrap_or(0),
            _ => 0,
        }
    }
    item.values().map(count).sum()
}

/// Bytes that DynamoDB counts for an item: names and values.
pub fn item_size(item: &Item) -> usize {
    item.iter().map(|(name, v)| name.len() + v.size()).sum()
}
