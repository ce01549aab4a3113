//! The replies to a snapshot read were all true at one moment during the read (true-when-asked).
//!
//! Two stores lead one key each. Each key gets a plain write, and a transaction writes both. Store 1 may lose its leadership or
//! restart, and lead again later. Meanwhile another leader writes its key, which changes no mark. The gateway runs on store 0 or on
//! neither, and hears stamps from other reads at any time. So one round stands for the second one, too.
//!
//! A plain write takes effect when it becomes visible, and the transaction when both keys are locked. The model leaves out memory
//! orderings, and the changes of the counter that stamp nothing.

use rangekv_protocol::{Model, assert_broken, assert_safe};

/// A rule that is left out, to show that it is needed.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Without {
    Nothing,
    /// The gateway accepts any stamp up to the one at which the store began.
    KnownStamps,
    /// The gateway uses stamps that it has heard during the round.
    KnownBeforeRound,
    /// The gateway asks the other store before its own one has answered.
    LocalFirst,
    /// The gateway compares the stamps of different boots.
    BootCompared,
    /// A write gets its stamp before it is visible.
    StampedWhenVisible,
    /// A reader uses the stamp of a mark that is being written.
    WritingChecked,
    /// A reader ignores the transaction's hold.
    HoldChecked,
    /// A new lease gets no stamp.
    LeaseStamped,
    /// A store answers without a lease.
    LeaseChecked,
    /// A reader takes an expired key as absent, instead of leaving its removal to the worker.
    ExpiryIsWrite,
}

/// A value is the set of the writes that it shows.
const PLAIN: u8 = 1;
const TRANSACTION: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    stores: [Store; 2],
    /// The pairs of values that have been true since the round began, as a bit set; 0 = it has not begun.
    true_pairs: u16,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Store {
    value: u8,
    is_held: bool,
    /// The write that the worker is making visible.
    writing: Option<u8>,
    lease: Lease,
    boot: u8,
    changes: u8,
    /// The later one of the stamps of the mark and of the lease.
    true_since: u8,
    /// The boot and the stamp that the gateway compares with.
    known: (u8, u8),
    read: Read,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Lease {
    #[default]
    First,
    Lost,
    Second,
}

/// A read that is given up takes no further step.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Read {
    #[default]
    NotBegun,
    Begun,
    /// With the value, and the lease under which it was read.
    Evaluated(u8, Lease),
    Accepted(u8),
}

/// Takes an event's name and its effect on one store.
type Change<'a> = &'a mut dyn FnMut(&str, &dyn Fn(&mut Store));

fn pair([a, b]: [u8; 2]) -> u16 {
    1 << (4 * a + b)
}

impl Store {
    fn stamp(&mut self) {
        self.changes += 1;
        self.true_since = self.changes;
    }

    fn is_prepared(&self) -> bool {
        self.is_held || self.value & TRANSACTION != 0
    }
}

impl State {
    fn is_committed(&self) -> bool {
        self.stores.iter().all(Store::is_prepared)
    }

    fn note_true_pair(&mut self) {
        let committed = if self.is_committed() { TRANSACTION } else { 0 };
        self.true_pairs |= pair(self.stores.map(|it| it.value | committed));
    }
}

struct SnapshotRead {
    /// The gateway runs on store 0.
    is_local: bool,
    without: Without,
}

impl SnapshotRead {
    fn worker(&self, state: &State, at: usize, change: Change<'_>) {
        let store = &state.stores[at];
        let stamps_early = self.without == Without::StampedWhenVisible;
        if let Some(write) = store.writing {
            if store.value & write == 0 {
                return change("the write is visible", &|to| to.value |= write);
            }
            return change("the mark is free", &|to| {
                (to.writing, to.is_held) = (None, false);
                if !stamps_early {
                    to.stamp();
                }
            });
        }
        if !store.is_prepared() {
            change("the transaction prepares", &|to| to.is_held = true);
        }
        let write = if store.is_held { TRANSACTION } else { PLAIN };
        if store.value & write == 0 && (write == PLAIN || state.is_committed()) {
            if store.lease == Lease::Lost {
                change("another leader writes", &|to| {
                    (to.value, to.is_held) = (to.value | write, false)
                });
            } else {
                change("a write begins", &|to| {
                    to.writing = Some(write);
                    if stamps_early {
                        to.stamp();
                    }
                });
            }
        }
        if at == 1 && self.without == Without::ExpiryIsWrite {
            change("the key expires", &|to| to.value |= PLAIN);
        }
        if at == 1 && store.lease == Lease::First {
            change("the lease ends", &|to| to.lease = Lease::Lost);
            change("a restart", &|to| {
                (to.lease, to.boot, to.changes, to.true_since) = (Lease::Lost, 1, 0, 0)
            });
        }
        if store.lease == Lease::Lost {
            change("a lease begins", &|to| {
                to.lease = Lease::Second;
                if self.without != Without::LeaseStamped {
                    to.stamp();
                }
            });
        }
    }

