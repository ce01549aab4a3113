//! Restores a whole cluster, or one Redis database; [`table`] restores one table. Imports use the same records ([`imports`]).
//!
//! 1. Find the restore point, and check that its objects are there.
//! 2. Check that the destination is empty, close it, have each store confirm that or fence it, and check again.
//! 3. Load it (`loader`). A [`standby`] goes on to each new point until it is promoted.
//! 4. For a whole cluster: add its tables (`catalog`), and its users if they are wanted. Raise `databases` to the source's.
//! 5. Open the destination. So half a restore never serves.
//!
//! A restore that was interrupted leaves its record in the destination. The same command without `--at` goes on from there.

mod catalog;
pub mod imports;
pub mod keys;
mod loader;
pub mod standby;
pub mod table;

pub use catalog::{check_whole, excluded, new_stream, tables};
pub(crate) use catalog::{closed_databases, is_whole};
pub use loader::{BulkLoader, RestoreTarget, everything, silent_ms};

use crate::archive::points::RestorePoint;
use crate::archive::{Archive, ObjectSizes, StoredObject};
use crate::closed_scopes::{CLUSTER, STAGING_TABLE};
use crate::pb::{ArchivePosition, Catalog, Description, Point, Restore, Standby, order};
use crate::replay::{self, KeyMapping, table_span};
use crate::{Error, Result, time_text};
use rangekv_model_redis::layout::keys::DATABASES_DEFAULT;
use std::rc::Rc;

/// The data to restore: a cluster or one database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreScope {
    /// All databases, functions and tables.
    Cluster {
        /// Also Redis's users and DynamoDB's access keys.
        users: bool,
    },
    /// One Redis database.
    Database {
        /// Its number in the archive.
        from: u8,
        /// Its number in the destination.
        to: u8,
    },
}

/// A receiver of a restore's progress and warnings.
pub trait RestoreObserver {
    /// The restore has chosen this point, ms since the Unix epoch. `resumes`: an earlier run has loaded a part of it.
    fn chosen(&self, time_ms: u64, resumes: bool);
    /// As [`ProgressCallback`](crate::environment::ProgressCallback).
    fn progress(&self, _done_bytes: u64, _total_bytes: u64) {}
    /// Something is amiss, and the restore goes on.
    fn warning(&self, _text: &str) {}
}

/// The result of a finished restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreOutcome {
    /// The time of its restore point, ms since the Unix epoch.
    pub time_ms: u64,
    /// Of one database: the keys that are alive, and those that have expired since.
    pub keys: Option<(u64, u64)>,
    /// The names of the tables that it has added.
    pub tables: Vec<String>,
}

impl RestoreScope {
    /// The name of its record in the destination.
    fn name(self) -> String {
        match self {
            RestoreScope::Cluster { .. } => CLUSTER.into(),
            RestoreScope::Database { to, .. } => format!("database {to}"),
        }
    }

    fn what(self) -> String {
        match self {
            RestoreScope::Cluster { .. } => "all data".into(),
            RestoreScope::Database { from, .. } => format!("database {from}"),
        }
    }

    fn mapping(self) -> KeyMapping {
        match self {
            RestoreScope::Cluster { .. } => KeyMapping::Cluster,
            RestoreScope::Database { from, to } => KeyMapping::Database { from, to },
        }
    }

    fn abort_command(self) -> String {
        match self {
            RestoreScope::Cluster { .. } => "`rangekv restore --abort`".into(),
            RestoreScope::Database { to, .. } => {
                format!("`rangekv restore --abort --database {to}`")
            }
        }
    }
}

/// The last point that is not after `at_ms`, if it passes its [checks](Archive::checked_point) and the destination can read its records.
pub async fn find(
    site: RestoreTarget<'_>,
    archive: &Archive,
    at_ms: Option<u64>,
) -> Result<(RestorePoint, ObjectSizes)> {
    let (point, listing) = archive.checked_point(at_ms).await?;
    check_version(site, &point).await?;
    Ok((point, listing))
}

/// The point of this time and place, with its object; `None` if another object has that number by now.
async fn point_at(
    archive: &Archive,
    end: ArchivePosition,
    time_ms: u64,
) -> Result<Option<(Rc<StoredObject>, Point)>> {
    let holder = archive.read(end.object).await?;
    let mut points = holder.object.points.iter().copied();
    let point = points.find(|it| (it.batches, it.time_ms) == (end.batches, time_ms));
    Ok(point.map(|point| (holder, point)))
}

/// The point of an interrupted restore. Its time alone may name another one, because clocks can go back.
async fn find_again(
    site: RestoreTarget<'_>,
    archive: &Archive,
    record: &Restore,
) -> Result<(RestorePoint, ObjectSizes)> {
    let (listing, end) = (archive.list(0).await?, record.end.unwrap_or_default());
    if listing.contains_key(&end.object)
        && let Some((holder, point)) = point_at(archive, end, record.point_ms).await?
    {
        return Ok((archive.complete(&holder, point).await?, listing));
    }
    find(site, archive, Some(record.point_ms)).await
}

