//! Stops the writes of a source for its cut-over, by `CLIENT PAUSE … WRITE`. This is the only change that an import makes there.
//!
//! A pause is short, and a thread renews it. So it ends by itself if the cut-over fails or the importer dies. `CLIENT UNPAUSE` is never
//! sent: it would also end the pause of another import from the same server.

use super::connection::{Connection, Server};
use super::topology::{master_of, Topology};
use crate::{Error, Result, Stop};
use parking_lot::Mutex;
use rangekv_proto::backup::Cutover;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A master has this long for each answer: writers wait meanwhile.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// A source whose writers are said to be stopped is watched for at least so long.
const WATCHED_MIN: Duration = Duration::from_millis(500);

/// For an error after [`Halt::prolong`].
pub const STAYS_PAUSED: &str = "The source stays paused, until CLIENT UNPAUSE";

/// Connections to the masters of all shards.
pub struct Masters(Vec<Connection>);

impl Masters {
    pub fn connect(server: &Server, topology: &Topology, stop: &Stop) -> Result<Masters> {
        let connect = |host| {
            let mut connection = master_of(server, host, stop)?;
            connection.stream.get_mut().silence_max = ANSWER_MAX;
            Ok(connection)
        };
        let all = topology.shards.iter().map(|it| connect(&it.host));
        all.collect::<Result<_>>().map(Masters)
    }

    /// The host, the replication id and the offset of each master.
    pub fn offsets(&mut self) -> Result<Vec<(String, String, u64)>> {
        let offset = |connection: &mut Connection| {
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
        let count = |connection: &mut Connection| {
            let info = connection.info("persistence")?;
            Ok(info
                .text("rdb_changes_since_last_save")
                .parse()
                .unwrap_or(0))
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

struct Pause {
    masters: Masters,
    /// No write was taken since the beginning, and none is until then.
    end: Result<Instant>,
}

impl Pause {
    fn check(&self) -> Result<Instant> {
        match self.end.clone()? {
            end if Instant::now() < end => Ok(end),
            _ => Err(Error::Unavailable(
                "the source's pause could not be renewed in time".into(),
            )),
        }
    }

    fn renew(&mut self, time: Duration) -> Result<()> {
        let renewed = self.check().and_then(|_| self.masters.pause(time));
        self.end = renewed.and_then(|end| Ok(end.max(self.check()?)));
        self.end.clone().map(drop)
    }
}

enum Means {
    /// Dropping the sender ends the renewals.
    Paused(
        Arc<Mutex<Pause>>,
        #[allow(dead_code, reason = "it is only dropped")] mpsc::Sender<()>,
    ),
    /// People have stopped the writers. These were the counts of changes then.
    Watched(Masters, Vec<u64>),
    /// They have said so with `--force`.
    Trusted,
}

/// A source that takes no writes, until this is dropped.
pub struct Halt {
    means: Means,
    began: Instant,
    /// How long the source is to stay paused when the destination opens.
    after: Duration,
}

impl Halt {
    /// Stops the writes as `request` says. A pause ends `step` after the last renewal.
    pub fn begin(mut masters: Masters, request: &Cutover, step: Duration) -> Result<Halt> {
        let (began, mut after) = (Instant::now(), Duration::ZERO);
        let means = if !request.writes_stopped {
            let advise =
                |why| format!("{why}. Stop all writers yourself, and add --writes-stopped");
            let end = Ok(masters
                .pause(step)
                .map_err(|error| error.reworded(advise))?);
            let (pause, (sender, dropped)) = (
                Arc::new(Mutex::new(Pause { masters, end })),
                mpsc::channel(),
            );
            let renewed = pause.clone();
            std::thread::spawn(move || {
                while dropped.recv_timeout(step / 8) == Err(RecvTimeoutError::Timeout)
                    && renewed.lock().renew(step).is_ok()
                {}
            });
            after = Duration::from_millis(request.pause_ms);
            Means::Paused(pause, sender)
        } else if request.force {
            Means::Trusted
        } else {
            let changes = masters.changes()?;
            std::thread::sleep(WATCHED_MIN);
            Means::Watched(masters, changes)
        };
        let mut halt = Halt {
            means,
            began,
            after,
        };
        halt.check().map(|()| halt)
    }

    /// Fails if the source may have taken a write since the beginning.
    pub fn check(&mut self) -> Result<()> {
        match &mut self.means {
            Means::Paused(pause, _) => pause.lock().check().map(drop),
            Means::Watched(masters, before) => {
                if masters
                    .changes()?
                    .iter()
                    .zip(before)
                    .any(|(now, before)| now > before)
                {
                    let why = "clients still write to the source. Stop them, or add --force if their writes may be lost";
                    return Err(Error::Refused(why.into()));
                }
                Ok(())
            }
            Means::Trusted => Ok(()),
        }
    }

    /// Begins the long pause, which outlasts this process. The destination opens next.
    pub fn prolong(&mut self) -> Result<()> {
        self.check()?;
        match &self.means {
            Means::Paused(pause, _) if !self.after.is_zero() => {
                let prolonged = pause.lock().renew(self.after);
                prolonged.map_err(|error| error.reworded(|why| format!("{why}. {STAYS_PAUSED}")))
            }
            _ => Ok(()),
        }
    }

    /// Whether [`prolong`](Self::prolong) leaves the source paused.
    pub fn is_lasting(&self) -> bool {
        !self.after.is_zero()
    }

    /// The destination is open. Returns for how long the source has been paused, if it has. Fails if writes may have got in.
    pub fn opened(mut self) -> Result<Option<Duration>> {
        let warn =
            |why| format!("RangeKV is open, but writes may be missing: {why}. See --compare");
        match self.means {
            Means::Paused(..) => self
                .check()
                .map(|()| Some(self.began.elapsed()))
                .map_err(|error| error.reworded(warn)),
            _ => Ok(None),
        }
    }
}
