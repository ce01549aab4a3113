//! Transactions across ranges, at the leader of a range that is a participant in them: its side of a two-phase commit.
//! `docs/design/transactions.md` has the protocol and its invariants.
//!
//! Files: [`prepare`] (`Step` and `Prepare`), [`speculative_run`] and [`idempotency_records`] (what batches add to these),
//! [`group_prepare`] (what groups add), [`lock_records`] (what `Prepare` logs), [`resolve`] (`Commit`, `Abort`, `Probe`, `Forget`), [`orphans`] (transactions
//! that nobody ends).
//!
//! A participant of a transaction consists of records in the span of locks ([`crate::txn_records`]). A leader reads them before it
//! serves, and again whenever the bounds have changed ([`Replica::begin_to_serve`]), and keeps what it has read up to
//! date (table-equals-span). Steps, reservations and fences exist only in its memory, for one term and one version of
//! the bounds. No outcome depends on them (reservations-decide-nothing).

mod group_prepare;
mod idempotency_records;
mod lock_records;
pub(super) mod orphans;
pub(super) mod prepare;
mod resolve;
mod speculative_run;

use super::lock_table::{LockHolder, LockMode, NEW};
use super::{ReceivedRequest, Replica, ReplicaContext};
use crate::bugs::{self, Bug};
use crate::consistent_read::{self, SeqlockTable};
use crate::metrics::Refusal;
use crate::txn_records::{self, Attempt};
use crate::{meta, notices};
use bytes::Bytes;
use prepare::TxnWorkspace;
use prost::Message as _;
use rangekv_model::eval::View;
use rangekv_proto::internal::txn_reply::{Kind as Answer, LockKeys};
use rangekv_proto::internal::txn_request::Kind;
use rangekv_proto::internal::{ParticipantAddress, SequencerHint, TxnReply, TxnRequest};
use rangekv_proto::{ParticipantVotes, RequestError, StoreId};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;

pub use orphans::GatewayLiveness;
pub use rangekv_proto::OrphanedTxnAttempt;
pub(super) use resolve::LockResolution;

/// Refused attempts that a leader remembers one by one. Beyond this, it refuses all older ones of a process.
const FENCES_MAX: usize = 1 << 16;

/// A participant that has held lock keys for so long, ns, counts as old.
const OLD_NS: u64 = 10_000_000_000;

/// A participant of a transaction: the attempt, and the participant's anchor.
pub(super) type ParticipantId = (Attempt, Bytes);

/// A leader's state of transactions.
#[derive(Default)]
pub(super) struct LeaderTxnState {
    participants: BTreeMap<ParticipantId, Participant>,
    /// Attempts that have taken steps here, and are not prepared.
    workspaces: BTreeMap<Attempt, TxnWorkspace>,
    step_bytes: usize,
    fences: FencedAttempts,
    /// By process: it asks no more about the transactions that it has forwarded under lower numbers.
    answered_below: BTreeMap<(StoreId, u64), u64>,
    /// Keys of marks that are to be removed, and since when, monotonic ns.
    forgotten: Vec<Bytes>,
    forgotten_ns: u64,
    /// How many participants have held lock keys for [`OLD_NS`] at the last tick.
    old: usize,
    /// Readers on other threads are kept away until these entries are visible.
    ending: VecDeque<(u64, consistent_read::SeqlockWriteGuard)>,
}

