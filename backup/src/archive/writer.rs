//! Appends objects to an archive.
//!
//! Invariants:
//! - created-once: objects are created in order, only if their name is free, and never changed. A writer that loses the race
//!   for a name stops.
//! - one-cluster-one-archive: all objects of an archive come from one cluster.
//! - lost-archive-stays-lost: a writer that [expects](Archive::expecting) an archive begins no other one, and gives no object a number that
//!   it knows to have been used.

use super::{Archive, DAMAGED, MARKER, SEARCH_READS_MAX, name_of, object_codec};
use crate::deletions::DELETIONS_MAX;
use crate::environment::BackupEnvironment;
use crate::pb::{
    ArchivePosition, Batch, Catalog, Checkpoint, Checksums, Deletion, Object, Point, PointId, Span,
    Verification, Window,
};
use crate::{Error, Result, writes};
use bytes::Bytes;
use rangekv_store::bugs::{self, Bug};
use std::rc::Rc;

const MARKER_TEXT: &str = "This is a backup of a RangeKV cluster. `rangekv backup list --from` shows what it has.\n\
    The numbered files build on each other: don't remove or change any of them.\n";

/// Points that are further apart have a gap between them, and lie in different windows, ms.
pub const GAP_MS: u64 = 10_000;

/// Appends objects to an archive, in the order of their numbers.
pub struct ArchiveWriter {
    archive: Rc<Archive>,
    world: Rc<dyn BackupEnvironment>,
    /// The archive's uptime, less the time of `world`, ms.
    clock_ms: u64,
    /// The next object, without its last batch.
    open: Object,
    /// The last batch: the spans that it clears, and its writes.
    batch: (Vec<Span>, Vec<u8>),
    /// Of the batches in `open`.
    bytes: usize,
    /// The object before `open` and its [index](Self::index), until it is known to be stored.
    sealed: Option<(Bytes, Object)>,
    /// The index of the newest stored object.
    stored: Object,
    /// The last catalog, the object that has it, and its place there.
    catalog: Option<(Catalog, u64, u32)>,
}

impl ArchiveWriter {
    /// Prepares to write behind the archive's newest object. Also returns that object's checkpoint, unless it is lost. `name` says who writes.
    pub async fn open(
        archive: Rc<Archive>,
        world: Rc<dyn BackupEnvironment>,
        cluster: u64,
        name: String,
    ) -> Result<(ArchiveWriter, Option<Checkpoint>)> {
        let mut open = Object {
            archive: world.random() as u64,
            cluster,
            number: 1,
            writer: name,
            ..Object::default()
        };
        let mut checkpoint = None;
        let (expected, known) = archive.expected;
        let after = known.saturating_sub(SEARCH_READS_MAX as u64);
        let mut listing = archive.list(after).await?;
        if listing.is_empty() && known != 0 {
            listing = archive.list(0).await?;
        }
        if let Some(&last) = listing.keys().next_back() {
            let (newest, unreadable) = archive.newest_readable(&listing).await?;
            // Another key or a newer program may read it, and its points must not be forgotten.
            if let Some((number, fault)) = unreadable.filter(|it| !it.1.starts_with(DAMAGED)) {
                return Err(archive.fault(number, fault).await);
            }
            let number = newest.object.number;
            // one-cluster-one-archive
            if newest.object.cluster != cluster {
                let fault = format!(
                    "is of cluster {:016x}, and this is cluster {cluster:016x}: give each cluster a place of its own",
                    newest.object.cluster
                );
                return Err(archive.foreign(number, fault).await);
            }
            open = Object {
                number: last.max(known) + 1,
                previous: newest.checksum.clone(),
                writer: open.writer,
                ..newest.object.clone()
            };
            checkpoint = open.checkpoint.take().filter(|_| open.number == number + 1);
            keep_index(&mut open);
            archive.last.take();
        }
        // lost-archive-stays-lost
        let lost = || {
            Error::Refused(format!(
                "{} has lost the archive that it held, or is a new target. Mount it or put it back, or begin a new archive with `rangekv backup reset`",
                archive.name()
            ))
        };
        if expected != 0 && expected != open.archive {
            return Err(lost());
        }
        if open.keys.values().next_back() != Some(&archive.keys.id()) {
            open.keys.insert(open.number, archive.keys.id());
        }
        // A target that is full refuses the marker too, and only a writer frees it.
        let marker = || archive.target.create(MARKER, MARKER_TEXT.into());
        let is_new = match marker().await {
            Err(_) if open.number > 1 => false,
            created => created.map_err(Error::Target)?,
        };
        // The marker may have been missing because the whole archive has gone since it was read.
        if is_new && open.number > 1 && archive.list(0).await?.is_empty() {
            archive.target.delete(MARKER).await.map_err(Error::Target)?;
            return Err(lost());
        }
        if is_new && marker().await.map_err(Error::Target)? {
            archive.target.delete(MARKER).await.map_err(Error::Target)?;
            return Err(Error::Refused(format!(
                "{} has created one object twice. An archive needs conditional writes (If-None-Match)",
                archive.name()
            )));
        }
        let writer = ArchiveWriter {
            archive,
            clock_ms: open.uptime_ms.wrapping_sub(world.now_us() / 1_000),
            world,
            stored: open.clone(),
            open,
            batch: Default::default(),
            bytes: 0,
            sealed: None,
            catalog: None,
        };
        Ok((writer, checkpoint))
    }

