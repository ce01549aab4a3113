//! Settings of a store's worker, with the bounds that safety puts on them.

use crate::timing::RaftTiming;
use raft::Config as RaftConfig;
use rangekv_proto::{RangeId, ReplicaId, StoreId};

/// Draws an election timeout for a group of this store, ticks in `[election_ticks, 2 × election_ticks)`. The worker scales it to the setting.
/// A replica that has just started waits this long, and later waits are derived from it.
pub type ElectionTimeoutSource = Box<dyn FnMut(RangeId) -> usize + Send>;

/// The election timeout of raft-rs, ticks. It can't be changed, so it is above all of ours. A replica sets raft's clock to it when its own
/// timeout has passed.
const RAFT_ELECTION_TICKS: usize = 1_000;

/// The settings of a store's worker.
#[derive(Clone, Debug)]
pub struct Config {
    /// The id under which the others know this store.
    pub store: StoreId,
    /// Differs at every start of the process. Part of every ReadIndex context (read-context-used-once, I13).
    pub boot_id: u64,
    /// Length of a raft tick, ms.
    pub tick_ms: u64,
    /// The election timeout until the store hears of another one, ticks. All stores have the same, and all promises are shorter.
    pub election_ticks: usize,
    /// The election timeout now. The worker sets it.
    pub timing: RaftTiming,
    /// A leader asks its followers not to vote for one part in so many of the election timeout.
    pub promise_divisor: usize,
    /// Most ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Time without a request after which a leader lets its lease run out and its group quiesces, ms.
    pub idle_ms: u64,
    /// Longest interval of keepalives to each store that shares a range with this one, ms.
    pub keepalive_ms: u64,
    /// Memory of pending writes per range beyond which writes are refused, bytes.
    pub pending_writes_bytes_max: usize,
    /// Requests that may wait in one range, behind a split, a merge or a starting leader.
    pub waiting_max: usize,
    /// How long reservations last without a sign of their transaction, ms. A gateway gives a transaction up sooner.
    pub reserved_ms: u64,
    /// Steps after which another thread takes over an evaluation. One step takes about 0.5 µs; see
    /// [`Txn::with_steps`](rangekv_model::eval::Txn::with_steps).
    pub evaluation_steps_max: u64,
    /// Records that one command may write in one entry. More travel in chunks.
    pub chunk_records_max: usize,
    /// Bytes of keys and values that one command may write in one entry. More travel in chunks.
    pub chunk_bytes_max: usize,
    /// A command that removes all records of a span does so at once from this many on. It removes fewer one by one.
    pub clear_records_min: usize,
    /// Batch size at which a round proposes an entry early, bytes.
    pub entry_bytes_max: usize,
    /// Memory for the outcomes of recent writes of one range, bytes.
    pub outcome_bytes_max: usize,
    /// Log of one range that is kept for lagging replicas, bytes.
    pub log_keep_bytes: u64,
    /// Log of one range beyond which a lagging replica gets a snapshot instead, bytes.
    pub log_max_bytes: u64,
    /// Log of the whole store beyond which only the entries that a crash needs are kept, bytes.
    pub log_total_bytes_max: u64,
    /// Ticks between two flushes that only shorten logs, a multiple of 20. Small files make compactions dear.
    pub flush_ticks: u64,
    /// The records lie in memory instead of on a disk, and the log need not keep an entry that is applied.
    pub is_in_memory: bool,
    /// How far behind the leader a replica may be, to be promoted or to take over, entries.
    pub catch_up_entries_max: u64,
}

impl Config {
    /// The steps that one round gives to a range's requests that have waited. Thousands of them would otherwise silence the worker for seconds.
    pub(crate) fn turn_steps_max(&self) -> u64 {
        self.evaluation_steps_max.saturating_mul(10)
    }

    /// The settings of a real store.
    pub fn new(store: StoreId, boot_id: u64) -> Self {
        Config {
            store,
            boot_id,
            tick_ms: 50,
            election_ticks: 20,
            timing: RaftTiming::steady(20),
            promise_divisor: 4,
            heartbeat_ticks: 2,
            idle_ms: 3_000,
            keepalive_ms: 300,
            pending_writes_bytes_max: 64 << 20,
            waiting_max: 8192,
            reserved_ms: 6_000,
            evaluation_steps_max: 4_000,
            chunk_records_max: 1_000,
            chunk_bytes_max: 256 << 10,
            clear_records_min: 1_000,
            entry_bytes_max: 1 << 20,
            outcome_bytes_max: 1 << 20,
            log_keep_bytes: 2 << 20,
            log_max_bytes: 32 << 20,
            log_total_bytes_max: 128 << 20,
            flush_ticks: 20,
            is_in_memory: false,
            catch_up_entries_max: 1000,
        }
    }

    /// [`idle_ms`](Self::idle_ms), ns.
    pub fn idle_ns(&self) -> u64 {
        self.idle_ms * 1_000_000
    }

    /// The time for which a leader waits for answers, ticks. A short election timeout does not shorten it.
    pub fn answer_ticks(&self) -> usize {
        self.timing.timeout.max(self.election_ticks)
    }

    /// [`answer_ticks`](Self::answer_ticks), ns.
    pub fn election_ns(&self) -> u64 {
        self.answer_ticks() as u64 * self.tick_ms * 1_000_000
    }

    /// A [drawn](ElectionTimeoutSource) timeout, in proportion to the present one.
    pub fn scaled(&self, drawn: usize) -> usize {
        drawn * self.timing.timeout / self.election_ticks
    }

    /// Ticks between heartbeats.
    pub fn heartbeat_every(&self) -> usize {
        (self.timing.shortest / 4).clamp(1, self.heartbeat_ticks)
    }

    /// Ticks between keepalives.
    pub fn keepalive_every(&self) -> u64 {
        (self.keepalive_ms / self.tick_ms)
            .min(self.timing.shortest as u64 / 3)
            .max(1)
    }

    /// For how long this store's leaders ask their followers to vote for no other, ticks.
    pub fn promise_ticks(&self) -> usize {
        let timeout = self.timing.shortest;
        (timeout / self.promise_divisor)
            .max(2)
            .min(timeout.min(self.election_ticks) - 1)
    }

    /// The longest promise, ns. Leaders of versions without the setting rely on it.
    pub fn longest_promise_ns(&self) -> u64 {
        (self.election_ticks as u64 - 1) * self.tick_ms * 1_000_000
    }

    /// [`promise_ticks`](Self::promise_ticks), ns.
    pub fn promise_ns(&self) -> u64 {
        self.promise_ticks() as u64 * self.tick_ms * 1_000_000
    }

    /// raft-rs settings.
    pub fn raft(&self, id: ReplicaId, applied: u64) -> RaftConfig {
        let config = RaftConfig {
            id: id.0,
            applied,
            election_tick: RAFT_ELECTION_TICKS,
            heartbeat_tick: self.heartbeat_ticks,
            // Never reached: the replica decides when it campaigns ([`crate::replica`], `election`).
            // The interval has one value, or raft-rs would draw from the thread's generator.
            min_election_tick: 2 * RAFT_ELECTION_TICKS,
            max_election_tick: 2 * RAFT_ELECTION_TICKS + 1,
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 128,
            check_quorum: true,
            pre_vote: true,
            // The limit on pending writes bounds proposals, before they are evaluated (pending-writes-bounded, E11).
            max_uncommitted_size: raft::NO_LIMIT,
            max_committed_size_per_ready: 4 << 20,
            ..RaftConfig::default()
        };
        config.validate().expect("the raft configuration is valid");
        config
    }
}
