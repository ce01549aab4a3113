//! A model of a cluster under load, around the real placement driver and its real state. One step is one second.
//!
//! The model has what the simulation lacks: processors that fill up, gigabytes, and clients that slow down. It shares no
//! formula with the placement driver's estimates.

use crate::model::{apply, catch_up};
use bytes::Bytes;
use prost::Message;
use rangekv_model::eval::{Context, Evaluator, Txn};
use rangekv_model::keyspace::Keyspace;
use rangekv_model::slots::{slot_at, slot_start, SLOTS};
use rangekv_pd::bootstrap::{Bootstrap, Member};
use rangekv_pd::config::{Config, ReplicationFactor};
use rangekv_pd::leader::Leader;
use rangekv_pd::operator::{ManualOperator, Order, Step};
use rangekv_pd::schedule::split_ranges::is_burden;
use rangekv_pd::state::{encode, PlacementModel};
use rangekv_pd::view::RangeView;
use rangekv_proto::internal::placement_command::{Kind, ReadState, RegisterStore, SetConfig};
use rangekv_proto::internal::{
    Heartbeat, PlacementReply, PlacementState, RangeReport, StoreRecord, TransactionLoad,
};
use rangekv_proto::{ClusterVersion, RangeId, ReplicaId, StoreId, PLACEMENT_RANGE};
use std::collections::{BTreeMap, BTreeSet};

/// What clients would do in a second if nothing slowed them down. Keys are uniform over all slots.
#[derive(Clone, Copy, Debug, Default)]
pub struct Demand {
    pub sets: f64,
    pub gets: f64,
    /// Transactions on two keys, each with the work of [`JOB_WORK`] SETs.
    pub jobs: f64,
    /// Jobs meet on hot keys, so that at most so many can cross ranges in a second.
    pub crossing_max: Option<f64>,
    /// The same clients send the jobs and the single commands, so slow jobs slow those down.
    pub is_coupled: bool,
}

const JOB_WORK: f64 = 20.0;

/// How quick the stores are.
#[derive(Clone, Copy, Debug)]
pub struct Machine {
    /// SETs per second at which a leader's worker takes a whole core.
    pub sets_max: f64,
    /// What a follower does for a write, as a part of what its leader does.
    pub follower_share: f64,
    /// The worker's time grows with this power of its work. Below 1, larger batches save time.
    pub exponent: f64,
    /// All rates swing by this part.
    pub noise: f64,
}

impl Default for Machine {
    fn default() -> Self {
        Machine {
            sets_max: 40_000.0,
            follower_share: 0.4,
            exponent: 0.7,
            noise: 0.03,
        }
    }
}

/// See the module's documentation.
pub struct Cluster {
    pub demand: Demand,
    pub size_bytes: u64,
    /// In key order, beginning with range 1. The descriptor, the leader and the lagging replicas count.
    pub ranges: Vec<RangeView>,
    pub leader: Leader,
    /// The steps that were carried out, each with its second and its reason.
    pub steps: Vec<(u64, Step, String)>,
    pub second: u64,
    machine: Machine,
    stores: u64,
    records: BTreeMap<Bytes, Bytes>,
    term: u64,
}

/// What clients achieve in a second.
struct Served {
    sets: f64,
    gets: f64,
    local_jobs: f64,
    crossing_jobs: f64,
    do_jobs_wait: bool,
    /// The part of a core that the worker of each store takes.
    busy: BTreeMap<StoreId, f64>,
}

impl Cluster {
    /// A new cluster with `ranges` data ranges.
    pub fn new(stores: u64, ranges: usize, machine: Machine) -> Cluster {
        let member = |n| Member {
            name: format!("n{n}"),
            grpc_address: format!("n{n}:1"),
        };
        let members: Vec<Member> = (1..=stores).map(member).collect();
        let plan = Bootstrap::plan(&members, ranges, ReplicationFactor::Auto).unwrap();
        let ranges = plan.ranges.into_iter().map(|range| RangeView {
            leader: Some(range.replicas[0].store),
            range,
            ..RangeView::default()
        });
        let mut cluster = Cluster {
            demand: Demand::default(),
            size_bytes: 0,
            ranges: ranges.collect(),
            leader: Leader::default(),
            steps: Vec::new(),
            second: 0,
            machine,
            stores: 0,
            records: BTreeMap::new(),
            term: 1,
        };
        (0..stores).for_each(|_| cluster.add_store());
        cluster
    }