    /// The number of the object that takes the next batch.
    pub fn number(&self) -> u64 {
        self.open.number
    }

    /// The bytes of its batches so far.
    pub fn bytes(&self) -> usize {
        self.bytes + self.batch.1.len()
    }

    /// The windows of the points that are stored, oldest first.
    pub fn stored(&self) -> &[Window] {
        &self.stored.windows
    }

    /// What the newest stored object says of the whole archive. Its `number` is that of the next object.
    pub fn index(&self) -> &Object {
        &self.stored
    }

    /// See [`Object::uptime_ms`]. Retention goes by this time, which no clock that jumps can hasten.
    pub fn uptime_ms(&self) -> u64 {
        self.clock_ms.wrapping_add(self.world.now_us() / 1_000)
    }

    /// Makes the uptime at least `least_ms`.
    pub fn raise_uptime(&mut self, least_ms: u64) {
        let lacking_ms = least_ms.saturating_sub(self.uptime_ms());
        self.clock_ms = self.clock_ms.wrapping_add(lacking_ms);
    }

    /// The place of a point that was just appended.
    pub fn position(&self) -> ArchivePosition {
        ArchivePosition {
            object: self.number(),
            batches: self.open.batches.len() as u32,
        }
    }

    /// The time of the newest point, whether it is stored or not; 0 = there is none.
    pub fn newest_ms(&self) -> u64 {
        self.open.windows.last().map_or(0, |window| window.last_ms)
    }

    /// Appends the removal of all records of a span.
    pub fn clear(&mut self, span: Span) {
        if !self.batch.1.is_empty() {
            self.end_batch();
        }
        self.bytes += span.start.len() + span.end.len();
        self.batch.0.push(span);
    }

    /// Appends a write.
    pub fn write(&mut self, key: &[u8], value: Option<&[u8]>) {
        writes::put(&mut self.batch.1, key, value);
    }

    /// Appends a page: `span` has these records, and no others. See [`Batch::of_full_backup`].
    pub fn page(&mut self, span: Span, writes: Bytes, of_full_backup: u64) {
        self.end_batch();
        self.bytes += span.start.len() + span.end.len() + writes.len();
        self.open.batches.push(Batch {
            cleared: vec![span],
            writes,
            of_full_backup,
        });
    }

    /// Appends a restore point. Its time is at least `time_ms`, and behind that of the last one unless the clocks have jumped back.
    pub fn point(
        &mut self,
        time_ms: u64,
        full_backup: u64,
        cluster_version: u32,
        catalog: Catalog,
    ) {
        self.end_batch();
        let (number, uptime_ms) = (self.number(), self.uptime_ms());
        let is_near = time_ms.abs_diff(self.newest_ms()) <= GAP_MS;
        let time_ms = time_ms.max(if is_near { self.newest_ms() + 1 } else { 0 });
        let known = self.catalog.take();
        let known = known.filter(|(last, object, _)| *last == catalog && *object >= full_backup);
        let (_, catalog_object, catalog) = self.catalog.insert(known.unwrap_or_else(|| {
            self.open.catalogs.push(catalog.clone());
            (catalog, number, self.open.catalogs.len() as u32 - 1)
        }));
        self.open.points.push(Point {
            time_ms,
            batches: self.open.batches.len() as u32,
            full_backup,
            catalog_object: *catalog_object,
            catalog: *catalog,
            cluster_version,
        });
        match self.open.windows.last_mut() {
            Some(last) if last.full_backup == full_backup && is_near => {
                (last.last_ms, last.last_object) = (time_ms, number);
            }
            _ => self.open.windows.push(Window {
                full_backup,
                first_ms: time_ms,
                last_ms: time_ms,
                last_object: number,
                uptime_ms,
                timeline: self.open.timeline,
            }),
        }
    }

    /// The newest restore point, which was just appended.
    pub fn newest_point(&self) -> PointId {
        PointId {
            archive: self.open.archive,
            object: self.number(),
            time_ms: self.newest_ms(),
        }
    }

