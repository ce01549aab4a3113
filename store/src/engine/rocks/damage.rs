//! Gets rid of a damaged file, while the store runs (`docs/design/consistency.md`).
//!
//! RocksDB can't drop one file, and each compaction that meets a bad block fails. So the replicas with keys in such blocks are replaced
//! first. Then the blocks are overwritten with zeros, like PostgreSQL's `zero_damaged_pages`. RocksDB reads that as a block without
//! records, and a compaction removes the file.
//!
//! A bad blob needs no zeros: nothing reads it once a compaction has dropped its key. RocksDB's errors don't name its file, so all blob
//! files count as one, which has all keys.
//!
//! Invariants:
//! - damage-is-noted: before a damaged file ends the process, the error is added to the file [`NOTE`]. While that exists no compaction
//!   reads such a file, also after a restart.
//! - damage-aborts-once: an evaluation or a snapshot that meets a damaged file [fails](unreadable), and the store goes on. Other work ends
//!   the process. If the same file does that again, the exit status is [`EXIT_DAMAGED`], which tells a supervisor not to start it again.
//! - zeroed-when-dead: a block is zeroed only if each replica whose scan needs it was replaced after the damage was found, durably, and no
//!   older snapshot is still read.

use super::{RocksEngine, number_after};
use crate::engine::{FileDamage, StateEngine, unreadable};
use crate::meta;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::eval::Visitor;
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB, ErrorKind, ReadOptions};
use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// Lies beside the table files, and has a line for each error.
const NOTE: &str = "DAMAGED";

/// Begins the line of an error that has ended the process.
const FATAL: &str = "fatal: ";

/// `EX_DATAERR` of sysexits.h. `deploy/systemd/rangekv.service` names it, too.
const EXIT_DAMAGED: i32 = 65;

/// What an administrator can do about a damaged file.
const WAY_OUT: &str = "A running store replaces the data from other replicas. If they are down, start them. If there are none, put the \
                       file back from a copy, or restore a backup. docs/runbooks/urgent/replica-wrong.md has the steps";

/// The name of any blob file.
const BLOBS: &str = "blob";

/// `[start, end)`; `end` is never empty.
type DamagedSpan = (Bytes, Bytes);

/// The files that are known to be damaged. Held for a moment.
#[derive(Default)]
pub(super) struct DamagedFiles(Mutex<DamagedFilesState>);

#[derive(Default)]
struct DamagedFilesState {
    /// `None` = no file is known to be damaged.
    damage: Option<FileDamage>,
    /// As RocksDB names them, such as `/000012.sst`, or [`BLOBS`].
    files: BTreeSet<String>,
    /// The spans that were cleared since the last of these files was found, and the sequence number after that.
    replaced: (Vec<DamagedSpan>, u64),
}

fn covers(spans: &[DamagedSpan], (start, end): &DamagedSpan) -> bool {
    spans.iter().any(|it| it.0 <= *start && *end <= it.1)
}

/// The file that an error is about.
fn file_of(error: &str) -> Option<&str> {
    let Some(dot) = error.find(".sst") else {
        return error.to_lowercase().contains(BLOBS).then_some(BLOBS);
    };
    Some(&error[error[..dot].rfind('/')?..dot + ".sst".len()])
}

/// Adds `error` to the note, if it says that a file is damaged. Returns whether it does.
fn write_note(db: &DB, error: &rocksdb::Error) -> bool {
    let text = error.as_ref();
    let is_unreadable = error.kind() == ErrorKind::Corruption
        || text.contains("While pread")
        || text.contains(".blob: No such file");
    let is_damage = is_unreadable && file_of(text).is_some();
    if is_damage {
        add_line(db, "", text);
    }
    is_damage
}

/// Adds a line to the note, unless that has one with this `prefix` about the file of `error`. Returns whether it had none.
fn add_line(db: &DB, prefix: &str, error: &str) -> bool {
    let path = db.path().join(NOTE);
    let is_same = |line: &str| line.starts_with(prefix) && file_of(line) == file_of(error);
    let is_new = !fs::read_to_string(&path).is_ok_and(|note| note.lines().any(is_same));
    if is_new {
        let file = OpenOptions::new().create(true).append(true).open(&path);
        if let Err(error) = file.and_then(|mut file| writeln!(file, "{prefix}{error}")) {
            tracing::error!(%error, path = %path.display(), "a damaged file could not be noted");
        }
    }
    is_new
}

