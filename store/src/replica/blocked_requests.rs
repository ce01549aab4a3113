//! Requests that wait until somebody writes a lock key, for blocking commands.
//!
//! The answer says only that something was written. Whoever gets it tries again, like anybody else. So nothing depends on
//! an answer that is lost, and a leader keeps the requests in memory only. Each write wakes the request whose client has
//! waited longest for the lock key. If that takes an element and leaves others, its own write wakes the next one. Requests may
//! stand in several [lines](WaitersToWake) for a lock key, as consumers of different groups of a stream do. Then one is woken in each.
//!
//! A woken client needs a round trip to take its element. Meanwhile the element is *promised*: a new request waits behind it, and is
//! woken by that client's write. So a client that pushes an element and then waits does not take it from those who were there before.
//! A command that [takes](LockKeyChange::Takes) without waiting, such as `LPOP`, is suspended until the promise ends. That happens once
//! to a command, and its [request stream](super::request_streams) keeps later ones behind it. Commands that only add never wait.
//!
//! A client may wait in several ranges. When one of them has woken it, its gateway [leaves](BlockedRequests::leave) the others. If one of
//! those has just woken it as well, it wakes the next client instead.
//!
//! A request waits for a second at most. Then its gateway asks again: the gateway may be gone, and the lock key may have moved to
//! another range.

use super::{LeaderState, ReceivedRequest};
use crate::payload::Writes;
use crate::watch;
use bytes::Bytes;
use rangekv_model::eval::{Evaluator, KeyWaitRequest, LockKeyChange, View, WOKEN, WaitersToWake};
use rangekv_model::tenants::{Tenant, TenantSet};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

/// A request waits so long, ns.
const WAITS_NS: u64 = 1_000_000_000;

/// A promise ends after so many ns. Its clients may be gone.
const PROMISES_NS: u64 = 500_000_000;

/// Requests that wait in one range, at most.
pub(super) const PARKED_MAX: usize = 1 << 16;

/// The time at which the client began to wait, in ns, and a number that no other request has.
type WaitOrder = (u64, u64);

/// A wait's name, for how many milliseconds its client has waited before, and its line.
pub(super) type WaitDescription = (Bytes, u64, WaitersToWake);

/// A request that waits.
struct BlockedRequest {
    waiter: ReceivedRequest,
    name: Bytes,
    lock_keys: Vec<u64>,
    tenant: Tenant,
    line: WaitersToWake,
}

/// Elements of a lock key are meant for woken clients of one line.
#[derive(Default)]
struct WakeupReservation {
    /// How many writes have woken somebody.
    count: u64,
    since_ns: u64,
    /// The write that is being evaluated [keeps](LockKeyChange::Keeps) the elements.
    is_kept: bool,
    /// The places in the lock table of the commands that wait for its end.
    suspended: Vec<u64>,
}

/// The names of requests that were woken, with the lock key and the line.
type WokenRequests = BTreeMap<Bytes, (u64, WaitersToWake)>;

/// The requests of blocking commands that wait at a leader for a key to be written.
#[derive(Default)]
pub(super) struct BlockedRequests {
    waiters: BTreeMap<WaitOrder, BlockedRequest>,
    /// By the lock key's hash and the line.
    lock_keys: BTreeMap<(u64, WaitersToWake), BTreeSet<WaitOrder>>,
    names: BTreeMap<Bytes, WaitOrder>,
    /// When each request began to wait here. Some are answered.
    since_ns: VecDeque<(u64, WaitOrder)>,
    /// `woken.1` has those of the second before.
    woken: (WokenRequests, WokenRequests),
    /// By the lock key's hash and the line. A promise ends with a write that wakes nobody and does not keep the elements, with a wait
    /// that finds the lock key empty, or after [`PROMISES_NS`].
    promises: BTreeMap<(u64, WaitersToWake), WakeupReservation>,
    /// The places of suspended commands whose promises have ended.
    to_resume: Vec<u64>,
    turned_ns: u64,
    last: u64,
}

impl BlockedRequests {
    /// Whether nobody waits, and nothing is promised.
    pub fn is_empty(&self) -> bool {
        self.waiters.is_empty() && self.promises.is_empty()
    }

