//! Events that a worker handles, and the work that it hands out: the table of contents of the store.

use crate::bugs::{self, Bug};
use crate::engine::{Snapshot, StagedSnapshot};
use crate::meta;
use crate::replica::catch_up::{LogReadJob, LogReadResult};
use crate::replica::install::{InstallJob, InstallResult};
use crate::replica::slow_evaluation::{SlowEvaluation, SlowEvaluationResult};
use crate::replica::txn::OrphanedTxnAttempt;
use crate::trace::{ElectionTrace, RequestTimings};
use crate::wire::RaftEnvelope;
use crate::worker::Worker;
use bytes::Bytes;
use prost::Message;
use rangekv_model::eval::Visitor;
use rangekv_model::memory::MemoryCheck;
use rangekv_proto::internal::TxnRequest;
use rangekv_proto::internal::txn_request::Kind;
use rangekv_proto::{
    EvaluatorId, RangeDescriptor, RangeId, ReplicaId, ReplySink, Request, RequestBody, StoreId,
};
use std::sync::{Arc, Weak};

/// The time, as the driver reads it. The core never reads a clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClockReading {
    /// Monotonic nanoseconds since an arbitrary moment of this process.
    pub mono_ns: u64,
    /// This machine's wall clock, milliseconds since the Unix epoch. It may jump, and may be wrong. Expiry goes by
    /// [`crate::clocks`] instead.
    pub wall_ms: u64,
}

impl ClockReading {
    /// [`mono_ns`](Self::mono_ns) in milliseconds.
    pub fn mono_ms(&self) -> i64 {
        (self.mono_ns / 1_000_000) as i64
    }
}

/// Everything that can happen to a worker.
// Requests are by far the most frequent events: boxing them would cost an allocation each.
#[allow(clippy::large_enum_variant)]
pub enum Event {
    /// A request for a range of this store.
    Request {
        /// What is asked, of which range, and at which epoch.
        request: Request,
        /// Receives the response.
        sink: Arc<dyn ReplySink>,
        /// Identifies the request to `sink`.
        token: u64,
        /// When the request reached the mailbox, monotonic ns, if it is traced; 0 = not recorded.
        arrived_ns: u64,
    },
    /// Raft envelopes from another store, in the codec of [`crate::wire`].
    Raft {
        /// The store that sent them.
        from: StoreId,
        /// One or more envelopes.
        envelopes: Bytes,
    },
    /// One envelope of an [`Event::Raft`], which [`Worker::sort`](crate::worker::Worker::sort) has opened.
    Message {
        /// The store that sent it.
        from: StoreId,
        /// The message.
        envelope: RaftEnvelope,
    },
    /// A snapshot arrived whole and verified.
    SnapshotReceived {
        /// Carries the MsgSnapshot.
        envelope: RaftEnvelope,
        /// Its records.
        staged: Box<dyn StagedSnapshot>,
    },
    /// A snapshot that this worker has sent was delivered, or was not.
    SnapshotSent {
        /// The range whose state was sent.
        range: RangeId,
        /// The receiving replica.
        to: ReplicaId,
        /// Whether the receiver accepted it.
        ok: bool,
    },
    /// Messages to this store get lost.
    Unreachable(StoreId),
    /// The connection to this store has ended, as it does when a process dies.
    Disconnected(StoreId),
    /// The cluster's `election-timeout`, ms.
    ElectionTimeout(u64),
    /// The ranges that this store has in a new cluster.
    Initialise(Vec<RangeDescriptor>),
    /// Whether the disk is almost full, so that only writes that free disk space are allowed.
    DiskFull(bool),
    /// Move all leaderships away, and accept no new ones.
    Drain,
    /// A [`SyncJob`](crate::log::SyncJob) of the raft log has succeeded.
    Synced {
        /// Sequence of the job.
        sequence: u64,
        /// Duration of the sync, ns.
        took_ns: u64,
    },
    /// What a secondary worker hears of an [`Event::Synced`]: the job's sequence.
    Durable(u64),
    /// A [`SlowEvaluation`] has ended.
    Evaluated(SlowEvaluationResult),
    /// A [`LogReadJob`] has ended.
    EntriesRead(LogReadResult),
    /// An [`InstallJob`] has ended.
    Installed(InstallResult),
    /// How much of the truncated part of the log may stay on disk.
    KeepLog {
        /// For replicas that were away.
        history_bytes: u64,
        /// For replicas that get a snapshot, and need the entries behind it.
        pinned_bytes: u64,
    },
    /// Somebody looks at the whole store between two rounds. The worker stands still until the function returns.
    Inspect(Inspection),
    /// Begins a backup's barrier, which lasts for at most so many nanoseconds. The function is called when the writes under way are applied.
    Hold(u64, Inspection),
    /// Calls the function, and ends the barrier.
    Release(Inspection),
}

