//! Admission control for unauthenticated connections: those that their frontend does not trust yet.
//!
//! Such a connection has a deadline, and only its first bytes are read. These limits lie below TLS and HTTP, so they hold
//! whatever those would buffer. A port admits only so many such connections. If it is full, the oldest connection of the
//! address with the most connections is closed. So one host can't keep the others out.

use super::fd_budget::ConnectionPermit;
use crate::socket::Socket;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};

/// Enough for a handshake with a chain of certificates, and the head of a request.
const BYTES_MAX: u64 = 32 << 10;
/// Each unauthenticated connection may open so many requests of HTTP/2. A dozen bytes open one, and it may hold tens of KiB.
const REQUESTS_OWN: usize = 2;
/// The unauthenticated connections of a port share so many more. A client may send many requests before its first one is
/// checked.
const REQUESTS_SHARED: usize = 2048;
/// No connection is evicted before it is this old. A burst of honest clients waits in the kernel's queue instead.
const STAY_MIN: Duration = Duration::from_millis(250);

/// The unauthenticated connections of one port.
#[derive(Default)]
pub(crate) struct PreAuthLimit(Mutex<PreAuthTable>);

#[derive(Default)]
struct PreAuthTable {
    /// By address, then in the order of their arrival. No inner map is empty.
    by_host: BTreeMap<IpAddr, BTreeMap<u64, PreAuthConnection>>,
    count: usize,
    arrivals: u64,
    /// How many of [`REQUESTS_SHARED`] are taken.
    requests: usize,
}

struct PreAuthConnection {
    since: Instant,
    /// Requests of HTTP/2 so far.
    requests: usize,
    /// Sending lifts the limits. Dropping ends the connection.
    trust: oneshot::Sender<()>,
    /// Sending lifts the limit of bytes alone.
    read_on: Option<oneshot::Sender<()>>,
}

impl PreAuthTable {
    fn remove(&mut self, host: IpAddr, number: u64) -> Option<PreAuthConnection> {
        let of_host = self.by_host.get_mut(&host)?;
        let connection = of_host.remove(&number)?;
        if of_host.is_empty() {
            self.by_host.remove(&host);
        }
        self.count -= 1;
        self.requests -= connection.requests.saturating_sub(REQUESTS_OWN);
        Some(connection)
    }
}

impl PreAuthLimit {
    /// Ends a connection if there are more than `count_max`. Returns false if it is too early for that.
    pub fn evict_if_full(&self, count_max: usize) -> bool {
        let mut set = self.0.lock();
        if set.count <= count_max {
            return true;
        }
        let oldest = set.by_host.iter().filter_map(|(host, all)| {
            let (number, connection) = all.first_key_value()?;
            Some((all.len(), Reverse(*number), *host, connection.since))
        });
        match oldest.max() {
            Some((_, Reverse(number), host, since)) if since.elapsed() >= STAY_MIN => {
                set.remove(host, number).is_some()
            }
            _ => false,
        }
    }

    /// Takes in a new connection from `host`, for `time_max` at most.
    pub fn enter(
        self: &Arc<Self>,
        tcp: TcpStream,
        permit: ConnectionPermit,
        host: IpAddr,
        time_max: Duration,
    ) -> (LimitedTcpStream, PreAuthTicket) {
        let (trust, trusted) = oneshot::channel();
        let (read_on, reads_on) = oneshot::channel();
        let since = Instant::now();
        let mut set = self.0.lock();
        set.count += 1;
        set.arrivals += 1;
        let number = set.arrivals;
        let of_host = set.by_host.entry(host).or_default();
        of_host.insert(
            number,
            PreAuthConnection {
                since,
                requests: 0,
                trust,
                read_on: Some(read_on),
            },
        );
        let ticket = PreAuthTicket {
            pre_auth: self.clone(),
            host,
            number,
        };
        let auth_state = AuthState::Unauthenticated(PreAuthState {
            ticket: ticket.clone(),
            trusted,
            reads_on: Some(reads_on),
            deadline: Box::pin(tokio::time::sleep(time_max)),
            bytes_left: BYTES_MAX,
        });
        let permit = Some(permit);
        (
            LimitedTcpStream {
                tcp,
                auth_state,
                permit,
            },
            ticket,
        )
    }
}

/// Names a connection in its `PreAuthLimit`.
#[derive(Clone)]
pub(crate) struct PreAuthTicket {
    pre_auth: Arc<PreAuthLimit>,
    host: IpAddr,
    number: u64,
}

impl PreAuthTicket {
    /// Lifts the connection's limits.
    pub fn trust(&self) {
        if let Some(connection) = self.leave() {
            // An error says that the connection has just ended.
            let _ = connection.trust.send(());
        }
    }

    /// Lifts the connection's limit of bytes.
    pub fn read_on(&self) {
        let mut set = self.pre_auth.0.lock();
        let of_host = set.by_host.get_mut(&self.host);
        if let Some(read_on) = of_host.and_then(|all| all.get_mut(&self.number)?.read_on.take()) {
            // An error says that the connection has just ended.
            let _ = read_on.send(());
        }
    }

