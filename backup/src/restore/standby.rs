//! A standby: the restore of a whole cluster that goes on to each new restore point until it is promoted.
//!
//! A command [begins](begin) it, and a job of the cluster [follows](follow) the archive. A promotion needs no archive, because a cluster
//! that has one point can always reach a whole point by itself (whole-stays-whole, in `loader.rs`).

use super::loader::{BulkLoader, PAUSE_US, RestoreTarget};
use super::{RestoreObserver, RestoreScope, check_version, close, excluded, find, finish};
use crate::archive::points::RestorePoint;
use crate::archive::{Archive, ObjectSizes};
use crate::closed_scopes::{CLUSTER, whole_cluster};
use crate::pb::{Restore, Standby};
use crate::replay::KeyMapping;
use crate::{Error, Result, time_text};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A standby looks for a new restore point this often, µs.
const FOLLOW_EVERY_US: u64 = 4 * PAUSE_US;

/// After errors of the archive for so long, this node gives up, µs.
const TRY_FOR_US: u64 = 5_000_000;

/// The command gives up when it has seen the job fail for so long, µs.
const FAILING_MAX_US: u64 = 20_000_000;

/// What to do when the archive is sound, and the nodes can't read it.
const REMEDY: &str = ". The standby stays closed until its nodes have that key or version. To open it without the later points, run \
    `rangekv ctl promote --wait 0s`, and then its `rangekv restore` without --follow";

/// Makes an empty cluster a standby, or gives a standby new settings. Waits until its job has loaded a point, and returns the time of that.
pub async fn begin(
    site: RestoreTarget<'_>,
    archive: &Archive,
    standby: Standby,
    observer: &dyn RestoreObserver,
) -> Result<u64> {
    let (point, _) = find(site, archive, None).await?;
    let part = RestoreScope::Cluster {
        users: standby.users,
    };
    // The first try may only stop a job that runs (record-never-goes-back).
    let hand_over = || async {
        let (earlier, standby) = (site.record(CLUSTER).await?, Some(standby.clone()));
        let mut loader = close(site, part, earlier, &point, standby).await?;
        observer.chosen(point.time_ms, loader.record.loaded.is_some());
        loader.note().await
    };
    site.persist(hand_over).await?;
    let mut failing_us = 0;
    loop {
        site.world.sleep(PAUSE_US).await;
        let record = site.record(CLUSTER).await?.unwrap_or_default();
        let ended = || Error::Refused("the standby was promoted or given up meanwhile".into());
        let standby = record.standby.ok_or_else(ended)?;
        if standby.reached_ms != 0 {
            return Ok(record.point_ms);
        }
        failing_us += PAUSE_US * u64::from(!standby.failure.is_empty());
        if failing_us > FAILING_MAX_US {
            return Err(Error::Refused(format!(
                "the nodes can't follow the archive: {}. They keep trying, with their own mounts, credentials and key file. \
                 `rangekv restore --abort` ends the standby",
                standby.failure
            )));
        }
    }
}

/// One attempt of the job. Returns the time of the point at which it has opened the cluster; `None` = the cluster is no standby.
///
/// `gave_up_at` is the time of the point at which this node has last given up. Its own mount may be at fault, and the job goes from node to
/// node. So a promotion does without the archive only when the job has come back with that same point (failed-job-moves-on).
pub async fn follow(
    site: RestoreTarget<'_>,
    open: impl FnOnce(&Standby) -> Result<Archive>,
    gave_up_at: &AtomicU64,
    observer: &dyn RestoreObserver,
) -> Result<Option<u64>> {
    let record = site.record(CLUSTER).await?.unwrap_or_default();
    let Some(standby) = record.standby.clone().filter(|_| record.is_checked) else {
        return Ok(None);
    };
    let mut loader = BulkLoader::take_over(site, CLUSTER, record).await?;
    let (archive, mut seen, mut failed_us) = (open(&standby), None, None);
    // A promotion that was interrupted has given up its place in the archive, but has its point.
    let is_opening =
        |it: &Restore| it.is_loaded || it.is_promoted && it.is_whole && it.loaded.is_none();
    while !is_opening(&loader.record) {
        loader.apply_staged().await?;
        let is_last_poll = loader.record.is_promoted;
        seen.take_if(|_| is_last_poll);
        let looked = match &archive {
            Ok(archive) => catch_up(site, archive, &mut loader, &mut seen, observer).await,
            Err(error) => Err(error.clone()),
        };
        // `open` refuses if it can't read the key file.
        let has_remedy = matches!(archive, Err(Error::Refused(_)))
            || matches!(&looked, Err(it) if it.lacks_key() || it.needs_upgrade());
        if let Err(error) = &looked {
            let is_told = has_remedy && loader.record.is_whole;
            let remedy = if is_told { REMEDY } else { "" };
            loader.record.standby.get_or_insert_default().failure = format!("{error}{remedy}");
        }
        loader.note().await?;
        let now_us = site.world.now_us();
        let can_open = loader.record.is_whole && loader.record.is_promoted;
        failed_us = looked.is_err().then(|| failed_us.unwrap_or(now_us));
        let point_ms = loader.record.point_ms;
        match looked {
            // A fault of this cluster is no reason to open without the newest point.
            Err(error @ Error::Cluster(_)) => return Err(error),
            _ if failed_us.is_some_and(|us| now_us < us + TRY_FOR_US) => {}
            Err(error) if gave_up_at.swap(point_ms, Relaxed) != point_ms => return Err(error),
            Err(error) if !can_open || has_remedy => return Err(error),
            _ if can_open && is_last_poll => break,
            _ => {}
        }
        site.world.sleep(FOLLOW_EVERY_US).await;
    }
    let failure = loader.record.standby.as_ref().map(|it| &it.failure);
    if let Some(why) = failure.filter(|why| !why.is_empty()) {
        observer.warning(why);
    }
    let users = standby.users;
    let restored = finish(site, loader, RestoreScope::Cluster { users }).await?;
    Ok(Some(restored.time_ms))
}