/// The records of one participant that lie in this range.
#[derive(Default)]
struct Participant {
    locked: BTreeMap<Bytes, TxnLock>,
    /// What it has scanned.
    closed: Vec<(Bytes, Bytes)>,
    /// `None`: a split has taken the anchor elsewhere.
    anchor: Option<TxnAnchorState>,
    /// The replies to the participant's commands, if this leader has evaluated them.
    replies: Option<Vec<Bytes>>,
    /// Bytes of the locks, without further records.
    bytes: usize,
    /// The participant is being written in several entries.
    is_busy: bool,
    /// Keeps readers on other threads away from the written lock keys (held-before-yes).
    hold: Option<consistent_read::SeqlockWriteGuard>,
    /// When this leader learned of it, monotonic ns.
    since_ns: u64,
    /// When others are next asked to end the transaction, monotonic ns.
    ask_ns: u64,
    /// They were told that the gateway is gone.
    told_gone: bool,
    /// The forwarded transactions whose [idempotency records](idempotency_records) it has.
    members: Vec<Attempt>,
    /// The gateway of one of them waits for the outcome.
    is_asked_for: bool,
    /// Its mark stays only for them.
    is_forgotten: bool,
    /// Of a batch that this leader has prepared.
    sequencer: Option<SequencerHint>,
    /// What the participant's commands have noted for others, if this leader has evaluated them.
    notes: CommandNotes,
    /// Who must not hear of the written lock keys, if this leader has evaluated them; 0 = nobody.
    author: u64,
}

/// The notes that commands have left for others, each with the participants that it [needs](TxnLock::needs).
type CommandNotes = Vec<(u64, Vec<u8>)>;

/// A locked key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TxnLock {
    /// Whether it has new values.
    is_written: bool,
    /// How many further records hold them.
    more: u32,
    /// It lies in the anchor's record, and is not the anchor's own.
    is_packed: bool,
    /// In a group, the set of participants on which its outcome depends. Otherwise 0.
    needs: u64,
}

/// The state of a participant whose anchor lies here.
struct TxnAnchorState {
    is_committed: bool,
    /// Lock keys that lie in other ranges.
    remote_lock_keys: Vec<Bytes>,
}

impl Participant {
    fn new(now_ns: u64) -> Participant {
        Participant {
            since_ns: now_ns,
            ..Participant::default()
        }
    }

    fn is_prepared(&self) -> bool {
        self.anchor.as_ref().is_some_and(|a| !a.is_committed)
    }
}

/// Attempts that this leader will never prepare.
#[derive(Default)]
struct FencedAttempts {
    attempts: BTreeSet<Attempt>,
    /// By process, and apart for groups: all attempts up to this number.
    floors: BTreeMap<(StoreId, u64, bool), u64>,
}

impl FencedAttempts {
    fn has(&self, attempt: Attempt) -> bool {
        let floor = self
            .floors
            .get(&(attempt.store, attempt.boot, attempt.is_group()));
        floor.is_some_and(|floor| attempt.number <= *floor) || self.attempts.contains(&attempt)
    }

    /// To refuse more attempts than needed is safe: their gateways try again.
    fn add(&mut self, attempt: Attempt) {
        self.attempts.insert(attempt);
        if self.attempts.len() <= FENCES_MAX {
            return;
        }
        let mut processes: BTreeMap<_, Vec<Attempt>> = BTreeMap::new();
        for attempt in std::mem::take(&mut self.attempts) {
            let process = (attempt.store, attempt.boot, attempt.is_group());
            processes.entry(process).or_default().push(attempt);
        }
        for (process, attempts) in processes {
            let (older, newer) = attempts.split_at(attempts.len().div_ceil(2));
            let floor = self.floors.entry(process).or_default();
            *floor = older.last().map_or(0, |last| last.number).max(*floor);
            self.attempts.extend(newer);
        }
    }
}

impl LeaderTxnState {
    /// Whether nothing is left of any transaction. Fences don't count.
    pub fn is_empty(&self) -> bool {
        self.participants.is_empty()
            && self.workspaces.is_empty()
            && self.forgotten.is_empty()
            && self.ending.is_empty()
    }

    /// The records of a participant are as this leader knows them: all entries of a write are there, or none will come.
    pub fn is_written(&mut self, id: &ParticipantId) {
        if let Some(participant) = self.participants.get_mut(id) {
            participant.is_busy = false;
        }
    }

    /// A participant of this attempt. Only after a merge can there be several.
    fn participant_of(&self, attempt: Attempt) -> Option<&Participant> {
        let (id, participant) = self.participants.range((attempt, Bytes::new())..).next()?;
        (id.0 == attempt).then_some(participant)
    }

