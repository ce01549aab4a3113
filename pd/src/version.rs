//! The cluster's version: the newest version that all stores support, so that its formats may be
//! used.
//!
//! A store's program *supports* all versions up to its own. A data directory is *sealed* for a
//! version when programs that don't support that version refuse to start on it. The cluster's
//! version rises in two steps:
//! 1. The upgrade is *finalized*: an administrator has one store seal its directory, or `auto-finalize` is on.
//!    While the programs of all stores support the version, the replies to their heartbeats then tell
//!    them to seal theirs.
//! 2. When all stores have reported that they are sealed, range 1 raises the version, and replies
//!    announce it.
//!
//! With a single step, a store could be stopped at that moment and started again with an older
//! program, which would misread what the other stores now write.
//!
//! Invariants:
//! - reversible-until-finalized: no directory is sealed beyond the cluster's version before the upgrade is
//!   finalized. Until then a program writes nothing that the previous release would misread.
//! - seal-is-the-decision: the first seal is the only record of a finalization. So it outlasts leaders, range 1
//!   holds nothing new for an older program, and it finalizes no later upgrade.
//! - No store is told to seal for more than its program supports. One that is rolled back while the others
//!   seal goes on serving, and holds the version back until it is upgraded again.
//! - The version never goes back, neither in range 1 nor on the disk of a store.
//! - Every store is sealed for the cluster's version before any store uses the formats of that
//!   version. A new store's directory is sealed when it is created. A store whose program doesn't
//!   support the version is refused.
//! - A seal never goes back either, so a store's report of it stays true. It doesn't matter how old
//!   the report is, or which store has led range 1 since.
//!
//! An older program may lead range 1 as long as some store is not sealed. It treats versions as
//! numbers, so it needs no knowledge of later ones. The versions that stores support are soft state,
//! reported anew to each leader.
//!
//! Programs and clusters below [`ClusterVersion::OLDEST`] are refused ([`unsupported`]).

use crate::config::Config;
use crate::keys;
use crate::leader::{DriverLeaderState, present};
use crate::state::{read_counter, refuse, write_counter};
use rangekv_model::eval::{Txn, View};
use rangekv_proto::internal::placement_command::{RaiseVersion, RegisterStore};
use rangekv_proto::internal::{Heartbeat, PlacementState, StoreRecord};
use rangekv_proto::settings::AUTO_FINALIZE;
use rangekv_proto::{ClusterVersion, StoreId};
use serde::{Deserialize, Serialize};

/// The cluster's version in this placement state; 0 until the first store has registered.
pub fn of(state: &PlacementState) -> ClusterVersion {
    ClusterVersion(state.cluster_version)
}

pub(crate) fn read(view: &dyn View) -> Result<u32, String> {
    let version = read_counter(view, keys::CLUSTER_VERSION, 0)?;
    u32::try_from(version).map_err(|_| format!("{version} is no cluster version"))
}

/// Refuses a store whose program does not support the cluster's version.
pub(crate) fn check(
    state: &PlacementState,
    store: &StoreRecord,
    supports: u32,
) -> Result<(), String> {
    unsupported(&store.name, ClusterVersion(supports), of(state)).map_or(Ok(()), Err)
}

/// The error for `store` if its program, which `supports` versions up to this one, can't be part of a
/// cluster of version `cluster`.
pub fn unsupported(
    store: &str,
    supports: ClusterVersion,
    cluster: ClusterVersion,
) -> Option<String> {
    let cluster = cluster.max(ClusterVersion::OLDEST);
    let program = match supports {
        _ if supports >= cluster => return None,
        ClusterVersion(0) => "names no version".to_owned(),
        _ => format!("supports versions up to {supports}"),
    };
    Some(format!(
        "the cluster has version {cluster}, and the program of {store} {program}: start it with a \
         newer version of rangekv"
    ))
}

/// The error for `store`, which runs this program, if it can't join a cluster of version `cluster`.
pub fn unjoinable(
    store: &str,
    supports: ClusterVersion,
    cluster: ClusterVersion,
) -> Option<String> {
    let oldest = ClusterVersion::OLDEST;
    let has = match cluster {
        _ if cluster >= oldest => return unsupported(store, supports, cluster),
        ClusterVersion(0) => "names no version".to_owned(),
        _ => format!("has version {cluster}"),
    };
    // The cluster registers a store before it names its version. That store would hold the version back.
    Some(format!(
        "the cluster {has}, and the program of {store} needs version {oldest} or later: finalize \
         its upgrade under release 0.2.0 first. If it lists {store}, run `rangekv ctl store remove {store}`"
    ))
}

