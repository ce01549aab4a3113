//! Writes of one command that are too many for one log entry.
//!
//! Encoding, sending, syncing and applying hundreds of thousands of records in one piece would block the worker of each
//! replica. So they travel as *chunks*, entries of bounded size. A replica collects the committed chunks, and writes none
//! of them before it has the last. Then it writes one chunk per round.
//!
//! Invariants:
//! - All chunks take effect, or none (all-parts-or-none). Only the leader that has logged the first chunk logs the last,
//!   in the same term. An entry of a later term ends an incomplete write.
//! - Until all chunks are written, the stored applied index stays before the first chunk. A crash then replays the chunks
//!   and everything after them. Blind writes can be repeated in their order. Admin entries can't, so none is proposed
//!   or applied meanwhile. A snapshot for another replica carries the same index. It can't wait: it may be what a new
//!   leader needs to commit an entry, which ends an incomplete write.
//! - A follower applies nothing else meanwhile. The leader does, since it holds the lock keys that the chunks touch: no
//!   other entry writes to them. [`SeqlockTable`] tell readers on other threads which lock keys are held.
//!   Evaluations that read other lock keys as well, such as a keyspace scan over many keys, read through the chunks that the engine
//!   does not show yet ([`super::pending_chunks`]).

use super::lock_table::{AccessSet, LockAccess, LockHolder, LockMode as How};
use super::pending_chunks::UnwrittenChunks;
use super::ready::RoundOutput;
use super::txn::{LockResolution, ParticipantId};
use super::{ReceivedRequest, Replica, ReplicaContext, write_outcomes};
use crate::consistent_read::{SeqlockTable, SeqlockWriteGuard};
use crate::engine::{AppliedState, Snapshot};
use crate::meta::ApplyState;
use crate::notices::NOTES;
use crate::payload::{self, WriteLimits, Writes};
use crate::{txn_records, watch};
use bytes::Bytes;
use raft::eraftpb::Entry;
use rangekv_model::eval::{Evaluator, View};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// Chunks that a leader proposes in one round, at most.
const CHUNKS_PER_ROUND: usize = 4;

/// The writes of a command.
#[expect(
    clippy::large_enum_variant,
    reason = "it is passed on, never stored in numbers"
)]
pub(super) enum WholeOrChunked {
    /// They go into one entry, perhaps with other commands' writes.
    Whole(Writes),
    /// They need several entries.
    InChunks(WriteChunks),
}

/// A large write, divided into log entries of bounded size.
#[derive(Default)]
pub(super) struct WriteChunks {
    /// Each is encoded by [`payload::encode_writes`].
    bodies: VecDeque<Vec<u8>>,
    /// Keys of lock records whose new values come after `bodies`. They are read when their turn comes.
    locks: VecDeque<Bytes>,
    lock_keys: Vec<Bytes>,
    /// Lock keys that others may only read meanwhile, see [`Evaluator::guard`].
    guards: BTreeSet<Bytes>,
    /// The hashes of the lock keys whose metadata record is written.
    metadata_records: Vec<u64>,
    /// The marks of the written lock keys.
    marks: Vec<u16>,
    /// The first and the last key.
    span: (Bytes, Bytes),
    /// Size of all bodies.
    bytes: usize,
    /// What its evaluation has noted for others.
    pub notes: Vec<u8>,
}

impl WholeOrChunked {
    /// Cuts large writes into chunks. Without a `model` they are the store's local records, and lock no keys.
    pub fn new(
        writes: Writes,
        model: Option<&dyn Evaluator>,
        limits: WriteLimits,
    ) -> WholeOrChunked {
        let fits = writes.len() <= limits.records_max && payload::size(&writes) <= limits.bytes_max;
        let (Some((first, _)), Some((last, _))) =
            (writes.first_key_value(), writes.last_key_value())
        else {
            return WholeOrChunked::Whole(writes);
        };
        if fits || first == last {
            return WholeOrChunked::Whole(writes);
        }
        let mut chunks = WriteChunks {
            span: (first.clone(), last.clone()),
            ..WriteChunks::default()
        };
        for key in writes.keys() {
            let lock_key = model.map(|model| model.lock_key(key));
            if let Some(lock_key) =
                lock_key.filter(|lock_key| chunks.lock_keys.last().is_none_or(|l| l != lock_key))
            {
                // A lock key sorts before its other records.
                if lock_key.len() == key.len() {
                    chunks.metadata_records.push(watch::hash(key));
                }
                chunks.lock_keys.push(key.slice(..lock_key.len()));
                chunks.marks.push(SeqlockTable::of(lock_key));
            }
        }
        chunks.marks.sort_unstable();
        chunks.marks.dedup();
        chunks.encode(&writes, limits);
        WholeOrChunked::InChunks(chunks)
    }

