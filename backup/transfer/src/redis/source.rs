//! Opens a source and reads its entries, whether it is a file, serves `PSYNC`, or must be scanned.

use super::link::{PsyncTarget, ReplicationLink, other_history};
use super::topology::{self, SourceTopology};
use super::{RedisImporter, RedisSource, SourceServer, scan};
use crate::{Error, ProgressUnit, Result, StopFlag, TransferContext, join};
use parking_lot::Mutex;
use rangekv_model_redis::rdb::file::{self, RdbEntry};
use serde_json::json;
use std::io::{self, Read};
use std::path::Path;

/// Running servers.
pub(super) struct LiveSource<'a> {
    pub(super) server: &'a SourceServer,
    pub(super) topology: SourceTopology,
    /// What the servers were known by when they were first read.
    pub(super) histories: &'a Mutex<Vec<String>>,
}

impl LiveSource<'_> {
    /// Asks all shards for a snapshot at the same time. The inner error is the reply of one that does not serve `PSYNC`.
    pub(super) fn open(
        &self,
        only_snapshot: bool,
        directory: &Path,
        stop: &StopFlag,
    ) -> Result<Result<Vec<ReplicationLink>, String>> {
        let peer = |shard| PsyncTarget {
            server: self.server.clone(),
            topology: self.topology.clone(),
            shard,
        };
        std::thread::scope(|threads| {
            let open = |peer| {
                threads.spawn(move || ReplicationLink::open(peer, only_snapshot, directory, stop))
            };
            let opening = Vec::from_iter((0..self.topology.shards.len()).map(peer).map(open));
            opening.into_iter().map(join).collect()
        })
    }

    /// Fails unless the shards have these names whenever this is called. A source that has restarted may be empty, and must not replace
    /// a good copy.
    fn check_same(&self, names: Vec<String>) -> Result<()> {
        let mut known = self.histories.lock();
        if known.is_empty() {
            known.clone_from(&names);
        }
        match names.iter().zip(&*known).position(|(now, old)| now != old) {
            Some(shard) => Err(other_history(&self.topology.shards[shard].host)),
            None => Ok(()),
        }
    }

    /// The source as it is now, for a scan. Fails if it has other slots or other processes than before.
    pub(super) fn again(&self, stop: &StopFlag) -> Result<SourceTopology> {
        let mut topology = self.topology.again(self.server, stop)?;
        let mut names = Vec::new();
        for shard in &mut topology.shards {
            // A replica may lag, so a scan reads the masters.
            let mut master = topology::master_of(self.server, &shard.host, stop)?;
            names.push(master.info("server")?.text("run_id").to_owned());
            shard.host = master.host;
        }
        self.check_same(names).map(|()| topology)
    }
}

/// Counts the bytes that are read, for the observer, and heeds the process's stop.
struct ProgressReader<'a, R> {
    source: R,
    done: u64,
    total: &'a dyn Fn() -> u64,
    step: (&'static str, &'a TransferContext<'a>),
}

impl<R: Read> Read for ProgressReader<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let (doing, process) = self.step;
        process.stop.check().map_err(io::Error::other)?;
        process.progress(doing, ProgressUnit::Bytes, self.done, (self.total)());
        self.source.read(out).inspect(|it| self.done += *it as u64)
    }
}

/// Reads a snapshot of about `total` bytes.
fn read_rdb(
    source: impl Read,
    total: &dyn Fn() -> u64,
    step: (&'static str, &TransferContext<'_>),
    take: file::EntrySink<'_, Error>,
) -> Result<()> {
    let mut reader = ProgressReader {
        source,
        done: 0,
        total,
        step,
    };
    file::read(&mut reader, take)
}

pub(super) fn read_snapshot(
    link: &mut ReplicationLink,
    step: (&'static str, &TransferContext<'_>),
    take: file::EntrySink<'_, Error>,
) -> Result<()> {
    let (known, spool) = (link.known.clone(), link.snapshot.spool.clone());
    let total = || known.lock().snapshot_bytes.max(spool.received());
    read_rdb(&mut link.snapshot, &total, step, take)
}

/// Takes an entry, with its shard if the source is a cluster, and with that shard's index.
type EntryCallback<'a> =
    &'a mut dyn FnMut(Option<&topology::SourceShard>, usize, RdbEntry) -> Result<()>;

