//! The closed scope of an import, as the import's thread sees it.
//!
//! That thread reads the source and computes records. The caller's thread serves it: it sends the writes and reads in their order, writes
//! the import's record every second, and looks for a request to cut over. One batch is under way while the next one is made.

use crate::spool::Spool;
use crate::{Error, ImportCluster, Result, TransferContext, join};
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_backup::replay::ReplayedChanges;
use rangekv_backup::restore::{BulkLoader, everything, imports, last_database, table};
use rangekv_backup::writes::Write;
use rangekv_proto::backup::import::Phase;
use rangekv_proto::backup::load::Kind;
use rangekv_proto::backup::{Cutover, Import, Scope};
use rangekv_router::client::each_range;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

/// A batch ends with the record that exceeds so many bytes. Each record counts [`RECORD_BYTES`] more than it has.
pub const BATCH_BYTES: usize = 4 << 20;
pub const RECORD_BYTES: usize = 100;

/// The record is written this often,
const NOTE_EVERY: Duration = Duration::from_secs(1);
/// and read this often while the import is ready for its cut-over.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// In an attempt to [cut over](ImportDestination::cut_over): the value of a result. Its error refuses the cut-over, and the import goes on.
macro_rules! or_refuse {
    ($result:expr) => {
        match $result {
            Ok(value) => value,
            Err(error) => return Ok(Err(error.to_string())),
        }
    };
}
pub(crate) use or_refuse;

/// Some records, and the key up to which there are no others.
pub type RecordPage = (Vec<Write>, Bytes);

enum ImportIoRequest {
    Change(ReplayedChanges),
    /// Writes the import's record at once.
    Note,
    /// The first records from this key on.
    Read(Bytes),
    /// The records with these keys, which are in order.
    Get(Vec<Write>),
}

#[derive(Default)]
struct SharedImportState {
    status: Import,
    /// The changes that wait.
    spools: Vec<Arc<Spool>>,
    cutover: Option<Cutover>,
}

/// The handle through which an import's thread reads and writes its closed scope in the cluster.
pub struct ImportDestination<'a> {
    /// Its `stop` is set when the cluster fails, too.
    pub process: TransferContext<'a>,
    /// The highest Redis database that its clients could select when the work began.
    pub last_database: u8,
    requests: Sender<(ImportIoRequest, Sender<RecordPage>)>,
    /// The end of the last write.
    written: Cell<Option<Receiver<RecordPage>>>,
    shared: Arc<Mutex<SharedImportState>>,
    /// The time of the cluster at an instant, ms since the Unix epoch.
    clock: (u64, Instant),
}

fn time_ms((then_ms, then): (u64, Instant)) -> u64 {
    then_ms + then.elapsed().as_millis() as u64
}

