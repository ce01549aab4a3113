//! The continuous backup of a node with `--backup-to`: a thread that runs the tailer while this node has the lease.
//!
//! The lease is the record `status/continuous` of range 1. Its holder writes it every two seconds. Another node takes it over when
//! it has not changed for a while by that node's own clock. The lease only saves work: of two tailers, one loses the race for an
//! object, and stops (created-once).

use super::remote::Remote;
use super::target::{self, Location};
use super::world::Process;
use crate::ctl::login::Login;
use crate::node::options::BackupOptions;
use crate::node::running::Running;
use anyhow::Context;
use rangekv_backup::archive::{Archive, Keys};
use rangekv_backup::tailer::{Settings, Tailer};
use rangekv_backup::Error;
use rangekv_node::backups::{read_status, replace, CONTINUOUS};
use rangekv_proto::backup::{ContinuousBackup, StoredPoints};
use rangekv_proto::ClusterVersion;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The holder looks at the records this often, for requests of a restore point. The others look once a second.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The holder writes its record at least this often.
const RENEW_EVERY: Duration = Duration::from_secs(2);

/// A record that has not changed for this long has no holder.
const LEASE: Duration = Duration::from_secs(7);

/// A holder in trouble lets other nodes try after this time: its own mount, credentials or keys may be at fault.
const STALLED_AFTER: Duration = Duration::from_secs(60);

/// Errors of the cluster count as trouble after this time. A change of leaders causes some.
const TROUBLE_AFTER: Duration = Duration::from_secs(5);

/// The pause after an error of the target, and after the tailer has ended.
const TARGET_PAUSE: Duration = Duration::from_secs(1);
const ENDED_PAUSE: Duration = Duration::from_secs(5);

/// What the threads of a node's backup share.
pub struct Continuous {
    pub(super) location: Location,
    keys: Keys,
    /// This node has the lease.
    pub(super) is_chosen: AtomicBool,
    /// As they were typed.
    pub(super) options: BackupOptions,
}

impl Continuous {
    /// Reads the keys. It does not touch the target: a node starts while that is down.
    pub fn new(options: &BackupOptions) -> anyhow::Result<Arc<Continuous>> {
        Ok(Arc::new(Continuous {
            location: options.target.parse().map_err(anyhow::Error::msg)?,
            keys: target::keys(options.key_file.as_deref()).map_err(anyhow::Error::msg)?,
            options: options.clone(),
            is_chosen: AtomicBool::new(false),
        }))
    }

