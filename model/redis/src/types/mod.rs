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
pub(crate) mod zset;

use crate::layout::value::Kind;
use data_type::DataType;

/// The type of the values of a kind; `None` if only a later version knows it.
pub(crate) fn of(kind: Kind) -> Option<&'static dyn DataType> {
    Some(match kind {
        Kind::String | Kind::LargeString => &string::Strings,
        Kind::Hash => &hash::Hashes,
        Kind::List => &list::Lists,
        Kind::Set => &set::Sets,
        Kind::SortedSet => &zset::SortedSets,
        Kind::Stream => &stream::Streams,
        Kind::Json => &json::Documents,
        Kind::Unknown => return None,
    })
}
