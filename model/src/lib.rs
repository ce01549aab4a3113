//! Data models: pure functions over an ordered key-value view.

pub mod dynamo;
pub mod eval;
pub mod intake;
pub mod patience;
pub mod redis;
