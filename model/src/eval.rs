//! The contract between the engine and a data model.
//!
//! A model is a pure function: it reads an ordered key-value view, and returns a reply and a set of
//! writes. The leader evaluates; the log carries only the writes.
//!
//! Invariants of an [`Evaluator`]:
//! - It reads and writes only keys of the range it was given. If a command names a key outside, the
//!   reply says so.
//! - The same view, context and command give the same reply and writes. Time and randomness come
//!   from [`EvalContext`] alone.
//! - It may be [given up](give_up) at any point, and begun again.
//! - It never fails: an invalid command gets an error reply.

mod cancel;
mod merge;
mod txn;

pub use cancel::{attempt, give_up, is_given_up};
pub use merge::{merge_records, merge_scan};
pub use txn::{BYTES_PER_STEP, HeldKeyLookup, NestedEffects, Txn};

use crate::statistics::StatisticsView;
use bytes::Bytes;
use rangekv_proto::ClusterVersion;
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

/// Called with the key and value of each record that a scan meets, until it breaks.
pub type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// Gets the position of a key in a list, and its record if it has one.
pub type KeyedVisitor<'a> = &'a mut dyn FnMut(usize, Option<&[u8]>);

/// Called with the key and the value of a write; `None` deletes.
pub type WriteVisitor<'a> = &'a mut dyn FnMut(&[u8], &Option<Bytes>);

/// The answer of a [`Visitor`] that wants more records only if `goes_on`.
#[inline]
pub fn continue_if(goes_on: bool) -> ControlFlow<()> {
    if goes_on {
        ControlFlow::Continue(())
    } else {
        ControlFlow::Break(())
    }
}

/// An ordered map of byte strings: applied state, or applied state below pending writes.
///
/// Reading never fails: a storage error is a fault of this store alone and ends the process.
pub trait View {
    /// The value of `key`.
    fn get(&self, key: &[u8]) -> Option<Bytes>;

    /// As [`get`](Self::get), but it lends the value to `visit`, if there is one. That saves a cache an allocation.
    fn peek(&self, key: &[u8], visit: &mut dyn FnMut(&[u8])) {
        if let Some(value) = self.get(key) {
            visit(&value);
        }
    }

    /// Visits records of `[start, end)` in ascending key order (`end` empty = unbounded)
    /// until `visit` breaks.
    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>);

    /// As [`scan`](Self::scan), in descending order.
    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>);

    /// As [`scan`](Self::scan), for a reader that looks for damage. An engine's snapshot then fills no cache, and a file that it can't read
    /// is an error instead of the end of the process.
    fn try_scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) -> Result<(), String> {
        self.scan(start, end, visit);
        Ok(())
    }

    /// Visits each of `keys`, which are in ascending order. In an engine's snapshot that is quicker than a [`get`](Self::get) for each, and a
    /// file that it can't read is an error instead of the end of the process.
    fn try_get_sorted(&self, keys: &[Bytes], visit: KeyedVisitor<'_>) -> Result<(), String> {
        (0..keys.len()).for_each(|at| visit(at, self.get(&keys[at]).as_deref()));
        Ok(())
    }

    /// [`scan_reverse`](Self::scan_reverse) if `reverse`, otherwise [`scan`](Self::scan).
    fn scan_directed(&self, start: &[u8], end: &[u8], reverse: bool, visit: Visitor<'_>) {
        if reverse {
            self.scan_reverse(start, end, visit);
        } else {
            self.scan(start, end, visit);
        }
    }

    /// The least key of `[start, end)`.
    fn first_key(&self, start: &[u8], end: &[u8]) -> Option<Bytes> {
        let mut found = None;
        self.scan(start, end, &mut |key, _| {
            found = Some(Bytes::copy_from_slice(key));
            ControlFlow::Break(())
        });
        found
    }

    /// The greatest key of `[start, end)`.
    fn last_key(&self, start: &[u8], end: &[u8]) -> Option<Bytes> {
        let mut found = None;
        self.scan_reverse(start, end, &mut |key, _| {
            found = Some(Bytes::copy_from_slice(key));
            ControlFlow::Break(())
        });
        found
    }

    /// Says that the evaluation depends on all of `[start, end)`, but reads it from a [journal](crate::journal)'s state. It then waits for
    /// locks as a scan does. `ahead` gets the writes that this view has and the applied state may not have yet, of each key the newest first.
    ///
    /// A view over another view must pass the call on.
    fn bypass(&self, start: &[u8], end: &[u8], ahead: WriteVisitor<'_>) {
        let _ = (start, end, ahead);
    }

    /// Tells an engine's snapshot that its records are read only once, so that they don't fill the block cache.
    fn stop_caching(&self) {}

    /// The applied state below this view, if it has statistics. Whoever uses them must call [`bypass`](Self::bypass), too.
    fn statistics(&self) -> Option<Box<dyn StatisticsView>> {
        None
    }
}

