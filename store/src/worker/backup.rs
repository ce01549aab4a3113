//! What a backup asks of a worker: the state of its replicas at one instant, and entries of their logs.
//!
//! Both are for an [`Event::Inspect`](crate::event::Event::Inspect), when the worker has all its replicas. Neither wakes a
//! range, and no log is kept for the backup (backup-pins-no-log).

use super::Worker;
use crate::bugs::{self, Bug};
use crate::engine::AppliedState;
use crate::log::entry_bytes;
use crate::replica::Replica;
use crate::replica::catch_up::READ_BYTES;
use raft::eraftpb::{Entry, EntryType};
use rangekv_proto::RangeId;
use rangekv_proto::backup::read_entries::LogSpan;
use rangekv_proto::backup::{Entries, Held, Led, ReadEntries, ReplicaTerm, entries};
use std::collections::BTreeMap;

/// Yields the first entries of a log span, or says why it can't. It may wait for the disk.
type EntryReadJob = Box<dyn FnOnce() -> Result<Vec<Entry>, String> + Send>;

impl Worker {
    /// The terms of all replicas, and how far the leaders are. The caller adds the time.
    pub fn held(&self) -> Held {
        assert!(
            self.assignments.is_empty(),
            "a barrier without all replicas"
        );
        let term = |r: &Replica| ReplicaTerm {
            replica: r.id.0,
            term: r.raw.raft.term,
        };
        Held {
            replicas: self.replicas.values().map(term).collect(),
            led: self.replicas.values().filter_map(led).collect(),
            time_ms: 0,
            cluster_version: self.shared.cluster_version().0,
            records: None,
        }
    }

    /// The states of the ranges that this store leads, by their ids. They pin a snapshot of the engine.
    pub fn led_states(&self) -> BTreeMap<u64, AppliedState> {
        let engine = self.engine.snapshot();
        let led = self.replicas.values().filter(|it| it.lead().is_some());
        led.map(|it| (it.range.0, it.applied_state(engine.clone())))
            .collect()
    }

    /// Returns work that yields the entries, for another thread. It may wait for the disk.
    pub fn entries(&self, wanted: &ReadEntries) -> impl FnOnce() -> Entries + Send + use<> {
        let mut bytes_left = wanted.bytes_max;
        let log_spans = wanted.log_spans.iter();
        let readings: Vec<_> = log_spans.map(|s| self.read(s, &mut bytes_left)).collect();
        move || {
            let of_range =
                |reading: Result<EntryReadJob, String>| match reading.and_then(|read| read()) {
                    Ok(entries) => entries::OfRange {
                        entries: entries.into_iter().map(payload).collect(),
                        refusal: String::new(),
                    },
                    Err(refusal) => entries::OfRange {
                        entries: Vec::new(),
                        refusal,
                    },
                };
            Entries {
                ranges: readings.into_iter().map(of_range).collect(),
            }
        }
    }

    /// A log that has the end of a log span has the same entries before it as the leader's (Raft's log matching). So
    /// this replica need not know that they are committed. The timeline hash tells the caller whether they follow its own.
    fn read(&self, log_span: &LogSpan, bytes_left: &mut u64) -> Result<EntryReadJob, String> {
        let replica = self.replicas.get(&RangeId(log_span.range));
        let replica = replica.ok_or("the range is not here")?;
        let storage = replica.raw.store();
        let (after, last) = (
            log_span.after.unwrap_or_default(),
            log_span.last.unwrap_or_default(),
        );
        // entries-without-a-gap
        if storage.term_at(after.index).is_none() || storage.term_at(last.index) != Some(last.term)
        {
            return Err(format!(
                "the log lacks entry {} or {}",
                after.index, last.index
            ));
        }
        let (truncated, _) = storage.truncated();
        if after.index >= truncated || *bytes_left == 0 {
            let fits = |entry: &&Entry| {
                let fits = entry.index <= last.index && *bytes_left > 0;
                *bytes_left = bytes_left.saturating_sub(entry_bytes(entry));
                fits
            };
            let entries = storage.entries_from(after.index + 1).take_while(fits);
            let entries: Vec<Entry> = entries.cloned().collect();
            return Ok(Box::new(move || Ok(entries)));
        }
        let (first, mut log) = (after.index + 1, self.log.lock());
        let bytes = log.bytes_from(replica.range, first).min(READ_BYTES);
        *bytes_left = bytes_left.saturating_sub(bytes);
        // Even if the range is smaller than these entries: the backup would need the entries of the time in which it read the range.
        let work = log.read_later(replica.range, first, READ_BYTES);
        let work = work.map_err(|error| error.to_string())?;
        let terms = storage.backlog.terms();
        Ok(Box::new(move || {
            let mut entries = work().map_err(|error| error.to_string())?;
            entries.retain(|entry| entry.index <= last.index.min(truncated));
            let is_ours = |(index, entry): (u64, &Entry)| {
                entry.index == index && terms.term_at(index) == Some(entry.term)
            };
            if entries.is_empty() || !(first..).zip(&entries).all(is_ours) {
                return Err("the log has other entries".into());
            }
            Ok(entries)
        }))
    }
}

/// The range, if this replica leads it and has applied all that earlier leaders have committed (leader-proven).
fn led(replica: &Replica) -> Option<Led> {
    let lead = replica.lead()?;
    if !lead.has_own_entry && !bugs::active(Bug::PointBeforeFirstEntry) {
        return None;
    }
    Some(Led {
        range: replica.descriptor.as_ref().map(Into::into),
        store: replica.store().0,
        applied: Some(replica.applied.into()),
        replayed_from: Some(replica.replayed_from().into()),
    })
}

fn payload(entry: Entry) -> entries::Entry {
    let is_normal = entry.get_entry_type() == EntryType::EntryNormal;
    entries::Entry {
        term: entry.term,
        changes_members: !is_normal,
        payload: if is_normal {
            entry.data
        } else {
            Default::default()
        },
    }
}
