//! Streams snapshots of ranges to other stores. A few threads share the small ones, and each large one gets its own, all within the store's
//! [`RateLimiter`]. They use connections of their own, so that Raft's messages never wait behind a snapshot.
//!
//! Nobody waits for the threads: they run at a low priority. Ranges that could lose their majority have their turn first.
//!
//! Every snapshot ends in one `Event::SnapshotSent`, delivered or not, unless its leader has cancelled it.

use super::chunks::ChunkEncoder;
use super::is_large;
use super::queue::UrgencyQueue;
use super::resume::{STALL_MAX, SnapshotLink, SnapshotSendError, deliver, resume_time};
use crate::clock;
use crate::rate_limiter::{RaftLogGrowth, RateLimiter, least_rate};
use crate::running_node::RunningNode;
use rangekv_proto::internal::{SnapshotAck, SnapshotChunk};
use rangekv_store::engine::rocks::threads::{BACKGROUND, lower_priority};
use rangekv_store::engine::unreadable;
use rangekv_store::event::{Event, SnapshotToSend};
use rangekv_store::metrics::{Direction, SnapshotEvent};
use rangekv_store::{meta, wire};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;

/// The pause before each attempt to resume.
const RESUME_PAUSE: Duration = Duration::from_millis(250);
/// A snapshot that has taken so long keeps the rate of an urgent one, because the log behind it grows meanwhile.
const SLOW_MAX: Duration = Duration::from_secs(60);
/// Such a snapshot is also so many times as quick as the writes to this store's log.
const LEAD: u64 = 2;
/// Small snapshots that wait, per thread. Each holds a view of the whole state, which keeps old
/// versions of records alive.
const WAITING_PER_THREAD: usize = 2;
/// Further snapshots give up their views, and wait for so long. Then they fail, and raft makes them anew. So do those that
/// the receiver has refused.
const PUT_OFF: Duration = Duration::from_secs(3);

/// Hands snapshots to the threads.
pub struct SnapshotSender(Arc<SnapshotSenderState>);

/// What the threads share.
struct SnapshotSenderState {
    node: Arc<RunningNode>,
    /// Small snapshots, and their sizes in bytes.
    queue: UrgencyQueue<(SnapshotToSend, u64)>,
    /// The turns of large ones. The last is kept for an urgent one. None waits for its turn: it would pin its state and the log for hours.
    large_slots: Arc<Semaphore>,
    rate_limiter: Arc<RateLimiter>,
}

impl SnapshotSender {
    /// Starts `threads` threads.
    pub fn spawn(
        threads: usize,
        rate_limiter: Arc<RateLimiter>,
        node: &Arc<RunningNode>,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(SnapshotSenderState {
            node: node.clone(),
            queue: UrgencyQueue::new(threads * WAITING_PER_THREAD),
            large_slots: Arc::new(Semaphore::new(threads + 1)),
            rate_limiter,
        });
        for n in 0..threads {
            let shared = shared.clone();
            crate::spawn_thread(&format!("snapshots-{n}"), move || shared.run())?;
        }
        Ok(SnapshotSender(shared))
    }

    /// Streams `snapshot` when a thread is free. If too many wait, one of them is put off. Never blocks.
    pub fn send(&self, snapshot: SnapshotToSend) {
        let (node, slots, is_urgent) = (&self.0.node, &self.0.large_slots, snapshot.is_urgent);
        let (start, end) = meta::spans(&snapshot.range).data;
        let size_bytes = node.engine.approximate_size(&start, &end);
        if !is_large(size_bytes) {
            if let Some((refused, _)) = self.0.queue.push((snapshot, size_bytes), is_urgent) {
                put_off(&refused, node);
            }
            return;
        }
        let slot = slots.clone().try_acquire_owned().ok();
        let Some(slot) = slot.filter(|_| is_urgent || slots.available_permits() > 0) else {
            return put_off(&snapshot, node);
        };
        let (shared, failed) = (self.0.clone(), outcome(&snapshot, false));
        let send = move || {
            let _slot = slot;
            lower_priority(BACKGROUND);
            shared.send(&snapshot, size_bytes);
        };
        if let Err(error) = crate::spawn_thread("snapshots-large", send) {
            tracing::warn!(%error, "no thread for a snapshot");
            node.mailbox.push(failed);
        }
    }
}

