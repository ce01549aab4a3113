//! Receives a range snapshot: checks every chunk, stages the records, tells the worker.
//!
//! Staging compresses and writes all of a range's records, and nobody waits for it. So each snapshot has a thread of
//! low priority. It can't be one of the runtime's, which serve clients afterwards. The thread outlives a broken stream. When it
//! ends without all chunks, its files, its disk reservation and its turn are free again.
//!
//! A range may hold gigabytes, and its old records stay until the new ones are complete. A store that runs out of disk
//! must stop. So a snapshot is refused at its first chunk if the disk has no space for it.

use super::chunks::ChunkDecoder;
use super::disk_budget::{DiskReservation, SnapshotDiskBudget};
use super::is_large;
use super::resume::{IncomingSnapshot, STALL_MAX, next_chunk, refused, resume_time};
use crate::options::NodeOptions;
use crate::rate_limiter::{RateLimiter, least_rate};
use crate::trace::Tracer;
use crate::worker_threads::disk_space::{DiskSpaceMonitor, free_bytes};
use crate::worker_threads::mailbox::Mailbox;
use crate::world::RealMachine;
use parking_lot::Mutex;
use rangekv_node::Node;
use rangekv_pd::view::snapshot_disk_bytes;
use rangekv_proto::RangeId;
use rangekv_proto::internal::{SnapshotAck, SnapshotChunk};
use rangekv_store::engine::StateEngine;
use rangekv_store::engine::rocks::threads::{BACKGROUND, lower_priority};
use rangekv_store::event::Event;
use rangekv_store::metrics::{Direction, Metrics};
use rangekv_store::wire::{self, EnvelopePayload, RaftEnvelope};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, watch};
use tonic::{Status, Streaming};

/// About so many ended transfers are remembered, for senders that have missed the answer.
const REMEMBERED_MAX: usize = 64;

/// A snapshot waits so long for its turn before it is refused. The sender waits longer for an answer, and would send
/// all of it again.
const TURN_MAX: Duration = Duration::from_secs(10);

/// The rate of a snapshot that may wait while compactions have a backlog, bytes per second. Its files often go to level 0.
/// If they came sooner than they are compacted, compactions would get the priority of clients, and no throttle.
const RATE_WITH_BACKLOG: f64 = (1 << 20) as f64;

/// After a large snapshot, its thread looks this often whether it is compacted, for an hour at most.
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_secs(10);
const COMPACTION_POLLS_MAX: u32 = 360;

/// Name of the threads. A panic there ends the snapshot, not the process.
pub const THREADS: &str = "snapshot-in";

/// Takes snapshots from other stores, a few at a time.
pub struct SnapshotReceiver {
    engine: Arc<dyn StateEngine>,
    mailbox: Arc<Mailbox>,
    metrics: Arc<Metrics>,
    tracer: Option<Arc<Tracer>>,
    rate_limiter: Arc<RateLimiter>,
    disk: Arc<DiskSpaceMonitor>,
    disk_budget: SnapshotDiskBudget,
    /// Each writes a file: more at once would only slow each other down. For small snapshots, for large ones, and for an urgent large one.
    slots: [Arc<Semaphore>; 3],
    /// The latest snapshot of each range, after the term of its sender.
    transfers: Mutex<BTreeMap<RangeId, (u64, Arc<IncomingSnapshot>)>>,
}

impl SnapshotReceiver {
    /// Receives at most `options.snapshots_max` small snapshots at the same time, as many large ones, and one more that is large and urgent.
    pub fn new(
        options: &NodeOptions,
        node: &Node,
        machine: &RealMachine,
        rate_limiter: Arc<RateLimiter>,
    ) -> Arc<Self> {
        let (path, turns) = (machine.data_dir.clone(), options.snapshots_max);
        Arc::new(SnapshotReceiver {
            engine: node.engine.clone(),
            mailbox: machine.mailbox.clone(),
            metrics: node.shared.metrics.clone(),
            tracer: machine.tracer.clone(),
            rate_limiter,
            disk: machine.disk.clone(),
            disk_budget: SnapshotDiskBudget::new(
                move || free_bytes(&path),
                options.disk_reserve_bytes,
            ),
            slots: [turns, turns, 1].map(|turns| Arc::new(Semaphore::new(turns))),
            transfers: Mutex::default(),
        })
    }

    /// Receives one stream of a snapshot. Accepted means: complete, checked, and handed to the worker.
    pub async fn receive(
        self: &Arc<Self>,
        mut chunks: Streaming<SnapshotChunk>,
    ) -> Result<SnapshotAck, Status> {
        let first = next_chunk(&mut chunks).await?;
        let transfer = if first.number == 0 {
            self.begin(&first).await
        } else {
            let transfers = self.transfers.lock();
            let known = transfers.values().find(|(_, it)| it.id == first.transfer);
            let known = known.map(|(_, it)| it.clone());
            known.ok_or("the receiver has none of it".into())
        };
        match transfer {
            Ok(transfer) => transfer.take(first, chunks).await,
            Err(reason) => Ok(refused(reason)),
        }
    }