/// old-archives-restore
async fn check_version(site: RestoreTarget<'_>, point: &RestorePoint) -> Result<()> {
    let version = site.describe().await?.cluster_version;
    point.check_age()?;
    if version < point.cluster_version {
        return Err(Error::Refused(format!(
            "the backup is of cluster version {}, and this cluster has version {version}: {}",
            point.cluster_version,
            crate::error::FINALIZE
        )));
    }
    Ok(())
}

/// The highest Redis database that the clients of a cluster may select.
pub fn last_database(cluster: &Description) -> u8 {
    u8::try_from(cluster.databases.max(DATABASES_DEFAULT.into()) - 1).unwrap_or(u8::MAX)
}

/// Fails unless the clients of `destination` may select database `to`.
fn check_database(destination: &Description, to: u8) -> Result<()> {
    let (last, needed) = (last_database(destination), u32::from(to) + 1);
    if to > last {
        return Err(Error::Refused(format!(
            "database {to} is out of range: this cluster's limit is database {last}; raise it with CONFIG SET databases {needed}"
        )));
    }
    Ok(())
}

/// Fails unless the clients of `destination` may select the database that `mapping` writes.
pub fn check_layout(destination: &Description, mapping: &KeyMapping) -> Result<()> {
    match mapping {
        KeyMapping::Database { to, .. } => check_database(destination, *to),
        _ => Ok(()),
    }
}

/// Restores a cluster or a database from the last point that is not after `at_ms`. Without a time, that is the newest point, or that of
/// the restore which is taken up.
pub async fn restore(
    site: RestoreTarget<'_>,
    archive: &Archive,
    (part, at_ms): (RestoreScope, Option<u64>),
    observer: &dyn RestoreObserver,
) -> Result<RestoreOutcome> {
    check_layout(&site.describe().await?, &part.mapping())?;
    let earlier = site.record(&part.name()).await?;
    let found = match (at_ms, &earlier) {
        (None, Some(it)) if it.standby.is_none() || it.is_loaded => {
            find_again(site, archive, it).await
        }
        _ => find(site, archive, at_ms).await,
    };
    let earlier = match earlier {
        // The job has written the record meanwhile.
        Some(it) if it.standby.is_some() && found.is_err() => site.record(CLUSTER).await?,
        earlier => earlier,
    };
    let (point, listing) = match (found, earlier.clone()) {
        // A point that is loaded needs no archive: that may be lost with its site.
        (Err(error), Some(mut it))
            if (it.is_whole || it.is_staged)
                && (it.standby.is_none() || it.is_promoted)
                && at_ms.is_none_or(|at_ms| at_ms == it.point_ms) =>
        {
            observer.warning(&error.to_string());
            it.standby = None;
            return finish(site, BulkLoader::take_over(site, CLUSTER, it).await?, part).await;
        }
        (found, _) => found?,
    };
    let source = match part {
        RestoreScope::Database { from, .. } => RestoreScope::Database { from, to: from },
        cluster => cluster,
    };
    let (mapping, source) = (part.mapping(), source.mapping().scope());
    if !archive.is_forced {
        let hint = |why| Error::Refused(format!("{why}, or leave that out with --force"));
        check_whole(&point, &source).map_err(hint)?;
    }
    let lacking = excluded(&point.catalog, &source);
    if let Some(names) = &lacking {
        observer.warning(&format!("left out, because it was being loaded: {names}"));
    }
    let resumes = earlier.as_ref().is_some_and(|it| it.loaded.is_some());
    let mut loader = close(site, part, earlier, &point, None).await?;
    observer.chosen(point.time_ms, resumes);
    if lacking.is_some() && !source.is_cluster {
        (loader.record.loaded, loader.record.point_ms) = (None, point.time_ms);
        loader.note().await?;
        loader.clear(&mapping.scope(), [everything()]).await?;
    } else if !loader.record.is_loaded {
        let progress = |done, all| observer.progress(done, all);
        let found = (&point, &listing);
        loader.load(archive, found, &mapping, &progress).await?;
    }
    finish(site, loader, part).await
}

