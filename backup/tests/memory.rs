//! A target in memory, and helpers to write and to replay archives.

use bytes::Bytes;
use futures::executor::block_on;
use futures::future::{LocalBoxFuture, ready};
use rangekv_backup::archive::writer::ArchiveWriter;
use rangekv_backup::archive::{Archive, EncryptionKeys};
use rangekv_backup::environment::{ArchiveStorage, BackupEnvironment, CallFuture};
use rangekv_backup::replay::{ArchiveReplay, KeyMapping};
use rangekv_backup::{Error, verify};
use rangekv_model::eval::View;
use rangekv_store::engine::mem::MemEngine;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::rc::Rc;

pub type Records = BTreeMap<Bytes, Bytes>;

#[derive(Default)]
pub struct Memory {
    pub objects: RefCell<BTreeMap<String, Bytes>>,
    /// It has no conditional writes.
    pub overwrites: Cell<bool>,
    pub refuses_deletes: Cell<bool>,
    /// It takes no object until one is removed.
    pub is_full: Cell<bool>,
    /// All objects go just before the next one is created.
    pub vanishes: Cell<bool>,
    /// The names that were read, in order.
    pub reads: RefCell<Vec<String>>,
    /// After so many reads, it has these objects.
    pub becomes: RefCell<BTreeMap<usize, BTreeMap<String, Bytes>>>,
}

impl ArchiveStorage for Memory {
    fn name(&self) -> &str {
        "memory"
    }

    fn create(&self, name: &str, bytes: Bytes) -> CallFuture<bool> {
        if self.is_full.get() {
            return Box::pin(ready(Err("no space left".into())));
        }
        if self.vanishes.take() {
            self.objects.take();
        }
        let is_free = self.overwrites.get() || !self.objects.borrow().contains_key(name);
        self.objects
            .borrow_mut()
            .extend(is_free.then(|| (name.to_owned(), bytes)));
        Box::pin(ready(Ok(is_free)))
    }

    fn get(&self, name: &str) -> CallFuture<Option<Bytes>> {
        let (mut reads, mut becomes) = (self.reads.borrow_mut(), self.becomes.borrow_mut());
        if let Some(objects) = becomes.remove(&reads.len()) {
            self.objects.replace(objects);
        }
        reads.push(name.to_owned());
        Box::pin(ready(Ok(self.objects.borrow().get(name).cloned())))
    }

    fn list(&self, after: &str) -> CallFuture<Vec<(String, u64)>> {
        let objects = self.objects.borrow();
        let later = objects.iter().filter(|(name, _)| &name[..] > after);
        Box::pin(ready(Ok(later
            .map(|(name, bytes)| (name.clone(), bytes.len() as u64))
            .collect())))
    }

    fn delete(&self, name: &str) -> CallFuture<()> {
        if self.refuses_deletes.get() {
            return Box::pin(ready(Err("access denied".into())));
        }
        self.is_full.set(false);
        self.objects.borrow_mut().remove(name);
        Box::pin(ready(Ok(())))
    }
}

/// Its random numbers count up, in each thread. Its time passes only by sleeping.
#[derive(Default)]
pub struct Counting(Rc<Cell<u64>>);

impl BackupEnvironment for Counting {
    fn now_us(&self) -> u64 {
        self.0.get()
    }

    fn sleep(&self, us: u64) -> LocalBoxFuture<'static, ()> {
        let now_us = self.0.clone();
        Box::pin(async move { now_us.set(now_us.get() + us) })
    }

    fn random(&self) -> u128 {
        thread_local!(static LAST: Cell<u128> = const { Cell::new(1) });
        LAST.replace(LAST.get() + 1)
    }
}

/// The archive in `target`. `keys` is the text of a key file; empty = there is none.
pub fn archive(target: &Rc<Memory>, keys: &str) -> Archive {
    let keys = if keys.is_empty() {
        EncryptionKeys::default()
    } else {
        EncryptionKeys::parse(keys.as_bytes()).unwrap()
    };
    Archive::new(target.clone(), keys)
}

pub fn writer(
    target: &Rc<Memory>,
    keys: &str,
    cluster: u64,
    name: &str,
) -> Result<ArchiveWriter, Error> {
    let opened = ArchiveWriter::open(
        Rc::new(archive(target, keys)),
        Rc::<Counting>::default(),
        cluster,
        name.into(),
    );
    block_on(opened).map(|(writer, _)| writer)
}

/// The time and the records of the last point that is not after `at_ms`.
pub fn replay(
    archive: &Archive,
    at_ms: Option<u64>,
    mapping: &KeyMapping,
) -> Result<(u64, Records), Error> {
    let (engine, mut records) = (MemEngine::new(), Records::new());
    let time_ms = block_on(async {
        let point = archive.point(&archive.list(0).await?, at_ms).await?;
        let mut replay = ArchiveReplay::of_point(archive, &point, mapping, point.start)?;
        while let Some(changes) = replay.next().await? {
            verify::apply(changes, &engine);
        }
        Ok::<_, Error>(point.time_ms)
    })?;
    engine.scan(&[], &[], &mut |key, value| {
        records.insert(key.to_vec().into(), value.to_vec().into());
        ControlFlow::Continue(())
    });
    Ok((time_ms, records))
}
