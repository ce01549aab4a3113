//! What a log shipper does for its archive beside its steps: it looks for damage, removes old objects, and verifies points.
//!
//! A *verification* compares a new restore point with [checksums] that the leaders compute from their state at its consistent point. It reads every object that the
//! point needs, and some older ones. Each full backup and each log shipper begins with one.
//!
//! Invariant (nothing-builds-on-damage): once a bad object, a failed verification or a fork is known, the next point has a new full backup.

use super::consistent_point::descriptor;
use super::{DAY_MS, LogShipper, failure, sink};
use crate::archive::contents::{is_sound, unpruned, verifications_of};
use crate::archive::{Archive, DAMAGED, REPLACED};
use crate::environment::{BackupEnvironment, SourceCluster, persist};
use crate::pb::{Checksums, Led, Object, ReadSums, Verification, answer, question};
use crate::spans::span;
use crate::{Error, Result, checksums, time_text};
use bytes::Bytes;
use futures::future::{FutureExt, LocalBoxFuture, MaybeDone, maybe_done, poll_fn, try_join_all};
use rangekv_proto::StoreId;
use rangekv_store::bugs::{self, Bug};
use rangekv_store::meta;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

/// The end of the reason why a full backup was given up.
const BEGUN_ANEW: &str = ". A new full backup was begun";

/// The pause between two listings grows by this for each object, up to five minutes, µs.
const LISTING_US: (u64, u64) = (5_000, 300_000_000);

/// A verification in the background reads the archive at this rate at most, bytes a second.
const READ_RATE: u64 = 32 << 20;
/// The pause between two verifications lasts 1 µs for each byte, and this for each object.
const OBJECT_US: u64 = 500_000;

/// Retention reads for so long after one listing, µs. A step whose object was refused waits for that.
const READ_BACK_US: u64 = 10_000_000;

/// An earlier log shipper may have removed objects by an uptime that was so far ahead, ms.
const UPTIME_SLACK_MS: u64 = 60_000;

/// A consistent point with more keys in the locks of committed transactions gets no verification.
const EXCLUDED_MAX: usize = 100_000;

type Task<T> = MaybeDone<LocalBoxFuture<'static, Result<T>>>;

/// A bad object, and its fault.
type ObjectFault = (u64, String);

/// The work that is under way, or whose result is not taken yet.
pub(super) struct ArchiveTasks {
    tidying: Task<PruneOutcome>,
    /// Also yields an older object that can't be read.
    verifying: Task<(Verification, Checksums, Option<ObjectFault>)>,
    /// Stores hold their writes for the log shipper, so its thread must decode no object.
    pub is_paused: bool,
}

/// The background work on an archive: finding damage, removing old objects and verifying points. Times are monotonic.
#[derive(Default)]
pub(super) struct ArchiveMaintenance {
    pub tasks: Rc<RefCell<ArchiveTasks>>,
    tidy_us: u64,
    /// Since when the target has refused all objects.
    refused_since_us: Option<u64>,
    /// The last listing has begun because of that.
    has_made_room: bool,
    verify_us: u64,
    /// The first object of the last listing.
    oldest: u64,
    read_back: ArchiveScrubber,
    /// When the last verification began, and its full backup.
    began: (u64, u64),
    /// Verifications in a row that have found a fault.
    failures: u32,
    /// The full backups that have lost points.
    pub unsound: BTreeSet<u64>,
    /// Why old objects are still there.
    tidy_error: Option<Error>,
    /// How many verifications in a row could not be made, and the last reason.
    verification_error: Option<(u32, Error)>,
    /// Why the last full backup was given up, until a later one is verified.
    given_up: Option<String>,
    /// As [`LogShipper::take_incident`].
    pub incident: Option<String>,
}

/// The result of listing and pruning an archive.
struct PruneOutcome {
    objects: u64,
    oldest: u64,
    /// By full backups.
    faults: BTreeMap<u64, ObjectFault>,
    /// The oldest full backup that is still wanted.
    kept: u64,
    removed: Result<()>,
    read_back: ArchiveScrubber,
    /// The time for reading back was too short.
    is_unfinished: bool,
}

/// Reads stored objects again, at [`READ_RATE`].
#[derive(Clone, Default)]
struct ArchiveScrubber {
    /// The full backup that retention reads.
    full_backup: u64,
    /// The object behind the last sound one, and the checksum that it must name.
    next: u64,
    previous: Option<Bytes>,
}

