//! The job that runs the [`migration`] of Redis's databases, and then raises the cluster's version.

use super::execute::JobAttempt;
use crate::operator::wire::JobProgress;
use crate::operator::{Cluster, CALL_TIME_MAX};
use anyhow::{ensure, Result};
use futures::future::LocalBoxFuture;
use rangekv_backup::migration::{self, MigrationHost};
use rangekv_backup::restore::Site;
use rangekv_pd::leader::DISK_LOW_BYTES;
use rangekv_proto::internal::placement_command::{Kind, RaiseVersion};
use rangekv_proto::migration::DONE;
use rangekv_proto::ClusterVersion;

impl JobAttempt {
    pub(super) async fn migrate(&self, site: Site<'_>) -> Result<()> {
        let node = &self.node;
        if !node
            .metadata
            .read(node, CALL_TIME_MAX)
            .await?
            .records
            .contains_key(DONE)
        {
            migration::run(site, self).await?;
            tracing::info!("each Redis database is a keyspace of its own now");
        }
        let raise = Kind::RaiseVersion(RaiseVersion {
            version: ClusterVersion::SEPARATE_DATABASES.0,
            // A directory that is sealed for the migration's first version is sealed for its second (`DataDir`).
            sealed: node.book.all().keys().map(|store| store.0).collect(),
        });
        let refusal = node.client.placement(raise, CALL_TIME_MAX).await?.error;
        ensure!(refusal.is_empty(), refusal);
        Ok(())
    }
}

impl MigrationHost for JobAttempt {
    fn check_disks(&self) -> LocalBoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            let status = Cluster::of(&self.node).status().await;
            let stores = status.map_err(|failure| failure.to_string())?.stores;
            let mut up = stores.iter().filter(|it| it.state == "up");
            // Clients and compactions need room while the job waits.
            match up.find(|it| it.disk_free_bytes < 2 * DISK_LOW_BYTES + it.disk_used_bytes / 8) {
                Some(store) => Err(format!(
                    "{} has too little free disk for the copies",
                    store.name
                )),
                None => Ok(()),
            }
        })
    }

    fn copied(&self, bytes: u64) {
        *self.progress.lock() = Some(JobProgress::new(bytes, 0, "bytes"));
    }
}