    /// Whether nothing is written.
    pub fn is_empty(&self) -> bool {
        matches!(self, WholeOrChunked::Whole(writes) if writes.is_empty())
    }

    /// The first and the last key.
    pub fn span(&self) -> Option<(&Bytes, &Bytes)> {
        match self {
            WholeOrChunked::Whole(writes) => {
                Some((writes.first_key_value()?.0, writes.last_key_value()?.0))
            }
            WholeOrChunked::InChunks(chunks) => Some((&chunks.span.0, &chunks.span.1)),
        }
    }

    /// Hashes of the written lock keys, perhaps with repetitions.
    pub fn lock_keys<'a>(&'a self, model: &'a dyn Evaluator) -> Box<dyn Iterator<Item = u64> + 'a> {
        match self {
            WholeOrChunked::Whole(writes) => {
                Box::new(writes.keys().map(|key| watch::hash(model.lock_key(key))))
            }
            WholeOrChunked::InChunks(chunks) => {
                Box::new(chunks.lock_keys.iter().map(|it| watch::hash(it)))
            }
        }
    }

    /// As [`lock_keys`](Self::lock_keys), but only lock keys whose metadata record may be written, not just others that belong to them.
    pub fn metadata_records<'a>(
        &'a self,
        model: &'a dyn Evaluator,
    ) -> Box<dyn Iterator<Item = u64> + 'a> {
        match self {
            WholeOrChunked::Whole(writes) => {
                let own = writes
                    .keys()
                    .filter(|key| model.lock_key(key).len() == key.len());
                Box::new(own.map(|key| watch::hash(key)))
            }
            WholeOrChunked::InChunks(chunks) => Box::new(chunks.metadata_records.iter().copied()),
        }
    }
}

impl WriteChunks {
    /// Removes or replaces lock records, then writes the new values that the records at `locks` hold.
    pub fn of_locks(records: &Writes, locks: Vec<Bytes>, limits: WriteLimits) -> WriteChunks {
        let mut chunks = WriteChunks {
            locks: locks.into(),
            ..WriteChunks::default()
        };
        chunks.encode(records, limits);
        chunks
    }

    fn encode(&mut self, writes: &Writes, limits: WriteLimits) {
        let writes: Vec<_> = writes.iter().collect();
        self.bodies = payload::encode_chunks(&writes, limits).into();
        self.bytes = self.bodies.iter().map(Vec::len).sum();
    }

    /// Notes the guards of the written lock keys, in the range that begins at `start`.
    pub fn guard(&mut self, model: &dyn Evaluator, start: &[u8]) {
        let guards = self
            .lock_keys
            .iter()
            .filter_map(|it| model.guard(start, it));
        self.guards = guards.collect();
    }

    fn held(&self) -> impl Iterator<Item = &Bytes> {
        self.lock_keys.iter().chain(&self.guards)
    }

    /// The lock keys that are written.
    pub fn touched(&self) -> AccessSet {
        let lock_keys = self.lock_keys.iter().cloned();
        AccessSet {
            lock_keys: lock_keys
                .map(|lock_key| (lock_key, LockAccess::Write))
                .collect(),
            spans: Vec::new(),
        }
    }

    fn is_empty(&self) -> bool {
        self.bodies.is_empty() && self.locks.is_empty()
    }

