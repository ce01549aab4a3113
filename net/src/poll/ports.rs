//! Sockets that a thread polls besides its own.
//!
//! The thread that uses a socket's data also reads the socket, so no other thread is woken first.
//! The worker reads the links that bring it requests and Raft messages. A thread of the Redis frontend
//! reads the links that bring its responses.
//!
//! Any thread can add a port through an [`PollRegistrar`], even before the polling thread has started. A
//! port is dropped when its turn returns [`PollAction::Close`].

use super::{Events, Poll, Readiness, Waker};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Most bytes that a port should read at once.
const READ_BYTES_MAX: usize = 64 << 10;
/// Ids of ports begin here. The thread's own sockets have lower ids.
const FIRST_PORT: u64 = 1 << 63;

/// A socket and what is to be done when it is ready.
pub trait PolledSocket: Send {
    /// The socket, which is watched, edge-triggered, until the port is dropped.
    fn socket(&self) -> BorrowedFd<'_>;

    /// Called when the socket has become ready, or when the port has asked for another turn (then
    /// `ready` is empty). May read into `scratch`. Must not block, and leaves time for others.
    fn turn(&mut self, ready: Readiness, scratch: &mut [u8]) -> PollAction;
}

/// The next action for a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PollAction {
    /// It waits for its socket.
    Wait,
    /// Another turn, after the turns of others.
    Turn,
    /// The port is dropped.
    Close,
}

/// The handle through which other threads add ports to a thread.
pub struct PollRegistrar {
    new: Mutex<Vec<Box<dyn PolledSocket>>>,
    waker: Arc<Waker>,
    polls: AtomicU64,
    owner: Weak<Poll>,
}

impl PollRegistrar {
    /// Hands a port to the thread, and wakes it.
    pub fn add(&self, port: Box<dyn PolledSocket>) {
        self.new.lock().push(port);
        self.waker.wake();
    }

    /// Whether the thread still has its [`PolledSockets`].
    pub fn is_polled(&self) -> bool {
        self.owner.strong_count() > 0
    }

    /// Grows whenever the thread looks at its ports. If it has not grown, the thread was busy
    /// elsewhere, and a missing message does not prove that its sender is silent.
    pub fn polls(&self) -> u64 {
        self.polls.load(Ordering::Relaxed)
    }
}

/// The ports of one thread, and its poll.
pub struct PolledSockets {
    poll: Arc<Poll>,
    entrance: Arc<PollRegistrar>,
    ports: BTreeMap<u64, Box<dyn PolledSocket>>,
    last: u64,
    /// Ports that have asked for another turn.
    again: Vec<u64>,
    events: Events,
    scratch: Vec<u8>,
}

impl PolledSockets {
    /// A poll without ports.
    pub fn new() -> io::Result<Self> {
        let (poll, waker) = Poll::new()?;
        let poll = Arc::new(poll);
        let entrance = Arc::new(PollRegistrar {
            owner: Arc::downgrade(&poll),
            new: Mutex::default(),
            waker,
            polls: AtomicU64::new(0),
        });
        Ok(PolledSockets {
            poll,
            entrance,
            ports: BTreeMap::new(),
            last: FIRST_PORT,
            again: Vec::new(),
            events: Events::new(),
            scratch: vec![0; READ_BYTES_MAX],
        })
    }

    /// Where other threads add ports.
    pub fn entrance(&self) -> &Arc<PollRegistrar> {
        &self.entrance
    }

    /// Ends this thread's waits.
    pub fn waker(&self) -> &Arc<Waker> {
        &self.entrance.waker
    }

    /// Watches a socket of the thread's own.
    pub fn watch(&self, socket: impl AsFd, id: u64) -> io::Result<()> {
        debug_assert!(id < FIRST_PORT);
        self.poll.add(socket, id)
    }

    /// Waits for sockets and wake-ups, for `timeout` at most (`None` = for ever). May return
    /// early. Follow with [`turns`](Self::turns).
    pub fn wait(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        let timeout = if self.again.is_empty() {
            timeout
        } else {
            Some(Duration::ZERO)
        };
        self.poll.wait(&mut self.events, timeout)
    }

    /// Called after a wait: gives ports their turns, and passes events of the thread's own sockets
    /// to `own`.
    pub fn turns(&mut self, mut own: impl FnMut(u64, Readiness)) {
        self.entrance.polls.fetch_add(1, Ordering::Relaxed);
        for id in std::mem::take(&mut self.again) {
            self.turn(id, Readiness::default());
        }
        let events = std::mem::take(&mut self.events);
        for &(id, ready) in &events {
            if id < FIRST_PORT {
                own(id, ready)
            } else {
                self.turn(id, ready)
            }
        }
        self.events = events;
        self.let_in();
    }

    /// Watches the new ports. The first event of a port says that it is writable, and perhaps
    /// readable.
    fn let_in(&mut self) {
        let new = std::mem::take(&mut *self.entrance.new.lock());
        for port in new {
            self.last += 1;
            match self.poll.add(port.socket(), self.last) {
                Ok(()) => drop(self.ports.insert(self.last, port)),
                Err(error) => tracing::warn!(%error, "can't watch a socket"),
            }
        }
    }

    fn turn(&mut self, id: u64, ready: Readiness) {
        let Some(port) = self.ports.get_mut(&id) else {
            return;
        };
        match port.turn(ready, &mut self.scratch) {
            PollAction::Wait => {}
            PollAction::Turn => {
                if !self.again.contains(&id) {
                    self.again.push(id);
                }
            }
            PollAction::Close => drop(self.ports.remove(&id)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;
    use std::sync::mpsc::{Sender, TryRecvError, channel};

    struct Lines(UnixStream, Sender<usize>);

    impl PolledSocket for Lines {
        fn socket(&self) -> BorrowedFd<'_> {
            self.0.as_fd()
        }
        fn turn(&mut self, _: Readiness, scratch: &mut [u8]) -> PollAction {
            match self.0.read(&mut scratch[..2]) {
                Ok(0) => PollAction::Close,
                Ok(count) => {
                    self.1.send(count).unwrap();
                    PollAction::Turn
                }
                Err(_) => PollAction::Wait,
            }
        }
    }

    #[test]
    fn ports_enter_get_turns_until_they_are_done_and_leave() {
        let mut ports = PolledSockets::new().unwrap();
        let entrance = ports.entrance().clone();
        let (sent, received) = channel();
        let (mut near, far) = UnixStream::pair().unwrap();
        far.set_nonblocking(true).unwrap();
        near.write_all(b"12345").unwrap();
        drop(near);
        entrance.add(Box::new(Lines(far, sent)));
        let mut seen = 0;
        // Ends when the port has been dropped, and its sender with it.
        loop {
            match received.try_recv() {
                Ok(count) => seen += count,
                Err(TryRecvError::Disconnected) => break,
                Err(TryRecvError::Empty) => {
                    ports.wait(Some(Duration::from_secs(1))).unwrap();
                    ports.turns(|_, _| {});
                }
            }
        }
        assert!(ports.ports.is_empty() && ports.again.is_empty());
        assert_eq!(seen, 5);
    }

    #[test]
    fn a_wake_up_and_sockets_of_the_thread_itself_end_a_wait() {
        let mut ports = PolledSockets::new().unwrap();
        ports.waker().wake();
        let (near, mut far) = UnixStream::pair().unwrap();
        ports.watch(&near, 7).unwrap();
        far.write_all(b"x").unwrap();
        let mut seen = Vec::new();
        ports.wait(None).unwrap();
        ports.turns(|id, ready| seen.push((id, ready.read)));
        assert_eq!(seen, [(7, true)]);
    }
}
