//! Opens connections to stores, with TLS if this process has it.

use super::frame::{FRAME_BYTES, MESSAGE_BYTES_MAX};
use crate::acceptor::pre_auth::LimitedTcpStream;
use crate::relay::{RelayFinder, RelayTable};
use crate::stream::MaybeTlsStream;
use crate::tls::{HTTP2, Principal, Protocol, TlsContext};
use hyper_util::rt::TokioIo;
use rangekv_proto::internal::internal_client::InternalClient;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};

/// Connecting, and the answer to the first call of a connection, take no longer.
pub const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);
/// A connection without traffic gets a keepalive probe this often,
pub const KEEPALIVE: Duration = Duration::from_secs(1);
/// and is dead if none comes within this. Together they bound how long requests to a store
/// that hangs stay unanswered.
pub const KEEPALIVE_ANSWER: Duration = Duration::from_millis(1500);
/// Both ends accept messages of this size.
pub const GRPC_MESSAGE_BYTES_MAX: usize = FRAME_BYTES + MESSAGE_BYTES_MAX + (8 << 20);
/// What may be under way on a stream without the receiver having read it.
pub const STREAM_WINDOW: u32 = 8 << 20;
/// The same for a connection.
pub const CONNECTION_WINDOW: u32 = 16 << 20;

/// Opens connections. The default has no TLS.
#[derive(Clone, Default)]
pub struct Dialer {
    tls: Option<Arc<TlsContext>>,
    /// The name that the other side's certificate must have; `None` = that of any store.
    store: Option<String>,
    pub(crate) relays: Arc<RelayTable>,
}

impl Dialer {
    /// With `tls`, it connects only to holders of a store's certificate.
    pub fn new(tls: Option<Arc<TlsContext>>) -> Self {
        Dialer {
            tls,
            ..Dialer::default()
        }
    }

    /// From now on, this dialer and all that were made of it go through [relays](crate::relay) where the direct way fails. Only the
    /// first call counts. Probes run on `runtime`.
    pub fn use_relays(&self, runtime: Handle, find: RelayFinder) {
        self.relays.find.get_or_init(|| (find, runtime));
    }

    /// A dialer that accepts only the certificate of the store `name`.
    pub fn expecting(&self, name: &str) -> Self {
        Dialer {
            store: Some(name.to_owned()),
            ..self.clone()
        }
    }

    /// A gRPC client of the store at `address` (`host:port`), connected.
    pub async fn dial(&self, address: &str) -> Result<InternalClient<Channel>, tonic::Status> {
        Ok(client(self.connect(address).await?))
    }

    /// A gRPC connection to the store at `address`, for any of its services.
    pub async fn connect(&self, address: &str) -> Result<Channel, tonic::Status> {
        let endpoint = endpoint(address)?;
        let (dialer, target) = (self.clone(), address.to_owned());
        let connector = tower::service_fn(move |_| {
            let (dialer, target) = (dialer.clone(), target.clone());
            async move { dialer.open(&target, Some(HTTP2)).await.map(TokioIo::new) }
        });
        let unavailable = |why: String| tonic::Status::unavailable(format!("{address}: {why}"));
        tokio::time::timeout(CONNECT_TIME_MAX, endpoint.connect_with_connector(connector))
            .await
            .map_err(|_| unavailable(format!("no connection within {CONNECT_TIME_MAX:?}")))?
            .map_err(|e| unavailable(root_cause(&e)))
    }

    /// A connection to any port of a store, without a time limit. If this process allows plain connections and the
    /// store has no TLS, the connection is plain. A wrong certificate is always an error.
    pub async fn open(
        &self,
        address: &str,
        protocol: Option<Protocol>,
    ) -> io::Result<MaybeTlsStream> {
        self.secure(protocol, || self.relays.connect(self, address))
            .await
    }

