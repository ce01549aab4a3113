//! The [summaries](crate::compare) of Redis's keys and libraries, on both sides.
//!
//! The destination's records are written as a snapshot and read again. So both sides pass the same reader.

use super::Options;
use crate::compare::{ComparisonSide, ValueSummary, ValueSummaryWriter};
use crate::destination::{ImportDestination, RecordPage};
use crate::{Error, ProgressUnit, Result, join};
use bytes::Bytes;
use rangekv_backup::replay::KeyMapping;
use rangekv_backup::restore::everything;
use rangekv_backup::spans::successor;
use rangekv_model::eval::{View, Visitor};
use rangekv_model_redis::layout::keys::{self, DatabaseLayout};
use rangekv_model_redis::rdb::RdbDialect;
use rangekv_model_redis::rdb::digest::ValueDigest;
use rangekv_model_redis::rdb::file::{self, DatabaseKey, ExportSelection, RdbEntry};
use rangekv_store::engine::StateEngine;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::rc::Rc;

/// Makes the summaries of the entries of snapshots.
pub struct RdbSummarizer<'a> {
    summaries: ValueSummaryWriter<'a>,
    mapping: KeyMapping,
    /// Keys of other databases are skipped.
    layout: DatabaseLayout,
    /// Fields that have expired at this time don't count, ms since the Unix epoch.
    now_ms: u64,
    /// Of the value that lacks chunks.
    digest: ValueDigest,
}

impl<'a> RdbSummarizer<'a> {
    /// All keys and libraries count.
    pub fn new(engine: &'a dyn StateEngine, side: ComparisonSide, now_ms: u64) -> Self {
        RdbSummarizer {
            summaries: ValueSummaryWriter::new(engine, side),
            mapping: KeyMapping::Redis,
            layout: DatabaseLayout::WIDEST,
            now_ms,
            digest: ValueDigest::default(),
        }
    }

    /// Only what is imported counts, under its name in the destination.
    pub fn of_source(
        engine: &'a dyn StateEngine,
        options: &Options,
        destination: &ImportDestination<'_>,
        now_ms: u64,
    ) -> Self {
        RdbSummarizer {
            mapping: options.mapping(),
            layout: options.layout(destination.last_database),
            ..RdbSummarizer::new(engine, ComparisonSide::Source, now_ms)
        }
    }

    pub fn add(&mut self, entry: &RdbEntry) {
        match entry {
            RdbEntry::Chunk(chunk) => {
                if chunk.is_first {
                    self.digest = ValueDigest::default();
                }
                self.digest.add(chunk, self.now_ms);
                let finish = || std::mem::take(&mut self.digest).finish();
                let digest = chunk.is_last.then(finish).flatten();
                let id = || {
                    let db = self.layout.database(chunk.name.db)?;
                    self.mapping.key(keys::record_key(db, &chunk.name.key))
                };
                if let Some((digest, id)) = digest.and_then(|digest| Some((digest, id()?))) {
                    let summary = ValueSummary {
                        kind: chunk.type_name().into(),
                        expires_at_ms: chunk.expires_at_ms,
                        digest,
                    };
                    self.summaries.add(&id, &summary);
                }
            }
            RdbEntry::Library(code) if self.mapping.scope().functions => {
                // The first line has the library's name.
                let first = code.split(|byte| *byte == b'\n').next().unwrap_or_default();
                let summary = ValueSummary {
                    kind: "library".into(),
                    expires_at_ms: None,
                    digest: ValueDigest::of_text(code),
                };
                self.summaries
                    .add(&[keys::FUNCTIONS, first].concat(), &summary);
            }
            _ => {}
        }
    }

    /// Must follow the last entry.
    pub fn finish(mut self) {
        self.summaries.flush();
    }
}

/// The key that an id stands for; `None` for a library.
pub fn key_of(id: &[u8]) -> Option<DatabaseKey> {
    let (_, db, key) = keys::decode(id).filter(|_| !id.starts_with(keys::FUNCTIONS))?;
    Some(DatabaseKey {
        db: db.number.into(),
        key: key.into_owned().into(),
    })
}

/// What an id stands for, for people.
pub fn name_of(id: &[u8]) -> String {
    let first_line = || id[keys::FUNCTIONS.len()..].escape_ascii();
    match key_of(id) {
        Some(name) => name.to_string(),
        None => format!("the library \"{}\"", first_line()),
    }
}

