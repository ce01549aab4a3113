//! Sends replicas what they missed while they were away, from the log on disk.
//!
//! Raft asks for entries that are no longer in memory, and waits ([`crate::backlog`]). Another thread reads about one
//! message's worth. The next read begins while fewer than four messages are unacknowledged, so neither this store's memory nor the links
//! carry more than that for each replica that lags. A replica that missed more than its range holds gets a
//! snapshot instead, as does one whose entries are gone.
//!
//! Invariant log-follows-snapshot: the entries behind a snapshot stay on disk until its receiver has caught up, and are sent even if
//! they outweigh the range. Otherwise steady writes would make one long snapshot follow another. The pin ends early only if the
//! disk runs short, or if the receiver has the snapshot and then stands still or loses ground.
//!
//! A snapshot keeps deleted records on disk. So it is given up when it is futile: the entries behind it are gone, and another one
//! must follow anyway, or nearly all of the store's data has been deleted.

use super::{Replica, ReplicaContext};
use crate::backlog::BacklogFetch;
use crate::engine::StateEngine;
use crate::event::{ClockReading, OffloadedWork};
use crate::log::{RaftLog, ReadWork, SharedLog};
use crate::meta;
use raft::eraftpb::Entry;
use raft::{GetEntriesContext, ProgressState};
use rangekv_proto::{PLACEMENT_RANGE, RangeId, ReplicaId};
use std::collections::BTreeMap;
use std::io;

/// Bytes of entries that one read returns.
pub(crate) const READ_BYTES: u64 = 1 << 20;

/// Messages that may be under way to one replica. With one, a round trip of 50 ms would limit it to 20 MB/s.
const WINDOW: usize = 4;

/// Entries of this size are sent even if the range is smaller.
const BACKLOG_MIN: u64 = 32 << 20;

/// After this time, ns, a replica that has not acknowledged all it was sent gets more nevertheless: what was under way
/// may be lost, which raft only finds out by sending.
const LOST_NS: u64 = 1_000_000_000;

/// A replica that has its snapshot loses its pin if it takes no entry for so long, ns.
const PIN_IDLE_NS: u64 = 600_000_000_000;

/// A futile snapshot runs at least so long, ns. This bounds how often one begins again.
const FUTILE_NS: u64 = 30_000_000_000;

/// The entries that a leader keeps for the receivers of its snapshots, by their ids in raft.
pub(super) type LogPins = BTreeMap<u64, LogPin>;

#[derive(Default)]
pub(super) struct LogPin {
    /// When its snapshot began, monotonic ns, and the store's bytes of data then.
    began: Option<(u64, u64)>,
    /// The receiver needs the entries after this index.
    after: u64,
    /// When its snapshot was last under way, or `after` last rose, monotonic ns.
    progress_ns: u64,
    /// The bytes of entries that it lacked at the end of its snapshot.
    missed_bytes: u64,
}

/// Entries for another thread to read.
pub struct LogReadJob {
    /// Clients wait for these entries: the range has no majority without their receiver, or is the placement driver's.
    pub is_urgent: bool,
    /// How many of the range's replicas don't keep up; 1 at least. Each needs its own read of the same entries.
    pub lagging: u64,
    range: RangeId,
    replica: ReplicaId,
    wanted: BacklogFetch,
    work: ReadWork,
}

/// The result of a [`LogReadJob`].
pub struct LogReadResult {
    /// The range whose entries they are.
    pub range: RangeId,
    replica: ReplicaId,
    index: u64,
    context: GetEntriesContext,
    entries: io::Result<Vec<Entry>>,
}

impl LogReadResult {
    /// Bytes of the entries' payloads.
    pub fn bytes(&self) -> u64 {
        let entries = self.entries.iter().flatten();
        entries.map(|entry| entry.data.len() as u64).sum()
    }
}

impl LogReadJob {
    /// Reads the entries. Blocks.
    pub fn run(self) -> LogReadResult {
        LogReadResult {
            range: self.range,
            replica: self.replica,
            index: self.wanted.index,
            context: self.wanted.context,
            entries: (self.work)(),
        }
    }
}

/// A leader's reads of its log for other replicas, by the index of the first entry.
pub(super) type CatchUpReads = BTreeMap<u64, LogReadState>;

pub(super) enum LogReadState {
    /// Raft has wanted these entries since this time, monotonic ns. Earlier ones are under way.
    Waits(u64),
    UnderWay,
}

impl Replica {
    /// Cancels the snapshots that raft no longer waits for. Returns the first entry that the log must keep for the receivers of
    /// snapshots (log-follows-snapshot). The caller must fail those added to `futile`. To be called whenever the log is truncated.
    pub(crate) fn review_snapshots(
        &mut self,
        now: ClockReading,
        log: &SharedLog,
        store_bytes: u64,
        futile: &mut Vec<(RangeId, ReplicaId)>,
    ) -> Option<u64> {
        let pins = &mut self.lead.as_mut()?.log_pins;
        let (all, store) = (self.raw.raft.prs(), self.raw.store());
        let waits = |id| all.get(id).map(|it| it.state) == Some(ProgressState::Snapshot);
        store.retain_snapshots(|to| waits(to.0));
        pins.retain(|id, pin| {
            all.get(*id).is_some_and(|progress| {
                if waits(*id) {
                    return progress.pending_snapshot == pin.after;
                }
                if progress.matched > pin.after {
                    (pin.after, pin.progress_ns) = (progress.matched, now.mono_ns);
                }
                // After a failed snapshot raft goes back to what the replica had before.
                (store.backlog.after()..progress.next_idx).contains(&pin.after)
                    && progress.matched < store.truncated().0.max(pin.after)
                    && now.mono_ns < pin.progress_ns + PIN_IDLE_NS
            })
        });
        for (id, progress) in all.iter().filter(|(id, _)| waits(**id)) {
            let pin = pins.entry(*id).or_default();
            (pin.after, pin.progress_ns) = (progress.pending_snapshot, now.mono_ns);
            pin.missed_bytes = log.lock().bytes_from(self.range, pin.after + 1);
            let (began_ns, had_bytes) = *pin.began.get_or_insert((now.mono_ns, store_bytes));
            let is_cleared = had_bytes > BACKLOG_MIN + 16 * store_bytes;
            let is_futile = is_cleared || pin.after < store.backlog.after();
            if is_futile && now.mono_ns >= began_ns + FUTILE_NS {
                tracing::warn!(group = self.range.0, is_cleared, "snapshot given up");
                futile.push((self.range, ReplicaId(*id)));
                pins.remove(id);
            }
        }
        let needed = pins.values().map(|pin| pin.after + 1);
        needed.filter(|index| *index > store.backlog.after()).min()
    }

