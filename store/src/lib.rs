//! The multi-Raft engine: replicas, workers, raft log, state engine. It knows nothing of Redis or
//! DynamoDB: an [`Evaluator`](rangekv_model::eval::Evaluator) decides what a command means.
//!
//! In reading order: [`event`] lists what can happen to a worker, [`worker`] is the loop,
//! [`replica`] is one range's part in it, [`admin`] has the commands that change ranges, [`reader`]
//! serves reads on other threads, and [`log`] and [`engine`] store data durably.
//!
//! Comments name invariants such as `applied-before-advertised`. `docs/design/invariants.md` states
//! each of them.

pub mod admin;
pub mod backlog;
pub mod bugs;
pub mod checksum;
pub mod clocks;
pub mod codec;
pub mod config;
pub mod consistent_read;
pub mod engine;
pub mod event;
pub mod journal;
pub mod log;
pub mod measure;
pub mod meta;
pub mod metrics;
pub mod notices;
pub mod payload;
pub mod pending_writes;
pub mod prefetch;
pub mod raft_storage;
pub mod reader;
pub mod replica;
pub mod shared;
mod sync;
pub mod timing;
pub mod trace;
pub mod txn_records;
pub mod unsafe_recovery;
pub mod watch;
pub mod wire;
pub mod worker;
pub mod write_observer;

use std::io::{self, Write};

/// Ends the process. A storage fault concerns this store alone, and another replica takes over.
pub fn fatal(doing: &str, error: &dyn std::fmt::Display) -> ! {
    report_fatal(doing, error);
    rangekv_model::quarantine::absolve();
    std::process::abort();
}

fn report_fatal(doing: &str, error: &dyn std::fmt::Display) {
    tracing::error!(%error, "{doing} failed; this store stops");
    // There is no other place to tell that this has failed.
    _ = writeln!(io::stderr(), "fatal: {doing}: {error}");
}

/// The `result` of a call on a file; `None` if there is no such file.
pub fn unless_absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