impl Drop for SnapshotSender {
    fn drop(&mut self) {
        self.0.queue.close();
    }
}

fn outcome(snapshot: &SnapshotToSend, ok: bool) -> Event {
    Event::SnapshotSent {
        range: snapshot.range.id,
        to: snapshot.envelope.to,
        ok,
    }
}

/// Lets a snapshot fail after [`PUT_OFF`].
fn put_off(snapshot: &SnapshotToSend, node: &RunningNode) {
    let (mailbox, failed) = (node.mailbox.clone(), outcome(snapshot, false));
    let wanted = snapshot.wanted.clone();
    node.process.runtime.spawn(async move {
        tokio::time::sleep(PUT_OFF).await;
        if wanted.strong_count() > 0 {
            mailbox.push(failed);
        }
    });
}

impl SnapshotSenderState {
    fn run(&self) {
        lower_priority(BACKGROUND);
        while let Some((snapshot, size_bytes)) = self.queue.take() {
            // One that was cancelled while it waited would replace its successor at the receiver.
            if snapshot.is_wanted() {
                self.send(&snapshot, size_bytes);
            }
        }
    }

    fn send(&self, snapshot: &SnapshotToSend, size_bytes: u64) {
        let (node, group, to) = (&self.node, snapshot.range.id.0, snapshot.to);
        let work = node.tracer.as_ref().map(|it| it.begin("snapshot send"));
        let mut link = GrpcSnapshotLink {
            shared: self,
            snapshot,
            size_bytes,
            transfer: rand::random::<u64>().max(1),
            began: Instant::now(),
            bytes: 0,
            growth: RaftLogGrowth::default(),
        };
        let send = || {
            deliver(
                ChunkEncoder::new(&|from, visit| snapshot.scan(from, visit)),
                &mut link,
            )
        };
        let sent = unreadable::catch(send);
        let sent = sent.unwrap_or_else(|error| Err(SnapshotSendError::Refused(error.to_string())));
        let (bytes, elapsed) = (link.bytes, link.began.elapsed());
        if let Some(work) = work {
            work.with("rangekv.range", group as i64)
                .with("rangekv.to", to.0 as i64)
                .with("rangekv.bytes", bytes as i64)
                .end(sent.as_ref().err().map(SnapshotSendError::to_string));
        }
        match &sent {
            Ok(()) => tracing::info!(group, %to, bytes, ?elapsed, "snapshot sent"),
            Err(_) if !snapshot.is_wanted() => {
                return tracing::info!(group, %to, "snapshot cancelled");
            }
            Err(error) => tracing::warn!(group, %to, %error, "snapshot not sent"),
        }
        let snapshots = &node.shared.metrics.snapshots;
        match sent {
            Ok(()) if !snapshot.is_wanted() => snapshots.of(SnapshotEvent::Sent).increment(),
            Err(SnapshotSendError::Refused(_)) => put_off(snapshot, node),
            sent => node.mailbox.push(outcome(snapshot, sent.is_ok())),
        }
    }
}

/// Opens a connection for each stream of one snapshot.
struct GrpcSnapshotLink<'a> {
    shared: &'a SnapshotSenderState,
    snapshot: &'a SnapshotToSend,
    size_bytes: u64,
    transfer: u64,
    began: Instant,
    /// Of the records that were sent so far.
    bytes: u64,
    growth: RaftLogGrowth,
}

