//! Tests rolling upgrades. Any store may lead range 1, stop, go back to its previous program, join
//! and be removed. The invariants of version.rs are checked after each step.

use super::*;
use crate::heartbeat::HeartbeatClient;
use crate::state::StoreState;
use crate::state::tests::{Range1, set_state, store};
use proptest::prelude::*;
use rangekv_proto::internal::placement_command::{Kind, ReadState, SetConfig};
use rangekv_proto::internal::{Heartbeat, HeartbeatReply, RangeDescriptor, RangeReport, Replica};

const OLD: ClusterVersion = ClusterVersion::CURRENT;
/// The version of a pretended newer program.
const NEW: ClusterVersion = ClusterVersion(OLD.0 + 1);

/// One store: the state on its disk, and its running process.
#[derive(Debug)]
struct Node {
    id: u64,
    /// The cluster's version, on the store's disk.
    cluster: ClusterVersion,
    sealed: ClusterVersion,
    process: Option<Process>,
    removed: bool,
}

#[derive(Debug)]
struct Process {
    program: ClusterVersion,
    heartbeats: HeartbeatClient,
    leader: DriverLeaderState,
}

#[derive(Default)]
struct Cluster {
    range: Range1,
    nodes: Vec<Node>,
    /// Index of the store that leads range 1.
    leader: usize,
    term: u64,
    now_ms: u64,
    version: ClusterVersion,
    /// An order to finalize was accepted, or `auto-finalize` is on.
    is_decided: bool,
}

#[derive(Clone, Debug)]
enum Step {
    /// Stops a node and starts it again with this program, if its directory allows it.
    Restart(usize, ClusterVersion),
    Stop(usize),
    Lead(usize),
    /// Sends a heartbeat. Its reply may be lost.
    Heartbeat(usize, bool),
    Join(ClusterVersion),
    Remove(usize),
    /// Orders this node to finalize the upgrade.
    Finalize(usize),
}

/// A report from `leader` that it leads a range over all keys in `term`.
fn all_keys(term: u64, leader: u64, stores: &[u64]) -> RangeReport {
    let replica = |&store: &u64| Replica {
        id: store,
        store,
        role: 0,
    };
    let range = RangeDescriptor {
        id: 2,
        version: 1,
        conf_version: term,
        replicas: stores.iter().map(replica).collect(),
        ..RangeDescriptor::default()
    };
    RangeReport {
        range: Some(range),
        leader_store: leader,
        term,
        ..RangeReport::default()
    }
}

impl Cluster {
    fn new(stores: usize, program: ClusterVersion) -> Cluster {
        let mut cluster = Cluster {
            term: 1,
            ..Cluster::default()
        };
        for _ in 0..stores {
            cluster.join(program);
        }
        cluster
    }

    fn state(&mut self) -> PlacementState {
        let reply = self.range.run(Kind::ReadState(ReadState {}));
        reply.state.expect("it is readable")
    }

    fn program(&self, node: usize) -> Option<ClusterVersion> {
        Some(self.nodes.get(node)?.process.as_ref()?.program)
    }

    /// Registers a store with the leader of range 1.
    fn register(&mut self, node: usize) -> bool {
        let (id, cluster) = (self.nodes[node].id, self.nodes[node].cluster);
        let program = self.program(node).expect("it runs");
        let reply = self.range.run(Kind::RegisterStore(RegisterStore {
            record: Some(store(id, &format!("n{id}"), id, &format!("a:{id}"))),
            supports: program.0,
            cluster_version: cluster.0,
            ..RegisterStore::default()
        }));
        reply.error.is_empty()
    }

    fn join(&mut self, program: ClusterVersion) {
        let id = self.nodes.len() as u64 + 1;
        // The first store founds the cluster at the old version.
        let version = of(&self.state()).max(OLD);
        self.nodes.push(Node {
            id,
            cluster: OLD,
            sealed: OLD,
            process: None,
            removed: false,
        });
        let node = self.nodes.len() - 1;
        self.start(node, program);
        if self.register(node) {
            // The reply to a join gives the cluster's version.
            (self.nodes[node].cluster, self.nodes[node].sealed) = (version, version)
        } else {
            assert!(program < version, "refused without need");
            self.nodes[node].process = None;
            self.nodes[node].removed = true;
        }
    }

    fn start(&mut self, node: usize, program: ClusterVersion) {
        let node = &mut self.nodes[node];
        node.process = (program >= node.sealed && !node.removed).then(|| Process {
            program,
            heartbeats: HeartbeatClient::new(StoreId(node.id), node.id),
            leader: DriverLeaderState::default(),
        });
    }

