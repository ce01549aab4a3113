//! An archive: one sequence of write batches with restore points, in objects that are numbered from 1.
//!
//! It knows keys and values, and no ranges, terms, chunks or locks. This file reads single objects. [`points`] finds restore
//! points, [`contents`] says which can be restored and removes old ones, [`writer`] appends objects, and `object_codec` has the bytes of an object.
//!
//! Invariant (chain-or-error): a reader follows numbers and checksums. A missing or damaged object is an error that names
//! it, and names the last point that can still be restored.

pub mod contents;
mod object_codec;
mod point_before_deletion;
pub mod points;
pub mod writer;

pub use object_codec::EncryptionKeys;
pub(crate) use object_codec::{DAMAGED, ENCRYPTED, NEWER};

use crate::environment::ArchiveStorage;
use crate::pb::Object;
use crate::{Error, Result};
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Digits of an object's name.
const NAME_DIGITS: usize = 12;

/// The object by which a writer proves that the target creates a name only once.
const MARKER: &str = "README";

/// The fault of an object that is not there.
const MISSING: &str = "is missing";
/// That of an object which is sound by itself.
pub(crate) const REPLACED: &str = "is not the one that the next object follows";

/// Objects that a search for the last restorable point reads at most.
const SEARCH_READS_MAX: usize = 64;

/// The sizes of objects, bytes, by their numbers.
pub type ObjectSizes = BTreeMap<u64, u64>;

/// The size of the objects with these numbers, bytes.
pub fn bytes_of(listing: &ObjectSizes, numbers: impl std::ops::RangeBounds<u64>) -> u64 {
    listing.range(numbers).map(|(_, bytes)| bytes).sum()
}

/// An object that was read.
pub struct StoredObject {
    /// Its content.
    pub object: Object,
    /// The next object names it by this.
    pub checksum: Bytes,
    /// Its size in the target.
    pub bytes: u64,
}

/// An archive in its directory or bucket, from which single objects are read.
pub struct Archive {
    target: Rc<dyn ArchiveStorage>,
    keys: EncryptionKeys,
    /// The last object that was read. A search, the catalog and the replay often need the same one.
    last: RefCell<Option<Rc<StoredObject>>>,
    /// See [`expecting`](Self::expecting).
    expected: (u64, u64),
    pub(crate) is_forced: bool,
    /// See [`choose_before`](Self::choose_before).
    chosen: Option<points::RestorePoint>,
    warn: Box<dyn Fn(String)>,
}

fn name_of(number: u64) -> String {
    format!("{number:0NAME_DIGITS$}")
}

impl Archive {
    /// The archive in `target`, which may have no object yet.
    pub fn new(target: Rc<dyn ArchiveStorage>, keys: EncryptionKeys) -> Archive {
        Archive {
            target,
            keys,
            last: RefCell::default(),
            expected: (0, 0),
            is_forced: false,
            chosen: None,
            warn: Box::new(drop),
        }
    }

    /// Says that the target has held the archive with this random number, up to this object; 0 = nothing is known. A writer then
    /// accepts no other archive, and lists only the later objects: a week has 80,000.
    pub fn expecting(self, archive: u64, object: u64) -> Archive {
        let expected = (archive, object);
        Archive { expected, ..self }
    }

    /// `warn` hears what a person should know of the points that are chosen.
    pub fn with_warnings(self, warn: impl Fn(String) + 'static) -> Archive {
        let warn = Box::new(warn);
        Archive { warn, ..self }
    }

    /// Says whether a person wants even a point that is in doubt: `--force`.
    pub fn forced(self, is_forced: bool) -> Archive {
        Archive { is_forced, ..self }
    }

    /// Where it is, for people.
    pub fn name(&self) -> &str {
        self.target.name()
    }

    /// The objects behind number `after`. Other files don't count.
    pub async fn list(&self, after: u64) -> Result<ObjectSizes> {
        // Whoever lists wants to know what the target has now.
        self.last.take();
        let all = self.target.list(&name_of(after)).await;
        let number = |name: &str| name.parse().ok().filter(|number| name_of(*number) == name);
        let all = all.map_err(Error::Target)?.into_iter();
        Ok(all.filter_map(|it| Some((number(&it.0)?, it.1))).collect())
    }

