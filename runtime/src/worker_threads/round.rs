//! One round of the worker, or of a secondary worker: handle, write, send, sync, send, reply.
//!
//! A leader's appends may leave before its own sync, and do, so that followers write at the same time. If the sync comes
//! after the round ([`super::syncers`], [`super::lockstep`]), each store gets one frame for the whole round.
//!
//! A round takes requests for [`REQUESTS_MAX`] at most. Others wait: a leader that answered thousands of large reads in
//! one round would meanwhile say nothing to its followers, and hold all the replies.

use super::disk_reads::DiskWaits;
use super::lockstep::DeferredRoundWork;
use super::syncers::LogSyncThreads;
use crate::clock;
use crate::memory::MemoryWatch;
use rangekv_proto::StoreId;
use rangekv_store::event::{
    is_refusable, ClockReading, Event, OffloadedWork, Outbox, SnapshotToSend,
};
use rangekv_store::replica::txn::OrphanedAttempt;
use rangekv_store::trace::{Election, RequestTimings};
use rangekv_store::wire::Envelope;
use rangekv_store::worker::Worker;
use std::cell::Cell;
use std::time::Duration;
use std::vec::Drain;

/// How long a round takes requests. It is long beside a sync, and short beside an election timeout.
const REQUESTS_MAX: Duration = Duration::from_millis(20);
/// The same with several workers. Secondary workers get nothing new during a round of the first worker, and nothing at all during
/// one with a tick.
const REQUESTS_WITH_SHARED_LOG_MAX: Duration = Duration::from_millis(3);

/// The receiver of a worker's messages. Never blocks.
pub trait WorkerOutbox: Send + Sync {
    /// Sends `envelopes` to `store`, in order, or drops them.
    fn envelopes(&self, store: StoreId, envelopes: Vec<Envelope>);
    /// Streams a snapshot, and posts `Event::SnapshotSent` when that has ended, unless it was cancelled.
    fn snapshot(&self, snapshot: SnapshotToSend);
    /// Does the work on another thread, and posts the event that it returns.
    fn offload(&self, work: OffloadedWork);
    /// Lets this process end a transaction across ranges.
    fn orphan(&self, orphan: OrphanedAttempt);
    /// A round has ended, and may have changed routes.
    fn after_round(&self);
    /// Tells who traces of what was done for requests that are traced, and of elections won.
    fn telemetry(&self, traced: Drain<'_, RequestTimings>, elections: Drain<'_, Election>);
}

/// The resources that the rounds of all workers of a store share.
pub struct RoundContext<'a> {
    pub post: &'a dyn WorkerOutbox,
    pub syncers: &'a LogSyncThreads,
    pub memory: &'a MemoryWatch,
    pub disk_waits: &'a DiskWaits,
}

