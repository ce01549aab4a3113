//! The files of a store that was [replaced](rangekv_node::identity::replacement): moves them into the folder `damaged-ID` of the
//! data directory, and deletes that folder later.
//!
//! Invariant damaged-files-outlive-the-repair: the files are deleted only when no range counts on a removed store any more. There is
//! one exception, because the repair needs space: the disk has less free than they take, and all ranges have their majorities.

use super::disk_space::directory_bytes;
use crate::running_node::RunningNode;
use rangekv_node::admin::ClusterAdmin;
use rangekv_node::health::checks::{NO_LEADER, NO_MAJORITY, REPLICA_REPLACED, STORE_MENDING};
use rangekv_node::identity::{DataDir, DataDirError};
use rangekv_proto::StoreId;
use rangekv_store::engine::rocks::OpenError;
use rangekv_store::unless_absent;
use rangekv_store::worker::inspection::InspectionError;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

const FOLDER_PREFIX: &str = "damaged-";

/// How often the successor looks whether the ranges are repaired.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The check `replica-replaced` fails for so long afterwards.
const REPLACED_SHOWN: Duration = Duration::from_secs(86_400);

/// Whether an error of [`open`](super::open_store::open) means that data is lost. Other errors may pass.
pub fn is_damage(error: &anyhow::Error) -> bool {
    let inspected = error.downcast_ref();
    inspected.is_some_and(InspectionError::is_damage)
        || matches!(error.downcast_ref(), Some(OpenError::Damaged { .. }))
        || matches!(error.downcast_ref(), Some(DataDirError::NoData(_)))
}

/// Fails if the log or the state is a symbolic link or a mount point. A successor's would lie on another disk.
/// An empty directory may be a mount point whose disk comes late.
pub fn check_movable(data_dir: &Path) -> io::Result<()> {
    let device = fs::metadata(data_dir)?.dev();
    for path in ["log", "state"].map(|name| data_dir.join(name)) {
        let found = unless_absent(fs::symlink_metadata(&path))?;
        let is_empty = fs::read_dir(&path).is_ok_and(|mut files| files.next().is_none());
        if is_empty || found.is_some_and(|it| it.is_symlink() || it.dev() != device) {
            let why = format!("{} is empty, a link or a mount point", path.display());
            return Err(io::Error::other(why));
        }
    }
    Ok(())
}

/// Moves the files of the removed `store` into their folder.
pub fn set_aside(data: DataDir, store: StoreId) -> io::Result<()> {
    let folder = data.path().join(format!("{FOLDER_PREFIX}{}", store.0));
    data.move_store_files(&folder)?;
    tracing::warn!(folder = %folder.display(), "the damaged files are set aside, and this node joins as a new store");
    Ok(())
}

/// Deletes the files of this store's predecessors in due time. The store's health checks tell of them.
pub async fn delete_when_repaired(node: Arc<RunningNode>) {
    let me = node.identity.store;
    let folders = folders(node.membership.path()).unwrap_or_else(|error| {
        tracing::error!(%error, "the data directory can't be searched for damaged files");
        Vec::new()
    });
    for (old, folder) in &folders {
        let text = format!(
            "its files were damaged or set back, and it copies its replicas from the other stores. The old files are in {}",
            folder.display()
        );
        node.health
            .set_replacement(Some(STORE_MENDING.of_store(me, text)));
        let bytes = tokio::task::block_in_place(|| directory_bytes(folder));
        let is_needed_space = || node.disk.free_bytes() < bytes;
        while !(is_repaired(&node, *old) || is_needed_space() && has_majorities(&node).await) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let shown = folder.display();
        match unless_absent(tokio::task::block_in_place(|| fs::remove_dir_all(folder))) {
            Ok(_) => tracing::info!(folder = %shown, "the damaged files are deleted"),
            Err(error) => {
                tracing::error!(%error, folder = %shown, "delete the damaged files by hand")
            }
        }
    }
    if !folders.is_empty() {
        let text = "all its replicas were replaced, because its files were damaged or set back";
        node.health
            .set_replacement(Some(REPLICA_REPLACED.of_store(me, text)));
        tokio::time::sleep(REPLACED_SHOWN).await;
        node.health.set_replacement(None);
    }
}

/// Whether all ranges are known, and none has a member on `old` or another removed store.
fn is_repaired(node: &RunningNode, old: StoreId) -> bool {
    let routes = node.client.routes();
    let ranges = || routes.iter().map(|route| &route.range);
    let starts = ranges().map(|it| &it.start[..]).chain([&b""[..]]);
    let ends = [&b""[..]].into_iter().chain(ranges().map(|it| &it.end[..]));
    let mut stores = ranges().flat_map(|it| &it.replicas).map(|it| it.store);
    let is_present = |store| store != old && node.book.get(store).is_some();
    !routes.is_empty() && starts.eq(ends) && stores.all(is_present)
}

/// Whether the placement driver finds that all ranges work.
async fn has_majorities(node: &RunningNode) -> bool {
    let status = ClusterAdmin::of(node).status().await;
    status.is_ok_and(|status| {
        let mut failing = status.checks.iter().map(|it| &it.name[..]);
        let is_outage = |name| [NO_MAJORITY.name, NO_LEADER.name].contains(&name);
        status.placement_leader.is_some() && !failing.any(is_outage)
    })
}

/// The folders that [`set_aside`] has made, each with its store.
fn folders(data_dir: &Path) -> io::Result<Vec<(StoreId, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let id = name.to_str().and_then(|it| it.strip_prefix(FOLDER_PREFIX));
        let id = id.and_then(|id| id.parse().ok());
        found.extend(id.map(|id| (StoreId(id), entry.path())));
    }
    Ok(found)
}