/// Loads the newest point that can be read. `seen` has the newest objects, if all their points are loaded.
async fn catch_up(
    site: RestoreTarget<'_>,
    archive: &Archive,
    loader: &mut BulkLoader<'_>,
    seen: &mut Option<ObjectSizes>,
    observer: &dyn RestoreObserver,
) -> Result<()> {
    let (before, end) = (seen.take(), loader.record.end.unwrap_or_default());
    let mut listing = archive.list(end.object.saturating_sub(1)).await?;
    if before.as_ref() != Some(&listing) {
        let newest = async {
            let (mut next, last) = (None, listing.keys().next_back());
            if let Some(last) = last.filter(|_| loader.record.is_whole) {
                let newest = archive.read(*last).await?;
                let verification = newest.object.verifications.last();
                let is_in_doubt = verification.is_some_and(|it| it.has_failed);
                next = (!is_in_doubt).then_some(archive.point(&listing, None).await?);
            }
            // A load from the start of a full backup, or after a failed verification, is checked as any restore is.
            let found = match next.filter(|it| it.start.object <= end.object) {
                Some(point) => (point, listing.clone()),
                None => find(site, archive, None).await?,
            };
            advance(site, archive, loader, found, observer).await
        };
        let loaded = newest.await;
        if let Err(Error::Object { last_point_ms, .. }) = loaded
            && last_point_ms.is_some_and(|ms| !is_at(loader, ms))
        {
            let found = find(site, archive, last_point_ms).await?;
            advance(site, archive, loader, found, observer).await?;
        }
        loaded?;
    }
    *seen = Some(listing.split_off(&loader.record.end.unwrap_or_default().object));
    Ok(())
}

/// Whether the standby has the point of this time, or a later one. It only decides whether a point is worth loading.
fn is_at(loader: &BulkLoader<'_>, time_ms: u64) -> bool {
    loader.record.is_whole && loader.record.point_ms >= time_ms
}

async fn advance(
    site: RestoreTarget<'_>,
    archive: &Archive,
    loader: &mut BulkLoader<'_>,
    (point, listing): (RestorePoint, ObjectSizes),
    observer: &dyn RestoreObserver,
) -> Result<()> {
    let refused = |why: &str| Err(Error::Refused(format!("{} {why}", archive.name())));
    if point.archive != loader.record.archive {
        return refused("holds another archive by now");
    }
    let end = loader.record.end.unwrap_or_default();
    if point.end.object < end.object && is_at(loader, point.time_ms) {
        let time = time_text(point.time_ms);
        return refused(&format!("has lost its restore points after {time}"));
    }
    check_version(site, &point).await?;
    let lacking = |it| format!("it lacks what its source is still importing or restoring: {it}");
    let lacking = excluded(&point.catalog, &whole_cluster()).map(lacking);
    loader.record.standby.get_or_insert_default().failure = String::new();
    let progress = |done, all| observer.progress(done, all);
    loader
        .load(archive, (&point, &listing), &KeyMapping::Cluster, &progress)
        .await?;
    let now_ms = loader.time_ms();
    let standby = loader.record.standby.get_or_insert_default();
    if point.end != end || standby.reached_ms == 0 || point.time_ms < now_ms {
        standby.reached_ms = point.time_ms.min(now_ms);
    }
    standby.failure = lacking.unwrap_or_default();
    Ok(())
}