impl ArchiveScrubber {
    /// Returns the fault of this object, or of the one before.
    async fn read(
        &mut self,
        archive: &Archive,
        world: &dyn BackupEnvironment,
        index: &Object,
        number: u64,
    ) -> Result<Option<ObjectFault>> {
        let stored = match persist(world, 4, || archive.try_read_own(index, number)).await? {
            Ok(stored) => stored,
            Err(fault) => return Ok(Some((number, fault))),
        };
        // The chain breaks where an archive has lost its end, but no point needs both sides.
        let mut windows = index.windows.iter();
        let is_chained = windows.any(|it| it.full_backup < number && number <= it.last_object);
        let previous = self.previous.as_ref().filter(|_| self.next == number);
        if is_chained && previous.is_some_and(|it| *it != stored.object.previous) {
            *self = ArchiveScrubber::default();
            return Ok(Some((number - 1, REPLACED.into())));
        }
        (self.next, self.previous) = (number + 1, Some(stored.checksum.clone()));
        world.sleep(stored.bytes * 1_000_000 / READ_RATE).await;
        Ok(None)
    }
}

impl Default for ArchiveTasks {
    fn default() -> ArchiveTasks {
        ArchiveTasks {
            tidying: MaybeDone::Gone,
            verifying: MaybeDone::Gone,
            is_paused: false,
        }
    }
}

fn poll<T>(task: &mut Task<T>, context: &mut Context<'_>) -> Poll<()> {
    match task {
        MaybeDone::Future(_) => task.poll_unpin(context),
        _ => Poll::Ready(()),
    }
}

impl ArchiveTasks {
    pub fn poll(&mut self, context: &mut Context<'_>) {
        if !self.is_paused {
            let _ = poll(&mut self.tidying, context);
            let _ = poll(&mut self.verifying, context);
        }
    }
}

impl LogShipper {
    /// Why a full backup was given up, until the next one is verified. Or why no verification can be made, or old objects are not removed.
    pub fn failure(&self) -> Option<String> {
        let state = &self.maintenance;
        // Each restart of a store may cost one verification.
        let lasting = state.verification_error.as_ref().filter(|it| it.0 > 1);
        let unverified = lasting.map(|it| format!("no restore point can be verified: {}", it.1));
        let untidy = state.tidy_error.as_ref().map(Error::to_string);
        state.given_up.clone().or(unverified).or(untidy)
    }

    /// Why the last full backup was given up, until a later one is verified.
    pub fn given_up(&self) -> Option<&str> {
        self.maintenance.given_up.as_deref()
    }

    /// Takes over what an earlier log shipper had [given up](Self::given_up), if its last `failure` begins with that. It may have ended
    /// before the archive knew.
    pub fn inherit(&mut self, failure: &str) {
        if let Some((why, _)) = failure.split_once(BEGUN_ANEW) {
            self.maintenance.given_up = Some(format!("{why}{BEGUN_ANEW}"));
        }
    }

    /// Waits for the verification that the last step has begun, and stores it. For a log shipper that ends at its first point.
    pub async fn await_verification(&mut self) -> Result<()> {
        poll_fn(|context| poll(&mut self.maintenance.tasks.borrow_mut().verifying, context)).await;
        let taken = self.take_verification();
        self.maintenance.verify_us = 0;
        taken.ok_or_else(|| Error::Cluster("a large transaction is being committed".into()))??;
        self.store().await?;
        let given_up = self.maintenance.given_up.clone();
        given_up.map_or(Ok(()), |why| Err(Error::Refused(why)))
    }

    /// Waits until old objects are removed.
    pub(super) async fn await_tidied(&self) {
        poll_fn(|context| poll(&mut self.maintenance.tasks.borrow_mut().tidying, context)).await
    }

    pub(super) fn is_verifying(&self) -> bool {
        !matches!(self.maintenance.tasks.borrow().verifying, MaybeDone::Gone)
    }