/// A source that is about to be read.
pub(super) enum OpenedSource<'a> {
    File(std::fs::File),
    Links(LiveSource<'a>, Vec<ReplicationLink>),
    Scan(LiveSource<'a>),
}

impl RedisImporter<'_> {
    /// Finds the servers, so that a wrong address or password closes nothing.
    pub(super) fn reach(&self, process: &TransferContext<'_>) -> Result<Option<SourceTopology>> {
        let server = match self.source {
            RedisSource::Server(server) => server,
            RedisSource::File(path) => {
                std::fs::metadata(path).map_err(|error| self.about(error.into()))?;
                return Ok(None);
            }
        };
        let topology = SourceTopology::of(server, &process.stop)?;
        let json = json!({ "source": topology.to_string(), "shards": topology.shards.len() });
        let text = format!("the source is {topology}");
        process.observer.event(&text, json);
        if self.options.follows && server.address.master_name.is_some() {
            let why = "sentinels take a paused master for dead, and promote a replica that takes writes. Stop them right after the cut-over";
            process.warn(why);
        }
        if self.options.follows && self.options.compares {
            let mut first = server.connect(&topology.shards[0].host, &process.stop)?;
            // A Redis Cluster checks the right before the slot.
            if let Err(Error::Refused(why)) = first.call(&[b"DUMP", b"rangekv:no-such-key"])
                && !why.contains("MOVED")
            {
                let why = format!("{why}. Allow DUMP, or the cut-over will need --force");
                process.warn(&why);
            }
        }
        Ok(Some(topology))
    }

    pub(super) fn about(&self, error: Error) -> Error {
        error.reworded(|why| format!("{}: {why}", self.source))
    }

    pub(super) fn open<'a>(
        &'a self,
        topology: Option<SourceTopology>,
        histories: &'a Mutex<Vec<String>>,
        follows: bool,
        process: &TransferContext<'_>,
    ) -> Result<OpenedSource<'a>> {
        let live = match (self.source, topology) {
            (RedisSource::Server(server), Some(topology)) => LiveSource {
                server,
                topology,
                histories,
            },
            (RedisSource::File(path), _) => {
                return Ok(OpenedSource::File(std::fs::File::open(path)?));
            }
            (RedisSource::Server(_), None) => unreachable!("a server has a topology"),
        };
        if !self.options.scans {
            match live.open(!follows, self.scratch.directory, &process.stop)? {
                Ok(links) => {
                    let histories = links.iter().map(|it| it.known.lock().history.clone());
                    live.check_same(histories.collect())?;
                    return Ok(OpenedSource::Links(live, links));
                }
                Err(refusal) => process.warn(&refusal),
            }
        }
        process.warn(
            "reading by SCAN and DUMP. Each key is of another moment, and a key that is written meanwhile may be missed. The copy is exact \
             only after a pass during which nobody writes: a cut-over stops writes for one whole pass over all keys",
        );
        Ok(OpenedSource::Scan(LiveSource {
            topology: live.again(&process.stop)?,
            ..live
        }))
    }

    /// Passes all entries to `take`. Returns the keys of other databases that it has not read.
    pub(super) fn read(
        &self,
        opened: &mut OpenedSource<'_>,
        step: (&'static str, &TransferContext<'_>),
        take: EntryCallback<'_>,
    ) -> Result<u64> {
        match opened {
            OpenedSource::File(file) => {
                let bytes = file.metadata()?.len();
                read_rdb(file, &|| bytes, step, &mut |entry| take(None, 0, entry))?;
            }
            OpenedSource::Links(live, links) => {
                let topology = &live.topology;
                for (at, (link, shard)) in links.iter_mut().zip(&topology.shards).enumerate() {
                    let shard = topology.is_cluster.then_some(shard);
                    read_snapshot(link, step, &mut |entry| take(shard, at, entry))?;
                }
                if topology.is_cluster {
                    topology.again(live.server, &step.1.stop)?;
                }
            }
            OpenedSource::Scan(live) => {
                let (server, topology) = (live.server, &live.topology);
                let only = self.options.database.map(|it| it.0);
                let mut scanner = scan::SourceScanner::connect(server, topology, step.1)?;
                let mut take = |at: usize, entry| {
                    take(topology.is_cluster.then(|| &topology.shards[at]), at, entry)
                };
                return scanner.read_all(only, step, &mut take);
            }
        }
        Ok(0)
    }
}
