//! One store: threads, disks and clocks around the pure crates.
//!
//! In reading order: [`options`] is what a node is told at its start; [`identity`] is who it is, and how
//! it gets there; [`worker`] owns its replicas; [`snapshots`] travel between stores; [`placement`] is
//! the placement driver's two ends. [`transport`] keeps links to the other stores, [`stores`] sends
//! requests to any store, and [`calls`] does so with retries. [`transactions`] lie across ranges. [`prepare`] puts all of that together, and
//! [`running`] is the result.

mod home;
pub mod memory;
pub mod options;

pub mod identity;

pub mod worker;

pub mod search;
pub mod snapshots;

pub mod placement;

pub mod activity;
pub mod backups;
pub mod calls;
pub mod eviction;
pub mod gateway;
pub mod metadata;
pub mod notices;
pub mod once;
pub mod pubsub;
pub mod quarantine;
mod rate_limiter;
pub mod stores;
pub mod transactions;
pub mod transport;

pub mod prepare;
pub mod running;
