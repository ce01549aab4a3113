//! Accepts the connections of a port, and shakes hands with those that begin with TLS.
//!
//! A connection comes out unauthenticated, with the limits of `pre_auth`, unless its certificate has rights. Its frontend
//! must call [`PeerInfo::check`] before it serves anything. The gate does not hang up on a client without TLS itself,
//! so that the frontend can say why in the client's own protocol. The same holds for a connection that [is over the budget](PeerInfo::is_over_budget).

pub mod fd_budget;
pub(crate) mod http2;
mod listener;
pub(crate) mod pre_auth;

pub use listener::Listener;

use crate::audit::{self, AuditOutcome, Entry};
use crate::stream::MaybeTlsStream;
use crate::tls::{Principal, Protocol, Role, TlsContext};
use fd_budget::{ConnectionPermit, ConnectionQuota};
use listener::Arrival;
use parking_lot::Mutex;
use pre_auth::{LimitedTcpStream, PreAuthLimit, PreAuthTicket};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// The first byte of TLS: the record type of a handshake.
const HANDSHAKE: u8 = 22;
/// Pause while the pre-authentication limit is reached, or the process has no file descriptor left.
const PAUSE: Duration = Duration::from_millis(50);
/// Pause while the port's quota is full. An evicted connection closes within about this time.
const EVICTION_PAUSE: Duration = Duration::from_millis(2);

/// The requirements of a port for its connections.
#[derive(Clone)]
pub struct ConnectionRules {
    /// The frontend's name in logs.
    pub frontend: &'static str,
    /// `None` = the port has no TLS.
    pub tls: Option<Arc<TlsContext>>,
    /// What the port speaks, the preferred protocol first.
    pub protocols: &'static [Protocol],
    /// A client with TLS must show a certificate.
    pub needs_certificate: bool,
    /// Unauthenticated connections at the same time.
    pub unauthenticated_max: usize,
    /// How long a connection may stay unauthenticated.
    pub unauthenticated_time_max: Duration,
    /// The port's part of the process's file descriptors.
    pub quota: Arc<ConnectionQuota>,
    /// The quota in which a connection counts once it is a link.
    pub links: Arc<ConnectionQuota>,
}

impl Default for ConnectionRules {
    fn default() -> Self {
        let [links, quota, ..] = ConnectionQuota::shared(usize::MAX, 0);
        ConnectionRules {
            quota,
            links,
            frontend: "",
            tls: None,
            protocols: &[],
            needs_certificate: false,
            unauthenticated_max: 1024,
            unauthenticated_time_max: Duration::from_secs(10),
        }
    }
}

/// A listener that accepts a port's connections and performs their TLS handshakes. Dropping it ends the handshakes that are under way.
pub struct Acceptor {
    listeners: Vec<Listener>,
    rules: Arc<ConnectionRules>,
    pre_auth: Arc<PreAuthLimit>,
    handshakes: JoinSet<Option<(MaybeTlsStream, Arc<PeerInfo>)>>,
}

/// The address and identity of the peer of an accepted connection.
pub struct PeerInfo {
    /// Where the connection comes from.
    pub address: SocketAddr,
    /// The Unix socket at which it has arrived; `None` = it came over TCP.
    pub unix_socket: Option<Arc<Path>>,
    /// Whom its verified certificate names; `None` = it has shown none.
    pub principal: Option<Principal>,
    /// The process has no file descriptor to spare. The frontend must refuse this connection, or close another one.
    pub is_over_budget: bool,
    is_tls: bool,
    rules: Arc<ConnectionRules>,
    pub(crate) ticket: PreAuthTicket,
    trusted: AtomicBool,
    /// For actions that repeat on this connection: the hour in which the audit log has last had each.
    pub audited: Mutex<BTreeMap<String, u64>>,
}

impl From<TcpListener> for Acceptor {
    /// A gate without TLS.
    fn from(listener: TcpListener) -> Self {
        Acceptor::new(listener, ConnectionRules::default())
    }
}