    /// The next chunk, and whether it is the last. `state` has the lock records.
    fn next(&mut self, state: &dyn View, limits: WriteLimits) -> (&[u8], bool) {
        if self.bodies.is_empty() {
            let (mut writes, mut bytes) = (Vec::new(), 0);
            while let Some(key) = self.locks.front() {
                let record = txn_records::read(state, key);
                bytes += record.writes.len();
                let mut more = txn_records::writes(&record.writes);
                let fits = writes.len() + more.len() <= limits.records_max;
                if !writes.is_empty() && (!fits || bytes > limits.bytes_max) {
                    break;
                }
                writes.append(&mut more);
                self.locks.pop_front();
            }
            let writes: Vec<_> = writes.iter().map(|(key, value)| (key, value)).collect();
            self.bodies.push_back(payload::encode_writes(&writes));
        }
        let is_last = self.bodies.len() == 1 && self.locks.is_empty();
        (&self.bodies[0], is_last)
    }
}

/// The purpose of a write in chunks.
pub(super) enum LargeWritePurpose {
    /// A command of this range alone. The number is that of its [`LockHolder`].
    Command(u64),
    /// A transaction locks its lock keys.
    Prepare(ParticipantId),
    /// The locks of a transaction end.
    Resolve(LockResolution),
}

/// A write that travels in chunks, at the leader.
pub(super) struct LargeWrite {
    pub waiter: ReceivedRequest,
    reply: Bytes,
    chunks: WriteChunks,
    purpose: LargeWritePurpose,
    /// How many chunks are proposed.
    proposed: u64,
    /// Held while the chunks are written: keeps readers on other threads away from the lock keys.
    hold: Option<SeqlockWriteGuard>,
}

impl LargeWrite {
    /// Memory of the whole write until it is written, bytes, approximately.
    pub fn bytes(&self) -> usize {
        self.chunks.bytes
    }

    /// Whether all chunks are proposed, so that the write may take effect even if the leadership is lost.
    pub fn is_proposed(&self) -> bool {
        self.chunks.is_empty()
    }
}

/// Committed chunks, on any replica.
#[derive(Default)]
pub(super) struct CommittedChunks {
    /// The term of the leader that has logged them.
    term: u64,
    /// The applied state before the first chunk.
    before: Option<ApplyState>,
    chunks: UnwrittenChunks,
    /// The outcome, once the last chunk is there.
    outcomes: Bytes,
    /// The last chunk is there: the chunks are being written.
    pub complete: bool,
}

impl CommittedChunks {
    /// The chunks that have taken effect, and that the state engine does not show yet.
    pub fn unwritten(&self) -> Option<&UnwrittenChunks> {
        (self.complete && !self.chunks.is_empty()).then_some(&self.chunks)
    }
}

impl Replica {
    /// The applied state before the first chunk, while chunks are collected or written.
    pub(super) fn before_chunks(&self) -> Option<ApplyState> {
        self.collected.before
    }

    /// What this replica has applied, given a snapshot of the engine: that may lack chunks which have taken effect.
    pub(crate) fn applied_state(&self, engine: Snapshot) -> AppliedState {
        let unwritten = self.collected.unwritten().cloned();
        Arc::new(move |read| match &unwritten {
            Some(chunks) => read(&chunks.over(&*engine)),
            None => read(&*engine),
        })
    }

    /// Queues the writes of a command that travel in chunks, and holds their lock keys until they are written.
    pub(super) fn write_command_in_chunks(
        &mut self,
        waiter: ReceivedRequest,
        reply: Bytes,
        chunks: WriteChunks,
    ) {
        let lead = self.lead.as_mut().expect("only a leader evaluates");
        let number = lead.table.next_place();
        let holder = LockHolder::Chunks(number);
        lead.request_streams
            .stall(waiter.request.request_stream, number);
        for guard in &chunks.guards {
            lead.table.hold(guard.clone(), holder, How::Shared);
        }
        for lock_key in &chunks.lock_keys {
            lead.table.hold(lock_key.clone(), holder, How::Exclusive);
        }
        self.write_in_chunks(waiter, reply, chunks, LargeWritePurpose::Command(number));
    }

