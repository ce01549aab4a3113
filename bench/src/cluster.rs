//! The owner of each slot, as clients of Redis Cluster learn it: by one `CLUSTER NODES` before the
//! run.
//!
//! Format: Redis documentation, CLUSTER NODES. If a slot moves during the run, RangeKV's old owner
//! still answers requests. Redis answers them with `-MOVED`, which counts as an error.

use std::error::Error;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

const SLOTS: usize = 16_384;

/// The nodes that own slots, and the owner of each slot.
#[derive(Clone, Debug, PartialEq)]
pub struct SlotOwners {
    pub nodes: Vec<SocketAddr>,
    /// For each slot, the index of its owner in `nodes`.
    by_slot: Vec<u16>,
}

impl SlotOwners {
    /// Index in `nodes` of a slot's owner.
    pub fn of(&self, slot: u16) -> usize {
        self.by_slot[slot as usize].into()
    }

    /// Parses the reply of the node `asked`.
    pub(crate) fn parse(text: &str, asked: SocketAddr) -> Result<SlotOwners, String> {
        let (mut nodes, mut by_slot) = (Vec::new(), vec![None; SLOTS]);
        for line in text.lines() {
            let bad = || format!("CLUSTER NODES of {asked} says {line:?}");
            let fields: Vec<&str> = line.split(' ').collect();
            // id address flags master ping pong epoch link slot…
            let [_, address, flags, _, _, _, _, _, slots @ ..] = &fields[..] else {
                return Err(bad());
            };
            let slots: Vec<&&str> = slots.iter().filter(|s| !s.starts_with('[')).collect();
            if slots.is_empty() || !flags.split(',').any(|flag| flag == "master") {
                continue;
            }
            let address = address.split(['@', ',']).next().unwrap_or_default();
            let (host, port) = address.rsplit_once(':').ok_or_else(bad)?;
            let port = port.parse().map_err(|_| bad())?;
            // A Redis node that has never been in contact with another does not know its own
            // address.
            let host = match host.trim_matches(['[', ']']) {
                "" => asked.ip(),
                host => host.parse().map_err(|_| bad())?,
            };
            let position = u16::try_from(nodes.len()).map_err(|_| bad())?;
            nodes.push(SocketAddr::new(host, port));
            for slot in slots {
                let (first, last) = slot.split_once('-').unwrap_or((slot, slot));
                let first: usize = first.parse().map_err(|_| bad())?;
                let last: usize = last.parse().map_err(|_| bad())?;
                let owned = by_slot.get_mut(first..=last).ok_or_else(bad)?;
                owned.fill(Some(position));
            }
        }
        if let Some(slot) = by_slot.iter().position(Option::is_none) {
            return Err(format!("--cluster: {asked} knows no owner of slot {slot}"));
        }
        let by_slot = by_slot.into_iter().flatten().collect();
        Ok(SlotOwners { nodes, by_slot })
    }
}

/// Asks the endpoints in turn until one answers.
pub fn owners(endpoints: &[SocketAddr], timeout: Duration) -> Result<SlotOwners, String> {
    let mut error = String::new();
    for endpoint in endpoints {
        match ask(*endpoint, timeout) {
            Ok(text) => return SlotOwners::parse(&text, *endpoint),
            Err(e) => error = format!("--cluster: {endpoint}: {e}"),
        }
    }
    Err(error)
}

fn ask(endpoint: SocketAddr, timeout: Duration) -> Result<String, Box<dyn Error>> {
    let mut stream = TcpStream::connect_timeout(&endpoint, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"*2\r\n$7\r\nCLUSTER\r\n$5\r\nNODES\r\n")?;
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    reader.read_line(&mut line)?;
    let line = line.trim_end();
    let length = line.strip_prefix('$').and_then(|n| n.parse().ok());
    // The limit is generous: sixteen thousand slots, each in a range of its own, on nodes with long
    // names.
    let Some(length) = length.filter(|n| *n <= 16 << 20) else {
        return Err(format!("CLUSTER NODES is answered with {line:?}").into());
    };
    let mut text = vec![0; length];
    reader.read_exact(&mut text)?;
    String::from_utf8(text).map_err(|_| "CLUSTER NODES is answered with no text".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASKED: &str = "10.0.0.9:7000";

    fn parse(text: &str) -> Result<SlotOwners, String> {
        SlotOwners::parse(text, ASKED.parse().unwrap())
    }

    #[test]
    fn slots_belong_to_masters() {
        let owners = parse(
            "a 10.0.0.1:7000@17000,host master - 0 0 1 connected 0-99 101-16383\n\
             b :7001@17001 myself,master - 0 0 2 connected 100 [101->-a]\n\
             c 10.0.0.3:7002@17002 slave a 0 0 1 connected\n",
        )
        .unwrap();
        let nodes = ["10.0.0.1:7000", "10.0.0.9:7001"].map(|n| n.parse().unwrap());
        assert_eq!(owners.nodes, nodes);
        let of = [0, 99, 100, 101, 16_383].map(|slot| owners.of(slot));
        assert_eq!(of, [0, 0, 1, 0, 0]);
    }

    #[test]
    fn what_is_wrong_is_quoted() {
        for (text, said) in [
            ("", "no owner of slot 0"),
            (
                "a 1.1.1.1:1 master - 0 0 1 connected 0-5",
                "no owner of slot 6",
            ),
            ("a 1.1.1.1:1 master - 0 0 1 connected 0-16384", "0-16384"),
            ("a 1.1.1.1:1 master - 0 0 1 connected x", "connected x"),
            ("a host:1 master - 0 0 1 connected 5", "host:1"),
            ("ERR", "\"ERR\""),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(said), "{text:?}: {error}");
        }
    }
}
