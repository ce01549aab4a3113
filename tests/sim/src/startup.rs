//! Starts the program on each machine, with the command line that its administrator would give it.
//!
//! With [`Class::Bootstrap`] the machines begin empty, and found their cluster under the run's faults. Otherwise their directories are
//! prepared, so that the run's time goes to a cluster that serves. With a placement driver, a machine that replaces a lost one joins by
//! itself. A rolling upgrade restarts each store with a pretended next version, which has no new formats.
//!
//! Checked:
//! - All members belong to one cluster, and no two directories ever get the same id.
//! - A founder that was wiped founds no second cluster, even if it reaches nobody.
//! - No store uses a cluster version for which another member is not sealed.
//! - A process ends itself only for a full disk, or because it was wiped or is a copy.

use crate::admin::Led;
use crate::cluster::{Cluster, Event, trace};
use crate::faults::Class;
use crate::nemesis::NemesisEvent;
use crate::node::{Node, Ran, guarded};
use crate::world::random::stream_of;
use crate::world::runtime::{Effect, Runtime, SimWorld};
use crate::world::schedule::{MS, SEC, Time};
use rand::RngExt;
use rand::rngs::SmallRng;
use rangekv_node::identity::address_book::AddressBook;
use rangekv_node::identity::membership::{Membership, StoreAddresses};
use rangekv_node::identity::{self, DataDir, DataDirError, FirstStartMode, InitialMember};
use rangekv_pd::bootstrap::InitialLayout;
use rangekv_pd::config::ReplicationMode;
use rangekv_pd::state::StoreRole;
use rangekv_proto::internal::Initialise;
use rangekv_proto::{ClusterVersion, RangeDescriptor, StoreId};
use rangekv_store::log::RecoveredLog;
use rangekv_store::log::disk::SimDisk;
use rangekv_store::log::segmented::SegmentedLog;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The id of a cluster whose directories were prepared.
const PREPARED: u64 = 1;

/// The part of a process that exists before its store is a member.
pub(crate) struct Program {
    pub runtime: Runtime,
    pub membership: Arc<Membership>,
    /// The times of its alarms in the schedule.
    pub alarms: Vec<Time>,
    /// The log, while the process asks its witnesses.
    pub log: Option<(SegmentedLog<SimDisk>, RecoveredLog)>,
    /// When it introduces itself again to a machine that refuses its link.
    pub retry_at: BTreeMap<usize, Time>,
}

impl Program {
    /// What a task of this program needs.
    pub fn handles(&self) -> (Arc<Membership>, SimWorld) {
        (self.membership.clone(), self.runtime.world.clone())
    }
}

/// The address of a machine for other stores.
pub(crate) fn address(node: usize) -> String {
    format!("n{node}:1")
}

pub(crate) fn member(node: usize) -> InitialMember {
    InitialMember {
        name: format!("n{node}"),
        address: address(node),
    }
}

impl Cluster {
    pub(crate) fn node_at(&self, at: &str) -> usize {
        (0..self.nodes.len())
            .find(|node| address(*node) == at)
            .expect("the address of a machine")
    }

    /// The newest version that programs support in this run.
    pub(crate) fn newest(&self) -> ClusterVersion {
        ClusterVersion(ClusterVersion::CURRENT.0 + u32::from(self.has(Class::Upgrade)))
    }

    /// Starts the first stores.
    pub(crate) fn bootstrap(&mut self, rng: &mut SmallRng) -> Result<(), String> {
        let all = 0..self.nodes.len();
        let has_zones = !self.faults.zones.is_empty();
        if self.data_ranges == 0 {
            self.data_ranges = if has_zones { 5 } else { rng.random_range(1..6) };
        }
        for node in all.clone() {
            self.nodes[node].store = StoreId(node as u64 + 1);
            if self.has(Class::Upgrade) {
                let at = rng.random_range(0..self.faults.duration);
                self.schedule
                    .at(at, Event::Nemesis(NemesisEvent::Upgrade(node)));
            }
        }
        if self.has(Class::Bootstrap) {
            let members = all.clone().map(member).collect();
            self.nodes[rng.random_range(all.clone())].first_start =
                FirstStartMode::Bootstrap(members);
            for node in all {
                let late = [MS, 200 * MS, 2 * SEC][rng.random_range(0..3)];
                self.schedule.at(
                    rng.random_range(0..late),
                    Event::Nemesis(NemesisEvent::Restart(node)),
                );
            }
            return Ok(());
        }
        let members = Vec::from_iter(all.clone().map(member));
        let factor = if all.len() == 5 && !has_zones && rng.random_bool(0.4) {
            5
        } else {
            3
        };
        let plan = InitialLayout::plan(&members, self.data_ranges, ReplicationMode::Fixed(factor))
            .map_err(|e| e.to_string())?;
        for node in all {
            let offer =
                plan.initialise(PREPARED, ClusterVersion::CURRENT, self.nodes[node].store, 0);
            self.prepare_and_start(node, offer.expect("it is in the plan"))?;
        }
        Ok(())
    }

