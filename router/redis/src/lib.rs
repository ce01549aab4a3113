//! The Redis frontend: from a client's bytes to calls of the router, and back.
//!
//! In reading order: [`resp`] and [`reply`] parse the wire format, [`session`] is one connection, and [`server`] its
//! socket. [`cross_range`] is what a transaction across ranges does for Redis commands. [`pubsub`], [`users`], [`scripts`],
//! [`functions`], [`settings`] and [`metrics`] are shared by the sessions of a node.
//!
//! **Architecture Invariant:** everything but [`server`] is sans-IO: no tokio, no clock, no randomness. The simulation of
//! a whole cluster drives the same [`session::Session`].

pub mod cross_range;
pub mod functions;
pub mod metrics;
pub mod pubsub;
pub mod resp;
pub mod scripts;
pub mod server;
pub mod session;
pub mod settings;
mod sync;
pub mod tenant_load;
pub mod users;

// `tests/threads` puts a waker that loom knows in its place.
use rangekv_net::poll;

pub use rangekv_model_redis::reply::parse as reply;
