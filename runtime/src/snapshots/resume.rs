//! Resumes a snapshot whose stream has broken. Both ends are here: [`deliver`] sends, and a [`IncomingSnapshot`] receives.
//!
//! Chunks are numbered, and name their transfer. After a break the sender asks how many the receiver has, and opens a new stream
//! behind them. The question is a stream of one chunk whose number is out of turn.
//!
//! Invariant each-chunk-once: the stager gets each chunk once and in order, even while a broken stream still delivers beside its successor.

use super::chunks::ChunkEncoder;
use super::is_large;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use rangekv_proto::internal::{SnapshotAck, SnapshotChunk};
use std::iter::once;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, watch};
use tonic::Status;

/// A stream that moves no chunk for so long is broken.
pub const STALL_MAX: Duration = Duration::from_secs(20);

/// For how long a sender tries to resume a snapshot of this size. A small one is cheaper to begin again.
pub fn resume_time(size_bytes: u64) -> Duration {
    Duration::from_secs(if is_large(size_bytes) { 300 } else { 10 })
}

/// The reason why a snapshot was not delivered.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotSendError {
    /// The receiver does not take it now, or the sender can't read it.
    #[error("refused: {0}")]
    Refused(String),
    /// It could not be resumed.
    #[error("{0}")]
    Broken(String),
}

/// The sender's way to the receiver of one snapshot.
pub trait SnapshotLink {
    /// Sends `chunks` as one stream, until the receiver answers. An error says why the stream broke.
    fn stream(
        &mut self,
        chunks: &mut dyn Iterator<Item = SnapshotChunk>,
    ) -> Result<SnapshotAck, String>;
    /// Pauses before another attempt. Returns false if there should be none, for a snapshot that has stood still since this time.
    fn pause(&mut self, stalled_since: Instant) -> bool;
    /// The snapshot goes on behind so many chunks, after this error.
    fn resumed(&mut self, chunks: u64, error: &str);
}

/// Sends all chunks, in as many streams as it takes.
pub fn deliver(
    mut encoder: ChunkEncoder<'_>,
    link: &mut impl SnapshotLink,
) -> Result<(), SnapshotSendError> {
    let question = SnapshotChunk {
        number: u64::MAX,
        ..SnapshotChunk::default()
    };
    let (mut staged, mut progressed) = (0, Instant::now());
    loop {
        let error = match link.stream(&mut encoder) {
            Ok(ack) if ack.accepted => return Ok(()),
            Ok(ack) => return Err(SnapshotSendError::Refused(ack.reason)),
            Err(error) => error,
        };
        let broke = Instant::now();
        let ack = loop {
            if !link.pause(broke) {
                return Err(SnapshotSendError::Broken(error));
            }
            match link.stream(&mut once(question.clone())) {
                Ok(ack) => break ack,
                Err(error) => tracing::debug!(%error, "a snapshot can't be resumed yet"),
            }
        };
        if ack.accepted {
            return Ok(());
        }
        if ack.staged_chunks > staged {
            (staged, progressed) = (ack.staged_chunks, Instant::now());
        } else if ack.staged_chunks == 0 || !link.pause(progressed) {
            return Err(SnapshotSendError::Broken(format!(
                "{error}; then {}",
                ack.reason
            )));
        }
        if !encoder.rewind(staged) {
            return Err(SnapshotSendError::Broken(format!(
                "{error}; then chunk {staged} was unknown"
            )));
        }
        link.resumed(staged, &error);
    }
}

/// The receiver's end of one snapshot: joins its streams for the thread that stages it.
pub struct IncomingSnapshot {
    /// See [`SnapshotChunk::transfer`].
    pub id: u64,
    /// Tells the thread to give the snapshot up.
    pub cancel: Notify,
    /// How many chunks the thread has been given, and whether the last one is among them.
    given: Mutex<(u64, bool)>,
    chunks: mpsc::Sender<SnapshotChunk>,
    outcome: AckReceiver,
}

/// The thread's answer, once it has ended.
type AckReceiver = watch::Receiver<Option<SnapshotAck>>;

impl IncomingSnapshot {
    /// A transfer without chunks yet, and where the thread gets them.
    pub fn new(id: u64, outcome: AckReceiver) -> (Self, mpsc::Receiver<SnapshotChunk>) {
        // One chunk waits while another one is written.
        let (chunks, to_stage) = mpsc::channel(1);
        let (cancel, given) = Default::default();
        let transfer = IncomingSnapshot {
            id,
            cancel,
            given,
            chunks,
            outcome,
        };
        (transfer, to_stage)
    }

    /// Whether the thread takes no more chunks.
    pub fn is_over(&self) -> bool {
        self.chunks.is_closed()
    }

    /// Takes a stream that began with `chunk`, and answers it. An error leaves the transfer open for another stream.
    pub async fn take(
        &self,
        mut chunk: SnapshotChunk,
        mut rest: impl Stream<Item = Result<SnapshotChunk, Status>> + Unpin,
    ) -> Result<SnapshotAck, Status> {
        while let Ok(place) = self.chunks.reserve().await {
            let number = chunk.number;
            let (staged_chunks, is_whole) = {
                let mut given = self.given.lock();
                // each-chunk-once
                if number == given.0 {
                    *given = (given.0 + 1, chunk.last);
                    place.send(chunk);
                } else {
                    drop(place);
                }
                *given
            };
            if is_whole {
                break;
            }
            if number > staged_chunks {
                return Ok(SnapshotAck {
                    staged_chunks,
                    ..refused("chunks are missing")
                });
            }
            chunk = next_chunk(&mut rest).await?;
        }
        let mut outcome = self.outcome.clone();
        let ack = outcome
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|it| it.clone());
        Ok(ack.unwrap_or_else(|| refused("the thread that received it has failed")))
    }
}

