//! The state of an upgrade, and the order to finalize it. [`rangekv_pd::version`] has the protocol and its invariants.

use super::ClusterAdmin;
use super::failure::AdminError;
use super::wire::{ClusterStatus, UpgradeBlocker};
use crate::Node;
use crate::identity::DataDirVersions;
use rangekv_proto::ClusterVersion;
use serde::{Deserialize, Serialize};

/// The cluster's progress towards the newest version of the asked node's program.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct UpgradeProgress {
    pub state: UpgradeState,
    pub cluster_version: u32,
    /// The newest version that the asked node supports.
    pub newest_version: u32,
    /// The features that are off until the upgrade is finalized.
    pub waiting_features: Vec<String>,
    /// The state is `finalized`.
    pub done: bool,
    /// The state and the next step, for people.
    pub waits_for: String,
}

/// The steps of an upgrade, in their order. Nodes can be rolled back in the first two.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradeState {
    /// Some node is old or down.
    Blocked,
    /// All nodes run the new program.
    Ready,
    /// Some data directory is sealed. Release 0.2.0 has another name for it while its databases migrate.
    #[serde(alias = "migrating")]
    Finalizing,
    /// No upgrade is under way.
    Finalized,
}

impl ClusterAdmin<'_> {
    /// The state of the upgrade.
    pub async fn upgrade(self) -> Result<UpgradeProgress, AdminError> {
        Ok(UpgradeProgress::at(self.node, &self.status().await?))
    }

    /// Begins the finalization, unless it has begun. This store seals its directory, and the others follow (seal-is-the-decision).
    pub async fn finalize_upgrade(self) -> Result<UpgradeProgress, AdminError> {
        let (node, status) = (self.node, self.status().await?);
        let upgrade = UpgradeProgress::at(node, &status);
        match upgrade.state {
            UpgradeState::Blocked if status.placement_leader.is_none() => {
                Err(AdminError::Unavailable(upgrade.waits_for))
            }
            UpgradeState::Blocked => Err(AdminError::Refused(upgrade.waits_for)),
            UpgradeState::Ready => {
                let mut versions = node.membership.versions();
                versions.sealed = node.membership.supports;
                // A write that fails in its last sync has replaced the file.
                let sealed = node.membership.learn_versions(versions);
                sealed.map_err(|error| AdminError::Unknown(error.to_string()))?;
                tracing::info!(version = %versions.sealed, "finalizing the upgrade");
                node.heartbeats.report_soon();
                Ok(UpgradeProgress::at(node, &status))
            }
            UpgradeState::Finalizing | UpgradeState::Finalized => Ok(upgrade),
        }
    }
}

impl UpgradeProgress {
    /// The asked node judges `status` itself, because the placement driver's leader may run the older release.
    pub(super) fn at(node: &Node, status: &ClusterStatus) -> UpgradeProgress {
        UpgradeProgress::of(status, node.membership.versions(), node.membership.supports)
    }

    fn of(status: &ClusterStatus, own: DataDirVersions, newest: ClusterVersion) -> UpgradeProgress {
        use UpgradeState::*;
        let version = own.cluster.max(ClusterVersion(status.cluster_version));
        let sealed = own.sealed.0.max(status.sealed_version.unwrap_or(0));
        let obstacles = obstacles(status);
        let state = match obstacles {
            _ if sealed > version.0 => Finalizing,
            _ if version >= newest && status.version_held_back.is_empty() => Finalized,
            Some(_) => Blocked,
            None => Ready,
        };
        let text = match state {
            Blocked => "the upgrade can't be finalized while a node is old or down",
            Ready => {
                "all nodes are upgraded, and can be rolled back until you run `rangekv ctl upgrade finalize`"
            }
            Finalizing => "the upgrade is being finalized, so nodes can't be rolled back",
            Finalized => "the upgrade is finalized",
        };
        UpgradeProgress {
            state,
            cluster_version: version.0,
            newest_version: newest.0,
            waiting_features: version.waiting_features().map(String::from).collect(),
            done: state == Finalized,
            waits_for: match obstacles.filter(|_| state != Finalized) {
                Some(obstacles) => format!("{text}; it waits for {obstacles}"),
                None => text.into(),
            },
        }
    }
}

/// The stores that hold the version back, with the reasons. Only a leader can tell that there are none.
fn obstacles(status: &ClusterStatus) -> Option<String> {
    let named = |held: &UpgradeBlocker| format!("{} ({})", status.store_name(held.store), held.why);
    let held = Vec::from_iter(status.version_held_back.iter().map(named));
    match status.placement_leader {
        _ if !held.is_empty() => Some(held.join(", ")),
        None => Some("a leader of the placement driver".into()),
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::UpgradeState::*;
    use super::*;
    use crate::admin::wire::StoreInfo;

    #[test]
    fn an_upgrade_is_ready_only_if_the_leader_finds_nothing_in_its_way() {
        // The cluster's version, this node's seal, the leader, the highest seal that it knows, and a store that is down.
        #[rustfmt::skip]
        let cases = [
            (13, 13, Some(1), Some(13), None, Ready, "upgrade finalize`"),
            (13, 13, Some(2), Some(13), Some(1), Blocked, "for n1 (down)"),
            (13, 13, None, None, None, Blocked, "placement driver"),
            (13, 14, Some(1), Some(13), None, Finalizing, "can't be rolled back"),
            (13, 13, Some(1), Some(14), Some(7), Finalizing, "for store 7 (down)"),
            (14, 14, None, None, None, Finalized, "is finalized"),
        ];
        for (version, own_seal, placement_leader, sealed_version, down, state, end) in cases {
            let held = down.map(|store| UpgradeBlocker {
                store,
                why: "down".into(),
            });
            let status = ClusterStatus {
                cluster_version: version,
                placement_leader,
                sealed_version,
                version_held_back: Vec::from_iter(held),
                stores: vec![StoreInfo {
                    id: 1,
                    name: "n1".into(),
                    ..StoreInfo::default()
                }],
                ..ClusterStatus::default()
            };
            let own = DataDirVersions {
                cluster: ClusterVersion(13),
                sealed: ClusterVersion(own_seal),
            };
            let upgrade = UpgradeProgress::of(&status, own, ClusterVersion(14));
            assert_eq!(upgrade.state, state, "{upgrade:?}");
            assert!(upgrade.waits_for.ends_with(end), "{upgrade:?}");
        }
    }
}
