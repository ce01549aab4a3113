//! Groups that wait by their timestamps form no deadlock (groups-wait-for-older).
//!
//! Three groups, a command and an ordinary attempt want any of the two lock keys of one range. All but the command also want the one lock key
//! of another range. Requests arrive in any order, except that the attempt reserves range after range. There are no timeouts and no
//! partial `Commit`s: a group keeps its locks until both ranges have voted. Scans are left out.

use rangekv_protocol::{Model, assert_broken, assert_safe};

/// A rule that is left out, to show that it is needed.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Without {
    Nothing,
    /// A group waits for a younger one.
    Seniority,
    /// A group waits for an attempt that is not prepared.
    OnlyPrepared,
    /// A group ignores the transactions that wait ahead of it.
    WaitersChecked,
    /// A group ignores what the commands ahead of it wait for.
    SearchThroughCommands,
    /// A command finds a further lock key when it has its turn, and waits again at its old place. The store allows this, and ends
    /// the deadlock after `GROUP_WAITS_NS`.
    LockKeysKnownInAdvance,
}

/// The lower numbers are groups, the oldest first.
const ATTEMPT: u8 = 3;
const COMMAND: u8 = 4;
/// The lock keys of each range, as a bit set.
const LOCK_KEYS: [u8; 2] = [0b11, 0b1];

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    tables: [LockTable; 2],
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct LockTable {
    /// Whose requests have arrived, as a bit set.
    arrived: u8,
    holders: [Option<u8>; 2],
    /// Who waits for which lock keys, in the order of their places.
    queue: Vec<(u8, u8)>,
    /// The attempt's reservations have become locks.
    is_prepared: bool,
}

impl LockTable {
    fn holders_of(&self, lock_keys: u8) -> impl Iterator<Item = u8> {
        (0..2).filter_map(move |lock_key| {
            self.holders[lock_key].filter(|_| lock_keys & 1 << lock_key != 0)
        })
    }

    fn is_free(&self, lock_keys: u8, place: usize) -> bool {
        self.holders_of(lock_keys).next().is_none()
            && self.queue[..place].iter().all(|it| it.1 & lock_keys == 0)
    }

    fn waits(&self, who: u8) -> bool {
        self.queue.iter().any(|it| it.0 == who)
    }

    fn has_answered(&self, who: u8) -> bool {
        self.arrived & 1 << who != 0 && !self.waits(who)
    }

    /// A command is over at once. The others keep their lock keys.
    fn run(&mut self, who: u8, lock_keys: u8) {
        for lock_key in (0..2).filter(|lock_key| lock_keys & 1 << lock_key != 0 && who != COMMAND) {
            self.holders[lock_key] = Some(who);
        }
    }
}

struct Waits {
    /// One of the five sends nothing, which keeps the search short.
    absent: u8,
    without: Without,
}

impl Waits {
    /// The first transaction ahead of `place` that `group` must not wait for.
    fn find_ahead(&self, table: &LockTable, group: u8, lock_keys: u8, place: usize) -> Option<u8> {
        let is_forbidden = |other: &u8| match *other {
            ATTEMPT => !table.is_prepared && self.without != Without::OnlyPrepared,
            other => other > group && self.without != Without::Seniority,
        };
        let in_queue = |at: usize| match table.queue[at] {
            (_, wanted) if wanted & lock_keys == 0 => None,
            (COMMAND, _) if self.without == Without::SearchThroughCommands => None,
            (COMMAND, wanted) => self.find_ahead(table, group, wanted, at),
            _ if self.without == Without::WaitersChecked => None,
            (other, _) => Some(other).filter(is_forbidden),
        };
        let holder = table.holders_of(lock_keys).find(is_forbidden);
        holder.or_else(|| (0..place).find_map(in_queue))
    }