/// Ends the process, as [`crate::fatal`]. The next one knows of a damaged file (damage-is-noted).
#[allow(unsafe_code)]
pub(super) fn fatal(db: &DB, doing: &str, error: &rocksdb::Error) -> ! {
    // Held until the process ends, so that no second thread takes this one's line for that of an earlier process.
    static ENDING: Mutex<()> = Mutex::new(());
    let _ending = ENDING.lock();
    if !write_note(db, error) {
        crate::fatal(doing, error)
    }
    let damage = format!("{error}. A file in {} is damaged", db.path().display());
    if add_line(db, FATAL, error.as_ref()) {
        crate::fatal(
            doing,
            &format!("{damage}. Start this store again. {WAY_OUT}"),
        )
    }
    crate::report_fatal(
        doing,
        &format!("{damage}, and has ended this store before. {WAY_OUT}"),
    );
    // SAFETY: it takes no pointers. Unlike `exit` it runs no destructors, whose objects RocksDB's threads still use.
    unsafe { libc::_exit(EXIT_DAMAGED) }
}

fn set_compactions(db: &DB, are_on: bool) {
    let are_off = if are_on { "false" } else { "true" };
    let option = ("disable_auto_compactions", are_off);
    // The option is set even if it can't be written to RocksDB's file of options.
    if let Err(error) = db.set_options(&[option]) {
        tracing::error!(%error, are_on, "switching compactions");
    }
}

impl DamagedFiles {
    /// Reads the note in the database's directory.
    pub fn read(dir: &Path) -> io::Result<DamagedFiles> {
        let damaged = DamagedFiles::default();
        let note = crate::unless_absent(fs::read(dir.join(NOTE)))?.unwrap_or_default();
        for line in String::from_utf8_lossy(&note).lines() {
            damaged.add(dir, line.trim_start_matches(FATAL));
        }
        Ok(damaged)
    }

    /// Returns whether the file of `error`, which lies in `dir`, was not known to be damaged.
    fn add(&self, dir: &Path, error: &str) -> bool {
        let mut state = self.0.lock();
        let is_new = file_of(error).is_some_and(|file| state.files.insert(file.into()));
        if is_new {
            let dir = dir.display();
            tracing::error!(
                error,
                "a file in {dir} is damaged, and reads of it fail. {WAY_OUT}"
            );
            state.replaced = Default::default();
            state.damage = Some(FileDamage {
                error: error.into(),
                ..FileDamage::default()
            });
        }
        is_new
    }

    pub fn get(&self) -> Option<FileDamage> {
        self.0.lock().damage.clone()
    }

    pub fn is_known(&self) -> bool {
        self.0.lock().damage.is_some()
    }

    /// Whether a table file is damaged. Any compaction may read it. Only garbage collection reads blobs.
    pub fn has_table(&self) -> bool {
        self.0.lock().files.iter().any(|file| file != BLOBS)
    }

    /// All older records of `spans` are dead from the sequence number of `db` on.
    pub fn replaced(&self, db: &DB, spans: &[DamagedSpan]) {
        let state = &mut *self.0.lock();
        // A clear that can't matter is not remembered, because damage may last.
        if let Some(damage) = state
            .damage
            .as_mut()
            .filter(|it| it.overlaps(spans) || it.spans.is_empty() && !it.is_permanent)
        {
            // If a part of a span is left, the next survey finds it.
            let is_hit =
                |(start, end): &DamagedSpan| spans.iter().any(|it| it.0 < *end && *start < it.1);
            damage.spans.retain(|span| !is_hit(span));
            state.replaced.0.extend_from_slice(spans);
            state.replaced.1 = db.latest_sequence_number();
        }
    }

    /// Visits `[start, end)` without filling the block cache. An error is noted, and does not end the process.
    pub fn scan(
        &self,
        db: &DB,
        mut options: ReadOptions,
        bounds: (&[u8], &[u8]),
        visit: Visitor<'_>,
    ) -> Result<(), String> {
        options.fill_cache(false);
        let mut iterator = super::view::seek(db, options, bounds, false);
        while iterator
            .item()
            .is_some_and(|(key, value)| visit(key, value).is_continue())
        {
            iterator.next();
        }
        iterator.status().map_err(|error| self.note(db, error))
    }

    /// Takes in the error of a read, and returns its text.
    pub fn note(&self, db: &DB, error: rocksdb::Error) -> String {
        self.take_in(db, &error);
        error.into_string()
    }

