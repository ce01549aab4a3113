//! Two threads for replicas that lag: one reads the log for other stores, and one installs received snapshots. No
//! client's command can hold them up.
//!
//! A store that comes back lags in all its ranges. If all were served at once, its worker would get tens of megabytes in one
//! round, and the messages of clients' writes would wait behind them on the link. So the reads follow the clients' pace.

use super::mailbox::Mailbox;
use crate::node::allowance::{Allowance, RATE_AT_RISK, RATE_MAX};
use rangekv_store::engine::rocks::threads::{lower_priority, BACKGROUND};
use rangekv_store::event::Event;
use rangekv_store::replica::catch_up::LogRead;
use rangekv_store::replica::install::Installation;
use std::io;
use std::sync::mpsc::{channel, Sender};
use std::sync::Arc;
use std::thread::Builder;

const ALIVE: &str = "the thread lives as long as its sender";

/// The threads end when this is dropped.
pub struct CatchUp {
    reads: Sender<LogRead>,
    installations: Sender<Installation>,
}

impl CatchUp {
    /// Starts the threads. Results go to `mailbox`.
    pub fn start(mailbox: &Arc<Mailbox>) -> io::Result<Self> {
        let (reads, to_read) = channel::<LogRead>();
        let (allowance, results) = (Allowance::new(RATE_MAX, mailbox.clone()), mailbox.clone());
        Builder::new().name("catch-up".into()).spawn(move || {
            lower_priority(BACKGROUND);
            for read in to_read.iter().map(LogRead::run) {
                // A range with a replica that lags can lose no other.
                allowance.wait(read.bytes(), RATE_AT_RISK);
                results.push(Event::EntriesRead(read));
            }
        })?;
        let (installations, to_install) = channel::<Installation>();
        let results = mailbox.clone();
        // At normal priority: RocksDB stops all writes for a part of an installation.
        Builder::new().name("install".into()).spawn(move || {
            for installation in to_install {
                results.push(Event::Installed(installation.run()));
            }
        })?;
        Ok(CatchUp {
            reads,
            installations,
        })
    }

    /// Has entries read. Never blocks.
    pub fn read(&self, read: LogRead) {
        self.reads.send(read).expect(ALIVE);
    }

    /// Has a snapshot installed. Never blocks.
    pub fn install(&self, installation: Installation) {
        self.installations.send(installation).expect(ALIVE);
    }
}
