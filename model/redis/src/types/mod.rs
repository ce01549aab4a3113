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
        ValueKind::String | ValueKind::LargeString => &string::StringType,
        ValueKind::Hash => &hash::HashType,
        ValueKind::List => &list::ListType,
        ValueKind::Set => &set::SetType,
        ValueKind::SortedSet => &zset::SortedSetType,
        ValueKind::Stream => &stream::StreamType,
        ValueKind::Json => &json::JsonType,
        ValueKind::Suggestions => &suggestions::SuggestionDictionaryType,
        ValueKind::Unknown => return None,
    })
}
