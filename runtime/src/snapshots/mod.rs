//! Snapshots of ranges on their way between stores: [`send`], [`receive`], and the [`chunks`] in which
//! they travel. They [`resume`] if their stream breaks. The [`rate_limiter`](super::rate_limiter) says how fast.

pub mod chunks;
pub mod disk_budget;
mod queue;
pub mod receive;
pub mod resume;
pub mod send;

pub use send::SnapshotSender;

/// Whether a snapshot of so many bytes is large. Small ones never wait for the turns of large ones, which may take hours.
fn is_large(size_bytes: u64) -> bool {
    size_bytes > 64 << 20
}
