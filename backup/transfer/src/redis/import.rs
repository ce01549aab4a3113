//! The course of an import: close the destination, copy, compare or follow, and open.

use super::copy::EntryCopier;
use super::pause::{STAYS_PAUSED, WritePause};
use super::replication::PsyncFollower;
use super::rescan::RescanFollower;
use super::source::OpenedSource;
use super::summaries::{self, RdbSummarizer};
use super::topology::SourceTopology;
use super::{RedisImportSummary, RedisImporter};
use crate::compare::{ComparisonResult, ExpiryTolerance};
use crate::destination::{self, ImportDestination};
use crate::{Error, ImportCluster, Result};
use parking_lot::Mutex;
use rangekv_backup::restore::imports;
use rangekv_model_redis::rdb::file::RdbEntry;
use rangekv_proto::backup::import::Phase;

/// An import begins anew so many times in a row at most.
const RESTARTS_MAX: usize = 3;

impl RedisImporter<'_> {
    /// Closes the destination, copies, follows if that is wanted, and opens. The destination must be empty.
    pub fn import(&self, cluster: ImportCluster<'_>) -> Result<RedisImportSummary> {
        let (process, mapping) = (cluster.process, self.options.mapping());
        let mut topology = self.reach(process)?;
        let (source, scope) = (self.source.to_string(), mapping.scope());
        let mut loader = cluster.wait(imports::close_databases(cluster.site, &mapping, &source))?;
        let done = destination::serve(cluster, (&scope, Some(&mut loader)), |destination| {
            let (histories, mut restarts) = (Mutex::default(), 0);
            loop {
                let mut has_followed = false;
                let attempt = self.attempt(topology.clone(), &histories, destination);
                destination.report(|status| has_followed = status.phase() == Phase::Following);
                restarts = if has_followed { 1 } else { restarts + 1 };
                match attempt {
                    Err(Error::Gap(why)) if restarts <= RESTARTS_MAX => {
                        process.warn(&format!("{why}. Beginning anew"))
                    }
                    done => return done.map_err(|error| self.about(error)),
                }
                topology = self.reach(&destination.process)?;
            }
        });
        let (mut imported, pause) = match done {
            Ok(done) => done,
            Err(error) => return Err(destination::give_up(cluster, loader, error)),
        };
        // Opening would also succeed if the import had been given up.
        let noted = process.wait(loader.note());
        let opened = noted.and_then(|()| process.wait(loader.open()));
        opened.map_err(|error| match &pause {
            Some(pause) if pause.is_lasting() => error.reworded(|why| {
                format!("{why}. `rangekv ctl status` shows whether RangeKV is open. {STAYS_PAUSED}")
            }),
            _ => error,
        })?;
        imported.writes_stopped = pause.map(WritePause::opened).transpose()?.flatten();
        Ok(imported)
    }

    /// Copies from the beginning.
    fn attempt(
        &self,
        topology: Option<SourceTopology>,
        histories: &Mutex<Vec<String>>,
        destination: &ImportDestination<'_>,
    ) -> Result<(RedisImportSummary, Option<WritePause>)> {
        let (options, engine, process) = (self.options, self.scratch.engine, &destination.process);
        // The source first: if it has restarted, the earlier copy stays.
        let mut opened = self.open(topology, histories, options.follows, process)?;
        destination.clear()?;
        let mut databases = Vec::new();
        if let OpenedSource::Links(_, links) = &opened {
            destination.watch(links.iter().map(|it| it.stream.spool.clone()).collect());
            databases.resize(links.len(), 0);
        }
        let follows = options.follows && matches!(opened, OpenedSource::Links(..));
        let last = destination.last_database;
        let mut copier = EntryCopier::new(self, Some(destination), last, follows, process.observer);
        let compares_now = options.compares && !options.follows;
        let mut summarizer =
            compares_now.then(|| RdbSummarizer::of_source(engine, options, destination, 0));
        let step = ("copying", process);
        let others = self.read(&mut opened, step, &mut |shard, at, entry| {
            if let (RdbEntry::StreamDatabase(db), Some(selected)) = (&entry, databases.get_mut(at))
            {
                *selected = *db;
            }
            summarizer.iter_mut().for_each(|it| it.add(&entry));
            copier.take(entry, shard)?;
            destination.report(|status| status.keys = copier.tally.keys);
            Ok(())
        })?;
        copier.tally.excluded += others;
        copier.replica.flush()?;

        let (tally, compared, pause) = match opened {
            OpenedSource::Links(live, links) if options.follows => {
                let links = (links, databases);
                let mut follower = PsyncFollower::new(self, &live, destination, copier, links);
                let followed = follower.follow();
                // A failover that was followed has renamed the history.
                *histories.lock() = follower.histories();
                let (compared, pause) = followed?;
                (follower.copier.tally, compared, Some(pause))
            }
            OpenedSource::Scan(live) if options.follows => {
                let mut passes = RescanFollower {
                    run: self,
                    live: &live,
                    destination,
                    copier,
                };
                let (compared, pause) = passes.follow()?;
                (passes.copier.tally, Some(compared), Some(pause))
            }
            _ => {
                let compared = summarizer.map(|it| self.verify(it, destination, &copier));
                (copier.tally, compared.transpose()?, None)
            }
        };
        let summary = RedisImportSummary {
            tally,
            compared,
            writes_stopped: None,
        };
        Ok((summary, pause))
    }

    /// Fails unless the destination has exactly the values that `source` has seen.
    fn verify(
        &self,
        source: RdbSummarizer<'_>,
        destination: &ImportDestination<'_>,
        copier: &EntryCopier<'_>,
    ) -> Result<ComparisonResult> {
        destination.report(|status| status.set_phase(Phase::Comparing));
        source.finish();
        summaries::of_destination(destination, self.scratch.engine, 0, copier.tally.keys)?;
        let compared = self.list_differences(ExpiryTolerance::default(), &destination.process);
        if compared.differences > copier.skipped_libraries {
            let why = format!("{} keys differ after the copy", compared.differences);
            return Err(Error::Refused(why));
        }
        Ok(compared)
    }
}
