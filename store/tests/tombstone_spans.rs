//! Scans that skip tombstone spans. Each must show one state of the engine whatever is written meanwhile, and
//! cost only as much as the present records, not the removed ones.
//!
//! `STORAGE_SEEDS=n` runs n seeds instead of the default. A failure prints its seed.

#![allow(
    clippy::disallowed_methods,
    reason = "threads that race need real ones"
)]

use crate::storage_support;

use bytes::Bytes;
use rangekv_model::eval::Visitor;
use rangekv_store::engine::WriteBatch;
use rangekv_store::engine::tombstone_spans::{
    RecordCallback, RecordSource, TombstoneSpans, WriteInProgress,
};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::ControlFlow;
use std::rc::Rc;
use storage_support::{Rng, named, seeds};

/// Records and tombstones. Tombstones are never removed.
type Map = BTreeMap<Bytes, Option<Bytes>>;

/// Called between the steps of scans and writes.
type Between<'a> = &'a dyn Fn();

/// An engine that keeps its tombstones, and counts the ones that scans step over.
#[derive(Default)]
struct Engine {
    newest: RefCell<Rc<Map>>,
    tombstone_spans: TombstoneSpans,
    steps: Cell<u64>,
}

struct Newest<'a>(&'a Engine, Between<'a>);

struct Frozen<'a>(&'a Engine, Rc<Map>, Between<'a>);

impl RecordSource for Newest<'_> {
    fn walk(&self, start: &[u8], end: &[u8], reverse: bool, step: RecordCallback<'_>) {
        (self.1)();
        let newest = self.0.newest.borrow().clone();
        Frozen(self.0, newest, self.1).walk(start, end, reverse, step);
    }
}

impl RecordSource for Frozen<'_> {
    fn walk(&self, start: &[u8], end: &[u8], reverse: bool, step: RecordCallback<'_>) {
        let end = if end.is_empty() {
            Unbounded
        } else {
            Excluded(end)
        };
        let mut found = self.1.range::<[u8], _>((Included(start), end));
        let mut tombstones = 0;
        // Needed to find the first record.
        self.0.steps.set(self.0.steps.get() + 1);
        while let Some((key, value)) = if reverse {
            found.next_back()
        } else {
            found.next()
        } {
            self.0.steps.set(self.0.steps.get() + 1);
            let Some(value) = value else {
                tombstones += 1;
                continue;
            };
            (self.2)();
            if step(Some((key, value)), std::mem::take(&mut tombstones)).is_break() {
                return;
            }
        }
        (self.2)();
        let _ = step(None, tombstones);
    }
}

impl Engine {
    fn apply(&self, batch: &WriteBatch) {
        let mut newest = self.newest.borrow_mut();
        let newest = Rc::make_mut(&mut newest);
        for (key, value) in &batch.puts {
            newest.insert(key.clone(), value.clone());
        }
    }

    fn scan(
        &self,
        between: Between<'_>,
        bounds: (&[u8], &[u8]),
        reverse: bool,
        visit: Visitor<'_>,
    ) {
        let freeze = || {
            between();
            let frozen = Frozen(self, self.newest.borrow().clone(), between);
            between();
            frozen
        };
        let newest = Newest(self, between);
        self.tombstone_spans
            .scan(&newest, freeze, bounds, reverse, visit);
    }
}

/// Scans and writes whose steps alternate at random, on one thread. Each scan must show one of the states that existed
/// while it ran.
mod interleaved {
    use super::*;

    const KEYS: u64 = 1_000;

    type Found = Vec<(Bytes, Bytes)>;

