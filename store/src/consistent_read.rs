//! Lets readers on other threads read several records of one moment.
//!
//! The worker makes a batch visible at once. But a command reads one record after the other, and a batch may come in
//! between. So each lock key of a model (a Redis key with its elements, a DynamoDB item) has a *mark*, which it shares with
//! the other lock keys of the same hash. The worker changes the marks of a batch's lock keys before it writes the batch, and
//! again when the batch is visible. A reader notes the mark of each lock key before it reads a record of it, and checks all
//! noted marks after each further record.
//!
//! A reader also checks that its range's generation is unchanged. Snapshots, and a follower's large writes, change no marks.
//!
//! Invariants:
//! - All records that an evaluation reads belong to one moment (one-moment). If a record does not, the evaluation is
//!   given up and begins again over a snapshot of the engine, or at the worker if it scans. So models need not expect a mixture of two states.
//! - Marks and generations change before [`SeqlockTable::changes`] does, and that changes before anything is written. So a
//!   reader that finds `changes` as it was when all was right need not check the rest again.
//! - A lock key that is *held* shows only a part of what one command wrote, or is locked by a transaction across ranges that
//!   may have been committed (held-before-yes). Only the worker answers for it.
//! - A write gets its stamp after it has become visible, and before its mark is free again (stamped-when-visible). So a lock key whose
//!   mark is free, with a stamp up to *s*, has not changed since *s* was read.
//! - A scan over several lock keys (a page of a keyspace scan) reads a snapshot, too.
//!
//! Memory orderings: a thread that sees a record also sees everything that the worker did before it wrote the record
//! ([`StateEngine`] promises this). So a reader that has read a record of a batch finds the marks changed. In the other
//! direction, a mark without [`WRITING`] and [`HELD`] is read with `Acquire`, and was written with `Release`: the reader
//! then finds all of the batch in the engine.

use crate::engine::{Snapshot, StateEngine};
use crate::shared::SharedRangeState;
use crate::sync::{AtomicU64, MARKS};
use bytes::Bytes;
use rangekv_model::eval::{Evaluator, View, Visitor, WriteVisitor, give_up};
use rangekv_model::statistics::StatisticsView;
use std::cell::{Cell, OnceCell, RefCell};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use xxhash_rust::xxh3::xxh3_64;

/// In a mark: a batch with writes to its lock keys is being written.
const WRITING: u64 = 1;
/// In a mark, and in [`SeqlockTable::holds`]: how many times its lock keys are held now.
const HELD: u64 = 1 << 1;
const HELD_BITS: u64 = BEGUN - HELD;
/// In a mark, and in [`SeqlockTable::holds`]: counts all batches and holds that have begun.
const BEGUN: u64 = 1 << 32;

/// A mark's group is its number modulo this.
const GROUPS: usize = u64::BITS as usize;

/// The marks of all lock keys of a store.
#[derive(Debug)]
pub struct SeqlockTable {
    marks: Box<[Seqlock]>,
    /// Grows after any mark has changed, and after the generation of any range. A reading of it is a *stamp*.
    pub(crate) changes: Arc<AtomicU64>,
    /// How many holds there are now, and how many have begun.
    holds: AtomicU64,
    /// How many holds the marks of each [group](Self::held) have now.
    held_groups: Box<[AtomicU64]>,
}

#[derive(Debug, Default)]
struct Seqlock {
    state: AtomicU64,
    /// A stamp that was first reached after the last write to its lock keys had become visible (stamped-when-visible).
    written: AtomicU64,
}

impl Default for SeqlockTable {
    fn default() -> Self {
        SeqlockTable {
            marks: (0..MARKS).map(|_| Seqlock::default()).collect(),
            changes: Arc::default(),
            holds: AtomicU64::new(0),
            held_groups: (0..GROUPS.min(MARKS)).map(|_| AtomicU64::new(0)).collect(),
        }
    }
}

impl SeqlockTable {
    /// The number of a lock key's mark. Stores tell each other its [group](Self::held), so the hash is part of the format.
    pub fn of(lock_key: &[u8]) -> u16 {
        (xxh3_64(lock_key) as usize % MARKS) as u16
    }

    /// The numbers of all marks, for a batch that may write to any lock key.
    pub fn all() -> std::ops::Range<u16> {
        0..MARKS as u16
    }

    /// Calls `write`, which makes a batch visible that writes to the lock keys of these marks. Empties `marks`.
    pub fn during(&self, marks: &mut Vec<u16>, write: impl FnOnce()) {
        marks.sort_unstable();
        marks.dedup();
        for mark in &*marks {
            self.marks[usize::from(*mark)]
                .state
                .fetch_add(BEGUN | WRITING, Ordering::Relaxed);
        }
        if !marks.is_empty() {
            self.changes.fetch_add(1, Ordering::Release);
        }
        write();
        self.end(marks, WRITING);
        marks.clear();
    }

