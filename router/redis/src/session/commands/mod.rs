//! Commands that the session answers itself: about the connection, its node, or the cluster.

mod client_filter;
pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod connection;
pub(crate) mod debug;
pub(crate) mod functions;
pub(crate) mod info;
pub(crate) mod kill;
pub(crate) mod latency;
pub(crate) mod memory;
pub(crate) mod migrate;
pub(crate) mod monitor;
pub(crate) mod pause;
pub(crate) mod pubsub;
pub(crate) mod scripting;
pub(crate) mod sentinel;
pub(crate) mod server_management;
pub(crate) mod slots;
pub(crate) mod slowlog;
pub(crate) mod tracking;
pub(crate) mod transaction;
