//! The sending end of a link. The thread that has something to send writes it to the socket.
//!
//! So no other thread is woken at the end of a worker's round, or of a frontend thread's turn. What other threads
//! add during the write leaves in the next frame, written by the same thread. If the socket is full, the
//! thread that polls the socket goes on when there is room.
//!
//! Invariants: at most one thread writes at a time. Frames leave in the order in which they were taken.
//! Nothing of one connection is written to its successor.

use super::checksum::FrameChecksumMode;
use super::frame::OutgoingFrame;
use super::link::LinkSender;
use crate::socket::Socket;
use parking_lot::{Mutex, MutexGuard};
use std::net::Shutdown;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// A queue of the messages that frames are made of.
pub trait FrameSource {
    /// The next frame, if there is anything to send.
    fn take(&mut self) -> Option<OutgoingFrame>;
}

/// The sending end of a link, which any thread may write frames to.
#[derive(Default)]
pub struct FrameSender<S> {
    // Held for a push or for taking out a frame, never while writing.
    state: Mutex<FrameSenderState<S>>,
}

/// A sending end, locked.
#[derive(Default)]
pub struct FrameSenderState<S> {
    source: S,
    link: Option<Arc<Socket>>,
    /// Grows with each connection.
    session: u64,
    /// Somebody writes, and will look for more when it has.
    writing: bool,
    /// What the full socket has not taken yet.
    rest: Option<OutgoingFrame>,
    /// How often the socket has become writable.
    writable: u64,
    /// The other side is to hear something.
    heartbeat: bool,
    /// The number of the connection's next frame; `None` = its frames have no checksums.
    number: Option<u32>,
}

impl<S> Deref for FrameSenderState<S> {
    type Target = S;
    fn deref(&self) -> &S {
        &self.source
    }
}

impl<S> DerefMut for FrameSenderState<S> {
    fn deref_mut(&mut self) -> &mut S {
        &mut self.source
    }
}

impl<S: FrameSource> FrameSenderState<S> {
    /// Whether there is a connection.
    pub fn is_open(&self) -> bool {
        self.link.is_some()
    }

    fn next(&mut self) -> Option<OutgoingFrame> {
        let heartbeat = std::mem::take(&mut self.heartbeat);
        let next = self.source.take();
        let mut next = next.or_else(|| heartbeat.then(OutgoingFrame::heartbeat))?;
        next.number = self.number;
        self.number = self.number.map(|number| number.wrapping_add(1));
        Some(next)
    }
}

impl<S: FrameSource> FrameSender<S> {
    /// To look at the source, or to add to it; follow with [`send`](Self::send).
    pub(crate) fn lock(&self) -> MutexGuard<'_, FrameSenderState<S>> {
        self.state.lock()
    }

    /// Sends what the source has, unless somebody is about to.
    pub(crate) fn send<'a>(&'a self, mut state: MutexGuard<'a, FrameSenderState<S>>) {
        let Some(link) = state.link.clone().filter(|_| !state.writing) else {
            return;
        };
        if let Some(parts) = state.next() {
            state.writing = true;
            self.write(state, &link, parts);
        }
    }

    /// Writes `parts` and all that follows. The caller has become the one who writes.
    fn write<'a>(
        &'a self,
        mut state: MutexGuard<'a, FrameSenderState<S>>,
        link: &Socket,
        mut parts: OutgoingFrame,
    ) {
        let session = state.session;
        loop {
            let writable = state.writable;
            drop(state);
            let written = parts.write(link);
            state = self.state.lock();
            if state.session != session {
                return;
            }
            match written {
                Ok(true) => match state.next() {
                    Some(next) => parts = next,
                    None => return state.writing = false,
                },
                // It may have become writable before we could say that we wait for it.
                Ok(false) if state.writable != writable => {}
                Ok(false) => return state.rest = Some(parts),
                Err(error) => {
                    tracing::debug!(%error, "a link broke");
                    // Whoever reads it meets its end, and nobody writes until then.
                    let _ = link.shutdown(Shutdown::Both);
                    return;
                }
            }
        }
    }

    /// Begins to write to a new connection, which does not block; returns the session's number.
    pub fn open(&self, link: Arc<Socket>, format: FrameChecksumMode) -> u64 {
        let mut state = self.state.lock();
        assert!(
            state.link.is_none(),
            "the connection before this one has not ended"
        );
        state.session += 1;
        state.link = Some(link);
        state.number = (format == FrameChecksumMode::Checked).then_some(0);
        state.writing = false;
        state.rest = None;
        state.session
    }

    /// Ends the connection, if there is one, and gives access to what was not sent.
    pub(crate) fn end_session(&self) -> (bool, MutexGuard<'_, FrameSenderState<S>>) {
        let mut state = self.state.lock();
        state.session += 1;
        state.writing = false;
        state.rest = None;
        (state.link.take().is_some(), state)
    }
}

impl<S: FrameSource + Send> LinkSender for FrameSender<S> {
    fn resume(&self, session: u64) {
        let mut state = self.state.lock();
        let Some(link) = state.link.clone().filter(|_| state.session == session) else {
            return;
        };
        state.writable += 1;
        if let Some(parts) = state.rest.take() {
            self.write(state, &link, parts);
        }
    }

    fn show_life(&self) {
        let mut state = self.state.lock();
        state.heartbeat = true;
        self.send(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};

    /// Frames of one request each.
    #[derive(Default)]
    struct Numbers(std::collections::VecDeque<Bytes>);

    impl FrameSource for Numbers {
        fn take(&mut self) -> Option<OutgoingFrame> {
            let next = self.0.pop_front()?;
            Some(OutgoingFrame::new(Vec::new(), next, Bytes::new()))
        }
    }

    #[test]
    fn a_full_socket_is_resumed_and_nothing_is_lost_or_torn() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        near.set_nonblocking(true).unwrap();
        let mut far = listener.accept().unwrap().0;
        let (near, outlet) = (
            Arc::new(Socket::from(near)),
            FrameSender::<Numbers>::default(),
        );
        let session = outlet.open(near.clone(), FrameChecksumMode::Checked);
        let frame = Bytes::from(vec![3; 1 << 20]);
        for _ in 0..64 {
            let mut state = outlet.lock();
            state.0.push_back(frame.clone());
            outlet.send(state);
        }
        assert!(outlet.lock().rest.is_some(), "no socket holds 64 MiB");
        outlet.resume(session + 1);
        let reading = std::thread::spawn(move || {
            let (mut bytes, mut chunk) = (0, vec![0; 1 << 20]);
            loop {
                match far.read(&mut chunk).unwrap() {
                    0 => return bytes,
                    count => bytes += count,
                }
            }
        });
        while outlet.lock().writing {
            outlet.resume(session);
            std::thread::yield_now();
        }
        let (was_open, state) = outlet.end_session();
        assert!(was_open && state.0.is_empty());
        drop(state);
        drop(near);
        assert_eq!(reading.join().unwrap(), 64 * (20 + frame.len()));
    }
}