impl GrpcSnapshotLink<'_> {
    /// Completes a chunk, and waits until it may leave.
    fn prepare(&mut self, chunk: &mut SnapshotChunk) {
        chunk.transfer = self.transfer;
        chunk.may_wait = !self.snapshot.is_urgent && self.began.elapsed() < SLOW_MAX;
        if chunk.number == 0 {
            chunk.envelope = wire::encode([&self.snapshot.envelope]);
            chunk.size_bytes = self.size_bytes;
        }
        if !self.snapshot.is_wanted() {
            // A last chunk that counts none has the receiver discard the snapshot.
            (chunk.last, chunk.chunks) = (true, 0);
        }
        let (node, rate_limiter) = (&self.shared.node, &self.shared.rate_limiter);
        let bytes = chunk.records.len() as u64;
        self.bytes += bytes;
        let sent = node.shared.metrics.snapshot_bytes.of(Direction::Sent);
        sent.add(bytes);
        let writes = self
            .growth
            .rate(clock::mono_ns(), node.shared.metrics.log_bytes.get());
        chunk.rate_min = if chunk.may_wait { 0 } else { LEAD * writes };
        rate_limiter.wait(bytes, least_rate(chunk.may_wait).max(chunk.rate_min));
    }
}

impl SnapshotLink for GrpcSnapshotLink<'_> {
    fn stream(
        &mut self,
        chunks: &mut dyn Iterator<Item = SnapshotChunk>,
    ) -> Result<SnapshotAck, String> {
        let (node, to) = (&self.shared.node, self.snapshot.to);
        let runtime = &node.process.runtime;
        let entry = node.book.get(to).filter(|e| !e.grpc.is_empty());
        let entry = entry.ok_or("the receiver's address is unknown")?;
        let greeting = node.identity.greeting(to, entry.incarnation);
        let greeting = node.membership.witness.sign(greeting);
        let dialer = node.process.dialer.expecting(&entry.name);
        let dial = runtime.spawn(async move { dialer.dial(&entry.grpc).await });
        let client = runtime.block_on(dial).map_err(|lost| lost.to_string())?;
        let mut client = client.map_err(|status| status.message().to_string())?;
        // Two chunks under way: one is read from disk while the other travels.
        let (under_way, stream) = mpsc::channel(2);
        let mut request = tonic::Request::new(ReceiverStream::new(stream));
        greeting.put(request.metadata_mut());
        let mut call = runtime.spawn(async move { client.send_snapshot(request).await });
        let mut wait = STALL_MAX;
        for mut chunk in chunks {
            self.prepare(&mut chunk);
            let is_last = chunk.last;
            match runtime.block_on(under_way.send_timeout(chunk, STALL_MAX)) {
                Ok(()) if !is_last && !call.is_finished() => continue,
                Err(mpsc::error::SendTimeoutError::Timeout(_)) => wait = Duration::ZERO,
                _ => {}
            }
            break;
        }
        drop(under_way);
        // The timer is made inside: this is no thread of the runtime.
        let ended = runtime.block_on(async { tokio::time::timeout(wait, &mut call).await });
        call.abort();
        if !matches!(ended, Ok(Ok(Ok(_)))) {
            node.stores.transport.suspect(to);
        }
        match ended {
            Ok(Ok(Ok(ack))) => Ok(ack.into_inner()),
            Ok(Ok(Err(status))) => Err(status.message().to_string()),
            Ok(Err(lost)) => Err(lost.to_string()),
            Err(_) => Err(format!("the receiver was silent for {STALL_MAX:?}")),
        }
    }

    fn pause(&mut self, stalled_since: Instant) -> bool {
        std::thread::sleep(RESUME_PAUSE);
        let is_in_time = stalled_since.elapsed() < resume_time(self.size_bytes);
        is_in_time && self.bytes > 0 && self.snapshot.is_wanted()
    }

    fn resumed(&mut self, chunks: u64, error: &str) {
        let (group, to) = (self.snapshot.range.id.0, self.snapshot.to);
        tracing::info!(group, %to, chunks, error, "snapshot resumed");
        let snapshots = &self.shared.node.shared.metrics.snapshots;
        snapshots.of(SnapshotEvent::Resumed).increment();
    }
}
