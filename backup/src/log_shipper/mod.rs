//! The log shipper reads a running cluster into an archive. The cluster keeps nothing for it.
//!
//! One *step* reads pages of the keyspace, takes a consistent point, and reads the log `entries` since the last consistent point. Entries are blind
//! writes. So pages with the entries replayed over them give exactly the state at the consistent point. Keys whose entries can't be had are
//! a *gap*, and their pages are read again. A consistent point without gaps is a restore point. A *full backup* is a run of steps whose pages
//! cover the whole keyspace; a restore begins there.
//!
//! Invariants:
//! - pages-then-entries: a step has the pages that were read between its two consistent points, and then all entries between them. No page is
//!   under way during a barrier.
//! - A step that fails is made again from the same consistent point, by this log shipper or by another one. The checkpoint of each object allows
//!   that.
//! - backup-pins-no-log: the log shipper holds one object, and the answers to its questions. It takes no consistent point while the target fails.

pub(crate) mod consistent_point;
mod deletions;
pub(crate) mod entries;
pub mod flush_points;
mod maintenance;
mod sink;

pub use self::consistent_point::{BARRIER_MAX_US, barrier_period_us};
pub use self::sink::point_records;

use self::consistent_point::{ConsistentPoint, PointTaker, descriptor};
use self::entries::{RangeLogReader, SeenRangeStates};
use self::maintenance::ArchiveMaintenance;
use self::sink::ArchiveSink;
use crate::archive::Archive;
use crate::archive::writer::{ArchiveWriter, GAP_MS};
use crate::environment::{BackupEnvironment, SourceCluster};
use crate::error::SHUT_OUT;
use crate::pb::{
    Barrier, Checkpoint, Description, Led, Page, ReadPage, Span, StoredPoints, Window, answer,
    checkpoint, question,
};
use crate::spans::{DisjointSpans, span};
use crate::{Error, Result};
use futures::future::{FutureExt, join_all, poll_fn};
use rangekv_proto::{ClusterVersion, RangeDescriptor, StoreId};
use rangekv_store::bugs::{self, Bug};
use rangekv_store::meta;
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;

/// After a fork, the archive must have had no other writer for so many times the time between two objects.
const QUIET_OBJECTS: u64 = 4;

/// The pause before a hurried consistent point, and the least one after a failed consistent point, µs.
const PAUSE_MIN_US: u64 = 100_000;

/// Pages that are read at the same time, of different ranges.
const PAGES_MAX: usize = 4;

/// The list of stores is read again after this time, and after a failed consistent point, µs.
const DESCRIBE_EVERY_US: u64 = 10_000_000;

/// No more pages are read while so many states wait for the next consistent point to confirm them. With eight times as many, all is read again.
const SEEN_MAX: usize = 4_096;

/// The status has so many of the latest gaps.
const GAPS_MAX: usize = 256;

const DAY_MS: u64 = 24 * 3_600_000;

/// Sizes and times of a log shipper.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Who writes, for people.
    pub name: String,
    /// Whether to go on from the archive's last checkpoint. Otherwise the log shipper begins with a full backup.
    pub resumes: bool,
    /// How far back restores must reach, ms; `None` = nothing is removed.
    pub keep_ms: Option<u64>,
    /// Time between two consistent points.
    pub point_every_us: u64,
    /// Time between two objects, unless they are full sooner.
    pub store_every_us: u64,
    /// The least time between two checks of the list of objects, for old and for bad ones.
    pub tidy_every_us: u64,
    /// The least and the greatest time between two verifications of one full backup; `None` = there are no verifications.
    pub verify_every_us: Option<(u64, u64)>,
    /// An object is full with so many bytes, before compression.
    pub object_bytes: usize,
    /// Bytes of a page.
    pub page_bytes: u64,
    /// Bytes of entries in one answer of a store.
    pub entries_bytes: u64,
    /// A new full backup begins when the bytes since the last one exceed both that full backup and this.
    pub full_backup_after_bytes: u64,
}

impl Settings {
    /// The settings of a single backup.
    pub fn single(name: String) -> Settings {
        Settings {
            name,
            resumes: false,
            keep_ms: None,
            point_every_us: 1_000_000,
            store_every_us: 5_000_000,
            tidy_every_us: 10_000_000,
            verify_every_us: Some((30_000_000, DAY_MS * 1_000)),
            object_bytes: 8 << 20,
            page_bytes: 1 << 20,
            entries_bytes: 2 << 20,
            full_backup_after_bytes: 1 << 30,
        }
    }

