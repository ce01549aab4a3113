//! A forwarded transaction takes effect at most once, and its client is told the truth (forwarded-once, T21).
//!
//! A gateway forwards a transaction, the *member*, to a sequencer. The member has an id, and the address of a leader. The batch that
//! runs it logs an idempotency record there. A gateway that has lost the sequencer sends a `Probe` for the id.
//!
//! The model has one member, two attempts of its batch, and the leaders before, at and after the address. A split or merge acts like
//! an election. Other members appear only through their `answered_below`. A process that dies or pauses just takes no step.
//!
//! The model relies on `commit.rs`: an attempt is committed when all its participants are prepared, and may be refused
//! until then. It leaves out the locks of the member's own keys, which could only prevent attempts.

use rangekv_protocol::{Model, assert_broken, assert_safe};

/// A rule that is left out, to show that it is needed.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Without {
    Nothing,
    /// The request reaches a sequencer twice. Leaders don't compare a record with those that they have.
    SentOnce,
    /// The sequencer gives the member back while the outcome of its batch is open.
    ReturnAfterRefusal,
    /// Any leader accepts the record.
    AddressCompared,
    /// A `Probe` does not fence the id.
    Fence,
    /// A leader before the address answers a `Probe`.
    EarlierLeaderWaits,
    /// A `Probe` gives this answer for a batch that is only prepared.
    ProbeWaits(Outcome),
    /// `Forget` removes a mark with idempotency records at once.
    MarkKept,
    /// `answered_below` passes a member that the gateway still asks for.
    LowestOpenNumber,
    /// The `answered_below` of another boot of the gateway counts.
    BootCompared,
    /// The gateway trusts a refusal after `MARKS_KEPT_MS`.
    TrustLimit,
}

/// The term in the member's address.
const ADDRESS: u8 = 1;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    leader: Leader,
    attempts: [Attempt; 2],
    /// Answers on their way to the gateway.
    from_sequencer: Option<Outcome>,
    from_probe: Option<Outcome>,
    /// The gateway has given up on the sequencer. Its `Probe`s arrive at any time from now on.
    is_probing: bool,
    /// `MARKS_KEPT_MS` have passed.
    is_late: bool,
    /// The answer that the gateway has acted on.
    outcome: Option<Outcome>,
}