    /// Ends the work whose read has failed, or else the process (damage-aborts-once).
    #[cold]
    pub fn fail_read(&self, db: &DB, doing: &str, error: &rocksdb::Error) -> ! {
        if self.take_in(db, error) {
            unreadable::give_up_if_allowed();
        }
        fatal(db, doing, error)
    }

    /// Returns whether `error` says that a file is damaged.
    fn take_in(&self, db: &DB, error: &rocksdb::Error) -> bool {
        let is_damage = write_note(db, error);
        if is_damage && self.add(db.path(), error.as_ref()) && self.has_table() {
            set_compactions(db, false);
        }
        is_damage
    }
}

impl RocksEngine {
    /// Removes the damaged files if no replica needs them any more. Otherwise it finds out which replicas do. Blocks.
    pub(super) fn mend(&self) {
        let (files, (replaced, sequence)) = match &*self.damaged.0.lock() {
            DamagedFilesState {
                damage: Some(damage),
                files,
                replaced,
            } if damage.spans.is_empty() && !damage.is_permanent => {
                (files.clone(), replaced.clone())
            }
            _ => return,
        };
        // zeroed-when-dead
        if (1..sequence).contains(&self.property("rocksdb.oldest-snapshot-sequence")) {
            return;
        }
        let needed = self.survey(&files).and_then(|(of_replicas, of_nobody)| {
            if !of_replicas.iter().all(|span| covers(&replaced, span)) {
                return Ok(of_replicas);
            }
            self.remove(&files, &[of_replicas, of_nobody].concat())?;
            Ok(Vec::new())
        });
        let state = &mut *self.damaged.0.lock();
        // Another damaged file needs another survey.
        match (
            needed,
            state.damage.as_mut().filter(|_| state.files == files),
        ) {
            (_, None) => {}
            (Err(error), Some(damage)) => {
                tracing::error!(error, "a damaged file can't be removed; replace this store");
                (damage.error, damage.is_permanent) = (error, true);
            }
            (Ok(mut spans), Some(damage)) if !spans.is_empty() => {
                spans.retain(|span| !covers(&state.replaced.0, span));
                damage.spans = spans;
            }
            (Ok(_), Some(_)) => {
                tracing::info!(?files, "no file is damaged any more");
                *state = DamagedFilesState::default();
                if let Err(error) = fs::remove_file(self.db.path().join(NOTE)) {
                    tracing::warn!(%error, "the note of damaged files stays");
                }
                set_compactions(&self.db, true);
            }
        }
    }

    /// The spans within the keys of `files` that can't be read: those of replicas, and those between replicas. Fails if the store's own
    /// records are among them, since no other store has these.
    fn survey(
        &self,
        files: &BTreeSet<String>,
    ) -> Result<(Vec<DamagedSpan>, Vec<DamagedSpan>), String> {
        let live = self.db.live_files()?;
        let damaged = || {
            live.iter()
                .filter(|file| files.contains(&file.name) || files.contains(BLOBS))
        };
        let first = damaged().filter_map(|file| file.start_key.clone()).min();
        let last = damaged().filter_map(|file| file.end_key.clone()).max();
        let Some((first, last)) = first.zip(last) else {
            return Ok(Default::default());
        };
        let (first, end) = (Bytes::from(first), Bytes::from([&last[..], &[0]].concat()));
        let mut from = first.clone().max(meta::DERIVED.0.into());
        self.read_all(&mut (first, from.clone()))?;

        let ranges = meta::all_ranges(self)?.into_iter();
        let mut own = Vec::from_iter(ranges.flat_map(|(_, range, _)| meta::spans(&range).all()));
        // The statistics replace their records as a replica does.
        own.push((meta::DERIVED.0.into(), meta::DERIVED.1.into()));
        own.push((end.clone(), end.clone()));
        own.sort_unstable();
        let (mut of_replicas, mut of_nobody) = (Vec::new(), Vec::new());
        for (start, stop) in own {
            let (start, stop) = (start.max(from.clone()), stop.min(end.clone()));
            let gap = (from.clone(), start.clone().min(end.clone()));
            from = from.max(stop.clone());
            let is_unreadable = |span: &DamagedSpan| self.read_all(&mut span.clone()).is_err();
            of_nobody.extend(Some(gap).filter(is_unreadable));
            of_replicas.extend(Some((start, stop)).filter(is_unreadable));
        }
        Ok((of_replicas, of_nobody))
    }

