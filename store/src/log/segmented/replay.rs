//! Replays the segments: finds the valid records, and applies their operations.
//!
//! The remaining segments are a suffix of everything ever written, so operations may refer to
//! removed data. An append may begin in the middle of a log, and a compaction may name entries that
//! are gone. Garbage collection has written everything that still mattered again. So every group is
//! complete at the end, which is checked.

use super::codec::{
    self, LogOperation, LogOperationReader, RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES,
};
use super::index::{GroupLogIndex, Segments};
use super::sync_mark::DurableLogMark;
use super::{LogError, SegmentInfo, entry_size};
use crate::bugs::{self, Bug};
use crate::log::disk::LogDisk;
use crate::log::{RecoveredGroupLog, RecoveredLog, ReplicaTombstone};
use raft::eraftpb::Entry;
use rangekv_proto::RangeId;
use std::collections::{BTreeMap, VecDeque};

/// How far a record's sequence may be ahead of the expected one, when it serves as proof of a loss.
/// This is more than a log ever leaves unsynced.
const SEQUENCES_AHEAD_MAX: u64 = 1 << 20;

/// What the segments read so far contain. The log continues with it.
#[derive(Default)]
pub(super) struct LogReplayState {
    pub(super) groups: BTreeMap<RangeId, GroupLogIndex>,
    /// The entries that the indexes in `groups` count.
    entries: BTreeMap<RangeId, VecDeque<Entry>>,
    /// Tombstones, with the segment that each was last written to.
    pub(super) tombstones: BTreeMap<RangeId, (ReplicaTombstone, u64)>,
    pub(super) segments: Segments,
    /// Sequence of the last record.
    pub(super) sequence: u64,
    /// The highest sequence that a record says is durable.
    vouched: u64,
    /// Whether anything but zeros follows the last record.
    pub(super) has_torn_tail: bool,
}

impl LogReplayState {
    /// Replays all segments. Fails if they lack something that was durable.
    pub(super) fn all(disk: &mut impl LogDisk) -> Result<LogReplayState, LogError> {
        let ids = disk.list()?;
        let mut replay = LogReplayState::default();
        // The very first segment begins at sequence 1. A later segment is the first on disk only if
        // its own beginning is known to be durable.
        let mut expected = (ids.first() == Some(&1)).then_some(1);
        for (i, &id) in ids.iter().enumerate() {
            if id != ids[0] + i as u64 {
                return Err(LogError::Missing(ids[0] + i as u64));
            }
            let (bytes, is_last) = (disk.read(id)?, i + 1 == ids.len());
            let next_sequence = replay.segment(id, &bytes, expected, is_last)?;
            (expected, replay.sequence) = (Some(next_sequence), next_sequence - 1);
            let tail = &bytes[replay.segments[&id].bytes as usize..];
            replay.has_torn_tail = is_last && written_bytes(tail) > 0;
        }
        match DurableLogMark::decode(&disk.read_mark()?) {
            Some(_) if bugs::active(Bug::SyncMarkIgnored) => Ok(replay),
            Some(mark) => replay.check_mark(mark).map(|()| replay),
            None => Ok(replay),
        }
    }

    fn check_mark(&self, mark: DurableLogMark) -> Result<(), LogError> {
        let oldest = self.segments.keys().next();
        let is_current = mark.sequence > 0 && self.vouched <= mark.sequence;
        if is_current && oldest.is_none_or(|oldest| *oldest > mark.oldest_segment) {
            return Err(LogError::Missing(mark.oldest_segment));
        }
        match self.segments.last_key_value() {
            Some((&segment, info)) if self.sequence < mark.sequence => Err(LogError::Corrupt {
                segment,
                offset: info.bytes,
                detail: format!(
                    "the log ends with record {}, but record {} was synced; or a later segment is missing",
                    self.sequence, mark.sequence
                ),
            }),
            _ => Ok(()),
        }
    }

    /// Replays one segment. `expected` is the sequence of its first record, if known. Returns the sequence of the next record.
    fn segment(
        &mut self,
        id: u64,
        bytes: &[u8],
        expected: Option<u64>,
        is_last: bool,
    ) -> Result<u64, LogError> {
        self.segments.insert(id, SegmentInfo::default());
        let corrupt = |offset: u64, detail: String| LogError::Corrupt {
            segment: id,
            offset,
            detail,
        };
        let Some(first_sequence) = codec::decode_segment_header(bytes, id)? else {
            let Some(next_sequence) = expected.filter(|_| is_last) else {
                return Err(corrupt(0, "bad segment header".into()));
            };
            refuse_loss(id, bytes, 0, next_sequence)?;
            return Ok(next_sequence);
        };
        if let Some(expected) = expected.filter(|&expected| expected != first_sequence) {
            // The segment before this one was synced before this one was made.
            return Err(LogError::Corrupt {
                segment: id - 1,
                offset: self.segments[&(id - 1)].bytes,
                detail: format!(
                    "records {expected} to {} are missing",
                    first_sequence.saturating_sub(1)
                ),
            });
        }
        let mut next_sequence = first_sequence;
        let mut end = SEGMENT_HEADER_BYTES;
        while let Some(record) =
            codec::decode_record(&bytes[end..], id, &(next_sequence..=next_sequence))
        {
            let mut ops = LogOperationReader {
                rest: record.payload,
            };
            while let Some(op) = ops
                .next()
                .map_err(|error| corrupt(end as u64, error.0.into()))?
            {
                self.apply(op, (id, end as u64))
                    .map_err(|detail| corrupt(end as u64, detail))?;
            }
            end += RECORD_HEADER_BYTES + record.payload.len();
            next_sequence += 1;
            self.vouched = self.vouched.max(record.synced);
        }
        if is_last {
            refuse_loss(id, bytes, end, next_sequence)?;
        }
        self.segments.get_mut(&id).expect("inserted above").bytes = end as u64;
        Ok(next_sequence)
    }

