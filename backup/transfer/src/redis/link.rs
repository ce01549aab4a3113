//! A replica's link to one shard, by `PSYNC`: a snapshot, and then the stream of all changes behind it.
//!
//! A thread copies both into spools. After a broken connection it asks for the next byte that it lacks, so no command is missed or comes
//! twice. It acknowledges only what is durable in the destination, so `WAIT` at the source stays true.

use super::connection::{SourceConnection, SourceServer, broken};
use super::resp::{self, SourceReply};
use super::topology::SourceTopology;
use crate::spool::{Spool, SpoolReader};
use crate::{Error, Result, StopFlag};
use parking_lot::Mutex;
use rangekv_model_redis::number::parse_int;
use std::io::BufRead;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A broken link is tried again this often, and for this long.
const RETRY_EVERY: Duration = Duration::from_millis(200);
const RETRY_FOR: Duration = Duration::from_secs(60);

/// An offset is acknowledged this often: when it has changed, and when it has not.
const ACKNOWLEDGE_EVERY: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];

/// The facts that a link's thread has learned from the source.
#[derive(Default)]
pub struct PsyncStatus {
    /// The replication id: it names the history in which offsets count.
    pub history: String,
    /// The length of the snapshot; 0 = it was not announced.
    pub snapshot_bytes: u64,
    /// The longest time for which changes have waited at the source.
    pub delay: Duration,
}

/// A replica's link to one shard, which receives a snapshot and then all changes by `PSYNC`. Dropping it ends the link.
pub struct ReplicationLink {
    pub snapshot: SpoolReader,
    pub stream: SpoolReader,
    /// The offset of the snapshot, at which the stream begins.
    pub start: u64,
    /// The source's time less that of this machine, ms.
    pub clock_ms: i64,
    pub known: Arc<Mutex<PsyncStatus>>,
}

/// The server that a link goes to.
#[derive(Clone)]
pub struct PsyncTarget {
    pub server: SourceServer,
    pub topology: SourceTopology,
    /// An index into its shards.
    pub shard: usize,
}

