//! Transactions across ranges: a transaction happens in all of its participants or in none, whoever fails
//! (`docs/design/transactions.md`).
//!
//! The model has one transaction in two or three participants, and its second attempt. Leaders change, and their last
//! entry survives or not; ranges split and merge; the gateway dies at any time; others recover the transaction at any time.
//! `Commit` and `Abort` arrive late and repeatedly. A message that is lost is one that is never delivered.

use rangekv_protocol::{Model, assert_broken, assert_safe};

/// A rule that is left out, to show that it is needed.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Without {
    Nothing,
    /// address-fixed-first: `Prepare` is sent again, to the next leader.
    SentOnce,
    /// address-fixed-first: the second attempt has the id of the first.
    NewId,
    /// yes-when-applied.
    YesWhenApplied,
    /// refusal-is-final: nobody remembers that an attempt was refused.
    Fence,
    /// refusal-is-final: an entry that is not applied counts as absent.
    AppliedState,
    /// mark-until-resolved: `Commit` leaves no mark.
    Mark,
    /// mark-until-resolved: marks go although a participant is still locked.
    ForgetLast,
    /// mark-until-resolved: lock keys that a split took from their anchor are not waited for.
    SplitOff,
}

const PARTICIPANTS_MAX: usize = 3;
/// The last lock key belongs to the first participant, and may be split off.
const LOCK_KEYS: usize = PARTICIPANTS_MAX + 1;
const EXTRA: usize = PARTICIPANTS_MAX;
const ATTEMPTS: usize = 2;
const RECOVERERS_MAX: usize = 2;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    /// The range of each lock key. Range n began with the anchor of participant n.
    range_of: [u8; LOCK_KEYS],
    ranges: [Range; LOCK_KEYS],
    lock_keys: [LockKeyState; LOCK_KEYS],
    attempts: [Attempt; ATTEMPTS],
    recoverers: [Recoverer; RECOVERERS_MAX],
    leaders_left: u8,
    reshapes_left: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Range {
    version: u8,
    term: u8,
    /// A bit for each id that this leader refuses.
    fences: u8,
    /// A proposed entry that is not applied: attempt and participant.
    proposed: Option<(u8, u8)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct LockKeyState {
    /// The id that has locked it.
    lock: Option<u8>,
    /// The id that has written it.
    value: Option<u8>,
    /// A bit for each committed id, at anchors.
    marks: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Attempt {
    begun: bool,
    /// Range, version and term of each participant.
    sent: [(u8, u8, u8); PARTICIPANTS_MAX],
    /// Bits of participants whose `Prepare` has arrived; has said yes; has refused.
    arrived: u8,
    yes: u8,
    no: u8,
    /// The client was told that it happened; that it did not.
    ok: bool,
    failed: bool,
    /// Somebody may send `Commit`; may send `Abort`; may send `Forget`.
    commit: bool,
    abort: bool,
    forget: bool,
    /// Lock keys for which a `Commit` was confirmed.
    done: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Recoverer {
    /// Bits of participants that were found prepared.
    prepared: u8,
}

struct Commit {
    participants: usize,
    recoverers: usize,
    leaders: u8,
    reshapes: u8,
    without: Without,
}

impl Commit {
    fn all(&self) -> u8 {
        (1 << self.participants) - 1
    }

    fn id(&self, attempt: usize) -> u8 {
        match self.without {
            Without::NewId => 0,
            _ => attempt as u8,
        }
    }

    /// The lock keys of a participant, its anchor first.
    fn lock_keys(&self, participant: usize) -> Vec<usize> {
        match participant {
            0 if self.reshapes > 0 => vec![0, EXTRA],
            _ => vec![participant],
        }
    }

    fn all_lock_keys(&self) -> Vec<usize> {
        (0..self.participants)
            .flat_map(|participant| self.lock_keys(participant))
            .collect()
    }

    fn begin(&self, state: &mut State, attempt: usize) {
        let sent = std::array::from_fn(|participant| {
            let range = state.range_of[participant];
            let Range { version, term, .. } = state.ranges[usize::from(range)];
            (range, version, term)
        });
        state.attempts[attempt] = Attempt {
            begun: true,
            sent,
            ..Attempt::default()
        };
    }

    fn apply(&self, state: &mut State, (attempt, participant): (u8, u8)) {
        for lock_key in self.lock_keys(participant.into()) {
            state.lock_keys[lock_key].lock = Some(self.id(attempt.into()));
        }
    }

    fn arrive(&self, state: &State, attempt: usize, participant: usize) -> State {
        let mut next = state.clone();
        let a = &mut next.attempts[attempt];
        a.arrived |= 1 << participant;
        let (range, version, term) = a.sent[participant];
        let r = &mut next.ranges[usize::from(range)];
        let free = |lock_key: &usize| state.lock_keys[*lock_key].lock.is_none();
        let is_addressed = (r.version, r.term) == (version, term);
        if is_addressed
            && r.fences & 1 << self.id(attempt) == 0
            && r.proposed.is_none()
            && self.lock_keys(participant).iter().all(free)
        {
            r.proposed = Some((attempt as u8, participant as u8));
            if self.without == Without::YesWhenApplied {
                a.yes |= 1 << participant;
            }
        } else {
            a.no |= 1 << participant;
        }
        next
    }

    /// The messages of gateways to ranges, and the gateway's decisions.
    fn gateway(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        for (n, a) in state.attempts.iter().enumerate().filter(|(_, a)| a.begun) {
            for participant in 0..self.participants {
                if a.arrived & 1 << participant == 0 {
                    next(
                        format!("{n}: Prepare arrives at {participant}"),
                        self.arrive(state, n, participant),
                    );
                } else if self.without == Without::SentOnce
                    && (a.yes | a.no) & 1 << participant != 0
                {
                    let mut again = state.clone();
                    let range = again.range_of[participant];
                    let r = again.ranges[usize::from(range)];
                    again.attempts[n].sent[participant] = (range, r.version, r.term);
                    again.attempts[n].no &= !(1 << participant);
                    next(
                        format!("{n}: Prepare again at {participant}"),
                        self.arrive(&again, n, participant),
                    );
                }
            }
            if a.yes == self.all() && !a.ok && !a.failed {
                let mut decided = state.clone();
                decided.attempts[n].ok = true;
                decided.attempts[n].commit = true;
                next(format!("{n}: OK"), decided);
            }
            if a.no != 0 && !a.failed && !a.ok {
                let mut decided = state.clone();
                decided.attempts[n].failed = true;
                decided.attempts[n].abort = true;
                next(format!("{n}: refused"), decided);
            }
        }
        if state.attempts[0].failed && !state.attempts[1].begun {
            let mut again = state.clone();
            self.begin(&mut again, 1);
            next("1: begins".into(), again);
        }
    }

    /// `Commit`, `Abort` and `Forget`: at any time after the decision, any number of times.
    fn resolve(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        for (n, a) in state.attempts.iter().enumerate().filter(|(_, a)| a.begun) {
            let id = self.id(n);
            for participant in 0..self.participants {
                let here = state.range_of[participant];
                let busy = state.ranges[usize::from(here)].proposed.is_some();
                if a.commit && !busy {
                    let mut done = state.clone();
                    for lock_key in self.lock_keys(participant) {
                        if state.range_of[lock_key] == here {
                            done.attempts[n].done |= 1 << lock_key;
                            if state.lock_keys[lock_key].lock == Some(id) {
                                done.lock_keys[lock_key].lock = None;
                                done.lock_keys[lock_key].value = Some(id);
                                if self.without != Without::Mark {
                                    done.lock_keys[participant].marks |= 1 << id;
                                }
                            }
                        }
                    }
                    next(format!("{n}: Commit at {participant}"), done);
                }
                if a.abort && !busy {
                    let mut done = state.clone();
                    let mut locked = false;
                    for lock_key in self.lock_keys(participant) {
                        if state.lock_keys[lock_key].lock == Some(id) {
                            done.lock_keys[lock_key].lock = None;
                            locked = true;
                        }
                    }
                    if !locked {
                        done.ranges[usize::from(here)].fences |= 1 << id;
                    }
                    next(format!("{n}: Abort at {participant}"), done);
                }
                if a.forget && state.lock_keys[participant].marks & 1 << id != 0 {
                    let mut done = state.clone();
                    done.lock_keys[participant].marks &= !(1 << id);
                    next(format!("{n}: Forget at {participant}"), done);
                }
            }
            // A lock key that lies in another range than its anchor is named by the answer to the anchor's Commit.
            let remote_lock_keys = state.range_of[EXTRA] != state.range_of[0] && self.reshapes > 0;
            if a.commit && remote_lock_keys && a.done & 1 != 0 && a.done & 1 << EXTRA == 0 {
                let mut done = state.clone();
                done.attempts[n].done |= 1 << EXTRA;
                if state.lock_keys[EXTRA].lock == Some(id) {
                    done.lock_keys[EXTRA].lock = None;
                    done.lock_keys[EXTRA].value = Some(id);
                }
                next(
                    format!("{n}: Commit of the lock key that was split off"),
                    done,
                );
            }
            let awaited = match self.without {
                Without::ForgetLast => 1,
                Without::SplitOff => self.all(),
                _ => self
                    .all_lock_keys()
                    .iter()
                    .map(|lock_key| 1 << lock_key)
                    .sum(),
            };
            if a.commit && !a.forget && a.done & awaited == awaited {
                let mut done = state.clone();
                done.attempts[n].forget = true;
                next(format!("{n}: all is resolved"), done);
            }
        }
    }

    /// Somebody else asks the participants of the first attempt, one after the other.
    fn recover(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        let (id, a) = (self.id(0), &state.attempts[0]);
        for (n, recoverer) in state.recoverers.iter().enumerate().take(self.recoverers) {
            for participant in (0..self.participants)
                .filter(|participant| recoverer.prepared & 1 << participant == 0)
            {
                let here = usize::from(state.range_of[participant]);
                let r = &state.ranges[here];
                if r.proposed.is_some() && self.without != Without::AppliedState {
                    continue;
                }
                let mut told = state.clone();
                let lock_key = &state.lock_keys[participant];
                let answer = if lock_key.marks & 1 << id != 0 {
                    told.attempts[0].commit = true;
                    "committed"
                } else if lock_key.lock == Some(id) {
                    let prepared = &mut told.recoverers[n].prepared;
                    *prepared |= 1 << participant;
                    if *prepared == self.all() {
                        told.attempts[0].commit = true;
                    }
                    "prepared"
                } else {
                    if self.without != Without::Fence {
                        told.ranges[here].fences |= 1 << id;
                    }
                    told.attempts[0].abort = true;
                    "refused"
                };
                if (a.commit, a.abort) == (told.attempts[0].commit, told.attempts[0].abort)
                    && told.recoverers == state.recoverers
                    && told.ranges == state.ranges
                {
                    continue;
                }
                next(format!("recoverer {n}: {participant} is {answer}"), told);
            }
        }
    }

    /// Elections, splits and merges.
    fn disturb(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        for range in 0..LOCK_KEYS {
            if !state.range_of.contains(&(range as u8)) {
                continue;
            }
            let r = &state.ranges[range];
            if let Some(entry) = r.proposed {
                let mut applied = state.clone();
                applied.ranges[range].proposed = None;
                self.apply(&mut applied, entry);
                let (attempt, participant) = entry;
                applied.attempts[usize::from(attempt)].yes |= 1 << participant;
                next(format!("range {range} applies, and says yes"), applied);
            }
            if state.leaders_left == 0 {
                continue;
            }
            let mut elected = state.clone();
            elected.leaders_left -= 1;
            let new = &mut elected.ranges[range];
            (new.term, new.fences, new.proposed) = (r.term + 1, 0, None);
            if let Some(entry) = r.proposed {
                let mut survived = elected.clone();
                self.apply(&mut survived, entry);
                next(
                    format!("range {range}: new leader, with the entry"),
                    survived,
                );
            }
            next(format!("range {range}: new leader"), elected);
        }
        if state.reshapes_left == 0 {
            return;
        }
        let idle = |range: u8| state.ranges[usize::from(range)].proposed.is_none();
        let mut reshaped = state.clone();
        reshaped.reshapes_left -= 1;
        if state.range_of[EXTRA] == state.range_of[0] && idle(state.range_of[0]) {
            let mut split = reshaped.clone();
            let left = &mut split.ranges[usize::from(state.range_of[0])];
            (left.version, left.fences) = (left.version + 1, 0);
            split.ranges[EXTRA] = Range {
                version: left.version,
                ..Range::default()
            };
            split.range_of[EXTRA] = EXTRA as u8;
            next("the first range splits".into(), split);
        }
        let (left, right) = (state.range_of[0], state.range_of[1]);
        if left != right && idle(left) && idle(right) {
            let mut merged = reshaped;
            let version = |range: u8| state.ranges[usize::from(range)].version;
            let union = &mut merged.ranges[usize::from(left)];
            (union.version, union.fences) = (version(left).max(version(right)) + 1, 0);
            for range in merged.range_of.iter_mut().filter(|range| **range == right) {
                *range = left;
            }
            // Nobody is there who would accept a late message.
            merged.ranges[usize::from(right)].version = u8::MAX;
            next("the first two ranges merge".into(), merged);
        }
    }
}

impl Model for Commit {
    type State = State;

    fn start(&self) -> State {
        let mut state = State {
            range_of: std::array::from_fn(
                |lock_key| if lock_key == EXTRA { 0 } else { lock_key as u8 },
            ),
            ranges: Default::default(),
            lock_keys: Default::default(),
            attempts: Default::default(),
            recoverers: Default::default(),
            leaders_left: self.leaders,
            reshapes_left: self.reshapes,
        };
        self.begin(&mut state, 0);
        state
    }

    fn steps(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        self.gateway(state, next);
        self.resolve(state, next);
        self.recover(state, next);
        self.disturb(state, next);
    }

    fn broken(&self, state: &State) -> Option<String> {
        let lock_keys = self.all_lock_keys();
        for (n, a) in state.attempts.iter().enumerate().filter(|(_, a)| a.begun) {
            let id = self.id(n);
            let is_written = |lock_key: &usize| state.lock_keys[*lock_key].value == Some(id);
            let will_be = |lock_key: &usize| {
                is_written(lock_key) || state.lock_keys[*lock_key].lock == Some(id)
            };
            if a.ok && !lock_keys.iter().all(will_be) {
                return Some(format!("attempt {n} is lost after OK"));
            }
            if lock_keys.iter().any(is_written) && !lock_keys.iter().all(will_be) {
                return Some(format!("attempt {n} is torn"));
            }
            // With the same id, only the second attempt's answer counts.
            let is_last = self.without != Without::NewId || n == 1;
            if a.failed && is_last && lock_keys.iter().any(is_written) {
                return Some(format!("attempt {n} has failed, and happens"));
            }
        }
        None
    }
}

const STATES_MAX: usize = 20_000_000;

fn model(without: Without) -> Commit {
    Commit {
        participants: 2,
        recoverers: 1,
        leaders: 2,
        reshapes: 1,
        without,
    }
}

#[test]
fn all_participants_happen_or_none() {
    let states = assert_safe(&model(Without::Nothing), STATES_MAX);
    println!("{states} states");
}

/// Takes minutes and gigabytes.
#[test]
#[ignore = "long tier"]
fn all_participants_happen_or_none_in_larger_worlds() {
    for (participants, recoverers, leaders, reshapes) in [(3, 1, 2, 0), (2, 2, 2, 2), (3, 1, 1, 1)]
    {
        let model = Commit {
            participants,
            recoverers,
            leaders,
            reshapes,
            without: Without::Nothing,
        };
        let states = assert_safe(&model, 10 * STATES_MAX);
        println!(
            "{participants} parts, {recoverers} recoverers, {leaders} elections, {reshapes} reshapes: {states} states"
        );
    }
}

#[test]
fn each_rule_is_needed() {
    for without in [
        Without::SentOnce,
        Without::NewId,
        Without::YesWhenApplied,
        Without::Fence,
        Without::AppliedState,
        Without::Mark,
        Without::ForgetLast,
        Without::SplitOff,
    ] {
        let events = assert_broken(&model(without), STATES_MAX);
        println!("without {without:?}: broken after {events} events");
    }
}
