//! One round of the worker, or of a secondary worker: handle, write, send, sync, send, reply.
//!
//! A leader's appends may leave before its own sync, and do, so that followers write at the same time. If the sync comes
//! after the round ([`super::log_sync`], [`super::lockstep`]), each store gets one frame for the whole round.
//!
//! A round takes requests for [`REQUESTS_MAX`] at most. Others wait: a leader that answered thousands of large reads in
//! one round would meanwhile say nothing to its followers, and hold all the replies.

use super::catch_up::CatchUpThreads;
use super::lockstep::DeferredRoundWork;
use super::log_sync::LogSyncThreads;
use crate::clock;
use crate::fair_share::WorkOwner;
use crate::running_node::RunningNode;
use crate::snapshots::SnapshotSender;
use rangekv_proto::StoreId;
use rangekv_store::event::{ClockReading, Event, OffloadedWork, Outbox, is_refusable};
use rangekv_store::metrics::MessageDrop;
use rangekv_store::wire::{self, RaftEnvelope};
use rangekv_store::worker::Worker;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

/// How long a round takes requests. It is long beside a sync, and short beside an election timeout.
const REQUESTS_MAX: Duration = Duration::from_millis(20);
/// The same with several workers. Secondary workers get nothing new during a round of the first worker, and nothing at all during
/// one with a tick.
const REQUESTS_WITH_SHARED_LOG_MAX: Duration = Duration::from_millis(3);

/// The resources that the rounds of all workers of a store share.
pub struct RoundContext {
    pub node: Arc<RunningNode>,
    pub snapshots: SnapshotSender,
    pub catch_up: CatchUpThreads,
    pub syncers: LogSyncThreads,
}

impl RoundContext {
    /// Handles `events`, and returns the requests that there was no time for. Clients' requests are refused while memory
    /// is short.
    pub fn handle(
        &self,
        worker: &mut Worker,
        events: &mut Vec<Event>,
        now: ClockReading,
    ) -> Vec<Event> {
        let (memory, disk_waits) = (&self.node.stores.memory, &self.node.stores.disk_waits);
        memory.give_back_if_scarce();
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
                } if memory.is_short_at(latest_ns.get()) && is_refusable(&request) => {
                    memory.refuse(&worker.shared().metrics, &*sink, token);
                }
                event => worker.handle(now, event),
            },
        );
        disk_waits.note(now.mono_ns, clock::mono_ns());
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
            self.send(outbox.envelopes.drain(..));
            self.hand_over(outbox);
            let began = clock::now();
            worker.sync(began);
            self.syncers.observe(clock::mono_ns() - began.mono_ns);
        }
        if let Some(job) = sync.take_if(|_| !worker.shares_log()) {
            self.syncers.submit(job);
        }
        worker.finish_round(clock::now(), outbox);
        self.hand_over(outbox);
        self.node.after_round();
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
        self.send(rest.envelopes.into_iter());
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

    /// Sends one frame to each store, or drops it. The order for each store is kept. Never blocks.
    fn send(&self, envelopes: impl Iterator<Item = (StoreId, RaftEnvelope)>) {
        let transport = &self.node.stores.transport;
        for (store, envelopes) in by_store(envelopes) {
            if !transport.send_raft(store, wire::encode(&envelopes)) {
                let dropped = &self.node.shared.metrics.messages_dropped;
                dropped
                    .of(MessageDrop::Unsendable)
                    .add(envelopes.len() as u64);
            }
        }
    }

    /// Hands everything but the envelopes to other threads. Never blocks.
    fn hand_over(&self, outbox: &mut Outbox) {
        for snapshot in outbox.snapshots.drain(..) {
            self.snapshots.send(snapshot);
        }
        for work in outbox.offloaded.drain(..) {
            self.offload(work);
        }
        for orphan in outbox.orphans.drain(..) {
            self.node.recovery.push(orphan);
        }
        let has_spans = !outbox.traced.is_empty() || !outbox.elections.is_empty();
        let (traced, elections) = (outbox.traced.drain(..), outbox.elections.drain(..));
        if let Some(tracer) = self.node.tracer.as_ref().filter(|_| has_spans) {
            tracer.worker(traced, elections);
        }
    }

    /// Does the work on another thread, which posts the event that the work returns.
    fn offload(&self, work: OffloadedWork) {
        let evaluation = match work {
            OffloadedWork::Read(read) => return self.catch_up.read(read),
            OffloadedWork::Install(installation) => return self.catch_up.install(installation),
            OffloadedWork::Evaluate(evaluation) => evaluation,
        };
        let (user, wanted) = (evaluation.user, evaluation.wanted.clone());
        let is_waiting = Arc::new(move || wanted.strong_count() > 0);
        let owner = WorkOwner { user, is_waiting };
        let work = OffloadedWork::Evaluate(evaluation);
        let (mailbox, memory) = (self.node.mailbox.clone(), self.node.stores.memory.clone());
        let job = move || mailbox.push(work.run_while(&memory.guard()));
        self.node.stores.evaluations.submit(owner, Box::new(job));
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
