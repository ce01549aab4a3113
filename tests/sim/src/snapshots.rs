//! Snapshots in transfer. They are read chunk by chunk from the sender's state while the sender continues to write. A
//! snapshot is delivered completely, or not at all. One whose connection breaks goes on later, while both processes live and its leader wants it.
//! This models `runtime/src/snapshots/resume.rs`, and shares no code with it.

use crate::cluster::{Cluster, Event, trace};
use crate::faults::Class;
use crate::world::schedule::{MS, Time};
use bytes::Bytes;
use rand::RngExt;
use rangekv_store::event::{Event as StoreEvent, SnapshotToSend};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// A snapshot is given up after so many attempts in a row to resume it.
const ATTEMPTS_MAX: u32 = 8;

struct Transfer {
    from: usize,
    from_incarnation: u64,
    to: usize,
    to_incarnation: u64,
    snapshot: SnapshotToSend,
    /// First key of the next chunk.
    next: Bytes,
    records: Vec<(Bytes, Bytes)>,
    chunk: usize,
    /// Attempts to resume since the last chunk.
    attempts: u32,
}

/// All snapshots in transfer.
#[derive(Default)]
pub struct Transfers {
    open: BTreeMap<u64, Transfer>,
    next_id: u64,
    /// The time in which a store sends one chunk, of all its snapshots together; `None` = bandwidth has no bound.
    pub chunk_time: Option<Time>,
}

impl Cluster {
    pub(crate) fn start_snapshot(&mut self, from: usize, snapshot: SnapshotToSend) {
        let Some(to) = self.node_of(snapshot.to) else {
            return;
        };
        self.transfers.next_id += 1;
        let id = self.transfers.next_id;
        trace!(
            self,
            "n{from} streams a snapshot of range {} to n{to}", snapshot.range.id
        );
        let transfer = Transfer {
            from,
            from_incarnation: self.nodes[from].incarnation,
            to,
            to_incarnation: self.nodes[to].incarnation,
            snapshot,
            next: Bytes::new(),
            records: Vec::new(),
            chunk: self.rng.random_range(1..20),
            attempts: 0,
        };
        self.transfers.open.insert(id, transfer);
        self.next_chunk(id);
    }

    fn next_chunk(&mut self, id: u64) {
        let mut delay = self.rng.random_range(100_000..20 * MS);
        if self.has(Class::SlowSnapshot) && !self.healed && self.rng.random_bool(0.3) {
            delay += self.rng.random_range(0..3_000 * MS);
        }
        if let Some(time) = self.transfers.chunk_time {
            let open = &self.transfers.open;
            let sharing = open.values().filter(|other| other.from == open[&id].from);
            delay += time * sharing.count() as Time;
        }
        self.schedule.after(delay, Event::Snapshot { id });
    }

    /// Transfers one more chunk, delivers the complete snapshot, or breaks the connection.
    pub(crate) fn snapshot(&mut self, id: u64) -> Result<(), String> {
        let Some(mut transfer) = self.transfers.open.remove(&id) else {
            return Ok(());
        };
        let now = self.schedule.now();
        let (from, to) = (transfer.from, transfer.to);
        if self.nodes[from].incarnation != transfer.from_incarnation
            || self.nodes[from].process.is_none()
        {
            return Ok(());
        }
        let paused = [from, to]
            .iter()
            .filter_map(|n| self.nodes[*n].process.as_ref())
            .map(|p| p.paused_until)
            .max()
            .filter(|until| *until > now);
        if let Some(until) = paused {
            self.transfers.open.insert(id, transfer);
            self.schedule.at(until, Event::Snapshot { id });
            return Ok(());
        }
        let receiver = self.nodes[to].process.as_ref();
        let receiver = receiver.filter(|_| self.nodes[to].incarnation == transfer.to_incarnation);
        let Some(engine) = receiver.map(|process| process.node.engine.clone()) else {
            self.snapshot_ends(transfer, false);
            return Ok(());
        };
        if !self.net.is_open(from, to)
            || !self.healed && self.rng.random_bool(self.faults.loss / 4.0)
        {
            transfer.attempts += 1;
            let may_resume = transfer.attempts <= ATTEMPTS_MAX && transfer.snapshot.is_wanted();
            if may_resume && !transfer.records.is_empty() {
                self.transfers.open.insert(id, transfer);
                self.schedule.after(250 * MS, Event::Snapshot { id });
            } else {
                self.snapshot_ends(transfer, false);
            }
            return Ok(());
        }
        transfer.attempts = 0;
        if !transfer.next_chunks() {
            self.transfers.open.insert(id, transfer);
            self.next_chunk(id);
            return Ok(());
        }
        let staged = engine.stage().and_then(|mut stager| {
            for (key, value) in &transfer.records {
                stager.add(key, value)?;
            }
            stager.finish()
        });
        let ok = match staged {
            Ok(staged) => {
                self.counts.snapshots += 1;
                trace!(
                    self,
                    "n{to} has a snapshot of range {}, {} records",
                    transfer.snapshot.range.id,
                    staged.records()
                );
                self.note(8, to, staged.records());
                let envelope = transfer.snapshot.envelope.clone();
                self.deliver(to, StoreEvent::SnapshotReceived { envelope, staged });
                true
            }
            Err(_) => false,
        };
        // The acknowledgement may be lost with the connection.
        let heard = self.net.is_open(to, from);
        self.snapshot_ends(transfer, ok && heard);
        Ok(())
    }

    fn snapshot_ends(&mut self, transfer: Transfer, ok: bool) {
        if !transfer.snapshot.is_wanted() {
            return;
        }
        let range = transfer.snapshot.range.id;
        let receiver = transfer.snapshot.envelope.to;
        self.deliver(
            transfer.from,
            StoreEvent::SnapshotSent {
                range,
                to: receiver,
                ok,
            },
        );
    }
}

impl Transfer {
    /// Reads one chunk. Returns whether it was the last.
    fn next_chunks(&mut self) -> bool {
        let mut left = self.chunk;
        let records = &mut self.records;
        let mut more = None;
        self.snapshot.scan(&self.next, &mut |key, value| {
            if left == 0 {
                more = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            left -= 1;
            records.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            ControlFlow::Continue(())
        });
        match more {
            Some(next) => {
                self.next = next;
                false
            }
            None => true,
        }
    }
}
