//! Keeps the commands of one connection in their order at the leader (pipeline-in-order).
//!
//! Requests arrive in order, and most are evaluated at once. But one may wait for a lock, be evaluated on another thread, or travel
//! in chunks. It then *stalls* its request stream: later requests with the same [`RequestStreamTag`] queue here until it has ended. Other connections
//! are not delayed.
//!
//! A command may also be [handed back](rangekv_model::eval::Txn::hand_back), as a script is that reaches into another range. That
//! [rejects](RejectedStreams) its request stream, and so does backpressure.
//!
//! Invariants:
//! - A request is evaluated only if all earlier ones of its request stream are evaluated or refused.
//! - A queued request is older than those of its request stream in `Replica::waiting`.
//! - Nothing waits for a queued request, except later ones of its request stream. So no cycle can form.

use super::{LeaderState, ReceivedRequest, Replica, ReplicaContext};
use crate::bugs::{self, Bug};
use crate::metrics::Refusal;
use rangekv_proto::{RejectedStreams, RequestStreamTag};
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;

/// The requests that a leader queues behind a stalled request of the same connection.
#[derive(Default)]
pub(super) struct RequestStreams {
    stalled: BTreeMap<NonZeroU64, StalledStream>,
    /// The requests in all queues.
    queued: usize,
    rejected: RejectedStreams,
    /// Of all evaluations so far.
    pub steps: u64,
}

#[derive(Default)]
struct StalledStream {
    /// The place in the lock table of the request that stalls the request stream.
    place: u64,
    queue: VecDeque<ReceivedRequest>,
}

impl RequestStreams {
    /// Whether no request stream is stalled.
    pub fn is_idle(&self) -> bool {
        self.stalled.is_empty()
    }

    /// The request with this tag and this place in the lock table can't end now.
    pub fn stall(&mut self, tag: RequestStreamTag, place: u64) {
        if let Some(connection) = tag
            .connection()
            .filter(|_| !bugs::active(Bug::RequestStreamOvertaken))
        {
            self.stalled.entry(connection).or_default().place = place;
        }
    }

    /// The request with this tag has had its turn, and its gateway will send it again.
    pub fn reject(&mut self, tag: RequestStreamTag) {
        if !bugs::active(Bug::RequestStreamNotRejected) {
            self.rejected.reject(tag);
        }
    }

    /// Takes back a request that has lost its place in the lock table. It goes before its request stream's queue. Returns it if it has
    /// stalled no request stream.
    pub fn requeue(&mut self, waiter: ReceivedRequest) -> Option<ReceivedRequest> {
        let connection = waiter.request.request_stream.connection();
        let Some(stalled) = connection.and_then(|it| self.stalled.get_mut(&it)) else {
            return Some(waiter);
        };
        stalled.queue.push_front(waiter);
        self.queued += 1;
        None
    }

    /// Removes the requests that are queued behind the one with this tag.
    pub fn take_queue(&mut self, tag: RequestStreamTag) -> VecDeque<ReceivedRequest> {
        let stalled = tag.connection().and_then(|it| self.stalled.remove(&it));
        let queue = stalled.unwrap_or_default().queue;
        self.queued -= queue.len();
        queue
    }

    /// Whether the gateway has given up the request that stalls this request stream: a first request is queued behind it.
    pub fn is_given_up(&self, tag: RequestStreamTag) -> bool {
        let stalled = tag.connection().and_then(|it| self.stalled.get(&it));
        stalled.is_some_and(|it| {
            it.queue
                .iter()
                .any(|next| next.request.request_stream.is_first())
        })
    }

    /// All queued requests.
    pub fn waiters(&self) -> impl Iterator<Item = &ReceivedRequest> {
        self.stalled.values().flat_map(|stalled| &stalled.queue)
    }

    /// All queued requests, each request stream in its order.
    pub fn into_waiters(self) -> impl Iterator<Item = ReceivedRequest> {
        self.stalled.into_values().flat_map(|stalled| stalled.queue)
    }
}

impl LeaderState {
    /// Whether the request that has stalled this request stream has ended.
    fn may_resume(&self, connection: NonZeroU64, stalled: &StalledStream) -> bool {
        let is_its = |waiter: &ReceivedRequest| {
            waiter.request.request_stream.connection() == Some(connection)
        };
        self.table.touched(stalled.place).is_none() && !self.slow.at_work().any(is_its)
    }