    fn lead(&mut self, node: usize) {
        if self.program(node).is_some() {
            self.leader = node;
            self.term += 1;
        }
    }

    fn answer(&mut self, heartbeat: &Heartbeat) -> Option<HeartbeatReply> {
        let (now_ms, term, state) = (self.now_ms, self.term, self.state());
        let process = self.nodes[self.leader].process.as_mut()?;
        let mut reply = process.leader.heartbeat(now_ms, term, heartbeat, &state);
        if let Some(raise) = process.leader.version_to_raise(&state) {
            let raised = self.range.run(Kind::RaiseVersion(raise));
            reply.cluster_version = raised.state.expect("it was asked rightly").cluster_version;
        }
        Some(reply)
    }

    fn heartbeat(&mut self, node: usize, lost: bool) {
        self.now_ms += 100;
        let now_ms = self.now_ms;
        let Some(program) = self.program(node) else {
            return;
        };
        let (id, sealed) = (self.nodes[node].id, self.nodes[node].sealed);
        let process = self.nodes[node].process.as_mut().expect("it runs");
        let leads = node == self.leader;
        let store_report = Heartbeat {
            ranges: leads
                .then(|| all_keys(self.term, id, &[id]))
                .into_iter()
                .collect(),
            supports: program.0,
            sealed: sealed.0,
            ..Heartbeat::default()
        };
        let (ticket, heartbeat) = process.heartbeats.build(now_ms, store_report);
        let Some(reply) = self.answer(&heartbeat).filter(|_| !lost) else {
            return;
        };
        let node = &mut self.nodes[node];
        let process = node.process.as_mut().expect("it runs");
        let update = process.heartbeats.reply(now_ms, ticket, &reply);
        let Ok(update) = update else {
            return;
        };
        node.cluster = node.cluster.max(update.cluster_version);
        node.sealed = node.sealed.max(update.seal).max(node.cluster);
        assert!(node.sealed <= program, "it would lock itself out");
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Restart(node, program) if node < self.nodes.len() => {
                self.start(node, program);
                if self.program(node).is_some() && !self.register(node) {
                    self.nodes[node].process = None;
                }
            }
            Step::Stop(node) if node < self.nodes.len() => self.nodes[node].process = None,
            Step::Finalize(node) if self.program(node) == Some(NEW) => self.finalize(node),
            Step::Lead(node) => self.lead(node),
            Step::Heartbeat(node, lost) => self.heartbeat(node, lost),
            Step::Join(program) if self.nodes.len() < 6 => self.join(program),
            Step::Remove(node) if self.nodes.get(node).is_some_and(|n| n.process.is_none()) => {
                self.nodes[node].removed = true;
                let id = self.nodes[node].id;
                self.range.run(set_state(id, StoreState::Removed));
            }
            _ => {}
        }
        self.check();
    }

    fn finalize(&mut self, node: usize) {
        if self.program(self.leader) == Some(NEW) && held_back(self).is_empty() {
            (self.nodes[node].sealed, self.is_decided) = (NEW, true);
        }
    }

    fn check(&mut self) {
        let version = of(&self.state());
        assert!(version >= self.version, "{} → {version}", self.version);
        self.version = version;
        for node in self.nodes.iter().filter(|n| !n.removed) {
            assert!(node.cluster <= version, "{node:?} uses {}", node.cluster);
            assert!(node.sealed >= version, "{node:?} is open at {version}");
            assert!(self.is_decided || node.sealed == OLD, "{node:?} is sealed");
        }
    }

    /// Enough heartbeats for all stores to report, seal, report the seal, and learn the new
    /// version.
    fn all_heard(&mut self) {
        for _ in 0..5 {
            (0..self.nodes.len()).for_each(|node| self.step(&Step::Heartbeat(node, false)));
        }
    }

    /// Upgrades the remaining old nodes, removes the stopped ones, and finalizes.
    fn finish(&mut self) {
        for node in 0..self.nodes.len() {
            match self.program(node) {
                Some(_) => self.step(&Step::Restart(node, NEW)),
                None => self.step(&Step::Remove(node)),
            }
        }
        let running = (0..self.nodes.len()).find(|n| self.program(*n).is_some());
        let Some(leader) = running else { return };
        self.lead(leader);
        self.all_heard();
        self.step(&Step::Finalize(leader));
        self.all_heard();
        assert_eq!(self.version, NEW);
        let known = self.nodes.iter().filter(|n| n.process.is_some());
        assert!(known.into_iter().all(|n| n.cluster == NEW));
    }
}