    /// Takes in what an evaluation has asked for about these lock keys. Returns the wait, unless the request is to be answered now.
    fn decide(
        &mut self,
        parking: KeyWaitRequest,
        lock_keys: &[Bytes],
        now_ns: u64,
    ) -> Option<WaitDescription> {
        match parking {
            KeyWaitRequest::Leave(name) => {
                self.leave(&name, now_ns);
                None
            }
            KeyWaitRequest::Wait {
                name,
                waited_ms,
                line,
                found,
            } => {
                if !self.are_promised(&found, line) {
                    return None;
                }
                let is_empty = |lock_key: &&Bytes| found.iter().all(|(full, _)| full != *lock_key);
                for lock_key in lock_keys.iter().filter(is_empty) {
                    self.end_promise((watch::hash(lock_key), line));
                }
                Some((name, waited_ms, line))
            }
        }
    }

    fn end_promise(&mut self, place: (u64, WaitersToWake)) {
        let ended = self.promises.remove(&place);
        self.to_resume
            .extend(ended.into_iter().flat_map(|it| it.suspended));
    }

    /// Whether clients of this line that have come before will take so many elements of these lock keys.
    fn are_promised(&self, found: &[(Bytes, u64)], line: WaitersToWake) -> bool {
        found.iter().all(|(lock_key, size)| {
            let place = (watch::hash(lock_key), line);
            let promised = self.promises.get(&place);
            promised.is_some_and(|it| it.count >= *size || self.lock_keys.contains_key(&place))
        })
    }

    /// How many requests wait.
    pub fn len(&self) -> usize {
        self.waiters.len()
    }

    /// Lets a request wait for writes to lock keys of these hashes, which are of one tenant. Its client has waited for `waited_ms` before.
    pub fn wait(
        &mut self,
        waiter: ReceivedRequest,
        (name, waited_ms, line): WaitDescription,
        (tenant, lock_keys): (Tenant, Vec<u64>),
        now_ns: u64,
    ) {
        self.last += 1;
        let began_ns = now_ns.saturating_sub(waited_ms.saturating_mul(1_000_000));
        let turn = (began_ns, self.last);
        for lock_key in &lock_keys {
            self.lock_keys
                .entry((*lock_key, line))
                .or_default()
                .insert(turn);
        }
        self.names.insert(name.clone(), turn);
        self.since_ns.push_back((now_ns, turn));
        let parked = BlockedRequest {
            waiter,
            name,
            lock_keys,
            tenant,
            line,
        };
        self.waiters.insert(turn, parked);
    }

    fn take(&mut self, turn: WaitOrder) -> Option<BlockedRequest> {
        let parked = self.waiters.remove(&turn)?;
        self.names.remove(&parked.name);
        for lock_key in &parked.lock_keys {
            let place = (*lock_key, parked.line);
            if let Some(queue) = self.lock_keys.get_mut(&place) {
                queue.remove(&turn);
                if queue.is_empty() {
                    self.lock_keys.remove(&place);
                }
            }
        }
        Some(parked)
    }

    /// These lock keys are written: wakes all who read each, and the first of every other line.
    fn wake(&mut self, lock_keys: impl Iterator<Item = u64>, now_ns: u64) {
        for lock_key in lock_keys {
            let promised = self.promises.range(lines_of(lock_key)).map(|it| *it.0);
            let waiting = self.lock_keys.range(lines_of(lock_key)).map(|it| *it.0);
            for line in BTreeSet::from_iter(waiting.chain(promised)) {
                self.wake_line(line, now_ns);
            }
        }
        if self.is_empty() {
            self.woken = Default::default();
        }
    }

    /// Any lock key of these tenants may be written: wakes all their clients. Those end the promises when they find nothing.
    fn wake_all(&mut self, tenants: &TenantSet) {
        let own = self.waiters.iter();
        let own = own.filter(|(_, it)| tenants.contains(it.tenant));
        for turn in Vec::from_iter(own.map(|(turn, _)| *turn)) {
            let parked = self.take(turn).expect("just seen");
            parked.waiter.complete(Ok(WOKEN));
        }
    }