/// The next chunk of a stream that must have one.
pub async fn next_chunk(
    stream: &mut (impl Stream<Item = Result<SnapshotChunk, Status>> + Unpin),
) -> Result<SnapshotChunk, Status> {
    let next = tokio::time::timeout(STALL_MAX, stream.next()).await;
    next.map_err(|_| Status::aborted(format!("no chunk within {STALL_MAX:?}")))?
        .ok_or_else(|| Status::aborted("the stream ended before the last chunk"))?
}

/// The answer of a receiver that keeps nothing of the snapshot.
pub fn refused(reason: impl Into<String>) -> SnapshotAck {
    SnapshotAck {
        reason: reason.into(),
        ..SnapshotAck::default()
    }
}

#[cfg(test)]
mod tests {
    use super::super::chunks::ChunkDecoder;
    use super::super::chunks::tests::{Records, large, scan};
    use super::*;
    use tokio::runtime::{Builder, Runtime};

    /// What happens to a stream.
    #[derive(Clone, Copy, Debug)]
    enum Fault {
        /// So many chunks arrive. The others and the answer are lost.
        Break(usize),
        /// The same, but the next chunk still arrives after the answer to the next stream.
        Late(usize),
        /// A receiver that has restarted gets it.
        Unknown,
        None,
    }

    struct FaultyLink {
        runtime: Runtime,
        transfer: IncomingSnapshot,
        faults: std::vec::IntoIter<Fault>,
        late: Option<SnapshotChunk>,
        pauses: usize,
        /// Chunks with records that have reached the receiver in time.
        arrived: usize,
    }

    impl FaultyLink {
        fn take(&self, chunks: Vec<SnapshotChunk>) -> Result<SnapshotAck, String> {
            let mut stream = futures::stream::iter(chunks).map(Ok);
            let take = async {
                self.transfer
                    .take(next_chunk(&mut stream).await?, stream)
                    .await
            };
            self.runtime.block_on(take).map_err(|it| it.to_string())
        }
    }

    impl SnapshotLink for FaultyLink {
        fn stream(
            &mut self,
            chunks: &mut dyn Iterator<Item = SnapshotChunk>,
        ) -> Result<SnapshotAck, String> {
            let (mut chunks, late) = (Vec::from_iter(chunks), self.late.take());
            let fault = self.faults.next().unwrap_or(Fault::None);
            match fault {
                Fault::Break(at) => chunks.truncate(at),
                Fault::Late(at) => self.late = chunks.drain(at.min(chunks.len())..).next(),
                Fault::Unknown => return Ok(refused("unknown")),
                Fault::None => {}
            }
            self.arrived += chunks.iter().filter(|it| !it.records.is_empty()).count();
            let answer = self.take(chunks);
            // Nobody hears the answer to a broken stream.
            drop(self.take(Vec::from_iter(late)));
            match fault {
                Fault::None => answer,
                _ => Err("reset".into()),
            }
        }

        fn pause(&mut self, _: Instant) -> bool {
            self.pauses += 1;
            self.pauses < 10
        }

        fn resumed(&mut self, _: u64, _: &str) {}
    }

    /// Sends the four chunks of `records`, and checks what is staged. Returns how many chunks have arrived.
    fn send(records: &Records, faults: &[Fault]) -> Result<usize, String> {
        let runtime = Builder::new_current_thread().enable_time().build().unwrap();
        let (done, outcome) = watch::channel(None);
        let (transfer, mut chunks) = IncomingSnapshot::new(7, outcome);
        let staged = runtime.spawn(async move {
            let (mut decoder, mut staged) = (ChunkDecoder::default(), Records::new());
            while !decoder.is_complete() {
                let chunk = chunks.recv().await.unwrap();
                let records = decoder.records(&chunk).unwrap();
                staged.extend(records.iter().map(|(k, v)| (k.to_vec(), v.to_vec())));
            }
            done.send_replace(Some(SnapshotAck {
                accepted: true,
                ..SnapshotAck::default()
            }));
            staged
        });
        let mut link = FaultyLink {
            runtime,
            transfer,
            faults: Vec::from(faults).into_iter(),
            late: None,
            pauses: 0,
            arrived: 0,
        };
        deliver(ChunkEncoder::new(&scan(records)), &mut link).map_err(|it| it.to_string())?;
        assert!(
            link.runtime.block_on(staged).unwrap() == *records,
            "{faults:?}"
        );
        Ok(link.arrived)
    }

    #[test]
    fn no_chunk_arrives_twice_wherever_two_streams_and_a_question_break() {
        let records = large();
        for first in 1..=4 {
            for second in 0..=4 - first {
                for question in [0, 1] {
                    let [a, b, c] = [first, question, second].map(Fault::Break);
                    let faults = [a, b, Fault::None, c];
                    assert_eq!(send(&records, &faults), Ok(4), "{faults:?}");
                }
            }
        }
    }

    #[test]
    fn a_broken_stream_may_deliver_after_the_question() {
        for at in 1..4 {
            assert_eq!(send(&large(), &[Fault::Late(at)]), Ok(4));
        }
    }

    #[test]
    fn a_sender_gives_up_if_the_receiver_has_nothing_is_cut_off_or_gets_no_further() {
        let after_a_break =
            |faults: &[Fault]| send(&large(), &[&[Fault::Break(2)], faults].concat()).unwrap_err();
        assert_eq!(after_a_break(&[Fault::Unknown]), "reset; then unknown");
        assert_eq!(after_a_break(&[Fault::Break(0); 20]), "reset");
        assert!(after_a_break(&[Fault::None, Fault::Break(0)].repeat(20)).starts_with("reset"));
    }
}