/// Opens a destination whose point is loaded. It needs no archive, and may be repeated.
async fn finish(
    site: RestoreTarget<'_>,
    mut loader: BulkLoader<'_>,
    part: RestoreScope,
) -> Result<RestoreOutcome> {
    loader.apply_staged().await?;
    let (scope, mut restored) = (part.mapping().scope(), RestoreOutcome::default());
    restored.time_ms = loader.record.point_ms;
    match part {
        RestoreScope::Cluster { users } => {
            let catalog = site.kept_catalog().await?;
            restored.tables = catalog::restore(site, &mut loader, &catalog).await?;
            let added = Catalog {
                users: catalog.users.into_iter().filter(|_| users).collect(),
                databases: catalog.databases,
                ..Catalog::default()
            };
            site.order(order::Kind::AddUsers(added)).await?;
            loader.clear(&scope, [table_span(STAGING_TABLE)]).await?;
        }
        RestoreScope::Database { .. } => {
            let counted = site.count(&scope, true).await?;
            restored.keys = Some((counted.keys, counted.expired));
            // Fails if the restore was aborted meanwhile, which `open` would take for its own earlier try.
            loader.note().await?;
        }
    }
    loader.open().await?;
    Ok(restored)
}

/// Closes the destination, or takes over the `earlier` restore that has closed it.
async fn close<'a>(
    site: RestoreTarget<'a>,
    part: RestoreScope,
    earlier: Option<Restore>,
    point: &RestorePoint,
    standby: Option<Standby>,
) -> Result<BulkLoader<'a>> {
    let name = part.name();
    let is_earlier = |it: &Restore| {
        (it.end.map(replay::order), it.point_ms) < (Some(replay::order(point.end)), point.time_ms)
    };
    let mut record = match earlier {
        Some(it) if (it.archive, &it.what) != (point.archive, &part.what()) => {
            return Err(Error::Refused(format!(
                "the {name} is closed for a restore of {} from another backup or database. Run that command again, or \
                 remove what it has loaded with {}",
                it.what,
                part.abort_command()
            )));
        }
        Some(it) if it.is_loaded && it.point_ms != point.time_ms => {
            let time = time_text(it.point_ms);
            return Err(Error::Refused(format!(
                "the restore of {time} is nearly done: finish it without --at"
            )));
        }
        // `--at '10m ago'` means a later time by now, which may lie after the accident.
        Some(it) if it.standby.is_none() && standby.is_none() && is_earlier(&it) => {
            return Err(Error::Refused(format!(
                "the {name} is being restored to {}, an earlier time. Go on without --at, or give that up with {}",
                time_text(it.point_ms),
                part.abort_command()
            )));
        }
        Some(earlier) => earlier,
        None => {
            // First, so that a mistake does not close what clients use.
            check_empty(site, part).await?;
            Restore {
                scope: Some(part.mapping().scope()),
                archive: point.archive,
                what: part.what(),
                point_ms: point.time_ms,
                end: Some(point.end),
                ..Restore::default()
            }
        }
    };
    record.standby = standby;
    let loader = BulkLoader::take_over(site, &name, record).await?;
    if loader.record.is_checked {
        return Ok(loader);
    }
    loader.confirm_empty(check_empty(site, part)).await
}

async fn check_empty(site: RestoreTarget<'_>, part: RestoreScope) -> Result<()> {
    let scope = part.mapping().scope();
    let mut found = site.some_data(&scope).await?;
    if found.is_none() && scope.is_cluster {
        let table = tables(site).await?.into_iter().find(|it| !it.gone);
        found = table.map(|it| format!("the table {}", it.name));
    }
    let Some(found) = found else { return Ok(()) };
    Err(Error::Refused(match part {
        RestoreScope::Cluster { .. } => format!(
            "the cluster is not empty: it has {found}. Restore into an empty cluster, or restore a part beside what is there, \
             with --database or --table"
        ),
        RestoreScope::Database { to, .. } => {
            format!("database {to} is not empty: it has {found}. Name an empty one with --as")
        }
    }))
}

/// Removes what a restore into the cluster, or into this database, has loaded. Then opens it.
pub async fn abort(site: RestoreTarget<'_>, database: Option<u8>) -> Result<()> {
    site.describe().await?;
    let part = database.map_or(RestoreScope::Cluster { users: false }, |to| {
        RestoreScope::Database { from: to, to }
    });
    let name = part.name();
    let take_over = || async {
        let record = site.record(&name).await?;
        let record = record
            .ok_or_else(|| Error::Refused(format!("no restore of the {name} is under way")))?;
        if record.is_loaded {
            return Err(Error::Refused(
                "the restore is nearly done: run its command again".into(),
            ));
        }
        // Whoever takes it up again must begin anew.
        let record = Restore {
            loaded: None,
            is_whole: false,
            is_staged: false,
            standby: None,
            ..record
        };
        BulkLoader::take_over(site, &name, record).await
    };
    // The first try may only stop a restore that runs (record-never-goes-back).
    let mut loader = site.persist(take_over).await?;
    // Otherwise what is there belongs to clients.
    if loader.record.is_checked {
        let scope = part.mapping().scope();
        loader.clear(&scope, [everything()]).await?;
    }
    loader.open().await
}
