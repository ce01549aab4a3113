//! Requests that wait until somebody writes a unit, for blocking commands.
//!
//! The answer says only that something was written. Whoever gets it tries again, like anybody else. So nothing depends on
//! an answer that is lost, and a leader keeps the requests in memory only. Each write wakes the request whose client has
//! waited longest for the unit. If that takes an element and leaves others, its own write wakes the next one. Requests may
//! stand in several [lines](Line) for a unit, as consumers of different groups of a stream do. Then one is woken in each.
//!
//! A woken client needs a round trip to take its element. Meanwhile the element is *promised*: a new request waits behind it, and is
//! woken by that client's write. So a client that pushes an element and then waits does not take it from those who were there before.
//!
//! A client may wait in several ranges. When one of them has woken it, its door [leaves](Parked::leave) the others. If one of
//! those has just woken it as well, it wakes the next client instead.
//!
//! A request waits for a second at most. Then its door asks again: the door may be gone, and the unit may have moved to
//! another range.

use super::{Lead, Waiter};
use crate::watch;
use bytes::Bytes;
use rangekv_model::eval::{Line, Parking, WOKEN};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A request waits so long, ns.
const WAITS_NS: u64 = 1_000_000_000;

/// All promises end once in so many ns. Their clients may be gone.
const PROMISES_NS: u64 = 500_000_000;

/// Requests that wait in one range, at most.
pub(super) const PARKED_MAX: usize = 1 << 16;

/// When the client began to wait, in ns, and a number that no other request has.
type Turn = (u64, u64);

/// A wait's name, for how many milliseconds its client has waited before, and its line.
pub(super) type Wait = (Bytes, u64, Line);

/// A request that waits.
struct Sleeper {
    waiter: Waiter,
    name: Bytes,
    units: Vec<u64>,
    line: Line,
}

/// The names of requests that were woken, with the unit and the line.
type Woken = BTreeMap<Bytes, (u64, Line)>;

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Parked {
    waiters: BTreeMap<Turn, Sleeper>,
    /// By the unit's hash and the line.
    units: BTreeMap<(u64, Line), BTreeSet<Turn>>,
    names: BTreeMap<Bytes, Turn>,
    /// When each request began to wait here. Some are answered.
    since_ns: VecDeque<(u64, Turn)>,
    /// `woken.1` has those of the second before.
    woken: (Woken, Woken),
    /// How many of the last writes in a row have woken somebody, by the unit's hash and the line. A promise ends with a write that
    /// wakes nobody, or after [`PROMISES_NS`].
    promises: BTreeMap<(u64, Line), u64>,
    promised_ns: u64,
    turned_ns: u64,
    last: u64,
}

impl Parked {
    /// Whether nobody waits, and nothing is promised.
    pub fn is_empty(&self) -> bool {
        self.waiters.is_empty() && self.promises.is_empty()
    }

    /// Takes in what an evaluation has asked for. Returns the wait, unless the request is to be answered now.
    pub fn decide(&mut self, parking: Parking) -> Option<Wait> {
        match parking {
            Parking::Leave(name) => {
                self.leave(&name);
                None
            }
            Parking::Wait {
                name,
                waited_ms,
                line,
                found,
            } => self
                .are_promised(&found, line)
                .then_some((name, waited_ms, line)),
        }
    }

    /// Whether clients of this line that have come before will take so many elements of these units.
    fn are_promised(&self, found: &[(Bytes, u64)], line: Line) -> bool {
        found.iter().all(|(unit, size)| {
            let place = (watch::hash(unit), line);
            let promised = self.promises.get(&place);
            promised.is_some_and(|count| count >= size || self.units.contains_key(&place))
        })
    }

    /// How many requests wait.
    pub fn len(&self) -> usize {
        self.waiters.len()
    }

    /// Lets a request wait for writes to units of these hashes. Its client has waited for `waited_ms` before.
    pub fn wait(
        &mut self,
        waiter: Waiter,
        (name, waited_ms, line): Wait,
        units: impl Iterator<Item = u64>,
        now_ns: u64,
    ) {
        self.last += 1;
        let began_ns = now_ns.saturating_sub(waited_ms.saturating_mul(1_000_000));
        let turn = (began_ns, self.last);
        let units: Vec<u64> = units.collect();
        for unit in &units {
            self.units.entry((*unit, line)).or_default().insert(turn);
        }
        self.names.insert(name.clone(), turn);
        self.since_ns.push_back((now_ns, turn));
        let sleeper = Sleeper {
            waiter,
            name,
            units,
            line,
        };
        self.waiters.insert(turn, sleeper);
    }

