//! Data models: pure functions over an ordered key-value view.

pub mod dynamo;
pub mod eval;
pub mod footprint;
pub mod intake;
pub mod keyspace;
pub mod patience;
pub mod quarantine;
pub mod redis;
