//! A connection that tasks of the runtime use, with or without TLS. It comes from a [`Acceptor`](crate::acceptor::Acceptor) or a
//! [`Dialer`](crate::dial::Dialer). What is written must be flushed.

use crate::acceptor::PeerInfo;
use crate::acceptor::http2::Http2FrameTracker;
use crate::acceptor::pre_auth::LimitedTcpStream;
use crate::checksum::FrameChecksumMode;
use crate::frame::MAGIC;
use crate::socket::Socket;
use crate::tls::{LINK, Principal};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use tonic::transport::server::Connected;

/// Most bytes of one read from an unauthenticated connection. An HTTP server enlarges its buffer after each read that fills it.
const UNAUTHENTICATED_READ_BYTES: usize = 8 << 10;

/// A connection for async tasks, with or without TLS.
pub struct MaybeTlsStream {
    kind: PlainOrTlsStream,
    /// Of a connection that was accepted.
    pub(crate) peer: Option<Arc<PeerInfo>>,
    /// Follows what is read while the peer is unauthenticated.
    frames: Http2FrameTracker,
    /// The name of the [relay](crate::relay) through which it was opened; `None` = it is direct, or was accepted.
    pub relay: Option<String>,
    /// The format of its frames, once it is a link and the greeting has been read or answered.
    pub format: FrameChecksumMode,
}

enum PlainOrTlsStream {
    Plain(LimitedTcpStream),
    Tls(Box<TlsStream<LimitedTcpStream>>),
}

trait AsyncReadWrite: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> AsyncReadWrite for T {}

impl MaybeTlsStream {
    pub(crate) fn plain(tcp: LimitedTcpStream) -> Self {
        MaybeTlsStream::new(PlainOrTlsStream::Plain(tcp))
    }

    pub(crate) fn tls(tls: impl Into<TlsStream<LimitedTcpStream>>) -> Self {
        MaybeTlsStream::new(PlainOrTlsStream::Tls(Box::new(tls.into())))
    }

    fn new(kind: PlainOrTlsStream) -> Self {
        MaybeTlsStream {
            kind,
            peer: None,
            frames: Http2FrameTracker::default(),
            relay: None,
            format: FrameChecksumMode::Plain,
        }
    }

    /// Whether the connection is encrypted.
    pub fn is_tls(&self) -> bool {
        matches!(self.kind, PlainOrTlsStream::Tls(_))
    }

    /// Whom the other side's verified certificate names; `None` = it has shown none.
    pub fn principal(&self) -> Option<Principal> {
        let PlainOrTlsStream::Tls(tls) = &self.kind else {
            return None;
        };
        let chain = tls.get_ref().1.peer_certificates()?;
        chain.first().map(Principal::of)
    }

    /// Whether the other side opens a [link](crate::link). Without TLS, waits for its first byte.
    pub async fn is_link(&mut self) -> io::Result<bool> {
        Ok(match &mut self.kind {
            PlainOrTlsStream::Plain(tcp) => tcp.first_byte().await? == MAGIC[0],
            PlainOrTlsStream::Tls(tls) => tls.get_ref().1.alpn_protocol() == Some(LINK),
        })
    }

    /// Takes the connection out of tokio's epoll, and out of its port's pre-authentication limit. It stays non-blocking.
    pub fn into_socket(self) -> io::Result<Socket> {
        let (tcp, connection) = match self.kind {
            PlainOrTlsStream::Plain(tcp) => return tcp.into_socket(None),
            PlainOrTlsStream::Tls(tls) => match *tls {
                TlsStream::Client(tls) => {
                    let (tcp, connection) = tls.into_inner();
                    (tcp, connection.into())
                }
                TlsStream::Server(tls) => {
                    let (tcp, connection) = tls.into_inner();
                    (tcp, connection.into())
                }
            },
        };
        tcp.into_socket(Some(connection))
    }

    /// The connection below TLS. Neither end may have sent bytes that the other has not read.
    pub(crate) fn into_tcp(self) -> TcpStream {
        match self.kind {
            PlainOrTlsStream::Plain(tcp) => tcp.into_tcp(),
            PlainOrTlsStream::Tls(tls) => match *tls {
                TlsStream::Client(tls) => tls.into_inner().0.into_tcp(),
                TlsStream::Server(tls) => tls.into_inner().0.into_tcp(),
            },
        }
    }

    /// Reads from an unauthenticated connection. Fails before the server sees more requests than the port's limit allows.
    #[cold]
    fn poll_unauthenticated(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining().min(UNAUTHENTICATED_READ_BYTES);
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(room));
        ready!(self.as_mut().io().poll_read(context, &mut part))?;
        let (count, requests) = (part.filled().len(), self.frames.requests_in(part.filled()));
        let mut peer = self.peer.iter();
        if requests > 0 && !peer.all(|peer| peer.ticket.add_requests(requests)) {
            let why = "clients that have not authenticated have sent too many requests";
            return Poll::Ready(Err(io::Error::other(why)));
        }
        buffer.advance(count);
        Poll::Ready(Ok(()))
    }

    fn io(self: Pin<&mut Self>) -> Pin<&mut dyn AsyncReadWrite> {
        match &mut self.get_mut().kind {
            PlainOrTlsStream::Plain(tcp) => Pin::new(tcp),
            PlainOrTlsStream::Tls(tls) => Pin::new(tls),
        }
    }
}

/// gRPC's services find the visitor among the extensions of a request.
impl Connected for MaybeTlsStream {
    type ConnectInfo = Option<Arc<PeerInfo>>;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.peer.clone()
    }
}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &self.peer {
            Some(peer) if !peer.is_trusted() => self.poll_unauthenticated(context, buffer),
            _ => self.io().poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.io().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.io().poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io().poll_shutdown(context)
    }
}
