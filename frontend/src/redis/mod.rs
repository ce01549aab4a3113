//! Connects the Redis frontend to the node. The frontend itself is `router/redis/src/server/`.
//!
//! [`info`] answers `INFO` and `CLUSTER`, [`node_requests`] does what takes other stores, and [`joining_port`]
//! answers clients of a store that is not a member of a cluster yet.

pub mod info;
pub mod joining_port;
pub mod node_requests;
mod snapshot;
