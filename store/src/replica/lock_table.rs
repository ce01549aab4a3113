//! Which lock keys of a range are held, who holds them, and who waits for them.
//!
//! A *lock key* names the records that one lock covers, see [`Evaluator::lock_key`](rangekv_model::eval::Evaluator::lock_key). Three kinds of
//! [`LockHolder`] keep lock keys to themselves: a slow command while another thread evaluates it, a write that travels in chunks
//! until it is written, and a transaction across ranges. Whatever meets them waits in the same queues.
//!
//! Invariants:
//! - Requests that wait for one lock key get their turns in the order of their arrival, and no later request gets in
//!   between (no-overtaking).
//! - A request that waits holds nothing here. So no two requests of a range wait for each other (ordered-waiting).
//! - When a lock key becomes free, only the first request in its queue is looked at, however many wait.
//! - Where a transaction has scanned a span, nobody else writes before it is over, even to lock keys that do not
//!   exist (gaps-held).

use crate::txn_records::Attempt;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The place of a request that has not waited yet: behind all others.
pub const NEW: u64 = u64::MAX;

/// The holder of a lock on a lock key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockHolder {
    /// A command that another thread evaluates, by its number.
    Evaluation(u64),
    /// A write that travels in chunks, by its number.
    Chunks(u64),
    /// A transaction across ranges.
    Attempt(Attempt),
}

/// The mode of a lock, which decides what others may still do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LockMode {
    /// Read it.
    Shared,
    /// Read it, but not in a transaction across ranges: its holder is about to write.
    Reserved,
    /// Nothing.
    Exclusive,
}

/// The kind of access that a request needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LockAccess {
    /// Reads it, at most.
    Read,
    /// Writes it, and may have read it before.
    Write,
}

/// The requester of a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockRequester {
    /// A command of this range alone.
    Command,
    /// A transaction across ranges. Its own holds are no obstacle to it.
    Attempt(Attempt),
}

/// The keys and spans that a request has accessed, or will access.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessSet {
    /// Single lock keys.
    pub lock_keys: BTreeMap<Bytes, LockAccess>,
    /// Spans `[start, end)` over many lock keys that were scanned (an empty end = the end of the keyspace). A keyspace scan
    /// waits only for the locks that were there when it came.
    pub spans: Vec<(Bytes, Bytes)>,
}

impl AccessSet {
    /// Adds a lock key.
    pub fn add(&mut self, lock_key: Bytes, access: LockAccess) {
        let known = self.lock_keys.entry(lock_key).or_insert(access);
        *known = access.max(*known);
    }

    /// Whether one of these [locks](LockTable::locks) lies on what was touched by the request at `place`.
    pub fn meets(&self, locks: &[(Bytes, u64)], place: u64) -> bool {
        let mut locks = locks.iter();
        locks.any(|(lock_key, since)| {
            let within = |(start, end): &(Bytes, Bytes)| {
                lock_key >= start && (end.is_empty() || lock_key < end) && *since < place
            };
            self.lock_keys.contains_key(lock_key) || self.spans.iter().any(within)
        })
    }
}

#[derive(Clone, Copy, Debug)]
struct GrantedLock {
    by: LockHolder,
    how: LockMode,
    /// Comes after the places of all requests that arrived before.
    since: u64,
}

impl GrantedLock {
    /// Whether the holder is the one who asks.
    fn is_of(&self, who: LockRequester) -> bool {
        matches!((self.by, who), (LockHolder::Attempt(by), LockRequester::Attempt(who)) if by == who)
    }

    fn lets(&self, who: LockRequester, access: LockAccess) -> bool {
        self.is_of(who)
            || access == LockAccess::Read
                && match self.how {
                    LockMode::Shared => true,
                    LockMode::Reserved => who == LockRequester::Command,
                    LockMode::Exclusive => false,
                }
    }

    /// Whether this is a transaction's lock on new values, which a keyspace scan may not pass by.
    fn is_lock(&self) -> bool {
        matches!(self.by, LockHolder::Attempt(_)) && self.how == LockMode::Exclusive
    }
}

