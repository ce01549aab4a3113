//! Finds out what became of a write whose outcome is unknown, because its leader has changed or the connection broke.
//!
//! The gateway names each write, and asks the replicas of the range to which it was sent. If the write took effect, the client
//! gets its reply. If it has not, and never will, the gateway sends it again under a new id. The replicas' part is in
//! `store/src/replica/write_outcomes.rs`.
//!
//! Invariants:
//! - A write has a name only if it was sent to a leader in one certain term. Otherwise nobody can say that it will never
//!   take effect.
//! - repeated-if-absent: a write is sent again only if a replica says that it is absent, and remembers all writes since it
//!   was sent.
//!
//! Pure: time is an argument, in milliseconds of any monotonic clock. The time of an answer must be read after the answer
//! has arrived.

use crate::cache::{RequestTarget, Routes};
use crate::retry::{RouterError, backoff_ms};
use crate::txn::count;
use rangekv_proto::{
    LeaderHint, Request, RequestBody, RequestError, Response, Route, StoreId, WriteId, WriteOutcome,
};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Most names that a connection takes at once.
const NAMES_MAX: u64 = 1 << 10;

/// An unanswered question counts as lost after this time.
const QUESTION_MS: u64 = 500;

/// Names the writes of a process, and counts its questions.
#[derive(Debug)]
pub struct WriteIdAllocator {
    boot: u64,
    taken: AtomicU64,
    /// Counters.
    pub metrics: AmbiguityMetrics,
}

/// Counters of writes whose outcome was unknown. They only grow.
#[derive(Debug, Default)]
pub struct AmbiguityMetrics {
    /// Writes for which a gateway has begun to ask.
    pub asked: AtomicU64,
    /// They had taken effect, and the client got the reply.
    pub done: AtomicU64,
    /// They had not taken effect, and were sent again.
    pub absent: AtomicU64,
    /// Nobody knew, or there was no time left to find out.
    pub unknown: AtomicU64,
}

impl WriteIdAllocator {
    /// The names of a process that begins. `boot` is a random number, which no other process of the cluster has had.
    pub fn new(boot: u64) -> Self {
        WriteIdAllocator {
            boot,
            taken: AtomicU64::new(0),
            metrics: AmbiguityMetrics::default(),
        }
    }

    /// A write has ended whose outcome nobody was asked for, because there was no time left.
    pub fn note_unknown(&self) {
        count(&self.metrics.unknown);
    }

    /// A name for a single write.
    pub fn next(&self) -> WriteId {
        let number = self.taken.fetch_add(1, Ordering::Relaxed);
        let boot = self.boot;
        WriteId { boot, number }
    }
}

/// The names that one connection has taken. So connections don't disturb each other with every write.
pub(crate) struct WriteIdBlock {
    all: Arc<WriteIdAllocator>,
    left: Range<u64>,
    /// How many it takes next. The count doubles, so that a single call wastes none: small numbers are shorter in the log.
    count: u64,
}

impl WriteIdBlock {
    pub fn of(all: Arc<WriteIdAllocator>) -> Self {
        WriteIdBlock {
            all,
            left: 0..0,
            count: 1,
        }
    }

    pub fn next(&mut self) -> WriteId {
        if self.left.is_empty() {
            let first = self.all.taken.fetch_add(self.count, Ordering::Relaxed);
            self.left = first..first + self.count;
            self.count = NAMES_MAX.min(2 * self.count);
        }
        let number = self.left.start;
        self.left.start += 1;
        WriteId {
            boot: self.all.boot,
            number,
        }
    }

    pub fn all(&self) -> &Arc<WriteIdAllocator> {
        &self.all
    }
}

/// What a gateway has found out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteResolution {
    /// The result for the client: the write's reply, or that its reply is lost, or that nobody will know.
    Ended(Result<bytes::Bytes, RouterError>),
    /// The write has not taken effect, and never will. It may be sent again.
    Absent,
    /// Ask again, not before this time.
    AskAt(u64),
}

/// A write whose outcome a gateway is finding out.
#[derive(Clone, Debug)]
pub struct AmbiguousWrite {
    id: WriteId,
    sent: RequestTarget,
    sent_ms: u64,
    /// The stores that had replicas when the write was sent.
    members: Vec<StoreId>,
    names: Arc<WriteIdAllocator>,
    /// Why the outcome is unknown.
    why: String,
    /// Where the last question was sent.
    pub asked: Option<RequestTarget>,
    tries: u32,
    /// Replicas that have forgotten too much, or are gone.
    no_help: usize,
}