    /// Stamps these marks, and then takes a batch or a hold from them.
    fn end(&self, marks: &[u16], what: u64) {
        if marks.is_empty() {
            return;
        }
        let stamp = 1 + self.changes.fetch_add(1, Ordering::AcqRel);
        for mark in marks {
            let mark = &self.marks[usize::from(*mark)];
            mark.written.fetch_max(stamp, Ordering::Relaxed);
            mark.state.fetch_sub(what, Ordering::Release);
        }
    }

    /// Whether a lock key, or another one with its mark, is held.
    pub(crate) fn is_held(&self, lock_key: &[u8]) -> bool {
        self.load(SeqlockTable::of(lock_key)) & HELD_BITS != 0
    }

    pub(crate) fn is_any_held(&self) -> bool {
        self.holds.load(Ordering::Acquire) & HELD_BITS != 0
    }

    /// A bit for each group of marks of which one is held.
    pub(crate) fn held(&self) -> u64 {
        let groups = self.held_groups.iter().rev();
        groups.fold(0, |bits, it| {
            bits << 1 | u64::from(it.load(Ordering::Acquire) > 0)
        })
    }

    fn held_group(&self, mark: u16) -> &AtomicU64 {
        &self.held_groups[usize::from(mark) % GROUPS]
    }

    fn load(&self, mark: u16) -> u64 {
        self.marks[usize::from(mark)].state.load(Ordering::Acquire)
    }
}

/// While this exists, only the worker answers for the lock keys of its marks.
pub struct SeqlockWriteGuard {
    marks: Arc<SeqlockTable>,
    of: Vec<u16>,
}

impl SeqlockWriteGuard {
    /// Holds the lock keys of these marks. Each mark must occur once.
    pub fn new(marks: &Arc<SeqlockTable>, of: Vec<u16>) -> Self {
        let marks = marks.clone();
        marks.holds.fetch_add(BEGUN | HELD, Ordering::Relaxed);
        for mark in &of {
            marks.held_group(*mark).fetch_add(1, Ordering::Relaxed);
            marks.marks[usize::from(*mark)]
                .state
                .fetch_add(BEGUN | HELD, Ordering::Relaxed);
        }
        marks.changes.fetch_add(1, Ordering::Release);
        SeqlockWriteGuard { marks, of }
    }
}

impl Drop for SeqlockWriteGuard {
    fn drop(&mut self) {
        self.marks.end(&self.of, HELD);
        for mark in &self.of {
            self.marks.held_group(*mark).fetch_sub(1, Ordering::Release);
        }
        self.marks.holds.fetch_sub(HELD, Ordering::Release);
    }
}

/// The marks of the lock keys read so far, and their values then.
#[derive(Default)]
struct SeqlockReadSet {
    /// Saves an allocation for commands that read one lock key.
    first: Option<(u16, u64)>,
    others: Vec<(u16, u64)>,
}

impl SeqlockReadSet {
    fn all(&self) -> impl Iterator<Item = &(u16, u64)> {
        self.first.iter().chain(&self.others)
    }
}

/// A view of the engine that shows one moment.
pub struct ConsistentView<'a> {
    engine: &'a dyn StateEngine,
    marks: &'a SeqlockTable,
    model: &'a dyn Evaluator,
    /// The range that is read, and its generation when it was found readable.
    led: (&'a SharedRangeState, u64),
    /// At a follower: the groups of marks that its leader holds.
    held_by_leader: u64,
    noted: RefCell<SeqlockReadSet>,
    /// [`SeqlockTable::changes`] when everything was last found unchanged; `None` = not yet.
    changes: Cell<Option<u64>>,
    snapshot: OnceCell<Snapshot>,
    /// The evaluation was given up for a reason that a snapshot avoids.
    needs_snapshot: Cell<bool>,
    has_scanned: Cell<bool>,
}

