//! Backups and restores in a real process. The crate `rangekv-backup` has the logic.
//!
//! [`remote`] reaches a cluster by gRPC, [`target`] a directory or S3, and [`world`] the clock. [`args`] is the command line of
//! `rangekv backup` and `rangekv restore`, and [`commands`] carries it out, with a [`progress`] bar and [`times`] as people type
//! them. A node reaches archives and buckets through [`storage`].
//! [`transfer`] has imports and exports.

pub mod remote;
pub mod target;
mod world;

pub mod args;
mod commands;
mod events;
mod keys;
mod progress;
mod times;

pub mod storage;

pub mod transfer;

pub use commands::{backup, restore};
