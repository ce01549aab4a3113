//! Follows a Redis as its replica: applies the streams of all shards, compares, and cuts over.
//!
//! The comparison is exact although the source is written. It takes a second snapshot, and holds the destination at that snapshot's offset.
//! The cut-over compares the keys that have [changed](super::changed_keys) since.
//!
//! Invariant (whole-transactions): a copy that can be opened has all of a transaction or script, or nothing of it.

use super::changed_keys::ChangedKeys;
use super::copy::EntryCopier;
use super::link::{ReplicationLink, other_history};
use super::pause::{MasterConnections, PauseOptions, WritePause};
use super::scan::SourceScanner;
use super::source::{LiveSource, read_snapshot};
use super::summaries::{self, RdbSummarizer};
use super::topology::{SourceTopology, master_of};
use super::{RedisImporter, resp};
use crate::compare::{ComparisonResult, ExpiryTolerance};
use crate::destination::{ImportDestination, or_refuse};
use crate::spool::SpoolPosition;
use crate::{Error, Result, wall_ms};
use bytes::Bytes;
use rangekv_model_redis::types::stream::replication_forms;
use rangekv_proto::backup::Cutover;
use rangekv_proto::backup::import::Phase;
use std::time::{Duration, Instant};

/// Without commands, the follower looks around this often.
const IDLE: Duration = Duration::from_millis(5);

/// It looks this often at the slots of a cluster, and does a step of garbage collection.
const SLOTS_EVERY: Duration = Duration::from_secs(5);
const GC_EVERY: Duration = Duration::from_millis(50);

/// The cut-over pauses the source only after it has caught up in so short a time. It tries that for so long.
const NEAR: Duration = Duration::from_millis(300);
const APPROACH_FOR: Duration = Duration::from_secs(30);

/// The last changes have this long. The pause ends as long after it is given up. So writers never wait more than twice this time.
const LAST_CHANGES_MAX: Duration = Duration::from_secs(1);

/// An expiry time of Redis 6.2 is off by the time that its command was on its way, and by no more than this besides, ms.
const RELATIVE_EXPIRY_MS: u64 = 1_000;

/// A `DUMP` blocks the source. So the cut-over compares only values of up to so many bytes: before the pause, and during it.
const DUMP_BYTES_MAX: usize = 64 << 20;
const PAUSED_DUMP_BYTES_MAX: usize = 1 << 20;

/// A key or field that expires so soon may be gone before its `DUMP`, and is not compared, ms.
const EXPIRES_SOON_MS: u64 = 5_000;

/// Follows a Redis as its replica: applies the streams of all shards, compares, and cuts over.
pub(super) struct PsyncFollower<'a> {
    run: &'a RedisImporter<'a>,
    live: &'a LiveSource<'a>,
    destination: &'a ImportDestination<'a>,
    pub copier: EntryCopier<'a>,
    /// One for each shard.
    links: Vec<ReplicationLink>,
    /// The database that the stream of each link has selected.
    databases: Vec<u64>,
    /// The places of the streams at the end of the last batch.
    sent: Vec<SpoolPosition>,
}

impl<'a> PsyncFollower<'a> {
    /// `copier` has the snapshots of `links`.
    pub fn new(
        run: &'a RedisImporter<'a>,
        live: &'a LiveSource<'a>,
        destination: &'a ImportDestination<'a>,
        copier: EntryCopier<'a>,
        (links, databases): (Vec<ReplicationLink>, Vec<u64>),
    ) -> Self {
        let sent = vec![SpoolPosition::default(); links.len()];
        PsyncFollower {
            run,
            live,
            destination,
            copier,
            links,
            databases,
            sent,
        }
    }

    /// The replication ids of the shards.
    pub fn histories(&self) -> Vec<String> {
        Vec::from_iter(self.links.iter().map(|it| it.known.lock().history.clone()))
    }

