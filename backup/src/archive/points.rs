//! Finds the restore points of an archive.
//!
//! Each object lists the windows of all points up to it. So the newest object says what can be restored, and a binary search
//! over one window finds the point for a time.

use super::{Archive, Listing, Stored, MISSING, SEARCH_READS_MAX};
use crate::pb::{ArchivePosition, Catalog, Point, Window};
use crate::{time_text, Error};
use std::rc::Rc;

/// Points are a second apart. So no unreadable object hides a better point for a time than one that is this near, ms.
const NEAR_MS: u64 = 1_000;

/// A restore point, with all that a restore must know beforehand.
#[derive(Clone, Debug)]
pub struct RestorePoint {
    /// The random number of its archive.
    pub archive: u64,
    /// The id of the cluster that it shows.
    pub cluster: u64,
    /// The version of that cluster.
    pub cluster_version: u32,
    /// Milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Where its full backup begins.
    pub start: ArchivePosition,
    /// The place of the point itself.
    pub end: ArchivePosition,
    /// Tables and users.
    pub catalog: Catalog,
}

/// What an archive has.
pub struct Contents {
    /// The id of the cluster that it shows.
    pub cluster: u64,
    /// Oldest first.
    pub windows: Vec<Window>,
    /// All objects.
    pub listing: Listing,
}

/// An object that can't be read: its number and its fault.
type Unreadable = Option<(u64, String)>;

impl Archive {
    /// Reads the newest object. Fails if there is none.
    pub async fn contents(&self) -> Result<Contents, Error> {
        let listing = self.list(0).await?;
        let newest = listing.keys().next_back().ok_or_else(|| self.is_empty())?;
        let newest = self.read(*newest).await?;
        Ok(Contents {
            cluster: newest.object.cluster,
            windows: newest.object.windows.clone(),
            listing,
        })
    }

    /// Fails unless `listing` has all objects from `first` to `last`.
    pub async fn check_listed(
        &self,
        listing: &Listing,
        first: u64,
        last: u64,
    ) -> Result<(), Error> {
        match (first..=last).find(|number| !listing.contains_key(number)) {
            Some(number) => Err(self.fault(number, MISSING.into()).await),
            None => Ok(()),
        }
    }

    /// The last point that is not after `at_ms`, or the newest one. `listing` has at least the newest object.
    pub async fn point(
        &self,
        listing: &Listing,
        at_ms: Option<u64>,
    ) -> Result<RestorePoint, Error> {
        let at_ms = at_ms.unwrap_or(u64::MAX);
        let (newest, mut unreadable) = self.newest_readable(listing).await?;
        let windows = &newest.object.windows;
        let Some(window) = windows.iter().rev().find(|it| it.first_ms <= at_ms) else {
            return Err(match (windows.first(), unreadable) {
                (Some(oldest), _) => Error::Refused(format!(
                    "{} has no restore point at or before {}. Its oldest one is {}",
                    self.name(),
                    time_text(at_ms),
                    time_text(oldest.first_ms)
                )),
                (None, Some((number, fault))) => self.fault(number, fault).await,
                (None, None) => Error::Refused(format!(
                    "{} has no restore point yet: its first backup is not complete",
                    self.name()
                )),
            });
        };
        if Some(window) != windows.last() {
            unreadable = None;
        }
        let mut holder = Some(window.last_object);
        if at_ms < window.last_ms {
            (holder, unreadable) = self.search(window, at_ms).await?;
        }
        let mut found = None;
        if let Some(holder) = holder {
            let holder = self.read(holder).await?;
            let mut points = holder.object.points.iter().rev();
            let point = points.find(|point| point.time_ms <= at_ms).copied();
            found = point.map(|point| (holder, point));
        }
        match (found, unreadable) {
            (Some((holder, point)), None) => self.complete(&holder, point).await,
            (Some((holder, point)), _) if at_ms - point.time_ms < NEAR_MS => {
                self.complete(&holder, point).await
            }
            (_, Some((number, fault))) => Err(self.fault(number, fault).await),
            (None, None) => {
                let fault = "is damaged: it lacks a restore point".into();
                Err(self
                    .fault(holder.unwrap_or(window.last_object), fault)
                    .await)
            }
        }
    }

    fn is_empty(&self) -> Error {
        Error::Refused(format!("there is no backup in {}", self.name()))
    }

    /// The newest object that can be read, and the one behind it if that can't.
    async fn newest_readable(&self, listing: &Listing) -> Result<(Rc<Stored>, Unreadable), Error> {
        let (mut newest, mut behind) = (None, None);
        for number in listing.keys().rev().take(SEARCH_READS_MAX) {
            match self.try_read(*number).await? {
                Ok(stored) => return Ok((stored, behind)),
                Err(fault) => behind = Some((*number, fault)),
            }
            newest = newest.or(behind.clone());
        }
        let (number, fault) = newest.ok_or_else(|| self.is_empty())?;
        Err(self.fault(number, fault).await)
    }

    /// The object with the last point of `window` that is not after `at_ms`, and the unreadable object that may hide a later
    /// such point. No point of the window behind an unreadable object can be restored.
    async fn search(
        &self,
        window: &Window,
        at_ms: u64,
    ) -> Result<(Option<u64>, Unreadable), Error> {
        let (mut low, mut high) = (window.full_backup, window.last_object + 1);
        let (mut holder, mut unreadable) = (None, None);
        while low < high {
            let middle = low + (high - low) / 2;
            let object = match self.try_read(middle).await? {
                Ok(stored) => stored,
                Err(fault) => {
                    (high, unreadable) = (middle, Some((middle, fault)));
                    continue;
                }
            };
            let (first, last) = (object.object.points.first(), object.object.windows.last());
            match (first, last) {
                (_, None) => low = middle + 1,
                (_, Some(last)) if last.last_ms <= at_ms => {
                    (low, holder) = (middle + 1, Some(last.last_object));
                }
                (Some(first), _) if first.time_ms <= at_ms => return Ok((Some(middle), None)),
                _ => (high, unreadable) = (middle, None),
            }
        }
        Ok((holder, unreadable))
    }

    /// Adds its catalog to a point of `holder`.
    pub async fn complete(&self, holder: &Stored, point: Point) -> Result<RestorePoint, Error> {
        let with_catalog = self.read(point.catalog_object).await?;
        let Some(catalog) = with_catalog.object.catalogs.get(point.catalog as usize) else {
            let fault = "is damaged: it lacks a catalog".into();
            return Err(self.fault(point.catalog_object, fault).await);
        };
        Ok(RestorePoint {
            archive: holder.object.archive,
            cluster: holder.object.cluster,
            cluster_version: point.cluster_version,
            time_ms: point.time_ms,
            start: ArchivePosition {
                object: point.full_backup,
                batches: 0,
            },
            end: ArchivePosition {
                object: holder.object.number,
                batches: point.batches,
            },
            catalog: catalog.clone(),
        })
    }
}
