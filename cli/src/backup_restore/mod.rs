//! `rangekv backup` and `rangekv restore`. The crate `rangekv-backup` has the logic.
//!
//! [`args`] is the command line, and [`commands`] carries it out, with a [`progress`] bar and [`times`] as people type them.

pub mod args;
pub(crate) mod commands;
mod events;
mod keys;
pub(crate) mod progress;
pub(crate) mod times;

pub use commands::{backup, restore};