    /// A request runs, waits or is refused, as in `admit_group`.
    fn admit(&self, table: &mut LockTable, who: u8, lock_keys: u8) {
        let place = table.queue.len();
        if table.is_free(lock_keys, place) {
            return table.run(who, lock_keys);
        }
        let is_younger = |other: u8| who < other && other < ATTEMPT;
        match self
            .find_ahead(table, who, lock_keys, place)
            .filter(|_| who < ATTEMPT)
        {
            None => table.queue.push((who, lock_keys)),
            Some(other) if is_younger(other) && table.waits(other) => {
                let mut behind = Vec::from_iter(table.queue.extract_if(.., |it| is_younger(it.0)));
                behind.sort_unstable();
                for (who, lock_keys) in std::iter::once((who, lock_keys)).chain(behind) {
                    self.admit(table, who, lock_keys);
                }
            }
            Some(_) => {}
        }
    }
}

impl Model for Waits {
    type State = State;

    fn start(&self) -> State {
        let mut state = State::default();
        state.tables[0].arrived = 1 << self.absent;
        state.tables[1].arrived = 1 << self.absent | 1 << COMMAND;
        state
    }

    fn steps(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        for (range, table) in state.tables.iter().enumerate() {
            let mut change = |who: u8, event: &str, change: &dyn Fn(&mut LockTable)| {
                let mut to = state.clone();
                change(&mut to.tables[range]);
                next(format!("{who} {event} in range {range}"), to);
            };
            for who in 0..=COMMAND {
                let is_sent = who != ATTEMPT || range == 0 || state.tables[0].has_answered(who);
                for lock_keys in
                    (1..=LOCK_KEYS[range]).filter(|_| is_sent && table.arrived & 1 << who == 0)
                {
                    change(
                        who,
                        ["wants a", "wants b", "wants a and b"][usize::from(lock_keys - 1)],
                        &|to| {
                            to.arrived |= 1 << who;
                            self.admit(to, who, lock_keys);
                        },
                    );
                }
                if !table.holders.contains(&Some(who))
                    || !state.tables.iter().all(|it| it.has_answered(who))
                {
                    continue;
                }
                if who == ATTEMPT && !table.is_prepared {
                    change(who, "prepares", &|to| to.is_prepared = true);
                } else {
                    change(who, "ends", &|to| {
                        to.holders = to.holders.map(|it| it.filter(|by| *by != who))
                    });
                }
            }
            for (place, &(who, lock_keys)) in table.queue.iter().enumerate() {
                if !table.is_free(lock_keys, place) {
                    continue;
                }
                change(who, "has its turn", &|to| {
                    to.queue.remove(place);
                    to.run(who, lock_keys);
                });
                if who == COMMAND && self.without == Without::LockKeysKnownInAdvance {
                    change(who, "finds a further lock key", &|to| {
                        to.queue[place].1 = LOCK_KEYS[range]
                    });
                }
            }
        }
    }

    /// Each request arrives once, so a cycle lasts until nothing else can happen.
    fn broken(&self, state: &State) -> Option<String> {
        let mut is_stuck = state.tables.iter().any(|it| !it.queue.is_empty());
        self.steps(state, &mut |_, _| is_stuck = false);
        is_stuck.then(|| "a deadlock".into())
    }
}

const STATES_MAX: usize = 1_000_000;

#[test]
fn groups_form_no_deadlock() {
    for absent in [0, ATTEMPT, COMMAND] {
        let without = Without::Nothing;
        let states = assert_safe(&Waits { absent, without }, STATES_MAX);
        println!("{absent} absent: {states} states");
    }
}

#[test]
fn each_rule_is_needed() {
    for without in [
        Without::Seniority,
        Without::OnlyPrepared,
        Without::WaitersChecked,
        Without::SearchThroughCommands,
        Without::LockKeysKnownInAdvance,
    ] {
        let events = assert_broken(&Waits { absent: 0, without }, STATES_MAX);
        println!("without {without:?}: broken after {events} events");
    }
}
