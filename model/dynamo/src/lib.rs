//! The DynamoDB model: items of tables, read and changed by expressions.
//!
//! - `evaluate.rs`: evaluation
//! - `keys.rs`: the key layout
//! - `codec.rs`: stored records
//! - `command.rs`: commands and replies
//! - `fast_path.rs`: the most common commands, whose items are never decoded
//! - `token.rs`: recognises repeated transactions
//! - `cross_range.rs`: transactions over several ranges
//! - `plan.rs`, `effects.rs`: what is written together with an item
//! - `index.rs`: entries of secondary indexes
//! - `stream.rs`: shards of streams
//! - `restore_record.rs`: tables that come from backups
//! - `expr/`: expressions
//!
//! The frontend translates JSON and validates requests.

pub mod codec;
pub mod command;
mod cross_range;
pub mod effects;
pub mod encoded_items;
mod evaluate;
pub mod expr;
pub mod fast_path;
pub mod index;
pub mod keys;
pub mod number;
pub mod plan;
pub mod restore_record;
pub mod schema;
pub mod stream;
pub mod token;
pub mod value;

pub use evaluate::{DynamoModel, EXPIRY_AGE_MAX_SECONDS, NESTED_TOO_DEEP};
