//! The data types, each with its commands.

pub mod generic;
pub(crate) mod geo;
pub(crate) mod hash;
pub(crate) mod hyperloglog;
pub(crate) mod list;
pub(crate) mod set;
pub mod stream;
pub mod string;
pub(crate) mod zset;