impl AmbiguousWrite {
    /// Begins to resolve the ambiguous result of the write `id`, which was sent as `sent` by `route`, at `sent_ms` or later.
    pub fn new(
        names: &Arc<WriteIdAllocator>,
        id: WriteId,
        sent: RequestTarget,
        sent_ms: u64,
        route: &Route,
        why: &str,
    ) -> Self {
        count(&names.metrics.asked);
        AmbiguousWrite {
            id,
            sent,
            sent_ms,
            members: route.range.replicas.iter().map(|r| r.store).collect(),
            names: names.clone(),
            why: why.into(),
            asked: None,
            tries: 0,
            no_help: 0,
        }
    }

    /// The next question, and the store to ask: the leader and the other members take turns. An answer should arrive
    /// before the returned time.
    pub fn ask(&mut self, routes: &Routes, now_ms: u64) -> (StoreId, Request, u64) {
        // The range may have other members by now. Its log goes with it, whatever its bounds are.
        let route = routes.by_id(self.sent.range);
        if let Some(route) = route {
            self.members = route.range.replicas.iter().map(|r| r.store).collect();
        }
        let leader = route.and_then(|route| route.leader);
        let leader = leader.filter(|_| self.tries.is_multiple_of(2));
        let turn = self.tries as usize / 2 % self.members.len().max(1);
        let LeaderHint { store, term } = leader.unwrap_or(LeaderHint {
            store: self.members.get(turn).copied().unwrap_or(self.sent.store),
            term: 0,
        });
        self.tries += 1;
        let mut target = RequestTarget { store, ..self.sent };
        self.asked = Some(RequestTarget { term, ..target });
        // Any replica may answer, in any term.
        let (id, term) = (self.id, std::mem::take(&mut target.term));
        let request = target.request(RequestBody::Outcome { id, term });
        (store, request, now_ms + QUESTION_MS)
    }

    /// Takes in an answer. `routes_changed`: the routes have learned something from it.
    pub fn hear(
        &mut self,
        answer: &Response,
        routes_changed: bool,
        now_ms: u64,
    ) -> WriteResolution {
        let again = WriteResolution::AskAt(now_ms + backoff_ms(self.tries));
        let write_outcome = match answer {
            Ok(write_outcome) => WriteOutcome::decode(write_outcome.clone()),
            // The range was absorbed by another one, and its log is gone.
            Err(RequestError::EpochNotMatch { .. }) => return self.give_up("its range was merged"),
            Err(RequestError::RangeNotFound { .. }) => return self.no_help(again),
            Err(RequestError::NotLeader { .. }) if routes_changed => {
                return WriteResolution::AskAt(now_ms);
            }
            Err(_) => return again,
        };
        match write_outcome {
            Some(WriteOutcome::Done(Some(reply))) => {
                count(&self.names.metrics.done);
                WriteResolution::Ended(Ok(reply))
            }
            Some(WriteOutcome::Done(None)) => {
                count(&self.names.metrics.unknown);
                WriteResolution::Ended(Err(RouterError::ReplyLost(self.why.clone())))
            }
            Some(WriteOutcome::Absent { remembered_ms })
                if self.is_within(remembered_ms, now_ms) =>
            {
                count(&self.names.metrics.absent);
                WriteResolution::Absent
            }
            Some(WriteOutcome::Absent { .. }) => self.no_help(WriteResolution::AskAt(now_ms)),
            Some(WriteOutcome::Open) | None => again,
        }
    }

    /// Whether a replica that remembers so much would remember the write. As for leases, the rates of two clocks may
    /// differ by a quarter.
    fn is_within(&self, remembered_ms: u64, now_ms: u64) -> bool {
        let age_ms = now_ms + 1 - self.sent_ms;
        remembered_ms == u64::MAX || age_ms <= remembered_ms / 5 * 4
    }

    fn no_help(&mut self, again: WriteResolution) -> WriteResolution {
        self.no_help += 1;
        if self.no_help > 2 * self.members.len() {
            return self.give_up("no replica remembers it");
        }
        again
    }

    fn give_up(&self, why: &str) -> WriteResolution {
        let why = format!("{}; {why}", self.end());
        WriteResolution::Ended(Err(RouterError::OutcomeUnknown(why)))
    }

    /// There is no time left to find out.
    pub fn end(&self) -> String {
        count(&self.names.metrics.unknown);
        self.why.clone()
    }
}
