//! Receives a range snapshot: checks every chunk, stages the records, tells the worker.
//!
//! Staging compresses and writes all of a range's records, and nobody waits for it. So each snapshot has a thread of
//! low priority. It can't be one of the runtime's, which serve clients afterwards.
//!
//! A range may hold gigabytes, and its old records stay until the new ones are complete. A store that runs out of disk
//! must stop. So a snapshot is refused at its first chunk if the disk has no space for it.

use super::chunks::Decoder;
use super::disk_budget::DiskBudget;
use crate::node::options::NodeOptions;
use crate::node::rate_limiter::{least_rate, RateLimiter};
use crate::node::worker::disk::free_bytes;
use crate::node::worker::mailbox::Mailbox;
use crate::node::world::RealMachine;
use crate::trace::Tracer;
use rangekv_node::Node;
use rangekv_proto::internal::{SnapshotAck, SnapshotChunk};
use rangekv_proto::RangeId;
use rangekv_store::engine::rocks::threads::{lower_priority, BACKGROUND};
use rangekv_store::engine::StateEngine;
use rangekv_store::event::Event;
use rangekv_store::metrics::{Direction, Metrics};
use rangekv_store::wire::{self, Envelope};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, Semaphore};
use tonic::{Status, Streaming};

/// The sender sends a chunk within this, or has given up.
const STALL_MAX: Duration = Duration::from_secs(20);

/// A snapshot waits so long for its turn before it is refused. The sender waits longer for an answer, and would send
/// all of it again.
const TURN_MAX: Duration = Duration::from_secs(10);

/// The rate of a snapshot that may wait while compactions have a backlog, bytes per second. Its files often go to level 0.
/// If they came sooner than they are compacted, compactions would get the priority of clients, and no throttle.
const RATE_WITH_BACKLOG: f64 = (1 << 20) as f64;

/// Name of the threads. A panic there ends the snapshot, not the process.
pub const THREADS: &str = "snapshot-in";

/// Takes snapshots from other stores, a few at a time.
pub struct SnapshotReceiver {
    engine: Arc<dyn StateEngine>,
    mailbox: Arc<Mailbox>,
    metrics: Arc<Metrics>,
    tracer: Option<Arc<Tracer>>,
    rate_limiter: Arc<RateLimiter>,
    disk_budget: DiskBudget,
    /// Each writes a file: more at once would only slow each other down.
    slots: Arc<Semaphore>,
}

impl SnapshotReceiver {
    /// Receives at most `options.snapshots_max` snapshots at the same time.
    pub fn new(
        options: &NodeOptions,
        node: &Node,
        machine: &RealMachine,
        rate_limiter: Arc<RateLimiter>,
    ) -> Arc<Self> {
        let path = machine.data_dir.clone();
        Arc::new(SnapshotReceiver {
            engine: node.engine.clone(),
            mailbox: machine.mailbox.clone(),
            metrics: node.shared.metrics.clone(),
            tracer: machine.tracer.clone(),
            rate_limiter,
            disk_budget: DiskBudget::new(move || free_bytes(&path), options.disk_reserve_bytes),
            slots: Arc::new(Semaphore::new(options.snapshots_max)),
        })
    }

    /// Receives one. Accepted means: complete, checked, and handed to the worker.
    pub async fn receive(
        self: &Arc<Self>,
        chunks: Streaming<SnapshotChunk>,
    ) -> Result<SnapshotAck, Status> {
        let turn = tokio::time::timeout(TURN_MAX, self.slots.clone().acquire_owned());
        let Ok(Ok(slot)) = turn.await else {
            return Ok(refused("other snapshots are being received"));
        };
        let (this, runtime) = (self.clone(), Handle::current());
        let work = self.tracer.as_ref().map(|it| it.begin("snapshot receive"));
        let (done, staging) = oneshot::channel();
        let receive = move || {
            let _slot = slot;
            lower_priority(BACKGROUND);
            let staged = this.stage(&runtime, chunks);
            if let Some(mut work) = work {
                if let Ok((range, records)) = &staged {
                    work = work
                        .with("rangekv.range", range.0 as i64)
                        .with("rangekv.records", *records as i64);
                }
                work.end(staged.as_ref().err().cloned());
            }
            // Nobody hears it if the sender has gone.
            drop(done.send(staged.map(drop)));
        };
        if let Err(error) = crate::node::spawn_thread(THREADS, receive) {
            return Ok(refused(format!("no thread for it: {error}")));
        }
        match staging.await {
            Ok(Ok(())) => Ok(SnapshotAck {
                accepted: true,
                reason: String::new(),
            }),
            Ok(Err(reason)) => Ok(refused(reason)),
            Err(_) => Err(Status::internal("the thread that received it panicked")),
        }
    }

    /// The range, and how many records there are.
    fn stage(
        &self,
        runtime: &Handle,
        mut chunks: Streaming<SnapshotChunk>,
    ) -> Result<(RangeId, u64), String> {
        let mut next = || {
            let chunk = async { tokio::time::timeout(STALL_MAX, chunks.message()).await };
            let chunk = runtime.block_on(chunk);
            chunk
                .map_err(|_| format!("no chunk within {STALL_MAX:?}"))?
                .map_err(|status| status.message().to_string())
        };
        let received = self.metrics.snapshot_bytes.of(Direction::Received);
        let mut chunk = next()?.ok_or("a snapshot without chunks")?;
        let envelope = one_envelope(&chunk)?;
        let mut decoder = Decoder::default();
        let mut reservation = self.disk_budget.reserve(chunk.size_bytes)?;
        let mut stager = self.engine.stage().map_err(|e| e.to_string())?;
        loop {
            received.add(chunk.records.len() as u64);
            // Several senders may each keep their own pace. This store's clients count as well.
            self.rate_limiter
                .wait(chunk.records.len() as u64, least_rate(chunk.may_wait));
            if chunk.may_wait && self.engine.has_backlog() {
                let seconds = chunk.records.len() as f64 / RATE_WITH_BACKLOG;
                std::thread::sleep(Duration::from_secs_f64(seconds));
            }
            for (key, value) in decoder.records(&chunk).map_err(|e| e.to_string())? {
                stager.add(key, value).map_err(|e| e.to_string())?;
            }
            reservation.wrote(chunk.records.len() as u64)?;
            match next()? {
                Some(following) => chunk = following,
                None => break,
            }
        }
        if !decoder.is_complete() {
            return Err("the stream ended before the last chunk".into());
        }
        let staged = stager.finish().map_err(|e| e.to_string())?;
        let (range, records) = (envelope.range, staged.records());
        tracing::info!(group = range.0, records, "snapshot received");
        self.mailbox
            .push(Event::SnapshotReceived { envelope, staged });
        Ok((range, records))
    }
}

fn refused(reason: impl Into<String>) -> SnapshotAck {
    SnapshotAck {
        accepted: false,
        reason: reason.into(),
    }
}

fn one_envelope(first: &SnapshotChunk) -> Result<Envelope, String> {
    let mut envelopes = wire::decode(first.envelope.clone()).map_err(|e| e.to_string())?;
    match (envelopes.pop(), envelopes.is_empty()) {
        (Some(envelope), true) => Ok(envelope),
        _ => Err("the first chunk carries one envelope".into()),
    }
}