    /// Starts the thread. It runs until the process ends.
    pub fn start(self: Arc<Self>, node: &Arc<Running>) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .thread_name("backup")
            .enable_all()
            .build()?;
        let node = node.clone();
        crate::node::spawn_thread("backup", move || runtime.block_on(self.run(&node)))
            .context("a thread for the backup")?;
        Ok(())
    }

    /// The archive at `location`, under this node's keys.
    pub(super) fn archive(&self, location: &Location) -> Result<Archive, Error> {
        let target = location.open(true).map_err(Error::Target)?;
        Ok(Archive::new(Rc::new(target), self.keys.clone()))
    }

    async fn run(&self, node: &Running) {
        loop {
            let record = self.await_lease(node).await;
            tracing::info!(target = %self.location, "this node runs the continuous backup");
            self.is_chosen.store(true, Ordering::Relaxed);
            let (next, requested) = (RefCell::new(record.clone()), Cell::new(0));
            tokio::select! {
                () = self.keep_lease(node, record, &next, &requested) => {}
                () = self.tail_for_ever(node, &next, &requested) => {}
                () = stalled(&next) => {}
            }
            self.is_chosen.store(false, Ordering::Relaxed);
            tracing::info!("this node leaves the continuous backup to others");
            tokio::time::sleep(LEASE + RENEW_EVERY).await;
        }
    }

    /// Waits until the lease is free, and takes it. Returns the record.
    async fn await_lease(&self, node: &Running) -> ContinuousBackup {
        let (me, target) = (node.identity.store, self.location.to_string());
        let mut seen = (None, Instant::now());
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let old = node.backups.status().continuous;
            if old != seen.0 {
                seen = (old.clone(), Instant::now());
            }
            let is_free = old.as_ref().is_none_or(|it| it.store == me) || seen.1.elapsed() >= LEASE;
            if !is_free || node.shared.cluster_version() < ClusterVersion::BACKUPS {
                continue;
            }
            let mut new = old.clone().unwrap_or_default();
            (new.store, new.beat) = (me, new.beat + 1);
            if new
                .points
                .as_ref()
                .is_none_or(|points| points.target != target)
            {
                new.since_ms = node.time_ms();
                new.points = Some(StoredPoints {
                    target: target.clone(),
                    ..StoredPoints::default()
                });
            }
            if replace(&node.client, CONTINUOUS, old.as_ref(), Some(&new)).await == Ok(true) {
                return new;
            }
        }
    }

    /// Writes `next` whenever it has changed, and reads the number of `requested` points. Ends when the lease is lost.
    async fn keep_lease(
        &self,
        node: &Running,
        mut written: ContinuousBackup,
        next: &RefCell<ContinuousBackup>,
        requested: &Cell<u64>,
    ) {
        let mut renewed = Instant::now();
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let Ok(status) = read_status(node).await else {
                continue;
            };
            let Some(old) = status.continuous.filter(|it| it.store == written.store) else {
                return;
            };
            requested.set(status.requested);
            let mut new = next.borrow().clone();
            new.beat = written.beat;
            if new != written || renewed.elapsed() >= RENEW_EVERY {
                new.beat = old.beat + 1;
                if replace(&node.client, CONTINUOUS, Some(&old), Some(&new)).await == Ok(true) {
                    (written, renewed) = (new, Instant::now());
                }
            }
        }
    }

    async fn tail_for_ever(
        &self,
        node: &Running,
        next: &RefCell<ContinuousBackup>,
        requested: &Cell<u64>,
    ) {
        let source = Rc::new(remote(node));
        loop {
            let Err(error) = self.tail(node, source.clone(), next, requested).await;
            note_trouble(next, Some(&error));
            tokio::time::sleep(if error.is_passing() {
                TARGET_PAUSE
            } else {
                ENDED_PAUSE
            })
            .await;
        }
    }

    /// Runs one tailer until it must end.
    async fn tail(
        &self,
        node: &Running,
        source: Rc<Remote>,
        next: &RefCell<ContinuousBackup>,
        requested: &Cell<u64>,
    ) -> Result<std::convert::Infallible, Error> {
        let keep_ms = u64::try_from(self.options.keep.as_millis()).unwrap_or(u64::MAX);
        let settings = Settings::continuous(format!("store {}", node.identity.name), keep_ms);
        let hint = next.borrow().last_object.saturating_sub(1);
        let mut tailer = Tailer::open(
            source,
            Rc::new(self.archive(&self.location)?.after(hint)),
            Rc::new(Process),
            settings,
        )
        .await?;
        let mut worked = Instant::now();
        loop {
            // Before the cut, so that its point has all that was written before these requests.
            let serving = requested.get();
            let hurry = serving > next.borrow().served;
            let stepped = tailer.step(hurry).await;
            let [oldest, newest] = [tailer.stored().first(), tailer.stored().last()]
                .map(|it| it.copied().unwrap_or_default());
            {
                let mut next = next.borrow_mut();
                next.last_object = newest.last_object;
                let points = next.points.get_or_insert_default();
                (points.oldest_ms, points.newest_ms) = (oldest.first_ms, newest.last_ms);
            }
            match stepped {
                Ok(is_point) => {
                    worked = Instant::now();
                    note_trouble(next, tailer.tidy_error());
                    if is_point && hurry {
                        next.borrow_mut().served = serving;
                    }
                }
                Err(Error::Cluster(_)) if worked.elapsed() < TROUBLE_AFTER => {}
                Err(error @ Error::Cluster(_)) => {
                    note_trouble(next, Some(&error));
                    tokio::time::sleep(LOOK_EVERY).await;
                }
                Err(error @ Error::Target(_)) => {
                    note_trouble(next, Some(&error));
                    tokio::time::sleep(TARGET_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Ends when the backup has been in trouble, and has stored no point, for [`STALLED_AFTER`].
async fn stalled(record: &RefCell<ContinuousBackup>) {
    let (mut seen, mut since) = (None, Instant::now());
    while since.elapsed() < STALLED_AFTER {
        tokio::time::sleep(RENEW_EVERY).await;
        let record = record.borrow();
        if record.trouble.is_empty() || record.points != seen {
            (seen, since) = (record.points.clone(), Instant::now());
        }
    }
}

/// Logs when trouble begins and ends.
fn note_trouble(record: &RefCell<ContinuousBackup>, error: Option<&Error>) {
    let trouble = error.map(Error::to_string).unwrap_or_default();
    let before = std::mem::replace(&mut record.borrow_mut().trouble, trouble);
    match (before.is_empty(), error) {
        (true, Some(error)) => tracing::warn!(%error, "the backup is in trouble"),
        (false, None) => tracing::info!("the backup goes on"),
        _ => {}
    }
}

/// This node's own cluster, under its certificate.
pub(super) fn remote(node: &Running) -> Remote {
    let endpoints = vec![node.membership.addresses().grpc.clone()];
    Remote::new(
        Login::of_node(node.process.dialer.clone()),
        endpoints,
        TARGET_PAUSE,
    )
}

/// For a node without `--backup-to`: says that the continuous backup has ended, if this node ran it last. If another node has the
/// flag, that one begins again.
pub async fn resign(node: Arc<Running>) {
    loop {
        let ended = async {
            let own = read_status(&node)
                .await?
                .continuous
                .filter(|it| it.store == node.identity.store);
            match own {
                Some(own) => replace(&node.client, CONTINUOUS, Some(&own), None).await,
                None => Ok(true),
            }
        };
        if ended.await.is_ok() {
            return;
        }
        tokio::time::sleep(RENEW_EVERY).await;
    }
}
