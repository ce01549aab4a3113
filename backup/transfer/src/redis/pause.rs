//! Stops the writes of a source for its cut-over, by `CLIENT PAUSE … WRITE`. This is the only change that an import makes there.
//!
//! A pause is short, and a thread renews it. So it ends by itself if the cut-over fails or stalls, or the importer dies.
//! `CLIENT UNPAUSE` is never sent: it would also end the pause of another import from the same server.

use super::connection::{SourceConnection, SourceServer};
use super::topology::{SourceTopology, master_of};
use crate::{Error, Result, StopFlag};
use parking_lot::Mutex;
use rangekv_proto::backup::Cutover;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// A master has this long for each answer: writers wait meanwhile.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// A source whose writers are said to be stopped is watched for at least so long.
const WATCHED_MIN: Duration = Duration::from_millis(500);

/// For an error after [`WritePause::prolong`].
pub const STAYS_PAUSED: &str = "The source stays paused, until CLIENT UNPAUSE";

/// Connections to the masters of all shards.
pub struct MasterConnections(Vec<SourceConnection>);

impl MasterConnections {
    pub fn connect(
        server: &SourceServer,
        topology: &SourceTopology,
        stop: &StopFlag,
    ) -> Result<MasterConnections> {
        let connect = |host| {
            let mut connection = master_of(server, host, stop)?;
            connection.stream.get_mut().silence_max = ANSWER_MAX;
            Ok(connection)
        };
        let all = topology.shards.iter().map(|it| connect(&it.host));
        all.collect::<Result<_>>().map(MasterConnections)
    }

    /// The host, the replication id and the offset of each master.
    pub fn offsets(&mut self) -> Result<Vec<(String, String, u64)>> {
        let offset = |connection: &mut SourceConnection| {
            let (info, host) = (connection.info("replication")?, connection.host.clone());
            match (info.text("role"), info.text("master_repl_offset").parse()) {
                ("master", Ok(offset)) => Ok((host, info.text("master_replid").to_owned(), offset)),
                _ => Err(Error::Unavailable(format!("{host} is no master any more"))),
            }
        };
        self.0.iter_mut().map(offset).collect()
    }

    /// Each master's count of the changes that clients have made. It begins anew when the master saves.
    fn changes(&mut self) -> Result<Vec<u64>> {
        let count = |connection: &mut SourceConnection| {
            let info = connection.info("persistence")?;
            let changes = info.text("rdb_changes_since_last_save");
            Ok(changes.parse().unwrap_or(0))
        };
        self.0.iter_mut().map(count).collect()
    }

    /// No master takes a write for `time`. Returns the earliest end of that. A longer pause stays as it is.
    fn pause(&mut self, time: Duration) -> Result<Instant> {
        let (end, ms) = (Instant::now() + time, time.as_millis().to_string());
        for connection in &mut self.0 {
            connection.call(&[b"CLIENT", b"PAUSE", ms.as_bytes(), b"WRITE"])?;
        }
        Ok(end)
    }
}

/// The options of a [`WritePause`].
pub struct PauseOptions {
    /// A pause ends so long after its last renewal.
    pub step: Duration,
    /// A pause is renewed only while this holds, until it is [prolonged](WritePause::prolong).
    pub is_wanted: Box<dyn Fn() -> bool + Send>,
    /// Writes are counted even under a pause. A long pause tempts people to end it.
    pub counts_writes: bool,
}

/// The state that a [`WritePause`] shares with the thread that renews it.
struct PauseRenewal {
    masters: MasterConnections,
    options: PauseOptions,
    /// No write is taken until then. `None` = people have stopped the writers.
    paused_until: Option<Instant>,
    /// The last [counts](MasterConnections::changes). They are read often, since a save hides the writes around it.
    changes: Option<Vec<u64>>,
    /// The first sign that the source may have taken a write.
    fault: Result<()>,
}

impl PauseRenewal {
    /// Fails if the source may have taken a write. Otherwise it stays paused for `time` at least, if it is paused.
    fn check(&mut self, time: Duration) -> Result<()> {
        self.fault = self.fault.clone().and_then(|()| {
            self.renew(time)?;
            self.count()
        });
        self.fault.clone()
    }

    fn renew(&mut self, time: Duration) -> Result<()> {
        let Some(end) = self.paused_until else {
            return Ok(());
        };
        let lapsed =
            || Error::Unavailable("the source's pause has ended before the cut-over".into());
        let holds = || (Instant::now() < end).ok_or_else(lapsed);
        holds()?;
        if !time.is_zero() {
            self.paused_until = Some(end.max(self.masters.pause(time)?));
        }
        holds()
    }

    fn count(&mut self) -> Result<()> {
        let Some(before) = &mut self.changes else {
            return Ok(());
        };
        let now = self.masters.changes()?;
        if now.iter().zip(&*before).any(|(now, before)| now > before) {
            return Err(Error::Refused(match self.paused_until {
                Some(_) => "somebody has ended the source's pause, and clients have written",
                None => "clients still write to the source. Stop them, or add --force if their writes may be lost",
            }.into()));
        }
        *before = now;
        Ok(())
    }
}

/// A source that takes no writes, until this is dropped.
pub struct WritePause {
    guard: Arc<Mutex<PauseRenewal>>,
    /// Dropping it ends the thread.
    _alive: mpsc::Sender<()>,
    began: Instant,
    /// How long the source is to stay paused when the destination opens.
    after: Duration,
}

