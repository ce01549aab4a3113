//! Handles a failed try of a transaction.

use super::offload::Held;
use super::{candidate, Ended, Failure, Flow, Io, Stage, TxnRun, Unknown};
use crate::cache::SentTo;
use crate::dispatch::PROBE_TERM;
use crate::retry::{Action, Attempt, DoorError};
use crate::txn::count;
use crate::txn::wire::{Answer, Place};
use bytes::Bytes;
use rangekv_proto::{Body, RequestError, Route};
use std::sync::Arc;

/// So many tries that end in a conflict pass their time on to the next one.
const CONFLICTS_WITH_TIME_MAX: u32 = 10;

impl TxnRun {
    /// Asks who leads ranges, and for ranges that are not known at all.
    pub(super) fn seek(&mut self, unknown: Vec<Unknown>, io: Io<'_>) -> Flow {
        // Nothing is prepared, and all begins anew when the leaders are known.
        self.let_go(io);
        let mut routes: Vec<Arc<Route>> = Vec::new();
        for (unit, route) in unknown {
            match route {
                Some(route) if routes.iter().any(|r| r.range.id == route.range.id) => {}
                Some(route) => routes.push(route),
                None => io.stores.want_route(&unit),
            }
        }
        let shared = self.shared.clone();
        let news = shared.cache.apply_routes(io.stores.local_routes());
        self.disturbed += 1;
        if news || routes.is_empty() {
            return Flow::Again(self.pause(news));
        }
        self.stage = Stage::Seeking { news: false };
        self.timer_ms = (io.now_ms + shared.policy.read_try_ms).min(self.deadline_ms);
        self.expect(routes.len());
        for route in &routes {
            let place = Place {
                range: route.range.id,
                version: route.range.epoch.version,
                store: candidate(route, self.disturbed, io.stores.local()),
                term: PROBE_TERM,
            };
            let body = Body::Command {
                evaluator: self.work.evaluator(),
                read_only: true,
                command: Bytes::new(),
            };
            self.call(usize::MAX, place, Vec::new(), body, io);
        }
        Flow::Wait
    }

    /// The pause before a try after an error. There is none if something new was learned, but not again and again.
    pub(super) fn pause(&mut self, news: bool) -> u64 {
        if news && self.at_once < self.shared.policy.immediate_max {
            self.at_once += 1;
            return 0;
        }
        self.at_once = 0;
        self.shared.policy.backoff_ms(self.disturbed)
    }

    /// Tries again after another client's write has spoiled `failed` tries, without a pause after the first two. The ranges have
    /// answered, so the time that the try has earned is passed on: a slow read must reach the try in which it locks its keys.
    pub(super) fn retry_after_conflict(&mut self, failed: u32) -> Flow {
        if self.conflicts + self.repeats <= CONFLICTS_WITH_TIME_MAX {
            self.tries_until_ms = self.deadline_ms;
        }
        Flow::Again(match failed {
            0..=2 => 0,
            more => self.shared.policy.backoff_ms(more - 2),
        })
    }

    /// A leader has not carried out a step or prepared a participant, and never will.
    pub(super) fn not_taken(
        &mut self,
        asked: SentTo,
        answer: Result<Answer, RequestError>,
        io: Io<'_>,
    ) -> Flow {
        match answer {
            Ok(Answer::Locked(unit)) => {
                count(&self.shared.metrics.conflicts);
                self.note_conflict(&unit, io.now_ms);
                if self.work.gives_way() {
                    return Flow::End(Err(Failure::Conflict(unit)));
                }
                if self.work.waits_for(&unit) {
                    let writes = !self.work.only_reads(&unit);
                    self.units.entry(unit.clone()).or_insert(writes);
                }
                self.conflicts += 1;
                self.why = Failure::Conflict(unit.clone());
                self.retry_after_conflict(self.conflicts)
            }
            Ok(Answer::Gone(why)) => {
                let range = asked.range;
                let error = RequestError::NotLeader {
                    range,
                    leader: None,
                };
                count(&self.shared.metrics.disturbed);
                self.shared.cache.on_error(&asked, &error);
                self.disturbed += 1;
                self.why = Failure::Door(DoorError::Unavailable(why));
                Flow::Again(self.pause(true))
            }
            Ok(_) => Flow::End(Err(Failure::Door(DoorError::Invalid(
                "a leader has given the answer to another question".into(),
            )))),
            Err(error) => self.failed(asked, error, io),
        }
    }

