//! The traits through which backups reach clocks, stores and objects. The crate `runtime` implements them with gRPC and
//! `object_store`, the simulation with its own network.
//!
//! Every call ends within a bounded time. An error is a sentence for people.

use crate::Result;
use crate::pb::{Description, Outcome, answer, order, question};
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use rangekv_proto::StoreId;

/// A store's error for a question that its release does not know.
pub const UNKNOWN_CALL: &str = "a call of a newer version of rangekv";

/// The result of a call, later.
pub type CallFuture<T> = LocalBoxFuture<'static, Result<T, String>>;

/// The clock and the random numbers of a backup or restore.
pub trait BackupEnvironment {
    /// Monotonic microseconds.
    fn now_us(&self) -> u64;

    /// Ends after so many microseconds.
    fn sleep(&self, us: u64) -> LocalBoxFuture<'static, ()>;

    /// Bits that nobody can guess.
    fn random(&self) -> u128;
}

/// Calls `attempt` again after errors that pass, so that one lost answer does not end an hour of work. The pauses begin at 40 ms, and grow fourfold.
pub(crate) async fn persist<T, F: Future<Output = Result<T>>>(
    world: &dyn BackupEnvironment,
    tries_max: u32,
    attempt: impl Fn() -> F,
) -> Result<T> {
    for tries in 1..tries_max {
        match attempt().await {
            Err(error) if error.is_passing() => world.sleep(10_000 << (2 * tries)).await,
            result => return result,
        }
    }
    attempt().await
}

/// A cluster that is read.
pub trait SourceCluster {
    /// Asks any store about the cluster. [`ask`](Self::ask) reaches the stores of the last description.
    fn describe(&self) -> CallFuture<Description>;

    /// Asks one store. The question leaves even if nobody waits for the answer.
    fn ask(&self, store: StoreId, question: question::Kind) -> CallFuture<answer::Kind>;
}

/// A cluster that is restored into.
pub trait DestinationCluster: SourceCluster {
    /// Gives an order to any store. After an error it may still take effect.
    fn order(&self, order: order::Kind) -> CallFuture<Outcome>;
}

/// A directory or a bucket: objects by name.
pub trait ArchiveStorage {
    /// Where it is, for people.
    fn name(&self) -> &str;

    /// Stores an object durably, unless the name is taken. Returns whether it was free. After an error the object may
    /// be there or not, and may still appear.
    fn create(&self, name: &str, bytes: Bytes) -> CallFuture<bool>;

    /// An object; `None` if there is none.
    fn get(&self, name: &str) -> CallFuture<Option<Bytes>>;

    /// Names and sizes of the objects whose names sort behind `after`, in any order.
    fn list(&self, after: &str) -> CallFuture<Vec<(String, u64)>>;

    /// Removes an object, if it is there.
    fn delete(&self, name: &str) -> CallFuture<()>;
}

/// A callback that gets the bytes done, and about how many there are in all.
pub type ProgressCallback<'a> = &'a dyn Fn(u64, u64);