    /// Notes that `point` is the restore point for the flush's point with this id.
    pub fn name_flush_point(&mut self, id: u64, point: PointId) {
        let index = &mut self.open;
        // The events of the latest ones may be yet to come.
        let is_listed = |id: &u64| index.deletions.iter().any(|it| it.flush_point == *id);
        let mut unlisted = Vec::from_iter(index.flush_points.clone());
        unlisted.retain(|it| !is_listed(&it.0));
        unlisted.sort_by_key(|(_, it)| (it.object, it.time_ms));
        for (id, _) in unlisted.iter().rev().skip(DELETIONS_MAX) {
            index.flush_points.remove(id);
        }
        index.flush_points.insert(id, point);
    }

    fn end_batch(&mut self) {
        let (cleared, writes) = std::mem::take(&mut self.batch);
        if !cleared.is_empty() || !writes.is_empty() {
            self.bytes += writes.len();
            self.open.batches.push(Batch {
                cleared,
                writes: writes.into(),
                of_full_backup: 0,
            });
        }
    }

    /// Stores what was appended, as one object. After an error, [`retry`](Self::retry) must succeed before anything else.
    pub async fn store(&mut self, checkpoint: Option<Checkpoint>) -> Result<()> {
        assert!(self.sealed.is_none(), "an object overtakes the one before");
        self.end_batch();
        (self.open.checkpoint, self.open.uptime_ms) = (checkpoint, self.uptime_ms());
        let sealed = object_codec::seal(&self.open, &self.archive.keys, self.world.random());
        self.open.number += 1;
        self.open.previous = object_codec::checksum(&sealed);
        keep_index(&mut self.open);
        (self.sealed, self.bytes) = (Some((sealed, self.open.clone())), 0);
        self.retry().await
    }

    /// Stores the object that [`store`](Self::store) could not, if there is one.
    pub async fn retry(&mut self) -> Result<()> {
        let Some((sealed, index)) = &self.sealed else {
            return Ok(());
        };
        let (target, number) = (&self.archive.target, self.open.number - 1);
        let name = name_of(number);
        // Otherwise points that nobody can restore would count as stored until the next check of all objects.
        if target.get(MARKER).await.map_err(Error::Target)?.is_none() {
            let why = format!("{} was emptied, or is no longer mounted", target.name());
            return Err(Error::Refused(why));
        }
        let is_created = target.create(&name, sealed.clone()).await;
        if !is_created.map_err(Error::Target)? && !bugs::active(Bug::LostRaceIgnored) {
            // created-once: the object is ours if the answer to an earlier try was lost.
            let Some(there) = target.get(&name).await.map_err(Error::Target)? else {
                let why = format!("object {name} of {} is being written", target.name());
                return Err(Error::Target(why));
            };
            if there != sealed {
                let other = object_codec::open(&there, number, &self.archive.keys);
                let other = other.map_or("somebody else".into(), |object| object.writer);
                let fault = format!(
                    "was written by {other} meanwhile: an archive takes one backup at a time"
                );
                return Err(self.archive.foreign(number, fault).await);
            }
        }
        self.stored.clone_from(index);
        self.sealed = None;
        Ok(())
    }

    /// The [deletions](crate::deletions) that the next object lists.
    pub fn deletions(&mut self) -> &mut Vec<Deletion> {
        &mut self.open.deletions
    }

    /// Later points belong to a new timeline.
    pub fn fork(&mut self) {
        self.open.timeline += 1;
    }

    /// Notes that an object can't be read. Returns whether that was not known before.
    pub fn note_damage(&mut self, number: u64) -> bool {
        let damaged = &mut self.open.damaged;
        let place = damaged.binary_search(&number);
        place.map_err(|at| damaged.insert(at, number)).is_err()
    }

    /// Appends a verification. An object takes one.
    pub fn verification(&mut self, verification: Verification, checksums: Checksums) {
        let (object, verifications) = (self.number(), &mut self.open.verifications);
        let last_but_one = verifications.iter().nth_back(1).map(|it| it.full_backup);
        if !verification.has_failed && last_but_one == Some(verification.full_backup) {
            verifications.pop_if(|it| !it.has_failed);
        }
        verifications.push(Verification {
            object,
            ..verification
        });
        self.open.checksums = Some(checksums);
    }

    /// Forgets what is known of the objects before `kept`.
    pub fn forget_before(&mut self, kept: u64) {
        let index = &mut self.open;
        index.windows.retain(|it| it.full_backup >= kept);
        index.verifications.retain(|it| it.full_backup >= kept);
        let is_kept = |it: &Deletion| it.before.is_none_or(|point| point.object >= kept);
        index.deletions.retain(is_kept);
        index.flush_points.retain(|_, it| it.object >= kept);
        index.damaged.retain(|number| *number >= kept);
        while index.keys.range(..=kept).count() > 1 {
            index.keys.pop_first();
        }
    }
}

/// Leaves only what the next object repeats.
fn keep_index(object: &mut Object) {
    (object.batches, object.points, object.catalogs) = Default::default();
    (object.checkpoint, object.checksums) = (None, None);
}