impl Acceptor {
    /// Accepts nothing until [`next`](Self::next) is called.
    pub fn new(listener: TcpListener, rules: ConnectionRules) -> Self {
        Acceptor::of_all(vec![Listener::Tcp(listener)], rules)
    }

    /// As [`new`](Self::new), for a port with several sockets. Unix sockets have no TLS: their files' permissions protect them.
    pub fn of_all(listeners: Vec<Listener>, rules: ConnectionRules) -> Self {
        Acceptor {
            listeners,
            rules: Arc::new(rules),
            pre_auth: Arc::default(),
            handshakes: JoinSet::new(),
        }
    }

    /// The address of one of the TCP sockets.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        let found = self.listeners.iter().find_map(|it| match it {
            Listener::Tcp(listener) => Some(listener.local_addr()),
            Listener::Unix(_) => None,
        });
        found.unwrap_or_else(|| Err(ErrorKind::AddrNotAvailable.into()))
    }

    /// Keeps the port open for as long as the result lives. Once the gate is dropped, new connections wait, and are then reset.
    pub fn hold_open(&self) -> io::Result<Vec<OwnedFd>> {
        let hold = |it: &Listener| it.as_fd().try_clone_to_owned();
        self.listeners.iter().map(hold).collect()
    }

    /// The next connection. No connection is lost if the future is dropped.
    pub async fn next(&mut self) -> (MaybeTlsStream, Arc<PeerInfo>) {
        loop {
            // A busy socket must not keep the others waiting.
            self.listeners.rotate_left(1);
            let (tcp, address, unix_socket) = tokio::select! {
                // Finished handshakes go first, so that they don't pile up.
                biased;
                Some(shaken) = self.handshakes.join_next() => match shaken {
                    Ok(Some(arrival)) => return arrival,
                    // The failure, or the panic, is in the log.
                    Ok(None) | Err(_) => continue,
                },
                accepted = accept(&self.listeners, &self.pre_auth, &self.rules) => accepted,
            };
            let rules = self.rules.clone();
            let Some(permit) = rules.quota.admit() else {
                continue;
            };
            let (is_over_budget, time_max) =
                (permit.is_over_budget, rules.unauthenticated_time_max);
            let (tcp, ticket) = self.pre_auth.enter(tcp, permit, address.ip(), time_max);
            let tls = rules.tls.clone().filter(|_| unix_socket.is_none());
            let peer = PeerInfo {
                address,
                unix_socket,
                principal: None,
                is_over_budget,
                is_tls: false,
                rules,
                ticket,
                trusted: AtomicBool::new(false),
                audited: Mutex::default(),
            };
            match tls {
                Some(tls) => drop(self.handshakes.spawn(peer.welcome(tcp, tls))),
                None => return peer.arrive(MaybeTlsStream::plain(tcp)),
            }
        }
    }
}