    /// The settings of a continuous backup.
    pub fn continuous(name: String, keep_ms: u64) -> Settings {
        let single = Settings::single(name);
        Settings {
            resumes: true,
            keep_ms: Some(keep_ms),
            tidy_every_us: single.tidy_every_us.min(keep_ms.saturating_mul(1_000)),
            ..single
        }
    }
}

/// Counts since a log shipper began.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogShipperMetrics {
    /// Restore points, stored or not.
    pub points: u64,
    /// Steps that have made a gap, except for the first.
    pub breaks: u64,
    /// The space that the pages take on the stores' disks, approximately.
    pub disk_bytes: u64,
    /// Grows while retention reads a large full backup, before it removes older ones.
    pub read_backs: u64,
}

/// The times at which the periodic steps are next due, monotonic µs.
#[derive(Default)]
struct ShipperSchedule {
    point_us: u64,
    /// The earliest time of the next consistent point.
    hurried_point_us: u64,
    store_us: u64,
    describe_us: u64,
}

/// Reads a running cluster into an archive.
pub struct LogShipper {
    source: Rc<dyn SourceCluster>,
    world: Rc<dyn BackupEnvironment>,
    archive: Rc<Archive>,
    settings: Settings,
    sink: ArchiveSink,
    stores: Vec<StoreId>,
    /// The last consistent point whose entries are all written.
    last_point: ConsistentPoint,
    gaps: DisjointSpans,
    /// What the full backup that is being read still lacks.
    unread: DisjointSpans,
    /// The rest of the checkpoint: its consistent point and its spans are empty.
    full_backups: Checkpoint,
    due: ShipperSchedule,
    points: PointTaker,
    /// The last step has ended well. Otherwise the next one reads no page, so that the points of flushes since then stay usable.
    is_in_step: bool,
    /// For how long the last step has read entries, up to the time between two objects.
    entries_us: u64,
    /// Tries in a row that gave no consistent point.
    failures: u32,
    metrics: LogShipperMetrics,
    /// The states behind the last consistent point of which the archive has something.
    seen: SeenRangeStates,
    /// Pages come from followers, since leaders have more to do. After a fork or a failed verification, a follower may be the cause.
    trusts_followers: bool,
    maintenance: ArchiveMaintenance,
    reports: deletions::DeletionReports,
    flushes: flush_points::KnownFlushPoints,
    /// A fork is the work of a clone, because this process was making restore points a moment ago.
    pub is_incumbent: bool,
}

/// The keys of a range's locks and data.
fn spans_of(range: &RangeDescriptor) -> [Span; 2] {
    meta::spans(range).all().map(|it| span(it.0, it.1))
}

/// Sorts periods of time, and joins those that have no gap between them.
fn runs(times: impl Iterator<Item = (u64, u64)>) -> Vec<(u64, u64)> {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for (first_ms, last_ms) in BTreeSet::from_iter(times) {
        match runs.last_mut() {
            Some((_, end_ms)) if first_ms <= *end_ms + GAP_MS => *end_ms = last_ms.max(*end_ms),
            _ => runs.push((first_ms, last_ms)),
        }
    }
    runs
}

/// What is wrong with an answer that is not the expected one.
fn failure(answer: Result<answer::Kind, String>) -> String {
    answer.err().unwrap_or("an answer of another kind".into())
}

/// Describes a cluster. Fails if its version is too old for this program.
pub async fn describe(source: &dyn SourceCluster) -> Result<Description> {
    let description = source.describe().await.map_err(Error::Cluster)?;
    let version = ClusterVersion(description.cluster_version);
    let least = ClusterVersion::OLDEST;
    if version < least {
        return Err(Error::Cluster(format!(
            "the cluster has version {version}, and this program needs version {least}: finalize its upgrade under release 0.2.0 first"
        )));
    }
    Ok(description)
}