/// See [`Event::Inspect`].
pub type Inspection = Box<dyn FnOnce(&Worker) + Send>;

/// Work of a round for another thread.
pub enum OffloadedWork {
    /// A slow request.
    Evaluate(Box<SlowEvaluation>),
    /// Entries for a replica that lags.
    Read(LogReadJob),
    /// A snapshot that a replica has accepted.
    Install(InstallJob),
}

impl OffloadedWork {
    /// Does the work, however long it takes. Returns what the worker must hear.
    pub fn run(self) -> Event {
        self.run_while(&(Arc::new(|_| true) as MemoryCheck))
    }

    /// As [`run`](Self::run). An evaluation ends when `guard` says no, and its request is refused.
    pub fn run_while(self, guard: &MemoryCheck) -> Event {
        match self {
            OffloadedWork::Evaluate(evaluation) => Event::Evaluated(evaluation.run(guard)),
            OffloadedWork::Install(installation) => Event::Installed(installation.run()),
            OffloadedWork::Read(read) => Event::EntriesRead(read.run()),
        }
    }
}

/// A snapshot to stream to another store.
pub struct SnapshotToSend {
    /// The receiving store.
    pub to: StoreId,
    /// Carries the MsgSnapshot, without its records.
    pub envelope: RaftEnvelope,
    /// The range whose records are sent.
    pub range: RangeDescriptor,
    /// The state at the applied index that the message names.
    pub state: Snapshot,
    /// One more replica that fails would take the range's majority.
    pub is_urgent: bool,
    /// Alive while the leader waits for the snapshot.
    pub wanted: Weak<()>,
}

impl SnapshotToSend {
    /// False once the leadership is lost, the snapshot is futile, or the receiver is removed or needs it no more. Its outcome is then not reported:
    /// it would be taken for that of the next snapshot.
    pub fn is_wanted(&self) -> bool {
        self.wanted.strong_count() > 0
    }

    /// Visits the records to send in key order, beginning at the key `from` (empty = with the first), until `visit`
    /// breaks.
    pub fn scan(&self, from: &[u8], visit: Visitor<'_>) {
        let mut is_over = false;
        for (start, end) in meta::spans(&self.range).all() {
            if bugs::active(Bug::LocksNotSent) && &start[..] < meta::USER_START {
                continue;
            }
            let start = from.max(&start);
            if is_over || start >= &end[..] {
                continue;
            }
            self.state.scan(start, &end, &mut |key, value| {
                let flow = visit(key, value);
                is_over = flow.is_break();
                flow
            });
        }
    }
}

/// The work that a round hands to the driver. The driver sends messages in order, per store.
#[derive(Default)]
pub struct Outbox {
    /// Envelopes by receiving store, to be coalesced into one frame.
    pub envelopes: Vec<(StoreId, RaftEnvelope)>,
    /// Snapshots to stream.
    pub snapshots: Vec<SnapshotToSend>,
    /// Work for other threads. The event that each returns must follow.
    pub offloaded: Vec<OffloadedWork>,
    /// Transactions across ranges that somebody should end, by asking all of their participants. The same one may come again.
    pub orphans: Vec<OrphanedTxnAttempt>,
    /// Timings of traced requests.
    pub traced: Vec<RequestTimings>,
    /// Elections won.
    pub elections: Vec<ElectionTrace>,
    /// If the driver sets this, the receivers of replies are collected here, and it must [nudge](ReplySink::nudge) them.
    pub to_nudge: Option<Vec<Arc<dyn ReplySink>>>,
}

/// Whether a request is refused while memory is short. Clients' commands are, alone and in transactions across ranges; the
/// cluster needs the others. Messages that end a transaction or cancel a read free memory.
pub fn is_refusable(request: &Request) -> bool {
    match &request.body {
        RequestBody::Command { evaluator, .. } | RequestBody::Write { evaluator, .. } => {
            ![EvaluatorId::PLACEMENT, EvaluatorId::NONE].contains(evaluator)
        }
        RequestBody::Txn(message) => {
            let decoded = TxnRequest::decode(message.clone()).ok();
            let kind = decoded.and_then(|request| request.kind);
            matches!(kind, Some(Kind::Step(_) | Kind::Prepare(_)))
        }
        _ => false,
    }
}
