//! Runs a list of transactions, its *members*, as one. They take effect in the order of the list.
//!
//! This is speculative execution with a check, like the reconnaissance queries of Calvin. A member's commands rarely depend on the
//! exact replies, so the batch does not wait for each one:
//! 1. It runs all members to their ends, on [predicted](predictions) replies. A member stops at a command without a prediction.
//! 2. It sends all commands as a [speculative run](TxnNextStep::SpeculativeRun). All ranges evaluate theirs at once, and keep the lock keys.
//! 3. It runs the members again, with the real replies. If they make the same commands, they have *settled*, and the batch commits.
//!    Otherwise it goes back to 2.
//!
//! A script that runs at its own gateway is a batch of one member. If it only reads, step 2 is an optimistic read, and nothing is
//! committed. It holds its lock keys only after others have disturbed it.
//!
//! Invariants:
//! - The batch commits only if the ranges hold exactly the commands that the members make from real replies. No reply is given
//!   before (prepare-what-was-run).
//! - A member that is refused, does not settle, or needs more than a batch can give, changes no other member's reply
//!   (members-fail-alone).

mod predictions;
mod speculation;

pub use predictions::ReplyPredictions;

use super::SharedTxnState;
use super::work::{
    BatchMember, ForwardedTxn, OPTIMISTIC_READS_MAX, TxnNextStep, TxnProperties, TxnWork, Vote,
};
use crate::cache::Routes;
use bytes::Bytes;
use predictions::ReplyPredictor;
use rangekv_proto::internal::IdempotencyRecord;
use speculation::{RerunComparison, Speculation};
use std::sync::Arc;

/// After so many speculative runs, the members that have settled don't wait for the others.
const SHARED_SPECULATIVE_RUNS_MAX: u32 = 6;
/// A member is given up after so many speculative runs with wrong predictions,
const MISSES_MAX: u32 = 12;
/// and after so many in all. A script that runs for the first time needs one for each kind of command.
const SPECULATIVE_RUNS_MAX: u32 = 64;
/// Members wait for a later batch if those before them have more commands, or more bytes of them.
const CALLS_MAX: usize = 8192;
const BYTES_MAX: usize = 4 << 20;
/// Later tries go without predictions. One may have led to a range that does not answer.
const PREDICTING_TRIES_MAX: u32 = 6;

/// An idempotency record holds a reply of up to so many bytes.
const REPLY_BYTES_MAX: usize = 1 << 10;

/// The outcome of one member of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MemberOutcome {
    /// It shares the outcome of the batch.
    Included,
    /// It has had no effect, and may join a later batch.
    Postponed,
    /// It has had no effect, and must run by itself.
    Returned,
    /// It has had no effect, because its idempotency record was refused.
    Fenced,
}

struct BatchEntry {
    run: Speculation,
    /// Of a member that a gateway has forwarded.
    idempotency_record: Option<IdempotencyRecord>,
    member_outcome: MemberOutcome,
}

/// Several transactions that run as one, and take effect in the order of their list.
pub struct TxnBatch {
    shared: Arc<SharedTxnState>,
    profile: TxnProperties,
    entries: Vec<BatchEntry>,
    predictor: ReplyPredictor,
    tries: u32,
    /// Its speculative runs hold their lock keys.
    holds: bool,
    // Of the current try:
    speculative_runs: u32,
    misses: u32,
    is_settled: bool,
}

impl BatchEntry {
    fn is_included(&self) -> bool {
        self.member_outcome == MemberOutcome::Included
    }
}

impl TxnBatch {
    /// A transaction at its own gateway. The batch's reply is the member's.
    pub fn of_one(shared: Arc<SharedTxnState>, member: Box<dyn BatchMember>) -> Self {
        TxnBatch::new(shared, vec![(member, None)])
    }

    /// At least one member, all of one model, each with the idempotency record that its gateway has sent.
    pub(super) fn new(
        shared: Arc<SharedTxnState>,
        members: Vec<(Box<dyn BatchMember>, Option<IdempotencyRecord>)>,
    ) -> Self {
        let entry = |(member, idempotency_record)| BatchEntry {
            run: Speculation::new(member),
            idempotency_record,
            member_outcome: MemberOutcome::Included,
        };
        let (first, is_own) = (members[0].0.profile(), members[0].1.is_none());
        TxnBatch {
            shared,
            profile: TxnProperties {
                name: first.name.filter(|_| is_own),
                is_read_only: first.is_read_only && is_own,
                ..TxnProperties::of(first.evaluator)
            },
            entries: members.into_iter().map(entry).collect(),
            predictor: ReplyPredictor::default(),
            tries: 0,
            holds: false,
            speculative_runs: 0,
            misses: 0,
            is_settled: false,
        }
    }

