//! A cluster without random faults or clients. A test sends its own commands, and counts what they cost.

use crate::admin::Led;
use crate::cluster::{Cluster, Event};
use crate::connection::{Connection, Expected};
use crate::faults::Faults;
use crate::nemesis::NemesisEvent;
use crate::workloads::transactions::words;
use crate::workloads::workload::Workload;
use crate::world::random::stream;
use crate::world::schedule::{MS, SEC, Time};
use bytes::Bytes;
use rangekv_model_redis::layout::keys::slot_start;
use rangekv_node::admin::CALL_TIME_MAX;
use rangekv_proto::database_settings::DatabaseSettings;
use rangekv_proto::internal::MetadataSet;
use rangekv_router::txn::TxnMetrics;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of data ranges. They have the same number of slots.
pub const RANGES: usize = 16;
const REPLICAS: usize = 3;
/// A test fails if it waits for so long.
const WAIT_MAX: Time = 300 * SEC;

/// What a test may choose.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Decides the times of messages and syncs.
    pub seed: u64,
    /// The number of stores.
    pub stores: usize,
    /// The mean time of a sync.
    pub sync_ms: u64,
    /// So many requests may wait in each queue of a range.
    pub waiting_max: usize,
}

impl Default for Setup {
    fn default() -> Self {
        Setup {
            seed: 1,
            stores: 3,
            sync_ms: 1,
            waiting_max: 8_192,
        }
    }
}

/// A simulated cluster without random faults or clients, to which a test sends its own commands.
/// Its methods panic when a check of the simulation fails.
pub struct Scripted(Cluster);

impl Scripted {
    /// All gateways know all leaders. Of six stores, the first three have the even ranges, and the others the odd ones.
    pub fn new(stores: usize) -> Scripted {
        Scripted::with(Setup {
            stores,
            ..Setup::default()
        })
    }

    /// The same, with further choices.
    pub fn with(setup: Setup) -> Scripted {
        let mut faults = Faults::none();
        (faults.stores, faults.sync_mean) = (setup.stores, setup.sync_ms * MS);
        (faults.duration, faults.idle) = (3_600 * SEC, 3_600 * SEC);
        let cluster =
            Cluster::configured(setup.seed, faults, Workload::even(1, 0, MS), false, |it| {
                (it.tuning.chunk_records_max, it.tuning.evaluation_steps_max) = (1_000, 4_000);
                (it.data_ranges, it.clients_stopped) = (RANGES, true);
                it.tuning.waiting_max = setup.waiting_max;
                it.frontend_config = Default::default();
            });
        let mut this = Scripted(cluster.unwrap());
        this.pass(4 * SEC);
        for gateway in this.0.reached_from(0) {
            for other in this.0.reached_from(0) {
                gateway.node.cache.apply_routes(other.shared().routes());
            }
        }
        this
    }

