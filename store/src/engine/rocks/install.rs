//! Received snapshots: collected in table files, and installed by one atomic ingestion.
//!
//! One call ingests, in this order: a file with a range tombstone for each span to clear, the
//! snapshot's files, and a file with the puts. RocksDB gives overlapping files of one call ascending
//! sequence numbers. So the tombstones hide the old records, and none of the new ones; a test
//! watches this. The call is one edit of the manifest: after a crash there is all of it, or nothing.
//!
//! A file that overlaps nothing goes to a deep level, and is not compacted again. Otherwise it goes to level 0, and
//! writes stop for a flush. So no file reaches over other ranges' keys, and an empty span gets no tombstone.
//!
//! Invariant install-stalls-no-write: a large snapshot may add a hundred files to level 0, which one compaction of many minutes then
//! rewrites. RocksDB's limits for that level are raised until it is done, also after a restart.

use super::open::{SLOWDOWN_FILES, STOP_FILES, table_options};
use super::threads::BEHIND_FILES;
use super::{RocksEngine, damage};
use crate::engine::{
    SnapshotStager, StagedSnapshot, StateEngine, WriteBatch, assert_installable, check_ascending,
};
use crate::fatal;
use crate::meta::{USER_END, is_user_key};
use bytes::Bytes;
use rangekv_model::eval::View;
use rocksdb::{IngestExternalFileOptions, Options, SstFileWriter};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;
use std::{fs, io};

/// The size of a snapshot's files, bytes. It doubles with every second file, because each scan opens all files of level 0. A writer keeps
/// its file's index and filter in memory: up to a twentieth of that size.
const FILE_BYTES_MIN: u64 = 64 << 20;
const FILE_DOUBLINGS_MAX: usize = 4;

/// Options of table writers. A writer borrows them for as long as it lives.
fn writer_options() -> &'static Options {
    static OPTIONS: OnceLock<Options> = OnceLock::new();
    OPTIONS.get_or_init(|| table_options(None))
}

fn to_io(error: rocksdb::Error) -> io::Error {
    let full = error.to_string().contains("No space left");
    if full {
        return io::Error::new(io::ErrorKind::StorageFull, error);
    }
    io::Error::other(error)
}

/// Files that are removed when this is dropped. Ingested files have been moved away by then.
#[derive(Default)]
struct TempFiles(Vec<PathBuf>);

impl Drop for TempFiles {
    fn drop(&mut self) {
        for path in &self.0 {
            if let Err(error) = crate::unless_absent(fs::remove_file(path)) {
                // Opening the engine tries again.
                tracing::warn!(%error, path = %path.display(), "cannot remove a staged file");
            }
        }
    }
}

/// Begins a table file.
fn create_table(path: &Path) -> Result<SstFileWriter<'static>, rocksdb::Error> {
    let writer = SstFileWriter::create(writer_options());
    writer.open(path)?;
    Ok(writer)
}

pub(super) struct RocksSnapshotStager {
    dir: PathBuf,
    id: u64,
    files: TempFiles,
    current: Option<SstFileWriter<'static>>,
    first: Option<Vec<u8>>,
    last: Vec<u8>,
    records: u64,
}

