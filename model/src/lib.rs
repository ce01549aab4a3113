//! The contract between the engine and its data models, which are pure functions over an ordered key-value view.
//!
//! [`eval`] is the contract. The models are crates of their own: `model/redis`, `model/dynamo`, and the state in `pd`.

pub mod database;
pub mod eval;
pub mod eviction;
pub mod footprint;
pub mod hashed_spans;
pub mod journal;
pub mod memory;
pub mod meter;
pub mod quarantine;
pub mod slots;
pub mod statistics;
pub mod tenants;
pub mod time_budget;
