//! A model of a cluster under load, around the real placement driver and its real state. One step is one second.
//!
//! The model has what the simulation lacks: processors that fill up, gigabytes, and clients that slow down. It shares no
//! formula with the placement driver's estimates.

use crate::model::apply;
use bytes::Bytes;
use prost::Message;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};
use rangekv_model::slots::{SLOTS, slot_at, slot_start};
use rangekv_pd::bootstrap::{InitialLayout, InitialMember};
use rangekv_pd::config::{Config, ReplicationMode};
use rangekv_pd::leader::DriverLeaderState;
use rangekv_pd::operator::{ManualOperator, PlannedStep, StepCommand};
use rangekv_pd::schedule::split_ranges::is_burden;
use rangekv_pd::state::{PlacementEvaluator, encode};
use rangekv_pd::view::RangeView;
use rangekv_proto::internal::placement_command::{Kind, ReadState, RegisterStore, SetConfig};
use rangekv_proto::internal::{
    Heartbeat, PlacementReply, PlacementState, RangeReport, StoreRecord, TransactionLoad,
};
use rangekv_proto::{ClusterVersion, PLACEMENT_RANGE, RangeId, ReplicaId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// What clients would do in a second if nothing slowed them down.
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
    /// The part of the requests that goes to the first [`HOT_SLOTS`]. The rest is uniform over all slots.
    pub skew: f64,
    /// Over several ranges all requests take so much more work, as a part of their own, and no leader foresees it.
    pub split_penalty: f64,
}

const JOB_WORK: f64 = 20.0;
/// The work of a GET, in SETs.
const GET_WORK: f64 = 0.3;
const HOT_SLOTS: u16 = SLOTS / 20;
/// A leader knows the load of a range after so many seconds.
const MEASURED_AFTER: u64 = 3;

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
    /// Bytes of a snapshot that arrive in a second.
    pub copy_rate: u64,
    /// Stores lie in so many zones in turn; 0 = in none.
    pub zones: u64,
}

impl Default for Machine {
    fn default() -> Self {
        Machine {
            sets_max: 40_000.0,
            follower_share: 0.4,
            exponent: 0.7,
            noise: 0.03,
            copy_rate: 1 << 30,
            zones: 0,
        }
    }
}

