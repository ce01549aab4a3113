//! Installs a received snapshot beside the worker.
//!
//! An installation flushes the state engine and syncs a dozen files. So another thread does it, and only the replica
//! waits: it hears no message, counts no tick, and takes no Ready. Raft holds the snapshot meanwhile. The Ready that
//! follows finds the state in place, and begins the log anew.
//!
//! Invariants:
//! - Nothing else writes to the replica's keys, old or new, while it is installed. Its new bounds count as taken
//!   (ranges-never-overlap, I2), and it can't be destroyed, since it has entries to replay.
//! - The state is durable before the log forgets the entries that led to it, and before the leader hears of it. A crash
//!   in between leaves a log that ends too early, which [recovery](crate::worker) begins anew.
//!
//! The worker itself installs the snapshot of a range that takes part in a merge: other replicas change with it.

use super::ready::RoundOutput;
use super::write_outcomes::WriteOutcomes;
use super::{Replica, ReplicaContext};
use crate::engine::{StagedSnapshot, StateEngine, WriteBatch};
use crate::meta::{self, ApplyState};
use crate::metrics::SnapshotEvent;
use crate::raft_storage::SnapshotRangeInfo;
use bytes::Bytes;
use raft::Ready;
use raft::eraftpb::Snapshot;
use rangekv_proto::RangeId;
use std::sync::Arc;

/// The stage of the installation of the snapshot that raft holds.
pub(super) enum InstallStage {
    /// They are complete at this index, and not visible.
    Staged(u64, Box<dyn StagedSnapshot>),
    Installing,
    Installed(ApplyState),
}

/// An installation for another thread.
pub struct InstallJob {
    engine: Arc<dyn StateEngine>,
    clear: Vec<(Bytes, Bytes)>,
    staged: Box<dyn StagedSnapshot>,
    puts: WriteBatch,
    result: InstallResult,
}

/// The result of an [`InstallJob`].
pub struct InstallResult {
    /// The range whose state was replaced.
    pub range: RangeId,
    applied: ApplyState,
}

impl InstallJob {
    /// Replaces the range's state, durably. Blocks.
    pub fn run(self) -> InstallResult {
        self.engine.install(&self.clear, self.staged, &self.puts);
        self.result
    }
}

fn data_of(snapshot: &Snapshot) -> SnapshotRangeInfo {
    SnapshotRangeInfo::decode(&snapshot.data).expect("checked when the message was admitted")
}

impl Replica {
    /// Keeps the records of a snapshot whose message is stepped next.
    pub fn stage(&mut self, index: u64, staged: Box<dyn StagedSnapshot>) {
        self.arrival = Some(InstallStage::Staged(index, staged));
    }

    /// Drops staged records if raft did not accept their message.
    pub fn drop_unaccepted_snapshot(&mut self) {
        if self.raw.snap().is_none() {
            self.arrival = None;
        }
    }

    /// Whether another thread installs a snapshot of this replica.
    pub fn is_installing(&self) -> bool {
        matches!(self.arrival, Some(InstallStage::Installing))
    }

    /// Hands out the installation of an accepted snapshot, unless the worker must do it. The replica then waits for
    /// [`installed`](Self::installed).
    pub fn offload_install(&mut self, engine: &Arc<dyn StateEngine>) -> Option<InstallJob> {
        let is_staged = matches!(self.arrival, Some(InstallStage::Staged(..)));
        if !is_staged || self.merging().is_some() || !self.merges.absorbed_by_snapshot.is_empty() {
            return None;
        }
        let snapshot = self.raw.snap()?.clone();
        Some(self.installation(engine, &snapshot))
    }

    /// Another thread has installed the snapshot.
    pub fn installed(&mut self, installed: InstallResult) {
        assert!(
            self.is_installing(),
            "range {} waits for no installation",
            self.range
        );
        self.arrival = Some(InstallStage::Installed(installed.applied));
    }

    fn installation(&mut self, engine: &Arc<dyn StateEngine>, snapshot: &Snapshot) -> InstallJob {
        let (index, term) = (snapshot.get_metadata().index, snapshot.get_metadata().term);
        let data = data_of(snapshot);
        let Some(InstallStage::Staged(staged_index, staged)) =
            self.arrival.replace(InstallStage::Installing)
        else {
            panic!(
                "range {}: a snapshot message without its records",
                self.range
            );
        };
        assert_eq!(staged_index, index, "records of another snapshot");
        if std::mem::take(&mut self.collected).complete {
            // The snapshot includes these chunks, and the entries that wait behind them.
            self.unapplied.clear();
        }
        // replayed-before-destroyed
        assert!(
            self.unapplied.is_empty(),
            "range {}: a snapshot while committed entries wait",
            self.range
        );
        // A reader that saw the old state must not validate (lease-ends-first, I8).
        self.cell.clear_lease();
        let mut clear = Vec::from(meta::spans(&data.descriptor).all());
        if let Some(old) = &self.descriptor {
            clear.extend(meta::spans(old).all());
        }
        let applied = ApplyState {
            index,
            term,
            clock_ms: data.clock_ms.max(self.clock_ms),
            timeline: data.timeline,
        };
        let mut puts = WriteBatch::default();
        puts.put(meta::applied_key(self.range), applied.encode());
        meta::put_descriptor(&mut puts, self.id, &data.descriptor);
        super::copy_mark::put(&mut puts, self.range, index);
        match &data.merging {
            Some(m) => puts.put(meta::merging_key(self.range), m.encode()),
            None => puts.delete(meta::merging_key(self.range)),
        }
        // Ranges that this one has absorbed are removed in the same step that installs its state.
        for merged in self.merges.absorbed_by_snapshot.drain(..) {
            clear.extend(meta::spans(&merged.source).all());
            merged.bury(&mut puts);
        }
        let range = self.range;
        InstallJob {
            engine: engine.clone(),
            clear,
            staged,
            puts,
            result: InstallResult { range, applied },
        }
    }

    /// Step 2 of a [Ready](super::ready): the replica takes on the state of its snapshot.
    pub(super) fn take_snapshot(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        ready: &Ready,
        round: &mut RoundOutput<'_>,
    ) {
        let applied = match self.arrival {
            Some(InstallStage::Installed(applied)) => applied,
            _ => {
                self.installation(ctx.engine, ready.snapshot())
                    .run()
                    .applied
            }
        };
        self.arrival = None;
        let ApplyState { index, term, .. } = applied;
        let snapshots = &ctx.metrics.snapshots;
        snapshots.of(SnapshotEvent::Installed).increment();
        let (group, node) = (self.range.0, self.store);
        tracing::info!(group, index, %node, "installed a snapshot");
        self.check.installed();
        self.applied = applied;
        self.outcomes = WriteOutcomes::after(term, ctx.now.mono_ns);
        self.clock_ms = applied.clock_ms;
        self.durable_applied = index;
        let hs = ready.hs().unwrap_or(self.raw.store().hard_state()).clone();
        round.log.lock().reset(self.range, index, term, &hs);
        let store = self.raw.mut_store();
        store.applied = applied;
        store.reset(index, term);
        let data = data_of(ready.snapshot());
        ctx.journals.lose(&meta::spans(&data.descriptor).data);
        self.set_merging(data.merging);
        round.noted.push(self.range);
        self.set_descriptor(data.descriptor);
    }
}