    /// The virtual time, in milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.0.schedule.now() / MS
    }

    fn pass(&mut self, time: Time) {
        self.0.run_until(self.0.schedule.now() + time).unwrap();
    }

    /// Opens a connection, and returns its number. Numbers begin at 0.
    pub fn connect(&mut self, node: usize) -> usize {
        let (c, rng) = (self.0.connections.len(), stream(1, "scripted"));
        self.0.connections.push(Connection::new(c as u32, rng));
        assert!(self.0.connect_to(c, node));
        c
    }

    /// Sends a pipeline with one command in each line. No time passes.
    pub fn send(&mut self, c: usize, pipeline: &str) {
        for line in pipeline.lines() {
            self.0.owe(c, Expected::Scripted, &words(line));
        }
        self.0.receive_at_once(c).unwrap();
    }

    /// Waits for the replies of a connection, and takes them.
    pub fn replies(&mut self, c: usize) -> Vec<Bytes> {
        let deadline = self.0.schedule.now() + WAIT_MAX;
        self.0.receive_all(c, deadline).unwrap();
        std::mem::take(&mut self.0.connections[c].replies)
    }

    /// As [`replies_to_load`](Self::replies_to_load). No command may fail.
    pub fn load(&mut self, count: usize, pipeline: impl FnMut(usize) -> String) {
        for reply in self.replies_to_load(count, pipeline).concat() {
            assert!(!reply.starts_with(b"-"), "{reply:?}");
        }
    }

    /// All connections send one `pipeline` after the other, until the slowest has finished `count`. Returns the replies of each.
    pub fn replies_to_load(
        &mut self,
        count: usize,
        mut pipeline: impl FnMut(usize) -> String,
    ) -> Vec<Vec<Bytes>> {
        let mut sent = vec![0; self.0.connections.len()];
        let deadline = self.0.schedule.now() + WAIT_MAX;
        while sent.iter().any(|sent| *sent <= count) {
            assert!(self.0.schedule.now() < deadline, "starved: {sent:?}");
            for (c, sent) in sent.iter_mut().enumerate() {
                if !self.0.connections[c].is_waiting() {
                    self.send(c, &pipeline(c));
                    *sent += 1;
                } else if self.0.connections[c].has_more_to_take() {
                    self.0.receive_at_once(c).unwrap();
                }
            }
            self.pass(MS / 10);
        }
        (0..sent.len()).map(|c| self.replies(c)).collect()
    }

    /// The calls, log entries and written records that `work` causes, until its last mark is removed. Replicas count as one.
    pub fn cost(&mut self, work: impl FnOnce(&mut Self)) -> [usize; 3] {
        let calls = self.0.counts.calls;
        for node in &self.0.nodes {
            node.log_copy.lock().unwrap().records = Some(Vec::new());
        }
        work(self);
        self.pass(3 * SEC);
        let mut entries = Vec::new();
        for node in &self.0.nodes {
            entries.extend(node.log_copy.lock().unwrap().records.take().unwrap());
        }
        let records: usize = entries.iter().sum();
        let calls = (self.0.counts.calls - calls) as usize;
        [calls, entries.len() / REPLICAS, records / REPLICAS]
    }

    /// Reads a counter of a node, and resets it.
    pub fn take(&mut self, node: usize, counter: fn(&TxnMetrics) -> &AtomicU64) -> u64 {
        let node = &self.0.nodes[node].process().node;
        counter(&node.transactions.metrics).swap(0, Ordering::Relaxed)
    }

    /// Lets so many milliseconds pass.
    pub fn pass_ms(&mut self, ms: u64) {
        self.pass(ms * MS);
    }

    /// Waits as the end of a run does, until nothing is left of any transaction. Returns the milliseconds that this took.
    pub fn wait_until_well(&mut self) -> u64 {
        let began_ms = self.now_ms();
        self.0.run_until_well("the last command").unwrap();
        self.now_ms() - began_ms
    }

    fn range_of(&self, slot: u16) -> Led {
        let mut all = self.0.led().into_iter();
        all.find(|it| it.0.contains(&slot_start(slot))).unwrap()
    }

    /// The node that leads the range of a slot.
    pub fn leader(&self, slot: u16) -> usize {
        let store = self.range_of(slot).1.store;
        self.0
            .nodes
            .iter()
            .position(|it| it.store == store)
            .unwrap()
    }

    /// Splits a range before this slot, which takes half a second.
    pub fn split(&mut self, slot: u16) {
        let (range, splits) = (self.range_of(slot), self.0.counts.splits);
        let command = self.0.admin.split_at(&range, slot_start(slot));
        self.0.ask(command, NemesisEvent::Split);
        self.pass_ms(500);
        assert_eq!(self.0.counts.splits, splits + 1);
    }

    /// Holds back what one node sends to another, for so many milliseconds.
    pub fn clog(&mut self, from: usize, to: usize, ms: u64) {
        self.0.net.clog(from, to);
        self.0
            .schedule
            .after(ms * MS, Event::Nemesis(NemesisEvent::Unclog(from, to)));
    }

    /// Hands the range of a slot to a node, which takes 50 ms.
    pub fn transfer(&mut self, slot: u16, node: usize) {
        let command = self
            .0
            .admin
            .lead(&self.range_of(slot), self.0.nodes[node].store);
        self.0.ask(Some(command), NemesisEvent::Transfer);
        self.pass_ms(50);
    }

    /// Changes a setting of a database, and waits until all nodes heed it.
    pub fn set_database(&mut self, db: u8, setting: &str, value: &str) {
        let node = self.0.nodes[0].process().node.clone();
        let mut set = MetadataSet::clone(&node.metadata.latest());
        DatabaseSettings::set(&mut set.records, db, setting, value).unwrap();
        set.revision += 1;
        node.world.clone().spawn(async move {
            assert!(
                node.metadata
                    .write(&node, set.revision - 1, set, CALL_TIME_MAX)
                    .await
                    .unwrap()
            );
        });
        self.pass(3 * SEC);
    }

    /// The records of Redis that a store has, garbage included.
    pub fn stored_records(&self, node: usize) -> u64 {
        let process = self.0.nodes[node].process.as_ref().expect("it runs");
        let all = rangekv_model::database::all_databases();
        process.node.statistics.estimate(&all.start, &all.end).0
    }

    /// The delay that flow control asks of a gateway's writes to a database.
    pub fn write_delay_ns(&self, node: usize, db: u8) -> u64 {
        let process = self.0.nodes[node].process.as_ref().expect("it runs");
        process.node.flow_control.database_delay_ns(db)
    }

    /// A process is killed, and starts again when the others have elected new leaders.
    pub fn restart(&mut self, node: usize) {
        self.0.crash_node(node, false);
        self.pass(3 * SEC);
        self.0.start_node(node).unwrap();
        self.pass(2 * SEC);
    }

    /// A machine loses its power for good.
    pub fn crash(&mut self, node: usize) {
        self.0.crash_node(node, true);
    }
}