    /// Remembers that the transaction has met another one at this unit.
    pub(super) fn note_conflict(&self, unit: &[u8], now_ms: u64) {
        self.shared.conflicts.note(unit, now_ms);
        if let Some(name) = self.work.name() {
            self.shared.conflicts.note(&name, now_ms);
        }
    }

    /// Goes on in the work's [slower way](crate::txn::work::Work::fallback), if it has one and has failed without an effect.
    pub(super) fn fall_back(&mut self, ended: &Ended, io: Io<'_>) -> bool {
        let failure = match ended {
            Err(Failure::Door(error)) if error.may_have_effect() => return false,
            Err(failure) if io.now_ms < self.deadline_ms => failure,
            _ => return false,
        };
        let name = self.work.name();
        let Some(slower) = self.work.fallback() else {
            return false;
        };
        if let Some(name) = name {
            self.shared.unpredictable.note(&name, io.now_ms);
        }
        self.work = Held(Some(slower));
        (self.why, self.may_forward) = (failure.clone(), false);
        true
    }

    /// A request came back with an error, and nothing of it was done.
    pub(super) fn failed(&mut self, asked: SentTo, error: RequestError, io: Io<'_>) -> Flow {
        count(&self.shared.metrics.disturbed);
        let news = self.shared.cache.on_error(&asked, &error);
        let is_lost = matches!(
            error,
            RequestError::RangeNotFound { .. } | RequestError::EpochNotMatch { .. }
        );
        if is_lost && !news {
            let participant = self
                .participants
                .iter()
                .find(|participant| participant.place.range == asked.range);
            participant
                .iter()
                .for_each(|participant| io.stores.want_route(&participant.anchor));
        }
        self.disturbed += 1;
        let is_busy = matches!(error, RequestError::Busy { .. });
        self.busy += u32::from(is_busy);
        // Another connection may have learned it first.
        let news =
            news || is_lost && self.routes.generation != self.shared.cache.snapshot().generation;
        let attempt = Attempt {
            now_ms: io.now_ms,
            deadline_ms: self.deadline_ms,
            tries: if is_busy { self.busy } else { self.disturbed },
            read_only: true,
            asked,
            news,
        };
        match self.shared.policy.next(&error, &attempt, &mut self.at_once) {
            Action::GiveUp(error) => Flow::End(Err(Failure::Door(error))),
            Action::RetryAt { when_ms, .. } => {
                let pause_ms = when_ms.saturating_sub(io.now_ms);
                self.why = Failure::Door(DoorError::Unavailable(error.to_string()));
                Flow::Again(pause_ms)
            }
        }
    }

    /// The attempt has committed, or may have, and its replies are missing. A write ends with `error`. A read is tried again.
    pub(super) fn without_answer(&mut self, error: fn(String) -> DoorError, why: &str) -> Flow {
        if !self.work.is_read_only() {
            return Flow::End(Err(Failure::Door(error(why.into()))));
        }
        self.why = Failure::Door(DoorError::Unavailable(why.into()));
        self.disturbed += 1;
        Flow::Again(self.pause(true))
    }

    /// Some stores have not answered in time.
    pub(super) fn silent(&mut self, io: Io<'_>) -> Flow {
        self.say_farewell(io);
        let mut flow = Flow::Wait;
        for index in 0..self.calls.len() {
            if std::mem::take(&mut self.calls[index].is_open) {
                let error = RequestError::Unavailable("no answer in time".into());
                flow = self.failed(self.calls[index].asked, error, io);
            }
        }
        self.open = 0;
        flow
    }
}
