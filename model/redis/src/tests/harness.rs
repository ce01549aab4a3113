//! A range for tests: a map in memory, and a clock that the test sets.

use crate::call::CommandCall;
use crate::command_codec::{RespVersion, encode_command};
use crate::layout::collection::Collection;
use crate::layout::{keys, value};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Txn, View, Visitor};
use rangekv_model::footprint::KeyFootprint;
use rangekv_proto::ClusterVersion;
use std::cell::Cell;
use std::collections::BTreeMap;

/// Evaluates commands on database 0 in RESP2, and applies their writes.
#[derive(Default)]
pub(crate) struct Keyspace {
    pub records: BTreeMap<Bytes, Bytes>,
    pub now_ms: u64,
    pub seed: u64,
    /// The range's bounds.
    pub start: Bytes,
    pub end: Bytes,
    pub db: u8,
    pub cluster: ClusterVersion,
    /// `None` = that of a new cluster.
    pub layout: Option<keys::DatabaseLayout>,
    pub closed: keys::ClosedDatabases,
    /// Whether the disk has free space.
    pub has_disk_space: bool,
    /// Steps after which a command is given up.
    pub steps: u64,
    /// What others want to know, see [`Txn::with_subscriptions`].
    pub subscriptions: u32,
    /// The notes of all commands so far.
    pub notes: Vec<u8>,
    /// From how many records on spans are cleared, see [`Txn::with_clearing`].
    pub clears_from: Option<usize>,
    /// Lock keys that others hold, in order.
    pub held: Vec<Bytes>,
    /// How many spans were cleared so far.
    pub cleared: usize,
    /// How many records the last command read by key.
    pub reads: usize,
    /// How many records the last command wrote or removed.
    pub writes: usize,
    /// The keys that the last command used.
    pub footprint: KeyFootprint,
}

impl Keyspace {
    pub fn new() -> Self {
        Keyspace {
            now_ms: 1_000_000,
            cluster: ClusterVersion::CURRENT,
            start: keys::slot_start(0),
            end: keys::all_databases().end,
            has_disk_space: true,
            steps: u64::MAX,
            ..Keyspace::default()
        }
    }

    /// Runs a command whose arguments contain no spaces; line ends in the reply are spaces.
    pub fn run(&mut self, line: &str) -> String {
        let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
        String::from_utf8_lossy(&self.run_args(&args)).replace("\r\n", " ")
    }

    pub fn run_args(&mut self, args: &[Bytes]) -> Bytes {
        let view = CountingView {
            below: &self.records,
            reads: Cell::new(0),
        };
        let held = |from: &[u8]| {
            self.held
                .iter()
                .find(|lock_key| &lock_key[..] >= from)
                .cloned()
        };
        let mut txn = Txn::new(&view)
            .with_held_keys(&held)
            .with_clearing(self.clears_from)
            .with_disk_space(self.has_disk_space)
            .with_steps(self.steps)
            .with_subscriptions(self.subscriptions);
        let context = self.context();
        let command = encode_command(RespVersion::Resp2, self.database(), args);
        let reply = crate::closed_databases::evaluate(self.closed, &context, &command, &mut txn);
        self.footprint = txn.footprint();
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
            assert!(
                !self
                    .held
                    .iter()
                    .any(|lock_key| start <= *lock_key && *lock_key < end)
            );
            let inside = self.records.range(start..end).map(|(key, _)| key.clone());
            for key in inside.collect::<Vec<_>>() {
                self.records.remove(&key);
            }
        }
        self.apply(writes);
        reply
    }

    /// Stores a string in one record, however long it is. Commands do so only under a very long key.
    pub fn set_whole(&mut self, key: &str, bytes: &[u8]) {
        let key = keys::record_key(self.database(), key.as_bytes());
        self.records.insert(key, value::string(0, None, &[bytes]));
    }

    /// Gives each element of the collection at `key`, if there is one, a record of its own, as if the collection
    /// had once been large. If it `stays`, the next command does not pack it.
    pub fn spread(&mut self, key: &str, stays: bool) {
        let key = keys::record_key(self.database(), key.as_bytes());
        self.edit(|call| {
            let value = call.read(&key);
            if let Some(mut found) = value.and_then(|value| Collection::parse(&key, &value)) {
                found.use_records(call);
                found.meta.long = stays;
                call.save(&found);
            }
        });
    }

    /// Changes records as no command does.
    pub fn edit(&mut self, edit: impl FnOnce(&mut CommandCall)) {
        let mut txn = Txn::new(&self.records);
        let context = self.context();
        edit(&mut CommandCall {
            writes: true,
            ..CommandCall::new(&context, RespVersion::Resp2, self.database(), &[], &mut txn)
        });
        let writes = txn.into_writes();
        self.seed = self.seed.wrapping_add(1);
        self.apply(writes);
    }

    fn database(&self) -> keys::Database {
        let mut db = keys::Database::new(self.db);
        db.layout = self.layout.unwrap_or(db.layout);
        db
    }

    fn context(&self) -> EvalContext<'_> {
        EvalContext {
            now_ms: self.now_ms,
            uncertainty_ms: 0,
            latest_ms: self.now_ms,
            seed: self.seed,
            start: &self.start,
            end: &self.end,
            cluster: self.cluster,
            cache: None,
        }
    }

    fn apply(&mut self, writes: BTreeMap<Bytes, Option<Bytes>>) {
        for (key, record) in writes {
            match record {
                Some(record) => self.records.insert(key, record),
                None => self.records.remove(&key),
            };
        }
    }
}

struct CountingView<'a> {
    below: &'a BTreeMap<Bytes, Bytes>,
    reads: Cell<usize>,
}

impl View for CountingView<'_> {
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
