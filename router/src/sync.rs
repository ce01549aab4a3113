//! The locks and atomics of state that threads share without a channel.
//!
//! `tests/cache.rs` compiles the files that import this module with the types of `loom` in their place.

pub use parking_lot::RwLock;
pub use std::sync::atomic::AtomicU64;