impl<'a> ConsistentView<'a> {
    /// A view of `engine` for an evaluation of `model`. `led`: the range that it reads, and the range's generation when
    /// this store was found to lead it.
    pub fn new(
        engine: &'a dyn StateEngine,
        marks: &'a SeqlockTable,
        model: &'a dyn Evaluator,
        led: (&'a SharedRangeState, u64),
    ) -> Self {
        ConsistentView {
            engine,
            marks,
            model,
            led,
            held_by_leader: 0,
            noted: RefCell::default(),
            changes: Cell::new(None),
            snapshot: OnceCell::new(),
            needs_snapshot: Cell::new(false),
            has_scanned: Cell::new(false),
        }
    }

    /// The same view at a follower, whose leader holds these [groups](SeqlockTable::held) of marks.
    pub fn without(self, held_by_leader: u64) -> Self {
        ConsistentView {
            held_by_leader,
            ..self
        }
    }

    /// Whether the evaluation was given up because a write came in between, or because it scans several lock keys after it
    /// has read other records. Over a [snapshot](Self::of_snapshot) it can finish.
    pub fn needs_snapshot(&self) -> bool {
        self.needs_snapshot.get()
    }

    /// The same view over a snapshot. `None` if any lock key is held, or the range's generation has changed.
    pub fn of_snapshot(self) -> Option<Self> {
        let snapshot = self.take_snapshot()?;
        let _ = self.snapshot.set(snapshot);
        Some(self)
    }

    /// A stamp since which all that was read so far has been as it was read; `u64::MAX` if there is none.
    pub fn true_since(&self) -> u64 {
        let written = |(mark, _): &(u16, u64)| match self.marks.load(*mark) & (WRITING | HELD_BITS)
        {
            0 => self.marks.marks[usize::from(*mark)]
                .written
                .load(Ordering::Relaxed),
            _ => u64::MAX,
        };
        match self.snapshot.get() {
            Some(_) => u64::MAX,
            None => self
                .noted
                .borrow()
                .all()
                .map(written)
                .fold(self.led.0.leased_since(), u64::max),
        }
    }

    fn give_up_for_snapshot(&self) -> ! {
        self.needs_snapshot.set(true);
        give_up()
    }

    fn take_snapshot(&self) -> Option<Snapshot> {
        let before = self.marks.holds.load(Ordering::Acquire);
        let snapshot = self.engine.snapshot();
        let after = self.marks.holds.load(Ordering::Relaxed);
        let whole = before == after && before & HELD_BITS == 0 && self.held_by_leader == 0;
        (whole && self.is_led()).then_some(snapshot)
    }

    /// The snapshot that all further reads use.
    fn snapshot(&self) -> &Snapshot {
        self.snapshot.get_or_init(|| {
            if self.noted.borrow().first.is_some() {
                self.give_up_for_snapshot();
            }
            self.take_snapshot().unwrap_or_else(|| give_up())
        })
    }

    fn is_led(&self) -> bool {
        let (cell, generation) = self.led;
        cell.generation() == generation
    }

    /// Notes the mark of `lock_key`, before a record of it is read. Returns whether marks were noted before.
    fn note(&self, lock_key: &[u8]) -> bool {
        let mark = SeqlockTable::of(lock_key);
        let mut noted = self.noted.borrow_mut();
        if noted.all().any(|(known, _)| *known == mark) {
            return true;
        }
        let is = self.marks.load(mark);
        if is & HELD_BITS != 0 || self.held_by_leader >> (usize::from(mark) % GROUPS) & 1 != 0 {
            give_up();
        }
        if noted.first.is_none() {
            noted.first = Some((mark, is));
            return false;
        }
        if is & WRITING != 0 {
            self.give_up_for_snapshot();
        }
        noted.others.push((mark, is));
        true
    }

    /// Checks, after a further record was read, that the range's generation and all noted marks are unchanged.
    fn check(&self) {
        let changes = self.marks.changes.load(Ordering::Acquire);
        if self.changes.get() == Some(changes) {
            return;
        }
        if !self.is_led() {
            give_up();
        }
        let unchanged =
            |(mark, was): &(u16, u64)| was & WRITING == 0 && self.marks.load(*mark) == *was;
        if !self.noted.borrow().all().all(unchanged) {
            // A snapshot would empty the write buffer, and has no span cache. The worker is quicker.
            if self.has_scanned.get() {
                give_up();
            }
            self.give_up_for_snapshot();
        }
        self.changes.set(Some(changes));
    }

    /// Scans the engine if `[start, end)` lies within a lock key, otherwise a snapshot.
    fn visit(
        &self,
        start: &[u8],
        end: &[u8],
        visit: Visitor<'_>,
        scan: impl FnOnce(&dyn View, Visitor<'_>),
    ) {
        if let Some(snapshot) = self.snapshot.get() {
            return scan(&**snapshot, visit);
        }
        let lock_key = self.model.lock_key(start);
        if self.model.lock_key(end) != lock_key {
            return scan(&**self.snapshot(), visit);
        }
        // Also at its end: a record may be missing because it was just removed.
        self.note(lock_key);
        self.has_scanned.set(true);
        let mut flow = ControlFlow::Continue(());
        scan(self.engine, &mut |key, value| {
            self.check();
            flow = visit(key, value);
            flow
        });
        if flow.is_continue() {
            self.check();
        }
    }
}

impl View for ConsistentView<'_> {
    fn statistics(&self) -> Option<Box<dyn StatisticsView>> {
        self.snapshot().statistics()
    }

    /// Only the worker knows which lock keys are held.
    fn bypass(&self, _: &[u8], _: &[u8], _: WriteVisitor<'_>) {
        if self.marks.is_any_held() || self.held_by_leader != 0 {
            give_up();
        }
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        if let Some(snapshot) = self.snapshot.get() {
            return snapshot.get(key);
        }
        let again = self.note(self.model.lock_key(key));
        let value = self.engine.get(key);
        if again {
            self.check();
        }
        value
    }

    fn peek(&self, key: &[u8], visit: &mut dyn FnMut(&[u8])) {
        // Only the first record needs no check before it is looked at.
        if self.snapshot.get().is_some() || self.noted.borrow().first.is_some() {
            return self.get(key).iter().for_each(|value| visit(value));
        }
        self.note(self.model.lock_key(key));
        self.engine.peek(key, visit);
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.visit(start, end, visit, |view, visit| {
            view.scan(start, end, visit)
        });
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.visit(start, end, visit, |view, visit| {
            view.scan_reverse(start, end, visit)
        });
    }
}
