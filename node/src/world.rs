//! The traits through which a node meets the outside. `runtime/src/world.rs` implements them for a real process, and
//! `tests/sim/src/world/` for the simulation.
//!
//! A process has its [`World`] and its [`DataDirFiles`] from the start. A member of a cluster also has a [`LocalMachine`], and reaches all stores
//! through the router's [`StoreSender`](rangekv_router::stores::StoreSender). Archives and buckets are its
//! [`ExternalStorage`](crate::backups::storage::ExternalStorage).

use crate::rpc::{Peer, Rpc};
use crate::trace::BackgroundSpan;
use bytes::Bytes;
use futures::channel::oneshot::{Canceled, channel};
use futures::future::{BoxFuture, Either, LocalBoxFuture, select};
use rangekv_proto::internal::Heartbeat;
use rangekv_proto::{RangeId, ReplySink, Request, Response, StoreId};
use rangekv_store::event::{ClockReading, Event};
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// Makes a future that stays on its thread.
pub type LocalTask = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// Time, tasks, chance, and calls to addresses.
pub trait World: Send + Sync {
    /// The clocks of the store: those of leases and of expiry.
    fn now(&self) -> ClockReading;

    /// Monotonic time since the process started. Deadlines and transactions use it.
    fn uptime(&self) -> Duration;

    /// Ends when [`uptime`](Self::uptime) has grown by `time`.
    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()>;

    /// Runs `task` until it ends, or the process does.
    fn spawn_boxed(&self, task: BoxFuture<'static, ()>);

    /// Runs work that may wait for the disk, and holds up no task.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>);

    /// Runs a task on a thread of its own, where it may compute for long. Fails if there is no thread for it.
    fn spawn_thread(&self, name: &str, task: LocalTask) -> io::Result<()>;

    /// Bits that nobody can guess.
    fn random(&self) -> u64;

    /// Connects to `peer`, and returns its encoded reply. Once connected, it waits for `within` at most.
    fn call(
        &self,
        peer: Peer,
        rpc: Rpc,
        within: Duration,
    ) -> BoxFuture<'static, Result<Bytes, Status>>;
}

/// The small files of a data directory, by name. All methods block on the disk.
pub trait DataDirFiles: Send + Sync {
    /// The directory, for messages.
    fn path(&self) -> &Path;

    /// The contents of a file; `None` = there is none.
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>>;

    /// Replaces a file as a whole, durably. After an error or a crash it is either the old one or the new one.
    fn write(&self, name: &str, contents: &[u8]) -> io::Result<()>;

    /// Removes a file durably, if it is there.
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// The threads, links and gauges of the node's own store.
pub trait LocalMachine: Send + Sync {
    /// Adds an event to the worker's mailbox.
    fn push(&self, event: Event);

    /// Adds a request to the worker's mailbox, even if memory is short. Its token is 0.
    fn request(&self, request: Request, sink: Arc<dyn ReplySink>);

    /// Blocks for as long as a page of a backup with so many bytes should yield to clients.
    fn throttle_backup(&self, bytes: u64, is_urgent: bool);

    /// Whether the worker is [stuck](rangekv_store::worker::stall). What it has published is then out of date.
    fn is_stuck(&self) -> bool;

    /// Whether the link to `store` is up.
    fn is_connected(&self, store: StoreId) -> bool;

    /// Opens links to all stores of the address book.
    fn connect_all(&self);

    /// Records the time of a round trip to `store`.
    fn note_round_trip(&self, store: StoreId, took: Duration);

    /// The disk space, the pace, the load and the relays of the store; the other fields are empty. A store that `is_slow` tries its
    /// disk first, so this may block.
    fn store_report(&self, is_slow: bool) -> Heartbeat;

    /// Begins a span of background work on `range`; `None` = nothing is traced.
    fn begin_span(
        &self,
        name: &'static str,
        range: RangeId,
        attributes: &[(&'static str, String)],
    ) -> Option<BackgroundSpan>;
}

impl dyn World + '_ {
    /// Milliseconds of the store's monotonic clock.
    pub fn now_ms(&self) -> u64 {
        self.now().mono_ns / 1_000_000
    }

    /// The time since [`uptime`](World::uptime) was `then`.
    pub fn since(&self, then: Duration) -> Duration {
        self.uptime().saturating_sub(then)
    }

    /// The time until a timer that is due at this [`uptime`](World::uptime), ms. Without a timer it is an hour.
    pub fn until(&self, due_ms: Option<u64>) -> Duration {
        let left = |ms| Duration::from_millis(ms).saturating_sub(self.uptime());
        due_ms.map_or(Duration::from_secs(3_600), left)
    }

    /// Runs `task` until it ends, or the process does.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// The result of work that may wait for the disk. Fails if the work panics, or the process is ending.
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Canceled> {
        let (sender, result) = channel();
        // The caller may have stopped waiting.
        self.spawn_blocking(Box::new(move || drop(sender.send(work()))));
        result.await
    }

    /// The result of `work`; `None` = it has not ended `within` this time, and was dropped.
    pub async fn timeout<T>(&self, within: Duration, work: impl Future<Output = T>) -> Option<T> {
        match select(pin!(work), self.sleep(within)).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }

    /// As `timeout`, until this [`uptime`](World::uptime).
    pub async fn timeout_at<T>(
        &self,
        deadline: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        self.timeout(deadline.saturating_sub(self.uptime()), work)
            .await
    }
}

impl dyn LocalMachine + '_ {
    /// The worker's response to a request.
    pub async fn ask(&self, request: Request) -> Response {
        let (sink, response) = crate::responses::once();
        self.request(request, sink);
        response.await
    }
}
