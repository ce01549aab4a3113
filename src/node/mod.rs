//! The threads, disks and sockets around one [`Node`](rangekv_node::Node).
//!
//! In reading order: [`options`] is what a node is told at its start, and [`world`] what it gets from its process. [`worker`] owns
//! its replicas, and [`snapshots`] travel between stores. [`transport`] keeps links to the other stores, and [`stores`] sends
//! requests to any store. [`prepare`] puts all of that together, and [`running`] is the result.

pub mod options;
pub mod world;

pub mod snapshots;
pub mod stores;
pub mod transport;
pub mod worker;

pub mod prepare;
pub mod running;

mod cpu;
pub mod exports;
pub mod files;
pub mod memory;
pub mod notices;
pub mod pubsub;
pub mod quarantine;
pub mod rate_limiter;
pub mod search;
pub mod shares;

/// Starts a thread that nobody joins. docs/design/threads.md lists the names.
pub fn spawn_thread(name: &str, run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    let thread = std::thread::Builder::new().name(name.into());
    thread.spawn(run).map(drop)
}
