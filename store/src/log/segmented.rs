//! The raft log of a store: one sequence of records, cut into segments.
//!
//! All groups of a round share one record, one write and one sync (group commit). The raft storage above keeps live
//! entries in memory. So this log remembers per group only where its oldest live entry lies, and how
//! much is live.
//!
//! Segments without live entries are kept for a while, as far as the disk has space. Replicas that were
//! away get their entries from there (`places`). They are not needed after a crash, and are gone then.
//!
//! Invariants, besides those of [`RaftLog`]:
//! - Segment ids and record sequences have no gaps. A segment is synced before the next one is
//!   created, so only the last one can have a torn tail.
//! - Before a segment is removed, the hard states, truncations and tombstones in it are written
//!   again at the tail. The operations that made its entries dead are durable by then, too. A
//!   further durable record vouches for all of this, so that later damage is not mistaken for a
//!   torn tail. Segments are removed oldest first.
//! - A rewritten copy says only what was true at its place in the sequence. The group's later
//!   operations follow it, so a copy never overrides a newer truncation.
//! - A log that has less than its [sync mark](sync_mark) says is not opened, and not changed.
//! - Bytes after the tail of the last segment are erased before anything is appended there.

mod codec;
mod entry_locations;
mod index;
mod replay;
mod sync_mark;

use super::disk::LogDisk;
use super::{
    RaftLog, ReadWork, RecoveredGroupLog, RecoveredLog, ReplicaTombstone, SyncJob, entry_bytes,
};
use codec::{RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES};
use index::{GroupLogIndex, Segments};
use raft::eraftpb::{Entry, HardState};
use rangekv_proto::RangeId;
use replay::LogReplayState;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use sync_mark::DurableLogMark;

/// Capacity of the staging buffer that is kept between rounds, bytes.
const STAGED_CAPACITY_MAX: usize = 1 << 20;

/// Retired segments that one trimming removes. A new segment may wait for the removals before it.
const TRIMMED_MAX: usize = 8;

/// Sizes.
#[derive(Clone, Copy, Debug)]
pub struct LogConfig {
    /// A segment that has reached this size is followed by a new one, bytes.
    pub segment_bytes: u64,
    /// Above this total size, groups must free the oldest segments, bytes.
    pub target_bytes: u64,
    /// Segments without live entries that are kept, bytes. See [`RaftLog::keep_truncated`].
    pub truncated_bytes_max: u64,
}

impl Default for LogConfig {
    fn default() -> Self {
        LogConfig {
            segment_bytes: 16 << 20,
            target_bytes: 64 << 20,
            truncated_bytes_max: 0,
        }
    }
}

/// Why a log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The disk returned an error.
    #[error("raft log: {0}")]
    Io(#[from] io::Error),
    /// Synced data is damaged.
    #[error("raft log segment {segment:016x}.log is damaged at byte {offset} ({detail})")]
    Corrupt {
        /// The segment, which is a file name in hexadecimal.
        segment: u64,
        /// Byte offset at which the damage begins.
        offset: u64,
        /// Describes the damage.
        detail: String,
    },
    /// A segment is gone.
    #[error("raft log segment {0:016x}.log is missing")]
    Missing(u64),
    /// Entries of a group are gone.
    #[error(
        "raft log of range {group}: truncated at {truncated}, but entries begin at {first}: \
         a segment is missing"
    )]
    Gap {
        /// The range whose log has the gap.
        group: RangeId,
        /// Index up to which the log is truncated: entries should begin right after it.
        truncated: u64,
        /// Index of the first entry found.
        first: u64,
    },
    /// The segment was written by a newer program.
    #[error(
        "raft log segment {segment:016x} has format {version}, which this version does not \
         know: start the version that wrote it, or a newer one"
    )]
    Format {
        /// Number of the segment, as in the name of its file.
        segment: u64,
        /// The segment's format version.
        version: u8,
    },
}

/// The size and the live contents of a segment.
#[derive(Debug, Default)]
struct SegmentInfo {
    /// Written bytes.
    bytes: u64,
    /// Number of live entries, of all groups.
    live: u64,
}

/// Segments up to `through`. They may be removed once all records up to `sequence` are durable and
/// vouched for.
struct ObsoleteSegments {
    through: u64,
    sequence: u64,
}