    /// Starts the thread for a new snapshot, which replaces an earlier one of its range, unless a later leader sends that.
    async fn begin(
        self: &Arc<Self>,
        first: &SnapshotChunk,
    ) -> Result<Arc<IncomingSnapshot>, String> {
        let (envelope, size_bytes) = (one_envelope(first)?, first.size_bytes);
        let EnvelopePayload::Raft(message) = &envelope.payload else {
            return Err("the first chunk carries a raft message".into());
        };
        let (range, (done, outcome)) = (envelope.range, watch::channel(None));
        let (transfer, chunks) = IncomingSnapshot::new(first.transfer, outcome);
        let transfer = Arc::new(transfer);
        {
            let mut transfers = self.transfers.lock();
            let latest = transfers.get(&range);
            if latest.is_some_and(|(term, it)| *term > message.term && !it.is_over()) {
                return Err("a later leader sends a snapshot of the range".into());
            }
            if transfers.len() >= REMEMBERED_MAX {
                transfers.retain(|_, (_, it)| !it.is_over());
            }
            if let Some((_, earlier)) = transfers.insert(range, (message.term, transfer.clone())) {
                earlier.cancel.notify_one();
            }
        }
        let turn = |kind: usize| self.slots[kind].clone().acquire_owned();
        let slot = tokio::select! {
            biased;
            Ok(slot) = turn(usize::from(is_large(size_bytes))) => slot,
            Ok(slot) = turn(2), if is_large(size_bytes) && !first.may_wait => slot,
            () = tokio::time::sleep(TURN_MAX) => return Err("other snapshots are being received".into()),
        };
        let (this, own, runtime) = (self.clone(), transfer.clone(), Handle::current());
        let work = self.tracer.as_ref().map(|it| it.begin("snapshot receive"));
        let receive = move || {
            lower_priority(BACKGROUND);
            let mut reservation = this.disk_budget.reserve(snapshot_disk_bytes(size_bytes));
            let staging =
                (reservation.is_ok() && is_large(size_bytes)).then(|| this.disk.begin_staging());
            let staged = reservation
                .as_mut()
                .map_err(|error| error.clone())
                .and_then(|it| this.stage(&runtime, &own, chunks, envelope, size_bytes, it));
            if let Some(mut work) = work {
                if let Ok(records) = &staged {
                    work = work
                        .with("rangekv.range", range.0 as i64)
                        .with("rangekv.records", *records as i64);
                }
                work.end(staged.as_ref().err().cloned());
            }
            if let Err(error) = &staged {
                tracing::info!(group = range.0, %error, "snapshot discarded");
            }
            let accepted = SnapshotAck {
                accepted: true,
                ..SnapshotAck::default()
            };
            let is_rewritten = staged.is_ok() && staging.is_some();
            done.send_replace(Some(staged.map_or_else(refused, |_| accepted)));
            drop((slot, done));
            // The rest of the reservation is for the compaction that follows.
            for _ in (0..COMPACTION_POLLS_MAX).filter(|_| is_rewritten) {
                std::thread::sleep(COMPACTION_POLL_INTERVAL);
                if !this.engine.has_backlog() {
                    break;
                }
            }
        };
        crate::spawn_thread(THREADS, receive)
            .map_err(|error| format!("no thread for it: {error}"))?;
        Ok(transfer)
    }

    /// Returns how many records there are.
    fn stage(
        &self,
        runtime: &Handle,
        transfer: &IncomingSnapshot,
        mut chunks: mpsc::Receiver<SnapshotChunk>,
        envelope: RaftEnvelope,
        size_bytes: u64,
        reservation: &mut DiskReservation<'_>,
    ) -> Result<u64, String> {
        let wait = STALL_MAX + resume_time(size_bytes);
        let received = self.metrics.snapshot_bytes.of(Direction::Received);
        let mut decoder = ChunkDecoder::default();
        let mut stager = self.engine.stage().map_err(|e| e.to_string())?;
        while !decoder.is_complete() {
            let chunk = runtime.block_on(async {
                tokio::select! {
                    Some(chunk) = chunks.recv() => Ok(chunk),
                    () = transfer.cancel.notified() => Err("another snapshot of the range has begun".into()),
                    () = tokio::time::sleep(wait) => Err(format!("no chunk within {wait:?}")),
                }
            })?;
            if chunk.last && chunk.chunks == 0 {
                return Err("its sender has cancelled it".into());
            }
            received.add(chunk.records.len() as u64);
            // Several senders may each keep their own pace. This store's clients count as well.
            let rate_min = least_rate(chunk.may_wait).max(chunk.rate_min);
            self.rate_limiter.wait(chunk.records.len() as u64, rate_min);
            if chunk.may_wait && self.engine.has_backlog() {
                let seconds = chunk.records.len() as f64 / RATE_WITH_BACKLOG;
                std::thread::sleep(Duration::from_secs_f64(seconds));
            }
            for (key, value) in decoder.records(&chunk).map_err(|e| e.to_string())? {
                stager.add(key, value).map_err(|e| e.to_string())?;
            }
            reservation.wrote(chunk.records.len() as u64)?;
        }
        let staged = stager.finish().map_err(|e| e.to_string())?;
        let (range, records) = (envelope.range, staged.records());
        tracing::info!(group = range.0, records, "snapshot received");
        self.mailbox
            .push(Event::SnapshotReceived { envelope, staged });
        Ok(records)
    }
}

fn one_envelope(first: &SnapshotChunk) -> Result<RaftEnvelope, String> {
    let mut envelopes = wire::decode(first.envelope.clone()).map_err(|e| e.to_string())?;
    match (envelopes.pop(), envelopes.is_empty()) {
        (Some(envelope), true) => Ok(envelope),
        _ => Err("the first chunk carries one envelope".into()),
    }
}