/// What a leader has only in its memory.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Leader {
    term: u8,
    has_fence: bool,
    /// Its `answered_below` is above the member's number.
    is_answered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Attempt {
    has_begun: bool,
    /// The votes of the participant with the record, and of another one.
    votes: [Option<bool>; 2],
    record: Record,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Record {
    #[default]
    Absent,
    Prepared,
    Mark,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Outcome {
    /// The client gets the reply.
    Done,
    /// The gateway runs the member itself.
    Refused,
    /// The client is told that the outcome is unknown.
    Unknown,
}

impl Attempt {
    fn is_committed(&self) -> bool {
        self.votes == [Some(true); 2]
    }

    fn may_commit(&self) -> bool {
        self.has_begun && !self.votes.contains(&Some(false))
    }
}

/// Takes an event's name and its effect.
type Change<'a> = &'a mut dyn FnMut(&str, &dyn Fn(&mut State));

struct Forwarding(Without);

impl Forwarding {
    /// Whether the condition of a rule holds, or the rule is left out.
    fn rule(&self, rule: Without, holds: bool) -> bool {
        holds || self.0 == rule
    }

    fn gateway(&self, state: &State, change: Change<'_>) {
        if self.rule(Without::LowestOpenNumber, state.outcome.is_some()) {
            change("a later member's record arrives", &|to| {
                to.leader.is_answered = true
            });
        }
        if self.0 == Without::BootCompared {
            change("a record of an earlier boot arrives", &|to| {
                to.leader.is_answered = true
            });
        }
        if state.outcome.is_some() {
            return;
        }
        change("the gateway sends a Probe", &|to| to.is_probing = true);
        let trusts = self.rule(Without::TrustLimit, !state.is_late);
        let outcome = match state.from_probe {
            _ if !state.is_probing => state.from_sequencer,
            Some(Outcome::Refused) if !trusts => Some(Outcome::Unknown),
            answer => answer,
        };
        change(&format!("the gateway hears {outcome:?}"), &|to| {
            to.outcome = outcome
        });
    }

    fn sequencer(&self, state: &State, change: Change<'_>) {
        let has_no_effect = !state.attempts.iter().any(Attempt::may_commit);
        let unused = state.attempts.iter().position(|it| !it.has_begun);
        if let Some(n) = unused.filter(|_| self.rule(Without::SentOnce, has_no_effect)) {
            change("an attempt begins", &|to| to.attempts[n].has_begun = true);
        }
        if state.attempts.iter().any(Attempt::is_committed) {
            change("the sequencer replies", &|to| {
                to.from_sequencer = Some(Outcome::Done)
            });
        } else if self.rule(Without::ReturnAfterRefusal, has_no_effect) {
            change("the sequencer gives the member back", &|to| {
                to.from_sequencer = Some(Outcome::Refused)
            });
        }
    }

    fn attempt(&self, state: &State, n: usize, change: Change<'_>) {
        let (attempt, leader) = (state.attempts[n], state.leader);
        let accepts = self.rule(Without::AddressCompared, leader.term == ADDRESS)
            && self.rule(Without::Fence, !leader.has_fence);
        for p in (0..2).filter(|p| attempt.has_begun && attempt.votes[*p].is_none()) {
            change(&format!("{n}: participant {p} refuses"), &|to| {
                to.attempts[n].votes[p] = Some(false)
            });
            if p == 1 || accepts {
                change(&format!("{n}: participant {p} prepares"), &|to| {
                    to.attempts[n].votes[p] = Some(true);
                    if p == 0 {
                        to.attempts[n].record = Record::Prepared;
                    }
                });
            }
        }
        let may_forget = self.rule(Without::MarkKept, leader.is_answered || state.is_late);
        let (event, record) = match attempt.record {
            Record::Prepared if attempt.is_committed() => ("Commit", Record::Mark),
            Record::Prepared if !attempt.may_commit() => ("Abort", Record::Absent),
            Record::Mark if may_forget => ("the mark is removed", Record::Absent),
            _ => return,
        };
        change(&format!("{n}: {event}"), &|to| {
            to.attempts[n].record = record
        });
    }

    fn probe(&self, state: &State, change: Change<'_>) {
        let has = |record| state.attempts.iter().any(|it| it.record == record);
        let answer = match self.0 {
            _ if has(Record::Mark) => Some(Outcome::Done),
            _ if !has(Record::Prepared) => Some(Outcome::Refused),
            Without::ProbeWaits(answer) => Some(answer),
            _ => None,
        };
        change(&format!("the Probe finds {answer:?}"), &|to| {
            to.leader.has_fence |= to.leader.term <= ADDRESS;
            to.from_probe = answer;
        });
    }
}

impl Model for Forwarding {
    type State = State;

    fn start(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        let change: Change<'_> = &mut |event, change| {
            let mut to = *state;
            change(&mut to);
            next(event.into(), to);
        };
        change("time passes", &|to| to.is_late = true);
        let term = state.leader.term;
        if term <= ADDRESS {
            change("an election", &|to| {
                to.leader = Leader {
                    term: term + 1,
                    ..Leader::default()
                }
            });
        }
        self.gateway(state, change);
        if state.from_sequencer.is_none() {
            self.sequencer(state, change);
        }
        for n in 0..state.attempts.len() {
            self.attempt(state, n, change);
        }
        if state.is_probing && self.rule(Without::EarlierLeaderWaits, term >= ADDRESS) {
            self.probe(state, change);
        }
    }

    fn broken(&self, state: &State) -> Option<String> {
        let commits = state.attempts.iter().filter(|it| it.is_committed()).count();
        let is_open = state
            .attempts
            .iter()
            .any(|it| it.record == Record::Prepared);
        let rule = match state.outcome {
            _ if commits > 1 => "takes effect twice",
            Some(Outcome::Done) if commits == 0 => "has a reply but no effect",
            Some(Outcome::Refused) if commits > 0 => "is run by its gateway and by a sequencer",
            // unknown-is-over (T17).
            Some(Outcome::Unknown) if is_open && commits > 0 => {
                "takes effect after its client was told that the outcome is unknown"
            }
            _ => return None,
        };
        Some(format!("the member {rule}"))
    }
}

const STATES_MAX: usize = 1_000_000;

#[test]
fn a_forwarded_member_takes_effect_once() {
    println!(
        "{} states",
        assert_safe(&Forwarding(Without::Nothing), STATES_MAX)
    );
}

#[test]
fn each_rule_is_needed() {
    for without in [
        Without::SentOnce,
        Without::ReturnAfterRefusal,
        Without::AddressCompared,
        Without::Fence,
        Without::EarlierLeaderWaits,
        Without::ProbeWaits(Outcome::Done),
        Without::ProbeWaits(Outcome::Refused),
        Without::MarkKept,
        Without::LowestOpenNumber,
        Without::BootCompared,
        Without::TrustLimit,
    ] {
        let events = assert_broken(&Forwarding(without), STATES_MAX);
        println!("without {without:?}: broken after {events} events");
    }
}
