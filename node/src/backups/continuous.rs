//! The continuous backup of a node with `--backup-to`: a thread that runs the log shipper while this node has the lease.
//!
//! The lease is the record `status/continuous` of range 1. Its holder writes it every two seconds. Another node takes it over when
//! it has not changed for a while by that node's own clock. The lease only saves work: of two log shippers, one loses the race for an
//! object, and stops (created-once).
//!
//! The record outlasts the flag, and names the archive. So the cluster notices when either is gone. Only `rangekv backup reset` removes it.

use super::lag::MeteredSource;
use super::storage::{BackupEnvAdapter, ExternalStorage};
use super::{CONTINUOUS, change_continuous, read_status, replace};
use crate::Node;
use crate::bugs::is_planted;
use futures::channel::oneshot::channel;
use futures::{FutureExt, select_biased};
use rangekv_backup::Error;
use rangekv_backup::log_shipper::{LogShipper, Settings};
use rangekv_proto::backup::{ContinuousBackup, StoredPoints};
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The holder looks at the records this often, for requests of a restore point. The others look once a second.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The holder writes its record at least this often.
const RENEW_EVERY: Duration = Duration::from_secs(2);

/// A record that has not changed for this long has no holder.
const LEASE: Duration = Duration::from_secs(7);

/// A holder that fails lets other nodes try after this time: its own mount, credentials or keys may be at fault.
const STALLED_AFTER: Duration = Duration::from_secs(60);

/// Errors of the cluster count as a failure after this time. A change of leaders causes some.
const FAILURE_AFTER: Duration = Duration::from_secs(5);

/// The pause after an error of the target, and after the log shipper has ended.
const TARGET_PAUSE: Duration = Duration::from_secs(1);
const ENDED_PAUSE: Duration = Duration::from_secs(5);

/// A log shipper that has lost a race takes the archive back without waiting, but only this often.
const INSIST_EVERY: Duration = Duration::from_secs(600);

/// The continuous backup, as one node would run it.
pub struct ContinuousBackupTask {
    pub storage: Arc<dyn ExternalStorage>,
    /// Where the archive is, for people.
    pub target: String,
    pub settings: Settings,
}

impl ContinuousBackupTask {
    /// Ends only if the backup gets no thread.
    pub(crate) async fn run_on_thread(self, node: Arc<Node>) -> anyhow::Error {
        let (world, (alive, ended)) = (node.world.clone(), channel::<()>());
        let task = || async move {
            self.run(&node).await;
            drop(alive)
        };
        if let Err(error) = world.spawn_thread("backup", Box::new(|| Box::pin(task()))) {
            return anyhow::anyhow!("a thread for the backup: {error}");
        }
        _ = ended.await;
        anyhow::anyhow!("the backup's thread has ended")
    }

    async fn run(&self, node: &Arc<Node>) {
        loop {
            let record = self.await_lease(node).await;
            tracing::info!(target = self.target, "this node runs the continuous backup");
            node.backups.has_lease.store(true, Ordering::Relaxed);
            let (next, requested) = (RefCell::new(record.clone()), Cell::new(0));
            let read_backs = Cell::new(0);
            let source = Rc::new(MeteredSource::new(node.clone(), self.storage.connect()));
            select_biased! {
                () = self.keep_lease(node, record, &next, &requested).fuse() => {}
                () = self.ship_logs_for_ever(node, &source, &next, (&requested, &read_backs)).fuse() => {}
                () = source.report().fuse() => {}
                () = stalled(node, &next, &read_backs).fuse() => {}
            }
            node.backups.has_lease.store(false, Ordering::Relaxed);
            tracing::info!("this node leaves the continuous backup to others");
            if node.backups.status().continuous.is_some() {
                node.world.sleep(LEASE + RENEW_EVERY).await;
            }
        }
    }

