//! Status over HTTP, on every store, for people, scripts and Prometheus.
//!
//! In reading order: [`server`] counts and limits connections, and [`wrong_port`] answers HTTP
//! clients at the gRPC port. [`routes`] maps paths to handlers, [`answer`] defines what handlers
//! return, and [`cross_origin`] decides which requests of web pages are accepted.
//!
//! Most handlers are pure functions of a [`snapshot`] of the cluster: [`placement`] (`/pd/api/v1`)
//! and [`membership`] (`/cluster`, `/partitions`). Any store gets the snapshot from the placement
//! driver's leader and keeps it for a moment, so a hundred viewers cost the cluster as much as one.
//! [`raft`] and [`health`] show what only a store itself knows, and [`readings`] feed its checks. [`metrics`] are for Prometheus.
//! [`page`] is the status page, which is kept up to date by [`events`].
//!
//! Nothing here changes the cluster, except that a configuration value can be set.
//!
//! [`guard`] checks the caller's role before any handler runs.

pub mod guard;
pub mod routes;
pub mod server;
pub mod wrong_port;

pub mod answer;
pub mod query;

pub mod body;
pub mod cross_origin;

pub mod snapshot;

pub mod placement;

pub mod membership;

pub mod raft;

pub mod health;
pub mod readings;

pub mod metrics;

pub mod page;

pub mod events;