    fn wake_line(&mut self, place: (u64, WaitersToWake), now_ns: u64) {
        let (_, line) = place;
        let most = if line == WaitersToWake::All {
            usize::MAX
        } else {
            1
        };
        let queue = self.lock_keys.get(&place).into_iter().flatten();
        let turns: Vec<WaitOrder> = queue.take(most).copied().collect();
        let promise = self.promises.get_mut(&place);
        let is_kept = promise.is_some_and(|it| std::mem::take(&mut it.is_kept));
        if turns.is_empty() && !is_kept {
            self.end_promise(place);
        } else if !turns.is_empty() && line != WaitersToWake::All {
            let new = || WakeupReservation {
                since_ns: now_ns,
                ..WakeupReservation::default()
            };
            self.promises.entry(place).or_insert_with(new).count += 1;
        }
        for turn in turns {
            let Some(parked) = self.take(turn) else {
                continue;
            };
            if line != WaitersToWake::All {
                self.woken.0.insert(parked.name, place);
            }
            parked.waiter.complete(Ok(WOKEN));
        }
    }

    /// The client of this wait no longer needs an answer.
    fn leave(&mut self, name: &Bytes, now_ns: u64) {
        if let Some(parked) = self.names.get(name).copied().and_then(|at| self.take(at)) {
            parked.waiter.complete(Ok(Bytes::from_static(b":0\r\n")));
            return;
        }
        let woken = self.woken.0.remove(name);
        if let Some(place) = woken.or_else(|| self.woken.1.remove(name)) {
            self.wake_line(place, now_ns);
        }
    }

    /// Answers the requests that have waited long enough, and ends old promises.
    fn tick(&mut self, now_ns: u64) {
        let is_over = |(since_ns, _): &mut (u64, WaitOrder)| now_ns >= *since_ns + WAITS_NS;
        while let Some((_, turn)) = self.since_ns.pop_front_if(is_over) {
            if let Some(parked) = self.take(turn) {
                parked.waiter.complete(Ok(Bytes::from_static(b":0\r\n")));
            }
        }
        let old = self
            .promises
            .iter()
            .filter(|(_, it)| now_ns >= it.since_ns + PROMISES_NS);
        for place in old.map(|(place, _)| *place).collect::<Vec<_>>() {
            // Those who have waited behind a promise find out whether it was kept.
            self.wake_line(place, now_ns);
            self.end_promise(place);
        }
        if now_ns >= self.turned_ns + WAITS_NS {
            self.turned_ns = now_ns;
            self.woken.1 = std::mem::take(&mut self.woken.0);
        }
    }

    /// All requests.
    pub fn into_waiters(self) -> impl Iterator<Item = ReceivedRequest> {
        self.waiters.into_values().map(|parked| parked.waiter)
    }
}

fn lines_of(lock_key: u64) -> RangeInclusive<(u64, WaitersToWake)> {
    (lock_key, WaitersToWake::All)..=(lock_key, WaitersToWake::One(u64::MAX))
}

impl LeaderState {
    /// Lock keys of these hashes are written.
    pub(super) fn wake(&mut self, lock_keys: impl Iterator<Item = u64>) {
        // Most often nobody waits.
        if !self.parked.is_empty() {
            self.parked.wake(lock_keys, self.active_ns);
            self.resume();
        }
    }

    /// Any lock key of these tenants may be written.
    pub(super) fn wake_all(&mut self, tenants: &TenantSet) {
        self.parked.wake_all(tenants);
    }

    /// See [`BlockedRequests::decide`].
    pub(super) fn decide_wait(
        &mut self,
        parking: KeyWaitRequest,
        lock_keys: &[Bytes],
    ) -> Option<WaitDescription> {
        let wait = self.parked.decide(parking, lock_keys, self.active_ns);
        self.resume();
        wait
    }

    /// See [`BlockedRequests::tick`].
    pub(super) fn tick_waits(&mut self, now_ns: u64) {
        self.parked.tick(now_ns);
        self.resume();
    }

    /// Takes in the writes that a command has evaluated over `view`. Suspends it if it takes promised elements, and otherwise returns
    /// its request.
    #[inline]
    pub(super) fn heed_promises(
        &mut self,
        waiter: ReceivedRequest,
        evaluated: (&dyn Evaluator, &Bytes),
        view: &dyn View,
        writes: &Writes,
    ) -> Option<ReceivedRequest> {
        if self.parked.promises.is_empty() {
            return Some(waiter);
        }
        self.heed_open_promises(waiter, evaluated, view, writes)
    }