    /// Reads all blocks of `span` as a compaction would, also those under cleared spans. Moves the span's start to the last key read.
    fn read_all(&self, (start, end): &mut DamagedSpan) -> Result<(), String> {
        if start >= end {
            return Ok(());
        }
        let mut options = ReadOptions::default();
        #[allow(
            deprecated,
            reason = "it is deprecated as an optimisation, and nothing replaces it"
        )]
        options.set_ignore_range_deletions(true);
        let (mut last, throttle) = (start.to_vec(), &self.compaction_throttle);
        let read = self
            .damaged
            .scan(&self.db, options, (start, end), &mut |key, value| {
                throttle.count((key.len() + value.len()) as u64);
                key.clone_into(&mut last);
                ControlFlow::Continue(())
            });
        *start = last.into();
        read
    }

    /// Makes `span` readable. Fails if something else is damaged than the contents of blocks of `files`.
    fn zero_blocks(&self, span: &DamagedSpan, files: &BTreeSet<String>) -> Result<(), String> {
        let (mut rest, mut seen) = (span.clone(), BTreeSet::new());
        while let Err(error) = self.read_all(&mut rest) {
            let file = file_of(&error).filter(|file| files.contains(*file));
            let Some(file) = file.filter(|_| seen.insert(error.clone())) else {
                return Err(error);
            };
            let path = self.db.path().join(&file[1..]);
            zero_block(&path, &error).map_err(|why| format!("{error}; {why}"))?;
        }
        Ok(())
    }

    /// Zeroes the bad blocks in `spans`, and compacts all files with such keys, those of the last level too.
    fn remove(&self, files: &BTreeSet<String>, spans: &[DamagedSpan]) -> Result<(), String> {
        // Garbage collection must be off by now.
        if let Err(error) = self.tune(&mut self.tuning.lock()) {
            tracing::warn!(%error, "tuning the state engine");
        }
        self.flush();
        for span in spans.iter().filter(|_| self.damaged.has_table()) {
            self.zero_blocks(span, files)?;
        }
        // No scan finds a bad blob whose key was overwritten, but garbage collection would.
        let all = [(Bytes::new(), Bytes::from_static(&super::KEYSPACE_END))];
        let spans = if files.contains(BLOBS) { &all } else { spans };
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        for (start, end) in spans
            .iter()
            .filter(|_| self.damaged.0.lock().files == *files)
        {
            self.db.compact_range_opt(Some(start), Some(end), &options);
        }
        Ok(())
    }
}

