//! Assigns commands to rounds by their data dependencies: a command waits only for earlier ones that use one of its keys.
//!
//! Invariant: each key sees its sub-requests in the order of their commands. Only a check of its type may overtake an [addition](KeyUseTiming::Adds).

use super::TxnCommand;
use super::execution::ExecutionStep;
use bytes::Bytes;
use rangekv_model_redis::table::cross_range_plan::CrossRangePlan;
use rangekv_router::cache::Routes;
use std::collections::{BTreeMap, VecDeque};

/// For each round, the indexes of the commands that go on in it, ascending. Those that begin there come with their first sub-requests.
pub(super) type RoundSchedule = VecDeque<Vec<(usize, Option<ExecutionStep>)>>;

/// The rounds in which a command uses a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyUseTiming {
    FirstRound,
    BothRounds,
    /// It checks the type, and then adds an element. That does not change the result of the next such check.
    Adds(CrossRangePlan),
}

/// Schedules the commands from `at` on, and advances `at` to the next [barrier](super::execution::CommandExecution::is_barrier).
pub(super) fn up_to_barrier(
    commands: &mut [TxnCommand],
    at: &mut usize,
    routes: &Routes,
) -> RoundSchedule {
    let mut rounds = RoundSchedule::from([Vec::new()]);
    // The last round that uses each key, unless that is round 0.
    let mut last_uses: BTreeMap<&Bytes, (usize, KeyUseTiming)> = BTreeMap::new();
    for one in commands[*at..].iter_mut().take_while(|it| !it.is_barrier()) {
        let index = *at;
        *at += 1;
        let first = one.execution.as_mut().map(|it| it.next(Vec::new(), routes));
        let has_two = matches!(first, Some(ExecutionStep::More(_)));
        let execution = one.execution.as_ref();
        let accesses = || execution.into_iter().flat_map(|it| it.accesses(has_two));
        let earliest = accesses().filter_map(|(key, access)| {
            let (round, last) = *last_uses.get(key)?;
            Some(round - usize::from(access == last && matches!(last, KeyUseTiming::Adds(_))))
        });
        let start = earliest.max().unwrap_or(0);
        for (key, access) in accesses() {
            let round = start + usize::from(access != KeyUseTiming::FirstRound);
            // A command may name a key twice.
            if round >= last_uses.get(key).map_or(1, |last| last.0) {
                last_uses.insert(key, (round, access));
            }
        }
        rounds[start].push((index, first));
        if has_two {
            rounds.resize_with(rounds.len().max(start + 2), Vec::new);
            rounds[start + 1].push((index, None));
        }
    }
    rounds
}