    /// Counts `more` requests of HTTP/2. Returns whether the port's limit allows them.
    pub fn add_requests(&self, more: usize) -> bool {
        let PreAuthTable {
            by_host, requests, ..
        } = &mut *self.pre_auth.0.lock();
        let of_host = by_host.get_mut(&self.host);
        let Some(connection) = of_host.and_then(|all| all.get_mut(&self.number)) else {
            return true;
        };
        let shared = more.saturating_sub(REQUESTS_OWN.saturating_sub(connection.requests));
        let fits = *requests + shared <= REQUESTS_SHARED;
        if fits {
            *requests += shared;
            connection.requests += more;
        }
        fits
    }

    fn leave(&self) -> Option<PreAuthConnection> {
        self.pre_auth.0.lock().remove(self.host, self.number)
    }
}

/// A TCP connection that keeps to the pre-authentication limits while it is unauthenticated. One task reads and writes it.
pub(crate) struct LimitedTcpStream {
    tcp: TcpStream,
    auth_state: AuthState,
    /// Of a connection that was accepted.
    permit: Option<ConnectionPermit>,
}

enum AuthState {
    Unauthenticated(PreAuthState),
    Trusted,
    SentAway,
}

struct PreAuthState {
    ticket: PreAuthTicket,
    trusted: oneshot::Receiver<()>,
    reads_on: Option<oneshot::Receiver<()>>,
    deadline: Pin<Box<Sleep>>,
    bytes_left: u64,
}

impl Drop for PreAuthState {
    fn drop(&mut self) {
        self.ticket.leave();
    }
}

impl LimitedTcpStream {
    /// A connection without limits.
    pub fn trusted(tcp: TcpStream) -> Self {
        let auth_state = AuthState::Trusted;
        LimitedTcpStream {
            tcp,
            auth_state,
            permit: None,
        }
    }

    /// The same connection without pre-authentication limits, even if its time is over.
    pub fn without_limits(mut self) -> Self {
        self.auth_state = AuthState::Trusted;
        self
    }

    pub fn into_tcp(self) -> TcpStream {
        self.tcp
    }

    /// For a thread that polls the connection itself. Nothing can evict it there, so a link has [other permits](super::PeerInfo::admit_link).
    pub fn into_socket(self, tls: Option<rustls::Connection>) -> io::Result<Socket> {
        let permit = self.permit.filter(|permit| !permit.is_evictable());
        Ok(Socket::new(self.tcp.into_std()?, tls, permit))
    }

    /// Waits for the first byte, and leaves it unread.
    pub async fn first_byte(&mut self) -> io::Result<u8> {
        poll_fn(|context| {
            self.watch(context)?;
            let mut first = [0];
            let count = ready!(self.tcp.poll_peek(context, &mut ReadBuf::new(&mut first)))?;
            Poll::Ready(match count {
                0 => Err(ErrorKind::UnexpectedEof.into()),
                _ => Ok(first[0]),
            })
        })
        .await
    }

    /// Fails with `TimeoutPanic` once an unauthenticated connection has to go. The task is woken when the state of its authentication changes.
    fn watch(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self
            .permit
            .as_mut()
            .is_some_and(|it| it.is_evicted(context))
        {
            let why = "the port is full, and this was its idlest connection";
            return Err(io::Error::new(ErrorKind::ConnectionAborted, why));
        }
        if let AuthState::Unauthenticated(limits) = &mut self.auth_state {
            if let Some(Poll::Ready(sent)) =
                limits.reads_on.as_mut().map(|r| Pin::new(r).poll(context))
            {
                limits.reads_on = None;
                if sent.is_ok() {
                    limits.bytes_left = u64::MAX;
                }
            }
            self.auth_state = match Pin::new(&mut limits.trusted).poll(context) {
                Poll::Ready(Ok(())) => AuthState::Trusted,
                Poll::Pending if limits.deadline.as_mut().poll(context).is_pending() => {
                    return Ok(());
                }
                Poll::Ready(Err(_)) | Poll::Pending => AuthState::SentAway,
            };
        }
        match self.auth_state {
            AuthState::SentAway => Err(io::Error::new(
                ErrorKind::TimedOut,
                "the client has not authenticated in time",
            )),
            _ => Ok(()),
        }
    }
}

impl AsyncRead for LimitedTcpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.watch(context)?;
        let this = &mut *self;
        let tcp = &mut this.tcp;
        let read = match &mut this.auth_state {
            // The rest waits in the kernel: the bytes so far may yet prove who the client is.
            AuthState::Unauthenticated(PreAuthState { bytes_left: 0, .. }) => Poll::Pending,
            AuthState::Unauthenticated(PreAuthState { bytes_left, .. }) => {
                let mut allowed = tcp.take(*bytes_left);
                let read = Pin::new(&mut allowed).poll_read(context, buffer);
                *bytes_left = allowed.limit();
                read
            }
            _ => Pin::new(tcp).poll_read(context, buffer),
        };
        if let (Poll::Ready(_), Some(permit)) = (&read, &mut this.permit) {
            permit.note_activity();
        }
        read
    }
}

impl AsyncWrite for LimitedTcpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.watch(context)?;
        Pin::new(&mut self.tcp).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.watch(context)?;
        Pin::new(&mut self.tcp).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}
