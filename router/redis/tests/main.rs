//! The tests of this crate that use its public interface alone. They are one program, because each program costs a link.

mod clients;
mod cross_range;
mod differential;
mod events;
mod kill;
mod large_values;
mod pubsub;
mod receiving;
mod server;
mod sessions;
mod threads;
mod tracing;
mod transactions;

// Shared by the tests.
mod common;

/// Random commands and a real Redis, from the model's differential test.
#[path = "../../../model/redis/tests/differential"]
#[allow(dead_code, reason = "used in part")]
#[allow(clippy::disallowed_methods, reason = "waits for a real server")]
mod reference {
    pub mod compare;
    pub mod grammar;
    pub mod reply;
    pub mod server;
    pub mod streams;
}

// `threads` includes files of `src/`, which look for these modules in `crate`.
use rangekv_router_redis::session;
use threads::{poll, sync};