impl RoundContext<'_> {
    /// Handles `events`, and returns the requests that there was no time for. Clients' requests are refused while memory
    /// is short.
    pub fn handle(
        &self,
        worker: &mut Worker,
        events: &mut Vec<Event>,
        now: ClockReading,
    ) -> Vec<Event> {
        self.memory.give_back_if_scarce();
        let (began_ns, most) = if worker.shares_log() {
            (clock::mono_ns(), REQUESTS_WITH_SHARED_LOG_MAX)
        } else {
            (now.mono_ns, REQUESTS_MAX)
        };
        let until_ns = began_ns + most.as_nanos() as u64;
        let latest_ns = Cell::new(now.mono_ns);
        let late = handle_all(
            events.drain(..),
            || {
                latest_ns.set(clock::mono_ns());
                latest_ns.get() >= until_ns
            },
            |event| match event {
                Event::Request {
                    request,
                    sink,
                    token,
                    ..
                } if self.memory.is_short_at(latest_ns.get()) && is_refusable(&request) => {
                    self.memory.refuse(&worker.shared().metrics, &*sink, token);
                }
                event => worker.handle(now, event),
            },
        );
        self.disk_waits.note(now.mono_ns, clock::mono_ns());
        late
    }

    /// Runs the round that follows. `outbox` is empty before and afterwards. The caller must [`conclude`](Self::conclude)
    /// what is left.
    pub fn run(
        &self,
        worker: &mut Worker,
        now: ClockReading,
        outbox: &mut Outbox,
    ) -> DeferredRoundWork {
        outbox.to_nudge = worker.shares_log().then(Vec::new);
        let must_sync = worker.begin_round(now, outbox);
        let is_later = must_sync && (worker.shares_log() || self.syncers.are_worth_it());
        let mut sync = is_later.then(|| worker.sync_later()).flatten();
        if must_sync && sync.is_none() {
            send(self.post, outbox.envelopes.drain(..));
            hand_over(self.post, outbox);
            let began = clock::now();
            worker.sync(began);
            self.syncers.observe(clock::mono_ns() - began.mono_ns);
        }
        if let Some(job) = sync.take_if(|_| !worker.shares_log()) {
            self.syncers.submit(job);
        }
        worker.finish_round(clock::now(), outbox);
        hand_over(self.post, outbox);
        self.post.after_round();
        DeferredRoundWork {
            envelopes: std::mem::take(&mut outbox.envelopes),
            to_nudge: outbox.to_nudge.take().unwrap_or_default(),
            sync,
        }
    }

    /// Sends the messages and replies of a round, and has the log synced.
    pub fn conclude(&self, rest: DeferredRoundWork) {
        if let Some(job) = rest.sync {
            self.syncers.submit(job);
        }
        send(self.post, rest.envelopes.into_iter());
        rest.to_nudge.iter().for_each(|sink| sink.nudge());
    }

    /// As [`conclude`](Self::conclude), for all workers of a lockstep round. A quick sync runs here, and the next lockstep
    /// round gathers meanwhile.
    pub fn conclude_lockstep_round(&self, mut rest: DeferredRoundWork) {
        let quick = rest.sync.take_if(|_| !self.syncers.are_worth_it());
        self.conclude(rest);
        if let Some(job) = quick {
            self.syncers.run_here(job);
        }
    }
}

/// Handles events in order. Once the time is up, returns the requests that are left, and handles the rest.
fn handle_all(
    events: impl Iterator<Item = Event>,
    is_time_up: impl Fn() -> bool,
    mut handle: impl FnMut(Event),
) -> Vec<Event> {
    let mut late = Vec::new();
    for event in events {
        let is_request = matches!(event, Event::Request { .. });
        if is_request && (!late.is_empty() || is_time_up()) {
            late.push(event);
        } else {
            handle(event);
        }
    }
    late
}

/// Sends one frame to each store. The order for each store is kept.
fn send(post: &dyn WorkerOutbox, envelopes: impl Iterator<Item = (StoreId, Envelope)>) {
    for (store, envelopes) in by_store(envelopes) {
        post.envelopes(store, envelopes);
    }
}

/// Hands over everything but the envelopes.
fn hand_over(post: &dyn WorkerOutbox, outbox: &mut Outbox) {
    for snapshot in outbox.snapshots.drain(..) {
        post.snapshot(snapshot);
    }
    for work in outbox.offloaded.drain(..) {
        post.offload(work);
    }
    for orphan in outbox.orphans.drain(..) {
        post.orphan(orphan);
    }
    if !outbox.traced.is_empty() || !outbox.elections.is_empty() {
        post.telemetry(outbox.traced.drain(..), outbox.elections.drain(..));
    }
}

/// Groups messages by store. A cluster has few stores: a vector beats a map.
fn by_store<T>(messages: impl Iterator<Item = (StoreId, T)>) -> Vec<(StoreId, Vec<T>)> {
    let mut groups: Vec<(StoreId, Vec<T>)> = Vec::new();
    for (store, message) in messages {
        match groups.iter_mut().find(|(s, _)| *s == store) {
            Some((_, group)) => group.push(message),
            None => groups.push((store, vec![message])),
        }
    }
    groups
}

#[cfg(test)]
pub(super) mod tests;
