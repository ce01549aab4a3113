//! The state of one evaluation: its writes over a view, its steps, and all else that it hands to the engine.

use super::{
    KeyLookupCounts, KeyWaitRequest, View, Visitor, WatchTracker, WriteVisitor, attempt,
    entries_within, give_up, merge_scan,
};
use crate::database::ClosedDatabases;
use crate::footprint::KeyFootprint;
use crate::memory::{RECORD_BYTES, make};
use crate::statistics::StatisticsView;
use crate::time_budget;
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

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

/// Finds the first lock key at or after a key that others hold or wait for.
pub type HeldKeyLookup<'a> = &'a dyn Fn(&[u8]) -> Option<Bytes>;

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
    has_hidden_elements: bool,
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
    held: HeldKeyLookup<'a>,
    clears_from: Option<usize>,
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
            has_hidden_elements: false,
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
            held: &|_| None,
            clears_from: None,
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

    /// Says how many evaluations of this leader had the same [time](super::EvalContext::now_ms) before this one. Each counts as a
    /// microsecond, so that scripts which follow each other see different times.
    pub fn with_micros(self, earlier: u64) -> Self {
        let micros = earlier.min(999) as u16;
        Txn { micros, ..self }
    }

    /// Microseconds behind [`EvalContext::now_ms`](super::EvalContext::now_ms), below 1000.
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
    /// [`LOCK_KEYS`](super::LOCK_KEYS).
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
    /// [may not grow](super::Evaluator::may_grow).
    pub fn with_disk_space(mut self, has_disk_space: bool) -> Self {
        self.has_disk_space = has_disk_space;
        self
    }

    /// Whether the disk has free space.
    pub fn has_disk_space(&self) -> bool {
        self.has_disk_space
    }

    /// Lets the evaluation see which lock keys others hold. Nested ones see none.
    pub fn with_held_keys(self, held: HeldKeyLookup<'a>) -> Self {
        Txn { held, ..self }
    }

    /// Whether the evaluation would have to wait if it touched `lock_key`. Background work skips such keys. The answer may be a wrong no.
    pub fn is_held(&self, lock_key: &[u8]) -> bool {
        (self.held)(lock_key).is_some_and(|held| held == lock_key)
    }

    /// Lets the evaluation [clear](Self::clear_span) whole spans of at least so many records. Nested ones may not. Fewer records are
    /// removed one by one, so that others hear what was removed.
    pub fn with_clearing(self, clears_from: Option<usize>) -> Self {
        Txn {
            clears_from,
            ..self
        }
    }

    /// Says which databases a restore or an import has closed. The evaluation then removes
    /// records one by one, so that [`written`](Self::written) names all of them.
    pub fn close(&mut self, closed: ClosedDatabases) {
        (self.closed, self.clears_from) = (closed, None);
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
        self.clears_from
    }

    /// Removes all records of `[start, end)` at once, whatever lies there, up to the first lock key that others hold. Returns
    /// where it stopped: `start` if nothing is removed.
    ///
    /// An evaluation that clears spans writes nothing else, and reads nothing afterwards: it would still find the
    /// records. Both bounds must lie between [lock keys](super::Evaluator::lock_key), or both among the records of one lock key. Such an inner
    /// span must hold only garbage, because nobody hears that it is cleared. Others may write before a span is cleared, so the
    /// evaluation must not rely on any keys in it being absent.
    pub fn clear_span(&mut self, start: Bytes, end: Bytes) -> Bytes {
        assert!(
            self.writes.is_empty(),
            "an evaluation clears spans, or writes records"
        );
        if self.clears_from.is_none() {
            return start;
        }
        let end = (self.held)(&start)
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

    /// Says that no command can see the element records which this evaluation writes or removes, such as garbage. Only its writes to
    /// metadata records then count for those who [watch](Self::watch).
    pub fn hide_elements(&mut self) {
        self.has_hidden_elements = true;
    }

    /// See [`hide_elements`](Self::hide_elements).
    pub fn has_hidden_elements(&self) -> bool {
        self.has_hidden_elements
    }

    /// Takes the lock keys to remember from now on.
    pub fn take_watched(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.watched)
    }

    /// Says that the evaluation consists of `count` commands, at least one. Their seeds begin with
    /// that of the context, at a distance of [`SEED_STEP`](super::SEED_STEP).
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
            database: if so_far.all == 0 { more } else { so_far }.database,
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::ControlFlow;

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