    /// As [`open`](Self::open), on what `connect` returns: a connection, and the name of its relay.
    pub(crate) async fn secure<F: Future<Output = io::Result<(TcpStream, Option<String>)>>>(
        &self,
        protocol: Option<Protocol>,
        connect: impl Fn() -> F,
    ) -> io::Result<MaybeTlsStream> {
        let through = |relay, mut stream: MaybeTlsStream| {
            stream.relay = relay;
            stream
        };
        if let Some(tls) = &self.tls {
            let (tcp, relay) = connect().await?;
            let host = tcp.peer_addr()?.ip().into();
            let tcp = LimitedTcpStream::trusted(tcp);
            match tls.connector(protocol).connect(host, tcp).await {
                Ok(stream) => {
                    return self.checked(through(relay, MaybeTlsStream::tls(stream)), tls);
                }
                Err(error) if !has_no_tls(&error) => return Err(error),
                Err(_) if tls.allows_plain() => {}
                Err(error) => {
                    let why = format!(
                        "it does not answer with TLS; was it started with --secure? ({error})"
                    );
                    return Err(io::Error::other(why));
                }
            }
        }
        let (tcp, relay) = connect().await?;
        let tcp = LimitedTcpStream::trusted(tcp);
        Ok(through(relay, MaybeTlsStream::plain(tcp)))
    }

    /// Waits until `other`, the far end of a connection, is revoked, and says so. Without TLS, waits for ever.
    pub async fn revoked(&self, other: Option<Principal>) -> String {
        let (Some(tls), Some(other)) = (&self.tls, other) else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(KEEPALIVE).await;
            if let Err(why) = tls.check_revoked(&other) {
                return why;
            }
        }
    }

    fn checked(&self, stream: MaybeTlsStream, tls: &TlsContext) -> io::Result<MaybeTlsStream> {
        let other = stream
            .principal()
            .ok_or_else(|| io::Error::other("it shows no certificate"))?;
        tls.check_revoked(&other).map_err(io::Error::other)?;
        match &self.store {
            Some(name) if *name != other.name => Err(io::Error::other(format!(
                "its certificate is that of {other}, not of store/{name}"
            ))),
            _ => Ok(stream),
        }
    }
}

pub(crate) async fn tcp(address: &str) -> io::Result<TcpStream> {
    let tcp = TcpStream::connect(address).await?;
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

/// Whether the other side hung up on a handshake, or answered in another protocol.
fn has_no_tls(error: &io::Error) -> bool {
    let of_tls = error.get_ref().and_then(|inner| inner.downcast_ref());
    is_hang_up(error) || matches!(of_tls, Some(rustls::Error::InvalidMessage(_)))
}

fn is_hang_up(error: &io::Error) -> bool {
    use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// A client of the store at the other end of `channel`.
pub fn client(channel: Channel) -> InternalClient<Channel> {
    InternalClient::new(channel)
        .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(usize::MAX)
}

fn endpoint(address: &str) -> Result<Endpoint, tonic::Status> {
    let invalid = |e| tonic::Status::invalid_argument(format!("{address:?} is no address: {e}"));
    Ok(Endpoint::from_shared(format!("http://{address}"))
        .map_err(invalid)?
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE_ANSWER)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW))
}

/// What the system said, below "transport error" and its like.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(below) = cause.source() {
        cause = below;
    }
    cause.to_string()
}

/// Waits between attempts: doubling, with a part that differs between processes.
pub struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// From `min` to `max`.
    pub fn new(min: Duration, max: Duration) -> Self {
        Backoff {
            min,
            max,
            next: min,
        }
    }

    /// After a success.
    pub fn reset(&mut self) {
        self.next = self.min;
    }

    /// The next wait: between a half and the whole of the current step, by `random` bits.
    pub fn step(&mut self, random: u64) -> Duration {
        let wait = self.next * (500 + (random % 500) as u32) / 1_000;
        self.next = (self.next * 2).min(self.max);
        wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_its_bound_and_starts_again() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(100), ms(350));
        for step in [100, 200, 350, 350] {
            let wait = backoff.step(777);
            assert!(
                wait >= ms(step) / 2 && wait <= ms(step),
                "{wait:?} at {step}"
            );
        }
        backoff.reset();
        assert!(backoff.step(777) <= ms(100));
    }

    #[tokio::test]
    async fn says_what_is_wrong_with_an_address() {
        let refused = Dialer::default().dial("127.0.0.1:1").await.unwrap_err();
        assert!(
            refused
                .message()
                .starts_with("127.0.0.1:1: Connection refused"),
            "{refused}"
        );
        assert!(Dialer::default().dial("not an address").await.is_err());
    }
}