    /// The outcome of the member at this place, and its reply if it has settled.
    pub(super) fn member_outcome(&self, at: usize) -> (MemberOutcome, Option<Bytes>) {
        let entry = &self.entries[at];
        (entry.member_outcome, entry.run.reply.clone())
    }

    /// The lock keys of the member at this place, and whether it may write them. Some come several times.
    pub(super) fn lock_keys(&self, at: usize) -> impl Iterator<Item = &(Bytes, bool)> {
        let calls = self.entries[at].run.calls.iter();
        calls.flat_map(|it| &it.sub_request.lock_keys)
    }

    /// Takes in the votes on all commands of a [speculative run](TxnNextStep::SpeculativeRun). [`TxnWork::next`] follows, without replies.
    pub(super) fn tried(&mut self, votes: Vec<Vote>) {
        let mut votes = votes.into_iter();
        for entry in self.entries.iter_mut().filter(|it| it.is_included()) {
            entry.run.is_tried = true;
            for (call, vote) in entry.run.calls.iter_mut().zip(&mut votes) {
                if let (Some(fingerprints), Vote::Yes(reply)) = (call.fingerprints, &vote) {
                    self.predictor.see(fingerprints, reply);
                }
                call.real = vote;
            }
        }
    }

    /// Whether the batch should wait for a lock key of its last speculative run that another transaction holds. It should not if only
    /// a prediction has led there. Then its next try does without that prediction.
    pub(super) fn decide_to_wait(&mut self, lock_key: &Bytes) -> bool {
        // A reader that avoided busy lock keys would get one of them further in each try.
        if self.profile.is_read_only {
            return true;
        }
        let calls = || self.included().flat_map(|it| it.run.calls_on(lock_key));
        let is_predicted = calls().next().is_some() && !calls().any(|call| call.is_certain);
        if is_predicted {
            self.predictor.avoided.insert(lock_key.clone());
        } else {
            self.predictor.avoided.remove(lock_key);
        }
        !is_predicted
    }

    /// Whether some members name this lock key, and others don't.
    pub(super) fn is_optional(&self, lock_key: &Bytes) -> bool {
        let names = |entry: &BatchEntry| entry.run.calls_on(lock_key).next().is_some();
        self.included().any(names) && !self.included().all(names)
    }

    /// The member of a batch at its own gateway, to go on step by step after the batch has failed without an effect.
    pub(super) fn fallback(&mut self) -> Option<Box<dyn TxnWork>> {
        self.own().filter(|own| own.member.runs_alone())?;
        Some(self.entries.pop()?.run.member)
    }

    fn included(&self) -> impl Iterator<Item = &BatchEntry> {
        self.entries.iter().filter(|it| it.is_included())
    }

    fn included_mut(&mut self) -> impl Iterator<Item = &mut BatchEntry> {
        self.entries.iter_mut().filter(|it| it.is_included())
    }

    /// The member of a batch at its own gateway.
    fn own(&self) -> Option<&Speculation> {
        let first = self.entries.first()?;
        first.idempotency_record.is_none().then_some(&first.run)
    }

    /// Runs the members. Returns whether their commands are those of the last speculative run.
    fn run_members(&mut self, routes: &Routes) -> bool {
        let is_late = self.speculative_runs >= SHARED_SPECULATIVE_RUNS_MAX;
        let is_hopeless =
            self.speculative_runs >= SPECULATIVE_RUNS_MAX || self.misses >= MISSES_MAX;
        let mut bytes = 0;
        let (mut calls, mut kept, mut is_full, mut worst) = (0, 0, false, RerunComparison::Same);
        for entry in self.entries.iter_mut().filter(|it| it.is_included()) {
            if is_full || calls > CALLS_MAX || bytes > BYTES_MAX {
                (entry.member_outcome, worst) =
                    (MemberOutcome::Postponed, worst.max(RerunComparison::Longer));
                continue;
            }
            let known = &self.shared.predictions;
            let run = entry.run.run(&mut self.predictor, known, routes);
            worst = worst.max(run);
            entry.member_outcome = match run {
                RerunComparison::Same => MemberOutcome::Included,
                RerunComparison::Stuck => MemberOutcome::Returned,
                _ if is_late && kept > 0 => MemberOutcome::Postponed,
                _ if is_hopeless => MemberOutcome::Returned,
                _ => MemberOutcome::Included,
            };
            is_full =
                is_late && matches!(run, RerunComparison::Longer | RerunComparison::Different);
            if entry.is_included() {
                (calls, kept) = (calls + entry.run.calls.len(), kept + 1);
                let commands = entry.run.calls.iter().map(|it| &it.sub_request.command);
                bytes += commands.map(Bytes::len).sum::<usize>();
            }
        }
        self.misses += u32::from(worst >= RerunComparison::Different);
        worst == RerunComparison::Same
    }

