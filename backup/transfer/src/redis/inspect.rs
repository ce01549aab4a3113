//! `--check` and `--compare`, which read a source as an import does, and change nothing.

use super::copy::EntryCopier;
use super::source::{LiveSource, OpenedSource};
use super::summaries::{self, RdbSummarizer};
use super::topology::{SourceShard, SourceTopology};
use super::{RedisImportCounts, RedisImporter};
use crate::compare::{self, ComparisonResult, ExpiryTolerance};
use crate::{Error, ImportCluster, Result, TransferContext, destination, wall_ms};
use parking_lot::Mutex;
use rangekv_backup::restore::{check_layout, imports, last_database};
use rangekv_model_redis::import::has_command;
use rangekv_model_redis::layout::keys::DatabaseLayout;
use rangekv_model_redis::rdb::file::RdbEntry;

impl RedisImporter<'_> {
    /// Reads the source as an import would, and tells the observer all that would stop it. Changes nothing. [`RedisImportCounts::skipped`] counts
    /// these things.
    pub fn check(&self, cluster: ImportCluster<'_>) -> Result<RedisImportCounts> {
        let (process, histories) = (cluster.process, Mutex::default());
        let mapping = self.options.mapping();
        let described = cluster.wait(cluster.site.describe());
        let usual = DatabaseLayout::DEFAULT.last();
        let last = described.as_ref().map_or(usual, last_database);
        let opened = self.open(self.reach(process)?, &histories, false, process);
        let mut opened = opened.map_err(|error| self.about(error))?;
        let mut copier = EntryCopier::new(self, None, last, false, process.observer);
        let mut take = |shard: Option<&SourceShard>, _, entry| copier.take(entry, shard);
        match self.read(&mut opened, ("checking", process), &mut take) {
            Err(Error::Refused(why)) if process.stop.check().is_ok() => {
                copier.fatal(format!("{why}. Nothing behind that was read"))?
            }
            read => copier.tally.excluded += read.map_err(|error| self.about(error))?,
        }
        if let OpenedSource::Links(live, _) | OpenedSource::Scan(live) = &opened {
            for why in unknown_commands(live, process)? {
                copier.fatal(why)?;
            }
        }
        match described.and_then(|described| {
            check_layout(&described, &mapping)?;
            cluster.wait(imports::check_empty(cluster.site, &mapping.scope()))
        }) {
            Err(Error::Refused(why)) => copier.fatal(why)?,
            Err(error) => process.warn(&format!("the destination was not checked: {error}")),
            Ok(()) => {}
        }
        Ok(copier.tally)
    }

    /// Tells the observer what differs between the source and the destination, which may be open. Changes nothing. A key that is written
    /// meanwhile may differ.
    pub fn compare(&self, cluster: ImportCluster<'_>) -> Result<ComparisonResult> {
        let (engine, mapping) = (self.scratch.engine, self.options.mapping());
        let (topology, histories) = (self.reach(cluster.process)?, Mutex::default());
        let expiry_ms = topology.as_ref().map_or(0, SourceTopology::ttl_error_ms);
        check_layout(&cluster.wait(cluster.site.describe())?, &mapping)?;
        destination::serve(cluster, (&mapping.scope(), None), |destination| {
            let (process, last) = (&destination.process, destination.last_database);
            let opened = self.open(topology, &histories, false, process);
            let mut opened = opened.map_err(|error| self.about(error))?;
            let (began_ms, mut keys) = (wall_ms(), 0);
            let mut summarizer =
                RdbSummarizer::of_source(engine, self.options, destination, began_ms);
            let mut copier = EntryCopier::new(self, None, last, false, process.observer);
            let read = self.read(&mut opened, ("reading", process), &mut |_, _, entry| {
                keys += u64::from(matches!(&entry, RdbEntry::Chunk(chunk) if chunk.is_first));
                summarizer.add(&entry);
                copier.check(entry)
            });
            read.map_err(|error| self.about(error))?;
            summarizer.finish();
            summaries::of_destination(destination, engine, began_ms, keys)?;
            let now_ms = wall_ms();
            let compared = self.list_differences(ExpiryTolerance { expiry_ms, now_ms }, process);
            Ok(ComparisonResult {
                values: compared.values + copier.tally.skipped,
                differences: compared.differences + copier.tally.skipped,
            })
        })
    }

    /// Lists the keys and libraries whose summaries differ.
    pub(super) fn list_differences(
        &self,
        tolerance: ExpiryTolerance,
        process: &TransferContext<'_>,
    ) -> ComparisonResult {
        let engine = self.scratch.engine;
        compare::list(engine, tolerance, summaries::name_of, process.observer)
    }
}

/// The commands that have written to the source since its start, and that RangeKV does not have.
fn unknown_commands(live: &LiveSource<'_>, process: &TransferContext<'_>) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for shard in &live.topology.shards {
        let mut connection = live.server.connect(&shard.host, &process.stop)?;
        for (name, line) in connection.info("commandstats")?.0 {
            let name = name.trim_start_matches("cmdstat_");
            let name = name.split('|').next().unwrap_or_default();
            if line.starts_with("calls=0,") || has_command(name.as_bytes()) {
                continue;
            }
            let about = connection.ask(&[b"COMMAND", b"INFO", name.as_bytes()])?;
            let flags = about.items().first().and_then(|it| it.items().get(2));
            if flags.is_some_and(|flags| flags.items().iter().any(|flag| flag.text() == "write")) {
                found.push(format!(
                    "clients of the source have run {}, a command that RangeKV does not have",
                    name.to_uppercase()
                ));
            }
        }
    }
    found.sort();
    found.dedup();
    Ok(found)
}
