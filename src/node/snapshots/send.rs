//! Streams snapshots of ranges to other stores. A few threads send one snapshot at a time each, within the store's
//! [`RateLimiter`]. They use connections of their own, so that Raft's messages never wait behind a snapshot.
//!
//! Nobody waits for the threads: they run at a low priority. Ranges that could lose their majority have their turn first.
//!
//! Every snapshot ends in one `Event::SnapshotSent`, delivered or not.

use super::chunks::Encoder;
use super::queue::Queue;
use crate::node::rate_limiter::{least_rate, RateLimiter};
use crate::node::running::Running;
use rangekv_proto::internal::{SnapshotAck, SnapshotChunk};
use rangekv_store::engine::rocks::threads::{lower_priority, BACKGROUND};
use rangekv_store::event::{Event, SnapshotToSend};
use rangekv_store::metrics::Direction;
use rangekv_store::{meta, wire};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// The receiver takes a chunk within this, or the snapshot has failed.
const STALL_MAX: Duration = Duration::from_secs(20);
/// After the last chunk: the receiver completes its file.
const FINISH_MAX: Duration = Duration::from_secs(30);
/// A snapshot that has taken so long keeps the rate of an urgent one. The placement driver gives a move up after three times as long.
const SLOW_MAX: Duration = Duration::from_millis(rangekv_pd::operators::LONG_MS / 3);
/// Snapshots that wait, per thread. Each holds a view of the whole state, which keeps old
/// versions of records alive.
const WAITING_PER_THREAD: usize = 2;
/// Further snapshots give up their views, and wait for so long. Then they fail, and raft makes them anew. So do those that
/// the receiver has refused.
const PUT_OFF: Duration = Duration::from_secs(3);

/// Hands snapshots to the threads.
pub struct SnapshotSender(Arc<Shared>);

/// What the threads share.
struct Shared {
    node: Arc<Running>,
    queue: Queue<SnapshotToSend>,
    rate_limiter: Arc<RateLimiter>,
}

impl SnapshotSender {
    /// Starts `threads` threads.
    pub fn spawn(
        threads: usize,
        rate_limiter: Arc<RateLimiter>,
        node: &Arc<Running>,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(Shared {
            node: node.clone(),
            queue: Queue::new(threads * WAITING_PER_THREAD),
            rate_limiter,
        });
        for n in 0..threads {
            let shared = shared.clone();
            crate::node::spawn_thread(&format!("snapshots-{n}"), move || shared.run())?;
        }
        Ok(SnapshotSender(shared))
    }

    /// Streams `snapshot` when a thread is free. If too many wait, one of them is put off. Never blocks.
    pub fn send(&self, snapshot: SnapshotToSend) {
        let is_urgent = snapshot.is_urgent;
        if let Some(refused) = self.0.queue.push(snapshot, is_urgent) {
            put_off(&refused, &self.0.node);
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
fn put_off(snapshot: &SnapshotToSend, node: &Running) {
    let (mailbox, failed) = (node.mailbox.clone(), outcome(snapshot, false));
    node.process.runtime.spawn(async move {
        tokio::time::sleep(PUT_OFF).await;
        mailbox.push(failed);
    });
}

/// Why a snapshot was not delivered.
#[derive(Debug, thiserror::Error)]
enum NotSent {
    #[error("refused: {0}")]
    Refused(String),
    #[error("{0}")]
    Broken(String),
}

impl Shared {
    fn run(&self) {
        let node = &self.node;
        lower_priority(BACKGROUND);
        while let Some(snapshot) = self.queue.take() {
            let (group, to) = (snapshot.range.id.0, snapshot.to);
            let began = Instant::now();
            let work = node.tracer.as_ref().map(|it| it.begin("snapshot send"));
            let sent = self.stream(&snapshot);
            if let Some(work) = work {
                work.with("rangekv.range", group as i64)
                    .with("rangekv.to", to.0 as i64)
                    .with("rangekv.bytes", *sent.as_ref().unwrap_or(&0) as i64)
                    .end(sent.as_ref().err().map(NotSent::to_string));
            }
            match &sent {
                Ok(bytes) => {
                    tracing::info!(group, %to, bytes, elapsed = ?began.elapsed(), "snapshot sent");
                }
                Err(error) => tracing::warn!(group, %to, %error, "snapshot not sent"),
            }
            match sent {
                Err(NotSent::Refused(_)) => put_off(&snapshot, node),
                sent => node.mailbox.push(outcome(&snapshot, sent.is_ok())),
            }
        }
    }

    /// Sends all chunks and waits for the receiver's word; the bytes sent.
    fn stream(&self, snapshot: &SnapshotToSend) -> Result<u64, NotSent> {
        let (node, runtime) = (&self.node, &self.node.process.runtime);
        let entry = node.book.get(snapshot.to).filter(|e| !e.grpc.is_empty());
        let entry =
            entry.ok_or_else(|| NotSent::Broken("the receiver's address is unknown".into()))?;
        let greeting = node.identity.greeting(snapshot.to, entry.incarnation);
        // Two chunks under way: one is read from disk while the other travels.
        let (chunks, stream) = mpsc::channel::<SnapshotChunk>(2);
        let dialer = node.process.dialer.expecting(&entry.name);
        let call = runtime.spawn(async move {
            let mut request = tonic::Request::new(ReceiverStream::new(stream));
            greeting.put(request.metadata_mut());
            let mut client = dialer.dial(&entry.grpc).await?;
            let ack = client.send_snapshot(request).await;
            ack.map(tonic::Response::into_inner)
        });

        let began = Instant::now();
        let mut encoder = Encoder::new(wire::encode([&snapshot.envelope]));
        let (start, end) = meta::spans(&snapshot.range).data;
        let mut size_bytes = node.engine.approximate_size(&start, &end);
        let mut bytes = 0;
        let mut push = |mut chunk: SnapshotChunk| {
            chunk.size_bytes = std::mem::take(&mut size_bytes);
            chunk.may_wait = !snapshot.is_urgent && began.elapsed() < SLOW_MAX;
            let rate_min = least_rate(chunk.may_wait);
            bytes += chunk.records.len() as u64;
            let sent = node.shared.metrics.snapshot_bytes.of(Direction::Sent);
            sent.add(chunk.records.len() as u64);
            self.rate_limiter.wait(chunk.records.len() as u64, rate_min);
            // The timer is made inside: this is no thread of the runtime.
            let send = async { tokio::time::timeout(STALL_MAX, chunks.send(chunk)).await };
            matches!(runtime.block_on(send), Ok(Ok(())))
        };
        let mut taken = true;
        snapshot.scan(&[], &mut |key, value| {
            taken = encoder.add(key, value).is_none_or(&mut push);
            if taken {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        taken = taken && push(encoder.finish());
        drop(chunks);
        let abort = call.abort_handle();
        let ended = async { tokio::time::timeout(FINISH_MAX, call).await };
        let ended = runtime.block_on(ended);
        abort.abort();
        match ended {
            Ok(Ok(Ok(SnapshotAck { accepted: true, .. }))) if taken => Ok(bytes),
            Ok(Ok(Ok(ack))) => Err(NotSent::Refused(ack.reason)),
            Ok(Ok(Err(status))) => Err(NotSent::Broken(status.message().to_string())),
            Ok(Err(lost)) => Err(NotSent::Broken(lost.to_string())),
            Err(_) => Err(NotSent::Broken(format!(
                "no answer within {FINISH_MAX:?} of the last chunk"
            ))),
        }
    }
}
