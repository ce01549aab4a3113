//! Reads a Redis that refuses `PSYNC`, by `SCAN` and `DUMP`.
//!
//! Each key is of another moment. A key that is written meanwhile may be missed.

use super::connection::{SourceConnection, SourceServer, broken};
use super::resp::{self, SourceReply};
use super::topology::SourceTopology;
use crate::{Error, ProgressUnit, Result, TransferContext, wall_ms};
use bytes::Bytes;
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::number::parse_int;
use rangekv_model_redis::rdb::file::{self, DatabaseKey, RdbEntry};
use std::io::{self, Read};

/// Keys that are asked for at once. The source holds their payloads in its memory until they are read.
const KEYS_AT_ONCE: usize = 100;

/// The reply to `PTTL` of a key that does not exist.
const NO_KEY: i64 = -2;

/// Takes an entry of the shard with this index.
pub type ScanCallback<'a> = &'a mut dyn FnMut(usize, RdbEntry) -> Result<()>;

/// Connections to all shards of a source.
pub struct SourceScanner<'a> {
    topology: &'a SourceTopology,
    shards: Vec<ShardClient>,
}

struct ShardClient {
    connection: SourceConnection,
    /// The database that is selected.
    db: u64,
    /// The server's time less that of this machine, ms.
    clock_ms: i64,
}

impl<'a> SourceScanner<'a> {
    pub fn connect(
        server: &SourceServer,
        topology: &'a SourceTopology,
        process: &TransferContext<'_>,
    ) -> Result<Self> {
        let mut shards = Vec::new();
        for shard in &topology.shards {
            let mut connection = server.connect(&shard.host, &process.stop)?;
            shards.push(ShardClient {
                clock_ms: connection.clock_ms()?,
                connection,
                db: 0,
            });
        }
        Ok(SourceScanner { topology, shards })
    }

    /// Reads the keys of the database `only`, or else all keys and libraries. Returns how many keys the other databases have.
    pub fn read_all(
        &mut self,
        only: Option<u8>,
        (doing, process): (&'static str, &TransferContext<'_>),
        take: ScanCallback<'_>,
    ) -> Result<u64> {
        let (mut databases, mut others) = (Vec::new(), 0);
        for (shard, client) in self.shards.iter_mut().enumerate() {
            for (name, line) in client.connection.info("keyspace")?.0 {
                let Some(Ok(db)) = name.strip_prefix("db").map(str::parse::<u64>) else {
                    continue;
                };
                let keys = line.split([',', '=']).nth(1);
                let keys: u64 = keys.and_then(|it| it.parse().ok()).unwrap_or(0);
                match only {
                    Some(only) if db != u64::from(only) => others += keys,
                    _ => databases.push((shard, db, keys)),
                }
            }
            // Some proxies show no databases.
            let usual = only.map_or(0, u64::from);
            if !databases.iter().any(|it| (it.0, it.1) == (shard, usual)) {
                databases.push((shard, usual, 0));
            }
        }
        if only.is_none() {
            self.read_libraries(take)?;
        }
        let (mut done, total) = (0, databases.iter().map(|it| it.2).sum());
        for (shard, db, _) in databases {
            let (client, mut cursor) = (&mut self.shards[shard], Bytes::from("0"));
            client.select(db)?;
            loop {
                let connection = &mut client.connection;
                let page = connection.call(&[b"SCAN", &cursor, b"COUNT", b"1000"])?;
                let [next, keys] = page.items() else {
                    let error = resp::not_resp(format!("{page:?}").as_bytes());
                    return Err(broken(&connection.host, error));
                };
                for keys in keys.items().chunks(KEYS_AT_ONCE) {
                    let keys = Vec::from_iter(keys.iter().map(SourceReply::bytes));
                    client.read(self.topology, &keys, &mut |entry| take(shard, entry))?;
                    done += keys.len() as u64;
                }
                process.progress(doing, ProgressUnit::Keys, done, total);
                cursor = next.bytes();
                if cursor == "0" {
                    break;
                }
            }
        }
        Ok(others)
    }

    pub fn read_libraries(&mut self, take: ScanCallback<'_>) -> Result<()> {
        if self.topology.is_before_7() {
            return Ok(());
        }
        for (shard, ShardClient { connection, .. }) in self.shards.iter_mut().enumerate() {
            match connection.ask(&[b"FUNCTION", b"LIST", b"WITHCODE"])? {
                // Nobody can have loaded any.
                SourceReply::Error(error) if error.starts_with("ERR unknown command") => {}
                SourceReply::Error(error) => {
                    let what = format!("functions that can't be read ({error})");
                    take(shard, RdbEntry::Unsupported { key: None, what })?;
                }
                all => all.items().iter().try_for_each(|it| {
                    take(shard, RdbEntry::Library(it.field("library_code").bytes()))
                })?,
            }
        }
        Ok(())
    }