impl LogShipper {
    /// Prepares to write behind the archive's newest object.
    pub async fn open(
        source: Rc<dyn SourceCluster>,
        archive: Rc<Archive>,
        world: Rc<dyn BackupEnvironment>,
        settings: Settings,
    ) -> Result<LogShipper> {
        let (cluster, name) = (describe(&*source).await?.cluster, settings.name.clone());
        let (writer, checkpoint) =
            ArchiveWriter::open(archive.clone(), world.clone(), cluster, name).await?;
        let has_lost_end = settings.resumes && checkpoint.is_none() && writer.number() > 1;
        let mut full_backups = checkpoint.filter(|_| settings.resumes).unwrap_or_default();
        let seen = std::mem::take(&mut full_backups.seen).into_iter();
        let mut log_shipper = LogShipper {
            source,
            world,
            archive,
            settings,
            sink: ArchiveSink::new(writer),
            stores: Vec::new(),
            last_point: ConsistentPoint {
                ranges: std::mem::take(&mut full_backups.consistent_point),
                ..ConsistentPoint::default()
            },
            gaps: full_backups.gaps.drain(..).collect(),
            unread: full_backups.unread.drain(..).collect(),
            seen: seen.map(|it| (it.range, it.index, it.timeline)).collect(),
            full_backups,
            due: ShipperSchedule::default(),
            points: PointTaker::default(),
            is_in_step: false,
            entries_us: 0,
            failures: 0,
            metrics: LogShipperMetrics::default(),
            trusts_followers: true,
            maintenance: ArchiveMaintenance::default(),
            reports: Default::default(),
            flushes: Default::default(),
            is_incumbent: false,
        };
        if !bugs::active(Bug::LocksNotReadAgain) {
            log_shipper.gaps.add(sink::in_memory());
        }
        if has_lost_end {
            let number = log_shipper.sink.writer.number() - 1;
            let name = log_shipper.archive.name();
            let why = format!("object {number:012} of {name} is missing or damaged");
            log_shipper.begin_anew(why);
        } else if log_shipper.last_point.ranges.is_empty() {
            log_shipper.begin_full_backup();
        }
        Ok(log_shipper)
    }

    /// The windows of the points that are stored, oldest first.
    pub fn stored(&self) -> &[Window] {
        self.sink.writer.stored()
    }

    /// The time of the newest point, whether it is stored or not, ms since the Unix epoch; 0 = there is none.
    pub fn newest_ms(&self) -> u64 {
        self.sink.writer.newest_ms()
    }

    /// The stored points that have no known fault, for the status.
    pub fn points(&self) -> StoredPoints {
        let is_sound = |full_backup| !self.maintenance.unsound.contains(&full_backup);
        let sound = Vec::from_iter(self.stored().iter().filter(|it| is_sound(it.full_backup)));
        let newest_ms = sound.last().map_or(0, |it| it.last_ms);
        // Older points are kept only for the jobs that have begun.
        let promised_ms = newest_ms.saturating_sub(self.settings.keep_ms.unwrap_or(u64::MAX));
        let dated = sound.iter().filter(|it| it.first_ms <= newest_ms);
        let runs = runs(dated.map(|it| (it.first_ms, it.last_ms)));
        let gaps = runs.windows(2).map(|it| (it[0].1, it[1].0));
        let mut verifications = self.sink.writer.index().verifications.iter();
        let verification = verifications.rfind(|it| !it.has_failed && is_sound(it.full_backup));
        StoredPoints {
            target: self.archive.name().to_owned(),
            oldest_ms: runs.first().map_or(0, |it| it.0.max(promised_ms)),
            newest_ms,
            verification: verification.copied(),
            gaps: gaps.rev().take(GAPS_MAX).collect(),
        }
    }

    /// The archive's random number, and its newest stored object; `None` = it has none yet.
    pub fn end(&self) -> Option<(u64, u64)> {
        let index = self.sink.writer.index();
        (index.number > 1).then(|| (index.archive, index.number - 1))
    }

    /// Returns the archive's uptime, which is at least that of an earlier log shipper, `least_ms`.
    pub fn raise_uptime(&mut self, least_ms: u64) -> u64 {
        self.sink.writer.raise_uptime(least_ms);
        self.sink.writer.uptime_ms()
    }

    /// Why restore points were lost, or the timeline has forked, since the last call.
    pub fn take_incident(&mut self) -> Option<String> {
        self.maintenance.incident.take()
    }

