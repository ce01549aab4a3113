//! A cluster without random faults or clients. A test sends its own commands, and counts what they cost.

use crate::cluster::Cluster;
use crate::connection::{Connection, Expected};
use crate::faults::Faults;
use crate::workloads::transactions::words;
use crate::workloads::workload::Workload;
use crate::world::random::stream;
use crate::world::schedule::{Time, MS, SEC};
use bytes::Bytes;
use rangekv_router::txn::Metrics;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of data ranges. They have the same number of slots.
pub const RANGES: usize = 16;
const REPLICAS: usize = 3;
/// A test fails if it waits for so long.
const WAIT_MAX: Time = 60 * SEC;

/// See the module's documentation. Its methods panic when a check of the simulation fails.
pub struct Scripted(Cluster);

impl Scripted {
    /// All doors know all leaders. Of six stores, the first three have the even ranges, and the others the odd ones.
    pub fn new(stores: usize) -> Scripted {
        Scripted::with_syncs_of(1, stores)
    }

    /// The same, with syncs that take so many milliseconds on average.
    pub fn with_syncs_of(ms: u64, stores: usize) -> Scripted {
        let mut faults = Faults::none();
        (faults.stores, faults.sync_mean) = (stores, ms * MS);
        (faults.duration, faults.idle) = (3_600 * SEC, 3_600 * SEC);
        let cluster = Cluster::configured(1, faults, Workload::even(1, 0, MS), false, |it| {
            (it.tuning.chunk_records_max, it.tuning.evaluation_steps_max) = (1_000, 4_000);
            (it.data_ranges, it.clients_stopped) = (RANGES, true);
            it.tuning.waiting_max = 8_192;
            it.door_config = Default::default();
        });
        let mut this = Scripted(cluster.unwrap());
        this.pass(4 * SEC);
        for door in this.0.reached_from(0) {
            for other in this.0.reached_from(0) {
                door.node.cache.apply_routes(other.shared().routes());
            }
        }
        this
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

    /// All connections send one `pipeline` after the other, until the slowest has finished `count`. No command may fail.
    pub fn load(&mut self, count: usize, mut pipeline: impl FnMut(usize) -> String) {
        let mut sent = vec![0; self.0.connections.len()];
        let deadline = self.0.schedule.now() + WAIT_MAX;
        while sent.iter().any(|sent| *sent <= count) {
            assert!(self.0.schedule.now() < deadline, "starved: {sent:?}");
            for (c, sent) in sent.iter_mut().enumerate() {
                if !self.0.connections[c].is_waiting() {
                    self.send(c, &pipeline(c));
                    *sent += 1;
                }
            }
            self.pass(MS / 10);
        }
        for reply in (0..sent.len()).flat_map(|c| self.replies(c)) {
            assert!(!reply.starts_with(b"-"), "{reply:?}");
        }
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
    pub fn take(&mut self, node: usize, counter: fn(&Metrics) -> &AtomicU64) -> u64 {
        let node = &self.0.nodes[node].process().node;
        counter(&node.transactions.metrics).swap(0, Ordering::Relaxed)
    }

    /// A machine loses its power for good.
    pub fn crash(&mut self, node: usize) {
        self.0.crash_node(node, true);
    }
}