/// Says what kind of replica we are. A server that does not know an option refuses it, and that does no harm.
fn greet(connection: &mut SourceConnection, only_snapshot: bool) -> Result<()> {
    connection.ask(&[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"])?;
    // Otherwise Valkey 9 hangs up if it has fields with expiry times.
    connection.ask(&[b"REPLCONF", b"version", b"9.0.0"])?;
    if only_snapshot {
        connection.ask(&[b"REPLCONF", b"rdb-only", b"1"])?;
    }
    Ok(())
}

/// The words of the reply to a `PSYNC`. The inner error is the reply of a server that does not serve it.
fn psync(
    connection: &mut SourceConnection,
    history: &str,
    offset: i64,
) -> Result<Result<Vec<String>, String>> {
    match connection.ask(&[b"PSYNC", history.as_bytes(), offset.to_string().as_bytes()])? {
        SourceReply::Error(error) => match connection.refusal(b"PSYNC", &error) {
            Error::Refused(why) => Ok(Err(why)),
            passing => Err(passing),
        },
        reply => Ok(Ok(reply.text().split(' ').map(str::to_owned).collect())),
    }
}

impl ReplicationLink {
    /// Asks for a snapshot. The inner error is the reply of a server that does not serve `PSYNC`.
    pub fn open(
        peer: PsyncTarget,
        only_snapshot: bool,
        directory: &Path,
        stop: &StopFlag,
    ) -> Result<Result<ReplicationLink, String>> {
        let stop = stop.child();
        let host = &peer.topology.shards[peer.shard].host;
        let mut connection = peer.server.connect(host, &stop)?;
        let clock_ms = connection.clock_ms()?;
        greet(&mut connection, only_snapshot)?;
        let words = match psync(&mut connection, "?", -1)? {
            Ok(words) => words,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let (Some(history), Some(Ok(start))) =
            (words.get(1).cloned(), words.get(2).map(|it| it.parse()))
        else {
            return Err(broken(host, resp::not_resp(words.join(" ").as_bytes())));
        };
        let link = ReplicationLink {
            snapshot: SpoolReader::new(directory, stop.clone()),
            stream: SpoolReader::new(directory, stop.clone()),
            start,
            clock_ms,
            known: Arc::new(Mutex::new(PsyncStatus {
                history,
                ..PsyncStatus::default()
            })),
        };
        let (snapshot, stream) = (link.snapshot.spool.clone(), link.stream.spool.clone());
        let mut receiver = PsyncReceiver {
            peer,
            stream,
            start,
            known: link.known.clone(),
            stop,
        };
        std::thread::spawn(move || {
            let began = Instant::now();
            let received = receiver.snapshot(&mut connection, &snapshot);
            let received = received.map_err(|error| match error {
                Error::Unavailable(why) => Error::Gap(format!(
                    "the link broke in the middle of the snapshot: {why}"
                )),
                error => error,
            });
            receiver.known.lock().delay = began.elapsed();
            snapshot.end(received.clone());
            let followed = match received {
                Ok(()) if !only_snapshot => receiver.follow(connection),
                ended => ended,
            };
            receiver.stream.end(followed);
        });
        Ok(Ok(link))
    }

    /// The source's offset up to which the stream has been read.
    pub fn offset(&self) -> u64 {
        self.start + self.stream.mark().bytes
    }
}

struct PsyncReceiver {
    peer: PsyncTarget,
    stream: Arc<Spool>,
    start: u64,
    known: Arc<Mutex<PsyncStatus>>,
    stop: StopFlag,
}

/// Passes the next bytes, up to so many, to `take`. Returns their number.
fn receive(
    connection: &mut SourceConnection,
    bytes_max: u64,
    take: impl FnOnce(&[u8]) -> Result<()>,
) -> Result<u64> {
    let bytes = match connection.stream.fill_buf() {
        Ok([]) => Err(resp::closed()),
        filled => filled,
    };
    let bytes = bytes.map_err(|error| broken(&connection.host, error))?;
    let count = bytes_max.min(bytes.len() as u64);
    take(&bytes[..count as usize])?;
    connection.stream.consume(count as usize);
    Ok(count)
}

impl PsyncReceiver {
    /// A snapshot comes with its length, or with a mark that follows it as well.
    fn snapshot(&self, connection: &mut SourceConnection, to: &Spool) -> Result<()> {
        let line =
            resp::line(&mut connection.stream).map_err(|error| broken(&connection.host, error))?;
        if let Some(mark) = line.strip_prefix(b"$EOF:") {
            // The stream begins only after an acknowledgement, so nothing follows the mark.
            let mut tail = Vec::new();
            while tail != mark {
                receive(connection, u64::MAX, |bytes| {
                    tail.extend_from_slice(bytes);
                    let before_mark = tail.len().saturating_sub(mark.len());
                    to.push(tail.drain(..before_mark).as_slice())
                })?;
            }
            return Ok(());
        }
        let length = line.strip_prefix(b"$").and_then(parse_int);
        let Some(mut left) = length.and_then(|it| u64::try_from(it).ok()) else {
            let (host, line) = (&connection.host, line.escape_ascii());
            return Err(Error::Refused(format!("{host} makes no snapshot: {line}")));
        };
        self.known.lock().snapshot_bytes = left;
        while left > 0 {
            left -= receive(connection, left, |bytes| to.push(bytes))?;
        }
        Ok(())
    }

    /// Ends only with an error.
    fn follow(&mut self, mut connection: SourceConnection) -> Result<()> {
        loop {
            let (spool, start, mut last) =
                (self.stream.clone(), self.start, None::<(u64, Instant)>);
            connection.stream.get_mut().heartbeat = Some(Box::new(move || {
                let (offset, mut out) = (start + spool.applied(), Vec::new());
                if last.is_none_or(|(sent, at)| {
                    at.elapsed() >= ACKNOWLEDGE_EVERY[usize::from(sent == offset)]
                }) {
                    last = Some((offset, Instant::now()));
                    let offset = offset.to_string();
                    resp::encode(&mut out, &[b"REPLCONF", b"ACK", offset.as_bytes()]);
                }
                out
            }));
            let mut heard = Instant::now();
            let mut error = loop {
                match receive(&mut connection, u64::MAX, |bytes| self.stream.push(bytes)) {
                    Ok(_) => heard = Instant::now(),
                    Err(error) => break error,
                }
            };
            let broke = Instant::now();
            connection = loop {
                let Error::Unavailable(why) = &error else {
                    return Err(error);
                };
                if broke.elapsed() > RETRY_FOR {
                    return Err(Error::Unavailable(format!(
                        "the source has been gone for {RETRY_FOR:?}: {why}"
                    )));
                }
                self.stream
                    .set_failure(format!("the link to the source is broken: {why}"));
                self.stop.check()?;
                match self.resume() {
                    Ok(connection) => break connection,
                    Err(again) => error = again,
                }
                std::thread::sleep(RETRY_EVERY);
            };
            self.stream.set_failure(String::new());
            let mut known = self.known.lock();
            known.delay = known.delay.max(heard.elapsed());
        }
    }

    /// Goes on behind the last byte that has arrived, at whichever server has the shard now.
    fn resume(&mut self) -> Result<SourceConnection> {
        let (server, topology) = (&self.peer.server, &mut self.peer.topology);
        *topology = topology.again(server, &self.stop)?;
        let mut connection = server.connect(&topology.shards[self.peer.shard].host, &self.stop)?;
        greet(&mut connection, false)?;
        let history = self.known.lock().history.clone();
        let next = self.start + self.stream.received() + 1;
        let words = psync(&mut connection, &history, next as i64)?.map_err(Error::Refused)?;
        let (host, now) = (&connection.host, words.get(1).unwrap_or(&history));
        match &words[0][..] {
            // After a failover, the history has another name from here on.
            "CONTINUE" => self.known.lock().history.clone_from(now),
            _ if *now == history => {
                return Err(Error::Gap(format!(
                    "{host} no longer has the changes since the link broke; a larger repl-backlog-size would keep them"
                )));
            }
            _ => return Err(other_history(host)),
        }
        Ok(connection)
    }
}

/// The error if a server does not go on from the data that was copied.
pub fn other_history(host: &str) -> Error {
    Error::Refused(format!(
        "the source has restarted or failed over: {host} has another history than the one that was copied, and may have lost data"
    ))
}
