//! A backup's barrier: the worker lets its leaders' requests wait, so that their applied states stay as they are.
//!
//! Raft goes on meanwhile, and so do reads under a lease. A long barrier therefore costs no leadership. The barrier only makes it likely that
//! nothing changes. The backup checks that by comparing two reports (held-together).

use super::Worker;
use super::assignments::WaitingEvents;
use crate::event::{ClockReading, Event, Inspection};

/// A barrier that has begun.
pub(super) struct WorkerBarrier {
    until_ns: u64,
    /// It is called at this time even if writes are still under way: their range may be stuck.
    report: Option<(u64, Inspection)>,
    /// The events that wait for its end.
    pub waiting: WaitingEvents,
}

impl WorkerBarrier {
    /// When a round must look at it, monotonic ns.
    pub fn due_ns(&self) -> u64 {
        self.report.as_ref().map_or(self.until_ns, |it| it.0)
    }
}

impl Worker {
    pub(super) fn hold(&mut self, now: ClockReading, limit_ns: u64, report: Inspection) {
        self.release(now);
        if self.leader_count() == 0 {
            return report(self);
        }
        self.barrier = Some(WorkerBarrier {
            until_ns: now.mono_ns + limit_ns,
            report: Some((now.mono_ns + limit_ns / 2, report)),
            waiting: WaitingEvents::default(),
        });
        self.tend_barrier(now);
    }

    /// Returns the event, unless it must wait for the end of a barrier.
    #[inline]
    pub(super) fn unless_held(&mut self, event: Event) -> Option<Event> {
        match (&mut self.barrier, &event) {
            (Some(barrier), Event::Request { .. } | Event::Evaluated(_)) => {
                barrier.waiting.append(vec![event]);
                None
            }
            _ => Some(event),
        }
    }

    /// Reports or ends a barrier, if it is time for that. To be called between rounds.
    pub(super) fn tend_barrier(&mut self, now: ClockReading) {
        let Some(barrier) = &mut self.barrier else {
            return;
        };
        let is_over = now.mono_ns >= barrier.until_ns;
        let is_settled = || self.replicas.values().all(|it| it.is_settled());
        let is_due = |(due_ns, _): &mut (u64, _)| now.mono_ns >= *due_ns || is_settled();
        if let Some((_, report)) = barrier.report.take_if(is_due) {
            report(self);
        }
        if is_over {
            self.release(now);
        }
    }

    pub(super) fn release(&mut self, now: ClockReading) {
        let waiting = self.barrier.take().map(|mut it| it.waiting.take());
        for event in waiting.unwrap_or_default() {
            self.handle(now, event);
        }
    }
}
