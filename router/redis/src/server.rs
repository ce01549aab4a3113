//! The Redis frontend's shell: sockets and the clock around [`Session`](crate::session::Session)s.
//!
//! Connections are distributed over a few threads, each with its own epoll (`thread`). A thread
//! gives a turn to every connection that has something to do. Only then does it send the requests
//! that they have started, one batch per store. So the requests of many clients cost the worker one
//! wake-up, and a stream one frame. In the other direction, a worker leaves the responses of a
//! round in the thread's `inbox` and wakes the thread once. The thread itself reads the responses
//! of other stores, from the [`ports`](rangekv_net::poll::ports) of its [`ThreadResources`].
//!
//! The caller binds the listener, so that a test can pass port 0. Shutdown is a future.
#![allow(clippy::disallowed_methods)] // The shell owns the clock and threads.

mod backlog;
mod connection;
mod inbox;
mod lingering_close;
mod thread;
mod unauthenticated;

use crate::session::{RedisFrontend, SAMPLE_EVERY_MS};
use connection::RedisClientConnection;
use inbox::{ConnectionMailbox, Inbox, ThreadMessage};
use rangekv_net::acceptor::{Acceptor, PeerInfo};
use rangekv_net::audit::AuditOutcome;
use rangekv_net::poll::ports::PolledSockets;
use rangekv_net::stream::MaybeTlsStream;
use rangekv_router::stores::StoreSender;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::sync::oneshot;
use tokio::time::MissedTickBehavior;

/// Name of the frontend's threads. They survive a panic in a connection's turn.
pub const THREADS: &str = "redis";
/// How long connections may take after shutdown to answer what they have read.
const DRAIN: Duration = Duration::from_secs(3);

/// What one thread of the frontend works with.
pub struct ThreadResources {
    /// Access to stores. Responses should arrive through `ports`.
    pub stores: Arc<dyn StoreSender>,
    /// Sockets that the thread polls besides those of its clients.
    pub ports: PolledSockets,
}

/// Serves Redis clients until `shutdown`, with one thread for each of `places`. Then unanswered
/// commands have a few seconds to finish. At least one place is needed.
///
/// Sessions count their time from `epoch`, as all users of the process's [transactions](rangekv_router::txn) do.
///
/// Returns an error only if the listener itself is broken, or if the threads can't be started.
pub async fn run(
    gate: impl Into<Acceptor>,
    frontend: Arc<RedisFrontend>,
    epoch: Instant,
    places: Vec<ThreadResources>,
    shutdown: impl Future<Output = ()>,
) -> io::Result<()> {
    let mut gate = gate.into();
    let mut threads = ServerThreads::start(places, epoch)?;
    tokio::pin!(shutdown);
    let mut samples = tokio::time::interval(Duration::from_millis(SAMPLE_EVERY_MS));
    samples.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let (stream, visitor) = tokio::select! {
            () = &mut shutdown => break,
            _ = samples.tick() => {
                frontend.sample(epoch.elapsed().as_millis() as u64);
                continue;
            }
            arrival = gate.next() => arrival,
        };
        let Some(stream) = admit(stream, &visitor) else {
            continue;
        };
        let stream = stream.into_socket()?;
        let mailbox = threads.mailbox();
        let opened = RedisClientConnection::open(stream, &visitor, &frontend, &mailbox, epoch);
        if let Some(connection) = opened {
            let open = ThreadMessage::Open(Box::new(connection));
            mailbox.inbox.send(open);
        }
    }
    drop(gate);
    for client in frontend.clients.all() {
        client.control.finish();
    }
    threads.tell_all(|| ThreadMessage::Stop);
    if tokio::time::timeout(DRAIN, threads.ended()).await.is_err() {
        let connections = frontend.clients.count();
        tracing::warn!(connections, "Redis connections cut off at shutdown");
        threads.tell_all(|| ThreadMessage::CutOff);
        threads.ended().await;
    }
    Ok(())
}

/// Returns the connection if it keeps the rules of its port. Otherwise tells the client why not, and hangs up.
pub fn admit(mut stream: MaybeTlsStream, visitor: &PeerInfo) -> Option<MaybeTlsStream> {
    let Err(why) = visitor.check() else {
        return Some(stream);
    };
    visitor.audit(None, "connect", "", AuditOutcome::Refused(&why));
    // The limits of an unauthenticated connection end this task. Nobody needs to know whether the client has listened.
    tokio::spawn(async move {
        let error = format!("-DENIED {why}\r\n");
        stream.write_all(error.as_bytes()).await?;
        stream.shutdown().await?;
        // Unread bytes would reset the connection before the client has the error.
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    });
    None
}

/// The threads of a frontend. Dropping it ends them and all their connections.
struct ServerThreads {
    inboxes: Vec<Arc<Inbox>>,
    /// One per thread. Its sender is dropped when the thread ends.
    running: Vec<oneshot::Receiver<()>>,
    /// Number of connections so far.
    connections: u64,
}

impl ServerThreads {
    fn start(places: Vec<ThreadResources>, epoch: Instant) -> io::Result<Self> {
        assert!(!places.is_empty(), "a frontend without threads");
        let mut threads = ServerThreads {
            inboxes: Vec::new(),
            running: Vec::new(),
            connections: 0,
        };
        for place in places {
            let (ended, running) = oneshot::channel();
            threads.inboxes.push(thread::start(place, epoch, ended)?);
            threads.running.push(running);
        }
        Ok(threads)
    }

    /// The mailbox of a new connection. Threads take turns in getting connections.
    fn mailbox(&mut self) -> Arc<ConnectionMailbox> {
        self.connections += 1;
        let id = self.connections;
        let thread = id as usize % self.inboxes.len();
        let inbox = self.inboxes[thread].clone();
        Arc::new(ConnectionMailbox { inbox, thread, id })
    }

    /// Returns when all threads have ended.
    async fn ended(&mut self) {
        while let Some(running) = self.running.last_mut() {
            // Nothing is ever sent; the sender is dropped.
            let _ = running.await;
            self.running.pop();
        }
    }

    fn tell_all(&self, message: fn() -> ThreadMessage) {
        self.inboxes.iter().for_each(|inbox| inbox.send(message()));
    }
}

impl Drop for ServerThreads {
    fn drop(&mut self) {
        self.tell_all(|| ThreadMessage::CutOff);
    }
}
