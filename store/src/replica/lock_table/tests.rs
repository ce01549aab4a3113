//! Tests of who waits for whom.

use super::*;
use proptest::prelude::*;
use rangekv_proto::StoreId;

fn attempt(number: u64) -> Attempt {
    Attempt {
        store: StoreId(1),
        boot: 7,
        number,
    }
}

fn lock_key(name: &'static str) -> Bytes {
    Bytes::from_static(name.as_bytes())
}

fn touched(lock_keys: &[(&'static str, LockAccess)]) -> AccessSet {
    AccessSet {
        lock_keys: lock_keys
            .iter()
            .map(|(name, how)| (lock_key(name), *how))
            .collect(),
        spans: Vec::new(),
    }
}

use LockAccess::{Read, Write};

struct Table(LockTable<&'static str>);

impl Table {
    /// Whether a new request may go on; otherwise it waits.
    fn ask(&mut self, name: &'static str, who: LockRequester, touched: AccessSet) -> bool {
        let is_free = self.0.obstacle(who, &touched, NEW).is_none();
        if !is_free {
            self.0.wait(name, who, NEW, touched, false, 0);
        }
        is_free
    }

    /// Gives all turns. Each request ends at once.
    fn turns(&mut self) -> Vec<&'static str> {
        let mut names = Vec::new();
        while let Some(turn) = self.0.next_turn(true) {
            names.push(turn.request);
            self.0.end_turn(turn.place);
        }
        names
    }

    fn lock(&mut self, name: &'static str, by: u64, how: LockMode) {
        self.0
            .hold(lock_key(name), LockHolder::Attempt(attempt(by)), how);
    }

    fn unlock(&mut self, name: &'static str, by: u64) {
        let by = LockHolder::Attempt(attempt(by));
        self.0.release(by, [&lock_key(name)]);
    }
}

#[test]
fn holds_stop_those_whom_they_concern() {
    let other = LockRequester::Attempt(attempt(2));
    for (how, lets) in [
        (LockMode::Shared, [true, false, true, false]),
        (LockMode::Reserved, [true, false, false, false]),
        (LockMode::Exclusive, [false, false, false, false]),
    ] {
        let mut table = Table(LockTable::default());
        table.lock("a", 1, how);
        let asked = [LockRequester::Command, other].map(|who| {
            [Read, Write].map(|access| {
                let touched = touched(&[("a", access)]);
                table.0.obstacle(who, &touched, NEW).is_none()
            })
        });
        assert_eq!(asked.concat(), lets, "{how:?}");
        let own = LockRequester::Attempt(attempt(1));
        assert_eq!(table.0.obstacle(own, &touched(&[("a", Write)]), NEW), None);
        table.unlock("a", 1);
        assert!(table.0.is_empty());
    }
}

#[test]
fn turns_come_in_the_order_of_arrival() {
    let mut table = Table(LockTable::default());
    table.lock("a", 1, LockMode::Exclusive);
    assert!(!table.ask("get a", LockRequester::Command, touched(&[("a", Read)])));
    assert!(!table.ask(
        "set a b",
        LockRequester::Command,
        touched(&[("a", Write), ("b", Write)])
    ));
    // It touches nothing that is held, but comes behind a request that does.
    assert!(!table.ask("get b", LockRequester::Command, touched(&[("b", Read)])));
    assert!(table.ask("get c", LockRequester::Command, touched(&[("c", Read)])));
    assert!(!table.0.has_turns(true));
    table.unlock("a", 1);
    assert_eq!(table.turns(), ["get a", "set a b", "get b"]);
    assert!(table.0.is_empty());
}

#[test]
fn a_request_times_out_only_when_its_queue_stands_still() {
    let mut table = Table(LockTable::default());
    table.lock("a", 0, LockMode::Exclusive);
    for by in 1..=5 {
        table.ask(
            "ahead",
            LockRequester::Attempt(attempt(by)),
            touched(&[("a", Write)]),
        );
    }
    table.ask("last", LockRequester::Command, touched(&[("a", Write)]));
    for by in 0..5 {
        assert!(table.0.take_timed_out(9 * by, |_| 10).is_empty());
        table.unlock("a", by);
        let turn = table.0.next_turn(true).expect("it is free");
        table.lock("a", by + 1, LockMode::Exclusive);
        table.0.end_turn(turn.place);
    }
    assert!(table.0.take_timed_out(45, |_| 10).is_empty());
    assert!(table.0.take_timed_out(54, |_| 10).is_empty());
    assert_eq!(
        table.0.take_timed_out(55, |_| 10),
        [("last", lock_key("a"))]
    );
}

#[test]
fn a_request_that_needs_more_on_its_turn_keeps_its_place() {
    let mut table = Table(LockTable::default());
    table.lock("a", 1, LockMode::Exclusive);
    table.lock("z", 2, LockMode::Exclusive);
    table.ask("first", LockRequester::Command, touched(&[("a", Write)]));
    table.ask("second", LockRequester::Command, touched(&[("a", Write)]));
    table.unlock("a", 1);
    let turn = table.0.next_turn(true).expect("it is free");
    assert_eq!(turn.request, "first");
    // This time it finds a key of `z`.
    let more = touched(&[("z", Read)]);
    table
        .0
        .wait("first", LockRequester::Command, turn.place, more, false, 0);
    table.0.end_turn(turn.place);
    assert_eq!(table.turns(), [""; 0]);
    table.unlock("z", 2);
    assert_eq!(table.turns(), ["first", "second"]);
    assert!(table.0.is_empty());
}

#[test]
fn keyspace_scans_wait_for_the_locks_that_they_find_and_hold_nobody_up() {
    let mut table = Table(LockTable::default());
    table.lock("b", 1, LockMode::Exclusive);
    table.lock("c", 2, LockMode::Reserved);
    table.lock("x", 3, LockMode::Exclusive);
    let keyspace_scan = AccessSet {
        spans: vec![(lock_key("a"), lock_key("m"))],
        ..AccessSet::default()
    };
    assert!(!table.ask("scan", LockRequester::Command, keyspace_scan));
    table.lock("d", 4, LockMode::Exclusive);
    assert!(table.ask("set e", LockRequester::Command, touched(&[("e", Write)])));
    table.unlock("b", 1);
    assert_eq!(table.turns(), ["scan"]);
}

#[test]
fn nobody_writes_where_a_transaction_has_scanned() {
    let mut table = Table(LockTable::default());
    let (scanner, other) = (attempt(1), LockRequester::Attempt(attempt(2)));
    // Its pages follow each other.
    table.0.close((lock_key("b"), lock_key("d")), scanner);
    table.0.close((lock_key("d"), lock_key("m")), scanner);
    assert_eq!(table.0.closed.len(), 1);
    for (name, who, access, lets) in [
        ("a", LockRequester::Command, Write, true),
        ("b", LockRequester::Command, Write, false),
        ("e", other, Write, false),
        ("e", LockRequester::Attempt(scanner), Write, true),
        ("e", other, Read, true),
        ("m", other, Write, true),
    ] {
        let touched = touched(&[(name, access)]);
        let obstacle = table.0.obstacle(who, &touched, NEW);
        assert_eq!(obstacle.is_none(), lets, "{name} {who:?}");
    }
    assert!(!table.ask("set c", LockRequester::Command, touched(&[("c", Write)])));
    assert!(!table.ask("get c", LockRequester::Command, touched(&[("c", Read)])));
    assert_eq!(table.0.shut_out_since(scanner), Some(0));
    let taken = table.0.waits_for_transaction(1).cloned();
    assert_eq!(taken, Some(lock_key("b")));
    table.0.open(attempt(3));
    assert_eq!(table.turns(), [""; 0]);
    table.0.open(scanner);
    assert_eq!(table.turns(), ["set c", "get c"]);
    assert!(table.0.is_empty());
}

#[test]
fn a_scanning_transaction_meets_who_may_write() {
    let mut table = Table(LockTable::default());
    let keyspace_scan = AccessSet {
        spans: vec![(lock_key("a"), lock_key("m"))],
        ..AccessSet::default()
    };
    let mut is_free = |how| {
        table.lock("b", 1, how);
        let own = table
            .0
            .obstacle(LockRequester::Attempt(attempt(1)), &keyspace_scan, NEW);
        assert_eq!(own, None);
        let other = LockRequester::Attempt(attempt(2));
        table.0.obstacle(other, &keyspace_scan, NEW).is_none()
    };
    assert!(is_free(LockMode::Shared));
    assert!(!is_free(LockMode::Reserved));
    assert!(!is_free(LockMode::Exclusive));
}

#[test]
fn who_waits_too_long_for_a_transaction_is_found() {
    let mut table = Table(LockTable::default());
    table.lock("a", 1, LockMode::Exclusive);
    let long = LockHolder::Evaluation(1);
    table.0.hold(lock_key("b"), long, LockMode::Exclusive);
    table.ask("a", LockRequester::Command, touched(&[("a", Write)]));
    table.ask("behind a", LockRequester::Command, touched(&[("a", Read)]));
    table.ask("b", LockRequester::Command, touched(&[("b", Write)]));
    let behind: Vec<_> = table.0.requests().copied().collect();
    assert_eq!(behind, ["a", "behind a", "b"]);
    assert_eq!(table.0.awaited_since(&lock_key("a")), Some(0));
    let taken = table.0.take_timed_out(0, |_| 0);
    assert_eq!(taken, [("a", lock_key("a")), ("behind a", lock_key("a"))]);
    assert_eq!(table.0.waiting(), 1);
}

#[test]
fn who_waits_again_hides_nobody_who_waits_too_long() {
    let mut table = Table(LockTable::default());
    let early = table.0.next_place();
    table.lock("a", 1, LockMode::Exclusive);
    table.ask("late", LockRequester::Command, touched(&[("a", Write)]));
    let again = touched(&[("a", Write)]);
    table
        .0
        .wait("early", LockRequester::Command, early, again, true, 10);
    assert_eq!(table.0.take_timed_out(9, |_| 0), [("late", lock_key("a"))]);
    assert_eq!(
        table.0.take_timed_out(10, |_| 0),
        [("early", lock_key("a"))]
    );
}

/// What happens next in a random run.
#[derive(Clone, Debug)]
enum Event {
    /// A request for these lock keys arrives. Some requests hold them for a while.
    Arrive(Vec<(usize, bool)>, bool),
    /// One of the holders ends.
    End(usize),
}

const LOCK_KEYS: [&str; 4] = ["a", "b", "c", "d"];

fn event() -> impl Strategy<Value = Event> {
    let lock_keys = proptest::collection::vec((0..LOCK_KEYS.len(), any::<bool>()), 1..4);
    prop_oneof![
        3 => (lock_keys, any::<bool>()).prop_map(|(lock_keys, holds)| Event::Arrive(lock_keys, holds)),
        2 => (0..8usize).prop_map(Event::End),
    ]
}

/// A request: number, lock keys, and whether it holds them afterwards.
type Asked = (u64, Vec<(usize, bool)>, bool);

#[derive(Default)]
struct Run {
    table: LockTable<Asked>,
    holding: Vec<Asked>,
    /// Numbers of the requests that were carried out, by lock key.
    done: [Vec<(u64, bool)>; LOCK_KEYS.len()],
}

impl Run {
    fn touched(lock_keys: &[(usize, bool)]) -> AccessSet {
        let mut touched = AccessSet::default();
        for (at, writes) in lock_keys {
            touched.add(lock_key(LOCK_KEYS[*at]), if *writes { Write } else { Read });
        }
        touched
    }

    fn carry_out(&mut self, asked: Asked) {
        let (number, lock_keys, holds) = &asked;
        for (at, writes) in lock_keys {
            for (other, held, _) in &self.holding {
                let clash = held.iter().any(|(u, w)| u == at && (*w || *writes));
                assert!(!clash, "{number} and {other} use {at}");
            }
            self.done[*at].push((*number, *writes));
        }
        if *holds {
            for (lock_key, access) in Self::touched(lock_keys).lock_keys {
                let how = match access {
                    Read => LockMode::Shared,
                    Write => LockMode::Exclusive,
                };
                self.table
                    .hold(lock_key, LockHolder::Evaluation(*number), how);
            }
            self.holding.push(asked);
        }
    }

    fn turns(&mut self) {
        while let Some(turn) = self.table.next_turn(true) {
            self.carry_out(turn.request);
            self.table.end_turn(turn.place);
        }
    }

    fn end(&mut self, at: usize) {
        let (number, lock_keys, _) = self.holding.remove(at);
        let lock_keys = Self::touched(&lock_keys).lock_keys;
        self.table
            .release(LockHolder::Evaluation(number), lock_keys.keys());
        self.turns();
    }
}

proptest! {
    #[test]
    fn everybody_gets_a_turn_in_order(events in proptest::collection::vec(event(), 1..60)) {
        let mut run = Run::default();
        let mut number = 0;
        for event in events {
            match event {
                Event::Arrive(lock_keys, holds) => {
                    number += 1;
                    let touched = Run::touched(&lock_keys);
                    let asked = (number, lock_keys, holds);
                    match run.table.obstacle(LockRequester::Command, &touched, NEW) {
                        None => run.carry_out(asked),
                        Some(_) => {
                            run.table.wait(asked, LockRequester::Command, NEW, touched, false, 0)
                        }
                    }
                }
                Event::End(at) if at < run.holding.len() => run.end(at),
                Event::End(_) => {}
            }
        }
        while !run.holding.is_empty() {
            run.end(0);
        }
        prop_assert!(run.table.is_empty(), "{:?}", run.table);
        for done in run.done {
            // Reads may change places with reads only.
            for (at, (number, writes)) in done.iter().enumerate() {
                for (later, other) in &done[at + 1..] {
                    prop_assert!(number <= later || !writes && !other);
                }
            }
        }
    }
}
