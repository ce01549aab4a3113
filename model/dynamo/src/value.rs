//! Attribute values and items, and their sizes as DynamoDB counts them.

use super::number::Number;
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

/// An item: attribute values by name.
pub type Item = BTreeMap<String, Value>;

/// The most bytes of an item ("Item size", Amazon DynamoDB Developer Guide).
pub const ITEM_BYTES_MAX: usize = 400 * 1024;

/// The most bytes of the name of an attribute, or of a key in a map. The least is 1.
pub const NAME_BYTES_MAX: usize = 65_535;

/// How deep lists and maps may be nested.
pub const DEPTH_MAX: usize = 32;

/// One attribute's value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Value {
    /// String.
    S(String),
    /// Number.
    N(Number),
    /// Binary.
    B(Bytes),
    /// Boolean.
    Bool(bool),
    /// Null.
    Null,
    /// List.
    L(Vec<Value>),
    /// Map.
    M(BTreeMap<String, Value>),
    /// String set; never empty.
    Ss(BTreeSet<String>),
    /// Number set; never empty.
    Ns(BTreeSet<Number>),
    /// Binary set; never empty.
    Bs(BTreeSet<Bytes>),
}

impl Value {
    /// The type's name in requests.
    pub fn type_name(&self) -> &'static str {
        match self {
            Value::S(_) => "S",
            Value::N(_) => "N",
            Value::B(_) => "B",
            Value::Bool(_) => "BOOL",
            Value::Null => "NULL",
            Value::L(_) => "L",
            Value::M(_) => "M",
            Value::Ss(_) => "SS",
            Value::Ns(_) => "NS",
            Value::Bs(_) => "BS",
        }
    }

    /// The order of two strings, two numbers or two binaries; no others have one.
    pub fn compare(&self, other: &Value) -> Option<Ordering> {
        match (self, other) {
            (Value::S(a), Value::S(b)) => Some(a.as_bytes().cmp(b.as_bytes())),
            (Value::N(a), Value::N(b)) => Some(a.cmp(b)),
            (Value::B(a), Value::B(b)) => Some(a.cmp(b)),
            _ => None,
        }
    }

    /// The value's size in bytes, as DynamoDB counts it.
    pub fn size(&self) -> usize {
        match self {
            Value::S(s) => s.len(),
            Value::N(n) => n.size(),
            Value::B(b) => b.len(),
            Value::Bool(_) | Value::Null => 1,
            Value::L(list) => 3 + list.iter().map(|v| v.size() + 1).sum::<usize>(),
            Value::M(map) => {
                let entry = |(k, v): (&String, &Value)| k.len() + v.size() + 1;
                3 + map.iter().map(entry).sum::<usize>()
            }
            Value::Ss(set) => set.iter().map(String::len).sum(),
            Value::Ns(set) => set.iter().map(Number::size).sum(),
            Value::Bs(set) => set.iter().map(Bytes::len).sum(),
        }
    }

    /// The result of the `size` function of expressions; `None` for types that have none. For a string
    /// it is the number of UTF-16 units, while sizes and limits of keys and items count UTF-8 bytes.
    pub fn length(&self) -> Option<usize> {
        match self {
            Value::S(s) => Some(s.encode_utf16().count()),
            Value::B(b) => Some(b.len()),
            Value::L(list) => Some(list.len()),
            Value::M(map) => Some(map.len()),
            Value::Ss(set) => Some(set.len()),
            Value::Ns(set) => Some(set.len()),
            Value::Bs(set) => Some(set.len()),
            Value::N(_) | Value::Bool(_) | Value::Null => None,
        }
    }

    /// Whether lists and maps are nested deeper than `levels`.
    pub fn deeper_than(&self, levels: usize) -> bool {
        match self {
            Value::L(list) => levels == 0 || list.iter().any(|v| v.deeper_than(levels - 1)),
            Value::M(map) => levels == 0 || map.values().any(|v| v.deeper_than(levels - 1)),
            _ => false,
        }
    }
}

/// The number of values in an item, those inside lists, maps and sets included.
pub fn item_values(item: &Item) -> usize {
    fn count(value: &Value) -> usize {
        1 + match value {
            Value::L(list) => list.iter().map(count).sum(),
            Value::M(map) => item_values(map),
            Value::Ss(set) => set.len(),
            Value::Ns(set) => set.len(),
            Value::Bs(set) => set.len(),
            Value::S(_) | Value::N(_) | Value::B(_) | Value::Bool(_) | Value::Null => 0,
        }
    }
    item.values().map(count).sum()
}

/// Bytes that DynamoDB counts for an item: names and values.
pub fn item_size(item: &Item) -> usize {
    item.iter().map(|(name, v)| name.len() + v.size()).sum()
}
