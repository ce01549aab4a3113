//! Takes the target from the nodes' continuous backup when the clients have ended: the share is unmounted, or it is full. At last all
//! nodes start without `--backup-to`.
//!
//! Checked: the status names each cause. Nobody begins an archive under the mount point, even after a restart of all nodes
//! (lost-archive-stays-lost). When the target is back, the same archive goes on.

use super::storage::OWN_DISK;
use crate::cluster::Cluster;
use crate::startup::address;
use crate::world::schedule::{MS, SEC};
use rangekv_node::health::FailingCheck;
use rangekv_proto::StoreId;
use rangekv_proto::backup::ContinuousBackup;

/// The status is read so often at most, twice a second.
const POLLS_MAX: usize = 80;

impl Cluster {
    /// Whether this run unmounts the target of its continuous backup.
    pub(crate) fn unmounts_target(&self) -> bool {
        self.archives.is_some() && self.seed % 8 == 1
    }

    /// Causes the faults. Without its backup, the cluster then comes to rest.
    pub(crate) fn end_backup_tasks(&mut self) -> Result<(), String> {
        let Some(archives) = self.archives.clone().filter(|it| !it.lock().is_ended) else {
            return Ok(());
        };
        let before = self.await_object(1)?;
        if self.unmounts_target() {
            archives.lock().unmounted = (0..self.nodes.len()).map(address).collect();
            self.await_failing("the target")?;
            self.restart_all()?;
            self.run_until(self.schedule.now() + 3 * SEC)?;
            self.await_failing("has lost the archive")?;
            archives.lock().unmounted.clear();
        } else if self.seed % 8 == 2 {
            archives.lock().is_full = true;
            self.await_failing("no space is left")?;
            archives.lock().is_full = false;
        }
        let is_harmed = matches!(self.seed % 8, 1 | 2);
        let after = self.await_object(before.last_object + u64::from(is_harmed))?;
        let strays = archives.lock().objects.remove(OWN_DISK).unwrap_or_default();
        if after.archive != before.archive || !strays.is_empty() {
            return Err("a new archive was begun, and nobody has asked for it".into());
        }
        archives.lock().is_ended = true;
        self.restart_all()?;
        self.await_failing("was started without --backup-to")
    }

    fn restart_all(&mut self) -> Result<(), String> {
        for node in 0..self.nodes.len() {
            if self.nodes[node].process.is_some() {
                self.crash_node(node, false);
                self.start_node(node)?;
            }
        }
        Ok(())
    }

    /// Waits until the backup runs without a failure, and has stored the object with this number.
    fn await_object(&mut self, number: u64) -> Result<ContinuousBackup, String> {
        let mut record = ContinuousBackup::default();
        for _ in 0..POLLS_MAX {
            let mut running = self.nodes.iter().filter_map(|it| it.process.as_ref());
            let known = running.find_map(|it| it.node.backups.status().continuous);
            record = known.unwrap_or_default();
            let has_holder = self.lasting_stores().contains(&StoreId(record.store));
            if has_holder && record.failure.is_empty() && record.last_object >= number {
                return Ok(record);
            }
            self.run_until(self.schedule.now() + 500 * MS)?;
        }
        Err(format!("the backup does not go on: {record:?}"))
    }

    /// Waits until the check `backup-failing` has these words.
    fn await_failing(&mut self, words: &str) -> Result<(), String> {
        let mut checks: Vec<FailingCheck> = Vec::new();
        for _ in 0..POLLS_MAX {
            self.run_until(self.schedule.now() + 500 * MS)?;
            if let Some(node) = self.nodes.iter().position(|it| it.process.is_some()) {
                checks = self.checks_at(node)?;
            }
            let mut failing = checks.iter().filter(|it| it.name == "backup-failing");
            if failing.any(|it| format!("{it:?}").contains(words)) {
                return Ok(());
            }
        }
        Err(format!("the status does not say '{words}': {checks:?}"))
    }
}
