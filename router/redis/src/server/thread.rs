//! A thread of the frontend: waits for sockets, mail and timers, and gives connections their turns.

use super::ThreadResources;
use super::connection::RedisClientConnection;
use super::inbox::{Inbox, ThreadMessage};
use rangekv_model::memory::{MemoryCheck, guarded, is_safe};
use rangekv_net::poll::ports::{PollAction, PolledSockets};
use rangekv_proto::reservation::copies;
use rangekv_router::dispatch::IdHasher;
use rangekv_router::outgoing::BatchingSender;
use rangekv_router::stores::StoreSender;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::hash::BuildHasherDefault;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Most bytes of one read.
const READ_BYTES_MAX: usize = 64 << 10;

/// A thread looks at its ports at least this often: see [`PollRegistrar::polls`].
///
/// [`PollRegistrar::polls`]: rangekv_net::poll::ports::PollRegistrar::polls
const POLL_INTERVAL: Duration = Duration::from_millis(500);

struct ServerThread {
    ports: PolledSockets,
    inbox: Arc<Inbox>,
    outgoing: BatchingSender,
    epoch: Instant,
    connections: HashMap<u64, Box<RedisClientConnection>, BuildHasherDefault<IdHasher>>,
    /// Connections that are due for a turn.
    queue: Vec<u64>,
    /// Times at which connections get a turn although nothing happens; see
    /// [`RedisClientConnection::timer_at_ms`].
    timers: BinaryHeap<Reverse<(u64, u64)>>,
    scratch: Vec<u8>,
    /// Ends a turn whose replies the frontend makes itself, and has no memory for.
    guard: MemoryCheck,
    stopping: bool,
}

/// Starts a thread; `ended` is dropped when it has ended.
pub(super) fn start(
    place: ThreadResources,
    epoch: Instant,
    ended: oneshot::Sender<()>,
) -> io::Result<Arc<Inbox>> {
    let ThreadResources { stores, ports } = place;
    let inbox = Arc::new(Inbox::new(ports.waker().clone()));
    let thread = ServerThread {
        ports,
        inbox: inbox.clone(),
        outgoing: BatchingSender::new(stores),
        epoch,
        connections: HashMap::default(),
        queue: Vec::new(),
        timers: BinaryHeap::new(),
        scratch: vec![0; READ_BYTES_MAX],
        guard: Arc::new(|usage| is_safe(copies::MADE_AT_FRONTEND * usage.next_bytes as usize)),
        stopping: false,
    };
    std::thread::Builder::new()
        .name(super::THREADS.into())
        .spawn(move || {
            // Panics in a connection's turn were caught. Any other panic is a bug that leaves
            // connections hanging.
            if catch_unwind(AssertUnwindSafe(|| thread.run())).is_err() {
                std::process::abort();
            }
            drop(ended);
        })?;
    Ok(inbox)
}

impl ServerThread {
    fn run(mut self) {
        let (mut mail, mut turns) = (Vec::new(), Vec::new());
        loop {
            self.inbox.take(&mut mail);
            // After the mail is taken: an answer about a write says how far back it goes, counted from now.
            let now_us = self.epoch.elapsed().as_micros() as u64;
            let now_ms = now_us / 1000;
            for mail in mail.drain(..) {
                if matches!(mail, ThreadMessage::CutOff) {
                    return;
                }
                self.on_mail(mail, now_us);
            }
            self.ring_timers(now_ms);
            std::mem::swap(&mut self.queue, &mut turns);
            for id in turns.drain(..) {
                self.turn(id, now_us);
            }
            self.outgoing.flush();
            self.outgoing.give_back_memory();
            if self.stopping && self.connections.is_empty() {
                return;
            }
            let timeout = if self.queue.is_empty() && self.inbox.fall_asleep() {
                self.until_timer().min(POLL_INTERVAL)
            } else {
                Duration::ZERO
            };
            self.ports
                .wait(Some(timeout))
                .expect("waiting on an epoll of our own");
            self.inbox.awake();
            let (connections, queue) = (&mut self.connections, &mut self.queue);
            self.ports.turns(|id, ready| {
                if let Some(connection) = connections.get_mut(&id) {
                    connection.is_ready(ready);
                    enqueue(connection, queue);
                }
            });
        }
    }