    /// A write: begun, perhaps applied, and not ended.
    struct Write<'a> {
        batch: WriteBatch,
        applied: bool,
        _writing: WriteInProgress<'a>,
    }

    struct Run<'a> {
        engine: &'a Engine,
        rng: RefCell<Rng>,
        writes: RefCell<[Option<Write<'a>>; 2]>,
        /// All states since the beginning.
        history: RefCell<Vec<Rc<Map>>>,
        /// A snapshot, with its moment. Writes and other scans come after it.
        snapshot: RefCell<(u64, Rc<Map>)>,
        /// Running scans. Each runs between the steps of the one before.
        depth: Cell<u32>,
    }

    impl Run<'_> {
        fn below(&self, n: u64) -> u64 {
            self.rng.borrow_mut().below(n)
        }

        fn key(&self) -> Bytes {
            Bytes::copy_from_slice(&(self.below(KEYS) as u16).to_be_bytes())
        }

        fn write(&self) {
            let mut writes = self.writes.borrow_mut();
            let i = self.below(writes.len() as u64) as usize;
            match &mut writes[i] {
                None => {
                    let mut batch = WriteBatch::default();
                    for _ in 0..=self.below(3) {
                        let key = self.key();
                        match self.below(3) {
                            0 => batch.put(key, self.below(1 << 30).to_string()),
                            _ => batch.delete(key),
                        }
                    }
                    let newest = self.engine.newest.borrow();
                    let mut live = newest.iter().filter(|(_, value)| value.is_some());
                    if self.below(16) == 0 {
                        live.clone().for_each(|(key, _)| batch.delete(key.clone()));
                    }
                    // An existing record is removed, and a new one is added: a scan must find one of them.
                    if let Some((moved, value)) = live.next() {
                        batch.delete(moved.clone());
                        batch.put(self.key(), value.clone().unwrap());
                    }
                    let _writing = self.engine.tombstone_spans.writing(&batch, None);
                    writes[i] = Some(Write {
                        batch,
                        applied: false,
                        _writing,
                    });
                }
                Some(write) if !write.applied => {
                    write.applied = true;
                    self.engine.apply(&write.batch);
                    self.history
                        .borrow_mut()
                        .push(self.engine.newest.borrow().clone());
                }
                Some(_) => writes[i] = None,
            }
        }

        fn between(&self) {
            for _ in 0..self.below(6) {
                self.write();
            }
            if self.below(4) == 0 {
                // No write is under way, so the scan below learns at once.
                let mut writes = self.writes.borrow_mut();
                for write in writes
                    .iter_mut()
                    .filter(|write| matches!(write, Some(w) if w.applied))
                {
                    *write = None;
                }
            }
            if self.depth.get() < 3 && self.below(4) == 0 {
                self.scan();
            }
        }

        fn scan(&self) {
            self.depth.set(self.depth.get() + 1);
            let first_state = self.history.borrow().len() - 1;
            let of_snapshot = self.below(4) == 0;
            let (moment, snapshot) = self.snapshot.borrow().clone();
            let (a, b) = (self.key(), self.key());
            let (start, end) = match self.below(8) {
                0 => (a, Bytes::new()),
                1 => (Bytes::new(), a),
                _ => (a.clone().min(b.clone()), a.max(b)),
            };
            let reverse = self.below(2) == 0;
            let limit = self.below(6) as usize + 1;
            let mut found = Found::new();
            let visit = &mut |key: &[u8], value: &[u8]| {
                found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                if found.len() < limit {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            };
            let (between, bounds) = (&|| self.between(), (&start[..], &end[..]));
            if !end.is_empty() && start >= end {
                // An empty interval has no records.
            } else if of_snapshot {
                let frozen = Frozen(self.engine, snapshot.clone(), between);
                let tombstone_spans = &self.engine.tombstone_spans;
                tombstone_spans.scan_at(moment, &frozen, bounds, reverse, visit);
            } else {
                self.engine.scan(between, bounds, reverse, visit);
            }
            let inside = |key: &Bytes| *key >= start && (end.is_empty() || *key < end);
            let expected = |map: &Rc<Map>| -> Found {
                let live = map.iter().filter(|(key, _)| inside(key));
                let mut live: Found = live
                    .filter_map(|(k, v)| Some((k.clone(), v.clone()?)))
                    .collect();
                if reverse {
                    live.reverse();
                }
                live.truncate(limit);
                live
            };
            let history = self.history.borrow();
            let mut states = if of_snapshot {
                std::slice::from_ref(&snapshot).iter().map(expected)
            } else {
                history[first_state..].iter().map(expected)
            };
            assert!(
                states.any(|state| state == found),
                "{start:?}..{end:?}, reverse: {reverse}, snapshot: {of_snapshot}, at most {limit}: \
                 {found:?} was in no state"
            );
            drop(history);
            if self.below(8) == 0 {
                let moment = self.engine.tombstone_spans.moment();
                self.write();
                let newest = self.engine.newest.borrow().clone();
                *self.snapshot.borrow_mut() = (moment, newest);
            }
            self.depth.set(self.depth.get() - 1);
        }
    }

    #[test]
    fn a_scan_shows_one_state() {
        let mut steps = 0;
        for seed in seeds(15) {
            named(seed, || {
                let engine = Engine::default();
                let all =
                    (0..KEYS as u16).map(|key| (Bytes::copy_from_slice(&key.to_be_bytes()), None));
                *engine.newest.borrow_mut() = Rc::new(all.collect());
                let history = vec![engine.newest.borrow().clone()];
                let run = Run {
                    engine: &engine,
                    rng: RefCell::new(Rng::new(seed)),
                    writes: RefCell::default(),
                    snapshot: RefCell::new((0, history[0].clone())),
                    history: RefCell::new(history),
                    depth: Cell::default(),
                };
                for _ in 0..100 {
                    // Also scans without writes, which learn at once.
                    if run.below(2) == 0 {
                        run.between();
                    }
                    run.scan();
                }
                steps += engine.steps.get();
            });
        }
        println!("{steps} steps");
    }
}

