//! A link: the TCP connection that one store opens to another. Raft envelopes and requests go up, responses
//! come down; [`super::frame`] describes the bytes.
//!
//! Links replace gRPC streams. With gRPC, waking tasks, copying and flow control took half of all CPU of a
//! replicated SET (docs/design/performance.md). On a link, a frame is one `writev`, by the thread that has
//! something to send. The thread that needs the frame reads it itself ([`crate::poll::ports`]): the worker,
//! or a thread of the Redis frontend. Tasks of the runtime only open and watch links.
//!
//! Both ends send something twice a second, and give up an end that is silent. So a store that hangs is noticed
//! within [`SILENCE_MAX`], and sooner if the caller suspects it already.

use super::checksum::{FrameChecksumMode, seal_greeting};
use super::dial::{CONNECT_TIME_MAX, Dialer};
use super::frame::{FRAME_BYTES, Frame, MAGIC, MAGIC_PROBE, MAGIC_RELAY};
use super::greeting::StoreHandshake;
use super::reader::FrameReader;
use crate::poll::Readiness;
use crate::poll::ports::{PollAction, PollRegistrar, PolledSocket};
use crate::socket::Socket;
use crate::stream::MaybeTlsStream;
use crate::tls::LINK;
use rangekv_proto::StoreId;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;

/// An end of which nothing is heard for this long hangs, or is gone.
pub const SILENCE_MAX: Duration = Duration::from_millis(2500);
/// How often an end looks whether it has heard something; every second time it says something.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// [`SILENCE_MAX`] for an end that is suspected.
pub const SUSPECTED_SILENCE_MAX: Duration = Duration::from_millis(750);

/// A thread that reads links looks at them at least this often, unless it is busy.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Bytes of a reason to refuse a link.
const WHY_BYTES_MAX: u32 = 64 << 10;

/// The purpose of a connection that begins with a greeting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionKind {
    /// It carries frames.
    Link,
    /// It asks for a [relay](crate::relay) to this store.
    Tunnel(StoreId),
    /// It is a [probe](crate::relay::probe), whose greeting names nobody.
    Probe,
}

/// Opens a link; an error says why there is none.
pub async fn open(
    dialer: &Dialer,
    address: &str,
    greeting: &StoreHandshake,
) -> Result<MaybeTlsStream, String> {
    let hello = [&MAGIC[..], &greeting.to_bytes()].concat();
    let opened = greet(dialer.open(address, Some(LINK)), &hello).await;
    opened.map_err(|e| format!("{address}: {e}"))?
}

/// Says `hello`; the link, or why the other end refuses it.
pub(crate) async fn greet(
    connecting: impl Future<Output = io::Result<MaybeTlsStream>>,
    hello: &[u8],
) -> io::Result<Result<MaybeTlsStream, String>> {
    let opening = async {
        let mut stream = connecting.await?;
        stream.write_all(&seal_greeting(hello.to_vec())).await?;
        stream.flush().await?;
        Ok::<_, io::Error>(stream)
    };
    let late = |what: &str| {
        let why = format!("{what} within {CONNECT_TIME_MAX:?}");
        io::Error::new(io::ErrorKind::TimedOut, why)
    };
    let mut stream = tokio::time::timeout(CONNECT_TIME_MAX, opening)
        .await
        .map_err(|_| late("no connection"))??;
    let answer = tokio::time::timeout(CONNECT_TIME_MAX, read_answer(&mut stream))
        .await
        .map_err(|_| late("connected, but no answer"))??;
    Ok(answer.map(|format| {
        stream.format = format;
        stream
    }))
}