    /// The request streams that may go on.
    pub(super) fn resumable_request_streams(&self) -> impl Iterator<Item = NonZeroU64> {
        let all = self.request_streams.stalled.iter();
        all.filter(|(connection, stalled)| self.may_resume(**connection, stalled))
            .map(|(connection, _)| *connection)
    }
}

impl Replica {
    fn request_streams(&mut self) -> &mut RequestStreams {
        let lead = self.lead.as_mut().expect("only a leader admits");
        &mut lead.request_streams
    }

    /// The steps of all evaluations of this leader on the worker.
    pub(super) fn steps_so_far(&self) -> u64 {
        self.lead.as_ref().map_or(0, |it| it.request_streams.steps)
    }

    /// Queues or refuses a new request if its request stream is stalled or rejected. Otherwise returns it.
    #[inline]
    pub(super) fn enter_request_stream(
        &mut self,
        ctx: &ReplicaContext<'_>,
        waiter: ReceivedRequest,
    ) -> Option<ReceivedRequest> {
        let streams = self.request_streams();
        if streams.stalled.is_empty() && streams.rejected.is_empty() {
            return Some(waiter);
        }
        self.enter_disturbed_stream(ctx, waiter)
    }

    #[cold]
    fn enter_disturbed_stream(
        &mut self,
        ctx: &ReplicaContext<'_>,
        waiter: ReceivedRequest,
    ) -> Option<ReceivedRequest> {
        let streams = self.request_streams();
        let connection = waiter.request.request_stream.connection();
        match connection.and_then(|it| streams.stalled.get_mut(&it)) {
            None => return self.unless_rejected(waiter),
            Some(stalled) if streams.queued < ctx.config.waiting_max => {
                stalled.queue.push_back(waiter);
                streams.queued += 1;
            }
            Some(_) => self.refuse_at_arrival(waiter, ctx.config.waiting_max),
        }
        None
    }

    fn unless_rejected(&mut self, waiter: ReceivedRequest) -> Option<ReceivedRequest> {
        let streams = self.request_streams();
        let Some(error) = streams.rejected.refusal(waiter.request.request_stream) else {
            return Some(waiter);
        };
        self.refuse(waiter, Refusal::Blocked, error);
        None
    }

    /// Handles the queued requests of the request streams that may go on, until each stalls again, is empty, or has had its share of the round.
    pub(super) fn resume_request_streams(&mut self, ctx: &mut ReplicaContext<'_>) {
        let Some(lead) = self
            .lead
            .as_ref()
            .filter(|lead| !lead.request_streams.is_idle())
        else {
            return;
        };
        let resumable = Vec::from_iter(lead.resumable_request_streams());
        let share = ctx.config.turn_steps_max() / resumable.len().max(1) as u64;
        for connection in resumable {
            let until = self.steps_so_far().saturating_add(share);
            while let Some(waiter) = self.next_in_request_stream(connection) {
                let descriptor = self.descriptor.as_ref().expect("it leads");
                if waiter.request.version != descriptor.epoch.version {
                    let error = self.epoch_error(descriptor);
                    self.refuse(waiter, Refusal::Epoch, error);
                } else if let Some(waiter) = self
                    .unless_rejected(waiter)
                    .and_then(|it| self.unless_out_of_memory(it))
                {
                    self.dispatch(ctx, waiter, false);
                }
                if self.steps_so_far() > until {
                    break;
                }
            }
        }
    }

    /// The next request of a stalled request stream, if it may be handled now. A stream without requests is stalled no longer.
    fn next_in_request_stream(&mut self, connection: NonZeroU64) -> Option<ReceivedRequest> {
        if self.blocked() || self.in_ready.is_some() {
            return None;
        }
        let lead = self.lead.as_mut()?;
        if !lead.may_resume(connection, lead.request_streams.stalled.get(&connection)?) {
            return None;
        }
        let streams = &mut lead.request_streams;
        let next = streams.stalled.get_mut(&connection)?.queue.pop_front();
        match next {
            Some(_) => streams.queued -= 1,
            None => drop(streams.stalled.remove(&connection)),
        }
        next
    }
}