/// Overwrites the block that `error` names with zeros. The next error then says which checksum RocksDB expects of it, and the next
/// call writes that.
fn zero_block(path: &Path, error: &str) -> io::Result<()> {
    let number = |label| number_after(error, label);
    let stored = number("stored(context removed) = ").or(number("stored = "));
    let numbers = ["computed = ", " offset ", " size "].map(number);
    let (Some(stored), [Some(computed), Some(offset), Some(size)]) = (stored, numbers) else {
        return Err(io::Error::other("that is no wrong checksum of a block"));
    };
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    // One byte names the block's compression, and its checksum follows.
    let (mut block, mut checksum) = (vec![0; size as usize + 1], [0; 4]);
    file.read_exact_at(&mut block, offset)?;
    file.read_exact_at(&mut checksum, offset + size + 1)?;
    if block.iter().all(|byte| *byte == 0) {
        let checksum =
            u32::from_le_bytes(checksum).wrapping_add(computed.wrapping_sub(stored) as u32);
        file.write_all_at(&checksum.to_le_bytes(), offset + size + 1)?;
    } else {
        block.fill(0);
        file.write_all_at(&block, offset)?;
    }
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::rocks::RocksConfig;
    use crate::engine::{StateEngine, WriteBatch};
    use crate::meta::ApplyState;
    use rangekv_proto::{RangeDescriptor, RangeId, ReplicaId};
    use std::path::PathBuf;

    const RECORDS: u32 = 2_000;

    /// Range `id` has the keys that begin with this byte.
    fn range(id: u8) -> RangeDescriptor {
        RangeDescriptor {
            id: RangeId(id.into()),
            start: vec![id].into(),
            end: vec![id + 1].into(),
            ..RangeDescriptor::default()
        }
    }

    fn records(id: u8) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let value = |n: u32| {
            xxhash_rust::xxh3::xxh3_128(&n.to_be_bytes())
                .to_be_bytes()
                .to_vec()
        };
        (0..RECORDS).map(move |n| ([&[id][..], &n.to_be_bytes()].concat(), value(n)))
    }

    fn open(dir: &Path) -> RocksEngine {
        RocksEngine::open(dir, &RocksConfig::default()).expect("it opens")
    }

    /// Writes one file with the ranges 2 to 4, and inverts its bytes between these percents of its length.
    fn damaged_file(dir: &Path, is_compacted: bool, percents: (usize, usize)) -> PathBuf {
        let (engine, mut batch) = (open(dir), WriteBatch::default());
        for id in 2..5 {
            let descriptor = meta::encode_descriptor(ReplicaId(1), &range(id));
            batch.put(meta::descriptor_key(range(id).id), descriptor);
            batch.put(
                meta::applied_key(range(id).id),
                ApplyState::default().encode(),
            );
            records(id).for_each(|(key, value)| batch.put(key, value));
        }
        engine.write(&batch);
        engine.flush();
        if is_compacted {
            engine.compact_range(b"", b"");
        }
        let files = engine.db.live_files().expect("files");
        assert_eq!((files.len(), files[0].level > 0), (1, is_compacted));
        let path = engine.db.path().join(&files[0].name[1..]);
        drop(engine);
        let mut bytes = fs::read(&path).expect("the file");
        let at = |percent| bytes.len() * percent / 100;
        let part = at(percents.0)..at(percents.1);
        bytes[part].iter_mut().for_each(|byte| *byte = !*byte);
        fs::write(&path, bytes).expect("the file");
        path
    }

    fn count(engine: &RocksEngine, id: u8) -> Result<u32, String> {
        let mut found = 0;
        engine.snapshot().try_scan(&[id], &[id + 1], &mut |_, _| {
            found += 1;
            ControlFlow::Continue(())
        })?;
        Ok(found)
    }

    fn replace(engine: &RocksEngine, id: u8) {
        let mut stager = engine.stage().expect("a stager");
        records(id).for_each(|(key, value)| stager.add(&key, &value).expect("there is room"));
        let (clear, staged) = (
            meta::spans(&range(id)).all(),
            stager.finish().expect("it ends"),
        );
        engine.install(&clear, staged, &WriteBatch::default());
    }

    /// The ranges that must be replaced, after the engine has done what it can.
    fn needed(engine: &RocksEngine) -> Option<Vec<u8>> {
        engine.compact_cleared();
        let damage = engine.damage()?;
        assert!(!damage.is_permanent, "{damage:?}");
        Some(Vec::from_iter((2..5).filter(|id| {
            damage.overlaps(&meta::spans(&range(*id)).all())
        })))
    }

    #[test]
    fn a_damaged_file_goes_when_its_replicas_are_replaced_and_not_before() {
        for is_compacted in [false, true] {
            let dir = tempfile::tempdir().expect("a directory");
            let path = damaged_file(dir.path(), is_compacted, (50, 70));
            let (engine, before) = (open(dir.path()), fs::read(&path).expect("the file"));
            assert_eq!((count(&engine, 2), needed(&engine)), (Ok(RECORDS), None));
            assert!(count(&engine, 3).is_err_and(|why| why.contains("checksum mismatch")));
            assert_eq!(needed(&engine), Some(vec![3, 4]));
            replace(&engine, 3);
            assert_eq!(needed(&engine), Some(vec![4]));
            let older = engine.snapshot();
            replace(&engine, 4);
            assert_eq!(needed(&engine), Some(vec![]));
            assert!(fs::read(&path).expect("the file") == before);
            drop(older);
            assert_eq!(needed(&engine), None);
            drop(engine);
            let engine = open(dir.path());
            assert!(!path.exists() && engine.damage().is_none());
            assert!((2..5).all(|id| count(&engine, id) == Ok(RECORDS)));
        }
    }

    #[test]
    fn damage_to_a_cached_block_is_found_once_the_blocks_are_forgotten() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = damaged_file(dir.path(), true, (0, 0));
        let engine = open(dir.path());
        assert!(records(3).all(|(key, _)| engine.db.get(key).is_ok()));
        let file = OpenOptions::new().write(true).open(path).expect("the file");
        let middle = file.metadata().expect("its length").len() / 2;
        file.write_all_at(&[7; 64], middle).expect("the file");
        assert_eq!(count(&engine, 3), Ok(RECORDS));
        engine.forget_blocks();
        assert!(count(&engine, 3).is_err());
    }

    #[test]
    fn a_compaction_that_has_met_a_damaged_file_does_not_meet_it_again() {
        let dir = tempfile::tempdir().expect("a directory");
        damaged_file(dir.path(), true, (50, 51));
        let (engine, mut batch) = (open(dir.path()), WriteBatch::default());
        batch.put(vec![3, 0xff], "new");
        engine.write(&batch);
        engine.compact_range(b"", b"");
        // This is the error with which the process ends.
        let error = engine
            .db
            .put([3], "refused")
            .expect_err("RocksDB has stopped");
        assert!(write_note(&engine.db, &error), "{error}");
        drop(engine);

        let engine = open(dir.path());
        for _ in 0..10 {
            engine.write(&batch);
            engine.flush();
        }
        engine.compact_range(b"", b"");
        assert_eq!(needed(&engine), Some(vec![3]));
        // The replica has moved to another store.
        batch.clear(vec![3].into(), vec![4].into());
        batch.delete(meta::descriptor_key(RangeId(3)));
        engine.write(&batch);
        assert_eq!(needed(&engine), None);
        engine.compact_range(b"", b"");
        engine.write(&batch);
        assert_eq!(
            [2, 3, 4].map(|id| count(&engine, id)),
            [Ok(RECORDS), Ok(0), Ok(RECORDS)]
        );
    }

    /// Gives the ranges 3 and 4 one large value each, and damages that of range 3.
    fn with_bad_blob(dir: &Path) -> RocksEngine {
        damaged_file(dir, true, (0, 0));
        let (engine, mut batch) = (open(dir), WriteBatch::default());
        engine.keep_pace();
        for id in [3, 4] {
            batch.put(vec![id], Vec::from_iter(records(id).flat_map(|it| it.1)));
        }
        engine.write(&batch);
        engine.compact_range(b"", b"");
        let paths = super::super::file_shrinker::files_by_age(engine.db.path(), &["blob"]).unwrap();
        let file = OpenOptions::new().write(true).open(&paths[0]).unwrap();
        file.write_all_at(&[7; 64], 1000).expect("the file");
        engine
    }

    /// Copies all blobs that the last level refers to. Returns what a write gets afterwards.
    fn collect_blobs(engine: &RocksEngine) -> Result<(), rocksdb::Error> {
        engine.db.set_options(&[
            ("enable_blob_garbage_collection", "true"),
            ("blob_garbage_collection_age_cutoff", "1"),
        ])?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        engine.db.compact_range_opt(Some([4]), Some([5]), &options);
        engine.db.put([9], "value")
    }

    #[test]
    fn a_bad_blob_is_never_read_again_when_its_replica_is_replaced() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = with_bad_blob(dir.path());
        assert!(count(&engine, 3).is_err());
        assert_eq!(needed(&engine), Some(vec![3]));
        replace(&engine, 3);
        assert_eq!(needed(&engine), None);
        assert_eq!(collect_blobs(&engine), Ok(()));
        assert_eq!(
            [3, 4].map(|id| count(&engine, id)),
            [Ok(RECORDS), Ok(RECORDS + 1)]
        );
    }

    #[test]
    fn a_bad_blob_of_an_overwritten_key_stops_garbage_collection_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, mut batch) = (with_bad_blob(dir.path()), WriteBatch::default());
        batch.put(vec![3], "new");
        engine.write(&batch);
        engine.flush();
        let error = collect_blobs(&engine).expect_err("RocksDB has stopped");
        assert!(write_note(&engine.db, &error), "{error}");
        drop(engine);
        let engine = open(dir.path());
        assert!(engine.damage().is_some() && needed(&engine).is_none());
        assert_eq!(collect_blobs(&engine), Ok(()));
    }

    #[test]
    fn the_local_records_of_a_store_are_never_zeroed() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = damaged_file(dir.path(), true, (0, 1));
        let (engine, before) = (open(dir.path()), fs::read(&path).expect("the file"));
        assert!(count(&engine, 2).is_err());
        replace(&engine, 2);
        engine.compact_cleared();
        assert!(engine.damage().is_some_and(|it| it.is_permanent));
        assert!(fs::read(&path).expect("the file") == before);
    }
}
