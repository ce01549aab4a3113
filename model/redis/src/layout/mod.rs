//! How values are stored as records. Nothing here knows a command.

pub mod check;
pub mod collection;
pub mod keys;
pub mod meta;
pub mod packed;
pub mod position;
pub mod rank;
pub mod strings;
mod summary;
pub mod value;