    /// Runs until a cut-over has stopped the source's writes, and the destination has them all.
    pub fn follow(&mut self) -> Result<(Option<ComparisonResult>, WritePause)> {
        let received = |link: &ReplicationLink| link.start + link.stream.spool.received();
        let offsets = Vec::from_iter(self.links.iter().map(received));
        self.reach(&offsets, None, false)?;
        let compares = self.run.options.compares;
        let compared = compares.then(|| self.compare()).transpose()?;
        self.copier.changed = compared.map(|_| ChangedKeys::new(self.run.scratch.engine));
        let (destination, process) = (self.destination, &self.destination.process);
        let differences = compared.map_or(0, |it| it.differences);
        destination.announce(self.copier.tally.keys, differences)?;
        let (mut checked, mut last_gc, mut failure) =
            (Instant::now(), Instant::now(), String::new());
        loop {
            let no_limits = vec![u64::MAX; self.links.len()];
            if !self.step(&no_limits)? {
                self.settle()?;
                self.links[0].stream.is_ready(IDLE);
            }
            if last_gc.elapsed() >= GC_EVERY {
                last_gc = Instant::now();
                self.copier.replica.collect_garbage();
            }
            if self.live.topology.is_cluster && checked.elapsed() >= SLOTS_EVERY {
                checked = Instant::now();
                // The links report a source that does not answer.
                let now = self.live.topology.again(self.live.server, &process.stop);
                if let Err(moved @ Error::Refused(_)) = now {
                    return Err(moved);
                }
            }
            let failures = self.links.iter().map(|it| it.stream.spool.lag().failure);
            let now = failures.max().unwrap_or_default();
            if std::mem::replace(&mut failure, now).is_empty() && !failure.is_empty() {
                process.warn(&failure);
            }
            if let Some(pause) = destination.cut_over(|request| self.cut_over(request))? {
                return Ok((compared, pause));
            }
        }
    }

    /// Runs the commands that have arrived, up to an offset for each shard, and sends one batch. Returns whether there were any.
    fn step(&mut self, limits: &[u64]) -> Result<bool> {
        // Also after a failure: the copy may be all that is left of the source.
        let (ran, sent) = (self.run_arrived(limits), self.send());
        ran.and_then(|has_run| sent.map(|()| has_run))
    }

    fn run_arrived(&mut self, limits: &[u64]) -> Result<bool> {
        let (began, mut has_run, mut has_more) = (Instant::now(), false, true);
        // Commands that write nothing never fill a batch.
        while std::mem::take(&mut has_more)
            && !self.copier.replica.is_full()
            && began.elapsed() < NEAR
        {
            for (shard, limit) in limits.iter().enumerate() {
                let link = &self.links[shard];
                if link.offset() < *limit && link.stream.is_ready(Duration::ZERO) {
                    if resp::is(&self.run_next(shard)?, "multi") {
                        self.run_transaction(shard)?;
                    }
                    (has_run, has_more) = (true, true);
                }
            }
        }
        Ok(has_run)
    }

    /// Runs the next command of a shard, and returns it.
    fn run_next(&mut self, shard: usize) -> Result<Vec<Bytes>> {
        let (link, topology) = (&mut self.links[shard], &self.live.topology);
        let db = &mut self.databases[shard];
        let mut args = resp::command(&mut link.stream)?;
        if topology.is_before_7() {
            replication_forms::as_of_6_2(&mut args);
        }
        let arrived_ms = link.stream.mark().arrived_ms;
        let now_ms = arrived_ms.saturating_add_signed(link.clock_ms);
        let place = (&topology.shards[shard], topology.is_cluster);
        self.copier.run(&args, place, db, now_ms).map(|()| args)
    }

    /// Runs the commands behind a `MULTI`, when its `EXEC` has arrived (whole-transactions).
    fn run_transaction(&mut self, shard: usize) -> Result<()> {
        self.links[shard].stream.peek(|ahead| -> Result<()> {
            while !resp::is(&resp::command(ahead)?, "exec") {}
            Ok(())
        })?;
        let mut run = || {
            while !resp::is(&self.run_next(shard)?, "exec") {
                self.copier.replica.send_if_full()?;
            }
            Ok(())
        };
        // With half a transaction, the copy is no longer complete.
        run().inspect_err(|_| self.destination.report(|it| it.set_phase(Phase::Copying)))
    }

