//! Commands that take more than one request to one range.

pub(crate) mod blocking;
pub(crate) mod cursor;
pub(crate) mod download;
pub(crate) mod flush;
pub(crate) mod follow;
pub(crate) mod gather;
pub(crate) mod keyspace;
pub(crate) mod scan;
pub(crate) mod together;
pub(crate) mod upload;
pub(crate) mod walk;
