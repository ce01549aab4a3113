//! Addresses to listen on, and what others are told of them.

use super::port_owner::{PortHolder, holder};
use anyhow::Context;
use socket2::{Domain, Socket, Type};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

/// The system may have given our port to a connection, as it does with ports above 32768. Such connections
/// mostly end soon, and the system may keep the port for a minute more.
const CONNECTION_WAIT_MAX: Duration = Duration::from_secs(90);
/// A holder that can't be found has most likely just gone. Counts from the last sight of a connection, or else from the first attempt.
const UNKNOWN_WAIT_MAX: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(100);
/// Connections that the kernel holds until they are accepted. Beyond tokio's 128, a client would try again a second later.
pub(crate) const BACKLOG: i32 = 1024;

/// Binds; waits for a connection from this port to end. The error says who has the port, and names the flag to
/// change.
pub async fn bind(what: &str, flag: &str, listen: &ListenAddress) -> anyhow::Result<TcpListener> {
    let (address, began) = (&listen.bind, Instant::now());
    let (mut told, mut last_seen) = (false, began);
    loop {
        let error = match TcpListener::bind(address).await {
            Ok(listener) => {
                rustix::net::listen(&listener, BACKLOG)?;
                return Ok(listener);
            }
            Err(error) => error,
        };
        // A host's name may stand for any address.
        let ip = address.parse().map(|it: SocketAddr| it.ip().to_canonical());
        let holder = split(address)
            .filter(|_| error.kind() == ErrorKind::AddrInUse)
            .map(|(_, port)| holder(ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port));
        let may_wait = match holder {
            Some(PortHolder::Connection(_)) => {
                last_seen = Instant::now();
                began.elapsed() < CONNECTION_WAIT_MAX
            }
            Some(PortHolder::Unknown) => last_seen.elapsed() < UNKNOWN_WAIT_MAX,
            Some(PortHolder::Listener(_)) | None => false,
        };
        if may_wait {
            if !std::mem::replace(&mut told, true) {
                let holder = holder.map(|holder| holder.to_string());
                tracing::warn!(
                    address,
                    holder,
                    "the {what} port is taken; waiting until it is free"
                );
            }
            tokio::time::sleep(PAUSE).await;
            continue;
        }
        let why = holder.map_or_else(|| error.to_string(), |holder| holder.to_string());
        let context = format!(
            "the {what} port {address} can't be listened on: {why}. Choose another with {flag}"
        );
        return Err(error).context(context);
    }
}

/// Binds without waiting for a port that is taken. An address of IPv6 takes no clients of IPv4, so both can be bound.
pub fn bind_now(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM.nonblocking(),
        None,
    )?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// An address to listen on, and the one to tell others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenAddress {
    /// `host:port`; port 0 = the system chooses.
    pub bind: String,
    /// `host:port`, or `host` with the port of `bind`; `None` = `bind`.
    pub advertise: Option<String>,
}

/// An address that others could not use.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "other stores and their clients would be sent to {0:?}, which means their own machine: \
     set --advertise-address to an address of this machine that they can reach"
)]
pub struct UnreachableAddress(String);

impl ListenAddress {
    /// The address to tell others, once `port` is bound. With `remote` members it must mean
    /// the same on every machine.
    pub fn advertised(&self, port: u16, remote: bool) -> Result<String, UnreachableAddress> {
        let address = self.advertise.as_ref().unwrap_or(&self.bind);
        let (host, port) = match split(address) {
            Some((host, 0)) => (host, port),
            Some(both) => both,
            None => (address.as_str(), port),
        };
        let any = matches!(host, "" | "0.0.0.0" | "[::]" | "::");
        let own = any || host.starts_with("127.") || matches!(host, "localhost" | "[::1]" | "::1");
        match (own, any) {
            (true, _) if remote => Err(UnreachableAddress(format!("{host}:{port}"))),
            (_, true) => Ok(format!("127.0.0.1:{port}")),
            _ => Ok(format!("{host}:{port}")),
        }
    }
}