    /// Queues a write that travels in chunks, behind earlier ones.
    pub(super) fn write_in_chunks(
        &mut self,
        waiter: ReceivedRequest,
        reply: Bytes,
        chunks: WriteChunks,
        purpose: LargeWritePurpose,
    ) {
        let lead = self.lead.as_mut().expect("only a leader evaluates");
        lead.slow.large.push_back(LargeWrite {
            waiter,
            reply,
            chunks,
            purpose,
            proposed: 0,
            hold: None,
        });
    }

    /// Whether chunks are under way. Bounds, members and leader then stay as they are.
    pub(crate) fn is_writing_chunks(&self) -> bool {
        let lead = self.lead.as_ref();
        lead.and_then(|lead| lead.slow.large.front())
            .is_some_and(|large| large.proposed > 0)
    }

    /// Whether the next chunks can be proposed.
    pub(super) fn has_chunks_to_propose(&self) -> bool {
        let large = self.lead.as_ref().and_then(|lead| lead.slow.large.front());
        large.is_some_and(|large| {
            let begun = large.proposed > 0;
            let free = !self.blocked() && !self.raw.raft.has_pending_conf();
            !large.is_proposed() && (begun || free)
        })
    }

    /// Proposes the next chunks, after this round's batch.
    pub(crate) fn propose_chunks(&mut self, ctx: &mut ReplicaContext<'_>) {
        for _ in 0..CHUNKS_PER_ROUND {
            if !self.has_chunks_to_propose() || self.pending_writes.has_batch() {
                return;
            }
            let version = self.epoch().version;
            let clock_ms = self.clock_ms;
            let lead = self.lead.as_mut().expect("it has parts");
            let large = lead.slow.large.front_mut().expect("it has parts");
            if large.proposed == 0 && large.waiter.request.version != version {
                // The bounds have changed since the evaluation. The request is admitted again, and
                // refused like a new one.
                let large = lead.slow.large.pop_front().expect("just seen");
                match &large.purpose {
                    LargeWritePurpose::Command(number) => {
                        let holder = LockHolder::Chunks(*number);
                        lead.table.release(holder, large.chunks.held());
                    }
                    LargeWritePurpose::Prepare(id) => lead.drop_participant(id),
                    LargeWritePurpose::Resolve(resolving) => lead.txns.is_written(&resolving.id),
                }
                self.admit(ctx, large.waiter, false);
                continue;
            }
            let state = self.pending_writes.over(&**ctx.engine);
            let limits = WriteLimits::of(ctx.config);
            let (body, is_last) = large.chunks.next(&state, limits);
            let mut data = payload::encode_chunk(clock_ms, large.proposed, is_last, body);
            if let Some(id) = large.waiter.write_id().filter(|_| is_last) {
                write_outcomes::put(&mut data, id, &large.reply);
            }
            if self
                .propose(ctx, |raw| raw.propose(Vec::new(), data))
                .is_none()
            {
                return;
            }
            let lead = self.lead.as_mut().expect("it has just proposed");
            let large = lead.slow.large.front_mut().expect("it has parts");
            large.chunks.bodies.pop_front();
            large.proposed += 1;
        }
    }

    /// Collects a committed chunk.
    pub(super) fn collect_chunk(
        &mut self,
        ctx: &ReplicaContext<'_>,
        term: u64,
        before: ApplyState,
        chunk: payload::WriteChunk,
    ) {
        // all-parts-or-none (I18)
        if chunk.number == 0 {
            assert!(
                !self.collected.complete,
                "range {}: a part while others are written",
                self.range
            );
            self.collected = CommittedChunks {
                term,
                before: Some(before),
                ..CommittedChunks::default()
            };
        }
        let collected = &mut self.collected;
        assert_eq!(
            (collected.term, collected.chunks.len() as u64),
            (term, chunk.number),
            "range {}: a part is missing",
            self.range
        );
        collected.chunks.push(chunk.writes);
        collected.outcomes = chunk.outcomes;
        collected.complete = chunk.is_last;
        if chunk.is_last {
            self.cell.close_window();
            if let Some(large) = self.own_large() {
                let marks = std::mem::take(&mut large.chunks.marks);
                large.hold = (!marks.is_empty()).then(|| SeqlockWriteGuard::new(ctx.marks, marks));
            }
        }
    }