/// [`RaftLog`] on numbered segments.
pub struct SegmentedLog<D> {
    disk: D,
    config: LogConfig,
    groups: BTreeMap<RangeId, GroupLogIndex>,
    tombstones: BTreeMap<RangeId, (ReplicaTombstone, u64)>,
    /// The segments on disk, and the one that the staged record will be in.
    segments: Segments,
    /// The segment that is written to; 0 = none yet.
    active: u64,
    /// The record under construction: room for its header, then operations.
    staged: Vec<u8>,
    /// The segment that the staged record will be in. The first operation fixes it.
    staged_segment: u64,
    /// Sequence of the last written record.
    written: u64,
    /// Sequence of the last durable record.
    synced: u64,
    /// The same, for other threads.
    durable: Arc<AtomicU64>,
    /// The sequence that the last durable record says is durable.
    vouched: u64,
    /// The same of written records that are not yet durable, with their own sequences.
    vouches: VecDeque<(u64, u64)>,
    doomed: Option<ObsoleteSegments>,
    /// Retired segments and their sizes, oldest first.
    retired_segments: VecDeque<(u64, u64)>,
    /// Retired segments from this one on stay, as long as they have at most `pinned_bytes_max`.
    pinned: Option<u64>,
    pinned_bytes_max: u64,
    /// The first failure. After it the log refuses all work (failed-sync-is-fatal).
    poisoned: Option<String>,
}

fn entry_size(entry: &Entry) -> u32 {
    u32::try_from(entry_bytes(entry)).unwrap_or(u32::MAX)
}

/// Reads the log from the disk as [`SegmentedLog::open`] does, but changes nothing.
pub fn read(disk: &mut impl LogDisk) -> Result<RecoveredLog, LogError> {
    LogReplayState::all(disk)?.finish()
}

impl<D: LogDisk> SegmentedLog<D> {
    /// Reads the log from the disk, erases a torn tail, and makes the rest durable.
    pub fn open(mut disk: D, config: LogConfig) -> Result<(Self, RecoveredLog), LogError> {
        assert!(
            config.segment_bytes > 0 && config.target_bytes > 0,
            "sizes are positive: {config:?}"
        );
        let mut replay = LogReplayState::all(&mut disk)?;
        let recovered = replay.finish()?;
        let active = replay.segments.last_key_value();
        let active = active.map(|(id, it)| (*id, it.bytes));
        match active {
            Some((segment, offset)) if replay.has_torn_tail => {
                tracing::info!(
                    segment,
                    offset,
                    "raft log: erasing what follows the last record"
                );
                disk.erase_from(segment, offset)?;
            }
            // A killed process may have left the last writes unsynced in the operating system.
            Some((segment, _)) => disk.sync(segment)?,
            None => {}
        }
        let sequence = replay.sequence;
        let mut log = SegmentedLog {
            disk,
            config,
            groups: replay.groups,
            tombstones: replay.tombstones,
            segments: replay.segments,
            active: active.map_or(0, |(segment, _)| segment),
            staged: vec![0; RECORD_HEADER_BYTES],
            staged_segment: 0,
            written: sequence,
            synced: sequence,
            durable: Arc::default(),
            vouched: 0,
            vouches: VecDeque::new(),
            doomed: None,
            retired_segments: VecDeque::new(),
            pinned: None,
            pinned_bytes_max: u64::MAX,
            poisoned: None,
        };
        log.check_invariants();
        log.note_durable(sequence)?;
        Ok((log, recovered))
    }

    /// Follows the sequence of the last durable record. That never falls, not even over a power cut.
    pub fn durable_sequence(&self) -> Arc<AtomicU64> {
        self.durable.clone()
    }

    /// Panics if the log's index is inconsistent. For tests: looks at all groups.
    pub fn check_invariants(&self) {
        let mut live = BTreeMap::new();
        for (id, group) in &self.groups {
            group.count_live(&mut live);
            if !group.is_empty() {
                assert_eq!(group.first_index(), group.truncated_index + 1, "range {id}");
            }
            let oldest = self.segments.keys().next().copied().unwrap_or(0);
            assert!(
                group.hard_state_segment >= oldest,
                "range {id}: hard state is gone"
            );
            assert!(
                group.truncated_segment >= oldest,
                "range {id}: truncation is gone"
            );
        }
        for (id, segment) in &self.segments {
            assert_eq!(
                segment.live,
                live.get(id).copied().unwrap_or(0),
                "live in segment {id}"
            );
        }
        let (synced, written) = (self.synced, self.written);
        assert!(synced <= written, "synced {synced} > written {written}");
    }

