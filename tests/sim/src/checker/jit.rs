//! Just-in-time linearization with memoized configurations.
//!
//! The algorithm follows Wing and Gong (1993) and Lowe, "Testing for linearizability" (2017). It processes calls and
//! returns in real-time order. A *configuration* is a state of the object, together with the operations that are
//! linearized but have not returned. When an operation returns, it must be linearized in every remaining
//! configuration, if necessary after other pending operations.
//!
//! These rules keep the set of configurations small:
//! - Operations that have returned are part of every configuration and are not stored.
//! - An operation whose reply shows that it changed nothing is linearized as soon as its reply fits. Whatever can
//!   follow with it can also follow without it.
//! - An operation of unknown outcome need never take effect. So if two configurations have the same state and the
//!   same operations that will return, the one with fewer unknown operations can do everything that the other can,
//!   and replaces it.
//! - Of pending unknown operations with the same effect, only the oldest is tried.
//! - Values are unique, so most states never recur. Such a state can only be left when all operations that saw it are
//!   linearized ([`Model::witnesses`]).
//! - The operations of one client are linearized in their order, even if they overlap.
//! - A write whose value nobody saw can be treated as overwritten at once ([`Model::unseen`]).

use crate::world::random::Hashed;
use std::fmt::Debug;
use std::hash::Hash;

/// When an operation was called and when it returned, as positions in a global order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interval {
    /// Position of the call.
    pub call: u64,
    /// Position of the return; `None` = the outcome is unknown, and the operation may take effect at any later time.
    pub end: Option<u64>,
    /// An earlier operation of the same client that was still open when this one was called, and must take effect
    /// first. Both operations return.
    pub after: Option<usize>,
}

/// A sequential object and the operations of a history, which are identified by their position.
pub trait Model {
    /// A state of the object.
    type State: Clone + Eq + Hash + Debug;

    /// The state before the first operation.
    fn initial(&self) -> Self::State;

    /// The state after operation `op` on `state`. `None` if its reply would differ from the observed one. Any reply
    /// fits if the outcome is unknown.
    fn step(&self, state: &Self::State, op: usize) -> Option<Self::State>;

    /// Whether two operations of unknown outcome have the same effect in every state.
    fn same_effect(&self, a: usize, b: usize) -> bool;

    /// Whether an operation that saw `from` can't also have seen `to`.
    fn leaves(&self, from: &Self::State, to: &Self::State) -> bool {
        from != to
    }

    /// Operations whose replies show that they saw `state`. Empty for states that can recur.
    fn witnesses(&self, state: &Self::State) -> &[usize];

    /// Whether `op` can be linearized at any moment at which it changes nothing. That is so if its reply shows that
    /// it changed nothing.
    fn changed_nothing(&self, op: usize) -> bool;

    /// Whether `op` is a write that overwrites any value and whose reply doesn't depend on it.
    fn overwrites(&self, op: usize) -> bool;

    /// Whether `op` overwrites the value, and no reply of another operation depends on whether its value, or the one
    /// that it overwrote, was there.
    fn unseen(&self, op: usize) -> bool;

    /// May return false for a state that fits no observation of the history, before or after it.
    fn plausible(&self, _state: &Self::State) -> bool {
        true
    }
}

/// The result of the search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A linearization exists.
    Linearizable {
        /// Number of steps that were tried.
        configurations: u64,
    },
    /// There is no linearization: operation `at` fits into no order of the operations before it.
    Violation {
        /// Position of the operation in the history.
        at: usize,
        /// Possible states before the operation, for the report; at most a few.
        states: Vec<String>,
    },
    /// The budget ran out when operation `at` returned.
    Undecided {
        /// Position of the operation in the history.
        at: usize,
    },
}

/// Searches for a linearization, with at most `budget` steps of the model.
pub fn linearize<M: Model>(model: &M, history: &[Interval], budget: u64) -> Verdict {
    let verdict = search(model, history, budget, true);
    if let Verdict::Violation { .. } = verdict {
        // With foresight, the search stops at the first operation that makes a later one impossible. The report is
        // clearer if it names the later one.
        if let hindsight @ Verdict::Violation { .. } = search(model, history, budget, false) {
            return hindsight;
        }
    }
    verdict
}

