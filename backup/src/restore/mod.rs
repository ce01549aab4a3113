//! Restores a whole cluster, or one Redis database; [`table`] restores one table. Imports use the same records ([`closing`]).
//!
//! 1. Find the restore point, and check that its objects are there.
//! 2. Check that the destination is empty, close it, wait for all stores to confirm that, and check again.
//! 3. Load it (`loader`). A standby goes on to each new point until it is promoted.
//! 4. For a whole cluster: add its tables (`catalog`), and its users if they are wanted.
//! 5. Open the destination. So half a restore never serves.
//!
//! A restore that was interrupted leaves its record in the destination. The same command without `--at` goes on from there.

mod catalog;
pub mod closing;
mod loader;
pub mod table;

pub(crate) use catalog::is_whole;
pub use catalog::{new_stream, tables};
pub use loader::{everything, Loader, Site};

use self::loader::PAUSE_US;
use crate::archive::points::RestorePoint;
use crate::archive::{Archive, Listing};
use crate::closed::CLUSTER;
use crate::outside::Progress;
use crate::pb::{order, Catalog, Restore, Scope};
use crate::replay::Mapping;
use crate::{tailer, time_text, Error};

/// A standby looks for a new restore point this often, µs.
const FOLLOW_EVERY_US: u64 = 4 * PAUSE_US;

/// What is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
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

/// Which restore point is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    /// The newest one, or that of the restore which is taken up.
    Newest,
    /// The last one that is not after this time, ms since the Unix epoch.
    At(u64),
    /// The newest one when the cluster is promoted.
    Promoted,
}

/// Hears how a restore goes.
pub trait Observer {
    /// The restore has chosen this point, ms since the Unix epoch. `resumes`: an earlier run has loaded a part of it.
    fn chosen(&self, time_ms: u64, resumes: bool);
    /// As [`Progress`].
    fn progress(&self, _done_bytes: u64, _total_bytes: u64) {}
    /// A standby has loaded the point of this time, or has met an error. It goes on in both cases.
    fn followed(&self, _result: Result<u64, &Error>) {}
}

/// What a restore has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// The time of its restore point, ms since the Unix epoch.
    pub time_ms: u64,
    /// Of one database: the keys that are alive, and those that have expired since.
    pub keys: Option<(u64, u64)>,
    /// The names of the tables that it has added.
    pub tables: Vec<String>,
}

impl Part {
    /// The name of its record in the destination.
    fn name(self) -> String {
        match self {
            Part::Cluster { .. } => CLUSTER.into(),
            Part::Database { to, .. } => format!("database {to}"),
        }
    }

    fn what(self) -> String {
        match self {
            Part::Cluster { .. } => "all data".into(),
            Part::Database { from, .. } => format!("database {from}"),
        }
    }

    fn mapping(self) -> Mapping {
        match self {
            Part::Cluster { .. } => Mapping::Cluster,
            Part::Database { from, to } => Mapping::Database { from, to },
        }
    }

    fn abort_command(self) -> String {
        match self {
            Part::Cluster { .. } => "`rangekv restore --abort`".into(),
            Part::Database { to, .. } => format!("`rangekv restore --abort --database {to}`"),
        }
    }
}

/// The last point that is not after `at_ms`, if all its objects are there and the destination can read its records.
pub async fn find(
    site: Site<'_>,
    archive: &Archive,
    at_ms: Option<u64>,
) -> Result<(RestorePoint, Listing), Error> {
    let listing = archive.list(0).await?;
    let point = archive.point(&listing, at_ms).await?;
    archive
        .check_listed(&listing, point.start.object, point.end.object)
        .await?;
    check_version(site, &point).await?;
    Ok((point, listing))
}

/// old-archives-restore
async fn check_version(site: Site<'_>, point: &RestorePoint) -> Result<(), Error> {
    let version = tailer::describe(site.destination).await?.cluster_version;
    if version < point.cluster_version {
        return Err(Error::Refused(format!(
            "the backup is of cluster version {}, and this cluster has version {version}: upgrade it first",
            point.cluster_version
        )));
    }
    Ok(())
}

