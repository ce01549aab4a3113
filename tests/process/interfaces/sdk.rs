//! The usual Rust clients for Redis and DynamoDB, used as applications use them.

mod dynamo;

mod redis;

mod http;

use crate::admin::command;
use crate::cluster::{Cluster, until};

/// Runs `rangekv ctl` with `words` on a thread of its own, repeating it until it succeeds.
fn operate(cluster: &Cluster, words: &[&str]) -> tokio::task::JoinHandle<()> {
    let what = words.join(" ");
    let mut command = command(cluster, words);
    tokio::task::spawn_blocking(move || {
        until(&what, || {
            let output = command.output().map_err(|error| error.to_string())?;
            if output.status.success() {
                Ok(())
            } else {
                Err(String::from_utf8_lossy(&output.stderr).into_owned())
            }
        });
    })
}

/// Runs a future as `#[tokio::main]` would.
fn block_on(future: impl std::future::Future<Output = ()>) {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime")
        .block_on(future);
}