impl SnapshotStager for RocksSnapshotStager {
    fn add(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if self.first.is_some() {
            check_ascending(&self.last, key)?;
        }
        let bytes_max = FILE_BYTES_MIN << FILE_DOUBLINGS_MAX.min(self.files.0.len() / 2);
        let is_full = |file: &SstFileWriter<'_>| file.file_size() >= bytes_max;
        if self.current.as_ref().is_some_and(is_full) || is_user_key(&self.last) != is_user_key(key)
        {
            self.finish_file()?;
        }
        if self.current.is_none() {
            let name = format!("{}-{}.sst", self.id, self.files.0.len());
            let path = self.dir.join(name);
            self.files.0.push(path.clone());
            self.current = Some(create_table(&path).map_err(to_io)?);
        }
        let file = self.current.as_mut().expect("made above");
        file.put(key, value).map_err(to_io)?;
        self.first.get_or_insert_with(|| key.to_vec());
        self.last.clear();
        self.last.extend_from_slice(key);
        self.records += 1;
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> io::Result<Box<dyn StagedSnapshot>> {
        self.finish_file()?;
        Ok(Box::new(RocksStagedSnapshot {
            files: self.files,
            span: self.first.zip(Some(self.last)),
            records: self.records,
        }))
    }
}

impl RocksSnapshotStager {
    /// Completes and syncs the current file.
    fn finish_file(&mut self) -> io::Result<()> {
        match self.current.take() {
            Some(mut file) => file.finish().map_err(to_io),
            None => Ok(()),
        }
    }
}

pub(super) struct RocksStagedSnapshot {
    files: TempFiles,
    /// First and last key.
    span: Option<(Vec<u8>, Vec<u8>)>,
    records: u64,
}

impl StagedSnapshot for RocksStagedSnapshot {
    fn records(&self) -> u64 {
        self.records
    }
}

impl RocksEngine {
    fn next_staged(&self) -> u64 {
        self.next_staged.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn new_stager(&self) -> RocksSnapshotStager {
        RocksSnapshotStager {
            dir: self.staging.clone(),
            id: self.next_staged(),
            files: TempFiles::default(),
            current: None,
            first: None,
            last: Vec::new(),
            records: 0,
        }
    }

    /// Writes one file of this installation. `fill` must add at least one record.
    fn write_file(
        &self,
        files: &mut TempFiles,
        fill: impl FnOnce(&mut SstFileWriter<'static>) -> Result<(), rocksdb::Error>,
    ) {
        let name = format!("{}-install.sst", self.next_staged());
        let path = self.staging.join(name);
        files.0.push(path.clone());
        let written = create_table(&path).and_then(|mut file| {
            fill(&mut file)?;
            file.finish()
        });
        if let Err(error) = written {
            fatal("preparing the installation of a snapshot", &error);
        }
    }

    /// To choose a level for each new file, RocksDB reads the files that overlap it, and a damaged one would end the process. It reads
    /// nothing for files that overlap an earlier one of the same call which has gone to level 0. So this adds a first file that
    /// reaches over all keys, and has the next flush put the same two unused keys into the newest file of level 0.
    fn aim_at_level0(&self, files: &mut TempFiles) {
        let (ends, mut batch) = ([&[0], USER_END], WriteBatch::default());
        ends.into_iter().for_each(|key| batch.delete(key));
        self.write(&batch);
        self.write_file(files, |writer| {
            ends.into_iter().try_for_each(|key| writer.delete(key))
        });
    }

    /// Sets the limits of level 0 for its files and the `coming` ones (install-stalls-no-write). Needs the lock `ingesting`.
    pub(super) fn admit_level0(&self, coming: &[PathBuf]) {
        let present = match self.db.live_files() {
            Ok(files) => files
                .into_iter()
                .filter(|it| it.level == 0)
                .map(|it| it.size as u64),
            Err(error) => {
                return tracing::warn!(%error, "the files of the state engine are unknown");
            }
        };
        let sizes = present.chain(coming.iter().flat_map(fs::metadata).map(|it| it.len()));
        // A large file counts as many: more flushes come during its compaction.
        let files: u64 = sizes.map(|bytes| (bytes / FILE_BYTES_MIN).max(1)).sum();
        let extra = match self.level0_extra.load(Ordering::Relaxed) {
            _ if files < BEHIND_FILES => 0,
            // Flushes alone raise nothing, or no limit would ever be reached.
            before @ 1.. if coming.is_empty() => before,
            _ => 2 * files,
        };
        if self.level0_extra.swap(extra, Ordering::Relaxed) == extra {
            return;
        }
        let [slowdown, stop] = [SLOWDOWN_FILES, STOP_FILES].map(|it| (it + extra).to_string());
        let options = [
            ("level0_slowdown_writes_trigger", &*slowdown),
            ("level0_stop_writes_trigger", &*stop),
        ];
        // They are set even if they can't be written to RocksDB's file of options.
        if let Err(error) = self.db.set_options(&options) {
            tracing::warn!(%error, "setting the limits of level 0");
        }
    }

    fn has_records(&self, start: &[u8], end: &[u8]) -> bool {
        // A check could meet the damaged file.
        self.damaged.is_known() || self.first_key(start, end).is_some()
    }

    pub(super) fn install_staged(
        &self,
        clear: &[(Bytes, Bytes)],
        mut staged: RocksStagedSnapshot,
        puts: &WriteBatch,
    ) {
        let span = staged.span.as_ref();
        let span = span.map(|(first, last)| (first.as_slice(), last.as_slice()));
        assert_installable(clear, span, puts);
        let mut files = TempFiles::default();
        if self.damaged.is_known() {
            self.aim_at_level0(&mut files);
        }
        // The installation is durable at once, and must not overtake earlier writes.
        self.flush();
        for (start, end) in BTreeSet::from_iter(clear) {
            if self.has_records(start, end) {
                self.write_file(&mut files, |writer| writer.delete_range(start, end));
            }
        }
        files.0.append(&mut staged.files.0);
        if !puts.puts.is_empty() {
            // Table files are sorted. Of several writes of a key the last one counts.
            let puts: BTreeMap<_, _> = puts.puts.iter().map(|(key, value)| (key, value)).collect();
            self.write_file(&mut files, |writer| {
                puts.into_iter().try_for_each(|(key, value)| match value {
                    Some(value) => writer.put(key, value),
                    None => writer.delete(key),
                })
            });
        }
        if files.0.is_empty() {
            return;
        }
        let _ingesting = self.ingesting.lock();
        self.admit_level0(&files.0);
        let _writing = self.tombstone_spans.writing(puts, span);
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        if let Err(error) = self.db.ingest_external_file_opts(&options, files.0.clone()) {
            damage::fatal(&self.db, "installing a snapshot", &error);
        }
        self.damaged.replaced(&self.db, clear);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::rocks::RocksConfig;

    #[test]
    fn installations_over_old_records_are_a_backlog_until_they_are_compacted() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = RocksEngine::open(dir.path(), &RocksConfig::default()).expect("it opens");
        let compacts = |yes: bool| {
            let option = [(
                "disable_auto_compactions",
                if yes { "false" } else { "true" },
            )];
            engine.db.set_options(&option).expect("a known option");
        };
        compacts(false);
        assert!(!engine.has_backlog());
        for _ in 0..10 {
            let mut stager = engine.stage().expect("a stager");
            stager.add(b"m", b"value").expect("there is room");
            let (clear, staged) = (
                [("m".into(), "z".into())],
                stager.finish().expect("it ends"),
            );
            engine.install(&clear, staged, &WriteBatch::default());
        }
        assert!(engine.has_backlog());
        compacts(true);
        engine.compact_range(b"", b"");
        assert!(!engine.has_backlog());
    }

    #[test]
    fn many_files_over_a_stale_replica_stall_no_write_before_or_after_a_restart() {
        let dir = tempfile::tempdir().expect("a directory");
        let open = || RocksEngine::open(dir.path(), &RocksConfig::default()).expect("it opens");
        let is_stalled = |engine: &RocksEngine| {
            engine.keep_pace();
            engine.write_stop().is_some()
                || engine.property("rocksdb.actual-delayed-write-rate") > 0
        };
        let (engine, mut stale) = (open(), WriteBatch::default());
        stale.put("m", "stale");
        engine.write(&stale);
        let mut stager = Box::new(engine.new_stager());
        // Their compaction takes far longer than a check of the engine.
        for n in 0..60 * 4_000u32 {
            stager
                .add(&[&b"m"[..], &n.to_be_bytes()].concat(), &[7; 900])
                .expect("there is room");
            if n % 4_000 == 0 {
                stager.finish_file().expect("there is room");
            }
        }
        engine.install(
            &[("m".into(), "z".into())],
            stager.finish().expect("it ends"),
            &WriteBatch::default(),
        );
        assert!(!is_stalled(&engine));
        drop(engine);
        let engine = open();
        assert!(!is_stalled(&engine));
        engine.compact_range(b"", b"");
        engine.keep_pace();
        assert_eq!(
            (
                engine.level0_extra.load(Ordering::Relaxed),
                engine.get(b"m")
            ),
            (0, None)
        );
    }

    #[test]
    fn a_new_replica_goes_to_a_deep_level_between_the_keys_of_others() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = RocksEngine::open(dir.path(), &RocksConfig::default()).expect("it opens");
        let mut others = WriteBatch::default();
        others.put(&b"a"[..], &b"other range"[..]);
        engine.write(&others);
        let mut stager = engine.stage().expect("a stager");
        for key in [&b"\x00\xffm"[..], b"m", b"n"] {
            stager.add(key, b"value").expect("there is room");
        }
        let span = |start: &'static [u8], end: &'static [u8]| (start.into(), end.into());
        let clear = [span(b"\x00\xffm", b"\x00\xffz"), span(b"m", b"z")];
        let mut puts = WriteBatch::default();
        puts.put(&b"\x00descriptor"[..], &b"value"[..]);
        engine.install(&clear, stager.finish().expect("it ends"), &puts);
        let files = engine.db.live_files().expect("files");
        let in_level0 = files.iter().filter(|file| file.level == 0).count();
        assert_eq!((files.len(), in_level0), (4, 1), "only the flush");
    }
}