fn any_step() -> impl Strategy<Value = Step> {
    let node = || 0usize..6;
    let program = || prop_oneof![Just(OLD), Just(NEW), Just(NEW)];
    prop_oneof![
        4 => (node(), program()).prop_map(|(node, program)| Step::Restart(node, program)),
        1 => node().prop_map(Step::Stop),
        2 => node().prop_map(Step::Lead),
        9 => (node(), prop::bool::weighted(0.2)).prop_map(|(n, lost)| Step::Heartbeat(n, lost)),
        1 => program().prop_map(Step::Join),
        1 => node().prop_map(Step::Remove),
        3 => node().prop_map(Step::Finalize),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]
    #[test]
    fn whatever_happens_nobody_reads_what_it_does_not_understand(
        steps in prop::collection::vec(any_step(), 0..80),
    ) {
        let mut cluster = Cluster::new(3, OLD);
        steps.iter().for_each(|step| cluster.step(step));
        cluster.finish();
    }
}

/// The stores that hold the version back, and the reasons, according to the leader.
fn held_back(cluster: &mut Cluster) -> Vec<(u64, String)> {
    let state = cluster.state();
    let process = cluster.nodes[cluster.leader].process.as_ref();
    let held = process
        .expect("it runs")
        .leader
        .held_back(cluster.now_ms, &state);
    held.into_iter().map(|h| (h.store, h.why)).collect()
}

#[test]
fn all_stores_can_go_back_until_the_upgrade_is_finalized() {
    let mut cluster = Cluster::new(3, OLD);
    cluster.join(NEW);
    for program in [NEW, OLD, NEW] {
        for node in 0..4 {
            cluster.step(&Step::Restart(node, program));
            assert_eq!(cluster.program(node), Some(program));
            cluster.lead(node);
            cluster.all_heard();
        }
        assert_eq!((cluster.version, held_back(&mut cluster)), (OLD, vec![]));
    }
    cluster.step(&Step::Stop(1));
    (0..4).for_each(|_| cluster.all_heard());
    assert_eq!(held_back(&mut cluster), [(2, "it is down".to_owned())]);
    cluster.finish();

    // The next upgrade needs an order of its own.
    for node in [0, 2, 3] {
        cluster.step(&Step::Restart(node, ClusterVersion(NEW.0 + 1)));
    }
    cluster.lead(0);
    cluster.all_heard();
    assert!(cluster.nodes.iter().all(|node| node.sealed <= NEW));
}

#[test]
fn a_finalization_waits_for_a_store_that_has_just_gone_back_and_outlasts_its_leader() {
    let mut cluster = Cluster::new(3, NEW);
    cluster.all_heard();
    cluster.step(&Step::Restart(2, OLD));
    cluster.step(&Step::Finalize(1));
    cluster.all_heard();
    assert_eq!((cluster.version, cluster.nodes[1].sealed), (OLD, NEW));
    assert_eq!(held_back(&mut cluster)[0].0, 3);
    (0..3).for_each(|node| cluster.step(&Step::Restart(node, NEW)));
    cluster.lead(2);
    cluster.all_heard();
    assert_eq!(cluster.version, NEW);
}

#[test]
fn with_auto_finalize_the_version_rises_when_the_last_old_store_is_upgraded_or_removed() {
    for upgraded in [true, false] {
        let mut cluster = Cluster::new(3, OLD);
        let (name, value) = (AUTO_FINALIZE.name.into(), "on".into());
        cluster
            .range
            .run(Kind::SetConfig(SetConfig { name, value }));
        cluster.is_decided = true;
        for node in [0, 1] {
            cluster.step(&Step::Restart(node, NEW));
        }
        cluster.lead(0);
        cluster.step(&Step::Heartbeat(0, false));
        let silent = "it has not been heard".to_owned();
        assert_eq!(held_back(&mut cluster)[0], (2, silent));
        cluster.all_heard();
        assert_eq!(cluster.version, OLD);
        let old = format!("its program supports versions up to {OLD}");
        assert_eq!(held_back(&mut cluster), [(3, old)]);
        // Until then an upgraded store may go back.
        cluster.step(&Step::Restart(1, OLD));
        assert_eq!(cluster.program(1), Some(OLD));
        cluster.step(&Step::Restart(1, NEW));
        if upgraded {
            cluster.step(&Step::Restart(2, NEW))
        } else {
            cluster.step(&Step::Stop(2));
            cluster.step(&Step::Remove(2));
        }
        cluster.all_heard();
        assert_eq!((cluster.version, held_back(&mut cluster)), (NEW, vec![]));
        cluster.step(&Step::Restart(1, OLD));
        assert_eq!(cluster.program(1), None, "its directory is sealed");
    }
}