#[derive(Debug, Default)]
struct LockKeyState {
    holders: Vec<GrantedLock>,
    /// Places of the requests that touch this lock key and wait, for it or for others.
    queue: BTreeSet<u64>,
    /// Places of keyspace scans that wait for the present locks.
    scans: Vec<u64>,
}

impl LockKeyState {
    fn is_idle(&self) -> bool {
        self.holders.is_empty() && self.queue.is_empty() && self.scans.is_empty()
    }
}

#[derive(Debug)]
struct LockWaiter<W> {
    /// `None` while the request has its turn.
    request: Option<W>,
    who: LockRequester,
    /// It will be slow, and write.
    is_slow: bool,
    /// It is or was [suspended](LockTable::suspend).
    was_suspended: bool,
    touched: AccessSet,
    since_ns: u64,
    /// The transaction that was last seen in its way.
    holder: Option<Attempt>,
    /// When that had last made way for another one, monotonic ns.
    moved_ns: Option<u64>,
    /// The lock key that was last in its way; empty = none.
    behind: Bytes,
}

impl<W> LockWaiter<W> {
    /// Without its request, and without lock keys.
    fn new(who: LockRequester, now_ns: u64) -> Self {
        LockWaiter {
            request: None,
            who,
            is_slow: false,
            was_suspended: false,
            touched: AccessSet::default(),
            since_ns: now_ns,
            holder: None,
            moved_ns: None,
            behind: Bytes::new(),
        }
    }
}

/// A span that a transaction has scanned.
#[derive(Debug)]
struct SpanLock {
    start: Bytes,
    /// Empty = the end of the keyspace.
    end: Bytes,
    by: Attempt,
}

impl SpanLock {
    fn has(&self, lock_key: &Bytes) -> bool {
        *lock_key >= self.start && (self.end.is_empty() || *lock_key < self.end)
    }
}