    /// Begins a full backup, unless one has begun at this object or later.
    pub fn want_full_backup(&mut self, first: u64) {
        let state = &self.full_backups;
        let newest = state.full_backup.max(state.next_full_backup);
        if newest < first && first <= self.sink.writer.number() {
            self.begin_full_backup();
        }
    }

    /// Counts since the log shipper began.
    pub fn metrics(&self) -> LogShipperMetrics {
        self.metrics
    }

    /// Makes one step, which takes about the time between two consistent points. Returns whether its consistent point is a restore point. With `hurry`, the
    /// consistent point is taken as soon as it can be a restore point, and that point is stored at once.
    ///
    /// After an error that [passes](Error::is_passing), the next step may follow. After any other, the log shipper must end.
    pub async fn step(&mut self, hurry: bool) -> Result<bool> {
        let tasks = self.maintenance.tasks.clone();
        let mut step = pin!(self.read_to_next_point(hurry));
        let both = poll_fn(|context| {
            let stepped = step.poll_unpin(context);
            tasks.borrow_mut().poll(context);
            stepped
        });
        both.await
    }

    async fn read_to_next_point(&mut self, hurry: bool) -> Result<bool> {
        let is_in_step = std::mem::take(&mut self.is_in_step);
        let stored = self.sink.writer.retry().await;
        self.keep_up(stored.is_err());
        if stored.is_err() {
            self.await_tidied().await;
        }
        stored?;
        if self.world.now_us() >= self.due.describe_us {
            let stores = describe(&*self.source).await?.stores;
            self.stores = stores.iter().map(|it| StoreId(it.store)).collect();
            self.due.describe_us = self.world.now_us() + DESCRIBE_EVERY_US;
        }
        let hurry_point = hurry || !self.gaps.is_empty();
        if is_in_step {
            self.read_pages(hurry_point).await?;
        }
        let due_us = if hurry_point {
            self.due.hurried_point_us
        } else {
            self.due.point_us
        };
        let pause_us = due_us.saturating_sub(self.world.now_us());
        self.world.sleep(pause_us).await;
        let pins = self.wants_verification();
        let point = self.take_consistent_point(pins).await?;
        if self.settings.resumes {
            self.pass_flush_points(&point).await?;
        }
        let began_us = self.world.now_us();
        self.read_entries(point).await?;
        self.entries_us = (self.world.now_us() - began_us).min(self.settings.store_every_us);
        if bugs::active(Bug::PageAfterPoint) {
            self.read_pages(true).await?;
        }
        let is_point = self.end_step(pins)?;
        if is_point && self.settings.resumes {
            self.collect_deletions().await;
        }
        let is_first = is_point && self.metrics.points == 1;
        // If points are far apart, the next one would be late for its object.
        let is_due = self.world.now_us().max(self.due.point_us) >= self.due.store_us;
        if is_point && pins {
            self.begin_verification().await?;
        } else if is_first || is_point && hurry || is_due {
            self.store().await?;
        }
        self.is_in_step = true;
        Ok(is_point)
    }

