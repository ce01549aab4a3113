//! A forwarded transaction takes effect at most once, and its client is told the truth (forwarded-once, T21).
//!
//! A door forwards a transaction, a *member*, to a *sequencer*, which runs it in an ordinary attempt. One participant of the
//! attempt *claims* the member's number: it writes the *idempotency record* of the door's slot. A door that has lost the sequencer runs a
//! *fence* on the idempotency record, which either finds the member's reply or makes sure that no sequencer will ever run the member.
//!
//! The model has one slot, two sequencers, and some members that use the slot one after the other. The door may restart
//! between them, and its numbers may go back then. Every message arrives late, repeatedly or never. So a sequencer may begin an
//! attempt for any member that was ever forwarded, any number of times. A sequencer that dies or pauses just takes no step.
//!
//! The model relies on `commit.rs`: an attempt is committed when all its participants are prepared, and may be aborted
//! until then. It leaves out the locks of the members' own keys, which could only prevent attempts.

use rangekv_protocol::{assert_broken, assert_safe, Model};

/// A rule that is left out, to show that it is needed.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Without {
    Nothing,
    /// A claim writes the idempotency record whatever number is stored.
    ClaimCheck,
    /// The claim is a transaction of its own, before or after the member's writes.
    SameAttempt {
        claim_first: bool,
    },
    /// A fence says that the member is absent, and writes nothing.
    FenceWrite,
    /// A fence does not wait for the lock of a claim.
    FenceWaits,
    /// A claim accepts any idempotency record of another boot.
    NumbersAcrossBoots,
    /// A fence takes any idempotency record with the member's number as the member's.
    FenceComparesBoot,
    /// The door runs a member itself when a sequencer says that the claim was refused.
    FenceAfterRefusal,
    /// A fence that finds a higher number says that the member is absent.
    UnknownIfHigher,
}

const MEMBERS_MAX: usize = 3;
const SEQUENCERS: usize = 2;

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    idempotency_record: IdempotencyRecord,
    /// The attempt that each sequencer is running.
    attempts: [Option<Attempt>; SEQUENCERS],
    members: [Member; MEMBERS_MAX],
    /// The last member that the door has forwarded. The door has answered the earlier ones, or has restarted since.
    current: u8,
}