    fn prepare_and_start(&mut self, node: usize, mut offer: Initialise) -> Result<(), String> {
        let membership = self.read_directory(node).map_err(|e| e.to_string())?;
        offer.incarnation = membership.incarnation;
        membership.take(&offer)?;
        self.start_node(node)
    }

    /// Empties the disk of a machine, and adds another machine. The old one is started again if it was the founder.
    pub(crate) fn replace_machine(&mut self, node: usize) -> Result<(), String> {
        self.crash_node(node, true);
        (self.nodes[node].wiped, self.nodes[node].files) = (true, Arc::default());
        if matches!(self.nodes[node].first_start, FirstStartMode::Bootstrap(_)) {
            self.counts.wiped_founders += 1;
            self.start_node(node)?;
        }
        self.add_machine()
    }

    /// Adds a machine, and starts its store.
    pub(crate) fn add_machine(&mut self) -> Result<(), String> {
        let new = self.add_node();
        self.nodes[new].supports = self.newest();
        if self.has_placement() {
            self.counts.joins += 1;
            self.nodes[new].first_start = FirstStartMode::Join((0..new).map(address).collect());
            return self.start_node(new);
        }
        let offer = Initialise {
            cluster: PREPARED,
            store: new as u64 + 1,
            name: member(new).name,
            cluster_version: self.newest().0,
            ..Initialise::default()
        };
        self.prepare_and_start(new, offer)
    }

    /// Installs the newest program, and restarts a process that runs.
    pub(crate) fn upgrade(&mut self, node: usize) -> Result<(), String> {
        let newest = self.newest();
        let machine = &mut self.nodes[node];
        if std::mem::replace(&mut machine.supports, newest) == newest
            || machine.wiped
            || machine.program.is_none()
        {
            return Ok(());
        }
        self.crash_node(node, false);
        self.start_node(node)
    }

    fn read_directory(&mut self, node: usize) -> Result<Arc<Membership>, DataDirError> {
        let Node {
            files, supports, ..
        } = &self.nodes[node];
        let data = DataDir::read(files.clone(), *supports, self.rng.random())?;
        let me = data.identity().map(|it| it.store_id());
        let book = AddressBook::open(files.clone())?.count_start(me)?;
        let InitialMember { name, address } = member(node);
        let addresses = StoreAddresses {
            grpc: address,
            redis: format!("{name}:6379"),
            zone: self
                .faults
                .zones
                .get(node)
                .copied()
                .unwrap_or_default()
                .into(),
            ..StoreAddresses::default()
        };
        Ok(Membership::new(
            data,
            Some(name.clone()),
            name,
            StoreRole::Store,
            addresses,
            Arc::new(book),
        ))
    }

    /// Gives a machine a program that has read its directory, and has no task yet.
    pub(crate) fn start_program(&mut self, node: usize) -> Result<(), DataDirError> {
        assert!(self.nodes[node].program.is_none(), "n{node} runs");
        let membership = self.read_directory(node)?;
        let machine = &mut self.nodes[node];
        machine.incarnation += 1;
        let incarnation = machine.incarnation;
        let rng = stream_of(self.seed, "tasks", (node as u64) << 32 | incarnation);
        machine.program = Some(Program {
            runtime: Runtime::new(machine.now(self.schedule.now()), rng),
            membership,
            alarms: Vec::new(),
            log: None,
            retry_at: BTreeMap::new(),
        });
        trace!(self, "n{node} starts, incarnation {incarnation}");
        Ok(())
    }

