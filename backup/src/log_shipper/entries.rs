//! Follows the logs of all ranges from one consistent point to the next.
//!
//! Invariants:
//! - entries-without-a-gap: a range's entries begin before the first chunk of a large write that was under way at the last consistent point,
//!   because a page may show half of it. Chunks are passed on when the last has come, and dropped at a later term. A split adds
//!   its right half, behind the parent's entries.
//! - break-makes-a-gap: the keys of a range that can't be followed are a gap. So are those of an absorbed range, whose log is
//!   gone, and those of a range that `ctl recover` has revived: the archive may have writes that the survivor lacks.
//! - one-timeline: a range's entries must lead, by their [hashes](payload::timeline_hash_after), from the last consistent point to the new one, through each state
//!   of which the archive has seen something. Otherwise the cluster has gone back in time, and its timeline has *forked*.

use super::consistent_point::{ConsistentPoint, descriptor};
use super::sink::ArchiveSink;
use super::spans_of;
use crate::environment::SourceCluster;
use crate::pb::read_entries::LogSpan;
use crate::pb::{Led, LogPosition, ReadEntries, answer, entries, question};
use crate::spans::{DisjointSpans, span};
use crate::writes::Write;
use crate::{Error, Result};
use bytes::Bytes;
use futures::future::join_all;
use rangekv_proto::{INITIAL_INDEX, INITIAL_TERM, RangeDescriptor, StoreId};
use rangekv_store::bugs::{self, Bug};
use rangekv_store::payload::{self, EntryPayload};
use std::collections::{BTreeMap, BTreeSet};

/// States of ranges: the range, the index and the timeline hash of each.
pub(crate) type SeenRangeStates = BTreeSet<(u64, u64, u64)>;

/// The states of the ranges at a consistent point.
pub(crate) fn states(point: &ConsistentPoint) -> impl Iterator<Item = (u64, u64, u64)> {
    let state = |led: &Led| {
        led.applied
            .map(|it| (descriptor(led).id.0, it.index, it.timeline))
    };
    point.ranges.iter().filter_map(state)
}

/// Reads the logs of all ranges from one consistent point to the next.
pub(super) struct RangeLogReader<'a> {
    point: &'a ConsistentPoint,
    /// The ranges of the new consistent point, by id. A range is removed when its log is taken up.
    unreached: BTreeMap<u64, &'a Led>,
    /// The ranges that are being followed, by id.
    cursors: BTreeMap<u64, LogCursor<'a>>,
    gaps: DisjointSpans,
    seen: &'a SeenRangeStates,
    /// A range whose timeline has forked.
    pub forked: Option<u64>,
}

/// A place in the log of one range.
struct LogCursor<'a> {
    goal: &'a Led,
    /// The last entry that was taken.
    at: LogPosition,
    /// The end of the range's keys at that entry.
    end: Bytes,
    /// The chunks of a large write. All are of the term of `at`.
    chunks: Vec<Write>,
    /// The stores that may have the next entries. The first is asked.
    holders: Vec<StoreId>,
    /// A store has said that it lacks them.
    is_refused: bool,
}

