//! Finds the servers of a source: a single Redis, the master behind sentinels, or the shards of a Redis Cluster.

use super::connection::{InfoFields, SourceConnection, SourceServer};
use super::resp::SourceReply;
use crate::{Error, Result, StopFlag};
use rangekv_model_redis::layout::keys::SLOTS;
use std::ops::Range;

/// The servers that have some slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceShard {
    /// `HOST:PORT` of the server to read from. It may be a replica.
    pub host: String,
    /// Ascending, and without neighbours.
    pub slots: Vec<Range<u16>>,
}

impl SourceShard {
    pub fn has(&self, slot: u16) -> bool {
        let after = self.slots.partition_point(|slots| slots.end <= slot);
        self.slots.get(after).is_some_and(|it| it.contains(&slot))
    }
}

/// A source as it is now.
#[derive(Clone, Debug)]
pub struct SourceTopology {
    /// In the order of their first slots. They have all slots.
    pub shards: Vec<SourceShard>,
    pub is_cluster: bool,
    pub is_valkey: bool,
    /// As `INFO` has it.
    pub version: String,
}

fn host_of(name: &str, port: &str) -> String {
    if name.contains(':') {
        format!("[{name}]:{port}")
    } else {
        format!("{name}:{port}")
    }
}

/// Why an import stops when a slot moves.
pub fn moved(how: &str) -> Error {
    Error::Refused(format!(
        "slots move in the source: {how}. The changes of two shards have no order, so a key could be lost. Let the move end first"
    ))
}

impl SourceTopology {
    /// Asks the source.
    pub fn of(server: &SourceServer, stop: &StopFlag) -> Result<SourceTopology> {
        let mut found = Err(Error::Refused("the source has no address".into()));
        for host in &server.address.hosts {
            found = found.or_else(|_| SourceTopology::at(server, host, stop));
        }
        found
    }

    fn at(server: &SourceServer, host: &str, stop: &StopFlag) -> Result<SourceTopology> {
        let host = match &server.address.master_name {
            Some(name) => behind_sentinel(server, host, name, stop)?,
            None => host.to_owned(),
        };
        let mut connection = server.connect(&host, stop)?;
        let reply = connection.ask(&[b"INFO", b"default"]);
        let reply = reply.map_err(|error| match error {
            Error::Unavailable(why) if server.tls.is_none() => {
                Error::Unavailable(format!("{why}. If it wants TLS, type rediss://"))
            }
            error => error,
        })?;
        let info = connection.parse_info(reply)?;
        if [info.text("redis_mode"), info.text("server_mode")].contains(&"sentinel") {
            let master = info.text("master0").trim_start_matches("name=");
            let name = master.split(',').next().filter(|it| !it.is_empty());
            let name = name.unwrap_or("NAME");
            let why = format!("{host} is a sentinel: type redis+sentinel://{host}/{name}");
            return Err(Error::Refused(why));
        }
        if info.text("master_link_status") == "down" {
            return Err(Error::Unavailable(format!(
                "{host} is a replica that has lost its master, so its data may be old"
            )));
        }
        let is_cluster = info.text("cluster_enabled") == "1";
        let is_valkey = info.text("server_name") == "valkey";
        let product = if is_valkey { "valkey" } else { "redis" };
        let shards = if is_cluster {
            shards(server, connection, stop)?
        } else {
            let slots = std::iter::once(0..SLOTS).collect();
            vec![SourceShard { host, slots }]
        };
        Ok(SourceTopology {
            shards,
            is_cluster,
            is_valkey,
            version: info.text(&format!("{product}_version")).to_owned(),
        })
    }

    /// Whether it replicates expiry times as relative TTLs, and lacks `PEXPIRETIME` and functions.
    pub fn is_before_7(&self) -> bool {
        let major = self.version.split('.').next().unwrap_or_default();
        major.parse().is_ok_and(|major: u32| major < 7)
    }

    /// By how much an expiry time may be off that was read by `PTTL`, ms. Redis 6.2 has no better way.
    pub fn ttl_error_ms(&self) -> u64 {
        u64::from(self.is_before_7()) * 1_000
    }

    /// Asks the source again. Fails if a shard has other slots by now.
    pub fn again(&self, server: &SourceServer, stop: &StopFlag) -> Result<SourceTopology> {
        let mut server = server.clone();
        if self.is_cluster {
            let known = self.shards.iter().map(|it| it.host.clone());
            server.address.hosts.extend(known);
        }
        let now = SourceTopology::of(&server, stop)?;
        if !have_same_slots(&now.shards, &self.shards) {
            return Err(moved(
                "its shards have other slots than when the import began",
            ));
        }
        Ok(now)
    }
}

impl std::fmt::Display for SourceTopology {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let server = if self.is_valkey { "Valkey" } else { "Redis" };
        write!(f, "{server} {}", self.version)?;
        match &self.shards[..] {
            [only] => write!(f, " at {}", only.host),
            all => write!(f, " with {} shards", all.len()),
        }
    }
}