impl WritePause {
    /// Stops the writes as `request` says.
    pub fn begin(
        mut masters: MasterConnections,
        request: &Cutover,
        options: PauseOptions,
    ) -> Result<WritePause> {
        let (began, step, pauses) = (Instant::now(), options.step, !request.writes_stopped);
        let advise = |why| format!("{why}. Stop all writers yourself, and add --writes-stopped");
        let paused = pauses.then(|| masters.pause(step)).transpose();
        let counts = pauses && options.counts_writes || !pauses && !request.force;
        let guard = Arc::new(Mutex::new(PauseRenewal {
            paused_until: paused.map_err(|error| error.reworded(advise))?,
            changes: counts.then(|| masters.changes()).transpose()?,
            masters,
            options,
            fault: Ok(()),
        }));
        let (shared, (alive, dropped)) = (guard.clone(), mpsc::channel());
        std::thread::spawn(move || {
            while dropped.recv_timeout(step / 8) == Err(RecvTimeoutError::Timeout) {
                let mut guard = shared.lock();
                let is_wanted = (guard.options.is_wanted)();
                let time = if is_wanted { step } else { Duration::ZERO };
                if guard.check(time).is_err() {
                    return;
                }
            }
        });
        if counts && !pauses {
            std::thread::sleep(WATCHED_MIN);
        }
        let pause = WritePause {
            guard,
            _alive: alive,
            began,
            after: Duration::from_millis(if pauses { request.pause_ms } else { 0 }),
        };
        pause.check().map(|()| pause)
    }

    /// Fails if the source may have taken a write since the beginning.
    fn check(&self) -> Result<()> {
        self.guard.lock().check(Duration::ZERO)
    }

    /// Begins the long pause, which outlasts this process. The destination opens next.
    pub fn prolong(&self) -> Result<()> {
        let mut guard = self.guard.lock();
        guard.check(Duration::ZERO)?;
        guard.options.is_wanted = Box::new(|| true);
        if !self.is_lasting() {
            return Ok(());
        }
        let prolonged = guard.check(self.after);
        prolonged.map_err(|error| error.reworded(|why| format!("{why}. {STAYS_PAUSED}")))
    }

    /// Whether [`prolong`](Self::prolong) leaves the source paused.
    pub fn is_lasting(&self) -> bool {
        !self.after.is_zero()
    }

    /// The destination is open. Returns for how long the source has been paused, if it has. Fails if writes may have got in.
    pub fn opened(self) -> Result<Option<Duration>> {
        if self.guard.lock().paused_until.is_none() {
            return Ok(None);
        }
        let warn =
            |why| format!("RangeKV is open, but writes may be missing: {why}. See --compare");
        self.check().map_err(|error| error.reworded(warn))?;
        Ok(Some(self.began.elapsed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Child, Command, Stdio};

    /// A real `redis-server`, until it is dropped.
    struct Source(Child, SourceServer, String, tempfile::TempDir);

    impl Source {
        fn start() -> Source {
            // No other socket uses this address, so the port stays free.
            let ip = format!("127.149.{}.1", std::process::id() % 256);
            let address = std::net::TcpListener::bind((&ip[..], 0))
                .and_then(|it| it.local_addr())
                .unwrap();
            let (port, directory) = (address.port().to_string(), tempfile::tempdir().unwrap());
            let process = Command::new("redis-server")
                .args([
                    "--bind",
                    &ip,
                    "--port",
                    &port,
                    "--protected-mode",
                    "no",
                    "--save",
                    "",
                ])
                .current_dir(directory.path())
                .stdout(Stdio::null())
                .spawn()
                .unwrap();
            let server = SourceServer {
                address: format!("redis://{address}").parse().unwrap(),
                tls: None,
                sentinel_password: None,
            };
            let mut source = Source(process, server, address.to_string(), directory);
            while source.connect().is_err() {
                assert_eq!(source.0.try_wait().unwrap(), None, "in {:?}", source.3);
                std::thread::sleep(Duration::from_millis(10));
            }
            source
        }

        fn connect(&self) -> Result<SourceConnection> {
            self.1.connect(&self.2, &StopFlag::default())
        }

        fn run(&self, line: &str) {
            let words = Vec::from_iter(line.split(' ').map(str::as_bytes));
            self.connect().unwrap().call(&words).unwrap();
        }

        fn pause(&self, writes_stopped: bool, step_ms: u64, is_wanted: bool) -> WritePause {
            let request = Cutover {
                writes_stopped,
                ..Cutover::default()
            };
            let options = PauseOptions {
                step: Duration::from_millis(step_ms),
                is_wanted: Box::new(move || is_wanted),
                counts_writes: true,
            };
            WritePause::begin(
                MasterConnections(vec![self.connect().unwrap()]),
                &request,
                options,
            )
            .unwrap()
        }
    }

    impl Drop for Source {
        fn drop(&mut self) {
            self.0.kill().and_then(|()| self.0.wait()).unwrap();
        }
    }

    #[test]
    fn a_pause_fails_if_the_source_may_have_taken_a_write() {
        let source = Source::start();
        let refusal = |pause: WritePause| pause.prolong().unwrap_err().to_string();

        // A cut-over that stalls lets the writers go on.
        let pause = source.pause(false, 3_000, false);
        source.run("SET a 1");
        let why = refusal(pause);
        assert!(why.contains("pause"), "{why}");

        let pause = source.pause(false, 600_000, true);
        source.run("CLIENT UNPAUSE");
        source.run("MSET a 2 b 2 c 2");
        assert!(refusal(pause).contains("clients have written"));

        // A save takes the count below what it was at the beginning.
        let pause = source.pause(true, 600_000, true);
        source.run("SAVE");
        pause.check().unwrap();
        source.run("SET a 3");
        assert!(refusal(pause).contains("still write"));
    }
}