    fn on_mail(&mut self, mail: ThreadMessage, now_us: u64) {
        match mail {
            ThreadMessage::Open(connection) => {
                // Its first event says that it is writable, and perhaps that it is readable.
                match self.ports.watch(&connection.stream, connection.id) {
                    Ok(()) => drop(self.connections.insert(connection.id, connection)),
                    Err(error) => tracing::warn!(%error, "can't watch a Redis connection"),
                }
            }
            ThreadMessage::Response(id, token, response) => self.wake(id, |connection, stores| {
                let session = &mut connection.session;
                session.note_time(now_us);
                session.on_response(token, response, now_us / 1000, stores);
            }),
            ThreadMessage::Messages(id) => self.wake(id, |_, _| {}),
            ThreadMessage::HangUp(id) => self.close(id),
            ThreadMessage::Finish(id) => self.wake(id, |it, _| it.session.close(None)),
            ThreadMessage::Stop | ThreadMessage::CutOff => self.stopping = true,
        }
    }

    /// Gives an input to a connection, unless that has ended, and then a turn. A panic ends only this connection.
    fn wake(&mut self, id: u64, input: impl FnOnce(&mut RedisClientConnection, &dyn StoreSender)) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        match catch_unwind(AssertUnwindSafe(|| input(connection, &self.outgoing))) {
            Ok(()) => enqueue(connection, &mut self.queue),
            Err(_) => self.broke(id),
        }
    }

    fn turn(&mut self, id: u64, now_us: u64) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        connection.queued = false;
        let (scratch, epoch, stores) = (&mut self.scratch[..], self.epoch, &self.outgoing);
        // A panic ends only this connection.
        let turn = catch_unwind(AssertUnwindSafe(|| {
            let turn = guarded(&self.guard, || {
                connection.turn(scratch, now_us, epoch, stores)
            });
            turn.unwrap_or_else(|| {
                connection.count_short_of_memory();
                Ok(PollAction::Close)
            })
        }));
        match turn {
            Ok(Ok(PollAction::Wait)) => {}
            Ok(Ok(PollAction::Turn)) => return enqueue(connection, &mut self.queue),
            Ok(Ok(PollAction::Close)) => return self.close(id),
            Ok(Err(error)) => {
                tracing::debug!(%error, client = id, "a Redis connection broke");
                return self.close(id);
            }
            Err(_) => return self.broke(id),
        }
        // A timer is set only if the current one would go off too late. Most deadlines are met, so
        // the timer of the first command serves all commands of the seconds after it.
        if let Some(at_ms) = connection.next_timer()
            && connection.timer_at_ms.is_none_or(|set_ms| at_ms < set_ms)
        {
            connection.timer_at_ms = Some(at_ms);
            self.timers.push(Reverse((at_ms, id)));
        }
    }

    fn close(&mut self, id: u64) {
        if let Some(mut connection) = self.connections.remove(&id) {
            connection.session.abandon(&self.outgoing);
        }
    }

    fn broke(&mut self, id: u64) {
        tracing::error!(client = id, "a Redis connection's turn panicked");
        self.connections.remove(&id);
    }

    /// Gives a turn to the connections whose timers are due.
    fn ring_timers(&mut self, now_ms: u64) {
        while let Some(&Reverse((at_ms, id))) = self.timers.peek() {
            if at_ms > now_ms {
                return;
            }
            self.timers.pop();
            if let Some(connection) = self.connections.get_mut(&id) {
                // Otherwise an earlier timer has been set meanwhile.
                if connection.timer_at_ms == Some(at_ms) {
                    connection.timer_at_ms = None;
                    enqueue(connection, &mut self.queue);
                }
            }
        }
    }

    fn until_timer(&self) -> Duration {
        let first = self.timers.peek();
        let at_ms = first.map_or(u64::MAX, |Reverse((at_ms, _))| *at_ms);
        Duration::from_millis(at_ms).saturating_sub(self.epoch.elapsed())
    }
}

fn enqueue(connection: &mut RedisClientConnection, queue: &mut Vec<u64>) {
    if !std::mem::replace(&mut connection.queued, true) {
        queue.push(connection.id);
    }
}
