//! Mail from other threads to a thread of the frontend: connections, responses, requests to close.
//!
//! Invariant: a thread does not sleep while it has mail. Mail that is there keeps it awake, and new
//! mail wakes it. Only [deposited](ReplySink::deposit) responses wait until the depositor calls
//! [`nudge`](ReplySink::nudge).

use super::connection::RedisClientConnection;
use crate::poll::Waker;
use crate::session::ConnectionControl;
use crate::sync::{AtomicBool, Mutex};
use rangekv_proto::{ReplySink, RequestError, Response};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A message to a thread.
pub(super) enum ThreadMessage {
    /// Take over a connection.
    Open(Box<RedisClientConnection>),
    /// A response to a request of a connection: the connection's id, the token, and the response.
    Response(u64, u64, Response),
    /// Pub/Sub messages wait for a connection.
    Messages(u64),
    /// Close a connection.
    HangUp(u64),
    /// Close a connection when the commands that it has read are answered.
    Finish(u64),
    /// End when the last connection has ended.
    Stop,
    /// End at once.
    CutOff,
}

/// The queue of mail that other threads send to one server thread.
pub(super) struct Inbox {
    // Held for a push or a swap of vectors. Bounded, as each connection has at most a window of
    // responses.
    mail: Mutex<Vec<ThreadMessage>>,
    /// Set under the lock, and only when there is no mail.
    asleep: AtomicBool,
    waker: Arc<Waker>,
}

impl Inbox {
    pub(super) fn new(waker: Arc<Waker>) -> Self {
        Inbox {
            mail: Mutex::default(),
            asleep: AtomicBool::new(false),
            waker,
        }
    }

    /// Sends mail, and wakes the thread.
    pub(super) fn send(&self, mail: ThreadMessage) {
        self.mail.lock().push(mail);
        self.nudge();
    }

    /// Wakes the thread if it sleeps.
    fn nudge(&self) {
        // The lock gives all the order that is needed: either the sender has held it since the
        // thread fell asleep, or the thread has seen the mail.
        if self.asleep.load(Ordering::Relaxed) && self.asleep.swap(false, Ordering::Relaxed) {
            self.waker.wake();
        }
    }

    /// Swaps all mail for the empty `into`.
    pub(super) fn take(&self, into: &mut Vec<ThreadMessage>) {
        debug_assert!(into.is_empty());
        std::mem::swap(&mut *self.mail.lock(), into);
    }

    /// Whether the thread may sleep. If so, mail wakes it from now on. `false`: there is mail.
    pub(super) fn fall_asleep(&self) -> bool {
        let mail = self.mail.lock();
        let may = mail.is_empty();
        self.asleep.store(may, Ordering::Relaxed);
        may
    }

    /// Called when the thread is awake and will look at its mail.
    pub(super) fn awake(&self) {
        self.asleep.store(false, Ordering::Relaxed);
    }
}

/// Where one connection gets its mail. Ids are never reused, so late mail reaches no other
/// connection.
pub(super) struct ConnectionMailbox {
    pub(super) inbox: Arc<Inbox>,
    /// The index of the inbox's thread.
    pub(super) thread: usize,
    pub(super) id: u64,
}

impl ReplySink for ConnectionMailbox {
    fn complete(&self, token: u64, response: Response) {
        self.inbox
            .send(ThreadMessage::Response(self.id, token, response));
    }

    fn deposit(&self, token: u64, response: Response) {
        let mail = ThreadMessage::Response(self.id, token, response);
        self.inbox.mail.lock().push(mail);
    }

    fn at_work(&self, token: u64) {
        self.complete(token, Err(RequestError::AtWork));
    }

    fn nudge(&self) {
        self.inbox.nudge();
    }
}

impl ConnectionControl for ConnectionMailbox {
    fn hang_up(&self) {
        self.inbox.send(ThreadMessage::HangUp(self.id));
    }
    fn finish(&self) {
        self.inbox.send(ThreadMessage::Finish(self.id));
    }
    fn wake(&self) {
        self.inbox.send(ThreadMessage::Messages(self.id));
    }
}
