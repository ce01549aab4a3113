//! A cluster of workers over memory, driven by text: one thread, virtual time, and only the faults
//! that a script asks for.

pub mod transactions;
mod words;
mod writes;

use bytes::Bytes;
use prost::Message as _;
use rangekv_model::eval::{EvalContext, Evaluator, Txn, View};
use rangekv_proto::internal::{AdminCommand, AdminReply, ReplicaStatus, admin_command as admin};
use rangekv_proto::*;
use rangekv_store::config::Config;
use rangekv_store::engine::mem::MemEngine;
use rangekv_store::engine::{FileDamage, StateEngine, WriteBatch};
use rangekv_store::event::{ClockReading, Event, Outbox, SnapshotToSend};
use rangekv_store::log::RaftLog as _;
use rangekv_store::log::disk::SimDisk;
use rangekv_store::log::segmented::{LogConfig, SegmentedLog};
use rangekv_store::meta::{self, MergeRole};
use rangekv_store::reader::LocalReader;
use rangekv_store::shared::StoreShared;
use rangekv_store::unsafe_recovery::{self, LogEnd, SurvivingReplica};
use rangekv_store::wire;
use rangekv_store::worker::{Evaluators, Worker};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use words::Words;

#[derive(Default)]
struct Replies(Mutex<Vec<(u64, Response)>>);

impl ReplySink for Replies {
    fn complete(&self, token: u64, response: Response) {
        self.0
            .lock()
            .expect("no test panics while replying")
            .push((token, response));
    }

    fn at_work(&self, _: u64) {}
}

struct Node {
    worker: Option<Worker>,
    engine: Arc<MemEngine>,
    disk: SimDisk,
    shared: Arc<StoreShared>,
    inbox: Vec<(StoreId, Bytes)>,
    boots: u64,
    /// The records that `keep-state` has copied.
    kept: WriteBatch,
}

/// The cluster that a script drives.
pub struct Cluster {
    nodes: BTreeMap<StoreId, Node>,
    replies: Arc<Replies>,
    cut: BTreeSet<(StoreId, StoreId)>,
    /// Stores that run no rounds, and lose the messages that they get.
    stuck: BTreeSet<StoreId>,
    now: ClockReading,
    /// How far the clocks of stores are ahead, ms.
    ahead: BTreeMap<StoreId, i64>,
    token: u64,
    asked: BTreeMap<u64, String>,
    txns: BTreeMap<String, transactions::Txn>,
    writes: BTreeMap<String, writes::Address>,
    small_log: bool,
    /// The log on disk keeps what is truncated.
    keeps_log: bool,
    small_chunks: bool,
    /// How long a message takes, ns.
    delay_ns: u64,
    /// Messages that take so long: when they arrive, their sender, and their receiver.
    under_way: Vec<(u64, StoreId, StoreId, Bytes)>,
    /// Snapshots in transfer, with their senders; `None` = a snapshot arrives at once.
    held: Option<Vec<(StoreId, SnapshotToSend)>>,
    /// Results of other threads that their workers have not got yet; `None` = they get them at once.
    late_results: Option<Vec<(StoreId, Event)>>,
    out: String,
}

fn store(word: &str) -> StoreId {
    StoreId(
        word.trim_start_matches('s')
            .parse()
            .unwrap_or_else(|_| panic!("a store, not {word:?}")),
    )
}

fn show_epoch(d: &RangeDescriptor) -> String {
    format!("{}.{}", d.epoch.conf_version, d.epoch.version)
}

fn number(word: &str) -> u64 {
    word.trim_start_matches(['r', 'p'])
        .parse()
        .unwrap_or_else(|_| panic!("a number, not {word:?}"))
}

impl Cluster {
    /// An empty cluster: scripts begin with `cluster N`.
    pub fn new() -> Self {
        Cluster {
            nodes: BTreeMap::new(),
            replies: Arc::default(),
            cut: BTreeSet::new(),
            stuck: BTreeSet::new(),
            now: ClockReading {
                mono_ns: 1_000_000_000,
                wall_ms: 1_000_000,
            },
            ahead: BTreeMap::new(),
            token: 0,
            asked: BTreeMap::new(),
            txns: BTreeMap::new(),
            writes: BTreeMap::new(),
            small_log: false,
            keeps_log: false,
            small_chunks: false,
            delay_ns: 0,
            under_way: Vec::new(),
            held: None,
            late_results: None,
            out: String::new(),
        }
    }