    /// Waits until the lease is free, and takes it. Returns the record.
    async fn await_lease(&self, node: &Node) -> ContinuousBackup {
        let (me, target) = (node.identity.store, self.target.clone());
        let mut status = node.backups.status.subscribe();
        let mut seen = (None, node.world.uptime());
        status.mark_changed();
        loop {
            status.changed().await.expect("the node has the sender");
            let old = status.borrow().continuous.clone();
            if old != seen.0 {
                seen = (old.clone(), node.world.uptime());
            }
            // The last holder waits too, because it may be a clone. The original stores an object meanwhile, and so keeps the archive.
            if old.is_some() && node.world.since(seen.1) < LEASE {
                continue;
            }
            let mut new = old.clone().unwrap_or_default();
            (new.store, new.beat) = (me, new.beat + 1);
            if new.points.is_none() {
                new.since_ms = node.time_ms();
            }
            // lost-archive-stays-lost: a target of another name must have the same archive.
            new.points.get_or_insert_default().target = target.clone();
            if replace(&node.client, CONTINUOUS, old.as_ref(), Some(&new)).await == Ok(true) {
                return new;
            }
        }
    }

    /// Writes `next` whenever it has changed, and reads the number of `requested` points. Ends when the lease is lost.
    async fn keep_lease(
        &self,
        node: &Node,
        mut written: ContinuousBackup,
        next: &RefCell<ContinuousBackup>,
        requested: &Cell<u64>,
    ) {
        let mut renewed = node.world.uptime();
        loop {
            node.world.sleep(POLL_INTERVAL).await;
            let Ok(status) = read_status(node).await else {
                continue;
            };
            let Some(old) = status.continuous.filter(|it| it.store == written.store) else {
                return;
            };
            requested.set(status.requested);
            next.borrow_mut().full_backup_wanted = old.full_backup_wanted;
            let mut new = next.borrow().clone();
            new.beat = written.beat;
            if new != written || node.world.since(renewed) >= RENEW_EVERY {
                new.beat = old.beat + 1;
                if replace(&node.client, CONTINUOUS, Some(&old), Some(&new)).await == Ok(true) {
                    (written, renewed) = (new, node.world.uptime());
                }
            }
        }
    }

    async fn ship_logs_for_ever(
        &self,
        node: &Node,
        source: &Rc<MeteredSource>,
        next: &RefCell<ContinuousBackup>,
        counts: (&Cell<u64>, &Cell<u64>),
    ) {
        let (mut is_incumbent, mut has_met_writer) = (false, false);
        let (has_points, mut insisted) = (Cell::new(false), None);
        loop {
            let Err(error) = self
                .ship_logs(node, source, next, counts, (&has_points, is_incumbent))
                .await;
            // The other writer may be an earlier holder of the lease. Then the next log shipper finds no fork.
            let is_first_meeting = !std::mem::replace(&mut has_met_writer, error.shuts_out());
            let mut failure = error.to_string();
            if error.lacks_key() {
                failure +=
                    ". Put the old key in the second line of the key file, or use a new target";
            } else if error.shuts_out() && is_first_meeting && next.borrow().failure != failure {
                failure = "another process has written to the target".into();
            }
            // If both have made points, the second conflict decides.
            is_incumbent =
                has_points.take() && insisted.is_none_or(|it| node.world.since(it) > INSIST_EVERY);
            insisted = is_incumbent.then(|| node.world.uptime()).or(insisted);
            note_failure(next, Some(failure));
            let is_passing = error.is_passing();
            let pause = if is_passing {
                TARGET_PAUSE
            } else {
                ENDED_PAUSE
            };
            node.world.sleep(pause).await;
        }
    }

