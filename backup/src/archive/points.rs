//! Finds the restore points of an archive.
//!
//! Each object lists the windows of all points up to it. So the newest object says what can be restored, and a binary search
//! over one window finds the point for a time.

use super::contents::{as_of, doubt, verifications_of};
use super::{Archive, ObjectSizes, SEARCH_READS_MAX, StoredObject};
use crate::pb::{ArchivePosition, Catalog, Checksums, Object, Point, Verification, Window};
use crate::replay::order;
use crate::{Error, Result, checksums, time_text};
use rangekv_proto::ClusterVersion;
use std::rc::Rc;

/// Points are a second apart. So no unreadable object hides a better point for a time than one that is this near, ms.
const NEAR_MS: u64 = 1_000;

/// A point that is further before the wanted time is worth a warning, ms.
pub(super) const FAR_MS: u64 = 3_000;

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

impl RestorePoint {
    /// Fails if this program can't read the point's records (old-archives-restore).
    pub fn check_age(&self) -> Result<()> {
        let version = ClusterVersion(self.cluster_version);
        let oldest = ClusterVersion::OLDEST_RESTORED;
        if version < oldest {
            return Err(Error::Refused(format!(
                "the point of {} is of cluster version {version}, and this program reads points from version {oldest} on: use release 0.2.0 for it",
                time_text(self.time_ms)
            )));
        }
        Ok(())
    }
}

/// An object that can't be read: its number and its fault.
type UnreadableObject = Option<(u64, String)>;

/// The windows that span `at_ms`, if there are several.
fn overlapping(windows: &[Window], at_ms: u64) -> Vec<&Window> {
    let covers = |it: &&Window| (it.first_ms..=it.last_ms).contains(&at_ms);
    let found = Vec::from_iter(windows.iter().filter(covers));
    if found.len() > 1 { found } else { Vec::new() }
}

/// The last point of `window` in `object` that is not after `at_ms`. If the clocks went back, other points of the object have such times too.
fn last_point(object: &Object, window: &Window, at_ms: u64) -> Option<Point> {
    let last_ms = as_of(object, window).unwrap_or(window).last_ms;
    let mut runs = object.points.chunk_by(|a, b| a.time_ms < b.time_ms);
    let run = runs.rfind(|run| run.iter().any(|it| it.time_ms == last_ms))?;
    let times = window.first_ms..=window.last_ms.min(at_ms);
    run.iter().rfind(|it| times.contains(&it.time_ms)).copied()
}

impl Archive {
    /// As [`point`](Self::point), for a restore or an export. Fails unless the point is [listed](super::contents), and the objects give the
    /// last checksums that the cluster has stored before it. That reads them all once. A [forced](Self::forced) point only needs its objects.
    pub async fn checked_point(&self, at_ms: Option<u64>) -> Result<(RestorePoint, ObjectSizes)> {
        let listing = self.list(0).await?;
        let (newest, _) = self.newest_readable(&listing).await?;
        let (index, point) = (&newest.object, self.point(&listing, at_ms).await?);
        point.check_age()?;
        let (first, last) = (point.start.object, point.end.object);
        let time = time_text(point.time_ms);
        if let Some((number, fault)) = self.first_fault(index, &listing, first..=last).await? {
            return Err(self.fault(number, fault).await);
        }
        if let Some(at_ms) = at_ms {
            let (at, early_ms) = (time_text(at_ms), at_ms - point.time_ms);
            if early_ms > FAR_MS {
                (self.warn)(format!(
                    "{at} lies in a gap of the backup: the last point before it is {time}, {} s earlier",
                    early_ms / 1_000
                ));
            }
            if !overlapping(&index.windows, at_ms).is_empty() {
                (self.warn)(format!(
                    "the cluster's clocks have shown {at} more than once: this is the last point with exactly that time, or else the one in the longest run of points"
                ));
            }
        }
        if self.is_forced {
            return Ok((point, listing));
        }
        let mut is_wrong = doubt(index, first).is_some_and(|(bad, _)| bad <= last);
        match self.checksums(index, &point).await? {
            _ if is_wrong => {}
            Some((verification, sums)) => {
                let compared = checksums::compare(self, verification, &sums, None).await?;
                is_wrong = compared.has_failed;
            }
            None => (self.warn)(format!(
                "the archive has no checksums of the cluster for the point of {time}"
            )),
        }
        if is_wrong {
            return Err(Error::Refused(format!(
                "the backup with the point of {time} differs from the cluster's checksums. Choose a time that `rangekv backup list` shows, \
                 or restore it all the same with --force"
            )));
        }
        Ok((point, listing))
    }