    /// The segment of the staged record. Creates its index entry if this is the record's first operation.
    fn stage(&mut self) -> u64 {
        if !self.has_staged() {
            let active = self.segments.get(&self.active);
            let full = active.is_none_or(|s| s.bytes >= self.config.segment_bytes);
            self.staged_segment = if full { self.active + 1 } else { self.active };
            self.segments.entry(self.staged_segment).or_default();
        }
        self.staged_segment
    }

    /// The group, created if there is none, and the segment of the staged record.
    fn stage_group(&mut self, group: RangeId) -> (&mut GroupLogIndex, &mut Segments, u64) {
        let segment = self.stage();
        let index = self
            .groups
            .entry(group)
            .or_insert_with(|| GroupLogIndex::new(segment));
        (index, &mut self.segments, segment)
    }

    fn check_poisoned(&self) -> io::Result<()> {
        match &self.poisoned {
            Some(cause) => Err(io::Error::other(format!(
                "the raft log failed before: {cause}"
            ))),
            None => Ok(()),
        }
    }

    fn poison(&mut self, what: &str, error: io::Error) -> io::Error {
        let message = format!("raft log: {what} failed: {error}");
        self.poisoned = Some(message.clone());
        io::Error::new(error.kind(), message)
    }

    /// Like [`poison`](Self::poison), except for a full disk. Then the operations stay staged, and
    /// the next write overwrites whatever was written of them.
    fn poison_unless_full(&mut self, what: &str, error: io::Error) -> io::Error {
        if error.kind() == io::ErrorKind::StorageFull {
            return error;
        }
        self.poison(what, error)
    }

    /// Syncs the active segment, then creates the next one.
    fn roll(&mut self) -> io::Result<()> {
        self.sync_written()?;
        // Room for the record that crosses the boundary.
        let capacity = self.config.segment_bytes + self.config.segment_bytes / 16;
        self.disk
            .create(self.staged_segment, capacity)
            .map_err(|error| self.poison_unless_full("making a segment", error))?;
        self.active = self.staged_segment;
        Ok(())
    }

    /// Makes all records durable that have been written.
    fn sync_written(&mut self) -> io::Result<()> {
        if self.synced < self.written {
            let synced = self.disk.sync(self.active);
            synced.map_err(|error| self.poison("sync", error))?;
            self.note_durable(self.written)?;
        }
        Ok(())
    }

    /// Notes that all records up to `sequence` are durable.
    fn note_durable(&mut self, sequence: u64) -> io::Result<()> {
        self.synced = self.synced.max(sequence);
        self.durable.store(self.synced, Ordering::Relaxed);
        while let Some((_, vouched)) = self.vouches.pop_front_if(|it| it.0 <= self.synced) {
            self.vouched = vouched;
        }
        // synced-is-marked. A dead segment is needed until the copies of its votes and tombstones are durable.
        let oldest = self.segments.keys().next().copied().unwrap_or(1);
        let copied = self.doomed.as_ref().filter(|it| it.sequence <= self.synced);
        let mark = DurableLogMark {
            sequence: self.synced,
            oldest_segment: copied.map_or(oldest, |it| it.through + 1),
        };
        match self.disk.write_mark(&mark.encode()) {
            // An earlier mark is still true, and a store on a full disk must go on to free space.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
            written => written.map_err(|error| self.poison("writing the sync mark", error)),
        }
    }

    /// The last of the oldest segments that have no live entries.
    fn dead_through(&self) -> Option<u64> {
        let dead = self
            .segments
            .iter()
            .take_while(|&(&id, segment)| id < self.active && segment.live == 0);
        dead.last().map(|(&id, _)| id)
    }

    /// Removes segments without live entries; see the invariants above.
    fn collect_garbage(&mut self) -> io::Result<()> {
        if self.doomed.is_none() {
            let Some(through) = self.dead_through() else {
                return Ok(());
            };
            self.rewrite_small(through);
            // Even if nothing is staged: a sync mark of the last written record still names these segments.
            let sequence = self.written + 1;
            self.doomed = Some(ObsoleteSegments { through, sequence });
        }
        let Some(doomed) = self
            .doomed
            .take_if(|doomed| doomed.sequence <= self.vouched)
        else {
            return Ok(());
        };
        let before = self.retired_segments.len();
        while let Some((&id, segment)) = self.segments.first_key_value() {
            if id > doomed.through {
                break;
            }
            assert_eq!(segment.live, 0, "segment {id} came to life again");
            let bytes = segment.bytes;
            self.segments.remove(&id);
            if !self.keeps_truncated() {
                self.remove_segment(id)?;
            } else {
                self.retired_segments.push_back((id, bytes));
                self.disk
                    .retire(id)
                    .map_err(|error| self.poison("retiring a segment", error))?;
            }
        }
        self.remove_retired(self.retired_segments.len() - before + TRIMMED_MAX, u64::MAX)
    }