/// Host and port of `host:port`; an IPv6 host keeps its brackets.
fn split(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    (!host.contains(':') || host.starts_with('[')).then_some(())?;
    Some((host, port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listen(address: SocketAddr) -> ListenAddress {
        ListenAddress {
            bind: address.to_string(),
            advertise: None,
        }
    }

    #[tokio::test]
    async fn a_port_of_a_connection_is_waited_for_and_one_of_a_listener_is_not() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        // Without `bind`, it could share its port with connections of other programs.
        let client = tokio::net::TcpSocket::new_v4().unwrap();
        client.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let client = client.connect(server.local_addr().unwrap()).await.unwrap();
        let listened_on = listen(server.local_addr().unwrap());
        let refused = bind("Redis", "--redis-address", &listened_on).await;
        let refused = refused.unwrap_err().to_string();
        assert!(
            refused.contains("listens on it. Choose another with --redis-address"),
            "{refused}"
        );
        let taken = listen(client.local_addr().unwrap());
        // A listener at another address does not hold the port.
        let port = client.local_addr().unwrap().port();
        let _elsewhere = std::net::TcpListener::bind(("127.255.255.254", port)).unwrap();
        let waiting = tokio::spawn(async move { bind("gRPC", "--address", &taken).await });
        tokio::time::sleep(PAUSE * 2).await;
        assert!(!waiting.is_finished());
        // The other end hangs up first: it is the one that the system remembers for a minute.
        drop(server.accept().unwrap());
        drop(client);
        waiting.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_port_of_a_connection_that_has_ended_is_waited_for() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(server.local_addr().unwrap()).unwrap();
        let taken = listen(client.local_addr().unwrap());
        let (accepted, _) = server.accept().unwrap();
        // This end hangs up first.
        drop(client);
        drop(accepted);
        let waiting = tokio::spawn(async move { bind("gRPC", "--address", &taken).await });
        tokio::time::sleep(PAUSE * 3).await;
        assert!(!waiting.is_finished());
    }

    #[tokio::test]
    async fn a_holder_that_is_not_in_the_tables_is_waited_for() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let bound_to = |address| {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.set_reuseport(true).unwrap();
            socket.bind(address).map(|()| socket).unwrap()
        };
        // A connection shares the port at first, and is in the tables. They leave out a socket that is only bound.
        for connected_for in [Duration::ZERO, UNKNOWN_WAIT_MAX] {
            let socket = bound_to(([127, 255, 255, 253], 0).into());
            let address = socket.local_addr().unwrap();
            let connection = bound_to(address).connect(server.local_addr().unwrap());
            let (connection, taken) = (connection.await.unwrap(), listen(address));
            connection.set_zero_linger().unwrap();
            let release = async move {
                tokio::time::sleep(connected_for).await;
                drop(connection);
                tokio::time::sleep(PAUSE * 2).await;
                drop(socket);
            };
            let ((), bound) = tokio::join!(biased; release, bind("gRPC", "--address", &taken));
            bound.unwrap();
        }
    }

    #[test]
    fn advertises_what_others_can_use() {
        let listen = |bind: &str, advertise: Option<&str>| ListenAddress {
            bind: bind.into(),
            advertise: advertise.map(Into::into),
        };
        for (bind, advertise, remote, want) in [
            ("127.0.0.1:6379", None, false, Some("127.0.0.1:6379")),
            ("127.0.0.1:6379", None, true, None),
            ("0.0.0.0:6379", None, false, Some("127.0.0.1:6379")),
            ("0.0.0.0:6379", None, true, None),
            (
                "0.0.0.0:6379",
                Some("10.0.0.11"),
                true,
                Some("10.0.0.11:6379"),
            ),
            ("0.0.0.0:6379", Some("node1:7000"), true, Some("node1:7000")),
            ("10.0.0.11:0", None, true, Some("10.0.0.11:6379")),
            ("[::1]:6379", None, true, None),
            ("[fd00::1]:6379", None, true, Some("[fd00::1]:6379")),
            ("node1:50051", None, true, Some("node1:50051")),
        ] {
            let got = listen(bind, advertise).advertised(6379, remote);
            assert_eq!(
                got.ok().as_deref(),
                want,
                "{bind} {advertise:?} remote={remote}"
            );
        }
    }
}