async fn accept(
    listeners: &[Listener],
    pre_auth: &PreAuthLimit,
    rules: &ConnectionRules,
) -> Arrival {
    use ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    loop {
        if pre_auth.evict_if_full(rules.unauthenticated_max) {
            // connections-have-a-budget
            while !rules.quota.evict_if_full(Instant::now()) {
                tokio::time::sleep(EVICTION_PAUSE).await;
            }
            let first = poll_fn(|context| {
                let mut polls = listeners.iter().map(|it| it.poll_accept(context));
                polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
            });
            match first.await {
                Ok(arrival) => return arrival,
                Err(error) => match error.kind() {
                    ConnectionAborted | ConnectionRefused | ConnectionReset => continue,
                    // Most likely the process is out of file descriptors. A connection that closes gives one back.
                    _ => {
                        tracing::warn!(%error, frontend = rules.frontend, "can't accept connections")
                    }
                },
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

impl PeerInfo {
    /// Fails, with the reason for the client, if the connection breaks the port's rules. A certificate may be revoked
    /// between two calls.
    pub fn check(&self) -> Result<(), String> {
        match (&self.rules.tls, &self.principal) {
            (Some(tls), Some(principal)) => tls.check_revoked(principal),
            _ if self.is_at_open_port() => Ok(()),
            _ if !self.is_tls => Err("this port needs TLS, and the connection has none".into()),
            _ if self.rules.needs_certificate => Err("this port needs a client certificate".into()),
            _ => Ok(()),
        }
    }

    /// Whether the connection's socket serves clients without TLS.
    pub fn is_at_open_port(&self) -> bool {
        self.unix_socket.is_some() || self.rules.tls.as_ref().is_none_or(|tls| tls.allows_plain())
    }

    /// Counts so many `descriptors` of a link until the result is dropped; `None` = the process can't spare them.
    pub fn admit_link(&self, descriptors: usize) -> Option<Vec<ConnectionPermit>> {
        (0..descriptors)
            .map(|_| self.rules.links.admit_link())
            .collect()
    }

    /// Lifts the pre-authentication limits.
    pub fn trust(&self) {
        if !self.trusted.swap(true, Ordering::Relaxed) {
            self.ticket.trust();
        }
    }

    /// Lifts the pre-authentication limit of bytes alone, for a frontend that bounds them itself.
    pub fn read_on(&self) {
        if !self.is_trusted() {
            self.ticket.read_on();
        }
    }

    /// Whether the pre-authentication limits are lifted.
    pub fn is_trusted(&self) -> bool {
        self.trusted.load(Ordering::Relaxed)
    }

    /// Writes to the audit log what `who` did on this connection; `None` = whom the certificate names, if anybody.
    pub fn audit(
        &self,
        who: Option<&Principal>,
        action: &str,
        object: &str,
        outcome: AuditOutcome<'_>,
    ) {
        let who = who.or(self.principal.as_ref()).map(Principal::to_string);
        audit::record(&Entry {
            frontend: self.rules.frontend,
            who: &who.unwrap_or_default(),
            from: &self.address.to_string(),
            action,
            object,
            outcome,
        });
    }

    fn arrive(self, mut stream: MaybeTlsStream) -> (MaybeTlsStream, Arc<PeerInfo>) {
        let peer = Arc::new(self);
        stream.peer = Some(peer.clone());
        (stream, peer)
    }

    async fn welcome(
        mut self,
        tcp: LimitedTcpStream,
        tls: Arc<TlsContext>,
    ) -> Option<(MaybeTlsStream, Arc<PeerInfo>)> {
        match shake_hands(tcp, &tls, self.rules.protocols).await {
            Ok(stream) => {
                (self.is_tls, self.principal) = (stream.is_tls(), stream.principal());
                let role = self.principal.as_ref().map(|principal| principal.role);
                if role.is_some_and(|role| role != Role::Client) && self.check().is_ok() {
                    self.trust();
                }
                return Some(self.arrive(stream));
            }
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                let why = error.to_string();
                self.audit(None, "TLS handshake", "", AuditOutcome::Refused(&why));
            }
            Err(error) => tracing::debug!(%error, from = %self.address, "no TLS handshake"),
        }
        None
    }
}

async fn shake_hands(
    mut tcp: LimitedTcpStream,
    tls: &TlsContext,
    protocols: &[Protocol],
) -> io::Result<MaybeTlsStream> {
    match tcp.first_byte().await {
        Ok(HANDSHAKE) => Ok(MaybeTlsStream::tls(
            Box::pin(tls.acceptor(protocols)?.accept(tcp)).await?,
        )),
        Ok(_) => Ok(MaybeTlsStream::plain(tcp)),
        // A client with TLS speaks at once. This one may be an idle connection of a pool.
        Err(error) if error.kind() == ErrorKind::TimedOut && tls.allows_plain() => {
            Ok(MaybeTlsStream::plain(tcp.without_limits()))
        }
        Err(error) => Err(error),
    }
}
