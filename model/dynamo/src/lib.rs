//! The DynamoDB model: items of tables, read and changed by expressions.
//!
//! - `evaluate.rs`: evaluation
//! - `keys.rs`: the key layout
//! - `item_codec.rs`: stored records
//! - `command.rs`, `wire.rs`: commands and replies, and the encoding of their fields
//! - `fast_path.rs`: the most common commands, whose items are never decoded
//! - `idempotency.rs`: recognises repeated transactions
//! - `cross_range.rs`: transactions over several ranges
//! - `write_plan.rs`, `derived_writes.rs`: what is written together with an item
//! - `index.rs`: entries of secondary indexes
//! - `stream.rs`: shards of streams
//! - `restore_record.rs`: tables that come from backups
//! - `expr/`: expressions
//!
//! The frontend translates JSON and validates requests.

pub mod command;
mod cross_range;
pub mod derived_writes;
pub mod encoded_items;
mod evaluate;
pub mod expr;
pub mod fast_path;
pub mod idempotency;
pub mod index;
pub mod item_codec;
pub mod keys;
pub mod number;
pub mod restore_record;
pub mod schema;
pub mod stream;
pub mod value;
mod wire;
pub mod write_plan;

pub use evaluate::{DynamoModel, EXPIRY_AGE_MAX_SECONDS, NESTED_TOO_DEEP};