impl<'a> RangeLogReader<'a> {
    /// Begins at the ranges of `last`.
    pub fn new(
        last: &ConsistentPoint,
        point: &'a ConsistentPoint,
        seen: &'a SeenRangeStates,
    ) -> RangeLogReader<'a> {
        let with_id = |led| (descriptor(led).id.0, led);
        let mut logs = RangeLogReader {
            point,
            unreached: point.ranges.iter().map(with_id).collect(),
            cursors: BTreeMap::new(),
            gaps: DisjointSpans::default(),
            seen,
            forked: None,
        };
        for led in &last.ranges {
            let RangeDescriptor { id, end, .. } = descriptor(led);
            let mut from = led.replayed_from;
            if bugs::active(Bug::EntriesFromApplied) {
                from = led.applied;
            }
            logs.take_up(id.0, from.unwrap_or_default(), end);
        }
        logs
    }

    /// Follows a range from the entry behind `at` on, unless it is absorbed before the new consistent point.
    fn take_up(&mut self, range: u64, at: LogPosition, end: Bytes) {
        // Nothing shows that a log without a hash continues the archive.
        if at.timeline == 0 {
            return;
        }
        if let Some(goal) = self.unreached.remove(&range) {
            let behind =
                (range, goal.applied.unwrap_or_default().index + 1, 0)..=(range, u64::MAX, 0);
            if self.seen.range(behind).next().is_some() {
                self.forked = Some(range);
            }
            self.check_timeline(range, at);
            let cursor = LogCursor {
                goal,
                at,
                end,
                chunks: Vec::new(),
                holders: self.point.holders(goal, true),
                is_refused: false,
            };
            self.go_on(range, cursor);
        }
    }

    /// one-timeline
    fn check_timeline(&mut self, range: u64, at: LogPosition) {
        let same_index = (range, at.index, 0)..=(range, at.index, u64::MAX);
        if self.seen.range(same_index).any(|it| it.2 != at.timeline) {
            self.forked = Some(range);
        }
    }

    /// Keeps a cursor, unless it has arrived or never will.
    fn go_on(&mut self, range: u64, cursor: LogCursor<'a>) {
        let goal = cursor.goal.applied.unwrap_or_default();
        let bounds = descriptor(cursor.goal);
        if cursor.at.index < goal.index && !cursor.holders.is_empty() {
            self.cursors.insert(range, cursor);
        } else if (cursor.at.index, cursor.at.term) != (goal.index, goal.term)
            || cursor.end != bounds.end
        {
            self.gaps.extend(spans_of(&bounds));
        }
    }

    /// Passes up to `bytes_max` of entries from each store on. Returns false if all logs were read before.
    pub async fn read(
        &mut self,
        source: &dyn SourceCluster,
        bytes_max: u64,
        sink: &mut ArchiveSink,
    ) -> Result<bool> {
        let questions = self.questions();
        let ask = |(store, log_spans): (&StoreId, &Vec<_>)| {
            let wanted = ReadEntries {
                log_spans: log_spans.clone(),
                bytes_max,
            };
            source.ask(*store, question::Kind::Entries(wanted))
        };
        let answers = join_all(questions.iter().map(ask)).await;
        for (asked, answer) in questions.values().zip(answers) {
            self.take(asked, answer, sink)?;
        }
        Ok(!questions.is_empty())
    }

    /// What to ask of each store next.
    fn questions(&self) -> BTreeMap<StoreId, Vec<LogSpan>> {
        let mut questions: BTreeMap<StoreId, Vec<LogSpan>> = BTreeMap::new();
        for (range, cursor) in &self.cursors {
            let asked = questions.entry(cursor.holders[0]).or_default();
            asked.push(LogSpan {
                range: *range,
                after: Some(cursor.at),
                last: cursor.goal.applied,
            });
        }
        questions
    }

    /// Takes in a store's answer. Fails if no store with a range has answered: its entries may well be there.
    fn take(
        &mut self,
        asked: &[LogSpan],
        answer: Result<answer::Kind, String>,
        sink: &mut ArchiveSink,
    ) -> Result<()> {
        let (ranges, why) = match answer {
            Ok(answer::Kind::Entries(it)) if it.ranges.len() == asked.len() => {
                (it.ranges, String::new())
            }
            other => (Vec::new(), super::failure(other)),
        };
        let mut ranges = ranges.into_iter();
        for LogSpan { range, .. } in asked {
            let mut cursor = self.cursors.remove(range).expect("it was asked for");
            match ranges.next() {
                Some(found) if found.refusal.is_empty() => {
                    for entry in found.entries {
                        if let Err(why) = self.pass_on(&mut cursor, entry, sink) {
                            let why = format!("entry {} of range {range}: {why}", cursor.at.index);
                            return Err(Error::Refused(why));
                        }
                        self.check_timeline(*range, cursor.at);
                    }
                }
                found => {
                    cursor.is_refused |= found.is_some();
                    cursor.holders.remove(0);
                    if cursor.holders.is_empty() && !cursor.is_refused {
                        return Err(Error::Cluster(format!(
                            "no store has sent the log of range {range}: {why}"
                        )));
                    }
                }
            }
            self.go_on(*range, cursor);
        }
        Ok(())
    }

    fn pass_on(
        &mut self,
        cursor: &mut LogCursor<'a>,
        entry: entries::Entry,
        sink: &mut ArchiveSink,
    ) -> Result<(), String> {
        // An elected leader begins its term with an empty entry.
        if entry.changes_members && entry.term != cursor.at.term {
            self.gaps.extend(spans_of(&descriptor(cursor.goal)));
        }
        if entry.term != cursor.at.term {
            cursor.chunks = Vec::new();
        }
        cursor.at = LogPosition {
            index: cursor.at.index + 1,
            term: entry.term,
            timeline: payload::timeline_hash_after(cursor.at.timeline, entry.term, &entry.payload),
        };
        if entry.payload.is_empty() {
            return Ok(());
        }
        match payload::decode(entry.payload).map_err(|error| error.to_string())? {
            EntryPayload::Data { writes, .. } => sink.write_all(writes),
            EntryPayload::Clear { .. } if bugs::active(Bug::ClearNotPassed) => {}
            EntryPayload::Clear { spans, .. } => {
                for (start, end) in spans {
                    sink.clear(span(start, end));
                }
            }
            EntryPayload::Chunk(mut chunk) => {
                if chunk.number == 0 {
                    cursor.chunks.clear();
                }
                cursor.chunks.append(&mut chunk.writes);
                if chunk.is_last || bugs::active(Bug::ChunksPassedEarly) {
                    sink.write_all(std::mem::take(&mut cursor.chunks));
                }
            }
            EntryPayload::Split(split) => {
                let born = LogPosition {
                    index: INITIAL_INDEX,
                    term: INITIAL_TERM,
                    ..cursor.at
                };
                let end = std::mem::replace(&mut cursor.end, split.key);
                self.take_up(split.new_range, born, end);
            }
            EntryPayload::MergeCommit(commit) => {
                let absorbed =
                    RangeDescriptor::from(&commit.source.ok_or("a merge without a source")?);
                if !bugs::active(Bug::MergeWithoutGap) {
                    self.gaps.extend(spans_of(&absorbed));
                }
                cursor.end = absorbed.end;
            }
            EntryPayload::Merge(_) | EntryPayload::Checksum(_) => {}
        }
        Ok(())
    }

    /// The keys whose state at the new consistent point is not known.
    pub fn into_gaps(mut self) -> DisjointSpans {
        for led in self.unreached.into_values() {
            self.gaps.extend(spans_of(&descriptor(led)));
        }
        self.gaps
    }
}