impl ImportDestination<'_> {
    fn send(&self, request: ImportIoRequest) -> Receiver<RecordPage> {
        let (sender, answer) = mpsc::channel();
        // If nobody serves any more, the answer fails.
        drop(self.requests.send((request, sender)));
        answer
    }

    fn answer(answer: Receiver<RecordPage>) -> Result<RecordPage> {
        let failed = |_| Error::Refused("the destination has failed".into());
        answer.recv().map_err(failed)
    }

    /// Begins to write records that are in key order. When it returns, all earlier writes are durable.
    pub fn write(&self, writes: Vec<Write>) -> Result<()> {
        self.flush()?;
        if !writes.is_empty() {
            let changes = ReplayedChanges {
                writes,
                ..ReplayedChanges::default()
            };
            self.written
                .set(Some(self.send(ImportIoRequest::Change(changes))));
        }
        Ok(())
    }

    /// Waits until all writes are durable.
    pub fn flush(&self) -> Result<()> {
        self.written.take().map(Self::answer).transpose()?;
        self.process.stop.check()
    }

    /// Removes all records, and forgets how far the import was.
    pub fn clear(&self) -> Result<()> {
        *self.shared.lock() = SharedImportState::default();
        let changes = ReplayedChanges {
            cleared: [everything()].into_iter().collect(),
            ..ReplayedChanges::default()
        };
        // The record first: nobody must take the rest for a complete copy.
        Self::answer(self.send(ImportIoRequest::Note))?;
        Self::answer(self.send(ImportIoRequest::Change(changes))).map(drop)
    }

    /// The first records from `start` on. A page may be empty. The last one ends where [`everything`] does.
    pub fn read(&self, start: Bytes) -> Result<RecordPage> {
        Self::answer(self.send(ImportIoRequest::Read(start)))
    }

    /// The records with these keys, which are in order.
    pub fn get(&self, keys: impl Iterator<Item = Bytes>) -> Result<Vec<Write>> {
        let keys = keys.map(|key| (key, None)).collect();
        Ok(Self::answer(self.send(ImportIoRequest::Get(keys)))?.0)
    }

    /// The time of the cluster, ms since the Unix epoch. It never runs backwards.
    pub fn time_ms(&self) -> u64 {
        time_ms(self.clock)
    }

    /// Changes what the cluster shows of the import.
    pub fn report(&self, change: impl FnOnce(&mut Import)) {
        change(&mut self.shared.lock().status);
    }

    /// From now on the lag is that of these spools.
    pub fn watch(&self, spools: Vec<Arc<Spool>>) {
        self.shared.lock().spools = spools;
    }

    /// Says that the copy is complete and compared.
    pub fn announce(&self, keys: u64, differences: u64) -> Result<()> {
        self.report(|status| {
            status.set_phase(Phase::Following);
            status.differences = differences;
        });
        Self::answer(self.send(ImportIoRequest::Note))?;
        let text = match differences {
            0 => "ready for `rangekv import cutover`; following the source until then".to_owned(),
            n => format!(
                "{n} keys or items differ: only `rangekv import cutover --force` goes on; following the source until then"
            ),
        };
        let json = serde_json::json!({ "ready": true, "keys": keys, "differences": differences });
        self.process.observer.event(&text, json);
        Ok(())
    }

    /// Tells any thread whether `request` still holds. It lapses when its command ends, or the cluster does not answer.
    pub fn is_wanted(&self, request: &Cutover) -> impl Fn() -> bool + Send + 'static {
        let (shared, clock, id) = (self.shared.clone(), self.clock, request.id);
        move || {
            let shared = shared.lock();
            let current = shared.cutover.as_ref();
            current.is_some_and(|it| it.id == id && it.until_ms > time_ms(clock))
        }
    }

    /// Fails unless `request` [still holds](Self::is_wanted).
    pub fn check_wanted(&self, request: &Cutover) -> Result<()> {
        let ended = || Error::Refused("`rangekv import cutover` has ended".into());
        self.is_wanted(request)().ok_or_else(ended)
    }

    /// Has `attempt` carry out the request to cut over, if there is one. `None` = the import goes on.
    pub fn cut_over<T>(
        &self,
        attempt: impl FnOnce(&Cutover) -> Result<Result<T, String>>,
    ) -> Result<Option<T>> {
        let shared = self.shared.lock();
        let request = shared.cutover.clone();
        let (refused, differences) = (shared.status.refused, shared.status.differences);
        drop(shared);
        let Some(request) = request.filter(|it| it.id != refused && it.until_ms > self.time_ms())
        else {
            return Ok(None);
        };
        let outcome = match differences {
            1.. if !request.force => Err(format!(
                "{differences} keys or items differ from the source. The import has listed them; see --force"
            )),
            _ => attempt(&request)?,
        };
        let refuse = |why: &String| {
            self.process.warn(&format!("no cut-over: {why}"));
            self.report(|status| (status.refused, status.refusal) = (request.id, why.clone()));
        };
        Ok(outcome.inspect_err(refuse).ok())
    }
}