#[test]
fn a_scan_from_the_very_beginning_ends_where_it_should() {
    let engine = Engine::default();
    let mut batch = WriteBatch::default();
    (0..1_000_u16).for_each(|i| batch.delete([&[5], &i.to_be_bytes()[..]].concat()));
    batch.put(vec![9], "last");
    cost::Subject::write(&engine, &batch);
    for (end, expected) in [(&[][..], 1), (&[7], 0), (&[], 1)] {
        for reverse in [false, true] {
            let mut found = 0;
            engine.scan(&|| (), (&[], end), reverse, &mut |_, _| {
                found += 1;
                ControlFlow::Continue(())
            });
            assert_eq!(found, expected, "before {end:?}, reverse: {reverse}");
        }
    }
}

/// Counts what a scan steps over after 100,000 elements and more have come and gone.
mod cost {
    use super::*;

    /// An engine whose steps can be counted.
    pub trait Subject {
        fn write(&self, batch: &WriteBatch);
        fn scan(&self, bounds: (&[u8], &[u8]), reverse: bool, visit: Visitor<'_>);
        /// Number of records and tombstones that scans have stepped over.
        fn steps(&self) -> u64;
    }

    impl Subject for Engine {
        fn write(&self, batch: &WriteBatch) {
            let _writing = self.tombstone_spans.writing(batch, None);
            self.apply(batch);
        }
        fn scan(&self, bounds: (&[u8], &[u8]), reverse: bool, visit: Visitor<'_>) {
            Engine::scan(self, &|| (), bounds, reverse, visit);
        }
        fn steps(&self) -> u64 {
            self.steps.get()
        }
    }

    /// An ordered collection, with other collections before and after it.
    struct Elements<'a>(&'a dyn Subject);

    const START: &[u8] = &[5];
    const END: &[u8] = &[6];

    fn key(place: u64) -> Vec<u8> {
        [START, &place.to_be_bytes()].concat()
    }

    impl Elements<'_> {
        fn add(&self, places: impl Iterator<Item = u64>) {
            let mut batch = WriteBatch::default();
            places.for_each(|place| batch.put(key(place), "element"));
            self.0.write(&batch);
        }

        fn remove(&self, keys: impl IntoIterator<Item = Bytes>) {
            let mut batch = WriteBatch::default();
            keys.into_iter().for_each(|key| batch.delete(key));
            self.0.write(&batch);
        }

        /// The first `limit` elements from `start` on, or the last ones.
        fn find(&self, start: &[u8], reverse: bool, limit: usize) -> Vec<Bytes> {
            let mut found = Vec::new();
            self.0.scan((start, END), reverse, &mut |key, _| {
                found.push(Bytes::copy_from_slice(key));
                if found.len() < limit {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            });
            found
        }

        fn pop(&self, start: &[u8], reverse: bool) {
            let found = self.find(start, reverse, 1);
            assert_eq!(found.len(), 1);
            self.remove(found);
        }
    }

