//! Each member of a group is atomic, takes effect at most once, and is held up only by ranges that it needs (members-decided-alone).
//!
//! The model has three members, three participants, and two lock resolvers: the coordinator's, and that of a store which recovers
//! the group. Any participant may refuse, and one range may be lost for good. The coordinator may stand still or die. A `Prepare`
//! arrives once at most. The other messages arrive late or repeatedly, even after their sender has died.
//!
//! `commit.rs` covers elections and splits, and `group_waits.rs` covers waiting. All sets are bit sets.

use rangekv_protocol::{Model, assert_broken, assert_safe};

/// A rule that is left out, to show that it is needed.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Without {
    Nothing,
    /// Members that share a lock key need only their own participants.
    JoinedNeeds,
    /// A `Commit` writes the values of refused members, too.
    RefusedLocksDropped,
    /// A `Commit` drops the locks that its votes don't decide.
    UndecidedLocksKept,
    /// No `Commit` is sent while a vote is missing.
    PartialCommit,
    /// A `Probe` that finds nothing does not stop the `Prepare`.
    Fence,
    /// A mark is removed while other participants have locks.
    MarkUntilResolved,
    /// A recovery removes marks while the coordinator trusts refusals.
    MarksKept,
    /// The coordinator trusts a refusal after `MARKS_KEPT_MS`.
    TrustLimit,
    /// A recovery asks only the first orphan for the list of participants.
    EveryOrphanAsked,
}

/// The lock keys of each participant.
const LOCK_KEYS: [u8; 3] = [0b00011, 0b01100, 0b10000];
const ALL_PARTICIPANTS: u8 = 0b111;
const RESOLVERS: [&str; 2] = ["the coordinator", "the recovery"];
const COORDINATOR: usize = 0;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    /// What the participants have really voted.
    votes: Votes,
    /// The participants that have a record at their anchor: locks or a mark.
    records: u8,
    lost: u8,
    /// The lock keys that are locked, and those that have their new values.
    locked: u8,
    written: u8,
    /// What each lock resolver has heard.
    known: [Votes; 2],
    /// The orphans that the recovery asks for the list of participants, until it has the list.
    orphans: u8,
    has_list: bool,
    /// `MARKS_KEPT_MS` have passed, or the coordinator is dead.
    is_late: bool,
    is_dead: bool,
    /// The members whose clients have a reply, and those that run again.
    answered: u8,
    retried: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Votes {
    prepared: u8,
    refused: u8,
}

impl Votes {
    fn voters(self) -> u8 {
        self.prepared | self.refused
    }

    fn decide(self, needs: u8) -> Option<bool> {
        if needs & self.refused != 0 {
            return Some(false);
        }
        (needs & !self.prepared == 0).then_some(true)
    }
}

fn each(set: u8) -> impl Iterator<Item = usize> {
    (0..8).filter(move |at| set & 1 << at != 0)
}

fn participants_of(lock_keys: u8) -> u8 {
    each(ALL_PARTICIPANTS)
        .filter(|p| LOCK_KEYS[*p] & lock_keys != 0)
        .map(|p| 1 << p)
        .sum()
}

struct Group {
    /// The lock keys of each member. At most two members share one.
    members: [u8; 3],
    without: Without,
}

impl Group {
    fn needs(&self, member: usize) -> u8 {
        let own = self.members[member];
        let joins = |other: &&u8| **other & own != 0 && self.without != Without::JoinedNeeds;
        participants_of(
            self.members
                .iter()
                .filter(joins)
                .fold(own, |all, it| all | it),
        )
    }

    /// A lock has the needs of the last command that names its lock key.
    fn needs_of_lock_key(&self, lock_key: usize) -> u8 {
        let last = self.members.iter().rposition(|it| it & 1 << lock_key != 0);
        last.map_or(0, |member| self.needs(member))
    }

    /// A resolver hears a vote. The response to a `Prepare` says the same as a `Probe` right behind it.
    fn probe(&self, mut to: State, resolver: usize, p: usize) -> State {
        if to.records & 1 << p != 0 {
            to.known[resolver].prepared |= 1 << p;
        } else {
            to.known[resolver].refused |= 1 << p;
            if self.without != Without::Fence {
                to.votes.refused |= 1 << p & !to.votes.prepared;
            }
        }
        let trusts = !to.is_late || self.without == Without::TrustLimit;
        for member in 0..self.members.len() {
            match to.known[COORDINATOR].decide(self.needs(member)) {
                Some(true) => to.answered |= 1 << member,
                Some(false) if trusts => to.retried |= 1 << member,
                _ => {}
            }
        }
        to
    }

    /// A `Commit` arrives that was sent when only the votes of `voters` were known.
    fn commit(&self, mut to: State, p: usize, known: Votes, voters: u8) -> State {
        let votes = Votes {
            prepared: known.prepared & voters,
            refused: known.refused & voters,
        };
        for lock_key in each(to.locked & LOCK_KEYS[p]) {
            match (votes.decide(self.needs_of_lock_key(lock_key)), self.without) {
                (Some(true), _) | (Some(false), Without::RefusedLocksDropped) => {
                    to.written |= 1 << lock_key
                }
                (Some(false), _) | (None, Without::UndecidedLocksKept) => {}
                (None, _) => continue,
            }
            to.locked &= !(1 << lock_key);
        }
        to
    }

