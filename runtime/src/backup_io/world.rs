//! The clock and the random numbers of this process, for backups.

use crate::clock;
use futures::future::LocalBoxFuture;
use rangekv_backup::environment::{BackupEnvironment, CallFuture};
use std::time::Duration;
use tokio::time::timeout;

/// It needs a runtime of tokio.
pub struct TokioEnvironment;

impl BackupEnvironment for TokioEnvironment {
    fn now_us(&self) -> u64 {
        clock::mono_ns() / 1_000
    }

    fn sleep(&self, us: u64) -> LocalBoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(Duration::from_micros(us)))
    }

    fn random(&self) -> u128 {
        rand::random()
    }
}

/// Begins `call` at once, and lets it go on even if nobody waits for it. After `within` it fails with the error of `late`.
pub fn begin<T: Send + 'static>(
    within: Duration,
    late: impl FnOnce() -> String + Send + 'static,
    call: impl Future<Output = Result<T, String>> + Send + 'static,
) -> CallFuture<T> {
    let call = async move { timeout(within, call).await.map_err(|_| late())? };
    let task = tokio::spawn(call);
    Box::pin(async { task.await.map_err(|error| error.to_string())? })
}
