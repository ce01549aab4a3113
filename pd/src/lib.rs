//! The placement driver: knows where the ranges are, and decides where they should be.
//!
//! This crate is pure code: time is an argument in milliseconds, and the caller owns sockets,
//! clocks and threads. In reading order:
//! - [`bootstrap`]: the first range descriptors of a new cluster.
//! - [`state`]: the state that is replicated in range 1. [`keys`] has its key layout, [`config`]
//!   its settings, [`boundary_hints`] what it remembers about the bounds of ranges.
//! - [`version`]: the cluster version, which all stores support.
//! - [`leader`]: the soft state on the store that leads range 1. It receives heartbeats and sends
//!   out [`routes`] and operators.
//! - [`view`]: the cluster at one instant. [`schedule`]: what should change in it, and why nothing
//!   more.
//! - [`operator`]: the changes under way. [`plan`]: the next step of a change. [`operator_table`]: all
//!   operators of a term.
//! - [`heartbeat`]: the other end of the heartbeat, on every store. [`store_latency`]: how quick the store is, by its own measure.
//!   [`slow_store`]: which store is much slower than the others. [`split_undo`]: which splits have slowed the load down.
//!   [`affinity`]: which ranges one store should lead.
//!
//! **Architecture invariant:** the placement driver never touches user data, and no client request
//! waits for it.

pub mod affinity;
pub mod bootstrap;
pub mod boundary_hints;
pub mod catch_up;
pub mod config;
pub mod heartbeat;
pub mod keys;
pub mod leader;
pub mod move_progress;
pub mod operator;
pub mod operator_table;
pub mod plan;
pub mod routes;
pub mod schedule;
pub mod sentinel_master;
pub mod slow_store;
pub mod split_undo;
pub mod state;
pub mod store_latency;
pub mod version;
pub mod view;
pub mod zones;

mod data_bootstrap;
mod wire;
