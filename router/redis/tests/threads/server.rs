//! Mail to a thread of the frontend.

#[path = "../../src/server/inbox.rs"]
mod inbox;

mod connection {
    pub struct RedisClientConnection;
}

use crate::poll::Waker;
use crate::sync::explore;
use inbox::{ConnectionMailbox, Inbox, ThreadMessage};
use rangekv_proto::{ReplySink, RequestError};
use std::sync::Arc;

/// If a wake-up is lost, the thread waits for ever, and loom reports a deadlock.
#[test]
fn mail_wakes_a_thread_that_sleeps() {
    explore(|| {
        let waker = Arc::<Waker>::default();
        let inbox = Arc::new(Inbox::new(waker.clone()));
        let sender = inbox.clone();
        loom::thread::spawn(move || sender.send(ThreadMessage::HangUp(1)));
        let (sender, id) = (inbox.clone(), 2);
        loom::thread::spawn(move || {
            let mailbox = ConnectionMailbox {
                inbox: sender,
                thread: 0,
                id,
            };
            mailbox.deposit(0, Err(RequestError::AtWork));
            mailbox.nudge();
        });
        let (mut mail, mut count) = (Vec::new(), 0);
        loop {
            inbox.take(&mut mail);
            count += mail.drain(..).count();
            if count == 2 {
                return;
            }
            waker.wait(inbox.fall_asleep());
            inbox.awake();
        }
    });
}
