//! Rolling upgrades from this program's version to the next one. The newer program is pretended: it reports the next
//! version, and has no new formats.
//!
//! With a placement driver, the cluster's version rises as in `src/node`. Without one, each store learns of the new
//! version at its own time.
//!
//! Checked: no store uses a version for which another member of the cluster is not sealed.

use crate::admin::Led;
use crate::cluster::{trace, Cluster};
use crate::faults::Class;
use crate::node::Node;
use crate::world::random::stream_of;
use rand::Rng;
use rangekv_pd::version::StoreVersions;
use rangekv_proto::ClusterVersion;

impl Cluster {
    /// The newest version that programs support in this run.
    pub(crate) fn newest(&self) -> ClusterVersion {
        ClusterVersion(ClusterVersion::CURRENT.0 + u32::from(self.has(Class::Upgrade)))
    }

    /// Sets the versions of a new machine. A store that joins later has the newest program, and learns the cluster's
    /// version when it joins.
    pub(crate) fn begin_version(&mut self, node: usize) {
        let newest = self.newest();
        if !self.has(Class::Upgrade) {
            let node = &mut self.nodes[node];
            (node.cluster, node.sealed) = (newest, newest);
            return;
        }
        let others = self.nodes[..node].iter().map(|n| n.cluster);
        let version = others.max().unwrap_or(ClusterVersion::CURRENT);
        let mut rng = stream_of(self.seed, "upgraded", node as u64);
        let upgraded_at = rng.random_range(0..self.faults.duration);
        let joins = node >= self.faults.stores;
        let node = &mut self.nodes[node];
        (node.cluster, node.sealed) = (version, newest);
        if !joins {
            (node.sealed, node.upgraded_at) = (version, upgraded_at);
        }
    }

    /// The versions that the store on `node` reports.
    pub(crate) fn versions(&self, node: usize) -> StoreVersions {
        let upgraded = self.schedule.now() >= self.nodes[node].upgraded_at;
        StoreVersions {
            supports: if upgraded {
                self.newest()
            } else {
                ClusterVersion::CURRENT
            },
            sealed: self.nodes[node].sealed,
        }
    }

    /// Without a placement driver, a store uses the newest version as soon as it supports it.
    pub(crate) fn hear_version(&mut self, node: usize) {
        let version = self.versions(node).supports;
        self.keep_version(node, version, version);
    }

    /// A store seals its directory for the version that the answer to its registration names.
    pub(crate) fn note_registration(&mut self, node: usize, cluster: ClusterVersion) {
        self.nodes[node].has_registered = true;
        self.keep_version(node, cluster, cluster);
    }

    /// Processes a reply of the placement driver: the cluster's version, and the version to seal for.
    pub(crate) fn learn_version(
        &mut self,
        node: usize,
        cluster: ClusterVersion,
        seal: ClusterVersion,
    ) {
        self.keep_version(node, cluster, seal);
        for other in self.nodes.iter().filter(|n| !n.wiped) {
            let (store, sealed) = (other.store, other.sealed);
            assert!(
                sealed >= cluster || !self.is_member(other),
                "n{node} uses cluster version {cluster}, and store {store} is sealed for {sealed}"
            );
        }
    }

    /// A founding store that has lost all its replicas before it could register is unknown to range 1. It comes in as a
    /// joining store does, and is refused then if its program is too old.
    fn is_member(&self, node: &Node) -> bool {
        let is_on_it = |(range, _): &Led| range.replica_on(node.store).is_some();
        node.has_registered || self.led().iter().any(is_on_it)
    }

    fn keep_version(&mut self, node: usize, cluster: ClusterVersion, seal: ClusterVersion) {
        let machine = &mut self.nodes[node];
        let before = machine.cluster;
        machine.cluster = before.max(cluster);
        machine.sealed = machine.sealed.max(seal).max(machine.cluster);
        if machine.cluster > before {
            let process = machine.process.as_ref().expect("it has heard of it");
            process.shared().raise_cluster_version(cluster);
            trace!(self, "n{node} uses cluster version {cluster}");
        }
    }
}
