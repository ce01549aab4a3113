//! Compares the keys that the stream has changed since the comparison of the snapshots. A command may have another result here than at the
//! source, such as a `SORT` with ties.
//!
//! Each such key has a *mark* in the scratch engine. A *round* compares the marked keys with their `DUMP`s. It removes the marks of equal
//! keys, and writes into the others what differs. The source is ahead, so a difference may be a change that is still on its way. That change
//! will empty the mark again. So the differences that are left when the stream has caught up are real. Such a key stops the cut-over until
//! a round finds it equal, or it is deleted.

use super::scan::SourceScanner;
use super::summaries::{self, RdbSummarizer};
use crate::compare::{self, ComparisonResult, ComparisonSide, ExpiryTolerance};
use crate::destination::{BATCH_BYTES, RECORD_BYTES};
use crate::{Error, Result, TransferObserver};
use bytes::Bytes;
use rangekv_model::eval::continue_if;
use rangekv_model_redis::layout::keys;
use rangekv_store::engine::mem::MemEngine;
use rangekv_store::engine::{StateEngine, WriteBatch};
use std::collections::BTreeSet;

/// Marks begin with this byte or with the next one, in turns, so that a round removes its marks by one range deletion.
const TAG: u8 = 0xF4;

/// Keys that are compared at once.
const KEYS_AT_ONCE: usize = 500;

/// So many keys with real differences are remembered.
const DIFFERING_MAX: usize = 100_000;

/// The marks of all changed keys.
pub struct ChangedKeys<'a> {
    /// It has the importer's records, too.
    engine: &'a dyn StateEngine,
    tag: u8,
    batch: WriteBatch,
    batch_bytes: usize,
    /// The marked keys that have had a real difference.
    differing: BTreeSet<Bytes>,
}

impl<'a> ChangedKeys<'a> {
    /// Forgets the marks of an earlier try.
    pub fn new(engine: &'a dyn StateEngine) -> Self {
        Self::empty(engine, TAG)
    }

    fn empty(engine: &'a dyn StateEngine, tag: u8) -> Self {
        let mut batch = WriteBatch::default();
        batch.clear(vec![tag].into(), vec![tag + 1].into());
        ChangedKeys {
            engine,
            tag,
            batch,
            batch_bytes: 0,
            differing: BTreeSet::new(),
        }
    }

    /// Sets or removes the mark of the key whose metadata record is `id`. An empty mark means that it is yet to be compared.
    pub fn mark(&mut self, id: &[u8], mark: Option<Bytes>) {
        if mark.is_none() {
            self.differing.remove(id);
        }
        let key = [&[self.tag], id].concat();
        self.batch.puts.push((key.into(), mark));
        self.batch_bytes += id.len() + RECORD_BYTES;
        if self.batch_bytes >= BATCH_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        self.engine.write(&std::mem::take(&mut self.batch));
        self.batch_bytes = 0;
    }

    /// All marked keys with their marks, in order.
    fn marks(&mut self) -> impl Iterator<Item = (Bytes, Bytes)> + 'a {
        self.flush();
        compare::records(self.engine, self.tag)
    }

    /// A round over the values of up to `bytes_max`. It ends early when `tolerance` gives none for the next keys.
    ///
    /// The engine must have all writes, and `masters` must not be behind it. After an error, the marks are as they were.
    pub fn compare(
        &mut self,
        mut masters: SourceScanner<'_>,
        bytes_max: usize,
        tolerance: impl Fn() -> Result<Option<ExpiryTolerance>>,
    ) -> Result<()> {
        let mut marks = self.marks().peekable();
        let mut left = Self::empty(self.engine, self.tag ^ 1);
        while marks.peek().is_some() {
            let Some(tolerance) = tolerance()? else {
                break;
            };
            let (mut ids, mut bytes) = (Vec::new(), 0);
            while let Some((id, mark)) =
                marks.next_if(|_| ids.len() < KEYS_AT_ONCE && bytes < bytes_max.min(BATCH_BYTES))
            {
                let mut size = 0;
                self.engine
                    .scan(&id, &keys::after_user_key(&id), &mut |key, record| {
                        size += key.len() + record.len();
                        continue_if(size <= bytes_max)
                    });
                bytes += size;
                if size > bytes_max {
                    left.mark(&id, Some(mark));
                } else {
                    ids.push(id);
                }
            }
            let both = MemEngine::default();
            let side = |side| RdbSummarizer::new(&both, side, tolerance.now_ms);
            let mut source = side(ComparisonSide::Source);
            let names = ids.iter().filter_map(|id| summaries::key_of(id));
            masters.read(&Vec::from_iter(names), &mut |_, entry| {
                source.add(&entry);
                Ok(())
            })?;
            source.finish();
            let ours = side(ComparisonSide::Destination);
            summaries::of_view(self.engine, Some(&ids), ours, &|_, _| ())?;
            for pair in compare::pairs(&both) {
                if let Some(how) = pair.difference(tolerance) {
                    left.mark(&pair.id, Some(how.into()));
                }
            }
        }
        marks.for_each(|(id, mark)| left.mark(&id, Some(mark)));
        if !self.differing.is_empty() {
            let ids = left.marks().map(|it| it.0);
            left.differing = ids.filter(|id| self.differing.contains(id)).collect();
        }
        *self = left;
        Ok(())
    }

    /// Remembers the differences that are left. The stream must have caught up since the last round.
    pub fn confirm(&mut self) {
        let real = self.marks().filter(|it| !it.1.is_empty()).map(|it| it.0);
        let free = DIFFERING_MAX - self.differing.len();
        self.differing.extend(real.take(free));
    }

    /// At the end of the stream: lists the keys that differ, and fails if there are any. Warns of those that no round has compared.
    pub fn check(&mut self, observer: &dyn TransferObserver) -> Result<()> {
        let (mut left, mut first) = (ComparisonResult::default(), None);
        for (id, mut how) in self.marks() {
            if how.is_empty() && self.differing.contains(&id) {
                how =
                    "has differed before, and is too large or too busy to be compared again".into();
            }
            left.values += 1;
            first.get_or_insert_with(|| summaries::name_of(&id));
            if !how.is_empty() {
                let how = String::from_utf8_lossy(&how);
                left.add_difference(&summaries::name_of(&id), &how, observer);
            }
        }
        if let n @ 1.. = left.differences {
            self.confirm();
            return Err(Error::Refused(format!(
                "{n} keys differ from the source, and the import has listed them. Replace or delete them there, or see --force"
            )));
        }
        if let (Some(first), n) = (first, left.values) {
            observer.warn(&format!("{n} keys, such as {first}, are too large or have changed too late to be compared again. See --compare"));
        }
        Ok(())
    }
}
