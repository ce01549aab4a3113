//! The data types, each with its commands.

mod collection_type;
pub(crate) mod data_type;
pub mod generic;
pub(crate) mod geo;
pub(crate) mod hash;
pub(crate) mod hyperloglog;
pub mod json;
pub(crate) mod list;
pub(crate) mod set;
pub mod stream;
pub mod string;
pub(crate) mod suggestions;
pub(crate) mod zset;

use crate::layout::value::ValueKind;
use data_type::DataType;

/// The type of the values of a kind; `None` if only a later version knows it.
pub(crate) fn of(kind: ValueKind) -> Option<&'static dyn DataType> {
    Some(match kind {
        ValueKind::String | ValueKind::LargeString => &string::Strings,
        ValueKind::Hash => &hash::Hashes,
        ValueKind::List => &list::Lists,
        ValueKind::Set => &set::Sets,
        ValueKind::SortedSet => &zset::SortedSets,
        ValueKind::Stream => &stream::Streams,
        ValueKind::Json => &json::Documents,
        ValueKind::Suggestions => &suggestions::Dictionaries,
        ValueKind::Unknown => return None,
    })
}
