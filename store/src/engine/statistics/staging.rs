//! Counts a received snapshot while it arrives. Only its buckets that need index entries are read again.

use super::StatisticsEngine;
use super::indexes::DeadElementFinder;
use super::prefix_stats::{self, END, PrefixStatsTable};
use crate::engine::{SnapshotStager, StagedSnapshot, WriteBatch, downcast_staged};
use bytes::Bytes;
use rangekv_model::statistics::RecordSummarizer;
use std::io;

pub(super) struct CountingStager {
    stager: Box<dyn SnapshotStager>,
    model: &'static dyn RecordSummarizer,
    table: PrefixStatsTable,
    owners: DeadElementFinder,
}

struct CountedStagedSnapshot(Box<dyn StagedSnapshot>, PrefixStatsTable);

impl CountingStager {
    pub fn new(stager: Box<dyn SnapshotStager>, model: &'static dyn RecordSummarizer) -> Self {
        let mut table = PrefixStatsTable::default();
        table.listed_until = END;
        CountingStager {
            stager,
            model,
            table,
            owners: DeadElementFinder::default(),
        }
    }
}

impl SnapshotStager for CountingStager {
    fn add(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if let Some(id) = prefix_stats::bucket_of(key) {
            let (bucket, summary) = (self.table.entry(id), self.model.summarize(key, value));
            bucket.counts += summary.counts;
            let suspect = self.owners.suspect(self.model, key, summary.extent);
            if suspect.is_some() || summary.due_ms.is_some() {
                bucket.invalidate();
            }
        }
        self.stager.add(key, value)
    }

    fn finish(self: Box<Self>) -> io::Result<Box<dyn StagedSnapshot>> {
        Ok(Box::new(CountedStagedSnapshot(
            self.stager.finish()?,
            self.table,
        )))
    }
}

impl StagedSnapshot for CountedStagedSnapshot {
    fn records(&self) -> u64 {
        self.0.records()
    }
}

impl StatisticsEngine {
    /// Other ranges are written meanwhile, so the counts can't change in the same step. The buckets are estimates until after it.
    pub(super) fn install_counted(
        &self,
        clear: &[(Bytes, Bytes)],
        staged: Box<dyn StagedSnapshot>,
        puts: &WriteBatch,
    ) {
        let CountedStagedSnapshot(staged, new) = downcast_staged(staged);
        self.change(|change| {
            change.state.installations += 1;
            clear.iter().for_each(|span| change.clear_summaries(span));
            let old = clear
                .iter()
                .flat_map(|(start, end)| change.listed(prefix_stats::touched(start, end)));
            for id in Vec::from_iter(old.chain(new.range(0..END).map(|it| it.0))) {
                change.bucket(id).invalidate();
            }
        });
        self.engine.install(clear, staged, puts);
        self.change(|change| {
            change.state.installations -= 1;
            clear.iter().for_each(|span| change.clear(span));
            for (id, received) in new.range(0..END) {
                let bucket = change.bucket(id);
                bucket.counts += received.counts;
                if bucket.is_settled() {
                    bucket.accuracy = received.accuracy;
                }
            }
        });
    }
}
