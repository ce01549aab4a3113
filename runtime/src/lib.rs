//! The threads, disks, sockets and clocks of a process, around one [`Node`](rangekv_node::Node).
//!
//! In reading order: [`options`] is what a node is told at its start, and [`world`] what it gets from its process.
//! [`worker_threads`] own its replicas, and [`snapshots`] travel between stores. [`transport`] keeps links to the other stores, and
//! [`store_sender`] sends requests to any store. [`store_setup`] puts all of that together, and [`running_node`] is the result.
//!
//! [`backup_io`] connects backups to directories and S3, [`secure`] has certificates and roles, and [`trace`] exports spans.

// These macros panic at a closed pipe or a full disk.
#![warn(clippy::print_stdout, clippy::print_stderr)]
#![allow(
    clippy::disallowed_methods,
    reason = "the shell: owns sockets, disks, threads and clocks, see clippy.toml"
)]
#![allow(
    missing_docs,
    reason = "fields whose names say everything have no comment"
)]

pub mod options;
pub mod world;

pub mod snapshots;
pub mod store_sender;
pub mod transport;
pub mod worker_threads;

pub mod running_node;
pub mod store_setup;

pub mod backup_io;
pub mod secure;
pub mod trace;

pub mod clock;
pub mod cors;
pub mod cpu;
pub mod export_process;
mod fair_share;
pub mod files;
pub mod line_writer;
pub mod log;
pub mod memory;
pub mod network_status;
mod notices;
pub mod procfs;
pub mod pubsub;
pub mod quarantine;
mod rate_limiter;
pub mod recent_log;
pub mod search;
pub mod service_manager;

/// Starts a thread that nobody joins. docs/design/threads.md lists the names.
pub fn spawn_thread(name: &str, run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    let thread = std::thread::Builder::new().name(name.into());
    thread.spawn(run).map(drop)
}

/// An error and its causes, save those that the text before them contains.
pub fn with_causes(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if !text.contains(&cause) {
            text = if text.is_empty() {
                cause
            } else {
                format!("{text}: {cause}")
            };
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_named_once() {
        let full = std::io::Error::other("no space");
        let error = anyhow::Error::new(full)
            .context("the log: no space")
            .context("starting");
        assert_eq!(with_causes(&error), "starting: the log: no space");
    }
}
