//! Assigns replicas to secondary workers, so that a store can use several cores.
//!
//! The worker stays the owner of all replicas, and takes in all events. A [`SecondaryWorker`] is a worker on another thread that
//! has been assigned some replicas. It does only *plain* work: it evaluates requests, appends and acknowledges entries that
//! write data, and applies them. All workers share the log and the state engine.
//!
//! For everything else the worker takes all assigned replicas back: for a tick, an election, a snapshot, a split, a
//! merge or a change of members. It assigns them again after that round. So the code for those cases always sees the
//! whole store.
//!
//! Invariants:
//! - one-holder: a replica is with one worker at a time, and changes hands only between that worker's rounds.
//! - assignments-keep-order: events for a range are handled in the order in which they came. Those that a secondary worker has not
//!   handled come back with the replica, before all later ones.
//! - assignments-are-plain: an assigned replica has no admin entry to apply, and nothing that it gets changes its term, its members
//!   or its bounds. Nothing is assigned while a merge or a snapshot is under way.
//! - assignments-go-forward: a replica never sees an earlier time than before, nor a number for seeds and read contexts twice.
//! - assignments-end: a secondary worker stops when the time by a majority's clocks is stale. The worker ticks only with all replicas, so
//!   a secondary worker that hangs silences the store.

use super::{STALL_NS, Worker};
use crate::event::{ClockReading, Event};
use crate::payload;
use crate::replica::Replica;
use crate::wire::{self, EnvelopePayload, RaftEnvelope};
use parking_lot::{Mutex, MutexGuard};
use raft::eraftpb::MessageType;
use rangekv_proto::{RangeId, ReplicaId, RequestBody};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The ranges are dealt out anew after so many ticks.
const DEAL_TICKS: u64 = 10;
/// To take in events and pass them on is one part in so many of all work.
const DISPATCH_SHARE: u64 = 4;
/// An append counts as much as a request for each so many bytes.
const REQUEST_BYTES: usize = 512;

/// A worker on another thread that does the plain work of the replicas assigned to it.
pub struct SecondaryWorker {
    /// Held for a whole round. Taken before `mail`.
    worker: Mutex<Worker>,
    mail: Mutex<WaitingEvents>,
}

/// Events that have left the driver's mailbox, and still count for its bounds.
#[derive(Default)]
pub(super) struct WaitingEvents {
    events: Vec<Event>,
    /// Of the commands among them.
    bytes: usize,
    /// No round begins from then on, monotonic ns; 0 = nothing is assigned.
    until_ns: u64,
}

impl WaitingEvents {
    fn insert(&mut self, at: usize, events: Vec<Event>) {
        let bytes = |event: &Event| match event {
            Event::Request { request, .. } => match &request.body {
                RequestBody::Txn(message) => message.len(),
                body => body.command().map_or(0, |(.., command)| command.len()),
            },
            _ => 0,
        };
        self.bytes += events.iter().map(bytes).sum::<usize>();
        self.events.splice(at..at, events);
    }

    pub fn append(&mut self, events: Vec<Event>) {
        self.insert(self.events.len(), events);
    }

    pub fn take(&mut self) -> Vec<Event> {
        self.bytes = 0;
        std::mem::take(&mut self.events)
    }
}

/// One round of a secondary worker. The owner can't take the secondary worker's replicas back until this is dropped.
pub struct AssignedRound<'a> {
    /// To be driven like any worker: it handles the events, and then runs a round.
    pub worker: MutexGuard<'a, Worker>,
    /// What has come for it.
    pub events: Vec<Event>,
    /// The time after they came.
    pub now: ClockReading,
}