/// Reads what [`open`] sends, on a connection that [is a link](MaybeTlsStream::is_link).
pub async fn read_greeting(
    stream: &mut MaybeTlsStream,
) -> io::Result<(StoreHandshake, ConnectionKind)> {
    let mut magic = [0; MAGIC.len()];
    stream.read_exact(&mut magic).await?;
    if !matches!(&magic, MAGIC | MAGIC_RELAY | MAGIC_PROBE) {
        let why = format!("a link of another version: {magic:02x?}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    let mut greeting = [0; StoreHandshake::BYTES];
    stream.read_exact(&mut greeting).await?;
    let mut hello = [&magic[..], &greeting].concat();
    let purpose = match &magic {
        MAGIC_RELAY => {
            let target = stream.read_u64_le().await?;
            hello.extend(target.to_le_bytes());
            ConnectionKind::Tunnel(StoreId(target))
        }
        MAGIC_PROBE => ConnectionKind::Probe,
        _ => ConnectionKind::Link,
    };
    stream.format = FrameChecksumMode::of_greeting(&hello)?;
    Ok((StoreHandshake::from_bytes(&greeting), purpose))
}

/// Accepts a link, or says why not.
pub async fn answer(stream: &mut MaybeTlsStream, refusal: Option<&str>) -> io::Result<()> {
    let text = refusal.map_or_else(|| stream.format.answer(), str::to_owned);
    let mut bytes = vec![u8::from(refusal.is_some())];
    bytes.extend_from_slice(&(text.len() as u32).to_le_bytes());
    bytes.extend_from_slice(text.as_bytes());
    stream.write_all(&bytes).await?;
    stream.flush().await
}

/// Reads the format in which the other end accepts the link, or why it refuses it.
async fn read_answer(stream: &mut MaybeTlsStream) -> io::Result<Result<FrameChecksumMode, String>> {
    let refused = stream.read_u8().await? != 0;
    let length = stream.read_u32_le().await?;
    if length > WHY_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "not an answer"));
    }
    let mut text = vec![0; length as usize];
    stream.read_exact(&mut text).await?;
    let text = String::from_utf8_lossy(&text).into_owned();
    Ok(if refused {
        Err(text)
    } else {
        Ok(FrameChecksumMode::of_answer(&text)?)
    })
}

/// The sending end of a link: requests and Raft's messages, or responses.
pub trait LinkSender: Send + Sync {
    /// The socket of this session has become writable.
    fn resume(&self, session: u64);
    /// The other side is to hear something.
    fn show_life(&self);
}

/// A link that is open on both ends.
pub struct OpenLink {
    /// Does not block.
    pub stream: Arc<Socket>,
    /// Writes to the stream.
    pub sending: Arc<dyn LinkSender>,
    /// The number by which [`LinkSender::resume`] is told of this stream.
    pub session: u64,
}

