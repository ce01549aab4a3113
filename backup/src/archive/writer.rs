//! Appends objects to an archive, and removes old ones.
//!
//! Invariants:
//! - created-once: objects are created in order, only if their name is free, and never changed. A writer that loses the race
//!   for a name stops.
//! - one-cluster-one-archive: all objects of an archive come from one cluster.
//! - newest-full-backup-stays: retention removes objects only before a full backup, and only if a stored object no longer lists the points
//!   that need them.

use super::{name_of, seal, Archive, MARKER};
use crate::outside::World;
use crate::pb::{Batch, Catalog, Checkpoint, Object, Point, Span, Window};
use crate::{writes, Error};
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use futures::{stream, StreamExt, TryStreamExt};
use rangekv_store::bugs::{self, Bug};
use std::rc::Rc;

const MARKER_TEXT: &str =
    "This is a backup of a RangeKV cluster. `rangekv backup list --from` shows what it has.\n\
    The numbered files build on each other: don't remove or change any of them.\n";

/// Points that are further apart have a gap between them, and lie in different windows, ms.
pub const GAP_MS: u64 = 30_000;

/// Objects that are removed at the same time.
const DELETES_MAX: usize = 16;

/// See the module's documentation.
pub struct Writer {
    archive: Rc<Archive>,
    world: Rc<dyn World>,
    /// The next object, without its last batch.
    open: Object,
    /// The last batch: the spans that it clears, and its writes.
    batch: (Vec<Span>, Vec<u8>),
    /// Of the batches in `open`.
    bytes: usize,
    /// The object before `open` and its windows, until it is known to be stored.
    sealed: Option<(Bytes, Vec<Window>)>,
    /// The windows of the newest stored object.
    stored: Vec<Window>,
    /// The last catalog, the object that has it, and its place there.
    catalog: Option<(Catalog, u64, u32)>,
}