    pub fn add_store(&mut self) {
        self.stores += 1;
        let record = StoreRecord {
            store: self.stores,
            name: format!("n{}", self.stores),
            incarnation: self.stores,
            grpc_address: format!("n{}:1", self.stores),
            ..StoreRecord::default()
        };
        self.command(Kind::RegisterStore(RegisterStore {
            record: Some(record),
            cluster: 1,
            supports: ClusterVersion::CURRENT.0,
            ..RegisterStore::default()
        }));
    }

    pub fn set(&mut self, name: &str, value: &str) {
        let (name, value) = (name.into(), value.into());
        self.command(Kind::SetConfig(SetConfig { name, value }));
    }

    /// Orders something as a person does, and waits until it is done.
    pub fn order(&mut self, wanted: ManualOperator) {
        let state = self.state();
        self.leader
            .submit(self.second * 1_000, &state, wanted)
            .unwrap();
        self.run(2);
    }

    /// Another store takes over the placement driver, without any soft state.
    pub fn elect(&mut self) {
        self.term += 1;
    }

    /// What `rangekv ctl why` says about the first data range.
    pub fn why(&mut self) -> String {
        let (state, range) = (self.state(), self.data()[0].range.id);
        let reasons = self.leader.why(self.second * 1_000, &state, range);
        reasons
            .iter()
            .map(|reason| reason.text.clone() + "\n")
            .collect()
    }

    pub fn data(&self) -> &[RangeView] {
        &self.ranges[1..]
    }

    /// The stores that lead data.
    pub fn leading(&self) -> BTreeSet<StoreId> {
        self.data()
            .iter()
            .filter_map(|range| range.leader)
            .collect()
    }

