//! The locks and atomics of state that readers share with the worker.
//!
//! `tests/threads` compiles the files that import this module with the types of `loom` in their place.

pub use parking_lot::{Mutex, RwLock};
pub use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, AtomicUsize};

/// Number of [marks](crate::consistent_read::SeqlockTable), at most 2¹⁶. A read must try again if one of its lock keys shares a mark with a lock key that is
/// being written.
pub const MARKS: usize = 1 << 15;