    fn keeps_truncated(&self) -> bool {
        self.config.truncated_bytes_max > 0 || self.pinned.is_some()
    }

    /// Removes up to `count` of the oldest retired segments, until the others are pinned, or few enough and useful.
    fn remove_retired(&mut self, count: usize, useful_bytes: u64) -> io::Result<()> {
        let mut bytes: u64 = self.retired_segments.iter().map(|(_, bytes)| bytes).sum();
        for _ in 0..count.min(self.retired_segments.len()) {
            let ((id, size), fits) = (
                self.retired_segments[0],
                bytes <= self.config.truncated_bytes_max,
            );
            let stays = match self.pinned {
                Some(pinned) if id >= pinned => fits || bytes <= self.pinned_bytes_max,
                _ => fits && bytes <= useful_bytes,
            };
            if stays {
                break;
            }
            bytes -= size;
            self.retired_segments.pop_front();
            self.remove_segment(id)?;
        }
        Ok(())
    }

    fn remove_segment(&mut self, id: u64) -> io::Result<()> {
        for group in self.groups.values_mut() {
            group.places.forget(id);
        }
        self.disk
            .remove(id)
            .map_err(|error| self.poison("removing a segment", error))
    }

    /// Stages a group's hard state and an empty log that begins after (`to`, `term`).
    fn stage_reset(&mut self, group: RangeId, to: u64, term: u64, hard_state: &HardState) {
        let (index, segments, segment) = self.stage_group(group);
        assert_no_regression(group, &index.hard_state, hard_state);
        index.reset(segments, segment, (to, term), hard_state);
        codec::put_reset(&mut self.staged, group, to, term, hard_state);
    }

    /// Stages again the hard states, truncations and tombstones that were last written up to segment `through`. So
    /// tombstones are kept for ever (ids-never-reused).
    fn rewrite_small(&mut self, through: u64) {
        let segment = self.stage();
        let mut out = std::mem::take(&mut self.staged);
        for (&id, group) in &mut self.groups {
            if group.hard_state_segment <= through {
                codec::put_hard_state(&mut out, id, &group.hard_state);
                group.hard_state_segment = segment;
            }
            if group.truncated_segment <= through {
                codec::put_compact(&mut out, id, group.truncated_index, group.truncated_term);
                group.truncated_segment = segment;
            }
        }
        for (&id, (tombstone, written)) in &mut self.tombstones {
            if *written <= through {
                codec::put_tombstone(&mut out, id, *tombstone);
                *written = segment;
            }
        }
        self.staged = out;
    }
}

// votes-never-forgotten (I7)
fn assert_no_regression(group: RangeId, old: &HardState, new: &HardState) {
    let (from, to) = (old.term, new.term);
    assert!(to >= from, "range {group}: term regression {from} → {to}");
    assert!(
        new.term > old.term || old.vote == 0 || new.vote == old.vote,
        "range {group}: vote changed in term {}: {} → {}",
        new.term,
        old.vote,
        new.vote
    );
}

impl<D: LogDisk> RaftLog for SegmentedLog<D> {
    fn append(&mut self, group: RangeId, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        for (i, pair) in entries.windows(2).enumerate() {
            assert_eq!(
                pair[0].index + 1,
                pair[1].index,
                "range {group}: gap after entry {i} of an append"
            );
            assert!(
                pair[0].term <= pair[1].term,
                "range {group}: term regression at {}",
                pair[1].index
            );
        }
        let (index, segments, segment) = self.stage_group(group);
        let (at, truncated, last) = (first.index, index.truncated_index, index.last_index());
        assert!(
            at > truncated,
            "range {group}: append at {at} below truncation {truncated}"
        );
        assert!(
            at <= last + 1,
            "range {group}: append at {at} leaves a gap after {last}"
        );
        index.truncate_from(segments, first.index);
        let offset = segments[&segment].bytes.max(SEGMENT_HEADER_BYTES as u64);
        let sizes = entries.iter().map(entry_size);
        index.push(segments, (segment, offset), sizes);
        codec::put_append(&mut self.staged, group, entries);
    }