/// A sound replica of the master `name`, or else that master. Sentinels would take a follower of the master for one of their replicas.
fn behind_sentinel(
    server: &SourceServer,
    host: &str,
    name: &str,
    stop: &StopFlag,
) -> Result<String> {
    let mut sentinel = server.dial(host, stop)?;
    if matches!(sentinel.ask(&[b"PING"])?, SourceReply::Error(_)) {
        match (&server.sentinel_password, &server.address.password) {
            (Some(password), _) => sentinel.log_in(None, password)?,
            (None, Some(password)) => sentinel.log_in(server.address.user.as_deref(), password)?,
            (None, None) => {}
        }
    }
    let master = sentinel.call(&[b"SENTINEL", b"MASTER", name.as_bytes()])?;
    let replicas = sentinel.call(&[b"SENTINEL", b"REPLICAS", name.as_bytes()])?;
    let is_sound = |it: &&SourceReply| {
        it.field("flags").text() == "slave" && it.field("master-link-status").text() == "ok"
    };
    let host = |it: &SourceReply| host_of(&it.field("ip").text(), &it.field("port").text());
    let replica = replicas.items().iter().filter(is_sound).map(host).min();
    Ok(replica.unwrap_or_else(|| host(&master)))
}

/// The masters in the reply to `CLUSTER NODES`, which `asked` has given.
fn masters(nodes: &str, asked: &str) -> Result<Vec<SourceShard>> {
    let mut shards = Vec::new();
    for line in nodes.lines() {
        let words: Vec<&str> = line.split(' ').collect();
        let [_, address, _, _, _, _, _, _, listed @ ..] = &words[..] else {
            continue;
        };
        if let Some(moving) = listed.iter().find(|it| it.starts_with('[')) {
            return Err(moved(&format!("{asked} shows {moving:.48}")));
        }
        let mut slots: Vec<Range<u16>> = Vec::new();
        for text in listed {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            let (Ok(first), Ok(last @ 0..SLOTS)) = (first.parse(), last.parse()) else {
                return Err(Error::Refused(format!("{asked} shows '{text}' as slots")));
            };
            slots.push(first..last + 1);
        }
        // IP:PORT@BUS-PORT,NAME. A lone node does not know its own address.
        let socket = address.split('@').next().unwrap_or_default();
        let (ip, port) = socket.rsplit_once(':').unwrap_or_default();
        let is_name = |it: &&str| !it.is_empty() && !it.contains('=');
        let host = match address.split(',').nth(1).filter(is_name).unwrap_or(ip) {
            "" => asked.to_owned(),
            name => host_of(name, port),
        };
        shards.extend((!slots.is_empty()).then_some(SourceShard { host, slots }));
    }
    shards.sort_by_key(|shard| shard.slots[0].start);
    let count: usize = shards.iter().flat_map(|it| &it.slots).map(Range::len).sum();
    if count != usize::from(SLOTS) {
        return Err(Error::Unavailable(format!(
            "{asked} knows masters for only {count} of {SLOTS} slots"
        )));
    }
    Ok(shards)
}

/// The shards of a cluster. Only its own master shows that a slot moves, so each one is asked.
fn shards(
    server: &SourceServer,
    mut first: SourceConnection,
    stop: &StopFlag,
) -> Result<Vec<SourceShard>> {
    let ask = |node: &mut SourceConnection| {
        masters(&node.call(&[b"CLUSTER", b"NODES"])?.text(), &node.host)
    };
    let shards = ask(&mut first)?;
    for shard in &shards {
        let theirs = ask(&mut server.connect(&shard.host, stop)?)?;
        if !have_same_slots(&theirs, &shards) {
            let how = format!("{} and {} disagree", first.host, shard.host);
            return Err(moved(&how));
        }
    }
    Ok(shards)
}

/// Connects to the master that `host` is, or that it follows through other replicas.
pub fn master_of(server: &SourceServer, host: &str, stop: &StopFlag) -> Result<SourceConnection> {
    let mut host = host.to_owned();
    for _ in 0..8 {
        let mut connection = server.connect(&host, stop)?;
        let info: InfoFields = connection.info("replication")?;
        if info.text("master_host").is_empty() {
            return Ok(connection);
        }
        host = host_of(info.text("master_host"), info.text("master_port"));
    }
    Err(Error::Unavailable(format!(
        "{host} and its masters follow each other"
    )))
}

fn have_same_slots(one: &[SourceShard], other: &[SourceShard]) -> bool {
    one.len() == other.len() && one.iter().zip(other).all(|(a, b)| a.slots == b.slots)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: &str = "b 10.0.0.2:7000@17000,two.example master - 0 1 2 connected 7 100-16383\n\
                         c 10.0.0.3:7000@17000, slave b 0 1 2 connected\n\
                         a ::1:7001@17001,,shard-id=1 myself,master - 0 1 1 connected 0-6 8-99\n";

    #[test]
    fn masters_have_all_slots_and_none_that_moves() {
        let nodes = NODES;
        let shards = masters(nodes, "seed:1").unwrap();
        assert_eq!(
            Vec::from_iter(shards.iter().map(|it| &it.host[..])),
            ["[::1]:7001", "two.example:7000"]
        );
        assert_eq!(
            [6, 7, 8, 99, 100].map(|slot| shards[0].has(slot)),
            [true, false, true, true, false]
        );
        for (nodes, expected) in [
            (nodes.replace("8-99", "8-99 [8->-b]"), "slots move"),
            (nodes.replace("8-99", "8-98"), "only 16383 of 16384"),
            (nodes.replace("8-99", "8-65535"), "as slots"),
        ] {
            assert!(
                masters(&nodes, "seed:1")
                    .unwrap_err()
                    .to_string()
                    .contains(expected)
            );
        }
    }
}
