//! Listens for HTTP, and counts and limits connections.
//!
//! People and scripts use HTTP/1.1. HTTP/2 is accepted as well, so that a gRPC client at the wrong
//! port gets an answer that it understands.

use super::routes::{self, StatusServerState};
use axum::Router;
use axum::extract::ConnectInfo;
use axum::http::HeaderMap;
use axum::http::header::{CONNECTION, HeaderValue};
use bytes::Bytes;
use futures::TryFutureExt;
use hyper::body::{Body, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use rangekv_model::memory::is_safe;
use rangekv_net::acceptor::{Acceptor, PeerInfo};
use rangekv_net::stream::MaybeTlsStream;
use rangekv_router::write_pacer::WritePacer;
use rangekv_router_redis::metrics::FrontendMetrics;
use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tower::ServiceExt;

/// Greatest number of simultaneous connections to the status port, which has few readers.
pub const STATUS_CONNECTIONS_MAX: usize = 512;

/// A frontend that has been used goes on serving for so long after it was told to close. Load balancers see meanwhile that the node is not
/// ready: deploy/haproxy takes one second.
pub const CLOSE_DELAY: Duration = Duration::from_secs(2);

/// The answer to a connection for which there is no room. DynamoDB's SDKs retry it.
const TOO_MANY: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1\r\n\
    content-type: application/json\r\ncontent-length: 73\r\n\r\n\
    {\"__type\":\"ServiceUnavailable\",\"message\":\"max number of clients reached\"}";

/// So many connections are accepted whatever memory is left.
const CONNECTIONS_MIN: u64 = 64;
/// A request of so many bytes is read whatever memory is left. Nothing else counts the head of a request.
const REQUEST_BYTES_MIN: usize = 4 << 10;

/// Connections and requests of a frontend since the process started.
pub struct FrontendCounters {
    /// Requests by path or operation, and errors by status or kind.
    pub metrics: FrontendMetrics,
    connections_max: u64,
    accepted: AtomicU64,
    closed: AtomicU64,
    refused: AtomicU64,
}

impl FrontendCounters {
    /// Counters of the status port, with one request counter for each of `paths`.
    pub fn status(paths: Vec<&'static str>) -> Arc<Self> {
        let errors = &["400", "401", "403", "404", "405", "415", "421", "503"];
        let metrics = FrontendMetrics::new(paths, errors);
        // The port's quota makes room for each new connection.
        Self::new(metrics, u64::MAX)
    }

    /// New counters. Connections beyond `connections_max` at the same time are refused.
    pub fn new(metrics: FrontendMetrics, connections_max: u64) -> Arc<Self> {
        Arc::new(FrontendCounters {
            metrics,
            connections_max,
            accepted: AtomicU64::new(0),
            closed: AtomicU64::new(0),
            refused: AtomicU64::new(0),
        })
    }

    /// Number of connections accepted so far.
    pub fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    /// Number of open connections.
    pub fn connections(&self) -> u64 {
        let closed = self.closed.load(Ordering::Relaxed);
        self.accepted().saturating_sub(closed)
    }

    /// Number of connections refused so far because there were too many.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}

/// Serves the site until the future is dropped.
pub async fn serve(gate: Acceptor, site: Arc<StatusServerState>) -> anyhow::Result<()> {
    let (counters, closing) = (site.http.clone(), std::future::pending());
    counters.serve(gate, routes::routes(site), closing).await;
    Ok(())
}

/// The connection that a request came on. Handlers get it as `ConnectInfo`.
#[derive(Clone)]
pub struct HttpConnectionInfo(pub Arc<PeerInfo>, pub Arc<ConnectionPacer>);

/// No reply waits longer for flow control, so that clients don't time out and repeat their writes.
const PACED_WAIT_MAX: Duration = Duration::from_secs(5);

/// The [`WritePacer`] of a connection. Its clock begins with the connection.
pub struct ConnectionPacer {
    opened: Instant,
    /// The requests of an HTTP/2 connection share it.
    pacer: Mutex<WritePacer>,
}

impl ConnectionPacer {
    fn new() -> ConnectionPacer {
        ConnectionPacer {
            opened: Instant::now(),
            pacer: Mutex::new(WritePacer::new(0)),
        }
    }

    /// Counts a write of so many bytes, and waits until it may be answered. `delay_ns` is from flow control; 0 = none.
    pub async fn pace(&self, bytes: usize, delay_ns: u64) {
        if delay_ns == 0 {
            return;
        }
        let now_ms = self.opened.elapsed().as_millis() as u64;
        let until_ms = {
            let mut pacer = self.pacer.lock();
            pacer.charge(bytes, delay_ns, now_ms);
            pacer.waits_until_ms(now_ms)
        };
        if let Some(until_ms) = until_ms {
            let wait = Duration::from_millis(until_ms - now_ms);
            tokio::time::sleep(wait.min(PACED_WAIT_MAX)).await;
        }
    }
}

/// Serving a port, whose connections are counted here.
impl FrontendCounters {
    /// Serves `app` until [`CLOSE_DELAY`] after `end`; requests that were read are answered. The app must check each [`HttpConnectionInfo`].
    pub async fn serve(
        self: Arc<Self>,
        gate: Acceptor,
        app: Router,
        end: impl Future<Output = ()>,
    ) {
        let handle = move |connection: HttpConnectionInfo, mut request: Request<Incoming>| {
            request.extensions_mut().insert(ConnectInfo(connection));
            app.clone().oneshot(request)
        };
        self.serve_by(gate, handle, end).await;
    }

    /// As [`serve`](Self::serve), for a frontend with one handler. Axum's router, layers and extractors would add to the time
    /// of each request. The handler must check each visitor.
    pub async fn serve_by<H, F, B>(
        self: Arc<Self>,
        mut gate: Acceptor,
        handle: H,
        end: impl Future<Output = ()>,
    ) where
        H: Fn(HttpConnectionInfo, Request<Incoming>) -> F + Clone + Send + 'static,
        F: Future<Output = Result<Response<B>, Infallible>> + Send + 'static,
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: std::error::Error + Send + Sync,
    {
        let is_closing = Arc::<AtomicBool>::default();
        let closing = async {
            end.await;
            is_closing.store(true, Ordering::Relaxed);
            if self.accepted() > 0 {
                tokio::time::sleep(CLOSE_DELAY).await;
            }
        };
        let (mut closing, close) = (pin!(closing), watch::Sender::new(()));
        loop {
            let (stream, visitor) = tokio::select! {
                accepted = self.accept(&mut gate) => accepted,
                () = &mut closing => break,
            };
            let (handle, is_closing) = (handle.clone(), is_closing.clone());
            let pacer = Arc::new(ConnectionPacer::new());
            let service = service_fn(move |request: Request<Incoming>| {
                let (visitor, version) = (visitor.clone(), request.version());
                let responds = handle(HttpConnectionInfo(visitor.clone(), pacer.clone()), request);
                let is_last = is_closing.load(Ordering::Relaxed);
                responds.map_ok(move |mut response| {
                    see_off(&visitor, version, is_last, response.headers_mut());
                    response
                })
            });
            let mut closes = close.subscribe();
            tokio::spawn(async move {
                let http = Builder::new(TokioExecutor::new());
                let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
                let ended = tokio::select! {
                    biased;
                    ended = &mut connection => ended,
                    _ = closes.changed() => {
                        connection.as_mut().graceful_shutdown();
                        connection.await
                    }
                };
                if let Err(error) = ended {
                    tracing::trace!(%error, "a connection has failed");
                }
            });
        }
        drop(gate);
        close.send_replace(());
        close.closed().await;
    }

    /// The next connection that there is room for.
    async fn accept(self: &Arc<Self>, gate: &mut Acceptor) -> (CountedStream, Arc<PeerInfo>) {
        loop {
            let (stream, visitor) = gate.next().await;
            let connections = self.connections();
            let lacks_memory = connections >= CONNECTIONS_MIN && !is_safe(0);
            if visitor.is_over_budget || connections >= self.connections_max || lacks_memory {
                self.refused.fetch_add(1, Ordering::Relaxed);
                if let Err(error) = refuse(stream) {
                    tracing::debug!(%error, "a refused HTTP client was not told why");
                }
                continue;
            }
            if visitor.is_at_open_port() {
                visitor.trust();
            }
            let number = self.accepted.fetch_add(1, Ordering::Relaxed);
            let counted = CountedStream {
                stream,
                counters: self.clone(),
                number,
                unanswered_bytes: 0,
            };
            return (counted, visitor);
        }
    }
}

/// Answers a connection for which there is no room, and closes it, without waiting for its request.
fn refuse(stream: MaybeTlsStream) -> io::Result<()> {
    io::Write::write_all(&mut &stream.into_socket()?, TOO_MANY)
}

/// Ends a connection with its answer if that `is_last`, or if it is unauthenticated. Otherwise its end could cut a later request.
fn see_off(visitor: &PeerInfo, version: Version, is_last: bool, headers: &mut HeaderMap) {
    if (is_last || !visitor.is_trusted()) && version < Version::HTTP_2 {
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
    }
}

/// A connection whose bytes are counted.
struct CountedStream {
    stream: MaybeTlsStream,
    counters: Arc<FrontendCounters>,
    number: u64,
    /// Received since something was last sent.
    unanswered_bytes: usize,
}

impl Drop for CountedStream {
    fn drop(&mut self) {
        self.counters.closed.fetch_add(1, Ordering::Relaxed);
    }
}

impl AsyncRead for CountedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let stripe = self.counters.metrics.stripe(self.number);
        let bytes = buffer.filled().len() - before;
        stripe.received(bytes);
        self.unanswered_bytes += bytes;
        if self.unanswered_bytes > REQUEST_BYTES_MIN && !is_safe(bytes) {
            return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for CountedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        self.counters.metrics.stripe(self.number).sent(written);
        self.unanswered_bytes = 0;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