    fn set_hard_state(&mut self, group: RangeId, hard_state: &HardState) {
        let (index, _, segment) = self.stage_group(group);
        assert_no_regression(group, &index.hard_state, hard_state);
        index.hard_state = hard_state.clone();
        index.hard_state_segment = segment;
        codec::put_hard_state(&mut self.staged, group, hard_state);
    }

    fn compact(&mut self, group: RangeId, to: u64, term: u64) {
        if self
            .groups
            .get(&group)
            .is_some_and(|index| to <= index.truncated_index)
        {
            return;
        }
        let (index, segments, segment) = self.stage_group(group);
        assert!(
            to <= index.last_index(),
            "range {group}: compaction to {to} beyond last index {}",
            index.last_index()
        );
        assert!(
            term >= index.truncated_term,
            "range {group}: truncated term regression {} → {term}",
            index.truncated_term
        );
        index.compact(segments, segment, (to, term));
        codec::put_compact(&mut self.staged, group, to, term);
    }

    fn reset(&mut self, group: RangeId, to: u64, term: u64, hard_state: &HardState) {
        self.stage_reset(group, to, term, hard_state);
        let index = self.groups.get_mut(&group).expect("just staged");
        index.places.reset(to);
    }

    fn destroy(&mut self, group: RangeId, tombstone: ReplicaTombstone) {
        let segment = self.stage();
        if let Some(mut index) = self.groups.remove(&group) {
            index.release_all(&mut self.segments);
        }
        if let Some((old, _)) = self.tombstones.insert(group, (tombstone, segment)) {
            assert!(
                old.replica <= tombstone.replica,
                "range {group}: tombstone regression {:?} → {:?}",
                old.replica,
                tombstone.replica
            );
        }
        codec::put_destroy(&mut self.staged, group, tombstone);
    }

    fn staged_bytes(&self) -> usize {
        self.staged.len() - RECORD_HEADER_BYTES
    }

    fn write(&mut self) -> io::Result<()> {
        self.check_poisoned()?;
        if !self.has_staged() {
            return Ok(());
        }
        if self.staged_segment != self.active {
            self.roll()?;
        }
        let (segment, sequence) = (self.active, self.written + 1);
        codec::seal_record(&mut self.staged, segment, sequence, self.synced);
        let mut offset = self.segments[&segment].bytes;
        if offset == 0 {
            let header = codec::encode_segment_header(segment, sequence);
            self.disk
                .write_at(segment, 0, &header)
                .map_err(|error| self.poison_unless_full("writing a header", error))?;
            offset = SEGMENT_HEADER_BYTES as u64;
        }
        self.disk
            .write_at(segment, offset, &self.staged)
            .map_err(|error| self.poison_unless_full("write", error))?;
        self.segments.get_mut(&segment).expect("staged into").bytes =
            offset + self.staged.len() as u64;
        self.written = sequence;
        self.vouches.push_back((sequence, self.synced));
        self.staged.truncate(RECORD_HEADER_BYTES);
        self.staged.shrink_to(STAGED_CAPACITY_MAX);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.check_poisoned()?;
        self.sync_written()?;
        self.collect_garbage()
    }

    fn sync_job(&mut self) -> io::Result<Option<SyncJob>> {
        self.check_poisoned()?;
        if self.synced == self.written {
            return Ok(None);
        }
        // Segments before the active one were synced when it was made.
        let work = self.disk.sync_work(self.active);
        Ok(Some(SyncJob {
            sequence: self.written,
            work: work.map_err(|error| self.poison("opening a segment to sync it", error))?,
        }))
    }

    fn synced(&mut self, sequence: u64) -> io::Result<()> {
        self.check_poisoned()?;
        assert!(
            sequence <= self.written,
            "record {sequence} of {} is durable",
            self.written
        );
        self.note_durable(sequence)?;
        self.collect_garbage()
    }

    fn pinning_groups(&self, is_disk_full: bool) -> Vec<RangeId> {
        let total = self.total_bytes();
        let live: u64 = self.groups.values().map(GroupLogIndex::bytes).sum();
        // The copies take disk space before they free any.
        let target = if is_disk_full && live <= self.config.segment_bytes / 4 {
            0
        } else {
            self.config.target_bytes
        };
        // Copying a log that is mostly live frees nothing: only compaction helps then.
        if total <= target || live > total / 2 {
            return Vec::new();
        }
        let mut excess = total - target;
        let mut through = 0;
        for (&id, segment) in self.segments.range(..self.active) {
            through = id;
            excess = excess.saturating_sub(segment.bytes);
            if excess == 0 {
                break;
            }
        }
        let pins = |index: &GroupLogIndex| index.oldest_segment().is_some_and(|it| it <= through);
        let pinning = self.groups.iter().filter(|(_, index)| pins(index));
        pinning.map(|(&id, _)| id).collect()
    }

