//! Durations of a round's stages, and other metrics that a worker counts.
//!
//! Nothing here decides anything: a worker without a stopwatch behaves the same.

use super::{Stopwatch, Worker};
use crate::event::ClockReading;
use crate::metrics::{Histogram, MessageDrop, SnapshotEvent};
use crate::replica::Replica;

impl Worker {
    /// Measures durations by `stopwatch` from now on. It uses the time scale of
    /// [`ClockReading::mono_ns`](crate::event::ClockReading::mono_ns), and is asked up to six times per round.
    pub fn measure_with(&mut self, stopwatch: Stopwatch) {
        self.stopwatch = Some(stopwatch);
    }

    /// A round begins: its events have been handled.
    pub(super) fn begin_measuring(&mut self) -> Option<u64> {
        let began_ns = lap(&mut self.stopwatch);
        let taken = std::mem::take(&mut self.taken);
        let metrics = &self.shared.metrics;
        if taken.events > 0 {
            metrics.rounds.events.observe(taken.events);
        }
        if taken.requests > 0 {
            observe(&metrics.write.evaluate, Some(taken.began_ns), began_ns);
            self.traces.evaluated(began_ns);
        }
        began_ns
    }

    /// Writes staged log operations. A failure ends the process (failed-sync-is-fatal, I10).
    pub(super) fn write_log(&mut self) {
        let mut log = self.log.lock();
        self.shared.metrics.log_bytes.add(log.staged_bytes() as u64);
        let written = log.write();
        written.unwrap_or_else(|e| crate::fatal("writing the raft log", &e));
    }

    /// Syncs the log. A failure ends the process (failed-sync-is-fatal).
    pub(super) fn sync_log(&mut self) {
        let began_ns = lap(&mut self.stopwatch);
        self.log
            .lock()
            .sync()
            .unwrap_or_else(|e| crate::fatal("syncing the raft log", &e));
        let ended_ns = lap(&mut self.stopwatch);
        let metrics = &self.shared.metrics;
        metrics.syncs.increment();
        observe(&metrics.fsync, began_ns, ended_ns);
        observe(&metrics.write.log, self.staged_ns.take(), ended_ns);
        self.traces.durable(None, ended_ns);
    }

    /// Records how long the entries have waited that the sync job `sequence` has made durable.
    pub(super) fn measure_durable(&mut self, now: ClockReading, sequence: u64) {
        let metrics = &self.shared.metrics;
        while let Some((_, staged_ns)) = self.staged_before.pop_front_if(|it| it.0 <= sequence) {
            observe(&metrics.write.log, staged_ns, Some(now.mono_ns));
        }
        self.traces.durable(Some(sequence), Some(now.mono_ns));
    }

    pub(super) fn drop_message(&self, reason: MessageDrop) {
        let metrics = &self.shared.metrics;
        metrics.messages_dropped.of(reason).increment();
    }

    pub(super) fn count_snapshot(&self, event: SnapshotEvent) {
        self.shared.metrics.snapshots.of(event).increment();
    }

    /// Sets the gauges.
    pub(super) fn count_replicas(&self) {
        let metrics = &self.shared.metrics;
        metrics.replicas.set(self.replicas.len() as u64);
        let quiesced = self.replicas.len().saturating_sub(self.awake.len());
        metrics.quiesced.set(quiesced as u64);
        metrics.leaders.set(self.leader_count() as u64);
        let awake = || self.awake.iter().filter_map(|r| self.replicas.get(r));
        let transactions: usize = awake().map(Replica::transactions).sum();
        metrics.transactions.set(transactions as u64);
        let old: usize = awake().map(Replica::old_transactions).sum();
        metrics.old_transactions.set(old as u64);
    }
}

/// The time, monotonic ns, if there is a stopwatch.
pub(super) fn lap(stopwatch: &mut Option<Stopwatch>) -> Option<u64> {
    stopwatch.as_mut().map(|now_ns| now_ns())
}

/// Records one duration, if both ends are known.
pub(super) fn observe(histogram: &Histogram, began_ns: Option<u64>, ended_ns: Option<u64>) {
    if let (Some(began), Some(ended)) = (began_ns, ended_ns) {
        histogram.observe(ended.saturating_sub(began));
    }
}