    /// Removes a mark, with the next entry that is written anyway.
    fn remove_mark(&mut self, id: &ParticipantId, now_ns: u64) {
        self.participants.remove(id);
        if self.forgotten.is_empty() {
            self.forgotten_ns = now_ns;
        }
        self.forgotten.push(txn_records::key(&id.1, id.0, 0));
    }

    /// The workspace of an attempt that asks for something now.
    fn workspace(&mut self, attempt: Attempt, now_ns: u64) -> &mut TxnWorkspace {
        let workspace = self.workspaces.entry(attempt).or_default();
        workspace.active_ns = now_ns;
        workspace.since_ns.get_or_insert(now_ns);
        workspace
    }

    fn take_workspace(&mut self, attempt: Attempt) -> Option<TxnWorkspace> {
        let workspace = self.workspaces.remove(&attempt)?;
        self.step_bytes -= workspace.bytes;
        Some(workspace)
    }

    /// Memory of the writes of steps, bytes, approximately.
    pub fn step_bytes(&self) -> usize {
        self.step_bytes
    }

    /// How many participants, reservations and marks there are.
    pub fn len(&self) -> usize {
        self.participants.len() + self.workspaces.len() + self.forgotten.len()
    }
}

/// A reply to a message about a transaction.
fn encode(answer: Answer) -> Bytes {
    let reply = TxnReply { kind: Some(answer) };
    reply.encode_to_vec().into()
}

fn done(remote_lock_keys: Vec<Bytes>) -> Answer {
    Answer::Done(LockKeys {
        lock_keys: remote_lock_keys,
    })
}

impl Replica {
    /// Handles a message about a transaction. This replica leads, is ready and not blocked.
    pub(super) fn transact(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        message: &Bytes,
    ) {
        let decoded = TxnRequest::decode(message.clone()).ok();
        let decoded = decoded.and_then(|r| Some((Attempt::from(&r.attempt?), r.kind?)));
        let Some((attempt, kind)) = decoded else {
            return self.refuse_malformed(waiter);
        };
        match kind {
            Kind::Step(_) | Kind::Prepare(_) => self.vote(ctx, waiter, attempt, kind),
            Kind::Release(_) => self.release_steps(ctx, waiter, attempt),
            Kind::Commit(commit) => {
                let votes = ParticipantVotes {
                    prepared: commit.prepared,
                    refused: commit.refused,
                };
                let id = (attempt, commit.anchor);
                self.resolve(ctx, waiter, id, commit.lock_keys, Some(votes))
            }
            Kind::Abort(abort) => match abort.address {
                Some(address) => self.abort(ctx, waiter, attempt, address, abort.lock_keys),
                None => self.refuse_malformed(waiter),
            },
            Kind::Probe(probe) => match probe.address {
                Some(address) => self.probe(ctx, waiter, attempt, address),
                None => self.refuse_malformed(waiter),
            },
            Kind::Forget(forget) => self.forget(ctx, waiter, (attempt, forget.anchor)),
        }
    }

    fn refuse_malformed(&self, waiter: ReceivedRequest) {
        let why = "a message about a transaction that does not decode";
        self.refuse(waiter, Refusal::Invalid, RequestError::Invalid(why.into()));
    }

    /// Answers at once. The answer promises nothing that another leader could contradict.
    fn answer_now(&self, ctx: &mut ReplicaContext<'_>, waiter: ReceivedRequest, answer: Answer) {
        let reply = Ok(encode(answer));
        ctx.answers.push((waiter.sink, waiter.token, reply));
    }

    /// Answers when all that the answer depends on is applied, and this replica has proved that it led.
    fn answer(&mut self, ctx: &mut ReplicaContext<'_>, waiter: ReceivedRequest, answer: Answer) {
        let is_leased = self.lease_valid(ctx.now);
        self.reply_without_writes(ctx, waiter, encode(answer), is_leased);
    }