    /// Sends a batch, and confirms the one before it.
    fn send(&mut self) -> Result<()> {
        self.copier.replica.send()?;
        for (link, sent) in self.links.iter().zip(&mut self.sent) {
            let durable = std::mem::replace(sent, link.stream.mark());
            link.stream.spool.confirm(durable);
        }
        Ok(())
    }

    /// Makes all commands that were run durable, and confirms them.
    fn settle(&mut self) -> Result<()> {
        self.send()?;
        self.send()
    }

    /// Brings the destination to these offsets. With `is_exact` they lie between commands. Returns false if it is not there by `deadline`.
    fn reach(
        &mut self,
        offsets: &[u64],
        deadline: Option<Instant>,
        is_exact: bool,
    ) -> Result<bool> {
        let is_late = || deadline.is_some_and(|it| Instant::now() > it);
        let is_behind = |(link, offset): (&ReplicationLink, &u64)| link.offset() < *offset;
        while let Some(behind) = self.links.iter().zip(offsets).position(is_behind) {
            if is_late() {
                return Ok(false);
            }
            if !self.step(offsets)? {
                self.links[behind].stream.is_ready(IDLE);
            }
        }
        let reached = self.links.iter().map(ReplicationLink::offset);
        if is_exact && reached.ne(offsets.iter().copied()) {
            return Err(Error::Gap(
                "the source's snapshot is older than its stream".into(),
            ));
        }
        self.settle()?;
        Ok(!is_late())
    }

    fn compare(&mut self) -> Result<ComparisonResult> {
        let (options, scratch) = (self.run.options, self.run.scratch);
        let destination = self.destination;
        destination.report(|status| status.set_phase(Phase::Comparing));
        let (server, stop) = (self.live.server, &destination.process.stop);
        let live = LiveSource {
            topology: self.live.topology.again(server, stop)?,
            ..*self.live
        };
        let snapshots = live.open(true, scratch.directory, stop)?;
        let snapshots = snapshots.map_err(Error::Refused)?;
        for ((snapshot, link), shard) in
            snapshots.iter().zip(&self.links).zip(&live.topology.shards)
        {
            if snapshot.known.lock().history != link.known.lock().history {
                return Err(other_history(&shard.host));
            }
        }
        let offsets = Vec::from_iter(snapshots.iter().map(|it| it.start));
        self.reach(&offsets, None, true)?;
        let mut summarizer = RdbSummarizer::of_source(scratch.engine, options, self.destination, 0);
        for mut snapshot in snapshots {
            let step = ("reading a second snapshot", &destination.process);
            read_snapshot(&mut snapshot, step, &mut |entry| {
                summarizer.add(&entry);
                Ok(())
            })?;
        }
        summarizer.finish();
        summaries::of_destination(destination, scratch.engine, 0, self.copier.tally.keys)?;
        let tolerance = ExpiryTolerance {
            expiry_ms: self.expiry_error_ms(),
            now_ms: 0,
        };
        Ok(self.run.list_differences(tolerance, &destination.process))
    }

    /// By how much an expiry time may differ from the source's.
    fn expiry_error_ms(&self) -> u64 {
        let delay = self.links.iter().map(|it| it.known.lock().delay).max();
        let delay = delay.filter(|_| self.live.topology.is_before_7());
        delay.map_or(0, |it| it.as_millis() as u64 + RELATIVE_EXPIRY_MS)
    }

