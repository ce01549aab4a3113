//! The locks and atomics of state that threads share without a channel.
//!
//! `tests/threads` compiles the files that import this module with the types of `loom` in their place.

pub use parking_lot::Mutex;
pub use std::sync::atomic::AtomicBool;
