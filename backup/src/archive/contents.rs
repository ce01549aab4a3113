//! Says which points of an archive can be restored, without reading all objects, and removes old ones.
//!
//! Invariants:
//! - listed-means-restorable: no point is listed that needs an object which is missing, is cut short, has a key that the reader lacks, or
//!   in which a writer has found damage. Nor is one that lies between a verification that has succeeded and one that has failed, or later.
//! - sound-full-backup-stays: objects are removed only before a full backup that is verified, has no fault and was just read, oldest first. That needs no
//!   write, so a full target can be freed.

use super::{Archive, ObjectSizes, REPLACED, StoredObject, name_of, object_codec};
use crate::pb::{Object, Verification, Window};
use crate::{Error, Result, time_text};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Objects that are removed at the same time.
const DELETES_MAX: usize = 16;

/// The restore points and the faults of an archive.
#[derive(Clone)]
pub struct ArchiveContents {
    /// The newest object that can be read.
    pub newest: Rc<StoredObject>,
    /// The points that can be restored, oldest first.
    pub windows: Vec<Window>,
    /// By the first objects of full backups: the first bad object that follows, and its fault.
    pub faults: BTreeMap<u64, (u64, String)>,
    /// All objects.
    pub listing: ObjectSizes,
}

impl ArchiveContents {
    /// The first object of the newest full backup that has points, sound or not; 0 = there is none.
    pub fn newest_full_backup(&self) -> u64 {
        let windows = &self.newest.object.windows;
        windows.last().map_or(0, |it| it.full_backup)
    }

    /// The first object of the oldest full backup that retention has not given up; 0 = there is no point.
    pub fn first_needed(&self) -> u64 {
        let windows = unpruned(&self.newest.object, &self.listing);
        windows.map(|it| it.full_backup).min().unwrap_or(0)
    }
}

/// The verifications of a full backup that have succeeded, oldest first.
pub fn verifications_of(index: &Object, full_backup: u64) -> impl Iterator<Item = &Verification> {
    let all = index.verifications.iter();
    all.filter(move |it| it.full_backup == full_backup && !it.has_failed)
}

/// Whether the objects before this full backup may go (sound-full-backup-stays).
pub(crate) fn is_sound(
    index: &Object,
    faults: &BTreeMap<u64, (u64, String)>,
    full_backup: u64,
) -> bool {
    !faults.contains_key(&full_backup) && verifications_of(index, full_backup).next().is_some()
}

/// If a verification of this full backup has failed: the first object whose points are in doubt, and its fault.
pub(super) fn doubt(index: &Object, full_backup: u64) -> Option<(u64, String)> {
    let mut all = index.verifications.iter();
    let failed = all.find(|it| it.full_backup == full_backup && it.has_failed)?;
    let whole = verifications_of(index, full_backup).filter(|it| it.percent == 100);
    let verified = whole.last().and_then(|it| it.end);
    let fault = format!(
        "or a later one is wrong: the point of {} differs from the cluster's checksums",
        time_text(failed.time_ms)
    );
    Some((verified.map_or(full_backup, |it| it.object + 1), fault))
}

/// `window`, as far as it had grown when `object` was written.
pub(super) fn as_of<'a>(object: &'a Object, window: &Window) -> Option<&'a Window> {
    let start = |it: &Window| (it.full_backup, it.first_ms, it.uptime_ms);
    object.windows.iter().rfind(|it| start(it) == start(window))
}

impl Archive {
    /// Reads the newest object, and a few for each fault. Fails if none can be read.
    pub async fn contents(&self) -> Result<ArchiveContents> {
        let listing = self.list(0).await?;
        let (newest, unreadable) = self.newest_readable(&listing).await?;
        let mut faults = self.faults(&newest.object, &listing).await?;
        if let Some(fault) = unreadable {
            let last = newest.object.windows.last().map_or(0, |it| it.full_backup);
            faults.entry(last).or_insert(fault);
        }
        let mut windows = Vec::new();
        for window in unpruned(&newest.object, &listing) {
            match faults.get(&window.full_backup).map(|(bad, _)| *bad) {
                Some(bad) if bad <= window.last_object => {
                    let before = self.try_read(bad.saturating_sub(1)).await?;
                    if let Ok(before) = before {
                        windows.extend(as_of(&before.object, window));
                    }
                }
                _ => windows.push(*window),
            }
        }
        Ok(ArchiveContents {
            newest,
            windows,
            faults,
            listing,
        })
    }

    /// As in [`ArchiveContents`], for the windows of `index`.
    pub(crate) async fn faults(
        &self,
        index: &Object,
        listing: &ObjectSizes,
    ) -> Result<BTreeMap<u64, (u64, String)>> {
        let ends = unpruned(index, listing).map(|it| (it.full_backup, it.last_object));
        let mut faults = BTreeMap::new();
        for (first, last) in BTreeMap::from_iter(ends) {
            let fault = self.first_fault(index, listing, first..=last).await?;
            let earliest = fault.into_iter().chain(doubt(index, first)).min();
            faults.extend(earliest.map(|it| (first, it)));
        }
        Ok(faults)
    }

    /// The first of these objects that `listing` and `index` show to be unreadable, and its fault.
    pub(crate) async fn first_fault(
        &self,
        index: &Object,
        listing: &ObjectSizes,
        numbers: std::ops::RangeInclusive<u64>,
    ) -> Result<Option<(u64, String)>> {
        for number in numbers.clone() {
            let bytes = listing.get(&number).unwrap_or(&0);
            let key = index.keys.range(..=number).next_back();
            let is_suspect = key.is_some_and(|(_, id)| {
                self.keys.find(*id).is_err() || !bytes.is_multiple_of(object_codec::SIZE_UNIT)
            });
            // Somebody may have put a sound copy back.
            if is_suspect || *bytes == 0 || index.damaged.contains(&number) {
                let checksum = match self.try_read_own(index, number).await? {
                    Ok(stored) => stored.checksum.clone(),
                    Err(fault) => return Ok(Some((number, fault))),
                };
                if number < *numbers.end() {
                    let next = self.try_read(number + 1).await?;
                    if next.is_ok_and(|it| it.object.previous != checksum) {
                        return Ok(Some((number, REPLACED.into())));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Removes the objects before the full backup that begins at `kept` (sound-full-backup-stays).
    pub async fn remove_before(&self, listing: &ObjectSizes, kept: u64) -> Result<()> {
        let old = listing.range(..kept).map(|(number, _)| name_of(*number));
        let deletes = stream::iter(old).map(|name| self.target.delete(&name));
        let deleted = deletes.buffered(DELETES_MAX).try_collect().await;
        deleted.map_err(Error::Target)
    }
}

/// The windows of `index`, without those of the oldest full backups if nothing is left of them.
pub(crate) fn unpruned<'a>(
    index: &'a Object,
    listing: &ObjectSizes,
) -> impl Iterator<Item = &'a Window> {
    let windows = index.windows.iter();
    let mut firsts = windows.clone().map(|it| it.full_backup);
    let oldest = firsts.rfind(|first| listing.range(..first).next().is_none());
    windows.filter(move |it| it.full_backup >= oldest.unwrap_or(0))
}
