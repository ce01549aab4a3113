//! Transactions across ranges: what clients see has an order that agrees with real time
//! (`docs/design/transactions.md`).
//!
//! The model has two keys in two ranges, and some operations that run at the same time. At every end of every run, some order of
//! the operations must explain all replies, and must keep two operations in order if one ended before the other began.

use rangekv_protocol::{Model, assert_broken, assert_safe};

/// A rule that is left out, to show that it is needed.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Without {
    Nothing,
    /// held-before-yes: a reader asks whether the key is held after it has read it.
    OptimisticReadFirst,
    /// held-before-yes: the key is held only after the leader has said yes.
    HeldBeforeYes,
    /// A read of both keys is not confirmed.
    Confirm,
    /// A read of both keys is confirmed although a key is locked.
    ConfirmHeedsLocks,
    /// only-the-holder-writes.
    WriteHeedsLocks,
    /// gaps-held: a keyspace scan locks only the keys that it has found.
    GapsHeld,
    /// reservations-decide-nothing: a new leader takes a `Prepare` whose steps another one has answered.
    StepsCounted,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Op {
    /// Sets both keys to 1 (`MSET`).
    SetBoth,
    /// Sets key 0 to 2 (`SET`).
    SetFirst,
    /// Reads a key on the connection's thread (`GET`).
    Get(usize),
    /// Reads both keys (`MGET`).
    GetBoth,
    /// Moves the value of key 0 to key 1 (`RENAME`).
    Move,
    /// Finds the keys that exist, one range after the other (`KEYS` in `MULTI`). A key whose value is 0 does not.
    KeyspaceScan,
}