    /// Runs one log shipper until it must end.
    async fn ship_logs(
        &self,
        node: &Node,
        source: &Rc<MeteredSource>,
        next: &RefCell<ContinuousBackup>,
        (requested, read_backs): (&Cell<u64>, &Cell<u64>),
        (has_points, is_incumbent): (&Cell<bool>, bool),
    ) -> Result<Infallible, Error> {
        // The record can't have a field for this, because release 0.2.0 could then not replace it.
        if let Some(error) = Error::of_shut_out(&next.borrow().failure) {
            return Err(error);
        }
        let (id, last_object) = (next.borrow().archive, next.borrow().last_object);
        let id = id * u64::from(!is_planted("lost_archive_begun_anew"));
        let archive = Rc::new(self.storage.archive("")?.expecting(id, last_object));
        let world = Rc::new(BackupEnvAdapter(node.world.clone()));
        let mut log_shipper =
            LogShipper::open(source.clone(), archive, world, self.settings.clone()).await?;
        log_shipper.inherit(&next.borrow().failure);
        log_shipper.is_incumbent = is_incumbent;
        let mut worked = node.world.uptime();
        loop {
            // Before the consistent point, so that its restore point has all that was written before these requests.
            let serving = requested.get();
            let hurry = serving > next.borrow().served;
            log_shipper.want_full_backup(next.borrow().full_backup_wanted);
            let stepped = log_shipper
                .step(hurry && !is_planted("requested_point_not_stored"))
                .await;
            {
                let next = &mut *next.borrow_mut();
                (next.archive, next.last_object) = log_shipper.end().unwrap_or((id, last_object));
                // Rounded, because each change of the record is a write.
                next.uptime_ms = log_shipper.raise_uptime(next.uptime_ms) / 5_000 * 5_000;
                let target = self.target.clone();
                next.points = Some(StoredPoints {
                    target,
                    ..log_shipper.points()
                });
                if let Some(incident) = log_shipper.take_incident() {
                    tracing::warn!("{incident}");
                    (next.incident, next.incident_ms) = (incident, node.time_ms());
                }
            }
            source.end_step(stepped.is_ok() && log_shipper.metrics().points > 0);
            read_backs.set(log_shipper.metrics().read_backs);
            has_points.set(log_shipper.metrics().points > 0);
            let explain = |error: Error| {
                let given_up = log_shipper.given_up().map(|it| format!("{it}. "));
                Some(format!("{}{error}", given_up.unwrap_or_default()))
            };
            match stepped {
                Ok(is_point) => {
                    worked = node.world.uptime();
                    note_failure(next, log_shipper.failure());
                    if is_point && hurry {
                        next.borrow_mut().served = serving;
                    }
                }
                Err(Error::Cluster(_)) if node.world.since(worked) < FAILURE_AFTER => {
                    // The step may have given up its full backup before it failed.
                    if let Some(failure) = log_shipper.failure() {
                        note_failure(next, Some(failure));
                    }
                }
                Err(error @ Error::Cluster(_)) => {
                    note_failure(next, explain(error));
                    node.world.sleep(POLL_INTERVAL).await;
                }
                Err(error @ Error::Target(_)) => {
                    note_failure(next, explain(error));
                    node.world.sleep(TARGET_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Ends when the backup has been failing, and has stored no object, for [`STALLED_AFTER`]. While `read_backs` grows, the log shipper is
/// about to free a full target.
async fn stalled(node: &Node, record: &RefCell<ContinuousBackup>, read_backs: &Cell<u64>) {
    let (mut seen, mut since) = (0, node.world.uptime());
    while node.world.since(since) < STALLED_AFTER {
        node.world.sleep(RENEW_EVERY).await;
        let record = record.borrow();
        let progress = record.last_object + read_backs.get();
        if record.failure.is_empty() || progress != seen {
            (seen, since) = (progress, node.world.uptime());
        }
    }
}

/// Logs when a failure begins and ends.
fn note_failure(record: &RefCell<ContinuousBackup>, error: Option<String>) {
    let failure = error.clone().unwrap_or_default();
    let before = std::mem::replace(&mut record.borrow_mut().failure, failure);
    match (before.is_empty(), error) {
        (true, Some(error)) => tracing::warn!(%error, "the backup is failing"),
        (false, None) => tracing::info!("the backup goes on"),
        _ => {}
    }
}

/// For a node without `--backup-to`: says why the continuous backup has stopped, if this node ran it last. If another node has the
/// flag, that one takes over.
pub(crate) async fn resign(node: Arc<Node>) {
    let explain = |mut record: ContinuousBackup| {
        if record.store == node.identity.store {
            record.failure = format!(
                "{} was started without --backup-to. Give a node that flag, or end the backup with `rangekv backup reset`",
                node.identity.name
            );
        }
        Some(record)
    };
    while change_continuous(&node, explain).await.is_err() {
        node.world.sleep(RENEW_EVERY).await;
    }
}