    #[cold]
    fn heed_open_promises(
        &mut self,
        waiter: ReceivedRequest,
        (model, command): (&dyn Evaluator, &Bytes),
        view: &dyn View,
        writes: &Writes,
    ) -> Option<ReceivedRequest> {
        let promises = &mut self.parked.promises;
        let mut lock_keys: Vec<Bytes> = writes
            .keys()
            .map(|key| key.slice(..model.lock_key(key).len()))
            .collect();
        lock_keys.dedup();
        let classify = |lock_key: Bytes| {
            let (place, _) = promises.range(lines_of(watch::hash(&lock_key))).next()?;
            let before = view.get(&lock_key);
            let after = writes.get(&lock_key).unwrap_or(&before).clone();
            let change = model.change(command, &lock_key, [before, after]);
            Some((change, *place, lock_key))
        };
        let changes: Vec<_> = lock_keys.into_iter().filter_map(classify).collect();
        // Without a request stream, later commands of its connection would pass it.
        let (request_stream, place) = (waiter.request.request_stream, waiter.place);
        let may_wait = request_stream.connection().is_some() && !self.table.was_suspended(place);
        let taken = changes
            .iter()
            .find(|(change, ..)| *change == LockKeyChange::Takes);
        if let Some((_, promised, lock_key)) = taken.filter(|_| may_wait) {
            let place = self
                .table
                .suspend(waiter, place, lock_key.clone(), self.active_ns);
            self.request_streams.stall(request_stream, place);
            let promise = promises.get_mut(promised).expect("just seen");
            promise.suspended.push(place);
            return None;
        }
        for (change, (hash, _), lock_key) in changes {
            let lines = self.parked.promises.range_mut(lines_of(hash));
            match change {
                LockKeyChange::Keeps => {
                    lines.for_each(|(_, it)| it.is_kept = writes.contains_key(&lock_key))
                }
                LockKeyChange::Serves => {
                    let places: Vec<_> = lines.map(|(place, _)| *place).collect();
                    places
                        .into_iter()
                        .for_each(|place| self.parked.end_promise(place));
                }
                LockKeyChange::Takes | LockKeyChange::Other => {}
            }
        }
        // A woken client passes its turn on if it leaves the lock key's metadata record alone. It may have taken its element from another lock key,
        // have put it back, or have failed. It has one turn, however often it names the lock key.
        let spared = |lock_key: &Bytes| !writes.contains_key(lock_key);
        for lock_key in BTreeSet::from_iter(model.named(command).into_iter().filter(spared)) {
            let lines = self.parked.promises.range(lines_of(watch::hash(&lock_key)));
            let places = Vec::from_iter(lines.map(|(place, _)| *place));
            let record = places.first().map(|_| view.get(&lock_key));
            // A mere read of an empty lock key is not the woken client's turn.
            let record = record.filter(|it| it.is_some() || !writes.is_empty());
            let change = record.map(|it| model.change(command, &lock_key, [it.clone(), it]));
            if change == Some(LockKeyChange::Other) {
                for place in places {
                    self.parked.wake_line(place, self.active_ns);
                }
            }
        }
        self.resume();
        Some(waiter)
    }