impl SecondaryWorker {
    /// Begins a round; `None` if there is nothing to do. Then [`Worker::take_called`] names this secondary worker when there is.
    pub fn turn(&self, clock: impl FnOnce() -> ClockReading) -> Option<AssignedRound<'_>> {
        let worker = self.worker.lock();
        let mut mail = self.mail.lock();
        let now = clock();
        // assignments-end
        if now.mono_ns >= mail.until_ns || mail.events.is_empty() && !worker.has_work() {
            return None;
        }
        let events = mail.take();
        Some(AssignedRound {
            worker,
            events,
            now,
        })
    }

    /// Puts events back that `turn` had no time for.
    pub fn put_back(&self, _turn: &AssignedRound<'_>, events: Vec<Event>) {
        if !events.is_empty() {
            self.mail.lock().insert(0, events);
        }
    }
}

/// An assigned replica.
struct AssignedReplica {
    secondary: usize,
    replica: ReplicaId,
    term: u64,
}

/// The first worker's record of its secondary workers.
#[derive(Default)]
pub(super) struct WorkerAssignments {
    secondaries: Vec<Arc<SecondaryWorker>>,
    /// So many secondary workers, from number 0 on, get assignments.
    wanted: usize,
    assigned: BTreeMap<RangeId, AssignedReplica>,
    /// Secondary workers that have assignments.
    holders: BTreeSet<usize>,
    /// When they stop, monotonic ns (assignments-end).
    until_ns: u64,
    /// Which secondary worker is to have which range.
    deal: BTreeMap<RangeId, usize>,
    /// The tick from which on the ranges are dealt out anew.
    deal_at: u64,
    /// The work for each range since the last deal, in requests.
    work: BTreeMap<RangeId, u64>,
    /// Secondary workers that have got work.
    called: BTreeSet<usize>,
}

impl WorkerAssignments {
    pub fn is_empty(&self) -> bool {
        self.assigned.is_empty()
    }

    /// The secondary workers that have assignments. Waits for the end of each one's round.
    pub fn workers(&self) -> impl Iterator<Item = MutexGuard<'_, Worker>> {
        let holders = self.holders.iter();
        holders.map(|number| self.secondaries[*number].worker.lock())
    }

    /// Gives each range to the worker with the least work so far, the busiest range first.
    fn deal_out(&mut self) {
        let mut ranges: Vec<_> = std::mem::take(&mut self.work).into_iter().collect();
        ranges.sort_by_key(|(_, work)| Reverse(*work));
        // The last one is the owner's.
        let mut sums = vec![0; self.wanted];
        sums.push(ranges.iter().map(|(_, work)| work).sum::<u64>() / (DISPATCH_SHARE - 1));
        self.deal.clear();
        for (range, work) in ranges {
            let least = (0..sums.len()).min_by_key(|number| sums[*number]);
            let least = least.expect("the owner is there");
            sums[least] += work;
            if least < self.wanted {
                self.deal.insert(range, least);
            }
        }
    }
}

impl Worker {
    /// Adds a secondary worker. Secondary workers are numbered from 0. A driver that has some passes all events through
    /// [`sort`](Self::sort), and calls [`assign`](Self::assign) after each round.
    pub fn add_secondary_worker(
        &mut self,
        prepare: impl FnOnce(&mut Worker),
    ) -> Arc<SecondaryWorker> {
        let mut worker = Worker {
            is_secondary: true,
            next_tick_ns: u64::MAX,
            applying: self.applying.clone(),
            ..Worker::new(
                self.config.clone(),
                Box::new(|_| unreachable!("a secondary worker neither ticks nor makes replicas")),
                self.engine.clone(),
                self.log.clone(),
                self.shared.clone(),
                self.evaluators.clone(),
            )
        };
        prepare(&mut worker);
        let secondary = Arc::new(SecondaryWorker {
            worker: Mutex::new(worker),
            mail: Mutex::default(),
        });
        self.assignments.secondaries.push(secondary.clone());
        secondary
    }

