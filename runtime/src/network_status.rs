//! Whether this machine's network is up.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// Whether others may be able to reach `address` (`host:port`). If an interface has that address, it must be running. For a name, or an
/// address behind NAT, any running interface with an address beyond its own link will do.
pub fn is_network_up(address: &str) -> io::Result<bool> {
    Ok(is_up(address, &interface_addresses()?))
}

fn is_up(address: &str, interfaces: &[(IpAddr, bool)]) -> bool {
    let own = address.parse::<SocketAddr>().ok().map(|it| it.ip());
    let is_local = interfaces.iter().any(|(ip, _)| Some(*ip) == own);
    let counts = |ip: &IpAddr| match ip {
        _ if is_local => Some(*ip) == own,
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    };
    interfaces
        .iter()
        .any(|(ip, is_running)| *is_running && counts(ip))
}

/// All addresses, each with whether its interface is running.
#[allow(unsafe_code)]
fn interface_addresses() -> io::Result<Vec<(IpAddr, bool)>> {
    let (mut first, mut all) = (std::ptr::null_mut(), Vec::new());
    // SAFETY: the list is valid until it is freed, and each address has the type that its family names.
    unsafe {
        if libc::getifaddrs(&mut first) != 0 {
            return Err(io::Error::last_os_error());
        }
        for entry in std::iter::successors(first.as_ref(), |it| it.ifa_next.as_ref()) {
            let ip = match entry.ifa_addr.as_ref().map(|it| i32::from(it.sa_family)) {
                Some(libc::AF_INET) => {
                    let address = entry.ifa_addr.cast::<libc::sockaddr_in>().read_unaligned();
                    Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr)).into()
                }
                Some(libc::AF_INET6) => {
                    let address = entry.ifa_addr.cast::<libc::sockaddr_in6>().read_unaligned();
                    Ipv6Addr::from(address.sin6_addr.s6_addr).into()
                }
                _ => continue,
            };
            all.push((ip, entry.ifa_flags & libc::IFF_RUNNING as u32 != 0));
        }
        libc::freeifaddrs(first);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interface_of_the_address_decides_if_there_is_one() {
        let all = [
            ("127.0.0.1", true),
            ("fe80::1", true),
            ("10.0.0.1", false),
            ("172.17.0.1", true),
        ];
        let all = all.map(|(ip, is_running)| (ip.parse().unwrap(), is_running));
        let addresses = ["10.0.0.1:1", "172.17.0.1:1", "192.0.2.1:1", "name:1"];
        assert_eq!(
            addresses.map(|it| is_up(it, &all)),
            [false, true, true, true]
        );
        assert_eq!(addresses.map(|it| is_up(it, &all[..3])), [false; 4]);
        assert!(is_network_up("127.0.0.1:1").unwrap());
    }
}
