//! `--check` and `--compare`, which read a source as an import does, and change nothing.

use super::copy::{EntryCopier, UnsupportedPolicy};
use super::replica::ScratchReplica;
use super::source::{LiveSource, OpenedSource};
use super::summaries::{self, Summarizer};
use super::topology::Topology;
use super::{passes, Options, RedisTransfer, SourceCounts};
use crate::compare::{self, ComparisonResult, ExpiryTolerance};
use crate::{destination, wall_ms, Error, ImportCluster, Result, TransferContext};
use parking_lot::Mutex;
use rangekv_backup::restore::{check_layout, closing, last_database};
use rangekv_model_redis::layout::keys::DatabaseLayout;
use rangekv_model_redis::rdb::file::Entry;

impl RedisTransfer<'_> {
    /// Reads the source as an import would, and tells the observer all that would stop it. Changes nothing. [`SourceCounts::skipped`] counts
    /// these things.
    pub fn check(&self, cluster: ImportCluster<'_>) -> Result<SourceCounts> {
        let (process, histories) = (cluster.process, Mutex::default());
        let options = Options {
            follows: false,
            ..*self.options
        };
        let run = RedisTransfer {
            options: &options,
            ..*self
        };
        let described = cluster.wait(rangekv_backup::log_shipper::describe(
            cluster.site.destination,
        ));
        let last = described
            .as_ref()
            .map_or(DatabaseLayout::DEFAULT.last(), last_database);
        let mut opened = run
            .open(self.reach(process)?, &histories, process)
            .map_err(|error| self.about(error))?;
        let replica = ScratchReplica::new(None, options.mapping(), self.scratch.engine, false);
        let mut copier = EntryCopier::new(
            replica,
            &options,
            last,
            UnsupportedPolicy::List,
            process.observer,
        );
        match run.read(
            &mut opened,
            ("checking", process),
            &mut |shard, _, entry| copier.take(entry, shard),
        ) {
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
            check_layout(&described, &options.mapping())?;
            cluster.wait(closing::check_empty(
                cluster.site,
                &options.mapping().scope(),
            ))
        }) {
            Err(Error::Refused(why)) => copier.fatal(why)?,
            Err(error) => process
                .observer
                .warn(&format!("the destination was not checked: {error}")),
            Ok(()) => {}
        }
        Ok(copier.tally)
    }

    /// Tells the observer what differs between the source and the destination, which may be open. Changes nothing. A key that is written
    /// meanwhile may differ.
    pub fn compare(&self, cluster: ImportCluster<'_>) -> Result<ComparisonResult> {
        let options = Options {
            follows: false,
            ..*self.options
        };
        let histories = Mutex::default();
        let run = RedisTransfer {
            options: &options,
            ..*self
        };
        let engine = self.scratch.engine;
        let topology = self.reach(cluster.process)?;
        let expiry_ms = if topology.as_ref().is_some_and(Topology::is_before_7) {
            passes::RELATIVE_EXPIRY_MS
        } else {
            0
        };
        check_layout(
            &cluster.wait(rangekv_backup::log_shipper::describe(
                cluster.site.destination,
            ))?,
            &options.mapping(),
        )?;
        destination::serve(cluster, (&options.mapping().scope(), None), |destination| {
            let process = &destination.process;
            let mut opened = run
                .open(topology, &histories, process)
                .map_err(|error| self.about(error))?;
            let (began_ms, mut keys, mut unsupported) = (wall_ms(), 0, 0);
            let mut summarizer = Summarizer::of_source(engine, &options, destination, began_ms);
            let mut copier = EntryCopier::new(
                ScratchReplica::new(None, options.mapping(), engine, false),
                &options,
                destination.last_database,
                UnsupportedPolicy::List,
                process.observer,
            );
            let read = run.read(&mut opened, ("reading", process), &mut |_, _, entry| {
                keys += u64::from(matches!(&entry, Entry::Chunk(chunk) if chunk.is_first));
                summarizer.add(&entry);
                copier
                    .check(entry)
                    .map(|()| unsupported = copier.tally.skipped)
            });
            read.map_err(|error| self.about(error))?;
            summarizer.finish();
            summaries::of_destination(destination, engine, began_ms, keys)?;
            let now_ms = wall_ms();
            let compared = self.list_differences(ExpiryTolerance { expiry_ms, now_ms }, process);
            Ok(ComparisonResult {
                values: compared.values + unsupported,
                differences: compared.differences + unsupported,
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
            let name = name
                .trim_start_matches("cmdstat_")
                .split('|')
                .next()
                .unwrap_or_default();
            if line.starts_with("calls=0,")
                || rangekv_model_redis::import::has_command(name.as_bytes())
            {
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