    /// Reads pages of the gaps, or else of the full backup, until the next consistent point is due.
    async fn read_pages(&mut self, gaps_only: bool) -> Result<()> {
        // Ranges by their places in the consistent point: those that no replica has served, and the first that may lack pages.
        let (mut failed, mut first) = (BTreeSet::new(), 0);
        // There is no restore point while a gap is left, so its pages get as much time as the entries, even in a late step.
        let share_us = self.entries_us * u64::from(gaps_only && self.metrics.points > 0);
        let until_us = self.due.point_us.max(self.world.now_us() + share_us);
        loop {
            let wanted = if gaps_only { &self.gaps } else { &self.unread };
            let ranges = self.last_point.ranges.iter().enumerate().skip(first);
            let part = |(at, led): (usize, &Led)| {
                let mut spans = spans_of(&descriptor(led)).into_iter();
                Some((at, spans.find_map(|span| wanted.first_in(&span))?))
            };
            // Without a timeline hash, the range will be a gap again.
            let has_timeline = |led: &Led| led.replayed_from.is_some_and(|it| it.timeline != 0);
            let parts = ranges
                .filter(|(at, led)| !failed.contains(at) && has_timeline(led))
                .filter_map(part);
            let parts: Vec<(usize, Span)> = parts.take(PAGES_MAX).collect();
            let Some((at, _)) = parts.first().filter(|_| self.seen.len() < SEEN_MAX) else {
                return Ok(());
            };
            first = *at;
            // The entries of a late step must not wait for pages that yield to clients. The first full backup always yields.
            let is_late = self.metrics.points > 0 && self.world.now_us() >= self.due.point_us;
            let read = |(at, span): &(usize, Span)| {
                self.read_page(
                    &self.last_point.ranges[*at],
                    span.clone(),
                    gaps_only || is_late,
                )
            };
            let pages = join_all(parts.iter().map(read)).await;
            for ((at, asked), page) in parts.into_iter().zip(pages) {
                let Some(page) = page else {
                    // The next consistent point has newer bounds and members.
                    failed.insert(at);
                    continue;
                };
                let range = descriptor(&self.last_point.ranges[at]).id.0;
                self.seen
                    .extend(page.applied.map(|it| (range, it.index, it.timeline)));
                let read = span(asked.start, page.end.clone());
                self.gaps.remove(&read);
                self.unread.remove(&read);
                self.metrics.disk_bytes += page.disk_bytes;
                let next_full_backup = self.full_backups.next_full_backup;
                *match next_full_backup {
                    0 => &mut self.full_backups.other_bytes,
                    _ => &mut self.full_backups.full_backup_bytes,
                } += page.writes.len() as u64;
                let of_full_backup = if gaps_only { 0 } else { next_full_backup };
                self.sink.page(read, page.writes, of_full_backup)?;
            }
            self.store_if_full().await?;
            if self.world.now_us() >= until_us {
                return Ok(());
            }
        }
    }

    /// `None` if no replica serves the page.
    async fn read_page(&self, led: &Led, span: Span, is_urgent: bool) -> Option<Page> {
        let is_inside = |page: &Page| span.start < page.end && page.end <= span.end;
        let wanted = ReadPage {
            range: descriptor(led).id.0,
            index_min: led.replayed_from.unwrap_or_default().index,
            span: Some(span.clone()),
            bytes_max: self.settings.page_bytes,
            is_urgent,
        };
        for store in self.last_point.holders(led, !self.trusts_followers) {
            let question = question::Kind::Page(wanted.clone());
            match self.source.ask(store, question).await {
                Ok(answer::Kind::Page(page)) if is_inside(&page) => return Some(page),
                _ => {}
            }
        }
        None
    }

    async fn take_consistent_point(&mut self, pins: bool) -> Result<ConsistentPoint> {
        let began_us = self.world.now_us();
        self.maintenance.tasks.borrow_mut().is_paused = true;
        let wanted = Barrier {
            pins,
            ..Barrier::default()
        };
        let ways = (&*self.source, &*self.world);
        let point = self.points.take(ways, &self.stores, wanted).await;
        self.maintenance.tasks.borrow_mut().is_paused = false;
        let (now_us, period_us) = (self.world.now_us(), barrier_period_us(self.points.held_us));
        if point.is_ok() {
            self.failures = 0;
            self.due.point_us = began_us + self.settings.point_every_us.max(period_us);
            self.due.hurried_point_us = self.due.point_us.min(now_us + PAUSE_MIN_US);
        } else {
            // Clients pay for each barrier, also if all fail for hours. The first few failures must not cost the RPO.
            let doublings = (self.failures / 2).min(4);
            let pause_us = (PAUSE_MIN_US.max(period_us / 8)) << doublings;
            // Two log shippers whose barriers have met must not meet again.
            let pause_us = pause_us + self.world.random() as u64 % PAUSE_MIN_US;
            self.failures += 1;
            (self.due.point_us, self.due.hurried_point_us) = (now_us + pause_us, now_us + pause_us);
            self.due.describe_us = 0;
        }
        point.map_err(Error::Cluster)
    }

