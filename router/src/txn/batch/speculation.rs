//! Runs one member of a batch to its end, on the replies of the last speculative run as far as they fit, and on predictions from there.

use super::predictions::{ReplyPredictions, ReplyPredictor};
use crate::bugs::{self, Bug};
use crate::cache::Routes;
use crate::txn::work::{BatchMember, SubRequest, TxnNextStep, Vote, lock_keys_of};
use bytes::Bytes;

/// The most commands of a member, and the most bytes of these and their replies.
const CALLS_MAX: usize = 4096;
const BYTES_MAX: usize = 4 << 20;
/// A run stops after so many predictions. A wrong one may have made a loop endless.
const PREDICTIONS_MAX: usize = 1024;
/// So many calls of the last run are searched for one of the same fingerprint.
const LOOKAHEAD: usize = 16;

/// A command of a member.
pub(super) struct SpeculativeCall {
    pub sub_request: SubRequest,
    /// The member is refused by another command, so this one must not write.
    pub is_dry: bool,
    /// No prediction has led to it.
    pub is_certain: bool,
    pub fingerprints: Option<[u64; 2]>,
    /// What the member was told.
    assumed: Vote,
    /// What the last speculative run has answered.
    pub real: Vote,
}

/// The result of comparing the commands of a run with those that were tried.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum RerunComparison {
    /// They are the same, and the member has its reply: it has settled.
    Same,
    /// They begin with them.
    Longer,
    /// A prediction was wrong.
    Different,
    /// The member can't be part of a batch.
    Stuck,
}

/// A member, and its last run.
pub(super) struct Speculation {
    pub member: Box<dyn BatchMember>,
    pub calls: Vec<SpeculativeCall>,
    /// The client's reply, if the run came to its end.
    pub reply: Option<Bytes>,
    /// The calls were sent in the current attempt, and have their real replies.
    pub is_tried: bool,
}

/// Gives a run its replies.
struct ReplySource<'a> {
    /// The calls of the last run.
    old: Vec<SpeculativeCall>,
    /// The first of them that was not used yet.
    next_old: usize,
    /// All commands so far are those that were tried, so their replies are real.
    is_real: bool,
    predicted: usize,
    predictor: &'a mut ReplyPredictor,
    known: &'a ReplyPredictions,
}

impl ReplySource<'_> {
    /// The member's next call. `is_last`: no command depends on its reply.
    fn call(
        &mut self,
        sub_request: SubRequest,
        is_last: bool,
        member: &dyn BatchMember,
    ) -> SpeculativeCall {
        let same = self.old.get(self.next_old);
        let same = same.filter(|old| self.is_real && old.sub_request == sub_request);
        self.is_real = same.is_some();
        let (fingerprints, assumed, real) = match same {
            Some(old) => {
                self.next_old += 1;
                (old.fingerprints, old.real.clone(), old.real.clone())
            }
            None => {
                let predictable = (!is_last).then_some(&sub_request);
                let fingerprints = predictable.and_then(|it| member.fingerprints(it));
                let predicted = fingerprints.and_then(|it| self.predict(it, member));
                let assumed = predicted.map_or(Vote::Missing, Vote::Yes);
                (fingerprints, assumed, Vote::Missing)
            }
        };
        SpeculativeCall {
            sub_request,
            is_dry: false,
            is_certain: false,
            fingerprints,
            assumed,
            real,
        }
    }

    fn predict(&mut self, fingerprints: [u64; 2], member: &dyn BatchMember) -> Option<Bytes> {
        self.predicted += 1;
        if self.predicted > PREDICTIONS_MAX || self.predictor.is_off {
            return None;
        }
        let ahead = self.old.iter().enumerate().skip(self.next_old);
        let own = ahead.take(LOOKAHEAD).find_map(|(at, old)| match &old.real {
            Vote::Yes(reply) if old.fingerprints == Some(fingerprints) => Some((at, reply.clone())),
            _ => None,
        });
        let Some((at, reply)) = own else {
            return self.predictor.predict(fingerprints, member, self.known);
        };
        self.next_old = at + 1;
        Some(reply)
    }
}

impl Speculation {
    /// A member that has not run.
    pub fn new(member: Box<dyn BatchMember>) -> Self {
        Speculation {
            member,
            calls: Vec::new(),
            reply: None,
            is_tried: false,
        }
    }