    /// Reads an object.
    pub async fn read(&self, number: u64) -> Result<Rc<StoredObject>> {
        match self.try_read(number).await? {
            Ok(stored) => Ok(stored),
            Err(fault) => Err(self.fault(number, fault).await),
        }
    }

    /// Removes all objects.
    pub async fn remove(&self) -> Result<()> {
        let names = self.list(0).await?.into_keys().map(name_of);
        for name in names.chain([MARKER.to_owned()]) {
            self.target.delete(&name).await.map_err(Error::Target)?;
        }
        Ok(())
    }

    /// The error for an object that has `fault`.
    pub(crate) async fn fault(&self, number: u64, fault: String) -> Error {
        self.error(number, fault, Some(number)).await
    }

    /// The error for an object that is sound, but that another cluster or writer has made.
    async fn foreign(&self, number: u64, fault: String) -> Error {
        self.error(number, fault, None).await
    }

    async fn error(&self, number: u64, fault: String, bad: Option<u64>) -> Error {
        match self.last_point_without(bad).await {
            Ok(last_point_ms) => Error::Object {
                target: self.name().to_owned(),
                number,
                fault,
                last_point_ms,
            },
            Err(error) => error,
        }
    }

    /// Begins to fetch an object, for [`open`](Self::open).
    pub(crate) fn fetch(&self, number: u64) -> LocalBoxFuture<'static, Result<FetchedObject>> {
        let last = self.last.borrow().clone();
        if let Some(last) = last.filter(|last| last.object.number == number) {
            return Box::pin(async { Ok(FetchedObject::Known(last)) });
        }
        let get = self.target.get(&name_of(number));
        Box::pin(async move {
            let sealed = get.await.map_err(Error::Target)?;
            Ok(FetchedObject::Sealed(number, sealed))
        })
    }

    /// Decodes an object. The error is its fault, as the end of a sentence.
    pub(crate) fn open(&self, fetched: FetchedObject) -> Result<Rc<StoredObject>, String> {
        let (number, sealed) = match fetched {
            FetchedObject::Known(stored) => return Ok(stored),
            FetchedObject::Sealed(number, sealed) => (number, sealed.ok_or(MISSING)?),
        };
        let stored = Rc::new(StoredObject {
            object: object_codec::open(&sealed, number, &self.keys)?,
            checksum: object_codec::checksum(&sealed),
            bytes: sealed.len() as u64,
        });
        self.last.replace(Some(stored.clone()));
        Ok(stored)
    }

    /// The inner error is the object's fault.
    pub(crate) async fn try_read(&self, number: u64) -> Result<Result<Rc<StoredObject>, String>> {
        Ok(self.open(self.fetch(number).await?))
    }

    /// As [`try_read`](Self::try_read), for an object that must be of the same archive as `index`.
    pub(crate) async fn try_read_own(
        &self,
        index: &Object,
        number: u64,
    ) -> Result<Result<Rc<StoredObject>, String>> {
        Ok(match self.try_read(number).await? {
            Ok(it) if it.object.archive != index.archive => {
                Err(format!("{DAMAGED}: it comes from another archive"))
            }
            read => read,
        })
    }

    /// The time of the newest point whose objects are all there, and which does not need the object `bad`.
    async fn last_point_without(&self, bad: Option<u64>) -> Result<Option<u64>> {
        let mut there = self.list(0).await?;
        there.retain(|number, _| Some(*number) != bad);
        let mut below = u64::MAX;
        for _ in 0..SEARCH_READS_MAX {
            let Some((&number, _)) = there.range(..below).next_back() else {
                break;
            };
            let Ok(stored) = self.try_read(number).await? else {
                there.remove(&number);
                continue;
            };
            let Some(window) = stored.object.windows.last() else {
                break;
            };
            match (window.full_backup..=window.last_object).find(|it| !there.contains_key(it)) {
                Some(lacking) => below = lacking.min(number),
                None => return Ok(Some(window.last_ms)),
            }
        }
        Ok(None)
    }
}

/// An object that is not decoded yet.
pub(crate) enum FetchedObject {
    /// Its number, and its bytes unless it is missing.
    Sealed(u64, Option<Bytes>),
    /// It was read last.
    Known(Rc<StoredObject>),
}
