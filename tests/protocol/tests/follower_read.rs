//! A follower's read shows the range as it was at one moment during the read (index-covers-all-seen, window-is-whole).
//!
//! The range has the keys a and b. A transaction across ranges writes a, and takes effect at any time after its lock is applied. Key b gets a
//! plain write. The leader may be deposed, and another one then writes b. So does the other half after a split, or the union after a merge.
//! One read of both keys begins at any time. The model has no memory orderings, and no keys that expire.

use rangekv_protocol::{Model, assert_broken, assert_safe};

/// A rule that the protocol goes without, to show that it is needed.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Without {
    Nothing,
    /// The read may use the answer to an earlier question.
    AskedAfterArrival,
    /// The follower reads before it has applied the index.
    ApplyAwaited,
    /// The follower ignores the leader's holds.
    HoldsHeeded,
    /// The window stays open when a lock is applied.
    WindowClosedByLocks,
    /// The leader does not compare the indexes from before and after it has looked at its holds.
    IndexCompared,
    /// The leader publishes an index after its entry is visible.
    PublishedFirst,
    /// The leader answers without a lease, or for other bounds.
    LeaseChecked,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Entry {
    Lock,
    Commit,
    Write,
}

/// The values of the keys have a bit each.
const A: u8 = 1;
const B: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Question {
    #[default]
    Unasked,
    Sent,
    /// The leader has looked at its holds. It has read the index before that.
    Looked {
        index: usize,
        is_held: bool,
    },
    Answered {
        index: usize,
        is_held: bool,
    },
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    log: Vec<Entry>,
    /// How many entries the leader has published, and has made visible.
    published: usize,
    visible: usize,
    is_held: bool,
    is_deposed: bool,
    /// The writes that have taken effect.
    truth: u8,
    /// The follower's window. It has applied all up to the last index.
    window: (usize, usize),
    question: Question,
    /// The values that have been true since the read began, as a bit set; 0 = it has not begun.
    true_values: u8,
    reply: Option<u8>,
}

struct FollowerRead(Without);

type Change<'a> = &'a mut dyn FnMut(&str, &dyn Fn(&mut State));

impl FollowerRead {
    fn leader(&self, state: &State, change: Change<'_>) {
        let is_applied = |entry| state.log[..state.visible].contains(&entry);
        if is_applied(Entry::Lock) {
            change("the transaction commits", &|it| it.truth |= A);
        }
        if state.is_deposed {
            return change("another leader writes b", &|it| it.truth |= B);
        }
        if state.published.min(state.visible) == state.log.len() {
            change("the leader is deposed", &|it| it.is_deposed = true);
            let commit = (state.truth & A != 0).then_some(Entry::Commit);
            let entries = [Entry::Lock, Entry::Write].into_iter().chain(commit);
            for entry in entries.filter(|it| !state.log.contains(it)) {
                change(&format!("the leader logs {entry:?}"), &|it| {
                    it.log.push(entry);
                    it.is_held |= entry == Entry::Lock;
                });
            }
        }
        change("it publishes the index", &|it| it.published = it.log.len());
        if state.published == state.log.len() || self.0 == Without::PublishedFirst {
            change("it makes the entry visible", &|it| {
                it.visible = it.log.len();
                it.truth |= if it.log.contains(&Entry::Write) { B } else { 0 };
            });
        }
        if is_applied(Entry::Commit) {
            change("it releases a", &|it| it.is_held = false);
        }
    }

    fn follower(&self, state: &State, change: Change<'_>) {
        let (first, last) = state.window;
        // applied-before-advertised
        if last < state.visible {
            let closes = state.log[last] != Entry::Write && self.0 != Without::WindowClosedByLocks;
            let window = (if closes { last + 1 } else { first }, last + 1);
            change("the follower applies an entry", &|it| it.window = window);
        }
        let has_begun = state.true_values != 0;
        let (index, is_held) = (state.published, state.is_held);
        let next = match state.question {
            Question::Unasked if has_begun || self.0 == Without::AskedAfterArrival => {
                Question::Sent
            }
            Question::Sent => Question::Looked { index, is_held },
            Question::Looked { .. } if state.is_deposed && self.0 != Without::LeaseChecked => {
                return;
            }
            Question::Looked {
                index: before,
                is_held,
            } if before == index || self.0 == Without::IndexCompared => {
                Question::Answered { index, is_held }
            }
            Question::Answered { index, is_held }
                if has_begun
                    && first <= index
                    && (index <= last || self.0 == Without::ApplyAwaited)
                    && (!is_held || self.0 == Without::HoldsHeeded) =>
            {
                let bit = |entry, bit| u8::from(state.log[..last].contains(&entry)) * bit;
                let values = bit(Entry::Commit, A) | bit(Entry::Write, B);
                return change("the follower reads", &|it| it.reply = Some(values));
            }
            _ => return,
        };
        change(&format!("the question is {next:?}"), &|it| {
            it.question = next
        });
    }
}

impl Model for FollowerRead {
    type State = State;

    fn start(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        let change: Change<'_> = &mut |event, change| {
            let mut to = state.clone();
            change(&mut to);
            if to.true_values != 0 {
                to.true_values |= 1 << to.truth;
            }
            next(event.into(), to);
        };
        if state.reply.is_none() {
            change("the read begins", &|it| it.true_values |= 1 << it.truth);
            self.leader(state, change);
            self.follower(state, change);
        }
    }

    fn broken(&self, state: &State) -> Option<String> {
        let values = state.reply.filter(|it| state.true_values & 1 << it == 0)?;
        Some(format!(
            "the values {values:02b} were never true during the read"
        ))
    }
}

const STATES_MAX: usize = 100_000;

#[test]
fn a_follower_reads_one_moment_of_the_read() {
    let states = assert_safe(&FollowerRead(Without::Nothing), STATES_MAX);
    println!("{states} states");
}

#[test]
fn each_rule_is_needed() {
    for without in [
        Without::AskedAfterArrival,
        Without::ApplyAwaited,
        Without::HoldsHeeded,
        Without::WindowClosedByLocks,
        Without::IndexCompared,
        Without::PublishedFirst,
        Without::LeaseChecked,
    ] {
        println!("without {without:?}");
        assert_broken(&FollowerRead(without), STATES_MAX);
    }
}