    fn take(&mut self, turn: Turn) -> Option<Sleeper> {
        let sleeper = self.waiters.remove(&turn)?;
        self.names.remove(&sleeper.name);
        for unit in &sleeper.units {
            let place = (*unit, sleeper.line);
            if let Some(queue) = self.units.get_mut(&place) {
                queue.remove(&turn);
                if queue.is_empty() {
                    self.units.remove(&place);
                }
            }
        }
        Some(sleeper)
    }

    /// These units are written: wakes all who read each, and the first of every other line.
    pub fn wake(&mut self, units: impl Iterator<Item = u64>) {
        for unit in units {
            let lines = (unit, Line::All)..=(unit, Line::One(u64::MAX));
            let promised = self.promises.range(lines.clone()).map(|(line, _)| *line);
            let waiting = self.units.range(lines).map(|(line, _)| *line);
            let lines: BTreeSet<_> = waiting.chain(promised).collect();
            lines.into_iter().for_each(|line| self.wake_line(line));
        }
        if self.waiters.is_empty() {
            self.woken = Default::default();
        }
    }

    /// Any unit may be written: wakes everybody.
    pub fn wake_all(&mut self) {
        for sleeper in std::mem::take(self).waiters.into_values() {
            sleeper.waiter.complete(Ok(WOKEN));
        }
    }

    fn wake_line(&mut self, place: (u64, Line)) {
        let (_, line) = place;
        let most = if line == Line::All { usize::MAX } else { 1 };
        let queue = self.units.get(&place).into_iter().flatten();
        let turns: Vec<Turn> = queue.take(most).copied().collect();
        if turns.is_empty() {
            self.promises.remove(&place);
        } else if line != Line::All {
            *self.promises.entry(place).or_default() += 1;
        }
        for turn in turns {
            let Some(sleeper) = self.take(turn) else {
                continue;
            };
            if line != Line::All {
                self.woken.0.insert(sleeper.name, place);
            }
            sleeper.waiter.complete(Ok(WOKEN));
        }
    }

    /// The client of this wait no longer needs an answer.
    pub fn leave(&mut self, name: &Bytes) {
        if let Some(sleeper) = self.names.get(name).copied().and_then(|at| self.take(at)) {
            sleeper.waiter.complete(Ok(Bytes::from_static(b":0\r\n")));
            return;
        }
        let woken = self.woken.0.remove(name);
        if let Some(place) = woken.or_else(|| self.woken.1.remove(name)) {
            self.wake_line(place);
        }
    }

    /// Answers the requests that have waited long enough.
    pub fn tick(&mut self, now_ns: u64) {
        while let Some((since_ns, turn)) = self.since_ns.front().copied() {
            if now_ns < since_ns + WAITS_NS {
                break;
            }
            self.since_ns.pop_front();
            if let Some(sleeper) = self.take(turn) {
                sleeper.waiter.complete(Ok(Bytes::from_static(b":0\r\n")));
            }
        }
        if now_ns >= self.promised_ns + PROMISES_NS || self.promises.is_empty() {
            self.promised_ns = now_ns;
            // Those who have waited behind a promise find out whether it was kept.
            let promised = std::mem::take(&mut self.promises).into_keys();
            promised.for_each(|place| self.wake_line(place));
            self.promises.clear();
        }
        if now_ns >= self.turned_ns + WAITS_NS {
            self.turned_ns = now_ns;
            self.woken.1 = std::mem::take(&mut self.woken.0);
        }
    }

    /// All requests.
    pub fn into_waiters(self) -> impl Iterator<Item = Waiter> {
        self.waiters.into_values().map(|sleeper| sleeper.waiter)
    }
}