    /// The last checksums on the way to `point` that can be read.
    pub(crate) async fn checksums(
        &self,
        index: &Object,
        point: &RestorePoint,
    ) -> Result<Option<(Verification, Checksums)>> {
        let verifications = verifications_of(index, point.start.object);
        let verifications =
            Vec::from_iter(verifications.filter(|it| it.end.map(order) <= Some(order(point.end))));
        for verification in verifications.into_iter().rev() {
            let holder = self.try_read_own(index, verification.object).await?;
            if let Some(checksums) = holder.ok().and_then(|it| it.object.checksums.clone()) {
                return Ok(Some((*verification, checksums)));
            }
        }
        Ok(None)
    }

    /// The last point that is not after `at_ms`, or the newest one. `listing` has at least the newest object.
    pub async fn point(&self, listing: &ObjectSizes, at_ms: Option<u64>) -> Result<RestorePoint> {
        if let Some(chosen) = self.chosen.as_ref().filter(|it| Some(it.time_ms) == at_ms) {
            return Ok(chosen.clone());
        }
        let at_ms = at_ms.unwrap_or(u64::MAX);
        let (newest, mut unreadable) = self.newest_readable(listing).await?;
        let windows = &newest.object.windows;
        // Wrong clocks make windows that are out of order, or overlap. They are seldom wrong for long.
        let earlier = windows.iter().filter(|it| it.first_ms <= at_ms);
        let mut nearest =
            earlier.max_by_key(|it| (it.last_ms.min(at_ms), it.last_ms.abs_diff(it.first_ms)));
        // A job names its point by the exact time, so that point counts before a longer window.
        for window in overlapping(windows, at_ms) {
            if let (Some(holder), _) = self.search(window, at_ms).await?
                && let Ok(holder) = self.try_read(holder).await?
                && last_point(&holder.object, window, at_ms).is_some_and(|it| it.time_ms == at_ms)
            {
                nearest = Some(window);
            }
        }
        let Some(window) = windows.last().filter(|_| at_ms == u64::MAX).or(nearest) else {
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
            found = last_point(&holder.object, window, at_ms).map(|point| (holder, point));
        }
        match (found, unreadable) {
            (Some((holder, point)), None) => self.complete(&holder, point).await,
            (Some((holder, point)), _) if at_ms - point.time_ms < NEAR_MS => {
                self.complete(&holder, point).await
            }
            (_, Some((number, fault))) => Err(self.fault(number, fault).await),
            (None, None) => {
                let fault = "is damaged: it lacks a restore point".into();
                let number = holder.unwrap_or(window.last_object);
                Err(self.fault(number, fault).await)
            }
        }
    }

    /// The newest object that can be read, and the one behind it if that can't.
    pub(super) async fn newest_readable(
        &self,
        listing: &ObjectSizes,
    ) -> Result<(Rc<StoredObject>, UnreadableObject)> {
        let (mut newest, mut behind) = (None, None);
        for number in listing.keys().rev().take(SEARCH_READS_MAX) {
            match self.try_read(*number).await? {
                Ok(stored) => return Ok((stored, behind)),
                Err(fault) => behind = Some((*number, fault)),
            }
            newest = newest.or(behind.clone());
        }
        let empty = || Error::Refused(format!("there is no backup in {}", self.name()));
        let (number, fault) = newest.ok_or_else(empty)?;
        Err(self.fault(number, fault).await)
    }

    /// The object with the last point of `window` that is not after `at_ms`, and the unreadable object that may hide a later
    /// such point. No point of the window behind an unreadable object can be restored.
    async fn search(&self, window: &Window, at_ms: u64) -> Result<(Option<u64>, UnreadableObject)> {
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
            let near = last_point(&object.object, window, at_ms);
            match (near, as_of(&object.object, window)) {
                (_, None) => low = middle + 1,
                (_, Some(last)) if last.last_ms <= at_ms => {
                    (low, holder) = (middle + 1, Some(last.last_object));
                }
                (Some(_), _) => return Ok((Some(middle), None)),
                _ => (high, unreadable) = (middle, None),
            }
        }
        Ok((holder, unreadable))
    }

    /// Adds its catalog to a point of `holder`.
    pub async fn complete(&self, holder: &StoredObject, point: Point) -> Result<RestorePoint> {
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