    /// Reads these keys, as far as they exist.
    pub fn read(&mut self, names: &[DatabaseKey], take: ScanCallback<'_>) -> Result<()> {
        let shards = &self.topology.shards;
        let place = |name: &DatabaseKey| {
            let slot = keys::slot(&name.key);
            (shards.iter().position(|it| it.has(slot)), name.db)
        };
        let mut names = Vec::from_iter(names);
        names.sort_by_cached_key(|name| place(name));
        let groups = names.chunk_by(|a, b| place(a) == place(b));
        for group in groups.flat_map(|it| it.chunks(KEYS_AT_ONCE)) {
            let (shard, db) = place(group[0]);
            let shard = shard.expect("the shards have all slots");
            let keys = Vec::from_iter(group.iter().map(|name| name.key.clone()));
            self.shards[shard].select(db)?;
            self.shards[shard].read(self.topology, &keys, &mut |entry| take(shard, entry))?;
        }
        Ok(())
    }
}

impl ShardClient {
    fn select(&mut self, db: u64) -> Result<()> {
        if std::mem::replace(&mut self.db, db) != db {
            self.connection
                .call(&[b"SELECT", db.to_string().as_bytes()])?;
        }
        Ok(())
    }

    fn read(
        &mut self,
        topology: &SourceTopology,
        keys: &[Bytes],
        take: &mut dyn FnMut(RdbEntry) -> Result<()>,
    ) -> Result<()> {
        // The expiry times come first and together, so that times from now on are read without delay.
        let (command, since_ms): (&[u8], _) = if topology.is_before_7() {
            (b"PTTL", wall_ms().saturating_add_signed(self.clock_ms))
        } else {
            (b"PEXPIRETIME", 0)
        };
        keys.iter()
            .for_each(|key| self.connection.send(&[command, key]));
        keys.iter()
            .for_each(|key| self.connection.send(&[b"DUMP", key]));
        self.connection.flush()?;
        let expiry = |_| match self.connection.receive()? {
            SourceReply::Error(error) => Err(self.connection.refusal(command, &error)),
            reply => Ok(reply.number()),
        };
        let expiries = keys.iter().map(expiry).collect::<Result<Vec<_>>>()?;
        for (key, ms) in keys.iter().zip(expiries) {
            let name = DatabaseKey {
                db: self.db,
                key: key.clone(),
            };
            let expires_at_ms = ms.and_then(|ms| Some(since_ms + u64::try_from(ms).ok()?));
            // A key that has come back before its `DUMP` has an expiry time that is not known.
            let mut take = |entry| match ms {
                Some(NO_KEY) => Ok(()),
                _ => take(entry),
            };
            self.payload((name, expires_at_ms), topology.is_valkey, &mut take)?;
        }
        Ok(())
    }

    /// Reads the reply to a `DUMP`.
    fn payload(
        &mut self,
        key: (DatabaseKey, Option<u64>),
        is_valkey: bool,
        take: &mut dyn FnMut(RdbEntry) -> Result<()>,
    ) -> Result<()> {
        let SourceConnection { host, stream, .. } = &mut self.connection;
        let line = resp::line(stream).map_err(|error| broken(host, error))?;
        let length = match (line[0], parse_int(&line[1..])) {
            (b'$', Some(-1)) => return Ok(()),
            (b'$', Some(length @ 0..)) => length as u64,
            (b'-', _) => {
                let error = String::from_utf8_lossy(&line[1..]);
                let refusal = self.connection.refusal(b"DUMP", &error);
                return Err(refusal.reworded(|why| format!("{why}, for {}", key.0)));
            }
            _ => return Err(broken(host, resp::not_resp(&line))),
        };
        let mut payload = FixedLengthReader(stream.take(length), host);
        file::read_payload(&mut payload, key, is_valkey, take)?;
        // The rest of a value that is passed over, and the end of its line.
        payload.0.set_limit(payload.0.limit() + 2);
        Ok(io::copy(&mut payload, &mut io::sink()).map(drop)?)
    }
}

/// So many bytes of the connection to a host. Fewer are an error of the connection, not of the payload.
struct FixedLengthReader<'a, R>(io::Take<R>, &'a str);

impl<R: Read> Read for FixedLengthReader<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = match self.0.read(out) {
            Ok(0) if self.0.limit() > 0 && !out.is_empty() => Err(resp::closed()),
            read => read,
        };
        read.map_err(|error| io::Error::other::<Error>(broken(self.1, error)))
    }
}
