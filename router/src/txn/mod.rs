//! Transactions across ranges: the coordinator of a two-phase commit, as `docs/design/transactions.md` describes it.
//!
//! In reading order: [`path_choice`] chooses how a request is carried out, [`work`] is what a transaction does,
//! [`run`] tries it until it has an answer, [`lock_resolver`] makes its
//! outcome known to all ranges afterwards, also when the connection is gone. Each frontend brings its own work.
//! Both frontends of a process share one [`SharedTxnState`].
//!
//! For speed, a [`batch`] runs several transactions as one, and predicts replies instead of waiting for each. Gateways forward
//! transactions that conflict to a [`sequencer`], which makes batches of them. [`sequencer_hints`] say to which one.
//!
//! Commands that need no replies of each other need no run. They join a [`group_commit`], or make a [`snapshot_read`].
//!
//! Invariants:
//! - No attempt's id is used twice: it names the process, and counts.
//! - A `Prepare` is sent once, to a leader and term that were fixed before anything left (address-fixed-first). So it does
//!   not go through the [`Dispatcher`](crate::dispatch::Dispatcher), which sends requests again.
//! - All participants have agreed, or one of them has refused for good, before anybody is told about the outcome
//!   (committed-means-all, abort-after-refusal).
//!
//! Sans-IO like everything here: time is an argument in milliseconds, and effects go through `&dyn StoreSender`.

pub mod batch;
pub mod expiring_set;
pub mod group_commit;
pub mod lock_resolver;
pub mod path_choice;
pub mod run;
pub mod sequencer;
pub mod sequencer_hints;
pub mod snapshot_read;
pub mod wire;
pub mod work;

pub use lock_resolver::is_for_lock_resolver;
pub use run::{TxnCoordinator, TxnFailure};
pub use wire::TxnAttemptId;

use crate::ambiguous_result::WriteIdAllocator;
use crate::cache::SharedRouteCache;
use crate::retry::RetryPolicy;
use batch::ReplyPredictions;
use expiring_set::ExpiringSet;
use lock_resolver::LockResolver;
use parking_lot::Mutex;
use rangekv_proto::{ReplySink, StoreId};
use sequencer_hints::SequencerHints;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// How long a process remembers what has slowed a transaction down, in milliseconds.
const HINTS_MS: u64 = 1_000;

/// The state that all transactions of a process share.
pub struct SharedTxnState {
    /// This process's store, and a random number that no other process has.
    pub process: (StoreId, u64),
    /// Names for the writes of single commands.
    pub names: Arc<WriteIdAllocator>,
    started: AtomicU64,
    tokens: AtomicU64,
    /// How long votes have lately taken at most, in milliseconds.
    votes_ms: AtomicU64,
    cache: Arc<SharedRouteCache>,
    policy: RetryPolicy,
    /// The lock keys at which transactions have met lately, and the [names](work::WorkName) of those transactions. The next ones
    /// don't try their luck.
    pub conflicts: ExpiringSet,
    /// The names of transactions whose batches have lately not settled. The next ones go step by step.
    pub unpredictable: ExpiringSet,
    /// The replies that batches have seen.
    pub predictions: ReplyPredictions,
    sequencers: SequencerHints,
    /// The numbers of the transactions that are at sequencers.
    forwarded: Mutex<BTreeSet<u64>>,
    /// Hands a transaction to this process's [`group_commit::GroupCommit`], once that runs.
    pub join_group: OnceLock<Box<dyn Fn(group_commit::GroupMember) + Send + Sync>>,
    stamps: snapshot_read::StoreStamps,
    /// Ends the transactions that have an outcome.
    pub lock_resolver: LockResolver,
    /// Counters.
    pub metrics: TxnMetrics,
}

/// Counters of a process's transactions across ranges. They only grow.
#[derive(Debug, Default)]
pub struct TxnMetrics {
    /// Transactions that took effect.
    pub committed: AtomicU64,
    /// Transactions that had no effect because of a condition, such as a `WATCH`ed key that has changed.
    pub refused: AtomicU64,
    /// Tries that ended at a lock key that another transaction held.
    pub conflicts: AtomicU64,
    /// Tries that ended because a leader or bounds had changed, or a store could not be reached.
    pub disturbed: AtomicU64,
    /// Reads of several ranges that were not of one moment, and were repeated.
    pub reads_repeated: AtomicU64,
    /// Transactions whose client was not told the outcome in time.
    pub unknown: AtomicU64,
    /// Transactions that were sent to a sequencer.
    pub forwarded: AtomicU64,
    /// Of these, those that the sequencer gave back without an effect.
    pub returned: AtomicU64,
    /// Of these, those whose sequencer did not answer, so that their idempotency records were read.
    pub fenced: AtomicU64,
    /// Batches that this process has begun as a sequencer.
    pub batches: AtomicU64,
    /// The transactions in these batches.
    pub members: AtomicU64,
    /// Groups that this process has sent.
    pub groups: AtomicU64,
    /// The transactions and pipelines in these groups.
    pub group_members: AtomicU64,
    /// Reads of several ranges that took one message for each store in each round.
    pub snapshot_reads: AtomicU64,
    /// Rounds of speculative runs, at this process's frontends and sequencer.
    pub speculative_runs: AtomicU64,
}

pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl SharedTxnState {
    /// The transactions of a process that begins. `boot` is a random number, which no other process of the cluster has
    /// had. Answers to the [`lock_resolver`](Self::lock_resolver) go to `sink`, which hands them to
    /// [`LockResolver::on_response`].
    pub fn new(
        store: StoreId,
        boot: u64,
        cache: Arc<SharedRouteCache>,
        policy: RetryPolicy,
        sink: Arc<dyn ReplySink>,
    ) -> Self {
        SharedTxnState {
            process: (store, boot),
            names: Arc::new(WriteIdAllocator::new(boot)),
            started: AtomicU64::new(0),
            tokens: AtomicU64::new(0),
            votes_ms: AtomicU64::new(0),
            lock_resolver: LockResolver::new(cache.clone(), policy, sink),
            cache,
            policy,
            conflicts: ExpiringSet::new(HINTS_MS),
            unpredictable: ExpiringSet::new(HINTS_MS),
            predictions: ReplyPredictions::default(),
            sequencers: SequencerHints::default(),
            forwarded: Mutex::default(),
            join_group: OnceLock::new(),
            stamps: Default::default(),
            metrics: TxnMetrics::default(),
        }
    }

    /// The first of `count` tokens that no other run has. They begin with [`run::TOKENS`].
    fn take_tokens(&self, count: u64) -> u64 {
        run::TOKENS | self.tokens.fetch_add(count, Ordering::Relaxed)
    }

    /// Takes in that all participants of an attempt have voted within so many milliseconds.
    fn note_votes(&self, took_ms: u64) {
        let earlier_ms = self.votes_ms.load(Ordering::Relaxed) * 7 / 8;
        self.votes_ms
            .store(took_ms.max(earlier_ms), Ordering::Relaxed);
    }

    /// An id that was never used.
    pub fn next_id(&self) -> TxnAttemptId {
        let (store, boot) = self.process;
        TxnAttemptId {
            store,
            boot,
            number: 1 + self.started.fetch_add(1, Ordering::Relaxed),
        }
    }
}