    /// Has other threads read the entries that raft has wanted in this round.
    pub fn read_backlog(&mut self, ctx: &mut ReplicaContext<'_>, log: &SharedLog) {
        for wanted in self.raw.store().backlog.take_wanted() {
            if !self.is_time_to_read(ctx.now, wanted.index) {
                continue;
            }
            let index = wanted.index;
            let started = self.start_reading(&**ctx.engine, &mut **log.lock(), index);
            match started {
                Ok(work) => {
                    ctx.metrics.backlog_reads.increment();
                    let others = self.raw.raft.prs().iter().count().saturating_sub(1);
                    let well = self.cell().keeping_up().len();
                    ctx.offloaded.push(OffloadedWork::Read(LogReadJob {
                        is_urgent: self.range == PLACEMENT_RANGE || self.lacks_majority(),
                        lagging: others.saturating_sub(well).max(1) as u64,
                        range: self.range,
                        replica: self.id,
                        wanted,
                        work,
                    }));
                }
                Err(why) => self.send_snapshot_instead(index, wanted.context, &why),
            }
        }
    }

    fn is_time_to_read(&mut self, now: ClockReading, index: u64) -> bool {
        let progress = self.raw.raft.prs().iter();
        let has_room = progress.into_iter().any(|(_, p)| {
            p.next_idx == index && (p.state != ProgressState::Replicate || p.ins.count() < WINDOW)
        });
        let Some(lead) = self.lead.as_mut() else {
            return false;
        };
        let state = lead.backlog_reads.entry(index);
        let state = state.or_insert(LogReadState::Waits(now.mono_ns));
        let LogReadState::Waits(since_ns) = *state else {
            return false;
        };
        let is_time = has_room || now.mono_ns >= since_ns + LOST_NS;
        if is_time {
            *state = LogReadState::UnderWay;
        }
        is_time
    }

    /// Begins to read truncated entries from `index` on. An error says why the range's records must be copied instead.
    fn start_reading(
        &self,
        engine: &dyn StateEngine,
        log: &mut dyn RaftLog,
        index: u64,
    ) -> Result<ReadWork, String> {
        let missed = log.bytes_from(self.range, index);
        // log-follows-snapshot: a receiver has lost ground when its lag has doubled.
        let pins = self.lead.iter().flat_map(|lead| lead.log_pins.values());
        let pinned = pins
            .filter(|pin| pin.after < index)
            .map(|pin| pin.missed_bytes);
        let allowed = BACKLOG_MIN + 2 * pinned.max().unwrap_or(0);
        if let Some(descriptor) = self.descriptor.as_ref().filter(|_| missed > allowed) {
            let (start, end) = meta::spans(descriptor).data;
            let held = engine.approximate_size(&start, &end);
            if missed > held {
                return Err(format!(
                    "it missed {missed} bytes, and the range has {held}"
                ));
            }
        }
        let work = log.read_later(self.range, index, READ_BYTES);
        work.map_err(|error| error.to_string())
    }

    fn send_snapshot_instead(&mut self, index: u64, context: GetEntriesContext, why: &str) {
        tracing::info!(
            group = self.range.0,
            index,
            why,
            "a replica gets a snapshot, not the entries that it lacks"
        );
        self.raw.mut_store().backlog.forget(index);
        self.raw.on_entries_fetched(context);
    }

    /// Sends what another thread has read.
    pub fn backlog_read(&mut self, now: ClockReading, read: LogReadResult) {
        let Some(lead) = self.lead.as_mut().filter(|_| self.id == read.replica) else {
            return;
        };
        lead.backlog_reads.remove(&read.index);
        // What is left waits for replicas that are gone, or that have got further in another way.
        let is_fresh = |state: &LogReadState| match state {
            LogReadState::Waits(since_ns) => now.mono_ns < since_ns + 10 * LOST_NS,
            LogReadState::UnderWay => true,
        };
        lead.backlog_reads.retain(|_, state| is_fresh(state));
        let backlog = &mut self.raw.mut_store().backlog;
        let (index, context) = (read.index, read.context);
        match read.entries.map(|entries| backlog.provide(entries)) {
            Ok(true) => {
                self.raw.on_entries_fetched(context);
                self.raw.mut_store().backlog.take_back();
            }
            Ok(false) => self.send_snapshot_instead(index, context, "the log has other entries"),
            Err(error) => self.send_snapshot_instead(index, context, &error.to_string()),
        }
        self.after_step(now);
    }
}