    /// Its calls that name this lock key.
    pub fn calls_on<'a>(&'a self, key: &'a Bytes) -> impl Iterator<Item = &'a SpeculativeCall> {
        let names = move |it: &SubRequest| it.lock_keys.iter().any(|(own, _)| own == key);
        self.calls.iter().filter(move |it| names(&it.sub_request))
    }

    /// Runs the member again, unless it has assumed the real replies.
    pub fn run(
        &mut self,
        predictor: &mut ReplyPredictor,
        known: &ReplyPredictions,
        routes: &Routes,
    ) -> RerunComparison {
        let is_right = |call: &SpeculativeCall| {
            call.assumed == call.real || bugs::active(Bug::PredictionTrusted)
        };
        if self.is_tried && self.reply.is_some() && self.calls.iter().all(is_right) {
            return RerunComparison::Same;
        }
        let mut source = ReplySource {
            old: std::mem::take(&mut self.calls),
            next_old: 0,
            is_real: self.is_tried,
            predicted: 0,
            predictor,
            known,
        };
        self.member.begin_in_batch();
        let end = self.follow(&mut source, routes);
        // A script that has stopped holds an interpreter.
        self.member.begin_in_batch();
        let is_same = |(new, old): (&SpeculativeCall, &SpeculativeCall)| {
            new.sub_request == old.sub_request && new.is_dry == old.is_dry
        };
        let old = if self.is_tried { &source.old[..] } else { &[] };
        let goes_on = self.calls.len() >= old.len() && self.calls.iter().zip(old).all(is_same);
        let is_tried = goes_on && self.calls.len() == old.len();
        self.reply = end;
        match &self.reply {
            Some(_) if is_tried => RerunComparison::Same,
            // It has stopped, and not for want of a reply.
            None if source.is_real || self.calls.is_empty() => RerunComparison::Stuck,
            _ if goes_on => RerunComparison::Longer,
            _ => RerunComparison::Different,
        }
    }

    /// Gives the member its replies until it has the client's, or can't go on.
    fn follow(&mut self, source: &mut ReplySource<'_>, routes: &Routes) -> Option<Bytes> {
        let (mut next, mut bytes) = (self.member.next(Vec::new(), routes), 0);
        loop {
            let (sub_requests, is_last) = match next {
                TxnNextStep::Step(sub_requests) => (sub_requests, false),
                TxnNextStep::Commit(sub_requests) => (sub_requests, true),
                TxnNextStep::Reply(reply) => return Some(reply),
                _ => return None,
            };
            let first = self.calls.len();
            let sizes = sub_requests.iter().map(|it| it.command.len());
            bytes += sizes.sum::<usize>();
            if first + sub_requests.len() > CALLS_MAX || bytes > BYTES_MAX {
                return None;
            }
            let is_certain = source.is_real || first == 0;
            let is_avoided = |it: &(Bytes, bool)| source.predictor.avoided.contains(&it.0);
            if !is_certain && lock_keys_of(&sub_requests).any(is_avoided) {
                return None;
            }
            for sub_request in sub_requests {
                let call = source.call(sub_request, is_last, &*self.member);
                self.calls.push(SpeculativeCall { is_certain, ..call });
            }
            let round = &mut self.calls[first..];
            let replies = round.iter().map(|call| call.assumed.clone().reply());
            next = match replies.collect::<Option<Vec<Bytes>>>() {
                Some(replies) => {
                    bytes += replies.iter().map(Bytes::len).sum::<usize>();
                    (bytes <= BYTES_MAX).then(|| self.member.next(replies, routes))?
                }
                // The writes of earlier rounds can't be dropped without changing their replies.
                None if !source.is_real || first > 0 => return None,
                None => {
                    for call in round.iter_mut() {
                        call.is_dry = matches!(call.real, Vote::Yes(_))
                            && !bugs::active(Bug::RefusedMemberWrites);
                    }
                    let votes = round.iter().map(|call| call.real.clone()).collect();
                    match self.member.refused(votes) {
                        TxnNextStep::Reply(reply) => return Some(reply),
                        _ => return None,
                    }
                }
            };
        }
    }
}