fn search<M: Model>(model: &M, history: &[Interval], budget: u64, foresight: bool) -> Verdict {
    // (position, is a return, operation). At equal positions calls come before returns, so operations that only touch
    // count as concurrent.
    let mut events: Vec<(u64, bool, usize)> = Vec::with_capacity(history.len() * 2);
    for (op, interval) in history.iter().enumerate() {
        events.push((interval.call, false, op));
        if let Some(end) = interval.end {
            events.push((end, true, op));
        }
    }
    events.sort_unstable();

    let mut search = Search {
        model,
        history,
        foresight,
        pending: Vec::new(),
        returned: vec![false; history.len()],
        steps: 0,
        budget,
    };
    let mut configurations = Frontier::default();
    configurations.insert(Configuration {
        state: model.initial(),
        must: vec![],
        may: vec![],
    });
    for (_, returns, op) in events {
        if !returns {
            search.pending.push(op);
            continue;
        }
        match search.linearize_until(&configurations, op) {
            None => return Verdict::Undecided { at: op },
            Some(next) if next.is_empty() => {
                let mut states: Vec<String> = configurations
                    .iter()
                    .map(|c| format!("{:?}", c.state))
                    .collect();
                states.sort();
                states.dedup();
                states.truncate(8);
                return Verdict::Violation { at: op, states };
            }
            Some(next) => configurations = next,
        }
        search.pending.retain(|p| *p != op);
        search.returned[op] = true;
    }
    Verdict::Linearizable {
        configurations: search.steps,
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Configuration<S> {
    state: S,
    /// Linearized operations that will return, in ascending order.
    must: Vec<usize>,
    /// Linearized operations of unknown outcome, in ascending order.
    may: Vec<usize>,
}

/// A set of configurations, none of which can replace another.
struct Frontier<S> {
    /// By state and `must`: the smallest sets of unknown operations that lead there.
    least: Hashed<(S, Vec<usize>), Vec<Vec<usize>>>,
}

impl<S> Default for Frontier<S> {
    fn default() -> Self {
        Frontier {
            least: Hashed::default(),
        }
    }
}

impl<S: Clone + Eq + Hash> Frontier<S> {
    /// Adds a configuration, unless the set contains one that can replace it.
    fn insert(&mut self, c: Configuration<S>) -> bool {
        let sets = self.least.entry((c.state, c.must)).or_default();
        if sets.iter().any(|set| is_subset(set, &c.may)) {
            return false;
        }
        sets.retain(|set| !is_subset(&c.may, set));
        sets.push(c.may);
        true
    }

    fn is_empty(&self) -> bool {
        self.least.is_empty()
    }

    fn iter(&self) -> impl Iterator<Item = Configuration<S>> {
        self.least.iter().flat_map(|((state, must), sets)| {
            sets.iter().map(|may| Configuration {
                state: state.clone(),
                must: must.clone(),
                may: may.clone(),
            })
        })
    }
}

/// Whether `a` is a subset of `b`. Both are in ascending order.
fn is_subset(a: &[usize], b: &[usize]) -> bool {
    let mut b = b.iter();
    a.iter().all(|x| b.any(|y| y == x))
}

fn with(set: &[usize], op: usize) -> Vec<usize> {
    let at = set.partition_point(|o| *o < op);
    let mut set = set.to_vec();
    set.insert(at, op);
    set
}

struct Search<'a, M: Model> {
    model: &'a M,
    history: &'a [Interval],
    /// Whether later replies may already rule out a configuration.
    foresight: bool,
    /// Operations that were called and have not returned, in order of call.
    pending: Vec<usize>,
    returned: Vec<bool>,
    steps: u64,
    budget: u64,
}

impl<M: Model> Search<'_, M> {
    /// All configurations that follow from `before` and have `op` linearized. `op` itself is then removed from them,
    /// because it returns. `None` if the budget runs out.
    fn linearize_until(
        &mut self,
        before: &Frontier<M::State>,
        op: usize,
    ) -> Option<Frontier<M::State>> {
        let mut after = Frontier::default();
        let mut seen = Frontier::default();
        let mut stack = Vec::new();
        for configuration in before.iter() {
            self.visit(configuration, op, &mut seen, &mut after, &mut stack);
        }
        while let Some(configuration) = stack.pop() {
            for i in 0..self.pending.len() {
                let candidate = self.pending[i];
                if !self.is_worth_trying(&configuration, i) {
                    continue;
                }
                self.steps += 1;
                if self.steps > self.budget {
                    return None;
                }
                let before = &configuration.state;
                let Some(state) = self.model.step(before, candidate) else {
                    continue;
                };
                let unknown = self.history[candidate].end.is_none();
                if self.foresight && !self.model.plausible(&state)
                    || unknown && state == *before
                    || self.model.leaves(before, &state)
                        && self.is_still_wanted(&configuration, candidate)
                {
                    continue;
                }
                let mut next = configuration.clone();
                next.state = state;
                if unknown {
                    next.may = with(&next.may, candidate);
                } else {
                    next.must = with(&next.must, candidate);
                }
                if self.model.overwrites(candidate) {
                    self.hide_unseen(&mut next, candidate);
                }
                self.visit(next, op, &mut seen, &mut after, &mut stack);
            }
        }
        Some(after)
    }

    /// Whether the operation that must precede `op` is linearized in `c`.
    fn may_come_next(&self, c: &Configuration<M::State>, op: usize) -> bool {
        self.history[op]
            .after
            .is_none_or(|first| self.returned[first] || c.must.binary_search(&first).is_ok())
    }

    /// Whether the pending operation at `i` should be tried next in `c`.
    fn is_worth_trying(&self, c: &Configuration<M::State>, i: usize) -> bool {
        let candidate = self.pending[i];
        if c.must.binary_search(&candidate).is_ok() || c.may.binary_search(&candidate).is_ok() {
            return false;
        }
        if self.history[candidate].end.is_some() {
            return self.may_come_next(c, candidate);
        }
        if self.model.unseen(candidate) {
            return false;
        }
        // Of several operations with the same effect, try only the oldest.
        !self.pending[..i].iter().any(|&older| {
            self.history[older].end.is_none()
                && c.may.binary_search(&older).is_err()
                && self.model.same_effect(older, candidate)
        })
    }

    /// Whether an operation other than `next` saw the state of `c` and is not linearized yet.
    fn is_still_wanted(&self, c: &Configuration<M::State>, next: usize) -> bool {
        let witnesses = if self.foresight {
            self.model.witnesses(&c.state)
        } else {
            &[]
        };
        witnesses
            .iter()
            .any(|w| *w != next && !self.returned[*w] && c.must.binary_search(w).is_err())
    }

    /// Linearizes pending writes whose values nobody saw just before `write`, which led to `c`.
    fn hide_unseen(&self, c: &mut Configuration<M::State>, write: usize) {
        for &p in &self.pending {
            if self.history[p].end.is_some()
                && self.model.unseen(p)
                && self.history[p].after != Some(write)
                && self.may_come_next(c, p)
                && let Err(at) = c.must.binary_search(&p)
            {
                c.must.insert(at, p);
            }
        }
    }

    /// Linearizes operations that change nothing. Then adds the configuration to `after` if `op` is linearized, or
    /// else to `stack`.
    fn visit(
        &mut self,
        mut c: Configuration<M::State>,
        op: usize,
        seen: &mut Frontier<M::State>,
        after: &mut Frontier<M::State>,
        stack: &mut Vec<Configuration<M::State>>,
    ) {
        for &p in &self.pending {
            if self.model.changed_nothing(p)
                && c.must.binary_search(&p).is_err()
                && self.may_come_next(&c, p)
            {
                self.steps += 1;
                if self.model.step(&c.state, p).as_ref() == Some(&c.state) {
                    c.must = with(&c.must, p);
                }
            }
        }
        if let Ok(at) = c.must.binary_search(&op) {
            c.must.remove(at);
            after.insert(c);
        } else if seen.insert(c.clone()) {
            stack.push(c);
        }
    }
}