    /// Shares the work with the first `count` secondary workers, beginning within two ticks. With 0, the next
    /// [`sort`](Self::sort) takes all assigned replicas back.
    pub fn use_secondary_workers(&mut self, count: usize) {
        assert!(
            count <= self.assignments.secondaries.len(),
            "{count} secondary workers"
        );
        self.assignments.wanted = count;
        self.assignments.deal.clear();
        self.assignments.deal_at = self.ticks + 2;
        self.shared.metrics.workers.set(count as u64 + 1);
    }

    /// Whether this worker shares its log with others now. It should then not wait for a sync unless it must.
    pub fn shares_log(&self) -> bool {
        self.is_secondary || self.assignments.wanted > 0
    }

    /// The secondary workers that have got work since the last call.
    pub fn take_called(&mut self) -> BTreeSet<usize> {
        std::mem::take(&mut self.assignments.called)
    }

    /// Whether there are such secondary workers.
    pub fn has_called(&self) -> bool {
        !self.assignments.called.is_empty()
    }

    /// Calls the secondary workers that have work left, for a driver that has let each run one round only. Waits for their rounds.
    pub fn call_unfinished(&mut self) {
        let assignments = &mut self.assignments;
        let has_work = |number: &&usize| {
            let secondary = &assignments.secondaries[**number];
            secondary.worker.lock().has_work() || !secondary.mail.lock().events.is_empty()
        };
        assignments
            .called
            .extend(assignments.holders.iter().filter(has_work));
    }

    /// Passes events for assigned replicas on, and leaves the others in `events`. If one of them needs the whole store, all
    /// assigned replicas come back instead, and their events are added. Waits for the secondary workers' rounds then. Returns the
    /// time for the next round: `now`, or later if a secondary worker has had a round since.
    #[must_use]
    pub fn sort(&mut self, now: ClockReading, events: &mut Vec<Event>) -> ClockReading {
        if self.assignments.wanted == 0 && self.assignments.is_empty() {
            return now;
        }
        self.open_frames(now, events);
        events.iter().for_each(|event| self.count_work(event));
        if self.assignments.is_empty() {
            return now;
        }
        let until_ns = self.next_tick_ns.min(self.assignments.until_ns);
        let goes_on = self.assignments.wanted > 0 && now.mono_ns < until_ns && self.is_calm();
        if goes_on && events.iter().all(|event| self.is_plain_event(event)) {
            self.pass_on(events);
            return now;
        }
        // assignments-keep-order
        events.splice(..0, self.take_back());
        now.max(self.latest)
    }

    /// The events that secondary workers have yet to begin with or that wait at a barrier, and the bytes of the commands among them.
    pub fn passed_on(&self) -> (usize, usize) {
        let holders = self.assignments.holders.iter();
        let held = self.barrier.as_ref().map(|it| &it.waiting);
        let held = held.map_or((0, 0), |it| (it.events.len(), it.bytes));
        holders.fold(held, |(events, bytes), number| {
            let mail = self.assignments.secondaries[*number].mail.lock();
            (events + mail.events.len(), bytes + mail.bytes)
        })
    }

    /// Replaces each frame by its messages.
    fn open_frames(&mut self, now: ClockReading, events: &mut Vec<Event>) {
        for event in std::mem::replace(events, Vec::with_capacity(events.len())) {
            let opened = match &event {
                Event::Raft { from, envelopes } => {
                    Some(*from).zip(wire::decode(envelopes.clone()).ok())
                }
                _ => None,
            };
            let Some((from, envelopes)) = opened else {
                events.push(event);
                continue;
            };
            self.heard(now, from);
            let message = |envelope| Event::Message { from, envelope };
            events.extend(envelopes.into_iter().map(message));
        }
    }