    /// Whether this leader is behind, at or past the leader to which a participant was sent. Versions grow along each key, so
    /// a leader that is past it can say that the participant will never be prepared.
    fn compare(&self, address: &ParticipantAddress) -> Ordering {
        let version = self.epoch().version;
        let term = self.lead.as_ref().map_or(0, |lead| lead.term);
        match version.cmp(&address.version) {
            Ordering::Equal if self.range.0 == address.range => term.cmp(&address.term),
            order => order,
        }
    }

    /// The bounds have changed, or a proposal with locks was dropped: the locks are read again before anything else is
    /// evaluated.
    pub(crate) fn read_locks_again(&mut self) {
        if let Some(lead) = self.lead.as_mut() {
            lead.ready = false;
        }
    }

    /// Begins to serve as leader, after an entry of this term is applied (own-entry-first) and the range's locks are
    /// known (table-equals-span). Called whenever applied state has become visible.
    pub(crate) fn begin_to_serve(&mut self, ctx: &ReplicaContext<'_>) {
        self.know_locks(ctx);
        // Afterwards, so that readers stay away from locks that were to end with an entry which was dropped.
        self.end_holds();
    }

    fn know_locks(&mut self, ctx: &ReplicaContext<'_>) {
        let waits = |lead: &&mut super::LeaderState| lead.has_own_entry && !lead.ready;
        let Some(lead) = self.lead.as_mut().filter(waits) else {
            return;
        };
        lead.ready = true;
        let lease_from_ns = std::mem::take(&mut lead.lease_from_ns);
        // invalidated-or-taken-over
        if let Some((wanted, d)) = ctx.notices.zip(self.descriptor.as_ref())
            && wanted.wants_lock_keys()
        {
            let bounds = notices::bounds(&d.start, &d.end);
            wanted.sink().complete(notices::TAKEN_OVER, Ok(bounds));
        }
        if !bugs::active(Bug::LocksNotRead) {
            self.read_locks(ctx);
        }
        if lease_from_ns > 0 {
            self.renew_lease(lease_from_ns);
        }
    }

    /// Learns all participants of transactions from their records. Reservations are gone. Fences stay for the whole term:
    /// what this leader has refused, it refuses for good. The requests that waited are admitted again.
    fn read_locks(&mut self, ctx: &ReplicaContext<'_>) {
        let Some(d) = &self.descriptor else { return };
        let lead = self.lead.as_mut().expect("only a leader reads locks");
        for waiter in lead.table.forget_transactions().into_iter().rev() {
            // They have come before all that wait for other reasons.
            let place = NEW;
            if let Some(waiter) = lead
                .request_streams
                .requeue(ReceivedRequest { place, ..waiter })
            {
                self.waiting.push_front(waiter);
            }
        }
        let old = std::mem::take(&mut lead.txns);
        // Some records of busy participants may be there, and others not yet. What this leader knows of them is still true. The
        // others keep readers away until they are replaced.
        let old_participants = old.participants.into_iter();
        let (mut participants, mut replaced): (BTreeMap<_, _>, BTreeMap<_, _>) =
            old_participants.partition(|(_, participant)| participant.is_busy);
        let (start, end) = meta::spans(d).locks;
        let view = self.pending_writes.over(&**ctx.engine);
        view.scan(&start, &end, &mut |key, value| {
            let record = txn_records::parse(key);
            if record.is_some_and(|(_, _, n)| n > 0) {
                // Found through the lock that it belongs to.
                return ControlFlow::Continue(());
            }
            let Some(((lock_key, attempt, _), record)) =
                record.zip(txn_records::decode(value).ok())
            else {
                panic!("range {}: the lock record {key:02x?} does not decode", d.id);
            };
            let lock_key = Bytes::copy_from_slice(lock_key);
            let anchor = if record.anchor.is_empty() {
                lock_key.clone()
            } else {
                record.anchor.clone()
            };
            let participant = participants.entry((attempt, anchor));
            let participant = participant.or_insert_with(|| Participant::new(ctx.now.mono_ns));
            if participant.is_busy {
                return ControlFlow::Continue(());
            }
            participant.bytes += value.len();
            let locked = TxnLock::all_in(&lock_key, &record);
            participant
                .locked
                .extend(locked.filter(|(lock_key, it)| !it.is_packed || d.contains(lock_key)));
            if let Some(state) = record.participant {
                participant.members = idempotency_records::members(&state.idempotency_records);
                let closed = state.closed.into_iter();
                participant.closed = closed.map(|span| (span.start, span.end)).collect();
                let remote_lock_keys = state.lock_keys.into_iter().filter(|it| !d.contains(it));
                participant.anchor = Some(TxnAnchorState {
                    is_committed: state.committed,
                    remote_lock_keys: remote_lock_keys.collect(),
                });
            }
            ControlFlow::Continue(())
        });
        for (id, participant) in &mut participants {
            for (lock_key, locked) in &participant.locked {
                let how = locked.how();
                lead.table
                    .hold(lock_key.clone(), LockHolder::Attempt(id.0), how);
            }
            for span in &participant.closed {
                lead.table.close(span.clone(), id.0);
            }
            participant.hold = hold_readers(ctx, &participant.locked);
            if let Some(before) = replaced.get_mut(id) {
                participant.replies = before.replies.take();
                participant.notes = std::mem::take(&mut before.notes);
                participant.author = before.author;
                participant.is_forgotten = before.is_forgotten;
                participant.since_ns = before.since_ns;
            }
        }
        lead.txns = LeaderTxnState {
            participants,
            fences: old.fences,
            ending: old.ending,
            ..LeaderTxnState::default()
        };
    }

