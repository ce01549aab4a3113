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

pub use cancel::{attempt, give_up, is_given_up};
pub use merge::{merge_records, merge_scan};

use crate::database::ClosedDatabases;
use crate::footprint::KeyFootprint;
use crate::memory::{make, RECORD_BYTES};
use crate::statistics::StatisticsView;
use crate::time_budget;
use bytes::Bytes;
use rangekv_proto::ClusterVersion;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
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

/// A value costs one [step](Txn::with_steps) for each so many bytes.
pub const BYTES_PER_STEP: usize = 1 << 12;

/// The [clock](time_budget) is read once in so many steps.
const STEPS_PER_CHECK: u64 = 32;

fn spend_of(left: &Cell<u64>, steps: u64) {
    let Some(rest) = left.get().checked_sub(steps) else {
        give_up();
    };
    if left.replace(rest) / STEPS_PER_CHECK != rest / STEPS_PER_CHECK {
        time_budget::check();
    }
}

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

/// Says which spans an evaluation may [clear](Txn::clear_span).
#[derive(Clone, Copy)]
pub struct ClearSpanPolicy<'a> {
    /// Fewer records are removed one by one. So others hear what was removed.
    pub records_min: usize,
    /// The first lock key at or after a key that others hold or wait for. No span may reach it.
    pub held: &'a dyn Fn(&[u8]) -> Option<Bytes>,
}

thread_local! {
    /// The evaluation is given up because of its [bound](Txn::bounded).
    static HAS_WRITTEN_TOO_MUCH: Cell<bool> = const { Cell::new(false) };
}

/// The effects of a [nested](Txn::nested) evaluation.
pub struct NestedEffects {
    lookups: KeyLookupCounts,
    footprint: KeyFootprint,
    writes: BTreeMap<Bytes, Option<Bytes>>,
    new_prefixes: BTreeSet<Vec<u8>>,
    refused: bool,
    messages: Vec<Bytes>,
    notes: Vec<u8>,
}

/// A view with this command's own writes on top.
pub struct Txn<'a> {
    view: &'a dyn View,
    /// Steps that are left before the evaluation is given up.
    steps: Cell<u64>,
    /// The steps of the outermost evaluation that this one is [nested](Txn::nested) in.
    whole: Option<&'a Cell<u64>>,
    writes: BTreeMap<Bytes, Option<Bytes>>,
    /// Prefixes of keys that only this evaluation has written. Reads of such keys skip the view.
    new_prefixes: RefCell<BTreeSet<Vec<u8>>>,
    bytes: usize,
    /// The [size](Txn::size) that is [too much](Txn::bounded) if both of its numbers are exceeded.
    size_max: (usize, usize),
    watches: Option<&'a dyn WatchTracker>,
    watched: Vec<Bytes>,
    needs_leader: bool,
    handed_back: bool,
    refused: bool,
    seeds: u32,
    lookups: Cell<KeyLookupCounts>,
    footprint: KeyFootprint,
    messages: Vec<Bytes>,
    parking: Option<KeyWaitRequest>,
    has_disk_space: bool,
    subscriptions: u32,
    /// See [`close`](Self::close).
    closed: ClosedDatabases,
    /// See [`with_micros`](Self::with_micros).
    micros: u16,
    notes: Vec<u8>,
    author: u64,
    clearing: Option<ClearSpanPolicy<'a>>,
    cleared: Vec<(Bytes, Bytes)>,
}

impl<'a> Txn<'a> {
    /// An evaluation that has written nothing yet.
    pub fn new(view: &'a dyn View) -> Self {
        Txn {
            view,
            steps: Cell::new(u64::MAX),
            whole: None,
            writes: BTreeMap::new(),
            new_prefixes: RefCell::default(),
            bytes: 0,
            size_max: (usize::MAX, usize::MAX),
            watches: None,
            watched: Vec::new(),
            needs_leader: false,
            handed_back: false,
            refused: false,
            seeds: 1,
            lookups: Cell::default(),
            footprint: KeyFootprint::default(),
            messages: Vec::new(),
            parking: None,
            has_disk_space: true,
            subscriptions: 0,
            closed: ClosedDatabases::default(),
            micros: 0,
            notes: Vec::new(),
            author: 0,
            clearing: None,
            cleared: Vec::new(),
        }
    }