    fn resume(&mut self) {
        for place in self.parked.to_resume.drain(..) {
            self.table.resume(place);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use rangekv_proto::{
        EvaluatorId, RangeId, ReplySink, Request, RequestBody, RequestStreamTag, Response,
        TraceMark,
    };
    use std::sync::Arc;

    /// The tokens of the requests that were answered, each with 1 if it was woken, else 0.
    #[derive(Default)]
    struct Answers(Mutex<Vec<(u64, u8)>>);

    impl ReplySink for Answers {
        fn complete(&self, token: u64, response: Response) {
            let is_woken = response.expect("an answer") == WOKEN;
            self.0.lock().push((token, is_woken.into()));
        }

        fn at_work(&self, _: u64) {}
    }

    const READS: WaitersToWake = WaitersToWake::All;
    const TAKES: WaitersToWake = WaitersToWake::One(0);
    const OTHER: WaitersToWake = WaitersToWake::One(1);

    struct World {
        parked: BlockedRequests,
        answers: Arc<Answers>,
    }

    impl World {
        fn wait(
            &mut self,
            token: u64,
            waited_ms: u64,
            line: WaitersToWake,
            lock_keys: &[u64],
            now_ms: u64,
        ) {
            let request = Request {
                range: RangeId(2),
                version: 1,
                term: 1,
                mark: TraceMark::NONE,
                request_stream: RequestStreamTag::NONE,
                body: RequestBody::Command {
                    evaluator: EvaluatorId::REDIS,
                    read_only: true,
                    command: Bytes::new(),
                },
            };
            let waiter = ReceivedRequest {
                request,
                sink: self.answers.clone(),
                token,
                place: u64::MAX,
            };
            let how = (name(token), waited_ms, line);
            let lock_keys = (None, lock_keys.to_vec());
            self.parked.wait(waiter, how, lock_keys, now_ms * 1_000_000);
        }

        fn answers(&self) -> Vec<(u64, u8)> {
            std::mem::take(&mut self.answers.0.lock())
        }
    }

    fn name(token: u64) -> Bytes {
        token.to_string().into()
    }

    fn world() -> World {
        World {
            parked: BlockedRequests::default(),
            answers: Arc::default(),
        }
    }

    #[test]
    fn who_has_waited_longest_is_woken_first_and_readers_always() {
        let mut world = world();
        world.wait(1, 0, TAKES, &[7], 10_000);
        world.wait(2, 3_000, TAKES, &[7, 8], 10_100);
        world.wait(3, 0, READS, &[7], 10_200);
        world.wait(4, 9_000, READS, &[7], 10_300);
        world.wait(5, 0, OTHER, &[7], 10_400);
        world.wait(6, 0, OTHER, &[7], 10_500);
        world.parked.wake([7].into_iter(), 0);
        assert_eq!(world.answers(), [(4, 1), (3, 1), (2, 1), (5, 1)]);
        world.parked.wake([8].into_iter(), 0);
        assert_eq!(world.answers(), []);
        world.parked.wake([7].into_iter(), 0);
        assert_eq!(world.answers(), [(1, 1), (6, 1)]);
        world.parked.wake([7].into_iter(), 0);
        assert!(world.parked.is_empty() && world.parked.lock_keys.is_empty());
        assert!(world.parked.names.is_empty());
    }

    #[test]
    fn who_leaves_hands_on_what_it_was_woken_for() {
        let mut world = world();
        for token in [1, 2, 3] {
            world.wait(token, 0, TAKES, &[7], 0);
        }
        world.parked.leave(&name(2), 0);
        assert_eq!(world.answers(), [(2, 0)]);
        world.parked.wake([7].into_iter(), 0);
        assert_eq!(world.answers(), [(1, 1)]);
        world.parked.leave(&name(1), 0);
        assert_eq!(world.answers(), [(3, 1)], "the element is still there");
        world.parked.leave(&name(1), 0);
        assert_eq!(world.answers(), []);
    }

    #[test]
    fn a_new_client_waits_behind_those_who_were_woken() {
        let (mut world, lock_key) = (world(), Bytes::from("q"));
        let hash = watch::hash(&lock_key);
        let waits = |world: &World, size| {
            world
                .parked
                .are_promised(&[(lock_key.clone(), size)], TAKES)
        };
        assert!(!waits(&world, 1));
        world.wait(1, 0, TAKES, &[hash], 0);
        world.wait(2, 0, TAKES, &[hash], 0);
        world.parked.wake([hash].into_iter(), 0);
        assert!(
            waits(&world, 1) && waits(&world, 5),
            "the second is before it"
        );
        world.parked.wake([hash].into_iter(), 0);
        assert!(waits(&world, 2) && !waits(&world, 3));
        world.wait(3, 0, TAKES, &[hash], 0);
        // Neither takes its element.
        world.parked.tick(PROMISES_NS);
        assert_eq!(world.answers(), [(1, 1), (2, 1), (3, 1)]);
        assert!(!waits(&world, 1));
    }

    #[test]
    fn a_wait_ends_after_a_second() {
        let mut world = world();
        world.wait(1, 5_000, TAKES, &[7], 10_000);
        world.wait(2, 0, TAKES, &[7], 10_500);
        world.parked.tick(10_999 * 1_000_000);
        assert_eq!(world.answers(), []);
        world.parked.tick(11_000 * 1_000_000);
        assert_eq!(world.answers(), [(1, 0)]);
        world.parked.wake([7].into_iter(), 0);
        world.parked.tick(12_000 * 1_000_000);
        assert_eq!(world.answers(), [(2, 1)]);
    }
}
