//! Reads on callers' own threads, while the worker writes, and while it loses the lead.

use crate::consistent_read::{SeqlockTable, SeqlockWriteGuard};
use crate::engine::{Snapshot, SnapshotStager, StagedSnapshot, StateEngine, WriteBatch};
use crate::event::ClockReading;
use crate::reader::LocalReader;
use crate::shared::{SharedRangeState, StoreShared};
use crate::sync::{AtomicU64, explore};
use crate::worker::Evaluators;
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn, View, Visitor};
use rangekv_proto::internal::Reads;
use rangekv_proto::internal::reads::Read;
use rangekv_proto::{Epoch, EvaluatorId, RangeDescriptor, RangeId};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const RANGE: RangeId = RangeId(2);
const NOW: ClockReading = ClockReading {
    mono_ns: 1,
    wall_ms: 1,
};
/// Two lock keys with two records each.
const KEYS: [&[u8]; 4] = [b"a0", b"a1", b"b0", b"b1"];
/// The value of a record of which the rest is not written yet.
const PART: u8 = 9;

/// The values of [`KEYS`]. A thread sees the newest only if it has heard of it in another way: no engine may promise
/// less.
#[derive(Default)]
struct Engine(AtomicU64);

#[derive(Clone, Copy)]
struct State([u8; 4]);

impl Engine {
    fn show(&self, values: [u8; 4]) {
        let values = u32::from_be_bytes(values);
        self.0.store(values.into(), Ordering::Release);
    }

    fn state(&self) -> State {
        let values = self.0.load(Ordering::Acquire) as u32;
        State(values.to_be_bytes())
    }
}

fn place(key: &[u8]) -> usize {
    let place = KEYS.iter().position(|known| *known == key);
    place.expect("a known key")
}

impl View for State {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        Some(Bytes::copy_from_slice(&[self.0[place(key)]]))
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        for (key, value) in KEYS.iter().zip(self.0) {
            if (start..end).contains(key) && visit(key, &[value]).is_break() {
                return;
            }
        }
    }

    fn scan_reverse(&self, _: &[u8], _: &[u8], _: Visitor<'_>) {
        unreachable!("the model scans forwards");
    }
}

impl View for Engine {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.state().get(key)
    }
    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.state().scan(start, end, visit);
    }
    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.state().scan_reverse(start, end, visit);
    }
}

/// Readers use nothing but [`snapshot`](StateEngine::snapshot).
impl StateEngine for Engine {
    fn snapshot(&self) -> Snapshot {
        Arc::new(self.state())
    }
    fn write(&self, _: &WriteBatch) {
        unreachable!()
    }
    fn get_durable(&self, _: &[u8]) -> Option<Bytes> {
        unreachable!()
    }
    fn durable_generation(&self) -> u64 {
        unreachable!()
    }
    fn flush(&self) {
        unreachable!()
    }
    fn flush_in_background(&self) {
        unreachable!()
    }
    fn stage(&self) -> std::io::Result<Box<dyn SnapshotStager>> {
        unreachable!()
    }
    fn install(&self, _: &[(Bytes, Bytes)], _: Box<dyn StagedSnapshot>, _: &WriteBatch) {
        unreachable!()
    }
    fn approximate_size(&self, _: &[u8], _: &[u8]) -> u64 {
        unreachable!()
    }
}

/// A command names the records to get, by their places in [`KEYS`], or the end of a scan. At any moment the records of a
/// lock key are equal. So are the lock keys, except that the second one changes alone to even values. The reply is a value, and
/// the end of the range.
struct Model;

impl Evaluator for Model {
    fn evaluate(&self, context: &EvalContext<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes {
        let mut read = [None; 4];
        match command[0] {
            b'a'.. => txn.scan(b"a", command, &mut |key, value| {
                read[place(key)] = Some(value[0]);
                ControlFlow::Continue(())
            }),
            _ => {
                for i in command {
                    let value = txn.get(KEYS[usize::from(*i)]);
                    read[usize::from(*i)] = value.map(|value| value[0]);
                }
            }
        }
        let [a0, a1, b0, b1] = read;
        let equal = |one: Option<u8>, other: Option<u8>| {
            one.zip(other).is_none_or(|(one, other)| one == other)
        };
        let ahead = a0.zip(b0).is_some_and(|(a, b)| b == a + 1 && b % 2 == 0);
        let one_moment = equal(a0, a1) && equal(b0, b1) && (equal(a0, b0) || ahead);
        assert!(one_moment, "{command:?} has read {read:?}");
        let value = read.into_iter().flatten().next();
        [&[value.expect("a record")], context.end].concat().into()
    }

    fn split_key(&self, _: &[u8], _: &[u8], _: &[u8]) -> Option<Bytes> {
        None
    }

    fn lock_key<'k>(&self, record: &'k [u8]) -> &'k [u8] {
        &record[..1]
    }
}

struct Store {
    engine: Arc<Engine>,
    shared: Arc<StoreShared>,
    cell: Arc<SharedRangeState>,
    reader: LocalReader,
    /// The newest value that a client knows to be written.
    known: AtomicU64,
}