    /// A nested transaction for a sub-command. It sees what this evaluation has written so far. Its reads are this
    /// evaluation's reads, and its other work counts here as well.
    pub fn nested(&self) -> Txn<'_> {
        Txn {
            whole: Some(self.whole.unwrap_or(&self.steps)),
            has_disk_space: self.has_disk_space,
            subscriptions: self.subscriptions,
            closed: self.closed,
            micros: self.micros,
            size_max: self.size_max,
            ..Txn::new(self)
        }
    }

    /// Runs `evaluation`, and ends it as soon as this transaction or a nested one exceeds both numbers of
    /// `size_max`, which is a [size](Self::size). Returns `None` then, and the caller must [clear](Self::clear) the writes.
    ///
    /// A check of the size afterwards would come too late. Each record repeats its key, so a short command can fill gigabytes.
    pub fn bounded<T>(
        &mut self,
        size_max: (usize, usize),
        evaluation: impl FnOnce(&mut Self) -> T,
    ) -> Option<T> {
        let outer = std::mem::replace(&mut self.size_max, size_max);
        let result = attempt(|| evaluation(self));
        self.size_max = outer;
        if HAS_WRITTEN_TOO_MUCH.take() {
            return None;
        }
        result.or_else(|| give_up())
    }

    /// Sets the subscription mask: what others want to know of the evaluation, in bits that the model defines. 0 = nothing.
    pub fn with_subscriptions(mut self, subscriptions: u32) -> Self {
        self.subscriptions = subscriptions;
        self
    }

    /// Says how many evaluations of this leader had the same [time](EvalContext::now_ms) before this one. Each counts as a
    /// microsecond, so that scripts which follow each other see different times.
    pub fn with_micros(self, earlier: u64) -> Self {
        let micros = earlier.min(999) as u16;
        Txn { micros, ..self }
    }

    /// Microseconds behind [`EvalContext::now_ms`], below 1000.
    pub fn micros(&self) -> u64 {
        self.micros.into()
    }

    /// The [subscription mask](Self::with_subscriptions).
    pub fn subscriptions(&self) -> u32 {
        self.subscriptions
    }

    /// Adds a note for others, in the model's encoding. They get it if the evaluation takes effect, or has only read.
    pub fn note(&mut self, note: &[u8]) {
        // Only the leader's worker passes it on.
        self.needs_leader = true;
        make(note.len());
        self.notes.extend_from_slice(note);
    }

    /// Says who must not hear of the written lock keys: a number that the model knows, or 0 = nobody. Asked for with
    /// [`LOCK_KEYS`].
    pub fn set_author(&mut self, author: u64) {
        self.author = author;
    }

    /// Who must not hear of the written lock keys.
    pub fn author(&self) -> u64 {
        self.author
    }

    /// Takes the notes so far.
    pub fn take_notes(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.notes)
    }

    /// The value that `key` had before this evaluation.
    pub fn before(&self, key: &[u8]) -> Option<Bytes> {
        if self.are_new(key, key) {
            return None;
        }
        self.view.get(key)
    }

    /// Says whether the disk has free space. If not, a command that calls others may only call those that
    /// [may not grow](Evaluator::may_grow).
    pub fn with_disk_space(mut self, has_disk_space: bool) -> Self {
        self.has_disk_space = has_disk_space;
        self
    }

    /// Whether the disk has free space.
    pub fn has_disk_space(&self) -> bool {
        self.has_disk_space
    }

    /// Lets the evaluation [clear](Self::clear_span) whole spans. Nested ones may not.
    pub fn with_clearing(self, clearing: Option<ClearSpanPolicy<'a>>) -> Self {
        Txn { clearing, ..self }
    }

    /// Says which databases a restore or an import has closed. The evaluation then removes
    /// records one by one, so that [`written`](Self::written) names all of them.
    pub fn close(&mut self, closed: ClosedDatabases) {
        (self.closed, self.clearing) = (closed, None);
    }

    /// What is [closed](Self::close).
    #[inline]
    pub fn closed(&self) -> ClosedDatabases {
        self.closed
    }

    /// The keys that are set or removed so far, in their order.
    pub fn written(&self) -> impl Iterator<Item = &Bytes> {
        self.writes.keys()
    }

    /// From how many records on a span should be [cleared](Self::clear_span). `None`: that is not possible now.
    pub fn clears_from(&self) -> Option<usize> {
        self.clearing.map(|clearing| clearing.records_min)
    }

    /// Removes all records of `[start, end)` at once, whatever lies there, up to the first lock key that others hold. Returns
    /// where it stopped: `start` if nothing is removed.
    ///
    /// An evaluation that clears spans writes nothing else, and reads nothing afterwards: it would still find the
    /// records. Both bounds must lie between [lock keys](Evaluator::lock_key). Others may write before the span is cleared, so it must
    /// not rely on any keys in it being absent.
    pub fn clear_span(&mut self, start: Bytes, end: Bytes) -> Bytes {
        assert!(
            self.writes.is_empty(),
            "an evaluation clears spans, or writes records"
        );
        let Some(clearing) = self.clearing else {
            return start;
        };
        let end = (clearing.held)(&start)
            .filter(|held| *held < end)
            .unwrap_or(end);
        if start < end {
            self.cleared.push((start, end.clone()));
        }
        end
    }

    /// Takes the spans to clear.
    pub fn take_cleared(&mut self) -> Vec<(Bytes, Bytes)> {
        std::mem::take(&mut self.cleared)
    }

    /// Bounds the work of the evaluation: it is [given up](give_up) after so many steps. A step is a record that is
    /// read, visited or written, 4 KiB of a large record, or work that a model [reports](Self::spend).
    pub fn with_steps(self, steps: u64) -> Self {
        self.steps.set(steps);
        self
    }

    /// How many steps are left.
    pub fn steps_left(&self) -> u64 {
        self.whole.unwrap_or(&self.steps).get()
    }

    /// Adds messages, in the model's encoding. They are passed on if the evaluation takes effect.
    pub fn publish(&mut self, mut messages: Vec<Bytes>) {
        // Only the leader's worker knows whether it does.
        self.needs_leader |= !messages.is_empty();
        self.messages.append(&mut messages);
    }

    /// Lets the request wait, or ends such a wait.
    pub fn park(&mut self, parking: KeyWaitRequest) {
        self.needs_leader = true;
        self.parking = Some(parking);
    }

    /// What the evaluation wants to wait for, if it does.
    pub fn take_parking(&mut self) -> Option<KeyWaitRequest> {
        self.parking.take()
    }

    /// Takes the messages so far.
    pub fn take_messages(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.messages)
    }

    /// Counts steps of work other than reads and writes, before the work is done. A step is about half a microsecond.
    pub fn spend(&self, steps: u64) {
        spend_of(self.whole.unwrap_or(&self.steps), steps);
    }

    /// Says that the evaluation will visit so many records. It is given up at once if it has fewer steps left.
    pub fn foresee(&self, records: usize) {
        if records as u64 > self.steps_left() {
            give_up();
        }
    }

    /// Counts a read or a write of a record. The outer evaluation counts it too: a read when it gets there, a
    /// write when the nested one is [taken over](Self::take_over).
    fn spend_on(&self, bytes: usize) {
        spend_of(&self.steps, 1 + (bytes / BYTES_PER_STEP) as u64);
    }

    /// Adds the leader's memory of writes, which exists only on the leader's worker.
    pub fn with_watches(mut self, watches: &'a dyn WatchTracker) -> Self {
        self.watches = Some(watches);
        self
    }

    /// From this evaluation on, the leader remembers writes to `lock_key`. Returns the evaluation's stamp. Outside
    /// the leader's worker nothing is remembered: the answer is `None`, and the reply must not be used.
    pub fn watch(&mut self, lock_key: Bytes) -> Option<Bytes> {
        let Some(watches) = self.watches else {
            self.needs_leader = true;
            return None;
        };
        self.watched.push(lock_key);
        Some(watches.stamp())
    }

    /// As [`WatchTracker::unchanged`]. Outside the leader's worker the reply must not be used.
    pub fn is_unchanged(&mut self, lock_key: &[u8], stamp: &[u8]) -> bool {
        self.needs_leader |= self.watches.is_none();
        self.watches
            .is_some_and(|watches| watches.unchanged(lock_key, stamp))
    }

    /// Takes the lock keys to remember from now on.
    pub fn take_watched(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.watched)
    }

    /// Says that the evaluation consists of `count` commands, at least one. Their seeds begin with
    /// that of the context, at a distance of [`SEED_STEP`].
    pub fn take_seeds(&mut self, count: u32) {
        self.seeds = self.seeds.max(count);
    }

    /// How many seeds were taken, at least one.
    pub fn seeds(&self) -> u32 {
        self.seeds
    }

    /// Says that the transaction to which this command belongs must not happen, in any range: a condition does not
    /// hold, or the command can't be carried out. The reply says why. Writes need not be [cleared](Self::clear).
    ///
    /// This matters only in a participant of a transaction across ranges, whose leader then answers no. A command that is
    /// sent alone has written nothing, and its reply goes to the client as ever.
    pub fn refuse(&mut self) {
        self.refused = true;
    }

    /// Whether the transaction to which this command belongs must not happen.
    pub fn is_refused(&self) -> bool {
        self.refused
    }

    /// Says that the command has had no effect here, and that its sender will carry it out in another way. So the commands
    /// that its connection has sent behind it must not take effect yet.
    pub fn hand_back(&mut self) {
        self.handed_back = true;
    }

    /// See [`hand_back`](Self::hand_back).
    pub fn is_handed_back(&self) -> bool {
        self.handed_back
    }

    /// Adds to the counted lookups.
    pub fn count(&self, more: KeyLookupCounts) {
        let so_far = self.lookups.get();
        self.lookups.set(KeyLookupCounts {
            all: so_far.all.wrapping_add(more.all),
            missed: so_far.missed.wrapping_add(more.missed),
            expired: so_far.expired.wrapping_add(more.expired),
            expired_fields: so_far.expired_fields.wrapping_add(more.expired_fields),
        });
    }

    /// The lookups counted so far.
    pub fn lookups(&self) -> KeyLookupCounts {
        self.lookups.get()
    }

    /// Says that the command uses `key` together with all other keys that are named here. If they lay in several ranges,
    /// it would be a transaction across ranges.
    pub fn uses(&mut self, key: &[u8]) {
        self.footprint.add(key);
    }

    /// The keys that are [used](Self::uses) so far.
    pub fn footprint(&self) -> KeyFootprint {
        self.footprint
    }

    /// Says that only this evaluation writes keys that begin with `prefix`, so that reading them back needs no look at
    /// the view. No such prefix may begin with another one.
    pub fn begin_prefix(&self, prefix: Vec<u8>) {
        self.new_prefixes.borrow_mut().insert(prefix);
    }

    /// Whether both keys begin with the same [new prefix](Self::begin_prefix).
    fn are_new(&self, first: &[u8], last: &[u8]) -> bool {
        let prefixes = self.new_prefixes.borrow();
        if prefixes.is_empty() {
            return false;
        }
        let up_to = (Bound::Unbounded, Bound::Included(first));
        let nearest = prefixes.range::<[u8], _>(up_to).next_back();
        nearest.is_some_and(|prefix| first.starts_with(prefix) && last.starts_with(prefix))
    }

    /// Adds the effects of an evaluation that was [nested](Self::nested) in this one.
    pub fn take_over(&mut self, nested: NestedEffects) {
        self.count(nested.lookups);
        self.footprint.join(nested.footprint);
        self.refused |= nested.refused;
        self.publish(nested.messages);
        if !nested.notes.is_empty() {
            self.note(&nested.notes);
        }
        self.new_prefixes.get_mut().extend(nested.new_prefixes);
        self.extend(nested.writes);
    }

    /// The effects of this nested evaluation, for [`take_over`](Self::take_over).
    pub fn into_done(self) -> NestedEffects {
        NestedEffects {
            lookups: self.lookups.get(),
            footprint: self.footprint,
            writes: self.writes,
            new_prefixes: self.new_prefixes.into_inner(),
            refused: self.refused,
            messages: self.messages,
            notes: self.notes,
        }
    }

    /// Adds writes.
    pub fn extend(&mut self, writes: BTreeMap<Bytes, Option<Bytes>>) {
        for (key, value) in writes {
            self.write(key, value);
        }
    }

    /// Sets `key`.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.write(key.into(), Some(value.into()));
    }

    /// Removes `key`.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.write(key.into(), None);
    }

    fn write(&mut self, key: Bytes, value: Option<Bytes>) {
        let bytes = key.len() + value.as_ref().map_or(0, Bytes::len);
        self.spend_on(bytes);
        make(bytes + RECORD_BYTES);
        self.bytes += bytes;
        self.writes.insert(key, value);
        if self.bytes > self.size_max.1 && self.writes.len() > self.size_max.0 {
            HAS_WRITTEN_TOO_MUCH.set(true);
            give_up();
        }
    }

    /// Forgets all writes, messages and notes.
    pub fn clear(&mut self) {
        self.writes.clear();
        self.messages.clear();
        self.notes.clear();
        self.bytes = 0;
    }

    /// Whether `key` is set or removed so far.
    pub fn has_written(&self, key: &[u8]) -> bool {
        self.writes.contains_key(key)
    }

    /// The number of records written or deleted, and the bytes of keys and values in all writes so
    /// far. Writes that a later one of the same key replaced count in the bytes.
    pub fn size(&self) -> (usize, usize) {
        (self.writes.len(), self.bytes)
    }

    /// Whether nothing was written, and nothing was asked that only the leader's worker knows.
    pub fn is_read_only(&self) -> bool {
        self.writes.is_empty() && self.cleared.is_empty() && !self.needs_leader
    }

    /// The writes in key order; `None` deletes.
    pub fn into_writes(self) -> BTreeMap<Bytes, Option<Bytes>> {
        self.writes
    }

    fn merge(&self, start: &[u8], end: &[u8], reverse: bool, visit: Visitor<'_>) {
        if !end.is_empty() && start >= end {
            return;
        }
        self.spend_on(0);
        let nothing = BTreeMap::<Bytes, Bytes>::new();
        let below = if self.are_new(start, end) {
            &nothing
        } else {
            self.view
        };
        let mut visit = |key: &[u8], value: &[u8]| {
            self.spend_on(key.len() + value.len());
            visit(key, value)
        };
        merge_scan(
            &self.writes,
            |v| {
                // Stepping over a removed record is a step, too.
                self.spend(u64::from(v.is_none()));
                v.as_ref()
            },
            below,
            start,
            end,
            reverse,
            &mut visit,
        );
    }
}