    fn free_space(&mut self, is_disk_full: bool) -> io::Result<bool> {
        self.check_poisoned()?;
        if is_disk_full {
            self.remove_retired(usize::MAX, u64::MAX)?;
            self.disk
                .trim_spares()
                .map_err(|error| self.poison("removing a spare segment", error))?;
        }
        let is_due = self.dead_through().is_some();
        if is_due && !self.has_staged() {
            // A removal waits for a further record that vouches for it, and a store without writes has none.
            self.rewrite_small(self.active);
        }
        Ok(is_due)
    }

    fn rewrite(&mut self, group: RangeId, state: &RecoveredGroupLog) {
        let last = state.entries.last();
        let last = last.map_or(state.truncated_index, |entry| entry.index);
        let index = self
            .groups
            .get(&group)
            .expect("a group that is rewritten has a log");
        assert_eq!(
            last,
            index.last_index(),
            "range {group}: rewritten with another last index"
        );
        let (from, to) = (index.truncated_index, state.truncated_index);
        assert!(
            to >= from,
            "range {group}: truncation regression {from} → {to}"
        );
        self.stage_reset(group, to, state.truncated_term, &state.hard_state);
        self.append(group, &state.entries);
    }

    fn group_bytes(&self, group: RangeId) -> u64 {
        self.groups.get(&group).map_or(0, GroupLogIndex::bytes)
    }

    fn keep_truncated(&mut self, bytes_max: u64, pinned_bytes_max: u64) {
        self.config.truncated_bytes_max = bytes_max;
        self.pinned_bytes_max = pinned_bytes_max;
    }

    fn trim_truncated(&mut self, pins: &[(RangeId, u64)], useful_bytes: u64) -> io::Result<()> {
        let segment =
            |(group, index): &(RangeId, u64)| self.groups.get(group)?.places.segment_of(*index);
        self.pinned = pins.iter().filter_map(segment).min();
        self.remove_retired(TRIMMED_MAX, useful_bytes)
    }

    fn readable_after(&self, group: RangeId) -> u64 {
        let keeps = self.keeps_truncated();
        self.groups.get(&group).map_or(u64::MAX, |index| {
            let truncated = index.truncated_index;
            if keeps {
                index.places.after().min(truncated)
            } else {
                truncated
            }
        })
    }

    fn bytes_from(&self, group: RangeId, index: u64) -> u64 {
        let group = self.groups.get(&group);
        group.map_or(0, |group| group.places.bytes_from(index))
    }

    fn read_later(&mut self, group: RangeId, index: u64, bytes_max: u64) -> io::Result<ReadWork> {
        let places = self.groups.get(&group).map(|index| &index.places);
        let extents = places
            .and_then(|places| places.extents(index, bytes_max))
            .ok_or_else(|| io::Error::other(format!("entry {index} is gone")))?;
        let opened = extents.into_iter().map(|extent| {
            let reader = self.disk.reader(extent.segment)?;
            Ok((extent, reader))
        });
        let opened = opened.collect::<io::Result<Vec<_>>>()?;
        Ok(Box::new(move || {
            entry_locations::read(group, index, bytes_max, opened)
        }))
    }

    fn total_bytes(&self) -> u64 {
        self.segments.values().map(|segment| segment.bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::disk::SimDisk;

    #[test]
    fn a_dead_segment_is_missed_until_its_tombstones_are_copied() {
        let (disk, group) = (SimDisk::new(), RangeId(2));
        let config = LogConfig {
            segment_bytes: 1,
            ..LogConfig::default()
        };
        let (mut log, _) = SegmentedLog::open(disk.clone(), config).unwrap();
        let tombstone = ReplicaTombstone {
            replica: rangekv_proto::ReplicaId(1),
            conf_version: 1,
        };
        log.destroy(group, tombstone);
        for _ in 0..6 {
            log.set_hard_state(RangeId(3), &HardState::default());
            log.write().unwrap();
            log.sync().unwrap();
            let mut harmed = disk.fork();
            assert!(read(&mut harmed).is_ok());
            let oldest = harmed.list().unwrap()[0];
            harmed.remove(oldest).unwrap();
            assert!(read(&mut harmed).map_or(true, |it| it.tombstones.contains_key(&group)));
        }
    }
}