const OPS_MAX: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Key {
    value: u8,
    /// Grows with each write.
    writes: u8,
    /// The operation that has locked it, for good; or reserved it, in memory.
    lock: Option<u8>,
    reserved: Option<u8>,
    /// Readers on other threads keep away.
    held: bool,
    /// The value that the lock holds.
    staged: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Progress {
    begun: bool,
    ended: bool,
    /// The operation had no effect, and the client knows.
    failed: bool,
    /// Bits of operations that had ended when this one began.
    after: u8,
    /// How far each key is; the meaning depends on the operation.
    stage: [u8; 2],
    seen: [u8; 2],
    stamp: [u8; 2],
    free: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    keys: [Key; 2],
    ops: [Progress; OPS_MAX],
    elections_left: u8,
}

struct Isolation {
    ops: Vec<Op>,
    /// Operations that one client sends one after the other: each begins when the one before it has ended.
    chained: bool,
    elections: u8,
    without: Without,
}

/// Stages of a participant of a transaction.
const RESERVED: u8 = 1;
const LOCKED: u8 = 2;
const YES: u8 = 3;
const COMMITTED: u8 = 4;

impl Isolation {
    fn is_free(&self, key: &Key, op: usize) -> bool {
        let mine = |holder: Option<u8>| holder.is_none_or(|holder| usize::from(holder) == op);
        mine(key.lock) && mine(key.reserved)
    }

    /// The participants of a transaction that writes `values`, after `stage` 0 or after its steps.
    fn write_both(
        &self,
        state: &State,
        op: usize,
        values: [u8; 2],
        next: &mut dyn FnMut(String, State),
    ) {
        let p = &state.ops[op];
        let ready = if self.ops[op] == Op::Move {
            RESERVED
        } else {
            0
        };
        for (k, key) in state.keys.iter().enumerate() {
            let mut to = state.clone();
            match p.stage[k] {
                stage if stage == ready && !p.failed => {
                    let lost = k == 0 && ready == RESERVED && key.reserved != Some(op as u8);
                    if !self.is_free(key, op) || lost && self.without != Without::StepsCounted {
                        to.ops[op].failed = true;
                        next(format!("{op}: refused at {k}"), to);
                        continue;
                    }
                    to.keys[k].lock = Some(op as u8);
                    to.keys[k].reserved = None;
                    to.keys[k].staged = values[k];
                    to.keys[k].held = self.without != Without::HeldBeforeYes;
                    to.ops[op].stage[k] = LOCKED;
                    next(format!("{op}: {k} is locked"), to);
                }
                LOCKED if !p.failed => {
                    to.ops[op].stage[k] = YES;
                    next(format!("{op}: {k} says yes"), to);
                }
                YES if p.ended && !p.failed => {
                    to.keys[k] = Key {
                        value: key.staged,
                        writes: key.writes + 1,
                        lock: None,
                        held: false,
                        ..*key
                    };
                    to.ops[op].stage[k] = COMMITTED;
                    next(format!("{op}: commit at {k}"), to);
                }
                _ => {}
            }
            if self.without == Without::HeldBeforeYes && key.lock.is_some() && !key.held {
                let mut to = state.clone();
                to.keys[k].held = true;
                next(format!("{op}: {k} is held"), to);
            }
        }
        if p.stage == [YES; 2] && !p.ended {
            let mut to = state.clone();
            to.ops[op].ended = true;
            next(format!("{op}: OK"), to);
        }
        if p.failed && !p.ended {
            let mut to = state.clone();
            to.ops[op].ended = true;
            for key in &mut to.keys {
                if key.lock == Some(op as u8) {
                    (key.lock, key.held) = (None, false);
                }
                key.reserved = key.reserved.filter(|holder| usize::from(*holder) != op);
            }
            next(format!("{op}: given up"), to);
        }
    }

    /// Looks at one range after the other, keeps what it has seen from changing, and prepares both.
    fn keyspace_scan(&self, state: &State, op: usize, next: &mut dyn FnMut(String, State)) {
        let p = &state.ops[op];
        for (k, key) in state.keys.iter().enumerate() {
            let mut to = state.clone();
            let keeps = key.value != 0 || self.without != Without::GapsHeld;
            match p.stage[k] {
                0 if !p.failed && (k == 0 || p.stage[0] != 0) => {
                    if self.is_free(key, op) {
                        to.keys[k].reserved = keeps.then_some(op as u8);
                        to.ops[op].seen[k] = u8::from(key.value != 0);
                        to.ops[op].stage[k] = RESERVED;
                    } else {
                        to.ops[op].failed = true;
                    }
                    next(format!("{op}: finds {k}: {}", key.value != 0), to);
                }
                RESERVED if !p.failed && p.stage[1] != 0 => {
                    let lost = key.reserved != Some(op as u8);
                    let kept = p.seen[k] != 0 || self.without != Without::GapsHeld;
                    if kept && lost {
                        to.ops[op].failed = true;
                        next(format!("{op}: refused at {k}"), to);
                        continue;
                    }
                    to.keys[k].reserved = None;
                    to.keys[k].lock = if kept { Some(op as u8) } else { key.lock };
                    to.ops[op].stage[k] = YES;
                    next(format!("{op}: {k} says yes"), to);
                }
                _ => {}
            }
        }
        if p.stage == [YES; 2] || p.failed {
            let mut to = state.clone();
            to.ops[op].ended = true;
            for key in &mut to.keys {
                key.lock = key.lock.filter(|holder| usize::from(*holder) != op);
                key.reserved = key.reserved.filter(|holder| usize::from(*holder) != op);
            }
            next(format!("{op}: ends"), to);
        }
    }

    fn get(&self, state: &State, op: usize, k: usize, next: &mut dyn FnMut(String, State)) {
        let (key, p) = (&state.keys[k], &state.ops[op]);
        let mut to = state.clone();
        let progress = &mut to.ops[op];
        let reads_optimistically_first = self.without != Without::OptimisticReadFirst;
        match p.stage[0] {
            0 | 1 if (p.stage[0] == 0) == reads_optimistically_first => {
                progress.free = !key.held;
                progress.stage[0] += 1;
                progress.ended = !reads_optimistically_first && progress.free;
                next(format!("{op}: {k} is free: {}", progress.free), to);
            }
            0 | 1 => {
                progress.seen[0] = key.value;
                progress.stage[0] += 1;
                progress.ended = reads_optimistically_first && p.free;
                next(format!("{op}: reads {}", key.value), to);
            }
            _ if key.lock.is_none() => {
                progress.seen[0] = key.value;
                progress.ended = true;
                next(format!("{op}: the leader answers {}", key.value), to);
            }
            _ => {}
        }
    }

    fn get_both(&self, state: &State, op: usize, next: &mut dyn FnMut(String, State)) {
        let p = &state.ops[op];
        for (k, key) in state.keys.iter().enumerate() {
            let mut to = state.clone();
            let progress = &mut to.ops[op];
            if p.stage[k] == 0 && key.lock.is_none() {
                (progress.seen[k], progress.stamp[k]) = (key.value, key.writes);
                progress.stage[k] = 1;
                next(format!("{op}: {k} is {}", key.value), to);
            } else if p.stage[k] == 1 && p.stage[1 - k] > 0 && !p.failed {
                let may = key.lock.is_none() || self.without == Without::ConfirmHeedsLocks;
                if may {
                    progress.failed = key.writes != p.stamp[k];
                    progress.stage[k] = 2;
                    next(format!("{op}: {k} is unchanged: {}", !progress.failed), to);
                }
            }
        }
        let is_complete =
            p.stage == [2; 2] || self.without == Without::Confirm && p.stage == [1; 2];
        if is_complete || p.failed {
            let mut to = state.clone();
            to.ops[op].ended = true;
            next(format!("{op}: ends"), to);
        }
    }
}

impl Model for Isolation {
    type State = State;

    fn start(&self) -> State {
        State {
            keys: Default::default(),
            ops: Default::default(),
            elections_left: self.elections,
        }
    }

    fn steps(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        for (n, op) in self.ops.iter().enumerate() {
            let p = &state.ops[n];
            if !p.begun {
                // The first operation writes; the others come from one client if they are chained.
                if !self.chained || n < 2 || state.ops[n - 1].ended {
                    let mut to = state.clone();
                    let ended = (0..self.ops.len()).filter(|other| state.ops[*other].ended);
                    to.ops[n].after = ended.map(|other| 1 << other).sum();
                    to.ops[n].begun = true;
                    next(format!("{n}: {op:?} begins"), to);
                }
                continue;
            }
            match op {
                Op::SetBoth => self.write_both(state, n, [1, 1], next),
                Op::Move if p.stage == [0, 0] && !p.failed => {
                    let mut to = state.clone();
                    if self.is_free(&state.keys[0], n) {
                        to.keys[0].reserved = Some(n as u8);
                        to.ops[n].seen[0] = state.keys[0].value;
                        to.ops[n].stage = [RESERVED; 2];
                    } else {
                        to.ops[n].failed = true;
                    }
                    next(format!("{n}: step at 0"), to);
                }
                Op::Move => self.write_both(state, n, [0, p.seen[0]], next),
                _ if p.ended => {}
                Op::SetFirst => {
                    let key = &state.keys[0];
                    if self.is_free(key, n) || self.without == Without::WriteHeedsLocks {
                        let mut to = state.clone();
                        to.keys[0].value = 2;
                        to.keys[0].writes += 1;
                        to.ops[n].ended = true;
                        next(format!("{n}: 0 is 2"), to);
                    }
                }
                Op::Get(k) => self.get(state, n, *k, next),
                Op::GetBoth => self.get_both(state, n, next),
                Op::KeyspaceScan => self.keyspace_scan(state, n, next),
            }
        }
        if state.elections_left > 0 {
            let mut to = state.clone();
            to.elections_left -= 1;
            to.keys[0].reserved = None;
            next("0 has a new leader".into(), to);
        }
    }

    fn broken(&self, state: &State) -> Option<String> {
        let ops = &state.ops[..self.ops.len()];
        if !ops.iter().all(|p| p.ended) || state.keys.iter().any(|key| key.lock.is_some()) {
            return None;
        }
        let happened = (0..ops.len()).filter(|n| !ops[*n].failed).collect();
        let values = state.keys.map(|key| key.value);
        let explained = self.explains(state, happened, [0, 0], values);
        (!explained).then(|| "no order explains the replies".into())
    }
}

impl Isolation {
    /// Whether some order of the operations `left` gives their replies and the last `values`.
    fn explains(&self, state: &State, left: Vec<usize>, now: [u8; 2], last: [u8; 2]) -> bool {
        if left.is_empty() {
            return now == last;
        }
        left.iter().any(|&n| {
            let p = &state.ops[n];
            // Nothing that ended before it began may follow.
            if left.iter().any(|other| p.after & 1 << other != 0) {
                return false;
            }
            let (fits, then) = match self.ops[n] {
                Op::SetBoth => (true, [1, 1]),
                Op::SetFirst => (true, [2, now[1]]),
                Op::Get(k) => (p.seen[0] == now[k], now),
                Op::GetBoth => (p.seen == now, now),
                Op::Move => (p.seen[0] == now[0], [0, now[0]]),
                Op::KeyspaceScan => (p.seen == now.map(|value| u8::from(value != 0)), now),
            };
            let rest = left.iter().copied().filter(|other| *other != n).collect();
            fits && self.explains(state, rest, then, last)
        })
    }
}

const STATES_MAX: usize = 20_000_000;

fn scenes() -> Vec<(Vec<Op>, bool, u8)> {
    use Op::*;
    vec![
        (vec![SetBoth, Get(0), Get(1)], true, 0),
        (vec![SetBoth, Get(1), Get(0), Get(1)], true, 0),
        (vec![SetBoth, SetFirst, GetBoth], false, 0),
        (vec![SetBoth, SetFirst, Get(0), Get(1)], true, 0),
        (vec![SetBoth, GetBoth, GetBoth], true, 0),
        (vec![SetFirst, Move, GetBoth], false, 1),
        (vec![SetBoth, Move, SetFirst], false, 1),
        (vec![SetBoth, KeyspaceScan, SetFirst], false, 1),
        (vec![SetFirst, Move, KeyspaceScan], false, 1),
    ]
}

#[test]
fn replies_have_an_order_in_real_time() {
    for (ops, chained, elections) in scenes() {
        let name = format!("{ops:?}");
        let without = Without::Nothing;
        let states = assert_safe(
            &Isolation {
                ops,
                chained,
                elections,
                without,
            },
            STATES_MAX,
        );
        println!("{name}: {states} states");
    }
}

#[test]
fn each_rule_is_needed() {
    use Op::*;
    for (without, ops, chained, elections) in [
        (
            Without::OptimisticReadFirst,
            vec![SetBoth, Get(0), Get(1)],
            true,
            0,
        ),
        (
            Without::HeldBeforeYes,
            vec![SetBoth, Get(0), Get(1)],
            true,
            0,
        ),
        (Without::Confirm, vec![SetBoth, GetBoth], false, 0),
        (
            Without::ConfirmHeedsLocks,
            vec![SetBoth, GetBoth, Get(0)],
            false,
            0,
        ),
        (
            Without::WriteHeedsLocks,
            vec![SetBoth, SetFirst, GetBoth],
            false,
            0,
        ),
        (Without::GapsHeld, vec![SetBoth, KeyspaceScan], false, 0),
        (Without::StepsCounted, vec![SetFirst, Move], false, 1),
    ] {
        let model = Isolation {
            ops,
            chained,
            elections,
            without,
        };
        let events = assert_broken(&model, STATES_MAX);
        println!("without {without:?}: broken after {events} events");
    }
}