    pub fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.second += 1;
            let (state, served) = (self.state(), self.serve());
            let config = Config::of(&state);
            for store in (1..=self.stores).map(StoreId) {
                let heartbeat = self.heartbeat(store, &served, &config);
                let reply =
                    self.leader
                        .heartbeat(self.second * 1_000, self.term, &heartbeat, &state);
                assert_eq!(reply.error, "");
                for order in &reply.orders {
                    self.carry_out(&order.try_into().unwrap());
                }
            }
            if let Some(note) = self.leader.transactions_to_note() {
                self.command(Kind::NoteTransactions(note));
            }
        }
    }

    fn state(&mut self) -> PlacementState {
        self.command(Kind::ReadState(ReadState {})).state.unwrap()
    }

    fn command(&mut self, kind: Kind) -> PlacementReply {
        let context = Context {
            now_ms: self.second * 1_000,
            latest_ms: self.second * 1_000,
            seed: 0,
            start: &[],
            end: &[0x10],
            cluster: ClusterVersion::CURRENT,
        };
        let mut txn = Txn::new(&self.records);
        let reply = PlacementModel.evaluate(&context, &encode(kind), &mut txn);
        for (key, value) in txn.into_writes() {
            match value {
                Some(value) => self.records.insert(key, value),
                None => self.records.remove(&key),
            };
        }
        let reply = PlacementReply::decode(reply).unwrap();
        assert_eq!(reply.error, "");
        reply
    }

    fn serve(&self) -> Served {
        let (demand, machine) = (self.demand, self.machine);
        let swing = 1.0 + machine.noise * (self.second as f64 * 2.3).sin();
        let crossing = 1.0 - self.data().iter().map(|r| share(r).powi(2)).sum::<f64>();
        let jobs_max = demand
            .crossing_max
            .map_or(f64::MAX, |most| most / crossing.max(1e-9));
        let jobs = demand.jobs.min(jobs_max);
        let slowed = if demand.is_coupled && jobs < demand.jobs {
            jobs / demand.jobs
        } else {
            1.0
        };
        let work = demand.sets * slowed + jobs * JOB_WORK * (1.0 + 2.0 * crossing);
        let of_store = |store: StoreId| {
            let held = self
                .data()
                .iter()
                .filter(|r| r.range.replica_on(store).is_some());
            let cost = |r: &RangeView| {
                if r.leader == Some(store) {
                    1.0
                } else {
                    machine.follower_share
                }
            };
            held.map(|r| share(r) * cost(r)).sum::<f64>() * work * swing / machine.sets_max
        };
        let stores = || (1..=self.stores).map(StoreId);
        let rate = 1.0 / stores().map(of_store).fold(1.0, f64::max);
        let busy = |store| (store, (of_store(store) * rate).powf(machine.exponent));
        Served {
            sets: demand.sets * slowed * rate * swing,
            gets: demand.gets * slowed * swing,
            local_jobs: jobs * (1.0 - crossing) * rate * swing,
            crossing_jobs: jobs * crossing * rate * swing,
            do_jobs_wait: jobs < demand.jobs,
            busy: stores().map(busy).collect(),
        }
    }

    fn heartbeat(&self, store: StoreId, served: &Served, config: &Config) -> Heartbeat {
        let led = || self.ranges.iter().filter(|r| r.leader == Some(store));
        let mut ranges: Vec<RangeReport> = led().map(|r| self.report(r, served)).collect();
        let busy_percent = (served.busy[&store] * 100.0) as u64;
        let led_qps = ranges.iter().map(|r| r.reads + r.writes).sum();
        for report in &mut ranges {
            let qps = report.reads + report.writes;
            report.is_burden = is_burden(qps, led_qps, busy_percent);
            if !report.is_burden && qps < config.range_split_qps {
                (report.load_key, report.divided_percent) = (Bytes::new(), 0);
            }
        }
        Heartbeat {
            store: store.0,
            incarnation: store.0,
            ranges,
            full: true,
            supports: ClusterVersion::CURRENT.0,
            busy_percent,
            ..Heartbeat::default()
        }
    }

    fn report(&self, range: &RangeView, served: &Served) -> RangeReport {
        let part = share(range);
        let (local, parts) = (served.local_jobs * part, 2.0 * served.crossing_jobs * part);
        let (sets, gets) = (served.sets * part, served.gets * part);
        let work = (local + parts) * JOB_WORK;
        let transactions = TransactionLoad {
            local_writes: local as u64,
            parts: parts as u64,
            cross_range_per_minute: (served.crossing_jobs * part * 60.0) as u64,
            write_work: work as u64,
            // Five clients wait all the time.
            waiting_ms: if served.do_jobs_wait {
                (5_000.0 * part) as u64
            } else {
                0
            },
            keyspaces: vec![Keyspace::REDIS.0],
            local_reads: 0,
        };
        RangeReport {
            range: Some((&range.range).into()),
            leader_store: range.leader.unwrap().0,
            // It only has to grow with each transfer.
            term: self.second,
            size_bytes: (self.size_bytes as f64 * part) as u64,
            reads: gets as u64,
            writes: sets as u64 + transactions.local_writes + transactions.parts,
            lagging: range.lagging.iter().map(|id| id.0).collect(),
            load_key: middle(range),
            divided_percent: ((local / 2.0 + parts) * JOB_WORK * 100.0
                / (sets + gets + work).max(1.0)) as u64,
            transactions: (work > 0.0).then_some(transactions),
            ..RangeReport::default()
        }
    }

    fn carry_out(&mut self, order: &Order) {
        let at = self
            .ranges
            .iter()
            .position(|r| r.range.id == order.range)
            .unwrap();
        assert_eq!(self.ranges[at].range.epoch, order.epoch);
        let ids = order.ids_needed(self.ranges[at].range.replicas.len());
        let first_id = ids.map_or(0, |ids| self.command(Kind::AllocateIds(ids)).first_id);
        let stores = {
            let state = self.state();
            self.leader.view(self.second * 1_000, &state).stores
        };
        apply(&mut self.ranges[at], &order.step, first_id);
        catch_up(&mut self.ranges[at], &stores);
        match &order.step {
            Step::Split(key) => {
                let left = &mut self.ranges[at];
                let key = if key.is_empty() {
                    middle(left)
                } else {
                    key.clone()
                };
                let mut right = left.clone();
                (left.range.end, right.range.start) = (key.clone(), key);
                right.range.id = RangeId(first_id);
                for (replica, id) in right.range.replicas.iter_mut().zip(first_id + 1..) {
                    replica.id = ReplicaId(id);
                }
                self.ranges.insert(at + 1, right);
            }
            Step::Merge(id, epoch) => {
                let right = self.ranges.remove(at + 1);
                let left = &mut self.ranges[at];
                assert_eq!((right.range.id, right.range.epoch), (*id, *epoch));
                assert_eq!(
                    (left.leader, left.expected_replicas()),
                    (right.leader, right.expected_replicas())
                );
                left.range.end = right.range.end;
                left.range.epoch.version = left.range.epoch.version.max(epoch.version + 1);
            }
            _ => {}
        }
        self.steps
            .push((self.second, order.step.clone(), order.reason.clone()));
    }
}

fn slots(range: &RangeView) -> (u16, u16) {
    match &range.range {
        d if d.id == PLACEMENT_RANGE => (0, 0),
        d if d.end.is_empty() => (slot_at(&d.start), SLOTS),
        d => (slot_at(&d.start), slot_at(&d.end)),
    }
}

/// The part of all keys that lie in `range`.
fn share(range: &RangeView) -> f64 {
    let (start, end) = slots(range);
    f64::from(end - start) / f64::from(SLOTS)
}

fn middle(range: &RangeView) -> Bytes {
    let (start, end) = slots(range);
    slot_start(start.midpoint(end))
}