    /// Reads all entries up to `point`, which then becomes the last consistent point.
    async fn read_entries(&mut self, point: ConsistentPoint) -> Result<()> {
        if self.seen.len() > 8 * SEEN_MAX {
            self.gaps
                .extend(sink::archived().into_iter().chain([sink::in_memory()]));
            self.seen.clear();
        }
        self.seen.extend(entries::states(&point));
        let mut seen = self.seen.clone();
        seen.extend(entries::states(&self.last_point));
        let mut logs = RangeLogReader::new(&self.last_point, &point, &seen);
        let (source, bytes_max) = (self.source.clone(), self.settings.entries_bytes);
        while logs.read(&*source, bytes_max, &mut self.sink).await? {
            self.store_if_full().await?;
        }
        if let Some(range) = logs.forked.filter(|_| !bugs::active(Bug::ForkIgnored)) {
            if !self.is_incumbent {
                self.await_quiet_archive().await?;
            }
            self.sink.writer.fork();
            self.trusts_followers = false;
            self.begin_anew(format!(
                "the cluster is on another timeline than the archive: range {range} does not continue it, as after a rollback of disks"
            ));
        }
        self.seen.clear();
        let gaps = logs.into_gaps();
        self.metrics.breaks += u64::from(!gaps.is_empty() && !self.last_point.ranges.is_empty());
        self.gaps.extend(gaps.iter());
        self.gaps.remove(&sink::excluded());
        self.last_point = point;
        Ok(())
    }

    /// Fails if the other timeline goes on: this cluster was then not rolled back, but is a clone (one-timeline-writes).
    async fn await_quiet_archive(&self) -> Result<()> {
        let (newest, every_us) = (self.sink.writer.number() - 1, self.settings.store_every_us);
        for _ in 0..QUIET_OBJECTS {
            self.world.sleep(every_us).await;
            if self
                .archive
                .list(newest)
                .await?
                .keys()
                .any(|it| *it > newest)
            {
                let name = self.archive.name();
                return Err(Error::Refused(format!(
                    "another cluster with the same id writes to {name}, so one of the two is a clone. {SHUT_OUT}"
                )));
            }
        }
        Ok(())
    }

    /// Makes the last consistent point a restore point, if it is one. Ends and begins full backups.
    fn end_step(&mut self, pins: bool) -> Result<bool> {
        let (is_verifying, time_ms) = (pins || self.is_verifying(), self.sink.writer.uptime_ms());
        let state = &mut self.full_backups;
        state.other_bytes += std::mem::take(&mut self.sink.bytes);
        if state.next_full_backup != 0 && self.unread.is_empty() {
            state.full_backup = std::mem::take(&mut state.next_full_backup);
            state.full_backup_ms = time_ms;
        }
        // break-makes-a-gap
        if state.full_backup == 0 || !self.gaps.is_empty() && !bugs::active(Bug::PointWithGaps) {
            return Ok(false);
        }
        self.sink.point(&self.last_point, state.full_backup)?;
        self.flushes.last_restore_point = Some(self.sink.writer.newest_point());
        (self.metrics.points, self.is_incumbent) = (self.metrics.points + 1, false);
        if let Some(keep_ms) = self.settings.keep_ms.filter(|_| !is_verifying) {
            let is_old = time_ms >= state.full_backup_ms + keep_ms.min(7 * DAY_MS);
            let bytes_min = self.settings.full_backup_after_bytes;
            let is_outweighed = state.other_bytes > state.full_backup_bytes.max(bytes_min);
            if state.next_full_backup == 0 && (is_old || is_outweighed) {
                self.begin_full_backup();
            }
        }
        Ok(true)
    }

    fn begin_full_backup(&mut self) {
        self.unread = sink::archived().into_iter().collect();
        self.full_backups.next_full_backup = self.sink.writer.number();
        self.full_backups.full_backup_bytes = 0;
        self.full_backups.other_bytes = 0;
    }

    async fn store_if_full(&mut self) -> Result<()> {
        if self.sink.writer.bytes() >= self.settings.object_bytes {
            self.store().await?;
        }
        Ok(())
    }

    async fn store(&mut self) -> Result<()> {
        self.due.store_us = self.world.now_us() + self.settings.store_every_us;
        let seen = |&(range, index, timeline)| checkpoint::Seen {
            range,
            index,
            timeline,
        };
        let checkpoint = Checkpoint {
            seen: self.seen.iter().map(seen).collect(),
            consistent_point: self.last_point.ranges.clone(),
            gaps: self.gaps.iter().collect(),
            unread: self.unread.iter().collect(),
            ..self.full_backups.clone()
        };
        self.sink.writer.store(Some(checkpoint)).await
    }
}