    fn speculative_run(&mut self, routes: &Routes) -> TxnNextStep {
        // Each optimistic read may find other values, so the member may never settle on them.
        if !self.holds && self.misses >= MISSES_MAX / 2 {
            self.holds = true;
            return TxnNextStep::Again;
        }
        self.speculative_runs += 1;
        let calls = self.included().flat_map(|entry| &entry.run.calls);
        let (sub_requests, dry): (Vec<_>, _) =
            calls.map(|it| (it.sub_request.clone(), it.is_dry)).unzip();
        let member = &mut self.entries[0].run.member;
        let read = (!self.holds).then(|| member.begin_read(&sub_requests, routes));
        read.flatten().unwrap_or_else(|| {
            self.holds = true;
            TxnNextStep::SpeculativeRun { sub_requests, dry }
        })
    }

    fn commit(&mut self) -> TxnNextStep {
        self.is_settled = true;
        self.learn();
        if !self.holds {
            return TxnNextStep::Reply(self.reply());
        }
        let idempotency_record = |entry: &BatchEntry| {
            let reply = entry.run.reply.clone();
            Some(IdempotencyRecord {
                reply: reply.filter(|reply| reply.len() <= REPLY_BYTES_MAX),
                ..entry.idempotency_record.clone()?
            })
        };
        TxnNextStep::CommitSpeculativeRun(self.included().filter_map(idempotency_record).collect())
    }

    fn learn(&self) {
        let calls = self.included().flat_map(|entry| &entry.run.calls);
        let replies = calls.filter_map(|it| Some((it.fingerprints?, it.real.clone().reply()?)));
        self.shared.predictions.learn(replies);
    }

    /// A sequencer takes the replies from the members' [outcomes](Self::member_outcome).
    fn reply(&self) -> Bytes {
        let reply = self.own().and_then(|own| own.reply.clone());
        reply.unwrap_or_default()
    }
}

impl TxnWork for TxnBatch {
    fn profile(&self) -> TxnProperties {
        self.profile.clone()
    }

    fn begin(&mut self, repeats: u32) {
        self.holds |= repeats >= OPTIMISTIC_READS_MAX || !self.profile.is_read_only;
        self.tries += 1;
        self.predictor.is_off = self.tries > PREDICTING_TRIES_MAX + repeats;
        (self.speculative_runs, self.misses, self.is_settled) = (0, 0, false);
        self.included_mut()
            .for_each(|entry| entry.run.is_tried = false);
    }

    fn next(&mut self, replies: Vec<Bytes>, routes: &Routes) -> TxnNextStep {
        if self.is_settled {
            return TxnNextStep::Reply(self.reply());
        }
        if !self.holds && self.speculative_runs > 0 {
            let member = &mut self.entries[0].run.member;
            let read = match member.next(replies, routes) {
                TxnNextStep::Reply(_) => member.end_read(),
                next => return next,
            };
            let Some(read) = read else {
                return TxnNextStep::Yield;
            };
            self.tried(read.into_iter().map(Vote::Yes).collect());
        }
        let is_settled = self.run_members(routes);
        if self.included().next().is_none() {
            TxnNextStep::Yield
        } else if self.included().all(|entry| entry.run.calls.is_empty()) {
            TxnNextStep::GiveUp(self.reply())
        } else if is_settled {
            self.commit()
        } else {
            self.speculative_run(routes)
        }
    }

    /// Only idempotency records are refused. The other members try again.
    fn refused(&mut self, votes: Vec<Vote>) -> TxnNextStep {
        for (entry, vote) in self.included_mut().zip(votes) {
            if matches!(vote, Vote::No(why) if !why.is_empty()) {
                entry.member_outcome = MemberOutcome::Fenced;
            }
        }
        TxnNextStep::Again
    }

    fn for_sequencer(&self) -> Option<ForwardedTxn> {
        let writer = self.own().filter(|_| !self.profile.is_read_only)?;
        writer.member.for_sequencer()
    }

    fn only_reads(&self, lock_key: &[u8]) -> bool {
        self.included()
            .all(|entry| entry.run.member.only_reads(lock_key))
    }

    fn without_replies(&self) -> Option<Bytes> {
        Some(self.reply())
    }
}