impl Lead {
    /// Units of these hashes are written.
    pub(super) fn wake(&mut self, units: impl Iterator<Item = u64>) {
        // Most often nobody waits.
        if !self.parked.is_empty() {
            self.parked.wake(units);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use rangekv_proto::{Body, EvaluatorId, LaneTag, Mark, RangeId, ReplySink, Request, Response};
    use std::sync::Arc;

    /// The tokens of the requests that were answered, each with 1 if it was woken, else 0.
    #[derive(Default)]
    struct Answers(Mutex<Vec<(u64, u8)>>);

    impl ReplySink for Answers {
        fn complete(&self, token: u64, response: Response) {
            let is_woken = response.expect("an answer") == WOKEN;
            self.0.lock().push((token, is_woken.into()));
        }

        fn at_work(&self, _: u64) {}
    }

    const READS: Line = Line::All;
    const TAKES: Line = Line::One(0);
    const OTHER: Line = Line::One(1);

    struct World {
        parked: Parked,
        answers: Arc<Answers>,
    }

    impl World {
        fn wait(&mut self, token: u64, waited_ms: u64, line: Line, units: &[u64], now_ms: u64) {
            let request = Request {
                range: RangeId(2),
                version: 1,
                term: 1,
                mark: Mark::NONE,
                lane: LaneTag::NONE,
                body: Body::Command {
                    evaluator: EvaluatorId::REDIS,
                    read_only: true,
                    command: Bytes::new(),
                },
            };
            let waiter = Waiter {
                request,
                sink: self.answers.clone(),
                token,
                place: u64::MAX,
            };
            let how = (name(token), waited_ms, line);
            let units = units.iter().copied();
            self.parked.wait(waiter, how, units, now_ms * 1_000_000);
        }

        fn answers(&self) -> Vec<(u64, u8)> {
            std::mem::take(&mut self.answers.0.lock())
        }
    }

    fn name(token: u64) -> Bytes {
        token.to_string().into()
    }

    fn world() -> World {
        World {
            parked: Parked::default(),
            answers: Arc::default(),
        }
    }

    #[test]
    fn who_has_waited_longest_is_woken_first_and_readers_always() {
        let mut world = world();
        world.wait(1, 0, TAKES, &[7], 10_000);
        world.wait(2, 3_000, TAKES, &[7, 8], 10_100);
        world.wait(3, 0, READS, &[7], 10_200);
        world.wait(4, 9_000, READS, &[7], 10_300);
        world.wait(5, 0, OTHER, &[7], 10_400);
        world.wait(6, 0, OTHER, &[7], 10_500);
        world.parked.wake([7].into_iter());
        assert_eq!(world.answers(), [(4, 1), (3, 1), (2, 1), (5, 1)]);
        world.parked.wake([8].into_iter());
        assert_eq!(world.answers(), []);
        world.parked.wake([7].into_iter());
        assert_eq!(world.answers(), [(1, 1), (6, 1)]);
        world.parked.wake([7].into_iter());
        assert!(world.parked.is_empty() && world.parked.units.is_empty());
        assert!(world.parked.names.is_empty());
    }

    #[test]
    fn who_leaves_hands_on_what_it_was_woken_for() {
        let mut world = world();
        for token in [1, 2, 3] {
            world.wait(token, 0, TAKES, &[7], 0);
        }
        world.parked.leave(&name(2));
        assert_eq!(world.answers(), [(2, 0)]);
        world.parked.wake([7].into_iter());
        assert_eq!(world.answers(), [(1, 1)]);
        world.parked.leave(&name(1));
        assert_eq!(world.answers(), [(3, 1)], "the element is still there");
        world.parked.leave(&name(1));
        assert_eq!(world.answers(), []);
    }

    #[test]
    fn a_new_client_waits_behind_those_who_were_woken() {
        let (mut world, unit) = (world(), Bytes::from("q"));
        let hash = watch::hash(&unit);
        let waits = |world: &World, size| world.parked.are_promised(&[(unit.clone(), size)], TAKES);
        assert!(!waits(&world, 1));
        world.wait(1, 0, TAKES, &[hash], 0);
        world.wait(2, 0, TAKES, &[hash], 0);
        world.parked.wake([hash].into_iter());
        assert!(
            waits(&world, 1) && waits(&world, 5),
            "the second is before it"
        );
        world.parked.wake([hash].into_iter());
        assert!(waits(&world, 2) && !waits(&world, 3));
        world.wait(3, 0, TAKES, &[hash], 0);
        // Neither takes its element.
        world.parked.tick(PROMISES_NS);
        assert_eq!(world.answers(), [(1, 1), (2, 1), (3, 1)]);
        assert!(!waits(&world, 1));
    }

    #[test]
    fn a_wait_ends_after_a_second() {
        let mut world = world();
        world.wait(1, 5_000, TAKES, &[7], 10_000);
        world.wait(2, 0, TAKES, &[7], 10_500);
        world.parked.tick(10_999 * 1_000_000);
        assert_eq!(world.answers(), []);
        world.parked.tick(11_000 * 1_000_000);
        assert_eq!(world.answers(), [(1, 0)]);
        world.parked.wake([7].into_iter());
        world.parked.tick(12_000 * 1_000_000);
        assert_eq!(world.answers(), [(2, 1)]);
    }
}