    /// The write that the collected chunks belong to, if this replica has led ever since.
    fn own_large(&mut self) -> Option<&mut LargeWrite> {
        let term = self.collected.term;
        let lead = self.lead.as_mut().filter(|lead| lead.term == term)?;
        lead.slow.large.front_mut()
    }

    /// An entry of `term` is about to be applied. Drops chunks of earlier terms that lack the last one: it will never
    /// come (all-parts-or-none).
    pub(super) fn end_incomplete_chunks(&mut self, term: u64) {
        if self.collected.before.is_some() && !self.collected.complete && term > self.collected.term
        {
            self.collected = CommittedChunks::default();
        }
    }

    /// Whether complete chunks wait to be written.
    pub(crate) fn has_chunks_to_write(&self) -> bool {
        self.collected.complete
    }

    /// Whether `entry` may be applied while chunks are written.
    pub(super) fn may_overtake_chunks(&self, entry: &Entry) -> bool {
        let leads = |lead: &super::LeaderState| lead.term == self.collected.term;
        !self.collected.complete
            || self.lead.as_ref().is_some_and(leads) && payload::is_plain(entry)
    }

    /// Writes the next chunk. Returns whether it was the last.
    pub(super) fn write_chunk(
        &mut self,
        ctx: &ReplicaContext<'_>,
        round: &mut RoundOutput<'_>,
    ) -> bool {
        if !self.collected.complete {
            return false;
        }
        let chunk = self.collected.chunks.pop();
        let chunk = chunk.expect("complete parts have a last one");
        if self.lead.is_some() && ctx.wants_lock_keys() {
            let lock_keys = chunk.iter().map(|(key, _)| ctx.evaluators.lock_key(key));
            lock_keys.for_each(|lock_key| round.written.add(lock_key, 0));
        }
        round.batch.puts.extend(chunk);
        if !self.collected.chunks.is_empty() {
            return false;
        }
        let outcomes = std::mem::take(&mut self.collected.outcomes);
        self.remember(ctx, self.collected.term, &outcomes);
        if let Some(large) = self.own_large() {
            let notes = std::mem::take(&mut large.chunks.notes);
            if let Some(notices) = ctx.notices.filter(|_| !notes.is_empty()) {
                let notes = Ok(notes.into());
                round.completions.push((notices.sink(), NOTES, notes));
            }
            let ReceivedRequest { sink, token, .. } = &large.waiter;
            let reply = Ok(std::mem::take(&mut large.reply));
            round.completions.push((sink.clone(), *token, reply));
        }
        true
    }

    /// The last chunk is visible: other requests may read and write its lock keys again.
    pub(super) fn end_chunks(&mut self, ctx: &mut ReplicaContext<'_>) {
        if !self.collected.complete || !self.collected.chunks.is_empty() {
            return;
        }
        let is_own = self.own_large().is_some();
        self.collected = CommittedChunks::default();
        let Some(lead) = self.lead.as_mut().filter(|_| is_own) else {
            return;
        };
        let large = lead.slow.large.pop_front();
        let LargeWrite {
            chunks, purpose, ..
        } = large.expect("it has written parts");
        match purpose {
            LargeWritePurpose::Command(number) => {
                // Evaluations that have begun before this moment may not have seen the write.
                let written = chunks.lock_keys.iter().map(|it| watch::hash(it));
                lead.slow.wrote(written);
                lead.table
                    .release(LockHolder::Chunks(number), chunks.held());
            }
            LargeWritePurpose::Prepare(id) => lead.txns.is_written(&id),
            LargeWritePurpose::Resolve(resolving) => self.resolved(ctx, resolving, None),
        }
    }

    /// The applied state that the engine stores: replay starts there after a crash (one-batch).
    pub(crate) fn replayed_from(&self) -> ApplyState {
        self.before_chunks().unwrap_or(self.applied)
    }
}
