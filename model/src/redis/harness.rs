//! A range for tests: a map in memory, and a clock that the test sets.

use super::codec::{encode_command, Protocol};
use super::{keys, RedisModel};
use crate::eval::{Clearing, Context, Evaluator, Txn, View, Visitor};
use bytes::Bytes;
use rangekv_proto::ClusterVersion;
use std::cell::Cell;
use std::collections::BTreeMap;

/// Evaluates commands on database 0 in RESP2, and applies their writes.
pub(crate) struct Keyspace {
    pub records: BTreeMap<Bytes, Bytes>,
    pub now_ms: u64,
    pub seed: u64,
    /// The range's bounds.
    pub start: Bytes,
    pub end: Bytes,
    pub db: u8,
    /// The version that all nodes understand.
    pub cluster: ClusterVersion,
    /// Whether the disk has room.
    pub has_room: bool,
    /// Steps after which a command is given up.
    pub steps: u64,
    /// What others want to know, see [`Txn::with_wishes`].
    pub wishes: u32,
    /// The notes of all commands so far.
    pub notes: Vec<u8>,
    /// From how many records on spans are cleared, see [`Txn::with_clearing`].
    pub clears_from: Option<usize>,
    /// See [`Clearing::is_later`].
    pub clears_later: bool,
    /// Units that others hold, in order.
    pub held: Vec<Bytes>,
    /// How many spans were cleared so far.
    pub cleared: usize,
    /// How many records the last command read by key.
    pub reads: usize,
    /// How many records the last command wrote or removed.
    pub writes: usize,
}

impl Keyspace {
    pub fn new() -> Self {
        Keyspace {
            records: BTreeMap::new(),
            now_ms: 1_000_000,
            seed: 0,
            start: keys::slot_start(0),
            end: keys::slot_start(keys::SLOTS),
            db: 0,
            cluster: ClusterVersion::TRANSACTIONS,
            has_room: true,
            steps: u64::MAX,
            wishes: 0,
            notes: Vec::new(),
            clears_from: None,
            clears_later: false,
            held: Vec::new(),
            cleared: 0,
            reads: 0,
            writes: 0,
        }
    }

    /// Runs a command whose arguments contain no spaces; line ends in the reply are spaces.
    pub fn run(&mut self, line: &str) -> String {
        let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
        String::from_utf8_lossy(&self.run_args(&args)).replace("\r\n", " ")
    }

    pub fn run_args(&mut self, args: &[Bytes]) -> Bytes {
        let view = Counting {
            below: &self.records,
            reads: Cell::new(0),
        };
        let held = |from: &[u8]| self.held.iter().find(|unit| &unit[..] >= from).cloned();
        let clearing = self.clears_from.map(|records_min| Clearing {
            records_min,
            held: &held,
            is_later: self.clears_later,
        });
        let mut txn = Txn::new(&view)
            .with_clearing(clearing)
            .with_room(self.has_room)
            .with_steps(self.steps)
            .with_wishes(self.wishes);
        let context = Context {
            now_ms: self.now_ms,
            latest_ms: self.now_ms,
            seed: self.seed,
            start: &self.start,
            end: &self.end,
            cluster: self.cluster,
        };
        let command = encode_command(Protocol::Resp2, self.db, args);
        let reply = RedisModel.evaluate(&context, &command, &mut txn);
        let notes = txn.take_notes();
        let cleared = txn.take_cleared();
        let writes = txn.into_writes();
        self.notes.extend(notes);
        self.seed = self.seed.wrapping_add(1);
        self.reads = view.reads.get();
        self.writes = writes.len();
        self.cleared += cleared.len();
        for (start, end) in cleared {
            assert!(start < end && writes.is_empty(), "{start:?} {end:?}");
            assert!(!self.held.iter().any(|unit| start <= *unit && *unit < end));
            self.records.retain(|key, _| *key < start || *key >= end);
        }
        for (key, record) in writes {
            match record {
                Some(record) => self.records.insert(key, record),
                None => self.records.remove(&key),
            };
        }
        reply
    }
}

struct Counting<'a> {
    below: &'a BTreeMap<Bytes, Bytes>,
    reads: Cell<usize>,
}

impl View for Counting<'_> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.reads.set(self.reads.get() + 1);
        View::get(self.below, key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.below.scan(start, end, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.below.scan_reverse(start, end, visit);
    }
}