/// A view of a map in memory, for tests and for state that was fetched beforehand.
impl View for BTreeMap<Bytes, Bytes> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        BTreeMap::get(self, key).cloned()
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        let mut visited = entries_within(self, start, end);
        let _ = visited.try_for_each(|(key, value)| visit(key, value));
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        let mut visited = entries_within(self, start, end).rev();
        let _ = visited.try_for_each(|(key, value)| visit(key, value));
    }
}

/// The entries of `map` in `[start, end)`; `end` empty = unbounded.
pub fn entries_within<'a, T>(
    map: &'a BTreeMap<Bytes, T>,
    start: &[u8],
    end: &[u8],
) -> impl DoubleEndedIterator<Item = (&'a Bytes, &'a T)> {
    // A map panics at bounds in the wrong order.
    let end = match end {
        [] => Bound::Unbounded,
        end => Bound::Excluded(end.max(start)),
    };
    map.range::<[u8], _>((Bound::Included(start), end))
}

/// Distance between the [seeds](EvalContext::seed) of the commands in one evaluation. It is odd, so
/// that 2^n consecutive seeds all differ in their lowest n bits.
pub const SEED_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// The bit of the [subscription mask](Txn::with_subscriptions) that asks which lock keys are written. The engine fulfils it. Models define the other bits.
pub const LOCK_KEYS: u32 = 1 << 31;

/// A range leader's record of recent writes, for optimistic locks.
///
/// A *lock key* names the records that a model locks as a whole, see [`Evaluator::lock_key`]. The evaluations of a leader
/// have an order. A *stamp* names one of them, of one leader in one term over one set of bounds.
///
/// Invariant: a lock key counts as written unless it is known to be unchanged. So it counts as written
/// if another leader gave the stamp, if the bounds have changed, or if there were too many lock keys to
/// remember.
pub trait WatchTracker {
    /// The stamp of this evaluation.
    fn stamp(&self) -> Bytes;

    /// Whether `lock_key` was [watched](Txn::watch), and has certainly not been written by an
    /// evaluation later than the one that gave `stamp`.
    fn unchanged(&self, lock_key: &[u8], stamp: &[u8]) -> bool;
}

/// The inputs of an evaluation besides the view.
#[derive(Clone, Copy, Debug)]
pub struct EvalContext<'a> {
    /// Milliseconds since the Unix epoch, by the clocks of a majority of stores. It decides which
    /// keys have expired. It may run backwards, because clocks are set and leaders change.
    pub now_ms: u64,
    /// The true time may be so much later than `now_ms`. It is 0 unless the clocks disagree, and no majority has decided between them.
    pub uncertainty_ms: u64,
    /// The latest time at which this range has written, or `now_ms` if that is later. It never runs
    /// backwards within a range. Use it only for numbers that must not repeat.
    pub latest_ms: u64,
    /// Random bits, fresh for each command. Commands that are evaluated with the same `latest_ms` in one range all
    /// differ in their lowest [`DISTINCT_SEED_BITS`]. A command that consists of several takes more seeds, see [`Txn::take_seeds`].
    pub seed: u64,
    /// First key of the range.
    pub start: &'a [u8],
    /// Exclusive end of the range; empty = the end of the keyspace.
    pub end: &'a [u8],
    /// The version that all nodes understand. Records of later versions must not be written.
    pub cluster: ClusterVersion,
    /// `None` outside a node.
    pub cache: Option<&'a dyn crate::eviction::KeyAccessStatistics>,
}

impl EvalContext<'_> {
    /// The time from which a new TTL counts: the latest that may be true. So the key stays if `now_ms` turns out to be behind.
    pub fn ttl_start_ms(&self) -> u64 {
        self.now_ms + self.uncertainty_ms
    }

    /// The context of a sub-command, after those before it have taken so many [seeds](Txn::take_seeds).
    pub fn for_sub_command(mut self, seeds: u64) -> Self {
        self.seed = self.seed.wrapping_add(SEED_STEP.wrapping_mul(seeds));
        self
    }
}

/// See [`EvalContext::seed`]. Stored versions have [`EvalContext::latest_ms`] above these bits, which suffices until the year 2527.
pub const DISTINCT_SEED_BITS: u32 = 20;

/// The most bytes of values in one reply of a range. A link between stores carries a little more at once.
pub const REPLY_BYTES_MAX: usize = 200 << 20;

/// Counts of the keys that an evaluation looked up. They are used only for statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyLookupCounts {
    /// Keys that reads looked up.
    pub all: u32,
    /// Of these, the keys that did not exist.
    pub missed: u32,
    /// Keys that were removed because they had expired.
    pub expired: u32,
    /// Fields of hashes that were removed because they had expired.
    pub expired_fields: u32,
    /// The Redis database of the first key in `all`.
    pub database: u8,
}

/// The reply to a request that has [waited](KeyWaitRequest::Wait), if a lock key was written. It does not say what is there now.
pub const WOKEN: Bytes = Bytes::from_static(b":2\r\n");

