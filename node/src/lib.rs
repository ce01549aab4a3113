//! All that a node decides outside its replicas: async code without a clock, a socket or a thread of its own.
//!
//! It meets the outside through the traits of [`world`]. The crate `runtime` implements them with tokio, and the simulation with its
//! schedule. So seeds run this very code under faults, as FoundationDB runs its server in its simulator.
//!
//! In reading order:
//! - [`identity`] gets an empty store its membership, by [`rpc`]s. A member is a [`Node`].
//! - [`client`] sends commands and transactions to ranges (see also [`txn_recovery`]), and the [`sequencer`] batches hot ones. [`tables`] is DynamoDB's backend over it.
//!   [`redis`] has `WAIT`, `CLUSTER METARAFT` and the strings of the HTTP frontend.
//! - [`placement`] has both ends of heartbeats. [`sentinel_master`] and [`sentinel`] choose the store to which clients are sent.
//! - [`metadata`] is the node's copy of users, settings and closed databases. [`backups`] has the node's part in backups.
//!   [`search`] notes in the metadata which databases have indexes, and [`secrets`] which password the nodes were given.
//! - [`gc`] and [`eviction`] remove keys in the background. [`flow_control`] delays writes while such work is behind. [`activity`] records the load.
//! - [`consistency`] compares replicas, and replaces those that differ.
//! - [`jobs`] is the registry of background jobs, such as backfills and imports.
//! - [`admin`] has all questions and orders that a cluster accepts from people and programs.
//! - [`health`] has the named checks that all tools show.
//! - [`recover`] plans the recovery of ranges that have lost their majority.

#![allow(
    missing_docs,
    reason = "fields whose names say everything have no comment"
)]

pub mod world;

pub mod identity;
mod node;
pub mod rpc;

pub mod client;
pub mod redis;
pub mod sequencer;
pub mod tables;
pub mod txn_recovery;

pub mod placement;
pub mod sentinel;
pub mod sentinel_master;

pub mod backups;
pub mod metadata;
pub mod search;
pub mod secrets;

pub mod activity;
pub mod consistency;
pub mod eviction;
pub mod flow_control;
pub mod gc;
pub mod jobs;

pub mod admin;
pub mod health;
pub mod recover;

pub mod bugs;
pub mod request_memory;
pub mod responses;
pub mod trace;
pub mod units;

pub use node::{Node, NodeParts, Task, create_initial_ranges};