    /// Takes the results of the tasks, and begins a listing if one is due. The target `may_be_full` if it has refused an object.
    pub(super) fn keep_up(&mut self, may_be_full: bool) {
        if let Some(taken) = self.take_verification() {
            let last = &mut self.maintenance.verification_error;
            let count = last.take().map_or(1, |it| it.0 + 1);
            *last = taken.err().map(|error| (count, error));
        }
        let (tasks, now_us) = (self.maintenance.tasks.clone(), self.world.now_us());
        let tidying = &mut tasks.borrow_mut().tidying;
        if let Some(tidied) = Pin::new(&mut *tidying).take_output() {
            let objects = tidied.as_ref().map_or(0, |it| it.objects);
            let pause_us = LISTING_US.1.min(objects * LISTING_US.0);
            self.maintenance.tidy_us = now_us + pause_us.max(self.settings.tidy_every_us);
            self.maintenance.tidy_error = tidied.and_then(|it| self.take_tidied(it)).err();
        }
        let since_us = &mut self.maintenance.refused_since_us;
        *since_us = may_be_full.then(|| since_us.unwrap_or(now_us));
        let lacks_room = since_us.is_some_and(|it| now_us >= it + self.settings.store_every_us);
        let is_urgent = lacks_room && !self.maintenance.has_made_room;
        let is_due =
            matches!(tidying, MaybeDone::Gone) && (is_urgent || now_us >= self.maintenance.tidy_us);
        if let Some(keep_ms) = self.settings.keep_ms.filter(|_| is_due) {
            self.maintenance.has_made_room = lacks_room;
            // A restore that runs may still need what was promised when it began. New points matter more.
            let kept_ms = keep_ms.saturating_add(keep_ms.min(DAY_MS) * u64::from(!lacks_room));
            let from_ms = self.sink.writer.uptime_ms().checked_sub(kept_ms);
            let work = tidy(
                (self.archive.clone(), self.world.clone()),
                self.maintenance.read_back.clone(),
                self.sink.writer.index().clone(),
                self.oldest_needed(),
                (from_ms, may_be_full),
            );
            *tidying = maybe_done(work.boxed_local());
        }
    }

    /// The first object that the next point needs.
    fn oldest_needed(&self) -> u64 {
        match self.full_backups.full_backup {
            0 => self.full_backups.next_full_backup,
            first => first,
        }
    }

    fn take_tidied(&mut self, tidied: PruneOutcome) -> Result<()> {
        self.maintenance.read_back = tidied.read_back;
        if tidied.is_unfinished {
            self.maintenance.tidy_us = 0;
            self.metrics.read_backs += 1;
        }
        // Retention gives up no point that is still promised.
        let stored = self.stored();
        let first = stored.iter().position(|it| it.full_backup == tidied.kept);
        if let Some(first) = first.filter(|at| *at > 0).map(|at| stored[at]) {
            let age_ms = self.sink.writer.uptime_ms().saturating_sub(first.uptime_ms);
            if Some(age_ms + UPTIME_SLACK_MS) < self.settings.keep_ms {
                let (name, time) = (self.archive.name(), time_text(first.first_ms));
                self.maintenance.incident = Some(format!(
                    "the oldest full backup of {name} is missing: it was lost, or `rangekv backup prune` has removed it. The restore \
                     points before {time} are gone"
                ));
            }
        }
        self.maintenance.unsound = tidied.faults.keys().copied().collect();
        // While the oldest objects are going, `backup prune` may be at work.
        let is_pruning =
            std::mem::replace(&mut self.maintenance.oldest, tidied.oldest) != tidied.oldest;
        for fault in tidied.faults.into_values() {
            if !is_pruning || fault.0 >= tidied.oldest.min(self.oldest_needed()) {
                self.heed(fault);
            }
        }
        self.sink.writer.forget_before(tidied.kept);
        tidied.removed
    }

    /// nothing-builds-on-damage
    fn heed(&mut self, (number, fault): ObjectFault) {
        let why = format!("object {number:012} of {} {fault}", self.archive.name());
        if self.sink.writer.note_damage(number) {
            self.maintenance.incident =
                Some(format!("{why}. The restore points that need it are lost"));
            self.due.store_us = 0;
        }
        if number >= self.oldest_needed() && !bugs::active(Bug::DamageIgnored) {
            self.maintenance.unsound.insert(self.oldest_needed());
            self.begin_anew(why);
        }
    }

    /// Makes no point until a new full backup is complete.
    pub(super) fn begin_anew(&mut self, why: String) {
        let why = Some(format!("{why}{BEGUN_ANEW}"));
        (self.maintenance.given_up, self.maintenance.incident) = (why.clone(), why);
        (self.full_backups.full_backup, self.due.store_us) = (0, 0);
        self.begin_full_backup();
        self.gaps.extend(sink::archived());
        self.gaps.add(sink::in_memory());
    }