/// Makes the summaries of the destination, which has about `total` keys. `now_ms` is as in [`RdbSummarizer`].
pub fn of_destination(
    destination: &ImportDestination<'_>,
    engine: &dyn StateEngine,
    now_ms: u64,
    total: u64,
) -> Result<()> {
    let view = ImportedRecordsView {
        destination,
        pages: RefCell::default(),
        error: RefCell::default(),
    };
    let process = &destination.process;
    let progress = |keys: u64, _| {
        if keys.is_multiple_of(1_024) {
            process.progress("comparing", ProgressUnit::Keys, keys, total);
        }
    };
    let summarizer = RdbSummarizer::new(engine, ComparisonSide::Destination, now_ms);
    let made = of_view(&view, None, summarizer, &progress);
    view.error.take().map_or(made, Err)
}

/// Makes the summaries of all values of `view`, or of those whose metadata records are `only`.
pub fn of_view(
    view: &dyn View,
    only: Option<&[Bytes]>,
    mut summarizer: RdbSummarizer<'_>,
    progress: &dyn Fn(u64, u16),
) -> Result<()> {
    let (mut reader, writer) = std::io::pipe()?;
    std::thread::scope(|threads| {
        let read = threads.spawn(move || {
            file::read(&mut reader, &mut |entry| {
                summarizer.add(&entry);
                Ok::<_, Error>(())
            })
            .map(|()| summarizer.finish())
        });
        let selection = ExportSelection {
            view,
            dialect: RdbDialect::Redis8_8,
            now_ms: 0,
            progress,
        };
        let written = file::write_keys(&selection, only, Box::new(writer));
        let read = join(read);
        match written {
            // The reader has given up, and knows why.
            Err(file::RdbFileError::Io(_)) => read,
            written => written.map_err(Error::from).and(read),
        }
    })
}

/// The destination's records. It keeps the last few pages, since a value is read in a few places at once.
struct ImportedRecordsView<'a> {
    destination: &'a ImportDestination<'a>,
    /// With the keys at which they begin, the newest first.
    pages: RefCell<VecDeque<Rc<(Bytes, RecordPage)>>>,
    /// After an error the view is empty.
    error: RefCell<Option<Error>>,
}

impl ImportedRecordsView<'_> {
    const PAGES_MAX: usize = 8;

    /// A page that covers `key`.
    fn page(&self, key: &[u8]) -> Option<Rc<(Bytes, RecordPage)>> {
        let mut pages = self.pages.borrow_mut();
        if key >= &everything().end[..] || self.error.borrow().is_some() {
            return None;
        }
        let covers = |it: &Rc<(Bytes, RecordPage)>| &it.0[..] <= key && key < &it.1.1[..];
        let known = pages.iter().position(covers);
        let page = known.and_then(|at| pages.remove(at)).or_else(|| {
            let start = Bytes::copy_from_slice(key);
            let read = self.destination.read(start.clone());
            let read = read.map_err(|error| self.error.replace(Some(error)));
            Some(Rc::new((start, read.ok()?)))
        })?;
        pages.truncate(Self::PAGES_MAX - 1);
        pages.push_front(page.clone());
        Some(page)
    }
}

impl View for ImportedRecordsView<'_> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        let mut found = None;
        self.scan(key, &successor(key), &mut |_, record| {
            found = Some(Bytes::copy_from_slice(record));
            ControlFlow::Break(())
        });
        found
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        let is_inside = |key: &[u8]| end.is_empty() || key < end;
        let mut next = Bytes::copy_from_slice(start);
        while let Some(page) = is_inside(&next).then(|| self.page(&next)).flatten() {
            let (records, page_end) = &page.1;
            for (key, record) in &records[records.partition_point(|(key, _)| *key < next)..] {
                if !is_inside(key) || visit(key, record.as_deref().unwrap_or_default()).is_break() {
                    return;
                }
            }
            next = page_end.clone();
        }
    }

    /// Pages go one way, so this holds the whole span. Writing a snapshot does not need it.
    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        let mut all = Vec::new();
        self.scan(start, end, &mut |key, record| {
            all.push((key.to_vec(), record.to_vec()));
            ControlFlow::Continue(())
        });
        let _ = all.iter().rev().try_for_each(|it| visit(&it.0, &it.1));
    }
}
