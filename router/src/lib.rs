//! The front doors: from a client's bytes to the leaders of ranges, and back.
//!
//! In reading order: [`resp`] and [`reply`] parse the wire format, [`stores`] is how a request
//! leaves this crate, [`cache`] knows which range holds a key and which store leads it, [`retry`]
//! decides what an error means, [`doubt`] finds out what became of a write, [`dispatch`] sends calls to ranges and keeps their order,
//! [`txn`] runs transactions across ranges, [`session`] is one Redis connection, [`server`] its socket, [`pubsub`] the subscriptions,
//! [`metrics`] the counters of a door, and [`dynamo`] DynamoDB's API.
//!
//! **Architecture Invariant:** everything but [`server`] and [`poll`] is sans-IO: no tokio, no
//! clock, no randomness. The simulation of a whole cluster drives the same [`session::Session`].

pub mod resp;

pub mod reply;

pub mod stores;

pub mod cache;

pub mod retry;

pub mod bugs;

pub mod doubt;

pub mod dispatch;

pub mod metrics;

pub mod trace;

pub mod txn;

pub mod pubsub;

pub mod session;

pub mod functions;
pub mod scripts;
pub mod server;
pub mod settings;
pub mod users;

pub mod dynamo;

mod sync;

// `tests/threads` puts a waker that loom knows in its place.
use rangekv_net::poll;