    /// Runs one line. Returns its output.
    #[expect(
        clippy::too_many_lines,
        reason = "an arm for each command of the scripts"
    )]
    pub fn run(&mut self, line: &str) -> String {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["cluster", n] => self.cluster(number(n), number(n)),
            ["cluster", n, "spare", m] => self.cluster(number(n), number(n) + number(m)),
            ["small-log"] => self.small_log = true,
            ["keep-log"] => self.keeps_log = true,
            // An entry holds three records of a command, and two records are enough to clear a span.
            ["small-parts"] => self.small_chunks = true,
            // From now on snapshots take until `deliver`.
            ["slow-snapshots"] => self.held = Some(Vec::new()),
            ["snapshots"] => {
                for (from, it) in self.held.iter().flatten() {
                    let state = if it.is_wanted() {
                        "wanted"
                    } else {
                        "cancelled"
                    };
                    let _ = writeln!(self.out, "r{} s{from} → s{}: {state}", it.range.id, it.to);
                }
            }
            ["deliver", r] => {
                let range = RangeId(number(r));
                let held = self.held.as_mut().expect("snapshots are slow");
                let due: Vec<_> = held.extract_if(.., |(_, s)| s.range.id == range).collect();
                for (from, snapshot) in due {
                    self.deliver(from, snapshot);
                }
            }
            // From now on work beside the worker takes until `finish-threads`.
            ["slow-threads"] => self.late_results = Some(Vec::new()),
            ["finish-threads"] => {
                for (id, result) in self.late_results.take().expect("threads are slow") {
                    let now = self.now_of(id);
                    let worker = self.nodes.get_mut(&id).and_then(|n| n.worker.as_mut());
                    worker.expect("the store runs").handle(now, result);
                    let _ = writeln!(self.out, "a thread of s{id} has finished");
                }
            }
            ["tick", n] => (0..number(n)).for_each(|_| self.tick()),
            ["settle"] => self.settle(),
            ["campaign", s, r] => {
                let now = self.now;
                let worker = self
                    .nodes
                    .get_mut(&store(s))
                    .and_then(|n| n.worker.as_mut())
                    .expect("a running store");
                worker.with_replica(now, RangeId(number(r)), |r, _| {
                    r.raw.campaign().expect("may campaign")
                });
                worker.handle(now, Event::DiskFull(false));
                self.settle();
            }
            ["cut", a, b] => {
                self.cut
                    .extend([(store(a), store(b)), (store(b), store(a))]);
            }
            ["cut-one-way", a, b] => {
                self.cut.insert((store(a), store(b)));
            }
            ["delay", ms] => self.delay_ns = number(ms) * 1_000_000,
            ["keeping-up", s, r] => {
                let cell = self.nodes[&store(s)].shared.cell(RangeId(number(r)));
                let replicas = cell.expect("a replica").keeping_up();
                let replicas: Vec<String> = replicas.iter().map(|id| format!("p{id}")).collect();
                writeln!(self.out, "{}", replicas.join(" ")).expect("a string takes all");
            }
            ["heal"] => self.cut.clear(),
            ["stuck", s] => _ = self.stuck.insert(store(s)),
            ["unstuck", s] => _ = self.stuck.remove(&store(s)),
            ["clock", s, ahead] => {
                let ahead = ahead.parse().expect("milliseconds");
                self.ahead.insert(store(s), ahead);
            }
            ["disk", s, state] => {
                let (id, now) = (store(s), self.now);
                let worker = self.nodes.get_mut(&id).and_then(|n| n.worker.as_mut());
                let event = Event::DiskFull(state == "full");
                worker.expect("a running store").handle(now, event);
            }
            ["no-room-for-log", s] => {
                let node = self.nodes.get_mut(&store(s)).expect("a store");
                let event = Event::KeepLog {
                    history_bytes: 0,
                    pinned_bytes: 0,
                };
                let worker = node.worker.as_mut().expect("a running store");
                worker.handle(self.now, event);
            }
            ["election-timeout", ms] => {
                let now = self.now;
                for worker in self.nodes.values_mut().filter_map(|n| n.worker.as_mut()) {
                    worker.handle(now, Event::ElectionTimeout(number(ms)));
                }
            }
            ["damage", s] => self.nodes[&store(s)].engine.set_damage(FileDamage {
                is_permanent: true,
                ..FileDamage::default()
            }),
            ["rebuild", s, r, term] => {
                let (d, term) = (self.descriptor(store(s), number(r)), number(term));
                let kind = admin::Kind::Rebuild(admin::Rebuild { id: 1, term });
                self.admin(store(s), &d, kind, line);
            }
            ["crash", s] => self.crash(store(s)),
            ["recover", ref survivors @ ..] => {
                self.recover(survivors.iter().map(|s| store(s)).collect())
            }
            ["restart", s] => self.start(store(s)),
            // The store does not run. Its state engine is kept.
            ["lose-log", s] => {
                let node = self.nodes.get_mut(&store(s)).expect("a store");
                node.disk = SimDisk::new();
            }
            ["keep-state", s] => self.keep_state(store(s), &[]),
            ["keep-state", s, "without-ranges"] => {
                self.keep_state(store(s), &meta::applied_key(RangeId(1)));
            }
            ["set-state-back", s] => self.set_state_back(store(s)),
            ["flush", s] => self.nodes[&store(s)].engine.flush(),
            // Looks into the state engine, whatever ranges the store has.
            ["holds", s, k] => {
                let holds = self.nodes[&store(s)].engine.get(k.as_bytes()).is_some();
                let _ = writeln!(self.out, "{line} → {holds}");
            }
            // Lists the ranges that have a log on the disk of a stopped store.
            ["logs", s] => {
                let disk = self.nodes[&store(s)].disk.clone();
                let (_, found) = SegmentedLog::open(disk, LogConfig::default()).expect("a log");
                let _ = writeln!(self.out, "{line} → {:?}", found.groups.keys());
            }
            ["local-read", s, k] => self.local_read(store(s), k),
            ["split", s, r, key, new, ..] => {
                let d = self.descriptor(store(s), number(r));
                let new = number(new);
                let kind = admin::Split {
                    key: Bytes::copy_from_slice(key.as_bytes()),
                    new_range: new,
                    new_replicas: (0..d.replicas.len() as u64).map(|i| new * 10 + i).collect(),
                };
                self.admin(store(s), &d, admin::Kind::Split(kind), line);
            }
            // A trailing `&` leaves the command at the leader, and `rounds` continues it.
            ["merge", s, r, source, ..] => {
                let d = self.descriptor(store(s), number(r));
                let epoch = match self.nodes[&store(s)].shared.cell(RangeId(number(source))) {
                    Some(_) => self.descriptor(store(s), number(source)).epoch,
                    None => Epoch::default(),
                };
                let kind = admin::Merge {
                    source: number(source),
                    source_conf_version: epoch.conf_version,
                    source_version: epoch.version,
                };
                self.admin(store(s), &d, admin::Kind::Merge(kind), line);
            }
            ["merge-stale", s, r, source] => {
                let d = self.descriptor(store(s), number(r));
                let kind = admin::Merge {
                    source: number(source),
                    source_conf_version: 1,
                    source_version: 1,
                };
                self.admin(store(s), &d, admin::Kind::Merge(kind), line);
            }
            // Sends a command by a route that the script chooses.
            ["ask", s, r, version, ref command @ ..] => {
                let request = Request {
                    range: RangeId(number(r)),
                    version: number(version),
                    term: 0,
                    mark: TraceMark::NONE,
                    request_stream: RequestStreamTag::NONE,
                    body: RequestBody::Command {
                        evaluator: EvaluatorId::REDIS,
                        read_only: command[0] == "get",
                        command: command.join(" ").into(),
                    },
                };
                self.request(store(s), request, line);
            }
            ["rounds", n] => {
                for _ in 0..number(n) {
                    for id in self.nodes.keys().copied().collect::<Vec<_>>() {
                        self.round(id);
                    }
                }
            }
            ["round", s] => self.round(store(s)),
            ["transfer", s, r, to, ..] => {
                let d = self.descriptor(store(s), number(r));
                let kind = admin::TransferLeader { store: store(to).0 };
                self.admin(store(s), &d, admin::Kind::TransferLeader(kind), line);
            }
            ["stop", s] => {
                let (id, now) = (store(s), self.now);
                let worker = self.nodes.get_mut(&id).and_then(|n| n.worker.as_mut());
                worker.expect("a running store").handle(now, Event::Drain);
            }
            ["transferees", s] => {
                let shared = &self.nodes[&store(s)].shared;
                let transferees = (1..=self.nodes.len() as u64).map(StoreId);
                let transferees = transferees.filter(|other| shared.may_take_leadership(*other));
                let transferees: Vec<String> =
                    transferees.map(|store| format!("s{store}")).collect();
                writeln!(self.out, "{line} → [{}]", transferees.join(" "))
                    .expect("a string takes all");
            }
            ["barrier", s, r] => {
                let d = self.descriptor(store(s), number(r));
                self.admin(store(s), &d, admin::Kind::Barrier(true), line);
            }
            ["verify-leader", s, r] => {
                let d = self.descriptor(store(s), number(r));
                self.admin(store(s), &d, admin::Kind::VerifyLeader(true), line);
            }
            ["compact", s, r] => {
                let d = self.descriptor(store(s), number(r));
                self.admin(store(s), &d, admin::Kind::Compact(true), line);
            }
            ["progress", s, r] => {
                let d = self.descriptor(store(s), number(r));
                self.admin(store(s), &d, admin::Kind::Status(true), line);
            }
            ["leave-joint", s, r] => {
                let d = self.descriptor(store(s), number(r));
                let change = admin::ChangeReplicas {
                    conf_version: d.epoch.conf_version,
                    changes: vec![],
                    leave_joint: true,
                };
                self.admin(store(s), &d, admin::Kind::ChangeReplicas(change), line);
            }
            ["change", s, r, ref changes @ ..] => {
                let d = self.descriptor(store(s), number(r));
                let changes = changes
                    .iter()
                    .filter(|change| **change != "&")
                    .map(|c| {
                        let parts: Vec<&str> = c.split(':').collect();
                        let kind = match parts[0] {
                            "learner" => admin::ChangeKind::AddLearner,
                            "promote" => admin::ChangeKind::Promote,
                            "demote" => admin::ChangeKind::Demote,
                            "remove" => admin::ChangeKind::RemoveLearner,
                            other => panic!("what change is {other:?}?"),
                        };
                        admin::Change {
                            kind: kind as i32,
                            replica: number(parts[1]),
                            store: parts.get(2).map_or(0, |s| store(s).0),
                        }
                    })
                    .collect();
                let change = admin::ChangeReplicas {
                    conf_version: d.epoch.conf_version,
                    changes,
                    leave_joint: false,
                };
                self.admin(store(s), &d, admin::Kind::ChangeReplicas(change), line);
            }
            ["txn", name, ref anchors @ ..] => self.begin_txn(name, anchors),
            ["ahead", name, anchor, what] => self.address_ahead(name, anchor, what),
            [verb, ..] if transactions::is_verb(verb) => self.tell_txn(verb, line),
            ["name", name, key] => self.name_write(name, key),
            ["write", name, ref command @ ..] => self.write(name, command, line),
            ["outcome", name, s, ..] => self.ask_outcome(name, s, line),
            ["status"] => self.status(),
            ["hashes"] => self.hashes(),
            [s, "stale", ref command @ ..] => {
                self.command(store(s), &command.join(" "), Some(1), line)
            }
            [s, ref command @ ..] => self.command(store(s), &command.join(" "), None, line),
            [] => {}
        }
        for node in self.nodes.values() {
            if let Some(w) = &node.worker {
                w.check_invariants();
            }
        }
        std::mem::take(&mut self.out)
    }

    fn cluster(&mut self, n: u64, stores: u64) {
        let d = RangeDescriptor {
            id: RangeId(2),
            start: Bytes::new(),
            end: Bytes::new(),
            epoch: Epoch {
                conf_version: 1,
                version: 1,
            },
            replicas: (1..=n)
                .map(|i| Replica {
                    id: ReplicaId(20 + i),
                    store: StoreId(i),
                    role: ReplicaRole::Voter,
                })
                .collect(),
        };
        for i in 1..=stores {
            let node = Node {
                worker: None,
                engine: Arc::new(MemEngine::new()),
                disk: SimDisk::new(),
                shared: Arc::default(),
                inbox: Vec::new(),
                boots: 0,
                kept: WriteBatch::default(),
            };
            self.nodes.insert(StoreId(i), node);
            self.start(StoreId(i));
            let now = self.now;
            let worker = self
                .nodes
                .get_mut(&StoreId(i))
                .and_then(|n| n.worker.as_mut())
                .expect("just started");
            worker.handle(now, Event::Initialise(vec![d.clone()]));
        }
    }

    fn config(&self, id: StoreId, boot: u64) -> Config {
        let mut config = Config::new(id, id.0 << 32 | boot);
        // Scripts need time between two steps of one lease.
        config.promise_divisor = 1;
        if self.small_log {
            config.log_keep_bytes = 64;
            config.log_max_bytes = 128;
        }
        if self.small_chunks {
            config.chunk_records_max = 3;
            config.clear_records_min = 2;
        }
        config
    }

    fn start(&mut self, id: StoreId) {
        let now = self.now_of(id);
        let boots = self.nodes[&id].boots + 1;
        let config = self.config(id, boots);
        let node = self.nodes.get_mut(&id).expect("a store of the cluster");
        node.boots = boots;
        node.shared = Arc::default();
        node.shared.raise_cluster_version(ClusterVersion::CURRENT);
        let sizes = LogConfig {
            truncated_bytes_max: if self.keeps_log { 1 << 20 } else { 0 },
            ..LogConfig::default()
        };
        let (log, recovered) =
            SegmentedLog::open(node.disk.clone(), sizes).expect("the log opens after a crash");
        let evaluators =
            Evaluators::new([(EvaluatorId::REDIS, Arc::new(Words) as Arc<dyn Evaluator>)]);
        let draw = Box::new(move |_| 20 + id.0 as usize * 3);
        let engine: Arc<dyn StateEngine> = node.engine.clone();
        match Worker::recover(
            config,
            draw,
            engine,
            Box::new(log),
            recovered,
            node.shared.clone(),
            evaluators,
            now,
        ) {
            Ok(w) => node.worker = Some(w),
            Err(e) => {
                let _ = writeln!(self.out, "s{id} refuses to start: {e}");
            }
        }
    }

    /// Copies the records of a store's state engine, up to the key `end`.
    fn keep_state(&mut self, id: StoreId, end: &[u8]) {
        let node = self.nodes.get_mut(&id).expect("a store of the cluster");
        node.kept = WriteBatch::default();
        node.engine.scan(&[], end, &mut |key, value| {
            node.kept.put(key.to_vec(), value.to_vec());
            ControlFlow::Continue(())
        });
    }

    fn set_state_back(&mut self, id: StoreId) {
        let node = self.nodes.get_mut(&id).expect("a store of the cluster");
        node.engine = Arc::new(MemEngine::new());
        node.engine.write(&node.kept);
        node.engine.flush();
    }

    fn crash(&mut self, id: StoreId) {
        let node = self.nodes.get_mut(&id).expect("a store of the cluster");
        node.worker = None;
        node.inbox.clear();
        node.engine.crash(0);
        node.disk.crash(Default::default());
    }

    /// Recovers the cluster after all other stores are lost for good. `stores` don't run.
    fn recover(&mut self, stores: BTreeSet<StoreId>) {
        let mut found: BTreeMap<RangeId, Vec<(StoreId, SurvivingReplica)>> = BTreeMap::new();
        let mut logs = BTreeMap::new();
        for id in &stores {
            let node = &self.nodes[id];
            assert!(node.worker.is_none(), "s{id} runs");
            let (log, mut recovered) = SegmentedLog::open(node.disk.clone(), LogConfig::default())
                .expect("the log opens after a crash");
            logs.insert(*id, log);
            for (replica, d, applied) in meta::all_ranges(&*node.engine).expect("readable") {
                let merging = node.engine.get(&meta::merging_key(d.id)).is_some();
                let log = recovered.groups.remove(&d.id);
                let range = d.id;
                let survivor = SurvivingReplica::new((replica, *id), d, applied, merging, log);
                found.entry(range).or_default().push((*id, survivor));
            }
        }
        for (range, survivors) in found {
            if survivors.iter().any(|(_, s)| {
                unsafe_recovery::has_quorum(&s.committed_members().expect("a sound log"), &stores)
            }) {
                let _ = writeln!(self.out, "r{range} keeps its majority");
                continue;
            }
            let best = survivors.iter().max_by_key(|(_, s)| s.position());
            let best = best.expect("found somewhere").0;
            for (id, survivor) in &survivors {
                let log = logs.get_mut(id).expect("opened");
                let LogEnd { term, index } = survivor.position();
                let applied = survivor.applied.index;
                let done = if *id == best {
                    match survivor.stand_alone(log, None) {
                        Ok(alone) => format!("stands alone at epoch {}", show_epoch(&alone)),
                        Err(why) => format!("refused: {why}"),
                    }
                } else {
                    survivor.stand_down(log);
                    "stands down".into()
                };
                let _ = writeln!(
                    self.out,
                    "s{id} r{range} applied {applied} last {index} of term {term}: {done}"
                );
            }
        }
        for log in logs.values_mut() {
            if log.has_staged() {
                log.write().expect("memory has room");
                log.sync().expect("memory has room");
            }
        }
    }

    fn tick(&mut self) {
        self.now.mono_ns += 50_000_000;
        self.now.wall_ms += 50;
        let now_ns = self.now.mono_ns;
        for (_, from, to, bytes) in self.under_way.extract_if(.., |(at, ..)| *at <= now_ns) {
            let node = self.nodes.get_mut(&to).expect("a store of the cluster");
            node.inbox.push((from, bytes));
        }
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.round(id);
        }
        self.settle();
    }

    /// The time by the clocks of a store.
    fn now_of(&self, id: StoreId) -> ClockReading {
        let ahead = self.ahead.get(&id).copied().unwrap_or(0);
        ClockReading {
            wall_ms: self.now.wall_ms.saturating_add_signed(ahead),
            ..self.now
        }
    }

    fn round(&mut self, id: StoreId) {
        let now = self.now_of(id);
        let node = self.nodes.get_mut(&id).expect("a store of the cluster");
        let Some(worker) = node.worker.as_mut().filter(|_| !self.stuck.contains(&id)) else {
            return node.inbox.clear();
        };
        let mut outbox = Outbox::default();
        for (from, bytes) in std::mem::take(&mut node.inbox) {
            worker.handle(
                now,
                Event::Raft {
                    from,
                    envelopes: bytes,
                },
            );
        }
        if worker.begin_round(now, &mut outbox) {
            worker.sync(now);
        }
        worker.finish_round(now, &mut outbox);
        for work in outbox.offloaded.drain(..) {
            match &mut self.late_results {
                Some(late) => late.push((id, work.run())),
                None => worker.handle(now, work.run()),
            }
        }
        self.send(id, outbox);
    }

    fn send(&mut self, from: StoreId, outbox: Outbox) {
        for orphan in &outbox.orphans {
            let orphan = transactions::show_orphan(orphan);
            let _ = writeln!(self.out, "s{from} asks for the end of {orphan}");
        }
        let up = |to: &StoreId, nodes: &BTreeMap<StoreId, Node>, cut: &BTreeSet<_>| {
            !cut.contains(&(from, *to)) && nodes.get(to).is_some_and(|n| n.worker.is_some())
        };
        for (to, envelope) in outbox.envelopes {
            if !up(&to, &self.nodes, &self.cut) {
                continue;
            }
            let bytes = wire::encode([&envelope]);
            if self.delay_ns > 0 {
                let at_ns = self.now.mono_ns + self.delay_ns;
                self.under_way.push((at_ns, from, to, bytes));
            } else {
                let node = self.nodes.get_mut(&to).expect("just seen");
                node.inbox.push((from, bytes));
            }
        }
        for snapshot in outbox.snapshots {
            match &mut self.held {
                Some(held) => held.push((from, snapshot)),
                None => self.deliver(from, snapshot),
            }
        }
    }

    fn deliver(&mut self, from: StoreId, s: SnapshotToSend) {
        let now = self.now;
        let node = self.nodes.get_mut(&s.to).expect("a store of the cluster");
        let receiver = node.worker.as_mut();
        let receiver = receiver.filter(|_| !self.cut.contains(&(from, s.to)));
        let ok = receiver.is_some();
        if let Some(worker) = receiver {
            let mut stager = node.engine.stage().expect("memory has room");
            let mut n = 0;
            s.scan(&[], &mut |k, v| {
                stager.add(k, v).expect("memory has room");
                n += 1;
                ControlFlow::Continue(())
            });
            let staged = stager.finish().expect("memory has room");
            let _ = writeln!(
                self.out,
                "snapshot of r{} with {n} records: s{from} → s{}",
                s.range.id, s.to
            );
            worker.handle(
                now,
                Event::SnapshotReceived {
                    envelope: s.envelope.clone(),
                    staged,
                },
            );
        }
        let sent = Event::SnapshotSent {
            range: s.range.id,
            to: s.envelope.to,
            ok,
        };
        self.nodes
            .get_mut(&from)
            .and_then(|n| n.worker.as_mut())
            .expect("the sender runs")
            .handle(now, sent);
    }

    fn settle(&mut self) {
        for _ in 0..200 {
            let busy: Vec<StoreId> = self
                .nodes
                .iter()
                .filter(|(_, n)| {
                    n.worker
                        .as_ref()
                        .is_some_and(|w| w.has_work() || !n.inbox.is_empty())
                })
                .map(|(id, _)| *id)
                .collect();
            if busy.is_empty() {
                break;
            }
            for id in busy {
                self.round(id);
            }
        }
        let mut replies = std::mem::take(
            &mut *self
                .replies
                .0
                .lock()
                .expect("no test panics while replying"),
        );
        replies.sort_by_key(|(token, _)| *token);
        for (token, response) in replies {
            let asked = self
                .asked
                .remove(&token)
                .expect("each request is answered once");
            let text = match response {
                Ok(bytes)
                    if asked.starts_with("split")
                        || asked.starts_with("merge")
                        || asked.starts_with("change")
                        || asked.starts_with("leave") =>
                {
                    format!("done ({} bytes)", bytes.len())
                }
                Ok(bytes) if asked.starts_with("barrier") || asked.starts_with("verify") => {
                    let reply = AdminReply::decode(bytes).expect("an admin reply");
                    format!("index {} of term {}", reply.index, reply.term)
                }
                Ok(bytes) if asked.starts_with("progress") || asked.starts_with("compact") => {
                    progress(&ReplicaStatus::decode(bytes).expect("a replica's status"))
                }
                Ok(bytes) if asked.split(' ').next().is_some_and(transactions::is_verb) => {
                    transactions::show(bytes)
                }
                Ok(bytes) if asked.starts_with("outcome") => writes::show(bytes),
                Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
                Err(e) => format!("error: {e}"),
            };
            let _ = writeln!(self.out, "{asked} → {text}");
        }
    }

    fn descriptor(&self, s: StoreId, range: u64) -> RangeDescriptor {
        let routes = self.nodes[&s].shared.routes();
        routes
            .into_iter()
            .find(|route| route.range.id.0 == range)
            .expect("the store has a replica of the range")
            .range
    }

    fn request(&mut self, s: StoreId, request: Request, line: &str) {
        self.token += 1;
        self.asked.insert(self.token, line.to_owned());
        let event = Event::Request {
            request,
            sink: self.replies.clone(),
            token: self.token,
            arrived_ns: 0,
        };
        let now = self.now_of(s);
        self.nodes
            .get_mut(&s)
            .and_then(|n| n.worker.as_mut())
            .expect("a running store")
            .handle(now, event);
        if !line.ends_with('&') {
            self.settle();
        }
    }

    fn admin(&mut self, s: StoreId, d: &RangeDescriptor, kind: admin::Kind, line: &str) {
        let command = AdminCommand { kind: Some(kind) }.encode_to_vec().into();
        let request = Request {
            range: d.id,
            version: d.epoch.version,
            term: 0,
            mark: TraceMark::NONE,
            request_stream: RequestStreamTag::NONE,
            body: RequestBody::Admin(command),
        };
        self.request(s, request, line);
    }

    fn command(&mut self, s: StoreId, command: &str, version: Option<u64>, line: &str) {
        let command = command.trim_end_matches(" &");
        let key = command
            .split(' ')
            .nth(1)
            .expect("a command with a key")
            .to_owned();
        let routes = self.nodes[&s].shared.routes();
        let d = match version {
            // The route at the cluster's beginning.
            Some(_) => routes.into_iter().next(),
            None => routes
                .into_iter()
                .find(|r| r.range.contains(key.as_bytes())),
        };
        let d = d.expect("the store has a replica of the key's range").range;
        let body = RequestBody::Command {
            evaluator: EvaluatorId::REDIS,
            read_only: command.starts_with("get ") || command.starts_with("keys "),
            command: Bytes::copy_from_slice(command.as_bytes()),
        };
        let request = Request {
            range: d.id,
            version: version.unwrap_or(d.epoch.version),
            term: 0,
            mark: TraceMark::NONE,
            request_stream: RequestStreamTag::NONE,
            body,
        };
        self.request(s, request, line);
    }

    fn local_read(&mut self, s: StoreId, key: &str) {
        let node = &self.nodes[&s];
        let evaluators =
            Evaluators::new([(EvaluatorId::REDIS, Arc::new(Words) as Arc<dyn Evaluator>)]);
        let reader = LocalReader::new(node.shared.clone(), node.engine.clone(), evaluators);
        let d = node
            .shared
            .routes()
            .into_iter()
            .map(|route| route.range)
            .find(|d| d.contains(key.as_bytes()))
            .expect("a replica of the range");
        let command = Bytes::from(format!("get {key}"));
        let read = reader
            .begin(
                d.id,
                d.epoch.version,
                EvaluatorId::REDIS,
                &command,
                self.now_of(s),
            )
            .and_then(|r| r.validate(self.now_of(s)));
        let text = read.map_or("no lease".into(), |v| {
            String::from_utf8_lossy(&v).into_owned()
        });
        let _ = writeln!(self.out, "local-read s{s} {key} → {text}");
    }

    fn status(&mut self) {
        for (id, node) in &self.nodes {
            let Some(w) = &node.worker else {
                let _ = writeln!(self.out, "s{id} is down");
                continue;
            };
            for g in w.groups(self.now) {
                let role = if g.is_leader { "leads" } else { "follows" };
                let _ = write!(
                    self.out,
                    "s{id} r{} p{} {role} term {} applied {} last {} truncated {}",
                    g.range, g.replica, g.term, g.applied.0, g.last_index, g.truncated
                );
                if let Some(d) = g.descriptor {
                    let text = |b: &Bytes| String::from_utf8_lossy(b).into_owned();
                    let members: Vec<String> = d
                        .replicas
                        .iter()
                        .map(|r| format!("p{}@s{} {:?}", r.id, r.store, r.role))
                        .collect();
                    let _ = write!(
                        self.out,
                        " [{:?}, {:?}) epoch {}.{} {}",
                        text(&d.start),
                        text(&d.end),
                        d.epoch.conf_version,
                        d.epoch.version,
                        members.join(", ")
                    );
                }
                match g.merging {
                    Some(MergeRole::Frozen { .. }) => self.out += " frozen",
                    Some(MergeRole::Absorbing { aborted: false, .. }) => self.out += " absorbing",
                    Some(MergeRole::Absorbing { aborted: true, .. }) if g.pinned => {
                        self.out += " aborted"
                    }
                    _ => {}
                }
                if g.transactions > 0 {
                    let _ = write!(self.out, " transactions {}", g.transactions);
                }
                let _ = writeln!(self.out, "{}", if g.leased { " leased" } else { "" });
            }
        }
    }

    fn hashes(&mut self) {
        let mut by_range: BTreeMap<RangeId, BTreeSet<u64>> = BTreeMap::new();
        let mut copies: BTreeMap<RangeId, usize> = BTreeMap::new();
        for node in self.nodes.values() {
            let Some(w) = &node.worker else { continue };
            for g in w.groups(self.now) {
                if let Some(h) = w.state_hash(g.range) {
                    by_range.entry(g.range).or_default().insert(h);
                    *copies.entry(g.range).or_default() += 1;
                }
            }
        }
        for (range, hashes) in by_range {
            let equal = if hashes.len() == 1 {
                "equal"
            } else {
                "DIFFERENT"
            };
            let _ = writeln!(self.out, "r{range}: {} replicas, {equal}", copies[&range]);
        }
    }
}

fn progress(status: &ReplicaStatus) -> String {
    let peers = status.peers.iter().map(|p| {
        let caught_up = if p.caught_up { "" } else { " behind" };
        format!(
            "p{}@s{} {} {}{caught_up}",
            p.replica, p.store, p.state, p.matched
        )
    });
    let peers: Vec<String> = peers.collect();
    format!(
        "{} durable {} [{}]",
        status.role,
        status.durable_applied,
        peers.join(", ")
    )
}
