//! Snapshots of ranges on their way between stores: [`send`], [`receive`], and the [`chunks`] in which
//! they travel. The [`allowance`](super::allowance) says how fast.

pub mod chunks;
mod queue;
pub mod receive;
pub mod room;
pub mod send;

pub use send::SnapshotSender;