#[test]
fn an_old_store_that_comes_later_is_refused_with_both_numbers_and_the_remedy() {
    let mut cluster = Cluster::new(1, NEW);
    cluster.finish();
    let refused = cluster.range.run(Kind::RegisterStore(RegisterStore {
        record: Some(store(0, "n9", 9, "a:9")),
        supports: OLD.0,
        ..RegisterStore::default()
    }));
    assert_eq!(
        refused.error,
        format!(
            "the cluster has version {NEW}, and the program of n9 supports versions up to {OLD}: \
             start it with a newer version of rangekv"
        )
    );
}

#[test]
fn a_program_below_the_oldest_version_may_neither_register_nor_report() {
    let oldest = ClusterVersion::OLDEST;
    // Also while range 1 knows no version yet.
    for stores in [0, 1] {
        let mut cluster = Cluster::new(stores, OLD);
        let state = cluster.state();
        for (supports, program) in [(0, "names no version"), (8, "supports versions up to 8")] {
            let version = if stores == 0 { oldest } else { OLD };
            let said = |store: &str| {
                format!(
                    "the cluster has version {version}, and the program of {store} {program}: \
                     start it with a newer version of rangekv"
                )
            };
            let refused = cluster.range.run(Kind::RegisterStore(RegisterStore {
                record: Some(store(0, "n9", 9, "a:9")),
                supports,
                ..RegisterStore::default()
            }));
            assert_eq!(refused.error, said("n9"));
            let heartbeat = Heartbeat {
                store: 1,
                incarnation: 1,
                supports,
                ..Heartbeat::default()
            };
            let reply = DriverLeaderState::default().heartbeat(0, 1, &heartbeat, &state);
            assert_eq!(reply.error, said("store 1"));
        }
        assert_eq!(cluster.state(), state);
    }
}

#[test]
fn only_a_store_with_a_directory_of_the_cluster_tells_range_1_the_version() {
    let mut cluster = Cluster::default();
    for (id, cluster_version, expected) in [(1, 0, 0), (2, OLD.0, OLD.0), (3, 0, OLD.0)] {
        let reply = cluster.range.run(Kind::RegisterStore(RegisterStore {
            record: Some(store(id, &format!("n{id}"), id, &format!("a:{id}"))),
            supports: NEW.0,
            cluster_version,
            ..RegisterStore::default()
        }));
        assert_eq!(reply.error, "");
        assert_eq!(cluster.state().cluster_version, expected, "store {id}");
    }
}

#[test]
fn a_member_that_holds_replicas_counts_before_it_registers() {
    let mut cluster = Cluster::new(2, NEW);
    let state = cluster.state();
    let mut leader = DriverLeaderState::default();
    for id in [1, 2] {
        let heartbeat = Heartbeat {
            store: id,
            incarnation: id,
            ranges: vec![all_keys(5, id, &[1, 2, 3])],
            full: true,
            supports: NEW.0,
            sealed: NEW.0,
            ..Heartbeat::default()
        };
        let reply = leader.heartbeat(0, 1, &heartbeat, &state);
        assert_eq!((reply.error.as_str(), reply.seal), ("", OLD.0));
    }
    assert_eq!(leader.version_to_raise(&state), None);
    let held = leader.held_back(0, &state);
    assert_eq!(held.iter().map(|h| h.store).collect::<Vec<_>>(), [3]);
}

#[test]
fn the_version_waits_until_every_range_is_known() {
    let mut cluster = Cluster::new(2, NEW);
    let state = cluster.state();
    let mut leader = DriverLeaderState::default();
    let mut left = all_keys(5, 1, &[1]);
    left.range.as_mut().expect("it is set").end = b"m".to_vec().into();
    let mut right = all_keys(5, 2, &[2]);
    let range = right.range.as_mut().expect("it is set");
    (range.id, range.start) = (3, b"m".to_vec().into());
    for (store, report, raised) in [(1, left, false), (2, right, true)] {
        let heartbeat = Heartbeat {
            store,
            incarnation: store,
            ranges: vec![report],
            full: true,
            supports: NEW.0,
            sealed: NEW.0,
            ..Heartbeat::default()
        };
        leader.heartbeat(0, 1, &heartbeat, &state);
        assert_eq!(leader.version_to_raise(&state).is_some(), raised, "{store}");
    }
}