/// Runs `work` on a thread of its own, and serves it. Without a `loader` it may only read `scope`.
pub fn serve<T: Send>(
    cluster: ImportCluster<'_>,
    (scope, loader): (&Scope, Option<&mut BulkLoader<'_>>),
    work: impl FnOnce(&ImportDestination<'_>) -> Result<T> + Send,
) -> Result<T> {
    let (shared, (requests, queue)) = (Arc::<Mutex<SharedImportState>>::default(), mpsc::channel());
    let process = cluster.process.child();
    let stop = process.stop.clone();
    let described = cluster.wait(cluster.site.describe())?;
    let time_ms = match &loader {
        Some(loader) => loader.time_ms(),
        None => cluster.wait(cluster.site.agreed_time_ms())?,
    };
    let destination = ImportDestination {
        process,
        last_database: last_database(&described),
        requests,
        written: Cell::new(None),
        shared: shared.clone(),
        clock: (time_ms, Instant::now()),
    };
    let mut server = ImportIoHandler {
        cluster,
        scope,
        loader,
        shared: &shared,
        noted: Instant::now(),
        looked: Instant::now(),
    };
    std::thread::scope(|threads| {
        let work = threads
            .spawn(move || work(&destination).and_then(|done| destination.flush().map(|()| done)));
        let served = server.run(queue).inspect_err(|_| stop.set());
        let done = join(work);
        if let Some(loader) = server.loader {
            loader.record.import = Some(shared.lock().status.clone());
            // Otherwise a batch may be written in part.
            loader.record.point_ms = if served.is_ok() { loader.time_ms() } else { 0 };
        }
        served.and(done)
    })
}

struct ImportIoHandler<'a, 'l> {
    cluster: ImportCluster<'a>,
    scope: &'a Scope,
    loader: Option<&'a mut BulkLoader<'l>>,
    shared: &'a Mutex<SharedImportState>,
    /// When the record was last written, and read.
    noted: Instant,
    looked: Instant,
}

impl ImportIoHandler<'_, '_> {
    /// Ends when the work has ended.
    fn run(&mut self, queue: Receiver<(ImportIoRequest, Sender<RecordPage>)>) -> Result<()> {
        loop {
            match queue.recv_timeout(POLL_INTERVAL / 4) {
                // Nobody waits if the work has failed meanwhile.
                Ok((request, answer)) => drop(answer.send(self.persist(&request)?)),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
            self.cluster.process.stop.check()?;
            match self.tend() {
                Err(Error::Unavailable(why)) if self.waits_for_cluster() => {
                    self.cluster.process.warn(&why)
                }
                tended => tended?,
            }
        }
    }

    /// A complete copy is worth waiting for the cluster as long as it takes. Changes gather in the spools meanwhile.
    fn waits_for_cluster(&self) -> bool {
        self.shared.lock().status.phase() == Phase::Following
    }

    fn persist(&mut self, request: &ImportIoRequest) -> Result<RecordPage> {
        loop {
            match self.try_once(request) {
                Err(Error::Unavailable(why)) if self.waits_for_cluster() => {
                    self.cluster.process.warn(&why)
                }
                done => return done,
            }
            self.cluster.process.stop.check()?;
        }
    }

    fn try_once(&mut self, request: &ImportIoRequest) -> Result<RecordPage> {
        let ImportCluster { site, process } = self.cluster;
        match request {
            ImportIoRequest::Read(start) => {
                let kind = Kind::Read(self.scope.clone());
                let mut ranges = each_range(start.clone()..everything().end);
                let records = process.wait(site.read(&mut ranges, &kind))?;
                Ok((records, ranges.rest.start))
            }
            ImportIoRequest::Get(keys) => Ok((process.wait(site.get(keys))?, Bytes::new())),
            ImportIoRequest::Note => self.note().map(|()| RecordPage::default()),
            ImportIoRequest::Change(changes) => {
                let loader = self.loader.as_mut().expect("only an import writes");
                process.wait(loader.apply(changes, self.scope))?;
                Ok(RecordPage::default())
            }
        }
    }

    fn note(&mut self) -> Result<()> {
        let loader = self.loader.as_mut().expect("only an import has a record");
        self.noted = Instant::now();
        loader.record.import = Some(self.shared.lock().with_lag());
        self.cluster.wait(loader.note())
    }

    /// Writes and reads the record, as far as that is due.
    fn tend(&mut self) -> Result<()> {
        let (ImportCluster { site, process }, is_ready) = (self.cluster, self.waits_for_cluster());
        let Some(name) = self.loader.as_ref().map(|it| it.name().to_owned()) else {
            return Ok(());
        };
        if self.noted.elapsed() >= NOTE_EVERY {
            self.note()?;
            // A table has a lower id than its indexes.
            if let Some(id) = self.scope.tables.first() {
                let table = process.wait(table::current(site, *id))?;
                table.ok_or_else(|| Error::Refused("its table was deleted".into()))?;
            }
        }
        if is_ready && self.looked.elapsed() >= POLL_INTERVAL {
            self.looked = Instant::now();
            let record = process.wait(site.record(&name))?;
            self.shared.lock().cutover = record.and_then(|it| it.cutover);
        }
        Ok(())
    }
}

impl SharedImportState {
    fn with_lag(&self) -> Import {
        let mut status = self.status.clone();
        for lag in self.spools.iter().map(|spool| spool.lag()) {
            status.lag_bytes += lag.bytes;
            status.lag_ms = status.lag_ms.max(lag.ms);
            status.failure = status.failure.max(lag.failure);
        }
        status
    }
}

/// Ends an import that has failed. Half a copy is removed. A complete one stays closed, since its source may be lost.
pub fn give_up(cluster: ImportCluster<'_>, mut loader: BulkLoader<'_>, error: Error) -> Error {
    const STAYS: &str = "The destination stays closed. Run the command again to begin anew, or `rangekv import abort` to give up";
    let may_open = imports::may_open_alone(&loader.record);
    let status = loader.record.import.get_or_insert_default();
    let after = if status.phase() == Phase::Following {
        status.failure = match &error {
            // Its text may quote a value, and every reader sees the status.
            Error::Refused(_) => "it has stopped: the output of `rangekv import` says why".into(),
            _ => format!("it has stopped: {error}"),
        };
        let advice = if may_open { imports::MAY_OPEN } else { STAYS };
        cluster.wait(loader.note()).map(|()| advice)
    } else {
        let discarded = cluster.wait(imports::discard(cluster.site, loader));
        discarded.map(|()| "Nothing was imported")
    };
    error.reworded(|why| match after {
        Ok(after) => format!("{why}. {after}"),
        // Another process has the record.
        Err(Error::Refused(_)) => why,
        Err(_) => format!("{why}. {STAYS}"),
    })
}
