//! The data types, each with its commands.

mod arguments;
pub(crate) mod collection_type;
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