    /// Applied state is visible: readers on other threads may see the lock keys whose new values are there.
    fn end_holds(&mut self) {
        let applied = self.applied.index;
        if let Some(lead) = self.lead.as_mut() {
            let ending = &mut lead.txns.ending;
            while ending.pop_front_if(|it| it.0 <= applied).is_some() {}
        }
    }
}

impl TxnLock {
    fn how(self) -> LockMode {
        if self.is_written {
            LockMode::Exclusive
        } else {
            LockMode::Shared
        }
    }
}

/// Keeps readers on other threads away from the lock keys that have new values.
fn hold_readers(
    ctx: &ReplicaContext<'_>,
    locked: &BTreeMap<Bytes, TxnLock>,
) -> Option<consistent_read::SeqlockWriteGuard> {
    let written = locked.iter().filter(|(_, locked)| locked.is_written);
    let written = written.filter(|_| !bugs::active(Bug::HeldAfterYes));
    let mut marks: Vec<u16> = written
        .map(|(lock_key, _)| SeqlockTable::of(lock_key))
        .collect();
    marks.sort_unstable();
    marks.dedup();
    (!marks.is_empty()).then(|| consistent_read::SeqlockWriteGuard::new(ctx.marks, marks))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_fences_become_a_floor() {
        let attempt = |boot, number| Attempt {
            store: StoreId(3),
            boot,
            number,
        };
        let mut fences = FencedAttempts::default();
        for number in 1..=FENCES_MAX as u64 {
            fences.add(attempt(7, 2 * number));
        }
        assert!(fences.has(attempt(7, 2)) && !fences.has(attempt(7, 3)));
        fences.add(attempt(8, 1));
        assert!(fences.attempts.len() <= FENCES_MAX / 2);
        let all = (1..=FENCES_MAX as u64).map(|number| attempt(7, 2 * number));
        assert!(
            all.chain([attempt(8, 1)])
                .all(|attempt| fences.has(attempt))
        );
        assert!(fences.has(attempt(7, 3)));
        assert!(!fences.has(attempt(7, 2 * FENCES_MAX as u64 - 1)));
        assert!(!fences.has(attempt(9, 1)));
    }
}