/// What the door calls a member in the slot. Numbers begin at 1.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Name {
    boot: u8,
    number: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct IdempotencyRecord {
    name: Name,
    /// `None` if a fence has written it. The reply of member n is n.
    reply: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Attempt {
    member: u8,
    /// The claim is prepared, and holds the lock of the idempotency record.
    claimed: bool,
    /// The member's writes are prepared.
    written: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Member {
    /// The door has sent a fence. It may arrive even after the door has died.
    fence_sent: bool,
    /// The answer that the door has acted on.
    outcome: Option<Outcome>,
    /// How many attempts of sequencers have committed its writes.
    commits: u8,
    /// One of them was committed after the door had acted.
    committed_late: bool,
    /// Answers on their way to the door: the last one of a sequencer, and the last one of a fence.
    answers: [Option<Outcome>; 2],
}

/// Indexes of `Member::answers`.
const FROM_SEQUENCER: usize = 0;
const FROM_FENCE: usize = 1;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Outcome {
    /// The client gets this reply.
    Done(u8),
    /// The door runs the member itself.
    Absent,
    /// The client is told that the outcome is unknown.
    Unknown,
}

struct Forwarding {
    /// The name of each member, in the order in which the door forwards them.
    names: Vec<Name>,
    without: Without,
}

impl State {
    fn is_idempotency_record_locked(&self) -> bool {
        let mut attempts = self.attempts.iter().flatten();
        attempts.any(|attempt| attempt.claimed)
    }

    /// Sends an answer to the door, if the door still waits for one.
    fn answer(&mut self, member: u8, from: usize, outcome: Outcome) {
        let m = &mut self.members[usize::from(member)];
        if member == self.current && m.outcome.is_none() {
            m.answers[from] = Some(outcome);
        }
    }

    fn commit_writes(&mut self, member: u8) {
        let m = &mut self.members[usize::from(member)];
        m.commits += 1;
        m.committed_late |= m.outcome.is_some();
        self.answer(member, FROM_SEQUENCER, Outcome::Done(member));
    }
}

impl Forwarding {
    /// The door sends a fence, acts on an answer, or goes on to the next member.
    fn door(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        let n = usize::from(state.current);
        let member = &state.members[n];
        if member.outcome.is_none() && !member.fence_sent {
            let mut to = state.clone();
            to.members[n].fence_sent = true;
            next(format!("{n}: the door sends a fence"), to);
        }
        for outcome in member.answers.into_iter().flatten() {
            let mut to = state.clone();
            to.members[n].outcome = Some(outcome);
            to.members[n].answers = [None; 2];
            next(format!("{n}: the door hears {outcome:?}"), to);
        }
        // A slot is free when its member has an outcome. A restart frees it at any time.
        let Some(name) = self.names.get(n + 1) else {
            return;
        };
        if member.outcome.is_some() || name.boot != self.names[n].boot {
            let mut to = state.clone();
            to.members[n].answers = [None; 2];
            to.current += 1;
            next(format!("{}: forwarded as {name:?}", n + 1), to);
        }
    }

    fn sequencer(&self, state: &State, sequencer: usize, next: &mut dyn FnMut(String, State)) {
        let with = |attempt| {
            let mut to = state.clone();
            to.attempts[sequencer] = attempt;
            to
        };
        let Some(attempt) = state.attempts[sequencer] else {
            for member in 0..=state.current {
                let attempt = Attempt {
                    member,
                    claimed: false,
                    written: false,
                };
                next(
                    format!("{member}: sequencer {sequencer} begins"),
                    with(Some(attempt)),
                );
            }
            return;
        };
        let n = attempt.member;
        if attempt.claimed && attempt.written {
            let mut to = with(None);
            to.idempotency_record = self.idempotency_record_of(n);
            next(
                format!("{n}: sequencer {sequencer} commits the idempotency record"),
                to,
            );
            return;
        }
        next(format!("{n}: sequencer {sequencer} is aborted"), with(None));
        let (may_claim, may_write) = match self.without {
            Without::SameAttempt { claim_first: true } => (true, attempt.claimed),
            Without::SameAttempt { claim_first: false } => (attempt.written, true),
            _ => (true, true),
        };
        if may_claim && !attempt.claimed && !state.is_idempotency_record_locked() {
            self.claim(state, sequencer, attempt, next);
        }
        if may_write && !attempt.written {
            let mut to = with(Some(Attempt {
                written: true,
                ..attempt
            }));
            if attempt.claimed || matches!(self.without, Without::SameAttempt { .. }) {
                to.commit_writes(n);
            }
            next(
                format!("{n}: sequencer {sequencer} prepares the writes"),
                to,
            );
        }
    }

    /// The `Prepare` with the claim arrives at the idempotency record, which is not locked.
    fn claim(
        &self,
        state: &State,
        sequencer: usize,
        attempt: Attempt,
        next: &mut dyn FnMut(String, State),
    ) {
        let n = attempt.member;
        let (stored, name) = (state.idempotency_record.name, self.names[usize::from(n)]);
        let is_accepted = match self.without {
            Without::ClaimCheck => true,
            Without::NumbersAcrossBoots if stored.boot != name.boot => true,
            _ => stored.number < name.number,
        };
        let mut to = state.clone();
        if !is_accepted {
            // The member's own idempotency record refuses a claim, too. So a refusal tells the door nothing but to send a fence.
            to.attempts[sequencer] = None;
            if self.without == Without::FenceAfterRefusal {
                to.answer(n, FROM_SEQUENCER, Outcome::Absent);
            }
            next(
                format!("{n}: the claim of sequencer {sequencer} is refused"),
                to,
            );
            return;
        }
        to.attempts[sequencer] = Some(Attempt {
            claimed: true,
            ..attempt
        });
        if matches!(self.without, Without::SameAttempt { .. }) {
            to.idempotency_record = self.idempotency_record_of(n);
        } else if attempt.written {
            to.commit_writes(n);
        }
        next(format!("{n}: sequencer {sequencer} prepares the claim"), to);
    }

    fn idempotency_record_of(&self, member: u8) -> IdempotencyRecord {
        IdempotencyRecord {
            name: self.names[usize::from(member)],
            reply: Some(member),
        }
    }

    /// A fence arrives at the idempotency record.
    fn fence(&self, state: &State, n: u8, next: &mut dyn FnMut(String, State)) {
        if state.is_idempotency_record_locked() && self.without != Without::FenceWaits {
            return;
        }
        let (stored, name) = (state.idempotency_record.name, self.names[usize::from(n)]);
        let mut to = state.clone();
        let outcome = if stored.number < name.number {
            if self.without != Without::FenceWrite {
                to.idempotency_record = IdempotencyRecord { name, reply: None };
            }
            Outcome::Absent
        } else if stored.number > name.number {
            // A late claim of an earlier boot may have replaced the member's idempotency record.
            match self.without {
                Without::UnknownIfHigher => Outcome::Absent,
                _ => Outcome::Unknown,
            }
        } else if stored.boot == name.boot || self.without == Without::FenceComparesBoot {
            state
                .idempotency_record
                .reply
                .map_or(Outcome::Absent, Outcome::Done)
        } else {
            // Each number is written once, and another boot has written this one. So no claim of the member succeeds.
            Outcome::Absent
        };
        to.answer(n, FROM_FENCE, outcome);
        next(format!("{n}: the fence finds {outcome:?}"), to);
    }

    /// The rule that member `n` breaks, if any.
    fn broken_by(&self, n: usize, member: &Member) -> Option<&'static str> {
        let is_higher = |earlier: &Name| earlier.number > self.names[n].number;
        match member.outcome {
            _ if member.commits > 1 => Some("takes effect twice"),
            Some(Outcome::Done(reply)) if usize::from(reply) != n => {
                Some("gets another member's reply")
            }
            Some(Outcome::Done(_)) if member.commits == 0 => Some("has a reply but no effect"),
            Some(Outcome::Absent) if member.commits > 0 => {
                Some("is run by its door and by a sequencer")
            }
            // unknown-is-over (T17).
            Some(Outcome::Unknown) if member.committed_late => {
                Some("takes effect after its client was told that the outcome is unknown")
            }
            Some(Outcome::Unknown) if !self.names[..n].iter().any(is_higher) => {
                Some("has an unknown outcome although no number went back")
            }
            _ => None,
        }
    }
}

impl Model for Forwarding {
    type State = State;

    fn start(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        self.door(state, next);
        for sequencer in 0..SEQUENCERS {
            self.sequencer(state, sequencer, next);
        }
        for n in (0..=state.current).filter(|n| state.members[usize::from(*n)].fence_sent) {
            self.fence(state, n, next);
        }
    }

    fn broken(&self, state: &State) -> Option<String> {
        (0..self.names.len()).find_map(|n| {
            let rule = self.broken_by(n, &state.members[n])?;
            Some(format!("member {n} {rule}"))
        })
    }
}

const STATES_MAX: usize = 2_000_000;

/// A model whose members have these boot ids and numbers.
fn model(names: &[(u8, u8)], without: Without) -> Forwarding {
    let names = names.iter().map(|&(boot, number)| Name { boot, number });
    Forwarding {
        names: names.collect(),
        without,
    }
}

#[test]
fn a_forwarded_member_takes_effect_once() {
    for names in [
        // The door does not restart.
        [(0, 1), (0, 2), (0, 3)],
        // It restarts, and its numbers go on, repeat, or go back.
        [(0, 1), (1, 2), (1, 3)],
        [(0, 1), (1, 1), (1, 2)],
        [(0, 1), (0, 2), (1, 1)],
        [(0, 2), (1, 1), (1, 2)],
        // It restarts twice.
        [(0, 1), (1, 1), (2, 1)],
        [(0, 2), (1, 1), (2, 2)],
    ] {
        let states = assert_safe(&model(&names, Without::Nothing), STATES_MAX);
        println!("{names:?}: {states} states");
    }
}

#[test]
fn each_rule_is_needed() {
    let (one_member, same_number) = (&[(0, 1)][..], &[(0, 1), (1, 1)][..]);
    for (without, names) in [
        (Without::ClaimCheck, one_member),
        (Without::SameAttempt { claim_first: true }, one_member),
        (Without::SameAttempt { claim_first: false }, one_member),
        (Without::FenceWrite, one_member),
        (Without::FenceWaits, one_member),
        (Without::NumbersAcrossBoots, same_number),
        (Without::FenceComparesBoot, same_number),
        (Without::FenceAfterRefusal, one_member),
        (Without::UnknownIfHigher, &[(0, 2), (1, 1)]),
    ] {
        let events = assert_broken(&model(names, without), STATES_MAX);
        println!("without {without:?}: broken after {events} events");
    }
}
