//! Searches all states of a small model of a protocol.
//!
//! The simulation runs the real code with random faults. A model has a few integers instead of code, so every order of
//! its events can be tried. It shows that the rules of a protocol are enough, and that each of them is needed.

use std::collections::HashSet;
use std::fmt::Debug;
use std::hash::Hash;

/// A protocol with its faults, as a state machine.
pub trait Model {
    /// All that a later step or check depends on. The smaller, the better.
    type State: Clone + Eq + Hash + Debug;

    /// The first state.
    fn start(&self) -> Self::State;

    /// Calls `next` with each state that one event leads to, and the event's name.
    fn steps(&self, state: &Self::State, next: &mut dyn FnMut(String, Self::State));

    /// The rule that a state breaks, if any.
    fn broken(&self, state: &Self::State) -> Option<String>;
}

/// The result of a search.
#[derive(Debug)]
pub struct SearchResult {
    /// How many states were reached.
    pub states: usize,
    /// The broken rule, and a shortest way to it.
    pub broken: Option<(String, Vec<String>)>,
}

/// Tries all events in all states, in order of their distance from the start. Panics if there are more than
/// `states_max` states: then the result would say nothing.
pub fn search<M: Model>(model: &M, states_max: usize) -> SearchResult {
    let start = model.start();
    // Each state with the state before it and the event between them.
    let mut way: Vec<(M::State, usize, String)> = vec![(start.clone(), 0, String::new())];
    let mut known = HashSet::from([start]);
    let mut at = 0;
    while at < way.len() {
        let state = way[at].0.clone();
        if let Some(rule) = model.broken(&state) {
            let mut events = Vec::new();
            while at != 0 {
                events.push(way[at].2.clone());
                at = way[at].1;
            }
            events.reverse();
            let states = way.len();
            return SearchResult {
                states,
                broken: Some((rule, events)),
            };
        }
        model.steps(&state, &mut |event, next| {
            if known.insert(next.clone()) {
                way.push((next, at, event));
            }
        });
        assert!(way.len() <= states_max, "more than {states_max} states");
        at += 1;
    }
    SearchResult {
        states: way.len(),
        broken: None,
    }
}

/// Asserts that no state breaks a rule. Returns the number of states.
pub fn assert_safe<M: Model>(model: &M, states_max: usize) -> usize {
    let found = search(model, states_max);
    if let Some((rule, events)) = found.broken {
        panic!(
            "{rule}, after {} events:\n{}",
            events.len(),
            events.join("\n")
        );
    }
    found.states
}

/// Asserts that some state breaks a rule. Returns how many events lead to it.
pub fn assert_broken<M: Model>(model: &M, states_max: usize) -> usize {
    let found = search(model, states_max);
    let (_, events) = found.broken.expect("no state breaks a rule");
    events.len()
}