    /// Starts the process of a machine.
    pub(crate) fn start_node(&mut self, node: usize) -> Result<(), String> {
        if let Err(error) = self.start_program(node) {
            return self.exited(node, &error.to_string());
        }
        let (membership, world) = self.nodes[node].program().handles();
        match membership.identity() {
            Some(_) if self.faults.has_witnesses => return self.ask_witnesses(node),
            Some(_) => return self.open_store(node),
            None => {}
        }
        let (first_start, ranges) = (self.nodes[node].first_start.clone(), Some(self.data_ranges));
        world.clone().spawn(async move {
            let obtained = identity::obtain(&world, &membership, &first_start, ranges).await;
            world.emit(
                obtained.map_or_else(|why| Effect::Exit(why.to_string()), |()| Effect::Member),
            );
        });
        Ok(())
    }

    /// Starts the worker and the node of a process that has a membership.
    pub(crate) fn open_store(&mut self, node: usize) -> Result<(), String> {
        let program = self.nodes[node].program.as_ref().expect("it runs");
        let me = program.membership.identity().expect("it is a member");
        if *self.cluster_id.get_or_insert(me.cluster) != me.cluster {
            return Err(format!("n{node} belongs to a second cluster"));
        }
        let is_taken = self.node_of(me.store_id()).is_some_and(|it| it != node);
        if (self.nodes[node].wiped || is_taken) && !self.nodes[node].is_copy {
            return Err(format!("a second directory is store {}", me.store));
        }
        let (now, has_placement) = (self.schedule.now(), self.has_placement());
        self.nodes[node].store = me.store_id();
        let floor = self.metadata_floor();
        match guarded(|| self.nodes[node].start(now, has_placement)) {
            Ran::Done(Err(why)) if why.contains("OPENED is full") => {
                return self.exited(node, &why);
            }
            Ran::Done(started) => started?,
            Ran::Died(why) => return self.died(node, &why),
        }
        self.nodes[node].process().metadata_floor = floor;
        self.start_backup_task(node);
        if self.faults.has_witnesses {
            self.keep_marks(node);
        }
        let incarnation = self.nodes[node].incarnation;
        self.note(3, node, incarnation);
        self.announce_timeout(node);
        self.arm(node);
        if has_placement && self.commands.is_empty() {
            self.begin_placement();
        }
        self.poll_process(node, incarnation)
    }

    /// Handles a process that has ended itself with an error.
    pub(crate) fn exited(&mut self, node: usize, why: &str) -> Result<(), String> {
        let machine = &self.nodes[node];
        if machine.wiped || machine.files.full.lock().is_some() {
            return self.died(node, why);
        }
        Err(format!("n{node} ends itself: {why}"))
    }

    /// Checks the cluster version that a running store uses.
    pub(crate) fn check_version(&mut self, node: usize) -> Result<(), String> {
        let machine = &mut self.nodes[node];
        machine.has_registered |= machine.process().is_registered();
        let used = machine.process().shared().cluster_version();
        if std::mem::replace(&mut machine.cluster, used) == used {
            return Ok(());
        }
        // A founding store that has lost all its replicas before it could register is unknown to range 1.
        let led = self.led();
        // A leader that is stalled still claims a range that has since been merged away.
        let is_superseded = |old: &RangeDescriptor| {
            led.iter()
                .any(|(new, _)| new.overlaps(old) && new.epoch.version > old.epoch.version)
        };
        for other in self.nodes.iter().filter(|it| !it.wiped) {
            let is_on_it =
                |(range, _): &Led| range.replica_on(other.store).is_some() && !is_superseded(range);
            let data = DataDir::read(other.files.clone(), self.newest(), self.rng.random()).ok();
            let sealed = data
                .filter(|it| it.identity().is_some())
                .map(|it| it.versions().sealed);
            if sealed.is_some_and(|it| it < used)
                && (other.has_registered || led.iter().any(is_on_it))
            {
                return Err(format!(
                    "n{node} uses cluster version {used}, and store {} is sealed for {sealed:?}",
                    other.store
                ));
            }
        }
        Ok(())
    }
}