    fn group(&mut self, group: RangeId, segment: u64) -> (&mut GroupLogIndex, &mut Segments) {
        let index = self.groups.entry(group);
        let index = index.or_insert_with(|| GroupLogIndex::new(segment));
        (index, &mut self.segments)
    }

    /// Applies an operation of the record at this segment and offset.
    fn apply(&mut self, op: LogOperation, place: (u64, u64)) -> Result<(), String> {
        let segment = place.0;
        match op {
            LogOperation::Append(id, entries) => {
                let (group, segments) = self.group(id, segment);
                let first = entries[0].index;
                if first > group.last_index() + 1 && !group.is_empty() {
                    let last = group.last_index();
                    return Err(format!("range {id}: entry {first} follows entry {last}"));
                }
                group.truncate_from(segments, first);
                let kept = group.last_index() + 1 - group.first_index();
                group.push(segments, place, entries.iter().map(entry_size));
                let known = self.entries.entry(id).or_default();
                known.truncate(kept as usize);
                known.extend(entries);
            }
            LogOperation::HardState(id, hard_state) => {
                let (group, _) = self.group(id, segment);
                group.hard_state = hard_state;
                group.hard_state_segment = segment;
            }
            LogOperation::Compact(id, index, term) => {
                let (group, segments) = self.group(id, segment);
                group.compact(segments, segment, (index, term));
                let live = (group.last_index() + 1 - group.first_index()) as usize;
                let known = self.entries.entry(id).or_default();
                known.drain(..known.len() - live);
            }
            LogOperation::Reset(id, index, term, hard_state) => {
                let (group, segments) = self.group(id, segment);
                group.reset(segments, segment, (index, term), &hard_state);
                group.places.reset(index);
                self.entries.remove(&id);
            }
            LogOperation::Destroy(id, tombstone) => {
                if let Some(mut group) = self.groups.remove(&id) {
                    group.release_all(&mut self.segments);
                }
                self.entries.remove(&id);
                self.tombstones.insert(id, (tombstone, segment));
            }
            LogOperation::Tombstone(id, tombstone) => {
                self.tombstones.insert(id, (tombstone, segment));
            }
        }
        Ok(())
    }

    /// Checks that every group is complete, after all segments are read.
    pub(super) fn finish(&mut self) -> Result<RecoveredLog, LogError> {
        let mut recovered = RecoveredLog::default();
        for (&id, index) in &self.groups {
            let first = index.first_index();
            if !index.is_empty() && first != index.truncated_index + 1 {
                return Err(LogError::Gap {
                    group: id,
                    truncated: index.truncated_index,
                    first,
                });
            }
            let log = RecoveredGroupLog {
                hard_state: index.hard_state.clone(),
                truncated_index: index.truncated_index,
                truncated_term: index.truncated_term,
                entries: self.entries.remove(&id).unwrap_or_default().into(),
            };
            recovered.groups.insert(id, log);
        }
        let tombstones = self.tombstones.iter().map(|(&id, &(it, _))| (id, it));
        recovered.tombstones = tombstones.collect();
        Ok(recovered)
    }
}

/// Returns an error if a synced record was lost. The log is about to drop everything from `end` on
/// as a torn tail. That is wrong if a later record says that the one expected here had been synced.
fn refuse_loss(segment: u64, bytes: &[u8], end: usize, expected: u64) -> Result<(), LogError> {
    let sequences = expected..=expected + SEQUENCES_AHEAD_MAX;
    let tail = bytes.get(end..).unwrap_or_default();
    let (mut at, written) = (0, written_bytes(tail));
    while at < written {
        match codec::decode_record(&tail[at..], segment, &sequences) {
            Some(record) if record.synced >= expected => {
                return Err(LogError::Corrupt {
                    segment,
                    offset: end as u64,
                    detail: format!(
                        "record {expected} is damaged, and record {} was written after it was synced",
                        record.sequence
                    ),
                });
            }
            Some(record) => at += RECORD_HEADER_BYTES + record.payload.len(),
            None => at += 1,
        }
    }
    Ok(())
}

/// A length from which on `bytes` has only zeros, in whole blocks; 0 = it has nothing else.
fn written_bytes(bytes: &[u8]) -> usize {
    static ZEROS: [u8; 4096] = [0; 4096];
    let mut blocks = bytes.chunks(ZEROS.len());
    let last = blocks.rposition(|block| *block != ZEROS[..block.len()]);
    last.map_or(0, |last| bytes.len().min((last + 1) * ZEROS.len()))
}