    /// Repeats `operation`, and compares its steps at the end with those at the beginning.
    fn stays(subject: &dyn Subject, name: &str, times: u64, mut operation: impl FnMut(u64)) {
        const PART: u64 = 1_000;
        let mut part = |from: u64| {
            let before = subject.steps();
            (from..from + PART).for_each(&mut operation);
            (subject.steps() - before) as f64 / PART as f64
        };
        let first = part(0);
        let parts: Vec<f64> = (1..times / PART).map(|i| part(i * PART)).collect();
        let last = parts[parts.len() - 1];
        let most = parts.iter().copied().fold(0.0, f64::max);
        println!("{name}: {first} steps at first, {last} at the end, {most} at most");
        // A scan steps over up to 64 tombstones before they are worth remembering.
        assert!(
            most <= 1.5 * first + 64.0,
            "{name}: {first} steps, then {parts:?}"
        );
    }

    pub fn all(new: &dyn Fn() -> Box<dyn Subject>) {
        const QUEUED: u64 = 100_000;
        let run = |name: &str, present: u64, times: u64, operation: &dyn Fn(&Elements<'_>, u64)| {
            let subject = new();
            let elements = Elements(&*subject);
            elements.add(1_000_000..1_000_000 + present);
            let outside = |key: u8| WriteBatch {
                puts: vec![(vec![key].into(), Some("x".into()))],
                ..Default::default()
            };
            subject.write(&outside(4));
            subject.write(&outside(7));
            stays(&*subject, name, times, |i| operation(&elements, i));
        };
        run("from the front", QUEUED, QUEUED, &|e, _| {
            e.pop(START, false)
        });
        run("from the back", QUEUED, QUEUED, &|e, _| e.pop(START, true));
        run("from both ends", QUEUED, QUEUED, &|e, i| {
            e.pop(START, i % 2 == 0)
        });
        run("a queue", 100, 2 * QUEUED, &|e, i| {
            e.pop(START, false);
            e.add([1_000_100 + i].into_iter());
        });
        run("a stack", 100, 2 * QUEUED, &|e, i| {
            e.pop(START, true);
            e.add([1_000_099 + i].into_iter());
        });
        run("a window, counted", 5_000, QUEUED, &|e, i| {
            e.add([1_005_000 + i].into_iter());
            let mut first = e.find(START, false, 2);
            first.pop();
            e.remove(first);
            if i % 100 == 0 {
                assert_eq!(e.find(START, i % 200 == 0, usize::MAX).len(), 5_000);
            }
        });
        let rng = RefCell::new(Rng::new(1));
        let anywhere = |below: u64| rng.borrow_mut().below(below);
        run("jobs with priorities", 10, QUEUED, &|e, _| {
            e.add([anywhere(2_000_000)].into_iter());
            e.pop(START, false);
        });
        run("anyone", QUEUED, QUEUED - 10, &|e, _| {
            let start = key(1_000_000 + anywhere(QUEUED));
            match e.find(&start, false, 1).pop() {
                Some(key) => e.remove([key]),
                None => e.pop(START, false),
            }
        });
    }

    #[test]
    fn a_scan_costs_what_is_there() {
        all(&|| Box::<Engine>::default());
    }
}

#[cfg(feature = "rocks")]
mod rocks {
    use super::*;
    use rangekv_model::eval::View;
    use rangekv_store::engine::StateEngine;
    use rangekv_store::engine::rocks::{RocksConfig, RocksEngine};
    use rocksdb::perf::{PerfContext, PerfMetric};
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
    use std::time::{Duration, Instant};

    struct Counted {
        engine: RocksEngine,
        /// Each scan takes a snapshot, as a page of a query does.
        by_snapshots: bool,
        visited: Cell<u64>,
        _dir: tempfile::TempDir,
    }