impl Store {
    /// A store that leads its range.
    fn new() -> Arc<Self> {
        let (engine, shared) = (Arc::<Engine>::default(), Arc::<StoreShared>::default());
        let cell = shared.cell_or_insert(RANGE);
        let evaluators = Evaluators::new([(EvaluatorId::REDIS, Arc::new(Model) as _)]);
        let store = Store {
            reader: LocalReader::new(shared.clone(), engine.clone(), evaluators),
            engine,
            shared,
            cell,
            known: AtomicU64::new(0),
        };
        store.resize(1, b"z");
        store.cell.extend_lease(100);
        // Loom's atomics need a first use.
        store.write(0);
        drop(store.hold());
        store.read(&[0, 2]).expect("nobody else is there");
        Arc::new(store)
    }

    fn resize(&self, version: u64, end: &'static [u8]) {
        let descriptor = RangeDescriptor {
            id: RANGE,
            end: Bytes::from_static(end),
            epoch: Epoch {
                conf_version: 1,
                version,
            },
            ..Default::default()
        };
        self.cell.set_route(&descriptor, None);
    }

    fn marks() -> Vec<u16> {
        vec![SeqlockTable::of(b"a"), SeqlockTable::of(b"b")]
    }

    fn hold(&self) -> SeqlockWriteGuard {
        SeqlockWriteGuard::new(&self.shared.marks, Self::marks())
    }

    fn write(&self, value: u8) {
        let write = || self.engine.show([value; 4]);
        self.shared.marks.during(&mut Self::marks(), write);
        self.known.store(value.into(), Ordering::Release);
    }

    /// The value that a command has found, and the end of its range.
    fn read(&self, command: &'static [u8]) -> Option<(u8, Bytes)> {
        let command = Bytes::from_static(command);
        let known = self.known.load(Ordering::Acquire);
        let read = self
            .reader
            .begin(RANGE, 1, EvaluatorId::REDIS, &command, NOW);
        let mut reply = read?.validate(NOW)?;
        let value = reply.split_to(1)[0];
        assert!(
            u64::from(value) >= known,
            "{value}, though {known} was known"
        );
        Some((value, reply))
    }
}

/// Lets `work` run beside a read, for each kind of read.
fn beside_reads(work: fn(&Store)) {
    const LOCK_KEY: &[u8] = b"a~";
    const ALL: &[u8] = b"c";
    for command in [&[0][..], &[0, 1, 2, 3], LOCK_KEY, ALL] {
        explore(move || {
            let store = Store::new();
            let worker = store.clone();
            let worker = loom::thread::spawn(move || work(&worker));
            if let Some((value, _)) = store.read(command) {
                assert_ne!(value, PART, "{command:?}");
            }
            worker.join().unwrap();
        });
    }
}

#[test]
fn a_batch_is_seen_as_a_whole() {
    beside_reads(|store| {
        store.write(1);
        let write = || store.engine.show([1, 1, 2, 2]);
        store
            .shared
            .marks
            .during(&mut vec![SeqlockTable::of(b"b")], write);
    });
}

#[test]
fn a_write_in_chunks_is_seen_as_a_whole() {
    beside_reads(|store| {
        let hold = store.hold();
        store.engine.show([1, 0, 0, 0]);
        store.engine.show([1; 4]);
        drop(hold);
    });
}

/// The store loses the lead, and another one acknowledges a write. A snapshot brings it here, and this store leads again.
#[test]
fn nothing_is_read_of_what_another_leader_writes() {
    beside_reads(|store| {
        store.cell.clear_lease();
        store.known.store(1, Ordering::Release);
        store.engine.show([PART, 0, 0, 0]);
        store.engine.show([1; 4]);
        store.cell.extend_lease(200);
    });
}

#[test]
fn a_command_is_evaluated_within_the_bounds_it_was_sent_for() {
    explore(|| {
        let store = Store::new();
        let worker = store.clone();
        let worker = loom::thread::spawn(move || worker.resize(2, b"b"));
        if let Some((_, end)) = store.read(&[0]) {
            assert_eq!(end, "z");
        }
        worker.join().unwrap();
    });
}

/// stamped-when-visible. A gateway hears a stamp, and asks later. A reply that has been true since that stamp was true in between.
#[test]
fn a_reply_has_been_true_since_its_stamp() {
    let writes: [fn(&Store); 3] = [
        |store| store.write(1),
        |store| {
            let _hold = store.hold();
            store.engine.show([1; 4]);
        },
        |store| {
            store.cell.clear_lease();
            store.engine.show([1; 4]);
            store.cell.extend_lease(200);
        },
    ];
    for write in writes {
        explore(move || {
            let store = Store::new();
            let read = Read {
                range: RANGE.0,
                version: 1,
                command: Bytes::from_static(&[0]),
            };
            let reads = Reads {
                evaluator: EvaluatorId::REDIS.0.into(),
                reads: vec![read],
            };
            let read = || store.reader.read_ranges(&reads, NOW, || NOW.mono_ns);
            let worker = store.clone();
            let worker = loom::thread::spawn(move || write(&worker));
            let heard = store.shared.marks.changes.load(Ordering::Acquire);
            let between = store.engine.state().0[0];
            if let Some(reply) = read().filter(|it| it.true_since <= heard) {
                assert_eq!(reply.replies[0][0], between);
            }
            worker.join().unwrap();
            let reply = read().expect("nobody else is there");
            assert!(reply.true_since <= reply.began);
        });
    }
}