/// A model of a cluster under load, around the real placement driver.
pub struct Cluster {
    pub demand: Demand,
    pub size_bytes: u64,
    /// What each store reports; 0 = not measured.
    pub disk_free_bytes: u64,
    /// Jobs use only the ranges that begin below this slot. Only the reports show that.
    pub job_slots: u16,
    /// In key order, beginning with range 1. The descriptor, the leader and the lagging replicas count.
    pub ranges: Vec<RangeView>,
    pub leader: DriverLeaderState,
    /// The steps that were carried out, each with its second and its reason.
    pub steps: Vec<(u64, PlannedStep, String)>,
    pub second: u64,
    /// The size of all snapshots that were begun.
    pub copied_bytes: u64,
    /// The second at which each new replica has its snapshot.
    arrivals: BTreeMap<ReplicaId, u64>,
    /// The second at which each range got its leader.
    led_since: BTreeMap<RangeId, u64>,
    /// These stores send no heartbeats.
    pub down: BTreeSet<StoreId>,
    /// Splits for size find no key.
    pub is_one_key: bool,
    /// What each store reports.
    pub is_staging: bool,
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
        Cluster::with_factor(stores, ranges, machine, ReplicationMode::Auto)
    }

    /// As [`new`](Self::new), with three replicas of each range.
    pub fn of_three_replicas(stores: u64, ranges: usize, machine: Machine) -> Cluster {
        let mut cluster = Cluster::with_factor(stores, ranges, machine, ReplicationMode::Fixed(3));
        cluster.set("replication-factor", "3");
        cluster
    }

    fn with_factor(
        stores: u64,
        ranges: usize,
        machine: Machine,
        factor: ReplicationMode,
    ) -> Cluster {
        let member = |n| InitialMember {
            name: format!("n{n}"),
            address: format!("n{n}:1"),
        };
        let members: Vec<InitialMember> = (1..=stores).map(member).collect();
        let plan = InitialLayout::plan(&members, ranges, factor).unwrap();
        let ranges = plan.ranges.into_iter().map(|range| RangeView {
            leader: Some(range.replicas[0].store),
            range,
            ..RangeView::default()
        });
        let mut cluster = Cluster {
            demand: Demand::default(),
            size_bytes: 0,
            disk_free_bytes: 0,
            job_slots: SLOTS,
            ranges: ranges.collect(),
            leader: DriverLeaderState::default(),
            steps: Vec::new(),
            second: 0,
            copied_bytes: 0,
            arrivals: BTreeMap::new(),
            led_since: BTreeMap::new(),
            down: BTreeSet::new(),
            is_one_key: false,
            is_staging: false,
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
            zone: self
                .stores
                .checked_rem(self.machine.zones)
                .map_or(String::new(), |n| format!("z{n}")),
            grpc_address: format!("n{}:1", self.stores),
            ..StoreRecord::default()
        };
        self.command(Kind::RegisterStore(RegisterStore {
            record: Some(record),
            cluster: 1,
            cluster_version: ClusterVersion::CURRENT.0,
            supports: ClusterVersion::CURRENT.0,
            ..RegisterStore::default()
        }));
    }

    /// Makes the ranges those of a release that kept no hints. The last store registers again.
    pub fn inherit_ranges(&mut self) {
        self.records.remove(rangekv_pd::keys::LAYOUT_HINTS).unwrap();
        self.stores -= 1;
        self.add_store();
    }

    /// Stops the stores of a zone for good. Their ranges elect other leaders.
    pub fn lose_zone(&mut self, zone: u64) {
        let lost = (1..=self.stores).filter(|n| n % self.machine.zones == zone);
        self.down.extend(lost.map(StoreId));
        for range in &mut self.ranges {
            let up = Vec::from_iter(
                range
                    .voters()
                    .map(|r| r.store)
                    .filter(|s| !self.down.contains(s)),
            );
            assert!(2 * up.len() > range.voters().count(), "{range:?}");
            range.leader = range.leader.filter(|s| up.contains(s)).or(Some(up[0]));
        }
    }

    /// A follower of the first data range lags for so many seconds.
    pub fn lag(&mut self, seconds: u64) {
        let range = &mut self.ranges[1];
        let follower = range
            .voters()
            .find(|it| Some(it.store) != range.leader)
            .unwrap()
            .id;
        range.lagging.insert(follower);
        self.arrivals.insert(follower, self.second + seconds);
    }

    fn live(&self) -> Vec<StoreId> {
        (1..=self.stores)
            .map(StoreId)
            .filter(|s| !self.down.contains(s))
            .collect()
    }

    /// The bytes on each live store.
    pub fn held_bytes(&self) -> Vec<u64> {
        let held = |store| {
            self.data()
                .iter()
                .filter(|r| r.range.replica_on(store).is_some())
                .map(|r| self.bytes(r))
                .sum()
        };
        self.live().into_iter().map(held).collect()
    }

    fn bytes(&self, range: &RangeView) -> u64 {
        (self.size_bytes as f64 * share(slots(range), 0.0)) as u64
    }

    fn load_share(&self, range: &RangeView) -> f64 {
        share(slots(range), self.demand.skew)
    }

    /// SETs and GETs per second.
    pub fn rate(&self) -> f64 {
        let served = self.serve();
        served.sets + served.gets
    }

    /// Runs until nothing has happened for longer than a leader's cooldown.
    #[track_caller]
    pub fn settle(&mut self, seconds_max: u64) {
        let (began, mut active) = (self.second, self.second);
        while self.second < active + 35 {
            self.run(1);
            if self.leader.operators().next().is_some() {
                active = self.second;
            }
            assert!(
                active <= began + seconds_max,
                "no rest: {:?}",
                Vec::from_iter(self.steps.iter().rev().take(30))
            );
        }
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
            for range in &mut self.ranges {
                range.lagging.retain(|id| self.second < self.arrivals[id]);
            }
            for store in self.live() {
                // A store reports at once when it has carried out an order.
                for _ in 0..2 {
                    let heartbeat = self.heartbeat(store, &served, &config);
                    let reply =
                        self.leader
                            .heartbeat(self.second * 1_000, self.term, &heartbeat, &state);
                    assert_eq!(reply.error, "");
                    if reply.orders.is_empty() {
                        break;
                    }
                    for order in &reply.orders {
                        self.carry_out(&order.try_into().unwrap());
                    }
                }
            }
        }
    }

    fn state(&mut self) -> PlacementState {
        self.command(Kind::ReadState(ReadState {})).state.unwrap()
    }

    fn command(&mut self, kind: Kind) -> PlacementReply {
        let context = EvalContext {
            now_ms: self.second * 1_000,
            uncertainty_ms: 0,
            latest_ms: self.second * 1_000,
            seed: 0,
            start: &[],
            end: &[0x10],
            cluster: ClusterVersion::CURRENT,
            cache: None,
        };
        let mut txn = Txn::new(&self.records);
        let reply = PlacementEvaluator.evaluate(&context, &encode(kind), &mut txn);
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
        let crossing = 1.0
            - self
                .data()
                .iter()
                .map(|r| self.load_share(r).powi(2))
                .sum::<f64>();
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
        let penalty = if self.data().len() > 1 {
            demand.split_penalty
        } else {
            0.0
        };
        let mut used = BTreeMap::from_iter((1..=self.stores).map(|n| (StoreId(n), 0.0)));
        for range in self.data() {
            let part = self.load_share(range) * (1.0 + penalty) * swing / machine.sets_max;
            for replica in &range.range.replicas {
                let own = if range.leader == Some(replica.store) {
                    work + demand.gets * slowed * GET_WORK
                } else {
                    work * machine.follower_share
                };
                *used.get_mut(&replica.store).unwrap() += own * part;
            }
        }
        let rate = 1.0 / used.values().copied().fold(1.0, f64::max);
        let busy = |(store, used): (StoreId, f64)| (store, (used * rate).powf(machine.exponent));
        Served {
            sets: demand.sets * slowed * rate * swing,
            gets: demand.gets * slowed * rate * swing,
            local_jobs: jobs * (1.0 - crossing) * rate * swing,
            crossing_jobs: jobs * crossing * rate * swing,
            do_jobs_wait: jobs < demand.jobs,
            busy: used.into_iter().map(busy).collect(),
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
            let is_large = report.size_bytes >= config.range_spread_bytes / 4 && qps >= 100;
            if !report.is_burden && qps < config.range_split_qps && !is_large {
                (report.load_key, report.divided_percent) = (Bytes::new(), 0);
            }
        }
        Heartbeat {
            store: store.0,
            incarnation: store.0,
            ranges,
            full: true,
            routes_term: self.term,
            routes_seen: self.leader.routes().seq(),
            supports: ClusterVersion::CURRENT.0,
            busy_percent,
            is_staging: self.is_staging,
            disk_free_bytes: self.disk_free_bytes,
            ..Heartbeat::default()
        }
    }

    fn report(&self, range: &RangeView, served: &Served) -> RangeReport {
        let since = self.led_since.get(&range.range.id);
        let is_measured = since.is_none_or(|it| self.second >= it + MEASURED_AFTER);
        let part = if is_measured {
            self.load_share(range)
        } else {
            0.0
        };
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
            local_reads: 0,
        };
        RangeReport {
            range: Some((&range.range).into()),
            leader_store: range.leader.unwrap().0,
            // It only has to grow with each transfer.
            term: 1 + self.second + self.steps.len() as u64,
            size_bytes: self.bytes(range),
            reads: gets as u64,
            writes: sets as u64 + transactions.local_writes + transactions.parts,
            lagging: range.lagging.iter().map(|id| id.0).collect(),
            // Samples miss the middle.
            load_key: cut(
                range,
                self.demand.skew,
                0.5 + 0.06 * (range.range.id.0 as f64).sin(),
            ),
            divided_percent: ((local / 2.0 + parts) * JOB_WORK * 100.0
                / (sets + gets + work).max(1.0)) as u64,
            transactions: (work > 0.0 && slots(range).0 < self.job_slots).then_some(transactions),
            ..RangeReport::default()
        }
    }

    fn carry_out(&mut self, order: &StepCommand) {
        if matches!(order.step, PlannedStep::TransferLeader(to) if self.down.contains(&to))
            || self.is_one_key && matches!(order.step, PlannedStep::Split(_))
        {
            return;
        }
        let at = self
            .ranges
            .iter()
            .position(|r| r.range.id == order.range)
            .unwrap();
        assert_eq!(self.ranges[at].range.epoch, order.epoch);
        let ids = order.ids_needed(self.ranges[at].range.replicas.len());
        let first_id = ids.map_or(0, |ids| self.command(Kind::AllocateIds(ids)).first_id);
        apply(&mut self.ranges[at], &order.step, first_id);
        match &order.step {
            PlannedStep::TransferLeader(_) => {
                self.led_since.insert(order.range, self.second);
            }
            PlannedStep::Change(_) if first_id > 0 => {
                let bytes = self.bytes(&self.ranges[at]);
                self.copied_bytes += bytes;
                self.arrivals.insert(
                    ReplicaId(first_id),
                    self.second + bytes / self.machine.copy_rate,
                );
            }
            PlannedStep::Split(key) => {
                self.led_since.insert(RangeId(first_id), self.second);
                let left = &mut self.ranges[at];
                let key = if key.is_empty() {
                    cut(left, 0.0, 0.5)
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
            PlannedStep::Merge(id, epoch) => {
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

/// The part of all requests that go to these slots. Without skew it is also their part of the data.
fn share((start, end): (u16, u16), skew: f64) -> f64 {
    let of = |all: u16| f64::from(end.min(all) - start.min(all)) / f64::from(all);
    skew * of(HOT_SLOTS) + (1.0 - skew) * of(SLOTS)
}

/// The key that has `part` of the range's share below it; empty = the range has one slot.
fn cut(range: &RangeView, skew: f64, part: f64) -> Bytes {
    let (start, end) = slots(range);
    let (mut low, mut high, wanted) = (start, end, part * share((start, end), skew));
    while high - low > 1 {
        let middle = low.midpoint(high);
        if share((start, middle), skew) <= wanted {
            low = middle
        } else {
            high = middle
        }
    }
    if low > start {
        slot_start(low)
    } else {
        Bytes::new()
    }
}