    fn count_work(&mut self, event: &Event) {
        let (range, work) = match event {
            Event::Request { request, .. } => (request.range, 1),
            Event::Message { envelope, .. } => match &envelope.payload {
                EnvelopePayload::Raft(message) if !message.entries.is_empty() => {
                    let bytes: usize = message.entries.iter().map(|e| e.data.len()).sum();
                    (envelope.range, 1 + bytes / REQUEST_BYTES)
                }
                _ => return,
            },
            _ => return,
        };
        *self.assignments.work.entry(range).or_default() += work as u64;
    }

    /// Whether nothing is under way that concerns several replicas (assignments-are-plain).
    fn is_calm(&self) -> bool {
        self.attending.is_empty()
            && self.installing.is_empty()
            && self.after_sync.is_empty()
            && self.barrier.is_none()
            && !self.draining
    }

    /// Whether an event concerns one replica alone, and leaves it as it is except for its data (assignments-are-plain).
    fn is_plain_event(&self, event: &Event) -> bool {
        match event {
            Event::Request { request, .. } => {
                !matches!(request.body, RequestBody::Admin(_))
                    && self.replica_and_term(request.range).is_some()
            }
            Event::Message { envelope, .. } => self.is_plain_message(envelope),
            Event::Synced { .. } | Event::Evaluated(_) | Event::EntriesRead(_) => true,
            _ => false,
        }
    }

    fn is_plain_message(&self, envelope: &RaftEnvelope) -> bool {
        use MessageType::{MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse};
        match &envelope.payload {
            EnvelopePayload::Raft(message) => {
                let kind = message.get_msg_type();
                matches!(
                    kind,
                    MsgAppend | MsgAppendResponse | MsgHeartbeat | MsgHeartbeatResponse
                ) && self.replica_and_term(envelope.range) == Some((envelope.to, message.term))
                    && message.entries.iter().all(payload::is_plain)
            }
            EnvelopePayload::Quiesce(_) | EnvelopePayload::Wake => {
                !self.assignments.assigned.contains_key(&envelope.range)
            }
            _ => false,
        }
    }

    /// The id and the term of this store's replica of `range`, wherever it is.
    fn replica_and_term(&self, range: RangeId) -> Option<(ReplicaId, u64)> {
        match self.assignments.assigned.get(&range) {
            Some(assignment) => Some((assignment.replica, assignment.term)),
            None => self.replicas.get(&range).map(|r| (r.id, r.raw.raft.term)),
        }
    }

    fn pass_on(&mut self, events: &mut Vec<Event>) {
        let assignments = &mut self.assignments;
        let mut passed: Vec<Vec<Event>> =
            assignments.secondaries.iter().map(|_| Vec::new()).collect();
        for event in std::mem::take(events) {
            let range = match &event {
                Event::Request { request, .. } => Some(request.range),
                Event::Message { envelope, .. } => Some(envelope.range),
                Event::Evaluated(evaluated) => Some(evaluated.range),
                Event::EntriesRead(read) => Some(read.range),
                _ => None,
            };
            if let Event::Synced { sequence, .. } = event {
                for number in &assignments.holders {
                    passed[*number].push(Event::Durable(sequence));
                }
            }
            match range.and_then(|range| assignments.assigned.get(&range)) {
                Some(assignment) => passed[assignment.secondary].push(event),
                None => events.push(event),
            }
        }
        for (number, passed) in passed.into_iter().enumerate() {
            if !passed.is_empty() {
                assignments.secondaries[number].mail.lock().append(passed);
                assignments.called.insert(number);
            }
        }
    }

    /// Takes all assigned replicas back. Returns the events that the secondary workers have not handled.
    fn take_back(&mut self) -> Vec<Event> {
        let holders = std::mem::take(&mut self.assignments.holders).into_iter();
        let holders: Vec<_> = holders
            .map(|n| self.assignments.secondaries[n].clone())
            .collect();
        // First all are told, so that their rounds end at the same time.
        for secondary in &holders {
            secondary.mail.lock().until_ns = 0;
        }
        let mut events = Vec::new();
        for secondary in holders {
            let mut worker = secondary.worker.lock();
            while let Some(range) = worker.replicas.keys().next().copied() {
                worker.hand_over(range, self);
            }
            // A large write may be under way. Messages may wait for the next round.
            self.attending.append(&mut worker.attending);
            self.outbox.append(&mut worker.outbox);
            worker.poked = false;
            worker.staged_before.clear();
            events.extend(secondary.mail.lock().take());
        }
        self.assignments.assigned.clear();
        events
    }