    fn reader(&self, state: &State, at: usize, change: Change<'_>) {
        let store = &state.stores[at];
        let rule = |rule: Without, holds: bool| holds || self.without == rule;
        if rule(Without::KnownBeforeRound, state.true_pairs == 0) {
            change("the gateway hears a stamp", &|to| {
                to.known = (to.boot, to.changes)
            });
        }
        let waits = self.is_local && at == 1 && !matches!(state.stores[0].read, Read::Accepted(_));
        let is_asked = state.true_pairs != 0 && rule(Without::LocalFirst, !waits);
        let may_read = rule(Without::HoldChecked, !store.is_held)
            && rule(Without::LeaseChecked, store.lease != Lease::Lost);
        let is_true = rule(Without::WritingChecked, store.writing.is_none())
            && rule(Without::BootCompared, store.known.0 == store.boot)
            && store.true_since <= store.known.1;
        match store.read {
            Read::NotBegun if is_asked => change("the read begins", &|to| {
                to.read = Read::Begun;
                if rule(Without::KnownStamps, self.is_local && at == 0) {
                    to.known = (to.boot, to.changes);
                }
            }),
            Read::Begun if may_read => change("the value is read", &|to| {
                to.read = Read::Evaluated(to.value, to.lease)
            }),
            Read::Evaluated(value, lease) if may_read && is_true && lease == store.lease => {
                change("the stamp is read, and is old enough", &|to| {
                    (to.read, to.known) = (Read::Accepted(value), (0, 0))
                })
            }
            _ => {}
        }
    }
}

impl Model for SnapshotRead {
    type State = State;

    fn start(&self) -> State {
        let mut state = State::default();
        // The first leases.
        state.stores.iter_mut().for_each(Store::stamp);
        state
    }

    fn steps(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        if state.true_pairs == 0 {
            let mut to = *state;
            to.note_true_pair();
            next("the round begins".into(), to);
        }
        for at in 0..state.stores.len() {
            let change: Change<'_> = &mut |event, change| {
                let mut to = *state;
                change(&mut to.stores[at]);
                if to.true_pairs != 0 {
                    to.note_true_pair();
                }
                next(format!("store {at}: {event}"), to);
            };
            self.worker(state, at, change);
            self.reader(state, at, change);
        }
    }

    fn broken(&self, state: &State) -> Option<String> {
        let [Read::Accepted(a), Read::Accepted(b)] = state.stores.map(|it| it.read) else {
            return None;
        };
        (state.true_pairs & pair([a, b]) == 0)
            .then(|| format!("{a} and {b} were never true together during the read"))
    }
}

const STATES_MAX: usize = 2_000_000;

#[test]
fn replies_were_true_at_one_moment() {
    for is_local in [false, true] {
        let without = Without::Nothing;
        let states = assert_safe(&SnapshotRead { is_local, without }, STATES_MAX);
        println!("local {is_local}: {states} states");
    }
}

#[test]
fn each_rule_is_needed() {
    for without in [
        Without::KnownStamps,
        Without::KnownBeforeRound,
        Without::LocalFirst,
        Without::BootCompared,
        Without::StampedWhenVisible,
        Without::WritingChecked,
        Without::HoldChecked,
        Without::LeaseStamped,
        Without::LeaseChecked,
        Without::ExpiryIsWrite,
    ] {
        let is_local = true;
        let events = assert_broken(&SnapshotRead { is_local, without }, STATES_MAX);
        println!("without {without:?}: broken after {events} events");
    }
}