/// Why a request can't go on.
enum LockConflict<'a> {
    /// A lock key is held, or an earlier request waits for it.
    At(&'a Bytes),
    /// A lock in a span.
    Within(&'a Bytes),
    /// The beginning of a span that is closed.
    Closed(&'a Bytes),
}

impl<'a> LockConflict<'a> {
    fn lock_key(&self) -> &'a Bytes {
        match self {
            LockConflict::At(lock_key)
            | LockConflict::Within(lock_key)
            | LockConflict::Closed(lock_key) => lock_key,
        }
    }
}

/// A request that has its turn. It keeps its place until [`LockTable::end_turn`].
#[derive(Debug, PartialEq, Eq)]
pub struct UnblockedRequest<W> {
    pub request: W,
    pub place: u64,
}

/// The locks of a range, with their holders and waiters. `W` is a request.
#[derive(Debug)]
pub struct LockTable<W> {
    lock_keys: BTreeMap<Bytes, LockKeyState>,
    /// By place, which is the order of arrival.
    waiting: BTreeMap<u64, LockWaiter<W>>,
    /// Places of requests that may go on.
    ready: BTreeSet<u64>,
    closed: Vec<SpanLock>,
    /// Places of requests that wait to write where it is closed.
    shut_out: BTreeSet<u64>,
    /// The last number that was given to a place or hold.
    last: u64,
}

impl<W> Default for LockTable<W> {
    fn default() -> Self {
        LockTable {
            lock_keys: BTreeMap::new(),
            waiting: BTreeMap::new(),
            ready: BTreeSet::new(),
            closed: Vec::new(),
            shut_out: BTreeSet::new(),
            last: 0,
        }
    }
}

impl<W> LockTable<W> {
    /// Whether nothing is held and nobody waits. Then nothing needs to be asked or noted (free-without-locks).
    pub fn is_empty(&self) -> bool {
        self.lock_keys.is_empty() && self.waiting.is_empty() && self.closed.is_empty()
    }

    /// The next place, behind all requests that have arrived so far.
    pub fn next_place(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// The place that a request has, or the next one if it is [`NEW`].
    pub fn place_for(&mut self, place: u64) -> u64 {
        if place == NEW {
            self.next_place()
        } else {
            place
        }
    }

    /// How many requests wait.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The first lock key at or after `from` that is held, or that somebody waits for.
    pub fn first_from(&self, from: &[u8]) -> Option<&Bytes> {
        let behind = (std::ops::Bound::Included(from), std::ops::Bound::Unbounded);
        let next = self.lock_keys.range::<[u8], _>(behind).next();
        next.map(|(lock_key, _)| lock_key)
    }

    /// The lock key that keeps a request at `place` from going on, if any.
    pub fn obstacle(&self, who: LockRequester, touched: &AccessSet, place: u64) -> Option<&Bytes> {
        self.find_obstacle(who, touched, place)
            .map(|obstacle| obstacle.lock_key())
    }

    /// Whether a transaction has reserved this lock key, to write it.
    pub fn is_reserved(&self, lock_key: &[u8]) -> bool {
        let mut holders = self.holders(lock_key);
        holders.any(|held| held.how == LockMode::Reserved)
    }

    fn find_obstacle(
        &self,
        who: LockRequester,
        touched: &AccessSet,
        place: u64,
    ) -> Option<LockConflict<'_>> {
        if let Some(closed) = self.closed_to(who, touched) {
            return Some(LockConflict::Closed(&closed.start));
        }
        if self.lock_keys.is_empty() {
            return None;
        }
        for (lock_key, access) in &touched.lock_keys {
            let Some((lock_key, state)) = self.lock_keys.get_key_value(lock_key) else {
                continue;
            };
            // Those in the queue wait for this holder as well.
            let is_behind = state.queue.first().is_some_and(|first| *first < place)
                && !state.holders.iter().any(|held| held.is_of(who));
            if is_behind || state.holders.iter().any(|held| !held.lets(who, *access)) {
                return Some(LockConflict::At(lock_key));
            }
        }
        let bars = |held: &GrantedLock| match who {
            LockRequester::Command => held.is_lock() && held.since < place,
            // Whoever may write there must come before or after the whole transaction.
            LockRequester::Attempt(_) => !held.is_of(who) && held.how != LockMode::Shared,
        };
        let mut spans = touched.spans.iter();
        spans.find_map(|(start, end)| {
            let mut inside = self.within(start, end);
            let (lock_key, _) = inside.find(|(_, state)| state.holders.iter().any(bars))?;
            Some(LockConflict::Within(lock_key))
        })
    }

    fn holders(&self, lock_key: &[u8]) -> std::slice::Iter<'_, GrantedLock> {
        let state = self.lock_keys.get(lock_key);
        state.map_or_default(|it| it.holders.iter())
    }

    /// The transactions that hold a lock key.
    pub fn attempts_at(&self, lock_key: &[u8]) -> impl Iterator<Item = Attempt> {
        self.holders(lock_key).filter_map(|held| match held.by {
            LockHolder::Attempt(attempt) => Some(attempt),
            LockHolder::Evaluation(_) | LockHolder::Chunks(_) => None,
        })
    }

    /// The first holder or waiting transaction that a request at `place` would wait for, and that `is_wanted`; with the request's
    /// lock key that leads there. The search goes on through waiting commands, to what they wait for.
    pub fn find_ahead(
        &self,
        touched: &AccessSet,
        place: u64,
        is_wanted: impl Fn(LockHolder) -> bool,
    ) -> Option<(Bytes, LockHolder)> {
        let (mut seen, mut open) = (BTreeSet::new(), Vec::new());
        for own in touched.lock_keys.keys() {
            open.push((own, place));
            while let Some((lock_key, place)) = open.pop() {
                let state = self.lock_keys.get(lock_key);
                let closed = self.closed.iter().filter(|it| it.has(lock_key));
                let closed = closed.map(|it| LockHolder::Attempt(it.by));
                let mut holders = self.holders(lock_key).map(|it| it.by).chain(closed);
                if let Some(holder) = holders.find(|it| is_wanted(*it)) {
                    return Some((own.clone(), holder));
                }
                for earlier in state.iter().flat_map(|it| it.queue.range(..place)) {
                    let waiting = &self.waiting[earlier];
                    match waiting.who {
                        LockRequester::Attempt(attempt)
                            if is_wanted(LockHolder::Attempt(attempt)) =>
                        {
                            return Some((own.clone(), LockHolder::Attempt(attempt)));
                        }
                        LockRequester::Command if seen.insert(earlier) => {
                            open.extend(waiting.touched.lock_keys.keys().map(|it| (it, *earlier)))
                        }
                        LockRequester::Attempt(_) | LockRequester::Command => {}
                    }
                }
            }
        }
        None
    }

    /// The transactions that have a request waiting.
    pub fn waiting_attempts(&self) -> impl Iterator<Item = Attempt> {
        self.waiting
            .values()
            .filter_map(|waiting| match waiting.who {
                LockRequester::Attempt(attempt) => waiting.request.as_ref().and(Some(attempt)),
                LockRequester::Command => None,
            })
    }

    /// The lock key that was last in the way of the request at `place`; empty = none.
    pub fn waited_for(&self, place: u64) -> Bytes {
        let waiting = self.waiting.get(&place);
        waiting.map_or_default(|it| it.behind.clone())
    }

    /// What others have closed where this request writes.
    fn closed_to(&self, who: LockRequester, touched: &AccessSet) -> Option<&SpanLock> {
        if self.closed.is_empty() {
            return None;
        }
        let writes = |closed: &&SpanLock| {
            let mut lock_keys = touched.lock_keys.iter();
            who != LockRequester::Attempt(closed.by)
                && lock_keys
                    .any(|(lock_key, access)| *access == LockAccess::Write && closed.has(lock_key))
        };
        self.closed.iter().find(writes)
    }

    fn within(&self, start: &Bytes, end: &Bytes) -> impl Iterator<Item = (&Bytes, &LockKeyState)> {
        let inside = self.lock_keys.range::<Bytes, _>(start..);
        inside.take_while(move |(lock_key, _)| end.is_empty() || *lock_key < end)
    }

    /// Lets a request wait until nothing that it touches is held, and all earlier requests for the same lock keys have had
    /// their turns. A request that has its turn keeps its place. `is_slow`: it will be slow, and write.
    pub fn wait(
        &mut self,
        request: W,
        who: LockRequester,
        place: u64,
        touched: AccessSet,
        is_slow: bool,
        now_ns: u64,
    ) {
        let place = self.place_for(place);
        for lock_key in touched.lock_keys.keys() {
            let state = self.lock_keys.entry(lock_key.clone()).or_default();
            state.queue.insert(place);
        }
        let waiting = self.waiting.entry(place);
        let waiting = waiting.or_insert_with(|| LockWaiter::new(who, now_ns));
        waiting.request = Some(request);
        waiting.is_slow |= is_slow;
        for (lock_key, access) in touched.lock_keys {
            waiting.touched.add(lock_key, access);
        }
        waiting.touched.spans = touched.spans;
        self.look_at(place);
    }

    /// Lets a command wait until it is [resumed](Self::resume), because of `lock_key`. It stands in no lock key's queue, so others pass it.
    /// Returns its place.
    pub fn suspend(&mut self, request: W, place: u64, lock_key: Bytes, now_ns: u64) -> u64 {
        let place = self.place_for(place);
        self.leave(place);
        let waiting = LockWaiter {
            request: Some(request),
            was_suspended: true,
            behind: lock_key,
            ..LockWaiter::new(LockRequester::Command, now_ns)
        };
        self.waiting.insert(place, waiting);
        place
    }

    /// The suspended request at `place` may go on.
    pub fn resume(&mut self, place: u64) {
        self.look_at(place);
    }

    /// Whether the request at `place` has been suspended.
    pub fn was_suspended(&self, place: u64) -> bool {
        self.waiting.get(&place).is_some_and(|it| it.was_suspended)
    }

    /// Notes whether the request at `place` may go on.
    fn look_at(&mut self, place: u64) {
        let Some(waiting) = self.waiting.get(&place).filter(|w| w.request.is_some()) else {
            return;
        };
        match self.find_obstacle(waiting.who, &waiting.touched, place) {
            None => drop(self.ready.insert(place)),
            // Found again when the lock key changes.
            Some(LockConflict::At(lock_key)) => {
                let lock_key = lock_key.clone();
                self.waiting.get_mut(&place).expect("just seen").behind = lock_key;
            }
            Some(LockConflict::Closed(_)) => drop(self.shut_out.insert(place)),
            Some(LockConflict::Within(lock_key)) => {
                let lock_key = lock_key.clone();
                let state = self.lock_keys.get_mut(&lock_key).expect("just seen");
                state.scans.push(place);
            }
        }
    }

    /// A holder or the first request of a lock key has gone.
    fn changed(&mut self, lock_key: &Bytes) {
        let Some(state) = self.lock_keys.get_mut(lock_key) else {
            return;
        };
        let scans = std::mem::take(&mut state.scans);
        let first = state.queue.first().copied();
        if state.is_idle() {
            self.lock_keys.remove(lock_key);
        }
        scans
            .into_iter()
            .chain(first)
            .for_each(|place| self.look_at(place));
    }

    fn first_ready(&self, may_be_slow: bool) -> Option<u64> {
        let mut ready = self.ready.iter();
        let fits = |place: &&u64| may_be_slow || !self.waiting[*place].is_slow;
        ready.find(fits).copied()
    }

    /// Whether a request may go on. `may_be_slow`: also one that will be slow, and write.
    pub fn has_turns(&self, may_be_slow: bool) -> bool {
        self.first_ready(may_be_slow).is_some()
    }

    /// The next request that may go on, in the order of arrival. [`end_turn`](Self::end_turn) must follow.
    pub fn next_turn(&mut self, may_be_slow: bool) -> Option<UnblockedRequest<W>> {
        while let Some(place) = self.first_ready(may_be_slow) {
            self.ready.remove(&place);
            // Since it was found ready, an earlier request may have come to wait for one of its lock keys as well.
            let waiting = &self.waiting[&place];
            if self
                .obstacle(waiting.who, &waiting.touched, place)
                .is_some()
            {
                self.look_at(place);
                continue;
            }
            let waiting = self.waiting.get_mut(&place).expect("just seen");
            let request = waiting.request.take().expect("only those are ready");
            return Some(UnblockedRequest { request, place });
        }
        None
    }

    /// What the request at `place` has touched so far.
    pub fn touched(&self, place: u64) -> Option<&AccessSet> {
        self.waiting.get(&place).map(|waiting| &waiting.touched)
    }

    /// Whether the request at `place` has waited as one that will be slow, and write.
    pub fn is_slow(&self, place: u64) -> bool {
        self.waiting.get(&place).is_some_and(|it| it.is_slow)
    }

    /// The request at `place` has had its turn. Unless it waits again, it gives up its place. Then the result says when
    /// it began to wait, monotonic ns, and for which lock key.
    pub fn end_turn(&mut self, place: u64) -> Option<(u64, Bytes)> {
        let over = self
            .waiting
            .get_mut(&place)
            .filter(|w| w.request.is_none())?;
        let wait = (over.since_ns, std::mem::take(&mut over.behind));
        self.leave(place);
        Some(wait)
    }

    /// Removes a request from all queues.
    fn leave(&mut self, place: u64) -> Option<W> {
        let waiting = self.waiting.remove(&place)?;
        self.ready.remove(&place);
        for lock_key in waiting.touched.lock_keys.keys() {
            if let Some(state) = self.lock_keys.get_mut(lock_key) {
                state.queue.remove(&place);
                self.changed(lock_key);
            }
        }
        waiting.request
    }

    /// `by` holds a lock key from now on, in this way.
    pub fn hold(&mut self, lock_key: Bytes, by: LockHolder, how: LockMode) {
        let since = self.next_place();
        let state = self.lock_keys.entry(lock_key).or_default();
        match state.holders.iter_mut().find(|held| held.by == by) {
            Some(held) => {
                held.how = how;
                held.since = since;
            }
            None => state.holders.push(GrantedLock { by, how, since }),
        }
    }

    /// `by` has scanned `[start, end)`: others may read there, and write when [`open`](Self::open) says so.
    pub fn close(&mut self, (start, end): (Bytes, Bytes), by: Attempt) {
        // The pages of a keyspace scan follow each other.
        let meets = |closed: &&mut SpanLock| {
            closed.by == by
                && closed.start <= start
                && (closed.end.is_empty() || start <= closed.end)
        };
        match self.closed.iter_mut().find(meets) {
            Some(closed) if closed.end.is_empty() => {}
            Some(closed) if end.is_empty() || end > closed.end => closed.end = end,
            Some(_) => {}
            None => self.closed.push(SpanLock { start, end, by }),
        }
    }

    /// What `by` has closed is open again.
    pub fn open(&mut self, by: Attempt) {
        let count = self.closed.len();
        self.closed.retain(|closed| closed.by != by);
        if self.closed.len() < count {
            let shut_out = std::mem::take(&mut self.shut_out);
            shut_out.into_iter().for_each(|place| self.look_at(place));
        }
    }

    /// Whether anything is [closed](Self::close).
    pub fn has_closed(&self) -> bool {
        !self.closed.is_empty()
    }

    /// Since when somebody has waited to write where `by` has closed, monotonic ns.
    pub fn shut_out_since(&self, by: Attempt) -> Option<u64> {
        self.closed.iter().find(|closed| closed.by == by)?;
        let waiting = self.shut_out.iter().filter_map(|at| self.waiting.get(at));
        waiting.map(|waiting| waiting.since_ns).min()
    }

    /// `by` holds these lock keys no longer.
    pub fn release<'u>(&mut self, by: LockHolder, lock_keys: impl IntoIterator<Item = &'u Bytes>) {
        for lock_key in lock_keys {
            if let Some(state) = self.lock_keys.get_mut(lock_key) {
                state.holders.retain(|held| held.by != by);
                self.changed(lock_key);
            }
        }
    }

    /// All transactions lose their holds, and all waiting requests their places. Returns the requests in the order of
    /// their arrival.
    pub fn forget_transactions(&mut self) -> Vec<W> {
        self.lock_keys.retain(|_, state| {
            state.queue.clear();
            state.scans.clear();
            state
                .holders
                .retain(|held| !matches!(held.by, LockHolder::Attempt(_)));
            !state.holders.is_empty()
        });
        self.ready.clear();
        self.closed.clear();
        self.shut_out.clear();
        let waiting = std::mem::take(&mut self.waiting).into_values();
        waiting.filter_map(|waiting| waiting.request).collect()
    }

    /// All locks of transactions on new values, with the numbers by which keyspace scans compare them.
    pub fn locks(&self) -> Vec<(Bytes, u64)> {
        let lock = |(lock_key, state): (&Bytes, &LockKeyState)| {
            let held = state.holders.iter().find(|held| held.is_lock())?;
            Some((lock_key.clone(), held.since))
        };
        self.lock_keys.iter().filter_map(lock).collect()
    }

    /// Since when somebody has waited for a lock key, monotonic ns.
    pub fn awaited_since(&self, lock_key: &Bytes) -> Option<u64> {
        let state = self.lock_keys.get(lock_key)?;
        let first = state.queue.first().into_iter().chain(state.scans.first());
        let since = first.filter_map(|place| Some(self.waiting.get(place)?.since_ns));
        since.min()
    }

    /// The lock key of a transaction that the request at `place` waits for, perhaps behind other requests.
    fn waits_for_transaction(&self, mut place: u64) -> Option<&Bytes> {
        loop {
            let waiting = self.waiting.get(&place)?;
            let obstacle = self.find_obstacle(waiting.who, &waiting.touched, place);
            let lock_key = match obstacle? {
                LockConflict::Closed(start) => return Some(start),
                obstacle => obstacle.lock_key(),
            };
            let state = &self.lock_keys[lock_key];
            if !state.holders.is_empty() {
                let is_attempt = |held: &GrantedLock| matches!(held.by, LockHolder::Attempt(_));
                return state.holders.iter().any(is_attempt).then_some(lock_key);
            }
            place = *state.queue.first().filter(|first| **first < place)?;
        }
    }

    /// All waiting requests. Their gateways should wait for the answers: only this table knows whether a queue moves.
    pub fn requests(&self) -> impl Iterator<Item = &W> {
        self.waiting.values().filter_map(|it| it.request.as_ref())
    }

    /// A transaction waits in a queue of another range, whose leader bounds that. So the queues behind it count as moving.
    pub fn note_progress(&mut self, holder: Attempt, now_ns: u64) {
        let behind = self
            .waiting
            .values_mut()
            .filter(|it| it.holder == Some(holder));
        behind.for_each(|it| it.moved_ns = Some(now_ns));
    }

    /// Removes the requests that have waited for one and the same transaction for `limit_ns`. So a queue that moves may be of any
    /// length. Returns them in the order of their arrival, each with a lock key that it has waited for.
    pub fn take_timed_out(
        &mut self,
        now_ns: u64,
        limit_ns: impl Fn(LockRequester) -> u64,
    ) -> Vec<(W, Bytes)> {
        let mut old = Vec::new();
        for place in Vec::from_iter(self.waiting.keys().copied()) {
            let Some(lock_key) = self.waits_for_transaction(place).cloned() else {
                continue;
            };
            let holder = self.attempts_at(&lock_key).next();
            let waiting = self.waiting.get_mut(&place).expect("just seen");
            if std::mem::replace(&mut waiting.holder, holder).is_some_and(|it| Some(it) != holder) {
                waiting.moved_ns = Some(now_ns);
            }
            if waiting.moved_ns.unwrap_or(waiting.since_ns) + limit_ns(waiting.who) <= now_ns {
                old.push((place, lock_key));
            }
        }
        self.take_all(old)
    }

    /// Removes the requests at these places. Each keeps what comes with its place.
    fn take_all<R>(&mut self, places: Vec<(u64, R)>) -> Vec<(W, R)> {
        let take = |(place, with)| Some((self.leave(place)?, with));
        places.into_iter().filter_map(take).collect()
    }

    /// Removes the commands that wait for a lock key of `holder`, and for which `reply` has one. Returns them with their replies.
    pub fn take_behind<R>(
        &mut self,
        holder: LockHolder,
        reply: impl Fn(&W) -> Option<R>,
    ) -> Vec<(W, R)> {
        let is_barred = |(lock_key, access): (&Bytes, &LockAccess)| {
            let mut holders = self.holders(lock_key);
            holders.any(|held| held.by == holder && !held.lets(LockRequester::Command, *access))
        };
        let answered = |(place, waiting): (&u64, &LockWaiter<W>)| {
            let reply = reply(waiting.request.as_ref()?)?;
            let mut lock_keys = waiting.touched.lock_keys.iter();
            lock_keys.any(is_barred).then_some((*place, reply))
        };
        self.take_all(self.waiting.iter().filter_map(answered).collect())
    }

    /// Removes the waiting requests of a transaction.
    pub fn take_requests_of(&mut self, attempt: Attempt) -> Vec<W> {
        let of = |waiting: &LockWaiter<W>| waiting.who == LockRequester::Attempt(attempt);
        let places = self.waiting.iter().filter(|(_, waiting)| of(waiting));
        let places: Vec<u64> = places.map(|(place, _)| *place).collect();
        let taken = places.into_iter().filter_map(|place| self.leave(place));
        taken.collect()
    }

    /// All waiting requests, in the order of their arrival.
    pub fn into_requests(self) -> impl Iterator<Item = W> {
        let waiting = self.waiting.into_values();
        waiting.filter_map(|waiting| waiting.request)
    }
}

#[cfg(test)]
mod tests;