    /// The inner error says why the import goes on instead.
    fn cut_over(&mut self, request: &Cutover) -> Result<Result<WritePause, String>> {
        let (server, topology) = (self.live.server, &self.live.topology);
        let stop = &self.destination.process.stop;
        let mut now = or_refuse!(topology.again(server, stop));
        for shard in &mut now.shards {
            shard.host = or_refuse!(master_of(server, &shard.host, stop)).host;
        }
        // Each round compares what has changed during the one before. They go on while that makes them much shorter.
        let mut last = Duration::MAX;
        or_refuse!(self.approach(&now, APPROACH_FOR)?);
        let mut masters = loop {
            let began = Instant::now();
            or_refuse!(self.compare_changed(&now, request, false));
            let took = began.elapsed();
            let masters = or_refuse!(self.approach(&now, APPROACH_FOR + took)?);
            if let Some(changed) = &mut self.copier.changed {
                changed.confirm();
            }
            if took <= NEAR || took > std::mem::replace(&mut last, took) / 2 {
                break masters;
            }
        };
        let to_pause = or_refuse!(MasterConnections::connect(server, &now, stop));
        or_refuse!(self.destination.check_wanted(request));
        let began = Instant::now();
        // `reach` may wait for the cluster, or for the rest of a command, beyond its deadline.
        let options = PauseOptions {
            step: LAST_CHANGES_MAX,
            is_wanted: Box::new(move || began.elapsed() < LAST_CHANGES_MAX),
            counts_writes: false,
        };
        let pause = or_refuse!(WritePause::begin(to_pause, request, options));
        let deadline = Instant::now() + LAST_CHANGES_MAX;
        let offsets = or_refuse!(self.offsets(&mut masters));
        if !self.reach(&offsets, Some(deadline), false)? {
            return Ok(Err(format!(
                "the last changes took more than {LAST_CHANGES_MAX:?}. The source takes writes again"
            )));
        }
        if topology.is_cluster {
            or_refuse!(topology.again(server, stop));
        }
        or_refuse!(self.compare_changed(&now, request, true));
        or_refuse!(pause.prolong());
        Ok(Ok(pause))
    }

    /// Catches up until that takes no longer than [`NEAR`]. The inner error says why it has not.
    fn approach(
        &mut self,
        now: &SourceTopology,
        time_max: Duration,
    ) -> Result<Result<MasterConnections, String>> {
        let (stop, give_up) = (&self.destination.process.stop, Instant::now() + time_max);
        let mut masters = or_refuse!(MasterConnections::connect(self.live.server, now, stop));
        loop {
            let (began, offsets) = (Instant::now(), or_refuse!(self.offsets(&mut masters)));
            if !self.reach(&offsets, Some(give_up), false)? {
                return Ok(Err(format!(
                    "the import has not caught up with the source within {time_max:.0?}"
                )));
            }
            if began.elapsed() <= NEAR {
                return Ok(Ok(masters));
            }
        }
    }

    /// Compares the changed keys once. The last round, in which the source takes no writes, fails if any of them differs.
    fn compare_changed(
        &mut self,
        masters: &SourceTopology,
        request: &Cutover,
        is_last: bool,
    ) -> Result<()> {
        // Redis 6.2's `PTTL` is inexact, too.
        let (expiry_ms, process) = (2 * self.expiry_error_ms(), &self.destination.process);
        let Some(changed) = self.copier.changed.as_mut().filter(|_| !request.force) else {
            return Ok(());
        };
        let clock_ms = self.links.iter().map(|it| it.clock_ms).max().unwrap_or(0);
        let (began, is_paused) = (Instant::now(), is_last && !request.writes_stopped);
        let tolerance = || {
            self.destination.check_wanted(request)?;
            let now_ms = wall_ms().saturating_add_signed(clock_ms) + expiry_ms + EXPIRES_SOON_MS;
            Ok((!is_paused || began.elapsed() < NEAR)
                .then_some(ExpiryTolerance { expiry_ms, now_ms }))
        };
        let bytes_max = match (request.writes_stopped && is_last, is_paused) {
            (true, _) => usize::MAX,
            (_, true) => PAUSED_DUMP_BYTES_MAX,
            _ => DUMP_BYTES_MAX,
        };
        let scanner = SourceScanner::connect(self.live.server, masters, process)?;
        let advise = |why| format!("can't compare the changed keys: {why}. See --force");
        let compared = changed.compare(scanner, bytes_max, tolerance);
        compared.map_err(|error| error.reworded(advise))?;
        if is_last {
            changed.check(process.observer)?;
        }
        Ok(())
    }

    /// The present offsets of the masters, if they count in the histories that are followed.
    fn offsets(&self, masters: &mut MasterConnections) -> Result<Vec<u64>> {
        let mut offsets = Vec::new();
        for ((host, history, offset), link) in masters.offsets()?.into_iter().zip(&self.links) {
            if history != link.known.lock().history {
                return Err(other_history(&host));
            }
            offsets.push(offset);
        }
        Ok(offsets)
    }
}
