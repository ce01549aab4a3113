//! The DynamoDB frontend: takes HTTP requests and sends commands to ranges.
//!
//! `server.rs` speaks HTTP, and `compression.rs` compresses its answers. [`rangekv_node::tables`] reaches the ranges.
//!
//! `verifier.rs` admits a request: `body.rs` reads it, and `signature.rs` verifies it. `memory_budget.rs` bounds its
//! memory. `audit.rs` records refusals.

mod audit;
mod body;
mod compression;
mod deletions;
mod memory_budget;
mod server;
mod signature;
mod verifier;

pub use server::{counters, run};
pub use verifier::SignatureVerifier;