    /// Whether the next consistent point, if it is a restore point, is to be verified.
    pub(super) fn wants_verification(&self) -> bool {
        let (full_backups, maintenance) = (&self.full_backups, &self.maintenance);
        let is_complete = full_backups.next_full_backup != 0 && self.unread.is_empty();
        // A fault that lasts must not have the cluster read all its data without a pause.
        let is_new = (is_complete || full_backups.full_backup != maintenance.began.1)
            && maintenance.failures < 2;
        let is_free = self.settings.verify_every_us.is_some() && !self.is_verifying();
        let may_be_point = self.gaps.is_empty() && !self.last_point.ranges.is_empty();
        is_free && may_be_point && (is_new || self.world.now_us() >= maintenance.verify_us)
    }

    /// Stores the restore point that was just made, whose consistent point has pinned the leaders' states, and begins its verification.
    pub(super) async fn begin_verification(&mut self) -> Result<()> {
        let verification = Verification {
            full_backup: self.full_backups.full_backup,
            end: Some(self.sink.writer.position()),
            time_ms: self.newest_ms(),
            ..Verification::default()
        };
        let locked = self.sink.committed()?;
        self.store().await?;
        if locked.len() > EXCLUDED_MAX {
            return Ok(());
        }
        let mut sums = checksums::without(locked.iter().map(|(key, _)| key));
        let (source, world) = (self.source.clone(), self.world.clone());
        let (archive, index) = (self.archive.clone(), self.sink.writer.index().clone());
        let ranges = self.last_point.ranges.clone();
        let is_urgent = !self.settings.resumes;
        let wanted = ReadSums {
            barrier: self.last_point.id,
            excluded: sums.excluded.clone(),
            is_urgent,
            ..ReadSums::default()
        };
        let work = async move {
            let stores = BTreeSet::from_iter(ranges.iter().map(|led| led.store));
            let of_store = |store| sum_store(&*source, &*world, store, &ranges, &wanted);
            for part in try_join_all(stores.into_iter().map(of_store)).await? {
                add(&mut sums.sums, &part);
            }
            let pace = (!is_urgent).then_some((&*world, READ_RATE));
            let verification = checksums::compare(&archive, verification, &sums, pace).await?;
            let older = if is_urgent || verification.has_failed {
                None
            } else {
                scrub(&archive, &*world, &index, verification).await
            };
            Ok((verification, sums, older))
        };
        self.maintenance.began = (self.world.now_us(), verification.full_backup);
        self.maintenance.tasks.borrow_mut().verifying = maybe_done(work.boxed_local());
        Ok(())
    }

    /// Takes the result of a verification, if one has ended. The error says why it could not be made.
    fn take_verification(&mut self) -> Option<Result<()>> {
        let result = Pin::new(&mut self.maintenance.tasks.borrow_mut().verifying).take_output()?;
        let (now_us, (least_us, most_us)) = (self.world.now_us(), self.settings.verify_every_us?);
        let objects = self.sink.writer.number() - self.oldest_needed();
        let bytes = self.full_backups.full_backup_bytes + self.full_backups.other_bytes;
        let pause_us = bytes + objects * OBJECT_US;
        self.maintenance.verify_us = now_us + pause_us.clamp(least_us, most_us);
        match result {
            Ok((verification, sums, older)) => {
                self.sink.writer.verification(verification, sums);
                self.due.store_us = 0;
                older.into_iter().for_each(|fault| self.heed(fault));
                let is_current = verification.full_backup == self.oldest_needed();
                // The next listing finds what a failure means for an older full backup.
                if is_current && verification.has_failed {
                    self.maintenance.failures += 1;
                    self.trusts_followers = false;
                    self.maintenance.unsound.insert(verification.full_backup);
                    let time = time_text(verification.time_ms);
                    let why = format!("the point of {time} differs from the cluster's checksums");
                    self.begin_anew(why);
                } else if is_current {
                    (self.maintenance.failures, self.maintenance.given_up) = (0, None);
                }
            }
            Err(Error::Object { number, fault, .. }) => {
                self.maintenance.failures += 1;
                self.heed((number, fault));
            }
            Err(error) => {
                self.maintenance.verify_us =
                    now_us + (now_us - self.maintenance.began.0).max(least_us / 6);
                return Some(Err(error));
            }
        }
        Some(Ok(()))
    }
}

