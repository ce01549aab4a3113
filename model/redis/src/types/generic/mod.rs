//! Commands on keys of any type.

pub mod dump;
pub(crate) mod expire;
pub(crate) mod keyspace;
pub(crate) mod memory;
pub(crate) mod object;
pub mod scan;
pub(crate) mod sort;
