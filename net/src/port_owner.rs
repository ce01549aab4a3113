//! Finds out who has a port that can't be listened on (proc(5), `/proc/net/tcp`).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::{fmt, fs};

/// The state of a socket that listens, in `/proc/net/tcp`.
const LISTEN: &str = "0A";

/// The kind of socket that occupies a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortHolder {
    /// Another program listens on it. It has to be told to stop.
    Listener(Option<PortOwnerProcess>),
    /// A connection to elsewhere was given the port. It ends by itself.
    Connection(Option<PortOwnerProcess>),
    /// The tables show no socket. It may have just been closed, and a read of a changing table can miss one.
    Unknown,
}

/// A process that may be seen from here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortOwnerProcess {
    pid: u32,
    name: String,
}

impl fmt::Display for PortHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (process, what) = match self {
            PortHolder::Listener(process) => (process, "listens on it"),
            PortHolder::Connection(process) => (process, "has a connection from it"),
            PortHolder::Unknown => (&None, "has it"),
        };
        match process {
            Some(PortOwnerProcess { pid, name }) => write!(f, "process {pid} ({name}) {what}"),
            None if matches!(self, PortHolder::Connection(_)) => {
                write!(f, "a connection has it, or had it within the last minute")
            }
            None => write!(f, "another process {what}"),
        }
    }
}

/// Finds the holder of `port` at `ip`. With an unspecified `ip`, the sockets of all addresses count.
pub fn holder(ip: IpAddr, port: u16) -> PortHolder {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|file| fs::read_to_string(file).ok());
    let all = tables.iter().flatten().flat_map(|it| sockets(it, port));
    let overlaps = |other: IpAddr| other == ip || other.is_unspecified() || ip.is_unspecified();
    let sockets = Vec::from_iter(all.filter(|it| overlaps(it.ip)));
    match sockets.iter().find(|s| s.listens).or(sockets.first()) {
        Some(socket) if !socket.listens => PortHolder::Connection(process(socket.inode)),
        Some(socket) => PortHolder::Listener(process(socket.inode)),
        None => PortHolder::Unknown,
    }
}

#[derive(Debug, PartialEq, Eq)]
struct ProcNetSocket {
    ip: IpAddr,
    listens: bool,
    inode: u64,
}

/// The sockets of `port` in one table. Those with the inode 0 belong to no process: the system remembers a connection
/// for a minute after it has ended, and keeps its port if this end hung up first.
fn sockets(table: &str, port: u16) -> impl Iterator<Item = ProcNetSocket> {
    table.lines().skip(1).filter_map(move |line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (ip, local) = fields.get(1)?.rsplit_once(':')?;
        let inode = fields.get(9)?.parse().ok()?;
        let listens = *fields.get(3)? == LISTEN;
        let ip = parse_ip(ip)?;
        (u16::from_str_radix(local, 16) == Ok(port)).then_some(ProcNetSocket { ip, listens, inode })
    })
}

/// The kernel prints an address as one or four hexadecimal words, each in the machine's byte order.
fn parse_ip(hex: &str) -> Option<IpAddr> {
    let word = |n: usize| u32::from_str_radix(hex.get(8 * n..8 * n + 8)?, 16).ok();
    if hex.len() == 8 {
        return Some(Ipv4Addr::from(word(0)?.to_ne_bytes()).into());
    }
    let words = [word(0)?, word(1)?, word(2)?, word(3)?].map(u32::to_ne_bytes);
    Some(Ipv6Addr::from_octets(words.as_flattened().try_into().ok()?).to_canonical())
}

/// Which process has a socket open. Only root sees those of other users.
fn process(inode: u64) -> Option<PortOwnerProcess> {
    if inode == 0 {
        return None;
    }
    let link = format!("socket:[{inode}]");
    let all = fs::read_dir("/proc").ok()?.flatten();
    let mut pids = all.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let pid = pids.find(|pid| {
        let listing = fs::read_dir(format!("/proc/{pid}/fd"));
        let open = listing.into_iter().flatten().flatten();
        let mut links = open.filter_map(|entry| fs::read_link(entry.path()).ok());
        links.any(|target| target.as_os_str() == link.as_str())
    })?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(PortOwnerProcess {
        pid,
        name: name.trim_end().into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[tokio::test]
    async fn a_listener_and_a_connection_are_told_apart() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let own = |holder: &PortHolder| {
            holder
                .to_string()
                .starts_with(&format!("process {} ", std::process::id()))
        };
        let holds = holder(Ipv4Addr::LOCALHOST.into(), port);
        assert!(
            matches!(holds, PortHolder::Listener(Some(_))) && own(&holds),
            "{holds}"
        );
        // Without `bind`, it could share its port with connections of other programs.
        let client = tokio::net::TcpSocket::new_v4().unwrap();
        client.bind(([0, 0, 0, 0], 0).into()).unwrap();
        let client = client.connect(([127, 0, 0, 1], port).into()).await.unwrap();
        let holds = holder(
            Ipv4Addr::UNSPECIFIED.into(),
            client.local_addr().unwrap().port(),
        );
        assert!(
            matches!(holds, PortHolder::Connection(Some(_))) && own(&holds),
            "{holds}"
        );
    }

    #[test]
    fn addresses_of_ipv6_are_parsed() {
        for (hex, ip) in [
            ("00000000000000000000000001000000", "::1"),
            ("0000000000000000FFFF00000200007F", "127.0.0.2"),
        ] {
            assert_eq!(parse_ip(hex), Some(ip.parse().unwrap()));
        }
    }

    #[test]
    fn connections_that_have_ended_count_as_connections() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
             0: 0100007F:C383 0100007F:1F90 06 00000000:00000000 03:00000F8C 00000000     0        0 0 3 0\n\
             1: 0100007F:C383 0100007F:1F91 01 00000000:00000000 00:00000000 00000000     0        0 4711 1 0\n\
             2: 0100007F:C384 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4712 1 0\n";
        let found: Vec<_> = sockets(table, 50051).collect();
        assert_eq!(
            found,
            [0, 4711].map(|inode| ProcNetSocket {
                ip: Ipv4Addr::LOCALHOST.into(),
                listens: false,
                inode
            })
        );
        assert!(sockets(table, 50052).next().is_some_and(|s| s.listens));
        assert!(sockets("", 1).next().is_none());
    }
}