/// A request to begin or to end a wait. No two waits have the same name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyWaitRequest {
    /// The reply is to be sent when a lock key that the command [names](Evaluator::named) has been written: its metadata record, not
    /// only others that belong to it. The leader may also send it earlier.
    Wait {
        /// The wait's name.
        name: Bytes,
        /// For so long its client has waited before, in milliseconds. Whoever has waited longest is answered first.
        waited_ms: u64,
        /// Whom a write answers together with it.
        line: WaitersToWake,
        /// The lock keys that have something to take already, each with how much. The request waits only if all that is meant for
        /// clients which were there before.
        found: Vec<(Bytes, u64)>,
    },
    /// The wait of this name has ended.
    Leave(Bytes),
}

/// Which of the requests that wait for a lock key a write answers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum WaitersToWake {
    /// All of them: they take nothing from each other.
    All,
    /// One of those with the same number.
    One(u64),
}

/// What a command's writes to a lock key mean for the clients that an earlier write to it has [woken](KeyWaitRequest::Wait).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockKeyChange {
    /// Their elements are still there.
    Keeps,
    /// It takes elements, and is no command that waits. So the woken clients go first.
    Takes,
    /// It may be the command of a woken client, and leaves the lock key's metadata record alone.
    Serves,
    /// Anything else, such as the pop of a woken client.
    Other,
}

/// A data model: Redis, DynamoDB, the placement state.
pub trait Evaluator: Send + Sync {
    /// Evaluates `command`, reading and writing through `txn`; the reply is in the model's
    /// own encoding. A command sent as read-only that leaves writes in `txn` (it met a record
    /// that has expired) is evaluated again on the leader's worker, where writes are allowed.
    fn evaluate(&self, context: &EvalContext<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes;

    /// A key strictly inside `[start, end)` and close to `near`, where a split separates no records
    /// that must stay together; `None` if there is none.
    fn split_key(&self, start: &[u8], end: &[u8], near: &[u8]) -> Option<Bytes>;

    /// Writes what must be there before the range is split at `cut`, which may be a key of any model. The writes heed no
    /// locks, and may take effect without the split. An error refuses the split, and says why.
    fn before_split(
        &self,
        context: &EvalContext<'_>,
        cut: &[u8],
        txn: &mut Txn<'_>,
    ) -> Result<(), String> {
        let _ = (context, cut, txn);
        Ok(())
    }

    /// A lock key that nobody may write while a write of `lock_key` is evaluated and has not taken effect, in the range that
    /// begins at `start`. Only a write that travels in chunks is in that state for a while.
    fn guard(&self, start: &[u8], lock_key: &[u8]) -> Option<Bytes> {
        let _ = (start, lock_key);
        None
    }

    /// The lock key of a record: a prefix of its key. Records that share it are [watched](WatchTracker) together.
    fn lock_key<'k>(&self, record: &'k [u8]) -> &'k [u8] {
        record
    }

    /// The [lock keys](Self::lock_key) that a command names. A valid command touches all of them. A command that writes keeps
    /// them to itself while it is a slow command. Other lock keys that it touches are found out during the evaluation.
    fn named(&self, command: &Bytes) -> Vec<Bytes> {
        let _ = command;
        Vec::new()
    }

    /// Classifies the writes of `command` to `lock_key`. `records` has the lock key's metadata record before and after them. The leader asks only
    /// while a client that waited for the lock key has been woken.
    fn change(
        &self,
        command: &Bytes,
        lock_key: &Bytes,
        records: [Option<Bytes>; 2],
    ) -> LockKeyChange {
        let _ = (command, lock_key, records);
        LockKeyChange::Other
    }

    /// The reply to a `waiting` command that shall no longer wait for a `slow` one, which has run for so many milliseconds. It says that
    /// the command has had no effect.
    fn refusal_behind(&self, slow: &Bytes, running_ms: u64, waiting: &Bytes) -> Option<Bytes> {
        let _ = (slow, running_ms, waiting);
        None
    }

    /// For statistics: the commands of which `command` consists, each with the other bytes that count for it, such as its part of `reply`.
    /// Empty if it is a single one.
    fn parts(&self, command: &Bytes, reply: &Bytes) -> Vec<(Bytes, Bytes)> {
        let _ = (command, reply);
        Vec::new()
    }

    /// For statistics: each use of a lock key by a command without [parts](Self::parts), and whether that may write. `writes` says so of
    /// the whole request.
    fn accesses(&self, command: &Bytes, writes: bool) -> Vec<(Bytes, bool)> {
        let named = self.named(command).into_iter();
        named.map(|lock_key| (lock_key, writes)).collect()
    }

    /// Whether a command scans all records of its range. In a transaction, it then has the range to itself while it
    /// is a slow command.
    fn scans_keyspace(&self, command: &Bytes) -> bool {
        let _ = command;
        false
    }

    /// Whether a follower should try to evaluate a read-only command.
    fn is_for_followers(&self, command: &Bytes) -> bool {
        let _ = command;
        false
    }

    /// Whether a command may make the data larger. All other commands run even if the disk is almost full, because
    /// they free disk space. Commands that call others, such as scripts, ask [`Txn::has_disk_space`] instead.
    fn may_grow(&self, command: &Bytes) -> bool {
        let _ = command;
        true
    }
}