impl View for Txn<'_> {
    fn statistics(&self) -> Option<Box<dyn StatisticsView>> {
        self.view.statistics()
    }

    fn bypass(&self, start: &[u8], end: &[u8], ahead: WriteVisitor<'_>) {
        entries_within(&self.writes, start, end).for_each(|(key, value)| ahead(key, value));
        self.view.bypass(start, end, ahead);
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        let value = match self.writes.get(key) {
            Some(written) => written.clone(),
            None if self.are_new(key, key) => None,
            None => self.view.get(key),
        };
        self.spend_on(key.len() + value.as_ref().map_or(0, Bytes::len));
        value
    }

    /// Takes no steps. A caller that uses the value [spends](Txn::spend) them.
    fn peek(&self, key: &[u8], visit: &mut dyn FnMut(&[u8])) {
        match self.writes.get(key) {
            Some(written) => written.iter().for_each(|value| visit(value)),
            None if self.are_new(key, key) => {}
            None => self.view.peek(key, visit),
        }
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.merge(start, end, false, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.merge(start, end, true, visit);
    }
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

    /// Whether a command may make the data larger. All other commands run even if the disk is almost full, because
    /// they free disk space. Commands that call others, such as scripts, ask [`Txn::has_disk_space`] instead.
    fn may_grow(&self, command: &Bytes) -> bool {
        let _ = command;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_work_of_a_twice_nested_evaluation_counts_once() {
        let records = BTreeMap::from([(Bytes::from("a"), Bytes::from("1"))]);
        let mut whole = Txn::new(&records).with_steps(100);
        let mut left = 100;
        let mut outer = whole.nested();
        let mut inner = outer.nested();
        let mut costs = |steps: u64, now: &Cell<u64>, what: &str| {
            left -= steps;
            assert_eq!(now.get(), left, "{what}");
        };
        inner.spend(10);
        costs(10, &whole.steps, "other work");
        inner.get(b"a");
        costs(1, &whole.steps, "a read");
        inner.scan(b"a", b"b", &mut |_, _| ControlFlow::Continue(()));
        costs(2, &whole.steps, "a scan, and its record");
        inner.delete("a");
        inner.put("b", "2");
        let done = inner.into_done();
        outer.take_over(done);
        let done = outer.into_done();
        whole.take_over(done);
        costs(2, &whole.steps, "two writes");
    }
}