    /// Assigns replicas to secondary workers, if none is assigned. To be called when the messages of a round have been sent.
    pub fn assign(&mut self) {
        if self.assignments.wanted == 0 || !self.assignments.is_empty() {
            return;
        }
        if self.ticks >= self.assignments.deal_at {
            self.assignments.deal_at = self.ticks + DEAL_TICKS;
            self.assignments.deal_out();
        }
        if !self.is_calm() {
            return;
        }
        self.assignments.until_ns = self.reckoned_ns + STALL_NS;
        for number in 0..self.assignments.wanted {
            let dealt = self
                .assignments
                .deal
                .iter()
                .filter(|(_, to)| **to == number);
            let dealt = dealt.filter_map(|(range, _)| self.replicas.get(range));
            let assignment = |r: &Replica| AssignedReplica {
                secondary: number,
                replica: r.id,
                term: r.raw.raft.term,
            };
            let assignments = dealt.filter(|r| r.may_be_assigned());
            let assignments: Vec<_> = assignments.map(|r| (r.range, assignment(r))).collect();
            if assignments.is_empty() {
                continue;
            }
            let secondary = self.assignments.secondaries[number].clone();
            let mut worker = secondary.worker.lock();
            worker.full_stores.clone_from(&self.full_stores);
            worker.config.timing = self.config.timing;
            for (range, assignment) in assignments {
                self.hand_over(range, &mut worker);
                self.assignments.assigned.insert(range, assignment);
            }
            secondary.mail.lock().until_ns = self.assignments.until_ns;
            self.assignments.holders.insert(number);
            if worker.has_work() {
                self.assignments.called.insert(number);
            }
        }
    }

    /// Moves an awake replica to another worker, with all that this one has noted of it (one-holder).
    fn hand_over(&mut self, range: RangeId, to: &mut Worker) {
        assert!(
            !self.in_round && !to.in_round,
            "an assignment within a round"
        );
        let replica = self.replicas.remove(&range).expect("it is here");
        to.replicas.insert(range, replica);
        for (from, to) in [
            (&mut self.awake, &mut to.awake),
            (&mut self.dirty, &mut to.dirty),
            (&mut self.unsynced, &mut to.unsynced),
        ] {
            to.extend(from.take(&range));
        }
        // assignments-go-forward
        to.counter = to.counter.max(self.counter);
        to.latest = to.latest.max(self.latest);
        self.traces.hand_over(range, &mut to.traces);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The work of each secondary worker and, last, of the owner.
    fn dealt(secondaries: usize, work: &[u64]) -> Vec<u64> {
        let ranges = || (1..).map(RangeId).zip(work.iter().copied());
        let mut assignments = WorkerAssignments {
            wanted: secondaries,
            work: ranges().collect(),
            ..WorkerAssignments::default()
        };
        assignments.deal_out();
        let mut sums = vec![0; secondaries + 1];
        for (range, work) in ranges() {
            sums[assignments.deal.get(&range).copied().unwrap_or(secondaries)] += work;
        }
        sums
    }

    #[test]
    fn the_owner_gets_less_since_it_takes_everything_in() {
        assert_eq!(dealt(1, &[900]), [900, 0]);
        assert_eq!(dealt(1, &[10; 12]), [80, 40]);
        assert_eq!(dealt(3, &[10; 12]), [40, 40, 40, 0]);
        assert_eq!(dealt(2, &[1, 1, 100, 1]), [100, 3, 0]);
    }
}