    /// The messages of a resolver that may arrive at participant `p`.
    fn messages(
        &self,
        state: &State,
        resolver: usize,
        p: usize,
        next: &mut dyn FnMut(&str, State),
    ) {
        let known = state.known[resolver];
        if resolver != COORDINATOR && !state.has_list {
            if state.orphans & 1 << p != 0 {
                let has_list = state.records & 1 << p != 0;
                let orphans = if has_list {
                    0
                } else {
                    state.orphans & !(1 << p)
                };
                next(
                    "first Probe",
                    State {
                        has_list,
                        orphans,
                        ..*state
                    },
                );
            }
            return;
        }
        if known.voters() & 1 << p == 0 && !(resolver == COORDINATOR && state.is_dead) {
            next("Probe", self.probe(*state, resolver, p));
        }
        let is_complete = known.voters() == ALL_PARTICIPANTS;
        if known.prepared & 1 << p == 0 || !is_complete && self.without == Without::PartialCommit {
            return;
        }
        for voters in (0..=ALL_PARTICIPANTS).filter(|it| it & 1 << p != 0) {
            next("Commit", self.commit(*state, p, known, voters));
        }
        let awaited = match self.without {
            Without::MarkUntilResolved => 1 << p,
            _ => known.prepared,
        };
        let forgets =
            resolver == COORDINATOR || state.is_late || self.without == Without::MarksKept;
        if is_complete && forgets && participants_of(state.locked) & awaited == 0 {
            let records = state.records & !(1 << p);
            next("Forget", State { records, ..*state });
        }
    }

    /// The leader of `p` asks its store to recover the group.
    fn report_orphan(&self, mut to: State, p: usize) -> State {
        if !to.has_list && (to.orphans == 0 || self.without != Without::EveryOrphanAsked) {
            to.orphans |= to.records & 1 << p;
        }
        to
    }

    /// Whether no living process can change anything. No event is ever undone, so each run ends in such a state.
    fn is_at_rest(&self, state: &State) -> bool {
        each(ALL_PARTICIPANTS & !state.lost).all(|p| {
            let mut rests = self.report_orphan(*state, p) == *state;
            for resolver in usize::from(state.is_dead)..RESOLVERS.len() {
                self.messages(state, resolver, p, &mut |_, to| rests &= to == *state);
            }
            rests
        })
    }
}

impl Model for Group {
    type State = State;

    fn start(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        let mut next = |event: std::fmt::Arguments<'_>, to: State| {
            if to != *state {
                next(event.to_string(), to);
            }
        };
        let late = State {
            is_late: true,
            ..*state
        };
        next(format_args!("time passes"), late);
        let dead = State {
            is_dead: true,
            ..late
        };
        next(format_args!("the coordinator dies"), dead);
        for p in each(ALL_PARTICIPANTS & !state.lost) {
            if state.lost == 0 {
                let lost = 1 << p;
                next(format_args!("{p} is lost"), State { lost, ..*state });
            }
            if state.votes.voters() & 1 << p == 0 {
                let (mut yes, mut no) = (*state, *state);
                yes.votes.prepared |= 1 << p;
                yes.records |= 1 << p;
                yes.locked |= LOCK_KEYS[p];
                next(format_args!("{p} prepares"), yes);
                no.votes.refused |= 1 << p;
                next(format_args!("{p} refuses"), no);
            }
            next(
                format_args!("{p} is an orphan"),
                self.report_orphan(*state, p),
            );
            for (resolver, name) in RESOLVERS.iter().enumerate() {
                self.messages(state, resolver, p, &mut |message, to| {
                    next(format_args!("{p} gets a {message} from {name}"), to)
                });
            }
        }
    }

    fn broken(&self, state: &State) -> Option<String> {
        let is_at_rest = self.is_at_rest(state);
        self.members
            .iter()
            .enumerate()
            .find_map(|(member, lock_keys)| {
                let has_effect =
                    lock_keys & state.written != 0 || state.answered & 1 << member != 0;
                let rule = if has_effect && lock_keys & !(state.written | state.locked) != 0 {
                    "is not atomic"
                } else if has_effect && state.retried & 1 << member != 0 {
                    "takes effect twice"
                } else if is_at_rest
                    && lock_keys & state.locked != 0
                    && self.needs(member) & state.lost == 0
                {
                    "keeps its locks although it needs no lost range"
                } else {
                    return None;
                };
                Some(format!("member {member} {rule}"))
            })
    }
}

const STATES_MAX: usize = 1_000_000;

/// The first two members share a lock key. Together they need all participants, or two of them.
const GROUPS: [[u8; 3]; 2] = [[0b00101, 0b10100, 0b01010], [0b00011, 0b00101, 0b11000]];

#[test]
fn members_are_decided_alone() {
    for members in GROUPS {
        let without = Without::Nothing;
        let states = assert_safe(&Group { members, without }, STATES_MAX);
        println!("{members:?}: {states} states");
    }
}

#[test]
fn each_rule_is_needed() {
    for without in [
        Without::JoinedNeeds,
        Without::RefusedLocksDropped,
        Without::UndecidedLocksKept,
        Without::PartialCommit,
        Without::Fence,
        Without::MarkUntilResolved,
        Without::MarksKept,
        Without::TrustLimit,
        Without::EveryOrphanAsked,
    ] {
        let members = GROUPS[0];
        let events = assert_broken(&Group { members, without }, STATES_MAX);
        println!("without {without:?}: broken after {events} events");
    }
}
