//! Follows a Redis that refuses `PSYNC`, in passes. A pass compares all keys, and copies again those that differ.
//!
//! Only a pass during which nobody writes is exact. So the cut-over stops writes for one whole pass. Keyspace events would not spare that
//! pass, because they can be lost.

use super::RedisImporter;
use super::copy::EntryCopier;
use super::pause::{MasterConnections, PauseOptions, WritePause};
use super::scan::SourceScanner;
use super::source::LiveSource;
use super::summaries::{self, RdbSummarizer};
use crate::compare::{self, ComparisonResult, ExpiryTolerance};
use crate::destination::{ImportDestination, or_refuse};
use crate::{Error, Result};
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_proto::backup::Cutover;
use std::time::{Duration, Instant};

/// The source rests so many times as long as a pass has taken, and at least for so long.
const REST_FACTOR: u32 = 3;
const REST_MIN: Duration = Duration::from_secs(2);

/// The pause is renewed in steps of this length. The `DUMP` of a large key delays a renewal.
const PAUSE_STEP: Duration = Duration::from_secs(5);

/// The import stops when the source has been away for so long.
const AWAY_MAX: Duration = Duration::from_secs(60);

/// Keys that are copied again at once.
const REPAIRED_AT_ONCE: usize = 1_000;

/// Follows a Redis that refuses `PSYNC`, by comparing all keys repeatedly and copying those that differ.
pub(super) struct RescanFollower<'a> {
    pub run: &'a RedisImporter<'a>,
    pub live: &'a LiveSource<'a>,
    pub destination: &'a ImportDestination<'a>,
    pub copier: EntryCopier<'a>,
}

impl RescanFollower<'_> {
    /// Runs until a cut-over has stopped the source's writes, and the destination has them all.
    pub fn follow(&mut self) -> Result<(ComparisonResult, WritePause)> {
        let destination = self.destination;
        let (mut began, mut rest) = (Instant::now(), REST_MIN);
        let (mut rested, mut away_since) = (Instant::now(), None);
        destination.announce(self.copier.tally.keys, 0)?;
        loop {
            destination.flush()?;
            std::thread::sleep(Duration::from_millis(20));
            destination.report(|status| status.lag_ms = began.elapsed().as_millis() as u64);
            if let Some(done) = destination.cut_over(|request| self.cut_over(request))? {
                return Ok(done);
            }
            if rested.elapsed() < rest {
                continue;
            }
            let this = Instant::now();
            let failure = match self.pass() {
                Ok(_) => {
                    (began, away_since) = (this, None);
                    String::new()
                }
                Err(Error::Unavailable(why))
                    if away_since.get_or_insert_with(Instant::now).elapsed() < rest + AWAY_MAX =>
                {
                    destination.process.warn(&why);
                    why
                }
                Err(error) => return Err(error),
            };
            destination.report(|status| status.failure = failure);
            (rest, rested) = (REST_MIN.max(REST_FACTOR * this.elapsed()), Instant::now());
        }
    }

    /// Returns how many values there are, and how many it has copied again or removed.
    fn pass(&mut self) -> Result<ComparisonResult> {
        let (options, scratch) = (self.run.options, self.run.scratch);
        let destination = self.destination;
        let (process, copier) = (&destination.process, &mut self.copier);
        let topology = self.live.again(&process.stop)?;
        let mut scanner = SourceScanner::connect(self.live.server, &topology, process)?;
        let mut summarizer = RdbSummarizer::of_source(scratch.engine, options, destination, 0);
        let tally = copier.tally;
        copier.tally.skipped = 0;
        let only = options.database.map(|it| it.0);
        scanner.read_all(only, ("scanning", process), &mut |_, entry| {
            summarizer.add(&entry);
            copier.check(entry)
        })?;
        summarizer.finish();
        copier.replica.flush()?;
        summaries::of_destination(destination, scratch.engine, 0, tally.keys)?;
        // The source may have closed the idle connections meanwhile.
        scanner = SourceScanner::connect(self.live.server, &topology, process)?;

        let tolerance = ExpiryTolerance {
            expiry_ms: topology.ttl_error_ms(),
            now_ms: 0,
        };
        let (mut compared, mut keys) = (ComparisonResult::default(), 0);
        let pairs = compare::pairs(scratch.engine).inspect(|pair| {
            compared.values += 1;
            keys += u64::from(pair.source.is_some() && summaries::key_of(&pair.id).is_some());
        });
        let mut differing = pairs
            .filter(|pair| pair.difference(tolerance).is_some())
            .peekable();
        let (mut repaired, mut has_libraries) = (0, false);
        while differing.peek().is_some() {
            let mut names = Vec::new();
            for pair in differing.by_ref().take(REPAIRED_AT_ONCE) {
                repaired += 1;
                let Some(mut name) = summaries::key_of(&pair.id) else {
                    has_libraries = true;
                    continue;
                };
                name.db = options.database.map_or(name.db, |(from, _)| from.into());
                // Its elements become garbage, which the cluster collects when it is open.
                let db = Database::new(name.db as u8);
                copier.replica.remove(keys::record_key(db, &name.key));
                names.push(name);
            }
            scanner.read(&names, &mut |_, entry| copier.take(entry, None))?;
            copier.replica.send_if_full()?;
        }
        drop(differing);
        if has_libraries {
            copier.replica.remove(keys::FUNCTIONS.into());
            scanner.read_libraries(&mut |_, entry| copier.take(entry, None))?;
        }
        copier.replica.flush()?;
        (copier.tally.keys, copier.tally.libraries) = (keys, tally.libraries);
        destination.report(|status| status.keys = keys);
        let text = format!("a pass over {keys} keys has copied again or removed {repaired}");
        let json = serde_json::json!({ "pass": { "keys": keys, "changed": repaired } });
        process.observer.event(&text, json);
        Ok(compared)
    }

    /// The inner error says why the import goes on instead.
    fn cut_over(
        &mut self,
        request: &Cutover,
    ) -> Result<Result<(ComparisonResult, WritePause), String>> {
        let stop = &self.destination.process.stop;
        let now = or_refuse!(self.live.again(stop));
        let masters = or_refuse!(MasterConnections::connect(self.live.server, &now, stop));
        let options = PauseOptions {
            step: PAUSE_STEP,
            is_wanted: Box::new(self.destination.is_wanted(request)),
            counts_writes: true,
        };
        let pause = or_refuse!(WritePause::begin(masters, request, options));
        let compared = match self.pass() {
            Err(Error::Unavailable(why)) => return Ok(Err(why)),
            passed => passed?,
        };
        // Sentinels may have promoted a replica, which is not paused.
        or_refuse!(self.live.again(stop));
        or_refuse!(self.destination.check_wanted(request));
        or_refuse!(pause.prolong());
        Ok(Ok((compared, pause)))
    }
}