/// Runs a link until it ends, and says why: the thread behind `entrance` reads it with `reader`, and hands
/// frames to `take`. `is_suspected` says whether there are other signs that the other end is gone.
pub async fn run(
    link: OpenLink,
    entrance: &PollRegistrar,
    reader: FrameReader,
    take: impl FnMut(Frame) + Send + 'static,
    is_suspected: impl Fn() -> bool,
) -> io::Error {
    let (ended, end) = oneshot::channel();
    // However this ends: the port hears it.
    let _hang_up = HangUpGuard(link.stream.clone());
    let reads = Arc::new(AtomicU64::new(0));
    let sending = link.sending.clone();
    entrance.add(Box::new(PolledLink {
        link,
        reader,
        take: Box::new(take),
        reads: reads.clone(),
        // Frames may have come with the greeting, and wait inside TLS.
        ready: Readiness {
            read: true,
            ..Readiness::default()
        },
        ended: Some(ended),
    }));
    let watching = async {
        let (mut silent, mut uncounted) = (Duration::ZERO, Duration::ZERO);
        let (mut heard, mut last_polls) = (0, entrance.polls());
        for tick in 0u64.. {
            if tick.is_multiple_of(2) {
                sending.show_life();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            // Counted in checks, not by the clock: if this process was paused, one check passes.
            // If the thread that reads is busy elsewhere, none does.
            uncounted = READER_POLL_INTERVAL.min(uncounted + POLL_INTERVAL);
            if entrance.polls() != last_polls {
                last_polls = entrance.polls();
                silent += std::mem::take(&mut uncounted);
            }
            let now = reads.load(Ordering::Relaxed);
            if now != heard {
                (heard, silent, uncounted) = (now, Duration::ZERO, Duration::ZERO);
            }
            if silent >= SILENCE_MAX || silent >= SUSPECTED_SILENCE_MAX && is_suspected() {
                break;
            }
        }
        let why = format!("nothing was heard for {silent:?}");
        io::Error::new(io::ErrorKind::TimedOut, why)
    };
    tokio::select! {
        ended = end => ended.unwrap_or_else(|_| io::Error::other("nobody reads any more")),
        silent = watching => silent,
    }
}

struct HangUpGuard(Arc<Socket>);

impl Drop for HangUpGuard {
    fn drop(&mut self) {
        // An error says that it has ended.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// The receiving end of a link, for the thread that polls it.
struct PolledLink {
    link: OpenLink,
    reader: FrameReader,
    take: Box<dyn FnMut(Frame) + Send>,
    /// Grows with everything that is received.
    reads: Arc<AtomicU64>,
    ready: Readiness,
    ended: Option<oneshot::Sender<io::Error>>,
}

impl PolledLink {
    fn receive(&mut self, scratch: &mut [u8]) -> io::Result<()> {
        match self.ready.read(&*self.link.stream, scratch)? {
            Some(0) if self.reader.is_cut_short() => {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            Some(0) => return Err(io::Error::other("closed by the other side")),
            Some(count) => {
                self.reads.fetch_add(1, Ordering::Relaxed);
                self.reader.push(&scratch[..count]);
            }
            None => return Ok(()),
        }
        while let Some(frame) = self.reader.next_frame()? {
            (self.take)(frame);
        }
        Ok(())
    }
}

impl PolledSocket for PolledLink {
    fn socket(&self) -> BorrowedFd<'_> {
        self.link.stream.as_fd()
    }

    fn turn(&mut self, ready: Readiness, scratch: &mut [u8]) -> PollAction {
        if ready.write {
            self.link.sending.resume(self.link.session);
        }
        self.ready.note(ready);
        // A worker gives one turn in each round. With less than a frame for each, long rounds would choke the link.
        let mut reads = 0..FRAME_BYTES / scratch.len();
        while self.ready.read && reads.next().is_some() {
            if let Err(error) = self.receive(scratch) {
                if let Some(ended) = self.ended.take() {
                    // Nobody listens if the other end was silent.
                    let _ = ended.send(error);
                }
                return PollAction::Close;
            }
        }
        if self.ready.read {
            PollAction::Turn
        } else {
            PollAction::Wait
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acceptor::pre_auth::LimitedTcpStream;
    use rangekv_proto::{ClusterVersion, StoreId};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn greetings_and_refusals_arrive() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let greeting = StoreHandshake {
            cluster: u64::MAX,
            from: StoreId(1),
            incarnation: 2,
            to: StoreId(3),
            to_incarnation: 4,
            supports: ClusterVersion::CURRENT,
        };
        for refusal in [None, Some("who are you")] {
            let answering = async {
                let (tcp, _) = listener.accept().await.unwrap();
                let mut stream = MaybeTlsStream::plain(LimitedTcpStream::trusted(tcp));
                let greeted = read_greeting(&mut stream).await.unwrap().0;
                answer(&mut stream, refusal).await.unwrap();
                (greeted, stream)
            };
            let dialer = Dialer::default();
            let (opened, (greeted, _stream)) =
                tokio::join!(open(&dialer, &address, &greeting), answering);
            assert_eq!(greeted, greeting);
            let expected = refusal.map_or(Ok(FrameChecksumMode::Checked), |why| Err(why.into()));
            assert_eq!(opened.map(|it| it.format), expected);
        }
    }

    #[tokio::test]
    async fn says_what_is_wrong_with_an_address() {
        let greeting = StoreHandshake::from_bytes(&[0; StoreHandshake::BYTES]);
        let refused = open(&Dialer::default(), "127.0.0.1:1", &greeting)
            .await
            .err()
            .unwrap();
        assert!(refused.starts_with("127.0.0.1:1: "), "{refused}");
        assert!(
            open(&Dialer::default(), "not an address", &greeting)
                .await
                .is_err()
        );
    }
}
