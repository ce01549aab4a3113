//! Snapshots of ranges on their way between stores: [`send`], [`receive`], and the [`chunks`] in which
//! they travel. The [`rate_limiter`](super::rate_limiter) says how fast.

pub mod chunks;
pub mod disk_budget;
mod queue;
pub mod receive;
pub mod send;

pub use send::SnapshotSender;
