//! A thread that reads the log for replicas that lag, at the clients' pace.
//!
//! A store that comes back lags in all its ranges. If all were served at once, its worker would get tens of megabytes in one
//! round, and the messages of clients' writes would wait behind them on the link.

use super::mailbox::Mailbox;
use crate::node::allowance::{Allowance, RATE_AT_RISK, RATE_MAX};
use rangekv_store::engine::rocks::threads::{lower_priority, BACKGROUND};
use rangekv_store::event::Event;
use rangekv_store::replica::catch_up::LogRead;
use std::io;
use std::sync::mpsc::{channel, Sender};
use std::sync::Arc;

/// Starts the thread, which ends with the sender. Results go to `mailbox`.
pub fn start(mailbox: Arc<Mailbox>) -> io::Result<Sender<LogRead>> {
    let allowance = Allowance::new(RATE_MAX, mailbox.clone());
    let (sender, reads) = channel::<LogRead>();
    let run = move || {
        lower_priority(BACKGROUND);
        for read in reads {
            let read = read.run();
            // A range with a replica that lags can lose no other.
            allowance.wait(read.bytes(), RATE_AT_RISK);
            mailbox.push(Event::EntriesRead(read));
        }
    };
    let thread = std::thread::Builder::new().name("catch-up".into());
    thread.spawn(run).map(|_| sender)
}