/// Restores a cluster or a database. See the module's documentation.
pub async fn restore(
    site: Site<'_>,
    archive: &Archive,
    (part, when): (Part, When),
    observer: &dyn Observer,
) -> Result<Restored, Error> {
    tailer::describe(site.destination).await?;
    let earlier = site.record(&part.name()).await?;
    let at_ms = match (when, &earlier) {
        (When::At(at_ms), _) => Some(at_ms),
        (When::Newest, Some(earlier)) if !earlier.follows => Some(earlier.point_ms),
        (_, Some(earlier)) if earlier.is_loaded => Some(earlier.point_ms),
        _ => None,
    };
    // A point that is loaded needs no archive: that may be lost with its site.
    let loaded_point = match earlier
        .as_ref()
        .filter(|it| at_ms.is_none_or(|ms| ms == it.point_ms))
    {
        Some(earlier) => site.loaded_point(earlier).await?,
        None => None,
    };
    let (mut point, listing) = match (find(site, archive, at_ms).await, loaded_point) {
        (Ok((point, listing)), _) => (point, Some(listing)),
        (Err(error), Some(point)) => {
            observer.followed(Err(&error));
            (point, None)
        }
        (Err(error), None) => return Err(error),
    };
    if matches!(part, Part::Database { from, .. } if point.catalog.closed_databases & 1 << from != 0)
    {
        let (what, time) = (part.what(), time_text(point.time_ms));
        return Err(Error::Refused(format!(
            "{what} was itself being restored at {time}: choose another time"
        )));
    }
    let resumes = earlier.as_ref().is_some_and(|it| it.loaded.is_some());
    let mut loader = close(site, part, earlier, &point, when).await?;
    observer.chosen(point.time_ms, resumes);

    let (mapping, progress): (_, Progress<'_>) =
        (part.mapping(), &|done, all| observer.progress(done, all));
    if !loader.record.is_loaded {
        let loaded = match &listing {
            Some(listing) => {
                loader
                    .load(archive, (&point, listing), &mapping, progress)
                    .await
            }
            None => {
                loader.reached_ms = Some(point.time_ms);
                Ok(())
            }
        };
        if when == When::Promoted {
            point = follow(site, archive, &mut loader, (point, loaded), observer).await?;
        } else {
            loaded?;
        }
    }
    let mut restored = Restored {
        time_ms: point.time_ms,
        ..Restored::default()
    };
    match part {
        Part::Cluster { users } => {
            restored.tables = catalog::restore(site, &mut loader, &point.catalog).await?;
            if users {
                let users = Catalog {
                    users: point.catalog.users,
                    ..Catalog::default()
                };
                site.order(order::Kind::AddUsers(users)).await?;
            }
        }
        Part::Database { .. } => {
            let counted = site.count(&mapping.scope(), true).await?;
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
    site: Site<'a>,
    part: Part,
    earlier: Option<Restore>,
    point: &RestorePoint,
    when: When,
) -> Result<Loader<'a>, Error> {
    let (name, scope) = (part.name(), part.mapping().scope());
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
        Some(it) if !it.follows && when != When::Promoted && it.point_ms < point.time_ms => {
            return Err(Error::Refused(format!(
                "the {name} is being restored to {}, an earlier time. Go on without --at, or give that up with {}",
                time_text(it.point_ms),
                part.abort_command()
            )));
        }
        Some(earlier) => earlier,
        None => {
            // First, so that a mistake does not close what clients use.
            check_empty(site, part, &scope).await?;
            Restore {
                scope: Some(scope.clone()),
                archive: point.archive,
                what: part.what(),
                point_ms: point.time_ms,
                ..Restore::default()
            }
        }
    };
    record.follows = when == When::Promoted;
    let mut loader = Loader::take_over(site, &name, record).await?;
    if !loader.record.is_checked {
        let checked = async {
            loader.confirm().await?;
            check_empty(site, part, &scope).await
        };
        if let Err(error) = checked.await {
            loader.open().await?;
            return Err(error);
        }
        loader.record.is_checked = true;
    }
    Ok(loader)
}

async fn check_empty(site: Site<'_>, part: Part, scope: &Scope) -> Result<(), Error> {
    let mut found = site.some_data(scope).await?;
    if found.is_none() && scope.is_cluster {
        let mut tables = catalog::tables(site).await?.into_iter();
        found = tables
            .find(|it| !it.gone)
            .map(|it| format!("the table {}", it.name));
    }
    let Some(found) = found else { return Ok(()) };
    Err(Error::Refused(match part {
        Part::Cluster { .. } => format!(
            "the cluster is not empty: it has {found}. Restore into an empty cluster, or restore a part beside what is there, \
             with --database or --table"
        ),
        Part::Database { to, .. } => format!("database {to} is not empty: it has {found}. Name an empty one with --as"),
    }))
}

/// Loads each new restore point until the cluster is promoted, and returns the last one. `loaded` says how the load of `point` has
/// ended. A promotion does not need the archive, unless a point is loaded only in part.
async fn follow(
    site: Site<'_>,
    archive: &Archive,
    loader: &mut Loader<'_>,
    (mut point, mut loaded): (RestorePoint, Result<(), Error>),
    observer: &dyn Observer,
) -> Result<RestorePoint, Error> {
    let (mut reported, mut is_last_look) = (None, false);
    loop {
        // The archive may have a newer point, which only a fault of this cluster has kept from being loaded.
        is_last_look &= !matches!(loaded, Err(Error::Cluster(_)));
        let news = loaded.map(|()| point.time_ms);
        if reported.as_ref() != Some(&news) {
            observer.followed(news.as_ref().copied());
        }
        reported = Some(news);
        if is_last_look && loader.reached_ms == Some(point.time_ms) {
            loader.record.point_ms = point.time_ms;
            return Ok(point);
        }
        site.world.sleep(FOLLOW_EVERY_US).await;
        loaded = match loader.note().await {
            Ok(()) => {
                is_last_look = loader.record.is_promoted;
                load_newest(site, archive, loader, &mut point).await
            }
            Err(error) if error.is_passing() => Err(error),
            Err(taken_over) => return Err(taken_over),
        };
    }
}

/// Goes on from `point`, which need not be loaded completely, to the newest one.
async fn load_newest(
    site: Site<'_>,
    archive: &Archive,
    loader: &mut Loader<'_>,
    point: &mut RestorePoint,
) -> Result<(), Error> {
    let listing = archive.list(point.end.object.saturating_sub(1)).await?;
    let newest = archive.point(&listing, None).await?;
    if newest.archive != point.archive {
        return Err(Error::Refused(format!(
            "{} holds another archive by now",
            archive.name()
        )));
    }
    if loader.reached_ms != Some(newest.time_ms) {
        check_version(site, &newest).await?;
        loader
            .load(archive, (&newest, &listing), &Mapping::Cluster, &|_, _| {})
            .await?;
    }
    *point = newest;
    Ok(())
}

/// Removes what a restore into the cluster, or into this database, has loaded. Then opens it.
pub async fn abort(site: Site<'_>, database: Option<u8>) -> Result<(), Error> {
    tailer::describe(site.destination).await?;
    let part = database.map_or(Part::Cluster { users: false }, |to| Part::Database {
        from: to,
        to,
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
            catalog_checksum: Default::default(),
            ..record
        };
        Loader::take_over(site, &name, record).await
    };
    // The first try may only stop a restore that runs (record-never-goes-back).
    let mut loader = site.persist(take_over).await?;
    // Otherwise what is there belongs to clients.
    if loader.record.is_checked {
        loader
            .clear(&part.mapping().scope(), [everything()])
            .await?;
    }
    loader.open().await
}