/// Takes over the cluster's version from a store's directory if range 1 doesn't know it yet. That
/// happens with the first store of a new cluster, and after range 1 was recovered by hand.
pub(crate) fn registered(state: &PlacementState, c: &RegisterStore, txn: &mut Txn<'_>) {
    if c.cluster_version > state.cluster_version {
        write_counter(txn, keys::CLUSTER_VERSION, c.cluster_version.into());
    }
}

pub(crate) fn raise(
    state: &PlacementState,
    c: &RaiseVersion,
    txn: &mut Txn<'_>,
) -> Result<(), String> {
    let mut stores = present(state);
    if let Some(store) = stores.find(|s| !c.sealed.contains(&s.store)) {
        return refuse(format!(
            "store {} ({}) is not known to be sealed for cluster version {}",
            store.store, store.name, c.version
        ));
    }
    if c.version > state.cluster_version {
        write_counter(txn, keys::CLUSTER_VERSION, c.version.into());
    }
    Ok(())
}

/// Why the cluster's version is lower than the newest that a program supports. The fields are part of `ctl --json`.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct UpgradeBlocker {
    /// The store that holds the version back.
    pub store: u64,
    /// The reason, as text for people.
    pub why: String,
}

impl DriverLeaderState {
    /// The version for which all stores should seal their directories.
    pub fn version_to_seal(&self, state: &PlacementState, config: &Config) -> ClusterVersion {
        let supported = self.least(state, |versions| versions.supports);
        if config.is_on(AUTO_FINALIZE.name) {
            supported
        } else {
            supported.min(self.highest_seal(state))
        }
    }

    /// The highest version for which a store is known to be sealed. It exceeds the cluster's during a finalization.
    pub fn highest_seal(&self, state: &PlacementState) -> ClusterVersion {
        let seals = self
            .versions(state)
            .filter_map(|(_, v)| Some(ClusterVersion(v?.sealed)));
        seals.fold(of(state), Ord::max)
    }

    /// The command to send to range 1 if all stores are sealed for a later version than the
    /// cluster's.
    pub fn version_to_raise(&self, state: &PlacementState) -> Option<RaiseVersion> {
        let version = self.least(state, |versions| versions.sealed);
        (version > of(state)).then(|| RaiseVersion {
            version: version.0,
            sealed: present(state).map(|s| s.store).collect(),
        })
    }

    /// The stores that keep the cluster's version from rising, in the order of their ids.
    pub fn held_back(&self, now_ms: u64, state: &PlacementState) -> Vec<UpgradeBlocker> {
        let versions: Vec<_> = self.versions(state).collect();
        let supported = versions
            .iter()
            .flat_map(|(_, v)| v.map(|v| ClusterVersion(v.supports)));
        let newest = supported.fold(ClusterVersion::CURRENT, Ord::max);
        if newest <= of(state) {
            return Vec::new();
        }
        let config = Config::of(state);
        let is_sealing = self.version_to_seal(state, &config) == newest;
        let is_up = |store: StoreId| {
            self.is_live(now_ms, store, &config)
                && self.store(store).is_some_and(|s| !s.is_stopping())
        };
        let why = |store: StoreId, versions: Option<&Heartbeat>| match versions {
            None => Some("it has not been heard".to_owned()),
            Some(v) if v.supports < newest.0 => Some(format!(
                "its program supports versions up to {}",
                v.supports
            )),
            // It may come back with the older program.
            Some(_) if !is_up(store) => Some("it is down".to_owned()),
            Some(v) if is_sealing && v.sealed < newest.0 => {
                Some("its data directory is yet to be sealed".to_owned())
            }
            Some(_) => None,
        };
        let held = versions.into_iter().filter_map(|(store, versions)| {
            let why = why(store, versions)?;
            let store = store.0;
            Some(UpgradeBlocker { store, why })
        });
        held.collect()
    }

    /// The lowest version that the stores report, but at least the cluster's version. A store that
    /// has not reported to this leader may support no later version. While a range is unknown, the
    /// stores that hold its replicas may be unknown too, so the version then doesn't rise.
    fn least(
        &self,
        state: &PlacementState,
        of_store: impl Fn(&Heartbeat) -> u32,
    ) -> ClusterVersion {
        if !self.routes().cover_all_keys() {
            return of(state);
        }
        let versions = self.versions(state);
        let all = versions.map(|(_, versions)| versions.map_or(0, &of_store));
        ClusterVersion(all.min().unwrap_or(0)).max(of(state))
    }

    /// The last heartbeat of each store to this leader, for its versions. Members of a new cluster count
    /// before they register, because they may hold replicas.
    fn versions(
        &self,
        state: &PlacementState,
    ) -> impl Iterator<Item = (StoreId, Option<&Heartbeat>)> {
        let registered = present(state).map(|s| StoreId(s.store));
        let stores = registered.chain(self.unregistered(state));
        stores.map(|id| (id, self.store(id).map(|status| &status.report)))
    }
}

#[cfg(test)]
mod tests;