impl Writer {
    /// Prepares to write behind the archive's newest object. Also returns that object's checkpoint. `name` says who writes.
    pub async fn open(
        archive: Rc<Archive>,
        world: Rc<dyn World>,
        cluster: u64,
        name: String,
    ) -> Result<(Writer, Option<Checkpoint>), Error> {
        let mut open = Object {
            archive: world.random() as u64,
            cluster,
            number: 1,
            writer: name,
            ..Object::default()
        };
        let mut checkpoint = None;
        if let Some(number) = archive.newest_number().await? {
            let newest = archive.read(number).await?;
            // one-cluster-one-archive
            if newest.object.cluster != cluster {
                let fault = format!(
                    "is of cluster {:016x}, and this is cluster {cluster:016x}: give each cluster a place of its own",
                    newest.object.cluster
                );
                return Err(archive.foreign(number, fault).await);
            }
            (open.archive, open.number) = (newest.object.archive, number + 1);
            (open.previous, open.windows) =
                (newest.checksum.clone(), newest.object.windows.clone());
            checkpoint = newest.object.checkpoint.clone();
            archive.last.take();
        }
        let marker = || archive.target.create(MARKER, MARKER_TEXT.into());
        if marker().await.map_err(Error::Target)? && marker().await.map_err(Error::Target)? {
            archive.target.delete(MARKER).await.map_err(Error::Target)?;
            return Err(Error::Refused(format!(
                "{} has created one object twice. An archive needs conditional writes (If-None-Match)",
                archive.name()
            )));
        }
        let writer = Writer {
            archive,
            world,
            stored: open.windows.clone(),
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
        &self.stored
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

    /// Appends a restore point. Its time is at least `time_ms`, and behind that of the last one.
    pub fn point(
        &mut self,
        time_ms: u64,
        full_backup: u64,
        cluster_version: u32,
        catalog: Catalog,
    ) {
        self.end_batch();
        let (time_ms, number) = (time_ms.max(self.newest_ms() + 1), self.number());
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
            Some(last) if last.full_backup == full_backup && time_ms <= last.last_ms + GAP_MS => {
                (last.last_ms, last.last_object) = (time_ms, number);
            }
            _ => self.open.windows.push(Window {
                full_backup,
                first_ms: time_ms,
                last_ms: time_ms,
                last_object: number,
            }),
        }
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
    pub async fn store(&mut self, checkpoint: Option<Checkpoint>) -> Result<(), Error> {
        assert!(self.sealed.is_none(), "an object overtakes the one before");
        self.end_batch();
        self.open.checkpoint = checkpoint;
        let sealed = seal::seal(&self.open, &self.archive.keys, self.world.random());
        self.open.number += 1;
        self.open.previous = seal::checksum(&sealed);
        (self.open.batches, self.open.points) = Default::default();
        (self.open.catalogs, self.bytes) = Default::default();
        self.sealed = Some((sealed, self.open.windows.clone()));
        self.retry().await
    }

    /// Stores the object that [`store`](Self::store) could not, if there is one.
    pub async fn retry(&mut self) -> Result<(), Error> {
        let Some((sealed, windows)) = &self.sealed else {
            return Ok(());
        };
        let (target, number) = (&self.archive.target, self.open.number - 1);
        let name = name_of(number);
        // Otherwise points that nobody can restore would count as stored until the next look at all objects.
        if target.get(MARKER).await.map_err(Error::Target)?.is_none() {
            return Err(Error::Refused(format!(
                "{} was emptied, or is no longer mounted",
                target.name()
            )));
        }
        let is_created = target.create(&name, sealed.clone()).await;
        if !is_created.map_err(Error::Target)? && !bugs::active(Bug::LostRaceIgnored) {
            // created-once: the object is ours if the answer to an earlier try was lost.
            let Some(there) = target.get(&name).await.map_err(Error::Target)? else {
                let why = format!("object {name} of {} is being written", target.name());
                return Err(Error::Target(why));
            };
            if there != sealed {
                let other = seal::open(&there, number, &self.archive.keys);
                let other = other.map_or("somebody else".into(), |object| object.writer);
                let fault = format!(
                    "was written by {other} meanwhile: an archive takes one backup at a time"
                );
                return Err(self.archive.foreign(number, fault).await);
            }
        }
        self.stored.clone_from(windows);
        self.sealed = None;
        Ok(())
    }

    /// Gives up the points that are not needed to restore any time from `from_ms` on. Once an object without them is stored,
    /// [`tidy`](Self::tidy) removes their objects.
    pub fn forget_before(&mut self, from_ms: u64) {
        let mut windows = self.open.windows.iter().rev();
        if let Some(full_backup) = windows
            .find(|it| it.first_ms <= from_ms)
            .map(|it| it.full_backup)
        {
            self.open
                .windows
                .retain(|window| window.full_backup >= full_backup);
        }
    }

    /// Gives up the points of these full backups.
    pub fn forget(&mut self, full_backups: &[u64]) {
        self.open
            .windows
            .retain(|window| !full_backups.contains(&window.full_backup));
    }

    /// Returns work that removes the objects which no stored point needs, if `removes`. It may run beside this writer, and take
    /// minutes. No object may be waiting for a [`retry`](Self::retry) now.
    pub fn tidy(&self, removes: bool) -> LocalBoxFuture<'static, Tidied> {
        // newest-full-backup-stays
        let oldest = self.stored.first().filter(|_| removes);
        let kept = oldest.map_or(0, |it| {
            it.full_backup + u64::from(bugs::active(Bug::BaseRemovedEarly))
        });
        let (archive, next) = (self.archive.clone(), self.number());
        let full_backups = Vec::from_iter(self.stored.iter().map(|window| window.full_backup));
        Box::pin(async move {
            let listing = match archive.list(0).await {
                Ok(listing) => listing,
                Err(error) => {
                    return Tidied {
                        error: Some(error),
                        ..Tidied::default()
                    }
                }
            };
            let old = listing.range(..kept).map(|(number, _)| name_of(*number));
            let deletes = stream::iter(old).map(|name| archive.target.delete(&name));
            let deleted = deletes.buffered(DELETES_MAX).try_collect::<()>().await;
            Tidied {
                last_missing: (0..next)
                    .rfind(|number| !listing.contains_key(number))
                    .unwrap_or(0),
                lost_full_backups: full_backups
                    .into_iter()
                    .filter(|full_backup| !listing.contains_key(full_backup))
                    .collect(),
                error: deleted.err().map(Error::Target),
            }
        })
    }
}

/// What [`Writer::tidy`] has found.
#[derive(Debug, Default)]
pub struct Tidied {
    /// The newest object that was stored once, and was not there; 0 = none is known.
    pub last_missing: u64,
    /// The full backups of stored points whose first object is gone.
    pub lost_full_backups: Vec<u64>,
    /// Why old objects are still there.
    pub error: Option<Error>,
}