    fn open() -> Counted {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path(), &RocksConfig::default()).unwrap();
        let visited = Cell::default();
        Counted {
            engine,
            by_snapshots: false,
            visited,
            _dir: dir,
        }
    }

    impl cost::Subject for Counted {
        fn write(&self, batch: &WriteBatch) {
            self.engine.write(batch);
        }
        fn scan(&self, (start, end): (&[u8], &[u8]), reverse: bool, visit: Visitor<'_>) {
            let visit = &mut |key: &[u8], value: &[u8]| {
                self.visited.set(self.visited.get() + 1);
                visit(key, value)
            };
            let snapshot = self.by_snapshots.then(|| self.engine.snapshot());
            let view = snapshot
                .as_deref()
                .map_or(&self.engine as &dyn View, |view| view);
            if reverse {
                view.scan_reverse(start, end, visit)
            } else {
                view.scan(start, end, visit)
            }
        }
        fn steps(&self) -> u64 {
            let counters = PerfContext::default();
            let skipped = counters.metric(PerfMetric::InternalDeleteSkippedCount)
                + counters.metric(PerfMetric::InternalKeySkippedCount);
            self.visited.get() + skipped
        }
    }

    #[test]
    fn a_scan_of_rocksdb_costs_what_is_there() {
        cost::all(&|| Box::new(open()));
    }

    #[test]
    fn a_scan_of_a_snapshot_costs_what_is_there() {
        let by_snapshots = true;
        cost::all(&|| {
            Box::new(Counted {
                by_snapshots,
                ..open()
            })
        });
    }

    /// The first megabytes come through the block cache, and the rest by another iterator.
    #[test]
    fn a_long_scan_of_a_snapshot_finds_each_record_once() {
        let counted = open();
        let keys: Vec<_> = (0..5_000_u16).map(|i| i.to_be_bytes().to_vec()).collect();
        let mut batch = WriteBatch::default();
        keys.iter()
            .for_each(|key| batch.put(key.clone(), vec![7; 1000]));
        counted.engine.write(&batch);
        let (mut forward, mut backward) = (Vec::new(), Vec::new());
        counted.engine.snapshot().scan(&[], &[], &mut |key, _| {
            forward.push(key.to_vec());
            ControlFlow::Continue(())
        });
        counted
            .engine
            .snapshot()
            .scan_reverse(&[], &[], &mut |key, _| {
                backward.insert(0, key.to_vec());
                ControlFlow::Continue(())
            });
        assert!(forward == keys && backward == keys);
    }

    #[test]
    fn a_snapshot_keeps_records_that_are_removed_later() {
        let counted = open();
        let engine = &counted.engine;
        let keys = || (0..1_000_u16).map(|i| [&[5], &i.to_be_bytes()[..]].concat());
        let (mut puts, mut deletes) = (WriteBatch::default(), WriteBatch::default());
        keys().for_each(|key| puts.put(key, "x"));
        keys().for_each(|key| deletes.delete(key));
        engine.write(&puts);
        let snapshot = engine.snapshot();
        engine.write(&deletes);
        let count = |view: &dyn View, reverse: bool| {
            let mut found = 0;
            let visit = &mut |_: &[u8], _: &[u8]| {
                found += 1;
                ControlFlow::Continue(())
            };
            if reverse {
                view.scan_reverse(&[5], &[6], visit)
            } else {
                view.scan(&[5], &[6], visit)
            }
            found
        };
        for reverse in [false, true] {
            assert_eq!(count(engine, reverse), 0);
            assert_eq!(count(&*snapshot, reverse), 1_000, "reverse: {reverse}");
        }
        engine.write(&puts);
        assert_eq!(count(engine, false), 1_000);
    }

    /// Records move about in a large tombstone span. Each move is one write, which removes the record in one
    /// place and puts it in another. Sometimes all are removed as a range, or replaced by an installation. A scan must
    /// find each record exactly once, and never in an older state than any scan has seen before.
    #[test]
    #[expect(clippy::too_many_lines, reason = "one story, step by step")]
    fn nobody_misses_a_record_that_is_there() {
        const PLACES: u64 = 2_000;
        const WANDERERS: usize = 3;
        let counted = open();
        let engine = &counted.engine;
        let key = |place: u64| Bytes::copy_from_slice(&[&[5], &place.to_be_bytes()[..]].concat());
        let mut batch = WriteBatch::default();
        (0..PLACES).for_each(|place| batch.put(key(place), "x"));
        (0..PLACES).for_each(|place| batch.delete(key(place)));
        engine.write(&batch);
        let value = |who: usize, moves: u64| [&[who as u8], &moves.to_be_bytes()[..]].concat();
        let mut places = [0; WANDERERS];
        let mut batch = WriteBatch::default();
        for (who, place) in places.iter_mut().enumerate() {
            *place = who as u64;
            batch.put(key(*place), value(who, 0));
        }
        engine.write(&batch);
        let seen: [AtomicU64; WANDERERS] = Default::default();
        let over = AtomicBool::new(false);
        let scans = AtomicU64::new(0);
        let check_scan = |rng: &mut Rng| {
            let least: Vec<u64> = seen
                .iter()
                .map(|moves| moves.load(Ordering::SeqCst))
                .collect();
            let mut found = Vec::new();
            let visit = &mut |_: &[u8], value: &[u8]| {
                found.push((
                    usize::from(value[0]),
                    u64::from_be_bytes(value[1..].try_into().unwrap()),
                ));
                ControlFlow::Continue(())
            };
            match rng.below(8) {
                0 => engine.snapshot().scan(&[5], &[6], visit),
                1..4 => engine.scan_reverse(&[5], &[6], visit),
                _ => engine.scan(&[5], &[6], visit),
            }
            found.sort();
            let who: Vec<usize> = found.iter().map(|&(who, _)| who).collect();
            assert_eq!(
                who,
                (0..WANDERERS).collect::<Vec<_>>(),
                "of {found:?}, at least {least:?}"
            );
            for (who, moves) in found {
                assert!(moves >= least[who], "{who}: {moves} after {}", least[who]);
                seen[who].fetch_max(moves, Ordering::SeqCst);
            }
            scans.fetch_add(1, Ordering::Relaxed);
        };
        let (over, check_scan) = (&over, &check_scan);
        std::thread::scope(|scope| {
            let readers: Vec<_> = (0..3)
                .map(|seed| {
                    scope.spawn(move || {
                        let mut rng = Rng::new(seed);
                        while !over.load(Ordering::Relaxed) {
                            check_scan(&mut rng);
                        }
                    })
                })
                .collect();
            let mut rng = Rng::new(99);
            let end = Instant::now() + Duration::from_secs(3);
            let (mut moves, mut installations) = (0, 0);
            while Instant::now() < end && readers.iter().all(|reader| !reader.is_finished()) {
                moves += 1;
                let mut batch = WriteBatch::default();
                places.iter().for_each(|place| batch.delete(key(*place)));
                let mut records = BTreeMap::new();
                for (who, place) in places.iter_mut().enumerate() {
                    // The place's remainder by 4 is the record's number, so no two records share a place.
                    *place = rng.below(PLACES / 4) * 4 + who as u64;
                    records.insert(key(*place), value(who, moves));
                }
                let all = (Bytes::from_static(&[5]), Bytes::from_static(&[6]));
                if rng.below(100) == 0 {
                    let mut stager = engine.stage().unwrap();
                    for (key, value) in &records {
                        stager.add(key, value).unwrap();
                    }
                    let staged = stager.finish().unwrap();
                    engine.install(&[all], staged, &WriteBatch::default());
                    // New tombstones, so that there is something to skip.
                    let free = (0..PLACES).filter(|place| !places.contains(place));
                    let mut batch = WriteBatch::default();
                    free.for_each(|place| batch.delete(key(place)));
                    engine.write(&batch);
                    installations += 1;
                    continue;
                }
                if rng.below(100) == 0 {
                    batch.puts.clear();
                    batch.delete_ranges.push(all);
                }
                for (key, value) in records {
                    batch.put(key, value);
                }
                engine.write(&batch);
                // Sometimes gives scans time to learn.
                if rng.below(4) == 0 {
                    check_scan(&mut rng);
                }
            }
            over.store(true, Ordering::Relaxed);
            let scans = scans.load(Ordering::Relaxed);
            println!("{moves} moves, {installations} installations, {scans} scans");
        });
    }
}