/// Looks for faults, also in the objects from `needed` on. Removes what no restore to an uptime from `from_ms` on needs.
async fn tidy(
    (archive, world): (Rc<Archive>, Rc<dyn BackupEnvironment>),
    mut read_back: ArchiveScrubber,
    index: Object,
    needed: u64,
    (from_ms, may_be_full): (Option<u64>, bool),
) -> Result<PruneOutcome> {
    let listing = archive.list(0).await?;
    let mut faults = archive.faults(&index, &listing).await?;
    let recent = needed..=index.number - 1;
    let latest = archive.first_fault(&index, &listing, recent).await?;
    faults.extend(latest.map(|fault| (needed, fault)));
    let old = unpruned(&index, &listing).filter(|it| Some(it.uptime_ms) <= from_ms);
    let is_sound = |first: &u64| is_sound(&index, &faults, *first);
    let wanted = old.map(|it| it.full_backup).filter(is_sound).last();
    // An empty target may only be unmounted.
    let oldest = unpruned(&index, &listing).find(|_| !listing.is_empty());
    let (mut kept, mut is_unfinished) = (oldest.map_or(0, |it| it.full_backup), false);
    if let Some(first) = wanted.filter(|first| *first > kept) {
        // sound-full-backup-stays: its verification may be days old.
        let verified = verifications_of(&index, first).find_map(|it| it.end);
        let last = verified.map_or(first, |it| it.object);
        if std::mem::replace(&mut read_back.full_backup, first) != first {
            (read_back.next, read_back.previous) = (first, None);
        }
        let (until_us, mut fault) = (world.now_us() + READ_BACK_US, None);
        while fault.is_none() && read_back.next <= last && world.now_us() < until_us {
            let number = read_back.next;
            fault = read_back.read(&archive, &*world, &index, number).await?;
        }
        match fault {
            Some(fault) => drop(faults.insert(first, fault)),
            None if read_back.next > last => kept = first,
            None => is_unfinished = true,
        }
    }
    // If it can, an object first tells readers that these points are given up.
    let unlisted = index.windows.first().map_or(0, |it| it.full_backup);
    let before = if may_be_full { kept } else { unlisted }
        + u64::from(bugs::active(Bug::FullBackupRemovedEarly));
    Ok(PruneOutcome {
        objects: listing.len() as u64,
        oldest: listing.keys().next().copied().unwrap_or(0),
        faults: faults.split_off(&kept),
        kept,
        removed: archive.remove_before(&listing, before).await,
        read_back,
        is_unfinished,
    })
}

/// Reads about as many objects of older full backups as `verification` has read, from a random one on. Returns one that is bad.
async fn scrub(
    archive: &Archive,
    world: &dyn BackupEnvironment,
    index: &Object,
    verification: Verification,
) -> Option<ObjectFault> {
    let oldest = index.windows.first()?.full_backup;
    let mut read_back = ArchiveScrubber::default();
    let first = oldest + (world.random() as u64).checked_rem(verification.full_backup - oldest)?;
    let count = verification.end?.object - verification.full_backup + 16;
    let numbers = (first..verification.full_backup).chain(oldest..first);
    for number in numbers.take(count as usize) {
        // The steps report a target that fails, and the listings an object that is missing.
        match read_back.read(archive, world, index, number).await.ok()? {
            Some(it) if it.1.starts_with(DAMAGED) || it.1 == REPLACED => return Some(it),
            _ => {}
        }
    }
    None
}

/// The checksums of the ranges that `store` has led at the barrier of `wanted`.
async fn sum_store(
    source: &dyn SourceCluster,
    world: &dyn BackupEnvironment,
    store: u64,
    ranges: &[Led],
    wanted: &ReadSums,
) -> Result<Vec<u64>> {
    let mut sums = checksums::empty(Vec::new()).sums;
    let led = ranges.iter().filter(|led| led.store == store);
    for range in led.map(descriptor) {
        let (start, end) = meta::spans(&range).data;
        let mut rest = span(start, end);
        while rest.start < rest.end {
            let wanted = ReadSums {
                range: range.id.0,
                span: Some(rest.clone()),
                ..wanted.clone()
            };
            let ask = || async {
                let question = question::Kind::Sums(wanted.clone());
                let failed = |why| format!("no checksums of range {}: {why}", range.id);
                match source.ask(StoreId(store), question).await {
                    Ok(answer::Kind::Sums(part)) if part.end > rest.start => Ok(part),
                    other => Err(Error::Cluster(failed(failure(other)))),
                }
            };
            let part = persist(world, 6, ask).await?;
            add(&mut sums, &part.sums);
            rest.start = part.end;
        }
    }
    Ok(sums)
}

fn add(sums: &mut [u64], more: &[u64]) {
    for (sum, more) in sums.iter_mut().zip(more) {
        *sum = sum.wrapping_add(*more);
    }
}
